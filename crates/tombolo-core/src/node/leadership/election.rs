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
//! peers (see "Skipping unresponsive peers" in the [parent module](super)).
//!
//! # Merging peers
//!
//! A peer is kept out of the election until it has nearly caught up ([`PeerMerges`]).
//!
//! A *side* is a group of nodes that have elected a leader together, for example while a network
//! partition separated them from the other nodes.
//!
//! A leader executes nothing until it has the writes of all nodes that follow it. Suppose that node
//! A was cut off while B and C took a gigabyte of writes. A has the lowest name, so it leads any
//! group that it is part of. If A joined the election as soon as its links were back, B and C would
//! take no write until the gigabyte had reached A.
//!
//! Every new peer therefore begins as a *merging peer*. The two nodes exchange ops and syncs, but
//! no routes, so each side keeps the leader that it had. A node sends [`AtomicMessage::CaughtUp`]
//! when it has completed a sync with the peer, and the other nodes of its side have reported the
//! same writes. Once both nodes have sent that message, each is a *merged peer* of the other, and
//! they elect one leader. The syncs of that election only carry the last few writes.
//!
//! Until then, a side goes on executing requests, with two exceptions. In both, the side would only
//! add a second leader, and serve data that it knows to be outdated:
//!
//! - **A side that is merely behind waits.** Such a side has no write that the peer lacks, like A
//!   in the example, unless a client wrote to A. If the side that is behind has more nodes than the
//!   other side, it waits for half a second at most, which is enough for a small merge.
//! - **A copy that was not open when the link came up waits,** because it has never had a leader.
//!
//! Both waits end once the node has merged with any side that executes requests. The node may even
//! lead that side, so a slow merge with a third node must not stop the node.
//!
//! If a node waits for the merge while the peer goes on executing, the node *defers* to the peer,
//! and says so with [`AtomicMessage::Defer`]. The peer then need not wait, and may count the node
//! for its majority.
//!
//! Invariant: a leader never waits for the transfer to a node that is merely behind it.

use crate::causality::VersionVector;
use crate::id::{Incarnation, NodeId};
use crate::message::{AtomicMessage, Following, LeaderPriority, Route};
use crate::node::anti_entropy::TableReplication;
use crate::store::Store;
use crate::sync::SyncStage;
use crate::table::Table;
use crate::time::Millis;
use crate::timeouts::{FLAPPING_PEER_TIMEOUT, LARGER_SIDE_WAIT};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Ordering;

/// The cost that a link adds to a route if the link keeps breaking. A healthy link costs 1, so any
/// detour over healthy links is cheaper.
const FLAPPING_LINK_COST: u32 = 1 << 16;

/// The facts about this node and its peers from which it chooses its *route*: the leader that it
/// follows, and the chain of links to that leader.
pub(crate) struct ElectionInput<'a> {
    pub(crate) me: &'a NodeId,
    /// This node's priority. `None` while its copy of the table is not open, so that it cannot
    /// lead.
    pub(crate) priority: Option<LeaderPriority>,
    /// The linked peers that take part in the election. They replicate the table, and have caught
    /// up with this node (see [`PeerMerges`]). In a zonal table, they are also in this node's site.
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
    /// The linked peers that were sent this node's current choice of a leader, and the current
    /// state of its leader lease (`mine`).
    informed: BTreeSet<Incarnation>,
    /// What each linked peer has last announced: which leader it follows through which nodes, and
    /// whether it grants its leader lease.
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
    /// A leader waits for the leader lease of a linked peer that follows it through another node,
    /// once for each new route of that peer. This is the `serial` of the route for which that wait
    /// is over, because the lease has arrived or the wait has timed out.
    welcomed: Option<u64>,
    /// Set when this leader begins to wait for the lease of a peer that follows it through another
    /// node: the serial of the peer's route, and the start of the wait. Both are kept if the link
    /// breaks.
    awaited: Option<(u64, Millis)>,
}

