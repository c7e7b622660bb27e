//! Small collections, each stored in the value of one [`Record`].
//!
//! Most keys are counters or hashes with a few fields. The segments and trees of a
//! [`LargeCollection`] would take ten times the memory of their data. So, like a listpack in Redis,
//! a small collection is one block:
//!
//! ```text
//! head (2 bytes) | page of the TTL record | page of the elements
//! ```
//!
//! Both pages count their dots and timestamps from the *anchor* in the record's header. Readers use
//! the pages directly. [`edit`] changes one row of a page, in place if nobody else has the record.
//! For example, `INCR c` overwrites the few bytes of the counter's only row. No edit changes the
//! anchor's timestamp, so it also says since when this node has the collection.
//!
//! Invariant: the elements have one type, were all written before the *deadline* (the collection's
//! expiry time), and fit into [`MAX_PAGE_BYTES`] ([`MAX_SET_PAGE_BYTES`] for a set). A change that
//! would break this returns [`NeedsLarge`], and the caller converts the collection.
//!
//! # Irregular collections
//!
//! A version is *irregular* if it has a sibling, is a tombstone, or is a counter shard that was
//! reset. In a page with such versions, the nth stored element is not the nth that readers see. The
//! same is true if the TTL record *hides* only some elements, because only those were written
//! before the key last expired.
//!
//! A collection of up to [`MAX_IRREGULAR`] elements stays small even then. If the hidden elements
//! come first, readers simply skip them. That is the case for a rate limiter, whose new counter
//! shard follows the expired one. In the other cases, each reader unpacks the collection into a
//! temporary [`LargeCollection`].

use super::large::{LargeCollection, RangeDeletes, SegmentState, is_element, keep};
use super::rows::{PageBytes, Rows};
use crate::page::{
    self, Anchor, OldElement, Page, PageKind, PagePlacement, RecordAddress, RecordChange, RowRef,
    elements_in, for_type,
};
use crate::record::{Record, Removal};
use std::iter;
use std::ops::Range;
use tombolo_core::{Entry, EntryRef, Millis};
use tombolo_data::LfuCounter;
use tombolo_data::encoding::{CollectionType, RecordRole, Subkey, TtlRecord};

/// Size limit of the elements' page, in bytes.
const MAX_PAGE_BYTES: usize = 2_048;

/// The higher limit for a set. A tree would add much to the memory of a few hundred integers, and
/// no lookup in a set has to scan all members.
const MAX_SET_PAGE_BYTES: usize = 8_192;

/// The approximate bytes that a row gains if its timestamp is far from the anchor.
const DISTANT_VERSION_BYTES: usize = 8;

/// Maximum number of elements in a small collection that readers may have to unpack, because it has
/// [irregular versions](irregular_versions), or because only some of its elements have expired. It
/// is also the maximum number of irregular versions.
pub(super) const MAX_IRREGULAR: usize = 15;

/// Length of the *head*, the bytes before the pages of a small collection. The first byte has the
/// type in bits 0 to 2, the number of [irregular versions](irregular_versions) in bits 3 to 6, and
/// [`HAS_VISIBLE`]. The second byte is the length of the TTL record's page.
const HEAD: usize = 2;

/// The bit of a small collection's first byte which says that readers see an element, at least
/// until the collection expires.
const HAS_VISIBLE: u8 = 0x80;

/// The types, in the order of the numbers by which a small collection's first byte names them.
pub(super) const TYPES: [CollectionType; 6] = {
    use CollectionType::{Counter, Hash, List, Set, SortedSet, Stream};
    [Counter, Hash, SortedSet, Set, List, Stream]
};

/// The error for a change after which the collection no longer qualifies as small.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NeedsLarge;

/// A borrowed, read-only view of a small collection.
#[derive(Clone, Copy)]
pub(super) struct SmallCollection<'a> {
    anchor: &'a Anchor,
    head: u8,
    ttl_records: &'a [u8],
    elements: &'a [u8],
}

