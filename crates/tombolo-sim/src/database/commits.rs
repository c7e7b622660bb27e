//! Checks each transaction against a sequential model of Redis, and adds it to the history.
//!
//! For example, node A shows `k0` as the list `[a]`, and executes `RPUSH k0 b`. The model starts
//! with that content and runs the same command. The node must reply 2, as the model does, and must
//! then show `[a, b]`.
//!
//! The model always starts from what the executing node showed, however stale that was. So this
//! check holds under all faults. Whether the node was right to show that content is checked
//! separately, by `reference/history.rs`.
//!
//! A commit may also evict keys, be refused for lack of memory, or be aborted by `WATCH`. Each of
//! these has its own check here.

use super::streams::StreamsBefore;
use crate::clients::{ClientBatch, SendMode, Visible, Watch};
use crate::coverage::Situation;
use crate::oracle::Op;
use crate::reference::{Applied, Commit, Content, KeyContent, KeyEffect, Reply, Type};
use crate::violation::{Checked, Invariant};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Consistency, Dot, Evict, Millis};
use tombolo_data::time::millis_at;
use tombolo_data::{Aspect, MemoryPressure, Records, Subject};

/// The state of a node just before it commits a transaction.
pub(crate) struct StateBefore {
    shown: Visible,
    streams: StreamsBefore,
    knew: Vec<Applied>,
    /// The dots of the elements that are shown, by key.
    pub(super) elements: BTreeMap<String, Vec<Dot>>,
    /// See [`World::unrestored`].
    pub(super) unrestored: BTreeSet<String>,
    /// The keys of the records that make up the visible content, except TTL records.
    needed: BTreeSet<Vec<u8>>,
    /// The time of the commit. A long transaction has an earlier one.
    now: u64,
    /// Memory of the table's records, in bytes.
    bytes: usize,
    /// The memory pressure on the executing node, or on the client's node if that is higher.
    pub(crate) pressure: MemoryPressure,
}

/// How an attempt to execute a client's commands has ended.
#[derive(Clone, Copy)]
pub(crate) enum AttemptResult<'a> {
    Executed {
        output: &'a [u8],
        has_written: bool,
    },
    /// A watched key has changed, or one that a proposal had read.
    Changed,
    /// The memory is full.
    Full,
    /// The commands were not executed here, or not yet.
    Nothing,
}

impl World {
    /// Reads the state of a process for a transaction at `time`, or for one that begins now.
    pub(crate) fn before_commit(&mut self, process: usize, time: Option<Millis>) -> StateBefore {
        let has_run = time.is_some();
        let now = self.time_of_next(process);
        let time = time.map_or(now, |time| time.0);
        let shown = self.shown_at(process, time);
        let tables = self.procs[process].node.tables();
        let reader = tables.reader(self.database());
        let records = |(key, item): (&String, &KeyContent)| {
            let found = reader.as_ref().and_then(|it| it.collection(key.as_bytes(), Millis(time)));
            let parts = found.iter().flat_map(|found| found.entries());
            let parts = parts.filter(|part| {
                part.role().of().map(|key_type| key_type as u8) == Some(item.key_type as u8)
            });
            parts.map(|part| part.key().to_bytes()).chain([key.clone().into()]).collect::<Vec<_>>()
        };
        let elements = |key: &String| (key.clone(), self.elements_shown(process, key, time));
        StateBefore {
            needed: shown.content.keys.iter().flat_map(records).collect(),
            now,
            elements: shown.content.keys.keys().map(elements).collect(),
            unrestored: self.unrestored(process),
            shown,
            streams: StreamsBefore {
                shown: self.streams_with_orphans(process, time),
                time,
                has_run,
            },
            knew: self.knowledge(process),
            bytes: reader.as_ref().map_or(0, Records::bytes),
            pressure: tables.pressure.get(),
        }
    }

