//! The node's side of rule 12: connects each table's [`Leadership`] and [`Requests`] with the
//! links, the members and the table itself.

use super::context::Context;
use super::event::{Effect, Effects};
use super::host::Tables;
use super::leadership::{Leadership, Surroundings};
use super::merging::{MergingNode, Outbox, PeerMerges};
use super::replication::{Replicated, Replication};
use super::requests::{Requests, Witness};
use super::unresponsive::skippable_peers;
use crate::atomic::{Asking, Reply, RequestId};
use crate::clock::Dot;
use crate::id::{Incarnation, TableId};
use crate::lease::{Duty, Relay};
use crate::liveness::Liveness;
use crate::message::{AtomicMessage, Message};
use crate::route::Standing;
use crate::sync::Aim;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The leaders of all tables, and this node's requests to them.
#[derive(Default, Debug)]
pub(super) struct Leaders {
    tables: BTreeMap<TableId, Led>,
    last_request: u64,
    /// True if this node leads before those that are not preferred.
    is_preferred: bool,
    /// True while this node executes nothing, because it has been suspended for long.
    is_stalled: bool,
}

/// The leadership of one table, and this node's requests to its leader.
#[derive(Debug)]
struct Led {
    table: TableId,
    leadership: Leadership,
    merges: PeerMerges,
    /// The duty that the table was given last.
    duty: Duty,
    /// True if the table was last told that it has merging peers.
    has_merging_peers: bool,
    requests: Requests,
    /// True while work of this node on the table is overdue.
    is_overdue: bool,
}

/// The members and one table, as its requests see them.
struct Facts<'a, T> {
    host: &'a T,
    table: TableId,
    liveness: &'a Liveness,
}

impl<T: Tables> Witness for Facts<'_, T> {
    fn has(&self, dot: Dot) -> bool {
        self.host.with(self.table, |table| table.seen_of(dot.origin) >= dot.seq)
    }

    fn has_ended(&self, process: Incarnation) -> bool {
        self.liveness.has_ended(process)
    }
}

impl Leaders {
    fn of(&mut self, table: TableId) -> &mut Led {
        self.tables.get_mut(&table).expect("the table is declared")
    }

    pub(super) fn add(&mut self, table: TableId) {
        let leadership = Leadership::default();
        let led = Led {
            table,
            leadership,
            merges: PeerMerges::default(),
            duty: Duty::default(),
            has_merging_peers: false,
            requests: Requests::new(table),
            is_overdue: false,
        };
        self.tables.insert(table, led);
    }

    /// Forgets a table, and ends its requests.
    pub(super) fn remove(&mut self, table: TableId, effects: &mut Effects) {
        self.tables.remove(&table).expect("the table is declared").requests.end(effects);
    }

    pub(super) fn prefer(&mut self) {
        self.is_preferred = true;
    }

    /// Sets whether this node is stalled. Returns true if that has changed.
    pub(super) fn set_stalled(&mut self, is_stalled: bool) -> bool {
        core::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled
    }

    /// Notes that this node's work on a table is overdue, or is so no longer.
    pub(super) fn set_overdue(&mut self, table: TableId, is_overdue: bool) {
        self.tables.entry(table).and_modify(|led| led.is_overdue = is_overdue);
    }

