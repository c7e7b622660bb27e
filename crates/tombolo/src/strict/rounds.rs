//! The leader's side: reigns, and the rounds of requests in them.

use super::saved::declaration_of;
use super::state::{Command, Job, Message, Queue, REFUSALS, Refusal, Reign, Strict, encode};
use crate::shared::SharedTable;
use std::collections::btree_map::Entry;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tombolo_core::{Done, Refused, Reply, RequestId, TableId};
use tombolo_data::{Call, Round, Transaction};

/// Time after which a round takes no further request, so that the thread can serve others.
const TURN: Duration = Duration::from_millis(2);

/// Number of calls in a round from which the next round waits for their callers, and for how long.
const CROWD: usize = 8;
const GATHERING: Duration = Duration::from_millis(1);

/// Size of an entry from which its round takes no further request.
const ENTRY: usize = 1 << 20;

/// Milliseconds by which the time of a table may lag for a barrier while no key is due, so that
/// most reads need no entry.
const GRAIN: u64 = 10;

/// Interval at which the leader looks for keys that have expired.
const UPKEEP: Duration = Duration::from_millis(100);

type Unlogged = Vec<(RequestId, Result<Vec<u8>, Refused>)>;

/// The result of a round.
struct Computed {
    /// The command for the log, if the round has written, or time has passed.
    command: Option<Vec<u8>>,
    /// The results of the requests that wrote nothing.
    results: Unlogged,
    /// Number of the calls that the round has executed.
    calls: usize,
}

impl Strict {
    /// Begins a reign whenever this node leads without one. A new link ends a reign too, because a
    /// request or a reply may have been lost with the link before it.
    pub(super) async fn reign(self: Arc<Self>) {
        let mut leader = self.group.leader();
        drop(leader.wait_for(Option::is_some).await);
        // A majority of the voters is here. It must serve, whatever the other nodes do.
        self.engine.node.lock().begin_at_once();
        let mut claimed = self.claimed.subscribe();
        let mut claimed_in = None;
        loop {
            let tenure = leader.borrow_and_update().as_ref().and_then(|leader| leader.tenure);
            if tenure.is_some() && (tenure != claimed_in || *claimed.borrow_and_update() == 0) {
                claimed_in = tenure;
                let reign = Reign { id: rand::random::<u64>() | 1, leader: self.me().0 };
                self.claimed.send_replace(reign.id);
                if self.group.propose(encode(&Command::Begin(reign))).await.is_err() {
                    self.abdicate(reign.id);
                    tokio::time::sleep(UPKEEP / 10).await;
                }
                continue;
            }
            claimed.mark_unchanged();
            tokio::select! {
                _ = leader.changed() => {}
                _ = claimed.changed() => {}
                () = tokio::time::sleep(UPKEEP), if tenure.is_some() => self.ask_for_upkeep(),
            }
        }
    }

    /// Executes no further request in a reign. Those that wait are sent again in the next one.
    fn abdicate(&self, reign: u64) {
        self.claimed.send_if_modified(|claimed| *claimed == reign && take(claimed) == reign);
    }

    fn ask_for_upkeep(self: &Arc<Self>) {
        let logged: Vec<TableId> = self.logged.lock().iter().copied().collect();
        for table in self.engine.registry.tables(&logged) {
            if !table.records.collections().is_empty() || table.has_expired_unlogged() {
                self.change_queue(table.id, |queue| queue.wants_upkeep = true);
            }
        }
    }

    /// Takes in a request. One of an earlier reign is dropped: its asker is about to learn that.
    pub(super) fn enqueue(self: &Arc<Self>, table: TableId, job: Job) {
        if job.reign != *self.claimed.borrow() {
            return;
        }
        if !self.engine.table(table).is_some_and(|table| table.is_strict) {
            return self.reply(job.id, *self.applied.borrow(), Err(Refusal::Again));
        }
        if let Some(number) = Call::decode(&job.call).and_then(|call| call.withdrawn()) {
            let id = RequestId { number, ..job.id };
            return self.change_queue(table, |queue| queue.calls.retain(|job| job.id != id));
        }
        self.change_queue(table, |queue| match job.call.is_empty() {
            true if queue.is_held_up => self.confirm_aside(vec![job]),
            true => queue.barriers.push(job),
            false => {
                queue.calls.push_back(job);
                queue.awaited.take_if(|(calls, _)| queue.calls.len() >= *calls);
            }
        });
    }

