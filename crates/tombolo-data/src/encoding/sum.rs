//! Sums: the increments of one writer, so that the increments of two islands add up.
//!
//! A counter's value is the value that was set last, plus the sums of all nodes that have been
//! leader. Only its own writer extends a sum. Setting or deleting the counter writes a reset into
//! each visible sum of another writer, and only later increments of that sum still count. After a
//! reset the writer starts a new sum. So a reset can be dropped once every member has it, and
//! the increments that it cancels.
//!
//! The sums of processes that have ended are [sealed and folded](crate::folding) into one.
//!
//! Nearly every sum is *plain*: it has met no reset and no seal, and has no decimal places. Each
//! conversion handles a plain sum inline, and leaves all others to a function of its own.

use super::{
    Bytes, CollectionType, Decimal, PartKey, at_distance, distance, take_number, try_take_number,
};
use std::ops::{Add, Sub};
use tombolo_core::{Dot, EntryRef, Incarnation, Store};

/// Length of the name of a sum.
pub const SUM_NAME: usize = 24;

/// Length of the value of a plain sum: the number of members, and the latest total.
const PLAIN: usize = 2 + 32;

/// The lowest bits of the first packed number of a plain sum: one total, and no folds.
const PACKED_PLAIN: u64 = 1 << 1;

/// The first half of a fraction's places counts in this unit.
const HALF: u128 = 10_u128.pow(18);

/// A sum of increments: an exact part and a floating-point part.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Total {
    /// Sum of the exact increments.
    pub exact: Decimal,
    /// Sum of the others: those beyond the range of a [`Decimal`].
    pub part: f64,
}

impl Total {
    /// Returns the increment that leads from the digits `before` to `after`. `None` if they are
    /// too far apart.
    pub(crate) fn step_between(before: Option<&[u8]>, after: &str) -> Option<Total> {
        let both = [before.unwrap_or(b"0"), after.as_bytes()];
        // Readers limit an integer to 64 bits.
        let exact = both.map(|it| Decimal::parse(it).filter(|it| i64::try_from(it.whole).is_ok()));
        Total::exact_step(exact).or_else(|| {
            let [before, after] = both.map(|it| str::from_utf8(it).ok()?.parse::<f64>().ok());
            Some(after? - before?).filter(|by| by.is_finite()).map(Total::from)
        })
    }

    /// Returns the exact increment from one number to another. `None` if one of them is missing.
    pub(crate) fn exact_step([before, after]: [Option<Decimal>; 2]) -> Option<Total> {
        Some(Total { exact: after? - before?, part: 0.0 })
    }
}

impl From<i64> for Total {
    #[inline]
    fn from(whole: i64) -> Total {
        Total { exact: i128::from(whole).into(), part: 0.0 }
    }
}

impl From<f64> for Total {
    fn from(part: f64) -> Total {
        Total { exact: Decimal::default(), part }
    }
}

impl Total {
    /// Returns the total, if it is a 64-bit integer without a floating-point part.
    #[inline(always)]
    pub(crate) fn as_integer(self) -> Option<i64> {
        let is_whole = self.part.to_bits() == 0 && self.exact.fraction == 0;
        i64::try_from(self.exact.whole).ok().filter(|_| is_whole)
    }

