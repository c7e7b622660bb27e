//! Small collections, each in the value of one record: two bytes, the page of the lifetime, and the
//! page of the members.
//!
//! A change edits the record in place if nobody else has it, and otherwise makes a copy.

use super::cleared::Cleared;
use super::large::{Large, is_member};
use super::rows::Rows;
use super::shelf::State;
use crate::page::{Address, Anchor, Built, Change, Kind, Page, Row, RowRef};
use crate::record::{Edit, Gone, Record};
use std::iter;
use tombolo_core::{EntryRef, Millis};
use tombolo_data::Usage;
use tombolo_data::encoding::{CollectionType, Lifetime, PartKey, Role};

/// Size limit of the members' page, in bytes.
const MOST: usize = 2_048;

/// The same for a set. A tree would add much to the memory of some hundred integers, and no
/// lookup in a set passes over all members.
const MOST_OF_SET: usize = 6_144;

/// Number of events up to which a collection stays small although readers must unpack it, because
/// some events are odd or hidden. An event is odd if it has a sibling, or [is no
/// member](is_member).
const FEW: usize = 15;

/// Length of the head: the type, the number of odd events and [`SHOWS`], then the length of the
/// lifetime's page.
const HEAD: usize = 2;

/// The bit of the head which says that readers see a member, until the deadline.
const SHOWS: u8 = 0x80;

const TYPES: [CollectionType; 6] = {
    use CollectionType::{Counter, Hash, List, Set, SortedSet, Stream};
    [Counter, Hash, SortedSet, Set, List, Stream]
};

/// Error for a change that makes a collection large.
#[derive(Debug)]
pub(crate) struct Unfit;

/// A view of a small collection.
#[derive(Clone, Copy)]
pub(super) struct Small<'a> {
    anchor: Anchor,
    head: u8,
    lifetimes: &'a [u8],
    members: &'a [u8],
}

/// The share of a small collection's members that a lifetime hides.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Hidden {
    None,
    Some,
    All,
}

impl<'a> Small<'a> {
    /// A collection without records.
    pub(super) const EMPTY: Small<'a> =
        Small { anchor: Anchor::NONE, head: 0, lifetimes: &[], members: &[] };

    /// The collection in `record`.
    #[inline]
    pub(super) fn of(record: &'a Record) -> Small<'a> {
        let Some(([head, length], pages)) = record.value().split_first_chunk() else {
            return Small::EMPTY;
        };
        let (lifetimes, members) = pages.split_at(usize::from(*length));
        Small { anchor: Anchor::of(record), head: *head, lifetimes, members }
    }

    /// Returns the record of a collection without records.
    pub(super) fn empty(key: &[u8]) -> Record {
        Record::packed(key, (Anchor::NONE.dot, Anchor::NONE.stamp), 0, |_| ())
    }

    /// The type of the members, whether or not readers see them.
    #[inline]
    pub(super) fn members_of(self) -> Option<CollectionType> {
        TYPES.get(usize::from(self.head & 7)).copied().filter(|_| !self.members.is_empty())
    }

    /// Number of odd events.
    #[inline]
    pub(super) fn odd(self) -> usize {
        usize::from(self.head >> 3 & 15)
    }

    /// Returns true if readers see a member, until the deadline.
    #[inline]
    pub(super) fn shows(self) -> bool {
        self.head & SHOWS != 0
    }

    /// Returns true if both have the same lifetime for sure.
    pub(super) fn has_lifetime_of(self, other: Small<'_>) -> bool {
        self.lifetimes == other.lifetimes
            && (self.lifetimes.is_empty() || self.anchor == other.anchor)
    }

    /// The rows of this kind.
    #[inline]
    pub(super) fn rows(self, kind: Kind) -> Rows<'a> {
        Rows::in_page(kind, self.anchor, self.bytes(kind))
    }

