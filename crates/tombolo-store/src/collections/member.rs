//! Members of a collection in their order.

use super::ranked::{Item, Ranked};
use super::summed::{Summed, member_of, name_of};
use crate::map::UNWALKED_BITS;
use crate::page::Page;
use crate::record::Record;
use std::borrow::Cow;
use std::ops::Range;
use tombolo_core::{Dot, EntryRef, Millis, Original, fingerprint_of};
use tombolo_data::Member;
use tombolo_data::encoding::{CollectionType, PartKey, Role, Sum, Total};
use tombolo_data::encoding::{Extents, stream_filing, stream_order};
use xxhash_rust::xxh3::xxh3_64;

/// The record of a member, as an item of a sorted sequence.
#[derive(Clone)]
pub(super) struct Listed {
    /// Primary sort key, stored here so that comparing members seldom touches their records.
    pub(super) order: u64,
    pub(super) record: Record,
}

impl Item for Listed {
    fn number(&self) -> u64 {
        self.order
    }

    fn name(&self) -> &[u8] {
        PartKey::parse(self.record.key()).map_or(&[], |part| part.name)
    }
}

impl Listed {
    fn member(&self, of: CollectionType) -> Member<'_> {
        Member::new(of, self.name(), self.record.entry())
    }
}

/// Returns the number of a member in [`Members::by_score`], if it belongs there.
fn second_order(of: CollectionType, name: &[u8], entry: EntryRef<'_>) -> Option<u64> {
    match of {
        CollectionType::SortedSet => Some(order_of_score(Member::new(of, &[], entry).score())),
        CollectionType::Hash => entry.expires.map(|at| at.0),
        CollectionType::Stream => stream_filing(name, entry.value?),
        _ => None,
    }
}

