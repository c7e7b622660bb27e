//! Lists and revokes the client leases of a table, whichever user has taken them.
//!
//! As in etcd, a client is *granted* a lease, keeps renewing it, and writes records with it. Those
//! records disappear when the lease times out or is *revoked*.
//!
//! The server offers this to operators, and uses it to end the leases of a deleted user. Listings
//! come from the table's lease index, so a page costs time in proportion to its length. A listing
//! holds the table's lock, so request about a thousand leases at a time. See rule "Client leases".

use super::RawTable;
use super::write::WriteRequest;
use crate::acknowledgement::{Ack, Acked};
use crate::error::WriteError;
use std::time::Duration;
use tombolo_core::{LeaseId, LeaseInfo, Millis};
use tombolo_data::{Order, Transaction};

/// A lease that was granted, and has been neither revoked nor removed after its timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrantedLease {
    /// The id that the client received when it was granted the lease.
    pub id: LeaseId,
    /// The numeric id of the user that has taken the lease. It is 0 for leases taken through the
    /// Rust API.
    pub user: u64,
    /// The time for which the lease lasts after each renewal.
    pub term: Duration,
    /// The time until the lease times out. Zero if it has.
    pub time_left: Duration,
    /// The number of values that this node stores for the lease, including expired ones.
    pub records: usize,
}

impl GrantedLease {
    fn of(lease: &LeaseInfo, now: Millis) -> Option<GrantedLease> {
        let grant = lease.granted?;
        let time_left = if grant.is_live(now) { grant.until.0 - now.0 } else { 0 };
        Some(GrantedLease {
            id: lease.id,
            user: grant.user,
            term: Duration::from_millis(grant.duration),
            time_left: Duration::from_millis(time_left),
            records: lease.records,
        })
    }
}

impl RawTable {
    /// Examines at most `limit` leases whose ids follow `after`, in the order of their ids. With
    /// `user`, examines only the leases of that user.
    ///
    /// Returns the granted leases among them, and the `after` of the next page unless this page is
    /// the last. A page can be empty without being the last, because the index also has revoked
    /// leases whose records are still being freed.
    pub fn leases(
        &self,
        user: Option<u64>,
        after: Option<LeaseId>,
        limit: usize,
    ) -> (Vec<GrantedLease>, Option<LeaseId>) {
        let mut examined = self.peek_core(|core| match user {
            Some(user) => core.leases_of(user, after, limit + 1),
            None => core.leases(after, limit + 1),
        });
        let has_more = examined.len() > limit;
        examined.truncate(limit);
        let next = examined.last().map(|lease| lease.id).filter(|_| has_more);
        let now = self.now();
        (examined.iter().filter_map(|lease| GrantedLease::of(lease, now)).collect(), next)
    }

    /// Returns the ids of at most `limit` users that have a lease, in ascending order, starting
    /// after `after`.
    pub fn lease_users(&self, after: Option<u64>, limit: usize) -> Vec<u64> {
        self.peek_core(|core| core.lease_users(after, limit))
    }

    /// Revokes leases permanently, in one transaction. Returns the number of `ids` that named a
    /// lease.
    ///
    /// # Errors
    ///
    /// [`WriteError`], which says whether the write was made.
    ///
    /// # Cancel safety
    ///
    /// A dropped call revokes all of the leases, or none.
    pub async fn revoke_leases(
        &self,
        ids: &[LeaseId],
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, usize), WriteError> {
        let revoke = |transaction: &mut Transaction<'_>| {
            let mut revoked = 0;
            for id in ids {
                revoked += usize::from(transaction.revoke_any_lease(*id)?);
            }
            Ok::<usize, WriteError>(revoked)
        };
        let request = WriteRequest::closure(Order::Table, revoke);
        self.submit(request, ack, timeout).await?.acknowledged()
    }
}
