//! The manager: the loop that does everything for the Raft group that an operator would otherwise
//! do.
//!
//! [`Group::run`] calls `Manager::tick` every 100 ms, and sooner after an event. Each tick compares
//! the state of this node with the *hellos* of its peers, the status messages that all nodes
//! exchange, and takes the next step:
//!
//! 1. If the node runs from memory because of a disk fault, and the disk works again, it switches
//!    back to the node's files.
//! 2. It *binds* the node to the group of its peers, which means that it saves that group's id and
//!    joins the group. If there is no group, it may [bootstrap] one.
//! 3. On the leader, it changes the membership (see below).
//! 4. It takes a snapshot if one is due, and purges the log.
//! 5. It sends this node's hello, and publishes the leader and the status to the host.
//! 6. It *recovers* from a lost majority by making this node the only voter. It does so if an
//!    operator has requested that, or if no write can be lost.
//!
//! # Disk faults
//!
//! A node whose disk fails must stop voting, but can still serve clients. For example, n2's disk is
//! full, and a flush fails. The manager stops the *replica*, the running instance of `openraft`,
//! and starts another with a new member id and a log in memory. The leader adds the new member as a
//! learner, and sends it a snapshot. Once the disk accepts writes again, the manager returns to the
//! old files and the old member id.
//!
//! Invariant: at most one replica runs at a time, and `node_state` has its member id.
//! `node_state.can_vote` is true only if that replica's log is on disk.
//!
//! # Changes of the membership
//!
//! Only the leader changes the membership, one step at a time. On each tick, `Manager::next_change`
//! picks the first of these that applies:
//!
//! 1. Finish a joint configuration that an earlier leader has left.
//! 2. Add a linked node of this group as a learner.
//! 3. Change the voters to those that [`voters::wanted`] chooses.
//! 4. Remove a learner that is gone.
//!
//! A node that shuts down cleanly calls [`Group::hand_over`] first. For example, voter n1 announces
//! in its hello that it is leaving, and the leader gives its vote to the learner n4. If n1 is the
//! leader, it then requests that another voter takes over, so clients need not wait for an election
//! timeout.

use crate::bootstrap::{self, BootstrapError, ClusterId, LinkedNodes, NodeState};
use crate::directory::{Directory, blocking};
use crate::group::{Group, Leader};
use crate::host::{ClusterView, Stage};
use crate::log::Log;
use crate::network::{Hello, MemberStatus, Message, NodeCondition};
use crate::replica::{Replica, create_member_files};
use crate::state_machine::Snapshot;
use crate::status;
use crate::timeouts::{
    BOOTSTRAP_REQUEST_TTL, CATCH_UP_GRACE, DISK_RETRY_INTERVAL, FAST_TICK, HELLO_TIMEOUT,
    LEADER_TRANSFER_TIMEOUT, LEARNER_REMOVAL_TIMEOUT, LOG_IDLE_AFTER, MAX_DISK_RETRY_INTERVAL,
    PRESENCE_STABLE_AFTER, REBUILD_DELAY, SUCCESSOR_TIMEOUT, TICK, leader_lease,
};
use crate::types::{LogId, MemberId, Metrics};
use crate::voters::{self, Fitness, Member};
use futures_util::future::BoxFuture;
use openraft::storage::RaftLogStorage;
use openraft::{ChangeMembers, Instant as _, ServerState, TokioInstant};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tombolo_io::{random, task};
use tombolo_status::{StrictNode, StrictStatus};

struct Manager {
    group: Arc<Group>,
    /// The node's files. `None` without a data directory, and during a fault.
    directory: Option<Arc<Directory>>,
    node_state: NodeState,
    fault: Option<Fault>,
    /// A Raft member id whose files could not be created, for example because the disk was full.
    /// This member has never voted, so the id is safe to use again when the disk works. Reusing it
    /// matters because the group's `ClusterId` may list it as an initial voter.
    unused_member_id: Option<MemberId>,
    /// When this node last switched from a log in memory back to its files after a disk fault, and
    /// how long it had waited before that switch. If the fault soon comes back, the next wait is
    /// longer.
    last_file_retry: Option<(Instant, Duration)>,
    cluster_view: ClusterView,
    /// The states of this node and of the linked nodes that have sent their status message (a
    /// *hello*), by node name.
    present: LinkedNodes,
    /// When this node last got a new link to a peer, and the number of that link.
    linked: (Instant, u64),
    /// The last status message (*hello*) that this node sent; the links that got it, as link
    /// numbers by peer name; and the last time at which a hello went to all peers.
    last_hello: (Hello, BTreeMap<String, u64>, Instant),
    /// For each member: whether it is linked, and since when that has been so.
    presence: BTreeMap<MemberId, (bool, Instant)>,
    /// The task that is changing the membership, or transferring the leadership.
    changing: Option<JoinHandle<()>>,
    stage: Stage,
    /// The log index that this node must reach next to count as keeping up; see `Manager::follow`.
    catch_up_index: Option<u64>,
    /// The index of the last entry of the log, and the time of the first tick that saw it.
    last_append: (Option<u64>, Instant),
}

