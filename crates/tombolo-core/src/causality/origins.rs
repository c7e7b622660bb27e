//! The causal context of a table: which dots it has seen, and which of them are live.
//!
//! For each origin, [`Origins`] keeps:
//!
//! - `seen`: the sequence number up to which all writes were applied without a gap.
//! - The *live* dots, whose versions are stored, and a checksum of their values.
//! - The *pending removals*: dots above `seen` that are already overwritten or deleted.
//!
//! For example, node A writes `x` as A.7, and node B overwrites it as B.3. If node C gets B.3
//! first, C records A.7 as a pending removal, and refuses A.7 when it arrives. Once C's `seen`
//! covers A.7, the pending removal is dropped, because a covered dot that is not live is dead
//! anyway.
//!
//! Every restart of a node adds an origin. So an origin that has left the cluster, and has neither
//! live dots nor pending removals, becomes *inactive*: only its `seen` is kept. All other origins
//! are *active*.
//!
//! Invariants:
//!
//! - A dot that `seen` covers and that is not live is dead for ever, unless it is reclaimed
//!   (rule "Expired collections").
//! - `seen` never shrinks, except in a strict table, and no origin is ever dropped from it
//!   (rule "Origins are never forgotten").
//! - Every pending removal is above `seen`.

use super::live_dots::LiveDots;
use super::{Dot, DotSet, VersionVector};
use crate::id::{Incarnation, mix};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The number of groups into which [`Origins::digest`] divides the origins. An old table knows
/// thousands of processes that have ended. Instead of listing them all, a sync request sends one
/// checksum for each group.
pub const DIGEST_PARTS: usize = 256;

/// Sets of dots of several origins.
pub type Dots = BTreeMap<Incarnation, DotSet>;

/// Adds the dots `more` to `dots`.
pub(crate) fn unite(dots: &mut Dots, more: &Dots) {
    more.iter().for_each(|(origin, more)| *dots.entry(*origin).or_default() |= more);
}

impl Dot {
    /// The highest sequence number that a peer may send. The margin to `u64::MAX` keeps arithmetic
    /// on sequence numbers from overflowing.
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

/// What a table knows about the writes of one *active* origin: any origin that
/// [`Origins::deactivate`] has not reduced to its `seen` alone.
#[derive(Default, Debug)]
struct OriginState {
    /// The origin's component of `seen`: all its writes up to this sequence number were applied.
    seen: u64,
    /// The live dots of the origin, tombstones included.
    live: LiveDots,
    /// Sum of [`fingerprint_of`](crate::fingerprint_of) over the live values of the origin.
    checksum: u64,
    /// The origin's dots above `seen` that were overwritten or deleted. They are refused if they
    /// arrive.
    pending_removals: DotSet,
    /// True if `seen` has advanced since it was last reported to the peers.
    is_unreported: bool,
}

/// Says which writes a table has applied, and which of them are still stored. This is known as the
/// table's *causal context*. For each origin it has `seen`, the live dots, a checksum of their
/// values, and the *pending removals*: dots that were overwritten or deleted before `seen` covered
/// them.
///
/// Invariant: each origin is in either `active` or `inactive`.
#[derive(Default, Debug)]
pub struct Origins {
    /// The origins with their full state, sorted by origin. Each op needs several lookups here, and
    /// most clusters have few origins, so a binary search in a vector takes half as long as a tree
    /// lookup.
    active: Vec<(Incarnation, OriginState)>,
    /// The position in `active` of the origin that changed last. Lookups try it first.
    latest: usize,
    /// The origins that have left the cluster and of which only the sequence number in `seen`
    /// remains. A table keeps thousands of them for ever (rule "Origins are never forgotten"), so
    /// each takes as little memory as possible.
    inactive: BTreeMap<Incarnation, u64>,
    pending_removals: usize,
}

/// Returns the index of the checksum in [`Origins::digest`] that `origin` contributes to.
pub fn digest_part(origin: Incarnation) -> usize {
    (mix(origin.0) % DIGEST_PARTS as u64) as usize
}

impl Origins {
    /// The sequence number up to which the dots of `origin` were applied without a gap.
    #[inline]
    pub fn seen(&self, origin: Incarnation) -> u64 {
        match self.active_state(origin) {
            Some(active) => active.seen,
            None => self.seen_of_inactive(origin),
        }
    }

