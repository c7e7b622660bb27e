//! The garbage of expired and deleted keys while a node is away. With `garbage-budget 0`, the
//! budget is always exhausted.

use crate::scenario;

/// Plays `before` on two nodes with an ordered database, then `during` a partition, then `after`.
fn across_a_partition(bytes: usize, before: &str, during: &str, after: &str) {
    let script = format!(
        "database consistency=ordered \n garbage-budget {bytes}
         start all \n wait 60 \n link all \n wait 60
         {before} \n wait 60
         cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
         {during}
         heal 0 1 \n link 0 1 \n wait 200
         {after} \n settle"
    );
    scenario(2, &script);
}

#[test]
fn expired_and_deleted_keys_are_freed_and_do_not_return() {
    across_a_partition(
        0,
        "send 0 INCRBY k0 1 ; PEXPIREAT k0 +200
         send 0 HSET k1 a 1 ; PEXPIREAT k1 +9000
         propose 1 INCRBY k2 1",
        "send 0 DEL k1 ; DEL k2 \n wait 100
         send 0 SADD k3 a ; PEXPIREAT k3 +20
         wait 300
         records 0 2            # the TTL record of k1 and the reset of k2, which node 1 knows",
        "records 1 0",
    );
}

#[test]
fn expired_elements_that_wait_hold_up_no_others() {
    for (new, old) in [("a", "b c"), ("b", "a c"), ("c", "a b")] {
        across_a_partition(
            0,
            &format!("send 0 SADD k0 {old} ; PEXPIREAT k0 +300"),
            &format!(
                "send 0 SADD k0 {new} \n send 1 PERSIST k0 \n wait 800
                 records 0 2            # the TTL record, and the element that node 1 lacks"
            ),
            "read 0 SCARD k0 = 3",
        );
    }
}

#[test]
fn resets_that_wait_hold_up_no_others() {
    for (theirs, mine) in [("a", "b"), ("b", "a")] {
        across_a_partition(
            0,
            &format!("send 0 HSET k0 c 1 \n wait 60 \n propose 1 HINCRBY k0 {theirs} 1"),
            &format!(
                "send 0 HDEL k0 {theirs} \n send 0 HINCRBY k0 {mine} 1 \n send 0 HDEL k0 {mine}
                 wait 600
                 records 0 2            # the field c, and the reset of the shard of node 1"
            ),
            "records 1 1",
        );
    }
}

#[test]
fn a_write_to_an_expired_key_finds_memory_in_the_next_one() {
    scenario(
        1,
        "database consistency=ordered \n start all \n wait 120
         send 0 SADD k0 a ; PEXPIREAT k0 +10 ; SADD k1 a ; PEXPIREAT k1 +10
         send 0 SADD k2 a ; PEXPIREAT k2 +10 ; SADD k3 a ; PEXPIREAT k3 +11 \n pass 15
         low-memory 0 \n exec 0 SADD k0 b ; SADD k1 a ; SADD k2 a
         records 0 7            # none of k3",
    );
}

#[test]
fn a_ttl_update_brings_back_what_the_other_side_has_freed() {
    across_a_partition(
        0,
        "send 0 SADD k0 a ; PEXPIREAT k0 +200 ; SADD k1 a ; PEXPIREAT k1 +300",
        "send 1 PERSIST k0 ; PERSIST k1
         wait 400
         records 0 0 \n exceeded 0 -",
        "read 0 SMEMBERS k0 = a
         read 1 SMEMBERS k1 = a",
    );
}

#[test]
fn a_delete_wins_over_a_ttl_update_of_elements_that_were_reclaimed_elsewhere() {
    scenario(
        3,
        "database consistency=eventual \n garbage-budget 0
         start all \n wait 60 \n link all \n wait 60
         send 0 SADD k0 a ; PEXPIREAT k0 +300 \n wait 60
         cut 0 1 \n cut 0 2 \n cut 1 2 \n unlink 0 1 \n unlink 0 2 \n unlink 1 2
         send 1 PERSIST k0
         send 2 DEL k0
         wait 500
         records 0 0
         heal 0 1 \n link 0 1 \n wait 200
         read 0 SMEMBERS k0 = a
         settle
         read 0 EXISTS k0 = 0",
    );
}

/// Plays `story` on three nodes with an eventual database.
fn among_three(story: &str) {
    let start = "database consistency=eventual \n garbage-budget 0
                 start all \n wait 60 \n link all \n wait 60";
    scenario(3, &format!("{start} \n {story}"));
}

#[test]
fn a_ttl_record_that_overtakes_its_elements_stays() {
    among_three(
        "send 0 SADD k1 a ; PEXPIREAT k1 +5 \n wait 200    # makes node 0 the leader
         delay 2 0 ops 150
         send 2 SADD k0 a \n drain
         send 1 PEXPIREAT k0 +900 \n wait 100
         low-memory 0 \n send 0 SADD k1 a
         settle \n wait 1000
         read 0 EXISTS k0 = 0",
    );
}

#[test]
fn an_idle_node_leaves_the_winner_of_expired_ttl_records_to_the_others() {
    among_three(
        "send 0 SADD k0 a \n wait 60
         send 0 PEXPIREAT k0 +300 \n send 1 PEXPIREAT k0 +301 \n drain
         cut 2 0 \n cut 2 1
         send 0 SADD k0 b \n drain
         unlink 2 0 \n unlink 2 1 \n down 2 0 \n down 2 1 \n down 0 2 \n down 1 2
         wait 600
         low-memory 2 \n send 2 SADD k1 a \n send 2 SADD k1 b \n send 2 SADD k1 c \n records 2 3
         settle
         read 0 EXISTS k0 = 0",
    );
}

#[test]
fn a_sync_keeps_a_sibling_that_its_responder_has_only_reclaimed() {
    across_a_partition(
        0,
        "send 0 SADD k0 a ; PEXPIREAT k0 +200",
        "send 1 PERSIST k0
         wait 400 \n records 0 0
         send 0 SADD k0 a
         heal 0 1 \n link 0 1
         deliver 0 1 messages 99 \n deliver 1 0 messages 99 \n deliver 0 1 messages 99
         deliver 1 0 messages 99 \n respond 0 1 99 \n deliver 0 1 messages 99
         finish 1 \n finish 1 \n finish 1 \n finish 1 \n finish 1
         cut 0 1 \n unlink 0 1
         send 0 SREM k0 a",
        "read 0 SMEMBERS k0 = a",
    );
}

