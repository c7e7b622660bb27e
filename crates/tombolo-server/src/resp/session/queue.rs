//! The commands that were queued since MULTI.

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
    /// All commands in their order. Those that are not on data have their words here.
    pub(crate) order: Vec<(&'static Spec, Option<Command>)>,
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

impl Queue {
    pub(crate) fn new(home: Selected) -> Queue {
        Queue {
            home,
            place: None,
            on_data: Commands::default(),
            order: Vec::new(),
            scripts: Vec::new(),
            bytes: 0,
            writes: false,
            is_long: false,
            is_spoiled: false,
        }
    }

    /// Returns the rows of the commands on data.
    pub(crate) fn rows_on_data(&self) -> impl Iterator<Item = &'static Spec> {
        self.order.iter().filter(|(_, own)| own.is_none()).map(|(spec, _)| *spec)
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
