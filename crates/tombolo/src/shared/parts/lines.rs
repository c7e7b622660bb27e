//! Clients that wait until something arrives under a key.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

/// Clients that compete for the same elements, in the order in which they came.
type Line = VecDeque<Arc<Notify>>;

/// The lines of each key, by their numbers.
#[derive(Default)]
pub(crate) struct Lines(BTreeMap<Box<[u8]>, BTreeMap<u64, Line>>);

impl Lines {
    pub(crate) fn join(&mut self, key: &[u8], number: u64, client: &Arc<Notify>) {
        let lines = self.0.entry(key.into()).or_default();
        lines.entry(number).or_default().push_back(Arc::clone(client));
    }

    /// Removes a client, and wakes the next if it was the first. It may have been woken for an
    /// element that it does not take, or for one of several.
    pub(crate) fn leave(&mut self, key: &[u8], number: u64, client: &Arc<Notify>) {
        let Some(lines) = self.0.get_mut(key) else { return };
        let Some(line) = lines.get_mut(&number) else { return };
        let place = line.iter().position(|other| Arc::ptr_eq(other, client));
        place.and_then(|place| line.remove(place));
        match line.front() {
            Some(next) if place == Some(0) => next.notify_one(),
            Some(_) => {}
            None => drop(lines.remove(&number)),
        }
        if lines.is_empty() {
            self.0.remove(key);
        }
    }

    /// Wakes the first client of each line of this key.
    pub(crate) fn wake(&self, key: &[u8]) {
        let lines = self.0.get(key).into_iter().flat_map(BTreeMap::values);
        lines.filter_map(VecDeque::front).for_each(|first| first.notify_one());
    }
}