/// A fault of this node's files, during which the node runs from memory.
struct Fault {
    alarm: String,
    directory: Arc<Directory>,
    /// The task that ends once the files are usable again. `None` if they must never be used again,
    /// because another node runs with a copy of them.
    check: Option<JoinHandle<()>>,
    /// The time for which `check` waits before its first attempt.
    pause: Duration,
}

impl Manager {
    fn new(group: Arc<Group>, dir: Option<Directory>) -> Manager {
        Manager {
            node_state: NodeState {
                member_id: random(),
                can_vote: dir.is_some(),
                ..NodeState::default()
            },
            directory: dir.map(Arc::new),
            group,
            fault: None,
            unused_member_id: None,
            last_file_retry: None,
            cluster_view: ClusterView::default(),
            present: LinkedNodes::new(),
            linked: (Instant::now(), 0),
            last_hello: (Hello::default(), BTreeMap::new(), Instant::now()),
            presence: BTreeMap::new(),
            changing: None,
            stage: Stage::Loading,
            catch_up_index: None,
            last_append: (None, Instant::now()),
        }
    }

    fn set_stage(&mut self, stage: Stage) {
        if std::mem::replace(&mut self.stage, stage) != stage {
            self.group.network.host.set_stage(stage);
        }
    }

    /// Refreshes `cluster_view` from the host, and `present` from the peers' latest status
    /// messages. Also updates the bootstrap fields of this node's state: whether it wants a new
    /// group, and which node should start it.
    fn refresh_peers(&mut self) {
        let network = &self.group.network;
        self.cluster_view = network.host.cluster_view();
        network.keep_links(&self.cluster_view.links);
        let newest = self.cluster_view.links.values().copied().max().unwrap_or(0);
        if newest > self.linked.1 {
            self.linked = (Instant::now(), newest);
        }
        let is_wanted = self.group.is_wanted.swap(false, Relaxed);
        self.node_state.wants_group = self.node_state.cluster_id.is_none()
            && (is_wanted
                || self.node_state.wants_group
                    && self.last_hello.2.elapsed() < BOOTSTRAP_REQUEST_TTL);
        let peers = network.peers.lock();
        let hellos = peers.iter().filter_map(|(name, peer)| Some((name, peer.hello.as_ref()?)));
        self.present = hellos.map(|(name, it)| (name.clone(), it.node_state.clone())).collect();
        let abstaining = peers.len() - self.present.len();
        self.cluster_view.expected = self.cluster_view.expected.saturating_sub(abstaining).max(1);
        self.present.insert(self.group.name.clone(), self.node_state.clone());
        self.node_state.bootstrapper =
            bootstrap::bootstrapper(&self.present).filter(|_| self.node_state.cluster_id.is_none());
        self.present.insert(self.group.name.clone(), self.node_state.clone());
    }

    /// Returns true while a newly linked peer has not sent its first status message (*hello*). That
    /// peer may belong to an existing group, so a bootstrap waits for it, for at most
    /// `HELLO_TIMEOUT`.
    fn awaits_hellos(&self) -> bool {
        let peers = self.group.network.peers.lock();
        self.linked.0.elapsed() < HELLO_TIMEOUT
            && !self.cluster_view.links.keys().all(|it| peers.contains_key(it))
    }

    fn members(&self, metrics: &Metrics) -> Vec<StrictNode> {
        let voters: BTreeSet<MemberId> = metrics.membership_config.voter_ids().collect();
        let member = |(member_id, name): (&MemberId, &String)| {
            let here = self.present.iter().find(|(_, node)| node.member_id == *member_id);
            let name = here.map_or(name, |(name, _)| name);
            StrictNode {
                name: name.clone(),
                zone: self.cluster_view.zones.get(name).cloned(),
                votes: voters.contains(member_id),
                up: here.is_some(),
                lag: lag(metrics, *member_id).filter(|_| self.leads(metrics)),
            }
        };
        let mut members: Vec<_> = metrics.membership_config.nodes().map(member).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        members
    }

    /// Returns true if this node is the leader, and a majority has acknowledged that recently.
    fn leads(&self, metrics: &Metrics) -> bool {
        let is_alone = metrics.membership_config.voter_ids().eq([metrics.id]);
        let now = TokioInstant::now();
        let longest = leader_lease(self.group.network.has_zone) + TICK;
        let is_fresh =
            metrics.last_quorum_acked.is_some_and(|at| *at <= now && now - *at < longest);
        metrics.state == ServerState::Leader && (is_alone || is_fresh)
    }
}

/// See [`voters::failure_tolerance`].
fn failure_tolerance(metrics: &Metrics, working: &BTreeSet<MemberId>) -> Option<usize> {
    voters::failure_tolerance(metrics.membership_config.membership().get_joint_config(), working)
}

