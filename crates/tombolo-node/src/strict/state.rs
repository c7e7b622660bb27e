//! [`Strict`], the state of a node's strict tables, its leader [`Epochs`], and the formats of its
//! log entries and messages.
//!
//! The fields of [`Strict`] are private to this file. The other files of the module add the
//! protocol, and change the state only through the methods here and those of its parts.
//!
//! A *leader epoch* is a span of the log in which one process executes all requests. The *catalog*
//! is the list of strict tables, and to *publish* it is to show these tables to users.
//!
//! A [`LogCommand`] or [`StrictMessage`] is only a header, encoded with `postcard`. Its payload
//! follows it as raw bytes, so that a large value need not be encoded again. `postcard` identifies
//! a variant by its position, so the order of the variants is part of the disk and wire formats.

use super::catalog::{Catalog, VisibleCatalog};
use super::timeline::{ClockReadings, TimeReport, Timeline};
use crate::clock::{monotonic, now, wall};
use crate::engine::Engine;
use crate::sequencer::Sequencer;
use crate::table::RawTable;
use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tombolo_core::{ExecutedReply, Incarnation, Refused, Reply, RequestId, TableId};
use tombolo_raft::{Group, Stage};

/// The id that no leader epoch has.
pub(super) const NO_EPOCH: u64 = 0;

/// Returns the readings of this node's clocks.
pub(super) fn clocks() -> ClockReadings {
    ClockReadings { monotonic: monotonic().0 as i64, cluster: now().0 as i64 }
}

/// The strict tables of one node.
///
/// Invariant: `applied_catalog`, the applied epoch in `epochs` and the records of the tables change
/// only when the Raft group applies an entry or installs a snapshot. So they are equal on all nodes
/// after the same entry, apart from garbage such as expired records, which each node frees by
/// itself.
///
/// Invariant: every caller that waits in `sequencer` has sent its request in the leader epoch that
/// this node has last applied. When another epoch begins, all these callers get a reply.
pub(crate) struct Strict {
    engine: Arc<Engine>,
    group: Arc<Group>,
    epochs: Epochs,
    /// The index of the last applied entry. It returns to 0 while a snapshot is installed.
    applied_index: watch::Sender<u64>,
    /// The leader's queue for each table, and this node's callers that wait for a reply.
    sequencer: Sequencer<Strict>,
    /// The number of this node's next request. No number is used twice by one process.
    next_request: AtomicU64,
    /// The catalog as of the last applied entry. `None` until the first leader epoch has begun.
    /// Invariant: each table is stored under its own id.
    applied_catalog: ArcSwapOption<Catalog>,
    /// The list of strict tables that users see. It equals `applied_catalog` once this node has
    /// caught up with the log, and does not show each step while the node replays old entries.
    visible: VisibleCatalog,
    timeline: Mutex<Timeline>,
    outages: OutageMonitor,
    /// Cancelled when this node learns that it was removed from the cluster.
    removed: CancellationToken,
    /// Cancelled once the Raft group has stopped and closed its files.
    ended: CancellationToken,
}

impl Strict {
    pub(super) fn new(engine: &Arc<Engine>, group: Group) -> Strict {
        Strict {
            engine: Arc::clone(engine),
            group: Arc::new(group),
            epochs: Epochs::default(),
            applied_index: watch::Sender::default(),
            sequencer: Sequencer::new(Arc::clone(engine.procedures())),
            next_request: 0.into(),
            applied_catalog: ArcSwapOption::default(),
            visible: VisibleCatalog::default(),
            timeline: Timeline::new(engine.admission().local().max_drift).into(),
            outages: OutageMonitor::default(),
            removed: CancellationToken::new(),
            ended: CancellationToken::new(),
        }
    }

    pub(super) fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    pub(super) fn group(&self) -> &Arc<Group> {
        &self.group
    }

    pub(super) fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// Returns the leader's queues, and this node's callers that wait for a reply.
    pub(super) fn requests(&self) -> &Sequencer<Strict> {
        &self.sequencer
    }

