//! Nodes free the records of ended leases and of lost nodes without waiting for a node that is
//! down, and get them back if that node was only cut off.

use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Client, Server, server, until};
use serde_json::{Value, json};
use std::time::Duration;
use tombolo_io::task::sleep;
use tombolo_node::status::TableStatus;
use tombolo_world::{apply, simulated};

/// The term of the leases, in milliseconds.
const TERM: u64 = 10_000;

/// Seconds after which a lease that nobody renews has timed out, and is freed.
const FREED_AFTER: u64 = 20;

/// Starts three nodes with the table `t`, which is database 4.
fn cluster(options: &str) -> Fleet {
    let fleet = Fleet::new("n1 n2 n3");
    let create = format!("tombolo create t owner_down hide index 4 {options}");
    fleet["n1"].connect().ask(&create, "+OK|");
    fleet
}

fn status(server: &Server) -> TableStatus {
    server.node.status().tables.into_iter().find(|table| table.name == "t").unwrap()
}

/// Takes a lease, and runs `command` with it.
fn grant_and(client: &mut Client, command: &str) -> String {
    let id =
        retry_until_ok(client, &format!("tombolo lease grant {TERM}")).as_str().unwrap().to_owned();
    retry_until_ok(client, &format!("tombolo with {id} {command}"));
    id
}

/// Renews a lease once a second.
#[track_caller]
fn renew(client: &mut Client, id: &str, seconds: u64) {
    for _ in 0..seconds {
        assert_eq!(retry_until_ok(client, &format!("tombolo lease renew {id}")), TERM);
        sleep(Duration::from_secs(1));
    }
}

#[track_caller]
fn all_reply(fleet: &Fleet, line: &str, expected: Value) {
    for server in fleet.servers() {
        let mut client = server.connect();
        retry_until_ok(&mut client, "select 4");
        until(&format!("{line} is {expected}"), || client.call(line) == expected);
    }
}

/// Waits until every node stores this number of records, including hidden records, and the grant
/// and the term of each lease.
#[track_caller]
fn all_store(fleet: &Fleet, records: usize) {
    until(&format!("{records} records"), || {
        fleet.servers().all(|it| status(it).records == records)
    });
}

fn forget(server: &Server, names: &str) {
    for name in names.split(' ') {
        until("the node can be forgotten", || server.node.admin().forget(name).is_ok());
    }
}

/// Restarts n3 from its snapshot, while the other nodes go on refusing its links.
fn restart_cut_off(fleet: &mut Fleet) {
    fleet.stop("n3");
    fleet.bootstrap_timeout = Some(Duration::from_secs(2));
    fleet.start("n3");
}

/// Heals a partition while a client goes on renewing a lease.
#[track_caller]
fn heal_while_renewing(fleet: &Fleet, client: &mut Client, id: &str) {
    fleet.servers().for_each(|server| server.node.admin().heal());
    renew(client, id, 30);
    fleet.until_healthy();
}

#[apply(simulated)]
fn an_idle_node_that_forgot_the_others_ends_no_lease() {
    let cases = [
        ("kind bag", "sadd a 1 2", 4),
        ("", "mset a 1 b 2", 4),
        ("consistency ordered", "mset a 1 b 2", 4),
        ("consistency zonal", "mset a 1 b 2", 4),
    ];
    for (options, write, records) in cases {
        let fleet = cluster(options);
        let mut client = fleet.database("n1", 4);
        let id = grant_and(&mut client, write);
        all_store(&fleet, records);
        // Meanwhile n3 learns that the others have the records, so it need not keep them.
        renew(&mut client, &id, 5);
        fleet.isolate("n3");
        renew(&mut client, &id, FREED_AFTER);
        forget(&fleet["n3"], "n1 n2");
        forget(&fleet["n1"], "n3");
        // After a minute, a node drops the reclaimed dots that no node which is down may have.
        renew(&mut client, &id, 90);
        assert_eq!(status(&fleet["n3"]).records, 0, "{options}");
        heal_while_renewing(&fleet, &mut client, &id);
        all_store(&fleet, records);
        all_reply(&fleet, "exists a", json!(1));
        renew(&mut fleet.database("n3", 4), &id, 1);
    }
}

