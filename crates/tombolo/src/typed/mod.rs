//! Tables of Rust types.

mod atomic;
mod bag;
mod batch;
mod cleaning;
mod ordered;
mod pending;
mod prefix;
mod read;
mod record;
mod target;
mod transaction;
mod walk;
mod write;

pub use atomic::Compared;
pub use bag::Bag;
pub use batch::Batch;
pub use pending::{Insert, Write};
pub use prefix::BeginsWith;
pub use read::Ref;
pub use record::{Record, Records};
pub use transaction::Transaction;
pub use write::Replaced;

use crate::codec::Codec;
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Ack;
use crate::table::RawTable;
use crate::table::freshness::Stale;
use crate::table::pause::PauseGuard;
use pending::Options;
use std::marker::PhantomData;
use std::time::Duration;
use tombolo_status::Freshness;

/// A replicated table from `K` to `V`: `kind=set`, or `kind=ordered_set` for ranges.
/// Cloning a table is cheap, and all clones are the same table.
///
/// # Types that can be stored
///
/// Values are stored as [MessagePack](https://msgpack.org) with the names of their fields. So every
/// type works that serde can write as JSON and read again: tagged and untagged enums, flattened and
/// skipped fields, `serde_json::Value`. Maps may have keys of any type.
///
/// A write refuses a value that could not be decoded again. Known gaps of serde are always checked.
/// A full round trip is checked for the first record after the table was opened, and for every
/// record in debug builds.
///
/// Each record contains the names of its fields. [`Compact`](crate::Compact) leaves them out, but
/// then the fields cannot change.
///
/// Keys are encoded like values, except in ordered tables, where their bytes must sort like the
/// keys. Ordered keys have no field names: all fields are always present, in a fixed order, and
/// neither flattened nor tagged, and they contain no hash sets or hash maps.
///
/// **The type of the keys must not change.** Lookups would miss the old keys. In an ordered table,
/// a walk reports them as errors: each key ends with the types of its numbers and the names of
/// its fields and variants. New variants at the end of an enum are fine. For any other change, copy
/// the records to a new table.
///
/// Serde itself cannot tell the variants of an untagged enum apart if they look alike, such as a
/// `u128` beside a `String`. `serde_json::value::RawValue` cannot be stored.
///
/// # Versions of a program
///
/// Old and new versions can share a table during a rolling upgrade, if each can read what the other
/// writes. Finish each step on all nodes before the next begins.
///
/// | change | steps |
/// |---|---|
/// | add a field | give it `#[serde(default)]`, or make it an `Option` |
/// | move a field | none |
/// | remove a field | 1. give it `#[serde(default)]`; 2. remove it |
/// | rename `a` to `b` | 1. give it `#[serde(alias = "b")]`; 2. rename it, with the alias `a` |
/// | add a variant, or widen a number | 1. change the type; 2. begin to write the new values |
///
/// Keep an alias while records with the old name are left.
///
/// A program that rewrites a value drops the fields that it does not know. A value that does not
/// fit the type is a [`DecodeError`](crate::DecodeError) with its key, never another value. It
/// stays in the table: [`Table::take`], [`Table::update`] and transactions that read it fail, and
/// [`Table::dump`] leaves it out.
pub struct Table<K, V> {
    raw: RawTable,
    codec: Codec,
    ack: Ack,
    timeout: Duration,
    // The function type makes the table `Send` and `Sync` regardless of `K` and `V`.
    types: PhantomData<fn() -> (K, V)>,
}

debug_as!(Table<K, V>, table, name: table.raw.name(), len: table.raw.len());

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Table { raw: self.raw.clone(), codec: self.codec.clone(), ..*self }
    }
}

impl<K, V> Table<K, V> {
    pub(crate) fn new(raw: RawTable, ack: Ack, timeout: Duration) -> Table<K, V> {
        let codec = raw.codec();
        Table { raw, codec, ack, timeout, types: PhantomData }
    }

    /// Returns the same table with other defaults: its writes wait for `ack`, for at most
    /// `timeout`. [`Write::ack`] and [`Write::timeout`] change that for one write.
    #[must_use]
    pub fn with_ack(&self, ack: Ack, timeout: Duration) -> Table<K, V> {
        Table { ack, timeout, ..self.clone() }
    }

    /// Returns the underlying table of bytes.
    pub fn raw(&self) -> &RawTable {
        &self.raw
    }

    /// Waits until this node has every write that was acknowledged before the call, if the table is
    /// strict. A read that follows is then linearizable. It costs a round trip to a majority. Other
    /// tables return at once, and their reads stay local.
    ///
    /// # Errors
    ///
    /// [`WriteError::NoMajority`] after the timeout of writes, or another error of a write.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn latest(&self) -> Result<&Self, WriteError> {
        self.raw.barrier(self.timeout).await.map(|()| self)
    }

    /// Pauses the table on this node, as [`RawTable::pause`] does: writes wait in their order until
    /// the last guard is dropped. A write whose own timeout ends before that changes nothing and
    /// fails with [`WriteError::Paused`].
    pub fn pause(&self) -> PauseGuard {
        self.raw.pause()
    }

    /// As [`RawTable::freshness`].
    pub fn freshness(&self) -> Freshness {
        self.raw.freshness()
    }

    /// As [`RawTable::fresh_within`].
    ///
    /// # Errors
    ///
    /// [`Stale`] if this node's copy may be older than `bound`.
    pub fn fresh_within(&self, bound: Duration) -> Result<(), Stale> {
        self.raw.fresh_within(bound)
    }

    /// Returns the default options for writes to this table.
    fn options(&self) -> Options {
        Options::new(self.ack, self.timeout)
    }
}
