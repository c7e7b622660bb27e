//! [`Group`], the interface through which the *host*, the node that runs the Raft group, uses that
//! group.
//!
//! The host creates one `Group`, polls [`Group::run`], and passes incoming messages to
//! [`Group::receive`]. Most clusters have no strict table, so the group is dormant at first. It
//! becomes active in two steps: [`Group::need`] makes the nodes exchange their states, and
//! [`Group::want`] bootstraps a group if none exists.
//!
//! The host then watches [`Group::leader`]. On the leader, it writes with [`Group::propose`], and
//! calls [`Group::confirm`] before a linearizable read. Committed commands arrive at
//! [`Host::apply`] on every node.
//!
//! Most other methods only set a field, or read one. The manager, which is the loop inside `run`,
//! acts on those fields at its next tick.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::ReadPolicy;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;
use tombolo_io::task;
use tombolo_status::StrictStatus;

use crate::directory::{self, Directory};
use crate::host::Host;
use crate::network::{Message, Network, RpcRequest};
use crate::replica::Replica;
use crate::types::{Command, MemberId};

/// The error of a node that is not the leader, or is no longer. A command that it has proposed may
/// still be committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this node is not the leader of the strict tables")]
pub struct NotLeader;

/// A leader that has a majority.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leader {
    /// Name of the node.
    pub name: String,
    /// `Some` if this node is the leader. The value is opaque, and only its changes matter. It
    /// changes with each Raft term, and whenever this node gets a new link. In both cases, earlier
    /// messages between this node and others may have been lost, and the host must react to that.
    pub tenure: Option<[u64; 2]>,
}

/// The channel on which the manager returns the result of [`Group::recover`].
pub(crate) type Recovery = oneshot::Sender<Result<String, String>>;

/// This node's part in the Raft group. It does nothing until [`Group::run`] is polled.
pub struct Group {
    pub(crate) name: String,
    // `network` and `replica` contain types of `openraft`. The `Arc`s keep the destructors of those
    // types in this crate: see the crate's overview.
    pub(crate) network: Arc<Network>,
    pub(crate) replica: Mutex<Option<Arc<Replica>>>,
    pub(crate) leader: watch::Sender<Option<Leader>>,
    /// The last time at which this node had a leader, and had caught up with the leader's log.
    pub(crate) followed: Mutex<Option<Instant>>,
    /// True once this node is about to stop, and wants a learner to take over its vote.
    pub(crate) is_leaving: AtomicBool,
    /// Set by [`Group::compact`] to request a snapshot. The loop in [`Group::run`] clears it when
    /// it begins the snapshot.
    pub(crate) wants_snapshot: AtomicBool,
    /// The nodes that are down, and whose votes an operator has asked to take away with
    /// [`Group::dismiss`] on this node. Each has the time of that call.
    pub(crate) dismissed: Mutex<BTreeMap<String, Instant>>,
    /// The latest status. `None` until [`Group::need`] has activated the group, and a first status
    /// is known.
    pub(crate) status: watch::Sender<Option<StrictStatus>>,
    /// Why no group can be bootstrapped although enough nodes are linked; see [`Group::refusal`].
    pub(crate) refusal: Mutex<Option<String>>,
    /// True once the group is active: this node or a peer has called [`Group::need`], or has found
    /// the files of a group. Until then, the loop in [`Group::run`] does no periodic work.
    pub(crate) is_needed: AtomicBool,
    /// True if [`Group::want`] was called since the last iteration of the loop in [`Group::run`].
    pub(crate) is_wanted: AtomicBool,
    pub(crate) recovery: Mutex<Option<Recovery>>,
    /// The time of the latest call of `tick_faster`.
    pub(crate) fast_ticks_since: Mutex<Instant>,
    /// Wakes the loop in [`Group::run`] before its next periodic iteration.
    pub(crate) wakeup: Notify,
}

