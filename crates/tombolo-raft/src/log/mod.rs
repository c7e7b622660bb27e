//! The storage of the Raft log: the entries, the vote and the committed id.
//!
//! Every write to a strict table waits for a flush of this log, so flushes are shared (group
//! commit). An operation changes the [`contents`] in memory at once, and leaves a callback. A
//! writer thread takes all changes since its last flush as one batch, appends the batch to the
//! [`files`] as one *frame* (a record with a checksum), flushes it, and calls the callbacks. For
//! example, 100 appends that arrive during one flush all go out with the next.
//!
//! Invariant: a callback reports success only when its change and all earlier ones are on disk.
//!
//! After a failed write or flush, every operation fails. Nothing is retried, because the kernel may
//! have dropped the data, and would report success for a second flush.

mod contents;
mod files;

use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use contents::{Batch, EntrySource, LogContents};
use files::{LogDirectory, LogFiles};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tombolo_io::{current, task};

use crate::timeouts::{DISK_HANG_TIMEOUT, IDLE_FRAME_DELAY};
use crate::types::{Entry, LogId, TypeConfig, Vote};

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

#[cfg(test)]
mod tests;
