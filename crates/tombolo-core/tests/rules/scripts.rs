//! Golden dialogues between nodes. They explain the protocol by examples: read `scripts/`.

use crate::dialogue;

macro_rules! scripts {
    ($($name:ident,)*) => {
        $(#[test]
        fn $name() {
            dialogue::check(stringify!($name));
        })*

        #[test]
        fn every_script_is_played() {
            let mut played = vec![$(stringify!($name)),*];
            played.sort_unstable();
            assert_eq!(dialogue::scripts(), played);
        }
    };
}

scripts! {
    a_broken_link_in_the_middle_of_a_sync,
    a_delete_becomes_stable,
    an_initial_sync_in_parts,
    a_duplicate_sync_is_cancelled,
    a_first_sync_cut_off,
    a_blocked_merge_is_approved,
    a_hidden_owner,
    a_large_record_on_a_slow_link,
    a_mismatched_config,
    a_node_between_two_others,
    a_restart,
    a_side_is_chosen,
    a_sync_without_tombstones,
    a_write_and_its_acknowledgement,
    an_alteration_spreads,
    an_expired_record,
    a_side_reports_its_size_again,
    concurrent_writes,
    ops_dropped_from_a_full_queue,
    siblings_are_resolved,
    two_nodes_meet,
}
