//! This node's seat: its start and its stop, faults of its files, and recoveries.

use super::state::{Fault, Manager, PATIENCE, spare};
use crate::directory::{Directory, blocking};
use crate::host::Stage;
use crate::log::Log;
use crate::replica::{Replica, create_seat};
use crate::rules::Charter;
use crate::snapshot::Snapshot;
use crate::status;
use crate::types::{Metrics, Seat};
use openraft::storage::RaftLogStorage;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tombolo_platform::{random, task};

/// Interval at which a disk that takes no write is tried again.
const RETRY: Duration = Duration::from_secs(2);

/// Longest wait before files are tried again that have failed soon after the last try.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

impl Manager {
    /// Takes up the seat that the files name, if there are any.
    pub(super) async fn resume(&mut self) -> io::Result<()> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let Some((seat, charter)) = blocking(move || directory.identity()).await? else {
            return Ok(());
        };
        self.group.need();
        self.standing.seat = seat;
        self.standing.charter = Some(charter);
        self.start_replica().await
    }

    pub(super) async fn start_replica(&mut self) -> io::Result<()> {
        assert!(self.standing.charter.is_some(), "a node is bound before its seat takes a step");
        assert!(self.group.replica().is_none(), "a node has one seat at a time");
        // A seat that has run on disk may have voted.
        self.unborn.take_if(|_| self.directory.is_some());
        self.reach(Stage::Loading);
        let replica =
            Replica::start(&self.group.network, self.directory.clone(), self.standing.seat);
        let replica = Arc::new(replica.await?);
        self.standing.has_entries |=
            replica.log.clone().get_log_state().await?.last_log_id.is_some();
        *self.group.replica.lock() = Some(replica);
        self.reach(Stage::Loaded);
        self.group.hurry();
        Ok(())
    }

    fn take_replica(&mut self) -> Option<Arc<Replica>> {
        self.group.leader.send_replace(None);
        self.goal = None;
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
    pub(super) async fn survive(&mut self, step: io::Result<()>) {
        let Err(error) = step else { return };
        self.group.need();
        self.stop_replica().await;
        match self.directory.take() {
            Some(directory) => {
                let alarm = status::fault(&directory.path, &error.to_string());
                tracing::error!("{alarm}");
                // Each try costs a copy of the tables, so a fault that keeps coming back waits.
                let relapse = self.mended.filter(|(at, _)| at.elapsed() < LONGEST_PAUSE);
                let pause = relapse.map_or(RETRY, |(_, pause)| LONGEST_PAUSE.min(2 * pause));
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
                sleep(PATIENCE).await;
            }
        }
        // It may have had entries, and so must not give way to another group.
        self.standing.has_entries = self.standing.charter.is_some();
        self.standing.seat = random();
        self.standing.can_vote = false;
        self.standing.has_fault = self.fault.is_some();
    }

    /// Goes back from memory to the files, if their fault has ended.
    pub(super) async fn mend(&mut self) -> io::Result<()> {
        let has_ended = |it: &mut Fault| it.check.as_ref().is_some_and(JoinHandle::is_finished);
        let Some(Fault { directory, pause, .. }) = self.fault.take_if(has_ended) else {
            return Ok(());
        };
        tracing::info!("the files of the strict tables can be used again");
        self.stop_replica().await;
        self.mended = Some((Instant::now(), pause));
        self.directory = Some(directory);
        self.standing.can_vote = true;
        self.standing.has_fault = false;
        let charter = self.standing.charter.clone();
        self.resume().await?;
        // The fault has come before the first file, or an operator has removed the files.
        if let Some(charter) = charter.filter(|_| self.group.replica().is_none()) {
            self.standing.seat = self.unborn.unwrap_or_else(random);
            self.standing.charter = None;
            self.bind(charter).await?;
            self.standing.has_entries = true;
        }
        Ok(())
    }

    /// Binds this node to a group, with an empty log.
    pub(super) async fn bind(&mut self, charter: Charter) -> io::Result<()> {
        self.stop_replica().await;
        if self.standing.charter.replace(charter.clone()).is_some() {
            tracing::warn!(
                "this node discards its copy of the strict tables, and replaces it with the copy \
                 of its peers"
            );
            self.standing.seat = random();
        }
        self.standing.has_entries = false;
        if let Some(directory) = self.directory.clone() {
            self.unborn = Some(self.standing.seat);
            create_seat(directory, self.standing.seat, charter, None).await?;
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
        let own = hellos.filter(|(_, it)| it.standing.charter == self.standing.charter);
        if let Some((name, _)) = own.clone().find(|(_, it)| it.has_leader) {
            return Err(format!(
                "no recovery is needed: {name} has a leader with a majority; fix this node's \
                 network connections"
            ));
        }
        let longest =
            own.filter(|(_, it)| it.standing.can_vote).max_by_key(|(_, it)| it.last_entry);
        if let Some((name, _)) = longest.filter(|(_, it)| it.last_entry > self.told.0.last_entry) {
            return Err(format!(
                "{name} has a longer log, so fewer writes are lost if you recover there"
            ));
        }
        let Some(metrics) = metrics.filter(|_| self.standing.can_vote && self.standing.has_entries)
        else {
            return Err(
                "nothing was recovered: this node has no log on its disk for strict tables; \
                 recover on a node that has one"
                    .to_owned(),
            );
        };
        let is_reached = |name: &String| *name == self.group.name || links.contains_key(name);
        let reached = self.present.iter().filter(|(name, _)| is_reached(name));
        if spare(metrics, &reached.map(|(_, node)| node.seat).collect()).is_some() {
            return Err(
                "no recovery is needed: this node reaches a majority of the voters".to_owned()
            );
        }
        Ok(())
    }

    /// Returns true if this node is one of two voters, and the other has come back with an empty
    /// disk, and no entry can have been committed without this node. A recovery loses nothing then.
    pub(super) async fn has_lost_its_partner(
        &self,
        replica: &Replica,
        metrics: &Metrics,
    ) -> io::Result<bool> {
        let membership = metrics.membership_config.membership();
        let [voters] = &membership.get_joint_config()[..] else { return Ok(false) };
        let is_lost = |seat: &Seat| {
            let successor = membership.get_node(seat).and_then(|name| self.present.get(name));
            successor.is_some_and(|node| node.can_vote && node.charter == self.standing.charter)
                && self.present.values().all(|node| node.seat != *seat)
        };
        let is_not_ahead = |seat: Seat| {
            let peers = self.group.network.peers.lock();
            let mut hellos = peers.values().filter_map(|peer| peer.hello.as_ref());
            hellos.find(|it| it.standing.seat == seat).is_some_and(|it| {
                !it.has_leader && (!it.standing.can_vote || it.last_entry <= self.told.0.last_entry)
            })
        };
        Ok(voters.len() == 2
            && voters.contains(&self.standing.seat)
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
        let old = self.standing.charter.clone().expect("the node has entries");
        let host = Arc::clone(&self.group.network.host);
        replica.stop_at_the_end(&*host).await?;
        host.skip_lost()?;
        let seat = random();
        let founders = [(seat, self.group.name.clone())].into();
        let charter = Charter { recoveries: old.recoveries + 1, founders, ..old };
        create_seat(directory, seat, charter.clone(), Some(&*host)).await?;
        self.standing.seat = seat;
        self.standing.charter = Some(charter);
        self.start_replica().await
    }
}

/// Returns once the disk has room, and the files can be read.
async fn usable(directory: Arc<Directory>) {
    loop {
        let checked = Arc::clone(&directory);
        if blocking(move || checked.check_room()).await.is_err() {
            sleep(RETRY).await;
        } else if read(Arc::clone(&directory)).await.is_err() {
            sleep(LONGEST_PAUSE).await;
        } else {
            return;
        }
    }
}

/// Reads the files of the seat, if there are any.
async fn read(directory: Arc<Directory>) -> io::Result<()> {
    let log = blocking(move || {
        let Some((seat, _)) = directory.identity()? else { return Ok(None) };
        Snapshot::open(&directory.of(seat))?;
        Log::open(&directory.of(seat)).map(Some)
    });
    if let Some(log) = log.await? {
        log.close().await;
    }
    Ok(())
}
