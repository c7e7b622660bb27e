//! Elements as commands read them: by name, by rank, by score, and with their increments added up.
//!
//! [`ElementView`] answers the reads of commands for one type under one key. Some reads concern all
//! elements, such as the order of a sorted set by score. A large collection keeps a
//! [`SegmentSummary`] for these. A small collection has none, and answers them by a pass over its
//! one page.
//!
//! Most elements are one row, which is read as it is. An element that was incremented also has a
//! row for each counter shard. For example, after `HSET h f 10` and `HINCRBY h f 1` on each of the
//! nodes A and B, the field `f` has three rows, and readers see 12. [`ElementRecords`] adds such
//! rows up.
//!
//! A *row* is one version in a page, and an element's *rank* is its index in sort order. A *reset*
//! cancels the increments in a counter shard, for example when `HSET` overwrites the field. A
//! collection's *fingerprint* is a hash of its elements that is equal on nodes with the same
//! writes.

use super::large::SegmentSummary;
use super::rows::Rows;
use crate::map::CURSOR_SHIFT;
use crate::page::{Page, PageKind, RowRef, SortKey, for_type};
use std::borrow::Cow;
use std::ops::Range;
use std::slice;
use tombolo_core::{Dot, EntryRef, Millis, OriginalWrite, fingerprint_of};
use tombolo_data::encoding::{
    Bytes, CollectionType, CounterShard, CounterTotal, RunExtents, stream_index_key,
};
use tombolo_data::{CollectionRecord, Element};

/// The elements of one type under one key.
#[derive(Clone, Copy)]
pub(super) struct ElementView<'a> {
    pub(super) of: CollectionType,
    pub(super) key: &'a [u8],
    pub(super) rows: Rows<'a>,
    /// `None` for a small collection, whose one page is quick to scan.
    pub(super) summary: Option<&'a SegmentSummary>,
}

impl<'a> ElementView<'a> {
    /// Returns the number of elements. Fields that have expired individually count until they are
    /// removed.
    #[inline]
    pub(super) fn len(self) -> usize {
        self.rows.len()
    }

