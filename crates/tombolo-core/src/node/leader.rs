//! The node's side of rule 12: connects each table's [`Leadership`] and [`Requests`] with the
//! links, the members and the table itself.
//!
//! [`Leadership`]: super::leadership::Leadership
//! [`Requests`]: super::requests::Requests

use super::leadership::Surroundings;
use super::requests::Witness;
use super::{Effect, Node, Tables};
use crate::atomic::{Asking, Reply, RequestId};
use crate::clock::Dot;
use crate::declaration::Consistency;
use crate::id::{Incarnation, TableId};
use crate::lease::{Duty, Relay};
use crate::members::Members;
use crate::message::{AtomicMessage, Message};
use crate::route::Standing;
use crate::sync::Aim;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Milliseconds for which a leader waits for a silent sync with a peer whose links keep breaking.
const STUCK: u64 = 1_000;

/// The members and one table, as its requests see them.
struct Facts<'a, T> {
    host: &'a T,
    table: TableId,
    members: &'a Members,
}

impl<T: Tables> Witness for Facts<'_, T> {
    fn has(&self, dot: Dot) -> bool {
        self.host.with(self.table, |table| table.seen_of(dot.origin) >= dot.seq)
    }

    fn has_stopped(&self, process: Incarnation) -> bool {
        self.members.has_stopped(process)
    }
}

fn send(to: Incarnation, table: TableId, body: AtomicMessage) -> Effect {
    Effect::Send { to, message: Message::Atomic { table, body } }
}

impl<T: Tables> Node<T> {
    /// Asks the leader of `table` to execute an operation. [`Effect::Answered`] follows once, unless
    /// [`Node::give_up`] is called. By then this node has the write that the reply names.
    pub fn request(
        &mut self,
        now: Millis,
        table: TableId,
        asking: Asking,
    ) -> (RequestId, Vec<Effect>) {
        self.last_request += 1;
        let id = RequestId { origin: self.settings.id.incarnation(), number: self.last_request };
        let Some(state) = self.tables.get_mut(&table) else {
            return (id, alloc::vec![Effect::Answered { id, reply: Reply::Again, asked: None }]);
        };
        let was_idle = state.requests.is_empty();
        state.requests.add(now, id, asking, &mut self.effects);
        if !state.leadership.is_wanted() {
            state.leadership.want();
            self.drive_table(now, table);
        }
        if was_idle {
            self.wake(table);
        }
        (id, core::mem::take(&mut self.effects))
    }

    /// Makes the nodes choose a leader of `table`. Without this call, they do so for an `eventual`
    /// table only at its first request.
    pub fn collect_leases(&mut self, now: Millis, table: TableId) -> Vec<Effect> {
        if let Some(state) = self.tables.get_mut(&table).filter(|it| !it.leadership.is_wanted()) {
            state.leadership.want();
            self.wake(table);
            self.drive_table(now, table);
        }
        core::mem::take(&mut self.effects)
    }

    /// Makes this node lead before all nodes that have not called this, whatever their names.
    pub fn prefer_as_leader(&mut self, now: Millis) -> Vec<Effect> {
        self.is_preferred = true;
        self.wake_all();
        let concerned = self.take_concerned();
        self.drive_leadership(now, &concerned);
        core::mem::take(&mut self.effects)
    }

    /// Drops a request that no caller waits for any more. The request may have been executed, or
    /// may still be.
    pub fn give_up(&mut self, table: TableId, id: RequestId) {
        if let Some(state) = self.tables.get_mut(&table) {
            state.requests.give_up(id);
        }
    }

