//! The checks of the database after everything has healed and settled.

use crate::model::{Item, Type};
use crate::store::SimStore;
use crate::violation::{Checked, Invariant};
use crate::world::World;
use std::collections::BTreeMap;
use tombolo_core::{Consistency, Dot, Store, Sweep};
use tombolo_data::time::millis_at;
use tombolo_data::{Aspect, CollectionType, Subject};

/// Lower bound of the memory that the upkeep counts for a leftover, in bytes.
const MIN_GARBAGE_BYTES: usize = 400;

impl World {
    /// Checks that all nodes show the same, that the merge rules allow it, and that nothing else is
    /// left.
    pub(crate) fn check_database_at_end(&mut self) -> Checked {
        self.clients.has_settled = true;
        let time = self.clients.latest;
        let mut alive = self.alive();
        alive.retain(|process| self.procs[*process].look(self.database(), |_| ()).is_some());
        let Some(one) = alive.first() else { return Ok(()) };
        self.filter.apply(self.check_kept_alive(*one))?;
        if self.config.streams {
            return self.check_streams_at_end(&alive).and_then(|()| self.check_garbage());
        }
        let first = self.shown_at(*one, time).content;
        self.filter.apply(self.check_idle_absence(*one, &first, time))?;
        for process in alive {
            let shown = self.shown_at(process, time).content;
            if shown != first {
                let text = format!("shows {shown:?}, and another node {first:?}");
                return Err(self.broken(process, Invariant::SameView, text));
            }
            self.filter.apply(self.check_shown(process, time))?;
        }
        let is_ordered = self.config.tables[0].consistency == Consistency::Ordered;
        let forked = self.clients.workload.keys().find(|key| self.clients.history.has_forked(key));
        if let Some(key) = forked.filter(|_| self.config.calm && is_ordered) {
            let text = format!("a writer of {key} lacked an earlier write");
            return Err(self.broken(0, Invariant::LeaderOrdersWrites, text));
        }
        self.check_garbage()
    }

    /// Tests if every write can become stable, which upkeep waits for. It cannot while a member is
    /// down, or if it follows one that was lost with its process.
    fn is_gc_due(&self) -> bool {
        let alive = self.alive();
        let mut is_covered = true;
        self.procs[alive[0]].look(self.database(), |t| {
            t.store()
                .each(&mut |_, entry| is_covered &= t.seen_of(entry.dot.origin) >= entry.dot.seq);
        });
        is_covered && alive.len() == self.config.nodes
    }

    /// Tests if a leftover of `process` under `key` may wait beyond the budget. No more of those
    /// can come: the key has a reset of another process's sum, or is older than the end of a
    /// process.
    fn may_await(&self, process: usize, store: &SimStore, key: &[u8]) -> bool {
        let me = self.procs[process].incarnation.0;
        let ended = self.procs.iter().map(|it| it.ended).max().unwrap_or_default();
        // A node takes some rounds to notice an absence, and a schedule may put off the first.
        let noticed = ended
            .max(self.procs[process].looked.unwrap_or_default())
            .plus(3 * self.config.max_drift);
        let mut waits = false;
        store.each(&mut |record, entry| {
            let subject = Subject::of(record);
            let is_mine = |it: &[u8]| it == me.to_be_bytes() || it == (!me).to_be_bytes();
            waits |= subject.key == key
                && match subject.aspect {
                    Aspect::Lifetime => entry.original().stamp.millis() <= noticed,
                    Aspect::Increments(..) => {
                        entry.value.is_some_and(|it| subject.is_removal(it))
                            && !record.windows(8).any(is_mine)
                    }
                    _ => false,
                };
        });
        waits
    }

    /// Returns the members and sums of `process` that wait although every node is up: they have a
    /// value, and a write that follows one that was lost with its process.
    fn stranded(&self, process: usize) -> Vec<Vec<u8>> {
        let mut records = Vec::new();
        self.procs[process].look(self.database(), |t| {
            t.store().each(&mut |record, entry| {
                let Dot { origin, seq } = entry.dot;
                let is_lost = || !self.procs[self.by_incarnation[&origin]].alive;
                records.extend((t.seen_of(origin) < seq && is_lost()).then(|| record.to_vec()));
            });
            records.retain(|record| {
                let mut has_value = false;
                t.store().entries(record, &mut |entry| has_value |= entry.value.is_some());
                let aspect = Subject::of(record).aspect;
                has_value
                    && matches!(aspect, Aspect::Member(..) | Aspect::Increments(..))
                    && self.alive().len() == self.config.nodes
            });
        });
        records
    }

