//! Strings, which are byte values that are always written in full, and counters.
//!
//! A string is one record under the user's own key, so of two concurrent writes only one counts.
//! That includes partial changes such as `APPEND` and `SETBIT`. A counter reads as a string too,
//! with its shards added.
//!
//! # Counters
//!
//! A counter is a string of digits whose concurrent increments add up.
//!
//! `INCR` does not write the new number. It adds to this writer's [`CounterShard`], and readers add
//! all shards to the string that was last set. For example, `k` is 5, and two sides of a partition
//! each run `INCR k`. Each side writes only its own shard, so the merged counter is 7. Hash fields
//! and scores use the same [`Increment`].
//!
//! Each increment computes two numbers: the result that Redis would give, and the number that
//! readers will get by adding the shards. With floats, which are computed as [`LongDouble`]s, these
//! can differ. The command then sets the key to Redis's result, unless that could lose concurrent
//! increments ([`Transaction::may_be_inexact`]).
//!
//! A table without collections has no shards. There an increment writes the new total as a string,
//! and the later of two concurrent totals wins.

use super::{StringValue, Value};
use crate::encoding::{
    Bytes, CollectionType, CounterShard, CounterTotal, Subkey, TtlRecord, as_integer,
};
use crate::error::{TransactionError, TxResult};
use crate::meter::WRITE;
use crate::records::{Collection, CollectionRef};
use crate::transaction::change_list::ChangeKind;
use crate::transaction::{Transaction, TransactionContext, unique_above};
use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float, Round, Status};
use std::ops::{Add, Range, Sub};
use std::time::SystemTime;
use tombolo_core::{Incarnation, MAX_RECORD, Millis};

/// Strings.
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

/// Returns the integer `text` plus `by`. A missing text counts as 0.
#[inline]
pub(crate) fn integer_plus(text: Option<&[u8]>, by: i64) -> TxResult<i64> {
    let Some(text) = text else { return Ok(by) };
    let number = as_integer(text).ok_or(TransactionError::NotAnInteger)?;
    number.checked_add(by).ok_or(TransactionError::OutOfRange)
}

/// Returns the integer that readers see if `total` is added to `base`. The usual case of two
/// integers avoids formatting and parsing the result.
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

/// The result of [`Transaction::increase`].
struct IncrementResult<N, S> {
    /// The number that Redis would store.
    result: N,
    /// The number that readers get by adding the shards. `None` if the table has no shards.
    shown: Option<S>,
    expires: Option<SystemTime>,
}

/// Counters.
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
        // Set the key if the table has no shards, or if earlier float increments keep the shards
        // from adding up to exactly this integer.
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

    /// Increments the number under `key` by whatever amount makes it `result`. Unlike a put, this
    /// keeps concurrent increments. The expiry stays. Returns the digits that readers see, whose
    /// last place may differ from `result` during a partition.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds a collection, and the errors of any write.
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

    /// Returns true if another leader may exist, for example during a partition. A float increment
    /// must then be written as an increment, even if readers see a slightly different last digit
    /// than in Redis. If both leaders set the exact number instead, the increments of one would be
    /// lost.
    pub(crate) fn may_be_inexact(&self) -> bool {
        !self.start.leads_all
    }

    /// Returns true if the result of a float increment is acceptable, so that the key need not be
    /// overwritten with the exact number. `digits` is what readers get by adding the shards, and
    /// `result` is what Redis would store.
    pub(crate) fn is_near_enough(&self, digits: &[u8], result: &str) -> bool {
        digits == result.as_bytes()
            || self.may_be_inexact() && float_plus(Some(digits), 0.0.into()).is_ok()
    }

    /// Writes an increment of the number under `key`, if the table has shards. Otherwise only
    /// computes the result.
    ///
    /// `add` computes Redis's result from the earlier total of the shards and the string that was
    /// set. If it fails, nothing is written. `show` computes what readers will see, from the new
    /// total and that string.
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
        // Write the key's TTL record in two cases. Shards expire by that record, so it must match
        // the expiry of the string. And if an earlier collection has left a TTL record, the first
        // shard needs a fresh one. Otherwise the shard would expire with that collection, whose TTL
        // another node may have extended.
        if covered != deadline || !has_shards && ttl_record.is_some() {
            self.put_ttl_record(key, ttl_record, deadline)?;
        }
        let shards = Subkey::element(CollectionType::Counter, key, &[]);
        self.put_increment(shards, 0, &increment, None)?;
        let expires = deadline.map(|at| self.offset().shown(at));
        Ok(IncrementResult { result, shown: Some(shown), expires })
    }

    /// Writes `increment` to this process's counter shard, or to a new shard if the process has
    /// none. `number` identifies the counter, hash field or score: it is the shard's key without
    /// the shard id. `position` is the hash field's place in the order of insertion, or 0.
    #[inline]
    pub(crate) fn put_increment(
        &mut self,
        number: Subkey<'_>,
        position: u64,
        increment: &Increment,
        expires: Option<Millis>,
    ) -> TxResult {
        if let Some((name, shard)) = &increment.own {
            return self.put_subkey(Subkey { name, ..number }, shard, expires);
        }
        let TransactionContext { writer, cluster_size, .. } = self.start;
        let version = self.unique_above(0);
        let name = CounterShard::name(number.name, position, writer, version);
        let shard = CounterShard::default().increased(increment.by, version, cluster_size);
        self.put_subkey(Subkey { name: &name, ..number }, &shard.to_bytes(), expires)
    }
}

