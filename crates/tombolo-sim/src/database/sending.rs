//! Plays the Redis clients of a database, and the background work that a real node does for them.
//!
//! A client sends a batch of commands in one of the ways of `SendMode`. As in production, a short
//! batch runs on the client's own node if that node may write. Otherwise it goes to the leader. The
//! background work is eviction and garbage collection.

use super::commits::AttemptResult;
use super::executor::{self, serve};
use super::neighbour::displace;
use crate::clients::{ClientBatch, SendMode, Watch};
use crate::coverage::Situation;
use crate::oracle::Cause;
use crate::process::Process;
use crate::tables::SimWriter;
use crate::world::World;
use std::convert::Infallible;
use tombolo_core::{Dot, Evict, TableHost as _};
use tombolo_data::time::millis_at;
use tombolo_data::{
    Aspect, Call, MemoryPressure, ReadSet, Refusal, Subject, Transaction, WatchedKeys,
};

/// Number of steps after which garbage collection counts as an endless loop.
const MAX_GC_STEPS: usize = 10_000;

impl World {
    /// Takes the step of a random client of `process`.
    pub(crate) fn random_client_step(&mut self, process: usize) {
        if !self.procs[process].writable.contains(&self.database()) {
            return;
        }
        let is_watching = self.clients.watching.contains_key(&process);
        let mode = match self.rng.below(40) {
            0..12 if is_watching => SendMode::Exec,
            0..3 => {
                let key = self.clients.workload.any_key(&mut self.rng);
                return self.watch_key(process, key);
            }
            12..15 => SendMode::Exec,
            15 => SendMode::Script,
            16..20 => SendMode::Proposal,
            20 if self.config.memory_pressure => return self.random_pressure(process),
            // Restart a node, because only the counter shards of ended processes are compacted.
            21 if self.config.crashes
                && self.clients.workload.counts()
                && self.alive().len() > 1 =>
            {
                return self.replace(process);
            }
            _ => SendMode::Pipeline,
        };
        let count = match mode {
            SendMode::Pipeline if self.rng.chance(80) => 1,
            _ => 1 + self.rng.below(4),
        };
        let now = self.refresh_time(process).0;
        let is_validated = matches!(mode, SendMode::Script | SendMode::Proposal);
        let draw = |_| self.clients.workload.command(&mut self.rng, now, is_validated);
        let commands = (0..count).map(draw).collect();
        self.send_batch(process, ClientBatch { mode, commands, watch: None, proposed: None });
    }

    /// Sends `WATCH` as a client of `process`. The next `EXEC` on that process is this client's.
    pub(crate) fn watch_key(&mut self, process: usize, key: String) {
        let now = self.refresh_time(process);
        let watched = self.procs[process].node.tables().write(self.database(), |writer| {
            WatchedKeys::new(writer.table, writer.records, [key.as_bytes()].into_iter(), now)
        });
        let (watched, _) = watched.expect("the process has the database");
        self.trace.record(self.now, &[self.procs[process].node_index], || {
            format!("has a client that watches {key}")
        });
        let watch =
            Watch { key, shown: self.shown_at(process, now.0), knew: self.knowledge(process) };
        self.clients.watching.insert(process, (watched, watch));
    }

    /// Executes a client's commands on the client's node if that node may write, or else forwards
    /// them to the leader.
    pub(crate) fn send_batch(&mut self, process: usize, mut batch: ClientBatch) {
        let table = self.database();
        self.trace.record(self.now, &[self.procs[process].node_index], || {
            format!("has a client with {:?} {:?}", batch.mode, batch.commands)
        });
        let Some(condition) = self.end_watch(process, &mut batch) else {
            let before = self.before_commit(process, None);
            return self.check_attempt(process, &batch, before, AttemptResult::Changed, Vec::new());
        };
        let tables = self.procs[process].node.tables();
        let pressure = tables.pressure.get();
        let may_write = tables.write(table, |writer| writer.may_write(batch.order()).is_ok());
        let is_short =
            matches!(batch.mode, SendMode::Pipeline | SendMode::Exec) && batch.watch.is_none();
        if is_short && may_write.is_some_and(|(may_write, _)| may_write) {
            return self.transact(process, &batch);
        }
        let mut argument = batch.call();
        let call = if batch.mode == SendMode::Proposal {
            self.propose(process, &mut batch, &mut argument)
        } else {
            let procedure = executor::procedure();
            let is_long = batch.mode == SendMode::Script || self.rng.chance(10) && !batch.scans();
            Call { procedure, is_long, condition, argument: &argument, ..Call::default() }
        };
        self.send_call(process, table, &Call { pressure, ..call }, |request_state| {
            request_state.batch = Some(batch)
        });
    }