#[test]
fn expired_elements_do_not_join_a_new_collection_under_their_key() {
    across_a_partition(
        0,
        "send 0 SADD k0 a ; PEXPIREAT k0 +200",
        "pause 1 \n wait 400 \n records 0 0
         send 0 SADD k0 b ; PEXPIREAT k0 +9000
         unpause 1",
        "read 1 SMEMBERS k0 = b",
    );
}

#[test]
fn an_element_that_only_one_side_has_waits_for_the_ttl_update_of_the_other() {
    across_a_partition(
        0,
        "send 0 SADD k0 a ; PEXPIREAT k0 +300",
        "send 0 SADD k0 b
         send 1 PERSIST k0
         wait 500",
        "read 1 SCARD k0 = 2",
    );
}

#[test]
fn memory_pressure_frees_only_the_garbage_that_a_write_needs() {
    let members =
        ('a'..='z').map(|letter| letter.to_string().repeat(70)).collect::<Vec<_>>().join(" ");
    across_a_partition(
        100_000,
        "send 0 SADD k0 0 ; PEXPIREAT k0 +200",
        &format!(
            "send 0 SADD k0 {members}
         wait 300 \n records 0 27 \n exceeded 0 -
         low-memory 0 \n send 0 SADD k1 a \n wait 100
         records 0 26 \n exceeded 0 garbage"
        ),
        "",
    );
}

#[test]
fn memory_pressure_frees_only_a_part_of_a_key_that_the_absent_node_cannot_know() {
    let members = ('a'..='z').map(|it| it.to_string().repeat(70)).collect::<Vec<_>>().join(" ");
    let during = format!(
        "send 0 SADD k0 0 {members} ; PEXPIREAT k0 +100
         wait 300 \n records 0 28
         low-memory 0 \n send 0 SADD k1 a \n wait 100 \n records 0 27"
    );
    across_a_partition(100_000, "", &during, "");
}

#[test]
fn a_sync_brings_no_expired_element_before_its_ttl_record() {
    across_a_partition(
        0,
        "send 0 SADD k0 a ; PEXPIREAT k0 +300",
        "send 0 SADD k0 b \n wait 500 \n records 0 2 \n records 1 0",
        "read 1 EXISTS k0 = 0",
    );
}

#[test]
fn a_range_tombstone_keeps_the_increments_that_it_has_not_seen() {
    across_a_partition(
        100_000,
        &format!("send 0 HSET k0 b {} ; HINCRBY k0 a 1", "b".repeat(3_000)),
        "send 1 DEL k0 \n send 0 HINCRBY k0 a 2",
        "read 1 HGET k0 a = 2",
    );
}

#[test]
fn an_element_that_the_other_side_added_expires_although_the_ttl_record_was_freed() {
    across_a_partition(
        0,
        "send 0 HSET k0 a 1 ; PEXPIREAT k0 +900",
        "send 0 DEL k0
         send 1 HSET k0 b 2
         wait 100
         low-memory 0 \n send 0 SADD k1 a
         records 0 1",
        "read 0 HKEYS k0 = b
         wait 600
         read 0 EXISTS k0 = 0",
    );
}

#[test]
fn a_reset_waits_for_the_increments_of_the_other_side() {
    across_a_partition(
        1_000,
        "send 0 INCRBY k0 1",
        "send 1 DEL k0
         send 0 INCRBY k0 2
         wait 200",
        "read 1 GET k0 = 2",
    );
}

/// Node 1 has a reset beside a later increment of node 0. Node 0 hears of the reset only after
/// `story`, and goes on counting.
fn with_a_reset_on_its_way(story: &str) {
    for verb in ["send", "propose"] {
        let story = format!(
            "database consistency=eventual \n garbage-budget 0
             start all \n wait 60 \n link all \n wait 60
             send 0 HINCRBY k0 a 1 \n wait 60
             send 1 HDEL k0 a
             send 0 HINCRBY k0 a 2 \n deliver 0 1 ops 99
             cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
             {verb} 1 {story} \n wait 200
             send 0 HINCRBY k0 a 4
             heal 0 1 \n link 0 1 \n wait 200
             read 0 HGET k0 a = 6
             settle"
        );
        scenario(2, &story);
    }
}

#[test]
fn a_reset_outlasts_the_expiry_of_the_increments_beside_it() {
    with_a_reset_on_its_way("HPEXPIREAT k0 +20 FIELDS 1 a");
}

#[test]
fn a_reset_outlasts_the_hash_in_which_its_counter_shard_got_a_new_ttl() {
    for field_ends in [35, 9000] {
        with_a_reset_on_its_way(&format!(
            "HPEXPIREAT k0 +{field_ends} FIELDS 1 a \n wait 10
             send 1 PEXPIREAT k0 +20 \n wait 30
             send 1 HSET k0 b 1"
        ));
    }
}

#[test]
fn tombstones_beyond_their_memory_do_not_wait_for_a_node_that_is_away() {
    scenario(
        3,
        "garbage-budget 128
         start all \n link all \n wait 60
         put 0 a one \n put 0 b two \n put 0 c three 100 \n wait 40
         cut 2 0 \n cut 2 1 \n unlink 2 0 \n unlink 2 1
         del 0 a \n del 0 b
         tick 0
         tombstones 0 2         # the linked node has not reported them yet
         wait 300
         tombstones 0 1
         tombstones 1 1
         exceeded 0 tombstones
         settle
         expect 2 a -
         expect 2 b -",
    );
}

#[test]
fn a_range_tombstone_beyond_the_budget_stays_until_its_elements_have_arrived() {
    let large = "b".repeat(3_000);
    let story = format!(
        "garbage-budget 0 \n database consistency=eventual
         start all \n wait 60 \n link all \n wait 60
         delay 0 2 ops 30
         send 0 SADD k0 a {large} \n drain
         send 1 DEL k0
         wait 50
         read 2 EXISTS k0 = 0
         settle"
    );
    scenario(3, &story);
}