    /// Checks that every record is a part of what readers see. While writes cannot become stable,
    /// the others must fit the memory for leftovers.
    pub(crate) fn check_garbage(&self) -> Checked {
        // The last processes may all have been superseded, by twins that have crashed since.
        let Some(process) = self.alive().first().copied() else { return Ok(()) };
        // The only process that is left may never have heard of the database.
        if self.procs[process].look(self.database(), |_| ()).is_none() {
            return Ok(());
        }
        let is_due = self.is_gc_due();
        let time = self.clients.latest;
        let shown = self.shown_at(process, time).content;
        let streams = self.streams_at(process, time).keys;
        // A lone node that knows no member's clock leaves expired values in place (rule 9).
        let is_alone = self.alive().len() == 1 && !is_due;
        let may_sweep = self.procs[process].node.may_sweep(self.steady());
        let me = self.procs[process].incarnation;
        let stranded = self.stranded(process);
        let mut left = Vec::new();
        let mut elements: BTreeMap<String, usize> = BTreeMap::new();
        self.procs[process].look(self.database(), |t| {
            t.store().each(&mut |record, entry| {
                let subject = Subject::of(record);
                let key = String::from_utf8_lossy(subject.key).into_owned();
                let item = shown.keys.get(&key);
                let lives_on = subject.aspect == Aspect::Lifetime && item.is_some();
                // A stranded record keeps its lifetime, but no other record of its key.
                let is_stranded = stranded.iter().any(|it| match subject.aspect {
                    Aspect::Lifetime => Subject::of(it).key == subject.key,
                    _ => it == record,
                });
                let may_stay =
                    !is_due && (lives_on || is_stranded || self.clients.history.may_hide(&key));
                // The rest of its members may have been lost with their process (rule 15).
                let awaits_members = subject.aspect == Aspect::Cleared
                    && !t.origins().covers_all(&t.store().reach_of(record));
                let awaits = || awaits_members || self.may_await(process, t.store(), subject.key);
                if may_stay || !is_due && awaits() || streams.contains_key(&key) {
                    return;
                }
                let is_spared = match may_sweep {
                    Sweep::Nothing => true,
                    Sweep::Own => entry.dot.origin != me,
                    Sweep::All => false,
                };
                if is_alone && is_spared && entry.expires.is_some_and(|at| at.0 <= time) {
                    return;
                }
                let mut is_left = entry.value.is_some_and(|it| !is_needed(subject, it, item, time));
                if matches!(subject.aspect, Aspect::Member(CollectionType::List, _)) {
                    let number = elements.entry(key).or_default();
                    *number += 1;
                    is_left |= item.is_some_and(|list| *number > list.members.len());
                }
                left.extend(is_left.then(|| format!("{subject:?} {:?}", entry.dot)));
            });
        });
        // Each node lets the leftovers of its own writes wait.
        let may_wait = self.config.waiting_bytes / MIN_GARBAGE_BYTES * self.config.nodes;
        if left.len() <= if is_due { 0 } else { may_wait } {
            return if is_due { self.check_compacted(process) } else { Ok(()) };
        }
        let text = format!("{left:?} is left beside {shown:?}");
        Err(self.broken(process, Invariant::NoGarbageLeft, text))
    }
}

fn is_needed(subject: Subject<'_>, value: &[u8], item: Option<&Item>, time: u64) -> bool {
    let (of, name) = match subject.aspect {
        Aspect::Lifetime => {
            return item.is_some() && subject.expiry(value).is_none_or(|at| millis_at(at).0 > time);
        }
        Aspect::Cleared => return false,
        Aspect::String => (CollectionType::Counter, &[][..]),
        Aspect::Member(of, name) | Aspect::Increments(of, name) => (of, name),
    };
    // Both enums have the types in the same order.
    item.filter(|item| item.of as usize == of as usize && !subject.is_removal(value)).is_some_and(
        |item| item.of == Type::List || item.position(&String::from_utf8_lossy(name)).is_some(),
    )
}
