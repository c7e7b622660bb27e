//! The leader's side of strict tables: executes requests in batches, and proposes their entries.
//!
//! The [`Sequencer`] queues the requests of each table, and drives this module through [`Backend`].
//! The sequencer's *term* is the *leader epoch*: a span of the log in which one process executes
//! all requests. A *batch* is the requests of one table that share a log entry. A *barrier* is an
//! empty request, like Raft's ReadIndex: after its reply, the requester may read its own replica.
//!
//! Suppose that `INCR n`, `GET n` and a barrier wait for one table:
//!
//! 1. `prepare` waits until this node has applied the beginning of its epoch, and its time is
//!    valid.
//! 2. `compute` executes the requests in order, without changing the table. It builds one log
//!    entry, with the time, the new value of `n`, and the reply to `INCR`.
//! 3. `commit` proposes the entry. Afterwards it sends the replies to `GET` and the barrier as
//!    messages, because they wrote nothing. A batch without an entry instead has a majority confirm
//!    that this node still leads.
//!
//! Invariant: a batch is computed on the state to which its entry is applied. A table has one batch
//! at a time, and a leader that does not know whether an entry was committed begins a new epoch.
//!
//! This file also has a periodic task that runs on every node. On the leader, the task keeps the
//! *catalog*, the metadata of the strict tables, up to date. It logs a new clock offset (see
//! `timeline.rs`), the end of an expired reservation of a database number, and the nodes' Raft
//! member ids.

use super::catalog::{Catalog, CatalogChange};
use super::requests::ServingAnnouncement;
use super::state::{
    LeaderEpoch, LogCommand, NO_EPOCH, RequestRefusal, Strict, StrictMessage, clocks, encode,
    executed_reply,
};
use super::timeline::TimeReport;
use crate::sequencer::{Backend, Job, JobBatch, Sequencer};
use crate::table::{Execution, RawTable};
use crate::timeouts::{
    MAX_BARRIER_LAG_MILLIS, RESERVATION_TTL, STRICT_EXPIRY_INTERVAL, STRICT_TICK,
};
use crate::transport::writer::{FlowId, MIN_TURN};
use std::collections::BTreeMap;
use std::mem::take;
use std::ops::ControlFlow;
use std::sync::Arc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tombolo_core::{Millis, Refused, Reply, RequestId, TableId};
use tombolo_io::{random, task};

/// Once a log entry has reached this size in bytes, no further request is added to it.
const MAX_ENTRY_BYTES: usize = 1 << 20;

/// The maximum number of nodes that are no longer in the Raft group, but whose last member ids the
/// catalog keeps.
const MAX_ABSENT_IDS: usize = 256;

/// The work besides commands that waits for a table's next batch: read barriers, and garbage
/// collection.
#[derive(Default, PartialEq)]
pub(crate) struct PendingWork {
    /// The waiting read barriers, each with its leader epoch.
    barriers: Vec<(RequestId, u64)>,
    needs_gc: bool,
}

/// A batch that was executed, and waits for its commit.
pub(crate) struct ComputedBatch {
    /// The log entry, if the batch has written or must advance the table's time.
    command: Option<Vec<u8>>,
    /// The replies to the requests that wrote nothing.
    replies: Vec<(RequestId, Reply)>,
}

/// The state that the leader keeps between two ticks.
#[derive(Default)]
struct LeaderTasks {
    /// The task that proposes the leader's own change of the catalog. There is at most one.
    proposing: Option<JoinHandle<()>>,
    /// The time at which this leader first saw each reservation, by token.
    reserved: BTreeMap<u64, Instant>,
}

