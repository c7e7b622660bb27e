//! Comparison of a table between nodes: convergence, and the keys that differ.

use crate::table::RawTable;
use std::collections::BTreeMap;
use std::time::SystemTime;
use tombolo_core::{Cursor, Incarnation, Store, Table, VersionVector, fingerprint_of, part_of};
use tombolo_status::{Convergence, NodeConvergence, StrictStatus};

/// State of a table at one moment, for comparison with other nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Digest {
    /// Number of writes applied from each process, as pairs of process id and count.
    pub seen: Vec<(u64, u64)>,
    /// Sum of hashes over all live records: dot, key, value and expiry of each.
    pub fingerprint: u64,
    /// Fingerprint of each part of the keys. Records that expire before the moment given to
    /// [`RawTable::digest`] are left out.
    pub parts: Vec<u64>,
    /// True if nothing was written while `parts` was computed. Otherwise `parts` may mix several
    /// states of the table.
    pub at_rest: bool,
}

impl Digest {
    /// Number of parts in a digest.
    pub const PARTS: u32 = 256;
}

impl RawTable {
    /// Compares this table with that of every other member, by the last report of each.
    ///
    /// For a strict table it compares the positions in the log, which all strict tables share.
    pub fn converged(&self) -> Convergence {
        let others = self.engine().driver().other_members();
        let start = |(_, node): &(Incarnation, String)| {
            let node = node.clone();
            NodeConvergence { node, known: true, lacks: 0, ahead: 0, differs: false }
        };
        let mut members: Vec<NodeConvergence> = others.iter().map(start).collect();
        if self.is_strict() {
            let group = self.node().strict.status().unwrap_or_default();
            // Before its group is founded, the table is empty on all nodes.
            for standing in members.iter_mut().filter(|_| group.bootstrapped) {
                stand_in_log(&group, &self.engine().me().name, standing);
            }
        } else {
            self.with(|table| {
                let seen = table.seen();
                for ((peer, _), standing) in others.iter().zip(&mut members) {
                    stand(table, &seen, *peer, standing);
                }
            });
        }
        let equal = |member: &NodeConvergence| {
            member.known && member.lacks == 0 && member.ahead == 0 && !member.differs
        };
        Convergence { converged: members.iter().all(equal), nodes: members }
    }

    /// Returns a digest of the table in 256 parts. It walks the whole table, and releases the lock
    /// after each short step.
    ///
    /// Records that expire before `lasting` are left out of the parts. Nodes sweep expired records
    /// at different times, so compare parts only for a moment in the future. `UNIX_EPOCH` leaves
    /// nothing out.
    pub fn digest(&self, lasting: SystemTime) -> Digest {
        let before = self.state();
        let mut parts = vec![0u64; Digest::PARTS as usize];
        self.walk(lasting, |key, print| {
            let part = &mut parts[part_of(key, Digest::PARTS) as usize];
            *part = part.wrapping_add(print);
        });
        let after = self.state();
        // Equal version vectors mean that no write happened during the walk.
        let at_rest = before.0 == after.0;
        let (seen, fingerprint) = after;
        Digest { seen, fingerprint, parts, at_rest }
    }

    /// Returns the keys of one part of a digest in their order, each with the fingerprint of its
    /// values. See [`RawTable::digest`] for `lasting`.
    pub fn digest_part(&self, part: u32, lasting: SystemTime) -> Vec<(Vec<u8>, u64)> {
        let mut keys: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        self.walk(lasting, |key, print| {
            if part_of(key, Digest::PARTS) == part {
                let sum = keys.entry(key.to_vec()).or_default();
                *sum = sum.wrapping_add(print);
            }
        });
        keys.into_iter().collect()
    }

    /// Returns the number of writes taken in from each process, and the fingerprint of the table.
    fn state(&self) -> (Vec<(u64, u64)>, u64) {
        self.with(|table| {
            let seen = table.seen().iter().map(|(origin, seq)| (origin.0, seq)).collect();
            (seen, table.fingerprint())
        })
    }

    /// Calls `see` with the key and fingerprint of every live value that does not expire before
    /// `lasting`. Hidden values are included.
    fn walk(&self, lasting: SystemTime, mut see: impl FnMut(&[u8], u64)) {
        let lasting = self.clock_offset().stored(lasting);
        let mut next = Some(Cursor::START);
        while let Some(from) = next {
            next = self.peek(|table| {
                table.store().walk(&from, &mut |key, entry| {
                    let lasts = entry.expires.is_none_or(|at| at >= lasting);
                    if let Some(print) = fingerprint_of(key, &entry).filter(|_| lasts) {
                        see(key, print);
                    }
                })
            });
            // The table may be large: let other threads run between two steps.
            std::thread::yield_now();
        }
    }
}

/// Compares the table with the copy of `peer`, and stores the result in `standing`.
fn stand<S: Store>(
    table: &Table<S>,
    seen: &VersionVector,
    peer: Incarnation,
    standing: &mut NodeConvergence,
) {
    let Some((theirs, fingerprint)) = table.reported(peer) else {
        standing.known = false;
        return;
    };
    let beyond = |one: &VersionVector, other: &VersionVector| {
        let missing = one.iter().map(|(origin, seq)| seq.saturating_sub(other.reach(origin)));
        missing.fold(0, u64::saturating_add)
    };
    let lacks = beyond(seen, &theirs);
    let ahead = beyond(&theirs, seen);
    // Only replicas that have seen the same writes must have equal fingerprints.
    standing.differs = lacks == 0 && ahead == 0 && fingerprint != table.fingerprint();
    standing.lacks = lacks;
    standing.ahead = ahead;
}

/// Compares the position of a member in the log of the strict tables with that of the node `me`.
fn stand_in_log(group: &StrictStatus, me: &str, standing: &mut NodeConvergence) {
    let lag = |name: &str| group.nodes.iter().find(|it| it.name == name && it.up)?.lag;
    let Some((ours, theirs)) = lag(me).zip(lag(&standing.node)) else {
        standing.known = false;
        return;
    };
    standing.lacks = theirs.saturating_sub(ours);
    standing.ahead = ours.saturating_sub(theirs);
}
