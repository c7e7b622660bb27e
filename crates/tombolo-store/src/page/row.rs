//! Rows: an event as numbers and a payload, and back. Any name and any value survive that.

use super::{AUTHOR, BORN, COLUMNS, EXPIRES, FIRST, FLAGS, HINT, LAST, MILLIS, NAME, ORIGIN};
use super::{Anchor, At, Kind, OWNER, PROCESSES, Page, SEQ, Spot, TICK, VALUE, WRITER, each_used};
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
const INTEGER: u64 = 64;
const HAS_EXPIRY: u64 = 128;
const HAS_ORIGINAL: u64 = 256;
const OUTCOME: u64 = 512;
/// Flag: the row is no event, but shows the result of several that lie elsewhere.
const DERIVED: u64 = 1_024;
/// Position of the epoch among the flags.
const EPOCH: u32 = 16;

/// The bit by which the numbers of a list's places differ from signed numbers.
const SIGN: u64 = 1 << 63;

/// Returns the columns that a row with these flags uses.
#[inline]
pub(super) fn used(flags: u64) -> u16 {
    let with = |flag, columns: u16| if flags & flag != 0 { columns } else { 0 };
    const ALWAYS: u16 = (1 << OWNER) - 1;
    ALWAYS
        | with(HAS_OWNER, 1 << OWNER)
        | with(HAS_EXPIRY, 1 << EXPIRES)
        | with(HAS_ORIGINAL, 1 << BORN | 1 << AUTHOR)
        | with(NUMBERED, 1 << FIRST | 1 << WRITER | 1 << LAST)
}

#[inline]
fn numbers_of<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let (numbers, []) = bytes.as_chunks() else { return None };
    let numbers: &[[u8; 8]; N] = numbers.try_into().ok()?;
    Some(std::array::from_fn(|at| u64::from_be_bytes(numbers[at])))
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
}

impl<'a> Address<'a> {
    #[inline]
    pub(crate) fn of(part: PartKey<'a>) -> Address<'a> {
        let kind = Kind::from(part.role);
        let is_increments = matches!(part.role, Role::Increments(_));
        let length = part.name.len().checked_sub(SUM_NAME).filter(|_| is_increments);
        let (name, tail) = part.name.split_at(length.unwrap_or(part.name.len()));
        Address { kind, spot: kind.spot(name), is_increments, tail: numbers_of(tail) }
    }

    /// The address of an entry of an index.
    pub(crate) fn in_index(spot: Spot<'a>) -> Address<'a> {
        Address { kind: Kind::Index, spot, is_increments: false, tail: None }
    }

    #[inline]
    pub(crate) fn is_increments(&self) -> bool {
        self.is_increments
    }

    /// Returns the numbers that the name consists of, or ends with.
    #[inline]
    fn numbers(&self, origin: Incarnation) -> Option<[u64; 3]> {
        let name = self.spot.name;
        match self.kind {
            Kind::Of(CollectionType::Counter) => numbers_of(name),
            Kind::Of(CollectionType::List) => {
                numbers_of(name).map(|[first, writer, last]| [first ^ SIGN, writer, last ^ SIGN])
            }
            Kind::Of(CollectionType::Stream) => {
                let id = numbers_of(name.strip_prefix(&[STREAM_ENTRY])?);
                id.map(|[time, number]| [time, origin.0, number])
            }
            _ => self.tail,
        }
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
    /// Packs an event of the record at `address`.
    #[inline]
    pub(crate) fn new(address: &Address<'a>, event: &EntryRef<'a>) -> Row<'a> {
        let mut row =
            Row { numbers: [0; COLUMNS], name: Bytes::default(), value: Bytes::default() };
        let EntryRef { dot, stamp, mark, expires, value } = *event;
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        row.numbers[FLAGS] = u64::from(mark.epoch) << EPOCH
            | flag(mark.outcome, OUTCOME)
            | flag(mark.owner.is_some(), HAS_OWNER)
            | flag(mark.original.is_some(), HAS_ORIGINAL)
            | flag(expires.is_some(), HAS_EXPIRY)
            | flag(address.is_increments, INCREMENTS);
        row.numbers[HINT] = address.spot.order;
        row.numbers[SEQ] = dot.seq;
        row.numbers[MILLIS] = stamp.0 >> 16;
        row.numbers[TICK] = stamp.0 & 0xffff;
        row.numbers[ORIGIN] = dot.origin.0;
        row.numbers[OWNER] = mark.owner.map_or(0, |owner| owner.0);
        row.numbers[EXPIRES] = expires.map_or(0, |at| at.0);
        row.numbers[BORN] = mark.original.map_or(0, |original| original.stamp.0);
        row.numbers[AUTHOR] = mark.original.map_or(0, |original| original.origin.0);
        row.pack_name(address, dot.origin);
        row.pack_value(address, value);
        row.numbers[NAME] = row.name.len() as u64;
        row.numbers[VALUE] = row.value.len() as u64;
        row
    }

    /// Packs an entry of an index, with an expiry and a value of its own.
    pub(crate) fn in_index(spot: Spot<'a>, expires: Option<Millis>, value: &'a [u8]) -> Row<'a> {
        let mut numbers = [0; COLUMNS];
        numbers[FLAGS] = NUMBERED | expires.map_or(0, |_| HAS_EXPIRY);
        numbers[NAME] = spot.name.len() as u64;
        numbers[VALUE] = value.len() as u64;
        numbers[EXPIRES] = expires.map_or(0, |at| at.0);
        numbers[FIRST] = spot.order;
        Row { numbers, name: spot.name.into(), value: value.into() }
    }

    #[inline]
    fn pack_name(&mut self, address: &Address<'a>, origin: Incarnation) {
        let name = address.spot.name;
        if let Some(numbers) = address.numbers(origin) {
            self.numbers[FLAGS] |= NUMBERED;
            self.numbers[FIRST..=LAST].copy_from_slice(&numbers);
            if !address.is_increments {
                return;
            }
        }
        let is_set = address.kind == Kind::Of(CollectionType::Set);
        let Some(number) = is_set.then(|| as_integer(name)).flatten() else {
            self.name = name.into();
            return;
        };
        // With few lengths, the names of a page mostly have the same.
        let fits = |bits: u32| number << (64 - bits) >> (64 - bits) == number;
        let bits = [16, 32].into_iter().find(|bits| fits(*bits)).unwrap_or(64);
        self.numbers[FLAGS] |= INTEGER;
        self.name = Bytes::copied(&number.to_le_bytes()[..bits as usize / 8]);
    }

    #[inline]
    fn pack_value(&mut self, address: &Address<'a>, value: Option<&'a [u8]>) {
        let is_sum = address.is_increments || address.kind == Kind::Of(CollectionType::Counter);
        let packed = value.and_then(|value| match address.kind {
            Kind::Lifetime => Lifetime::pack(value, self.numbers[MILLIS]),
            _ => is_sum.then(|| Sum::pack(value, self.numbers[LAST]))?,
        });
        match (value, packed) {
            (_, Some(packed)) => {
                self.numbers[FLAGS] |= PACKED;
                self.value = packed;
            }
            (None, _) => self.numbers[FLAGS] |= TOMBSTONE,
            (Some([0]), _) if address.kind == Kind::Of(CollectionType::Set) => {
                self.numbers[FLAGS] |= ZERO
            }
            (Some(value), _) => self.value = value.into(),
        }
    }

    /// Returns the same row, as one that is no event but stands for several if it `is_derived`.
    #[inline]
    pub(crate) fn derived(mut self, is_derived: bool) -> Row<'a> {
        self.numbers[FLAGS] |= if is_derived { DERIVED } else { 0 };
        self
    }