#[apply(simulated)]
fn ended_leases_are_freed_beside_a_dead_node() {
    let mut fleet = cluster("");
    let mut client = fleet.database("n1", 4);
    let earlier = grant_and(&mut client, "mset a 1 b 2");
    renew(&mut client, &earlier, 3);
    fleet.isolate("n3");
    fleet.stop("n3");
    renew(&mut client, &earlier, 5);
    let revoked = grant_and(&mut client, "mset c 3 d 4");
    grant_and(&mut client, "mset e 5 f 6");
    all_store(&fleet, 12);
    client.ask(&format!("tombolo lease revoke {revoked}"), ":1|");
    all_store(&fleet, 8);
    all_store(&fleet, 0);
}

#[apply(simulated)]
fn the_first_lease_of_a_table_does_not_wait_for_a_node_that_died_earlier() {
    for is_forgotten in [false, true] {
        let mut fleet = cluster("");
        fleet.isolate("n3");
        fleet.stop("n3");
        sleep(Duration::from_secs(10));
        if is_forgotten {
            ["n1", "n2"].iter().for_each(|name| forget(&fleet[*name], "n3"));
        }
        grant_and(&mut fleet.database("n1", 4), "mset a 1 b 2");
        all_store(&fleet, 4);
        all_store(&fleet, 0);
    }
}

#[apply(simulated)]
fn records_written_on_one_side_survive_renewals_on_the_other() {
    let fleet = cluster("");
    let [mut near, mut far] = ["n1", "n3"].map(|name| fleet.database(name, 4));
    let id = grant_and(&mut near, "set shared 1");
    renew(&mut near, &id, 3);
    fleet.isolate("n3");
    far.ask(&format!("tombolo with {id} set far 2"), "+OK|");
    renew(&mut near, &id, 2 * FREED_AFTER);
    assert_eq!(status(&fleet["n3"]).records, 1, "only the record that n1 lacks is left");
    heal_while_renewing(&fleet, &mut near, &id);
    all_reply(&fleet, "mget shared far", json!(["1", "2"]));
}

#[apply(simulated)]
fn a_client_that_changes_sides_keeps_its_records_although_the_sides_forget_each_other() {
    for seconds_before_forgetting in [7, FREED_AFTER] {
        let fleet = cluster("");
        let [mut near, mut far] = ["n1", "n3"].map(|name| fleet.database(name, 4));
        let id = grant_and(&mut near, "set shared 1");
        renew(&mut near, &id, 5);
        fleet.isolate("n3");
        near.ask(&format!("tombolo with {id} set near 2"), "+OK|");
        renew(&mut far, &id, seconds_before_forgetting);
        forget(&fleet["n3"], "n1 n2");
        ["n1", "n2"].iter().for_each(|name| forget(&fleet[*name], "n3"));
        renew(&mut far, &id, 90);
        assert_eq!(["n1", "n2"].map(|name| status(&fleet[name]).records), [1, 1]);
        heal_while_renewing(&fleet, &mut far, &id);
        all_reply(&fleet, "mget shared near", json!(["1", "2"]));
    }
}

#[apply(simulated)]
fn a_lease_that_lost_a_record_ends_everywhere() {
    for (is_forgotten, restarts) in [(true, false), (false, false), (true, true), (false, true)] {
        let mut fleet = cluster("");
        let [mut near, mut far] = ["n1", "n3"].map(|name| fleet.database(name, 4));
        let id = grant_and(&mut near, "set shared 1");
        renew(&mut near, &id, 3);
        fleet.isolate("n3");
        far.ask(&format!("tombolo with {id} set far 2"), "+OK|");
        renew(&mut near, &id, FREED_AFTER);
        if is_forgotten {
            forget(&fleet["n3"], "n1 n2");
            renew(&mut near, &id, 2);
        }
        fleet["n3"].node.set_max_memory(Some(1));
        renew(&mut near, &id, 5);
        assert_eq!(status(&fleet["n3"]).records, 0);
        fleet["n3"].node.set_max_memory(None);
        if restarts {
            restart_cut_off(&mut fleet);
            renew(&mut near, &id, 90);
        }
        fleet.servers().for_each(|server| server.node.admin().heal());
        let renewal = format!("tombolo lease renew {id}");
        until("the lease has ended", || near.call(&renewal).to_string().contains("NOLEASE"));
        all_store(&fleet, 0);
    }
}

