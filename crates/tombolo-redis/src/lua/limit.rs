//! The limits of scripts: time, memory, stack, and the size of the strings that Rust builds for
//! them.
//!
//! Lua calls a hook every few hundred instructions at most, and each Rust library function calls
//! [`spend`] in its loops. Both check the [`ScriptLimits`] of the thread's running script. Once a
//! limit is exceeded, every further check fails too, so `pcall` cannot keep a script alive.
//!
//! # Time
//!
//! A script first gets a *short run* of a few milliseconds, on the thread that serves its client.
//! The transaction's *meter* also counts the work of that run, and *halts* at a limit. If the time
//! or the work is not enough, the script is undone, and the server repeats it as a *long run* on a
//! thread that may block. A long run is limited by CPU time. Its limit grows with the number of
//! keys that it reads and of records that it writes. So a loop over 100,000 keys gets more time,
//! but an endless loop over one key does not.
//!
//! # Memory
//!
//! A node must reserve the memory that Lua may use, but most scripts need little. So a script
//! begins with a small memory limit, or *grant*: the first of the [`MEMORY_GRANTS`]. If Lua runs
//! out of memory, [`ScriptLimits::with_growing_memory`] runs the script again with the next grant.
//!
//! The scripts of one *call*, the commands that an executor runs in one transaction, share their
//! limits.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};
use std::time::{Duration, Instant};

use mlua::Error;
use rustix::time::{ClockId, clock_gettime};
use scoped_tls_hkt::scoped_thread_local;
use tombolo_data::Meter;

use crate::timeouts::{LONG_SCRIPT_CHECK_INTERVAL, SHORT_SCRIPT_COMPILE_TIME, SHORT_SCRIPT_TIME};

/// Maximum size of a string or command that the server builds for a script, in bytes. Lua's memory
/// limit does not cover these, and they can repeat one small value many times.
const MAX_OUTPUT_BYTES: usize = 64 << 20;

/// Maximum stack that a script may use, in bytes: half of a thread's default. Nested tables and
/// calls that recurse through the server consume it.
const MAX_STACK_BYTES: usize = 1 << 20;

/// The memory that Lua gets in the first, second and third attempt of a script, in bytes. Memory
/// for the script's largest input is added.
const MEMORY_GRANTS: [usize; 3] = [2 << 20, 32 << 20, 256 << 20];

/// For each so many *items* that a script works on, its time limit grows by the configured limit.
/// An item is a distinct key that the script has found, or a record that it has written.
const ITEMS_PER_TIME_LIMIT: usize = 40_000;

/// Number of items beyond which a script gains no more time. The limit is then 7.5 times its base
/// value.
const MAX_COUNTED_ITEMS: usize = ITEMS_PER_TIME_LIMIT * 13 / 2;

/// The keys that a script finds raise its time limit only after the script has run this many
/// commands. Most scripts end sooner, and so avoid the cost of counting distinct keys.
const UNCOUNTED_COMMANDS: usize = 1_000;

/// Units of work, as a [`Meter`] counts them, after which the limits are checked.
pub(super) const WORK_PER_CHECK: u64 = 64;

pub(super) const TIME_IS_OVER: &str = "the script took too long and was ended";
pub(super) const NO_MEMORY: &str = "the script needs too much memory and was ended";

scoped_thread_local!(static RUNNING: for<'a> &'a ScriptLimits<'a>);

/// Reason why a script must end. No script can catch it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StopReason {
    /// The transaction's meter has stopped the work, or a command has failed in a way that must
    /// undo the entire script, such as `NeedsLongRun`.
    Halted,
    TimeOver,
    Killed,
    Stack,
    /// A conflict function has used up its budget of work.
    WorkExhausted,
    /// A conflict function has used up its CPU time before its budget of work.
    CpuTimeExhausted,
    /// Lua has run out of memory, and the script can be run again with a higher memory limit.
    NeedsMoreMemory,
}

impl StopReason {
    fn text(self) -> &'static str {
        match self {
            StopReason::Halted => "the script was ended",
            StopReason::TimeOver => TIME_IS_OVER,
            StopReason::Killed => "Script killed by user with SCRIPT KILL.",
            StopReason::Stack => "stack overflow",
            StopReason::WorkExhausted => "it has used up its budget of instructions",
            StopReason::CpuTimeExhausted => "it has used up its budget of CPU time",
            StopReason::NeedsMoreMemory => NO_MEMORY,
        }
    }
}

