//! Recordings: the messages of a snapshot, made from a capture.

use crate::snapshot::{CowSnapshot, SnapshotKey, SnapshotOverrun, SnapshotUnit};
use crate::store::ConcurrentStore;
use std::borrow::BorrowMut;
use std::collections::VecDeque;
use std::fmt;
use tombolo_core::{Chunk, ChunkKey, ChunkPage, EntryRef, Incarnation, Store, SyncBody, Table};

/// The messages that [`Table::replay`] makes a table of, equal to the recorded table at the moment
/// of [`SnapshotStream::begin`]. Taking them needs no access to the table.
pub struct SnapshotStream {
    opening: std::vec::IntoIter<SyncBody>,
    snapshot: CowSnapshot,
    /// The key that is being read, and the last of its records so far.
    open: Option<(SnapshotKey, Option<Box<[u8]>>)>,
    /// Entries that the capture has yielded, and that no chunk holds yet.
    keys: VecDeque<ChunkKey>,
    /// The page that follows `keys`.
    page: Option<ChunkPage>,
    chunk_bytes: usize,
    closing: Option<SyncBody>,
}

impl fmt::Debug for SnapshotStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recording").finish_non_exhaustive()
    }
}

impl SnapshotStream {
    /// Begins a recording that may hold `memory_limit` bytes of records which writers have
    /// replaced.
    pub fn begin<S>(table: &mut Table<S>, memory_limit: usize) -> SnapshotStream
    where
        S: Store + BorrowMut<ConcurrentStore>,
    {
        let (opening, closing) = table.record();
        SnapshotStream {
            opening: opening.into_iter(),
            snapshot: table
                .store_mut()
                .borrow_mut()
                .cow_snapshot(SnapshotUnit::Records, memory_limit),
            open: None,
            keys: VecDeque::new(),
            page: None,
            chunk_bytes: table.limits().chunk_bytes,
            closing: Some(closing),
        }
    }

    /// Returns the recording of a table that was never written.
    pub fn empty() -> SnapshotStream {
        let (store, limits) = <(ConcurrentStore, _)>::default();
        let nobody = Incarnation::NOBODY;
        let mut table = Table::new(nobody, store, limits, &Default::default(), Default::default());
        SnapshotStream::begin(&mut table, 0)
    }

    /// Reads some further records into `keys` and `page`. Returns false at the end of the table.
    fn read_more(&mut self) -> Result<bool, SnapshotOverrun> {
        if self.open.is_none() {
            self.open = self.snapshot.next().transpose()?.map(|content| (content, None));
        }
        let Some((content, after)) = self.open.take() else { return Ok(false) };
        let add = |key: &[u8], entries: &[EntryRef<'_>]| self.keys.extend(one_by_one(key, entries));
        let last = content.step(after.as_deref(), |page| self.page = Some(page), add);
        self.open = last.map(|last| (content, Some(last)));
        Ok(true)
    }

    fn next_message(&mut self) -> Result<Option<SyncBody>, SnapshotOverrun> {
        let mut chunk = Chunk::default();
        let mut bytes = 0;
        while bytes < self.chunk_bytes {
            if let Some(key) = self.keys.pop_front() {
                bytes += key.size();
                chunk.keys.push(key);
            } else if let Some(page) = self.page.take() {
                bytes += page.size();
                chunk.pages.push(page);
            } else if !self.read_more()? {
                break;
            }
        }
        Ok(if bytes > 0 { Some(SyncBody::Chunk(chunk)) } else { self.closing.take() })
    }
}

impl Iterator for SnapshotStream {
    type Item = Result<SyncBody, SnapshotOverrun>;

    fn next(&mut self) -> Option<Self::Item> {
        self.opening.next().map(Ok).or_else(|| self.next_message().transpose())
    }
}

/// Returns each entry of a key by itself, because siblings together may exceed a message.
fn one_by_one(key: &[u8], entries: &[EntryRef<'_>]) -> impl Iterator<Item = ChunkKey> {
    entries.iter().map(move |entry| {
        let others = entries.iter().map(|other| other.dot).filter(|dot| *dot != entry.dot);
        ChunkKey::new(key.into(), others.collect(), vec![entry.to_entry()])
    })
}
