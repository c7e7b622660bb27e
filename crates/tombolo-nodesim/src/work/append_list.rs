//! Checks linearizability with an append-only list of unique values, as Jepsen's list-append test
//! does.
//!
//! Each reply says how long the list was, and so gives the request's position in the total order.
//! For example, `RPUSH` replies 5 on node n1. A later `LLEN` on n2 must then reply at least 5, and
//! every `LRANGE` must show that value in the fifth position.
//!
//! The history is linearizable exactly if these positions agree with each other, with the content,
//! and with real time. That needs no search, and a failure names two requests.

use super::{Database, next};
use crate::client::{Client, Outcome, RequestError, number};
use crate::report::{Promise, Situation};
use crate::story::{at, cover};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tombolo_cli::client::{Batch, Reply};
use tombolo_world::chance;
use tombolo_world::now;

/// A script that appends its first argument to all its keys. It first runs as many `LLEN` commands
/// as its second argument says.
pub const SCRIPT: &str = "for i = 1, tonumber(ARGV[2]) do redis.call('LLEN', KEYS[1]) end \
    local lengths = {} \
    for i, key in ipairs(KEYS) do lengths[i] = redis.call('RPUSH', key, ARGV[1]) end \
    return lengths";

/// Number of commands after which a node treats a script as long, and runs it without the table's
/// lock.
pub const LONG_SCRIPT_COMMANDS: &str = "6000";

/// The promise of a database for its reads.
#[derive(Clone, Copy, PartialEq)]
pub enum ReadGuarantee {
    Linearizable,
    /// From this time on, a read sees every acknowledged write. It may see other writes too, which
    /// a later read on another node lacks.
    Local(Duration),
}

pub struct AppendList {
    pub reads: ReadGuarantee,
    /// One list, or two that every request changes or reads together.
    keys: Vec<String>,
    known: RefCell<ListObservations>,
}

#[derive(Default)]
struct ListObservations {
    /// For each position in the list, from 1, the first reply which showed that the position is
    /// filled.
    filled: Vec<Rc<Evidence>>,
    /// The greatest length in the reply to a write.
    acked_length: usize,
    /// The value at each position, as far as a reply has shown it.
    values: BTreeMap<u64, (u64, Rc<Evidence>)>,
    /// The values that were sent and not refused. Values come from `next`, so each is also the
    /// logical time of its request.
    sent: BTreeSet<u64>,
}

/// A reply with its logical time, and a description for the failure message.
struct Evidence {
    moment: u64,
    text: String,
}

/// A request that is under way.
struct PendingRequest {
    /// The length that the list certainly had when the request was sent.
    floor: usize,
    text: String,
}

impl AppendList {
    pub fn new(database: u64, lists: u8, reads: ReadGuarantee) -> AppendList {
        let keys = (0..lists).map(|list| format!("ledger:{database}:{lists}:{list}")).collect();
        AppendList { reads, keys, known: RefCell::default() }
    }

    pub async fn step(&self, database: &Database, client: &mut Client) {
        let is_single = self.keys.len() == 1;
        match chance::within(0..20) {
            0 => _ = self.read_all(database, client).await,
            1..7 => _ = self.read_length(database, client).await,
            7..10 => self.append_if_unchanged(database, client).await,
            10..13 => self.append_by_script(database, client).await,
            13..18 if is_single => self.append_in_pipeline(database, client).await,
            _ => _ = self.append_in_transaction(database, client).await,
        }
    }

    fn start_request(&self, client: &Client, what: &str) -> PendingRequest {
        let text = format!("{what} on {} at {}", client.node.name(), at(now()));
        PendingRequest { floor: self.known.borrow().filled.len(), text }
    }

    fn start_read(&self, client: &Client, what: &str) -> PendingRequest {
        let request = self.start_request(client, what);
        match self.reads {
            ReadGuarantee::Linearizable => request,
            ReadGuarantee::Local(since) if now() < since => PendingRequest { floor: 0, ..request },
            ReadGuarantee::Local(_) => {
                PendingRequest { floor: self.known.borrow().acked_length, ..request }
            }
        }
    }

    fn new_value(&self) -> u64 {
        let value = next();
        self.known.borrow_mut().sent.insert(value);
        value
    }

    /// Returns a batch with the command for each list.
    fn for_each_list(&self, command: &str, rest: &[&str]) -> Batch {
        let mut batch = Batch::default();
        self.keys.iter().for_each(|key| batch.push([&[command, key], rest].concat()));
        batch
    }

    /// Reads all lists at one moment, and returns the first.
    async fn read(&self, database: &Database, client: &mut Client, batch: Batch) -> Outcome {
        if self.keys.len() == 1 {
            return client.call_last(batch).await;
        }
        let replies = client.call_last(batch.into_transaction()).await?;
        self.same(database, &replies)
    }

    fn same(&self, database: &Database, replies: &Reply) -> Outcome {
        let [first, others @ ..] = replies.elements() else {
            cover(Situation::WatchFailed);
            return Err(RequestError::Refused("a watched key has changed".to_owned()));
        };
        if others.iter().any(|other| other != first) {
            let text = format!("a transaction is torn: {:?} returned {replies:?}", self.keys);
            database.broken(Promise::OneOrder, text);
        }
        Ok(first.clone())
    }

    pub async fn read_length(&self, database: &Database, client: &mut Client) -> Outcome<u64> {
        let request = self.start_read(client, "LLEN");
        let length = number(&self.read(database, client, self.for_each_list("LLEN", &[])).await?);
        self.shown(database, &request, length, 0);
        Ok(length)
    }