    /// Returns the digits of the number `base` plus this total. A missing base counts as 0, and a
    /// text that is no number stays as it is.
    #[inline]
    pub fn added_to(self, base: Option<&[u8]>) -> Bytes<'static> {
        let is_whole = base.is_none() && self.part == 0.0 && self.exact.fraction == 0;
        match i64::try_from(self.exact.whole) {
            Ok(whole) if is_whole => Bytes::digits(whole),
            _ => self.added_to_any(base),
        }
    }

    #[inline(never)]
    fn added_to_any(self, base: Option<&[u8]>) -> Bytes<'static> {
        let text = base.unwrap_or(b"0");
        let number = || str::from_utf8(text).ok();
        let whole = base.map_or(Some(0), |_| number()?.parse::<i64>().ok());
        if let Some(whole) = whole.filter(|_| self.part == 0.0 && self.exact.fraction == 0) {
            let sum = i128::from(whole).saturating_add(self.exact.whole);
            return Bytes::digits(sum.clamp(i64::MIN.into(), i64::MAX.into()) as i64);
        }
        if let Some(number) = Decimal::parse(text).filter(|_| self.part == 0.0) {
            return (number + self.exact).to_string().into_bytes().into();
        }
        match number().and_then(|text| text.parse::<f64>().ok()) {
            Some(number) => {
                (number + self.exact.to_float() + self.part).to_string().into_bytes().into()
            }
            None => Bytes::copied(text),
        }
    }

    /// Returns the value of a member that was set to `base`, with this total added.
    pub fn added_to_member(self, of: CollectionType, base: Option<&[u8]>) -> Bytes<'static> {
        if of != CollectionType::SortedSet {
            return self.added_to(base);
        }
        let score = base.and_then(|value| value.try_into().ok()).map_or(0.0, f64::from_be_bytes);
        let is_exact = self.part == 0.0 && self.exact != Decimal::default();
        let sum = match is_exact.then(|| Decimal::of_float(score)).flatten() {
            Some(score) => (score + self.exact).to_float(),
            None => finite(score + (self.exact.to_float() + self.part)),
        };
        Bytes::copied(&sum.to_be_bytes())
    }
}

impl Add for Total {
    type Output = Total;

    #[inline]
    fn add(self, other: Total) -> Total {
        Total { exact: self.exact + other.exact, part: finite(self.part + other.part) }
    }
}

impl Sub for Total {
    type Output = Total;

    #[inline]
    fn sub(self, other: Total) -> Total {
        Total { exact: self.exact - other.exact, part: finite(self.part - other.part) }
    }
}

/// Maps NaN, the result of infinity minus infinity, to zero.
#[inline]
fn finite(part: f64) -> f64 {
    if part.is_nan() { 0.0 } else { part }
}

/// The increments of one writer, and the share of those increments that resets have cancelled.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Sum {
    /// The sum at its latest version.
    latest: Versioned,
    /// The sum as the latest reset saw it.
    reset: Versioned,
    /// The total of the sums that were folded into this one, with the version that was sealed.
    folded: Versioned,
    /// Number of folds into this sum. Of two seals of one version, that with more folds counts.
    folds: u32,
    /// Number of members that the cluster had at the latest increment or seal.
    members: u16,
}

/// A total with a version that grows with each change. Version 0 means no total yet.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct Versioned {
    version: u64,
    total: Total,
}

impl Versioned {
    /// The numbers of its encoding.
    #[inline]
    fn numbers(self) -> [u64; 4] {
        let Total { exact: Decimal { whole, .. }, part } = self.total;
        [self.version, (whole >> 64) as u64, whole as u64, part.to_bits()]
    }

    /// Returns the encoding of a sum up to its latest total, which this is.
    #[inline(always)]
    fn after(self, members: u16) -> Bytes<'static> {
        Bytes::with_numbers(&members.to_be_bytes(), self.numbers())
    }

    fn later(self, other: Versioned) -> Versioned {
        if other.version > self.version { other } else { self }
    }
}

impl Sum {
    /// Parses the value of a record. Returns `None` if the value is not a sum.
    #[inline(always)]
    pub fn parse(value: &[u8]) -> Option<Sum> {
        Sum::with_parsed(value, |sum| sum)
    }

    /// Calls `look` with the sum in `value`. The compiler makes a copy of `look` for plain sums,
    /// from which it leaves out all that concerns resets and seals.
    #[inline(always)]
    fn with_parsed<R>(value: &[u8], look: impl FnOnce(Sum) -> R) -> Option<R> {
        match plain(value) {
            Some((members, latest)) => Some(look(Sum { latest, members, ..Sum::default() })),
            None => Sum::parse_any(value).map(look),
        }
    }

