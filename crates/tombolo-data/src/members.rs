//! The members of a hash, a set, a sorted set or a list, and the records of a stream, for reading.

use crate::encoding::{Bytes, CollectionType, RunExtents, as_integer};
use crate::meter::{LOOKUP, Meter, VISIT};
use crate::records::MAX_ORDERED_ELEMENTS;
use crate::records::{Collection, Member};
use crate::time::ClockOffset;
use std::borrow::{Borrow, Cow};
use std::ops::{Deref, Range};
use std::{fmt, iter, sync::Arc, time::SystemTime};
use tombolo_core::Millis;

/// The members under a key, as they were when they were read. Later writes do not change them.
///
/// A missing key has no members. Finding a member by its name or its rank takes logarithmic time.
///
/// The parameters say how the collection and the meter are kept. By default both are shared, which
/// costs an allocation and several atomic operations. A [`MembersRef`] borrows them.
#[derive(Clone, Copy)]
pub struct Members<C = Arc<dyn Collection>, M = Meter> {
    of: CollectionType,
    /// The collection, if it has members.
    pub(crate) found: Option<C>,
    now: Millis,
    offset: ClockOffset,
    /// The meter of the transaction that has read the members.
    pub(crate) meter: Option<M>,
}

/// Members that are only borrowed; from [`read_members`](crate::Transaction::read_members).
pub type MembersRef<'a> = Members<&'a dyn Collection, &'a Meter>;

impl<C: Deref<Target: Collection>, M: Borrow<Meter>> fmt::Debug for Members<C, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Members").field("of", &self.of).field("len", &self.len()).finish()
    }
}

impl Members {
    #[inline]
    pub(crate) fn new(
        of: CollectionType,
        found: Option<Arc<dyn Collection>>,
        now: Millis,
        offset: ClockOffset,
    ) -> Self {
        debug_assert!(found.as_ref().is_none_or(|found| found.of() == Some(of)));
        debug_assert_ne!(of, CollectionType::Counter, "readers see a counter as a string");
        Members { of, found, now, offset, meter: None }
    }

    /// The members of a missing key.
    pub fn none(of: CollectionType) -> Members {
        Members::new(of, None, Millis(0), ClockOffset::NONE)
    }

    /// Borrows the members.
    #[inline]
    pub fn borrowed(&self) -> MembersRef<'_> {
        let Members { of, now, offset, .. } = *self;
        Members { of, found: self.found.as_deref(), now, offset, meter: self.meter.as_ref() }
    }
}

impl<'a> MembersRef<'a> {
    #[inline]
    pub(crate) fn borrowing(
        of: CollectionType,
        found: Option<&'a dyn Collection>,
        now: Millis,
        offset: ClockOffset,
        meter: Option<&'a Meter>,
    ) -> Self {
        debug_assert!(found.is_none_or(|found| found.of() == Some(of)));
        Members { of, found, now, offset, meter }
    }
}

impl<C: Deref<Target: Collection>, M: Borrow<Meter>> Members<C, M> {
    /// The type of the collection.
    #[inline]
    pub fn of(&self) -> CollectionType {
        self.of
    }