    /// Returns the time that the next transaction of a process gets.
    pub(super) fn time_of_next(&mut self, process: usize) -> u64 {
        self.refresh_time(process);
        let tables = self.procs[process].node.tables();
        let next = tables.write(self.database(), |writer| millis_at(writer.begin().now()).0);
        let (time, _) = next.expect("the process has the database");
        self.clients.latest = self.clients.latest.max(time);
        time
    }

    /// Checks and records an attempt to execute `batch`. `packets` has the dots of each commit that
    /// the attempt made: first those that freed memory, and last the transaction itself, if it
    /// wrote.
    pub(crate) fn check_attempt(
        &mut self,
        process: usize,
        batch: &ClientBatch,
        before: StateBefore,
        result: AttemptResult<'_>,
        mut packets: Vec<Vec<Dot>>,
    ) {
        let has_written = matches!(result, AttemptResult::Executed { has_written: true, .. });
        let own = packets.pop_if(|_| has_written).unwrap_or_default();
        if self.config.streams {
            let checked = self.check_stream_attempt(process, batch, &before.streams, result, &own);
            self.violation = self.violation.take().or(checked.err());
            return;
        }
        for key in self.keys_of(batch) {
            self.clients.history.note_gaps(&key, &before.knew);
            self.note_contest(&key, &before);
        }
        let time = batch.proposed.as_ref().map_or(before.shown.time, |(time, _)| *time);
        let mut model = before.shown.content.clone();
        let expected = batch.commands.iter().map(|command| model.run(time, command)).collect();
        let (freed, evictions): (Vec<_>, Vec<_>) =
            packets.into_iter().partition(|dots| self.frees_only(&before, &model, dots));
        let [mut freed, mut evictions] = [freed, evictions].map(|packets| packets.concat());
        // One commit may both evict a key and free garbage, of that key or of others.
        freed.extend(evictions.iter().filter(|dot| self.frees_only(&before, &model, &[**dot])));
        self.note_freed(&freed);
        self.note_freed_early(process, &freed);
        self.note_reclaimed_ttl_records(process, &freed);
        // The TTL record of a visible key may be removed only by an eviction of that key.
        let is_of_shown = |dot: &Dot| {
            let record = &self.op(*dot).key;
            Subject::of(record).aspect == Aspect::Ttl
                && before
                    .shown
                    .content
                    .keys
                    .get(&self.clients.workload.key_in(record))
                    .is_some_and(|item| item.at(before.now).is_some())
        };
        evictions.retain(|dot| !freed.contains(dot) || is_of_shown(dot));
        let mut checked = self.check_evictions(process, batch, &before, &model, &evictions);
        checked = checked.and_then(|()| match result {
            AttemptResult::Executed { output, .. } => {
                self.check_watch(process, batch, &before, true)?;
                self.check_replies(process, batch, &before, expected, output)?;
                self.check_writes(process, time, &before, &model, &own)?;
                self.cover_batch(batch, &model);
                Ok(())
            }
            AttemptResult::Changed => self.check_watch(process, batch, &before, false),
            AttemptResult::Full => self.check_refusal(process, batch, &before, &model),
            AttemptResult::Nothing => Ok(()),
        });
        if let Err(violation) = checked {
            self.violation.get_or_insert(violation);
        }
    }

    fn check_replies(
        &mut self,
        process: usize,
        batch: &ClientBatch,
        before: &StateBefore,
        expected: Vec<Reply>,
        output: &[u8],
    ) -> Checked {
        let found = batch.replies(output);
        let keys = self.keys_of(batch);
        // After a type conflict, a key may contain hidden elements of the type that has lost. The
        // model does not know those.
        let may_have_hidden = keys.iter().any(|key| self.clients.history.may_hide(key));
        if found != expected && !may_have_hidden {
            let ClientBatch { commands, .. } = batch;
            let text =
                format!("{commands:?} on {:?} gave {found:?}, not {expected:?}", before.shown);
            return Err(self.broken(process, Invariant::RedisReplies, text));
        }
        // The model cannot tell what such commands have done, so stop checking their keys.
        if found != expected || may_have_hidden && batch.commands.len() > 1 {
            keys.iter().for_each(|key| self.clients.history.stop_checking(key));
        }
        Ok(())
    }

