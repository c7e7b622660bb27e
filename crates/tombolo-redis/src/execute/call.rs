//! Calls: commands that are executed together in one transaction, mostly by the leader.
//!
//! A call is a [`Header`], followed by the commands as a client sends them.

use tombolo_data::Transaction;

use super::{answer::Trailer, executor::Executor, header::Header, host::Host};
use crate::{
    protocol::{Args, Failure, Reply, UpcomingKeys, each_command},
    spec::{Executed, Run, WRITE},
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
        Call::with_capacity(header, 0)
    }

    /// Does [`Call::new`], and reserves memory for commands of so many `bytes`.
    pub fn with_capacity(header: &Header<'_>, bytes: usize) -> Call {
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

/// Executes the commands of a [`Call`], and returns the encoded [`Answer`](crate::Answer).
///
/// A command that fails has no effect, and its reply is the error. An EXEC fails as a whole if its
/// writes exceed the memory, its replies their limit, or its work the allowance of its meter.
///
/// The call stops after a blocking command that finds nothing, once it has [`PIPELINE_REPLIES`],
/// and before a command or EXEC that needs a call of its own. The other commands have not run. If
/// none has, the answer is the failure of the first.
pub fn serve(transaction: &mut Transaction<'_>, host: &Host<'_>, call: &[u8]) -> Vec<u8> {
    let Some((header, commands)) = Header::decode(call) else {
        let text = "ERR the leader could not decode the request, and did not execute it; run the \
                    same release of Tombolo on all nodes";
        return Trailer::Failed(text.to_owned()).append_to(Vec::new());
    };
    transaction.prefetch(UpcomingKeys::scan(commands).keys(commands));
    let executor = Executor::new(host, &header);
    let mut serving = Serving {
        executor,
        reply: Reply::new(header.protocol),
        lengths: Vec::new(),
        may_write: false,
    };
    let stopped = serving.all(transaction, commands);
    let Serving { executor, reply, lengths, .. } = serving;
    let notes = executor.notes;
    match stopped.err().flatten().filter(|_| lengths.is_empty()) {
        None => Trailer::Done(lengths, notes).append_to(reply.into_bytes()),
        Some(Failure::Behind) => Trailer::Behind.append_to(Vec::new()),
        Some(Failure::Elsewhere(number)) => Trailer::Elsewhere(number).append_to(Vec::new()),
        Some(Failure::Long) => Trailer::Long.append_to(Vec::new()),
        Some(failure) => Trailer::Failed(failure.to_string()).append_to(Vec::new()),
    }
}

/// An error if the call stops. It has the failure of the step that was undone, if one was.
type GoesOn = Result<(), Option<Failure>>;

/// A call that is being executed.
struct Serving<'e> {
    executor: Executor<'e>,
    reply: Reply,
    /// The length of each reply so far.
    lengths: Vec<usize>,
    /// True if a command of the present step may write.
    may_write: bool,
}

impl Serving<'_> {
    fn all(&mut self, transaction: &mut Transaction<'_>, commands: &[u8]) -> GoesOn {
        let part = |start, end: usize| commands.get(start..end.min(commands.len())).unwrap_or(&[]);
        let mut done = 0;
        for exec in &self.executor.header.execs {
            self.each_alone(transaction, part(done, exec.start))?;
            self.step(transaction, true, |this, at| this.exec(at, part(exec.start, exec.end)))?;
            done = exec.end;
        }
        self.each_alone(transaction, part(done, usize::MAX))
    }

    fn each_alone(&mut self, transaction: &mut Transaction<'_>, commands: &[u8]) -> GoesOn {
        each_command(commands, |args| self.step(transaction, false, |it, at| it.command(at, args)))
    }

    /// Runs a command or an EXEC, and undoes it if it fails.
    fn step(
        &mut self,
        transaction: &mut Transaction<'_>,
        is_exec: bool,
        run: impl FnOnce(&mut Self, &mut Transaction<'_>) -> Result<Executed, Failure>,
    ) -> GoesOn {
        let start = self.reply.len();
        let count = self.lengths.len();
        let noted = self.executor.notes.mark();
        self.executor.is_exec = is_exec;
        self.executor.begin_step();
        self.may_write = false;
        let done = transaction.attempt(|at| {
            let executed = run(self, at);
            // An unresolved key fails only its own step. A leader does not ask the table's
            // function, and leaves the whole call to the client's node.
            match at.asks().then(|| at.check_decided()) {
                Some(Err(unresolved)) if self.may_write => Err(unresolved.into()),
                _ => executed,
            }
        });
        match done {
            Ok(Executed::Replied) if self.reply.len() <= PIPELINE_REPLIES => Ok(()),
            Ok(_) => Err(None),
            Err(failure) => {
                self.reply.truncate(start);
                self.lengths.truncate(count);
                self.executor.notes.rewind(noted);
                Err(Some(failure))
            }
        }
    }

    fn exec(&mut self, at: &mut Transaction<'_>, commands: &[u8]) -> Result<Executed, Failure> {
        let limit = self.executor.header.max_reply;
        let start = self.reply.len();
        each_command(commands, |args| {
            // The first reply was limited already, and may be one value that is larger.
            let is_first = self.reply.len() == start;
            self.command(at, args)?;
            let fits = is_first || self.reply.len() - start <= limit;
            if fits { Ok(()) } else { Err(Failure::ReplyTooLarge(limit)) }
        })?;
        Ok(Executed::Replied)
    }

    /// Executes one command, and writes its reply or its error. Fails if no further one may run.
    fn command(&mut self, at: &mut Transaction<'_>, args: Args<'_>) -> Result<Executed, Failure> {
        let Serving { executor, reply, lengths, may_write } = self;
        let is_exec = executor.is_exec;
        let start = reply.len();
        let executed = executor.admit(args).and_then(|spec| {
            *may_write |= spec.has(WRITE);
            match (executor.run(at, spec, args, reply)?, &spec.run) {
                // No other client can add an element during an EXEC, so the command does not wait.
                (Executed::Nothing, Run::Pop(pop)) if is_exec => {
                    (pop.nothing)(reply);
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
