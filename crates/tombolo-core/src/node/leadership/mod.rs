//! Leadership: who executes the requests of each table, and how requests get there
//! (rule "Choosing a leader", rule "Requests to the leader").
//!
//! Atomic operations, and all writes of an `ordered` table, need one node that executes them in
//! order. Unlike Raft, this needs no majority: each side of a partition has its own leader, and the
//! sides merge later. But nodes that are connected at all, even indirectly, agree on one leader.
//!
//! For example, nodes A, B and C are linked, and A has the lowest id. B and C grant A their
//! *leases*, which are their permission to lead. A syncs with both, and starts to execute. If A
//! crashes, B takes over once it has C's lease, and has synced with C. So B has every write of A
//! that reached either of them.
//!
//! Each table has a [`TableLeadership`], which connects three state machines with the links and the
//! table:
//!
//! - [`PeerMerges`] keeps a new peer out of the election until it has nearly caught up.
//! - [`Election`] chooses the leader, and passes leases up the tree of routes.
//! - [`Requests`] sends this node's requests, and repeats them safely.
//!
//! A new peer is called *merging* until it and this node have caught up with each other. Meanwhile
//! each *side* of a partition may keep its own leader. A node *defers* if it executes no requests
//! until such a merge has ended, while the other side goes on.
//!
//! # Skipping unresponsive peers
//!
//! [`skippable_peers`] decides which unresponsive peers an election may skip.
//!
//! An election waits for every peer. Suppose that the follower C is suspended, and the leader A is
//! killed. B cannot get the lease of C, so it would take no write until its link to C times out.
//!
//! But B cannot tell a suspended node from one that runs behind a new network partition. So B skips
//! C only if no other leader can be executing requests there:
//!
//! - **C has not announced that it leads.** A leader is replaced only when its links have ended.
//! - **C hides no other node.** Each node that C is linked with takes part in B's election, or has
//!   ended. So C is not the only connection to a running leader.
//! - **B and its responsive peers are a majority.** C may find B unresponsive too, but two disjoint
//!   groups cannot both be a majority. Exactly half is a majority if it has the lowest id.
//! - **B has all writes that C has reported.** Otherwise C may have the only copy of a lock.
//!
//! Skipping is not remembered. Once C replies again, the leader waits for the lease of C and syncs
//! with C, as with any peer. The guarantee that a request is executed at most once does not depend
//! on these conditions: see [`requests`].

pub(crate) mod election;
pub(crate) mod requests;

use super::anti_entropy::{Replication, TableReplication};
use super::catalog::TableHost;
use super::context::Context;
use super::event::{Effect, Effects};
use crate::causality::Dot;
use crate::id::{Incarnation, NodeId, TableId};
use crate::liveness::Liveness;
use crate::message::{AtomicMessage, LeaderPriority, Message};
use crate::request::{LeaderRole, NewRequest, Relay, Reply, RequestId};
use crate::sync::SyncGoal;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use election::{Election, ElectionInput, MergingNode, Outbox, PeerMerges};
use requests::{RequestContext, Requests};

/// The leaders of all tables, and this node's requests to them.
#[derive(Default, Debug)]
pub(super) struct Leaders {
    tables: BTreeMap<TableId, TableLeadership>,
    last_request: u64,
    /// The highest number of route changes in any removed table. A table that never opened can be
    /// created again with the same id, and the other nodes then still know that number.
    last_removed_serial: u64,
    /// True if this node comes before ordinary nodes in elections, whatever its name.
    is_preferred: bool,
    /// True while this node executes nothing, because it is catching up after a long pause.
    is_stalled: bool,
}

/// The leadership of one table, and this node's requests to its leader.
#[derive(Debug)]
struct TableLeadership {
    table: TableId,
    election: Election,
    merges: PeerMerges,
    /// This node's role, such as leader or relay, as it was last passed to the table.
    role: LeaderRole,
    /// True if some peer is still catching up, and may follow another leader. This is the value
    /// that was last passed to the table, which is locked only if the value changes.
    has_merging_peers: bool,
    requests: Requests,
    /// True while a request that this node executes on the table hangs. The node then leads only if
    /// no other node can.
    is_overdue: bool,
}

/// Gives the requests of one table access to that table and to the failure detector.
struct TableSummary<'a, T> {
    host: &'a T,
    table: TableId,
    liveness: &'a Liveness,
}

