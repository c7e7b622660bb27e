//! Replays the source's writes in Tombolo, and repairs the keys for which that is not enough.
//!
//! Most writes are simply sent to Tombolo. But a write may have another result there: it fails,
//! Tombolo lacks the command, or its key has expired too early (see `key.rs`). The keys of such a
//! write become *stale*, and their values are fetched from the source.
//!
//! The source is ahead of the import, so a fetched value cannot be written at once. Suppose that
//! the import is at offset 100, and fetches the counter `c` when the source is at offset 180. The
//! value already includes an `INCR c` at offset 150, which the import would then replay a second
//! time. So each value is fetched in one transaction with the source's offset. The import replays
//! up to exactly that offset, and only then replaces the key.
//!
//! Invariant: Tombolo has the effect of every write up to [`Replay::complete_offset`], except for
//! the unsupported items in `unsupported_items`. The import acknowledges only that offset to the
//! source.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt::Display;

use tombolo_redis::CommandTable;
use tombolo_redis::protocol::{Args, Command, parse_float};

use super::key::{Dump, ExpiryIndex, Key, ReplayWindow, is_numbered};
use super::load;
use super::source::{Source, StreamStep};
use super::target::{KeyWriter, Target};
use crate::client::{Batch, Reply};
use crate::terminal::print_note;

/// Number of keys that are fetched in one transaction of the source.
const KEYS_PER_FETCH: usize = 256;
/// Fetching pauses while this many bytes of fetched values wait for their offsets.
const MAX_FETCHED_BYTES: usize = 64 << 20;

/// The source has executed a command, such as `SWAPDB`, whose effect only a new snapshot can
/// convey.
#[derive(Debug, thiserror::Error)]
#[error("the source has executed {0}")]
pub(super) struct NeedsFullSync(String);

/// A command that waits to be sent.
struct QueuedWrite {
    /// The name in lower case.
    name: String,
    command: Command,
    keys: Vec<Key>,
    /// The offset after its step. The commands of one transaction have the same value.
    step: u64,
}

/// The values that consecutive keys of `Replay::stale` had on the source at `offset`. `None`
/// stands for a missing key.
struct FetchedValues {
    values: Vec<Option<Dump>>,
    size: usize,
    offset: u64,
}

