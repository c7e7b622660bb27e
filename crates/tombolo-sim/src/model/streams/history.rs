//! The history of the streams, and the checks of what a node shows and delivers against it.
//!
//! Streams promise more than convergence. For example, during a partition side A adds the entry
//! 5-0, while a group on side B reads up to 7-0. After the heal, the group must still deliver 5-0.
//! The checks are:
//!
//! - No entry or group is lost, and no removed entry returns.
//! - Two leaders never generate the same id.
//! - `XREAD` skips no entry that the writer of a later entry had.
//! - Each group delivers each entry, unless a client has *waived* it (see `Event::Waive`).
//! - The number of added entries counts each entry once.

use super::content::{Event, Id, Stream, Streams};
use crate::model::facts::Applied;
use crate::model::history::Broken;
use crate::violation::Invariant;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// A transaction that wrote something. Transactions are numbered in the order of the simulation.
#[derive(Clone, Debug)]
pub(crate) struct StreamCommit {
    /// The process that committed it.
    pub(crate) process: usize,
    /// The site of that process, if each has its own leader.
    pub(crate) site: Option<usize>,
    pub(crate) time: u64,
    /// For each earlier transaction, how much of it the writer had applied.
    pub(crate) knew: Vec<Applied>,
    /// The other processes that the writer knew of, including those that it had forgotten.
    pub(crate) peers: BTreeSet<usize>,
    /// True if the writer was catching up.
    pub(crate) has_holes: bool,
    /// True if the transaction compacted the stream's runs, while the writer had a link to every
    /// node.
    pub(crate) folds: bool,
}

/// A process whose streams are checked.
pub(crate) struct StreamObserver {
    /// For each transaction, how much of it the process has applied.
    pub(crate) knows: Vec<Applied>,
    pub(crate) has_holes: bool,
    /// The latest time that any process has had.
    pub(crate) latest: u64,
    /// True if some node has stopped catching up because writes were lost (rule "Catching up").
    pub(crate) has_lost: bool,
}

/// The position of an event in the history: the number of its transaction, and its own number among
/// all events.
#[derive(Clone, Copy, Debug)]
struct At {
    by: usize,
    event: usize,
}

/// An entry that was added or copied.
#[derive(Debug)]
struct Entry {
    at: At,
    id: Id,
    value: String,
    is_generated: bool,
    is_copy: bool,
    /// True if it was copied from a stream that may have lacked a part.
    is_doubtful: bool,
}

/// Everything that was ever done to a key.
#[derive(Default, Debug)]
struct Key {
    entries: Vec<Entry>,
    waived: Vec<(At, String, RangeInclusive<Id>)>,
    /// The deliveries, each with the transaction that made it. For a copy that is an earlier one.
    delivered: Vec<(At, String, Id, usize)>,
    /// The other events that the checks need.
    events: Vec<(At, Event)>,
    /// The transactions that wrote the key.
    writers: Vec<usize>,
    /// The stream after the last of them.
    last: Option<Stream>,
    /// True once a writer lacked an earlier write, or copied a stream of which that is true.
    has_forked: bool,
}

/// All transactions on the streams of a database.
#[derive(Default, Debug)]
pub(crate) struct StreamHistory {
    writings: Vec<StreamCommit>,
    events: usize,
    keys: BTreeMap<String, Key>,
}

const STAYS: Invariant = Invariant::NoEntryIsLost;

impl StreamHistory {
    /// Records a transaction. `after` is the model after it, with its events.
    pub(crate) fn record(
        &mut self,
        writing: StreamCommit,
        after: &Streams,
        latest: u64,
    ) -> Result<(), Broken> {
        let by = self.writings.len();
        self.writings.push(writing);
        for (name, event) in &after.events {
            self.events += 1;
            let at = At { by, event: self.events };
            let StreamCommit { knew, has_holes, .. } = &self.writings[by];
            let key = self.keys.entry(name.clone()).or_default();
            if key.writers.last() != Some(&by) {
                key.has_forked |=
                    *has_holes || key.writers.iter().any(|it| knew[*it] != Applied::Fully);
                key.writers.push(by);
                key.last = after.keys.get(name).cloned();
            }
            match event.clone() {
                Event::Add(id, value, is_generated) => {
                    let entry =
                        Entry { at, id, value, is_generated, is_copy: false, is_doubtful: false };
                    key.entries.push(entry);
                    self.check_collision(name)?;
                }
                Event::Copy(from, entries) => self.copy(at, &from, name, entries, latest),
                Event::Waive(group, ids) => key.waived.push((at, group, ids)),
                Event::Deliver(group, id) => key.delivered.push((at, group, id, by)),
                Event::Other => {}
                event => key.events.push((at, event)),
            }
        }
        Ok(())
    }

