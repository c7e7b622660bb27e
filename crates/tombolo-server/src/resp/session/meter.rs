//! Counts and times the commands of one connection.
//!
//! The measurements serve two purposes. They feed `INFO`, `SLOWLOG` and `LATENCY`. And they tell
//! when the connection has used up its *turn*, a millisecond of processor time, so that a client
//! with an endless pipeline cannot starve the other connections of its thread.
//!
//! Reading the clock costs as much as a short command. So in a pipeline of 100 `GET`s the clock is
//! read once, and the commands share the time equally. Until then, their part of the turn is
//! estimated from their number and their *units of work*, which each transaction counts as it runs.
//! A command that may be slow is timed alone.

use std::mem::take;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;
use tombolo_data::{Allowance, Transaction};
use tombolo_redis::SideEffects;
use tombolo_redis::spec::Spec;

use crate::resp::statistics::{ServerCounters, Statistics};

/// The length of a turn: how long a connection may run commands before it yields, in nanoseconds.
const TURN_NANOS: u64 = 1_000_000;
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
