//! Starting syncs, and running the steps of the syncs under way.

use super::tables::TableState;
use super::{Effect, Node, Notice, Settings, Tables};
use crate::declaration::OwnerDown;
use crate::id::{Incarnation, TableId};
use crate::message::{Ask, Message, Purpose, SyncBody};
use crate::sync::{Aim, Answered, Finished, SyncReport};
use crate::table::Table;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// The result of one step of the responses to a peer.
#[derive(PartialEq, Debug)]
pub enum Answer {
    /// No response to the peer is under way.
    Idle,
    /// A part of a table was scanned. There is more to do, but nothing to send yet.
    Walked,
    /// A message to send to the peer.
    Send(Message),
}

impl<T: Tables> Node<T> {
    /// Returns true if there is anything to do for [`Node::answer_some`] or [`Node::finish_some`].
    pub fn has_syncs(&self) -> bool {
        !self.answering.is_empty() || !self.finishing.is_empty()
    }

    /// The peers that are waiting for a sync response, or for the rest of one.
    pub fn asking_peers(&self) -> BTreeSet<Incarnation> {
        self.links.keys().copied().filter(|peer| self.next_answer(*peer).is_some()).collect()
    }

    /// The table whose response to `to` is to be worked on next.
    fn next_answer(&self, to: Incarnation) -> Option<TableId> {
        let mut tables = self.answering.range((to, TableId(0))..=(to, TableId(u64::MAX)));
        tables.next().map(|(_, table)| *table)
    }

    /// Does a bounded step of the responses to `to`. The driver calls this when there is room to
    /// send.
    pub fn answer_some(&mut self, to: Incarnation) -> Answer {
        let Some(table) = self.next_answer(to) else { return Answer::Idle };
        match self.host.with(table, |machine| machine.answer_step(to)) {
            Answered::Nothing => {
                self.answering.remove(&(to, table));
                Answer::Walked
            }
            Answered::Walked => Answer::Walked,
            Answered::Send(session, body) => Answer::Send(Message::Sync { table, session, body }),
        }
    }

    /// Does a bounded step of the syncs whose responses are complete. `None` when no work is left.
    pub fn finish_some(&mut self, now: Millis) -> Option<Vec<Effect>> {
        let (peer, table) = self.finishing.iter().next().copied()?;
        let finished = self.host.with(table, |machine| machine.finish_step(peer));
        // `Walked` and `Exclusive` are intermediate steps. Every other result ends the sync.
        if !matches!(finished, Finished::Walked | Finished::Exclusive(_)) {
            self.finishing.remove(&(peer, table));
        }
        match finished {
            Finished::Walked | Finished::Nothing => {}
            Finished::Complete(report) => self.on_synced(peer, table, report),
            Finished::Filled(report) => {
                self.effects.push(Effect::Notice(Notice::Filled { table, peer, report }));
                if let Some(state) = self.tables.get_mut(&table) {
                    state.parts.remove(&peer);
                }
                self.ask_first(now, table);
            }
            Finished::Looked(preview) => self.on_looked(now, peer, table, preview),
            Finished::Exclusive(exclusive) => self.override_writes(table, exclusive),
            Finished::Overridden => self.release(now, peer, table),
        }
        // With this sync the node may have joined, tables may open, and leaders may serve.
        self.wake(table);
        self.drive_join(now);
        let concerned = self.take_concerned();
        self.open_tables(now, &concerned);
        self.drive_leadership(now, &concerned);
        Some(core::mem::take(&mut self.effects))
    }

    /// Requests a sync of `table` from `peer`, unless one is under way. Does nothing before the
    /// first filling has begun, or while peers are each sending a part of that filling: a full sync
    /// would then transfer the other peers' parts again.
    pub(super) fn ask(&mut self, now: Millis, peer: Incarnation, table: TableId) {
        let may = |state: &TableState| {
            let begun = state.synced || state.filled || state.writable;
            begun && state.parts.is_empty() && state.peers.contains_key(&peer) && self.feeds(peer)
        };
        if self.tables.get(&table).is_some_and(may) {
            self.ask_for(now, peer, table, Aim::Join);
        }
    }

