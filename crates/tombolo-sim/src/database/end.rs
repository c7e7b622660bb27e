//! The checks of a database in the end phase, when all faults are repaired.
//!
//! All nodes must show the same content, and the merge rules must allow that content. No garbage
//! may be left: every stored record must be a part of something that readers see.
//!
//! Garbage may stay if the writes that it depends on cannot become stable. For example, while node
//! C is down, node A keeps the TTL record of an expired set, because C may still have elements that
//! the record has to hide.

use crate::reference::{KeyContent, Type};
use crate::store::SimStore;
use crate::violation::{Checked, Invariant};
use crate::world::World;
use std::collections::BTreeMap;
use tombolo_core::{Consistency, Dot, Millis, Store, SweepScope};
use tombolo_data::time::millis_at;
use tombolo_data::{Aspect, CollectionType, Records, Subject};
use tombolo_store::Reader;

/// Lower bound of the memory that garbage collection counts for one garbage record, in bytes.
const MIN_GARBAGE_BYTES: usize = 400;

impl World {
    /// Checks that all nodes show the same content, that the merge rules allow this content, and
    /// that no garbage is left.
    pub(crate) fn check_database_at_end(&mut self) -> Checked {
        self.clients.has_settled = true;
        let time = self.clients.latest;
        let mut alive = self.alive();
        alive.retain(|process| self.procs[*process].with_table(self.database(), |_| ()).is_some());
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
        if let Some(key) = forked.filter(|_| self.config.fault_free && is_ordered) {
            let text = format!("a writer of {key} lacked an earlier write");
            return Err(self.broken(0, Invariant::LeaderOrdersWrites, text));
        }
        self.check_garbage()
    }

    /// Tests if every write can become stable, so that garbage collection must free all garbage.
    /// That is not so while a node is down, or if a write follows a gap that was lost with its
    /// process.
    fn is_gc_due(&self) -> bool {
        let alive = self.alive();
        let mut is_covered = true;
        self.procs[alive[0]].with_table(self.database(), |t| {
            t.store()
                .each(&mut |_, entry| is_covered &= t.seen_of(entry.dot.origin) >= entry.dot.seq);
        });
        is_covered && alive.len() == self.config.nodes
    }

    /// Tests if `process` may keep garbage of `key` beyond its budget. This is allowed for garbage
    /// whose amount cannot grow: the reset of another process's counter shard, or the TTL record of
    /// a key that was created before the absence of a node was noticed. `reader` reads `store`.
    fn may_await(&self, process: usize, store: &SimStore, reader: &Reader, key: &[u8]) -> bool {
        let me = self.procs[process].incarnation.0;
        let ended = self.procs.iter().map(|it| it.ended).max().unwrap_or_default();
        // A node takes some rounds to notice an absence, and a schedule may put off the first.
        let noticed = ended
            .max(self.procs[process].first_gc_at.unwrap_or_default())
            .plus(3 * self.config.max_drift);
        // A key is older than its TTL record says if all its elements were overwritten before it
        // got a TTL. The store's own note of the first write counts only if that write was made.
        let was_written_at = |time| {
            let mut writes = self.oracle.logs[&self.database()].iter();
            writes.any(|op| Subject::of(&op.key).key == key && op.timestamp.millis() == time)
        };
        let found = reader.collection(key, Millis(self.clients.latest));
        let first_written = found.and_then(|it| it.first_written());
        let is_old = first_written.is_some_and(|time| time <= noticed && was_written_at(time));
        let mut waits = false;
        store.each(&mut |record, entry| {
            let subject = Subject::of(record);
            let is_mine = |it: &[u8]| it == me.to_be_bytes() || it == (!me).to_be_bytes();
            waits |= subject.key == key
                && match subject.aspect {
                    Aspect::Ttl => is_old || entry.original().timestamp.millis() <= noticed,
                    Aspect::Increments(..) => {
                        entry.value.is_some_and(|it| subject.is_removal(it))
                            && !record.windows(8).any(is_mine)
                    }
                    _ => false,
                };
        });
        waits
    }

