//! Encodes the commands of clients as calls of the executor, and decodes its output into replies.

use super::executor::{self, needs_leader};
use crate::clients::{ClientBatch, SendMode};
use crate::reference::{Command, Reply, encode};
use tombolo_data::Order;

/// A script that runs each of its arguments as a command, and returns all replies.
const SCRIPT: &str = "local replies = {} \
    for at, line in ipairs(ARGV) do \
        local words = {} \
        for word in line:gmatch('%S+') do words[#words + 1] = word end \
        replies[at] = redis.pcall(unpack(words)) \
    end \
    return replies";

/// Encodes commands as the argument of [`executor::serve`].
pub(super) fn call(commands: &[Command], is_exec: bool) -> Vec<u8> {
    executor::call(commands.iter().map(|command| encode(command)), is_exec)
}

/// Decodes the output of [`executor::serve`].
pub(super) fn replies(output: &[u8]) -> Vec<Reply> {
    executor::replies(output, Reply::parse)
}

impl ClientBatch {
    /// Encodes the batch as the argument of [`executor::serve`].
    pub(super) fn call(&self) -> Vec<u8> {
        if self.mode != SendMode::Script {
            return call(&self.commands, self.mode != SendMode::Pipeline);
        }
        let head = ["EVAL", SCRIPT, "0"].map(str::to_string).into_iter();
        call(&[head.chain(self.commands.iter().map(|args| args.join(" "))).collect()], false)
    }

    /// Returns the reply to each command, given the output of [`executor::serve`].
    pub(super) fn replies(&self, output: &[u8]) -> Vec<Reply> {
        let all = replies(self.proposed.as_ref().map_or(output, |(_, output)| output));
        match &all[..] {
            [Reply::Array(of_script)] if self.mode == SendMode::Script => of_script.clone(),
            _ => all,
        }
    }

    /// Returns whether the commands must run on the leader, or wherever the table's consistency
    /// mode allows a write.
    pub(super) fn order(&self) -> Order {
        let is_local = self.mode == SendMode::Pipeline && !self.commands.iter().any(needs_leader);
        if is_local { Order::Table } else { Order::Leader }
    }
}