    pub(super) fn visible(&self) -> &VisibleCatalog {
        &self.visible
    }

    /// Locks this node's clock for the strict tables.
    pub(super) fn timeline(&self) -> MutexGuard<'_, Timeline> {
        self.timeline.lock()
    }

    pub(super) fn outages(&self) -> &OutageMonitor {
        &self.outages
    }

    pub(super) fn applied_index(&self) -> u64 {
        *self.applied_index.borrow()
    }

    pub(super) fn watch_applied_index(&self) -> watch::Receiver<u64> {
        self.applied_index.subscribe()
    }

    pub(super) fn set_applied_index(&self, index: u64) {
        self.applied_index.send_replace(index);
    }

    /// Returns the list of strict tables as of the last applied entry, or `None` before the log's
    /// first `Begin` entry.
    pub(super) fn applied_catalog(&self) -> Option<Arc<Catalog>> {
        self.applied_catalog.load_full()
    }

    /// Replaces the list of strict tables that belongs to the applied log. Users see the new list
    /// only after a call of `publish`.
    pub(super) fn set_applied_catalog(&self, catalog: Option<Catalog>) {
        debug_assert!(catalog.iter().flat_map(|it| &it.tables).all(|(id, it)| it.id() == *id));
        self.applied_catalog.store(catalog.map(Arc::new));
    }

    /// Returns an id that no other request has.
    pub(super) fn next_id(&self) -> RequestId {
        RequestId { origin: self.me(), number: self.next_request.fetch_add(1, Relaxed) }
    }

    pub(super) fn note_removed(&self) {
        self.removed.cancel();
    }

    /// Returns a guard for the task that runs the Raft group. Dropping it resolves
    /// [`Strict::ended`].
    pub(super) fn end_guard(&self) -> DropGuard {
        self.ended.clone().drop_guard()
    }

    pub(super) fn me(&self) -> Incarnation {
        self.engine.me().incarnation()
    }

    /// Passes `reply` to this node's caller of the request `number`, if the caller still waits. The
    /// caller uses the reply only after this node has applied the entry `index`.
    pub(super) fn reply_to_caller(&self, number: u64, reply: Reply, index: u64) {
        self.sequencer.callers().reply(RequestId { origin: self.me(), number }, reply, index);
    }

    /// Returns the reason why the cluster cannot have strict tables, if it cannot.
    pub(crate) async fn refusal(&self) -> Option<String> {
        self.engine.lifecycle().unless_ended(self.group.refusal()).await?
    }

    /// Rebuilds the Raft group after the permanent loss of its majority. Both results are texts for
    /// the operator.
    pub(crate) async fn recover(&self) -> Result<String, String> {
        let recovered = self.engine.lifecycle().unless_ended(self.group.recover()).await;
        recovered.unwrap_or_else(|| Err("the node has stopped".to_owned()))
    }

    /// Returns true if this node has caught up with the log since its start.
    pub(super) fn is_current(&self) -> bool {
        self.visible.borrow().stage() == Stage::Current
    }

    /// Returns the milliseconds by which the strict tables' time is ahead of the cluster time,
    /// according to the log.
    pub(super) fn offset(&self) -> i64 {
        self.applied_catalog.load().as_ref().map_or(0, |catalog| catalog.data.offset)
    }

    /// Returns this node's current time for the strict tables.
    pub(super) fn time(&self) -> TimeReport {
        let offset = self.offset();
        self.timeline.lock().read(clocks(), offset)
    }

    /// See [`Timeline::is_offset_suspect`].
    pub(super) fn is_offset_suspect(&self) -> bool {
        let offset = self.offset();
        self.timeline.lock().is_offset_suspect(offset, monotonic().0 as i64, || wall().0 as i64)
    }

    /// Returns the strict table with this id, as of the last applied entry.
    pub(super) fn table(&self, id: TableId) -> Option<RawTable> {
        self.applied_catalog.load().as_ref()?.tables.get(&id).cloned()
    }

    /// Returns all strict tables, as of the last applied entry.
    pub(super) fn tables(&self) -> Vec<RawTable> {
        self.applied_catalog
            .load()
            .iter()
            .flat_map(|catalog| catalog.tables.values().cloned())
            .collect()
    }

    /// Waits until this node learns that it was removed.
    pub(crate) async fn removed(&self) {
        self.removed.cancelled().await;
    }

    /// Transfers this node's vote and Raft leadership to other nodes, as far as that is possible.
    pub(crate) async fn hand_over(&self) {
        self.group.hand_over().await;
    }

    /// Waits until the Raft group has stopped and closed its files. That happens after the node has
    /// stopped.
    pub(crate) async fn ended(&self) {
        self.ended.cancelled().await;
    }
}