    /// Returns the keys that the commands may use.
    fn keys_of(&self, batch: &ClientBatch) -> Vec<String> {
        let uses = |key: &&str| {
            batch.commands.iter().any(|args| args.len() == 1 || args.iter().any(|it| it == key))
        };
        self.clients.workload.keys().filter(uses).map(str::to_string).collect()
    }

    /// Checks the content after a transaction at `time`, and records the transaction.
    fn check_writes(
        &mut self,
        process: usize,
        time: u64,
        before: &StateBefore,
        model: &Content,
        dots: &[Dot],
    ) -> Checked {
        let after = self.time_of_next(process);
        let found = self.shown_at(process, after).content;
        let expected = model.at(after);
        let written = self.keys_written(dots);
        for (at, (key, effect)) in model.effects.iter().enumerate() {
            let item = expected.keys.get(key);
            // With concurrent values, an older sibling becomes visible when the newer one expires.
            let may_return = after > time && !self.clients.history.is_serial(key);
            if found.keys.get(key) != item && !may_return && !self.clients.history.may_hide(key) {
                let text = format!("{effect:?} left {key} {:?}, not {item:?}", found.keys.get(key));
                return Err(self.broken(process, Invariant::RedisContent, text));
            }
            // Even an equal value must be written, or a concurrent removal would remove it.
            let is_present = |name| item.is_some_and(|item| item.position(name).is_some());
            // A list element may be pushed and popped again beside an equal element. The model
            // cannot tell the two apart.
            let is_taken = |name: &String| {
                let removal = (key.clone(), KeyEffect::Remove(Type::List, name.clone()));
                model.effects[at + 1..].contains(&removal)
            };
            let is_put = matches!(effect, KeyEffect::Put(key_type, it)
                if is_present(&it.name) && !(*key_type == Type::List && is_taken(&it.name)));
            if is_put && !written.contains(key) && !self.clients.history.may_hide(key) {
                let text = format!("{effect:?} of {key} wrote nothing");
                return Err(self.broken(process, Invariant::WritesStay, text));
            }
        }
        if dots.is_empty() {
            return Ok(());
        }
        self.record_commit(time, before, model, dots);
        self.note_ttl_updates(process, time, dots);
        // Also read at the next expiry time, because the content may change before the schedule
        // gets there.
        let items = written.iter().filter_map(|key| expected.keys.get(key));
        items
            .flat_map(KeyContent::deadlines)
            .min()
            .map_or(Ok(()), |at| self.check_shown(process, at))
    }

    fn record_commit(&mut self, time: u64, before: &StateBefore, model: &Content, dots: &[Dot]) {
        let number = self.clients.writes.len();
        let mut knew = before.knew.clone();
        // The node may have evicted keys since `before` was read. It has applied those commits.
        knew.resize(number, Applied::Fully);
        // A counter shard includes the earlier increments of its writer, whether their ops have
        // arrived or not.
        let replaced = self.commits_replaced_by(dots);
        for earlier in &replaced {
            knew[*earlier] = knew[*earlier].max(Applied::Partly);
        }
        let timestamp = |dot: Option<&Dot>| self.op(*dot.expect("there is a write")).timestamp;
        let last = timestamp(dots.last());
        let commit = Commit {
            times: time..=last.millis().0.max(time),
            latest: self.clients.latest,
            timestamps: timestamp(dots.first()).0..=last.0,
            knew,
            replaced,
            versions: self.ttl_record_versions(dots),
        };
        self.clients.history.record(commit, model);
        self.clients.by_dot.extend(dots.iter().map(|dot| (*dot, number)));
        self.clients.writes.push(dots.to_vec());
    }

