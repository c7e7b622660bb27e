//! Rows: a version of a record as numbers and a payload, and back.
//!
//! Much of a record consists of numbers in disguise. For example, the name of a list's element is
//! three numbers of eight bytes, and a counter shard has 34 bytes that are mostly 0. [`Row::new`]
//! moves such names into columns, and packs such values. The row's flags say what was done, so
//! that [`RowRef`] can undo it.
//!
//! Invariant: every name and every value is read back exactly as it was written. Whatever does not
//! have the expected form is stored as it is.

use super::cursor::RowCursor;
use super::{AUTHOR, BORN, COLUMNS, EXPIRES, FIRST, FLAGS, HINT, LAST, MILLIS, NAME, ORIGIN};
use super::{Anchor, At, Kind, OWNER, PROCESSES, Page, SEQ, Spot, TICK, VALUE, WRITER, columns};
use std::cmp::Ordering;
use tombolo_core::{Dot, EntryRef, Incarnation, Mark, Millis, Original, Stamp};
use tombolo_data::Part;
use tombolo_data::encoding::{Bytes, CollectionType, Lifetime, PartKey, Role, SUM_NAME, Sum};
use tombolo_data::encoding::{STREAM_ENTRY, as_integer};
use xxhash_rust::xxh3::xxh3_64;

// The flags that often differ within a page share the lowest byte.

/// Flag: the row belongs to the same member as the row before, and does not repeat its name.
pub(super) const CONTINUED: u64 = 1;
/// Flag: the record holds increments of its member.
const INCREMENTS: u64 = 2;
/// Flag: three columns hold the end of the name of increments, or else the whole name.
const NUMBERED: u64 = 4;
const HAS_OWNER: u64 = 8;
/// Two bits for the form of the value. 0 stands for bytes as they are.
const FORM: u64 = 48;
/// Form: one byte 0, as most members of sets have.
const ZERO: u64 = 16;
/// Form: a packed sum or lifetime.
const PACKED: u64 = 32;
const TOMBSTONE: u64 = 48;
/// Flag: the name consists of digits, and the payload has their number.
pub(super) const INTEGER: u64 = 64;
const HAS_EXPIRY: u64 = 128;
pub(super) const HAS_ORIGINAL: u64 = 256;
const OUTCOME: u64 = 512;
/// Flag: the row is no event, but shows the result of several that lie elsewhere.
const DERIVED: u64 = 1_024;
/// Position of the epoch among the flags.
const EPOCH: u32 = 16;

/// The flags that tell of more than a dot, a timestamp and a value.
const MARKED: u64 = HAS_OWNER | HAS_EXPIRY | HAS_ORIGINAL | OUTCOME | 0xff << EPOCH;

/// The bit by which the numbers of a list's places differ from signed numbers.
const SIGN: u64 = 1 << 63;

/// Returns the flags that most rows of this kind have. A page need not store them.
#[inline(always)]
pub(super) fn usual_flags(kind: Kind) -> u64 {
    match kind {
        Kind::Lifetime => PACKED | HAS_ORIGINAL,
        Kind::Of(CollectionType::Counter) => NUMBERED | PACKED,
        Kind::Of(CollectionType::Set) => ZERO,
        Kind::Of(CollectionType::List | CollectionType::Stream) | Kind::Index => NUMBERED,
        // `may_have_increments` relies on this.
        Kind::Of(CollectionType::Hash | CollectionType::SortedSet) | Kind::Markers => 0,
    }
}

/// Returns the columns that a row with these flags uses.
#[inline(always)]
pub(super) fn used(flags: u64) -> u16 {
    let with = |flag, columns: u16| if flags & flag != 0 { columns } else { 0 };
    const ALWAYS: u16 = (1 << OWNER) - 1;
    ALWAYS
        | with(HAS_OWNER, 1 << OWNER)
        | with(HAS_EXPIRY, 1 << EXPIRES)
        | with(HAS_ORIGINAL, 1 << BORN | 1 << AUTHOR)
        | with(NUMBERED, 1 << FIRST | 1 << WRITER | 1 << LAST)
}

#[inline(always)]
fn numbers_of<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let (numbers, []) = bytes.as_chunks() else { return None };
    let numbers: &[[u8; 8]; N] = numbers.try_into().ok()?;
    let mut all = [0; N];
    for at in 0..N {
        all[at] = u64::from_be_bytes(numbers[at]);
    }
    Some(all)
}

