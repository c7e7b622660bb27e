//! The records of a stream. `types/stream/mod.rs` has the operations, and explains the design.
//!
//! A *run* is the entries that one writer has added. A *mark* is a consumer group's read position
//! in one run. A group gets a new *generation* when it is created or moved, and uses only the marks
//! of that generation.
//!
//! Entries, groups, consumers and pending entries are all elements of one collection, sorted by
//! name. The first byte of a name is its [`Section`]:
//!
//! | name | value |
//! |---|---|
//! | `0`, run | [`Run`] |
//! | `1`, group | [`GroupDefinition`] |
//! | `2`, group, generation, run | [`GroupMark`] |
//! | [`PRODUCERS`], … | state for idempotent `XADD`: see `types/stream/mod.rs` |
//! | `3`, group, consumer | [`ConsumerTimes`] |
//! | `4`, group, id | [`Delivery`] |
//! | `5`, id | [`EntryHeader`], then the fields, each after its length |
//!
//! For example, the first `XADD s 5-1 f v` writes two records: the entry `5-1`, and its writer's
//! run.
//!
//! The values are in the format of postcard. Runs and entries have hand-written code for that
//! format, because every `XADD` writes one of each.

use super::bytes::{Bytes, push_varint, take_varint};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::ops::RangeInclusive;
use tombolo_core::Millis;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The id of an entry of a stream. It is written as `1700000000000-0`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct StreamId {
    /// For a generated id, the time in milliseconds since the Unix epoch.
    pub ms: u64,
    /// The order among the ids with the same `ms`.
    pub seq: u64,
}

impl StreamId {
    /// The lowest id, which no entry has.
    pub const MIN: StreamId = StreamId { ms: 0, seq: 0 };
    /// The highest id.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };

    /// Returns the next higher id, unless this is the highest.
    pub fn next(self) -> Option<StreamId> {
        self.number().checked_add(1).map(StreamId::from_number)
    }

    /// Returns the next lower id, unless this is the lowest.
    pub fn previous(self) -> Option<StreamId> {
        self.number().checked_sub(1).map(StreamId::from_number)
    }

    fn number(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.seq)
    }

    fn from_number(number: u128) -> StreamId {
        StreamId { ms: (number >> 64) as u64, seq: number as u64 }
    }

    /// Returns the id in the last 16 bytes of a record's name.
    pub(crate) fn ending(name: &[u8]) -> StreamId {
        StreamId::from_number(name.last_chunk().copied().map_or(0, u128::from_be_bytes))
    }

    /// Returns `other` with its `ms` replaced by the distance back from this id's `ms`. A recent id
    /// then takes few bytes. Calling this again with the result gives `other` back.
    pub(crate) fn back_to(self, other: StreamId) -> StreamId {
        StreamId { ms: self.ms.saturating_sub(other.ms), ..other }
    }

    /// Appends the id to the value of a record.
    #[inline]
    pub(super) fn append_to(self, bytes: &mut Vec<u8>) {
        push_varint(bytes, self.ms);
        push_varint(bytes, self.seq);
    }

    /// Takes what [`StreamId::append_to`] has written from the front of `bytes`.
    #[inline(always)]
    pub(super) fn take(bytes: &mut &[u8]) -> Option<StreamId> {
        Some(StreamId { ms: take_varint(bytes)?, seq: take_varint(bytes)? })
    }

    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.number().to_be_bytes()
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

/// The kinds of a stream's records, in the order in which they are sorted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Section {
    Runs,
    Groups,
    Marks,
    Consumers,
    Deliveries,
    Entries,
}

/// The first byte of the name of an entry. Its id follows.
pub const STREAM_ENTRY: u8 = Section::Entries as u8;

/// The name prefix of the records for idempotent `XADD`. It sorts after the marks of all groups.
pub(crate) const PRODUCERS: [u8; 5] = [Section::Marks as u8, 0xff, 0xff, 0xff, 0xff];

impl Section {
    /// Returns true if the record with this name is in the section.
    #[inline]
    pub(crate) fn has(self, name: &[u8]) -> bool {
        name.first() == Some(&(self as u8))
    }