    /// Handles a message of rule 12 from the peer `from`.
    pub(super) fn on_atomic(
        &mut self,
        now: Millis,
        from: Incarnation,
        table: TableId,
        body: AtomicMessage,
    ) {
        let Some(state) = self.tables.get_mut(&table) else { return };
        match body {
            AtomicMessage::Ready => state.leadership.on_ready(from),
            AtomicMessage::Following(following) => state.leadership.on_following(from, following),
            AtomicMessage::Probe { serial } => {
                let serves = state.leadership.serves();
                self.effects.push(send(from, table, AtomicMessage::Echo { serial, serves }));
            }
            AtomicMessage::Echo { serial, serves } => state.requests.on_echo(now, serial, serves),
            // The table tells the asker to retry if this node does not serve.
            AtomicMessage::Request(request) => {
                self.effects.push(Effect::Serve { table, to: from, request });
            }
            AtomicMessage::Reply { id, attempt, reply } => {
                self.on_reply(now, table, (id, attempt), reply);
            }
            AtomicMessage::Relayed { path, serial, body } => {
                let me = self.settings.id.incarnation();
                // This check also ends a message whose path has a circle.
                let place = path.iter().position(|node| *node == me);
                let Some(place) = place.filter(|at| path[..*at].last() == Some(&from)) else {
                    return;
                };
                match path.get(place + 1).copied() {
                    Some(next) => {
                        let relayed = AtomicMessage::Relayed { path, serial, body };
                        self.effects.push(send(next, table, relayed));
                    }
                    None => self.on_relayed(now, table, &path, serial, *body),
                }
            }
        }
    }

    /// Handles a message that has reached the end of its path.
    fn on_relayed(
        &mut self,
        now: Millis,
        table: TableId,
        path: &[Incarnation],
        serial: u64,
        body: AtomicMessage,
    ) {
        let Some(state) = self.tables.get_mut(&table) else { return };
        match body {
            AtomicMessage::Echo { .. } | AtomicMessage::Reply { .. } => {
                self.on_atomic(now, path[0], table, body);
            }
            _ if !state.leadership.admit(path, serial) => {}
            AtomicMessage::Probe { serial } => {
                let serves = state.leadership.serves();
                self.send_back(table, path[0], AtomicMessage::Echo { serial, serves });
            }
            // The reply comes back as `Event::Answered`, like that to a request of this node.
            AtomicMessage::Request(request) => {
                let to = self.settings.id.incarnation();
                self.effects.push(Effect::Serve { table, to, request });
            }
            _ => {}
        }
    }

    /// Sends a message to a node whose requests are relayed.
    fn send_back(&mut self, table: TableId, asker: Incarnation, body: AtomicMessage) {
        let way = self.tables.get(&table).and_then(|state| state.leadership.way_back(asker));
        if let Some(path @ [_, next, ..]) = way {
            let body = AtomicMessage::Relayed { path: path.to_vec(), serial: 0, body: body.into() };
            self.effects.push(send(*next, table, body));
        }
    }

    /// Handles the reply to a request of this node, or to a request that was relayed to it.
    pub(super) fn on_reply(
        &mut self,
        now: Millis,
        table: TableId,
        (id, attempt): (RequestId, u32),
        reply: Reply,
    ) {
        if id.origin != self.settings.id.incarnation() {
            return self.send_back(table, id.origin, AtomicMessage::Reply { id, attempt, reply });
        }
        let Some(state) = self.tables.get_mut(&table) else { return };
        let facts = Facts { host: &self.host, table, members: &self.members };
        state.requests.on_reply(now, (id, attempt), reply, &facts, &mut self.effects);
    }

    /// Takes the steps that follow from time and from a change of links, routes or tables.
    pub(super) fn drive_leadership(&mut self, now: Millis, concerned: &[TableId]) {
        concerned.iter().for_each(|table| self.drive_table(now, *table));
    }

    fn drive_table(&mut self, now: Millis, table: TableId) {
        let Some(state) = self.tables.get_mut(&table) else { return };
        let peers: BTreeSet<Incarnation> = state.peers.keys().copied().collect();
        if state.writable {
            let untold = state.leadership.take_untold_ready(&peers);
            self.effects.extend(untold.into_iter().map(|to| send(to, table, AtomicMessage::Ready)));
        }
        if state.declaration.consistency == Consistency::Ordered {
            state.leadership.want();
        }
        if !state.leadership.is_wanted() {
            return;
        }
        let doubted = self.paths.doubted();
        self.choose_leader(now, table, &peers, &doubted);
        self.sync_children(now, table, &peers);
        self.settle_lease(now, table, &peers, &doubted);
        let Some(state) = self.tables.get_mut(&table) else { return };
        let following = state.leadership.following();
        if following.route.as_ref().is_some_and(|route| route.parent().is_none()) {
            state.requests.on_echo(now, following.serial, following.lease);
        }
        let facts = Facts { host: &self.host, table, members: &self.members };
        state.requests.drive(now, &facts, &mut self.effects);
    }

