//! Small collections, each in the value of one record.
//!
//! Most keys are counters or hashes with a few fields, for which the shelves and trees of a
//! [`Large`] would take ten times the memory of the data. The record of such a key has two bytes of
//! head, the page of the TTL record, and the page of the members. Both pages have the record's
//! version as their anchor.
//!
//! Readers use the pages where they lie. [`edit`] splices one row into its page, in place if nobody
//! else has the record. For example, `INCR c` overwrites a few bytes of the counter's only row.
//!
//! Invariant: the members have one type, were all written before the deadline, and fit into
//! [`MOST`] bytes. A change that would break this returns [`Unfit`], and the collection becomes
//! large.
//!
//! A collection of up to [`FEW`] rows also stays small if some of them are siblings, tombstones, or
//! left from an expired collection. Expired rows at the start of the page are skipped by readers.
//! That is the case of a rate limiter, whose new counter shard follows the old one. In the other
//! cases each reader unpacks the collection into a [`Large`].

use super::cleared::Cleared;
use super::large::{Large, is_member};
use super::rows::Rows;
use super::shelf::State;
use crate::page::{
    Address, Anchor, Change, Content, Found, Kind, Page, Row, RowRef, Splice, events_in,
    lifetime_in,
};
use crate::record::{Edit, Gone, Record};
use std::{iter, slice};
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

/// Distance of two dots up to which the only row of a collection counts as hot, and gets frames
/// with room for further overwrites. Any other such row gets a new record, whose anchor is the
/// row's version. Wide frames would add a fifth to the memory of a counter.
const HOT_DOTS: u64 = 256;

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
enum Hidden {
    None,
    Some,
    All,
}

impl<'a> Small<'a> {
    /// A collection without records.
    pub(super) const EMPTY: Small<'a> =
        Small { anchor: Anchor::NONE, head: 0, lifetimes: &[], members: &[] };

