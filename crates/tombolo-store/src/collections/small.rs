//! Small collections, each in the value of one record.
//!
//! Most keys are counters or hashes with a few fields, for which the shelves and trees of a
//! [`LargeCollection`] would take ten times the memory of the data. The record of such a key has
//! two bytes of head, the page of the TTL record, and the page of the members. Both pages have the
//! record's version as their anchor.
//!
//! Readers use the pages where they lie. [`edit`] changes one row of a page, in place if nobody
//! else has the record. For example, `INCR c` overwrites the few bytes of the counter's only row.
//!
//! Invariant: the members have one type, were all written before the deadline, and fit into
//! [`MAX_PAGE_BYTES`] bytes. A change that would break this returns [`NeedsLarge`], and the
//! collection becomes large.
//!
//! A collection of up to [`MAX_IRREGULAR`] members also stays small if some of them are siblings,
//! tombstones, or left from an expired collection. Readers skip expired rows at the start of the
//! page. That is the case of a rate limiter, whose new counter shard follows the old one. In the
//! other cases each reader unpacks the collection into a [`LargeCollection`].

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
use tombolo_data::UsageLevel;
use tombolo_data::encoding::{CollectionType, TtlRecord, PartKey, RecordRole};

/// Size limit of the members' page, in bytes.
const MAX_PAGE_BYTES: usize = 2_048;

/// The same for a set. A tree would add much to the memory of some hundred integers, and no
/// lookup in a set passes over all members.
const MAX_SET_PAGE_BYTES: usize = 8_192;

/// Number of members up to which a collection stays small although readers must unpack it, because
/// some events are odd or hidden. It also limits the odd events. An event is odd if it has a
/// sibling, or [is no member](is_member).
const MAX_IRREGULAR: usize = 15;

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
pub(crate) struct NeedsLarge;

