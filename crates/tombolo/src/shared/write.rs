//! The write path of a table: the lock, the clock and the links around the rules of `tombolo-data`.

use super::SharedTable;
use super::oversight::{Progress, overseen};
use super::parts::access::Route;
use super::parts::machine::Machine;
use crate::callback::guard::Guard;
use crate::clock::{moment, now, now_and_nanos};
use crate::model::error::WriteError;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{Millis, Refused, Reply, Request, Served};
use tombolo_data::{Call, Draft, Order, Pressure, Procedure, Refusal, Start, Transaction};
use tombolo_store::ConcurrentStore;

/// Number of runs without the lock before a transaction takes it, so that a busy key cannot starve
/// the transaction.
const FREE_RUNS: usize = 4;

/// Number of runs of a long read.
const LONG_RUNS: usize = 2;

pub(crate) type Writer<'w, 'r> = tombolo_data::Writer<'w, 'r, ConcurrentStore>;

/// The means to execute the call of a request.
pub(crate) struct Execution<'a> {
    pub(crate) call: &'a Call<'a>,
    /// The procedure that the call names.
    pub(crate) run: &'a Procedure<'a>,
    /// Returns false once the request must have no effect, because nobody waits for it any more.
    pub(crate) is_wanted: &'a dyn Fn() -> bool,
}

/// Number of writes beyond which a transaction holds its table for milliseconds.
const MANY_WRITES: usize = 4_096;

/// Number of written bytes that take as long as one write.
const BYTES_OF_WRITE: usize = 4_096;

impl SharedTable {
    /// Runs a step that locks the table for `writes` writes, of `bytes` bytes in all.
    pub(crate) fn hold<R>(&self, writes: usize, bytes: usize, step: impl FnOnce() -> R) -> R {
        let is_long = writes + bytes / BYTES_OF_WRITE > MANY_WRITES;
        if is_long { self.common.lists.holds.run(self.congestion(), step) } else { step() }
    }

