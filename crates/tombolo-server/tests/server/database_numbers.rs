//! Database numbers that clients have already selected when a new table gets them.
//!
//! For example, a client library sends `SELECT 4` when it connects, and gets the empty default
//! table `db4`. The application then sends `TOMBOLO CREATE rooms INDEX 4`. The connection must move
//! to `rooms`, and no acknowledged write may end up hidden in `db4`.

use std::io::Read;
use std::time::Duration;

use serde_json::{Value, json};
use tombolo_io::task;
use tombolo_node::{Ack, Consistency};
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Client, until, web};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const ROOMS: &str = "tombolo create rooms consistency ordered index 4";

fn read(fleet: &Fleet, node: &str, table: &str, key: &str) -> Value {
    let mut client = fleet[node].connect();
    retry_until_ok(&mut client, &format!("select {table}"));
    retry_until_ok(&mut client, &format!("get {key}"))
}

/// Reads the first byte of the next reply. Returns `None` if the server closes the connection.
fn first_byte(client: &mut Client) -> Option<u8> {
    let mut byte = [0];
    client.stream.read_exact(&mut byte).ok().map(|()| byte[0])
}

#[apply(simulated)]
fn connections_follow_a_number_that_they_have_only_selected() {
    let defaults = [
        RespSettings::default(),
        RespSettings { ack: Ack::Local, ..RespSettings::default() },
        RespSettings { strict_databases: vec![4], ..RespSettings::default() },
    ];
    let [ordered, local, strict] = defaults;
    let cases =
        [(ordered.clone(), "ordered"), (local, "ordered"), (ordered, "strict"), (strict, "strict")];
    for (settings, consistency) in cases {
        let fleet = Fleet::with("n1 n2 n3", settings);
        let mut clients = NODES.map(|name| fleet.database(name, 4));
        for client in &mut clients {
            assert_eq!(retry_until_ok(client, "get k"), Value::Null);
            client.ask("del k", ":0|");
        }
        clients[0].ask("config set maxmemory-policy allkeys-lru", "+OK|");
        clients[0].ask(&format!("tombolo create rooms consistency {consistency} index 4"), "+OK|");
        clients[1].ask("set n2 v", "+OK|");
        clients[2].ask("multi\r\nset n3 v\r\nexec", "+OK|+QUEUED|*1|+OK|");
        clients[0].ask("set n1 v", "+OK|");
        for name in NODES {
            until("rooms has the key", || read(&fleet, "n1", "rooms", name) == "v");
            assert!(fleet[name].node.raw_table("db4").is_none_or(|table| !table.was_written()));
        }
    }
}

#[apply(simulated)]
fn a_table_that_merges_takes_the_number_of_an_unwritten_strict_database() {
    let settings = RespSettings { consistency: Consistency::Strict, ..RespSettings::default() };
    let dir = tempfile::tempdir().unwrap();
    let servers = crate::support::strict_trio(dir.path(), settings);
    let mut client = servers[1].connect();
    retry_until_ok(&mut client, "select 4");
    let body = json!({ "name": "rooms", "kind": "bag", "index": 4 });
    assert_eq!(web::post(servers[0].http, "/api/v1/tables/create", body).0, 200);
    client.ask("sadd hall ada", ":1|");
    assert_eq!(servers[0].node.raw_table("rooms").unwrap().len(), 1);
    client.ask("select 5\r\nset k v", "+OK|+OK|");
    servers[0].connect().refused("tombolo create other index 5", &["database 5 is the table db5"]);
    assert_eq!(client.call("get k"), "v");
}

#[apply(simulated)]
fn a_number_that_was_written_is_not_free_although_it_is_empty() {
    let mut fleet = Fleet::new("n1 n2");
    fleet.database("n2", 4).ask("set k v\r\ndel k", "+OK|:1|");
    fleet["n1"].connect().refused(ROOMS, &["database 4 is the table db4"]);
    fleet.stop("n1 n2");
    fleet.start("n1 n2");
    fleet.until_healthy();
    let body = json!({ "name": "rooms", "index": 4 });
    let reply = web::post(fleet["n1"].http, "/api/v1/tables/create", body.clone());
    web::refused(reply, 409, &["database 4 is the table db4"]);
    web::refused(web::post(fleet["n1"].http, "/api/v1/tables/alter", body), 400, &["CREATE"]);
}

