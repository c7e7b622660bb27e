//! Counter shards, by which concurrent increments add up.
//!
//! If `INCR` stored the new total, one of two concurrent increments would be lost. So each writer
//! keeps its own increments in a record of its own, a *shard*, as Cassandra does. A counter's value
//! is the string that was last set, plus the totals of all shards. For example, `k` was set to 5.
//! During a partition, node A adds 2 and node B adds 1. After the merge, `k` has the string `5` and
//! two shards, and readers see 8. Hash fields and scores have shards in the same way.
//!
//! # Resets
//!
//! `SET` and `DEL` must cancel only the increments that they have seen. Deleting another writer's
//! shard would not do that: if that writer increments concurrently, its new version brings the
//! entire total back. So they write a *reset* into the shard, which notes the total that was seen.
//! For example, A resets B's shard at 3 while B raises it to 4. The [merged](CounterShard::merge)
//! shard counts 4 - 3 = 1. A writer that sees its shard fully reset begins a new one. So a reset
//! can be freed once every node has the reset, and the increments that it cancels.
//!
//! # Compaction
//!
//! Every restart of a writer adds a shard. The leader therefore *freezes* the shards of processes
//! that have ended, and then *compacts* them into one (`gc/compaction.rs`).
//!
//! # Plain shards
//!
//! Nearly every shard is *plain*: it was never reset or frozen, and has no decimal places. Each
//! conversion handles a plain shard inline, and passes all others to a slower `…_any` function.

use super::{Bytes, CollectionType, Subkey, at_distance, distance, take_number, try_take_number};
use std::fmt;
use std::ops::{Add, Neg, Sub};
use tombolo_core::{Dot, EntryRef, Incarnation, Store};

/// The length of the id at the end of a shard's name, in bytes: see [`CounterShard::name`].
pub const SHARD_ID_BYTES: usize = 24;

/// The length in bytes of an encoded *plain* shard, one that was never reset or frozen and has no
/// decimal places. It has the cluster size, and one [`VersionedTotal`].
const PLAIN_BYTES: usize = 2 + 32;

/// The flags with which [`CounterShard::pack`] marks a shard that was never reset or frozen. They
/// are the low three bits of the first packed number. Bits 1 and 2 count the totals that follow,
/// here one. Bit 0 says whether a count of compactions follows, here not.
const PACKED_PLAIN: u64 = 1 << 1;

/// A fraction has 36 digits, and is packed as two numbers of 18 digits. This is the divisor.
const FRACTION_HALF_UNIT: u128 = 10_u128.pow(18);

/// Number of digits after the point.
const DECIMAL_PLACES: usize = 36;

/// The number 1 in the unit of [`Decimal::fraction`].
const SCALED_ONE: u128 = 10_u128.pow(DECIMAL_PLACES as u32);

/// One writer's increments of a counter, a hash field or a score. This is the value of a record.
///
/// The shard contributes `compacted + latest - reset` to the number. It contributes nothing if a
/// `SET` or `DEL` has cancelled its latest increment.
///
/// Invariant: only the shard's own writer raises `latest`, and each increment raises its version.
/// So a merge can simply keep the higher version of `latest`, and of `reset`.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct CounterShard {
    /// The total of all increments that the writer has made in this shard.
    latest: VersionedTotal,
    /// The value that `latest` had when a `SET` or `DEL` last cancelled the increments. Such a
    /// cancellation is called a *reset*.
    reset: VersionedTotal,
    /// The total of other shards, which compaction has moved into this one. Compaction first
    /// *freezes* a shard: it marks the shard as final, because its writer has ended. The version of
    /// this field is that of `latest` at the freeze, or 0 if the shard was never frozen.
    compacted: VersionedTotal,
    /// How often other shards were compacted into this one. A merge prefers the higher count, so
    /// that a compaction wins over a concurrent freeze.
    compactions: u32,
    /// The number of nodes in the cluster at the latest increment or freeze. If the cluster is
    /// smaller now, a node that the cluster has forgotten may still have this shard, so compaction
    /// leaves the shard alone.
    cluster_size: u16,
}

impl CounterShard {
    /// Parses the value of a record. Returns `None` if the value is not a shard.
    #[inline(always)]
    pub fn parse(value: &[u8]) -> Option<CounterShard> {
        CounterShard::with_parsed(value, |shard| shard)
    }

    /// Parses the shard in `value`, and calls `inspect` with it. Most shards were never reset or
    /// frozen. The compiler inlines a separate copy of `inspect` for those, and removes all code
    /// for resets and compaction from that copy.
    #[inline(always)]
    fn with_parsed<R>(value: &[u8], inspect: impl FnOnce(CounterShard) -> R) -> Option<R> {
        match parse_plain_shard(value) {
            Some((cluster_size, latest)) => {
                Some(inspect(CounterShard { latest, cluster_size, ..CounterShard::default() }))
            }
            None => CounterShard::parse_any(value).map(inspect),
        }
    }

