//! Consumer groups: reading their state ([`Group`]), and delivering, claiming and acknowledging
//! entries ([`GroupMut`]).
//!
//! A *run* is the entries that one writer has added to a stream. A group has one *mark* in each
//! run: the id up to which it has delivered that run (see the [parent module](super)). `XREADGROUP`
//! merges the undelivered entries of all runs by id, writes a pending entry for each, and advances
//! the marks.
//!
//! # Gaps
//!
//! A mark may pass ids whose entries are missing. Usually they were deleted. But suppose that node
//! A crashes during a sync, and node B has entries 1 and 3 of A's run, but not 2. B's group
//! delivers 1 and 3, and its mark remembers the [`Gap`] between them. If entry 2 arrives later, the
//! mark goes back, and the group delivers 2, and 3 again. A mark remembers only [`MAX_GAPS`] gaps.
//! A gap that it has to forget is *lost*, and may raise an alarm.
//!
//! # Snapshots
//!
//! Each method that writes first finds its entries in a snapshot of the stream, and drops the
//! snapshot before the writes. Otherwise they would have to copy the pages that the snapshot
//! shares.

use super::{Stream, StreamEntry, StreamMut, entries_ever_added};
use crate::encoding::stream::{
    ConsumerTimes, Delivery, Gap, Generation, GroupDefinition, GroupMark, GroupProgress, Run,
    RunId, Section, StreamHead, consumer_index_key, decode, entry_name, mark_name,
};
use crate::encoding::{Bytes, StreamId};
use crate::error::{TransactionError, TxResult};
use crate::records::Element;
use crate::timeouts::CONSUMER_TIME_PRECISION_MS;
use crate::types::stream;
use std::ops::{Range, RangeInclusive};
use tombolo_core::Millis;

/// `XAUTOCLAIM` examines at most this many pending entries for each one that it may return, as in
/// Redis.
const CLAIM_ATTEMPTS_FACTOR: usize = 10;

/// The maximum number of gaps that a group remembers for each writer's entries. A gap is a range of
/// ids that the group has read past while the range had no entries. Beyond this number, the group
/// keeps the first 16 gaps and the latest 16.
const MAX_GAPS: usize = 32;

/// The maximum number of entries that are examined to tell whether a missing entry has arrived in a
/// range of ids that a group has read past (a *gap*). The search must be short, because every read
/// of the group repeats it, and many entries of other writers may lie in the range.
const MAX_GAP_SEARCH: usize = 64;

/// `XGROUP CREATE` and `XGROUP SETID` skip entries, and note the ranges in which entries are
/// missing and may still arrive. They examine only this many of the last skipped entries, so that
/// they do not take time in proportion to the stream.
const MAX_SKIPPED_SEARCH: usize = 256;

/// A consumer group; from [`Stream::group`].
#[derive(Clone, Debug)]
pub struct Group<'s> {
    stream: &'s Stream,
    name: &'s [u8],
    floor: StreamId,
    generation: Generation,
    /// The group's read position (*mark*) in each writer's entries (*run*), sorted by the id of the
    /// run.
    marks: Vec<(RunId, GroupMark)>,
    pub(super) progress: GroupProgress,
}

impl<'s> Group<'s> {
    /// Counts the skipped ranges of ids in which this group may overlook an entry that arrives
    /// late. See [`Stream::count_crowded_gaps`].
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

