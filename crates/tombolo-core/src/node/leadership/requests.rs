//! This node's requests to the leader of one table, from the call to the reply
//! (rule "Requests to the leader", rule "At most once").
//!
//! # Probes
//!
//! A request that is in flight when its leader is lost has an uncertain result. To keep such
//! requests rare, requests are sent only while the leader is known to reply on the current route. A
//! *probe* checks whether the leader replies. It is sent on a new route, after a refusal, and when
//! replies are late.
//!
//! # Retries
//!
//! Suppose that node B sends `INCR` to leader A, and the link breaks before the reply. The attempt
//! is now *in doubt*:
//!
//! - If A is still the leader, B simply repeats the request. A remembers its id, and does not
//!   execute it twice.
//! - If C is the new leader, A may have executed the request on another side of a partition. So B
//!   waits briefly for A to return, and then sends C a *lookup-only* request. C repeats the reply
//!   if it has A's op, and otherwise replies `Uncertain`.
//!
//! Invariant: while an attempt at one leader is in doubt, no other leader is asked to execute the
//! request. So a request takes effect at most once.
//!
//! # The floor
//!
//! Nodes remember executed requests in order to recognise repetitions. To keep that memory small,
//! each request carries the *floor*: the lowest request number for which this node may still await
//! a reply. Nodes forget this node's earlier requests.

use crate::causality::Dot;
use crate::id::{Incarnation, TableId};
use crate::message::{AtomicMessage, Following, Message};
use crate::node::event::{Effect, Effects};
use crate::request::{NewRequest, Reply, Request, RequestId};
use crate::time::Millis;
use crate::timeouts::{
    LOST_LEADER_WAIT, MAX_REQUEST_AGE, NOT_READY_PROBE_INTERVAL, RELAY_RETRY_INTERVAL,
    REPLY_LATE_AFTER,
};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The number of requests that may be in flight, counted from the oldest one without a reply. Every
/// node may have to remember that many replies.
const REQUEST_WINDOW: u64 = 1_024;

/// The bytes of requests in flight beyond which no more are sent. That is half of a link's queue.
const REQUEST_WINDOW_BYTES: usize = 4 << 20;

/// This node's requests to one table that have no reply yet. They wait in `queue`, and move to
/// `open` when they are first sent.
///
/// Invariant: every request in `open` has a lower number than the requests in `queue`. So the first
/// request in `open` is the oldest without a reply, and its number is the [floor](Request::floor)
/// below which other nodes may forget this node's requests. `open_bytes` is the size of the calls
/// in `open`.
#[derive(Debug)]
pub(crate) struct Requests {
    table: TableId,
    leader_path: Option<LeaderPath>,
    contact: LeaderContact,
    /// The requests that were never sent, oldest first.
    queue: VecDeque<PendingRequest>,
    /// The requests that were sent at least once, by their numbers.
    open: BTreeMap<u64, PendingRequest>,
    /// The total size of the encoded operations in `open`, in bytes.
    open_bytes: usize,
    /// Number of requests that have ever left `queue`.
    admitted: u64,
}

/// The chain of links on which this node sends its requests to the leader.
#[derive(Debug)]
struct LeaderPath {
    /// This node first, the leader last.
    path: Vec<Incarnation>,
    serial: u64,
}

/// Whether the leader is known to reply on the current route.
#[derive(Clone, Copy, Debug)]
enum LeaderContact {
    /// The leader replies, so requests are sent. `since` is the time of its last reply, or of the
    /// first request after an idle period. It shows when replies become late.
    Open { since: Millis },
    /// Replies are late, so the leader is busy or lost. New requests wait, but their timeouts do
    /// not run.
    Late { probe_at: Millis },
    /// There is no leader, or it has not said that it executes requests.
    Absent { probe_at: Millis },
}

#[derive(Debug)]
struct PendingRequest {
    request: Request,
    timeout: u64,
    created: Millis,
    /// The value of `Requests::admitted` when the request was first sent. The difference from the
    /// current value is the number of requests sent since, which [`REQUEST_WINDOW`] limits.
    position: u64,
    stage: RequestStage,
    /// The time since which the request has had no usable leader. A request that waits to be sent
    /// times out once that has lasted for `timeout`.
    leaderless: Option<Millis>,
    /// The attempts that got no reply, one for each leader. Those leaders may have executed the
    /// request.
    in_doubt: Vec<InDoubtAttempt>,
}