    /// Records that the writes `dots`, which no client has requested, have freed records.
    pub(crate) fn note_freed(&mut self, dots: &[Dot]) {
        let commits = self.commits_replaced_by(dots);
        self.clients.history.freed(&commits);
    }

    /// Records that the writes `dots` have deleted TTL updates, because a client had concurrently
    /// deleted the updated values.
    pub(crate) fn note_overtaken(&mut self, dots: &[Dot]) {
        let commits = self.commits_replaced_by(dots);
        self.keys_written(dots)
            .iter()
            .for_each(|key| self.clients.history.overtaken(key, &commits));
    }

    /// Records that the writes `dots` have freed garbage without waiting for stability. The merge
    /// rules promise less for such keys.
    pub(super) fn note_freed_early(&mut self, process: usize, dots: &[Dot]) {
        let knows = self.knowledge(process);
        let deletes: Vec<Dot> =
            dots.iter().copied().filter(|it| !self.op(*it).is_reclaim()).collect();
        for key in self.keys_written(&deletes) {
            if self.clients.history.lacks_write(&key, &knows) {
                self.clients.history.fork(&key);
            }
        }
        let ends_ttl_or_reset = |op: &Op| {
            let subject = Subject::of(&op.key);
            let is_reset = |dot: &Dot| self.op(*dot).value.iter().any(|it| subject.is_removal(it));
            subject.aspect == Aspect::Ttl || op.replaces.iter().any(is_reset)
        };
        let deletes = dots.iter().copied().filter(|dot| self.op(*dot).value.is_none());
        let freed: Vec<Dot> = deletes.filter(|dot| ends_ttl_or_reset(self.op(*dot))).collect();
        self.keys_written(&freed)
            .iter()
            .for_each(|key| self.clients.history.lost_ttl_or_reset(key));
    }

    /// Records the TTL records that the writes `dots` have reclaimed to free memory.
    fn note_reclaimed_ttl_records(&mut self, process: usize, dots: &[Dot]) {
        let knows = self.knowledge(process);
        let reclaims_ttl_record =
            |op: &Op| op.is_reclaim() && Subject::of(&op.key).aspect == Aspect::Ttl;
        let reclaims: Vec<Dot> =
            dots.iter().copied().filter(|it| reclaims_ttl_record(self.op(*it))).collect();
        for key in self.keys_written(&reclaims) {
            self.clients.history.reclaimed_early(&key, &knows);
        }
    }

    /// Tests if the writes `dots`, which were made to free memory, remove only garbage and nothing
    /// that readers see. `after` is the model's content after the transaction.
    fn frees_only(&self, before: &StateBefore, after: &Content, dots: &[Dot]) -> bool {
        // A key may have expired while a long transaction ran, unless the transaction has extended
        // its TTL.
        let has_expired = |record: &[u8]| {
            let key = self.clients.workload.key_in(record);
            let mut items =
                [&before.shown.content, after].into_iter().flat_map(|it| it.keys.get(&key));
            items.all(|item| item.at(before.now).is_none())
        };
        // A range tombstone is a new record, but removes elements all the same.
        let is_range_tombstone = |key: &[u8]| Subject::of(key).aspect == Aspect::RangeTombstone;
        let mut keys = dots.iter().map(|dot| &*self.op(*dot).key);
        keys.all(|key| {
            (!before.needed.contains(key) || has_expired(key)) && !is_range_tombstone(key)
        })
    }