    pub async fn read_all(&self, database: &Database, client: &mut Client) -> Outcome<()> {
        let request = self.start_read(client, "LRANGE");
        let list = self.read(database, client, self.for_each_list("LRANGE", &["0", "-1"])).await?;
        let values: Vec<u64> = list.elements().iter().map(number).collect();
        let evidence = self.shown(database, &request, values.len() as u64, 0);
        let mut seen = BTreeSet::new();
        for (position, value) in (1..).zip(values) {
            if !seen.insert(value) {
                database.broken(Promise::OneOrder, format!("{}: {value} twice", evidence.text));
            }
            self.placed(database, position, value, &evidence);
        }
        Ok(())
    }

    async fn append_in_pipeline(&self, database: &Database, client: &mut Client) {
        let values: Vec<u64> =
            (0..chance::one_of([1, 1, 3, 12])).map(|_| self.new_value()).collect();
        let mut batch = Batch::default();
        values.iter().for_each(|value| batch.push(["RPUSH", &self.keys[0], &value.to_string()]));
        let mut request = self.start_request(client, "RPUSH");
        for (value, outcome) in values.into_iter().zip(client.call_each(batch).await) {
            // The commands of one connection take effect in their order.
            if let Some(length) = self.appended(database, &request, value, outcome) {
                request.floor = length as usize;
            }
        }
    }

    async fn append_in_transaction(&self, database: &Database, client: &mut Client) -> Option<u64> {
        let value = self.new_value();
        let request = self.start_request(client, "RPUSH in MULTI");
        let batch = self.for_each_list("RPUSH", &[&value.to_string()]).into_transaction();
        let outcome = client.call_last(batch).await.and_then(|it| self.same(database, &it));
        self.appended(database, &request, value, outcome)
    }

    async fn append_by_script(&self, database: &Database, client: &mut Client) {
        let value = self.new_value();
        let request = self.start_request(client, "RPUSH in a script");
        let is_long = chance::percent(5);
        let [count, word] = [self.keys.len() as u64, value].map(|number| number.to_string());
        let mut args = vec!["EVAL", SCRIPT, &count];
        args.extend(self.keys.iter().map(String::as_str));
        args.extend([word.as_str(), if is_long { LONG_SCRIPT_COMMANDS } else { "0" }]);
        let outcome = client.call_last(Batch::of(args)).await;
        let outcome = outcome.and_then(|replies| self.same(database, &replies));
        if self.appended(database, &request, value, outcome).is_some() && is_long {
            cover(Situation::LongScript);
        }
    }

    async fn append_if_unchanged(&self, database: &Database, client: &mut Client) {
        let key = &self.keys[0];
        let request = self.start_read(client, "LLEN under WATCH");
        if client.call(&format!("WATCH {key}")).await.is_ok()
            && let Ok(length) = client.call(&format!("LLEN {key}")).await.map(|it| number(&it))
        {
            let read = self.shown(database, &request, length, 0);
            let appended = self.append_in_transaction(database, client).await;
            if let Some(after) = appended.filter(|after| *after != length + 1) {
                let text = format!("{}, but the RPUSH in its EXEC gave {after}", read.text);
                database.broken(Promise::OneOrder, text);
            }
        }
        let _ = client.call("UNWATCH").await;
    }

    /// Checks the outcome of an append, and returns the new length if it has one.
    fn appended(
        &self,
        database: &Database,
        request: &PendingRequest,
        value: u64,
        got: Outcome,
    ) -> Option<u64> {
        match got {
            Ok(length) => {
                let evidence = self.shown(database, request, number(&length), 1);
                self.placed(database, number(&length), value, &evidence);
                return Some(number(&length));
            }
            Err(RequestError::Refused(why)) => {
                let mut known = self.known.borrow_mut();
                known.sent.remove(&value);
                if let Some((_, by)) = known.values.values().find(|(it, _)| *it == value) {
                    let text =
                        format!("{} got {why:?}, but {} with its value", request.text, by.text);
                    database.broken(Promise::OneOrder, text);
                }
            }
            Err(RequestError::Uncertain(_)) => {}
        }
        None
    }

    /// Checks a reply that shows the list's `length`. `added` is the number of values that the
    /// request itself has appended.
    fn shown(
        &self,
        database: &Database,
        request: &PendingRequest,
        length: u64,
        added: u64,
    ) -> Rc<Evidence> {
        let text = format!("{} gave length {length} at {}", request.text, at(now()));
        let evidence = Rc::new(Evidence { moment: next(), text });
        let mut known = self.known.borrow_mut();
        if length < request.floor as u64 + added {
            let earlier =
                request.floor.checked_sub(1).and_then(|position| known.filled.get(position));
            let earlier = earlier.map_or("the list was empty", |earlier| &earlier.text);
            database.broken(Promise::OneOrder, format!("{earlier}, and then {}", evidence.text));
        }
        if added > 0 {
            known.acked_length = known.acked_length.max(length as usize);
        }
        let longest = known.filled.len().max(length as usize);
        known.filled.resize(longest, Rc::clone(&evidence));
        evidence
    }

    /// Checks a reply that shows `value` at `position`.
    fn placed(&self, database: &Database, position: u64, value: u64, evidence: &Rc<Evidence>) {
        let known = &mut *self.known.borrow_mut();
        let (before, by) = known.values.entry(position).or_insert((value, Rc::clone(evidence)));
        let filled = &known.filled[position as usize - 1];
        let wrong = if *before != value {
            format!("but {} with {before} there", by.text)
        } else if !known.sent.contains(&value) {
            "although that was refused".to_owned()
        } else if filled.moment < value {
            format!("but before that was sent, {}", filled.text)
        } else {
            return;
        };
        let text = format!("{} with {value} at position {position}, {wrong}", evidence.text);
        database.broken(Promise::OneOrder, text);
    }
}
