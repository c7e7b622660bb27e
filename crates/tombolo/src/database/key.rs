//! The code that the handles of a database's data types share.
//!
//! A handle such as `Map` or `List` is a [`KeyHandle`] plus Rust types. A method of the handle
//! encodes its arguments as an [`Edit`], and the `KeyHandle` turns that edit into a [`Write`]. For
//! example, `counter.add(5)` becomes `Edit::Add(5)`, and the [`Output`] function [`number`] decodes
//! the new count from the result.

use crate::codec::{self, DecodeError, EncodeError};
use crate::timeouts::NO_MAJORITY_RETRY_DELAY;
use crate::typed::{Source, Write, WriteCall, WriteOptions};
use serde::de::DeserializeOwned;
use std::ops::{Bound, Range, RangeBounds};
use std::time::Duration;
use tokio::time::Instant;
use tombolo_data::{
    AtomicOp, AtomicResult, CollectionType, Edit, Element, Elements, Expect, Expiry, Order,
    StringValue,
};
use tombolo_io::timer::{sleep, timeout};
use tombolo_node::WriteError::{self, Lost};
use tombolo_node::encoding::error::KeyForm;
use tombolo_node::encoding::error::decode_error;
use tombolo_node::{Ack, RawTable, ReadError};

/// A key of a database, with the options of its writes.
#[derive(Clone, Debug)]
pub(super) struct KeyHandle {
    pub(super) raw: RawTable,
    pub(super) key: Vec<u8>,
    pub(super) ack: Ack,
    pub(super) timeout: Duration,
}

/// Returns the ranks in `bounds` that are below `len`.
pub(super) fn ranks(bounds: impl RangeBounds<usize>, len: usize) -> Range<usize> {
    let start = match bounds.start_bound() {
        Bound::Unbounded => 0,
        Bound::Included(rank) => *rank,
        Bound::Excluded(rank) => rank.saturating_add(1),
    };
    let end = match bounds.end_bound() {
        Bound::Unbounded => len,
        Bound::Included(rank) => rank.saturating_add(1).min(len),
        Bound::Excluded(rank) => len.min(*rank),
    };
    start.min(end)..end
}

/// Converts the result of an operation to the output of its [`Write`].
pub(super) type Output<T> = fn(&KeyHandle, AtomicResult) -> Result<T, WriteError>;

/// Decodes the number that an operation has returned. No result counts as the default, such as 0.
pub(super) fn number<T: DeserializeOwned + Default>(
    target: &KeyHandle,
    result: AtomicResult,
) -> Result<T, WriteError> {
    let (AtomicResult::Done(result) | AtomicResult::Unmet(result)) = result;
    Ok(result.map(|digits| target.decode(&digits)).transpose()?.unwrap_or_default())
}

/// Returns true if an operation has returned 1.
pub(super) fn flag(target: &KeyHandle, result: AtomicResult) -> Result<bool, WriteError> {
    Ok(number::<u8>(target, result)? == 1)
}

/// Returns true if the condition of an operation was met.
pub(super) fn is_done(_: &KeyHandle, result: AtomicResult) -> Result<bool, WriteError> {
    Ok(matches!(result, AtomicResult::Done(_)))
}

/// Applies `expiry` to the key that `op` writes. Returns `op`, followed by a second operation if
/// `op` cannot set an expiry itself.
pub(super) fn expiring(mut op: AtomicOp, expiry: Expiry) -> Vec<AtomicOp> {
    let key = match &mut op.edit {
        Edit::Put { expiry: own, .. } | Edit::Expire(own) => {
            *own = expiry;
            None
        }
        Edit::Delete => None,
        _ if matches!(expiry, Expiry::Default | Expiry::Keep) => None,
        Edit::MoveTo(other) => Some(other.to_vec()),
        _ => Some(op.key.clone()),
    };
    [op].into_iter().chain(key.map(|key| AtomicOp::new(key, Edit::Expire(expiry)))).collect()
}

