//! Collections as the map holds them, and as the core reads them: all events, whatever they mean.
//!
//! The record of a small collection has its pages. That of a large one has a [`Slot`], whose
//! content the writer takes out to change it in place.

use super::cleared::Cleared;
use super::large::Large;
use super::open::OpenCollection;
use super::page_bytes::PageBytes;
use super::rows::{Cursor, Rows};
use super::shelf::{Shelf, State};
use super::small::Small;
use super::transfer::OutgoingPage;
use crate::backoff::retry;
use crate::heap::Compaction;
use crate::page::{Address, Change, Kind, Page};
use crate::record::{Attachment, Gone, Rare, Record};
use parking_lot::RwLock;
use std::any::Any;
use std::ops::ControlFlow;
use std::sync::Arc;
use tombolo_core::{EntryRef, Millis, PageChoice, Replacement};
use tombolo_data::Part;
use tombolo_data::encoding::{CollectionType, Lifetime, PartKey};

/// Bytes that a large collection takes more than a small one.
const TREES: i64 = 1_100;

const TAKEN_ONCE: &str = "the writer puts a collection back before it changes it in another way";

/// The records of collections that a walk passes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Parts {
    /// All records.
    All,
    /// Only the sums of counters, of which a collection has few.
    Counters,
}

/// The facts about a collection that its table counts.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Standing {
    /// True if readers see a member, until the deadline.
    pub(super) shows: bool,
    /// True if there may be a member from after the deadline.
    pub(super) is_late: bool,
    pub(super) deadline: Option<Millis>,
    pub(crate) bytes: usize,
}

impl Standing {
    pub(crate) fn of_record(record: &Record) -> Standing {
        Slot::of(record).map_or_else(|| Standing::of_small(record), |slot| slot.0.read().counted)
    }

    /// Returns the standing of a small collection.
    #[inline]
    fn of_small(record: &Record) -> Standing {
        Standing::with_lifetime(record, Small::of(record).lifetime())
    }

    /// Returns the standing of a small collection whose lifetime is known.
    #[inline]
    pub(super) fn with_lifetime(record: &Record, lifetime: Option<Lifetime>) -> Standing {
        let deadline = lifetime.and_then(Lifetime::expires);
        let bytes = record.collection_length();
        Standing { shows: Small::of(record).shows(), is_late: false, deadline, bytes }
    }
}

/// The place of a large collection.
pub(crate) struct Slot(RwLock<Held>);

#[derive(Clone)]
struct Held {
    /// `None` while the writer has [taken](Slot::take) the collection.
    large: Option<Arc<Large>>,
    /// The standing after the last write. Readers may hide members since.
    counted: Standing,
}

impl Slot {
    /// The slot in the record of a collection, if that is large.
    #[inline]
    pub(crate) fn of(record: &Record) -> Option<&Slot> {
        let Rare::Attached(attached) = record.as_rare()? else { return None };
        (&**attached as &dyn Any).downcast_ref()
    }

    /// Returns a record with a new slot for the collection `key`, whose record is `old`. Changes of
    /// one of them leave the other as it is.
    pub(crate) fn copy(key: &[u8], old: Option<&Record>) -> Record {
        let held = old.and_then(Slot::of).map(|slot| slot.0.read().clone()).unwrap_or_else(|| {
            let large = old.map_or(Small::EMPTY, Small::of).to_large();
            Held { counted: standing(key, &large), large: Some(Arc::new(large)) }
        });
        let record =
            Record::rare_collection(key, Rare::Attached(Arc::new(Slot(RwLock::new(held)))));
        old.inspect(|old| record.continue_use(old));
        record
    }

    /// A snapshot of the collection.
    #[inline]
    pub(super) fn get(&self) -> Arc<Large> {
        retry(|| self.0.read().large.clone())
    }

