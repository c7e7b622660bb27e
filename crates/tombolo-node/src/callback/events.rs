//! The events of a node, and the hooks that are called with them.
//!
//! The engine must never wait for the application. So it sends each [`NodeEvent`] into a bounded
//! broadcast channel, and each [`EventStream`] or [`Hook`] reads at its own pace. A listener that
//! falls too far behind gets [`NodeEvent::Missed`] in place of the oldest events.
//!
//! The hooks for nodes that go down have a second channel, which carries a [`CleanupGuard`]. The
//! guard keeps a hook from deleting what the node writes after it has come back.

use super::CallbackRunner;
use crate::clock::ClockOffset;
use futures_core::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::broadcast;
use tokio_util::sync::{CancellationToken, ReusableBoxFuture};
use tombolo_core::{EntryRef, Incarnation, NodeId, TableId, VersionVector};
use tombolo_io::task;

/// Number of events that a listener may be behind before it misses the oldest.
const EVENT_BACKLOG: usize = 1_024;

/// An event on this node or in its cluster, from [`Node::events`](crate::Node::events) or
/// [`NodeBuilder::on_event`](crate::NodeBuilder::on_event).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum NodeEvent {
    /// Another node is up: this node can now reach it.
    NodeUp {
        /// Name of the node.
        node: String,
    },
    /// Another node is down or has left. A node that is down may have crashed, or may still be
    /// running on the other side of a network partition. In tables with
    /// [`OwnerDown::Hide`](crate::OwnerDown::Hide), its records are already hidden.
    NodeDown {
        /// Name of the node.
        node: String,
        /// True if the node shut down cleanly.
        left: bool,
    },
    /// A key has an unresolved conflict: it was written concurrently, and the table's conflict
    /// policy did not pick a value. All values are kept until you write the key, or call
    /// `Table::resolve`.
    Conflict {
        /// Name of the table.
        table: String,
        /// The key, as stored bytes.
        key: Vec<u8>,
        /// Why the conflict policy did not pick a value.
        cause: String,
    },
    /// A table has finished a sync with one peer, in which this node received the records that it
    /// lacked.
    Synced {
        /// Name of the table.
        table: String,
        /// Name of the peer.
        peer: String,
        /// Number of records that came from the peer.
        brought: u64,
        /// The number of values that this node removed, because the peer knew that they had been
        /// deleted or overwritten.
        removed: u64,
        /// Number of keys that are in conflict because of the sync.
        conflicts: u64,
    },
    /// A table is now synced with every connected node.
    Complete {
        /// Name of the table.
        table: String,
    },
    /// A network partition has healed, but a table is not merged with a peer's copy: both sides
    /// wrote to the table, and its configuration blocks the merge. Both sides keep serving their
    /// own data. See [`Admin::approve`](crate::admin::Admin::approve) and
    /// [`Admin::choose_side`](crate::admin::Admin::choose_side).
    MergeBlocked {
        /// Name of the table.
        table: String,
        /// Name of the peer.
        peer: String,
    },
    /// A blocked merge has ended, and the table is merged with the peer's copy.
    MergeUnblocked {
        /// Name of the table.
        table: String,
        /// Name of the peer.
        peer: String,
    },
    /// The configuration of a table has changed.
    Altered {
        /// Name of the table.
        table: String,
        /// The new table configuration, as text.
        config: String,
    },
    /// A table was dropped, on this node or another.
    Dropped {
        /// Name of the table.
        table: String,
    },
    /// One of the application's callbacks (a hook, a conflict function or a discovery backend) has
    /// panicked or hangs. The node keeps running. The event is sent once for each callback and
    /// table; [`Status::faults`](crate::Status) counts further failures.
    Fault {
        /// The name of the callback.
        what: String,
        /// Table that the function was called for; `None` if it belongs to no table.
        table: Option<String>,
        /// Description of the fault.
        cause: String,
    },
    /// A machine's clock differs from the cluster's time by more than
    /// [`NodeBuilder::max_drift`](crate::NodeBuilder::max_drift), or is back within that limit.
    /// While its clock is wrong, the node uses the time of the other nodes.
    Clock {
        /// Name of the node on that machine. It may be this node.
        node: String,
        /// Offset of the clock from the cluster time.
        offset: tombolo_status::ClockOffset,
        /// True if the clock is off by too much, false once it is back within the limit.
        wrong: bool,
    },
    /// The listener fell more than 1,024 events behind, and the oldest events were dropped. Read
    /// the [status](crate::Node::status) and the unresolved keys again.
    Missed {
        /// The number of events that were dropped.
        events: u64,
    },
}