impl KeyHandle {
    /// Reads the elements of the key's collection from `source`.
    pub(super) fn members(
        &self,
        source: &impl Source,
        of: CollectionType,
    ) -> Result<Elements, ReadError> {
        let found = source.read_with(&self.raw, |at| at.elements(&self.key, of));
        found.or(Err(ReadError::OtherType))
    }

    /// Reads and decodes the key's string from `source`.
    pub(super) fn string<T: DeserializeOwned>(
        &self,
        source: &impl Source,
    ) -> Result<Option<T>, ReadError> {
        let decode = |text: Option<StringValue<'_>>| text.map(|text| self.decode(text.bytes()));
        let found = source.read_with(&self.raw, |at| at.string(&self.key, decode));
        Ok(found.or(Err(ReadError::OtherType))?.transpose()?)
    }

    pub(super) fn call(&self, name: &'static str) -> WriteCall<'_> {
        WriteCall(&self.raw, name, WriteOptions::new(self.ack, self.timeout))
    }

    /// Returns an unconditional write. It is applied on this node if the database is `eventual`,
    /// and otherwise on the leader.
    pub(super) fn edit<T: 'static>(
        &self,
        call: &'static str,
        edit: Result<Edit, EncodeError>,
        output: Output<T>,
    ) -> Write<'static, T> {
        self.edit_if(call, (Order::Table, Expect::Anything), edit, output)
    }

    /// Returns a write that is applied only if the key meets `expect`. `order` says where it is
    /// executed.
    pub(super) fn edit_if<T: 'static>(
        &self,
        call: &'static str,
        (order, expect): (Order, Expect),
        edit: Result<Edit, EncodeError>,
        output: Output<T>,
    ) -> Write<'static, T> {
        let op = edit.map(|edit| AtomicOp { expect, ..self.op(edit) });
        self.write(call, op, output, move |target, ops, options| async move {
            output(&target, options.operate(&target.raw, &ops, order).await?.1.ok_or(Lost)?)
        })
    }

    /// Returns the write of `op`. If the write is awaited, `run` executes it. If it is added to a
    /// transaction, the transaction applies `op`, and `output` converts the result.
    pub(super) fn write<T: 'static, F>(
        &self,
        call: &'static str,
        op: Result<AtomicOp, EncodeError>,
        output: Output<T>,
        run: impl FnOnce(KeyHandle, Vec<AtomicOp>, WriteOptions) -> F + Send + 'static,
    ) -> Write<'static, T>
    where
        F: Future<Output = Result<T, WriteError>> + Send,
    {
        self.call(call).write(
            (self.clone(), op),
            |(target, op), it| async move { run(target, expiring(op?, it.expiry), it).await },
            move |(target, op), options, within| {
                let result = within.apply(&target.raw, &expiring(op?, options.expiry), options)?;
                output(&target, result.ok_or(Lost)?)
            },
        )
    }

    pub(super) fn clear(&self, call: &'static str) -> Write<'static, bool> {
        self.edit_if(call, (Order::Table, Expect::Present), Ok(Edit::Delete), is_done)
    }

    pub(super) fn touch(&self, ttl: Option<Duration>) -> Write<'static, bool> {
        let expire = Ok(Edit::Expire(Expiry::Default));
        let touch = self.edit_if("touch", (Order::Table, Expect::Present), expire, is_done);
        touch.expiring(ttl.map_or(Expiry::Default, Expiry::In))
    }

    pub(super) fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, DecodeError> {
        let key = (&self.key[..], KeyForm::Plain);
        codec::decode_plain(bytes).map_err(|cause| decode_error(self.raw.name(), key, bytes, cause))
    }

    /// Decodes members of a sorted set.
    pub(super) fn scored<'m, T: DeserializeOwned>(
        &self,
        members: impl Iterator<Item = Element<'m>>,
    ) -> Result<Vec<(T, f64)>, DecodeError> {
        members.map(|member| Ok((self.decode(member.name())?, member.score()))).collect()
    }

    pub(super) fn op(&self, edit: Edit) -> AtomicOp {
        AtomicOp::new(&self.key[..], edit)
    }

    /// Repeats `attempt` until it returns a value, for at most `limit`. This is the loop of a
    /// blocking call such as `BLPOP`.
    ///
    /// Between attempts, the call waits for the key to change, in the wait queue `queue` if there
    /// is one. `is_here` returns true if this node's copy already has a value to take. The call
    /// then retries after a short delay, because no further change may come.
    pub(super) async fn wait<T, F>(
        &self,
        limit: Duration,
        queue: Option<&[u8]>,
        is_here: impl Fn() -> bool,
        attempt: impl Fn() -> F,
    ) -> Result<Option<T>, WriteError>
    where
        F: Future<Output = Result<Option<T>, WriteError>>,
    {
        let begun = Instant::now();
        // Start watching first, so that an element that arrives during an attempt is not missed.
        let mut watch = self.raw.watch_keys([&self.key[..]]).in_queue(queue);
        loop {
            match attempt().await {
                Ok(None) => {}
                Err(WriteError::NoMajority(_)) if begun.elapsed() < limit => {
                    sleep(NO_MAJORITY_RETRY_DELAY).await;
                    continue;
                }
                ended => return ended,
            }
            let left = limit.saturating_sub(begun.elapsed());
            // The timeout covers only the wait. If an attempt were cancelled, it could move an
            // element without returning it.
            if left.is_zero() || timeout(left, watch.next_attempt(is_here())).await.is_err() {
                return Ok(None);
            }
        }
    }
}

