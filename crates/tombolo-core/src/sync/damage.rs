//! Repair of damaged records: both nodes have the same write, and its content differs.
//!
//! The protocol cannot cause such a difference, and checksums guard messages; that leaves faulty
//! memory. Both nodes have seen the same writes, so an ordinary sync brings nothing. But the end of
//! the response names the origins whose checksum differs. The next request to that peer fetches the
//! records of these origins again, and the greater of two contents wins on both nodes.

use crate::clock::VersionVector;
use crate::content::TableContent;
use crate::id::Incarnation;
use crate::message::{ChunkKey, LiveSet};
use crate::replica::Replica;
use crate::store::Store;
use alloc::collections::{BTreeMap, BTreeSet};

/// For each peer, the origins whose records differ in content from those here.
#[derive(Default, Debug)]
pub(super) struct DamagedOrigins {
    found: BTreeMap<Incarnation, BTreeSet<Incarnation>>,
    /// The fingerprint difference at the last repair attempt with each peer. A record with a
    /// damaged key cannot be repaired, so an unchanged difference is not tried again.
    read_again: BTreeMap<Incarnation, u64>,
}

impl DamagedOrigins {
    /// Forgets `peer`, whose link is gone. Repairs may be tried again on the next link.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.found.remove(&peer);
        self.read_again.remove(&peer);
    }

    /// Notes the origins whose dots are the same at `peer` as here, while the checksums of their
    /// values differ.
    ///
    /// `sent_at` is our `seen` at the request, `seen` that of the peer at its capture.
    pub(super) fn search<S: Store>(
        &mut self,
        peer: Incarnation,
        sent_at: &VersionVector,
        seen: &VersionVector,
        live: &[LiveSet],
        replica: &Replica<S>,
    ) {
        let origins = replica.origins();
        let has_same_dots = |theirs: &&LiveSet| {
            let seen_seq = origins.seen(theirs.origin);
            // While one side has seen more, different checksums do not indicate damage.
            let is_same_seq =
                seen.seq_of(theirs.origin) == seen_seq && sent_at.seq_of(theirs.origin) == seen_seq;
            is_same_seq && origins.live(theirs.origin).as_ref() == Some(&theirs.live)
        };
        let found: BTreeSet<Incarnation> =
            live.iter().filter(has_same_dots).map(|theirs| theirs.origin).collect();
        self.found.insert(peer, found);
    }

    /// Takes the origins whose records must be read again from `peer`, if there still is a
    /// `difference` of fingerprints. A sync with concurrent writes may have reported false
    /// positives.
    pub(super) fn take(
        &mut self,
        peer: Incarnation,
        difference: Option<u64>,
    ) -> BTreeSet<Incarnation> {
        let found = self.found.remove(&peer).unwrap_or_default();
        let Some(difference) = difference.filter(|_| !found.is_empty()) else {
            return BTreeSet::new();
        };
        let before = self.read_again.insert(peer, difference);
        if before == Some(difference) { BTreeSet::new() } else { found }
    }
}

/// Replaces content of `found.key` for which the peer has greater content under the same dot.
pub(super) fn repair<S: Store>(content: &mut TableContent<S>, found: &ChunkKey) {
    for theirs in &found.entries {
        content.repair(&found.key, theirs.as_ref());
    }
}