/// The sending ends of a node's event channels.
#[derive(Clone)]
pub(crate) struct Events {
    sender: broadcast::Sender<NodeEvent>,
    node_downs: broadcast::Sender<Arc<CleanupGuard>>,
}

impl Default for Events {
    fn default() -> Events {
        Events {
            sender: broadcast::Sender::new(EVENT_BACKLOG),
            node_downs: broadcast::Sender::new(EVENT_BACKLOG),
        }
    }
}

impl Events {
    pub(crate) fn emit(&self, event: NodeEvent) {
        // An error only means that there is no listener.
        let _ = self.sender.send(event);
    }

    /// Notifies the `on_node_down` hooks that a node went down. `make_guard` is called only if
    /// there is such a hook.
    pub(crate) fn emit_node_down(&self, make_guard: impl FnOnce() -> CleanupGuard) {
        if self.node_downs.receiver_count() > 0 {
            let _ = self.node_downs.send(Arc::new(make_guard()));
        }
    }

    pub(crate) fn listen(&self, running: CancellationToken) -> EventStream {
        EventStream { next: ReusableBoxFuture::new(self.all(running).step()) }
    }

    pub(crate) fn all(&self, running: CancellationToken) -> Listener<NodeEvent> {
        let on_lag = |events| Some(NodeEvent::Missed { events });
        Listener { receiver: self.sender.subscribe(), running, on_lag }
    }

    pub(crate) fn node_downs(&self, running: CancellationToken) -> Listener<Arc<CleanupGuard>> {
        Listener { receiver: self.node_downs.subscribe(), running, on_lag: |_| None }
    }
}

/// A stream of a node's events, from [`Node::events`](crate::Node::events). It has the events that
/// occur after its creation.
///
/// The stream ends when the node stops. A listener that falls behind gets [`NodeEvent::Missed`].
pub struct EventStream {
    next: ReusableBoxFuture<'static, (Option<NodeEvent>, Listener<NodeEvent>)>,
}

impl fmt::Debug for EventStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EventStream").finish_non_exhaustive()
    }
}

