//! The statistics of commands, for `INFO`, `SLOWLOG`, `LATENCY` and the metrics.
//!
//! All connections share these values. To keep atomic operations off the path of a command, each
//! connection collects its counts in its own [`CommandMeter`], and adds them to the [`Statistics`]
//! once per batch.
//!
//! # Measuring one connection
//!
//! The measurements of a `CommandMeter` serve two purposes. They feed `INFO`, `SLOWLOG` and
//! `LATENCY`. And they tell when the connection has used up its *turn*, a millisecond of processor
//! time, so that a client with an endless pipeline cannot starve the other connections of its
//! thread.
//!
//! Reading the clock costs as much as a short command. So in a pipeline of 100 `GET`s the clock is
//! read once, and the commands share the time equally: the durations of pipelined commands are
//! averages. Until the clock is read, their part of the turn is estimated from their number and
//! their *units of work*, which each transaction counts as it runs. A command that may be slow is
//! timed alone.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use tokio::time::Instant;
use tombolo_data::{Allowance, Transaction};
use tombolo_redis::spec::Spec;
use tombolo_redis::{CommandTable, SideEffects};

use crate::lock::lock;
use crate::time::unix_millis;
use crate::timeouts::TURN_NANOS;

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
    fn record_calls(&self, number: u16, calls: u64, time: Duration) {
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
    fn times_every_command(&self) -> bool {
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

// Measuring one connection.

/// Estimated nanoseconds for any command, besides its units of work.
const NANOS_PER_COMMAND: u64 = 500;
/// Estimated nanoseconds for one unit of work of a transaction.
const NANOS_PER_UNIT: u64 = 16;

/// The measurements of one connection, until they are added to the server's statistics.
pub(crate) struct CommandMeter {
    /// The time at which the clock was last read.
    since: Instant,
    /// Counts and limits the work of the running command. It is moved into the command's
    /// transaction and back, which avoids the atomic operations of cloning it.
    work: Option<tombolo_data::Meter>,
    /// The used part of the connection's turn, in nanoseconds.
    busy: u64,
    /// The commands that have run since the clock was last read, as pairs of command number and
    /// calls.
    runs: Vec<(u16, u64)>,
    /// True once the current command has passed all checks and runs.
    started: bool,
    /// True if the work of the current command was counted in units.
    is_metered: bool,
    commands: u64,
    /// Number of keys that reads have found. `misses` counts those not found.
    hits: u64,
    misses: u64,
}

impl Default for CommandMeter {
    fn default() -> CommandMeter {
        let since = Instant::now();
        CommandMeter {
            since,
            work: None,
            busy: 0,
            runs: Vec::new(),
            started: false,
            is_metered: false,
            commands: 0,
            hits: 0,
            misses: 0,
        }
    }
}

impl CommandMeter {
    /// Restarts the clock. The time until now, such as that of a wait, belongs to no command.
    pub(crate) fn restart(&mut self) {
        self.since = Instant::now();
    }

    /// True if the connection has used up its time slice of [`TURN_NANOS`], and should let others
    /// run.
    #[inline]
    pub(crate) fn is_turn_over(&self) -> bool {
        self.busy > TURN_NANOS
    }

    /// Counts the time for reading or writing `bytes` towards the connection's time slice, at about
    /// a nanosecond per byte.
    #[inline]
    pub(crate) fn record_transfer(&mut self, bytes: usize) {
        self.busy += bytes as u64;
    }

    pub(crate) fn begin_turn(&mut self) {
        self.busy = 0;
    }

    /// Limits `transaction` to `allowance` units of work. [`CommandMeter::count_work`] must follow.
    #[inline]
    pub(crate) fn allow(&mut self, transaction: &mut Transaction<'_>, allowance: Allowance) {
        let work = self.work.take().unwrap_or_else(|| tombolo_data::Meter::new(None));
        work.begin(allowance);
        transaction.set_meter(work);
    }

    /// Takes back the work counter that [`CommandMeter::allow`] gave to `transaction`, and counts
    /// that work towards the connection's time slice. Returns the units of work.
    #[inline]
    pub(crate) fn count_work(&mut self, transaction: &mut Transaction<'_>) -> u64 {
        self.work = transaction.take_meter();
        let spent = self.work.as_ref().map_or(0, |work| work.spent().min(TURN_NANOS));
        self.is_metered = true;
        self.busy += NANOS_PER_UNIT * spent;
        spent
    }

    /// Records that a command was received, but has not passed its checks yet.
    #[inline]
    pub(crate) fn record_received(&mut self) {
        self.started = false;
        self.is_metered = false;
        self.commands += 1;
        self.busy += NANOS_PER_COMMAND;
    }

    /// Records that the current command has passed its checks.
    #[inline]
    pub(crate) fn record_start(&mut self, statistics: &Statistics, spec: &Spec) {
        self.started = true;
        // Earlier short commands share one measurement. End it, so that it excludes this command's
        // time.
        if !self.runs.is_empty() && is_timed_alone(statistics, spec) {
            self.read_clock(statistics);
        }
    }

    /// Records the end of a command. `is_last` is true if no further command has arrived. Returns
    /// the command's run time if it is long enough for the slow log or the latency monitor.
    #[inline]
    pub(crate) fn record_end(
        &mut self,
        statistics: &Statistics,
        spec: &Spec,
        is_last: bool,
    ) -> Option<Duration> {
        // A command that was refused before it ran counts as rejected, not as a call.
        if !self.started {
            return None;
        }
        self.count(spec);
        if !is_last && !is_timed_alone(statistics, spec) {
            return None;
        }
        self.end_measurement(statistics, spec)
    }

    #[inline(never)]
    fn end_measurement(&mut self, statistics: &Statistics, spec: &Spec) -> Option<Duration> {
        // If several commands share the measurement, it is unknown which one was slow.
        let is_alone = self.runs == [(spec.number, 1)];
        let time = self.read_clock(statistics);
        // `count_work` has already added an estimate for this command to the time slice, and
        // `read_clock` has now added the measured time too. Take the latter back: any excess was
        // spent waiting for the table's lock or for the processor.
        if self.is_metered && spec.is_short() {
            self.busy -= time.as_nanos() as u64;
        }
        let is_slow = statistics.slow_log.wants(time) || statistics.monitor.wants(time);
        (is_alone && is_slow).then_some(time)
    }

    /// Counts a call whose time is not measured separately.
    #[inline]
    pub(crate) fn count(&mut self, spec: &Spec) {
        match self.runs.iter_mut().find(|(number, _)| *number == spec.number) {
            Some((_, calls)) => *calls += 1,
            None => self.runs.push((spec.number, 1)),
        }
    }

    /// Counts the keys that a command has looked up.
    #[inline]
    pub(crate) fn record_lookups(&mut self, side_effects: &SideEffects) {
        self.hits += side_effects.hits;
        self.misses += side_effects.misses;
    }

    /// Counts an error reply. `spec` is `None` for an unknown command.
    pub(crate) fn record_error(&self, statistics: &Statistics, spec: Option<&Spec>, error: &str) {
        statistics.record_error(error);
        if let Some(stats) = spec.map(|spec| statistics.of(spec.number)) {
            let counter = if self.started { &stats.failed } else { &stats.rejected };
            counter.fetch_add(1, Relaxed);
        }
    }

    /// Divides the time since the last reading among the commands that have run in it. Returns that
    /// time.
    pub(crate) fn read_clock(&mut self, statistics: &Statistics) -> Duration {
        let now = Instant::now();
        let time = now - self.since;
        self.since = now;
        self.busy += time.as_nanos() as u64;
        let all: u64 = self.runs.iter().map(|(_, calls)| calls).sum();
        for (number, calls) in self.runs.drain(..) {
            let share = (time.as_nanos() as u64).saturating_mul(calls) / all;
            statistics.record_calls(number, calls, Duration::from_nanos(share));
        }
        time
    }

    /// Adds the commands and lookups since the last call to the counters of the server.
    pub(crate) fn report(&mut self, counters: &ServerCounters) {
        counters.commands.fetch_add(take(&mut self.commands), Relaxed);
        // Most writes look up nothing, and this test is cheaper than updating the shared counters.
        if self.hits + self.misses > 0 {
            counters.hits.fetch_add(take(&mut self.hits), Relaxed);
            counters.misses.fetch_add(take(&mut self.misses), Relaxed);
        }
    }
}

#[inline]
fn is_timed_alone(statistics: &Statistics, spec: &Spec) -> bool {
    !spec.is_short() || statistics.slow_log.times_every_command()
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
