//! The back end of the sequencer for strict tables. A term is a reign, and a round becomes one
//! entry of the log.

use super::catalog::{Catalog, Change};
use super::requests::{ServingAnnouncement, TICK};
use super::state::{Command, Message, Refusal, Reign, Strict, answered, clocks, encode};
use super::timeline::Told;
use crate::leader::{Backend, Job, Round, Sequencer};
use crate::table::{Execution, RawTable};
use crate::transport::send_queue::{FlowId, MIN_TURN};
use std::collections::BTreeMap;
use std::mem::take;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tombolo_core::{Millis, Refused, Reply, RequestId, TableId};
use tombolo_platform::{random, task};

/// Size of an entry from which its round takes no further request.
const ENTRY: usize = 1 << 20;

/// Milliseconds by which the time of a table may lag for a barrier while no key is due, so that
/// most reads need no entry.
const GRAIN: u64 = 10;

/// Interval at which the leader looks for keys that have expired.
const LOOK: Duration = Duration::from_millis(100);

/// The work of a table that needs a round, and has no call.
#[derive(Default, PartialEq)]
pub(crate) struct Chores {
    /// The barriers, each with its reign.
    barriers: Vec<(RequestId, u64)>,
    wants_upkeep: bool,
}

/// The result of a round.
pub(crate) struct Computed {
    /// The command for the log, if the round has written, or time has passed.
    command: Option<Vec<u8>>,
    /// The replies to the requests that wrote nothing.
    replies: Vec<(RequestId, Reply)>,
}

impl Strict {
    /// Begins a reign whenever this node leads without one. A new link ends a reign too, because a
    /// request or a reply may have been lost with the link before it.
    pub(super) async fn reign(self: Arc<Self>) {
        let mut leader = self.group.leader();
        let mut claimed = self.claimed.subscribe();
        let mut claimed_in = None;
        loop {
            let tenure = leader.borrow_and_update().as_ref().and_then(|leader| leader.tenure);
            if tenure.is_some() && (tenure != claimed_in || *claimed.borrow_and_update() == 0) {
                claimed_in = tenure;
                let reign = Reign { id: random() | 1, leader: self.me().0 };
                self.claimed.send_replace(reign.id);
                if self.group.propose(encode(&Command::Begin(reign))).await.is_err() {
                    self.abdicate(reign.id);
                    tokio::time::sleep(LOOK / 10).await;
                }
                continue;
            }
            claimed.mark_unchanged();
            tokio::select! {
                _ = leader.changed() => {}
                _ = claimed.changed() => {}
                () = tokio::time::sleep(LOOK), if tenure.is_some() => self.let_keys_expire(),
            }
        }
    }

    /// Executes no further request in a reign. Those that wait are sent again in the next one.
    fn abdicate(&self, reign: u64) {
        self.claimed.send_if_modified(|claimed| *claimed == reign && take(claimed) == reign);
    }

    /// Asks for an entry in each table in which a key is due: only entries move a table's time.
    fn let_keys_expire(self: &Arc<Self>) {
        let time = self.next_time();
        let is_due = |table: &&RawTable| table.has_expired_unlogged(time);
        self.tables().iter().filter(is_due).for_each(|table| self.want_upkeep(table));
    }

    /// Returns the time for the next entry.
    fn next_time(&self) -> Millis {
        Millis(self.time().time.min(self.timeline.lock().limit()).max(0) as u64)
    }

    /// Appends a change of the catalog to the log. Returns false if the bytes are no change.
    pub(super) fn propose_change(
        self: &Arc<Self>,
        id: RequestId,
        reign: u64,
        change: &[u8],
    ) -> bool {
        if reign == *self.claimed.borrow() {
            if postcard::from_bytes::<Change>(change).is_err() {
                return false;
            }
            let head = Command::Change { reign, request: (id.origin.0, id.number) };
            let command = Some([&encode(&head), change].concat());
            let strict = Arc::clone(self);
            let computed = Computed { command, replies: Vec::new() };
            self.spawn(async move { strict.conclude(reign, computed).await });
        }
        true
    }