    /// Returns the test for a linked peer that has said that its copy of the table is open.
    pub(super) fn open_copies(&self, table: TableId) -> impl Fn(Incarnation) -> bool + '_ {
        let leadership = &self.tables[&table].leadership;
        |peer| leadership.is_ready(peer)
    }

    /// Adds a request to the leader of `table`, and returns its id.
    pub(super) fn request(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &Replication,
        now: Millis,
        table: TableId,
        asking: Asking,
    ) -> RequestId {
        let id = self.new_id(cx);
        let Some(led) = self.tables.get_mut(&table) else {
            cx.effects.push(Effect::Answered { id, reply: Reply::Again, asked: None });
            return id;
        };
        if led.requests.is_empty() {
            cx.wake(table);
        }
        led.requests.add(now, id, asking, &mut cx.effects);
        self.want(cx, replication, now, table);
        id
    }

    pub(super) fn send_aside(
        &mut self,
        cx: &mut Context<impl Tables>,
        table: TableId,
        call: Arc<[u8]>,
    ) {
        let id = self.new_id(cx);
        if let Some(led) = self.tables.get(&table) {
            led.requests.send_aside(id, call, &mut cx.effects);
        }
    }

    fn new_id(&mut self, cx: &Context<impl Tables>) -> RequestId {
        self.last_request += 1;
        RequestId { origin: cx.me(), number: self.last_request }
    }

    /// Makes the nodes choose a leader of `table`, unless they do so already.
    pub(super) fn want(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &Replication,
        now: Millis,
        table: TableId,
    ) {
        let leadership = &mut self.of(table).leadership;
        if !leadership.is_wanted() {
            leadership.want();
            cx.wake(table);
            self.drive(cx, replication, now, &[table]);
        }
    }

    /// Drops a request, if its table still exists.
    pub(super) fn give_up(&mut self, table: TableId, id: RequestId) {
        if let Some(led) = self.tables.get_mut(&table) {
            led.requests.give_up(id);
        }
    }

    pub(super) fn rewrite_request(
        &mut self,
        table: TableId,
        id: RequestId,
        rewrite: impl FnOnce(&[u8]) -> Arc<[u8]>,
    ) {
        if let Some(led) = self.tables.get_mut(&table) {
            led.requests.rewrite(id, rewrite);
        }
    }

    /// Handles a message of rule 12 from the peer `from`.
    pub(super) fn on_message(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        from: Incarnation,
        table: TableId,
        body: AtomicMessage,
    ) {
        self.of(table).on_message(cx, now, from, body);
    }

    /// Handles this node's own reply to a request.
    pub(super) fn on_reply(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        table: TableId,
        attempt: (RequestId, u32),
        reply: Reply,
    ) {
        self.of(table).on_reply(cx, now, attempt, reply);
    }

    /// Notes that a sync of `table` with `peer` is complete.
    pub(super) fn on_synced(&mut self, peer: Incarnation, table: TableId) {
        self.of(table).leadership.on_synced(peer);
    }

    /// Makes the requests due again that were given to `peer`, because its link is gone or has
    /// dropped messages.
    pub(super) fn ask_again(&mut self, now: Millis, peer: Incarnation, table: TableId) {
        self.of(table).requests.interrupt(now, peer);
    }

    /// Forgets the route and the lease of `peer`.
    pub(super) fn forget(&mut self, peer: Incarnation, table: TableId) {
        self.of(table).leadership.unlinked(peer);
        self.of(table).merges.forget(peer);
    }

    /// The peers with which this node has yet to agree on the leader of `table`.
    pub(super) fn merging_peers(&self, table: TableId) -> impl Iterator<Item = Incarnation> + '_ {
        self.tables[&table].merges.merging()
    }

    /// Returns true if `peer` may serve a table without this node, or may be about to join a side
    /// that does.
    pub(super) fn is_on_other_side(&self, cx: &Context<impl Tables>, peer: Incarnation) -> bool {
        // A peer that waits in one table takes no clients, whatever it does in the other tables.
        let defers = self.tables.values().any(|led| led.merges.is_deferred_to_by(peer));
        self.tables.values().any(|led| {
            // Such a peer counts for the side that it waits for, but not for two sides.
            let serves = |it| !(defers && it == peer);
            led.merges.merging().any(|it| it == peer) && led.other_sides(cx).any(serves)
        })
    }

    /// Returns true if `peer` is in another site, while this node's site has two leaders of a zonal
    /// table.
    pub(super) fn is_between_sides(&self, cx: &Context<impl Tables>, peer: Incarnation) -> bool {
        let has_two_sides = |led: &&Led| led.other_sides(cx).next().is_some();
        self.tables.values().filter(has_two_sides).any(|led| cx.is_far(led.table, peer))
    }

    /// Returns true if this node waits for a merge, while another side serves the table. With
    /// `in_site`, only the peers in this node's site count.
    pub(super) fn defers(&self, cx: &Context<impl Tables>, in_site: bool) -> bool {
        self.tables.values().any(|Led { table, merges, .. }| {
            // A table that is created while the node runs opens a little later on some nodes. They
            // must not lose their majority for that moment.
            let is_new = cx.catalog[*table].is_late
                && merges.merging().any(|peer| merges.awaits_first_merge(peer));
            merges.deferred_to().any(|peer| !(in_site && cx.links.is_far(peer))) && !is_new
        })
    }

    /// Returns true if this node has never had a leader of `table`, and waits to merge with `peer`.
    pub(super) fn awaits_first_merge(&self, table: TableId, peer: Incarnation) -> bool {
        self.tables[&table].merges.awaits_first_merge(peer)
    }

    /// Takes the steps that follow from time and from a change of links, routes or tables.
    pub(super) fn drive(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &Replication,
        now: Millis,
        concerned: &[TableId],
    ) {
        let standing = match self.is_preferred {
            _ if cx.members.me().member.left || self.is_stalled => Standing::Leaving,
            true => Standing::Preferred,
            false => Standing::Ordinary,
        };
        for table in concerned.iter().copied() {
            self.of(table).drive(cx, now, standing, &replication[table]);
        }
    }

    /// Tells each peer that has said goodbye when no request depends on the peer any more.
    pub(super) fn release(&self, cx: &mut Context<impl Tables>) {
        let is_free = |peer| !self.tables.values().any(|led| led.requests.needs(peer));
        for peer in cx.links.take_leaving(is_free) {
            cx.effects.send(peer, Message::Released);
        }
    }

    /// Returns true if this node executes the requests of any table.
    pub(super) fn serves_any(&self) -> bool {
        self.tables.values().any(|led| led.leadership.serves())
    }

    /// Returns true if an election of `table` may be waiting for a peer, or follows a merge that is
    /// under way.
    pub(super) fn is_electing(&self, cx: &Context<impl Tables>, table: TableId) -> bool {
        let Some(led @ Led { leadership, .. }) = self.tables.get(&table) else { return false };
        led.merges.merging().next().is_some()
            || leadership.is_wanted() && !leadership.following().lease && !led.side(cx).is_empty()
    }

    /// Returns true if only another event can give this part anything to do for a table.
    pub(super) fn is_at_rest(
        &self,
        cx: &Context<impl Tables>,
        replication: &Replication,
        table: TableId,
    ) -> bool {
        let Led { leadership, requests, .. } = &self.tables[&table];
        // Routes change when a peer is trusted again, or when an unresponsive one can be skipped.
        let trusts_all = || {
            let doubted = cx.liveness.flapping();
            let is_trusted = |peer| !doubted.contains(&peer) && !cx.liveness.is_unresponsive(peer);
            replication[table].peers().all(is_trusted)
        };
        requests.is_empty()
            && leadership.former().is_none()
            && !self.is_electing(cx, table)
            && (!leadership.is_wanted() || trusts_all())
    }
}

