//! Events: the values and tombstones that a key holds.

use crate::causality::Dot;
use crate::id::{Incarnation, mix};
use crate::time::{Millis, Timestamp};
use alloc::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Largest size of a record's key and value together, in bytes.
pub const MAX_RECORD: usize = 64 << 20;

/// Properties of a write that travel with it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct WriteMeta {
    /// The epoch of the table's declaration at the time of the write. The rules of that epoch apply
    /// to the event on every node, whenever the event arrives there. A renewal keeps the epoch of
    /// its value.
    pub config_version: u8,
    /// True if the write is the outcome of a conflict. Siblings that are all outcomes are not
    /// resolved again (rule 8).
    pub is_resolution: bool,
    /// The process that the record belongs to (rule 10), if that is not the origin of its dot: the
    /// leader writes for the process that asked.
    pub owner: Option<Incarnation>,
    /// In a renewal, the write that created the value (rule 9). In a table without tombstones, a
    /// delete also names the write that created the deleted value.
    pub original: Option<OriginalWrite>,
}

/// The write that created a value. The stamp alone is not unique, because another process may have
/// issued the same one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OriginalWrite {
    /// The stamp of the write.
    pub timestamp: Timestamp,
    /// The process that made the write.
    pub origin: Incarnation,
}

/// One event of a key, borrowed: a value, or a delete that must be remembered (rule 7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryRef<'a> {
    /// Id of the write.
    pub dot: Dot,
    /// Hybrid logical clock stamp, which orders concurrent writes.
    pub timestamp: Timestamp,
    /// Properties of the write: epoch, owner, original, and the outcome flag.
    pub meta: WriteMeta,
    /// Expiry time of the value, in cluster time (rule 9). An op without a value that has one
    /// reclaims what it replaces (rule 18).
    pub expires: Option<Millis>,
    /// The value; none in a tombstone.
    pub value: Option<&'a [u8]>,
}

impl EntryRef<'_> {
    /// The process that the record belongs to (rule 10).
    #[inline]
    pub fn owner(&self) -> Incarnation {
        self.meta.owner.unwrap_or(self.dot.origin)
    }

    /// Returns true if the entry has a value that has not expired at `now`.
    #[inline]
    pub fn is_visible(&self, now: Millis) -> bool {
        self.value.is_some() && self.expires.is_none_or(|at| now < at)
    }

    /// Returns true if this event ranks above `other` (rule 7). The higher stamp wins, and the
    /// origin breaks ties. An event of a later epoch always ranks higher, so that the order agrees
    /// with the rules of the epochs on every node.
    pub fn wins_over(&self, other: &EntryRef<'_>) -> bool {
        self.rank() > other.rank()
    }

    /// The write that created the value: this event itself, unless the event is a renewal.
    #[inline]
    pub fn original(&self) -> OriginalWrite {
        self.meta
            .original
            .unwrap_or(OriginalWrite { timestamp: self.timestamp, origin: self.dot.origin })
    }

    /// The rank of the event among those of its key, where one removes the others (rule 7).
    pub fn rank(&self) -> Rank {
        Rank(self.meta.config_version, self.recency())
    }

    /// The place of the event among those that stay side by side (rule 8).
    pub fn recency(&self) -> Recency {
        Recency(self.original(), self.timestamp, self.dot)
    }

    /// A copy of the entry that owns its value.
    pub fn to_entry(&self) -> Entry {
        Entry {
            dot: self.dot,
            timestamp: self.timestamp,
            meta: self.meta,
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

/// Rank of an event among those of its key: by epoch, then by recency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Rank(pub u8, pub Recency);

/// Order of events in time: by the write that made the value. Stamp and dot decide between renewals
/// of one value. An expiry covers members in this order, so the newest sibling is the last to go.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Recency(pub OriginalWrite, pub Timestamp, pub Dot);

/// One event of a key, owned. See [`EntryRef`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Id of the write.
    pub dot: Dot,
    /// Hybrid logical clock stamp, which orders concurrent writes.
    pub timestamp: Timestamp,
    /// Properties of the write: epoch, owner, original, and the outcome flag.
    pub meta: WriteMeta,
    /// Expiry time of the value.
    pub expires: Option<Millis>,
    /// The value; none in a tombstone.
    pub value: Option<Arc<[u8]>>,
}

impl Entry {
    /// The entry, borrowed.
    pub fn as_ref(&self) -> EntryRef<'_> {
        EntryRef {
            dot: self.dot,
            timestamp: self.timestamp,
            meta: self.meta,
            expires: self.expires,
            value: self.value.as_deref(),
        }
    }
}

/// A change that a local caller makes to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change<'a> {
    /// Sets the key to `value`, with an optional expiry.
    Put {
        /// The new value.
        value: &'a [u8],
        /// Expiry time of the value.
        expires: Option<Millis>,
        /// The owner of the record; `None` means this process.
        owner: Option<Incarnation>,
    },
    /// The key keeps its value with another expiry. A renewal ranks below every write
    /// that replaced the value, and does not bring it back after a delete (rule 9).
    UpdateTtl {
        /// The value that the key shows. Only a clean-up after a node gives another one, or a
        /// commit after the deadline of a collection.
        value: &'a [u8],
        /// The new expiry time of the value.
        expires: Option<Millis>,
        /// The process that the record belongs to.
        owner: Incarnation,
        /// The write that made the value. `None` stands for the newest one of the key.
        original: Option<OriginalWrite>,
    },
    /// Deletes the key.
    Delete,
    /// Deletes only the values of the key that belong to `owner`. In a bag, the copies that other
    /// owners have of the object stay. Peers get an ordinary delete that names fewer dots.
    DeleteOwned {
        /// The owner whose values are deleted.
        owner: Incarnation,
    },
    /// Deletes the key, and ranks like a renewal: below every write that replaced the value, also
    /// one that has not arrived yet (rule 7).
    WeakDelete,
    /// Frees a record of a collection that has expired. A node that has kept the collection alive
    /// keeps the record, and gives it back (rule 18). Of concurrent lifetimes it deletes those that
    /// have lost, and leaves the winner for a later reclaim.
    ///
    /// The renewal of a string carries its value. So a string is simply deleted, but without
    /// overtaking a concurrent renewal.
    Reclaim {
        /// The time at which the collection expired.
        deadline: Millis,
    },
}

impl<'a> Change<'a> {
    /// The value that the key holds after the change.
    #[inline]
    pub fn value(self) -> Option<&'a [u8]> {
        match self {
            Change::Put { value, .. } | Change::UpdateTtl { value, .. } => Some(value),
            Change::Delete
            | Change::DeleteOwned { .. }
            | Change::WeakDelete
            | Change::Reclaim { .. } => None,
        }
    }
}
