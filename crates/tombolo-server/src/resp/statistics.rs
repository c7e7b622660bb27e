//! The statistics of commands, for `INFO`, `SLOWLOG`, `LATENCY` and the metrics.
//!
//! All connections share these values. To keep atomic operations off the path of a command, each
//! connection collects its counts in its own `CommandMeter`, and adds them here once per batch.
//! Consecutive short commands are timed together and share the time equally, so the durations of
//! pipelined commands are averages.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use tombolo_redis::CommandTable;
use tombolo_redis::spec::Spec;

use crate::lock::lock;
use crate::time::unix_millis;

/// Maximum number of distinct error codes that are counted, as in Redis.
const ERROR_CODES: usize = 128;

/// The first bucket of a [`Histogram`] begins at 2 to this power, in nanoseconds: about a
/// microsecond.
const FIRST_POWER: u32 = 10;
/// Number of buckets per power of two, so that a bucket's limit overstates a duration by at most
/// 25%.
const BUCKETS_PER_POWER: u32 = 4;
/// Number of powers of two that have buckets. The last bucket also counts all longer durations.
const POWERS: u32 = 34;

/// Maximum number of a command's arguments that the slow log and `MONITOR` show.
/// [`MAX_LOGGED_ARG_BYTES`] limits the length of each.
const MAX_LOGGED_ARGS: usize = 32;
const MAX_LOGGED_ARG_BYTES: usize = 128;
/// If the slow log's threshold is below this many microseconds, every command is timed
/// individually.
const PRECISE_TIMING_MICROS: i64 = 1_000;

/// Number of per-second samples that are kept of each event, as in Redis.
const MAX_LATENCY_SAMPLES: usize = 160;

/// The statistics of each command, since the start of the server or since `CONFIG RESETSTAT`.
pub(crate) struct Statistics {
    table: &'static CommandTable,
    /// The statistics of each command, by its number.
    commands: Vec<CommandStats>,
    errors: Mutex<BTreeMap<String, u64>>,
    pub(crate) slow_log: SlowLog,
    pub(crate) monitor: LatencyMonitor,
}

impl Statistics {
    pub(crate) fn new(table: &'static CommandTable) -> Statistics {
        Statistics {
            table,
            commands: table.all().iter().map(|_| CommandStats::default()).collect(),
            errors: Mutex::default(),
            slow_log: SlowLog::default(),
            monitor: LatencyMonitor::default(),
        }
    }

    /// Returns the statistics of the command with this number.
    pub(crate) fn of(&self, number: u16) -> &CommandStats {
        &self.commands[usize::from(number)]
    }

    /// Adds calls of one command, which took `time` together.
    pub(crate) fn record_calls(&self, number: u16, calls: u64, time: Duration) {
        let stats = self.of(number);
        let nanos = time.as_nanos() as u64;
        stats.calls.fetch_add(calls, Relaxed);
        stats.nanos.fetch_add(nanos, Relaxed);
        stats.durations.get_or_init(Box::default).add(nanos / calls, calls);
    }

    /// Counts calls that a script has made. Their time is attributed to the script.
    pub(crate) fn record_script_calls(&self, number: u16, calls: u64) {
        self.of(number).calls.fetch_add(calls, Relaxed);
    }

    /// Counts an error reply by its code, the first word.
    pub(crate) fn record_error(&self, error: &str) {
        let code = error.split(' ').next().unwrap_or_default();
        // A script can make up any code, and it becomes the name of a field of INFO.
        let is_plain =
            code.len() <= 64 && code.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
        let code = if is_plain { code } else { "ERR" };
        let mut errors = lock(&self.errors);
        if let Some(count) = errors.get_mut(code) {
            *count += 1;
        } else if errors.len() < ERROR_CODES {
            // Scripts can make up codes, so their number needs a limit.
            errors.insert(code.to_owned(), 1);
        }
    }

    /// Number of error replies with each code.
    pub(crate) fn errors(&self) -> BTreeMap<String, u64> {
        lock(&self.errors).clone()
    }

    /// Returns the name and the statistics of each command that was called or rejected.
    pub(crate) fn used(&self) -> impl Iterator<Item = (&'static str, &CommandStats)> {
        let named = self.table.all().iter().zip(&self.commands);
        let was_used = |(_, it): &(&Spec, &CommandStats)| {
            it.calls.load(Relaxed) + it.rejected.load(Relaxed) > 0
        };
        named.filter(was_used).map(|(spec, stats)| (spec.name, stats))
    }

    /// Returns the durations of all commands together, and their sum in nanoseconds.
    pub(crate) fn durations(&self) -> (Histogram, u64) {
        let all = Histogram::default();
        let mut nanos = 0;
        for stats in &self.commands {
            stats.durations.get().into_iter().for_each(|durations| all.merge(durations));
            nanos += stats.nanos.load(Relaxed);
        }
        (all, nanos)
    }

