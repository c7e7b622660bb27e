//! The history of the streams, and the checks of what a node shows and delivers against it.
//!
//! Streams promise more than convergence. For example, during a partition side A adds the entry
//! 5-0, while a group on side B reads up to 7-0. After the heal, the group must still deliver 5-0.
//! The checks are:
//!
//! - No entry or group is lost, and no removed entry returns.
//! - Two leaders never generate the same id.
//! - `XREAD` skips no entry that the writer of a later entry had.
//! - Each group delivers each entry, unless a client has *waived* it (see `StreamEvent::Waive`).
//! - The number of added entries counts each entry once.

use super::content::{Stream, StreamEvent, StreamId, Streams};
use crate::reference::facts::Applied;
use crate::reference::history::ModelViolation;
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
    pub(crate) is_catching_up: bool,
    /// True if the transaction compacted the stream's runs, while the writer had a link to every
    /// node.
    pub(crate) compacts_runs: bool,
}

/// A process whose streams are checked.
pub(crate) struct StreamObserver {
    /// For each transaction, how much of it the process has applied.
    pub(crate) knows: Vec<Applied>,
    pub(crate) is_catching_up: bool,
    /// The latest time that any process has had.
    pub(crate) latest: u64,
    /// True if some node has stopped catching up because writes were lost (rule "Catching up").
    pub(crate) has_lost: bool,
}

/// The position of an event in the history: the number of its transaction, and its own number among
/// all events.
#[derive(Clone, Copy, Debug)]
struct EventPosition {
    by: usize,
    event: usize,
}

/// An entry that was added or copied.
#[derive(Debug)]
struct AddedEntry {
    at: EventPosition,
    id: StreamId,
    value: String,
    is_generated: bool,
    is_copy: bool,
    /// True if it was copied from a stream that may have lacked a part.
    may_be_incomplete: bool,
}

/// Everything that was ever done to a key.
#[derive(Default, Debug)]
struct StreamKeyHistory {
    entries: Vec<AddedEntry>,
    waived: Vec<(EventPosition, String, RangeInclusive<StreamId>)>,
    /// The deliveries, each with the transaction that made it. For a copy that is an earlier one.
    delivered: Vec<(EventPosition, String, StreamId, usize)>,
    /// The other events that the checks need.
    events: Vec<(EventPosition, StreamEvent)>,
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
    commits: Vec<StreamCommit>,
    events: usize,
    keys: BTreeMap<String, StreamKeyHistory>,
}

const STAYS: Invariant = Invariant::NoEntryIsLost;

impl StreamHistory {
    /// Records a transaction. `after` is the model after it, with its events.
    pub(crate) fn record(
        &mut self,
        commit: StreamCommit,
        after: &Streams,
        latest: u64,
    ) -> Result<(), ModelViolation> {
        let by = self.commits.len();
        self.commits.push(commit);
        for (name, event) in &after.events {
            self.events += 1;
            let at = EventPosition { by, event: self.events };
            let StreamCommit { knew, is_catching_up, .. } = &self.commits[by];
            let key = self.keys.entry(name.clone()).or_default();
            if key.writers.last() != Some(&by) {
                key.has_forked |=
                    *is_catching_up || key.writers.iter().any(|it| knew[*it] != Applied::Fully);
                key.writers.push(by);
                key.last = after.keys.get(name).cloned();
            }
            match event.clone() {
                StreamEvent::Add(id, value, is_generated) => {
                    let entry = AddedEntry {
                        at,
                        id,
                        value,
                        is_generated,
                        is_copy: false,
                        may_be_incomplete: false,
                    };
                    key.entries.push(entry);
                    self.check_collision(name)?;
                }
                StreamEvent::Copy(from, entries) => self.copy(at, &from, name, entries, latest),
                StreamEvent::Waive(group, ids) => key.waived.push((at, group, ids)),
                StreamEvent::Deliver(group, id) => key.delivered.push((at, group, id, by)),
                StreamEvent::Other => {}
                event => key.events.push((at, event)),
            }
        }
        Ok(())
    }

