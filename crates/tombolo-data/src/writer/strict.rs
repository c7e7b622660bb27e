//! The rules of strict tables (rule 17): the leader computes an entry of the log, and every node
//! applies it.
//!
//! An entry holds effects, not commands. The leader executes a *round* of requests in one
//! transaction, so that each sees the writes of those before it, and nothing is visible before the
//! entry is committed. The entry has the time of the round, and the writes and the answer of each
//! request that wrote.

use super::Writer;
use super::memory::TableMemory;
use crate::call::{Call, Procedure};
use crate::gc::ClusterView;
use crate::records::OpenKeys;
use crate::subject::Subject;
use crate::transaction::change_list::{EncodedChange, EncodedKind};
use crate::transaction::{self, Transaction};
use serde::{Deserialize, Serialize};
use tombolo_core::{Change, Incarnation, Millis, Refused, RequestId};

/// The beginning of an entry. It is followed by the steps.
#[derive(Serialize, Deserialize)]
struct EntryHeader {
    /// Number of the last write of the state that the round was computed on.
    after: u64,
    time: u64,
}

/// The effect of one request.
#[derive(Serialize, Deserialize)]
struct EntryStep<'a> {
    /// The origin and the number of the request. `None` for the upkeep.
    request: Option<(u64, u64)>,
    #[serde(with = "crate::encoding::bytes")]
    reply: &'a [u8],
    /// The last number that was used for a sum or a place.
    unique: u64,
    #[serde(borrow)]
    writes: Vec<EncodedChange<'a>>,
}

impl<'a> EntryStep<'a> {
    /// Puts the writes between those of the record with their announcements.
    fn announce(&mut self, announced: &'a [u8]) {
        let record = transaction::Announcement::RECORD;
        let write = |value, effect| EncodedChange::new(record, value, effect);
        let puts =
            transaction::announcement_pieces(announced).map(|piece| write(piece, EncodedKind::Put));
        self.writes.splice(..0, puts);
        self.writes.push(write(&[], EncodedKind::Delete));
    }
}

/// Returns the record and the change for the core. The log owns all records of a strict table.
fn decode<'a>(encoded: &EncodedChange<'a>) -> (&'a [u8], Change<'a>) {
    let EncodedChange { record, value, effect, .. } = *encoded;
    let expires = encoded.expires();
    let change = match effect {
        EncodedKind::Put | EncodedKind::PutFor(_) => Change::Put { value, expires, owner: None },
        EncodedKind::UpdateTtl | EncodedKind::UpdateCopyTtl(_) => {
            Change::Renew { value, expires, owner: Incarnation::LOG, original: None }
        }
        EncodedKind::Delete | EncodedKind::Withdraw(_) => {
            expires.map_or(Change::Delete, |deadline| Change::Reclaim { deadline })
        }
    };
    (record, change)
}

/// The state of a strict table beside its records, which a snapshot must have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LogPosition {
    /// The time of the last entry, in milliseconds since the Unix epoch.
    pub time: u64,
    /// Number of the last write.
    pub logged: u64,
    stamp: u64,
    unique: u64,
}

/// Error for an entry that is malformed, or was computed on another state of its table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an entry of the Raft log does not match the state of its table")]
pub struct LogMismatch;

/// An entry of the log for one table.
#[derive(Clone, Copy, Debug)]
pub struct LogEntry<'a> {
    /// The time of the entry, which readers must use before they see its first write.
    pub time: Millis,
    after: u64,
    steps: &'a [u8],
}

impl<'a> LogEntry<'a> {
    /// Parses the result of [`LogEntryBuilder::finish`].
    ///
    /// # Errors
    ///
    /// [`LogMismatch`].
    pub fn parse(bytes: &'a [u8]) -> Result<LogEntry<'a>, LogMismatch> {
        let (EntryHeader { after, time }, steps) =
            postcard::take_from_bytes(bytes).or(Err(LogMismatch))?;
        Ok(LogEntry { time: Millis(time), after, steps })
    }
}

/// The entry of a round while it is computed; from [`Writer::begin_entry`]. It needs no lock,
/// because the table changes only by entries, and a table has one round at a time. A round that
/// was given up may still run, but its entry is never proposed.
pub struct LogEntryBuilder<'r> {
    transaction: Transaction<'r>,
    /// The room before the writes of the round.
    memory: TableMemory,
    /// The entry so far.
    entry: Vec<u8>,
    has_steps: bool,
}

impl LogEntryBuilder<'_> {
    /// Executes a request. Returns its result, unless it has written: then the entry has that.
    pub fn execute(
        &mut self,
        id: RequestId,
        call: &Call<'_>,
        run: &Procedure<'_>,
    ) -> Option<Result<Vec<u8>, Refused>> {
        let pending = self.transaction.changes().map_or(0, |changes| changes.bytes());
        let pressure = self.memory.pressure.max(call.pressure);
        let memory =
            TableMemory { pressure, used_bytes: self.memory.used_bytes + pending, ..self.memory };
        let start = self.transaction.start;
        let entry = &mut self.entry;
        let result = self.transaction.attempt(|transaction| {
            let reply = call.run(transaction, run)?;
            let announced = transaction.is_announcing().then(|| transaction.take_announcements());
            compact(transaction);
            let mut step = step(transaction, Some(id), &reply);
            if step.writes.is_empty() && announced.as_ref().is_none_or(Vec::is_empty) {
                return Ok(Some(reply));
            }
            if !fits(memory, transaction, &step) {
                return Err(Refused::Memory);
            }
            announced.iter().for_each(|announced| step.announce(announced));
            append(entry, &step);
            Ok(None)
        });
        self.transaction.restart(start);
        self.has_steps |= result == Ok(None);
        result.transpose()
    }

    /// Returns the time of the round.
    pub fn time(&self) -> Millis {
        self.transaction.start.now
    }

    /// Returns the size of the entry so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.entry.len()
    }

    /// Returns true if a request has written.
    pub fn has_written(&self) -> bool {
        self.has_steps
    }

    /// Returns the entry, behind the bytes that the round began with.
    pub fn finish(self) -> Vec<u8> {
        self.entry
    }
}

