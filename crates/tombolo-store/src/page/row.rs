//! Rows: the bytes of one version of one record in a page.
//!
//! [`RowRef`] reads a row, and [`PackedRow`] writes one. A row has these parts:
//!
//! | part | present in |
//! |---|---|
//! | first byte: two flags, and the length of the name | all rows |
//! | further flags; the length, if it does not fit into the first byte | few rows |
//! | name | all but those whose name consists of numbers |
//! | numbers | list elements, stream entries, counter shards, entries of an index |
//! | *marks*: other processes, expiry, original, configuration version | few rows |
//! | version: the dot and the HLC timestamp | all but entries of an index |
//! | *payload*: the stored form of the value, up to the end of the row | all rows |
//!
//! All numbers are LEB128 varints, and most are distances from two values of the page: dots and
//! times from its *anchor*, and the numbers in names from its *base*. A reader that wants only the
//! name or the value skips the version without decoding it. A *cell* has the rows of one element. A
//! cell with several rows begins with the byte [`SEVERAL`], and has a length before each row.
//!
//! # Short forms
//!
//! Many names and values really consist of numbers. For example, the name of a list's element is
//! three numbers of eight bytes, and a counter shard has 34 bytes that are mostly 0. Rows store
//! these in a short form:
//!
//! | name or value | short form |
//! |---|---|
//! | an integer in a set | its lowest bytes |
//! | the position of a list's element, the id of a stream's entry | two numbers |
//! | the name of a counter shard, or the part of it after a field's name | two numbers |
//! | the order of an index's entry | its distance from the base, without trailing zero bits |
//! | the value of a set's member without a position | no bytes |
//! | a score | its bytes without trailing zeros |
//! | a counter shard, a TTL record | [`CounterShard::pack`], [`TtlRecord::pack`] |
//!
//! A version is three numbers: the distance of its millisecond from the anchor's, the counter of
//! its timestamp, and the distance of its dot. The writes of one command mostly follow the anchor
//! within the same millisecond, so that dot and timestamp have the same distance. That one number
//! is then enough, and its lowest bit says so.
//!
//! Invariant: every name and every value is read back exactly as it was written. Whatever does not
//! have the expected form is stored verbatim.

use super::{Anchor, MAY_EXPIRE, MAY_HAVE_INCREMENTS, PageBases, PageKind, SortKey};
use tombolo_core::{Dot, EntryRef, Incarnation, Millis, OriginalWrite, Timestamp, WriteMeta};
use tombolo_data::CollectionRecord;
use tombolo_data::encoding::CollectionType::{Counter, Hash, List, Set, SortedSet, Stream};
use tombolo_data::encoding::{
    Bytes, CounterShard, RecordRole, SHARD_ID_BYTES, STREAM_ENTRY, Subkey, TtlRecord, as_integer,
    at_distance, distance, take_number,
};
use xxhash_rust::xxh3::xxh3_64;

/// Bit of the first byte: further flags follow.
pub(super) const HAS_FLAGS: u8 = 0x80;
/// Bit of the first byte: the row has the flag [`NUMBERS`].
pub(super) const HAS_NUMBERS: u8 = 0x40;
/// The value of the first byte's length field which says that the true length follows as a varint.
pub(super) const LONG: u8 = 62;
/// The first byte of an element that has several rows. Each of its rows follows with a length
/// prefix.
pub(super) const SEVERAL: u8 = 63;

// Each of the first seven flags announces a mark, which is an optional field of the row. The marks
// are stored in the order of their flags.

/// Flag: the record's name contains an incarnation, such as the writer of a counter shard, and that
/// is not the origin of the page's [`Anchor`]. The row then stores the incarnation.
pub(super) const WRITER: u32 = 1;
/// Flag: the origin of the dot is not that of the page's [`Anchor`], so the row stores it.
pub(super) const ORIGIN: u32 = 1 << 1;
pub(super) const OWNER: u32 = 1 << 2;
pub(super) const EXPIRY: u32 = 1 << 3;
/// Flag: the version names an *original*, the earlier write that created its value. The original's
/// timestamp takes two numbers.
pub(super) const ORIGINAL: u32 = 1 << 4;
/// Flag: the origin of the write that created the value (see [`ORIGINAL`]) is not that of the
/// page's [`Anchor`], so the row stores it.
pub(super) const ORIGINAL_ORIGIN: u32 = 1 << 5;
pub(super) const CONFIG_VERSION: u32 = 1 << 6;
/// All flags that announce a *mark*, an optional field of the row such as an owner or an expiry.
const MARKS: u32 = (1 << 7) - 1;
/// Flag: the value is stored verbatim, because it does not have the form that its type usually
/// packs.
pub(super) const VERBATIM: u32 = 1 << 7;
pub(super) const TOMBSTONE: u32 = 1 << 8;
pub(super) const RESOLUTION: u32 = 1 << 9;
/// Flag: the row is *derived*. It is not a version itself, but the value that readers see of a
/// record with siblings. A large collection stores the siblings themselves in a separate tree.
pub(super) const DERIVED: u32 = 1 << 10;
/// Flag: the record is a counter shard of its element, as `HINCRBY` writes one. The flag is not
/// stored if [`NUMBERS`] implies it.
pub(super) const INCREMENTS: u32 = 1 << 11;
/// Flag: the name is stored in a short form, as numbers. For example, the position of a list's
/// element is stored so. The module's overview lists the forms.
const NUMBERS: u32 = 1 << 12;
/// Flag: the row's element has several rows. It is only set in a [`RowRef`], and never stored.
const SHARED: u32 = 1 << 13;

