//! What follows from the states of the members: how fresh their data is, whether enough of them are
//! linked, and the history of those that went down. The states themselves are kept by
//! [`Liveness`](tombolo_core::Liveness).

pub(crate) mod admission;
pub(crate) mod discovery;
pub(crate) mod upgrade;

use crate::callback::events::CleanupGuard;
use crate::clock::{monotonic, monotonic_system_time};
use crate::driver::Driver;
use crate::links::Links;
use crate::registry::{RegistryHost, TableRegistry};
use crate::table::RawTable;
use crate::transport::handshake::{HandshakeConfig, NodeProfile};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;
use tombolo_core::{DownCause, Incarnation, Node, NodeId, PeerState};
use tombolo_status::{DownReason, Freshness, NodeDown, NodeFreshness};

/// Milliseconds for which peers are pinged often after the program asked for the age of the data.
const FRESHNESS_WATCH_MILLIS: u64 = 10_000;

/// Age in milliseconds from which a peer is pinged, if the program has ever asked for the age.
const STALE_PONG_MILLIS: u64 = 1_000;

/// Milliseconds within which a node reports its writes.
const REPORT_DELAY_MILLIS: u64 = 200;

/// Number of entries that the history keeps.
const MAX_DOWN_HISTORY: usize = 256;

/// Size of the cluster according to the settings.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedSize {
    /// Number of nodes that the cluster has at least. Any discovery implies a second node.
    pub(crate) min_nodes: usize,
    /// Number of nodes that the settings name: `expect`, or else the addresses to join.
    pub(crate) configured: usize,
}