/// Counts for how long this node has had no leader, and wakes the tasks that wait for an outage.
///
/// Only the task of [`Strict::run_periodic_tasks`] changes it.
#[derive(Default)]
pub(super) struct OutageMonitor {
    /// The number of consecutive ticks at which this node has not kept up with a leader.
    leaderless_ticks: AtomicU64,
    outage: Notify,
}

impl OutageMonitor {
    pub(super) fn tick(&self, has_leader: bool) {
        let ticks = if has_leader { 0 } else { self.leaderless_ticks() + 1 };
        self.leaderless_ticks.store(ticks, Relaxed);
    }

    pub(super) fn leaderless_ticks(&self) -> u64 {
        self.leaderless_ticks.load(Relaxed)
    }

    /// Wakes the tasks that wait for an outage. Call this at every tick of an outage.
    pub(super) fn notify(&self) {
        self.outage.notify_waiters();
    }

    pub(super) fn notified(&self) -> Notified<'_> {
        self.outage.notified()
    }
}

/// The header of a log entry.
#[derive(Serialize, Deserialize)]
pub(super) enum LogCommand {
    /// Begins a leader epoch. The first such entry of a log also creates the empty catalog.
    Begin(LeaderEpoch),
    /// The writes and replies of one batch of requests follow. `epoch` is the leader epoch in which
    /// they were executed. The entry is ignored if a newer epoch has begun earlier in the log,
    /// because the table may have changed since that execution.
    Batch { epoch: u64, table: u64 },
    /// A change of the catalog follows. `request` is the requester's incarnation and its number for
    /// the request. The entry is ignored in another epoch, because the requester then sends the
    /// change again.
    Change { epoch: u64, request: (u64, u64) },
}

/// The header of a message about strict tables between two nodes.
#[derive(Serialize, Deserialize)]
pub(super) enum StrictMessage {
    /// A Raft message follows.
    Group,
    /// A request for the leader. An encoded call follows, or nothing for a read barrier.
    Request { epoch: u64, table: u64, number: u64 },
    /// The reply to a request that wrote nothing. Unless it is a refusal, the reply payload
    /// follows. The requester may use the reply once it has applied the entry `index`.
    Reply { number: u64, index: u64, refusal: Option<RequestRefusal> },
    /// A request for the leader to log a change of the catalog. The change follows.
    Change { epoch: u64, number: u64 },
    /// Requests a `Reply` as soon as the receiver's users see at least this version of the catalog,
    /// the list of strict tables.
    Await { number: u64, version: u64 },
    /// Names and database numbers that may belong to strict tables. A receiver that has not caught
    /// up with the log gives them to no other table.
    ///
    /// A node that knows of a Raft group sends this message on each new link, and again when it
    /// first loads its strict tables or gets new hints itself.
    Hints { names: Vec<String>, numbers: Vec<u8> },
    /// A node's time for the strict tables, which it sends to its leader at every tick.
    Time(TimeReport),
    /// The receiver was removed from the cluster.
    Removed,
}

/// The reason why a leader has not executed a request.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum RequestRefusal {
    /// The leader does not know the table, or the requester should retry for another reason.
    Retry,
    /// The leader has refused the request. Contains the reason, encoded by [`Refused::number`].
    Refused(usize),
}

