//! Leases of clients: taking, renewing and ending them, and writing with one (rule 20).

use crate::commit::Writer;
use crate::error::TransactionError;
use crate::meter::{LOOKUP, WRITE};
use crate::rules::Order;
use crate::transaction::Transaction;
use crate::writes::Kind;
use std::collections::BTreeSet;
use std::time::Duration;
use tombolo_core::{ClientLease, EntryRef, Incarnation, Lapse, LeaseId, Store};

type Done<T = ()> = Result<T, TransactionError>;

/// Number of live leases that one user may have in a table.
const MOST: usize = 10_000;

impl Transaction<'_> {
    /// Takes a lease for `user`, which lasts for `span` after now and after each renewal.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NoLeases`], [`TransactionError::TooManyLeases`], and those of a write.
    pub fn grant_lease(&mut self, user: u64, span: Duration) -> Done<LeaseId> {
        let owners = self.records.owners().ok_or(TransactionError::NoLeases)?;
        if owners.len() + self.written() >= MOST {
            let written = self.writes.iter().flat_map(|writes| writes.iter());
            let owners = owners.iter().filter_map(|owner| LeaseId::of_owner(*owner));
            let ids: BTreeSet<_> = owners
                .chain(written.filter_map(|it| LeaseId::of_keeper(it.1.copy_of()??)))
                .collect();
            let own = ids.into_iter().filter_map(|id| self.lease(id)).filter(|it| it.user == user);
            if own.count() >= MOST {
                return Err(TransactionError::TooManyLeases);
            }
        }
        let mut id = LeaseId::new(self.random());
        while self.lease(id).is_some() {
            id = LeaseId::new(self.random());
        }
        let span = span.as_millis() as u64;
        let lease = ClientLease { span, user, until: self.start.now.plus(span), witness: None };
        let [grant, term] = id.records();
        self.keep_lease(id, &grant, Some(lease.grant().as_flattened()))?;
        self.keep_lease(id, &term, Some(&lease.term())).map(|()| id)
    }

    /// Begins a new term of a lease, and returns its length. Costs one write.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NoLease`], and those of a write.
    pub fn renew_lease(&mut self, user: u64, id: LeaseId) -> Done<Duration> {
        let lease = self.live_lease(user, id)?;
        let until = lease.until.max(self.start.now.plus(lease.span));
        self.keep_lease(id, &id.records()[1], Some(&ClientLease { until, ..lease }.term()))?;
        Ok(Duration::from_millis(lease.span))
    }

    /// Returns the time that is left of a lease's term.
    ///
    /// # Errors
    ///
    /// [`TransactionError::NoLease`].
    pub fn lease_left(&mut self, user: u64, id: LeaseId) -> Done<Duration> {
        Ok(Duration::from_millis(self.live_lease(user, id)?.until.0 - self.start.now.0))
    }

    /// Ends a lease for good, also against a concurrent renewal. Its records are hidden from the
    /// commit on. Returns false if `user` has no such lease.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn revoke_lease(&mut self, user: u64, id: LeaseId) -> Done<bool> {
        let is_own = self.lease(id).is_some_and(|lease| lease.user == user);
        if is_own {
            self.end_lease(id)?;
        }
        Ok(is_own)
    }

    /// Calls `write`, whose new strings and objects belong to a lease.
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

    /// The owner of a new value, unless that is the process which has asked for the write.
    #[inline]
    pub(crate) fn owner(&self) -> Option<Incarnation> {
        self.start.lease.map(LeaseId::owner)
    }

    fn live_lease(&self, user: u64, id: LeaseId) -> Done<ClientLease> {
        self.charge(2 * LOOKUP, 0)?;
        self.records.owners().ok_or(TransactionError::NoLeases)?;
        let lease = self.lease(id).filter(|it| it.user == user && it.is_live(self.start.now));
        lease.ok_or(TransactionError::NoLease)
    }

    /// No commit validates this read: a record that comes after the end of its lease ends too.
    fn lease(&self, id: LeaseId) -> Option<ClientLease> {
        ClientLease::read(id, &|record, see: &mut dyn FnMut(EntryRef<'_>)| match self
            .writes
            .as_ref()
            .and_then(|writes| writes.entry(record))
        {
            Some(written) => written.into_iter().for_each(see),
            None => self.records.entries(record, see),
        })
    }

    fn end_lease(&mut self, id: LeaseId) -> Done {
        id.records().iter().try_for_each(|record| self.keep_lease(id, record, None))
    }

    /// Writes or deletes the grant or the term. They do not get the table's time to live.
    fn keep_lease(&mut self, id: LeaseId, record: &[u8], value: Option<&[u8]>) -> Done {
        let kind = value.map_or(Kind::Delete, |_| Kind::Put(Some(id.keeper())));
        self.write_of_lease(record, kind, value.unwrap_or_default())
    }

    /// Writes a record of a lease, which [`Transaction::write`] refuses.
    pub(crate) fn write_of_lease(&mut self, record: &[u8], kind: Kind, value: &[u8]) -> Done {
        self.charge(WRITE, record.len())?;
        let writes = self.writes.as_mut().ok_or(TransactionError::ReadOnly)?;
        writes.set(record, false, kind, value, None);
        Ok(())
    }
}

impl<S: Store> Writer<'_, '_, S> {
    /// Does one step of ending the leases whose term is over. Returns true if it has written.
    pub(crate) fn end_leases(&mut self) -> bool {
        if self.may_write(Order::Table).is_err() {
            return false;
        }
        let mut transaction = self.begin();
        let written =
            self.table.lapses(self.now).into_iter().try_for_each(|(id, lapse)| match lapse {
                Lapse::Witness(lease) => {
                    transaction.keep_lease(id, &id.records()[1], Some(&lease.term()))
                }
                Lapse::End => transaction.end_lease(id),
            });
        written.is_ok() && matches!(self.commit(transaction.finish(), Order::Table), Ok(Some(_)))
    }
}
