//! Strict tables and their database numbers, as they are created and dropped during partitions and
//! across restarts.
//!
//! Suppose that database 7 is the strict table `locks`. A node that is cut off, or has lost its
//! disk, may not know that. It must then refuse `SELECT 7`, because serving the default table `db7`
//! instead would let two clients take the same lock.

use std::io::BufRead;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tombolo_io::task;
use tombolo_node::{StartError, StopReason};
use tombolo_server::resp::RespSettings;
use tombolo_world::disk::Health;
use tombolo_world::process::Process;
use tombolo_world::{apply, simulated};

use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Client, Server, any_port, node_builder, until, web};

const LOCKS: &str = "tombolo create locks consistency strict index 7";

fn has_outage(fleet: &Fleet, name: &str) -> bool {
    fleet[name].node.raw_table("locks").unwrap().outage().is_some()
}

/// Starts three voters, and takes a lock in the strict database 7.
fn locked() -> Fleet {
    let fleet = Fleet::new("n1 n2 n3");
    fleet["n1"].connect().ask(LOCKS, "+OK|");
    fleet.database("n2", 7).ask("set lock ada nx", "+OK|");
    fleet.until_voters("n3", "n1 n2 n3");
    fleet
}

fn has_table(fleet: &Fleet, node: &str, table: &str) -> bool {
    fleet.tables(node).iter().any(|name| name == table)
}

#[apply(simulated)]
fn a_number_is_not_given_while_a_node_is_cut_off() {
    let fleet = Fleet::new("n1 n2 n3");
    fleet.isolate("n3");
    fleet["n1"].connect().refused(LOCKS, &["TRYAGAIN", "n3 is down", "when it is back"]);
    fleet["n1"].connect().refused("tombolo create db7 consistency strict", &["n3 is down"]);
    fleet.database("n3", 7).ask("set lock bob nx", "+OK|");
    fleet.heal();
    fleet["n1"].connect().refused(LOCKS, &["database 7 is the table db7"]);
    assert!(!has_table(&fleet, "n1", "locks"));
    assert_eq!(fleet.database("n1", 7).call("get lock"), "bob");
}

#[apply(simulated)]
fn a_node_that_was_stopped_serves_no_other_table_under_a_new_number() {
    let mut fleet = Fleet::new("n1 n2 n3");
    fleet["n1"].connect().ask("tombolo create first consistency strict", "+OK|");
    fleet.until_voters("n3", "n1 n2 n3");
    fleet.stop("n3");
    retry_until_ok(&mut fleet["n1"].connect(), LOCKS);
    fleet.database("n1", 7).ask("set lock ada nx", "+OK|");
    ["n1", "n2"].iter().for_each(|name| fleet[name].node.admin().cut("n3").unwrap());
    fleet.start("n3");
    task::sleep(Duration::from_secs(60));
    fleet["n3"].connect().refused("select 7", &[]);
    fleet.heal();
    assert_eq!(fleet.database("n3", 7).call("set lock bob nx"), Value::Null);
    assert!(!has_table(&fleet, "n3", "db7"));
}

#[apply(simulated)]
fn a_number_is_not_given_while_a_node_is_stopped_that_knows_of_no_strict_table() {
    let mut fleet = Fleet::new("n1 n2 n3");
    fleet.stop("n3");
    fleet["n1"].connect().refused(LOCKS, &["TRYAGAIN", "n3 has shut down", "tombolo forget n3"]);
    fleet.start("n3");
    retry_until_ok(&mut fleet["n1"].connect(), LOCKS);
}

#[apply(simulated)]
fn a_flushall_that_a_minority_refuses_empties_no_database() {
    let fleet = locked();
    let mut client = fleet.database("n3", 1);
    client.ask("set cart full", "+OK|");
    fleet.isolate("n3");
    fleet["n3"].connect().refused("flushall", &["TRYAGAIN"]);
    assert_eq!(client.call("get cart"), "full");
}

#[apply(simulated)]
fn a_flushall_that_waits_for_a_heal_empties_a_database_that_the_majority_has_made() {
    let settings = RespSettings { strict_databases: vec![7], ..RespSettings::default() };
    let fleet = Fleet::with("n1 n2 n3", settings);
    fleet["n1"].connect().ask("tombolo create first consistency strict", "+OK|");
    fleet.until_voters("n3", "n1 n2 n3");
    let cut_off = if fleet.leader("n1") == "n3" { "n2" } else { "n3" };
    fleet.isolate(cut_off);
    let mut worker = fleet.database("n1", 7);
    worker.ask("set job 1", "+OK|");
    let mut operator = fleet[cut_off].connect();
    operator.send("flushall\r\n");
    task::sleep(Duration::from_millis(50));
    fleet.heal();
    assert_eq!(operator.reply(), "OK");
    assert_eq!(worker.call("get job"), Value::Null);
}

