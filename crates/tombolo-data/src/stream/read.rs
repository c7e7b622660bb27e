//! The entries of a stream, for reading.

use crate::encoding::stream::{EntryHeader, Run, RunId, Section, StreamHead, entry_name};
use crate::encoding::{Bytes, CollectionType, StreamId};
use crate::error::TransactionError;
use crate::members::Members;
use crate::records::Member;
use crate::subject::{Aspect, Subject};
use crate::transaction::Transaction;
use std::ops::{Range, RangeInclusive};

/// A stream as it was when it was read. Later writes do not change it.
///
/// A missing key is a stream without entries. Finding an id takes logarithmic time.
#[derive(Clone, Debug)]
pub struct Stream {
    pub(super) records: Members,
    /// True if earlier entries may still arrive, because the table is catching up (rule 16).
    pub(super) is_catching_up: bool,
}

/// An entry of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamEntry<'a> {
    /// The id of the entry.
    pub id: StreamId,
    pub(super) run: RunId,
    /// The last id that the writer knew when it added the entry.
    pub(super) previous: StreamId,
    /// The first id of the entries that an approximate trim removes together with this one.
    pub(super) batch: StreamId,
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

pub(super) fn parse_entry(record: Member<'_>) -> Option<StreamEntry<'_>> {
    StreamEntry::parse(record.name(), record.stored_value())
}

/// Decodes a record of the section of runs.
pub(super) fn parse_run(record: &Member<'_>) -> Option<(RunId, Run)> {
    Some((*record.name().last_chunk()?, Run::parse(record.value())))
}

/// Returns the head of a stream with these runs, whose last entry has the id `last`.
pub(super) fn merged_head(runs: impl Iterator<Item = Run>, last: Option<StreamId>) -> StreamHead {
    let head = runs.map(|run| run.head).fold(StreamHead::default(), StreamHead::merge);
    // The run of the last entry may still arrive, or another island has lowered the last id.
    StreamHead { last: last.map_or(head.last, |last| last.max(head.last)), ..head }
}

impl Transaction<'_> {
    /// Returns the stream under `key`.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type.
    pub fn stream(&mut self, key: &[u8]) -> Result<Stream, TransactionError> {
        let records = self.members(key, CollectionType::Stream)?;
        // Ask afterwards: the table may begin to catch up during the read.
        Ok(Stream { records, is_catching_up: self.records.is_catching_up() })
    }
}

impl From<Members> for Stream {
    /// Returns the stream in a [`Value::Stream`](crate::Value::Stream), for a look at its content.
    /// Readers that remember their place use [`Transaction::stream`].
    fn from(records: Members) -> Stream {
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

    /// The highest id that was removed by itself, not by trimming.
    pub fn max_deleted_id(&self) -> StreamId {
        self.head().deleted
    }

    /// The highest id that a trim has removed.
    pub fn max_trimmed_id(&self) -> StreamId {
        self.head().trimmed
    }

    /// Number of entries that were ever added.
    pub fn entries_added(&self) -> u64 {
        // The record that has counted an entry may be lost.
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

    /// The next entries for a reader that has read up to `id`. While the table is catching up, they
    /// end before the first entry whose predecessor may still arrive.
    pub fn after(&self, mut id: StreamId) -> impl Iterator<Item = StreamEntry<'_>> {
        let later = id.next().map(|next| self.range(next..=StreamId::MAX));
        later.into_iter().flatten().take_while(move |entry| {
            entry.previous <= std::mem::replace(&mut id, entry.id) || !self.is_catching_up
        })
    }

    /// Returns the entry that has `index` entries before it.
    pub(super) fn nth(&self, index: usize) -> Option<StreamEntry<'_>> {
        let Range { start, end } = self.entry_ranks();
        parse_entry(self.records.nth(Some(start + index).filter(|rank| *rank < end)?)?)
    }

    pub(super) fn entry_ranks(&self) -> Range<usize> {
        self.records.count_below(&[Section::Entries as u8])..self.records.ranks()
    }

    /// Returns the ranks of the entries with these ids.
    pub(super) fn ranks_of(&self, ids: RangeInclusive<StreamId>) -> Range<usize> {
        let rank = |id| self.records.count_below(&entry_name(id));
        let from = rank(*ids.start());
        from..ids.end().next().map_or(self.records.ranks(), rank).max(from)
    }

    /// Returns the records whose names begin with `prefix`.
    pub(super) fn with_prefix(
        &self,
        prefix: impl Into<Bytes<'static>>,
    ) -> impl Iterator<Item = Member<'_>> {
        let prefix = prefix.into();
        let all = self.records.range(self.records.count_below(&prefix)..self.records.ranks());
        all.take_while(move |record| record.name().starts_with(&prefix))
    }

    /// Returns the records of the runs, in the order of their ids.
    pub(super) fn runs(&self) -> impl Iterator<Item = (RunId, Run)> {
        let all = self.records.range(0..self.records.ranks());
        let runs = all.take_while(|record| Section::Runs.has(record.name()));
        runs.filter_map(|record| parse_run(&record))
    }

    /// Returns runs that cover every entry, also one whose run has an older record or none.
    pub(super) fn covering_runs(&self) -> Vec<(RunId, Run)> {
        self.cover(self.runs().collect())
    }

    /// Does [`Stream::covering_runs`] for a caller that has the records of the runs, sorted by id.
    pub(super) fn cover(&self, mut runs: Vec<(RunId, Run)>) -> Vec<(RunId, Run)> {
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

    /// Returns the entries with these ids among which those of `run` lie.
    pub(super) fn entries_around_run(
        &self,
        run: RunId,
        ids: RangeInclusive<StreamId>,
    ) -> impl Iterator<Item = StreamEntry<'_>> {
        let extent = self.records.extents().of(run);
        let shared = extent.map(|it| *it.start().max(ids.start())..=*it.end().min(ids.end()));
        shared.into_iter().flat_map(|ids| self.range(ids))
    }

    pub(super) fn head(&self) -> StreamHead {
        merged_head(self.runs().map(|(_, run)| run), self.last().map(|entry| entry.id))
    }
}

/// Returns the number of entries that were ever added to a stream with these runs.
pub(super) fn entries_ever_added(runs: impl Iterator<Item = Run>) -> u64 {
    // Two islands that both lowered the number may have taken away more than there was.
    runs.map(|run| run.added).fold(0, u64::wrapping_add).cast_signed().max(0).cast_unsigned()
}