#[derive(Debug)]
enum RequestStage {
    Unsent,
    Sent {
        leader: Incarnation,
        /// The first hop of the request: the peer that it was sent to, or this node if it leads.
        by: Incarnation,
        at: Millis,
    },
    /// The leader has replied that it made a write, but that write has not reached this node yet.
    /// The caller gets the reply only afterwards, so that it can read its own write.
    Arriving {
        leader: Incarnation,
        reply: Reply,
    },
}

#[derive(Clone, Copy, Debug)]
struct InDoubtAttempt {
    leader: Incarnation,
    /// The first attempt at this leader that got no reply.
    attempt: u32,
    since: Millis,
}

/// The facts about the table and the peers that the requests depend on.
pub(crate) trait RequestContext {
    /// Returns true if this node has the write `dot`, and all earlier writes of its origin.
    fn has(&self, dot: Dot) -> bool;

    /// Returns true if the process seems to have ended, so that no reply is expected from it.
    fn has_ended(&self, process: Incarnation) -> bool;
}

impl LeaderPath {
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

impl PendingRequest {
    /// Records that the last attempt may get no reply, so the request must be sent again. That
    /// attempt is now *in doubt*: its leader may or may not have executed it.
    fn interrupt(&mut self, now: Millis) {
        let RequestStage::Sent { leader, .. } = self.stage else { return };
        self.stage = RequestStage::Unsent;
        self.leaderless = None;
        if self.request.is_lookup_only {
            return;
        }
        match self.in_doubt.iter_mut().find(|unanswered| unanswered.leader == leader) {
            Some(unanswered) => unanswered.since = now,
            None => self.in_doubt.push(InDoubtAttempt {
                leader,
                attempt: self.request.attempt,
                since: now,
            }),
        }
    }

    /// Decides how to send the request to `leader`, given the earlier attempts that got no reply:
    ///
    /// - `Some(false)`: no other leader may have executed the request, so `leader` may execute it.
    /// - `None`: another leader may have executed it. The request waits briefly for that leader to
    ///   return.
    /// - `Some(true)`: that wait is over. The request must be *lookup-only*: `leader` may repeat a
    ///   result that it knows, but must not execute the request.
    ///
    /// That holds even if the other leader seems to have ended. A firewall can make a running
    /// process look dead, and the write of a dead process may return with its snapshot.
    fn is_lookup_only(
        &self,
        now: Millis,
        leader: Incarnation,
        facts: &impl RequestContext,
    ) -> Option<bool> {
        let others = || self.in_doubt.iter().filter(|unanswered| unanswered.leader != leader);
        let is_over = |it: &InDoubtAttempt| {
            now.since(it.since) >= LOST_LEADER_WAIT || facts.has_ended(it.leader)
        };
        others().all(is_over).then(|| others().next().is_some())
    }

    fn send(
        &mut self,
        now: Millis,
        table: TableId,
        leader_path: &LeaderPath,
        floor: u64,
    ) -> Effect {
        self.stage = RequestStage::Sent {
            leader: leader_path.leader(),
            by: leader_path.first_hop(),
            at: now,
        };
        self.request.floor = floor;
        self.request.attempt += 1;
        leader_path.send(table, AtomicMessage::Request(self.request.clone()))
    }

    /// Returns true if the request has timed out.
    fn is_over(&self, now: Millis) -> bool {
        let limit = match self.stage {
            RequestStage::Unsent => self.timeout,
            RequestStage::Sent { .. } => u64::MAX,
            RequestStage::Arriving { .. } => LOST_LEADER_WAIT,
        };
        now.since(self.created) >= MAX_REQUEST_AGE
            || self.leaderless.is_some_and(|since| now.since(since) >= limit)
    }