#[apply(simulated)]
fn a_restart_frees_no_record_that_waits_for_a_forgotten_node() {
    for forgets_first in [true, false] {
        let mut fleet = cluster("");
        let [mut near, mut far] = ["n1", "n3"].map(|name| fleet.database(name, 4));
        let id = grant_and(&mut near, "set shared 1");
        renew(&mut near, &id, 5);
        fleet.isolate("n3");
        far.ask(&format!("tombolo with {id} set far 2"), "+OK|");
        renew(&mut near, &id, FREED_AFTER);
        if forgets_first {
            forget(&fleet["n3"], "n1 n2");
            renew(&mut near, &id, 2);
        }
        restart_cut_off(&mut fleet);
        renew(&mut near, &id, FREED_AFTER);
        if !forgets_first {
            forget(&fleet["n3"], "n1 n2");
        }
        renew(&mut near, &id, 90);
        assert_eq!(status(&fleet["n3"]).records, 1, "{forgets_first}");
        heal_while_renewing(&fleet, &mut near, &id);
        all_reply(&fleet, "mget shared far", json!(["1", "2"]));
    }
}

#[apply(simulated)]
fn a_lease_that_both_sides_freed_stays_ended() {
    let fleet = cluster("");
    let [mut near, mut far] = ["n1", "n3"].map(|name| fleet.database(name, 4));
    let id = grant_and(&mut near, "set shared 1");
    renew(&mut near, &id, 3);
    fleet.isolate("n3");
    far.ask(&format!("tombolo with {id} set far 2"), "+OK|");
    near.ask(&format!("tombolo with {id} set near 2"), "+OK|");
    sleep(Duration::from_secs(FREED_AFTER));
    fleet.heal();
    all_store(&fleet, 0);
    far.refused(&format!("tombolo lease renew {id}"), &["NOLEASE"]);
}

#[apply(simulated)]
fn a_stale_snapshot_that_starts_alone_ends_no_lease() {
    let mut fleet = cluster("");
    let mut client = fleet.database("n1", 4);
    let id = client.call("tombolo lease grant 200000").as_str().unwrap().to_owned();
    client.ask(&format!("tombolo with {id} mset a 1 b 2"), "+OK|");
    all_store(&fleet, 4);
    fleet.stop("n3");
    sleep(Duration::from_secs(190));
    client.ask(&format!("tombolo lease renew {id}"), ":200000|");
    fleet.stop("n1 n2");
    sleep(Duration::from_secs(FREED_AFTER));
    fleet.bootstrap_timeout = Some(Duration::from_secs(2));
    fleet.start("n3");
    fleet.database("n3", 4).refused(&format!("tombolo lease renew {id}"), &["NOLEASE"]);
    // A new process does not know what the nodes that are down have, so the two records wait for
    // them.
    until("the grant and the term are freed", || status(&fleet["n3"]).records == 2);
    forget(&fleet["n3"], "n1 n2");
    // After a minute, a node drops the reclaimed dots that no node which is down may have.
    sleep(Duration::from_secs(90));
    assert_eq!(status(&fleet["n3"]).records, 2, "forgotten members are awaited too");
    fleet["n3"].node.set_max_memory(Some(1));
    until("the records are freed", || status(&fleet["n3"]).records == 0);
    fleet["n3"].node.set_max_memory(None);
    fleet.start("n1 n2");
    fleet.until_healthy();
    all_reply(&fleet, "mget a b", json!(["1", "2"]));
}