    /// Returns the record name of a consumer group, or of a [`Run`]. `rest` is the group's name, or
    /// the run's id.
    pub(crate) fn name(self, rest: &[u8]) -> Bytes<'static> {
        Bytes::joined(&[self as u8], rest)
    }

    /// Returns the name of a record that belongs to a group.
    pub(crate) fn name_in(self, group: &[u8], rest: &[u8]) -> Bytes<'static> {
        let mut name = self.name(&(group.len() as u32).to_be_bytes());
        name.extend(group);
        name.extend(rest);
        name
    }

    /// Splits the result of [`Section::name_in`] into the group and the rest.
    pub(crate) fn split(name: &[u8]) -> (&[u8], &[u8]) {
        let parts = name.split_first_chunk().and_then(|([_, length @ ..], rest): (&[u8; 5], _)| {
            rest.split_at_checked(u32::from_be_bytes(*length) as usize)
        });
        parts.unwrap_or_default()
    }
}

/// Returns true if a record of a stream can have this name.
pub(crate) fn is_name(name: &[u8]) -> bool {
    let is_entry = Section::Entries.has(name) && name.len() == 17;
    is_entry || name.first().is_some_and(|section| *section < Section::Entries as u8)
}

/// Returns the name of the entry with this id.
#[inline]
pub(crate) fn entry_name(id: StreamId) -> [u8; 17] {
    let mut name = [Section::Entries as u8; 17];
    name[1..].copy_from_slice(&id.to_bytes());
    name
}

/// Returns the key of a stream's record in the store's secondary index, which lets `XPENDING` find
/// the entries of one consumer. For a pending entry the key is a hash of the consumer's name.
/// Other records are not indexed, nor is a pending entry that its consumer has given back with
/// `XNACK`.
pub fn stream_index_key(name: &[u8], value: &[u8]) -> Option<u64> {
    let delivery = Section::Deliveries.has(name).then(|| decode::<Delivery<'_>>(value))?;
    (!delivery.is_released()).then(|| consumer_index_key(delivery.consumer))
}

pub(crate) fn consumer_index_key(consumer: &[u8]) -> u64 {
    xxh3_64(consumer)
}

/// The identity of a [`Run`].
pub(crate) type RunId = [u8; 8];

/// An id that ties a group's read positions ([`GroupMark`]) to one [`GroupDefinition`]. Read
/// positions from before `XGROUP SETID`, or from an earlier group of the same name, normally have
/// another generation, and are ignored.
pub(crate) type Generation = [u8; 8];

/// Returns the name of the record that stores a group's read position in `run`, the entries of one
/// writer. An empty `run` gives the common prefix of all such records of the group in this
/// generation.
pub(crate) fn mark_name(group: &[u8], generation: Generation, run: &[u8]) -> Bytes<'static> {
    let mut name = Section::Marks.name_in(group, &generation);
    name.extend(run);
    name
}

/// Returns the name and the value that a record gets in a copy of its stream.
///
/// The copy must not share a run (one writer's entries) with the original, because that writer may
/// still be adding to the run on another side of a partition. So all ids of runs and writers are
/// XORed with `salt`.
pub(crate) fn copied(name: &[u8], value: &[u8], salt: RunId) -> (Vec<u8>, Vec<u8>) {
    let change = |id: Option<&mut RunId>| {
        id.into_iter().flatten().zip(salt).for_each(|(byte, salt)| *byte ^= salt);
    };
    let mut copy = (name.to_vec(), value.to_vec());
    if Section::Runs.has(name) {
        copy.1.clear();
        Run { is_set: false, ..Run::parse(value) }.append_to(&mut copy.1);
    }
    let is_mark = Section::Marks.has(name) && !name.starts_with(&PRODUCERS);
    change(copy.0.last_chunk_mut().filter(|_| Section::Runs.has(name) || is_mark));
    // The value of a run begins with the id of its writer, and the value of an entry with the id of
    // its run.
    let begins_with_id = Section::Runs.has(name) || Section::Entries.has(name);
    change(copy.1.first_chunk_mut().filter(|_| begins_with_id));
    copy
}

/// Returns the value of a record, with each time in it passed through `convert`.
pub(crate) fn with_times<'v>(
    name: &[u8],
    value: &'v [u8],
    convert: impl Fn(Millis) -> Millis,
) -> Cow<'v, [u8]> {
    if Section::Consumers.has(name) {
        return encode(&decode::<ConsumerTimes>(value).converted(convert), Vec::new()).into();
    }
    if Section::Deliveries.has(name) {
        return encode(&decode::<Delivery<'_>>(value).converted(convert), Vec::new()).into();
    }
    value.into()
}

