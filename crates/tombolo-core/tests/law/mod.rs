//! The property tests, by subject.

mod algebra;
mod conflict_log;
mod feed;
mod leases;
mod merges;
mod ops;
mod parts;
mod requests;
mod siblings;
mod sides;
mod snapshots;
mod syncs;

use crate::replica::Replica;
use crate::replica::history::History;
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::Incarnation;

fn config() -> ProptestConfig {
    ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() }
}

const LEFT: Incarnation = Incarnation(11);
const RIGHT: Incarnation = Incarnation(12);

/// The origin of the next op, and whether that op is dropped.
type Turn = (usize, bool);

/// Generates a random interleaving of the origins, in which every op arrives.
fn turns() -> impl Strategy<Value = Vec<Turn>> {
    vec((0usize..3, Just(false)), 0..60)
}

/// Generates a random interleaving of the origins, in which some ops are dropped.
fn gaps() -> impl Strategy<Value = Vec<Turn>> {
    vec((0usize..3, proptest::bool::weighted(0.2)), 0..60)
}

/// A replica that got the ops in the order of `turns`.
fn received(history: &History, id: Incarnation, turns: &[Turn]) -> Replica {
    let mut replica = Replica::new(id, &history.setup);
    for (origin, dropped) in turns {
        match dropped {
            true => replica.drop_next(&history.ops, *origin),
            false => drop(replica.deliver(&history.ops, *origin)),
        }
        replica.check_counts();
    }
    replica
}
