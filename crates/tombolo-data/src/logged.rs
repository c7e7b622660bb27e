//! The rules of strict tables (rule 17): the leader computes an entry of the log, and every node
//! applies it.
//!
//! An entry holds effects, not commands. The leader executes a *round* of requests in one
//! transaction, so that each sees the writes of those before it, and nothing is visible before the
//! entry is committed. The entry has the time of the round, and the writes and the answer of each
//! request that wrote.

use crate::announcements;
use crate::call::{Call, Procedure};
use crate::changes::encoded::{Effect, EncodedChange};
use crate::commit::Writer;
use crate::open_keys::OpenKeys;
use crate::room::Room;
use crate::subject::Subject;
use crate::transaction::Transaction;
use crate::upkeep::Knowledge;
use serde::{Deserialize, Serialize};
use tombolo_core::{Change, Incarnation, Millis, Refused, RequestId};

/// The beginning of an entry. It is followed by the steps.
#[derive(Serialize, Deserialize)]
struct Head {
    /// Number of the last write of the state that the round was computed on.
    after: u64,
    time: u64,
}

/// The effect of one request.
#[derive(Serialize, Deserialize)]
struct Step<'a> {
    /// The origin and the number of the request. `None` for the upkeep.
    request: Option<(u64, u64)>,
    #[serde(with = "crate::bytes")]
    answer: &'a [u8],
    /// The last number that was used for a sum or a place.
    unique: u64,
    #[serde(borrow)]
    writes: Vec<EncodedChange<'a>>,
}

impl<'a> Step<'a> {
    /// Puts the writes between those of the record with their announcements.
    fn announce(&mut self, announced: &'a [u8]) {
        let record = announcements::Announcement::RECORD;
        let write = |value, effect| EncodedChange::new(record, value, effect);
        let puts = announcements::pieces(announced).map(|piece| write(piece, Effect::Put));
        self.writes.splice(..0, puts);
        self.writes.push(write(&[], Effect::Delete));
    }
}

/// Returns the record and the change for the core. The log owns all records of a strict table.
fn decode<'a>(encoded: &EncodedChange<'a>) -> (&'a [u8], Change<'a>) {
    let EncodedChange { record, value, effect, .. } = *encoded;
    let expires = encoded.expires();
    let change = match effect {
        Effect::Put | Effect::PutFor(_) => Change::Put { value, expires, owner: None },
        Effect::Renew | Effect::RenewCopy(_) => {
            Change::Renew { value, expires, owner: Incarnation::LOG, original: None }
        }
        Effect::Delete | Effect::Withdraw(_) => {
            expires.map_or(Change::Delete, |deadline| Change::Reclaim { deadline })
        }
    };
    (record, change)
}

/// The state of a strict table beside its records, which a snapshot must have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Position {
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
pub struct Misplaced;

/// An entry of the log for one table.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The time of the entry, which readers must use before they see its first write.
    pub time: Millis,
    after: u64,
    steps: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Parses the result of [`NewEntry::finish`].
    ///
    /// # Errors
    ///
    /// [`Misplaced`].
    pub fn parse(bytes: &'a [u8]) -> Result<Entry<'a>, Misplaced> {
        let (Head { after, time }, steps) = postcard::take_from_bytes(bytes).or(Err(Misplaced))?;
        Ok(Entry { time: Millis(time), after, steps })
    }
}

/// The entry of a round while it is computed; from [`Writer::begin_entry`]. It needs no lock,
/// because the table changes only by entries, and a table has one round at a time. A round that
/// was given up may still run, but its entry is never proposed.
pub struct NewEntry<'r> {
    transaction: Transaction<'r>,
    /// The room before the writes of the round.
    room: Room,
    /// The entry so far.
    entry: Vec<u8>,
    has_steps: bool,
}