/// Returns the numbers for the columns [`FIRST`], [`WRITER`] and [`LAST`], if the name of a member
/// consists of such. The id of a stream's entry has no writer, and gets `writer`.
#[inline(always)]
pub(super) fn numbers_in(kind: Kind, name: &[u8], writer: u64) -> Option<[u64; 3]> {
    match kind {
        Kind::Of(CollectionType::Counter) => numbers_of(name),
        Kind::Of(CollectionType::List) => {
            numbers_of(name).map(|[first, writer, last]| [first ^ SIGN, writer, last ^ SIGN])
        }
        Kind::Of(CollectionType::Stream) => {
            let [STREAM_ENTRY, id @ ..] = name else { return None };
            numbers_of(id).map(|[time, number]| [time, writer, number])
        }
        _ => None,
    }
}

/// A record of a collection, as pages find it.
#[derive(Clone, Copy)]
pub(crate) struct Address<'a> {
    pub(crate) kind: Kind,
    /// The sort key of the record's member.
    pub(crate) spot: Spot<'a>,
    is_increments: bool,
    /// The end of the name of increments, which tells them from the others of their member.
    tail: Option<[u64; 3]>,
    /// The cursor of the last read of the collection, if no edit has followed that read.
    pub(super) cursor: Option<&'a RowCursor>,
    /// True if that read has sought the member at `spot`.
    pub(super) is_at_cursor: bool,
}

impl<'a> Address<'a> {
    #[inline(always)]
    pub(crate) fn of(part: PartKey<'a>) -> Address<'a> {
        Address::with_cursor(part, None)
    }

    /// Returns the address for an edit that follows the read which has left `cursor`.
    #[inline(always)]
    pub(crate) fn with_cursor(part: PartKey<'a>, cursor: Option<&'a RowCursor>) -> Address<'a> {
        let kind = Kind::from(part.role);
        let is_increments = matches!(part.role, Role::Increments(_));
        let (name, tail) = match part.name.split_last_chunk::<SUM_NAME>() {
            Some((name, tail)) if is_increments => (name, numbers_of(tail)),
            _ => (part.name, None),
        };
        let sought = cursor.and_then(|cursor| cursor.order_of(kind, name));
        let spot = sought.map_or_else(|| kind.spot(name), |order| Spot { order, name });
        Address { kind, spot, is_increments, tail, cursor, is_at_cursor: sought.is_some() }
    }

    /// Returns the address for an edit that may change or replace the page of the cursor first.
    #[inline]
    pub(crate) fn without_cursor(&self) -> Address<'a> {
        Address { cursor: None, is_at_cursor: false, ..*self }
    }

    /// The address of an entry of an index.
    #[inline]
    pub(crate) fn in_index(spot: Spot<'a>) -> Address<'a> {
        let kind = Kind::Index;
        Address { kind, spot, is_increments: false, tail: None, cursor: None, is_at_cursor: false }
    }

    #[inline]
    pub(crate) fn is_increments(&self) -> bool {
        self.is_increments
    }

    /// Returns true if the record's member was just sought, so that its page is in the cache.
    #[inline]
    pub(crate) fn is_at_cursor(&self) -> bool {
        self.is_at_cursor
    }
}

impl From<Role> for Kind {
    #[inline]
    fn from(role: Role) -> Kind {
        match role {
            Role::Lifetime => Kind::Lifetime,
            Role::Cleared => Kind::Markers,
            Role::Member(of) | Role::Increments(of) => Kind::Of(of),
        }
    }
}

/// A row outside of a page. Its columns hold processes, not their numbers in a list, and the whole
/// order in place of the hint.
#[derive(Clone)]
pub(crate) struct Row<'a> {
    pub(super) numbers: [u64; COLUMNS],
    /// The name of the member, as the first row of the member has it in its payload.
    name: Bytes<'a>,
    value: Bytes<'a>,
}