/// The limits of time, memory and stack for scripts. If one transaction runs several scripts, for
/// example in an `EXEC`, they share these limits.
pub struct ScriptLimits<'a> {
    meter: Option<Meter>,
    time: Option<Duration>,
    is_killed: &'a dyn Fn() -> bool,
    /// The earliest time at which the time limit is checked next. In a short run (the first
    /// attempt, on a thread that serves other clients too), this is the deadline itself.
    next_clock_check: Cell<Option<Instant>>,
    /// The thread's CPU clock when it was first read for these scripts. The used time is measured
    /// from this reading.
    first_reading: Cell<Option<Duration>>,
    /// True once the used time has been reset to zero, because a script had to start again with
    /// more memory. This happens at most once; see [`ScriptLimits::with_growing_memory`].
    has_refunded: Cell<bool>,
    /// True once the deadline has been extended to [`SHORT_SCRIPT_COMPILE_TIME`], so that a stored
    /// text could be compiled. This happens at most once for these limits.
    has_compiled: Cell<bool>,
    progress: RefCell<Progress>,
    /// The index in [`MEMORY_GRANTS`] for the current attempt.
    run: Cell<usize>,
    /// Units of work since the last check.
    unchecked: Cell<u64>,
    /// Address of the top of the stack at the start of the run.
    stack_base: Cell<usize>,
    stop: Cell<Option<StopReason>>,
    /// For a conflict function, the units of work that are left. `None` for other scripts.
    work: Cell<Option<u64>>,
}

/// The keys and records that the scripts have worked on. Their number raises the time limit. A loop
/// that is endless by mistake usually repeats a few keys, and so gains no time by reading them.
#[derive(Default)]
struct Progress {
    commands: usize,
    /// Hashes of the keys that the scripts have found.
    keys: BTreeSet<u64>,
    written: usize,
}

