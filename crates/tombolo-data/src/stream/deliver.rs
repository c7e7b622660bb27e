//! The work of a consumer group: delivering, claiming and acknowledging entries.
//!
//! Each method finds its entries in a snapshot of the stream, and drops that before it writes.
//! Otherwise the write would have to copy the pages that the snapshot shares.

use super::change::StreamMut;
use super::gaps::note_gap;
use super::group::{Consumer, EntryCounts, PendingEntry};
use super::read::{self, Stream, StreamEntry};
use crate::encoding::stream::{
    ConsumerTimes, Delivery, Gap, GroupMark, GroupProgress, RunId, Section, entry_name,
};
use crate::encoding::{Bytes, StreamId};
use crate::error::{TransactionError, TxResult};
use tombolo_core::Millis;

/// Precision of a consumer's times, in milliseconds. It spares a busy consumer most writes.
const CONSUMER_TIME_PRECISION_MS: u64 = 10;

/// Number of pending entries that a claim looks at, for each that it may return.
const CLAIM_ATTEMPTS_FACTOR: usize = 10;

/// A consumer group that a transaction changes; from [`StreamMut::group_mut`].
///
/// Each method sees the effects of the earlier ones, and fails as a write of the transaction does.
pub struct GroupMut<'g, 't, 'a> {
    stream: &'g mut StreamMut<'t, 'a>,
    name: &'g [u8],
}

/// The result of [`GroupMut::claim_idle`], besides the entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClaimResult {
    /// The id at which the next claim goes on; the lowest id after the last pending entry.
    pub next: StreamId,
    /// The ids that are no longer pending, because the stream lacks their entries.
    pub missing: Vec<StreamId>,
}

/// The writes by which a group passes entries that it has not delivered before.
struct GroupAdvance {
    /// The entries that are delivered.
    ids: Vec<StreamId>,
    /// The new marks, with the names of their records.
    marks: Vec<(Bytes<'static>, GroupMark)>,
    /// Number of gaps that did not fit into the marks.
    lost_gaps: u64,
}

/// The entries of one run that a group has yet to deliver.
struct Backlog<'s, I> {
    run: RunId,
    /// The id that the group had passed before this read.
    before: StreamId,
    passed: StreamId,
    last: StreamId,
    /// True if no entry of the run is on its way to this node.
    is_complete: bool,
    /// The gaps that were passed. `None` if no gap can fill.
    gaps: Option<Vec<Gap>>,
    /// Number of gaps that were forgotten for later ones.
    lost: u64,
    later: I,
    next: Option<StreamEntry<'s>>,
}

impl<'s, I: Iterator<Item = StreamEntry<'s>>> Backlog<'s, I> {
    /// Finds the next entry, and passes the ids before it. The mark never passes an entry that may
    /// still arrive: it would never be delivered.
    fn advance(&mut self) {
        let next = self.later.find(|entry| entry.run == self.run);
        self.next = next.filter(|entry| self.is_complete || entry.previous <= self.passed);
        if self.is_complete {
            if let Some(gaps) = &mut self.gaps {
                self.lost +=
                    note_gap(gaps, self.passed, next.map_or(self.last, |entry| entry.previous));
            }
            self.passed = next.and_then(|entry| entry.id.previous()).unwrap_or(self.last);
        }
    }
}

impl<'t, 'a> StreamMut<'t, 'a> {
    /// Opens a group for changes. [`TransactionError::NoGroup`] if the stream or the group is
    /// missing.
    pub fn group_mut<'g>(&'g mut self, name: &'g [u8]) -> TxResult<GroupMut<'g, 't, 'a>> {
        if !self.has_group(name)? {
            return Err(TransactionError::NoGroup);
        }
        Ok(GroupMut { stream: self, name })
    }
}

