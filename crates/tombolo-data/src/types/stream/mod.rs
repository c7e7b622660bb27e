//! Streams: entries in the order of their ids, and consumer groups that deliver each entry at least
//! once.
//!
//! In Redis, a group remembers one id: the last that it has delivered. That fails after a
//! partition. Suppose that node A adds entry 5, while node B adds entry 7 and its group reads it.
//! After the merge the group is at 7, and would never deliver 5.
//!
//! So each entry belongs to a *run*: the entries that one writer has added. A group keeps one
//! *mark* in each run. In the example the group has passed 7 in B's run, and nothing in A's run, so
//! it delivers 5 next.
//!
//! Invariant: within a run, ids ascend in the order of the writes, and only the run's writer adds
//! to it. So a mark is enough to tell which entries of a run were delivered.
//!
//! Each run has a record, which stores the run's share of the stream's counters, and a copy of the
//! *head* ([`StreamHead`]): the stream's last id, and its highest removed ids. Runs that have no
//! entries left are [compacted](StreamMut::compact_runs).
//!
//! This file reads ([`Stream`]) and changes ([`StreamMut`]) the entries. [`groups`] has the
//! consumer groups, and `encoding/stream.rs` the records.
//!
//! # Idempotent `XADD`
//!
//! This is the option `IDMP` of Redis.
//!
//! A producer that gets no reply sends its message again, which would add a second entry. So the
//! producer names each message, and the stream remembers the names for a while. For example, a
//! second `XADD s IDMP p 1 * f a` adds nothing, and returns the id of the first entry.
//!
//! The state is stored in these records of the stream:
//!
//! | name, after [`PRODUCERS`] | value |
//! |---|---|
//! | `0` | [`DedupLimits`] |
//! | `1` | the numbers of added and of repeated messages |
//! | `2`, producer, message | the id of the entry |
//! | `3`, producer, id | the name of the message |
//!
//! Each message has two records: one to find it by name, and one to forget the oldest first.

mod groups;

pub use groups::{ClaimResult, Consumer, Group, GroupMut, PendingEntry};

use super::Elements;
use super::collections::{Editor, charge_visit};
use crate::encoding::stream::{
    EntryHeader, Generation, GroupDefinition, GroupMark, GroupProgress, PRODUCERS, Run, RunId,
    Section, StreamHead, TrimBatch, decode, encode, entry_name, mark_name,
};
use crate::encoding::{Bytes, CollectionType, StreamId};
use crate::error::{TransactionError, TxResult};
use crate::meter::LOOKUP;
use crate::records::{Collection, Element};
use crate::subject::{Aspect, Subject};
use crate::transaction::{Transaction, TransactionContext};
use serde::{Deserialize, Serialize};
use std::mem;
use std::ops::{Range, RangeInclusive};
use xxhash_rust::xxh3::xxh3_64;

/// Each time a writer has added this many entries, it deletes the bookkeeping records (*runs*) of
/// other writers that have no entries left.
const RUN_COMPACTION_PERIOD: u64 = 256;

/// A stream as it was when it was read. Later writes do not change it.
///
/// A missing key is a stream without entries. Finding an id takes logarithmic time.
#[derive(Clone, Debug)]
pub struct Stream {
    records: Elements,
    /// True if earlier entries may still arrive, because the table is catching up
    /// (rule "Catching up").
    is_catching_up: bool,
}

impl From<Elements> for Stream {
    /// Wraps the records of a [`Value::Stream`](crate::Value::Stream), to display them. A reader
    /// that continues from an id must use [`Transaction::stream`] instead, which knows whether
    /// earlier entries may still arrive.
    fn from(records: Elements) -> Stream {
        debug_assert_eq!(records.of(), CollectionType::Stream);
        Stream { records, is_catching_up: false }
    }
}

impl Stream {
    /// Returns false if the key is missing. A stream stays when its last entry is removed.
    pub fn exists(&self) -> bool {
        !self.records.is_empty()
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.entry_ranks().len()
    }

    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The highest id that was added or set. New entries must have a higher one.
    pub fn last_id(&self) -> StreamId {
        self.head().last
    }

    /// Returns the highest id that `XDEL` has removed.
    pub fn max_deleted_id(&self) -> StreamId {
        self.head().deleted
    }

    /// The highest id that a trim has removed.
    pub fn max_trimmed_id(&self) -> StreamId {
        self.head().trimmed
    }

    /// Number of entries that were ever added.
    pub fn entries_added(&self) -> u64 {
        // Each writer counts its entries in a record of its own. During a sync, an entry may have
        // arrived before that record.
        entries_ever_added(self.runs().map(|(_, run)| run)).max(self.len() as u64)
    }

