//! Simulates requests to the leader, and checks that each takes effect at most once.
//!
//! For example, clients of the nodes A and B both insert the key `lock` if it is absent. Both nodes
//! forward their request to the leader, which executes one after the other, and replies once its
//! peers have applied the write. Meanwhile links break and leaders change, so the nodes retry.
//!
//! Every request has a `RequestState` with all writes that were made for it. The checks use it to
//! prove that no retry executes a request twice, that each reply names a write that really
//! happened, and that each request gets a reply in the end. See rule "Requests to the leader" and
//! rule "At most once".

use crate::coverage::Situation;
use crate::requests::{PendingReply, ReceivedRequest, RequestState};
use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{
    AtomicMessage, Dot, Event, Incarnation, Kind, Message, NewRequest, Reply, Request, RequestId,
    ServeResult, TableId,
};
use tombolo_data::{AtomicOp, Call, Edit, Expect, Expiry};

impl World {
    /// Sends a random atomic operation as a client of `process`.
    pub(crate) fn random_request(&mut self, process: usize) {
        // A bag has no single value that could be compared.
        if self.config.tables.iter().any(|table_config| table_config.kind == Kind::Bag) {
            return;
        }
        if self.rng.chance(30) {
            return self.random_call(process);
        }
        let wanted = self.draw_write(process);
        let expect = match self.rng.below(10) {
            0..6 => Expect::Absent,
            6..8 => Expect::Present,
            _ => Expect::Anything,
        };
        let edit = match wanted.value {
            None => Edit::Delete,
            Some(value) => Edit::Put { value, expiry: Expiry::Default },
        };
        self.request(process, wanted.table, &wanted.key, expect, edit);
    }

    /// Sends an atomic operation as a client of `process`. Returns false if the table is not open
    /// there.
    pub fn request(
        &mut self,
        process: usize,
        table: TableId,
        key: &[u8],
        expect: Expect,
        edit: Edit,
    ) -> bool {
        let return_previous = self.rng.chance(50);
        let operation = AtomicOp { key: key.into(), expect, edit, return_previous };
        let mut argument = Vec::new();
        let call = Call::of_operations(std::slice::from_ref(&operation), &mut argument);
        self.send_call(process, table, &call, |request_state| {
            request_state.operation = Some(operation)
        })
    }

    /// Sends a call as a client of `process`. `describe` fills in the `RequestState` that the
    /// checks will read. Returns false, and sends nothing, if the table is not open on the process.
    pub(crate) fn send_call(
        &mut self,
        process: usize,
        table: TableId,
        call: &Call<'_>,
        describe: impl FnOnce(&mut RequestState),
    ) -> bool {
        // A real node also refuses requests until the table is open.
        if !self.procs[process].writable.contains(&table) {
            return false;
        }
        let now = self.monotonic();
        let after = self.procs[process].with_table(table, |t| t.last_written()).unwrap_or(0);
        let new_request =
            NewRequest { call: call.encode(), copies: None, timeout: u32::MAX, after };
        let (id, effects) = self.procs[process].node.request(now, table, new_request);
        self.cover(Situation::RequestSent);
        let mut request_state = RequestState {
            process,
            table,
            operation: None,
            batch: None,
            payloads: BTreeMap::new(),
            executed_by: Vec::new(),
            reply: None,
        };
        describe(&mut request_state);
        self.requests.insert(id, request_state);
        self.carry_out(process, effects);
        true
    }

    /// Executes the requests that a process has received, and replies to those whose writes the
    /// peers have applied. While a long request runs, later requests for the same table wait.
    pub(crate) fn serve_all(&mut self, process: usize) {
        let mut busy = BTreeSet::new();
        let mut waiting = Vec::new();
        for mut received in std::mem::take(&mut self.procs[process].to_serve) {
            let is_next = !busy.contains(&received.table);
            match is_next.then(|| self.execute(process, &mut received)).flatten() {
                Some(served) => self.conclude(process, &received, served),
                None => {
                    busy.insert(received.table);
                    waiting.push(received);
                }
            }
        }
        self.procs[process].to_serve.splice(..0, waiting);
        if !self.procs[process].pending_replies.is_empty() {
            self.reply_to_served(process);
        }
    }

    /// Records that the writes `dots` are the effect of the request `id`, and checks that the
    /// process was allowed to execute the request.
    pub(crate) fn note_executed(&mut self, process: usize, id: RequestId, dots: &[Dot]) {
        let table = self.requests[&id].table;
        if let Err(violation) = self.check_served(process, table, id, dots[0]) {
            self.violation.get_or_insert(violation);
        }
        let request_state = self.requests.get_mut(&id).expect("a client has sent a request");
        request_state.executed_by.extend(dots.iter().map(|dot| (*dot, process)));
        self.cover(Situation::RequestExecuted);
    }