/// Describes a *run*: the entries that one writer has added, with ascending ids.
///
/// Invariant: only `writer` changes the record, so it never has concurrent values.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(crate) struct Run {
    pub(crate) writer: [u8; 8],
    /// The ids of the run's first and last entry. Both are [`StreamId::MIN`] until it has one.
    pub(crate) first: StreamId,
    pub(crate) last: StreamId,
    /// This run's share of the stream's `entries-added`. The shares are added with wrapping
    /// arithmetic, so that `XSETID` can lower the total.
    pub(crate) added: u64,
    pub(crate) head: StreamHead,
    pub(crate) batch: TrimBatch,
    /// True if the last write of this record came from `XSETID`. Keyspace notifications need that.
    pub(crate) is_set: bool,
}

impl Run {
    /// Appends the value of the run's record to `bytes`.
    pub(crate) fn append_to(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.writer);
        self.first.append_to(bytes);
        self.last.append_to(bytes);
        push_varint(bytes, self.added);
        push_varint(bytes, self.head.lowerings);
        self.head.last.append_to(bytes);
        self.head.deleted.append_to(bytes);
        self.head.trimmed.append_to(bytes);
        self.batch.append_to(bytes);
        bytes.push(self.is_set.into());
    }

    /// Decodes the value of a run's record. A malformed one reads as the default, as in [`decode`].
    pub(crate) fn parse(value: &[u8]) -> Run {
        let take = |bytes: &mut &[u8]| {
            Some(Run {
                writer: bytes.split_off(..8)?.try_into().ok()?,
                first: StreamId::take(bytes)?,
                last: StreamId::take(bytes)?,
                added: take_varint(bytes)?,
                head: StreamHead {
                    lowerings: take_varint(bytes)?,
                    last: StreamId::take(bytes)?,
                    deleted: StreamId::take(bytes)?,
                    trimmed: StreamId::take(bytes)?,
                },
                batch: TrimBatch::take(bytes)?,
                is_set: *bytes.first()? == 1,
            })
        };
        take(&mut { value }).unwrap_or_default()
    }
}

/// The ids that a stream remembers beyond its entries, such as the last generated id.
///
/// Each writer stores a copy in its [`Run`]. The copies are merged by taking the highest of each
/// id, but only among the copies with the highest count of `lowerings`.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(crate) struct StreamHead {
    /// How often `XSETID` has lowered one of the ids. Without this count, the higher ids in other
    /// runs would always win.
    pub(crate) lowerings: u64,
    pub(crate) last: StreamId,
    /// The highest id that `XDEL` has removed. `trimmed` is the same for `XTRIM`.
    pub(crate) deleted: StreamId,
    pub(crate) trimmed: StreamId,
}

impl StreamHead {
    pub(crate) fn merge(self, other: StreamHead) -> StreamHead {
        if self.lowerings != other.lowerings {
            return if self.lowerings > other.lowerings { self } else { other };
        }
        StreamHead {
            lowerings: self.lowerings,
            last: self.last.max(other.last),
            deleted: self.deleted.max(other.deleted),
            trimmed: self.trimmed.max(other.trimmed),
        }
    }
}

/// The header of an entry's value. `previous` and `batch` are stored [relative](StreamId::back_to)
/// to the entry's id, which makes them short.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(crate) struct EntryHeader {
    pub(crate) run: RunId,
    /// The stream's last id before this entry was added. Readers can tell from it that an earlier
    /// entry has not arrived yet.
    pub(crate) previous: StreamId,
    /// The first id of the entry's [`TrimBatch`].
    pub(crate) batch: StreamId,
}

impl EntryHeader {
    /// Appends the value of an entry to `bytes`: this header, and then `fields`.
    #[inline]
    pub(crate) fn append_to<'f>(
        &self,
        bytes: &mut Vec<u8>,
        fields: impl Iterator<Item = &'f [u8]>,
    ) {
        bytes.extend_from_slice(&self.run);
        self.previous.append_to(bytes);
        self.batch.append_to(bytes);
        for item in fields {
            push_varint(bytes, item.len() as u64);
            bytes.extend_from_slice(item);
        }
    }

    /// Removes the header from the front of an entry's value, which leaves the fields.
    #[inline]
    pub(crate) fn take(value: &mut &[u8]) -> Option<EntryHeader> {
        Some(EntryHeader {
            run: value.split_off(..8)?.try_into().ok()?,
            previous: StreamId::take(value)?,
            batch: StreamId::take(value)?,
        })
    }
}