#[test]
fn a_range_tombstone_beyond_the_budget_raises_an_alarm_only_if_a_node_does_not_confirm_it() {
    let large = "b".repeat(3_000);
    for (before, after, alarm) in [
        ("", "wait 200 \n crash 1 \n wait 300", "-"),
        ("crash 1 \n wait 300", "wait 50", "markers"),
        ("cut 0 1", "exceeded 0 - \n unlink 0 1 \n wait 50", "markers"),
        ("pause 1", "wait 300 \n exceeded 0 - \n wait 10000", "markers"),
    ] {
        let story = format!(
            "garbage-budget 0 \n database consistency=eventual
             start all \n wait 60 \n link all \n wait 60
             send 0 SADD k0 a {large} \n wait 60 \n {before}
             send 0 DEL k0 \n tick 0 \n {after}
             exceeded 0 {alarm}"
        );
        scenario(2, &story);
    }
}

/// Node 1 is paused, and so keeps the expired elements that node 0 frees.
#[test]
fn an_expired_collection_stays_hidden_while_a_sync_removes_it() {
    for key in ["k0", "k1", "k2", "k3"] {
        across_a_partition(
            0,
            &format!("send 0 SADD {key} a b c d ; PEXPIREAT {key} +200"),
            "pause 1 \n wait 300 \n records 0 0 \n unpause 1
             heal 0 1 \n link 0 1 \n drain \n unlink 0 1",
            "records 1 0",
        );
    }
}

/// Node 0 learns from node 1 that the range tombstone is gone, between the start of its response to
/// node 2 and the scan.
#[test]
fn a_sync_brings_a_range_tombstone_that_its_responder_has_dropped_meanwhile() {
    let large = "b".repeat(3_000);
    let exchange = |a, b| format!("deliver {a} {b} messages 99 \n deliver {b} {a} messages 99 \n");
    let story = format!(
        "garbage-budget 0 \n database consistency=eventual
         start all \n wait 60 \n link all \n wait 60
         send 0 SADD k0 a c d e f g {large} \n wait 60
         cut 2 0 \n cut 2 1 \n unlink 2 0 \n unlink 2 1
         send 1 DEL k0 ; SADD k1 a \n drain \n tick 1 \n records 1 1
         heal 2 0 \n link 2 0 \n {}
         link 0 1 \n {}
         respond 1 0 99 \n deliver 1 0 messages 99 \n {}
         records 0 1
         drain
         read 2 EXISTS k0 = 0
         settle",
        exchange(0, 2).repeat(3),
        exchange(1, 0).repeat(3),
        "finish 0 \n".repeat(20),
    );
    scenario(3, &story);
}

/// Node 1 misses the delete of the expired element, and gets the ops that follow it.
#[test]
fn the_expiry_of_a_collection_stays_until_all_nodes_have_lost_its_elements() {
    scenario(
        2,
        "database consistency=ordered \n start all \n wait 60 \n link all \n wait 60
         send 0 SADD k0 a ; PEXPIREAT k0 +30 \n wait 20 \n pass 20
         send 0 SADD k0 b \n drain
         delay 1 0 messages 400 \n overflow 0 1 \n wait 390
         read 1 SMEMBERS k0 = b
         settle
         records 1 2",
    );
}

/// Node 1 adds an element after the deadline, of which it has not heard, and then reports no more.
#[test]
fn an_expired_ttl_record_beside_a_new_element_stays_until_no_node_has_the_old_ones() {
    scenario(
        2,
        "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60
         send 0 SADD k0 a \n wait 60
         send 0 PEXPIREAT k0 +5 \n pass 6
         send 1 SADD k0 b \n wait 40
         pause 1 \n wait 150 \n records 0 2
         unpause 1 \n settle \n records 0 1",
    );
}

/// Node 0 has not noticed the cut when it adds the element, and so does not repeat the TTL record.
#[test]
fn a_stable_ttl_record_stays_with_the_elements_that_wait_for_an_absent_node() {
    scenario(
        2,
        "database consistency=ordered \n garbage-budget 0
         start all \n wait 60 \n link all \n wait 60
         send 0 SADD k0 a ; PEXPIREAT k0 +300 \n wait 60
         cut 0 1 \n send 0 SADD k0 b
         unlink 0 1 \n down 0 1 \n down 1 0 \n wait 500
         read 0 EXISTS k0 = 0
         settle",
    );
}

/// Node 0 deletes a counter of another site, whose next increment is delayed for `delay` ms.
fn with_an_increment_on_its_way(before: &str, delay: u64, meanwhile: &str) {
    let script = format!(
        "database consistency=zonal \n sites 3 \n garbage-budget 0
         start all \n wait 60 \n link all \n wait 300
         send 0 SET k2 a \n send 1 INCRBY k0 100 \n wait 60 \n {before}
         delay 1 0 ops {delay} \n send 1 INCRBY k0 1 \n send 0 DEL k0
         {meanwhile} \n wait 300
         read 0 GET k0 = 1 \n read 1 GET k0 = 1 \n settle"
    );
    scenario(3, &script);
}

#[test]
fn memory_pressure_keeps_a_reset_while_an_increment_may_be_on_its_way() {
    for pause in (0..=40).step_by(10) {
        let write = format!("wait {pause} \n low-memory 0 \n send 0 SET k1 a");
        with_an_increment_on_its_way("", pause + 5, &write);
    }
}

/// Node 1 keeps its link, but its ops and reports are so late that it counts as absent.
#[test]
fn memory_pressure_keeps_a_reset_while_the_writer_of_its_shard_lags_behind() {
    for (consistency, sites) in [("zonal", 2), ("eventual", 1)] {
        for pause in [0, 100, 300] {
            let script = format!(
                "database consistency={consistency} \n sites {sites}
                 start all \n wait 60 \n link all \n wait 300
                 send 0 SET k2 a \n send 1 INCRBY k0 100 \n wait 200
                 delay 1 0 ops 700 \n delay 1 0 messages 700 \n send 1 INCRBY k0 1
                 wait {pause} \n send 0 DEL k0 \n wait 200 \n low-memory 0 \n send 0 SET k1 a
                 wait 800 \n read 0 GET k0 = 1 \n read 1 GET k0 = 1 \n settle"
            );
            scenario(2, &script);
        }
    }
}