impl Led {
    /// The merging peers that belong to another side of a network partition.
    ///
    /// A table that is created while the node runs opens on one node after the other. That is no
    /// partition, so the first merges of such a table must not cost a node its majority.
    fn other_sides(&self, cx: &Context<impl Tables>) -> impl Iterator<Item = Incarnation> {
        let Led { table, leadership, merges, .. } = self;
        let is_new = move |peer| merges.was_met_while_closed(peer) && cx.catalog[*table].is_late;
        merges.merging().filter(move |it| merges.is_other_side(*it, leadership) && !is_new(*it))
    }

    fn send(&self, to: Incarnation, body: AtomicMessage, effects: &mut Effects) {
        effects.send(to, Message::Atomic { table: self.table, body });
    }

    fn on_message(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        from: Incarnation,
        body: AtomicMessage,
    ) {
        match body {
            AtomicMessage::Ready => self.leadership.on_ready(from),
            AtomicMessage::Defer { defers } => self.merges.on_defer(from, defers),
            AtomicMessage::CaughtUp { wants_reply } => {
                if self.merges.on_caught_up(from) && wants_reply {
                    let reply = AtomicMessage::CaughtUp { wants_reply: false };
                    self.send(from, reply, &mut cx.effects);
                }
            }
            AtomicMessage::Following(following) => self.leadership.on_following(from, following),
            AtomicMessage::Probe { serial } => {
                let serves = self.leadership.serves();
                self.send(from, AtomicMessage::Echo { serial, serves }, &mut cx.effects);
            }
            AtomicMessage::Echo { serial, serves } => self.requests.on_echo(now, serial, serves),
            // The table tells the asker to retry if this node does not serve.
            AtomicMessage::Request(request) => {
                cx.effects.push(Effect::Serve { table: self.table, to: from, request });
            }
            AtomicMessage::Reply { id, attempt, reply } => {
                self.on_reply(cx, now, (id, attempt), reply)
            }
            AtomicMessage::Relayed { path, serial, body } => {
                // This check also ends a message whose path has a circle.
                let place = path.iter().position(|node| *node == cx.me());
                let Some(place) = place.filter(|at| path[..*at].last() == Some(&from)) else {
                    return;
                };
                match path.get(place + 1).copied() {
                    Some(next) => {
                        let relayed = AtomicMessage::Relayed { path, serial, body };
                        self.send(next, relayed, &mut cx.effects);
                    }
                    None => self.on_relayed(cx, now, &path, serial, *body),
                }
            }
        }
    }

