//! Nodes as Redis Sentinels, and `/ready?majority`.
//!
//! All Sentinels must name the same master. If that master, n1, is cut off, the others announce n2.
//! n1 itself must name no master, and must disconnect its clients so that they look the master up
//! again.

use std::io::{Read, Write};
use std::time::Duration;

use serde_json::{Value, json};
use tombolo_io::task::sleep;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::{
    Client, Server, cut, heal, node_builder, pair, trio, trio_with, until, wait_until_healthy, web,
};

/// Longer than any test, so that a master which is cut off rejects its clients until the heal.
const NAMED_AFTER_LOSS: Duration = Duration::from_secs(3_600);

fn start(name: &str, join: Option<&Server>, settings: RespSettings) -> Server {
    let builder = node_builder(name).join(join.map(|other| other.node.status().address));
    Server::serving(builder, settings, true, Some(NAMED_AFTER_LOSS))
}

/// Starts three Sentinels, and waits until all of them name the first node.
fn sentinels() -> [Server; 3] {
    let one = start("n1", None, RespSettings::default());
    let [two, three] = ["n2", "n3"].map(|name| start(name, Some(&one), RespSettings::default()));
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    for server in &servers {
        until("all nodes are offered", || others(server).as_array().unwrap().len() == 2);
        until_it_names(server, Some(&servers[0]));
    }
    servers
}

fn others(server: &Server) -> Value {
    server.connect_to_sentinel().call("sentinel sentinels shop")
}

#[track_caller]
fn until_it_names(sentinel: &Server, master: Option<&Server>) {
    let port = master.map(|master| master.address.port().to_string());
    until("the master is named", || {
        sentinel.connect_to_sentinel().call("sentinel masters")[0][5] == json!(port)
    });
}

fn address_of(server: &Server) -> String {
    format!("127.0.0.1 {}", server.address.port())
}

fn cut_off(servers: &[Server], node: usize) {
    let others = servers.iter().filter(|other| other.node.name() != servers[node].node.name());
    others.for_each(|other| servers[node].node.admin().cut(other.node.name()).unwrap());
}

fn is_served(mut client: Client) -> bool {
    let mut reply = [0; 7];
    client.stream.write_all(b"ping\r\n").is_ok() && client.stream.read_exact(&mut reply).is_ok()
}

fn has_majority(server: &Server) -> bool {
    web::get(server.http, "/ready?majority").0 == 200
}

#[apply(simulated)]
fn all_sentinels_name_one_master_in_both_protocols() {
    let servers = sentinels();
    let port = servers[0].address.port().to_string();
    let mut client = servers[2].connect_to_sentinel();
    assert_eq!(client.call("sentinel get-master-addr-by-name shop"), json!(["127.0.0.1", port]));
    client.ask("sentinel get-master-addr-by-name other", "*-1|");
    client.refused("sentinel master other", &["No such master", "shop"]);
    client.ask("sentinel replicas shop", "*0|");
    client.ask("sentinel slaves shop", "*0|");
    assert!(client.call("sentinel ckquorum shop").as_str().unwrap().starts_with("OK"));
    assert_eq!(client.call("role"), json!(["sentinel", ["shop"]]));
    let info = client.info("");
    assert!(info.contains("redis_mode:sentinel\r\n") && !info.contains("role:"), "{info}");
    assert!(info.contains(&format!("master0:name=shop,status=ok,address=127.0.0.1:{port},")));

    assert_eq!(client.call("hello 3")["mode"], "sentinel");
    let master = client.call("sentinel master shop");
    assert_eq!([&master["port"], &master["flags"]], [port.as_str(), "master"]);
    assert_eq!(master["num-other-sentinels"], "2");
    assert_eq!(client.call("sentinel masters"), json!([master]));
    let others = client.call("sentinel sentinels shop");
    for at in 0..2 {
        assert_eq!(others[at]["port"], servers[at].sentinel.unwrap().port().to_string());
    }
}