    /// Calls `step` under the table's lock. Every write of this node is made here.
    #[inline]
    pub(crate) fn write<'r, R>(&'r self, step: impl FnOnce(&mut Writer<'_, 'r>) -> R) -> R {
        let mut machine = self.machine.lock();
        let result = self.write_to(&mut machine, step);
        let displaced = machine.keyspace().take_displaced();
        drop(machine);
        if !displaced.is_empty() {
            self.common.caches.evict_displaced(displaced);
        }
        result
    }

    #[inline]
    pub(super) fn write_to<'r, R>(
        &'r self,
        machine: &mut Machine,
        step: impl FnOnce(&mut Writer<'_, 'r>) -> R,
    ) -> R {
        let (table, keyspace, peers) = machine.writing();
        let pressure = self.pressure();
        let room = self.memory().room();
        let (now, steady) = now_and_nanos();
        let now = self.time.logged().unwrap_or(now);
        let has_stalled = self.mesh().has_stalled(Millis(steady / 1_000_000));
        let result = step(&mut Writer {
            table,
            keyspace,
            records: &self.records,
            neighbours: self,
            outbox: peers,
            now,
            pressure,
            room,
            has_stalled,
        });
        let Some(seq) = peers.take_last() else { return result };
        self.memory().count_evictions(keyspace.take_evicted());
        // Without a peer to wait for, no acknowledgement will come, so the write counts as
        // acknowledged. After the end of the node the peers are missing only because the links were
        // closed.
        let is_awaited = peers.links().iter().any(|link| table.is_awaited(link.incarnation));
        self.acks.wrote(seq, !is_awaited && !self.mesh().has_ended());
        self.mesh().schedule_flush();
        result
    }

    /// Returns the shortage of memory that this node's writes to the table meet.
    #[inline]
    pub(crate) fn pressure(&self) -> Pressure {
        let is_exempt = self.access.writes_when_full();
        if is_exempt { Pressure::None } else { self.memory().pressure() }
    }

    /// Puts strings (`Some`) or deletes keys (`None`) in a table that is not ordered. Returns the
    /// sequence number of the last write, if there was any.
    #[inline]
    pub(crate) fn put<'c>(
        &self,
        guard: Option<&Arc<Guard>>,
        strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
        expires: Option<Millis>,
    ) -> Result<Option<u64>, WriteError> {
        if guard.is_some() {
            return self.put_guarded(guard, strings, expires);
        }
        self.write(|writer| {
            if writer.keyspace.rules().needs_leader(Order::Table) {
                return Err(WriteError::Ordered);
            }
            Ok(writer.put(strings, expires)??)
        })
    }

    /// Does the same as [`SharedTable::put`] in a transaction, which can spare records.
    #[cold]
    fn put_guarded<'c>(
        &self,
        guard: Option<&Arc<Guard>>,
        strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
        expires: Option<Millis>,
    ) -> Result<Option<u64>, WriteError> {
        if self.rules().needs_leader(Order::Table) {
            return Err(WriteError::Ordered);
        }
        let write = |at: &mut Transaction<'_>| {
            let done = strings.clone().try_for_each(|(key, value)| match value {
                Some(value) => at.put(key, value, expires.map(moment)),
                None => at.delete(key).map(drop),
            });
            done.map_err(WriteError::from)
        };
        Ok(self.transact(guard, Order::Table, write)?.0)
    }

    /// Makes a transaction spare the new records of a member, if it cleans up after one.
    #[inline]
    fn spare(&self, guard: Option<&Arc<Guard>>, transaction: &mut Transaction<'_>) {
        let Some(guard) = guard.cloned() else { return };
        let records = self.records.clone();
        let table = self.id();
        let logged = self.time.logged();
        let offset = self.clock_offset();
        transaction.spare(move |key| {
            let siblings = records.siblings(key, logged.unwrap_or_else(now));
            siblings.iter().any(|kept| guard.spares(table, offset, &kept.entry()))
        });
    }

    /// Runs a transaction on this node, and commits it unless it fails. Returns the sequence number
    /// of its last write, if there was any.
    #[inline]
    pub(crate) fn transact<R, E: From<WriteError>>(
        &self,
        guard: Option<&Arc<Guard>>,
        order: Order,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(Option<u64>, R), E> {
        let run = |transaction: &mut Transaction<'_>| {
            self.spare(guard, transaction);
            run(transaction)
        };
        let rules = self.rules();
        // Asked without the lock first, which a large transaction may hold for seconds.
        if self.access.route(rules, order) == Route::Leader {
            return Err(WriteError::NotLeader.into());
        }
        let admit = |writer: &Writer<'_, '_>| {
            let is_here = self.access.route(rules, order) == Route::Here;
            let refusal =
                writer.may_write(order).err().or((!is_here).then_some(Refusal::NotLeader));
            refusal.map(|refusal| Err(WriteError::from(refusal).into()))
        };
        let pace = if rules.has_function { Pace::Asking } else { Pace::Short };
        self.run(pace, admit, run, |writer, draft, result| match result {
            Err(Undecided) => Some(Err(WriteError::Undecided.into())),
            Ok(Err(error)) => draft.holds(writer.records).then_some(Err(error)),
            Ok(Ok(result)) => match writer.commit(draft, order) {
                Err(Refusal::Changed) => None,
                done => {
                    Some(done.map(|seq| (seq, result)).map_err(|it| WriteError::from(it).into()))
                }
            },
        })
    }

    /// Executes a request, if this node holds the leases.
    pub(crate) fn serve(&self, request: &Request, execution: &Execution<'_>) -> Served {
        let Execution { call, run, is_wanted } = *execution;
        // Checked under the lock, so that the request cannot take effect after a later write of a
        // caller that has given up.
        let given_up = || (!is_wanted()).then_some(Served::Stale);
        self.run(
            if call.is_long { Pace::Long } else { Pace::Short },
            |writer| given_up().or_else(|| writer.early_result(request, call)),
            |transaction| call.run(transaction, run),
            |writer, draft, answer| match answer {
                Ok(answer) => {
                    let served = given_up().or_else(|| writer.answer(request, call, draft, answer));
                    // A long commit is progress too, and its job must not be given up after it.
                    _ = call.is_long && is_wanted();
                    served
                }
                // The function may be missing here, and a slow one would hold up the requests for
                // all other keys. So the asker runs the call, and proposes its writes.
                Err(Undecided) => Some(Served::Reply(Reply::Refused(Refused::NoProcedure))),
            },
        )
    }

    /// Gives up a long job, so that it writes nothing. Returns false if it has made progress, or
    /// may be in its commit.
    pub(crate) fn give_up(&self, job: &Progress) -> bool {
        self.machine.try_lock_for(Duration::ZERO).is_some_and(|_locked| job.give_up())
    }

    /// Runs a transaction whose writes the leader is to make.
    pub(crate) fn propose<R, E>(
        &self,
        guard: Option<&Arc<Guard>>,
        run: impl FnOnce(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(Draft, Result<R, E>), WriteError> {
        let start = self.write(|writer| writer.start()).proposing();
        let mut transaction = Transaction::optimistic(&self.records, start);
        self.spare(guard, &mut transaction);
        // A run that failed keeps no writes, so the leader only validates its reads.
        let result = transaction.attempt(run);
        transaction.check_decided().or(Err(WriteError::Undecided))?;
        let draft = transaction.finish();
        self.write(|writer| writer.reserve(&draft));
        Ok((draft, result))
    }

    /// Calls `look` with a transaction that only reads, until it has seen one state of the table.
    /// That takes no lock unless writers come in between.
    #[inline]
    pub(crate) fn look<R>(&self, mut look: impl FnMut(&mut Transaction<'_>) -> R) -> R {
        let batches = self.records.batches();
        let changes = self.records.changes();
        let start = self.reading();
        let mut transaction = Transaction::new(&self.records, start);
        let result = look(&mut transaction);
        // A single write changes one record in one step, so it cannot disturb the read of one key.
        let is_undisturbed =
            transaction.is_single_read() || changes.is_some() && self.records.changes() == changes;
        if is_undisturbed && batches.is_some() && self.records.batches() == batches {
            return result;
        }
        if let Some(result) = (0..FREE_RUNS).find_map(|_| self.look_freely(&mut look)) {
            return result;
        }
        self.peek(|_| look(&mut Transaction::new(&self.records, self.reading().asking(false))))
    }

    /// Does the same as [`SharedTable::look`] for a `look` that may take long, and so is overseen
    /// and never gets the lock. `None` if writers have come in between at every run.
    pub(crate) fn look_long<R>(
        &self,
        mut look: impl FnMut(&mut Transaction<'_>) -> R,
    ) -> Option<R> {
        let mut overseen = |transaction: &mut Transaction<'_>| {
            transaction.set_meter(overseen(self.memory(), None));
            look(transaction)
        };
        (0..LONG_RUNS).find_map(|_| self.look_freely(&mut overseen))
    }

    /// Calls `look` once, without the lock. `None` if it has not seen one state of the table.
    fn look_freely<R>(&self, look: &mut impl FnMut(&mut Transaction<'_>) -> R) -> Option<R> {
        let time = self.time.logged();
        let mut transaction = Transaction::optimistic(&self.records, self.reading());
        // The records of an entry must not be read at the time of the one before.
        if self.time.logged() != time {
            return None;
        }
        let result = look(&mut transaction);
        if transaction.saw_one_moment() {
            return Some(result);
        }
        let draft = transaction.finish();
        self.peek(|_| draft.holds(&self.records)).then_some(result)
    }

    /// Returns the conditions of a transaction that reads the table now.
    #[inline]
    pub(crate) fn reading(&self) -> Start {
        let (now, nanos) = now_and_nanos();
        let now = self.time.logged().unwrap_or(now);
        // Picking a random member needs no better seed, and most reads need none.
        Start::reading(self.rules(), now, nanos)
    }

    /// Runs transactions until one is settled. `admit` may give the result before a run. `settle`
    /// gets the result of a run, and returns `None` to have another. Both are called under the
    /// lock.
    #[inline]
    fn run<R, T>(
        &self,
        pace: Pace,
        admit: impl Fn(&Writer<'_, '_>) -> Option<T>,
        mut run: impl FnMut(&mut Transaction<'_>) -> R,
        settle: impl Fn(&mut Writer<'_, '_>, Draft, Result<R, Undecided>) -> Option<T>,
    ) -> T {
        let free_runs = if pace == Pace::Short { 0 } else { FREE_RUNS };
        for _ in 0..free_runs {
            let start = self.write(|writer| admit(writer).map_or_else(|| Ok(writer.start()), Err));
            let mut transaction = match start {
                Ok(start) => {
                    Transaction::optimistic(&self.records, start.asking(pace == Pace::Asking))
                }
                Err(early) => return early,
            };
            let result = run(&mut transaction);
            let result = transaction.check_decided().map(|()| result).or(Err(Undecided));
            let writes = transaction.written();
            let draft = transaction.finish();
            let bytes = draft.bytes();
            let commit = |writer: &mut Writer<'_, '_>| settle(writer, draft, result);
            if let Some(settled) = self.hold(writes, bytes, || self.write(commit)) {
                return settled;
            }
        }
        let mut locked = || {
            self.write(|writer| {
                admit(writer).unwrap_or_else(|| {
                    let mut transaction = writer.begin();
                    let result = run(&mut transaction);
                    let result = transaction.check_decided().map(|()| result).or(Err(Undecided));
                    settle(writer, transaction.finish(), result).expect("the lock was held")
                })
            })
        };
        if pace == Pace::Long {
            self.common.lists.holds.run(self.congestion(), locked)
        } else {
            locked()
        }
    }
}

/// The time that a transaction may take. Only a short one begins under the table's lock, because
/// that holds up the table's links.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Short,
    /// Short, except for its calls of the table's function.
    Asking,
    Long,
}

/// The run read siblings without a decision of the table's function, so it must not be committed.
struct Undecided;
