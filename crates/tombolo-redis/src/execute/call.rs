//! Calls: commands that are executed together in one transaction, mostly by the leader.
//!
//! A call is a [`Header`], followed by the commands as a client sends them.

use tombolo_data::Transaction;

use super::{answer::Trailer, executor::Executor, header::Header, notes::Notes};
use crate::{
    protocol::{Args, Failure, Reply, each_command},
    spec::{Executed, Run},
    table::CommandTable,
};

/// Name of the procedure that executes calls: [`serve`].
pub const PROCEDURE: &str = "redis";

/// Size of the replies after which a pipeline stops, in bytes. A client that does not read its
/// replies holds this memory.
pub const PIPELINE_REPLIES: usize = 256 * 1024;

/// A call that is being encoded.
pub struct Call(Reply);

impl Call {
    /// Begins a call without commands.
    pub fn new(header: &Header<'_>) -> Call {
        let bytes = postcard::to_extend(header, Vec::with_capacity(256));
        Call(Reply::after(bytes.expect("a vector takes any bytes")))
    }

    /// Adds a command.
    pub fn push(&mut self, args: Args<'_>) {
        self.0.strings(args.from(0));
    }

    /// Adds whole commands that are encoded already.
    pub fn push_raw(&mut self, commands: &[u8]) {
        self.0.raw(commands);
    }

    /// Size of the call in bytes.
    #[expect(clippy::len_without_is_empty, reason = "a call has at least its header")]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The encoded call.
    pub fn bytes(&self) -> &[u8] {
        self.0.bytes()
    }

    /// Returns the encoded call.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0.into_bytes()
    }
}

/// Executes the commands of a [`Call`], and returns the encoded [`Answer`](crate::Answer).
///
/// A command that fails has no effect, and its reply is the error. An EXEC fails as a whole if its
/// writes exceed the memory, its replies their limit, or its work the allowance of its
/// meter. A pipeline stops after a blocking command that finds nothing, once it has
/// [`PIPELINE_REPLIES`], and before a command that needs a call of its own; its other commands have
/// not run. A long script ends once `is_killed` returns true.
pub fn serve(
    transaction: &mut Transaction<'_>,
    table: &CommandTable,
    call: &[u8],
    is_killed: &dyn Fn() -> bool,
) -> Vec<u8> {
    let Ok((header, commands)) = postcard::take_from_bytes::<Header<'_>>(call) else {
        let text = "ERR the leader cannot read the request; run one version on all nodes";
        return Trailer::Failed(text.to_owned()).append_to(Vec::new());
    };
    let mut notes = Notes::default();
    let mut executor = Executor::new(table, &header, &mut notes, is_killed);
    let mut reply = Reply::new(header.protocol);
    let mut lengths = Vec::new();
    let stopped = each_command(commands, |args| {
        let start = reply.len();
        let noted = executor.notes.mark();
        let executed =
            reply_to(&mut executor, transaction, args, &mut reply).map_err(|failure| {
                executor.notes.rewind(noted);
                (header.is_exec || lengths.is_empty()).then_some(failure)
            })?;
        lengths.push(reply.len() - start);
        match header.is_exec {
            // The first reply was limited already, and may be one value that is larger.
            true if start > 0 && reply.len() > header.max_reply => {
                Err(Some(Failure::ReplyTooLarge(header.max_reply)))
            }
            false if executed == Executed::Nothing || reply.len() > PIPELINE_REPLIES => Err(None),
            _ => Ok(()),
        }
    });
    drop(executor);
    let Err(Some(failure)) = stopped else {
        return Trailer::Done(lengths, notes).append_to(reply.into_bytes());
    };
    // The leader commits the transaction's writes whatever the answer is.
    transaction.roll_back();
    match failure {
        Failure::Elsewhere(number) => Trailer::Elsewhere(number).append_to(Vec::new()),
        Failure::Long => Trailer::Long.append_to(Vec::new()),
        failure => Trailer::Failed(failure.to_string()).append_to(Vec::new()),
    }
}

/// Executes one command of a call, and writes its reply or its error.
///
/// # Errors
///
/// If no further command of the call may run.
fn reply_to(
    executor: &mut Executor<'_>,
    transaction: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Executed, Failure> {
    let is_exec = executor.header.is_exec;
    executor.has_begun &= is_exec;
    let executed = executor.admit(args).and_then(|spec| {
        match (executor.run(transaction, spec, args, reply)?, &spec.run) {
            // No other client can add an element during an EXEC, so the command does not wait.
            (Executed::Nothing, Run::Pop(pop)) if is_exec => {
                (pop.nothing)(reply);
                Ok(Executed::Replied)
            }
            (executed, _) => Ok(executed),
        }
    });
    match executed {
        Ok(_) => executed,
        Err(ref failure) if failure.ends_call() => executed,
        Err(Failure::MemoryFull) if is_exec => executed,
        Err(failure) => {
            reply.error(&failure.to_string());
            Ok(Executed::Replied)
        }
    }
}
