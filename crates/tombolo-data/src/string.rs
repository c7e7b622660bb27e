//! Strings: bytes that are replaced as a whole.

use crate::error::TransactionError;
use crate::time::millis_at;
use crate::transaction::Transaction;
use crate::value::{Text, Value};
use crate::writes::Kind;
use std::time::SystemTime;

impl Transaction<'_> {
    /// Calls `look` with the string under `key`, or with `None` if the key is missing.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds a collection.
    #[inline]
    pub fn string<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<Text<'_>>) -> R,
    ) -> Result<R, TransactionError> {
        self.value(key, |value| match value {
            Value::Missing => Ok(look(None)),
            Value::String(text) => Ok(look(Some(text))),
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
        self.write(key, Kind::Put(None), value, expires.map(millis_at))?;
        self.remove_members(key).map(drop)
    }

    /// Changes the string under `key`, which is empty if the key is missing. The expiry stays.
    /// Returns the result of `change`. For merges this is a [`Transaction::put`] of the whole
    /// string.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn update<R>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut Vec<u8>) -> R,
    ) -> Result<R, TransactionError> {
        let copy = |text: Text<'_>| (text.bytes().to_vec(), text.expires());
        let (mut value, expires) = self.string(key, |text| text.map(copy))?.unwrap_or_default();
        let result = change(&mut value);
        self.put(key, &value, expires)?;
        Ok(result)
    }
}
