//! Sorted sets. Each member is a record whose value is its score.
//!
//! Of concurrent `ZADD`s the later one wins. `ZINCRBY` writes a counter shard, which is added to
//! that score. For example, `ZADD z 10 m` and a concurrent `ZINCRBY z 1 m` give 11. The store keeps
//! the members in the order of their scores.

use super::editor::Editor;
use super::list::End;
use crate::encoding::{Bytes, CollectionType, CounterTotal, Decimal};
use crate::error::{TransactionError, TxResult};
use crate::records::Element;
use crate::transaction::Transaction;

/// A sorted set that a transaction changes; from [`Transaction::sorted_set_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
pub struct SortedSetMut<'t, 'a>(Editor<'t, 'a>);

impl<'a> Transaction<'a> {
    /// Opens the sorted set under `key` for changes. A missing key is one without members.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type.
    pub fn sorted_set_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<SortedSetMut<'t, 'a>> {
        Editor::open(self, key, CollectionType::SortedSet).map(SortedSetMut)
    }

    /// Removes up to `count` members with the lowest scores, or with the highest, from the sorted
    /// set under `key`. Returns their names and scores, the outermost first.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type, and those of a write.
    pub fn pop_scored(
        &mut self,
        key: &[u8],
        end: End,
        count: usize,
    ) -> TxResult<Vec<(Bytes<'static>, f64)>> {
        if self.has_sets() {
            self.elements(key, CollectionType::SortedSet)?;
        }
        let mut editor = Editor::open(self, key, CollectionType::SortedSet)?;
        let len = editor.count()?;
        let count = count.min(len);
        let copy = |member: Element<'_>| (Bytes::copied(member.name()), member.score());
        let popped: Vec<_> = match (count, end) {
            // One member needs no snapshot.
            (1, End::Left) => editor.nth(0)?.map(copy).into_iter().collect(),
            (1, End::Right) => editor.nth(len - 1)?.map(copy).into_iter().collect(),
            (_, End::Left) => editor.elements()?.range(0..count).map(copy).collect(),
            (_, End::Right) => editor.elements()?.range_back(len - count..len).map(copy).collect(),
        };
        popped.iter().try_for_each(|(name, _)| editor.remove_known(name))?;
        Ok(popped)
    }
}

impl SortedSetMut<'_, '_> {
    /// Returns the score of a member.
    pub fn score(&mut self, member: &[u8]) -> TxResult<Option<f64>> {
        Ok(self.0.get(member)?.as_ref().map(Element::score))
    }

    /// Sets the score of a member, and returns the one that it had. NaN is
    /// [`TransactionError::NotAFloat`].
    pub fn insert(&mut self, member: &[u8], score: f64) -> TxResult<Option<f64>> {
        let before = self.score(member)?;
        self.set(member, score).map(|()| before)
    }

    /// Does [`SortedSetMut::insert`] without looking up the score that the member had.
    pub fn set(&mut self, member: &[u8], score: f64) -> TxResult<()> {
        if score.is_nan() {
            return Err(TransactionError::NotAFloat);
        }
        self.0.put(member, &score.to_be_bytes(), None)
    }

    /// Adds to the score of a member, which is 0 if the member is new. Returns the new score. A sum
    /// that is NaN is [`TransactionError::OutOfRange`].
    pub fn add(&mut self, member: &[u8], by: f64) -> TxResult<f64> {
        let before = self.score(member)?.unwrap_or(0.0);
        let result = before + by;
        if result.is_nan() {
            return Err(TransactionError::OutOfRange);
        }
        // An infinite shard would absorb all concurrent increments, so set the score instead.
        if result.is_infinite() {
            return self.set(member, result).map(|()| result);
        }
        let exact = CounterTotal::exact_step([before, result].map(Decimal::of_float));
        let show = |total: CounterTotal, set: Option<&[u8]>| {
            total.added_to_element(CollectionType::SortedSet, set)
        };
        let ((), score) =
            self.0.add(member, exact.unwrap_or(CounterTotal::from(by)), |_| Ok(()), show)?;
        let score = (*score).try_into().map_or(result, f64::from_be_bytes);
        if score == result || self.0.transaction.may_be_inexact() {
            return Ok(score);
        }
        self.set(member, result).map(|()| result)
    }

    /// Removes a member. Returns true if it was there.
    pub fn remove(&mut self, member: &[u8]) -> TxResult<bool> {
        self.0.remove(member)
    }
}
