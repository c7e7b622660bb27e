//! The clean shutdown of a node, and the permanent removal of a node from its cluster.
//!
//! A node that simply exits can lose data and stall its peers. For example, node A acknowledges a
//! write with `Ack::Local` and exits before B has received it. And if A was the leader, B's clients
//! wait until B notices that A is gone. So [`Node::leave`] takes these steps in order:
//!
//! 1. Put back the elements that pops have removed from their collections, if the caller cancelled
//!    the pop and never got them.
//! 2. Hand over the Raft leadership of the strict tables.
//! 3. Send the peers this node's writes, and then its published messages.
//! 4. Tell the peers that this node leaves (the *goodbye*), and wait until none of them has a
//!    pending request that depends on this node.
//! 5. Stop the engine, and write the last snapshots.
//!
//! Each wait for a peer has a timeout, so that an unreachable peer cannot prevent the shutdown.
//!
//! A node that an operator *removes* shuts down in the same way, but first marks its data
//! directory, so that it cannot rejoin by accident.

use super::Node;
use crate::clock::monotonic;
use crate::engine::Engine;
use crate::error::{StartError, StopReason};
use crate::table::take::is_putting_back;
use crate::timeouts::{
    HANDOVER_TIMEOUT, NODE_POLL_INTERVAL, REMOVAL_TIMEOUT, SHUTDOWN_FLUSH_TIMEOUT,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tombolo_core::{AdminError, NodeId};
use tombolo_io::{disk, timer};

/// Name of the file that marks the data directory of a node that was removed.
const REMOVED_MARKER: &str = "removed";

impl Node {
    /// Shuts the node down cleanly. Call this before the process exits, for example on `SIGTERM`.
    ///
    /// # Cancel safety
    ///
    /// The node continues to leave if the future is dropped. Call the method again to wait for the
    /// end.
    pub async fn leave(&self) {
        self.leave_for(StopReason::Left).await;
    }

    /// Starts the shutdown in a task of its own, unless it has started already, and waits for its
    /// end.
    pub(super) async fn leave_for(&self, reason: StopReason) {
        let left = CancellationToken::new();
        // Set `left` before the task starts. The task may stop the engine at once, and `stopped`
        // must then wait for the rest of the shutdown.
        if self.handle.left.set(left.clone()).is_ok() {
            let done = left.drop_guard();
            let node = self.clone();
            self.engine().runtime().spawn(async move {
                node.depart(reason).await;
                drop((node, done));
            });
        }
        self.handle.left.wait().cancelled().await;
        // The task has not run if the application has shut down the node's runtime.
        self.engine().stop(StopReason::Left);
    }

    /// Takes the steps of the shutdown; see the module's overview.
    async fn depart(&self, reason: StopReason) {
        let engine = self.engine();
        if engine.lifecycle().has_ended() {
            return;
        }
        self.handle.abandoned_takes.abandon_pending();
        if self
            .flush_while(HANDOVER_TIMEOUT, || is_putting_back(&self.handle.abandoned_takes))
            .await
        {
            tracing::error!(
                "this node is shutting down before it could put back the elements that cancelled \
                 pops had removed; these elements may be lost"
            );
        }
        self.handle.strict.hand_over().await;
        let begun = tokio::time::Instant::now();
        self.hand_over_writes().await;
        // The published messages were already being sent during `hand_over_writes`, so both steps
        // share one timeout. A second timeout would delay the last snapshot, and a supervisor may
        // kill the process before that snapshot is written.
        let left = HANDOVER_TIMEOUT.saturating_sub(begun.elapsed());
        if self.flush_while(left, || engine.links().topics().is_delivering()).await {
            tracing::warn!(
                "this node is shutting down before its published messages were delivered; \
                 subscribers may miss them"
            );
        }
        self.lead_until_peers_reply(HANDOVER_TIMEOUT.saturating_sub(begun.elapsed())).await;
        let linked = engine.mesh().links();
        engine.say_goodbye();
        // If this node stopped with a peer's request still open, that peer could not tell whether
        // the request took effect.
        self.flush_while(SHUTDOWN_FLUSH_TIMEOUT, || !engine.machine().lock().is_released()).await;
        if self.snapshots.is_none() {
            warn_if_data_is_lost(engine, linked.iter().map(|link| link.peer()));
        }
        engine.stop(reason);
        // The runtime that owns the port may be blocked.
        let _ = timer::timeout(SHUTDOWN_FLUSH_TIMEOUT, engine.lifecycle().port_freed()).await;
        if let Some(snapshots) = &self.snapshots {
            let _ = timer::timeout(HANDOVER_TIMEOUT, self.handle.strict.ended()).await;
            snapshots.finish(engine).await;
        }
    }

    /// If this node leads any table, delays the shutdown until each peer has replied to a ping or
    /// lost its link, for at most `limit`. The node keeps leading meanwhile.
    ///
    /// The next election may need every peer. For example, A leaves while B is suspended. C alone
    /// is no majority without B, so its clients would wait until the link to B has timed out.
    async fn lead_until_peers_reply(&self, limit: Duration) {
        let engine = self.engine();
        let leads = engine.machine().lock().leads_any_table();
        if leads {
            let since = monotonic();
            self.flush_while(limit, || engine.probe_peers_unseen_since(since)).await;
        }
    }

    /// Waits, for a limited time, until the peers have all of this node's writes.
    async fn hand_over_writes(&self) {
        let engine = self.engine();
        let mut unshared = engine.machine().lock().unshared();
        let mut is_alone_with_writes = || {
            engine.machine().lock().drop_shared(&mut unshared);
            !unshared.is_empty()
        };
        let is_ahead = || engine.tables().all().iter().any(|table| table.is_ahead());
        self.flush_while(SHUTDOWN_FLUSH_TIMEOUT, || is_alone_with_writes() || is_ahead()).await;
        if !is_alone_with_writes() {
            return;
        }
        tracing::info!("before shutting down, sending the writes that no other node has yet");
        if let Some(snapshots) = &self.snapshots {
            // Save first: a supervisor may kill the process before the peers have all writes.
            snapshots.save(engine).await;
        }
        if self.flush_while(HANDOVER_TIMEOUT, is_alone_with_writes).await {
            tracing::warn!(
                "this node is shutting down with writes that no other node has; unless it has \
                 saved them in its data directory, they are lost"
            );
        }
    }

    /// Flushes the queues to the peers while `is_pending` returns true, for at most `limit`.
    /// Returns true if the limit was reached.
    async fn flush_while(&self, limit: Duration, mut is_pending: impl FnMut() -> bool) -> bool {
        let engine = self.engine();
        let begun = tokio::time::Instant::now();
        // A stopped node has no links left to flush.
        while !engine.lifecycle().has_ended() && is_pending() {
            if begun.elapsed() >= limit {
                return true;
            }
            engine.mesh().flush();
            timer::sleep(Duration::from_millis(5)).await;
        }
        false
    }

    /// Waits until the node has stopped, and returns the reason. If the node is
    /// [leaving](Node::leave), this includes the wait for its last snapshots.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn stopped(&self) -> StopReason {
        let reason = self.engine().lifecycle().stopped().await;
        if let Some(left) = self.handle.left.get() {
            left.cancelled().await;
        }
        reason
    }

    // Permanent removal of a node

    /// Starts a task that shuts the node down once it learns that it was removed. `dir` is the
    /// node's data directory.
    pub(crate) fn leave_when_removed(&self, dir: Option<PathBuf>) {
        let node = Node { handle: self.handle.non_owning(None), ..self.clone() };
        self.engine().spawn(async move {
            node.handle.strict.removed().await;
            tracing::warn!("an operator has removed this node: it leaves its cluster permanently");
            let mark = move || dir.map_or(Ok(()), |dir| disk::save(&dir.join(REMOVED_MARKER), &[]));
            // A disk that hangs must not keep the node in its cluster.
            let marked =
                timer::timeout(REMOVAL_TIMEOUT / 4, node.engine().runtime().spawn_blocking(mark));
            if !matches!(marked.await, Ok(Ok(Ok(())))) {
                tracing::error!(
                    "cannot mark the data directory as that of a removed node; do not start a \
                     node with this directory"
                );
            }
            node.leave_for(StopReason::Removed).await;
        });
    }

    /// See [`Admin::remove`](crate::admin::Admin::remove).
    pub(super) async fn remove_other(&self, name: &str) -> Result<bool, AdminError> {
        if name == self.name() {
            let text =
                format!("{name} is this node; send the request to another node to remove it");
            return Err(AdminError::Cluster(text));
        }
        let is_known = self.status().nodes.iter().any(|member| member.name == name);
        let was_voter = self.handle.strict.retire(name).await?;
        let forgotten = async {
            let mut notified_link = None;
            while let Err(AdminError::Up(_)) = self.admin().forget(name) {
                let link = self.engine().mesh().named(name);
                let is_new =
                    |link: &_| notified_link.as_ref().is_none_or(|it| !Arc::ptr_eq(it, link));
                if let Some(link) = link.filter(is_new) {
                    self.handle.strict.notify_removed(&link)?;
                    notified_link = Some(link);
                }
                timer::sleep(NODE_POLL_INTERVAL).await;
            }
            Ok::<_, AdminError>(is_known || was_voter)
        };
        timer::timeout(REMOVAL_TIMEOUT, forgotten).await.unwrap_or_else(|_| {
            let text = format!(
                "{name} is no longer a voter, but is still running; stop it, and remove it again"
            );
            Err(AdminError::Cluster(text))
        })
    }
}

