//! The puts of concurrent tasks that wait to be applied together.
//!
//! This file has the state that those tasks share. `table/put_batch.rs` explains why puts wait in a
//! batch, and drives that state:
//!
//! ```text
//! OpenBatch::add* ─► take ─► close ─► ClosingBatch::write_each ─► publish
//! ```
//!
//! Lock order: the table, its `OpenBatch`, the content of a batch.

use crate::model::error::WriteError;
use parking_lot::{Mutex, MutexGuard};
use std::ops::Range;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use tombolo_core::Millis;

/// Size of a key with its value for which a new batch has room, in bytes.
const USUAL_RECORD_BYTES: usize = 128;

/// One record to write.
#[derive(Clone, Copy)]
pub(in crate::table) struct Put<'a> {
    pub(in crate::table) key: &'a [u8],
    pub(in crate::table) value: &'a [u8],
    pub(in crate::table) expires: Option<Millis>,
}

/// The result of a put whose batch is closed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::table) enum PutOutcome {
    /// The put was written, with this sequence number.
    Written(u64),
    /// The table has refused the put. Boxed, because the error is large and rare.
    Failed(Box<WriteError>),
    /// The put was not attempted, so its caller has to write the record itself.
    GivenBack,
}

/// The batch of a table that takes further puts, if there is one.
#[derive(Default)]
pub(in crate::table) struct OpenBatch {
    batch: Mutex<Option<Arc<PutBatch>>>,
    /// Number of batches whose outcomes are not published: the open one, and those being written.
    unapplied: AtomicUsize,
}

/// Puts in the order of their arrival.
pub(in crate::table) struct PutBatch {
    content: Mutex<Content>,
    /// Invariant: `outcomes` is set under the lock of `content`.
    outcomes: OnceLock<Vec<PutOutcome>>,
}

struct Content {
    /// The keys and the values.
    bytes: Vec<u8>,
    puts: Vec<WaitingPut>,
    /// True if the tasks of the puts have to apply the batch themselves.
    is_left_to_callers: bool,
}

struct WaitingPut {
    key: Range<usize>,
    value: Range<usize>,
    expires: Option<Millis>,
    /// `None` until the put's task has begun to wait.
    waker: Option<Waker>,
}

/// A batch whose puts are being written.
///
/// If the writer panics, dropping this gives the unwritten puts back and wakes all tasks.
pub(in crate::table) struct ClosingBatch<'b> {
    batch: &'b PutBatch,
    unapplied: &'b AtomicUsize,
    /// `None` once the outcomes are published.
    content: Option<MutexGuard<'b, Content>>,
    outcomes: Vec<PutOutcome>,
}

impl OpenBatch {
    /// Returns true if a put is not written yet, even if another thread is just writing its batch.
    #[inline]
    pub(in crate::table) fn has_unapplied_puts(&self) -> bool {
        self.unapplied.load(Acquire) > 0
    }

    /// Adds a put. Returns its batch, and its index there. After index 0 the batch is new.
    ///
    /// Returns `None` unless `is_allowed`, which is called under the lock that [`OpenBatch::take`]
    /// needs. So a thread that forbids puts, and then takes the batch, gets all that were allowed.
    pub(in crate::table) fn add(
        &self,
        put: Put<'_>,
        is_allowed: impl FnOnce() -> bool,
    ) -> Option<(Arc<PutBatch>, usize)> {
        let mut open = self.batch.lock();
        if !is_allowed() {
            return None;
        }
        let batch = open.get_or_insert_with(|| {
            self.unapplied.fetch_add(1, Release);
            let bytes = Vec::with_capacity(PutBatch::FULL * USUAL_RECORD_BYTES);
            let puts = Vec::with_capacity(PutBatch::FULL);
            let content = Content { bytes, puts, is_left_to_callers: false };
            Arc::new(PutBatch { content: Mutex::new(content), outcomes: OnceLock::new() })
        });
        let Content { bytes, puts, .. } = &mut *batch.content.lock();
        let mut append = |part: &[u8]| {
            bytes.extend_from_slice(part);
            bytes.len() - part.len()..bytes.len()
        };
        let key = append(put.key);
        let value = append(put.value);
        puts.push(WaitingPut { key, value, expires: put.expires, waker: None });
        Some((Arc::clone(batch), puts.len() - 1))
    }

    /// Wakes the tasks of the open batch, so that they apply it themselves. The batch stays open.
    pub(in crate::table) fn leave_to_callers(&self) {
        let Some(batch) = self.batch.lock().clone() else { return };
        let mut content = batch.content.lock();
        content.is_left_to_callers = true;
        let wakers: Vec<_> = content.puts.iter_mut().filter_map(|put| put.waker.take()).collect();
        // A waker may run any code.
        drop(content);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Takes the batch, so that the next put opens a new one. The caller must close the batch.
    pub(in crate::table) fn take(&self) -> Option<Arc<PutBatch>> {
        self.batch.lock().take()
    }

    /// Begins to write a batch from [`OpenBatch::take`].
    pub(in crate::table) fn close<'b>(&'b self, batch: &'b PutBatch) -> ClosingBatch<'b> {
        let content = batch.content.lock();
        let outcomes = vec![PutOutcome::GivenBack; content.puts.len()];
        ClosingBatch { batch, unapplied: &self.unapplied, content: Some(content), outcomes }
    }
}

impl PutBatch {
    /// Number of puts from which a batch is applied at once.
    pub(in crate::table) const FULL: usize = 64;

