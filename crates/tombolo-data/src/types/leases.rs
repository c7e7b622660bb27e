//! Client leases: granting, renewing and revoking them, and writing with one
//! (rule "Client leases").
//!
//! A lease makes records disappear when their client stops renewing it. For example, a chat server
//! takes a lease of 10 s, and adds `ada` to the bag `lobby` inside [`Transaction::with_lease`]. If
//! the server crashes, all nodes hide `ada` within 10 s.
//!
//! A lease is two records. The *grant* says that the lease exists, and is written once. The *term*
//! says when the lease ends, and is rewritten by each renewal. So every operation here is an
//! ordinary write of a transaction. The core derives from those records which leases are live, and
//! hides the records of all others. A timeout is no write: each node frees its own copy, driven by
//! [`Writer::collect_garbage`](crate::Writer::collect_garbage).

use crate::error::{TransactionError, TxResult};
use crate::meter::{LOOKUP, VISIT, WRITE};
use crate::transaction::Transaction;
use crate::transaction::change_list::ChangeKind;
use std::time::Duration;
use tombolo_core::{ClientLease, EntryRef, Incarnation, LeaseId, VisibleOwners};

/// Number of live leases that one user may have in a table. A user needs no permission for any key
/// to take a lease, so this bounds the memory that such a user can fill.
const MAX_LEASES_PER_USER: usize = 100_000;

/// The work that a new lease is charged besides its writes, in the units of the meter. Its commit
/// must also update the set of live leases that readers use.
const GRANT: u64 = WRITE;

/// The work that revoking a lease is charged besides its writes, in the units of the meter. Its
/// commit also notifies watchers of the lease's first 16 keys.
const REVOCATION: u64 = GRANT + 16 * WRITE;