    /// Checks that the conflict log lists each element that garbage collection has deleted by the
    /// writes `dots`. Unless such an element has expired, it was deleted because its type lost a
    /// conflict.
    pub(super) fn check_losers(&self, process: usize, dots: &[Dot]) -> Checked {
        let is_noted = |op: &Op| {
            let noted = self.procs[process].with_table(self.database(), |t| {
                let mut lost = t.conflict_log().iter().flat_map(|conflict| &conflict.lost);
                t.conflict_log().dropped() > 0 || lost.any(|entry| op.replaces.contains(&entry.dot))
            });
            noted == Some(true)
        };
        for op in dots.iter().map(|dot| self.op(*dot)) {
            let key = self.clients.workload.key_in(&op.key);
            let is_element = matches!(Subject::of(&op.key).aspect, Aspect::Element(..));
            let history = &self.clients.history;
            let may_expire = self.config.streams || history.may_expire(&key, self.clients.latest);
            if is_element && !may_expire && !is_noted(op) {
                let text =
                    format!("{:?} of {key} was dropped, and is in no conflict log", op.replaces);
                return Err(self.broken(process, Invariant::ConflictLogComplete, text));
            }
        }
        Ok(())
    }

    /// Returns the transactions with a write that `dots` replace, directly or through others.
    fn commits_replaced_by(&self, dots: &[Dot]) -> BTreeSet<usize> {
        let mut past = BTreeSet::new();
        let mut open = dots.to_vec();
        while let Some(dot) = open.pop() {
            open.extend(self.op(dot).replaces.iter().filter(|older| past.insert(**older)));
        }
        past.iter().filter_map(|dot| self.clients.by_dot.get(dot).copied()).collect()
    }

    pub(super) fn op(&self, dot: Dot) -> &Op {
        self.oracle.logs[&self.database()].find(dot).expect("every write is recorded")
    }

    /// Returns the keys whose records `dots` have written.
    fn keys_written(&self, dots: &[Dot]) -> BTreeSet<String> {
        dots.iter().map(|dot| self.clients.workload.key_in(&self.op(*dot).key)).collect()
    }

    /// Tests if memory may be too scarce for `batch`, so that an eviction or a refusal is
    /// justified.
    fn may_lack_memory(&self, batch: &ClientBatch, before: &StateBefore, model: &Content) -> bool {
        // A generous upper bound for the bytes of a record's key, or of a counter shard.
        const MAX_RECORD_BYTES: usize = 200;
        let size = |effect: &KeyEffect| match effect {
            KeyEffect::Put(_, element) | KeyEffect::UpdateTtl(_, element) => {
                element.name.len() + element.value.len()
            }
            _ => 0,
        };
        let bytes: usize =
            model.effects.iter().map(|(_, effect)| MAX_RECORD_BYTES + size(effect)).sum();
        let may_have_hidden =
            self.keys_of(batch).iter().any(|key| self.clients.history.may_hide(key));
        let limit = self.config.tables[0].max_memory.map(|limit| limit as usize);
        before.pressure > MemoryPressure::None
            || limit.is_some_and(|limit| may_have_hidden || before.bytes + 2 * bytes > limit)
    }

    /// Checks that only entire keys were evicted, only keys that the eviction policy allows, and
    /// only for lack of memory.
    fn check_evictions(
        &mut self,
        process: usize,
        batch: &ClientBatch,
        before: &StateBefore,
        model: &Content,
        dots: &[Dot],
    ) -> Checked {
        if dots.is_empty() {
            return Ok(());
        }
        self.cover(Situation::Evicted);
        let policy = self.config.tables[0].evict;
        let now = self.time_of_next(process);
        let after = self.shown_at(process, now).content;
        let mut evicted = before.shown.content.clone();
        for key in self.keys_written(dots) {
            let item = evicted.keys.get(&key);
            let is_written = model.effects.iter().any(|(written, _)| *written == key);
            let problem = if policy == Evict::NoEviction
                || !self.may_lack_memory(batch, before, model)
            {
                "without need"
            } else if policy.only_expiring() && item.is_some_and(|item| item.expires.is_none()) {
                "although it has no expiry"
            } else if after.keys.contains_key(&key) {
                if is_written { "for a write to it" } else { "in part" }
            } else {
                evicted.delete(&key);
                continue;
            };
            let text = format!("{key} was evicted {problem}: {item:?}");
            return Err(self.broken(process, Invariant::Evictions, text));
        }
        // An eviction may delete a counter shard instead of resetting it. The shard may then come
        // back.
        self.note_freed(dots);
        self.end_evicted_ttl_updates(process, dots);
        self.record_commit(now, before, &evicted, dots);
        Ok(())
    }

