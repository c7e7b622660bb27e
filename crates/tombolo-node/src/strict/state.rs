//! The state that the parts of the shell share, and its messages.

use super::catalog::Catalog;
use super::epochs::{Epochs, LeaderEpoch};
use super::timeline::{ClockReadings, TimeReport, Timeline};
use super::visible_catalog::VisibleCatalog;
use crate::clock::{monotonic, now, wall};
use crate::engine::Engine;
use crate::leader::Sequencer;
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

/// Returns the readings of this node's clocks.
pub(super) fn clocks() -> ClockReadings {
    ClockReadings { monotonic: monotonic().0 as i64, cluster: now().0 as i64 }
}

/// The strict tables of one node.
pub(crate) struct Strict {
    engine: Arc<Engine>,
    group: Arc<Group>,
    epochs: Epochs,
    applied_index: watch::Sender<u64>,
    sequencer: Sequencer<Strict>,
    next_request: AtomicU64,
    applied_catalog: ArcSwapOption<Catalog>,
    visible: VisibleCatalog,
    timeline: Mutex<Timeline>,
    outages: OutageMonitor,
    removed: CancellationToken,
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

    pub(super) fn requests(&self) -> &Sequencer<Strict> {
        &self.sequencer
    }

    pub(super) fn visible(&self) -> &VisibleCatalog {
        &self.visible
    }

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

    pub(super) fn applied_catalog(&self) -> Option<Arc<Catalog>> {
        self.applied_catalog.load_full()
    }

    pub(super) fn set_applied_catalog(&self, catalog: Option<Catalog>) {
        debug_assert!(catalog.iter().flat_map(|it| &it.tables).all(|(id, it)| it.id() == *id));
        self.applied_catalog.store(catalog.map(Arc::new));
    }

    pub(super) fn next_id(&self) -> RequestId {
        RequestId { origin: self.me(), number: self.next_request.fetch_add(1, Relaxed) }
    }

    pub(super) fn note_removed(&self) {
        self.removed.cancel();
    }

    pub(super) fn end_guard(&self) -> DropGuard {
        self.ended.clone().drop_guard()
    }

    pub(super) fn me(&self) -> Incarnation {
        self.engine.me().incarnation()
    }

    /// Hands a reply to a caller on this node, if it still waits.
    pub(super) fn reply_to_caller(&self, number: u64, reply: Reply, index: u64) {
        self.sequencer.callers().reply(RequestId { origin: self.me(), number }, reply, index);
    }

    /// Returns the reason why the cluster cannot have strict tables, if it cannot.
    pub(crate) async fn refusal(&self) -> Option<String> {
        self.engine.life().unless_ended(self.group.refusal()).await?
    }

    pub(crate) async fn recover(&self) -> Result<String, String> {
        let recovered = self.engine.life().unless_ended(self.group.recover()).await;
        recovered.unwrap_or_else(|| Err("the node has stopped".to_owned()))
    }

    pub(super) fn is_current(&self) -> bool {
        self.visible.borrow().stage() == Stage::Current
    }

    /// Returns the logged offset of the time.
    pub(super) fn offset(&self) -> i64 {
        self.applied_catalog.load().as_ref().map_or(0, |catalog| catalog.data.offset)
    }

    /// Returns this node's time of the strict tables.
    pub(super) fn time(&self) -> TimeReport {
        let offset = self.offset();
        self.timeline.lock().read(clocks(), offset)
    }

    /// See [`Timeline::is_offset_suspect`].
    pub(super) fn is_offset_suspect(&self) -> bool {
        let offset = self.offset();
        self.timeline.lock().is_offset_suspect(offset, monotonic().0 as i64, || wall().0 as i64)
    }

    /// Returns the table that other nodes know by this id.
    pub(super) fn table(&self, id: TableId) -> Option<RawTable> {
        self.applied_catalog.load().as_ref()?.tables.get(&id).cloned()
    }

    /// Returns the tables whose records the log has.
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

    /// Gives the vote and the lead of this node to others, as far as it can.
    pub(crate) async fn hand_over(&self) {
        self.group.hand_over().await;
    }

    /// Waits until the files are closed, after the end of the node.
    pub(crate) async fn ended(&self) {
        self.ended.cancelled().await;
    }
}

#[derive(Default)]
pub(super) struct OutageMonitor {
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

    pub(super) fn notify(&self) {
        self.outage.notify_waiters();
    }

    pub(super) fn notified(&self) -> Notified<'_> {
        self.outage.notified()
    }
}

/// The beginning of a command of the log.
#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    /// Begins a leader epoch. The first such entry of a log also creates the empty catalog.
    Begin(LeaderEpoch),
    /// The entry of a round follows. It is void in another reign, because its table may have
    /// changed since.
    Batch { epoch: u64, table: u64 },
    /// A change of the catalog follows, with the origin and the number of its request. It is void
    /// in another reign, because its asker sends it again then.
    Change { epoch: u64, request: (u64, u64) },
}

/// The beginning of a message between two nodes.
#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// A message of the group follows.
    Group,
    /// A call follows, or nothing for a barrier.
    Request { epoch: u64, table: u64, number: u64 },
    /// The result of a request that wrote nothing, or its answer follows. It holds once the asker
    /// has applied the entry `index`.
    Reply { number: u64, index: u64, refusal: Option<Refusal> },
    /// A change of the catalog follows.
    Change { epoch: u64, number: u64 },
    /// Asks for a `Reply` once the node shows this version of the catalog.
    Await { number: u64, version: u64 },
    /// The sender knows of a group, whose tables may have these names and numbers. It is sent
    /// on each new link, and again when the sender gets its first catalog or hears of more.
    Hints { names: Vec<String>, numbers: Vec<u8> },
    /// The time of a node, for its leader.
    Time(TimeReport),
    /// The receiver was removed from the cluster.
    Removed,
}

/// The reason why a leader has not executed a request.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// The leader has not heard of the table yet.
    Retry,
    /// The [number](Refused::number) of a refusal.
    Refused(usize),
}

impl Refusal {
    /// Splits the reply to a request that wrote nothing into the parts of its message.
    pub(super) fn of(reply: &Reply) -> (Option<Refusal>, &[u8]) {
        match reply {
            Reply::Executed(done) => (None, done.payload.as_deref().unwrap_or_default()),
            Reply::Refused(refused) => (Some(Refusal::Refused(refused.number())), &[]),
            Reply::Retry => (Some(Refusal::Retry), &[]),
            Reply::Uncertain => unreachable!("only its asker finds a request uncertain"),
        }
    }

    /// Reverses [`Refusal::of`]. `None` for a refusal that this release does not know.
    pub(super) fn reply(refusal: Option<Refusal>, payload: &[u8]) -> Option<Reply> {
        match refusal {
            None => Some(executed_reply(payload)),
            Some(Refusal::Retry) => Some(Reply::Retry),
            Some(Refusal::Refused(number)) => Refused::ALL.get(number).cloned().map(Reply::Refused),
        }
    }
}

/// Returns the reply to a request that was executed, and wrote nothing.
pub(super) fn executed_reply(payload: &[u8]) -> Reply {
    Reply::Executed(ExecutedReply { payload: Some(payload.into()), ..ExecutedReply::default() })
}

pub(super) fn encode(head: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(head).expect("a vector takes any size")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_arrives_as_itself() {
        for reply in Refused::ALL.map(Reply::Refused) {
            let (refusal, payload) = Refusal::of(&reply);
            assert_eq!(Refusal::reply(refusal, payload), Some(reply));
        }
    }
}