impl Election {
    /// Creates an election whose routes get numbers above `serial`. A leader ignores the relayed
    /// requests of a node whose [`Following::serial`] has fallen.
    pub(crate) fn after_serial(serial: u64) -> Election {
        Election { mine: Following { serial, ..Following::default() }, ..Election::default() }
    }

    /// Makes this node take part in the election. Its announcement then makes its peers take part
    /// too.
    pub(crate) fn want(&mut self) {
        self.is_wanted = true;
    }

    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    /// What this node announces to its peers: which leader it follows through which nodes, and
    /// whether it grants its leader lease.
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
    /// in another site. This node must then fetch that leader's last writes before it grants a new
    /// leader lease.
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

    /// Stores which leader a linked peer follows, and whether it grants its leader lease. If the
    /// announced path does not lead from that leader to the peer, the peer counts as having no
    /// leader.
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
    /// this node already leads with the same priority, the route keeps its `term`, the number of
    /// this period of leadership. So the leader leases that followers have granted stay valid.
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

    /// Returns true if `peer` follows the same leader as this node, and this node is the peer's
    /// next hop towards that leader. That includes the case that this node is the leader.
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

    /// Returns true if this node must begin a sync with `peer`, because the peer has granted its
    /// leader lease. The lease counts only after that sync has brought all of the peer's writes.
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
            // The peer does not follow through this node. A leader waits until every peer follows
            // it. A follower is less strict: it ignores a peer whose replica is not open. And once
            // it has granted its lease, it keeps the lease granted while a new peer has not yet
            // announced a leader.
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
    /// `serial` grows each time that the requester changes its route to the leader. A delayed
    /// request from an older route must not be executed, because the reply to a later attempt may
    /// already have told the requester that nothing was done.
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

/// The messages that a step produces, each with its receiver.
pub(crate) type Outbox = Vec<(Incarnation, AtomicMessage)>;

/// For each peer of one table, whether the peer and this node have caught up with each other. Until
/// then the peer is *merging*. Afterwards it is *merged*, and the two elect a common leader.
///
/// Invariant: no peer is in both `merging` and `merged`.
#[derive(Default, Debug)]
pub(crate) struct PeerMerges {
    merging: BTreeMap<Incarnation, MergingPeer>,
    merged: BTreeSet<Incarnation>,
    /// The peers that have sent `CaughtUp`. The message can arrive before this node replicates the
    /// table with the peer, for example while the merge is still blocked here.
    caught_up: BTreeSet<Incarnation>,
    /// The peers that *defer* to this node: they execute no requests until their merge with this
    /// node has ended.
    deferring: BTreeSet<Incarnation>,
    /// True once this node has finished a merge with a peer whose replica opened before its own
    /// ([`MergeRole::OpenedLater`]).
    ///
    /// A new node holds up requests while it catches up with its first peers, because it has no
    /// leader yet. But it need not wait for every peer. For example, the new node C links with A
    /// and B, whose replicas are open. Once C has merged with A, C belongs to A's side and shares
    /// A's leader. This flag then lets requests proceed while C is still merging with B.
    has_joined_side: bool,
    /// True if the table has had a write.
    ///
    /// A node whose replica has just opened waits to catch up with its peers before any request is
    /// executed. Normally it skips the peers that execute no requests themselves (`deferring`). But
    /// an empty table merges in no time, so there the node waits for those peers too. The first
    /// write then goes to the leader that all nodes will keep.
    has_writes: bool,
    /// The sequence number of this node's last write at the time when it last lost a merged peer.
    /// A later write, by a client or by garbage collection, was made during the partition.
    written_before_partition: Option<u64>,
}

#[derive(Debug)]
struct MergingPeer {
    stage: MergeStage,
    role: MergeRole,
    /// The time at which this node resumes executing requests, even if it has not caught up with
    /// the peer. It is set once this node's side of the partition has more nodes than the other
    /// sides, because the larger side waits only briefly.
    wait_ends: Option<Millis>,
    /// True if this node has last told the peer that it *defers*: it executes no requests until
    /// their merge has ended.
    is_deferred_to: bool,
    /// Further writes that the peer must have before the two nodes elect a common leader. It is set
    /// to this node's `seen` when, in the meantime, this node completes a merge with a third side
    /// of the partition.
    ///
    /// For example, A is merging with B, and meanwhile completes a merge with C. B may have sent
    /// `CaughtUp` before A had C's writes. So A also waits until B has reported these writes.
    writes_of_third_side: Option<VersionVector>,
}

/// How far this node, and the nodes that share its leader, have come in getting the writes of a new
/// peer. The peer joins their election only after that.
#[derive(PartialEq, Debug)]
enum MergeStage {
    /// The first sync with the peer is not complete.
    Syncing,
    /// This node has these writes of the peer. The other nodes that share its leader may still lack
    /// them.
    Spreading(VersionVector),
    /// All those nodes have the peer's writes, and this node has told the peer so with `CaughtUp`.
    CaughtUp,
}

/// How this node's replica compared with a peer's when the two began to merge. The role decides
/// whether this node keeps executing requests during the merge, or waits for its end.
#[derive(PartialEq, Debug)]
enum MergeRole {
    /// This node's replica was not open, so it had never had a leader. The node normally waits for
    /// the merge.
    Closed,
    /// This copy was not open, and the peer's copy opened first. This node waits for the merge,
    /// while the peer may go on executing requests. Two nodes never both have this role, so they
    /// never leave the requests to each other.
    OpenedLater,
    /// This copy was open, and the peer has not yet said which writes it has.
    Unresolved,
    /// This copy was open, and had no write that the peer lacked. The field has the peer's writes
    /// that this copy lacked.
    Behind(VersionVector),
    /// This node's replica was open, and had writes that the peer lacked, so this node's leader
    /// keeps executing requests. A new peer also gets this role if this node has written during the
    /// partition, or is already ahead of another peer that is catching up.
    Ahead,
    /// This node's replica was open, and may be behind the peer's. This node's leader executes
    /// requests anyway, because the node has waited long enough, or has meanwhile merged with a
    /// third side of the partition.
    Independent,
}

impl MergeRole {
    fn was_closed(&self) -> bool {
        matches!(self, MergeRole::Closed | MergeRole::OpenedLater)
    }
}

impl PeerMerges {
    /// The peers that take part in the choice of this node's leader.
    pub(crate) fn merged(&self) -> &BTreeSet<Incarnation> {
        &self.merged
    }

