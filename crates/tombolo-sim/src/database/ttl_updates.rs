//! Rule 18: a collection that one node kept alive survives its expiry on the others, whole.

use super::commits::StateBefore;
use crate::clients::TtlUpdate;
use crate::coverage::Situation;
use crate::oracle::{Cause, Op};
use crate::process::Process;
use crate::violation::{Checked, Invariant};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Dot, Millis};
use tombolo_data::encoding::{Lifetime, Sum};
use tombolo_data::{Aspect, Records, Subject};

impl World {
    /// Returns the dots of the members that a process shows under a key.
    pub(super) fn members_shown(&self, process: usize, key: &str, time: u64) -> Vec<Dot> {
        let reader = self.procs[process].node.tables().reader(self.database());
        let found = reader.and_then(|reader| reader.collection(key.as_bytes(), Millis(time)));
        found.iter().flat_map(|found| found.entries()).map(|part| part.entry().dot).collect()
    }

    /// Returns the versions of the lifetimes among the writes `dots`, by key.
    pub(super) fn ttl_record_versions(&self, dots: &[Dot]) -> BTreeMap<String, u64> {
        let versions = dots.iter().filter_map(|dot| {
            let op = self.op(*dot);
            ttl_record_in(op).map(|it| (self.clients.workload.key_in(&op.key), it.version.0))
        });
        versions.collect()
    }

    /// Records the members that the lifetimes among the writes `dots` of a client keep alive.
    pub(super) fn note_ttl_updates(&mut self, process: usize, time: u64, dots: &[Dot]) {
        for dot in dots.iter().copied() {
            if ttl_record_in(self.op(dot)).is_none() {
                continue;
            }
            let key = self.clients.workload.key_in(&self.op(dot).key);
            let members = self.members_shown(process, &key, time);
            self.clients.renewals.push(TtlUpdate { process, dot, members });
        }
    }

    /// Forgets the renewals whose TTL records the eviction `dots` has deleted. The evicting node
    /// had these renewals. Only a concurrent one must bring the key back.
    pub(super) fn end_evicted_ttl_updates(&mut self, dots: &[Dot]) {
        let replaced = dots.iter().flat_map(|dot| &self.op(*dot).replaces);
        let ended: BTreeSet<Dot> = replaced.copied().collect();
        self.clients.renewals.retain(|renewal| !ended.contains(&renewal.dot));
    }

    /// Records the members that the writes `dots` of a process have reclaimed, while it lacked a
    /// write of their key. That write may have kept them alive.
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

    /// Records that a process executes commands on a key. It may still show members that another
    /// has reclaimed, or may lack some that will come back.
    pub(super) fn note_contest(&mut self, key: &str, before: &StateBefore) {
        let mut kept = before.members.get(key).cloned().unwrap_or_default();
        kept.retain(|dot| self.oracle.logs[&self.database()].was_reclaimed(*dot));
        self.contest(key, kept);
        if before.unrestored.contains(key) {
            self.clients.history.fork(key);
        }
    }

    /// Returns the keys of which a process lacks a member that another may have kept alive. At the
    /// end that is no excuse, unless a process has ended with a copy.
    pub(super) fn unrestored(&self, process: usize) -> BTreeSet<String> {
        let is_live = |it: &Process, dot| it.look(self.database(), |t| t.origins().is_live(dot));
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
        // One leader that has every write reclaims nothing that is alive.
        if !dots.is_empty() && !self.is_one_redis() {
            self.clients.contested.entry(key.to_string()).or_default().extend(dots);
        }
    }

    /// Checks at the end that `process` has the members of each collection whose latest lifetime
    /// has not ended, as far as the writer of that lifetime had them and still runs.
    pub(super) fn check_kept_alive(&self, process: usize) -> Checked {
        let Some(log) = self.oracle.logs.get(&self.database()) else { return Ok(()) };
        for TtlUpdate { process: writer, dot, members } in &self.clients.renewals {
            let renewal = self.op(*dot);
            let is_last =
                |op: &&Op| log.replacers(op.dot).iter().all(|by| self.op(*by).value.is_none());
            let latest =
                log.newest_first(&renewal.key).filter(is_last).filter_map(ttl_record_in).max();
            let counts = latest.filter(|latest| ttl_record_in(renewal) == Some(*latest));
            if counts.is_none_or(|it| it.deadline.0 <= self.clients.latest)
                || !self.procs[*writer].alive
            {
                continue;
            }
            if let Some(lost) = members.iter().find(|it| !self.has_survived(process, self.op(**it)))
            {
                let text = format!("{dot:?} kept {:?} alive, and it is gone", self.op(*lost));
                return Err(self.broken(process, Invariant::ExtendedTtlSurvives, text));
            }
        }
        Ok(())
    }

    /// Tests if a process has the write of a member, or if more than its key's expiry has ended it.
    fn has_survived(&self, process: usize, member: &Op) -> bool {
        let log = &self.oracle.logs[&self.database()];
        let subject = Subject::of(&member.key);
        let is_live =
            self.procs[process].look(self.database(), |t| t.origins().is_live(member.dot));
        let is_sealed = member.value.as_deref().is_some_and(|value| subject.is_fold(value));
        let may_lose = self.clients.history.may_hide(&self.clients.workload.key_in(&member.key));
        let has = |op: &Op| self.procs[process].has(self.database(), op.dot);
        let ends_it = |by: &Op| match &by.value {
            Some(value) if subject.is_removal(value) => true,
            Some(_) => self.may_be_lost(by) || self.has_survived(process, by),
            None => by.cause != Cause::GarbageCollection || is_sealed || may_lose,
        };
        is_live == Some(true)
            || log.is_cleared(member)
            || log.newest_first(&member.key).any(|by| has(by) && resets(by, member))
            || member.expires.is_some_and(|at| at.0 <= self.clients.latest)
            || log.replacers(member.dot).iter().any(|by| ends_it(self.op(*by)))
    }

    /// Tests if the new value of a member may have expired before the side that renewed the old one
    /// had it. It waits for every member, unless its key is written anew or the memory is short.
    fn may_be_lost(&self, value: &Op) -> bool {
        let log = &self.oracle.logs[&self.database()];
        let key = Subject::of(&value.key).key;
        let of_key = log.iter().filter(|op| Subject::of(&op.key).key == key);
        let was_written_anew =
            of_key.filter_map(ttl_record_in).any(|it| it.floor > value.stamp.millis());
        let may_be_unknown = self.config.forgetting || self.procs.iter().any(|it| !it.alive);
        was_written_anew || may_be_unknown || self.config.short_of_memory
    }
}

/// Tests if `by` is a client's reset that has seen all increments in `sum`. It need not have seen
/// the write `sum` itself, which may repeat the increments with another expiry.
fn resets(by: &Op, sum: &Op) -> bool {
    let subject = Subject::of(&sum.key);
    let version = |value| Sum::parse(value).map(Sum::version);
    let Some((reset, sum)) = by.value.as_deref().zip(sum.value.as_deref()) else { return false };
    by.cause == Cause::Client
        && subject.counts(sum)
        && subject.is_removal(reset)
        && version(reset) >= version(sum)
}

/// Returns the lifetime that `op` writes, if it writes one.
fn ttl_record_in(op: &Op) -> Option<Lifetime> {
    let is_lifetime = Subject::of(&op.key).aspect == Aspect::Lifetime;
    op.value.as_deref().filter(|_| is_lifetime).and_then(Lifetime::parse)
}