    #[cold]
    fn seen_of_inactive(&self, origin: Incarnation) -> u64 {
        self.inactive.get(&origin).copied().unwrap_or(0)
    }

    #[inline]
    fn active_state(&self, origin: Incarnation) -> Option<&OriginState> {
        let at = self.position(origin).ok()?;
        self.active.get(at).map(|(_, active)| active)
    }

    /// Returns the position of `origin` in `active`, or the position at which to insert it.
    #[inline]
    fn position(&self, origin: Incarnation) -> Result<usize, usize> {
        match self.active.get(self.latest) {
            Some((active, _)) if *active == origin => Ok(self.latest),
            _ => self.search(origin),
        }
    }

    #[inline(never)]
    fn search(&self, origin: Incarnation) -> Result<usize, usize> {
        self.active.binary_search_by_key(&origin, |(active, _)| *active)
    }

    /// The complete version vector `seen`.
    pub fn seen_vector(&self) -> VersionVector {
        let active = self.active.iter().map(|(origin, active)| (*origin, active.seen));
        active.chain(self.inactive.iter().map(|(origin, seq)| (*origin, *seq))).collect()
    }

    /// Returns the components of `seen` that have advanced since the last call, for the next report
    /// to the peers.
    pub fn take_news(&mut self) -> VersionVector {
        let moved = self.active.iter_mut().filter(|(_, active)| active.is_unreported);
        let is_unreported = moved.map(|(origin, active)| {
            active.is_unreported = false;
            (*origin, active.seen)
        });
        is_unreported.collect()
    }

    /// Returns true if `predicate` is true for every origin in `seen` and its sequence number. The
    /// inactive origins, which have left the cluster and may be thousands, are tested last.
    pub fn all_seen(&self, mut predicate: impl FnMut(Incarnation, u64) -> bool) -> bool {
        self.active
            .iter()
            .all(|(origin, active)| active.seen == 0 || predicate(*origin, active.seen))
            && self.inactive.iter().all(|(origin, seen)| predicate(*origin, *seen))
    }

    /// Returns true if `seen` includes all of `vector`.
    pub fn covers_all(&self, vector: &VersionVector) -> bool {
        vector.iter().all(|(origin, seq)| seq <= self.seen(origin))
    }

    /// Returns true if a version with this `dot` must not be stored, because it is stored already
    /// or was removed.
    #[inline]
    pub fn refuses(&self, dot: Dot) -> bool {
        match self.active_state(dot.origin) {
            Some(active) => {
                dot.seq <= active.seen
                    || active.live.contains(dot.seq)
                    || active.pending_removals.contains(dot.seq)
            }
            None => dot.seq <= self.seen(dot.origin),
        }
    }

    /// Returns the mutable state of `origin`. If the origin is not in `active` yet, adds it there
    /// first.
    #[inline]
    fn activate(&mut self, origin: Incarnation) -> &mut OriginState {
        let at = self.position(origin).unwrap_or_else(|at| self.add_at(at, origin));
        self.latest = at;
        &mut self.active[at].1
    }

    /// Inserts `origin` into `active` at the position `at`.
    #[cold]
    fn add_at(&mut self, at: usize, origin: Incarnation) -> usize {
        // An origin is either active or inactive, never both.
        let seen = self.inactive.remove(&origin).unwrap_or(0);
        self.active.insert(at, (origin, OriginState { seen, ..OriginState::default() }));
        at
    }

    /// Saves memory for the origins that have left the cluster. `present` lists the processes that
    /// have not left. Any other origin moves from `active` to the more compact map `inactive`, once
    /// it has neither live dots nor pending removals.
    pub fn deactivate(&mut self, present: &BTreeSet<Incarnation>) {
        let inactive = &mut self.inactive;
        self.active.retain_mut(|(origin, active)| {
            // An origin whose `seen` has advanced must stay active until `take_news` has reported
            // the change, because `take_news` reads only active origins.
            let inert = active.live.is_empty()
                && active.pending_removals.is_empty()
                && !active.is_unreported;
            let goes = inert && !present.contains(origin);
            if goes && active.seen > 0 {
                inactive.insert(*origin, active.seen);
            }
            !goes
        });
        debug_assert!(self.is_consistent());
    }

