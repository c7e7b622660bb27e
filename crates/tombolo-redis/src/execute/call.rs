//! Calls: commands that are encoded together, and executed in one transaction, usually by the
//! leader.
//!
//! Suppose that a client sends `INCR a` and `INCR b` to follower B, in an `ordered` table. Only the
//! leader, node A, may execute them:
//!
//! 1. B builds a [`Call`]: a [`CallHeader`] with the client's state, followed by the commands in
//!    RESP, as the client has sent them.
//! 2. A passes the call to [`serve`], which executes both commands in one transaction.
//! 3. B parses the result as a [`CallResponse`]. The replies are already in the client's protocol
//!    version, so B only copies them to the connection.
//!
//! A call consists of *steps*. A step is a single command, or all commands of one `EXEC`. A step is
//! atomic: if it cannot finish, it is undone, and the call stops before it. The response then has
//! fewer replies than the call had commands, and B sends the remaining commands again.
//!
//! A response is laid out as follows. The replies come first, so that they need not be copied.
//!
//! ```text
//! replies (RESP) | Trailer (postcard) | length of the trailer (u64, little-endian)
//! ```
//!
//! The end of this file has [`ChunkedRemoval`], which divides one large removal into several calls.

use serde::{Deserialize, Serialize};
use tombolo_data::Transaction;

use super::executor::{Executor, ExecutorHost, SideEffects};
use super::header::CallHeader;
use crate::command_table::CommandTable;
use crate::protocol::{
    Args, Commands, Failure, ReplyBuffer, UpcomingKeys, each_command, parse_i64,
};
use crate::spec::{CommandResult, Executed, Run, WRITE};

/// The name under which each node registers [`serve`] as a *procedure*: a function that other nodes
/// can ask it to run, by naming the function in a request.
pub const PROCEDURE: &str = "redis";

/// Once the replies of a call exceed this many bytes in total, its remaining commands are not
/// executed. This bounds the memory that a client can occupy by sending a long pipeline without
/// reading the replies.
pub const MAX_PIPELINE_REPLY_BYTES: usize = 256 * 1024;

/// A *call* that is being encoded: a header with a client's state, followed by some of that
/// client's commands. Usually a follower sends the call to the leader, which executes all of the
/// commands in one transaction, with [`serve`].
pub struct Call(ReplyBuffer);

impl Call {
    /// Begins a call without commands.
    pub fn new(header: &CallHeader<'_>) -> Call {
        Call::with_capacity(header, 0)
    }

    /// Like [`Call::new`], but reserves memory for `bytes` bytes of commands.
    pub fn with_capacity(header: &CallHeader<'_>, bytes: usize) -> Call {
        Call(ReplyBuffer::after(header.encode(Vec::with_capacity(256 + bytes))))
    }

    /// Adds a command.
    pub fn push(&mut self, args: Args<'_>) {
        self.0.strings(args.from(0));
    }

    /// Adds commands that are already encoded in RESP. The last one must be complete.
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

/// Executes the commands of a [`Call`], and returns the encoded [`CallResponse`].
///
/// A command that fails has no effect, and its reply is the error. As in Redis, the other commands
/// of its `EXEC` still run. An `EXEC` fails entirely only at a limit: if its writes do not fit into
/// memory, if its replies are too large, or if it does more work than the transaction's meter
/// allows.
///
/// The call stops early in three cases, and its remaining commands are not executed:
///
/// - A blocking command has found no element.
/// - The replies exceed [`MAX_PIPELINE_REPLY_BYTES`].
/// - The next step (a command or an `EXEC`) was undone, for example because it is too slow for this
///   thread, and must be repeated on another. If this happens to the first step, the response
///   contains only that failure.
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
        reply: ReplyBuffer::new(header.protocol),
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

/// The result of one step of a call, which is a single command or an entire `EXEC`.
///
/// - `Ok`: the call continues with its next step.
/// - `Err(None)`: this step counts as executed, but the call stops after it.
/// - `Err(Some(failure))`: this step was undone, and the call stops.
type StepResult = Result<(), Option<Failure>>;

/// A call that is being executed.
struct CallExecution<'e> {
    executor: Executor<'e>,
    reply: ReplyBuffer,
    /// The length of each reply so far.
    lengths: Vec<usize>,
    /// True if a command of the current step (one command, or one `EXEC`) has the flag `WRITE`.
    may_write: bool,
}

