//! The latest commands that took long, for SLOWLOG.

use std::{
    collections::VecDeque,
    sync::{
        Mutex,
        atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{super::parser::Args, lock};
use crate::time::unix_millis;

/// Maximum number of words kept per command. `WORD_BYTES` limits the bytes kept of each.
const WORDS: usize = 32;
const WORD_BYTES: usize = 128;
/// If the slow log's threshold is below this many microseconds, every command is timed
/// individually.
const CLOSE_LOOK: i64 = 1_000;

pub(crate) struct SlowLog {
    /// Minimum duration of a logged command, in microseconds. A negative value turns the log off.
    pub(crate) threshold: AtomicI64,
    pub(crate) most: AtomicU64,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// The logged commands, newest first.
    latest: VecDeque<Entry>,
    next: u64,
}

/// A command that took long.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) number: u64,
    /// Unix time in seconds.
    pub(crate) at: u64,
    pub(crate) micros: u64,
    pub(crate) words: Words,
    pub(crate) address: String,
    pub(crate) client: String,
}

/// Words of a command, truncated as in Redis and with passwords redacted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Words(pub(crate) Vec<Vec<u8>>);

impl Words {
    pub(crate) fn of(args: Args<'_>) -> Words {
        // As in Redis, the last word says how many are left out.
        let kept = if args.len() > WORDS { WORDS - 1 } else { args.len() };
        let secrets = secrets_in(args);
        let shown = |(at, word)| if at >= secrets { b"(redacted)".to_vec() } else { cut(word) };
        let mut words: Vec<Vec<u8>> = args.from(0).take(kept).enumerate().map(shown).collect();
        if kept < args.len() {
            words.push(format!("... ({} more arguments)", args.len() - kept).into_bytes());
        }
        Words(words)
    }
}

/// Settings of Redis whose values are passwords. `masterauth` is refused, but the client has sent a
/// password by then.
const PASSWORDS: [&str; 2] = ["requirepass", "masterauth"];

/// Returns the position of the first word that may be a password.
fn secrets_in(args: Args<'_>) -> usize {
    let is = |at: usize, name: &str| {
        args.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
    };
    if is(0, "auth") {
        1
    } else if is(0, "hello") || is(0, "acl") && is(1, "setuser") {
        2
    } else if is(0, "acl") && is(1, "dryrun") {
        // ACL DRYRUN contains another command, which may itself carry a password.
        if ["auth", "hello", "acl", "config"].iter().any(|name| is(3, name)) {
            4
        } else {
            usize::MAX
        }
    } else if is(0, "config") {
        // In CONFIG SET, the password follows the name of its setting.
        let mut names = 2..args.len();
        let password = names.find(|at| PASSWORDS.iter().any(|name| is(*at, name)));
        password.map_or(usize::MAX, |at| at + 1)
    } else {
        usize::MAX
    }
}

fn cut(word: &[u8]) -> Vec<u8> {
    match word.len().checked_sub(WORD_BYTES) {
        None | Some(0) => word.to_vec(),
        Some(more) => [&word[..WORD_BYTES], format!("... ({more} more bytes)").as_bytes()].concat(),
    }
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        // These are the defaults of Redis.
        let threshold = AtomicI64::new(10_000);
        SlowLog { threshold, most: AtomicU64::new(128), entries: Mutex::default() }
    }
}

impl SlowLog {
    /// True if every command has to be timed individually.
    pub(crate) fn looks_closely(&self) -> bool {
        (0..CLOSE_LOOK).contains(&self.threshold.load(Relaxed))
    }

    pub(crate) fn wants(&self, time: Duration) -> bool {
        u64::try_from(self.threshold.load(Relaxed))
            .is_ok_and(|threshold| time.as_micros() >= u128::from(threshold))
    }

    pub(crate) fn add(&self, time: Duration, words: Words, address: String, client: String) {
        let mut entries = lock(&self.entries);
        let number = entries.next;
        entries.next += 1;
        let at = unix_millis() / 1000;
        let micros = time.as_micros() as u64;
        entries.latest.push_front(Entry { number, at, micros, words, address, client });
        // More than one entry may be dropped, because the limit may have been lowered.
        entries.latest.truncate(self.most.load(Relaxed) as usize);
    }

    /// The newest entries, at most `most`.
    pub(crate) fn latest(&self, most: usize) -> Vec<Entry> {
        lock(&self.entries).latest.iter().take(most).cloned().collect()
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
    use super::Words;
    use crate::resp::command::tests::with_args;

    #[test]
    fn long_commands_are_cut() {
        let line = format!("mget {}", "k ".repeat(35));
        let Words(words) = with_args(&line, Words::of);
        assert_eq!(words.len(), 32);
        assert_eq!(words[31], b"... (5 more arguments)");
        let Words(words) = with_args(&format!("get {}", "k".repeat(200)), Words::of);
        assert!(words[1].ends_with(b"k... (72 more bytes)"));
        let secrets = [
            "auth u secret",
            "HELLO 3 auth u secret",
            "acl SetUser u >secret",
            "CONFIG set maxmemory 1 RequirePass secret",
            "config set masterauth secret",
        ];
        for line in secrets {
            let Words(words) = with_args(line, Words::of);
            assert!(words.len() >= 3 && !words.concat().ends_with(b"secret"), "{words:?}");
        }
        let Words(words) = with_args(&format!("get {}", "k".repeat(128)), Words::of);
        assert_eq!(words[1].len(), 128);
    }
}
