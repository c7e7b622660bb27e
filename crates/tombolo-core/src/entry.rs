//! Versions: the values and tombstones that are stored for a record, and their order.
//!
//! A record usually has one version. If nodes A and B write `x` concurrently, `x` has two versions
//! after the merge, until the conflict policy decides. Each version has the [`Dot`] of its write,
//! an HLC timestamp, an optional expiry, and a [`WriteMeta`].
//!
//! A *TTL update*, such as `EXPIRE x 60`, is a new version with the old value. It must not beat a
//! concurrent `SET x`, although its timestamp may be later. So it names the [`OriginalWrite`] that
//! created the value, and is ordered by that write (see [`Recency`]).

use crate::causality::Dot;
use crate::id::{Incarnation, mix};
use crate::time::{Millis, Timestamp};
use alloc::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Largest size of a record's key and value together, in bytes.
pub const MAX_RECORD: usize = 64 << 20;

/// The metadata of a write, which is stored and replicated with it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct WriteMeta {
    /// The table's config version at the time of the write. Every node applies the conflict policy
    /// of that config to the write, whenever the write arrives. A TTL update keeps the config
    /// version of its value.
    pub config_version: u8,
    /// True if the write resolves a conflict. If all siblings of a key are resolutions, the
    /// conflict policy is not applied to them again (rule "Siblings").
    pub is_resolution: bool,
    /// The owner of the record (rule "Hidden owners"), or `None` if that is the origin of the dot.
    /// For example, a leader that executes a request of node B writes a record that B owns.
    pub owner: Option<Incarnation>,
    /// In a TTL update, the write that created the value (rule "Expiry and clocks"). In a table
    /// without tombstones, a delete also names the write that created the deleted value.
    pub original: Option<OriginalWrite>,
}

/// Identifies the write that created a value. It includes the origin, because two processes can
/// issue the same timestamp.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OriginalWrite {
    /// The timestamp of the write.
    pub timestamp: Timestamp,
    /// The process that made the write.
    pub origin: Incarnation,
}

/// A borrowed version of a record: a value, or a tombstone (rule "Last writer wins").
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryRef<'a> {
    /// Id of the write.
    pub dot: Dot,
    /// The HLC timestamp, which orders concurrent writes.
    pub timestamp: Timestamp,
    /// The config version, owner and other metadata of the write.
    pub meta: WriteMeta,
    /// The expiry time of the value, in cluster time (rule "Expiry and clocks").
    ///
    /// An op with an expiry but no value is a *reclaim*: it frees the expired versions that it
    /// replaces, without deleting them on nodes that have extended their TTL
    /// (rule "Expired collections").
    pub expires: Option<Millis>,
    /// The value; none in a tombstone.
    pub value: Option<&'a [u8]>,
}

impl EntryRef<'_> {
    /// The process that the record belongs to (rule "Hidden owners").
    #[inline]
    pub fn owner(&self) -> Incarnation {
        self.meta.owner.unwrap_or(self.dot.origin)
    }

    /// Returns true if the entry has a value that has not expired at `now`.
    #[inline]
    pub fn is_visible(&self, now: Millis) -> bool {
        self.value.is_some() && self.expires.is_none_or(|at| now < at)
    }

    /// Returns true if this version ranks above `other` (rule "Last writer wins"). The higher
    /// timestamp wins, and the origin breaks ties. But a write that was made under a later config
    /// always ranks higher, so that all nodes agree on the order across an alteration.
    pub fn wins_over(&self, other: &EntryRef<'_>) -> bool {
        self.rank() > other.rank()
    }

    /// Returns the write that created the value. That is this version itself, unless it is a TTL
    /// update.
    #[inline]
    pub fn original(&self) -> OriginalWrite {
        self.meta
            .original
            .unwrap_or(OriginalWrite { timestamp: self.timestamp, origin: self.dot.origin })
    }

    /// Returns the sort key that decides which version survives under `last_writer_wins`
    /// (rule "Last writer wins").
    pub fn rank(&self) -> Rank {
        Rank(self.meta.config_version, self.recency())
    }

    /// Returns the sort key that orders siblings from the oldest to the newest (rule "Siblings").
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

/// Returns the hash that a version adds to its table's fingerprint. It covers the dot, key, value
/// and expiry, and is the same on every node. `None` for a tombstone.
#[inline]
pub fn fingerprint_of(key: &[u8], entry: &EntryRef<'_>) -> Option<u64> {
    let value = entry.value?;
    // The time is inverted, so that an expiry at time 0 differs from no expiry.
    let expires = entry.expires.map_or(0, |at| mix(!at.0));
    // The inner `mix` keeps dots of similar origins and numbers from having the same hash.
    let dot = mix(entry.dot.origin.0 ^ mix(entry.dot.seq));
    Some(xxh3_64_with_seed(value, xxh3_64_with_seed(key, dot ^ expires)))
}

/// The order of versions under `last_writer_wins`: by config version, then by [`Recency`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Rank(pub u8, pub Recency);

/// The order of versions in time: first by the write that created the value. The timestamp and the
/// dot only decide between TTL updates of one value.
///
/// The same order decides which elements expire with their collection, so the newest sibling of an
/// element is the last to expire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Recency(pub OriginalWrite, pub Timestamp, pub Dot);

/// One version of a key, owned. See [`EntryRef`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Id of the write.
    pub dot: Dot,
    /// The HLC timestamp, which orders concurrent writes.
    pub timestamp: Timestamp,
    /// The config version, owner and other metadata of the write.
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
    /// Gives the key's value another expiry. The update ranks below every write that replaced the
    /// value, and does not bring the value back after a concurrent delete
    /// (rule "Expiry and clocks").
    UpdateTtl {
        /// The current value of the key. Only two callers pass another value: the clean-up after a
        /// node has gone down, and a commit that finishes after its collection has expired.
        value: &'a [u8],
        /// The new expiry time of the value.
        expires: Option<Millis>,
        /// The process that the record belongs to.
        owner: Incarnation,
        /// The write that created the value. `None` means the original write of the key's newest
        /// version.
        original: Option<OriginalWrite>,
    },
    /// Deletes the key.
    Delete,
    /// Deletes only the key's values that belong to `owner`. For example, if two leases have added
    /// `ada` to a bag, the copy of the other lease stays. Peers get an ordinary delete that names
    /// fewer dots.
    DeleteOwned {
        /// The owner whose values are deleted.
        owner: Incarnation,
    },
    /// Deletes the key, but loses against every write that replaced the value, even an earlier one
    /// that has not arrived yet. It ranks like a TTL update (rule "Last writer wins").
    WeakDelete,
    /// Frees a record of an expired collection, without deleting it for good. A node that has
    /// concurrently extended the collection's TTL keeps the record, and a sync restores it
    /// (rule "Expired collections").
    ///
    /// If the record is a TTL record with siblings, this deletes the losing siblings, and leaves
    /// the winner for a later reclaim.
    ///
    /// A string is simply deleted, because a concurrent TTL update carries the value with it.
    /// Unlike [`Change::Delete`], the reclaim does not cancel such an update.
    Reclaim {
        /// The time at which the collection expired.
        deadline: Millis,
    },
}

impl<'a> Change<'a> {
    /// The value that the key has after the change.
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
