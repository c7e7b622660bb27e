//! The latest commands that took long, for SLOWLOG.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use crate::lock::lock;
use crate::time::unix_millis;

/// Maximum number of words kept per command. `MAX_LOGGED_ARG_BYTES` limits the bytes kept of each.
const MAX_LOGGED_ARGS: usize = 32;
const MAX_LOGGED_ARG_BYTES: usize = 128;
/// If the slow log's threshold is below this many microseconds, every command is timed
/// individually.
const PRECISE_TIMING_MICROS: i64 = 1_000;

pub(crate) struct SlowLog {
    /// Minimum duration of a logged command, in microseconds. A negative value turns the log off.
    pub(crate) threshold: AtomicI64,
    pub(crate) max_entries: AtomicU64,
    entries: Mutex<SlowLogEntries>,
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

/// Words of a command, truncated as in Redis and with passwords redacted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RedactedArgs(pub(crate) Vec<Vec<u8>>);

impl RedactedArgs {
    /// Keeps the words of a command. Those from the position `secret` on are redacted.
    pub(crate) fn of<'a>(
        all: impl ExactSizeIterator<Item = &'a [u8]>,
        secret: Option<usize>,
    ) -> RedactedArgs {
        let count = all.len();
        // As in Redis, the last word says how many are left out.
        let kept = if count > MAX_LOGGED_ARGS { MAX_LOGGED_ARGS - 1 } else { count };
        let is_secret = |at| secret.is_some_and(|secret| at >= secret);
        let shown = |(at, word)| if is_secret(at) { b"(redacted)".to_vec() } else { cut(word) };
        let mut args: Vec<Vec<u8>> = all.take(kept).enumerate().map(shown).collect();
        if kept < count {
            args.push(format!("... ({} more arguments)", count - kept).into_bytes());
        }
        RedactedArgs(args)
    }
}

fn cut(word: &[u8]) -> Vec<u8> {
    match word.len().checked_sub(MAX_LOGGED_ARG_BYTES) {
        None | Some(0) => word.to_vec(),
        Some(more) => {
            [&word[..MAX_LOGGED_ARG_BYTES], format!("... ({more} more bytes)").as_bytes()].concat()
        }
    }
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

    /// The newest entries, at most `most`.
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

#[cfg(test)]
mod tests {
    use super::RedactedArgs;
    use crate::resp::commands::row::with_args;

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
}