/// An increment that is not written yet.
pub(crate) struct Increment {
    by: CounterTotal,
    /// The total of all shards without the increment. `None` if there are none.
    pub(crate) before: Option<CounterTotal>,
    /// The total of all shards with the increment.
    pub(crate) after: CounterTotal,
    /// The name and the new value of this writer's shard, if it has one.
    own: Option<(Bytes<'static>, Bytes<'static>)>,
}

impl Increment {
    /// Returns an increment by `by`. Call [`Increment::add_to`] next.
    #[inline]
    pub(crate) fn new(by: CounterTotal) -> Increment {
        Increment { by, before: None, after: CounterTotal::default(), own: None }
    }

    /// Reads the shards of the element `name` in `found`, and fills in the totals and this writer's
    /// new shard. A top-level counter has the empty name. `unique` is the writer's last unique
    /// number, and is raised for the shard's new version. Returns the element's base value, as
    /// [`Collection::shards`] does.
    #[inline]
    pub(crate) fn add_to<'c>(
        &mut self,
        found: Option<&'c dyn Collection>,
        name: &[u8],
        (writer, cluster_size): (Incarnation, u16),
        unique: &mut u64,
    ) -> Option<Bytes<'c>> {
        let base = found.and_then(|found| {
            found.shards(name, &mut |stored| {
                let name = stored.key().name;
                let value = stored.entry().value.unwrap_or_default();
                if self.add_first_integer(name, value, (writer, cluster_size), unique).is_none() {
                    let shard = CounterShard::parse(value).unwrap_or_default();
                    self.add_shard(name, shard, (writer, cluster_size), unique);
                }
            })
        });
        if self.own.is_none() {
            self.after = self.after + self.by;
        }
        base
    }

    /// Does [`Increment::add_shard`] in the usual case: the first shard is that of `writer`, and
    /// both it and the increment are integers. Returns `None` in any other case.
    #[inline(always)]
    fn add_first_integer(
        &mut self,
        name: &[u8],
        value: &[u8],
        (writer, cluster_size): (Incarnation, u16),
        unique: &mut u64,
    ) -> Option<()> {
        (self.before.is_none() && CounterShard::writer(name) == writer).then_some(())?;
        let (version, before) = CounterShard::integer_in(value)?;
        let after = before.checked_add(self.by.as_integer()?)?;
        self.before = Some(before.into());
        self.after = after.into();
        let shard = CounterShard::of_integer(after, unique_above(unique, version), cluster_size);
        self.own = Some((Bytes::copied(name), shard));
        Some(())
    }

    /// Adds one stored shard to the totals. If it is the first shard of `writer`, the increment
    /// goes into it.
    #[inline(never)]
    fn add_shard(
        &mut self,
        name: &[u8],
        mut shard: CounterShard,
        (writer, cluster_size): (Incarnation, u16),
        unique: &mut u64,
    ) {
        debug_assert!(shard.total().is_some(), "a shard that was reset is never extended");
        self.before = Some(self.before.unwrap_or_default() + shard.total().unwrap_or_default());
        if self.own.is_none() && CounterShard::writer(name) == writer {
            shard = shard.increased(self.by, unique_above(unique, shard.version()), cluster_size);
            self.own = Some((Bytes::copied(name), shard.to_bytes()));
        }
        self.after = self.after + shard.total().unwrap_or_default();
    }
}

/// Maximum length of a number's text, as in Redis.
const MAX_TEXT_BYTES: usize = 5 * 1024 - 1;

/// Number of digits after the point to which a result is rounded.
const DECIMAL_PLACES: usize = 17;

/// The number type of `INCRBYFLOAT`: C's `long double` on x86-64, with a significand of 64 bits.
///
/// Redis adds such numbers, and rounds the result to 17 decimal places. So 0.1 + 0.2 is 0.3. Here
/// they are computed in software, so that the results are the same on every processor.
#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
pub struct LongDouble(X87DoubleExtended);