/// The name of a list's element begins with a signed number whose highest bit is flipped, so that
/// the bytes sort like the number. A row stores the distance from this constant, which is small for
/// a number near 0.
const SIGN: u64 = 1 << 63;

/// Size of the buffer for all parts of a row except its name and its value. Those parts take fewer
/// than 100 bytes.
const NUMBERS_LENGTH: usize = 128;

/// Splits one length-prefixed row off the front of `rows`.
#[inline(always)]
fn take_row<'a>(rows: &mut &'a [u8]) -> &'a [u8] {
    let length = take_number(rows) as usize;
    rows.split_off(..length).expect("a row lies within its cell")
}

/// Returns the bytes of each row in `cell`, the bytes of one element.
pub(super) fn rows_in(cell: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (only, mut several) = match cell {
        [SEVERAL, rows @ ..] => (None, rows),
        [] => (None, cell),
        _ => (Some(cell), &[][..]),
    };
    let next = move || (!several.is_empty()).then(|| take_row(&mut several));
    only.into_iter().chain(std::iter::from_fn(next))
}

/// Skips the varint at the start of `bytes`.
#[inline(always)]
fn after_number(bytes: &[u8]) -> &[u8] {
    match bytes {
        [..0x80, rest @ ..] | [_, ..0x80, rest @ ..] | [_, _, ..0x80, rest @ ..] => rest,
        _ => &bytes[bytes.iter().take_while(|byte| **byte >= 0x80).count() + 1..],
    }
}

/// A borrowed row of a page. The flags and the name are parsed when it is created, and the rest on
/// demand. An element can have several rows, and its first row also stands for the entire element.
#[derive(Clone, Copy)]
pub(crate) struct RowRef<'a> {
    bases: PageBases<'a>,
    flags: u32,
    name: &'a [u8],
    /// The two numbers of a name that is stored as numbers (see [`NUMBERS`]), or 0. The first is
    /// usually small.
    numbers: [u64; 2],
    /// The unparsed rest of the row: the optional fields, the dot and the timestamp, and the stored
    /// form of the value.
    rest: &'a [u8],
    /// The rows that follow in the same element, each with its length prefix.
    later: &'a [u8],
}

