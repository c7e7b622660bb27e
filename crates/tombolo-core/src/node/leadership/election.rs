//! The election of a table's leader, and the leases that let the leader execute requests
//! (rule "Choosing a leader", rule "Leader leases").
//!
//! # Routes
//!
//! The election is a path-vector protocol. Every node announces its *route*: the shortest chain of
//! links to the best leader that it knows. It then picks the best among its peers' routes and
//! itself. The best leader has the highest priority, and then the lowest id. So all connected nodes
//! form one tree, whose root is the leader.
//!
//! The next node on a route towards the leader is the node's *parent*, and the node is that
//! parent's *child*. A node's *serial* counts the changes of its route. A *term* is one period in
//! which a node leads.
//!
//! # Leases
//!
//! Knowing the leader is not enough: the previous leader may still be executing, and may have
//! writes that the new leader lacks. So the leader needs the permission of its followers. Such a
//! permission is called a *lease*, and is passed up the tree from child to parent. A lease has no
//! timer, and ends when a route changes or a link breaks.
//!
//! For example, A is linked with B, and B with C, and A becomes the leader:
//!
//! 1. C sees that all its peers follow A, and grants its lease to its parent B.
//! 2. B syncs with C, and then grants its lease to A.
//! 3. A syncs with B, and starts to execute requests.
//!
//! A *newcomer* is a node that is linked with the leader, but has begun to follow the leader
//! through another node. The leader also waits for a newcomer's lease and syncs with the newcomer,
//! once for each new route.
//!
//! Invariant: when a leader executes, every earlier leader in its tree has stopped, and that
//! leader's writes have arrived. There are two exceptions. For a *flapping* peer, whose links keep
//! breaking, a leader waits only [`FLAPPING_PEER_TIMEOUT`]. And the election may skip unresponsive
//! peers (see `mod.rs`).

use crate::id::{Incarnation, NodeId};
use crate::message::{Following, LeaderPriority, Route};
use crate::time::Millis;
use crate::timeouts::FLAPPING_PEER_TIMEOUT;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Ordering;

/// The cost that a link adds to a route if the link keeps breaking. A healthy link costs 1, so any
/// detour over healthy links is cheaper.
const FLAPPING_LINK_COST: u32 = 1 << 16;

/// The facts about this node and its peers on which its choice of a route depends.
pub(crate) struct ElectionInput<'a> {
    pub(crate) me: &'a NodeId,
    /// This node's priority. `None` while its copy of the table is not open, so that it cannot
    /// lead.
    pub(crate) priority: Option<LeaderPriority>,
    /// The linked peers that take part in the election. They replicate the table, and have caught
    /// up with this node (see `merging.rs`). In a zonal table, they are also in this node's site.
    pub(crate) peers: &'a BTreeSet<Incarnation>,
    /// The peers whose links keep breaking.
    pub(crate) flapping: &'a BTreeSet<Incarnation>,
    /// The peers that a route must not pass through: the unresponsive peers that the election
    /// skips, and in a zonal table the peers of other sites.
    pub(crate) excluded: &'a BTreeSet<Incarnation>,
}

/// This node's state in the election of one table's leader.
///
/// Invariant: whenever this node's route to the leader (`mine.route`) changes, `mine.serial` grows,
/// and the node withdraws its leader lease.
#[derive(Default, Debug)]
pub(crate) struct Election {
    /// The linked peers that have announced that their copy of the table is open.
    ready: BTreeSet<Incarnation>,
    /// The linked peers that know that this node's copy is open.
    informed_ready: BTreeSet<Incarnation>,
    /// True once some node needs a leader. Until then no routes are announced.
    is_wanted: bool,
    mine: Following,
    /// True if this node has granted its lease at some time since the current leader began to lead,
    /// even if it has withdrawn the lease again.
    had_granted: bool,
    /// The linked peers that were sent the current value of `mine`.
    informed: BTreeSet<Incarnation>,
    /// The last announcement of each linked peer.
    peer_routes: BTreeMap<Incarnation, PeerRoute>,
    /// What this node knows about the route of each other node, including the nodes whose requests
    /// arrive through other nodes.
    requesters: BTreeMap<Incarnation, RequesterRoute>,
    /// Set if the table was altered to `zonal` while this node followed a leader in another site.
    /// This node must fetch that leader's last writes, and grants no lease until that sync is
    /// complete. The flag is true once the sync has begun.
    former: Option<(Incarnation, bool)>,
}