    /// A snapshot of the collection as it is at `now`.
    #[inline]
    pub(super) fn at(&self, now: Millis) -> Arc<Large> {
        Some(self.get()).filter(|large| large.is_settled(now)).unwrap_or_else(|| {
            // The lifetime has ended since the last read. The first reader hides the members.
            retry(|| {
                let mut held = self.0.write();
                let large = held.large.as_mut()?;
                Arc::make_mut(large).settle(now);
                Some(Arc::clone(large))
            })
        })
    }

    /// Takes the collection out, to edit it in place. Readers wait until [`Slot::put_back`].
    #[inline]
    pub(super) fn take(&self) -> (Arc<Large>, Standing) {
        let mut held = self.0.write();
        (held.large.take().expect(TAKEN_ONCE), held.counted)
    }

    /// Shows the collection to readers again, with the standing that the table has counted.
    #[inline]
    pub(super) fn put_back(&self, large: Arc<Large>, counted: Standing) {
        *self.0.write() = Held { large: Some(large), counted };
    }

    /// Returns true if a clear marker has removed `event` of the record `part`.
    pub(crate) fn is_cleared(&self, part: PartKey<'_>, event: &EntryRef<'_>) -> bool {
        self.get().is_cleared(part, event)
    }

    /// Moves some pages that `compaction` names, from `from` on: the number of a tree, and a rank.
    /// Returns the place at which to go on.
    pub(crate) fn compact(
        &self,
        (tree, rank): (usize, usize),
        compaction: &mut Compaction,
    ) -> Option<(usize, usize)> {
        let mut held = self.0.write();
        let large = held.large.as_mut().expect(TAKEN_ONCE);
        let next = Arc::make_mut(large).trees_mut().nth(tree)?.compact(rank, compaction);
        Some(next.map_or((tree + 1, 0), |rank| (tree, rank)))
    }
}

impl Attachment for Slot {
    fn bytes(&self) -> usize {
        self.0.read().counted.bytes
    }
}

#[inline]
pub(super) fn standing(key: &[u8], large: &Large) -> Standing {
    let deadline = large.lifetime().and_then(Lifetime::expires);
    Standing {
        shows: large.in_state(State::Shown).next().is_some(),
        is_late: deadline.is_some_and(|deadline| large.newest() >= deadline),
        deadline,
        bytes: key.len() + large.bytes(),
    }
}

/// The result of changes of a large collection.
pub(super) struct Changed {
    /// Bytes of replaced pages that a reader or a capture keeps.
    pub(crate) copied: usize,
    /// The record to take the place of the slot's, if the collection has become small or empty.
    pub(crate) shrunk: Option<Option<Record>>,
}

impl Changed {
    /// Sums up the changes of `large`, which belongs to `record`, and updates its standing.
    #[inline]
    pub(super) fn of(record: &Record, large: &mut Arc<Large>, counted: &mut Standing) -> Changed {
        *counted = standing(record.key(), large);
        let shrunk = Small::of_large(record.key(), large).ok();
        shrunk.iter().flatten().for_each(|small| small.continue_use(record));
        Changed {
            copied: if large.has_copied() { Arc::make_mut(large).take_copied() } else { 0 },
            shrunk,
        }
    }
}

/// Passes the events of the record `part` in the collection `found` to `see`.
#[inline]
pub(crate) fn events(found: &Record, part: PartKey<'_>, see: &mut dyn FnMut(EntryRef<'_>)) {
    let address = Address::of(part);
    match Slot::of(found) {
        // Without the lock, because `see` may read the collection too.
        Some(slot) => slot.get().events(&address, see),
        None => Small::of(found).rows(address.kind).events(&address, see),
    }
}

