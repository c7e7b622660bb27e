//! This node's requests to the leader of one table, from the call to the answer (rule 12).
//!
//! A request is sent only while the leader is known to answer on the current route. A *probe*
//! checks that: on a new route, after a refusal, and when replies are late. So few requests are on
//! their way when a leader is lost.

use super::event::{Effect, Effects};
use crate::atomic::{Asking, Reply, Request, RequestId};
use crate::clock::Dot;
use crate::id::{Incarnation, TableId};
use crate::message::{AtomicMessage, Message};
use crate::route::Following;
use crate::time::Millis;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

/// Milliseconds without a reply after which new requests wait for the answer to a probe. Also the
/// interval of probes that get no answer.
const LATE: u64 = 200;

/// Milliseconds between two probes of a leader that does not execute requests yet.
const AGAIN: u64 = 20;

/// Milliseconds for which a request waits for a leader that was lost, and may come back.
const IN_DOUBT: u64 = 1_000;

/// Milliseconds after which a relayed request is repeated, because a relay may have dropped its
/// queue. The pause doubles with each attempt.
const REPEAT: u64 = 1_000;

/// Longest life of a request in milliseconds. Nodes remember executed requests for twice as long.
const LONGEST: u64 = 300_000;

/// Number of requests that may be sent from the oldest unanswered one on. Every node remembers the
/// results of that many.
const WINDOW: u64 = 1_024;

/// Bytes of unanswered requests beyond which no more are sent: half of a link's queue.
const WINDOW_BYTES: usize = 4 << 20;

/// The requests of this node to one table that have no answer yet.
#[derive(Debug)]
pub(super) struct Requests {
    table: TableId,
    way: Option<Way>,
    contact: Contact,
    /// The requests that were never sent, oldest first.
    queue: VecDeque<Pending>,
    /// The requests that were sent at least once, by their numbers.
    open: BTreeMap<u64, Pending>,
    /// Size of the operations in `open`.
    open_bytes: usize,
    /// Number of requests that have ever left `queue`.
    admitted: u64,
}

/// The route on which requests are sent.
#[derive(Debug)]
struct Way {
    /// This node first, the leader last.
    path: Vec<Incarnation>,
    serial: u64,
}

/// The state of the conversation with the leader.
#[derive(Clone, Copy, Debug)]
enum Contact {
    /// Requests are sent. The leader has owed a reply since this time, if it owes one.
    Open { since: Millis },
    /// Replies are late: the leader is busy or lost. The time limits of requests do not run.
    Late { probe_at: Millis },
    /// There is no leader, or it has not said that it executes requests.
    Absent { probe_at: Millis },
}

#[derive(Debug)]
struct Pending {
    request: Request,
    timeout: u64,
    created: Millis,
    /// Position among the admitted requests.
    place: u64,
    stage: Stage,
    /// Start of the wait for a leader, which `timeout` limits.
    leaderless: Option<Millis>,
    /// The leaders that left an attempt unanswered, and so may have executed the request.
    doubts: Vec<Doubt>,
}

#[derive(Debug)]
enum Stage {
    Unsent,
    Sent {
        leader: Incarnation,
        /// The peer that was given the request; this node if it leads.
        by: Incarnation,
        at: Millis,
    },
    /// The leader has answered, and this node lacks the write that the reply names.
    Arriving {
        leader: Incarnation,
        reply: Reply,
    },
}

#[derive(Clone, Copy, Debug)]
struct Doubt {
    leader: Incarnation,
    /// The first attempt that this leader left unanswered.
    attempt: u32,
    since: Millis,
}

/// Facts outside of the requests that decide their fate.
pub(super) trait Witness {
    /// Returns true if this node has the write `dot`, and all earlier writes of its origin.
    fn has(&self, dot: Dot) -> bool;

    /// Returns true if the process seems to have ended, so that no answer is expected from it.
    fn has_ended(&self, process: Incarnation) -> bool;
}

impl Way {
    fn leader(&self) -> Incarnation {
        self.path[self.path.len() - 1]
    }

    fn first_hop(&self) -> Incarnation {
        *self.path.get(1).unwrap_or(&self.path[0])
    }