impl Group {
    /// Creates the `Group` of the node `name`. `has_zone` selects longer election timeouts, because
    /// nodes with zones may be far apart.
    pub fn new(name: String, has_zone: bool, host: Arc<dyn Host>) -> Group {
        Group {
            name,
            network: Arc::new(Network::new(host, has_zone)),
            replica: Mutex::default(),
            leader: watch::Sender::default(),
            followed: Mutex::default(),
            is_leaving: false.into(),
            wants_snapshot: false.into(),
            dismissed: Mutex::default(),
            status: watch::Sender::default(),
            refusal: Mutex::default(),
            is_needed: false.into(),
            is_wanted: false.into(),
            recovery: Mutex::default(),
            fast_ticks_since: Mutex::new(Instant::now()),
            wakeup: Notify::new(),
        }
    }

    /// Finds a file in `dir` that has the format of another release, or that this process may not
    /// read. Returns its path, and a text with the cause and the remedy. A damaged file is not
    /// reported here; [`Group::run`] handles that.
    pub fn unreadable_file(dir: &Path) -> Option<(PathBuf, String)> {
        let check =
            |file: PathBuf, magic| directory::startup_obstacle(&file, magic).map(|why| (file, why));
        check(dir.join("identity"), directory::IDENTITY).or_else(|| {
            let directory = Directory::new(dir.to_owned(), Box::new(()));
            let member_id = directory.of(directory.identity().ok()??.0);
            check(member_id.join("log"), directory::LOG)
                .or_else(|| check(member_id.join("snapshot"), directory::SNAPSHOT))
        })
    }

    /// Activates the group: makes this node and its peers exchange their Raft states, so that they
    /// learn whether a group exists. Until some node calls this or finds the files of a group, no
    /// messages are sent.
    pub fn need(&self) {
        if !self.is_needed.swap(true, Relaxed) {
            self.wakeup.notify_one();
        }
    }

    /// Requests the bootstrap of a group, if there is none. The request expires after about a
    /// second, so call this repeatedly for as long as a client is waiting.
    pub fn want(&self) {
        self.need();
        if !self.is_wanted.swap(true, Relaxed) && self.replica().is_none() {
            self.wakeup.notify_one();
        }
    }

    /// Processes a message from the node `from`, which has arrived over the link with the number
    /// `link`. Call this on a thread of the runtime.
    ///
    /// An empty message says that the sender takes no part in any group. Returns false if the
    /// message cannot be decoded.
    pub fn receive(&self, from: &str, link: u64, message: &[u8]) -> bool {
        match Message::decode(message) {
            None if message.is_empty() => self.network.record_hello(from, link, None),
            None => return false,
            Some(Message::Hello(hello)) => {
                self.network.record_hello(from, link, Some(*hello));
                self.is_needed.store(true, Relaxed);
                self.wakeup.notify_one();
            }
            Some(Message::RpcResponse(number, result)) => {
                self.network.complete_call(from, number, result)
            }
            Some(Message::RpcRequest(number, member_id, call)) => {
                if matches!(call, RpcRequest::Transfer(_)) {
                    self.tick_faster();
                }
                // Fail the request while the disk hangs. Otherwise requests would pile up.
                let replica =
                    self.replica().filter(|it| it.member_id == member_id && !it.log.hangs());
                let network = Arc::clone(&self.network);
                let from = from.to_owned();
                let mut serving = Box::pin(async move {
                    let result = async { replica?.serve(call).await }.await;
                    network.send(&from, &Message::RpcResponse(number, result));
                });
                // Spawned tasks start in any order, but pipelined appends must reach `openraft` in
                // order. So poll the future once right here, which queues the append.
                if unconstrained(&mut serving).now_or_never().is_none() {
                    task::spawn(serving);
                }
            }
        }
        true
    }

    /// Makes the loop in [`Group::run`] iterate more often for a while, because a new leader is
    /// about to take over, and clients should resume quickly.
    pub(crate) fn tick_faster(&self) {
        *self.fast_ticks_since.lock() = Instant::now();
        self.wakeup.notify_one();
    }

    pub(crate) fn replica(&self) -> Option<Arc<Replica>> {
        self.replica.lock().clone()
    }