    /// Returns the version and the total of a plain sum of integers.
    #[inline(always)]
    pub(crate) fn integer_in(value: &[u8]) -> Option<(u64, i64)> {
        let (_, Versioned { version, total }) = plain(value)?;
        Some((version, total.as_integer()?)).filter(|_| version > 0)
    }

    /// Returns the value of a plain sum of integers, in a cluster of `members` members.
    #[inline(always)]
    pub(crate) fn of_integer(total: i64, version: u64, members: u16) -> Bytes<'static> {
        Versioned { version, total: total.into() }.after(members)
    }

    #[inline(never)]
    fn parse_any(value: &[u8]) -> Option<Sum> {
        let (value, fractions) = split_fractions(value)?;
        let (members, rest) = value.split_first_chunk()?;
        let members = u16::from_be_bytes(*members);
        let (parts, folds) = rest.as_chunks();
        let (parts, folded, folds) = match folds {
            [] => (parts, Versioned::default(), 0),
            folds => {
                let (folded, parts) = parts.split_last()?;
                (parts, read(*folded), u32::from_be_bytes(folds.try_into().ok()?))
            }
        };
        let (latest, reset) = match parts {
            [latest] => (read(*latest), Versioned::default()),
            [latest, reset] => (read(*latest), read(*reset)),
            _ => return None,
        };
        let mut sum = Sum { latest, reset, folded, folds, members };
        for (it, bytes) in
            [&mut sum.latest, &mut sum.reset, &mut sum.folded].iter_mut().zip(fractions)
        {
            it.total.exact = Decimal::new(it.total.exact.whole, u128::from_be_bytes(*bytes));
        }
        Some(sum)
    }

    /// Returns the increments in the value of a sum's record that no reset has seen.
    pub fn total_in(value: Option<&[u8]>) -> Total {
        value.and_then(|value| Sum::with_parsed(value, Sum::total)?).unwrap_or_default()
    }

    /// Returns true if the value of a record is a sum with increments that no reset has seen.
    #[inline]
    pub fn has_total(value: &[u8]) -> bool {
        Sum::with_parsed(value, |sum| sum.is_open()) == Some(true)
    }

    /// Returns true if the value of a sum's record has no increments left, and stands for a delete.
    pub fn is_reset(value: &[u8]) -> bool {
        Sum::with_parsed(value, |sum| sum.is_open()) == Some(false)
    }

    /// Returns the dot of the reset that has seen most, if `record` is a sum's and holds any.
    pub fn latest_reset(store: &dyn Store, record: &[u8]) -> Option<Dot> {
        PartKey::parse(record).filter(|part| part.role.is_sum())?;
        let mut latest = None;
        store.entries(record, &mut |entry| {
            let reset = entry.value.and_then(Sum::parse).filter(|sum| sum.total().is_none());
            latest = latest.max(reset.map(|sum| (sum.reset.version, entry.dot)));
        });
        latest.map(|(_, dot)| dot)
    }

    /// Returns true if the value of a sum's record was sealed, and not increased since.
    pub fn is_sealed(value: &[u8]) -> bool {
        Sum::with_parsed(value, |sum| sum.folded.version == sum.latest.version) == Some(true)
    }

    /// Returns true if `value` comes from an increment: it is neither a reset nor sealed.
    #[inline]
    pub(crate) fn has_increments(value: &[u8]) -> bool {
        let is_increment = |sum: Sum| sum.is_open() && sum.folded.version != sum.latest.version;
        Sum::with_parsed(value, is_increment) != Some(false)
    }

    /// Number of members that the cluster had at the latest increment or seal.
    pub fn members(self) -> u16 {
        self.members
    }

    /// The version of the latest increment.
    pub fn version(self) -> u64 {
        self.latest.version
    }

    /// The name of a sum that `writer` begins for `member`, with a number that it uses only once.
    /// The name holds the member's position too, because a field may consist of sums alone.
    #[inline]
    pub fn name(member: &[u8], position: u64, writer: Incarnation, unique: u64) -> Bytes<'static> {
        Bytes::with_numbers(member, [position, writer.0, unique])
    }

    /// The position of the member that the sum with this name belongs to.
    pub fn position(name: &[u8]) -> u64 {
        let own = &name[name.len().saturating_sub(SUM_NAME)..];
        own.first_chunk().map_or(0, |position| u64::from_be_bytes(*position))
    }

    /// Encodes the sum as the value of its record.
    #[inline(always)]
    pub fn to_bytes(self) -> Bytes<'static> {
        if self.has_only_latest() && self.latest.total.exact.fraction == 0 {
            return self.latest.after(self.members);
        }
        self.any_to_bytes()
    }

    #[inline(never)]
    fn any_to_bytes(&self) -> Bytes<'static> {
        let mut bytes = self.latest.after(self.members);
        if self.reset.version > 0 {
            write(self.reset, &mut bytes);
        }
        if self.folded.version > 0 {
            write(self.folded, &mut bytes);
            bytes.extend(&self.folds.to_be_bytes());
        }
        let fractions = [self.latest, self.reset, self.folded].map(|it| it.total.exact.fraction);
        let count = fractions.iter().rposition(|it| *it > 0).map_or(0, |last| last + 1);
        write_fractions(fractions[..count].iter().copied(), &mut bytes);
        bytes
    }

    /// Returns a short form of the value of a record, for a sum whose versions are close to `near`.
    /// `None` if the value has none.
    #[inline]
    pub fn pack(value: &[u8], near: u64) -> Option<Bytes<'static>> {
        match plain(value) {
            Some((members, Versioned { version, total })) if total.part.to_bits() == 0 => {
                let whole = distance(i64::try_from(total.exact.whole).ok()?.cast_unsigned(), 0);
                let head = u64::from(members) << 3 | PACKED_PLAIN;
                Some(Bytes::of_numbers([head, distance(version, near), whole.checked_mul(2)?]))
            }
            _ => Sum::pack_any(value, near),
        }
    }

    #[inline(never)]
    fn pack_any(value: &[u8], near: u64) -> Option<Bytes<'static>> {
        let (value, fractions) = split_fractions(value)?;
        let (members, rest) = value.split_first_chunk()?;
        let (totals, folds) = rest.as_chunks();
        (matches!(totals.len(), 1..4) && matches!(folds.len(), 0 | 4)).then_some(())?;
        let members = u64::from(u16::from_be_bytes(*members));
        let mut packed = Bytes::new();
        packed
            .push_number(members << 3 | (totals.len() as u64) << 1 | u64::from(!folds.is_empty()));
        for Versioned { version, total } in totals.iter().copied().map(read) {
            let whole = distance(i64::try_from(total.exact.whole).ok()?.cast_unsigned(), 0);
            let has_part = total.part.to_bits() != 0;
            packed.push_number(distance(version, near));
            packed.push_number(whole.checked_mul(2)? | u64::from(has_part));
            if has_part {
                // The last bytes of a float are mostly 0.
                packed.push_number(total.part.to_bits().swap_bytes());
            }
        }
        folds
            .try_into()
            .into_iter()
            .for_each(|it| packed.push_number(u32::from_be_bytes(it).into()));
        for fraction in fractions.iter().copied().map(u128::from_be_bytes) {
            // The later half of the places is mostly 0.
            packed.push_number((fraction / HALF).try_into().ok()?);
            packed.push_number((fraction % HALF) as u64);
        }
        Some(packed)
    }

    /// Returns true if [`Sum::unpack`] can read these bytes.
    pub fn is_packed(mut packed: &[u8]) -> bool {
        let mut numbers = std::iter::from_fn(|| try_take_number(&mut packed));
        let Some(head) = numbers.next() else { return false };
        let has_totals = (0..(head >> 1 & 3).max(1)).all(|_| {
            let whole = numbers.nth(1);
            whole.is_some_and(|whole| whole & 1 == 0 || numbers.next().is_some())
        });
        let has_folds = head & 1 == 0 || numbers.next().is_some();
        // Each fraction takes two numbers, and one byte counts the fractions.
        let rest = numbers.count();
        has_totals && has_folds && rest % 2 == 0 && rest / 2 <= u8::MAX.into() && packed.is_empty()
    }

    /// Returns the value of which [`Sum::pack`] has made `packed`.
    #[inline]
    pub fn unpack(packed: &[u8], near: u64) -> Bytes<'static> {
        let mut rest = packed;
        let head = take_number(&mut rest);
        let version = at_distance(take_number(&mut rest), near);
        let whole = take_number(&mut rest);
        // A floating-point part, another total, folds or a fraction would follow.
        if !rest.is_empty() {
            return Sum::unpack_any(packed, near);
        }
        let total = Total::from(at_distance(whole >> 1, 0).cast_signed());
        Versioned { version, total }.after((head >> 3) as u16)
    }

    #[inline(never)]
    fn unpack_any(mut packed: &[u8], near: u64) -> Bytes<'static> {
        let head = take_number(&mut packed);
        let mut total = || {
            let version = at_distance(take_number(&mut packed), near);
            let whole = take_number(&mut packed);
            let part = if whole & 1 == 1 { take_number(&mut packed).swap_bytes() } else { 0 };
            let exact = i128::from(at_distance(whole >> 1, 0).cast_signed()).into();
            Versioned { version, total: Total { exact, part: f64::from_bits(part) } }
        };
        let mut value = total().after((head >> 3) as u16);
        (1..head >> 1 & 3).for_each(|_| write(total(), &mut value));
        if head & 1 == 1 {
            value.extend(&(take_number(&mut packed) as u32).to_be_bytes());
        }
        let fractions = std::iter::from_fn(|| {
            let first = (!packed.is_empty()).then(|| u128::from(take_number(&mut packed)))?;
            Some(first * HALF + u128::from(take_number(&mut packed)))
        });
        write_fractions(fractions, &mut value);
        value
    }

    /// Merges two concurrent versions of one sum.
    #[must_use]
    pub fn join(self, other: Sum) -> Sum {
        let latest = self.latest.later(other.latest);
        let reset = self.reset.later(other.reset);
        let (_, members) = (self.version(), self.members).max((other.version(), other.members));
        let open = Sum { latest, reset, members, ..Sum::default() };
        // A fold waits until every member has its sums. So a reset of its target had seen them too.
        let seals = [self, other].into_iter().filter(|sum| sum.folded.version > reset.version);
        let seal = seals.max_by_key(|sum| (sum.folds, sum.folded.version));
        seal.map_or(open, |Sum { folded, folds, .. }| Sum { folded, folds, ..open })
    }

    /// Returns the sum of the increments that no reset has seen. `None` if there are none.
    #[inline(always)]
    pub fn total(self) -> Option<Total> {
        if !self.is_open() {
            return None;
        }
        let Total { exact, part } = self.latest.total;
        // Adding zero turns -0 into 0, as the sum of the three totals does.
        Some(if self.has_only_latest() {
            Total { exact, part: finite(part) + 0.0 }
        } else {
            self.net()
        })
    }

    #[inline(never)]
    fn net(&self) -> Total {
        self.folded.total + (self.latest.total - self.reset.total)
    }

    /// Returns true if there are increments that no reset has seen.
    #[inline(always)]
    fn is_open(&self) -> bool {
        self.latest.version > self.reset.version
    }

    /// Returns true if the sum has met neither a reset nor a seal.
    #[inline(always)]
    fn has_only_latest(&self) -> bool {
        self.reset.version == 0 && self.folded.version == 0
    }

    /// The sum after another increment by its own writer, in a cluster of `members` members.
    /// `version` is higher than any before.
    #[must_use]
    #[inline(always)]
    pub fn increased(self, by: Total, version: u64, members: u16) -> Sum {
        debug_assert!(version > self.latest.version, "a merge keeps the later version of a sum");
        let total = self.latest.total + by;
        Sum { latest: Versioned { version, total }, members, ..self }
    }

    /// The sum once its writer is known to have ended, in a cluster of `members` members.
    #[must_use]
    pub fn sealed(self, members: u16) -> Sum {
        Sum { folded: Versioned { version: self.version(), ..self.folded }, members, ..self }
    }

    /// The sealed sum after it took over `total` from sums that are deleted.
    #[must_use]
    pub fn folded(self, total: Total) -> Sum {
        debug_assert_eq!(self.folded.version, self.version(), "only sealed sums are folded");
        let folded = Versioned { total: total + self.folded.total, ..self.folded };
        Sum { folded, folds: self.folds.saturating_add(1), ..self }
    }

    /// The writer of the sum with this name.
    #[inline]
    pub fn writer(name: &[u8]) -> Incarnation {
        let writer = name[..name.len().saturating_sub(8)].last_chunk();
        Incarnation(writer.map_or(0, |writer| u64::from_be_bytes(*writer)))
    }

    /// Returns true if `remover` must reset the sum in `entry`, because another process may write
    /// it meanwhile. Otherwise a plain delete does, which leaves nothing behind.
    pub fn needs_reset(remover: Incarnation, name: &[u8], entry: EntryRef<'_>) -> bool {
        // The sum of a proposal is written by a leader, so its origin is never the remover.
        let is_own = Sum::writer(name) == remover && entry.dot.origin == remover;
        // Only renewals follow a seal, and a clear marker removes those with their original.
        let is_final = is_own || entry.value.is_some_and(Sum::is_sealed);
        // A sum that has met a reset may have siblings, which another node replaces by an outcome.
        let has_met_reset = |value| Sum::with_parsed(value, |sum| sum.reset.version > 0);
        !is_final || entry.value.and_then(has_met_reset) == Some(true)
    }

    /// The sum after a client set or deleted the counter.
    #[must_use]
    pub fn reset(self) -> Sum {
        let seen = self.latest.later(self.reset);
        Sum { latest: seen, reset: seen, members: self.members, ..Sum::default() }
    }
}