impl<'a> RowRef<'a> {
    /// The first row in `cell`.
    #[inline(always)]
    pub(super) fn first_in(bases: PageBases<'a>, cell: &'a [u8]) -> RowRef<'a> {
        RowRef::new(bases, cell[0], &cell[1..])
    }

    /// Parses a row from its `first` byte and the `rest`. If `first` is [`SEVERAL`], `rest` is a
    /// list of rows, of which the first is parsed.
    #[inline(always)]
    fn new(bases: PageBases<'a>, mut first: u8, mut rest: &'a [u8]) -> RowRef<'a> {
        let mut flags = 0;
        let mut later = &[][..];
        // If the entire name consists of numbers, the length field contains the first of them
        // instead.
        let mut length = u64::from(first & SEVERAL);
        if first & !HAS_NUMBERS >= LONG {
            if first == SEVERAL {
                let row = take_row(&mut rest);
                later = rest;
                first = row[0];
                rest = &row[1..];
                flags = SHARED;
            }
            if first & HAS_FLAGS != 0 {
                flags |= take_number(&mut rest) as u32;
            }
            length = match first & SEVERAL {
                LONG => take_number(&mut rest),
                short => short.into(),
            };
        }
        flags |= if first & HAS_NUMBERS == 0 { 0 } else { NUMBERS };
        let has_numbers = flags & NUMBERS != 0;
        let mut name = &[][..];
        let mut smaller = length;
        if !has_numbers || !matches!(bases.kind, PageKind::Of(Counter | List | Stream)) {
            let parts = rest.split_at(length as usize);
            name = parts.0;
            rest = parts.1;
            smaller = 0;
            if has_numbers && bases.kind != PageKind::Of(Set) {
                smaller = take_number(&mut rest);
                flags |= if bases.kind == PageKind::Index { 0 } else { INCREMENTS };
            }
        }
        let has_larger =
            bases.kind == PageKind::Index || has_numbers && bases.kind != PageKind::Of(Set);
        let larger = if has_larger { take_number(&mut rest) } else { 0 };
        RowRef { bases, flags, name, numbers: [smaller, larger], rest, later }
    }

    #[inline(always)]
    fn is(&self, flag: u32) -> bool {
        self.flags & flag != 0
    }

    /// The next row, if it belongs to the same element.
    #[inline(always)]
    pub(crate) fn following(&self) -> Option<RowRef<'a>> {
        (!self.later.is_empty()).then(|| RowRef::among(self.bases, self.later))
    }

    #[inline(never)]
    fn among(bases: PageBases<'a>, rows: &'a [u8]) -> RowRef<'a> {
        RowRef::new(bases, SEVERAL, rows)
    }

    /// This row, and the further ones of its element.
    #[inline]
    pub(crate) fn rows(self) -> impl Iterator<Item = RowRef<'a>> + Clone {
        std::iter::successors(Some(self), RowRef::following)
    }

    /// Passes the rows of this element that are versions of the record at `address` to `visit`.
    #[inline(always)]
    pub(crate) fn each_of(&self, address: &RecordAddress<'_>, mut visit: impl FnMut(&RowRef<'a>)) {
        let mut row = self;
        let mut later;
        loop {
            if row.is_of(address) && !row.is_derived() {
                visit(row);
            }
            let Some(next) = row.following() else { return };
            later = next;
            row = &later;
        }
    }

    /// Returns true if this is the only row of its element.
    #[inline(always)]
    pub(crate) fn is_alone(&self) -> bool {
        !self.is(SHARED)
    }

    /// Checks if an edit can overwrite just the end of this row, which is its dot, timestamp and
    /// value. If so, returns the length of that end, and the row's owner.
    ///
    /// That is possible if the row is the only one of its element, and has no optional field except
    /// an owner. Owners are allowed because they are common: every write that a follower forwards
    /// belongs to that follower.
    #[inline(always)]
    pub(super) fn usual_ending(&self) -> Option<(usize, Option<Incarnation>)> {
        let implied = if self.is(NUMBERS) { NUMBERS | INCREMENTS } else { 0 };
        let mut rest = self.rest;
        let owner = match self.flags & !implied {
            0 => None,
            OWNER => Some(take_process(self.bases, &mut rest)),
            _ => return None,
        };
        Some((rest.len(), owner))
    }

    /// Returns the last number in a counter shard's name. The shard's value is packed relative to
    /// this number.
    #[inline(always)]
    pub(super) fn shard_base(&self) -> u64 {
        self.numbers[1]
    }

    #[inline]
    pub(crate) fn is_increments(&self) -> bool {
        self.is(INCREMENTS)
    }

    /// Returns true if the row is [derived](DERIVED) from siblings.
    #[inline]
    pub(crate) fn is_derived(&self) -> bool {
        self.is(DERIVED)
    }

    /// Returns true if this row is a version of the record at `address`. The row must already be
    /// known to belong to the same element.
    #[inline(always)]
    pub(crate) fn is_of(&self, address: &RecordAddress<'_>) -> bool {
        self.is(INCREMENTS) == address.is_increments
            && (!address.is_increments || self.tail() == address.tail)
    }

    /// If the row is a counter shard of a field, as `HINCRBY` writes one, returns the three numbers
    /// that tell it from the field's other shards. They follow the field's name in the shard's
    /// name.
    #[inline(always)]
    pub(super) fn tail(&self) -> Option<[u64; 3]> {
        (self.is(INCREMENTS) && self.is(NUMBERS)).then(|| self.name_numbers())
    }

    /// If the row is a counter shard of a field, returns the field's *position*, its place in the
    /// order in which the hash's fields were first written. The position is part of the shard's
    /// name.
    #[inline]
    pub(crate) fn shard_position(&self) -> Option<u64> {
        (self.is(INCREMENTS) && self.is(NUMBERS)).then_some(self.numbers[0])
    }

    /// Returns the element's name as three numbers, as [`numbers_in`] would parse it, if the name
    /// has that form.
    #[inline(always)]
    pub(super) fn numbered_name(&self) -> Option<[u64; 3]> {
        let is_numbered = matches!(self.bases.kind, PageKind::Of(Counter | List | Stream));
        (is_numbered && self.is(NUMBERS)).then(|| self.name_numbers())
    }

    #[inline(always)]
    fn name_numbers(&self) -> [u64; 3] {
        let [smaller, larger] = self.numbers;
        let PageBases { kind, anchor, .. } = self.bases;
        let writer = if self.is(WRITER) {
            take_process(self.bases, &mut { self.rest })
        } else {
            anchor.origin
        };
        let from_base = || at_distance(larger, self.bases.base());
        match kind {
            PageKind::Of(List) => [at_distance(smaller, SIGN), writer.0, from_base()],
            PageKind::Of(Stream) => [from_base(), writer.0, smaller],
            _ => [smaller, writer.0, larger],
        }
    }

    /// The name of the element.
    #[inline(always)]
    pub(crate) fn name(&self) -> Bytes<'a> {
        match self.bases.kind {
            _ if !self.is(NUMBERS) => self.name.into(),
            PageKind::Of(Set) => digits_of(self.name),
            PageKind::Of(Counter | List) => Bytes::with_numbers(&[], self.name_numbers()),
            PageKind::Of(Stream) => {
                let [time, _, number] = self.name_numbers();
                Bytes::with_numbers(&[STREAM_ENTRY], [time, number])
            }
            _ => self.name.into(),
        }
    }

    /// Calls `inspect` with the name of an element whose name is not
    /// [numbered](RowRef::numbered_name). An integer in a set is converted back to digits.
    #[inline(always)]
    pub(super) fn with_text<R>(&self, inspect: impl FnOnce(&[u8]) -> R) -> R {
        let is_integer = self.bases.kind == PageKind::Of(Set) && self.is(NUMBERS);
        let digits;
        inspect(if is_integer {
            digits = digits_of(self.name);
            &digits
        } else {
            self.name
        })
    }

    /// The [`SortKey::order`] of the element.
    #[inline(always)]
    pub(crate) fn order(&self) -> u64 {
        let [shift, distance] = self.numbers;
        match self.bases.kind {
            PageKind::Index => self.bases.base().wrapping_add(at_distance(distance, 0) << shift),
            kind if kind.is_hashed() => self.with_text(xxh3_64),
            _ => 0,
        }
    }

    /// Calls `inspect` with the sort key of the element.
    pub(crate) fn with_sort_key<R>(&self, inspect: impl FnOnce(SortKey<'_>) -> R) -> R {
        inspect(SortKey { order: self.order(), name: &self.name() })
    }

    /// Returns true if the element sorts after that of `other`.
    pub(crate) fn follows(&self, other: &RowRef<'_>) -> bool {
        self.with_sort_key(|mine| other.with_sort_key(|theirs| mine > theirs))
    }

    /// Calls `inspect` with the address of the row's record.
    pub(super) fn with_address<R>(&self, inspect: impl FnOnce(&RecordAddress<'_>) -> R) -> R {
        inspect(&RecordAddress {
            kind: self.bases.kind,
            sort_key: SortKey { order: self.order(), name: &self.name() },
            is_increments: self.is(INCREMENTS),
            tail: self.tail(),
        })
    }

    /// The bytes of the value as they are stored.
    #[inline(always)]
    fn payload(&self) -> &'a [u8] {
        let marks = self.flags & MARKS;
        let rest = if marks == 0 { self.rest } else { after_marks(self.rest, marks) };
        if self.bases.kind == PageKind::Index {
            return rest;
        }
        let after_first = after_number(rest);
        if rest[0] & 1 == 1 { after_first } else { after_number(after_number(after_first)) }
    }

    /// Returns the value if it can be borrowed without unpacking `payload`. Returns `None` for a
    /// packed value or a tombstone.
    #[inline(always)]
    fn as_plain(&self, payload: &'a [u8]) -> Option<&'a [u8]> {
        match self.bases.kind {
            _ if self.is(VERBATIM | TOMBSTONE | INCREMENTS) => self.is(VERBATIM).then_some(payload),
            PageKind::Of(Set) if payload.is_empty() => Some(&[0]),
            PageKind::Of(Hash | Set | List | Stream)
            | PageKind::RangeTombstones
            | PageKind::Index => Some(payload),
            PageKind::Of(Counter | SortedSet) | PageKind::TtlRecord => None,
        }
    }

    /// Unpacks a value for which [`RowRef::as_plain`] has returned `None`. Returns `None` for a
    /// tombstone.
    #[inline(always)]
    fn unpack(&self, payload: &[u8]) -> Option<Bytes<'static>> {
        if self.is(TOMBSTONE) {
            return None;
        }
        Some(match self.bases.kind {
            PageKind::TtlRecord => ttl_record_value(payload, self.bases.anchor.millis()),
            PageKind::Of(SortedSet) if !self.is(INCREMENTS) => {
                let bits = payload.iter().rfold(0, |bits, byte| bits >> 8 | u64::from(*byte) << 56);
                Bytes::with_numbers(&[], [bits])
            }
            _ => CounterShard::unpack(payload, self.shard_base()),
        })
    }

    /// Returns the value if it needs no unpacking.
    #[inline(always)]
    pub(crate) fn plain_value(&self) -> Option<&'a [u8]> {
        self.as_plain(self.payload())
    }

    /// The value. `None` in a tombstone.
    #[inline(always)]
    pub(crate) fn value(&self) -> Option<Bytes<'a>> {
        self.value_of(self.payload())
    }

    #[inline(always)]
    fn value_of(&self, payload: &'a [u8]) -> Option<Bytes<'a>> {
        match self.as_plain(payload) {
            Some(value) => Some(value.into()),
            None => self.unpack(payload),
        }
    }

    /// Parses the value as a TTL record. The row must be in a page of TTL records. Returns `None`
    /// for a tombstone or a malformed value.
    #[inline(always)]
    pub(crate) fn ttl_record(&self) -> Option<TtlRecord> {
        let payload = self.payload();
        match self.is(VERBATIM | TOMBSTONE) {
            false => Some(TtlRecord::unpack(payload, self.bases.anchor.millis())),
            true => TtlRecord::parse(payload),
        }
    }

    #[inline(always)]
    pub(crate) fn expires(&self) -> Option<Millis> {
        if self.is(EXPIRY) { self.marked_version().0.expires } else { None }
    }

    /// Returns the time at which the value was written. A later TTL update does not change this
    /// time.
    #[inline(always)]
    pub(crate) fn written(&self) -> Millis {
        self.version().0.original().timestamp.millis()
    }

    /// Returns the version without its value, and the stored bytes of the value, which may be
    /// packed.
    #[inline(always)]
    pub(crate) fn version(&self) -> (EntryRef<'static>, &'a [u8]) {
        if self.is(MARKS | RESOLUTION) || self.bases.kind == PageKind::Index {
            return self.marked_version();
        }
        let mut rest = self.rest;
        let (seq, timestamp) = take_version(self.bases, &mut rest);
        let dot = Dot { origin: self.bases.anchor.origin, seq };
        (EntryRef { dot, timestamp, meta: WriteMeta::default(), expires: None, value: None }, rest)
    }

    #[inline(always)]
    fn marked_version(&self) -> (EntryRef<'static>, &'a [u8]) {
        marked_version(self.bases, self.flags, self.rest)
    }

    /// Calls `inspect` with the version.
    #[inline(always)]
    pub(crate) fn with_entry<R>(&self, inspect: impl FnOnce(&EntryRef<'_>) -> R) -> R {
        let (version, payload) = self.version();
        let unpacked;
        let mut value = self.as_plain(payload);
        if value.is_none() {
            unpacked = self.unpack(payload);
            value = unpacked.as_deref();
        }
        inspect(&EntryRef { value, ..version })
    }

    /// Unpacks the row into the key and the version of its record. `key` is the key of the
    /// collection.
    #[inline(always)]
    pub(crate) fn record(&self, key: &'a [u8]) -> CollectionRecord<'a> {
        let role = match self.bases.kind {
            PageKind::Of(of) if self.is(INCREMENTS) => RecordRole::Increments(of),
            PageKind::Of(of) => RecordRole::Element(of),
            PageKind::TtlRecord => RecordRole::Ttl,
            PageKind::RangeTombstones => RecordRole::RangeTombstone,
            PageKind::Index => unreachable!("an index has no records"),
        };
        let name = match self.tail() {
            Some(tail) => Bytes::with_numbers(self.name, tail),
            None => self.name(),
        };
        let (version, payload) = self.version();
        CollectionRecord::new(role, key, name, version, self.value_of(payload))
    }
}

/// Returns true if the value of the record at `address` is a counter shard.
#[inline(always)]
fn has_shard_values(kind: PageKind, address: &RecordAddress<'_>) -> bool {
    kind == PageKind::Of(Counter)
        || matches!(kind, PageKind::Of(Hash | SortedSet)) && address.is_increments
}

/// Returns the decimal digits of the integer whose lowest bytes are `name`.
#[inline(never)]
fn digits_of(name: &[u8]) -> Bytes<'static> {
    let unused = 64 - 8 * name.len();
    let bits = name.iter().rfold(0, |bits, byte| bits << 8 | i64::from(*byte));
    Bytes::digits(bits << unused >> unused)
}

#[inline(never)]
fn ttl_record_value(payload: &[u8], near: Millis) -> Bytes<'static> {
    Bytes::copied(&TtlRecord::unpack(payload, near).to_bytes())
}

