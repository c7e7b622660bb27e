//! The conditions under which a table takes a write. Writers check them without its lock.

use super::RawTable;
use crate::clock::{moment, monotonic};
use crate::debug_as;
use crate::error::WriteError;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;
use tombolo_core::Millis;
use tombolo_data::{Order, TableRules};
use tombolo_status::PauseStatus;

/// The place where a write is executed; from `WriteAccess::route`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// On the caller's thread, because the write needs no leader.
    Local,
    /// On the caller's thread, because this node is the leader and no request is waiting.
    LocalLeader,
    /// In the sequencer of the leader, which may be this node.
    Leader,
}

impl Route {
    /// Fails with [`WriteError::Ordered`] if the write needs a leader. Synchronous methods such as
    /// `RawTable::insert` fail even on the leader, so that they behave the same on every node.
    #[inline]
    pub(crate) fn require_local(self) -> Result<(), WriteError> {
        if self == Route::Local { Ok(()) } else { Err(WriteError::Ordered) }
    }
}

/// The life of a table as its writers see it: it opens, is led, pauses, and is withdrawn.
pub(crate) struct WriteAccess {
    is_open: AtomicBool,
    /// True if the table was dropped, or if another node's has replaced it before it was ever open.
    is_dropped: AtomicBool,
    /// Notified when the table opens, or is withdrawn.
    changed: Notify,
    /// True if this node holds the leases, as of the last release of the table's lock.
    leads: Arc<AtomicBool>,
    /// True while requests wait in the sequencer, or one runs there.
    is_busy: AtomicBool,
    pause_queue: PauseQueue,
    /// True if writes are accepted also while the node is short of memory.
    writes_when_full: AtomicBool,
    running: CancellationToken,
}

impl WriteAccess {
    /// Creates the access to a closed table. The machine keeps `leads` up to date.
    pub(crate) fn new(leads: Arc<AtomicBool>, node: &CancellationToken) -> WriteAccess {
        WriteAccess {
            is_open: false.into(),
            is_dropped: false.into(),
            changed: Notify::new(),
            leads,
            is_busy: false.into(),
            pause_queue: PauseQueue::default(),
            writes_when_full: false.into(),
            running: node.child_token(),
        }
    }

    /// Decides where a write runs that asks for `order`. One that needs the leader runs here only
    /// if this node holds the leases, and no request waits that it would overtake.
    #[inline]
    pub(crate) fn route(&self, rules: TableRules, order: Order) -> Route {
        if !rules.needs_leader(order) {
            return Route::Local;
        }
        // A paused table has no leader. Its writers go on to the lock, and find the pause there.
        let may_lead = self.leads() || !self.pause_queue.is_free();
        if may_lead && !self.is_busy() { Route::LocalLeader } else { Route::Leader }
    }

    /// Returns true if this node may execute requests by its leases. The commit checks again.
    #[inline]
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Acquire)
    }

    /// Returns true while a request has to wait for earlier ones.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Relaxed)
    }

    pub(crate) fn set_busy(&self, is_busy: bool) {
        self.is_busy.store(is_busy, Relaxed);
    }

    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Acquire)
    }

    #[inline]
    pub(crate) fn is_dropped(&self) -> bool {
        self.is_dropped.load(Acquire)
    }

    pub(crate) fn open(&self) {
        assert!(!self.is_dropped(), "a table that was withdrawn never works again");
        self.is_open.store(true, Release);
        self.changed.notify_waiters();
    }

    pub(crate) fn mark_dropped(&self) {
        // In this order, so that a writer that finds the table closed also learns why.
        self.is_dropped.store(true, Release);
        self.is_open.store(false, Release);
        self.changed.notify_waiters();
    }

    /// Returns a future that resolves when the table opens or is withdrawn, from this call on.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Returns the queue of the writers that wait while the table is paused.
    #[inline]
    pub(crate) fn pause_queue(&self) -> &PauseQueue {
        &self.pause_queue
    }

    pub(crate) fn accept_writes_when_full(&self) {
        self.writes_when_full.store(true, Relaxed);
    }

    #[inline]
    pub(crate) fn writes_when_full(&self) -> bool {
        self.writes_when_full.load(Relaxed)
    }

    /// Returns the token that is cancelled when the node ends, or the table was dropped.
    pub(crate) fn running(&self) -> &CancellationToken {
        &self.running
    }
}

// MERGED: Pausing a table on this node for the lifetime of a guard.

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

