//! Packing a version of a record into a [row](super::row).
//!
//! These names and values have a short form:
//!
//! | record | short form |
//! |---|---|
//! | an integer in a set | its lowest bytes |
//! | the place of a list's element, the id of a stream's entry | two numbers |
//! | the name of a counter shard, or its end after that of a field | two numbers |
//! | the order of an index's entry | its distance from the base, without trailing zero bits |
//! | the value of a set's member without a position | no bytes |
//! | a score | its bytes without trailing zeros |
//! | a counter shard, a TTL record | [`Sum::pack`], [`Lifetime::pack`] |
//!
//! A version is three numbers: the distance of its millisecond from the anchor's, the counter of
//! its timestamp, and the distance of its dot. The writes of one command mostly follow the anchor
//! in the same millisecond, so that dot and timestamp have the same distance. Then that one number
//! is enough, and its lowest bit says so.

use super::row::{
    CONFIG_VERSION, DERIVED, EXPIRY, HAS_FLAGS, HAS_NUMBERS, INCREMENTS, LONG, MARKS,
    ORIGINAL_ORIGIN,
};
use super::row::{
    ORIGIN, ORIGINAL, OWNER, RESOLUTION, SIGN, TOMBSTONE, VERBATIM, WRITER, has_shard_values,
};
use super::{Anchor, MAY_EXPIRE, MAY_HAVE_INCREMENTS, PageBases, PageKind, SortKey};
use tombolo_core::{Dot, EntryRef, Incarnation, Mark, Millis, Stamp};
use tombolo_data::encoding::CollectionType::{Counter, Hash, List, Set, SortedSet, Stream};
use tombolo_data::encoding::{Bytes, Lifetime, PartKey, Role, STREAM_ENTRY, SUM_NAME, Sum};
use tombolo_data::encoding::{as_integer, distance};

/// Room for all parts of a row but its name and its value. They take fewer than 100 bytes.
const NUMBERS_LENGTH: usize = 128;

/// A record of a collection, as pages find it.
#[derive(Clone, Copy)]
pub(crate) struct RecordAddress<'a> {
    pub(crate) kind: PageKind,
    /// The sort key of the record's member.
    pub(crate) sort_key: SortKey<'a>,
    pub(crate) is_increments: bool,
    /// The end of the name of increments, which tells them from the others of their member.
    pub(super) tail: Option<[u64; 3]>,
}

impl<'a> RecordAddress<'a> {
    #[inline(always)]
    pub(crate) fn of(part: PartKey<'a>) -> RecordAddress<'a> {
        let kind = PageKind::from(part.role);
        let is_increments = matches!(part.role, Role::Increments(_));
        let (name, tail) = match part.name.split_last_chunk::<SUM_NAME>() {
            Some((name, tail)) if is_increments => (name, numbers_of(tail)),
            _ => (part.name, None),
        };
        RecordAddress { kind, sort_key: kind.sort_key(name), is_increments, tail }
    }

    /// The address of an entry of an index.
    #[inline]
    pub(crate) fn in_index(sort_key: SortKey<'a>) -> RecordAddress<'a> {
        RecordAddress { kind: PageKind::Index, sort_key, is_increments: false, tail: None }
    }

    /// Returns the base for a page with this `anchor` whose first record this is.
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

/// Returns the three numbers that the name of a member consists of, if it does. They have the order
/// of the names. The second is a process; the id of a stream's entry has none, and gets `writer`.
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

/// The new content of a record: all of its versions.
#[derive(Clone, Copy)]
pub(crate) struct RecordChange<'a> {
    pub(crate) address: &'a RecordAddress<'a>,
    pub(crate) versions: &'a [EntryRef<'a>],
    /// True if the one version is none that was written, but stands for several.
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

    /// Returns the version that stands for an entry of an index.
    #[inline]
    pub(crate) fn index_entry(expires: Option<Millis>, value: &[u8]) -> EntryRef<'_> {
        // As the anchor of a page, it then makes the expiries of later entries short.
        let stamp = Stamp(expires.map_or(0, |at| at.0 << 16));
        let dot = Dot { origin: Anchor::NONE.origin, seq: 0 };
        EntryRef { dot, stamp, mark: Mark::default(), expires, value: Some(value) }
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

    /// The processes that the rows name. Some may be `origin`, the anchor's.
    pub(super) fn processes(self, origin: Incarnation) -> impl Iterator<Item = Incarnation> {
        let RecordAddress { kind, sort_key, tail, .. } = *self.address;
        let writer = numbers_in(kind, sort_key.name, origin).or(tail).map(|it| Incarnation(it[1]));
        let of_version = |EntryRef { dot, mark, .. }: &EntryRef<'_>| {
            [Some(dot.origin), mark.owner, mark.original.map(|original| original.origin)]
        };
        self.versions.iter().flat_map(of_version).chain([writer]).flatten()
    }

