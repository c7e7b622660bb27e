//! The causal context, by origin: the dots that were seen, those that are live, and those that were
//! removed ahead.

use crate::clock::live::LiveDots;
use crate::clock::{Dot, DotSet, VersionVector};
use crate::id::{Incarnation, mix};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// Sets of dots of several origins.
pub type Dots = BTreeMap<Incarnation, DotSet>;

/// Adds the dots `more` to `dots`.
pub(crate) fn unite(dots: &mut Dots, more: &Dots) {
    more.iter().for_each(|(origin, more)| *dots.entry(*origin).or_default() |= more);
}

impl Dot {
    /// The highest sequence number that a peer may send. The margin keeps sums from overflowing.
    pub const MAX_SEQ: u64 = u64::MAX >> 3;

    /// Returns each of `dots`, in order.
    pub fn each(dots: &Dots) -> impl Iterator<Item = Dot> + '_ {
        dots.iter().flat_map(|(&origin, seqs)| seqs.iter().map(move |seq| Dot { origin, seq }))
    }

    /// Returns true if the dot is one of `dots`.
    pub fn is_in(self, dots: &Dots) -> bool {
        dots.get(&self.origin).is_some_and(|of_origin| of_origin.contains(self.seq))
    }
}

/// The causal state of an origin that is not settled (stored compactly).
#[derive(Default, Debug)]
struct Known {
    /// Sequence number up to which all dots of the origin were taken in: its component of `seen`.
    seen: u64,
    /// The live dots of the origin, tombstones included.
    live: LiveDots,
    /// Sum of [`fingerprint_of`](crate::fingerprint_of) over the live values of the origin.
    sum: u64,
    /// Dots of the origin above `seen` that were superseded before they arrived.
    removed_ahead: DotSet,
    /// True if `seen` moved since the last report.
    news: bool,
}

/// `seen`, the live dots, their sums and `removed_ahead` of one table, by origin.
///
/// A dot covered by `seen` and not live is dead, for ever, unless it is reclaimed (rule 18).
#[derive(Default, Debug)]
pub struct Origins {
    /// The origins that are not settled, sorted. Each op needs several lookups here, and most
    /// clusters have few origins: a binary search in a vector takes half as long as a tree lookup.
    known: Vec<(Incarnation, Known)>,
    /// A guess at the position in `known` that the next lookup wants: that of the last change.
    latest: usize,
    /// The components of `seen` for origins that are gone, and that have nothing live or removed
    /// ahead. A table keeps thousands of them for ever (rule 5), so each takes as little memory as
    /// possible.
    settled: BTreeMap<Incarnation, u64>,
    removed_ahead: usize,
}

/// Number of parts in the digest, the checksums over the origins that a sync request omits.
pub const DIGEST_PARTS: usize = 256;

/// The part of the digest that an origin belongs to.
pub fn digest_part(origin: Incarnation) -> usize {
    (mix(origin.0) % DIGEST_PARTS as u64) as usize
}

impl Origins {
    /// The sequence number up to which the dots of `origin` were taken in without a gap.
    #[inline]
    pub fn seen(&self, origin: Incarnation) -> u64 {
        match self.known(origin) {
            Some(known) => known.seen,
            None => self.seen_of_settled(origin),
        }
    }

    #[cold]
    fn seen_of_settled(&self, origin: Incarnation) -> u64 {
        self.settled.get(&origin).copied().unwrap_or(0)
    }

    #[inline]
    fn known(&self, origin: Incarnation) -> Option<&Known> {
        let at = self.place(origin).ok()?;
        self.known.get(at).map(|(_, known)| known)
    }

    /// Position of `origin` in the sorted list of origins that are not settled, or the position
    /// where it would be inserted.
    #[inline]
    fn place(&self, origin: Incarnation) -> Result<usize, usize> {
        match self.known.get(self.latest) {
            Some((known, _)) if *known == origin => Ok(self.latest),
            _ => self.search(origin),
        }
    }

    #[inline(never)]
    fn search(&self, origin: Incarnation) -> Result<usize, usize> {
        self.known.binary_search_by_key(&origin, |(known, _)| *known)
    }

    /// The complete version vector `seen`.
    pub fn seen_vector(&self) -> VersionVector {
        let known = self.known.iter().map(|(origin, known)| (*origin, known.seen));
        known.chain(self.settled.iter().map(|(origin, seq)| (*origin, *seq))).collect()
    }

    /// Returns the components of `seen` that moved since the last call.
    pub fn take_news(&mut self) -> VersionVector {
        let moved = self.known.iter_mut().filter(|(_, known)| known.news);
        let news = moved.map(|(origin, known)| {
            known.news = false;
            (*origin, known.seen)
        });
        news.collect()
    }

    /// Returns true if `holds` is true for every component of `seen`. Origins that change often are
    /// tested first.
    pub fn all_seen(&self, mut holds: impl FnMut(Incarnation, u64) -> bool) -> bool {
        self.known.iter().all(|(origin, known)| known.seen == 0 || holds(*origin, known.seen))
            && self.settled.iter().all(|(origin, seen)| holds(*origin, *seen))
    }