    fn send(&self, table: TableId, body: AtomicMessage) -> Effect {
        let body = match (self.path.len(), body) {
            (1, AtomicMessage::Request(request)) => {
                return Effect::Serve { table, to: self.leader(), request };
            }
            (2, body) => body,
            (_, body) => {
                let path = self.path.clone();
                AtomicMessage::Relayed { path, serial: self.serial, body: body.into() }
            }
        };
        Effect::Send { to: self.first_hop(), message: Message::Atomic { table, body } }
    }
}

impl Pending {
    /// Notes that the last attempt may get no reply.
    fn interrupt(&mut self, now: Millis) {
        let Stage::Sent { leader, .. } = self.stage else { return };
        self.stage = Stage::Unsent;
        self.leaderless = None;
        if self.request.is_recall {
            return;
        }
        match self.doubts.iter_mut().find(|doubt| doubt.leader == leader) {
            Some(doubt) => doubt.since = now,
            None => self.doubts.push(Doubt { leader, attempt: self.request.attempt, since: now }),
        }
    }

    /// Returns true if `leader` may answer only from its memory; `None` while it is better to wait.
    ///
    /// Nothing proves that the write of another leader is gone. A firewall can make a process seem
    /// to have ended, and the write of one that has ended may return with its snapshot.
    fn is_recall(&self, now: Millis, leader: Incarnation, seen: &impl Witness) -> Option<bool> {
        let others = || self.doubts.iter().filter(|doubt| doubt.leader != leader);
        let is_over = |it: &Doubt| now.since(it.since) >= IN_DOUBT || seen.has_ended(it.leader);
        others().all(is_over).then(|| others().next().is_some())
    }

    fn send(&mut self, now: Millis, table: TableId, way: &Way, floor: u64) -> Effect {
        self.stage = Stage::Sent { leader: way.leader(), by: way.first_hop(), at: now };
        self.request.floor = floor;
        self.request.attempt += 1;
        way.send(table, AtomicMessage::Request(self.request.clone()))
    }

    /// Returns true if the request has waited for longer than it may.
    fn is_over(&self, now: Millis) -> bool {
        let limit = match self.stage {
            Stage::Unsent => self.timeout,
            Stage::Sent { .. } => u64::MAX,
            Stage::Arriving { .. } => IN_DOUBT,
        };
        now.since(self.created) >= LONGEST
            || self.leaderless.is_some_and(|since| now.since(since) >= limit)
    }

    /// The leader that may have executed the request.
    fn suspect(&self) -> Option<Incarnation> {
        let last = match self.stage {
            Stage::Unsent => None,
            Stage::Sent { leader, .. } | Stage::Arriving { leader, .. } => Some(leader),
        };
        self.doubts.first().map(|doubt| doubt.leader).or(last)
    }

    fn answered(&self, reply: Reply) -> Effect {
        Effect::Answered { id: self.request.id, reply, asked: self.suspect() }
    }

    /// The answer to a request that ends without a reply.
    fn unanswered(&self) -> Effect {
        self.answered(if self.suspect().is_some() { Reply::Uncertain } else { Reply::Again })
    }
}

