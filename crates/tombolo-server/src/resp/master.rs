//! Chooses the master: the one node to which Sentinels and proxies send all clients.
//!
//! Every node accepts writes, but programs expect all their connections to reach one server. For
//! example, `CLIENT TRACKING ON REDIRECT 7` names another connection of the same program.
//!
//! A node is a *candidate* while it is ready and has a majority. The candidate with the lowest name
//! is the master, so all nodes on one side of a partition agree without a vote. With the failover
//! scope `site`, only the candidates in the node's own site count. The [Sentinel](super::sentinel)
//! and `/ready?master` both report this choice.
//!
//! A [`Candidacy`] is a subscription to a private topic, whose name describes the node. Linked
//! nodes know each other's subscriptions, so a candidacy ends with its link or its process.
//!
//! Invariant: a node without a majority reports no master. [`MasterChoice::master`] checks the
//! majority on every call, and does not wait for the next renewal of the candidacy.
//!
//! There are two exceptions to the lowest name. Nodes with a Sentinel port come before those
//! without, because a Sentinel can only name the former. And a node that keeps losing its majority
//! leaves the clients to the other nodes for a while.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_node::{Node, Subscriber};

/// Prefix of the topics of the candidates. The addresses, a tab and the node's name follow.
const CANDIDATE_TOPICS: &str = "\0tombolo:master ";

/// A node that loses its majority twice within this time is no candidate for the same time.
const FLAPPING_WINDOW: Duration = Duration::from_secs(20);

/// A node that can be the master.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) node: String,
    /// The addresses that Sentinels tell their clients. Empty if the node has no Sentinel port.
    pub(super) addresses: String,
}

impl Candidate {
    fn topic(&self) -> String {
        format!("{CANDIDATE_TOPICS}{}\t{}", self.addresses, self.node)
    }

    fn parse(topic: &[u8]) -> Option<Candidate> {
        let text = str::from_utf8(topic).ok()?.strip_prefix(CANDIDATE_TOPICS)?;
        let (addresses, node) = text.split_once('\t')?;
        Some(Candidate { node: node.to_owned(), addresses: addresses.to_owned() })
    }

    fn has_sentinel_port(&self) -> bool {
        !self.addresses.is_empty()
    }
}

/// This node's view of the candidates.
#[derive(Clone)]
pub(crate) struct MasterChoice {
    node: Node,
    own: Candidate,
}

impl MasterChoice {
    /// `addresses` are the [`Candidate::addresses`] of this node.
    pub(super) fn new(node: &Node, addresses: String) -> MasterChoice {
        let own = Candidate { node: node.name().to_owned(), addresses };
        MasterChoice { node: node.clone(), own }
    }

    /// Returns the candidates among this node and its linked peers, the best first.
    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let topics = self.node.topics_beginning(CANDIDATE_TOPICS);
        let mut all: Vec<_> = topics.keys().filter_map(|topic| Candidate::parse(topic)).collect();
        if let Some(site) = self.node.failover_site() {
            all.retain(|candidate| site.contains(&candidate.node));
        }
        all.sort_by_key(|candidate| (!candidate.has_sentinel_port(), candidate.node.clone()));
        all.dedup_by(|one, other| one.node == other.node);
        all
    }

    /// Returns the master, or the reason why this node knows none.
    pub(crate) fn master(&self) -> Result<Candidate, String> {
        self.node.lacks_majority().map_or(Ok(()), Err)?;
        if let Some(best) = self.candidates().into_iter().next() {
            return Ok(best);
        }
        // A node that has just become ready is a candidate only from its next renewal on.
        match self.node.missing().first() {
            None => Ok(self.own.clone()),
            Some(why) => Err(format!("no node is ready; on this node, {why}")),
        }
    }

    /// Returns the name of the node that `INFO` shows as the only master to a client that needs
    /// exactly one. Unlike [`MasterChoice::master`], it names a node even without a majority.
    ///
    /// That node is the default leader, unless only other nodes can serve clients. For example, the
    /// node with the lowest name may be a Rust application without a Redis port.
    pub(crate) fn only_primary(&self) -> String {
        let leader = self.node.leader();
        let candidates = self.candidates();
        if candidates.iter().any(|candidate| candidate.node == leader) {
            return leader;
        }
        candidates.into_iter().next().map_or(leader, |best| best.node)
    }
}

/// The state of this node's majority, as a renewal of its [`Candidacy`] has found it.
pub(super) enum Majority {
    Present,
    /// The node has served since it last lacked a majority, and lacks one now, for this reason.
    JustLost(String),
    Absent,
}

/// This node's candidacy. It ends when the value is dropped.
pub(super) struct Candidacy<'c> {
    choice: &'c MasterChoice,
    subscriber: Subscriber,
    has_served: bool,
    /// The time at which the node last lost its majority.
    lost_at: Option<Instant>,
    /// True if that loss came within [`FLAPPING_WINDOW`] of the loss before.
    was_loss_repeated: bool,
}

impl<'c> Candidacy<'c> {
    pub(super) fn new(choice: &'c MasterChoice) -> Candidacy<'c> {
        let subscriber = choice.node.subscriber(0);
        Candidacy { choice, subscriber, has_served: false, lost_at: None, was_loss_repeated: false }
    }

    /// Makes this node a candidate if it can be the master, and otherwise withdraws it.
    pub(super) fn renew(&mut self) -> Majority {
        let MasterChoice { node, own } = self.choice;
        if self.subscriber.is_cut_off() {
            self.subscriber = node.subscriber(0);
        }
        if let Some(why) = node.lacks_majority() {
            self.subscriber.unsubscribe(own.topic());
            if !std::mem::take(&mut self.has_served) {
                return Majority::Absent;
            }
            self.was_loss_repeated = self.has_lost_recently();
            self.lost_at = Some(Instant::now());
            return Majority::JustLost(why);
        }
        if !node.missing().is_empty() {
            self.subscriber.unsubscribe(own.topic());
            return Majority::Present;
        }
        self.has_served = true;
        let is_flapping = self.was_loss_repeated && self.has_lost_recently();
        let can_replace = |other: &Candidate| other.has_sentinel_port() || !own.has_sentinel_port();
        if !is_flapping || !self.choice.candidates().iter().any(can_replace) {
            // A node without memory for the subscription tries again at the next renewal.
            let _ = self.subscriber.subscribe(own.topic());
        }
        Majority::Present
    }

    fn has_lost_recently(&self) -> bool {
        self.lost_at.is_some_and(|at| at.elapsed() < FLAPPING_WINDOW)
    }
}