impl NewEntry<'_> {
    /// Executes a request. Returns its result, unless it has written: then the entry has that.
    pub fn execute(
        &mut self,
        id: RequestId,
        call: &Call<'_>,
        run: &Procedure<'_>,
    ) -> Option<Result<Vec<u8>, Refused>> {
        let pending = self.transaction.changes().map_or(0, |changes| changes.bytes());
        let pressure = self.room.pressure.max(call.pressure);
        let room = Room { pressure, held: self.room.held + pending, ..self.room };
        let start = self.transaction.start;
        let entry = &mut self.entry;
        let result = self.transaction.attempt(|transaction| {
            let answer = call.run(transaction, run)?;
            let announced = transaction.is_announcing().then(|| transaction.take_announcements());
            compact(transaction);
            let mut step = step(transaction, Some(id), &answer);
            if step.writes.is_empty() && announced.as_ref().is_none_or(Vec::is_empty) {
                return Ok(Some(answer));
            }
            if !fits(room, transaction, &step) {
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
fn step<'t>(transaction: &'t Transaction<'_>, id: Option<RequestId>, answer: &'t [u8]) -> Step<'t> {
    let changes = transaction.changes().into_iter().flat_map(|it| it.since(it.savepoint_serial()));
    let writes = changes.map(|change| EncodedChange::of(change, false));
    let request = id.map(|id| (id.origin.0, id.number));
    Step { request, answer, unique: transaction.start.unique, writes: writes.collect() }
}

/// Returns true if `room` allows the writes of a step. A strict table evicts nothing.
fn fits(room: Room, transaction: &Transaction<'_>, step: &Step<'_>) -> bool {
    let Transaction { records, start, .. } = transaction;
    let replaced = |record: &[u8]| {
        let mut held = None;
        records.read(record, start.now, &mut |entry| held = entry.value.map(<[u8]>::len));
        held
    };
    let changes = step.writes.iter().map(decode);
    room.allows(room.needed(changes, replaced, *records, start.now), false)
}

impl<'r, S: OpenKeys> Writer<'_, 'r, S> {
    /// Begins a round at `time`, or at the time of the last entry if that is later. The entry will
    /// be appended to `entry`.
    pub fn begin_entry(&mut self, time: Millis, mut entry: Vec<u8>) -> NewEntry<'r> {
        assert!(self.keyspace.rules.is_strict, "only a strict table has a log");
        self.now = time.max(self.keyspace.time);
        let transaction = self.begin();
        append(&mut entry, &Head { after: self.table.logged(), time: transaction.start.now.0 });
        NewEntry { transaction, room: self.room(), entry, has_steps: false }
    }

    /// Adds a short step of removing what readers do not see any more to a round without requests.
    /// Returns true if another step should follow at once.
    pub fn clean_in(&mut self, round: &mut NewEntry<'_>) -> bool {
        let cleaner = &mut self.keyspace.cleaner;
        cleaner.begin_round(self.table, self.records, round.transaction.start.now, true);
        let knowledge = Knowledge::of(self.table, &cleaner.attendance);
        let _ = round.transaction.attempt(|transaction| {
            cleaner.step(transaction, &knowledge, &|_| false)?;
            compact(transaction);
            let mut step = step(transaction, None, &[]);
            if !step.writes.is_empty() {
                if self.keyspace.announces_upkeep {
                    step.announce(&[]);
                }
                append(&mut round.entry, &step);
                round.has_steps = true;
            }
            Ok::<_, crate::TransactionError>(())
        });
        cleaner.has_work()
    }

    /// Applies an entry. Calls `answered` for each request, with the number of its last write.
    ///
    /// # Errors
    ///
    /// [`Misplaced`]. The table differs from the leader's then.
    pub fn apply(
        &mut self,
        entry: Entry<'_>,
        mut answered: impl FnMut(RequestId, &[u8], u64),
    ) -> Result<(), Misplaced> {
        let Entry { time, after, mut steps } = entry;
        if after != self.table.logged() || time < self.keyspace.time {
            return Err(Misplaced);
        }
        self.keyspace.time = time;
        while !steps.is_empty() {
            let step: Step<'_>;
            (step, steps) = postcard::take_from_bytes(steps).or(Err(Misplaced))?;
            let changes = step.writes.iter().map(decode);
            for (seq, (record, change)) in (self.table.logged() + 1..).zip(changes.clone()) {
                let arrival = change.value().and_then(|value| Subject::arrival(record, value));
                arrival.into_iter().for_each(|key| self.keyspace.recent.note(key, seq));
            }
            self.table.write_logged(time, changes);
            self.keyspace.unique = self.keyspace.unique.max(step.unique);
            if let Some((origin, number)) = step.request {
                let id = RequestId { origin: Incarnation(origin), number };
                answered(id, step.answer, self.table.logged());
            }
        }
        Ok(())
    }

    /// Returns the position of the table in its log.
    pub fn position(&self) -> Position {
        Position {
            time: self.keyspace.time.0,
            logged: self.table.logged(),
            stamp: self.table.last_stamp().0,
            unique: self.keyspace.unique,
        }
    }

    /// Ends the installation of a snapshot, which was taken at `position`.
    pub fn resume_at(&mut self, position: Position) {
        self.table.end_install(position.logged, tombolo_core::Stamp(position.stamp));
        self.keyspace.time = Millis(position.time);
        self.keyspace.unique = self.keyspace.unique.max(position.unique);
        self.keyspace.recent.forget(position.logged);
    }
}