#[inline(never)]
fn after_marks(rest: &[u8], mut marks: u32) -> &[u8] {
    let mut rest = if marks & ORIGINAL == 0 { rest } else { after_number(rest) };
    while marks != 0 {
        marks &= marks - 1;
        rest = after_number(rest);
    }
    rest
}

#[inline(never)]
fn take_process(bases: PageBases<'_>, rest: &mut &[u8]) -> Incarnation {
    Incarnation(u64::from_le_bytes(bases.processes()[take_number(rest) as usize]))
}

/// Reads the sequence number of the dot and the timestamp from the front of `rest`.
#[inline(always)]
fn take_version(bases: PageBases<'_>, rest: &mut &[u8]) -> (u64, Timestamp) {
    let anchor = *bases.anchor;
    let first = take_number(rest);
    if first & 1 == 1 {
        let writes = first >> 1;
        return (
            anchor.seq.wrapping_add(writes),
            Timestamp(anchor.timestamp.0.wrapping_add(writes)),
        );
    }
    let timestamp = Timestamp(at_distance(first >> 1, anchor.millis().0) << 16 | take_number(rest));
    (at_distance(take_number(rest), anchor.seq), timestamp)
}

/// The slow path of [`RowRef::version`], for a row with optional fields, such as an owner or an
/// expiry.
#[inline(never)]
fn marked_version<'a>(
    bases: PageBases<'_>,
    flags: u32,
    mut rest: &'a [u8],
) -> (EntryRef<'static>, &'a [u8]) {
    let anchor = *bases.anchor;
    let has = |flag| flags & flag != 0;
    let process = |flag, rest: &mut &[u8]| has(flag).then(|| take_process(bases, rest));
    let time = |rest: &mut &[u8]| at_distance(take_number(rest), anchor.millis().0);
    process(WRITER, &mut rest);
    let origin = process(ORIGIN, &mut rest).unwrap_or(anchor.origin);
    let owner = process(OWNER, &mut rest);
    let expires = has(EXPIRY).then(|| Millis(time(&mut rest)));
    let original = has(ORIGINAL).then(|| OriginalWrite {
        timestamp: Timestamp(time(&mut rest) << 16 | take_number(&mut rest)),
        origin: process(ORIGINAL_ORIGIN, &mut rest).unwrap_or(anchor.origin),
    });
    let config_version = if has(CONFIG_VERSION) { take_number(&mut rest) as u8 } else { 0 };
    let (seq, timestamp) = match bases.kind {
        PageKind::Index => (0, anchor.timestamp),
        _ => take_version(bases, &mut rest),
    };
    let meta = WriteMeta { config_version, is_resolution: has(RESOLUTION), owner, original };
    (EntryRef { dot: Dot { origin, seq }, timestamp, meta, expires, value: None }, rest)
}

