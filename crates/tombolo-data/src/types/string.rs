//! Strings: byte values that are always written in full.
//!
//! A string is one record under the user's own key, so of two concurrent writes only one counts.
//! That includes partial changes such as `APPEND` and `SETBIT`. A counter reads as a string too,
//! with its shards added (`counter.rs`).

use super::{StringValue, Value};
use crate::error::TransactionError;
use crate::meter::WRITE;
use crate::records::Collection;
use crate::transaction::Transaction;
use crate::transaction::change_list::ChangeKind;
use std::ops::Range;
use std::time::SystemTime;
use tombolo_core::MAX_RECORD;

impl Transaction<'_> {
    /// Calls `inspect` with the string under `key`, or with `None` if the key is missing.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds a collection.
    #[inline]
    pub fn string<R>(
        &mut self,
        key: &[u8],
        inspect: impl FnOnce(Option<StringValue<'_>>) -> R,
    ) -> Result<R, TransactionError> {
        self.string_part(key, |length| length, inspect)
    }

    /// Does [`Transaction::string`], but charges the meter for only `used(length)` bytes. `inspect`
    /// must not read more.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds a collection.
    #[inline]
    pub fn string_part<R>(
        &mut self,
        key: &[u8],
        used: impl FnOnce(usize) -> usize,
        inspect: impl FnOnce(Option<StringValue<'_>>) -> R,
    ) -> Result<R, TransactionError> {
        self.value_charged(key, used, |value| match value {
            Value::Missing => Ok(inspect(None)),
            Value::String(text) => Ok(inspect(Some(text))),
            _ => Err(TransactionError::WrongType),
        })
    }

    /// Returns a copy of the string under `key`.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds a collection.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, TransactionError> {
        self.string(key, |text| text.map(|text| text.bytes().to_vec()))
    }

    /// Writes a string in place of whatever `key` holds. Without `expires`, the table's time to
    /// live applies, if it has one.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(), TransactionError> {
        if self.is_reserved(key) {
            return Err(TransactionError::Reserved);
        }
        if self.has_sets() {
            return Err(TransactionError::OnlySets);
        }
        self.check_unprotected(key)?;
        self.write(key, ChangeKind::Put(self.owner()), value, self.stored_expiry(expires))?;
        self.remove_replaced_collection(key, expires.is_none())
    }

    /// Appends to the string under `key`, as [`Transaction::update`] does. Returns the new length.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn append(&mut self, key: &[u8], bytes: &[u8]) -> Result<usize, TransactionError> {
        self.update(
            key,
            |length| length..length + bytes.len(),
            |value| {
                let length = value.len();
                value[length - bytes.len()..].copy_from_slice(bytes);
                length
            },
        )
    }

    /// Changes a part of the string under `key`, which is empty if the key is missing. `part` gets
    /// its length, and returns the bytes that may change. `change` gets the whole string, filled
    /// with zeros up to the end of that part. The expiry stays. Returns the result of `change`.
    ///
    /// Each call copies the string. The exception is a staged transaction that has already written
    /// the string, and uses no lease: it edits its own copy in place. Against a concurrent write,
    /// the change counts as a [`Transaction::put`] of the whole string.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn update<R>(
        &mut self,
        key: &[u8],
        part: impl FnOnce(usize) -> Range<usize>,
        change: impl FnOnce(&mut [u8]) -> R,
    ) -> Result<R, TransactionError> {
        let length = self.string_part(key, |_| 0, |text| text.map(|text| text.bytes().len()))?;
        let part = part(length.unwrap_or(0));
        if part.end.saturating_add(key.len()) > MAX_RECORD {
            return Err(TransactionError::TooLarge {
                size: part.end.saturating_add(key.len()),
                limit: MAX_RECORD,
            });
        }
        self.charge(WRITE, part.end - part.start.min(length.unwrap_or(0)))?;
        let has_elements =
            |found: Option<&dyn Collection>| found.and_then(Collection::of).is_some();
        let is_plain_string = length.is_some() && !self.read_collection(key, has_elements);
        let memory_limit = self.start.memory_limit.unwrap_or(0);
        // If this transaction has put the string before, `patch` can edit that staged value in
        // place. But the value then keeps its earlier owner, so a write with a lease needs a new
        // put.
        let may_patch = is_plain_string && self.owner().is_none();
        let staged =
            self.staged.as_mut().filter(|it| may_patch && it.changes.bytes() <= memory_limit);
        if let Some(value) = staged.and_then(|staged| staged.changes.patch(key, part.clone())) {
            return Ok(change(value));
        }
        let copy = |text: StringValue<'_>| (text.bytes().to_vec(), text.expires());
        let (mut value, expires) = self.string(key, |text| text.map(copy))?.unwrap_or_default();
        value.resize(value.len().max(part.end), 0);
        let result = change(&mut value);
        self.put(key, &value, expires)?;
        Ok(result)
    }
}
