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

/// A replicated map from keys of type `K` to values of type `V`. Open it with
/// [`Node::open`](crate::Node::open).
///
/// Every node has a full copy of the table. Reads such as [`Table::get`] use the local copy, and do
/// not wait. Writes such as [`Table::insert`] return a [`Write`], which you await.
///
/// Cloning is cheap, and all clones refer to the same table. You can ignore the type parameter `S`,
/// which marks handles that read [inside a transaction](Transaction::read).
///
/// # Types that can be stored
///
/// Values are stored as [MessagePack](https://msgpack.org), with their field names. So you can use
/// any type that serde can write as JSON and read back, including tagged and untagged enums,
/// flattened and skipped fields, and `serde_json::Value`. Maps may have keys of any type.
/// [`Compact`](crate::Compact) saves memory by leaving out the field names, but then the fields can
/// never change.
///
/// A write fails with [`WriteError::Encode`] if a key or value would not read back as it was
/// written. For example, in an untagged enum with the variants `Short(u8)` and `Long(u64)`, the
/// value `Long(1)` would read back as `Short(1)`. To find such values, every write decodes its own
/// bytes once. Strings, byte vectors and integers skip this check.
///
/// The check compares only what serde serializes. It does not notice the loss of a field with
/// `#[serde(skip)]`, a reordered list, or a mix-up of two untagged variants with the same content
/// type, such as `Name(String)` and `Title(String)`. `serde_json::value::RawValue` cannot be
/// stored.
///
/// Keys are encoded like values, except in [sorted](crate::Definition::sorted) tables, where the
/// bytes must sort in the same order as the keys. The key type of a sorted table must always write
/// all its fields in a fixed order. It cannot be flattened or tagged, or contain hash sets or hash
/// maps.
///
/// **Never change the key type of a table.** Lookups would not find the old keys, and iterating
/// over a sorted table would return errors for them. You may add variants at the end of an enum.
/// For any other change, including a renamed field or a wider number, copy the records to a new
/// table.
///
/// # Versions of an application
///
/// Old and new versions of your application can share a table during a rolling upgrade, if each can
/// read what the other writes. Change the value type as follows, and deploy each step to all nodes
/// before you start the next.
///
/// | change | steps |
/// |---|---|
/// | add a field | give it `#[serde(default)]`, or make it an `Option` |
/// | move a field | none |
/// | remove a field | 1. give it `#[serde(default)]`; 2. remove it |
/// | rename `a` to `b` | 1. give it `#[serde(alias = "b")]`; 2. rename it, with the alias `a` |
/// | add a variant, or widen a number | 1. change the type; 2. begin to write the new values |
///
/// Keep an alias as long as any record has the old field name.
///
/// If an old version rewrites a value, it drops the fields that it does not know. Reading a value
/// that does not fit the type returns a [`DecodeError`](crate::DecodeError) with its key, never a
/// wrong value. Such a value stays in the table, and [`Table::take`], [`Table::update`] and
/// transactions that read it fail.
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

    /// Returns a handle to the same table whose writes wait for the nodes given by `ack`, for at
    /// most `timeout`. To change this for one write, use [`Write::ack`] and [`Write::timeout`].
    #[must_use]
    pub fn with_ack(&self, ack: Ack, timeout: Duration) -> Table<K, V> {
        Table { ack, timeout, ..self.clone() }
    }

    /// Returns the underlying table of bytes.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn raw(&self) -> &RawTable {
        &self.raw
    }

    /// Makes the next read of a strict table linearizable, as in `table.latest().await?.get(key)`.
    ///
    /// Waits until this node has every write that was acknowledged before the call. This costs a
    /// round trip to a majority of the voters. For a table that is not strict, the call returns at
    /// once, and reads may still be stale.
    ///
    /// # Errors
    ///
    /// [`WriteError::NoMajority`] if no majority is reached within the write timeout, or another
    /// error that a write can return.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn latest(&self) -> Result<&Self, WriteError> {
        self.raw.barrier(self.timeout).await.map(|()| self)
    }

    /// Pauses the table on this node until the returned guard is dropped, so that you can read a
    /// copy that does not change.
    ///
    /// Local writes wait in order until the last guard is dropped, and writes from other nodes are
    /// applied after that. A local write that times out during the pause changes nothing, and fails
    /// with [`WriteError::Paused`].
    pub fn pause(&self) -> PauseGuard {
        self.raw.pause()
    }

    /// Checks that this node's copy is at most `bound` out of date: it has every write that was
    /// made more than `bound` ago. A node that is down counts too, because it may still accept
    /// writes on the other side of a network partition. So the check fails once a node has been
    /// down for longer than `bound`.
    ///
    /// The check briefly takes the locks of the node and the table, so do not call it for every
    /// read.
    ///
    /// # Errors
    ///
    /// [`Stale`] if the copy may be older than `bound`.
    pub fn fresh_within(&self, bound: Duration) -> Result<(), Stale> {
        self.raw.fresh_within(bound)
    }

    /// Creates a [`Lease`]. The records that you [write with the lease](Write::lease) disappear on
    /// all nodes when the lease ends.
    ///
    /// The lease renews itself while you keep it. `term` is how long it lasts without a renewal,
    /// and is clamped to between 100 ms and one year. Choose a term several seconds longer than the
    /// [`node_timeout`](crate::NodeBuilder::node_timeout), so that the lease survives a failover.
    ///
    /// # Errors
    ///
    /// [`WriteError::Invalid`] if the table does not have
    /// [`OwnerDown::Hide`](crate::OwnerDown::Hide), or any other error of a write.
    pub fn lease(&self, term: Duration) -> Write<'static, Lease> {
        self.call("lease").write_alone(move |raw, mut options| async move {
            options.refuse_lease()?;
            options.in_turn(&raw, || Ok(())).await?;
            Lease::take(raw, term, options.ack, options.timeout).await
        })
    }

    /// Waits for acknowledgements of an earlier write. Use [`Write::ack`] on the result to choose
    /// the nodes to wait for. You get the receipt from the write's [`Acked`](crate::Acked), or from
    /// its [`WriteError::Timeout`].
    ///
    /// # Errors
    ///
    /// [`WriteError::Timeout`] if the acknowledgements do not arrive in time. The write continues
    /// to replicate.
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
