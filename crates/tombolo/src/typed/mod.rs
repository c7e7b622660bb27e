//! [`Table`] and [`Bag`], the tables whose keys and values are Rust types.
//!
//! A typed handle is a [`RawTable`] of bytes, plus a [`Codec`] and the default options of its
//! writes. This file has the handle itself, its leases and its conflicts. The other methods are in
//! `read`, `write` and `transaction`. All writing methods return a [`Write`], which `pending`
//! explains.

mod bag;
mod pending;
mod read;
mod transaction;
mod write;

pub use bag::Bag;
pub use pending::Write;
pub(crate) use pending::{WriteCall, WriteOptions};
pub use read::{BeginsWith, Ref};
pub use transaction::Transaction;
pub(crate) use transaction::{Readable, Source};
pub use write::Batch;

use crate::codec::{Codec, DecodeError, EncodesAs};
use crate::lease::Lease;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;
use std::time::Duration;
use tombolo_data::Expiry;
use tombolo_node::conflict::ResolveError;
use tombolo_node::{
    Ack, Acked, Choice, PauseGuard, RawTable, Receipt, Stale, WriteError, debug_as,
};
use tombolo_status::Conflict;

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
/// that does not fit the type returns a [`DecodeError`] with its key, never a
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
        let codec = Codec::of(&raw);
        Table { source: (), raw, codec, ack, timeout, types: PhantomData }
    }

    /// Returns a handle to the same table whose writes wait for the nodes given by `ack`, for at
    /// most `timeout`. To change this for one write, use [`Write::ack`] and [`Write::timeout`].
    #[must_use]
    pub fn with_ack(&self, ack: Ack, timeout: Duration) -> Table<K, V> {
        Table { ack, timeout, ..self.clone() }
    }

    /// Returns the underlying table of bytes.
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
        self.call("lease").write_standalone(move |raw, mut options| async move {
            options.refuse_lease()?;
            options.in_turn(&raw, || Ok(())).await?;
            Lease::take(raw, term, options.ack, options.timeout).await
        })
    }

    /// Waits for acknowledgements of an earlier write. Use [`Write::ack`] on the result to choose
    /// the nodes to wait for. You get the receipt from the write's [`Acked`], or from
    /// its [`WriteError::Timeout`].
    ///
    /// # Errors
    ///
    /// [`WriteError::Timeout`] if the acknowledgements do not arrive in time. The write continues
    /// to replicate.
    pub fn acknowledged(&self, receipt: Receipt) -> Write<'static> {
        self.call("acknowledged").write_standalone(move |raw, it| async move {
            it.refuse_lease()?;
            Ok(raw.acknowledged(receipt, it.ack, it.timeout).await?)
        })
    }

    #[inline]
    fn call(&self, name: &'static str) -> WriteCall<'_> {
        WriteCall(&self.raw, name, WriteOptions::new(self.ack, self.timeout))
    }
}

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// From now on, automatically removes the records that belong to a node that is down or has
    /// stopped. Call this once on every node.
    ///
    /// `belongs` gets the name of such a node, a key and its value, and returns true if the record
    /// belongs to that node. If each node writes its own records,
    /// [`OwnerDown::Hide`](crate::OwnerDown::Hide) is simpler, and also shows the records again
    /// when the node returns.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// // The key is the user, and the node that the user is connected to.
    /// let sessions = node.open::<tombolo::Table<(String, String), u32>>("sessions").await?;
    /// sessions.remove_when_down(|node, (_user, home), _| home == node);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The state of the nodes is checked every second. So the cleanup also covers records that
    /// arrive later or come from snapshots, and the last 64 nodes that stopped before this call.
    /// After this node restarts, it also removes the records that belonged to this node before the
    /// restart. If a node returns, the records that it wrote after it went down are kept.
    ///
    /// In a network partition, only the larger side removes records. If the sides have the same
    /// size, the side with the lowest node name counts as larger. The smaller side removes a node's
    /// records only once that node is known to have stopped or is forgotten, or once this side has
    /// been the larger one for ten seconds.
    ///
    /// The records that the larger side has removed do not come back when the partition heals. So
    /// each node should write its records again on [`NodeEvent::NodeUp`](crate::NodeEvent::NodeUp).
    pub fn remove_when_down(&self, belongs: impl Fn(&str, &K, &V) -> bool + Send + Sync + 'static) {
        let codec = self.codec.clone();
        tombolo_node::remove_orphans(self.raw(), move |nodes, key, value| {
            let record = codec.pair(key, value);
            record.is_ok_and(|(key, value)| nodes.iter().any(|node| belongs(node, &key, &value)))
        });
    }
}