impl Strict {
    /// Begins a leader epoch whenever this node is the Raft leader and has none. Never returns.
    ///
    /// The group's `tenure` changes after each election, and after each new link, and each change
    /// begins a new epoch. A request or a reply may have been lost with the previous link, and the
    /// new epoch makes the requesters send their waiting requests again.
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
                if self.group().propose(encode(&LogCommand::Begin(epoch))).await.is_err() {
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

    /// Schedules a log entry for each table in which a key is due to expire. Keys expire by the
    /// time of the table's last entry, so they would never expire in an idle table otherwise.
    fn expire_due_keys(self: &Arc<Self>) {
        let time = self.next_time();
        let is_due = |table: &&RawTable| table.has_expired_unlogged(time);
        self.tables()
            .iter()
            .filter(is_due)
            .for_each(|table| self.request_garbage_collection(table));
    }

    /// Returns the time to put into the next log entry: this node's time, but not much later than
    /// what a majority of the voters has reported.
    fn next_time(&self) -> Millis {
        Millis(self.time().time.min(self.timeline().limit()).max(0) as u64)
    }

    /// Proposes an encoded change of the catalog, or ignores it if it is for another epoch. Returns
    /// false if the change is malformed.
    pub(super) fn propose_change(
        self: &Arc<Self>,
        id: RequestId,
        epoch: u64,
        change: &[u8],
    ) -> bool {
        if epoch == self.epochs().claimed() {
            if postcard::from_bytes::<CatalogChange>(change).is_err() {
                return false;
            }
            let head = LogCommand::Change { epoch, request: (id.origin.0, id.number) };
            let command = Some([&encode(&head), change].concat());
            let strict = Arc::clone(self);
            let computed = ComputedBatch { command, replies: Vec::new() };
            self.spawn(async move { strict.commit_and_reply(epoch, computed).await });
        }
        true
    }

    /// Adds a step of garbage collection to the table's next batch, if this node is the leader.
    pub(crate) fn request_garbage_collection(self: &Arc<Self>, table: &RawTable) {
        if self.term(table).is_some() {
            self.requests().change_background_work(self, table, |work, _| work.needs_gc = true);
        }
    }

    /// Queues a request on the leader. A request with an empty call is a read barrier.
    ///
    /// A request of another epoch is dropped. Its requester will apply the beginning of a newer
    /// epoch, and then send the request again.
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

    /// Removes the read barriers of the leader epoch `epoch` from `work`, and returns the replies
    /// to send once a majority has confirmed this leader. Also discards the barriers of epochs that
    /// have ended.
    fn take_barriers(&self, work: &mut PendingWork, epoch: u64) -> Vec<(RequestId, Reply)> {
        let taken = work.barriers.extract_if(.., |(_, of)| *of == epoch);
        let replies = taken.map(|(id, _)| (id, executed_reply(&[]))).collect();
        work.barriers.retain(|(_, of)| *of == self.epochs().claimed());
        replies
    }

    /// Has a majority confirm this leader, and then sends the `replies` to read barriers. This runs
    /// outside of the table's batches, so that reads do not wait for a long call such as a slow
    /// script. No key of the table expires during that call.
    fn confirm_in_background(self: &Arc<Self>, epoch: u64, replies: Vec<(RequestId, Reply)>) {
        let strict = Arc::clone(self);
        self.spawn(async move {
            strict.commit_and_reply(epoch, ComputedBatch { command: None, replies }).await
        });
    }

    /// Commits the batch's log entry. If the batch has no entry, has a majority confirm that this
    /// node still leads. Then sends the replies of the requests that wrote nothing. On failure,
    /// ends the leader epoch.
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
            // The entry may or may not be committed, so the state for the next batch is unknown.
            None => self.epochs().resign(epoch),
        }
    }

    /// Sends a reply, which the requester may use once it has applied the entry `index`.
    pub(super) fn send_reply(&self, id: RequestId, reply: Reply, index: u64) {
        if id.origin == self.me() {
            self.reply_to_caller(id.number, reply, index);
        } else if let Some(link) = self.engine().mesh().link(id.origin) {
            let (refusal, payload) = RequestRefusal::of(&reply);
            let head = encode(&StrictMessage::Reply { number: id.number, index, refusal });
            let flow = FlowId::StrictReplies { are_large: payload.len() > MIN_TURN };
            link.send_strict_in_flow(flow, &[&head, payload]);
            self.engine().mesh().schedule_flush();
        }
    }

    /// Runs the periodic work of every node: detects outages, reports the time to the leader, and
    /// notices this node's removal. On the leader, also proposes changes of the catalog. Never
    /// returns.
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
            // Called for its side effect: it records when this node's clock has jumped, also while
            // the node executes no requests.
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
                    link.inspect(|link| {
                        link.send_strict(true, &[&encode(&StrictMessage::Time(time))])
                    });
                }
                Some(_) => {}
            }
            let member_id = self.group().learner_id().filter(|_| self.is_current());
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

    /// Handles the time that the node `name` has reported to this leader.
    pub(super) fn receive_time_report(&self, name: &str, report: TimeReport) {
        let others = self.other_voters();
        let mut timeline = self.timeline();
        timeline.add_report(name, report);
        timeline.update_limits(&others);
        if others.iter().any(|other| other == name) {
            timeline.yield_to_voters(clocks(), self.offset());
        }
    }

    /// Proposes the next housekeeping change of the catalog (see [`Strict::next_change`]), unless
    /// the previous one is still in flight.
    fn propose_own_change(self: &Arc<Self>, tasks: &mut LeaderTasks, time: TimeReport) {
        let catalog = self.applied_catalog();
        let change = catalog.as_ref().and_then(|catalog| self.next_change(tasks, catalog, time));
        if !self.is_current() || tasks.proposing.as_ref().is_some_and(|it| !it.is_finished()) {
            return;
        }
        let strict = Arc::clone(self);
        // Errors are ignored, because a later tick computes the change again.
        if let Some(change) = change {
            tasks.proposing =
                Some(task::spawn(async move { _ = strict.change(change, STRICT_TICK).await }));
        }
    }

    /// Returns the most urgent housekeeping change of the catalog. In order of urgency, that is a
    /// new offset after a jump of the clocks, the end of an expired reservation of a database
    /// number, or an update of the nodes' Raft member ids.
    fn next_change(
        &self,
        tasks: &mut LeaderTasks,
        catalog: &Catalog,
        time: TimeReport,
    ) -> Option<CatalogChange> {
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
        let release = expired.map(|(token, _)| CatalogChange::Release(*token));
        offset.map(CatalogChange::Offset).or(release).or(member_ids.map(CatalogChange::MemberIds))
    }

    /// Returns the member ids that the catalog should have, each with its node's name. These are
    /// the current members of the Raft group, and the last ids of nodes that are still in the
    /// cluster but no longer in the group.
    fn member_ids_to_log(&self, catalog: &Catalog) -> BTreeMap<u64, String> {
        let present = self.group().members_by_id();
        let mut member_ids = catalog.data.member_ids.clone();
        member_ids.retain(|_, name| !present.values().any(|other| other == name));
        if !member_ids.is_empty() {
            let node = self.engine().machine().lock_for(None);
            let mut slots = 0..MAX_ABSENT_IDS;
            member_ids.retain(|_, name| node.nodes().knows_name(name) && slots.next().is_some());
        }
        member_ids.extend(present);
        member_ids
    }
}

