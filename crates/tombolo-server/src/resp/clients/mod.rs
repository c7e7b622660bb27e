//! The connections of a node as other connections see them: their list, their queues of
//! invalidations and MONITOR lines, and the pauses that they impose on each other.

pub(super) mod client_pause;
pub(super) mod monitors;
pub(super) mod order;
pub(super) mod pause_budget;
pub(super) mod registry;
pub(super) mod stale;
pub(super) mod turns;