    /// The peers that replicate the table, but do not take part in the choice of the leader yet.
    pub(crate) fn merging(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.merging.keys().copied()
    }

    /// Returns true if this node must wait until it and `peer` have caught up with each other.
    /// Meanwhile this node must not grant its leader lease, or execute requests if it leads.
    pub(crate) fn is_awaited(&self, peer: Incarnation, election: &Election) -> bool {
        match self.merging.get(&peer).map(|it| &it.role) {
            Some(MergeRole::Closed | MergeRole::OpenedLater) => {
                let may_pass = self.has_writes && self.deferring.contains(&peer);
                !self.has_joined_side && !may_pass
            }
            // This node may be merely behind the peer. Only a leader waits in that case. A follower
            // may be linked with only some of the nodes that share its leader, so the leader
            // decides for all of them.
            Some(MergeRole::Unresolved | MergeRole::Behind(_)) => {
                election.leads() && self.is_other_side(peer, election)
            }
            Some(MergeRole::Ahead | MergeRole::Independent) | None => false,
        }
    }

    /// Returns true if `peer` is on another side of a partition: the two nodes have not caught up
    /// with each other yet, and each may have executed requests without the other.
    pub(crate) fn is_other_side(&self, peer: Incarnation, election: &Election) -> bool {
        self.merging.get(&peer).is_some_and(|it| !it.role.was_closed() || self.has_joined_side)
            && election.is_ready(peer)
            && !self.deferring.contains(&peer)
    }

