//! A removal that runs as several calls, because the memory is too short for one.

use tombolo_data::Transaction;

use super::{
    answer::{Answer, Ended},
    call::{Call, serve},
    header::Header,
    host::Host,
};
use crate::{
    protocol::{Args, Commands, Failure, Reply, each_command, parse_i64},
    spec::Done,
    table::CommandTable,
};

/// The progress of a removal in portions, on the node of its client.
pub struct Portions {
    /// The encoded command that does the rest. Empty at the end.
    rest: Vec<u8>,
    removed: i64,
}

impl Portions {
    /// Name of the procedure that removes one portion: [`Portions::serve`].
    pub const PROCEDURE: &str = "redis.portion";

    /// Begins a removal whose arguments are valid, and whose rights were checked.
    pub fn new(args: Args<'_>) -> Portions {
        Portions { rest: encode(args), removed: 0 }
    }

    /// Returns the argument of the next call, or `None` once the reply is written.
    pub fn next_call(&self) -> Option<&[u8]> {
        Some(&self.rest[..]).filter(|rest| !rest.is_empty())
    }

    /// Removes one portion. The answer has the command for the rest, followed by an [`Answer`].
    pub fn serve(at: &mut Transaction<'_>, table: &CommandTable, command: &[u8]) -> Vec<u8> {
        // As an EXEC, which is not divided again.
        let mut call = Call::new(&Header::default().for_exec());
        let mut rest = Vec::new();
        let Ok(()) = each_command::<std::convert::Infallible>(command, |args| {
            let spec = table.resolve(args).ok().flatten().filter(|spec| spec.takes(args.len()));
            // A command that cannot be divided reports its own error.
            match spec.and_then(|spec| spec.divide?(at, args).ok()?) {
                Some([first, then]) => {
                    call.push(first.args());
                    rest = encode(then.args());
                }
                None => call.push(args),
            }
            Ok(())
        });
        let mut answer = postcard::to_extend(&rest, Vec::new()).expect("a vector takes any bytes");
        answer.extend(serve(at, &Host::new(table), call.bytes()));
        answer
    }

    /// Takes the answer to a call. After the last one, writes the reply of the whole removal.
    ///
    /// # Errors
    ///
    /// If this portion has failed. The earlier ones stay removed.
    pub fn answered(&mut self, answer: &[u8], reply: &mut Reply) -> Done {
        let damaged = || {
            Failure::other(
                "ERR the leader's reply could not be decoded; check that all nodes run the same \
                 release of Tombolo",
            )
        };
        let (rest, answer) = postcard::take_from_bytes(answer).map_err(|_| damaged())?;
        self.rest = rest;
        match Answer::parse(answer)?.replies.next() {
            Some(Ended::Replied([b'-', error @ .., _, _])) => {
                return Err(Failure::other(String::from_utf8_lossy(error)));
            }
            Some(Ended::Replied([b':', count @ .., _, _])) => {
                self.removed += parse_i64(count).ok_or_else(damaged)?;
                if self.rest.is_empty() {
                    reply.integer(self.removed);
                }
            }
            Some(Ended::Replied(status)) if self.rest.is_empty() => reply.raw(status),
            Some(Ended::Replied(_)) => {}
            Some(Ended::Nothing) | None => return Err(damaged()),
        }
        Ok(())
    }
}

fn encode(args: Args<'_>) -> Vec<u8> {
    let mut commands = Commands::default();
    commands.push(args.from(0));
    commands.into_bytes()
}