/// Returns the number of members and the latest total, if `value` is that of a plain sum.
#[inline(always)]
fn plain(value: &[u8]) -> Option<(u16, Versioned)> {
    let [high, low, latest @ ..] = <&[u8; PLAIN]>::try_from(value).ok()?;
    Some((u16::from_be_bytes([*high, *low]), read(*latest)))
}

#[inline(always)]
fn read(bytes: [u8; 32]) -> Versioned {
    let (version, rest) = bytes.split_at(8);
    let (whole, part) = rest.split_at(16);
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().unwrap_or_default());
    let whole = i128::from_be_bytes(whole.try_into().unwrap_or_default());
    let total = Total { exact: whole.into(), part: f64::from_bits(number(part)) };
    Versioned { version: number(version), total }
}

/// Splits the value of a record into its fixed-size part, and the fractions of its totals. A
/// value with fractions ends with their number, so its length is odd.
#[inline]
fn split_fractions(value: &[u8]) -> Option<(&[u8], &[[u8; 16]])> {
    if value.len().is_multiple_of(2) {
        return Some((value, &[]));
    }
    let (count @ 1..=3, rest) = value.split_last()? else { return None };
    let (value, fractions) = rest.split_at(rest.len().checked_sub(16 * usize::from(*count))?);
    Some((value, fractions.as_chunks().0))
}