/// Fails if `dir` is the data directory of a node that was removed.
pub(crate) fn check_not_removed(dir: &Path) -> Result<(), StartError> {
    let file = dir.join(REMOVED_MARKER);
    if !disk::exists(&file) {
        return Ok(());
    }
    let reason =
        "this node was removed from its cluster. To add it again, empty its data directory";
    Err(StartError::Unreadable { file, reason: reason.to_owned() })
}

/// Logs an error if this node's data is about to be lost: the node has records, and all peers in
/// `linked` are shutting down too. `linked` has the peers from just before this node announced its
/// own shutdown. Call this only for a node without a data directory.
fn warn_if_data_is_lost<'a>(engine: &Engine, mut linked: impl Iterator<Item = &'a NodeId>) {
    let stays = |peer: &NodeId| {
        let node = engine.machine().lock();
        node.nodes().named(&peer.name).is_some_and(|known| !known.node.left)
    };
    let tables = engine.tables().all();
    if linked.any(stays) || tables.iter().all(|table| table.peek_core(|it| it.is_empty())) {
        return;
    }
    tracing::error!(
        "DATA IS LOST: this node is stopping with what may be the only copy of its tables. It has \
         no data directory, and no linked node keeps running. To keep the data next time, set \
         `data-dir`, or run `tombolo backup` first"
    );
}