    /// Checks that a write is refused only for lack of memory, and that a removal always passes.
    fn check_refusal(
        &mut self,
        process: usize,
        batch: &ClientBatch,
        before: &StateBefore,
        model: &Content,
    ) -> Checked {
        self.cover(Situation::MemoryFull);
        let grows = |(_, effect): &(String, KeyEffect)| {
            matches!(effect, KeyEffect::Put(..) | KeyEffect::Add(..) | KeyEffect::UpdateTtl(..))
        };
        let may_have_hidden =
            self.keys_of(batch).iter().any(|key| self.clients.history.may_hide(key));
        if (may_have_hidden || model.effects.iter().any(grows))
            && self.may_lack_memory(batch, before, model)
        {
            return Ok(());
        }
        let StateBefore { bytes, pressure, .. } = before;
        let text = format!(
            "{:?} was refused with {bytes} bytes in use and the pressure {pressure:?}; the model \
             expects {:?}",
            batch.commands, model.effects
        );
        Err(self.broken(process, Invariant::OnlyGrowthIsRefused, text))
    }

    /// Checks that `EXEC` has run if and only if the watched key has not changed.
    fn check_watch(
        &mut self,
        process: usize,
        batch: &ClientBatch,
        before: &StateBefore,
        has_run: bool,
    ) -> Checked {
        let Some(Watch { key, shown, knew }) = &batch.watch else { return Ok(()) };
        self.cover(if has_run { Situation::WatchPassed } else { Situation::WatchAborted });
        let history = &self.clients.history;
        let old = shown.content.keys.get(key);
        let new = before.shown.content.keys.get(key);
        // An expired hash field counts as a change only once the field is removed, so skip such
        // hashes.
        let has_deadlines = |item: &KeyContent| item.elements.iter().any(|it| it.expires.is_some());
        let differs = old.map(|it| &it.elements) != new.map(|it| &it.elements)
            && ![old, new].into_iter().flatten().any(has_deadlines);
        let is_one_redis =
            self.config.fault_free && self.config.tables[0].consistency == Consistency::Ordered;
        let time = shown.time.min(before.shown.time);
        let (is_written, is_changed) = history.written_since(key, knew, time);
        let must_abort = differs || is_one_redis && is_changed;
        // A write of another site need not have arrived.
        let has_leader =
            self.config.fault_free && self.config.tables[0].consistency != Consistency::Eventual;
        let may_abort = !has_leader || is_written || history.may_expire(key, self.clients.latest);
        if if has_run { !must_abort } else { may_abort } {
            return Ok(());
        }
        let text = format!("{key} was {old:?} and is {new:?}, and EXEC has run: {has_run}");
        Err(self.broken(process, Invariant::WatchAborts, text))
    }

    fn cover_batch(&mut self, batch: &ClientBatch, model: &Content) {
        match batch.mode {
            SendMode::Script => self.cover(Situation::Script),
            SendMode::Proposal => self.cover(Situation::Proposal),
            SendMode::Pipeline | SendMode::Exec => {}
        }
        for (key, effect) in &model.effects {
            if !self.clients.history.is_serial(key) {
                self.cover(if matches!(effect, KeyEffect::Add(..)) {
                    Situation::ForkedCounterIncreased
                } else {
                    Situation::ForkedKeyWritten
                });
            }
            let item = model.keys.get(key).filter(|item| item.key_type != Type::String);
            if item.is_some_and(|item| item.bytes() > 2_048) {
                self.cover(Situation::LargeCollection);
            }
        }
    }
}
