//! Large collections, and small ones with members of several types or several fates.
//!
//! A collection stores more than readers see: expired elements, tombstones, siblings and reset
//! counter shards. If those lay among the visible members, `LLEN` would have to count, and an
//! expiry would have to touch every element. So the rows lie on [shelves](Shelf), by their kind and
//! by what they mean for readers. Ranks count only one shelf, and an expiry or a range tombstone
//! changes the state of entire shelves at once.
//!
//! For example, the list `q` expires with a million elements, and `RPUSH q a` follows. The old
//! shelf becomes hidden, and `a` starts a new shown one. Garbage collection empties the hidden
//! shelf later.
//!
//! [`Large::replace`] changes one record. Nearly always the kind has one shelf, and the record
//! stays on it. Otherwise [`Large::distribute`] works out which shelves the versions belong on.
//! [`Large::adopt`] adds an entire page.
//!
//! Invariant: a record has at most one row on the shelves that are not spare. If it has several
//! versions, that row is derived from them, and the versions themselves lie on a spare shelf.

use super::cleared::Cleared;
use super::page_bytes::PageBytes;
use super::rows::Rows;
use super::shelf::{Shelf, State};
use super::tree::Tree;
use crate::page::{Address, Anchor, Kind, RowRef};
use crate::record::Gone;
use std::slice;
use tombolo_core::{Entry, EntryRef, Millis};
use tombolo_data::encoding::{Bytes, Lifetime, PartKey, Reach, Role, Sum, Tally, TallySavepoint};

/// Memory of a large collection beside its shelves and its key, in bytes.
const OVERHEAD: usize = 400;

/// The records of one collection, on shelves.
#[derive(Clone)]
pub(crate) struct Large {
    /// Sorted by kind and state, and none is empty. A kind may have several spare ones.
    shelves: Vec<Shelf>,
    lifetime: Option<Lifetime>,
    /// Members that were written before this time are hidden.
    cutoff: Millis,
    /// The time of the earliest write to any member.
    oldest: Millis,
    /// The time of the latest write to any member.
    newest: Millis,
    /// The writers of the events.
    tally: Tally,
    /// Covers the events that any of the clear markers removes. `None` without markers.
    reach: Option<Box<Reach>>,
    /// Bytes of the leaves that were replaced while a clone had them, since they were last taken.
    copied: usize,
}

/// The bounds of a large collection before an edit. An edit only widens them, so writing the old
/// versions back does not restore them.
///
/// For example, node A undoes its write A.8 to a hash, and then deletes the hash. If the tally
/// still reached A.8, the range tombstone would name a write that nobody has made, and the commit
/// would have to visit every field to narrow it. Likewise, the time of an undone write would make
/// [`Large::settle`] visit every member of a collection that has expired.
#[derive(Clone, Copy)]
pub(crate) struct Bounds {
    oldest: Millis,
    newest: Millis,
    tally: TallySavepoint,
}

impl Default for Large {
    fn default() -> Large {
        Large {
            shelves: Vec::new(),
            lifetime: None,
            cutoff: Millis(0),
            oldest: Millis(u64::MAX),
            newest: Millis(0),
            tally: Tally::default(),
            reach: None,
            copied: 0,
        }
    }
}

/// Returns true if `value` is that of a member which readers see, unless it is hidden.
#[inline]
pub(super) fn is_member(role: Role, value: Option<&[u8]>) -> bool {
    value.is_some_and(|value| !role.is_sum() || Sum::has_total(value))
}

/// Adds a copy of a version that a change leaves in place.
#[cold]
pub(super) fn keep(kept: &mut Vec<Entry>, event: &EntryRef<'_>) {
    kept.push(event.to_entry());
}

/// Passes the record and the event of `row` to `see`.
#[inline]
fn with_event(row: RowRef<'_>, see: impl FnOnce(PartKey<'_>, &EntryRef<'_>)) {
    let part = row.part(&[]);
    see(part.key(), &part.entry());
}