/// A view of a small collection.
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

    /// The type of the members, whether or not readers see them.
    #[inline]
    pub(super) fn element_type(self) -> Option<CollectionType> {
        TYPES.get(usize::from(self.head & 7)).copied().filter(|_| !self.elements.is_empty())
    }

    /// Number of odd events.
    #[inline]
    fn irregular(self) -> usize {
        usize::from(self.head >> 3 & 15)
    }

    /// Returns true if readers see a member, until the deadline.
    #[inline]
    pub(super) fn shows(self) -> bool {
        self.head & SHOWS != 0
    }

    /// Returns the type of the members if readers see all of them at any time, as they lie.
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

    /// The rows of the members, which are of the type `of`.
    #[inline]
    pub(super) fn rows_of(self, of: CollectionType) -> Rows<'a> {
        Rows::in_page(PageKind::Of(of), self.anchor, self.elements)
    }

    /// The rows of the lifetime, and those of the members.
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

    /// The page of the members.
    #[inline]
    pub(super) fn elements(self) -> Option<Page<'a>> {
        self.element_type().map(|of| self.page(PageKind::Of(of)))
    }

    /// Returns both pages, if there are members, and no record has a sibling.
    pub(super) fn regular_pages(self) -> Option<PageBytes<'a>> {
        let SmallCollection { anchor, ttl_records, elements, .. } = self;
        let is_regular = self.irregular() == 0 && self.page(PageKind::TtlRecord).rows() <= 1;
        let of = self.element_type().filter(|_| is_regular)?;
        Some(PageBytes { anchor: *anchor, of, ttl_records, elements })
    }

    /// The lifetime that counts.
    #[inline(always)]
    pub(super) fn ttl_record(self) -> Option<TtlRecord> {
        if self.ttl_records.is_empty() {
            None
        } else {
            ttl_record_in(self.anchor, self.ttl_records)
        }
    }

    /// Returns the number of members that `ttl_record` hides at `now`. `None` unless they are the
    /// first ones, and no event is odd: readers must then unpack the collection.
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
            // The floor hides all of so many members, or none.
            _ if len > MAX_IRREGULAR => Some(if self.shows() { 0 } else { len }),
            _ => self.prefix_before(cutoff),
        }
    }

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

    /// Returns the earliest and the latest time at which the value of a member's row was made.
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

    /// Returns the same collection on shelves.
    pub(super) fn to_large(self) -> LargeCollection {
        let regular_kind = self.element_type().filter(|_| self.irregular() == 0).map(PageKind::Of);
        let mut large = regular_kind
            .map(|it| LargeCollection::of_page(it, self.anchor, self.elements))
            .unwrap_or_default();
        let mut add = |row: RowRef<'_>| {
            let part = row.part(&[]);
            large.replace(
                part.key(),
                &mut Removal::These(&[]),
                &[part.entry()],
                &mut RangeDeletes::default(),
            );
        };
        for rows in self.all().filter(|rows| Some(rows.kind) != regular_kind) {
            self.page(rows.kind).all().for_each(&mut add);
        }
        large
    }

    /// Returns the record of `large`, if that has shrunk to half of what a small collection holds.
    /// `None` if it has no records.
    #[inline]
    pub(super) fn of_large(
        key: &[u8],
        large: &LargeCollection,
    ) -> Result<Option<Record>, NeedsLarge> {
        // Every write to a large collection asks.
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
        let mut record = match others {
            [] => None,
            [segment] => {
                let leaf = segment
                    .tree
                    .only_leaf()
                    .filter(|leaf| leaf.value().len() <= MAX_PAGE_BYTES / 2);
                let (leaf, of) = leaf.zip(segment.element_type()).ok_or(NeedsLarge)?;
                Some(Record::packed(key, *leaf.anchor(), &[of as u8 | SHOWS, 0], &[leaf.value()]))
            }
            _ => return Err(NeedsLarge),
        };
        for part in ttl_records.iter().flat_map(|segment| segment.rows().parts(key)) {
            edit(&mut record, part.key(), &mut Removal::These(&[]), Some(part.entry()))?;
        }
        Ok(record)
    }

    /// Returns the record of `large` if that has [`MAX_IRREGULAR`] members, even if some of them
    /// are hidden. Unlike [`SmallCollection::of_large`], this adds the rows one by one, which is
    /// too slow for each write.
    pub(super) fn of_few_elements(key: &[u8], large: &LargeCollection) -> Option<Record> {
        let of_elements =
            large.segments().iter().filter(|segment| segment.kind != PageKind::TtlRecord);
        if of_elements.map(|segment| segment.rows().len()).sum::<usize>() > MAX_IRREGULAR {
            return None;
        }
        let mut record = None;
        let elements =
            large.segments().iter().flat_map(|segment| segment.rows().all(|element| element));
        // A derived row only repeats siblings, which are on another shelf.
        for row in elements.flat_map(|element| element.rows()).filter(|row| !row.is_derived()) {
            let part = row.part(key);
            edit(&mut record, part.key(), &mut Removal::These(&[]), Some(part.entry())).ok()?;
        }
        record
    }

    /// Returns true if readers see a member until the deadline, after a change of a collection that
    /// has members. Fails if each reader would have to sort many members out.
    #[inline(never)]
    fn check_visibility(&self, edited: &EditInfo) -> Result<bool, NeedsLarge> {
        let TtlRecord { deadline, floor, .. } = self.ttl_record().unwrap_or_default();
        let is_few = elements_in(self.elements) <= MAX_IRREGULAR;
        // The invariant covers the members that the change has not touched.
        let (is_in_time, shows_one) = match edited.change {
            EditedRecord::TtlRecord(old) => (old.deadline <= deadline && old.floor == floor, false),
            EditedRecord::Element(written) => {
                (written.is_none_or(|at| floor <= at && at < deadline), written.is_some())
            }
        };
        let hides_none = floor.0 == 0 || edited.showed_many;
        if self.irregular() == 0 && is_in_time && (hides_none || is_few && shows_one) {
            return Ok(true);
        }
        let [oldest, newest] = self.written().expect("the collection has members");
        match self.irregular() {
            // Members from after the deadline are a new collection, which must count as a key.
            _ if newest >= deadline => Err(NeedsLarge),
            0 if oldest >= floor => Ok(true),
            0 if newest < floor => Ok(false),
            _ if !is_few => Err(NeedsLarge),
            irregular => {
                Ok(irregular == 0 || self.to_large().in_state(SegmentState::Shown).next().is_some())
            }
        }
    }
}

/// Returns the greatest lifetime in a page of TTL records, which must have rows.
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
    /// True if readers saw more than [`MAX_IRREGULAR`] members before, so that none was hidden.
    showed_many: bool,
}

enum EditedRecord {
    /// The TTL record has changed. This lifetime counted before.
    TtlRecord(TtlRecord),
    /// A member has changed. It has gained a value from this time, if any.
    Element(Option<Millis>),
}

/// Returns the length that the page of members of this type, or else that of lifetimes, may have.
#[inline(always)]
fn limit(of: Option<CollectionType>) -> usize {
    of.map_or(u8::MAX.into(), |of| {
        if of == CollectionType::Set { MAX_SET_PAGE_BYTES } else { MAX_PAGE_BYTES }
    })
}

