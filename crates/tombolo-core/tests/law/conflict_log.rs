//! The conflict log has exactly the versions that merges discarded, and none that a writer had
//! seen.

use super::{LEFT, Turn, config, gaps, received, turns};
use crate::replica::history::{History, history};
use crate::replica::oracle::winners;
use crate::replica::setup::{Setup, any_setup};
use crate::replica::{Op, Replica};
use proptest::prelude::*;
use std::collections::BTreeSet;
use tombolo_core::{Dot, Outcome};

/// A conflict log limit that fits only a handful of conflicts.
const SMALL_LOG_BYTES: usize = 1_000;

/// The dots that a replica has logged as discarded.
fn discarded(replica: &Replica) -> BTreeSet<Dot> {
    let noted = replica.table.conflict_log().iter();
    let noted = noted.filter(|conflict| conflict.outcome == Outcome::Discarded);
    noted.flat_map(|conflict| conflict.lost.iter().map(|lost| lost.dot)).collect()
}

/// The dots that a writer had seen.
fn overwritten(history: &History) -> BTreeSet<Dot> {
    history.ops.iter().flatten().flat_map(|op| op.replaces.iter().copied()).collect()
}

fn with_all_ops(history: &History, turns: &[Turn]) -> Replica {
    let mut replica = received(history, LEFT, turns);
    replica.deliver_all(&history.ops);
    replica
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn every_value_that_lost_unseen_is_noted_where_it_met_its_winner(
        history in history(Just(Setup::last_writer_wins())),
        turns in turns(),
    ) {
        let replica = with_all_ops(&history, &turns);
        let noted = discarded(&replica);
        let seen = overwritten(&history);
        let winners = winners(history.ops.iter().flatten());
        let lost = |op: &&Op| {
            let winner = &winners[&op.key][0];
            let value = op.entry.value.is_some() && op.entry.expires.is_none();
            value && winner.dot != op.entry.dot && !seen.contains(&op.entry.dot)
        };
        for op in history.ops.iter().flatten().filter(lost) {
            // A version with the same value as the winner does not count as lost.
            let same = |other: &&Op| {
                other.key == op.key
                    && other.entry.dot != op.entry.dot
                    && other.entry.value == op.entry.value
                    && other.entry.as_ref().wins_over(&op.entry.as_ref())
            };
            let as_well = history.ops.iter().flatten().any(|other| same(&other));
            prop_assert!(noted.contains(&op.entry.dot) || as_well, "{op:?}");
        }
    }

    /// This holds only for ops, because a sync does not say what the writers had seen.
    #[test]
    fn overwritten_values_do_not_stay_in_the_conflict_log(
        history in history(any_setup()),
        turns in turns(),
    ) {
        let noted = discarded(&with_all_ops(&history, &turns));
        let seen = overwritten(&history);
        prop_assert_eq!(noted.intersection(&seen).collect::<Vec<_>>(), Vec::<&Dot>::new());
    }

    #[test]
    fn the_conflict_log_keeps_the_newest_that_fit(
        history in history(any_setup()),
        turns in gaps(),
    ) {
        let mut little = Replica::with_conflict_log(LEFT, &history.setup, SMALL_LOG_BYTES);
        let mut entire = Replica::new(LEFT, &history.setup);
        for (origin, dropped) in turns {
            for replica in [&mut little, &mut entire] {
                match dropped {
                    true => replica.drop_next(&history.ops, origin),
                    false => drop(replica.deliver(&history.ops, origin)),
                }
            }
            let conflict_log = little.table.conflict_log();
            prop_assert!(conflict_log.bytes().0 <= SMALL_LOG_BYTES);
            let gone = conflict_log.dropped() + conflict_log.retracted();
            prop_assert_eq!(conflict_log.noted(), conflict_log.len() as u64 + gone);
            let all: Vec<_> = entire.table.conflict_log().iter().collect();
            for kept in conflict_log.iter() {
                prop_assert!(all.contains(&kept));
                prop_assert_eq!(conflict_log.find(kept.id).map(|found| found.id), Some(kept.id));
            }
        }
        prop_assert_eq!(entire.table.conflict_log().dropped(), 0);
        prop_assert_eq!(little.snapshot(), entire.snapshot());
    }
}