    /// The collection in `record`.
    #[inline(always)]
    pub(super) fn of(record: &'a Record) -> Small<'a> {
        let Some(([head, length], pages)) = record.value().split_first_chunk() else {
            return Small::EMPTY;
        };
        let (lifetimes, members) = pages.split_at(usize::from(*length));
        Small { anchor: Anchor::of(record), head: *head, lifetimes, members }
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
        let may_expire = |of| of == CollectionType::Hash && self.rows_of(of).may_expire();
        self.members_of().filter(|of| is_plain && !may_expire(*of))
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

    /// The lifetime that counts.
    #[inline(always)]
    pub(super) fn lifetime(&self) -> Option<Lifetime> {
        if self.lifetimes.is_empty() { None } else { lifetime_in(&self.anchor, self.lifetimes) }
    }

    /// Returns the number of members that were written before `cutoff`. `None` unless they are the
    /// first ones, and no event is odd: readers must then unpack the collection.
    #[inline(always)]
    pub(super) fn hidden_prefix(&self, cutoff: Millis) -> Option<usize> {
        if self.odd() > 0 {
            return None;
        }
        if cutoff.0 == 0 { Some(0) } else { self.prefix_before(cutoff) }
    }

    #[inline(never)]
    fn prefix_before(&self, cutoff: Millis) -> Option<usize> {
        let Some(of) = self.members_of() else { return Some(0) };
        let page = self.page(Kind::Of(of));
        match page.written_before(cutoff.0) {
            0 => Some(0),
            count if count == page.events() => Some(page.len()),
            count => page.starts_before(count, cutoff.0).then_some(count),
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

    /// Returns true if readers see a member until the deadline. Fails if the collection is too
    /// large, or if each reader would have to sort many members out.
    ///
    /// `added` is the time of a member that was just written, if there is one.
    #[inline(always)]
    fn judge(&self, added: Option<Millis>) -> Result<bool, Unfit> {
        if is_too_large(self.members_of(), self.members.len()) {
            return Err(Unfit);
        }
        if self.members.is_empty() || self.lifetimes.is_empty() && self.odd() == 0 {
            return Ok(!self.members.is_empty());
        }
        self.judge_rows(added)
    }

    #[inline(never)]
    fn judge_rows(&self, added: Option<Millis>) -> Result<bool, Unfit> {
        let lifetime = self.lifetime().unwrap_or_default();
        let is_few = events_in(self.members) <= FEW;
        // All other members were written before the deadline, by the invariant.
        let is_shown = added.is_some_and(|at| lifetime.floor <= at && at < lifetime.deadline);
        if is_shown && self.odd() == 0 && (is_few || lifetime.floor.0 == 0) {
            return Ok(true);
        }
        let page = self.page(Kind::Of(TYPES[usize::from(self.head & 7)]));
        let hidden = |cutoff: Millis| match page.written_before(cutoff.0) {
            0 => Hidden::None,
            count if count == page.events() => Hidden::All,
            _ => Hidden::Some,
        };
        // Members from after the deadline are a new collection, which must count as a key.
        if lifetime.expires().is_some_and(|deadline| hidden(deadline) != Hidden::All) {
            return Err(Unfit);
        }
        match hidden(lifetime.floor) {
            Hidden::None if self.odd() == 0 => Ok(true),
            Hidden::All if self.odd() == 0 => Ok(false),
            _ if !is_few => Err(Unfit),
            _ => Ok(self.odd() == 0 || self.to_large().in_state(State::Shown).next().is_some()),
        }
    }
}

/// Returns true if a page of members with this length must become the leaf of a tree.
#[inline(always)]
fn is_too_large(of: Option<CollectionType>, length: usize) -> bool {
    length > MOST && (of != Some(CollectionType::Set) || length > MOST_OF_SET)
}

/// Returns the number of odd events of a record that has `count`. `is_member` concerns the last.
#[inline(always)]
fn odd_events(count: usize, is_member: bool) -> usize {
    if count == 1 && is_member { 0 } else { count }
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
    edit_at(record, part, &Address::of(part), gone, new)
}

/// Does [`edit`] for a caller that has the `address` of `part`.
pub(super) fn edit_at(
    record: &mut Option<Record>,
    part: PartKey<'_>,
    address: &Address<'_>,
    gone: &mut Gone<'_>,
    new: Option<EntryRef<'_>>,
) -> Result<(), Unfit> {
    let small = record.as_ref().map_or(Small::EMPTY, Small::of);
    let of = part.role.of().or(small.members_of());
    let is_long = |new: &EntryRef<'_>| part.name.len() + new.value.map_or(0, <[u8]>::len) > MOST;
    let is_foreign =
        part.role == Role::Cleared || small.members_of().is_some_and(|it| Some(it) != of);
    if is_foreign || new.as_ref().is_some_and(is_long) {
        return if new.is_none() { Ok(()) } else { Err(Unfit) };
    }
    if small.members.is_empty() && small.lifetimes.is_empty() {
        *gone = Gone::ALL;
        return new.map_or(Ok(()), |new| create(record, part, address, &new));
    }
    let page = Page::for_edit(address, small.anchor, small.bytes(address.kind));
    let found = page.find_for_edit(address);
    let is_lifetime = part.role == Role::Lifetime;
    let start = if is_lifetime { HEAD } else { HEAD + small.lifetimes.len() };
    let added = new.as_ref().filter(|_| !is_lifetime).map(|new| new.original().stamp.millis());
    if let (Ok(row), Some(new)) = (&found, &new)
        && small.odd() == 0
        && is_member(part.role, new.value)
        && let Some(overwrite) = row.overwrite(address, new)
    {
        if row.with_entry(|old| gone.takes(*old)) {
            *gone = Gone::ALL;
            let head = [small.head | SHOWS, small.lifetimes.len() as u8];
            let changed = record.as_mut().expect("the collection has rows");
            overwrite.apply(&mut changed.value_mut()[start..]);
            // Without a lifetime, nothing that the head tells of has changed.
            if head[1] > 0 {
                return finish(changed, head, added);
            }
            note_write(changed);
            return Ok(());
        }
        *gone = Gone::These(&[]);
    }
    if let (Ok(row), Some(new)) = (&found, &new)
        && is_only_row_and_cold(&small, &page, row, (address, new))
    {
        if row.with_entry(|old| gone.takes(*old)) {
            *gone = Gone::ALL;
            return create(record, part, address, new);
        }
        *gone = Gone::These(&[]);
    }
    let mut splice = Splice::new();
    let mut row = new.as_ref().map(|new| Row::new(address, new));
    let target = Target { small: &small, page: &page, address, role: part.role };
    let Some(odd) = target.splice(&found, gone, row.as_mut().zip(new.as_ref()), &mut splice) else {
        return Ok(());
    };
    let edits = splice.edits(row.as_slice(), start);
    let pages = Edit::length_after(small.lifetimes.len() + small.members.len(), &edits);
    if pages == 0 {
        *record = None;
        return Ok(());
    }
    let lifetimes = if is_lifetime { pages - small.members.len() } else { small.lifetimes.len() };
    let head = head(of, odd, lifetimes)?;
    let changed = record.as_mut().expect("the collection has rows");
    changed.splice(&edits);
    finish(changed, head, added)
}

/// Returns true if `row` is all that the collection has, is a version of the record at `address`,
/// and was written more than [`HOT_DOTS`] writes before `new`.
#[inline(always)]
fn is_only_row_and_cold(
    small: &Small<'_>,
    page: &Page<'_>,
    row: &RowRef<'_, '_>,
    (address, new): (&Address<'_>, &EntryRef<'_>),
) -> bool {
    small.lifetimes.is_empty()
        && page.events() == 1
        && row.is_of(address)
        && row.dot().seq.abs_diff(new.dot.seq) > HOT_DOTS
}

/// The record that a change of a small collection concerns.
struct Target<'t, 'a> {
    small: &'t Small<'a>,
    page: &'t Page<'a>,
    address: &'t Address<'t>,
    role: Role,
}

impl<'t, 'a> Target<'t, 'a> {
    /// Computes the `splice` that removes the versions `gone` and adds `new`. Returns the number of
    /// odd events that the collection has then. `None` if nothing changes.
    #[inline(never)]
    fn splice(
        &self,
        found: &Found<'t, 'a>,
        gone: &mut Gone<'_>,
        new: Option<(&mut Row<'_>, &EntryRef<'_>)>,
        splice: &mut Splice,
    ) -> Option<usize> {
        let odd = self.small.odd();
        let mut kept = Vec::new();
        // True if the last version that was seen, and the last one that is left, are members.
        let mut was_member = true;
        let mut ends_with_member = true;
        let change = Change::new(self.page, self.address, found, |row| {
            row.with_entry(|event| {
                was_member = odd == 0 || is_member(self.role, event.value);
                if !gone.takes(*event) {
                    ends_with_member = was_member;
                    kept.push(row.to_row());
                }
            });
        });
        *gone = if kept.is_empty() { Gone::ALL } else { all_but(&kept) };
        let rows = kept.len() + usize::from(new.is_some());
        if let Some((_, event)) = new {
            ends_with_member = is_member(self.role, event.value);
        }
        match new {
            None if rows == change.old_rows() => return None,
            new if !kept.is_empty() => {
                change.splice_siblings(kept, new.map(|(row, _)| &*row), splice)
            }
            Some((row, _)) => change.splice(slice::from_mut(row), splice),
            None => change.splice(&mut [], splice),
        }
        if self.role == Role::Lifetime {
            return Some(odd);
        }
        Some(odd + odd_events(rows, ends_with_member) - odd_events(change.old_rows(), was_member))
    }
}

#[cold]
fn all_but<'g>(kept: &[Row<'_>]) -> Gone<'g> {
    Gone::AllBut(kept.iter().map(|row| row.anchor().dot).collect())
}

/// Returns the head of a collection, with [`SHOWS`].
#[inline(always)]
fn head(of: Option<CollectionType>, odd: usize, lifetimes: usize) -> Result<[u8; HEAD], Unfit> {
    let lifetimes = u8::try_from(lifetimes).ok().filter(|_| odd <= FEW).ok_or(Unfit)?;
    Ok([of.map_or(0, |of| of as u8) | (odd as u8) << 3 | SHOWS, lifetimes])
}

/// Does [`edit`] for a collection without records.
#[inline(never)]
fn create(
    record: &mut Option<Record>,
    part: PartKey<'_>,
    address: &Address<'_>,
    new: &EntryRef<'_>,
) -> Result<(), Unfit> {
    let of = part.role.of();
    let odd = usize::from(of.is_some() && !is_member(part.role, new.value));
    let rows = &mut [Row::new(address, new)];
    let created = Content::of_record(address.kind, rows).build(|anchor, length, write| {
        let mut head = head(of, odd, if of.is_none() { length } else { 0 })?;
        if of.is_none() || odd > 0 {
            head[0] &= !SHOWS;
        }
        if is_too_large(of, length) {
            return Err(Unfit);
        }
        Ok(Record::packed(part.key, (anchor.dot, anchor.stamp), HEAD + length, |value| {
            value.put(&head);
            write(value);
        }))
    })?;
    record.iter().for_each(|old| created.continue_use(old));
    *record = Some(created);
    Ok(())
}

/// Gives a changed record its `head`, without [`SHOWS`] unless readers see a member. `added` is for
/// [`Small::judge`].
#[inline(never)]
fn finish(changed: &mut Record, mut head: [u8; HEAD], added: Option<Millis>) -> Result<(), Unfit> {
    let (old_head, pages) = changed.value().split_at(HEAD);
    let (lifetimes, members) = pages.split_at(head[1].into());
    let small = Small { anchor: Anchor::of(changed), head: head[0], lifetimes, members };
    let shows = small.judge(added);
    if matches!(shows, Ok(false)) {
        head[0] &= !SHOWS;
    }
    if head != *old_head {
        changed.value_mut()[..HEAD].copy_from_slice(&head);
    }
    note_write(changed);
    shows.map(drop)
}

/// Counts a write as a use. Eviction would otherwise prefer the keys that are written often.
#[inline(always)]
fn note_write(record: &Record) {
    record.change_usage(|usage| usage.max(Usage::ONCE));
}

#[cfg(test)]
mod tests;
