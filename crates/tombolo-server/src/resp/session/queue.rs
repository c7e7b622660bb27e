//! The commands that were queued since MULTI.

use std::mem::swap;

use tombolo_node::RawTable;
use tombolo_redis::protocol::{Args, Command, Commands, each_command};
use tombolo_redis::spec::{Done, Spec};

use crate::databases::Selected;

/// A transaction that waits for its EXEC.
pub(crate) struct Queue {
    /// The table that was selected before MULTI. A SELECT counts only if EXEC succeeds.
    pub(crate) home: Selected,
    /// The table that the commands on data work in.
    pub(crate) place: Option<Selected>,
    /// The commands on data, which run together.
    pub(crate) on_data: Commands,
    /// All commands in their order.
    pub(crate) order: Vec<(&'static Spec, Queued)>,
    /// The commands on data that cannot run with the first ones: those of other tables, and those
    /// behind a command that writes to several. Each part is a transaction of its own.
    pub(crate) later: Vec<Queue>,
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
    pub(crate) is_spoiled: bool,
}

/// The way in which a queued command runs.
pub(crate) enum Queued {
    /// With the first commands on data.
    First,
    /// With the commands of the later part that has this index.
    Later(usize),
    /// By itself, once those before it have run. These are its words.
    Alone(Command),
}

impl Queue {
    pub(crate) fn new(home: Selected) -> Queue {
        Queue {
            home,
            place: None,
            on_data: Commands::default(),
            order: Vec::new(),
            later: Vec::new(),
            open_from: None,
            scripts: Vec::new(),
            bytes: 0,
            writes: false,
            is_long: false,
            is_spoiled: false,
        }
    }

    /// Adds a command on data in the table `place`. `writes` and `is_long` are as in the queue.
    pub(crate) fn push(
        &mut self,
        place: Selected,
        spec: &'static Spec,
        args: Args<'_>,
        [writes, is_long]: [bool; 2],
    ) {
        let is_there = |part: &Queue| {
            part.place.as_ref().is_none_or(|it| it.table.name() == place.table.name())
        };
        if self.open_from.is_none() && is_there(self) {
            self.place.get_or_insert(place);
            self.on_data.push(args.from(0));
            self.order.push((spec, Queued::First));
            self.writes |= writes;
            self.is_long |= is_long;
            return;
        }
        let mut open = self.open_from.unwrap_or(0)..self.later.len();
        let index = open.find(|index| is_there(&self.later[*index])).unwrap_or_else(|| {
            self.later.push(Queue::new(place.clone()));
            self.later.len() - 1
        });
        self.order.push((spec, Queued::Later(index)));
        self.later[index].bytes += args.size();
        self.later[index].push(place, spec, args, [writes, is_long]);
    }

    /// Returns true if any command may write.
    pub(crate) fn may_write(&self) -> bool {
        self.writes || self.open_from.is_some() || self.later.iter().any(|part| part.writes)
    }

    /// Returns the tables of the commands on data.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &RawTable> {
        let parts = std::iter::once(self).chain(&self.later);
        parts.filter_map(|part| Some(&part.place.as_ref()?.table))
    }

    /// Makes the part that writes to a watched table the first, because only that one is checked
    /// against the watches. Returns false if there are several, or one that must come later.
    pub(crate) fn put_first(&mut self, is_watched: impl Fn(&RawTable) -> bool) -> bool {
        let is_guarded = |part: &Queue| {
            part.writes && part.place.as_ref().is_some_and(|it| is_watched(&it.table))
        };
        let guarded: Vec<_> =
            (0..self.later.len()).filter(|at| is_guarded(&self.later[*at])).collect();
        let [index] = guarded[..] else { return guarded.is_empty() };
        if is_guarded(self) || self.open_from.is_some() {
            return false;
        }
        let mut part = self.later.remove(index);
        part.order = self.rows_on_data().map(|spec| (spec, Queued::First)).collect();
        swap(&mut self.place, &mut part.place);
        swap(&mut self.on_data, &mut part.on_data);
        swap(&mut self.writes, &mut part.writes);
        swap(&mut self.is_long, &mut part.is_long);
        part.bytes = part.on_data.bytes().len();
        self.later.insert(0, part);
        for (_, how) in &mut self.order {
            match *how {
                Queued::First => *how = Queued::Later(0),
                Queued::Later(at) if at == index => *how = Queued::First,
                Queued::Later(at) if at < index => *how = Queued::Later(at + 1),
                Queued::Later(_) | Queued::Alone(_) => {}
            }
        }
        true
    }

    /// Returns the rows of the first commands on data.
    pub(crate) fn rows_on_data(&self) -> impl Iterator<Item = &'static Spec> {
        self.order.iter().filter(|(_, how)| matches!(how, Queued::First)).map(|(spec, _)| *spec)
    }

    /// Calls `visit` for each command on data, until it fails.
    pub(crate) fn each_on_data(
        &self,
        mut visit: impl FnMut(&'static Spec, Args<'_>) -> Done,
    ) -> Done {
        let mut rows = self.rows_on_data();
        each_command(self.on_data.bytes(), |args| {
            visit(rows.next().expect("each queued command has a row"), args)
        })
    }
}