    /// Returns an id below every entry that is still to be delivered. An export to Redis uses it,
    /// because Redis has only one id for each group. It is lower than [`Group::last_delivered`]
    /// only after a partition.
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
        // After a partition, entries below the last delivered one may still be waiting.
        let is_ahead = self.stream.get(id).map_or(id > self.progress.delivered, |entry| {
            id > self.mark(entry.run).map_or(self.floor, |mark| mark.passed.max(self.floor))
        });
        is_ahead || self.pending_at(id).is_some()
    }

    /// Returns `entries-read` of `XINFO GROUPS`: how many of the entries ever added the group has
    /// read. `None` if that is unknown.
    pub fn entries_read(&self) -> Option<u64> {
        self.progress.read
    }

    /// Returns `lag` of `XINFO GROUPS`: the number of entries that are still to be delivered.
    /// `None` if that is unknown without counting them. After a partition it may be wrong until the
    /// group has read all entries.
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

    /// Returns the half-open range of record names for the pending entries with these ids.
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

    /// Returns the name of the record that stores the group's read position in `run`, the entries
    /// of one writer.
    pub(super) fn mark_in(&self, run: RunId) -> Bytes<'static> {
        mark_name(self.name, self.generation, &run)
    }

    pub(super) fn mark(&self, run: RunId) -> Option<&GroupMark> {
        Some(&self.marks[self.marks.binary_search_by_key(&run, |(id, _)| *id).ok()?].1)
    }

    /// Returns the id up to which the group has delivered or skipped the entries of one writer, the
    /// `run` with this `id`.
    pub(super) fn passed(&self, id: RunId, run: &Run) -> StreamId {
        let marked = self.mark(id).map_or(StreamId::MIN, |mark| mark.passed);
        marked.max(self.floor).max(run.first.previous().unwrap_or_default())
    }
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
    /// The consumer that has the entry. After a partition the group may lack that consumer.
    pub consumer: &'a [u8],
    /// The time of the last delivery, in milliseconds since the Unix epoch.
    pub delivered: u64,
    /// Number of deliveries.
    pub deliveries: u64,
}

impl<'a> PendingEntry<'a> {
    /// The count of deliveries saturates at this number.
    pub const MAX_DELIVERIES: u64 = i64::MAX as u64;

    /// Returns a pending entry that its consumer has given back with `XNACK`. Any consumer may
    /// claim it at once.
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

