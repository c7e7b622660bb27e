//! What this node concludes from the states of the other nodes.
//!
//! The list of nodes and the failure detector are in `tombolo-core`; see
//! [`Liveness`](tombolo_core::Liveness). [`Membership`] combines their results with the settings
//! and the links, to answer these questions:
//!
//! - **Is this node on the majority side?** If node C has lost its links to A and B,
//!   [`Membership::absent_majority`] on C returns A and B.
//! - **Does this node know all tables?** A node that has just started may lack a table that was
//!   created while it was down. See [`Membership::may_miss_tables`].
//! - **How old is its data?** If B has replied to a ping that this node sent 300 ms ago, this node
//!   has all writes that B made until then. See [`Membership::freshness`].
//! - **Why did a node go down?** See [`DownHistory`].
//!
//! A node's *profile* is the settings that it sends in its handshake, such as its site. The
//! *freshness* of a peer is the age of that peer's data on this node.
//!
//! The submodules find other nodes ([`discovery`]), decide which may link ([`admission`]), and
//! agree on the protocol version ([`upgrade`]).

pub(crate) mod admission;
pub(crate) mod discovery;
pub(crate) mod upgrade;

use crate::callback::events::CleanupGuard;
use crate::clock::{monotonic, monotonic_system_time};
use crate::links::Links;
use crate::node_machine::NodeMachine;
use crate::registry::{RegistryHost, TableRegistry};
use crate::table::RawTable;
use crate::timeouts::{FRESHNESS_WATCH_MILLIS, REPORT_DELAY_MILLIS, STALE_PONG_MILLIS};
use crate::transport::handshake::{HandshakeConfig, NodeProfile};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;
use tombolo_core::{DownCause, Incarnation, Node, NodeId, PeerState};
use tombolo_status::{DownReason, Freshness, NodeDown, NodeFreshness};

/// The number of events that [`DownHistory`] keeps.
const MAX_DOWN_HISTORY: usize = 256;

/// Size of the cluster according to the settings.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedSize {
    /// The smallest number of nodes that the cluster can have. It is at least 2 if discovery is
    /// configured, because discovery implies that there is another node to find.
    pub(crate) min_nodes: usize,
    /// The number of nodes that the settings name: `expect`, or else the number of addresses to
    /// join.
    ///
    /// Invariant: `1 <= configured <= min_nodes`.
    pub(crate) configured: usize,
}

/// What a starting process knows about the past of its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PriorKnowledge {
    /// There is no past: the operator has said that this node bootstraps a new cluster.
    None,
    /// The data directory is empty. The node may be new, or may have lost its disk.
    Lost,
    /// The node may have missed changes since its last snapshots, or has no data directory.
    Outdated,
}

/// What this node concludes about the other nodes. See the [module overview](self).
pub(crate) struct Membership {
    /// History of the nodes that went down, with the reasons.
    down_history: DownHistory,
    expected: ExpectedSize,
    past: PriorKnowledge,
    /// True until this node has synced with enough of its cluster to know all tables.
    may_miss_tables: AtomicBool,
    /// True if this node has begun to serve from its snapshots because it reached no running node
    /// (see "Restarting a site" in rule "Joining a cluster"), and has not reached a majority of its
    /// cluster since.
    has_restarted_site: AtomicBool,
    /// The settings that each node has sent in its latest handshake, by node name. This node's own
    /// settings are included.
    profiles: Mutex<BTreeMap<String, NodeProfile>>,
    /// The site of each node in `profiles`, and of the nodes that a previous process of this node
    /// has been linked with.
    sites: Mutex<BTreeMap<String, String>>,
    /// True if the latest check found this node to be cut off from the majority.
    was_cut_off: AtomicBool,
    /// Wakes its waiters when writers have stopped waiting for a peer.
    peer_lost: Notify,
    /// The monotonic time in milliseconds at which the application last called
    /// [`Membership::watch_freshness`], or 0.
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

    /// Returns true if this or another node has registered a conflict function of this name,
    /// according to that node's latest handshake.
    pub(crate) fn has_function(&self, name: &str) -> bool {
        self.profiles.lock().values().any(|it| it.functions.contains(&NodeProfile::number_of(name)))
    }