    /// The rows of the members, which are of the type `of`.
    #[inline]
    pub(super) fn rows_of(self, of: CollectionType) -> Rows<'a> {
        Rows::in_page(Kind::Of(of), self.anchor, self.members)
    }

    /// The rows of the lifetime, and those of the members.
    pub(super) fn all(self) -> impl Iterator<Item = Rows<'a>> {
        iter::once(Kind::Lifetime)
            .chain(self.members_of().map(Kind::Of))
            .map(move |it| self.rows(it))
    }

    #[inline]
    fn bytes(self, kind: Kind) -> &'a [u8] {
        match kind {
            Kind::Lifetime => self.lifetimes,
            Kind::Of(of) if self.members_of() == Some(of) => self.members,
            _ => &[],
        }
    }

    #[inline]
    fn page(self, kind: Kind) -> Page<'a> {
        Page::new(kind, self.anchor, self.bytes(kind))
    }

    /// The page of the members.
    #[inline]
    pub(super) fn members(self) -> Option<Page<'a>> {
        self.members_of().map(|of| self.page(Kind::Of(of)))
    }

    /// The lifetime that counts.
    #[inline]
    pub(super) fn lifetime(self) -> Option<Lifetime> {
        if self.lifetimes.is_empty() {
            return None;
        }
        let page = self.page(Kind::Lifetime);
        page.row(page.start()).rows().filter_map(|row| Lifetime::parse(&row.value()?)).max()
    }

    /// Returns the share of the events that were written before `cutoff`.
    #[inline]
    pub(super) fn hidden(self, cutoff: Millis) -> Hidden {
        let Some(page) = (cutoff.0 > 0).then(|| self.members()).flatten() else {
            return Hidden::None;
        };
        match page.written_before(cutoff.0) {
            0 => Hidden::None,
            count if count == page.events() => Hidden::All,
            _ => Hidden::Some,
        }
    }

    /// Returns the same collection on shelves.
    pub(super) fn to_large(self) -> Large {
        let whole = self.members_of().filter(|_| self.odd() == 0).map(Kind::Of);
        let mut large =
            whole.map(|it| Large::of_page(it, self.anchor, self.members)).unwrap_or_default();
        let mut add = |row: RowRef<'_, '_>| {
            let part = row.part(&[]);
            large.replace(
                part.key(),
                &mut Gone::These(&[]),
                &[part.entry()],
                &mut Cleared::default(),
            );
        };
        for rows in self.all().filter(|rows| Some(rows.kind) != whole) {
            self.page(rows.kind).all().for_each(&mut add);
        }
        large
    }

    /// Returns the record of `large`, if that has shrunk to half of what a small collection holds.
    /// `None` if it has no records.
    pub(super) fn of_large(key: &[u8], large: &Large) -> Result<Option<Record>, Unfit> {
        let (lifetimes, others) = match large.shelves() {
            [first, rest @ ..] if first.kind == Kind::Lifetime => (Some(first), rest),
            all => (None, all),
        };
        let mut record = match others {
            [] => None,
            [shelf] => {
                let leaf = shelf.tree.only_leaf().filter(|leaf| leaf.value().len() <= MOST / 2);
                let (leaf, of) = leaf.zip(shelf.members_of()).ok_or(Unfit)?;
                let head = [of as u8 | SHOWS, 0];
                Some(Record::packed(key, leaf.version(), HEAD + leaf.value().len(), |value| {
                    value.put(&head);
                    value.put(leaf.value());
                }))
            }
            _ => return Err(Unfit),
        };
        for part in lifetimes.iter().flat_map(|shelf| shelf.rows().parts(key)) {
            edit(&mut record, part.key(), &mut Gone::These(&[]), Some(part.entry()))?;
        }
        Ok(record)
    }

    /// Returns true if readers see a member until the deadline. Fails if each of them would have to
    /// sort many members out.
    #[inline]
    fn judge(self) -> Result<bool, Unfit> {
        let most = if self.members_of() == Some(CollectionType::Set) { MOST_OF_SET } else { MOST };
        if self.members.is_empty() || self.members.len() > most {
            return self.members.is_empty().then_some(false).ok_or(Unfit);
        }
        if self.lifetimes.is_empty() && self.odd() == 0 {
            return Ok(true);
        }
        let lifetime = self.lifetime().unwrap_or_default();
        // Members from after the deadline are a new collection, which must count as a key.
        if lifetime.expires().is_some_and(|deadline| self.hidden(deadline) != Hidden::All) {
            return Err(Unfit);
        }
        let hidden = self.hidden(lifetime.floor);
        if self.odd() == 0 && hidden != Hidden::Some {
            return Ok(hidden == Hidden::None);
        }
        if self.members().is_some_and(|page| page.events() > FEW) {
            return Err(Unfit);
        }
        Ok(self.odd() == 0 || self.to_large().in_state(State::Shown).next().is_some())
    }

    /// Returns the record in which the page of `kind` has these rows. `head` is its first byte.
    fn with_rows(
        self,
        key: &[u8],
        head: u8,
        kind: Kind,
        rows: &[Row<'_>],
    ) -> Result<Record, Unfit> {
        let other = if kind == Kind::Lifetime { self.members } else { self.lifetimes };
        // The closer the anchor, the shorter the bases. The other page depends on it.
        let anchor = rows.first().filter(|_| other.is_empty()).map_or(self.anchor, Row::anchor);
        let built = Built::new(kind, anchor, rows);
        let size = built.size();
        let (before, lifetimes, after) = if kind == Kind::Lifetime {
            (&[][..], size, other)
        } else {
            (other, other.len(), &[][..])
        };
        let head = [head, u8::try_from(lifetimes).map_err(|_| Unfit)?];
        let version = (anchor.dot, anchor.stamp);
        Ok(Record::packed(key, version, HEAD + size + other.len(), |value| {
            value.put(&head);
            value.put(before);
            built.write(value);
            value.put(after);
        }))
    }
}