    /// Adds a step of upkeep to the next round of a table, if this node leads.
    pub(crate) fn want_upkeep(self: &Arc<Self>, table: &RawTable) {
        if self.term(table).is_some() {
            self.sequencer.change_chores(self, table, |chores, _| chores.wants_upkeep = true);
        }
    }

    /// Takes in a request. One of an earlier reign is dropped: its asker is about to learn that.
    /// One without a call is a barrier.
    pub(super) fn take_in(self: &Arc<Self>, table: TableId, job: Job<()>) {
        if job.term != *self.claimed.borrow() {
            return;
        }
        let Some(table) = self.table(table) else {
            return self.send_reply(job.id, Reply::Retry, *self.applied.borrow());
        };
        if !job.call.is_empty() {
            return self.sequencer.submit(self, &table, job);
        }
        self.sequencer.change_chores(self, &table, |chores, is_held_up| match is_held_up {
            true => self.confirm_aside(job.term, vec![(job.id, answered(&[]))]),
            false => chores.barriers.push((job.id, job.term)),
        });
    }

    /// Takes the barriers of a reign, and returns their replies. Those of earlier ones are dropped.
    fn take_barriers(&self, chores: &mut Chores, reign: u64) -> Vec<(RequestId, Reply)> {
        let taken = chores.barriers.extract_if(.., |(_, of)| *of == reign);
        let replies = taken.map(|(id, _)| (id, answered(&[]))).collect();
        chores.barriers.retain(|(_, of)| *of == *self.claimed.borrow());
        replies
    }

    /// Answers barriers while the time of their table stands still for a long call.
    fn confirm_aside(self: &Arc<Self>, reign: u64, replies: Vec<(RequestId, Reply)>) {
        let strict = Arc::clone(self);
        self.spawn(
            async move { strict.conclude(reign, Computed { command: None, replies }).await },
        );
    }

    /// Commits a round, or has the reign confirmed, and then sends the replies that are not logged.
    async fn conclude(&self, reign: u64, Computed { command, replies }: Computed) {
        let index = match command {
            Some(command) => self.group.propose(command).await,
            None if replies.is_empty() => return,
            None => self.group.confirm().await,
        };
        match index.ok().filter(|_| self.reign.borrow().id == reign) {
            Some(index) => replies.into_iter().for_each(|(id, it)| self.send_reply(id, it, index)),
            // The state that a further round would be computed on is unknown.
            None => self.abdicate(reign),
        }
    }

    /// Sends a reply that holds once its asker has applied the entry `index`.
    pub(super) fn send_reply(&self, id: RequestId, reply: Reply, index: u64) {
        if id.origin == self.me() {
            self.answer(id.number, reply, index);
        } else if let Some(link) = self.engine.mesh().link(id.origin) {
            let (refusal, answer) = Refusal::of(&reply);
            let head = encode(&Message::Reply { number: id.number, index, refusal });
            let flow = FlowId::StrictReplies { are_large: answer.len() > MIN_TURN };
            link.send_strict_in_flow(flow, &[&head, answer]);
            self.engine.mesh().schedule_flush();
        }
    }
}

impl Backend for Strict {
    type Ticket = ();
    /// The index of the entry that the caller's node must apply before the reply holds.
    type Note = u64;
    type Chores = Chores;
    type Computed = Computed;

    // Each commit costs a flush of the disks.
    const CROWD: usize = 8;

    fn sequencer(&self) -> &Sequencer<Strict> {
        &self.sequencer
    }

    fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        self.engine.spawn_vital(task);
    }

    fn term(&self, table: &RawTable) -> Option<u64> {
        Some(*self.claimed.borrow()).filter(|reign| *reign != 0 && !table.is_withdrawn())
    }

    async fn prepare(self: &Arc<Self>, round: &Round<Strict>) -> bool {
        let reign = round.term();
        let mut claimed = self.claimed.subscribe();
        let mut reigns = self.reign.subscribe();
        // Everything before the beginning of a reign is applied with it.
        tokio::select! {
            biased;
            _ = claimed.wait_for(|claimed| *claimed != reign) => return false,
            _ = reigns.wait_for(|begun| begun.id == reign) => {}
            () = tokio::time::sleep(LOOK) => return false,
        }
        // A lease that began at a wrong time would end at one.
        let time = self.time().time;
        if !self.is_current() || !self.timeline.lock().allows(time) || self.doubts_offset() {
            tokio::time::sleep(LOOK / 50).await;
            return false;
        }
        if round.is_long() {
            let take = |chores: &mut Chores, _| self.take_barriers(chores, reign);
            self.confirm_aside(reign, self.sequencer.change_chores(self, round.table(), take));
        }
        true
    }

    fn compute(self: &Arc<Self>, round: &mut Round<Strict>) -> Computed {
        let table = &round.table().clone();
        let reign = round.term();
        assert_ne!(reign, 0, "only a node that has claimed a reign computes a round");
        let time = self.next_time().max(table.now());
        let has_jobs = round.has_jobs();
        let is_recent =
            time.since(table.now()) < GRAIN && !has_jobs && !table.has_expired_unlogged(time);
        let head = encode(&Command::Round { reign, table: table.id().0 });
        let mut entry = table.begin_entry(if is_recent { table.now() } else { time }, head);
        let take = |chores: &mut Chores, _| {
            (self.take_barriers(chores, reign), take(&mut chores.wants_upkeep))
        };
        let (mut replies, wants_upkeep) = match round.is_long() {
            true => Default::default(),
            false => self.sequencer.change_chores(self, table, take),
        };
        if wants_upkeep && table.with_writer(|writer| writer.collect_garbage_into(&mut entry)) {
            self.want_upkeep(table);
        }
        // A job that has come since would get a time that lags.
        if has_jobs {
            round.execute(|job, execution| {
                replies
                    .extend(execute(table, &mut entry, job.id, execution).map(|it| (job.id, it)));
                if entry.bytes() < ENTRY {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            });
        }
        // A reply may depend on the round's time, which only an entry makes a fact.
        let needs_time = !replies.is_empty() || wants_upkeep && table.has_expired_unlogged(time);
        let is_logged = entry.has_written() || needs_time && entry.time() > table.now();
        Computed { command: is_logged.then(|| entry.finish()), replies }
    }

    async fn commit(self: &Arc<Self>, round: &Round<Strict>, computed: Computed) {
        let reign = round.term();
        let mut claimed = self.claimed.subscribe();
        tokio::select! {
            () = self.conclude(reign, computed) => {}
            _ = claimed.wait_for(|claimed| *claimed != reign) => {}
        }
    }

    fn reply(self: &Arc<Self>, _: &RawTable, job: &Job<()>, reply: Reply) {
        self.send_reply(job.id, reply, 0);
    }
}

/// Executes a request in an entry. Returns its reply, unless it has written or is not wanted.
fn execute(
    table: &RawTable,
    entry: &mut tombolo_data::LogEntryBuilder<'_>,
    id: RequestId,
    Execution { call, run, is_wanted }: &Execution<'_>,
) -> Option<Reply> {
    if !is_wanted() {
        return None;
    }
    if call.watches() && table.with_writer(|writer| writer.has_missed(call)) {
        return Some(Reply::Refused(Refused::Changed));
    }
    Some(entry.execute(id, call, run)?.map_or_else(Reply::Refused, |answer| answered(&answer)))
}

// MERGED: The work that a member of the group does by the clock, and the further work of its
// leader.

/// Time after which the leader ends a reservation. Its asker is gone then.
const LAPSE: Duration = Duration::from_secs(15);

/// Number of absent nodes whose seats the catalog keeps.
const ABSENT: usize = 256;

/// The state of the leader's work.
#[derive(Default)]
struct Leading {
    /// The entry that is on its way.
    proposing: Option<JoinHandle<()>>,
    /// The time at which this leader first saw each reservation.
    reserved: BTreeMap<u64, Instant>,
}

