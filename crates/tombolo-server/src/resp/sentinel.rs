//! The node as a Redis Sentinel, which tells clients the address of the [master](super::master).
//!
//! A client asks once, and then stays with its node. So the Sentinel also announces each change of
//! the master, and a node that loses its majority [disconnects its clients](super::fencing), so
//! that they ask again.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use tombolo_node::{LocalTopics, Node};
use tombolo_platform::net::Listener;

use super::master::{Candidate, MasterChoice};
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

/// The state of a node's Sentinel.
pub(crate) struct Sentinel {
    pub(super) choice: MasterChoice,
    pub(crate) names: Vec<String>,
    pub(crate) own: Offer,
    /// The channels of the port. Clients of the data can neither publish nor be heard here.
    pub(crate) channels: LocalTopics,
    /// See [`SentinelPort::named_after_loss`].
    pub(super) named_after_loss: Duration,
    named: Mutex<Named>,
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
    pub(super) fn announce_change(&self) {
        let mut named = lock(&self.named);
        let due = named.replaced.take_if(|(_, due)| *due <= Instant::now());
        let Some(((old, _), new)) = due.zip(named.latest.clone()) else { return };
        drop(named);
        tracing::info!(
            "the master that Sentinel reports is now {}, and was {}",
            new.node,
            old.node
        );
        let is_down = !self.offers().contains(&old);
        for name in &self.names {
            // node-redis does not listen to `+switch-master`.
            if is_down {
                self.channels.publish("+sdown", format!("master {name} {}", old.data));
            }
            self.channels.publish("+switch-master", format!("{name} {} {}", old.data, new.data));
        }
    }
}
