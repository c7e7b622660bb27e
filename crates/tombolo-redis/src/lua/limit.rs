//! Limits of the script that runs on this thread: its time, its stack, and the size of texts.

use std::{
    cell::Cell,
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

use mlua::Error;

/// Maximum size of a string or command that the server builds for a script, in bytes. Lua's memory
/// limit does not cover these, and they can repeat one small value many times.
const LONGEST: usize = 64 << 20;

/// Maximum stack that a script may use, in bytes: half of a thread's default. Nested tables and
/// calls that recurse through the server consume it.
const STACK: usize = 1 << 20;

pub(super) const TIME_IS_OVER: &str = "the script took too long and was ended";
const KILLED: &str = "Script killed by user with SCRIPT KILL.";

/// Number of scripts that run in this process.
static RUNNING: AtomicUsize = AtomicUsize::new(0);
/// Number of calls of [`kill`] that found a running script. When it changes, all scripts end.
static KILLS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Moment at which the running script must end, and the number of kills before its start.
    static LIMIT: Cell<Option<(Option<Instant>, usize)>> = const { Cell::new(None) };
    /// Address of the top of the stack at the start of that script.
    static STACK_BASE: Cell<usize> = const { Cell::new(0) };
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
    pub(super) fn until(until: Option<Instant>) -> Running {
        LIMIT.set(Some((until, KILLS.load(Ordering::SeqCst))));
        STACK_BASE.set(stack_top());
        RUNNING.fetch_add(1, Ordering::SeqCst);
        Running(())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::SeqCst);
        LIMIT.set(None);
    }
}

/// Returns the error that ends the script, if it was killed, or has no time or stack left.
pub(super) fn check() -> mlua::Result<()> {
    match LIMIT.get() {
        Some((_, kills)) if kills != KILLS.load(Ordering::SeqCst) => Err(Error::runtime(KILLED)),
        Some((Some(until), _)) if Instant::now() >= until => Err(Error::runtime(TIME_IS_OVER)),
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
