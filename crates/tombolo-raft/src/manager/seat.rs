//! This node's seat: its start and its stop, faults of its files, and recoveries.

use super::state::{Fault, Manager, failure_tolerance};
use crate::directory::{Directory, blocking};
use crate::host::Stage;
use crate::log::Log;
use crate::replica::{Replica, create_member_files};
use crate::rules::ClusterId;
use crate::snapshot::Snapshot;
use crate::status;
use crate::timeouts::{DISK_RETRY_INTERVAL, MAX_DISK_RETRY_INTERVAL, REBUILD_DELAY};
use crate::types::{MemberId, Metrics};
use openraft::storage::RaftLogStorage;
use std::io;
use std::sync::Arc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tombolo_platform::{random, task};

impl Manager {
    /// Takes up the seat that the files name, if there are any.
    pub(super) async fn resume(&mut self) -> io::Result<()> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let Some((member_id, cluster_id)) = blocking(move || directory.identity()).await? else {
            return Ok(());
        };
        self.group.need();
        self.node_state.member_id = member_id;
        self.node_state.cluster_id = Some(cluster_id);
        self.start_replica().await
    }

    pub(super) async fn start_replica(&mut self) -> io::Result<()> {
        assert!(
            self.node_state.cluster_id.is_some(),
            "a node is bound before its seat takes a step"
        );
        assert!(self.group.replica().is_none(), "a node has one seat at a time");
        // A seat that has run on disk may have voted.
        self.unused_member_id.take_if(|_| self.directory.is_some());
        self.set_stage(Stage::Loading);
        let replica =
            Replica::start(&self.group.network, self.directory.clone(), self.node_state.member_id);
        let replica = Arc::new(replica.await?);
        self.node_state.has_entries |=
            replica.log.clone().get_log_state().await?.last_log_id.is_some();
        *self.group.replica.lock() = Some(replica);
        self.set_stage(Stage::Loaded);
        self.group.hurry();
        Ok(())
    }

    fn take_replica(&mut self) -> Option<Arc<Replica>> {
        self.group.leader.send_replace(None);
        self.catch_up_index = None;
        self.changing.take().inspect(JoinHandle::abort);
        self.group.replica.lock().take()
    }

    pub(super) async fn stop_replica(&mut self) {
        if let Some(replica) = self.take_replica() {
            replica.stop().await;
        }
    }

    /// Goes on as a learner in memory, if a step has failed. The files stay as they are, and
    /// are taken up again once they can be used.
    pub(super) async fn handle_fault(&mut self, step: io::Result<()>) {
        let Err(error) = step else { return };
        self.group.need();
        self.stop_replica().await;
        match self.directory.take() {
            Some(directory) => {
                let alarm = status::fault(&directory.path, &error.to_string());
                tracing::error!("{alarm}");
                // Each try costs a copy of the tables, so a fault that keeps coming back waits.
                let relapse =
                    self.last_file_retry.filter(|(at, _)| at.elapsed() < MAX_DISK_RETRY_INTERVAL);
                let pause = relapse.map_or(DISK_RETRY_INTERVAL, |(_, pause)| {
                    MAX_DISK_RETRY_INTERVAL.min(2 * pause)
                });
                let checked = Arc::clone(&directory);
                // Two nodes with one seat would vote twice.
                let check = (error.kind() != io::ErrorKind::AddrInUse).then(|| {
                    task::spawn(async move {
                        sleep(pause).await;
                        usable(checked).await;
                    })
                });
                self.fault = Some(Fault { alarm, directory, check, pause });
            }
            None => {
                tracing::error!(%error, "this node's copy of the strict tables has failed, and is \
                                         rebuilt from the leader");
                sleep(REBUILD_DELAY).await;
            }
        }
        // It may have had entries, and so must not give way to another group.
        self.node_state.has_entries = self.node_state.cluster_id.is_some();
        self.node_state.member_id = random();
        self.node_state.can_vote = false;
        self.node_state.has_fault = self.fault.is_some();
    }

    /// Goes back from memory to the files, if their fault has ended.
    pub(super) async fn retry_files(&mut self) -> io::Result<()> {
        let has_ended = |it: &mut Fault| it.check.as_ref().is_some_and(JoinHandle::is_finished);
        let Some(Fault { directory, pause, .. }) = self.fault.take_if(has_ended) else {
            return Ok(());
        };
        tracing::info!("the files of the strict tables can be used again");
        self.stop_replica().await;
        self.last_file_retry = Some((Instant::now(), pause));
        self.directory = Some(directory);
        self.node_state.can_vote = true;
        self.node_state.has_fault = false;
        let cluster_id = self.node_state.cluster_id.clone();
        self.resume().await?;
        // The fault has come before the first file, or an operator has removed the files.
        if let Some(cluster_id) = cluster_id.filter(|_| self.group.replica().is_none()) {
            self.node_state.member_id = self.unused_member_id.unwrap_or_else(random);
            self.node_state.cluster_id = None;
            self.bind(cluster_id).await?;
            self.node_state.has_entries = true;
        }
        Ok(())
    }

    /// Binds this node to a group, with an empty log.
    pub(super) async fn bind(&mut self, cluster_id: ClusterId) -> io::Result<()> {
        self.stop_replica().await;
        if self.node_state.cluster_id.replace(cluster_id.clone()).is_some() {
            tracing::warn!(
                "this node discards its copy of the strict tables, and replaces it with the copy \
                 of its peers"
            );
            self.node_state.member_id = random();
        }
        self.node_state.has_entries = false;
        if let Some(directory) = self.directory.clone() {
            self.unused_member_id = Some(self.node_state.member_id);
            create_member_files(directory, self.node_state.member_id, cluster_id, None).await?;
        }
        self.start_replica().await
    }

    /// Returns the reason against a recovery on this node.
    pub(super) fn may_recover(&self, metrics: Option<&Metrics>) -> Result<(), String> {
        if let Some(leader) = &*self.group.leader.borrow() {
            return Err(format!(
                "no recovery is needed: {} is the leader, and has a majority",
                leader.name
            ));
        }
        // The hello of a peer that has just ended stays until the next look around.
        let links = self.group.network.host.surroundings().links;
        let peers = self.group.network.peers.lock();
        let linked = peers.iter().filter(|(name, _)| links.contains_key(*name));
        let hellos = linked.filter_map(|(name, peer)| Some((name, peer.hello.as_ref()?)));
        let own = hellos.filter(|(_, it)| it.node_state.cluster_id == self.node_state.cluster_id);
        if let Some((name, _)) = own.clone().find(|(_, it)| it.has_leader) {
            return Err(format!(
                "no recovery is needed: {name} has a leader with a majority; fix this node's \
                 network connections"
            ));
        }
        let longest =
            own.filter(|(_, it)| it.node_state.can_vote).max_by_key(|(_, it)| it.last_entry);
        if let Some((name, _)) =
            longest.filter(|(_, it)| it.last_entry > self.last_hello.0.last_entry)
        {
            return Err(format!(
                "{name} has a longer log, so fewer writes are lost if you recover there"
            ));
        }
        let Some(metrics) =
            metrics.filter(|_| self.node_state.can_vote && self.node_state.has_entries)
        else {
            return Err(
                "nothing was recovered: this node has no log on its disk for strict tables; \
                 recover on a node that has one"
                    .to_owned(),
            );
        };
        let is_reached = |name: &String| *name == self.group.name || links.contains_key(name);
        let reached = self.present.iter().filter(|(name, _)| is_reached(name));
        if failure_tolerance(metrics, &reached.map(|(_, node)| node.member_id).collect()).is_some()
        {
            return Err(
                "no recovery is needed: this node reaches a majority of the voters".to_owned()
            );
        }
        Ok(())
    }

    /// Returns true if this node is one of two voters, and the other has come back with an empty
    /// disk, and no entry can have been committed without this node. A recovery loses nothing then.
    pub(super) async fn can_recover_without_loss(
        &self,
        replica: &Replica,
        metrics: &Metrics,
    ) -> io::Result<bool> {
        let membership = metrics.membership_config.membership();
        let [voters] = &membership.get_joint_config()[..] else { return Ok(false) };
        let is_lost = |member_id: &MemberId| {
            let successor = membership.get_node(member_id).and_then(|name| self.present.get(name));
            successor
                .is_some_and(|node| node.can_vote && node.cluster_id == self.node_state.cluster_id)
                && self.present.values().all(|node| node.member_id != *member_id)
        };
        let is_not_ahead = |member_id: MemberId| {
            let peers = self.group.network.peers.lock();
            let mut hellos = peers.values().filter_map(|peer| peer.hello.as_ref());
            hellos.find(|it| it.node_state.member_id == member_id).is_some_and(|it| {
                !it.has_leader
                    && (!it.node_state.can_vote || it.last_entry <= self.last_hello.0.last_entry)
            })
        };
        Ok(voters.len() == 2
            && voters.contains(&self.node_state.member_id)
            && voters.iter().any(is_lost)
            && self.may_recover(Some(metrics)).is_ok()
            // Two voters become three, or one, by a single entry that does not need this node.
            && membership.non_write_voter_ids().all(is_not_ahead)
            && !replica.may_be_retired(&*self.group.network.host).await?)
    }

    /// Makes this node the only voter, with the state at the end of its log.
    pub(super) async fn recover(&mut self) -> io::Result<()> {
        let replica = self.take_replica().expect("the node has entries");
        let directory = self.directory.clone().expect("the node can vote");
        let old = self.node_state.cluster_id.clone().expect("the node has entries");
        let host = Arc::clone(&self.group.network.host);
        replica.stop_at_the_end(&*host).await?;
        host.skip_lost()?;
        let member_id = random();
        let initial_voters = [(member_id, self.group.name.clone())].into();
        let cluster_id = ClusterId { recoveries: old.recoveries + 1, initial_voters, ..old };
        create_member_files(directory, member_id, cluster_id.clone(), Some(&*host)).await?;
        self.node_state.member_id = member_id;
        self.node_state.cluster_id = Some(cluster_id);
        self.start_replica().await
    }
}

/// Returns once the disk has room, and the files can be read.
async fn usable(directory: Arc<Directory>) {
    loop {
        let checked = Arc::clone(&directory);
        if blocking(move || checked.check_free_space()).await.is_err() {
            sleep(DISK_RETRY_INTERVAL).await;
        } else if read(Arc::clone(&directory)).await.is_err() {
            sleep(MAX_DISK_RETRY_INTERVAL).await;
        } else {
            return;
        }
    }
}

/// Reads the files of the seat, if there are any.
async fn read(directory: Arc<Directory>) -> io::Result<()> {
    let log = blocking(move || {
        let Some((member_id, _)) = directory.identity()? else { return Ok(None) };
        Snapshot::open(&directory.of(member_id))?;
        Log::open(&directory.of(member_id)).map(Some)
    });
    if let Some(log) = log.await? {
        log.close().await;
    }
    Ok(())
}