#[derive(Debug)]
struct PeerRoute {
    following: Following,
    sync: LeaseSync,
}

/// The progress of the sync with a peer that has granted its leader lease. The lease counts only
/// after that sync, which brings all writes that the peer had when it granted the lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LeaseSync {
    Due,
    Running,
    Done,
}

#[derive(Default, Debug)]
struct RequesterRoute {
    /// The highest known [`Following::serial`] of the node, which counts the changes of its route.
    serial: u64,
    /// The path from this node back to the requester, as taken by its last forwarded request.
    return_path: Vec<Incarnation>,
    /// Used by a leader for a peer that follows it through another node. This is the serial of the
    /// peer's route for which the wait is over: the peer's lease has arrived, or the wait has timed
    /// out. A new route of the peer starts a new wait.
    welcomed: Option<u64>,
    /// Set when this leader begins to wait for the lease of a peer that follows it through another
    /// node: the serial of the peer's route, and the start of the wait. Both are kept if the link
    /// breaks.
    awaited: Option<(u64, Millis)>,
}

impl Election {
    /// Makes this node take part in the election. Its announcement then makes its peers take part
    /// too.
    pub(crate) fn want(&mut self) {
        self.is_wanted = true;
    }

    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    /// This node's route and lease, as it announces them.
    pub(crate) fn following(&self) -> &Following {
        &self.mine
    }

    /// Returns true if this node leads, and may execute requests.
    pub(crate) fn serves(&self) -> bool {
        self.mine.lease && self.leads()
    }

    /// Returns true if this node has a leader that executes requests, as far as this node knows.
    pub(crate) fn is_served(&self) -> bool {
        match self.mine.route.as_ref().map(|route| route.path[0]) {
            _ if self.leads() => self.mine.lease,
            Some(leader) => self.peer_routes.get(&leader).is_none_or(|it| it.following.lease),
            None => false,
        }
    }

    /// Returns true if this node has chosen itself, even if it may not execute requests yet.
    pub(crate) fn leads(&self) -> bool {
        self.mine.route.as_ref().is_some_and(|route| route.parent().is_none())
    }

    /// Returns true if the linked peer said that its copy is open.
    pub(crate) fn is_ready(&self, peer: Incarnation) -> bool {
        self.ready.contains(&peer)
    }

    /// Returns true if the linked peer has announced that it leads.
    pub(crate) fn is_leader(&self, peer: Incarnation) -> bool {
        self.route_of(peer).is_some_and(|route| route.parent().is_none())
    }

    /// Remembers the current leader as `former`, if the table has become zonal and that leader is
    /// in another site.
    pub(crate) fn leave_remote_leader(&mut self, is_remote: impl Fn(Incarnation) -> bool) {
        let leader = self.mine.route.as_ref().map(|route| route.path[0]);
        self.former = leader.filter(|it| is_remote(*it)).map(|it| (it, false)).or(self.former);
    }

    /// The former leader in another site, from which this node must still fetch the last writes.
    pub(crate) fn former(&self) -> Option<Incarnation> {
        self.former.map(|(leader, _)| leader)
    }

    /// Records that a sync with [`Election::former`] begins. On the link, the zonal config precedes
    /// the sync request. So once the former leader's response has begun, that leader executes no
    /// more requests for this site.
    pub(crate) fn on_former_sync_begun(&mut self) {
        self.former = self.former.map(|(leader, _)| (leader, true));
    }

    pub(crate) fn on_ready(&mut self, peer: Incarnation) {
        self.ready.insert(peer);
    }

    /// Stores the announcement of a linked peer. A route with an inconsistent path counts as none.
    pub(crate) fn on_following(&mut self, peer: Incarnation, mut following: Following) {
        self.want();
        following.route.take_if(|route| {
            route.path.first() != Some(&route.leader.incarnation())
                || route.path.last() != Some(&peer)
        });
        let requester = self.requesters.entry(peer).or_default();
        requester.serial = requester.serial.max(following.serial);
        self.peer_routes.insert(peer, PeerRoute { following, sync: LeaseSync::Due });
    }

