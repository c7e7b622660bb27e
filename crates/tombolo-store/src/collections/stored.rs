//! Collections as the map stores them, and as the replication core reads them.
//!
//! Readers see a collection through its TTL record and range tombstones. The core must see every
//! version instead. For example, a sync has to send the fields of an expired hash, because the peer
//! may have extended the TTL. [`StoredCollection`] is a snapshot that walks all versions, and can
//! offer entire pages to a sync.
//!
//! The record of a small collection contains its pages. The record of a large collection contains a
//! [`LargeSlot`], whose content the writer takes out to edit it in place.
//!
//! [`CollectionStats`] is what the table's totals need to know about a collection. [`growth`]
//! predicts how its size would change, for the memory limit.
//!
//! A large collection consists of *segments*, trees of the elements that are visible, expired, and
//! so on (`large.rs`). A collection's *deadline* is its expiry time.

use super::large::{LargeCollection, RangeDeletes, Segment, SegmentState};
use super::open::OpenCollection;
use super::rows::{PageBytes, RowCursor, Rows};
use super::small::SmallCollection;
use super::transfer::OutgoingPage;
use crate::heap::Compaction;
use crate::page::{Page, PageKind, RecordAddress, RecordChange};
use crate::record::{Attachment, Indirect, Record, Removal};
use crate::timeouts::retry_with_backoff;
use parking_lot::RwLock;
use std::any::Any;
use std::ops::ControlFlow;
use std::sync::Arc;
use tombolo_core::{EntryRef, Millis, PageChoice, Replacement};
use tombolo_data::CollectionRecord;
use tombolo_data::encoding::{CollectionType, Subkey, TtlRecord};

/// Estimated bytes that a large collection takes beyond a small one with the same rows.
const LARGE_EXTRA_BYTES: i64 = 1_100;

const TAKEN_ONCE: &str = "the writer puts a collection back before it changes it in another way";

/// Selects the records of collections that a scan visits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordFilter {
    /// All records.
    All,
    /// Only the shards of counters, of which a key has few.
    Counters,
}

/// The facts about a collection from which the table maintains its counts of keys and bytes, and
/// its index of expiry times.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CollectionStats {
    /// True if an element is visible, at least until the collection expires.
    pub(super) has_visible: bool,
    /// True if an element may have been written after the collection's expiry time, `deadline`.
    /// Such an element does not expire with the others, so the key still exists after that time.
    pub(super) has_late_elements: bool,
    pub(super) deadline: Option<Millis>,
    pub(crate) bytes: usize,
}

impl CollectionStats {
    pub(crate) fn of_record(record: &Record) -> CollectionStats {
        LargeSlot::of(record)
            .map_or_else(|| CollectionStats::of_small(record), |slot| slot.0.read().counted)
    }

    /// Computes the statistics of a small collection.
    #[inline]
    fn of_small(record: &Record) -> CollectionStats {
        CollectionStats::with_ttl_record(record, SmallCollection::of(record).ttl_record())
    }

    /// Computes the statistics of a small collection whose TTL record is already parsed.
    #[inline]
    pub(super) fn with_ttl_record(
        record: &Record,
        ttl_record: Option<TtlRecord>,
    ) -> CollectionStats {
        let deadline = ttl_record.and_then(TtlRecord::expires);
        let bytes = record.collection_length();
        CollectionStats {
            has_visible: SmallCollection::of(record).has_visible(),
            has_late_elements: false,
            deadline,
            bytes,
        }
    }
}

/// The mutable cell through which a key entry owns a large collection. The lock is taken only
/// briefly, to clone or exchange the pointer, to apply the collection's expiry, or for a step of a
/// heap compaction.
pub(crate) struct LargeSlot(RwLock<SlotContent>);

#[derive(Clone)]
struct SlotContent {
    /// `None` while the writer has [taken](LargeSlot::take) the collection.
    large: Option<Arc<LargeCollection>>,
    /// The statistics as of the last commit, which the table's counts of keys and bytes include.
    /// They stay the same when a reader applies the collection's expiry.
    counted: CollectionStats,
}

impl LargeSlot {
    /// Returns the slot in a collection's record, or `None` if the collection is small.
    #[inline]
    pub(crate) fn of(record: &Record) -> Option<&LargeSlot> {
        let Indirect::Attached(attached) = record.as_indirect()? else { return None };
        (&**attached as &dyn Any).downcast_ref()
    }

    /// Returns a record with a new slot that contains a clone of the collection in `old`, converted
    /// to the large form if it is small. Edits of the clone do not affect `old`.
    pub(crate) fn copy(key: &[u8], old: Option<&Record>) -> Record {
        let content =
            old.and_then(LargeSlot::of).map(|slot| slot.0.read().clone()).unwrap_or_else(|| {
                let large = old.map_or(SmallCollection::EMPTY, SmallCollection::of).to_large();
                SlotContent { counted: stats_of_large(key, &large), large: Some(Arc::new(large)) }
            });
        let mut record = Record::indirect_collection(
            key,
            Indirect::Attached(Arc::new(LargeSlot(RwLock::new(content)))),
        );
        old.inspect(|old| record.inherit_usage(old));
        record
    }