/// Identifies one record of a collection, in the form in which pages are searched.
///
/// An element may consist of several records. For example, after `HSET h f 10` and `HINCRBY h f 1`,
/// the field `f` has its value and a counter shard. Both have the same `sort_key`.
#[derive(Clone, Copy)]
pub(crate) struct RecordAddress<'a> {
    pub(crate) kind: PageKind,
    /// The sort key of the record's element.
    pub(crate) sort_key: SortKey<'a>,
    /// True if the record is a counter shard of the element, and false if it is the element's own
    /// value.
    pub(crate) is_increments: bool,
    /// For a counter shard, the end of its name, which distinguishes it from the other shards of
    /// the same element.
    pub(super) tail: Option<[u64; 3]>,
}

impl<'a> RecordAddress<'a> {
    #[inline(always)]
    pub(crate) fn of(subkey: Subkey<'a>) -> RecordAddress<'a> {
        let kind = PageKind::from(subkey.role);
        let is_increments = matches!(subkey.role, RecordRole::Increments(_));
        let (name, tail) = match subkey.name.split_last_chunk::<SHARD_ID_BYTES>() {
            Some((name, tail)) if is_increments => (name, numbers_of(tail)),
            _ => (subkey.name, None),
        };
        RecordAddress { kind, sort_key: kind.sort_key(name), is_increments, tail }
    }

    /// The address of an entry of an index.
    #[inline]
    pub(crate) fn in_index(sort_key: SortKey<'a>) -> RecordAddress<'a> {
        RecordAddress { kind: PageKind::Index, sort_key, is_increments: false, tail: None }
    }

    /// Returns the *base* for a new page whose first record is this one, and which has this
    /// `anchor`. The page's rows store the numbers in their names as distances from the base.
    pub(super) fn base(&self, anchor: &Anchor) -> u64 {
        match (self.kind, numbers_in(self.kind, self.sort_key.name, anchor.origin)) {
            (PageKind::Of(Stream), id) => id.map_or(anchor.millis().0, |[time, ..]| time),
            (_, position) => position.map_or(self.sort_key.order, |[.., number]| number),
        }
    }
}

#[inline(always)]
fn numbers_of<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let (numbers, []) = bytes.as_chunks() else { return None };
    let numbers: &[[u8; 8]; N] = numbers.try_into().ok()?;
    Some(std::array::from_fn(|at| u64::from_be_bytes(numbers[at])))
}

/// Parses the name of a counter shard, a list element or a stream entry as three numbers, which
/// sort like the name. Returns `None` for any other name.
///
/// The second number is an incarnation. The id of a stream entry has none, so `writer` is used.
#[inline(always)]
pub(super) fn numbers_in(kind: PageKind, name: &[u8], writer: Incarnation) -> Option<[u64; 3]> {
    match (kind, name) {
        (PageKind::Of(Counter | List), _) => numbers_of(name),
        (PageKind::Of(Stream), [STREAM_ENTRY, id @ ..]) => {
            numbers_of(id).map(|[time, number]| [time, writer.0, number])
        }
        _ => None,
    }
}

/// The new content of one record. `versions` replace all old versions, so an empty slice removes
/// the record.
#[derive(Clone, Copy)]
pub(crate) struct RecordChange<'a> {
    pub(crate) address: &'a RecordAddress<'a>,
    pub(crate) versions: &'a [EntryRef<'a>],
    /// True if the one version is [derived](DERIVED) from siblings.
    pub(crate) is_derived: bool,
}

