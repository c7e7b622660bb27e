//! Small collections, each in the value of one record.
//!
//! Most keys are counters or hashes with a few fields, for which the shelves and trees of a
//! [`Large`] would take ten times the memory of the data. The record of such a key has two bytes of
//! head, the page of the TTL record, and the page of the members. Both pages have the record's
//! version as their anchor.
//!
//! Readers use the pages where they lie. [`edit`] changes one row of a page, in place if nobody
//! else has the record. For example, `INCR c` overwrites the few bytes of the counter's only row.
//!
//! Invariant: the members have one type, were all written before the deadline, and fit into
//! [`MOST`] bytes. A change that would break this returns [`Unfit`], and the collection becomes
//! large.
//!
//! A collection of up to [`FEW`] members also stays small if some of them are siblings, tombstones,
//! or left from an expired collection. Readers skip expired rows at the start of the page.
//! That is the case of a rate limiter, whose new counter shard follows the old one. In the other
//! cases each reader unpacks the collection into a [`Large`].

use super::cleared::Cleared;
use super::large::{Large, is_member, keep};
use super::page_bytes::PageBytes;
use super::rows::Rows;
use super::shelf::State;
use crate::page::{self, Address, Anchor, Change, Kind, Old, Page, Placement, RowRef};
use crate::page::{for_type, members_in};
use crate::record::{Gone, Record};
use std::{iter, ops::Range};
use tombolo_core::{Entry, EntryRef, Millis};
use tombolo_data::Usage;
use tombolo_data::encoding::{CollectionType, Lifetime, PartKey, Role};

/// Size limit of the members' page, in bytes.
const MOST: usize = 2_048;

/// The same for a set. A tree would add much to the memory of some hundred integers, and no
/// lookup in a set passes over all members.
const MOST_OF_SET: usize = 8_192;

/// Number of members up to which a collection stays small although readers must unpack it, because
/// some events are odd or hidden. It also limits the odd events. An event is odd if it has a
/// sibling, or [is no member](is_member).
const FEW: usize = 15;

/// Length of the head: the type, the number of odd events and [`SHOWS`], then the length of the
/// lifetime's page.
const HEAD: usize = 2;

/// The bit of the head which says that readers see a member, until the deadline.
const SHOWS: u8 = 0x80;

/// The types, in the order of their numbers in the head.
pub(super) const TYPES: [CollectionType; 6] = {
    use CollectionType::{Counter, Hash, List, Set, SortedSet, Stream};
    [Counter, Hash, SortedSet, Set, List, Stream]
};

/// Error for a change that makes a collection large.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unfit;

/// A view of a small collection.
#[derive(Clone, Copy)]
pub(super) struct Small<'a> {
    anchor: &'a Anchor,
    head: u8,
    lifetimes: &'a [u8],
    members: &'a [u8],
}

impl<'a> Small<'a> {
    /// A collection without records.
    pub(super) const EMPTY: Small<'a> =
        Small { anchor: &Anchor::NONE, head: 0, lifetimes: &[], members: &[] };

    /// The collection in `record`.
    #[inline(always)]
    pub(super) fn of(record: &'a Record) -> Small<'a> {
        let Some(([head, length], pages)) = record.value().split_first_chunk() else {
            return Small::EMPTY;
        };
        let (lifetimes, members) = pages.split_at(usize::from(*length));
        Small { anchor: record.anchor(), head: *head, lifetimes, members }
    }

    /// Returns true if the collection has no records.
    #[inline]
    pub(super) fn is_empty(self) -> bool {
        self.members.is_empty() && self.lifetimes.is_empty()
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

    /// Returns the type of the members if readers see all of them at any time, as they lie.
    #[inline(always)]
    pub(super) fn plain_members(self) -> Option<CollectionType> {
        let is_plain = self.lifetimes.is_empty() && self.odd() == 0;
        self.members_of().filter(|_| is_plain && !page::may_expire(self.members))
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

    #[inline(always)]
    fn bytes(self, kind: Kind) -> &'a [u8] {
        match kind {
            Kind::Lifetime => self.lifetimes,
            Kind::Of(of) if self.members_of() == Some(of) => self.members,
            _ => &[],
        }
    }

    #[inline(always)]
    fn page(self, kind: Kind) -> Page<'a> {
        Page::new(kind, self.anchor, self.bytes(kind))
    }

    /// The page of the members.
    #[inline]
    pub(super) fn members(self) -> Option<Page<'a>> {
        self.members_of().map(|of| self.page(Kind::Of(of)))
    }