    /// Forgets a peer whose link is gone, and with it the peer's route and lease.
    pub(crate) fn unlinked(&mut self, peer: Incarnation) {
        self.ready.remove(&peer);
        self.informed_ready.remove(&peer);
        self.informed.remove(&peer);
        self.peer_routes.remove(&peer);
        self.former.take_if(|(leader, _)| *leader == peer);
    }

    /// Forgets the routes of processes that are no longer in the membership list.
    pub(crate) fn keep_requesters(&mut self, is_node: impl Fn(Incarnation) -> bool) {
        self.requesters.retain(|requester, _| is_node(*requester));
    }

    /// Chooses this node's route to the best leader, among its peers' routes and leading itself.
    /// Returns true if the route has changed.
    pub(crate) fn choose(&mut self, input: &ElectionInput<'_>) -> bool {
        // A peer that is out of the election, for example during a blocked merge, may write
        // meanwhile. So when the peer returns, its lease counts only after a new sync.
        for (_, peer_routes) in
            self.peer_routes.iter_mut().filter(|(peer, _)| !input.peers.contains(peer))
        {
            peer_routes.sync = LeaseSync::Due;
        }
        let offers = input.peers.iter().filter_map(|peer| self.through(*peer, input));
        let best = offers.chain(self.own_route(input)).min_by(by_preference);
        if best == self.mine.route {
            return false;
        }
        let is_same_term = best.as_ref().is_some_and(|best| self.follows_as(best));
        if !is_same_term {
            self.had_granted = false;
            self.peer_routes.values_mut().for_each(|peer_routes| peer_routes.sync = LeaseSync::Due);
            for requester in self.requesters.values_mut() {
                requester.welcomed = None;
                requester.awaited = None;
            }
        }
        debug_assert!(
            best.as_ref().is_none_or(|route| route.path.last() == Some(&input.me.incarnation())),
            "this node's route ends here"
        );
        self.mine = Following { route: best, serial: self.mine.serial + 1, lease: false };
        self.informed.clear();
        true
    }

    /// Returns the route with this node as the leader, or `None` if its replica is not open. If
    /// this node already leads with the same priority, the route keeps its term, so the leases that
    /// followers have granted stay valid.
    fn own_route(&self, input: &ElectionInput<'_>) -> Option<Route> {
        let priority = input.priority?;
        let present = self.mine.route.as_ref().filter(|it| self.leads() && it.priority == priority);
        let term = present.map_or(self.mine.serial + 1, |route| route.term);
        let path = vec![input.me.incarnation()];
        Some(Route { leader: input.me.clone(), priority, term, path, cost: 0 })
    }

    /// The route to a leader that this node would have through `peer`, if that route can be used.
    fn through(&self, peer: Incarnation, input: &ElectionInput<'_>) -> Option<Route> {
        let me = input.me.incarnation();
        // No route may lead through a peer whose replica is not open. That peer could not sync with
        // the nodes behind it, which it must do before it passes their leases on.
        let offer = self.route_of(peer).filter(|_| self.is_ready(peer))?;
        // `offer` is the route that `peer` has announced. It is outdated if another peer on its
        // path has since announced a different leader or term. Without this check, nodes would try
        // every path to a leader that has ended (the "count to infinity" problem).
        let is_outdated = |node: &Incarnation| {
            let announced = self.peer_routes.get(node).filter(|_| input.peers.contains(node));
            announced
                .is_some_and(|it| !it.following.route.as_ref().is_some_and(|its| its.agrees(offer)))
        };
        let is_unusable = |node| input.excluded.contains(node) || is_outdated(node);
        if offer.path.contains(&me) || offer.path.iter().any(is_unusable) {
            return None;
        }
        let link = if input.flapping.contains(&peer) { FLAPPING_LINK_COST } else { 1 };
        let mut route = offer.clone();
        route.path.push(me);
        route.cost = route.cost.saturating_add(link);
        Some(route)
    }