impl<'a> Row<'a> {
    /// Packs a version of the record at `address`.
    #[inline(never)]
    pub(crate) fn new(address: &Address<'a>, event: &EntryRef<'a>) -> Row<'a> {
        let EntryRef { dot, stamp, ref mark, expires, value } = *event;
        let kind = address.kind;
        let whole = numbers_in(kind, address.spot.name, dot.origin.0);
        let numbered = whole.or(address.tail);
        let [first, writer, last] = numbered.unwrap_or_default();
        let is_set = kind == Kind::Of(CollectionType::Set);
        let (name_form, name) = match is_set.then(|| as_integer(address.spot.name)).flatten() {
            Some(number) => (INTEGER, packed_integer(number)),
            None => (0, if whole.is_some() { Bytes::default() } else { address.spot.name.into() }),
        };
        let (value_form, value) = packed_value(address, value, || last);
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let mut numbers = [0; COLUMNS];
        numbers[FLAGS] = name_form
            | value_form
            | u64::from(mark.epoch) << EPOCH
            | flag(mark.outcome, OUTCOME)
            | flag(address.is_increments, INCREMENTS)
            | flag(numbered.is_some(), NUMBERED);
        numbers[HINT] = address.spot.order;
        numbers[NAME] = name.len() as u64;
        numbers[VALUE] = value.len() as u64;
        numbers[SEQ] = dot.seq;
        numbers[MILLIS] = stamp.0 >> 16;
        numbers[TICK] = stamp.0 & 0xffff;
        numbers[ORIGIN] = dot.origin.0;
        numbers[FIRST] = first;
        numbers[WRITER] = writer;
        numbers[LAST] = last;
        if let Some(owner) = mark.owner {
            numbers[FLAGS] |= HAS_OWNER;
            numbers[OWNER] = owner.0;
        }
        if let Some(at) = expires {
            numbers[FLAGS] |= HAS_EXPIRY;
            numbers[EXPIRES] = at.0;
        }
        if let Some(original) = mark.original {
            numbers[FLAGS] |= HAS_ORIGINAL;
            numbers[BORN] = original.stamp.0;
            numbers[AUTHOR] = original.origin.0;
        }
        Row { numbers, name, value }
    }

    /// Packs an entry of an index, with an expiry and a value of its own.
    #[inline]
    pub(crate) fn in_index(spot: Spot<'a>, expires: Option<Millis>, value: &'a [u8]) -> Row<'a> {
        let mut numbers = [0; COLUMNS];
        numbers[FLAGS] = NUMBERED | expires.map_or(0, |_| HAS_EXPIRY);
        numbers[NAME] = spot.name.len() as u64;
        numbers[VALUE] = value.len() as u64;
        numbers[EXPIRES] = expires.map_or(0, |at| at.0);
        numbers[FIRST] = spot.order;
        Row { numbers, name: spot.name.into(), value: value.into() }
    }

    /// Marks the row as one that is no version itself, but stands for several.
    pub(crate) fn set_derived(&mut self) {
        self.numbers[FLAGS] |= DERIVED;
    }

    /// The version of the row's event.
    #[inline]
    pub(crate) fn anchor(&self) -> Anchor {
        let dot = Dot { origin: Incarnation(self.numbers[ORIGIN]), seq: self.numbers[SEQ] };
        Anchor { dot, stamp: Stamp(self.numbers[MILLIS] << 16 | self.numbers[TICK]) }
    }

    /// Makes the row one that belongs to the same member as the row before, or the first one.
    pub(super) fn set_continued(&mut self, is_continued: bool) {
        self.numbers[FLAGS] = self.numbers[FLAGS] & !CONTINUED | u64::from(is_continued);
        self.numbers[NAME] = if is_continued { 0 } else { self.name.len() as u64 };
    }

    #[inline(always)]
    pub(super) fn payload(&self) -> [&[u8]; 2] {
        [if self.numbers[NAME] == 0 { &[] } else { &self.name }, &self.value]
    }

    /// Length of the payload.
    #[inline]
    pub(crate) fn size(&self) -> usize {
        (self.numbers[NAME] + self.numbers[VALUE]) as usize
    }
}

/// Returns the bytes of an integer in a set. With few lengths, the names of a page mostly have the
/// same.
fn packed_integer(number: i64) -> Bytes<'static> {
    let fits = |bits: u32| number << (64 - bits) >> (64 - bits) == number;
    let bits = [16, 32].into_iter().find(|bits| fits(*bits)).unwrap_or(64);
    Bytes::copied(&number.to_le_bytes()[..bits as usize / 8])
}

