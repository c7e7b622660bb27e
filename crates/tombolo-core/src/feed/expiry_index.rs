//! The values that expire soon, so that the feed can tell each at its time.
//!
//! A sweep removes a value seconds after its expiry (rule 9). This index has the expiries of the
//! next minute, and a walk over the table refills it. An expiry that does not fit is told by the
//! sweep. The fields of a hash are also listed by their hash, because one announcement stands for
//! all of them that are due.

use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use crate::timeouts::{EXPIRY_LOOKAHEAD, EXPIRY_REFILL_MARGIN};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// Memory limit of the index, and the memory of an item beside its key, in bytes.
const MAX_INDEX_BYTES: usize = 16 << 20;

const ITEM_OVERHEAD: usize = 64;

type ExpiryItem = (Millis, Box<[u8]>);

/// The keys of a table by the expiries of their values.
#[derive(Debug)]
pub struct ExpiryIndex {
    /// The values that were not told as expired. True for a field whose expiry was announced.
    waiting: BTreeMap<ExpiryItem, bool>,
    /// The waiting fields for which no announcement was tried, each after the key of its hash.
    fields: BTreeSet<(Box<[u8]>, ExpiryItem)>,
    /// The time up to which fields may have been announced.
    announced_until: Millis,
    /// Returns the key of the hash whose field a record holds.
    hash_of: fn(&[u8]) -> Option<&[u8]>,
    /// The values that were told as expired, and that no sweep has removed yet.
    published: BTreeSet<ExpiryItem>,
    bytes: usize,
    /// The earliest expiry that was left out.
    left_out: Option<Millis>,
    /// Start of the next step of the walk, while one is under way.
    walk: Option<WalkCursor>,
}

impl ExpiryIndex {
    /// Creates an index that the first walk over a store of the type `S` will fill.
    pub fn new<S: Store>() -> ExpiryIndex {
        ExpiryIndex {
            waiting: BTreeMap::new(),
            fields: BTreeSet::new(),
            announced_until: Millis(0),
            hash_of: |record| S::is_field(record).then(|| S::key_of(record)),
            published: BTreeSet::new(),
            bytes: 0,
            left_out: None,
            walk: Some(WalkCursor::START),
        }
    }

    /// Notes that a value of `key` expires `at` a time.
    pub fn insert(&mut self, at: Millis, key: &[u8], now: Millis) {
        if at > now.plus(EXPIRY_LOOKAHEAD) || self.left_out.is_some_and(|first| first <= at) {
            return self.leave_out(at);
        }
        let item = (at, key.into());
        if !self.published.contains(&item) && !self.waiting.contains_key(&item) {
            self.bytes += ITEM_OVERHEAD + key.len();
            self.add_waiting(item);
        }
        while self.bytes > MAX_INDEX_BYTES
            && let Some((last, _)) = self.waiting.pop_last()
        {
            self.bytes -= ITEM_OVERHEAD + last.1.len();
            self.unlist_field(&last);
            self.leave_out(last.0);
        }
    }

    fn add_waiting(&mut self, item: ExpiryItem) {
        if let Some(hash) = (self.hash_of)(&item.1) {
            self.bytes += ITEM_OVERHEAD + hash.len() + item.1.len();
            self.fields.insert((hash.into(), item.clone()));
        }
        self.waiting.insert(item, false);
    }

    /// Keeps the expiry of a field from being announced. It is still told.
    pub fn unlist_field(&mut self, item: &ExpiryItem) {
        if let Some(hash) = (self.hash_of)(&item.1)
            && self.fields.remove(&(hash.into(), item.clone()))
        {
            self.bytes -= ITEM_OVERHEAD + hash.len() + item.1.len();
        }
    }

    /// Keeps an expiry that was inserted from being told, also by the sweep. Returns `None` unless
    /// it was still to be told, and then true if it was announced.
    pub fn mark_published(&mut self, at: Millis, key: &[u8]) -> Option<bool> {
        let (item, is_announced) = self.waiting.remove_entry(&(at, key.into()))?;
        self.unlist_field(&item);
        self.published.insert(item);
        Some(is_announced)
    }

    /// Returns true if the expiry of a value of `key` at this time was told.
    pub fn was_published(&self, at: Millis, key: &[u8]) -> bool {
        !self.published.is_empty() && self.published.contains(&(at, key.into()))
    }

    /// Returns true if a field waits for its announcement.
    pub fn has_fields(&self) -> bool {
        !self.fields.is_empty()
    }

    /// The hash of the next value to be told, if that is a field which has expired by `now`.
    pub fn next_hash(&self, now: Millis) -> Option<Box<[u8]>> {
        let ((at, record), _) = self.waiting.first_key_value()?;
        (self.hash_of)(record).filter(|_| *at <= now).map(Box::from)
    }

