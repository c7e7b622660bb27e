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
    /// The *config version*: the number of alterations of the table's config that the writer knew.
    /// It tells every node which conflict policy applies to this write, even if the table is
    /// altered before the write arrives. A TTL update keeps the config version of its value.
    pub config_version: u8,
    /// True if the write is a *resolution*: it replaces siblings by the choice of the conflict
    /// policy. If all siblings of a key are resolutions, the policy is not applied to them again
    /// (rule "Siblings").
    pub is_resolution: bool,
    /// The owner of the record (rule "Hidden owners"), or `None` if that is the origin of the dot.
    /// For example, a leader that executes a request of node B writes a record that B owns.
    pub owner: Option<Incarnation>,
    /// In a TTL update, the write that created the value (rule "Expiry and clocks"). A delete that
    /// leaves no tombstone also names the write that created the deleted value, so that nodes can
    /// recognise a concurrent TTL update of that value, and delete the update too.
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
    /// In an op, an expiry time without a value has a special meaning: the op *reclaims* the
    /// versions that it replaces. A receiver frees those versions, unless it knows that their TTL
    /// was extended (rule "Expired collections").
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

    /// Returns true if this version would win against `other` under the policy `last_writer_wins`
    /// (rule "Last writer wins"). The higher timestamp wins, and the origin breaks ties. But if the
    /// table's config was altered between the two writes, the write under the later config always
    /// wins, so that all nodes agree on the order.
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

/// Returns the hash that a version adds to its table's *fingerprint*, the checksum by which nodes
/// compare their live values. The hash is computed from the dot, key, value and expiry, and is the
/// same on every node. `None` for a tombstone.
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

/// The sort key that orders versions from the oldest to the newest. It compares the writes that
/// created the values first, so a TTL update does not make an old value count as new. The version's
/// own timestamp and dot only decide between TTL updates of one value.
///
/// When a collection expires, the elements that were written before a certain time expire with it.
/// That test uses the same order, so the newest sibling of an element is the last to expire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Recency(pub OriginalWrite, pub Timestamp, pub Dot);

/// One version of a record, with its own copy of the value. [`EntryRef`] is the borrowed form.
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
    /// Makes a TTL update: changes the expiry time of the key's value. The update loses against
    /// every write that replaced the value, and does not bring the value back after a concurrent
    /// delete (rule "Expiry and clocks").
    UpdateTtl {
        /// The value to store, which is normally the current value of the key.
        ///
        /// Two callers pass a new value, so that their write counts as no newer than the old value:
        /// the clean-up of the records of a node that has gone down, and a transaction that commits
        /// after its collection has expired.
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
    /// Deletes only the key's values that belong to `owner`. For example, two client leases have
    /// each added `ada` to a *bag*, a table with several values for each key. If one lease deletes
    /// its `ada`, that of the other lease stays. Peers get an ordinary delete, which names only the
    /// dots of `owner`'s values.
    DeleteOwned {
        /// The owner whose values are deleted.
        owner: Incarnation,
    },
    /// Deletes the key's current value, but loses against every write that has overwritten that
    /// value, even an earlier write that has not arrived yet. Like a TTL update, the delete counts
    /// as only as new as the value that it deletes (rule "Last writer wins").
    WeakDelete,
    /// Frees a record of an expired collection, without deleting it for good. A node that has
    /// concurrently extended the collection's TTL keeps the record, and a sync restores it
    /// (rule "Expired collections").
    ///
    /// If the record is a TTL record with several concurrent versions, this change deletes the
    /// versions that have lost, and keeps the one that is in effect. A later reclaim frees that
    /// version.
    ///
    /// For a string key, this change is a plain delete. A string needs no restoring, because a
    /// concurrent TTL update contains the value. Unlike [`Change::Delete`], the change lets such a
    /// TTL update survive.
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