impl Backend for Strict {
    type Ticket = ();
    /// The index of the entry that the caller's node must apply before it uses the reply.
    type ReplyDetail = u64;
    type BackgroundWork = PendingWork;
    type Computed = ComputedBatch;

    // Each commit needs an fsync, so it pays to wait for more calls to share the commit.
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
        // Once the beginning of the epoch is applied, so is every earlier entry.
        tokio::select! {
            biased;
            _ = claimed.wait_for(|claimed| *claimed != epoch) => return false,
            _ = epochs.wait_for(|begun| begun.id == epoch) => {}
            () = tokio::time::sleep(STRICT_EXPIRY_INTERVAL) => return false,
        }
        // Execute nothing while this node's time may be wrong. For example, a lock with a TTL that
        // was taken at a wrong time would also expire at a wrong time.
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
        assert_ne!(epoch, NO_EPOCH, "only a leader that has opened an epoch computes a batch");
        let time = self.next_time().max(table.now());
        let has_jobs = batch.has_jobs();
        let is_recent = time.since(table.now()) < MAX_BARRIER_LAG_MILLIS
            && !has_jobs
            && !table.has_expired_unlogged(time);
        let head = encode(&LogCommand::Batch { epoch, table: table.id().0 });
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
        // If `has_jobs` was false, the entry may have been given a slightly old time. So a job that
        // has arrived since must wait for the next batch.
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
        // A reply may depend on the batch's time, for example if it treats a key as expired. That
        // time must be logged first, or a later leader could show the key again.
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

/// Executes a request, and adds its writes to `entry`. Returns the reply if it must be sent as a
/// message. Returns `None` if the reply is in the entry, or if the request was cancelled.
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
