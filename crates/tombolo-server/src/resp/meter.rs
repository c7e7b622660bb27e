//! Times the commands of a connection, for the statistics.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use super::{command::Spec, failure::Failure, parser::Args, session::Session, statistics::Words};

/// Commands that have run since the clock was read last.
pub(crate) struct Meter {
    since: Instant,
    /// Numbers of the commands, with the calls of each.
    runs: Vec<(u16, u64)>,
    /// True once the current command has passed all checks and runs.
    started: bool,
    /// Words of a slow command that is still running, kept for the slow log.
    words: Option<Words>,
}

impl Default for Meter {
    fn default() -> Meter {
        Meter { since: Instant::now(), runs: Vec::new(), started: false, words: None }
    }
}

impl Session {
    /// Begins a batch of commands.
    pub(crate) fn begin_batch(&mut self) {
        self.meter.since = Instant::now();
    }

    /// Records that a command was received but has not passed its checks yet.
    pub(crate) fn received(&mut self, number: u16) {
        self.command = number;
        self.meter.started = false;
    }

    /// Notes that a command starts.
    pub(crate) fn starts(&mut self, spec: &Spec) {
        self.meter.started = true;
        // Earlier short commands share one measurement. End it, so that it excludes this command's
        // time.
        if !self.meter.runs.is_empty() && self.is_timed_alone(spec) {
            self.read_clock();
        }
    }

    fn is_timed_alone(&self, spec: &Spec) -> bool {
        !spec.is_short() || self.shared.statistics.slow_log.looks_closely()
    }

    /// Records the end of a command. `is_last` is true if no further command has arrived.
    pub(crate) fn ended(&mut self, args: Args<'_>, is_last: bool) {
        // A command that was refused before it ran counts as rejected, not as a call.
        if !self.meter.started {
            return;
        }
        self.count(self.command);
        let spec = super::command::by_number(self.command);
        if is_last || spec.is_some_and(|spec| self.is_timed_alone(spec)) {
            // Log only a command that was timed alone: in a shared measurement, the slow one is
            // unknown.
            let is_alone = self.meter.runs == [(self.command, 1)];
            let time = self.read_clock();
            if is_alone && self.is_slow(time) {
                self.log(time, Words::of(args));
            }
        }
    }

    /// Records that a command continues asynchronously. `is_logged` is false if it waits for other
    /// nodes or clients.
    pub(crate) fn goes_on(&mut self, args: Args<'_>, is_logged: bool) {
        self.read_clock();
        self.meter.words = is_logged.then(|| Words::of(args));
    }

    /// Records the end of commands that continued asynchronously.
    pub(crate) fn ended_late(&mut self, numbers: impl IntoIterator<Item = u16>) {
        numbers.into_iter().for_each(|number| self.count(number));
        let time = self.read_clock();
        if let Some(words) = self.meter.words.take().filter(|_| self.is_slow(time)) {
            self.log(time, words);
        }
    }

    /// Records the end of a command that EXEC executed on this node.
    pub(crate) fn ended_inside(&mut self) {
        if self.meter.started {
            self.count(self.command);
        }
    }

    /// Notes a command that the leader has executed in a transaction, with its reply.
    pub(crate) fn ended_on_leader(&mut self, number: u16, reply: &[u8]) {
        self.counts_for(number);
        self.count(number);
        self.count_error_in(reply);
    }

    /// Makes a command that the leader has executed the current one, so that errors count for it.
    pub(crate) fn counts_for(&mut self, number: u16) {
        self.command = number;
        self.meter.started = true;
    }

    /// Counts a reply of the leader as a failure of the current command, if it is an error.
    pub(crate) fn count_error_in(&self, reply: &[u8]) {
        if let Some(text) = reply.strip_prefix(b"-") {
            let text = String::from_utf8_lossy(text).trim_end().to_owned();
            self.failed(&Failure::Other(text));
        }
    }

    fn count(&mut self, number: u16) {
        match self.meter.runs.last_mut() {
            Some((latest, calls)) if *latest == number => *calls += 1,
            _ => self.meter.runs.push((number, 1)),
        }
    }

    /// Shares the time since the last call among the commands that have run. Returns that time.
    fn read_clock(&mut self) -> Duration {
        let now = Instant::now();
        let time = now - self.meter.since;
        self.meter.since = now;
        let all: u64 = self.meter.runs.iter().map(|(_, calls)| calls).sum();
        for (number, calls) in self.meter.runs.drain(..) {
            let share = time.mul_f64(calls as f64 / all as f64);
            self.shared.statistics.ran(number, calls, share);
        }
        time
    }

    fn is_slow(&self, time: Duration) -> bool {
        let statistics = &self.shared.statistics;
        statistics.slow_log.wants(time) || statistics.monitor.wants(time)
    }

    fn log(&self, time: Duration, words: Words) {
        let statistics = &self.shared.statistics;
        if statistics.monitor.wants(time) {
            let spec = super::command::by_number(self.command);
            statistics.monitor.add(spec.is_some_and(Spec::is_fast), time);
        }
        if statistics.slow_log.wants(time) {
            // Format the address only here, because slow commands are rare.
            let address = self.client.address.to_string();
            let name = self.client.details().name.clone();
            statistics.slow_log.add(time, words, address, name);
        }
    }

    /// Counts an error reply.
    pub(crate) fn failed(&self, failure: &Failure) {
        let statistics = &self.shared.statistics;
        statistics.replied(&failure.to_string());
        if let Some(figures) = statistics.of(self.command) {
            let counter = if self.meter.started { &figures.failed } else { &figures.rejected };
            counter.fetch_add(1, Relaxed);
        }
    }
}