    /// Replies to a request, or queues the reply until the peers have the write.
    fn conclude(&mut self, process: usize, received: &ReceivedRequest, served: ServeResult) {
        let ReceivedRequest { table, requester, request: Request { id, attempt, .. }, .. } =
            *received;
        self.trace
            .record(self.now, &[self.procs[process].node_index], || format!("serves {served:?}"));
        match served {
            ServeResult::Executed { dot, payload, is_payload_lost } => {
                let pending_replies =
                    PendingReply { table, requester, id, dot, payload, is_payload_lost, attempt };
                self.procs[process].pending_replies.push(pending_replies);
            }
            ServeResult::Reply(reply) => {
                self.reply(process, table, requester, (id, attempt), reply)
            }
            _ => {}
        }
    }

    fn reply(
        &mut self,
        process: usize,
        table: TableId,
        requester: Incarnation,
        (id, attempt): (RequestId, u32),
        reply: Reply,
    ) {
        // The network has no link from a process to itself.
        if requester == self.procs[process].incarnation {
            self.event(process, Event::Replied { table, id, attempt, reply });
        } else {
            let body = AtomicMessage::Reply { id, attempt, reply };
            self.send(process, requester, &Message::Atomic { table, body });
        }
    }

    /// Replies to the executed requests whose writes all linked peers have applied. Peers in other
    /// sites of a zonal table are not waited for.
    fn reply_to_served(&mut self, process: usize) {
        let pending_replies = std::mem::take(&mut self.procs[process].pending_replies);
        for one in pending_replies {
            let me = &self.procs[process];
            let there = me.with_table(one.table, |t| {
                let is_here = t.has_applied(one.dot);
                let mut near = t.attached_peers().filter(|(peer, _)| !t.is_remote(*peer));
                (is_here, is_here && near.all(|(peer, _)| t.peer_has(peer, one.dot)))
            });
            match there {
                Some((true, true)) => {}
                Some((true, false)) => {
                    self.procs[process].pending_replies.push(one);
                    continue;
                }
                // The table is gone, or the write arrived after a gap that no node can fill any
                // more.
                _ => {
                    let request_state = (one.id, one.attempt);
                    self.reply(process, one.table, one.requester, request_state, Reply::Uncertain);
                    continue;
                }
            }
            let PendingReply { table, requester, id, dot, payload, is_payload_lost, attempt } = one;
            let done = tombolo_core::ExecutedReply {
                dot: Some(dot),
                payload,
                is_payload_lost,
                ..Default::default()
            };
            self.reply(process, table, requester, (id, attempt), Reply::Executed(done));
        }
    }

    /// Hands a reply to the client that made the request, and checks that the reply is truthful.
    pub(crate) fn deliver_reply(&mut self, process: usize, id: RequestId, reply: Reply) {
        let Some(table) = self.requests.get(&id).map(|request_state| request_state.table) else {
            return;
        };
        if let Err(violation) = self.check_own_write(process, table, &reply) {
            self.violation.get_or_insert(violation);
        }
        let Some(request_state) = self.requests.get_mut(&id) else { return };
        if let Reply::Executed(tombolo_core::ExecutedReply {
            dot: Some(dot),
            payload,
            is_payload_lost,
            ..
        }) = &reply
        {
            let executed_by = request_state.executed_by.iter().any(|(known, _)| known == dot);
            let mut payloads = request_state.payloads.range(*dot..).map(|(_, output)| output);
            // The reply must name a write that really executed this request, and carry the payload
            // of that execution.
            if !executed_by || !is_payload_lost && payload.as_ref() != payloads.next() {
                let involved = vec![self.procs[process].node_index];
                let text = format!("{id:?} names {dot:?} as its write, which it is not");
                let invariant = Invariant::HonestReplies;
                self.violation.get_or_insert(Violation { invariant, involved, text });
            }
        }
        if request_state.process == process && request_state.reply.replace(reply).is_some() {
            let involved = vec![self.procs[process].node_index];
            let text = format!("{id:?} on {table:?} got two replies");
            let invariant = Invariant::HonestReplies;
            self.violation.get_or_insert(Violation { invariant, involved, text });
        }
        self.cover(Situation::ReplyReceived);
    }

    /// Returns true if `leader` and `other` are still merging after a partition, so that `other`
    /// may still follow the leader of its own side. A copy that has just opened has no such leader.
    fn may_lead_separately(&self, leader: usize, other: usize, table: TableId) -> bool {
        let [leader, other] = [leader, other].map(|at| &self.procs[at]);
        leader.node.is_merging_with(table, other.incarnation)
            && !other.node.awaits_first_merge(table, leader.incarnation)
    }

