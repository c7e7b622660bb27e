//! Chooses the *master*, the one node to which Sentinels and proxies send all clients.
//!
//! Every node accepts writes, but applications expect all their connections to reach one server.
//! For example, `CLIENT TRACKING ON REDIRECT 7` names another connection of the same application.
//!
//! # The choice
//!
//! A node is a *candidate* while it is ready and has a majority. The candidate with the lowest name
//! is the master, so all nodes on one side of a partition agree without a vote. With the failover
//! scope `site`, only the candidates in the node's own site count. The [`Sentinel`] and
//! `/ready?master` both report this choice.
//!
//! A [`Candidacy`] is a subscription to a private topic whose name describes the node. Linked nodes
//! know each other's subscriptions, so a candidacy ends with its link or its process.
//!
//! Invariant: a node without a majority reports no master. [`MasterChoice::master`] checks the
//! majority on every call, and does not wait for the next renewal of the candidacy.
//!
//! There are two exceptions to the lowest name. Nodes with a Sentinel port come first, because a
//! Sentinel can name only those. And a node that keeps losing its majority is not a candidate for a
//! while, if another node can be the master.
//!
//! # Fencing
//!
//! Suppose that n3 is cut off from n1 and n2. A Sentinel or a Kubernetes Service then sends new
//! connections to n1, but cannot close those that an application has open on n3. The application
//! would use two nodes, even after the partition has healed. So n3 closes them itself
//! ([`Fencing`]):
//! - With a Sentinel port, it disconnects its clients once, so that they look up the master again.
//!   A former master also rejects new clients for as long as other Sentinels may still name it.
//! - With [`require_majority`](super::RespSettings::require_majority), it disconnects its clients
//!   and rejects new ones until it has a majority again.
//!
//! Invariant: clients of the Sentinel port are never disconnected or rejected.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use tombolo_io::net::Listener;
use tombolo_node::{LocalTopics, Node, Subscriber};

use super::clients::ClientRegistry;
use crate::lock::lock;
use crate::timeouts::{FLAPPING_WINDOW, MASTER_ANNOUNCE_DELAY};

/// Prefix of the topics of the candidates. The addresses, a tab and the node's name follow.
const CANDIDATE_TOPICS: &str = "\0tombolo:master ";

/// The failover state of a server: who the master is, and whether this node turns clients away.
pub(crate) struct Failover {
    /// Invariant: if the node has a Sentinel, this is a clone of the Sentinel's `choice`, so that
    /// `/ready?master` and the Sentinel agree.
    choice: MasterChoice,
    sentinel: Option<Sentinel>,
    /// True while the node closes new connections to its Redis port, because it has no majority.
    /// Only [`Fencing::follow`] changes it.
    rejects_clients: AtomicBool,
}

impl Failover {
    pub(super) fn new(node: &Node, sentinel: Option<Sentinel>) -> Failover {
        let choice = match &sentinel {
            Some(sentinel) => sentinel.choice.clone(),
            None => MasterChoice::new(node, String::new()),
        };
        Failover { choice, sentinel, rejects_clients: AtomicBool::new(false) }
    }

    #[inline]
    pub(crate) fn master_choice(&self) -> &MasterChoice {
        &self.choice
    }

    #[inline]
    pub(crate) fn sentinel(&self) -> Option<&Sentinel> {
        self.sentinel.as_ref()
    }

    #[inline]
    pub(crate) fn rejects_clients(&self) -> bool {
        self.rejects_clients.load(Ordering::Relaxed)
    }
}