impl CallExecution<'_> {
    /// Runs all commands of the call, in atomic steps. The commands of one `EXEC`, whose byte range
    /// is in `header.execs`, are one step together. Every other command is a step of its own.
    fn run_all(&mut self, transaction: &mut Transaction<'_>, commands: &[u8]) -> StepResult {
        let part = |start, end: usize| commands.get(start..end.min(commands.len())).unwrap_or(&[]);
        let mut position = 0;
        for exec in &self.executor.header.execs {
            self.run_singly(transaction, part(position, exec.start))?;
            self.step(transaction, true, |this, txn| this.exec(txn, part(exec.start, exec.end)))?;
            position = exec.end;
        }
        self.run_singly(transaction, part(position, usize::MAX))
    }

    fn run_singly(&mut self, transaction: &mut Transaction<'_>, commands: &[u8]) -> StepResult {
        each_command(commands, |args| {
            self.step(transaction, false, |it, txn| it.command(txn, args))
        })
    }

    /// Runs one step, which is a command or an `EXEC`. If the step fails, removes its writes,
    /// replies and side effects.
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
        let result = transaction.attempt(|txn| {
            let executed = run(self, txn);
            // If a key has siblings and the table's conflict function gives no decision, a read
            // returns the newest sibling. A write that builds on that value would silently replace
            // the other siblings, so the step must fail. If this transaction may call the conflict
            // function, check for such a read now, so that only this step fails. A leader never
            // calls the conflict function for a forwarded call. It leaves the entire call to the
            // client's node instead.
            match txn.may_call_function().then(|| txn.check_decided()) {
                Some(Err(unresolved)) if self.may_write => Err(unresolved.into()),
                _ => executed,
            }
        });
        match result {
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

    /// Executes the commands of one `EXEC`. Their replies together must stay within the size limit.
    fn exec(&mut self, txn: &mut Transaction<'_>, commands: &[u8]) -> Result<Executed, Failure> {
        let limit = self.executor.header.max_reply;
        let start = self.reply.len();
        each_command(commands, |args| {
            // The first reply is exempt: it has already been checked against the limit for a single
            // command, which allows one value of any size.
            let is_first = self.reply.len() == start;
            self.command(txn, args)?;
            let fits = is_first || self.reply.len() - start <= limit;
            if fits { Ok(()) } else { Err(Failure::ReplyTooLarge(limit)) }
        })?;
        Ok(Executed::Replied)
    }

    /// Executes one command, and writes its reply or its error reply. Returns `Err` only for a
    /// failure that must also undo the rest of the command's `EXEC`, or that stops the call, such
    /// as `NeedsLongRun`.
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
            reply.error_bytes(&failure.to_bytes());
            Ok(Executed::Replied)
        })?;
        lengths.push(reply.len() - start);
        Ok(executed)
    }
}

// ---- The response to a call ---------------------------------------------------------------------

/// The part of a response that follows the replies, and says how the call has ended.
#[derive(Serialize, Deserialize)]
pub(super) enum Trailer {
    /// The call was executed, at least up to its first command or `EXEC`, or it was empty. The
    /// vector has the length of each reply in bytes. The length is 0 for a blocking command that
    /// found no element.
    Executed(Vec<usize>, SideEffects),
    /// A script has selected the database with this number before it used any key. The script was
    /// undone, and must run again in that database.
    OtherDatabase(u8),
    /// The call was undone, because it is too slow for a thread that also serves other clients. It
    /// must be sent again as a *long run*, which gets a thread that may block.
    NeedsLongRun,
    /// The call has failed with this error.
    Failed(String),
    /// The call was not executed, because blocked clients or a `MOVE` must use one of its keys
    /// first. It should be sent again in a moment.
    WaitersAhead,
}

