//! The leader of each table, and the requests of this node (rule 12).
//!
//! A table's leader is the lowest node among this one and its linked peers whose copy is open. Each
//! node judges by its own links, so two nodes may both believe that they lead. *Leases* keep them
//! from executing a request twice: every node grants one lease for each table to one leader at a
//! time. A leader executes only while it holds the lease of every linked node, and has synced with
//! each since it was granted. Leases are numbered, so that a late one is not taken for a newer one.
//! No lease is granted before somebody requests an atomic operation.

use super::tables::TableState;
use super::{Effect, Node, Tables};
use crate::atomic::{Reply, Request, RequestId};
use crate::id::{Incarnation, NodeId, TableId};
use crate::members::Known;
use crate::message::{AtomicMessage, Message};
use crate::sync::Aim;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// Milliseconds after which a request is sent again to a leader that was not ready for it.
const AGAIN: u64 = 20;

/// Longest pause in milliseconds between two attempts. The pause doubles with each attempt.
const LONGEST_PAUSE: u64 = 640;

/// Milliseconds for which a request waits for a leader that was cut off, which may come back or
/// turn out to have ended. A longer wait would delay later requests.
const IN_DOUBT: u64 = 1_000;

/// The leadership of one table, as this node knows it.
#[derive(Default, Debug)]
pub(super) struct Leadership {
    /// The linked peers that have announced that their copy of the table is open.
    ready: BTreeSet<Incarnation>,
    /// The linked peers that know that our copy is open.
    told: BTreeSet<Incarnation>,
    /// The leader to which this node has granted its lease.
    granted_to: Option<Holder>,
    /// The leases of peers that this node holds or has requested.
    held: BTreeMap<Incarnation, Lease>,
    /// True if any client has requested an atomic operation since the node started.
    wanted: bool,
    /// True if the table may execute atomic operations here.
    leads: bool,
    /// Sequence number of this node's last write as the leader.
    written: u64,
    /// Earliest time of the next lease request, after one was denied.
    again: Millis,
}

/// The holder of this node's lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Holder {
    ThisNode,
    /// A peer that leads, and that peer's number for the lease.
    Peer(Incarnation, u64),
}

/// The lease of a peer, as the leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lease {
    /// The leader has requested the lease.
    Requested(u64),
    /// The leader has the lease, but has not synced with the peer since it was granted.
    Granted {
        number: u64,
        /// True if the sync after the grant has begun.
        syncing: bool,
    },
    /// The leader has the lease, and all writes that the peer had at the time of the grant.
    Synced(u64),
}

impl Lease {
    fn number(self) -> u64 {
        match self {
            Lease::Requested(number) | Lease::Granted { number, .. } | Lease::Synced(number) => {
                number
            }
        }
    }
}

impl Leadership {
    /// Returns true if this node holds the leases that it needs, and no others.
    pub(super) fn is_settled(&self, is_leader: bool) -> bool {
        if is_leader { self.leads || !self.is_in_use() } else { self.held.is_empty() }
    }

    fn is_in_use(&self) -> bool {
        self.wanted || self.granted_to.is_some() || !self.held.is_empty()
    }

    /// True if the linked peer said that its copy is open.
    pub(super) fn is_ready(&self, peer: Incarnation) -> bool {
        self.ready.contains(&peer)
    }

    pub(super) fn unlinked(&mut self, peer: Incarnation) {
        self.ready.remove(&peer);
        self.told.remove(&peer);
        self.held.remove(&peer);
        // Both ends forget a lease when the link breaks, so this node can grant its own to another
        // leader.
        if matches!(self.granted_to, Some(Holder::Peer(leader, _)) if leader == peer) {
            self.granted_to = None;
        }
    }
}

/// A leader whose link broke before it answered a request.
#[derive(Clone, Copy, Debug)]
struct Lost {
    leader: Incarnation,
    since: Millis,
}

/// A request of this node that has no answer yet.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) table: TableId,
    request: Request,
    /// The leader that was asked, if it may still answer.
    asked: Option<Incarnation>,
    /// Name of the last leader that was asked and may have executed the request.
    doubt: Option<String>,
    /// An earlier leader whose link broke before it answered this request.
    unanswered: Option<Lost>,
    /// Current retry backoff in milliseconds, after replies that the leader was not ready.
    pause: u64,
    /// Earliest time of the next attempt.
    not_before: Millis,
}

impl<T: Tables> Node<T> {
    /// Returns the id for the next request of this node, and the number below which all its
    /// requests are done.
    pub fn next_request(&mut self) -> (RequestId, u64) {
        self.last_request += 1;
        let number = self.last_request;
        // Leaders forget the requests below the floor, because nobody will ask for them again.
        let floor = self.pending.keys().next().map_or(number, |first| *first);
        (RequestId { origin: self.settings.id.incarnation(), number }, floor)
    }