impl<T: TableHost> RequestContext for TableSummary<'_, T> {
    fn has(&self, dot: Dot) -> bool {
        self.host.with(self.table, |table| table.seen_of(dot.origin) >= dot.seq)
    }

    fn has_ended(&self, process: Incarnation) -> bool {
        self.liveness.has_ended(process)
    }
}

impl Leaders {
    fn of(&mut self, table: TableId) -> &mut TableLeadership {
        self.tables.get_mut(&table).expect("the table exists")
    }

    pub(super) fn add(&mut self, table: TableId) {
        let election = Election::after_serial(self.last_removed_serial);
        let state = TableLeadership {
            table,
            election,
            merges: PeerMerges::default(),
            role: LeaderRole::default(),
            has_merging_peers: false,
            requests: Requests::new(table),
            is_overdue: false,
        };
        self.tables.insert(table, state);
    }

    /// Forgets a table, and ends its requests.
    pub(super) fn remove(&mut self, table: TableId, effects: &mut Effects) {
        let TableLeadership { election, requests, .. } =
            self.tables.remove(&table).expect("the table exists");
        self.last_removed_serial = self.last_removed_serial.max(election.following().serial);
        requests.end(effects);
    }

    pub(super) fn prefer(&mut self) {
        self.is_preferred = true;
    }

    /// Sets whether this node is catching up after a long pause of its process, so that another
    /// node should lead. Returns true if that has changed.
    pub(super) fn set_stalled(&mut self, is_stalled: bool) -> bool {
        core::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled
    }

    /// Sets whether a request that this node executes on the table hangs, so that another node
    /// should lead.
    pub(super) fn set_overdue(&mut self, table: TableId, is_overdue: bool) {
        self.tables.entry(table).and_modify(|state| state.is_overdue = is_overdue);
    }