    pub(super) fn ask_for(&mut self, now: Millis, peer: Incarnation, table: TableId, aim: Aim) {
        // Request a new sync only if the table is not paused and has no open sync with this peer.
        let ask = self.host.with(table, |machine| {
            // A second request would make the peer abandon the response under way.
            let may = machine.asking(peer).is_none() && !machine.is_paused();
            may.then(|| machine.ask(peer, aim, Vec::new(), now))
        });
        if let Some((session, body)) = ask {
            let message = Message::Sync { table, session, body };
            self.effects.push(Effect::Send { to: peer, message });
        }
    }

    pub(super) fn on_sync(
        &mut self,
        now: Millis,
        from: Incarnation,
        table: TableId,
        session: u64,
        body: SyncBody,
    ) {
        if let SyncBody::Ask(ask) = &body
            // A preview changes nothing, so a held peer gets a response to it.
            && ask.purpose != Purpose::Look
        {
            // A request for a join says that the peer does not hold its table apart any more.
            self.on_join(now, from, table);
            if self.keeps_apart(from, table) {
                return;
            }
        }
        // A peer that declares the table differently gets none of its content.
        let agrees =
            |state: &TableState| state.peers.contains_key(&from) || state.held.contains_key(&from);
        if !self.tables.get(&table).is_some_and(agrees) {
            return;
        }
        match body {
            SyncBody::Ask(ask) => self.on_ask(from, table, session, ask),
            // The response has not begun. Request the sync again, and name the origins that differ.
            SyncBody::AskMore { parts } => {
                let ask = self
                    .host
                    .with(table, |t| t.aim(from, session).map(|aim| t.ask(from, aim, parts, now)));
                if let Some((session, body)) = ask {
                    let message = Message::Sync { table, session, body };
                    self.effects.push(Effect::Send { to: from, message });
                }
            }
            SyncBody::Begin(begin) => {
                if let Some(state) = self.tables.get_mut(&table) {
                    state.on_begin(from);
                }
                let joins = self.host.with(table, |t| {
                    t.on_begin(from, session, &begin, now);
                    t.aim(from, session) == Some(Aim::Join)
                });
                if begin.lacking > 0 {
                    self.meet_records(from, table);
                }
                if joins {
                    let notice = Notice::Syncing { table, peer: from };
                    self.effects.push(Effect::Notice(notice));
                }
            }
            SyncBody::Chunk(chunk) => {
                let exclusive = self.host.with(table, |t| t.on_chunk(from, session, &chunk, now));
                self.override_writes(table, exclusive);
            }
            SyncBody::Done { live, removed_ahead } => {
                self.host.with(table, |t| {
                    t.on_done(from, session, live, removed_ahead, now);
                });
                // The end of the response is applied later in small steps, because that needs scans
                // of the whole table.
                self.finishing.insert((from, table));
            }
        }
    }

    fn on_ask(&mut self, from: Incarnation, table: TableId, session: u64, ask: Ask) {
        let body = self.host.with(table, |machine| machine.answer(from, session, ask));
        if let (SyncBody::Begin(begin), Some(state)) = (&body, self.tables.get_mut(&table)) {
            self.answering.insert((from, table));
            // The start of the response reports our whole `seen`. Later reports only carry its
            // changes.
            state.told.insert(from, begin.fingerprint);
        }
        let message = Message::Sync { table, session, body };
        self.effects.push(Effect::Send { to: from, message });
    }

    fn on_synced(&mut self, peer: Incarnation, table: TableId, report: SyncReport) {
        let Some(state) = self.tables.get_mut(&table) else {
            return;
        };
        let first = !core::mem::replace(&mut state.synced, true);
        if let Some(synced) = state.peers.get_mut(&peer) {
            *synced = true;
        }
        // Count only a peer whose copy was open when its response began: otherwise the copy may
        // have been incomplete.
        state.filled_by_open |= state.open_at_begin.remove(&peer);
        state.leadership.on_synced(peer);
        if first {
            self.on_filled(table);
        }
        self.effects.push(Effect::Notice(Notice::Synced { table, peer, report }));
        // Acknowledge again: the sync may have filled a gap before ops that arrived from the peer.
        if let Some(seq) = self.host.with(table, |machine| machine.ack_for(peer)) {
            let message = Message::Ack { table, seq };
            self.effects.push(Effect::Send { to: peer, message });
        }
    }

    /// Notes that data from `peer` is arriving, so that syncs with the peer do not time out.
    pub(super) fn hear_syncs(&mut self, now: Millis, peer: Incarnation) {
        // A table with an open sync is always awake, so checking the awake tables is enough.
        for id in self.awake() {
            self.with_table(id, |table| table.hear(peer, now));
        }
    }

