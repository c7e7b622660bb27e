//! The state of a Redis transaction: the commands since `MULTI`, and the keys of `WATCH`.
//!
//! A Tombolo transaction covers one table, but a client may queue `SELECT`. So [`MultiQueue`] sorts
//! the data commands into *parts* as they arrive. For example, `SET a 1`, `PUBLISH c m`,
//! `SELECT 1`, `SET b 2` gives a first part with `SET a 1`, and a later part with `SET b 2`.
//! `PUBLISH` and `SELECT` belong to no part. `dispatch` runs each part as one Tombolo
//! transaction.

use std::collections::HashSet;
use std::mem::swap;
use std::sync::Arc;

use tombolo_node::{KeyWatch, RawTable};
use tombolo_redis::protocol::{Args, Command, Commands, Failure, each_command};
use tombolo_redis::spec::{CommandResult, Spec};

use crate::databases::SelectedTable;

/// Maximum number of keys that a connection can watch.
const MAX_WATCHED_KEYS: usize = 64 * 1024;
/// Maximum total size of a connection's watched keys, in bytes.
const MAX_WATCHED_BYTES: usize = 4 << 20;

/// Memory of a watched key beside its three copies, in bytes.
const WATCHED_KEY_OVERHEAD: usize = 384;

/// Memory of a [`KeyWatch`] beside its keys, in bytes.
pub(crate) const KEY_WATCH_OVERHEAD: usize = 2_048;

/// The commands that were queued since `MULTI`. The data commands are sorted into *parts*, each of
/// which runs as one transaction on one table. The first part is in the fields of this struct, and
/// each later part is a nested `MultiQueue`.
///
/// Invariant: `data_commands` has exactly the commands that `order` marks as `First`, in the same
/// order.
pub(crate) struct MultiQueue {
    /// The table that was selected before `MULTI`. `EXEC` and `DISCARD` return to it, and a
    /// successful `EXEC` then replays the queued `SELECT`s.
    pub(crate) original_table: SelectedTable,
    /// The table of the first part. `None` until a data command is queued.
    pub(crate) target: Option<SelectedTable>,
    /// The encoded data commands of the first part.
    pub(crate) data_commands: Commands,
    /// All commands in the client's order, each with the part that runs it.
    pub(crate) order: Vec<(&'static Spec, QueuedCommand)>,
    /// The later parts: data commands of other tables, and those behind a command that uses several
    /// tables, such as `MOVE`. Each part is a transaction of its own.
    pub(crate) later: Vec<MultiQueue>,
    /// Queued commands may only be added to the parts in `later` from this index on. A command that
    /// uses several tables, such as `MOVE`, sets the index, so that no command behind it ends up in
    /// a part that runs before it. `None` while commands may still be added to any part.
    pub(crate) open_from: Option<usize>,
    /// The script texts in the queued commands. They are stored before `EXEC` runs, because a later
    /// `EVALSHA` may name them.
    pub(crate) scripts: Vec<Vec<u8>>,
    /// Size of all commands, in bytes.
    pub(crate) bytes: usize,
    /// True if the first part may write.
    pub(crate) writes: bool,
    /// True if the first part is known to need a long run, on a thread of its own.
    pub(crate) is_long: bool,
    /// True if a command was refused, so that EXEC has to fail.
    pub(crate) has_error: bool,
}

impl MultiQueue {
    pub(crate) fn new(original_table: SelectedTable) -> MultiQueue {
        MultiQueue {
            original_table,
            target: None,
            data_commands: Commands::default(),
            order: Vec::new(),
            later: Vec::new(),
            open_from: None,
            scripts: Vec::new(),
            bytes: 0,
            writes: false,
            is_long: false,
            has_error: false,
        }
    }

    /// Adds a data command for the table `target` to the part of that table, or starts a new part.
    /// `writes` and `is_long` say whether the command may write, and needs a long run.
    pub(crate) fn push(
        &mut self,
        target: SelectedTable,
        spec: &'static Spec,
        args: Args<'_>,
        [writes, is_long]: [bool; 2],
    ) {
        let is_there = |part: &MultiQueue| {
            part.target.as_ref().is_none_or(|it| it.table.name() == target.table.name())
        };
        if self.open_from.is_none() && is_there(self) {
            self.target.get_or_insert(target);
            self.data_commands.push(args.from(0));
            self.order.push((spec, QueuedCommand::First));
            self.writes |= writes;
            self.is_long |= is_long;
            return;
        }
        let mut open = self.open_from.unwrap_or(0)..self.later.len();
        let index = open.find(|index| is_there(&self.later[*index])).unwrap_or_else(|| {
            self.later.push(MultiQueue::new(target.clone()));
            self.later.len() - 1
        });
        self.order.push((spec, QueuedCommand::Later(index)));
        self.later[index].bytes += args.size();
        self.later[index].push(target, spec, args, [writes, is_long]);
    }

    /// Returns true if any command may write.
    pub(crate) fn may_write(&self) -> bool {
        self.writes || self.open_from.is_some() || self.later.iter().any(|part| part.writes)
    }

    /// Returns the table of each part.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &RawTable> {
        let parts = std::iter::once(self).chain(&self.later);
        parts.filter_map(|part| Some(&part.target.as_ref()?.table))
    }