    /// The version of the row's event.
    #[inline]
    pub(crate) fn anchor(&self) -> Anchor {
        let dot = Dot { origin: Incarnation(self.numbers[ORIGIN]), seq: self.numbers[SEQ] };
        Anchor { dot, stamp: Stamp(self.numbers[MILLIS] << 16 | self.numbers[TICK]) }
    }

    /// Returns true if the row belongs to the same member as the row before.
    #[inline]
    pub(crate) fn is_continued(&self) -> bool {
        self.numbers[FLAGS] & CONTINUED != 0
    }

    #[inline]
    pub(super) fn set_continued(&mut self, is_continued: bool) {
        self.numbers[FLAGS] = self.numbers[FLAGS] & !CONTINUED | u64::from(is_continued);
        self.numbers[NAME] = if is_continued { 0 } else { self.name.len() as u64 };
    }

    #[inline]
    pub(super) fn is_integer(&self) -> bool {
        self.numbers[FLAGS] & INTEGER != 0
    }

    #[inline]
    pub(super) fn payload(&self) -> [&[u8]; 2] {
        [&self.name[..self.numbers[NAME] as usize], &self.value]
    }

    /// Length of the payload.
    #[inline]
    pub(crate) fn size(&self) -> usize {
        (self.numbers[NAME] + self.numbers[VALUE]) as usize
    }
}

impl Page<'_> {
    /// Compares the name of `row` with `name`, if both consist of numbers. That needs no payload.
    #[inline]
    pub(super) fn compare_numbers(&self, row: usize, name: &[u8]) -> Option<Ordering> {
        let get = |column| self.get(row, column);
        let is_numbered = || get(FLAGS) & (NUMBERED | INCREMENTS) == NUMBERED;
        let sign = match self.kind {
            Kind::Of(CollectionType::Stream) if is_numbered() => {
                let (section, id) = name.split_first()?;
                if *section != STREAM_ENTRY {
                    return Some(STREAM_ENTRY.cmp(section));
                }
                let [time, number] = numbers_of(id)?;
                return Some(get(FIRST).cmp(&time).then_with(|| get(LAST).cmp(&number)));
            }
            Kind::Of(CollectionType::List) if is_numbered() => SIGN,
            Kind::Of(CollectionType::Counter) if is_numbered() => 0,
            _ => return None,
        };
        let [first, writer, last] = numbers_of(name)?;
        let order = (get(FIRST) ^ sign).cmp(&first);
        let order = order.then_with(|| self.process(row, WRITER).cmp(&writer));
        Some(order.then_with(|| (get(LAST) ^ sign).cmp(&last)))
    }
}

