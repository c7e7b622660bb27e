//! The part of reclaiming client leases that cannot be derived from a table's records, and that
//! snapshots and sync responses therefore carry. `replica/leases/losses.rs` explains its use.

use crate::client_lease::LeaseId;
use crate::clock::{Dot, VersionVector};
use crate::id::Incarnation;
use crate::time::Millis;
use alloc::vec::Vec;

/// The state of reclaiming leases that snapshots and sync responses carry.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct LeaseNotes {
    /// The reclaimed records that may exist on no node, each with its lease. A dot whose origin is
    /// the lease itself stands for any record of that lease.
    pub losses: Vec<(LeaseId, Dot)>,
    /// The forgotten members. A new process has had no contact with them, and could not tell which
    /// leases they know, or for how long records have waited for them.
    pub forgotten: Vec<ForgottenNode>,
}

/// A process that is no longer a member, but may be running on another side of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForgottenNode {
    /// The process that was forgotten.
    pub process: Incarnation,
    /// The process knows no lease that was granted after this time.
    pub since: Millis,
    /// The writes that the process is known to have.
    pub confirmed: VersionVector,
    /// True while the records that the process lacks are kept for it.
    pub is_awaited: bool,
}