    /// Handles a message that has reached the end of its path.
    fn on_relayed(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        path: &[Incarnation],
        serial: u64,
        body: AtomicMessage,
    ) {
        match body {
            AtomicMessage::Echo { .. } | AtomicMessage::Reply { .. } => {
                self.on_message(cx, now, path[0], body);
            }
            _ if !self.leadership.admit(path, serial) => {}
            AtomicMessage::Probe { serial } => {
                let serves = self.leadership.serves();
                self.send_back(path[0], AtomicMessage::Echo { serial, serves }, &mut cx.effects);
            }
            // The reply comes back as `Event::Answered`, like that to a request of this node.
            AtomicMessage::Request(request) => {
                cx.effects.push(Effect::Serve { table: self.table, to: cx.me(), request });
            }
            _ => {}
        }
    }

    /// Sends a message to a node whose requests are relayed.
    fn send_back(&self, asker: Incarnation, body: AtomicMessage, effects: &mut Effects) {
        if let Some(path @ [_, next, ..]) = self.leadership.way_back(asker) {
            let body = AtomicMessage::Relayed { path: path.to_vec(), serial: 0, body: body.into() };
            self.send(*next, body, effects);
        }
    }

    /// Handles the reply to a request of this node, or to a request that was relayed to it.
    fn on_reply(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        (id, attempt): (RequestId, u32),
        reply: Reply,
    ) {
        if id.origin != cx.me() {
            let reply = AtomicMessage::Reply { id, attempt, reply };
            return self.send_back(id.origin, reply, &mut cx.effects);
        }
        let facts = Facts { host: cx.catalog.host(), table: self.table, liveness: &cx.liveness };
        self.requests.on_reply(now, (id, attempt), reply, &facts, &mut cx.effects);
    }

    fn drive(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        standing: Standing,
        replicated: &Replicated,
    ) {
        let known = &cx.catalog[self.table];
        if known.writable {
            for to in self.leadership.take_untold_ready(&replicated.peers().collect()) {
                self.send(to, AtomicMessage::Ready, &mut cx.effects);
            }
        }
        if known.declaration.is_leased() {
            self.leadership.want();
        }
        // An `eventual` table needs a leader from its first request on, which may come at any time.
        self.advance_merges(cx, now, replicated);
        if !self.leadership.is_wanted() {
            return;
        }
        let known = &cx.catalog[self.table];
        let is_far = |peer| cx.is_far(self.table, peer);
        if known.writable {
            self.leadership.part_from_leader(|it| is_far(it) && replicated.has_peer(it));
        }
        let peers = &self.side(cx);
        let doubted = &cx.liveness.flapping();
        let standing = if self.is_overdue { Standing::Leaving } else { standing };
        let standing = known.writable.then_some(standing);
        let skipped = &skippable_peers(cx, self.table, &self.leadership, peers);
        // Just after the table has become zonal, a peer may still offer a route to another site.
        let far = replicated.peers().filter(|peer| is_far(*peer));
        let excluded = &far.chain(skipped.iter().copied()).collect();
        let around = Surroundings { me: &cx.settings.id, standing, peers, doubted, excluded };
        if self.leadership.choose(&around) {
            self.requests.reroute(now, self.leadership.following());
        }
        self.sync_after_leases(cx, now, peers);
        self.settle_lease(cx, now, peers, doubted, skipped);
        let following = self.leadership.following();
        if following.route.as_ref().is_some_and(|route| route.parent().is_none()) {
            self.requests.on_echo(now, following.serial, following.lease);
        }
        let facts = Facts { host: cx.catalog.host(), table: self.table, liveness: &cx.liveness };
        self.requests.drive(now, &facts, &mut cx.effects);
    }

