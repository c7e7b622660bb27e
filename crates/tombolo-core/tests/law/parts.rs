//! Initial syncs in parts, and sync requests that send a digest in place of some origins.

use super::{LEFT, RIGHT, config, gaps, received};
use crate::replica::history::history;
use crate::replica::responses::{RecordedResponses, exchange};
use crate::replica::setup::{Setup, any_setup};
use crate::replica::{Op, Replica};
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::{Dot, Entry, Incarnation, SyncGoal, Timestamp, WriteMeta, part_of};

const THIRD: Incarnation = Incarnation(13);

/// A number of origins that is so large that a sync request uses a digest.
const CROWD: u64 = 280;

/// Returns the ops of [`CROWD`] origins, which each wrote once or twice. Every write has seen the
/// previous write of its key.
fn crowd_ops(setup: &Setup) -> Vec<Op> {
    let mut ops: Vec<Op> = Vec::new();
    let mut last: [Option<Dot>; 16] = [None; 16];
    for (round, origin) in (1..=2).flat_map(|round| (0..CROWD).map(move |o| (round, o))) {
        if round == 2 && origin % 3 > 0 {
            continue;
        }
        let key = (origin % 16) as usize;
        let dot = Dot { origin: Incarnation(1_000 + origin), seq: round };
        let entry = Entry {
            dot,
            timestamp: Timestamp((1_000 << 16) + round * CROWD + origin),
            meta: WriteMeta::default(),
            expires: None,
            value: (origin % 5 > 0).then(|| [origin as u8].as_slice().into()),
        };
        let replaces = last[key].replace(dot).into_iter().collect();
        ops.push(Op { key: setup.key(key as u8, 0), entry, replaces });
    }
    ops
}

/// Returns a replica that has attached all origins, and has got the first ops except for some.
fn in_crowd(setup: &Setup, id: Incarnation, ops: &[Op], missed: &[u64]) -> Replica {
    let mut replica = Replica::new(id, setup);
    (0..CROWD).for_each(|origin| replica.link(Incarnation(1_000 + origin), 0));
    for op in ops.iter().filter(|op| !missed.contains(&(op.entry.dot.origin.0 - 1_000))) {
        replica.apply_op(op);
    }
    replica
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn an_initial_sync_in_parts_has_the_same_result_as_ordinary_syncs(
        history in history(any_setup()),
        turns in [gaps(), gaps()],
    ) {
        let mut right = received(&history, RIGHT, &turns[0]);
        let mut third = received(&history, THIRD, &turns[1]);
        let mut filled = Replica::new(LEFT, &history.setup);
        for (index, peer) in [(0, &mut right), (1, &mut third)] {
            let before = filled.snapshot();
            exchange(&mut filled, peer, SyncGoal::InitialSync { index, of: 2 });
            let after = filled.snapshot();
            prop_assert_eq!(&after.seen, &before.seen);
            prop_assert_eq!(filled.table.conflict_log().noted(), 0);
            let new = after.entries.iter().filter(|(key, _)| !before.entries.contains_key(*key));
            for (key, stored) in new {
                prop_assert_eq!(part_of(key, 2), index);
                prop_assert_eq!(stored, &peer.snapshot().entries[key]);
            }
            for key in peer.snapshot().entries.keys().filter(|key| part_of(key, 2) == index) {
                prop_assert!(after.entries.contains_key(key));
            }
        }
        let mut joined = Replica::new(LEFT, &history.setup);
        for peer in [&mut right, &mut third] {
            exchange(&mut filled, peer, SyncGoal::Merge);
            exchange(&mut joined, peer, SyncGoal::Merge);
        }
        filled.age();
        joined.age();
        prop_assert_eq!(filled.snapshot().seen, joined.snapshot().seen);
        prop_assert_eq!(filled.snapshot().fingerprint, joined.snapshot().fingerprint);
        prop_assert_eq!(filled.values(), joined.values());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..config() })]

    #[test]
    fn a_request_with_a_digest_has_the_same_result_as_a_full_one(
        siblings in any::<bool>(),
        requester in (0usize..400, vec(0..CROWD, 0..3)),
        responder in (0usize..400, vec(0..CROWD, 0..3)),
        same in any::<bool>(),
        nodes in vec(0..CROWD, 0..4),
    ) {
        let setup = if siblings { Setup::siblings() } else { Setup::last_writer_wins() };
        let ops = crowd_ops(&setup);
        let all = |(limit, missed): &(usize, Vec<u64>), id| {
            in_crowd(&setup, id, &ops[..ops.len().min(CROWD as usize + limit)], missed)
        };
        let responder = if same { &requester } else { &responder };
        let mut right = all(responder, RIGHT);
        let mut lefts = [all(&requester, LEFT), all(&requester, LEFT)];
        for (left, named) in lefts.iter_mut().zip([vec![], (0..=255).collect()]) {
            let nodes = nodes.iter().map(|node| Incarnation(1_000 + node));
            left.table.set_nodes(nodes.collect());
            let mut responses = RecordedResponses::default();
            responses.request_with(left, &mut right, SyncGoal::Merge, named);
            responses.run(left, &mut right);
            let repeated = responses.repeated_requests;
            prop_assert!(!same || repeated == 0, "equal tables need no second request");
        }
        let [short, entire] = lefts;
        prop_assert_eq!(short.snapshot(), entire.snapshot());
    }
}
