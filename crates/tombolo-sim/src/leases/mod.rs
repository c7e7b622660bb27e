//! Schedules with client leases: records that last for as long as their client renews them.
//!
//! A lease can look dead on one side of a network partition while it is renewed on the other side.
//! For example, node A is cut off, sees the term end, and frees the records. The client has kept
//! renewing through node B, so A must get all records back after the heal.
//!
//! - [`clients`] grant, use, renew, revoke and abandon leases.
//! - [`scenes`] add the long partitions and absences in which terms end.
//! - [`model`] follows each lease on each process, from the ops and the stored entries alone.
//! - [`checks`] compares the model with the promises to the user.
//!
//! All other invariants apply to these schedules too. They leave to [`checks`] the question whether
//! an entry may be missing, once a process has reclaimed that entry or has revoked its lease.

mod checks;
mod clients;
mod model;
mod scenes;

pub(crate) use clients::LeaseClients;
pub(crate) use model::{LeaseModel, TableReading, lease_of};
