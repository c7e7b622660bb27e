//! Limits of scripts: their time, their memory, their stack, and the size of texts.
//!
//! A script first runs *short*: within milliseconds and a little memory, on the thread that has its
//! request. If that is not enough, it is undone and runs again, long.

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

/// The memory of Lua for the successive runs of a script, in bytes, beside its largest input.
const MEMORY_GRANTS: [usize; 3] = [2 << 20, 32 << 20, 256 << 20];

/// Number of items, which are the keys that a script finds and the records that it writes, for
/// which its time limit doubles.
const ITEMS_PER_TIME_LIMIT: usize = 40_000;

/// Number of items beyond which a script gains no more time.
const MAX_COUNTED_ITEMS: usize = ITEMS_PER_TIME_LIMIT * 13 / 2;

/// Number of commands before a script's keys are counted. Most scripts end sooner.
const UNCOUNTED_COMMANDS: usize = 1_000;

/// Units of work, as a [`Meter`] counts them, after which the limits are checked.
pub(super) const WORK_PER_CHECK: u64 = 64;

pub(super) const TIME_IS_OVER: &str = "the script took too long and was ended";
pub(super) const NO_MEMORY: &str = "the script needs too much memory and was ended";

scoped_thread_local!(static RUNNING: for<'a> &'a Limits<'a>);

/// Reason why a script must end. No script can catch it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StopReason {
    /// The meter has halted, or a command has ended the script.
    Halted,
    TimeOver,
    Killed,
    Stack,
    /// A conflict function has done all the work that it may.
    Spent,
    /// A conflict function has taken far more time than its work explains.
    Overdue,
    /// Lua has used up its memory, and another run gets more.
    Outgrown,
}

impl StopReason {
    fn text(self) -> &'static str {
        match self {
            StopReason::Halted => "the script was ended",
            StopReason::TimeOver => TIME_IS_OVER,
            StopReason::Killed => "Script killed by user with SCRIPT KILL.",
            StopReason::Stack => "stack overflow",
            StopReason::Spent => "it has used up its budget of instructions",
            StopReason::Overdue => "it has used up its budget of CPU time",
            StopReason::Outgrown => NO_MEMORY,
        }
    }
}

/// The limits that all scripts of one call share.
pub struct Limits<'a> {
    meter: Option<Meter>,
    time: Option<Duration>,
    is_killed: &'a dyn Fn() -> bool,
    /// The next reading of the clocks.
    next_clock_check: Cell<Option<Instant>>,
    /// Processor time of the thread at the first reading.
    first_reading: Cell<Option<Duration>>,
    /// True once the time of a run that was undone has been given back.
    has_refunded: Cell<bool>,
    /// True once the call has got the time for compiling.
    has_compiled: Cell<bool>,
    progress: RefCell<Progress>,
    /// Index in [`MEMORY_GRANTS`] for the present run.
    run: Cell<usize>,
    /// Units of work since the last check.
    unchecked: Cell<u64>,
    /// Address of the top of the stack at the start of the run.
    stack_base: Cell<usize>,
    stop: Cell<Option<StopReason>>,
    /// Units of work that are left, for a conflict function.
    work: Cell<Option<u64>>,
}

/// The items that scripts have worked on. A loop that is endless by mistake mostly repeats a few
/// keys, and so gains no time.
#[derive(Default)]
struct Progress {
    commands: usize,
    /// Hashes of the keys that the scripts have found.
    keys: BTreeSet<u64>,
    written: usize,
}

impl<'a> Limits<'a> {
    /// `time` is processor time, so that a busy machine ends no script. `None` reads no clock.
    /// `is_killed` is asked every few milliseconds, from the first ones of a long script on.
    pub fn new(
        meter: Option<Meter>,
        time: Option<Duration>,
        is_killed: &'a dyn Fn() -> bool,
    ) -> Limits<'a> {
        Limits {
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

    /// The limits of a conflict function, which has one run.
    pub(super) fn for_conflict(time: Duration) -> Limits<'static> {
        Limits {
            run: Cell::new(MEMORY_GRANTS.len() - 1),
            ..Limits::new(None, Some(time), &|| false)
        }
    }

    /// The meter, if it allows only short work.
    fn short(&self) -> Option<&Meter> {
        self.meter.as_ref().filter(|meter| !meter.is_proportional())
    }

    /// Notes a command that has found `key`, or none, and has written `written` further records.
    pub(crate) fn note_command(&self, key: Option<&[u8]>, written: usize) {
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

    /// The reason why the script was ended from outside. The error that it raises may be another.
    pub(super) fn ended_for(&self) -> Option<&'static str> {
        self.stop
            .get()
            .filter(|stop| matches!(stop, StopReason::TimeOver | StopReason::Killed))
            .map(StopReason::text)
    }

    /// Calls `run` until a run has had enough memory, or there is no more.
    pub(crate) fn with_growing_memory<R>(&self, mut run: impl FnMut() -> R) -> R {
        self.run.set(0);
        loop {
            self.stop.set(None);
            let result = run();
            if self.stop.get() != Some(StopReason::Outgrown) {
                return result;
            }
            // A script that outgrows its memory late gets all of it, and its time back, once.
            let is_late = self.first_reading.get().is_some()
                && self.time.is_some_and(|limit| self.used_time() > limit / 8);
            if is_late && !self.has_refunded.replace(true) {
                self.first_reading.set(None);
            }
            self.run.set(if is_late { MEMORY_GRANTS.len() - 1 } else { self.run.get() + 1 });
        }
    }

