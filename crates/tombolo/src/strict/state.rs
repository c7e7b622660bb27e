//! The state that the parts of the shell share, and its messages.

use crate::engine::Engine;
use crate::memory::Account;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tombolo_core::{Incarnation, Refused, Reply, RequestId, TableId};
use tombolo_raft::Group;
use tombolo_status::StrictStatus;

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
pub(super) enum Command<'a> {
    Begin(Reign),
    /// The entry of a round follows. It is void in another reign, because its table may have
    /// changed since. The table is named by its declaration, so that the log alone can restore it.
    Round {
        reign: u64,
        declaration: &'a [u8],
    },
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
}

/// The reason why a leader has not executed a request.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// The leader has not heard of the table yet.
    Again,
    /// One of [`REFUSALS`].
    For(usize),
}

pub(super) const REFUSALS: [Refused; 6] = [
    Refused::NoProcedure,
    Refused::Panicked,
    Refused::Changed,
    Refused::Memory,
    Refused::Overdue,
    Refused::TooLarge,
];

pub(super) fn encode(head: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(head).expect("a vector takes any size")
}

/// A request that waits at the leader.
pub(super) struct Job {
    pub(super) id: RequestId,
    pub(super) reign: u64,
    /// The encoded call. Empty for a barrier.
    pub(super) call: Arc<[u8]>,
    pub(super) _memory: Option<Account>,
}

/// The work that waits for the rounds of one table.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) calls: VecDeque<Job>,
    pub(super) barriers: Vec<Job>,
    pub(super) wants_upkeep: bool,
    /// True while a call takes long. Barriers do not wait for it.
    pub(super) is_held_up: bool,
    /// The number of calls that the next round waits for, and the means to tell it.
    pub(super) awaited: Option<(usize, oneshot::Sender<()>)>,
}

/// The strict tables of one node.
pub(crate) struct Strict {
    pub(super) engine: Arc<Engine>,
    pub(super) group: Arc<Group>,
    /// The reign as of the last applied entry. It changes under the lock of `callers`.
    pub(super) reign: watch::Sender<Reign>,
    /// The index of the last applied entry.
    pub(super) applied: watch::Sender<u64>,
    /// The reign that this node has proposed last. 0 if it must not execute requests.
    pub(super) claimed: watch::Sender<u64>,
    /// The callers of the requests that were sent in the present reign, by their numbers. Each gets
    /// a reply with the index to wait for.
    pub(super) callers: Mutex<BTreeMap<u64, oneshot::Sender<(Reply, u64)>>>,
    pub(super) requests: AtomicU64,
    /// The tables whose rounds are running.
    pub(super) queues: Mutex<BTreeMap<TableId, Queue>>,
    /// The tables that the log has entries for.
    pub(super) logged: Mutex<BTreeSet<TableId>>,
    /// Cancelled once the group has closed its files.
    pub(super) ended: CancellationToken,
}

impl Strict {
    pub(super) fn me(&self) -> Incarnation {
        self.engine.me.incarnation()
    }

    /// Hands a reply to a caller on this node, if it still waits.
    pub(super) fn answer(&self, number: u64, reply: Reply, index: u64) {
        let caller = self.callers.lock().remove(&number);
        caller.into_iter().zip([reply]).for_each(|(caller, reply)| _ = caller.send((reply, index)));
    }

    /// Returns the reason why the cluster cannot have strict tables, if it cannot.
    pub(crate) async fn refusal(&self) -> Option<String> {
        self.engine.running.run_until_cancelled(self.group.refusal()).await?
    }

    pub(crate) async fn recover(&self) -> Result<String, String> {
        let recovered = self.engine.running.run_until_cancelled(self.group.recover()).await;
        recovered.unwrap_or_else(|| Err("the node has stopped".to_owned()))
    }

    pub(crate) fn status(&self) -> Option<StrictStatus> {
        self.group.status()
    }

    /// Makes another node lead, if this one does.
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

    include!("../../../../frozen/check.rs");

    #[test]
    fn commands_and_messages_are_frozen() {
        let begin = Command::Begin(Reign { id: 1, leader: 2 });
        let round = Command::Round { reign: 1, declaration: b"table" };
        assert_frozen("strict-commands", &encode(&[begin, round]));
        let reply = |refusal| Message::Reply { number: 1, index: 2, refusal };
        let messages = [
            Message::Group,
            Message::Request { reign: 1, table: 2, number: 3 },
            reply(None),
            reply(Some(Refusal::Again)),
            reply(Some(Refusal::For(5))),
        ];
        assert_frozen("strict-messages", &encode(&messages));
        assert_frozen("strict-refusals", format!("{REFUSALS:?}").as_bytes());
    }
}
