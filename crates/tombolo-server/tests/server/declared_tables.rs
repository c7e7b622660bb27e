//! The tables from the setting `tables`, which a node creates at startup.
//!
//! Such a table must exist before the first client selects its number. For example, if `rooms` has
//! the number 4, no client may get the default table `db4` instead. If the cluster already has a
//! different table, the cluster's table wins over the setting.

use std::io::Read;

use serde_json::{Value, json};
use tombolo_node::{Consistency, Evict, Kind, OwnerDown, Policy, TableConfig};
use tombolo_server::TableSpec;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::backups::backup;
use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Client, Server, until};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn spec(name: &str, config: TableConfig, number: u8) -> TableSpec {
    TableSpec::new(name, config, Some(number)).unwrap()
}

fn rooms() -> TableSpec {
    let bag =
        TableConfig { kind: Kind::Bag, owner_down: OwnerDown::Hide, ..TableConfig::default() };
    spec("rooms", bag, 4)
}

fn locks() -> TableSpec {
    spec("locks", TableConfig::database(Consistency::Strict), 7)
}

fn declaring(tables: impl Into<Vec<TableSpec>>) -> RespSettings {
    RespSettings { tables: tables.into(), ..RespSettings::default() }
}

fn config(fleet: &Fleet, node: &str, table: &str) -> TableConfig {
    fleet[node].node.raw_table(table).unwrap().config()
}

/// Returns the name of the table that a client gets for a number.
fn table_of(fleet: &Fleet, node: &str, number: u8) -> String {
    let info = fleet.database(node, number).call("client info");
    info.as_str().unwrap().rsplit("table=").next().unwrap().trim().to_owned()
}

#[apply(simulated)]
fn declared_tables_exist_before_the_first_client() {
    let mut fleet = Fleet::new("n1");
    fleet.stop("n1");
    fleet.settings = declaring([rooms(), locks()]);
    fleet.expect = Some(3);
    for _ in 0..2 {
        NODES.iter().for_each(|name| fleet.wipe(name));
        fleet.start("n1 n2 n3");
        for name in NODES {
            let mut client = fleet[name].connect();
            retry_until_ok(&mut client, "select 4");
            retry_until_ok(&mut client, &format!("sadd hall {name}"));
            retry_until_ok(&mut client, "select 7");
        }
        for name in NODES {
            assert_eq!([4, 7].map(|number| table_of(&fleet, name, number)), ["rooms", "locks"]);
            assert_eq!(config(&fleet, name, "rooms"), *rooms().config());
            assert!(!fleet.tables(name).iter().any(|table| table.starts_with("db")));
            until("all members", || fleet.database(name, 4).call("scard hall") == 3);
        }
        fleet.stop("n1 n2 n3");
    }
}

#[apply(simulated)]
fn the_clients_of_other_nodes_get_a_table_that_one_node_declares() {
    let mut fleet = Fleet::new("n1 n2");
    let mut client = fleet.database("n1", 4);
    fleet.settings = declaring([rooms()]);
    fleet.start("n3");
    until("n3 is ready", || fleet["n3"].node.status().ready);
    assert_eq!(table_of(&fleet, "n3", 4), "rooms");
    client.ask("sadd hall ada", ":1|");
    assert_eq!(fleet.database("n3", 4).call("smembers hall"), json!(["ada"]));
}

#[apply(simulated)]
fn the_cluster_wins_over_the_configuration() {
    let mut fleet = Fleet::new("n1 n2");
    fleet.database("n1", 5).ask("set k v", "+OK|");
    fleet["n1"].connect().ask("tombolo create rooms ttl 900000", "+OK|");
    let before = config(&fleet, "n1", "rooms");
    fleet.settings = declaring([rooms(), spec("late", TableConfig::default(), 5)]);
    fleet.start("n3");
    assert_eq!([4, 5].map(|number| table_of(&fleet, "n3", number)), ["rooms", "db5"]);
    assert_eq!(fleet.database("n3", 5).call("get k"), "v");
    assert_eq!(config(&fleet, "n3", "rooms"), before);
    fleet["n3"].connect().ask("select late", "+OK|");
}

