//! The timeouts and intervals of the core, and how they depend on each other. All constants of the
//! type `u64` are milliseconds.
//!
//! # Failure detection
//!
//! [`LivenessTimeouts`] derives its times from three settings. A *heartbeat* is a regular ping, and
//! a *probe* is an extra ping while a reply is urgent. Writers *skip* a peer whose probe is
//! overdue: they stop waiting for its acknowledgements. A node is *busy* while one long step, such
//! as a huge transaction, blocks it. It tells its peers so, and they keep waiting.
//!
//! With the defaults, the times keep this order:
//!
//! | time | default | reason for the order |
//! |---|---|---|
//! | `busy_after` | 350 ms | A busy node must say so before it counts as paused. |
//! | `longest_pause` | 600 ms | A node must notice its pause before its peers skip it. |
//! | `probe_timeout` | 630 ms | Writers skip a peer long before its link is closed. |
//! | `node_timeout` | 3 s | |
//!
//! A node that was skipped has missed writes. If the node had not noticed its own pause, it would
//! serve old data without catching up first.
//!
//! # Requests to the leader
//!
//! A leader that is not ready is probed often ([`NOT_READY_PROBE_INTERVAL`]). A late reply triggers
//! a probe ([`REPLY_LATE_AFTER`]) well before a forwarded request is repeated
//! ([`RELAY_RETRY_INTERVAL`]).
//!
//! Invariant: [`MAX_REQUEST_AGE`] is at most half of [`REQUEST_MEMORY_SPAN`]. Otherwise a leader
//! could forget a request that is still being repeated, and execute it twice.
//!
//! The intervals that the driver can configure, such as those of reports, syncs and dials, are in
//! [`Settings`](crate::Settings).

use core::ops::RangeInclusive;
use core::time::Duration;

/// The interval at which the driver ticks the [`Node`](crate::Node) and samples the links, unless
/// it is idle.
pub const TICK: Duration = Duration::from_millis(50);

/// The allowed range of each setting of [`LivenessTimeouts`]. The links are measured once in each
/// [`TICK`], so a shorter time would have no effect.
const RANGE: RangeInclusive<Duration> = TICK..=Duration::from_secs(3_600);

/// Longest interval between two heartbeats. They also compare the clocks, and a clock that jumps
/// must be noticed soon.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A link is closed if its data connection, which carries the ops, makes no progress for this long.
/// The link's control connection may still answer pings, for example if a firewall has dropped the
/// state of only one connection.
pub(crate) const DATA_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The time within which a running peer is expected to report that it has lost a link (250 ms).
pub(crate) const LINK_REPORT_DELAY: u64 = 250;

/// After an unresponsive peer replies again, the node measures for this long how fast the queued
/// ops for that peer drain (400 ms).
pub(crate) const BACKLOG_TRIAL: u64 = 400;

/// After a node has lost a link, it sends extra pings to its other peers for this long (500 ms). An
/// election may follow, which must learn quickly whether one of them is unresponsive.
pub(crate) const PROBE_AFTER_LINK_LOSS: u64 = 500;

// Elections.

/// How long a leader waits without progress for the leader lease or the sync of a *flapping* peer,
/// whose links keep breaking (1 s).
pub(crate) const FLAPPING_PEER_TIMEOUT: u64 = 1_000;

/// After a partition, a side that has no writes which the other side lacks stops executing requests
/// until it has caught up. If that side has more nodes, it waits at most this long (500 ms).
pub(crate) const LARGER_SIDE_WAIT: u64 = 500;

// Requests to the leader.

/// The interval of probes to a leader that does not execute requests yet (20 ms).
pub(crate) const NOT_READY_PROBE_INTERVAL: u64 = 20;

/// The time without a reply after which new requests wait until the leader replies to a probe
/// (200 ms). It is also the interval of probes that get no reply.
pub(crate) const REPLY_LATE_AFTER: u64 = 200;

/// The time for which a request waits for a leader that was lost, and may come back (1 s).
pub(crate) const LOST_LEADER_WAIT: u64 = 1_000;

/// The time after which a forwarded request is repeated, because a node on the path may have
/// dropped its queue (1 s). It doubles with each attempt, up to 32 s.
pub(crate) const RELAY_RETRY_INTERVAL: u64 = 1_000;

/// The longest time for which a request waits for its reply (5 min).
pub(crate) const MAX_REQUEST_AGE: u64 = 300_000;

/// Nodes remember executed requests, so that a retry is not executed twice. This is the length of
/// one period of that memory (10 min). Unless the requester confirms that it has the reply, a
/// request is remembered for one to four periods.
pub(crate) const REQUEST_MEMORY_SPAN: u64 = 600_000;

// Cluster time.

/// The delay before a node follows a majority of clocks that has jumped away from the cluster time
/// (10 min). For example, if the clocks of A and B jump an hour ahead, and C's clock does not, all
/// three keep the old time for this long. If neither this node's clock nor a linked node's clock
/// shows the old time, the node waits only for one more measurement of those clocks.
pub(crate) const CLOCK_MAJORITY_DELAY: u64 = 600_000;