    /// The route that the linked peer has announced last.
    pub(crate) fn route_of(&self, peer: Incarnation) -> Option<&Route> {
        self.peer_routes.get(&peer)?.following.route.as_ref()
    }

    /// Returns true if this node's route and `route` name the same leader, and the same term
    /// (period of leadership) of that leader.
    fn follows_as(&self, route: &Route) -> bool {
        self.mine.route.as_ref().is_some_and(|mine| mine.agrees(route))
    }

    /// Returns true if `peer` follows this node's leader through this node.
    pub(crate) fn is_child(&self, peer: Incarnation) -> bool {
        let me = self.mine.route.as_ref().and_then(|mine| mine.path.last().copied());
        self.route_of(peer).is_some_and(|route| self.follows_as(route) && route.parent() == me)
    }

    /// Returns true if this node leads, and must still wait for the lease of `peer`, which has
    /// begun to follow this node through another node.
    ///
    /// For example, C is linked with the leader A, but follows A through B. B's lease may be older
    /// than C's route, and then does not guarantee that A has C's writes. So A also waits for C's
    /// own lease, and syncs with C.
    fn is_newcomer(&self, peer: Incarnation) -> bool {
        let Some(PeerRoute { following, .. }) = self.peer_routes.get(&peer) else { return false };
        self.leads()
            && following.route.as_ref().is_some_and(|route| self.follows_as(route))
            && !self.is_child(peer)
            && self
                .requesters
                .get(&peer)
                .is_none_or(|requester| requester.welcomed != Some(following.serial))
    }

    /// Returns true if this node has the lease of `peer`, and has synced with the peer since the
    /// lease arrived.
    fn holds_lease(&self, peer: Incarnation) -> bool {
        self.lease_sync(peer) == Some(LeaseSync::Done)
    }

    /// Returns true if `peer` has granted its lease, and the sync that must follow has not begun.
    pub(crate) fn needs_sync(&self, peer: Incarnation) -> bool {
        self.lease_sync(peer) == Some(LeaseSync::Due)
    }

    fn lease_sync(&self, peer: Incarnation) -> Option<LeaseSync> {
        let peer_routes = self.peer_routes.get(&peer)?;
        let counts = self.is_child(peer) || self.is_newcomer(peer);
        (peer_routes.following.lease && counts).then_some(peer_routes.sync)
    }

    /// Records that the sync which [`Election::needs_sync`] called for begins.
    pub(crate) fn on_sync_begun(&mut self, peer: Incarnation) {
        assert!(self.needs_sync(peer), "a sync counts only if it begins after the lease");
        self.peer_routes
            .entry(peer)
            .and_modify(|peer_routes| peer_routes.sync = LeaseSync::Running);
    }

    /// Records that a sync with `peer` is complete.
    pub(crate) fn on_synced(&mut self, peer: Incarnation) {
        self.former.take_if(|former| *former == (peer, true));
        if let Some(peer_routes) =
            self.peer_routes.get_mut(&peer).filter(|it| it.sync == LeaseSync::Running)
        {
            peer_routes.sync = LeaseSync::Done;
        }
    }