/// Measures `changes` of the collection `found`, by making them to a copy. Returns the bytes that
/// it gains for certain, and those that the structure of its trees gains beside them.
pub(crate) fn growth(found: Option<Record>, changes: &[Replacement<'_>]) -> (i64, i64) {
    let bytes = |it: Option<&Record>| it.map_or(0, |it| Standing::of_record(it).bytes as i64);
    let before = bytes(found.as_ref());
    let mut copy = OpenCollection::default();
    found.iter().for_each(|found| copy.open_clone(found));
    let rows: i64 = changes.iter().map(|change| try_out(&mut copy, change)).sum();
    let after = copy.close().replacement.flatten();
    let growth = bytes(after.as_ref()) - before;
    match after.as_ref().and_then(Slot::of) {
        None => (growth, 0),
        // The next step of a walk may find the rest dead too, and would not see the trees go.
        Some(_) if changes.iter().all(|it| it.new.is_empty()) => {
            (growth + TREES * growth.min(0) / (before - TREES).max(TREES), 0)
        }
        Some(_) => (rows.min(growth), (growth - rows).max(0)),
    }
}

/// Makes `change` to the collection in `copy`, which nobody else has. Returns about the bytes that
/// its rows gain.
fn try_out(copy: &mut OpenCollection, change: &Replacement<'_>) -> i64 {
    let part = PartKey::parse(change.key).expect("it belongs to the collection");
    let address = &Address::of(part);
    let size = |event: &EntryRef<'_>| Change::new(address, &[*event]).least_length() as i64;
    let mut rows = change.new.iter().map(size).sum();
    let mut takes = |event: EntryRef<'_>| {
        change.gone.contains(&event.dot).then(|| rows -= size(&event)).is_some()
    };
    let mut gone = Gone::Chosen(&mut takes);
    for new in change.new.iter().copied().map(Some).chain(change.new.is_empty().then_some(None)) {
        copy.edit(part, &mut gone, new, &mut Cleared::default());
        gone = Gone::These(&[]);
    }
    drop(gone);
    rows
}

/// A function that may take a page in place of its records.
pub(crate) type PageOffer<'o, 'f> = &'o mut (dyn FnMut(&OutgoingPage<'_>) -> PageChoice + 'f);

/// A snapshot of all events of a collection.
#[derive(Clone)]
pub(crate) struct Stored {
    /// `None` if the collection has no events.
    pub(super) record: Option<Record>,
    pub(super) large: Option<Arc<Large>>,
}

impl Stored {
    pub(crate) fn of(record: Option<&Record>) -> Stored {
        Stored { record: record.cloned(), large: record.and_then(Slot::of).map(Slot::get) }
    }

    pub(crate) fn record(&self) -> Option<&Record> {
        self.record.as_ref()
    }