    /// Returns a snapshot of the collection, and waits while the writer has taken it.
    #[inline]
    pub(super) fn get(&self) -> Arc<LargeCollection> {
        retry_with_backoff(|| self.0.read().large.clone())
    }

    /// Like [`LargeSlot::get`], but the elements that have expired with the collection at `now` are
    /// hidden in the snapshot.
    #[inline]
    pub(super) fn at(&self, now: Millis) -> Arc<LargeCollection> {
        Some(self.get()).filter(|large| large.is_settled(now)).unwrap_or_else(|| {
            // Different elements count as expired than at the last read. Update the shared
            // collection, so that later readers need not repeat the work.
            retry_with_backoff(|| {
                let mut content = self.0.write();
                let large = content.large.as_mut()?;
                Arc::make_mut(large).settle(now);
                Some(Arc::clone(large))
            })
        })
    }

    /// Takes the collection out, to edit it in place. Readers wait until [`LargeSlot::put_back`].
    #[inline]
    pub(super) fn take(&self) -> (Arc<LargeCollection>, CollectionStats) {
        let mut content = self.0.write();
        (content.large.take().expect(TAKEN_ONCE), content.counted)
    }

    /// Returns the collection to its slot, so that readers continue. `counted` are the statistics
    /// that the table's counts of keys and bytes now include.
    #[inline]
    pub(super) fn put_back(&self, large: Arc<LargeCollection>, counted: CollectionStats) {
        *self.0.write() = SlotContent { large: Some(large), counted };
    }

    /// Returns true if a range tombstone has removed `version` of the record `subkey`.
    pub(crate) fn is_cleared(&self, subkey: Subkey<'_>, version: &EntryRef<'_>) -> bool {
        self.get().is_cleared(subkey, version)
    }

    /// Does one step of [`Tree::compact`](super::tree::Tree::compact) for the collection's trees.
    /// The first argument is the index of a tree, and a rank in that tree. Returns that argument
    /// for the next step, or `None` at the end.
    pub(crate) fn compact(
        &self,
        (tree, rank): (usize, usize),
        compaction: &mut Compaction,
    ) -> Option<(usize, usize)> {
        let mut content = self.0.write();
        let large = content.large.as_mut().expect(TAKEN_ONCE);
        let next = Arc::make_mut(large).trees_mut().nth(tree)?.compact(rank, compaction);
        Some(next.map_or((tree + 1, 0), |rank| (tree, rank)))
    }
}

impl Attachment for LargeSlot {
    fn bytes(&self) -> usize {
        self.0.read().counted.bytes
    }
}

#[inline]
pub(super) fn stats_of_large(key: &[u8], large: &LargeCollection) -> CollectionStats {
    let deadline = large.ttl_record().and_then(TtlRecord::expires);
    CollectionStats {
        has_visible: large.in_state(SegmentState::Visible).next().is_some(),
        has_late_elements: deadline.is_some_and(|deadline| large.newest() >= deadline),
        deadline,
        bytes: key.len() + large.bytes(),
    }
}

/// The result of changes of a large collection.
pub(super) struct LargeEditResult {
    /// The bytes of old pages that the edits have copied, and that readers or snapshots keep
    /// allocated.
    pub(crate) copied: usize,
    /// `Some` if the collection is no longer large: the record of the small collection, or
    /// `Some(None)` if no record is left.
    pub(crate) shrunk: Option<Option<Record>>,
}

impl LargeEditResult {
    /// Evaluates the edits of `large`, which belongs to `record`, and stores its new statistics in
    /// `counted`.
    #[inline]
    pub(super) fn of(
        record: &Record,
        large: &mut Arc<LargeCollection>,
        counted: &mut CollectionStats,
    ) -> LargeEditResult {
        *counted = stats_of_large(record.key(), large);
        let mut shrunk = SmallCollection::of_large(record.key(), large).ok();
        shrunk.iter_mut().flatten().for_each(|small| small.inherit_usage(record));
        LargeEditResult {
            copied: if large.has_copied() { Arc::make_mut(large).take_copied() } else { 0 },
            shrunk,
        }
    }
}

/// Passes the versions of the record `subkey` in the collection `found` to `visit`.
#[inline]
pub(crate) fn versions(found: &Record, subkey: Subkey<'_>, visit: &mut dyn FnMut(EntryRef<'_>)) {
    let address = RecordAddress::of(subkey);
    match LargeSlot::of(found) {
        // Read from a snapshot and not under the slot's lock, because `visit` may read the
        // collection too.
        Some(slot) => slot.get().versions(&address, visit),
        None => SmallCollection::of(found).rows(address.kind).versions(&address, visit),
    }
}