    /// The entry with this id.
    pub fn get(&self, id: StreamId) -> Option<StreamEntry<'_>> {
        parse_entry(self.records.get(&entry_name(id))?)
    }

    /// The entry with the lowest id.
    pub fn first(&self) -> Option<StreamEntry<'_>> {
        self.nth(0)
    }

    /// The entry with the highest id.
    pub fn last(&self) -> Option<StreamEntry<'_>> {
        parse_entry(self.records.nth(self.records.ranks().checked_sub(1)?)?)
    }

    /// The entries with these ids, from the lowest to the highest.
    pub fn range(&self, ids: RangeInclusive<StreamId>) -> impl Iterator<Item = StreamEntry<'_>> {
        let from = self.records.count_below(&entry_name(*ids.start()));
        let all = self.records.range(from..self.records.ranks()).filter_map(parse_entry);
        all.take_while(move |entry| entry.id <= *ids.end())
    }

    /// The entries with these ids, from the highest to the lowest.
    pub fn range_back(
        &self,
        ids: RangeInclusive<StreamId>,
    ) -> impl Iterator<Item = StreamEntry<'_>> {
        self.records.range_back(self.ranks_of(ids)).filter_map(parse_entry)
    }

    /// Returns the entries after `id`, for a reader such as `XREAD`. While the table is catching
    /// up, an entry may be missing that has yet to arrive. The result then stops before that point,
    /// so that the reader does not skip the missing entry.
    pub fn after(&self, mut id: StreamId) -> impl Iterator<Item = StreamEntry<'_>> {
        let later = id.next().map(|next| self.range(next..=StreamId::MAX));
        later.into_iter().flatten().take_while(move |entry| {
            entry.previous <= std::mem::replace(&mut id, entry.id) || !self.is_catching_up
        })
    }

    /// Returns the entry that has `index` entries before it.
    fn nth(&self, index: usize) -> Option<StreamEntry<'_>> {
        let Range { start, end } = self.entry_ranks();
        parse_entry(self.records.nth(Some(start + index).filter(|rank| *rank < end)?)?)
    }

    fn entry_ranks(&self) -> Range<usize> {
        self.records.count_below(&[Section::Entries as u8])..self.records.ranks()
    }

    /// Returns the ranks of the entries with these ids.
    fn ranks_of(&self, ids: RangeInclusive<StreamId>) -> Range<usize> {
        let rank = |id| self.records.count_below(&entry_name(id));
        let from = rank(*ids.start());
        from..ids.end().next().map_or(self.records.ranks(), rank).max(from)
    }

    /// Returns the records whose names begin with `prefix`.
    fn with_prefix(&self, prefix: impl Into<Bytes<'static>>) -> impl Iterator<Item = Element<'_>> {
        let prefix = prefix.into();
        let all = self.records.range(self.records.count_below(&prefix)..self.records.ranks());
        all.take_while(move |record| record.name().starts_with(&prefix))
    }

    /// Returns the *runs*, sorted by their ids. A run is the record in which one writer notes the
    /// ids and the count of the entries that it has added.
    fn runs(&self) -> impl Iterator<Item = (RunId, Run)> {
        let all = self.records.range(0..self.records.ranks());
        let runs = all.take_while(|record| Section::Runs.has(record.name()));
        runs.filter_map(|record| parse_run(&record))
    }

    /// Returns the runs (one writer's entries each), corrected so that every stored entry lies
    /// within its run's range of ids. After an interrupted sync, a run's record may be missing or
    /// outdated. Its `last` is then raised to the id of the run's last stored entry.
    fn covering_runs(&self) -> Vec<(RunId, Run)> {
        self.cover(self.runs().collect())
    }

    /// Does [`Stream::covering_runs`] for a caller that has the records of the runs, sorted by id.
    fn cover(&self, mut runs: Vec<(RunId, Run)>) -> Vec<(RunId, Run)> {
        for (id, extent) in self.records.extents().iter() {
            let at = runs.binary_search_by_key(&id, |(id, _)| *id).unwrap_or_else(|at| {
                runs.insert(at, (id, Run::default()));
                at
            });
            let run = &mut runs[at].1;
            if run.last < *extent.end() {
                let last = self.range_back(extent).find(|entry| entry.run == id);
                run.last = last.map_or(run.last, |entry| entry.id.max(run.last));
            }
        }
        runs
    }

    /// Returns the entries with these `ids`, narrowed to the range in which `run` has entries. The
    /// result may include entries of other runs.
    fn entries_around_run(
        &self,
        run: RunId,
        ids: RangeInclusive<StreamId>,
    ) -> impl Iterator<Item = StreamEntry<'_>> {
        let extent = self.records.extents().of(run);
        let shared = extent.map(|it| *it.start().max(ids.start())..=*it.end().min(ids.end()));
        shared.into_iter().flat_map(|ids| self.range(ids))
    }

    fn head(&self) -> StreamHead {
        merged_head(self.runs().map(|(_, run)| run), self.last().map(|entry| entry.id))
    }
}

/// An entry of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamEntry<'a> {
    /// The id of the entry.
    pub id: StreamId,
    run: RunId,
    /// The last id that the writer knew when it added the entry.
    previous: StreamId,
    /// The first id of the entries that an approximate trim removes together with this one.
    batch: StreamId,
    fields: &'a [u8],
}

/// The names and the values of an entry's fields, alternating.
#[derive(Clone, Debug)]
pub struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        let (item, rest) = postcard::take_from_bytes(self.0).ok()?;
        self.0 = rest;
        Some(item)
    }
}

impl<'a> StreamEntry<'a> {
    /// Decodes the value of a record. `None` if the record is no entry of a stream.
    pub fn of(subject: Subject<'_>, value: &'a [u8]) -> Option<StreamEntry<'a>> {
        let Aspect::Element(CollectionType::Stream, name) = subject.aspect else { return None };
        StreamEntry::parse(name, value)
    }

    #[inline]
    fn parse(name: &[u8], mut value: &'a [u8]) -> Option<StreamEntry<'a>> {
        let id = Section::Entries.has(name).then(|| StreamId::ending(name))?;
        let EntryHeader { run, previous, batch } = EntryHeader::take(&mut value)?;
        Some(StreamEntry {
            id,
            run,
            previous: id.back_to(previous),
            batch: id.back_to(batch),
            fields: value,
        })
    }

    /// The fields of the entry.
    pub fn fields(self) -> Fields<'a> {
        Fields(self.fields)
    }
}

impl<'a> Transaction<'a> {
    /// Returns the stream under `key`.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type.
    pub fn stream(&mut self, key: &[u8]) -> Result<Stream, TransactionError> {
        let records = self.elements(key, CollectionType::Stream)?;
        // Check after the read, because the table may begin to catch up during it.
        Ok(Stream { records, is_catching_up: self.records.is_catching_up() })
    }

    /// Opens the stream under `key` for changes. A missing key is a stream without entries.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type.
    pub fn stream_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<StreamMut<'t, 'a>> {
        // The entries of a proposal count as added by the leader that commits it, and go into that
        // leader's run. So only that leader may commit the proposal. If they went into a run of the
        // proposing node, two leaders could extend that run concurrently.
        if let Some(reads) = self.reads.as_mut().filter(|_| self.start.is_proposal) {
            reads.note_leader(self.start.leader);
        }
        let editor = Editor::open(self, key, CollectionType::Stream)?;
        let (runs, head, buffer) = Default::default();
        let mut stream =
            StreamMut { editor, runs, head, len: Some(0), is_catching_up: false, buffer };
        stream.read_summary()?;
        // Check after the read, because the table may begin to catch up during it.
        stream.is_catching_up = stream.editor.transaction.records.is_catching_up();
        Ok(stream)
    }
}