    /// Changes the queue of a table, and starts its rounds unless they are running.
    fn change_queue(self: &Arc<Self>, table: TableId, change: impl FnOnce(&mut Queue)) {
        match self.queues.lock().entry(table) {
            Entry::Occupied(queue) => change(queue.into_mut()),
            Entry::Vacant(place) => {
                change(place.insert(Queue::default()));
                self.engine.spawn(Arc::clone(self).run_rounds(table));
            }
        }
    }

    /// Answers barriers while the time of their table stands still for a long call.
    fn confirm_aside(self: &Arc<Self>, barriers: Vec<Job>) {
        let Some(reign) = barriers.first().map(|job| job.reign) else { return };
        let results = barriers.iter().map(|job| (job.id, Ok(Vec::new()))).collect();
        let strict = Arc::clone(self);
        self.engine.spawn(async move {
            strict.conclude(reign, Computed { command: None, results, calls: 0 }).await
        });
    }

    /// Runs the rounds of a table, one after the other, until nothing waits.
    async fn run_rounds(self: Arc<Self>, id: TableId) {
        let mut answered = 0;
        loop {
            self.gather(id, take(&mut answered)).await;
            let reign = *self.claimed.borrow();
            let table = self.engine.table(id).filter(|table| table.is_strict);
            let is_long = {
                let mut queues = self.queues.lock();
                let queue = queues.get_mut(&id).expect("only this task removes the queue");
                let counts = |job: &Job| job.reign == *self.claimed.borrow() && table.is_some();
                queue.calls.retain(counts);
                queue.barriers.retain(counts);
                queue.wants_upkeep &= reign != 0 && table.is_some();
                if queue.calls.is_empty() && queue.barriers.is_empty() && !queue.wants_upkeep {
                    queues.remove(&id);
                    return;
                }
                queue.calls.front().is_some_and(is_long)
            };
            let mut claimed = self.claimed.subscribe();
            let mut reigns = self.reign.subscribe();
            // Everything before the beginning of a reign is applied with it.
            tokio::select! {
                biased;
                _ = claimed.wait_for(|claimed| *claimed != reign) => continue,
                _ = reigns.wait_for(|begun| begun.id == reign) => {}
                () = tokio::time::sleep(UPKEEP) => continue,
            }
            let table = table.expect("a queue with work has its table");
            let computed = match is_long {
                true => self.compute_long(table, reign).await,
                false => Some(self.compute(&table, reign, false)),
            };
            let Some(computed) = computed else { continue };
            answered = computed.calls;
            tokio::select! {
                () = self.conclude(reign, computed) => {}
                _ = claimed.wait_for(|claimed| *claimed != reign) => {}
            }
        }
    }

    /// Gives the `answered` callers of the last round a moment to join the next. Otherwise busy
    /// callers form two halves that take turns, and each half pays for a flush.
    async fn gather(self: &Arc<Self>, id: TableId, answered: usize) {
        if answered < CROWD {
            return tokio::task::yield_now().await;
        }
        let (sender, have_come) = oneshot::channel();
        self.change_queue(id, |queue| {
            queue.awaited = Some((queue.calls.len() + answered * 3 / 4, sender));
        });
        _ = tokio::time::timeout(GATHERING, have_come).await;
    }

    /// Executes one long call on a thread of its own.
    async fn compute_long(
        self: &Arc<Self>,
        table: Arc<SharedTable>,
        reign: u64,
    ) -> Option<Computed> {
        let id = table.id;
        self.change_queue(id, |queue| {
            queue.is_held_up = true;
            self.confirm_aside(take(&mut queue.barriers));
        });
        let strict = Arc::clone(self);
        let computed =
            tokio::task::spawn_blocking(move || strict.compute(&table, reign, true)).await;
        self.change_queue(id, |queue| queue.is_held_up = false);
        computed.inspect_err(|_| self.abdicate(reign)).ok()
    }

