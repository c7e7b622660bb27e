//! The measurements on one link that failure detection is based on.
//!
//! Suppose that node B freezes while a writer on node A waits for B's acknowledgement. A must
//! notice that soon, but must not mistake a backlog or its own pause for B's failure. So A's reader
//! tasks record when bytes arrive, and the senders of pings record when they sent them.
//!
//! - [`LinkActivity`] measures for how long pings have been unanswered. A *heartbeat* is a regular
//!   ping. A *probe* is an extra ping on the control connection, sent when B seems late.
//! - [`DataProbes`] detects that only the data connection has failed.
//! - [`GracePeriod`] is the time in which lateness is tolerated, because a node is busy.
//! - [`SlowestReply`] feeds the status.
//!
//! Nothing here makes a decision. The engine copies the measurements into a [`LinkSample`], and
//! [`Liveness`](tombolo_core::Liveness) decides whether the peer is unresponsive or down.

use crate::clock::{millis, monotonic};
use crate::timeouts::{MAX_BUSY_TIME, SLOW_REPLY_MEMORY_MILLIS};
use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{LinkSample, LivenessTimeouts, Millis, TICK};
use tombolo_io::timer::sleep_until;

/// The timestamps of one link, in milliseconds of the monotonic clock. They need no lock.
///
/// Any byte from the peer counts as a reply to all earlier pings. So a ping is outstanding exactly
/// while its timestamp is later than `received`.
pub(crate) struct LinkActivity {
    /// The time at which bytes last arrived on any connection.
    received: AtomicU64,
    /// The time at which bytes last arrived on the data connection.
    data_received: AtomicU64,
    /// The send time of the oldest regular ping that the peer has not answered. If all are
    /// answered, the value is at most `received`.
    heartbeat_sent: AtomicU64,
    /// The send time of the latest probe, which is an extra ping for a peer that seems late.
    probe_sent: AtomicU64,
    /// The shortest round trip in microseconds. The latest one may include a pause of either node.
    shortest_round_trip: AtomicU64,
}

impl LinkActivity {
    /// Starts as if bytes had just arrived. Otherwise the node timeout would close the link at
    /// once.
    pub(super) fn new(now: Millis) -> LinkActivity {
        LinkActivity {
            received: now.0.into(),
            data_received: now.0.into(),
            heartbeat_sent: 0.into(),
            probe_sent: 0.into(),
            shortest_round_trip: u64::MAX.into(),
        }
    }

    /// Returns the time at which bytes last arrived on any connection.
    pub(crate) fn received(&self) -> Millis {
        Millis(self.received.load(Relaxed))
    }

    pub(super) fn last_received(&self) -> LastReceived {
        LastReceived {
            on_any_connection: self.received(),
            on_data_connection: Millis(self.data_received.load(Relaxed)),
        }
    }

    pub(crate) fn note_received(&self, now: Millis) {
        self.received.store(now.0, Relaxed);
    }

    pub(crate) fn note_data_received(&self, now: Millis) {
        self.data_received.store(now.0, Relaxed);
    }

    pub(super) fn note_heartbeat(&self, now: Millis) {
        if self.outstanding(&self.heartbeat_sent).is_none() {
            self.heartbeat_sent.store(now.0, Relaxed);
        }
    }

    pub(super) fn note_round_trip(&self, micros: u64) {
        self.shortest_round_trip.fetch_min(micros, Relaxed);
    }

    /// Returns true if a probe, an extra ping, should be sent now, and records it as sent. No probe
    /// is needed if bytes have arrived within the last tick, or if the previous probe is still
    /// unanswered.
    pub(super) fn begin_probe(&self, now: Millis) -> bool {
        let is_due = now.since(self.received()) >= millis(TICK)
            && self.outstanding(&self.probe_sent).is_none();
        if is_due {
            self.probe_sent.store(now.0, Relaxed);
        }
        is_due
    }

    /// Returns true if no byte has arrived since the latest probe.
    pub(crate) fn has_unanswered_probe(&self) -> bool {
        self.outstanding(&self.probe_sent).is_some()
    }

