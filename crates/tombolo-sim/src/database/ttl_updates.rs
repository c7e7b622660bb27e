//! Checks that a collection survives its expiry if another node has extended its TTL.
//!
//! For example, the set `k0` is about to expire during a partition. Node A receives `PERSIST k0`.
//! Node B sees the set expire, and *reclaims* its elements: it frees them locally, without deleting
//! them for other nodes. After the heal, B must get back every element that A had
//! (rule "Expired collections").
//!
//! An element is *contested* if one node has reclaimed it while another may have kept it alive.
//! Until the merge, the history does not require a node to have the contested elements.

use super::commits::StateBefore;
use crate::clients::TtlUpdate;
use crate::coverage::Situation;
use crate::oracle::{Cause, Op};
use crate::process::Process;
use crate::violation::{Checked, Invariant};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Dot, Millis};
use tombolo_data::encoding::{CounterShard, TtlRecord};
use tombolo_data::{Aspect, Records, Subject};

impl World {
    /// Returns the dots of the elements that a process shows under a key.
    pub(super) fn elements_shown(&self, process: usize, key: &str, time: u64) -> Vec<Dot> {
        let reader = self.procs[process].node.tables().reader(self.database());
        let found = reader.and_then(|reader| reader.collection(key.as_bytes(), Millis(time)));
        found.iter().flat_map(|found| found.entries()).map(|part| part.entry().dot).collect()
    }

    /// Returns the versions of the TTL records among the writes `dots`, by key.
    pub(super) fn ttl_record_versions(&self, dots: &[Dot]) -> BTreeMap<String, u64> {
        let versions = dots.iter().filter_map(|dot| {
            let op = self.op(*dot);
            ttl_record_in(op).map(|it| (self.clients.workload.key_in(&op.key), it.version.0))
        });
        versions.collect()
    }

    /// Records the TTL records among a client's writes `dots`, each with the elements that it keeps
    /// alive.
    pub(super) fn note_ttl_updates(&mut self, process: usize, time: u64, dots: &[Dot]) {
        for dot in dots.iter().copied() {
            if ttl_record_in(self.op(dot)).is_none() {
                continue;
            }
            let key = self.clients.workload.key_in(&self.op(dot).key);
            let elements = self.elements_shown(process, &key, time);
            self.clients.ttl_updates.push(TtlUpdate { process, dot, elements });
        }
    }

    /// Forgets the TTL updates that the eviction `dots` has deleted. The evicting node had seen
    /// these updates, and only a concurrent update has to bring the key back.
    ///
    /// A node sometimes writes a TTL record again without a change (rule "Expired collections").
    /// Deleting such a repetition also ends the update that it has replaced, and the equal updates
    /// that `process` has seen.
    pub(super) fn end_evicted_ttl_updates(&mut self, process: usize, dots: &[Dot]) {
        let mut deleted: Vec<Dot> =
            dots.iter().flat_map(|dot| &self.op(*dot).replaces).copied().collect();
        let updates = self.clients.ttl_updates.iter().map(|it| it.dot);
        let seen: Vec<Dot> =
            updates.filter(|dot| self.procs[process].has(self.database(), *dot)).collect();
        let mut ended = BTreeSet::new();
        while let Some(dot) = deleted.pop() {
            let op = self.op(dot);
            if ended.insert(dot) && ttl_record_in(op).is_some() {
                let is_equal = |it: &Op| it.key == op.key && it.value == op.value;
                deleted
                    .extend(op.replaces.iter().chain(&seen).filter(|it| is_equal(self.op(**it))));
            }
        }
        self.clients.ttl_updates.retain(|ttl_update| !ended.contains(&ttl_update.dot));
    }

    /// Marks elements as contested if `process` has reclaimed them by the writes `dots`, while it
    /// lacked a write of their key. That write may have extended the TTL.
    pub(crate) fn note_reclaimed(&mut self, process: usize, dots: &[Dot]) {
        for dot in dots.iter().copied() {
            let Op { key, replaces, .. } = self.op(dot).clone();
            if !self.op(dot).is_reclaim() {
                continue;
            }
            self.cover(Situation::Reclaimed);
            let key = self.clients.workload.key_in(&key);
            if self.clients.history.lacks_write(&key, &self.knowledge(process)) {
                self.contest(&key, replaces);
            }
        }
    }

    /// Records that a process executes commands on a key. The process may still show elements that
    /// another node has reclaimed, which are contested from now on. Or it may lack elements that
    /// will come back, so that the key's history is no longer serial.
    pub(super) fn note_contest(&mut self, key: &str, before: &StateBefore) {
        let mut kept = before.elements.get(key).cloned().unwrap_or_default();
        kept.retain(|dot| self.oracle.logs[&self.database()].was_reclaimed(*dot));
        self.contest(key, kept);
        if before.unrestored.contains(key) {
            self.clients.history.fork(key);
        }
    }