    /// Grants or withdraws this node's leader lease. On the leader itself, the lease means that it
    /// may execute requests.
    ///
    /// The node grants its lease only if:
    ///
    /// - all `peers` follow the same leader as this node;
    /// - each peer that follows through this node has granted its lease, and was synced since; and
    /// - `awaited` is empty. It lists the peers whose merge with this node must end first.
    ///
    /// There is one exception. A node that has granted its lease before does not wait for the
    /// stalled sync of a `flapping` peer, whose links keep breaking. `sync_activity` returns when a
    /// peer last sent a message of a running sync.
    pub(crate) fn update_lease(
        &mut self,
        now: Millis,
        peers: &BTreeSet<Incarnation>,
        flapping: &BTreeSet<Incarnation>,
        awaited: &[Incarnation],
        sync_activity: impl Fn(Incarnation) -> Option<Millis>,
    ) {
        let is_over = |since: Millis| now.since(since) >= FLAPPING_PEER_TIMEOUT;
        for &peer in peers {
            self.welcome(peer, now, |since| flapping.contains(&peer) && is_over(since));
        }
        let is_stuck = |peer| flapping.contains(&peer) && sync_activity(peer).is_some_and(is_over);
        let consents = |peer: Incarnation| {
            if self.is_child(peer) {
                return self.holds_lease(peer) || self.had_granted && is_stuck(peer);
            }
            // The leader waits for every peer. A follower does not wait for a peer whose copy is
            // not open. Nor does it withdraw its lease for a new link that has announced no route
            // yet.
            match self.route_of(peer) {
                Some(route) if self.follows_as(route) => !self.is_newcomer(peer),
                _ if self.leads() => false,
                Some(_) => !self.is_ready(peer),
                None => self.had_granted || !self.is_ready(peer),
            }
        };
        let lease = self.mine.route.is_some()
            && self.former.is_none()
            && awaited.iter().all(|peer| self.had_granted && is_stuck(*peer))
            && peers.iter().copied().all(consents);
        self.had_granted |= lease;
        if lease != self.mine.lease {
            self.mine.lease = lease;
            self.informed.clear();
        }
    }

    /// If this leader waits for the lease of `peer`, which follows it through another node, ends
    /// that wait once the lease has arrived or the wait has lasted too long. `is_stuck` decides the
    /// latter from the time at which the wait began.
    fn welcome(&mut self, peer: Incarnation, now: Millis, is_stuck: impl Fn(Millis) -> bool) {
        if !self.is_newcomer(peer) {
            return;
        }
        let serial = self.peer_routes[&peer].following.serial;
        let holds_lease = self.holds_lease(peer);
        let requester = self.requesters.entry(peer).or_default();
        requester.awaited.take_if(|(awaited, _)| *awaited != serial);
        let (_, since) = *requester.awaited.get_or_insert((serial, now));
        if holds_lease || is_stuck(since) {
            requester.welcomed = Some(serial);
        }
    }

    /// Returns the peers that must be sent `Ready`, which says that this node's replica is open.
    /// Records them as informed.
    pub(crate) fn take_uninformed_ready(
        &mut self,
        peers: &BTreeSet<Incarnation>,
    ) -> Vec<Incarnation> {
        take_uninformed(&mut self.informed_ready, peers)
    }

    /// Returns the peers that must be sent this node's current route and lease
    /// ([`Election::following`]). Records them as informed.
    pub(crate) fn take_uninformed(&mut self, peers: &BTreeSet<Incarnation>) -> Vec<Incarnation> {
        take_uninformed(&mut self.informed, peers)
    }

    /// Returns true if a request or probe that other nodes have relayed along `path` may be
    /// handled. Stores the return path for the reply.
    ///
    /// `serial` numbers the requester's routes. A request that was sent on an older route must not
    /// be executed, because a later attempt may already have told the requester that nothing was
    /// done.
    pub(crate) fn admit(&mut self, path: &[Incarnation], serial: u64) -> bool {
        let Some(origin) = path.first().copied().filter(|it| !self.is_child(*it)) else {
            return false;
        };
        let requester = self.requesters.entry(origin).or_default();
        if serial < requester.serial {
            return false;
        }
        requester.serial = serial;
        requester.return_path.clear();
        requester.return_path.extend(path.iter().rev());
        true
    }

    /// The path from this node to a requester whose requests are relayed.
    pub(crate) fn return_path(&self, requester: Incarnation) -> Option<&[Incarnation]> {
        self.requesters
            .get(&requester)
            .map(|requester| &requester.return_path[..])
            .filter(|path| !path.is_empty())
    }
}

/// The order of routes, the best first.
fn by_preference(one: &Route, other: &Route) -> Ordering {
    let leaders = (one.priority, &one.leader).cmp(&(other.priority, &other.leader));
    leaders.then((one.cost, one.parent()).cmp(&(other.cost, other.parent())))
}

fn take_uninformed(
    informed: &mut BTreeSet<Incarnation>,
    peers: &BTreeSet<Incarnation>,
) -> Vec<Incarnation> {
    informed.retain(|peer| peers.contains(peer));
    peers.iter().copied().filter(|peer| informed.insert(*peer)).collect()
}
