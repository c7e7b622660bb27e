//! The silence of a peer that writers wait for (rule 13).

use crate::clock::millis;
use crate::swim::detector::{Detector, TICK};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tombolo_core::Millis;

/// The probes of one link, and the verdict on them. `heard` is always the time at which bytes last
/// arrived from the peer.
pub(crate) struct Silence {
    /// Time of the latest probe, by the steady clock. Any later byte answers it.
    probed: AtomicU64,
    /// The shortest round trip in microseconds. The latest one may include a pause of either node.
    round_trip: AtomicU64,
    /// Set while the node machine takes the peer for silent: the overflows of the data lane before
    /// that. Locked before the machine.
    pub(crate) reported: Mutex<Option<u64>>,
}

impl Default for Silence {
    fn default() -> Silence {
        Silence { probed: 0.into(), round_trip: u64::MAX.into(), reported: Mutex::new(None) }
    }
}

impl Silence {
    pub(super) fn note_round_trip(&self, micros: u64) {
        self.round_trip.fetch_min(micros, Relaxed);
    }

    /// Notes a probe and returns true, unless the peer was just heard or has a probe to answer.
    pub(super) fn begin_probe(&self, heard: Millis, now: Millis) -> bool {
        let is_due = now.since(heard) >= millis(TICK) && self.probed.load(Relaxed) <= heard.0;
        if is_due {
            self.probed.store(now.0, Relaxed);
        }
        is_due
    }

    /// Returns true if a probe is unanswered, and had used up the writers' patience at `then`.
    pub(super) fn is_too_long(&self, heard: Millis, then: Millis, detector: &Detector) -> bool {
        let probed = Millis(self.probed.load(Relaxed));
        let measured = Some(self.round_trip.load(Relaxed)).filter(|micros| *micros < u64::MAX);
        let ways = 2 * measured.unwrap_or(0) / 1_000;
        probed > heard && then.since(probed) >= millis(detector.writers_patience()) + ways
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_on_a_slow_link_has_more_time_and_one_slow_answer_gives_it_none() {
        let is_silent = |round_trips: &[u64]| {
            let silence = Silence::default();
            round_trips.iter().for_each(|millis| silence.note_round_trip(millis * 1_000));
            assert!(silence.begin_probe(Millis(0), Millis(1_000)));
            silence.is_too_long(Millis(0), Millis(1_700), &Detector::default())
        };
        assert!(is_silent(&[]) && is_silent(&[1, 2_000]));
        assert!(!is_silent(&[300]));
    }
}
