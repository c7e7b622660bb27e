//! The commands that were queued since MULTI.

use std::collections::HashSet;
use std::mem::swap;
use std::sync::Arc;

use tombolo::raw::{KeyWatch, RawTable};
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

/// A transaction that waits for its EXEC.
pub(crate) struct MultiQueue {
    /// The table that was selected before MULTI. A SELECT counts only if EXEC succeeds.
    pub(crate) home: SelectedTable,
    /// The table that the commands on data work in.
    pub(crate) target: Option<SelectedTable>,
    /// The commands on data, which run together.
    pub(crate) data_commands: Commands,
    /// All commands in their order.
    pub(crate) order: Vec<(&'static Spec, QueuedCommand)>,
    /// The commands on data that cannot run with the first ones: those of other tables, and those
    /// behind a command that writes to several. Each part is a transaction of its own.
    pub(crate) later: Vec<MultiQueue>,
    /// The first of these parts that further commands may join. `None` if the first commands too.
    pub(crate) open_from: Option<usize>,
    /// Texts of scripts that the commands bring. A later command may name them.
    pub(crate) scripts: Vec<Vec<u8>>,
    /// Size of all commands, in bytes.
    pub(crate) bytes: usize,
    /// True if a command on data may write.
    pub(crate) writes: bool,
    /// True if the commands on data are known to need a long run.
    pub(crate) is_long: bool,
    /// True if a command was refused, so that EXEC has to fail.
    pub(crate) has_error: bool,
}

/// The way in which a queued command runs.
pub(crate) enum QueuedCommand {
    /// With the first commands on data.
    First,
    /// With the commands of the later part that has this index.
    Later(usize),
    /// By itself, once those before it have run. These are its words.
    Alone(Command),
}

impl MultiQueue {
    pub(crate) fn new(home: SelectedTable) -> MultiQueue {
        MultiQueue {
            home,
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

    /// Adds a command on data in the table `place`. `writes` and `is_long` are as in the queue.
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

    /// Returns the tables of the commands on data.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &RawTable> {
        let parts = std::iter::once(self).chain(&self.later);
        parts.filter_map(|part| Some(&part.target.as_ref()?.table))
    }

    /// Makes the part that writes to a watched table the first, because only that one is checked
    /// against the watches. Returns false if there are several, or one that must come later.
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

    /// Returns the rows of the first commands on data.
    pub(crate) fn data_specs(&self) -> impl Iterator<Item = &'static Spec> {
        self.order
            .iter()
            .filter(|(_, how)| matches!(how, QueuedCommand::First))
            .map(|(spec, _)| *spec)
    }

    /// Calls `visit` for each command on data, until it fails.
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

// MERGED: The keys that a connection watches for its next EXEC.

/// The watched keys of all tables.
#[derive(Default)]
pub(crate) struct WatchedKeys {
    tables: Vec<TableWatches>,
    pub(super) keys: usize,
    bytes: usize,
    /// Counts the connection for INFO.
    pub(crate) counted: Option<Arc<()>>,
}

/// The watched keys of one table.
struct TableWatches {
    table: RawTable,
    keys: HashSet<Box<[u8]>>,
    /// One watch for each WATCH that has added keys.
    watches: Vec<KeyWatch>,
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
                "ERR a connection can watch at most {MAX_WATCHED_KEYS} keys with {MAX_WATCHED_BYTES} bytes in total"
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

    /// Bytes of memory that the watches take.
    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        let watches: usize = self.tables.iter().map(|known| known.watches.len()).sum();
        3 * self.bytes + WATCHED_KEY_OVERHEAD * self.keys + KEY_WATCH_OVERHEAD * watches
    }

    /// True if this node has seen a watched key change, or its table go.
    pub(crate) fn have_changed(&self) -> bool {
        let has_changed = |it: &TableWatches| {
            it.table.is_withdrawn() || it.watches.iter().any(KeyWatch::has_changed)
        };
        self.tables.iter().any(has_changed)
    }

    /// The tables that have watched keys.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &RawTable> {
        self.tables.iter().map(|known| &known.table)
    }

    /// The watches in one table, which its leader can check.
    pub(crate) fn of(&self, table: &RawTable) -> Vec<&KeyWatch> {
        let here = self.tables.iter().filter(|known| known.table.name() == table.name());
        here.flat_map(|known| &known.watches).collect()
    }
}