/// If a process refuses to link because its time differs, that time counts for this long among the
/// clocks whose majority decides the cluster time (1 min). The span exceeds the pause between two
/// dials, so the next refusal comes before the last one has lapsed.
pub(crate) const CLOCK_REFUSAL_VALIDITY: u64 = 60_000;

// Expiry and garbage collection.

/// The expiry index, from which watchers learn of each expiry on time, lists the values that expire
/// within this span (1 min).
pub(crate) const EXPIRY_LOOKAHEAD: u64 = 60_000;

/// The expiry index lists only the values that expire soon. A walk over the table refills the index
/// this long before the first expiry that it does not list (15 s).
pub(crate) const EXPIRY_REFILL_MARGIN: u64 = 15_000;

/// A table drops tombstones and other garbage early if they exceed their memory budget. That is
/// harmless if all nodes confirm the deletes within this time (10 s). Otherwise the dropped items
/// count as an *overrun*, which warns operators that the next merge may be inexact.
pub(crate) const CONFIRMATION_TIMEOUT: u64 = 10_000;

/// The interval at which a table with `owner_down=hide` counts the records that it hides because
/// their owners are down (1 s). A count is costly, because it visits every origin.
pub(crate) const HIDDEN_COUNT_INTERVAL: u64 = 1_000;

/// In a table with `owner_down=hide`, the hidden records of a node that is not in the membership
/// list are removed after this time (1 min). There are two reasons to wait. An application's
/// node-down hooks read the records of a node that has left or was forgotten. And the records of a
/// new node can arrive before the gossip that adds the node to the list.
pub(crate) const FORMER_NODE_GRACE: u64 = 60_000;

/// A *loss note* says that a record of a client lease was freed during a partition, so that the
/// lease must end if no node has that record. Once all nodes are back, a note begins to age after
/// this time (1 min), and is dropped when it has aged equally long. So it lasts for two minutes.
pub(crate) const NOTE_RETENTION: u64 = 60_000;

// The orders that the overview states.
const _: () = {
    assert!(NOT_READY_PROBE_INTERVAL < REPLY_LATE_AFTER && REPLY_LATE_AFTER < RELAY_RETRY_INTERVAL);
    assert!(2 * MAX_REQUEST_AGE <= REQUEST_MEMORY_SPAN);
    assert!(EXPIRY_REFILL_MARGIN < EXPIRY_LOOKAHEAD);
};

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The settings of failure detection.
#[derive(Clone, Copy, Debug)]
pub struct LivenessTimeouts {
    /// The base interval of pings. The intervals of heartbeats and the timeouts of urgent pings are
    /// derived from it (1 s).
    pub ping_interval: Duration,
    /// Time without any byte from the peer after which a link is closed (3 s).
    pub node_timeout: Duration,
    /// The time between the loss of the last connection to a peer, whether direct or through other
    /// nodes, and reporting that peer as down (2.4 s). Meanwhile the peer is `Suspect`.
    pub suspicion_timeout: Duration,
}

impl Default for LivenessTimeouts {
    fn default() -> LivenessTimeouts {
        LivenessTimeouts {
            ping_interval: Duration::from_secs(1),
            node_timeout: Duration::from_secs(3),
            suspicion_timeout: Duration::from_millis(2_400),
        }
    }
}

impl LivenessTimeouts {
    /// Returns true if each setting is in its range, and a single late reply breaks no link.
    pub fn is_valid(&self) -> bool {
        let times = [self.ping_interval, self.node_timeout, self.suspicion_timeout];
        times.iter().all(|time| RANGE.contains(time)) && self.node_timeout >= 2 * self.ping_interval
    }

    /// Returns the interval between two heartbeats to a peer (1 s).
    pub fn heartbeat_interval(&self) -> Duration {
        self.ping_interval.min(MAX_HEARTBEAT_INTERVAL)
    }

    /// Returns the interval at which an idle node ticks, in place of [`TICK`] (250 ms).
    pub fn idle_tick(&self) -> Duration {
        self.heartbeat_interval() / 4
    }

    /// Returns the time after which an unanswered probe (an urgent ping) makes a peer
    /// `Unresponsive`, so that writers stop waiting for it (630 ms). It exceeds
    /// [`Self::longest_pause`], so a peer that was suspended for this long notices its own pause,
    /// and catches up.
    pub fn probe_timeout(&self) -> Duration {
        self.longest_pause() * 21 / 20
    }

    /// Returns the shortest time between two checks of a link's data connection, which carries the
    /// ops (157 ms).
    pub fn data_probe_interval(&self) -> Duration {
        self.probe_timeout() / 4
    }

    /// Returns the time for which the checks of a link's data connection must fail to make a peer
    /// `Unresponsive` (945 ms). It is long enough for TCP to repeat a lost segment twice.
    pub(crate) fn data_probe_timeout(&self) -> Duration {
        self.probe_timeout() * 3 / 2
    }

