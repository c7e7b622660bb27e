//! Calls: commands that are executed together in one transaction, mostly by the leader.
//!
//! A call is a [`CallHeader`], followed by the commands as a client sends them.

use serde::{Deserialize, Serialize};
use tombolo_data::Transaction;

use super::executor::{Executor, ExecutorHost};
use super::header::CallHeader;
use super::side_effects::SideEffects;
use crate::command_table::CommandTable;
use crate::protocol::{Args, Commands, Failure, Reply, UpcomingKeys, each_command, parse_i64};
use crate::spec::{CommandResult, Executed, Run, WRITE};

/// Name of the procedure that executes calls: [`serve`].
pub const PROCEDURE: &str = "redis";

/// Size of the replies after which a pipeline stops, in bytes. A client that does not read its
/// replies holds this memory.
pub const MAX_PIPELINE_REPLY_BYTES: usize = 256 * 1024;

/// A call that is being encoded.
pub struct Call(Reply);

impl Call {
    /// Begins a call without commands.
    pub fn new(header: &CallHeader<'_>) -> Call {
        Call::with_capacity(header, 0)
    }

    /// Does [`Call::new`], and reserves memory for commands of so many `bytes`.
    pub fn with_capacity(header: &CallHeader<'_>, bytes: usize) -> Call {
        Call(Reply::after(header.encode(Vec::with_capacity(256 + bytes))))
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

/// Executes the commands of a [`Call`], and returns the encoded [`CallResponse`](crate::Answer).
///
/// A command that fails has no effect, and its reply is the error. An EXEC fails as a whole if its
/// writes exceed the memory, its replies their limit, or its work the allowance of its meter.
///
/// The call stops after a blocking command that finds nothing, once it has [`MAX_PIPELINE_REPLY_BYTES`],
/// and before a command or EXEC that needs a call of its own. The other commands have not run. If
/// none has, the answer is the failure of the first.
pub fn serve(transaction: &mut Transaction<'_>, host: &ExecutorHost<'_>, call: &[u8]) -> Vec<u8> {
    let Some((header, commands)) = CallHeader::decode(call) else {
        let text = "ERR the leader could not decode the request, and did not execute it; run the \
                    same release of Tombolo on all nodes";
        return Trailer::Failed(text.to_owned()).append_to(Vec::new());
    };
    transaction.prefetch(UpcomingKeys::scan(commands).keys(commands));
    let executor = Executor::new(host, &header);
    let mut execution = CallExecution {
        executor,
        reply: Reply::new(header.protocol),
        lengths: Vec::new(),
        may_write: false,
    };
    let stopped = execution.run_all(transaction, commands);
    let CallExecution { executor, reply, lengths, .. } = execution;
    let side_effects = executor.side_effects;
    match stopped.err().flatten().filter(|_| lengths.is_empty()) {
        None => Trailer::Executed(lengths, side_effects).append_to(reply.into_bytes()),
        Some(Failure::WaitersAhead) => Trailer::WaitersAhead.append_to(Vec::new()),
        Some(Failure::OtherDatabase(number)) => {
            Trailer::OtherDatabase(number).append_to(Vec::new())
        }
        Some(Failure::NeedsLongRun) => Trailer::NeedsLongRun.append_to(Vec::new()),
        Some(failure) => Trailer::Failed(failure.to_string()).append_to(Vec::new()),
    }
}

/// An error if the call stops. It has the failure of the step that was undone, if one was.
type StepResult = Result<(), Option<Failure>>;

/// A call that is being executed.
struct CallExecution<'e> {
    executor: Executor<'e>,
    reply: Reply,
    /// The length of each reply so far.
    lengths: Vec<usize>,
    /// True if a command of the present step may write.
    may_write: bool,
}

impl CallExecution<'_> {
    fn run_all(&mut self, transaction: &mut Transaction<'_>, commands: &[u8]) -> StepResult {
        let part = |start, end: usize| commands.get(start..end.min(commands.len())).unwrap_or(&[]);
        let mut done = 0;
        for exec in &self.executor.header.execs {
            self.run_singly(transaction, part(done, exec.start))?;
            self.step(transaction, true, |this, txn| this.exec(txn, part(exec.start, exec.end)))?;
            done = exec.end;
        }
        self.run_singly(transaction, part(done, usize::MAX))
    }

    fn run_singly(&mut self, transaction: &mut Transaction<'_>, commands: &[u8]) -> StepResult {
        each_command(commands, |args| {
            self.step(transaction, false, |it, txn| it.command(txn, args))
        })
    }