    /// Returns the version and the total, if `value` is a shard that was never reset or frozen, and
    /// whose total is a 64-bit integer.
    #[inline(always)]
    pub(crate) fn integer_in(value: &[u8]) -> Option<(u64, i64)> {
        let (_, VersionedTotal { version, total }) = parse_plain_shard(value)?;
        (version > 0).then_some((version, total.as_integer()?))
    }

    /// Encodes a plain shard with an integer total, in a cluster of `cluster_size` nodes.
    #[inline(always)]
    pub(crate) fn of_integer(total: i64, version: u64, cluster_size: u16) -> Bytes<'static> {
        VersionedTotal { version, total: total.into() }.encode_as_latest(cluster_size)
    }

    #[inline(never)]
    fn parse_any(value: &[u8]) -> Option<CounterShard> {
        let (value, fractions) = split_fractions(value)?;
        let (cluster_size, rest) = value.split_first_chunk()?;
        let cluster_size = u16::from_be_bytes(*cluster_size);
        let (parts, compactions) = rest.as_chunks();
        let (parts, compacted, compactions) = match compactions {
            [] => (parts, VersionedTotal::default(), 0),
            compactions => {
                let (compacted, parts) = parts.split_last()?;
                (parts, read_total(*compacted), u32::from_be_bytes(compactions.try_into().ok()?))
            }
        };
        let (latest, reset) = match parts {
            [latest] => (read_total(*latest), VersionedTotal::default()),
            [latest, reset] => (read_total(*latest), read_total(*reset)),
            _ => return None,
        };
        let mut shard = CounterShard { latest, reset, compacted, compactions, cluster_size };
        for (it, bytes) in
            [&mut shard.latest, &mut shard.reset, &mut shard.compacted].iter_mut().zip(fractions)
        {
            it.total.exact = Decimal::new(it.total.exact.integer, u128::from_be_bytes(*bytes));
        }
        Some(shard)
    }

    /// Does [`CounterShard::total`] for an encoded shard. A missing or malformed value counts as 0.
    pub fn total_in(value: Option<&[u8]>) -> CounterTotal {
        value
            .and_then(|value| CounterShard::with_parsed(value, CounterShard::total)?)
            .unwrap_or_default()
    }

    /// Returns true if `value` is a shard with increments that no `SET` or `DEL` has cancelled.
    #[inline]
    pub fn has_total(value: &[u8]) -> bool {
        CounterShard::with_parsed(value, |shard| shard.is_open()) == Some(true)
    }

    /// Returns true if `value` is a shard whose increments were all reset. Readers treat such a
    /// shard as deleted.
    pub fn is_reset(value: &[u8]) -> bool {
        CounterShard::with_parsed(value, |shard| shard.is_open()) == Some(false)
    }

    /// Returns the dot of the latest *reset* among the siblings of `record`: the version by which a
    /// `SET` or `DEL` has cancelled the most increments. Returns `None` if the record is no shard,
    /// or has no reset.
    pub fn latest_reset(store: &dyn Store, record: &[u8]) -> Option<Dot> {
        Subkey::parse(record).filter(|subkey| subkey.role.is_shard())?;
        let mut latest = None;
        store.entries(record, &mut |entry| {
            let reset =
                entry.value.and_then(CounterShard::parse).filter(|shard| shard.total().is_none());
            latest = latest.max(reset.map(|shard| (shard.reset.version, entry.dot)));
        });
        latest.map(|(_, dot)| dot)
    }

    /// Returns true if `value` is a *frozen* shard: compaction has marked it as final, because its
    /// writer has ended, and it has not been incremented since.
    pub fn is_frozen(value: &[u8]) -> bool {
        CounterShard::with_parsed(value, |shard| shard.compacted.version == shard.latest.version)
            == Some(true)
    }

    /// Returns true if `value` was written by an increment, and not by a reset or by compaction.
    #[inline]
    pub(crate) fn has_increments(value: &[u8]) -> bool {
        let is_increment = |shard: CounterShard| {
            shard.is_open() && shard.compacted.version != shard.latest.version
        };
        CounterShard::with_parsed(value, is_increment) != Some(false)
    }

    /// Returns the number of nodes that the cluster had at the latest increment or freeze.
    pub fn cluster_size(self) -> u16 {
        self.cluster_size
    }

    /// The version of the latest increment.
    pub fn version(self) -> u64 {
        self.latest.version
    }

    /// Returns the record name for a new shard of `element`. `unique` is a number that `writer`
    /// uses only once.
    ///
    /// The name includes the field's `position` in its hash, because a field that was only ever
    /// incremented has no other record that could store the position.
    #[inline]
    pub fn name(element: &[u8], position: u64, writer: Incarnation, unique: u64) -> Bytes<'static> {
        Bytes::with_numbers(element, [position, writer.0, unique])
    }

    /// Reads from a shard's `name` the position of its hash field: the field's place in the order
    /// of insertion.
    pub fn position(name: &[u8]) -> u64 {
        let own = &name[name.len().saturating_sub(SHARD_ID_BYTES)..];
        own.first_chunk().map_or(0, |position| u64::from_be_bytes(*position))
    }

    /// Encodes the shard as the value of its record.
    #[inline(always)]
    pub fn to_bytes(self) -> Bytes<'static> {
        if self.has_only_latest() && self.latest.total.exact.fraction == 0 {
            return self.latest.encode_as_latest(self.cluster_size);
        }
        self.any_to_bytes()
    }

    #[inline(never)]
    fn any_to_bytes(&self) -> Bytes<'static> {
        let mut bytes = self.latest.encode_as_latest(self.cluster_size);
        if self.reset.version > 0 {
            write_total(self.reset, &mut bytes);
        }
        if self.compacted.version > 0 {
            write_total(self.compacted, &mut bytes);
            bytes.extend(&self.compactions.to_be_bytes());
        }
        let fractions = [self.latest, self.reset, self.compacted].map(|it| it.total.exact.fraction);
        let count = fractions.iter().rposition(|it| *it > 0).map_or(0, |last| last + 1);
        write_fractions(fractions[..count].iter().copied(), &mut bytes);
        bytes
    }

    /// Returns a compact form of an encoded shard, which the store keeps in memory. Each version is
    /// stored as its difference from `near`, which takes few bytes if they are close. Returns
    /// `None` if the value cannot be packed.
    #[inline]
    pub fn pack(value: &[u8], near: u64) -> Option<Bytes<'static>> {
        match parse_plain_shard(value) {
            Some((cluster_size, VersionedTotal { version, total }))
                if total.float.to_bits() == 0 =>
            {
                let integer = distance(i64::try_from(total.exact.integer).ok()?.cast_unsigned(), 0);
                let head = u64::from(cluster_size) << 3 | PACKED_PLAIN;
                Some(Bytes::of_numbers([head, distance(version, near), integer.checked_mul(2)?]))
            }
            _ => CounterShard::pack_any(value, near),
        }
    }

    #[inline(never)]
    fn pack_any(value: &[u8], near: u64) -> Option<Bytes<'static>> {
        let (value, fractions) = split_fractions(value)?;
        let (cluster_size, rest) = value.split_first_chunk()?;
        let (totals, compactions) = rest.as_chunks();
        (matches!(totals.len(), 1..4) && matches!(compactions.len(), 0 | 4)).then_some(())?;
        let cluster_size = u64::from(u16::from_be_bytes(*cluster_size));
        let mut packed = Bytes::new();
        packed.push_number(
            cluster_size << 3 | (totals.len() as u64) << 1 | u64::from(!compactions.is_empty()),
        );
        for VersionedTotal { version, total } in totals.iter().copied().map(read_total) {
            let integer = distance(i64::try_from(total.exact.integer).ok()?.cast_unsigned(), 0);
            let has_float = total.float.to_bits() != 0;
            packed.push_number(distance(version, near));
            packed.push_number(integer.checked_mul(2)? | u64::from(has_float));
            if has_float {
                // The low bytes of a float are usually 0. Swapping the bytes turns them into
                // leading zeros, which LEB128 leaves out.
                packed.push_number(total.float.to_bits().swap_bytes());
            }
        }
        compactions
            .try_into()
            .into_iter()
            .for_each(|it| packed.push_number(u32::from_be_bytes(it).into()));
        for fraction in fractions.iter().copied().map(u128::from_be_bytes) {
            // The last 18 decimal places are usually 0, and then take one byte.
            packed.push_number((fraction / FRACTION_HALF_UNIT).try_into().ok()?);
            packed.push_number((fraction % FRACTION_HALF_UNIT) as u64);
        }
        Some(packed)
    }

    /// Returns true if [`CounterShard::unpack`] can read these bytes.
    pub fn is_packed(mut packed: &[u8]) -> bool {
        let mut numbers = std::iter::from_fn(|| try_take_number(&mut packed));
        let Some(head) = numbers.next() else { return false };
        let has_totals = (0..(head >> 1 & 3).max(1)).all(|_| {
            let integer = numbers.nth(1);
            integer.is_some_and(|integer| integer & 1 == 0 || numbers.next().is_some())
        });
        let has_compactions = head & 1 == 0 || numbers.next().is_some();
        // Each fraction takes two numbers, and one byte counts the fractions.
        let rest = numbers.count();
        has_totals
            && has_compactions
            && rest % 2 == 0
            && rest / 2 <= u8::MAX.into()
            && packed.is_empty()
    }

    /// The inverse of [`CounterShard::pack`], with the same `near`.
    #[inline]
    pub fn unpack(packed: &[u8], near: u64) -> Bytes<'static> {
        let mut rest = packed;
        let head = take_number(&mut rest);
        let version = at_distance(take_number(&mut rest), near);
        let integer = take_number(&mut rest);
        // More bytes mean that the shard is not plain, or has a floating-point part.
        if !rest.is_empty() {
            return CounterShard::unpack_any(packed, near);
        }
        let total = CounterTotal::from(at_distance(integer >> 1, 0).cast_signed());
        VersionedTotal { version, total }.encode_as_latest((head >> 3) as u16)
    }

    #[inline(never)]
    fn unpack_any(mut packed: &[u8], near: u64) -> Bytes<'static> {
        let head = take_number(&mut packed);
        let mut total = || {
            let version = at_distance(take_number(&mut packed), near);
            let integer = take_number(&mut packed);
            let float = if integer & 1 == 1 { take_number(&mut packed).swap_bytes() } else { 0 };
            let exact = i128::from(at_distance(integer >> 1, 0).cast_signed()).into();
            VersionedTotal { version, total: CounterTotal { exact, float: f64::from_bits(float) } }
        };
        let mut value = total().encode_as_latest((head >> 3) as u16);
        (1..head >> 1 & 3).for_each(|_| write_total(total(), &mut value));
        if head & 1 == 1 {
            value.extend(&(take_number(&mut packed) as u32).to_be_bytes());
        }
        let fractions = std::iter::from_fn(|| {
            let first = (!packed.is_empty()).then(|| u128::from(take_number(&mut packed)))?;
            Some(first * FRACTION_HALF_UNIT + u128::from(take_number(&mut packed)))
        });
        write_fractions(fractions, &mut value);
        value
    }

    /// Merges two concurrent versions of one shard.
    #[must_use]
    pub fn merge(self, other: CounterShard) -> CounterShard {
        let latest = self.latest.later(other.latest);
        let reset = self.reset.later(other.reset);
        let (_, cluster_size) =
            (self.version(), self.cluster_size).max((other.version(), other.cluster_size));
        let open = CounterShard { latest, reset, cluster_size, ..CounterShard::default() };
        // Drop the `compacted` total if a reset has cancelled the version at which the shard was
        // frozen. That is right even if the reset was concurrent with the compaction. Compaction
        // waits until every node has all the shards that it combines. So the node that wrote the
        // reset had seen those shards too, and meant to cancel their total.
        let freezes =
            [self, other].into_iter().filter(|shard| shard.compacted.version > reset.version);
        let freeze = freezes.max_by_key(|shard| (shard.compactions, shard.compacted.version));
        freeze.map_or(open, |CounterShard { compacted, compactions, .. }| CounterShard {
            compacted,
            compactions,
            ..open
        })
    }

    /// Returns the sum of the increments that no `SET` or `DEL` has cancelled. `None` if there are
    /// none.
    #[inline(always)]
    pub fn total(self) -> Option<CounterTotal> {
        if !self.is_open() {
            return None;
        }
        let CounterTotal { exact, float } = self.latest.total;
        // Adding zero turns -0 into 0, so that the result equals that of `net`.
        Some(if self.has_only_latest() {
            CounterTotal { exact, float: nan_to_zero(float) + 0.0 }
        } else {
            self.net()
        })
    }

    #[inline(never)]
    fn net(&self) -> CounterTotal {
        self.compacted.total + (self.latest.total - self.reset.total)
    }

    /// Returns true if there are increments that no `SET` or `DEL` has cancelled.
    #[inline(always)]
    fn is_open(&self) -> bool {
        self.latest.version > self.reset.version
    }

    /// Returns true if the shard was never reset or frozen.
    #[inline(always)]
    fn has_only_latest(&self) -> bool {
        self.reset.version == 0 && self.compacted.version == 0
    }

    /// Returns the shard after its own writer has added `by`, in a cluster of `cluster_size` nodes.
    /// `version` must be higher than the shard's present version.
    #[must_use]
    #[inline(always)]
    pub fn increased(self, by: CounterTotal, version: u64, cluster_size: u16) -> CounterShard {
        debug_assert!(version > self.latest.version, "a merge keeps the later version of a shard");
        let total = self.latest.total + by;
        CounterShard { latest: VersionedTotal { version, total }, cluster_size, ..self }
    }

    /// Returns the shard marked as final, because its writer has ended. The cluster now has
    /// `cluster_size` nodes.
    #[must_use]
    pub fn frozen(self, cluster_size: u16) -> CounterShard {
        CounterShard {
            compacted: VersionedTotal { version: self.version(), ..self.compacted },
            cluster_size,
            ..self
        }
    }

    /// Returns this frozen shard with `total` added. The caller deletes the shards from which
    /// `total` comes, in the same transaction.
    #[must_use]
    pub fn compacted(self, total: CounterTotal) -> CounterShard {
        debug_assert_eq!(
            self.compacted.version,
            self.version(),
            "only frozen shards are compacted"
        );
        let compacted = VersionedTotal { total: total + self.compacted.total, ..self.compacted };
        CounterShard { compacted, compactions: self.compactions.saturating_add(1), ..self }
    }

    /// The writer of the shard with this name.
    #[inline]
    pub fn writer(name: &[u8]) -> Incarnation {
        let writer = name[..name.len().saturating_sub(8)].last_chunk();
        Incarnation(writer.map_or(0, |writer| u64::from_be_bytes(*writer)))
    }

    /// Returns true if the process `remover` cannot simply delete the shard in `entry`, but must
    /// write a *reset*, which cancels the total that it has seen. That is so if another process may
    /// be writing the shard concurrently. Otherwise a plain delete is enough, and leaves no
    /// garbage.
    pub fn needs_reset(remover: Incarnation, name: &[u8], entry: EntryRef<'_>) -> bool {
        // The shard is the remover's own only if both its name and its dot say so. A shard from a
        // proposal has the proposing node in its name, but the leader has written it, so its dot is
        // the leader's.
        let is_own = CounterShard::writer(name) == remover && entry.dot.origin == remover;
        // A frozen shard, whose writer has ended, needs no reset either. Compaction rewrites it
        // only by TTL updates, and a range tombstone removes a TTL update together with the value
        // that it updates.
        let is_final = is_own || entry.value.is_some_and(CounterShard::is_frozen);
        // A shard that was reset before may have siblings. Another node may be replacing those by a
        // merged value, which a plain delete would miss.
        let has_seen_reset =
            |value| CounterShard::with_parsed(value, |shard| shard.reset.version > 0);
        !is_final || entry.value.and_then(has_seen_reset) == Some(true)
    }

    /// Returns the shard with all increments so far cancelled, as `SET` or `DEL` writes it.
    #[must_use]
    pub fn reset(self) -> CounterShard {
        let seen = self.latest.later(self.reset);
        CounterShard {
            latest: seen,
            reset: seen,
            cluster_size: self.cluster_size,
            ..CounterShard::default()
        }
    }
}