    fn copy(&mut self, at: At, from: &str, to: &str, entries: BTreeMap<Id, String>, latest: u64) {
        let source = &self.keys[from];
        let writing = &self.writings[at.by];
        let copied = entries.into_iter().map(|(id, value)| {
            let mut originals = source.entries.iter().filter(|it| it.id == id && it.value == value);
            let is_sure = originals.any(|it| self.must_stay(source, it, latest));
            let is_doubtful = writing.has_holes || !is_sure;
            Entry { at, id, value, is_generated: false, is_copy: true, is_doubtful }
        });
        let copied: Vec<Entry> = copied.collect();
        // The groups of the copy are defined by later events of this transaction. Place the copied
        // waivers and deliveries after those events, so that they still count.
        let end = At { event: usize::MAX, ..at };
        let mut waived: Vec<_> =
            source.waived.iter().map(|it| (end, it.1.clone(), it.2.clone())).collect();
        // If the record of a delivery was deleted before its group had arrived, the copy need not
        // deliver that entry either.
        let is_known = |deletion: At| self.knew(at, deletion) > Applied::No;
        let early = source
            .delivered
            .iter()
            .filter(|it| self.was_deleted_early(source, &it.1, it.0, is_known));
        waived.extend(early.map(|it| (end, it.1.clone(), it.2..=it.2)));
        let delivered: Vec<_> =
            source.delivered.iter().map(|it| (end, it.1.clone(), it.2, it.3)).collect();
        let has_forked = !self.is_serial(from, &writing.knew, latest);
        let key = self.keys.entry(to.to_string()).or_default();
        key.entries.extend(copied);
        key.waived.extend(waived);
        key.delivered.extend(delivered);
        key.events.push((at, Event::Recount));
        key.has_forked |= has_forked;
    }

    /// Checks that the last entry of a key has no generated id that another side has generated.
    fn check_collision(&self, name: &str) -> Result<(), Broken> {
        let (new, earlier) = self.keys[name].entries.split_last().expect("an entry was added");
        let peers = &self.writings[new.at.by].peers;
        let collides = |old: &&Entry| {
            (old.id == new.id && old.is_generated && new.is_generated)
                && self.knew(new.at, old.at) == Applied::No
                && peers.contains(&self.writings[old.at.by].process)
        };
        let text = |old: &Entry| format!("{name} got {old:?} and {new:?}");
        earlier.iter().find(collides).map_or(Ok(()), |old| Err((Invariant::UniqueIds, text(old))))
    }

    /// Returns how much of the transaction of the event `of` the writer of the event `at` had
    /// applied.
    fn knew(&self, at: At, of: At) -> Applied {
        if at.by == of.by && of.event < at.event {
            return Applied::Fully;
        }
        self.writings[at.by].knew.get(of.by).copied().unwrap_or(Applied::No)
    }

    /// Tests if a key must be as in a single Redis: each writer had all earlier writes, the process
    /// with the transactions `knows` has them all, and no node may have seen the key expire by the
    /// time `latest`.
    pub(crate) fn is_serial(&self, name: &str, knows: &[Applied], latest: u64) -> bool {
        self.keys.get(name).is_none_or(|key| {
            let is_known = |by: &usize| knows.get(*by).is_none_or(|it| *it == Applied::Fully);
            !key.has_forked && key.writers.iter().all(is_known) && !key.expires_in(0..=latest)
        })
    }

    /// Tests if a client or an expiry may have removed what the event `at` has written. `removal`
    /// is the event that would remove exactly that entry or group.
    fn may_be_removed(&self, key: &Key, at: At, removal: &Event, latest: u64) -> bool {
        let removes = |(by, event): &(At, Event)| {
            (event == removal || *event == Event::Delete) && self.knew(*by, at) > Applied::No
        };
        key.events.iter().any(removes) || key.expires_in(self.writings[at.by].time + 1..=latest)
    }

    /// Tests if an entry must be there, with its own value or that of another entry with its id.
    fn must_stay(&self, key: &Key, entry: &Entry, latest: u64) -> bool {
        let removal = Event::Remove(entry.id);
        // Of two concurrent entries with one id, one may be dropped before the other is removed.
        let mut rivals = key.entries.iter().filter(|other| {
            other.id == entry.id && self.knew(entry.at, other.at) != Applied::Fully
        });
        !entry.is_doubtful && !rivals.any(|it| self.may_be_removed(key, it.at, &removal, latest))
    }

