//! The group as its host uses it.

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
use tombolo_platform::task;
use tombolo_status::StrictStatus;

use crate::directory::{self, Directory};
use crate::host::Host;
use crate::network::{Message, Network, RpcRequest};
use crate::replica::Replica;
use crate::types::{Command, MemberId};

/// Error of a node that does not lead any more. Its command may be committed all the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this node is not the leader of the strict tables")]
pub struct Deposed;

/// A leader that has a majority.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leader {
    /// Name of the node.
    pub name: String,
    /// If that is this node: a value that changes with its term and with each new link. Messages
    /// may have been lost before such a change.
    pub tenure: Option<[u64; 2]>,
}

/// The sender for the result of a recovery.
pub(crate) type Recovery = oneshot::Sender<Result<String, String>>;

/// One node's part in the group. It does nothing until [`Group::run`].
pub struct Group {
    pub(crate) name: String,
    // `network` and `replica` contain types of `openraft`. The `Arc`s keep the destructors of those
    // types in this crate: see the crate's overview.
    pub(crate) network: Arc<Network>,
    pub(crate) replica: Mutex<Option<Arc<Replica>>>,
    pub(crate) leader: watch::Sender<Option<Leader>>,
    /// The last time at which this node had a leader, and kept up with its log.
    pub(crate) followed: Mutex<Option<Instant>>,
    /// True once this node wants a successor, because it is about to stop.
    pub(crate) is_leaving: AtomicBool,
    /// True until the manager has begun a snapshot that the host has asked for.
    pub(crate) wants_snapshot: AtomicBool,
    /// The absent members that an operator has given up on this node, with the time of that.
    pub(crate) dismissed: Mutex<BTreeMap<String, Instant>>,
    /// `None` until the group is needed.
    pub(crate) status: watch::Sender<Option<StrictStatus>>,
    /// The reason why no group will be founded, however many nodes come.
    pub(crate) refusal: Mutex<Option<String>>,
    /// True once this node or a peer has a use for a group.
    pub(crate) is_needed: AtomicBool,
    /// True if a request has waited for a group since the manager's last look.
    pub(crate) is_wanted: AtomicBool,
    pub(crate) recovery: Mutex<Option<Recovery>>,
    /// The time since which a change of the leader is expected.
    pub(crate) hurried_at: Mutex<Instant>,
    /// Wakes the manager before its next tick.
    pub(crate) wakeup: Notify,
}

