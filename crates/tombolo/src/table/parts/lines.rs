//! Clients that wait until something arrives under a key.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

/// Clients that compete for the same elements: those with a rank by that, and then the others in
/// the order in which they came.
type Line = VecDeque<(Option<u64>, Arc<Notify>)>;

/// The lines of each key, by their numbers.
#[derive(Default)]
pub(crate) struct Lines(BTreeMap<Box<[u8]>, BTreeMap<u64, Line>>);

impl Lines {
    pub(crate) fn join(
        &mut self,
        key: &[u8],
        number: u64,
        rank: Option<u64>,
        client: &Arc<Notify>,
    ) {
        let lines = self.0.entry(key.into()).or_default();
        let line = lines.entry(number).or_default();
        let is_before = |other: &Option<u64>| other.unwrap_or(u64::MAX) <= rank.unwrap_or(u64::MAX);
        line.insert(
            line.partition_point(|(other, _)| is_before(other)),
            (rank, Arc::clone(client)),
        );
    }

    /// Removes a client, and wakes the next if it was the first. It may have been woken for an
    /// element that it does not take, or for one of several.
    pub(crate) fn leave(&mut self, key: &[u8], number: u64, client: &Arc<Notify>) {
        let Some(lines) = self.0.get_mut(key) else { return };
        let Some(line) = lines.get_mut(&number) else { return };
        let place = line.iter().position(|(_, other)| Arc::ptr_eq(other, client));
        place.and_then(|place| line.remove(place));
        match line.front() {
            Some((_, next)) if place == Some(0) => next.notify_one(),
            Some(_) => {}
            None => drop(lines.remove(&number)),
        }
        if lines.is_empty() {
            self.0.remove(key);
        }
    }

    /// Returns true if `client` is the first in the line `number` of `key`.
    pub(crate) fn is_first(&self, key: &[u8], number: u64, client: &Arc<Notify>) -> bool {
        let first = self.0.get(key).and_then(|lines| lines.get(&number)?.front());
        first.is_some_and(|(_, first)| Arc::ptr_eq(first, client))
    }

    /// Wakes the first client of each line of this key. Without an arrival, only if it has a rank:
    /// a client of another node may have been before it.
    pub(crate) fn wake(&self, key: &[u8], is_arrival: bool) {
        let lines = self.0.get(key).into_iter().flat_map(BTreeMap::values);
        let woken = lines.filter_map(VecDeque::front).filter(|it| is_arrival || it.0.is_some());
        woken.for_each(|(_, first)| first.notify_one());
    }
}
