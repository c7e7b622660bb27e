//! Streams across partitions. At the end the oracle reads each group to its end, and misses no
//! entry.

use crate::scenario;

pub(crate) const SPLIT: &str = "cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 100";
const SYNC_BEGINS: &str = "heal 0 1 \n link 0 1 \n sync-until 1 0 receiving";

/// Plays `story` on two linked nodes, of which node 0 leads. The stream `k0` has the group `g`.
/// A sync treats the stream as a large key.
pub(crate) fn on_two_nodes(story: &str) {
    let beginning = "streams consistency=ordered \n small-keys 0
         start all \n wait 60 \n link all \n wait 60
         send 0 XGROUP CREATE k0 g 0 MKSTREAM \n drain";
    scenario(2, &format!("{beginning} \n {story} \n settle"));
}

#[test]
fn a_group_delivers_the_earlier_entries_of_the_other_side() {
    on_two_nodes(&format!(
        "{SPLIT}
         send 0 XADD k0 1-1 v a
         send 1 XADD k0 2-1 v b ; XREADGROUP GROUP g c COUNT 9 STREAMS k0 >"
    ));
}

#[test]
fn a_new_leader_beyond_its_memory_limit_trims_a_stream() {
    let trim = "over-limit 1 \n send 1 XTRIM k0 MAXLEN 1 \n wait 100 \n read 1 XLEN k0 = 1";
    on_two_nodes(&format!(
        "send 0 XADD k0 1-1 v a ; XADD k0 2-1 v b \n drain \n {SPLIT} \n {trim}"
    ));
}

#[test]
fn two_sides_generate_different_ids_in_one_millisecond() {
    on_two_nodes(&format!("{SPLIT} \n send 0 XADD k0 5-* v a \n send 1 XADD k0 5-* v b"));
}

/// No leader is known yet, so each node proposes to itself.
#[test]
fn two_proposals_that_wait_until_a_partition_generate_different_ids() {
    let story = format!(
        "streams consistency=eventual \n start all \n wait 60 \n link all \n wait 60
         propose 0 XADD k0 5-* v a
         propose 1 XADD k0 5-* v b
         {SPLIT} \n settle
         read 0 XLEN k0 = 2"
    );
    scenario(2, &story);
}

#[test]
fn two_sides_that_forgot_each_other_generate_different_ids() {
    on_two_nodes(&format!(
        "{SPLIT} \n forget 0 1 \n forget 1 0 \n wait 100
         send 0 XADD k0 5-* v a
         send 1 XADD k0 5-* v b
         heal 0 1 \n link 0 1 \n wait 300
         read 0 XLEN k0 = 2"
    ));
}

#[test]
fn a_group_that_is_made_again_delivers_all_although_the_other_side_reads_on() {
    on_two_nodes(&format!(
        "send 0 XADD k0 1-1 v a ; XADD k0 2-1 v b ; XREADGROUP GROUP g c COUNT 1 STREAMS k0 >
         drain \n {SPLIT}
         send 0 XGROUP DESTROY k0 g ; XGROUP CREATE k0 g 0
         send 1 XREADGROUP GROUP g c COUNT 1 STREAMS k0 >"
    ));
}

#[test]
fn two_sides_that_create_one_stream_do_not_repeat_their_deliveries() {
    let work = "XREADGROUP GROUP g c COUNT 9 NOACK STREAMS k1 >";
    on_two_nodes(&format!(
        "{SPLIT}
         send 0 XGROUP CREATE k1 g $ MKSTREAM ; XADD k1 1-1 v a ; {work}
         send 1 XGROUP CREATE k1 g $ MKSTREAM ; XADD k1 2-1 v b ; {work}
         heal 0 1 \n link 0 1 \n wait 300
         send 0 XREADGROUP GROUP g c COUNT 9 STREAMS k1 >
         read 0 XPENDING k1 g 0 9 9 ="
    ));
}

#[test]
fn a_group_that_is_moved_back_delivers_what_the_other_side_has_skipped() {
    on_two_nodes(&format!(
        "{SPLIT}
         send 1 XADD k0 1-1 v a ; XADD k0 9-1 v b
         send 0 XGROUP SETID k0 g 5-1
         heal 0 1 \n link 0 1 \n sync-until 1 0 requested     # only node 1 gets the other's writes
         deliver 1 0 messages 99 \n respond 0 1 99 \n deliver 0 1 messages 99
         {SPLIT}
         send 0 XGROUP SETID k0 g 0
         send 1 XREADGROUP GROUP g c COUNT 9 STREAMS k0 >"
    ));
}

#[test]
fn a_lower_last_id_skips_no_entry_of_the_other_side() {
    on_two_nodes(&format!(
        "{SPLIT}
         send 1 XADD k0 1-1 v a
         send 0 XSETID k0 9-0 ; XGROUP SETID k0 g $
         heal 0 1 \n link 0 1 \n wait 300
         send 0 XSETID k0 1-1 ; XADD k0 2-1 v b"
    ));
}

