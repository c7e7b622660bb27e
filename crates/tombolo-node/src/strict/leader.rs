//! The back end of the sequencer for strict tables. A term is a reign, and a round becomes one
//! entry of the log.

use super::catalog::{Catalog, Change};
use super::epochs::{LeaderEpoch, NO_EPOCH};
use super::requests::ServingAnnouncement;
use super::state::{Command, Message, Refusal, Strict, clocks, encode, executed_reply};
use super::timeline::TimeReport;
use crate::leader::{Backend, Job, JobBatch, Sequencer};
use crate::table::{Execution, RawTable};
use crate::timeouts::{RESERVATION_TTL, STRICT_EXPIRY_INTERVAL, STRICT_TICK};
use crate::transport::send_queue::{FlowId, MIN_TURN};
use std::collections::BTreeMap;
use std::mem::take;
use std::ops::ControlFlow;
use std::sync::Arc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tombolo_core::{Millis, Refused, Reply, RequestId, TableId};
use tombolo_platform::{random, task};

/// Size of an entry from which its round takes no further request.
const MAX_ENTRY_BYTES: usize = 1 << 20;

/// Milliseconds by which the time of a table may lag for a barrier while no key is due, so that
/// most reads need no entry.
const MAX_BARRIER_LAG_MS: u64 = 10;

/// Number of absent nodes whose seats the catalog keeps.
const MAX_ABSENT_IDS: usize = 256;

// MERGED: The work that a member of the group does by the clock, and the further work of its
// leader.

/// The work of a table that needs a round, and has no call.
#[derive(Default, PartialEq)]
pub(crate) struct PendingWork {
    /// The barriers, each with its reign.
    barriers: Vec<(RequestId, u64)>,
    needs_gc: bool,
}

/// The result of a round.
pub(crate) struct ComputedBatch {
    /// The command for the log, if the round has written, or time has passed.
    command: Option<Vec<u8>>,
    /// The replies to the requests that wrote nothing.
    replies: Vec<(RequestId, Reply)>,
}

/// The state of the leader's work.
#[derive(Default)]
struct LeaderTasks {
    /// The entry that is on its way.
    proposing: Option<JoinHandle<()>>,
    /// The time at which this leader first saw each reservation.
    reserved: BTreeMap<u64, Instant>,
}

impl Strict {
    /// Begins a reign whenever this node leads without one. A new link ends a reign too, because a
    /// request or a reply may have been lost with the link before it.
    pub(super) async fn maintain_epoch(self: Arc<Self>) {
        let mut leader = self.group().leader();
        let mut claimed = self.epochs().watch_claimed();
        let mut claimed_in = None;
        loop {
            let tenure = leader.borrow_and_update().as_ref().and_then(|leader| leader.tenure);
            if tenure.is_some()
                && (tenure != claimed_in || *claimed.borrow_and_update() == NO_EPOCH)
            {
                claimed_in = tenure;
                let epoch = LeaderEpoch { id: random() | 1, leader: self.me().0 };
                self.epochs().claim(epoch.id);
                if self.group().propose(encode(&Command::Begin(epoch))).await.is_err() {
                    self.epochs().resign(epoch.id);
                    tokio::time::sleep(STRICT_EXPIRY_INTERVAL / 10).await;
                }
                continue;
            }
            claimed.mark_unchanged();
            tokio::select! {
                _ = leader.changed() => {}
                _ = claimed.changed() => {}
                () = tokio::time::sleep(STRICT_EXPIRY_INTERVAL), if tenure.is_some() => {
                    self.expire_due_keys();
                }
            }
        }
    }

    /// Asks for an entry in each table in which a key is due: only entries move a table's time.
    fn expire_due_keys(self: &Arc<Self>) {
        let time = self.next_time();
        let is_due = |table: &&RawTable| table.has_expired_unlogged(time);
        self.tables()
            .iter()
            .filter(is_due)
            .for_each(|table| self.request_garbage_collection(table));
    }

    /// Returns the time for the next entry.
    fn next_time(&self) -> Millis {
        Millis(self.time().time.min(self.timeline().limit()).max(0) as u64)
    }

