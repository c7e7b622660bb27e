//! Pausing a table on this node, and waiting for the end of a pause.
//!
//! The [parent module](super) explains how the [`PauseQueue`] keeps the order of the writers.

use super::{PauseQueue, QueueEntry};
use crate::debug_as;
use crate::error::WriteError;
use crate::table::RawTable;
use std::convert::Infallible;
use tokio::sync::SemaphorePermit;

/// Keeps a table paused on this node until the guard is dropped. Returned by
/// `Table::pause`.
#[must_use = "the pause ends as soon as the guard is dropped"]
pub struct PauseGuard {
    table: RawTable,
}

debug_as!(PauseGuard, guard, table: guard.table.name());

impl Drop for PauseGuard {
    fn drop(&mut self) {
        let table = &self.table;
        table.pause_queue().remove_guard(|| {
            let id = table.id();
            let Ok(()) =
                table.engine().command::<Infallible>(|node, now| Ok(node.unpause(now, id)));
        });
    }
}

/// A writer's permission to write, from [`RawTable::unpaused`]. Dropping it admits the next writer
/// in the queue.
struct WriterTurn<'t> {
    pause_queue: &'t PauseQueue,
    /// The writer's position at the head of the queue. `None` if the writer did not have to wait.
    _position: Option<(SemaphorePermit<'t>, QueueEntry<'t>)>,
}

impl RawTable {
    /// Pauses the table on this node until the guard is dropped. That also happens when the task
    /// that owns the guard ends, panics or is aborted. With several guards the pause lasts until
    /// the last one is dropped.
    ///
    /// During the pause:
    ///
    /// - Local writes fail with [`WriteError::Paused`]. [`RawTable::unpaused`] and the writes of
    ///   typed tables wait instead, in the order in which they came.
    /// - Writes of other nodes are neither applied nor acknowledged. A writer on another node that
    ///   requires [`Ack::All`](crate::Ack::All) waits until its timeout.
    /// - The table requests no syncs, and expired values are hidden but not removed.
    /// - Reads continue, and the table still responds to the sync requests of other nodes.
    /// - If this node is the leader, the operations that need the leader, such as increments, wait
    ///   on all nodes.
    /// - If another node is the leader and writes during the pause, this node misses those writes.
    ///   Should that leader fail, no new leader can take over until this node has them.
    ///
    /// After the pause the table syncs with every linked node. A long pause costs a sync, but no
    /// memory.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo_node::{TableConfig, Node, WriteError};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let table = node.raw_table_with("stock", TableConfig::default()).await?;
    /// let guard = table.pause();
    /// assert_eq!(table.insert(b"nails", b"7", None), Err(WriteError::Paused));
    /// drop(guard);
    /// let turn = table.unpaused().await?;
    /// table.insert(b"nails", b"7", None)?;
    /// # drop(turn);
    /// # Ok(())
    /// # }
    /// ```
    pub fn pause(&self) -> PauseGuard {
        self.pause_queue().add_guard(|| self.engine().machine().lock().pause(self.id()));
        PauseGuard { table: self.clone() }
    }

    /// Returns true if a new writer would have to wait: the table is paused, or writers from an
    /// earlier pause are still queued. It costs one atomic load.
    #[inline]
    pub fn is_paused(&self) -> bool {
        !self.pause_queue().is_free()
    }

    /// Waits until the table is not paused and every writer that began to wait earlier has written.
    /// Returns this writer's turn: drop it after the write, so that the next writer can go. If
    /// there is nothing to wait for, the call costs one load of an atomic.
    ///
    /// The table may be paused again while the turn is held. The write then fails with
    /// [`WriteError::Paused`], and the caller should wait again.
    ///
    /// # Errors
    ///
    /// [`WriteError::TableDropped`] if the table is dropped first, [`WriteError::Stopped`] if the
    /// node stops.
    ///
    /// # Cancel safety
    ///
    /// A dropped call loses its position in the queue.
    pub async fn unpaused(&self) -> Result<impl Send + use<'_>, WriteError> {
        let pause_queue = self.pause_queue();
        if pause_queue.is_free() {
            return Ok(WriterTurn { pause_queue, _position: None });
        }
        self.enqueue_writer(pause_queue).await
    }

    /// Joins the queue, and waits until this writer is the first and the table is not paused.
    async fn enqueue_writer<'t>(
        &self,
        pause_queue: &'t PauseQueue,
    ) -> Result<WriterTurn<'t>, WriteError> {
        // Count this writer as waiting now, so that later writers queue behind it.
        let entry = QueueEntry::new(pause_queue);
        let permit = self.while_running(pause_queue.wait_until_first()).await?;
        self.while_running(pause_queue.wait_until_unpaused()).await?;
        Ok(WriterTurn { pause_queue, _position: Some((permit, entry)) })
    }

    /// Calls `write` once the table has finished its initial sync and is not paused, and all
    /// writers that began to wait earlier have written. If `write` fails because the table was
    /// paused again, it is retried after that pause, and keeps its position in the queue.
    pub async fn in_turn<R>(
        &self,
        mut write: impl FnMut() -> Result<R, WriteError>,
    ) -> Result<R, WriteError> {
        // Fast path: nearly always the table is open and not paused, and no future is needed.
        if self.is_writable() && self.pause_queue().is_free() {
            match write() {
                Err(WriteError::Paused) => {}
                done => return done,
            }
        }
        // Boxed, so that this rare wait does not enlarge the future of every write.
        Box::pin(self.wait_for_turn(write)).await
    }

    async fn wait_for_turn<R>(
        &self,
        mut write: impl FnMut() -> Result<R, WriteError>,
    ) -> Result<R, WriteError> {
        self.writable().await?;
        let turn = self.enqueue_writer(self.pause_queue()).await?;
        loop {
            match write() {
                Err(WriteError::Paused) => {
                    self.while_running(turn.pause_queue.wait_until_unpaused()).await?;
                }
                done => return done,
            }
        }
    }

    /// Returns the error for a write that timed out in [`RawTable::in_turn`]. The error names what
    /// the write was waiting for: the end of a pause, or the end of the table's initial sync.
    #[inline]
    pub fn wait_timeout_error(&self) -> WriteError {
        if self.is_writable() { WriteError::Paused } else { WriteError::NotReady }
    }

    /// Awaits `wait`, but fails if the node stops or the table is dropped first.
    async fn while_running<R>(&self, wait: impl Future<Output = R>) -> Result<R, WriteError> {
        tokio::select! {
            // Prefer a completed wait, even if the node stops at the same moment.
            biased;
            done = wait => Ok(done),
            () = self.access().running().cancelled() => {
                let is_dropped = self.is_dropped();
                Err(if is_dropped { WriteError::TableDropped } else { WriteError::Stopped })
            }
        }
    }

    fn pause_queue(&self) -> &PauseQueue {
        self.access().pause_queue()
    }
}