/// A total with a version that grows with each change. Version 0 means no total yet.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct VersionedTotal {
    version: u64,
    total: CounterTotal,
}

impl VersionedTotal {
    /// Returns the four numbers that encode the total, without its decimal fraction.
    #[inline]
    fn numbers(self) -> [u64; 4] {
        let CounterTotal { exact: Decimal { integer, .. }, float } = self.total;
        [self.version, (integer >> 64) as u64, integer as u64, float.to_bits()]
    }

    /// Returns the start of a shard's encoding: the cluster size, and `self` as the latest total.
    #[inline(always)]
    fn encode_as_latest(self, cluster_size: u16) -> Bytes<'static> {
        Bytes::with_numbers(&cluster_size.to_be_bytes(), self.numbers())
    }

    fn later(self, other: VersionedTotal) -> VersionedTotal {
        if other.version > self.version { other } else { self }
    }
}

/// Returns the cluster size and the latest total, if `value` is a plain shard.
#[inline(always)]
fn parse_plain_shard(value: &[u8]) -> Option<(u16, VersionedTotal)> {
    let [high, low, latest @ ..] = <&[u8; PLAIN_BYTES]>::try_from(value).ok()?;
    Some((u16::from_be_bytes([*high, *low]), read_total(*latest)))
}