    /// Sends an atomic request to the leader of `table`, and retries with each new leader until
    /// [`Effect::Answered`] or [`Node::give_up`]. The request must have the id and the floor that
    /// [`Node::next_request`] returned last.
    pub fn request(&mut self, now: Millis, table: TableId, request: Request) -> Vec<Effect> {
        let pending = Pending {
            table,
            request,
            asked: None,
            doubt: None,
            unanswered: None,
            pause: 0,
            not_before: now,
        };
        let number = pending.request.id.number;
        self.pending.insert(number, Box::new(pending));
        self.wake(table);
        self.ask_leader(now, number, table);
        core::mem::take(&mut self.effects)
    }

    /// Starts collecting the leases of `table`, if this node is its leader. Without this call,
    /// leases are collected only at the first request.
    pub fn collect_leases(&mut self, now: Millis, table: TableId) -> Vec<Effect> {
        let leads = self.table_leader(table).is_some_and(|leader| *leader == self.settings.id);
        if let Some(state) = self.tables.get_mut(&table).filter(|_| leads) {
            state.leadership.wanted = true;
            self.drive_leases(now, table);
        }
        core::mem::take(&mut self.effects)
    }

    /// Number of requests issued since the oldest unanswered one, that one included.
    pub fn open_requests(&self) -> u64 {
        self.pending.keys().next().map_or(0, |first| self.last_request + 1 - first)
    }

    /// Drops a request that no caller waits for any more. The request may have been executed, or
    /// may still be.
    pub fn give_up(&mut self, id: RequestId) {
        self.pending.remove(&id.number);
    }

    /// Ends the pending requests of a dropped table as uncertain, because they may have been
    /// executed.
    pub(super) fn end_requests(&mut self, table: TableId) {
        let effects = &mut self.effects;
        self.pending.retain(|_, pending| {
            let stays = pending.table != table;
            if !stays {
                let id = pending.request.id;
                effects.push(Effect::Answered { id, reply: Reply::Uncertain });
            }
            stays
        });
    }

    /// Returns the name of the last node that received an unanswered request and may have executed
    /// it.
    pub fn asked(&self, id: RequestId) -> Option<&str> {
        self.pending.get(&id.number)?.doubt.as_deref()
    }

    /// The node that leads the table on this node's island, as far as this node knows.
    pub fn table_leader(&self, table: TableId) -> Option<&NodeId> {
        let state = self.tables.get(&table)?;
        // A peer whose table is held apart belongs to another island, with a leader of its own.
        let ready = state.leadership.ready.iter().filter(|peer| state.peers.contains_key(*peer));
        let peers = ready.filter_map(|peer| self.links.get(peer)).map(|link| &link.peer);
        let peers = peers.filter(|peer| self.stays(peer));
        peers.chain(state.writable.then_some(&self.settings.id)).min()
    }

    pub(super) fn on_atomic(
        &mut self,
        now: Millis,
        from: Incarnation,
        table: TableId,
        body: AtomicMessage,
    ) {
        let leader = self.table_leader(table).map(NodeId::incarnation);
        let Some(state) = self.tables.get_mut(&table) else { return };
        let leadership = &mut state.leadership;
        let mut send = |body| {
            let message = Message::Atomic { table, body };
            self.effects.push(Effect::Send { to: from, message });
        };
        match body {
            AtomicMessage::Ready => {
                leadership.ready.insert(from);
            }
            AtomicMessage::RequestLease { lease } => {
                // During a split, two leaders may ask. This node grants its lease to one of them.
                if leadership.granted_to.is_none() && leader == Some(from) {
                    leadership.granted_to = Some(Holder::Peer(from, lease));
                    send(AtomicMessage::GrantLease { lease });
                } else {
                    send(AtomicMessage::DenyLease { lease });
                }
            }
            AtomicMessage::GrantLease { lease } => {
                if leadership.held.get(&from) == Some(&Lease::Requested(lease)) {
                    leadership.held.insert(from, Lease::Granted { number: lease, syncing: false });
                } else {
                    // The grant arrived after its request was abandoned, so release the lease at
                    // once.
                    send(AtomicMessage::ReleaseLease { lease });
                }
            }
            AtomicMessage::DenyLease { lease } => {
                if leadership.held.get(&from) == Some(&Lease::Requested(lease)) {
                    leadership.held.remove(&from);
                    // The peer may still see another leader, or wait for a lease to be released.
                    leadership.again = now.plus(AGAIN);
                }
            }
            AtomicMessage::ReleaseLease { lease } => {
                if leadership.granted_to == Some(Holder::Peer(from, lease)) {
                    leadership.granted_to = None;
                }
            }
            AtomicMessage::Request(request) => {
                // From the first request on, the leader collects leases.
                leadership.wanted = true;
                // Forwarded even without leases: `Table::serve` then tells the asker to retry.
                self.effects.push(Effect::Serve { table, to: from, request });
            }
            AtomicMessage::Reply { id, attempt, reply } => self.on_reply(now, id, attempt, reply),
        }
    }

