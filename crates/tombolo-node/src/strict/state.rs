//! The state that the parts of the shell share, and its messages.

use super::catalog::Catalog;
use super::timeline::{Clocks, Timeline, Told};
use crate::clock::{now, steady, wall};
use crate::engine::Engine;
use crate::leader::Sequencer;
use crate::table::RawTable;
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tombolo_core::{ExecutedReply, Incarnation, Refused, Reply, RequestId, TableId};
use tombolo_raft::{Group, Stage};

/// A time in which one process executes the requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Reign {
    /// A random number. 0 before the first reign.
    pub(super) id: u64,
    /// The incarnation of the leader.
    pub(super) leader: u64,
}

/// The beginning of a command of the log.
#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    /// Begins a leader epoch. The first such entry of a log also creates the empty catalog.
    Begin(Reign),
    /// The entry of a round follows. It is void in another reign, because its table may have
    /// changed since.
    Round { reign: u64, table: u64 },
    /// A change of the catalog follows, with the origin and the number of its request. It is void
    /// in another reign, because its asker sends it again then.
    Change { reign: u64, request: (u64, u64) },
}

/// The beginning of a message between two nodes.
#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// A message of the group follows.
    Group,
    /// A call follows, or nothing for a barrier.
    Request { reign: u64, table: u64, number: u64 },
    /// The result of a request that wrote nothing, or its answer follows. It holds once the asker
    /// has applied the entry `index`.
    Reply { number: u64, index: u64, refusal: Option<Refusal> },
    /// A change of the catalog follows.
    Change { reign: u64, number: u64 },
    /// Asks for a `Reply` once the node shows this version of the catalog.
    Await { number: u64, version: u64 },
    /// The sender knows of a group, whose tables may have these names and numbers. It is sent
    /// on each new link, and again when the sender gets its first catalog or hears of more.
    Names { names: Vec<String>, numbers: Vec<u8> },
    /// The time of a node, for its leader.
    Time(Told),
    /// The receiver was removed from the cluster.
    Removed,
}

/// The reason why a leader has not executed a request.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// The leader has not heard of the table yet.
    Again,
    /// The [number](Refused::number) of a refusal.
    For(usize),
}

impl Refusal {
    /// Splits the reply to a request that wrote nothing into the parts of its message.
    pub(super) fn of(reply: &Reply) -> (Option<Refusal>, &[u8]) {
        match reply {
            Reply::Executed(done) => (None, done.payload.as_deref().unwrap_or_default()),
            Reply::Refused(refused) => (Some(Refusal::For(refused.number())), &[]),
            Reply::Retry => (Some(Refusal::Again), &[]),
            Reply::Uncertain => unreachable!("only its asker finds a request uncertain"),
        }
    }

    /// Reverses [`Refusal::of`]. `None` for a refusal that this release does not know.
    pub(super) fn reply(refusal: Option<Refusal>, answer: &[u8]) -> Option<Reply> {
        match refusal {
            None => Some(answered(answer)),
            Some(Refusal::Again) => Some(Reply::Retry),
            Some(Refusal::For(number)) => Refused::ALL.get(number).cloned().map(Reply::Refused),
        }
    }
}

/// Returns the reply to a request that was executed, and wrote nothing.
pub(super) fn answered(answer: &[u8]) -> Reply {
    Reply::Executed(ExecutedReply { payload: Some(answer.into()), ..ExecutedReply::default() })
}

pub(super) fn encode(head: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(head).expect("a vector takes any size")
}

/// The knowledge of the catalog that a node acts on.
#[derive(Default)]
pub(super) struct Shown {
    pub(super) catalog: Option<Arc<Catalog>>,
    /// Number of times that `catalog` was set.
    pub(super) changes: u64,
    pub(super) stage: Stage,
    /// The names that the node's files or its peers have told, if they know of a group. They count
    /// until the log has caught up.
    pub(super) told: Option<BTreeSet<String>>,
    /// Those of them that its peers have told. Only these are passed on, because the files of a
    /// table may have outlasted its group.
    pub(super) told_by_peers: BTreeSet<String>,
    /// The numbers that its peers have told. They count for as long.
    pub(super) told_numbers: BTreeSet<u8>,
}