    /// Executes the next requests of a table: one long call, or else the short ones before that.
    fn compute(self: &Arc<Self>, table: &SharedTable, reign: u64, long: bool) -> Computed {
        let began = Instant::now();
        let head = encode(&Command::Round { reign, declaration: &declaration_of(table) });
        let time = table.next_logged_time();
        let has_calls = self.queues.lock().get(&table.id).is_some_and(|it| !it.calls.is_empty());
        let is_recent =
            time.since(table.now()) < GRAIN && !has_calls && !table.has_expired_unlogged();
        let time = if is_recent { table.now() } else { time };
        let mut round = table.round(time, head);
        let mut results = Unlogged::new();
        let mut wants_upkeep = false;
        self.change_queue(table.id, |queue| {
            wants_upkeep = !long && take(&mut queue.wants_upkeep);
            let barriers = queue.barriers.extract_if(.., |job| job.reign == reign);
            results.extend(barriers.map(|job| (job.id, Ok(Vec::new()))));
        });
        if wants_upkeep && table.write(|writer| writer.clean_in(&mut round)) {
            self.change_queue(table.id, |queue| queue.wants_upkeep = true);
        }
        let next = || {
            let mut queues = self.queues.lock();
            let calls = &mut queues.get_mut(&table.id)?.calls;
            calls.front().filter(|job| job.reign == reign && is_long(job) == long)?;
            calls.pop_front()
        };
        let mut calls = 0;
        while let Some(job) = has_calls.then(next).flatten() {
            calls += 1;
            results.extend(self.execute(table, &mut round, &job).map(|result| (job.id, result)));
            if long || round.bytes() >= ENTRY || began.elapsed() >= TURN {
                break;
            }
        }
        // A result may depend on the round's time, which only an entry makes a fact.
        let needs_time = !results.is_empty() || wants_upkeep && table.has_expired_unlogged();
        let is_logged = round.has_written() || needs_time && round.time() > table.now();
        Computed { command: is_logged.then(|| round.finish()), results, calls }
    }

    fn execute(
        &self,
        table: &SharedTable,
        round: &mut Round<'_>,
        job: &Job,
    ) -> Option<Result<Vec<u8>, Refused>> {
        // A caller that has given up must not find its write after a later one.
        if job.id.origin == self.me() && !self.callers.lock().contains_key(&job.id.number) {
            return None;
        }
        let Some(call) = Call::decode(&job.call) else { return Some(Err(Refused::NoProcedure)) };
        if call.watches() && table.write(|writer| writer.has_missed(&call)) {
            return Some(Err(Refused::Changed));
        }
        let run =
            |at: &mut Transaction<'_>, _: &[u8]| self.engine.run_procedure(table, &call, None, at);
        round.execute(job.id, &call, &run)
    }

    /// Commits a round, or has the reign confirmed, and then sends the results that are not logged.
    async fn conclude(&self, reign: u64, Computed { command, results, .. }: Computed) {
        let index = match command {
            Some(command) => self.group.propose(command).await,
            None if results.is_empty() => return,
            None => self.group.confirm().await,
        };
        match index.ok().filter(|_| self.reign.borrow().id == reign) {
            Some(index) => {
                for (id, result) in results {
                    self.reply(id, index, result.map_err(refusal));
                }
            }
            // The state that a further round would be computed on is unknown.
            None => self.abdicate(reign),
        }
    }

    fn reply(&self, id: RequestId, index: u64, result: Result<Vec<u8>, Refusal>) {
        let refusal = result.as_ref().err().copied();
        let answer = result.unwrap_or_default();
        if id.origin == self.me() {
            self.answer(id.number, reply_of(refusal, &answer), index);
        } else if let Some(link) = self.engine.mesh.link(id.origin) {
            let head = encode(&Message::Reply { number: id.number, index, refusal });
            link.send_strict(false, &[&head, &answer]);
            self.engine.mesh.schedule_flush();
        }
    }
}

fn is_long(job: &Job) -> bool {
    Call::decode(&job.call).is_some_and(|call| call.is_long)
}

fn refusal(refused: Refused) -> Refusal {
    Refusal::For(REFUSALS.iter().position(|known| *known == refused).unwrap_or(0))
}

/// Returns the reply to a request that wrote nothing.
pub(super) fn reply_of(refusal: Option<Refusal>, answer: &[u8]) -> Reply {
    match refusal {
        None => Reply::Done(Done { told: Some(answer.into()), ..Done::default() }),
        Some(Refusal::Again) => Reply::Again,
        Some(Refusal::For(at)) => Reply::Refused(REFUSALS.get(at).unwrap_or(&REFUSALS[0]).clone()),
    }
}