impl<'a> RecordChange<'a> {
    #[inline]
    pub(crate) fn new(
        address: &'a RecordAddress<'a>,
        versions: &'a [EntryRef<'a>],
    ) -> RecordChange<'a> {
        RecordChange { address, versions, is_derived: false }
    }

    /// Returns a placeholder version for an entry of an index, which has only an expiry and a
    /// value.
    #[inline]
    pub(crate) fn index_entry(expires: Option<Millis>, value: &[u8]) -> EntryRef<'_> {
        // If this entry is the first of a page, its timestamp becomes the page's anchor. Other
        // entries store their expiries as distances from the anchor, so using the expiry here keeps
        // those distances short.
        let timestamp = Timestamp(expires.map_or(0, |at| at.0 << 16));
        let dot = Dot { origin: Anchor::NONE.origin, seq: 0 };
        EntryRef { dot, timestamp, meta: WriteMeta::default(), expires, value: Some(value) }
    }

    /// The flags that the header of a page with these versions must have.
    #[inline(always)]
    pub(super) fn header_flags(&self) -> u16 {
        let expires = match self.versions {
            [only] => only.expires.is_some(),
            all => all.iter().any(|version| version.expires.is_some()),
        };
        let increments = if self.address.is_increments { MAY_HAVE_INCREMENTS } else { 0 };
        if expires { increments | MAY_EXPIRE } else { increments }
    }

    /// Returns the incarnations that the new rows refer to, which their page must list. The result
    /// may include `origin`, the origin of the page's [`Anchor`].
    pub(super) fn processes(self, origin: Incarnation) -> impl Iterator<Item = Incarnation> {
        let RecordAddress { kind, sort_key, tail, .. } = *self.address;
        let writer = numbers_in(kind, sort_key.name, origin).or(tail).map(|it| Incarnation(it[1]));
        let of_version = |EntryRef { dot, meta, .. }: &EntryRef<'_>| {
            [Some(dot.origin), meta.owner, meta.original.map(|original| original.origin)]
        };
        self.versions.iter().flat_map(of_version).chain([writer]).flatten()
    }

    /// Returns a lower bound for the bytes that the rows take in any page.
    pub(crate) fn min_length(&self) -> usize {
        let length = |version: &EntryRef<'_>| {
            let anchor = &Anchor::of(version);
            let numbers = &self.address.base(anchor).to_le_bytes();
            let numbers = &numbers[..self.address.kind.base_length()];
            let mut row = PackedRow::new();
            row.pack(PageBases { kind: self.address.kind, anchor, numbers }, self, version);
            row.len() + size_of::<u16>()
        };
        self.versions.iter().map(length).sum()
    }
}

/// Returns the length of all `pieces` together.
#[inline(always)]
pub(super) fn length_of(pieces: &[&[u8]]) -> usize {
    pieces.iter().fold(0, |length, piece| length + piece.len())
}

