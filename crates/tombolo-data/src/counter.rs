//! Counters: strings of digits whose increments add up across islands.
//!
//! In a table without collections an increment writes the new total, and the later total wins.

use crate::editor::Increment;
use crate::encoding::{CollectionType, Lifetime, PartKey, Total, as_integer};
use crate::error::TransactionError;
use crate::long_double::LongDouble;
use crate::records::{Collection, Found};
use crate::transaction::{Start, Transaction};
use crate::value::Text;
use std::time::SystemTime;

type Done<T> = Result<T, TransactionError>;

/// Returns the integer `text` plus `by`. A missing text counts as 0.
#[inline]
pub(crate) fn integer_plus(text: Option<&[u8]>, by: i64) -> Done<i64> {
    let Some(text) = text else { return Ok(by) };
    let number = as_integer(text).ok_or(TransactionError::NotAnInteger)?;
    number.checked_add(by).ok_or(TransactionError::OutOfRange)
}

/// Returns the integer that readers see if `total` is added to `base`. For whole numbers that needs
/// no detour through the digits of the result.
#[inline(always)]
pub(crate) fn shown_integer(total: Total, base: Option<&[u8]>) -> Done<i64> {
    match total.as_integer().map(|whole| integer_plus(base, whole)) {
        Some(Ok(sum)) => Ok(sum),
        _ => integer_plus(Some(&total.added_to(base)), 0),
    }
}

/// Returns the digits of the floating-point number `text` plus `by`. A missing text counts as 0.
pub(crate) fn float_plus(text: Option<&[u8]>, by: LongDouble) -> Done<String> {
    let sum = LongDouble::parse(text.unwrap_or(b"0")).ok_or(TransactionError::NotAFloat)? + by;
    if sum.is_finite() { Ok(sum.digits()) } else { Err(TransactionError::OutOfRange) }
}

/// The outcome of an increment.
struct Increased<N, S> {
    /// The number that the key must show.
    sum: N,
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
    pub fn add(&mut self, key: &[u8], by: i64) -> Done<i64> {
        let add = |before: Option<Total>, base: Option<&[u8]>| match before {
            Some(it) => {
                shown_integer(it, base)?.checked_add(by).ok_or(TransactionError::OutOfRange)
            }
            None => integer_plus(base, by),
        };
        let Increased { sum, shown, expires } =
            self.increase(key, Total::from(by), add, shown_integer)?;
        // A counter with float increments cannot show every integer, so it is set instead.
        if shown != Some(Ok(sum)) {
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
    pub fn add_float(&mut self, key: &[u8], by: impl Into<LongDouble>) -> Done<Vec<u8>> {
        let sum = self.string(key, |text| float_plus(text.map(Text::bytes), by.into()))??;
        self.add_up_to(key, &sum)
    }

    /// Adds as much to the number under `key` as makes it the one with these digits. The expiry
    /// stays. Returns the digits that readers see. After a split their last place may differ.
    ///
    /// # Errors
    ///
    /// Those of a write.
    pub fn add_up_to(&mut self, key: &[u8], sum: &str) -> Done<Vec<u8>> {
        let before = self.get(key)?;
        let by = Total::step_between(before.as_deref(), sum);
        let Increased { shown, expires, .. } =
            self.increase(key, by.unwrap_or_default(), |_, _| Ok(()), Total::added_to)?;
        if let Some(digits) = shown.filter(|it| by.is_some() && self.is_near_enough(it, sum)) {
            return Ok(digits.to_vec());
        }
        self.put(key, sum.as_bytes(), expires)?;
        Ok(sum.into())
    }

    /// Returns true if an increment may stand although it has missed its result in the last place.
    /// Setting the number instead could lose the increments of another island that does the same.
    pub(crate) fn may_be_inexact(&self) -> bool {
        !self.start.leads_all
    }

    /// Returns true if an increment may stand that has led to `digits`, and was to lead to `sum`.
    pub(crate) fn is_near_enough(&self, digits: &[u8], sum: &str) -> bool {
        digits == sum.as_bytes()
            || self.may_be_inexact() && float_plus(Some(digits), 0.0.into()).is_ok()
    }

    /// Stores an increment of the number under `key`, if the table has counters. `add` gets the
    /// total of the earlier increments and the value that was set, and may refuse the increment.
    /// `show` gets the new total and that value.
    #[inline]
    fn increase<N, S>(
        &mut self,
        key: &[u8],
        by: Total,
        add: impl FnOnce(Option<Total>, Option<&[u8]>) -> Done<N>,
        show: impl FnOnce(Total, Option<&[u8]>) -> S,
    ) -> Done<Increased<N, S>> {
        if !self.takes_collections() || self.is_reserved(key) {
            return self.string(key, |text| {
                let sum = add(None, text.map(Text::bytes))?;
                Ok(Increased { sum, shown: None, expires: text.and_then(Text::expires) })
            })?;
        }
        self.charge_lookup(key)?;
        let Start { now, writer, members, mut unique, .. } = self.start;
        let mut increment = Increment::new(by);
        let mut lifetime = None;
        let mut has_sums = false;
        let (sum, shown, base) = self.read_key(key, |base, found, meter| {
            let found = found.as_ref().map(Found::get);
            let of = found.and_then(Collection::of);
            has_sums = of == Some(CollectionType::Counter);
            lifetime = found.and_then(Collection::lifetime);
            increment.add_to(found.filter(|_| has_sums), &[], (writer, members), &mut unique);
            let text = base.and_then(|base| base.value);
            if text.zip(meter).is_some_and(|(text, meter)| !meter.take(0, text.len())) {
                return Err(TransactionError::Halted);
            }
            if increment.before.is_none() && base.is_none() && of.is_some() {
                return Err(TransactionError::WrongType);
            }
            let sum = add(increment.before, text)?;
            Ok((sum, show(increment.after, text), base.map(|base| base.expires)))
        })?;
        self.start.unique = unique;
        self.hits += u64::from(base.is_some() || has_sums);
        self.misses += u64::from(base.is_none() && !has_sums);
        let covered = lifetime.and_then(Lifetime::expires).filter(|at| now < *at);
        let deadline = base.unwrap_or(covered.filter(|_| has_sums));
        // Increments must expire with the string that they are added to. The first one must not
        // expire with an earlier collection, even if another island renews that.
        if covered != deadline || !has_sums && lifetime.is_some() {
            self.put_lifetime(key, lifetime, deadline)?;
        }
        let sums = PartKey::member(CollectionType::Counter, key, &[]);
        self.put_increment(sums, 0, &increment, None)?;
        let expires = deadline.map(|at| self.offset().shown(at));
        Ok(Increased { sum, shown: Some(shown), expires })
    }
}