#[apply(simulated)]
fn a_minority_refuses_flushall_even_if_it_has_no_strict_table_yet() {
    let settings = RespSettings { strict_databases: vec![7], ..RespSettings::default() };
    let fleet = Fleet::with("n1 n2 n3", settings);
    fleet.isolate("n3");
    fleet["n3"].connect().refused("flushall", &["TRYAGAIN"]);
}

/// n3 has confirmed the reservation of the number 7, so the other nodes may have created that
/// database since.
#[apply(simulated)]
fn a_minority_refuses_flushall_and_exports_while_a_number_is_reserved() {
    let fleet = Fleet::new("n1 n2 n3");
    let _reservation = task::block_on(fleet["n1"].node.admin().reserve(7)).unwrap();
    fleet.isolate("n3");
    fleet["n3"].connect().refused("flushall", &["TRYAGAIN"]);
    let mut exporter = fleet["n3"].connect();
    exporter.ask("replconf capa eof rdb-only 1", "+OK|");
    exporter.refused("sync", &["TRYAGAIN"]);
}

#[apply(simulated)]
fn a_node_that_lost_its_disk_makes_no_other_table_of_a_number() {
    let mut fleet = locked();
    fleet.stop("n3 n2 n1");
    fleet.wipe("n1");
    fleet.start("n1");
    until("n1 is ready", || fleet["n1"].node.status().ready);
    fleet["n1"].connect().refused("select 7", &["TRYAGAIN"]);
    fleet.start("n2 n3");
    assert_eq!(retry_until_ok(&mut fleet.database("n1", 7), "get lock"), "ada");
    assert!(!has_table(&fleet, "n1", "db7"));
}

#[apply(simulated)]
fn a_new_node_does_not_serve_a_table_that_only_has_the_usual_name_of_a_strict_number() {
    let mut fleet = locked();
    // Create a table that only has the default name of the number 7, as restoring an older backup
    // would.
    fleet["n1"].connect().ask("tombolo create db7 consistency ordered", "+OK|");
    fleet["n1"].connect().ask("select 2\r\nset k v", "+OK|+OK|");
    fleet.stop("n2 n3");
    until("the log stands still", || has_outage(&fleet, "n1"));
    fleet.wipe("n3");
    fleet.start("n3");
    fleet.database("n3", 2).refused("select 7", &["TRYAGAIN"]);
    assert!(has_table(&fleet, "n3", "db7"));
    // A new node that reaches only n3 must not serve `db7` either.
    fleet.stop("n1");
    fleet.start("n4");
    fleet.database("n4", 2).refused("select 7", &["TRYAGAIN"]);
    fleet.start("n1 n2");
    assert_eq!(retry_until_ok(&mut fleet.database("n3", 7), "get lock"), "ada");
}

#[apply(simulated)]
fn a_strict_table_reaches_a_node_whose_only_peer_learns_of_it_later() {
    let mut fleet = locked();
    fleet["n1"].connect().ask("tombolo create db7", "+OK|");
    fleet["n1"].connect().ask("select 2\r\nset k v", "+OK|+OK|");
    fleet.stop("n2 n3");
    until("the log stands still", || has_outage(&fleet, "n1"));
    fleet.wipe("n2");
    fleet.wipe("n3");
    ["n2", "n3"].iter().for_each(|name| fleet["n1"].node.admin().cut(name).unwrap());
    fleet.start("n2 n3");
    until("n2 meets n3", || fleet["n3"].node.status().links.len() == 1);
    fleet["n1"].node.admin().heal();
    fleet["n1"].node.admin().cut("n3").unwrap();
    until("n3 has db7", || has_table(&fleet, "n3", "db7"));
    for line in ["select 7", "select locks", "tombolo drop locks", "flushall"] {
        fleet.database("n3", 2).refused(line, &["TRYAGAIN"]);
    }
    assert!(fleet["n3"].node.may_lack_table(Some("locks")).is_some());
}