#[apply(simulated)]
fn a_change_of_the_master_is_announced() {
    let [one, two, three] = sentinels();
    let mut listener = three.connect_to_sentinel();
    listener.call("subscribe +switch-master");
    let mut of_all = two.connect_to_sentinel();
    of_all.call("psubscribe *");
    let old = address_of(&one);
    drop(one);
    let switch = format!("shop {old} {}", address_of(&two));
    // Skip other messages, because the master may also have changed while the nodes were starting.
    while listener.reply() != json!(["message", "+switch-master", switch]) {}
    while of_all.reply() != json!(["pmessage", "*", "+sdown", format!("master shop {old}")]) {}
    assert_eq!(of_all.reply(), json!(["pmessage", "*", "+switch-master", switch]));

    let one = start("n1", Some(&two), RespSettings::default());
    assert_eq!(listener.reply()[2], format!("shop {} {}", address_of(&two), address_of(&one)));
}

#[apply(simulated)]
fn a_node_that_is_not_ready_is_not_named() {
    let servers = sentinels();
    let mut operator = servers[0].connect();
    operator.ask("tombolo pause default 600000", "+OK|");
    servers.iter().for_each(|server| until_it_names(server, Some(&servers[1])));
    operator.ask("tombolo unpause default", "+OK|");
    servers.iter().for_each(|server| until_it_names(server, Some(&servers[0])));
}

#[apply(simulated)]
fn a_master_that_is_cut_off_names_none_and_sends_its_clients_away() {
    let servers = sentinels();
    let [one, two, three] = &servers;
    let mut idle = one.connect();
    idle.ask("ping", "+PONG|");
    let mut stays = two.connect();
    let mut querier = one.connect_to_sentinel();
    cut_off(&servers, 0);
    idle.expect_end();
    querier.ask("sentinel get-master-addr-by-name shop", "*-1|");
    querier.ask("sentinel masters", "*0|");
    querier.refused("sentinel ckquorum shop", &["NOQUORUM", "n2, n3"]);
    // The node still rejects clients, because another Sentinel may still name it as the master.
    assert!(!is_served(one.connect()));
    until_it_names(two, Some(two));
    until_it_names(three, Some(two));

    let value = vec![7; 1 << 20];
    for key in 0..24 {
        stays.command(&[b"SET", &[key], &value]);
        stays.expect("+OK\r\n");
    }
    heal(&servers);
    until_it_names(three, Some(one));
    assert_eq!(one.node.raw_table("default").unwrap().len(), 24, "it is named before its sync");
    until("it serves again", || is_served(one.connect()));
    stays.ask("ping", "+PONG|");
}

#[apply(simulated)]
fn a_node_that_keeps_losing_its_majority_is_named_again_only_after_a_while() {
    let servers = sentinels();
    for named_after_heal in [&servers[0], &servers[1]] {
        cut_off(&servers, 0);
        until_it_names(&servers[0], None);
        until_it_names(&servers[2], Some(&servers[1]));
        heal(&servers);
        until("it has a majority", || has_majority(&servers[0]));
        sleep(Duration::from_secs(1));
        let master = servers[2].connect_to_sentinel().call("sentinel master shop");
        assert_eq!(master[5], named_after_heal.address.port().to_string());
    }
    sleep(Duration::from_secs(20));
    servers.iter().for_each(|server| until_it_names(server, Some(&servers[0])));
}

#[apply(simulated)]
fn another_node_that_is_cut_off_closes_its_connections_once_and_serves_on() {
    let servers = sentinels();
    // n3 may have been the master while the others were starting. Let it notice that it is not.
    sleep(Duration::from_secs(1));
    let mut idle = servers[2].connect();
    idle.ask("ping", "+PONG|");
    cut_off(&servers, 2);
    idle.expect_end();
    until("it serves", || is_served(servers[2].connect()));
    until_it_names(&servers[2], None);
    until_it_names(&servers[1], Some(&servers[0]));
}