    /// The peers to which this node defers: they keep executing requests while this node waits for
    /// its merge with them.
    pub(crate) fn deferred_to(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.merging.iter().filter(|(_, it)| it.is_deferred_to).map(|(peer, _)| *peer)
    }

    /// Returns true if `peer` is still catching up with this node, and has said that it executes no
    /// requests until then.
    pub(crate) fn is_deferred_to_by(&self, peer: Incarnation) -> bool {
        self.merging.contains_key(&peer) && self.deferring.contains(&peer)
    }

    /// Returns true if this node's replica is new, so that it has never had a leader, and is still
    /// catching up with `peer`.
    pub(crate) fn awaits_first_merge(&self, peer: Incarnation) -> bool {
        !self.has_joined_side && self.was_met_while_closed(peer)
    }

    /// Returns true if this node and `peer` are still catching up with each other, and this node's
    /// replica was not open when they began to replicate the table.
    pub(crate) fn was_met_while_closed(&self, peer: Incarnation) -> bool {
        self.merging.get(&peer).is_some_and(|it| it.role.was_closed())
    }

    /// Forgets a peer that no longer replicates the table with this node. `last_written` is the
    /// sequence number of this node's last write.
    pub(crate) fn forget(&mut self, peer: Incarnation, last_written: u64) {
        self.merging.remove(&peer);
        if self.merged.remove(&peer) {
            self.written_before_partition = Some(last_written);
        }
        self.caught_up.remove(&peer);
        self.deferring.remove(&peer);
    }

    /// Registers a new `peer` as merging, so that it stays out of the election until both nodes
    /// have caught up. Does nothing for a known peer. `was_open` is true if this node's copy was
    /// open when the two nodes began to replicate the table.
    pub(crate) fn meet(&mut self, peer: Incarnation, was_open: bool) {
        if self.merged.contains(&peer) || self.merging.contains_key(&peer) {
            return;
        }
        // The links to another side come up one by one. Suppose that this node has found that B
        // lacks some of its writes, and links with C afterwards. C may have got those writes from B
        // by then. This node must still count as ahead of C, or it would stop executing requests.
        let role = match was_open {
            true if self.merging.values().any(|it| it.role == MergeRole::Ahead) => MergeRole::Ahead,
            true => MergeRole::Unresolved,
            false => MergeRole::Closed,
        };
        let stage = MergeStage::Syncing;
        let met = MergingPeer {
            stage,
            role,
            wait_ends: None,
            is_deferred_to: false,
            writes_of_third_side: None,
        };
        self.merging.insert(peer, met);
    }

    /// Registers a peer in another site of a zonal table, and counts it as caught up at once. The
    /// two nodes never share a leader, so no election has to wait for their syncs.
    pub(crate) fn meet_remote(&mut self, peer: Incarnation, outbox: &mut Outbox) {
        self.merging.remove(&peer);
        if self.merged.insert(peer) {
            // Send `CaughtUp` anyway. If the table is altered back to `ordered` before the peer
            // learns that it was zonal, the peer would otherwise wait for that message.
            outbox.push((peer, AtomicMessage::CaughtUp { wants_reply: false }));
        }
    }

    /// Records whether `peer` defers to this node, which means that the peer executes no request
    /// before the merge has ended.
    pub(crate) fn on_defer(&mut self, peer: Incarnation, defers: bool) {
        if defers {
            self.deferring.insert(peer);
        } else {
            self.deferring.remove(&peer);
        }
    }

