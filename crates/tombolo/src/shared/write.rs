//! Write path of a table: it applies the change here, and queues the op on every link.

use super::{Machine, SharedTable};
use crate::callback::prepared::{self, Prepared};
use crate::clock::now;
use crate::mesh::link::Link;
use crate::mesh::send_ops;
use crate::model::atomic::AtomicOp;
use crate::model::error::WriteError;
use crate::shared::lock::BellGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tombolo_core::{
    Change, Decision, Done, Dot, Edit, EntryRef, ExclusiveWrite, KeyOperation, Millis, Operation,
    Reply, Request, RequestRef, Resolvable, Resolved, Room, TOLD_BYTES, Table,
};
use tombolo_data::encoding::{PartKey, Role};
use tombolo_store::{ConcurrentStore, Kept};
use tombolo_wire::MAX_RECORD;

/// Largest number of records that are written under one hold of the lock.
const HOLD: usize = 64;

/// Maximum number of writes in a batch.
pub(crate) const MAX_BATCH_WRITES: usize = 16_384;

/// Maximum total size of the keys and values in a batch, in bytes.
pub(crate) const MAX_BATCH_BYTES: usize = 4 << 20;

/// Result of a request that this node was asked to execute.
pub(crate) enum Served {
    /// The request was executed by the write with this dot. The reply must wait for its
    /// acknowledgements.
    Done { dot: Dot, told: Option<Arc<[u8]>>, lost: bool },
    /// The request can be answered at once.
    Reply(Reply),
    /// No caller waits for the request any more.
    Stale,
}

impl From<tombolo_core::Served<'_>> for Served {
    fn from(served: tombolo_core::Served<'_>) -> Served {
        use tombolo_core::Served::{Known, Reply, Stale, Wrote};
        match served {
            Reply(reply) => Served::Reply(reply),
            Stale => Served::Stale,
            Known { dot, told, lost } => Served::Done { dot, told, lost },
            Wrote { written, told, .. } => Served::Done { dot: written.dot, told, lost: false },
        }
    }
}

impl SharedTable {
    /// Writes `key` and queues the op for every link. Returns the sequence number of the write, or
    /// `None` for a delete of a key that shows nothing.
    pub(crate) fn write(
        self: &Arc<Self>,
        key: &[u8],
        change: Change<'_>,
    ) -> Result<Option<u64>, WriteError> {
        let time = now();
        self.write_locked(&mut *self.lock_to_write()?, time, key, change)
    }