    fn copy(
        &mut self,
        at: EventPosition,
        from: &str,
        to: &str,
        entries: BTreeMap<StreamId, String>,
        latest: u64,
    ) {
        let source = &self.keys[from];
        let commit = &self.commits[at.by];
        let copied = entries.into_iter().map(|(id, value)| {
            let mut originals = source.entries.iter().filter(|it| it.id == id && it.value == value);
            let is_sure = originals.any(|it| self.must_stay(source, it, latest));
            let may_be_incomplete = commit.is_catching_up || !is_sure;
            AddedEntry { at, id, value, is_generated: false, is_copy: true, may_be_incomplete }
        });
        let copied: Vec<AddedEntry> = copied.collect();
        // The groups of the copy are defined by later events of this transaction. Place the copied
        // waivers and deliveries after those events, so that they still count.
        let end = EventPosition { event: usize::MAX, ..at };
        let mut waived: Vec<_> =
            source.waived.iter().map(|it| (end, it.1.clone(), it.2.clone())).collect();
        // If the record of a delivery was deleted before its group had arrived, the copy need not
        // deliver that entry either.
        let is_known = |deletion: EventPosition| self.knew(at, deletion) > Applied::No;
        let early = source
            .delivered
            .iter()
            .filter(|it| self.was_deleted_early(source, &it.1, it.0, is_known));
        waived.extend(early.map(|it| (end, it.1.clone(), it.2..=it.2)));
        let delivered: Vec<_> =
            source.delivered.iter().map(|it| (end, it.1.clone(), it.2, it.3)).collect();
        let has_forked = !self.is_serial(from, &commit.knew, latest);
        let key = self.keys.entry(to.to_string()).or_default();
        key.entries.extend(copied);
        key.waived.extend(waived);
        key.delivered.extend(delivered);
        key.events.push((at, StreamEvent::Recount));
        key.has_forked |= has_forked;
    }

    /// Checks that the last entry of a key has no generated id that another side has generated.
    fn check_collision(&self, name: &str) -> Result<(), ModelViolation> {
        let (new, earlier) = self.keys[name].entries.split_last().expect("an entry was added");
        let peers = &self.commits[new.at.by].peers;
        let collides = |old: &&AddedEntry| {
            (old.id == new.id && old.is_generated && new.is_generated)
                && self.knew(new.at, old.at) == Applied::No
                && peers.contains(&self.commits[old.at.by].process)
        };
        let text = |old: &AddedEntry| format!("{name} got {old:?} and {new:?}");
        earlier.iter().find(collides).map_or(Ok(()), |old| Err((Invariant::UniqueIds, text(old))))
    }

