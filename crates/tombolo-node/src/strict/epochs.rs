//! Tracks the leader epochs of the strict tables on one node.
//!
//! A node knows two epochs. The *applied* epoch is the last one whose `Begin` entry the node has
//! applied. Every node has one, and addresses its requests to it. The *claimed* epoch is the one
//! that this node has proposed as the Raft leader.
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

/// The applied and the claimed leader epoch of this node.
///
/// Invariant: `applied` changes only together with a reply to all waiting callers. So a caller that
/// has registered while it [borrowed](Epochs::applied) an epoch always learns when that epoch ends.
///
/// Invariant: a claim ends only by [`Epochs::resign`] with its id, or by a newer claim. So a late
/// failure in an old epoch never ends a newer one. A claim can outlast this node's Raft leadership,
/// but then nothing is committed or confirmed under it.
#[derive(Default)]
pub(super) struct Epochs {
    applied: watch::Sender<LeaderEpoch>,
    claimed: watch::Sender<u64>,
}

impl Epochs {
    /// Returns the epoch of the last applied entry. No epoch can begin while the result is alive.
    pub(super) fn applied(&self) -> watch::Ref<'_, LeaderEpoch> {
        self.applied.borrow()
    }

    pub(super) fn watch_applied(&self) -> watch::Receiver<LeaderEpoch> {
        self.applied.subscribe()
    }

    /// Makes `epoch` the applied epoch. `reply_to_callers` runs before any request can name it.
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