    /// Moves the time of the peer's last bytes forward, after this process was suspended for
    /// `paused` milliseconds. The peer may have sent bytes meanwhile, which this process could not
    /// read, so that time must not count as the peer's silence.
    pub(crate) fn discount_pause(&self, paused: u64, now: Millis) {
        // `received` must not move into the future. Otherwise a peer that stops responding now
        // would be noticed too late.
        self.received.fetch_add(paused.min(now.since(self.received())), Relaxed);
        self.heartbeat_sent.store(0, Relaxed);
        self.note_data_received(now);
    }

    /// Returns the milliseconds since bytes last arrived on the data connection.
    pub(crate) fn data_silent_for(&self, now: Millis) -> u64 {
        now.since(Millis(self.data_received.load(Relaxed)))
    }

    /// Returns the age in milliseconds of the oldest regular ping that the peer has not answered,
    /// or 0 if there is none.
    pub(crate) fn heartbeat_age(&self, now: Millis) -> u64 {
        self.outstanding(&self.heartbeat_sent).map_or(0, |sent| now.since(sent))
    }

    /// Fills in the fields of `sample` that describe the unanswered *probe*, an extra ping for a
    /// peer that seems late. Its age counts only up to `read_until`, the time up to which this node
    /// has read its sockets.
    pub(crate) fn sample_probe(&self, sample: &mut LinkSample, read_until: Millis) {
        let round_trip = Some(self.shortest_round_trip.load(Relaxed)).filter(|it| *it < u64::MAX);
        sample.round_trip_allowance = 2 * round_trip.unwrap_or(0) / 1_000;
        sample.probe_age =
            self.outstanding(&self.probe_sent).map_or(0, |sent| read_until.since(sent));
    }

    fn outstanding(&self, sent: &AtomicU64) -> Option<Millis> {
        Some(Millis(sent.load(Relaxed))).filter(|sent| *sent > self.received())
    }
}

/// Measures whether the data connection of a link has failed while the control connection works.
///
/// Suppose that a firewall drops the state of the data connection between nodes A and B, or that
/// the path loses large packets. B still replies to A's probes on the control connection, but gets
/// no ops. A's writers would wait for B until a timeout of 5 to 13 s closes the link.
///
/// So A sends a *data probe* while a writer waits, or while a ping on the data connection is late.
/// The probe is one ping on each of the two connections. A then expects proof for each direction:
///
/// - **From B to A:** any byte on the data connection.
/// - **From A to B:** a *receipt*, which is any proof that B reads the data connection.
///
/// The pong on the data connection is a receipt, but it may wait behind B's ops for seconds. So B
/// also adds a `SyncProcessed` frame to a pong on the control connection, if it has read any byte
/// of the data connection since the previous pong.
///
/// The *stall* is the time for which one of the two proofs has been missing. It grows from one
/// probe to the next. It stops growing while B has sent nothing on any connection for the probe
/// timeout, because ordinary probes then find B unresponsive anyway. Shorter silences do count. For
/// example, if only the topics connection works, a Pub/Sub message every half second satisfies all
/// ordinary probes, and only the stall reveals the failure.
///
/// Invariant: a pause of B adds at most about one probe timeout to the stall, and a pause of A at
/// most two probe intervals. So neither pause alone makes the data probes overdue, and nor does a
/// slow connection.
#[derive(Default)]
pub(super) struct DataProbes {
    /// The time at which the latest proof arrived that the peer reads the data connection, in
    /// milliseconds of the monotonic clock.
    receipt: AtomicU64,
    history: Mutex<ProbeHistory>,
}

#[derive(Default)]
struct ProbeHistory {
    /// The time of the latest *probe*, a pair of pings that tests the data connection.
    sent: Millis,
    /// The milliseconds, up to the time `sent`, for which the probes have brought no proof that the
    /// peer reads the data connection.
    outbound_stall: u64,
    /// The milliseconds, up to the time `sent`, for which the probes have been followed by no byte
    /// on the data connection.
    inbound_stall: u64,
}

/// The times at which bytes last arrived from the peer.
#[derive(Clone, Copy)]
pub(super) struct LastReceived {
    pub(super) on_any_connection: Millis,
    pub(super) on_data_connection: Millis,
}

impl DataProbes {
    /// Records that the peer has read bytes of the data connection.
    pub(super) fn note_receipt(&self, now: Millis) {
        self.receipt.store(now.0, Relaxed);
    }

