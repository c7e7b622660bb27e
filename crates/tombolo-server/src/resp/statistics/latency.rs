//! The latency monitor: the times at which commands took long, by second.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::lock::lock;
use crate::time::unix_millis;

/// Number of per-second samples that are kept of each event, as in Redis.
const MAX_LATENCY_SAMPLES: usize = 160;

/// Latency monitor, which records slow commands by second. It is off until a client sets a
/// threshold.
#[derive(Default)]
pub(crate) struct LatencyMonitor {
    /// Minimum duration of a recorded command, in milliseconds. 0 turns the monitor off.
    pub(crate) threshold: AtomicU64,
    events: Mutex<BTreeMap<&'static str, LatencySamples>>,
}

/// Recent samples of one latency event, oldest first.
#[derive(Clone, Default)]
pub(crate) struct LatencySamples {
    /// Pairs of a Unix time in seconds and that second's longest duration in milliseconds.
    pub(crate) seconds: VecDeque<(u64, u64)>,
    /// Longest duration since the last reset, in milliseconds.
    pub(crate) max_millis: u64,
}

impl LatencyMonitor {
    pub(crate) fn wants(&self, time: Duration) -> bool {
        let threshold = self.threshold.load(Relaxed);
        threshold > 0 && time.as_millis() >= u128::from(threshold)
    }

    /// Records a slow command. `is_fast` is true for commands that should run in constant time.
    pub(crate) fn add(&self, is_fast: bool, time: Duration) {
        let second = unix_millis() / 1000;
        let millis = time.as_millis() as u64;
        let mut events = lock(&self.events);
        let event = events.entry(if is_fast { "fast-command" } else { "command" }).or_default();
        event.max_millis = event.max_millis.max(millis);
        // As in Redis, each second has one sample, with its longest time.
        match event.seconds.back_mut() {
            Some((latest, max_millis)) if *latest == second => {
                *max_millis = (*max_millis).max(millis)
            }
            _ => event.seconds.push_back((second, millis)),
        }
        if event.seconds.len() > MAX_LATENCY_SAMPLES {
            event.seconds.pop_front();
        }
    }

    pub(crate) fn events(&self) -> BTreeMap<&'static str, LatencySamples> {
        lock(&self.events).clone()
    }

    /// Forgets all events, or those that are named. Returns their number.
    pub(crate) fn reset(&self, names: &[&[u8]]) -> usize {
        let mut events = lock(&self.events);
        let before = events.len();
        let is_named = |event: &str| {
            names.is_empty() || names.iter().any(|name| name.eq_ignore_ascii_case(event.as_bytes()))
        };
        events.retain(|event, _| !is_named(event));
        before - events.len()
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, LatencyMonitor, MAX_LATENCY_SAMPLES, Relaxed};

    #[test]
    fn the_longest_of_a_second_is_kept() {
        let monitor = LatencyMonitor::default();
        assert!(!monitor.wants(Duration::from_secs(9)), "it is off");
        monitor.threshold.store(5, Relaxed);
        assert!(
            monitor.wants(Duration::from_millis(5)) && !monitor.wants(Duration::from_millis(4))
        );
        for millis in [7, 9, 8] {
            monitor.add(false, Duration::from_millis(millis));
        }
        let events = monitor.events();
        let samples = &events["command"];
        assert!(samples.max_millis == 9 && samples.seconds.len() <= MAX_LATENCY_SAMPLES);
        assert_eq!(monitor.reset(&[b"fast-command"]), 0);
        assert_eq!(monitor.reset(&[b"COMMAND"]), 1);
    }
}
