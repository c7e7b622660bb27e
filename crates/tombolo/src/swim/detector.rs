//! Settings of the failure detector.

use crate::swim;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Interval of the node machine's ticks.
pub(crate) const TICK: Duration = Duration::from_millis(50);

/// Allowed range of each time. The driver checks links too rarely for a shorter one.
const RANGE: RangeInclusive<Duration> = TICK..=Duration::from_secs(3_600);

/// Time by which the system's timeout of a connection exceeds that of a silent link.
const LINGER: Duration = Duration::from_secs(2);

/// Time by which a node whose name is taken outlasts the timeout of a silent link. The process that
/// has the name may have died without closing its links.
const NAME_PATIENCE: Duration = Duration::from_secs(5);

/// Longest interval at which clocks are compared, so that one that jumps is noticed soon.
const CLOCKS: Duration = Duration::from_secs(1);

/// Times after which links and members are given up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Detector {
    /// Time between two questions to a peer.
    pub(crate) ping_interval: Duration,
    /// Time without any byte after which a link is given up.
    pub(crate) silence_timeout: Duration,
    /// Time that a suspected member has to object before it is declared down.
    pub(crate) suspicion_timeout: Duration,
}

impl Default for Detector {
    fn default() -> Detector {
        Detector {
            ping_interval: Duration::from_secs(1),
            silence_timeout: Duration::from_secs(3),
            suspicion_timeout: Duration::from_millis(2_400),
        }
    }
}

impl Detector {
    /// Returns true if each time is in its range, and a single late answer breaks no link.
    pub(crate) fn is_sound(&self) -> bool {
        let times = [self.ping_interval, self.silence_timeout, self.suspicion_timeout];
        times.iter().all(|time| RANGE.contains(time))
            && self.silence_timeout >= 2 * self.ping_interval
    }

    /// Returns the interval at which the clock of a peer is asked for. The answers are also the
    /// signs of life on a link at rest.
    pub(crate) fn clock_interval(&self) -> Duration {
        self.ping_interval.min(CLOCKS)
    }

    /// Returns the interval at which a node at rest looks after its links and tables.
    pub(crate) fn rest(&self) -> Duration {
        self.clock_interval() / 4
    }

    /// Returns the interval at which a busy node says so.
    pub(crate) fn beat(&self) -> Duration {
        (self.ping_interval / 10).max(TICK / 2)
    }

    /// Returns the time that one step must hold up a node before the node counts as busy.
    pub(crate) fn busy_after(&self) -> Duration {
        (self.ping_interval * 35 / 100).max(2 * TICK)
    }

    /// Returns the longest time without a sign of life after which a node is not behind.
    pub(crate) fn longest_pause(&self) -> Duration {
        self.ping_interval.max(CLOCKS) * 6 / 10
    }

    /// Returns the time for which writers wait for the answer to a probe, beside the way there and
    /// back. It exceeds the longest pause, so a frozen peer knows if it may have been skipped.
    pub(crate) fn writers_patience(&self) -> Duration {
        self.longest_pause() * 21 / 20
    }

    /// Returns the longest time for which a node catches up after a pause, before it serves.
    pub(crate) fn longest_catch_up(&self) -> Duration {
        5 * self.silence_timeout
    }

    /// Returns the time in which a probe must be answered. For a peer that is probed in every
    /// interval, it ends before the silence timeout does.
    pub(crate) fn answer_timeout(&self) -> Duration {
        self.silence_timeout - self.clock_interval() - self.rest()
    }

    /// Returns the time for which the process may stand still without being given up by a peer.
    pub(crate) fn longest_stall(&self) -> Duration {
        self.answer_timeout().max(self.ping_interval)
    }

    /// Returns the time without progress after which a leader gives up a long call.
    pub(crate) fn overdue_after(&self) -> Duration {
        5 * self.silence_timeout
    }

    /// Returns the time after which the system gives up a connection on which nothing is
    /// acknowledged.
    pub(crate) fn tcp_timeout(&self) -> Duration {
        // A link that loses all packets is usually given up as silent before this time. One that
        // loses only large packets is never silent, and ends by this timeout.
        self.silence_timeout + LINGER
    }

    /// Returns the time for which a node whose name is refused keeps trying.
    pub(crate) fn name_patience(&self) -> Duration {
        self.silence_timeout + NAME_PATIENCE
    }

    /// Returns the settings of the membership protocol that fit these times.
    pub(crate) fn swim(&self) -> swim::Settings {
        swim::Settings {
            probe_period: self.ping_interval * 3 / 5,
            probe_round_trip: self.ping_interval / 4,
            suspicion: self.suspicion_timeout,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_node_says_so_before_it_counts_as_paused_and_that_before_it_is_skipped() {
        for ping in [50, 200, 1_000, 3_600_000].map(Duration::from_millis) {
            let detector = Detector { ping_interval: ping, ..Detector::default() };
            assert!(detector.rest().max(TICK) < detector.busy_after());
            assert!(detector.busy_after() + 2 * detector.beat() < detector.longest_pause());
            assert!(detector.longest_pause() < detector.writers_patience());
        }
    }

    #[test]
    fn times_that_break_healthy_links_are_refused() {
        let fits = |ping, silence, suspicion| {
            let [ping_interval, silence_timeout, suspicion_timeout] =
                [ping, silence, suspicion].map(Duration::from_millis);
            Detector { ping_interval, silence_timeout, suspicion_timeout }.is_sound()
        };
        assert!(Detector::default().is_sound());
        assert!(fits(50, 100, 50) && fits(1_000, 3_600_000, 3_600_000));
        assert!(!fits(500, 999, 500), "one late answer");
        assert!(!fits(49, 1_000, 500) && !fits(500, 1_000, 0) && !fits(500, u64::MAX, 500));
    }
}
