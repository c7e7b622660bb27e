//! Decides whether a table accepts a write now, and where the write must run.
//!
//! Every write asks these questions, and the table's lock may be held for seconds by a large
//! transaction. So [`WriteAccess`] answers them from atomics, without the lock. An answer may be
//! stale, and the commit therefore checks the leader lease and the pause again under the lock.
//!
//! A table starts *closed*, *opens* for writes after its initial sync, and may be *dropped* at any
//! time. A dropped table never opens again.
//!
//! # Pauses
//!
//! The application can pause an open table on its node with [`RawTable::pause`]. Writers that
//! arrive meanwhile wait in the [`PauseQueue`], which keeps their order. For example, task 1 writes
//! `x = 1` during a pause, and task 2 writes `x = 2` just after the pause has ended. Task 2 queues
//! behind task 1, so `x` ends up as 2.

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

/// Where a write is executed. Returned by [`RawTable::route`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// On the caller's thread, because the write needs no leader.
    Local,
    /// On the caller's thread, because this node is the leader and no earlier request is queued.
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

/// The state that a writer checks before it takes the table's lock.
pub(crate) struct WriteAccess {
    /// True while the table accepts writes.
    is_open: AtomicBool,
    /// True if the table was dropped, or was replaced by another node's table before it opened.
    ///
    /// Invariant: `is_dropped` never becomes false again, and a dropped table is never opened.
    is_dropped: AtomicBool,
    /// Notified when the table opens or is dropped.
    changed: Notify,
    /// True if this node is the leader and holds its leader leases. This is a copy of the core
    /// table's state, which is updated at each release of the table's lock.
    leads: Arc<AtomicBool>,
    /// True while the table has requests in this node's sequencer, queued or running.
    is_busy: AtomicBool,
    pause_queue: PauseQueue,
    /// True if writes are accepted even under memory pressure.
    writes_when_full: AtomicBool,
    /// Cancelled when the node stops, or once the records of a dropped table are freed.
    running: CancellationToken,
}

impl WriteAccess {
    /// Creates the state of a closed table. `LockedState` keeps `leads` up to date.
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

    /// Decides where a write with this `order` runs. A write that needs the leader runs on the
    /// caller's thread only if this node is the leader, and the write would overtake no queued
    /// request.
    #[inline]
    pub(crate) fn route(&self, rules: TableRules, order: Order) -> Route {
        if !rules.needs_leader(order) {
            return Route::Local;
        }
        // A paused table never counts as leading. Let its writers go on to the lock, where they
        // learn of the pause.
        let may_lead = self.leads() || !self.pause_queue.is_free();
        if may_lead && !self.is_busy() { Route::LocalLeader } else { Route::Leader }
    }

    /// Returns true if this node holds its leader leases. The commit checks that again.
    #[inline]
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Acquire)
    }

    /// Returns true while a new request would have to queue behind earlier ones.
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
        // Set `is_dropped` first, so that a writer that finds the table closed also learns why.
        self.is_dropped.store(true, Release);
        self.is_open.store(false, Release);
        self.changed.notify_waiters();
    }

    /// Returns a future that resolves the next time that the table opens or is dropped.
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

    /// Returns the token that is cancelled when the node stops, or shortly after the table is
    /// dropped.
    pub(crate) fn running(&self) -> &CancellationToken {
        &self.running
    }
}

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
    /// - If this node is the leader, the atomic operations of all its followers wait. If another
    ///   node is the leader and has written during the pause, no successor can take over until this
    ///   node has those writes.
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

    /// Calls `write` once the table is open and not paused, and all earlier writers have had their
    /// turn. If `write` fails because the table was paused again, it is retried after that pause,
    /// and keeps its position in the queue.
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
    /// the write was waiting for: the end of a pause, or the opening of the table.
    #[inline]
    pub fn waited_for(&self) -> WriteError {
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

/// The pause guards of a table, and the writers that wait for the pause to end, in the order of
/// their arrival.
pub(crate) struct PauseQueue {
    /// The number of guards plus the number of queued writers, including the writer whose turn it
    /// is. At 0, a writer can skip the queue, so the usual case costs one atomic load.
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
    /// The monotonic time at which the pause began, in milliseconds.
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

/// Counts one writer in [`PauseQueue::entries`] until it is dropped.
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
    /// Returns the number of guards and the time at which the pause began. `None` if there is no
    /// pause.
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

    /// Adds a guard. Calls `pause` if it is the first.
    fn add_guard(&self, pause: impl FnOnce()) {
        let mut guards = self.guards.lock();
        // Count the guard before the pause begins. Otherwise a refused writer could find the queue
        // free, and retry in a busy loop.
        self.entries.fetch_add(1, SeqCst);
        guards.count += 1;
        if guards.count == 1 {
            guards.since = monotonic().0;
            pause();
        }
    }

    /// Removes a guard. Calls `unpause` if it was the last.
    fn remove_guard(&self, unpause: impl FnOnce()) {
        let mut guards = self.guards.lock();
        debug_assert!(guards.count > 0, "each `PauseGuard` is added once and removed once");
        guards.count -= 1;
        if guards.count == 0 {
            // `guards` stays locked until the table is unpaused, so a writer that finds no guard
            // can write at once.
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