    /// Handles `CaughtUp` from `peer`, which says that the peer and the nodes that share its leader
    /// have this node's writes. Returns true if this node has already sent the peer its own
    /// `CaughtUp`.
    pub(crate) fn on_caught_up(&mut self, peer: Incarnation) -> bool {
        self.caught_up.insert(peer);
        self.merged.contains(&peer)
            || self.merging.get(&peer).is_some_and(|it| it.stage == MergeStage::CaughtUp)
    }

    /// Advances the merge with each peer that has not caught up yet, as far as the completed syncs,
    /// the reports and the peer's messages allow. The messages to send go into `outbox`.
    pub(crate) fn advance<S: Store>(&mut self, node: &MergingNode<'_, S>, outbox: &mut Outbox) {
        self.has_writes = self.has_writes || !node.table.seen().is_empty();
        for peer in self.merging().collect::<Vec<_>>() {
            let it = self.merging.get_mut(&peer).expect("the peer is merging");
            if it.advance_stage(peer, node) {
                // Ask for a reply if this node lacks the peer's `CaughtUp`. The peer may have sent
                // it earlier, and this node forgets the message when it blocks a merge.
                let wants_reply = !self.caught_up.contains(&peer);
                outbox.push((peer, AtomicMessage::CaughtUp { wants_reply }));
            }
            if it.stage == MergeStage::CaughtUp && self.caught_up.contains(&peer) {
                self.end_merge(peer, node);
            }
        }
        let others = self.merging().filter(|it| self.is_other_side(*it, node.election)).count();
        let is_larger = (1..=node.side.len()).contains(&others);
        let has_written_apart =
            self.written_before_partition.is_some_and(|seq| seq < node.table.last_written());
        for (&peer, it) in &mut self.merging {
            // The peer may have got those writes through a third node, for example in another site.
            // The clients that have made them must not wait for that reason.
            if has_written_apart && it.role == MergeRole::Unresolved {
                it.role = MergeRole::Ahead;
            }
            it.advance_role(peer, node, is_larger);
            let may_serve = node.election.is_ready(peer) && !self.deferring.contains(&peer);
            let defers = match &it.role {
                MergeRole::OpenedLater => !self.has_joined_side,
                // Leave the requests to the peer only if this side really lacks writes. If neither
                // side lacks anything, both wait, and the merge takes no time.
                MergeRole::Behind(missed) if it.wait_ends.is_none() => {
                    may_serve && !missed.is_empty() && !node.election.is_served()
                }
                _ => false,
            };
            if core::mem::replace(&mut it.is_deferred_to, defers) != defers {
                outbox.push((peer, AtomicMessage::Defer { defers }));
            }
        }
    }

    /// Lets `peer` take part in this node's election from now on, because the two nodes have caught
    /// up with each other.
    fn end_merge<S: Store>(&mut self, peer: Incarnation, node: &MergingNode<'_, S>) {
        let ended = self.merging.remove(&peer).expect("the peer is merging");
        debug_assert!(!self.merged.contains(&peer), "no peer is both merging and merged");
        self.merged.insert(peer);
        self.has_joined_side |= ended.role == MergeRole::OpenedLater;
        if !ended.role.was_closed() && node.election.is_ready(peer) {
            for other in self.merging.values_mut() {
                other.writes_of_third_side = Some(node.table.seen());
            }
        }
    }
}

impl MergingPeer {
    /// Checks how far this node, and the nodes that share its leader, have caught up with `peer`.
    /// Returns true if they have just caught up, so that `CaughtUp` must be sent now.
    fn advance_stage<S: Store>(&mut self, peer: Incarnation, node: &MergingNode<'_, S>) -> bool {
        let MergingNode { table, replicated, .. } = node;
        if self.stage == MergeStage::Syncing
            && replicated.is_synced_with(peer)
            && table.is_current(peer)
        {
            let here = |(origin, seq): (_, u64)| (origin, seq.min(table.seen_of(origin)));
            self.stage = MergeStage::Spreading(node.reported(peer).iter().map(here).collect());
        }
        let MergeStage::Spreading(writes) = &self.stage else { return false };
        let third = self.writes_of_third_side.as_ref();
        let has_caught_up =
            node.has_spread(writes) && third.is_none_or(|it| node.reported(peer).includes(it));
        if has_caught_up {
            self.stage = MergeStage::CaughtUp;
        }
        has_caught_up
    }