    /// Appends a change of the catalog to the log. Returns false if the bytes are no change.
    pub(super) fn propose_change(
        self: &Arc<Self>,
        id: RequestId,
        epoch: u64,
        change: &[u8],
    ) -> bool {
        if epoch == self.epochs().claimed() {
            if postcard::from_bytes::<Change>(change).is_err() {
                return false;
            }
            let head = Command::Change { epoch, request: (id.origin.0, id.number) };
            let command = Some([&encode(&head), change].concat());
            let strict = Arc::clone(self);
            let computed = ComputedBatch { command, replies: Vec::new() };
            self.spawn(async move { strict.commit_and_reply(epoch, computed).await });
        }
        true
    }

    /// Adds a step of upkeep to the next round of a table, if this node leads.
    pub(crate) fn request_garbage_collection(self: &Arc<Self>, table: &RawTable) {
        if self.term(table).is_some() {
            self.requests().change_background_work(self, table, |work, _| work.needs_gc = true);
        }
    }

    /// Takes in a request. One of an earlier reign is dropped: its asker is about to learn that.
    /// One without a call is a barrier.
    pub(super) fn accept_request(self: &Arc<Self>, table: TableId, job: Job<()>) {
        if job.term != self.epochs().claimed() {
            return;
        }
        let Some(table) = self.table(table) else {
            return self.send_reply(job.id, Reply::Retry, self.applied_index());
        };
        if !job.call.is_empty() {
            return self.requests().submit(self, &table, job);
        }
        self.requests().change_background_work(self, &table, |work, is_held_up| match is_held_up {
            true => self.confirm_in_background(job.term, vec![(job.id, executed_reply(&[]))]),
            false => work.barriers.push((job.id, job.term)),
        });
    }

    /// Takes the barriers of a reign, and returns their replies. Those of earlier ones are dropped.
    fn take_barriers(&self, work: &mut PendingWork, epoch: u64) -> Vec<(RequestId, Reply)> {
        let taken = work.barriers.extract_if(.., |(_, of)| *of == epoch);
        let replies = taken.map(|(id, _)| (id, executed_reply(&[]))).collect();
        work.barriers.retain(|(_, of)| *of == self.epochs().claimed());
        replies
    }

    /// Answers barriers while the time of their table stands still for a long call.
    fn confirm_in_background(self: &Arc<Self>, epoch: u64, replies: Vec<(RequestId, Reply)>) {
        let strict = Arc::clone(self);
        self.spawn(async move {
            strict.commit_and_reply(epoch, ComputedBatch { command: None, replies }).await
        });
    }

    /// Commits a round, or has the reign confirmed, and then sends the replies that are not logged.
    async fn commit_and_reply(
        &self,
        epoch: u64,
        ComputedBatch { command, replies }: ComputedBatch,
    ) {
        let index = match command {
            Some(command) => self.group().propose(command).await,
            None if replies.is_empty() => return,
            None => self.group().confirm().await,
        };
        match index.ok().filter(|_| self.epochs().applied().id == epoch) {
            Some(index) => replies.into_iter().for_each(|(id, it)| self.send_reply(id, it, index)),
            // The state that a further round would be computed on is unknown.
            None => self.epochs().resign(epoch),
        }
    }

    /// Sends a reply that holds once its asker has applied the entry `index`.
    pub(super) fn send_reply(&self, id: RequestId, reply: Reply, index: u64) {
        if id.origin == self.me() {
            self.reply_to_caller(id.number, reply, index);
        } else if let Some(link) = self.engine().mesh().link(id.origin) {
            let (refusal, payload) = Refusal::of(&reply);
            let head = encode(&Message::Reply { number: id.number, index, refusal });
            let flow = FlowId::StrictReplies { are_large: payload.len() > MIN_TURN };
            link.send_strict_in_flow(flow, &[&head, payload]);
            self.engine().mesh().schedule_flush();
        }
    }