    /// Reorders the parts so that the one which writes to a table with watched keys runs first.
    /// Only the first part is checked against `WATCH`. Returns false if that is impossible: several
    /// parts write to such tables, or the part must stay behind a command such as `MOVE`.
    pub(crate) fn put_first(&mut self, is_watched: impl Fn(&RawTable) -> bool) -> bool {
        let is_guarded = |part: &MultiQueue| {
            part.writes && part.target.as_ref().is_some_and(|it| is_watched(&it.table))
        };
        let guarded: Vec<_> =
            (0..self.later.len()).filter(|at| is_guarded(&self.later[*at])).collect();
        let [index] = guarded[..] else { return guarded.is_empty() };
        if is_guarded(self) || self.open_from.is_some() {
            return false;
        }
        let mut part = self.later.remove(index);
        debug_assert!(part.later.is_empty(), "a later part uses one table, so it has no parts");
        part.order = self.data_specs().map(|spec| (spec, QueuedCommand::First)).collect();
        swap(&mut self.target, &mut part.target);
        swap(&mut self.data_commands, &mut part.data_commands);
        swap(&mut self.writes, &mut part.writes);
        swap(&mut self.is_long, &mut part.is_long);
        part.bytes = part.data_commands.bytes().len();
        self.later.insert(0, part);
        for (_, how) in &mut self.order {
            match *how {
                QueuedCommand::First => *how = QueuedCommand::Later(0),
                QueuedCommand::Later(at) if at == index => *how = QueuedCommand::First,
                QueuedCommand::Later(at) if at < index => *how = QueuedCommand::Later(at + 1),
                QueuedCommand::Later(_) | QueuedCommand::Alone(_) => {}
            }
        }
        true
    }

    /// Returns the command table entries of the first part.
    pub(crate) fn data_specs(&self) -> impl Iterator<Item = &'static Spec> {
        self.order
            .iter()
            .filter(|(_, how)| matches!(how, QueuedCommand::First))
            .map(|(spec, _)| *spec)
    }

    /// Calls `visit` for each command of the first part, until it fails.
    pub(crate) fn each_data_command(
        &self,
        mut visit: impl FnMut(&'static Spec, Args<'_>) -> CommandResult,
    ) -> CommandResult {
        let mut specs = self.data_specs();
        each_command(self.data_commands.bytes(), |args| {
            visit(specs.next().expect("each queued command has a row"), args)
        })
    }
}

/// Where a queued command runs.
pub(crate) enum QueuedCommand {
    /// In the first part.
    First,
    /// In the later part with this index.
    Later(usize),
    /// By itself on this node, once the commands before it have run.
    Alone(Command),
}

/// The keys that a connection watches for its next `EXEC`, in all tables.
///
/// Invariant: `keys` and `bytes` are the totals over `tables`, and stay within their limits.
#[derive(Default)]
pub(crate) struct WatchedKeys {
    tables: Vec<TableWatches>,
    pub(crate) keys: usize,
    bytes: usize,
    /// A clone of the registry's counter, which counts the connection as watching in `INFO`.
    pub(crate) counted: Option<Arc<()>>,
}

impl WatchedKeys {
    /// Watches keys from now on. A key that is watched already keeps its earlier watch.
    pub(crate) fn add<'k>(
        &mut self,
        table: &RawTable,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> CommandResult {
        let slot = self.tables.iter().position(|known| known.table.name() == table.name());
        let is_known = |key: &[u8]| slot.is_some_and(|slot| self.tables[slot].keys.contains(key));
        let new: HashSet<&[u8]> = keys.filter(|key| !is_known(key)).collect();
        let bytes: usize = new.iter().map(|key| key.len()).sum();
        if self.keys + new.len() > MAX_WATCHED_KEYS || self.bytes + bytes > MAX_WATCHED_BYTES {
            let text = format!(
                "ERR a connection can watch at most {MAX_WATCHED_KEYS} keys with \
                 {MAX_WATCHED_BYTES} bytes in total"
            );
            return Err(Failure::Other(text));
        }
        if new.is_empty() {
            return Ok(());
        }
        self.keys += new.len();
        self.bytes += bytes;
        let slot = slot.unwrap_or_else(|| {
            let table = table.clone();
            self.tables.push(TableWatches { table, keys: HashSet::new(), watches: Vec::new() });
            self.tables.len() - 1
        });
        let watched = &mut self.tables[slot];
        watched.watches.push(table.watch_keys(new.iter().copied()));
        watched.keys.extend(new.into_iter().map(Box::from));
        debug_assert_eq!(self.keys, self.tables.iter().map(|it| it.keys.len()).sum::<usize>());
        Ok(())
    }

    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        let watches: usize = self.tables.iter().map(|known| known.watches.len()).sum();
        3 * self.bytes + WATCHED_KEY_OVERHEAD * self.keys + KEY_WATCH_OVERHEAD * watches
    }

    /// Returns true if this node has seen a watched key change, or a watched table dropped.
    pub(crate) fn have_changed(&self) -> bool {
        let has_changed = |it: &TableWatches| {
            it.table.is_dropped() || it.watches.iter().any(KeyWatch::has_changed)
        };
        self.tables.iter().any(has_changed)
    }

    /// The tables that have watched keys.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &RawTable> {
        self.tables.iter().map(|known| &known.table)
    }

    /// Returns the watches on one table, for its leader to check.
    pub(crate) fn of(&self, table: &RawTable) -> Vec<&KeyWatch> {
        let here = self.tables.iter().filter(|known| known.table.name() == table.name());
        here.flat_map(|known| &known.watches).collect()
    }
}

/// The watched keys of one table.
struct TableWatches {
    table: RawTable,
    keys: HashSet<Box<[u8]>>,
    /// One watch for each WATCH that has added keys.
    watches: Vec<KeyWatch>,
}
