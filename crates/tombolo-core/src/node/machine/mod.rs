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
use super::hold::{BlockedMerges, MergeControl};
use super::host::TableHost;
use super::leaders::Leaders;
use super::logged::StrictNames;
use super::meeting::ClusterEncounters;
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
    blocked_merges: BlockedMerges,
    leaders: Leaders,
    encounters: ClusterEncounters,
    membership: Membership,
    logged: StrictNames,
}

impl<T: TableHost> Node<T> {
    /// A node that knows nobody yet.
    pub fn new(settings: Settings, host: T, now: Millis) -> Node<T> {
        Node {
            replication: Replication::default(),
            blocked_merges: BlockedMerges::default(),
            leaders: Leaders::default(),
            encounters: ClusterEncounters::default(),
            membership: Membership::new(&settings),
            logged: StrictNames::default(),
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
        let concerned = self.cx.active_tables.take_concerned();
        self.begin_initial_syncs(now, &concerned);
        self.open_tables(now, &concerned);
        self.leaders.drive(&mut self.cx, &self.replication, now, &concerned);
        self.leaders.release(&mut self.cx);
        self.cx.effects.take()
    }

    fn on_event(&mut self, now: Millis, event: Event) {
        let Node { cx, replication, leaders, membership, .. } = self;
        match event {
            Event::Linked { peer, site, nodes } => {
                self.encounters.begin(cx, now, &peer, &nodes);
                membership.on_linked(cx, replication, now, &peer, &nodes);
                cx.link(now, peer, &site);
            }
            Event::Unlinked { peer, closed } => self.on_unlinked(now, &peer, closed),
            Event::Received { from, message } => self.on_message(now, from, message),
            Event::Gap { table, .. }
            | Event::Replied { table, .. }
            | Event::Resumed { table, .. }
                if !cx.catalog.has(table) => {}
            Event::Gap { from, table } => {
                catching_up::release_ops(cx, table);
                replication.request_sync(cx, now, from, table);
            }
            Event::Replied { table, id, attempt, reply } => {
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
                for id in cx.active_tables.awake() {
                    cx.catalog.with(*id, |table| table.note_activity(from, now));
                }
            }
            Event::LinksSampled(samples) => cx.on_links_sampled(now, &samples),
            Event::Woken { paused } => cx.liveness.resumed(paused, now),
            Event::Resumed { peer, table } => {
                leaders.resend_requests(now, peer, table);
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
            self.leaders.resend_requests(now, peer, table);
            self.part_from(peer, table);
        }
    }

    /// Makes every part forget that `peer` has the table.
    fn part_from(&mut self, peer: Incarnation, table: TableId) {
        self.cx.catalog.set_mismatch(table, peer, None);
        self.replication.detach(&self.cx, peer, table);
        self.blocked_merges.forget(peer, table);
        self.leaders.forget(peer, table);
    }

    /// Returns true if `peer` declares the table as this node does.
    fn shares(&self, peer: Incarnation, table: TableId) -> bool {
        self.replication[table].has_peer(peer) || self.blocked_merges.has(peer, table)
    }

    fn merge_control(&mut self, now: Millis) -> MergeControl<'_, T> {
        self.blocked_merges.at(&mut self.cx, &mut self.replication, now)
    }

    fn on_message(&mut self, now: Millis, from: Incarnation, message: Message) {
        let cx = &mut self.cx;
        // The link may have ended while the message was in a queue.
        if cx.links.get(from).is_none() {
            return;
        }
        match message {
            Message::Declare { name, config, history } => {
                self.on_declare(now, from, &name, &config, &history);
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
                    && !self.merge_control(now).is_rival(from, table)
                {
                    self.replication.request_sync(&mut self.cx, now, from, table);
                }
                // Reports that are passed on say nothing of the peer itself.
                if about == from {
                    self.replication.on_own_report(&self.cx, table, from);
                    self.merge_control(now).on_own_seen(from, table);
                }
            }
            Message::MergeBlocked { table, nodes, lowest, must_block } => {
                self.on_merge_blocked(now, from, table, must_block);
                self.blocked_merges.on_merge_blocked(
                    from,
                    table,
                    (!must_block).then_some((nodes, lowest)),
                );
            }
            Message::Atomic { table, body } => self.leaders.on_message(cx, now, from, table, body),
            Message::Join(state) => {
                cx.links.set_join(now, from, state);
                self.encounters.on_join_state(from, state);
                // From now on tables may be filled from the peer, or need not wait for it.
                cx.wake_all();
            }
            Message::Released => cx.links.on_released(from),
            Message::Membership(nodes) => {
                if nodes.iter().any(|node| node.left && node.id.incarnation() == from) {
                    cx.links.on_goodbye(from);
                }
                self.membership.learn(cx, &mut self.replication, now, from, &nodes);
            }
            Message::ClockRequest { sent_at } => {
                cx.clocks.on_request(now, from, sent_at, &mut cx.effects)
            }
            Message::ClockReply { sent_at, wall } => cx.clocks.on_reply(now, from, sent_at, wall),
        }
    }

    fn on_tick(&mut self, now: Millis, wall: Millis) {
        self.membership.advance(&mut self.cx, &mut self.replication, now);
        self.end_flapping(now);
        self.encounters.tick(&self.cx, &self.replication, now);
        // Before the probes: a write is a reason to probe every peer.
        self.cx.wake_dirty();
        let is_at_rest = self.is_at_rest();
        self.cx.clocks.tick(now, wall, is_at_rest, &self.cx.links, &mut self.cx.effects);
        // Before the reports, which may be about members that a peer has not heard of.
        self.membership.announce(&mut self.cx);
        let awake = self.cx.active_tables.attend();
        let rivals = self.merge_control(now).notify_rivals(&awake);
        let lacks_memory = |peer, id| self.blocked_merges.lacks_memory(peer, id);
        self.replication.tick(&mut self.cx, now, &awake, lacks_memory, &rivals);
        self.merge_control(now).tick(&awake);
        if self.cx.active_tables.begin_round(now, self.cx.settings.report_interval) {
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
                    || self.blocked_merges.has(peer, id)
                    || self.replication[id].has_peer(peer)
                        && catalog.with(id, |table| table.has_caught_up(peer))
            })
        };
        if liveness.end_flapping(now, has_caught_up) {
            self.cx.publish_skipped_peers();
        }
    }

    /// Asks the driver to apply the policy to a table with siblings, or lets a table rest if only
    /// another event can make a tick do anything for it.
    fn end_turn(&mut self, table: TableId) {
        let cx = &mut self.cx;
        let known = &cx.catalog[table];
        let has_siblings = cx.catalog.with(table, |table_state| table_state.has_siblings());
        if has_siblings {
            let rank = cx.joined_peers().filter(|peer| **peer < cx.settings.id).count();
            // Tables that hide write no outcomes: siblings may have several owners, and an outcome
            // has only one.
            let keeps = known.config.owner_down == OwnerDown::Keep;
            cx.effects.push(Effect::ResolveConflicts {
                table,
                rank: (keeps && known.writable).then_some(rank),
            });
        }
        let rests = known.writable
            && !has_siblings
            && !self.blocked_merges.has_any(table)
            && self.replication.is_at_rest(cx, table)
            && self.leaders.is_at_rest(cx, &self.replication, table);
        cx.active_tables.end_turn(table, rests);
    }
}