impl Trailer {
    /// Returns the complete response: `replies`, this trailer, and the trailer's length.
    pub(super) fn append_to(&self, replies: Vec<u8>) -> Vec<u8> {
        let start = replies.len();
        let mut response =
            postcard::serialize_with_flavor(self, replies).expect("a vector takes any bytes");
        response.extend(((response.len() - start) as u64).to_le_bytes());
        response
    }
}

/// The decoded response to a [`Call`].
#[derive(Debug)]
pub struct CallResponse<'a> {
    /// The results of the commands that were executed, in their order.
    pub replies: CommandOutcomes<'a>,
    /// What the client's node must still count, log or send for these commands.
    pub side_effects: SideEffects,
}

impl<'a> CallResponse<'a> {
    /// Returns true if the encoded response says that the entire call has failed without any
    /// effect.
    pub fn has_failed(bytes: &[u8]) -> bool {
        let is_bare = bytes
            .split_last_chunk()
            .is_some_and(|(rest, length)| rest.len() as u64 == u64::from_le_bytes(*length));
        is_bare && CallResponse::parse(bytes).is_err()
    }

    /// Decodes the bytes that [`serve`] has returned.
    ///
    /// # Errors
    ///
    /// The failure of the call, if none of its commands took effect. An `UNCERTAIN` error if the
    /// response is damaged; the commands may then have taken effect or not.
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

/// An iterator over the results of the commands in a [`CallResponse`].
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

// ---- Removals in chunks -------------------------------------------------------------------------

/// Runs one large removal as several calls. The client's node keeps this state between the calls.
///
/// A transaction needs memory for each element that it removes. So on a node that is nearly full,
/// `LTRIM jobs 0 9` on a list of millions could fail, although it would free memory. The server
/// then repeats these steps, each of which removes one chunk:
///
/// 1. It sends [`next_call`](Self::next_call) to the node that executes the table's writes.
/// 2. That node runs [`ChunkedRemoval::serve`].
/// 3. The server passes the response to [`apply_response`](Self::apply_response).
///
/// The removal is not atomic: other clients may see it half done.
pub struct ChunkedRemoval {
    /// The encoded command that removes the remaining elements. Empty once the removal is complete.
    rest: Vec<u8>,
    /// Sum of the integer replies of the chunks so far.
    removed: i64,
}

impl ChunkedRemoval {
    /// The name under which each node registers [`ChunkedRemoval::serve`].
    pub const PROCEDURE: &str = "redis.portion";

    /// Begins a removal. The caller has checked its arguments and the client's permissions.
    pub fn new(args: Args<'_>) -> ChunkedRemoval {
        ChunkedRemoval { rest: encode(args), removed: 0 }
    }

    /// Returns the argument of the next call, or `None` once the reply is written.
    pub fn next_call(&self) -> Option<&[u8]> {
        Some(&self.rest[..]).filter(|rest| !rest.is_empty())
    }

    /// Removes one chunk of the elements that `command` removes. Returns the command that removes
    /// the remaining elements (empty if none are left), followed by an encoded [`CallResponse`] for
    /// the chunk.
    pub fn serve(txn: &mut Transaction<'_>, table: &CommandTable, command: &[u8]) -> Vec<u8> {
        // Run the chunk as an `EXEC`, because the executor lets a removal inside `EXEC` use memory
        // beyond the node's limit. Outside of `EXEC`, the executor would expect the removal to be
        // split instead.
        let mut call = Call::new(&CallHeader::default().for_exec());
        let mut rest = Vec::new();
        let Ok(()) = each_command::<std::convert::Infallible>(command, |args| {
            let spec =
                table.resolve(args).ok().flatten().filter(|spec| spec.accepts_arity(args.len()));
            // If the split fails, for example for a wrong type, run the command itself to get its
            // error reply.
            match spec.and_then(|spec| spec.split_removal?(txn, args).ok()?) {
                Some([first, then]) => {
                    call.push(first.args());
                    rest = encode(then.args());
                }
                None => call.push(args),
            }
            Ok(())
        });
        let mut response = postcard::to_vec(&rest).expect("a vector takes any bytes");
        response.extend(serve(txn, &ExecutorHost::new(table), call.bytes()));
        response
    }