    /// Runs a command or an EXEC, and undoes it if it fails.
    fn step(
        &mut self,
        transaction: &mut Transaction<'_>,
        is_exec: bool,
        run: impl FnOnce(&mut Self, &mut Transaction<'_>) -> Result<Executed, Failure>,
    ) -> StepResult {
        let start = self.reply.len();
        let count = self.lengths.len();
        let mark = self.executor.side_effects.mark();
        self.executor.is_exec = is_exec;
        self.executor.begin_step();
        self.may_write = false;
        let done = transaction.attempt(|txn| {
            let executed = run(self, txn);
            // An unresolved key fails only its own step. A leader does not ask the table's
            // function, and leaves the whole call to the client's node.
            match txn.may_call_function().then(|| txn.check_decided()) {
                Some(Err(unresolved)) if self.may_write => Err(unresolved.into()),
                _ => executed,
            }
        });
        match done {
            Ok(Executed::Replied) if self.reply.len() <= MAX_PIPELINE_REPLY_BYTES => Ok(()),
            Ok(_) => Err(None),
            Err(failure) => {
                self.reply.truncate(start);
                self.lengths.truncate(count);
                self.executor.side_effects.rewind(mark);
                Err(Some(failure))
            }
        }
    }

    fn exec(&mut self, txn: &mut Transaction<'_>, commands: &[u8]) -> Result<Executed, Failure> {
        let limit = self.executor.header.max_reply;
        let start = self.reply.len();
        each_command(commands, |args| {
            // The first reply was limited already, and may be one value that is larger.
            let is_first = self.reply.len() == start;
            self.command(txn, args)?;
            let fits = is_first || self.reply.len() - start <= limit;
            if fits { Ok(()) } else { Err(Failure::ReplyTooLarge(limit)) }
        })?;
        Ok(Executed::Replied)
    }

    /// Executes one command, and writes its reply or its error. Fails if no further one may run.
    fn command(&mut self, txn: &mut Transaction<'_>, args: Args<'_>) -> Result<Executed, Failure> {
        let CallExecution { executor, reply, lengths, may_write } = self;
        let is_exec = executor.is_exec;
        let start = reply.len();
        let executed = executor.resolve_command(args).and_then(|spec| {
            *may_write |= spec.has(WRITE);
            match (executor.run(txn, spec, args, reply)?, &spec.run) {
                // No other client can add an element during an EXEC, so the command does not wait.
                (Executed::WouldBlock, Run::Blocking(blocking)) if is_exec => {
                    (blocking.empty_reply)(reply);
                    Ok(Executed::Replied)
                }
                (executed, _) => Ok(executed),
            }
        });
        let executed = executed.or_else(|failure| {
            if failure.ends_call() || is_exec && matches!(failure, Failure::MemoryFull) {
                return Err(failure);
            }
            reply.error(&failure.to_string());
            Ok(Executed::Replied)
        })?;
        lengths.push(reply.len() - start);
        Ok(executed)
    }
}

// MERGED: The answer to a call: the replies as the client gets them, followed by a trailer and its length.

#[derive(Serialize, Deserialize)]
pub(super) enum Trailer {
    /// The length of each reply. It is 0 for a blocking command that found nothing.
    Executed(Vec<usize>, SideEffects),
    /// A script has to run in the database with this number.
    OtherDatabase(u8),
    /// The call has used up a fixed allowance of work.
    NeedsLongRun,
    /// The call has failed with this error.
    Failed(String),
    /// The call has to wait for other clients.
    WaitersAhead,
}

impl Trailer {
    /// Completes an answer that begins with `replies`.
    pub(super) fn append_to(&self, replies: Vec<u8>) -> Vec<u8> {
        let start = replies.len();
        let mut response = postcard::to_extend(self, replies).expect("a vector takes any bytes");
        response.extend(((response.len() - start) as u64).to_le_bytes());
        response
    }
}

/// The answer to a [`Call`](crate::Call).
#[derive(Debug)]
pub struct CallResponse<'a> {
    /// The results of the commands that were executed, in their order.
    pub replies: CommandOutcomes<'a>,
    /// The other effects of these commands.
    pub side_effects: SideEffects,
}

impl<'a> CallResponse<'a> {
    /// Returns true if the call has failed as a whole, and has done nothing.
    pub fn has_failed(bytes: &[u8]) -> bool {
        let is_bare = bytes
            .split_last_chunk()
            .is_some_and(|(rest, length)| rest.len() as u64 == u64::from_le_bytes(*length));
        is_bare && CallResponse::parse(bytes).is_err()
    }

    /// Reads what [`serve`](crate::serve) has returned.
    ///
    /// # Errors
    ///
    /// If the call has failed as a whole, and has written nothing. Also if the answer is damaged.
    pub fn parse(bytes: &'a [u8]) -> Result<CallResponse<'a>, Failure> {
        let damaged = || {
            Failure::other(
                "UNCERTAIN the leader's reply could not be decoded; the command may or may not \
                 have taken effect; read the key before retrying",
            )
        };
        let (rest, length) = bytes.split_last_chunk().ok_or_else(damaged)?;
        let start = (rest.len() as u64).checked_sub(u64::from_le_bytes(*length));
        let (rest, trailer) = rest.split_at(start.ok_or_else(damaged)? as usize);
        match postcard::from_bytes(trailer).map_err(|_| damaged())? {
            Trailer::Executed(lengths, side_effects) => {
                let total = lengths.iter().try_fold(0, |sum: usize, it| sum.checked_add(*it));
                total.filter(|total| *total == rest.len()).ok_or_else(damaged)?;
                Ok(CallResponse {
                    replies: CommandOutcomes { rest, lengths: lengths.into_iter() },
                    side_effects,
                })
            }
            Trailer::WaitersAhead => Err(Failure::WaitersAhead),
            Trailer::OtherDatabase(number) => Err(Failure::OtherDatabase(number)),
            Trailer::NeedsLongRun => Err(Failure::NeedsLongRun),
            Trailer::Failed(text) => Err(Failure::Other(text)),
        }
    }
}

/// The results of the commands of a call.
#[derive(Debug)]
pub struct CommandOutcomes<'a> {
    rest: &'a [u8],
    lengths: std::vec::IntoIter<usize>,
}

/// The result of one command of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutcome<'a> {
    /// The encoded reply, which may be an error.
    Replied(&'a [u8]),
    /// A blocking command found no element.
    WouldBlock,
}

impl<'a> Iterator for CommandOutcomes<'a> {
    type Item = CommandOutcome<'a>;

    fn next(&mut self) -> Option<CommandOutcome<'a>> {
        let reply = self.rest.split_off(..self.lengths.next()?)?;
        Some(if reply.is_empty() {
            CommandOutcome::WouldBlock
        } else {
            CommandOutcome::Replied(reply)
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.lengths.size_hint()
    }
}

impl ExactSizeIterator for CommandOutcomes<'_> {}

// MERGED: A removal that runs as several calls, because the memory is too short for one.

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