#[apply(simulated)]
fn a_connection_that_follows_its_number_needs_permissions_for_the_new_table() {
    let fleet = Fleet::new("n1");
    let mut admin = fleet["n1"].connect();
    admin.ask("acl setuser app on >pw +@all ~* db=0,db4", "+OK|");
    let mut app = fleet["n1"].connect_as("app", "pw");
    app.ask("select 4\r\nget k", "+OK|$-1|");
    admin.ask(ROOMS, "+OK|");
    app.refused("set k v", &["NOPERM"]);
    assert!(fleet["n1"].node.raw_table("rooms").unwrap().is_empty());
}

#[apply(simulated)]
fn a_connection_with_state_in_the_default_table_is_closed_when_its_number_moves() {
    let fleet = Fleet::new("n1 n2");
    let [mut blocked, mut watching, mut queueing, mut caching] =
        [(); 4].map(|()| fleet.database("n2", 4));
    blocked.send("blpop jobs 0\r\n");
    watching.ask("watch k", "+OK|");
    queueing.ask("multi\r\nset k v", "+OK|+QUEUED|");
    caching.call("hello 3");
    caching.ask("client tracking on\r\nget k", "+OK|_|");
    until("the worker waits", || {
        fleet["n2"].connect().info("clients").contains("blocked_clients:1")
    });
    fleet["n1"].connect().ask(ROOMS, "+OK|");
    watching.send("multi\r\n");
    queueing.send("exec\r\n");
    for client in [&mut blocked, &mut watching, &mut queueing, &mut caching] {
        client.expect_end();
    }
    assert!(!fleet["n2"].node.raw_table("db4").unwrap().was_written());
}

#[apply(simulated)]
fn no_acknowledged_write_is_hidden_by_a_create_that_succeeds() {
    let fleet = Fleet::new("n1 n2 n3");
    let mut admin = fleet["n1"].connect();
    let mut outcomes = Vec::new();
    for number in 1..16_u8 {
        let mut writer = fleet.database("n3", number);
        admin.send(format!("tombolo create t{number} index {number}\r\n"));
        task::sleep(Duration::from_micros(50 << number) * u32::from(number > 1));
        writer.send("set k v\r\n");
        let is_created = admin.reply() == "OK";
        let is_acknowledged = first_byte(&mut writer) == Some(b'+');
        if is_created && is_acknowledged {
            assert_eq!(fleet.database("n2", number).call("get k"), "v", "database {number}");
        }
        outcomes.push(is_created);
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false), "no race: {outcomes:?}");
}

#[apply(simulated)]
fn the_writes_of_a_node_that_was_cut_off_stay_in_the_default_table() {
    let fleet = Fleet::new("n1 n2 n3");
    let mut client = fleet.database("n3", 4);
    fleet.isolate("n3");
    retry_until_ok(&mut fleet["n1"].connect(), ROOMS);
    retry_until_ok(&mut client, "set k v");
    fleet.heal();
    client.expect_end();
    until("db4 has the key", || read(&fleet, "n1", "db4", "k") == "v");
    assert_eq!(fleet.database("n3", 4).call("get k"), Value::Null);
    fleet["n3"].connect().ask(ROOMS, "+OK|");

    let risks = |name: &str| web::get(fleet[name].http, "/api/v1/status").1["risks"].to_string();
    for name in NODES {
        until("the operator is warned", || risks(name).contains("`SELECT db4`"));
    }
    fleet["n2"].connect().ask("tombolo drop db4", "+OK|");
    until("the risk has ended", || !risks("n1").contains("hidden_database"));
    fleet.database("n1", 4).ask("set k copied", "+OK|");
    assert_eq!(read(&fleet, "n2", "rooms", "k"), "copied");
}

#[apply(simulated)]
fn a_node_that_was_stopped_does_not_serve_its_unwritten_table_under_a_strict_number() {
    let mut fleet = Fleet::new("n1 n2 n3");
    fleet["n1"].connect().ask("tombolo create first consistency strict", "+OK|");
    fleet.until_voters("n3", "n1 n2 n3");
    fleet.database("n3", 7);
    fleet.stop("n3");
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo create locks consistency strict index 7");
    fleet.database("n1", 7).ask("set lock ada nx", "+OK|");
    fleet.stop("n2 n1");
    fleet.start("n3");
    until("n3 serves db7", || fleet["n3"].node.raw_table("db7").is_some_and(|it| it.is_writable()));
    fleet["n3"].connect().refused("select 7", &["TRYAGAIN"]);
    fleet.start("n1 n2");
    assert_eq!(retry_until_ok(&mut fleet.database("n3", 7), "set lock bob nx"), Value::Null);
}