/// The id of a new entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NewId {
    /// An id from the clock, as with `XADD key *`.
    Generated,
    /// The next id with this `ms`, as with `XADD key ms-*`.
    At(u64),
    /// This id.
    Exact(StreamId),
}

/// The entries that a trim leaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Keep {
    /// This many of the last entries.
    Last(usize),
    /// The entries from this id on.
    From(StreamId),
}

/// A stream that a transaction changes; from [`Transaction::stream_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
/// Only the leader may commit these changes.
pub struct StreamMut<'t, 'a> {
    editor: Editor<'t, 'a>,
    /// The *runs*, sorted by id. A run is the record in which one writer notes the ids and the
    /// count of the entries that it has added.
    runs: Vec<(RunId, Run)>,
    head: StreamHead,
    /// The number of entries. `None` if there are some, and they have not been counted.
    len: Option<usize>,
    is_catching_up: bool,
    /// The buffer in which the values of records are encoded.
    buffer: Vec<u8>,
}

/// What a removal does with an entry that a group has yet to deliver, or has pending. These are the
/// options `KEEPREF`, `DELREF` and `ACKED` of Redis.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum References {
    /// The entry is removed, and stays pending.
    #[default]
    Keep,
    /// The entry is removed, and is no longer pending in any group.
    Delete,
    /// The entry is not removed.
    Respect,
}

impl StreamMut<'_, '_> {
    /// Fills in `runs` and `head`: each writer's bookkeeping record, and the stream's last id and
    /// highest removed ids. Takes no snapshot of the stream.
    fn read_summary(&mut self) -> TxResult {
        let (Some(records), meter) = self.editor.current()? else { return Ok(()) };
        let count = records.count();
        for rank in 0..count {
            let record = charge_visit(records.nth(rank), meter)?;
            let Some(record) = record.filter(|it| Section::Runs.has(it.name())) else { break };
            self.runs.extend(parse_run(&record));
        }
        let last = charge_visit(count.checked_sub(1).and_then(|rank| records.nth(rank)), meter)?;
        let last = last.as_ref().map(Element::name).filter(|name| Section::Entries.has(name));
        let last = last.map(StreamId::ending);
        self.len = last.is_none().then_some(0);
        self.head = merged_head(self.runs.iter().map(|(_, run)| *run), last);
        self.editor.transaction.charge(LOOKUP, 0)
    }

    /// Returns the number of entries. Counting them takes a search, which `XADD` does not need.
    fn len(&mut self) -> TxResult<usize> {
        if let Some(len) = self.len {
            return Ok(len);
        }
        let count = |it: &dyn Collection| it.count() - it.count_below(&[Section::Entries as u8]);
        let len = self.editor.current()?.0.map_or(0, count);
        Ok(*self.len.insert(len))
    }

    fn has_entries(&self) -> bool {
        self.len != Some(0)
    }

    /// Returns a snapshot of the stream. Drop it before the next change, which otherwise has to
    /// copy the pages that the snapshot shares.
    pub fn stream(&mut self) -> TxResult<Stream> {
        Ok(Stream { records: self.editor.elements()?, is_catching_up: self.is_catching_up })
    }

    /// Returns false if the key is missing.
    pub fn exists(&self) -> bool {
        !self.runs.is_empty() || self.editor.had_elements()
    }

    /// Creates an empty stream if the key is missing.
    pub fn create(&mut self) -> TxResult {
        if self.runs.is_empty() { self.change_own_run(|_| ()).map(drop) } else { Ok(()) }
    }