    /// Checks an execution of the request `id` by the write `by`, on the leader `process`.
    ///
    /// No request may be executed twice, even on two sides of a partition (rule "At most once").
    ///
    /// More holds if the leader is linked in both directions with every running process, and none
    /// of them may follow another leader. The leader must then have all their writes, so an insert
    /// of an absent key must not succeed while any of them has a value for the key. In a zonal
    /// table, only the processes of the leader's site count.
    fn check_served(&self, process: usize, table: TableId, id: RequestId, by: Dot) -> Checked {
        let invariant = Invariant::ExecutedOnce;
        let request_state = &self.requests[&id];
        let shares_leader = |other: &usize| !self.have_separate_leaders(process, *other, table);
        let near: Vec<usize> = self.alive().into_iter().filter(shares_leader).collect();
        let is_fully_linked = near.iter().copied().filter(|other| *other != process).all(|other| {
            let both = self.network.up(process, other).zip(self.network.up(other, process));
            let carries = |at: usize, to: usize| {
                let to = self.procs[to].incarnation;
                // A peer whose merge is blocked may be attached, but its writes do not reach the
                // leader.
                let is_blocked = self.procs[at].node.is_merge_blocked_with(table, to);
                self.procs[at].with_table(table, |t| t.is_attached(to)) == Some(true) && !is_blocked
            };
            both.is_some_and(|(one, two)| one == two)
                && carries(process, other)
                && carries(other, process)
                && !self.may_lead_separately(process, other, table)
        });
        // A requester that has ended is not among the running processes above. Before its end it
        // may have lost its leader or its table, and have got the reply `Uncertain`.
        let has_ended = !self.procs[self.by_incarnation[&id.origin]].alive;
        let may_be_done =
            |reply: &Reply| reply.has_written() || has_ended && *reply == Reply::Uncertain;
        if is_fully_linked && !request_state.reply.as_ref().is_none_or(may_be_done) {
            let text = format!(
                "{id:?} got the reply {:?}, and was executed as {by:?}",
                request_state.reply
            );
            return Err(Violation {
                invariant,
                involved: vec![self.procs[process].node_index],
                text,
            });
        }
        let has = |at: usize, dot: Dot| self.procs[at].has(table, dot);
        let involved = || vec![self.procs[process].node_index];
        if let Some((dot, _)) = request_state.executed_by.first() {
            let text = format!("{id:?} was done by {dot:?} and is done again by {by:?}");
            return Err(Violation { invariant, involved: involved(), text });
        }
        let Some(AtomicOp { key, expect: Expect::Absent, .. }) = &request_state.operation else {
            return Ok(());
        };
        if !is_fully_linked {
            return Ok(());
        }
        for other in
            self.requests.values().filter(|it| it.table == table && shares_leader(&it.process))
        {
            let puts = matches!(
                &other.operation,
                Some(AtomicOp { key: of, edit: Edit::Put { .. }, .. }) if of == key
            );
            if !puts {
                continue;
            }
            for (dot, _) in &other.executed_by {
                let live = |at: usize| {
                    let log = self.oracle.logs.get(&table).and_then(|log| log.find(*dot));
                    log.is_some_and(|op| op.expires.is_none() && self.procs[at].stores(table, op))
                };
                // A write of an ended process may come back from a snapshot. No leader waits for
                // that.
                let is_merging = |at: usize| {
                    self.procs[process].node.is_merging_with(table, self.procs[at].incarnation)
                };
                let is_restored = !self.procs[self.by_incarnation[&dot.origin]].alive
                    && near.iter().all(|at| !has(*at, *dot) || is_merging(*at));
                let hidden = has(process, *dot) || is_restored;
                if !hidden && near.iter().any(|at| has(*at, *dot) && live(*at)) {
                    let text = format!("{by:?} expected nothing, and {dot:?} is there");
                    return Err(Violation { invariant, involved: involved(), text });
                }
            }
        }
        Ok(())
    }

    /// Checks at the end that every request of a running process has its reply.
    pub(crate) fn check_replied(&self) -> Checked {
        let waits = self.requests.iter().find(|(_, request_state)| {
            let me = &self.procs[request_state.process];
            // A crashed process waits for no reply.
            request_state.reply.is_none() && me.alive
        });
        match waits {
            None => Ok(()),
            Some((id, request_state)) => Err(Violation {
                invariant: Invariant::RequestsGetReplies,
                involved: vec![self.procs[request_state.process].node_index],
                text: format!(
                    "{id:?} of n{} has no reply",
                    self.procs[request_state.process].node_index
                ),
            }),
        }
    }
}
