//! The Raft entries of strict tables: how the leader computes one, and how every node applies it
//! (rule "Strict tables").
//!
//! An entry contains effects, and not commands. So followers run no scripts, and need not be
//! deterministic. For example, two clients send `INCR k` while `k` is 5:
//!
//! 1. The leader calls [`Writer::begin_entry`], and executes this *batch* of requests in one staged
//!    transaction ([`LogEntryBuilder`]). The second request sees the write of the first.
//! 2. The entry gets the batch's time, and one *step* for each request that wrote: its changes and
//!    its reply, here 6 and 7. Nothing is visible yet.
//! 3. Once Raft has committed the entry, every node calls [`Writer::apply`], the leader too. The
//!    requesters find their replies in the steps.
//!
//! Invariant: an entry is applied to exactly the state on which it was computed. It names the last
//! write of that state, and `apply` fails with [`LogMismatch`] on any other.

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

/// The beginning of a Raft entry. It is followed by one [`EntryStep`] for each request that wrote.
#[derive(Serialize, Deserialize)]
struct LogEntryHeader {
    /// The sequence number of the table's last write when the leader computed the entry. A node
    /// applies the entry only if its table is at the same write.
    after: u64,
    time: u64,
}

/// The part of a Raft entry for one request, called a *step*: the request's writes and its reply.
#[derive(Serialize, Deserialize)]
struct EntryStep<'a> {
    /// The origin and the number of the request. `None` for a step of garbage collection.
    request: Option<(u64, u64)>,
    #[serde(with = "crate::encoding::bytes")]
    reply: &'a [u8],
    /// The last number that the leader has used to make names unique, such as the names of list
    /// elements. Every node raises its own counter to this number, so that the next leader does not
    /// use a number again.
    unique: u64,
    #[serde(borrow)]
    writes: Vec<EncodedChange<'a>>,
}

impl<'a> EntryStep<'a> {
    /// Adds the keyspace notifications `announced` to the step. They are sent as the value of an
    /// internal record. The step puts that record before its other writes, and deletes it after
    /// them, so the record does not stay in the table.
    fn announce(&mut self, announced: &'a [u8]) {
        let record = transaction::Announcement::RECORD;
        let write = |value, effect| EncodedChange::new(record, value, effect);
        let puts =
            transaction::announcement_pieces(announced).map(|piece| write(piece, EncodedKind::Put));
        self.writes.splice(..0, puts);
        self.writes.push(write(&[], EncodedKind::Delete));
    }
}

/// Returns the record's key, and the change in the form that the core takes. Owners are ignored:
/// all records of a strict table belong to the pseudo-process `Incarnation::LOG`.
fn decode<'a>(encoded: &EncodedChange<'a>) -> (&'a [u8], Change<'a>) {
    let EncodedChange { record, value, effect, .. } = *encoded;
    let expires = encoded.expires();
    let change = match effect {
        EncodedKind::Put | EncodedKind::PutFor(_) => Change::Put { value, expires, owner: None },
        EncodedKind::UpdateTtl | EncodedKind::UpdateCopyTtl(_) => {
            Change::UpdateTtl { value, expires, owner: Incarnation::LOG, original: None }
        }
        EncodedKind::Delete | EncodedKind::RemoveOwnerCopy(_) => {
            expires.map_or(Change::Delete, |deadline| Change::Reclaim { deadline })
        }
    };
    (record, change)
}

/// The state of a strict table besides its records. A Raft snapshot must include it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LogPosition {
    /// The time of the last entry, in milliseconds since the Unix epoch.
    pub time: u64,
    /// The sequence number of the last write.
    pub logged: u64,
    timestamp: u64,
    unique: u64,
}

/// Error for an entry that is malformed, or was computed on another state of its table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an entry of the Raft log does not match the state of its table")]
pub struct LogMismatch;

/// An entry of the Raft log: the effects of one batch of requests on one strict table.
#[derive(Clone, Copy, Debug)]
pub struct LogEntry<'a> {
    /// The time of the entry. The caller must advance the readers' clock to this time before it
    /// applies the entry.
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
        let (LogEntryHeader { after, time }, steps) =
            postcard::take_from_bytes(bytes).or(Err(LogMismatch))?;
        Ok(LogEntry { time: Millis(time), after, steps })
    }
}

/// Computes the log entry for one batch of requests; from [`Writer::begin_entry`].
///
/// The builder needs no lock, because a strict table changes only by entries, and has one batch at
/// a time. The builder of a cancelled batch may still be running, but its entry is never proposed.
pub struct LogEntryBuilder<'r> {
    transaction: Transaction<'r>,
    /// The table's use of memory before the writes of the batch.
    memory: TableMemory,
    /// The entry so far.
    entry: Vec<u8>,
    has_steps: bool,
}

