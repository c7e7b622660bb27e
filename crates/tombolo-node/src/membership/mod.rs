//! What follows from the states of the members: how fresh their data is, whether enough of them are
//! linked, and the history of those that went down. The states themselves are kept by
//! [`Liveness`](tombolo_core::Liveness).

pub(crate) mod admission;
pub(crate) mod discovery;
pub(crate) mod upgrade;

use crate::callback::events::Guard;
use crate::clock::{steady, steady_moment};
use crate::driver::Driver;
use crate::links::Links;
use crate::registry::{Host, Tables};
use crate::table::RawTable;
use crate::transport::handshake::{Local, Profile};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;
use tombolo_core::{DownCause, Incarnation, Node, NodeId, PeerState};
use tombolo_status::{DownReason, Freshness, NodeDown, NodeFreshness};

/// Size of the cluster according to the settings.
#[derive(Clone, Copy)]
pub(crate) struct Expected {
    /// Number of nodes that the cluster has at least. Any discovery implies a second node.
    pub(crate) least: usize,
    /// Number of nodes that the settings name: `expect`, or else the addresses to join.
    pub(crate) named: usize,
}

/// The knowledge of its cluster with which a process starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Past {
    /// The operator has said that there is no cluster yet.
    None,
    /// The data directory is empty, and may have been lost.
    Lost,
    /// The node may have missed changes since its last snapshots, or keeps none.
    Outdated,
}

/// What this node concludes about the other members.
pub(crate) struct Membership {
    /// History of the nodes that went down, with the reasons.
    down_history: DownHistory,
    expected: Expected,
    past: Past,
    /// True until this node has met enough of its cluster to know all tables.
    is_unsure: AtomicBool,
    /// True if this node has restarted its site from its snapshots, and has not met a majority of
    /// its cluster since.
    has_restarted_site: AtomicBool,
    /// The profiles of this node and of the members that it has been linked with, by name.
    profiles: Mutex<BTreeMap<String, Profile>>,
    /// The sites of those, and of the members that an earlier process has been linked with.
    sites: Mutex<BTreeMap<String, String>>,
    /// True if this node had no majority when the program last asked.
    was_cut_off: AtomicBool,
    /// Wakes its waiters when writers have stopped waiting for a peer.
    peer_lost: Notify,
    /// The time at which the program last asked how old the data is.
    freshness_read: AtomicU64,
}

impl Membership {
    pub(crate) fn new(local: &Local, expected: Expected, past: Past) -> Membership {
        assert!(
            (1..=expected.least).contains(&expected.named),
            "a cluster has the nodes that are named"
        );
        Membership {
            down_history: DownHistory::default(),
            expected,
            past,
            is_unsure: AtomicBool::new(past != Past::None),
            has_restarted_site: AtomicBool::new(false),
            profiles: Mutex::new([(local.id.name.clone(), local.profile.clone())].into()),
            sites: Mutex::new([(local.id.name.clone(), local.profile.site().to_owned())].into()),
            was_cut_off: AtomicBool::new(false),
            peer_lost: Notify::new(),
            freshness_read: AtomicU64::new(0),
        }
    }

    pub(crate) fn expected(&self) -> Expected {
        self.expected
    }

    pub(crate) fn downs(&self) -> &DownHistory {
        &self.down_history
    }

    /// Returns true if the last profile of this node or of another member has a function.
    pub(crate) fn has_function(&self, name: &str) -> bool {
        self.profiles.lock().values().any(|it| it.functions.contains(&Profile::number_of(name)))
    }

    pub(crate) fn profiles(&self) -> BTreeMap<String, Profile> {
        self.profiles.lock().clone()
    }

    pub(crate) fn set_profile(&self, name: &str, profile: Option<Profile>) {
        match &profile {
            Some(profile) => self.sites.lock().insert(name.to_owned(), profile.site().to_owned()),
            None => self.sites.lock().remove(name),
        };
        let mut profiles = self.profiles.lock();
        profiles.remove(name);
        profiles.extend(profile.map(|profile| (name.to_owned(), profile)));
    }

    /// Returns the sites of this node and of the members that it has been linked with, by name.
    pub(crate) fn sites(&self) -> BTreeMap<String, String> {
        self.sites.lock().clone()
    }