    pub(crate) fn reset(&self) {
        lock(&self.errors).clear();
        for stats in &self.commands {
            let CommandStats { calls, nanos, rejected, failed, durations } = stats;
            [calls, nanos, rejected, failed].iter().for_each(|counter| counter.store(0, Relaxed));
            durations.get().into_iter().for_each(|durations| durations.reset());
        }
    }
}

/// The statistics of one command.
#[derive(Default)]
pub(crate) struct CommandStats {
    pub(crate) calls: AtomicU64,
    pub(crate) nanos: AtomicU64,
    /// Calls that were refused before they ran.
    pub(crate) rejected: AtomicU64,
    /// Calls that ended in an error.
    pub(crate) failed: AtomicU64,
    /// Histogram of durations. It is allocated on the first call, because most commands are never
    /// used.
    pub(crate) durations: OnceLock<Box<Histogram>>,
}

// The histogram of durations.

/// Counts calls by their duration, in buckets that grow exponentially.
pub(crate) struct Histogram([AtomicU64; (POWERS * BUCKETS_PER_POWER) as usize]);

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram([const { AtomicU64::new(0) }; _])
    }
}

impl Histogram {
    pub(crate) fn add(&self, nanos: u64, calls: u64) {
        self.0[bucket(nanos)].fetch_add(calls, Relaxed);
    }

    pub(crate) fn reset(&self) {
        self.0.iter().for_each(|count| count.store(0, Relaxed));
    }