    /// Passes the records of the fields of `hash` that have expired by `now` to `announce`, each
    /// only once. They count as announced if that returns an announcement.
    pub fn announce_fields<A>(
        &mut self,
        hash: &[u8],
        now: Millis,
        announce: impl FnOnce(&[&[u8]]) -> Option<A>,
    ) -> Option<A> {
        if !self.has_fields() || self.next()? > now {
            return None;
        }
        let from = |at| (Box::from(hash), (at, Box::default()));
        let due = self.fields.range(from(Millis(0))..from(now.plus(1)));
        let due: Vec<ExpiryItem> = due.map(|(_, item)| item.clone()).collect();
        let records: Vec<&[u8]> = due.iter().map(|(_, record)| &**record).collect();
        let announcement = if due.is_empty() { None } else { announce(&records) };
        for item in due {
            self.unlist_field(&item);
            self.waiting.insert(item, announcement.is_some());
        }
        self.announced_until = self.announced_until.max(now);
        announcement
    }

    /// Lists the announced fields again that are back, because the time was set back to `now`.
    fn relist_fields(&mut self, now: Millis) {
        let after = |at: Millis| (at.plus(1), Box::default());
        let back = after(now)..after(core::mem::replace(&mut self.announced_until, now));
        let announced = self.waiting.range(back).filter(|(_, is_announced)| **is_announced);
        let items: Vec<ExpiryItem> = announced.map(|(item, _)| item.clone()).collect();
        items.into_iter().for_each(|item| self.add_waiting(item));
    }

    fn leave_out(&mut self, at: Millis) {
        self.left_out = Some(self.left_out.map_or(at, |first| first.min(at)));
    }

    /// Notes that a value is gone. Returns true if its expiry was told.
    pub fn remove(&mut self, at: Millis, key: &[u8]) -> bool {
        let item = (at, key.into());
        let was_published = self.published.remove(&item);
        if was_published || self.waiting.remove(&item).is_some() {
            self.bytes -= ITEM_OVERHEAD + key.len();
            self.unlist_field(&item);
        }
        was_published
    }

    /// The earliest expiry that was not told.
    pub fn next(&self) -> Option<Millis> {
        self.waiting.first_key_value().map(|((at, _), _)| *at)
    }

    /// Takes a key whose value has expired by `now`, or is back because the time was set back.
    /// Returns the deadline and the key, and true if the expiry was announced.
    pub fn take_turned(&mut self, now: Millis) -> Option<(ExpiryItem, bool)> {
        if self.next().is_some_and(|at| at <= now) {
            let (item, is_announced) = self.waiting.pop_first()?;
            self.unlist_field(&item);
            self.published.insert(item.clone());
            return Some((item, is_announced));
        }
        self.published.last().filter(|(at, _)| *at > now)?;
        let item = self.published.pop_last()?;
        self.add_waiting(item.clone());
        Some((item, false))
    }

    /// Adds what the index lacks at `now`, with at most one step of the walk. Returns true if more
    /// steps follow.
    pub fn refill(&mut self, store: &impl Store, now: Millis) -> bool {
        if now < self.announced_until {
            self.relist_fields(now);
        }
        if self.walk.is_none() && self.bytes < MAX_INDEX_BYTES / 2 {
            let is_near =
                self.left_out.take_if(|first| *first <= now.plus(EXPIRY_REFILL_MARGIN)).is_some();
            self.walk = is_near.then_some(WalkCursor::START);
        }
        let Some(from) = self.walk.take() else { return false };
        self.walk = store.walk(&from, &mut |key, entry| {
            if let Some(at) = entry.expires.filter(|at| entry.value.is_some() && *at > now) {
                self.insert(at, key, now);
            }
        });
        self.walk.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BTreeStore;

    /// A client may have cached the field while it was back.
    #[test]
    fn a_field_is_announced_again_if_the_time_goes_back_before_it_is_published() {
        let mut all = ExpiryIndex { hash_of: |it| it.get(..1), ..ExpiryIndex::new::<BTreeStore>() };
        all.insert(Millis(10), b"ha", Millis(0));
        all.insert(Millis(20), b"hb", Millis(0));
        for (earliest, announced) in [(0, Some(2)), (20, None), (19, Some(1))] {
            all.refill(&BTreeStore::default(), Millis(earliest));
            assert_eq!(all.announce_fields(b"h", Millis(20), |due| Some(due.len())), announced);
        }
        all.remove(Millis(10), b"ha");
        all.remove(Millis(20), b"hb");
        assert_eq!(all.bytes, 0);
    }
}