    fn index(self) -> Option<Rows<'a>> {
        self.summary.map(|summary| Rows::in_tree(PageKind::Index, &summary.index))
    }

    fn all(self) -> impl Iterator<Item = Element<'a>> {
        self.rows.map_ranks(0..usize::MAX, move |page, rank| element_in(self.of, page, rank))
    }

    /// Number of fields whose own expiry has passed at `now`.
    #[inline]
    pub(super) fn expired(self, now: Millis) -> usize {
        if self.of != CollectionType::Hash {
            return 0;
        }
        match self.index() {
            Some(index) if index.len() == 0 => 0,
            Some(index) => index.rank(SortKey { order: now.0.saturating_add(1), name: &[] }),
            None if !self.rows.may_expire() => 0,
            None => self.all().filter(|field| !field.is_visible(now)).count(),
        }
    }

    /// Returns true if these are fields whose own expiries have all passed at `now`.
    #[inline]
    pub(super) fn are_all_expired(self, now: Millis) -> bool {
        self.rows.may_expire() && self.expired(now) == self.len()
    }

    /// Returns the highest position among the elements. In a hash or a set, each value is stored
    /// with a position, which records the order of insertion. Takes linear time.
    #[inline(always)]
    pub(super) fn last_position(self) -> u64 {
        let mut last = 0;
        self.rows.each(
            0..usize::MAX,
            #[inline(always)]
            |row| {
                let position = match row.plain_value() {
                    _ if has_increments(row) => position(self.of, row),
                    Some(value) => self.of.split(value).0,
                    None => self.of.split(&row.value().unwrap_or_default()).0,
                };
                last = last.max(position);
                true
            },
        );
        last
    }

    /// The element with this name.
    #[inline(always)]
    pub(super) fn get(self, name: &[u8]) -> Option<Element<'a>> {
        self.rows.get(
            self.rows.kind.sort_key(name),
            #[inline(always)]
            |row| element(self.of, row),
        )
    }

    /// Like [`ElementView::get`], but not inlined, for a caller that does not have the type as a
    /// constant.
    #[inline(never)]
    fn get_any_type(self, name: &[u8]) -> Option<Element<'a>> {
        self.get(name)
    }

    /// Returns the rank of an element: by score in a sorted set, and by name in a list or a stream.
    pub(super) fn rank(self, name: &[u8]) -> Option<usize> {
        let found = self.get_any_type(name)?;
        Some(match self.of {
            CollectionType::SortedSet => self.count_before(found.score(), name),
            _ => self.count_below(name),
        })
    }

    /// Returns the number of members of a sorted set that sort before `score` and `name`.
    pub(super) fn count_before(self, score: f64, name: &[u8]) -> usize {
        let order = order_of_score(score);
        match self.index() {
            Some(index) => index.rank(SortKey { order, name }),
            None => self.all().filter(|element| by_score(element) < (order, name)).count(),
        }
    }

    /// Returns the number of elements of a list or a stream whose names sort before `name`.
    pub(super) fn count_below(self, name: &[u8]) -> usize {
        self.rows.rank(self.rows.kind.sort_key(name))
    }

    /// Returns the number of pending entries (delivered but not acknowledged) of one consumer of a
    /// stream, and an iterator over them. `number` stands for the consumer (see
    /// [`stream_index_key`]). Only entries with names in `from..to` are included.
    pub(super) fn filed(self, number: u64, from: &[u8], to: &[u8]) -> (usize, ElementIter<'a>) {
        let Some(index) = self.index() else {
            let between = self.range(self.count_below(from)..self.count_below(to));
            let is_filed =
                |it: &Element<'_>| stream_index_key(it.name(), it.value()) == Some(number);
            let found: Vec<_> = between.filter(is_filed).collect();
            return (found.len(), Box::new(found.into_iter()));
        };
        let [first, end] = [from, to].map(|name| index.rank(SortKey { order: number, name }));
        let found =
            index.range(first..end, move |entry| self.get_any_type(&entry.name())).flatten();
        (end.saturating_sub(first), Box::new(found))
    }

    /// Returns the ranges in which the ids of a stream's entries lie. See [`RunExtents`].
    pub(super) fn extents(self) -> Cow<'a, RunExtents> {
        self.summary.map(|summary| Cow::Borrowed(&summary.extents)).unwrap_or_else(|| {
            let mut extents = RunExtents::default();
            self.all().for_each(|record| extents.add(record.name(), record.value()));
            Cow::Owned(extents)
        })
    }

    /// The element with this rank.
    #[inline(always)]
    pub(super) fn nth(self, mut rank: usize) -> Option<Element<'a>> {
        match (self.of, self.index()) {
            _ if rank >= self.len() => None,
            (CollectionType::SortedSet, Some(index)) => {
                Some(scored(&index.page_at(&mut rank), rank))
            }
            (CollectionType::SortedSet, None) => self.sorted(rank..rank + 1).next(),
            (of, _) => Some(self.rows.nth(
                rank,
                #[inline(always)]
                |row| element(of, row),
            )),
        }
    }

    /// The elements with these ranks, in their order.
    #[inline]
    pub(super) fn range(self, ranks: Range<usize>) -> ElementIter<'a> {
        match (self.of, self.index()) {
            (CollectionType::SortedSet, Some(index)) => Box::new(index.map_ranks(ranks, scored)),
            (CollectionType::SortedSet, None) => Box::new(self.sorted(ranks)),
            (of, _) => {
                Box::new(self.rows.map_ranks(ranks, move |page, at| element_in(of, page, at)))
            }
        }
    }

    /// The elements with these ranks, from the last to the first.
    #[inline]
    pub(super) fn range_back(self, ranks: Range<usize>) -> ElementIter<'a> {
        match (self.of, self.index()) {
            (CollectionType::SortedSet, Some(index)) => {
                Box::new(index.map_ranks_back(ranks, scored))
            }
            (CollectionType::SortedSet, None) => Box::new(self.sorted(ranks).rev()),
            (of, _) => {
                Box::new(self.rows.map_ranks_back(ranks, move |page, at| element_in(of, page, at)))
            }
        }
    }

    /// Sorts a small sorted set by score, and returns the members with these ranks.
    fn sorted(self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = Element<'a>> {
        let page = self.rows.page_at(&mut 0);
        let order = |rank| order_of_score(element_in(self.of, &page, rank).score());
        let mut all = Vec::with_capacity(page.len());
        all.extend((0..page.len()).map(|rank| (order(rank), rank)));
        // Unpack names only to order equal scores.
        let name = |at| page.row(at).name();
        all.sort_unstable_by(|one, other| {
            one.0.cmp(&other.0).then_with(|| name(one.1).cmp(&name(other.1)))
        });
        let chosen = all.into_iter().take(ranks.end).skip(ranks.start);
        chosen.map(move |(_, at)| element_in(self.of, &page, at))
    }

    /// Continues a scan from `cursor`, which is 0 at the start. Passes about `count` elements to
    /// `visit`, and returns the next cursor, or 0 at the end.
    ///
    /// An element that exists during the entire scan is passed exactly once. A list or a stream is
    /// passed completely in one call.
    pub(super) fn scan(self, cursor: u64, count: usize, visit: &mut dyn FnMut(Element<'_>)) -> u64 {
        // A client may send any cursor, so it may be out of range. A small collection must respect
        // the cursor too: the scan may have begun when the collection was large, or on another
        // node.
        let first = cursor.checked_mul(1 << CURSOR_SHIFT);
        let Some(order) = first.filter(|_| cursor == 0 || self.rows.kind.is_hashed()) else {
            return 0;
        };
        let mut rest = self.rows.from(SortKey { order, name: &[] });
        let mut last = cursor;
        let mut left = if self.rows.kind.is_hashed() { count } else { usize::MAX };
        while let Some(row) = rest.element() {
            let position = row.order() >> CURSOR_SHIFT;
            // Never stop between two elements with the same cursor, because the scan could not
            // resume there.
            if left == 0 && position != last {
                return position;
            }
            last = position;
            left = left.saturating_sub(1);
            visit(element(self.of, row));
            rest.advance();
        }
        0
    }

    /// Returns true if any element has counter shards.
    pub(super) fn has_shards(self) -> bool {
        let may_have = matches!(self.of, CollectionType::Hash | CollectionType::SortedSet);
        let in_page = || may_have && self.rows.all(has_increments).any(|it| it);
        self.of == CollectionType::Counter
            || self.summary.map_or_else(in_page, |it| it.with_shards > 0)
    }

    /// Returns false if it is known without a search that no field or member has counter shards.
    #[inline]
    pub(super) fn may_have_shards(self) -> bool {
        match (self.of, self.summary) {
            (CollectionType::Hash | CollectionType::SortedSet, None) => {
                self.rows.may_have_increments()
            }
            (_, summary) => summary.is_some_and(|summary| summary.with_shards > 0),
        }
    }

    /// Calls `inspect` with the records of the element `name`, if it has counter shards.
    #[inline]
    pub(super) fn with_shards<R>(
        self,
        name: &[u8],
        inspect: impl FnOnce(ElementRecords<'_, 'a>) -> R,
    ) -> Option<R> {
        let inspect =
            |row: RowRef<'a>| has_increments(row).then(|| with_increments(row, self.key, inspect));
        self.may_have_shards().then(|| self.rows.get(self.rows.kind.sort_key(name), inspect))??
    }

    /// Passes the counter shards of the element `name` to `visit`, the oldest first. Returns the
    /// value that was last set, as by `HSET`, to which the shards are added. If the collection is
    /// itself a counter, as `INCR` makes one, passes all its shards and returns `None`.
    #[inline]
    pub(super) fn shards(
        self,
        name: &[u8],
        visit: &mut dyn FnMut(&CollectionRecord<'a>),
    ) -> Option<Bytes<'a>> {
        if self.of != CollectionType::Counter {
            return self.with_shards(name, |records| {
                records.shards().for_each(visit);
                records.base(self.of).map(|(_, value)| Bytes::copied(value))
            })?;
        }
        if self.len() == 1 {
            visit(
                &self
                    .rows
                    .page_at(&mut 0)
                    .row_as(PageKind::Of(CollectionType::Counter), 0)
                    .record(self.key),
            );
        } else {
            self.sorted_shards().iter().for_each(visit);
        }
        None
    }

    /// The shards of a counter, the oldest first.
    #[inline(never)]
    fn sorted_shards(self) -> Vec<CollectionRecord<'a>> {
        let mut shards = Vec::with_capacity(self.len());
        self.rows.each(0..usize::MAX, |row| {
            shards.push(row.record(self.key));
            true
        });
        shards.sort_by_key(|shard| shard.entry().original());
        shards
    }

    /// The last value that an element was set to, without its increments.
    pub(super) fn base(self, name: &[u8]) -> Option<Bytes<'a>> {
        let base = |row: RowRef<'a>| match has_increments(row) {
            true => with_increments(row, &[], |it| {
                it.base(self.of).map(|(_, value)| Bytes::copied(value))
            }),
            false => Some(element(self.of, row).into_value()),
        };
        self.rows.get(self.rows.kind.sort_key(name), base)?
    }

    /// Returns a hash of the elements that does not depend on how they are laid out in pages.
    /// Combining several counter shards into one does not change the hash either.
    pub(super) fn fingerprint(self) -> u64 {
        if self.of == CollectionType::Counter {
            let mut total = CounterTotal::default();
            let mut newest = None;
            self.shards(&[], &mut |shard| {
                total = total + CounterShard::total_in(shard.entry().value);
                newest = Some(shard.version());
            });
            let CounterTotal { exact, float: subkey } = total;
            let mut value = Bytes::joined(&exact.integer.to_be_bytes(), &subkey.to_be_bytes());
            value.extend(&exact.fraction.to_be_bytes());
            let combined = newest.map(|newest| EntryRef { value: Some(&value), ..newest });
            return combined.map_or(0, |combined| fingerprint_share(self.of, &[], &combined, 0));
        }
        self.summary.map(|summary| summary.fingerprint).unwrap_or_else(|| {
            let of_row = |row: RowRef<'_>| {
                shown(self.of, row, |it, increments| {
                    fingerprint_share(self.of, &row.name(), it, increments)
                })
            };
            self.rows.all(of_row).fold(0, u64::wrapping_add)
        })
    }
}