    /// Returns a channel with the current leader. The value is `None` while this node has no recent
    /// contact with a leader that has a majority.
    pub fn leader(&self) -> watch::Receiver<Option<Leader>> {
        self.leader.subscribe()
    }

    /// Returns true if this node has had a leader, and has kept up with the leader's log, within
    /// the last `span`. A node whose disk hangs does not keep up.
    pub fn has_followed_within(&self, span: Duration) -> bool {
        self.followed.lock().is_some_and(|at| at.elapsed() < span)
    }

    /// Returns true if this node belongs to a Raft group, and its instance of `openraft` is
    /// running.
    pub fn is_bound(&self) -> bool {
        self.replica.lock().is_some()
    }

    /// Returns true if a linked node has said that it takes no part in any group, because it was
    /// built without strict tables.
    pub fn abstains(&self, name: &str) -> bool {
        self.network.peers.lock().get(name).is_some_and(|peer| peer.hello.is_none())
    }

    /// Returns this node's member id if it is a learner.
    pub fn learner_id(&self) -> Option<u64> {
        self.replica().map(|replica| replica.member_id).filter(|member_id| !self.votes(*member_id))
    }

    /// Returns true if a member is a voter, as far as this node knows. A member whose demotion is
    /// not committed yet still counts, because the others may need its vote.
    pub fn votes(&self, member_id: u64) -> bool {
        let Some(metrics) = self.replica().map(|replica| replica.metrics()) else { return false };
        let both = [metrics.membership_config, metrics.committed_membership_config];
        both.iter().any(|members| members.voter_ids().any(|it| it == member_id))
    }

    /// Returns the member ids of all voters and learners, with the node names under which they
    /// joined.
    pub fn members_by_id(&self) -> BTreeMap<u64, String> {
        let members = self.replica().map(|replica| replica.metrics().membership_config);
        let all = members.iter().flat_map(|members| members.nodes());
        all.map(|(member_id, name)| (*member_id, name.clone())).collect()
    }

    /// Returns the Raft member ids of the node `name`. When an operator removes the node, the host
    /// lists these ids in [`ClusterView::retired`](crate::ClusterView::retired), so that they never
    /// vote again. A node may have several ids, because it gets a new one whenever it starts with
    /// an empty directory. The result never has this node's own id.
    pub fn member_ids_of(&self, name: &str) -> BTreeSet<u64> {
        let own = self.members_by_id().into_iter().filter(|(_, known)| known == name);
        let mut member_ids: BTreeSet<MemberId> = own.map(|(member_id, _)| member_id).collect();
        // A data directory may have been restarted under another node name. So the ids that the
        // linked nodes report now override the names in the Raft membership.
        for (peer, hello) in self.network.peers.lock().iter().map(|(it, peer)| (it, &peer.hello)) {
            let Some(member_id) = hello.as_ref().map(|hello| hello.node_state.member_id) else {
                continue;
            };
            let _ = if peer == name {
                member_ids.insert(member_id)
            } else {
                member_ids.remove(&member_id)
            };
        }
        self.replica().inspect(|replica| _ = member_ids.remove(&replica.member_id));
        member_ids
    }

    /// Returns true if the group would keep a majority without the members whose ids are in
    /// `member_ids`: enough other nodes are linked and able to vote to form a majority of the
    /// remaining voters.
    pub fn has_majority_without(&self, member_ids: &BTreeSet<u64>) -> bool {
        let Some(replica) = self.replica() else { return false };
        let members = replica.metrics().membership_config;
        let own = replica.state_machine.dir().map(|_| replica.member_id);
        let eligible =
            self.eligible_peers().into_iter().chain(own).filter(|it| !member_ids.contains(it));
        2 * eligible.count() > members.voter_ids().filter(|it| !member_ids.contains(it)).count()
    }

    /// Returns the member ids of the linked nodes that are able to vote: each has a working disk,
    /// and is not leaving.
    pub(crate) fn eligible_peers(&self) -> BTreeSet<MemberId> {
        self.peers_with_eligibility(true)
    }