    /// Returns both pages, if there are members, and no record has a sibling.
    pub(super) fn regular_pages(self) -> Option<PageBytes<'a>> {
        let Small { anchor, lifetimes, members, .. } = self;
        let is_regular = self.odd() == 0 && self.page(Kind::Lifetime).rows() <= 1;
        let of = self.members_of().filter(|_| is_regular)?;
        Some(PageBytes { anchor: *anchor, of, lifetimes, members })
    }

    /// The lifetime that counts.
    #[inline(always)]
    pub(super) fn lifetime(self) -> Option<Lifetime> {
        if self.lifetimes.is_empty() { None } else { lifetime_in(self.anchor, self.lifetimes) }
    }

    /// Returns the number of members that `lifetime` hides at `now`. `None` unless they are the
    /// first ones, and no event is odd: readers must then unpack the collection.
    #[inline(always)]
    pub(super) fn hidden_prefix(&self, lifetime: Option<&Lifetime>, now: Millis) -> Option<usize> {
        let len = members_in(self.members);
        let cutoff = lifetime.map_or(Millis(0), |lifetime| lifetime.cutoff(now));
        match lifetime {
            _ if self.odd() > 0 => None,
            _ if cutoff.0 == 0 || len == 0 => Some(0),
            Some(lifetime) if cutoff >= lifetime.deadline => Some(len),
            // The floor hides all of so many members, or none.
            _ if len > FEW => Some(if self.shows() { 0 } else { len }),
            _ => self.prefix_before(cutoff),
        }
    }

    #[inline(never)]
    fn prefix_before(&self, cutoff: Millis) -> Option<usize> {
        let mut hidden = 0;
        for (rank, member) in self.members()?.members().enumerate() {
            let is_hidden = member.written() < cutoff;
            let is_alike = member.rows().skip(1).all(|row| (row.written() < cutoff) == is_hidden);
            hidden += usize::from(is_hidden);
            (is_alike && (!is_hidden || hidden == rank + 1)).then_some(())?;
        }
        Some(hidden)
    }

    /// Returns the earliest and the latest time at which the value of a member's row was made.
    #[inline(never)]
    pub(super) fn written(self) -> Option<[Millis; 2]> {
        let mut times = [Millis(u64::MAX), Millis(0)];
        let mut note = |written: Millis| times = [times[0].min(written), times[1].max(written)];
        for_type(
            self.members_of()?,
            #[inline(always)]
            |of| {
                let page = Page::new(Kind::Of(of), self.anchor, self.members);
                for rank in 0..page.len() {
                    match page.row(rank) {
                        row if row.is_alone() => note(row.written()),
                        first => first.rows().for_each(|row| note(row.written())),
                    }
                }
            },
        );
        Some(times)
    }

    /// Returns the same collection on shelves.
    pub(super) fn to_large(self) -> Large {
        let whole = self.members_of().filter(|_| self.odd() == 0).map(Kind::Of);
        let mut large =
            whole.map(|it| Large::of_page(it, self.anchor, self.members)).unwrap_or_default();
        let mut add = |row: RowRef<'_>| {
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
    #[inline]
    pub(super) fn of_large(key: &[u8], large: &Large) -> Result<Option<Record>, Unfit> {
        // Every write to a large collection asks.
        match large.shelves().last() {
            Some(shelf) if shelf.kind != Kind::Lifetime && shelf.tree.only_leaf().is_none() => {
                Err(Unfit)
            }
            _ => Small::of_few_leaves(key, large),
        }
    }

    #[inline(never)]
    fn of_few_leaves(key: &[u8], large: &Large) -> Result<Option<Record>, Unfit> {
        let (lifetimes, others) = match large.shelves() {
            [first, rest @ ..] if first.kind == Kind::Lifetime => (Some(first), rest),
            all => (None, all),
        };
        let mut record = match others {
            [] => None,
            [shelf] => {
                let leaf = shelf.tree.only_leaf().filter(|leaf| leaf.value().len() <= MOST / 2);
                let (leaf, of) = leaf.zip(shelf.members_of()).ok_or(Unfit)?;
                Some(Record::packed(key, *leaf.anchor(), &[of as u8 | SHOWS, 0], &[leaf.value()]))
            }
            _ => return Err(Unfit),
        };
        for part in lifetimes.iter().flat_map(|shelf| shelf.rows().parts(key)) {
            edit(&mut record, part.key(), &mut Gone::These(&[]), Some(part.entry()))?;
        }
        Ok(record)
    }

    /// Returns the record of `large` if that has [`FEW`] members, even if some of them are hidden.
    /// Unlike [`Small::of_large`], this adds the rows one by one, which is too slow for each write.
    pub(super) fn of_few_members(key: &[u8], large: &Large) -> Option<Record> {
        let of_members = large.shelves().iter().filter(|shelf| shelf.kind != Kind::Lifetime);
        if of_members.map(|shelf| shelf.rows().len()).sum::<usize>() > FEW {
            return None;
        }
        let mut record = None;
        let members = large.shelves().iter().flat_map(|shelf| shelf.rows().all(|member| member));
        // A derived row only repeats siblings, which are on another shelf.
        for row in members.flat_map(|member| member.rows()).filter(|row| !row.is_derived()) {
            let part = row.part(key);
            edit(&mut record, part.key(), &mut Gone::These(&[]), Some(part.entry())).ok()?;
        }
        record
    }

    /// Returns true if readers see a member until the deadline, after a change of a collection that
    /// has members. Fails if each reader would have to sort many members out.
    #[inline(never)]
    fn judge(&self, edited: &Edited) -> Result<bool, Unfit> {
        let Lifetime { deadline, floor, .. } = self.lifetime().unwrap_or_default();
        let is_few = members_in(self.members) <= FEW;
        // The invariant covers the members that the change has not touched.
        let (is_in_time, shows_one) = match edited.change {
            Changed::Lifetime(old) => (old.deadline <= deadline && old.floor == floor, false),
            Changed::Member(written) => {
                (written.is_none_or(|at| floor <= at && at < deadline), written.is_some())
            }
        };
        let hides_none = floor.0 == 0 || edited.showed_many;
        if self.odd() == 0 && is_in_time && (hides_none || is_few && shows_one) {
            return Ok(true);
        }
        let [oldest, newest] = self.written().expect("the collection has members");
        match self.odd() {
            // Members from after the deadline are a new collection, which must count as a key.
            _ if newest >= deadline => Err(Unfit),
            0 if oldest >= floor => Ok(true),
            0 if newest < floor => Ok(false),
            _ if !is_few => Err(Unfit),
            odd => Ok(odd == 0 || self.to_large().in_state(State::Shown).next().is_some()),
        }
    }
}