fn append(entry: &mut Vec<u8>, value: &impl Serialize) {
    *entry = postcard::to_extend(value, std::mem::take(entry)).expect("a vector takes any size");
}

fn compact(transaction: &mut Transaction<'_>) {
    transaction.staged.iter_mut().for_each(|staged| staged.changes.compact());
}

/// Returns the changes of the present attempt.
fn step<'t>(
    transaction: &'t Transaction<'_>,
    id: Option<RequestId>,
    reply: &'t [u8],
) -> EntryStep<'t> {
    let changes = transaction.changes().into_iter().flat_map(|it| it.since(it.savepoint_serial()));
    let writes = changes.map(|change| EncodedChange::of(change, false));
    let request = id.map(|id| (id.origin.0, id.number));
    EntryStep { request, reply, unique: transaction.start.unique, writes: writes.collect() }
}

/// Returns true if `memory` allows the writes of a step. A strict table evicts nothing.
fn fits(memory: TableMemory, transaction: &Transaction<'_>, step: &EntryStep<'_>) -> bool {
    let Transaction { records, start, .. } = transaction;
    let replaced = |record: &[u8]| {
        let mut length = None;
        records.read(record, start.now, &mut |entry| length = entry.value.map(<[u8]>::len));
        length
    };
    let changes = step.writes.iter().map(decode);
    memory.allows(memory.needed_bytes(changes, replaced, *records, start.now), false)
}

impl<'r, S: OpenKeys> Writer<'_, 'r, S> {
    /// Begins a round at `time`, or at the time of the last entry if that is later. The entry will
    /// be appended to `entry`.
    pub fn begin_entry(&mut self, time: Millis, mut entry: Vec<u8>) -> LogEntryBuilder<'r> {
        assert!(self.keyspace.rules.is_strict, "only a strict table has a log");
        self.now = time.max(self.keyspace.time);
        let transaction = self.begin();
        append(
            &mut entry,
            &EntryHeader { after: self.table.logged(), time: transaction.start.now.0 },
        );
        LogEntryBuilder { transaction, memory: self.memory(), entry, has_steps: false }
    }

    /// Adds a short step of removing what readers do not see any more to a round without requests.
    /// Returns true if another step should follow at once.
    pub fn collect_garbage_into(&mut self, batch: &mut LogEntryBuilder<'_>) -> bool {
        let collector = &mut self.keyspace.collector;
        collector.begin_round(self.table, self.records, batch.transaction.start.now, true);
        let cluster = ClusterView::of(self.table, &collector.progress);
        let _ = batch.transaction.attempt(|transaction| {
            collector.step(transaction, &cluster, &|_| false)?;
            compact(transaction);
            let mut step = step(transaction, None, &[]);
            if !step.writes.is_empty() {
                if self.keyspace.announces_maintenance {
                    step.announce(&[]);
                }
                append(&mut batch.entry, &step);
                batch.has_steps = true;
            }
            Ok::<_, crate::TransactionError>(())
        });
        collector.has_work()
    }

    /// Applies an entry. Calls `on_reply` for each request, with the number of its last write.
    ///
    /// # Errors
    ///
    /// [`LogMismatch`]. The table differs from the leader's then.
    pub fn apply(
        &mut self,
        entry: LogEntry<'_>,
        mut on_reply: impl FnMut(RequestId, &[u8], u64),
    ) -> Result<(), LogMismatch> {
        let LogEntry { time, after, mut steps } = entry;
        if after != self.table.logged() || time < self.keyspace.time {
            return Err(LogMismatch);
        }
        self.keyspace.time = time;
        while !steps.is_empty() {
            let step: EntryStep<'_>;
            (step, steps) = postcard::take_from_bytes(steps).or(Err(LogMismatch))?;
            let changes = step.writes.iter().map(decode);
            for (seq, (record, change)) in (self.table.logged() + 1..).zip(changes.clone()) {
                let arrival = change.value().and_then(|value| Subject::arrival(record, value));
                arrival.into_iter().for_each(|key| self.keyspace.recent.note(key, seq));
            }
            self.table.write_logged(time, changes);
            self.keyspace.unique = self.keyspace.unique.max(step.unique);
            if let Some((origin, number)) = step.request {
                let id = RequestId { origin: Incarnation(origin), number };
                on_reply(id, step.reply, self.table.logged());
            }
        }
        Ok(())
    }

    /// Returns the position of the table in its log.
    pub fn position(&self) -> LogPosition {
        LogPosition {
            time: self.keyspace.time.0,
            logged: self.table.logged(),
            stamp: self.table.last_stamp().0,
            unique: self.keyspace.unique,
        }
    }

    /// Ends the installation of a snapshot, which was taken at `position`.
    pub fn resume_at(&mut self, position: LogPosition) {
        self.table.end_install(position.logged, tombolo_core::Stamp(position.stamp));
        self.keyspace.time = Millis(position.time);
        self.keyspace.unique = self.keyspace.unique.max(position.unique);
        self.keyspace.recent.forget(position.logged);
    }
}
