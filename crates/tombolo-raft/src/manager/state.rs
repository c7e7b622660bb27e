//! The state of the manager, and its view of the other nodes.

use crate::directory::Directory;
use crate::group::Group;
use crate::host::{Stage, Surroundings};
use crate::network::Hello;
use crate::replica::lease;
use crate::rules::{self, Present, Standing};
use crate::types::{Metrics, Seat};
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

pub(super) const TICK: Duration = Duration::from_millis(100);

/// Time in which a linked node says hello, and in which a successor takes over.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

pub(super) struct Manager {
    pub(super) group: Arc<Group>,
    /// `None` without a data directory, and while that has a fault.
    pub(super) directory: Option<Arc<Directory>>,
    pub(super) standing: Standing,
    pub(super) fault: Option<Fault>,
    /// The seat whose files could not be created. The charter may name it as a founder.
    pub(super) unborn: Option<Seat>,
    /// The time at which this node has last gone back to its files, and its wait before that.
    pub(super) mended: Option<(Instant, Duration)>,
    pub(super) around: Surroundings,
    /// The nodes that take part, this one included.
    pub(super) present: Present,
    /// The time of the latest new link, and the number of that link.
    pub(super) linked: (Instant, u64),
    /// The last hello, with the links that it was sent on, and its time.
    pub(super) told: (Hello, BTreeMap<String, u64>, Instant),
    /// For each member: true if it is present, and the time since which that is so.
    pub(super) presence: BTreeMap<Seat, (bool, Instant)>,
    /// The change of the members that is under way.
    pub(super) changing: Option<JoinHandle<()>>,
    pub(super) stage: Stage,
    /// An index that the leader has applied, and that this node is to reach next.
    pub(super) goal: Option<u64>,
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
            standing: Standing { seat: random(), can_vote: dir.is_some(), ..Standing::default() },
            directory: dir.map(Arc::new),
            group,
            fault: None,
            unborn: None,
            mended: None,
            around: Surroundings::default(),
            present: Present::new(),
            linked: (Instant::now(), 0),
            told: (Hello::default(), BTreeMap::new(), Instant::now()),
            presence: BTreeMap::new(),
            changing: None,
            stage: Stage::Loading,
            goal: None,
            last_append: (None, Instant::now()),
        }
    }

    pub(super) fn reach(&mut self, stage: Stage) {
        if std::mem::replace(&mut self.stage, stage) != stage {
            self.group.network.host.reach(stage);
        }
    }

    pub(super) fn look_around(&mut self) {
        let network = &self.group.network;
        self.around = network.host.surroundings();
        network.keep_links(&self.around.links);
        let newest = self.around.links.values().copied().max().unwrap_or(0);
        if newest > self.linked.1 {
            self.linked = (Instant::now(), newest);
        }
        let is_wanted = self.group.is_wanted.swap(false, Relaxed);
        self.standing.wants_group = self.standing.charter.is_none()
            && (is_wanted || self.standing.wants_group && self.told.2.elapsed() < PATIENCE);
        let peers = network.peers.lock();
        let hellos = peers.iter().filter_map(|(name, peer)| Some((name, peer.hello.as_ref()?)));
        self.present = hellos.map(|(name, it)| (name.clone(), it.standing.clone())).collect();
        let abstaining = peers.len() - self.present.len();
        self.around.expected = self.around.expected.saturating_sub(abstaining).max(1);
        self.present.insert(self.group.name.clone(), self.standing.clone());
        self.standing.backs =
            rules::founder(&self.present).filter(|_| self.standing.charter.is_none());
        self.present.insert(self.group.name.clone(), self.standing.clone());
    }

    /// Returns true while a new link has not brought its hello.
    pub(super) fn awaits_hellos(&self) -> bool {
        let peers = self.group.network.peers.lock();
        self.linked.0.elapsed() < PATIENCE
            && !self.around.links.keys().all(|it| peers.contains_key(it))
    }

    pub(super) fn members(&self, metrics: &Metrics) -> Vec<StrictNode> {
        let voters: BTreeSet<Seat> = metrics.membership_config.voter_ids().collect();
        let member = |(seat, name): (&Seat, &String)| {
            let here = self.present.iter().find(|(_, node)| node.seat == *seat);
            let name = here.map_or(name, |(name, _)| name);
            StrictNode {
                name: name.clone(),
                zone: self.around.zones.get(name).cloned(),
                votes: voters.contains(seat),
                up: here.is_some(),
                lag: lag(metrics, *seat).filter(|_| self.leads(metrics)),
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
        let longest = lease(self.group.network.has_zone) + TICK;
        let is_fresh =
            metrics.last_quorum_acked.is_some_and(|at| *at <= now && now - *at < longest);
        metrics.state == ServerState::Leader && (is_alone || is_fresh)
    }
}

/// See [`voters::spare`].
pub(super) fn spare(metrics: &Metrics, working: &BTreeSet<Seat>) -> Option<usize> {
    voters::spare(metrics.membership_config.membership().get_joint_config(), working)
}

/// Returns the number of a leader's entries that a member lacks.
pub(super) fn lag(metrics: &Metrics, seat: Seat) -> Option<u64> {
    let matched = (*metrics.replication.as_ref()?.get(&seat)?)?;
    Some(metrics.last_log_index?.saturating_sub(matched.index))
}