    /// Passes the key of each record after `after` to `see`, with its events, until `see` breaks.
    /// The records of one member are passed together. Returns the last key, if `see` has broken.
    ///
    /// The order is the same whether the collection is small or large.
    pub(crate) fn walk(
        &self,
        parts: Parts,
        after: Option<PartKey<'_>>,
        see: impl FnMut(&[u8], &[Part<'_>]) -> ControlFlow<()>,
    ) -> Option<Box<[u8]>> {
        self.walk_leaves(parts, after, None, see)
    }

    /// Returns the pages of a small collection, unless one of its records has a sibling.
    pub(crate) fn entire_page(record: &Record) -> Option<OutgoingPage<'_>> {
        let pages = Slot::of(record).is_none().then(|| Small::of(record).regular_pages())??;
        let page = OutgoingPage { key: record.key(), pages, members_of_large: None };
        page.is_within_limits().then_some(page)
    }

    /// Does [`Stored::walk`], but first passes each leaf of a large collection to `offer`, if the
    /// leaf has all events in its range.
    pub(crate) fn walk_leaves(
        &self,
        parts: Parts,
        after: Option<PartKey<'_>>,
        mut offer: Option<PageOffer<'_, '_>>,
        mut see: impl FnMut(&[u8], &[Part<'_>]) -> ControlFlow<()>,
    ) -> Option<Box<[u8]>> {
        let record = self.record.as_ref()?;
        let after = after.map(Address::of);
        let mut all: Vec<Rows<'_>> = match &self.large {
            Some(large) => large.shelves().iter().map(Shelf::rows).collect(),
            None => Small::of(record).all().collect(),
        };
        all.retain(|rows| {
            let is_wanted = parts == Parts::All || rows.kind == Kind::Of(CollectionType::Counter);
            is_wanted && rows.len() > 0 && after.is_none_or(|after| after.kind <= rows.kind)
        });
        let mut kinds = all.chunk_by(|one, other| one.kind == other.kind);
        kinds.find_map(|shelves| {
            let kind = shelves[0].kind;
            let after = after.filter(|after| after.kind == kind);
            // The shown shelf is the first of its kind.
            let shown = self
                .large
                .as_ref()
                .and_then(|large| large.in_state(State::Shown).find(|shelf| shelf.kind == kind));
            let offer = shown.zip(offer.as_deref_mut());
            walk(record.key(), shelves, after.as_ref(), offer, &mut see)
        })
    }
}

/// Returns the leaf that begins at the first of `cursors`, which is that of the `shown` shelf, if
/// no other shelf has a member before the leaf's end.
fn next_leaf<'a>(
    key: &'a [u8],
    shown: &Shelf,
    cursors: &mut [Cursor<'a>],
) -> Option<OutgoingPage<'a>> {
    let (first, others) = cursors.split_first_mut()?;
    let leaf = first.leaf()?;
    let page = Page::of(shown.kind, leaf);
    let last = page.row(page.len() - 1);
    let is_alone = others.iter_mut().all(|it| it.member().is_none_or(|next| next.follows(&last)));
    let of = shown.members_of()?;
    let pages = PageBytes { anchor: *leaf.anchor(), of, lifetimes: &[], members: leaf.value() };
    let outgoing = OutgoingPage { key, pages, members_of_large: Some(shown.tree.len()) };
    (is_alone && outgoing.is_within_limits()).then_some(outgoing)
}

/// Does [`Stored::walk_leaves`] for the `shelves` of one kind, by merging them. `offer` comes with
/// the first shelf, if that is the shown one.
fn walk<'a>(
    key: &'a [u8],
    shelves: &[Rows<'a>],
    after: Option<&Address<'_>>,
    mut offer: Option<(&Shelf, PageOffer<'_, '_>)>,
    see: &mut impl FnMut(&[u8], &[Part<'_>]) -> ControlFlow<()>,
) -> Option<Box<[u8]>> {
    let mut cursors: Vec<_> = shelves
        .iter()
        .map(|rows| after.map_or_else(|| rows.at(0), |it| rows.from(it.spot)))
        .collect();
    for cursor in &mut cursors {
        if cursor.member().zip(after).is_some_and(|(it, after)| *it.name() == *after.spot.name) {
            cursor.advance();
        }
    }
    let mut events = Vec::new();
    let mut record = Vec::new();
    loop {
        if let Some((shown, offer)) = &mut offer
            && let Some(leaf) = next_leaf(key, shown, &mut cursors)
        {
            match offer(&leaf) {
                PageChoice::VisitRecords => {}
                PageChoice::Skip => {
                    cursors[0].skip_leaf();
                    continue;
                }
                PageChoice::SkipAndPause => {
                    let page = leaf.pages.members();
                    return Some(page.row(page.len() - 1).part(key).key().to_bytes().into());
                }
            }
        }
        let firsts = cursors.iter_mut().filter_map(|cursor| {
            cursor.member().map(|it| (if shelves.len() > 1 { it.order() } else { 0 }, it.name()))
        });
        let (_, name) = firsts.min()?;
        events.clear();
        for cursor in &mut cursors {
            let Some(member) = cursor.member().filter(|it| shelves.len() == 1 || it.name() == name)
            else {
                continue;
            };
            events.extend(member.rows().filter(|row| !row.is_derived()).map(|row| row.part(key)));
            cursor.advance();
        }
        events.sort_by(|one, other| {
            (one.role(), one.key().name).cmp(&(other.role(), other.key().name))
        });
        let mut is_enough = false;
        for siblings in events.chunk_by(|one, other| one.key() == other.key()) {
            siblings[0].key().encode(&mut record);
            is_enough |= see(&record, siblings).is_break();
        }
        if is_enough {
            return Some(record.into());
        }
    }
}
