//! Limits of the script that runs on this thread: its time, its stack, and the size of texts.

use std::{
    cell::Cell,
    collections::BTreeSet,
    hash::{DefaultHasher, Hasher},
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use mlua::Error;
use rustix::time::{ClockId, clock_gettime};

/// Maximum size of a string or command that the server builds for a script, in bytes. Lua's memory
/// limit does not cover these, and they can repeat one small value many times.
const LONGEST: usize = 64 << 20;

/// Maximum stack that a script may use, in bytes: half of a thread's default. Nested tables and
/// calls that recurse through the server consume it.
const STACK: usize = 1 << 20;

/// Processor time that a script gains for each key that it names and each record that it writes.
const PER_ITEM: Duration = Duration::from_micros(200);

/// Number of items for which a script gains time: one minute in all.
const ITEMS: usize = 300_000;

/// Number of commands before a script's keys are counted. Most scripts end sooner.
const FEW_COMMANDS: usize = 1_000;

/// Time before the processor time of a script is first read, which takes a system call.
const UNMEASURED: Duration = Duration::from_millis(10);

pub(super) const TIME_IS_OVER: &str = "the script took too long and was ended";
const KILLED: &str = "Script killed by user with SCRIPT KILL.";

/// Number of scripts that run in this process.
static RUNNING: AtomicUsize = AtomicUsize::new(0);
/// Number of calls of [`kill`] that found a running script. When it changes, all scripts end.
static KILLS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Number of kills before the start of the running script.
    static KILLS_BEFORE: Cell<Option<usize>> = const { Cell::new(None) };
    /// The time limit of that script, if it has one.
    static BUDGET: Cell<Option<Budget>> = const { Cell::new(None) };
    /// Address of the top of the stack at the start of that script.
    static STACK_BASE: Cell<usize> = const { Cell::new(0) };
}

/// A limit of processor time, so that a busy machine ends no script.
#[derive(Clone, Copy)]
struct Budget {
    limit: Duration,
    /// Number of items that the script has worked on.
    items: usize,
    /// Processor time of the thread at the first reading.
    first: Option<Duration>,
    /// The time cannot be over before this moment.
    safe_until: Instant,
}

/// Counts the items that a script works on, and gives it time for them. A loop that is endless by
/// mistake mostly repeats a few keys, and so gains nothing.
pub(crate) struct Progress {
    commands: usize,
    /// Hashes of the keys that the script has named.
    keys: BTreeSet<u64>,
    written_before: usize,
}

impl Progress {
    /// Begins to count for a script whose transaction has `written` records already.
    pub(crate) fn new(written: usize) -> Progress {
        Progress { commands: 0, keys: BTreeSet::new(), written_before: written }
    }

    /// Notes a command on `key`, after which the transaction has `written` records.
    pub(crate) fn note(&mut self, key: &[u8], written: usize) {
        self.commands += 1;
        if self.commands > FEW_COMMANDS && self.keys.len() < ITEMS {
            let mut hasher = DefaultHasher::new();
            hasher.write(key);
            self.keys.insert(hasher.finish());
        }
        let items = ITEMS.min(self.keys.len() + written.saturating_sub(self.written_before));
        BUDGET.set(BUDGET.get().map(|budget| Budget { items, ..budget }));
    }
}

/// Returns true if the running script has used up its processor time.
fn is_time_over() -> bool {
    let Some(mut budget) = BUDGET.get().filter(|it| Instant::now() >= it.safe_until) else {
        return false;
    };
    let clock = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let used = clock - *budget.first.get_or_insert(clock);
    let left = (budget.limit + PER_ITEM * budget.items as u32).saturating_sub(used);
    budget.safe_until = Instant::now() + left;
    BUDGET.set(Some(budget));
    left.is_zero()
}

fn stack_top() -> usize {
    let local = 0u8;
    std::ptr::from_ref(std::hint::black_box(&local)).addr()
}

/// Ends the scripts that run in this process. Returns false if there are none.
pub fn kill() -> bool {
    let is_busy = RUNNING.load(Ordering::SeqCst) > 0;
    if is_busy {
        KILLS.fetch_add(1, Ordering::SeqCst);
    }
    is_busy
}

/// Guard that marks a script as running on this thread until it is dropped.
pub(super) struct Running(());

impl Running {
    /// `limit` is the processor time of a script that makes no [`Progress`].
    pub(super) fn within(limit: Option<Duration>) -> Running {
        KILLS_BEFORE.set(Some(KILLS.load(Ordering::SeqCst)));
        let budget = |limit| Budget {
            limit,
            items: 0,
            first: None,
            safe_until: Instant::now() + UNMEASURED,
        };
        BUDGET.set(limit.map(budget));
        STACK_BASE.set(stack_top());
        RUNNING.fetch_add(1, Ordering::SeqCst);
        Running(())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::SeqCst);
        KILLS_BEFORE.set(None);
    }
}

/// Returns the error that ends the script, if it was killed, or has no time or stack left.
pub(super) fn check() -> mlua::Result<()> {
    match KILLS_BEFORE.get() {
        Some(kills) if kills != KILLS.load(Ordering::SeqCst) => Err(Error::runtime(KILLED)),
        Some(_) if is_time_over() => Err(Error::runtime(TIME_IS_OVER)),
        Some(_) if STACK_BASE.get().abs_diff(stack_top()) > STACK => {
            Err(Error::runtime("stack overflow"))
        }
        _ => Ok(()),
    }
}

/// Checks the size limit for an output of `length` bytes, and the script's time limit. Lua itself
/// checks the time only between instructions.
pub(super) fn check_output(length: usize) -> mlua::Result<()> {
    if length > LONGEST {
        return Err(Error::runtime(format!("a text is over the limit of {LONGEST} bytes")));
    }
    check()
}