    /// Takes the sites that an earlier process has known, unless this one knows better.
    pub(crate) fn restore_sites<'s>(&self, saved: impl Iterator<Item = (&'s str, &'s str)>) {
        let mut sites = self.sites.lock();
        saved.for_each(|(name, site)| _ = sites.entry(name.to_owned()).or_insert(site.to_owned()));
    }

    #[cfg(feature = "strict")]
    pub(crate) fn zones(&self) -> BTreeMap<String, String> {
        let profiles = self.profiles.lock();
        profiles.iter().filter_map(|(name, it)| Some((name.clone(), it.zone.clone()?))).collect()
    }

    /// Returns true if the last profile of a member says that it can keep a log. Such a node may
    /// return after its goodbye, and trust what its disk knows of the cluster.
    #[cfg(feature = "strict")]
    pub(crate) fn can_keep_log(&self, name: &str) -> bool {
        self.profiles.lock().get(name).is_some_and(|it| it.can_keep_log)
    }

    /// Returns true if the last profile of a member lacks a number.
    #[cfg(feature = "strict")]
    pub(crate) fn may_give_away(&self, name: &str, number: u8) -> bool {
        self.profiles.lock().get(name).is_some_and(|it| !it.strict_numbers.contains(&number))
    }

    pub(crate) fn note_site_restart(&self) {
        self.has_restarted_site.store(true, Relaxed);
    }

    /// Returns true if this node has restarted its site, and has not met a majority of its cluster
    /// since. Its list of members may then lack nodes that run: for example, the snapshot of the
    /// node that was stopped last says that all others have left.
    ///
    /// Closed ports do not end this doubt, because a firewall may be rejecting the connections.
    pub(crate) fn may_lack_members(&self, driver: &Driver) -> bool {
        if !self.has_restarted_site.load(Relaxed) {
            return false;
        }
        let has_majority = self.is_linked_with_most(&driver.lock_for(None));
        if !has_majority || self.check_unsure(driver) {
            return true;
        }
        self.has_restarted_site.store(false, Relaxed);
        false
    }

    /// Returns true if this node and its linked peers are more than half of the members, and of the
    /// nodes that the settings expect.
    fn is_linked_with_most(&self, node: &Node<Host>) -> bool {
        let all = self.expected.least.max(1 + node.nodes().awaited().len());
        2 * (1 + node.liveness().linked().count()) > all
    }

    /// Returns true while the cluster may have tables that this node has not heard of. That ends
    /// once it is synced with a majority, or with all nodes that run unless its disk may be lost.
    pub(crate) fn check_unsure(&self, driver: &Driver) -> bool {
        if !self.is_unsure.load(Relaxed) {
            return false;
        }
        let node = driver.lock();
        let has_majority = self.is_linked_with_most(&node);
        let has_all = self.past == Past::Outdated && !node.may_miss_nodes();
        let is_unsure = !has_majority && !has_all
            || node.table_views().iter().any(|view| !view.missing.is_empty());
        self.is_unsure.store(is_unsure, Relaxed);
        is_unsure
    }

    /// Makes [`Membership::absent_majority`] count only peers that are synced.
    pub(crate) fn note_cut_off(&self) {
        self.was_cut_off.store(true, Relaxed);
    }

    /// Returns the signal that a peer has become unresponsive, or that its link has ended.
    pub(crate) fn peer_lost(&self) -> &Notify {
        &self.peer_lost
    }

    /// Returns the absent ones among the sorted `members`, if the rest are no majority. See
    /// [`Node::lacks_majority`](crate::Node::lacks_majority).
    pub(crate) fn absent_majority<'m>(
        &self,
        tables: &Tables,
        driver: &Driver,
        links: &Links,
        me: &str,
        members: &'m [String],
    ) -> Option<Vec<&'m str>> {
        let mut present: Vec<String> = {
            let node = driver.lock_for(None);
            let awaited = node.liveness().awaited();
            let own_side = awaited.filter(|peer| !node.is_on_other_side(peer.incarnation()));
            // A remote peer goes on counting for the side that has kept its majority.
            let was_cut_off = self.was_cut_off.load(Relaxed);
            own_side
                .filter(|peer| !(was_cut_off && node.is_between_sides(peer.incarnation())))
                .map(|peer| peer.name.clone())
                .collect()
        };
        if links.mesh().has_ended() {
            // A node that has stopped no longer tells its failure detector that links end.
            present.clear();
        } else if self.was_cut_off.load(Relaxed) {
            let peers = self.watch_freshness(driver, links, &tables.synced()).nodes;
            let synced = peers.iter().filter(|peer| peer.reachable && peer.age.is_some());
            present.retain(|name| synced.clone().any(|peer| peer.node == *name));
        }
        present.push(me.to_owned());
        let absent: Vec<&str> =
            members.iter().filter(|name| !present.contains(name)).map(String::as_str).collect();
        let is_minority = 2 * absent.len() > members.len()
            || 2 * absent.len() == members.len() && absent[0] == members[0];
        self.was_cut_off.store(is_minority, Relaxed);
        is_minority.then_some(absent)
    }
}