#[test]
fn a_stream_that_is_renamed_and_back_keeps_the_entries_of_the_other_side() {
    on_two_nodes(&format!(
        "send 0 XADD k0 1-1 v a \n drain \n {SPLIT}
         send 0 XADD k0 2-1 v b
         pass 5
         send 1 RENAME k0 k1 ; RENAME k1 k0
         heal 0 1 \n link 0 1 \n drain
         records 0 5            # the group, and each entry with a run of its own"
    ));
}

#[test]
fn two_leaders_do_not_extend_one_run_for_a_program() {
    on_two_nodes(&format!(
        "propose 1 XADD k0 1-1 v a \n wait 40
         delay 0 1 ops 1000
         propose 1 XADD k0 2-1 v b
         drain
         read 0 XLEN k0 = 2
         {SPLIT}
         propose 1 XADD k0 3-1 v c ; XREADGROUP GROUP g c COUNT 9 STREAMS k0 >
         drain
         read 1 XLEN k0 = 2"
    ));
}

#[test]
fn a_proposal_for_a_lost_leader_is_refused_by_the_next() {
    on_two_nodes(&format!(
        "send 0 XADD k0 1-1 v a \n drain
         delay 0 1 ops 1000 \n delay 1 0 messages 1000
         delay 1 0 control 1000 \n delay 1 0 ops 1000
         send 0 XADD k0 2-1 v b
         send 1 XDEL k1 1-1 \n wait 60     # no reply comes, so later requests wait for a probe
         propose 1 XADD k0 3-1 v c ; XREADGROUP GROUP g c COUNT 9 STREAMS k0 >
         {SPLIT}"
    ));
}

#[test]
fn a_leader_that_is_catching_up_passes_no_entry_that_may_still_arrive() {
    on_two_nodes(&format!(
        "{SPLIT} \n send 0 XADD k0 1-1 v a
         {SYNC_BEGINS} \n {SPLIT}
         catching-up 1
         read 1 XLEN k0 = 0
         send 1 XREADGROUP GROUP g c COUNT 9 STREAMS k0 >"
    ));
}

#[test]
fn a_group_goes_back_for_entries_that_a_forgotten_node_brings() {
    on_two_nodes(&format!(
        "{SPLIT} \n send 0 XADD k0 1-1 v a
         {SYNC_BEGINS} \n {SPLIT}
         catching-up 1
         forget 1 0 \n wait 600
         caught-up 1
         read 1 XLEN k0 = 0
         send 1 XREADGROUP GROUP g c COUNT 9 STREAMS k0 >
         heal 0 1 \n link 0 1 \n wait 300
         read 1 XLEN k0 = 1"
    ));
}

/// Node 1 misses the first two entries, gets the writes of `next`, and then leads.
fn behind_a_hole(next: &str, story: &str) {
    on_two_nodes(&format!(
        "delay 1 0 messages 90 \n overflow 0 1
         send 0 XADD k0 1-1 v a ; XADD k0 2-1 v b \n resume 0 1 \n drain
         send 0 {next} \n deliver 0 1 ops 9
         {SPLIT} \n {story}"
    ));
}

#[test]
fn a_leader_that_is_catching_up_delivers_no_entry_before_an_earlier_one_of_its_run() {
    behind_a_hole(
        "XADD k0 3-1 v c",
        "read 1 XLEN k0 = 1
         send 1 XREADGROUP GROUP g c COUNT 9 STREAMS k0 >
         read 1 XPENDING k0 g 0 99 9 =",
    );
}

#[test]
fn a_leader_that_is_catching_up_keeps_a_pending_entry_that_may_still_arrive() {
    behind_a_hole(
        "XREADGROUP GROUP g c COUNT 9 STREAMS k0 >",
        "send 1 XAUTOCLAIM k0 g c 0 0 COUNT 1000",
    );
}

#[test]
fn a_lower_last_id_does_not_take_a_group_back() {
    on_two_nodes(
        "send 0 XSETID k0 9-0 ; XGROUP SETID k0 g $ ; XSETID k0 1-0 ; XADD k0 2-1 v a
         send 0 XREADGROUP GROUP g c COUNT 9 STREAMS k0 >",
    );
}

/// The sync breaks at every point, so that node 1 may have the pending entry without its group.
#[test]
fn a_group_that_comes_and_goes_on_a_node_that_is_catching_up_loses_no_entry() {
    for (group, frames) in ["h", "i", "j"].into_iter().flat_map(|it| (0..8).map(move |n| (it, n))) {
        on_two_nodes(&format!(
            "{SPLIT}
             send 0 XGROUP CREATE k0 {group} 0 ; XADD k0 1-1 v a
             send 0 XREADGROUP GROUP {group} c COUNT 9 STREAMS k0 >
             {SYNC_BEGINS} \n respond 0 1 99 \n deliver 0 1 messages {frames} \n {SPLIT}
             send 1 XGROUP CREATE k0 {group} 0 \n send 1 XGROUP DESTROY k0 {group}"
        ));
    }
}
