//! A key of a database, as the handles of the types use it.

use crate::codec::{DecodeError, plain};
use crate::model::coding::KeyForm;
use crate::model::error::{ReadError, WriteError};
use crate::model::receipt::Ack;
use crate::table::RawTable;
use serde::de::DeserializeOwned;
use std::ops::{Bound, Range, RangeBounds};
use std::time::Duration;
use tokio::time::Instant;
use tombolo_data::{
    AtomicOp, AtomicResult, CollectionType, Edit, Expect, Expiry, Member, Members, Order, Text,
};
use tombolo_platform::timer::{sleep, timeout};

/// Pause between two attempts of a wait that finds no majority.
const PAUSE: Duration = Duration::from_millis(50);

/// A key of a database, with the options of its writes.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) raw: RawTable,
    pub(super) key: Vec<u8>,
    pub(super) ack: Ack,
    pub(super) timeout: Duration,
    /// The time to live that a write gives the key if it has none.
    pub(super) ttl: Option<Duration>,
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

impl Place {
    /// Returns the members that readers see now.
    pub(super) fn members(&self, of: CollectionType) -> Result<Members, ReadError> {
        self.raw.look(|at| at.members(&self.key, of)).or(Err(ReadError::OtherType))
    }

    /// Returns the string that readers see now.
    pub(super) fn string<T: DeserializeOwned>(&self) -> Result<Option<T>, ReadError> {
        let decode = |text: Option<Text<'_>>| text.map(|text| self.decode(text.bytes()));
        let found = self.raw.look(|at| at.string(&self.key, decode));
        Ok(found.or(Err(ReadError::OtherType))?.transpose()?)
    }

    pub(super) fn remaining(&self) -> Option<Duration> {
        let expires = self.raw.look(|at| at.value(&self.key, |value| value.expires()))?;
        Some(self.raw.time_until(expires))
    }

    pub(super) fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, DecodeError> {
        let key = (&self.key[..], KeyForm::Plain);
        plain::decode(bytes).map_err(|cause| DecodeError::new(self.raw.name(), key, bytes, cause))
    }

    /// Decodes members of a sorted set.
    pub(super) fn scored<'m, T: DeserializeOwned>(
        &self,
        members: impl Iterator<Item = Member<'m>>,
    ) -> Result<Vec<(T, f64)>, DecodeError> {
        members.map(|member| Ok((self.decode(member.name())?, member.score()))).collect()
    }

    pub(super) fn op(&self, edit: Edit) -> AtomicOp {
        AtomicOp::new(&self.key[..], edit)
    }

    /// Returns the operation that gives the key the handle's time to live, if that has one.
    pub(super) fn expiring(&self) -> Option<AtomicOp> {
        Some(self.op(Edit::Expire(Expiry::KeepOr(self.ttl?))))
    }

    /// Executes operations together, and waits for acknowledgements. Returns the first result.
    pub(super) async fn apply(
        &self,
        order: Order,
        ops: &[AtomicOp],
    ) -> Result<AtomicResult, WriteError> {
        let (_, results) = self.raw.operate(ops, order, self.ack, self.timeout).await?;
        results.into_iter().next().ok_or(WriteError::Lost)
    }

    /// Makes a change of a counter or a collection, and returns its result.
    pub(super) async fn edit<T: DeserializeOwned>(&self, edit: Edit) -> Result<T, WriteError> {
        Ok(self.decode(&self.change(edit).await?.unwrap_or_default())?)
    }

    async fn change(&self, edit: Edit) -> Result<Option<Box<[u8]>>, WriteError> {
        let ops: Vec<AtomicOp> = [self.op(edit)].into_iter().chain(self.expiring()).collect();
        let (AtomicResult::Done(result) | AtomicResult::Unmet(result)) =
            self.apply(Order::Table, &ops).await?;
        Ok(result)
    }

    /// Makes a change whose result is 1 or 0.
    pub(super) async fn flag(&self, edit: Edit) -> Result<bool, WriteError> {
        let result = self.change(edit).await?;
        Ok(result.as_deref() == Some(b"1"))
    }

    /// Makes a change if the key is as expected. Returns false if it is not.
    pub(super) async fn edit_if(
        &self,
        order: Order,
        expect: Expect,
        edit: Edit,
    ) -> Result<bool, WriteError> {
        let result = self.apply(order, &[AtomicOp { expect, ..self.op(edit) }]).await?;
        Ok(matches!(result, AtomicResult::Done(_)))
    }

    /// Repeats `attempt` for at most `limit`, until it finds something. It waits in the
    /// [line](crate::raw::KeyWatch::in_line) `line`. `is_here` says if this node has that.
    pub(super) async fn wait<T, F>(
        &self,
        limit: Duration,
        line: Option<&[u8]>,
        is_here: impl Fn() -> bool,
        attempt: impl Fn() -> F,
    ) -> Result<Option<T>, WriteError>
    where
        F: Future<Output = Result<Option<T>, WriteError>>,
    {
        let begun = Instant::now();
        // Watched first, so that no element is missed that comes during an attempt.
        let mut watch = self.raw.watch_keys([&self.key[..]]).in_line(line);
        loop {
            match attempt().await {
                Ok(None) => {}
                Err(WriteError::NoMajority(_)) if begun.elapsed() < limit => {
                    sleep(PAUSE).await;
                    continue;
                }
                ended => return ended,
            }
            let left = limit.saturating_sub(begun.elapsed());
            // Only the wait has a limit: a move that was cut short would not name its element.
            if left.is_zero() || timeout(left, watch.next_attempt(is_here())).await.is_err() {
                return Ok(None);
            }
        }
    }

    pub(super) async fn expire(&self, expiry: Expiry) -> Result<bool, WriteError> {
        self.edit_if(Order::Table, Expect::Present, Edit::Expire(expiry)).await
    }

    pub(super) async fn clear(&self) -> Result<bool, WriteError> {
        self.edit_if(Order::Table, Expect::Present, Edit::Delete).await
    }

    /// Returns the change that writes a string in place of the key's value and expiry.
    pub(super) fn put(&self, value: Box<[u8]>) -> Edit {
        Edit::Put { value, expiry: self.ttl.map_or(Expiry::Default, Expiry::In) }
    }
}

