//! Laws of a sync as the merge of two replicas: it is commutative, associative and idempotent.

use super::{LEFT, RIGHT, Turn, config, gaps, received, turns};
use crate::replica::Replica;
use crate::replica::history::{History, history};
use crate::replica::responses::exchange;
use crate::replica::setup::{altered, plain};
use proptest::prelude::*;
use tombolo_core::{Incarnation, SyncGoal};

const THIRD: Incarnation = Incarnation(13);

/// Merges everything that `responder` has into `requester`.
fn join(mut requester: Replica, mut responder: Replica) -> Replica {
    exchange(&mut requester, &mut responder, SyncGoal::Merge);
    requester
}

/// Checks that two merges agree in their visible values. They must also agree in their entire
/// state, unless a dropped op has left one of them with a gap. Tombstones may differ by those that
/// became stable.
fn agree(mut one: Replica, mut other: Replica, entire: bool) {
    one.age();
    other.age();
    assert_eq!(one.values(), other.values());
    if entire {
        assert_eq!(one.snapshot().seen, other.snapshot().seen);
        assert_eq!(one.snapshot().fingerprint, other.snapshot().fingerprint);
    }
}

fn check_laws(history: &History, turns: &[Vec<Turn>; 3], entire: bool) {
    let a = |id| received(history, id, &turns[0]);
    let b = |id| received(history, id, &turns[1]);
    let c = |id| received(history, id, &turns[2]);
    agree(join(a(LEFT), b(RIGHT)), join(b(RIGHT), a(LEFT)), entire);
    let left = join(join(a(LEFT), b(RIGHT)), c(THIRD));
    let right = join(a(LEFT), join(b(RIGHT), c(THIRD)));
    agree(left, right, entire);
    agree(join(a(LEFT), a(RIGHT)), a(LEFT), entire);
    agree(join(join(a(LEFT), b(RIGHT)), b(THIRD)), join(a(LEFT), b(RIGHT)), entire);
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_sync_is_commutative_associative_and_idempotent(
        history in history(plain()),
        turns in [turns(), turns(), turns()],
    ) {
        check_laws(&history, &turns, true);
    }

    #[test]
    fn a_sync_is_so_also_beyond_gaps(
        history in history(plain()),
        turns in [gaps(), gaps(), gaps()],
    ) {
        check_laws(&history, &turns, false);
    }

    #[test]
    fn a_sync_is_so_also_if_the_table_was_altered(
        history in history(altered()),
        turns in [turns(), turns(), turns()],
    ) {
        check_laws(&history, &turns, true);
    }
}
