//! The end of a node.

use super::{Node, only_copy};
use crate::clock::steady;
use crate::model::error::StopReason;
use crate::table::taking::is_putting_back;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tombolo_platform::timer;

/// Time that a leaving node spends at most on handing over writes that no other node has.
const HAND_OVER: Duration = Duration::from_secs(15);

/// Time that a leaving node waits at most for all peers to receive its writes, and to release it.
const CATCH_UP: Duration = Duration::from_secs(1);

impl Node {
    /// Shuts the node down cleanly. Call this before the process exits, for example on `SIGTERM`.
    ///
    /// The node waits until its peers have its writes, and replies to the requests that are in
    /// flight. It tells the peers that it is leaving, so they report it as `left` instead of
    /// `down`. Then it stops, frees its port, and writes a last snapshot of each table if it has a
    /// data directory. Every call returns only when all this is done. A node that has already
    /// [stopped for another reason](StopReason) does none of this.
    ///
    /// Leaving normally takes at most 2 s. It can take longer in these cases:
    ///
    /// - If pops were [cancelled](crate#dropping-a-future), the node first waits up to 15 s until
    ///   their elements are back in their lists. Pops that are still waiting count as cancelled.
    ///   They fail with [`WriteError::Stopped`](crate::WriteError::Stopped), and so do later pops.
    /// - A voter of strict tables hands over its vote and its leadership, which takes up to 5 s.
    /// - If the node has writes that no other node has, or published messages that have not
    ///   arrived, it waits up to 17 s instead of 2 s. This can happen right after a network
    ///   partition. Within these 17 s, a leader also keeps leading until its connection to a
    ///   suspended peer has closed.
    ///
    /// # Cancel safety
    ///
    /// The node continues to leave if the future is dropped. Call the method again to wait for the
    /// end.
    #[doc(alias = "shutdown")]
    #[doc(alias = "close")]
    pub async fn leave(&self) {
        self.leave_for(StopReason::Left).await;
    }

    pub(super) async fn leave_for(&self, reason: StopReason) {
        let left = CancellationToken::new();
        // Set before the task begins, which may stop the node at once: `stopped` must then wait.
        if self.handle.left.set(left.clone()).is_ok() {
            let done = left.drop_guard();
            let node = self.clone();
            self.engine().runtime().spawn(async move {
                node.depart(reason).await;
                drop((node, done));
            });
        }
        self.handle.left.wait().cancelled().await;
        // The task has not run if the program has ended the node's runtime.
        self.engine().stop(StopReason::Left);
    }

    async fn depart(&self, reason: StopReason) {
        let engine = self.engine();
        if engine.life().has_ended() {
            return;
        }
        self.handle.strays.abandon_takers();
        if self.flush_while(HAND_OVER, || is_putting_back(&self.handle.strays)).await {
            tracing::error!(
                "this node is shutting down before it could put back the elements that cancelled \
                 pops had removed; these elements may be lost"
            );
        }
        self.handle.strict.hand_over().await;
        let begun = tokio::time::Instant::now();
        self.hand_over().await;
        // Messages have travelled meanwhile. A supervisor does not wait for ever for the snapshot.
        let left = HAND_OVER.saturating_sub(begun.elapsed());
        if self.flush_while(left, || engine.links().topics().is_delivering()).await {
            tracing::warn!(
                "this node is shutting down before its published messages were delivered; \
                 subscribers may miss them"
            );
        }
        self.lead_until_peers_answer(HAND_OVER.saturating_sub(begun.elapsed())).await;
        let linked = engine.mesh().links();
        engine.say_goodbye();
        // A request that this node took along would be uncertain.
        self.flush_while(CATCH_UP, || !engine.driver().lock().is_released()).await;
        if self.snapshots.is_none() {
            only_copy::report(engine, linked.iter().map(|link| &link.peer));
        }
        engine.stop(reason);
        // The runtime that owns the port may be blocked.
        let _ = timer::timeout(CATCH_UP, engine.life().port_freed()).await;
        if let Some(snapshots) = &self.snapshots {
            let _ = timer::timeout(HAND_OVER, self.handle.strict.ended()).await;
            snapshots.finish(engine).await;
        }
    }

    /// Keeps leading until each peer has answered or its link has ended, for at most `limit`.
    ///
    /// The next election may need every peer. For example, A leaves while B is suspended. C alone
    /// is no majority without B, so its clients would wait until the link to B has timed out.
    async fn lead_until_peers_answer(&self, limit: Duration) {
        let engine = self.engine();
        let leads = engine.driver().lock().leads_any_table();
        if leads {
            let since = steady();
            self.flush_while(limit, || engine.probe_peers_unseen_since(since)).await;
        }
    }

    /// Waits, for a limited time, until the peers have all of this node's writes.
    async fn hand_over(&self) {
        let engine = self.engine();
        let mut unshared = engine.driver().lock().unshared();
        let mut is_alone_with_writes = || {
            engine.driver().lock().drop_shared(&mut unshared);
            !unshared.is_empty()
        };
        let is_ahead = || engine.tables().all().iter().any(|table| table.is_ahead());
        self.flush_while(CATCH_UP, || is_alone_with_writes() || is_ahead()).await;
        if !is_alone_with_writes() {
            return;
        }
        tracing::info!("before shutting down, sending the writes that no other node has yet");
        if let Some(snapshots) = &self.snapshots {
            // Save first: a supervisor may kill the process before the peers have all writes.
            snapshots.save(engine).await;
        }
        if self.flush_while(HAND_OVER, is_alone_with_writes).await {
            tracing::warn!(
                "this node is shutting down with writes that no other node has; unless it has \
                 saved them in its data directory, they are lost"
            );
        }
    }

    /// Flushes the queues to the peers while `lasts` returns true, for at most `limit`. Returns
    /// true if the limit was reached.
    async fn flush_while(&self, limit: Duration, mut lasts: impl FnMut() -> bool) -> bool {
        let engine = self.engine();
        let begun = tokio::time::Instant::now();
        // A stopped node has no links left to flush.
        while !engine.life().has_ended() && lasts() {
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
        let reason = self.engine().life().stopped().await;
        if let Some(left) = self.handle.left.get() {
            left.cancelled().await;
        }
        reason
    }
}