/// Methods for conflicts, which arise when nodes concurrently write different values to one key.
///
/// The value that resolves a conflict inherits its expiry and its owner from the conflicting
/// values. If you set a TTL or a lease on such a [`Write`], it fails with
/// [`ResolveError::Options`].
impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns this node's conflict log for the table, oldest entry first. The log lists the values
    /// that merges have discarded, and the conflicts that the policy left unresolved.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.raw.conflicts()
    }

    /// Returns up to `limit` keys that have an unresolved conflict. Such a key keeps all its
    /// conflicting values until you write it, or call [`Table::resolve`]. The list ends early when
    /// the values of its keys add up to 16 MiB.
    pub fn unresolved(&self, limit: usize) -> Vec<Result<K, DecodeError>> {
        self.raw.unresolved(limit).iter().map(|it| self.codec.decode_key(&it.key)).collect()
    }

    /// Resolves a conflict by hand. `decide` gets the conflicting values of `key`, newest last, and
    /// returns the value that replaces them, or `None` to delete the key.
    ///
    /// The leader applies the result only if the key still has exactly these values, so only one of
    /// several concurrent calls succeeds. The new value gets the latest expiry among the old
    /// values.
    ///
    /// # Errors
    ///
    /// [`ResolveError::OtherSiblings`] if the key has changed meanwhile, or another
    /// [`ResolveError`].
    pub fn resolve<'a, Q>(
        &self,
        key: &Q,
        decide: impl FnOnce(Vec<V>) -> Option<V> + Send + 'a,
    ) -> Write<'a, Acked, ResolveError>
    where
        K: EncodesAs<Q>,
        V: 'a,
        Q: Serialize + ?Sized,
    {
        let key = self.codec.lookup_key::<K, _>(key);
        let codec = self.codec.clone();
        self.call("resolve").write_standalone(move |raw, options| async move {
            check(options)?;
            let key = key.map_err(WriteError::from)?;
            let siblings = raw.siblings(&key);
            let decided = || {
                let values = siblings.iter().flat_map(|it| &it.value);
                let values = values.map(|it| codec.decode_value(&key, it));
                let value = decide(values.collect::<Result<_, _>>()?);
                Ok::<_, WriteError>(value.map(|it| codec.value::<V, _>(&it)).transpose()?)
            };
            let value = decided()?;
            let choice = value.as_deref().map_or(Choice::Delete, Choice::Value);
            let seen: Vec<&str> = siblings.iter().map(|it| &*it.dot).collect();
            raw.resolve(&key, choice, Some(&seen), options.ack, options.timeout).await
        })
    }

    /// Reverses how a conflict was resolved, by writing back the newest value that the merge
    /// discarded. If the newest discarded write was a delete, the key is deleted again. Get
    /// `conflict` from [`Table::conflicts`].
    ///
    /// # Errors
    ///
    /// [`ResolveError`], for example if the key has been written since the merge.
    pub fn undo(&self, conflict: &Conflict) -> Write<'static, Acked, ResolveError> {
        let id = conflict.id.clone();
        self.call("undo").write_standalone(|raw, options| async move {
            check(options)?;
            raw.undo(&id, options.ack, options.timeout).await
        })
    }
}

fn check(options: WriteOptions) -> Result<(), ResolveError> {
    let is_plain =
        options.lease.is_none() && matches!(options.expiry, Expiry::Default | Expiry::Keep);
    is_plain.then_some(()).ok_or(ResolveError::Options)
}

/// Borrows the table of bytes of the crate `tombolo-node`, whose API any release may change.
impl<K, V> AsRef<RawTable> for Table<K, V> {
    fn as_ref(&self) -> &RawTable {
        &self.raw
    }
}