#[apply(simulated)]
fn a_node_that_awaits_a_strict_table_neither_denies_it_nor_leaves_it_out() {
    let mut fleet = locked();
    fleet["n1"].connect().ask("set cart full", "+OK|");
    fleet.stop("n2 n3");
    until("the log stands still", || has_outage(&fleet, "n1"));
    fleet.wipe("n3");
    fleet.start("n3");
    until("n3 is ready", || fleet["n3"].node.status().ready);
    assert!(!has_table(&fleet, "n3", "locks"));
    for line in ["select locks", "tombolo drop locks", "tombolo converged", "flushall", "sync"] {
        let mut client = fleet["n3"].connect();
        client.ask("replconf capa eof rdb-only 1", "+OK|");
        client.refused(line, &["TRYAGAIN"]);
    }
    for path in ["backup", "backup?table=locks", "records?table=locks", "converged"] {
        assert_eq!(web::get(fleet["n3"].http, &format!("/api/v1/{path}")).0, 503, "{path}");
    }
    let mut client = fleet["n3"].connect();
    client.refused("select typo", &["there is no table"]);
    assert_eq!(client.call("get cart"), "full");
    fleet.start("n2");
    retry_until_ok(&mut client, "select locks");
    assert_eq!(retry_until_ok(&mut client, "get lock"), "ada");
}

#[apply(simulated)]
fn a_node_that_does_not_serve_ends_its_http_watches_and_begins_none() {
    let fleet = locked();
    let path = "/api/v1/watch?table=locks";
    let mut watcher = Client::connect(fleet["n3"].http);
    watcher.send(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n"));
    let mut lines = (&mut watcher.stream).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("current")));
    fleet.isolate("n3");
    assert!(lines.take(8).any(|line| line == "event: error"));
    assert_eq!(web::get(fleet["n3"].http, path).0, 503);
}

#[apply(simulated)]
fn a_fixed_number_needs_no_absent_node_and_is_never_another_table() {
    let settings = RespSettings { strict_databases: vec![7], ..RespSettings::default() };
    let fleet = Fleet::with("n1 n2 n3", settings);
    fleet["n1"].connect().ask("tombolo create first consistency strict", "+OK|");
    fleet.until_voters("n3", "n1 n2 n3");
    fleet.isolate("n3");
    retry_until_ok(&mut fleet.database("n1", 7), "set lock ada nx");
    let mut alone = fleet["n3"].connect();
    alone.refused("select 7", &["TRYAGAIN"]);
    alone.refused("tombolo create db7", &["database 7, which the settings reserve for a strict"]);
    alone.refused("tombolo create cache index 7", &["strict-databases"]);
    fleet.heal();
    assert_eq!(fleet.database("n3", 7).call("set lock bob nx"), Value::Null);
}

#[apply(simulated)]
fn a_number_that_only_some_nodes_have_fixed_needs_the_others() {
    let settings = RespSettings { strict_databases: vec![7], ..RespSettings::default() };
    let mut fleet = Fleet::with("n1 n2", settings);
    fleet.settings.strict_databases.clear();
    fleet.start("n3");
    fleet.until_healthy();
    fleet.isolate("n3");
    for line in ["select 7", LOCKS] {
        fleet["n1"].connect().refused(line, &["TRYAGAIN", "n3 is down"]);
    }
}

#[apply(simulated)]
fn changes_that_a_minority_refuses_have_no_effect_later() {
    let fleet = locked();
    // A leader that has just been cut off would still propose a change, and reply `UNCERTAIN`.
    let follower = if fleet.group("n1").leader.as_deref() == Some("n3") { "n2" } else { "n3" };
    fleet.isolate(follower);
    let mut alone = fleet[follower].connect();
    let changes = ["create jobs consistency strict", "drop locks", "alter locks max_memory 1mb"];
    for change in changes {
        alone.refused(&format!("tombolo {change}"), &["TRYAGAIN"]);
    }
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo create jobs consistency eventual");
    let before = fleet["n1"].node.raw_table("locks").unwrap().config();
    fleet.heal();
    for name in ["n1", "n2", "n3"] {
        assert_eq!(retry_until_ok(&mut fleet.database(name, 7), "get lock"), "ada");
        assert_eq!(fleet[name].node.raw_table("locks").unwrap().config(), before);
        assert!(!fleet[name].node.raw_table("jobs").unwrap().is_strict());
        assert!(fleet.group(name).alarms.is_empty());
    }
}