    /// Returns the member ids of the linked nodes that have said that they are not able to vote.
    pub(crate) fn ineligible_peers(&self) -> BTreeSet<MemberId> {
        self.peers_with_eligibility(false)
    }

    fn peers_with_eligibility(&self, is_eligible: bool) -> BTreeSet<MemberId> {
        let peers = self.network.peers.lock();
        let hellos = peers.values().filter_map(|peer| peer.hello.as_ref());
        let found = hellos
            .filter(|it| (it.node_state.can_vote && !it.condition.wants_successor) == is_eligible);
        found.map(|hello| hello.node_state.member_id).collect()
    }

    /// Makes the leader demote the node `name`, which is down, from voter to learner, even if no
    /// learner can replace it. This *dismissal* lasts until that node returns, or until this
    /// process ends.
    pub fn dismiss(&self, name: &str) {
        self.dismissed.lock().insert(name.to_owned(), Instant::now());
        self.wakeup.notify_one();
    }

    /// Makes this node write a snapshot soon, and drop the log entries that it covers.
    pub fn compact(&self) {
        self.wants_snapshot.store(true, Relaxed);
    }

    /// Returns the status of the group, which is refreshed about every 100 ms. `None` until the
    /// group has been activated; see [`Group::need`].
    pub fn status(&self) -> Option<StrictStatus> {
        self.status.borrow().clone()
    }

    /// Returns why no group can be bootstrapped although enough nodes are linked, with the remedy.
    /// That happens if too few have a data directory. Waits until the linked nodes have sent their
    /// states.
    pub fn refusal(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            self.need();
            let mut status = self.status.subscribe();
            // No status is published until the linked nodes have sent their states, so waiting for
            // a status also waits for those states.
            let _ = status.wait_for(Option::is_some).await;
            self.refusal.lock().clone()
        })
    }

    /// Appends a command to the log, and returns its index once this node has applied it. Without a
    /// majority, the call waits until this node learns of another leader.
    ///
    /// # Errors
    ///
    /// [`NotLeader`] if this node is not the leader, or stops being it. The command may still be
    /// committed.
    pub fn propose(&self, command: Vec<u8>) -> BoxFuture<'_, Result<u64, NotLeader>> {
        Box::pin(async move {
            let replica = self.replica().ok_or(NotLeader)?;
            let written = replica.raft.client_write(Command(command.into())).await;
            Ok(written.or(Err(NotLeader))?.log_id.index)
        })
    }

    /// Confirms with a majority that this node is the leader, as Raft's ReadIndex does. Returns a
    /// log index that this node has applied, and that covers all commands which were committed
    /// before the call.
    ///
    /// # Errors
    ///
    /// [`NotLeader`] if this node is not the leader.
    pub fn confirm(&self) -> BoxFuture<'_, Result<u64, NotLeader>> {
        Box::pin(async move {
            let replica = self.replica().ok_or(NotLeader)?;
            let was_monotonic = replica.is_clock_monotonic();
            match replica.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                Ok(read) if was_monotonic && replica.is_clock_monotonic() => Ok(read.index()),
                // The heartbeats have timed out, or the clock has gone backwards. Commit an empty
                // entry instead, which has no time limit and needs no clock.
                _ => Ok(replica.raft.write_blank().await.or(Err(NotLeader))?.log_id.index),
            }
        })
    }

    /// Recovers from a lost majority: makes this node the only voter, with the state at the end of
    /// its log. The other nodes adopt that state when they link. This can lose acknowledged writes,
    /// and the returned text says which.
    ///
    /// # Errors
    ///
    /// Why the recovery was refused, with the remedy; nothing has changed then. Or why it has
    /// failed.
    pub fn recover(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            let (sender, result) = oneshot::channel();
            *self.recovery.lock() = Some(sender);
            self.need();
            self.wakeup.notify_one();
            result.await.unwrap_or_else(|_| Err("another recovery has started".to_owned()))
        })
    }
}