impl EventStream {
    /// Returns the next event, or `None` once the node has stopped.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no item of the stream is lost.
    pub async fn next(&mut self) -> Option<NodeEvent> {
        // The pending receive is stored in `self`, so it goes on when the caller drops this future.
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for EventStream {
    type Item = NodeEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<NodeEvent>> {
        let (event, listener) = ready!(self.next.poll(context));
        self.next.set(listener.step());
        Poll::Ready(event)
    }
}

/// The receiving end of one kind of event.
pub(crate) struct Listener<E> {
    receiver: broadcast::Receiver<E>,
    /// Cancelled when the node ends.
    running: CancellationToken,
    /// Called with the number of events that this listener has missed by reading too slowly.
    /// Returns an event to deliver in their place, or `None` to skip them silently.
    on_lag: fn(u64) -> Option<E>,
}

impl<E: Clone> Listener<E> {
    pub(crate) async fn next(&mut self) -> Option<E> {
        loop {
            let event = tokio::select! {
                // Poll events first, so that a listener still gets those that were sent before the
                // node stopped.
                biased;
                event = self.receiver.recv() => event,
                () = self.running.cancelled() => return None,
            };
            match event {
                Ok(event) => return Some(event),
                Err(broadcast::error::RecvError::Lagged(missed)) => {
                    tracing::warn!(
                        missed,
                        "a listener has missed node events, because it reads them too slowly"
                    );
                    if let Some(event) = (self.on_lag)(missed) {
                        return Some(event);
                    }
                }
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    }

    async fn step(mut self) -> (Option<E>, Listener<E>) {
        (self.next().await, self)
    }
}

/// Function that is called with every event of one kind.
pub(crate) struct Hook<E> {
    /// Name of the hook in the node's status and in the log.
    pub(crate) name: String,
    pub(crate) call: Box<dyn Fn(&E) + Send>,
}

impl<E: Send + 'static> Hook<E> {
    /// Calls the hook on a thread that may block. Returns it for the next event, also after a
    /// panic. `None` if the runtime shuts down.
    pub(crate) async fn run(self, event: E, runner: &Arc<CallbackRunner>) -> Option<Hook<E>> {
        let runner = Arc::clone(runner);
        // Hooks need not be `Sync`, so the hook itself moves to the blocking thread and back.
        let call = task::spawn_blocking(move || {
            // `CallbackRunner::call` has already reported a panic.
            let _ = runner.call(&self.name, None, || (self.call)(&event));
            self
        });
        call.await.ok()
    }
}

/// Calls one hook with each event in turn. A slow hook delays only its own next events.
pub(crate) async fn run_hook(
    mut events: Listener<NodeEvent>,
    mut hook: Hook<NodeEvent>,
    runner: Arc<CallbackRunner>,
) {
    while let Some(event) = events.next().await {
        let Some(called) = hook.run(event, &runner).await else { return };
        hook = called;
    }
}

/// Protects the new records of a node from a hook that cleans up after that node.
///
/// Suppose that node B goes down, and a hook on node A starts to delete B's sessions. The hook may
/// run for any length of time. Meanwhile B restarts and writes a new session, which can reach A
/// through any peer. The hook must not delete that session, and replication cannot wait for the
/// hook.
///
/// So A records what it knew at the moment when B went down. The hook gets table handles with this
/// guard, and their writes leave alone every record that B may have written since.
pub(crate) struct CleanupGuard {
    /// The process that went down.
    pub(crate) node: NodeId,
    /// The next process with the same node name, if it was already known.
    pub(crate) successor: Option<NodeId>,
    /// The known processes of all other nodes, whose records need no protection. They include this
    /// process, unless this process is the `successor`.
    pub(crate) others: BTreeSet<Incarnation>,
    /// The version vector of each table at the moment when the node went down. The writes that it
    /// covers are old, so the hook may remove them.
    pub(crate) seen: BTreeMap<TableId, VersionVector>,
}

impl CleanupGuard {
    /// Returns true if the hook must leave `entry` alone, because the node that went down may have
    /// written it afterwards.
    pub(crate) fn protects(
        &self,
        table: TableId,
        offset: ClockOffset,
        entry: &EntryRef<'_>,
    ) -> bool {
        let owner = entry.owner();
        // Usually a version's owner is also its writer. There are two exceptions: a TTL update
        // keeps the owner of the value that it updates, and every record in a strict table is owned
        // by the Raft log.
        let is_anonymous = entry.meta.original.is_some() || owner == Incarnation::LOG;
        let is_of_successor = self.successor.as_ref().is_some_and(|next| {
            let is_later = offset.to_cluster(entry.timestamp.millis()).0 >= next.started / 1_000;
            owner == next.incarnation() || is_anonymous && is_later && !self.others.contains(&owner)
        });
        let is_old = self.seen.get(&table).is_some_and(|seen| seen.covers(entry.dot));
        // A new write is known to be another node's only if its process is in `others`. An
        // incarnation does not reveal its node name, so any unknown process may be the failed node
        // after a restart.
        let is_of_others = self.others.contains(&owner)
            && (!is_anonymous || self.others.contains(&entry.dot.origin));
        // A conflict resolution is owned by the node that resolved the conflict, but may contain a
        // new value of the node that went down.
        is_of_successor || !is_old && (!is_of_others || entry.meta.is_resolution)
    }
}