    /// Checks the streams that a process shows.
    pub(crate) fn check(&self, witness: &StreamObserver, shown: &Streams) -> Result<(), Broken> {
        let none = Stream::default();
        for (name, key) in &self.keys {
            let stream = shown.keys.get(name);
            let is_serial =
                !witness.has_holes && self.is_serial(name, &witness.knows, witness.latest);
            let checked = match is_serial && stream != key.last.as_ref() {
                true => Err((Invariant::OneRedis, format!("one Redis would hold {:?}", key.last))),
                false => self.check_key(witness, key, stream.unwrap_or(&none)),
            };
            checked.map_err(|(rule, text)| (rule, format!("{name} is {stream:?}, but {text}")))?;
        }
        Ok(())
    }

    fn check_key(
        &self,
        witness: &StreamObserver,
        key: &Key,
        stream: &Stream,
    ) -> Result<(), Broken> {
        let knows = |at: At| witness.knows[at.by] == Applied::Fully;
        let missing = key.entries.iter().filter(|it| !stream.entries.contains_key(&it.id));
        // Amid a sync, the loser of two concurrent writes may be dropped before the winner arrives.
        let is_on_its_way = |at: At| witness.has_holes && !knows(at);
        let has_rival = |id: Id| key.entries.iter().any(|it| it.id == id && is_on_its_way(it.at));
        let mut missing = missing.filter(|it| knows(it.at) && !has_rival(it.id));
        if let Some(entry) = missing.find(|it| self.must_stay(key, it, witness.latest)) {
            return Err((STAYS, format!("nothing has removed {entry:?}")));
        }
        for (id, value) in &stream.entries {
            let all: Vec<&Entry> = key.entries.iter().filter(|it| it.id == *id).collect();
            let removes = |(by, event): &(At, Event)| knows(*by) && *event == Event::Remove(*id);
            // A removal does not tell which of several entries with its id it has seen.
            let is_removed = all.len() == 1 && key.events.iter().any(removes);
            if is_removed || all.iter().all(|it| it.value != *value) {
                return Err((Invariant::RemovalsHold, format!("{id} has the writes {all:?}")));
            }
        }
        for (at, event) in key.events.iter().filter(|(at, _)| knows(*at)) {
            let Event::Define(name) = event else { continue };
            let removal = Event::Destroy(name.clone());
            let mut rivals =
                key.definitions(name).filter(|it| self.knew(*at, *it) != Applied::Fully);
            if !stream.groups.contains_key(name)
                && !key.definitions(name).any(is_on_its_way)
                && !rivals.any(|it| self.may_be_removed(key, it, &removal, witness.latest))
            {
                return Err((STAYS, format!("nothing has removed the group {name} of {at:?}")));
            }
        }
        Ok(())
    }

    /// Checks the ids that `XREAD` has returned after the id `from`. The reply must not skip an
    /// entry that the writer of a returned entry had, unless that entry was removed or comes from
    /// another site.
    pub(crate) fn check_read(
        &self,
        witness: &StreamObserver,
        name: &str,
        stream: &Stream,
        mut from: Id,
        ids: &[Id],
    ) -> Result<(), Broken> {
        let rule = Invariant::XreadSkipsNothing;
        let all: Vec<Id> = stream.after(from).collect();
        if !all.starts_with(ids) || !witness.has_holes && all != ids {
            return Err((rule, format!("{name} has {all:?}, and gave {ids:?}")));
        }
        let key = &self.keys[name];
        for id in ids.iter().copied().filter(|_| !witness.has_lost) {
            let is_it = |it: &&Entry| it.id == id && it.value == stream.entries[&id];
            let read = key.entries.iter().find(is_it).expect("a shown entry was added");
            let between = key.entries.iter().filter(|it| from < it.id && it.id < id && !it.is_copy);
            let site = |entry: &Entry| self.writings[entry.at.by].site;
            let is_near =
                |it: &&Entry| site(it).zip(site(read)).is_none_or(|(one, two)| one == two);
            let known = between.filter(|it| self.knew(read.at, it.at) == Applied::Fully);
            let mut earlier = known.filter(is_near);
            let is_judged = !self.writings[read.at.by].has_holes
                && !key.entries.iter().any(|it| it.is_copy && it.id == id);
            if let Some(skipped) =
                earlier.find(|it| is_judged && self.must_stay(key, it, witness.latest))
            {
                return Err((rule, format!("{name} gave {id} after {from}, without {skipped:?}")));
            }
            from = id;
        }
        Ok(())
    }

