//! The node as a Redis Sentinel: the choice of the node that clients are sent to.
//!
//! Any node could be the master. A node offers itself while it is ready and has a majority, and the
//! offer with the lowest name wins. So all Sentinels on one side agree without a vote. A node that
//! keeps losing its majority leaves the clients to the others. With zonal tables, all that holds
//! for each site.
//!
//! An offer is a subscription to a private topic, whose name has the node's addresses. Linked nodes
//! know each other's subscriptions, so an offer ends with its link or its process.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use tombolo::Node;
use tombolo::raw::LocalTopics;
use tombolo_platform::net::Listener;

use super::clients::registry::Registry;
use crate::lock::lock;

/// Beginning of the topics that are offers.
const OFFERS: &str = "\0tombolo:sentinel ";

/// Interval at which the node renews its offer, and looks for a change of the master.
const LOOK: Duration = Duration::from_millis(100);

/// Time for which a new master is named before it is announced. Clients that have lost their
/// connection ask meanwhile: ioredis gives up for good if the message comes while it asks.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(500);

/// Time within which a further loss of the majority makes a node unsteady, and for which it is so.
const UNSTEADY: Duration = Duration::from_secs(20);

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

/// A node that can be the master.
#[derive(Clone, PartialEq)]
pub(crate) struct Offer {
    pub(crate) node: String,
    pub(crate) data: Address,
    pub(crate) sentinel: Address,
}

impl Offer {
    fn topic(&self) -> String {
        format!("{OFFERS}{} {} {}", self.data, self.sentinel, self.node)
    }

    fn parse(topic: &[u8]) -> Option<Offer> {
        let mut words = str::from_utf8(topic).ok()?.strip_prefix(OFFERS)?.splitn(5, ' ');
        let mut address =
            || Some(Address { host: words.next()?.to_owned(), port: words.next()?.parse().ok()? });
        let data = address()?;
        let sentinel = address()?;
        Some(Offer { node: words.next()?.to_owned(), data, sentinel })
    }
}

/// The masters that a Sentinel has named.
#[derive(Default)]
struct Named {
    latest: Option<Offer>,
    /// The master before, and the time at which the change is to be announced.
    replaced: Option<(Offer, Instant)>,
}

/// The latest loss of a node's majority.
#[derive(Default)]
struct Loss {
    at: Option<Instant>,
    /// True if it came soon after the one before.
    is_repeated: bool,
}

impl Loss {
    fn is_recent(&self) -> bool {
        self.at.is_some_and(|at| at.elapsed() < UNSTEADY)
    }

    fn note(&mut self) {
        *self = Loss { at: Some(Instant::now()), is_repeated: self.is_recent() };
    }

    fn is_unsteady(&self) -> bool {
        self.is_repeated && self.is_recent()
    }
}

/// The state of a node's Sentinel.
pub(crate) struct Sentinel {
    node: Node,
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
            node: node.clone(),
            names: port.names,
            own: Offer { node: node.name().to_owned(), data: port.data, sentinel: port.address },
            channels: node.local_topics(),
            named_after_loss: port.named_after_loss,
            named: Mutex::default(),
            turns_away: AtomicBool::new(false),
        };
        (sentinel, port.listener)
    }

    /// Returns the offers of this node and the linked ones, the best first. With zonal tables, only
    /// those of its own site.
    pub(crate) fn offers(&self) -> Vec<Offer> {
        let topics = self.node.topics_beginning(OFFERS);
        let offers = topics.keys().filter_map(|topic| Offer::parse(topic));
        let site = self.node.site_members();
        let offers = offers.filter(|it| site.as_ref().is_none_or(|site| site.contains(&it.node)));
        let by_name: BTreeMap<_, _> = offers.map(|offer| (offer.node.clone(), offer)).collect();
        by_name.into_values().collect()
    }

    /// Returns the master, or the reason why there is none. Notes a change for its announcement.
    pub(crate) fn master(&self) -> Result<Offer, String> {
        // Locked from the start, so that an older choice cannot be noted after a newer one.
        let mut named = lock(&self.named);
        self.node.lacks_majority().map_or(Ok(()), Err)?;
        // A node that has just become ready makes its offer only at the next look.
        let own = || self.node.missing().is_empty().then(|| self.own.clone());
        let best = self.offers().into_iter().next().or_else(own);
        let master = best.ok_or("no node with a Sentinel port is ready")?;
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

    /// Offers this node while it can be the master, and announces changes. Never returns; the
    /// offer ends when the future is dropped.
    ///
    /// When the node loses its majority, it disconnects the clients of its data, so that they ask
    /// again. A master goes on doing so until no other Sentinel can send them back.
    pub(crate) async fn watch(&self, registry: &Registry) {
        let topic = self.own.topic();
        let mut offer = self.node.subscriber(0);
        let mut has_served = false;
        let mut loss = Loss::default();
        let mut was_master = false;
        let mut closed_until = Instant::now();
        loop {
            if offer.is_cut_off() {
                offer = self.node.subscriber(0);
            }
            let minority = self.node.lacks_majority();
            if minority.is_none() && self.node.missing().is_empty() {
                if !loss.is_unsteady() || self.offers().is_empty() {
                    // A node without room for the subscription tries again at the next look.
                    let _ = offer.subscribe(&topic);
                }
                has_served = true;
            } else {
                offer.unsubscribe(&topic);
            }
            let lost = minority.as_ref().filter(|_| std::mem::take(&mut has_served));
            if let Some(why) = lost {
                tracing::warn!("the Sentinel names no master, and disconnects the clients: {why}");
                loss.note();
                let lasts = if was_master { self.named_after_loss } else { Duration::ZERO };
                closed_until = Instant::now() + lasts;
            }
            let is_closed = minority.is_some() && Instant::now() < closed_until;
            self.turns_away.store(is_closed, Ordering::Relaxed);
            if lost.is_some() || is_closed {
                let clients = registry.clients();
                clients.iter().filter(|client| !client.is_sentinel).for_each(|it| it.kill());
            }
            // The majority may be lost just now, and the next look must still know the master.
            if let Ok(master) = self.master() {
                was_master = master.node == self.own.node;
                self.announce_change();
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}
