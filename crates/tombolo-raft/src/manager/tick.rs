//! The manager's loop, and the work of a tick.

use super::state::Manager;
use crate::directory::Directory;
use crate::group::Group;
use crate::host::Stage;
use crate::replica::Replica;
use crate::rules::{self, ClusterId, NodeState};
use crate::status;
use crate::timeouts::{FAST_TICK, LEADER_TRANSFER_TIMEOUT, LOG_IDLE_AFTER, TICK};
use crate::types::Metrics;
use futures_util::future::BoxFuture;
use openraft::storage::RaftLogStorage;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_platform::random;

impl Group {
    /// Runs this node's part until `stop`, and then closes the files.
    pub fn run(
        self: Arc<Self>,
        dir: Option<Directory>,
        mut stop: BoxFuture<'_, ()>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut manager = Manager::new(Arc::clone(&self), dir);
            let resumed = manager.resume().await;
            manager.handle_fault(resumed).await;
            manager.set_stage(Stage::Loaded);
            loop {
                let is_needed = self.is_needed.load(Relaxed);
                if is_needed {
                    let done = manager.tick().await;
                    manager.handle_fault(done).await;
                }
                tokio::select! {
                    () = &mut stop => break,
                    () = self.wakeup.notified() => {}
                    () = tokio::time::sleep(manager.pause()), if is_needed => {}
                }
            }
            manager.fault.take().and_then(|fault| fault.check).inspect(|check| check.abort());
            manager.stop_replica().await;
        })
    }
}

impl Manager {
    async fn tick(&mut self) -> io::Result<()> {
        self.retry_files().await?;
        self.refresh_peers();
        self.bind_or_bootstrap().await?;
        let replica = self.group.replica();
        if let Some(error) = replica.as_ref().and_then(|replica| replica.fault()) {
            return Err(io::Error::other(error));
        }
        let metrics = replica.as_ref().map(|replica| replica.metrics());
        let mut last_entry = None;
        if let (Some(replica), Some(metrics)) = (&replica, &metrics) {
            assert_eq!(
                replica.member_id, self.node_state.member_id,
                "peers are told the seat that runs"
            );
            let has_disk = replica.state_machine.dir().is_some();
            assert_eq!(self.node_state.can_vote, has_disk, "only a seat on disk offers to vote");
            last_entry = replica.log.clone().get_log_state().await?.last_log_id;
            self.node_state.has_entries |= metrics.last_log_index.is_some();
            self.change_members(replica, metrics);
            // Behind a disk that hangs, the calls could wait too.
            if !replica.log.hangs() {
                self.initialize_group(replica, metrics).await;
                self.compact(replica, metrics).await;
            }
        }
        self.publish(replica.as_deref().zip(metrics.as_ref()), last_entry);
        if let (Some(replica), Some(metrics)) = (&replica, &metrics)
            && self.can_recover_without_loss(replica, metrics).await?
        {
            tracing::warn!(
                "the other voter has lost its files, and this node has all writes; recovering the \
                 strict tables automatically"
            );
            return self.recover().await;
        }
        let Some(recovery) = self.group.recovery.lock().take() else { return Ok(()) };
        let mut result = self.may_recover(metrics.as_ref()).map(|()| {
            let members = metrics.map(|metrics| self.members(&metrics)).unwrap_or_default();
            status::recovered(&self.group.name, &members)
        });
        let done = if result.is_ok() { self.recover().await } else { Ok(()) };
        match (&done, &result) {
            (Err(error), _) => result = Err(format!("the recovery has failed: {error}")),
            (Ok(()), Ok(lost)) => tracing::warn!("{lost}"),
            (Ok(()), Err(_)) => {}
        }
        // The operator may have gone.
        let _ = recovery.send(result);
        done
    }

    /// Returns the time until the next tick, which is short while a leader is about to take over.
    fn pause(&self) -> Duration {
        if self.group.hurried_at.lock().elapsed() < LEADER_TRANSFER_TIMEOUT {
            FAST_TICK
        } else {
            TICK
        }
    }

    /// Joins the group of a peer, founds one, or begins anew after a fault.
    async fn bind_or_bootstrap(&mut self) -> io::Result<()> {
        let member_id = self.node_state.member_id;
        if self.present.values().filter(|node| node.member_id == member_id).count() > 1 {
            let text = "another node is running with a copy of these files";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }
        if let Some(cluster_id) = rules::cluster_to_adopt(&self.node_state, &self.present) {
            return self.bind(cluster_id.clone()).await;
        }
        if self.node_state.cluster_id.is_some() {
            return if self.group.replica().is_none() {
                self.start_replica().await
            } else {
                Ok(())
            };
        }
        if self.present.values().any(|node| node.wants_group)
            && !self.awaits_hellos()
            && let Ok(initial_voters) =
                rules::initial_voters(&self.present, self.surroundings.expected)
            && rules::is_backed(member_id, &self.present, self.surroundings.expected)
        {
            self.bind(ClusterId { id: random(), recoveries: 0, initial_voters }).await?;
            self.group.wakeup.notify_one();
        }
        Ok(())
    }

    /// Writes the first entry of a new group, once a majority is bound to it.
    async fn initialize_group(&self, replica: &Replica, metrics: &Metrics) {
        let Some(cluster_id) = &self.node_state.cluster_id else { return };
        if metrics.last_log_index.is_none()
            && cluster_id.initial_voters.contains_key(&replica.member_id)
            && rules::is_agreed(cluster_id, &self.present, self.surroundings.expected)
            // It is refused if another founder was first.
            && replica.raft.initialize(cluster_id.initial_voters.clone()).await.is_ok()
        {
            tracing::info!("bootstrapped the Raft group of the strict tables");
        }
    }

    /// Begins a snapshot when one is due, and drops the entries that the last one covers. Those
    /// that a linked member lacks stay, while the log has room for them.
    async fn compact(&mut self, replica: &Replica, metrics: &Metrics) {
        if self.last_append.0 != metrics.last_log_index {
            self.last_append = (metrics.last_log_index, Instant::now());
        }
        let is_idle = self.last_append.1.elapsed() >= LOG_IDLE_AFTER;
        if is_idle {
            replica.log.empty_cache();
        }
        // An error of a trigger is a fault, which the next tick finds.
        if self.group.wants_snapshot.swap(false, Relaxed) {
            replica.state_machine.make_due();
        }
        if replica.state_machine.is_due(is_idle) {
            let _ = replica.raft.trigger().snapshot().await;
        }
        let Some(snapshot) = metrics.snapshot else { return };
        let covered = snapshot.index;
        let is_log_small = replica.log.bytes() < 3 * replica.state_machine.allowed_growth();
        let matched = |node: &NodeState| *metrics.replication.as_ref()?.get(&node.member_id)?;
        let needed = self.present.values().filter_map(matched).map(|id| id.index).min();
        let last = needed.filter(|_| is_log_small).map_or(covered, |needed| needed.min(covered));
        if metrics.purged.map(|id| id.index) < Some(last) {
            let is_kept = !replica.state_machine.lacks_snapshot_of(snapshot);
            assert!(is_kept, "a purge never passes the snapshot on disk");
            let _ = replica.raft.trigger().purge_log(last).await;
        }
    }
}
