//! The storage of the Raft log: the entries, the vote and the committed id.
//!
//! Every write to a strict table waits for a flush of this log, so flushes are shared (group
//! commit). An operation changes the [`LogContents`] in memory at once, and leaves a callback. A
//! writer thread takes all changes since its last flush as one batch, appends the batch to the
//! [`files`] as one *frame* (a record with a checksum), flushes it, and calls the callbacks. For
//! example, 100 appends that arrive during one flush all go out with the next.
//!
//! Invariant: a callback reports success only when its change and all earlier ones are on disk.
//!
//! After a failed write or flush, every operation fails. Nothing is retried, because the kernel may
//! have dropped the data, and would report success for a second flush.

mod files;

use crate::timeouts::{DISK_HANG_TIMEOUT, IDLE_FRAME_DELAY};
use crate::types::{Entry, LogId, TypeConfig, Vote};
use files::{LogDirectory, LogFiles};
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tombolo_io::{current, task};

/// Maximum size in bytes of the entries that `limited_get_log_entries` returns, unless a single
/// entry is larger. The size is measured as *weight*: the bytes of the command, plus 512 for each
/// entry.
const MAX_READ_WEIGHT: u64 = 1 << 20;
/// If the entries in memory exceed this size in bytes, the disk is not keeping up, and an append
/// first waits for a flush.
const MAX_UNWRITTEN_WEIGHT: u64 = 1 << 30;

/// A handle to a log. After an error of the disk, every operation fails.
#[derive(Clone)]
pub(crate) struct Log(Arc<LogHandle>);

struct LogHandle {
    shared: Arc<WriterShared>,
    /// `None` for a log in memory.
    dir: Option<LogDirectory>,
    /// Cancelled when the writer thread has ended.
    stopped: CancellationToken,
}

impl Drop for LogHandle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Log {
    /// Creates an empty log in an existing directory, durably. Blocks.
    pub(crate) fn create(dir: &Path) -> io::Result<Log> {
        let dir = LogDirectory { disk: current().disk(), path: dir.to_owned() };
        let files = LogFiles::create(dir.clone())?;
        Log::new(Some(dir), LogContents::default()).start(files)
    }

    /// Opens a log, blocking the thread. If a crash has left the last write incomplete, that write
    /// is dropped.
    ///
    /// If a file is missing or damaged, the error names it, and no file is changed.
    pub(crate) fn open(dir: &Path) -> io::Result<Log> {
        let dir = LogDirectory { disk: current().disk(), path: dir.to_owned() };
        let (files, contents) = LogFiles::open(dir.clone())?;
        Log::new(Some(dir), contents).start(files)
    }

    /// Creates a log that reports every change as flushed at once.
    pub(crate) fn in_memory() -> Log {
        Log::new(None, LogContents::default())
    }