    /// Returns true if `seen` includes all of `vector`.
    pub fn covers_all(&self, vector: &VersionVector) -> bool {
        vector.iter().all(|(origin, seq)| seq <= self.seen(origin))
    }

    /// Returns true if an event with this `dot` must be refused: the dot is covered, live, or was
    /// removed ahead.
    #[inline]
    pub fn refuses(&self, dot: Dot) -> bool {
        match self.known(dot.origin) {
            Some(known) => {
                dot.seq <= known.seen
                    || known.live.contains(dot.seq)
                    || known.removed_ahead.contains(dot.seq)
            }
            None => dot.seq <= self.seen(dot.origin),
        }
    }

    /// Returns the mutable state of `origin`, which is no longer settled afterwards.
    #[inline]
    fn unsettle(&mut self, origin: Incarnation) -> &mut Known {
        let at = self.place(origin).unwrap_or_else(|at| self.add_at(at, origin));
        self.latest = at;
        &mut self.known[at].1
    }

    /// Makes `origin` the one with the position `at` among those that are not settled.
    #[cold]
    fn add_at(&mut self, at: usize, origin: Incarnation) -> usize {
        // The entry moves, because an origin is in one of the two maps only.
        let seen = self.settled.remove(&origin).unwrap_or(0);
        self.known.insert(at, (origin, Known { seen, ..Known::default() }));
        at
    }

    /// Stores those origins compactly that are not in `present` and have no live or removed-ahead
    /// dots.
    pub fn settle(&mut self, present: &BTreeSet<Incarnation>) {
        let settled = &mut self.settled;
        self.known.retain_mut(|(origin, known)| {
            // An origin whose `seen` moved must stay until `take_news` reports it, which only reads
            // `known`.
            let inert = known.live.is_empty() && known.removed_ahead.is_empty() && !known.news;
            let goes = inert && !present.contains(origin);
            if goes && known.seen > 0 {
                settled.insert(*origin, known.seen);
            }
            !goes
        });
        debug_assert!(self.is_consistent());
    }

    /// Frees the memory that removed dots have left. It copies the sets that this halves.
    pub fn shrink(&mut self) {
        self.known.iter_mut().for_each(|(_, known)| known.live.shrink());
    }

    /// Returns true if each origin is kept once, and its removed-ahead dots lie above `seen` and
    /// are counted.
    fn is_consistent(&self) -> bool {
        let ahead: u64 = self.known.iter().map(|(_, known)| known.removed_ahead.len()).sum();
        ahead == self.removed_ahead as u64
            && self.known.is_sorted_by(|(one, _), (next, _)| one < next)
            && self.known.iter().all(|(origin, known)| {
                !self.settled.contains_key(origin)
                    && known.removed_ahead.min().is_none_or(|first| first > known.seen)
            })
    }

    /// Number of origins that are not settled.
    pub fn unsettled(&self) -> usize {
        self.known.len()
    }

    /// Adds the live `dot`. Its value adds `print` to the fingerprint; a tombstone has none.
    #[inline]
    pub fn insert(&mut self, dot: Dot, print: Option<u64>) {
        let known = self.unsettle(dot.origin);
        known.live.insert(dot.seq);
        // A sum does not depend on the order, and a value can be taken out of it again.
        known.sum = known.sum.wrapping_add(print.unwrap_or(0));
    }

    /// Takes the expired value `dot`, whose share is `print`, out of the fingerprint. The dot stays
    /// live as a tombstone.
    pub fn expire(&mut self, dot: Dot, print: u64) {
        let known = self.unsettle(dot.origin);
        known.sum = known.sum.wrapping_sub(print);
    }

    /// Removes the live `dot`: a value whose share of the fingerprint is `print`, or a tombstone.
    #[inline]
    pub fn remove(&mut self, dot: Dot, print: Option<u64>) {
        let known = self.unsettle(dot.origin);
        known.live.remove(dot.seq);
        known.sum = known.sum.wrapping_sub(print.unwrap_or(0));
        // Above `seen`, only the removed-ahead set marks a dot as dead. Without it, a sync could
        // restore the dot.
        if dot.seq > known.seen {
            self.remember_removed(dot);
        }
    }

    /// Adds to the causal context that `dot`, which has no value here, was removed.
    pub fn remember_removed(&mut self, dot: Dot) {
        // A dot that `seen` covers needs no entry: it is dead because it is not live.
        if dot.seq > self.seen(dot.origin)
            && self.unsettle(dot.origin).removed_ahead.insert(dot.seq)
        {
            self.removed_ahead += 1;
        }
    }

    /// Takes back that `dot` was removed ahead, because it is restored (rule 18).
    pub fn forget_removed(&mut self, dot: Dot) {
        self.removed_ahead -= usize::from(self.unsettle(dot.origin).removed_ahead.remove(dot.seq));
    }

