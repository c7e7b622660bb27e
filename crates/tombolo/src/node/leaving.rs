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
    /// Leaves the cluster. Waits until the peers have this node's writes, and says goodbye, so that
    /// they do not count it as down. Answers the requests that are on their way to it. Then stops
    /// the node, frees its port, and writes a last snapshot of each table if snapshots are enabled.
    /// Every call returns only when all that is done. A node that [had to stop](StopReason) does
    /// none of it.
    ///
    /// A voter of strict tables first hands its vote and its lead over, in 5 s at most. Then
    /// leaving takes two seconds at most, or 17 s if the node has writes that no other node has, or
    /// published messages that have not arrived. That can happen right after a split. A leader also
    /// keeps leading, within those 17 s, until its link to a suspended peer has ended. Before that,
    /// it waits for at most 15 s until the values of dropped pops are back. Pops that have not
    /// returned yet count as dropped. They fail with
    /// [`WriteError::Stopped`](crate::WriteError::Stopped), and so do later ones.
    ///
    /// # Cancel safety
    ///
    /// The node goes on leaving if the call is dropped. Another call waits for the end.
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
            tracing::error!("this node leaves before the values of dropped calls are back");
        }
        self.handle.strict.hand_over().await;
        let begun = tokio::time::Instant::now();
        self.hand_over().await;
        // Messages have travelled meanwhile. A supervisor does not wait for ever for the snapshot.
        let left = HAND_OVER.saturating_sub(begun.elapsed());
        if self.flush_while(left, || engine.links().topics().is_delivering()).await {
            tracing::warn!("this node leaves before its published messages have arrived");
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
        tracing::info!("passing on writes that no other node has");
        if let Some(snapshots) = &self.snapshots {
            // Save first: a supervisor may kill the process before the peers have all writes.
            snapshots.save(engine).await;
        }
        if self.flush_while(HAND_OVER, is_alone_with_writes).await {
            tracing::warn!("this node leaves with writes that no other node has");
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

    /// Waits until the node has stopped, and returns the reason. If the node [leaves](Node::leave),
    /// that includes its last snapshots.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn stopped(&self) -> StopReason {
        let reason = self.engine().life().stopped().await;
        if let Some(left) = self.handle.left.get() {
            left.cancelled().await;
        }
        reason
    }
}