impl<'a> ScriptLimits<'a> {
    /// Creates the limits that the scripts of one transaction share.
    ///
    /// `time` is CPU time, so a busy machine does not make a script time out. With `None`, there is
    /// no time limit, and no clock is read. If there is a time limit, a script that runs on a
    /// thread of its own calls `is_killed` every few milliseconds, and ends when it returns true.
    pub fn new(
        meter: Option<Meter>,
        time: Option<Duration>,
        is_killed: &'a dyn Fn() -> bool,
    ) -> ScriptLimits<'a> {
        ScriptLimits {
            meter,
            time,
            is_killed,
            next_clock_check: Cell::new(None),
            first_reading: Cell::new(None),
            has_refunded: Cell::new(false),
            has_compiled: Cell::new(false),
            progress: RefCell::default(),
            run: Cell::new(0),
            unchecked: Cell::new(0),
            stack_base: Cell::new(0),
            stop: Cell::new(None),
            work: Cell::new(None),
        }
    }

    /// Creates the limits of a conflict function. Unlike a script, such a function is not run again
    /// with more memory.
    pub(super) fn for_conflict(time: Duration) -> ScriptLimits<'static> {
        ScriptLimits {
            run: Cell::new(MEMORY_GRANTS.len() - 1),
            ..ScriptLimits::new(None, Some(time), &|| false)
        }
    }

    /// Returns the meter if this is a *short run*: the first attempt, with a small fixed limit of
    /// work, on a thread that serves other clients too.
    fn short(&self) -> Option<&Meter> {
        self.meter.as_ref().filter(|meter| !meter.is_proportional())
    }

    /// Records a command's progress: the `key` that it has found, if any, and the number of records
    /// that it has `written`.
    pub(crate) fn record_command(&self, key: Option<&[u8]>, written: usize) {
        let progress = &mut *self.progress.borrow_mut();
        progress.commands += 1;
        progress.written += written;
        if let Some(key) = key
            && progress.commands > UNCOUNTED_COMMANDS
            && progress.keys.len() < MAX_COUNTED_ITEMS
        {
            let mut hasher = DefaultHasher::new();
            hasher.write(key);
            progress.keys.insert(hasher.finish());
        }
    }

    /// Ends the running script, because its command has failed in a way that it must not catch.
    pub(crate) fn halt(&self) {
        self.stop.set(Some(StopReason::Halted));
    }

    /// Returns the reason if the script was killed or has timed out. The script itself may have
    /// raised another error since.
    pub(super) fn ended_for(&self) -> Option<&'static str> {
        self.stop
            .get()
            .filter(|stop| matches!(stop, StopReason::TimeOver | StopReason::Killed))
            .map(StopReason::text)
    }

    /// Calls `run` again with more memory for as long as Lua runs out of it and a larger grant
    /// exists. `run` must undo the effects of its previous attempt.
    pub(crate) fn with_growing_memory<R>(&self, mut run: impl FnMut() -> R) -> R {
        self.run.set(0);
        loop {
            self.stop.set(None);
            let result = run();
            if self.stop.get() != Some(StopReason::NeedsMoreMemory) {
                return result;
            }
            // If the script has already used over an eighth of its time, repeating it twice could
            // make it time out. So go straight to the largest memory limit. The first time that
            // this happens, also reset the used time to zero.
            let is_late = self.first_reading.get().is_some()
                && self.time.is_some_and(|limit| self.used_time() > limit / 8);
            if is_late && !self.has_refunded.replace(true) {
                self.first_reading.set(None);
            }
            self.run.set(if is_late { MEMORY_GRANTS.len() - 1 } else { self.run.get() + 1 });
        }
    }

    /// Calls `run` with `self` as the limits of this thread's script. The free functions of this
    /// module work only inside such a call.
    pub(super) fn apply<R>(&self, run: impl FnOnce() -> R) -> R {
        self.stack_base.set(stack_top());
        RUNNING.set(self, run)
    }

    /// Returns the bytes that Lua may allocate in this attempt, including memory for an input of
    /// `input` bytes.
    fn grant(&self, input: usize) -> mlua::Result<usize> {
        let free_memory =
            self.meter.as_ref().filter(|_| self.run.get() > 0).map(Meter::free_memory);
        // Take at most half of the free memory. A script that took all of it would be the first to
        // be ended when another client needs memory.
        let own = MEMORY_GRANTS[self.run.get()]
            .min(free_memory.map_or(usize::MAX, |free_memory| free_memory / 2));
        // Allow twice the input, because Lua collects garbage only when its memory has doubled.
        let grant = own.max(MEMORY_GRANTS[0]) + 2 * input;
        if self.short().is_some() { self.check(0, input) } else { self.check(0, grant) }?;
        Ok(grant)
    }

    /// Checks all limits, after `units` of work and before `bytes` bytes are allocated.
    fn check(&self, units: u64, bytes: usize) -> mlua::Result<()> {
        self.stop.set(self.stop.get().or_else(|| self.exceeded_limit(units, bytes)));
        self.stop.get().map_or(Ok(()), |stop| Err(Error::runtime(stop.text())))
    }

    /// Charges `units` of work and `bytes` of memory, and returns the first limit that is exceeded.
    fn exceeded_limit(&self, units: u64, bytes: usize) -> Option<StopReason> {
        if self.stack_base.get().abs_diff(stack_top()) > MAX_STACK_BYTES {
            return Some(StopReason::Stack);
        }
        if let Some(left) = self.work.get() {
            self.work.set(Some(left.saturating_sub(units)));
            let is_overdue = self.is_clock_check_due() && self.time < Some(self.used_time());
            return (units > left)
                .then_some(StopReason::WorkExhausted)
                .or(is_overdue.then_some(StopReason::CpuTimeExhausted));
        }
        let is_due = self.time.is_some() && self.is_clock_check_due();
        if let Some(meter) = self.short() {
            if is_due {
                meter.exhaust();
            }
            return (!meter.take(units, bytes)).then_some(StopReason::Halted);
        }
        // A script that is being repeated as a long run is limited by its time, not by its work. So
        // ask the meter only for the memory.
        if self.meter.as_ref().is_some_and(|meter| !meter.check(bytes)) {
            return Some(StopReason::Halted);
        }
        let stop = match is_due {
            true if (self.is_killed)() => StopReason::Killed,
            true if self.allowed_time().is_some_and(|limit| self.used_time() >= limit) => {
                StopReason::TimeOver
            }
            _ => return None,
        };
        // Make the next check due at once, so that later scripts of the same call end at their
        // first check.
        self.next_clock_check.set(Some(Instant::now()));
        Some(stop)
    }

    /// Returns true if `next_clock_check` has passed, and then schedules the next check. The first
    /// call only starts the timer.
    fn is_clock_check_due(&self) -> bool {
        let now = Instant::now();
        let is_due = self.next_clock_check.get().is_some_and(|at| at <= now);
        if is_due || self.next_clock_check.get().is_none() {
            self.next_clock_check.set(Some(
                now + if self.short().is_some() {
                    SHORT_SCRIPT_TIME
                } else {
                    LONG_SCRIPT_CHECK_INTERVAL
                },
            ));
        }
        is_due
    }

    /// Returns the CPU time since the first call of this function.
    fn used_time(&self) -> Duration {
        let clock = processor_time();
        let first = self.first_reading.get().unwrap_or(clock);
        self.first_reading.set(Some(first));
        clock - first
    }

    /// Returns the time limit of a script that runs on a thread of its own. The limit grows with
    /// the keys and records in [`Progress`].
    fn allowed_time(&self) -> Option<Duration> {
        let progress = self.progress.borrow();
        let items = MAX_COUNTED_ITEMS.min(progress.keys.len() + progress.written);
        let factor = 1.0 + items as f64 / ITEMS_PER_TIME_LIMIT as f64;
        self.time.map(|limit| limit.mul_f64(factor))
    }
}