    /// Returns a predicate that is true for the linked peers whose copy of the table is open.
    pub(super) fn open_copies(&self, table: TableId) -> impl Fn(Incarnation) -> bool + '_ {
        let election = &self.tables[&table].election;
        |peer| election.is_ready(peer)
    }

    /// Adds a request to the leader of `table`, and returns its id.
    pub(super) fn request(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &Replication,
        now: Millis,
        table: TableId,
        new_request: NewRequest,
    ) -> RequestId {
        let id = self.new_id(cx);
        let Some(state) = self.tables.get_mut(&table) else {
            cx.effects.push(Effect::Replied { id, reply: Reply::Retry, executor: None });
            return id;
        };
        if state.requests.is_empty() {
            cx.wake(table);
        }
        state.requests.add(now, id, new_request, &mut cx.effects);
        self.want(cx, replication, now, table);
        id
    }

    pub(super) fn send_unqueued(
        &mut self,
        cx: &mut Context<impl TableHost>,
        table: TableId,
        call: Arc<[u8]>,
    ) {
        let id = self.new_id(cx);
        if let Some(state) = self.tables.get(&table) {
            state.requests.send_unqueued(id, call, &mut cx.effects);
        }
    }

    fn new_id(&mut self, cx: &Context<impl TableHost>) -> RequestId {
        self.last_request += 1;
        RequestId { origin: cx.me(), number: self.last_request }
    }

    /// Starts the election of a leader for `table`, unless it is running already.
    pub(super) fn want(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &Replication,
        now: Millis,
        table: TableId,
    ) {
        let election = &mut self.of(table).election;
        if !election.is_wanted() {
            election.want();
            cx.wake(table);
            self.drive(cx, replication, now, &[table]);
        }
    }

    /// Drops a request, if its table still exists.
    pub(super) fn cancel_request(&mut self, table: TableId, id: RequestId) {
        if let Some(state) = self.tables.get_mut(&table) {
            state.requests.cancel_request(id);
        }
    }

    pub(super) fn rewrite_request(
        &mut self,
        table: TableId,
        id: RequestId,
        rewrite: impl FnOnce(&[u8]) -> Arc<[u8]>,
    ) {
        if let Some(state) = self.tables.get_mut(&table) {
            state.requests.rewrite(id, rewrite);
        }
    }

    /// Handles a message about elections or requests from the peer `from`.
    pub(super) fn on_message(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        from: Incarnation,
        table: TableId,
        body: AtomicMessage,
    ) {
        self.of(table).on_message(cx, now, from, body);
    }

    /// Handles the reply that this node has produced as the leader, for one of its own requests or
    /// for a request that other nodes have relayed.
    pub(super) fn on_reply(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        table: TableId,
        attempt: (RequestId, u32),
        reply: Reply,
    ) {
        self.of(table).on_reply(cx, now, attempt, reply);
    }

    /// Records that a sync of `table` with `peer` is complete.
    pub(super) fn on_synced(&mut self, peer: Incarnation, table: TableId) {
        self.of(table).election.on_synced(peer);
    }

    /// Schedules a retry of the requests that were sent through `peer`, because the link to that
    /// peer is gone or has dropped messages.
    pub(super) fn resend_requests(&mut self, now: Millis, peer: Incarnation, table: TableId) {
        self.of(table).requests.interrupt(now, peer);
    }

    /// Removes `peer` from the election of `table`: forgets which leader it follows, its leader
    /// lease, and whether it has caught up.
    pub(super) fn forget(
        &mut self,
        cx: &Context<impl TableHost>,
        peer: Incarnation,
        table: TableId,
    ) {
        self.of(table).election.unlinked(peer);
        let last_written = cx.catalog.with(table, |it| it.last_written());
        self.of(table).merges.forget(peer, last_written);
    }

    /// The peers with which this node has yet to agree on the leader of `table`.
    pub(super) fn merging_peers(&self, table: TableId) -> impl Iterator<Item = Incarnation> + '_ {
        self.tables[&table].merges.merging()
    }

    /// Returns true if, in some table, `peer` has not caught up with this node after a partition,
    /// and a second leader may be executing requests. That leader may be on the peer's side, or on
    /// a third side with which the peer may be about to merge.
    pub(super) fn is_on_other_side(&self, cx: &Context<impl TableHost>, peer: Incarnation) -> bool {
        // A peer *defers* if it executes no requests until its merge with this node has ended. A
        // peer that defers in one table accepts no clients, whatever it does in the other tables.
        let defers = self.tables.values().any(|state| state.merges.is_deferred_to_by(peer));
        self.tables.values().any(|state| {
            // Suppose that this node, A, is merging with B after a partition. If B defers, B is no
            // second leader, so `serves` leaves B out, and A may count B towards its majority.
            //
            // But suppose that A is also merging with C, which does execute requests. B may be
            // about to follow C's leader, so A must not count B. That is why the check looks at all
            // other sides, and not only at `peer`.
            let serves = |it| !(defers && it == peer);
            state.merges.merging().any(|it| it == peer) && state.other_sides(cx).any(serves)
        })
    }

    /// Returns true if `peer` is in another site, while this node's site has two leaders of a zonal
    /// table.
    pub(super) fn is_between_sides(&self, cx: &Context<impl TableHost>, peer: Incarnation) -> bool {
        let has_two_sides = |state: &&TableLeadership| state.other_sides(cx).next().is_some();
        self.tables.values().filter(has_two_sides).any(|state| cx.is_remote(state.table, peer))
    }

    /// Returns true if this node executes no requests of some table until it has caught up after a
    /// partition, while the other side does execute them. With `in_site`, only the peers in this
    /// node's site count as that other side.
    pub(super) fn defers(&self, cx: &Context<impl TableHost>, in_site: bool) -> bool {
        self.tables.values().any(|TableLeadership { table, merges, .. }| {
            // A table that is created while the cluster runs opens a little later on some nodes,
            // which then wait to catch up with the others. That is no partition, so ignore it.
            // Otherwise those nodes would briefly report that they have no majority, and load
            // balancers would send their clients elsewhere.
            let is_new = || {
                cx.catalog[*table].is_late
                    && merges.merging().any(|peer| merges.awaits_first_merge(peer))
            };
            merges.deferred_to().any(|peer| !(in_site && cx.links.is_remote(peer))) && !is_new()
        })
    }

    /// Returns true if this node's replica of `table` is new, so that it has never had a leader,
    /// and is still catching up with `peer`.
    pub(super) fn awaits_first_merge(&self, table: TableId, peer: Incarnation) -> bool {
        self.tables[&table].merges.awaits_first_merge(peer)
    }

    /// Advances the merges, elections and requests of the `concerned` tables, which are those that
    /// the current event has touched.
    pub(super) fn drive(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &Replication,
        now: Millis,
        concerned: &[TableId],
    ) {
        let priority = match self.is_preferred {
            _ if cx.nodes.me().node.left || self.is_stalled => LeaderPriority::Leaving,
            true => LeaderPriority::Preferred,
            false => LeaderPriority::Ordinary,
        };
        for table in concerned.iter().copied() {
            self.of(table).drive(cx, now, priority, &replication[table]);
        }
    }

    /// Sends `Released` to each peer that has announced that it leaves, once no request of this
    /// node depends on that peer. The peer waits for this message before it stops.
    pub(super) fn release(&self, cx: &mut Context<impl TableHost>) {
        let is_free = |peer| !self.tables.values().any(|state| state.requests.needs(peer));
        for peer in cx.links.take_leaving(is_free) {
            cx.effects.send(peer, Message::Released);
        }
    }

    /// Returns true if this node executes the requests of any table.
    pub(super) fn serves_any(&self) -> bool {
        self.tables.values().any(|state| state.election.serves())
    }

    /// Returns true if the election of `table` may be waiting for a peer, or if a new peer is still
    /// catching up and will join the election afterwards.
    pub(super) fn is_electing(&self, cx: &Context<impl TableHost>, table: TableId) -> bool {
        let Some(state @ TableLeadership { election, .. }) = self.tables.get(&table) else {
            return false;
        };
        state.merges.merging().next().is_some()
            || election.is_wanted() && !election.following().lease && !state.side(cx).is_empty()
    }

    /// Returns true if leadership has no work for the table until another event arrives.
    pub(super) fn is_at_rest(
        &self,
        cx: &Context<impl TableHost>,
        replication: &Replication,
        table: TableId,
    ) -> bool {
        let TableLeadership { election, requests, .. } = &self.tables[&table];
        // Keep ticking while a peer is unresponsive, or counts as flapping because its links kept
        // breaking. Routes change when the flapping ends, or when the peer can be skipped.
        let trusts_all = || {
            let flapping = cx.liveness.flapping();
            let is_trusted = |peer| !flapping.contains(&peer) && !cx.liveness.is_unresponsive(peer);
            replication[table].peers().all(is_trusted)
        };
        requests.is_empty()
            && election.former().is_none()
            && !self.is_electing(cx, table)
            && (!election.is_wanted() || trusts_all())
    }
}