    /// Frees the memory that removed dots have left unused in the sets of live dots. A set is
    /// copied if the copy takes less than half the memory.
    pub fn shrink(&mut self) {
        self.active.iter_mut().for_each(|(_, active)| active.live.shrink());
    }

    /// Checks the invariants: each origin is stored once, and its pending removals are above `seen`
    /// and are counted.
    fn is_consistent(&self) -> bool {
        let ahead: u64 = self.active.iter().map(|(_, active)| active.pending_removals.len()).sum();
        ahead == self.pending_removals as u64
            && self.active.is_sorted_by(|(one, _), (next, _)| one < next)
            && self.active.iter().all(|(origin, active)| {
                !self.inactive.contains_key(origin)
                    && active.pending_removals.min().is_none_or(|first| first > active.seen)
            })
    }

    /// The number of origins whose full state is kept, because [`Origins::deactivate`] has not
    /// reduced them to their `seen`.
    pub fn active_count(&self) -> usize {
        self.active.len()
    }

    /// Adds the live `dot`. `fingerprint` is the hash of its value, or `None` for a tombstone.
    #[inline]
    pub fn insert(&mut self, dot: Dot, fingerprint: Option<u64>) {
        let active = self.activate(dot.origin);
        active.live.insert(dot.seq);
        // The checksum is a sum, so it does not depend on the order, and a value can be subtracted
        // again.
        active.checksum = active.checksum.wrapping_add(fingerprint.unwrap_or(0));
    }

    /// Subtracts the `fingerprint` of the expired value `dot` from the checksum. The dot stays live
    /// as a tombstone.
    pub fn expire(&mut self, dot: Dot, fingerprint: u64) {
        let active = self.activate(dot.origin);
        active.checksum = active.checksum.wrapping_sub(fingerprint);
    }

    /// Removes the live `dot`. `fingerprint` is the hash of its value, or `None` for a tombstone.
    #[inline]
    pub fn remove(&mut self, dot: Dot, fingerprint: Option<u64>) {
        let active = self.activate(dot.origin);
        active.live.remove(dot.seq);
        active.checksum = active.checksum.wrapping_sub(fingerprint.unwrap_or(0));
        // `seen` does not cover this dot, so without a note the dot would look as if it had never
        // arrived, and a sync could bring the version back. Note it as a pending removal.
        if dot.seq > active.seen {
            self.remember_removed(dot);
        }
    }

    /// Records that `dot`, which is not stored here, was overwritten or deleted.
    pub fn remember_removed(&mut self, dot: Dot) {
        // A dot that `seen` covers needs no entry: it is dead because it is not live.
        if dot.seq > self.seen(dot.origin)
            && self.activate(dot.origin).pending_removals.insert(dot.seq)
        {
            self.pending_removals += 1;
        }
    }

    /// Forgets that `dot` was removed, so that its version can be stored again. This is for a
    /// version that this node had reclaimed, and that a sync now restores
    /// (rule "Expired collections").
    pub fn forget_removed(&mut self, dot: Dot) {
        self.pending_removals -=
            usize::from(self.activate(dot.origin).pending_removals.remove(dot.seq));
    }

    /// Sets the `seen` of `origin` back to 0, and forgets which of its dots were removed. Only a
    /// strict table may do that, when it installs a snapshot (rule "Strict tables").
    pub fn rewind(&mut self, origin: Incarnation) {
        let active = self.activate(origin);
        active.seen = 0;
        self.pending_removals -= core::mem::take(&mut active.pending_removals).len() as usize;
    }

    /// Raises the `seen` of `origin` to `seq`. The pending removals up to `seq` are no longer
    /// needed, and are dropped: a dot that `seen` covers and that is not live is dead anyway.
    #[inline]
    pub fn advance(&mut self, origin: Incarnation, seq: u64) {
        // `seen` never shrinks: a dot that was covered once and is not live must stay dead.
        if seq <= self.seen(origin) {
            return;
        }
        let active = self.activate(origin);
        active.seen = seq;
        active.is_unreported = true;
        // The set is usually empty, and the check saves a search for each op.
        if !active.pending_removals.is_empty() {
            self.pending_removals -= active.pending_removals.remove_range(..=seq) as usize;
        }
    }

    /// The live dots of `origin`. This copies the set, so use it once for a sync, not for an op.
    pub fn live(&self, origin: Incarnation) -> Option<DotSet> {
        self.active_state(origin).map(|active| active.live.to_set())
    }