    /// Adds an entry with these names and values, alternating. Returns its id.
    /// [`TransactionError::IdTooLow`] if the id would not be above the stream's last one.
    pub fn add<'f>(
        &mut self,
        id: NewId,
        fields: impl Iterator<Item = &'f [u8]> + Clone,
    ) -> TxResult<StreamId> {
        self.add_entry(id, fields, true)
    }

    /// Like [`StreamMut::add`], but for loading many entries. It does not rewrite the record that
    /// counts this writer's entries each time. So the caller must end with
    /// [`StreamMut::set_last_id`], which writes that record.
    pub fn append<'f>(
        &mut self,
        id: StreamId,
        fields: impl Iterator<Item = &'f [u8]> + Clone,
    ) -> TxResult {
        self.add_entry(NewId::Exact(id), fields, false).map(drop)
    }

    #[inline(always)]
    fn add_entry<'f>(
        &mut self,
        id: NewId,
        fields: impl Iterator<Item = &'f [u8]> + Clone,
        writes_run: bool,
    ) -> TxResult<StreamId> {
        let previous = self.head.last;
        let id = self.new_id(id).filter(|id| *id > previous).ok_or(TransactionError::IdTooLow)?;
        let at = self.own_run();
        let batch = self.open_batch().with(id, fields.clone());
        let link = EntryHeader {
            run: self.runs[at].0,
            previous: id.back_to(previous),
            batch: id.back_to(batch.first),
        };
        let items = fields.clone().count();
        if items == 0 || !items.is_multiple_of(2) {
            return Err(TransactionError::NoFields);
        }
        let mut value = self.take_buffer();
        link.append_to(&mut value, fields);
        // Write the entry before the record of its run, so that the run has the later timestamp. A
        // TTL expires the records written before its deadline, so it can never remove the run and
        // leave the entry.
        self.editor.put(&entry_name(id), &value, None)?;
        self.buffer = value;
        self.len = self.len.map(|len| len + 1);
        self.head.last = id;
        let run = &mut self.runs[at].1;
        run.first = if run.first == StreamId::MIN { id } else { run.first };
        run.last = id;
        run.batch = batch;
        run.added = run.added.wrapping_add(1);
        let is_first = run.first == id;
        let is_compaction_due =
            (is_first || run.added.is_multiple_of(RUN_COMPACTION_PERIOD)) && self.runs.len() > 1;
        if writes_run || is_first || is_compaction_due {
            self.change_own_run(|_| ())?;
        }
        // While the table is catching up, a group may only seem to be ahead, because entries are
        // missing.
        if is_first && self.head.lowerings > 0 && !self.is_catching_up {
            self.hide_from_groups_ahead(id)?;
        }
        if is_compaction_due {
            self.compact_runs()?;
        }
        Ok(id)
    }

    /// Returns the [`TrimBatch`] that the next entry may join.
    fn open_batch(&self) -> TrimBatch {
        let latest = self.runs.iter().map(|(_, run)| run).max_by_key(|run| run.last);
        // Two sides of a partition must not add to the same batch. The merged batch could be larger
        // than the `LIMIT` of an approximate trim, which removes only entire batches.
        let is_open =
            |run: &&Run| self.has_entries() && (self.has_written(run) || self.is_only_writer());
        latest.filter(is_open).map(|run| run.batch).unwrap_or_default()
    }

    /// Makes the groups that have already read beyond `first` skip this writer's new entries, up to
    /// their last delivered id. `first` is the id of the first of these entries.
    ///
    /// That happens after `XSETID` has lowered the last id. Redis would not deliver such entries.
    /// Here a group has a separate read position for each writer's run, and would otherwise deliver
    /// the new run from its beginning.
    fn hide_from_groups_ahead(&mut self, first: StreamId) -> TxResult {
        let stream = self.stream()?;
        let at = self.own_run();
        for group in stream.groups().filter(|group| group.last_delivered() >= first) {
            let mark = GroupMark::at(group.last_delivered(), group.progress);
            self.put(&group.mark_in(self.runs[at].0), &mark)?;
        }
        Ok(())
    }

    fn new_id(&self, id: NewId) -> Option<StreamId> {
        let now = self.editor.transaction.cluster_millis();
        let has_forgotten = self.editor.transaction.start.has_forgotten;
        let may_be_partitioned = !self.is_only_writer() || has_forgotten;
        let tag = may_be_partitioned.then(|| xxh3_64(&self.writer()) as u32 | 1 << 31);
        let last = self.head.last;
        let at = |ms: u64| {
            let least = if ms == last.ms { last.seq.checked_add(1)? } else { 0 };
            Some(StreamId { ms, seq: free_seq(least, tag)? })
        };
        match id {
            NewId::Generated => at(now.0.max(last.ms)).or_else(|| at(last.ms.checked_add(1)?)),
            NewId::At(ms) => at(ms),
            NewId::Exact(id) => Some(id),
        }
    }

    /// Returns true if, as far as this node knows, no other node has entries that this node lacks,
    /// or is adding any.
    fn is_only_writer(&self) -> bool {
        let TransactionContext { rules, leads_all, is_proposal, .. } =
            self.editor.transaction.start;
        // A proposal may be committed much later, when a partition has begun.
        let may_wait = is_proposal && !rules.is_strict;
        leads_all && !self.is_catching_up && !may_wait
    }

    /// Returns true if the entry `id`, which the stream lacks, may be on its way here. `delivery`
    /// names the record that makes it pending.
    fn may_arrive(&mut self, id: StreamId, delivery: &[u8]) -> bool {
        // Find out whether this node has had the entry, which was then deleted. The id ranges of
        // writers in different sites overlap. So it takes the hash of the writer in the id (its
        // tag, see `free_seq`) to tell whose entry it is.
        let has_had = |(_, run): &(RunId, Run)| {
            (run.first..=run.last).contains(&id)
                && [run.first, run.last]
                    .into_iter()
                    .filter_map(tag_of)
                    .any(|it| Some(it) == tag_of(id))
        };
        // Site A may add an entry, and site B deliver it. B's pending entry may then reach this
        // node before A's entry does (rule "Sites").
        let is_unknown = self.has_sites() && !self.runs.iter().any(has_had);
        self.is_catching_up || is_unknown && !self.editor.is_written_here(delivery)
    }

    /// Returns true if writes of the leaders of other sites may still arrive, in any order. That
    /// does not end when the table is altered to another consistency mode: a site that is cut off
    /// may still have writes from before the alteration.
    fn has_sites(&self) -> bool {
        self.editor.transaction.start.has_been_zonal && !self.is_only_writer()
    }

    /// Removes an entry. Returns true if it was there.
    pub fn remove(&mut self, id: StreamId) -> TxResult<bool> {
        let len = self.len()?;
        if !self.editor.remove(&entry_name(id))? {
            return Ok(false);
        }
        self.len = Some(len - 1);
        if id > self.head.deleted {
            self.head.deleted = id;
            self.change_own_run(|_| ())?;
        }
        Ok(true)
    }

    /// Removes the oldest entries, as `XTRIM` does, with one write for each. Returns their number.
    ///
    /// With an `approximate_limit` (`~`), at most that many entries go, and only in entire batches
    /// of 100 entries or 4 KiB, as in Redis.
    pub fn trim(&mut self, keep: Keep, approximate_limit: Option<usize>) -> TxResult<usize> {
        let len = self.len()?;
        let excess = match keep {
            Keep::Last(count) => len.saturating_sub(count),
            Keep::From(id) => len - self.stream()?.ranks_of(id..=StreamId::MAX).len(),
        };
        if excess == 0 {
            return Ok(0);
        }
        let stream = self.stream()?;
        let count = approximate_limit
            .map_or(excess, |limit| self.start_of_batch(&stream, len, excess.min(limit)));
        let first = stream.records.range(stream.entry_ranks()).take(count);
        let ids: Vec<_> = first.map(|entry| StreamId::ending(entry.name())).collect();
        drop(stream);
        self.remove_trimmed(ids.into_iter())
    }

    /// Removes the entries of a trim, which the caller has just read from the stream. Returns their
    /// number.
    fn remove_trimmed(&mut self, ids: impl Iterator<Item = StreamId>) -> TxResult<usize> {
        let len = self.len()?;
        let mut count = 0;
        for id in ids {
            self.editor.remove_known(&entry_name(id))?;
            self.head.trimmed = self.head.trimmed.max(id);
            count += 1;
        }
        if count > 0 {
            self.len = Some(len - count);
            self.change_own_run(|_| ())?;
        }
        Ok(count)
    }

    /// Rounds `index` down to the first entry of its [`TrimBatch`]: the entries that an approximate
    /// trim removes together. `stream` has `len` entries.
    fn start_of_batch(&self, stream: &Stream, len: usize, index: usize) -> usize {
        let Some(entry) = stream.nth(index) else { return index };
        if self.runs.len() == 1 {
            return len - stream.ranks_of(entry.batch..=StreamId::MAX).len();
        }
        // After a partition, any number of the other side's entries may lie within the batch.
        let before = stream.range_back(StreamId::MIN..=entry.id).skip(1);
        index - before.take_while(|other| other.batch == entry.batch).count()
    }

    /// Sets what [`Stream::last_id`] returns, and optionally [`Stream::entries_added`] and
    /// [`Stream::max_deleted_id`]. Makes the key exist. [`TransactionError::IdTooLow`] if an entry
    /// has a higher id.
    pub fn set_last_id(
        &mut self,
        last: StreamId,
        entries_added: Option<u64>,
        max_deleted: Option<StreamId>,
    ) -> TxResult {
        // No entry has an id above the stream's last id. So the entries need checking only if the
        // last id is lowered.
        if last < self.head.last && self.stream()?.last().is_some_and(|entry| entry.id > last) {
            return Err(TransactionError::IdTooLow);
        }
        let deleted = max_deleted.unwrap_or(self.head.deleted);
        let is_lowered = last < self.head.last || deleted < self.head.deleted;
        let lowerings = self.head.lowerings.saturating_add(is_lowered.into());
        self.head = StreamHead { lowerings, last, deleted, trimmed: self.head.trimmed.min(last) };
        if is_lowered {
            self.compact_runs()?;
        }
        let before = entries_ever_added(self.runs.iter().map(|(_, run)| *run));
        let more = entries_added.unwrap_or(before).wrapping_sub(before);
        let set = |run: &mut Run| {
            run.added = run.added.wrapping_add(more);
            run.is_set = true;
        };
        self.change_own_run(set).map(drop)
    }

    /// Creates a group that delivers the entries after the id `after`, and makes the key exist.
    /// Returns false, and does nothing, if there is such a group.
    pub fn create_group(
        &mut self,
        name: &[u8],
        after: StreamId,
        entries_read: Option<u64>,
    ) -> TxResult<bool> {
        if self.has_group(name)? {
            return Ok(false);
        }
        self.create()?;
        // An earlier group of this name may have left records, if another side of a partition used
        // that group while it was destroyed here. Remove those records, unless they may belong to a
        // live group whose definition is still in transit. That group would not deliver its pending
        // entries again, so removing them would lose them.
        if !self.is_catching_up && !self.has_sites() {
            self.remove_records_of(name)?;
        }
        self.write_group(name, GroupProgress { delivered: after, read: entries_read })?;
        Ok(true)
    }

    /// Removes a group with its consumers and pending entries. Returns true if it was there.
    pub fn destroy_group(&mut self, name: &[u8]) -> TxResult<bool> {
        if !self.has_group(name)? {
            return Ok(false);
        }
        self.create()?;
        self.remove_records_of(name)?;
        self.editor.remove(&Section::Groups.name(name))
    }

    fn has_group(&mut self, name: &[u8]) -> TxResult<bool> {
        Ok(self.editor.get(&Section::Groups.name(name))?.is_some())
    }

    fn remove_records_of(&mut self, group: &[u8]) -> TxResult {
        let stream = self.stream()?;
        let sections = [Section::Marks, Section::Consumers, Section::Deliveries].into_iter();
        let mut records =
            sections.flat_map(|section| stream.with_prefix(section.name_in(group, &[])));
        records.try_for_each(|record| self.editor.remove_known(record.name()))
    }

    /// Writes the definition of a group, and its read position in each writer's entries, for
    /// `XGROUP CREATE` and `XGROUP SETID`. The group skips the entries up to `progress` that this
    /// node has, but none that arrive later from another side of a partition.
    fn write_group(&mut self, group: &[u8], progress: GroupProgress) -> TxResult {
        let stream = self.stream()?;
        for mark in stream.with_prefix(Section::Marks.name_in(group, &[])) {
            self.editor.remove_known(mark.name())?;
        }
        let after = progress.delivered;
        // A group skips all entries up to its `floor`, even those that this node has not seen. So
        // use a floor only for an id beyond the stream's end, which the read positions in the
        // existing runs cannot express.
        let floor = if after > self.head.last { after } else { StreamId::MIN };
        // A group uses only the read positions (marks) that have its generation, which is normally
        // random. But two sides of a partition may each create an empty stream with the same group.
        // They should share their marks, and not repeat each other's deliveries. So for an empty
        // stream the generation is derived from the floor. A mark also skips the entries below its
        // group's floor, and so is valid only with that floor.
        let generation = match !self.has_entries() && !self.is_catching_up {
            true if floor == StreamId::MIN => Generation::default(),
            true => xxh3_64(&floor.to_bytes()).to_be_bytes(),
            false => self.editor.transaction.new_name(),
        };
        self.put(&Section::Groups.name(group), &GroupDefinition { floor, generation, progress })?;
        for (id, run) in stream.covering_runs() {
            let mut mark = GroupMark::at(after.min(run.last), progress);
            if mark.passed > StreamId::MIN && run.first <= after {
                if !self.has_written(&run) {
                    let (gaps, lost) = stream.gaps_in(id, run.first..=mark.passed);
                    self.editor
                        .transaction
                        .note_lost_gaps(lost + stream.count_crowded_gaps(id, &gaps));
                    mark.gaps = gaps;
                }
                self.put(&mark_name(group, generation, &id), &mark)?;
            }
        }
        Ok(())
    }

    fn put(&mut self, name: &[u8], value: &impl Serialize) -> TxResult {
        self.buffer = encode(value, self.take_buffer());
        self.editor.put(name, &self.buffer, None)
    }

    /// Takes the buffer out, empty and with enough capacity for most records.
    fn take_buffer(&mut self) -> Vec<u8> {
        self.buffer.clear();
        self.buffer.reserve(128);
        mem::take(&mut self.buffer)
    }

    fn writer(&self) -> [u8; 8] {
        self.editor.transaction.start.committer().0.to_be_bytes()
    }

    /// Returns true if this writer has added the entries of `run`. None of them can then arrive
    /// late.
    fn has_written(&self, run: &Run) -> bool {
        run.writer == self.writer()
    }

    /// Returns the index in `runs` of the run to which this process adds its entries. If there is
    /// no such run, inserts a new one into `runs`, without writing its record.
    fn own_run(&mut self) -> usize {
        let StreamHead { lowerings, last, .. } = self.head;
        let is_own = |run: &Run| {
            self.has_written(run) && run.head.lowerings == lowerings && run.last <= last
        };
        self.runs.iter().position(|(_, run)| is_own(run)).unwrap_or_else(|| {
            // Always use a new run id. If an earlier stream under this key was deleted, the read
            // positions of its groups may survive a merge, and must not apply to the new run.
            let id = self.editor.transaction.new_name();
            let run = Run { writer: self.writer(), head: self.head, ..Run::default() };
            let at = self.runs.partition_point(|(other, _)| *other < id);
            self.runs.insert(at, (id, run));
            at
        })
    }

    /// Applies `change` to this process's run, the record that counts its entries, and writes the
    /// record. The record also gets the stream's current last id and highest removed ids (`head`).
    fn change_own_run(&mut self, change: impl FnOnce(&mut Run)) -> TxResult<Run> {
        let at = self.own_run();
        let (id, run) = &mut self.runs[at];
        run.head = self.head;
        run.is_set = false;
        change(run);
        let name = Section::Runs.name(id);
        let run = *run;
        self.buffer = self.take_buffer();
        run.append_to(&mut self.buffer);
        self.editor.put(&name, &self.buffer, None).map(|()| run)
    }

    /// Deletes the records of other runs (one writer's entries each) that have no entries left, and
    /// the groups' read positions in those runs. Their shares of `entries-added` move to this
    /// writer's run.
    fn compact_runs(&mut self) -> TxResult {
        // Another writer may still be adding to its run on another side of a partition. After the
        // merge, its share of `entries-added` would count twice: in its own run, and in ours.
        if !self.is_only_writer() {
            return Ok(());
        }
        let stream = self.stream()?;
        let at = self.own_run();
        let own = self.runs[at].0;
        let extents = stream.records.extents();
        let is_spent = |id: &RunId| *id != own && extents.of(*id).is_none();
        let spent: Vec<_> = self.runs.extract_if(.., |(id, _)| is_spent(id)).collect();
        if spent.is_empty() {
            return Ok(());
        }
        for (id, _) in &spent {
            self.editor.remove_known(&Section::Runs.name(id))?;
        }
        let more = spent.iter().map(|(_, run)| run.added).fold(0, u64::wrapping_add);
        let run = self.change_own_run(|run| run.added = run.added.wrapping_add(more))?;
        for group in stream.groups() {
            for mark in stream.with_prefix(Section::Marks.name_in(group.name(), &[])) {
                if mark.name().last_chunk().is_none_or(is_spent) {
                    self.editor.remove_known(mark.name())?;
                }
            }
            let mark = GroupMark::at(group.passed(own, &run), group.progress);
            self.put(&group.mark_in(own), &mark)?;
        }
        Ok(())
    }

    /// Removes entries, as `XDELEX` does. Returns one result for each id: `Some(true)` if the entry
    /// was removed, `Some(false)` if it was missing, and `None` if it stays because a group needs
    /// it.
    pub fn remove_each(
        &mut self,
        ids: &[StreamId],
        references: References,
    ) -> TxResult<Vec<Option<bool>>> {
        let stream = self.stream()?;
        let groups: Vec<_> = stream.groups().filter(|_| references != References::Keep).collect();
        let plan = |id: &StreamId| {
            let stays = references == References::Respect && groups.iter().any(|it| it.needs(*id));
            let pending_groups = groups.iter().filter(|group| group.pending_at(*id).is_some());
            (!stays).then(|| pending_groups.map(copy_name).collect::<Vec<_>>())
        };
        let plans: Vec<_> = ids.iter().map(plan).collect();
        drop(stream);
        let remove = |(id, pending_groups): (&StreamId, Option<Vec<Bytes<'_>>>)| {
            let Some(pending_groups) = pending_groups else { return Ok(None) };
            for group in &pending_groups {
                self.group_mut(group)?.acknowledge(*id)?;
            }
            self.remove(*id).map(Some)
        };
        ids.iter().zip(plans).map(remove).collect()
    }

    /// Does [`StreamMut::trim`] with a choice of [`References`]. Except with [`References::Keep`],
    /// batches are ignored, and entries that must stay are skipped.
    pub fn trim_with_references(
        &mut self,
        keep: Keep,
        limit: Option<usize>,
        references: References,
    ) -> TxResult<usize> {
        if references == References::Keep {
            return self.trim(keep, limit);
        }
        let stream = self.stream()?;
        let gone = removable(&stream, keep, limit.unwrap_or(usize::MAX), references);
        let mut deliveries = Vec::new();
        for group in stream.groups().filter(|_| references == References::Delete) {
            let pending = gone.iter().copied().filter(|id| group.pending_at(*id).is_some());
            deliveries.push((copy_name(&group), pending.collect::<Vec<_>>()));
        }
        drop(stream);
        for (group, ids) in deliveries {
            for id in ids {
                self.group_mut(&group)?.acknowledge(id)?;
            }
        }
        self.remove_trimmed(gone.into_iter())
    }
}

