//! A small difference is applied in one step, and a table reports that it is catching up while it
//! applies a large one (rule "Catching up"). Besides the reads here, the invariants check every
//! step.

use crate::scenario;

/// Plays `story` on linked nodes with an ordered database, of which node 0 leads.
fn in_a_database(nodes: usize, one_step: usize, story: &str) {
    let beginning = "database consistency=ordered \n start all \n wait 60 \n link all \n wait 60";
    scenario(nodes, &format!("one-step {one_step} \n {beginning} \n {story} \n settle"));
}

/// Node 1 misses a transaction of node 0, and has got only its first key when `story` begins.
fn amid_a_large_sync(nodes: usize, story: &str) {
    let beginning = "cut 0 1
         unlink 0 1
         exec 0 SET k0 1 ; SET k1 1 ; SET k2 1
         heal 0 1
         link 0 1
         sync-until 1 0 receiving
         catching-up 1";
    in_a_database(nodes, 0, &format!("{beginning} \n {story}"));
}

#[test]
fn the_ops_of_a_new_leader_wait_for_the_last_ones_of_the_old_leader() {
    in_a_database(
        3,
        10_000,
        "delay 0 2 ops 1000
         exec 0 SET k0 old ; SET k1 old
         drain
         delay 1 2 control 1000      # no report tells node 2 what it lacks
         cut 0 2
         unlink 0 2
         unlink 0 1
         crash 0
         drain
         leads 1
         send 1 SET k1 new
         deliver 1 2 ops 1
         read 2 EXISTS k1 = 0
         waiting 1
         drain
         read 2 MGET k0 k1 = old new
         acked 1
         caught-up 2",
    );
}

#[test]
fn a_few_dropped_ops_are_applied_in_one_step_with_those_behind_them() {
    in_a_database(
        2,
        10_000,
        "exec 0 SET k0 1 ; SET k3 1
         drain
         exec 0 SET k0 2 ; SET k1 2 ; DEL k3
         overflow 0 1
         resume 0 1
         sync-until 1 0 receiving
         exec 0 SET k1 3 ; SET k2 3
         drain
         read 1 MGET k0 k1 k2 = 2 3 3
         read 1 EXISTS k3 = 0
         acked 0
         caught-up 1",
    );
}

#[test]
fn ops_do_not_wait_long_for_a_slow_sync() {
    in_a_database(
        2,
        10_000,
        "send 0 SET k0 1
         overflow 0 1
         delay 1 0 messages 200      # the request for the sync is late
         drain
         send 0 SET k1 2
         wait 20
         read 1 EXISTS k1 = 0
         caught-up 1
         wait 80
         read 1 GET k1 = 2
         read 1 EXISTS k0 = 0
         catching-up 1",
    );
}

#[test]
fn a_table_is_catching_up_until_after_the_last_step_of_a_large_sync() {
    amid_a_large_sync(
        2,
        "drain
         read 1 MGET k0 k1 k2 = 1 1 1
         catching-up 1
         wait 300
         caught-up 1",
    );
}

#[test]
fn a_table_is_catching_up_as_long_as_its_source_may_return() {
    amid_a_large_sync(
        2,
        "cut 0 1
         unlink 0 1
         down 1 0
         wait 1000
         catching-up 1
         leads 1
         send 1 SET k3 1
         read 1 GET k3 = 1",
    );
}

#[test]
fn catching_up_ends_when_the_source_has_ended() {
    amid_a_large_sync(2, "unlink 0 1 \n crash 0 \n wait 600 \n caught-up 1");
}

#[test]
fn catching_up_ends_when_the_source_is_forgotten() {
    amid_a_large_sync(
        2,
        "cut 0 1
         unlink 0 1
         down 1 0
         forget 1 0
         wait 300
         caught-up 1",
    );
}

#[test]
fn a_node_that_syncs_from_one_that_is_catching_up_is_catching_up_too() {
    scenario(
        3,
        "database consistency=ordered
         start 0 1
         wait 60
         link 0 1
         wait 60
         cut 0 2
         cut 0 1
         unlink 0 1
         exec 0 SET k0 1 ; SET k1 1 ; SET k2 1
         heal 0 1
         link 0 1
         sync-until 1 0 receiving
         cut 0 1
         unlink 0 1
         start 2
         link 1 2
         wait 1000
         open 2
         catching-up 2
         settle",
    );
}

/// Node 1 gets the commands `before` and `after` of node 0, but not those `between`.
fn beyond_a_gap([before, between, after]: [&str; 3], story: &str) {
    let beginning = format!(
        "send 0 {before} \n drain
         overflow 0 1 \n send 0 {between} \n resume 0 1
         delay 1 0 messages 1000      # no sync fills the gap
         send 0 {after} \n drain
         catching-up 1"
    );
    in_a_database(2, 0, &format!("{beginning} \n {story}"));
}

#[test]
fn the_delete_of_a_large_collection_keeps_the_elements_in_a_gap() {
    let large = format!("SADD k0 a {}", "b".repeat(3_000));
    for lost in ["", "forget 1 0 \n wait 600 \n caught-up 1"] {
        let story = format!(
            "cut 0 1 \n unlink 0 1 \n down 1 0 \n wait 100 \n {lost}
             send 1 DEL k0
             read 1 EXISTS k0 = 0
             heal 0 1 \n link 0 1 \n wait 300
             read 0 SMEMBERS k0 = unseen"
        );
        beyond_a_gap([&large, "SADD k0 unseen", "SADD k0 c"], &story);
    }
}

#[test]
fn a_delete_beyond_a_gap_leaves_an_earlier_version_only_until_the_gap_is_filled() {
    let story = "read 1 GET k0 = 1 \n wait 1100 \n read 1 EXISTS k0 = 0";
    beyond_a_gap(["INCRBY k0 1", "INCRBY k0 2", "DEL k0"], story);
    beyond_a_gap(["SET k0 1", "PEXPIREAT k0 +9000", "DEL k0"], story);
}

#[test]
fn a_key_has_two_types_while_the_delete_between_them_is_in_a_gap() {
    let story = "cut 0 1 \n unlink 0 1 \n down 1 0 \n wait 100
        send 1 SREM k0 new
        read 1 TYPE k0 = list
        heal 0 1 \n link 0 1 \n wait 300
        read 1 EXISTS k0 = 0";
    beyond_a_gap(["RPUSH k0 old", "DEL k0", "SADD k0 new"], story);
}
