//! The commands of clients as calls of the shipping executor, and its answers as replies.

use crate::clients::{Form, Work};
use crate::model::{Command, Reply, encode};
use std::sync::LazyLock;
use tombolo_data::{Order, Transaction};
use tombolo_redis::protocol::Command as Parsed;
use tombolo_redis::spec::Route;
use tombolo_redis::{Answer, Call, CommandTable, Ended, Header, Host};

static COMMANDS: LazyLock<CommandTable> = LazyLock::new(|| CommandTable::new([]));

/// A script that runs each of its arguments as a command, and returns all replies.
const SCRIPT: &str = "local replies = {} \
    for at, line in ipairs(ARGV) do \
        local words = {} \
        for word in line:gmatch('%S+') do words[#words + 1] = word end \
        replies[at] = redis.pcall(unpack(words)) \
    end \
    return replies";

/// The procedure that executes the commands of clients.
pub(crate) fn serve(transaction: &mut Transaction<'_>, call: &[u8]) -> Vec<u8> {
    tombolo_redis::serve(transaction, &Host::new(&COMMANDS), call)
}

/// Encodes commands as the argument of [`serve`].
pub(super) fn call(commands: &[Command], is_exec: bool) -> Vec<u8> {
    let alone = Header::default();
    let mut call = Call::new(&if is_exec { alone.for_exec() } else { alone });
    commands.iter().for_each(|command| call.push_raw(&encode(command)));
    call.into_bytes()
}

/// Decodes the answer of [`serve`].
pub(super) fn replies(answer: &[u8]) -> Vec<Reply> {
    let Answer { replies, .. } = Answer::parse(answer).expect("no call fails as a whole");
    let parse = |ended: Ended<'_>| match ended {
        Ended::Replied(bytes) => Reply::parse(bytes),
        Ended::Nothing => unreachable!("no command blocks"),
    };
    replies.map(parse).collect()
}

impl Work {
    /// Encodes the work as the argument of [`serve`].
    pub(super) fn call(&self) -> Vec<u8> {
        if self.form != Form::Script {
            return call(&self.commands, self.form != Form::Pipeline);
        }
        let head = ["EVAL", SCRIPT, "0"].map(str::to_string).into_iter();
        call(&[head.chain(self.commands.iter().map(|words| words.join(" "))).collect()], false)
    }

    /// Returns the reply to each command, given the answer of [`serve`].
    pub(super) fn replies(&self, answer: &[u8]) -> Vec<Reply> {
        let all = replies(self.proposed.as_ref().map_or(answer, |(_, answer)| answer));
        match &all[..] {
            [Reply::Array(of_script)] if self.form == Form::Script => of_script.clone(),
            _ => all,
        }
    }

    /// Returns the node that must execute the commands, according to their rows.
    pub(super) fn order(&self) -> Order {
        let needs_leader = |command: &Command| {
            let parsed: Parsed = command.iter().map(String::as_bytes).collect();
            let spec = COMMANDS.resolve(parsed.args()).ok().flatten().expect("a command of Redis");
            spec.route(parsed.args()) == Route::Leader
        };
        let is_local = self.form == Form::Pipeline && !self.commands.iter().any(needs_leader);
        if is_local { Order::Table } else { Order::Leader }
    }
}
