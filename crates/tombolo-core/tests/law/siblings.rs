//! Which siblings may be resolved, and what a resolution replaces (rule "Siblings"). A write keeps
//! the hidden values that its writer does not see (rule "Hidden owners").

use super::{LEFT, Turn, config, gaps, received};
use crate::replica::history::{History, history};
use crate::replica::setup::{Setup, altered, plain};
use crate::replica::{ORIGINS, Replica};
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use tombolo_core::{Change, Dot, Entry, Incarnation, Millis, ResolvableKey};

/// A time at which no value of a history has expired.
const NOW: Millis = Millis(1_000);

fn siblings() -> impl Strategy<Value = Setup> {
    prop_oneof![Just(Setup::siblings()), Just(Setup::bag()), Just(Setup::hiding())]
}

fn dots(entries: &[Entry]) -> BTreeSet<Dot> {
    entries.iter().map(|entry| entry.dot).collect()
}

/// Returns a replica that has got some ops. If its table hides owners, only some of them are up.
fn replica(history: &History, turns: &[Turn], up: [bool; 3]) -> Replica {
    let mut replica = received(history, LEFT, turns);
    if history.setup.hides {
        let up = ORIGINS.into_iter().zip(up).filter(|(_, up)| *up).map(|(id, _)| id);
        replica.table.set_owners(Some(up.chain([LEFT]).collect()));
    }
    replica
}

/// The values of a key, except for the given ones.
fn without(replica: &Replica, key: &[u8], gone: &BTreeSet<Dot>) -> BTreeSet<Dot> {
    let stored = replica.values().remove(key).unwrap_or_default();
    dots(&stored).difference(gone).copied().collect()
}

/// Returns true if every node is known to have a version: its report covers the version, and this
/// replica has seen all writes of that report.
fn reported(replica: &Replica, history: &History, at: &[usize; 3], dot: Dot) -> bool {
    (0..ORIGINS.len()).all(|node| {
        let seen = &history.seen[node][at[node].min(history.seen[node].len() - 1)];
        replica.table.seen().includes(seen) && seen.covers(dot)
    })
}

/// A value that is written again keeps its owner, unless that owner is down (rule "Hidden owners").
#[test]
fn a_resolution_belongs_to_the_owner_of_the_value_that_it_keeps() {
    let mut nodes = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    let put = |value: &'static [u8]| Change::Put { value, expires: None, owner: None };
    let first = [0, 1].map(|at| nodes[at].write(NOW, b"k", put([b"x", b"y"][at])).unwrap());
    let newest = first.iter().max_by_key(|op| op.entry.as_ref().recency()).unwrap();
    nodes[2].apply_op(&first[0]);
    nodes[2].apply_op(&first[1]);
    let is_resolution = nodes[2].resolve(NOW, b"k", true).unwrap();
    assert_eq!(is_resolution.entry.as_ref().owner(), newest.entry.dot.origin);
    nodes[2].table.set_owners(Some(BTreeSet::from([ORIGINS[2]])));
    assert_eq!(nodes[2].table.hidden(), 1);
    assert_eq!(nodes[2].table.owner_of_copy(&is_resolution.entry), None);
}

/// Two leaders resolve the same siblings during a partition. Their resolutions stay as siblings,
/// until an ordinary value joins them (rule "Siblings").
#[test]
fn resolutions_are_not_resolved_again() {
    let mut nodes = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    let values: [&[u8]; 3] = [b"x", b"y", b"z"];
    let put = |at: usize| Change::Put { value: values[at], expires: None, owner: None };
    let first = [0, 1].map(|at| nodes[at].write(NOW, b"k", put(at)).unwrap());
    nodes[0].apply_op(&first[1]);
    nodes[1].apply_op(&first[0]);
    assert_eq!(nodes[0].table.resolvable(NOW, 10).len(), 1);
    let resolutions = [0, 1].map(|at| nodes[at].resolve(NOW, b"k", true).unwrap());
    nodes[0].apply_op(&resolutions[1]);
    assert_eq!(nodes[0].table.visible(b"k", NOW).len(), 2);
    assert_eq!(nodes[0].table.resolvable(NOW, 10), []);
    let late = nodes[2].write(NOW, b"k", put(2)).unwrap();
    nodes[0].apply_op(&late);
    assert_eq!(nodes[0].table.resolvable(NOW, 10)[0].siblings.len(), 3);
}

