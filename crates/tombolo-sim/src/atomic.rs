//! Atomic operations: requests of clients, their execution by leaders, and replies that wait for
//! the peers.

use crate::calls::Called;
use crate::oracle::Cause;
use crate::process::DoneWrite;
use crate::requests::{RequestState, UnansweredRequest};
use crate::sight::Sight;
use crate::violation::{Checked, Violation};
use crate::world::World;
use tombolo_core::{
    AtomicMessage, Dot, Edit, Event, Expect, Expiry, Incarnation, KeyOperation, Kind, Message,
    Operation, Remembered, Reply, Request, RequestId, Room, Served, Store, TableId,
};

/// Size limits for the values that atomic operations write.
const ROOM: Room = Room { most: 1_000, may_grow: true };

impl<S: Store + Default> World<S> {
    /// Sends a random atomic operation as a client of `process`.
    pub(crate) fn some_request(&mut self, process: usize) {
        // A bag has no single value that could be compared.
        if self.config.tables.iter().any(|declared| declared.kind == Kind::Bag) {
            return;
        }
        if self.rng.chance(30) {
            return self.some_call(process);
        }
        let wanted = self.wanted(process);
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

    /// Sends an atomic operation as a client of `process`. Returns true if the process has the
    /// table.
    pub fn request(
        &mut self,
        process: usize,
        table: TableId,
        key: &[u8],
        expect: Expect,
        edit: Edit,
    ) -> bool {
        let tell_previous = self.rng.chance(50);
        let key = key.into();
        self.ask(process, table, Operation::Key(KeyOperation { key, expect, edit, tell_previous }))
    }

    /// Sends an operation as a client of `process`. Returns true if the process has the table.
    pub(crate) fn ask(&mut self, process: usize, table: TableId, operation: Operation) -> bool {
        // A driver also refuses requests until the table is open.
        if !self.procs[process].writable.contains(&table) {
            return false;
        }
        let now = self.steady();
        let (id, floor) = self.procs[process].node.next_request();
        let request = Request { id, floor, attempt: 0, operation, copies: None, patience: 0 };
        self.sight(Sight::Request);
        let asked = RequestState {
            process,
            table,
            request: request.clone(),
            carried: Vec::new(),
            reply: None,
        };
        self.requests.insert(id, asked);
        let effects = self.procs[process].node.request(now, table, request);
        self.carry_out(process, effects);
        true
    }

    /// Executes the requests that a process has received, and answers those that all peers have
    /// applied.
    pub(crate) fn serve_all(&mut self, process: usize) {
        for (table, asker, request) in std::mem::take(&mut self.procs[process].to_serve) {
            match &request.operation {
                Operation::Key(operation) => {
                    self.serve(process, table, asker, &request, operation);
                }
                Operation::Call(argument) => {
                    let called = self.call(process, table, &request, argument);
                    self.called(process, table, asker, &request, called);
                }
            }
        }
        if !self.procs[process].serving.is_empty() {
            self.answer_served(process);
        }
    }

    /// Records the result of a call, and either replies or queues the reply until the peers have
    /// the write.
    fn called(
        &mut self,
        process: usize,
        table: TableId,
        asker: Incarnation,
        request: &Request,
        called: Called,
    ) {
        let Request { id, attempt, .. } = *request;
        self.trace.say(self.now, &[self.procs[process].slot], || format!("serves call {id:?}"));
        let (dot, told, lost) = match called {
            Called::Wrote(first, last) => {
                if let Err(violation) = self.check_served(process, table, id, first) {
                    self.found.get_or_insert(violation);
                }
                if let Some(asked) = self.requests.get_mut(&id) {
                    asked.carried.extend([(first, process), (last, process)]);
                }
                (last, None, false)
            }
            Called::Served(Served::Known { dot, told, lost }) => (dot, told, lost),
            Called::Served(Served::Reply(reply)) => {
                return self.reply(process, table, asker, (id, attempt), reply);
            }
            Called::Served(Served::Stale | Served::Wrote { .. }) => return,
        };
        let serving = UnansweredRequest { table, asker, id, dot, told, lost, attempt };
        self.procs[process].serving.push(serving);
    }

    /// Executes a request for the change of one key on a process that may be the leader.
    fn serve(
        &mut self,
        process: usize,
        table: TableId,
        asker: Incarnation,
        request: &Request,
        operation: &KeyOperation,
    ) {
        let now = self.local(process);
        let id = request.id;
        let attempt = request.attempt;
        let mut done = None;
        let served = self.procs[process].look(table, |t| {
            let shown = t.visible(&operation.key, now).pop();
            let shown = shown.as_ref().map(tombolo_core::Entry::as_ref);
            match t.serve(now, request, operation, shown, ROOM, None) {
                Served::Wrote { written, value, told } => {
                    let key = &operation.key;
                    let value = value.as_deref();
                    let mut write = DoneWrite::of(table, key, value, &written, Cause::Client);
                    let floor = request.floor;
                    let dot = write.dot;
                    let kept = told.clone();
                    write.asker = Some(id.origin);
                    write.request =
                        Some(Remembered { id, floor, dot, told: kept, lost: false, old: false });
                    done = Some(write);
                    Ok(UnansweredRequest { table, asker, id, dot, told, lost: false, attempt })
                }
                Served::Known { dot, told, lost } => {
                    Ok(UnansweredRequest { table, asker, id, dot, told, lost, attempt })
                }
                Served::Reply(reply) => Err(Some(reply)),
                Served::Stale => Err(None),
            }
        });
        let served = served.unwrap_or(Err(Some(Reply::Again)));
        self.trace.say(self.now, &[self.procs[process].slot], || format!("serves {served:?}"));
        if let Some(done) = done {
            if let Err(violation) = self.check_served(process, table, id, done.dot) {
                self.found.get_or_insert(violation);
            }
            if let Some(asked) = self.requests.get_mut(&id) {
                asked.carried.push((done.dot, process));
            }
            self.sight(Sight::Served);
            self.written(process, done);
        }
        match served {
            Ok(serving) => self.procs[process].serving.push(serving),
            Err(Some(reply)) => self.reply(process, table, asker, (id, attempt), reply),
            Err(None) => {}
        }
    }

    fn reply(
        &mut self,
        process: usize,
        table: TableId,
        asker: Incarnation,
        (id, attempt): (RequestId, u32),
        reply: Reply,
    ) {
        // The network has no link from a process to itself.
        if asker == self.procs[process].incarnation {
            self.event(process, Event::Answered { id, attempt, reply });
        } else {
            let body = AtomicMessage::Reply { id, attempt, reply };
            self.send(process, asker, &Message::Atomic { table, body });
        }
    }

    /// Answers the requests whose writes all linked nodes have applied.
    fn answer_served(&mut self, process: usize) {
        let serving = std::mem::take(&mut self.procs[process].serving);
        for one in serving {
            let me = &self.procs[process];
            let there = me.look(one.table, |t| (t.has_taken_in(one.dot), t.is_everywhere(one.dot)));
            match there {
                Some((true, true)) => {}
                Some((true, false)) => {
                    self.procs[process].serving.push(one);
                    continue;
                }
                // The write arrived after a gap that no node can fill any more.
                _ => {
                    let asked = (one.id, one.attempt);
                    self.reply(process, one.table, one.asker, asked, Reply::Uncertain);
                    continue;
                }
            }
            let UnansweredRequest { table, asker, id, dot, told, lost, attempt } = one;
            let by = std::sync::Arc::default();
            let missing = Vec::new();
            let done = tombolo_core::Done { dot: Some(dot), told, lost, by, missing };
            self.reply(process, table, asker, (id, attempt), Reply::Done(done));
        }
    }

    /// Passes the reply to the process that made the request.
    pub(crate) fn answered(&mut self, process: usize, id: RequestId, reply: Reply) {
        let Some(asked) = self.requests.get_mut(&id) else { return };
        let table = asked.table;
        if let Reply::Done(tombolo_core::Done { dot: Some(dot), .. }) = &reply {
            let carried = asked.carried.iter().any(|(known, _)| known == dot);
            // The reply must name a write that really executed this request.
            if !carried {
                let slots = vec![self.procs[process].slot];
                let text = format!("{id:?} is said to be done by {dot:?}, which did not");
                let invariant = "an atomic operation is done once or reported";
                self.found.get_or_insert(Violation { invariant, slots, text });
            }
        }
        if asked.process == process && asked.reply.replace(reply).is_some() {
            let slots = vec![self.procs[process].slot];
            let text = format!("{id:?} on {table:?} was answered twice");
            let invariant = "an atomic operation is done once or reported";
            self.found.get_or_insert(Violation { invariant, slots, text });
        }
        self.sight(Sight::Answered);
    }

    /// Checks rule 12: a request is executed at most once in an island, and of two inserts of the
    /// same new key the second sees the first.
    ///
    /// An island is recognised by its links: if the leader is linked in both directions with every
    /// running process, the leader must know every write that any of them has.
    fn check_served(&self, process: usize, table: TableId, id: RequestId, by: Dot) -> Checked {
        let invariant = "an atomic operation is done once";
        let asked = &self.requests[&id];
        let whole = self.alive().into_iter().filter(|other| *other != process).all(|other| {
            let both = self.network.up(process, other).zip(self.network.up(other, process));
            let carries = |at: usize, to: usize| {
                let to = self.procs[to].incarnation;
                // An island whose merge is held is attached, but its writes do not reach the
                // leader.
                let is_apart = self.procs[at].node.is_apart_from(table, to);
                self.procs[at].look(table, |t| t.is_attached(to)) == Some(true) && !is_apart
            };
            both.is_some_and(|(one, two)| one == two)
                && carries(process, other)
                && carries(other, process)
        });
        if whole && asked.reply.as_ref().is_some_and(|reply| !reply.is_done()) {
            let text = format!("{id:?} was answered {:?} and is done by {by:?}", asked.reply);
            return Err(Violation { invariant, slots: vec![self.procs[process].slot], text });
        }
        let has = |at: usize, dot: Dot| self.procs[at].has(table, dot);
        let slots = || vec![self.procs[process].slot];
        for (dot, _) in &asked.carried {
            let elsewhere = whole && self.alive().into_iter().any(|other| has(other, *dot));
            if has(process, *dot) || elsewhere {
                let text = format!("{id:?} was done by {dot:?} and is done again by {by:?}");
                return Err(Violation { invariant, slots: slots(), text });
            }
        }
        let Operation::Key(KeyOperation { key, expect: Expect::Absent, .. }) =
            &asked.request.operation
        else {
            return Ok(());
        };
        if !whole {
            return Ok(());
        }
        for other in self.requests.values().filter(|other| other.table == table) {
            let puts = matches!(
                &other.request.operation,
                Operation::Key(KeyOperation { key: of, edit: Edit::Put { .. }, .. }) if of == key
            );
            if !puts {
                continue;
            }
            for (dot, _) in &other.carried {
                let live = |at: usize| {
                    let log = self.oracle.logs.get(&table).and_then(|log| log.find(*dot));
                    log.is_some_and(|op| op.expires.is_none() && self.procs[at].holds(table, op))
                };
                let hidden = has(process, *dot);
                if !hidden && self.alive().into_iter().any(|at| has(at, *dot) && live(at)) {
                    let text = format!("{by:?} expected nothing, and {dot:?} is there");
                    return Err(Violation { invariant, slots: slots(), text });
                }
            }
        }
        Ok(())
    }

    /// Checks at the end that every request of a running process has its reply.
    pub(crate) fn check_answered(&self) -> Checked {
        let waits = self.requests.iter().find(|(_, asked)| {
            let me = &self.procs[asked.process];
            // A crashed process waits for no answer.
            asked.reply.is_none() && me.alive
        });
        match waits {
            None => Ok(()),
            Some((id, asked)) => Err(Violation {
                invariant: "every request is answered",
                slots: vec![self.procs[asked.process].slot],
                text: format!("{id:?} of n{} has no answer", self.procs[asked.process].slot),
            }),
        }
    }
}
