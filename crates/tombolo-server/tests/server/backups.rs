//! Backups and restores of tables with leases, node-owned records, Lua functions and a default TTL.
//!
//! These features keep state outside of the plain keys, which a restore can lose or wrongly bring
//! back. For example, a table with the policy `lua(union)` needs the text of that function, and the
//! members of a presence table must not return after their leases have ended.

use crate::conflict_functions::{UNION, load};
use crate::support::fleet::Fleet;
use crate::support::web::request;
use crate::support::{Client, Server, server, until};
use serde_json::{Value, json};
use std::time::Duration;
use tombolo_io::task::{block_on, sleep};
use tombolo_node::backup::{RestoreOptions, RestoredTable};
use tombolo_node::status::TableStatus;
use tombolo_node::{FUNCTION_TEXTS, Policy, TableConfig};
use tombolo_world::{apply, simulated};

pub fn backup(server: &Server, only: Option<&str>) -> Vec<u8> {
    block_on(server.node.backup(only)).unwrap().flat_map(Result::unwrap).collect()
}

/// Restores a file, and returns the report about the table `t`.
pub fn restore(server: &Server, file: &[u8], options: RestoreOptions) -> RestoredTable {
    let mut restore = server.node.restore(options);
    block_on(restore.feed(file)).unwrap();
    let tables = block_on(restore.finish()).unwrap().tables;
    tables.into_iter().find(|table| table.name == "t").unwrap()
}

fn options(dry_run: bool, exact: bool) -> RestoreOptions {
    RestoreOptions { dry_run, exact, ..RestoreOptions::default() }
}

/// Returns the status of the table `t`.
fn status(server: &Server) -> TableStatus {
    server.node.status().tables.into_iter().find(|table| table.name == "t").unwrap()
}

fn text_count(server: &Server) -> usize {
    server.node.raw_table(FUNCTION_TEXTS).map_or(0, |texts| texts.len())
}

fn delete_text(server: &Server) {
    let policy = status(server).config.policy;
    let texts = server.node.raw_table(FUNCTION_TEXTS).unwrap();
    texts.remove(policy.lua_digest().unwrap().as_bytes()).unwrap();
}

fn connect_to_t(server: &Server) -> Client {
    let mut client = server.connect();
    until("the table is there", || client.call("select t") == "OK");
    client
}

/// Gives the key `k` of the table `t` the concurrent values `a` and `b`. Returns a client of n1.
fn write_conflict(fleet: &Fleet) -> Client {
    let [mut one, mut two] = ["n1", "n2"].map(|name| connect_to_t(&fleet[name]));
    fleet.isolate("n1");
    one.ask("set k a", "+OK|");
    two.ask("set k b", "+OK|");
    fleet["n1"].node.admin().heal();
    fleet["n2"].node.admin().heal();
    one
}

#[apply(simulated)]
fn a_restored_table_has_its_lua_function() {
    let (source, mut admin) = server();
    load(&mut admin, "return 'of another table'");
    admin.ask("tombolo create other policy lua(union)", "+OK|");
    load(&mut admin, UNION);
    admin.ask("tombolo create t policy lua(union)", "+OK|");
    connect_to_t(&source).ask("set saved 1", "+OK|");
    for (saved, restored, texts) in [(Some("t"), None, 1), (None, Some("t"), 1), (None, None, 2)] {
        let file = backup(&source, saved);
        let fleet = Fleet::new("n1 n2");
        for dry_run in [true, false] {
            let only = restored.map(str::to_owned);
            let report =
                restore(&fleet["n2"], &file, RestoreOptions { only, ..options(dry_run, false) });
            assert_eq!((report.added, report.missing_function), (1, None));
            assert_eq!(text_count(&fleet["n1"]), if dry_run { 0 } else { texts });
        }
        let mut client = write_conflict(&fleet);
        until("the values are merged", || client.call("get k") == "ab");
    }
}