    /// Returns the outcome of a put, or else keeps the waker of its task. Returns `None` if the
    /// caller has to apply the batch first.
    pub(in crate::table) fn poll_outcome(
        &self,
        index: usize,
        context: &Context<'_>,
    ) -> Poll<Option<&PutOutcome>> {
        if !self.is_applied() {
            let mut content = self.content.lock();
            // The outcomes may have been set during the wait for the lock.
            if !self.is_applied() && !content.is_left_to_callers {
                content.puts[index].waker = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
        Poll::Ready(self.outcomes.get().map(|outcomes| &outcomes[index]))
    }

    pub(in crate::table) fn is_applied(&self) -> bool {
        self.outcomes.get().is_some()
    }
}

impl Content {
    fn puts(&self) -> impl Iterator<Item = Put<'_>> {
        self.puts.iter().map(|WaitingPut { key, value, expires, .. }| {
            let key = &self.bytes[key.clone()];
            Put { key, value: &self.bytes[value.clone()], expires: *expires }
        })
    }
}

impl ClosingBatch<'_> {
    pub(in crate::table) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.content.iter().flat_map(|content| content.puts()).map(|put| put.key)
    }

    /// Calls `write` for one put after the other. `write` returns the put's sequence number.
    pub(in crate::table) fn write_each(
        &mut self,
        mut write: impl FnMut(Put<'_>) -> Result<u64, WriteError>,
    ) {
        let puts = self.content.iter().flat_map(|content| content.puts());
        for (put, outcome) in puts.zip(&mut self.outcomes) {
            *outcome = match write(put) {
                Ok(seq) => PutOutcome::Written(seq),
                Err(error) => PutOutcome::Failed(Box::new(error)),
            };
        }
    }

    /// Makes the outcomes known, and wakes the tasks whose puts were not written. Returns the
    /// wakers of the others with their sequence numbers, in ascending order.
    pub(in crate::table) fn publish(&mut self) -> Vec<(u64, Waker)> {
        let Some(mut content) = self.content.take() else { return Vec::new() };
        let puts = std::mem::take(&mut content.puts);
        let outcomes = self.batch.outcomes.get_or_init(|| std::mem::take(&mut self.outcomes));
        drop(content);
        self.unapplied.fetch_sub(1, Release);
        let mut written = Vec::with_capacity(puts.len());
        for (put, outcome) in puts.into_iter().zip(outcomes) {
            let Some(waker) = put.waker else { continue };
            match outcome {
                PutOutcome::Written(seq) => written.push((*seq, waker)),
                PutOutcome::Failed(_) | PutOutcome::GivenBack => waker.wake(),
            }
        }
        written
    }
}

impl Drop for ClosingBatch<'_> {
    fn drop(&mut self) {
        self.publish().into_iter().for_each(|(_, waker)| waker.wake());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::task::Wake;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Release);
        }
    }

    /// Adds a put whose task waits, and has `woken` as its waker.
    fn add(open: &OpenBatch, key: &[u8], woken: &Arc<WakeCounter>) -> Arc<PutBatch> {
        let (batch, index) = open.add(Put { key, value: b"", expires: None }, || true).unwrap();
        let waker = Waker::from(Arc::clone(woken));
        assert!(batch.poll_outcome(index, &Context::from_waker(&waker)).is_pending());
        batch
    }

    fn outcome(batch: &PutBatch, index: usize) -> Poll<Option<&PutOutcome>> {
        batch.poll_outcome(index, &Context::from_waker(Waker::noop()))
    }

    #[test]
    fn the_puts_of_a_batch_count_as_unapplied_until_all_are_written() {
        let open = OpenBatch::default();
        add(&open, b"a", &Arc::default());
        let batch = open.take().unwrap();
        let mut closing = open.close(&batch);
        closing.write_each(|_| Ok(1));
        assert!(open.has_unapplied_puts());
        closing.publish();
        assert!(!open.has_unapplied_puts());
    }

    #[test]
    fn a_batch_that_is_left_to_its_callers_wakes_them_and_keeps_their_puts() {
        let open = OpenBatch::default();
        let woken = Arc::default();
        let batch = add(&open, b"a", &woken);
        open.leave_to_callers();
        assert_eq!(woken.0.load(Acquire), 1);
        assert_eq!(outcome(&batch, 0), Poll::Ready(None));
        open.close(&open.take().unwrap()).write_each(|_| Ok(7));
        assert_eq!(outcome(&batch, 0), Poll::Ready(Some(&PutOutcome::Written(7))));
    }

    #[test]
    fn a_panic_of_the_writer_wakes_all_tasks_and_gives_the_unwritten_puts_back() {
        let open = OpenBatch::default();
        let woken = Arc::default();
        add(&open, b"a", &woken);
        add(&open, b"b", &woken);
        let batch = open.take().unwrap();
        let write = |put: Put<'_>| if put.key == b"a" { Ok(1) } else { panic!("a bug") };
        catch_unwind(AssertUnwindSafe(|| open.close(&batch).write_each(write))).unwrap_err();
        assert_eq!(woken.0.load(Acquire), 2);
        assert_eq!(outcome(&batch, 0), Poll::Ready(Some(&PutOutcome::Written(1))));
        assert_eq!(outcome(&batch, 1), Poll::Ready(Some(&PutOutcome::GivenBack)));
        assert!(!open.has_unapplied_puts());
    }
}