#[inline(always)]
fn read_total(bytes: [u8; 32]) -> VersionedTotal {
    let (version, rest) = bytes.split_at(8);
    let (integer, float) = rest.split_at(16);
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().unwrap_or_default());
    let integer = i128::from_be_bytes(integer.try_into().unwrap_or_default());
    let total = CounterTotal { exact: integer.into(), float: f64::from_bits(number(float)) };
    VersionedTotal { version: number(version), total }
}

fn write_total(value: VersionedTotal, bytes: &mut Bytes<'_>) {
    bytes.extend(value.numbers().map(u64::to_be_bytes).as_flattened());
}

/// Splits an encoded shard into its main part and the decimal fractions of its totals. The main
/// part has an even length. Fractions are followed by one byte with their count, so an odd length
/// shows that there are any.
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

/// A sum of increments: an exact part and a floating-point part.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct CounterTotal {
    /// The sum of the increments that fit into a [`Decimal`].
    pub exact: Decimal,
    /// The sum of the increments that are too large for a [`Decimal`].
    pub float: f64,
}

impl CounterTotal {
    /// Returns the increment that turns the number `before` into `after`, both given as text. A
    /// missing `before` counts as 0. Returns `None` if the difference is not a finite number.
    pub(crate) fn step_between(before: Option<&[u8]>, after: &str) -> Option<CounterTotal> {
        let both = [before.unwrap_or(b"0"), after.as_bytes()];
        // Readers clamp an exact integer to 64 bits, so larger numbers must use the float.
        let exact =
            both.map(|it| Decimal::parse(it).filter(|it| i64::try_from(it.integer).is_ok()));
        CounterTotal::exact_step(exact).or_else(|| {
            let [before, after] = both.map(|it| str::from_utf8(it).ok()?.parse::<f64>().ok());
            Some(after? - before?).filter(|by| by.is_finite()).map(CounterTotal::from)
        })
    }