    /// Adds the calls of `other`.
    fn merge(&self, other: &Histogram) {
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

    /// Returns the duration in microseconds within which the fraction `share` of the calls ended.
    pub(crate) fn percentile(&self, share: f64) -> f64 {
        let counts: Vec<u64> = self.0.iter().map(|count| count.load(Relaxed)).collect();
        let wanted = (counts.iter().sum::<u64>() as f64 * share).ceil() as u64;
        let mut seen = 0;
        let reached = counts.iter().position(|count| {
            seen += count;
            // Require at least one call, so that an empty histogram reports 0 and not the limit of
            // its first bucket.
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

// The slow log.

/// The latest commands that took long, for `SLOWLOG`.
pub(crate) struct SlowLog {
    /// Minimum duration of a logged command, in microseconds. A negative value turns the log off.
    pub(crate) threshold: AtomicI64,
    pub(crate) max_entries: AtomicU64,
    entries: Mutex<SlowLogEntries>,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        // These are the defaults of Redis.
        let threshold = AtomicI64::new(10_000);
        SlowLog { threshold, max_entries: AtomicU64::new(128), entries: Mutex::default() }
    }
}

impl SlowLog {
    /// True if every command has to be timed individually.
    #[inline]
    pub(crate) fn times_every_command(&self) -> bool {
        (0..PRECISE_TIMING_MICROS).contains(&self.threshold.load(Relaxed))
    }

    pub(crate) fn wants(&self, time: Duration) -> bool {
        u64::try_from(self.threshold.load(Relaxed))
            .is_ok_and(|threshold| time.as_micros() >= u128::from(threshold))
    }

    pub(crate) fn add(&self, time: Duration, args: RedactedArgs, address: String, client: String) {
        let mut entries = lock(&self.entries);
        let number = entries.next;
        entries.next += 1;
        let at = unix_millis() / 1000;
        let micros = time.as_micros() as u64;
        entries.latest.push_front(SlowLogEntry { number, at, micros, args, address, client });
        // More than one entry may be dropped, because the limit may have been lowered.
        entries.latest.truncate(self.max_entries.load(Relaxed) as usize);
    }

    /// Returns up to `max_entries` entries, the newest first.
    pub(crate) fn latest(&self, max_entries: usize) -> Vec<SlowLogEntry> {
        lock(&self.entries).latest.iter().take(max_entries).cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.entries).latest.len()
    }

    pub(crate) fn clear(&self) {
        lock(&self.entries).latest.clear();
    }
}

#[derive(Default)]
struct SlowLogEntries {
    /// The logged commands, newest first.
    latest: VecDeque<SlowLogEntry>,
    next: u64,
}

/// A command that took long.
#[derive(Clone)]
pub(crate) struct SlowLogEntry {
    pub(crate) number: u64,
    /// Unix time in seconds.
    pub(crate) at: u64,
    pub(crate) micros: u64,
    pub(crate) args: RedactedArgs,
    pub(crate) address: String,
    pub(crate) client: String,
}

/// The arguments of a command, truncated as in Redis and with passwords redacted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RedactedArgs(pub(crate) Vec<Vec<u8>>);

impl RedactedArgs {
    /// Copies the arguments of a command. Those from the position `secret` on are redacted.
    pub(crate) fn of<'a>(
        all: impl ExactSizeIterator<Item = &'a [u8]>,
        secret: Option<usize>,
    ) -> RedactedArgs {
        let count = all.len();
        // As in Redis, the last argument says how many are left out.
        let kept = if count > MAX_LOGGED_ARGS { MAX_LOGGED_ARGS - 1 } else { count };
        let is_secret = |at| secret.is_some_and(|secret| at >= secret);
        let shown = |(at, arg)| if is_secret(at) { b"(redacted)".to_vec() } else { cut(arg) };
        let mut args: Vec<Vec<u8>> = all.take(kept).enumerate().map(shown).collect();
        if kept < count {
            args.push(format!("... ({} more arguments)", count - kept).into_bytes());
        }
        RedactedArgs(args)
    }
}

fn cut(arg: &[u8]) -> Vec<u8> {
    match arg.len().checked_sub(MAX_LOGGED_ARG_BYTES) {
        None | Some(0) => arg.to_vec(),
        Some(more) => {
            [&arg[..MAX_LOGGED_ARG_BYTES], format!("... ({more} more bytes)").as_bytes()].concat()
        }
    }
}

// The latency monitor.

/// Latency monitor, which records slow commands by second. It is off until a client sets a
/// threshold.
#[derive(Default)]
pub(crate) struct LatencyMonitor {
    /// Minimum duration of a recorded command, in milliseconds. 0 turns the monitor off.
    pub(crate) threshold: AtomicU64,
    events: Mutex<BTreeMap<&'static str, LatencySamples>>,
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

/// Recent samples of one latency event, oldest first.
#[derive(Clone, Default)]
pub(crate) struct LatencySamples {
    /// Pairs of a Unix time in seconds and that second's longest duration in milliseconds.
    pub(crate) seconds: VecDeque<(u64, u64)>,
    /// Longest duration since the last reset, in milliseconds.
    pub(crate) max_millis: u64,
}

/// Counters since the start of the server, or since `CONFIG RESETSTAT`.
#[derive(Default)]
pub(crate) struct ServerCounters {
    pub(crate) connections: AtomicU64,
    pub(crate) rejected_connections: AtomicU64,
    pub(crate) commands: AtomicU64,
    /// Keys that reads have found.
    pub(crate) hits: AtomicU64,
    /// Keys that reads have not found.
    pub(crate) misses: AtomicU64,
    /// Bytes received from clients. `sent_bytes` counts the other direction.
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    /// Commands in the latest full second.
    pub(crate) commands_per_second: AtomicU64,
    /// Bytes that were received, and that were sent, in that second.
    pub(crate) bytes_per_second: [AtomicU64; 2],
}

impl ServerCounters {
    pub(crate) fn reset(&self) {
        let all = [
            &self.connections,
            &self.rejected_connections,
            &self.commands,
            &self.hits,
            &self.misses,
            &self.received_bytes,
            &self.sent_bytes,
        ];
        all.iter().for_each(|counter| counter.store(0, Relaxed));
    }

    /// Updates the rates per second. `totals` has the counters of a second ago, and receives the
    /// current ones.
    pub(crate) fn end_second(&self, totals: &mut [u64; 3]) {
        let [received, sent] = &self.bytes_per_second;
        let rates = [&self.commands_per_second, received, sent];
        let counters = [&self.commands, &self.received_bytes, &self.sent_bytes];
        for ((rate, counter), total) in rates.into_iter().zip(counters).zip(totals) {
            let before = std::mem::replace(total, counter.load(Relaxed));
            // CONFIG RESETSTAT may have set the counter back meanwhile.
            rate.store(total.saturating_sub(before), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Duration, Histogram, LatencyMonitor, MAX_LATENCY_SAMPLES, RedactedArgs, Relaxed, bucket,
        limit,
    };
    use crate::resp::commands::entry::with_args;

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

    #[test]
    fn long_commands_are_cut() {
        let line = format!("mget {}", "k ".repeat(35));
        let RedactedArgs(args) = with_args(&line, |args| RedactedArgs::of(args.from(0), None));
        assert_eq!(args.len(), 32);
        assert_eq!(args[31], b"... (5 more arguments)");
        let RedactedArgs(args) = with_args(&format!("get {}", "k".repeat(200)), |args| {
            RedactedArgs::of(args.from(0), None)
        });
        assert!(args[1].ends_with(b"k... (72 more bytes)"));
        let RedactedArgs(args) = with_args(&format!("get {}", "k".repeat(128)), |args| {
            RedactedArgs::of(args.from(0), None)
        });
        assert_eq!(args[1].len(), 128);
    }

    #[test]
    fn the_longest_latency_of_each_second_is_kept() {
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
