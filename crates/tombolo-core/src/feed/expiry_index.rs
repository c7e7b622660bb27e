//! An index of the values that expire soon, so that the feed can publish each expiry on time.
//!
//! Suppose that `k` expires at second 10. Readers stop seeing `k` at once, but the *sweep*, the
//! background scan for expired values, removes it only seconds later (rule "Expiry and clocks"). A
//! client that waits for the `expired` notification should not wait for the sweep. To *publish* an
//! expiry is to append it to the feed.
//!
//! So this index lists the expiries of the next minute in order. A walk over the table refills the
//! index. If the index is full, the latest expiries are left out, and the sweep publishes any
//! expiry that the index has missed.
//!
//! The fields of a hash can have their own TTLs. Redis sends one notification for all fields that
//! expire together. The store builds that notification, which is called an *announcement*. So the
//! index also lists expiring fields by the key of their hash.

use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use crate::timeouts::{EXPIRY_LOOKAHEAD, EXPIRY_REFILL_MARGIN};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The memory limit of the index, in bytes.
const MAX_INDEX_BYTES: usize = 16 << 20;

const ITEM_OVERHEAD: usize = 64;

type ExpiryItem = (Millis, Box<[u8]>);

/// The records of a table that expire soon, ordered by expiry time.
#[derive(Debug)]
pub struct ExpiryIndex {
    /// The expiries that are not in the feed yet. The value is true for a hash field that is
    /// already *announced*: the keyspace notification for its expiry is in the feed.
    waiting: BTreeMap<ExpiryItem, bool>,
    /// The hash fields in `waiting` for whose expiry no keyspace notification was published yet,
    /// each under the key of its hash.
    fields: BTreeSet<(Box<[u8]>, ExpiryItem)>,
    /// The latest time for which [`ExpiryIndex::announce_fields`] has looked for expired fields. If
    /// the clock goes back before this time, some fields need their notification again.
    announced_until: Millis,
    /// Returns the key of the hash, if a record is a hash field.
    hash_of: fn(&[u8]) -> Option<&[u8]>,
    /// The expiries that are in the feed already, but whose values are still stored. This set keeps
    /// them from being published again when the values are removed.
    published: BTreeSet<ExpiryItem>,
    bytes: usize,
    /// The earliest expiry that was left out of the index, because it was too far away or the index
    /// was full. The index is refilled when this time comes near.
    left_out: Option<Millis>,
    /// The position at which the scan of the table continues that refills the index. `None` unless
    /// such a scan is under way.
    walk: Option<WalkCursor>,
}

impl ExpiryIndex {
    /// Creates an empty index for a store of the type `S`. Calls of [`ExpiryIndex::refill`] then
    /// fill it from the store.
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

    /// Adds a value of `key` that expires at the time `at`, if `at` is within [`EXPIRY_LOOKAHEAD`]
    /// and the index has space.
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

    /// Makes sure that no keyspace notification is built for the hash field `item`. The field's
    /// expiry is still published to the feed as an ordinary change.
    pub fn unlist_field(&mut self, item: &ExpiryItem) {
        if let Some(hash) = (self.hash_of)(&item.1)
            && self.fields.remove(&(hash.into(), item.clone()))
        {
            self.bytes -= ITEM_OVERHEAD + hash.len() + item.1.len();
        }
    }

    /// Records that the expiry of `key` at the time `at` is in the feed, so that it is not
    /// published again. Returns `Some(true)` for a hash field whose keyspace notification was
    /// published earlier, and `None` if the index had no such unpublished expiry.
    pub fn mark_published(&mut self, at: Millis, key: &[u8]) -> Option<bool> {
        let (item, is_announced) = self.waiting.remove_entry(&(at, key.into()))?;
        self.unlist_field(&item);
        self.published.insert(item);
        Some(is_announced)
    }

    /// Returns true if the expiry of `key` at the time `at` was published.
    pub fn was_published(&self, at: Millis, key: &[u8]) -> bool {
        !self.published.is_empty() && self.published.contains(&(at, key.into()))
    }

    /// Returns true if the index has a hash field whose expiry will need a keyspace notification.
    pub fn has_fields(&self) -> bool {
        !self.fields.is_empty()
    }

    /// If the next expiry is that of a hash field, and is due at `now`, returns the key of the
    /// hash.
    pub fn next_hash(&self, now: Millis) -> Option<Box<[u8]>> {
        let ((at, record), _) = self.waiting.first_key_value()?;
        (self.hash_of)(record).filter(|_| *at <= now).map(Box::from)
    }

    /// Lets `announce` build one keyspace notification for all fields of `hash` that have expired
    /// by `now`, and returns that notification. `announce` gets the record keys of the fields, and
    /// gets each field only once. If it returns `Some`, the fields are marked as announced.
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

    /// Handles a clock that was set back to `now`. Some hash fields whose expiry notification was
    /// already published are then visible again. This lists them in `fields` again, so that they
    /// get another notification when they expire.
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

    /// Removes the expiry of a value that is gone. Returns true if the expiry was published.
    pub fn remove(&mut self, at: Millis, key: &[u8]) -> bool {
        let item = (at, key.into());
        let was_published = self.published.remove(&item);
        if was_published || self.waiting.remove(&item).is_some() {
            self.bytes -= ITEM_OVERHEAD + key.len();
            self.unlist_field(&item);
        }
        was_published
    }

    /// The earliest expiry that was not published.
    pub fn next(&self) -> Option<Millis> {
        self.waiting.first_key_value().map(|((at, _), _)| *at)
    }

    /// Takes the next value whose visibility has changed by `now`: it has expired, or is visible
    /// again because the clock was set back. Returns its expiry time and key. The flag is true for
    /// a hash field whose keyspace notification was published earlier.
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

    /// Does at most one step of the scan that adds the table's upcoming expiries to the index. A
    /// new scan begins when an expiry that was left out comes near. Returns true if more steps
    /// follow.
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

    /// A client may have cached the field while the clock was set back, so the client needs a
    /// second notification when the field expires again.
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