#[test]
fn a_full_budget_keeps_a_reset_while_an_increment_may_be_on_its_way() {
    for pause in (200..240).step_by(10) {
        with_an_increment_on_its_way(&format!("crash 2 \n wait {pause}"), 30, "");
    }
}

/// Makes node 1 free the garbage that it can do without.
const PRESSURE: &str = "low-memory 1 \n send 1 SET k1 a \n drain";

/// Plays `story` on three sites with one node each. A node may keep `budget` bytes of garbage for
/// an absent node.
fn among_three_sites(budget: usize, story: &str) {
    let script = format!(
        "database consistency=zonal \n sites 3 \n garbage-budget {budget}
         start all \n wait 60 \n link all \n wait 300 \n {story} \n settle"
    );
    scenario(3, &script);
}

/// Site 1 deletes a counter of site 2. Site 0 gets the delete first, and cannot request a sync.
fn with_late_increments(budget: usize, meanwhile: &str) {
    let story = format!(
        "delay 2 0 ops 900 \n delay 2 0 messages 900 \n delay 0 1 messages 900
         send 2 INCRBY k0 1 \n send 2 INCRBY k0 2 \n drain \n send 1 DEL k0 \n {meanwhile}
         delay 2 0 ops 0 \n deliver 2 0 ops 1 \n read 0 EXISTS k0 = 0"
    );
    among_three_sites(budget, &story);
}

#[test]
fn a_deleted_count_does_not_show_while_its_increments_arrive() {
    with_late_increments(100_000, "wait 120");
}

#[test]
fn memory_pressure_does_not_make_a_deleted_count_show() {
    for pause in [40, 120, 600] {
        with_late_increments(100_000, &format!("wait {pause} \n {PRESSURE}"));
    }
}

#[test]
fn a_full_budget_does_not_make_a_deleted_count_show() {
    with_late_increments(0, "wait 600");
}

/// Node 0 stays linked, but confirms no writes.
#[test]
fn garbage_does_not_wait_for_ever_for_a_node_that_lags_behind() {
    let story = "pause 0 \n send 1 SET k2 a ; DEL k2 \n wait 200
                 send 2 INCRBY k0 1 ; SADD k1 a ; PEXPIREAT k1 +20 \n drain
                 send 1 DEL k0 \n wait 600 \n records 1 2 \n wait 1000 \n records 1 0
                 unpause 0";
    among_three_sites(0, story);
}

/// Node 1 stops waiting for node 0, which gets neither the writes of node 2 nor a sync. Node 0 must
/// not free the garbage too, and then claim to be up to date.
#[test]
fn a_node_that_frees_garbage_before_the_writes_that_it_hides_is_catching_up() {
    for writes in [
        "send 2 INCRBY k0 1 \n send 2 INCRBY k0 2 \n drain \n send 1 DEL k0",
        "send 2 SADD k0 m \n send 2 SREM k0 m \n drain
         send 1 SADD k0 a ; PEXPIREAT k0 +20 \n send 1 SREM k0 a",
    ] {
        let story = format!(
            "send 1 SET k2 a \n wait 100  # a leader's first op depends on all that it has seen
             delay 2 0 ops 2500 \n delay 2 0 messages 2500 \n delay 0 1 messages 2500
             delay 1 2 ops 2500 \n delay 2 1 messages 2500  # so only node 1 frees garbage
             {writes} \n wait 100 \n caught-up 0
             wait 1500 \n {PRESSURE} \n wait 300 \n records 1 2 \n catching-up 0"
        );
        among_three_sites(0, &story);
    }
}

/// Node 0 is present again after a long lag, but has confirmed only writes from before the counter.
#[test]
fn a_node_that_has_just_confirmed_old_writes_does_not_free_garbage_unnoticed() {
    let story = format!(
        "send 1 SET k2 a \n send 2 SET k3 a \n wait 200
         delay 2 0 ops 2500 \n delay 2 0 messages 2500 \n delay 0 1 messages 2500
         send 2 SET k3 x \n wait 100
         send 2 INCRBY k0 1 \n send 2 INCRBY k0 2 \n drain \n send 1 DEL k0 \n wait 1500
         delay 2 0 ops 0 \n deliver 2 0 ops 1 \n delay 2 0 ops 900 \n wait 50
         {PRESSURE} \n catching-up 0"
    );
    among_three_sites(100_000, &story);
}

/// Plays `story` on a cache with `nodes` nodes, each in a site of its own if the table is zonal.
/// Node 1 has written before, because a leader's first op depends on all that it has seen.
fn in_a_cache(nodes: usize, story: &str) {
    for (consistency, sites) in [("zonal", nodes), ("eventual", 1)] {
        let script = format!(
            "database consistency={consistency} evict=allkeys-lru \n sites {sites}
             start all \n wait 60 \n link all \n wait 300
             send 1 SET k2 a ; DEL k2 \n wait 200 \n {story} \n settle"
        );
        scenario(nodes, &script);
    }
}

/// Node 1 evicts a counter of node 2, and needs memory again after `pause`. Node 0 applies these
/// writes before the increments, and cannot request a sync.
#[test]
fn an_evicted_count_does_not_show_while_its_increments_arrive() {
    for pause in [40, 120, 600] {
        let story = format!(
            "delay 2 0 ops 900 \n delay 2 0 messages 900 \n delay 0 1 messages 900
             send 2 INCRBY k0 1 \n send 2 INCRBY k0 2 \n drain
             {PRESSURE} \n read 1 EXISTS k0 = 0 \n wait {pause}
             send 1 SET k1 aa \n drain \n read 0 GET k1 = aa \n caught-up 0
             delay 2 0 ops 0 \n deliver 2 0 ops 1 \n read 0 EXISTS k0 = 0"
        );
        in_a_cache(3, &story);
    }
}