    /// Returns the size in bytes of the entries that are not purged. Each entry counts as its
    /// command plus 512 bytes, which is about the largest overhead that it can have on disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.shared.state.lock().contents.weight
    }

    /// Drops the entries that are on disk from memory. Later reads fetch them from their files.
    pub(crate) fn empty_cache(&self) {
        self.0.shared.state.lock().contents.shrink_cache(0);
    }

    /// Returns true if the current write to the disk has been running for [`DISK_HANG_TIMEOUT`] or
    /// longer.
    pub(crate) fn hangs(&self) -> bool {
        let since = self.0.shared.state.lock().writing;
        since.is_some_and(|since| current().monotonic().saturating_sub(since) >= DISK_HANG_TIMEOUT)
    }

    /// Returns when everything is flushed or has failed, and no thread writes to the files any
    /// more. Later operations fail.
    pub(crate) async fn close(&self) {
        self.0.shared.close();
        if self.0.dir.is_some() {
            self.0.stopped.cancelled().await;
        }
    }

    fn new(dir: Option<LogDirectory>, contents: LogContents) -> Log {
        let shared = Arc::new(WriterShared::default());
        *shared.state.lock() =
            WriterState { contents, is_frame_due: true, ..WriterState::default() };
        Log(Arc::new(LogHandle { shared, dir, stopped: CancellationToken::new() }))
    }

    fn start(self, files: LogFiles) -> io::Result<Log> {
        let shared = self.0.shared.clone();
        let stopped = self.0.stopped.clone().drop_guard();
        task::spawn_thread("tombolo-log", move || {
            if let Err(error) = shared.run(files) {
                tracing::error!(%error, "cannot write the Raft log of the strict tables");
            }
            drop(stopped);
        })?;
        Ok(self)
    }

    fn state(&self) -> io::Result<MutexGuard<'_, WriterState>> {
        let state = self.0.shared.state.lock();
        match &state.ended {
            Some(error) => Err(copy_error(error)),
            None => Ok(state),
        }
    }

    /// Makes a change, and calls `flushed` when it is durable together with all earlier ones.
    fn change(
        &self,
        flushed: IOFlushed<TypeConfig>,
        change: impl FnOnce(&mut LogContents),
    ) -> io::Result<()> {
        let mut state = self.state()?;
        change(&mut state.contents);
        if self.0.dir.is_none() {
            drop(state);
            flushed.io_completed(Ok(()));
            return Ok(());
        }
        state.waiting.push(flushed);
        drop(state);
        self.0.shared.wake.notify_one();
        Ok(())
    }

    async fn change_durably(&self, change: impl FnOnce(&mut LogContents)) -> io::Result<()> {
        let (sender, flushed) = TypeConfig::oneshot();
        self.change(IOFlushed::signal(sender), change)?;
        flushed.await.map_err(io::Error::other)?
    }

    async fn read(&self, range: Range<u64>, limit: u64) -> io::Result<Vec<Entry>> {
        let mut found = self.state()?.contents.find(range.clone(), limit);
        while let Some(segment) = found.iter().find_map(EntrySource::segment) {
            let dir = self.0.dir.clone().expect("only a log on disk has segments");
            let fetched = task::spawn_blocking(move || files::fetch(&dir, found)).await?;
            let Err(error) = fetched else { return fetched };
            // A purge may have deleted the segment (one file of the log) during the read. Look the
            // entries up again, and fail only if they are still in that segment.
            found = self.state()?.contents.find(range.clone(), limit);
            if found.iter().find_map(EntrySource::segment) == Some(segment) {
                return Err(error);
            }
        }
        Ok(found.into_iter().filter_map(EntrySource::cached).collect())
    }
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Send,
    {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start..end, u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, MAX_READ_WEIGHT).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.state()?.contents.metadata.vote)
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let contents = &self.state()?.contents;
        Ok(LogState { last_purged_log_id: contents.metadata.purged, last_log_id: contents.last() })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.change_durably(|contents| contents.metadata.vote = Some(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.state()?;
        state.contents.metadata.committed = committed;
        if !mem::replace(&mut state.is_frame_due, true) {
            self.0.shared.wake.notify_one();
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.state()?.contents.metadata.committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        if self.state()?.contents.cached > MAX_UNWRITTEN_WEIGHT {
            self.change_durably(|_| {}).await?;
        }
        self.change(flushed, |contents| entries.into_iter().for_each(|e| contents.append(e)))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let end = last.map_or(0, |last| last.index + 1);
        self.change_durably(|contents| contents.truncate(end)).await
    }

    // Nothing waits for the flush: after a crash, the entries are merely purged again.
    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.change(IOFlushed::noop(), |contents| {
            contents.metadata.purged = contents.metadata.purged.max(Some(last));
            contents.purge();
        })
    }
}

// ---- The writer thread --------------------------------------------------------------------------

/// The state that the handles of a log share with its writer thread.
#[derive(Default)]
struct WriterShared {
    state: Mutex<WriterState>,
    wake: Notify,
}

