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

mod live_dots;
mod origins;

pub use live_dots::DotSet;
pub(crate) use origins::unite;
pub use origins::{DIGEST_PARTS, Dots, Origins, digest_part};

use crate::id::Incarnation;
use alloc::collections::BTreeMap;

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