/// Predicts how many bytes the collection `found` would grow by `changes`, by applying them to a
/// clone. Returns two numbers. The first is the growth that is certain, which in a large collection
/// is that of the rows themselves. The second is the further growth of its trees, for example by
/// new leaves. A negative number means that memory is freed.
pub(crate) fn growth(found: Option<Record>, changes: &[Replacement<'_>]) -> (i64, i64) {
    let bytes =
        |it: Option<&Record>| it.map_or(0, |it| CollectionStats::of_record(it).bytes as i64);
    let before = bytes(found.as_ref());
    let mut copy = OpenCollection::default();
    found.iter().for_each(|found| copy.open_clone(found));
    let rows: i64 = changes.iter().map(|change| apply_to_copy(&mut copy, change)).sum();
    let after = copy.close().replacement.flatten();
    let growth = bytes(after.as_ref()) - before;
    match after.as_ref().and_then(LargeSlot::of) {
        None => (growth, 0),
        // The changes only remove records, so count a proportional share of the trees' fixed
        // overhead as freed. A large collection is removed in several steps, which are estimated
        // separately. Without this share, no step would account for the overhead.
        Some(_) if changes.iter().all(|it| it.new.is_empty()) => (
            growth
                + LARGE_EXTRA_BYTES * growth.min(0)
                    / (before - LARGE_EXTRA_BYTES).max(LARGE_EXTRA_BYTES),
            0,
        ),
        Some(_) => (rows.min(growth), (growth - rows).max(0)),
    }
}

/// Applies `change` to the private `copy`. Returns an estimate of the bytes that its rows gain.
fn apply_to_copy(copy: &mut OpenCollection, change: &Replacement<'_>) -> i64 {
    let subkey = Subkey::parse(change.key).expect("it belongs to the collection");
    let address = &RecordAddress::of(subkey);
    let size = |version: &EntryRef<'_>| RecordChange::new(address, &[*version]).min_length() as i64;
    let mut rows = change.new.iter().map(size).sum();
    let mut removes = |version: EntryRef<'_>| {
        change.gone.contains(&version.dot).then(|| rows -= size(&version)).is_some()
    };
    let mut gone = Removal::Chosen(&mut removes);
    for new in change.new.iter().copied().map(Some).chain(change.new.is_empty().then_some(None)) {
        copy.edit(subkey, &mut gone, new, &mut RangeDeletes::default());
        gone = Removal::These(&[]);
    }
    drop(gone);
    rows
}

/// A callback that gets each page of a walk. Its result says whether the walk must still visit the
/// page's records one by one.
pub(crate) type PageOffer<'o, 'f> = &'o mut (dyn FnMut(&OutgoingPage<'_>) -> PageChoice + 'f);

/// A snapshot of all versions of a collection, including those that readers do not see.
#[derive(Clone)]
pub(crate) struct StoredCollection {
    /// `None` if the collection has no versions.
    pub(super) record: Option<Record>,
    pub(super) large: Option<Arc<LargeCollection>>,
}

impl StoredCollection {
    pub(crate) fn of(record: Option<&Record>) -> StoredCollection {
        StoredCollection {
            record: record.cloned(),
            large: record.and_then(LargeSlot::of).map(LargeSlot::get),
        }
    }

    pub(crate) fn record(&self) -> Option<&Record> {
        self.record.as_ref()
    }