    /// Handles the reply to a request of this node, from this node or another.
    pub(super) fn on_reply(&mut self, now: Millis, id: RequestId, attempt: u32, reply: Reply) {
        let Some(pending) = self.pending.get_mut(&id.number) else { return };
        // An answer to an earlier attempt does not settle the last one, unless the operation was
        // executed.
        if attempt != pending.request.attempt && !reply.is_done() {
            return;
        }
        if reply == Reply::Again {
            pending.pause = (2 * pending.pause).clamp(AGAIN, LONGEST_PAUSE);
            pending.asked = None;
            pending.not_before = now.plus(pending.pause);
            // This leader executed nothing, but an earlier leader that never answered may have
            // executed the request.
            pending.doubt = pending.doubt.take().filter(|_| pending.unanswered.is_some());
            return;
        }
        self.pending.remove(&id.number);
        self.effects.push(Effect::Answered { id, reply });
    }

    /// Notes that a sync of `table` with `peer` is complete.
    pub(super) fn on_lease_synced(&mut self, peer: Incarnation, table: TableId) {
        let Some(state) = self.tables.get_mut(&table) else { return };
        if let Some(lease) = state.leadership.held.get_mut(&peer)
            && let Lease::Granted { number, syncing: true } = *lease
        {
            *lease = Lease::Synced(number);
        }
    }

    /// Takes the steps that follow from a change of leader or links: announces open copies,
    /// requests and releases leases, and sends requests.
    pub(super) fn drive_leadership(&mut self, now: Millis, concerned: &[TableId]) {
        self.tell_ready(concerned);
        for id in concerned {
            if self.tables.get(id).is_some_and(|state| state.leadership.is_in_use()) {
                self.drive_leases(now, *id);
            }
        }
        self.send_requests(now);
    }

    fn tell_ready(&mut self, concerned: &[TableId]) {
        for table in concerned {
            let Some(state) = self.tables.get_mut(table).filter(|state| state.writable) else {
                continue;
            };
            let leadership = &mut state.leadership;
            // Usually every peer has been told already.
            if leadership.told.len() == state.peers.len() {
                continue;
            }
            leadership.told.retain(|peer| state.peers.contains_key(peer));
            for peer in state.peers.keys() {
                if leadership.told.insert(*peer) {
                    let message = Message::Atomic { table: *table, body: AtomicMessage::Ready };
                    self.effects.push(Effect::Send { to: *peer, message });
                }
            }
        }
    }

    fn drive_leases(&mut self, now: Millis, table: TableId) {
        let leads = self.table_leader(table).is_some_and(|leader| *leader == self.settings.id);
        let Some(state) = self.tables.get_mut(&table) else { return };
        let leadership = &mut state.leadership;
        if leads {
            // A leader needs its own lease too, which another leader may still hold.
            leadership.granted_to = leadership.granted_to.or(Some(Holder::ThisNode));
        } else if leadership.granted_to == Some(Holder::ThisNode) {
            leadership.granted_to = None;
        }
        let synced = |peer| matches!(leadership.held.get(peer), Some(Lease::Synced(_)));
        let serves = leads
            && leadership.granted_to == Some(Holder::ThisNode)
            && state.peers.keys().all(synced);
        if serves != leadership.leads {
            leadership.leads = serves;
            // Read the last write under the lock that ends the leadership, so that no write of the
            // leader is missed.
            leadership.written = self.host.with(table, |table| {
                table.set_leads(serves);
                table.last_written()
            });
        }
        self.release_leases(leads, table);
        if leads && !serves {
            self.request_leases(now, table);
        }
    }

    /// Releases the leases that this node must not hold any more. Each peer must first acknowledge
    /// all writes that this node made as leader: messages overtake ops, and the next leader relies
    /// on the writes that the peer has.
    fn release_leases(&mut self, leads: bool, table: TableId) {
        let Some(TableState { leadership, peers, .. }) = self.tables.get_mut(&table) else {
            return;
        };
        let written = leadership.written;
        leadership.held.retain(|peer, lease| {
            if leads && peers.contains_key(peer) {
                return true;
            }
            let behind = self.host.with(table, |table| {
                table.contacts().any(|(to, contact)| to == *peer && contact.acked() < written)
            });
            if !behind {
                let body = AtomicMessage::ReleaseLease { lease: lease.number() };
                let message = Message::Atomic { table, body };
                self.effects.push(Effect::Send { to: *peer, message });
            }
            behind
        });
    }