fn parse_entry(record: Element<'_>) -> Option<StreamEntry<'_>> {
    StreamEntry::parse(record.name(), record.stored_value())
}

/// Decodes the record of a run, in which one writer counts its entries.
fn parse_run(record: &Element<'_>) -> Option<(RunId, Run)> {
    Some((*record.name().last_chunk()?, Run::parse(record.value())))
}

/// Returns a stream's last id and highest removed ids, from the copies that its writers keep in
/// `runs`. `last` is the id of the last stored entry.
fn merged_head(runs: impl Iterator<Item = Run>, last: Option<StreamId>) -> StreamHead {
    let head = runs.map(|run| run.head).fold(StreamHead::default(), StreamHead::merge);
    // The last entry may be above the last id in the runs. It may have arrived before its writer's
    // record, or another side of a partition may have lowered the last id.
    StreamHead { last: last.map_or(head.last, |last| last.max(head.last)), ..head }
}

/// Returns the number of entries that were ever added to a stream with these runs.
fn entries_ever_added(runs: impl Iterator<Item = Run>) -> u64 {
    // If two sides of a partition have both lowered the count, the sum may be negative.
    runs.map(|run| run.added).fold(0, u64::wrapping_add).cast_signed().max(0).cast_unsigned()
}

/// Returns the lowest `seq` from `least` on whose low 32 bits are `tag`. Without a tag, returns
/// `least`.
///
/// This keeps two leaders from generating the same stream id during a partition. A leader that may
/// not be the only one has a *tag*: a hash of its process id. Its stream ids then differ from those
/// of other tagged leaders, and are far from the consecutive ids of a leader that has not noticed
/// the partition. The first two million ids of a millisecond stay below 2^53, so that JavaScript
/// can parse them.
fn free_seq(least: u64, tag: Option<u32>) -> Option<u64> {
    let Some(tag) = tag else { return Some(least) };
    least.checked_add(u64::from(tag.wrapping_sub(least as u32)))
}

/// Returns the *tag* in a stream id, if it has one: the hash of the writer that [`free_seq`] puts
/// into the low 32 bits. Every tag has its highest bit set.
fn tag_of(id: StreamId) -> Option<u32> {
    Some(id.seq as u32).filter(|low| low >> 31 == 1)
}

fn copy_name(group: &Group<'_>) -> Bytes<'static> {
    Bytes::copied(group.name())
}

/// Returns the ids of the entries that a trim removes, at most `limit`.
fn removable(stream: &Stream, keep: Keep, limit: usize, references: References) -> Vec<StreamId> {
    let groups: Vec<_> = stream.groups().filter(|_| references == References::Respect).collect();
    let (below, excess) = match keep {
        Keep::Last(count) => (StreamId::MAX, stream.len().saturating_sub(count)),
        Keep::From(id) => (id.previous().unwrap_or_default(), usize::MAX),
    };
    // Stop at the last delivered id of the slowest group. Otherwise each trim would walk that
    // group's entire backlog.
    let last = groups.iter().map(|group| group.last_delivered()).fold(below, StreamId::min);
    let ids = stream.range(StreamId::MIN..=last).map(|entry| entry.id);
    ids.filter(|id| !groups.iter().any(|group| group.needs(*id))).take(excess.min(limit)).collect()
}

const SETTINGS: u8 = 0;
const COUNTS: u8 = 1;
const BY_NAME: u8 = 2;
const BY_ID: u8 = 3;

/// Each new message checks this many randomly chosen earlier messages, and forgets those that have
/// expired. So the messages of producers that have stopped sending are forgotten too.
const EXPIRY_SAMPLES: usize = 3;

/// The identity of a message for idempotent `XADD`: the two arguments of the option `IDMP`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Message<'a> {
    /// The name of the producer.
    pub producer: &'a [u8],
    /// The name of the message among those of the producer.
    pub name: &'a [u8],
}

/// How long and how many messages a stream remembers, to recognize a repeated `XADD … IDMP`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DedupLimits {
    /// How long a message is remembered, in seconds from the time in its entry's id. The default is
    /// 100.
    pub seconds: u64,
    /// How many of each producer's latest messages are remembered. The default is 100.
    pub messages: u64,
}

