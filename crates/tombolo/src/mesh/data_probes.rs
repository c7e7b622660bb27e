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
//! Invariant: the measured stall grows only from one probe to the next, and only if the peer was
//! heard in between. So neither a slow connection nor a pause of either node counts as a stall.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tombolo_core::Millis;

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

    /// Records a probe and returns true, unless the latest one is less than `interval` ms old.
    pub(super) fn begin(&self, now: Millis, interval: u64, received: LastReceived) -> bool {
        let mut history = self.history.lock();
        let elapsed = now.since(history.sent);
        if elapsed < interval {
            return false;
        }
        let was_heard = received.on_any_connection > history.sent;
        // After a longer gap this process was paused, and may not have read the answers yet.
        let failed_for = if was_heard { elapsed.min(2 * interval) } else { 0 };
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

    const INTERVAL: u64 = 200;

    /// Returns the stall after six probes, each of which gets the given kinds of answers.
    fn stall_after_probes(has_pong: bool, has_data: bool, has_receipt: bool) -> u64 {
        let probes = DataProbes::default();
        let mut last = LastReceived { on_any_connection: Millis(0), on_data_connection: Millis(0) };
        for now in (1..=6).map(|count| Millis(count * INTERVAL)) {
            assert!(probes.begin(now, INTERVAL, last));
            assert!(!probes.begin(now.plus(INTERVAL - 1), INTERVAL, last));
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
    fn a_stall_in_either_direction_counts_but_only_while_the_peer_is_heard() {
        assert_eq!(stall_after_probes(true, true, true), 0);
        assert_eq!(stall_after_probes(true, true, false), 5 * INTERVAL);
        assert_eq!(stall_after_probes(true, false, true), 5 * INTERVAL);
        assert_eq!(stall_after_probes(false, false, false), 0, "the peer is suspended");
    }

    #[test]
    fn a_pause_of_this_process_adds_little_to_a_stall() {
        let probes = DataProbes::default();
        let last = LastReceived { on_any_connection: Millis(9_000), on_data_connection: Millis(0) };
        assert!(probes.begin(Millis(1_000), INTERVAL, last));
        assert!(probes.begin(Millis(9_000), INTERVAL, last));
        assert_eq!(probes.stalled_for(last), 2 * INTERVAL);
    }
}
