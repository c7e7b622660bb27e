//! Recordings: the messages of a snapshot, made from a capture.

use crate::capture::{Capture, Captured, Grain, Overrun};
use crate::store::ConcurrentStore;
use std::borrow::BorrowMut;
use std::collections::VecDeque;
use std::fmt;
use tombolo_core::{Chunk, ChunkKey, ChunkPage, EntryRef, Incarnation, Store, SyncBody, Table};

/// The messages that [`Table::replay`] makes a table of, equal to the recorded table at the moment
/// of [`Recording::begin`]. Taking them needs no access to the table.
pub struct Recording {
    opening: std::vec::IntoIter<SyncBody>,
    capture: Capture,
    /// The key that is being read, and the last of its records so far.
    open: Option<(Captured, Option<Box<[u8]>>)>,
    /// Entries that the capture has yielded, and that no chunk holds yet.
    keys: VecDeque<ChunkKey>,
    /// The page that follows `keys`.
    page: Option<ChunkPage>,
    chunk_bytes: usize,
    closing: Option<SyncBody>,
}

impl fmt::Debug for Recording {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recording").finish_non_exhaustive()
    }
}

impl Recording {
    /// Begins a recording that may hold `room` bytes of records which writers have replaced.
    pub fn begin<S>(table: &mut Table<S>, room: usize) -> Recording
    where
        S: Store + BorrowMut<ConcurrentStore>,
    {
        let (opening, closing) = table.record();
        Recording {
            opening: opening.into_iter(),
            capture: table.store_mut().borrow_mut().capture(Grain::Records, room),
            open: None,
            keys: VecDeque::new(),
            page: None,
            chunk_bytes: table.limits().chunk_bytes,
            closing: Some(closing),
        }
    }

    /// Returns the recording of a table that was never written.
    pub fn empty() -> Recording {
        let (store, limits) = <(ConcurrentStore, _)>::default();
        let nobody = Incarnation::NOBODY;
        let mut table = Table::new(nobody, store, limits, &Default::default(), Default::default());
        Recording::begin(&mut table, 0)
    }

    /// Reads some further records into `keys` and `page`. Returns false at the end of the table.
    fn read_more(&mut self) -> Result<bool, Overrun> {
        if self.open.is_none() {
            self.open = self.capture.next().transpose()?.map(|captured| (captured, None));
        }
        let Some((captured, after)) = self.open.take() else { return Ok(false) };
        let add = |key: &[u8], entries: &[EntryRef<'_>]| self.keys.extend(one_by_one(key, entries));
        let last = captured.step(after.as_deref(), |page| self.page = Some(page), add);
        self.open = last.map(|last| (captured, Some(last)));
        Ok(true)
    }

    fn next_message(&mut self) -> Result<Option<SyncBody>, Overrun> {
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

impl Iterator for Recording {
    type Item = Result<SyncBody, Overrun>;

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