/// The budget has room for one reset. That of `k0` would wait for node 0, which lags. That of `k3`
/// must stay, or the next increment would bring the old total back for good.
#[test]
fn evicted_counts_that_wait_for_a_late_node_do_not_crowd_out_one_that_is_incremented() {
    let script = format!(
        "database consistency=zonal evict=allkeys-lru \n sites 4 \n garbage-budget 100
         start all \n wait 60 \n link all \n wait 300 \n send 1 SET k2 a ; DEL k2 \n wait 200
         delay 2 0 ops 900 \n delay 2 0 messages 900
         delay 0 1 messages 900 \n delay 0 3 messages 900
         send 2 INCRBY k0 1 \n drain \n pause 2  # or node 2 frees the reset itself
         {PRESSURE} \n wait 200
         send 3 INCRBY k3 100 \n drain \n delay 3 1 ops 45 \n send 3 INCRBY k3 1
         send 1 SET k1 aa \n wait 40 \n send 1 SET k1 aaa \n read 1 EXISTS k3 = 0
         wait 100 \n read 1 GET k3 = 1 \n unpause 2 \n settle"
    );
    scenario(4, &script);
}

/// Node 3 is down, so node 1 evicts `k0` together with its TTL record. Node 0 has lagged for long,
/// and would show the element `m` without a TTL.
#[test]
fn a_node_that_loses_an_evicted_ttl_record_before_the_elements_is_catching_up() {
    let story = format!(
        "send 1 SADD k0 a ; PEXPIREAT k0 +2000 \n wait 200
         delay 2 0 ops 2500 \n delay 2 0 messages 2500 \n delay 0 1 messages 2500
         send 2 SADD k0 m \n send 2 SREM k0 m \n crash 3 \n wait 1600 \n caught-up 0
         {PRESSURE} \n records 1 1 \n wait 400
         delay 2 0 ops 0 \n deliver 2 0 ops 1 \n catching-up 0"
    );
    in_a_cache(4, &story);
}

/// Node 3 is down, so node 2 writes the TTL record again with its element. Node 1 evicts `k0`, and
/// deletes that new record. Node 0 still has the old record, so it would keep an `a` that had
/// only expired early. When node 2's op then replaces the old record, `a` would have no TTL.
#[test]
fn an_eviction_deletes_the_elements_while_their_ttl_record_is_in_transit() {
    let story = format!(
        "send 1 SADD k0 a ; PEXPIREAT k0 +700 \n wait 200 \n crash 3 \n wait 200
         delay 2 0 ops 2500 \n delay 2 0 messages 2500 \n delay 0 1 messages 2500
         send 2 SADD k0 m \n send 2 SREM k0 m \n wait 100
         {PRESSURE} \n read 1 EXISTS k0 = 0 \n wait 400
         delay 2 0 ops 0 \n deliver 2 0 ops 9 \n read 0 EXISTS k0 = 0"
    );
    in_a_cache(4, &story);
}

/// Node 2 updates the TTL of `k0` twice, and node 0 gets only the first update. Node 1 gets only
/// the second, from a sync that breaks off. After `before`, node 1 evicts `k0`, and meets node 0.
fn after_an_eviction_in_a_broken_sync(before: &str, story: &str) {
    let story = format!(
        "send 1 SADD k0 a ; PEXPIREAT k0 +90000 \n wait 200
         cut 0 1 \n cut 1 2 \n unlink 0 1 \n unlink 1 2 \n wait 200
         send 2 PEXPIREAT k0 +91000 \n wait 100 \n cut 0 2 \n unlink 0 2 \n wait 200
         send 2 PEXPIREAT k0 +92000 \n wait 20
         heal 1 2 \n link 1 2 \n sync-until 1 2 receiving \n cut 1 2 \n unlink 1 2 \n wait 200
         catching-up 1 \n {before} \n {PRESSURE} \n read 1 EXISTS k0 = 0
         heal 0 1 \n link 0 1 \n wait 400 \n {story}"
    );
    in_a_cache(3, &story);
}

/// Node 0 keeps `a` because of the first update, and node 1 restores `a`. Then both learn that
/// this update was overwritten.
#[test]
fn an_evicted_element_does_not_outlive_the_ttl_record_that_rescued_it() {
    for before in ["", "send 1 PEXPIREAT k0 +94000 \n wait 20"] {
        for fault in ["", "crash 1", "crash 0"] {
            let story =
                format!("read 1 EXISTS k0 = 1 \n {fault} \n settle \n read 2 EXISTS k0 = 0");
            after_an_eviction_in_a_broken_sync(before, &story);
        }
    }
}

#[test]
fn a_rescued_element_stays_if_its_ttl_is_updated_or_removed() {
    for command in ["PEXPIREAT k0 +93000", "PERSIST k0"] {
        let write = format!("send 0 {command} \n wait 20");
        let stays = "settle \n read 1 SMEMBERS k0 = a \n read 2 SMEMBERS k0 = a";
        after_an_eviction_in_a_broken_sync(&write, stays);
        after_an_eviction_in_a_broken_sync("", &format!("{write} \n {stays}"));
    }
}

/// As in [`after_an_eviction_in_a_broken_sync`], nodes 0 and 1 rescue `a` because of node 2's first
/// TTL update, and know that the second update is deleted. But node 0 stays linked with node 2, and
/// the op of the second update is only delayed. [`LATE_TTL_UPDATE`] delivers that op.
fn before_a_late_ttl_update(story: &str) {
    let story = format!(
        "send 1 SADD k0 a ; PEXPIREAT k0 +90000 \n wait 200
         cut 0 1 \n cut 1 2 \n unlink 0 1 \n unlink 1 2 \n wait 200
         send 2 PEXPIREAT k0 +91000 \n wait 100 \n delay 2 0 ops 2500 \n delay 2 0 messages 2500
         send 2 PEXPIREAT k0 +92000 \n wait 20
         heal 1 2 \n link 1 2 \n sync-until 1 2 receiving \n cut 1 2 \n unlink 1 2 \n wait 200
         catching-up 1 \n {PRESSURE} \n read 1 EXISTS k0 = 0
         heal 0 1 \n link 0 1 \n wait 400 \n read 1 SMEMBERS k0 = a \n {story}"
    );
    in_a_cache(3, &story);
}