    /// Calls `run` while these are the limits of this thread's script.
    pub(super) fn apply<R>(&self, run: impl FnOnce() -> R) -> R {
        self.stack_base.set(stack_top());
        RUNNING.set(self, run)
    }

    /// Returns the bytes that Lua may take in this run, beside the room for an input of `input`.
    fn grant(&self, input: usize) -> mlua::Result<usize> {
        let free_memory = self.meter.as_ref().filter(|_| self.run.get() > 0).map(Meter::free_memory);
        // A script that took all the room would be the first to be ended for another client.
        let own = MEMORY_GRANTS[self.run.get()]
            .min(free_memory.map_or(usize::MAX, |free_memory| free_memory / 2));
        // Lua collects garbage only when its memory has doubled.
        let grant = own.max(MEMORY_GRANTS[0]) + 2 * input;
        if self.short().is_some() { self.check(0, input) } else { self.check(0, grant) }?;
        Ok(grant)
    }

    /// Checks all limits, after `units` of work and before `bytes` bytes are allocated.
    fn check(&self, units: u64, bytes: usize) -> mlua::Result<()> {
        self.stop.set(self.stop.get().or_else(|| self.exceeded_limit(units, bytes)));
        self.stop.get().map_or(Ok(()), |stop| Err(Error::runtime(stop.text())))
    }

    fn exceeded_limit(&self, units: u64, bytes: usize) -> Option<StopReason> {
        if self.stack_base.get().abs_diff(stack_top()) > MAX_STACK_BYTES {
            return Some(StopReason::Stack);
        }
        if let Some(left) = self.work.get() {
            self.work.set(Some(left.saturating_sub(units)));
            let is_overdue = self.is_clock_check_due() && self.time < Some(self.used_time());
            return (units > left)
                .then_some(StopReason::Spent)
                .or(is_overdue.then_some(StopReason::Overdue));
        }
        let is_due = self.time.is_some() && self.is_clock_check_due();
        if let Some(meter) = self.short() {
            if is_due {
                meter.exhaust();
            }
            return (!meter.take(units, bytes)).then_some(StopReason::Halted);
        }
        // A long script is limited by its time, not by its work.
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
        // Later scripts of the same call end at their first check.
        self.next_clock_check.set(Some(Instant::now()));
        Some(stop)
    }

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

    /// Returns the processor time since the first call.
    fn used_time(&self) -> Duration {
        let clock = processor_time();
        let first = self.first_reading.get().unwrap_or(clock);
        self.first_reading.set(Some(first));
        clock - first
    }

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

/// Returns the bytes that Lua may take for the running script, whose largest input has `input`.
pub(super) fn grant(input: usize) -> mlua::Result<usize> {
    RUNNING.with(|limits| limits.grant(input))
}

/// Ends the running function after `units` of further work.
pub(super) fn allow_work(units: u64) {
    RUNNING.with(|limits| {
        limits.unchecked.set(0);
        limits.work.set(Some(units));
    });
}

/// Gives the short scripts of a call the time [`SHORT_SCRIPT_COMPILE_TIME`], once.
pub(super) fn allow_for_compiling() {
    RUNNING.with(|limits| {
        if limits.time.is_some() && limits.short().is_some() && !limits.has_compiled.replace(true) {
            limits.next_clock_check.set(Some(Instant::now() + SHORT_SCRIPT_COMPILE_TIME));
        }
    });
}

/// Notes `units` of work that is about to be done. Returns the error that ends the script, if it
/// must end.
#[inline]
pub(super) fn spend(units: u64) -> mlua::Result<()> {
    RUNNING.with(|limits| {
        let unchecked = limits.unchecked.get().saturating_add(units);
        let is_due = unchecked >= WORK_PER_CHECK || limits.stop.get().is_some();
        limits.unchecked.set(if is_due { 0 } else { unchecked });
        if is_due { limits.check(unchecked, 0) } else { Ok(()) }
    })
}

/// Notes a small step of a function of the server, such as the conversion of one value.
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

/// Notes an error of the running script. If it says that Lua has no memory left, and another run
/// can have more, it ends the script.
pub(super) fn note_failure(text: &str) {
    if !text.contains("not enough memory") && !text.contains(NO_MEMORY) {
        return;
    }
    RUNNING.with(|limits| match limits.short() {
        Some(meter) => {
            meter.exhaust();
            limits.halt();
        }
        None if limits.run.get() + 1 < MEMORY_GRANTS.len() => {
            limits.stop.set(limits.stop.get().or(Some(StopReason::Outgrown)));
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
            let limits = Limits::new(None, Some(Duration::from_secs(4)), &|| false);
            (0..41_000).for_each(|at| limits.note_command(Some(&key(at).to_le_bytes()), written));
            limits.allowed_time().unwrap().as_secs()
        };
        assert_eq!(
            [seconds(|_| 7, 0), seconds(|at| at, 0), seconds(|_| 7, 1), seconds(|_| 7, 99)],
            [4, 8, 8, 30]
        );
    }
}
