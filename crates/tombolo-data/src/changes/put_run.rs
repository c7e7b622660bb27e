//! The latest changes of a change list, while they only put members into one collection.
//!
//! `RESTORE` of a list with a million elements makes a million changes, and reads none of them
//! back. Indexing each change would take longer than all other work. So a [`PutRun`] only copies
//! such changes into one buffer. If the transaction does anything else afterwards, the change list
//! indexes them like any others.
//!
//! If the transaction ends with a long run, the store packs the run into pages, still without the
//! table's lock ([`PutRun::build_pages`]). The commit then offers the pages to the core, in place
//! of replaying those changes.
//!
//! Invariant: the run has all its changes, even after their pages were built. So the pages can be
//! dropped at any time, and the commit can always replay the run.

use crate::encoding::{CollectionType, PartKey, RecordRole};
use crate::records::{NewRows, Records};
use std::ops::Range;
use tombolo_core::{Incarnation, Mark, PrebuiltPages};

/// Number of members from which on pages are built. So many never fit into a small collection.
const MIN_PAGED_ELEMENTS: usize = 2_048;

/// Length of the longest value in a run, in bytes. Copying a longer value twice costs more than
/// the run saves.
const MAX_VALUE_BYTES: usize = 16 << 10;

/// Bytes for which an empty run keeps its memory.
const KEPT_BYTES: usize = 4_096;

/// Consecutive puts without an expiry, of members of one collection.
#[derive(Default)]
pub(crate) struct PutRun {
    /// The key of each record, followed by its value.
    bytes: Vec<u8>,
    puts: Vec<RunPut>,
    /// The length of a record's key before the member's name. All records share these bytes.
    prefix_length: usize,
    pages: Option<RunPages>,
}

/// The place of one put in [`PutRun::bytes`].
#[derive(Clone, Copy)]
struct RunPut {
    /// The member's [`CollectionType::page_order`], once the run is sorted.
    order: u64,
    start: usize,
    value_start: usize,
    end: usize,
}

/// The pages with some consecutive puts of a run.
pub(crate) struct RunPages {
    /// The indexes of those puts in the run.
    pub(crate) puts: Range<usize>,
    pub(crate) built: PrebuiltPages,
}

impl PutRun {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.puts.is_empty()
    }

    /// Returns the number of puts.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.puts.len()
    }

    /// Returns the bytes of all keys of records and of all values.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns true if the run may have a put of `record`.
    #[inline]
    pub(crate) fn may_have(&self, record: &[u8]) -> bool {
        !self.is_empty() && record.starts_with(&self.bytes[..self.prefix_length])
    }

    /// Returns the key and the type of the collection, unless the run is empty.
    #[inline]
    pub(crate) fn collection(&self) -> Option<(&[u8], CollectionType)> {
        let part = PartKey::parse(self.bytes.get(..self.prefix_length)?)?;
        Some((part.key, part.role.of()?))
    }

    /// Appends a put. Returns false if it can neither continue the run nor begin it.
    #[inline]
    pub(super) fn try_push(&mut self, record: &[u8], value: &[u8]) -> bool {
        if value.len() > MAX_VALUE_BYTES {
            return false;
        }
        if self.is_empty() {
            let is_element = |part: &PartKey<'_>| {
                matches!(part.role, RecordRole::Element(_)) && !part.role.is_shard()
            };
            let Some(part) = PartKey::parse(record).filter(is_element) else { return false };
            self.prefix_length = record.len() - part.name.len();
        } else if !self.may_have(record) {
            return false;
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(record);
        self.bytes.extend_from_slice(value);
        let value_start = start + record.len();
        self.puts.push(RunPut { order: 0, start, value_start, end: self.bytes.len() });
        true
    }

    /// Returns the key of the record and the value of each put with one of these indexes.
    #[inline]
    pub(crate) fn puts(
        &self,
        indexes: Range<usize>,
    ) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        self.puts[indexes].iter().map(|put| {
            (&self.bytes[put.start..put.value_start], &self.bytes[put.value_start..put.end])
        })
    }

    /// Does [`PutRun::puts`] for the entire run.
    #[inline]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        self.puts(0..self.len())
    }

    fn name_of(&self, put: &RunPut) -> &[u8] {
        &self.bytes[put.start + self.prefix_length..put.value_start]
    }

    /// Packs a long run into pages, whose rows `origin` will write with this `mark`.
    ///
    /// The rows of a page have consecutive dots, so the puts of a hash, a set or a sorted set are
    /// sorted first. Two puts of the same record keep their order. Returns the number of rows.
    pub(crate) fn build_pages(
        &mut self,
        records: &dyn Records,
        origin: Incarnation,
        mark: Mark,
    ) -> usize {
        let is_long = self.len() >= MIN_PAGED_ELEMENTS;
        let Some((key, of)) = self.collection().filter(|_| is_long) else { return 0 };
        let key = &key.to_vec();
        for at in 0..self.len() {
            self.puts[at].order = of.page_order(self.name_of(&self.puts[at]));
        }
        self.puts.sort_by_key(|put| put.order);
        let puts = self.longest_ascending();
        if puts.len() < MIN_PAGED_ELEMENTS {
            return 0;
        }
        let element = |put: &RunPut| (self.name_of(put), &self.bytes[put.value_start..put.end]);
        let elements = &mut self.puts[puts.clone()].iter().map(element);
        let pages = records.build_pages(NewRows { key, of, origin, mark, elements });
        self.pages
            .insert(RunPages { puts, built: PrebuiltPages { origin, mark, pages } })
            .puts
            .len()
    }

    /// Returns the indexes of the most consecutive puts that are in the order of a page. For
    /// example, these are the entries of a stream, without the record that counts them.
    fn longest_ascending(&self) -> Range<usize> {
        let sort_key = |put: &RunPut| (put.order, self.name_of(put));
        let mut longest = 0..0;
        let mut start = 0;
        for ascending in self.puts.chunk_by(|one, next| sort_key(one) < sort_key(next)) {
            if ascending.len() > longest.len() {
                longest = start..start + ascending.len();
            }
            start += ascending.len();
        }
        longest
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.pages.is_some()
    }

    /// Takes the result of [`PutRun::build_pages`].
    #[inline]
    pub(crate) fn take_pages(&mut self) -> Option<RunPages> {
        self.pages.take()
    }

    /// Drops all puts, and keeps a little memory.
    #[inline]
    pub(super) fn clear(&mut self) {
        if self.bytes.capacity() > KEPT_BYTES {
            *self = PutRun::default();
        }
        self.bytes.clear();
        self.puts.clear();
        self.pages = None;
    }
}
