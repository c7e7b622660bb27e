//! The state of reclaiming that belongs to no single lease: the absent members, the pass under way,
//! and the notes of records that may be lost. `reclaiming.rs` and `losses.rs` have the rules that
//! use this state.

use crate::client_lease::LeaseId;
use crate::clock::{Dot, VersionVector};
use crate::lease_notes::ForgottenNode;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

/// The progress of reclaiming, and the members that it has to consider.
#[derive(Default, Debug)]
pub(super) struct LeaseReclaiming {
    /// No absent member knows a lease that was granted after this time.
    pub(super) absent_since: Option<Millis>,
    /// The stable writes. Empty if no member is absent.
    pub(super) stable: VersionVector,
    /// Number of the changes of `absent_since`, `stable` and `forgotten`, and of the possible
    /// revocations of reclaimed grants. Each makes all waiting leases due.
    pub(super) generation: u64,
    pub(super) forgotten: Vec<ForgottenNode>,
    /// The last time at which a member was absent or forgotten.
    pub(super) last_absence: Millis,
    /// The lease whose records are being visited, and the next key.
    pub(super) pass: Option<(LeaseId, Box<[u8]>)>,
    /// Number of the entries of leases that were reclaimed so far.
    pub(super) reclaims: u64,
    /// The highest `last_reclaim` of the leases that the index has dropped.
    pub(super) forgotten_reclaims: u64,
    /// The latest time of writing among the records that were reclaimed before their grant arrived.
    /// A record follows its grant, so no lease that was granted later has lost such a record.
    pub(super) latest_record_without_grant: Millis,
    /// The loss notes: records that were reclaimed although another side may lack them.
    pub(super) losses: BTreeMap<(LeaseId, Dot), NoteAge>,
    /// The live leases that have a loss note, each with the time since which that is known.
    pub(super) loss_checks: VecDeque<(Millis, LeaseId)>,
    /// Number of the records that may be lost, and that were not counted as an overrun yet.
    pub(super) dropped_count: u64,
}

/// Decides when a loss note is dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NoteAge {
    /// No absent member was known to need the note when it was made.
    Provisional,
    /// An absent or forgotten member may need the note.
    Kept,
    /// All members have been present since before this time.
    AgingSince(Millis),
}

impl LeaseReclaiming {
    /// Makes all waiting leases due, also the one whose pass is under way.
    pub(super) fn begin_generation(&mut self) {
        self.generation += 1;
        self.pass = None;
    }

    pub(super) fn cancel_pass(&mut self, id: LeaseId) {
        self.pass.take_if(|(visited, _)| *visited == id);
    }
}
