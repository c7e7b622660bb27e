//! The features of a table against the operations of a cluster.
//!
//! A feature that works alone can fail beside a dead node, on a full node, or after an alteration.
//! Each test here takes one such pair, or several that share a schedule, on three nodes with the
//! table `t`. It checks what readers see on every node, and what the nodes store.
//! "Features against operations" in `docs/internals/reliability.md` lists the tests of all pairs.

use crate::backups::{backup, restore};
use crate::conflict_functions::load;
use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Client, Server, typed, until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;
use tombolo::{Definition, Table};
use tombolo_io::task::{block_on, sleep};
use tombolo_node::backup::RestoreOptions;
use tombolo_node::status::TableStatus;
use tombolo_world::{apply, simulated};

const ALL_NODES: &str = "n1 n2 n3";

/// The body of the Lua function `union`. Its result is longer than all its arguments together.
const LUA_UNION: &str = "table.sort(values) return table.concat(values, '+')";

/// The same function in Rust.
const RUST_UNION: fn(&String, Vec<String>) -> Option<String> = |_, mut values| {
    values.sort();
    Some(values.join("+"))
};

/// The options of a table, two concurrent values with the newer one last, and what readers see.
type ConflictCase = (&'static str, [&'static str; 2], &'static str);

const LUA: ConflictCase = ("policy lua(union)", ["a", "b"], "a+b");
const RUST: ConflictCase = ("policy resolve(union)", ["a", "b"], "a+b");
const VERSIONS: ConflictCase =
    ("policy last_version(/v)", [r#"{"v":2}"#, r#"{"v":1}"#], r#"{"v":2}"#);
const MERGE_ONLY: ConflictCase = ("policy merge_only", ["a", "b"], "b");

/// The two memory limits that can refuse a write.
#[derive(Clone, Copy)]
enum MemoryLimit {
    Node,
    Table,
}

const BOTH_LIMITS: [MemoryLimit; 2] = [MemoryLimit::Node, MemoryLimit::Table];

/// Starts three nodes with the table `t`.
fn cluster(options: &str) -> Fleet {
    let fleet = Fleet::new(ALL_NODES);
    create(&fleet, &mut fleet["n1"].connect(), options);
    fleet
}

/// Creates the table `t`, after it has provided the function that the policy names.
fn create(fleet: &Fleet, creator: &mut Client, options: &str) {
    if options == RUST.0 {
        fleet.servers().for_each(|server| open_with_resolver(server, "t"));
        return;
    }
    if options == LUA.0 {
        load(creator, LUA_UNION);
    }
    creator.ask(&format!("tombolo create t {options}"), "+OK|");
}

/// Opens a table as a Rust application on this node would, with the resolver `union`.
fn open_with_resolver(server: &Server, table: &str) {
    let definition = Definition::<Table<String, String>>::new(table).plain();
    block_on(typed(&server.node).open(definition.resolve("union", RUST_UNION))).unwrap();
}

/// Connects to the table `t`, once the node serves it.
#[track_caller]
fn client(server: &Server) -> Client {
    until("the node is ready", || server.node.status().ready);
    let mut client = server.connect();
    retry_until_ok(&mut client, "select t");
    client
}

fn status_of(server: &Server, table: &str) -> TableStatus {
    server.node.status().tables.into_iter().find(|it| it.name == table).unwrap()
}

/// Waits until the status of `t` meets a condition on every running node.
#[track_caller]
fn all_have(fleet: &Fleet, what: &str, holds: impl Fn(&TableStatus) -> bool) {
    until(what, || fleet.servers().all(|server| holds(&status_of(server, "t"))));
}

/// Waits until every running node gives this reply.
#[track_caller]
fn all_reply(fleet: &Fleet, line: &str, expected: Value) {
    for server in fleet.servers() {
        let mut reader = client(server);
        until(&format!("{line} is {expected}"), || reader.call(line) == expected);
    }
}

/// Alters `t`, and waits until every running node has the new configuration.
#[track_caller]
fn alter(fleet: &Fleet, options: &str) {
    fleet["n1"].connect().ask(&format!("tombolo alter t {options}"), "+OK|");
    let config_version = status_of(&fleet["n1"], "t").config_version;
    all_have(fleet, "the alteration has arrived", |table| table.config_version == config_version);
}

/// Lowers a memory limit, so that every write that needs memory is refused.
fn exhaust(fleet: &Fleet, limit: MemoryLimit) {
    match limit {
        MemoryLimit::Node => fleet.servers().for_each(|it| it.node.set_max_memory(Some(1))),
        MemoryLimit::Table => alter(fleet, "max_memory 1"),
    }
}

/// Ends a node without a goodbye, so that the others keep waiting for it.
fn kill(fleet: &mut Fleet, name: &str) {
    fleet.isolate(name);
    fleet.stop(name);
}

#[track_caller]
fn forget(server: &Server, name: &str) {
    until("the node can be forgotten", || server.node.admin().forget(name).is_ok());
}

fn restart(fleet: &mut Fleet, nodes: &str, downtime: Duration) {
    fleet.stop(nodes);
    sleep(downtime);
    fleet.start(nodes);
    fleet.until_healthy();
}

/// Runs one command on n1 and a later one on n2 during a partition, and heals the partition.
/// Unlike [`Fleet::heal`], this also works beside a dead node.
fn concurrently(fleet: &Fleet, lines: [String; 2]) {
    let mut clients = ["n1", "n2"].map(|name| client(&fleet[name]));
    fleet.isolate("n1");
    for (writer, line) in clients.iter_mut().zip(lines) {
        retry_until_ok(writer, &line);
        sleep(Duration::from_millis(10));
    }
    fleet.servers().for_each(|server| server.node.admin().heal());
    let peers = fleet.servers().count() - 1;
    until("all are linked", || fleet.servers().all(|it| it.node.status().links.len() == peers));
}

/// Gives the keys `k` and `j` two concurrent values.
fn make_conflicts(fleet: &Fleet, values: [&str; 2]) {
    concurrently(fleet, values.map(|value| format!("mset k '{value}' j '{value}'")));
    all_have(fleet, "both keys have siblings", |table| table.siblings == 2);
}

fn grant(client: &mut Client, millis: u64) -> String {
    retry_until_ok(client, &format!("tombolo lease grant {millis}")).as_str().unwrap().to_owned()
}

fn kilobyte() -> String {
    "x".repeat(1_000)
}

/// Writes keys of a kilobyte until the table is full. Returns their number.
fn fill(client: &mut Client) -> usize {
    let mut replies = (0..100).map(|key| client.call(&format!("set {key} {}", kilobyte())));
    let written = replies.position(|reply| reply.to_string().contains("OOM"));
    written.expect("the table becomes full")
}

#[apply(simulated)]
fn a_lease_survives_other_alterations() {
    let fleet = cluster("owner_down hide");
    let [mut writer, mut renewer] = ["n2", "n3"].map(|name| client(&fleet[name]));
    for options in ["policy merge_only", "ttl 3600000", "consistency ordered", "max_memory 1mb"] {
        let id = grant(&mut writer, 2_000);
        writer.ask(&format!("tombolo with {id} set ada here"), "+OK|");
        alter(&fleet, options);
        for _ in 0..10 {
            assert_eq!(retry_until_ok(&mut renewer, &format!("tombolo lease renew {id}")), 2_000);
            sleep(Duration::from_millis(500));
        }
        all_reply(&fleet, "get ada", json!("here"));
        all_reply(&fleet, "get ada", Value::Null);
        all_have(&fleet, "the ended lease is freed", |table| table.records == 0);
    }
}

#[apply(simulated)]
fn a_full_node_renews_and_revokes_leases() {
    for limit in BOTH_LIMITS {
        let fleet = cluster("owner_down hide");
        let mut holder = client(&fleet["n1"]);
        let id = grant(&mut holder, 2_000);
        holder.ask(&format!("tombolo with {id} set ada here"), "+OK|");
        exhaust(&fleet, limit);
        holder.refused("tombolo lease grant 2000", &["OOM"]);
        holder.refused(&format!("tombolo with {id} set bob here"), &["OOM"]);
        for _ in 0..10 {
            holder.ask(&format!("tombolo lease renew {id}"), ":2000|");
            sleep(Duration::from_millis(500));
        }
        all_reply(&fleet, "mget ada bob", json!(["here", null]));
        holder.ask(&format!("tombolo lease revoke {id}"), ":1|");
        all_have(&fleet, "the revoked lease is freed", |table| table.records == 0);
    }
}

#[apply(simulated)]
fn eviction_removes_the_records_of_a_lease_but_not_the_lease() {
    let fleet = cluster("owner_down hide max_memory 20000 evict allkeys-lru");
    let mut holder = client(&fleet["n1"]);
    let id = grant(&mut holder, 600_000);
    for key in 0..200 {
        holder.ask(&format!("tombolo with {id} set {key} {}", kilobyte()), "+OK|");
    }
    all_have(&fleet, "the table keeps its limit", |table| table.bytes < 22_000);
    all_reply(&fleet, "exists 199", json!(1));
    all_reply(&fleet, &format!("tombolo lease renew {id}"), json!(600_000));
}

#[apply(simulated)]
fn an_alteration_to_hide_deletes_no_record() {
    let cases = [
        ("policy newest", "set", "get x", json!("v")),
        ("policy last_writer_wins", "set", "get x", json!("v")),
        ("kind bag", "sadd", "smembers x", json!(["v"])),
    ];
    let to_hide = "policy newest owner_down hide";
    for (options, write, read, expected) in cases {
        let mut fleet = cluster(options);
        retry_until_ok(&mut client(&fleet["n2"]), &format!("{write} x v"));
        restart(&mut fleet, "n2", Duration::ZERO);
        let mut doomed = client(&fleet["n3"]);
        retry_until_ok(&mut doomed, &format!("{write} y v"));
        all_reply(&fleet, "dbsize", json!(2));
        kill(&mut fleet, "n3");
        sleep(Duration::from_secs(20));

        let mut admin = client(&fleet["n1"]);
        let line = format!("tombolo alter t {to_hide}");
        admin.refused(&line, &["would lose 2 of the records", "write these records again"]);
        all_reply(&fleet, "dbsize", json!(2));
        admin.ask("del y", ":1|");
        admin.refused(&line, &["would lose 1 of the records"]);
        retry_until_ok(&mut admin, &format!("{write} x v"));
        alter(&fleet, to_hide);
        sleep(Duration::from_secs(5));
        all_reply(&fleet, read, expected);
    }
}

#[apply(simulated)]
fn the_tombstones_of_a_dead_node_do_not_prevent_an_alteration_to_hide() {
    let mut fleet = cluster("policy last_writer_wins");
    client(&fleet["n1"]).ask("mset kept v deleted v", "+OK|");
    kill(&mut fleet, "n3");
    client(&fleet["n2"]).ask("del deleted", ":1|");
    kill(&mut fleet, "n2");
    sleep(Duration::from_secs(20));
    assert_eq!(status_of(&fleet["n1"], "t").tombstones, 1);
    alter(&fleet, "policy newest owner_down hide");
    all_reply(&fleet, "mget kept deleted", json!(["v", null]));
}

#[apply(simulated)]
fn freed_records_return_with_their_owner_after_an_alteration_to_keep() {
    let fleet = cluster("owner_down hide");
    client(&fleet["n3"]).ask("set k v", "+OK|");
    all_reply(&fleet, "get k", json!("v"));
    fleet.isolate("n3");
    forget(&fleet["n1"], "n3");
    sleep(Duration::from_secs(60));
    until("n1 has freed k", || status_of(&fleet["n1"], "t").records == 0);
    fleet["n1"].connect().ask("tombolo alter t owner_down keep", "+OK|");
    fleet.heal();
    sleep(Duration::from_secs(10));
    all_reply(&fleet, "get k", json!("v"));
}

#[apply(simulated)]
fn dbsize_of_a_large_table_leaves_out_the_keys_of_nodes_that_are_down() {
    let fleet = cluster("policy newest owner_down hide");
    let mut clients = ["n1", "n2", "n3"].map(|name| client(&fleet[name]));
    // More than 4,096 keys, so that DBSIZE uses its counters.
    for chunk in 0..5 {
        let pairs: Vec<_> = (0..1_000).map(|key| format!("k{chunk}:{key} v")).collect();
        retry_until_ok(&mut clients[2], &format!("mset {}", pairs.join(" ")));
    }
    all_reply(&fleet, "dbsize", json!(5_000));
    fleet.isolate("n3");
    until("n3 is down", || clients[..2].iter_mut().all(|it| it.call("exists k0:0") == 0));
    clients[0].ask("dbsize", ":0|");

    // These writes do not replace the hidden values, so both keys get a second owner.
    retry_until_ok(&mut clients[0], "set k0:0 n1");
    retry_until_ok(&mut clients[1], "set k0:1 n2");
    until("n1 has the write of n2", || clients[0].call("get k0:1") == "n2");
    clients[0].ask("dbsize", ":2|");
    fleet.isolate("n2");
    until("n2 is down", || clients[0].call("exists k0:1") == 0);
    clients[0].ask("dbsize", ":1|");
    clients[0].ask("del k0:0", ":1|");
    clients[0].ask("dbsize", ":0|");

    fleet.heal();
    all_reply(&fleet, "dbsize", json!(5_000));
}

#[apply(simulated)]
fn a_hidden_value_frees_no_memory_for_a_write_of_its_key() {
    let fleet = cluster("owner_down hide");
    client(&fleet["n3"]).ask(&format!("set k {}", kilobyte()), "+OK|");
    all_reply(&fleet, "exists k", json!(1));
    let mut writer = client(&fleet["n1"]);
    alter(&fleet, "max_memory 1500");
    fleet.isolate("n3");
    until("k is hidden", || writer.call("exists k") == 0);
    // The write is refused, or the hidden value is freed for it.
    writer.call(&format!("set k {}", kilobyte()));
    assert!(status_of(&fleet["n1"], "t").bytes <= 1_500);
}

#[apply(simulated)]
fn deleting_a_user_changes_no_table() {
    let newest = |options| (options, ["a", "b"], "b");
    let strings = [LUA, RUST, VERSIONS, MERGE_ONLY].into_iter();
    let others = ["owner_down hide", "policy last_writer_wins", "ttl 3600000"].map(newest);
    let cases = strings
        .chain(others)
        .map(|(options, values, shown)| (options, "set", values, "get new", json!(shown)));
    let bag = ("kind bag", "sadd", ["a", "b"], "scard new", json!(2));
    for (options, write, values, read, expected) in cases.chain([bag]) {
        let fleet = Fleet::new(ALL_NODES);
        let mut admin = fleet["n1"].connect();
        admin.ask("acl setuser ada on >pw ~* &* +@all", "+OK|");
        let mut ada = fleet["n1"].connect_as("ada", "pw");
        create(&fleet, &mut ada, options);
        ada.ask("select t", "+OK|");
        retry_until_ok(&mut ada, &format!("{write} old v"));
        let before = status_of(&fleet["n1"], "t");

        admin.ask("acl deluser ada", ":1|");
        admin.ask("function flush", "+OK|");
        sleep(Duration::from_secs(10));
        // The fingerprint covers keys, values and expiries.
        all_have(&fleet, "the table is unchanged", |table| {
            table.fingerprint == before.fingerprint && table.config == before.config
        });
        all_reply(&fleet, "exists old", json!(1));
        concurrently(&fleet, values.map(|value| format!("{write} new '{value}'")));
        all_reply(&fleet, read, expected);
    }
}

/// Returns the members of `room`, read in pages of `SSCAN`.
fn scan_room(client: &mut Client) -> BTreeSet<String> {
    let mut members = BTreeSet::new();
    let mut cursor = "0".to_owned();
    loop {
        let page = client.call(&format!("sscan room {cursor} count 50"));
        members.extend(page[1].as_array().unwrap().iter().map(|it| it.as_str().unwrap().into()));
        cursor = page[0].as_str().unwrap().to_owned();
        if cursor == "0" {
            return members;
        }
    }
}

/// Adds `count` members to `room`, and returns them.
fn add_members(client: &mut Client, count: usize) -> BTreeSet<String> {
    let members: Vec<String> = (0..count).map(|number| format!("m{number}")).collect();
    client.ask(&format!("sadd room {}", members.join(" ")), &format!(":{count}|"));
    members.into_iter().collect()
}

#[track_caller]
fn all_have_members(fleet: &Fleet, members: &BTreeSet<String>) {
    all_reply(fleet, "scard room", json!(members.len()));
    fleet.servers().for_each(|server| assert_eq!(scan_room(&mut client(server)), *members));
}

#[apply(simulated)]
fn a_bag_is_counted_and_paged_after_a_restart() {
    let mut fleet = cluster("kind bag");
    let mut writer = client(&fleet["n1"]);
    let mut members = add_members(&mut writer, 600);
    writer.ask("srem room m7", ":1|");
    members.remove("m7");
    for nodes in ["n2", ALL_NODES] {
        restart(&mut fleet, nodes, Duration::ZERO);
        all_have_members(&fleet, &members);
    }
}

#[apply(simulated)]
fn an_altered_bag_keeps_its_members() {
    let fleet = cluster("kind bag");
    let mut writer = client(&fleet["n2"]);
    let mut members = add_members(&mut writer, 600);
    let alterations = [
        "ttl 3600000",
        "owner_down hide",
        "owner_down keep",
        "policy last_writer_wins",
        "max_memory 1mb",
    ];
    for (number, options) in alterations.into_iter().enumerate() {
        alter(&fleet, options);
        all_have_members(&fleet, &members);
        writer.ask(&format!("srem room m{number}"), ":1|");
        members.remove(&format!("m{number}"));
    }
    for (options, reason) in [
        ("kind set", "kind"),
        ("policy last_version(/v,per=/id)", "secondary key"),
        ("evict allkeys-lru", "kind=bag"),
        ("consistency ordered", "kind=bag"),
    ] {
        writer.refused(&format!("tombolo alter t {options}"), &[reason]);
    }
    all_have_members(&fleet, &members);
}

#[apply(simulated)]
fn a_full_bag_accepts_removals() {
    for limit in BOTH_LIMITS {
        let fleet = cluster("kind bag");
        let mut writer = client(&fleet["n1"]);
        add_members(&mut writer, 3_000);
        all_reply(&fleet, "scard room", json!(3_000));
        exhaust(&fleet, limit);
        writer.refused("sadd room m0 new", &["OOM"]);
        writer.ask("srem room m0", ":1|");
        assert!(writer.call("spop room").is_string());
        all_have(&fleet, "two members are freed", |table| table.records == 2_998);
        writer.ask("del room", ":1|");
        all_have(&fleet, "the room is freed", |table| table.records == 0 && table.bytes == 0);
    }
}

#[apply(simulated)]
fn conflicts_are_decided_beside_a_dead_node_and_written_once_it_is_forgotten() {
    for case @ (options, values, shown) in [LUA, RUST, VERSIONS, MERGE_ONLY] {
        let mut fleet = cluster(options);
        kill(&mut fleet, "n3");
        make_conflicts(&fleet, values);
        all_reply(&fleet, "get k", json!(shown));
        let mut writer = client(&fleet["n2"]);
        if case == MERGE_ONLY {
            writer.refused("append j z", &["unresolved conflict"]);
            writer.ask("del j", ":1|");
        } else {
            retry_until_ok(&mut writer, "append j z");
            all_reply(&fleet, "get j", json!(format!("{shown}z")));
        }
        // The dead node may have replaced one of the values, so nothing is final yet.
        sleep(Duration::from_secs(20));
        all_have(&fleet, "k waits", |table| {
            table.siblings == 1 && table.conflict_log.unresolved == 0
        });

        forget(&fleet["n1"], "n3");
        let left = usize::from(case == MERGE_ONLY);
        all_have(&fleet, "k is decided or announced", |table| {
            table.siblings == left && table.conflict_log.unresolved == left
        });
        all_reply(&fleet, "get k", json!(shown));
    }
}

#[apply(simulated)]
fn a_full_node_decides_and_resolves_conflicts() {
    for limit in BOTH_LIMITS {
        for case @ (options, values, shown) in [LUA, RUST, MERGE_ONLY] {
            let mut fleet = cluster(options);
            // The dead node delays the decision until the memory is full.
            kill(&mut fleet, "n3");
            make_conflicts(&fleet, values);
            exhaust(&fleet, limit);
            let mut worker = client(&fleet["n2"]);
            worker.refused("set other v", &["OOM"]);
            forget(&fleet["n1"], "n3");
            if case == MERGE_ONLY {
                worker.refused("tombolo resolve t k value longer", &["OOM"]);
                worker.ask("tombolo resolve t k value ab", "+OK|");
                worker.ask("tombolo resolve t j delete", "+OK|");
            }
            all_have(&fleet, "no siblings are left", |table| table.siblings == 0);
            all_reply(&fleet, "get k", json!(if case == MERGE_ONLY { "ab" } else { shown }));
        }
    }
}

#[apply(simulated)]
fn a_new_function_decides_the_keys_that_the_old_one_left_unresolved() {
    for is_partitioned in [false, true] {
        let fleet = Fleet::new(ALL_NODES);
        let mut admin = fleet["n3"].connect();
        load(&mut admin, "error('a bug')");
        admin.ask("tombolo create t policy lua(union)", "+OK|");
        make_conflicts(&fleet, LUA.1);
        all_have(&fleet, "both keys have an alarm", |table| table.conflict_log.unresolved == 2);
        if is_partitioned {
            // After the heal, the configuration can reach a node before the function's text.
            fleet.isolate("n3");
        }
        load(&mut admin, LUA_UNION);
        admin.ask("tombolo alter t policy lua(union)", "+OK|");
        fleet.heal();
        all_have(&fleet, "both keys are decided", |table| {
            table.siblings == 0 && table.conflict_log.unresolved == 0
        });
        all_reply(&fleet, "mget k j", json!([LUA.2, LUA.2]));
    }
}

#[apply(simulated)]
fn siblings_from_a_snapshot_are_decided_when_the_application_opens_the_table() {
    let mut fleet = cluster(RUST.0);
    // The nodes return as plain servers, without the resolver.
    restart(&mut fleet, ALL_NODES, Duration::ZERO);
    make_conflicts(&fleet, RUST.1);
    restart(&mut fleet, ALL_NODES, Duration::ZERO);
    all_have(&fleet, "both keys have an alarm", |table| table.conflict_log.unresolved == 2);
    open_with_resolver(&fleet["n2"], "t");
    all_have(&fleet, "both keys are decided", |table| {
        table.siblings == 0 && table.conflict_log.unresolved == 0
    });
    all_reply(&fleet, "mget k j", json!([RUST.2, RUST.2]));
}

#[apply(simulated)]
fn all_values_stay_when_the_only_node_with_the_resolver_is_forgotten() {
    let mut fleet = Fleet::new(ALL_NODES);
    open_with_resolver(&fleet["n3"], "t");
    all_reply(&fleet, "dbsize", json!(0));
    kill(&mut fleet, "n3");
    make_conflicts(&fleet, RUST.1);
    forget(&fleet["n1"], "n3");
    all_have(&fleet, "the keys and the table have alarms", |table| {
        table.siblings == 2
            && table.conflict_log.unresolved == 2
            && table.missing_function.is_some()
    });
    fleet.start("n4");
    open_with_resolver(&fleet["n4"], "t");
    all_reply(&fleet, "mget k j", json!([RUST.2, RUST.2]));
    all_have(&fleet, "the alarms have ended", |table| {
        table.conflict_log.unresolved == 0 && table.missing_function.is_none()
    });
}

#[apply(simulated)]
fn an_alteration_to_the_function_of_another_table_raises_the_alarm() {
    let fleet = cluster("policy newest");
    // A definition registers its resolver for its own table only.
    open_with_resolver(&fleet["n1"], "other");
    alter(&fleet, RUST.0);
    all_have(&fleet, "t has the alarm", |table| table.missing_function.is_some());
    assert!(fleet.servers().all(|it| status_of(it, "other").missing_function.is_none()));
    open_with_resolver(&fleet["n1"], "t");
    all_have(&fleet, "the alarm has ended", |table| table.missing_function.is_none());
}

#[apply(simulated)]
fn deletes_free_memory_beside_a_dead_node_although_they_leave_tombstones() {
    let mut fleet = cluster("policy last_writer_wins max_memory 20000");
    kill(&mut fleet, "n3");
    let mut writer = client(&fleet["n1"]);
    let written = fill(&mut writer);
    (0..written).for_each(|key| writer.ask(&format!("del {key}"), ":1|"));
    all_have(&fleet, "only tombstones are left", |table| {
        table.records == 0 && table.tombstones == written
    });
    assert!(fill(&mut client(&fleet["n2"])) >= written - 1);
}

/// Tables with a default TTL of a minute, each with the command that writes a key.
const EXPIRING: [(&str, &str); 3] = [
    ("ttl 60000", "set"),
    ("ttl 60000 policy last_writer_wins", "set"),
    ("ttl 60000 kind bag", "sadd"),
];

#[apply(simulated)]
fn a_default_ttl_does_not_start_again_after_a_restart() {
    for (options, write) in EXPIRING {
        let mut fleet = cluster(options);
        let mut writer = client(&fleet["n1"]);
        retry_until_ok(&mut writer, &format!("{write} old v"));
        sleep(Duration::from_secs(40));
        retry_until_ok(&mut writer, &format!("{write} new v"));
        restart(&mut fleet, ALL_NODES, Duration::from_secs(25));
        for server in fleet.servers() {
            let mut reader = client(server);
            reader.ask("exists old", ":0|");
            let left = reader.call("ttl new").as_i64().unwrap();
            assert!((1..=35).contains(&left), "{options}: {left}");
        }
        sleep(Duration::from_secs(35));
        all_have(&fleet, "both keys are freed", |table| table.records == 0);
    }
}

#[apply(simulated)]
fn a_record_whose_ttl_one_side_extended_survives_a_node_that_forgot_it() {
    for (options, write) in EXPIRING {
        let fleet = cluster(options);
        let mut writer = client(&fleet["n1"]);
        for key in ["rewritten", "extended", "abandoned"] {
            retry_until_ok(&mut writer, &format!("{write} {key} v"));
        }
        all_reply(&fleet, "dbsize", json!(3));
        fleet.isolate("n3");
        sleep(Duration::from_secs(50));
        retry_until_ok(&mut writer, &format!("{write} rewritten v"));
        writer.ask("expire extended 600", ":1|");
        until("n3 has freed all keys", || status_of(&fleet["n3"], "t").records == 0);
        forget(&fleet["n3"], "n1");
        forget(&fleet["n3"], "n2");
        forget(&fleet["n1"], "n3");
        until("n3 has dropped its tombstones", || status_of(&fleet["n3"], "t").tombstones == 0);
        fleet.heal();
        all_reply(&fleet, "exists rewritten extended", json!(2));
        all_have(&fleet, "the abandoned key stays expired", |table| table.records == 2);
    }
}

#[apply(simulated)]
fn expired_records_are_freed_beside_a_dead_node() {
    for (options, write) in EXPIRING {
        let mut fleet = cluster(options);
        for name in ["n1", "n3"] {
            let mut writer = client(&fleet[name]);
            for key in 0..20 {
                retry_until_ok(&mut writer, &format!("{write} {name}:{key} {}", kilobyte()));
            }
        }
        all_have(&fleet, "all have the records", |table| table.bytes > 40_000);
        kill(&mut fleet, "n3");
        sleep(Duration::from_secs(60));
        // Under `last_writer_wins`, each record leaves a tombstone without its value.
        all_have(&fleet, "the values are freed", |table| table.records == 0 && table.bytes < 4_000);
    }
}

#[apply(simulated)]
fn a_new_default_ttl_changes_no_existing_expiry() {
    for (options, write) in [("kind set", "set"), ("kind bag", "sadd")] {
        let fleet = cluster(options);
        let mut writer = client(&fleet["n2"]);
        retry_until_ok(&mut writer, &format!("{write} before v"));
        for (key, millis) in [("long", 600_000), ("short", 10_000), ("after", 0)] {
            alter(&fleet, &format!("ttl {millis}"));
            retry_until_ok(&mut writer, &format!("{write} {key} v"));
        }
        all_reply(&fleet, "exists short", json!(1));
        sleep(Duration::from_secs(15));
        all_have(&fleet, "only one key has expired", |table| table.records == 3);
        all_reply(&fleet, "ttl before", json!(-1));
        all_reply(&fleet, "ttl after", json!(-1));
        assert!(writer.call("ttl long").as_i64() > Some(500));
    }
}

#[apply(simulated)]
fn a_hash_from_the_other_side_of_an_alteration_is_reported() {
    let is_reported = |server: &Server| {
        server.node.status().risks.iter().any(|risk| risk.name == "hidden_collections")
    };
    for options in ["ttl 60000", "owner_down hide", "policy last_writer_wins", "policy merge_only"]
    {
        let fleet = cluster("policy newest");
        concurrently(&fleet, [format!("tombolo alter t {options}"), "hset h f v".to_owned()]);
        until("every node reports the hash", || fleet.servers().all(is_reported));
        all_reply(&fleet, "exists h", json!(0));
        sleep(Duration::from_secs(70));

        alter(&fleet, "policy newest owner_down keep ttl 0");
        all_reply(&fleet, "hget h f", json!("v"));
        assert!(!fleet.servers().any(is_reported), "{options}");
    }
}

#[apply(simulated)]
fn dbsize_of_a_large_table_leaves_out_a_hash_that_an_alteration_hides() {
    for options in ["ttl 600000", "owner_down hide", "policy last_writer_wins"] {
        let fleet = cluster("policy newest");
        // More than 4,096 keys, so that DBSIZE uses its counters.
        let mut writer = client(&fleet["n1"]);
        for chunk in 0..5 {
            let pairs: Vec<_> = (0..1_000).map(|key| format!("k{chunk}:{key} v")).collect();
            retry_until_ok(&mut writer, &format!("mset {}", pairs.join(" ")));
        }
        concurrently(&fleet, [format!("tombolo alter t {options}"), "hset h f v".to_owned()]);
        let has_hash = |server: &Server| {
            server.node.status().risks.iter().any(|risk| risk.name == "hidden_collections")
        };
        until("every node stores the hash", || fleet.servers().all(has_hash));
        all_reply(&fleet, "dbsize", json!(5_000));

        alter(&fleet, "policy newest owner_down keep ttl 0");
        all_reply(&fleet, "dbsize", json!(5_001));
    }
}

#[apply(simulated)]
fn a_table_with_a_default_ttl_reserves_no_keys() {
    let fleet = cluster("policy newest ttl 600000");
    let mut writer = client(&fleet["n1"]);
    // In a table with collections, the key would have the prefix of their records.
    let key = r#""\xffT\xffabc""#;
    writer.ask(&format!("set {key} v"), "+OK|");
    let file = backup(&fleet["n1"], Some("t"));
    writer.ask(&format!("del {key}"), ":1|");
    assert_eq!(restore(&fleet["n1"], &file, RestoreOptions::default()).added, 1);
    all_reply(&fleet, &format!("get {key}"), json!("v"));
}

#[apply(simulated)]
fn a_full_table_takes_writes_again_when_its_records_expire() {
    let fleet = cluster("ttl 10000 max_memory 20000");
    let mut writer = client(&fleet["n1"]);
    let written = fill(&mut writer);
    all_have(&fleet, "the records have expired", |table| table.records == 0);
    assert_eq!(fill(&mut writer), written);

    // A record that has only the default TTL is volatile too.
    alter(&fleet, "evict volatile-lru");
    (0..100).for_each(|key| writer.ask(&format!("set new{key} {}", kilobyte()), "+OK|"));
    all_have(&fleet, "the table keeps its limit", |table| table.bytes < 22_000);
}