fn stack_top() -> usize {
    let local = 0u8;
    std::ptr::from_ref(std::hint::black_box(&local)).addr()
}

/// Returns the bytes that Lua may allocate for the running script, whose largest input has `input`
/// bytes.
pub(super) fn grant(input: usize) -> mlua::Result<usize> {
    RUNNING.with(|limits| limits.grant(input))
}

/// Limits the running conflict function to `units` of further work.
pub(super) fn allow_work(units: u64) {
    RUNNING.with(|limits| {
        limits.unchecked.set(0);
        limits.work.set(Some(units));
    });
}

/// Moves the deadline of a short run (the first attempt, on a thread that serves other clients too)
/// to [`SHORT_SCRIPT_COMPILE_TIME`] from now, so that a stored text can be compiled. Only the first
/// call for the running limits has an effect.
pub(super) fn allow_for_compiling() {
    RUNNING.with(|limits| {
        if limits.time.is_some() && limits.short().is_some() && !limits.has_compiled.replace(true) {
            limits.next_clock_check.set(Some(Instant::now() + SHORT_SCRIPT_COMPILE_TIME));
        }
    });
}

/// Charges `units` of work that is about to be done. Returns the error that ends the script if it
/// has exceeded a limit.
#[inline]
pub(super) fn spend(units: u64) -> mlua::Result<()> {
    RUNNING.with(|limits| {
        let unchecked = limits.unchecked.get().saturating_add(units);
        let is_due = unchecked >= WORK_PER_CHECK || limits.stop.get().is_some();
        limits.unchecked.set(if is_due { 0 } else { unchecked });
        if is_due { limits.check(unchecked, 0) } else { Ok(()) }
    })
}

/// Counts a small step of a Rust library function, such as the conversion of one value, against the
/// script's limits. Returns the error that ends the script if it has exceeded a limit.
#[inline]
pub(super) fn check() -> mlua::Result<()> {
    spend(4)
}

/// Does the same as [`check`] for a step that copies `bytes` bytes out of Lua.
#[inline]
pub(super) fn take(bytes: usize) -> mlua::Result<()> {
    if bytes > 1_024 {
        RUNNING.with(|limits| limits.check(0, bytes))
    } else {
        spend(4 + bytes as u64 / 32)
    }
}

/// Does the same as [`check`] for a step that makes an output grow to `length` bytes.
pub(super) fn check_output(length: usize) -> mlua::Result<()> {
    if length > MAX_OUTPUT_BYTES {
        return Err(Error::runtime(format!(
            "a string is over the limit of {MAX_OUTPUT_BYTES} bytes"
        )));
    }
    if length > MEMORY_GRANTS[0] { RUNNING.with(|limits| limits.check(0, length)) } else { check() }
}

/// Checks whether an error in the running script says that Lua is out of memory. If so, and if the
/// script can be run again with a higher memory limit, this stops the script, so that `pcall`
/// cannot catch the error.
pub(super) fn inspect_failure(text: &str) {
    if !text.contains("not enough memory") && !text.contains(NO_MEMORY) {
        return;
    }
    RUNNING.with(|limits| match limits.short() {
        Some(meter) => {
            meter.exhaust();
            limits.halt();
        }
        None if limits.run.get() + 1 < MEMORY_GRANTS.len() => {
            limits.stop.set(limits.stop.get().or(Some(StopReason::NeedsMoreMemory)));
        }
        None => {}
    });
}

/// Returns true if the running script must end.
pub(super) fn is_stopped() -> bool {
    RUNNING.with(|limits| limits.stop.get().is_some())
}

/// Returns the processor time that this thread has used.
pub(super) fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_gains_time_for_new_keys_and_records_only() {
        let seconds = |key: fn(usize) -> usize, written: usize| {
            let limits = ScriptLimits::new(None, Some(Duration::from_secs(4)), &|| false);
            (0..41_000).for_each(|at| limits.record_command(Some(&key(at).to_le_bytes()), written));
            limits.allowed_time().unwrap().as_secs()
        };
        assert_eq!(
            [seconds(|_| 7, 0), seconds(|at| at, 0), seconds(|_| 7, 1), seconds(|_| 7, 99)],
            [4, 8, 8, 30]
        );
    }
}
