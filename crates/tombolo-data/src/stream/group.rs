//! The consumer groups of a stream, for reading.

use super::read::{self, Stream, entries_ever_added};
use crate::encoding::stream::{
    ConsumerTimes, Delivery, GroupDefinition, GroupMark, GroupProgress, Run, RunId, Section,
};
use crate::encoding::stream::{Generation, StreamHead, consumer_index_key, decode, mark_name};
use crate::encoding::{Bytes, StreamId};
use crate::records::Member;
use std::ops::{Range, RangeInclusive};

/// A consumer group; from [`Stream::group`].
#[derive(Clone, Debug)]
pub struct Group<'s> {
    stream: &'s Stream,
    name: &'s [u8],
    floor: StreamId,
    generation: Generation,
    /// The marks, in the order of their runs' ids.
    marks: Vec<(RunId, GroupMark)>,
    pub(super) progress: GroupProgress,
}

/// A consumer of a group. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Consumer<'a> {
    /// The name of the consumer.
    pub name: &'a [u8],
    /// The time of its last attempt to read or claim.
    pub seen: u64,
    /// The time at which it last got an entry.
    pub active: Option<u64>,
}

/// An entry that was delivered, and not acknowledged. It may have been removed from the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingEntry<'a> {
    /// The id of the entry.
    pub id: StreamId,
    /// The consumer that has the entry. After a split the group may lack that consumer.
    pub consumer: &'a [u8],
    /// The time of the last delivery, in milliseconds since the Unix epoch.
    pub delivered: u64,
    /// Number of deliveries.
    pub deliveries: u64,
}

impl<'a> PendingEntry<'a> {
    /// The number of deliveries from which no more are counted.
    pub const MAX_DELIVERIES: u64 = i64::MAX as u64;

    /// An entry that its consumer has given back. Any other may claim it at once.
    pub fn released(id: StreamId, deliveries: u64) -> PendingEntry<'static> {
        PendingEntry { id, consumer: &[], delivered: 0, deliveries }
    }

    /// Returns true if the entry is [released](PendingEntry::released).
    pub fn is_released(&self) -> bool {
        self.consumer.is_empty() && self.delivered == 0
    }

    /// Returns true if the entry is released, or was delivered `idle` milliseconds before `now` or
    /// earlier.
    pub fn is_idle(&self, now: u64, idle: u64) -> bool {
        self.is_released() || now.saturating_sub(self.delivered) >= idle
    }

    pub(super) fn of(record: Member<'a>) -> PendingEntry<'a> {
        let stored: Delivery<'_> = decode(record.stored_value());
        let Delivery { consumer, time, count } =
            stored.converted(|at| record.offset.to_cluster(at));
        PendingEntry {
            id: StreamId::ending(record.name()),
            consumer,
            delivered: time,
            deliveries: count,
        }
    }
}

impl<'a> Consumer<'a> {
    pub(super) fn of(record: Member<'a>) -> Consumer<'a> {
        let stored: ConsumerTimes = decode(record.value());
        let ConsumerTimes { seen, active } = stored.converted(|at| record.offset.to_cluster(at));
        Consumer { name: Section::split(record.stored_name()).1, seen, active }
    }
}

/// The numbers from which Redis tells how many entries came before an id.
pub(super) struct EntryCounts {
    pub(super) added: u64,
    len: u64,
    first: StreamId,
    last: StreamId,
    deleted: StreamId,
    /// True if islands of a split may each have counted their own deliveries.
    pub(super) has_several_writers: bool,
}

impl EntryCounts {
    pub(super) fn of(stream: &Stream, runs: &[(RunId, Run)], head: StreamHead) -> EntryCounts {
        let has_several_writers = runs.windows(2).any(|two| two[0].1.writer != two[1].1.writer);
        let ranks = stream.entry_ranks();
        let first = stream.records.nth(ranks.start).and_then(read::parse_entry);
        let first = first.map_or(StreamId::MIN, |entry| entry.id);
        let len = ranks.len() as u64;
        let added = entries_ever_added(runs.iter().map(|(_, run)| *run)).max(len);
        EntryCounts {
            added,
            len,
            first,
            last: head.last,
            deleted: head.deleted,
            has_several_writers,
        }
    }

    /// Returns the number of entries that were added up to `id`, if that can be told.
    fn up_to(&self, id: StreamId) -> Option<u64> {
        if self.added == 0 || id == self.last || self.len == 0 && id < self.last {
            return Some(self.added);
        }
        let is_after_gaps = id == StreamId::MIN || id >= self.deleted;
        (self.deleted < self.first && id <= self.first && is_after_gaps)
            .then(|| self.added - self.len + u64::from(id == self.first))
    }