#[apply(simulated)]
fn nodes_with_different_configurations_agree_and_become_ready() {
    let mut fleet = Fleet::new("n1");
    fleet.stop("n1");
    fleet.wipe("n1");
    fleet.expect = Some(3);
    let merge_only = TableConfig { policy: Policy::MergeOnly, ..TableConfig::default() };
    let specs = [rooms(), spec("rooms", merge_only, 4), spec("other", TableConfig::default(), 4)];
    for (name, spec) in NODES.into_iter().zip(specs) {
        fleet.settings = declaring([spec]);
        fleet.start(name);
    }
    let owners = NODES.map(|name| table_of(&fleet, name, 4));
    assert!(owners[0] != "db4" && owners.iter().all(|it| *it == owners[0]), "{owners:?}");
    fleet.until_healthy();
    assert_eq!(config(&fleet, "n1", "rooms"), config(&fleet, "n2", "rooms"));
}

#[apply(simulated)]
fn a_strict_table_that_must_wait_delays_no_other_and_gets_no_stand_in() {
    let mut fleet = Fleet::new("n1 n2 n3");
    fleet.isolate("n3");
    fleet.stop("n2");
    fleet.settings = declaring([locks(), rooms()]);
    fleet.start("n2");
    let mut client = fleet["n2"].connect();
    retry_until_ok(&mut client, "select 4");
    retry_until_ok(&mut client, "sadd hall ada");
    client.refused("select 7", &["LOADING table locks is being created", "n3 is down"]);
    assert!(!fleet["n2"].node.status().ready);
    fleet.heal();
    assert_eq!(table_of(&fleet, "n2", 7), "locks");
}

#[apply(simulated)]
fn a_node_without_a_majority_serves_its_other_declared_tables_after_a_restart() {
    let mut fleet = Fleet::with("n1 n2 n3", declaring([locks(), rooms()]));
    retry_until_ok(&mut fleet.database("n1", 7), "set lock ada");
    fleet.until_voters("n1", "n1 n2 n3");
    fleet.stop("n3 n2 n1");
    fleet.start("n1");
    fleet.database("n1", 4).ask("sadd hall ada", ":1|");
}

#[apply(simulated)]
fn a_dropped_table_is_created_again_at_the_next_start() {
    let mut fleet = Fleet::with("n1 n2", declaring([rooms()]));
    fleet.database("n2", 4).ask("sadd hall ada", ":1|");
    fleet["n1"].connect().ask("tombolo drop rooms", "+OK|");
    until("it is gone", || fleet["n2"].node.raw_table("rooms").is_none());
    assert!(fleet.servers().all(|server| server.node.status().ready));
    fleet.stop("n2");
    fleet.start("n2");
    assert_eq!(table_of(&fleet, "n2", 4), "rooms");
    assert_eq!(fleet.database("n2", 4).call("scard hall"), 0);
}

#[apply(simulated)]
fn a_declared_table_keeps_its_eviction_policy() {
    let cache =
        spec("cache", TableConfig { evict: Evict::VolatileTtl, ..TableConfig::default() }, 2);
    let settings = RespSettings { maxmemory_policy: Some(Evict::AllKeysLru), ..declaring([cache]) };
    let mut fleet = Fleet::with("n1", settings);
    fleet.database("n1", 2);
    fleet.stop("n1");
    fleet.settings.maxmemory_policy = Some(Evict::AllKeysLfu);
    fleet.start("n1");
    fleet.database("n1", 2);
    let stored = || fleet["n1"].node.raw_table("tombolo:settings")?.get(b"maxmemory-policy");
    until("the setting applies", || stored().is_some_and(|it| *it == *b"allkeys-lfu"));
    assert_eq!(config(&fleet, "n1", "cache").evict, Evict::VolatileTtl);
}

#[apply(simulated)]
fn a_declared_table_gets_its_lua_function_when_that_is_loaded() {
    let lua = TableConfig { policy: Policy::Lua("union".to_owned()), ..TableConfig::default() };
    let fleet = Fleet::with("n1 n2", declaring([spec("carts", lua, 4)]));
    let mut clients = ["n1", "n2"].map(|name| fleet.database(name, 4));
    fleet.isolate("n1");
    clients[0].ask("set k a", "+OK|");
    clients[1].ask("set k b", "+OK|");
    fleet.heal();
    until("both values", || clients[0].call("tombolo siblings k")[1] != Value::Null);
    crate::conflict_functions::load(&mut clients[0], "return 'decided'");
    for client in &mut clients {
        until("the function decides", || client.call("get k") == "decided");
    }
    clients[1].ask("tombolo create carts policy lua(union) index 4", "+OK|");
}