/// A group's `last-delivered-id` and `entries-read`, as `XINFO GROUPS` reports them. The group's
/// definition and each of its marks store a copy, and the greatest copy counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupProgress {
    pub(crate) delivered: StreamId,
    pub(crate) read: Option<u64>,
}

/// A consumer group, as `XGROUP CREATE` or `XGROUP SETID` last wrote it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupDefinition {
    /// The group skips all entries up to this id, in every run. It is [`StreamId::MIN`] unless the
    /// group was set to an id beyond the stream's last id.
    pub(crate) floor: StreamId,
    /// The group uses only the read positions ([`GroupMark`]) that were written with this
    /// generation. Another side of a partition may still be writing read positions for an earlier
    /// definition of the group.
    pub(crate) generation: Generation,
    pub(crate) progress: GroupProgress,
}

/// A group's read position in one *run*, the entries that one writer has added. It is called a
/// *mark*.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupMark {
    /// The group has delivered or skipped the run's entries up to this id.
    pub(crate) passed: StreamId,
    pub(crate) progress: GroupProgress,
    /// The ranges below `passed` in which entries were missing when the mark moved over them, in
    /// ascending order.
    pub(crate) gaps: Vec<Gap>,
}

impl GroupMark {
    /// A mark without gaps.
    pub(crate) fn at(passed: StreamId, progress: GroupProgress) -> GroupMark {
        GroupMark { passed, progress, gaps: Vec::new() }
    }
}

/// A range of ids that a consumer group has read past, while this node had no entry of the run (one
/// writer's entries) in that range.
///
/// Usually the entries were deleted. But they may also have been lost in an interrupted sync, and
/// arrive later. The group then goes back and delivers them.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Gap {
    /// The value that [`GroupMark::passed`] gets if an entry arrives in the gap.
    pub(crate) back_to: StreamId,
    pub(crate) first: StreamId,
    pub(crate) last: StreamId,
}

/// When a consumer last tried to read (`seen`), and last got an entry (`active`), in milliseconds
/// of the table's time.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConsumerTimes {
    pub(crate) seen: u64,
    pub(crate) active: Option<u64>,
}

impl ConsumerTimes {
    /// Returns the times, each passed through `convert`.
    pub(crate) fn converted(self, convert: impl Fn(Millis) -> Millis) -> ConsumerTimes {
        let active = self.active.map(|at| convert(Millis(at)).0);
        ConsumerTimes { seen: convert(Millis(self.seen)).0, active }
    }
}

/// The value of a pending entry: its consumer, the time of its last delivery, and the number of
/// deliveries.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Delivery<'a> {
    #[serde(with = "crate::encoding::bytes")]
    pub(crate) consumer: &'a [u8],
    pub(crate) time: u64,
    pub(crate) count: u64,
}

impl Delivery<'_> {
    /// Returns the delivery, with its time passed through `convert`.
    pub(crate) fn converted(self, convert: impl Fn(Millis) -> Millis) -> Self {
        if self.is_released() {
            self
        } else {
            Delivery { time: convert(Millis(self.time)).0, ..self }
        }
    }

    /// Returns true if the consumer has given the entry back with `XNACK`.
    fn is_released(self) -> bool {
        self.consumer.is_empty() && self.time == 0
    }
}

/// Appends a value to `bytes`.
pub(crate) fn encode(value: &impl Serialize, bytes: Vec<u8>) -> Vec<u8> {
    postcard::serialize_with_flavor(value, bytes).expect("a vector takes any size")
}

/// Decodes the value of a stream's record. A malformed value, which only a forged backup can
/// contain, reads as the default.
pub(crate) fn decode<'a, T: Deserialize<'a> + Default>(value: &'a [u8]) -> T {
    postcard::from_bytes(value).unwrap_or_default()
}

/// Redis's `stream-node-max-entries`.
const MAX_BATCH_ENTRIES: u8 = 100;
/// Redis's `stream-node-max-bytes`.
const MAX_BATCH_BYTES: usize = 4_096;
/// The bytes that a listpack node of Redis takes besides its entries and their field names.
const BATCH_HEADER_BYTES: usize = 13;