    /// Processes the response for one chunk. After the last chunk, writes the reply of the entire
    /// removal, such as the total number of removed elements.
    ///
    /// # Errors
    ///
    /// If this chunk has failed. The elements of earlier chunks stay removed.
    pub fn apply_response(&mut self, response: &[u8], reply: &mut ReplyBuffer) -> CommandResult {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execute::{
        AclDenial, ClientContext, MonitoredCommand, NotificationMode, PendingMessage, ScriptSource,
        WaitQueueUpdate, WaitTicket, YieldPolicy,
    };
    use crate::protocol::Protocol;
    use std::time::Duration;

    include!("../../frozen/check.rs");

    const TICKET: WaitTicket = WaitTicket { rank: Some(4), node: 5, id: 6 };

    #[test]
    fn call_headers_are_frozen() {
        let script =
            ScriptSource { name: b"name", text: b"text", is_library: false, only_reads: true };
        let header = CallHeader {
            protocol: Protocol::Resp3,
            permissions: b"permissions",
            user: "ada".into(),
            tracks_reads: true,
            table_database: Some(1),
            selected: Some(2),
            monitor_limit: 3,
            max_reply: 4,
            time_limit: Some(Duration::from_millis(1_500)),
            execs: vec![5..6, 7..8],
            sources: vec![script],
            client: ClientContext::default(),
        };
        assert_frozen("redis-call", Call::new(&header).bytes());
        for (name, notifications, yield_policy) in [
            ("effects", NotificationMode::Effects, YieldPolicy::ToAll),
            ("commands", NotificationMode::Commands, YieldPolicy::ToNobody),
            ("move", NotificationMode::Move, YieldPolicy::ToMoves),
            ("copy", NotificationMode::Copy, YieldPolicy::ToAll),
            ("nothing", NotificationMode::Nothing, YieldPolicy::ToAll),
        ] {
            let client = ClientContext {
                notifications,
                unwanted: ClientContext::bit_of(b'g'),
                yield_policy,
                table: ClientContext::number_of("carts"),
                user: 3,
                is_unrestricted: true,
                ticket: Some(TICKET),
            };
            let header = CallHeader { client, max_reply: 7, ..CallHeader::default() };
            assert_frozen(&format!("redis-client-{name}"), Call::new(&header).bytes());
        }
        let procedures = [PROCEDURE, ChunkedRemoval::PROCEDURE, WaitQueueUpdate::PROCEDURE];
        assert_frozen("redis-procedures", procedures.join(" ").as_bytes());
    }

    #[test]
    fn responses_are_frozen() {
        let side_effects = SideEffects {
            hits: 1,
            misses: 2,
            denials: vec![AclDenial { reason: "key".into(), object: vec![3], is_of_script: true }],
            monitored: vec![MonitoredCommand { database: Some(4), args: vec![vec![5]] }],
            command_counts: vec![("get".into(), 6)],
            read_keys: vec![vec![7]],
            messages: vec![PendingMessage { is_shard: true, channel: vec![8], payload: vec![9] }],
            rank: Some(10),
        };
        for (name, trailer) in [
            ("executed", Trailer::Executed(vec![5], side_effects)),
            ("other-database", Trailer::OtherDatabase(1)),
            ("needs-long-run", Trailer::NeedsLongRun),
            ("failed", Trailer::Failed("no".into())),
            ("waiters-ahead", Trailer::WaitersAhead),
        ] {
            let response = trailer.append_to(b"+OK\r\n".to_vec());
            assert_frozen(&format!("redis-response-{name}"), &response);
        }
    }

    #[test]
    fn updates_of_wait_queues_are_frozen() {
        let keys = vec![vec![2]];
        let updates = [
            WaitQueueUpdate::Renew { table: 1, ticket: TICKET, keys, queue: vec![3] },
            WaitQueueUpdate::LockKey { table: 1, ticket: TICKET, key: vec![2] },
            WaitQueueUpdate::Leave(1),
        ];
        assert_frozen("redis-wait-queue-updates", &updates.map(|it| it.encode()).concat());
        assert_frozen("redis-wait-queue-busy", WaitQueueUpdate::BUSY);
    }
}
