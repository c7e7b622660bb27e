//! Events: the values and tombstones that a key holds.

use crate::clock::Dot;
use crate::id::{Incarnation, mix};
use crate::time::{Millis, Stamp};
use alloc::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Properties of a write that travel with it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Mark {
    /// The epoch of the table's declaration when it was written. The rules of that epoch judge the
    /// event on every node, whenever it arrives there.
    pub epoch: u8,
    /// True if it is the outcome of a conflict. Siblings that are all outcomes are not resolved
    /// again (rule 8).
    pub outcome: bool,
    /// The process that the record belongs to (rule 10), if that is not the origin of its dot: the
    /// leader writes for the process that asked.
    pub owner: Option<Incarnation>,
    /// The write that made the value, in a renewal (rule 9). In a table without tombstones a delete
    /// has it, too: that of the value which it removed.
    pub original: Option<Original>,
}

/// The write that made a value. Another process may have given out the same stamp.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Original {
    /// Its stamp.
    pub stamp: Stamp,
    /// The origin of its dot.
    pub origin: Incarnation,
}

/// One event of a key, borrowed: a value, or a delete that must be remembered (rule 7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryRef<'a> {
    /// Id of the write.
    pub dot: Dot,
    /// Its place among concurrent writes.
    pub stamp: Stamp,
    /// Epoch and owner of the write, and true for an outcome.
    pub mark: Mark,
    /// From when on it counts as deleted, by each node's own clock (rule 9).
    pub expires: Option<Millis>,
    /// The value; none in a tombstone.
    pub value: Option<&'a [u8]>,
}

impl EntryRef<'_> {
    /// The process that the record belongs to (rule 10).
    pub fn owner(&self) -> Incarnation {
        self.mark.owner.unwrap_or(self.dot.origin)
    }

    /// Returns true if a reader sees it at `now`.
    pub fn is_visible(&self, now: Millis) -> bool {
        self.value.is_some() && self.expires.is_none_or(|at| now < at)
    }

    /// The order of rule 7: the higher stamp wins, the origin decides between equal stamps. What
    /// was written after an alteration comes after what was not, so that the order and the rules
    /// of the epochs agree on every node.
    pub fn wins_over(&self, other: &EntryRef<'_>) -> bool {
        self.rank() > other.rank()
    }

    /// The write that made the value: this one, unless it is a renewal.
    pub fn original(&self) -> Original {
        self.mark.original.unwrap_or(Original { stamp: self.stamp, origin: self.dot.origin })
    }

    /// The rank of the event among those of its key.
    pub fn rank(&self) -> Rank {
        Rank(self.mark.epoch, self.original(), self.stamp, self.dot)
    }

    /// A copy that owns its value.
    pub fn to_entry(&self) -> Entry {
        Entry {
            dot: self.dot,
            stamp: self.stamp,
            mark: self.mark,
            expires: self.expires,
            value: self.value.map(Arc::from),
        }
    }
}

/// Returns the share of an entry in the fingerprint of its table: a hash of its dot, key, value and
/// expiry, the same on every node. `None` for a tombstone.
#[inline]
pub fn fingerprint_of(key: &[u8], entry: &EntryRef<'_>) -> Option<u64> {
    let value = entry.value?;
    // The time is inverted, so that an expiry at time 0 differs from no expiry.
    let expires = entry.expires.map_or(0, |at| mix(!at.0));
    // The inner `mix` keeps dots of similar origins and numbers from having the same hash.
    let dot = mix(entry.dot.origin.0 ^ mix(entry.dot.seq));
    Some(xxh3_64_with_seed(value, xxh3_64_with_seed(key, dot ^ expires)))
}

/// Rank of an event among those of its key: by epoch, then by the write that made its value. Stamp
/// and dot decide between renewals of one value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Rank(pub u8, pub Original, pub Stamp, pub Dot);

/// One event of a key, owned. See [`EntryRef`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Id of the write.
    pub dot: Dot,
    /// Its place among concurrent writes.
    pub stamp: Stamp,
    /// Epoch and owner of the write, and true for an outcome.
    pub mark: Mark,
    /// From when on it counts as deleted.
    pub expires: Option<Millis>,
    /// The value; none in a tombstone.
    pub value: Option<Arc<[u8]>>,
}

impl Entry {
    /// The entry, borrowed.
    pub fn as_ref(&self) -> EntryRef<'_> {
        EntryRef {
            dot: self.dot,
            stamp: self.stamp,
            mark: self.mark,
            expires: self.expires,
            value: self.value.as_deref(),
        }
    }
}

/// A change that a local caller makes to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change<'a> {
    /// The key holds `value` from now on, until `expires` if that is given.
    Put {
        /// The new value.
        value: &'a [u8],
        /// The time from which the value counts as deleted.
        expires: Option<Millis>,
        /// The process that the record is to belong to; this one if none is given.
        owner: Option<Incarnation>,
    },
    /// The key keeps its value with another expiry. A renewal ranks below every write
    /// that replaced the value, and does not bring it back after a delete (rule 9).
    Renew {
        /// The value that the key shows.
        value: &'a [u8],
        /// The new time from which the value counts as deleted.
        expires: Option<Millis>,
        /// The process that the record belongs to.
        owner: Incarnation,
    },
    /// The key holds nothing from now on.
    Delete,
}

impl<'a> Change<'a> {
    /// The value that the key holds after the change.
    pub fn value(self) -> Option<&'a [u8]> {
        match self {
            Change::Put { value, .. } | Change::Renew { value, .. } => Some(value),
            Change::Delete => None,
        }
    }
}