/// A row in a page.
#[derive(Clone, Copy)]
pub(crate) struct RowRef<'p, 'a> {
    page: &'p Page<'a>,
    pub(super) at: At,
    flags: u64,
    /// The name in the payload of the member's first row.
    name: &'a [u8],
}

impl<'p, 'a> RowRef<'p, 'a> {
    /// The first row of a member.
    #[inline(always)]
    pub(super) fn new(page: &'p Page<'a>, at: At) -> RowRef<'p, 'a> {
        let name = &page.bytes[at.payload..][..page.get(at.row, NAME) as usize];
        RowRef { page, at, flags: page.get(at.row, FLAGS), name }
    }

    #[inline]
    fn get(&self, column: usize) -> u64 {
        self.page.get(self.at.row, column)
    }

    #[inline]
    fn process(&self, column: usize) -> Incarnation {
        Incarnation(self.page.process(self.at.row, column))
    }

    #[inline]
    fn is(&self, flag: u64) -> bool {
        self.flags & flag != 0
    }

    /// This row, and the further ones of its member.
    #[inline]
    pub(crate) fn rows(self) -> impl Iterator<Item = RowRef<'p, 'a>> + Clone {
        let page = self.page;
        let mut next = Some(self);
        std::iter::from_fn(move || {
            let row = next.take()?;
            if page.continues(row.at.row + 1) {
                let at = page.after(row.at);
                next = Some(RowRef { at, flags: page.get(at.row, FLAGS), ..row });
            }
            Some(row)
        })
    }

    /// Returns true if this row and no other is all that its member consists of.
    #[inline]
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
    #[inline]
    pub(crate) fn is_of(&self, address: &Address<'_>) -> bool {
        self.is(INCREMENTS) == address.is_increments
            && (!address.is_increments || self.is(NUMBERED).then(|| self.numbers()) == address.tail)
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

    #[inline]
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp(self.get(MILLIS) << 16 | self.get(TICK))
    }

    #[inline]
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

    /// Compares the member with the one at `spot`.
    #[inline]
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

    #[inline(always)]
    fn payload(&self) -> &'a [u8] {
        let name = if self.is(CONTINUED) { 0 } else { self.name.len() };
        &self.page.bytes[self.at.payload + name..][..self.get(VALUE) as usize]
    }

    /// The value. `None` in a tombstone.
    #[inline(always)]
    pub(crate) fn value(&self) -> Option<Bytes<'a>> {
        match self.flags & FORM {
            0 => Some(self.payload().into()),
            ZERO => Some([0].as_slice().into()),
            PACKED => Some(self.unpack_value()),
            _ => None,
        }
    }

    fn unpack_value(&self) -> Bytes<'a> {
        if self.page.kind == Kind::Lifetime {
            return Bytes::copied(&Lifetime::unpack(self.payload(), self.get(MILLIS)).to_bytes());
        }
        Sum::unpack(self.payload(), if self.is(NUMBERED) { self.get(LAST) } else { 0 })
    }

    #[inline]
    pub(crate) fn expires(&self) -> Option<Millis> {
        self.is(HAS_EXPIRY).then(|| Millis(self.get(EXPIRES)))
    }

    #[inline]
    pub(crate) fn dot(&self) -> Dot {
        Dot { origin: self.process(ORIGIN), seq: self.get(SEQ) }
    }

    /// The time of the write that made the value.
    #[inline]
    pub(crate) fn written(&self) -> Millis {
        Millis(if self.is(HAS_ORIGINAL) { self.get(BORN) >> 16 } else { self.get(MILLIS) })
    }

    /// The event, with `value` as its value.
    #[inline(always)]
    pub(crate) fn entry<'v>(&self, value: Option<&'v [u8]>) -> EntryRef<'v> {
        let original = || Original { stamp: Stamp(self.get(BORN)), origin: self.process(AUTHOR) };
        let mark = Mark {
            epoch: (self.flags >> EPOCH) as u8,
            outcome: self.is(OUTCOME),
            owner: self.is(HAS_OWNER).then(|| self.process(OWNER)),
            original: self.is(HAS_ORIGINAL).then(original),
        };
        EntryRef { dot: self.dot(), stamp: self.stamp(), mark, expires: self.expires(), value }
    }

    /// The record and the event, in the collection `key`.
    #[inline]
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

    /// Returns the row for another page.
    #[inline]
    pub(crate) fn to_row(self) -> Row<'a> {
        let mut numbers = [0; COLUMNS];
        each_used(
            self.flags,
            #[inline(always)]
            |column| {
                let is_process = PROCESSES & 1 << column != 0;
                numbers[column] =
                    if is_process { self.process(column).0 } else { self.get(column) };
            },
        );
        numbers[HINT] = self.order();
        Row { numbers, name: self.name.into(), value: self.payload().into() }
    }
}
