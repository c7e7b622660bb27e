//! Transactions: those that run under the table's lock, and those that run without it (rule 12).
//!
//! Without the lock, other threads go on writing. So a transaction commits only if no key that it
//! read has changed by its end; otherwise it runs again. After several failed runs it takes the
//! lock, so that a busy key cannot starve it.

use super::members::{SeenCollections, unique};
use super::transaction::{Access, Transaction, TransactionError};
use super::{Machine, Served, SharedTable};
use crate::callback::prepared::{self, Prepared};
use crate::clock::{moment, now};
use crate::model::atomic::AtomicResult;
use crate::model::error::WriteError;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tombolo_core::{
    Change, Committed, Decision, Done, Edit, EntryRef, KeyOperation, Millis, Refused, Reply,
    Request, RequestRef, Room, TOLD_BYTES, Table,
};
use tombolo_data::encoding::{CollectionType, PartKey, Total};
use tombolo_store::ConcurrentStore;
use tombolo_wire::MAX_RECORD;

/// Number of optimistic runs before a transaction takes the lock.
const FREE_RUNS: usize = 4;

/// Longest time for which a transaction may hold the lock. All writers of the table wait meanwhile.
const LONGEST_HOLD: Duration = Duration::from_millis(50);

/// For each key that a transaction read: the entry that it saw, and the present entry.
type Reads<'r> = [(Option<EntryRef<'r>>, Option<EntryRef<'r>>)];

impl SharedTable {
    /// Calls `run` while no other thread can write, and makes its writes as one batch, or as
    /// several if it [may](Transaction::allow_batches). Returns the sequence number of the last
    /// one. Nothing is written if `run` returns an error.
    pub(crate) fn transact<R, E: From<WriteError>>(
        self: &Arc<Self>,
        run: impl FnOnce(&mut Transaction) -> Result<R, E>,
    ) -> Result<(Option<u64>, R), E> {
        self.transact_locked(&mut *self.lock_to_write()?, run)
    }

    /// Runs a transaction as [`SharedTable::transact`] does, if this node leads. Otherwise returns
    /// `None`.
    pub(crate) fn transact_as_leader<R, E: From<WriteError>>(
        self: &Arc<Self>,
        run: impl FnOnce(&mut Transaction) -> Result<R, E>,
    ) -> Result<Option<(Option<u64>, R)>, E> {
        let mut machine = self.lock_to_write()?;
        if !machine.table.leads() {
            return Ok(None);
        }
        self.transact_locked(&mut machine, run).map(Some)
    }

    fn transact_locked<R, E: From<WriteError>>(
        self: &Arc<Self>,
        machine: &mut Machine,
        run: impl FnOnce(&mut Transaction) -> Result<R, E>,
    ) -> Result<(Option<u64>, R), E> {
        let until = Instant::now() + LONGEST_HOLD;
        let mut transaction =
            Transaction::new(self, latest(&machine.table), until, Access::Exclusive);
        // A resolver of the program must not run under the lock.
        let (result, _) =
            prepared::without_asking(&mut Prepared::default(), || run(&mut transaction));
        let result = result?;
        // Drop the transaction's references to collections, or the writes would have to copy them.
        transaction.collections = SeenCollections::default();
        let changes: Vec<(&[u8], Change<'_>)> = transaction.changes(None).collect();
        let time = now();
        self.check_changes(machine, time, &changes)?;
        Ok((self.write_in_batches(machine, time, &changes), result))
    }

    /// Calls `look` with a read-only transaction whose reads are not validated.
    pub(crate) fn glance<R>(self: &Arc<Self>, look: impl FnOnce(&mut Transaction) -> R) -> R {
        let until = Instant::now() + LONGEST_HOLD;
        look(&mut Transaction::new(self, now(), until, Access::Glance))
    }

    /// Runs the program's procedure for a request, if this node leads, and makes its writes as one
    /// batch. `run` should return before `until`.
    pub(crate) fn call(
        self: &Arc<Self>,
        request: &Request,
        until: Instant,
        run: impl Fn(&mut Transaction) -> Result<Arc<[u8]>, Refused>,
    ) -> Served {
        // A repeated request gets its first result, and does not run the procedure again.
        if let Some(served) = self.peek(|table| table.early_result(request)) {
            return served.into();
        }
        let commit =
            |machine: &mut Machine, transaction: &Transaction, reads: &Reads<'_>, answer| {
                match answer {
                    Ok(answer) => self.commit(machine, request, transaction, reads, Some(&answer)),
                    Err(refused) => Some(Served::Reply(Reply::Refused(refused))),
                }
            };
        let served = self.run_until_consistent(until, Access::Shared, run, commit);
        served.unwrap_or(Served::Reply(Reply::Refused(Refused::Contended)))
    }