type ElementIter<'a> = Box<dyn Iterator<Item = Element<'a>> + 'a>;

/// The records of one element that has counter shards: the shards, oldest first, and then the value
/// that was set, if any.
///
/// The order matters, because the last digit of a sum of floats depends on it. It is the same on
/// every node, and is preserved when garbage collection combines shards.
#[derive(Clone, Copy)]
pub(super) struct ElementRecords<'s, 'a>(&'s [CollectionRecord<'a>]);

impl<'s, 'a> ElementRecords<'s, 'a> {
    /// The record that was written last.
    fn newest(self) -> &'s CollectionRecord<'a> {
        self.0
            .iter()
            .max_by_key(|record| record.entry().recency())
            .expect("an element has a record")
    }

    /// Returns the records that make up the element's value.
    ///
    /// Records that had already expired when the newest record was written are left out: they
    /// belong to an earlier field of the same name. No delete removes such records, so they stay
    /// stored until they are freed as expired.
    fn live(self) -> impl Iterator<Item = &'s CollectionRecord<'a>> {
        self.0.iter().filter(move |record| {
            let entry = record.entry();
            let outlives = |newest: EntryRef<'_>| {
                entry.expires == newest.expires || entry.is_visible(newest.timestamp.millis())
            };
            entry.expires.is_none() || outlives(self.newest().entry())
        })
    }

    /// If the element has expired at `now`, because its newest record has, returns its other
    /// records that have not expired. For example, node A sets a TTL on the field `f` while node B
    /// increments `f`. B's counter shard has no expiry, and would bring `f` back once the expired
    /// record is freed.
    pub(super) fn remnants(self, now: Millis) -> impl Iterator<Item = &'s CollectionRecord<'a>> {
        let has_expired = !self.newest().entry().is_visible(now);
        self.0.iter().filter(move |record| has_expired && record.entry().is_visible(now))
    }

    /// Returns the records that have expired at `now`, but are still part of the element's value.
    /// That happens if a newer, concurrent write without that expiry keeps the element alive.
    pub(super) fn lapsed(self, now: Millis) -> impl Iterator<Item = &'s CollectionRecord<'a>> {
        self.live().filter(move |record| !record.entry().is_visible(now))
    }

    /// Returns the counter shards that count towards the value.
    pub(super) fn shards(self) -> impl Iterator<Item = &'s CollectionRecord<'a>> {
        self.live().filter(|record| record.role().is_shard())
    }

    /// Returns the position (place in the order of insertion) and the value from the element's last
    /// plain write, such as `HSET`. The counter shards are added to that value.
    pub(super) fn base(self, of: CollectionType) -> Option<(u64, &'s [u8])> {
        Some(of.split(self.live().find(|record| !record.role().is_shard())?.entry().value?))
    }

    /// Returns three things: the element's position in the order of insertion, the value that
    /// readers see, and the total of the increments in that value. The total is `None` if no
    /// counter shard is part of the value.
    fn shown(self, of: CollectionType) -> (u64, Bytes<'static>, Option<CounterTotal>) {
        let (set_at, base) = self.base(of).unzip();
        let mut position = set_at.unwrap_or(u64::MAX);
        let mut total = None;
        for shard in self.shards() {
            position = position.min(CounterShard::position(shard.key().name));
            total = Some(
                total.unwrap_or(CounterTotal::default())
                    + CounterShard::total_in(shard.entry().value),
            );
        }
        // If there are no increments, return the value as it was written. Adding zero would turn
        // `007` into `7`.
        let set = || Bytes::copied(base.unwrap_or_default());
        let value = total.map_or_else(set, |total| total.added_to_element(of, base));
        (if of.has_positions() { position } else { 0 }, value, total)
    }
}