/// The knowledge of its cluster with which a process starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PriorKnowledge {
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
    expected: ExpectedSize,
    past: PriorKnowledge,
    /// True until this node has met enough of its cluster to know all tables.
    may_miss_tables: AtomicBool,
    /// True if this node has restarted its site from its snapshots, and has not met a majority of
    /// its cluster since.
    has_restarted_site: AtomicBool,
    /// The profiles of this node and of the members that it has been linked with, by name.
    profiles: Mutex<BTreeMap<String, NodeProfile>>,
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
    pub(crate) fn new(
        local: &HandshakeConfig,
        expected: ExpectedSize,
        past: PriorKnowledge,
    ) -> Membership {
        assert!(
            (1..=expected.min_nodes).contains(&expected.configured),
            "a cluster has the nodes that are named"
        );
        Membership {
            down_history: DownHistory::default(),
            expected,
            past,
            may_miss_tables: AtomicBool::new(past != PriorKnowledge::None),
            has_restarted_site: AtomicBool::new(false),
            profiles: Mutex::new([(local.id.name.clone(), local.profile.clone())].into()),
            sites: Mutex::new([(local.id.name.clone(), local.profile.site().to_owned())].into()),
            was_cut_off: AtomicBool::new(false),
            peer_lost: Notify::new(),
            freshness_read: AtomicU64::new(0),
        }
    }

    pub(crate) fn expected(&self) -> ExpectedSize {
        self.expected
    }

    pub(crate) fn down_history(&self) -> &DownHistory {
        &self.down_history
    }

    /// Returns true if the last profile of this node or of another member has a function.
    pub(crate) fn has_function(&self, name: &str) -> bool {
        self.profiles.lock().values().any(|it| it.functions.contains(&NodeProfile::number_of(name)))
    }

    pub(crate) fn profiles(&self) -> BTreeMap<String, NodeProfile> {
        self.profiles.lock().clone()
    }

    pub(crate) fn set_profile(&self, name: &str, profile: Option<NodeProfile>) {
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
    pub(crate) fn lacks_strict_number(&self, name: &str, number: u8) -> bool {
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
    pub(crate) fn may_lack_nodes(&self, driver: &Driver) -> bool {
        if !self.has_restarted_site.load(Relaxed) {
            return false;
        }
        let has_majority = self.is_linked_with_majority(&driver.lock_for(None));
        if !has_majority || self.may_miss_tables(driver) {
            return true;
        }
        self.has_restarted_site.store(false, Relaxed);
        false
    }

    /// Returns true if this node and its linked peers are more than half of the members, and of the
    /// nodes that the settings expect.
    fn is_linked_with_majority(&self, node: &Node<RegistryHost>) -> bool {
        let all = self.expected.min_nodes.max(1 + node.nodes().awaited().len());
        2 * (1 + node.liveness().linked().count()) > all
    }

    /// Returns true while the cluster may have tables that this node has not heard of. That ends
    /// once it is synced with a majority, or with all nodes that run unless its disk may be lost.
    pub(crate) fn may_miss_tables(&self, driver: &Driver) -> bool {
        if !self.may_miss_tables.load(Relaxed) {
            return false;
        }
        let node = driver.lock();
        let has_majority = self.is_linked_with_majority(&node);
        let has_all = self.past == PriorKnowledge::Outdated && !node.may_miss_nodes();
        let may_miss_tables = !has_majority && !has_all
            || node.table_views().iter().any(|view| !view.missing.is_empty());
        self.may_miss_tables.store(may_miss_tables, Relaxed);
        may_miss_tables
    }

    /// Makes [`Membership::absent_majority`] count only peers that are synced.
    pub(crate) fn note_cut_off(&self) {
        self.was_cut_off.store(true, Relaxed);
    }

    /// Returns the signal that a peer has become unresponsive, or that its link has ended.
    pub(crate) fn peer_lost(&self) -> &Notify {
        &self.peer_lost
    }

    /// Returns the absent ones among the sorted `nodes`, if the rest are no majority. See
    /// [`Node::lacks_majority`](crate::Node::lacks_majority).
    pub(crate) fn absent_majority<'m>(
        &self,
        tables: &TableRegistry,
        driver: &Driver,
        links: &Links,
        me: &str,
        nodes: &'m [String],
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
            nodes.iter().filter(|name| !present.contains(name)).map(String::as_str).collect();
        let is_minority = 2 * absent.len() > nodes.len()
            || 2 * absent.len() == nodes.len() && absent[0] == nodes[0];
        self.was_cut_off.store(is_minority, Relaxed);
        is_minority.then_some(absent)
    }

    // Freshness

    /// Pings the peers whose answers the program needs for the age of the data.
    pub(crate) fn refresh_ages(&self, links: &Links) {
        let read = self.freshness_read.load(Relaxed);
        let now = monotonic().0;
        for link in links.mesh().links().iter().filter(|_| read > 0) {
            // A large idle cluster probes its links rarely. A program that has asked once may ask
            // again at any time.
            let is_old = now.saturating_sub(link.fresh_until()) >= STALE_PONG_MILLIS;
            if now.saturating_sub(read) < FRESHNESS_WATCH_MILLIS
                || is_old && link.data_ping_age() == 0
            {
                link.ping_data();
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
        self.freshness_read.store(monotonic().0, Relaxed);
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
            let unsynced = driver.lock().unsynced_peers(table.id());
            table.with_core(|machine| {
                for (peer, age) in peers.iter().zip(&mut ages).filter(|(peer, _)| peer.reachable) {
                    let is_relayed = machine.gateway_to(peer.incarnation).is_some();
                    let current = is_relayed || machine.is_current(peer.incarnation);
                    let known = current && !unsynced.contains(&peer.incarnation);
                    // The peer may have reported events whose ops have not arrived here. `behind`
                    // is the time since that report.
                    let behind = machine.behind(peer.incarnation, monotonic());
                    // A ping does not follow the ops that go through the leader. Only reports tell
                    // of those.
                    let pinged = peer
                        .fresh_until
                        .map_or(0, |fresh_until| monotonic().0.saturating_sub(fresh_until));
                    let behind =
                        if is_relayed { pinged + REPORT_DELAY_MILLIS + behind } else { behind };
                    *age = age.filter(|_| known).map(|age| age.max(behind));
                }
            });
        }
        let now = monotonic().0;
        let nodes = peers.into_iter().zip(ages).map(|(peer, age)| {
            let fresh_until = peer.fresh_until.map(|fresh_until| now.saturating_sub(fresh_until));
            let age = fresh_until.and_then(|fresh_until| age.map(|age| age.max(fresh_until)));
            NodeFreshness {
                node: peer.name,
                reachable: peer.reachable,
                age: age.map(Duration::from_millis),
            }
        });
        Freshness { nodes: nodes.collect() }
    }

    fn peers(&self, driver: &Driver, links: &Links) -> Vec<PeerFreshness> {
        let node = driver.lock();
        let others = node.nodes().others().filter(|known| !known.node.left);
        let peers = others.map(|known| {
            let id = &known.node.id;
            let linked = links.mesh().link(id.incarnation()).map(|it| it.fresh_until());
            // Without a link, the last one counts. 0 means that the peer has answered no ping.
            let fresh_until =
                linked.or_else(|| self.down_history.fresh_until(&id.name)).filter(|it| *it > 0);
            let reachable = node.liveness().is_linked(id) && !links.mesh().has_ended();
            PeerFreshness {
                incarnation: id.incarnation(),
                reachable,
                fresh_until,
                name: id.name.clone(),
            }
        });
        peers.collect()
    }
}

// MERGED: Age of the tables' data, derived from pings whose answers each peer queues behind its
// ops.

/// Freshness data of a member that is the same for all tables.
struct PeerFreshness {
    incarnation: Incarnation,
    reachable: bool,
    /// Time up to which this node has the member's writes, by the steady clock.
    fresh_until: Option<u64>,
    name: String,
}

// MERGED: History of the nodes that went down, with the reasons.

/// History of the nodes that went down, oldest first, and the link state from which reasons are
/// derived.
#[derive(Default)]
pub(crate) struct DownHistory(Mutex<DownHistoryState>);

#[derive(Default)]
struct DownHistoryState {
    downs: VecDeque<NodeDown>,
    /// The time at which each member came up.
    up: BTreeMap<String, SystemTime>,
    /// For each node: why its last link ended, and the time up to which this node has its writes.
    links: BTreeMap<String, (String, u64)>,
}

impl DownHistory {
    /// Notes that the link to `peer` ended, and why. This node has the peer's writes up to the time
    /// `fresh_until`.
    pub(crate) fn link_ended(&self, peer: &str, why: &str, fresh_until: u64) {
        self.0.lock().links.insert(peer.to_owned(), (why.to_owned(), fresh_until));
    }

    /// Returns the time up to which this node has the writes of a member without a link. `None` if
    /// the member was never linked.
    fn fresh_until(&self, node: &str) -> Option<u64> {
        self.0.lock().links.get(node).map(|(_, fresh_until)| *fresh_until)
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
        self.0.lock().up.insert(node.to_owned(), monotonic_system_time());
    }

    /// Drops what is known of the last link of a member.
    pub(crate) fn forget(&self, node: &str) {
        self.0.lock().links.remove(node);
    }

    /// Adds a member that is down to the history, and returns the reason.
    pub(crate) fn down(&self, node: &str, cause: DownCause) -> DownReason {
        let at = monotonic_system_time();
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
        if history.downs.len() == MAX_DOWN_HISTORY {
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

/// Returns the state of the newest process of each other member, and of the latest former members.
pub(crate) fn node_states(
    machine: &Node<RegistryHost>,
    me: &NodeId,
) -> BTreeMap<NodeId, PeerState> {
    let others = machine.nodes().to_gossip().into_iter().filter(|info| info.id != *me);
    others.map(|it| (it.id.clone(), machine.liveness().state(it.id.incarnation()))).collect()
}

/// Returns the guard for a clean-up after `node`, which is not up now.
pub(crate) fn cleanup_guard(
    machine: &Node<RegistryHost>,
    tables: &TableRegistry,
    me: &NodeId,
    node: &NodeId,
) -> CleanupGuard {
    let nodes = machine.nodes();
    let ids = nodes.others().map(|known| &known.node.id).chain([me]);
    let tables = tables.all();
    let this = me.supersedes(node).then(|| me.clone());
    CleanupGuard {
        node: node.clone(),
        successor: this.or_else(|| nodes.successor(node)),
        others: ids.filter(|id| id.name != node.name).map(NodeId::incarnation).collect(),
        seen: tables.iter().map(|table| (table.id(), table.peek_core(|it| it.seen()))).collect(),
    }
}