/// Returns the flags of a row, except those about its value. `origin` is the origin of the page's
/// anchor.
#[inline(never)]
fn unusual_flags(
    origin: Incarnation,
    change: &RecordChange<'_>,
    version: &EntryRef<'_>,
    writer: u64,
) -> u32 {
    let flag = |is_set, flag| if is_set { flag } else { 0 };
    let WriteMeta { config_version, is_resolution, owner, original } = version.meta;
    flag(writer != origin.0, WRITER)
        | flag(version.dot.origin != origin, ORIGIN)
        | flag(owner.is_some(), OWNER)
        | flag(version.expires.is_some(), EXPIRY)
        | original.map_or(0, |original| ORIGINAL | flag(original.origin != origin, ORIGINAL_ORIGIN))
        | flag(config_version != 0, CONFIG_VERSION)
        | flag(is_resolution, RESOLUTION)
        | flag(change.is_derived, DERIVED)
        | flag(change.address.is_increments && change.address.tail.is_none(), INCREMENTS)
}

/// An encoded row that is not in a page yet. It borrows its name and its value, which may be long,
/// so they are copied only once.
pub(super) struct PackedRow<'a> {
    /// The encoded parts before the name, followed by those between the name and the value.
    numbers: [u8; NUMBERS_LENGTH],
    /// The offset in `numbers` at which the name belongs. 0 if the name consists only of numbers.
    name_at: usize,
    end: usize,
    name: &'a [u8],
    value: Bytes<'a>,
}

impl<'a> PackedRow<'a> {
    /// Returns an empty row for [`PackedRow::pack`] to fill. The struct is large, so returning it
    /// from `pack` would cost a copy.
    #[inline(always)]
    pub(super) fn new() -> PackedRow<'a> {
        let value = Bytes::default();
        PackedRow { numbers: [0; NUMBERS_LENGTH], name_at: 0, end: 0, name: &[], value }
    }

    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        self.end + self.name.len() + self.value.len()
    }

    /// Returns the bytes of the row as four slices, to be written one after the other.
    #[inline(always)]
    pub(super) fn pieces(&self) -> [&[u8]; 4] {
        let (before, after) = self.numbers[..self.end].split_at(self.name_at);
        [before, self.name, after, &self.value]
    }

    /// Encodes `version` of the record of `change` into this empty row. Returns false if the row
    /// refers to an incarnation that the page does not list. The row must not be stored then.
    #[inline(never)]
    pub(super) fn pack(
        &mut self,
        bases: PageBases<'_>,
        change: &RecordChange<'a>,
        version: &EntryRef<'a>,
    ) -> bool {
        self.pack_inline(bases, change, version)
    }

    /// Like [`PackedRow::pack`], but inlined, for a caller that has the page's kind as a
    /// compile-time constant.
    #[inline(always)]
    pub(super) fn pack_inline(
        &mut self,
        bases: PageBases<'_>,
        change: &RecordChange<'a>,
        version: &EntryRef<'a>,
    ) -> bool {
        let anchor = *bases.anchor;
        let address = change.address;
        let tail = address.tail.filter(|_| matches!(bases.kind, PageKind::Of(Hash | SortedSet)));
        let numbers = numbers_in(bases.kind, address.sort_key.name, anchor.origin).or(tail);
        let [_, writer, last] = numbers.unwrap_or([0, anchor.origin.0, 0]);
        let mut flags = 0;
        match version.value.map(|value| (value, packed_value(bases, address, value, last))) {
            Some((_, Some(packed))) => self.value = packed,
            Some((value, None)) => {
                self.value = value.into();
                flags = VERBATIM;
            }
            None => flags = TOMBSTONE,
        }
        let is_usual = is_usual(anchor.origin, change, version)
            && version.meta.owner.is_none()
            && writer == anchor.origin.0
            && (!address.is_increments || tail.is_some());
        if !is_usual {
            flags |= unusual_flags(anchor.origin, change, version, writer);
        }
        self.pack_name(bases, address.sort_key, numbers, flags);
        let is_complete = flags & MARKS == 0 || self.push_marks(bases, version, writer, flags);
        if bases.kind != PageKind::Index {
            self.end = put_version(&mut self.numbers, self.end, anchor, version);
        }
        is_complete
    }

    /// Writes the first byte, the further flags, the name and the numbers.
    #[inline(always)]
    fn pack_name(
        &mut self,
        bases: PageBases<'_>,
        sort_key: SortKey<'a>,
        numbers: Option<[u64; 3]>,
        flags: u32,
    ) {
        let kind = bases.kind;
        let from_base = |number| distance(number, bases.base());
        let (smaller, larger) = match (kind, numbers) {
            (PageKind::Of(List), Some([first, _, last])) => {
                (distance(first, SIGN), from_base(last))
            }
            (PageKind::Of(Stream), Some([time, _, number])) => (number, from_base(time)),
            (_, Some([first, _, last])) => (first, last),
            (PageKind::Index, _) => {
                let difference = sort_key.order.wrapping_sub(bases.base()).cast_signed();
                // Dropping trailing zero bits costs a byte for the shift, so it pays only from
                // eight bits on.
                let shift =
                    Some(difference.trailing_zeros() % 64).filter(|it| *it > 7).unwrap_or(0);
                (shift.into(), distance((difference >> shift).cast_unsigned(), 0))
            }
            (PageKind::Of(Set), _) => match as_integer(sort_key.name) {
                Some(integer) => return self.pack_integer(integer, flags),
                None => (0, 0),
            },
            _ => (0, 0),
        };
        let has_numbers = numbers.is_some() || smaller > 0;
        let is_numeric_name = has_numbers && matches!(kind, PageKind::Of(Counter | List | Stream));
        self.open(
            flags,
            has_numbers,
            if is_numeric_name { smaller } else { sort_key.name.len() as u64 },
        );
        if !is_numeric_name {
            self.name_at = self.end;
            self.name = sort_key.name;
            if has_numbers {
                self.push(smaller);
            }
        }
        if has_numbers || kind == PageKind::Index {
            self.push(larger);
        }
    }

    #[inline(never)]
    fn pack_integer(&mut self, integer: i64, flags: u32) {
        // The sign needs one bit more than the magnitude.
        let length = (72 - (integer ^ integer >> 63).leading_zeros() as usize) / 8;
        self.open(flags, true, length as u64);
        self.numbers[self.end..][..8].copy_from_slice(&integer.to_le_bytes());
        self.end += length;
    }

    /// Writes the first byte, and the further flags and the long length if they are needed.
    #[inline(always)]
    fn open(&mut self, flags: u32, has_numbers: bool, length: u64) {
        self.numbers[0] = length.min(LONG.into()) as u8 | if has_numbers { HAS_NUMBERS } else { 0 };
        self.end = 1;
        if flags != 0 {
            self.numbers[0] |= HAS_FLAGS;
            self.push(flags.into());
        }
        if length >= LONG.into() {
            self.push(length);
        }
    }

    /// Writes the optional fields that `flags` announce. Returns false if one of them refers to an
    /// incarnation that the page does not list.
    #[inline(never)]
    fn push_marks(
        &mut self,
        bases: PageBases<'_>,
        EntryRef { dot, meta, expires, .. }: &EntryRef<'_>,
        writer: u64,
        flags: u32,
    ) -> bool {
        let mut is_complete = true;
        let mut push_process = |row: &mut Self, flag: u32, process: u64| {
            if flags & flag != 0 {
                let index = bases.processes().iter().position(|it| *it == process.to_le_bytes());
                is_complete &= index.is_some();
                row.push(index.unwrap_or(0) as u64);
            }
        };
        let from_anchor = |time: Millis| distance(time.0, bases.anchor.millis().0);
        push_process(self, WRITER, writer);
        push_process(self, ORIGIN, dot.origin.0);
        push_process(self, OWNER, meta.owner.map_or(0, |owner| owner.0));
        if let Some(at) = expires {
            self.push(from_anchor(*at));
        }
        if let Some(original) = meta.original {
            self.push(from_anchor(original.timestamp.millis()));
            self.push(original.timestamp.0 & 0xffff);
            push_process(self, ORIGINAL_ORIGIN, original.origin.0);
        }
        if meta.config_version != 0 {
            self.push(meta.config_version.into());
        }
        is_complete
    }

    #[inline(always)]
    fn push(&mut self, number: u64) {
        self.end = put_number(&mut self.numbers, self.end, number);
    }
}