    /// Returns the keys of which `process` lacks a contested element. The checks of these keys are
    /// weaker. After the end phase, a key is listed only if an ended process had the missing
    /// element.
    pub(super) fn unrestored(&self, process: usize) -> BTreeSet<String> {
        let is_live =
            |it: &Process, dot| it.with_table(self.database(), |t| t.origins().is_live(dot));
        let me = &self.procs[process];
        let lacks = |dot: &Dot| {
            let mut replacers = self.oracle.logs[&self.database()].replacers(*dot).iter();
            let mut ended = self.procs.iter().filter(|it| !it.alive);
            is_live(me, *dot) != Some(true)
                && !replacers.any(|by| me.has(self.database(), *by))
                && (!self.clients.has_settled || ended.any(|it| is_live(it, *dot) == Some(true)))
        };
        let keys = self.clients.contested.iter().filter(|(_, dots)| dots.iter().any(lacks));
        keys.map(|(key, _)| key.clone()).collect()
    }

    fn contest(&mut self, key: &str, dots: Vec<Dot>) {
        // A single leader that has every write never reclaims an element that is still alive.
        if !dots.is_empty() && !self.is_one_redis() {
            self.clients.contested.entry(key.to_string()).or_default().extend(dots);
        }
    }

    /// Checks at the end that `process` has the elements that a TTL update has kept alive. This
    /// applies to the latest TTL update of each collection, if its deadline has not passed and its
    /// writer still runs.
    pub(super) fn check_kept_alive(&self, process: usize) -> Checked {
        let Some(log) = self.oracle.logs.get(&self.database()) else { return Ok(()) };
        for TtlUpdate { process: writer, dot, elements } in &self.clients.ttl_updates {
            let ttl_update = self.op(*dot);
            let is_last =
                |op: &&Op| log.replacers(op.dot).iter().all(|by| self.op(*by).value.is_none());
            let latest =
                log.newest_first(&ttl_update.key).filter(is_last).filter_map(ttl_record_in).max();
            let counts = latest.filter(|latest| ttl_record_in(ttl_update) == Some(*latest));
            if counts.is_none_or(|it| it.deadline.0 <= self.clients.latest)
                || !self.procs[*writer].alive
            {
                continue;
            }
            if let Some(lost) =
                elements.iter().find(|it| !self.has_survived(process, self.op(**it)))
            {
                let text = format!("{dot:?} kept {:?} alive, and it is gone", self.op(*lost));
                return Err(self.broken(process, Invariant::ExtendedTtlSurvives, text));
            }
        }
        Ok(())
    }

    /// Tests if `process` still has the element that `element` wrote, or if something other than
    /// the expiry of its key explains why not.
    fn has_survived(&self, process: usize, element: &Op) -> bool {
        let log = &self.oracle.logs[&self.database()];
        let subject = Subject::of(&element.key);
        let is_live =
            self.procs[process].with_table(self.database(), |t| t.origins().is_live(element.dot));
        let is_frozen = element.value.as_deref().is_some_and(|value| subject.is_compaction(value));
        let may_lose = self.clients.history.may_hide(&self.clients.workload.key_in(&element.key));
        let has = |op: &Op| self.procs[process].has(self.database(), op.dot);
        let ends_it = |by: &Op| match &by.value {
            Some(value) if subject.is_removal(value) => true,
            Some(_) => self.may_be_lost(by) || self.has_survived(process, by),
            None => by.cause != Cause::GarbageCollection || is_frozen || may_lose,
        };
        is_live == Some(true)
            || log.is_range_deleted(element)
            || log.newest_first(&element.key).any(|by| has(by) && resets(by, element))
            || element.expires.is_some_and(|at| at.0 <= self.clients.latest)
            || log.replacers(element.dot).iter().any(|by| ends_it(self.op(*by)))
    }

    /// Tests if a new `value` of an element may have been freed before it reached the side that
    /// extended the TTL. Normally a node keeps an expired element until all nodes have it. The
    /// exceptions are a key that was created again, memory pressure, and nodes that were forgotten
    /// or have ended.
    fn may_be_lost(&self, value: &Op) -> bool {
        let log = &self.oracle.logs[&self.database()];
        let key = Subject::of(&value.key).key;
        let of_key = log.iter().filter(|op| Subject::of(&op.key).key == key);
        let was_written_anew =
            of_key.filter_map(ttl_record_in).any(|it| it.floor > value.timestamp.millis());
        let may_be_unknown = self.config.forgetting || self.procs.iter().any(|it| !it.alive);
        was_written_anew || may_be_unknown || self.config.memory_pressure
    }
}

/// Tests if `by` is a client's reset of a counter shard, and has seen all increments in the shard
/// version `shard`. The reset need not have seen `shard` itself, which may only repeat the
/// increments with another expiry.
fn resets(by: &Op, shard: &Op) -> bool {
    let subject = Subject::of(&shard.key);
    let version = |value| CounterShard::parse(value).map(CounterShard::version);
    let Some((reset, shard)) = by.value.as_deref().zip(shard.value.as_deref()) else {
        return false;
    };
    by.cause == Cause::Client
        && subject.counts(shard)
        && subject.is_removal(reset)
        && version(reset) >= version(shard)
}

/// Returns the TTL record that `op` writes, if it writes one.
fn ttl_record_in(op: &Op) -> Option<TtlRecord> {
    let is_ttl_record = Subject::of(&op.key).aspect == Aspect::Ttl;
    op.value.as_deref().filter(|_| is_ttl_record).and_then(TtlRecord::parse)
}
