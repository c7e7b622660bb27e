//! Causality: dots, version vectors, and the sets of dots that a table keeps.
//!
//! Every write has a unique id, its [`Dot`]. A [`VersionVector`] summarises many dots:
//! `{A: 7, B: 3}` covers A.1 to A.7 and B.1 to B.3.
//!
//! Together they let two nodes compare their data without tombstones. Suppose that node B stores
//! `x` with the dot A.5, and node A does not. If A's version vector covers A.5, then A has had that
//! write and removed it, so B removes `x` too. Otherwise A has never received the write, and B
//! sends it. [`Origins`] has this state for one table.
//!
//! See Preguiça et al., "Dotted Version Vectors", and Bieniusa et al., "An Optimized Conflict-free
//! Replicated Set".
//!
//! # The causal context of a table
//!
//! The *causal context* says which dots a table has seen, and which of them are live.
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

use crate::id::{Incarnation, mix};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::iter;
use roaring::{RoaringBitmap, RoaringTreemap};

/// The id of one write or delete: its origin, and a sequence number that counts the origin's writes
/// to the table from 1 without a gap.
///
/// The order of dots only serves sorted collections, and breaks ties between equal timestamps. It
/// does not say which write came first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Dot {
    /// The incarnation that wrote.
    pub origin: Incarnation,
    /// Sequence number among the origin's writes to the table, from 1.
    pub seq: u64,
}

/// A version vector: for each origin a sequence number, which covers all dots of the origin up to
/// that number.
///
/// An origin that is absent counts as 0.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VersionVector(BTreeMap<Incarnation, u64>);

impl VersionVector {
    /// The vector that covers nothing.
    pub const fn new() -> Self {
        VersionVector(BTreeMap::new())
    }

    /// Returns the highest sequence number of `origin` that the vector covers, or 0.
    pub fn seq_of(&self, origin: Incarnation) -> u64 {
        self.0.get(&origin).copied().unwrap_or(0)
    }

    /// Returns true if the vector covers `dot`.
    pub fn covers(&self, dot: Dot) -> bool {
        dot.seq <= self.seq_of(dot.origin)
    }

    /// Returns true if this vector covers everything that `other` covers.
    pub fn includes(&self, other: &VersionVector) -> bool {
        other.iter().all(|(origin, seq)| seq <= self.seq_of(origin))
    }

    /// Raises the component of `origin` to at least `seq`.
    pub fn raise(&mut self, origin: Incarnation, seq: u64) {
        // Zeros are not stored, so that vectors which cover the same dots compare equal.
        if seq > 0 {
            let seen_seq = self.0.entry(origin).or_insert(0);
            *seen_seq = (*seen_seq).max(seq);
        }
    }

    /// Raises each component to at least that of `other` (the join of the semilattice).
    pub fn join(&mut self, other: &VersionVector) {
        for (origin, seq) in other.iter() {
            self.raise(origin, seq);
        }
    }

    /// The components of this vector that are higher than in `base`.
    pub fn beyond(&self, base: &VersionVector) -> VersionVector {
        self.iter().filter(|(origin, seq)| *seq > base.seq_of(*origin)).collect()
    }

    /// Returns the difference from `base` to this vector, for sending to a node that has `base`.
    /// The result lists each origin whose sequence number differs, with the number in this vector,
    /// which may be lower than in `base`.
    pub fn changes_from(&self, base: &VersionVector) -> BTreeMap<Incarnation, u64> {
        let mut changes: BTreeMap<Incarnation, u64> =
            self.iter().filter(|(origin, seq)| *seq != base.seq_of(*origin)).collect();
        // A component that is missing here must be sent as 0, or the receiver keeps the value from
        // `base`.
        let lower = base.0.keys().filter(|origin| self.seq_of(**origin) == 0);
        changes.extend(lower.map(|origin| (*origin, 0)));
        changes
    }

    /// Applies `changes`, which [`VersionVector::changes_from`] made with this vector as their
    /// base.
    #[must_use]
    pub fn with_changes(&self, changes: &BTreeMap<Incarnation, u64>) -> VersionVector {
        let mut changed = self.clone();
        for (origin, seq) in changes {
            match seq {
                0 => changed.0.remove(origin),
                _ => changed.0.insert(*origin, *seq),
            };
        }
        changed
    }

    /// Every origin with its sequence number, sorted by origin.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Incarnation, u64)> + '_ {
        self.0.iter().map(|(origin, seq)| (*origin, *seq))
    }

    /// Number of origins in the vector.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if the vector covers no dot.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<(Incarnation, u64)> for VersionVector {
    fn from_iter<I: IntoIterator<Item = (Incarnation, u64)>>(pairs: I) -> Self {
        let mut vector = VersionVector::new();
        for (origin, seq) in pairs {
            vector.raise(origin, seq);
        }
        vector
    }
}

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

/// What a table knows about the writes of one origin. An origin that has left the cluster and has
/// no live dots needs only its `seen`, so [`Origins::deactivate`] drops this state for it.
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

