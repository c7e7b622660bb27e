//! The thread that writes: everything that waits goes out with one write and one flush.

use super::contents::{Batch, Contents};
use super::files::Files;
use crate::timeouts::IDLE_FRAME_DELAY;
use crate::types::TypeConfig;
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use std::time::Duration;
use std::{io, mem};
use tokio::sync::Notify;
use tombolo_platform::{current, task};

#[derive(Default)]
pub(super) struct WriterShared {
    pub(super) state: Mutex<WriterState>,
    pub(super) wake: Notify,
}

#[derive(Default)]
pub(super) struct WriterState {
    pub(super) contents: Contents,
    /// Callbacks of the changes that the next batch will hold.
    pub(super) waiting: Vec<IOFlushed<TypeConfig>>,
    /// A frame is due even if nobody waits. It saves the committed id, and proves that the frame
    /// before it was complete, so that damage to that frame cannot pass for a torn end.
    pub(super) is_frame_due: bool,
    /// The reason why every operation fails: the first error, or that the log is closed.
    pub(super) ended: Option<io::Error>,
    /// The time by the steady clock at which the write began that is under way.
    pub(super) writing: Option<Duration>,
}

/// A batch, with the callbacks that wait for it.
pub(super) type PendingBatch = (Batch, Vec<IOFlushed<TypeConfig>>);

pub(super) fn copy_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

impl WriterState {
    pub(super) fn pending_batch(&mut self) -> PendingBatch {
        self.is_frame_due = !self.waiting.is_empty();
        (self.contents.batch(), mem::take(&mut self.waiting))
    }
}

impl WriterShared {
    /// Writes until the log is closed or has failed.
    pub(super) fn run(&self, mut files: Files) -> io::Result<()> {
        while let Some(pending_batch) = self.next_batch() {
            self.write(&mut files, pending_batch)?;
        }
        assert!(self.state.lock().waiting.is_empty(), "a log ends only after its last flush");
        files.write_head()
    }

    fn next_batch(&self) -> Option<PendingBatch> {
        let mut is_idle = false;
        loop {
            let mut state = self.state.lock();
            let has_ended = state.ended.is_some();
            let is_frame_due = state.is_frame_due;
            if !state.waiting.is_empty() || is_frame_due && (is_idle || has_ended) {
                state.writing = Some(current().steady());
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

    pub(super) fn write(
        &self,
        files: &mut Files,
        (batch, callbacks): PendingBatch,
    ) -> io::Result<()> {
        match files.write(&batch) {
            Ok(locations) => self.state.lock().contents.written(&batch, &locations),
            Err(error) => return Err(self.fail(error, callbacks)),
        }
        for callback in callbacks {
            callback.io_completed(Ok(()));
        }
        files.release(batch.oldest).map_err(|error| self.fail(error, Vec::new()))
    }

    /// Fails all pending and later operations. After a failed flush the kernel may have dropped
    /// the data, and a second flush would report success for it.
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

    /// Refuses later operations, and lets the thread end once it has written everything.
    pub(super) fn close(&self) {
        self.state.lock().ended.get_or_insert_with(|| io::Error::other("the log is closed"));
        self.wake.notify_one();
    }
}
