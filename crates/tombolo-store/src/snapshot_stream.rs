//! Turns a copy-on-write snapshot into the messages of a snapshot file.
//!
//! A snapshot file contains the same messages as the response to a sync, so a restarted node loads
//! the file as if a peer had sent it. [`SnapshotStream`] yields the opening messages, then the
//! records and pages in chunks of the table's usual chunk size, and then the closing message.

use crate::snapshot::{CowSnapshot, SnapshotKey, SnapshotOverrun, SnapshotUnit};
use crate::store::ConcurrentStore;
use std::borrow::BorrowMut;
use std::collections::VecDeque;
use std::fmt;
use tombolo_core::{Chunk, ChunkKey, ChunkPage, EntryRef, Incarnation, Store, SyncBody, Table};

/// An iterator over the messages from which [`Table::replay`] rebuilds a table, as that table was
/// at [`SnapshotStream::begin`]. Iterating does not need the table's lock.
pub struct SnapshotStream {
    opening: std::vec::IntoIter<SyncBody>,
    snapshot: CowSnapshot,
    /// The key that is being read, and the last of its records that was read.
    open: Option<(SnapshotKey, Option<Box<[u8]>>)>,
    /// Versions that were read from the snapshot, and are not in a chunk yet.
    keys: VecDeque<ChunkKey>,
    /// The page to send after the versions in `keys`.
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
    /// Begins a snapshot of `table`. The stream fails with [`SnapshotOverrun`] if writers replace
    /// more than `memory_limit` bytes before it has read them.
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

    /// Returns the stream of a table that was never written.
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
        let add = |key: &[u8], entries: &[EntryRef<'_>]| {
            self.keys.extend(chunk_key_per_version(key, entries))
        };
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

/// Returns a separate `ChunkKey` for each version of a record, because all siblings together could
/// exceed the size limit of a message.
fn chunk_key_per_version(key: &[u8], entries: &[EntryRef<'_>]) -> impl Iterator<Item = ChunkKey> {
    entries.iter().map(move |entry| {
        let others = entries.iter().map(|other| other.dot).filter(|dot| *dot != entry.dot);
        ChunkKey::new(key.into(), others.collect(), vec![entry.to_entry()])
    })
}