    /// Returns the exact increment from one number to another. `None` if one of them is missing.
    pub(crate) fn exact_step([before, after]: [Option<Decimal>; 2]) -> Option<CounterTotal> {
        Some(CounterTotal { exact: after? - before?, float: 0.0 })
    }

    /// Returns the total, if it is a 64-bit integer without a floating-point part.
    #[inline(always)]
    pub(crate) fn as_integer(self) -> Option<i64> {
        let is_integer = self.float.to_bits() == 0 && self.exact.fraction == 0;
        i64::try_from(self.exact.integer).ok().filter(|_| is_integer)
    }

    /// Returns the text that readers see: the number `base` plus this total. A missing base counts
    /// as 0. If `base` is not a number, it is returned unchanged.
    #[inline]
    pub fn added_to(self, base: Option<&[u8]>) -> Bytes<'static> {
        let is_integer = base.is_none() && self.float == 0.0 && self.exact.fraction == 0;
        match i64::try_from(self.exact.integer) {
            Ok(integer) if is_integer => Bytes::digits(integer),
            _ => self.added_to_any(base),
        }
    }

    #[inline(never)]
    fn added_to_any(self, base: Option<&[u8]>) -> Bytes<'static> {
        let text = base.unwrap_or(b"0");
        let number = || str::from_utf8(text).ok();
        let integer = base.map_or(Some(0), |_| number()?.parse::<i64>().ok());
        if let Some(integer) = integer.filter(|_| self.float == 0.0 && self.exact.fraction == 0) {
            let result = i128::from(integer).saturating_add(self.exact.integer);
            return Bytes::digits(result.clamp(i64::MIN.into(), i64::MAX.into()) as i64);
        }
        if let Some(number) = Decimal::parse(text).filter(|_| self.float == 0.0) {
            return (number + self.exact).to_string().into_bytes().into();
        }
        match number().and_then(|text| text.parse::<f64>().ok()) {
            Some(number) => {
                (number + self.exact.to_float() + self.float).to_string().into_bytes().into()
            }
            None => Bytes::copied(text),
        }
    }

    /// Does [`CounterTotal::added_to`] for an element of the type `of`. In a sorted set, `base` and
    /// the result are scores in eight big-endian bytes, instead of text.
    pub fn added_to_element(self, of: CollectionType, base: Option<&[u8]>) -> Bytes<'static> {
        if of != CollectionType::SortedSet {
            return self.added_to(base);
        }
        let score = base.and_then(|value| value.try_into().ok()).map_or(0.0, f64::from_be_bytes);
        let is_exact = self.float == 0.0 && self.exact != Decimal::default();
        let result = match is_exact.then(|| Decimal::of_float(score)).flatten() {
            Some(score) => (score + self.exact).to_float(),
            None => nan_to_zero(score + (self.exact.to_float() + self.float)),
        };
        Bytes::copied(&result.to_be_bytes())
    }
}