#[apply(simulated)]
fn a_node_restarted_after_freeing_gets_the_lease_back() {
    let mut fleet = cluster("");
    let mut client = fleet.database("n1", 4);
    let id = grant_and(&mut client, "mset a 1 b 2");
    renew(&mut client, &id, 3);
    fleet.isolate("n3");
    renew(&mut client, &id, FREED_AFTER);
    assert_eq!(status(&fleet["n3"]).records, 0);
    fleet.stop("n3");
    renew(&mut client, &id, 1);
    fleet.start("n3");
    heal_while_renewing(&fleet, &mut client, &id);
    all_reply(&fleet, "mget a b", json!(["1", "2"]));
}

#[apply(simulated)]
fn an_idle_node_blocks_no_merge() {
    let fleet = cluster("merge manual");
    let mut client = fleet.database("n1", 4);
    let id = grant_and(&mut client, "set a 1");
    renew(&mut client, &id, 3);
    fleet.isolate("n3");
    renew(&mut client, &id, FREED_AFTER);
    heal_while_renewing(&fleet, &mut client, &id);
    all_reply(&fleet, "get a", json!("1"));
}

#[apply(simulated)]
fn choosing_a_side_keeps_the_leases_that_the_other_side_renewed() {
    let fleet = cluster("merge manual");
    let [mut near, mut far] = ["n1", "n3"].map(|name| fleet.database(name, 4));
    let id = grant_and(&mut near, "set a 1");
    renew(&mut near, &id, 3);
    fleet.isolate("n3");
    far.ask("set far 1", "+OK|");
    renew(&mut near, &id, FREED_AFTER);
    fleet.servers().for_each(|server| server.node.admin().heal());
    renew(&mut near, &id, 15);
    far.ask("tombolo choose t", "+OK|");
    heal_while_renewing(&fleet, &mut near, &id);
    all_reply(&fleet, "mget a far", json!(["1", "1"]));
}

#[apply(simulated)]
fn ended_leases_go_before_a_write_is_refused() {
    let mut fleet = cluster("max_memory 15000");
    let mut client = fleet.database("n1", 4);
    let value = "x".repeat(10_000);
    let id = grant_and(&mut client, "set a 1");
    renew(&mut client, &id, 3);
    fleet.isolate("n3");
    fleet.stop("n3");
    client.ask(&format!("tombolo with {id} set a {value}"), "+OK|");
    client.refused(&format!("set b {value}"), &["OOM"]);
    sleep(Duration::from_secs(FREED_AFTER));
    assert_eq!(status(&fleet["n1"]).records, 1, "the record waits for n3");
    client.ask(&format!("set b {value}"), "+OK|");
    assert!(status(&fleet["n1"]).bytes < 15_000);
}

#[apply(simulated)]
fn an_alteration_across_a_partition_makes_no_leased_record_permanent() {
    let fleet = cluster("");
    let mut far = fleet.database("n3", 4);
    fleet.isolate("n3");
    fleet["n1"].connect().ask("tombolo alter t owner_down keep", "+OK|");
    let id = far.call("tombolo lease grant 600000");
    far.ask(&format!("tombolo with {} set ada here", id.as_str().unwrap()), "+OK|");
    far.ask("set plain 1", "+OK|");
    fleet.heal();
    all_reply(&fleet, "mget ada plain", json!([null, "1"]));
    all_store(&fleet, 1);
}

#[apply(simulated)]
fn the_records_of_a_forgotten_node_are_freed_and_return_with_it() {
    let mut fleet = cluster("");
    for name in ["n1", "n2", "n3"] {
        fleet.database(name, 4).ask(&format!("set {name} v"), "+OK|");
    }
    all_store(&fleet, 3);
    // n2 leaves for good, and n3 is only cut off.
    fleet.stop("n2");
    fleet.isolate("n3");
    forget(&fleet["n1"], "n3");
    forget(&fleet["n3"], "n1");
    sleep(Duration::from_secs(180));
    all_store(&fleet, 1);
    fleet.heal();
    all_reply(&fleet, "mget n1 n2 n3", json!(["v", null, "v"]));
    all_store(&fleet, 2);
}