    /// Checks at the end that each entry is waived, pending, or among those that the group has
    /// `delivered` when it was read to its end.
    pub(crate) fn check_drained(
        &self,
        witness: &StreamObserver,
        name: &str,
        stream: &Stream,
        group: &str,
        delivered: &[Id],
    ) -> Result<(), Broken> {
        let key = &self.keys[name];
        let known = || key.definitions(group).filter(|at| witness.knows[at.by] > Applied::No);
        let is_last = |at: &At| known().all(|other| self.knew(other, *at) != Applied::Fully);
        let last: Vec<At> = known().filter(is_last).collect();
        // A group that is created again or moved must deliver even the entries that were waived
        // before.
        let counts = |at: At| last.iter().any(|defined| self.knew(*defined, at) != Applied::Fully);
        // The record of a delivery may be lost with the leader that made it (rule "Catching up").
        let was_delivered = |id: &Id| {
            let mut all = key.delivered.iter().filter(|(_, by, of, _)| by == group && of == id);
            all.any(|(at, .., made)| {
                let is_lost = witness.has_lost && witness.knows[*made] != Applied::Fully;
                counts(*at) && (is_lost || self.was_deleted_early(key, group, *at, |_| true))
            })
        };
        let is_done = |id: &Id| {
            delivered.contains(id)
                || was_delivered(id)
                || stream.groups[group].pending.contains_key(id)
                || key
                    .waived
                    .iter()
                    .any(|(at, by, ids)| by == group && ids.contains(id) && counts(*at))
        };
        let shown = key.entries.iter().filter(|it| stream.entries.get(&it.id) == Some(&it.value));
        let mut left = shown.filter(|it| !is_done(&it.id));
        let Some(entry) = left.find(|it| self.must_stay(key, it, witness.latest)) else {
            return Ok(());
        };
        let text = format!("{group} of {name} never delivers {entry:?}; it is {stream:?}");
        Err((Invariant::GroupDeliversAll, text))
    }

    /// Tests if the pending entry of a `delivery` may have been deleted by a node that did not have
    /// its group yet. That node has deleted the stream, or has created a group of that name which a
    /// client then removed. Only deletions and removals for which `counts` is true are considered.
    fn was_deleted_early(
        &self,
        key: &Key,
        group: &str,
        delivery: At,
        counts: impl Fn(At) -> bool,
    ) -> bool {
        let had_record =
            |at: &At| self.writings[at.by].has_holes && self.knew(*at, delivery) > Applied::No;
        let all = |wanted: Event| {
            key.events.iter().filter(move |(_, event)| *event == wanted).map(|(at, _)| *at)
        };
        let is_removed = |created: At| {
            let mut removals = all(Event::Delete).chain(all(Event::Destroy(group.to_string())));
            removals.any(|at| counts(at) && self.knew(at, created) == Applied::Fully)
        };
        all(Event::Delete).any(|at| counts(at) && had_record(&at))
            || all(Event::Create(group.to_string())).filter(had_record).any(is_removed)
    }

    /// Checks at the end that a stream has counted each entry once.
    pub(crate) fn check_count(
        &self,
        witness: &StreamObserver,
        name: &str,
        stream: &Stream,
    ) -> Result<(), Broken> {
        let key = &self.keys[name];
        let resets =
            |event: &Event| matches!(event, Event::Delete | Event::Recount | Event::Expire(_));
        // A compacted run is counted twice if its writer has concurrently added entries to it.
        let misses_fold = |later: &usize| {
            let StreamCommit { knew, folds, .. } = &self.writings[*later];
            let mut missed =
                key.writers.iter().filter(|by| *by < later && knew[**by] != Applied::Fully);
            missed.any(|by| *folds || self.writings[*by].folds)
        };
        let added =
            key.entries.iter().filter(|it| witness.knows[it.at.by] == Applied::Fully).count();
        if added == stream.added
            || witness.has_lost
            || key.events.iter().any(|(_, event)| resets(event))
            || key.writers.iter().any(misses_fold)
        {
            return Ok(());
        }
        Err((Invariant::EntriesCountOnce, format!("{name} got {added} entries, and is {stream:?}")))
    }

    /// Returns a key that has had concurrent writers, if there is one.
    pub(crate) fn forked(&self) -> Option<&str> {
        let lacks = |key: &Key, later: usize| {
            key.writers
                .iter()
                .any(|by| *by < later && self.writings[later].knew[*by] != Applied::Fully)
        };
        let mut keys = self.keys.iter();
        keys.find(|(_, key)| key.writers.iter().any(|by| lacks(key, *by))).map(|(name, _)| &**name)
    }
}

impl Key {
    fn expires_in(&self, times: RangeInclusive<u64>) -> bool {
        self.events
            .iter()
            .any(|(_, event)| matches!(event, Event::Expire(at) if times.contains(at)))
    }

    fn definitions(&self, group: &str) -> impl Iterator<Item = At> {
        let defines = move |event: &Event| matches!(event, Event::Define(name) if name == group);
        self.events.iter().filter(move |(_, event)| defines(event)).map(|(at, _)| *at)
    }
}