    /// The live dots of `origin` above `seq`. This copies nothing if there are none.
    pub fn live_above(&self, origin: Incarnation, seq: u64) -> DotSet {
        self.active_state(origin).map(|active| active.live.above(seq)).unwrap_or_default()
    }

    /// Returns true if any live dot is above the sequence number that `seq_of` returns for its
    /// origin.
    pub fn has_live_above(&self, seq_of: impl Fn(Incarnation) -> u64) -> bool {
        self.active.iter().any(|(origin, active)| !active.live.above(seq_of(*origin)).is_empty())
    }

    /// A copy of the live dots of all origins.
    pub fn all_live(&self) -> Dots {
        let all = self.active.iter().map(|(origin, it)| (*origin, it.live.to_set()));
        all.filter(|(_, live)| !live.is_empty()).collect()
    }

    /// Number of live dots of `origin`.
    pub fn live_count(&self, origin: Incarnation) -> u64 {
        self.active_state(origin).map_or(0, |active| active.live.len())
    }

    /// Returns true if `dot` is live.
    #[inline]
    pub fn is_live(&self, dot: Dot) -> bool {
        self.active_state(dot.origin).is_some_and(|active| active.live.contains(dot.seq))
    }

    /// The checksum of the live values of `origin`.
    pub fn checksum(&self, origin: Incarnation) -> u64 {
        self.active_state(origin).map_or(0, |active| active.checksum)
    }

    /// The checksums of all origins that have live values.
    pub fn checksums(&self) -> BTreeMap<Incarnation, u64> {
        let checksums = self.active.iter().map(|(origin, active)| (*origin, active.checksum));
        checksums.filter(|(_, checksum)| *checksum != 0).collect()
    }

    /// Summarises the origins that a sync request does not list one by one, which are those for
    /// which `named` is false. The origins are divided into [`DIGEST_PARTS`] groups by their ids,
    /// and the result has one checksum for each group. If two nodes compute the same checksum for a
    /// group, both have the same `seen` and the same live values for each origin of that group.
    pub fn digest(&self, named: impl Fn(Incarnation) -> bool) -> Vec<u64> {
        let mut parts = alloc::vec![0u64; DIGEST_PARTS];
        let mut add = |origin: Incarnation, seen: u64, checksum: u64| {
            // An origin without writes must not count, because one of the two nodes may not know
            // it.
            if (seen > 0 || checksum != 0) && !named(origin) {
                let part = &mut parts[digest_part(origin)];
                *part = part.wrapping_add(mix(origin.0 ^ mix(seen ^ mix(checksum))));
            }
        };
        self.active.iter().for_each(|(origin, active)| add(*origin, active.seen, active.checksum));
        self.inactive.iter().for_each(|(origin, seen)| add(*origin, *seen, 0));
        parts
    }

    /// Number of origins that the table has ever known.
    pub fn len(&self) -> usize {
        self.active.len() + self.inactive.len()
    }

    /// Returns true if the table has never known any origin.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The live dots that `seen` does not cover.
    pub fn live_beyond_seen(&self) -> Dots {
        let beyond = self.active.iter().map(|(origin, it)| (*origin, it.live.above(it.seen)));
        beyond.filter(|(_, live)| !live.is_empty()).collect()
    }

    /// Returns a copy of the *pending removals*: the dots that are known to be overwritten or
    /// deleted, although `seen` does not cover them yet.
    pub fn pending_removals(&self) -> Dots {
        let some = self.active.iter().filter(|(_, active)| !active.pending_removals.is_empty());
        some.map(|(origin, active)| (*origin, active.pending_removals.clone())).collect()
    }

    /// The number of dots that are known to be overwritten or deleted, although `seen` does not
    /// cover them yet.
    pub fn pending_removals_len(&self) -> usize {
        self.pending_removals
    }

    /// Every origin that the table has ever known.
    pub fn iter(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.active.iter().map(|(origin, _)| *origin).chain(self.inactive.keys().copied())
    }

    /// Returns the table's *fingerprint*, a checksum of all its live values. If two nodes have the
    /// same `seen` and the same fingerprint, their tables are equal.
    pub fn fingerprint(&self) -> u64 {
        self.active
            .iter()
            .fold(0u64, |checksum, (_, active)| checksum.wrapping_add(active.checksum))
    }
}