#[apply(simulated)]
fn a_restore_gives_its_text_to_a_table_that_was_declared_before_any_library_was_loaded() {
    let (source, mut admin) = server();
    load(&mut admin, UNION);
    admin.ask("tombolo create t policy lua(union)", "+OK|");
    let file = backup(&source, Some("t"));
    let fleet = Fleet::new("n1 n2");
    // The setting `tables` creates the table like this, without a digest in its policy.
    let unbound = TableConfig { policy: Policy::Lua("union".into()), ..status(&source).config };
    block_on(fleet["n1"].node.raw_table_with("t", unbound.clone())).unwrap();
    for (dry_run, config) in [(true, unbound), (false, status(&source).config)] {
        let report = restore(&fleet["n1"], &file, options(dry_run, false));
        assert_eq!((report.kept_policy, report.missing_function), (None, None));
        assert_eq!(status(&fleet["n1"]).config, config);
    }
    let mut client = write_conflict(&fleet);
    until("the values are merged", || client.call("get k") == "ab");
}

#[apply(simulated)]
fn an_exact_restore_deletes_no_function_text() {
    let (server, mut admin) = server();
    admin.ask("tombolo create t", "+OK|");
    let without_texts = backup(&server, None);
    load(&mut admin, UNION);
    admin.ask("tombolo alter t policy lua(union)", "+OK|");
    let files = [without_texts, backup(&server, None), backup(&server, Some("t"))];
    load(&mut admin, "return 'newer'");
    admin.ask("tombolo create newer policy lua(union)", "+OK|");
    for file in files {
        restore(&server, &file, options(false, true));
        assert_eq!(text_count(&server), 2);
    }
}

#[apply(simulated)]
fn a_backup_restores_after_the_function_was_edited() {
    let (server, mut admin) = server();
    load(&mut admin, "return 'first'");
    admin.ask("tombolo create t policy lua(union)", "+OK|");
    let mut client = connect_to_t(&server);
    client.ask("set k saved", "+OK|");
    let file = backup(&server, Some("t"));
    load(&mut admin, UNION);
    admin.ask("tombolo alter t policy lua(union)", "+OK|");
    let edited = status(&server).config;
    client.ask("del k", ":1|");

    let report = restore(&server, &file, RestoreOptions::default());
    assert!(report.kept_policy.unwrap().contains(&edited.policy.to_string()));
    assert_eq!(client.call("get k"), "saved");
    assert_eq!(status(&server).config, edited);
}

#[apply(simulated)]
fn a_restore_names_a_lua_text_that_the_backup_lacks() {
    let (source, mut admin) = server();
    load(&mut admin, UNION);
    admin.ask("tombolo create t policy lua(union)", "+OK|");
    connect_to_t(&source).ask("set k saved", "+OK|");
    // Imitate release 0.3.0, whose backup of a single table lacked the text of the table's
    // function.
    delete_text(&source);
    let file = backup(&source, Some("t"));
    let (target, _) = server();
    for dry_run in [true, false] {
        let report = restore(&target, &file, options(dry_run, false));
        assert!(
            report.lacks_lua_text && report.missing_function.unwrap().contains("FUNCTION LOAD")
        );
    }
    assert_eq!(connect_to_t(&target).call("get k"), "saved");
    until("the alarm", || status(&target).missing_function.is_some());
}

#[apply(simulated)]
fn a_table_without_its_lua_text_raises_an_alarm_until_it_is_loaded() {
    for has_dead_node in [false, true] {
        let fleet = Fleet::new("n1 n2 n3");
        let mut admin = fleet["n1"].connect();
        load(&mut admin, UNION);
        admin.ask("tombolo create t policy lua(union)", "+OK|");
        fleet.isolate("n3");
        delete_text(&fleet["n1"]);
        if !has_dead_node {
            fleet.heal();
        }
        let alarms = || ["n1", "n2"].map(|name| status(&fleet[name]).missing_function);
        until("the alarm, without any conflict", || alarms().iter().all(Option::is_some));
        assert!(alarms()[1].as_ref().unwrap().contains("TOMBOLO ALTER t POLICY lua(union)"));
        let shown = fleet["n2"].node.status();
        assert!(shown.ready && shown.summary.contains("table t lacks its conflict function"));
        let (_, metrics) = request(fleet["n2"].http, "GET", "/metrics", "", "");
        assert!(metrics.contains("tombolo_table_function_missing{table=\"t\"} 1"));

        let mut client = write_conflict(&fleet);
        let unresolved = || status(&fleet["n1"]).conflict_log.unresolved;
        if !has_dead_node {
            fleet.heal();
            until("the key is unresolved", || unresolved() == 1);
        }
        admin.ask("tombolo alter t policy lua(union)", "+OK|");
        until("the alarms end", || alarms() == [None, None] && unresolved() == 0);
        until("the values are merged", || client.call("get k") == "ab");
        if !has_dead_node {
            until("the result is written", || status(&fleet["n1"]).siblings == 0);
        }
    }
}

