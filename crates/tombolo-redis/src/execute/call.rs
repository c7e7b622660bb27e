//! Calls: commands that are executed together in one transaction, mostly by the leader.
//!
//! A call is a [`CallHeader`], followed by the commands as a client sends them.

use tombolo_data::Transaction;

use super::{answer::Trailer, executor::Executor, header::CallHeader, host::ExecutorHost};
use crate::{
    protocol::{Args, Failure, Reply, UpcomingKeys, each_command},
    spec::{Executed, Run, WRITE},
};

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
            match txn.asks().then(|| txn.check_decided()) {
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
