//! Tables of Rust types.

mod atomic;
mod bag;
mod batch;
mod cleaning;
mod conflicts;
mod ordered;
mod pending;
mod prefix;
mod read;
mod target;
mod transaction;
mod walk;
mod write;

pub use bag::Bag;
pub use batch::Batch;
pub use pending::Write;
pub(crate) use pending::{Call, Options};
pub use prefix::BeginsWith;
pub use read::Ref;
pub use transaction::Transaction;
pub(crate) use transaction::{Readable, Source};

use crate::codec::Codec;
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, Receipt};
use crate::table::RawTable;
use crate::table::freshness::Stale;
use crate::table::lease::Lease;
use crate::table::pause::PauseGuard;
use std::marker::PhantomData;
use std::time::Duration;

/// A replicated table from `K` to `V`: `kind=set`, or `kind=ordered_set` for ranges.
/// [`Node::open`](crate::Node::open) opens it. Cloning is cheap, and all clones are the same table.
/// `S` is the source of its reads: this node's copy, or a [transaction](Transaction::read).
///
/// # Types that can be stored
///
/// Values are stored as [MessagePack](https://msgpack.org) with the names of their fields. So every
/// type works that serde can write as JSON and read again: tagged and untagged enums, flattened and
/// skipped fields, `serde_json::Value`. Maps may have keys of any type.
///
/// A write rejects a key or value that would not read back as it was written, with
/// [`WriteError::Encode`]. For example, in an untagged enum with the variants `Short(u8)` and
/// `Long(u64)`, the value `Long(1)` would read back as `Short(1)`. To find such values, every write
/// decodes its own bytes once. Strings, byte vectors and integers need no check and skip this cost.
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
/// The check sees only what a value shows to serde. It does not notice the loss of a field with
/// `#[serde(skip)]`, a reordered list, or a mix-up of two untagged variants with the same content
/// type, such as `Name(String)` and `Title(String)`. `serde_json::value::RawValue` cannot be
/// stored.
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
/// stays in the table: [`Table::take`], [`Table::update`] and transactions that read it fail.
pub struct Table<K, V, S = ()> {
    source: S,
    raw: RawTable,
    codec: Codec,
    ack: Ack,
    timeout: Duration,
    // The function type makes the table `Send` and `Sync` regardless of `K` and `V`.
    types: PhantomData<fn() -> (K, V)>,
}

debug_as!(Table<K, V, S>, table, name: table.raw.name(), len: table.raw.len());

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Table { raw: self.raw.clone(), codec: self.codec.clone(), ..*self }
    }
}

impl<K, V> Readable for Table<K, V> {
    type Within<'t> = Table<K, V, Transaction<'t>>;

    fn within<'t>(&self, source: Transaction<'t>) -> Self::Within<'t> {
        let Table { raw, codec, ack, timeout, types, .. } = self.clone();
        Table { source, raw, codec, ack, timeout, types }
    }
}

impl<K, V> Table<K, V> {
    pub(crate) fn new(raw: RawTable, ack: Ack, timeout: Duration) -> Table<K, V> {
        let codec = raw.codec();
        Table { source: (), raw, codec, ack, timeout, types: PhantomData }
    }

    /// Returns the same table with other defaults: its writes wait for `ack`, for at most
    /// `timeout`. [`Write::ack`] and [`Write::timeout`] change that for one write.
    #[must_use]
    pub fn with_ack(&self, ack: Ack, timeout: Duration) -> Table<K, V> {
        Table { ack, timeout, ..self.clone() }
    }

    /// Returns the underlying table of bytes.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn raw(&self) -> &RawTable {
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

    /// Pauses the table on this node: writes wait in their order until the last guard is dropped,
    /// and those of other nodes arrive after that. A write whose own timeout ends before changes
    /// nothing and fails with [`WriteError::Paused`].
    pub fn pause(&self) -> PauseGuard {
        self.raw.pause()
    }

    /// Checks that this node has every write that is older than `bound`. It takes the locks of node
    /// and table for a moment, so it is not for every read.
    ///
    /// # Errors
    ///
    /// [`Stale`] if this node's copy may be older than `bound`.
    pub fn fresh_within(&self, bound: Duration) -> Result<(), Stale> {
        self.raw.fresh_within(bound)
    }

    /// Takes a lease for `term`, or at least 100 ms. The records that are written
    /// [with it](Write::lease) vanish on all nodes when it ends.
    ///
    /// # Errors
    ///
    /// [`WriteError::Invalid`] unless the table has [`OwnerDown::Hide`](crate::OwnerDown::Hide),
    /// and those of a write.
    pub fn lease(&self, term: Duration) -> Write<'static, Lease> {
        self.call("lease").write_alone(move |raw, mut options| async move {
            options.refuse_lease()?;
            options.in_turn(&raw, || Ok(())).await?;
            Lease::take(raw, term, options.ack, options.timeout).await
        })
    }

    /// Waits until an earlier write is acknowledged as [`Write::ack`] requires. The receipt comes
    /// from its [`Acked`](crate::Acked), or from its [`WriteError::Timeout`].
    ///
    /// # Errors
    ///
    /// [`WriteError::Timeout`]. The write goes on replicating.
    pub fn acknowledged(&self, receipt: Receipt) -> Write<'static> {
        self.call("acknowledged").write_alone(move |raw, it| async move {
            it.refuse_lease()?;
            Ok(raw.acknowledged(receipt, it.ack, it.timeout).await?)
        })
    }

    #[inline]
    fn call(&self, name: &'static str) -> Call<'_> {
        Call(&self.raw, name, Options::new(self.ack, self.timeout))
    }
}