/// Returns true if the row for `version` needs no optional field, except possibly an owner.
/// `origin` is the origin of the page's [`Anchor`].
#[inline(always)]
pub(super) fn is_usual(
    origin: Incarnation,
    change: &RecordChange<'_>,
    version: &EntryRef<'_>,
) -> bool {
    matches!(
        version.meta,
        WriteMeta { config_version: 0, is_resolution: false, original: None, .. }
    ) && version.expires.is_none()
        && version.dot.origin == origin
        && !change.is_derived
}

/// Returns the packed form of `value` of the record at `address`, or `None` if the value must be
/// stored [verbatim](VERBATIM). A counter shard is packed relative to the number `near`.
#[inline(always)]
pub(super) fn packed_value<'v>(
    bases: PageBases<'_>,
    address: &RecordAddress<'_>,
    value: &'v [u8],
    near: u64,
) -> Option<Bytes<'v>> {
    match (bases.kind, value) {
        _ if has_shard_values(bases.kind, address) => CounterShard::pack(value, near),
        (PageKind::TtlRecord, _) => TtlRecord::pack(value, bases.anchor.millis()),
        (PageKind::Of(Set), [0]) => Some(Bytes::default()),
        (PageKind::Of(Set), []) => None,
        (PageKind::Of(SortedSet), _) => {
            numbers_of(value).map(|[bits]| value[..8 - bits.trailing_zeros() as usize / 8].into())
        }
        _ => Some(value.into()),
    }
}

/// Writes the dot and the timestamp of `version` at the offset `at`, and returns their end. They
/// take up to 21 bytes.
#[inline(always)]
pub(super) fn put_version<const N: usize>(
    bytes: &mut [u8; N],
    mut at: usize,
    anchor: Anchor,
    EntryRef { dot, timestamp, .. }: &EntryRef<'_>,
) -> usize {
    let writes = dot.seq.wrapping_sub(anchor.seq);
    if writes <= 0xffff && writes == timestamp.0.wrapping_sub(anchor.timestamp.0) {
        return put_number(bytes, at, writes << 1 | 1);
    }
    at = put_number(bytes, at, distance(timestamp.millis().0, anchor.millis().0) << 1);
    at = put_number(bytes, at, timestamp.0 & 0xffff);
    put_number(bytes, at, distance(dot.seq, anchor.seq))
}

/// Writes a number at the offset `at`, as [`Bytes::push_number`] does, and returns its end.
#[inline(always)]
fn put_number<const N: usize>(bytes: &mut [u8; N], mut at: usize, mut number: u64) -> usize {
    while number >= 0x80 {
        bytes[at] = number as u8 | 0x80;
        at += 1;
        number >>= 7;
    }
    bytes[at] = number as u8;
    at + 1
}