/// Returns the form of a value and its payload, for a row with this [`LAST`].
#[inline(always)]
fn packed_value<'a>(
    address: &Address<'_>,
    value: Option<&'a [u8]>,
    last: impl Fn() -> u64,
) -> (u64, Bytes<'a>) {
    let Some(value) = value else { return (TOMBSTONE, Bytes::default()) };
    let packed = match address.kind {
        Kind::Of(CollectionType::Set) if value == [0] => return (ZERO, Bytes::default()),
        Kind::Lifetime => Lifetime::pack(value),
        Kind::Of(CollectionType::Counter) => Sum::pack(value, last()),
        _ if address.is_increments => Sum::pack(value, last()),
        _ => return (0, value.into()),
    };
    packed.map_or((0, value.into()), |packed| (PACKED, packed))
}

impl Page<'_> {
    /// Returns true if the name of `row` is stored in columns, in a page that is sorted by name.
    #[inline(always)]
    pub(super) fn is_numbered(&self, row: usize) -> bool {
        self.get(row, FLAGS) & NUMBERED != 0
    }

    /// Compares the name of a [numbered](Page::is_numbered) row with the result of [`numbers_in`].
    #[inline(always)]
    pub(super) fn compare_numbers(&self, row: usize, [first, writer, last]: [u64; 3]) -> Ordering {
        let sign = if self.kind == Kind::Of(CollectionType::List) { SIGN } else { 0 };
        let mut order = (self.get(row, FIRST) ^ sign).cmp(&(first ^ sign));
        if order.is_eq() && self.kind != Kind::Of(CollectionType::Stream) {
            order = self.process(row, WRITER).cmp(&writer);
        }
        if order.is_eq() { (self.get(row, LAST) ^ sign).cmp(&(last ^ sign)) } else { order }
    }
}

/// A row in a page.
#[derive(Clone, Copy)]
pub(crate) struct RowRef<'p, 'a> {
    pub(super) page: &'p Page<'a>,
    pub(super) at: At,
    flags: u64,
    /// The name in the payload of the member's first row.
    name: &'a [u8],
    /// The value in the row's payload.
    value: &'a [u8],
}

impl<'p, 'a> RowRef<'p, 'a> {
    /// The first row of a member.
    #[inline(always)]
    pub(super) fn new(page: &'p Page<'a>, at: At) -> RowRef<'p, 'a> {
        let (name, rest) = page.bytes[at.payload..].split_at(page.get(at.row, NAME) as usize);
        let value = &rest[..page.get(at.row, VALUE) as usize];
        RowRef { page, at, flags: page.get(at.row, FLAGS), name, value }
    }

    #[inline(always)]
    fn get(&self, column: usize) -> u64 {
        self.page.get(self.at.row, column)
    }

    #[inline(always)]
    fn process(&self, column: usize) -> Incarnation {
        Incarnation(self.page.process(self.at.row, column))
    }

    #[inline(always)]
    fn is(&self, flag: u64) -> bool {
        self.flags & flag != 0
    }

    /// The position behind this row.
    #[inline(always)]
    pub(super) fn end(&self) -> At {
        let name = if self.is(CONTINUED) { 0 } else { self.name.len() };
        At { row: self.at.row + 1, payload: self.at.payload + name + self.value.len() }
    }

    /// The position of the next member, or the end of the page.
    #[inline(always)]
    pub(crate) fn next_member(&self) -> At {
        self.page.member_from(self.end())
    }

    /// The next row, if it belongs to the same member.
    #[inline(always)]
    pub(crate) fn following(&self) -> Option<RowRef<'p, 'a>> {
        if self.page.continued == 0 { None } else { self.continuation() }
    }

    #[inline(never)]
    fn continuation(&self) -> Option<RowRef<'p, 'a>> {
        let is_there = self.page.continues(self.at.row + 1);
        is_there.then(|| RowRef { name: self.name, ..RowRef::new(self.page, self.end()) })
    }

    /// This row, and the further ones of its member.
    #[inline]
    pub(crate) fn rows(self) -> impl Iterator<Item = RowRef<'p, 'a>> + Clone {
        std::iter::successors(Some(self), RowRef::following)
    }

    /// Returns true if this row and no other is all that its member consists of.
    #[inline(always)]
    pub(crate) fn is_alone(&self) -> bool {
        !self.is(CONTINUED) && !self.page.continues(self.at.row + 1)
    }

    #[inline]
    pub(crate) fn is_increments(&self) -> bool {
        self.is(INCREMENTS)
    }

    /// Returns true if the row is no event, but stands for several.
    #[inline]
    pub(crate) fn is_derived(&self) -> bool {
        self.is(DERIVED)
    }

