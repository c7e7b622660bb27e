//! Arrivals under watched keys: for WATCH, and for clients that wait for an element.

use crate::subject::{Aspect, StreamPart, Subject};
use std::collections::BTreeMap;

/// Counts the [arrivals](Subject::arrival) under the keys that clients of this node watch. The
/// store reports every value that it takes in, whoever wrote it.
///
/// A key can return to an earlier state only if something arrived in between. So a watcher that
/// sees the same fingerprints and no arrival knows that nothing has happened.
#[derive(Default, Debug)]
pub struct Arrivals {
    watched: BTreeMap<Box<[u8]>, WatchedKey>,
    /// The watched keys whose waiting clients have news, and that were not taken yet.
    fresh: Vec<Box<[u8]>>,
}

#[derive(Default, Debug)]
struct WatchedKey {
    watchers: usize,
    arrivals: u64,
    /// `None` without news, and false if elements were only taken.
    fresh: Option<bool>,
}

impl Arrivals {
    /// Adds a watcher of `key`. Returns the count to compare [`Arrivals::count`] with.
    pub(crate) fn watch(&mut self, key: &[u8]) -> u64 {
        let watched = self.watched.entry(key.into()).or_default();
        watched.watchers += 1;
        watched.arrivals
    }

    /// Removes a watcher of `key`.
    pub(crate) fn unwatch(&mut self, key: &[u8]) {
        let watched = self.watched.get_mut(key).expect("the key has this watcher");
        watched.watchers -= 1;
        if watched.watchers == 0 {
            self.watched.remove(key);
        }
    }

    /// Number of arrivals under a key since it has had watchers.
    pub(crate) fn count(&self, key: &[u8]) -> u64 {
        self.watched.get(key).map_or(0, |watched| watched.arrivals)
    }

    /// Returns true if no key is watched.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.watched.is_empty()
    }

    /// Notes that the store takes in `value` for `record`, or removes the record.
    #[inline]
    pub fn note(&mut self, record: &[u8], value: Option<&[u8]>) {
        if self.watched.is_empty() {
            return;
        }
        let subject = Subject::of(record);
        let is_arrival = value.is_some_and(|value| Subject::arrival(record, value).is_some());
        // The consumers of a group also stop waiting when the group is gone.
        let may_end_group = matches!(subject.aspect, Aspect::Ttl | Aspect::RangeTombstone)
            || matches!(subject.stream_part(), Some(StreamPart::Group(_)));
        let is_taken = value.is_none() || subject.stream_part() == Some(StreamPart::Delivery);
        let is_news = is_arrival || may_end_group;
        if !is_news && !is_taken {
            return;
        }
        let Some(watched) = self.watched.get_mut(subject.key) else { return };
        watched.arrivals += u64::from(is_arrival);
        if watched.fresh.replace(is_news || watched.fresh == Some(true)).is_none() {
            self.fresh.push(subject.key.into());
        }
    }

    /// Takes the next key that has changed since it was taken last. Also returns true if it has had
    /// arrivals or may have lost a group, and false if others have only taken from it.
    #[inline]
    pub fn take(&mut self) -> Option<(Box<[u8]>, bool)> {
        let key = self.fresh.pop()?;
        let fresh = self.watched.get_mut(&key).and_then(|watched| watched.fresh.take());
        Some((key, fresh == Some(true)))
    }
}