impl Default for DedupLimits {
    fn default() -> DedupLimits {
        DedupLimits { seconds: 100, messages: 100 }
    }
}

impl DedupLimits {
    fn covers(self, id: StreamId, now: u64) -> bool {
        now < id.ms.saturating_add(self.seconds.saturating_mul(1000))
    }
}

/// The entire state of idempotent `XADD` in one stream, for copying or importing the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Producers<'a> {
    /// See [`Stream::dedup_limits`].
    pub dedup_limits: DedupLimits,
    /// See [`Stream::messages`].
    pub messages: &'a [(Message<'a>, StreamId)],
    /// See [`Stream::message_counts`].
    pub counts: [u64; 2],
}

fn name_prefix(kind: u8) -> Vec<u8> {
    [&PRODUCERS[..], &[kind]].concat()
}

fn name_in(kind: u8, producer: &[u8], rest: &[u8]) -> Vec<u8> {
    [&name_prefix(kind)[..], &(producer.len() as u32).to_be_bytes(), producer, rest].concat()
}

/// Returns the producer in the name of a `BY_ID` record.
fn producer_of(name: &[u8]) -> &[u8] {
    name.get(PRODUCERS.len() + 5..name.len().saturating_sub(16)).unwrap_or_default()
}

/// Idempotent `XADD`.
impl Stream {
    /// Returns the names of a message's records, given its `BY_ID` record.
    fn records_of_message(&self, record: &Element<'_>) -> impl Iterator<Item = Vec<u8>> + use<> {
        let message = Message { producer: producer_of(record.name()), name: record.value() };
        // The producer may have reused the message's name. The `BY_NAME` record then belongs to the
        // newer message, and must stay.
        let is_latest = self.entry_of(message) == Some(StreamId::ending(record.name()));
        let by_name = is_latest.then(|| name_in(BY_NAME, message.producer, message.name));
        by_name.into_iter().chain([record.name().to_vec()])
    }