/// Delivers the op that overwrites node 0's last TTL record, and whose own record is dead already.
const LATE_TTL_UPDATE: &str = "delay 2 0 ops 0 \n deliver 2 0 ops 1";

/// Node 0 reclaims `a` because of the late op, just before it gets node 1's `PERSIST`. Node 1 gets
/// no sync response from node 0, and so cannot notice the reclaim and offer `a`. Node 0 has all ops
/// of node 1, so the reclaim is node 0's only reason to request the sync that restores `a`.
#[test]
fn a_node_requests_a_sync_after_a_late_ttl_update_has_made_it_reclaim_a_rescued_element() {
    before_a_late_ttl_update(&format!(
        "separate-pieces \n delay 0 1 pieces 600 \n send 1 PERSIST k0
         {LATE_TTL_UPDATE} \n read 0 EXISTS k0 = 0
         wait 200 \n read 0 SMEMBERS k0 = a
         settle \n read 1 SMEMBERS k0 = a \n read 2 SMEMBERS k0 = a"
    ));
}

/// Node 0 adds elements beside the rescued `a`, and the set then loses its last TTL record. A set
/// of 1,024 records loses only `a`. A set of 1,025 records is not searched, and loses nothing.
#[test]
fn a_rescued_element_stays_in_a_collection_of_more_than_1024_records() {
    for (added, left) in [(1_023, 1_023), (1_024, 1_025)] {
        let elements = (0..added).map(|it| format!("m{it}")).collect::<Vec<_>>().join(" ");
        let has_a = left - added;
        before_a_late_ttl_update(&format!(
            "send 0 SADD k0 {elements} \n drain \n {LATE_TTL_UPDATE}
             read 0 PEXPIRETIME k0 = -1 \n read 0 SISMEMBER k0 a = {has_a}
             settle
             read 0 SCARD k0 = {left} \n read 1 SCARD k0 = {left} \n read 2 SCARD k0 = {left}"
        ));
    }
}

/// Node 0 is cut off before `k0` gets a TTL. On the other side, node 1 reclaims `a`, and node 2's
/// `PERSIST` rescues `a`. An operator then chooses node 0's side, which deletes the TTL record.
#[test]
fn a_rescued_element_stays_if_an_operator_chooses_the_side_without_its_ttl_record() {
    scenario(
        3,
        "database consistency=eventual
         config policy=newest merge=manual      # `database` ignores `merge`
         start all \n wait 60 \n link all \n wait 60
         send 0 SADD k0 a \n wait 60
         cut 0 1 \n cut 0 2 \n unlink 0 1 \n unlink 0 2 \n wait 200
         send 0 SET k1 a \n send 1 PEXPIREAT k0 +300 \n wait 60
         cut 1 2 \n unlink 1 2 \n send 2 PERSIST k0 \n wait 600
         records 1 1            # only the expired TTL record
         heal 1 2 \n link 1 2 \n wait 200 \n approve 1 \n wait 400 \n read 1 SMEMBERS k0 = a
         heal 0 1 \n heal 0 2 \n link 0 1 \n link 0 2 \n wait 400
         merge-blocked 0 1 \n choose 0 \n settle
         read 0 SMEMBERS k0 = a \n read 1 SMEMBERS k0 = a \n read 2 SMEMBERS k0 = a
         records 1 2            # `a` and k1, but no TTL record",
    );
}

/// Node 3 is down. Node 0 lacks only the latest write of node 2, which has nothing to do with `k0`.
#[test]
fn an_eviction_does_not_wait_for_the_latest_writes_of_other_nodes() {
    for create in ["SADD k0 a ; PEXPIREAT k0 +9000", "SET k0 a"] {
        let story = format!(
            "send 1 {create} \n wait 200 \n crash 3 \n wait 200
             delay 2 0 ops 100 \n delay 2 0 messages 100 \n delay 0 1 messages 100
             send 2 SET k3 a ; DEL k3 \n drain
             {PRESSURE} \n read 0 EXISTS k0 = 0 \n read 0 GET k1 = a \n caught-up 0"
        );
        in_a_cache(4, &story);
    }
}

#[test]
fn garbage_does_not_wait_for_late_writes_to_a_node_without_a_link() {
    let story = "crash 0 \n send 1 SET k2 a ; DEL k2 \n wait 200
                 send 2 INCRBY k0 1 ; SADD k1 a ; PEXPIREAT k1 +20 \n drain
                 send 1 DEL k0 \n wait 400 \n records 1 0";
    among_three_sites(0, story);
}

#[test]
fn a_reset_goes_although_the_latest_write_is_never_stable() {
    let writes = "send 0 SET k1 a \n send 1 SET k2 a \n wait 10 \n".repeat(20);
    let script = format!(
        "database consistency=zonal \n sites 2 \n start all \n wait 60 \n link all \n wait 300
         send 1 INCRBY k0 1 \n drain \n send 0 DEL k0 \n {writes} records 0 2 \n settle"
    );
    scenario(2, &script);
}

/// Site 1 never finds the element of site 2, which has come and gone between two of its rounds.
fn with_a_late_element(budget: usize, meanwhile: &str) {
    let story = format!(
        "delay 2 0 ops 900 \n delay 2 0 messages 900 \n delay 0 1 messages 900
         delay 1 2 ops 100 \n delay 2 1 ops 100 \n delay 1 2 messages 100 \n delay 2 1 messages 100
         send 2 SADD k0 m \n send 2 SREM k0 m
         send 1 SADD k0 a ; PEXPIREAT k0 +20 \n send 1 SREM k0 a \n {meanwhile}
         delay 2 0 ops 0 \n deliver 2 0 ops 1 \n read 0 EXISTS k0 = 0"
    );
    among_three_sites(budget, &story);
}

#[test]
fn an_expired_key_does_not_show_while_an_element_and_its_removal_arrive() {
    with_a_late_element(100_000, "wait 200");
}

#[test]
fn memory_pressure_does_not_make_an_expired_element_show() {
    for pause in [200, 600] {
        with_a_late_element(100_000, &format!("wait {pause} \n {PRESSURE}"));
    }
}