impl<'a> SmallCollection<'a> {
    /// A collection without records.
    pub(super) const EMPTY: SmallCollection<'a> =
        SmallCollection { anchor: &Anchor::NONE, head: 0, ttl_records: &[], elements: &[] };

    /// The collection in `record`.
    #[inline(always)]
    pub(super) fn of(record: &'a Record) -> SmallCollection<'a> {
        let Some(([head, length], pages)) = record.value().split_first_chunk() else {
            return SmallCollection::EMPTY;
        };
        let (ttl_records, elements) = pages.split_at(usize::from(*length));
        SmallCollection { anchor: record.anchor(), head: *head, ttl_records, elements }
    }

    /// Returns true if the collection has no records.
    #[inline]
    pub(super) fn is_empty(self) -> bool {
        self.elements.is_empty() && self.ttl_records.is_empty()
    }

    /// The type of the elements, whether or not readers see them.
    #[inline]
    pub(super) fn element_type(self) -> Option<CollectionType> {
        TYPES.get(usize::from(self.head & 7)).copied().filter(|_| !self.elements.is_empty())
    }

    /// Returns the number of *irregular* versions: siblings, tombstones, and counter shards that
    /// were reset.
    #[inline]
    fn irregular(self) -> usize {
        usize::from(self.head >> 3 & 15)
    }

    /// Returns true if an element is visible, at least until the collection expires.
    #[inline]
    pub(super) fn has_visible(self) -> bool {
        self.head & HAS_VISIBLE != 0
    }

    /// Returns the type of the elements if the collection is *plain*: it has no TTL record, no
    /// expiring field and no sibling, tombstone or reset counter shard. Readers then see every row
    /// at any time.
    #[inline(always)]
    pub(super) fn plain_elements(self) -> Option<CollectionType> {
        let is_plain = self.ttl_records.is_empty() && self.irregular() == 0;
        self.element_type().filter(|_| is_plain && !page::may_expire(self.elements))
    }

    /// The rows of this kind.
    #[inline]
    pub(super) fn rows(self, kind: PageKind) -> Rows<'a> {
        Rows::in_page(kind, self.anchor, self.bytes(kind))
    }