/// Defines a handle of one key, with the methods that all types have.
macro_rules! handle {
    ($(#[$doc:meta])* $name:ident $(<$($of:ident),+>)?) => {
        $(#[$doc])*
        pub struct $name $(<$($of),+>)? {
            pub(super) place: super::place::Place,
            types: std::marker::PhantomData<fn() -> ($($($of,)+)?)>,
        }

        crate::model::debug_as!(
            $name $(<$($of),+>)?, it, key: it.place.key.escape_ascii().to_string()
        );

        impl $(<$($of),+>)? Clone for $name $(<$($of),+>)? {
            fn clone(&self) -> Self {
                Self::new(self.place.clone())
            }
        }

        /// The key as a whole.
        impl $(<$($of),+>)? $name $(<$($of),+>)? {
            pub(super) fn new(place: super::place::Place) -> Self {
                $name { place, types: std::marker::PhantomData }
            }

            /// Returns a handle whose writes give the key this time to live, in the same step,
            /// unless it has an expiry already. A write of the whole value begins the time anew.
            #[must_use]
            pub fn with_ttl(mut self, ttl: std::time::Duration) -> Self {
                self.place.ttl = Some(ttl);
                self
            }

            /// Returns the time until the key expires. `None` if it holds nothing, or does not
            /// expire.
            #[doc(alias = "ttl")]
            pub fn remaining(&self) -> Option<std::time::Duration> {
                self.place.remaining()
            }

            /// Makes the key expire after `ttl`. Returns false if it holds nothing.
            ///
            /// # Cancel safety
            ///
            /// A dropped call makes its write as a whole, or not at all.
            #[doc(alias = "expire")]
            pub async fn touch(&self, ttl: std::time::Duration) -> Result<bool, crate::WriteError> {
                self.place.expire(tombolo_data::Expiry::In(ttl)).await
            }

            /// Removes the expiry of the key. Returns false if it holds nothing.
            ///
            /// # Cancel safety
            ///
            /// A dropped call makes its write as a whole, or not at all.
            pub async fn persist(&self) -> Result<bool, crate::WriteError> {
                self.place.expire(tombolo_data::Expiry::Default).await
            }

            /// Removes the key, whatever it holds. Returns false if it held nothing. Concurrent
            /// additions by other nodes survive.
            ///
            /// # Cancel safety
            ///
            /// A dropped call makes its write as a whole, or not at all.
            pub async fn clear(&self) -> Result<bool, crate::WriteError> {
                self.place.clear().await
            }
        }
    };
}

pub(super) use handle;