/// The entries that an approximate trim (`MAXLEN ~`) removes together.
///
/// Redis stores a stream in nodes, and an approximate trim removes only entire nodes. Their size
/// therefore decides how long a capped stream gets. To behave alike, each writer tracks the size
/// that Redis's current node would have with default settings, and begins a new batch where Redis
/// would begin a new node.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(crate) struct TrimBatch {
    /// The id of the first entry, which may have been removed.
    pub(crate) first: StreamId,
    entries: u8,
    /// The size that Redis's node would have.
    bytes: usize,
    /// A hash of the first entry's field names. Redis does not store the names again for an entry
    /// that has the same ones.
    names: u16,
}

impl TrimBatch {
    /// Appends the batch to the value of its run.
    #[inline]
    pub(super) fn append_to(&self, bytes: &mut Vec<u8>) {
        self.first.append_to(bytes);
        bytes.push(self.entries);
        push_varint(bytes, self.bytes as u64);
        push_varint(bytes, self.names.into());
    }

    /// Takes what [`TrimBatch::append_to`] has written from the front of `bytes`.
    #[inline]
    pub(super) fn take(bytes: &mut &[u8]) -> Option<TrimBatch> {
        Some(TrimBatch {
            first: StreamId::take(bytes)?,
            entries: *bytes.split_off_first()?,
            bytes: take_varint(bytes)?.try_into().ok()?,
            names: take_varint(bytes)?.try_into().ok()?,
        })
    }

    /// Returns the batch of the next entry: this one with the entry, or a new one. `fields` are
    /// names and values, alternating.
    pub(crate) fn with<'f>(
        self,
        id: StreamId,
        fields: impl Iterator<Item = &'f [u8]>,
    ) -> TrimBatch {
        let [mut items, mut length, mut of_names, mut of_values] = [0; 4];
        let mut names = 0;
        for item in fields {
            if items % 2 == 0 {
                names = xxh3_64_with_seed(item, names);
                of_names += size_of_item(item);
            } else {
                of_values += size_of_item(item);
            }
            items += 1;
            length += item.len();
        }
        let names = names as u16;
        let count = items as i64 / 2;
        of_names += size_of_number(count);
        let fits =
            (1..MAX_BATCH_ENTRIES).contains(&self.entries) && self.bytes + length < MAX_BATCH_BYTES;
        let new = TrimBatch { first: id, entries: 0, bytes: BATCH_HEADER_BYTES + of_names, names };
        // `id` can be below `first` if that entry was deleted, and `XSETID` then lowered the last
        // id.
        let batch = if fits && self.first < id { self } else { new };
        let (own, elements) = if names == batch.names { (0, 3) } else { (of_names, count + 4) };
        let StreamId { ms, seq } = batch.first;
        let [ms, seq] = [id.ms.wrapping_sub(ms), id.seq.wrapping_sub(seq)].map(u64::cast_signed);
        let frame: usize = [0, ms, seq, count + elements].map(size_of_number).iter().sum();
        TrimBatch {
            entries: batch.entries + 1,
            bytes: batch.bytes + frame + own + of_values,
            ..batch
        }
    }
}