    /// Repeats syncs whose response has stalled. Also requests a sync from peers that have been
    /// ahead of this node for too long, even without a gap.
    pub(super) fn care_for_syncs(&mut self, now: Millis, awake: &[TableId]) {
        let mut wanted: Vec<(Incarnation, TableId)> = Vec::new();
        let linked = self.links.keys().copied();
        let feeding: BTreeSet<Incarnation> = linked.filter(|peer| self.feeds(*peer)).collect();
        let Settings { removed_ahead, ask_timeout, sync_interval, .. } = self.settings;
        for id in awake {
            let Some(state) = self.tables.get_mut(id) else { continue };
            let mut first = true;
            self.host.with(*id, |table| {
                // Each removed-ahead dot takes memory until `seen` covers it (rule 13).
                let too_far = table.origins().removed_ahead_len() > removed_ahead;
                let filling =
                    !state.synced && state.peers.keys().any(|p| table.asking(*p).is_some());
                let peers = state.peers.iter().filter(|(peer, _)| feeding.contains(*peer));
                for (peer, synced) in peers {
                    let silent = table.asking(*peer).map(|heard| now.since(heard));
                    let stuck = silent.is_some_and(|ms| ms >= ask_timeout);
                    // A sync in its final phase needs no more messages, so it cannot time out.
                    if stuck && !table.is_finishing(*peer) {
                        table.abandon(*peer);
                    }
                    if table.asking(*peer).is_none() {
                        state.parts.remove(peer);
                    }
                    if !table.differs(*peer) {
                        state.differs.remove(peer);
                    }
                    let lag = table.behind(*peer, now);
                    // Too many removed-ahead dots trigger a sync only if the peer is ahead: no peer
                    // can fill the gaps of an origin that died before sending its ops.
                    let behind = lag >= sync_interval || too_far && lag > 0;
                    // During its first filling, a table syncs with one peer at a time.
                    let waits = !state.synced && (filling || !state.filled || !first);
                    if silent.is_none() && (behind || !synced) && !waits || stuck {
                        wanted.push((*peer, *id));
                        first = false;
                    }
                }
            });
        }
        wanted.extend(self.differing(now, awake));
        for (peer, table) in wanted {
            self.ask(now, peer, table);
        }
    }

    /// Finds tables whose fingerprint has long differed from a peer's, although both have seen the
    /// same writes. A brief difference is normal: one node removes expired values before the other.
    /// A lasting one means that a node lacks dots of a process that died before it had linked with
    /// every node. A sync repairs that.
    fn differing(&mut self, now: Millis, awake: &[TableId]) -> Vec<(Incarnation, TableId)> {
        let mut found = Vec::new();
        for id in awake {
            let Some(state) = self.tables.get_mut(id) else { continue };
            for peer in state.peers.keys() {
                // A paused table removes no expired values, so its fingerprint is bound to differ.
                let differs =
                    |table: &mut Table<T::Store>| table.differs(*peer) && !table.is_paused();
                if !self.host.with(*id, differs) {
                    continue;
                }
                let expired = self.host.with(*id, |table| table.expired());
                let since = state.differs.entry(*peer).or_insert((now, expired));
                // While values expire, the fingerprints differ for a moment after each of them.
                if since.1 != expired {
                    *since = (now, expired);
                }
                if now.since(since.0) >= 5 * self.settings.sync_interval {
                    since.0 = now;
                    found.push((*peer, *id));
                }
            }
        }
        for (peer, table) in &found {
            let notice = Notice::Differs { table: *table, peer: *peer };
            self.effects.push(Effect::Notice(notice));
        }
        found
    }

    /// Asks the driver to apply the policy to tables with siblings. The driver schedules table
    /// upkeep separately.
    pub(super) fn judge_siblings(&mut self, awake: &[TableId]) {
        let leads = *self.leader() == self.settings.id;
        for id in awake {
            let Some(state) = self.tables.get(id) else { continue };
            if self.host.with(*id, |table| table.has_siblings()) {
                let keeps = state.declaration.owner_down == OwnerDown::Keep;
                // Tables that hide write no outcomes: siblings may have several owners, and an
                // outcome has only one.
                let resolves = leads && keeps && state.writable;
                self.effects.push(Effect::Judge { table: *id, leads: resolves });
            }
        }
    }
}