impl Requests {
    pub(super) fn new(table: TableId) -> Requests {
        Requests {
            table,
            way: None,
            contact: Contact::Absent { probe_at: Millis(0) },
            queue: VecDeque::new(),
            open: BTreeMap::new(),
            open_bytes: 0,
            admitted: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.open.is_empty()
    }

    /// Returns true if requests are sent to `peer`, or wait for its answer.
    pub(super) fn needs(&self, peer: Incarnation) -> bool {
        let is_with_peer = |it: &Pending| matches!(it.stage, Stage::Sent { by, .. } if by == peer);
        self.way.as_ref().is_some_and(|way| way.first_hop() == peer)
            || self.open.values().any(is_with_peer)
    }

    /// Adds a request, and sends it if the leader takes requests.
    pub(super) fn add(&mut self, now: Millis, id: RequestId, asking: Asking, out: &mut Effects) {
        let is_newest = |last: &Pending| last.request.id.number < id.number;
        assert!(self.queue.back().is_none_or(is_newest), "the floor relies on growing numbers");
        let Asking { call, copies, timeout, after } = asking;
        // A fifth of the time is left for the reply to come back.
        let patience = timeout - timeout / 5;
        let request =
            Request { id, floor: 0, attempt: 0, is_recall: false, after, call, copies, patience };
        self.queue.push_back(Pending {
            request,
            timeout: timeout.into(),
            created: now,
            place: 0,
            stage: Stage::Unsent,
            leaderless: matches!(self.contact, Contact::Absent { .. }).then_some(now),
            doubts: Vec::new(),
        });
        self.admit(now, out);
        self.probe(now, out);
    }

    /// Drops a request without an answer.
    pub(super) fn give_up(&mut self, id: RequestId) {
        if self.close(id.number).is_none()
            && let Ok(at) = self.position_in_queue(id)
        {
            self.queue.remove(at);
        }
    }

    /// Replaces the call of a request, if the request still waits for its answer.
    pub(super) fn rewrite(&mut self, id: RequestId, rewrite: impl FnOnce(&[u8]) -> Arc<[u8]>) {
        if let Some(Pending { request, .. }) = self.open.get_mut(&id.number) {
            self.open_bytes -= request.call.len();
            request.call = rewrite(&request.call);
            self.open_bytes += request.call.len();
        } else if let Ok(at) = self.position_in_queue(id) {
            let request = &mut self.queue[at].request;
            request.call = rewrite(&request.call);
        }
    }

    fn position_in_queue(&self, id: RequestId) -> Result<usize, usize> {
        self.queue.binary_search_by_key(&id.number, |it| it.request.id.number)
    }

    /// Sends a call at once, however full the window is. It is not repeated, and gets no answer.
    pub(super) fn send_aside(&self, id: RequestId, call: Arc<[u8]>, out: &mut Effects) {
        let request = Request {
            id,
            floor: 0,
            attempt: 1,
            is_recall: false,
            after: 0,
            call,
            copies: Some(1),
            patience: 0,
        };
        let body = AtomicMessage::Request(request);
        out.extend(self.way.as_ref().map(|way| way.send(self.table, body)));
    }

    /// Answers all requests, because their table is gone.
    pub(super) fn end(self, out: &mut Effects) {
        out.extend(self.open.values().chain(&self.queue).map(Pending::unanswered));
    }

    fn close(&mut self, number: u64) -> Option<Pending> {
        let pending = self.open.remove(&number)?;
        self.open_bytes -= pending.request.call.len();
        Some(pending)
    }

    /// Takes a new route. A request that went over a link of this node's own is still answered
    /// there. One that was relayed may not be.
    pub(super) fn reroute(&mut self, now: Millis, following: &Following) {
        let path = following.route.as_ref().map(|it| it.path.iter().rev().copied().collect());
        self.way = path.map(|path| Way { path, serial: following.serial });
        self.contact = Contact::Absent { probe_at: now };
        for pending in self.open.values_mut() {
            if matches!(pending.stage, Stage::Sent { leader, by, .. } if leader != by) {
                pending.interrupt(now);
            }
        }
    }

    /// Notes that the link to `peer` is gone, or has dropped messages.
    pub(super) fn interrupt(&mut self, now: Millis, peer: Incarnation) {
        for pending in self.open.values_mut() {
            if matches!(pending.stage, Stage::Sent { by, .. } if by == peer) {
                pending.interrupt(now);
            }
        }
    }

    /// Takes the leader's answer to a probe on the route with the number `serial`.
    pub(super) fn on_echo(&mut self, now: Millis, serial: u64, serves: bool) {
        if self.way.as_ref().is_some_and(|way| way.serial == serial) {
            let probe_at = now.plus(AGAIN);
            self.contact =
                if serves { Contact::Open { since: now } } else { Contact::Absent { probe_at } };
        }
    }

    /// Takes the reply to an attempt of a request.
    pub(super) fn on_reply(
        &mut self,
        now: Millis,
        (id, attempt): (RequestId, u32),
        reply: Reply,
        seen: &impl Witness,
        out: &mut Effects,
    ) {
        let Some(pending) = self.open.get_mut(&id.number) else { return };
        // The last attempt may still be executed if an earlier one did nothing.
        if attempt != pending.request.attempt && !reply.is_done() {
            return;
        }
        let leader = match pending.stage {
            Stage::Sent { leader, .. } => Some(leader),
            Stage::Unsent => pending.suspect(),
            Stage::Arriving { .. } => return,
        };
        if let Contact::Open { since } = &mut self.contact {
            *since = now;
        }
        if reply == Reply::Again {
            pending.stage = Stage::Unsent;
            pending.leaderless.get_or_insert(now);
            pending.doubts.retain(|doubt| doubt.attempt != attempt);
            self.contact = Contact::Absent { probe_at: now.plus(AGAIN) };
        } else if let Some(dot) = reply.dot().filter(|dot| !seen.has(*dot)) {
            pending.stage = Stage::Arriving { leader: leader.unwrap_or(dot.origin), reply };
            pending.leaderless = None;
        } else {
            out.push(pending.answered(reply));
            self.close(id.number);
            self.admit(now, out);
        }
    }

    /// Takes the steps that follow from time, from a new route, and from writes that have arrived.
    /// The cost grows with the number of requests.
    pub(super) fn drive(&mut self, now: Millis, seen: &impl Witness, out: &mut Effects) {
        self.finish(now, seen, out);
        self.retry(now, seen, out);
        self.admit(now, out);
        self.probe(now, out);
    }

    /// Answers the requests whose write has arrived, or whose time is over.
    fn finish(&mut self, now: Millis, seen: &impl Witness, out: &mut Effects) {
        let is_absent = matches!(self.contact, Contact::Absent { .. });
        let current = self.way.as_ref().map(Way::leader);
        self.open.retain(|_, pending| {
            let lacks_leader = match &pending.stage {
                Stage::Unsent => is_absent,
                Stage::Sent { .. } => false,
                Stage::Arriving { leader, .. } => current != Some(*leader),
            };
            if lacks_leader {
                pending.leaderless.get_or_insert(now);
            }
            out.push(match &pending.stage {
                Stage::Arriving { reply, .. } if reply.dot().is_some_and(|dot| seen.has(dot)) => {
                    pending.answered(reply.clone())
                }
                _ if pending.is_over(now) => pending.unanswered(),
                _ => return true,
            });
            self.open_bytes -= pending.request.call.len();
            false
        });
        self.queue.retain_mut(|pending| {
            pending.leaderless = pending.leaderless.or(Some(now)).filter(|_| is_absent);
            let is_over = pending.is_over(now);
            out.extend(is_over.then(|| pending.unanswered()));
            !is_over
        });
    }

    /// Sends again the requests whose last attempt was refused, or may be lost.
    fn retry(&mut self, now: Millis, seen: &impl Witness, out: &mut Effects) {
        let (Contact::Open { .. }, Some(way)) = (self.contact, &self.way) else { return };
        let Some(floor) = self.open.keys().next().copied() else { return };
        for pending in self.open.values_mut() {
            if let Stage::Sent { leader, by, at } = pending.stage
                && leader != by
                && now.since(at) >= REPEAT << pending.request.attempt.saturating_sub(1).min(5)
            {
                pending.interrupt(now);
            }
            if matches!(pending.stage, Stage::Unsent)
                && let Some(is_recall) = pending.is_recall(now, way.leader(), seen)
            {
                pending.request.is_recall = is_recall;
                out.push(pending.send(now, self.table, way, floor));
            }
        }
    }

    /// Sends new requests, as far as the window has room.
    fn admit(&mut self, now: Millis, out: &mut Effects) {
        let (Contact::Open { since }, Some(way)) = (&mut self.contact, &self.way) else { return };
        if self.open.is_empty() {
            *since = now;
        }
        while self.open_bytes < WINDOW_BYTES
            && self.open.values().next().is_none_or(|it| self.admitted - it.place < WINDOW)
            && let Some(mut pending) = self.queue.pop_front()
        {
            let number = pending.request.id.number;
            // Leaders forget the requests below the floor, because nobody asks for them again.
            let floor = self.open.keys().next().copied().unwrap_or(number);
            pending.place = self.admitted;
            self.admitted += 1;
            self.open_bytes += pending.request.call.len();
            out.push(pending.send(now, self.table, way, floor));
            self.open.insert(number, pending);
        }
    }

    /// Probes the leader if that is due. This node needs no probe to know if it serves itself.
    fn probe(&mut self, now: Millis, out: &mut Effects) {
        let Some(way) = self.way.as_ref().filter(|way| way.path.len() > 1) else { return };
        let next = now.plus(LATE);
        self.contact = match self.contact {
            _ if self.is_empty() => return,
            Contact::Open { since } if now.since(since) >= LATE => Contact::Late { probe_at: next },
            Contact::Late { probe_at } if now >= probe_at => Contact::Late { probe_at: next },
            Contact::Absent { probe_at } if now >= probe_at => Contact::Absent { probe_at: next },
            _ => return,
        };
        out.push(way.send(self.table, AtomicMessage::Probe { serial: way.serial }));
    }
}