/// A node that can be the master.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) node: String,
    /// The node's Redis and Sentinel addresses, as `host port host port`. Empty if it has no
    /// Sentinel port.
    addresses: String,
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
    fn new(node: &Node, addresses: String) -> MasterChoice {
        let own = Candidate { node: node.name().to_owned(), addresses };
        MasterChoice { node: node.clone(), own }
    }

    /// Returns the candidates among this node and its linked peers, the best first.
    fn candidates(&self) -> Vec<Candidate> {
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
        // A node that has just become ready becomes a candidate only at the next
        // `Candidacy::renew`, but it may already serve clients.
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

/// The state of this node's majority, as [`Candidacy::renew`] has found it.
pub(super) enum Majority {
    Present,
    /// The node has just lost its majority, and was ready to serve clients before. The string
    /// describes the reason.
    JustLost(String),
    Absent,
}

/// Tells the other nodes that this node can be the master, by a subscription to the node's topic
/// under [`CANDIDATE_TOPICS`]. Dropping the value ends the candidacy.
pub(super) struct Candidacy<'c> {
    choice: &'c MasterChoice,
    subscriber: Subscriber,
    has_served: bool,
    /// The time at which the node last lost its majority.
    lost_at: Option<Instant>,
    /// True if the loss at `lost_at` came within [`FLAPPING_WINDOW`] of the previous loss.
    was_loss_repeated: bool,
}

impl<'c> Candidacy<'c> {
    pub(super) fn new(choice: &'c MasterChoice) -> Candidacy<'c> {
        let subscriber = choice.node.subscriber(0);
        Candidacy { choice, subscriber, has_served: false, lost_at: None, was_loss_repeated: false }
    }

    /// Makes this node a candidate if it can be the master, and otherwise ends its candidacy.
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

// The Sentinel port.

/// The port on which a node acts as a Redis Sentinel.
#[derive(Debug)]
pub struct SentinelPort {
    /// The socket of the port.
    pub listener: Listener,
    /// The master names that clients may query, as in `SENTINEL GET-MASTER-ADDR-BY-NAME`.
    pub names: Vec<String>,
    /// The address at which clients reach this node's Redis port.
    pub data: Address,
    /// The address at which clients reach this Sentinel port.
    pub address: Address,
    /// The time that other nodes may need to notice that this node is cut off. Until then, their
    /// Sentinels may still report this node as the master.
    pub named_after_loss: Duration,
}

/// An address that a Sentinel gives to clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// A host name, or an IP address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

/// Formats the address as in the messages of a Sentinel: `host port`.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.host, self.port)
    }
}

/// A candidate for the master that has a Sentinel port, with its addresses.
#[derive(Clone, PartialEq)]
pub(crate) struct SentinelCandidate {
    pub(crate) node: String,
    pub(crate) data: Address,
    pub(crate) sentinel: Address,
}

impl SentinelCandidate {
    /// Returns `None` for a candidate without a Sentinel port.
    fn of(candidate: Candidate) -> Option<SentinelCandidate> {
        let mut words = candidate.addresses.split(' ');
        let mut address =
            || Some(Address { host: words.next()?.to_owned(), port: words.next()?.parse().ok()? });
        let data = address()?;
        let sentinel = address()?;
        Some(SentinelCandidate { node: candidate.node, data, sentinel })
    }
}

/// The masters that a Sentinel has reported to clients.
#[derive(Default)]
struct ReportedMasters {
    latest: Option<SentinelCandidate>,
    /// The previous master, and the time at which subscribers are to get `+switch-master` for the
    /// change. `None` if no such message is pending.
    replaced: Option<(SentinelCandidate, Instant)>,
}

/// Tells clients the address of the master, in the protocol of Redis Sentinel.
///
/// A client looks the master up once, and then stays with that node. So the Sentinel also announces
/// each change of the master with `+switch-master`.
pub(crate) struct Sentinel {
    choice: MasterChoice,
    pub(crate) names: Vec<String>,
    pub(crate) own: SentinelCandidate,
    /// The pub/sub channels of the Sentinel port. They are separate from the cluster's channels.
    pub(crate) channels: LocalTopics,
    /// See [`SentinelPort::named_after_loss`].
    named_after_loss: Duration,
    named: Mutex<ReportedMasters>,
}

impl Sentinel {
    pub(crate) fn new(node: &Node, port: SentinelPort) -> (Sentinel, Listener) {
        let sentinel = Sentinel {
            choice: MasterChoice::new(node, format!("{} {}", port.data, port.address)),
            names: port.names,
            own: SentinelCandidate {
                node: node.name().to_owned(),
                data: port.data,
                sentinel: port.address,
            },
            channels: node.local_topics(),
            named_after_loss: port.named_after_loss,
            named: Mutex::default(),
        };
        (sentinel, port.listener)
    }