    /// Returns true if a *probe*, a pair of pings that tests the data connection, is due, and
    /// records it as sent. None is due if the previous probe is less than one interval old. If the
    /// previous probe has failed, the time since then is added to the result of
    /// [`DataProbes::stalled_for`].
    pub(super) fn begin(
        &self,
        now: Millis,
        timeouts: &LivenessTimeouts,
        received: LastReceived,
    ) -> bool {
        let interval = millis(timeouts.data_probe_interval());
        let mut history = self.history.lock();
        let elapsed = now.since(history.sent);
        if elapsed < interval {
            return false;
        }
        let is_silent = now.since(received.on_any_connection) >= millis(timeouts.probe_timeout());
        // Count at most two intervals. A longer gap means that this process was paused, and may not
        // have read the replies yet.
        let failed_for = if is_silent { 0 } else { elapsed.min(2 * interval) };
        let [outbound, inbound] = self.stalls(&history, received);
        *history = ProbeHistory {
            sent: now,
            outbound_stall: outbound.map_or(0, |stall| stall + failed_for),
            inbound_stall: inbound.map_or(0, |stall| stall + failed_for),
        };
        true
    }

    /// Forgets that tests of the data connection have failed. Call this while one of the two nodes
    /// is busy, because late replies then prove nothing.
    pub(super) fn reset(&self) {
        *self.history.lock() = ProbeHistory::default();
    }

    /// Returns the milliseconds for which the tests of the data connection have failed, in the
    /// worse of the two directions.
    pub(super) fn stalled_for(&self, received: LastReceived) -> u64 {
        self.stalls(&self.history.lock(), received).into_iter().flatten().max().unwrap_or(0)
    }

    /// Returns the milliseconds for which the *probes*, which test the data connection, have
    /// failed: first towards the peer, then from the peer. A direction is `None` if the latest
    /// probe has succeeded in it.
    fn stalls(&self, history: &ProbeHistory, received: LastReceived) -> [Option<u64>; 2] {
        let receipt = Millis(self.receipt.load(Relaxed));
        [
            (receipt < history.sent).then_some(history.outbound_stall),
            (received.on_data_connection < history.sent).then_some(history.inbound_stall),
        ]
    }
}

/// The slowest recent reply of a peer, from which the status reports a slow network path.
#[derive(Default)]
pub(crate) struct SlowestReply(Mutex<TimedReply>);

#[derive(Clone, Copy, Default)]
struct TimedReply {
    took: u64,
    arrived: u64,
}

impl SlowestReply {
    /// Records a reply that took `took` milliseconds.
    pub(crate) fn note(&self, took: u64) {
        let arrived = monotonic().0;
        let mut slowest = self.0.lock();
        if took >= slowest.took
            || arrived.saturating_sub(slowest.arrived) >= SLOW_REPLY_MEMORY_MILLIS
        {
            *slowest = TimedReply { took, arrived };
        }
    }

    /// Returns the milliseconds that the slowest reply took, or 0 if that reply is too long ago.
    pub(crate) fn millis(&self) -> u64 {
        let slowest = *self.0.lock();
        if monotonic().0.saturating_sub(slowest.arrived) < SLOW_REPLY_MEMORY_MILLIS {
            slowest.took
        } else {
            0
        }
    }
}

/// A period in which late replies are tolerated, because a node has said that it is busy (see
/// [`heartbeat`](super::heartbeat)). The value is its end, in milliseconds of the monotonic clock.
#[derive(Default)]
pub(crate) struct GracePeriod(AtomicU64);

impl GracePeriod {
    /// Makes the period last for at least `span` from now.
    pub(crate) fn extend(&self, span: Duration) {
        self.0.fetch_max(monotonic().plus(millis(span)).0, Relaxed);
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.remaining().is_zero()
    }

    fn remaining(&self) -> Duration {
        Duration::from_millis(self.0.load(Relaxed).saturating_sub(monotonic().0))
    }

