//! The content that replicas must have, computed without a table.

use super::setup::Setup;
use super::{Contents, Op};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Dot, Entry, Incarnation};

/// Keeps the version with the highest rank of each key.
pub fn winners<'a>(events: impl IntoIterator<Item = &'a Op>) -> Contents {
    let mut best: BTreeMap<&[u8], &Entry> = BTreeMap::new();
    for op in events {
        let known = best.entry(&op.key).or_insert(&op.entry);
        if op.entry.as_ref().wins_over(&known.as_ref()) {
            *known = &op.entry;
        }
    }
    best.into_iter().map(|(key, entry)| (key.to_vec(), vec![entry.clone()])).collect()
}

/// Keeps the values that no later writer had seen, except the values of the given owners.
pub fn unseen<'a>(
    events: impl IntoIterator<Item = &'a Op> + Clone,
    superseded: &[Incarnation],
) -> Contents {
    let replaced: BTreeSet<Dot> =
        events.clone().into_iter().flat_map(|op| op.replaces.iter().copied()).collect();
    let mut left = Contents::new();
    for op in events {
        let dot = op.entry.dot;
        let gone = replaced.contains(&dot) || superseded.contains(&op.entry.as_ref().owner());
        if op.entry.value.is_some() && !gone {
            left.entry(op.key.clone()).or_default().push(op.entry.clone());
        }
    }
    for stored in left.values_mut() {
        stored.sort_by_key(|entry| entry.dot);
        // Two replicas may have received the same op.
        stored.dedup();
    }
    left
}

/// The versions of a history that must remain in the end, if the table was never altered between
/// `last_writer_wins` and siblings. Values with a TTL are gone.
pub fn expected<'a>(
    setup: &Setup,
    events: impl IntoIterator<Item = &'a Op> + Clone,
    superseded: &[Incarnation],
) -> Option<Contents> {
    let mut expected = if setup.is_last_writer_wins() {
        winners(events)
    } else if setup.keeps_siblings() {
        unseen(events, superseded)
    } else {
        return None;
    };
    for stored in expected.values_mut() {
        stored.retain(|entry| entry.value.is_some() && entry.expires.is_none());
    }
    expected.retain(|_, stored| !stored.is_empty());
    Some(expected)
}