/// Maps a score to an integer with the same sort order.
fn order_of_score(score: f64) -> u64 {
    // Adding zero turns -0 into 0, so that both have the same order.
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// Returns the number by which members are ordered before their names are compared. Elements of
/// lists, and records of streams, are in the order of their names. Other members are in the
/// order of their hashes, which is the same on every node. So a scan can continue on any node.
fn order_of_name(of: CollectionType, name: &[u8]) -> u64 {
    match of {
        CollectionType::List => name.first_chunk().map_or(0, |anchor| u64::from_be_bytes(*anchor)),
        CollectionType::Stream => stream_order(name),
        _ => xxh3_64(name),
    }
}

/// The members of one collection type under one key.
#[derive(Clone)]
pub struct Members {
    of: CollectionType,
    /// The page with all members of a small collection. The sorted sequences are then empty.
    page: Option<Record>,
    /// Number of members in the page.
    in_page: usize,
    by_name: Ranked<Listed>,
    /// The members of a sorted set by score, the fields of a hash that expire by that time, or the
    /// pending entries of a stream by consumer.
    by_score: Ranked<Listed>,
    /// The records of those members that have increments.
    summed: Ranked<Summed>,
    /// The runs of the entries in `by_name`, for a stream.
    extents: Extents,
    /// The sum of the fingerprints of `by_name`.
    fingerprint: u64,
}

impl Members {
    pub(super) fn new(of: CollectionType) -> Members {
        Members {
            of,
            page: None,
            in_page: 0,
            by_name: Ranked::default(),
            by_score: Ranked::default(),
            summed: Ranked::default(),
            extents: Extents::default(),
            fingerprint: 0,
        }
    }

    /// The members in the page that `record` holds.
    pub(super) fn of_page(record: &Record, page: Page<'_>) -> Members {
        let of = page.members_of().unwrap_or(CollectionType::Set);
        Members { page: Some(record.clone()), in_page: page.len(), ..Members::new(of) }
    }

    fn page(&self) -> Option<Page<'_>> {
        self.page.as_ref().map(Page::of)
    }

    /// Type of the collection.
    pub fn of(&self) -> CollectionType {
        self.of
    }

    /// Number of members. Individually expired fields count until they are swept.
    pub fn len(&self) -> usize {
        self.in_page + self.by_name.len()
    }

    /// Number of fields whose own expiry has passed at `now`.
    pub(super) fn expired(&self, now: Millis) -> usize {
        if self.of != CollectionType::Hash {
            return 0;
        }
        let packed =
            self.page().filter(|page| page.has_expiry()).into_iter().flat_map(Page::members);
        let expired = packed.filter(|(_, entry)| !entry.is_visible(now)).count();
        expired + self.by_score.rank((now.0.saturating_add(1), &[]))
    }

    /// True for a hash whose fields have all expired at `now`.
    pub(super) fn has_expired(&self, now: Millis) -> bool {
        if self.of != CollectionType::Hash {
            return false;
        }
        match self.page() {
            Some(page) => {
                page.has_expiry() && !page.members().any(|(_, entry)| entry.is_visible(now))
            }
            None => self.by_score.len() == self.len() && self.expired(now) == self.len(),
        }
    }

    /// The highest position of a member.
    pub(super) fn last_position(&self) -> u64 {
        let packed = self.page().into_iter().flat_map(Page::members).map(|(_, entry)| entry);
        let entries = packed.chain(self.by_name.iter().map(|listed| listed.record.entry()));
        entries.map(|entry| self.of.split(entry.value.unwrap_or_default()).0).max().unwrap_or(0)
    }

    /// True if there are no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The member with this name.
    pub fn get(&self, name: &[u8]) -> Option<Member<'_>> {
        if let Some(page) = self.page() {
            return page.member(name).map(|(name, entry)| Member::new(self.of, name, entry));
        }
        self.by_name.find((order_of_name(self.of, name), name)).map(|listed| listed.member(self.of))
    }

    /// The rank of a member: by its score in a sorted set, by its place in a list.
    pub fn rank(&self, name: &[u8]) -> Option<usize> {
        if self.page.is_some() {
            return self.packed().iter().position(|member| member.name() == name);
        }
        let number = order_of_name(self.of, name);
        let member = self.by_name.find((number, name))?.member(self.of);
        Some(match self.of {
            CollectionType::SortedSet => self.by_score.rank((order_of_score(member.score()), name)),
            _ => self.by_name.rank((number, name)),
        })
    }

    /// Number of members of a sorted set that sort before `score` and `name`.
    pub fn count_before(&self, score: f64, name: &[u8]) -> usize {
        let spot = (order_of_score(score), name);
        let packed = self.packed();
        packed.partition_point(|member| by_score(*member) < spot) + self.by_score.rank(spot)
    }

    /// Number of the records of a stream whose names sort before `name`.
    pub fn count_below(&self, name: &[u8]) -> usize {
        match self.page() {
            Some(page) => page.count_below(name),
            None => self.by_name.rank((order_of_name(self.of, name), name)),
        }
    }

    /// The records of a stream that are filed under `number`, from the name `from` to just before
    /// `to`, with their count.
    pub fn filed<'m>(
        &'m self,
        number: u64,
        from: &[u8],
        to: &[u8],
    ) -> (usize, impl Iterator<Item = Member<'m>> + use<'m>) {
        let mut packed = self.packed();
        packed.retain(|member| {
            (from..to).contains(&member.name())
                && stream_filing(member.name(), member.value()) == Some(number)
        });
        let ranks = self.by_score.rank((number, from))..self.by_score.rank((number, to));
        let count = packed.len() + ranks.len();
        let listed = self.by_score.range(ranks).map(|listed| listed.member(self.of));
        (count, packed.into_iter().chain(listed))
    }

    /// The runs that the entries of a stream belong to.
    pub(super) fn extents(&self) -> Cow<'_, Extents> {
        let mut extents = Cow::Borrowed(&self.extents);
        for (name, entry) in self.page().into_iter().flat_map(Page::members) {
            extents.to_mut().add(name, entry.value.unwrap_or_default());
        }
        extents
    }

    /// The members with these ranks, in their order.
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = Member<'_>> {
        let packed = self.packed().into_iter().take(ranks.end).skip(ranks.start);
        packed.chain(self.in_order().range(ranks).map(|listed| listed.member(self.of)))
    }

    /// The members with these ranks, from the last to the first.
    pub fn range_back(&self, ranks: Range<usize>) -> impl Iterator<Item = Member<'_>> {
        let packed = self.packed().into_iter().take(ranks.end).skip(ranks.start).rev();
        packed.chain(self.in_order().range_back(ranks).map(|listed| listed.member(self.of)))
    }

    /// Continues a scan from `cursor` (0 starts one). Passes about `count` members to `see`, and
    /// returns the next cursor, 0 at the end. Members that exist throughout a scan are passed once.
    /// The members of a small collection are passed in one call.
    pub fn scan(&self, cursor: u64, count: usize, mut see: impl FnMut(Member<'_>)) -> u64 {
        // Honour the cursor: the scan may have begun on another node, where the collection is not
        // packed.
        let is_left =
            |member: &Member<'_>| place_of(order_of_name(self.of, member.name())) >= cursor;
        let packed = self.packed().into_iter();
        packed.filter(|member| cursor == 0 || is_left(member)).for_each(&mut see);
        scan(&self.by_name, cursor, count, |listed| see(listed.member(self.of)))
    }

    fn in_order(&self) -> &Ranked<Listed> {
        if self.of == CollectionType::SortedSet { &self.by_score } else { &self.by_name }
    }

    /// The members of a small collection in their order.
    fn packed(&self) -> Vec<Member<'_>> {
        let members = self.page().into_iter().flat_map(Page::members);
        let mut members: Vec<_> =
            members.map(|(name, entry)| Member::new(self.of, name, entry)).collect();
        // Sort like a large collection, so that all nodes have the same order, packed or not.
        match self.of {
            CollectionType::SortedSet => {
                members.sort_unstable_by(|one, other| by_score(*one).cmp(&by_score(*other)));
            }
            // A page is in the order of the names already.
            CollectionType::List | CollectionType::Stream => {}
            of => members.sort_by_cached_key(|member| order_of_name(of, member.name())),
        }
        members
    }

    /// True if a member has increments.
    pub(super) fn has_sums(&self) -> bool {
        self.of == CollectionType::Counter || !self.summed.is_empty()
    }

    /// Passes the name and the entry of each sum of a member to `see`. In a counter all are its
    /// sums.
    pub(crate) fn sums<'m>(&'m self, name: &[u8], see: &mut dyn FnMut(&'m [u8], EntryRef<'m>)) {
        if self.of == CollectionType::Counter {
            if let Some(page) = self.page().filter(|page| page.len() == 1) {
                return page.members().for_each(|(name, entry)| see(name, entry));
            }
            let listed = self.by_name.iter().map(|sum| (sum.name(), sum.record.entry()));
            let mut sums: Vec<_> =
                self.page().into_iter().flat_map(Page::members).chain(listed).collect();
            sums.sort_by_key(|(_, entry)| entry.original());
            sums.into_iter().for_each(|(name, entry)| see(name, entry));
        } else if !self.summed.is_empty() {
            let sums = self.summed(name).into_iter().flat_map(Summed::live_sums);
            sums.for_each(|sum| see(name_of(sum), sum.entry()));
        }
    }

    /// A hash of the members, which is the same whether or not they are in a page. A fold of sums
    /// leaves it as it is.
    pub(super) fn fingerprint(&self) -> u64 {
        if self.of == CollectionType::Counter {
            let mut total = Total::default();
            let mut newest = None;
            self.sums(&[], &mut |_, entry| {
                total = total + Sum::total_in(entry.value);
                newest = Some(entry);
            });
            let value = [&total.whole.to_be_bytes()[..], &total.part.to_be_bytes()].concat();
            let whole = newest.map(|newest| EntryRef { value: Some(&value), ..newest });
            return whole.map_or(0, |whole| share(self.of, &[], &whole));
        }
        let packed = self.page().into_iter().flat_map(Page::members);
        let shares = packed.map(|(name, entry)| share(self.of, name, &entry));
        shares.fold(self.fingerprint, u64::wrapping_add)
    }

    /// The last value that a member was set to, without its increments.
    pub fn set_value(&self, name: &[u8]) -> Option<&[u8]> {
        match self.summed(name) {
            Some(summed) => summed.base_value(self.of),
            None => self.get(name).map(Member::value),
        }
    }

    /// The records of the member `name`, if it has increments.
    pub(super) fn summed(&self, name: &[u8]) -> Option<&Summed> {
        (!self.summed.is_empty()).then(|| self.summed.find((order_of_name(self.of, name), name)))?
    }

    /// Replaces the record called `name` with `record`.
    pub(super) fn set(&mut self, role: Role, name: &[u8], record: Option<Record>) {
        let is_sum = matches!(role, Role::Increments(_));
        let member = if is_sum { member_of(name) } else { name };
        let order = order_of_name(self.of, member);
        // Nearly all members have no increments.
        if !is_sum && self.summed.find((order, member)).is_none() {
            return self.show(order, member, record);
        }
        if self.summed.find((order, member)).is_none() {
            if record.is_none() {
                return;
            }
            let base = self.by_name.find((order, member)).map(|listed| listed.record.clone());
            self.summed.insert(Summed::new(order, member, base));
        }
        let Some(summed) = self.summed.find_mut((order, member)) else { return };
        match is_sum {
            true => summed.set(name, record),
            false => summed.base = record,
        }
        // The value that readers see: the member's own, with the increments of all writers.
        let shown = match summed.sums.is_empty() {
            true => summed.base.clone(),
            false => summed.shown(self.of),
        };
        if summed.sums.is_empty() {
            self.summed.remove((order, member));
        }
        self.show(order, member, shown);
    }

    /// Makes `record` the visible record of a member; `None` removes the member.
    fn show(&mut self, order: u64, name: &[u8], record: Option<Record>) {
        let old = match record.clone() {
            Some(record) => self.by_name.insert(Listed { order, record }),
            None => self.by_name.remove((order, name)),
        };
        let share = |record: &Record| share(self.of, name, &record.entry());
        let lost = old.as_ref().map_or(0, |old| share(&old.record));
        let gained = record.as_ref().map_or(0, share);
        self.fingerprint = self.fingerprint.wrapping_add(gained).wrapping_sub(lost);
        if self.of == CollectionType::Stream {
            if let Some(value) = old.as_ref().and_then(|old| old.record.entry().value) {
                self.extents.remove(name, value);
            }
            if let Some(value) = record.as_ref().and_then(|record| record.entry().value) {
                self.extents.add(name, value);
            }
        }
        if let Some(order) = old.and_then(|old| second_order(self.of, name, old.record.entry())) {
            self.by_score.remove((order, name));
        }
        if let Some(record) = record
            && let Some(order) = second_order(self.of, name, record.entry())
        {
            self.by_score.insert(Listed { order, record });
        }
    }

    /// All records as the table stores them, with increments separate from base values.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        let plain = self.by_name.iter().map(|listed| &listed.record);
        let is_whole = |record: &&Record| {
            self.summed.is_empty() || {
                let name = PartKey::parse(record.key()).map_or(&[][..], |part| part.name);
                self.summed(name).is_none()
            }
        };
        let parts = self.summed.iter().flat_map(|summed| summed.base.iter().chain(&summed.sums));
        // The parts come first, so that finding the first record never passes over other ones.
        parts.chain(plain.filter(is_whole))
    }

    /// Takes the records of [`Members::records`], some of them twice, and frees the indexes
    /// meanwhile.
    pub(super) fn into_records(self) -> impl Iterator<Item = Record> + Send {
        let mut by_score = self.by_score.into_items();
        let plain = self.by_name.into_items().inspect(move |_| drop(by_score.next()));
        let parts = self.summed.into_items().flat_map(|summed| summed.sums);
        plain.map(|listed| listed.record).chain(parts)
    }
}