/// Node 1 keeps its link, but its element and its reports are late. Node 0 does not know of that
/// element, so every write that the TTL record could hide seems to have been delivered.
#[test]
fn memory_pressure_keeps_a_ttl_record_while_the_writer_of_an_element_lags_behind() {
    for (consistency, sites) in [("zonal", 2), ("eventual", 1)] {
        let script = format!(
            "database consistency={consistency} \n sites {sites}
             start all \n wait 60 \n link all \n wait 300
             send 0 SADD k0 a ; PEXPIREAT k0 +300 \n wait 200
             delay 1 0 ops 700 \n delay 1 0 messages 700 \n send 1 SADD k0 m
             send 0 SET k2 a \n wait 300 \n low-memory 0 \n send 0 SET k1 a
             delay 1 0 ops 0 \n deliver 1 0 ops 1 \n read 0 EXISTS k0 = 0 \n settle"
        );
        scenario(2, &script);
    }
}

/// The key is created when the other nodes count as absent, so the budget limits its garbage.
#[test]
fn a_full_budget_does_not_make_an_expired_element_show() {
    among_three_sites(
        0,
        "delay 2 0 ops 900 \n delay 2 0 messages 900 \n delay 0 1 messages 900
         delay 1 2 ops 900 \n delay 1 2 messages 900 \n send 1 SET k2 a \n wait 200
         send 2 SADD k0 m \n send 2 SREM k0 m \n drain
         send 1 SADD k0 a ; PEXPIREAT k0 +10 \n wait 400
         delay 2 0 ops 0 \n deliver 2 0 ops 1 \n read 0 EXISTS k0 = 0",
    );
}

/// Node 1 adds the element `late` during a partition. On the other side `k0` expires, and is
/// created again and deleted. Node 1 crashes while it sends the element to node 2, which then has
/// it beyond a gap. Only the TTL record hides the element. The leader, node 0, lacks the element.
fn with_an_expired_element_beyond_a_gap(story: &str) {
    let script = format!(
        "separate-pieces \n database consistency=eventual
         start all \n wait 60 \n link all \n wait 60
         cut 1 0 \n cut 1 2 \n unlink 1 0 \n unlink 1 2
         send 1 SADD k0 late
         send 0 SADD k0 a ; PEXPIREAT k0 +20 \n wait 30
         send 0 SADD k0 b ; DEL k0 \n wait 60
         heal 1 2 \n link 1 2 \n sync-until 2 1 begun
         delay 1 2 pieces 100 \n wait 40      # node 0 syncs with node 2 too early
         delay 1 2 pieces 0 \n sync-until 2 1 ended
         crash 1 \n wait 60
         records 0 1 \n records 2 2
         {story}
         settle
         read 0 EXISTS k0 = 0
         read 2 EXISTS k0 = 0"
    );
    scenario(3, &script);
}

#[test]
fn an_expired_element_beyond_a_gap_stays_hidden_when_the_leader_frees_its_ttl_record() {
    with_an_expired_element_beyond_a_gap("forget 0 1 \n wait 600 \n read 2 EXISTS k0 = 0");
}

#[test]
fn the_leader_frees_no_ttl_record_while_a_sync_brings_an_element_that_it_hides() {
    with_an_expired_element_beyond_a_gap(
        "link 0 2 \n sync-until 0 2 begun \n delay 2 0 pieces 1000
         forget 0 1 \n wait 70
         delay 2 0 pieces 0 \n sync-until 0 2 ended
         read 0 EXISTS k0 = 0",
    );
}

/// Node 1 increments the counter `k0` during a partition, while node 0 deletes the counter. Node 1
/// crashes while it sends the increment to node 2, which then has it beyond a gap. So no report
/// names the increment, and the leader, node 0, has only the reset.
fn with_an_increment_beyond_a_gap(story: &str) {
    let script = format!(
        "separate-pieces \n database consistency=eventual
         start all \n wait 60 \n link all \n wait 60
         send 0 SET k1 a \n propose 1 INCRBY k0 100 \n wait 60
         cut 1 0 \n cut 1 2 \n unlink 1 0 \n unlink 1 2 \n down 1 0 \n down 1 2 \n wait 60
         propose 1 INCRBY k0 1
         send 0 DEL k0 \n wait 60
         heal 1 2 \n link 1 2 \n sync-until 2 1 begun
         delay 1 2 pieces 100 \n wait 40      # node 0 syncs with node 2 too early
         delay 1 2 pieces 0 \n sync-until 2 1 ended
         crash 1 \n wait 60
         read 0 EXISTS k0 = 0 \n read 2 GET k0 = 1
         {story}
         read 2 GET k0 = 1
         settle
         read 0 GET k0 = 1"
    );
    scenario(3, &script);
}

#[test]
fn a_reset_waits_for_an_increment_that_another_node_has_beyond_a_gap() {
    with_an_increment_beyond_a_gap("forget 0 1 \n wait 600");
}

#[test]
fn memory_pressure_keeps_a_reset_while_a_peer_may_have_an_increment_beyond_a_gap() {
    with_an_increment_beyond_a_gap(
        "delay 2 0 pieces 200 \n forget 0 1 \n wait 40
         low-memory 0 \n send 0 SET k1 aa \n wait 600",
    );
}

#[test]
fn a_reset_waits_for_a_node_that_has_only_just_lost_its_link() {
    with_an_increment_beyond_a_gap("cut 0 2 \n unlink 0 2 \n forget 0 1 \n wait 600");
}

/// Node 2 has reported the reset, and is cut off before it can report the increment.
#[test]
fn a_reset_waits_for_an_absent_node_that_may_have_the_last_increment_of_an_ended_process() {
    for pause in [40, 100] {
        let script = format!(
            "database consistency=zonal \n sites 3
             start all \n wait 60 \n link all \n wait 300
             send 0 SET k1 a \n send 1 INCRBY k0 100 \n wait 60
             cut 0 1 \n delay 2 1 ops 900 \n delay 2 1 messages 900
             send 0 DEL k0 \n wait 40
             cut 0 2 \n send 1 INCRBY k0 1 \n drain \n read 2 GET k0 = 1
             crash 1 \n unlink 0 2 \n wait {pause} \n forget 0 1 \n wait 600
             settle
             read 0 GET k0 = 1 \n read 2 GET k0 = 1"
        );
        scenario(3, &script);
    }
}