    /// Never returns.
    pub(super) async fn run_periodic_tasks(self: Arc<Self>) {
        let mut leaders = self.group().leader();
        let mut visible = self.visible().subscribe();
        let mut tasks = LeaderTasks::default();
        let mut announcement = ServingAnnouncement::default();
        let mut ticks = interval(STRICT_TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_in_group = self.group().is_bound() || self.has_tables();
            tokio::select! {
                _ = leaders.changed() => {}
                _ = visible.changed() => {}
                _ = ticks.tick(), if is_in_group => self.check_for_leader(),
            }
            announcement.update(&self);
            if self.outage().is_some() {
                self.outages().notify();
            }
            let time = self.time();
            // A node without rounds must also see its clock leave and come back.
            self.is_offset_suspect();
            let leader = leaders.borrow_and_update().clone();
            let catalog = self.applied_catalog();
            match leader {
                None => self.timeline().keep_own_offset(),
                Some(leader) if leader.tenure.is_some() => {
                    self.propose_own_change(&mut tasks, time)
                }
                Some(leader) if catalog.is_some() => {
                    let link = self.engine().mesh().named(&leader.name);
                    link.inspect(|link| link.send_strict(true, &[&encode(&Message::Time(time))]));
                }
                Some(_) => {}
            }
            let member_id = self.group().seat_as_learner().filter(|_| self.is_current());
            if catalog
                .zip(member_id)
                .is_some_and(|(catalog, member_id)| catalog.data.retired.contains(&member_id))
            {
                self.note_removed();
            }
        }
    }

    /// Returns the names of the other voters.
    fn other_voters(&self) -> Vec<String> {
        let status = self.group().status().unwrap_or_default();
        let names = status.voters().map(|voter| voter.name.clone());
        names.filter(|name| *name != self.engine().me().name).collect()
    }

    pub(super) fn receive_time_report(&self, name: &str, report: TimeReport) {
        let others = self.other_voters();
        let mut timeline = self.timeline();
        timeline.add_report(name, report);
        timeline.update_limits(&others);
        if others.iter().any(|other| other == name) {
            timeline.yield_to_voters(clocks(), self.offset());
        }
    }

    /// Proposes the next entry that is the leader's own concern, unless one is on its way.
    fn propose_own_change(self: &Arc<Self>, tasks: &mut LeaderTasks, time: TimeReport) {
        let catalog = self.applied_catalog();
        let change = catalog.as_ref().and_then(|catalog| self.next_change(tasks, catalog, time));
        if !self.is_current() || tasks.proposing.as_ref().is_some_and(|it| !it.is_finished()) {
            return;
        }
        let strict = Arc::clone(self);
        // After an error a later tick decides anew.
        if let Some(change) = change {
            tasks.proposing =
                Some(task::spawn(async move { _ = strict.change(change, STRICT_TICK).await }));
        }
    }

    fn next_change(
        &self,
        tasks: &mut LeaderTasks,
        catalog: &Catalog,
        time: TimeReport,
    ) -> Option<Change> {
        let member_ids = Some(self.member_ids_to_log(catalog))
            .filter(|member_ids| *member_ids != catalog.data.member_ids);
        let others = self.other_voters();
        let mut timeline = self.timeline();
        timeline.retain_reports(|name| self.engine().mesh().named(name).is_some());
        timeline.update_limits(&others);
        let offset = timeline.agreed_offset(time, catalog.data.offset, &others);
        let seen =
            |token: &u64| (*token, tasks.reserved.get(token).copied().unwrap_or_else(Instant::now));
        tasks.reserved = catalog.data.reserved.keys().map(seen).collect();
        let expired = tasks.reserved.iter().find(|(_, since)| since.elapsed() >= RESERVATION_TTL);
        let release = expired.map(|(token, _)| Change::Release(*token));
        offset.map(Change::Offset).or(release).or(member_ids.map(Change::MemberIds))
    }

    /// Returns the seats of the group, and the logged ones of known nodes that have none there.
    fn member_ids_to_log(&self, catalog: &Catalog) -> BTreeMap<u64, String> {
        let present = self.group().seats();
        let mut member_ids = catalog.data.member_ids.clone();
        member_ids.retain(|_, name| !present.values().any(|other| other == name));
        if !member_ids.is_empty() {
            let node = self.engine().driver().lock_for(None);
            let mut slots = 0..MAX_ABSENT_IDS;
            member_ids.retain(|_, name| node.nodes().knows_name(name) && slots.next().is_some());
        }
        member_ids.extend(present);
        member_ids
    }
}

