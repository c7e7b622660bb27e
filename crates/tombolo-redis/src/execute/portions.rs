//! A removal that runs as several calls, because the memory is too short for one.

use tombolo_data::Transaction;

use super::{
    answer::{CallResponse, CommandOutcome},
    call::{Call, serve},
    header::CallHeader,
    host::ExecutorHost,
};
use crate::{
    protocol::{Args, Commands, Failure, Reply, each_command, parse_i64},
    spec::CommandResult,
    table::CommandTable,
};

/// The progress of a removal in portions, on the node of its client.
pub struct ChunkedRemoval {
    /// The encoded command that does the rest. Empty at the end.
    rest: Vec<u8>,
    removed: i64,
}

impl ChunkedRemoval {
    /// Name of the procedure that removes one portion: [`ChunkedRemoval::serve`].
    pub const PROCEDURE: &str = "redis.portion";

    /// Begins a removal whose arguments are valid, and whose rights were checked.
    pub fn new(args: Args<'_>) -> ChunkedRemoval {
        ChunkedRemoval { rest: encode(args), removed: 0 }
    }

    /// Returns the argument of the next call, or `None` once the reply is written.
    pub fn next_call(&self) -> Option<&[u8]> {
        Some(&self.rest[..]).filter(|rest| !rest.is_empty())
    }

    /// Removes one portion. The answer has the command for the rest, followed by an [`CallResponse`].
    pub fn serve(txn: &mut Transaction<'_>, table: &CommandTable, command: &[u8]) -> Vec<u8> {
        // As an EXEC, which is not divided again.
        let mut call = Call::new(&CallHeader::default().for_exec());
        let mut rest = Vec::new();
        let Ok(()) = each_command::<std::convert::Infallible>(command, |args| {
            let spec =
                table.resolve(args).ok().flatten().filter(|spec| spec.accepts_arity(args.len()));
            // A command that cannot be divided reports its own error.
            match spec.and_then(|spec| spec.split_removal?(txn, args).ok()?) {
                Some([first, then]) => {
                    call.push(first.args());
                    rest = encode(then.args());
                }
                None => call.push(args),
            }
            Ok(())
        });
        let mut response =
            postcard::to_extend(&rest, Vec::new()).expect("a vector takes any bytes");
        response.extend(serve(txn, &ExecutorHost::new(table), call.bytes()));
        response
    }

    /// Takes the answer to a call. After the last one, writes the reply of the whole removal.
    ///
    /// # Errors
    ///
    /// If this portion has failed. The earlier ones stay removed.
    pub fn apply_response(&mut self, response: &[u8], reply: &mut Reply) -> CommandResult {
        let damaged = || {
            Failure::other(
                "ERR the leader's reply could not be decoded; check that all nodes run the same \
                 release of Tombolo",
            )
        };
        let (rest, response) = postcard::take_from_bytes(response).map_err(|_| damaged())?;
        self.rest = rest;
        match CallResponse::parse(response)?.replies.next() {
            Some(CommandOutcome::Replied([b'-', error @ .., _, _])) => {
                return Err(Failure::other(String::from_utf8_lossy(error)));
            }
            Some(CommandOutcome::Replied([b':', count @ .., _, _])) => {
                self.removed += parse_i64(count).ok_or_else(damaged)?;
                if self.rest.is_empty() {
                    reply.integer(self.removed);
                }
            }
            Some(CommandOutcome::Replied(status)) if self.rest.is_empty() => reply.raw(status),
            Some(CommandOutcome::Replied(_)) => {}
            Some(CommandOutcome::WouldBlock) | None => return Err(damaged()),
        }
        Ok(())
    }
}

fn encode(args: Args<'_>) -> Vec<u8> {
    let mut commands = Commands::default();
    commands.push(args.from(0));
    commands.into_bytes()
}