#[apply(simulated)]
fn a_text_that_is_on_its_way_raises_no_alarm() {
    let watch = |fleet: &Fleet| {
        for _ in 0..100 {
            let mut tables = fleet.servers().flat_map(|server| server.node.status().tables);
            assert_eq!(tables.find_map(|table| table.missing_function), None);
            sleep(Duration::from_millis(100));
        }
    };
    let mut fleet = Fleet::new("n1 n2");
    let mut admin = fleet["n1"].connect();
    load(&mut admin, UNION);
    admin.ask("tombolo create t policy lua(union)", "+OK|");
    fleet.start("n3");
    watch(&fleet);
    fleet.stop("n1 n2 n3");
    fleet.start("n1 n2 n3");
    watch(&fleet);
    assert!(fleet.servers().all(|server| text_count(server) == 1));
}

fn grant(client: &mut Client) -> String {
    client.call("tombolo lease grant 600000").as_str().unwrap().to_owned()
}

/// Sends a command that must succeed.
fn run(client: &mut Client, line: &str) {
    let reply = client.call(line);
    assert!(reply.get("error").is_none(), "{line}: {reply}");
}

#[apply(simulated)]
fn a_restore_leaves_presence_as_it_is() {
    for (kind, write, read) in [("set", "set", "get"), ("bag", "sadd", "smembers")] {
        let mut fleet = Fleet::new("n1 n2");
        run(&mut fleet["n1"].connect(), &format!("tombolo create t kind {kind} owner_down hide"));
        let mut client = connect_to_t(&fleet["n1"]);
        let [ended, live] = [grant(&mut client), grant(&mut client)];
        run(&mut client, &format!("tombolo with {ended} {write} of-ended-lease old"));
        run(&mut client, &format!("tombolo with {live} {write} has-left old"));
        run(&mut client, &format!("tombolo with {live} {write} has-changed old"));
        run(&mut client, &format!("{write} of-live-node old"));
        run(&mut connect_to_t(&fleet["n2"]), &format!("{write} of-ended-node old"));
        until("n1 has all records", || client.call("dbsize") == 5);
        let file = backup(&fleet["n1"], None);

        run(&mut client, &format!("tombolo lease revoke {ended}"));
        run(&mut client, "del has-left has-changed");
        run(&mut client, &format!("tombolo with {live} {write} has-changed new"));
        run(&mut client, &format!("tombolo with {live} {write} has-come new"));
        fleet.stop("n2");
        fleet.start("n2");
        fleet.until_healthy();
        // Five records remain: three with data, and the grant and the term of the live lease.
        until("the others are freed", || fleet.servers().all(|it| status(it).records == 5));
        let keys = ["of-ended-lease", "has-left", "has-changed", "has-come", "of-ended-node"];
        let values = |client: &mut Client| keys.map(|key| client.call(&format!("{read} {key}")));
        let before = (values(&mut client), status(&fleet["n1"]).fingerprint);
        for (dry_run, exact) in [(true, true), (false, false), (false, true)] {
            let report = restore(&fleet["n2"], &file, options(dry_run, exact));
            assert_eq!([report.owned, report.added, report.changed, report.deleted], [5, 0, 0, 0]);
            assert_eq!((values(&mut client), status(&fleet["n1"]).fingerprint), before);
        }
        run(&mut client, &format!("tombolo lease revoke {live}"));
        assert_eq!(client.call("keys *"), json!(["of-live-node"]));
        until("one record is left", || fleet.servers().all(|it| status(it).records == 1));
    }
}