impl TableLeadership {
    /// The peers that were on another side of a network partition, and have not caught up yet.
    ///
    /// A table that is created while the cluster runs opens on one node after the other. That is no
    /// partition, so the peers that this node met before its replica of such a table opened are
    /// left out. Otherwise the node would briefly report that it has no majority, and load
    /// balancers would send its clients elsewhere.
    fn other_sides(&self, cx: &Context<impl TableHost>) -> impl Iterator<Item = Incarnation> {
        let TableLeadership { table, election, merges, .. } = self;
        let is_new = move |peer| merges.was_met_while_closed(peer) && cx.catalog[*table].is_late;
        merges.merging().filter(move |it| merges.is_other_side(*it, election) && !is_new(*it))
    }

    fn send(&self, to: Incarnation, body: AtomicMessage, effects: &mut Effects) {
        effects.send(to, Message::Atomic { table: self.table, body });
    }

    fn on_message(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        from: Incarnation,
        body: AtomicMessage,
    ) {
        match body {
            AtomicMessage::Ready => self.election.on_ready(from),
            AtomicMessage::Defer { defers } => self.merges.on_defer(from, defers),
            AtomicMessage::CaughtUp { wants_reply } => {
                if self.merges.on_caught_up(from) && wants_reply {
                    let reply = AtomicMessage::CaughtUp { wants_reply: false };
                    self.send(from, reply, &mut cx.effects);
                }
            }
            AtomicMessage::Following(following) => self.election.on_following(from, following),
            AtomicMessage::Probe { serial } => {
                let serves = self.election.serves();
                self.send(from, AtomicMessage::ProbeReply { serial, serves }, &mut cx.effects);
            }
            AtomicMessage::ProbeReply { serial, serves } => {
                self.requests.on_probe_reply(now, serial, serves)
            }
            // If this node does not lead, the table's reply tells the requester to retry.
            AtomicMessage::Request(request) => {
                cx.effects.push(Effect::Serve { table: self.table, to: from, request });
            }
            AtomicMessage::Reply { id, attempt, reply } => {
                self.on_reply(cx, now, (id, attempt), reply)
            }
            AtomicMessage::Relayed { path, serial, body } => {
                // The sender must precede this node on the path. This check also drops a message
                // whose path has a cycle.
                let position = path.iter().position(|node| *node == cx.me());
                let Some(position) = position.filter(|at| path[..*at].last() == Some(&from)) else {
                    return;
                };
                match path.get(position + 1).copied() {
                    Some(next) => {
                        let relayed = AtomicMessage::Relayed { path, serial, body };
                        self.send(next, relayed, &mut cx.effects);
                    }
                    None => self.on_relayed(cx, now, &path, serial, *body),
                }
            }
        }
    }