    /// The leader that may have executed the request.
    fn suspect(&self) -> Option<Incarnation> {
        let last = match self.stage {
            RequestStage::Unsent => None,
            RequestStage::Sent { leader, .. } | RequestStage::Arriving { leader, .. } => {
                Some(leader)
            }
        };
        self.in_doubt.first().map(|unanswered| unanswered.leader).or(last)
    }

    fn reply_effect(&self, reply: Reply) -> Effect {
        Effect::Replied { id: self.request.id, reply, executor: self.suspect() }
    }

    /// The effect for a request that ends without a reply: `Uncertain` if a leader may have
    /// executed it, and otherwise `Retry`.
    fn no_reply_effect(&self) -> Effect {
        self.reply_effect(if self.suspect().is_some() { Reply::Uncertain } else { Reply::Retry })
    }
}

impl Requests {
    pub(crate) fn new(table: TableId) -> Requests {
        Requests {
            table,
            leader_path: None,
            contact: LeaderContact::Absent { probe_at: Millis(0) },
            queue: VecDeque::new(),
            open: BTreeMap::new(),
            open_bytes: 0,
            admitted: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.open.is_empty()
    }

    /// Returns true if `peer` is the first hop to the leader, or if a request in flight was sent
    /// through it.
    pub(crate) fn needs(&self, peer: Incarnation) -> bool {
        let is_with_peer =
            |it: &PendingRequest| matches!(it.stage, RequestStage::Sent { by, .. } if by == peer);
        self.leader_path.as_ref().is_some_and(|leader_path| leader_path.first_hop() == peer)
            || self.open.values().any(is_with_peer)
    }

    /// Adds a request, and sends it if the leader is known to accept requests.
    pub(crate) fn add(
        &mut self,
        now: Millis,
        id: RequestId,
        new_request: NewRequest,
        out: &mut Effects,
    ) {
        let is_newest = |last: &PendingRequest| last.request.id.number < id.number;
        assert!(self.queue.back().is_none_or(is_newest), "the floor relies on growing numbers");
        let NewRequest { call, copies, timeout, after } = new_request;
        // A fifth of the time is left for the reply to come back.
        let ack_timeout = timeout - timeout / 5;
        let request = Request {
            id,
            floor: 0,
            attempt: 0,
            is_lookup_only: false,
            after,
            call,
            copies,
            ack_timeout,
        };
        self.queue.push_back(PendingRequest {
            request,
            timeout: timeout.into(),
            created: now,
            position: 0,
            stage: RequestStage::Unsent,
            leaderless: matches!(self.contact, LeaderContact::Absent { .. }).then_some(now),
            in_doubt: Vec::new(),
        });
        self.admit(now, out);
        self.probe(now, out);
        debug_assert_eq!(
            self.open_bytes,
            self.open.values().map(|it| it.request.call.len()).sum::<usize>()
        );
    }

    /// Drops a request, without a reply to its caller.
    pub(crate) fn cancel_request(&mut self, id: RequestId) {
        if self.close(id.number).is_none()
            && let Ok(at) = self.position_in_queue(id)
        {
            self.queue.remove(at);
        }
    }

    /// Replaces the call of a request that still waits for its reply.
    pub(crate) fn rewrite(&mut self, id: RequestId, rewrite: impl FnOnce(&[u8]) -> Arc<[u8]>) {
        if let Some(PendingRequest { request, .. }) = self.open.get_mut(&id.number) {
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

    /// Sends a call at once, however many requests are in flight. The call is not repeated, and its
    /// reply is ignored.
    pub(crate) fn send_unqueued(&self, id: RequestId, call: Arc<[u8]>, out: &mut Effects) {
        let request = Request {
            id,
            floor: 0,
            attempt: 1,
            is_lookup_only: false,
            after: 0,
            call,
            copies: Some(1),
            ack_timeout: 0,
        };
        let body = AtomicMessage::Request(request);
        out.extend(self.leader_path.as_ref().map(|leader_path| leader_path.send(self.table, body)));
    }

    /// Ends all requests, because their table is gone.
    pub(crate) fn end(self, out: &mut Effects) {
        out.extend(self.open.values().chain(&self.queue).map(PendingRequest::no_reply_effect));
    }

    fn close(&mut self, number: u64) -> Option<PendingRequest> {
        let pending = self.open.remove(&number)?;
        self.open_bytes -= pending.request.call.len();
        Some(pending)
    }

    /// Switches to a new route to the leader. A request that was sent directly to its leader still
    /// gets its reply on that link. But if other nodes relayed a request, its reply may be lost, so
    /// the request counts as possibly executed, and is sent again.
    pub(crate) fn reroute(&mut self, now: Millis, following: &Following) {
        let path = following.route.as_ref().map(|it| it.path.iter().rev().copied().collect());
        self.leader_path = path.map(|path| LeaderPath { path, serial: following.serial });
        self.contact = LeaderContact::Absent { probe_at: now };
        for pending in self.open.values_mut() {
            if matches!(pending.stage, RequestStage::Sent { leader, by, .. } if leader != by) {
                pending.interrupt(now);
            }
        }
    }

    /// Records that the link to `peer` is gone, or has dropped messages.
    pub(crate) fn interrupt(&mut self, now: Millis, peer: Incarnation) {
        for pending in self.open.values_mut() {
            if matches!(pending.stage, RequestStage::Sent { by, .. } if by == peer) {
                pending.interrupt(now);
            }
        }
    }

    /// Handles the leader's reply to a *probe*, which asks whether the leader executes requests.
    /// `serves` is the answer. The reply is ignored unless `serial` is the number of this node's
    /// current route.
    pub(crate) fn on_probe_reply(&mut self, now: Millis, serial: u64, serves: bool) {
        if self.leader_path.as_ref().is_some_and(|leader_path| leader_path.serial == serial) {
            let probe_at = now.plus(NOT_READY_PROBE_INTERVAL);
            self.contact = if serves {
                LeaderContact::Open { since: now }
            } else {
                LeaderContact::Absent { probe_at }
            };
        }
    }

    /// Handles the reply to one attempt of a request.
    pub(crate) fn on_reply(
        &mut self,
        now: Millis,
        (id, attempt): (RequestId, u32),
        reply: Reply,
        facts: &impl RequestContext,
        out: &mut Effects,
    ) {
        let Some(pending) = self.open.get_mut(&id.number) else { return };
        // Ignore a reply to an earlier attempt unless it reports a write, because the latest
        // attempt may still be executed.
        if attempt != pending.request.attempt && !reply.has_written() {
            return;
        }
        let leader = match pending.stage {
            RequestStage::Sent { leader, .. } => Some(leader),
            RequestStage::Unsent => pending.suspect(),
            RequestStage::Arriving { .. } => return,
        };
        if let LeaderContact::Open { since } = &mut self.contact {
            *since = now;
        }
        if reply == Reply::Retry {
            pending.stage = RequestStage::Unsent;
            pending.leaderless.get_or_insert(now);
            pending.in_doubt.retain(|unanswered| unanswered.attempt != attempt);
            self.contact = LeaderContact::Absent { probe_at: now.plus(NOT_READY_PROBE_INTERVAL) };
        } else if let Some(dot) = reply.dot().filter(|dot| !facts.has(*dot)) {
            pending.stage = RequestStage::Arriving { leader: leader.unwrap_or(dot.origin), reply };
            pending.leaderless = None;
        } else {
            out.push(pending.reply_effect(reply));
            self.close(id.number);
            self.admit(now, out);
        }
    }

    /// Ends, repeats and sends the requests that are due. If necessary, asks the leader whether it
    /// executes requests. The cost grows with the number of requests.
    pub(crate) fn drive(&mut self, now: Millis, facts: &impl RequestContext, out: &mut Effects) {
        self.finish(now, facts, out);
        self.retry(now, facts, out);
        self.admit(now, out);
        self.probe(now, out);
    }

    /// Ends the requests that have timed out, and those that have their reply and were only waiting
    /// for the leader's write to reach this node.
    fn finish(&mut self, now: Millis, facts: &impl RequestContext, out: &mut Effects) {
        let is_absent = matches!(self.contact, LeaderContact::Absent { .. });
        let current = self.leader_path.as_ref().map(LeaderPath::leader);
        self.open.retain(|_, pending| {
            let lacks_leader = match &pending.stage {
                RequestStage::Unsent => is_absent,
                RequestStage::Sent { .. } => false,
                RequestStage::Arriving { leader, .. } => current != Some(*leader),
            };
            if lacks_leader {
                pending.leaderless.get_or_insert(now);
            }
            out.push(match &pending.stage {
                RequestStage::Arriving { reply, .. }
                    if reply.dot().is_some_and(|dot| facts.has(dot)) =>
                {
                    pending.reply_effect(reply.clone())
                }
                _ if pending.is_over(now) => pending.no_reply_effect(),
                _ => return true,
            });
            self.open_bytes -= pending.request.call.len();
            false
        });
        self.queue.retain_mut(|pending| {
            pending.leaderless = pending.leaderless.or(Some(now)).filter(|_| is_absent);
            let is_over = pending.is_over(now);
            out.extend(is_over.then(|| pending.no_reply_effect()));
            !is_over
        });
    }

    /// Sends again the requests whose last attempt was refused, or may be lost.
    fn retry(&mut self, now: Millis, facts: &impl RequestContext, out: &mut Effects) {
        let (LeaderContact::Open { .. }, Some(leader_path)) = (self.contact, &self.leader_path)
        else {
            return;
        };
        let Some(floor) = self.open.keys().next().copied() else { return };
        for pending in self.open.values_mut() {
            if let RequestStage::Sent { leader, by, at } = pending.stage
                && leader != by
                && now.since(at)
                    >= RELAY_RETRY_INTERVAL << pending.request.attempt.saturating_sub(1).min(5)
            {
                pending.interrupt(now);
            }
            if matches!(pending.stage, RequestStage::Unsent)
                && let Some(is_lookup_only) =
                    pending.is_lookup_only(now, leader_path.leader(), facts)
            {
                pending.request.is_lookup_only = is_lookup_only;
                out.push(pending.send(now, self.table, leader_path, floor));
            }
        }
    }

    /// Sends queued requests, as far as the limits on the number and the bytes of requests in
    /// flight allow.
    fn admit(&mut self, now: Millis, out: &mut Effects) {
        let (LeaderContact::Open { since }, Some(leader_path)) =
            (&mut self.contact, &self.leader_path)
        else {
            return;
        };
        if self.open.is_empty() {
            *since = now;
        }
        while self.open_bytes < REQUEST_WINDOW_BYTES
            && self
                .open
                .values()
                .next()
                .is_none_or(|it| self.admitted - it.position < REQUEST_WINDOW)
            && let Some(mut pending) = self.queue.pop_front()
        {
            let number = pending.request.id.number;
            // The floor is the number of the oldest request without a reply. Leaders forget the
            // requests below the floor, because this node never repeats them.
            let floor = self.open.keys().next().copied().unwrap_or(number);
            pending.position = self.admitted;
            self.admitted += 1;
            self.open_bytes += pending.request.call.len();
            out.push(pending.send(now, self.table, leader_path, floor));
            self.open.insert(number, pending);
        }
    }

    /// Sends a probe, which asks the leader whether it executes requests, if one is due. A node
    /// that leads knows the answer, and sends no probe.
    fn probe(&mut self, now: Millis, out: &mut Effects) {
        let Some(leader_path) =
            self.leader_path.as_ref().filter(|leader_path| leader_path.path.len() > 1)
        else {
            return;
        };
        let next = now.plus(REPLY_LATE_AFTER);
        self.contact = match self.contact {
            _ if self.is_empty() => return,
            LeaderContact::Open { since } if now.since(since) >= REPLY_LATE_AFTER => {
                LeaderContact::Late { probe_at: next }
            }
            LeaderContact::Late { probe_at } if now >= probe_at => {
                LeaderContact::Late { probe_at: next }
            }
            LeaderContact::Absent { probe_at } if now >= probe_at => {
                LeaderContact::Absent { probe_at: next }
            }
            _ => return,
        };
        out.push(leader_path.send(self.table, AtomicMessage::Probe { serial: leader_path.serial }));
    }
}