    /// Locks the machine for a write. Returns an error while the table is paused.
    pub(super) fn lock_to_write(&self) -> Result<BellGuard<'_, Machine>, WriteError> {
        let machine = self.machine.lock();
        if machine.table.is_paused() { Err(WriteError::Paused) } else { Ok(machine) }
    }

    /// Shows `choose` the entry of `key` and writes the change that it returns, as one atomic step.
    pub(crate) fn decide<'v, R>(
        self: &Arc<Self>,
        key: &[u8],
        choose: impl FnOnce(Option<EntryRef<'_>>) -> (Option<Change<'v>>, R),
    ) -> Result<(Option<u64>, R), WriteError> {
        let time = now();
        // Functions of the program must not run under the lock. A policy without any is asked under
        // it.
        if !self.judge.load().asks_the_program() {
            let mut machine = self.lock_to_write()?;
            let (change, result) = self.read(key, choose);
            return Ok((self.write_chosen(&mut machine, time, key, change)?, result));
        }
        let (mut machine, mut said) =
            self.lock_prepared(|| self.records.read(key, || time, |_| ()))?;
        let decide = || self.records.read(key, || time, choose);
        let ((change, result), _) = prepared::without_asking(&mut said, decide);
        Ok((self.write_chosen(&mut machine, time, key, change)?, result))
    }

    /// Locks the machine for a write that depends on what `look` reads. The program's resolver must
    /// not run under the lock. So it is asked before, and its answers are used if the keys still
    /// hold the same siblings under the lock.
    fn lock_prepared(
        &self,
        look: impl Fn(),
    ) -> Result<(BellGuard<'_, Machine>, Prepared), WriteError> {
        let mut tries = prepared::TRIES;
        loop {
            let (mut said, ()) = prepared::prepare(&look);
            let machine = self.lock_to_write()?;
            let ((), same) = prepared::without_asking(&mut said, &look);
            tries -= 1;
            // After the last try, the newest sibling stands in for a missing answer.
            if same || tries == 0 {
                return Ok((machine, said));
            }
        }
    }

    /// Locks the machine, and returns with it the entry that readers see under `key`. No resolver
    /// is called under the lock.
    fn lock_shown(&self, key: &[u8], time: Millis) -> (BellGuard<'_, Machine>, Option<Kept>) {
        if !self.judge.load().asks_the_program() {
            let machine = self.machine.lock();
            return (machine, self.records.get(key, || time));
        }
        let mut tries = prepared::TRIES;
        loop {
            let (mut said, ()) = prepared::prepare(|| self.records.read(key, || time, |_| ()));
            let machine = self.machine.lock();
            let (shown, same) =
                prepared::without_asking(&mut said, || self.records.get(key, || time));
            tries -= 1;
            // After the last try, the newest sibling stands in for the missing answer.
            if same || tries == 0 {
                return (machine, shown);
            }
        }
    }

    /// Shows `choose` the table and writes the change of `key` that it returns, as one atomic step.
    pub(crate) fn amend<'v, R>(
        self: &Arc<Self>,
        key: &[u8],
        choose: impl FnOnce(&Table<ConcurrentStore>, Millis) -> (Option<Change<'v>>, R),
    ) -> Result<(Option<u64>, R), WriteError> {
        let time = now();
        let mut machine = self.lock_to_write()?;
        let (change, result) = choose(&machine.table, time);
        Ok((self.write_chosen(&mut machine, time, key, change)?, result))
    }

    /// Writes a change if there is one.
    fn write_chosen(
        self: &Arc<Self>,
        machine: &mut Machine,
        time: Millis,
        key: &[u8],
        change: Option<Change<'_>>,
    ) -> Result<Option<u64>, WriteError> {
        change.map_or(Ok(None), |change| self.write_locked(machine, time, key, change))
    }

    pub(super) fn write_locked(
        self: &Arc<Self>,
        machine: &mut Machine,
        time: Millis,
        key: &[u8],
        change: Change<'_>,
    ) -> Result<Option<u64>, WriteError> {
        if self.records.collections().has(key) {
            return self.write_over_members(machine, &[(key, change)]);
        }
        self.check_memory(machine, time, [(key, change.value())].into_iter())?;
        Ok(self.write_unchecked(machine, time, key, change))
    }

    pub(super) fn write_unchecked(
        &self,
        machine: &mut Machine,
        time: Millis,
        key: &[u8],
        change: Change<'_>,
    ) -> Option<u64> {
        let change = machine.with_ttl(time, change);
        self.write_one(machine, time, key, change)
    }

    /// Writes one change as it is, without the table's default expiry.
    fn write_one(
        &self,
        machine: &mut Machine,
        time: Millis,
        key: &[u8],
        change: Change<'_>,
    ) -> Option<u64> {
        let Machine { table, links, outgoing, .. } = machine;
        let written = table.write(time, key, change)?;
        let seq = written.dot.seq;
        if !links.is_empty() {
            outgoing.add(self.id, &written.op(key, change.value(), None));
        }
        self.send(machine, seq);
        Some(seq)
    }

    /// Makes room for new values, or returns an error if the memory is full. A value may always
    /// replace one that is at least as long, and deletes and changes of an expiry always pass.
    fn check_memory<'w>(
        &self,
        machine: &mut Machine,
        time: Millis,
        writes: impl Iterator<Item = (&'w [u8], Option<&'w [u8]>)> + Clone,
    ) -> Result<(), WriteError> {
        let size = |(key, value): (&[u8], Option<&[u8]>)| Some(key.len() + value?.len());
        // Fast path: with enough room, skip the lookups that tell whether each value grows.
        if self.has_room(writes.clone().filter_map(size).sum()) {
            return Ok(());
        }
        let grows = |(key, value): (&[u8], Option<&[u8]>)| {
            let size = value.filter(|value| !is_reset_or_lifetime(key, value))?.len();
            let held = machine.table.largest_value(key);
            held.is_none_or(|held| held < size).then_some(key.len() + size)
        };
        let bytes: usize = writes.clone().filter_map(grows).sum();
        machine.evictor.spare(writes.map(|(key, _)| key));
        if bytes == 0 || self.make_room(machine, time, bytes) {
            Ok(())
        } else {
            Err(WriteError::MemoryFull)
        }
    }

    /// Checks that there is memory for these records. [`SharedTable::write_many`] does not, so that
    /// it writes all or nothing.
    pub(crate) fn check_room(&self, records: &[(&[u8], &[u8])]) -> Result<(), WriteError> {
        let writes = records.iter().map(|(key, value)| (*key, Some(*value)));
        self.check_memory(&mut *self.lock_to_write()?, now(), writes)
    }

    /// Writes records in their order, [`HOLD`] at a time, so that other writers do not wait long
    /// for the lock. Returns the sequence number of the last write, if there was one.
    pub(crate) fn write_many(
        self: &Arc<Self>,
        records: &[(&[u8], &[u8])],
        expires: Option<Millis>,
    ) -> Result<Option<u64>, WriteError> {
        let mut last = None;
        for some in records.chunks(HOLD) {
            // Load the keys' records into the CPU cache before the lock is taken, which shortens
            // the time under it.
            self.records.touch(some.iter().map(|(key, _)| *key));
            let mut machine = self.lock_to_write()?;
            let time = now();
            let expires = expires.or_else(|| machine.expires(time));
            if some.iter().any(|(key, _)| self.records.collections().has(key)) {
                let put = |value| Change::Put { value, expires, owner: None };
                let changes = some.iter().map(|(key, value)| (*key, put(*value)));
                let changes: Vec<(&[u8], Change<'_>)> = changes.collect();
                last = self.write_over_members(&mut machine, &changes)?.or(last);
                continue;
            }
            let Machine { table, links, outgoing, .. } = &mut *machine;
            for (key, value) in some {
                let put = Change::Put { value, expires, owner: None };
                if let Some(written) = table.write(time, key, put) {
                    last = Some(written.dot.seq);
                    if !links.is_empty() {
                        outgoing.add(self.id, &written.op(key, Some(value), None));
                    }
                }
            }
            if let Some(seq) = last {
                self.send(&mut machine, seq);
            }
        }
        Ok(last)
    }

    /// Executes a request of another node for the change of one key, if this one is the leader.
    pub(crate) fn serve(self: &Arc<Self>, request: &Request) -> Served {
        // Calls go to `SharedTable::call`.
        let Operation::Key(operation) = &request.operation else { return Served::Stale };
        if self.needs_transaction(&operation.key, &operation.edit) {
            return self.serve_as_transaction(request, operation);
        }
        let time = now();
        let key = &operation.key;
        let (mut machine, shown) = self.lock_shown(key, time);
        if self.is_given_up(request.id) {
            return Served::Stale;
        }
        let shown = shown.as_ref().map(Kept::entry);
        let expires = machine.expires(time);
        // Making room may evict this very key. The operation still uses the value that was read
        // above.
        let room = self.room(&mut machine, time, key, &operation.edit);
        let Machine { table, links, outgoing, .. } = &mut *machine;
        match table.serve(time, request, operation, shown, room, expires) {
            tombolo_core::Served::Wrote { written, value, told } => {
                let dot = written.dot;
                let id = request.id;
                let floor = request.floor;
                // A small result travels with the op, so that another leader can answer a repeated
                // request. A large one would only burden the peers.
                let kept = told.as_deref().filter(|told| told.len() <= TOLD_BYTES);
                let lost = told.is_some() && kept.is_none();
                let carried = RequestRef { id, floor, told: kept, lost };
                let value = value.as_deref();
                if !links.is_empty() {
                    outgoing.add(self.id, &written.op(key, value, Some(carried)));
                }
                self.send(&mut machine, dot.seq);
                Served::Done { dot, told, lost: false }
            }
            other => other.into(),
        }
    }

    /// Executes an atomic operation of this node itself. Returns the sequence number of the write
    /// and the reply, or `None` if this node is not the leader.
    pub(crate) fn serve_here(self: &Arc<Self>, op: &AtomicOp) -> Option<(Option<u64>, Reply)> {
        // Check first, so that only the leader does the lookup. The check is repeated under the
        // lock, because the lookup may take long and the lease may end meanwhile.
        if !self.leads() {
            return None;
        }
        let op = &KeyOperation::from(op.clone());
        if self.needs_transaction(&op.key, &op.edit) {
            return self.execute_as_transaction(op);
        }
        let time = now();
        let (mut machine, shown) = self.lock_shown(&op.key, time);
        if !machine.table.leads() {
            return None;
        }
        let shown = shown.as_ref().map(Kept::entry);
        let room = self.room(&mut machine, time, &op.key, &op.edit);
        let decision = op.edit.decide(&op.expect, op.tell_previous, shown, room);
        let (change, told) = match &decision {
            Decision::Unmet(holds) => return Some((None, Reply::Unmet(holds.clone()))),
            Decision::Refused(refused) => return Some((None, Reply::Refused(refused.clone()))),
            Decision::Nothing => return Some((None, Reply::Done(Done::nothing()))),
            Decision::Delete { told } => (Change::Delete, told),
            Decision::Put { value, expires, told } => {
                (Change::Put { value, expires: *expires, owner: None }, told)
            }
        };
        // Memory was checked above. If it has filled up since, only the next write is refused.
        let seq = self.write_unchecked(&mut machine, time, &op.key, change);
        let done = Done { told: told.clone(), ..Done::nothing() };
        Some((seq, Reply::Done(done)))
    }

    /// Writes a batch: readers on every node see all of it or nothing. `choose` returns the
    /// changes, and runs while no other thread can write. `look` reads what `choose` will read.
    /// Returns the sequence number of the last write, if there was one.
    pub(crate) fn write_batch<'v, E: From<WriteError>>(
        self: &Arc<Self>,
        look: impl Fn(),
        choose: impl FnOnce() -> Result<Vec<(Vec<u8>, Change<'v>)>, E>,
    ) -> Result<Option<u64>, E> {
        let (mut machine, mut said) = if self.judge.load().asks_the_program() {
            self.lock_prepared(look)?
        } else {
            (self.lock_to_write()?, Prepared::default())
        };
        let time = now();
        // `choose` runs under the table's lock. So what it reads still holds when its changes are
        // written.
        let (changes, _) = prepared::without_asking(&mut said, choose);
        let mut changes = changes?;
        for (_, change) in &mut changes {
            *change = machine.with_ttl(time, *change);
        }
        let changes: Vec<(&[u8], Change<'_>)> =
            changes.iter().map(|(key, change)| (&key[..], *change)).collect();
        if changes.iter().any(|(key, _)| self.records.collections().has(key)) {
            return Ok(self.write_over_members(&mut machine, &changes)?);
        }
        self.check_changes(&mut machine, time, &changes)?;
        Ok(self.write_together(&mut machine, time, &changes))
    }

    /// Makes room for changes that are written together, or returns an error if the memory is full.
    pub(super) fn check_changes(
        &self,
        machine: &mut Machine,
        time: Millis,
        changes: &[(&[u8], Change<'_>)],
    ) -> Result<(), WriteError> {
        let writes = changes.iter().map(|(key, change)| (*key, change.value()));
        self.check_memory(machine, time, writes)
    }

    /// Writes changes in as few batches as their limits allow. Usually one batch is enough. The
    /// caller has checked the memory.
    pub(super) fn write_in_batches(
        &self,
        machine: &mut Machine,
        time: Millis,
        mut changes: &[(&[u8], Change<'_>)],
    ) -> Option<u64> {
        let mut last = None;
        while !changes.is_empty() {
            let mut size = 0;
            let fits = |(key, change): &&(&[u8], Change<'_>)| {
                size += key.len() + change.value().map_or(0, <[u8]>::len);
                size <= MAX_BATCH_BYTES
            };
            // A record above the limit is sent alone.
            let count = changes.iter().take(MAX_BATCH_WRITES).take_while(fits).count().max(1);
            let (some, rest) = changes.split_at(count);
            last = self.write_together(machine, time, some).or(last);
            changes = rest;
        }
        last
    }

    /// Writes changes as one batch. Returns the sequence number of the last one that was a write.
    pub(super) fn write_together(
        &self,
        machine: &mut Machine,
        time: Millis,
        changes: &[(&[u8], Change<'_>)],
    ) -> Option<u64> {
        // A single change needs no batch, which would store it twice.
        if let [(key, change)] = changes {
            let seq = self.write_one(machine, time, key, *change)?;
            self.note_emptied(&mut machine.emptied, time, changes, seq);
            return Some(seq);
        }
        let Machine { table, links, outgoing, .. } = machine;
        let mut last = None;
        table.write_batch(time, changes.iter().copied(), |number, written| {
            let (key, change) = changes[number];
            if !links.is_empty() {
                outgoing.add(self.id, &written.op(key, change.value(), None));
            }
            last = Some(written.dot.seq);
        });
        let seq = last?;
        send_ops(outgoing, true, links);
        self.send(machine, seq);
        self.note_emptied(&mut machine.emptied, time, changes, seq);
        Some(seq)
    }

    /// Returns the limits of a value that an atomic operation writes under `key`.
    fn room(&self, machine: &mut Machine, time: Millis, key: &[u8], edit: &Edit) -> Room {
        let may_grow = match edit {
            Edit::Delete => true,
            Edit::Put { value, .. } => self.make_room(machine, time, key.len() + value.len()),
            Edit::Append(more) => self.make_room(machine, time, key.len() + more.len()),
            Edit::Add(_) | Edit::AddFloat(_) => self.make_room(machine, time, key.len()),
        };
        Room { most: MAX_RECORD.saturating_sub(key.len()), may_grow }
    }

    /// Queues the ops of the writes up to `seq` on every link.
    pub(super) fn send(&self, machine: &mut Machine, seq: u64) {
        let Machine { table, links, outgoing, .. } = machine;
        send_ops(outgoing, false, links);
        self.written.store(seq, Ordering::Release);
        let is_awaited = |link: &Arc<Link>| table.is_awaited(link.incarnation);
        // Without a peer to wait for, no acknowledgement will come, so the write counts as
        // acknowledged. After the end of the node the peers are missing only because the links were
        // closed.
        if !links.iter().any(is_awaited) && !self.mesh.has_ended() {
            self.acked.store(seq, Ordering::Release);
        }
    }

    /// Writes the outcome of a conflict, if the key still holds the same siblings.
    pub(crate) fn resolve(&self, resolvable: &Resolvable, resolved: Resolved<'_>) {
        let mut machine = self.machine.lock();
        let Machine { table, links, outgoing, .. } = &mut *machine;
        let value = match resolved {
            Resolved::Value { value, .. } => Some(value),
            Resolved::Delete | Resolved::Keep(_) => None,
        };
        if let Some(written) = table.resolve(now(), resolvable, resolved) {
            let seq = written.dot.seq;
            if !links.is_empty() {
                outgoing.add(self.id, &written.op(&resolvable.key, value, None));
            }
            self.send(&mut machine, seq);
        }
    }

    /// Deletes the renewals of values that another node deleted concurrently (rule 9). Returns
    /// true if there were any.
    pub(super) fn delete_overtaken(&self, machine: &mut Machine, time: Millis) -> bool {
        let Machine { table, links, outgoing, .. } = machine;
        let mut last = None;
        while let Some((key, written)) = table.delete_overtaken(time) {
            last = Some(written.dot.seq);
            if !links.is_empty() {
                outgoing.add(self.id, &written.op(&key, None, None));
            }
        }
        last.inspect(|seq| self.send(machine, *seq)).is_some()
    }

    /// Rewrites the given keys with this island's values, to override the writes that only another
    /// island has.
    pub(crate) fn override_writes(&self, exclusive: &[ExclusiveWrite]) {
        let mut machine = self.machine.lock();
        for ExclusiveWrite { key, writes } in exclusive {
            let Machine { table, links, outgoing, .. } = &mut *machine;
            if let Some((written, shown)) = table.override_writes(now(), key, writes) {
                let value = shown.as_ref().and_then(|entry| entry.value.as_deref());
                let seq = written.dot.seq;
                if !links.is_empty() {
                    outgoing.add(self.id, &written.op(key, value, None));
                }
                self.send(&mut machine, seq);
            }
        }
    }
}

impl Machine {
    /// Returns the default expiry of a value that is written at `time`.
    fn expires(&self, time: Millis) -> Option<Millis> {
        self.ttl.map(|ttl| time.plus(ttl))
    }

    /// Adds the table's default expiry to a change that has none.
    pub(super) fn with_ttl<'v>(&self, time: Millis, change: Change<'v>) -> Change<'v> {
        match change {
            Change::Put { value, expires: None, owner } => {
                Change::Put { value, expires: self.expires(time), owner }
            }
            Change::Renew { value, expires: None, owner } => {
                Change::Renew { value, expires: self.expires(time), owner }
            }
            other => other,
        }
    }
}

/// Returns true if a record stands for a delete or for a change of an expiry: the reset of a sum,
/// or the lifetime of a collection.
fn is_reset_or_lifetime(record: &[u8], value: &[u8]) -> bool {
    PartKey::parse(record).is_some_and(|part| part.role == Role::Lifetime || part.is_reset(value))
}
