//! The policy `last_writer_wins`: which version removes another, and the tombstones that this needs
//! (rule "Last writer wins").
//!
//! Under this policy a record keeps only its latest version. Suppose that node A deletes `x` at
//! second 5, while an older `SET x` of node B from second 4 is still in flight. The delete must win
//! when that write arrives. So A stores the delete as a *tombstone*, until every node has it and no
//! older write can arrive. An expired value becomes a tombstone too.
//!
//! Other policies keep concurrent versions as siblings, and need no tombstones. A table can be
//! altered from one policy to another. So each write carries its *config version*, the number of
//! alterations that its writer knew, and [`Precedence`] decides by the config versions of the two
//! writes. [`Tombstones`] is the index by which garbage collection finds the stable tombstones.

use crate::causality::{Dot, DotSet, Dots};
use crate::config::{ConfigHistory, TableConfig};
use crate::entry::EntryRef;
use crate::id::Incarnation;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Decides whether a version removes a concurrent version of the same record, as under
/// `last_writer_wins`, or whether both stay as siblings. The policy can be altered, so the decision
/// uses the history of the table's configs.
#[derive(Debug)]
pub(super) struct Precedence {
    history: ConfigHistory,
    /// True if the table's current policy is `last_writer_wins`.
    last_writer_wins: bool,
}

impl Precedence {
    pub(super) fn new(config: &TableConfig, history: ConfigHistory) -> Precedence {
        Precedence { history, last_writer_wins: config.policy.is_last_writer_wins() }
    }

    /// Returns the current *config version*: the number of alterations of the table that this node
    /// knows. Each local write carries this number.
    #[inline]
    pub(super) fn config_version(&self) -> u8 {
        self.history.current()
    }

    /// Returns true if the table's current policy is `last_writer_wins`.
    #[inline]
    pub(super) fn last_writer_wins(&self) -> bool {
        self.last_writer_wins
    }

    /// Returns true if the version `one` removes the version `other`, even if its writer had not
    /// seen `other`.
    pub(super) fn beats(&self, one: &EntryRef<'_>, other: &EntryRef<'_>) -> bool {
        // Being newer is not enough. The policy must also have been `last_writer_wins` in some
        // config from the older write to the newer one. Otherwise both stay as siblings
        // (rule "Siblings").
        one.wins_over(other)
            && self.last_writer_won(other.meta.config_version, one.meta.config_version)
    }

    /// Returns true if a write that is made now removes an older version even if the writer has not
    /// seen that version. `config_version` belongs to the older version, and is the number of table
    /// alterations that its writer knew. The result is true if the policy was `last_writer_wins`
    /// then, or at any time since.
    pub(super) fn removes_unseen(&self, config_version: u8) -> bool {
        self.last_writer_won(config_version, self.history.current())
    }

    /// Returns true if a write can remove older versions that its writer has not seen.
    /// `config_version` is the number of table alterations that the writer knew. The result is true
    /// if the policy was `last_writer_wins` then, or at any earlier time.
    pub(super) fn removes_older(&self, config_version: u8) -> bool {
        self.last_writer_won(0, config_version)
    }

    /// Returns `version` if it must be stored. A delete is stored, as a tombstone, only if it has
    /// to remove older versions that arrive later.
    pub(super) fn to_keep<'a>(&self, version: EntryRef<'a>) -> Option<EntryRef<'a>> {
        let keeps = version.value.is_some() || self.removes_older(version.meta.config_version);
        keeps.then_some(version)
    }

    fn last_writer_won(&self, first: u8, last: u8) -> bool {
        self.history.last_writer_won(first, last, self.last_writer_wins)
    }
}

/// The index of a table's tombstones.
///
/// Invariant: `keys` and `all` have the same dots, and `expired` is a subset of them.
#[derive(Default, Debug)]
pub struct Tombstones {
    /// The key of each tombstone, to find the tombstone in the store once it is stable.
    keys: BTreeMap<Dot, Box<[u8]>>,
    /// The dots of all tombstones, as sets that are quickly compared with those of a peer.
    all: Dots,
    /// The tombstones of values that expired.
    expired: Dots,
}

impl Tombstones {
    /// Adds the tombstone `dot` of `key`.
    pub(super) fn insert(&mut self, dot: Dot, key: &[u8], is_expired: bool) {
        self.keys.insert(dot, key.into());
        self.all.entry(dot.origin).or_default().insert(dot.seq);
        if is_expired {
            self.expired.entry(dot.origin).or_default().insert(dot.seq);
        }
    }

    /// Forgets `dot`. Returns true if the dot was a tombstone.
    pub(super) fn remove(&mut self, dot: Dot) -> bool {
        let known = take(&mut self.all, dot);
        if known {
            let key = self.keys.remove(&dot);
            debug_assert!(key.is_some(), "every tombstone has its key");
            take(&mut self.expired, dot);
        }
        known
    }

    /// Number of tombstones.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// The tombstones that `origin` wrote.
    pub fn of(&self, origin: Incarnation) -> Option<&DotSet> {
        self.all.get(&origin)
    }

    /// Returns the dots of `origin` that are tombstones because their value has expired, and not
    /// because of a delete.
    pub fn expired_of(&self, origin: Incarnation) -> Option<&DotSet> {
        self.expired.get(&origin)
    }

    /// At most `limit` tombstones that are stable. `stable` returns the sequence number up to which
    /// the dots of an origin are stable.
    pub fn stable(
        &self,
        stable: impl Fn(Incarnation) -> u64,
        limit: usize,
    ) -> Vec<(Box<[u8]>, Dot)> {
        let mut found = Vec::new();
        for origin in self.all.keys().copied() {
            // Dots are sorted by origin first, so the stable ones of an origin lie side by side.
            let range = Dot { origin, seq: 0 }..=Dot { origin, seq: stable(origin) };
            let remaining = limit - found.len();
            let old = self.keys.range(range).take(remaining);
            found.extend(old.map(|(dot, key)| (key.clone(), *dot)));
            if found.len() == limit {
                break;
            }
        }
        found
    }
}

/// Removes `dot` from `dots`. Returns true if the dot was present.
fn take(dots: &mut Dots, dot: Dot) -> bool {
    let Some(of_origin) = dots.get_mut(&dot.origin) else { return false };
    let known = of_origin.remove(dot.seq);
    if of_origin.is_empty() {
        dots.remove(&dot.origin);
    }
    known
}