impl Group {
    /// Creates the part of the node `name`.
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
            hurried_at: Mutex::new(Instant::now()),
            wakeup: Notify::new(),
        }
    }

    /// Finds a file in `dir` that is of another release, or that this process must not read.
    /// Returns it with the cause and the remedy. Damage is left to [`Group::run`].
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

    /// Makes this node and its peers tell each other where they stand. Until then they are silent.
    pub fn need(&self) {
        if !self.is_needed.swap(true, Relaxed) {
            self.wakeup.notify_one();
        }
    }

    /// Has a group founded, if there is none. Call it again and again while a request waits.
    pub fn want(&self) {
        self.need();
        if !self.is_wanted.swap(true, Relaxed) && self.replica().is_none() {
            self.wakeup.notify_one();
        }
    }

    /// Takes in a message that has come over the link with this number, on a thread of the runtime.
    /// An empty one says that the node takes no part. Returns false if the bytes are no message.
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
                    self.hurry();
                }
                // Calls would pile up before a disk that hangs.
                let replica =
                    self.replica().filter(|it| it.member_id == member_id && !it.log.hangs());
                let network = Arc::clone(&self.network);
                let from = from.to_owned();
                let mut serving = Box::pin(async move {
                    let result = async { replica?.serve(call).await }.await;
                    network.send(&from, &Message::RpcResponse(number, result));
                });
                // Tasks begin in any order. The first poll queues an append behind the one before.
                if unconstrained(&mut serving).now_or_never().is_none() {
                    task::spawn(serving);
                }
            }
        }
        true
    }

    /// Makes the manager look often for a while, because a leader is about to take over.
    pub(crate) fn hurry(&self) {
        *self.hurried_at.lock() = Instant::now();
        self.wakeup.notify_one();
    }

    pub(crate) fn replica(&self) -> Option<Arc<Replica>> {
        self.replica.lock().clone()
    }

    /// Follows the leader that this node hears from, if that has a majority.
    pub fn leader(&self) -> watch::Receiver<Option<Leader>> {
        self.leader.subscribe()
    }

    /// Returns true if this node has had a leader, and has kept up with its log, within `span`.
    /// A node whose disk hangs does not keep up.
    pub fn has_followed_within(&self, span: Duration) -> bool {
        self.followed.lock().is_some_and(|at| at.elapsed() < span)
    }

    /// Returns true if this node belongs to a group, and has started its part.
    pub fn is_bound(&self) -> bool {
        self.replica.lock().is_some()
    }

    /// Returns true if a linked node has said that it takes no part.
    pub fn abstains(&self, name: &str) -> bool {
        self.network.peers.lock().get(name).is_some_and(|peer| peer.hello.is_none())
    }

    /// Returns the seat of this node, if it has one that does not vote.
    pub fn seat_as_learner(&self) -> Option<u64> {
        self.replica().map(|replica| replica.member_id).filter(|member_id| !self.votes(*member_id))
    }

    /// Returns true if a seat votes, as far as this node knows. Until the loss of its vote is
    /// committed, the others may need it.
    pub fn votes(&self, member_id: u64) -> bool {
        let Some(metrics) = self.replica().map(|replica| replica.metrics()) else { return false };
        let both = [metrics.membership_config, metrics.committed_membership_config];
        both.iter().any(|members| members.voter_ids().any(|it| it == member_id))
    }

    /// Returns the seats of all voters and learners, with the names under which they joined.
    pub fn seats(&self) -> BTreeMap<u64, String> {
        let members = self.replica().map(|replica| replica.metrics().membership_config);
        let all = members.iter().flat_map(|members| members.nodes());
        all.map(|(member_id, name)| (*member_id, name.clone())).collect()
    }

    /// Returns the seats of a node, by which [`Surroundings`](crate::Surroundings) can retire it.
    /// A seat belongs to one log, so a node gets a new one with an empty directory.
    pub fn seats_of(&self, name: &str) -> BTreeSet<u64> {
        let own = self.seats().into_iter().filter(|(_, known)| known == name);
        let mut seats: BTreeSet<MemberId> = own.map(|(member_id, _)| member_id).collect();
        // A directory may have been started under another name since.
        for (peer, hello) in self.network.peers.lock().iter().map(|(it, peer)| (it, &peer.hello)) {
            let Some(member_id) = hello.as_ref().map(|hello| hello.node_state.member_id) else {
                continue;
            };
            let _ = if peer == name { seats.insert(member_id) } else { seats.remove(&member_id) };
        }
        self.replica().inspect(|replica| _ = seats.remove(&replica.member_id));
        seats
    }

    /// Returns true if the voters that remain without `seats` can have a majority now.
    pub fn can_spare(&self, seats: &BTreeSet<u64>) -> bool {
        let Some(replica) = self.replica() else { return false };
        let members = replica.metrics().membership_config;
        let own = replica.state_machine.dir().map(|_| replica.member_id);
        let eligible =
            self.eligible_peers().into_iter().chain(own).filter(|it| !seats.contains(it));
        2 * eligible.count() > members.voter_ids().filter(|it| !seats.contains(it)).count()
    }

    /// Returns the seats of the linked nodes that could vote.
    pub(crate) fn eligible_peers(&self) -> BTreeSet<MemberId> {
        let peers = self.network.peers.lock();
        let hellos = peers.values().filter_map(|peer| peer.hello.as_ref());
        let eligible = hellos.filter(|it| it.node_state.can_vote && !it.condition.wants_successor);
        eligible.map(|hello| hello.node_state.member_id).collect()
    }

    /// Takes the vote from an absent member, even if it has no successor. That lasts until the
    /// member returns, or this process ends.
    pub fn dismiss(&self, name: &str) {
        self.dismissed.lock().insert(name.to_owned(), Instant::now());
        self.wakeup.notify_one();
    }

    /// Has this node write a snapshot soon, and drop the entries before it.
    pub fn compact(&self) {
        self.wants_snapshot.store(true, Relaxed);
    }

    /// Returns the status as of a tenth of a second ago. `None` until the group is needed.
    pub fn status(&self) -> Option<StrictStatus> {
        self.status.borrow().clone()
    }

    /// Returns the reason, with its remedy, why the linked nodes cannot found a group although they
    /// are enough. Waits until they have told their standing.
    pub fn refusal(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            self.need();
            let mut status = self.status.subscribe();
            // The manager publishes no status while it waits for the first hellos.
            let _ = status.wait_for(Option::is_some).await;
            self.refusal.lock().clone()
        })
    }

    /// Appends a command to the log. Returns its index once this node has applied it. Without a
    /// majority that takes until another leader is heard.
    ///
    /// # Errors
    ///
    /// [`Deposed`].
    pub fn propose(&self, command: Vec<u8>) -> BoxFuture<'_, Result<u64, Deposed>> {
        Box::pin(async move {
            let replica = self.replica().ok_or(Deposed)?;
            let written = replica.raft.client_write(Command(command.into())).await;
            Ok(written.or(Err(Deposed))?.log_id.index)
        })
    }

    /// Has a majority confirm that this node leads. Returns an index that it has applied, and that
    /// covers all commands which were committed before the call.
    ///
    /// # Errors
    ///
    /// [`Deposed`].
    pub fn confirm(&self) -> BoxFuture<'_, Result<u64, Deposed>> {
        Box::pin(async move {
            let replica = self.replica().ok_or(Deposed)?;
            let was_monotonic = replica.is_clock_monotonic();
            match replica.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                Ok(read) if was_monotonic && replica.is_clock_monotonic() => Ok(read.index()),
                // Unlike a heartbeat, an entry has no time limit and needs no clock.
                _ => Ok(replica.raft.write_blank().await.or(Err(Deposed))?.log_id.index),
            }
        })
    }

    /// Makes this node the only voter of the group, with the state at the end of its log. The other
    /// nodes take that state when they hear of it. Returns what may be lost.
    ///
    /// # Errors
    ///
    /// The reason for the refusal, with its remedy. Nothing has changed then.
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