    /// Handles a forwarded message that has reached the end of its path.
    fn on_relayed(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        path: &[Incarnation],
        serial: u64,
        body: AtomicMessage,
    ) {
        match body {
            AtomicMessage::ProbeReply { .. } | AtomicMessage::Reply { .. } => {
                self.on_message(cx, now, path[0], body);
            }
            _ if !self.election.admit(path, serial) => {}
            AtomicMessage::Probe { serial } => {
                let serves = self.election.serves();
                self.send_back(
                    path[0],
                    AtomicMessage::ProbeReply { serial, serves },
                    &mut cx.effects,
                );
            }
            // The driver returns the reply as `Event::Replied`, as it does for a request of this
            // node.
            AtomicMessage::Request(request) => {
                cx.effects.push(Effect::Serve { table: self.table, to: cx.me(), request });
            }
            _ => {}
        }
    }

    /// Sends a message back along the path on which the requester's messages arrive.
    fn send_back(&self, requester: Incarnation, body: AtomicMessage, effects: &mut Effects) {
        if let Some(path @ [_, next, ..]) = self.election.return_path(requester) {
            let body = AtomicMessage::Relayed { path: path.to_vec(), serial: 0, body: body.into() };
            self.send(*next, body, effects);
        }
    }

    /// Handles the reply to a request of this node, or to a request that was relayed to it.
    fn on_reply(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        (id, attempt): (RequestId, u32),
        reply: Reply,
    ) {
        if id.origin != cx.me() {
            let reply = AtomicMessage::Reply { id, attempt, reply };
            return self.send_back(id.origin, reply, &mut cx.effects);
        }
        let facts =
            TableSummary { host: cx.catalog.host(), table: self.table, liveness: &cx.liveness };
        self.requests.on_reply(now, (id, attempt), reply, &facts, &mut cx.effects);
    }

    fn drive(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        priority: LeaderPriority,
        replicated: &TableReplication,
    ) {
        let entry = &cx.catalog[self.table];
        if entry.writable {
            for to in self.election.take_uninformed_ready(&replicated.peers().collect()) {
                self.send(to, AtomicMessage::Ready, &mut cx.effects);
            }
        }
        if entry.config.is_leased() {
            self.election.want();
        }
        // Keep track of which peers have caught up even if no leader is needed yet, because an
        // `eventual` table may need a leader at any time.
        self.advance_merges(cx, now, replicated);
        if !self.election.is_wanted() {
            return;
        }
        let entry = &cx.catalog[self.table];
        let is_remote = |peer| cx.is_remote(self.table, peer);
        if entry.writable {
            self.election.leave_remote_leader(|it| is_remote(it) && replicated.has_peer(it));
        }
        let peers = &self.side(cx);
        let flapping = &cx.liveness.flapping();
        let priority = if self.is_overdue { LeaderPriority::Leaving } else { priority };
        let priority = entry.writable.then_some(priority);
        let skipped = &skippable_peers(cx, self.table, &self.election, peers);
        // Just after the table has become zonal, a peer may still offer a route to another site.
        let remote = replicated.peers().filter(|peer| is_remote(*peer));
        let excluded = &remote.chain(skipped.iter().copied()).collect();
        let input = ElectionInput { me: &cx.settings.id, priority, peers, flapping, excluded };
        if self.election.choose(&input) {
            self.requests.reroute(now, self.election.following());
        }
        self.sync_after_leases(cx, now, peers);
        self.apply_lease(cx, now, peers, flapping, skipped);
        let following = self.election.following();
        if following.route.as_ref().is_some_and(|route| route.parent().is_none()) {
            self.requests.on_probe_reply(now, following.serial, following.lease);
        }
        let facts =
            TableSummary { host: cx.catalog.host(), table: self.table, liveness: &cx.liveness };
        self.requests.drive(now, &facts, &mut cx.effects);
    }