impl Strict {
    /// Never returns.
    pub(super) async fn do_duties(self: Arc<Self>) {
        let mut leaders = self.group.leader();
        let mut shown = self.shown.subscribe();
        let mut leading = Leading::default();
        let mut announcement = ServingAnnouncement::default();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_member = self.group.is_bound() || self.has_tables();
            tokio::select! {
                _ = leaders.changed() => {}
                _ = shown.changed() => {}
                _ = ticks.tick(), if is_member => self.look_for_leader(),
            }
            announcement.update(&self);
            if self.outage().is_some() {
                self.failing.notify_waiters();
            }
            let time = self.time();
            // A node without rounds must also see its clock leave and come back.
            self.doubts_offset();
            let leader = leaders.borrow_and_update().clone();
            let catalog = self.catalog.load_full();
            match leader {
                None => self.timeline.lock().wait(),
                Some(leader) if leader.tenure.is_some() => self.lead(&mut leading, time),
                Some(leader) if catalog.is_some() => {
                    let link = self.engine.mesh().named(&leader.name);
                    link.inspect(|link| link.send_strict(true, &[&encode(&Message::Time(time))]));
                }
                Some(_) => {}
            }
            let seat = self.group.seat_as_learner().filter(|_| self.is_current());
            if catalog
                .zip(seat)
                .is_some_and(|(catalog, seat)| catalog.facts.retired.contains(&seat))
            {
                self.removed.cancel();
            }
        }
    }

    /// Returns the names of the other voters.
    fn other_voters(&self) -> Vec<String> {
        let status = self.group.status().unwrap_or_default();
        let names = status.voters().map(|voter| voter.name.clone());
        names.filter(|name| *name != self.engine.me().name).collect()
    }

    pub(super) fn hear_time(&self, name: &str, told: Told) {
        let others = self.other_voters();
        let mut timeline = self.timeline.lock();
        timeline.hear(name, told);
        timeline.count(&others);
        if others.iter().any(|other| other == name) {
            timeline.give_in(clocks(), self.offset());
        }
    }

    /// Proposes the next entry that is the leader's own concern, unless one is on its way.
    fn lead(self: &Arc<Self>, leading: &mut Leading, time: Told) {
        let catalog = self.catalog.load_full();
        let change = catalog.as_ref().and_then(|catalog| self.next_change(leading, catalog, time));
        if !self.is_current() || leading.proposing.as_ref().is_some_and(|it| !it.is_finished()) {
            return;
        }
        let strict = Arc::clone(self);
        // After an error a later tick decides anew.
        if let Some(change) = change {
            leading.proposing =
                Some(task::spawn(async move { _ = strict.change(change, TICK).await }));
        }
    }

    fn next_change(&self, leading: &mut Leading, catalog: &Catalog, time: Told) -> Option<Change> {
        let seats = Some(self.seats_to_log(catalog)).filter(|seats| *seats != catalog.facts.seats);
        let others = self.other_voters();
        let mut timeline = self.timeline.lock();
        timeline.keep_words_of(|name| self.engine.mesh().named(name).is_some());
        timeline.count(&others);
        let offset = timeline.agreed_offset(time, catalog.facts.offset, &others);
        let seen = |token: &u64| {
            (*token, leading.reserved.get(token).copied().unwrap_or_else(Instant::now))
        };
        leading.reserved = catalog.facts.reserved.keys().map(seen).collect();
        let lapsed = leading.reserved.iter().find(|(_, since)| since.elapsed() >= LAPSE);
        let release = lapsed.map(|(token, _)| Change::Release(*token));
        offset.map(Change::Offset).or(release).or(seats.map(Change::Seats))
    }

    /// Returns the seats of the group, and the logged ones of known nodes that have none there.
    fn seats_to_log(&self, catalog: &Catalog) -> BTreeMap<u64, String> {
        let present = self.group.seats();
        let mut seats = catalog.facts.seats.clone();
        seats.retain(|_, name| !present.values().any(|other| other == name));
        if !seats.is_empty() {
            let node = self.engine.driver().lock_for(None);
            let mut room = 0..ABSENT;
            seats.retain(|_, name| node.nodes().knows_name(name) && room.next().is_some());
        }
        seats.extend(present);
        seats
    }
}
