//! Latency histograms in the form that Prometheus reads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the buckets, in microseconds. They are dense in the usual range of round trips,
/// from loopback to a distant data centre.
const BUCKET_BOUNDS_MICROS: [u64; 14] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000,
    5_000_000,
];

/// Histogram of the durations recorded since the start. Many threads can add to it at once.
#[derive(Debug, Default)]
pub struct Latencies {
    /// Number of samples in each bucket. The last bucket has no upper bound.
    counts: [AtomicU64; BUCKET_BOUNDS_MICROS.len() + 1],
    sum_micros: AtomicU64,
}

impl Latencies {
    /// Counts a duration.
    pub fn add(&self, time: Duration) {
        let micros = time.as_micros() as u64;
        let bucket = BUCKET_BOUNDS_MICROS.partition_point(|limit| *limit < micros);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns each bucket's upper bound in seconds with its cumulative count, and the sum of all
    /// samples in seconds. The last bound is infinite.
    pub fn cumulated(&self) -> (Vec<(f64, u64)>, f64) {
        let mut total = 0;
        let limits =
            BUCKET_BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1e6).chain([f64::INFINITY]);
        let buckets = limits.zip(&self.counts).map(|(limit, count)| {
            total += count.load(Ordering::Relaxed);
            (limit, total)
        });
        (buckets.collect(), self.sum_micros.load(Ordering::Relaxed) as f64 / 1e6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_counts_all_times_up_to_its_limit() {
        let latencies = Latencies::default();
        for micros in [50, 51, 900, 60_000_000] {
            latencies.add(Duration::from_micros(micros));
        }
        let (buckets, sum) = latencies.cumulated();
        let up_to = |limit| buckets.iter().find(|(other, _)| *other == limit).unwrap().1;
        assert_eq!([5e-5, 1e-4, 1e-3, 5.0, f64::INFINITY].map(up_to), [1, 2, 3, 3, 4]);
        assert!((sum - 60.001_001).abs() < 1e-9, "{sum}");
    }
}