#[test]
fn large_siblings_are_copied_a_mebibyte_at_a_time() {
    let mut nodes = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    let value = vec![0; 300_000];
    for key in 0..5 {
        let put = || Change::Put { value: &value, expires: None, owner: None };
        let ops = [0, 1].map(|at| nodes[at].write(NOW, &[key], put()).unwrap());
        nodes[0].apply_op(&ops[1]);
    }
    for expected in [&[0, 1][..], &[2, 3], &[4], &[0, 1]] {
        let found = nodes[0].table.resolvable(NOW, 256);
        assert_eq!(found.iter().map(|it| it.key[0]).collect::<Vec<_>>(), expected);
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_resolution_replaces_exactly_the_siblings_it_saw(
        history in history(prop_oneof![siblings(), altered()]),
        turns in gaps(),
        up in any::<[bool; 3]>(),
        keep in any::<bool>(),
    ) {
        let mut left = replica(&history, &turns, up);
        for key in left.snapshot().entries.into_keys() {
            let visible = dots(&left.table.visible(&key, NOW));
            let mut others = without(&left, &key, &visible);
            let Some(op) = left.resolve(NOW, &key, keep) else {
                prop_assert!(visible.len() < 2);
                continue;
            };
            prop_assert!(op.entry.meta.is_resolution);
            prop_assert_eq!(op.replaces.iter().copied().collect::<BTreeSet<_>>(), visible.clone());
            let wins = history.setup.last_writer_wins[usize::from(left.config_version)];
            let after = without(&left, &key, &BTreeSet::new());
            if wins {
                // Under `last_writer_wins`, only one resolution stays.
                prop_assert_eq!(after, keep.then_some(op.entry.dot).into_iter().collect());
            } else {
                others.extend(keep.then_some(op.entry.dot));
                prop_assert_eq!(after, others);
            }
            left.check_counts();
        }
    }

    #[test]
    fn nothing_is_resolved_of_siblings_that_are_no_longer_there(
        history in history(siblings()),
        turns in gaps(),
        value in 0u8..4,
    ) {
        let mut left = received(&history, LEFT, &turns);
        for key in left.snapshot().entries.into_keys() {
            let siblings = left.table.visible(&key, NOW);
            let resolvable = ResolvableKey { key: key.clone().into(), siblings };
            left.write(NOW, &key, Change::Put { value: &[value], expires: None, owner: None });
            let before = left.snapshot();
            let resolved = tombolo_core::Resolution::Delete;
            prop_assert!(left.table.resolve(NOW, &resolvable, resolved).is_none());
            prop_assert!(!left.table.alarm(&resolvable, NOW, "differ"));
            prop_assert_eq!(left.snapshot(), before);
        }
    }

    /// Unstable siblings are not resolvable, because they may turn out to be overwritten. Nor are
    /// siblings that are all resolutions.
    #[test]
    fn resolvable_are_all_siblings_that_every_node_has_and_nobody_resolved(
        history in history(prop_oneof![siblings(), altered()]),
        turns in vec((0usize..3, Just(false)), 0..100),
        at in [0usize..60, 0usize..60, 0usize..60],
        limit in 1usize..4,
    ) {
        let mut left = received(&history, LEFT, &turns);
        left.table.set_nodes(ORIGINS.into_iter().collect());
        for (node, at) in at.iter().enumerate() {
            let seen = &history.seen[node][(*at).min(history.seen[node].len() - 1)];
            left.table.on_report(ORIGINS[node], seen, None, NOW);
        }
        let mut expected = BTreeSet::new();
        for key in left.snapshot().entries.into_keys() {
            let visible = left.table.visible(&key, NOW);
            let stable = visible.iter().all(|entry| reported(&left, &history, &at, entry.dot));
            let settled = visible.iter().all(|entry| entry.meta.is_resolution);
            if visible.len() > 1 && stable && !settled {
                expected.insert(key);
            }
        }
        let rounds = left.table.sibling_keys() / limit + 1;
        let found = (0..rounds).flat_map(|_| left.table.resolvable(NOW, limit)).collect::<Vec<_>>();
        let keys: BTreeSet<Vec<u8>> = found.iter().map(|one| one.key.to_vec()).collect();
        prop_assert_eq!(keys.len(), found.len());
        prop_assert_eq!(keys, expected);
        for resolvable in &found {
            prop_assert_eq!(&resolvable.siblings, &left.table.visible(&resolvable.key, NOW));
        }
        // Unresolved conflicts are not passed to the policy again until another sibling arrives.
        for resolvable in &found {
            prop_assert!(left.table.alarm(resolvable, NOW, "differ"));
        }
        prop_assert_eq!(left.table.alarms(), found.len());
        prop_assert_eq!(left.table.unresolved(b"", 1_000).len(), found.len());
        for _ in 0..2 * rounds {
            prop_assert_eq!(left.table.resolvable(NOW, limit), []);
        }
        for resolvable in &found {
            left.write(NOW, &resolvable.key, Change::Delete);
        }
        prop_assert_eq!(left.table.alarms(), 0);
    }

    #[test]
    fn a_writer_replaces_what_it_sees_and_nothing_that_is_hidden(
        history in history(plain()),
        turns in gaps(),
        up in any::<[bool; 3]>(),
        delete in any::<bool>(),
    ) {
        let mut left = replica(&history, &turns, up);
        for (key, stored) in left.snapshot().entries {
            let sees = |owner: Incarnation| {
                let index = ORIGINS.iter().position(|id| *id == owner);
                !history.setup.hides || index.is_none_or(|index| up[index])
            };
            let seen: Vec<Entry> =
                stored.iter().filter(|entry| sees(entry.as_ref().owner())).cloned().collect();
            let hidden: BTreeSet<Dot> = dots(&stored).difference(&dots(&seen)).copied().collect();
            let put = Change::Put { value: &[9], expires: None, owner: None };
            let change = if delete { Change::Delete } else { put };
            let Some(op) = left.write(NOW, &key, change) else {
                prop_assert!(seen.iter().all(|entry| !entry.as_ref().is_visible(NOW)));
                continue;
            };
            prop_assert_eq!(op.replaces.into_iter().collect::<BTreeSet<_>>(), dots(&seen));
            let after = without(&left, &key, &BTreeSet::from([op.entry.dot]));
            prop_assert_eq!(after, hidden);
        }
    }
}
