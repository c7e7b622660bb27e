//! Tombstones: the deletes and expired values that a table remembers until they are stable
//! (rule 7).

use crate::clock::{Dot, DotSet, Dots};
use crate::id::Incarnation;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The tombstones of a table.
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

    /// The tombstones that `origin` wrote as values, and that then expired.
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