/// On the leader, returns the number of entries that a member lacks. `None` if that is unknown.
fn lag(metrics: &Metrics, member_id: MemberId) -> Option<u64> {
    let matched = (*metrics.replication.as_ref()?.get(&member_id)?)?;
    Some(metrics.last_log_index?.saturating_sub(matched.index))
}

// ---- The loop, and the work of a tick -----------------------------------------------------------

impl Group {
    /// Runs this node's part in the group until `stop` completes, and then closes the files.
    /// Without a `dir`, the node keeps its log in memory, and never votes.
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

    /// Prepares this node's shutdown. Gives its vote to a learner, if there is one, and then its
    /// leadership to another voter. Returns when that is done or is impossible, after 5 s at most.
    pub fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.is_leaving.store(true, Relaxed);
            let Some(replica) = self.replica() else { return };
            self.tick_faster();
            let succession = async {
                while self.awaits_successor(&replica) {
                    sleep(FAST_TICK).await;
                }
            };
            let _ = timeout(SUCCESSOR_TIMEOUT, succession).await;
            replica.raft.runtime_config().elect(false);
            let mut leader = self.leader();
            let is_other = |it: &Option<Leader>| it.as_ref().is_some_and(|it| it.tenure.is_none());
            let transfer = async {
                if self.transfer(&replica).await {
                    drop(leader.wait_for(is_other).await);
                }
            };
            // After the timeout, the others elect a leader as they do after a crash.
            let _ = timeout(LEADER_TRANSFER_TIMEOUT, transfer).await;
        })
    }

    /// Returns true if this node should delay its shutdown for a change of the voters. That is the
    /// case while a change is not committed yet, or while this node still votes and a learner could
    /// take its vote. A node that has lost contact with the leader does not wait.
    fn awaits_successor(&self, replica: &Replica) -> bool {
        let metrics = replica.metrics();
        let members = metrics.membership_config;
        // Wait for the change to be committed. The nodes that stay may lack its entry, and would
        // then still need the former voters.
        let is_uncommitted = metrics.committed_membership_config.log_id() != members.log_id();
        let voters: BTreeSet<MemberId> = members.voter_ids().collect();
        let is_changing = members.membership().get_joint_config().len() > 1;
        let eligible = self.eligible_peers();
        let has_successor = !eligible.is_subset(&voters) && 2 * eligible.len() > voters.len();
        self.has_followed_within(CATCH_UP_GRACE)
            && (is_uncommitted
                || voters.contains(&replica.member_id) && (is_changing || has_successor))
    }

    /// If this node is the leader, requests that the best other voter takes over: preferably one
    /// that is able to vote, and then the one with the longest log. Returns true if the request was
    /// made.
    async fn transfer(&self, replica: &Replica) -> bool {
        let metrics = replica.metrics();
        let eligible = self.eligible_peers();
        let linked: BTreeSet<MemberId> = {
            let peers = self.network.peers.lock();
            peers.values().filter_map(|it| Some(it.hello.as_ref()?.node_state.member_id)).collect()
        };
        let matched = |member_id: &MemberId| {
            metrics.replication.as_ref().and_then(|all| *all.get(member_id)?)
        };
        let voters =
            metrics.membership_config.voter_ids().filter(|member_id| linked.contains(member_id));
        let best =
            voters.max_by_key(|member_id| (eligible.contains(member_id), matched(member_id)));
        let Some(successor) = best.filter(|_| metrics.state == ServerState::Leader) else {
            return false;
        };
        self.tick_faster();
        replica.raft.trigger().transfer_leader(successor).await.is_ok()
    }
}