/// The events of one record, as far as they are odd.
#[derive(Default)]
struct Events {
    count: usize,
    /// True if the last one is no member.
    is_odd: bool,
}

impl Events {
    fn add(&mut self, is_odd: bool) {
        *self = Events { count: self.count + 1, is_odd };
    }

    fn odd(&self) -> usize {
        if self.count > 1 { self.count } else { self.is_odd.into() }
    }
}

/// Changes the record `part` of the small collection in `record`: removes the versions `gone`, and
/// adds `new`. `record` is `None` if the collection has no records, before or after.
///
/// A record without another owner changes in place if its block fits. Only its value changes then,
/// and neither its key nor its anchor.
///
/// # Errors
///
/// If the collection must become large. `record` may have the change already, and its [`SHOWS`] may
/// be wrong. Either way, the caller converts it and repeats the change with the same `gone`.
pub(crate) fn edit(
    record: &mut Option<Record>,
    part: PartKey<'_>,
    gone: &mut Gone<'_>,
    new: Option<EntryRef<'_>>,
) -> Result<(), Unfit> {
    let small = record.as_ref().map_or(Small::EMPTY, Small::of);
    let address = Address::of(part);
    let of = part.role.of().or(small.members_of());
    let is_long = |new: EntryRef<'_>| part.name.len() + new.value.map_or(0, <[u8]>::len) > MOST;
    let is_foreign =
        part.role == Role::Cleared || small.members_of().is_some_and(|it| Some(it) != of);
    if is_foreign || new.is_some_and(is_long) {
        return if new.is_none() { Ok(()) } else { Err(Unfit) };
    }
    let page = small.page(address.kind);
    let found = page.find(address.spot);
    let [mut before, mut after] = <[Events; 2]>::default();
    let mut kept = Vec::new();
    for row in found.iter().flat_map(|at| page.row(*at).rows()).filter(|row| row.is_of(&address)) {
        let value = row.value();
        let is_odd = small.odd() > 0 && !is_member(part.role, value.as_deref());
        before.add(is_odd);
        if !gone.takes(row.entry(value.as_deref())) {
            after.add(is_odd);
            kept.push(row.to_row());
        }
    }
    *gone = Gone::AllBut(kept.iter().map(|row| row.anchor().dot).collect());
    if new.is_none() && kept.len() == before.count {
        return Ok(());
    }
    new.inspect(|new| after.add(!is_member(part.role, new.value)));
    let is_lifetime = part.role == Role::Lifetime;
    let odd = if is_lifetime { small.odd() } else { small.odd() + after.odd() - before.odd() };
    if odd > FEW {
        return Err(Unfit);
    }
    let head = of.map_or(0, |of| of as u8) | (odd as u8) << 3 | SHOWS;
    let mut new = new.map(|new| Row::new(&address, &new));
    let change = Change::new(&page, &address, found);
    let start = HEAD + small.lifetimes.len();
    let splice = (kept.is_empty() && !is_lifetime).then(|| change.splice(new.as_mut_slice()));
    if let Some(splice) = splice.flatten() {
        let record = record.as_mut().expect("a page that is spliced has rows");
        record.splice(&splice.edits(new.as_ref(), start));
        record.change_usage(|usage| usage.max(Usage::ONCE));
    } else {
        kept.extend(new);
        let built =
            change.with_rows(&kept, |all| small.with_rows(part.key, head, address.kind, all))?;
        record.iter().for_each(|old| built.continue_use(old));
        *record = Some(built).filter(|built| built.value().len() > HEAD);
    }
    record.as_mut().map_or(Ok(()), |record| set_head(record, head))
}

/// Gives a changed record its `head`, without [`SHOWS`] unless readers see a member.
fn set_head(record: &mut Record, head: u8) -> Result<(), Unfit> {
    let changed = Small::of(record);
    let shows = Small { head, ..changed }.judge();
    let head = if matches!(shows, Ok(false)) { head & !SHOWS } else { head };
    if head != changed.head {
        record.splice(&[Edit { old: 0..1, new: [&[head], &[]] }]);
    }
    shows.map(drop)
}