#[apply(simulated)]
fn a_drop_applies_for_a_node_that_missed_it_and_frees_the_name_and_the_number() {
    let mut fleet = locked();
    fleet.stop("n3");
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo drop locks");
    fleet.stop("n1 n2");
    fleet.start("n3 n2 n1");
    fleet.until_healthy();
    until("the table is gone", || !has_table(&fleet, "n3", "locks"));
    retry_until_ok(&mut fleet["n3"].connect(), LOCKS);
    fleet.database("n1", 7).ask("set lock bob nx", "+OK|");
}

#[apply(simulated)]
fn a_table_with_the_name_of_a_dropped_one_is_kept_until_the_log_knows_better() {
    let mut fleet = locked();
    fleet.stop("n3");
    let mut client = fleet["n1"].connect();
    for line in ["tombolo drop locks", "tombolo create locks", "select locks", "set key new"] {
        retry_until_ok(&mut client, line);
    }
    fleet.stop("n2");
    // The leader notices that it has no majority.
    task::sleep(Duration::from_secs(10));
    fleet.wipe("n2");
    fleet.start("n2");
    until("n2 is ready", || fleet["n2"].node.status().ready);
    fleet.stop("n1");
    fleet.start("n3");
    let advises = |what| fleet.group("n2").alarms.iter().any(|it| it.contains(what));
    until("n2 learns of the dropped table", || advises("do not drop it"));
    assert!(!advises("tombolo drop"));
    fleet["n2"].connect().refused("select locks", &["TRYAGAIN"]);
    fleet.start("n1");
    until("the table has its name", || has_table(&fleet, "n2", "locks"));
    let mut client = fleet["n2"].connect();
    retry_until_ok(&mut client, "select locks");
    assert_eq!(retry_until_ok(&mut client, "get key"), "new");
}

#[apply(simulated)]
fn a_table_of_the_same_name_from_a_partition_is_set_aside_with_its_keys() {
    let fleet = locked();
    fleet.isolate("n3");
    let mut alone = fleet["n3"].connect();
    for line in ["tombolo create jobs", "select jobs", "set side minority"] {
        retry_until_ok(&mut alone, line);
    }
    let mut majority = fleet["n1"].connect();
    for line in ["tombolo create jobs consistency strict", "select jobs", "set side majority"] {
        retry_until_ok(&mut majority, line);
    }
    fleet.heal();
    alone.expect_end();
    for server in fleet.servers() {
        let mut client = server.connect();
        for (table, side) in [("jobs", "majority"), ("jobs~shadowed", "minority")] {
            retry_until_ok(&mut client, &format!("select {table}"));
            assert_eq!(retry_until_ok(&mut client, "get side"), side);
        }
    }
    assert!(fleet.group("n2").alarms[0].contains("tombolo drop jobs~shadowed"));
    majority.ask("tombolo drop jobs~shadowed", "+OK|");
    until("the alarm ends", || fleet.group("n3").alarms.is_empty());
    assert_eq!(majority.call("get side"), "majority");
}

#[apply(simulated)]
fn a_node_that_does_not_serve_says_so_ends_its_waits_and_invalidates_its_caches() {
    let fleet = locked();
    let [mut blocked, mut caching] = [(); 2].map(|()| fleet.database("n3", 7));
    caching.call("hello 3");
    caching.ask("client tracking on", "+OK|");
    assert_eq!(caching.call("get lock"), "ada");
    blocked.send("blpop jobs 0\r\n");
    until("it waits", || caching.info("clients").contains("blocked_clients:1"));
    let serves = |name| web::get(fleet[name].http, "/ready?majority").0 == 200;
    assert!(serves("n3") && fleet["n3"].node.status().not_serving.is_none());
    assert_eq!(fleet.group("n1").survives, Some(1));

    fleet.isolate("n3");
    assert!(blocked.line().starts_with("-TRYAGAIN"));
    assert_eq!(caching.reply(), json!(["invalidate", null]));
    assert!(!serves("n3") && fleet["n3"].node.status().not_serving.is_some());
    until("the others serve", || serves("n1") && serves("n2"));
    assert_eq!([fleet.group("n1").survives, fleet.group("n3").survives], [Some(0), None]);
    fleet.heal();
    until("it serves again", || serves("n3"));
}