#[apply(simulated)]
fn a_node_that_requires_a_majority_has_no_clients_while_it_is_cut_off() {
    let servers = trio_with(&RespSettings { require_majority: true, ..RespSettings::default() });
    until("all nodes serve", || servers.iter().all(|server| is_served(server.connect())));
    let mut stays = servers[1].connect();
    let mut idle = servers[2].connect();
    idle.ask("ping", "+PONG|");
    cut_off(&servers, 2);
    idle.expect_end();
    // Kubernetes goes on sending new connections to the node for some seconds.
    for _ in 0..10 {
        assert!(!is_served(servers[2].connect()));
        sleep(Duration::from_secs(1));
    }
    stays.ask("set missed 1", "+OK|");
    heal(&servers);
    until("n3 serves again", || is_served(servers[2].connect()));
    servers[2].connect().ask("get missed", "$1|1|");
}

#[apply(simulated)]
fn only_one_side_of_a_partition_is_ready_with_a_majority() {
    let servers = trio();
    assert!(servers.iter().all(has_majority));
    let mut client = servers[2].connect();
    cut_off(&servers, 2);
    until("n3 has no majority", || !has_majority(&servers[2]));
    let reason = web::get(servers[2].http, "/ready?majority").1["missing"][0].to_string();
    assert!(reason.contains("(n1, n2)") && reason.contains("Check the network"), "{reason}");
    assert!(has_majority(&servers[0]) && has_majority(&servers[1]));
    // Without a Sentinel port, nothing else changes.
    assert_eq!(web::get(servers[2].http, "/ready").0, 200);
    client.ask("ping", "+PONG|");
    heal(&servers);
    until("n3 has a majority", || has_majority(&servers[2]));
}

#[apply(simulated)]
fn of_two_halves_the_one_with_the_lowest_name_has_the_majority() {
    let servers = pair();
    cut(&servers);
    assert_eq!(servers.each_ref().map(has_majority), [true, false]);
    until("n1 is forgotten", || servers[1].node.admin().forget("n1").is_ok());
    assert!(has_majority(&servers[1]));
}

#[apply(simulated)]
fn the_port_requires_a_login_and_reaches_no_data() {
    let password = Some("secret".into());
    let server = start("n1", None, RespSettings { password, ..RespSettings::default() });
    let mut data = server.connect_as("default", "secret");
    data.refused("sentinel masters", &["unknown command", "--sentinel"]);
    data.ask("acl setuser finder on >word", "+OK|");
    let mut client = server.connect_to_sentinel();
    client.refused("sentinel masters", &["NOAUTH"]);
    client.refused("subscribe +switch-master", &["NOAUTH"]);
    client.refused("auth wrong", &["WRONGPASS"]);
    client.ask("auth secret", "+OK|");
    for command in ["get k", "set k v", "multi", "publish c m", "acl list", "client list"] {
        client.refused(command, &["unknown command", "Sentinel port"]);
    }
    data.ask("client pause 600000", "+OK|");
    // A user without any permission can find the master, but receives no message of the Redis
    // port's channels.
    client.ask("auth finder word", "+OK|");
    until("it is the master", || client.call("sentinel masters")[0][1] == "shop");
    data.ask("client unpause", "+OK|");
    client.call("psubscribe *");
    client.call("subscribe +switch-master");
    data.ask("publish +switch-master forged", ":0|");
    data.ask("acl setuser finder +get", "+OK|");
    assert_eq!(client.call("ping"), json!(["pong", ""]));
    data.ask("pubsub channels", "*0|");
    data.ask("acl deluser finder", ":1|");
    client.expect_end();
}

#[apply(simulated)]
fn clients_of_the_sentinel_count_towards_the_limit() {
    let server = start("n1", None, RespSettings { max_connections: 1, ..RespSettings::default() });
    let mut first = server.connect_to_sentinel();
    first.ask("ping", "+PONG|");
    server.connect_to_sentinel().expect("-ERR max number of clients reached\r\n");
}