#[derive(Default)]
struct WriterState {
    contents: LogContents,
    /// The callbacks of the changes that the next batch will contain.
    waiting: Vec<IOFlushed<TypeConfig>>,
    /// True if the writer thread should write a *frame* (one batch of changes) even if no callback
    /// waits for it. Such a frame saves the id of the last committed entry. Its presence also
    /// proves that the previous frame was written completely, so later damage to the previous frame
    /// is not mistaken for a write that a crash has interrupted.
    is_frame_due: bool,
    /// The reason why every operation fails: the first error, or that the log is closed.
    ended: Option<io::Error>,
    /// The time at which the current write began, by the monotonic clock. `None` while the thread
    /// is idle.
    writing: Option<Duration>,
}

/// A batch, with the callbacks that wait for it.
type PendingBatch = (Batch, Vec<IOFlushed<TypeConfig>>);

fn copy_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

impl WriterState {
    fn pending_batch(&mut self) -> PendingBatch {
        self.is_frame_due = !self.waiting.is_empty();
        (self.contents.batch(), mem::take(&mut self.waiting))
    }
}

impl WriterShared {
    /// Writes until the log is closed or has failed.
    fn run(&self, mut files: LogFiles) -> io::Result<()> {
        while let Some(pending_batch) = self.next_batch() {
            self.write(&mut files, pending_batch)?;
        }
        assert!(self.state.lock().waiting.is_empty(), "a log ends only after its last flush");
        files.write_head()
    }

    /// Waits until there is something to write, and takes it. Returns `None` once the log is closed
    /// and everything is written.
    fn next_batch(&self) -> Option<PendingBatch> {
        let mut is_idle = false;
        loop {
            let mut state = self.state.lock();
            let has_ended = state.ended.is_some();
            let is_frame_due = state.is_frame_due;
            if !state.waiting.is_empty() || is_frame_due && (is_idle || has_ended) {
                state.writing = Some(current().monotonic());
                return Some(state.pending_batch());
            }
            state.writing = None;
            drop(state);
            match (is_frame_due, has_ended) {
                (false, true) => return None,
                (false, false) => task::block_on(self.wake.notified()),
                (true, _) => {
                    is_idle = task::block_for(IDLE_FRAME_DELAY, self.wake.notified()).is_none()
                }
            }
        }
    }

    fn write(&self, files: &mut LogFiles, (batch, callbacks): PendingBatch) -> io::Result<()> {
        match files.write(&batch) {
            Ok(locations) => self.state.lock().contents.written(&batch, &locations),
            Err(error) => return Err(self.fail(error, callbacks)),
        }
        for callback in callbacks {
            callback.io_completed(Ok(()));
        }
        files.release(batch.oldest).map_err(|error| self.fail(error, Vec::new()))
    }

    /// Fails all pending and later operations, and returns `error`.
    fn fail(&self, error: io::Error, mut callbacks: Vec<IOFlushed<TypeConfig>>) -> io::Error {
        let mut state = self.state.lock();
        state.ended = Some(copy_error(&error));
        callbacks.append(&mut state.waiting);
        drop(state);
        for callback in callbacks {
            callback.io_completed(Err(copy_error(&error)));
        }
        error
    }

    /// Rejects later operations, and lets the thread end once it has written everything.
    fn close(&self) {
        self.state.lock().ended.get_or_insert_with(|| io::Error::other("the log is closed"));
        self.wake.notify_one();
    }
}

/// The size of a disk sector. Each *frame* (one flushed batch of changes) begins at a multiple of
/// this size, so that an interrupted write cannot damage a sector of an earlier frame.
const SECTOR: u64 = 512;
/// Maximum size of the entries that are cached in memory, counted as the bytes of their commands
/// plus one `SECTOR` each. Entries that are not written yet may exceed it.
const MAX_CACHE_WEIGHT: u64 = 4 << 20;

/// Everything that the log stores besides entries. Each batch that is written to disk has a full
/// copy.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct LogMetadata {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
}