    /// Returns the candidates that have a Sentinel port, the best first.
    pub(crate) fn sentinel_candidates(&self) -> Vec<SentinelCandidate> {
        self.choice.candidates().into_iter().filter_map(SentinelCandidate::of).collect()
    }

    /// Returns the master, or the reason why there is none. If the master has changed, schedules
    /// the message `+switch-master`, which [`Sentinel::announce_change`] publishes.
    pub(crate) fn master(&self) -> Result<SentinelCandidate, String> {
        // Lock before choosing, so that an older choice cannot be recorded after a newer one.
        let mut named = lock(&self.named);
        let master = SentinelCandidate::of(self.choice.master()?);
        let master = master.ok_or("no node with a Sentinel port is ready")?;
        if let Some(old) = named.latest.replace(master.clone()).filter(|old| *old != master) {
            named.replaced = Some((old, Instant::now() + MASTER_ANNOUNCE_DELAY));
        }
        Ok(master)
    }

    /// Publishes `+switch-master` to the clients of the Sentinel port, if the master has changed
    /// and [`MASTER_ANNOUNCE_DELAY`] has passed since.
    fn announce_change(&self) {
        let mut named = lock(&self.named);
        let due = named.replaced.take_if(|(_, due)| *due <= Instant::now());
        let Some(((old, _), new)) = due.zip(named.latest.clone()) else { return };
        drop(named);
        tracing::info!(
            "the master that Sentinel reports is now {}, and was {}",
            new.node,
            old.node
        );
        let is_down = !self.sentinel_candidates().contains(&old);
        for name in &self.names {
            // Also publish `+sdown`, because the client library node-redis does not listen to
            // `+switch-master`.
            if is_down {
                self.channels.publish("+sdown", format!("master {name} {}", old.data));
            }
            self.channels.publish("+switch-master", format!("{name} {} {}", old.data, new.data));
        }
    }
}

// Fencing.

/// Disconnects the clients of a node that has lost its majority. The task that renews the candidacy
/// calls [`Fencing::follow`] after each renewal.
#[derive(Default)]
pub(super) struct Fencing {
    /// True if this node is the last master that its Sentinel has reported.
    was_master: bool,
    /// Set when this node loses its majority while it is the master. Until this time, other
    /// Sentinels may still send clients here, so the node rejects new clients.
    named_until: Option<Instant>,
}

impl Fencing {
    /// Reacts to the latest state of the node's majority. Disconnects the clients if the node has
    /// just lost its majority, and has a Sentinel port or `requires_majority`. Also decides whether
    /// new clients are rejected, and lets the Sentinel announce a change of the master.
    pub(super) fn follow(
        &mut self,
        majority: &Majority,
        requires_majority: bool,
        failover: &Failover,
        registry: &ClientRegistry,
    ) {
        let sentinel = failover.sentinel();
        let mut disconnects_once = false;
        if let Majority::JustLost(why) = majority
            && (sentinel.is_some() || requires_majority)
        {
            tracing::warn!(
                "this node disconnects the clients of its Redis port, so that they fail over to \
                 another node: {why}"
            );
            disconnects_once = true;
            let of_master = sentinel.filter(|_| self.was_master);
            self.named_until = of_master.map(|sentinel| Instant::now() + sentinel.named_after_loss);
        }
        let is_named = self.named_until.is_some_and(|until| Instant::now() < until);
        let rejects_clients =
            !matches!(majority, Majority::Present) && (requires_majority || is_named);
        failover.rejects_clients.store(rejects_clients, Ordering::Relaxed);
        if rejects_clients || disconnects_once {
            let clients = registry.clients();
            clients.iter().filter(|client| !client.is_sentinel).for_each(|client| client.kill());
        }
        // If there is no master, keep `was_master`: the majority may have been lost just now, and
        // the next call needs the old value.
        if let Some(sentinel) = sentinel
            && let Ok(master) = sentinel.master()
        {
            self.was_master = master.node == sentinel.own.node;
            sentinel.announce_change();
        }
    }
}
