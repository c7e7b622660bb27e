//! Histogram of durations, with exponentially growing buckets.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Power of two of the first bucket, in nanoseconds: about a microsecond.
const FIRST_POWER: u32 = 10;
/// Number of buckets per power of two, so that a bucket's limit overstates a duration by at most
/// 25%.
const BUCKETS_PER_POWER: u32 = 4;
/// Number of powers of two that have buckets. The last bucket also counts all longer durations.
const POWERS: u32 = 34;

/// Number of calls by their durations.
pub(crate) struct Histogram([AtomicU64; (POWERS * BUCKETS_PER_POWER) as usize]);

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram([const { AtomicU64::new(0) }; _])
    }
}

fn bucket(nanos: u64) -> usize {
    let nanos = nanos.max(1 << FIRST_POWER);
    let power = nanos.ilog2();
    // The two bits below the highest set bit select the bucket within the power of two.
    let part = (nanos >> (power - BUCKETS_PER_POWER.ilog2())) as u32 % BUCKETS_PER_POWER;
    ((power - FIRST_POWER) * BUCKETS_PER_POWER + part).min(POWERS * BUCKETS_PER_POWER - 1) as usize
}

/// Returns the exclusive upper limit of a bucket, in nanoseconds.
fn limit(bucket: usize) -> u64 {
    let power = FIRST_POWER + bucket as u32 / BUCKETS_PER_POWER;
    let part = bucket as u64 % u64::from(BUCKETS_PER_POWER);
    (u64::from(BUCKETS_PER_POWER) + part + 1) << (power - BUCKETS_PER_POWER.ilog2())
}

impl Histogram {
    pub(crate) fn add(&self, nanos: u64, calls: u64) {
        self.0[bucket(nanos)].fetch_add(calls, Relaxed);
    }

    pub(crate) fn reset(&self) {
        self.0.iter().for_each(|count| count.store(0, Relaxed));
    }

    /// Adds the calls of `other`.
    pub(super) fn merge(&self, other: &Histogram) {
        for (sum, count) in self.0.iter().zip(&other.0) {
            sum.fetch_add(count.load(Relaxed), Relaxed);
        }
    }

    /// Returns each power of two as a limit in nanoseconds, with the number of calls below it.
    pub(crate) fn cumulated(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.chunks(BUCKETS_PER_POWER as usize).zip(FIRST_POWER + 1..).scan(
            0,
            |seen, (parts, power)| {
                *seen += parts.iter().map(|count| count.load(Relaxed)).sum::<u64>();
                Some((1 << power, *seen))
            },
        )
    }

    /// Returns the calls that were added since `earlier` was taken.
    pub(crate) fn since(&self, earlier: &Histogram) -> Histogram {
        let added =
            |at: usize| self.0[at].load(Relaxed).saturating_sub(earlier.0[at].load(Relaxed));
        Histogram(std::array::from_fn(|at| AtomicU64::new(added(at))))
    }

    /// Duration in microseconds within which this share of the calls ended.
    pub(crate) fn percentile(&self, share: f64) -> f64 {
        let counts: Vec<u64> = self.0.iter().map(|count| count.load(Relaxed)).collect();
        let wanted = (counts.iter().sum::<u64>() as f64 * share).ceil() as u64;
        let mut seen = 0;
        let reached = counts.iter().position(|count| {
            seen += count;
            // Require at least one call, so that an empty histogram reports 0 and not its first
            // limit.
            seen >= wanted.max(1)
        });
        reached.map_or(0.0, |bucket| limit(bucket) as f64 / 1e3)
    }

    /// Returns cumulative counts of calls for limits that are powers of two, in microseconds. Omits
    /// limits that add no calls.
    pub(crate) fn by_powers(&self) -> Vec<(u64, u64)> {
        let mut seen = 0;
        let powers =
            self.0.chunks(BUCKETS_PER_POWER as usize).enumerate().filter_map(|(power, parts)| {
                let here: u64 = parts.iter().map(|count| count.load(Relaxed)).sum();
                seen += here;
                (here > 0).then_some((1 << (power + 1), seen))
            });
        powers.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Histogram, bucket, limit};

    #[test]
    fn a_duration_is_below_the_limit_of_its_bucket_and_above_the_one_before() {
        for nanos in [1_024, 1_300, 5_000, 999_999, 1 << 30, 3_600_000_000_000] {
            let found = bucket(nanos);
            assert!(nanos < limit(found), "{nanos}");
            assert!(found == 0 || nanos >= limit(found - 1), "{nanos}");
        }
        assert_eq!(bucket(0), 0);
        bucket(u64::MAX);
    }

    #[test]
    fn earlier_calls_do_not_count_for_a_period() {
        let earlier = Histogram::default();
        earlier.add(1_000_000, 500);
        let now = Histogram::default();
        now.merge(&earlier);
        now.add(6_000, 1);
        assert_eq!(now.since(&earlier).percentile(0.99), 6.144);
    }

    #[test]
    fn times_are_rounded_up_to_their_bucket() {
        let histogram = Histogram::default();
        assert_eq!(histogram.percentile(0.5), 0.0);
        histogram.add(6_000, 98);
        histogram.add(1_000_000, 2);
        assert_eq!(histogram.percentile(0.5), 6.144);
        assert_eq!(histogram.percentile(0.99), 1_048.576);
        assert_eq!(histogram.by_powers(), [(8, 98), (1_024, 100)]);
    }
}