    /// Passes the encoded key and the versions of each record that follows `after` to `visit`. If
    /// `visit` breaks, the walk finishes the current element, and returns the key of its last
    /// record. Returns `None` at the end.
    ///
    /// The order is the same for a small and a large collection, so a walk can continue after the
    /// collection has changed its form.
    pub(crate) fn walk(
        &self,
        parts: RecordFilter,
        after: Option<Subkey<'_>>,
        visit: impl FnMut(&[u8], &[CollectionRecord<'_>]) -> ControlFlow<()>,
    ) -> Option<Box<[u8]>> {
        self.walk_leaves(parts, after, None, visit)
    }

    /// Returns the collection as one page for a sync, if it is small, has no sibling, tombstone or
    /// reset counter shard, and is within the size limits of the protocol.
    pub(crate) fn entire_page(record: &Record) -> Option<OutgoingPage<'_>> {
        let pages = LargeSlot::of(record)
            .is_none()
            .then(|| SmallCollection::of(record).regular_pages())??;
        let page = OutgoingPage { key: record.key(), pages, elements_of_large: None };
        page.is_within_limits().then_some(page)
    }

    /// Like [`StoredCollection::walk`], but first passes each leaf of visible elements in a large
    /// collection to `offer`, which may take the leaf as an entire page. A leaf is not offered if a
    /// version that readers do not see, such as a tombstone, sorts among its elements.
    pub(crate) fn walk_leaves(
        &self,
        parts: RecordFilter,
        after: Option<Subkey<'_>>,
        mut offer: Option<PageOffer<'_, '_>>,
        mut visit: impl FnMut(&[u8], &[CollectionRecord<'_>]) -> ControlFlow<()>,
    ) -> Option<Box<[u8]>> {
        let record = self.record.as_ref()?;
        let after = after.map(RecordAddress::of);
        let mut all: Vec<Rows<'_>> = match &self.large {
            Some(large) => large.segments().iter().map(Segment::rows).collect(),
            None => SmallCollection::of(record).all().collect(),
        };
        all.retain(|rows| {
            let is_wanted =
                parts == RecordFilter::All || rows.kind == PageKind::Of(CollectionType::Counter);
            is_wanted && rows.len() > 0 && after.is_none_or(|after| after.kind <= rows.kind)
        });
        let mut kinds = all.chunk_by(|one, other| one.kind == other.kind);
        kinds.find_map(|segments| {
            let kind = segments[0].kind;
            let after = after.filter(|after| after.kind == kind);
            // `Visible` sorts first among the states, so the visible segment is the first of its
            // kind.
            let shown = self.large.as_ref().and_then(|large| {
                large.in_state(SegmentState::Visible).find(|segment| segment.kind == kind)
            });
            let offer = shown.zip(offer.as_deref_mut());
            walk(record.key(), segments, after.as_ref(), offer, &mut visit)
        })
    }
}

/// Returns the next leaf of `shown`, the tree of visible elements, if the walk can send that leaf
/// as a page. `cursors` has the walk's position in each tree, and `shown` comes first. Its cursor
/// must be at the beginning of the leaf, and no other tree may have an element left that sorts
/// before the leaf's end.
fn next_leaf<'a>(
    key: &'a [u8],
    shown: &Segment,
    cursors: &mut [RowCursor<'a>],
) -> Option<OutgoingPage<'a>> {
    let (first, others) = cursors.split_first_mut()?;
    let leaf = first.leaf()?;
    let page = Page::of(shown.kind, leaf);
    let last = page.row(page.len() - 1);
    let is_alone = others.iter_mut().all(|it| it.element().is_none_or(|next| next.follows(&last)));
    let of = shown.element_type()?;
    let pages = PageBytes { anchor: *leaf.anchor(), of, ttl_records: &[], elements: leaf.value() };
    let outgoing = OutgoingPage { key, pages, elements_of_large: Some(shown.tree.len()) };
    (is_alone && outgoing.is_within_limits()).then_some(outgoing)
}

/// Walks the `segments`, the trees with rows of one kind, for [`StoredCollection::walk_leaves`], by
/// merging them in sort order. `offer` is given only if the first segment has the visible elements,
/// and then contains that segment and the callback.
fn walk<'a>(
    key: &'a [u8],
    segments: &[Rows<'a>],
    after: Option<&RecordAddress<'_>>,
    mut offer: Option<(&Segment, PageOffer<'_, '_>)>,
    visit: &mut impl FnMut(&[u8], &[CollectionRecord<'_>]) -> ControlFlow<()>,
) -> Option<Box<[u8]>> {
    let mut cursors: Vec<_> = segments
        .iter()
        .map(|rows| after.map_or_else(|| rows.at(0), |it| rows.from(it.sort_key)))
        .collect();
    for cursor in &mut cursors {
        if cursor.element().zip(after).is_some_and(|(it, after)| *it.name() == *after.sort_key.name)
        {
            cursor.advance();
        }
    }
    let mut versions = Vec::new();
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
                    let page = leaf.pages.elements();
                    return Some(page.row(page.len() - 1).record(key).key().to_bytes().into());
                }
            }
        }
        let firsts = cursors.iter_mut().filter_map(|cursor| {
            cursor.element().map(|it| (if segments.len() > 1 { it.order() } else { 0 }, it.name()))
        });
        let (_, name) = firsts.min()?;
        versions.clear();
        for cursor in &mut cursors {
            let Some(element) =
                cursor.element().filter(|it| segments.len() == 1 || it.name() == name)
            else {
                continue;
            };
            versions
                .extend(element.rows().filter(|row| !row.is_derived()).map(|row| row.record(key)));
            cursor.advance();
        }
        versions.sort_by(|one, other| {
            (one.role(), one.key().name).cmp(&(other.role(), other.key().name))
        });
        let mut is_enough = false;
        for siblings in versions.chunk_by(|one, other| one.key() == other.key()) {
            siblings[0].key().encode(&mut record);
            is_enough |= visit(&record, siblings).is_break();
        }
        if is_enough {
            return Some(record.into());
        }
    }
}