impl RequestRefusal {
    /// Converts the reply to a request that wrote nothing for a [`StrictMessage::Reply`]: returns
    /// the field `refusal`, and the payload.
    pub(super) fn of(reply: &Reply) -> (Option<RequestRefusal>, &[u8]) {
        match reply {
            Reply::Executed(done) => (None, done.payload.as_deref().unwrap_or_default()),
            Reply::Refused(refused) => (Some(RequestRefusal::Refused(refused.number())), &[]),
            Reply::Retry => (Some(RequestRefusal::Retry), &[]),
            Reply::Uncertain => unreachable!("only the requester finds a request uncertain"),
        }
    }

    /// Reverses [`RequestRefusal::of`]. `None` for a refusal that this release does not know.
    pub(super) fn reply(refusal: Option<RequestRefusal>, payload: &[u8]) -> Option<Reply> {
        match refusal {
            None => Some(executed_reply(payload)),
            Some(RequestRefusal::Retry) => Some(Reply::Retry),
            Some(RequestRefusal::Refused(number)) => {
                Refused::ALL.get(number).cloned().map(Reply::Refused)
            }
        }
    }
}

/// Returns the reply to a request that was executed and wrote nothing.
pub(super) fn executed_reply(payload: &[u8]) -> Reply {
    Reply::Executed(ExecutedReply { payload: Some(payload.into()), ..ExecutedReply::default() })
}

pub(super) fn encode(head: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(head).expect("a vector takes any size")
}

/// A span of the log in which one process executes all requests. A Raft term has one or more.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct LeaderEpoch {
    /// A random number, or [`NO_EPOCH`] before the first epoch.
    pub(super) id: u64,
    /// The incarnation of the leader.
    pub(super) leader: u64,
}

/// The leader epochs as one node knows them.
///
/// A *leader epoch* is a span of the Raft log in which one process executes all requests. It starts
/// with a `Begin` entry, and a request can take effect only in the epoch that it names.
///
/// A node knows two epochs. The *applied* epoch is the last one whose `Begin` entry the node has
/// applied. Every node has one, and names it in its requests. The *claimed* epoch is the one that
/// this node has proposed as the Raft leader.
///
/// For example, node A wins an election while epoch 81 is applied. A claims the random id 37, and
/// proposes `Begin(37)`. From now on A ignores the requests of epoch 81, and queues those of epoch
/// 37. A executes them once it has applied `Begin(37)`, and with it every earlier entry.
///
/// Invariant: `applied` changes only together with a reply to all waiting callers. So a caller that
/// has registered while it [borrowed](Epochs::applied) an epoch always learns when that epoch ends.
///
/// Invariant: `claimed` changes only by [`Epochs::resign`] with its id, or by a newer
/// [`Epochs::claim`]. So a late failure in an old epoch never ends a newer epoch. `claimed` can
/// stay set after this node has lost the Raft leadership. That is harmless, because Raft then
/// commits none of its entries, and confirms none of its reads.
#[derive(Default)]
pub(super) struct Epochs {
    applied: watch::Sender<LeaderEpoch>,
    claimed: watch::Sender<u64>,
}