/// Returns the number of the group that `origin` belongs to. A sync request may summarise each
/// group of origins by one checksum, instead of listing them (see [`Origins::digest`]).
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
    /// only its `seen` matters: it has no live dots, and no removed dots above `seen`.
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

    /// Checks the invariants: each origin is stored once, the dots in its `pending_removals` are
    /// all above its `seen`, and the total count of those dots is right.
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

    /// Raises the `seen` of `origin` to `seq`. The notes about removed dots up to `seq`
    /// (`pending_removals`) are no longer needed, and are dropped: a dot that `seen` covers and
    /// that is not live is dead anyway.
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

    /// The origins that are not deactivated. Only these can have live dots.
    pub(crate) fn active(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.active.iter().map(|(origin, _)| *origin)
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

/// [`LiveDots`] collects this many removed sequence numbers, and then removes them from its
/// compressed bitmap together, which is faster than one by one.
const REMOVAL_BATCH: usize = 64;

/// [`LiveDots`] keeps up to this many of the latest sequence numbers as plain bits, which are
/// faster to change than its compressed bitmap.
const RECENT_WINDOW: u64 = 4_096;

/// A set of sequence numbers of one origin, compressed.
pub type DotSet = RoaringTreemap;

/// The sequence numbers of an origin's live dots, tombstones included.
///
/// Every write adds one sequence number to such a set, and usually removes an older one. A
/// compressed (Roaring) bitmap stores millions of numbers in little memory, but single updates are
/// slow. So [`LiveDots`] keeps the latest numbers as plain bits, and batches the removals of older
/// ones.
///
/// A dot of a busy key or a short queue is overwritten while its number is still in the plain bits
/// of `recent`, so the number never reaches the compressed `set`. Any other overwrite removes a
/// number at a random position of `set`, which in a large table is a cache miss. Those removals are
/// applied in batches, so that the processor can overlap their misses.
#[derive(Default, Debug)]
struct LiveDots {
    /// The numbers below `first`.
    set: DotSet,
    /// Numbers that were removed, and may still be in `set`.
    removed: Vec<u64>,
    /// The first number of `recent`. Invariant: `first` is a multiple of [`RECENT_WINDOW`].
    first: u64,
    /// A bit for each number from `first` on.
    recent: Vec<u64>,
}

impl LiveDots {
    #[inline]
    fn insert(&mut self, seq: u64) {
        match self.recent_word(seq) {
            Some(at) => self.recent[at] |= bit(seq),
            None => self.insert_outside_window(seq),
        }
    }

    fn insert_outside_window(&mut self, seq: u64) {
        if seq < self.first {
            self.set.insert(seq);
            // `Replica::repair` replaces a damaged value by removing its dot and adding the same
            // dot again. Cancel the batched removal, which would otherwise delete the dot later.
            return self.removed.retain(|removed| *removed != seq);
        }
        if seq - self.first >= RECENT_WINDOW {
            self.move_recent_to_set();
            self.first = seq / RECENT_WINDOW * RECENT_WINDOW;
        }
        self.recent.resize(((seq - self.first) / 64) as usize, 0);
        self.recent.push(bit(seq));
    }

    /// Adds the recent numbers to `set` in bulk. Appending them one by one takes ten times as long.
    fn move_recent_to_set(&mut self) {
        let bytes: Vec<u8> = self.recent.drain(..).flat_map(u64::to_le_bytes).collect();
        // Given exactly 4,096 numbers, `from_lsb0_bytes` builds a bitmap that does not compare
        // equal to a bitmap with the same numbers inserted one by one. Converting half of the
        // window at a time avoids that.
        let step = RECENT_WINDOW as usize / 2;
        for (half, offset) in bytes.chunks(step / 8).zip((0..RECENT_WINDOW as u32).step_by(step)) {
            let bitmap = RoaringBitmap::from_lsb0_bytes(self.first as u32 + offset, half);
            if !bitmap.is_empty() {
                self.set |= &DotSet::from_bitmaps([((self.first >> 32) as u32, bitmap)]);
            }
        }
    }

    /// Returns the index of the word of `recent` that has the bit of `seq`.
    #[inline]
    fn recent_word(&self, seq: u64) -> Option<usize> {
        let at = seq.checked_sub(self.first)? / 64;
        (at < self.recent.len() as u64).then_some(at as usize)
    }

    #[inline]
    fn remove(&mut self, seq: u64) {
        if let Some(at) = self.recent_word(seq) {
            self.recent[at] &= !bit(seq);
        } else if seq < self.first {
            self.removed.push(seq);
            if self.removed.len() == REMOVAL_BATCH {
                self.apply_removals();
            }
        }
    }

    #[inline]
    fn contains(&self, seq: u64) -> bool {
        match self.recent_word(seq) {
            Some(at) => self.recent[at] & bit(seq) != 0,
            None => seq < self.first && self.set.contains(seq) && !self.removed.contains(&seq),
        }
    }

    fn len(&self) -> u64 {
        let recent: u32 = self.recent.iter().map(|word| word.count_ones()).sum();
        self.set.difference_len(&self.removed.iter().collect()) + u64::from(recent)
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of the numbers.
    fn to_set(&self) -> DotSet {
        let mut set = self.set.clone();
        for seq in &self.removed {
            set.remove(*seq);
        }
        set.extend(numbers(self.first, &self.recent));
        set
    }

    /// Returns the numbers above `seq`.
    fn above(&self, seq: u64) -> DotSet {
        // Usually there are none. The set may be large, so check that before copying it.
        if self.set.max().is_none_or(|max| max <= seq) {
            let passed = (seq.saturating_sub(self.first) / 64).min(self.recent.len() as u64);
            let rest =
                numbers(self.first.saturating_add(64 * passed), &self.recent[passed as usize..]);
            return rest.filter(|recent| *recent > seq).collect();
        }
        let mut above = self.to_set();
        above.remove_range(0..=seq);
        above
    }

    /// Applies the batched removals, and frees unused memory.
    fn shrink(&mut self) {
        self.apply_removals();
        self.removed = Vec::new();
        self.recent
            .truncate(self.recent.iter().rposition(|word| *word != 0).map_or(0, |at| at + 1));
        self.recent.shrink_to_fit();
        // A Roaring bitmap stores each range of 65,536 numbers in a container. A container that was
        // once full keeps its 8 KiB even for a single number. Cloning the set drops that spare
        // capacity.
        if self.set.is_empty() || self.is_wasteful() {
            self.set = self.set.clone();
        }
    }

    /// Returns true if a copy of the set would take less than half of its memory.
    fn is_wasteful(&self) -> bool {
        let mut allocated = 0;
        let mut needed = 0;
        for part in self.set.bitmaps().map(|(_, bitmap)| bitmap.statistics()) {
            // The library counts 4 bytes for each slot of an array, although a slot takes 2.
            allocated += part.n_bytes_array_containers / 2;
            needed += 2 * u64::from(part.n_values_array_containers);
            let bitsets = u64::from(part.n_bitset_containers) << 13;
            allocated += bitsets;
            needed += bitsets;
        }
        allocated > 2 * needed
    }

    fn apply_removals(&mut self) {
        for seq in self.removed.drain(..) {
            self.set.remove(seq);
        }
    }
}

#[inline]
fn bit(seq: u64) -> u64 {
    1 << (seq % 64)
}

/// Returns the numbers that have a bit in `words`, which begin at the number `first`.
fn numbers(first: u64, words: &[u64]) -> impl Iterator<Item = u64> {
    words.iter().zip(0..).flat_map(move |(word, at)| {
        let rests = iter::successors(Some(*word), |rest| Some(rest & rest.wrapping_sub(1)));
        let bits = rests.take_while(|rest| *rest != 0).map(u64::trailing_zeros);
        bits.map(move |bit| first + 64 * at + u64::from(bit))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_few_survivors_do_not_keep_the_memory_of_all_writes() {
        let mut live = LiveDots::default();
        (1..200_000).for_each(|seq| live.insert(seq));
        assert!(!live.is_wasteful());
        (1..200_000).filter(|seq| seq % 50_000 != 0).for_each(|seq| live.remove(seq));
        assert!(live.is_wasteful());
        live.shrink();
        assert!(!live.is_wasteful());
        assert_eq!(live.len(), 3);
    }

    #[test]
    fn full_runs_of_recent_numbers_equal_the_plain_set() {
        for first in [1, RECENT_WINDOW, 1 << 16, (1 << 32) - RECENT_WINDOW - 1] {
            for length in [RECENT_WINDOW, RECENT_WINDOW + 1, 3 * RECENT_WINDOW] {
                let mut live = LiveDots::default();
                let numbers = (first..first + length).chain([1 << 40]);
                numbers.clone().for_each(|seq| live.insert(seq));
                assert_eq!(live.to_set(), numbers.collect::<DotSet>());
            }
        }
    }

    proptest! {
        #[test]
        fn recent_numbers_and_gathered_removals_read_as_a_set(
            changes in prop::collection::vec((any::<bool>(), 1..400u64), 0..1_200),
            gap in prop::sample::select(&[1, 30, u64::MAX / 399][..]),
            shrinks_at in 0..1_200usize,
        ) {
            let mut live = LiveDots::default();
            let mut plain = DotSet::new();
            for (step, (removes, seq)) in changes.into_iter().enumerate() {
                // Later steps use higher numbers.
                let seq = seq.min(step as u64) * gap;
                if removes {
                    plain.remove(seq);
                    live.remove(seq);
                } else {
                    plain.insert(seq);
                    live.insert(seq);
                }
                if step == shrinks_at {
                    live.shrink();
                }
                prop_assert_eq!(live.contains(seq), plain.contains(seq));
                prop_assert_eq!(live.len(), plain.len());
                prop_assert!(live.removed.len() < REMOVAL_BATCH);
            }
            prop_assert_eq!(&live.to_set(), &plain);
            for seq in [200, 390, 399].map(|seq| seq * gap) {
                plain.remove_range(0..=seq);
                prop_assert_eq!(&live.above(seq), &plain);
            }
        }
    }
}