/// Returns the number of odd events among the `versions` of a record.
#[inline(always)]
fn irregular_versions(role: RecordRole, versions: &[EntryRef<'_>]) -> usize {
    match versions {
        _ if role == RecordRole::Ttl => 0,
        [only] if is_element(role, only.value) => 0,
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
    gone: &mut Removal<'_>,
    new: Option<EntryRef<'_>>,
) -> Result<(), NeedsLarge> {
    match (&mut *record, new) {
        (Some(record), _) => _ = edit_record(record, part, gone, new.as_slice())?,
        (None, Some(new)) => *record = Some(create(part, &new)?),
        (None, None) => {}
    }
    record.take_if(|record| SmallCollection::of(record).is_empty());
    Ok(())
}

/// Does [`edit`] for a collection that has a record, and leaves that even without rows. `new` has
/// one version at most. Returns true if the members are [plain](Small::plain_members) before and
/// after.
#[inline(never)]
pub(super) fn edit_record(
    record: &mut Record,
    part: PartKey<'_>,
    gone: &mut Removal<'_>,
    new: &[EntryRef<'_>],
) -> Result<bool, NeedsLarge> {
    let small = SmallCollection::of(record);
    let is_plain = |new: &EntryRef<'_>| {
        new.expires.is_none() && is_element(part.role, new.value) && may_be_small(part, Some(new))
    };
    let of = small.plain_elements();
    if of.is_none() || of != part.role.of() || !new.first().is_none_or(is_plain) {
        return edit_any(record, part, gone, new, None).map(|()| false);
    }
    // The head stays as it is, unless the record turns out to keep a sibling.
    let placement = placement_of(HEAD..HEAD + small.elements.len(), of, true);
    let mut old_versions = OldVersions::default();
    old_versions.edit(record, &placement, part, gone, new)?;
    if !old_versions.kept.is_empty() {
        return edit_any(record, part, gone, new, Some(old_versions)).map(|()| false);
    }
    note_write(record);
    Ok(record.value().len() > HEAD)
}

/// Does [`edit_record`] for any collection. With `old_versions`, it continues an edit that met
/// siblings.
#[inline(never)]
fn edit_any(
    record: &mut Record,
    part: PartKey<'_>,
    gone: &mut Removal<'_>,
    new: &[EntryRef<'_>],
    old_versions: Option<OldVersions>,
) -> Result<(), NeedsLarge> {
    let small = SmallCollection::of(record);
    let of = part.role.of().or(small.element_type());
    if small.is_empty() {
        let Some(new) = new.first() else { return Ok(()) };
        let created = create(part, new)?;
        created.inherit_usage(record);
        *record = created;
        return Ok(());
    }
    if small.element_type().is_some_and(|it| Some(it) != of) || !may_be_small(part, new.first()) {
        return if new.is_empty() { Ok(()) } else { Err(NeedsLarge) };
    }
    let elements = small.elements.len();
    let ttl_records = small.ttl_records.len();
    let (change, placement) = match part.role.of() {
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
        showed_many: small.shows() && elements_in(small.elements) > MAX_IRREGULAR,
    };
    let mut irregular = small.irregular();
    let mut old_versions = old_versions.unwrap_or_default();
    if old_versions.kept.is_empty() {
        old_versions.edit(record, &placement, part, gone, new)?;
    }
    // The caller repeats the change after an error. A function must not get a version twice.
    *gone = Removal::AllBut(old_versions.kept.iter().map(|version| version.dot).collect());
    irregular += match old_versions.kept.is_empty() {
        true => irregular_versions(part.role, new),
        false => write_siblings(record, &placement, part, &old_versions.kept, new)?,
    };
    irregular -= if part.role == RecordRole::Ttl { 0 } else { old_versions.irregular_versions() };
    let ttl_records =
        if part.role.of().is_some() { ttl_records } else { record.value().len() - HEAD - elements };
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

/// Returns the placement of the page of members of the type `of`, or else of that of lifetimes.
#[inline(always)]
fn placement_of(
    bytes: Range<usize>,
    of: Option<CollectionType>,
    owns_anchor: bool,
) -> PagePlacement {
    // The free space is below an eighth of a larger record, and a thirty-second on average.
    let step = 1 << ((bytes.end | 256).ilog2() - 4);
    PagePlacement { bytes, limit: limit(of), is_leaf: false, owns_anchor, step, step_at_ends: step }
}

/// The versions that a record had before an edit.
#[derive(Default)]
struct OldVersions {
    versions: usize,
    /// True if the last of them is no member.
    is_irregular: bool,
    /// Those that the edit does not remove.
    kept: Vec<Entry>,
}

impl OldVersions {
    /// Replaces all versions of the record `part` by `new`, unless `gone` leaves some. Siblings are
    /// rare, so the caller then makes a second edit. After an error, `gone` was not used.
    #[inline(always)]
    fn edit(
        &mut self,
        record: &mut Record,
        placement: &PagePlacement,
        part: PartKey<'_>,
        gone: &mut Removal<'_>,
        new: &[EntryRef<'_>],
    ) -> Result<(), NeedsLarge> {
        let address = &RecordAddress::of(part);
        let visit = &mut |old: OldElement<'_>| {
            match old {
                OldElement::Version(version) => self.note(part.role, gone, version),
                OldElement::Rows(element) => self.note_rows(part.role, gone, element, address),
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

    /// Returns what [`irregular_versions`] does for the versions of a member.
    fn irregular_versions(&self) -> usize {
        if self.versions == 1 { self.is_irregular.into() } else { self.versions }
    }
}

/// Returns false if the record `part` with the version `new` makes any collection large.
#[inline(always)]
fn may_be_small(part: PartKey<'_>, new: Option<&EntryRef<'_>>) -> bool {
    let is_long =
        |new: &EntryRef<'_>| part.name.len() + new.value.map_or(0, <[u8]>::len) > MAX_PAGE_BYTES;
    part.role != RecordRole::RangeTombstone && !new.is_some_and(is_long)
}

/// Gives the record `part` the versions `kept` and `new`. Returns the number of odd ones.
#[cold]
fn write_siblings(
    record: &mut Record,
    placement: &PagePlacement,
    part: PartKey<'_>,
    kept: &[Entry],
    new: &[EntryRef<'_>],
) -> Result<usize, NeedsLarge> {
    let all: Vec<_> = kept.iter().map(Entry::as_ref).chain(new.iter().copied()).collect();
    let address = &RecordAddress::of(part);
    page::edit(record, placement, &RecordChange::new(address, &all), None).or(Err(NeedsLarge))?;
    Ok(irregular_versions(part.role, &all))
}

/// Returns the record of a collection that has only the version `new` of the record `part`.
#[inline(never)]
pub(super) fn create(part: PartKey<'_>, new: &EntryRef<'_>) -> Result<Record, NeedsLarge> {
    if !may_be_small(part, Some(new)) {
        return Err(NeedsLarge);
    }
    let anchor = Anchor::of(new);
    let versions = std::slice::from_ref(new);
    RecordChange::new(&RecordAddress::of(part), versions).with_page(&anchor, |page| {
        let length: usize = page.iter().map(|piece| piece.len()).sum();
        let head = match part.role.of() {
            of if length > limit(of) => return Err(NeedsLarge),
            None => [0, length as u8],
            Some(of) if irregular_versions(part.role, versions) > 0 => [of as u8 | 1 << 3, 0],
            Some(of) => [of as u8 | SHOWS, 0],
        };
        Ok(Record::packed(part.key, anchor, &head, page))
    })
}

/// Returns the record of the collection `key` that consists of `pages`, in which no event is odd.
pub(super) fn adopt(key: &[u8], pages: &PageBytes<'_>) -> Result<Record, NeedsLarge> {
    let PageBytes { anchor, of, ttl_records, elements } = *pages;
    if elements.len() > limit(Some(of)) {
        return Err(NeedsLarge);
    }
    let head = [of as u8, ttl_records.len() as u8];
    let mut record = Record::packed(key, anchor, &head, &[ttl_records, elements]);
    // The members are judged as if the TTL record had just been added to them.
    let edited =
        EditInfo { change: EditedRecord::TtlRecord(TtlRecord::default()), showed_many: false };
    finish(&mut record, head, &edited).map(|()| record)
}

/// Gives a changed record its `head`, with [`SHOWS`] if readers see a member.
#[inline(always)]
fn finish(changed: &mut Record, mut head: [u8; HEAD], edited: &EditInfo) -> Result<(), NeedsLarge> {
    let value = changed.value();
    let (ttl_records, elements) = value[HEAD..].split_at(head[1].into());
    let small = SmallCollection { anchor: changed.anchor(), head: head[0], ttl_records, elements };
    let is_plain = elements.is_empty() || ttl_records.is_empty() && small.irregular() == 0;
    let shows = if is_plain { Ok(!elements.is_empty()) } else { small.check_visibility(edited) };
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
    record.change_usage(|usage| usage.max(UsageLevel::ONCE));
}

#[cfg(test)]
mod tests;
