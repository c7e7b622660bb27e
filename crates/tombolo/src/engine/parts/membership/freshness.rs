//! Age of the tables' data, derived from pings whose answers each peer queues behind its ops.

use super::Membership;
use crate::clock::steady;
use crate::engine::parts::driver::Driver;
use crate::engine::parts::links::Links;
use crate::table::RawTable;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tombolo_core::Incarnation;
use tombolo_status::{Freshness, NodeFreshness};

/// Milliseconds for which peers are pinged often after the program asked for the age of the data.
const WATCHED: u64 = 10_000;

/// Age in milliseconds from which a peer is pinged, if the program has ever asked for the age.
const OLD: u64 = 1_000;

/// Milliseconds within which a node reports its writes.
const REPORTED: u64 = 200;

/// Freshness data of a member that is the same for all tables.
struct Peer {
    incarnation: Incarnation,
    reachable: bool,
    /// Time up to which this node has the member's writes, by the steady clock.
    fresh: Option<u64>,
    name: String,
}

impl Membership {
    /// Pings the peers whose answers the program needs for the age of the data.
    pub(in crate::engine) fn refresh_ages(&self, links: &Links) {
        let read = self.freshness_read.load(Relaxed);
        let now = steady().0;
        for link in links.mesh().links().iter().filter(|_| read > 0) {
            // A large idle cluster probes its links rarely. A program that has asked once may ask
            // again at any time.
            let is_old = now.saturating_sub(link.counters.fresh.load(Relaxed)) >= OLD;
            if now.saturating_sub(read) < WATCHED || is_old && link.unanswered_millis() == 0 {
                link.ask_fresh();
            }
        }
    }

    /// Returns the same as [`Membership::freshness`], for a query by the program. The program may
    /// ask again soon, so peers are pinged more often for a while.
    pub(crate) fn watch_freshness(
        &self,
        driver: &Driver,
        links: &Links,
        tables: &[RawTable],
    ) -> Freshness {
        self.freshness_read.store(steady().0, Relaxed);
        self.freshness(driver, links, tables)
    }

    /// Returns for each member the age of its data in `tables`, or `None` if that is not known.
    pub(crate) fn freshness(
        &self,
        driver: &Driver,
        links: &Links,
        tables: &[RawTable],
    ) -> Freshness {
        // Read the peers' answers before the tables. The tables can then only be newer than the age
        // that is reported.
        let peers = self.peers(driver, links);
        let mut ages: Vec<Option<u64>> = vec![Some(0); peers.len()];
        for table in tables {
            // The answers to pings say nothing of how far the log is applied.
            if table.is_strict() {
                ages.fill(None);
            }
            // Ask outside of `with`, because the lock order puts the node's lock before a table's.
            let apart = driver.lock().apart_from(table.id());
            table.with(|machine| {
                for (peer, age) in peers.iter().zip(&mut ages).filter(|(peer, _)| peer.reachable) {
                    let is_relayed = machine.gateway_to(peer.incarnation).is_some();
                    let current = is_relayed || machine.is_current(peer.incarnation);
                    let known = current && !apart.contains(&peer.incarnation);
                    // The peer may have reported events whose ops have not arrived here. `behind`
                    // is the time since that report.
                    let behind = machine.behind(peer.incarnation, steady());
                    // A ping does not follow the ops that go through the leader. Only reports tell
                    // of those.
                    let pinged = peer.fresh.map_or(0, |fresh| steady().0.saturating_sub(fresh));
                    let behind = if is_relayed { pinged + REPORTED + behind } else { behind };
                    *age = age.filter(|_| known).map(|age| age.max(behind));
                }
            });
        }
        let now = steady().0;
        let members = peers.into_iter().zip(ages).map(|(peer, age)| {
            let fresh = peer.fresh.map(|fresh| now.saturating_sub(fresh));
            let age = fresh.and_then(|fresh| age.map(|age| age.max(fresh)));
            NodeFreshness {
                node: peer.name,
                reachable: peer.reachable,
                age: age.map(Duration::from_millis),
            }
        });
        Freshness { nodes: members.collect() }
    }

    fn peers(&self, driver: &Driver, links: &Links) -> Vec<Peer> {
        let node = driver.lock();
        let others = node.members().others().filter(|known| !known.member.left);
        let peers = others.map(|known| {
            let id = &known.member.id;
            let linked =
                links.mesh().link(id.incarnation()).map(|it| it.counters.fresh.load(Relaxed));
            // Without a link, the last one counts. 0 means that the peer has answered no ping.
            let fresh = linked.or_else(|| self.down_history.fresh(&id.name)).filter(|it| *it > 0);
            let reachable = node.liveness().is_linked(id) && !links.mesh().has_ended();
            Peer { incarnation: id.incarnation(), reachable, fresh, name: id.name.clone() }
        });
        peers.collect()
    }
}