    /// The peers with which this node chooses a leader.
    fn side(&self, cx: &Context<impl Tables>) -> BTreeSet<Incarnation> {
        self.merges.merged().iter().copied().filter(|peer| !cx.is_far(self.table, *peer)).collect()
    }

    /// Takes up new peers, and moves the merging ones towards a common leader.
    fn advance_merges(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        replicated: &Replicated,
    ) {
        let mut outbox = Outbox::new();
        for peer in replicated.peers() {
            if cx.is_far(self.table, peer) {
                self.merges.meet_remote(peer, &mut outbox);
            } else {
                self.merges.meet(peer, replicated.was_open_at_meeting(peer));
            }
        }
        // The table may be busy, so it is locked only for a merging peer.
        if self.merges.merging().next().is_some() {
            let is_open = cx.catalog[self.table].writable;
            // A merge does not wait for a follower that the election after it will skip.
            let mut side = self.side(cx);
            let electors = side.iter().copied().chain(self.merges.merging()).collect();
            let skipped = skippable_peers(cx, self.table, &self.leadership, &electors);
            side.retain(|peer| !skipped.contains(peer));
            let Led { table, merges, leadership, .. } = self;
            cx.catalog.with(*table, |table| {
                let node = MergingNode { now, table, is_open, side: &side, replicated, leadership };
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

    /// Begins the syncs that must follow the leases which have arrived.
    fn sync_after_leases(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        peers: &BTreeSet<Incarnation>,
    ) {
        for peer in peers.iter().copied() {
            if !self.leadership.needs_sync(peer) {
                continue;
            }
            // A sync that is under way may have begun before the lease was granted, so it does not
            // count. After a heal it may be a large one, whose writes another peer has sent first.
            let is_idle = cx.catalog.with(self.table, |table| {
                table.abandon_if_redundant(peer);
                table.asking(peer).is_none()
            });
            if is_idle {
                self.leadership.on_sync_begun(peer);
                cx.ask_for(now, peer, self.table, Aim::Join);
            }
        }
        if let Some(former) = self.leadership.former()
            && cx.catalog.with(self.table, |table| table.asking(former).is_none())
        {
            self.leadership.on_former_sync_begun();
            cx.ask_for(now, former, self.table, Aim::Join);
        }
    }

    /// Grants or withdraws this node's lease, and tells the table and then the peers.
    fn settle_lease(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        peers: &BTreeSet<Incarnation>,
        doubted: &BTreeSet<Incarnation>,
        skipped: &BTreeSet<Incarnation>,
    ) {
        let electors = peers - skipped;
        let leadership = &mut self.leadership;
        leadership.keep_askers(|asker| cx.members.find(asker).is_some());
        let asking = |peer| cx.catalog.with(self.table, |table| table.asking(peer));
        let merging = self.merges.merging();
        let awaited: Vec<_> =
            merging.filter(|it| self.merges.is_awaited(*it, leadership)).collect();
        leadership.settle(now, &electors, doubted, &awaited, asking);
        let route = leadership.following().route.as_ref();
        let relay = route.and_then(|it| Some(Relay { leader: it.path[0], parent: it.parent()? }));
        let children = peers.iter().copied().filter(|peer| leadership.is_child(*peer)).collect();
        let far = self.merges.merged().difference(peers).copied();
        let far_leaders = far.filter(|peer| leadership.is_leader(*peer)).collect();
        let duty = Duty { serves: leadership.serves(), relay, children, far_leaders };
        // The table may be busy, so it is locked only for a change.
        if self.duty != duty {
            self.duty.clone_from(&duty);
            cx.catalog.with(self.table, |table| table.set_duty(duty));
        }
        for to in self.leadership.take_untold(self.merges.merged()) {
            let following = AtomicMessage::Following(self.leadership.following().clone());
            self.send(to, following, &mut cx.effects);
        }
    }
}