    /// Returns the time for which a heartbeat must be unanswered before a link fails (1.75 s).
    ///
    /// A link fails only if this time and the node timeout have both passed. For a peer that gets a
    /// heartbeat in every interval, this time passes first, so the node timeout decides.
    pub(crate) fn heartbeat_timeout(&self) -> Duration {
        self.node_timeout - self.heartbeat_interval() - self.idle_tick()
    }

    /// Returns the time for which a peer is `Suspect`, and so not yet reported as down, after its
    /// link has timed out (1.25 s).
    ///
    /// This is shorter than `suspicion_timeout`, because the silence since the first missed
    /// heartbeat already counts. But it has a lower limit. A link may time out as soon as
    /// [`Self::heartbeat_timeout`] after the peer was suspended, and the peer should get the rest
    /// of the node timeout too. The result never exceeds `suspicion_timeout`.
    pub(crate) fn suspicion_after_silence(&self) -> Duration {
        let since_last_reply = self.heartbeat_interval() + self.suspicion_timeout;
        let rest_of_suspicion = since_last_reply.saturating_sub(self.node_timeout);
        let rest_of_silence = self.heartbeat_interval() + self.idle_tick();
        rest_of_suspicion.max(rest_of_silence).min(self.suspicion_timeout)
    }

    /// Returns the time for which one step, such as a huge transaction, must block a node before
    /// the node counts as *busy* (350 ms). A busy node tells its peers so, and they keep its links
    /// open.
    pub fn busy_after(&self) -> Duration {
        (self.ping_interval * 35 / 100).max(2 * TICK)
    }

    /// Returns the interval at which a busy node tells its peers that it is alive (100 ms).
    pub fn busy_interval(&self) -> Duration {
        (self.ping_interval / 10).max(TICK / 2)
    }

    /// Returns the longest pause of this process after which it may go on serving without catching
    /// up first (600 ms).
    pub fn longest_pause(&self) -> Duration {
        self.ping_interval.max(MAX_HEARTBEAT_INTERVAL) * 6 / 10
    }

    /// Returns the longest pause of this process during which no peer closes its link (1.75 s).
    pub fn longest_stall(&self) -> Duration {
        self.heartbeat_timeout().max(self.ping_interval)
    }

    /// Returns the longest time for which a node catches up after a pause before it serves (15 s).
    pub fn longest_catch_up(&self) -> Duration {
        5 * self.node_timeout
    }

    /// Returns the time without progress after which a leader cancels a long-running request, such
    /// as a script that hangs (15 s).
    pub fn overdue_after(&self) -> Duration {
        5 * self.node_timeout
    }

    /// Returns the time after which the operating system closes a connection on which nothing is
    /// acknowledged (5 s). A link that loses only large packets is never silent, and ends this way.
    pub fn tcp_timeout(&self) -> Duration {
        self.node_timeout + Duration::from_secs(2)
    }

    /// Returns the time for which a node keeps trying while its name is in use (8 s). The process
    /// that has the name may have died without closing its links.
    pub fn name_taken_timeout(&self) -> Duration {
        self.node_timeout + Duration::from_secs(5)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busy_heartbeat_precedes_the_pause_timeout_which_precedes_the_skip_timeout() {
        for ping in [50, 200, 1_000, 3_600_000].map(Duration::from_millis) {
            let timeouts = LivenessTimeouts { ping_interval: ping, ..LivenessTimeouts::default() };
            assert!(timeouts.idle_tick().max(TICK) < timeouts.busy_after());
            assert!(
                timeouts.busy_after() + 2 * timeouts.busy_interval() < timeouts.longest_pause()
            );
            assert!(timeouts.longest_pause() < timeouts.probe_timeout());
        }
    }

    #[test]
    fn by_default_a_suspended_peer_is_down_after_three_to_five_seconds() {
        let timeouts = LivenessTimeouts::default();
        let suspicion = timeouts.suspicion_after_silence();
        let earliest = timeouts.heartbeat_timeout() + suspicion;
        let latest = timeouts.node_timeout + suspicion + 2 * timeouts.idle_tick();
        assert!(earliest >= Duration::from_secs(3) && latest <= Duration::from_secs(5));
    }

    #[test]
    fn times_that_break_healthy_links_are_refused() {
        let fits = |ping, silence, suspicion| {
            let [ping_interval, node_timeout, suspicion_timeout] =
                [ping, silence, suspicion].map(Duration::from_millis);
            LivenessTimeouts { ping_interval, node_timeout, suspicion_timeout }.is_valid()
        };
        assert!(LivenessTimeouts::default().is_valid());
        assert!(fits(50, 100, 50) && fits(1_000, 3_600_000, 3_600_000));
        assert!(!fits(500, 999, 500), "one late answer");
        assert!(!fits(49, 1_000, 500) && !fits(500, 1_000, 0) && !fits(500, u64::MAX, 500));
    }
}