    /// Returns true if an entry from `id` on may have been removed by itself.
    fn has_gaps_from(&self, id: StreamId) -> bool {
        self.len > 0 && self.deleted > StreamId::MIN && id <= self.deleted
    }

    /// Returns the progress of a group after it has delivered the entry `id`.
    pub(super) fn after(&self, before: GroupProgress, id: StreamId) -> GroupProgress {
        let is_exact = before.delivered >= self.first && !self.has_gaps_from(before.delivered);
        let counted = before.read.map(|read| read.saturating_add(1));
        if id <= before.delivered {
            return GroupProgress { read: counted.map(|read| read.min(self.added)), ..before };
        }
        GroupProgress {
            delivered: id,
            read: counted.filter(|_| is_exact).or_else(|| self.up_to(id)),
        }
    }
}

impl Stream {
    /// The groups, in the order of their names.
    pub fn groups(&self) -> impl Iterator<Item = Group<'_>> {
        self.with_prefix(Section::Groups.name(&[])).map(|record| self.group_of(record))
    }

    /// The group with this name.
    pub fn group(&self, name: &[u8]) -> Option<Group<'_>> {
        self.records.get(&Section::Groups.name(name)).map(|record| self.group_of(record))
    }

    /// The pending entries whose group is missing, each with that group's name. Another island
    /// has destroyed that group, or it has not arrived yet. Looks at all pending entries.
    pub fn orphans(&self) -> impl Iterator<Item = (&[u8], PendingEntry<'_>)> {
        self.with_prefix(Section::Deliveries.name(&[]))
            .map(|record| (Section::split(record.stored_name()).0, PendingEntry::of(record)))
            .filter(|(name, _)| self.group(name).is_none())
    }

    fn group_of<'s>(&'s self, record: Member<'s>) -> Group<'s> {
        let name = &record.stored_name()[1..];
        let GroupDefinition { floor, generation, progress } = decode(record.value());
        let marks = self.with_prefix(mark_name(name, generation, &[]));
        let mut marks: Vec<(RunId, GroupMark)> =
            marks.filter_map(|it| Some((*it.name().last_chunk()?, decode(it.value())))).collect();
        // Amid a sync, a mark may arrive before the removals that made its gaps.
        for (run, mark) in marks.iter_mut().filter(|_| !self.is_catching_up) {
            if let Some(at) = mark.gaps.iter().position(|gap| self.is_filled(*run, gap)) {
                mark.passed = mark.gaps[at].back_to;
                mark.gaps.truncate(at);
            }
        }
        let progress =
            marks.iter().map(|(_, mark)| mark.progress).fold(progress, GroupProgress::max);
        Group { stream: self, name, floor, generation, marks, progress }
    }
}

impl<'s> Group<'s> {
    /// Counts the gaps that are not searched to their ends.
    pub(super) fn count_crowded_gaps(&self) -> u64 {
        self.marks.iter().map(|(run, mark)| self.stream.count_crowded_gaps(*run, &mark.gaps)).sum()
    }

