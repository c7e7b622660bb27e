//! The commands that were queued since MULTI.

use std::mem::swap;

use tombolo::raw::RawTable;
use tombolo_redis::protocol::{Args, Command, Commands, each_command};
use tombolo_redis::spec::{Done, Spec};

use crate::databases::SelectedTable;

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
        mut visit: impl FnMut(&'static Spec, Args<'_>) -> Done,
    ) -> Done {
        let mut specs = self.data_specs();
        each_command(self.data_commands.bytes(), |args| {
            visit(specs.next().expect("each queued command has a row"), args)
        })
    }
}