    /// Makes plain writes to keys that may have members or increments, and removes those first.
    pub(super) fn write_over_members(
        self: &Arc<Self>,
        machine: &mut Machine,
        changes: &[(&[u8], Change<'_>)],
    ) -> Result<Option<u64>, WriteError> {
        let written = self.transact_locked(machine, |transaction| {
            // A key may have more members than one batch can remove.
            transaction.allow_batches();
            for (key, change) in changes {
                match *change {
                    Change::Put { value, expires, .. } => {
                        transaction.put(key, value, expires.map(moment))?;
                    }
                    Change::Renew { expires, .. } => {
                        transaction.set_expiry(key, expires.map(moment))?;
                    }
                    Change::Delete => drop(transaction.delete(key)?),
                }
            }
            Ok(())
        });
        match written {
            Ok((seq, ())) => Ok(seq),
            Err(TransactionError::Write(error)) => Err(error),
            Err(error) => unreachable!("plain writes under the lock have no other limit: {error}"),
        }
    }

    /// Returns true if an atomic operation on one key touches several records: it adds to a number
    /// with increments, or the key holds a collection.
    pub(super) fn needs_transaction(&self, key: &[u8], edit: &Edit) -> bool {
        let adds = matches!(edit, Edit::Add(_) | Edit::AddFloat(_));
        self.takes_collections() && (adds || self.records.collections().has(key))
    }

    /// Executes an atomic operation of this node itself, if it leads. Returns the sequence number
    /// of the last write, and the reply.
    pub(super) fn execute_as_transaction(
        self: &Arc<Self>,
        op: &KeyOperation,
    ) -> Option<(Option<u64>, Reply)> {
        let mut machine = self.machine.lock();
        // A paused table does not lead either, so the pause needs no check of its own.
        if !machine.table.leads() {
            return None;
        }
        if let Some(done) = self.add_to_sum(&mut machine, op) {
            return Some(done);
        }
        let done = self.transact_locked(&mut machine, |transaction| transaction.apply(op));
        Some(match done {
            Ok((seq, AtomicResult::Done(told))) => {
                (seq, Reply::Done(Done { told, ..Done::nothing() }))
            }
            Ok((_, AtomicResult::Unmet(holds))) => (None, Reply::Unmet(holds)),
            Err(error) => (None, Reply::Refused(refused(error))),
        })
    }

    /// Adds to a number that this process has added to before. This needs no transaction, because
    /// it changes one record. Returns `None` for any other operation.
    fn add_to_sum(
        self: &Arc<Self>,
        machine: &mut Machine,
        op: &KeyOperation,
    ) -> Option<(Option<u64>, Reply)> {
        let Edit::Add(by) = op.edit else { return None };
        let time = latest(&machine.table);
        let (number, name, sum) = self.records.own_sum(&op.key, time, self.me)?;
        let room = Room { most: MAX_RECORD.saturating_sub(op.key.len()), may_grow: true };
        let number = Some(number.entry());
        let Decision::Put { told, .. } = op.edit.decide(&op.expect, op.tell_previous, number, room)
        else {
            return None;
        };
        // Only this process writes this sum. So no other increment can be lost.
        let by = Total { whole: by.into(), part: 0.0 };
        let value = sum.increased(by, unique()).to_bytes();
        let record = PartKey::member(CollectionType::Counter, &op.key, &name).to_bytes();
        let put = Change::Put { value: &value, expires: None, owner: None };
        let seq = self.write_unchecked(machine, time, &record, put);
        Some((seq, Reply::Done(Done { told, ..Done::nothing() })))
    }

    /// Executes an atomic operation for a request, if this node leads.
    pub(super) fn serve_as_transaction(
        self: &Arc<Self>,
        request: &Request,
        operation: &KeyOperation,
    ) -> Served {
        let mut machine = self.machine.lock();
        if let Some(served) = machine.table.early_result(request) {
            return served.into();
        }
        let until = Instant::now() + LONGEST_HOLD;
        let mut transaction =
            Transaction::new(self, latest(&machine.table), until, Access::Exclusive);
        let told = match transaction.apply(operation) {
            Ok(AtomicResult::Done(told)) => told,
            Ok(AtomicResult::Unmet(holds)) => return Served::Reply(Reply::Unmet(holds)),
            Err(error) => return Served::Reply(Reply::Refused(refused(error))),
        };
        transaction.collections = SeenCollections::default();
        let served = self.commit(&mut machine, request, &transaction, &[], told.as_ref());
        // Under the lock nothing can have changed since the first read, so there is a result.
        served.unwrap_or(Served::Reply(Reply::Again))
    }

    /// Calls `look` with a read-only transaction, again and again until no key that it read has
    /// changed meanwhile. Returns `None` if keys change at every run.
    pub(crate) fn look<R>(
        self: &Arc<Self>,
        until: Instant,
        look: impl Fn(&mut Transaction) -> R,
    ) -> Option<R> {
        let settle =
            |machine: &mut Machine, transaction: &Transaction, reads: &Reads<'_>, result| {
                let same = reads.iter().all(|(seen, now)| seen == now);
                (same && transaction.collections_are_current(latest(&machine.table)))
                    .then_some(result)
            };
        self.run_until_consistent(until, Access::ReadOnly, look, settle)
    }

    /// Calls `run` with new transactions until `settle` accepts a result. `settle` runs under the
    /// table's lock.
    fn run_until_consistent<R, T>(
        self: &Arc<Self>,
        until: Instant,
        access: Access,
        run: impl Fn(&mut Transaction) -> R,
        settle: impl Fn(&mut Machine, &Transaction, &Reads<'_>, R) -> Option<T>,
    ) -> Option<T> {
        for _ in 0..FREE_RUNS {
            let time = latest(&self.machine.lock().table);
            let mut transaction = Transaction::new(self, time, until, access);
            let (mut answers, result) = prepared::prepare(|| run(&mut transaction));
            let mut machine = self.machine.lock();
            let (current, same) = prepared::without_asking(&mut answers, || transaction.current());
            // Validate only if no resolver verdict was missing; otherwise the current entries are
            // unknown.
            let settled = same
                .then(|| settle(&mut machine, &transaction, &transaction.reads(&current), result));
            if let Some(Some(settled)) = settled {
                return Some(settled);
            }
        }
        // A resolver of the program must not run under the lock.
        if self.asks_the_program() {
            return None;
        }
        let mut machine = self.machine.lock();
        let until = until.min(Instant::now() + LONGEST_HOLD);
        let mut transaction = Transaction::new(self, latest(&machine.table), until, access);
        let result = run(&mut transaction);
        let current = transaction.current();
        // Discard the result of a run that hit the shortened deadline: it may be incomplete.
        let in_time = Instant::now() < until;
        in_time
            .then(|| settle(&mut machine, &transaction, &transaction.reads(&current), result))
            .flatten()
    }

    /// Makes the writes of a transaction, and returns the result of its request. Returns `None` if
    /// a key that it read has changed.
    fn commit(
        &self,
        machine: &mut Machine,
        request: &Request,
        transaction: &Transaction,
        reads: &Reads<'_>,
        answer: Option<&Arc<[u8]>>,
    ) -> Option<Served> {
        if self.is_given_up(request.id) {
            return Some(Served::Stale);
        }
        if !transaction.collections_are_current(latest(&machine.table)) {
            return None;
        }
        let owner = Some(request.id.origin);
        let changes: Vec<(&[u8], Change<'_>)> = transaction.changes(owner).collect();
        if self.check_changes(machine, now(), &changes).is_err() {
            return Some(Served::Reply(Reply::Refused(Refused::Memory)));
        }
        // A small answer travels with the op, like that of a single operation.
        let told = answer.map(|answer| &answer[..]).filter(|told| told.len() <= TOLD_BYTES);
        let lost = told.is_none() && answer.is_some();
        let mut carried = Some(RequestRef { id: request.id, floor: request.floor, told, lost });
        let Machine { table, links, outgoing, .. } = machine;
        let reads = reads.iter().copied();
        let each = changes.iter().copied();
        let committed = table.commit(now(), request, reads, each, answer, |number, written| {
            let (key, change) = changes[number];
            // Only the first op carries the request: receivers take in a batch as a whole.
            if !links.is_empty() {
                outgoing.add(self.id, &written.op(key, change.value(), carried.take()));
            }
        });
        let told = answer.cloned();
        match committed {
            Committed::Wrote(dot) => {
                crate::mesh::send_ops(outgoing, true, links);
                self.send(machine, dot.seq);
                self.note_emptied(&mut machine.emptied, now(), &changes, dot.seq);
                Some(Served::Done { dot, told, lost: false })
            }
            Committed::Unwritten => {
                Some(Served::Reply(Reply::Done(Done { told, ..Done::nothing() })))
            }
            Committed::Changed => None,
            Committed::Served(served) => Some(served.into()),
        }
    }
}

/// Returns the current time, or the time of the table's latest stamp if that is slightly ahead.
pub(super) fn latest(table: &Table<ConcurrentStore>) -> Millis {
    let time = now();
    let stamped = table.last_stamp().millis();
    // Ignore a stamp far in the future, which would make every value with an expiry look expired.
    if stamped.is_far_after(time) { time } else { time.max(stamped) }
}

/// Returns the reason for which an operation on one key is refused. Such a transaction is too small
/// to meet any limit but that of a record.
fn refused(error: TransactionError) -> Refused {
    match error {
        TransactionError::Refused(refused) => refused,
        TransactionError::Write(WriteError::MemoryFull) => Refused::Memory,
        _ => Refused::TooLarge,
    }
}