impl LogEntryBuilder<'_> {
    /// Executes a request. If it has written, its changes and its reply are added to the entry, and
    /// the result is `None`. Otherwise returns the reply or the refusal, which the caller must send
    /// itself.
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

    /// Returns the time of the batch.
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

    /// Returns the buffer that was passed to [`Writer::begin_entry`], with the entry appended.
    pub fn finish(self) -> Vec<u8> {
        self.entry
    }
}

fn append(entry: &mut Vec<u8>, value: &impl Serialize) {
    postcard::to_extend(value, entry).expect("a vector takes any size");
}

fn compact(transaction: &mut Transaction<'_>) {
    transaction.staged.iter_mut().for_each(|staged| staged.changes.compact());
}

/// Builds the part of a Raft entry for the request `id`: the changes that `transaction` has made
/// since its savepoint, and `reply`.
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

/// Returns true if `memory` allows the writes of `step`, which is one request's part of a Raft
/// entry. A strict table evicts nothing.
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
    /// Begins the Raft entry for a batch of requests, which run at `time`, or at the time of the
    /// last entry if that is later. The encoded entry will be appended to `entry`.
    ///
    /// # Panics
    ///
    /// If the table is not strict.
    pub fn begin_entry(&mut self, time: Millis, mut entry: Vec<u8>) -> LogEntryBuilder<'r> {
        assert!(self.keyspace.rules.is_strict, "only a strict table has a log");
        self.now = time.max(self.keyspace.time);
        let transaction = self.begin();
        append(
            &mut entry,
            &LogEntryHeader { after: self.table.last_log_seq(), time: transaction.start.now.0 },
        );
        LogEntryBuilder { transaction, memory: self.memory(), entry, has_steps: false }
    }

    /// Adds one short step of garbage collection to `batch`, which must contain no requests.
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

    /// Applies a committed entry. Calls `on_reply` for each request in it, with the request's id,
    /// its reply, and the sequence number of its last write.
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
        if after != self.table.last_log_seq() || time < self.keyspace.time {
            return Err(LogMismatch);
        }
        self.keyspace.time = time;
        while !steps.is_empty() {
            let step: EntryStep<'_>;
            (step, steps) = postcard::take_from_bytes(steps).or(Err(LogMismatch))?;
            let changes = step.writes.iter().map(decode);
            for (seq, (record, change)) in (self.table.last_log_seq() + 1..).zip(changes.clone()) {
                let arrival = change.value().and_then(|value| Subject::arrival(record, value));
                arrival.into_iter().for_each(|key| self.keyspace.recent.note(key, seq));
            }
            self.table.write_from_log(time, changes);
            self.keyspace.unique = self.keyspace.unique.max(step.unique);
            if let Some((origin, number)) = step.request {
                let id = RequestId { origin: Incarnation(origin), number };
                on_reply(id, step.reply, self.table.last_log_seq());
            }
        }
        Ok(())
    }

    /// Returns the position of the table in its log.
    pub fn position(&self) -> LogPosition {
        LogPosition {
            time: self.keyspace.time.0,
            logged: self.table.last_log_seq(),
            timestamp: self.table.last_timestamp().0,
            unique: self.keyspace.unique,
        }
    }

    /// Ends the installation of a snapshot, which was taken at `position`.
    pub fn resume_at(&mut self, position: LogPosition) {
        self.table.end_install(position.logged, tombolo_core::Timestamp(position.timestamp));
        self.keyspace.time = Millis(position.time);
        self.keyspace.unique = self.keyspace.unique.max(position.unique);
        self.keyspace.recent.forget(position.logged);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    include!("../../frozen/check.rs");

    #[test]
    fn log_entries_and_positions_are_frozen() {
        let writes = vec![EncodedChange::new(b"record", b"value", EncodedKind::Put)];
        let mut step = EntryStep { request: Some((3, 4)), reply: b"reply", unique: 5, writes };
        step.announce(b"announced");
        let mut entry = Vec::new();
        append(&mut entry, &LogEntryHeader { after: 1, time: 2 });
        append(&mut entry, &step);
        assert_frozen("strict-log-entry", &entry);

        let mut position = Vec::new();
        append(&mut position, &LogPosition { time: 1, logged: 2, timestamp: 3, unique: 4 });
        assert_frozen("strict-log-position", &position);
    }
}
