//! The node machine: composes the parts, and passes each event and call on to them.
//!
//! Ids of tables that come from outside are checked here. The parts rely on their being declared.

mod declarations;
mod memory;
mod opening;
mod operations;
mod status;
mod syncs;

use super::catching_up;
use super::context::Context;
use super::event::{Effect, Event};
use super::hold::{Holding, Holds};
use super::host::Tables;
use super::leaders::Leaders;
use super::logged::Logged;
use super::meeting::Meetings;
use super::membership::Membership;
use super::replication::Replication;
use super::settings::Settings;
use crate::declaration::OwnerDown;
use crate::id::{Incarnation, NodeId, TableId};
use crate::message::Message;
use crate::time::Millis;
use alloc::vec::Vec;

/// One node of the cluster.
pub struct Node<T> {
    cx: Context<T>,
    replication: Replication,
    holds: Holds,
    leaders: Leaders,
    meetings: Meetings,
    membership: Membership,
    logged: Logged,
}

impl<T: Tables> Node<T> {
    /// A node that knows nobody yet.
    pub fn new(settings: Settings, host: T, now: Millis) -> Node<T> {
        Node {
            replication: Replication::default(),
            holds: Holds::default(),
            leaders: Leaders::default(),
            meetings: Meetings::default(),
            membership: Membership::new(&settings),
            logged: Logged::default(),
            cx: Context::new(settings, host, now),
        }
    }

    /// The only way in: takes an event, returns what must happen outside, in this order.
    pub fn handle(&mut self, now: Millis, event: Event) -> Vec<Effect> {
        // Requests and replies come in thousands, and nothing else follows from them.
        if event.is_request_or_reply() {
            self.on_event(now, event);
            return self.cx.effects.take();
        }
        if let Some(table) = event.table() {
            self.cx.wake(table);
        }
        self.on_event(now, event);
        // In this order, because each step may make the next one possible.
        self.membership.dial(&mut self.cx, now);
        if self.cx.join.start(now, &self.cx.settings, self.membership.dials()) {
            self.cx.wake_all();
        }
        self.drive_join(now);
        let concerned = self.cx.attention.take_concerned();
        self.fill_tables(now, &concerned);
        self.open_tables(now, &concerned);
        self.leaders.drive(&mut self.cx, &self.replication, now, &concerned);
        self.leaders.release(&mut self.cx);
        self.cx.effects.take()
    }

    fn on_event(&mut self, now: Millis, event: Event) {
        let Node { cx, replication, leaders, membership, .. } = self;
        match event {
            Event::Linked { peer, site, members } => {
                self.meetings.begin(cx, now, &peer, &members);
                membership.on_linked(cx, replication, now, &peer, &members);
                cx.link(now, peer, &site);
            }
            Event::Unlinked { peer, closed } => self.on_unlinked(now, &peer, closed),
            Event::Received { from, message } => self.on_message(now, from, message),
            Event::Gap { table, .. }
            | Event::Answered { table, .. }
            | Event::Resumed { table, .. }
                if !cx.catalog.has(table) => {}
            Event::Gap { from, table } => {
                catching_up::release_ops(cx, table);
                replication.ask(cx, now, from, table);
            }
            Event::Answered { table, id, attempt, reply } => {
                leaders.on_reply(cx, now, table, (id, attempt), reply);
            }
            Event::Discovered { addresses, complete } => {
                membership.on_discovered(now, addresses, complete);
            }
            Event::Dialled { address, met } => {
                membership.on_dialled(cx, replication, now, &address, met);
            }
            // A table with an open sync or a request is always awake.
            Event::Arriving { from } => {
                for id in cx.attention.awake() {
                    cx.catalog.with(*id, |table| table.hear(from, now));
                }
            }
            Event::LinksSampled(samples) => cx.on_links_sampled(now, &samples),
            Event::Woken { paused } => cx.liveness.resumed(paused, now),
            Event::Resumed { peer, table } => {
                leaders.ask_again(now, peer, table);
                // The peer acknowledges nothing until a sync has brought the dropped ops. For a
                // merging peer, that sync has to wait for the entire merge.
                if leaders.merging_peers(table).any(|merging| merging == peer) {
                    cx.catalog.with(table, |it| it.skip_until_caught_up(peer));
                }
            }
            Event::NameTaken { taken } => cx.join.set_name_taken(taken),
            Event::TimeRefused { address, ahead, offset } => {
                cx.clocks.on_refused(now, &address, ahead, offset, cx.join.has_joined());
            }
            Event::Tick { wall } => self.on_tick(now, wall),
        }
    }

    fn on_unlinked(&mut self, now: Millis, id: &NodeId, closed: bool) {
        if !self.cx.unlink(now, id, closed) {
            return;
        }
        self.membership.on_unlinked(&mut self.cx, &mut self.replication, now, id);
        let peer = id.incarnation();
        self.replication.end_syncs(peer);
        self.logged.forget(peer);
        for table in self.cx.catalog.ids().collect::<Vec<_>>() {
            // Another leader may answer the requests that the peer took with it.
            self.leaders.ask_again(now, peer, table);
            self.part_from(peer, table);
        }
    }

    /// Makes every part forget that `peer` has the table.
    fn part_from(&mut self, peer: Incarnation, table: TableId) {
        self.cx.catalog.set_mismatch(table, peer, None);
        self.replication.detach(&self.cx, peer, table);
        self.holds.forget(peer, table);
        self.leaders.forget(peer, table);
    }