/// The state of replaying one replication stream.
pub(super) struct Replay<'a> {
    pub(super) source: &'a mut Source,
    target: &'a mut Target,
    /// True with `--merge`. Tombolo then has keys from elsewhere, which a flush on the source must
    /// not delete.
    merges: bool,
    commands: CommandTable,
    expiries: ExpiryIndex,
    /// The writes that are not sent yet, by database.
    queued: BTreeMap<u64, Vec<QueuedWrite>>,
    /// The stale keys, oldest first, each with an offset up to which the key was correct.
    ///
    /// Invariant: `is_stale` contains exactly these keys, and the offsets never decrease.
    stale: VecDeque<(Key, u64)>,
    is_stale: HashSet<Key>,
    /// The values of the first stale keys, in the same order.
    fetched: VecDeque<FetchedValues>,
    /// The keys whose values are unsupported, entirely or in part.
    left_out: HashSet<Key>,
    /// A message for each unsupported item since the snapshot.
    pub(super) unsupported_items: HashSet<String>,
    /// The offset after the last step that was applied.
    pub(super) offset: u64,
    /// A time on the source's clock that precedes the next steps, in Unix milliseconds.
    pub(super) time: u64,
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        source: &'a mut Source,
        target: &'a mut Target,
        merges: bool,
        expiries: ExpiryIndex,
        left_out: HashSet<Key>,
        offset: u64,
    ) -> Replay<'a> {
        Replay {
            source,
            target,
            merges,
            commands: CommandTable::new([]),
            expiries,
            queued: BTreeMap::new(),
            stale: VecDeque::new(),
            is_stale: HashSet::new(),
            fetched: VecDeque::new(),
            left_out,
            unsupported_items: HashSet::new(),
            offset,
            time: 0,
        }
    }

    /// The offset up to which Tombolo has the effect of every write.
    pub(super) fn complete_offset(&self) -> u64 {
        self.stale.front().map_or(self.offset, |(_, since)| *since)
    }

    /// The number of stale keys.
    pub(super) fn stale_count(&self) -> usize {
        self.stale.len()
    }

    /// Returns the offset of the next fetched values. [`Replay::apply`] must not go beyond that
    /// offset before [`Replay::repair`] has written them.
    pub(super) fn next_repair_offset(&self) -> u64 {
        self.fetched.front().map_or(u64::MAX, |fetched| fetched.offset)
    }

    /// Replays `steps` in Tombolo, and advances `offset` to the end of the last step.
    pub(super) fn apply(&mut self, steps: Vec<StreamStep>) -> anyhow::Result<()> {
        let mut end = self.offset;
        for step in steps {
            for (database, command) in step.writes {
                self.enqueue(database, command, step.end)?;
            }
            end = step.end;
        }
        self.send()?;
        self.offset = end;
        Ok(())
    }

    /// Queues one command of the source. Commands that affect more than their keys, such as
    /// `FLUSHALL` or `FUNCTION LOAD`, are executed at once instead.
    fn enqueue(&mut self, database: u64, command: Command, step: u64) -> anyhow::Result<()> {
        let args = command.args();
        let name = String::from_utf8_lossy(args.at(0)).to_ascii_lowercase();
        let keys = match &*name {
            "swapdb" => return Err(NeedsFullSync("SWAPDB".to_owned()).into()),
            "flushall" | "flushdb" if self.merges => {
                return Err(NeedsFullSync(name.to_ascii_uppercase()).into());
            }
            "flushdb" if !is_numbered(database) => return Ok(()),
            "flushall" | "flushdb" => {
                self.send()?;
                let database = if name == "flushdb" { database } else { 0 };
                return self.target.call(database, &[&name]).map(drop);
            }
            "function" | "script" => return self.replay_function_or_script(args),
            "expiremember" | "expirememberat" | "pexpirememberat" => {
                return self.expire_member(database, &name, args);
            }
            "publish" | "spublish" => Vec::new(),
            _ => match self.keys_to_replay(database, &name, args) {
                Some(keys) => keys,
                None => return Ok(()),
            },
        };
        let is_script = name.starts_with("eval");
        // Skip a write to stale keys, because their values will be replaced anyway. This helps an
        // import that is behind to catch up.
        if !keys.is_empty() && keys.iter().all(|key| self.is_stale.contains(key)) && !is_script {
            return Ok(());
        }
        let database = if is_numbered(database) { database } else { 0 };
        let changed = exact_increment(&name, args).or_else(|| without_limit(&name, args));
        let command = changed.unwrap_or(command);
        self.queued.entry(database).or_default().push(QueuedWrite { name, command, keys, step });
        Ok(())
    }

    /// Returns the keys of a command that can be replayed. For any other command, marks the keys as
    /// stale, and returns `None`.
    fn keys_to_replay(&mut self, database: u64, name: &str, args: Args<'_>) -> Option<Vec<Key>> {
        let spec =
            self.commands.resolve(args).ok().flatten().filter(|it| it.accepts_arity(args.len()));
        let Some(spec) = spec else {
            match self.source.keys_of(args) {
                Ok(names) => {
                    names.into_iter().for_each(|name| self.mark_stale(Key { database, name }))
                }
                Err(error) => self.report_unsupported(format!("the command {name}: {error}")),
            }
            return None;
        };
        let mut keys: Vec<Key> = spec.keys_of(args).map(|name| Key::new(database, name)).collect();
        let number = |at| str::from_utf8(args.get(at)?).ok()?.parse().ok();
        let other = (3..args.len()).find(|at| args.at(*at).eq_ignore_ascii_case(b"db"));
        let stale = match (name, other) {
            // These commands span two databases, but the import keeps the order of writes only
            // within each database.
            ("move", _) => [keys, vec![Key::new(number(2)?, args.at(1))]].concat(),
            ("copy", Some(at)) => vec![Key::new(number(at + 1)?, args.at(2))],
            // The result depends on the server's locale, on its order of search, or on other keys.
            ("sort" | "georadius" | "georadiusbymember", _) => keys.pop().into_iter().collect(),
            ("geosearchstore", _) => keys.drain(..1).collect(),
            // With an idempotency option, Redis also replicates a duplicate `XADD` that has added
            // nothing.
            ("xadd", _) if args.has_option(2, "idmp") || args.has_option(2, "idmpauto") => keys,
            // These commands write the cardinality that Redis caches in a HyperLogLog, or set
            // expiries that `ExpiryIndex` cannot parse.
            ("pfcount" | "pfmerge" | "restore" | "msetex" | "increx", _) => keys,
            _ if !is_numbered(database) => keys,
            // Redis before 5 sends scripts instead of their writes.
            ("eval" | "evalsha", _) => {
                keys.iter().for_each(|key| self.mark_stale(key.clone()));
                return Some(keys);
            }
            _ => return Some(keys),
        };
        stale.into_iter().for_each(|key| self.mark_stale(key));
        None
    }

    /// Replays `FUNCTION` or `SCRIPT`. The command is made idempotent, because it may be retried.
    fn replay_function_or_script(&mut self, args: Args<'_>) -> anyhow::Result<()> {
        let arguments: Vec<&[u8]> = args.from(0).collect();
        let name = arguments[..2.min(arguments.len())].join(&b' ').to_ascii_uppercase();
        let flushes = arguments.last().is_some_and(|it| it.eq_ignore_ascii_case(b"flush"));
        let arguments = match (&name[..], &arguments[..]) {
            (b"SCRIPT FLUSH", _) => return Ok(()),
            (b"FUNCTION FLUSH", _) if self.merges => return Ok(()),
            (b"FUNCTION LOAD", [first, second, .., source]) => {
                vec![*first, *second, &b"REPLACE"[..], *source]
            }
            (b"FUNCTION RESTORE", [first, second, dump, ..]) if self.merges || !flushes => {
                vec![*first, *second, *dump, &b"REPLACE"[..]]
            }
            _ => arguments,
        };
        let replies = self.target.exchange_retrying(0, &Batch::of(arguments))?;
        if let Some(error) = replies[0].error().filter(|_| name != b"FUNCTION DELETE") {
            self.report_unsupported(format!("{}: {error}", name.escape_ascii()));
        }
        Ok(())
    }

    /// Replays KeyDB's `EXPIREMEMBER`. Tombolo supports it only for the fields of a hash.
    fn expire_member(&mut self, database: u64, name: &str, args: Args<'_>) -> anyhow::Result<()> {
        if !is_numbered(database) {
            return Ok(());
        }
        let own = match name {
            "pexpirememberat" => "HPEXPIREAT",
            "expirememberat" => "HEXPIREAT",
            _ if args.has_option(4, "ms") => "HPEXPIRE",
            _ => "HEXPIRE",
        };
        self.send()?;
        let [key, member, time] = [1, 2, 3].map(|at| args.get(at).unwrap_or_default());
        let batch = Batch::of([own.as_bytes(), key, time, b"FIELDS", b"1", member]);
        if self.target.exchange_retrying(database, &batch)?[0].error().is_some() {
            self.report_unsupported(format!("{}: per-member expiries", Key::new(database, key)));
        }
        Ok(())
    }

    /// Sends the queued writes, and marks the keys that may now differ from the source as stale.
    /// The writes are not retried, because a command such as `INCR` must not run twice.
    fn send(&mut self) -> anyhow::Result<()> {
        for (database, writes) in std::mem::take(&mut self.queued) {
            let steps = || writes.chunk_by(|a, b| a.step == b.step);
            let mut batch = Batch::default();
            for step in steps() {
                if step.len() > 1 {
                    batch.push(["MULTI"]);
                }
                step.iter().for_each(|write| batch.push(write.command.args().from(0)));
                if step.len() > 1 {
                    batch.push(["EXEC"]);
                }
            }
            let replies = self.target.exchange_once(database, &batch);
            let window = ReplayWindow { from: self.time, until: self.target.now()? };
            let mut start = 0;
            for step in steps() {
                let own = start..start + if step.len() > 1 { step.len() + 2 } else { 1 };
                start = own.end;
                let is_done = replies.as_ref().is_some_and(|all| is_accepted(&all[own]));
                step.iter().for_each(|write| self.mark_if_diverged(write, is_done, window));
            }
            self.expiries.prune(window);
        }
        Ok(())
    }

    /// Marks the keys of a replayed write as stale if its result may differ from that on the
    /// source. A blind write, such as `SET k v`, has the same result whatever the key contained.
    fn mark_if_diverged(&mut self, write: &QueuedWrite, is_done: bool, window: ReplayWindow) {
        let args = write.command.args();
        let is_blind = match &*write.name {
            "del" | "unlink" | "mset" | "setex" | "psetex" => true,
            "set" => args.len() == 3 || args.len() == 5 && args.has_option(3, "pxat"),
            _ => false,
        };
        let may_differ = |key| {
            self.is_stale.contains(key)
                || self.left_out.contains(key)
                || self.expiries.expires_within(key, window)
        };
        let is_right = is_done && (is_blind || !write.keys.iter().any(may_differ));
        let is_in_time = self.expiries.record_write(&write.name, args, &write.keys, window);
        if !is_right || !is_in_time {
            write.keys.iter().for_each(|key| self.mark_stale(key.clone()));
        }
    }

    fn mark_stale(&mut self, key: Key) {
        if !is_numbered(key.database) {
            self.report_unsupported(format!(
                "database {}: Tombolo has only databases 0 to 15",
                key.database
            ));
        } else if self.is_stale.insert(key.clone()) {
            self.stale.push_back((key, self.offset));
        }
        debug_assert_eq!(self.stale.len(), self.is_stale.len());
    }

    fn report_unsupported(&mut self, what: impl Display) {
        if self.unsupported_items.insert(what.to_string()) {
            print_note(format!("unsupported: {what}"));
        }
    }

    /// Fetches the values of the next stale keys. An error means that the request to the source has
    /// failed.
    pub(super) fn fetch(&mut self) -> anyhow::Result<()> {
        let done: usize = self.fetched.iter().map(|fetched| fetched.values.len()).sum();
        let size: usize = self.fetched.iter().map(|fetched| fetched.size).sum();
        if done == self.stale.len() || size >= MAX_FETCHED_BYTES {
            return Ok(());
        }
        let count = if self.source.is_shard { 1 } else { KEYS_PER_FETCH };
        let keys = self.stale.range(done..).take(count).map(|(key, _)| key.clone());
        let (values, position) = self.source.dumps_at(&keys.collect::<Vec<_>>())?;
        let size = values.iter().flatten().map(|dump| dump.bytes.len()).sum();
        self.fetched.push_back(FetchedValues { values, size, offset: position.offset });
        Ok(())
    }

    /// Replaces the keys that were fetched at the offset that the import has reached.
    pub(super) fn repair(&mut self) -> anyhow::Result<()> {
        while self.next_repair_offset() <= self.offset {
            match self.fetched.pop_front().filter(|fetched| fetched.offset == self.offset) {
                Some(fetched) => self.replace(&fetched)?,
                // The values are from an offset that the import has already passed, which happens
                // only if another server has replaced the source. Fetch the keys again.
                None => self.fetched.clear(),
            }
        }
        Ok(())
    }

    fn replace(&mut self, fetched: &FetchedValues) -> anyhow::Result<()> {
        let mut unsupported_items = Vec::new();
        let mut writer = KeyWriter::new(self.target);
        for (value, (key, _)) in fetched.values.iter().zip(self.stale.drain(..fetched.values.len()))
        {
            self.is_stale.remove(&key);
            self.expiries.set(&key, value.as_ref().and_then(|dump| dump.expires));
            let loss = match value.as_ref().map(|dump| (dump, dump.check(&key))) {
                Some((dump, Ok(part))) => {
                    let expiries = Some(&mut self.expiries);
                    load::put(&mut writer, &key, dump.expires, expiries, |it| dump.items(it))?;
                    part
                }
                other => {
                    writer.delete(&key)?;
                    other.and_then(|(_, checked)| checked.err()).map(|it| it.to_string())
                }
            };
            match loss {
                None => _ = self.left_out.remove(&key),
                Some(_) if self.left_out.contains(&key) => {}
                Some(loss) => {
                    unsupported_items.push(format!("{key}: {loss}"));
                    self.left_out.insert(key);
                }
            }
        }
        writer.flush()?;
        unsupported_items.into_iter().for_each(|loss| self.report_unsupported(loss));
        Ok(())
    }
}