    /// The limits within which the stream remembers messages.
    pub fn dedup_limits(&self) -> DedupLimits {
        self.records.get(&name_prefix(SETTINGS)).map(|it| decode(it.value())).unwrap_or_default()
    }

    /// Returns the numbers of named messages that were added, and that were repeated. After a
    /// partition they are the counts of only one side.
    pub fn message_counts(&self) -> [u64; 2] {
        self.records.get(&name_prefix(COUNTS)).map(|it| decode(it.value())).unwrap_or_default()
    }

    /// Numbers of the producers and of the messages that are remembered at the time `now`, in
    /// milliseconds since the Unix epoch. Looks at each message.
    pub fn remembered(&self, now: u64) -> [usize; 2] {
        let dedup_limits = self.dedup_limits();
        let all = self.with_prefix(name_prefix(BY_ID));
        let mut last = None;
        let mut counts = [0, 0];
        for record in all.filter(|it| dedup_limits.covers(StreamId::ending(it.name()), now)) {
            let producer = producer_of(record.stored_name());
            counts[0] += usize::from(last.replace(producer) != Some(producer));
            counts[1] += 1;
        }
        counts
    }

    /// The messages that were not forgotten yet, with the ids of their entries. They are in the
    /// order of their producers, and then of those ids.
    pub fn messages(&self) -> impl Iterator<Item = (Message<'_>, StreamId)> {
        let all = self.with_prefix(name_prefix(BY_ID)).map(|record| {
            let producer = producer_of(record.stored_name());
            (Message { producer, name: record.stored_value() }, StreamId::ending(record.name()))
        });
        all.filter(|(message, id)| self.entry_of(*message) == Some(*id))
    }