/// Returns the bytes that a field name or value takes in a Redis listpack. The result is exact for
/// items that fit into a node.
fn size_of_item(item: &[u8]) -> usize {
    let may_be_number = matches!(item, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let number = || str::from_utf8(item.get(..21).unwrap_or(item)).ok()?.parse().ok();
    match (may_be_number.then(number).flatten(), item.len()) {
        (Some(number), _) => size_of_number(number),
        (None, length @ ..64) => length + 2,
        (None, length @ ..126) => length + 3,
        (None, length) => length + 4,
    }
}

fn size_of_number(number: i64) -> usize {
    let magnitude = if number < 0 { !number } else { number };
    match i64::BITS - magnitude.leading_zeros() {
        ..=7 if number >= 0 => 2,
        ..=12 => 3,
        13..=15 => 4,
        16..=23 => 5,
        24..=31 => 6,
        _ => 10,
    }
}

/// For each *run* of a stream (one writer's entries), the range of ids in which its stored entries
/// lie. The store updates this while the records of a stream change. Removals do not narrow a
/// range.
///
/// The records of the runs cannot be relied on for this. An interrupted sync may bring entries
/// without their run's record, and a delete during a sync may remove only that record.
#[derive(Clone, Debug, Default)]
pub struct RunExtents(Vec<Extent>);

#[derive(Clone, Copy, Debug)]
struct Extent {
    run: RunId,
    entries: usize,
    first: StreamId,
    last: StreamId,
}

/// Returns the run to which an entry belongs, or `None` if the record is not an entry.
fn run_of(name: &[u8], value: &[u8]) -> Option<RunId> {
    value.first_chunk().copied().filter(|_| Section::Entries.has(name))
}

impl RunExtents {
    /// Counts a record that the stream has gained.
    pub fn add(&mut self, name: &[u8], value: &[u8]) {
        let Some(run) = run_of(name, value) else { return };
        let id = StreamId::ending(name);
        let at = self.find(run).unwrap_or_else(|at| {
            self.0.insert(at, Extent { run, entries: 0, first: id, last: id });
            at
        });
        let extent = &mut self.0[at];
        extent.entries += 1;
        extent.first = extent.first.min(id);
        extent.last = extent.last.max(id);
    }

    /// Stops counting a record that the stream has lost.
    pub fn remove(&mut self, name: &[u8], value: &[u8]) {
        let Some(run) = run_of(name, value) else { return };
        let at = self.find(run).expect("a lost entry was counted");
        self.0[at].entries -= 1;
        if self.0[at].entries == 0 {
            self.0.remove(at);
        }
    }

    /// Returns a range that contains the ids of all entries of `run`. `None` if `run` has no
    /// entries.
    pub(crate) fn of(&self, run: RunId) -> Option<RangeInclusive<StreamId>> {
        self.find(run).ok().map(|at| self.0[at].first..=self.0[at].last)
    }

    /// Returns the runs that have entries, each with the result of [`RunExtents::of`].
    pub(crate) fn iter(&self) -> impl Iterator<Item = (RunId, RangeInclusive<StreamId>)> {
        self.0.iter().map(|extent| (extent.run, extent.first..=extent.last))
    }

    fn find(&self, run: RunId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&run, |extent| extent.run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_entries_ascend_with_their_ids() {
        let ids = [0, 1, 255, 1 << 62, 1 << 63, u64::MAX].map(|ms| StreamId { ms, seq: !ms });
        assert!(ids.map(entry_name).is_sorted());
    }

    #[test]
    fn runs_and_entries_are_stored_in_the_format_of_postcard() {
        let fields: [&[u8]; 2] = [b"f", &[b'v'; 200]];
        for number in [0, 120, 1 << 14, 1_800_000_000_000, u64::MAX - 20] {
            let id = |offset: u64| StreamId { ms: number + offset, seq: number / 2 + offset };
            let run = Run {
                writer: *b"a writer",
                first: id(1),
                last: id(2),
                added: number + 3,
                head: StreamHead {
                    lowerings: number + 4,
                    last: id(5),
                    deleted: id(6),
                    trimmed: id(7),
                },
                batch: TrimBatch::default().with(id(8), fields.into_iter()),
                is_set: number > 120,
            };
            let mut bytes = Vec::new();
            run.append_to(&mut bytes);
            assert_eq!(bytes, encode(&run, Vec::new()));
            assert_eq!(bytes, encode(&Run::parse(&bytes), Vec::new()));
            assert!((0..bytes.len()).all(|end| Run::parse(&bytes[..end]).added == 0));

            let link = EntryHeader { run: *b"some run", previous: id(9), batch: id(10) };
            bytes.clear();
            link.append_to(&mut bytes, fields.into_iter());
            assert_eq!(bytes, encode(&(link, fields), Vec::new()));
            let mut rest = &bytes[..];
            assert_eq!(
                encode(&EntryHeader::take(&mut rest).unwrap(), vec![]),
                encode(&link, vec![])
            );
            assert_eq!(rest, encode(&fields, Vec::new()));
        }
    }

    #[test]
    fn a_name_in_a_group_is_split_where_it_was_joined() {
        for group in [&b""[..], b"\0", b"a", b"a long name of a group"] {
            assert_eq!(Section::split(&Section::Marks.name_in(group, b"x")), (group, &b"x"[..]));
        }
    }
}