    /// Returns true if this row of the member at `address` belongs to the record there.
    #[inline(always)]
    pub(crate) fn is_of(&self, address: &Address<'_>) -> bool {
        self.is(INCREMENTS) == address.is_increments
            && (!address.is_increments || self.tail() == address.tail)
    }

    #[inline(never)]
    fn tail(&self) -> Option<[u64; 3]> {
        self.is(NUMBERED).then(|| self.numbers())
    }

    /// The position that the name of increments has.
    #[inline]
    pub(crate) fn sum_position(&self) -> Option<u64> {
        (self.is(INCREMENTS) && self.is(NUMBERED)).then(|| self.get(FIRST))
    }

    #[inline]
    pub(crate) fn at(&self) -> At {
        self.at
    }

    #[inline(always)]
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp(self.get(MILLIS) << 16 | self.get(TICK))
    }

    #[inline(always)]
    fn numbers(&self) -> [u64; 3] {
        [self.get(FIRST), self.process(WRITER).0, self.get(LAST)]
    }

    /// The name of the member.
    #[inline(always)]
    pub(crate) fn name(&self) -> Bytes<'a> {
        if self.flags & (INTEGER | NUMBERED) == 0 { self.name.into() } else { self.unpack_name() }
    }

    fn unpack_name(&self) -> Bytes<'a> {
        let sign = match self.page.kind {
            Kind::Of(CollectionType::Set) => {
                let unused = 64 - 8 * self.name.len();
                let bits = self.name.iter().rfold(0, |sum, byte| sum << 8 | i64::from(*byte));
                return Bytes::digits(bits << unused >> unused);
            }
            Kind::Of(CollectionType::Stream) => {
                return Bytes::with_numbers(&[STREAM_ENTRY], [self.get(FIRST), self.get(LAST)]);
            }
            Kind::Of(CollectionType::List) => SIGN,
            Kind::Of(CollectionType::Counter) => 0,
            _ => return self.name.into(),
        };
        let [first, writer, last] = self.numbers();
        Bytes::with_numbers(&[], [first ^ sign, writer, last ^ sign])
    }

    /// The [`Spot::order`] of the member.
    #[inline]
    pub(crate) fn order(&self) -> u64 {
        match self.page.kind {
            Kind::Index => self.get(FIRST),
            kind if kind.is_hashed() => xxh3_64(&self.name()),
            _ => 0,
        }
    }

    /// Returns true if the payload has exactly this name, which is not empty.
    #[inline(always)]
    pub(super) fn has_name(&self, name: &[u8]) -> bool {
        !self.is(INTEGER) && !name.is_empty() && self.name == name
    }

    /// Compares the member with the one at `spot`.
    pub(crate) fn compare(&self, spot: Spot<'_>) -> Ordering {
        if self.page.kind == Kind::Index {
            return self.get(FIRST).cmp(&spot.order).then_with(|| self.name.cmp(spot.name));
        }
        let name = self.name();
        match (*name).cmp(spot.name) {
            // A scan looks for an order, without a name.
            by_name if self.page.kind.is_hashed() && (by_name.is_ne() || name.is_empty()) => {
                xxh3_64(&name).cmp(&spot.order).then(by_name)
            }
            by_name => by_name,
        }
    }

    /// The value, if the payload has it as it is.
    #[inline(always)]
    pub(crate) fn plain_value(&self) -> Option<&'a [u8]> {
        if !self.is(FORM) {
            return Some(self.value);
        }
        (self.flags & FORM == ZERO).then_some(&[0])
    }

    /// The value. `None` in a tombstone.
    #[inline(always)]
    pub(crate) fn value(&self) -> Option<Bytes<'a>> {
        match self.plain_value() {
            Some(value) => Some(value.into()),
            None if self.flags & FORM == PACKED => Some(self.unpack_value()),
            None => None,
        }
    }

    /// The value of a row in a page of lifetimes, if it is a lifetime.
    #[inline(always)]
    pub(super) fn lifetime(&self) -> Option<Lifetime> {
        match self.flags & FORM {
            PACKED => Some(Lifetime::unpack(self.value)),
            _ => Lifetime::parse(self.plain_value()?),
        }
    }

    fn unpack_value(&self) -> Bytes<'a> {
        if self.page.kind == Kind::Lifetime {
            return Bytes::copied(&Lifetime::unpack(self.value).to_bytes());
        }
        Sum::unpack(self.value, if self.is(NUMBERED) { self.get(LAST) } else { 0 })
    }

    #[inline(always)]
    pub(crate) fn expires(&self) -> Option<Millis> {
        self.is(HAS_EXPIRY).then(|| Millis(self.get(EXPIRES)))
    }

    #[inline(always)]
    pub(crate) fn dot(&self) -> Dot {
        Dot { origin: self.process(ORIGIN), seq: self.get(SEQ) }
    }

    /// The time of the write that made the value.
    #[inline]
    pub(crate) fn written(&self) -> Millis {
        self.page.written(self.at.row)
    }

    /// The version, with `value` as its value.
    #[inline(always)]
    pub(crate) fn entry<'v>(&self, value: Option<&'v [u8]>) -> EntryRef<'v> {
        let mark = Mark::default();
        let mut entry =
            EntryRef { dot: self.dot(), stamp: self.stamp(), mark, expires: None, value };
        if self.is(MARKED) {
            let (mark, expires) = self.marks();
            entry.mark = mark;
            entry.expires = expires;
        }
        entry
    }

    #[inline(never)]
    fn marks(&self) -> (Mark, Option<Millis>) {
        let original = || Original { stamp: Stamp(self.get(BORN)), origin: self.process(AUTHOR) };
        let mark = Mark {
            epoch: (self.flags >> EPOCH) as u8,
            outcome: self.is(OUTCOME),
            owner: self.is(HAS_OWNER).then(|| self.process(OWNER)),
            original: self.is(HAS_ORIGINAL).then(original),
        };
        (mark, self.expires())
    }

    /// Returns the payload for the value of `new`, if the row of that version would differ from
    /// this one only in the number of its dot, its timestamp and the bytes of that payload.
    #[inline(always)]
    pub(super) fn value_in_place_of<'v>(
        &self,
        address: &Address<'_>,
        new: &EntryRef<'v>,
    ) -> Option<Bytes<'v>> {
        let is_marked_alike = match new.mark {
            _ if self.is(MARKED) => self.marks() == (new.mark, new.expires),
            Mark { epoch: 0, outcome: false, owner: None, original: None } => new.expires.is_none(),
            _ => false,
        };
        if !is_marked_alike || self.is(DERIVED) || self.process(ORIGIN) != new.dot.origin {
            return None;
        }
        let last = || if self.is(NUMBERED) { self.get(LAST) } else { 0 };
        let (form, value) = packed_value(address, new.value, last);
        (form == self.flags & FORM && value.len() == self.value.len()).then_some(value)
    }

    /// Calls `look` with the version.
    #[inline(always)]
    pub(crate) fn with_entry<R>(&self, look: impl FnOnce(&EntryRef<'_>) -> R) -> R {
        let unpacked;
        let mut value = self.plain_value();
        if value.is_none() && self.flags & FORM == PACKED {
            unpacked = self.unpack_value();
            value = Some(&*unpacked);
        }
        look(&self.entry(value))
    }

    /// The record and the event, in the collection `key`.
    #[inline(always)]
    pub(crate) fn part(&self, key: &'a [u8]) -> Part<'a> {
        let role = match self.page.kind {
            Kind::Of(of) if self.is(INCREMENTS) => Role::Increments(of),
            Kind::Of(of) => Role::Member(of),
            Kind::Lifetime => Role::Lifetime,
            Kind::Markers => Role::Cleared,
            Kind::Index => unreachable!("an index has no records"),
        };
        let name = match self.is(INCREMENTS) && self.is(NUMBERED) {
            true => Bytes::with_numbers(self.name, self.numbers()),
            false => self.name(),
        };
        Part::new(role, key, name, self.entry(None), self.value())
    }

    /// Returns a copy of the row that does not borrow from the page.
    #[cold]
    pub(crate) fn to_row(self) -> Row<'static> {
        let mut numbers = [0; COLUMNS];
        for column in columns(used(self.flags)) {
            let is_process = PROCESSES & 1 << column != 0;
            numbers[column] = if is_process { self.process(column).0 } else { self.get(column) };
        }
        numbers[HINT] = self.order();
        let mut row =
            Row { numbers, name: Bytes::copied(self.name), value: Bytes::copied(self.value) };
        row.set_continued(false);
        row
    }
}