/// The share of a member in the fingerprint of its collection.
fn share(of: CollectionType, name: &[u8], entry: &EntryRef<'_>) -> u64 {
    // The original stands for the dot, which a seal or a fold changes.
    let Original { stamp, origin } = entry.original();
    let dot = Dot { origin, seq: stamp.0 };
    fingerprint_of(name, &EntryRef { dot, ..*entry }).unwrap_or(0).rotate_left(of as u32)
}

/// The sort key of a member in score order.
fn by_score(member: Member<'_>) -> (u64, &[u8]) {
    (order_of_score(member.score()), member.name())
}

/// The scan cursor for items with this sort number.
pub(super) fn place_of(number: u64) -> u64 {
    number >> UNWALKED_BITS
}

/// Passes about `count` items from `cursor` on to `see`. Returns the next cursor, 0 at the end.
/// Items that have the same cursor are passed in the same call.
pub(super) fn scan<T: Item>(
    items: &Ranked<T>,
    cursor: u64,
    count: usize,
    mut see: impl FnMut(&T),
) -> u64 {
    // A cursor that did not come from a scan may be too large.
    let Some(first) = cursor.checked_mul(1 << UNWALKED_BITS) else { return 0 };
    let start = items.rank((first, &[]));
    let mut last = cursor;
    for (number, item) in items.range(start..items.len()).enumerate() {
        let place = place_of(item.number());
        if number >= count && place != last {
            return place;
        }
        last = place;
        see(item);
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_in_their_order() {
        let scores = [f64::NEG_INFINITY, -1e300, -1.5, -0.0, 1e-300, 2.0, 1e300, f64::INFINITY];
        let orders = scores.map(order_of_score);
        assert!(orders.is_sorted_by(|one, other| one < other));
        assert_eq!(order_of_score(0.0), order_of_score(-0.0));
    }
}