/// Turn of a writer that waited for the end of a pause; see [`RawTable::unpaused`]. Dropping it
/// lets the next waiting writer go.
struct WriterTurn<'t> {
    pause_queue: &'t PauseQueue,
    /// Place in the queue; `None` if the writer did not have to wait.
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
        self.pause_queue().add_guard(|| self.engine().driver().lock().pause(self.id()));
        PauseGuard { table: self.clone() }
    }

    /// True if a writer has to wait: the table is paused, or writers that waited for the end of a
    /// pause have not all written yet. It costs one load of an atomic.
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
    /// A dropped call gives up its place in the queue.
    pub async fn unpaused(&self) -> Result<impl Send + use<'_>, WriteError> {
        let pause_queue = self.pause_queue();
        if pause_queue.is_free() {
            return Ok(WriterTurn { pause_queue, _position: None });
        }
        self.enqueue_writer(pause_queue).await
    }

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

    /// Calls `write` when it is this writer's turn. If the table is paused again before the write,
    /// the writer keeps its place in the queue.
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

    /// Returns the error of a write that timed out before its turn: the table was paused, or had
    /// not opened yet.
    #[inline]
    pub fn waited_for(&self) -> WriteError {
        if self.is_writable() { WriteError::Paused } else { WriteError::NotReady }
    }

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

// MERGED: Queue of the writers that wait for a paused table.

/// The writers that wait for a paused table, in the order in which they came.
pub(crate) struct PauseQueue {
    /// Number of guards, of waiting writers, and of writers whose turn it is. At 0, a writer does
    /// not have to look at the queue.
    entries: AtomicUsize,
    guards: Mutex<PauseGuards>,
    /// Notified when the last guard is gone.
    unpaused: Notify,
    /// Admits one writer at a time, first come, first served.
    writers: Semaphore,
}

#[derive(Default)]
struct PauseGuards {
    count: usize,
    since: u64,
}

impl Default for PauseQueue {
    fn default() -> PauseQueue {
        PauseQueue {
            entries: AtomicUsize::new(0),
            guards: Mutex::default(),
            unpaused: Notify::new(),
            writers: Semaphore::new(1),
        }
    }
}

/// Guard for one count in `entries`. Dropping it decrements the count.
struct QueueEntry<'t>(&'t PauseQueue);

impl<'t> QueueEntry<'t> {
    fn new(pause_queue: &'t PauseQueue) -> QueueEntry<'t> {
        pause_queue.entries.fetch_add(1, SeqCst);
        QueueEntry(pause_queue)
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.0.entries.fetch_sub(1, SeqCst);
    }
}

impl PauseQueue {
    /// Returns the number of guards and the time of the first, or `None` without one.
    fn guards(&self) -> Option<(usize, u64)> {
        let guards = self.guards.lock();
        (guards.count > 0).then_some((guards.count, guards.since))
    }

    /// Returns the pause of the table, if there is one.
    pub(crate) fn status(&self) -> Option<PauseStatus> {
        self.guards().map(|(guards, since)| PauseStatus { since: moment(Millis(since)), guards })
    }

    /// Returns true if a writer need not wait.
    #[inline]
    fn is_free(&self) -> bool {
        self.entries.load(SeqCst) == 0
    }

    /// Adds a guard. The first one pauses the table.
    fn add_guard(&self, pause: impl FnOnce()) {
        let mut guards = self.guards.lock();
        // Count the guard before the pause begins. Otherwise a refused writer could find the
        // turnstile free, and retry at once.
        self.entries.fetch_add(1, SeqCst);
        guards.count += 1;
        if guards.count == 1 {
            guards.since = monotonic().0;
            pause();
        }
    }

    /// Removes a guard. The last one ends the pause.
    fn remove_guard(&self, unpause: impl FnOnce()) {
        let mut guards = self.guards.lock();
        debug_assert!(guards.count > 0, "each `PauseGuard` is added once and removed once");
        guards.count -= 1;
        if guards.count == 0 {
            // The lock is held until the table is open. So a writer that finds no guard can write
            // at once.
            unpause();
            self.unpaused.notify_waiters();
        }
        drop(guards);
        self.entries.fetch_sub(1, SeqCst);
    }

    /// Waits until the writers that came earlier have dropped their permits.
    async fn wait_until_first(&self) -> SemaphorePermit<'_> {
        self.writers.acquire().await.expect("the line is never closed")
    }

    /// Resolves once no guard is left.
    async fn wait_until_unpaused(&self) {
        loop {
            // Register for the notification first, so that an unpause right after the check is not
            // missed.
            let unpaused = self.unpaused.notified();
            if self.guards().is_none() {
                return;
            }
            unpaused.await;
        }
    }
}
