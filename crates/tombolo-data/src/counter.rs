//! Counters: strings of digits whose increments add up across islands.
//!
//! In a table without collections an increment writes the new total, and the later total wins.

use crate::editor::Increment;
use crate::encoding::{CollectionType, CounterTotal, PartKey, TtlRecord, as_integer};
use crate::error::{TransactionError, TxResult};
use crate::long_double::LongDouble;
use crate::records::{Collection, CollectionRef};
use crate::transaction::{Transaction, TransactionContext};
use crate::value::StringValue;
use std::time::SystemTime;

/// Returns the integer `text` plus `by`. A missing text counts as 0.
#[inline]
pub(crate) fn integer_plus(text: Option<&[u8]>, by: i64) -> TxResult<i64> {
    let Some(text) = text else { return Ok(by) };
    let number = as_integer(text).ok_or(TransactionError::NotAnInteger)?;
    number.checked_add(by).ok_or(TransactionError::OutOfRange)
}

/// Returns the integer that readers see if `total` is added to `base`. For whole numbers that needs
/// no detour through the digits of the result.
#[inline(always)]
pub(crate) fn shown_integer(total: CounterTotal, base: Option<&[u8]>) -> TxResult<i64> {
    match total.as_integer().map(|integer| integer_plus(base, integer)) {
        Some(Ok(result)) => Ok(result),
        _ => integer_plus(Some(&total.added_to(base)), 0),
    }
}

/// Returns the digits of the floating-point number `text` plus `by`. A missing text counts as 0.
pub(crate) fn float_plus(text: Option<&[u8]>, by: LongDouble) -> TxResult<String> {
    let result = LongDouble::parse(text.unwrap_or(b"0")).ok_or(TransactionError::NotAFloat)? + by;
    if result.is_finite() { Ok(result.digits()) } else { Err(TransactionError::OutOfRange) }
}

/// The outcome of an increment.
struct IncrementResult<N, S> {
    /// The number that the key must show.
    result: N,
    /// The number that readers will see. `None` if the table has no counters.
    shown: Option<S>,
    expires: Option<SystemTime>,
}

impl Transaction<'_> {
    /// Adds to the 64-bit integer under `key`, which is 0 if the key is missing. The expiry stays.
    /// Returns the new number.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NotAnInteger`], [`TransactionError::OutOfRange`], and those of a write.
    pub fn add(&mut self, key: &[u8], by: i64) -> TxResult<i64> {
        let add = |before: Option<CounterTotal>, base: Option<&[u8]>| match before {
            Some(it) => {
                shown_integer(it, base)?.checked_add(by).ok_or(TransactionError::OutOfRange)
            }
            None => integer_plus(base, by),
        };
        let IncrementResult { result, shown, expires } =
            self.increase(key, CounterTotal::from(by), add, shown_integer)?;
        // A counter with float increments cannot show every integer, so it is set instead.
        if shown != Some(Ok(result)) {
            self.put(key, result.to_string().as_bytes(), expires)?;
        }
        Ok(result)
    }

    /// Adds to the floating-point number under `key`, which is 0 if the key is missing. The expiry
    /// stays. Returns the digits of the new number.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NotAFloat`], [`TransactionError::OutOfRange`], and those of a write.
    pub fn add_float(&mut self, key: &[u8], by: impl Into<LongDouble>) -> TxResult<Vec<u8>> {
        let result =
            self.string(key, |text| float_plus(text.map(StringValue::bytes), by.into()))??;
        self.add_up_to(key, &result)
    }

    /// Adds as much to the number under `key` as makes it the one with these digits. The expiry
    /// stays. Returns the digits that readers see. After a split their last place may differ.
    ///
    /// # Errors
    ///
    /// Those of a write.
    pub fn add_up_to(&mut self, key: &[u8], result: &str) -> TxResult<Vec<u8>> {
        let before = self.get(key)?;
        let by = CounterTotal::step_between(before.as_deref(), result);
        let IncrementResult { shown, expires, .. } =
            self.increase(key, by.unwrap_or_default(), |_, _| Ok(()), CounterTotal::added_to)?;
        if let Some(digits) = shown.filter(|it| by.is_some() && self.is_near_enough(it, result)) {
            return Ok(digits.to_vec());
        }
        self.put(key, result.as_bytes(), expires)?;
        Ok(result.into())
    }

    /// Returns true if an increment may stand although it has missed its result in the last place.
    /// Setting the number instead could lose the increments of another island that does the same.
    pub(crate) fn may_be_inexact(&self) -> bool {
        !self.start.leads_all
    }

    /// Returns true if an increment may stand that has led to `digits`, and was to lead to `result`.
    pub(crate) fn is_near_enough(&self, digits: &[u8], result: &str) -> bool {
        digits == result.as_bytes()
            || self.may_be_inexact() && float_plus(Some(digits), 0.0.into()).is_ok()
    }

    /// Stores an increment of the number under `key`, if the table has counters. `add` gets the
    /// total of the earlier increments and the value that was set, and may refuse the increment.
    /// `show` gets the new total and that value.
    #[inline]
    fn increase<N, S>(
        &mut self,
        key: &[u8],
        by: CounterTotal,
        add: impl FnOnce(Option<CounterTotal>, Option<&[u8]>) -> TxResult<N>,
        show: impl FnOnce(CounterTotal, Option<&[u8]>) -> S,
    ) -> TxResult<IncrementResult<N, S>> {
        if !self.takes_collections() || self.is_reserved(key) {
            return self.string(key, |text| {
                let result = add(None, text.map(StringValue::bytes))?;
                Ok(IncrementResult {
                    result,
                    shown: None,
                    expires: text.and_then(StringValue::expires),
                })
            })?;
        }
        self.charge_lookup(key)?;
        let TransactionContext { now, writer, cluster_size, mut unique, .. } = self.start;
        let mut increment = Increment::new(by);
        let mut ttl_record = None;
        let mut has_shards = false;
        let (result, shown, base) = self.read_key(key, |base, found, meter| {
            let found = found.as_ref().map(CollectionRef::get);
            let of = found.and_then(Collection::of);
            has_shards = of == Some(CollectionType::Counter);
            ttl_record = found.and_then(Collection::ttl_record);
            increment.add_to(
                found.filter(|_| has_shards),
                &[],
                (writer, cluster_size),
                &mut unique,
            );
            let text = base.and_then(|base| base.value);
            if text.zip(meter).is_some_and(|(text, meter)| !meter.take(0, text.len())) {
                return Err(TransactionError::Halted);
            }
            if increment.before.is_none() && base.is_none() && of.is_some() {
                return Err(TransactionError::WrongType);
            }
            let result = add(increment.before, text)?;
            Ok((result, show(increment.after, text), base.map(|base| base.expires)))
        })?;
        self.start.unique = unique;
        self.hits += u64::from(base.is_some() || has_shards);
        self.misses += u64::from(base.is_none() && !has_shards);
        let covered = ttl_record.and_then(TtlRecord::expires).filter(|at| now < *at);
        let deadline = base.unwrap_or(covered.filter(|_| has_shards));
        // Increments must expire with the string that they are added to. The first one must not
        // expire with an earlier collection, even if another island renews that.
        if covered != deadline || !has_shards && ttl_record.is_some() {
            self.put_ttl_record(key, ttl_record, deadline)?;
        }
        let shards = PartKey::element(CollectionType::Counter, key, &[]);
        self.put_increment(shards, 0, &increment, None)?;
        let expires = deadline.map(|at| self.offset().shown(at));
        Ok(IncrementResult { result, shown: Some(shown), expires })
    }
}