/// Returns the edit that replaces the key's value by a string.
pub(super) fn put(value: Box<[u8]>) -> Edit {
    Edit::Put { value, expiry: Expiry::Default }
}

/// Defines a handle of one key, with the methods that all types have.
macro_rules! handle {
    ($(#[$doc:meta])* $name:ident <$($of:ident),*>) => {
        $(#[$doc])*
        ///
        /// You can ignore the type parameter `S`, which marks handles that read [inside a
        /// transaction](crate::Transaction::read).
        pub struct $name<$($of,)* S = ()> {
            pub(super) target: super::key::KeyHandle,
            source: S,
            types: std::marker::PhantomData<fn() -> ($($of,)*)>,
        }

        tombolo_node::debug_as!(
            $name<$($of,)* S>, it, key: it.target.key.escape_ascii().to_string()
        );

        impl<$($of),*> Clone for $name<$($of),*> {
            fn clone(&self) -> Self {
                Self::new(self.target.clone())
            }
        }

        impl<$($of),*> crate::typed::Readable for $name<$($of),*> {
            type Within<'t> = $name<$($of,)* crate::Transaction<'t>>;

            fn within<'t>(&self, source: crate::Transaction<'t>) -> Self::Within<'t> {
                $name { target: self.target.clone(), source, types: self.types }
            }
        }

        impl<$($of,)* S: Source> $name<$($of,)* S> {
            /// Returns the key's remaining TTL. Returns `None` if the key does not exist, or does
            /// not expire.
            #[doc(alias = "ttl")]
            pub fn remaining(&self) -> Option<std::time::Duration> {
                self.source.remaining(&self.target.raw, &self.target.key)
            }
        }

        /// Operations on the entire key.
        impl<$($of),*> $name<$($of),*> {
            pub(super) fn new(target: super::key::KeyHandle) -> Self {
                $name { target, source: (), types: std::marker::PhantomData }
            }

            /// Sets the key's TTL, like `EXPIRE`, or removes the TTL with `None`. Returns false if
            /// the key does not exist.
            #[doc(alias = "expire", alias = "persist")]
            pub fn touch(
                &self,
                ttl: impl Into<Option<std::time::Duration>>,
            ) -> Write<'static, bool> {
                self.target.touch(ttl.into())
            }

            /// Deletes the key, whatever its data type. Returns false if the key did not exist.
            /// Elements that other nodes add concurrently survive.
            pub fn clear(&self) -> Write<'static, bool> {
                self.target.clear("clear")
            }
        }
    };
}
pub(super) use handle;