impl LongDouble {
    /// Parses a number, which may be a spelled-out infinity. `None` for NaN, and for a number that
    /// is too large or too close to 0.
    pub fn parse(text: &[u8]) -> Option<LongDouble> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() <= MAX_TEXT_BYTES)?;
        // Let the standard library check the syntax, and recognize the spellings of infinity.
        let double = text.parse::<f64>().ok().filter(|it| !it.is_nan())?;
        if !text.contains(|letter: char| letter.is_ascii_digit()) {
            return Some(double.into());
        }
        let parsed = X87DoubleExtended::from_str_r(text, Round::NearestTiesToEven).ok()?;
        let is_lost = parsed.value.is_zero() && parsed.status.contains(Status::UNDERFLOW);
        (parsed.value.is_finite() && !is_lost).then_some(LongDouble(parsed.value))
    }

    /// Returns false for an infinity and for NaN.
    pub fn is_finite(self) -> bool {
        self.0.is_finite()
    }

    /// Returns the digits of a finite number, without an exponent and without zeros at the end of
    /// its fraction.
    pub fn digits(self) -> String {
        assert!(self.is_finite(), "only a finite number has digits");
        let bits = self.0.to_bits();
        let significand = u128::from(bits as u64);
        let exponent = (bits >> 64 & 0x7fff) as i32 - 16_383 - 63;
        let digits = match u32::try_from(-exponent) {
            Ok(shift @ 1..) => with_fraction(significand, shift),
            _ => doubled(significand, exponent.unsigned_abs()),
        };
        if self.0.is_negative() && digits != "0" { format!("-{digits}") } else { digits }
    }
}

/// Returns the digits of `significand` divided by 2 to the power of `shift`. A tie goes to even.
fn with_fraction(significand: u128, shift: u32) -> String {
    let one = 10_u128.pow(DECIMAL_PLACES as u32);
    // The product has 121 bits at most, so a longer shift gives 0 as well.
    let scaled = significand * one;
    let shift = shift.min(127);
    let rounded = (scaled + (1 << (shift - 1)) - 1 + (scaled >> shift & 1)) >> shift;
    let text = format!("{}.{:0DECIMAL_PLACES$}", rounded / one, rounded % one);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Returns the digits of `significand` times 2 to the power of `exponent`.
fn doubled(significand: u128, mut exponent: u32) -> String {
    const LIMB: u128 = 10_u128.pow(20);
    let mut limbs = vec![significand];
    while exponent > 0 {
        let step = exponent.min(60);
        exponent -= step;
        let mut carry = 0;
        for limb in &mut limbs {
            let wide = (*limb << step) + carry;
            *limb = wide % LIMB;
            carry = wide / LIMB;
        }
        limbs.extend(Some(carry).filter(|carry| *carry > 0));
    }
    let first = limbs.pop().unwrap_or_default().to_string();
    limbs.iter().rev().fold(first, |text, limb| text + &format!("{limb:020}"))
}

impl From<f64> for LongDouble {
    /// Returns the number that has the shortest digits of `double`, as a client would send them.
    fn from(double: f64) -> LongDouble {
        LongDouble(format!("{double:e}").parse().unwrap_or(X87DoubleExtended::NAN))
    }
}

impl Add for LongDouble {
    type Output = LongDouble;

    fn add(self, other: LongDouble) -> LongDouble {
        LongDouble((self.0 + other.0).value)
    }
}

impl Sub for LongDouble {
    type Output = LongDouble;

    fn sub(self, other: LongDouble) -> LongDouble {
        LongDouble((self.0 - other.0).value)
    }
}

#[cfg(test)]
mod tests {
    use super::LongDouble;

    /// The results are those of Redis 8.8 on x86-64.
    #[test]
    fn float_totals_have_the_digits_of_redis() {
        for (one, other, sum) in [
            ("0.1", "0.2", "0.3"),
            ("1000.1", "0.1", "1000.19999999999999996"),
            ("5.0e3", "-2e2", "4800"),
            ("1e20", "0.5", "100000000000000000000"),
            ("0", "-1e-30", "0"),
            ("-.5", "+0", "-0.5"),
        ] {
            let [one, other] = [one, other].map(|it| LongDouble::parse(it.as_bytes()).unwrap());
            assert_eq!((one + other).digits(), sum);
        }
        let large = LongDouble::parse(b"1e400").unwrap().digits();
        assert!(large.starts_with("100000000000000000002818") && large.ends_with("430221946880"));
    }

    #[test]
    fn only_numbers_in_the_range_are_parsed() {
        for text in ["", " 1", "1 ", "nan", "1e5000", "1e-5000", "1e", ".", "1e99999999999"] {
            assert_eq!(LongDouble::parse(text.as_bytes()), None, "{text}");
        }
        assert!(!LongDouble::parse(b"-Infinity").unwrap().is_finite());
    }
}