    /// The rows of the elements, which are of the type `of`.
    #[inline]
    pub(super) fn rows_of(self, of: CollectionType) -> Rows<'a> {
        Rows::in_page(PageKind::Of(of), self.anchor, self.elements)
    }

    /// Returns the rows of the TTL record, and then those of the elements.
    pub(super) fn all(self) -> impl Iterator<Item = Rows<'a>> {
        iter::once(PageKind::TtlRecord)
            .chain(self.element_type().map(PageKind::Of))
            .map(move |it| self.rows(it))
    }

    #[inline(always)]
    fn bytes(self, kind: PageKind) -> &'a [u8] {
        match kind {
            PageKind::TtlRecord => self.ttl_records,
            PageKind::Of(of) if self.element_type() == Some(of) => self.elements,
            _ => &[],
        }
    }

    #[inline(always)]
    fn page(self, kind: PageKind) -> Page<'a> {
        Page::new(kind, self.anchor, self.bytes(kind))
    }

    /// The page of the elements.
    #[inline]
    pub(super) fn elements(self) -> Option<Page<'a>> {
        self.element_type().map(|of| self.page(PageKind::Of(of)))
    }

    /// Returns the pages of the TTL record and of the elements, if a sync can send them as they
    /// are. That needs at least one element, no sibling, and no tombstone or reset counter shard
    /// among the elements.
    pub(super) fn regular_pages(self) -> Option<PageBytes<'a>> {
        let SmallCollection { anchor, ttl_records, elements, .. } = self;
        let is_regular = self.irregular() == 0 && self.page(PageKind::TtlRecord).rows() <= 1;
        let of = self.element_type().filter(|_| is_regular)?;
        Some(PageBytes { anchor: *anchor, of, ttl_records, elements })
    }

    /// Returns the TTL record that applies: the greatest one if there are siblings.
    #[inline(always)]
    pub(super) fn ttl_record(self) -> Option<TtlRecord> {
        if self.ttl_records.is_empty() {
            None
        } else {
            ttl_record_in(self.anchor, self.ttl_records)
        }
    }

    /// Returns the number of elements at the start of the page that have expired at `now` according
    /// to `ttl_record`. Readers can simply skip these. Returns `None` if readers must unpack the
    /// collection instead, because an expired element follows a visible one, or because a version
    /// is [irregular](irregular_versions).
    #[inline(always)]
    pub(super) fn hidden_prefix(
        &self,
        ttl_record: Option<&TtlRecord>,
        now: Millis,
    ) -> Option<usize> {
        let len = elements_in(self.elements);
        let cutoff = ttl_record.map_or(Millis(0), |ttl_record| ttl_record.cutoff(now));
        match ttl_record {
            _ if self.irregular() > 0 => None,
            _ if cutoff.0 == 0 || len == 0 => Some(0),
            Some(ttl_record) if cutoff >= ttl_record.deadline => Some(len),
            // A small collection with this many elements is never partly expired, so the
            // `HAS_VISIBLE` bit tells whether all elements are visible or none.
            _ if len > MAX_IRREGULAR => Some(if self.has_visible() { 0 } else { len }),
            _ => self.prefix_before(cutoff),
        }
    }

    /// Counts the elements that were written before `cutoff`. Returns `None` unless they are the
    /// first ones, and no element has rows on both sides of the cutoff.
    #[inline(never)]
    fn prefix_before(&self, cutoff: Millis) -> Option<usize> {
        let mut hidden = 0;
        for (rank, element) in self.elements()?.elements().enumerate() {
            let is_hidden = element.written() < cutoff;
            let is_alike = element.rows().skip(1).all(|row| (row.written() < cutoff) == is_hidden);
            hidden += usize::from(is_hidden);
            (is_alike && (!is_hidden || hidden == rank + 1)).then_some(())?;
        }
        Some(hidden)
    }

    /// Returns the earliest and the latest write time among the rows of the elements.
    #[inline(never)]
    pub(super) fn written(self) -> Option<[Millis; 2]> {
        let mut times = [Millis(u64::MAX), Millis(0)];
        let mut note = |written: Millis| times = [times[0].min(written), times[1].max(written)];
        for_type(
            self.element_type()?,
            #[inline(always)]
            |of| {
                let page = Page::new(PageKind::Of(of), self.anchor, self.elements);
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

    /// The time of the first record that this node has stored in the collection, even if that
    /// record has been overwritten since. `None` if the collection is empty.
    pub(super) fn first_written(self) -> Option<Millis> {
        (!self.is_empty()).then(|| self.anchor.millis())
    }

    /// Converts the collection to the form of a large one.
    pub(super) fn to_large(self) -> LargeCollection {
        let regular_kind = self.element_type().filter(|_| self.irregular() == 0).map(PageKind::Of);
        let mut large = regular_kind
            .map(|it| LargeCollection::of_page(it, self.anchor, self.elements))
            .unwrap_or_default();
        let mut add = |row: RowRef<'_>| {
            let record = row.record(&[]);
            large.replace(
                record.key(),
                &mut Removal::These(&[]),
                &[record.entry()],
                &mut RangeDeletes::default(),
            );
        };
        for rows in self.all().filter(|rows| Some(rows.kind) != regular_kind) {
            self.page(rows.kind).all().for_each(&mut add);
        }
        large.inherit_age(self.first_written());
        large
    }

    /// Converts `large` back to a small collection, if its elements take at most half of
    /// [`MAX_PAGE_BYTES`] in one leaf. The margin keeps a collection from changing its form with
    /// every write. Returns `Ok(None)` if `large` has no records at all.
    #[inline]
    pub(super) fn of_large(
        key: &[u8],
        large: &LargeCollection,
    ) -> Result<Option<Record>, NeedsLarge> {
        // Every write to a large collection gets here, so the usual check, which finds the
        // collection still too large, is inlined.
        match large.segments().last() {
            Some(segment)
                if segment.kind != PageKind::TtlRecord && segment.tree.only_leaf().is_none() =>
            {
                Err(NeedsLarge)
            }
            _ => SmallCollection::of_few_leaves(key, large),
        }
    }

    #[inline(never)]
    fn of_few_leaves(key: &[u8], large: &LargeCollection) -> Result<Option<Record>, NeedsLarge> {
        let (ttl_records, others) = match large.segments() {
            [first, rest @ ..] if first.kind == PageKind::TtlRecord => (Some(first), rest),
            all => (None, all),
        };
        let segment = match others {
            [] => return SmallCollection::of_rows(key, large),
            [segment] => segment,
            _ => return Err(NeedsLarge),
        };
        let leaf = segment.tree.only_leaf().filter(|leaf| leaf.value().len() <= MAX_PAGE_BYTES / 2);
        let (leaf, of) = leaf.zip(segment.element_type()).ok_or(NeedsLarge)?;
        // The leaf can be copied only with its anchor, which must tell the collection's age. Rows
        // that count from an earlier anchor are longer.
        if large.first_written().is_some_and(|first| first < leaf.anchor().millis()) {
            let length = leaf.value().len() + segment.tree.len() * DISTANT_VERSION_BYTES;
            let fits = length <= MAX_PAGE_BYTES / 2;
            return if fits { SmallCollection::of_rows(key, large) } else { Err(NeedsLarge) };
        }
        let head = [of as u8 | HAS_VISIBLE, 0];
        let mut record = Some(Record::packed(key, *leaf.anchor(), &head, &[leaf.value()]));
        for stored in ttl_records.iter().flat_map(|segment| segment.rows().records(key)) {
            edit(&mut record, stored.key(), &mut Removal::These(&[]), Some(stored.entry()))?;
        }
        Ok(record)
    }

    /// Converts `large` back to a small collection if it has at most [`MAX_IRREGULAR`] elements,
    /// even if some have expired. Unlike the check of [`SmallCollection::of_large`], this is too
    /// slow to try after every write.
    pub(super) fn of_few_elements(key: &[u8], large: &LargeCollection) -> Option<Record> {
        let of_elements =
            large.segments().iter().filter(|segment| segment.kind != PageKind::TtlRecord);
        if of_elements.map(|segment| segment.rows().len()).sum::<usize>() > MAX_IRREGULAR {
            return None;
        }
        SmallCollection::of_rows(key, large).ok().flatten()
    }

    /// Converts `large` to a small collection by adding its rows one by one.
    fn of_rows(key: &[u8], large: &LargeCollection) -> Result<Option<Record>, NeedsLarge> {
        let mut record = None;
        // The first row may be the TTL record. The dots of the elements are closer to their leaf's.
        let of_elements = large.segments().iter().find(|it| it.element_type().is_some());
        let leaf = of_elements.and_then(|segment| segment.tree.only_leaf());
        let anchor_of_leaf = leaf.map(|leaf| *leaf.anchor());
        let elements =
            large.segments().iter().flat_map(|segment| segment.rows().all(|element| element));
        // Skip derived rows, which only show what readers see of siblings. The siblings themselves
        // are in another segment, and are added from there.
        for row in elements.flat_map(|element| element.rows()).filter(|row| !row.is_derived()) {
            let stored = row.record(key);
            let subkey = stored.key();
            let version = stored.entry();
            if record.is_some() {
                edit(&mut record, subkey, &mut Removal::These(&[]), Some(version))?;
            } else {
                let anchor = anchor_of_leaf.unwrap_or_else(|| Anchor::of(&version));
                let anchor = anchor.not_after(large.first_written());
                record = Some(create_at(anchor, subkey, &version)?);
            }
        }
        Ok(record)
    }

    /// Computes the [`HAS_VISIBLE`] bit after an edit, for a collection that has elements. Fails if
    /// the collection must become large: because an element is newer than the collection's expiry
    /// time, or because readers would have to unpack too many elements.
    #[inline(never)]
    fn check_visibility(&self, edited: &EditInfo) -> Result<bool, NeedsLarge> {
        let TtlRecord { deadline, floor, .. } = self.ttl_record().unwrap_or_default();
        let is_few = elements_in(self.elements) <= MAX_IRREGULAR;
        // Try to decide from the edit alone, without a pass over the page. The elements that the
        // edit has not touched are known to be older than the deadline that applied before the
        // edit.
        let (is_in_time, adds_visible) = match edited.change {
            EditedRecord::TtlRecord(old) => (old.deadline <= deadline && old.floor == floor, false),
            EditedRecord::Element(written) => {
                (written.is_none_or(|at| floor <= at && at < deadline), written.is_some())
            }
        };
        let hides_none = floor.0 == 0 || edited.had_many_visible;
        if self.irregular() == 0 && is_in_time && (hides_none || is_few && adds_visible) {
            return Ok(true);
        }
        let [oldest, newest] = self.written().expect("the collection has elements");
        match self.irregular() {
            // Elements that were written after the deadline form a new collection under the same
            // key. The key must then still count after the deadline, and only the statistics of a
            // large collection can express that (`has_late_elements`).
            _ if newest >= deadline => Err(NeedsLarge),
            0 if oldest >= floor => Ok(true),
            0 if newest < floor => Ok(false),
            _ if !is_few => Err(NeedsLarge),
            irregular => {
                Ok(irregular == 0
                    || self.to_large().in_state(SegmentState::Visible).next().is_some())
            }
        }
    }
}

/// Returns the greatest version in a page of TTL records, which must have rows.
#[inline(never)]
fn ttl_record_in(anchor: &Anchor, bytes: &[u8]) -> Option<TtlRecord> {
    let first = Page::new(PageKind::TtlRecord, anchor, bytes).row(0);
    if first.is_alone() { first.ttl_record() } else { greatest_ttl_record(first) }
}

#[cold]
fn greatest_ttl_record(first: RowRef<'_>) -> Option<TtlRecord> {
    first.rows().filter_map(|row| row.ttl_record()).max()
}

/// What [`SmallCollection::check_visibility`] must know about an edit.
struct EditInfo {
    change: EditedRecord,
    /// True if the collection had more than [`MAX_IRREGULAR`] elements, and one was visible. All
    /// were visible then, because a small collection with so many elements is never partly expired.
    had_many_visible: bool,
}

enum EditedRecord {
    /// The TTL record was edited. Contains the TTL record that applied before the edit.
    TtlRecord(TtlRecord),
    /// An element was edited. This is the write time of its new version, or `None` for a removal.
    Element(Option<Millis>),
}

/// Returns the size limit in bytes for a page of elements of the type `of`, or with `None` for the
/// page of the TTL record.
#[inline(always)]
fn limit(of: Option<CollectionType>) -> usize {
    of.map_or(u8::MAX.into(), |of| {
        if of == CollectionType::Set { MAX_SET_PAGE_BYTES } else { MAX_PAGE_BYTES }
    })
}

/// Returns the number of *irregular* versions among all `versions` of one record. These are the
/// versions that readers cannot take as they are: siblings, tombstones, and counter shards that
/// were reset. Versions of the TTL record never count.
#[inline(always)]
fn irregular_versions(role: RecordRole, versions: &[EntryRef<'_>]) -> usize {
    match versions {
        _ if role == RecordRole::Ttl => 0,
        [only] if is_element(role, only.value) => 0,
        _ => versions.len(),
    }
}

/// Removes the versions `gone` of the record `subkey`, and adds `new`, in the small collection in
/// `record`. `record` is `None` while the collection has no records.
///
/// The edit happens in place if `record` has no other reference, and its block is large enough.
///
/// # Errors
///
/// [`NeedsLarge`] if the collection must become large. `record` may or may not contain the change
/// then, and its [`HEAD`] bytes may be wrong. Either way, the caller converts the collection, and
/// repeats the change with the same `gone`.
pub(crate) fn edit(
    record: &mut Option<Record>,
    subkey: Subkey<'_>,
    gone: &mut Removal<'_>,
    new: Option<EntryRef<'_>>,
) -> Result<(), NeedsLarge> {
    match (&mut *record, new) {
        (Some(record), _) => _ = edit_record(record, subkey, gone, new.as_slice())?,
        (None, Some(new)) => *record = Some(create(subkey, &new)?),
        (None, None) => {}
    }
    record.take_if(|record| SmallCollection::of(record).is_empty());
    Ok(())
}

/// Like [`edit`], for a collection that already has a record. The record is kept even if it loses
/// all rows. `new` has at most one version. Returns true if the collection is
/// [plain](SmallCollection::plain_elements) both before and after the edit.
#[inline(never)]
pub(super) fn edit_record(
    record: &mut Record,
    subkey: Subkey<'_>,
    gone: &mut Removal<'_>,
    new: &[EntryRef<'_>],
) -> Result<bool, NeedsLarge> {
    let small = SmallCollection::of(record);
    let is_plain = |new: &EntryRef<'_>| {
        new.expires.is_none()
            && is_element(subkey.role, new.value)
            && may_be_small(subkey, Some(new))
    };
    let of = small.plain_elements();
    if of.is_none() || of != subkey.role.of() || !new.first().is_none_or(is_plain) {
        return edit_any(record, subkey, gone, new, None).map(|()| false);
    }
    // The fast path, for a collection without expiries, siblings or tombstones. The bytes before
    // the page do not change, unless an old version survives as a sibling.
    let placement = placement_of(HEAD..HEAD + small.elements.len(), of, true);
    let mut old_versions = OldVersions::default();
    old_versions.edit(record, &placement, subkey, gone, new)?;
    if !old_versions.kept.is_empty() {
        return edit_any(record, subkey, gone, new, Some(old_versions)).map(|()| false);
    }
    note_write(record);
    Ok(record.value().len() > HEAD)
}

/// The general case of [`edit_record`]. If the fast path has found siblings, it passes them in
/// `old_versions`, and this function continues that edit.
#[inline(never)]
fn edit_any(
    record: &mut Record,
    subkey: Subkey<'_>,
    gone: &mut Removal<'_>,
    new: &[EntryRef<'_>],
    old_versions: Option<OldVersions>,
) -> Result<(), NeedsLarge> {
    let small = SmallCollection::of(record);
    let of = subkey.role.of().or(small.element_type());
    if small.is_empty() {
        let Some(new) = new.first() else { return Ok(()) };
        // The running transaction has emptied the collection, and this edit may be its rollback. So
        // the collection keeps its age.
        let first_written = Some(record.anchor().millis()).filter(|time| *time > Millis(0));
        let mut created = create_at(Anchor::of(new).not_after(first_written), subkey, new)?;
        created.inherit_usage(record);
        *record = created;
        return Ok(());
    }
    if small.element_type().is_some_and(|it| Some(it) != of) || !may_be_small(subkey, new.first()) {
        return if new.is_empty() { Ok(()) } else { Err(NeedsLarge) };
    }
    let elements = small.elements.len();
    let ttl_records = small.ttl_records.len();
    let (change, placement) = match subkey.role.of() {
        None => (
            EditedRecord::TtlRecord(small.ttl_record().unwrap_or_default()),
            placement_of(HEAD..HEAD + ttl_records, None, elements == 0),
        ),
        of => (
            EditedRecord::Element(new.first().map(|new| new.original().timestamp.millis())),
            placement_of(HEAD + ttl_records..HEAD + ttl_records + elements, of, ttl_records == 0),
        ),
    };
    let edited = EditInfo {
        change,
        had_many_visible: small.has_visible() && elements_in(small.elements) > MAX_IRREGULAR,
    };
    let mut irregular = small.irregular();
    let mut old_versions = old_versions.unwrap_or_default();
    if old_versions.kept.is_empty() {
        old_versions.edit(record, &placement, subkey, gone, new)?;
    }
    // After an error, the caller repeats the change with `gone`. But `gone` may be a filter
    // function, which must not see a version twice. So replace `gone` by the list of versions that
    // it has kept.
    *gone = Removal::AllBut(old_versions.kept.iter().map(|version| version.dot).collect());
    irregular += match old_versions.kept.is_empty() {
        true => irregular_versions(subkey.role, new),
        false => write_siblings(record, &placement, subkey, &old_versions.kept, new)?,
    };
    irregular -= if subkey.role == RecordRole::Ttl { 0 } else { old_versions.irregular_versions() };
    let ttl_records = if subkey.role.of().is_some() {
        ttl_records
    } else {
        record.value().len() - HEAD - elements
    };
    let head = [
        of.map_or(0, |of| of as u8) | (irregular.min(MAX_IRREGULAR) as u8) << 3,
        ttl_records as u8,
    ];
    finish(record, head, &edited).and(if irregular > MAX_IRREGULAR {
        Err(NeedsLarge)
    } else {
        Ok(())
    })
}

/// Returns the location and the growth limits of a page of elements of the type `of`, or with
/// `None` for the page of the TTL record.
#[inline(always)]
fn placement_of(
    bytes: Range<usize>,
    of: Option<CollectionType>,
    owns_anchor: bool,
) -> PagePlacement {
    // Grow the block in steps that are proportional to its size. In a larger record, the unused
    // space then stays below 1/8 of the block, and is 1/32 on average.
    let step = 1 << ((bytes.end | 256).ilog2() - 4);
    PagePlacement { bytes, limit: limit(of), is_leaf: false, owns_anchor, step, step_at_ends: step }
}

/// What an edit has learned about the old versions of its record.
#[derive(Default)]
struct OldVersions {
    versions: usize,
    /// True if the last old version was a tombstone or a reset counter shard.
    is_irregular: bool,
    /// The old versions that the edit does not remove, and that become siblings.
    kept: Vec<Entry>,
}

impl OldVersions {
    /// Replaces all versions of the record `subkey` by `new`, if `gone` removes all old versions.
    /// Otherwise changes nothing, and collects the surviving versions in `kept`, so that the caller
    /// can write them together with `new`. After an error, `gone` has not been asked about any
    /// version.
    #[inline(always)]
    fn edit(
        &mut self,
        record: &mut Record,
        placement: &PagePlacement,
        subkey: Subkey<'_>,
        gone: &mut Removal<'_>,
        new: &[EntryRef<'_>],
    ) -> Result<(), NeedsLarge> {
        let address = &RecordAddress::of(subkey);
        let visit = &mut |old: OldElement<'_>| {
            match old {
                OldElement::Version(version) => self.note(subkey.role, gone, version),
                OldElement::Rows(element) => self.note_rows(subkey.role, gone, element, address),
            }
            self.kept.is_empty()
        };
        page::edit(record, placement, &RecordChange::new(address, new), Some(visit))
            .or(Err(NeedsLarge))
    }

    #[inline(always)]
    fn note(&mut self, role: RecordRole, gone: &mut Removal<'_>, version: &EntryRef<'_>) {
        self.versions += 1;
        self.is_irregular = !is_element(role, version.value);
        if !gone.removes(*version) {
            keep(&mut self.kept, version);
        }
    }

    #[inline(never)]
    fn note_rows(
        &mut self,
        role: RecordRole,
        gone: &mut Removal<'_>,
        element: &RowRef<'_>,
        of: &RecordAddress<'_>,
    ) {
        element.each_of(of, |row| row.with_entry(|version| self.note(role, gone, version)));
    }

    /// Returns the number of irregular versions that the element's record had, like
    /// [`irregular_versions`].
    fn irregular_versions(&self) -> usize {
        if self.versions == 1 { self.is_irregular.into() } else { self.versions }
    }
}

/// Returns false if no small collection can contain this record: it is a range tombstone, or is too
/// long.
#[inline(always)]
fn may_be_small(subkey: Subkey<'_>, new: Option<&EntryRef<'_>>) -> bool {
    let is_long =
        |new: &EntryRef<'_>| subkey.name.len() + new.value.map_or(0, <[u8]>::len) > MAX_PAGE_BYTES;
    subkey.role != RecordRole::RangeTombstone && !new.is_some_and(is_long)
}

/// Rewrites the record `subkey` with both the `kept` and the `new` versions. Returns the number of
/// [irregular versions](irregular_versions) that it has then.
#[cold]
fn write_siblings(
    record: &mut Record,
    placement: &PagePlacement,
    subkey: Subkey<'_>,
    kept: &[Entry],
    new: &[EntryRef<'_>],
) -> Result<usize, NeedsLarge> {
    let all: Vec<_> = kept.iter().map(Entry::as_ref).chain(new.iter().copied()).collect();
    let address = &RecordAddress::of(subkey);
    page::edit(record, placement, &RecordChange::new(address, &all), None).or(Err(NeedsLarge))?;
    Ok(irregular_versions(subkey.role, &all))
}

/// Creates a small collection whose only content is the version `new` of the record `subkey`.
#[inline]
pub(super) fn create(subkey: Subkey<'_>, new: &EntryRef<'_>) -> Result<Record, NeedsLarge> {
    create_at(Anchor::of(new), subkey, new)
}

/// Like [`create`], with an anchor of the caller's choice.
#[inline(never)]
fn create_at(anchor: Anchor, subkey: Subkey<'_>, new: &EntryRef<'_>) -> Result<Record, NeedsLarge> {
    if !may_be_small(subkey, Some(new)) {
        return Err(NeedsLarge);
    }
    let versions = std::slice::from_ref(new);
    RecordChange::new(&RecordAddress::of(subkey), versions).with_page(&anchor, |page| {
        let length: usize = page.iter().map(|piece| piece.len()).sum();
        let head = match subkey.role.of() {
            of if length > limit(of) => return Err(NeedsLarge),
            None => [0, length as u8],
            Some(of) if irregular_versions(subkey.role, versions) > 0 => [of as u8 | 1 << 3, 0],
            Some(of) => [of as u8 | HAS_VISIBLE, 0],
        };
        Ok(Record::packed(subkey.key, anchor, &head, page))
    })
}

/// Creates the small collection `key` from `pages`, which must have no sibling, tombstone or reset
/// counter shard.
pub(super) fn adopt(key: &[u8], pages: &PageBytes<'_>) -> Result<Record, NeedsLarge> {
    let PageBytes { anchor, of, ttl_records, elements } = *pages;
    if elements.len() > limit(Some(of)) {
        return Err(NeedsLarge);
    }
    let head = [of as u8, ttl_records.len() as u8];
    let mut record = Record::packed(key, anchor, &head, &[ttl_records, elements]);
    // Check the elements as if the TTL record had just been added to them.
    let edited =
        EditInfo { change: EditedRecord::TtlRecord(TtlRecord::default()), had_many_visible: false };
    finish(&mut record, head, &edited).map(|()| record)
}

/// Completes an edit: computes the [`HAS_VISIBLE`] bit, stores `head` before the pages, and raises
/// the LFU counter for eviction.
#[inline(always)]
fn finish(changed: &mut Record, mut head: [u8; HEAD], edited: &EditInfo) -> Result<(), NeedsLarge> {
    let value = changed.value();
    let (ttl_records, elements) = value[HEAD..].split_at(head[1].into());
    let small = SmallCollection { anchor: changed.anchor(), head: head[0], ttl_records, elements };
    let is_plain = elements.is_empty() || ttl_records.is_empty() && small.irregular() == 0;
    let has_visible =
        if is_plain { Ok(!elements.is_empty()) } else { small.check_visibility(edited) };
    if !matches!(has_visible, Ok(false)) {
        head[0] |= HAS_VISIBLE;
    }
    if head != value[..HEAD] {
        changed.value_mut(Record::LEAF_STEP)[..HEAD].copy_from_slice(&head);
    }
    note_write(changed);
    has_visible.map(drop)
}

/// Raises the LFU counter to at least one use. Eviction would otherwise prefer keys that are
/// written often but never read.
#[inline(always)]
pub(super) fn note_write(record: &Record) {
    record.change_usage(|usage| usage.max(LfuCounter::ONCE));
}

#[cfg(test)]
mod tests;