    /// The peers that take part in this node's election: those that have caught up with this node
    /// (see [`PeerMerges`]), except for the peers in other sites if the table is zonal.
    fn side(&self, cx: &Context<impl TableHost>) -> BTreeSet<Incarnation> {
        self.merges
            .merged()
            .iter()
            .copied()
            .filter(|peer| !cx.is_remote(self.table, *peer))
            .collect()
    }

    /// Registers new peers, and advances the merge with each peer that has not caught up yet. Only
    /// after that merge does a peer take part in the election (see [`PeerMerges`]).
    fn advance_merges(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        replicated: &TableReplication,
    ) {
        let mut outbox = Outbox::new();
        for peer in replicated.peers() {
            if cx.is_remote(self.table, peer) {
                self.merges.meet_remote(peer, &mut outbox);
            } else {
                self.merges.meet(peer, replicated.was_open_at_meeting(peer));
            }
        }
        // The table's lock may be busy, so take it only while there is a merging peer.
        if self.merges.merging().next().is_some() {
            let is_open = cx.catalog[self.table].writable;
            // Normally all nodes that share this node's leader must have a new peer's writes before
            // that peer joins the election. Do not wait for an unresponsive follower, if that
            // election will skip the follower anyway.
            let mut side = self.side(cx);
            let electors = side.iter().copied().chain(self.merges.merging()).collect();
            let skipped = skippable_peers(cx, self.table, &self.election, &electors);
            side.retain(|peer| !skipped.contains(peer));
            let TableLeadership { table, merges, election, .. } = self;
            cx.catalog.with(*table, |table| {
                let node = MergingNode { now, table, is_open, side: &side, replicated, election };
                merges.advance(&node, &mut outbox);
            });
        }
        let has_merging_peers = self.merges.merging().next().is_some();
        if core::mem::replace(&mut self.has_merging_peers, has_merging_peers) != has_merging_peers {
            cx.catalog.with(self.table, |table| table.set_has_merging_peers(has_merging_peers));
        }
        for (to, message) in outbox {
            self.send(to, message, &mut cx.effects);
        }
    }

    /// Requests a sync from each peer that has just granted its leader lease. The lease counts only
    /// after that sync, so that a new leader has all writes of its followers.
    fn sync_after_leases(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        peers: &BTreeSet<Incarnation>,
    ) {
        for peer in peers.iter().copied() {
            if !self.election.needs_sync(peer) {
                continue;
            }
            // A running sync may have begun before the lease was granted, and may miss the peer's
            // last writes. So it does not count, and has to end before a new sync can begin. After
            // a partition it may be large, so abandon it if another peer has already sent the same
            // writes.
            let is_idle = cx.catalog.with(self.table, |table| {
                table.abandon_if_redundant(peer);
                table.sync_activity(peer).is_none()
            });
            if is_idle {
                self.election.on_sync_begun(peer);
                cx.start_sync(now, peer, self.table, SyncGoal::Merge);
            }
        }
        if let Some(former) = self.election.former()
            && cx.catalog.with(self.table, |table| table.sync_activity(former).is_none())
        {
            self.election.on_former_sync_begun();
            cx.start_sync(now, former, self.table, SyncGoal::Merge);
        }
    }