impl Shown {
    /// Returns true if the catalog lacks a table that was told: `only` that one, or any.
    pub(super) fn awaits(&self, only: Option<&str>) -> bool {
        let is_shown = |name| self.catalog.as_ref().is_some_and(|it| it.named(name).is_some());
        let is_given = |number| self.catalog.iter().any(|it| it.facts.numbers.contains_key(number));
        let mut told = self.told.iter().flatten().map(String::as_str);
        told.any(|name| only.is_none_or(|only| only == name) && !is_shown(name))
            // A table that is shown may have got its number since.
            || only.is_none() && !self.told_numbers.iter().all(is_given)
    }
}

/// Returns the readings of this node's clocks.
pub(super) fn clocks() -> Clocks {
    Clocks { steady: steady().0 as i64, cluster: now().0 as i64 }
}

/// The strict tables of one node.
pub(crate) struct Strict {
    pub(super) engine: Arc<Engine>,
    pub(super) group: Arc<Group>,
    /// The reign as of the last applied entry. The callers of the one before get their
    /// replies under its lock.
    pub(super) reign: watch::Sender<Reign>,
    /// The index of the last applied entry.
    pub(super) applied: watch::Sender<u64>,
    /// The reign that this node has proposed last. 0 if it must not execute requests.
    pub(super) claimed: watch::Sender<u64>,
    /// The queues of the tables, and the callers of the requests that were sent in the present
    /// reign.
    pub(super) sequencer: Sequencer<Strict>,
    /// The number of this node's next request.
    pub(super) requests: AtomicU64,
    /// The catalog as of the last applied entry. `None` until the first leader epoch has begun. It
    /// changes only under the lock of the node machine.
    pub(super) catalog: ArcSwapOption<Catalog>,
    /// The catalog that users see. They do not see the steps by which the log catches up.
    pub(super) shown: watch::Sender<Shown>,
    pub(super) timeline: Mutex<Timeline>,
    /// Number of ticks in a row at which this node has not kept up with a leader.
    pub(super) unled: AtomicU64,
    /// Notified again and again during an outage.
    pub(super) failing: Notify,
    /// Cancelled when this node learns that it was removed.
    pub(super) removed: CancellationToken,
    /// Cancelled once the group has closed its files.
    pub(super) ended: CancellationToken,
}

impl Strict {
    pub(super) fn me(&self) -> Incarnation {
        self.engine.me().incarnation()
    }

    /// Hands a reply to a caller on this node, if it still waits.
    pub(super) fn answer(&self, number: u64, reply: Reply, index: u64) {
        self.sequencer.callers().answer(RequestId { origin: self.me(), number }, reply, index);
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
        self.shown.borrow().stage == Stage::Current
    }

    /// Returns the logged offset of the time.
    pub(super) fn offset(&self) -> i64 {
        self.catalog.load().as_ref().map_or(0, |catalog| catalog.facts.offset)
    }

    /// Returns this node's time of the strict tables.
    pub(super) fn time(&self) -> Told {
        let offset = self.offset();
        self.timeline.lock().read(clocks(), offset)
    }

    /// See [`Timeline::doubts`].
    pub(super) fn doubts_offset(&self) -> bool {
        let offset = self.offset();
        self.timeline.lock().doubts(offset, steady().0 as i64, || wall().0 as i64)
    }

    /// Returns the table that other nodes know by this id.
    pub(super) fn table(&self, id: TableId) -> Option<RawTable> {
        self.catalog.load().as_ref()?.tables.get(&id).cloned()
    }

    /// Returns the tables whose records the log has.
    pub(super) fn tables(&self) -> Vec<RawTable> {
        self.catalog.load().iter().flat_map(|catalog| catalog.tables.values().cloned()).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_arrives_as_itself() {
        for reply in Refused::ALL.map(Reply::Refused) {
            let (refusal, answer) = Refusal::of(&reply);
            assert_eq!(Refusal::reply(refusal, answer), Some(reply));
        }
    }
}