    fn entry_of(&self, message: Message<'_>) -> Option<StreamId> {
        let record = self.records.get(&name_in(BY_NAME, message.producer, message.name))?;
        Some(decode(record.value()))
    }
}

/// Idempotent `XADD`.
impl StreamMut<'_, '_> {
    /// Calls `add` to add the entry of a message, unless the stream remembers the message. Returns
    /// the id of the entry, and true if it is new.
    pub fn add_once<E: From<TransactionError>>(
        &mut self,
        message: Message<'_>,
        add: impl FnOnce(&mut Self) -> Result<StreamId, E>,
    ) -> Result<(StreamId, bool), E> {
        let stream = self.stream()?;
        let dedup_limits = stream.dedup_limits();
        let now = self.editor.transaction.cluster_millis().0;
        if let Some(id) = stream.entry_of(message).filter(|id| dedup_limits.covers(*id, now)) {
            let [added, repeated] = stream.message_counts();
            drop(stream);
            self.put(&name_prefix(COUNTS), &[added, repeated.saturating_add(1)])?;
            return Ok((id, false));
        }
        drop(stream);
        let id = add(self)?;
        self.remember(message, id)?;
        Ok((id, true))
    }

    /// Remembers that a message has the entry `id`, and forgets those that are beyond the limits.
    pub fn remember(&mut self, message: Message<'_>, id: StreamId) -> TxResult {
        let stream = self.stream()?;
        if stream.entry_of(message) == Some(id) {
            return Ok(());
        }
        let dedup_limits = stream.dedup_limits();
        let now = self.editor.transaction.cluster_millis().0;
        let [added, repeated] = stream.message_counts();
        let rank = |name: Vec<u8>| stream.records.count_below(&name);
        let own = |id: &[u8]| rank(name_in(BY_ID, message.producer, id));
        let first = own(&[]);
        let end = own(&[0xff; 17]);
        let excess = (end - first + 1).saturating_sub(dedup_limits.messages as usize);
        let mut forgotten = Vec::new();
        for record in stream.records.range(first..end).take(excess) {
            forgotten.extend(stream.records_of_message(&record));
        }
        let all = rank(name_prefix(BY_ID))..rank(name_prefix(BY_ID + 1));
        for _ in 0..EXPIRY_SAMPLES.min(all.len()) {
            let at = all.start + self.editor.transaction.random() as usize % all.len();
            let is_over = |it: &Element<'_>| !dedup_limits.covers(StreamId::ending(it.name()), now);
            if let Some(record) = stream.records.nth(at).filter(is_over) {
                forgotten.extend(stream.records_of_message(&record));
            }
        }
        drop(stream);
        for name in &forgotten {
            self.editor.remove(name)?;
        }
        self.put_message(message, id)?;
        self.put(&name_prefix(COUNTS), &[added.saturating_add(1), repeated])
    }

    fn put_message(&mut self, Message { producer, name }: Message<'_>, id: StreamId) -> TxResult {
        self.put(&name_in(BY_NAME, producer, name), &id)?;
        self.editor.put(&name_in(BY_ID, producer, &id.to_bytes()), name, None).map(drop)
    }

    /// Restores the producers of a copied or imported stream.
    pub fn restore_producers(&mut self, producers: Producers<'_>) -> TxResult {
        let Producers { dedup_limits, messages, counts } = producers;
        self.set_dedup_limits(dedup_limits)?;
        messages.iter().try_for_each(|(message, id)| self.put_message(*message, *id))?;
        self.put(&name_prefix(COUNTS), &counts)
    }

    /// Sets the limits within which the stream remembers messages. A change forgets all messages.
    pub fn set_dedup_limits(&mut self, dedup_limits: DedupLimits) -> TxResult {
        let stream = self.stream()?;
        if stream.dedup_limits() == dedup_limits {
            return Ok(());
        }
        for record in
            stream.with_prefix(name_prefix(BY_NAME)).chain(stream.with_prefix(name_prefix(BY_ID)))
        {
            self.editor.remove_known(record.name())?;
        }
        self.put(&name_prefix(SETTINGS), &dedup_limits)
    }
}

#[cfg(test)]
mod tests {
    use super::free_seq;

    #[test]
    fn a_tagged_number_is_the_next_one_that_ends_with_the_tag() {
        let tag = 1 << 31 | 7;
        let first = u64::from(tag);
        for (least, free) in [(0, first), (first, first), (first + 1, first + (1 << 32))] {
            assert_eq!(free_seq(least, Some(tag)), Some(free));
        }
        assert_eq!(free_seq(u64::MAX, Some(tag)), None);
        assert_eq!(free_seq(u64::MAX, None), Some(u64::MAX));
    }
}
