//! Hashes. Each field is a record of its own, and merges like a separate string.
//!
//! For example, if two nodes concurrently run `HSET h a 1` and `HSET h b 2`, the hash gets both
//! fields. A field that is written concurrently with its delete survives, and concurrent `HINCRBY`s
//! add up. To read a hash, use [`Transaction::elements`].

use super::counter::{LongDouble, float_plus, integer_plus, shown_integer};
use super::editor::Editor;
use crate::encoding::{CollectionType, CounterTotal};
use crate::error::TxResult;
use crate::records::Element;
use crate::transaction::Transaction;
use std::time::SystemTime;

/// A hash that a transaction changes; from [`Transaction::hash_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
pub struct HashMut<'t, 'a>(Editor<'t, 'a>);

impl<'a> Transaction<'a> {
    /// Opens the hash under `key` for changes. A missing key is a hash without fields.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    pub fn hash_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<HashMut<'t, 'a>> {
        Editor::open(self, key, CollectionType::Hash).map(HashMut)
    }
}

impl HashMut<'_, '_> {
    /// Returns a field, unless its expiry has passed.
    pub fn get<'h>(&'h mut self, field: &'h [u8]) -> TxResult<Option<Element<'h>>> {
        self.0.get(field)
    }

    /// Sets a field, with an expiry of its own or without. Returns true if the field is new.
    pub fn insert(
        &mut self,
        field: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> TxResult<bool> {
        self.0.insert(field, value, self.0.transaction.stored_expiry(expires))
    }

    /// Sets a field without looking it up, which is faster when a hash is loaded. A field that
    /// exists already may move to the end of the order in which a small hash lists its fields.
    pub fn append(&mut self, field: &[u8], value: &[u8], expires: Option<SystemTime>) -> TxResult {
        self.0.append(field, value, self.0.transaction.stored_expiry(expires))
    }

    /// Removes a field. Returns true if it was there.
    pub fn remove(&mut self, field: &[u8]) -> TxResult<bool> {
        self.0.remove(field)
    }

    /// Sets or clears the expiry of a field, if it is there. A time that has passed removes it.
    pub fn set_expiry(&mut self, field: &[u8], expires: Option<SystemTime>) -> TxResult {
        let expires = self.0.transaction.stored_expiry(expires);
        let has_passed = expires.is_some_and(|at| at <= self.0.transaction.start.now);
        if has_passed || self.0.get(field)?.is_none() {
            return self.0.remove(field).map(drop);
        }
        self.0.expire(field, expires)
    }

    /// Does for a field what [`Transaction::add`] does for a key.
    pub fn add(&mut self, field: &[u8], by: i64) -> TxResult<i64> {
        let check = |before: Option<&Element<'_>>| {
            Ok((integer_plus(before.map(Element::value), by)?, before.and_then(|it| it.expires)))
        };
        let ((result, expires), shown) =
            self.0.add(field, CounterTotal::from(by), check, shown_integer)?;
        // After float increments, the shards may not add up to exactly this integer. Set the field
        // then.
        if shown != Ok(result) {
            self.0.insert(field, result.to_string().as_bytes(), expires)?;
        }
        Ok(result)
    }

    /// Does for a field what [`Transaction::add_float`] does for a key.
    pub fn add_float(&mut self, field: &[u8], by: impl Into<LongDouble>) -> TxResult<Vec<u8>> {
        let before = self.0.get(field)?.map(|it| (it.value().to_vec(), it.expires));
        let (before, expires) = before.unzip();
        let result = float_plus(before.as_deref(), by.into())?;
        if let Some(by) = CounterTotal::step_between(before.as_deref(), &result) {
            let ((), digits) = self.0.add(field, by, |_| Ok(()), CounterTotal::added_to)?;
            if self.0.transaction.is_near_enough(&digits, &result) {
                return Ok(digits.to_vec());
            }
        }
        self.0.insert(field, result.as_bytes(), expires.flatten())?;
        Ok(result.into())
    }
}
