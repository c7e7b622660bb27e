//! Statistics of commands, for INFO, SLOWLOG and LATENCY.
//!
//! Reading the clock costs as much as a short command. So consecutive short commands in a pipeline
//! are timed together, and share the time equally.

mod histogram;
mod latency;
mod slow_log;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use tombolo_redis::CommandTable;
use tombolo_redis::spec::Spec;

use crate::lock::lock;

pub(crate) use histogram::Histogram;
pub(crate) use latency::LatencyMonitor;
pub(crate) use slow_log::{RedactedArgs, SlowLog, SlowLogEntry};

/// Maximum number of distinct error codes that are counted, as in Redis.
const ERROR_CODES: usize = 128;

/// Counters since the start of the server, or since CONFIG RESETSTAT.
pub(crate) struct Statistics {
    table: &'static CommandTable,
    /// The figures of each command, by its number.
    commands: Vec<CommandStats>,
    errors: Mutex<BTreeMap<String, u64>>,
    pub(crate) slow_log: SlowLog,
    pub(crate) monitor: LatencyMonitor,
}

/// Figures of one command.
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

    /// The figures of the command with this number.
    pub(crate) fn of(&self, number: u16) -> &CommandStats {
        &self.commands[usize::from(number)]
    }

    /// Adds calls of one command, which took `time` together.
    pub(crate) fn ran(&self, number: u16, calls: u64, time: Duration) {
        let stats = self.of(number);
        let nanos = time.as_nanos() as u64;
        stats.calls.fetch_add(calls, Relaxed);
        stats.nanos.fetch_add(nanos, Relaxed);
        stats.durations.get_or_init(Box::default).add(nanos / calls, calls);
    }

    /// Counts calls that a script has made. Their time is attributed to the script.
    pub(crate) fn ran_in_script(&self, number: u16, calls: u64) {
        self.of(number).calls.fetch_add(calls, Relaxed);
    }

    /// Counts an error reply by its code, the first word.
    pub(crate) fn replied(&self, error: &str) {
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

    /// The commands that were called, by their names, with their figures.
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