    pub(super) fn of(record: Element<'a>) -> PendingEntry<'a> {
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
    pub(super) fn of(record: Element<'a>) -> Consumer<'a> {
        let stored: ConsumerTimes = decode(record.value());
        let ConsumerTimes { seen, active } = stored.converted(|at| record.offset.to_cluster(at));
        Consumer { name: Section::split(record.stored_name()).1, seen, active }
    }
}

/// The figures from which `entries-read` and `lag` are estimated, by the same rules as in Redis.
pub(super) struct EntryCounts {
    pub(super) added: u64,
    len: u64,
    first: StreamId,
    last: StreamId,
    deleted: StreamId,
    /// True if several processes have added entries. Two sides of a partition may then each have
    /// counted only their own deliveries.
    has_several_writers: bool,
}

impl EntryCounts {
    pub(super) fn of(stream: &Stream, runs: &[(RunId, Run)], head: StreamHead) -> EntryCounts {
        let has_several_writers = runs.windows(2).any(|two| two[0].1.writer != two[1].1.writer);
        let ranks = stream.entry_ranks();
        let first = stream.records.nth(ranks.start).and_then(stream::parse_entry);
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

    /// Returns the number of entries that were added up to `id`, if that is known.
    fn up_to(&self, id: StreamId) -> Option<u64> {
        if self.added == 0 || id == self.last || self.len == 0 && id < self.last {
            return Some(self.added);
        }
        let is_after_gaps = id == StreamId::MIN || id >= self.deleted;
        (self.deleted < self.first && id <= self.first && is_after_gaps)
            .then(|| self.added - self.len + u64::from(id == self.first))
    }

    /// Returns true if `XDEL` may have removed an entry from `id` on.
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

    /// Returns the pending entries whose group is missing, each with that group's name. Either
    /// another side of a partition has destroyed the group, or the group's record has not arrived
    /// yet. Looks at all pending entries.
    pub fn orphans(&self) -> impl Iterator<Item = (&[u8], PendingEntry<'_>)> {
        self.with_prefix(Section::Deliveries.name(&[]))
            .map(|record| (Section::split(record.stored_name()).0, PendingEntry::of(record)))
            .filter(|(name, _)| self.group(name).is_none())
    }

    fn group_of<'s>(&'s self, record: Element<'s>) -> Group<'s> {
        let name = &record.stored_name()[1..];
        let GroupDefinition { floor, generation, progress } = decode(record.value());
        let marks = self.with_prefix(mark_name(name, generation, &[]));
        let mut marks: Vec<(RunId, GroupMark)> =
            marks.filter_map(|it| Some((*it.name().last_chunk()?, decode(it.value())))).collect();
        // If an entry has arrived late in a range that the group has read past (a gap), move the
        // read position back, so that the entry is delivered. Skip this while the table is catching
        // up. The entry may have been deleted, and the read position may have arrived before that
        // delete.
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

    /// For a group that skips the `ids` of one writer's `run`, returns the *gaps*: the ranges in
    /// which entries are missing, and may still arrive. Also returns how many gaps may have been
    /// missed or dropped because of the limits.
    pub(super) fn gaps_in(&self, run: RunId, ids: RangeInclusive<StreamId>) -> (Vec<Gap>, u64) {
        let last = *ids.end();
        let unsearched = self.range_back(ids.clone()).nth(MAX_SKIPPED_SEARCH);
        let first = unsearched.map_or(*ids.start(), |it| it.id);
        let mut passed = first.previous().unwrap_or_default();
        let mut gaps = Vec::new();
        let mut lost = u64::from(unsearched.is_some());
        for entry in self.entries_around_run(run, first..=last).filter(|entry| entry.run == run) {
            lost += note_gap(&mut gaps, passed, entry.previous);
            passed = entry.id;
        }
        lost += note_gap(&mut gaps, passed, last);
        (gaps, lost)
    }

    /// Counts those `gaps` (skipped ranges of ids) that contain more than [`MAX_GAP_SEARCH`]
    /// entries of other writers. [`Stream::is_filled`] stops after that many entries, so it may
    /// overlook an entry of `run` that arrives late in such a gap.
    pub(super) fn count_crowded_gaps(&self, run: RunId, gaps: &[Gap]) -> u64 {
        let is_crowded = |gap: &&Gap| {
            self.entries_around_run(run, gap.first..=gap.last).nth(MAX_GAP_SEARCH).is_some()
        };
        gaps.iter().filter(is_crowded).count() as u64
    }

    /// Returns true if an entry of the writer's `run` has arrived in `gap`, a range of ids that had
    /// no such entry when a group read past it.
    fn is_filled(&self, run: RunId, gap: &Gap) -> bool {
        self.entries_around_run(run, gap.first..=gap.last)
            .take(MAX_GAP_SEARCH)
            .any(|entry| entry.run == run)
    }
}

/// A consumer group that a transaction changes; from [`StreamMut::group_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a transaction.
pub struct GroupMut<'g, 't, 'a> {
    stream: &'g mut StreamMut<'t, 'a>,
    name: &'g [u8],
}

/// The result of [`GroupMut::claim_idle`], besides the entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClaimResult {
    /// The id at which the next claim continues, or [`StreamId::MIN`] if no pending entry is left.
    pub next: StreamId,
    /// The ids that are no longer pending, because the stream lacks their entries.
    pub missing: Vec<StreamId>,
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
    /// Returns a snapshot of the stream. Drop it before the next change, which otherwise has to
    /// copy the pages that the snapshot shares.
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
        Ok(self.stream.editor.get(&name)?.and_then(stream::parse_entry).map(inspect))
    }

    /// Returns the time of the transaction as a cluster time, like the times in [`PendingEntry`]
    /// and [`Consumer`].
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

    /// Passes up to `count` entries that the group has not delivered yet to `visit`. Writes
    /// nothing.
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
            // This process has all entries that it has added itself, so none can arrive late, and
            // the gaps in its own run can be forgotten. But while the table is catching up,
            // `group_of` has not checked the gaps that another leader has noted, so they must stay.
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
        // A later sync may bring so many entries of other writers into an old gap that a late entry
        // would be overlooked there. So each delivery checks the old gaps again.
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

    /// Does `XAUTOCLAIM`: gives `consumer` the pending entries from the id `from` on that were last
    /// delivered at least `idle` milliseconds ago.
    ///
    /// Stops after `count` entries, including those that the stream no longer has, or after it has
    /// looked at ten times as many. If `is_delivery`, raises each claimed entry's count of
    /// deliveries.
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
        // The new number of deliveries of each entry. `None` if the stream lacks the entry, so that
        // it must stop being pending.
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

    /// Delivers to `consumer` up to `count` entries that are [idle](PendingEntry::is_idle), the
    /// longest idle first. `visit` gets each entry with its previous delivery. Returns their
    /// number.
    ///
    /// Takes time in proportion to the number of pending entries in the group.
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

    /// Removes `id` from the pending entries, because the stream lacks that entry. Does nothing if
    /// the entry may still arrive. Returns true if it was removed.
    pub fn drop_missing(&mut self, id: StreamId) -> TxResult<bool> {
        if self.may_arrive(id) { Ok(false) } else { self.acknowledge(id) }
    }

    /// Returns true if the pending entry `id`, which the stream lacks, may still be in transit to
    /// this node.
    fn may_arrive(&mut self, id: StreamId) -> bool {
        self.stream.may_arrive(id, &Section::Deliveries.name_in(self.name, &id.to_bytes()))
    }

    /// Removes `id` from the pending entries, as `XACK` does. Returns true if it was pending.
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

    /// Removes a consumer and its pending entries. Returns the number of those entries, or `None`
    /// if there was no such consumer.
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

/// The result of reading new entries for a group: what to deliver, and the new read positions to
/// write.
struct GroupAdvance {
    /// The entries that are delivered.
    ids: Vec<StreamId>,
    /// The group's new read position for each writer whose entries it has passed, with the name of
    /// the record that stores the position.
    marks: Vec<(Bytes<'static>, GroupMark)>,
    /// The number of skipped ranges of ids in which the group may overlook an entry that arrives
    /// late.
    lost_gaps: u64,
}

/// The entries of one writer (a *run*) that a group has yet to deliver.
struct Backlog<'s, I> {
    run: RunId,
    /// The group's read position in this run before this read.
    before: StreamId,
    passed: StreamId,
    last: StreamId,
    /// True if no entry of the run is on its way to this node.
    is_complete: bool,
    /// The ranges of ids that the group has read past without finding an entry, and must check
    /// again later. `None` if no entry of the run can arrive late.
    gaps: Option<Vec<Gap>>,
    /// The number of gaps that were dropped from `gaps`, to stay within [`MAX_GAPS`].
    lost: u64,
    later: I,
    next: Option<StreamEntry<'s>>,
}

impl<'s, I: Iterator<Item = StreamEntry<'s>>> Backlog<'s, I> {
    /// Finds the run's next entry, and moves the read position `passed` up to just before it. The
    /// position never moves past an entry that may still be in transit, because that entry would
    /// never be delivered.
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

/// Adds to `gaps` the ids after `passed` and up to `last`, in which a run has no entry. Returns 1
/// if an older gap had to be dropped to stay within [`MAX_GAPS`], and otherwise 0.
fn note_gap(gaps: &mut Vec<Gap>, passed: StreamId, last: StreamId) -> u64 {
    let Some(first) = passed.next().filter(|first| *first <= last) else { return 0 };
    let is_full = gaps.len() >= MAX_GAPS;
    if is_full {
        // Drop a gap in the middle. The later gaps inherit its `back_to`. So if an entry arrives in
        // a later gap, the group goes back to before the dropped gap, and also delivers any entry
        // that has arrived there.
        let Gap { back_to, .. } = gaps.remove(MAX_GAPS / 2);
        gaps[MAX_GAPS / 2..].iter_mut().for_each(|gap| gap.back_to = back_to);
    }
    gaps.push(Gap { back_to: passed, first, last });
    is_full.into()
}