impl From<i64> for CounterTotal {
    #[inline]
    fn from(integer: i64) -> CounterTotal {
        CounterTotal { exact: i128::from(integer).into(), float: 0.0 }
    }
}

impl From<f64> for CounterTotal {
    fn from(float: f64) -> CounterTotal {
        CounterTotal { exact: Decimal::default(), float }
    }
}

impl Add for CounterTotal {
    type Output = CounterTotal;

    #[inline]
    fn add(self, other: CounterTotal) -> CounterTotal {
        CounterTotal {
            exact: self.exact + other.exact,
            float: nan_to_zero(self.float + other.float),
        }
    }
}

impl Sub for CounterTotal {
    type Output = CounterTotal;

    #[inline]
    fn sub(self, other: CounterTotal) -> CounterTotal {
        CounterTotal {
            exact: self.exact - other.exact,
            float: nan_to_zero(self.float - other.float),
        }
    }
}

/// Maps NaN, the result of infinity minus infinity, to zero.
#[inline]
fn nan_to_zero(float: f64) -> f64 {
    if float.is_nan() { 0.0 } else { float }
}

/// A fixed-point number with 36 decimal places. Additions saturate at about 10³⁸.
///
/// Unlike floats, these numbers add up exactly. So all nodes get the same total, in whatever order
/// they add the shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Decimal {
    /// The greatest integer that is not above the number.
    pub integer: i128,
    /// The part after the point, in units of 10⁻³⁶.
    ///
    /// Invariant: `fraction` is below 10³⁶. For example, -0.25 has the integer -1 and the fraction
    /// 0.75.
    pub fraction: u128,
}

