//! Checks the compaction of counter shards.
//!
//! Each process that increments a counter has its own shard, so restarts would add shards for ever.
//! Garbage collection therefore first *freezes* the shards of ended processes, and later compacts
//! them into one. For example, the shards 1 and 2 of two ended processes become one shard with the
//! value 3. The counter's value must not change, and in the end it may have at most one shard of
//! ended processes.

use crate::coverage::Situation;
use crate::oracle::{Cause, Op};
use crate::violation::{Checked, Invariant};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Dot, Incarnation, Roster};
use tombolo_data::encoding::CounterShard;
use tombolo_data::{Aspect, Subject};

impl World {
    /// Records a compaction, if the garbage collection of `process` has made one by the writes
    /// `dots`.
    ///
    /// The merge rules still hold for a compacted counter, unless a running node may have been
    /// forgotten, or a compacted shard could still grow (`docs/reference/data-types.md`). In these
    /// cases the checks of the key end.
    pub(super) fn note_compactions(&mut self, process: usize, dots: &[Dot]) {
        let is_compaction =
            |op: &Op| op.value.iter().any(|value| Subject::of(&op.key).is_compaction(value));
        let ops = || dots.iter().map(|dot| self.op(*dot));
        let deletes = ops().filter(|op| op.value.is_none());
        let mut sources =
            deletes.filter(|op| op.replaces.iter().any(|it| is_compaction(self.op(*it))));
        let Some(target) =
            ops().find(|op| is_compaction(op)).filter(|_| sources.clone().count() > 0)
        else {
            return;
        };
        let key = self.clients.workload.key_in(&target.key);
        let roster = self.procs[process].node.nodes().roster(&Roster::default());
        if roster.has_forgotten() || sources.any(|op| self.may_grow(process, &op.key)) {
            self.clients.history.stop_checking(&key);
        }
        for dot in dots.iter().copied() {
            let key = self.clients.workload.key_in(&self.op(dot).key);
            self.clients.compactions.entry(key).or_default().push(dot);
        }
        self.cover(Situation::ShardsCompacted);
    }

    /// Returns the keys of which `process` may show a partial compaction, because it is catching up
    /// (rule "Catching up"). A sync brings the new total before it removes the old shards.
    pub(super) fn half_compacted(&self, process: usize) -> BTreeSet<String> {
        let table = self.database();
        let me = &self.procs[process];
        if self.clients.has_settled || me.with_table(table, |t| t.is_consistent()) != Some(false) {
            return BTreeSet::new();
        }
        let has = |dot: &Dot| me.has(table, *dot);
        let is_partial = |dots: &[Dot]| dots.iter().any(has) && !dots.iter().all(has);
        let keys = self.clients.compactions.iter().filter(|(_, dots)| is_partial(dots));
        keys.map(|(key, _)| key.clone()).collect()
    }

    /// Tests if the counter shard `record` may have a later version that `process` cannot learn of
    /// by gossip. Either the shard's writer still runs, beside a newer process of its node, or no
    /// running process has that version without a gap.
    fn may_grow(&self, process: usize, record: &[u8]) -> bool {
        let table = self.database();
        let is_hidden = |op: &Op| {
            let is_seen = |it: &usize| self.procs[*it].seen_of(table, op.dot.origin) >= op.dot.seq;
            op.cause == Cause::Client
                && !self.procs[process].has(table, op.dot)
                && !self.alive().iter().any(is_seen)
        };
        self.runs(record) || self.oracle.logs[&table].newest_first(record).any(is_hidden)
    }

    /// Tests if the process that owns the counter shard `record` is running.
    fn runs(&self, record: &[u8]) -> bool {
        let writer = CounterShard::writer(record);
        let is_it = |process: &usize| {
            [writer, Incarnation(!writer.0)].contains(&self.procs[*process].incarnation)
        };
        self.alive().iter().any(is_it)
    }

    /// Lets time pass until all counter shards on `process` are frozen. Then lets all nodes
    /// exchange their version vectors, without running garbage collection.
    pub(crate) fn wait_for_frozen_shards(&mut self, process: usize) -> Checked {
        let is_frozen = |world: &World| {
            let mut all = true;
            world.procs[process].with_table(world.database(), |t| {
                t.store().each(&mut |record, entry| {
                    all &=
                        entry.value.is_some_and(|value| Subject::of(record).is_compaction(value));
                });
            });
            all
        };
        for _ in 0..100 {
            if !is_frozen(self) {
                self.round()?;
            }
        }
        self.now += 20;
        self.alive().into_iter().for_each(|process| self.tick(process, None));
        self.drain()
    }

    /// Checks that no counter has two shards of ended processes. The shards of a hash field are
    /// exempt if their expiries differ, because they cannot be compacted then.
    pub(super) fn check_compacted(&self, process: usize) -> Checked {
        let mut shards: BTreeMap<String, Vec<_>> = BTreeMap::new();
        self.procs[process].with_table(self.database(), |t| {
            t.store().each(&mut |record, entry| {
                let subject = Subject::of(record);
                if matches!(subject.aspect, Aspect::Increments(..)) && !self.runs(record) {
                    let of_number = shards.entry(format!("{subject:?}")).or_default();
                    of_number.push((record.to_vec(), entry.expires));
                }
            });
        });
        for (number, shards) in shards {
            let (records, expiries): (BTreeSet<_>, BTreeSet<_>) = shards.into_iter().unzip();
            if records.len() > 1 && expiries.len() == 1 {
                let text =
                    format!("{number} has {} counter shards of ended processes", records.len());
                return Err(self.broken(process, Invariant::ShardsAreCompacted, text));
            }
        }
        Ok(())
    }
}