    /// Forgets which dots of `origin` are dead. Only a strict table may: see rule 17.
    pub fn rewind(&mut self, origin: Incarnation) {
        let known = self.unsettle(origin);
        known.seen = 0;
        self.removed_ahead -= core::mem::take(&mut known.removed_ahead).len() as usize;
    }

    /// Advances `seen` for `origin`. Removed-ahead dots that are now covered are forgotten, because
    /// a covered dot that is not live is dead anyway.
    #[inline]
    pub fn advance(&mut self, origin: Incarnation, seq: u64) {
        // `seen` never shrinks: a dot that was covered once and is not live must stay dead.
        if seq <= self.seen(origin) {
            return;
        }
        let known = self.unsettle(origin);
        known.seen = seq;
        known.news = true;
        // The set is usually empty, and the check saves a search for each op.
        if !known.removed_ahead.is_empty() {
            self.removed_ahead -= known.removed_ahead.remove_range(..=seq) as usize;
        }
    }

    /// The live dots of `origin`. This copies the set, so use it once for a sync, not for an op.
    pub fn live(&self, origin: Incarnation) -> Option<DotSet> {
        self.known(origin).map(|known| known.live.to_set())
    }

    /// The live dots of `origin` above `seq`. This copies nothing if there are none.
    pub fn live_above(&self, origin: Incarnation, seq: u64) -> DotSet {
        self.known(origin).map(|known| known.live.above(seq)).unwrap_or_default()
    }

    /// Returns true if a dot is live above the `reach` of its origin.
    pub fn has_live_above(&self, reach: impl Fn(Incarnation) -> u64) -> bool {
        self.known.iter().any(|(origin, known)| !known.live.above(reach(*origin)).is_empty())
    }

    /// A copy of the live dots of all origins.
    pub fn all_live(&self) -> Dots {
        let all = self.known.iter().map(|(origin, it)| (*origin, it.live.to_set()));
        all.filter(|(_, live)| !live.is_empty()).collect()
    }

    /// Number of live dots of `origin`.
    pub fn live_count(&self, origin: Incarnation) -> u64 {
        self.known(origin).map_or(0, |known| known.live.len())
    }

    /// Returns true if `dot` is live.
    #[inline]
    pub fn is_live(&self, dot: Dot) -> bool {
        self.known(dot.origin).is_some_and(|known| known.live.contains(dot.seq))
    }

    /// The checksum of the live values of `origin`.
    pub fn sum(&self, origin: Incarnation) -> u64 {
        self.known(origin).map_or(0, |known| known.sum)
    }

    /// The checksums of all origins that have live values.
    pub fn sums(&self) -> BTreeMap<Incarnation, u64> {
        let sums = self.known.iter().map(|(origin, known)| (*origin, known.sum));
        sums.filter(|(_, sum)| *sum != 0).collect()
    }

    /// Checksums over the origins that are not `named`, one for each part of the digest. Equal
    /// checksums mean that these origins have equal `seen` and equal live values.
    pub fn digest(&self, named: impl Fn(Incarnation) -> bool) -> Vec<u64> {
        let mut parts = alloc::vec![0u64; DIGEST_PARTS];
        let mut add = |origin: Incarnation, seen: u64, sum: u64| {
            // An origin without events must not count, because one of the two nodes may not know
            // it.
            if (seen > 0 || sum != 0) && !named(origin) {
                let part = &mut parts[digest_part(origin)];
                *part = part.wrapping_add(mix(origin.0 ^ mix(seen ^ mix(sum))));
            }
        };
        self.known.iter().for_each(|(origin, known)| add(*origin, known.seen, known.sum));
        self.settled.iter().for_each(|(origin, seen)| add(*origin, *seen, 0));
        parts
    }

    /// Number of origins that the table has ever known.
    pub fn len(&self) -> usize {
        self.known.len() + self.settled.len()
    }

    /// Returns true if the table has never known any origin.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The live dots that `seen` does not cover.
    pub fn live_beyond_seen(&self) -> Dots {
        let beyond = self.known.iter().map(|(origin, it)| (*origin, it.live.above(it.seen)));
        beyond.filter(|(_, live)| !live.is_empty()).collect()
    }

    /// Every dot that was removed ahead.
    pub fn removed_ahead(&self) -> Dots {
        let some = self.known.iter().filter(|(_, known)| !known.removed_ahead.is_empty());
        some.map(|(origin, known)| (*origin, known.removed_ahead.clone())).collect()
    }

    /// Number of dots that were removed ahead.
    pub fn removed_ahead_len(&self) -> usize {
        self.removed_ahead
    }

    /// Every origin that the table has ever known.
    pub fn iter(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.known.iter().map(|(origin, _)| *origin).chain(self.settled.keys().copied())
    }

    /// The checksum of all live values: equal `seen` and equal fingerprint mean equal tables.
    pub fn fingerprint(&self) -> u64 {
        self.known.iter().fold(0u64, |sum, (_, known)| sum.wrapping_add(known.sum))
    }
}