/// Rewrites `ZINCRBY` or `ZADD INCR` as a script that sets the new score. A node adds up the
/// increments separately from the base score, so floating-point rounding would differ from the
/// source.
fn exact_increment(name: &str, args: Args<'_>) -> Option<Command> {
    const SCRIPT: &[u8] = b"local score = (redis.call('zscore', KEYS[1], ARGV[2]) or 0) + ARGV[1] \
        redis.call('zadd', KEYS[1], string.format('%.17g', score), ARGV[2])";
    // Conditions such as `XX` can be dropped, because a primary replicates `ZADD` only if they were
    // met.
    let is_incr = |at| args.at(at).eq_ignore_ascii_case(b"incr");
    let is_option = |at: &usize| parse_float(args.at(*at)).is_none();
    let is_increment =
        name == "zincrby" || name == "zadd" && (2..args.len()).take_while(is_option).any(is_incr);
    let arguments =
        || [&b"EVAL"[..], SCRIPT, b"1", args.at(1)].into_iter().chain(args.from(args.len() - 2));
    is_increment.then(|| arguments().collect())
}

fn is_accepted(replies: &[Reply]) -> bool {
    replies.iter().all(|reply| reply.error().is_none())
}

/// Removes `LIMIT` from `XADD` or `XTRIM` with an exact threshold. A primary replicates
/// `MAXLEN ~ 100 LIMIT 10` with `=` instead of `~`, but keeps the `LIMIT`, which is invalid with
/// `=`.
fn without_limit(name: &str, args: Args<'_>) -> Option<Command> {
    let is =
        |at, word: &str| args.get(at).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()));
    let at = 2 + usize::from(is(2, "nomkstream"));
    let has_limit = matches!(name, "xadd" | "xtrim")
        && (is(at, "maxlen") || is(at, "minid"))
        && is(at + 1, "=")
        && is(at + 3, "limit");
    has_limit.then(|| args.from(0).take(at + 3).chain(args.from(0).skip(at + 5)).collect())
}