    /// Number of members, without fields that have expired.
    #[inline]
    pub fn len(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.count() - found.expired(self.now))
    }

    /// Number of ranks: the members, and the fields that have expired and are not removed yet.
    #[inline]
    pub fn ranks(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.count())
    }

    /// Returns true if the key is missing.
    pub fn is_empty(&self) -> bool {
        self.found.is_none()
    }

    /// The expiry of the whole collection.
    pub fn expires(&self) -> Option<SystemTime> {
        self.deadline().map(|at| self.offset.shown(at))
    }

    pub(crate) fn deadline(&self) -> Option<Millis> {
        // Members that were written after the deadline are a new collection, which has no expiry.
        self.found.as_ref()?.ttl_record()?.expires().filter(|at| self.now < *at)
    }

    /// The member with this name, unless its own expiry has passed.
    #[inline]
    pub fn get(&self, name: &[u8]) -> Option<Member<'_>> {
        let found = self.found.as_ref().filter(|_| self.charge(LOOKUP, name.len()))?.get(name);
        self.visit(found.filter(|member| self.shows(member))?)
    }

    /// Charges work. Returns false if the meter has halted.
    #[inline]
    fn charge(&self, units: u64, bytes: usize) -> bool {
        self.meter.as_ref().is_none_or(|meter| meter.borrow().take(units, bytes))
    }

    /// Charges for a stored member, and returns it for a caller. `None` if the meter has halted.
    #[inline(always)]
    fn visit<'m>(&self, member: Member<'m>) -> Option<Member<'m>> {
        let goes_on = self.charge(VISIT, member.name().len() + member.value().len());
        goes_on.then(|| member.with_offset(self.offset))
    }

    /// Returns true unless the member's own expiry has passed, which only fields of hashes have.
    #[inline]
    pub fn shows(&self, member: &Member<'_>) -> bool {
        member.is_visible(self.now)
    }

    /// The rank of a member, from 0: by its score in a sorted set, by its place in a list.
    pub fn rank(&self, name: &[u8]) -> Option<usize> {
        self.found.as_ref()?.rank(name)
    }

    /// Number of members of a sorted set that sort before `score` and `name`.
    pub fn count_before(&self, score: f64, name: &[u8]) -> usize {
        self.found.as_ref().map_or(0, |found| found.count_before(score, name))
    }

    /// See [`Collection::count_below`].
    pub(crate) fn count_below(&self, name: &[u8]) -> usize {
        self.charge(LOOKUP, 0);
        self.found.as_ref().map_or(0, |found| found.count_below(name))
    }

    /// See [`Collection::extents`].
    pub(crate) fn extents(&self) -> Cow<'_, RunExtents> {
        self.found.as_ref().map(|found| found.extents()).unwrap_or_default()
    }

    /// See [`Collection::indexed_by`].
    pub(crate) fn indexed_by<'m>(
        &'m self,
        number: u64,
        from: &[u8],
        to: &[u8],
    ) -> (usize, impl Iterator<Item = Member<'m>> + use<'m, C, M>) {
        let found = self.found.as_ref().filter(|_| self.charge(LOOKUP, 0));
        let (count, all) = found.map(|found| found.indexed_by(number, from, to)).unzip();
        (count.unwrap_or(0), all.into_iter().flatten().map_while(|member| self.visit(member)))
    }

    /// The members with these ranks, in the order in which Redis lists them. Ranks count expired
    /// fields: see [`Members::shows`].
    ///
    /// A small hash or set is in the order in which its members were first written, except that a
    /// set of integers is ascending. A large one is in an arbitrary order, the same on every node.
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = Member<'_>> {
        let is_sorted = self.of.has_positions() && self.ranks() <= MAX_ORDERED_ELEMENTS;
        let mut sorted =
            if is_sorted { self.sorted(ranks.clone()) } else { Vec::new() }.into_iter();
        let mut others = self.found.as_ref().filter(|_| !is_sorted).map(|found| found.range(ranks));
        iter::from_fn(move || match &mut others {
            Some(others) => self.visit(others.next()?),
            None => sorted.next(),
        })
    }

    /// The members with these ranks, in the order of their positions.
    fn sorted(&self, ranks: Range<usize>) -> Vec<Member<'_>> {
        let mut sorted = Vec::with_capacity(self.ranks());
        sorted.extend(self.indexed(0..MAX_ORDERED_ELEMENTS));
        sorted.sort_unstable_by_key(|member| member.position);
        // Integers share a position, and so do members that two islands have added.
        for equal in sorted.chunk_by_mut(|one, other| one.position == other.position) {
            equal.sort_by_cached_key(|it| (as_integer(it.name()), it.clone().into_name()));
        }
        sorted.truncate(ranks.end);
        sorted.drain(..ranks.start.min(sorted.len()));
        sorted
    }

    /// Passes the values of the elements of a list with these ranks to `visit`. That is faster than
    /// [`Members::range`], which also unpacks their names.
    pub fn values(&self, ranks: Range<usize>, mut visit: impl FnMut(&[u8])) {
        debug_assert_eq!(self.of, CollectionType::List, "other values may have increments");
        let Some(found) = &self.found else { return };
        found.values(ranks, &mut |value| {
            let goes_on = self.charge(VISIT, value.len());
            goes_on.then(|| visit(value)).is_some()
        });
    }

    /// The member of a list, a sorted set or a stream that has this rank.
    #[inline]
    pub fn nth(&self, rank: usize) -> Option<Member<'_>> {
        self.visit(self.found.as_ref()?.nth(rank)?)
    }

    /// The members with these ranks in the store's index.
    fn indexed(&self, ranks: Range<usize>) -> impl Iterator<Item = Member<'_>> + use<'_, C, M> {
        let mut all = self.found.as_ref().map(|found| found.range(ranks));
        iter::from_fn(move || self.visit(all.as_mut()?.next()?))
    }

    /// For a list or a sorted set, the members of [`Members::range`] from the last to the first.
    pub fn range_back(&self, ranks: Range<usize>) -> impl Iterator<Item = Member<'_>> {
        let mut all = self.found.as_ref().map(|found| found.range_back(ranks));
        iter::from_fn(move || self.visit(all.as_mut()?.next()?))
    }

    /// Returns copies of the names of the members with these ranks. It drops the snapshot, so that
    /// the caller can change these members without making the store copy their pages.
    pub fn into_names(self, ranks: Range<usize>) -> Vec<Bytes<'static>> {
        self.range(ranks).map(|member| Bytes::copied(member.name())).collect()
    }

    /// All members in their order, without fields that have expired.
    pub fn iter(&self) -> impl Iterator<Item = Member<'_>> {
        self.range(0..self.ranks()).filter(|member| self.shows(member))
    }

    /// The member that `random` selects, if there is any. For a random one, pass a random number.
    pub fn any(&self, random: u64) -> Option<Member<'_>> {
        let first =
            random.checked_rem(self.ranks() as u64).filter(|_| self.charge(LOOKUP, 0))? as usize;
        let earlier = iter::once(0..first).flat_map(|ranks| self.indexed(ranks));
        self.indexed(first..self.ranks()).chain(earlier).find(|member| self.shows(member))
    }

    /// Continues a scan at `cursor`, or starts one at 0. Passes about `count` members to `visit`, and
    /// returns the next cursor, which is 0 at the end and valid on every node. Members that exist
    /// throughout a scan are passed once.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(Member<'_>)) -> u64 {
        let Some(found) = &self.found else { return 0 };
        found.scan(cursor, count, &mut |member| {
            if self.shows(&member)
                && let Some(member) = self.visit(member)
            {
                visit(member);
            }
        })
    }

    /// Approximate memory of the collection, in bytes: that of its pages.
    pub fn bytes(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.bytes())
    }
}
