//! Measures whether the data connection of a link still works while the control connection does.
//!
//! Suppose that a firewall drops the state of the data connection between nodes A and B, or that
//! the path loses large packets. B still answers A's probes on the control connection, but gets no
//! ops. A's writers would wait for B until a timeout of 5 to 13 s closes the link.
//!
//! So A sends a *data probe* while a writer waits, or while a ping on the data connection is late.
//! The probe is one ping on each of the two connections. A then expects a sign for each direction:
//!
//! - **From B to A:** any byte on the data connection.
//! - **From A to B:** a *receipt*. The pong on the data connection is one, but it may wait behind
//!   B's ops for seconds. So B also adds a `Taken` frame to a pong on the control connection, if it
//!   has read any byte of the data connection since the previous pong.
//!
//! The measured *stall* is the time for which a sign has been missing. It grows from one probe to
//! the next, unless B has been silent on all connections for the probe timeout. Such a silence
//! makes B unresponsive anyway. Every shorter silence must count: if the control connection has
//! failed too, a published message every half second answers each of A's ordinary probes in time.
//!
//! Invariant: a pause of B adds about one probe timeout to the stall at most, and a pause of A two
//! probe intervals. So neither alone makes the data probes overdue, and nor does a slow connection.

use crate::clock::millis;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tombolo_core::{LivenessTimeouts, Millis};

/// The data probes of one link.
#[derive(Default)]
pub(super) struct DataProbes {
    /// The time at which the latest receipt arrived, in milliseconds of the steady clock.
    receipt: AtomicU64,
    history: Mutex<ProbeHistory>,
}

#[derive(Default)]
struct ProbeHistory {
    /// The time of the latest probe.
    sent: Millis,
    /// Milliseconds before `sent` for which probes have had no receipt.
    outbound_stall: u64,
    /// Milliseconds before `sent` for which no byte has followed the probes.
    inbound_stall: u64,
}

/// The times at which bytes last arrived from the peer.
#[derive(Clone, Copy)]
pub(super) struct LastReceived {
    pub(super) on_any_connection: Millis,
    pub(super) on_data_connection: Millis,
}

impl DataProbes {
    /// Notes that the peer has read bytes of the data connection.
    pub(super) fn note_receipt(&self, now: Millis) {
        self.receipt.store(now.0, Relaxed);
    }

    /// Records a probe and returns true, unless the latest one is too recent.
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
        // After a longer gap this process was paused, and may not have read the answers yet.
        let failed_for = if is_silent { 0 } else { elapsed.min(2 * interval) };
        let [outbound, inbound] = self.stalls(&history, received);
        *history = ProbeHistory {
            sent: now,
            outbound_stall: outbound.map_or(0, |stall| stall + failed_for),
            inbound_stall: inbound.map_or(0, |stall| stall + failed_for),
        };
        true
    }

    /// Forgets the failed probes, because one of the two nodes is busy.
    pub(super) fn reset(&self) {
        *self.history.lock() = ProbeHistory::default();
    }

    /// Returns the milliseconds for which the probes have failed, in the worse direction.
    pub(super) fn stalled_for(&self, received: LastReceived) -> u64 {
        self.stalls(&self.history.lock(), received).into_iter().flatten().max().unwrap_or(0)
    }

    /// Returns the outbound and the inbound stall, or `None` where the latest probe has succeeded.
    fn stalls(&self, history: &ProbeHistory, received: LastReceived) -> [Option<u64>; 2] {
        let receipt = Millis(self.receipt.load(Relaxed));
        [
            (receipt < history.sent).then_some(history.outbound_stall),
            (received.on_data_connection < history.sent).then_some(history.inbound_stall),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    /// bytes arrive from the peer at 0 ms, and then every `heard_every` ms.
    fn stall_while_heard_rarely(heard_every: u64, until: u64) -> u64 {
        let probes = DataProbes::default();
        let received = |now: u64| LastReceived {
            on_any_connection: Millis(now - now % heard_every),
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
        for heard_every in (10..=780).step_by(10) {
            let stall = stall_while_heard_rarely(heard_every, 1_600);
            assert!(stall >= 5 * INTERVAL, "{stall} ms, if heard every {heard_every} ms");
        }
    }

    #[test]
    fn a_long_pause_of_the_peer_adds_little_to_a_stall() {
        assert_eq!(stall_while_heard_rarely(9_000, 8_800), 2 * INTERVAL);
        assert_eq!(stall_while_heard_rarely(9_000, 9_000), 3 * INTERVAL, "the peer has woken");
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
