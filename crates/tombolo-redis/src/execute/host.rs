//! The node on which commands are executed.

use super::waiters::WaitQueues;
use crate::table::CommandTable;

/// Everything that the executor asks of its own node.
#[derive(Clone, Copy)]
pub struct ExecutorHost<'a> {
    /// The commands that the node knows.
    pub commands: &'a CommandTable,
    /// Returns true once a long script must end.
    pub is_killed: &'a dyn Fn() -> bool,
    /// Returns the text for a [`ScriptSource::REFERENCE`](crate::Source::REFERENCE), if the node has it.
    /// It is asked only if this thread has not compiled that text.
    pub text_of: &'a dyn Fn(&[u8]) -> Option<Vec<u8>>,
    /// The lines of waiting clients, if the node keeps any.
    pub wait_queues: Option<&'a WaitQueues>,
}

impl<'a> ExecutorHost<'a> {
    /// A node that stores no texts, ends no script, and keeps no lines.
    #[inline]
    pub fn new(commands: &'a CommandTable) -> ExecutorHost<'a> {
        ExecutorHost { commands, is_killed: &|| false, text_of: &|_| None, wait_queues: None }
    }
}