    /// Waits until `deadline`, and then while the period lasts, for at most [`MAX_BUSY_TIME`] more.
    pub(crate) async fn wait_past(&self, deadline: Instant) {
        sleep_until(deadline).await;
        while self.is_active() && deadline.elapsed() < MAX_BUSY_TIME {
            sleep_until((Instant::now() + self.remaining()).min(deadline + MAX_BUSY_TIME)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sampled(activity: &LinkActivity, read_until: u64) -> LinkSample {
        let mut sample = LinkSample::default();
        activity.sample_probe(&mut sample, Millis(read_until));
        sample
    }

    #[test]
    fn a_probe_ages_until_any_byte_arrives() {
        let activity = LinkActivity::new(Millis(0));
        assert!(activity.begin_probe(Millis(1_000)) && !activity.begin_probe(Millis(1_500)));
        assert_eq!(sampled(&activity, 1_700).probe_age, 700);
        activity.note_received(Millis(1_800));
        assert_eq!(sampled(&activity, 1_900).probe_age, 0);
    }

    #[test]
    fn one_slow_pong_does_not_raise_the_allowance_for_round_trips() {
        let activity = LinkActivity::new(Millis(0));
        assert_eq!(sampled(&activity, 0).round_trip_allowance, 0);
        activity.note_round_trip(300_000);
        activity.note_round_trip(2_000_000);
        assert_eq!(sampled(&activity, 0).round_trip_allowance, 600);
    }

    /// The time between two probes: the default interval, rounded up to a tick.
    const INTERVAL: u64 = 200;

    /// Returns the stall after six probes, each of which gets the given kinds of answers.
    fn stall_after_probes(has_pong: bool, has_data: bool, has_receipt: bool) -> u64 {
        let timeouts = LivenessTimeouts::default();
        let probes = DataProbes::default();
        let mut last = LastReceived { on_any_connection: Millis(0), on_data_connection: Millis(0) };
        for now in (1..=6).map(|count| Millis(count * INTERVAL)) {
            assert!(probes.begin(now, &timeouts, last));
            assert!(!probes.begin(now.plus(INTERVAL - 50), &timeouts, last));
            let answered = now.plus(10);
            if has_pong {
                last.on_any_connection = answered;
            }
            if has_data {
                last.on_data_connection = answered;
            }
            if has_receipt {
                probes.note_receipt(answered);
            }
        }
        probes.stalled_for(last)
    }

    #[test]
    fn a_stall_in_either_direction_counts() {
        assert_eq!(stall_after_probes(true, true, true), 0);
        assert_eq!(stall_after_probes(true, true, false), 5 * INTERVAL);
        assert_eq!(stall_after_probes(true, false, true), 5 * INTERVAL);
    }

    /// Returns the stall after probes from 200 ms to `until`, none of which is answered. Other
    /// bytes arrive from the peer at 0 ms, and then every `receive_interval` ms.
    fn stall_with_rare_input(receive_interval: u64, until: u64) -> u64 {
        let probes = DataProbes::default();
        let received = |now: u64| LastReceived {
            on_any_connection: Millis(now - now % receive_interval),
            on_data_connection: Millis(0),
        };
        for now in (1..=until / INTERVAL).map(|count| count * INTERVAL) {
            assert!(probes.begin(Millis(now), &LivenessTimeouts::default(), received(now)));
        }
        probes.stalled_for(received(until))
    }

    #[test]
    fn rare_bytes_on_another_connection_do_not_hide_a_stall() {
        // An ordinary probe follows the last byte by up to two ticks, and is overdue 630 ms later.
        for receive_interval in (10..=780).step_by(10) {
            let stall = stall_with_rare_input(receive_interval, 1_600);
            assert!(
                stall >= 5 * INTERVAL,
                "{stall} ms, if bytes arrive every {receive_interval} ms"
            );
        }
    }

    #[test]
    fn a_long_pause_of_the_peer_adds_little_to_a_stall() {
        assert_eq!(stall_with_rare_input(9_000, 8_800), 2 * INTERVAL);
        assert_eq!(stall_with_rare_input(9_000, 9_000), 3 * INTERVAL, "the peer has woken");
    }

    #[test]
    fn a_pause_of_this_process_adds_little_to_a_stall() {
        let probes = DataProbes::default();
        let last = LastReceived { on_any_connection: Millis(9_000), on_data_connection: Millis(0) };
        let timeouts = LivenessTimeouts::default();
        assert!(probes.begin(Millis(1_000), &timeouts, last));
        assert!(probes.begin(Millis(9_000), &timeouts, last));
        assert_eq!(probes.stalled_for(last), 2 * millis(timeouts.data_probe_interval()));
    }
}