    /// Returns true if `peer` declares the table as this node does.
    fn shares(&self, peer: Incarnation, table: TableId) -> bool {
        self.replication[table].has_peer(peer) || self.holds.has(peer, table)
    }

    fn holding(&mut self, now: Millis) -> Holding<'_, T> {
        self.holds.at(&mut self.cx, &mut self.replication, now)
    }

    fn on_message(&mut self, now: Millis, from: Incarnation, message: Message) {
        let cx = &mut self.cx;
        // The link may have ended while the message was in a queue.
        if cx.links.get(from).is_none() {
            return;
        }
        match message {
            Message::Declare { name, declaration, epochs } => {
                self.on_declare(now, from, &name, &declaration, &epochs);
            }
            // The peer may declare a table differently, and then uses another id.
            _ if message.table().is_some_and(|table| !cx.catalog.has(table)) => {}
            Message::Dropped(all) => all.iter().for_each(|one| self.learn_drop(Some(from), one)),
            Message::Attach { table, seq } => self.on_attach(now, from, table, seq),
            Message::Ack { table, seq } => cx.catalog.with(table, |it| it.on_ack(from, seq)),
            Message::Sync { table, session, body } => self.on_sync(now, from, table, session, body),
            Message::Report { table, about, seen, fingerprint } => {
                // No link will bring these events, so only a sync with the peer that reported them
                // can.
                if cx.catalog.with(table, |it| it.on_report(about, &seen, fingerprint, now))
                    && !self.holding(now).is_rival(from, table)
                {
                    self.replication.ask(&mut self.cx, now, from, table);
                }
                // Reports that are passed on say nothing of the peer itself.
                if about == from {
                    self.replication.on_own_report(&self.cx, table, from);
                    self.holding(now).on_standing(from, table);
                }
            }
            Message::Apart { table, members, lowest, must_hold } => {
                self.on_apart(now, from, table, must_hold);
                self.holds.on_apart(from, table, (!must_hold).then_some((members, lowest)));
            }
            Message::Atomic { table, body } => self.leaders.on_message(cx, now, from, table, body),
            Message::Join(state) => {
                cx.links.set_join(now, from, state);
                self.meetings.on_join_state(from, state);
                // From now on tables may be filled from the peer, or need not wait for it.
                cx.wake_all();
            }
            Message::Released => cx.links.on_released(from),
            Message::Members(members) => {
                if members.iter().any(|member| member.left && member.id.incarnation() == from) {
                    cx.links.on_goodbye(from);
                }
                self.membership.learn(cx, &mut self.replication, now, from, &members);
            }
            Message::AskClock { asked } => cx.clocks.on_ask(now, from, asked, &mut cx.effects),
            Message::Clock { asked, wall } => cx.clocks.on_answer(now, from, asked, wall),
        }
    }

    fn on_tick(&mut self, now: Millis, wall: Millis) {
        self.membership.advance(&mut self.cx, &mut self.replication, now);
        self.end_flapping(now);
        self.meetings.tick(&self.cx, &self.replication, now);
        // Before the probes: a write is a reason to probe every peer.
        self.cx.wake_stirred();
        let is_at_rest = self.is_at_rest();
        self.cx.clocks.tick(now, wall, is_at_rest, &self.cx.links, &mut self.cx.effects);
        // Before the reports, which may be about members that a peer has not heard of.
        self.membership.tell(&mut self.cx);
        let awake = self.cx.attention.attend();
        let rivals = self.holding(now).tell_rivals(&awake);
        let is_short = |peer, id| self.holds.is_short(peer, id);
        self.replication.tick(&mut self.cx, now, &awake, is_short, &rivals);
        self.holding(now).tick(&awake);
        if self.cx.attention.begin_round(now, self.cx.settings.report_interval) {
            self.replication.report(&mut self.cx, now, &awake);
            awake.into_iter().for_each(|table| self.end_turn(table));
        }
    }

    /// Makes writers wait again for the flapping peers that have caught up.
    fn end_flapping(&mut self, now: Millis) {
        let Context { liveness, catalog, .. } = &mut self.cx;
        let has_caught_up = |peer| {
            catalog.iter().all(|(id, known)| {
                // Tables that are kept apart or declared differently send the peer nothing.
                known.mismatches.contains_key(&peer)
                    || self.holds.has(peer, id)
                    || self.replication[id].has_peer(peer)
                        && catalog.with(id, |table| table.has_caught_up(peer))
            })
        };
        if liveness.end_flapping(now, has_caught_up) {
            self.cx.spread_doubts();
        }
    }

    /// Asks the driver to apply the policy to a table with siblings, or lets a table rest if only
    /// another event can make a tick do anything for it.
    fn end_turn(&mut self, table: TableId) {
        let cx = &mut self.cx;
        let known = &cx.catalog[table];
        let has_siblings = cx.catalog.with(table, |machine| machine.has_siblings());
        if has_siblings {
            let rank = cx.joined_peers().filter(|peer| **peer < cx.settings.id).count();
            // Tables that hide write no outcomes: siblings may have several owners, and an outcome
            // has only one.
            let keeps = known.declaration.owner_down == OwnerDown::Keep;
            cx.effects
                .push(Effect::Judge { table, rank: (keeps && known.writable).then_some(rank) });
        }
        let rests = known.writable
            && !has_siblings
            && !self.holds.has_any(table)
            && self.replication.is_at_rest(cx, table)
            && self.leaders.is_at_rest(cx, &self.replication, table);
        cx.attention.end_turn(table, rests);
    }
}