// MERGED: Age of the tables' data, derived from pings whose answers each peer queues behind its
// ops.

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
    pub(crate) fn refresh_ages(&self, links: &Links) {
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
            let apart = driver.lock().unsynced_peers(table.id());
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
        let others = node.nodes().others().filter(|known| !known.node.left);
        let peers = others.map(|known| {
            let id = &known.node.id;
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

// MERGED: History of the nodes that went down, with the reasons.

/// Number of entries that the history keeps.
const KEPT: usize = 256;

/// History of the nodes that went down, oldest first, and the link state from which reasons are
/// derived.
#[derive(Default)]
pub(crate) struct DownHistory(Mutex<History>);

#[derive(Default)]
struct History {
    downs: VecDeque<NodeDown>,
    /// The time at which each member came up.
    up: BTreeMap<String, SystemTime>,
    /// For each node: why its last link ended, and the time up to which this node has its writes.
    links: BTreeMap<String, (String, u64)>,
}

impl DownHistory {
    /// Notes that the link to `peer` ended, and why. This node has the peer's writes up to the time
    /// `fresh`.
    pub(crate) fn link_ended(&self, peer: &str, why: &str, fresh: u64) {
        self.0.lock().links.insert(peer.to_owned(), (why.to_owned(), fresh));
    }

    /// Returns the time up to which this node has the writes of a member without a link. `None` if
    /// the member was never linked.
    fn fresh(&self, node: &str) -> Option<u64> {
        self.0.lock().links.get(node).map(|(_, fresh)| *fresh)
    }

    /// Returns the reason why the last link to a node ended.
    pub(crate) fn cause(&self, node: &str) -> Option<String> {
        self.0.lock().links.get(node).map(|(why, _)| why.clone())
    }

    pub(crate) fn history(&self) -> Vec<NodeDown> {
        self.0.lock().downs.iter().cloned().collect()
    }

    /// Notes that a member is up.
    pub(crate) fn up(&self, node: &str) {
        self.0.lock().up.insert(node.to_owned(), steady_moment());
    }

    /// Drops what is known of the last link of a member.
    pub(crate) fn forget(&self, node: &str) {
        self.0.lock().links.remove(node);
    }

    /// Adds a member that is down to the history, and returns the reason.
    pub(crate) fn down(&self, node: &str, cause: DownCause) -> DownReason {
        let at = steady_moment();
        let mut history = self.0.lock();
        let reason = match cause {
            DownCause::Left => DownReason::Left,
            DownCause::Superseded => DownReason::Superseded,
            DownCause::Silent => {
                let known = history.links.get(node).map(|(why, _)| why.clone());
                let link = known.unwrap_or_else(|| "it was never linked with this node".to_owned());
                DownReason::Unreachable { link }
            }
        };
        // A member that this node never saw up gets an uptime of zero.
        let since = history.up.remove(node).unwrap_or(at);
        let up_for = at.duration_since(since).unwrap_or_default();
        if history.downs.len() == KEPT {
            history.downs.pop_front();
        }
        history.downs.push_back(NodeDown {
            node: node.to_owned(),
            at,
            reason: reason.clone(),
            up_for,
        });
        reason
    }
}

// MERGED: The state of the members, as the clean-up after a node needs it.

/// Time between two looks at the members. News of a process reach every linked node within it.
pub(crate) const LOOK: Duration = Duration::from_secs(1);

/// Returns the state of the newest process of each other member, and of the latest former members.
pub(crate) fn of(machine: &Node<Host>, me: &NodeId) -> BTreeMap<NodeId, PeerState> {
    let others = machine.nodes().to_gossip().into_iter().filter(|member| member.id != *me);
    others.map(|it| (it.id.clone(), machine.liveness().state(it.id.incarnation()))).collect()
}

/// Returns the guard for a clean-up after `node`, which is not up now.
pub(crate) fn guard(machine: &Node<Host>, tables: &Tables, me: &NodeId, node: &NodeId) -> Guard {
    let members = machine.nodes();
    let ids = members.others().map(|known| &known.node.id).chain([me]);
    let tables = tables.all();
    let this = me.supersedes(node).then(|| me.clone());
    Guard {
        node: node.clone(),
        successor: this.or_else(|| members.successor(node)),
        others: ids.filter(|id| id.name != node.name).map(NodeId::incarnation).collect(),
        seen: tables.iter().map(|table| (table.id(), table.peek(|it| it.seen()))).collect(),
    }
}
