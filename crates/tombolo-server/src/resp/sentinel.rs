//! The node as a Redis Sentinel, which tells clients the address of the [master](super::master).
//!
//! A client asks once, and then stays with its node. So the Sentinel also announces each change of
//! the master, and disconnects the clients of a node that loses its majority, so that they ask
//! again.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use tombolo::Node;
use tombolo::raw::LocalTopics;
use tombolo_platform::net::Listener;

use super::clients::registry::Registry;
use super::master::{Candidate, Majority, MasterChoice};
use crate::lock::lock;

/// Time for which a new master is named before it is announced. Clients that have lost their
/// connection ask meanwhile: ioredis gives up for good if the message comes while it asks.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(500);

/// The port on which a node answers as a Redis Sentinel.
#[derive(Debug)]
pub struct SentinelPort {
    /// The socket of the port.
    pub listener: Listener,
    /// Names under which clients ask for the master.
    pub names: Vec<String>,
    /// Address under which clients reach this node's data.
    pub data: Address,
    /// Address under which clients reach this port.
    pub address: Address,
    /// Time for which other Sentinels may still name this node after it has lost its majority.
    pub named_after_loss: Duration,
}

/// An address that is told to clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// A host name, or an IP address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

/// Writes the address as the messages of a Sentinel have it: `host port`.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.host, self.port)
    }
}

/// A candidate for the master that has a Sentinel port, with its addresses.
#[derive(Clone, PartialEq)]
pub(crate) struct Offer {
    pub(crate) node: String,
    pub(crate) data: Address,
    pub(crate) sentinel: Address,
}

impl Offer {
    /// Returns `None` for a candidate without a Sentinel port.
    fn of(candidate: Candidate) -> Option<Offer> {
        let mut words = candidate.addresses.split(' ');
        let mut address =
            || Some(Address { host: words.next()?.to_owned(), port: words.next()?.parse().ok()? });
        let data = address()?;
        let sentinel = address()?;
        Some(Offer { node: candidate.node, data, sentinel })
    }
}

/// The masters that a Sentinel has named.
#[derive(Default)]
struct Named {
    latest: Option<Offer>,
    /// The master before, and the time at which the change is to be announced.
    replaced: Option<(Offer, Instant)>,
}

/// What [`Sentinel::follow`] remembers between its calls.
#[derive(Default)]
pub(super) struct Fencing {
    was_master: bool,
    /// The time until which clients are turned away, unless the majority returns.
    closed_until: Option<Instant>,
}

/// The state of a node's Sentinel.
pub(crate) struct Sentinel {
    pub(super) choice: MasterChoice,
    pub(crate) names: Vec<String>,
    pub(crate) own: Offer,
    /// The channels of the port. Clients of the data can neither publish nor be heard here.
    pub(crate) channels: LocalTopics,
    named_after_loss: Duration,
    named: Mutex<Named>,
    /// True while the node takes no clients of its data.
    turns_away: AtomicBool,
}

impl Sentinel {
    pub(crate) fn new(node: &Node, port: SentinelPort) -> (Sentinel, Listener) {
        let sentinel = Sentinel {
            choice: MasterChoice::new(node, format!("{} {}", port.data, port.address)),
            names: port.names,
            own: Offer { node: node.name().to_owned(), data: port.data, sentinel: port.address },
            channels: node.local_topics(),
            named_after_loss: port.named_after_loss,
            named: Mutex::default(),
            turns_away: AtomicBool::new(false),
        };
        (sentinel, port.listener)
    }

    /// Returns the candidates that have a Sentinel port, the best first.
    pub(crate) fn offers(&self) -> Vec<Offer> {
        self.choice.candidates().into_iter().filter_map(Offer::of).collect()
    }

    /// Returns the master, or the reason why there is none. Notes a change for its announcement.
    pub(crate) fn master(&self) -> Result<Offer, String> {
        // Locked from the start, so that an older choice cannot be noted after a newer one.
        let mut named = lock(&self.named);
        let master = Offer::of(self.choice.master()?);
        let master = master.ok_or("no node with a Sentinel port is ready")?;
        if let Some(old) = named.latest.replace(master.clone()).filter(|old| *old != master) {
            named.replaced = Some((old, Instant::now() + ANNOUNCE_AFTER));
        }
        Ok(master)
    }

    /// Announces the change of the master, if that is due.
    fn announce_change(&self) {
        let mut named = lock(&self.named);
        let due = named.replaced.take_if(|(_, due)| *due <= Instant::now());
        let Some(((old, _), new)) = due.zip(named.latest.clone()) else { return };
        drop(named);
        tracing::info!("the Sentinel's master is {}, and was {}", new.node, old.node);
        let is_down = !self.offers().contains(&old);
        for name in &self.names {
            // node-redis does not listen to `+switch-master`.
            if is_down {
                self.channels.publish("+sdown", format!("master {name} {}", old.data));
            }
            self.channels.publish("+switch-master", format!("{name} {} {}", old.data, new.data));
        }
    }

    /// Returns true while new clients of the data are to be disconnected.
    pub(crate) fn turns_away(&self) -> bool {
        self.turns_away.load(Ordering::Relaxed)
    }

    /// Acts on a renewal of the node's candidacy, and announces changes of the master.
    ///
    /// When the node loses its majority, it disconnects the clients of its data, so that they ask
    /// again. A master goes on doing so until no other Sentinel can send them back.
    pub(super) fn follow(&self, majority: &Majority, fencing: &mut Fencing, registry: &Registry) {
        if let Majority::JustLost(why) = majority {
            tracing::warn!("the Sentinel names no master, and disconnects the clients: {why}");
            fencing.closed_until =
                fencing.was_master.then(|| Instant::now() + self.named_after_loss);
        }
        let is_closed = !matches!(majority, Majority::Present)
            && fencing.closed_until.is_some_and(|until| Instant::now() < until);
        self.turns_away.store(is_closed, Ordering::Relaxed);
        if is_closed || matches!(majority, Majority::JustLost(_)) {
            let clients = registry.clients();
            clients.iter().filter(|client| !client.is_sentinel).for_each(|it| it.kill());
        }
        // The majority may be lost just now, and the next call must still know the master.
        if let Ok(master) = self.master() {
            fencing.was_master = master.node == self.own.node;
            self.announce_change();
        }
    }
}
