//! Measurements of a link, and the thresholds at which they change a peer's state.
//!
//! Bytes arrive far too often to take the node's lock for each read. So the driver only records
//! timestamps, and hands [`Liveness`](super::Liveness) a [`LinkSample`] of each link on every tick.
//!
//! A node sends two kinds of pings, and any byte from the peer answers both. A *heartbeat* goes out
//! about once a second. A *probe* goes out only while an answer is urgent, for example while a
//! writer waits for the peer.
//!
//! An answer on the control connection does not show that the data connection works. A firewall may
//! have dropped the state of only that connection. So the driver also sends *data probes*, and
//! reports in [`LinkSample::data_stalled_for`] how long these have failed.

use super::timeouts::{DATA_LANE_TIMEOUT, LivenessTimeouts, millis};
use crate::time::Millis;
use core::fmt;

/// Milliseconds for which the progress of a [`SkippedBacklog`] is measured.
const BACKLOG_TRIAL: u64 = 400;

/// Bytes of a [`SkippedBacklog`] that never end a link. A new link would cost as much time.
const HARMLESS_BACKLOG: u64 = 128 * 1024;

/// The measurements of one link. All times are in milliseconds. The default value shows no fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkSample {
    /// Age of the unanswered probe, or 0. It counts only up to a time after which the driver has
    /// read the link, so that the peer is not blamed for a pause of this process.
    pub probe_age: u64,
    /// Time for which data probes have failed in either direction while neither node was busy. Of
    /// each silence of the peer, only the first [`LivenessTimeouts::probe_timeout`] counts.
    pub data_stalled_for: u64,
    /// Twice the shortest round trip of the link. A probe may take this much longer.
    pub round_trip_allowance: u64,
    /// Number of times that the queue of ops for the peer has overflowed.
    pub queue_overflows: u64,
    /// Bytes of queued ops that writers would have to wait for. The driver measures them only while
    /// the peer is unresponsive.
    pub skipped_bytes: u64,
    /// Bytes that were written to the data lane since the link came up.
    pub data_bytes_sent: u64,
    /// Time since bytes last arrived on any connection of the link.
    pub silent_for: u64,
    /// Age of the oldest heartbeat after which nothing has arrived, or 0.
    pub heartbeat_age: u64,
    /// Time since bytes last arrived on the data lane.
    pub data_silent_for: u64,
    /// Age of the oldest ping on the data lane whose own reply has not arrived, or 0.
    pub data_ping_age: u64,
    /// Time for which the data lane has had bytes to send, and could write none.
    pub data_blocked_for: u64,
    /// True if one of the two nodes has recently said that a long step delays its answers.
    pub is_busy: bool,
}

impl LinkSample {
    pub(super) fn is_probe_overdue(&self, timeouts: &LivenessTimeouts) -> bool {
        self.probe_age >= millis(timeouts.probe_timeout()) + self.round_trip_allowance
            || self.data_stalled_for
                >= millis(timeouts.data_probe_timeout()) + self.round_trip_allowance
    }

    pub(super) fn failure(&self, timeouts: &LivenessTimeouts) -> Option<LinkFailure> {
        let node_timeout = millis(timeouts.node_timeout);
        // Silence alone is not enough: in a large idle cluster, peers get their heartbeats in turn.
        if self.silent_for >= node_timeout
            && self.heartbeat_age >= millis(timeouts.heartbeat_timeout())
        {
            return Some(LinkFailure::Silent { millis: self.silent_for });
        }
        if self.is_busy {
            return None;
        }
        let data_timeout = millis(DATA_LANE_TIMEOUT);
        if self.data_silent_for >= data_timeout + node_timeout && self.data_ping_age >= data_timeout
        {
            return Some(LinkFailure::DataLaneSilent);
        }
        (self.data_blocked_for >= data_timeout).then_some(LinkFailure::DataLaneBlocked)
    }
}

/// The ops that were queued for a peer when it stopped being unresponsive.
///
/// Suppose that node A writes 15 MB while node B is suspended. When B wakes, A's writers wait for B
/// again, and their ops queue behind the 15 MB. On a link of 20 Mbit/s that takes 6 s. So A watches
/// the backlog for [`BACKLOG_TRIAL`], and closes the link if the rest would take longer than that.
/// On the next link a sync brings the backlog, and no writer waits for a sync.
#[derive(Clone, Copy, Debug)]
pub(super) struct SkippedBacklog {
    bytes: u64,
    /// [`LinkSample::data_bytes_sent`] when the peer answered again.
    sent_before: u64,
    trial_ends: Millis,
}

impl SkippedBacklog {
    pub(super) fn new(sample: &LinkSample, now: Millis) -> SkippedBacklog {
        SkippedBacklog {
            bytes: sample.skipped_bytes,
            sent_before: sample.data_bytes_sent,
            trial_ends: now.plus(BACKLOG_TRIAL),
        }
    }

    pub(super) fn is_trial_over(&self, now: Millis) -> bool {
        now >= self.trial_ends
    }

    /// Returns true if more of the backlog is left than the link has carried during the trial.
    pub(super) fn is_too_long(&self, sample: &LinkSample) -> bool {
        let sent = sample.data_bytes_sent.saturating_sub(self.sent_before);
        self.bytes.saturating_sub(sent) > sent.max(HARMLESS_BACKLOG)
    }
}

/// The reason why the driver must close a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkFailure {
    /// Nothing has arrived for the silence timeout, although a heartbeat was sent.
    Silent {
        /// Time since bytes last arrived.
        millis: u64,
    },
    /// The peer answers on another lane, but nothing arrives on the data lane.
    DataLaneSilent,
    /// The peer does not read the data lane.
    DataLaneBlocked,
    /// The peer answers again, but ops for it were dropped while it was unresponsive.
    QueueOverflowed,
    /// The peer answers again, but writers would wait too long behind the ops that it has missed.
    BacklogTooLong,
}

impl fmt::Display for LinkFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LinkFailure::Silent { millis } => write!(f, "no reply for {millis} ms"),
            LinkFailure::DataLaneSilent => {
                f.write_str("nothing readable arrives on the replication connection")
            }
            LinkFailure::DataLaneBlocked => {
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