    /// Grants or withdraws this node's leader lease. First tells the table its resulting role, such
    /// as whether it may execute requests. Only then announces the choice of a leader and the lease
    /// to the peers.
    fn apply_lease(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        peers: &BTreeSet<Incarnation>,
        flapping: &BTreeSet<Incarnation>,
        skipped: &BTreeSet<Incarnation>,
    ) {
        let electors = peers - skipped;
        let election = &mut self.election;
        election.keep_requesters(|requester| cx.nodes.find(requester).is_some());
        let sync_activity = |peer| {
            let last = cx.catalog.with(self.table, |table| table.sync_activity(peer))?;
            Some(last.max(cx.links.last_arriving(peer)))
        };
        let merging = self.merges.merging();
        let awaited: Vec<_> = merging.filter(|it| self.merges.is_awaited(*it, election)).collect();
        election.update_lease(now, &electors, flapping, &awaited, sync_activity);
        let route = election.following().route.as_ref();
        let relay = route.and_then(|it| Some(Relay { leader: it.path[0], parent: it.parent()? }));
        let children = peers.iter().copied().filter(|peer| election.is_child(*peer)).collect();
        let remote = self.merges.merged().difference(peers).copied();
        let remote_leaders = remote.filter(|peer| election.is_leader(*peer)).collect();
        let role = LeaderRole { serves: election.serves(), relay, children, remote_leaders };
        // The table's lock may be busy, so take it only if the role has changed.
        if self.role != role {
            self.role.clone_from(&role);
            cx.catalog.with(self.table, |table| table.set_role(role));
        }
        for to in self.election.take_uninformed(self.merges.merged()) {
            let following = AtomicMessage::Following(self.election.following().clone());
            self.send(to, following, &mut cx.effects);
        }
    }
}

/// Returns the unresponsive peers that an election among this node and `electors` need not wait
/// for. A peer is skipped only if no other leader can be executing requests behind it, and this
/// node has all writes that it has reported. See "Skipping unresponsive peers" above.
fn skippable_peers(
    cx: &Context<impl TableHost>,
    table: TableId,
    election: &Election,
    electors: &BTreeSet<Incarnation>,
) -> BTreeSet<Incarnation> {
    let mut peers: BTreeSet<Incarnation> =
        electors.iter().copied().filter(|peer| cx.liveness.is_unresponsive(*peer)).collect();
    if peers.is_empty() || !is_responsive_majority(cx, table, electors) {
        return BTreeSet::new();
    }
    peers.retain(|peer| {
        !election.is_leader(*peer)
            && hides_no_node(cx, table, election, electors, *peer)
            && has_reported_writes(cx, table, *peer)
    });
    peers
}

/// Returns true if `node` cannot share a leader with this node, because the table is zonal.
fn is_in_other_site(cx: &Context<impl TableHost>, table: TableId, node: Incarnation) -> bool {
    cx.catalog[table].config.is_zonal() && cx.liveness.is_in_other_site(node)
}

/// Returns true if this node and the responsive `electors` are a majority of the nodes that may
/// still be running. A node that has left is not counted at all.
fn is_responsive_majority(
    cx: &Context<impl TableHost>,
    table: TableId,
    electors: &BTreeSet<Incarnation>,
) -> bool {
    let nodes = cx.nodes.others().chain([cx.nodes.me()]).map(|entry| &entry.node);
    let counted = nodes.filter(|node| {
        let process = node.id.incarnation();
        !node.left && !cx.liveness.has_closed_port(process) && !is_in_other_site(cx, table, process)
    });
    let (responsive, absent): (Vec<&NodeId>, Vec<&NodeId>) =
        counted.map(|node| &node.id).partition(|id| {
            let node = id.incarnation();
            node == cx.me() || electors.contains(&node) && !cx.liveness.is_unresponsive(node)
        });
    let has_lowest = responsive.iter().min() < absent.iter().min();
    !responsive.is_empty() && (responsive.len(), has_lowest) > (absent.len(), false)
}

/// Returns true if `peer` cannot be this node's only connection to another running node, which
/// might be a leader. So every node that `peer` is linked with, or reaches its leader through, must
/// take part in this election or have ended.
fn hides_no_node(
    cx: &Context<impl TableHost>,
    table: TableId,
    election: &Election,
    electors: &BTreeSet<Incarnation>,
    peer: Incarnation,
) -> bool {
    let Some(entry) = cx.nodes.find(peer) else { return false };
    let linked = entry.node.linked_to.iter().filter(|it| !is_in_other_site(cx, table, **it));
    let route = election.route_of(peer).into_iter().flat_map(|route| &route.path);
    linked.chain(route).all(|node| {
        *node == cx.me()
            || electors.contains(node)
            || cx.liveness.has_ended_unnoticed_by(*node, peer)
    })
}

/// Returns true if this node has all writes that `peer` has reported.
fn has_reported_writes(cx: &Context<impl TableHost>, table: TableId, peer: Incarnation) -> bool {
    cx.catalog.with(table, |it| it.reported(peer).is_none_or(|(seen, _)| it.seen().includes(&seen)))
}
