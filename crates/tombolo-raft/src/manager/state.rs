//! The state of the manager, and its view of the other nodes.

use crate::directory::Directory;
use crate::group::Group;
use crate::host::{Stage, Surroundings};
use crate::network::Hello;
use crate::rules::{self, LinkedNodes, NodeState};
use crate::timeouts::{BOOTSTRAP_REQUEST_TTL, HELLO_TIMEOUT, TICK, leader_lease};
use crate::types::{MemberId, Metrics};
use crate::voters;
use openraft::Instant as _;
use openraft::{ServerState, TokioInstant};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tombolo_platform::random;
use tombolo_status::StrictNode;

pub(super) struct Manager {
    pub(super) group: Arc<Group>,
    /// `None` without a data directory, and while that has a fault.
    pub(super) directory: Option<Arc<Directory>>,
    pub(super) node_state: NodeState,
    pub(super) fault: Option<Fault>,
    /// The seat whose files could not be created. The charter may name it as a founder.
    pub(super) unused_member_id: Option<MemberId>,
    /// The time at which this node has last gone back to its files, and its wait before that.
    pub(super) last_file_retry: Option<(Instant, Duration)>,
    pub(super) surroundings: Surroundings,
    /// The nodes that take part, this one included.
    pub(super) present: LinkedNodes,
    /// The time of the latest new link, and the number of that link.
    pub(super) linked: (Instant, u64),
    /// The last hello, with the links that it was sent on, and its time.
    pub(super) last_hello: (Hello, BTreeMap<String, u64>, Instant),
    /// For each member: true if it is present, and the time since which that is so.
    pub(super) presence: BTreeMap<MemberId, (bool, Instant)>,
    /// The change of the members that is under way.
    pub(super) changing: Option<JoinHandle<()>>,
    pub(super) stage: Stage,
    /// An index that the leader has applied, and that this node is to reach next.
    pub(super) catch_up_index: Option<u64>,
    /// The index of the last entry of the log, and the time of the first tick that saw it.
    pub(super) last_append: (Option<u64>, Instant),
}

/// Files that this node cannot use.
pub(super) struct Fault {
    pub(super) alarm: String,
    pub(super) directory: Arc<Directory>,
    /// The task that ends once the files can be used. `None` if they must not be.
    pub(super) check: Option<JoinHandle<()>>,
    /// The time for which that task waits before it first looks.
    pub(super) pause: Duration,
}

impl Manager {
    pub(super) fn new(group: Arc<Group>, dir: Option<Directory>) -> Manager {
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
            surroundings: Surroundings::default(),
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

    pub(super) fn set_stage(&mut self, stage: Stage) {
        if std::mem::replace(&mut self.stage, stage) != stage {
            self.group.network.host.reach(stage);
        }
    }

    pub(super) fn refresh_peers(&mut self) {
        let network = &self.group.network;
        self.surroundings = network.host.surroundings();
        network.keep_links(&self.surroundings.links);
        let newest = self.surroundings.links.values().copied().max().unwrap_or(0);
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
        self.surroundings.expected = self.surroundings.expected.saturating_sub(abstaining).max(1);
        self.present.insert(self.group.name.clone(), self.node_state.clone());
        self.node_state.bootstrapper =
            rules::bootstrapper(&self.present).filter(|_| self.node_state.cluster_id.is_none());
        self.present.insert(self.group.name.clone(), self.node_state.clone());
    }

    /// Returns true while a new link has not brought its hello.
    pub(super) fn awaits_hellos(&self) -> bool {
        let peers = self.group.network.peers.lock();
        self.linked.0.elapsed() < HELLO_TIMEOUT
            && !self.surroundings.links.keys().all(|it| peers.contains_key(it))
    }

    pub(super) fn members(&self, metrics: &Metrics) -> Vec<StrictNode> {
        let voters: BTreeSet<MemberId> = metrics.membership_config.voter_ids().collect();
        let member = |(member_id, name): (&MemberId, &String)| {
            let here = self.present.iter().find(|(_, node)| node.member_id == *member_id);
            let name = here.map_or(name, |(name, _)| name);
            StrictNode {
                name: name.clone(),
                zone: self.surroundings.zones.get(name).cloned(),
                votes: voters.contains(member_id),
                up: here.is_some(),
                lag: lag(metrics, *member_id).filter(|_| self.leads(metrics)),
            }
        };
        let mut members: Vec<_> = metrics.membership_config.nodes().map(member).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        members
    }

    /// Returns true if this node leads, and a majority has acknowledged that lately.
    pub(super) fn leads(&self, metrics: &Metrics) -> bool {
        let is_alone = metrics.membership_config.voter_ids().eq([metrics.id]);
        let now = TokioInstant::now();
        let longest = leader_lease(self.group.network.has_zone) + TICK;
        let is_fresh =
            metrics.last_quorum_acked.is_some_and(|at| *at <= now && now - *at < longest);
        metrics.state == ServerState::Leader && (is_alone || is_fresh)
    }
}

/// See [`voters::failure_tolerance`].
pub(super) fn failure_tolerance(metrics: &Metrics, working: &BTreeSet<MemberId>) -> Option<usize> {
    voters::failure_tolerance(metrics.membership_config.membership().get_joint_config(), working)
}

/// Returns the number of a leader's entries that a member lacks.
pub(super) fn lag(metrics: &Metrics, member_id: MemberId) -> Option<u64> {
    let matched = (*metrics.replication.as_ref()?.get(&member_id)?)?;
    Some(metrics.last_log_index?.saturating_sub(matched.index))
}
