//! Timestamps of the traffic on one link: the raw material of failure detection.
//!
//! The tasks that read a link record here when bytes arrive, and the senders of pings record when
//! they asked. None of them takes a lock. Nothing here judges the peer: the engine turns the
//! timestamps into a [`LinkSample`], and [`Liveness`](tombolo_core::Liveness) decides.

use super::data_probes::LastReceived;
use crate::clock::millis;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tombolo_core::{LinkSample, Millis, TICK};

/// The timestamps of one link, in milliseconds of the steady clock.
///
/// Any byte from the peer answers all earlier pings. So a ping is outstanding exactly while its
/// timestamp is later than `received`.
pub(crate) struct LinkActivity {
    /// The time at which bytes last arrived on any lane.
    received: AtomicU64,
    /// The time at which bytes last arrived on the data lane.
    data_received: AtomicU64,
    /// The time of the first heartbeat after `received`, or an earlier time if there is none.
    heartbeat_sent: AtomicU64,
    /// The time of the latest probe.
    probe_sent: AtomicU64,
    /// The shortest round trip in microseconds. The latest one may include a pause of either node.
    shortest_round_trip: AtomicU64,
}

impl LinkActivity {
    /// A new link counts as just heard from, or the silence timeout would close it at once.
    pub(super) fn new(now: Millis) -> LinkActivity {
        LinkActivity {
            received: now.0.into(),
            data_received: now.0.into(),
            heartbeat_sent: 0.into(),
            probe_sent: 0.into(),
            shortest_round_trip: u64::MAX.into(),
        }
    }

    /// Returns the time at which bytes last arrived on any lane.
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

    /// Records a probe and returns true, unless the peer was just heard or has a probe to answer.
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

    /// Takes `paused` milliseconds, in which this process read nothing, out of the peer's silence.
    pub(crate) fn discount_pause(&self, paused: u64, now: Millis) {
        // `received` must not pass the present, or it would hide a silence that begins now.
        self.received.fetch_add(paused.min(now.since(self.received())), Relaxed);
        self.heartbeat_sent.store(0, Relaxed);
        self.note_data_received(now);
    }

    /// Returns the milliseconds since bytes last arrived on the data lane.
    pub(crate) fn data_silent_for(&self, now: Millis) -> u64 {
        now.since(Millis(self.data_received.load(Relaxed)))
    }

    /// Returns the age of the outstanding heartbeat in milliseconds, or 0 if there is none.
    pub(crate) fn heartbeat_age(&self, now: Millis) -> u64 {
        self.outstanding(&self.heartbeat_sent).map_or(0, |sent| now.since(sent))
    }

    /// Fills in the fields of `sample` that describe the outstanding probe, as of `read_until`.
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
    fn one_slow_answer_does_not_raise_the_allowance_for_round_trips() {
        let activity = LinkActivity::new(Millis(0));
        assert_eq!(sampled(&activity, 0).round_trip_allowance, 0);
        activity.note_round_trip(300_000);
        activity.note_round_trip(2_000_000);
        assert_eq!(sampled(&activity, 0).round_trip_allowance, 600);
    }
}