impl Decimal {
    /// Parses a number. Further places are cut off. `None` if it is no number, or too large.
    pub fn parse(text: &[u8]) -> Option<Decimal> {
        let text = str::from_utf8(text).ok()?;
        Decimal::parse_plain(text).or_else(|| Decimal::of_float(text.parse().ok()?))
    }

    fn parse_plain(text: &str) -> Option<Decimal> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        let (integer, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
        integer.bytes().chain(fraction.bytes()).all(|it| it.is_ascii_digit()).then_some(())?;
        let fraction = &fraction[..fraction.len().min(DECIMAL_PLACES)];
        let unit = 10_u128.pow((DECIMAL_PLACES - fraction.len()) as u32);
        let fraction = fraction.parse::<u128>().ok()? * unit;
        let number = Decimal { integer: integer.parse().ok()?, fraction };
        Some(if digits.len() < text.len() { -number } else { number })
    }

    /// Converts `float` by way of its shortest decimal text, so that 0.1 becomes exactly 0.1.
    /// Returns `None` if `float` is not finite, or is too large.
    pub fn of_float(float: f64) -> Option<Decimal> {
        let integer = float as i64;
        if integer as f64 == float {
            return Some(i128::from(integer).into());
        }
        Decimal::parse_plain(&float.to_string())
    }

    /// Returns the nearest floating-point number.
    pub fn to_float(self) -> f64 {
        match self.fraction {
            0 => self.integer as f64,
            _ => self.to_string().parse().expect("digits are a number"),
        }
    }

    /// Builds a number from untrusted parts. A `fraction` that is too large is clamped.
    fn new(integer: i128, fraction: u128) -> Decimal {
        Decimal { integer, fraction: fraction.min(SCALED_ONE - 1) }
    }
}

impl From<i128> for Decimal {
    #[inline]
    fn from(integer: i128) -> Decimal {
        Decimal { integer, fraction: 0 }
    }
}

impl Add for Decimal {
    type Output = Decimal;

    #[inline]
    fn add(self, other: Decimal) -> Decimal {
        let integer = self.integer.saturating_add(other.integer);
        match self.fraction + other.fraction {
            fraction @ SCALED_ONE.. => {
                Decimal { integer: integer.saturating_add(1), fraction: fraction - SCALED_ONE }
            }
            fraction => Decimal { integer, fraction },
        }
    }
}

impl Neg for Decimal {
    type Output = Decimal;

    #[inline]
    fn neg(self) -> Decimal {
        match self.fraction {
            0 => self.integer.saturating_neg().into(),
            fraction => Decimal { integer: !self.integer, fraction: SCALED_ONE - fraction },
        }
    }
}

impl Sub for Decimal {
    type Output = Decimal;

    #[inline]
    fn sub(self, other: Decimal) -> Decimal {
        self + -other
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sign, Decimal { integer, fraction }) =
            if self.integer < 0 { ("-", -*self) } else { ("", *self) };
        let fraction = format!(".{fraction:0DECIMAL_PLACES$}");
        write!(f, "{sign}{integer}{}", fraction.trim_end_matches(['0', '.']))
    }
}

#[cfg(test)]
mod tests {
    use super::{Decimal, *};

    const ONE: CounterTotal =
        CounterTotal { exact: Decimal { integer: 1, fraction: 0 }, float: 0.0 };