impl Transaction<'_> {
    /// Grants `user` a lease that lasts for `span`, counted from now and again from each renewal.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NoLeases`], [`TransactionError::TooManyLeases`], and those of a write.
    pub fn grant_lease(&mut self, user: u64, span: Duration) -> TxResult<LeaseId> {
        let owners = self.records.owners().ok_or(TransactionError::NoLeases)?;
        self.charge(2 * LOOKUP, 0)?;
        if self.has_too_many_leases(user, &owners)? {
            return Err(TransactionError::TooManyLeases);
        }
        self.charge(GRANT, 0)?;
        let mut id = LeaseId::new(self.random());
        while self.lease(id).is_some() {
            id = LeaseId::new(self.random());
        }
        let span = span.as_millis() as u64;
        let lease = ClientLease { duration: span, user, until: self.start.now.plus(span) };
        let [grant, term] = id.records();
        self.keep_lease(id, &grant, Some(lease.grant().as_flattened()))?;
        self.keep_lease(id, &term, Some(&lease.term())).map(|()| id)
    }

    /// Returns true if `user` may take no further lease. The grants and revocations of this
    /// transaction count, but not those that are in flight on other nodes.
    fn has_too_many_leases(&self, user: u64, owners: &VisibleOwners) -> TxResult<bool> {
        let mut live = owners.live_leases_of(user);
        if live + self.written() < MAX_LEASES_PER_USER {
            return Ok(false);
        }
        self.charge(VISIT * self.written() as u64, 0)?;
        let Some(changes) = self.changes() else { return Ok(live >= MAX_LEASES_PER_USER) };
        for record in changes.records() {
            let Some((id, grant)) = LeaseId::of_grant(record).zip(changes.last(record)) else {
                continue;
            };
            // The value of a grant ends with its user.
            live += usize::from(grant.value.ends_with(&user.to_be_bytes()));
            live -= usize::from(owners.user_of(id) == Some(user));
        }
        Ok(live >= MAX_LEASES_PER_USER)
    }

    /// Renews a lease, and returns how long the lease lasts from now. Costs one write.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NoLease`], and those of a write.
    pub fn renew_lease(&mut self, user: u64, id: LeaseId) -> TxResult<Duration> {
        let lease = self.live_lease(user, id)?;
        let until = lease.until.max(self.start.now.plus(lease.duration));
        self.keep_lease(id, &id.records()[1], Some(&ClientLease { until, ..lease }.term()))?;
        Ok(Duration::from_millis(lease.duration))
    }

    /// Returns the time until a lease ends, unless it is renewed.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NoLease`].
    pub fn lease_left(&mut self, user: u64, id: LeaseId) -> TxResult<Duration> {
        Ok(Duration::from_millis(self.live_lease(user, id)?.until.0 - self.start.now.0))
    }

    /// Ends a lease for good, also against a concurrent renewal. Its records are hidden at once
    /// from this transaction, and from all others by the commit. Returns false if `user` has no
    /// such lease.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn revoke_lease(&mut self, user: u64, id: LeaseId) -> TxResult<bool> {
        self.charge(2 * LOOKUP, 0)?;
        let is_own = self.lease(id).is_some_and(|lease| lease.user == user);
        if is_own {
            self.end_lease(id)?;
        }
        Ok(is_own)
    }

    /// Does [`Transaction::revoke_lease`] for an operator, who may end the lease of any user.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn revoke_any_lease(&mut self, id: LeaseId) -> TxResult<bool> {
        self.charge(2 * LOOKUP, 0)?;
        self.lease(id).map_or(Ok(false), |_| self.end_lease(id).map(|()| true))
    }

    /// Calls `write`, and makes the lease `id` the owner of all strings and bag values that `write`
    /// puts. They disappear when the lease ends.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NoLease`], or the error of `write`.
    pub fn with_lease<R, E: From<TransactionError>>(
        &mut self,
        user: u64,
        id: LeaseId,
        write: impl FnOnce(&mut Self) -> Result<R, E>,
    ) -> Result<R, E> {
        self.live_lease(user, id)?;
        let outer = self.start.lease.replace(id);
        let result = write(self);
        self.start.lease = outer;
        result
    }

    /// Returns the owner of new values inside [`Transaction::with_lease`]. `None` means that they
    /// belong to the requester of the write.
    #[inline]
    pub(crate) fn owner(&self) -> Option<Incarnation> {
        self.start.lease.map(LeaseId::owner)
    }

    fn live_lease(&self, user: u64, id: LeaseId) -> TxResult<ClientLease> {
        self.charge(2 * LOOKUP, 0)?;
        self.records.owners().ok_or(TransactionError::NoLeases)?;
        let lease = self.lease(id).filter(|it| it.user == user && it.is_live(self.start.now));
        lease.ok_or(TransactionError::NoLease)
    }

    /// Returns the lease `id`, with this transaction's own changes. The commit need not validate
    /// this read: a record that is written after its lease has ended is simply hidden too.
    pub(crate) fn lease(&self, id: LeaseId) -> Option<ClientLease> {
        ClientLease::read(id, &|record, visit: &mut dyn FnMut(EntryRef<'_>)| match self
            .changes()
            .and_then(|changes| changes.last_version(record))
        {
            Some(written) => written.into_iter().for_each(visit),
            None => self.records.entries(record, visit),
        })
    }

    fn end_lease(&mut self, id: LeaseId) -> TxResult {
        self.charge(REVOCATION, 0)?;
        id.records().iter().try_for_each(|record| self.keep_lease(id, record, None))
    }

    /// Writes one of the two records that store a lease's state, its grant or its term. Deletes the
    /// record if `value` is `None`. The table's default TTL does not apply to these records.
    fn keep_lease(&mut self, id: LeaseId, record: &[u8], value: Option<&[u8]>) -> TxResult {
        let kind = value.map_or(ChangeKind::Delete, |_| ChangeKind::Put(Some(id.keeper())));
        self.write_of_lease(record, kind, value.unwrap_or_default())
    }

    /// Writes or deletes one of the internal records that store a lease's state.
    /// [`Transaction::write`] refuses these records, so that clients cannot forge them.
    pub(crate) fn write_of_lease(
        &mut self,
        record: &[u8],
        kind: ChangeKind,
        value: &[u8],
    ) -> TxResult {
        self.charge(WRITE, record.len())?;
        let staged = self.staged.as_mut().ok_or(TransactionError::ReadOnly)?;
        staged.changes.push(record, None, kind, value, None);
        if let Some(id) = LeaseId::of_grant(record).filter(|_| kind == ChangeKind::Delete) {
            staged.revoked.push(id);
            // The index of the written keys may list keys of this lease.
            staged.written_keys = None;
        }
        Ok(())
    }
}
