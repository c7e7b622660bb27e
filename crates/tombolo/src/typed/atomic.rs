//! Atomic operations on typed tables (rule 12).

use super::Table;
use super::{Insert, Write};
use crate::clock::now;
use crate::codec::{DecodeError, EncodesAs, is_value};
use crate::model::error::WriteError;
use crate::model::receipt::Acked;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::Refused;
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expect, Expiry, Order, Records as _};

/// Result of [`Table::compare_and_set`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Compared<V> {
    /// The key held the expected value, and now holds the new one.
    Set(Acked),
    /// The key holds the contained value instead of the expected one, and was not changed.
    Differs(Option<V>),
}

/// Atomic operations. The leader of the island executes them one after the other, whichever node
/// calls them. They cost a round trip to the leader, and the wait of a [`Table::insert`]. On the
/// leader itself they cost as much as an insert.
///
/// Within one island each operation is executed at most once, and no other atomic operation comes
/// between its read and its write. During a split both islands may execute theirs, and the join
/// merges the results like any concurrent writes. Plain writes ask the leader only in
/// an `ordered` table.
///
/// The operations wait as [`Table::with_ack`] says; the timeout limits the whole operation.
impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Writes a record if its key holds nothing. Returns false, and changes nothing, if the key
    /// holds a value. [`Insert::ttl`] gives the record an expiry in the same step.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; each variant says whether the operation was executed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let names = node.table::<String, u32>("names").await?;
    /// assert!(names.insert_new("ada", &1).ttl(std::time::Duration::from_secs(60)).await?);
    /// assert!(!names.insert_new("ada", &2).await?);
    /// assert_eq!(names.insert_new_or_lookup("ada", &3).await?, Some(1));
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "put_if_absent")]
    #[doc(alias = "setnx")]
    pub fn insert_new<Q, W>(&self, key: &Q, value: &W) -> Insert<bool>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.insert_if(key, value, Expect::Absent, |_, _, result| {
            Ok(matches!(result, AtomicResult::Done(_)))
        })
    }

    /// Writes a record if its key holds nothing, and returns `None`. Otherwise changes nothing, and
    /// returns the present value.
    ///
    /// # Errors
    ///
    /// As [`Table::insert_new`].
    #[doc(alias = "entry")]
    #[doc(alias = "get_or_insert")]
    pub fn insert_new_or_lookup<Q, W>(&self, key: &Q, value: &W) -> Insert<Option<V>>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W> + 'static,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let codec = self.codec.clone();
        self.insert_if(key, value, Expect::Absent, move |key, _, result| match result {
            AtomicResult::Unmet(Some(held)) => Ok(Some(codec.decode_value(key, &held)?)),
            _ => Ok(None),
        })
    }

    /// Writes a record unconditionally, serialized with all other atomic operations.
    ///
    /// # Errors
    ///
    /// As [`Table::insert_new`].
    pub fn insert_atomic<Q, W>(&self, key: &Q, value: &W) -> Insert
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.insert_if(key, value, Expect::Anything, |_, acked, _| Ok(acked))
    }

    /// Writes `new` if the key holds exactly `expected`. `None` stands for a key without a value,
    /// so a `new` of `None` deletes the key. Values are equal if serde writes them alike. Maps and
    /// hash sets may be in any order. The new value keeps the expiry of the old one.
    ///
    /// # Errors
    ///
    /// As [`Table::insert_new`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Compared, Node};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let seats = node.table::<String, String>("seats").await?;
    /// let (ada, grace) = ("ada".to_owned(), "grace".to_owned());
    /// assert!(matches!(seats.compare_and_set("12a", None, Some(&ada)).await?, Compared::Set(_)));
    /// let outcome = seats.compare_and_set("12a", Some(&grace), None).await?;
    /// assert_eq!(outcome, Compared::Differs(Some(ada)));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "compare_and_swap")]
    #[doc(alias = "cas")]
    pub async fn compare_and_set<Q>(
        &self,
        key: &Q,
        expected: Option<&V>,
        new: Option<&V>,
    ) -> Result<Compared<V>, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let begun = Instant::now();
        let key = self.codec.key::<K, _>(key)?;
        let edit = self.edit(new)?;
        let wanted = expected.map(|value| self.codec.value::<V, _>(value)).transpose()?;
        let mut expect = match &wanted {
            None => Expect::Absent,
            Some(value) => Expect::Value(value[..].into()),
        };
        loop {
            let op = AtomicOp { expect, ..AtomicOp::new(&key[..], edit.clone()) };
            // One timeout limits all attempts together.
            let left = self.timeout.saturating_sub(begun.elapsed());
            let holds = match self.execute(op, left).await? {
                (acked, AtomicResult::Done(_)) => return Ok(Compared::Set(acked)),
                (_, AtomicResult::Unmet(holds)) => holds,
            };
            // The leader compares bytes, but another version of the program may encode an equal
            // value differently.
            match holds {
                Some(held) if wanted.as_ref().is_some_and(|value| is_value::<V>(&held, value)) => {
                    expect = Expect::Value(held[..].into());
                }
                holds => return Ok(Compared::Differs(self.decoded(&key, holds.as_deref())?)),
            }
            if begun.elapsed() >= self.timeout {
                return Err(Refused::Contended.into());
            }
        }
    }

    /// Replaces the value of a key with the result of `change`, and returns the new value. `change`
    /// gets the current value, and is called again if another writer changed the key meanwhile. If
    /// it returns `None`, the key is deleted. The new value keeps the expiry of the old one.
    ///
    /// # Errors
    ///
    /// As [`Table::insert_new`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let hits = node.table::<String, u64>("hits").await?;
    /// let one_more = |hits: Option<u64>| Some(hits.unwrap_or(0) + 1);
    /// assert_eq!(hits.update("/", one_more).await?, Some(1));
    /// assert_eq!(hits.update("/", one_more).await?, Some(2));
    /// assert_eq!(hits.take("/").await?, Some(2));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "fetch_and_update")]
    #[doc(alias = "entry")]
    pub async fn update<Q>(
        &self,
        key: &Q,
        change: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let key = self.codec.key::<K, _>(key)?;
        Ok(self.change(key, change, false).await?.0)
    }

    /// Deletes a key and returns its value. If several callers in an island take a key
    /// concurrently, one of them gets the value. A value that is not a `V` stays.
    ///
    /// # Errors
    ///
    /// As [`Table::insert_new`], but never [`WriteError::Timeout`]: the value is returned even if a
    /// slow node still has it, because it would be lost otherwise.
    ///
    /// # Cancel safety
    ///
    /// A dropped call [puts its value back](crate#dropping-a-future), unless the key has a new one.
    #[doc(alias = "pop")]
    pub async fn take<Q>(&self, key: &Q) -> Result<Option<V>, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let key = self.codec.key::<K, _>(key)?;
        let delete = AtomicOp::new(&key[..], Edit::Delete);
        // A value that was written meanwhile has replaced the inherited one.
        if let Some(value) = self.raw.inherit(&delete).await
            && self.raw.read(&key, |record| record.is_none())
        {
            return Ok(self.decoded(&key, Some(&value))?);
        }
        let begun = Instant::now();
        let mut holds = self.presumed(&key).await?;
        loop {
            let value = self.decoded(&key, holds.as_deref())?;
            let expect = holds.map_or(Expect::Absent, Expect::Value);
            let op = AtomicOp { expect, ..delete.clone() };
            let left = self.timeout.saturating_sub(begun.elapsed());
            match self.raw.take([op].into(), self.ack, left).await? {
                AtomicResult::Done(taken) => return Ok(taken.and(value)),
                AtomicResult::Unmet(now) => holds = now,
            }
            if begun.elapsed() >= self.timeout {
                return Err(Refused::Contended.into());
            }
        }
    }

    /// Replaces the value of every record with the result of `change`, one record after the other,
    /// as [`Table::update`] does. `change` gets the key and the value; if it returns `None`, the
    /// record is deleted. A value that stays the same is not written. Returns the number of records
    /// that were changed or deleted. A record that is added or deleted meanwhile may be left out.
    ///
    /// # Errors
    ///
    /// As [`Table::insert_new`]. The records before the failed one stay changed, those after it are
    /// not changed. Only [`WriteError::Undecided`] comes after all other records were changed.
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves the records before some point changed, and the others as they were.
    pub async fn update_all(
        &self,
        mut change: impl FnMut(&K, V) -> Option<V>,
    ) -> Result<usize, WriteError> {
        let mut changed = Ok(0);
        for key in self.latest().await?.keys() {
            let key = key?;
            let encoded = self.codec.key::<K, _>(&key)?;
            // A record that was deleted meanwhile stays deleted.
            let change = |value: Option<V>| value.and_then(|value| change(&key, value));
            changed = match self.change(encoded, change, true).await {
                Ok((_, is_changed)) => changed.map(|count| count + usize::from(is_changed)),
                Err(WriteError::Undecided) => Err(WriteError::Undecided),
                Err(error) => return Err(error),
            };
        }
        changed
    }

    /// Returns the new value of the key, and true if it differs from the old one. With `lazy` the
    /// leader is not asked if `change` leaves this node's copy as it is.
    async fn change(
        &self,
        key: Vec<u8>,
        mut change: impl FnMut(Option<V>) -> Option<V>,
        lazy: bool,
    ) -> Result<(Option<V>, bool), WriteError> {
        let begun = Instant::now();
        let mut holds = self.presumed(&key).await?;
        loop {
            let new = change(self.decoded(&key, holds.as_deref())?);
            let edit = self.edit(new.as_ref())?;
            let same = match (&edit, &holds) {
                (Edit::Put { value, .. }, Some(held)) => value[..] == held[..],
                (Edit::Delete, None) => true,
                _ => false,
            };
            // Without `lazy` the leader has to confirm the value, because this copy may be
            // outdated. So it has if the value may stand in for undecided siblings.
            if same && lazy && self.raw.part(&key).records().conflict(&key, now()).is_none() {
                return Ok((new, false));
            }
            // The leader writes only if the key still holds the value that `change` was given.
            let expect = match &holds {
                None => Expect::Absent,
                Some(held) => Expect::Value(held[..].into()),
            };
            // Writing the same value would make this node the owner of the record.
            let edit = if same { Edit::Expire(Expiry::Keep) } else { edit };
            let op = AtomicOp { expect, ..AtomicOp::new(&key[..], edit) };
            let left = self.timeout.saturating_sub(begun.elapsed());
            match self.execute(op, left).await? {
                (acked, AtomicResult::Done(_)) => {
                    return Ok((new, !same && acked.receipt.is_some()));
                }
                (_, AtomicResult::Unmet(now)) => holds = now,
            }
            if begun.elapsed() >= self.timeout {
                return Err(Refused::Contended.into());
            }
        }
    }

    /// Returns the value to start from. If that is outdated, the leader returns the current one.
    async fn presumed(&self, key: &[u8]) -> Result<Option<Box<[u8]>>, WriteError> {
        let local = || self.raw.read(key, |record| record.map(|record| Box::from(record.value)));
        if self.raw.is_strict() && self.decoded(key, local().as_deref()).is_err() {
            // Only the leader can tell if the key still holds that value.
            self.latest().await?;
        }
        Ok(local())
    }

    /// Returns a write that the leader makes if the key is as expected. `done` gets the key.
    fn insert_if<Q, W, T>(
        &self,
        key: &Q,
        value: &W,
        expect: Expect,
        done: impl FnOnce(&[u8], Acked, AtomicResult) -> Result<T, WriteError> + Send + 'static,
    ) -> Insert<T>
    where
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let record = self.codec.record::<K, V, _, _>(key, value);
        let raw = self.raw.clone();
        Insert::new(Write::new(self.options(), move |options| async move {
            let (key, value) = record?;
            let put = Edit::Put { value: value.into(), expiry: options.expiry };
            let ops = [AtomicOp { expect, ..AtomicOp::new(key, put) }];
            let (acked, mut results) =
                raw.operate(&ops, Order::Leader, options.ack, options.timeout).await?;
            done(&ops[0].key, acked, results.pop().ok_or(WriteError::Lost)?)
        }))
    }

    async fn execute(
        &self,
        op: AtomicOp,
        timeout: Duration,
    ) -> Result<(Acked, AtomicResult), WriteError> {
        let (acked, mut results) =
            self.raw.operate(&[op], Order::Leader, self.ack, timeout).await?;
        Ok((acked, results.pop().ok_or(WriteError::Lost)?))
    }

    /// Returns the change to a value that depends on the old one, and so keeps its expiry.
    fn edit(&self, new: Option<&V>) -> Result<Edit, WriteError> {
        let expiry = Expiry::Keep;
        Ok(match new {
            None => Edit::Delete,
            Some(value) => Edit::Put { value: self.codec.value::<V, _>(value)?.into(), expiry },
        })
    }

    fn decoded(&self, key: &[u8], value: Option<&[u8]>) -> Result<Option<V>, DecodeError> {
        value.map(|value| self.codec.decode_value(key, value)).transpose()
    }
}