    fn integer(shard: CounterShard) -> Option<i128> {
        shard.total().map(|total| total.exact.integer)
    }

    #[test]
    fn values_are_read_as_they_are_written() {
        let exact = Decimal::parse(b"-4.0000000000000000000025").unwrap();
        let shard = CounterShard::default().increased(CounterTotal { exact, float: 0.5 }, 3, 3);
        let reopened = shard.reset().increased(ONE, 4, 3);
        for shard in
            [shard, shard.reset(), reopened, shard.frozen(2), reopened.frozen(2).compacted(ONE)]
        {
            assert_eq!(CounterShard::parse(&shard.to_bytes()), Some(shard));
            assert_eq!(
                CounterShard::unpack(&CounterShard::pack(&shard.to_bytes(), 9).unwrap(), 9),
                shard.to_bytes()
            );
        }
        assert_eq!(CounterShard::parse(&[0; 31]), None);
    }

    #[test]
    fn a_plain_shard_is_converted_like_any_other() {
        let integers = [0, 1, -1, 1 << 61, -(1 << 62), i64::MAX.into(), i128::MIN];
        for (integer, float) in
            integers.into_iter().flat_map(|it| [(it, 0.0), (it, -0.0), (it, 0.5)])
        {
            let total = CounterTotal { exact: integer.into(), float };
            let shard = CounterShard {
                latest: VersionedTotal { version: 300, total },
                cluster_size: 3,
                ..CounterShard::default()
            };
            let value = shard.to_bytes();
            assert_eq!(value, shard.any_to_bytes());
            assert_eq!(CounterShard::parse(&value), CounterShard::parse_any(&value));
            assert_eq!(
                CounterShard::total_in(Some(&value)).float.to_bits(),
                shard.net().float.to_bits()
            );
            assert_eq!(shard.total(), Some(shard.net()));
            assert_eq!(total.added_to(None), total.added_to_any(None));
            assert_eq!(CounterShard::pack(&value, 9), CounterShard::pack_any(&value, 9));
            assert!(
                CounterShard::pack(&value, 9)
                    .is_none_or(|packed| CounterShard::unpack(&packed, 9) == value)
            );
        }
    }

    #[test]
    fn a_reset_takes_away_what_it_saw() {
        let seen = CounterShard::default().increased(ONE, 1, 3).increased(ONE, 2, 3);
        assert_eq!((integer(seen), integer(seen.reset())), (Some(2), None));
        let unseen = seen.increased(ONE, 3, 3);
        for merged in [unseen.merge(seen.reset()), seen.reset().merge(unseen)] {
            assert_eq!(integer(merged), Some(1));
            assert_eq!(integer(merged.increased(ONE, 4, 3)), Some(2));
        }
        assert_eq!(integer(unseen.reset().merge(seen.reset())), None);
    }

    #[test]
    fn a_compaction_beats_a_freeze_loses_to_a_reset_and_survives_a_late_increment() {
        let shard = CounterShard::default().increased(ONE, 1, 3);
        let compacted = shard.frozen(3).compacted(CounterTotal::from(10));
        let cases = [
            (shard.frozen(3), Some(11)),
            (shard.reset(), None),
            (shard.increased(ONE, 2, 3), Some(12)),
        ];
        for (other, total) in cases {
            assert_eq!(integer(compacted.merge(other)), total);
            assert_eq!(compacted.merge(other), other.merge(compacted));
        }
        assert_eq!(
            integer(compacted.merge(shard.reset()).merge(shard.increased(ONE, 2, 3))),
            Some(1)
        );
    }

    #[test]
    fn the_name_of_a_shard_contains_its_writer() {
        let name = CounterShard::name(b"field", 6, Incarnation(7), 8);
        assert_eq!(CounterShard::writer(&name), Incarnation(7));
    }

    fn number(text: &str) -> Decimal {
        Decimal::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn sums_and_differences_are_exact() {
        for (one, other, sum) in
            [("0.1", "0.2", "0.3"), ("-0.25", "-0.75", "-1"), ("1e2", "-100.5", "-0.5")]
        {
            assert_eq!((number(one) + number(other)).to_string(), sum);
            assert_eq!(number(sum) - number(other), number(one));
        }
    }

    #[test]
    fn a_float_comes_back_as_it_was() {
        for float in [0.1 + 0.2, -5.551115123125783e-17, 1e17, 9_223_372_036_854_775_808.0, 1e30] {
            assert_eq!(Decimal::of_float(float).unwrap().to_float(), float);
        }
        assert_eq!([1e39, f64::INFINITY, f64::NAN].map(Decimal::of_float), [None; 3]);
    }
}