impl Epochs {
    /// Returns the epoch of the last applied entry. The result holds a read lock, so no new epoch
    /// can begin until it is dropped.
    pub(super) fn applied(&self) -> watch::Ref<'_, LeaderEpoch> {
        self.applied.borrow()
    }

    pub(super) fn watch_applied(&self) -> watch::Receiver<LeaderEpoch> {
        self.applied.subscribe()
    }

    /// Records that this node has applied the `Begin` entry of `epoch`. Calls `reply_to_callers`,
    /// which must answer the waiting requests of the old epoch, before any request can be sent in
    /// the new one.
    pub(super) fn begin(&self, epoch: LeaderEpoch, reply_to_callers: impl FnOnce()) {
        self.applied.send_modify(|applied| {
            *applied = epoch;
            reply_to_callers();
        });
    }

    /// Returns the id of the epoch whose requests this node accepts, or [`NO_EPOCH`].
    pub(super) fn claimed(&self) -> u64 {
        *self.claimed.borrow()
    }

    pub(super) fn watch_claimed(&self) -> watch::Receiver<u64> {
        self.claimed.subscribe()
    }

    /// Accepts the requests of the epoch `id` from now on, and no others.
    pub(super) fn claim(&self, id: u64) {
        debug_assert_ne!(id, NO_EPOCH, "a claimed epoch has an id");
        self.claimed.send_replace(id);
    }

    /// Stops executing the requests of the epoch `id`, unless a newer epoch is claimed already. The
    /// requesters send the waiting requests again in the next epoch.
    pub(super) fn resign(&self, id: u64) {
        self.claimed.send_if_modified(|claimed| {
            let is_claimed = *claimed == id;
            if is_claimed {
                *claimed = NO_EPOCH;
            }
            is_claimed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strict::catalog::{CatalogChange, CatalogData, ChangeError, ChangeResult};

    #[test]
    fn every_refusal_survives_its_encoding() {
        for reply in Refused::ALL.map(Reply::Refused) {
            let (refusal, payload) = RequestRefusal::of(&reply);
            assert_eq!(RequestRefusal::reply(refusal, payload), Some(reply));
        }
    }

    include!("../../frozen/check.rs");

    #[test]
    fn log_commands_and_messages_are_frozen() {
        let commands = [
            LogCommand::Begin(LeaderEpoch { id: 1, leader: 2 }),
            LogCommand::Batch { epoch: 1, table: 2 },
            LogCommand::Change { epoch: 1, request: (2, 3) },
        ];
        assert_frozen("strict-log-commands", &encode(&commands));
        let reply = |refusal| StrictMessage::Reply { number: 1, index: 2, refusal };
        let messages = [
            StrictMessage::Group,
            StrictMessage::Request { epoch: 1, table: 2, number: 3 },
            reply(None),
            reply(Some(RequestRefusal::Retry)),
            StrictMessage::Change { epoch: 1, number: 2 },
            StrictMessage::Await { number: 1, version: 2 },
            StrictMessage::Hints { names: vec!["table".into()], numbers: vec![200] },
            StrictMessage::Time(TimeReport { time: 1, offset: -2 }),
            StrictMessage::Removed,
        ];
        assert_frozen("strict-messages", &encode(&messages));
        let refusals = [
            Refused::NoProcedure,
            Refused::Panicked,
            Refused::Changed,
            Refused::Memory,
            Refused::Overdue,
            Refused::TooLarge,
            Refused::Contended,
            Refused::UnresolvedConflict,
        ];
        let replies = refusals.map(|it| reply(RequestRefusal::of(&Reply::Refused(it)).0));
        assert_frozen("strict-refusals", &encode(&replies));
    }

    #[test]
    fn the_catalog_and_its_changes_are_frozen() {
        let catalog = CatalogData {
            version: 1,
            numbers: [(200, 300)].into(),
            reserved: [(400, 201)].into(),
            member_ids: [(2, "n1".into())].into(),
            retired: [3].into(),
            offset: -4,
        };
        assert_frozen("strict-catalog", &encode(&catalog));
        let changes = [
            CatalogChange::Create { table: vec![1], number: Some(200), reservation: Some(3) },
            CatalogChange::Number { table: 1, number: 200, reservation: Some(3) },
            CatalogChange::Alter(vec![2]),
            CatalogChange::Drop(3),
            CatalogChange::Reserve { token: 4, number: 200 },
            CatalogChange::Release(5),
            CatalogChange::Retire { member_ids: [6].into(), after: Some(2) },
            CatalogChange::Offset(-7),
            CatalogChange::MemberIds(catalog.member_ids),
            CatalogChange::DropUnwritten(8),
        ];
        assert_frozen("strict-catalog-changes", &encode(&changes));
        let results: [ChangeResult; 5] = [
            Ok(1),
            Err(ChangeError::Mismatch(vec![1])),
            Err(ChangeError::Taken("table".into())),
            Err(ChangeError::Full),
            Err(ChangeError::Outdated),
        ];
        assert_frozen("strict-catalog-results", &encode(&results));
    }
}