impl Large {
    /// Returns the collection with the members in the page `bytes`. Each of its records has one
    /// event, for which [`is_member`] holds.
    pub(super) fn of_page(kind: Kind, anchor: &Anchor, bytes: &[u8]) -> Large {
        let mut large = Large::default();
        let shelf = Shelf::of_page(kind, State::Shown, anchor, bytes);
        let count = |row: RowRef<'_>| {
            large.note_written(row.written());
            with_event(row, |part, event| large.tally.add(part, event));
        };
        shelf.rows().page_at(&mut 0).all().for_each(count);
        large.shelves = vec![shelf];
        large
    }

    #[inline]
    pub(super) fn shelves(&self) -> &[Shelf] {
        &self.shelves
    }

    /// The shelves in this state, in the order of their kinds.
    #[inline]
    pub(super) fn in_state(&self, state: State) -> impl Iterator<Item = &Shelf> {
        self.shelves.iter().filter(move |shelf| shelf.state == state)
    }

    #[inline]
    pub(super) fn lifetime(&self) -> Option<Lifetime> {
        self.lifetime
    }

    /// The time of the oldest member, or an earlier one. `None` if there was no member.
    pub(super) fn oldest(&self) -> Option<Millis> {
        Some(self.oldest).filter(|oldest| oldest.0 < u64::MAX)
    }

    /// The time of the newest member, or a later one.
    pub(super) fn newest(&self) -> Millis {
        self.newest
    }

    pub(super) fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Returns the bounds before an edit that adds `new`.
    #[inline]
    pub(super) fn bounds(&self, new: Option<&EntryRef<'_>>) -> Bounds {
        Bounds { oldest: self.oldest, newest: self.newest, tally: self.tally.savepoint(new) }
    }

    /// Restores the bounds from before an edit, after that edit and all later ones were undone.
    pub(super) fn restore(&mut self, bounds: Bounds) {
        self.oldest = bounds.oldest;
        self.newest = bounds.newest;
        self.tally.roll_back(bounds.tally);
    }

    /// Builds the tally anew from the events. Takes time in proportion to their number.
    pub(super) fn recount(&mut self) {
        let mut tally = Tally::default();
        let mut count = |member: RowRef<'_>| {
            for row in member.rows().filter(|row| !row.is_derived()) {
                with_event(row, |part, event| tally.add(part, event));
            }
        };
        self.shelves.iter().for_each(|shelf| shelf.rows().all(&mut count).for_each(drop));
        self.tally = tally;
    }

    /// Memory of the collection without its key, in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        OVERHEAD + self.shelves.iter().map(Shelf::bytes).sum::<usize>()
    }

    /// Returns true if [`Large::take_copied`] would return more than 0.
    pub(super) fn has_copied(&self) -> bool {
        self.copied > 0
    }

    /// Returns the bytes that changes have left to clones of the collection since the last call.
    pub(super) fn take_copied(&mut self) -> usize {
        std::mem::take(&mut self.copied)
    }

    /// The trees of the collection, to move their memory.
    pub(super) fn trees_mut(&mut self) -> impl Iterator<Item = &mut Tree> {
        self.shelves.iter_mut().flat_map(|shelf| [&mut shelf.tree, &mut shelf.summary.index])
    }

    /// Returns true if a clear marker has removed `event` of the record `part`.
    #[inline]
    pub(super) fn is_cleared(&self, part: PartKey<'_>, event: &EntryRef<'_>) -> bool {
        self.reach.as_ref().is_some_and(|reach| reach.covers(part, event))
    }

    /// Passes the events of the record at `address` to `see`.
    #[inline]
    pub(super) fn events(&self, address: &Address<'_>, see: &mut dyn FnMut(EntryRef<'_>)) {
        for shelf in self.shelves.iter().filter(|shelf| shelf.kind == address.kind) {
            shelf.rows().events(address, see);
        }
    }

    /// Removes the events `gone` of the record `part`, and adds the `new` ones.
    /// `cleared` gets the markers, and the records that they leave to be freed.
    pub(super) fn replace(
        &mut self,
        part: PartKey<'_>,
        gone: &mut Gone<'_>,
        new: &[EntryRef<'_>],
        cleared: &mut Cleared,
    ) {
        let address = &Address::of(part);
        let mut tally = std::mem::take(&mut self.tally);
        new.iter().for_each(|event| tally.add(part, event));
        // Siblings are rare, so the record is first written as if it had none.
        let mut kept: Vec<Entry> = Vec::new();
        self.set(part, address, new, &mut |event| {
            if gone.takes(*event) { tally.remove(part, event) } else { keep(&mut kept, event) }
        });
        self.tally = tally;
        if !kept.is_empty() {
            self.add_siblings(part, &kept, new);
        }
        if part.role == Role::Cleared {
            self.follow_marker(part, !kept.is_empty() || !new.is_empty(), cleared);
        } else if self.reach.is_some() && new.iter().any(|event| self.is_cleared(part, event)) {
            cleared.push(part);
        }
    }

    /// Adds a page of members, which has these `records`, as a leaf of the shown shelf. Returns
    /// false, and changes nothing, if a shelf has members in the page's range, or if a record would
    /// be hidden.
    pub(super) fn adopt<'r>(
        &mut self,
        pages: &PageBytes<'_>,
        records: impl Iterator<Item = (PartKey<'r>, EntryRef<'r>)> + Clone,
    ) -> bool {
        let kind = Kind::Of(pages.of);
        let page = pages.members();
        let is_free = |shelf: &Shelf| shelf.kind != kind || shelf.rows().has_gap_for(&page);
        if !self.shelves.iter().all(is_free)
            || !records.clone().all(|(part, event)| self.is_plainly_shown(part, &event))
        {
            return false;
        }
        let Some(copied) = self.shelf(kind, State::Shown).adopt(pages) else {
            self.shelves.retain(|shelf| !shelf.tree.is_empty());
            return false;
        };
        self.copied += copied;
        for (part, event) in records {
            self.note_written(event.original().stamp.millis());
            self.tally.add(part, &event);
        }
        true
    }

    /// Gives a record that has the `new` versions also the `kept` ones.
    #[cold]
    fn add_siblings(&mut self, part: PartKey<'_>, kept: &[Entry], new: &[EntryRef<'_>]) {
        let all: Vec<_> = kept.iter().map(Entry::as_ref).chain(new.iter().copied()).collect();
        self.set(part, &Address::of(part), &all, &mut |_| ());
    }

    /// Drops all members of a staged transaction's clone, after its own range tombstone.
    pub(super) fn drop_members(&mut self) {
        self.shelves.retain(|shelf| shelf.members_of().is_none());
        self.forget_times();
    }

    /// Gives a record these events. Passes those that it had to `see`.
    #[inline]
    fn set(
        &mut self,
        part: PartKey<'_>,
        address: &Address<'_>,
        events: &[EntryRef<'_>],
        see: &mut dyn FnMut(&EntryRef<'_>),
    ) {
        let at = match (self.sole_shelf(address.kind), events) {
            (Some(at), []) => at,
            (Some(at), [only]) if self.is_plainly_shown(part, only) => {
                self.note_written(only.original().stamp.millis());
                at
            }
            _ => return self.distribute(part, address, events, see),
        };
        self.copied += self.shelves[at].put(address, events, false, see);
        if self.shelves[at].tree.is_empty() {
            self.shelves.remove(at);
        }
    }

    /// Returns the number of the shown shelf of `kind`, if the kind has no other shelf.
    #[inline(always)]
    fn sole_shelf(&self, kind: Kind) -> Option<usize> {
        let at = self.shelves.iter().position(|shelf| shelf.kind == kind)?;
        let is_alone = self.shelves.get(at + 1).is_none_or(|next| next.kind != kind);
        (is_alone && self.shelves[at].state == State::Shown).then_some(at)
    }

    /// Returns true if readers see the only version of a record, and its time ends no lifetime.
    #[inline(always)]
    fn is_plainly_shown(&self, part: PartKey<'_>, event: &EntryRef<'_>) -> bool {
        let written = event.original().stamp.millis();
        is_member(part.role, event.value)
            && !self.is_cleared(part, event)
            && self.state_at(written) == State::Shown
            && self.cutoff_at(written) <= self.cutoff
    }

    /// Does [`Large::set`] for any record: puts each version on the shelf for its state, and
    /// removes the record from all other shelves.
    #[inline(never)]
    fn distribute(
        &mut self,
        part: PartKey<'_>,
        address: &Address<'_>,
        events: &[EntryRef<'_>],
        see: &mut dyn FnMut(&EntryRef<'_>),
    ) {
        let mut joined = Default::default();
        let shown = self.shown_of(part, events, &mut joined);
        let state = shown.map(|shown| self.state_for(part.role, &shown));
        let is_derived = events.len() > 1;
        let spare = if shown.is_none() || is_derived { events } else { &[] };
        let mut targets = [
            state.map(|state| (state, shown.as_slice(), is_derived)),
            (!spare.is_empty()).then_some((State::Spare, spare, false)),
        ];
        let is_alone = self.shelves.iter().filter(|shelf| shelf.kind == address.kind).count() == 1;
        for shelf in self.shelves.iter_mut().filter(|shelf| shelf.kind == address.kind) {
            let is_meant = |target: &mut (State, _, _)| target.0 == shelf.state;
            if let Some((_, events, is_derived)) =
                targets.iter_mut().find_map(|it| it.take_if(is_meant))
            {
                self.copied += shelf.put(address, events, is_derived, see);
            } else if is_alone || shelf.has(address) {
                self.copied += shelf.put(address, &[], false, see);
            }
        }
        self.shelves.retain(|shelf| !shelf.tree.is_empty());
        for (state, events, is_derived) in targets.into_iter().flatten() {
            self.shelf(address.kind, state).put(address, events, is_derived, see);
        }
        if part.role == Role::Lifetime {
            self.lifetime = events.iter().filter_map(|event| Lifetime::parse(event.value?)).max();
            // On a node where nobody reads the key, the members of earlier collections would
            // otherwise count as a key, and the upkeep would not find them.
            self.settle(self.lifetime.unwrap_or_default().floor);
        }
    }

    /// Returns the shelf of this kind and state, and adds it if there is none.
    fn shelf(&mut self, kind: Kind, state: State) -> &mut Shelf {
        let at = self.shelves.partition_point(|shelf| (shelf.kind, shelf.state) < (kind, state));
        if self.shelves.get(at).is_none_or(|shelf| (shelf.kind, shelf.state) != (kind, state)) {
            // Nearly every key has one shelf or two, and a `Vec` would reserve room for four.
            self.shelves.reserve_exact(1);
            self.shelves.insert(at, Shelf::new(kind, state));
        }
        &mut self.shelves[at]
    }

    /// Returns the entry that a member's record with these events shows. `joined` takes the value
    /// of concurrent versions of a sum.
    #[inline]
    fn shown_of<'e>(
        &self,
        part: PartKey<'_>,
        events: &[EntryRef<'e>],
        joined: &'e mut Bytes<'static>,
    ) -> Option<EntryRef<'e>> {
        part.role.of()?;
        let values = events.iter().filter(|it| it.value.is_some() && !self.is_cleared(part, it));
        let newest = values.clone().max_by_key(|event| event.recency())?;
        if !part.role.is_sum() || events.len() == 1 || values.clone().count() == 1 {
            return Some(*newest);
        }
        // The increments that a reset has not seen keep their own time and expiry.
        let counting = values.clone().filter(|sum| is_member(part.role, sum.value));
        let newest = counting.max_by_key(|event| event.recency()).unwrap_or(newest);
        *joined = values.filter_map(|event| Sum::parse(event.value?)).reduce(Sum::join)?.to_bytes();
        Some(EntryRef { value: Some(joined), ..*newest })
    }

    /// Returns the state of a record that shows `entry`, and notes its time.
    #[inline]
    fn state_for(&mut self, role: Role, entry: &EntryRef<'_>) -> State {
        if !is_member(role, entry.value) {
            return State::Reset;
        }
        let written = entry.original().stamp.millis();
        // The first member after an expiry must not mix with the old ones: the next reader would
        // have to separate them one by one.
        if self.cutoff_at(written) > self.cutoff {
            self.settle(written);
        }
        self.note_written(written);
        self.state_at(written)
    }

    #[inline]
    fn state_at(&self, written: Millis) -> State {
        if written >= self.cutoff { State::Shown } else { State::Hidden }
    }

    #[inline]
    fn note_written(&mut self, written: Millis) {
        self.oldest = self.oldest.min(written);
        self.newest = self.newest.max(written);
    }

    fn forget_times(&mut self) {
        self.oldest = Millis(u64::MAX);
        self.newest = Millis(0);
    }

    /// Follows a change of the clear marker `marker`, which `is_there` afterwards or not.
    fn follow_marker(&mut self, marker: PartKey<'_>, is_there: bool, cleared: &mut Cleared) {
        if !is_there {
            cleared.markers.remove(&marker.to_bytes()[..]);
            self.reach.take_if(|_| self.shelves.iter().all(|shelf| shelf.kind != Kind::Markers));
        } else if cleared.markers.insert(marker.to_bytes().into()) {
            self.clear(marker.key, &Reach::parse(marker.name), cleared);
        }
    }

    /// Makes the members spare that a new marker with this reach removes. That takes constant time,
    /// unless some were written concurrently.
    fn clear(&mut self, key: &[u8], new: &Reach, cleared: &mut Cleared) {
        let reach = self.reach.get_or_insert_default();
        if reach.includes(new) {
            return;
        }
        reach.join(new);
        let covers_all = reach.includes(&self.tally.reach());
        self.forget_times();
        let mut removed = Vec::new();
        for shelf in self.shelves.iter_mut().filter(|shelf| shelf.members_of().is_some()) {
            shelf.state = State::Spare;
            removed.push((
                shelf.kind,
                shelf.tree.clone(),
                std::mem::take(&mut shelf.summary).index,
            ));
        }
        self.sort();
        for (kind, tree, index) in removed {
            if !covers_all {
                let spare = |member: RowRef<'_>| member.rows().for_each(|row| self.spare(row));
                Rows::in_tree(kind, &tree).all(spare).for_each(drop);
            }
            cleared.push_all(key, kind, tree, index);
        }
    }

    /// Shows the record of `row` again, if a new marker has spared one of its events.
    fn spare(&mut self, row: RowRef<'_>) {
        with_event(row, |part, event| {
            if row.is_derived() || !self.is_cleared(part, event) {
                let address = Address::of(part);
                let mut events = Vec::new();
                self.events(&address, &mut |event| events.push(event.to_entry()));
                let events: Vec<_> = events.iter().map(Entry::as_ref).collect();
                self.set(part, &address, &events, &mut |_| ());
            }
        });
    }

    fn sort(&mut self) {
        self.shelves.sort_by_key(|shelf| (shelf.kind, shelf.state));
    }

    /// The cutoff at `now`: members that were written before the cutoff are hidden.
    #[inline]
    fn cutoff_at(&self, now: Millis) -> Millis {
        self.lifetime.map_or(Millis(0), |lifetime| lifetime.cutoff(now))
    }

    /// Returns true if [`Large::settle`] would change nothing at `now`.
    #[inline]
    pub(super) fn is_settled(&self, now: Millis) -> bool {
        self.cutoff == self.cutoff_at(now)
    }

    /// Hides the members that have expired at `now`, and shows the others.
    pub(super) fn settle(&mut self, now: Millis) {
        let cutoff = self.cutoff_at(now);
        let before = std::mem::replace(&mut self.cutoff, cutoff);
        if before == cutoff {
            return;
        }
        let (from, to) = if before < cutoff {
            (State::Shown, State::Hidden)
        } else {
            (State::Hidden, State::Shown)
        };
        let [earlier, later] = [before.min(cutoff), before.max(cutoff)];
        if self.newest < earlier || self.oldest >= later {
            return;
        }
        // Usually a collection expires as a whole. A transaction keeps its time, so it may read
        // after a reader whose time is later.
        let moves_all = [self.oldest, self.newest].map(|it| self.state_at(it)) == [to; 2];
        let kinds: Vec<Kind> = self.in_state(from).map(|shelf| shelf.kind).collect();
        for kind in kinds {
            let staying = self.in_state(to).find(|shelf| shelf.kind == kind);
            let staying = staying.map_or(0, |shelf| shelf.tree.len());
            let source = self.shelf(kind, from).clone();
            let stays = |member: RowRef<'_>| self.state_at(member.written()) == from;
            let kept =
                if moves_all { 0 } else { source.rows().all(stays).filter(|it| *it).count() };
            if staying + kept >= source.tree.len() - kept {
                self.sort_out(&source);
                continue;
            }
            // Fewer members move if the two shelves change their roles.
            for shelf in
                self.shelves.iter_mut().filter(|it| it.kind == kind && it.members_of().is_some())
            {
                shelf.state = if shelf.state == from { to } else { from };
            }
            self.sort();
            let unsure = |shelf: &&Shelf| {
                shelf.members_of().is_some() && (shelf.state == from || !moves_all)
            };
            let shelves: Vec<Shelf> =
                self.shelves.iter().filter(|it| it.kind == kind).filter(unsure).cloned().collect();
            shelves.iter().for_each(|shelf| self.sort_out(shelf));
        }
        self.shelves.retain(|shelf| !shelf.tree.is_empty());
    }

    /// Moves the records that do not belong on a shelf, of which `source` is a clone.
    fn sort_out(&mut self, source: &Shelf) {
        let mut check = |row: RowRef<'_>| {
            let state = self.state_at(row.written());
            if state == source.state {
                return;
            }
            with_event(row, |part, event| {
                let address = Address::of(part);
                self.shelf(source.kind, source.state).put(&address, &[], false, &mut |_| ());
                let event = slice::from_ref(event);
                self.shelf(source.kind, state).put(&address, event, row.is_derived(), &mut |_| ());
            });
        };
        source.rows().all(|member| member.rows().for_each(&mut check)).for_each(drop);
    }
}
