//! Clients that wait until something arrives under a key.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

/// The waiting clients of each key, in the order in which they came.
#[derive(Default)]
pub(crate) struct Lines(BTreeMap<Box<[u8]>, VecDeque<Arc<Notify>>>);

impl Lines {
    pub(crate) fn join(&mut self, key: &[u8], client: &Arc<Notify>) {
        self.0.entry(key.into()).or_default().push_back(Arc::clone(client));
    }

    /// Removes a client, and wakes the next if it was the first. It may have been woken for an
    /// element that it does not take, or for one of several.
    pub(crate) fn leave(&mut self, key: &[u8], client: &Arc<Notify>) {
        let Some(line) = self.0.get_mut(key) else { return };
        let place = line.iter().position(|other| Arc::ptr_eq(other, client));
        place.and_then(|place| line.remove(place));
        if line.is_empty() {
            self.0.remove(key);
        } else if place == Some(0) {
            self.wake(key);
        }
    }

    /// Wakes the first client that waits for this key.
    pub(crate) fn wake(&self, key: &[u8]) {
        self.0.get(key).and_then(VecDeque::front).into_iter().for_each(|first| first.notify_one());
    }
}