    /// Updates the [`MergeRole`], which decides whether this node stops executing requests until
    /// its merge with `peer` has ended. `is_larger` is true if this node's side has more nodes than
    /// the other sides together. Such a side waits for [`LARGER_SIDE_WAIT`] at most.
    fn advance_role<S: Store>(
        &mut self,
        peer: Incarnation,
        node: &MergingNode<'_, S>,
        is_larger: bool,
    ) {
        let table = node.table;
        let is_ahead = || !node.reported(peer).includes(&table.seen());
        // The first message of a sync response is also a report of the peer's writes.
        let has_reported = node.replicated.is_synced_with(peer)
            || node.replicated.has_cancelled(peer)
            || !matches!(table.sync_stage(peer), SyncStage::Requested | SyncStage::Closed);
        if is_larger {
            self.wait_ends.get_or_insert(node.now.plus(LARGER_SIDE_WAIT));
        }
        let has_waited = self.wait_ends.is_some_and(|end| node.now >= end);
        self.role = match &self.role {
            MergeRole::Closed if !node.is_open && node.election.is_ready(peer) => {
                MergeRole::OpenedLater
            }
            MergeRole::Unresolved | MergeRole::Behind(_) if has_waited => MergeRole::Independent,
            MergeRole::Unresolved if has_reported && is_ahead() => MergeRole::Ahead,
            MergeRole::Unresolved if has_reported => {
                MergeRole::Behind(node.reported(peer).beyond(&table.seen()))
            }
            // This node was behind, and has meanwhile completed a merge with another node. That
            // merge has brought the missed writes, or writes that this peer lacks. So this node no
            // longer waits for the peer.
            MergeRole::Behind(missed)
                if self.writes_of_third_side.is_some()
                    && (table.origins().covers_all(missed) || is_ahead()) =>
            {
                MergeRole::Independent
            }
            _ => return,
        };
    }
}

/// The facts from which [`PeerMerges`] decides whether this node has caught up with a new peer.
pub(crate) struct MergingNode<'a, S> {
    pub(crate) now: Millis,
    pub(crate) table: &'a Table<S>,
    /// True if this node's copy of the table is open.
    pub(crate) is_open: bool,
    /// This node's side: the peers that have caught up with it, and elect a leader with it.
    pub(crate) side: &'a BTreeSet<Incarnation>,
    pub(crate) replicated: &'a TableReplication,
    pub(crate) election: &'a Election,
}

impl<S: Store> MergingNode<'_, S> {
    /// The writes that `node` has reported.
    fn reported(&self, node: Incarnation) -> VersionVector {
        self.table.reported(node).map(|(seen, _)| seen).unwrap_or_default()
    }

    /// Returns true if `writes` have spread through this node's side of a partition. So the leader
    /// of that side, and each of its nodes that is linked here and has an open replica, has
    /// reported them.
    ///
    /// The sides should elect a common leader only after that. A leader that lacked the writes
    /// would have to stop executing in order to fetch them. A follower needs the writes too,
    /// because it passes a reply to its client only when it has all earlier writes of the leader
    /// that replied.
    fn has_spread(&self, writes: &VersionVector) -> bool {
        let leader = self.election.following().route.as_ref().map(|route| route.path[0]);
        let open = self.side.iter().copied().filter(|peer| self.election.is_ready(*peer));
        let mut nodes = open.chain(leader).filter(|node| *node != self.table.me());
        nodes.all(|node| self.reported(node).includes(writes))
    }
}