/// Builds a member of a sorted set from the entry with this rank in the score `index`, without a
/// lookup by name.
#[inline(always)]
fn scored<'a>(index: &Page<'a>, rank: usize) -> Element<'a> {
    let entry = index.row_as(PageKind::Index, rank);
    let score = match entry.plain_value() {
        Some(odd @ [_, ..]) => odd.into(),
        _ => Bytes::with_numbers(&[], [u64::from_be_bytes(score_of_order(entry.order()))]),
    };
    Element::with_position(entry.name(), 0, score, entry.expires())
}

/// Returns the element with this rank in a `page` of the type `of`.
#[inline(never)]
fn element_in<'a>(of: CollectionType, page: &Page<'a>, rank: usize) -> Element<'a> {
    for_type(
        of,
        #[inline(always)]
        |of| element(of, page.row_as(PageKind::Of(of), rank)),
    )
}

/// The sort key of an element in score order.
fn by_score<'m>(element: &'m Element<'_>) -> (u64, &'m [u8]) {
    (order_of_score(element.score()), element.name())
}

/// Builds the element whose first row is `row`.
#[inline(always)]
pub(super) fn element<'a>(of: CollectionType, row: RowRef<'a>) -> Element<'a> {
    if has_increments(row) {
        return element_with_shards(of, &{ row });
    }
    let Some(stored) = row.plain_value() else {
        return Element::new(of, row.name(), row.value().unwrap_or_default(), row.expires());
    };
    let (position, value) = of.split(stored);
    Element::with_position(row.name(), position, value.into(), row.expires())
}