#[apply(simulated)]
fn a_strict_table_does_not_end_the_wait_of_the_others_for_the_expected_nodes() {
    let mut fleet = locked();
    fleet.expect = Some(3);
    for has_table in [true, false] {
        retry_until_ok(&mut fleet["n1"].connect(), "set session open");
        fleet.stop("n1 n2");
        assert_eq!(retry_until_ok(&mut fleet["n3"].connect(), "del session"), 1);
        fleet.stop("n3");
        fleet.start("n1 n2");
        task::sleep(Duration::from_secs(10));
        let mut client = fleet["n1"].connect();
        client.refused("get session", &["LOADING"]);
        if has_table {
            retry_until_ok(&mut client, "select 7");
            assert_eq!(retry_until_ok(&mut client, "get lock"), "ada");
            client.refused("function list", &["LOADING"]);
        }
        fleet.start("n3");
        fleet.until_healthy();
        assert_eq!(retry_until_ok(&mut fleet["n1"].connect(), "get session"), Value::Null);
        fleet["n1"].connect().call("tombolo drop locks");
    }
}

#[apply(simulated)]
fn a_node_that_serves_only_strict_tables_does_not_deny_a_function() {
    let mut fleet = locked();
    fleet.expect = Some(3);
    fleet.stop("n1");
    let library = b"#!lua name=late\nredis.register_function('one', function() return 1 end)";
    let mut loader = fleet["n2"].connect();
    loader.command(&[b"function", b"load", library]);
    assert_eq!(loader.reply(), "late");
    fleet.stop("n2 n3");
    fleet.start("n1 n2");
    for name in ["n1", "n2"] {
        let mut client = fleet[name].connect();
        retry_until_ok(&mut client, "select 7");
        assert_eq!(retry_until_ok(&mut client, "get lock"), "ada");
        for line in ["function list", "function dump", "function delete late", "fcall_ro two 0"] {
            client.refused(line, &["LOADING"]);
        }
        client.refused("function stats", &["LOADING"]);
        client.refused("script flush", &["LOADING"]);
    }
    let mut client = fleet["n1"].connect();
    client.ask("select 7", "+OK|");
    client.send("set a 1\r\nfcall one 0\r\n");
    client.expect("+OK\r\n");
    assert!(client.line().starts_with("-LOADING"));
    fleet.start("n3");
    fleet.until_healthy();
    assert_eq!(retry_until_ok(&mut client, "fcall one 0"), 1);
    client.refused("fcall two 0", &["Function not found"]);
}

#[apply(simulated)]
fn a_node_without_a_disk_makes_no_other_table_of_a_number_while_its_peer_reads_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let start = |builder| Server::built(builder, RespSettings::default(), false);
    let voter = || node_builder("n1").data_dir(dir.path());
    let first = start(voter());
    first.connect().ask(LOCKS, "+OK|");
    let mut client = first.connect();
    client.ask("select 7", "+OK|");
    client.ask("set lock ada nx", "+OK|");
    drop(first);
    *Process::running().unwrap().machine.disk.health.lock() = Health::Slow;
    for _ in 0..5 {
        let learner = start(node_builder("n2").expect(2));
        let _voter = start(voter().join([learner.node.status().address]));
        let mut client = learner.connect();
        retry_until_ok(&mut client, "select 7");
        assert_eq!(retry_until_ok(&mut client, "get lock"), "ada");
    }
}

/// Returns a data directory with a log, which cannot be read during the next 10 s.
fn slow_log() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let builder = node_builder("n1").data_dir(dir.path());
    Server::built(builder, RespSettings::default(), false).connect().ask(LOCKS, "+OK|");
    let set_disk = |health| *Process::running().unwrap().machine.disk.health.lock() = health;
    set_disk(Health::Hanging);
    task::spawn_blocking(move || {
        task::sleep(Duration::from_secs(10));
        set_disk(Health::Healthy);
    });
    dir
}

#[apply(simulated)]
fn a_dropped_start_keeps_others_from_the_log_that_it_still_reads() {
    let dir = slow_log();
    let start = || node_builder("n1").listen(any_port()).data_dir(dir.path()).start();
    task::block_on(async {
        assert!(tokio::time::timeout(Duration::from_secs(1), start()).await.is_err());
        assert!(
            start().await.is_err_and(|error| error.to_string().contains("another running node"))
        );
        tokio::time::sleep(Duration::from_secs(10)).await;
        start().await.unwrap();
    });
}

#[apply(simulated)]
fn a_start_that_reads_for_long_still_learns_that_its_name_is_taken() {
    let first = Server::built(node_builder("n1"), RespSettings::default(), false);
    let dir = slow_log();
    let twin = node_builder("n1").listen(any_port()).data_dir(dir.path());
    let started = task::block_on(twin.join([first.node.status().address]).start());
    assert!(matches!(started, Err(StartError::Stopped(StopReason::NameTaken(_)))));
}