    /// Returns the elements and counter shards on `process` that can never become stable, although
    /// every node is up. One of their versions follows a write that was lost with its process.
    fn stranded(&self, process: usize) -> Vec<Vec<u8>> {
        let mut records = Vec::new();
        self.procs[process].with_table(self.database(), |t| {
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
                    && matches!(aspect, Aspect::Element(..) | Aspect::Increments(..))
                    && self.alive().len() == self.config.nodes
            });
        });
        records
    }

    /// Checks that every record is a part of what readers see. While some writes cannot become
    /// stable, other records may stay, but must fit the garbage budget.
    pub(crate) fn check_garbage(&self) -> Checked {
        // No process may be left: the last ones may have been superseded by newer processes of the
        // same names, which have crashed since.
        let Some(process) = self.alive().first().copied() else { return Ok(()) };
        // The only process that is left may never have heard of the database.
        if self.procs[process].with_table(self.database(), |_| ()).is_none() {
            return Ok(());
        }
        let is_due = self.is_gc_due();
        let time = self.clients.latest;
        let shown = self.shown_at(process, time).content;
        let streams = self.streams_at(process, time).keys;
        // A lone node that knows the clock of no other node leaves expired values in place
        // (rule "Expiry and clocks").
        let is_alone = self.alive().len() == 1 && !is_due;
        let may_sweep = self.procs[process].node.may_sweep(self.monotonic());
        let me = self.procs[process].incarnation;
        let stranded = self.stranded(process);
        let reader = self.procs[process].node.tables().reader(self.database());
        let mut left = Vec::new();
        let mut elements: BTreeMap<String, usize> = BTreeMap::new();
        self.procs[process].with_table(self.database(), |t| {
            t.store().each(&mut |record, entry| {
                let subject = Subject::of(record);
                let key = String::from_utf8_lossy(subject.key).into_owned();
                let item = shown.keys.get(&key);
                let lives_on = subject.aspect == Aspect::Ttl && item.is_some();
                // A record that never becomes stable excuses itself and the TTL record of its key,
                // but no other record of that key.
                let is_stranded = stranded.iter().any(|it| match subject.aspect {
                    Aspect::Ttl => Subject::of(it).key == subject.key,
                    _ => it == record,
                });
                let may_stay =
                    !is_due && (lives_on || is_stranded || self.clients.history.may_hide(&key));
                // A range tombstone stays until the elements that it covers have arrived. They may
                // have been lost with their process (rule "Range tombstones").
                let awaits_elements = subject.aspect == Aspect::RangeTombstone
                    && !t.origins().covers_all(&t.store().tombstone_range(record));
                let awaits = || {
                    awaits_elements
                        || reader
                            .as_ref()
                            .is_some_and(|it| self.may_await(process, t.store(), it, subject.key))
                };
                let is_in_total = || {
                    item.is_some()
                        && entry.value.is_some_and(|it| subject.is_removal(it))
                        && has_later_increment(t.store(), record)
                };
                if may_stay || !is_due && (awaits() || is_in_total()) || streams.contains_key(&key)
                {
                    return;
                }
                let may_keep = match may_sweep {
                    SweepScope::Nothing => true,
                    SweepScope::Own => entry.dot.origin != me,
                    SweepScope::All => false,
                };
                if is_alone && may_keep && entry.expires.is_some_and(|at| at.0 <= time) {
                    return;
                }
                let mut is_left = entry.value.is_some_and(|it| !is_needed(subject, it, item, time));
                if matches!(subject.aspect, Aspect::Element(CollectionType::List, _)) {
                    let number = elements.entry(key).or_default();
                    *number += 1;
                    is_left |= item.is_some_and(|list| *number > list.elements.len());
                }
                left.extend(is_left.then(|| format!("{subject:?} {:?}", entry.dot)));
            });
        });
        // The budget applies to each node separately, for the garbage of its own writes.
        let may_wait = self.config.waiting_bytes / MIN_GARBAGE_BYTES * self.config.nodes;
        if left.len() <= if is_due { 0 } else { may_wait } {
            return if is_due { self.check_compacted(process) } else { Ok(()) };
        }
        let text = format!("{left:?} is left beside {shown:?}");
        Err(self.broken(process, Invariant::NoGarbageLeft, text))
    }
}

/// Tests if `record` is a counter shard whose siblings together still have a total. A reset beside
/// a later increment is a part of that total, because the two are merged only once they are stable
/// (rule "Siblings").
fn has_later_increment(store: &SimStore, record: &[u8]) -> bool {
    let mut shards = Vec::new();
    store.entries(record, &mut |it| {
        shards.extend(it.value.and_then(tombolo_data::encoding::CounterShard::parse));
    });
    let merged = shards.into_iter().reduce(|one, other| one.merge(other));
    matches!(Subject::of(record).aspect, Aspect::Increments(..))
        && merged.is_some_and(|it| it.total().is_some())
}

fn is_needed(subject: Subject<'_>, value: &[u8], item: Option<&KeyContent>, time: u64) -> bool {
    let (key_type, name) = match subject.aspect {
        Aspect::Ttl => {
            return item.is_some() && subject.expiry(value).is_none_or(|at| millis_at(at).0 > time);
        }
        Aspect::RangeTombstone => return false,
        Aspect::String => (CollectionType::Counter, &[][..]),
        Aspect::Element(key_type, name) | Aspect::Increments(key_type, name) => (key_type, name),
    };
    // Both enums have the types in the same order.
    item.filter(|item| item.key_type as usize == key_type as usize && !subject.is_removal(value))
        .is_some_and(|item| {
            item.key_type == Type::List || item.position(&String::from_utf8_lossy(name)).is_some()
        })
}