#[apply(simulated)]
fn hidden_records_go_before_a_write_is_refused() {
    let fleet = cluster("max_memory 15000");
    let [mut near, mut far] = ["n1", "n3"].map(|name| fleet.database(name, 4));
    let value = "x".repeat(10_000);
    far.ask(&format!("set far {value}"), "+OK|");
    all_store(&fleet, 1);
    near.refused(&format!("set near {value}"), &["OOM"]);
    fleet.isolate("n3");
    until("the record is hidden", || near.call("exists far") == 0);
    near.ask(&format!("set near {value}"), "+OK|");
    assert!(status(&fleet["n1"]).bytes < 15_000);
    near.ask("del near", ":1|");
    fleet.heal();
    all_reply(&fleet, "strlen far", json!(10_000));
}

/// Starts a partition in which n1 has renewed the key `renewed` of n3, and n3 lacks that renewal.
/// n3 has also taken the key `big` with `SETNX`, which the leader executes.
fn cluster_with_undelivered_ttl_update(settings: &str) -> Fleet {
    let fleet = cluster(settings);
    let [mut near, mut far] = ["n1", "n3"].map(|name| fleet.database(name, 4));
    far.ask("set renewed v ex 600", "+OK|");
    far.ask(&format!("setnx big {}", "x".repeat(10_000)), ":1|");
    all_store(&fleet, 2);
    // Leave time for n3's reports of its version vector to arrive.
    sleep(Duration::from_secs(2));
    fleet.isolate("n3");
    near.ask("persist renewed", ":1|");
    until("the records are hidden", || near.call("exists renewed") == 0);
    fleet
}

#[apply(simulated)]
fn a_full_table_keeps_a_hidden_ttl_update_that_its_owner_lacks() {
    let fleet = cluster_with_undelivered_ttl_update("max_memory 15000");
    let mut near = fleet.database("n1", 4);
    near.ask(&format!("set near {}", "x".repeat(10_000)), "+OK|");
    near.ask("del near", ":1|");
    // Every node on this side frees what it can.
    let mut second = fleet.database("n2", 4);
    until("n2 hides the records too", || second.call("exists renewed") == 0);
    second.ask(&format!("set near {}", "x".repeat(10_000)), "+OK|");
    second.ask("del near", ":1|");
    fleet.heal();
    all_reply(&fleet, "strlen big", json!(10_000));
    all_reply(&fleet, "ttl renewed", json!(-1));
}

#[apply(simulated)]
fn a_hidden_ttl_update_waits_for_a_forgotten_owner_that_lacks_it() {
    let fleet = cluster_with_undelivered_ttl_update("");
    ["n1", "n2"].iter().for_each(|name| forget(&fleet[*name], "n3"));
    sleep(Duration::from_secs(180));
    assert!(["n1", "n2"].iter().all(|name| status(&fleet[*name]).bytes < 10_000));
    fleet.heal();
    all_reply(&fleet, "strlen big", json!(10_000));
    all_reply(&fleet, "ttl renewed", json!(-1));
}

#[apply(simulated)]
fn the_limit_of_leases_counts_one_user_and_the_present_transaction() {
    let (server, mut client) = server();
    client.ask("tombolo create t owner_down hide", "+OK|");
    client.ask("acl setuser ada on >pw +@all", "+OK|");
    client.ask("select t", "+OK|");
    let grant = "tombolo lease grant 86400000";
    let mut last = Value::Null;
    for count in [1_000; 99].into_iter().chain([999]) {
        client.send(format!("{grant}\r\n").repeat(count));
        (0..count).for_each(|_| last = client.reply());
    }
    let revoke = format!("tombolo lease revoke {}", last.as_str().unwrap());
    for line in ["multi", grant, grant, &revoke, grant, grant] {
        client.call(line);
    }
    let replies = client.call("exec");
    let refused =
        replies.as_array().unwrap().iter().map(|it| it.to_string().contains("100000 leases"));
    assert_eq!(refused.collect::<Vec<_>>(), [false, true, false, false, true]);
    let mut ada = server.connect_as("ada", "pw");
    ada.ask("select t", "+OK|");
    assert!(ada.call(grant).is_string());
}