/// The position of an entry on disk, and its checksum.
#[derive(Clone, Copy)]
struct EntryLocation {
    segment: u64,
    at: u64,
    len: u64,
    checksum: u64,
}

/// The changes since the previous batch. A batch becomes durable entirely or not at all.
struct Batch {
    metadata: LogMetadata,
    /// The index after the last entry of the log. Entries from here on were truncated.
    end: u64,
    entries: Vec<Entry>,
    /// The number of the oldest segment (file of the log) that still has an entry which is not
    /// purged. Older segments can be deleted. `None` if no entry on disk is needed.
    oldest: Option<u64>,
}

/// An entry from the cache, or the location from which to read it.
enum EntrySource {
    Cached(Entry),
    Stored(EntryLocation),
}

impl EntrySource {
    fn cached(self) -> Option<Entry> {
        match self {
            EntrySource::Cached(entry) => Some(entry),
            EntrySource::Stored(_) => None,
        }
    }

    fn segment(&self) -> Option<u64> {
        match self {
            EntrySource::Cached(_) => None,
            EntrySource::Stored(location) => Some(location.segment),
        }
    }
}

/// One entry in the index.
///
/// Invariant: `location` or `entry` is `Some`.
struct EntrySlot {
    id: LogId,
    weight: u64,
    location: Option<EntryLocation>,
    entry: Option<Box<Entry>>,
}

/// The in-memory part of the log: an index of all entries, and a cache of the recent ones.
///
/// An appended entry is in memory only. The writer thread takes it with the next [`Batch`], writes
/// it, and reports its location. From then on, the entry may leave the cache, and is read from its
/// file when needed.
///
/// Sizes are measured as *weight*: the bytes of an entry's command, plus one sector for its
/// overhead.
///
/// Invariant: every entry is in memory, or has a location on disk, or both.
#[derive(Default)]
struct LogContents {
    metadata: LogMetadata,
    slots: BTreeMap<u64, EntrySlot>,
    /// The size of all entries, as *weight*: the bytes of their commands, plus one `SECTOR` each.
    weight: u64,
    /// The part of `weight` that belongs to entries in memory, whether or not they are also on
    /// disk.
    ///
    /// Invariant: `cached <= weight`.
    cached: u64,
    /// No entry before this index is in memory.
    cached_from: u64,
    /// The lowest index that was appended since the last batch was taken.
    unwritten: Option<u64>,
    /// True from taking a batch until it is written.
    is_writing: bool,
}

impl LogContents {
    fn last(&self) -> Option<LogId> {
        self.slots.last_key_value().map(|(_, slot)| slot.id).or(self.metadata.purged)
    }

    /// Appends an entry. Any entries from its index on are removed first.
    fn append(&mut self, entry: Entry) {
        let id = entry.log_id;
        self.truncate(id.index);
        let weight = match &entry.payload {
            EntryPayload::Normal(command) => SECTOR + command.0.len() as u64,
            _ => SECTOR,
        };
        self.weight += weight;
        self.cached += weight;
        self.cached_from = self.cached_from.min(id.index);
        self.unwritten = Some(self.unwritten.map_or(id.index, |first| first.min(id.index)));
        self.slots.insert(
            id.index,
            EntrySlot { id, weight, location: None, entry: Some(Box::new(entry)) },
        );
    }

    /// Removes the entries from the index `end` on.
    fn truncate(&mut self, end: u64) {
        while let Some(last) = self.slots.last_entry().filter(|last| *last.key() >= end) {
            let slot = last.remove();
            self.forget(&slot);
        }
    }

    /// Removes the entries that `metadata.purged` covers.
    fn purge(&mut self) {
        let Some(purged) = self.metadata.purged else { return };
        while let Some(first) = self.slots.first_entry().filter(|e| *e.key() <= purged.index) {
            let slot = first.remove();
            self.forget(&slot);
        }
    }