    pub(crate) fn profiles(&self) -> BTreeMap<String, NodeProfile> {
        self.profiles.lock().clone()
    }

    /// Stores the settings that a node has sent in its handshake. `None` discards the node's
    /// settings and its site.
    pub(crate) fn set_profile(&self, name: &str, profile: Option<NodeProfile>) {
        match &profile {
            Some(profile) => self.sites.lock().insert(name.to_owned(), profile.site().to_owned()),
            None => self.sites.lock().remove(name),
        };
        let mut profiles = self.profiles.lock();
        profiles.remove(name);
        profiles.extend(profile.map(|profile| (name.to_owned(), profile)));
    }

    /// Returns the sites of this node and of the nodes that it has been linked with, by name.
    pub(crate) fn sites(&self) -> BTreeMap<String, String> {
        self.sites.lock().clone()
    }

    /// Adds the `(node, site)` pairs that a previous process has saved. A site that this process
    /// already knows is kept.
    pub(crate) fn restore_sites<'s>(&self, saved: impl Iterator<Item = (&'s str, &'s str)>) {
        let mut sites = self.sites.lock();
        saved.for_each(|(name, site)| _ = sites.entry(name.to_owned()).or_insert(site.to_owned()));
    }

    #[cfg(feature = "strict")]
    pub(crate) fn zones(&self) -> BTreeMap<String, String> {
        let profiles = self.profiles.lock();
        profiles.iter().filter_map(|(name, it)| Some((name.clone(), it.zone.clone()?))).collect()
    }

    /// Returns true if a node can store the Raft log, according to its latest handshake. Such a
    /// node may return after it has shut down, and then trusts the Raft membership on its disk.
    #[cfg(feature = "strict")]
    pub(crate) fn can_keep_log(&self, name: &str) -> bool {
        self.profiles.lock().get(name).is_some_and(|it| it.can_keep_log)
    }

    /// Returns true if a node's settings, as of its latest handshake, do not reserve this database
    /// number for a strict table. That node could create a table of another kind under the number.
    #[cfg(feature = "strict")]
    pub(crate) fn lacks_strict_number(&self, name: &str, number: u8) -> bool {
        self.profiles.lock().get(name).is_some_and(|it| !it.strict_numbers.contains(&number))
    }

    pub(crate) fn note_site_restart(&self) {
        self.has_restarted_site.store(true, Relaxed);
    }

    /// Returns true if this node's list of nodes may lack nodes that are running.
    ///
    /// That is the case if the node has begun to serve from its snapshots without reaching a
    /// running node ("Restarting a site" in rule "Joining a cluster"), and has not reached a
    /// majority of its cluster since. For example, the snapshot of the node that was stopped last
    /// says that all other nodes have left.
    ///
    /// Refused connections do not prove that the other nodes are stopped, because a firewall may be
    /// rejecting them.
    pub(crate) fn may_lack_nodes(&self, machine: &NodeMachine) -> bool {
        if !self.has_restarted_site.load(Relaxed) {
            return false;
        }
        let has_majority = self.is_linked_with_majority(&machine.lock_for(None));
        if !has_majority || self.may_miss_tables(machine) {
            return true;
        }
        self.has_restarted_site.store(false, Relaxed);
        false
    }

    /// Returns true if this node and its linked peers are a majority, both of the known nodes and
    /// of the nodes that the settings expect.
    fn is_linked_with_majority(&self, node: &Node<RegistryHost>) -> bool {
        let all = self.expected.min_nodes.max(1 + node.nodes().awaited().len());
        2 * (1 + node.liveness().linked().count()) > all
    }

    /// Returns true while the cluster may have tables that this node does not know.
    ///
    /// The result becomes false for good once the node has synced with a majority. Syncing with all
    /// running nodes is enough too, unless this node may have lost its disk.
    pub(crate) fn may_miss_tables(&self, machine: &NodeMachine) -> bool {
        if !self.may_miss_tables.load(Relaxed) {
            return false;
        }
        let node = machine.lock();
        let has_majority = self.is_linked_with_majority(&node);
        let has_all = self.past == PriorKnowledge::Outdated && !node.may_miss_nodes();
        let may_miss_tables = !has_majority && !has_all
            || node.table_views().iter().any(|view| !view.missing.is_empty());
        self.may_miss_tables.store(may_miss_tables, Relaxed);
        may_miss_tables
    }

    /// Records that this node is cut off from the majority of its cluster. Until it regains a
    /// majority, [`Membership::absent_majority`] counts only the peers that it has synced with.
    pub(crate) fn note_cut_off(&self) {
        self.was_cut_off.store(true, Relaxed);
    }

    /// Returns the signal that a peer has become unresponsive, or that its link has ended.
    pub(crate) fn peer_lost(&self) -> &Notify {
        &self.peer_lost
    }

    /// Checks whether this node reaches a majority of `nodes`. Returns `None` if it does, and
    /// otherwise the nodes that it cannot reach. `nodes` must be sorted by name. See
    /// [`Node::lacks_majority`](crate::Node::lacks_majority).
    ///
    /// In a tie, the side with the first name wins. For example, if A and B are cut off from C and
    /// D, this returns `None` on A and B. A node that was cut off counts a peer again only after
    /// syncing with it, so that the node does not serve old data.
    pub(crate) fn absent_majority<'m>(
        &self,
        tables: &TableRegistry,
        machine: &NodeMachine,
        links: &Links,
        me: &str,
        nodes: &'m [String],
    ) -> Option<Vec<&'m str>> {
        let mut present: Vec<String> = {
            let node = machine.lock_for(None);
            let awaited = node.liveness().awaited();
            let own_side = awaited.filter(|peer| !node.is_on_other_side(peer.incarnation()));
            // After a partition within this site has healed, the two sides count their majorities
            // separately until they have merged. Both may reach a peer in another site. Only the
            // side that has kept its majority may count that peer, or both sides could have a
            // majority.
            let was_cut_off = self.was_cut_off.load(Relaxed);
            own_side
                .filter(|peer| !(was_cut_off && node.is_between_sides(peer.incarnation())))
                .map(|peer| peer.name.clone())
                .collect()
        };
        if links.mesh().has_ended() {
            // A stopped node has no links, although its failure detector was not told that they
            // ended.
            present.clear();
        } else if self.was_cut_off.load(Relaxed) {
            let peers = self.watch_freshness(machine, links, &tables.synced()).nodes;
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

    /// Pings the peers on the data connection, so that [`Membership::freshness`] can report small
    /// ages. Does nothing if the application has never asked for these ages.
    pub(crate) fn refresh_ages(&self, links: &Links) {
        let read = self.freshness_read.load(Relaxed);
        let now = monotonic().0;
        for link in links.mesh().links().iter().filter(|_| read > 0) {
            // A large idle cluster pings its links rarely, so the reported ages would grow. Limit
            // them even long after the last query, because an application that has queried once may
            // query again at any time.
            let is_old = now.saturating_sub(link.fresh_until()) >= STALE_PONG_MILLIS;
            if now.saturating_sub(read) < FRESHNESS_WATCH_MILLIS
                || is_old && link.data_ping_age() == 0
            {
                link.ping_data();
            }
        }
    }

    /// Like [`Membership::freshness`], for a query by the application. The application may query
    /// again soon, so the peers are pinged more often for [`FRESHNESS_WATCH_MILLIS`].
    pub(crate) fn watch_freshness(
        &self,
        machine: &NodeMachine,
        links: &Links,
        tables: &[RawTable],
    ) -> Freshness {
        self.freshness_read.store(monotonic().0, Relaxed);
        self.freshness(machine, links, tables)
    }

    /// Returns for each other node the age of its data in `tables`. An age of 300 ms means that
    /// this node has all writes that the other node made until 300 ms ago.
    ///
    /// The age is `None` if it is not known, for example before the first sync or for a strict
    /// table.
    pub(crate) fn freshness(
        &self,
        machine: &NodeMachine,
        links: &Links,
        tables: &[RawTable],
    ) -> Freshness {
        // Read the times of the pongs before the tables. The tables can then only be fresher than
        // the reported age.
        let peers = self.peers(machine, links);
        let mut ages: Vec<Option<u64>> = vec![Some(0); peers.len()];
        for table in tables {
            // The age is unknown for a strict table, because a pong does not show how much of the
            // Raft log this node has applied.
            if !table.backend().replicates_by_ops() {
                ages.fill(None);
            }
            // Lock the node before the table, as the lock order demands.
            let unsynced = machine.lock().unsynced_peers(table.id());
            table.with_core(|core| {
                for (peer, age) in peers.iter().zip(&mut ages).filter(|(peer, _)| peer.reachable) {
                    let is_relayed = core.gateway_to(peer.incarnation).is_some();
                    let current = is_relayed || core.is_current(peer.incarnation);
                    let known = current && !unsynced.contains(&peer.incarnation);
                    // The peer may have reported writes whose ops have not arrived here. `behind`
                    // is the time since that report.
                    let behind = core.behind(peer.incarnation, monotonic());
                    // The ops of a peer in another site may reach this node through a site's
                    // leader. The peer's pong comes directly, and may overtake those ops. So only
                    // the peer's reports of its version vector show whether its writes have
                    // arrived.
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

    fn peers(&self, machine: &NodeMachine, links: &Links) -> Vec<PeerFreshness> {
        let node = machine.lock();
        let others = node.nodes().others().filter(|known| !known.node.left);
        let peers = others.map(|known| {
            let id = &known.node.id;
            let linked = links.mesh().link(id.incarnation()).map(|it| it.fresh_until());
            // Without a link, use the time from the last link. 0 means that no pong has arrived.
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

/// How up to date this node is with one peer, judged by the link alone. [`Membership::freshness`]
/// adds what each table knows.
struct PeerFreshness {
    incarnation: Incarnation,
    reachable: bool,
    /// The monotonic time in milliseconds up to which this node has received the peer's writes.
    fresh_until: Option<u64>,
    name: String,
}

/// The latest nodes that went down, with the reasons, for the status.
///
/// The failure detector only reports that a node is unreachable. To explain why, this type also
/// remembers how the last link to each node ended.
#[derive(Default)]
pub(crate) struct DownHistory(Mutex<DownHistoryState>);

#[derive(Default)]
struct DownHistoryState {
    downs: VecDeque<NodeDown>,
    /// The time at which each node came up.
    up: BTreeMap<String, SystemTime>,
    /// For each node: why its last link ended, and the time up to which this node has its writes.
    links: BTreeMap<String, (String, u64)>,
}

impl DownHistory {
    /// Records that the link to `peer` has ended, and why. `fresh_until` is the link's last
    /// [`fresh_until`](crate::transport::link::Link::fresh_until).
    pub(crate) fn link_ended(&self, peer: &str, why: &str, fresh_until: u64) {
        self.0.lock().links.insert(peer.to_owned(), (why.to_owned(), fresh_until));
    }

    /// Returns the time up to which this node has the writes of a node without a link. `None` if
    /// the node was never linked.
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

    /// Records that a node is up.
    pub(crate) fn up(&self, node: &str) {
        self.0.lock().up.insert(node.to_owned(), monotonic_system_time());
    }

    /// Drops what is known of the last link of a node.
    pub(crate) fn forget(&self, node: &str) {
        self.0.lock().links.remove(node);
    }

    /// Adds a node that is down to the history, and returns the reason.
    pub(crate) fn down(&self, node: &str, cause: DownCause) -> DownReason {
        let at = monotonic_system_time();
        let mut history = self.0.lock();
        let reason = match cause {
            DownCause::Left => DownReason::Left,
            DownCause::Superseded => DownReason::Superseded,
            DownCause::Unreachable => {
                let known = history.links.get(node).map(|(why, _)| why.clone());
                let link = known.unwrap_or_else(|| "it was never linked with this node".to_owned());
                DownReason::Unreachable { link }
            }
        };
        // A node that this node never saw up gets an uptime of zero.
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

/// Returns the state of the newest process of each other node, including nodes that have recently
/// left. These states decide when the records that belong to a node that went down are removed.
pub(crate) fn node_states(
    machine: &Node<RegistryHost>,
    me: &NodeId,
) -> BTreeMap<NodeId, PeerState> {
    let others = machine.nodes().to_gossip().into_iter().filter(|info| info.id != *me);
    others.map(|it| (it.id.clone(), machine.liveness().state(it.id.incarnation()))).collect()
}

/// Returns a guard for deleting the records of the process `node`, which is down. The guard has the
/// writes that each table has seen so far. So the clean-up can keep any record that the node writes
/// later, if it returns.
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