impl GroupMut<'_, '_, '_> {
    /// Returns the stream as it is now. A change copies part of the stream while that is kept.
    pub fn stream(&mut self) -> TxResult<Stream> {
        self.stream.stream()
    }

    /// Calls `inspect` with the entry that has this id, if there is one.
    pub fn entry<R>(
        &mut self,
        id: StreamId,
        inspect: impl FnOnce(StreamEntry<'_>) -> R,
    ) -> TxResult<Option<R>> {
        let name = entry_name(id);
        Ok(self.stream.editor.get(&name)?.and_then(read::parse_entry).map(inspect))
    }

    /// Returns the cluster time of the transaction, which [`PendingEntry`] and [`Consumer`] go by.
    fn now(&self) -> u64 {
        self.stream.editor.transaction.cluster_millis().0
    }

    fn to_table(&self, at: Millis) -> Millis {
        self.stream.editor.transaction.offset().to_table(at)
    }

    /// Makes the group deliver the entries after the id `after`. Pending entries stay.
    pub fn move_to(&mut self, after: StreamId, entries_read: Option<u64>) -> TxResult {
        self.stream.write_group(self.name, GroupProgress { delivered: after, read: entries_read })
    }

    /// Delivers up to `count` entries that the group has not delivered yet, in the order of their
    /// ids. They become pending for `consumer` if `needs_acknowledgement`. Returns their number.
    pub fn deliver(
        &mut self,
        consumer: &[u8],
        count: usize,
        needs_acknowledgement: bool,
        visit: impl FnMut(StreamEntry<'_>),
    ) -> TxResult<usize> {
        let GroupAdvance { ids, marks, lost_gaps } = self.read_new(count, visit)?;
        if needs_acknowledgement {
            ids.iter().try_for_each(|id| self.hand_over(*id, consumer, 1))?;
        }
        marks.iter().try_for_each(|(name, mark)| self.stream.put(name, mark))?;
        self.stream.editor.transaction.note_lost_gaps(lost_gaps);
        self.note_attempt(consumer, !ids.is_empty() && needs_acknowledgement)?;
        Ok(ids.len())
    }

    /// Makes an entry pending for `consumer` from now on, with this number of deliveries.
    fn hand_over(&mut self, id: StreamId, consumer: &[u8], deliveries: u64) -> TxResult {
        self.set_pending(PendingEntry { id, consumer, delivered: self.now(), deliveries })
    }

    /// Passes up to `count` entries that the group has not delivered yet to `visit`. Writes nothing.
    fn read_new(
        &mut self,
        count: usize,
        mut visit: impl FnMut(StreamEntry<'_>),
    ) -> TxResult<GroupAdvance> {
        let stream = self.stream()?;
        let group = stream.group(self.name).ok_or(TransactionError::NoGroup)?;
        let mut backlogs = Vec::new();
        let runs = stream.cover(self.stream.runs.clone());
        for (id, run) in &runs {
            let passed = group.passed(*id, run);
            let Some(from) = passed.next().filter(|from| *from <= run.last) else { continue };
            let is_complete = !stream.is_catching_up || self.stream.has_written(run);
            let known = || group.mark(*id).map(|mark| mark.gaps.clone()).unwrap_or_default();
            // Another leader's gaps in this writer's run are searched only once the table is whole.
            let gaps = (stream.is_catching_up || !self.stream.has_written(run)).then(known);
            let later = stream.entries_around_run(*id, from..=run.last);
            let last = run.last;
            let mut backlog = Backlog {
                run: *id,
                before: passed,
                passed,
                last,
                is_complete,
                gaps,
                lost: 0,
                later,
                next: None,
            };
            backlog.advance();
            backlogs.push(backlog);
        }
        let counts =
            (!backlogs.is_empty()).then(|| EntryCounts::of(&stream, &runs, self.stream.head));
        let mut progress = group.progress;
        let mut ids = Vec::new();
        while let Some(counts) = counts.as_ref().filter(|_| ids.len() < count) {
            let ready = backlogs.iter_mut().filter_map(|backlog| Some((backlog.next?, backlog)));
            let Some((entry, backlog)) = ready.min_by_key(|(entry, _)| entry.id) else { break };
            backlog.passed = entry.id;
            backlog.advance();
            progress = counts.after(progress, entry.id);
            visit(entry);
            ids.push(entry.id);
        }
        if let Some(counts) = counts.filter(|counts| counts.has_several_writers && !ids.is_empty())
            && backlogs.iter().all(|backlog| backlog.passed == backlog.last)
            && progress.delivered == stream.last_id()
        {
            progress.read = Some(counts.added);
        }
        backlogs.retain(|backlog| backlog.passed > backlog.before);
        // A later sync may crowd a gap, so each delivery looks at the earlier ones again.
        let mut lost_gaps = if ids.is_empty() { 0 } else { group.count_crowded_gaps() };
        let mut marks = Vec::new();
        for Backlog { run, before, passed, gaps, lost, .. } in backlogs {
            let mark = GroupMark { passed, progress, gaps: gaps.unwrap_or_default() };
            let earlier = mark.gaps.partition_point(|gap| gap.first <= before);
            lost_gaps += lost + stream.count_crowded_gaps(run, &mark.gaps[earlier..]);
            marks.push((group.mark_in(run), mark));
        }
        Ok(GroupAdvance { ids, marks, lost_gaps })
    }

    /// Delivers up to `count` of the pending entries of `consumer` again, those after the id
    /// `after`. An entry that the stream lacks is passed as `None`. Returns their number.
    pub fn deliver_again(
        &mut self,
        consumer: &[u8],
        after: StreamId,
        count: usize,
        mut visit: impl FnMut(StreamId, Option<StreamEntry<'_>>),
    ) -> TxResult<usize> {
        let stream = self.stream()?;
        let group = stream.group(self.name).ok_or(TransactionError::NoGroup)?;
        let later = after.next().map(|from| group.pending_of(consumer, from..=StreamId::MAX));
        let mut delivered = 0;
        let mut again = Vec::new();
        for PendingEntry { id, deliveries, .. } in later.into_iter().flatten().take(count) {
            let entry = stream.get(id);
            again.extend(entry.map(|_| (id, deliveries.saturating_add(1))));
            visit(id, entry);
            delivered += 1;
        }
        drop(stream);
        again.into_iter().try_for_each(|(id, count)| self.hand_over(id, consumer, count))?;
        self.note_attempt(consumer, false)?;
        Ok(delivered)
    }

    /// Gives `consumer` the pending entries from the id `from` on that were last delivered at least
    /// `idle` milliseconds ago. Ends after `count` entries, missing ones included, or after it has
    /// looked at ten times as many. Counts them as delivered if `is_delivery`.
    pub fn claim_idle(
        &mut self,
        consumer: &[u8],
        (from, idle): (StreamId, u64),
        count: usize,
        is_delivery: bool,
        mut visit: impl FnMut(StreamEntry<'_>),
    ) -> TxResult<ClaimResult> {
        let stream = self.stream()?;
        let group = stream.group(self.name).ok_or(TransactionError::NoGroup)?;
        let mut later = group.pending(from..=StreamId::MAX);
        // The new number of deliveries of each entry. `None` ends the delivery of a missing one.
        let mut changes = Vec::new();
        let now = self.now();
        for _ in 0..count.saturating_mul(CLAIM_ATTEMPTS_FACTOR) {
            if changes.len() == count {
                break;
            }
            let Some(pending @ PendingEntry { id, deliveries, .. }) = later.next() else { break };
            match stream.get(id) {
                Some(entry) if pending.is_idle(now, idle) => {
                    changes.push((id, Some(deliveries.saturating_add(is_delivery.into()))));
                    visit(entry);
                }
                None if !self.may_arrive(id) => changes.push((id, None)),
                _ => {}
            }
        }
        let next = later.next().map_or(StreamId::MIN, |pending| pending.id);
        drop(later);
        drop(stream);
        let mut missing = Vec::new();
        for &(id, deliveries) in &changes {
            match deliveries {
                Some(deliveries) => self.hand_over(id, consumer, deliveries)?,
                None => missing.extend(self.acknowledge(id)?.then_some(id)),
            }
        }
        self.note_attempt(consumer, changes.iter().any(|(_, deliveries)| deliveries.is_some()))?;
        Ok(ClaimResult { next, missing })
    }

    /// Delivers to `consumer` up to `count` entries that are [idle](PendingEntry::is_idle), the one that
    /// has waited longest first. `visit` gets each with its delivery before. Returns their number.
    ///
    /// Looks at all pending entries of the group.
    pub fn deliver_idle(
        &mut self,
        consumer: &[u8],
        idle: u64,
        count: usize,
        mut visit: impl FnMut(StreamEntry<'_>, PendingEntry<'_>),
    ) -> TxResult<usize> {
        let stream = self.stream()?;
        let group = stream.group(self.name).ok_or(TransactionError::NoGroup)?;
        let now = self.now();
        let all = group.pending(StreamId::MIN..=StreamId::MAX);
        let mut all: Vec<_> = all.filter(|it| it.is_idle(now, idle)).collect();
        all.sort_by_key(|pending| pending.delivered);
        let mut again = Vec::new();
        for (entry, before) in
            all.iter().filter_map(|it| Some((stream.get(it.id)?, *it))).take(count)
        {
            again.push((entry.id, before.deliveries.saturating_add(1)));
            visit(entry, before);
        }
        drop(stream);
        again.iter().try_for_each(|(id, count)| self.hand_over(*id, consumer, *count))?;
        self.note_attempt(consumer, !again.is_empty())?;
        Ok(again.len())
    }

    /// Ends the delivery of an entry that the stream lacks, unless the entry may still arrive.
    /// Returns true if it has ended one.
    pub fn drop_missing(&mut self, id: StreamId) -> TxResult<bool> {
        if self.may_arrive(id) { Ok(false) } else { self.acknowledge(id) }
    }

    /// Returns true if the pending entry `id`, which the stream lacks, may be on its way here.
    fn may_arrive(&mut self, id: StreamId) -> bool {
        self.stream.may_arrive(id, &Section::Deliveries.name_in(self.name, &id.to_bytes()))
    }

    /// Ends the delivery of an entry. Returns true if it was pending.
    pub fn acknowledge(&mut self, id: StreamId) -> TxResult<bool> {
        self.stream.editor.remove(&Section::Deliveries.name_in(self.name, &id.to_bytes()))
    }

    /// Calls `inspect` with the last delivery of an entry, if it is pending.
    pub fn last_delivery<R>(
        &mut self,
        id: StreamId,
        inspect: impl FnOnce(PendingEntry<'_>) -> R,
    ) -> TxResult<Option<R>> {
        let name = Section::Deliveries.name_in(self.name, &id.to_bytes());
        Ok(self.stream.editor.get(&name)?.map(PendingEntry::of).map(inspect))
    }

    /// Makes an entry pending, in place of an earlier delivery. Does not create the consumer.
    pub fn set_pending(&mut self, pending: PendingEntry<'_>) -> TxResult {
        let PendingEntry { id, consumer, delivered: time, deliveries } = pending;
        let count = deliveries.min(PendingEntry::MAX_DELIVERIES);
        let name = Section::Deliveries.name_in(self.name, &id.to_bytes());
        let stored = Delivery { consumer, time, count }.converted(|at| self.to_table(at));
        self.stream.put(&name, &stored)
    }

    /// Notes that a consumer has tried to get entries, and creates it if it is new.
    pub fn note_attempt(&mut self, name: &[u8], has_succeeded: bool) -> TxResult {
        let seen = self.now();
        let before = self.times(name)?;
        let is_recent = |time: u64| seen.abs_diff(time) < CONSUMER_TIME_PRECISION_MS;
        let is_noted = |it: ConsumerTimes| {
            is_recent(it.seen) && (!has_succeeded || it.active.is_some_and(is_recent))
        };
        if before.is_some_and(is_noted) {
            return Ok(());
        }
        let active = if has_succeeded { Some(seen) } else { before.and_then(|it| it.active) };
        self.set_consumer(Consumer { name, seen, active })
    }

    /// Creates a consumer. Returns false, and does nothing, if there is one with this name.
    pub fn create_consumer(&mut self, name: &[u8]) -> TxResult<bool> {
        let is_new = self.times(name)?.is_none();
        if is_new {
            self.note_attempt(name, false)?;
        }
        Ok(is_new)
    }

    /// Writes a consumer, in place of one with its name.
    pub fn set_consumer(&mut self, Consumer { name, seen, active }: Consumer<'_>) -> TxResult {
        let stored = ConsumerTimes { seen, active }.converted(|at| self.to_table(at));
        self.stream.put(&Section::Consumers.name_in(self.name, name), &stored)
    }

    /// Removes a consumer, and ends its deliveries. Returns their number, if it was there.
    pub fn remove_consumer(&mut self, name: &[u8]) -> TxResult<Option<usize>> {
        let stream = self.stream()?;
        let group = stream.group(self.name).ok_or(TransactionError::NoGroup)?;
        let pending = group.pending_of(name, StreamId::MIN..=StreamId::MAX);
        let ids: Vec<_> = pending.map(|pending| pending.id).collect();
        drop(stream);
        let mut ended = 0;
        for id in ids {
            ended += usize::from(self.acknowledge(id)?);
        }
        let was_there = self.stream.editor.remove(&Section::Consumers.name_in(self.name, name))?;
        Ok((was_there || ended > 0).then_some(ended))
    }

    /// Returns the times of a consumer as cluster times.
    fn times(&mut self, consumer: &[u8]) -> TxResult<Option<ConsumerTimes>> {
        let name = Section::Consumers.name_in(self.name, consumer);
        let found = self.stream.editor.get(&name)?.map(Consumer::of);
        Ok(found.map(|Consumer { seen, active, .. }| ConsumerTimes { seen, active }))
    }
}