    fn forget(&mut self, slot: &EntrySlot) {
        self.weight -= slot.weight;
        if slot.entry.is_some() {
            self.cached -= slot.weight;
        }
        assert!(self.cached <= self.weight, "the entries in memory are entries of the log");
        assert_eq!(self.weight == 0, self.slots.is_empty(), "every entry is counted once");
    }

    /// Finds the first entries of `range`, up to a total size (weight) of `limit` bytes. Returns
    /// the first entry even if it alone exceeds the limit.
    fn find(&self, range: Range<u64>, limit: u64) -> Vec<EntrySource> {
        let mut found = Vec::new();
        let mut weight = 0;
        for (_, slot) in self.slots.range(range.start..range.end.max(range.start)) {
            weight += slot.weight;
            if weight > limit && !found.is_empty() {
                break;
            }
            found.push(match &slot.entry {
                Some(entry) => EntrySource::Cached(Entry::clone(entry)),
                None => EntrySource::Stored(
                    slot.location.expect("only written entries leave the cache"),
                ),
            });
        }
        found
    }

    /// Takes the next batch. The previous one must have been passed to [`LogContents::written`].
    fn batch(&mut self) -> Batch {
        assert!(!self.is_writing, "one batch is written at a time");
        self.is_writing = true;
        let unwritten = self.slots.range(self.unwritten.take().unwrap_or(u64::MAX)..);
        let entry = |(_, slot): (_, &EntrySlot)| {
            assert!(slot.location.is_none(), "an entry is written once");
            slot.entry.as_deref().expect("only written entries leave the cache").clone()
        };
        Batch {
            metadata: self.metadata.clone(),
            end: self.last().map_or(0, |last| last.index + 1),
            entries: unwritten.map(entry).collect(),
            oldest: self.slots.values().next().and_then(|slot| Some(slot.location?.segment)),
        }
    }

    /// Records where a batch's entries were written, and drops old entries from the cache.
    fn written(&mut self, batch: &Batch, locations: &[EntryLocation]) {
        assert!(self.is_writing, "only a batch that was taken is written");
        self.is_writing = false;
        self.record_locations(batch, locations);
        // The callbacks of the batch are about to report these entries as flushed.
        let mut flushed = self.slots.range(..self.unwritten.unwrap_or(u64::MAX));
        let is_on_disk = flushed.next_back().is_none_or(|(_, last)| last.location.is_some());
        assert!(is_on_disk, "no entry counts as flushed before it is written");
    }

    fn record_locations(&mut self, batch: &Batch, locations: &[EntryLocation]) {
        assert_eq!(batch.entries.len(), locations.len(), "every entry of a batch has a place");
        for (entry, location) in batch.entries.iter().zip(locations) {
            let index = entry.log_id.index;
            // While the batch was being written, a new leader's entry may have replaced the one at
            // this index. The location does not belong to that entry.
            let is_replaced = self.unwritten.is_some_and(|first| first <= index);
            if !is_replaced && let Some(slot) = self.slots.get_mut(&index) {
                slot.location = Some(*location);
            }
        }
        self.shrink_cache(MAX_CACHE_WEIGHT);
    }

    /// Drops the oldest entries from memory until the rest weighs at most `limit`. Entries that are
    /// not on disk yet stay.
    fn shrink_cache(&mut self, limit: u64) {
        for (index, slot) in self.slots.range_mut(self.cached_from..) {
            if self.cached <= limit || slot.location.is_none() {
                break;
            }
            if slot.entry.take().is_some() {
                self.cached -= slot.weight;
            }
            self.cached_from = index + 1;
        }
    }

    /// Applies a batch that was read from disk.
    fn replay(&mut self, batch: &Batch, locations: &[EntryLocation]) {
        for entry in &batch.entries {
            self.append(entry.clone());
        }
        self.truncate(batch.end);
        self.metadata = batch.metadata.clone();
        self.purge();
        self.unwritten = None;
        self.record_locations(batch, locations);
    }
}

#[cfg(test)]
mod tests;
