//! Streams of which a sync has brought only some records. At the end the oracle reads each group to
//! its end, and misses no entry.

use crate::streams::{SPLIT, on_two_nodes};

const ADD: &str = "XADD k0 2-1 v a ; XADD k0 3-1 v b ; XADD k0 4-1 v c ; XADD k0 5-1 v d";
const READ: &str = "XREADGROUP GROUP g c COUNT 9 STREAMS k0 >";

/// Plays `before` in a partition, breaks off the sync of `requester` with `source`, and plays
/// `after`. Does so after one record, after two, and so on up to nine.
fn wherever_the_sync_breaks(before: &str, [requester, source]: [usize; 2], after: &str) {
    // The first five or six frames have no records, and each later one has one.
    for frames in 6..16 {
        on_two_nodes(&format!(
            "{SPLIT} \n {before}
             heal 0 1 \n link 0 1 \n sync-until {requester} {source} requested
             deliver {requester} {source} messages 99 \n respond {source} {requester} 99
             deliver {source} {requester} messages {frames}
             {SPLIT} \n {after}"
        ));
    }
}

#[test]
fn a_group_delivers_entries_whose_run_has_an_older_record() {
    wherever_the_sync_breaks(&format!("send 0 {ADD}"), [1, 0], "crash 0 \n restart 0");
}

#[test]
fn a_group_delivers_entries_whose_run_has_no_record() {
    wherever_the_sync_breaks(&format!("send 1 {ADD}"), [0, 1], "crash 1 \n restart 1");
}

#[test]
fn a_group_delivers_entries_whose_run_was_deleted_before_they_came() {
    let anew = "send 1 DEL k0 ; XGROUP CREATE k0 g 0 MKSTREAM";
    let one_by_one = format!("send 0 {ADD}").replace(';', "\n send 0");
    wherever_the_sync_breaks(&one_by_one, [1, 0], anew);
}

#[test]
fn a_group_that_is_moved_to_the_end_skips_only_the_entries_that_its_leader_has() {
    wherever_the_sync_breaks(&format!("send 0 {ADD}"), [1, 0], "send 1 XGROUP SETID k0 g $");
}

#[test]
fn a_writer_that_is_catching_up_keeps_the_gaps_in_its_own_run() {
    let passes_gaps = format!(
        "send 0 XADD k0 1-1 v e
         heal 0 1 \n link 0 1 \n sync-until 1 0 receiving \n {SPLIT}
         read 1 XLEN k0 = 0
         send 1 XGROUP SETID k0 g $ ; {ADD}"
    );
    wherever_the_sync_breaks(&passes_gaps, [0, 1], &format!("send 0 XADD k0 9-1 v f ; {READ}"));
}

#[test]
fn a_delivery_counts_although_its_record_was_lost_with_its_leader() {
    wherever_the_sync_breaks(&format!("send 1 {ADD} ; {READ}"), [0, 1], "crash 1 \n restart 1");
}

#[test]
fn a_group_that_skips_more_than_it_searches_for_gaps_raises_an_alarm() {
    let add = (2..300).map(|id| format!("XADD k0 {id}-1 v a")).collect::<Vec<_>>().join(" ; ");
    on_two_nodes(&format!(
        "{SPLIT} \n send 0 {add}
         heal 0 1 \n link 0 1 \n sync-until 1 0 requested
         deliver 1 0 messages 99 \n respond 0 1 999 \n deliver 0 1 messages 290
         {SPLIT} \n exceeded 1 -
         send 1 XGROUP CREATE k0 h $ \n exceeded 1 gaps
         send 1 XGROUP DESTROY k0 h"
    ));
}

#[test]
fn a_gap_with_more_entries_of_other_runs_than_are_searched_raises_an_alarm() {
    for (own, alarm) in [(60, "-"), (70, "gaps")] {
        let add = (0..own).map(|id| format!("XADD k0 2-{} v a", id + 2)).collect::<Vec<_>>();
        on_two_nodes(&format!(
            "{SPLIT} \n send 0 {ADD} \n send 1 {}
             heal 0 1 \n link 0 1 \n sync-until 1 0 requested
             deliver 1 0 messages 99 \n respond 0 1 99 \n deliver 0 1 messages 9
             {SPLIT} \n exceeded 1 -
             send 1 XGROUP CREATE k0 h $ \n exceeded 1 {alarm}
             send 1 XGROUP DESTROY k0 h",
            add.join(" ; ")
        ));
    }
}