#[inline]
fn write_fractions(fractions: impl Iterator<Item = u128>, bytes: &mut Bytes<'_>) {
    let count = fractions.map(|it| bytes.extend(&it.to_be_bytes())).fold(0, |count, ()| count + 1);
    if count > 0 {
        bytes.extend(&[count]);
    }
}

fn write(value: Versioned, bytes: &mut Bytes<'_>) {
    bytes.extend(value.numbers().map(u64::to_be_bytes).as_flattened());
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Total = Total { exact: Decimal { whole: 1, fraction: 0 }, part: 0.0 };

    fn whole(sum: Sum) -> Option<i128> {
        sum.total().map(|total| total.exact.whole)
    }

    #[test]
    fn values_are_read_as_they_are_written() {
        let exact = Decimal::parse(b"-4.0000000000000000000025").unwrap();
        let sum = Sum::default().increased(Total { exact, part: 0.5 }, 3, 3);
        let reopened = sum.reset().increased(ONE, 4, 3);
        for sum in [sum, sum.reset(), reopened, sum.sealed(2), reopened.sealed(2).folded(ONE)] {
            assert_eq!(Sum::parse(&sum.to_bytes()), Some(sum));
            assert_eq!(Sum::unpack(&Sum::pack(&sum.to_bytes(), 9).unwrap(), 9), sum.to_bytes());
        }
        assert_eq!(Sum::parse(&[0; 31]), None);
    }

    #[test]
    fn a_plain_sum_is_converted_like_any_other() {
        let wholes = [0, 1, -1, 1 << 61, -(1 << 62), i64::MAX.into(), i128::MIN];
        for (whole, part) in wholes.into_iter().flat_map(|it| [(it, 0.0), (it, -0.0), (it, 0.5)]) {
            let total = Total { exact: whole.into(), part };
            let sum =
                Sum { latest: Versioned { version: 300, total }, members: 3, ..Sum::default() };
            let value = sum.to_bytes();
            assert_eq!(value, sum.any_to_bytes());
            assert_eq!(Sum::parse(&value), Sum::parse_any(&value));
            assert_eq!(Sum::total_in(Some(&value)).part.to_bits(), sum.net().part.to_bits());
            assert_eq!(sum.total(), Some(sum.net()));
            assert_eq!(total.added_to(None), total.added_to_any(None));
            assert_eq!(Sum::pack(&value, 9), Sum::pack_any(&value, 9));
            assert!(Sum::pack(&value, 9).is_none_or(|packed| Sum::unpack(&packed, 9) == value));
        }
    }

    #[test]
    fn a_reset_takes_away_what_it_saw() {
        let seen = Sum::default().increased(ONE, 1, 3).increased(ONE, 2, 3);
        assert_eq!((whole(seen), whole(seen.reset())), (Some(2), None));
        let unseen = seen.increased(ONE, 3, 3);
        for joined in [unseen.join(seen.reset()), seen.reset().join(unseen)] {
            assert_eq!(whole(joined), Some(1));
            assert_eq!(whole(joined.increased(ONE, 4, 3)), Some(2));
        }
        assert_eq!(whole(unseen.reset().join(seen.reset())), None);
    }

    #[test]
    fn a_fold_beats_a_seal_loses_to_a_reset_and_survives_a_late_increment() {
        let sum = Sum::default().increased(ONE, 1, 3);
        let fold = sum.sealed(3).folded(Total::from(10));
        let cases =
            [(sum.sealed(3), Some(11)), (sum.reset(), None), (sum.increased(ONE, 2, 3), Some(12))];
        for (other, total) in cases {
            assert_eq!(whole(fold.join(other)), total);
            assert_eq!(fold.join(other), other.join(fold));
        }
        assert_eq!(whole(fold.join(sum.reset()).join(sum.increased(ONE, 2, 3))), Some(1));
    }

    #[test]
    fn the_name_of_a_sum_tells_its_writer() {
        let name = Sum::name(b"field", 6, Incarnation(7), 8);
        assert_eq!(Sum::writer(&name), Incarnation(7));
    }
}