    /// The name of the group.
    pub fn name(&self) -> &'s [u8] {
        self.name
    }

    /// The highest id that was delivered, or that the group was moved to.
    pub fn last_delivered(&self) -> StreamId {
        self.progress.delivered
    }

    /// An id below every entry that is still to be delivered, for a server that keeps one id for a
    /// group. It is lower than [`Group::last_delivered`] only after a split.
    pub fn delivered_through(&self) -> StreamId {
        let before = self.next_id().and_then(StreamId::previous);
        before.unwrap_or(StreamId::MAX).min(self.progress.delivered)
    }

    /// The lowest id of an entry that is still to be delivered.
    pub fn next_id(&self) -> Option<StreamId> {
        let next = self.stream.covering_runs().into_iter().filter_map(|(id, run)| {
            let ahead = self.passed(id, &run).next()?..=run.last;
            Some(self.stream.entries_around_run(id, ahead).find(|entry| entry.run == id)?.id)
        });
        next.min()
    }

    /// Returns true if the group has yet to deliver the entry `id`, or waits for its
    /// acknowledgement.
    pub fn needs(&self, id: StreamId) -> bool {
        // After a split, entries below the last delivered one may still be waiting.
        let is_ahead = self.stream.get(id).map_or(id > self.progress.delivered, |entry| {
            id > self.mark(entry.run).map_or(self.floor, |mark| mark.passed.max(self.floor))
        });
        is_ahead || self.pending_at(id).is_some()
    }

    /// Number of the entries ever added that the group has read, if that can be told.
    pub fn entries_read(&self) -> Option<u64> {
        self.progress.read
    }

    /// Number of entries that are still to be delivered, if that can be told without counting them.
    /// After a split it may be wrong until the group has read them all.
    pub fn lag(&self) -> Option<i64> {
        let runs = self.stream.covering_runs();
        let counts = EntryCounts::of(self.stream, &runs, self.stream.head());
        let GroupProgress { delivered, read } = self.progress;
        let is_passed = |(id, run): &(RunId, Run)| self.passed(*id, run) >= run.last;
        let is_done = counts.has_several_writers && runs.iter().all(is_passed);
        if counts.len == 0 || is_done {
            return Some(0);
        }
        if delivered < counts.first && counts.deleted < counts.first {
            return Some(counts.len.cast_signed());
        }
        let read = read.filter(|_| !counts.has_gaps_from(delivered));
        Some(counts.added.wrapping_sub(read.or_else(|| counts.up_to(delivered))?).cast_signed())
    }

    /// The consumers, in the order of their names.
    pub fn consumers(&self) -> impl Iterator<Item = Consumer<'s>> + use<'s> {
        self.stream.with_prefix(Section::Consumers.name_in(self.name, &[])).map(Consumer::of)
    }

    /// The consumer with this name.
    pub fn consumer(&self, name: &[u8]) -> Option<Consumer<'s>> {
        self.stream.records.get(&Section::Consumers.name_in(self.name, name)).map(Consumer::of)
    }

    /// The pending entry with this id.
    pub fn pending_at(&self, id: StreamId) -> Option<PendingEntry<'s>> {
        self.stream.records.get(&self.delivery(id)).map(PendingEntry::of)
    }

    /// Number of pending entries.
    pub fn pending_count(&self) -> usize {
        self.pending_ranks(StreamId::MIN..=StreamId::MAX).len()
    }

    /// The pending entries with these ids, from the lowest to the highest.
    pub fn pending(
        &self,
        ids: RangeInclusive<StreamId>,
    ) -> impl Iterator<Item = PendingEntry<'s>> + use<'s> {
        self.stream.records.range(self.pending_ranks(ids)).map(PendingEntry::of)
    }

    /// The pending entry with the highest id.
    pub fn last_pending(&self) -> Option<PendingEntry<'s>> {
        let ranks = self.pending_ranks(StreamId::MIN..=StreamId::MAX);
        self.stream.records.range_back(ranks).next().map(PendingEntry::of)
    }

    /// Number of the pending entries of one consumer.
    pub fn pending_count_of(&self, consumer: &[u8]) -> usize {
        let (from, to) = self.deliveries(StreamId::MIN..=StreamId::MAX);
        self.stream.records.indexed_by(consumer_index_key(consumer), &from, &to).0
    }

    /// The pending entries of one consumer with these ids, from the lowest to the highest.
    pub fn pending_of<'c>(
        &self,
        consumer: &'c [u8],
        ids: RangeInclusive<StreamId>,
    ) -> impl Iterator<Item = PendingEntry<'s>> + use<'s, 'c> {
        let (from, to) = self.deliveries(ids);
        let indexed_by = self.stream.records.indexed_by(consumer_index_key(consumer), &from, &to).1;
        indexed_by.map(PendingEntry::of).filter(move |pending| pending.consumer == consumer)
    }

    fn delivery(&self, id: StreamId) -> Bytes<'static> {
        Section::Deliveries.name_in(self.name, &id.to_bytes())
    }

    /// Returns the first name of the pending entries with these ids, and a name just behind them.
    fn deliveries(&self, ids: RangeInclusive<StreamId>) -> (Bytes<'static>, Bytes<'static>) {
        let mut behind = self.delivery(*ids.end());
        behind.extend(&[0]);
        (self.delivery(*ids.start()), behind)
    }

    fn pending_ranks(&self, ids: RangeInclusive<StreamId>) -> Range<usize> {
        let (from, to) = self.deliveries(ids);
        let from = self.stream.records.count_below(&from);
        from..self.stream.records.count_below(&to).max(from)
    }

    /// Returns the name of the group's mark in a run.
    pub(super) fn mark_in(&self, run: RunId) -> Bytes<'static> {
        mark_name(self.name, self.generation, &run)
    }

    pub(super) fn mark(&self, run: RunId) -> Option<&GroupMark> {
        Some(&self.marks[self.marks.binary_search_by_key(&run, |(id, _)| *id).ok()?].1)
    }

    /// Returns the id up to which the group is done with a run.
    pub(super) fn passed(&self, id: RunId, run: &Run) -> StreamId {
        let marked = self.mark(id).map_or(StreamId::MIN, |mark| mark.passed);
        marked.max(self.floor).max(run.first.previous().unwrap_or_default())
    }
}