#[apply(simulated)]
fn an_exact_restore_does_not_empty_a_presence_table_that_the_backup_lacks() {
    let (server, mut admin) = server();
    admin.ask("tombolo create t", "+OK|");
    let file = backup(&server, None);
    admin.ask("tombolo create online owner_down hide", "+OK|");
    admin.ask("select online", "+OK|");
    let lease = grant(&mut admin);
    admin.ask(&format!("tombolo with {lease} set ada here"), "+OK|");
    restore(&server, &file, options(false, true));
    assert_eq!(admin.call("get ada"), "here");
}

/// Returns a backup of all tables, in which database 4 has a lobby with two leased members.
fn backup_with_presence() -> Vec<u8> {
    let (source, mut client) = server();
    client.ask("tombolo create t kind bag owner_down hide index 4", "+OK|");
    client.ask("select 4", "+OK|");
    let lease = grant(&mut client);
    client.ask(&format!("tombolo with {lease} sadd lobby ada bob"), ":2|");
    backup(&source, None)
}

#[apply(simulated)]
fn a_restore_into_a_new_cluster_creates_an_empty_presence_table() {
    let file = backup_with_presence();
    let fleet = Fleet::new("n1 n2");
    for dry_run in [true, false] {
        let report = restore(&fleet["n1"], &file, options(dry_run, false));
        assert_eq!((report.created, report.owned, report.added), (true, 2, 0));
    }
    assert_eq!(status(&fleet["n2"]).records, 0);
    let mut client = fleet.database("n2", 4);
    let lease = grant(&mut client);
    client.ask(&format!("tombolo with {lease} sadd lobby ada"), ":1|");
}

#[apply(simulated)]
fn adopted_records_end_with_the_restoring_node() {
    let file = backup_with_presence();
    let mut fleet = Fleet::new("n1 n2");
    let adopt = RestoreOptions { adopt_owned: true, ..RestoreOptions::default() };
    let report = restore(&fleet["n2"], &file, adopt);
    assert_eq!((report.owned, report.added), (0, 2));
    let mut client = fleet.database("n1", 4);
    client.ask("scard lobby", ":2|");
    fleet.stop("n2");
    fleet.start("n2");
    until("the records are gone", || status(&fleet["n1"]).records == 0);
    client.ask("scard lobby", ":0|");
}

#[apply(simulated)]
fn a_restore_keeps_each_expiry_under_a_default_ttl() {
    for (settings, write) in [("kind bag", "sadd"), ("", "set"), ("consistency ordered", "set")] {
        let fleet = Fleet::new("n1 n2");
        run(&mut fleet["n1"].connect(), &format!("tombolo create t {settings}"));
        let mut client = connect_to_t(&fleet["n1"]);
        run(&mut client, &format!("{write} older v"));
        run(&mut client, "tombolo alter t ttl 1000000");
        run(&mut client, &format!("{write} default v"));
        run(&mut client, &format!("{write} own v"));
        run(&mut client, "pexpire own 5000000");
        let expiries = |client: &mut Client| -> [Value; 3] {
            ["older", "default", "own"].map(|key| client.call(&format!("pexpiretime {key}")))
        };
        let saved = expiries(&mut client);
        assert!(saved[0] == -1 && saved[1].as_i64() > Some(0) && saved[1] != saved[2], "{saved:?}");
        let file = backup(&fleet["n1"], Some("t"));
        sleep(Duration::from_secs(5));
        run(&mut client, &format!("{write} older v"));
        run(&mut client, "del default own");

        // n2 is a follower, so in an `ordered` table the leader executes the writes of the restore.
        let report = restore(&fleet["n2"], &file, RestoreOptions::default());
        assert_eq!((report.changed, report.added), (1, 2), "{settings}");
        assert_eq!(expiries(&mut client), saved, "{settings}");
        assert_eq!(restore(&fleet["n2"], &file, RestoreOptions::default()).same, 3);
    }
}
