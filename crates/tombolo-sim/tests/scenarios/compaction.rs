//! The compaction of the counter shards of ended processes.

use crate::scenario;

const RESTART_0: &str = "wait 40 \n crash 0 \n restart 0 \n link all \n wait 300";
const SPLIT: &str = "cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0";
const HEAL: &str = "heal 0 1 \n link 0 1 \n wait 300";

/// Plays `story` on two linked nodes with an eventual database.
fn on_two_nodes(story: &str) {
    let beginning = "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60";
    scenario(2, &format!("{beginning} \n {story} \n settle"));
}

/// Plays `story` when the counter `k0` is 3, and node 0 is about to compact its two shards. Node 1
/// knows that both nodes have the frozen shards.
fn just_before_a_compaction(story: &str) {
    on_two_nodes(&format!(
        "send 0 INCRBY k0 1 \n {RESTART_0}
         send 0 INCRBY k0 2 \n wait 40 \n crash 0 \n restart 0 \n link all
         await-frozen 1
         records 1 2
         {story}"
    ));
}

#[test]
fn each_number_keeps_one_counter_shard_of_all_ended_processes() {
    let add = |by: u8| format!("INCRBY k0 {by} ; HINCRBY k1 a {by} ; ZINCRBY k2 {by} a");
    on_two_nodes(&format!(
        "send 0 {} \n {RESTART_0}
         propose 0 {} \n wait 100 \n {RESTART_0}
         send 0 {} \n {RESTART_0}
         send 1 INCRBY k0 8
         wait 40
         records 0 4
         read 0 GET k0 = 15
         read 0 HGET k1 a = 7
         read 0 ZSCORE k2 a = 7",
        add(1),
        add(2),
        add(4)
    ));
}

#[test]
fn two_sides_compact_alike() {
    just_before_a_compaction(&format!(
        "{SPLIT} \n wait 300
         records 0 1
         records 1 1
         {HEAL}
         read 0 GET k0 = 3"
    ));
}

#[test]
fn a_delete_cancels_the_compaction_of_the_other_side() {
    just_before_a_compaction(&format!(
        "{SPLIT}
         send 1 DEL k0 ; INCRBY k0 4 \n wait 300
         records 0 1
         {HEAL}
         read 0 GET k0 = 4"
    ));
}

#[test]
fn a_compaction_does_not_escape_a_deadline_of_the_other_side() {
    just_before_a_compaction(&format!(
        "{SPLIT}
         send 1 PEXPIREAT k0 +1 \n pass 5 \n wait 300
         records 0 1
         {HEAL}
         read 0 EXISTS k0 = 0"
    ));
}

#[test]
fn a_counter_shard_that_a_forgotten_node_may_have_is_not_compacted() {
    scenario(
        3,
        &format!(
            "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60
             send 0 INCRBY k0 1 \n {RESTART_0}
             send 0 INCRBY k0 2 \n wait 40
             crash 2 \n down 0 2 \n down 1 2 \n wait 40 \n forget 0 2 \n {RESTART_0}
             records 0 2
             send 0 INCRBY k0 4 \n {RESTART_0}
             send 0 INCRBY k0 8 \n {RESTART_0}
             records 0 3            # the shards since then are compacted
             restart 2 \n link all \n wait 300
             records 0 1
             read 2 GET k0 = 15
             settle"
        ),
    );
}

/// Nodes 1 and 2 have a reset and a later increment of the counter shard, which node 0 has deleted
/// since.
#[test]
fn a_merged_counter_shard_does_not_undo_the_delete_of_a_forgotten_node() {
    let cut = |a, b| format!("cut {a} {b} \n unlink {a} {b}");
    let story = format!(
        "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60
         send 0 INCRBY k0 1 \n drain
         {} \n {}
         send 1 DEL k0
         send 0 INCRBY k0 2 \n drain
         {}
         send 0 INCRBY k0 4 \n send 0 DEL k0
         down 1 0 \n down 2 0
         forget 1 0 \n forget 2 0 \n heal 1 2 \n link 1 2 \n wait 300
         read 1 GET k0 = 2
         heal 0 1 \n heal 0 2 \n link 0 1 \n link 0 2 \n wait 300
         read 1 GET k0 =
         settle",
        cut(0, 1),
        cut(1, 2),
        cut(0, 2),
    );
    scenario(3, &story);
}

/// The cluster stops and starts twice, and each time another node is the last to stop. Node 0 shuts
/// down before node 1 has synced with it, so neither node learns what the other has done alone.
#[test]
fn the_last_node_of_a_shutdown_compacts_nothing() {
    on_two_nodes(&format!(
        "send 0 INCRBY k0 1 \n {RESTART_0}
         send 0 INCRBY k0 4 \n wait 100
         goodbye 1 \n drain \n cut 0 1 \n unlink 0 1 \n reload 1 \n wait 300
         reload 0 \n heal 0 1 \n goodbye 0 \n link 0 1 \n cut 0 1 \n unlink 0 1 \n wait 600
         reload 0 \n heal 0 1 \n link 0 1 \n wait 600
         read 1 GET k0 = 5
         records 1 1"
    ));
}

#[test]
fn the_shards_that_a_departed_node_has_are_compacted_once_it_is_forgotten() {
    scenario(
        3,
        &format!(
            "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60
             send 0 INCRBY k0 1 \n {RESTART_0}
             send 0 INCRBY k0 2 \n wait 40 \n crash 0 \n restart 0 \n link all
             goodbye 2 \n drain \n crash 2 \n wait 300
             records 0 2
             forget 1 2 \n wait 300
             records 0 1
             read 0 GET k0 = 3"
        ),
    );
}