    /// Ends the client's `WATCH`, if any, and returns the reads that the commit must validate.
    /// Returns `None` if a watched key has changed already.
    fn end_watch(&mut self, process: usize, batch: &mut ClientBatch) -> Option<ReadSet> {
        let watching =
            (batch.mode == SendMode::Exec).then(|| self.clients.watching.remove(&process));
        let Some((watched, watch)) = watching.flatten() else { return Some(ReadSet::default()) };
        batch.watch = Some(watch);
        let now = self.refresh_time(process);
        let ended = self.procs[process].node.tables().write(self.database(), |writer| {
            let condition = watched.condition(writer.table, writer.records, now);
            watched.end(writer.table);
            condition
        });
        ended?.0
    }

    /// Executes commands on the client's own node, under the table's lock.
    fn transact(&mut self, process: usize, batch: &ClientBatch) {
        let before = self.before_commit(process, None);
        let done = self.with_writer(process, self.database(), (Cause::Client, None), |writer| {
            let mut output = None;
            let mut is_restarted = false;
            let Ok(committed) = writer.transact(batch.order(), |transaction| {
                is_restarted = output.replace(serve(transaction, &batch.call())).is_some();
                Ok::<_, Infallible>(())
            });
            let mut situations = std::mem::take(&mut writer.table.store_mut().situations);
            situations.extend(is_restarted.then_some(Situation::DirectRestart));
            (output.unwrap_or_default(), committed.map(|((), last)| last), situations)
        });
        let ((output, committed, situations), packets) =
            done.expect("the process has the database");
        situations.into_iter().for_each(|situation| self.cover(situation));
        let result = match committed {
            Ok(last) => AttemptResult::Executed { output: &output, has_written: last.is_some() },
            Err(Refusal::MemoryFull) => AttemptResult::Full,
            Err(refusal) => panic!("a write that may run under the lock is refused: {refusal:?}"),
        };
        self.check_attempt(process, batch, before, result, packets);
    }

