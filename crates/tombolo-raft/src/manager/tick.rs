//! The manager's loop, and the work of a tick.

use super::state::{Manager, PATIENCE, TICK};
use crate::directory::Directory;
use crate::group::Group;
use crate::host::Stage;
use crate::replica::Replica;
use crate::rules::{self, Charter, Standing};
use crate::status;
use crate::types::Metrics;
use futures_util::future::BoxFuture;
use openraft::storage::RaftLogStorage;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_platform::random;

/// Time without a new entry after which the log gives back the memory that only speeds up writes.
const IDLE_AFTER: Duration = Duration::from_secs(1);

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
            manager.survive(resumed).await;
            manager.reach(Stage::Loaded);
            loop {
                let is_needed = self.is_needed.load(Relaxed);
                if is_needed {
                    let done = manager.tick().await;
                    manager.survive(done).await;
                }
                tokio::select! {
                    () = &mut stop => break,
                    () = self.roused.notified() => {}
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
        self.mend().await?;
        self.look_around();
        self.settle_charter().await?;
        let replica = self.group.replica();
        if let Some(error) = replica.as_ref().and_then(|replica| replica.fault()) {
            return Err(io::Error::other(error));
        }
        let metrics = replica.as_ref().map(|replica| replica.metrics());
        let mut last_entry = None;
        if let (Some(replica), Some(metrics)) = (&replica, &metrics) {
            assert_eq!(replica.seat, self.standing.seat, "peers are told the seat that runs");
            let has_disk = replica.machine.dir().is_some();
            assert_eq!(self.standing.can_vote, has_disk, "only a seat on disk offers to vote");
            last_entry = replica.log.clone().get_log_state().await?.last_log_id;
            self.standing.has_entries |= metrics.last_log_index.is_some();
            self.change_members(replica, metrics);
            // Behind a disk that hangs, the calls could wait too.
            if !replica.log.hangs() {
                self.begin(replica, metrics).await;
                self.compact(replica, metrics).await;
            }
        }
        self.publish(replica.as_deref().zip(metrics.as_ref()), last_entry);
        if let (Some(replica), Some(metrics)) = (&replica, &metrics)
            && self.has_lost_its_partner(replica, metrics).await?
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
        if self.group.hurried.lock().elapsed() < PATIENCE { TICK / 20 } else { TICK }
    }

    /// Joins the group of a peer, founds one, or begins anew after a fault.
    async fn settle_charter(&mut self) -> io::Result<()> {
        let seat = self.standing.seat;
        if self.present.values().filter(|node| node.seat == seat).count() > 1 {
            let text = "another node is running with a copy of these files";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }
        if let Some(charter) = rules::better_charter(&self.standing, &self.present) {
            return self.bind(charter.clone()).await;
        }
        if self.standing.charter.is_some() {
            return if self.group.replica().is_none() {
                self.start_replica().await
            } else {
                Ok(())
            };
        }
        if self.present.values().any(|node| node.wants_group)
            && !self.awaits_hellos()
            && let Ok(founders) = rules::founders(&self.present, self.around.expected)
            && rules::is_backed(seat, &self.present, self.around.expected)
        {
            self.bind(Charter { id: random(), recoveries: 0, founders }).await?;
            self.group.roused.notify_one();
        }
        Ok(())
    }

    /// Writes the first entry of a new group, once a majority is bound to it.
    async fn begin(&self, replica: &Replica, metrics: &Metrics) {
        let Some(charter) = &self.standing.charter else { return };
        if metrics.last_log_index.is_none()
            && charter.founders.contains_key(&replica.seat)
            && rules::is_agreed(charter, &self.present, self.around.expected)
            // It is refused if another founder was first.
            && replica.raft.initialize(charter.founders.clone()).await.is_ok()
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
        let is_idle = self.last_append.1.elapsed() >= IDLE_AFTER;
        if is_idle {
            replica.log.empty_cache();
        }
        // An error of a trigger is a fault, which the next tick finds.
        if self.group.wants_snapshot.swap(false, Relaxed) {
            replica.machine.make_due();
        }
        if replica.machine.is_due(is_idle) {
            let _ = replica.raft.trigger().snapshot().await;
        }
        let Some(snapshot) = metrics.snapshot else { return };
        let covered = snapshot.index;
        let has_room = replica.log.bytes() < 3 * replica.machine.allowed_growth();
        let matched = |node: &Standing| *metrics.replication.as_ref()?.get(&node.seat)?;
        let needed = self.present.values().filter_map(matched).map(|id| id.index).min();
        let last = needed.filter(|_| has_room).map_or(covered, |needed| needed.min(covered));
        if metrics.purged.map(|id| id.index) < Some(last) {
            let is_kept = !replica.machine.lacks_snapshot_of(snapshot);
            assert!(is_kept, "a purge never passes the snapshot on disk");
            let _ = replica.raft.trigger().purge_log(last).await;
        }
    }
}