    /// Returns how much of the transaction of the event `of` the writer of the event `at` had
    /// applied.
    fn knew(&self, at: EventPosition, of: EventPosition) -> Applied {
        if at.by == of.by && of.event < at.event {
            return Applied::Fully;
        }
        self.commits[at.by].knew.get(of.by).copied().unwrap_or(Applied::No)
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
    fn may_be_removed(
        &self,
        key: &StreamKeyHistory,
        at: EventPosition,
        removal: &StreamEvent,
        latest: u64,
    ) -> bool {
        let removes = |(by, event): &(EventPosition, StreamEvent)| {
            (event == removal || *event == StreamEvent::Delete) && self.knew(*by, at) > Applied::No
        };
        key.events.iter().any(removes) || key.expires_in(self.commits[at.by].time + 1..=latest)
    }

    /// Tests if an entry must be there, with its own value or that of another entry with its id.
    fn must_stay(&self, key: &StreamKeyHistory, entry: &AddedEntry, latest: u64) -> bool {
        let removal = StreamEvent::Remove(entry.id);
        // Of two concurrent entries with one id, one may be dropped before the other is removed.
        let mut rivals = key.entries.iter().filter(|other| {
            other.id == entry.id && self.knew(entry.at, other.at) != Applied::Fully
        });
        !entry.may_be_incomplete
            && !rivals.any(|it| self.may_be_removed(key, it.at, &removal, latest))
    }

    /// Checks the streams that a process shows.
    pub(crate) fn check(
        &self,
        observer: &StreamObserver,
        shown: &Streams,
    ) -> Result<(), ModelViolation> {
        let none = Stream::default();
        for (name, key) in &self.keys {
            let stream = shown.keys.get(name);
            let is_serial =
                !observer.is_catching_up && self.is_serial(name, &observer.knows, observer.latest);
            let checked = match is_serial && stream != key.last.as_ref() {
                true => Err((Invariant::OneRedis, format!("one Redis would hold {:?}", key.last))),
                false => self.check_key(observer, key, stream.unwrap_or(&none)),
            };
            checked.map_err(|(rule, text)| (rule, format!("{name} is {stream:?}, but {text}")))?;
        }
        Ok(())
    }

    fn check_key(
        &self,
        observer: &StreamObserver,
        key: &StreamKeyHistory,
        stream: &Stream,
    ) -> Result<(), ModelViolation> {
        let knows = |at: EventPosition| observer.knows[at.by] == Applied::Fully;
        let missing = key.entries.iter().filter(|it| !stream.entries.contains_key(&it.id));
        // Amid a sync, the loser of two concurrent writes may be dropped before the winner arrives.
        let is_on_its_way = |at: EventPosition| observer.is_catching_up && !knows(at);
        let has_rival =
            |id: StreamId| key.entries.iter().any(|it| it.id == id && is_on_its_way(it.at));
        let mut missing = missing.filter(|it| knows(it.at) && !has_rival(it.id));
        if let Some(entry) = missing.find(|it| self.must_stay(key, it, observer.latest)) {
            return Err((STAYS, format!("nothing has removed {entry:?}")));
        }
        for (id, value) in &stream.entries {
            let all: Vec<&AddedEntry> = key.entries.iter().filter(|it| it.id == *id).collect();
            let removes = |(by, event): &(EventPosition, StreamEvent)| {
                knows(*by) && *event == StreamEvent::Remove(*id)
            };
            // A removal does not tell which of several entries with its id it has seen.
            let is_removed = all.len() == 1 && key.events.iter().any(removes);
            if is_removed || all.iter().all(|it| it.value != *value) {
                return Err((Invariant::RemovalsHold, format!("{id} has the writes {all:?}")));
            }
        }
        for (at, event) in key.events.iter().filter(|(at, _)| knows(*at)) {
            let StreamEvent::Define(name) = event else { continue };
            let removal = StreamEvent::Destroy(name.clone());
            let mut rivals =
                key.definitions(name).filter(|it| self.knew(*at, *it) != Applied::Fully);
            if !stream.groups.contains_key(name)
                && !key.definitions(name).any(is_on_its_way)
                && !rivals.any(|it| self.may_be_removed(key, it, &removal, observer.latest))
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
        observer: &StreamObserver,
        name: &str,
        stream: &Stream,
        mut from: StreamId,
        ids: &[StreamId],
    ) -> Result<(), ModelViolation> {
        let rule = Invariant::XreadSkipsNothing;
        let all: Vec<StreamId> = stream.after(from).collect();
        if !all.starts_with(ids) || !observer.is_catching_up && all != ids {
            return Err((rule, format!("{name} has {all:?}, and gave {ids:?}")));
        }
        let key = &self.keys[name];
        for id in ids.iter().copied().filter(|_| !observer.has_lost) {
            let is_it = |it: &&AddedEntry| it.id == id && it.value == stream.entries[&id];
            let read = key.entries.iter().find(is_it).expect("a shown entry was added");
            let between = key.entries.iter().filter(|it| from < it.id && it.id < id && !it.is_copy);
            let site = |entry: &AddedEntry| self.commits[entry.at.by].site;
            let is_same_site =
                |it: &&AddedEntry| site(it).zip(site(read)).is_none_or(|(one, two)| one == two);
            let known = between.filter(|it| self.knew(read.at, it.at) == Applied::Fully);
            let mut earlier = known.filter(is_same_site);
            let is_checked = !self.commits[read.at.by].is_catching_up
                && !key.entries.iter().any(|it| it.is_copy && it.id == id);
            if let Some(skipped) =
                earlier.find(|it| is_checked && self.must_stay(key, it, observer.latest))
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
        observer: &StreamObserver,
        name: &str,
        stream: &Stream,
        group: &str,
        delivered: &[StreamId],
    ) -> Result<(), ModelViolation> {
        let key = &self.keys[name];
        let known = || key.definitions(group).filter(|at| observer.knows[at.by] > Applied::No);
        let is_last =
            |at: &EventPosition| known().all(|other| self.knew(other, *at) != Applied::Fully);
        let last: Vec<EventPosition> = known().filter(is_last).collect();
        // A group that is created again or moved must deliver even the entries that were waived
        // before.
        let counts = |at: EventPosition| {
            last.iter().any(|defined| self.knew(*defined, at) != Applied::Fully)
        };
        // The record of a delivery may be lost with the leader that made it (rule "Catching up").
        let was_delivered = |id: &StreamId| {
            let mut all = key.delivered.iter().filter(|(_, by, of, _)| by == group && of == id);
            all.any(|(at, .., made)| {
                let is_lost = observer.has_lost && observer.knows[*made] != Applied::Fully;
                counts(*at) && (is_lost || self.was_deleted_early(key, group, *at, |_| true))
            })
        };
        let is_done = |id: &StreamId| {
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
        let Some(entry) = left.find(|it| self.must_stay(key, it, observer.latest)) else {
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
        key: &StreamKeyHistory,
        group: &str,
        delivery: EventPosition,
        counts: impl Fn(EventPosition) -> bool,
    ) -> bool {
        let had_record = |at: &EventPosition| {
            self.commits[at.by].is_catching_up && self.knew(*at, delivery) > Applied::No
        };
        let all = |wanted: StreamEvent| {
            key.events.iter().filter(move |(_, event)| *event == wanted).map(|(at, _)| *at)
        };
        let is_removed = |created: EventPosition| {
            let mut removals =
                all(StreamEvent::Delete).chain(all(StreamEvent::Destroy(group.to_string())));
            removals.any(|at| counts(at) && self.knew(at, created) == Applied::Fully)
        };
        all(StreamEvent::Delete).any(|at| counts(at) && had_record(&at))
            || all(StreamEvent::Create(group.to_string())).filter(had_record).any(is_removed)
    }

    /// Checks at the end that a stream has counted each entry once.
    pub(crate) fn check_count(
        &self,
        observer: &StreamObserver,
        name: &str,
        stream: &Stream,
    ) -> Result<(), ModelViolation> {
        let key = &self.keys[name];
        let resets = |event: &StreamEvent| {
            matches!(event, StreamEvent::Delete | StreamEvent::Recount | StreamEvent::Expire(_))
        };
        // A compacted run is counted twice if its writer has concurrently added entries to it.
        let misses_compaction = |later: &usize| {
            let StreamCommit { knew, compacts_runs, .. } = &self.commits[*later];
            let mut missed =
                key.writers.iter().filter(|by| *by < later && knew[**by] != Applied::Fully);
            missed.any(|by| *compacts_runs || self.commits[*by].compacts_runs)
        };
        let added =
            key.entries.iter().filter(|it| observer.knows[it.at.by] == Applied::Fully).count();
        if added == stream.added
            || observer.has_lost
            || key.events.iter().any(|(_, event)| resets(event))
            || key.writers.iter().any(misses_compaction)
        {
            return Ok(());
        }
        Err((Invariant::EntriesCountOnce, format!("{name} got {added} entries, and is {stream:?}")))
    }

    /// Returns a key that has had concurrent writers, if there is one.
    pub(crate) fn forked(&self) -> Option<&str> {
        let lacks = |key: &StreamKeyHistory, later: usize| {
            key.writers
                .iter()
                .any(|by| *by < later && self.commits[later].knew[*by] != Applied::Fully)
        };
        let mut keys = self.keys.iter();
        keys.find(|(_, key)| key.writers.iter().any(|by| lacks(key, *by))).map(|(name, _)| &**name)
    }
}

impl StreamKeyHistory {
    fn expires_in(&self, times: RangeInclusive<u64>) -> bool {
        self.events
            .iter()
            .any(|(_, event)| matches!(event, StreamEvent::Expire(at) if times.contains(at)))
    }

    fn definitions(&self, group: &str) -> impl Iterator<Item = EventPosition> {
        let defines =
            move |event: &StreamEvent| matches!(event, StreamEvent::Define(name) if name == group);
        self.events.iter().filter(move |(_, event)| defines(event)).map(|(at, _)| *at)
    }
}