/// Restores a backup through the HTTP port, and returns the response.
fn restore_by_http(server: &Server, file: &[u8], query: &str) -> Value {
    let mut client = Client::connect(server.http);
    client.send(format!(
        "POST /api/v1/restore?{query} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n",
        server.http,
        file.len()
    ));
    client.send(file);
    let mut response = String::new();
    client.stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[apply(simulated)]
fn a_restore_takes_a_number_only_for_saved_keys_and_hides_none_silently() {
    let mut fleet = Fleet::new("n1");
    fleet.database("n1", 5).ask("get only-selected", "$-1|");
    fleet.database("n1", 6).ask("set k saved", "+OK|");
    fleet["n1"].connect().ask("tombolo create rooms kind bag owner_down hide", "+OK|");
    let file = backup(&fleet["n1"], None);
    fleet.stop("n1");
    fleet.wipe("n1");
    fleet.settings = declaring([rooms(), spec("other", TableConfig::default(), 6)]);
    fleet.start("n1");
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo create codes ttl 900000 index 5");
    let owners = || [4, 5, 6].map(|number| table_of(&fleet, "n1", number));
    let [mut of_codes, mut of_other] = [5, 6].map(|number| fleet.database("n1", number));

    let response = restore_by_http(&fleet["n1"], &file, "exact=false");
    assert_eq!(owners(), ["rooms", "codes", "other"]);
    let warnings = response["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].as_str().unwrap().starts_with("database 6 is the table other"));

    let response = restore_by_http(&fleet["n1"], &file, "exact=true");
    assert_eq!(owners(), ["rooms", "codes", "db6"]);
    assert_eq!(response["warnings"], json!([]));
    assert_eq!(fleet.database("n1", 6).call("get k"), "saved");
    // The connection is closed, because the clients of database 6 would otherwise use two tables.
    of_other.expect_end();
    of_codes.ask("set k v", "+OK|");
    assert_eq!(fleet.database("n1", 5).call("get k"), "v");
}

/// Makes a backup through the HTTP port, which also saves the numbers of strict tables.
fn backup_by_http(server: &Server, query: &str) -> Vec<u8> {
    let mut client = Client::connect(server.http);
    client.send(format!("GET /api/v1/backup?{query} HTTP/1.0\r\nHost: {}\r\n\r\n", server.http));
    let mut response = Vec::new();
    client.stream.read_to_end(&mut response).unwrap();
    response.split_off(response.windows(4).position(|it| it == b"\r\n\r\n").unwrap() + 4)
}

#[apply(simulated)]
fn a_table_that_is_restored_alone_gets_its_number_if_that_is_free() {
    for options in ["ttl 3600000", "consistency strict", "policy lua(union)"] {
        for (saved, restored) in [("table=t", "exact=true"), ("", "table=t")] {
            let mut fleet = Fleet::new("n1");
            let mut admin = fleet["n1"].connect();
            crate::conflict_functions::load(&mut admin, crate::conflict_functions::UNION);
            retry_until_ok(&mut admin, &format!("tombolo create t {options} index 4"));
            admin.ask("tombolo create unwanted index 6", "+OK|");
            fleet.database("n1", 4).ask("set k saved", "+OK|");
            let file = backup_by_http(&fleet["n1"], saved);
            fleet.stop("n1");
            fleet.wipe("n1");
            fleet.start("n1");
            let mut operator = fleet["n1"].connect();
            retry_until_ok(&mut operator, "tombolo create other index 5");
            operator.ask("tombolo create newer index 4", "+OK|");
            let owners = || [4, 5, 6].map(|number| table_of(&fleet, "n1", number));

            for query in [&format!("{restored}&dry_run=true"), restored] {
                let warnings = restore_by_http(&fleet["n1"], &file, query)["warnings"].to_string();
                assert!(warnings.contains("database 4 is the table newer"), "{warnings}");
                assert_eq!(owners(), ["newer", "other", "db6"]);
            }
            operator.ask("tombolo drop newer", "+OK|");
            assert_eq!(restore_by_http(&fleet["n1"], &file, restored)["warnings"], json!([]));
            assert_eq!(owners(), ["t", "other", "db6"]);
            assert_eq!(fleet.database("n1", 4).call("get k"), "saved");
        }
    }
}
