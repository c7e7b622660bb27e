//! Counters: strings of digits whose increments add up across islands.
//!
//! In a table without collections an increment writes the new total, and the later total wins.

use crate::encoding::{Bytes, CollectionType, PartKey, Total, as_integer};
use crate::error::TransactionError;
use crate::transaction::Transaction;
use std::time::SystemTime;

type Done<T> = Result<T, TransactionError>;

/// Returns the integer `text` plus `by`. A missing text counts as 0.
pub(crate) fn integer_plus(text: Option<&[u8]>, by: i64) -> Done<i64> {
    let Some(text) = text else { return Ok(by) };
    let number = as_integer(text).ok_or(TransactionError::NotAnInteger)?;
    number.checked_add(by).ok_or(TransactionError::OutOfRange)
}

/// Returns the floating-point number `text` plus `by`. A missing text counts as 0.
pub(crate) fn float_plus(text: Option<&[u8]>, by: f64) -> Done<f64> {
    let number = str::from_utf8(text.unwrap_or(b"0")).ok().and_then(|it| it.parse::<f64>().ok());
    let sum = number.filter(|it| !it.is_nan()).ok_or(TransactionError::NotAFloat)? + by;
    if sum.is_finite() { Ok(sum) } else { Err(TransactionError::OutOfRange) }
}

impl Transaction<'_> {
    /// Adds to the 64-bit integer under `key`, which is 0 if the key is missing. The expiry stays.
    /// Returns the new number.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NotAnInteger`], [`TransactionError::OutOfRange`], and those of a write.
    pub fn add(&mut self, key: &[u8], by: i64) -> Done<i64> {
        let (sum, expires) = self.number(key, |text| integer_plus(text, by))?;
        let digits = self.increase(key, Total::from(by), expires)?;
        // A counter with float increments cannot show every integer, so it is set instead.
        if digits.is_none_or(|digits| integer_plus(Some(&digits), 0) != Ok(sum)) {
            self.put(key, sum.to_string().as_bytes(), expires)?;
        }
        Ok(sum)
    }

    /// Adds to the floating-point number under `key`, which is 0 if the key is missing. The expiry
    /// stays. Returns the digits of the new number.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NotAFloat`], [`TransactionError::OutOfRange`], and those of a write.
    pub fn add_float(&mut self, key: &[u8], by: f64) -> Done<Vec<u8>> {
        let (sum, expires) = self.number(key, |text| float_plus(text, by))?;
        // The last digit depends on the order in which floats are added, so readers' digits count.
        let digits = self.increase(key, Total::from(by), expires)?;
        if let Some(digits) = digits.filter(|digits| float_plus(Some(digits), 0.0).is_ok()) {
            return Ok(digits.to_vec());
        }
        let digits = sum.to_string().into_bytes();
        self.put(key, &digits, expires)?;
        Ok(digits)
    }

    /// Returns the result of `add` for the string under `key`, and the key's expiry.
    fn number<N>(
        &mut self,
        key: &[u8],
        add: impl FnOnce(Option<&[u8]>) -> Done<N>,
    ) -> Done<(N, Option<SystemTime>)> {
        self.string(key, |text| {
            Ok((add(text.map(|text| text.bytes()))?, text.and_then(|text| text.expires())))
        })?
    }

    /// Stores an increment of the number under `key`, and returns the digits that readers will see.
    /// Returns `None`, and does nothing, if the table has no counters.
    fn increase(
        &mut self,
        key: &[u8],
        by: Total,
        expires: Option<SystemTime>,
    ) -> Done<Option<Bytes<'static>>> {
        if !self.takes_collections() || self.is_reserved(key) {
            return Ok(None);
        }
        let found = self.collection(key);
        let found = found.as_deref();
        let sums = found.filter(|found| found.of() == Some(CollectionType::Counter));
        // Increments must expire with the string that they are added to. The first one must not
        // expire with an earlier collection, even if another island renews that.
        let deadline = self.stored_expiry(expires);
        let lifetime = found.and_then(|found| found.lifetime());
        let covered = lifetime.and_then(|it| it.expires()).filter(|at| self.start.now < *at);
        if covered != deadline || sums.is_none() && lifetime.is_some() {
            self.put_lifetime(key, found, deadline)?;
        }
        let counter = PartKey::member(CollectionType::Counter, key, &[]);
        let total = self.add_to_sums(counter, 0, sums, by, None)?;
        Ok(Some(self.record(key, |base| total.added_to(base.and_then(|base| base.value)))))
    }
}
