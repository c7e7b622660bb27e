//! The commands that were queued since MULTI.

use tombolo_redis::protocol::{Command, Commands};
use tombolo_redis::spec::Spec;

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
            is_spoiled: false,
        }
    }
}
