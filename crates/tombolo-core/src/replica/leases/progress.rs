//! The state of reclaiming that belongs to no single lease: the absent members, the pass under way,
//! and the notes of records that may be lost. `reclaiming.rs` has the rules that use this state.

use crate::client_lease::LeaseId;
use crate::clock::{DotSet, VersionVector};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

/// A process that is no longer a member, but may be running on another side of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForgottenMember {
    /// The process knows no lease that was granted after this time.
    pub since: Millis,
    /// The writes that the process is known to have.
    pub confirmed: VersionVector,
    /// True while the records that the process lacks are kept for it.
    pub is_awaited: bool,
}

/// The progress of reclaiming, and the members that it has to consider.
#[derive(Default, Debug)]
pub(super) struct LeaseReclaiming {
    /// No absent member knows a lease that was granted after this time.
    pub(super) absent_since: Option<Millis>,
    /// The stable writes. Empty if no member is absent.
    pub(super) stable: VersionVector,
    /// Number of the changes of `absent_since`, `stable` and `forgotten`. Each makes all waiting
    /// leases due.
    pub(super) generation: u64,
    pub(super) forgotten: Vec<ForgottenMember>,
    /// The last time at which a member was absent or forgotten.
    pub(super) last_absence: Millis,
    /// The lease whose records are being visited, and the next key.
    pub(super) pass: Option<(LeaseId, Box<[u8]>)>,
    /// Number of the entries of leases that were reclaimed so far.
    pub(super) reclaims: u64,
    /// The highest `last_reclaim` of the leases that the index has dropped.
    pub(super) forgotten_reclaims: u64,
    /// The writes of this process that were reclaimed although another side may lack them.
    pub(super) notes: BTreeMap<LeaseId, DotSet>,
    /// The leases with a note that have become live again, with the times of their return.
    pub(super) returned: VecDeque<(Millis, LeaseId)>,
    /// Number of the records that may be lost, and that were not counted as an overrun yet.
    pub(super) given_up: u64,
}

impl LeaseReclaiming {
    pub(super) fn cancel_pass(&mut self, id: LeaseId) {
        self.pass.take_if(|(visited, _)| *visited == id);
    }

    pub(super) fn note_return(&mut self, id: LeaseId, now: Millis) {
        if self.notes.contains_key(&id) {
            self.returned.push_back((now, id));
        }
    }

    pub(super) fn has_notes(&self) -> bool {
        !self.notes.is_empty()
    }
}
