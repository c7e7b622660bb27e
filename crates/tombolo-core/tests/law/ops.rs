//! Laws of ops: they commute, may be repeated, and leave gaps that syncs close.

use super::{LEFT, RIGHT, Turn, config, gaps, received, turns};
use crate::replica::history::{History, history};
use crate::replica::oracle::expected;
use crate::replica::responses::exchange;
use crate::replica::setup::{Setup, altered, plain};
use crate::replica::{ORIGINS, Replica};
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::{Incarnation, SyncGoal};

/// Returns a replica that gets the ops in the order of `turns`, and then all remaining ops.
fn with_all_ops(history: &History, id: Incarnation, turns: &[Turn]) -> Replica {
    let mut replica = received(history, id, turns);
    replica.deliver_all(&history.ops);
    replica.check_counts();
    replica
}

/// Two replicas that got all ops in different orders have the same content, before and after values
/// expire. That content is what the oracle computes.
fn check_interleaving(history: &History, turns: &[Turn], others: &[Turn]) {
    let mut left = with_all_ops(history, LEFT, turns);
    let mut right = with_all_ops(history, RIGHT, others);
    assert_eq!(left.snapshot(), right.snapshot());
    assert_eq!(left.snapshot().pending_removals, []);
    left.age();
    right.age();
    assert_eq!(left.snapshot(), right.snapshot());
    let expected = expected(&history.setup, history.ops.iter().flatten(), &[]);
    assert!(expected.is_none_or(|expected| expected == left.values()));
}

/// The ops that were dropped come by syncs with their origins.
fn check_gaps(mut history: History, turns: &[Turn], order: &[usize]) {
    let mut gapped = received(&history, LEFT, turns);
    for origin in order {
        exchange(&mut gapped, &mut history.origins[*origin], SyncGoal::Merge);
    }
    let mut entire = with_all_ops(&history, RIGHT, &[]);
    gapped.age();
    entire.age();
    assert_eq!(gapped.values(), entire.values());
    // A sync does not remove tombstones. They stay until they are stable, even beside later
    // siblings.
    let gapped = gapped.snapshot();
    let entire = entire.snapshot();
    assert_eq!(gapped.seen, entire.seen);
    assert_eq!((gapped.fingerprint, gapped.pending_removals), (entire.fingerprint, vec![]));
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn any_interleaving_of_all_ops_gives_the_same_table(
        history in history(plain()),
        turns in turns(),
        others in turns(),
    ) {
        check_interleaving(&history, &turns, &others);
    }

    #[test]
    fn any_interleaving_gives_the_same_table_also_if_it_was_altered(
        history in history(altered()),
        turns in turns(),
        others in turns(),
    ) {
        check_interleaving(&history, &turns, &others);
    }

    #[test]
    fn gaps_that_syncs_fill_make_no_difference(
        history in history(plain()),
        turns in gaps(),
        order in Just(vec![0usize, 1, 2]).prop_shuffle(),
    ) {
        check_gaps(history, &turns, &order);
    }

    #[test]
    fn gaps_make_no_difference_also_if_the_table_was_altered(
        history in history(altered()),
        turns in gaps(),
        order in Just(vec![0usize, 1, 2]).prop_shuffle(),
    ) {
        check_gaps(history, &turns, &order);
    }

    #[test]
    fn an_op_that_comes_again_changes_nothing(
        history in history(prop_oneof![plain(), altered()]),
        turns in vec((0usize..3, prop::bool::weighted(0.2), any::<prop::sample::Index>()), 1..60),
    ) {
        let mut replica = Replica::new(LEFT, &history.setup);
        for (origin, dropped, again) in turns {
            if dropped {
                replica.drop_next(&history.ops, origin);
            } else {
                replica.deliver(&history.ops, origin);
            }
            if replica.received.is_empty() {
                continue;
            }
            let op = again.get(&replica.received).clone();
            let from = op.entry.dot.origin;
            let before = (replica.snapshot(), replica.table.ack_for(from));
            replica.apply_op(&op);
            prop_assert_eq!((replica.snapshot(), replica.table.ack_for(from)), before);
            replica.check_counts();
        }
    }

    /// The result is the same whenever a node learns that an owner was superseded
    /// (rule "Hidden owners").
    #[test]
    fn records_of_superseded_owners_are_removed_in_any_order_of_events(
        history in history(Just(Setup::hiding())),
        turns in turns(),
        others in turns(),
        gone in 0usize..3,
    ) {
        let gone = ORIGINS[gone];
        let mut left = received(&history, LEFT, &turns);
        left.table.supersede(gone);
        left.deliver_all(&history.ops);
        let mut right = received(&history, RIGHT, &others);
        right.deliver_all(&history.ops);
        right.table.supersede(gone);
        left.age();
        right.age();
        prop_assert_eq!(left.snapshot(), right.snapshot());
        let expected = expected(&history.setup, history.ops.iter().flatten(), &[gone]);
        prop_assert_eq!(Some(left.values()), expected);
    }
}