/// The tick, and binding the node to a group.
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
                "peers get the member id of the running replica"
            );
            let has_disk = replica.state_machine.dir().is_some();
            assert_eq!(
                self.node_state.can_vote, has_disk,
                "only a member with a disk offers to vote"
            );
            last_entry = replica.log.clone().get_log_state().await?.last_log_id;
            self.node_state.has_entries |= metrics.last_log_index.is_some();
            self.change_members(replica, metrics);
            // Skip these while the disk hangs, because their calls to `openraft` could hang too.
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
        // The operator may have disconnected.
        let _ = recovery.send(result);
        done
    }

    /// Returns the time until the next tick, which is short while a leader is about to take over.
    fn pause(&self) -> Duration {
        if self.group.fast_ticks_since.lock().elapsed() < LEADER_TRANSFER_TIMEOUT {
            FAST_TICK
        } else {
            TICK
        }
    }

    /// Makes sure that this node runs in a Raft group. It joins the group of a peer, restarts its
    /// Raft instance after a fault, or bootstraps a new group if one is wanted. Fails if another
    /// node has the same member id, which means that it runs with a copy of this node's files.
    async fn bind_or_bootstrap(&mut self) -> io::Result<()> {
        let member_id = self.node_state.member_id;
        if self.present.values().filter(|node| node.member_id == member_id).count() > 1 {
            let text = "another node is running with a copy of these files";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }
        if let Some(cluster_id) = bootstrap::cluster_to_adopt(&self.node_state, &self.present) {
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
                bootstrap::initial_voters(&self.present, self.cluster_view.expected)
            && bootstrap::is_backed(member_id, &self.present, self.cluster_view.expected)
        {
            self.bind(ClusterId { id: random(), recoveries: 0, initial_voters }).await?;
            self.group.wakeup.notify_one();
        }
        Ok(())
    }

    /// Writes the first log entry of a new group, once a majority of the nodes has saved the
    /// group's id. Only an initial voter does this.
    async fn initialize_group(&self, replica: &Replica, metrics: &Metrics) {
        let Some(cluster_id) = &self.node_state.cluster_id else { return };
        if metrics.last_log_index.is_none()
            && cluster_id.initial_voters.contains_key(&replica.member_id)
            && bootstrap::is_agreed(cluster_id, &self.present, self.cluster_view.expected)
            // This fails if another initial voter was first, which is fine.
            && replica.raft.initialize(cluster_id.initial_voters.clone()).await.is_ok()
        {
            tracing::info!("bootstrapped the Raft group of the strict tables");
        }
    }

    /// Begins a snapshot when one is due, and purges the entries that the last snapshot covers.
    /// Entries that a linked member still lacks are kept, which saves sending it a snapshot, unless
    /// the log has grown too large.
    async fn compact(&mut self, replica: &Replica, metrics: &Metrics) {
        if self.last_append.0 != metrics.last_log_index {
            self.last_append = (metrics.last_log_index, Instant::now());
        }
        let is_idle = self.last_append.1.elapsed() >= LOG_IDLE_AFTER;
        if is_idle {
            replica.log.empty_cache();
        }
        // The results of these triggers can be ignored: an error is a fault of the replica, which
        // the next tick finds.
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

// ---- Starting and stopping the replica, disk faults, and recoveries -----------------------------

/// Starting and stopping the replica.
impl Manager {
    /// Starts the replica with the member id and the group in this node's files, if there are any.
    async fn resume(&mut self) -> io::Result<()> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let Some((member_id, cluster_id)) = blocking(move || directory.identity()).await? else {
            return Ok(());
        };
        self.group.need();
        self.node_state.member_id = member_id;
        self.node_state.cluster_id = Some(cluster_id);
        self.start_replica().await
    }

    async fn start_replica(&mut self) -> io::Result<()> {
        assert!(
            self.node_state.cluster_id.is_some(),
            "a node has a cluster id before its replica starts"
        );
        assert!(self.group.replica().is_none(), "a node has one replica at a time");
        // From now on this member id has files, and may vote. It must never be reused with new,
        // empty files, because it would then have forgotten its votes.
        self.unused_member_id.take_if(|_| self.directory.is_some());
        self.set_stage(Stage::Loading);
        let replica =
            Replica::start(&self.group.network, self.directory.clone(), self.node_state.member_id);
        let replica = Arc::new(replica.await?);
        self.node_state.has_entries |=
            replica.log.clone().get_log_state().await?.last_log_id.is_some();
        *self.group.replica.lock() = Some(replica);
        self.set_stage(Stage::Loaded);
        self.group.tick_faster();
        Ok(())
    }

    fn take_replica(&mut self) -> Option<Arc<Replica>> {
        self.group.leader.send_replace(None);
        self.catch_up_index = None;
        self.changing.take().inspect(JoinHandle::abort);
        self.group.replica.lock().take()
    }

    async fn stop_replica(&mut self) {
        if let Some(replica) = self.take_replica() {
            replica.stop().await;
        }
    }

    /// If `step` has failed, stops this node's Raft instance, and chooses a new member id. The next
    /// tick starts a learner under that id, with its log in memory. The files stay as they are, and
    /// are used again once the disk works.
    async fn handle_fault(&mut self, step: io::Result<()>) {
        let Err(error) = step else { return };
        self.group.need();
        self.stop_replica().await;
        match self.directory.take() {
            Some(directory) => {
                let alarm = status::fault(&directory.path, &error.to_string());
                tracing::error!("{alarm}");
                // Each switch between memory and the files reloads all strict tables, so wait
                // longer if the fault keeps coming back.
                let relapse =
                    self.last_file_retry.filter(|(at, _)| at.elapsed() < MAX_DISK_RETRY_INTERVAL);
                let pause = relapse.map_or(DISK_RETRY_INTERVAL, |(_, pause)| {
                    MAX_DISK_RETRY_INTERVAL.min(2 * pause)
                });
                let checked = Arc::clone(&directory);
                // `AddrInUse` means that another node has a copy of these files. Never return to
                // them, because two nodes with one member id could vote twice.
                let check = (error.kind() != io::ErrorKind::AddrInUse).then(|| {
                    task::spawn(async move {
                        sleep(pause).await;
                        wait_until_usable(checked).await;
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
        // The unusable files may have log entries, so this node must not leave its group for
        // another; see `bootstrap::cluster_to_adopt`.
        self.node_state.has_entries = self.node_state.cluster_id.is_some();
        self.node_state.member_id = random();
        self.node_state.can_vote = false;
        self.node_state.has_fault = self.fault.is_some();
    }

    /// If this node runs with a log in memory because of a disk fault, and the fault has ended,
    /// restarts its Raft instance from the files.
    async fn retry_files(&mut self) -> io::Result<()> {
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
        // There are no files: the fault came before they were created, or an operator has removed
        // them. Create new ones for the same group.
        if let Some(cluster_id) = cluster_id.filter(|_| self.group.replica().is_none()) {
            self.node_state.member_id = self.unused_member_id.unwrap_or_else(random);
            self.node_state.cluster_id = None;
            self.bind(cluster_id).await?;
            self.node_state.has_entries = true;
        }
        Ok(())
    }

    /// *Binds* this node to the group `cluster_id`: saves that id, if the node has a data
    /// directory, and starts a Raft instance with an empty log. A node that belonged to another
    /// cluster id before gets a new member id.
    async fn bind(&mut self, cluster_id: ClusterId) -> io::Result<()> {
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

    /// Checks that this node may *recover* the group, that is, make itself the only voter. The
    /// group must really lack a majority, and no linked node may have a longer log. Otherwise
    /// returns the reason for the refusal.
    fn may_recover(&self, metrics: Option<&Metrics>) -> Result<(), String> {
        if let Some(leader) = &*self.group.leader.borrow() {
            return Err(format!(
                "no recovery is needed: {} is the leader, and has a majority",
                leader.name
            ));
        }
        // Ask the host for the current links. `peers` still lists a peer whose link has just ended,
        // until the next tick.
        let links = self.group.network.host.cluster_view().links;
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

    /// Returns true if this node can make itself the only voter (a *recovery*) without losing a
    /// write, so that no operator needs to be asked.
    ///
    /// With two voters, every committed entry is on both. If the other voter comes back with an
    /// empty disk, the group has no majority, but this node still has all writes. A recovery then
    /// loses nothing, unless the voters have changed without this node's knowledge.
    async fn can_recover_without_loss(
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
            // The voter that lost its disk may have changed the membership to three voters or to
            // one, with a single entry that this node lacks. Rule out both. If a learner was
            // promoted, it would have a longer log than this node. If this node was demoted, its
            // log would have an entry that retires it, which means that an operator has removed it.
            && membership.non_write_voter_ids().all(is_not_ahead)
            && !replica.may_be_retired(&*self.group.network.host).await?)
    }

    /// Recovers from a lost majority: makes this node the only voter, with the state at the end of
    /// its log. The node gets a new member id, and increments `recoveries` in the cluster id. The
    /// other nodes see the higher count, and join the recovered group.
    async fn recover(&mut self) -> io::Result<()> {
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

/// Returns once the disk has free space, and the files can be read.
async fn wait_until_usable(directory: Arc<Directory>) {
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

/// Verifies the snapshot and the log of this node's member id, if there are any.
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

// ---- Publishing this node's state to its host and its peers -------------------------------------

/// The current leader, with the members and the log index that it reports in its status message.
struct KnownLeader {
    leader: Leader,
    members: Vec<MemberStatus>,
    /// The index that a follower must reach to have caught up. Usually that is the leader's last
    /// applied entry.
    applied: u64,
}

/// Publishing the leader and the status.
impl Manager {
    /// Returns the leader, if it is known to have a majority. That is either this node, or a peer
    /// whose recent status message (*hello*) says that it leads.
    fn leader(&self, metrics: &Metrics) -> Option<KnownLeader> {
        if self.leads(metrics) {
            let tenure = Some([metrics.current_term ^ metrics.id, self.linked.1]);
            let listed =
                |StrictNode { name, votes, up, lag, .. }| MemberStatus { name, votes, up, lag };
            return Some(KnownLeader {
                leader: Leader { name: self.group.name.clone(), tenure },
                members: self.members(metrics).into_iter().map(listed).collect(),
                // A new leader knows which entries are committed only once it has applied an entry
                // of its own term. Until then, any entry of its log may be committed, so report the
                // last one.
                applied: match metrics.last_applied {
                    Some(id) if id.leader_id.term == metrics.current_term => id.index,
                    _ => metrics.last_log_index.unwrap_or(0),
                },
            });
        }
        let peers = self.group.network.peers.lock();
        peers.iter().filter(|(_, peer)| peer.is_fresh()).find_map(|(name, peer)| {
            let is_leader =
                |hello: &&Hello| metrics.current_leader == Some(hello.node_state.member_id);
            let hello = peer.hello.as_ref().filter(is_leader)?;
            let leader = Leader { name: name.clone(), tenure: None };
            Some(KnownLeader {
                leader,
                members: hello.leads.clone()?,
                applied: hello.condition.applied,
            })
        })
    }

    /// Records whether this node keeps up with the leader, which has applied the entries up to the
    /// index `theirs`.
    ///
    /// Under load, a follower never has the leader's latest entry. So `catch_up_index` stores the
    /// leader's index from an earlier tick. Whenever this node reaches that index, it counts as
    /// keeping up, and `catch_up_index` advances to `theirs`.
    fn follow(&mut self, metrics: &Metrics, theirs: u64) {
        let catch_up_index =
            self.catch_up_index.map_or(theirs, |catch_up_index| catch_up_index.min(theirs));
        // Once this node has caught up, having an entry in the log is enough. A large entry takes
        // seconds to apply, on the leader too.
        let reached = match self.stage {
            Stage::Current => metrics.last_log_index,
            _ => metrics.last_applied.map(|id| id.index),
        };
        let has_reached = reached >= Some(catch_up_index);
        self.catch_up_index = Some(if has_reached { theirs } else { catch_up_index });
        if has_reached {
            *self.group.followed.lock() = Some(Instant::now());
            self.set_stage(Stage::Current);
        }
    }

    /// Stops this node from sending Raft requests while its disk hangs, provided that the other
    /// voters may be a majority. If this node is the leader, its heartbeats stop, so the others
    /// elect a new leader.
    ///
    /// A voter without a link to this node counts for that majority, because it may still reach the
    /// other voters. Only the voters that have said that they cannot vote are left out.
    fn mute(&self, metrics: &Metrics, hangs: bool) {
        let is_replaceable = || {
            let unable = self.group.ineligible_peers();
            let may_vote = |it: &MemberId| *it != self.node_state.member_id && !unable.contains(it);
            let others = metrics.membership_config.voter_ids().filter(may_vote).collect();
            failure_tolerance(metrics, &others).is_some()
        };
        self.group.network.is_muted.store(hangs && is_replaceable(), Relaxed);
    }

    /// Sends this node's status message (*hello*) to its peers, and updates the status and the
    /// leader that the host reads. `last` is the last entry of this node's log.
    fn publish(&mut self, running: Option<(&Replica, &Metrics)>, last: Option<LogId>) {
        let metrics = running.map(|(_, metrics)| metrics);
        let hangs = running.is_some_and(|(replica, _)| replica.log.hangs());
        let known_leader = metrics.and_then(|metrics| self.leader(metrics)).filter(|_| !hangs);
        metrics.inspect(|metrics| self.mute(metrics, hangs));
        match metrics.zip(known_leader.as_ref()) {
            Some((metrics, known_leader)) => self.follow(metrics, known_leader.applied),
            None => self.catch_up_index = None,
        }
        let own = known_leader.as_ref().filter(|known_leader| known_leader.leader.tenure.is_some());
        self.send_hello(Hello {
            node_state: self.node_state.clone(),
            leads: own.map(|own| own.members.clone()),
            has_leader: known_leader.is_some(),
            last_entry: last.filter(|_| known_leader.is_none()),
            condition: NodeCondition {
                applied: own.map_or(0, |own| own.applied),
                ..self.condition()
            },
        });
        let status = self.status(running, known_leader.as_ref(), hangs);
        let before = self.group.status();
        if before.is_some() || !self.awaits_hellos() {
            let mut known = before.map(|before| before.alarms).unwrap_or_default();
            known.extend(self.fault.as_ref().map(|fault| fault.alarm.clone()));
            let new = status.alarms.iter().filter(|alarm| !known.contains(alarm));
            new.for_each(|alarm| tracing::error!("{alarm}"));
            self.group.status.send_replace(Some(status));
        }
        let leader = known_leader.map(|known_leader| known_leader.leader);
        if *self.group.leader.borrow() != leader {
            self.group.tick_faster();
            self.group.leader.send_replace(leader);
        }
    }

    /// Returns how many more voters may fail. `None` if the working ones are no majority.
    fn tolerated_failures(&self, metrics: &Metrics, hangs: bool) -> Option<u32> {
        let mut eligible = self.group.eligible_peers();
        eligible.extend((!hangs).then_some(self.node_state.member_id));
        failure_tolerance(metrics, &eligible).map(|failure_tolerance| failure_tolerance as u32)
    }

    /// Assembles the status. Also updates `Group::refusal`, which says why no group can be
    /// bootstrapped although enough nodes are linked.
    fn status(
        &self,
        running: Option<(&Replica, &Metrics)>,
        known_leader: Option<&KnownLeader>,
        hangs: bool,
    ) -> StrictStatus {
        let metrics = running.map(|(_, metrics)| metrics);
        let mut members = metrics.map(|metrics| self.members(metrics)).unwrap_or_default();
        for (member, listed) in
            members.iter_mut().zip(known_leader.iter().flat_map(|it| &it.members))
        {
            member.lag = listed.lag.filter(|_| listed.name == member.name);
        }
        let bootstrap_error =
            bootstrap::initial_voters(&self.present, self.cluster_view.expected).err();
        let bootstrap_error = bootstrap_error.filter(|_| self.node_state.cluster_id.is_none());
        let permanent_error =
            bootstrap_error.as_ref().filter(|it| matches!(it, BootstrapError::Disks { .. }));
        *self.group.refusal.lock() = permanent_error.map(ToString::to_string);
        let peers = self.present.iter().filter(|(name, _)| **name != self.group.name);
        let alarms = peers.filter_map(|(name, node)| status::of_peer(name, node, &self.node_state));
        let fault = self.fault.as_ref().map(|fault| fault.alarm.clone());
        let fault = hangs.then(|| status::DISK_HANGS.to_owned()).or(fault);
        let unavailable = match known_leader {
            Some(_) => (!self.group.has_followed_within(CATCH_UP_GRACE))
                .then(|| status::CATCHING_UP.to_owned()),
            None => {
                (fault.clone().or_else(|| bootstrap_error.map(|it| it.to_string()))).or_else(|| {
                    self.node_state.cluster_id.as_ref()?;
                    let present = self.present.values().map(|node| node.member_id).collect();
                    let has_majority =
                        metrics.is_some_and(|it| failure_tolerance(it, &present).is_some());
                    Some(status::without_leader(&members, &self.present, has_majority))
                })
            }
        };
        StrictStatus {
            bootstrapped: self.node_state.cluster_id.is_some(),
            leader: known_leader.map(|known_leader| known_leader.leader.name.clone()),
            unavailable,
            survives: metrics.and_then(|metrics| self.tolerated_failures(metrics, hangs)),
            warnings: status::critical_zone(&members).into_iter().collect(),
            nodes: members,
            applied: metrics.and_then(|it| it.last_applied).map_or(0, |id| id.index),
            log_bytes: running.map_or(0, |(replica, _)| replica.log.bytes()),
            recoveries: self
                .node_state
                .cluster_id
                .as_ref()
                .map_or(0, |cluster_id| cluster_id.recoveries),
            alarms: fault.into_iter().chain(alarms).collect(),
            ..StrictStatus::default()
        }
    }

    /// Sends this node's status message to all peers if it has changed. Otherwise sends it only to
    /// newly linked peers, except that a leader repeats it to all once in each `TICK`.
    fn send_hello(&mut self, hello: Hello) {
        let (before, links, at) = &self.last_hello;
        // A leader's indexes and lags change all the time, so they do not count as a change of the
        // hello. Instead, a leader sends its hello once in each `TICK`.
        let without_progress = |hello: &Hello| Hello {
            leads: hello.leads.as_ref().map(|_| Vec::new()),
            condition: NodeCondition { applied: 0, ..hello.condition.clone() },
            ..hello.clone()
        };
        let is_news = without_progress(&hello) != without_progress(before);
        let is_for_all = is_news || hello.leads.is_some() && at.elapsed() >= TICK;
        let message = Message::Hello(Box::new(hello.clone()));
        for (name, link) in &self.cluster_view.links {
            if is_for_all || links.get(name) != Some(link) {
                self.group.network.send(name, &message);
            }
        }
        self.last_hello =
            (hello, self.cluster_view.links.clone(), if is_for_all { Instant::now() } else { *at });
    }
}

/// Maximum number of entries that a learner may lack when it becomes a voter.
const MAX_VOTER_CANDIDATE_LAG: u64 = 256;

/// Changes of the membership.
impl Manager {
    /// If this node is the leader and no change is under way, begins the next change of the
    /// membership. If nothing is left to change but the leader is no longer a voter, it transfers
    /// the leadership to a voter.
    fn change_members(&mut self, replica: &Arc<Replica>, metrics: &Metrics) {
        self.update_presence(metrics);
        if !self.leads(metrics) || self.changing.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let replica = Arc::clone(replica);
        if let Some(change) = self.next_change(metrics) {
            self.group.tick_faster();
            // Ignore an error: a later tick decides again.
            let change = async move { _ = replica.raft.change_membership(change, true).await };
            self.changing = Some(task::spawn(change));
        } else if metrics
            .membership_config
            .voter_ids()
            .all(|member_id| member_id != replica.member_id)
        {
            let group = Arc::clone(&self.group);
            self.changing = Some(task::spawn(async move {
                group.transfer(&replica).await;
                sleep(LEADER_TRANSFER_TIMEOUT).await;
            }));
        }
    }

    /// Returns the names of this node and of the linked nodes that belong to the same Raft group,
    /// by member id.
    fn linked_members(&self) -> BTreeMap<MemberId, &String> {
        let own =
            self.present.iter().filter(|(_, node)| node.cluster_id == self.node_state.cluster_id);
        own.map(|(name, node)| (node.member_id, name)).collect()
    }

    /// Records whether each member is linked, and since when. Also drops the dismissals that have
    /// ended. A *dismissal* is an operator's request to take away the vote of a node that is down.
    fn update_presence(&mut self, metrics: &Metrics) {
        let linked_members = self.linked_members();
        let members = &metrics.membership_config;
        let now = |member_id: &MemberId| {
            let is_here = linked_members.contains_key(member_id);
            let known = self.presence.get(member_id).copied().filter(|(was, _)| *was == is_here);
            (*member_id, known.unwrap_or((is_here, Instant::now())))
        };
        self.presence = members.nodes().map(|(member_id, _)| now(member_id)).collect();
        // A dismissal ends when the dismissed node is linked again. But the link with a node that
        // has just left lasts a moment longer, so a recent dismissal stays even if the node is
        // linked.
        let is_absent_member = |name: &String, since: &mut Instant| {
            (!self.present.contains_key(name) || since.elapsed() < PRESENCE_STABLE_AFTER)
                && members.nodes().any(|(_, known)| known == name)
        };
        self.group.dismissed.lock().retain(is_absent_member);
    }

    /// Returns the [`NodeCondition`] of this node and of each linked node, by name. It says, for
    /// example, whether the node wants to give up its vote.
    fn conditions(&self) -> BTreeMap<String, NodeCondition> {
        let own = (self.group.name.clone(), self.condition());
        let peers = self.group.network.peers.lock();
        let hellos = peers.iter().filter_map(|(name, peer)| Some((name, peer.hello.as_ref()?)));
        hellos.map(|(name, it)| (name.clone(), it.condition.clone())).chain([own]).collect()
    }

    fn condition(&self) -> NodeCondition {
        let hangs = self.group.replica().is_some_and(|replica| replica.log.hangs());
        NodeCondition {
            wants_successor: hangs || self.group.is_leaving.load(Relaxed),
            dismissed: self.group.dismissed.lock().keys().cloned().collect(),
            applied: 0,
            has_zone: self.group.network.has_zone,
        }
    }

    fn next_change(&self, metrics: &Metrics) -> Option<ChangeMembers<MemberId, String>> {
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let voters = configs.last().cloned().unwrap_or_default();
        // An earlier leader may have failed in the middle of a change, and left a joint
        // configuration.
        if configs.len() > 1 {
            return Some(ChangeMembers::ReplaceAllVoters(voters));
        }
        let linked_members = self.linked_members();
        if let Some((member_id, name)) =
            linked_members.iter().find(|it| membership.get_node(it.0).is_none())
        {
            return Some(ChangeMembers::AddNodes([(*member_id, (*name).clone())].into()));
        }
        let conditions = self.conditions();
        let name_of = |member_id: &MemberId| {
            linked_members.get(member_id).copied().or(membership.get_node(member_id))
        };
        let member = |(member_id, name): (&MemberId, &String)| {
            let name = name_of(member_id).unwrap_or(name);
            let votes = voters.contains(member_id);
            let is_behind =
                !votes && lag(metrics, *member_id).is_none_or(|lag| lag > MAX_VOTER_CANDIDATE_LAG);
            let fitness = self.fitness(*member_id, name, is_behind, &conditions);
            (
                *member_id,
                Member { votes, fitness, zone: self.cluster_view.zones.get(name).cloned() },
            )
        };
        let members: voters::Members = membership.nodes().map(member).collect();
        let wanted = voters::wanted(&members, self.cluster_view.is_fully_linked);
        if wanted != voters {
            let names: BTreeSet<_> = wanted.iter().filter_map(name_of).collect();
            tracing::info!(?names, "the voters of the strict tables change");
            return Some(ChangeMembers::ReplaceAllVoters(wanted));
        }
        let is_over = |(member_id, name): &(&MemberId, &String)| {
            let (is_here, since) = self.presence[member_id];
            let is_replaced = self.present.contains_key(*name);
            let is_dismissed = members[member_id].fitness == Fitness::Dismissed;
            !is_here
                && !members[member_id].votes
                && (is_replaced || is_dismissed || since.elapsed() >= LEARNER_REMOVAL_TIMEOUT)
        };
        membership
            .nodes()
            .find(is_over)
            .map(|(member_id, _)| ChangeMembers::RemoveNodes([*member_id].into()))
    }

    /// Rates a member as a voter. `is_behind` is true for a learner that lacks too many entries.
    fn fitness(
        &self,
        member_id: MemberId,
        name: &str,
        is_behind: bool,
        conditions: &BTreeMap<String, NodeCondition>,
    ) -> Fitness {
        let (is_here, since) = self.presence[&member_id];
        let is_settled = since.elapsed() >= PRESENCE_STABLE_AFTER;
        let is_dismissed = !is_here && conditions.values().any(|it| it.dismissed.contains(name));
        if is_dismissed || self.cluster_view.retired.contains(&member_id) {
            return Fitness::Dismissed;
        }
        let node = self.present.get(name);
        if !is_here {
            // If a node of this name is linked with another member id, it has lost its files, so
            // the old id will not return.
            let is_gone = is_settled || node.is_some() || self.cluster_view.ended.contains(name);
            return if is_gone { Fitness::Unfit } else { Fitness::BrieflyAbsent };
        }
        let wants_successor = conditions.get(name).is_some_and(|it| it.wants_successor);
        if is_behind || wants_successor || node.is_none_or(|node| !node.can_vote) {
            return Fitness::Unfit;
        }
        if is_settled { Fitness::Stable } else { Fitness::Fit }
    }
}