#[inline(never)]
fn element_with_shards<'a>(of: CollectionType, row: &RowRef<'a>) -> Element<'a> {
    if let Some((position, value, _)) = lone_shard(of, row) {
        return Element::with_position(row.name(), position, value, row.expires());
    }
    with_increments(*row, &[], |records| {
        let (position, value, _) = records.shown(of);
        Element::with_position(row.name(), position, value, records.newest().entry().expires)
    })
}

/// The fast path of [`ElementRecords::shown`] for an element that is a single counter shard.
/// Returns `None` for any other element.
#[inline]
fn lone_shard(of: CollectionType, row: &RowRef<'_>) -> Option<(u64, Bytes<'static>, CounterTotal)> {
    let position = row.shard_position().filter(|_| row.is_alone())?;
    let total = CounterShard::total_in(row.value().as_deref());
    Some((if of.has_positions() { position } else { 0 }, total.added_to_element(of, None), total))
}

/// Returns the position, in the order of insertion, of an element that has counter shards, and
/// whose first row is `row`.
pub(super) fn position(of: CollectionType, row: RowRef<'_>) -> u64 {
    match row.shard_position().filter(|_| row.is_alone()) {
        Some(position) => position,
        None => with_increments(row, &[], |records| records.shown(of).0),
    }
}

/// Returns true if the element whose first row is `row` has counter shards. Readers see only one
/// row for each record, even if the record has siblings, so an element with several rows must have
/// shards.
#[inline(always)]
pub(super) fn has_increments(row: RowRef<'_>) -> bool {
    row.is_increments() || !row.is_alone()
}

/// Reduces the total of an element's increments to one number for [`fingerprint_share`], which
/// hashes that number. A total of 0 does not give 0, which stands for an element without shards.
#[inline]
fn digest(CounterTotal { exact, float }: CounterTotal) -> u64 {
    /// The multiplier of Fibonacci hashing.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let halves = |number: u128| [number as u64, (number >> 64) as u64];
    let words = [exact.integer.cast_unsigned(), exact.fraction].into_iter().flat_map(halves);
    // Adding zero turns -0 into 0.
    let words = words.chain([(float + 0.0).to_bits()]);
    words.fold(1, |digest: u64, word| (digest.rotate_left(32) ^ word).wrapping_mul(MULTIPLIER))
}