impl Backend for Strict {
    type Ticket = ();
    /// The index of the entry that the caller's node must apply before the reply holds.
    type ReplyDetail = u64;
    type BackgroundWork = PendingWork;
    type Computed = ComputedBatch;

    // Each commit costs a flush of the disks.
    const GATHER_THRESHOLD: usize = 8;

    fn sequencer(&self) -> &Sequencer<Strict> {
        self.requests()
    }

    fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        self.engine().spawn_vital(task);
    }

    fn term(&self, table: &RawTable) -> Option<u64> {
        Some(self.epochs().claimed()).filter(|epoch| *epoch != NO_EPOCH && !table.is_dropped())
    }

    async fn prepare(self: &Arc<Self>, batch: &JobBatch<Strict>) -> bool {
        let epoch = batch.term();
        let mut claimed = self.epochs().watch_claimed();
        let mut epochs = self.epochs().watch_applied();
        // Everything before the beginning of a reign is applied with it.
        tokio::select! {
            biased;
            _ = claimed.wait_for(|claimed| *claimed != epoch) => return false,
            _ = epochs.wait_for(|begun| begun.id == epoch) => {}
            () = tokio::time::sleep(STRICT_EXPIRY_INTERVAL) => return false,
        }
        // A lease that began at a wrong time would end at one.
        let time = self.time().time;
        if !self.is_current() || !self.timeline().allows(time) || self.is_offset_suspect() {
            tokio::time::sleep(STRICT_EXPIRY_INTERVAL / 50).await;
            return false;
        }
        if batch.is_long() {
            let take = |work: &mut PendingWork, _| self.take_barriers(work, epoch);
            self.confirm_in_background(
                epoch,
                self.requests().change_background_work(self, batch.table(), take),
            );
        }
        true
    }

    fn compute(self: &Arc<Self>, batch: &mut JobBatch<Strict>) -> ComputedBatch {
        let table = &batch.table().clone();
        let epoch = batch.term();
        assert_ne!(epoch, NO_EPOCH, "only a node that has claimed a reign computes a round");
        let time = self.next_time().max(table.now());
        let has_jobs = batch.has_jobs();
        let is_recent = time.since(table.now()) < MAX_BARRIER_LAG_MS
            && !has_jobs
            && !table.has_expired_unlogged(time);
        let head = encode(&Command::Batch { epoch, table: table.id().0 });
        let mut entry = table.begin_entry(if is_recent { table.now() } else { time }, head);
        let take =
            |work: &mut PendingWork, _| (self.take_barriers(work, epoch), take(&mut work.needs_gc));
        let (mut replies, needs_gc) = match batch.is_long() {
            true => Default::default(),
            false => self.requests().change_background_work(self, table, take),
        };
        if needs_gc && table.with_writer(|writer| writer.collect_garbage_into(&mut entry)) {
            self.request_garbage_collection(table);
        }
        // A job that has come since would get a time that lags.
        if has_jobs {
            batch.execute(|job, execution| {
                replies
                    .extend(execute(table, &mut entry, job.id, execution).map(|it| (job.id, it)));
                if entry.bytes() < MAX_ENTRY_BYTES {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            });
        }
        // A reply may depend on the round's time, which only an entry makes a fact.
        let needs_time = !replies.is_empty() || needs_gc && table.has_expired_unlogged(time);
        let is_logged = entry.has_written() || needs_time && entry.time() > table.now();
        ComputedBatch { command: is_logged.then(|| entry.finish()), replies }
    }

    async fn commit(self: &Arc<Self>, batch: &JobBatch<Strict>, computed: ComputedBatch) {
        let epoch = batch.term();
        let mut claimed = self.epochs().watch_claimed();
        tokio::select! {
            () = self.commit_and_reply(epoch, computed) => {}
            _ = claimed.wait_for(|claimed| *claimed != epoch) => {}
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
    Some(
        entry
            .execute(id, call, run)?
            .map_or_else(Reply::Refused, |payload| executed_reply(&payload)),
    )
}