/// Returns the greatest lifetime in a page of TTL records, which must have rows.
#[inline(never)]
fn lifetime_in(anchor: &Anchor, bytes: &[u8]) -> Option<Lifetime> {
    let first = Page::new(Kind::Lifetime, anchor, bytes).row(0);
    if first.is_alone() { first.lifetime() } else { greatest_lifetime(first) }
}

#[cold]
fn greatest_lifetime(first: RowRef<'_>) -> Option<Lifetime> {
    first.rows().filter_map(|row| row.lifetime()).max()
}

/// What [`Small::judge`] must know about an edit.
struct Edited {
    change: Changed,
    /// True if readers saw more than [`FEW`] members before, so that none was hidden.
    showed_many: bool,
}

enum Changed {
    /// The TTL record has changed. This lifetime counted before.
    Lifetime(Lifetime),
    /// A member has changed. It has gained a value from this time, if any.
    Member(Option<Millis>),
}

/// Returns the length that the page of members of this type, or else that of lifetimes, may have.
#[inline(always)]
fn limit(of: Option<CollectionType>) -> usize {
    of.map_or(u8::MAX.into(), |of| if of == CollectionType::Set { MOST_OF_SET } else { MOST })
}

/// Returns the number of odd events among the `versions` of a record.
#[inline(always)]
fn odd_events(role: Role, versions: &[EntryRef<'_>]) -> usize {
    match versions {
        _ if role == Role::Lifetime => 0,
        [only] if is_member(role, only.value) => 0,
        _ => versions.len(),
    }
}

/// Changes the record `part` of the small collection in `record`: removes the versions `gone`, and
/// adds `new`. `record` is `None` if the collection has no records, before or after.
///
/// A record without another owner changes in place if its block fits.
///
/// # Errors
///
/// If the collection must become large. `record` may have the change already, and its head may be
/// wrong. Either way, the caller converts it and repeats the change with the same `gone`.
pub(crate) fn edit(
    record: &mut Option<Record>,
    part: PartKey<'_>,
    gone: &mut Gone<'_>,
    new: Option<EntryRef<'_>>,
) -> Result<(), Unfit> {
    match (&mut *record, new) {
        (Some(record), _) => _ = edit_record(record, part, gone, new.as_slice())?,
        (None, Some(new)) => *record = Some(create(part, &new)?),
        (None, None) => {}
    }
    record.take_if(|record| Small::of(record).is_empty());
    Ok(())
}

/// Does [`edit`] for a collection that has a record, and leaves that even without rows. `new` has
/// one version at most. Returns true if the members are [plain](Small::plain_members) before and
/// after.
#[inline(never)]
pub(super) fn edit_record(
    record: &mut Record,
    part: PartKey<'_>,
    gone: &mut Gone<'_>,
    new: &[EntryRef<'_>],
) -> Result<bool, Unfit> {
    let small = Small::of(record);
    let is_plain = |new: &EntryRef<'_>| {
        new.expires.is_none() && is_member(part.role, new.value) && may_be_small(part, Some(new))
    };
    let of = small.plain_members();
    if of.is_none() || of != part.role.of() || !new.first().is_none_or(is_plain) {
        return edit_any(record, part, gone, new, None).map(|()| false);
    }
    // The head stays as it is, unless the record turns out to keep a sibling.
    let place = placement(HEAD..HEAD + small.members.len(), of, true);
    let mut seen = Seen::default();
    seen.edit(record, &place, part, gone, new)?;
    if !seen.kept.is_empty() {
        return edit_any(record, part, gone, new, Some(seen)).map(|()| false);
    }
    note_write(record);
    Ok(record.value().len() > HEAD)
}

/// Does [`edit_record`] for any collection. With `seen`, it continues an edit that met siblings.
#[inline(never)]
fn edit_any(
    record: &mut Record,
    part: PartKey<'_>,
    gone: &mut Gone<'_>,
    new: &[EntryRef<'_>],
    seen: Option<Seen>,
) -> Result<(), Unfit> {
    let small = Small::of(record);
    let of = part.role.of().or(small.members_of());
    if small.is_empty() {
        let Some(new) = new.first() else { return Ok(()) };
        let created = create(part, new)?;
        created.continue_use(record);
        *record = created;
        return Ok(());
    }
    if small.members_of().is_some_and(|it| Some(it) != of) || !may_be_small(part, new.first()) {
        return if new.is_empty() { Ok(()) } else { Err(Unfit) };
    }
    let members = small.members.len();
    let lifetimes = small.lifetimes.len();
    let (change, place) = match part.role.of() {
        None => (
            Changed::Lifetime(small.lifetime().unwrap_or_default()),
            placement(HEAD..HEAD + lifetimes, None, members == 0),
        ),
        of => (
            Changed::Member(new.first().map(|new| new.original().stamp.millis())),
            placement(HEAD + lifetimes..HEAD + lifetimes + members, of, lifetimes == 0),
        ),
    };
    let edited = Edited { change, showed_many: small.shows() && members_in(small.members) > FEW };
    let mut odd = small.odd();
    let mut seen = seen.unwrap_or_default();
    if seen.kept.is_empty() {
        seen.edit(record, &place, part, gone, new)?;
    }
    // The caller repeats the change after an error. A function must not get a version twice.
    *gone = Gone::AllBut(seen.kept.iter().map(|version| version.dot).collect());
    odd += match seen.kept.is_empty() {
        true => odd_events(part.role, new),
        false => write_siblings(record, &place, part, &seen.kept, new)?,
    };
    odd -= if part.role == Role::Lifetime { 0 } else { seen.odd_events() };
    let lifetimes =
        if part.role.of().is_some() { lifetimes } else { record.value().len() - HEAD - members };
    let head = [of.map_or(0, |of| of as u8) | (odd.min(FEW) as u8) << 3, lifetimes as u8];
    finish(record, head, &edited).and(if odd > FEW { Err(Unfit) } else { Ok(()) })
}

/// Returns the placement of the page of members of the type `of`, or else of that of lifetimes.
#[inline(always)]
fn placement(bytes: Range<usize>, of: Option<CollectionType>, owns_anchor: bool) -> Placement {
    // The free space is below an eighth of a larger record, and a thirty-second on average.
    let step = 1 << ((bytes.end | 256).ilog2() - 4);
    Placement { bytes, limit: limit(of), is_leaf: false, owns_anchor, step, step_at_ends: step }
}

/// The versions that a record had before an edit.
#[derive(Default)]
struct Seen {
    versions: usize,
    /// True if the last of them is no member.
    is_odd: bool,
    /// Those that the edit does not remove.
    kept: Vec<Entry>,
}

impl Seen {
    /// Replaces all versions of the record `part` by `new`, unless `gone` leaves some. Siblings are
    /// rare, so the caller then makes a second edit. After an error, `gone` was not used.
    #[inline(always)]
    fn edit(
        &mut self,
        record: &mut Record,
        place: &Placement,
        part: PartKey<'_>,
        gone: &mut Gone<'_>,
        new: &[EntryRef<'_>],
    ) -> Result<(), Unfit> {
        let address = &Address::of(part);
        let see = &mut |old: Old<'_>| {
            match old {
                Old::Version(version) => self.note(part.role, gone, version),
                Old::Rows(member) => self.note_rows(part.role, gone, member, address),
            }
            self.kept.is_empty()
        };
        page::edit(record, place, &Change::new(address, new), Some(see)).or(Err(Unfit))
    }

    #[inline(always)]
    fn note(&mut self, role: Role, gone: &mut Gone<'_>, version: &EntryRef<'_>) {
        self.versions += 1;
        self.is_odd = !is_member(role, version.value);
        if !gone.takes(*version) {
            keep(&mut self.kept, version);
        }
    }

    #[inline(never)]
    fn note_rows(
        &mut self,
        role: Role,
        gone: &mut Gone<'_>,
        member: &RowRef<'_>,
        of: &Address<'_>,
    ) {
        member.each_of(of, |row| row.with_entry(|version| self.note(role, gone, version)));
    }

    /// Returns what [`odd_events`] does for the versions of a member.
    fn odd_events(&self) -> usize {
        if self.versions == 1 { self.is_odd.into() } else { self.versions }
    }
}

/// Returns false if the record `part` with the version `new` makes any collection large.
#[inline(always)]
fn may_be_small(part: PartKey<'_>, new: Option<&EntryRef<'_>>) -> bool {
    let is_long = |new: &EntryRef<'_>| part.name.len() + new.value.map_or(0, <[u8]>::len) > MOST;
    part.role != Role::Cleared && !new.is_some_and(is_long)
}

/// Gives the record `part` the versions `kept` and `new`. Returns the number of odd ones.
#[cold]
fn write_siblings(
    record: &mut Record,
    place: &Placement,
    part: PartKey<'_>,
    kept: &[Entry],
    new: &[EntryRef<'_>],
) -> Result<usize, Unfit> {
    let all: Vec<_> = kept.iter().map(Entry::as_ref).chain(new.iter().copied()).collect();
    let address = &Address::of(part);
    page::edit(record, place, &Change::new(address, &all), None).or(Err(Unfit))?;
    Ok(odd_events(part.role, &all))
}

/// Returns the record of a collection that has only the version `new` of the record `part`.
#[inline(never)]
pub(super) fn create(part: PartKey<'_>, new: &EntryRef<'_>) -> Result<Record, Unfit> {
    if !may_be_small(part, Some(new)) {
        return Err(Unfit);
    }
    let anchor = Anchor::of(new);
    let versions = std::slice::from_ref(new);
    Change::new(&Address::of(part), versions).with_page(&anchor, |page| {
        let length: usize = page.iter().map(|piece| piece.len()).sum();
        let head = match part.role.of() {
            of if length > limit(of) => return Err(Unfit),
            None => [0, length as u8],
            Some(of) if odd_events(part.role, versions) > 0 => [of as u8 | 1 << 3, 0],
            Some(of) => [of as u8 | SHOWS, 0],
        };
        Ok(Record::packed(part.key, anchor, &head, page))
    })
}

/// Returns the record of the collection `key` that consists of `pages`, in which no event is odd.
pub(super) fn adopt(key: &[u8], pages: &PageBytes<'_>) -> Result<Record, Unfit> {
    let PageBytes { anchor, of, lifetimes, members } = *pages;
    if members.len() > limit(Some(of)) {
        return Err(Unfit);
    }
    let head = [of as u8, lifetimes.len() as u8];
    let mut record = Record::packed(key, anchor, &head, &[lifetimes, members]);
    // The members are judged as if the TTL record had just been added to them.
    let edited = Edited { change: Changed::Lifetime(Lifetime::default()), showed_many: false };
    finish(&mut record, head, &edited).map(|()| record)
}

/// Gives a changed record its `head`, with [`SHOWS`] if readers see a member.
#[inline(always)]
fn finish(changed: &mut Record, mut head: [u8; HEAD], edited: &Edited) -> Result<(), Unfit> {
    let value = changed.value();
    let (lifetimes, members) = value[HEAD..].split_at(head[1].into());
    let small = Small { anchor: changed.anchor(), head: head[0], lifetimes, members };
    let is_plain = members.is_empty() || lifetimes.is_empty() && small.odd() == 0;
    let shows = if is_plain { Ok(!members.is_empty()) } else { small.judge(edited) };
    if !matches!(shows, Ok(false)) {
        head[0] |= SHOWS;
    }
    if head != value[..HEAD] {
        changed.value_mut(Record::LEAF_STEP)[..HEAD].copy_from_slice(&head);
    }
    note_write(changed);
    shows.map(drop)
}

/// Counts a write as a use. Eviction would otherwise prefer the keys that are written often.
#[inline(always)]
pub(super) fn note_write(record: &Record) {
    record.change_usage(|usage| usage.max(Usage::ONCE));
}

#[cfg(test)]
mod tests;
