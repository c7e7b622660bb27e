//! Decides whether clients should use this node, so that they all stay on one side of a
//! partition.
//!
//! Every side of a network partition accepts writes. Suppose that node A is cut off from B and C,
//! and that both sides have clients: each side then gives out the same lock. So load balancers and
//! Sentinels send clients only to the nodes that have a majority, here B and C.
//!
//! The *electorate* is the set of nodes among which the majority is counted. Only the settings of
//! the node choose it: the cluster, the node's site, or the voters of the strict tables. If the
//! tables chose it, one `TOMBOLO CREATE` would change the failover of all databases, and the side
//! of a partition that does not know the table would count differently from the other side.
//!
//! Invariant: a peer counts towards the majority only while this node's writes wait for its
//! acknowledgement. The same state in the failure detector, [`Liveness`](tombolo_core::Liveness),
//! decides both, and is read on every call. So once A has confirmed a write to a client without
//! waiting for B and C, A finds no majority until one of them is back.
//!
//! There is one more condition. If a node on the majority side cannot serve the strict tables, but
//! a peer can, the node also reports that clients should avoid it. So clients move only within that
//! side, and the side always keeps a node for them. With the failover scope `site`, this condition
//! is ignored, because the strict tables depend on other sites.

use super::Node;
use tombolo_status::FailoverScope;

impl Node {
    /// Checks whether this node is on the majority side of the cluster. Returns `None` if it is,
    /// and otherwise a message with the reason.
    pub fn lacks_majority(&self) -> Option<String> {
        let engine = self.engine();
        let site = self.failover_site();
        let voters = self.deciding_voters();
        // After a fault between sites, the nodes of a site regain the strict tables one by one.
        // With the failover scope `site`, that must not disconnect the clients of zonal tables.
        if site.is_none()
            && let Some(why) = self.strict_obstacle(voters.is_some())
        {
            engine.membership().note_cut_off();
            return Some(format!("the strict tables are unavailable: {why}"));
        }
        let scope = engine.admission().local().profile.failover_scope;
        let counts_all_nodes = voters.is_none() && scope == FailoverScope::Cluster;
        if counts_all_nodes && engine.membership().may_lack_nodes(engine.machine()) {
            engine.membership().note_cut_off();
            let why = "no majority: this node has restarted from its snapshots, and has not \
                       reached most nodes of its cluster since; start those nodes, or wait for \
                       the network partition to heal. Only if they are permanently gone, restart \
                       this node with --bootstrap";
            return Some(why.to_owned());
        }
        if engine.machine().lock_for(None).defers_to_other_side(site.is_some()) {
            engine.membership().note_cut_off();
            return Some("this node is catching up with writes that it has missed".to_owned());
        }
        let mut electorate = voters.unwrap_or_else(|| self.possibly_running(site.as_deref()));
        electorate.sort();
        let absent = engine.membership().absent_majority(
            engine.tables(),
            engine.machine(),
            engine.links(),
            self.name(),
            &electorate,
        );
        absent.map(|absent| self.explain_minority(&absent, &electorate))
    }

    /// Returns the message for a node that lacks a majority. `electorate` has the sorted names of
    /// the nodes among which the majority is counted, and `absent` has those that do not count for
    /// this node now. The message says either that this node cannot reach them, or that it reaches
    /// enough of them again but has not synced with them yet.
    fn explain_minority(&self, absent: &[&str], electorate: &[String]) -> String {
        let engine = self.engine();
        let has_stopped = engine.links().mesh().has_ended();
        let (syncing, unreached): (Vec<&str>, Vec<&str>) = {
            let node = engine.machine().lock_for(None);
            let is_reached = |name: &str| node.liveness().awaited().any(|peer| peer.name == name);
            absent.iter().copied().partition(|name| !has_stopped && is_reached(name))
        };
        let total = electorate.len();
        let count = unreached.len();
        if 2 * count > total || 2 * count == total && unreached[0] == electorate[0] {
            return format!(
                "no majority: this node cannot reach {count} of the {total} nodes ({}), so clients \
                 should use another node. Check the network, and whether those nodes are running",
                unreached.join(", ")
            );
        }
        format!(
            "no majority yet: this node is still syncing with {}. Clients should use another node \
             until the sync is complete",
            syncing.join(", ")
        )
    }

    /// Returns a future that resolves when a peer next becomes unresponsive or loses its link, so
    /// that this node may have lost its majority. The future also notices a loss between this call
    /// and its first poll.
    pub fn peer_lost(&self) -> impl Future<Output = ()> + Send {
        self.engine().membership().peer_lost().notified()
    }

    /// Returns the names of the Raft voters, if this node's settings say that the majority for
    /// failover is counted among the voters of the strict tables.
    fn deciding_voters(&self) -> Option<Vec<String>> {
        self.engine().admission().local().profile.fails_over_with_voters().then_some(())?;
        let group = self.handle.strict.status()?;
        let voters: Vec<String> = group.voters().map(|voter| voter.name.clone()).collect();
        (!voters.is_empty()).then_some(voters)
    }

    /// Returns the reason why this node cannot serve the strict tables, but only if clients should
    /// avoid this node because of that. That is the case if a peer can serve those tables, or if
    /// `required` is true, which means that failover follows the Raft voters.
    fn strict_obstacle(&self, required: bool) -> Option<String> {
        let strict = &self.handle.strict;
        strict.has_tables().then_some(())?;
        let why = strict.outage()?;
        let can_take_over = |name: &String| name != self.name();
        (required || strict.serving_nodes().iter().any(can_take_over)).then_some(why)
    }

    /// Returns the names of this node and of all others that may still be running, in `site` or
    /// else in the entire cluster.
    fn possibly_running(&self, site: Option<&[String]>) -> Vec<String> {
        let node = self.engine().machine().lock_for(None);
        let others = node.nodes().others().map(|known| &known.node.id);
        let running = others.filter(|id| !node.liveness().has_surely_ended(id));
        let in_scope = running.filter(|id| site.is_none_or(|site| site.contains(&id.name)));
        in_scope.map(|id| id.name.clone()).chain([self.name().to_owned()]).collect()
    }

    /// Returns the nodes of this node's site, if clients fail over only among those. Returns `None`
    /// if the failover scope is the cluster, or if the cluster has only one site.
    pub fn failover_site(&self) -> Option<Vec<String>> {
        match self.engine().admission().local().profile.failover_scope {
            FailoverScope::Cluster => None,
            FailoverScope::Site => self.own_site_among_several(),
        }
    }

    /// Returns the nodes of this node's site, if the cluster has a zonal table and several sites.
    pub fn site_nodes(&self) -> Option<Vec<String>> {
        let has_zonal_tables = self.engine().machine().lock_for(None).has_zonal_tables();
        self.own_site_among_several().filter(|_| has_zonal_tables)
    }

    /// Returns the names of the nodes that are known to be in this node's site, including this
    /// node. Returns `None` if the cluster has no other site.
    fn own_site_among_several(&self) -> Option<Vec<String>> {
        let engine = self.engine();
        let sites = engine.membership().sites();
        let own = sites.get(self.name())?;
        let near = sites.iter().filter(|(_, site)| *site == own).map(|(name, _)| name.clone());
        let near: Vec<String> = near.collect();
        // A node that joined during a partition does not know the sites of the unreachable nodes.
        // If this node belongs to a site, it assumes that those nodes are in another site.
        let node = engine.machine().lock_for(None);
        let is_remote = |name| sites.get(name).map_or(!own.is_empty(), |site| site != own);
        let has_others = node.nodes().others().any(|known| is_remote(&known.node.id.name));
        has_others.then_some(near)
    }
}