    /// Returns the bytes that the rows take at least in any page.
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

/// Returns the flags of a row that do not concern its value, for an anchor with this `origin`.
#[inline(never)]
fn unusual_flags(
    origin: Incarnation,
    change: &RecordChange<'_>,
    version: &EntryRef<'_>,
    writer: u64,
) -> u32 {
    let flag = |is_set, flag| if is_set { flag } else { 0 };
    let Mark { epoch, outcome, owner, original } = version.mark;
    flag(writer != origin.0, WRITER)
        | flag(version.dot.origin != origin, ORIGIN)
        | flag(owner.is_some(), OWNER)
        | flag(version.expires.is_some(), EXPIRY)
        | original.map_or(0, |original| ORIGINAL | flag(original.origin != origin, ORIGINAL_ORIGIN))
        | flag(epoch != 0, CONFIG_VERSION)
        | flag(outcome, RESOLUTION)
        | flag(change.is_derived, DERIVED)
        | flag(change.address.is_increments && change.address.tail.is_none(), INCREMENTS)
}

/// A row outside of a page. It borrows its name and its value, which may be long.
pub(super) struct PackedRow<'a> {
    /// The parts before the name, and then those between the name and the value.
    numbers: [u8; NUMBERS_LENGTH],
    /// The end of the parts before the name. 0 if the row has no name beside its numbers.
    name_at: usize,
    end: usize,
    name: &'a [u8],
    value: Bytes<'a>,
}

impl<'a> PackedRow<'a> {
    /// Returns an empty row. It is too large to be returned by [`PackedRow::pack`] without a cost.
    #[inline(always)]
    pub(super) fn new() -> PackedRow<'a> {
        let value = Bytes::default();
        PackedRow { numbers: [0; NUMBERS_LENGTH], name_at: 0, end: 0, name: &[], value }
    }

    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        self.end + self.name.len() + self.value.len()
    }

    /// The bytes of the row.
    #[inline(always)]
    pub(super) fn pieces(&self) -> [&[u8]; 4] {
        let (before, after) = self.numbers[..self.end].split_at(self.name_at);
        [before, self.name, after, &self.value]
    }

    /// Makes an empty row that of `version`, which belongs to `change`. Returns false if the row
    /// names a process that `bases` lack. It must not be stored then.
    #[inline(never)]
    pub(super) fn pack(
        &mut self,
        bases: PageBases<'_>,
        change: &RecordChange<'a>,
        version: &EntryRef<'a>,
    ) -> bool {
        self.pack_inline(bases, change, version)
    }

    /// Does [`PackedRow::pack`] for a caller that has the kind as a constant.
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
            && version.mark.owner.is_none()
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
                // The shift takes a byte itself.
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
        // One bit more than the magnitude has is needed for the sign.
        let length = (72 - (integer ^ integer >> 63).leading_zeros() as usize) / 8;
        self.open(flags, true, length as u64);
        self.numbers[self.end..][..8].copy_from_slice(&integer.to_le_bytes());
        self.end += length;
    }

    /// Writes all that precedes the name.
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

    /// Returns false if `bases` lack a process.
    #[inline(never)]
    fn push_marks(
        &mut self,
        bases: PageBases<'_>,
        EntryRef { dot, mark, expires, .. }: &EntryRef<'_>,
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
        push_process(self, OWNER, mark.owner.map_or(0, |owner| owner.0));
        if let Some(at) = expires {
            self.push(from_anchor(*at));
        }
        if let Some(original) = mark.original {
            self.push(from_anchor(original.stamp.millis()));
            self.push(original.stamp.0 & 0xffff);
            push_process(self, ORIGINAL_ORIGIN, original.origin.0);
        }
        if mark.epoch != 0 {
            self.push(mark.epoch.into());
        }
        is_complete
    }

    #[inline(always)]
    fn push(&mut self, number: u64) {
        self.end = put_number(&mut self.numbers, self.end, number);
    }
}

/// Returns true if `version` needs no mark but for its owner, beside an anchor with this `origin`.
#[inline(always)]
pub(super) fn is_usual(
    origin: Incarnation,
    change: &RecordChange<'_>,
    version: &EntryRef<'_>,
) -> bool {
    matches!(version.mark, Mark { epoch: 0, outcome: false, original: None, .. })
        && version.expires.is_none()
        && version.dot.origin == origin
        && !change.is_derived
}

/// Returns the usual form of a value of the record at `address`, if the value has one. The versions
/// of a counter shard are `near` that number.
#[inline(always)]
pub(super) fn packed_value<'v>(
    bases: PageBases<'_>,
    address: &RecordAddress<'_>,
    value: &'v [u8],
    near: u64,
) -> Option<Bytes<'v>> {
    match (bases.kind, value) {
        _ if has_shard_values(bases.kind, address) => Sum::pack(value, near),
        (PageKind::TtlRecord, _) => Lifetime::pack(value, bases.anchor.millis()),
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
    EntryRef { dot, stamp, .. }: &EntryRef<'_>,
) -> usize {
    let writes = dot.seq.wrapping_sub(anchor.seq);
    if writes <= 0xffff && writes == stamp.0.wrapping_sub(anchor.stamp.0) {
        return put_number(bytes, at, writes << 1 | 1);
    }
    at = put_number(bytes, at, distance(stamp.millis().0, anchor.millis().0) << 1);
    at = put_number(bytes, at, stamp.0 & 0xffff);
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
