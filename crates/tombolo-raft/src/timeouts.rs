//! The timeouts and intervals of the Raft group, and how they depend on each other.
//!
//! # Elections
//!
//! The leader sends a heartbeat every [`HEARTBEAT_INTERVAL`]. A follower that gets none waits for
//! the [leader lease](leader_lease), and then for a random election timeout, which lies between
//! [`min_election_timeout`] and the lease. So a failed leader is replaced within about 1.4 s, or
//! 1.9 s with zones. `openraft` requires heartbeat interval < minimum election timeout < lease.
//!
//! # The manager
//!
//! The manager, the loop that runs the group on each node, iterates every [`TICK`]. A leader sends
//! its *hello*, a status message, that often. [`HELLO_MAX_AGE`] must span several ticks, or
//! followers would keep losing their leader.
//!
//! A node that stops waits [`SUCCESSOR_TIMEOUT`] for a learner to take its vote, and then
//! [`LEADER_TRANSFER_TIMEOUT`] for a new leader. `Group::hand_over` promises their sum, 5 s.
//!
//! An absent voter is replaced after [`PRESENCE_STABLE_AFTER`]. That is far longer than an
//! election, so a short interruption changes no voters. An absent learner is removed after the
//! still longer [`LEARNER_REMOVAL_TIMEOUT`].

use std::time::Duration;

/// Interval of the leader's heartbeats.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(150);
/// Time for which the leader waits for the reply to a heartbeat.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(600);

/// Returns Raft's leader lease: the time for which a leader relies on the acknowledgement of a
/// heartbeat. It must cover two round trips to a majority. If the node was configured with a zone
/// (`has_zone`), the other voters may be on other continents, so the lease is longer.
pub(crate) fn leader_lease(has_zone: bool) -> Duration {
    Duration::from_millis(if has_zone { 850 } else { 600 })
}

/// Returns the lower bound of the random election timeout.
pub(crate) fn min_election_timeout(has_zone: bool) -> Duration {
    Duration::from_millis(if has_zone { 450 } else { 400 })
}

/// Interval of the manager, the loop in `Group::run` that bootstraps the group, changes its voters
/// and compacts its log.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Replaces [`TICK`] while a change of the leader is expected, so that clients resume sooner.
pub(crate) const FAST_TICK: Duration = Duration::from_millis(5);
/// Time for which a node waits for the first status message (*hello*) of a newly linked peer.
/// Afterwards it may bootstrap a group without knowing that peer's state.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// A leader repeats its status message (*hello*) every [`TICK`]. If its last hello is this old,
/// followers no longer consider it a working leader.
pub(crate) const HELLO_MAX_AGE: Duration = Duration::from_millis(500);
/// Time for which a node keeps requesting the bootstrap of a Raft group without a further call of
/// `Group::want`. The time runs from the last status message that the node has sent to all peers.
pub(crate) const BOOTSTRAP_REQUEST_TTL: Duration = Duration::from_secs(1);
/// Time for which a node may lack a leader's entries, and still count as following that leader.
pub(crate) const CATCH_UP_GRACE: Duration = Duration::from_secs(2);

/// Time for which a stopping voter waits for a learner to take its vote.
pub(crate) const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(4);
/// Time in which another voter is expected to take over from a leader that has requested it.
pub(crate) const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// A voter that has been unlinked for this time is replaced by a learner. And a learner that has
/// been linked for this time may replace a healthy voter, to spread the voters over more zones.
pub(crate) const PRESENCE_STABLE_AFTER: Duration = Duration::from_secs(10);
/// Time after which an absent learner is removed from the group.
pub(crate) const LEARNER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay before the log writes changes that no caller waits for, such as a new id of the last
/// committed entry. An append within this time saves the extra write.
pub(crate) const IDLE_FRAME_DELAY: Duration = Duration::from_millis(100);
/// Time without a new entry after which the log empties its cache, and may be compacted early.
pub(crate) const LOG_IDLE_AFTER: Duration = Duration::from_secs(1);
/// Duration of one write to the log from which the disk counts as hanging.
pub(crate) const DISK_HANG_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Interval at which a node tests whether its failed disk accepts writes again.
pub(crate) const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Upper bound of the backoff for files that keep failing.
pub(crate) const MAX_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// If a node keeps its Raft log only in memory, and that Raft instance fails, the node waits this
/// long before it starts a new one and copies the state from the leader.
pub(crate) const REBUILD_DELAY: Duration = Duration::from_secs(1);
