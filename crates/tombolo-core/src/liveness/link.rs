//! The health of one link: the driver's measurements, and the damping of links that keep breaking.
//!
//! # Samples
//!
//! A peer's state changes when a measurement of its link passes a threshold.
//!
//! Bytes arrive far too often to take the node's lock for each read. So the driver only records
//! timestamps, and hands [`Liveness`](crate::liveness::Liveness) a [`LinkSample`] of each link on
//! every tick.
//!
//! A node sends two kinds of pings, and any byte from the peer counts as a reply to both. A
//! *heartbeat* goes out about once a second. A *probe* goes out only while a reply is urgent, for
//! example while a writer waits for the peer.
//!
//! A link has several TCP connections. The *data connection* carries the ops, and the *control
//! connection* carries small messages such as pings. A reply on the control connection does not
//! show that the data connection works, because a firewall may have dropped the state of only that
//! connection. So the driver also sends *data probes*, which test the data connection, and reports
//! in [`LinkSample::data_stalled_for`] how long these have failed.
//!
//! # Flapping
//!
//! Writers stop waiting for a peer whose links keep breaking.
//!
//! Suppose that the network between nodes A and B passes small packets and drops large ones. The
//! link comes up, breaks at the first large record, and comes up again. B is `Connected` most of
//! the time, so A's writers would wait for B again and again, each time until the link breaks.
//!
//! From the second break on, B is therefore *flapping*. Writers skip B until a penalty has passed
//! and B has caught up. The penalty doubles with each break. A link that lasts for
//! [`FlapDamping::stable_after`] resets the count.
//!
//! There is one exception. If B was `Unresponsive` when its last link ended, as after a pause of
//! its process, writers do wait for B. They would skip B within a second if it paused again, and
//! B's clients expect to see all writes.

use crate::time::Millis;
use crate::timeouts::{BACKLOG_TRIAL, DATA_CONNECTION_TIMEOUT, LivenessTimeouts, millis};
use core::fmt;

/// A [`SkippedBacklog`] of up to this many bytes never closes a link, because setting up a new link
/// would take as long as sending those bytes.
const HARMLESS_BACKLOG: u64 = 128 * 1024;

/// The measurements of one link. All times are in milliseconds. The default value shows no fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkSample {
    /// The age of the unanswered probe (an urgent ping), or 0. The age is measured only up to the
    /// driver's last read of the link, so that the peer is not blamed for a pause of this process.
    pub probe_age: u64,
    /// The time for which the checks of the data connection, which carries the ops, have failed in
    /// either direction. Time in which either node [was busy](LinkSample::is_busy) does not count.
    /// Of each period in which the peer sends nothing on any connection, only the first
    /// [`LivenessTimeouts::probe_timeout`] counts.
    pub data_stalled_for: u64,
    /// Twice the shortest round trip of the link. It is added to the timeouts of probes, so that a
    /// distant peer does not count as unresponsive.
    pub round_trip_allowance: u64,
    /// Number of times that the queue of ops for the peer has overflowed.
    pub queue_overflows: u64,
    /// The bytes of ops that are queued for the peer. If writers waited for the peer again, their
    /// ops would queue behind these. The driver measures this only while the peer is unresponsive.
    pub skipped_bytes: u64,
    /// Bytes that were written to the data connection since the link came up.
    pub data_bytes_sent: u64,
    /// Time since bytes last arrived on any connection of the link.
    pub silent_for: u64,
    /// Age of the oldest heartbeat after which nothing has arrived, or 0.
    pub heartbeat_age: u64,
    /// Time since bytes last arrived on the data connection.
    pub data_silent_for: u64,
    /// Age of the oldest ping on the data connection whose own reply has not arrived, or 0.
    pub data_ping_age: u64,
    /// Time for which the data connection has had bytes to send, and could write none.
    pub data_blocked_for: u64,
    /// True if one of the two nodes has recently said that a long step delays its replies.
    pub is_busy: bool,
}

impl LinkSample {
    pub(crate) fn is_probe_overdue(&self, timeouts: &LivenessTimeouts) -> bool {
        self.probe_age >= millis(timeouts.probe_timeout()) + self.round_trip_allowance
            || self.data_stalled_for
                >= millis(timeouts.data_probe_timeout()) + self.round_trip_allowance
    }

    pub(crate) fn failure(&self, timeouts: &LivenessTimeouts) -> Option<LinkFailure> {
        let node_timeout = millis(timeouts.node_timeout);
        // Silence alone is not enough, so a heartbeat must be unanswered too. In a large idle
        // cluster, peers get their heartbeats in turn, and a healthy link can be silent for long.
        if self.silent_for >= node_timeout
            && self.heartbeat_age >= millis(timeouts.heartbeat_timeout())
        {
            return Some(LinkFailure::TimedOut { millis: self.silent_for });
        }
        if self.is_busy {
            return None;
        }
        let data_timeout = millis(DATA_CONNECTION_TIMEOUT);
        if self.data_silent_for >= data_timeout + node_timeout && self.data_ping_age >= data_timeout
        {
            return Some(LinkFailure::DataConnectionTimeout);
        }
        (self.data_blocked_for >= data_timeout).then_some(LinkFailure::DataConnectionBlocked)
    }
}

