//! Zonal databases, with two nodes in each of two sites (`docs/reference/sites.md`).

use std::time::Duration;

use serde_json::json;
use tombolo_io::task::sleep;
use tombolo_node::FailoverScope;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Client, Server, heal, node_builder, until, wait_until_healthy, web};

/// Starts two nodes in Europe, and then two in America. The database 1 is zonal.
fn sites() -> [Server; 4] {
    let mut addresses = Vec::new();
    let servers = [("n1", "eu/a"), ("n2", "eu/b"), ("n3", "us/a"), ("n4", "us/b")].map(|it| {
        let builder = node_builder(it.0).zone(it.1).join(addresses.clone());
        let builder = builder.failover_scope(FailoverScope::Site);
        let server = Server::serving(builder, RespSettings::default(), true, Some(Duration::ZERO));
        addresses.push(server.node.status().address);
        server
    });
    wait_until_healthy(&servers);
    retry_until_ok(&mut servers[0].connect(), "tombolo create sessions consistency zonal index 1");
    wait_until_healthy(&servers);
    servers
}

fn client(server: &Server) -> Client {
    let mut client = server.connect();
    retry_until_ok(&mut client, "select 1");
    client
}

fn part(servers: &[Server; 4]) {
    for (one, other) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        servers[one].node.admin().cut(servers[other].node.name()).unwrap();
        servers[other].node.admin().cut(servers[one].node.name()).unwrap();
    }
    until("the sites are apart", || servers.iter().all(|it| it.node.status().links.len() == 1));
}

fn lag_of_america(server: &Server) -> Duration {
    server.node.status().sites.into_iter().find(|site| site.name == "us").unwrap().lag
}

#[apply(simulated)]
fn clients_stay_in_their_site_also_while_it_is_cut_off() {
    let servers = sites();
    let all_are_at_home = || {
        servers.iter().enumerate().all(|(at, server)| {
            let named = server.connect_to_sentinel().call("sentinel masters");
            named[0][5] == json!(servers[at & 2].address.port().to_string())
                && web::get(server.http, "/ready?majority").0 == 200
        })
    };
    until("each Sentinel names the leader of its site", all_are_at_home);
    let others = servers[3].connect_to_sentinel().call("sentinel sentinels shop");
    assert_eq!(others.as_array().unwrap().len(), 1, "{others}");
    let mut stays = client(&servers[2]);
    part(&servers);
    sleep(Duration::from_secs(5));
    assert!(all_are_at_home());
    stays.ask("incr visits", ":1|");
}

#[apply(simulated)]
fn the_lag_is_the_age_of_the_first_write_that_a_site_lacks() {
    let servers = sites();
    let [mut eu, mut us] = [1, 3].map(|at| client(&servers[at]));
    // The writes that have created the table must reach the other site first.
    sleep(Duration::from_secs(1));
    part(&servers);
    sleep(Duration::from_secs(20));
    assert_eq!(lag_of_america(&servers[0]), Duration::ZERO);
    eu.ask("incrby visits 2", ":2|");
    us.ask("incrby visits 3", ":3|");
    sleep(Duration::from_secs(8));
    eu.ask("sadd seen a", ":1|");
    for server in &servers[..2] {
        assert!((7..10).contains(&lag_of_america(server).as_secs()));
    }
    heal(&servers);
    until("nothing is lacking", || lag_of_america(&servers[0]).is_zero());
    until("the increments add up", || [eu.call("get visits"), us.call("get visits")] == ["5"; 2]);
}

#[apply(simulated)]
fn wait_counts_the_copies_in_other_sites() {
    let servers = sites();
    let mut eu = client(&servers[1]);
    eu.ask("set a 1", "+OK|");
    eu.ask("wait 3 0", ":3|");
    assert_eq!(client(&servers[3]).call("get a"), "1");
    part(&servers);
    eu.ask("set a 2", "+OK|");
    eu.ask("wait 2 500", ":1|");
}

#[apply(simulated)]
fn watch_sees_the_writes_of_other_sites_to_its_keys_only() {
    let servers = sites();
    let [mut eu, mut us] = [1, 3].map(|at| client(&servers[at]));
    for (writes, result) in [
        (&["set other 1"][..], json!([1])),
        (&["set watched 1"], json!([])),
        (&["del watched"], json!([])),
        (&["set watched 1", "del watched"], json!([])),
    ] {
        eu.ask("watch watched", "+OK|");
        writes.iter().for_each(|write| drop(us.call(write)));
        us.ask("wait 3 0", ":3|");
        eu.ask("multi", "+OK|");
        eu.ask("incr done", "+QUEUED|");
        assert_eq!(eu.call("exec"), result, "{writes:?}");
    }
}

#[apply(simulated)]
fn a_table_that_would_block_its_merges_cannot_be_zonal() {
    let (_server, mut client) = crate::support::server();
    client.refused("tombolo create t consistency zonal merge manual", &["merge=auto"]);
    client.refused("tombolo create t consistency zonal kind bag", &["consistency=eventual"]);
}

#[apply(simulated)]
fn a_node_that_starts_alone_still_knows_the_nodes_of_its_site() {
    let mut fleet =
        Fleet::scoped("n1@eu n2@us n3@us n4@us", RespSettings::default(), FailoverScope::Site);
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo create sessions consistency zonal index 1");
    fleet.until_healthy();
    for (node, name, serves) in [("n4@us", "n4", false), ("n1@eu", "n1", true)] {
        fleet.isolate(name);
        fleet.stop(name);
        fleet.start(node);
        until("it has its table", || fleet.tables(name).contains(&"sessions".to_owned()));
        assert_eq!(fleet[name].node.lacks_majority().is_none(), serves, "{name}");
        fleet.heal();
    }
}