    fn choose_leader(
        &mut self,
        now: Millis,
        table: TableId,
        peers: &BTreeSet<Incarnation>,
        doubted: &BTreeSet<Incarnation>,
    ) {
        let Some(state) = self.tables.get_mut(&table) else { return };
        let standing = match self.is_preferred {
            _ if self.members.me().member.left => Standing::Leaving,
            true => Standing::Preferred,
            false => Standing::Ordinary,
        };
        let standing = state.writable.then_some(standing);
        let around = Surroundings { me: &self.settings.id, standing, peers, doubted };
        if state.leadership.choose(&around) {
            state.requests.reroute(now, state.leadership.following());
        }
    }

    /// Begins a sync with each child whose lease has arrived.
    fn sync_children(&mut self, now: Millis, table: TableId, peers: &BTreeSet<Incarnation>) {
        for peer in peers.iter().copied() {
            let Some(state) = self.tables.get_mut(&table) else { return };
            // A sync that is under way may have begun before the lease was granted.
            if state.leadership.needs_sync(peer)
                && self.host.with(table, |table| table.asking(peer).is_none())
            {
                state.leadership.on_sync_begun(peer);
                self.ask_for(now, peer, table, Aim::Join);
            }
        }
    }

    /// Grants or withdraws this node's lease, and tells the table and then the peers.
    fn settle_lease(
        &mut self,
        now: Millis,
        table: TableId,
        peers: &BTreeSet<Incarnation>,
        doubted: &BTreeSet<Incarnation>,
    ) {
        let Some(state) = self.tables.get_mut(&table) else { return };
        let leadership = &mut state.leadership;
        leadership.keep_askers(|asker| self.members.find(asker).is_some());
        leadership.settle(peers, |peer| {
            let heard = || self.host.with(table, |table| table.asking(peer));
            doubted.contains(&peer) && heard().is_some_and(|heard| now.since(heard) >= STUCK)
        });
        let is_absent = |member: &Incarnation| {
            let is_here = leadership.holds_lease(*member) && leadership.is_ready(*member);
            leadership.serves() && !is_here && !self.members.has_ended(*member)
        };
        let others = self.members.others().map(|known| known.member.id.incarnation());
        let absent = others.filter(is_absent).collect();
        let route = leadership.following().route.as_ref();
        let relay = route.and_then(|route| {
            let children = peers.iter().copied().filter(|peer| leadership.is_child(*peer));
            Some(Relay {
                leader: route.path[0],
                parent: route.parent()?,
                children: children.collect(),
            })
        });
        let duty = Duty { serves: leadership.serves(), absent, relay };
        // The table may be busy, so it is locked only for a change.
        if state.duty != duty {
            state.duty.clone_from(&duty);
            self.host.with(table, |table| table.set_duty(duty));
        }
        for to in leadership.take_untold(peers) {
            let following = AtomicMessage::Following(leadership.following().clone());
            self.effects.push(send(to, table, following));
        }
    }

    /// Makes the requests due again that were given to `peer`, because its link is gone or has
    /// dropped messages. With `only`, those of that table.
    pub(super) fn ask_again(&mut self, now: Millis, peer: Incarnation, only: Option<TableId>) {
        // A table with requests is always awake.
        for table in only.map_or_else(|| self.awake(), |table| alloc::vec![table]) {
            if let Some(state) = self.tables.get_mut(&table) {
                state.requests.interrupt(now, peer);
            }
        }
    }
}