/// The increment of node 1 is beyond a gap on node 2, which node 0 reaches only through node 3.
/// Clients keep writing, so that the nodes never compare their fingerprints.
#[test]
fn a_reset_waits_for_an_increment_that_a_third_node_passes_on() {
    let busy = "send 0 SET k1 a \n wait 5 \n".repeat(150);
    let script = format!(
        "separate-pieces \n database consistency=eventual
         start all \n wait 60 \n link all \n wait 60
         send 0 SET k1 a \n propose 1 INCRBY k0 100 \n wait 60
         cut 1 0 \n cut 1 2 \n cut 1 3 \n unlink 1 0 \n unlink 1 2 \n unlink 1 3
         down 1 0 \n down 1 2 \n down 1 3 \n cut 0 2 \n unlink 0 2 \n wait 400
         propose 1 INCRBY k0 1
         send 0 DEL k0 \n wait 60
         heal 1 2 \n link 1 2 \n sync-until 2 1 begun
         delay 1 2 pieces 100 \n wait 40      # node 3 syncs with node 2 too early
         delay 1 2 pieces 0 \n sync-until 2 1 ended
         crash 1 \n wait 60
         read 0 EXISTS k0 = 0 \n read 2 GET k0 = 1
         forget 0 1
         {busy}
         read 0 GET k0 = 1 \n read 2 GET k0 = 1
         settle
         read 0 GET k0 = 1"
    );
    scenario(4, &script);
}

/// Node 0 leads one site, and has no link to node 3 of the other site. Node 1 crashes while only
/// node 3 has its last increment, beyond a gap. So only node 0's follower, node 2, can fetch it.
/// `then` runs once node 1 is forgotten.
fn with_an_increment_that_only_a_follower_can_fetch(before: &str, then: &str) {
    let busy = "send 0 SET k1 a \n wait 5 \n".repeat(400);
    let script = format!(
        "separate-pieces \n database consistency=zonal \n sites 2
         start all \n wait 60 \n link all \n wait 300
         send 0 SET k1 a \n send 1 INCRBY k0 100 \n wait 60
         cut 1 0 \n cut 1 2 \n cut 1 3 \n unlink 1 0 \n unlink 1 2 \n unlink 1 3
         down 1 0 \n down 1 2 \n down 1 3 \n cut 0 3 \n unlink 0 3 \n wait 400
         send 1 INCRBY k0 1
         send 0 DEL k0 \n wait 600
         {before}
         heal 1 3 \n link 1 3 \n sync-until 3 1 ended
         crash 1 \n wait 60
         read 0 EXISTS k0 = 0 \n read 3 GET k0 = 1
         forget 0 1
         {then}
         {busy}
         read 0 GET k0 = 1 \n read 3 GET k0 = 1
         settle
         read 0 GET k0 = 1"
    );
    scenario(4, &script);
}

#[test]
fn a_follower_accepts_an_offer_of_another_site_that_its_leader_cannot_get() {
    with_an_increment_that_only_a_follower_can_fetch("", "");
}

/// Node 3 sends its offer while it has no link to node 2 either.
#[test]
fn a_follower_resyncs_with_a_node_of_another_site_that_its_leader_cannot_reach() {
    with_an_increment_that_only_a_follower_can_fetch(
        "cut 2 3 \n unlink 2 3",
        "forget 3 1 \n wait 100 \n heal 2 3 \n link 2 3",
    );
}

/// Node 0 reaches node 2 only through node 1, so no resync with node 2 is possible. The reset waits
/// for 30 rounds of garbage collection, and is then freed.
#[test]
fn garbage_does_not_wait_for_ever_for_a_node_that_is_reachable_only_indirectly() {
    scenario(
        4,
        "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60
         propose 1 INCRBY k0 1 \n wait 60
         cut 0 2 \n unlink 0 2 \n crash 3 \n wait 300 \n forget 0 3 \n wait 100
         send 0 DEL k0 \n wait 600 \n records 0 1 \n wait 1500 \n records 0 0 \n settle",
    );
}

#[test]
fn a_reset_waits_for_the_last_increment_of_a_node_that_shuts_down() {
    scenario(
        2,
        "database consistency=zonal \n sites 2 \n start all \n wait 60 \n link all \n wait 300
         send 0 SET k1 a \n send 1 INCRBY k0 100 \n wait 60
         delay 1 0 ops 100 \n send 1 INCRBY k0 1 \n send 0 DEL k0
         goodbye 1 \n wait 300 \n released 1 \n crash 1
         settle \n read 0 GET k0 = 1",
    );
}

/// Node 0 has no link to node 1, whose last increment is still on its way to node 2.
#[test]
fn a_reset_waits_while_a_node_that_shuts_down_is_linked_to_a_peer() {
    scenario(
        3,
        "database consistency=zonal \n sites 3 \n start all \n wait 60 \n link all \n wait 300
         send 0 SET k1 a \n send 1 INCRBY k0 100 \n wait 60
         cut 0 1 \n unlink 0 1
         delay 1 2 ops 400 \n send 1 INCRBY k0 1 \n send 0 DEL k0
         goodbye 1 \n drain \n delay 1 2 messages 400 \n wait 600 \n crash 1
         settle \n read 0 GET k0 = 1",
    );
}

#[test]
fn a_ttl_record_waits_for_the_sync_from_a_node_that_shuts_down() {
    scenario(
        2,
        "separate-pieces \n database consistency=eventual
         start all \n wait 60 \n link all \n wait 60
         cut 1 0 \n unlink 1 0 \n send 1 SADD k0 late
         send 0 SADD k0 a ; PEXPIREAT k0 +20 \n wait 30
         send 0 SADD k0 b ; PEXPIREAT k0 +9000 ; DEL k0 \n wait 60
         heal 1 0 \n link 1 0 \n sync-until 0 1 begun \n delay 1 0 pieces 1000
         goodbye 1 \n wait 70 \n delay 1 0 pieces 0 \n wait 300 \n released 1 \n crash 1
         settle \n read 0 EXISTS k0 = 0 \n records 0 0",
    );
}