    /// Runs commands as the transaction of a Rust application, and returns the call that proposes
    /// its writes to the leader. `argument` has the encoded commands on entry, and is reused for
    /// the call.
    fn propose<'a>(
        &mut self,
        process: usize,
        batch: &mut ClientBatch,
        argument: &'a mut Vec<u8>,
    ) -> Call<'a> {
        self.refresh_time(process);
        let ran = self.procs[process].node.tables().write(self.database(), |writer| {
            let start = writer.start().proposing();
            let mut transaction = Transaction::optimistic(writer.records, start);
            batch.proposed =
                Some((millis_at(transaction.now()).0, serve(&mut transaction, argument)));
            let read_write_set = transaction.finish();
            writer.reserve(&read_write_set);
            read_write_set
        });
        Call::of_proposal(ran.expect("the process has the database").0, argument)
    }

    /// Sets a random memory pressure on a process. Under pressure, the node evicts keys of the
    /// database, either by itself or for a write to another table.
    fn random_pressure(&mut self, process: usize) {
        let levels = [MemoryPressure::High, MemoryPressure::Full, MemoryPressure::Over];
        let pressure = levels.get(self.rng.below(10)).copied().unwrap_or_default();
        self.procs[process].node.tables().pressure.set(pressure);
        if pressure == MemoryPressure::None || self.config.tables[0].evict == Evict::NoEviction {
            return;
        }
        let is_displaced = self.rng.below(2) == 0;
        self.evict(process, |writer| match is_displaced {
            true => writer.evict_victims(&displace(writer)),
            false => writer.evict(100),
        });
    }

    /// Carries out [`Effect::Evict`](tombolo_core::Effect::Evict).
    pub(crate) fn evict_for_sync(&mut self, process: usize, bytes: usize) {
        self.cover(Situation::EvictionForSync);
        // The chunk may have removed records, so also consider the memory in use before it arrived.
        let tables = self.procs[process].node.tables();
        let before = self.procs[process].used_before_frame;
        let is_full = tables.memory().is_some_and(|it| it.used.max(before) >= it.limit / 8 * 7);
        let pressure = tables.pressure.get();
        tables.pressure.set(if is_full { pressure.max(MemoryPressure::High) } else { pressure });
        let used = |me: &Process| me.node.tables().memory().map_or(0, |memory| memory.used);
        let merged = used(&self.procs[process]);
        let origin = self.procs[process].incarnation;
        let first = self.procs[process].seen_of(self.database(), origin) + 1;
        self.evict(process, |writer| writer.evict_for_sync(bytes));
        let size_of_reset = |seq| {
            let op = self.op(Dot { origin, seq });
            let subject = Subject::of(&op.key);
            let is_shard = matches!(subject.aspect, Aspect::Increments(..));
            let reset = op.value.as_ref().filter(|it| is_shard && subject.is_removal(it));
            reset.map_or(0, |reset| (op.key.len() + reset.len()) as u64)
        };
        let written = first..=self.procs[process].seen_of(self.database(), origin);
        let resets = written.map(size_of_reset).sum();
        let me = &mut self.procs[process];
        me.added_by_evictions += used(me).saturating_sub(merged).min(resets);
        me.node.tables().pressure.set(pressure);
    }

    fn evict(&mut self, process: usize, evict: impl FnOnce(&mut SimWriter<'_>)) {
        let before = self.before_commit(process, None);
        let done = self.with_writer(process, self.database(), (Cause::Client, None), evict);
        let batch =
            ClientBatch { mode: SendMode::Exec, commands: Vec::new(), watch: None, proposed: None };
        let packets = done.map(|((), packets)| packets).unwrap_or_default();
        self.check_attempt(process, &batch, before, AttemptResult::Nothing, packets);
    }

    /// Returns those garbage collection writes among `dots` that may not have waited for every
    /// node. That happens with a small garbage budget, if `process` has never heard of some node,
    /// or if it no longer waits for a node whose write of the key it lacks.
    fn unawaited(&self, process: usize, mut dots: Vec<Dot>) -> Vec<Dot> {
        let me = &self.procs[process];
        let membership = me.node.nodes();
        let may_write = |other: &Process| {
            let is_its = |dot: &Dot| dot.origin == other.id.incarnation();
            other.alive || self.clients.writes.iter().flatten().any(is_its)
        };
        let is_unknown =
            |other: &Process| !membership.knows_name(&other.id.name) && may_write(other);
        let has_unknown_node = || self.procs.iter().any(is_unknown);
        if dots.is_empty() || self.config.frees_early() || has_unknown_node() {
            return dots;
        }
        let node_index = |process| self.procs[self.by_incarnation[&process]].node_index;
        let awaited: Vec<_> =
            membership.awaited().into_iter().map(node_index).chain([me.node_index]).collect();
        let is_lost = |dot: &&Dot| {
            !awaited.contains(&node_index(dot.origin))
                && me.seen_of(self.database(), dot.origin) < dot.seq
        };
        let key = |dot: &Dot| Subject::of(&self.op(*dot).key).key;
        let lost: Vec<_> = self.clients.writes.iter().flatten().filter(is_lost).map(key).collect();
        dots.retain(|dot| lost.contains(&key(dot)));
        dots
    }

    /// Runs up to `steps` steps of the database's garbage collection, as a real node does.
    pub(crate) fn collect_database_garbage(&mut self, process: usize, steps: usize) {
        let table = self.database();
        if !self.procs[process].writable.contains(&table) {
            return;
        }
        let now = self.refresh_time(process);
        // The garbage collection of a paused table does not notice which nodes are down.
        if self.procs[process].with_table(table, |t| t.is_paused()) == Some(false) {
            self.procs[process].first_gc_at.get_or_insert(now);
        }
        for step in 0..steps {
            assert!(step < MAX_GC_STEPS, "garbage collection never ends");
            let done = self.with_writer(process, table, (Cause::GarbageCollection, None), |it| {
                it.collect_garbage()
            });
            let (progress, packets) = done.expect("the process has the database");
            packets.iter().for_each(|_| self.cover(Situation::GarbageCollected));
            packets.iter().for_each(|dots| self.note_compactions(process, dots));
            let early = self.unawaited(process, packets.concat());
            if !early.is_empty() {
                self.note_freed_early(process, &early);
            }
            progress.conflicts.iter().for_each(|_| self.cover(Situation::TypeLost));
            if let Err(violation) = self.check_losers(process, &packets.concat()) {
                self.violation.get_or_insert(violation);
            }
            if progress.needs_leader {
                let now = self.monotonic();
                let effects = self.procs[process].node.collect_leases(now, table);
                self.carry_out(process, effects);
            }
            if !progress.has_more {
                return;
            }
        }
    }
}

impl ClientBatch {
    /// Tests if a command reads the list of all keys, which no commit validates.
    fn scans(&self) -> bool {
        self.commands.iter().any(|command| command.len() == 1)
    }
}