/// The ops that were queued for a peer when it stopped being unresponsive.
///
/// Suppose that node A writes 15 MB while node B is suspended. When B wakes, A's writers wait for B
/// again, and their ops queue behind the 15 MB. On a link of 20 Mbit/s, sending the backlog takes 6
/// s. So A watches the backlog for [`BACKLOG_TRIAL`], and closes the link if the rest would take
/// longer than that trial. On the next link a sync brings the backlog, and no writer waits for a
/// sync.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SkippedBacklog {
    bytes: u64,
    /// [`LinkSample::data_bytes_sent`] when the peer replied again.
    sent_before: u64,
    trial_ends: Millis,
}

impl SkippedBacklog {
    pub(crate) fn new(sample: &LinkSample, now: Millis) -> SkippedBacklog {
        SkippedBacklog {
            bytes: sample.skipped_bytes,
            sent_before: sample.data_bytes_sent,
            trial_ends: now.plus(BACKLOG_TRIAL),
        }
    }

    pub(crate) fn is_trial_over(&self, now: Millis) -> bool {
        now >= self.trial_ends
    }

    /// Returns true if more of the backlog is left than the link has carried since the peer replied
    /// again. A small rest never counts as too long.
    pub(crate) fn is_too_long(&self, sample: &LinkSample) -> bool {
        let sent = sample.data_bytes_sent.saturating_sub(self.sent_before);
        self.bytes.saturating_sub(sent) > sent.max(HARMLESS_BACKLOG)
    }
}

/// The reason why the driver must close a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkFailure {
    /// Nothing has arrived for the node timeout, although a heartbeat was sent.
    TimedOut {
        /// Time since bytes last arrived.
        millis: u64,
    },
    /// The peer replies on another connection of the link, but nothing arrives on the data
    /// connection, which carries the ops.
    DataConnectionTimeout,
    /// The peer does not read the data connection.
    DataConnectionBlocked,
    /// The peer replies again, but ops for it were dropped while it was unresponsive.
    QueueOverflowed,
    /// The peer replies again, but writers would wait too long behind the ops that it has missed.
    BacklogTooLong,
}

impl fmt::Display for LinkFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LinkFailure::TimedOut { millis } => write!(f, "no reply for {millis} ms"),
            LinkFailure::DataConnectionTimeout => {
                f.write_str("nothing readable arrives on the replication connection")
            }
            LinkFailure::DataConnectionBlocked => {
                f.write_str("the replication connection accepts no data")
            }
            LinkFailure::QueueOverflowed => {
                f.write_str("the send queue overflowed while the peer was unresponsive")
            }
            LinkFailure::BacklogTooLong => {
                f.write_str("too many writes were queued while the peer was unresponsive")
            }
        }
    }
}

/// The times of *flap damping*, in milliseconds. If the links to a peer keep breaking, writers do
/// not wait for that peer until a *penalty* time has passed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlapDamping {
    /// The shortest pause between two dials. The first penalty is 20 times as long.
    pub(crate) redial: u64,
    /// The longest penalty. A link that lasts this long resets the count of breaks.
    pub(crate) stable_after: u64,
}

impl FlapDamping {
    /// Returns for how long writers do not wait for a peer whose links have broken `breaks` times:
    /// by default 2 s after the second break, then 4 s, 8 s, and so on up to a minute.
    fn penalty(self, breaks: u32) -> u64 {
        let doublings = breaks.saturating_sub(2).min(16);
        ((20 * self.redial) << doublings).min(self.stable_after)
    }
}

/// The breaks of the links to one process. A restarted node begins with an empty history, because
/// its old links may have ended with a crash.
#[derive(Default, Debug)]
pub(crate) struct LinkHistory {
    linked_at: Millis,
    /// The time at which the last link ended. `None` while a link is up, and before the first one.
    lost_at: Option<Millis>,
    /// Number of links that broke and were followed by another.
    breaks: u32,
    /// Set while the peer is *flapping*, which means that its links have broken repeatedly. This is
    /// the earliest time at which the peer may count as reliable again.
    penalty_end: Option<Millis>,
    /// True if the peer was `Unresponsive` when its last link ended.
    was_unresponsive: bool,
}

impl LinkHistory {
    pub(crate) fn link_up(&mut self, damping: FlapDamping, now: Millis) {
        // A link that is replaced by a new link at once does not count as broken.
        let broke = self.lost_at.take().is_some_and(|lost| 2 * now.since(lost) >= damping.redial);
        self.linked_at = now;
        self.breaks = self.breaks.saturating_add(u32::from(broke));
        // A single break is tolerated, because most links work once they are up again.
        if broke && self.breaks >= 2 {
            self.penalty_end = Some(now.plus(damping.penalty(self.breaks)));
        }
    }

    pub(crate) fn link_down(&mut self, damping: FlapDamping, was_unresponsive: bool, now: Millis) {
        self.was_unresponsive = was_unresponsive;
        self.lost_at = Some(now);
        if now.since(self.linked_at) >= damping.stable_after {
            self.reset_breaks();
        }
    }

    pub(crate) fn reset_breaks(&mut self) {
        self.breaks = 0;
    }

    pub(crate) fn end_penalty(&mut self) {
        self.penalty_end = None;
    }

    pub(crate) fn penalty_end(&self) -> Option<Millis> {
        self.penalty_end
    }

    pub(crate) fn breaks(&self) -> u32 {
        self.breaks
    }

    pub(crate) fn is_flapping(&self) -> bool {
        self.penalty_end.is_some()
    }

    pub(crate) fn is_skipped_by_writers(&self) -> bool {
        self.is_flapping() && !self.was_unresponsive
    }
}
