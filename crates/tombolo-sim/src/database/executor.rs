//! Connects the simulator to the production executor of Redis commands, in `tombolo-redis`.

use crate::reference::{Command, Reply};
use std::sync::LazyLock;
use tombolo_data::Transaction;
use tombolo_redis::protocol::Command as Parsed;
use tombolo_redis::spec::Route;
use tombolo_redis::{Call, CallHeader, CallResponse, CommandOutcome, CommandTable, ExecutorHost};

static COMMANDS: LazyLock<CommandTable> = LazyLock::new(|| CommandTable::new([]));

/// Returns the name under which [`serve`] is registered as a procedure on the leader.
pub(super) fn procedure() -> &'static str {
    tombolo_redis::PROCEDURE
}

/// The procedure that executes the commands of clients.
pub(crate) fn serve(transaction: &mut Transaction<'_>, call: &[u8]) -> Vec<u8> {
    tombolo_redis::serve(transaction, &ExecutorHost::new(&COMMANDS), call)
}

/// Joins encoded commands into the argument of [`serve`].
pub(super) fn call(commands: impl Iterator<Item = Vec<u8>>, is_exec: bool) -> Vec<u8> {
    let alone = CallHeader::default();
    let mut call = Call::new(&if is_exec { alone.for_exec() } else { alone });
    commands.for_each(|command| call.push_raw(&command));
    call.into_bytes()
}

/// Splits the output of [`serve`] into one reply for each command, and parses each.
pub(super) fn replies(output: &[u8], parse: fn(&[u8]) -> Reply) -> Vec<Reply> {
    let CallResponse { replies, .. } =
        CallResponse::parse(output).expect("no call fails as a whole");
    let reply = |ended: CommandOutcome<'_>| match ended {
        CommandOutcome::Replied(bytes) => parse(bytes),
        CommandOutcome::WouldBlock => unreachable!("no command blocks"),
    };
    replies.map(reply).collect()
}

/// Tests if the command table says that a command must run on the leader.
pub(super) fn needs_leader(command: &Command) -> bool {
    let parsed: Parsed = command.iter().map(String::as_bytes).collect();
    let spec = COMMANDS.resolve(parsed.args()).ok().flatten().expect("a command of Redis");
    spec.route(parsed.args()) == Route::Leader
}