/// Calls `inspect` with the two inputs of [`fingerprint_share`] for the element whose first row is
/// `row`. The first stands for the entire element: it is the newest version, with the value that
/// readers see. The second is the [`digest`] of the element's increments, or 0 if it has none.
///
/// The fingerprint must change with every increment, and the value alone may not. For example, an
/// increment leaves an infinite score as it is. A `ZADD` that ran before such an increment arrived
/// would not notice it at the commit. It would not reset the increment, which would then be added
/// to the new score.
#[inline]
pub(super) fn shown<R>(
    of: CollectionType,
    row: RowRef<'_>,
    inspect: impl FnOnce(&EntryRef<'_>, u64) -> R,
) -> R {
    if !has_increments(row) {
        return row.with_entry(|entry| inspect(entry, 0));
    }
    if let Some((position, value, total)) = lone_shard(of, &row) {
        let stored = of.stored(position, &value);
        return inspect(&EntryRef { value: Some(&stored), ..row.version().0 }, digest(total));
    }
    with_increments(row, &[], |records| {
        let (position, value, total) = records.shown(of);
        let stored = of.stored(position, &value);
        let entry = EntryRef { value: Some(&stored), ..records.newest().entry() };
        inspect(&entry, total.map_or(0, digest))
    })
}

/// Calls `inspect` with the records of the element that begins with `row`, in the collection `key`.
fn with_increments<'a, R>(
    row: RowRef<'a>,
    key: &'a [u8],
    inspect: impl FnOnce(ElementRecords<'_, 'a>) -> R,
) -> R {
    if row.is_alone() {
        return inspect(ElementRecords(slice::from_ref(&row.record(key))));
    }
    let mut parts: Vec<_> = row.rows().map(|row| row.record(key)).collect();
    parts.sort_by_key(|record| (!record.role().is_shard(), record.entry().original()));
    inspect(ElementRecords(&parts))
}

/// Returns an element's contribution to the *fingerprint* of its collection, a hash of all elements
/// that is equal on nodes with the same writes. `entry` and `increments` are as [`shown`] passes
/// them.
#[inline]
pub(super) fn fingerprint_share(
    of: CollectionType,
    name: &[u8],
    entry: &EntryRef<'_>,
    increments: u64,
) -> u64 {
    // Hash the write that created the value, and not the dot. Garbage collection rewrites counter
    // shards, to mark them as final or to combine them. That gives a shard a new dot without
    // changing its value.
    let OriginalWrite { timestamp, origin } = entry.original();
    let dot = Dot { origin, seq: timestamp.0 ^ increments };
    fingerprint_of(name, &EntryRef { dot, ..*entry }).unwrap_or(0).rotate_left(of as u32)
}

/// Returns the number by which the secondary index of a collection sorts an element, or `None` if
/// the element is not indexed.
///
/// The index has the members of a sorted set by score, the expiring fields of a hash by expiry
/// time, and the pending entries of a stream by consumer.
#[inline]
pub(super) fn index_order(of: CollectionType, name: &[u8], entry: &EntryRef<'_>) -> Option<u64> {
    match of {
        CollectionType::SortedSet => Some(order_of_score(score_in(entry.value?))),
        CollectionType::Hash => entry.expires.map(|at| at.0),
        CollectionType::Stream => stream_index_key(name, entry.value?),
        _ => None,
    }
}

/// Parses the value of a sorted set's member as its score. A malformed value counts as 0.
#[inline]
fn score_in(value: &[u8]) -> f64 {
    value.try_into().map_or(0.0, f64::from_be_bytes)
}

/// Maps a score to an integer with the same sort order.
#[inline]
fn order_of_score(score: f64) -> u64 {
    // Adding zero turns -0 into 0, so that both have the same order.
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// The inverse of [`order_of_score`]. Returns the score as the bytes of a member's value.
#[inline]
pub(super) fn score_of_order(order: u64) -> [u8; 8] {
    (if order >> 63 == 1 { order ^ 1 << 63 } else { !order }).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_in_their_order() {
        let scores = [f64::NEG_INFINITY, -1e300, -1.5, 0.0, 1e-300, 2.0, 1e300, f64::INFINITY];
        let orders = scores.map(order_of_score);
        assert!(orders.is_sorted_by(|one, other| one < other));
        assert_eq!(orders.map(score_of_order), scores.map(f64::to_be_bytes));
        assert_eq!(order_of_score(0.0), order_of_score(-0.0));
    }
}
