//! Tracks the leader epochs of the strict tables on one node.
//!
//! A *leader epoch* is a span of the Raft log in which one process executes all requests. It starts
//! with a `Begin` entry, and a request can take effect only in the epoch that it names.
//!
//! A node knows two epochs. The *applied* epoch is the last one whose `Begin` entry the node has
//! applied. Every node has one, and names it in its requests. The *claimed* epoch is the one that
//! this node has proposed as the Raft leader.
//!
//! For example, node A wins an election while epoch 81 is applied. A claims the random id 37, and
//! proposes `Begin(37)`. From now on A ignores the requests of epoch 81, and queues those of epoch
//! 37. A executes them once it has applied `Begin(37)`, and with it every earlier entry.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// A span of the log in which one process executes all requests. A Raft term has one or more.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct LeaderEpoch {
    /// A random number, or [`NO_EPOCH`] before the first epoch.
    pub(super) id: u64,
    /// The incarnation of the leader.
    pub(super) leader: u64,
}

/// The id that no leader epoch has.
pub(super) const NO_EPOCH: u64 = 0;

/// The two leader epochs that this node knows: `applied`, the last one that has begun in its log,
/// and `claimed`, the one that it has proposed as the Raft leader.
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