    /// Requests the missing leases, and a sync after each that was granted.
    fn request_leases(&mut self, now: Millis, table: TableId) {
        let Some(TableState { leadership, peers, .. }) = self.tables.get_mut(&table) else {
            return;
        };
        let mut syncs = Vec::new();
        for peer in peers.keys() {
            match leadership.held.get_mut(peer) {
                None if now >= leadership.again => {
                    self.last_lease += 1;
                    let lease = self.last_lease;
                    leadership.held.insert(*peer, Lease::Requested(lease));
                    let message =
                        Message::Atomic { table, body: AtomicMessage::RequestLease { lease } };
                    self.effects.push(Effect::Send { to: *peer, message });
                }
                // A sync that is under way may have begun before the lease was granted.
                Some(Lease::Granted { syncing, .. }) if !*syncing => {
                    let open = self.host.with(table, |table| table.asking(*peer).is_some());
                    if !open {
                        *syncing = true;
                        syncs.push(*peer);
                    }
                }
                _ => {}
            }
        }
        for peer in syncs {
            self.ask_for(now, peer, table, Aim::Join);
        }
    }

    /// Sends the requests that are due to the leaders of their tables.
    fn send_requests(&mut self, now: Millis) {
        let unasked = self.pending.values().filter(|pending| pending.asked.is_none());
        let due = unasked.filter(|pending| now >= pending.not_before);
        let due: Vec<(u64, TableId)> =
            due.map(|pending| (pending.request.id.number, pending.table)).collect();
        for (number, table) in due {
            self.ask_leader(now, number, table);
        }
    }

    /// Sends a request to the leader of the table, if there is one.
    fn ask_leader(&mut self, now: Millis, number: u64, table: TableId) {
        let Some(leader) = self.table_leader(table).map(NodeId::incarnation) else { return };
        if self.is_in_doubt(now, number, leader) {
            return;
        }
        let here = leader == self.settings.id.incarnation();
        if here && !self.tables.get(&table).is_some_and(|state| state.leadership.leads) {
            // Leases are collected only from the first request on. A node without peers can serve
            // immediately.
            if let Some(state) = self.tables.get_mut(&table).filter(|s| !s.leadership.wanted) {
                state.leadership.wanted = true;
                self.drive_leases(now, table);
            }
            if !self.tables.get(&table).is_some_and(|state| state.leadership.leads) {
                return;
            }
        }
        let name = match self.links.get(&leader) {
            Some(link) => &link.peer.name,
            None => &self.settings.id.name,
        };
        let Some(pending) = self.pending.get_mut(&number) else { return };
        pending.doubt = Some(name.clone());
        pending.asked = Some(leader);
        // The reply repeats the attempt number, so that replies to earlier attempts can be
        // recognised.
        pending.request.attempt += 1;
        let request = pending.request.clone();
        self.effects.push(if here {
            Effect::Serve { table, to: leader, request }
        } else {
            let message = Message::Atomic { table, body: AtomicMessage::Request(request) };
            Effect::Send { to: leader, message }
        });
    }

    /// Returns true if a request must not go to `leader`, because an earlier leader runs on another
    /// island and may have executed it there: both executions would count after the join. After a
    /// time limit the request ends as uncertain.
    fn is_in_doubt(&mut self, now: Millis, number: u64, leader: Incarnation) -> bool {
        let Some(pending) = self.pending.get(&number) else { return false };
        let Some(lost) = pending.unanswered.filter(|lost| lost.leader != leader) else {
            return false;
        };
        let state = self.tables.get(&pending.table);
        // The two leaders must also be linked: only then can the new leader get the old leader's
        // writes.
        let meets = |known: &Known| known.member.linked_to.contains(&lost.leader);
        let is_back = state.is_some_and(|state| state.peers.contains_key(&lost.leader))
            && self.members.find(leader).is_some_and(meets);
        if is_back || self.members.has_ended(lost.leader) {
            return false;
        }
        if now.since(lost.since) >= IN_DOUBT {
            let id = pending.request.id;
            self.pending.remove(&number);
            self.effects.push(Effect::Answered { id, reply: Reply::Uncertain });
        }
        true
    }

    /// Repeats the open requests that were sent to `peer`, because its link is gone or dropped
    /// messages. With `table`, only those of that table. A request that was executed already is not
    /// executed again, because the next leader knows its id.
    pub(super) fn ask_again(&mut self, now: Millis, peer: Incarnation, table: Option<TableId>) {
        let concerned = |pending: &&mut Box<Pending>| {
            pending.asked == Some(peer) && table.is_none_or(|table| table == pending.table)
        };
        for pending in self.pending.values_mut().filter(concerned) {
            pending.asked = None;
            pending.not_before = now;
            pending.unanswered = Some(Lost { leader: peer, since: now });
        }
    }
}
