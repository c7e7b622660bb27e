//! Pausing a table on this node for the lifetime of a guard.

use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::table::RawTable;
use crate::table::parts::turnstile::{Busy, Turnstile};
use std::convert::Infallible;
use std::future::Future;
use tokio::sync::SemaphorePermit;

/// Keeps a table paused on this node until the guard is dropped. Returned by
/// [`Table::pause`](crate::Table::pause).
#[must_use = "the pause ends as soon as the guard is dropped"]
pub struct PauseGuard {
    table: RawTable,
}

debug_as!(PauseGuard, guard, table: guard.table.name());

impl Drop for PauseGuard {
    fn drop(&mut self) {
        let table = &self.table;
        table.turnstile().open(|| {
            let id = table.id();
            let Ok(()) =
                table.engine().command::<Infallible>(|node, now| Ok(node.unpause(now, id)));
        });
    }
}

/// Turn of a writer that waited for the end of a pause; see [`RawTable::unpaused`]. Dropping it
/// lets the next waiting writer go.
struct Turn<'t> {
    turnstile: &'t Turnstile,
    /// Place in the queue; `None` if the writer did not have to wait.
    _place: Option<(SemaphorePermit<'t>, Busy<'t>)>,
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
    ///   asks for [`Ack::All`](crate::Ack::All) waits until its timeout.
    /// - The table asks for no syncs, and expired values are hidden but not removed.
    /// - Reads go on, and so do answers to the syncs of other nodes.
    /// - If this node is the leader, the atomic operations of the whole island wait. If another
    ///   node is the leader and has written since, no new leader can follow it before this node has
    ///   those writes.
    ///
    /// After the pause the table syncs with every linked node. A long pause costs a sync, but no
    /// memory.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{TableConfig, Node, WriteError};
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
        self.turnstile().close(|| self.engine().driver().lock().pause(self.id()));
        PauseGuard { table: self.clone() }
    }

    /// True if a large transaction keeps a thread waiting for the table's lock. Each further writer
    /// would occupy another thread, unless it waits for [`RawTable::decongested`] first.
    #[inline]
    pub fn is_congested(&self) -> bool {
        self.congestion().is_there()
    }

    /// Waits until a [congested](RawTable::is_congested) table has let a thread through.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn decongested(&self) {
        self.congestion().eased().await;
    }

    /// True if a writer has to wait: the table is paused, or writers that waited for the end of a
    /// pause have not all written yet. It costs one load of an atomic.
    #[inline]
    pub fn is_paused(&self) -> bool {
        !self.turnstile().is_free()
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
    /// A dropped call gives up its place in the queue.
    pub async fn unpaused(&self) -> Result<impl Send + use<'_>, WriteError> {
        let turnstile = self.turnstile();
        if turnstile.is_free() {
            return Ok(Turn { turnstile, _place: None });
        }
        self.stand_in_line(turnstile).await
    }

    async fn stand_in_line<'t>(&self, turnstile: &'t Turnstile) -> Result<Turn<'t>, WriteError> {
        // Count this writer as waiting now, so that later writers queue behind it.
        let busy = Busy::new(turnstile);
        let permit = self.while_running(turnstile.first_in_line()).await?;
        self.while_running(turnstile.no_guard()).await?;
        Ok(Turn { turnstile, _place: Some((permit, busy)) })
    }

    /// Calls `write` when it is this writer's turn. If the table is paused again before the write,
    /// the writer keeps its place in the queue.
    pub(crate) async fn in_turn<R>(
        &self,
        mut write: impl FnMut() -> Result<R, WriteError>,
    ) -> Result<R, WriteError> {
        // Fast path: nearly always the table is open and not paused, and no future is needed.
        if self.is_writable() && self.turnstile().is_free() {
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
        let turn = self.stand_in_line(self.turnstile()).await?;
        loop {
            match write() {
                Err(WriteError::Paused) => {
                    self.while_running(turn.turnstile.no_guard()).await?;
                }
                done => return done,
            }
        }
    }

    /// Returns the error of a write that timed out before its turn: the table was paused, or had
    /// not opened yet.
    pub(crate) fn waited_for(&self) -> WriteError {
        if self.is_writable() { WriteError::Paused } else { WriteError::NotReady }
    }

    async fn while_running<R>(&self, wait: impl Future<Output = R>) -> Result<R, WriteError> {
        tokio::select! {
            // Prefer a completed wait, even if the node stops at the same moment.
            biased;
            done = wait => Ok(done),
            () = self.access().running().cancelled() => {
                let is_dropped = self.is_withdrawn();
                Err(if is_dropped { WriteError::TableDropped } else { WriteError::Stopped })
            }
        }
    }

    pub(crate) fn turnstile(&self) -> &Turnstile {
        self.access().turnstile()
    }
}
