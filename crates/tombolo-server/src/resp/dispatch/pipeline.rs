//! Forwards consecutive commands of one connection to the leader in one request, named a *call*.
//!
//! Without this, each write of a client's pipeline would cost a round trip between nodes.
//!
//! For example, a follower receives `SET a 1`, `GET a`, `INCR n` and `GET b` together. It checks
//! each command, and copies the client's bytes of the first three into a call. `GET a` is forwarded
//! too, because it must run between the two writes. `GET b` is not, because the follower can serve
//! it faster. The leader runs the commands in order, each as its own transaction, and returns their
//! encoded replies. The follower copies those to the client.
//!
//! The connection drives a [`Pipeline`] in four steps: [`new`](Pipeline::new) with the current
//! command, [`offer`](Pipeline::offer) for each further command, [`send`](Pipeline::send), and
//! [`end_command`](Pipeline::end_command) for each reply.
//!
//! Invariant: the client gets the same replies as if each command had been forwarded alone.
//!
//! # Transactions
//!
//! The first command may be an `EXEC`, which brings the commands that the session has queued. A
//! later transaction joins too, on three conditions: all of it from `MULTI` to `EXEC` has arrived,
//! it writes, and each of its commands could be forwarded alone. Its commands pass through the
//! session's queue afterwards, when the replies are written, so that the client still gets `QUEUED`
//! for each.

use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use tombolo_node::{Refused, WriteError};
use tombolo_redis::protocol::{Args, Failure, Protocol, ReplyBuffer};
use tombolo_redis::spec::{self, CommandResult, NOT_QUEUED, READ, Route, Spec, WRITE};
use tombolo_redis::{Call, CallHeader, CommandOutcome, CommandOutcomes, SideEffects};

use super::exec::ExecState;
use super::{
    Step, begin_transaction, begins_long, finish_attempt, is_client_paused, queue_command,
    show_to_monitors,
};
use crate::resp::commands::entry::Handler;
use crate::resp::commands::handler_of;
use crate::resp::execute::{RunLength, forward_call, header, read, relay_reply, script_header};
use crate::resp::risky_uses::RiskyUse;
use crate::resp::scripts::{StoredScript, check_function_synced, writes};
use crate::resp::session::Session;

/// Maximum number of commands in one pipeline. It bounds the time for which the leader is locked.
const MAX_COMMANDS: usize = 512;

/// Total size of a pipeline's scripts and libraries above which no more commands join.
const MAX_SOURCE_BYTES: usize = 256 << 10;

/// Number of commands for which a pipeline allocates memory in advance.
const PREALLOCATED_COMMANDS: usize = 16;

/// Consecutive commands of one client that are forwarded to the leader in one request, a *call*.
///
/// Invariant: `forwarded` is a prefix of `joined` and of `commands`. It has at least the first
/// command, and never ends inside a transaction.
#[derive(Default)]
pub(crate) struct Pipeline {
    /// All commands that were accepted into the pipeline, including `MULTI` and `EXEC`.
    joined: Vec<JoinedCommand>,
    /// The transaction of the first command, if that is EXEC.
    exec: Option<ExecState>,
    /// The data commands among `joined`, exactly as the client has sent them.
    commands: Vec<u8>,
    /// The range in `commands` of each complete transaction.
    execs: Vec<Range<usize>>,
    /// The transaction whose `MULTI` is in the pipeline, but whose `EXEC` is not yet.
    open: Option<OpenTransaction>,
    /// The part that is really forwarded: everything up to the last write. Trailing reads are
    /// faster on this node.
    forwarded: PipelinePrefix,
    /// The scripts and libraries that the commands name. `None` if no command is a script.
    stored: Option<Vec<StoredScript>>,
    /// True if no further command may join.
    is_closed: bool,
    /// True if a command of the pipeline revokes a lease. Only further `TOMBOLO LEASE` commands may
    /// join then, because the keyspace notifications for the lease's keys must precede those of
    /// later writes to the same keys.
    has_revocation: bool,
}

impl Pipeline {
    /// Begins a pipeline with the current command, which is `EXEC` or needs the leader.
    /// `more_bytes` is the size of the further commands for which memory is allocated in advance.
    pub(crate) fn new(
        session: &mut Session,
        first: ReceivedCommand<'_>,
        more_bytes: usize,
    ) -> Pipeline {
        let spec = session.spec();
        let mut pipeline = Pipeline {
            joined: Vec::with_capacity(if more_bytes > 0 { PREALLOCATED_COMMANDS } else { 1 }),
            commands: Vec::with_capacity(first.bytes.len() + more_bytes),
            ..Pipeline::default()
        };
        if let Handler::Exec = handler_of(spec) {
            let exec = ExecState::take(session);
            pipeline.is_closed = !exec.is_plain() || !takes_transactions(session);
            pipeline.exec = Some(exec);
            pipeline.join(session, spec, first);
            pipeline.forward_all();
            return pipeline;
        }
        assert!(session.queue().is_none(), "a command after MULTI is queued, and does not travel");
        // A client with `CLIENT TRACKING … NOLOOP` must get no invalidations for its own writes.
        // Telling those from others needs the id of each write, so forward one at a time.
        pipeline.is_closed = session.tracking().is_some_and(|it| it.options.no_loop);
        pipeline.join(session, spec, first);
        pipeline.push(
            spec,
            first,
            StoredScript::named_by(session.server(), spec, first.args),
            true,
        );
        pipeline
    }

    /// Discards a pipeline that has had no effect. If its first command is `EXEC`, the session gets
    /// the transaction back for another attempt.
    pub(crate) fn restore_transaction(self, session: &mut Session) {
        self.exec.into_iter().for_each(|exec| exec.restore_transaction(session));
    }

    /// Returns the number of commands that are forwarded.
    pub(crate) fn len(&self) -> usize {
        self.forwarded.commands
    }

    /// Returns the size in the input of the command at `index`, in bytes.
    pub(crate) fn size_of(&self, index: usize) -> usize {
        self.joined[index].size
    }

    /// Offers the client's next command. Returns false if the pipeline ends before that command,
    /// for example because it would be refused or has to wait. It is then dispatched normally
    /// afterwards.
    pub(crate) fn offer(&mut self, session: &Session, command: ReceivedCommand<'_>) -> bool {
        let args = command.args;
        let Ok(Some(spec)) = session.server().commands().resolve(args) else {
            return false;
        };
        let may_join = !self.is_closed
            && (!self.has_revocation || is_lease_command(spec))
            && self.joined.len() < MAX_COMMANDS
            && spec.accepts_arity(args.len())
            && session.permits(spec, args).is_ok()
            && !is_client_paused(session, spec, args);
        match handler_of(spec) {
            _ if !may_join => false,
            Handler::Data => self.offer_data_command(session, spec, command),
            Handler::Multi if self.open.is_none() && takes_transactions(session) => {
                self.join(session, spec, command);
                self.open = Some(OpenTransaction { start: self.commands.len(), writes: false });
                true
            }
            Handler::Exec => self.offer_exec(session, spec, command),
            _ => false,
        }
    }

    fn offer_data_command(
        &mut self,
        session: &Session,
        spec: &'static Spec,
        command: ReceivedCommand<'_>,
    ) -> bool {
        let args = command.args;
        // Inside `MULTI`, a command without keys runs on this node, so its transaction cannot join.
        if self.open.is_some() && !spec.has(READ | WRITE)
            || matches!(spec.route(args), Route::Transfer(_))
            || begins_long(session, spec, args)
            || check_function_synced(session.server(), spec, args).is_err()
        {
            return false;
        }
        // `MONITOR` shows the commands of all scripts in a call right after the call's first
        // command. So while a monitor is active, a script must be first in its call, or its
        // commands would appear out of order.
        if matches!(spec.run, spec::Run::Script(_))
            && session.server().clients().monitors().is_active()
        {
            return false;
        }
        let stored = StoredScript::named_by(session.server(), spec, args);
        let writes = writes(spec, args, stored.as_ref());
        // A read of a client with a cache must run on this node, where its keys are tracked.
        let joins = writes || session.tracking().is_none();
        if joins {
            self.join(session, spec, command);
            self.push(spec, command, stored, writes);
        }
        joins
    }

    /// Adds the `EXEC` of the open transaction. Returns false if there is no such transaction, or
    /// it only reads.
    fn offer_exec(
        &mut self,
        session: &Session,
        exec: &'static Spec,
        command: ReceivedCommand<'_>,
    ) -> bool {
        let Some(open) = self.open.take().filter(|open| open.writes) else { return false };
        self.join(session, exec, command);
        self.execs.push(open.start..self.commands.len());
        self.forward_all();
        true
    }

    /// Extends the forwarded prefix to all commands that have joined so far.
    fn forward_all(&mut self) {
        self.forwarded = PipelinePrefix { commands: self.joined.len(), bytes: self.commands.len() };
    }

    fn join(&mut self, session: &Session, spec: &'static Spec, command: ReceivedCommand<'_>) {
        debug_assert!(self.joined.len() < MAX_COMMANDS, "`offer` limits the pipeline");
        let risky_use = session.server().usage_detector().detect(spec, command.args);
        self.joined.push(JoinedCommand { spec, size: command.bytes.len(), risky_use });
    }

    /// Appends the data command that has just joined to the bytes of the call.
    fn push(
        &mut self,
        spec: &'static Spec,
        ReceivedCommand { args, bytes }: ReceivedCommand<'_>,
        text: Option<StoredScript>,
        writes: bool,
    ) {
        self.commands.extend_from_slice(bytes);
        match &mut self.open {
            Some(open) => open.writes |= writes,
            None if writes => self.forward_all(),
            None => {}
        }
        self.has_revocation |= is_lease_command(spec) && args.has_option(2, "revoke");
        if let spec::Run::Script(kind) = spec.run {
            let stored = self.stored.get_or_insert_default();
            let is_library = kind == spec::ScriptKind::Function;
            if !stored.iter().any(|known| known.source().is_named(args.at(1), is_library)) {
                stored.extend(text);
                let bytes: usize = stored.iter().map(|it| it.source().text.len()).sum();
                self.is_closed |= stored.len() > 1 && bytes > MAX_SOURCE_BYTES;
            }
        }
    }

    /// Executes the commands as one call, in the selected table or in that of the transaction. The
    /// call goes to the leader, unless it is a transaction that only reads.
    pub(crate) async fn send(
        &mut self,
        session: &mut Session,
        protocol: Protocol,
        length: RunLength,
    ) -> CallOutcome {
        self.try_send(session, protocol, length).await.unwrap_or_else(CallOutcome::NoEffect)
    }

    async fn try_send(
        &mut self,
        session: &mut Session,
        protocol: Protocol,
        length: RunLength,
    ) -> Result<CallOutcome, Failure> {
        if let Some(exec) = &mut self.exec {
            self.stored.get_or_insert_default().extend(exec.begin(session).await?);
        }
        let call = self.call(session, protocol, length);
        let table = session.table().clone();
        let result = match &self.exec {
            None => forward_call(session, &table, &call, length, &[]).await,
            Some(exec) if exec.queue().may_write() => {
                match exec.watches_for(session, &table).await? {
                    Some(watches) => forward_call(session, &table, &call, length, &watches).await,
                    None => Err(Refused::Changed.into()),
                }
            }
            Some(exec) => {
                let mut sent = CallOutcome::Idle;
                if exec.queue().target.is_some() {
                    sent = CallOutcome::Replied(read(session, &table, call, length).await?);
                }
                if exec.watches_are_unchanged(session).await? {
                    return Ok(sent);
                }
                Err(Refused::Changed.into())
            }
        };
        Ok(match (result, &mut self.exec) {
            (Ok(result), _) => CallOutcome::Replied(result),
            (Err(WriteError::Refused(Refused::Changed)), Some(exec)) => {
                exec.abort();
                CallOutcome::Idle
            }
            (Err(error @ (WriteError::NoLeader | WriteError::NoMajority(_))), _) => {
                CallOutcome::Failed(session.server().failure_of(error))
            }
            (Err(error), _) if error.is_undone() => {
                CallOutcome::NoEffect(session.server().failure_of(error))
            }
            (Err(error), _) => CallOutcome::Failed(session.server().failure_of(error)),
        })
    }

    /// Encodes the call: the session's transaction, if any, and then the forwarded commands.
    fn call(&self, session: &Session, protocol: Protocol, length: RunLength) -> Call {
        let source =
            if length == RunLength::Long { StoredScript::source } else { StoredScript::reference };
        let permissions = self.stored.as_ref().map(|_| session.encoded_permissions());
        let header = match permissions.as_ref().zip(self.stored.as_ref()) {
            None => header(session, protocol),
            Some((permissions, stored)) => {
                script_header(session, protocol, permissions, stored.iter().map(source))
            }
        };
        let queued = self.exec.as_ref().map(|exec| exec.queue().data_commands.bytes());
        debug_assert!(self.forwarded.commands > 0, "the current command is always forwarded");
        debug_assert!(self.execs.iter().all(|exec| exec.end <= self.forwarded.bytes));
        let shift = queued.map_or(0, <[u8]>::len);
        let later = self.execs.iter().map(|exec| shift + exec.start..shift + exec.end);
        let execs = queued.map(|_| 0..shift).into_iter().chain(later).collect();
        let header = CallHeader { execs, client: session.client_context(), ..header };
        let mut call = Call::with_capacity(&header, shift + self.forwarded.bytes);
        call.push_raw(queued.unwrap_or_default());
        call.push_raw(&self.commands[..self.forwarded.bytes]);
        call
    }

    /// If the pipeline begins with `EXEC`: registers the keys that the transaction's scripts have
    /// read for `CLIENT TRACKING`, and publishes the scripts' messages.
    pub(crate) async fn apply_side_effects(
        &mut self,
        session: &mut Session,
        side_effects: &SideEffects,
    ) {
        if let Some(exec) = &mut self.exec {
            exec.apply_side_effects(session, side_effects).await;
        }
    }

    /// Returns true if the command at `index` gets its reply from this call. `results` has the
    /// replies that are not taken yet.
    pub(crate) fn has_reached(
        &self,
        session: &Session,
        index: usize,
        results: &mut CallResults<'_>,
    ) -> bool {
        index < self.len() && (results.has_more() || session.queue().is_some())
    }

    /// Writes the reply of the command at `index`, from the next entries of `results`.
    ///
    /// Only the first command has been through [`begin`](super::begin). For the others, this
    /// function does the bookkeeping of `begin`, such as statistics and `MONITOR`. `parse` returns
    /// the command's arguments, which only monitors and transactions need.
    pub(crate) async fn end_command<'a>(
        &mut self,
        session: &mut Session,
        index: usize,
        parse: impl FnOnce() -> Args<'a>,
        results: &mut CallResults<'_>,
        reply: &mut ReplyBuffer,
    ) -> Step {
        assert!(index < self.len(), "only a command that has travelled gets its reply here");
        let JoinedCommand { spec, risky_use, .. } = self.joined[index];
        let start = reply.begin(usize::MAX);
        if index > 0 {
            session.receive_command(Some(spec));
            risky_use.into_iter().for_each(|found| session.report_use(found));
            let is_queued = session.queue().is_some() && !spec.has(NOT_QUEUED);
            if is_queued || session.server().clients().monitors().is_active() {
                let args = parse();
                show_to_monitors(session, spec, args);
                if is_queued {
                    let queued = queue_command(session, Ok(spec), args, reply);
                    return finish_attempt(session, queued, start, reply);
                }
            }
            session.start_command(spec);
        }
        let ended = match handler_of(spec) {
            Handler::Multi => begin_transaction(session, reply),
            Handler::Exec => {
                let exec = self.exec.take().unwrap_or_else(|| ExecState::take(session));
                exec.end(session, results, reply).await.map(|()| Step::Done)
            }
            _ => results.check().map(|()| {
                let replied =
                    results.take().inspect(|replied| relay_reply(session, spec, replied, reply));
                if replied.is_some() { Step::Done } else { Step::NoElement }
            }),
        };
        finish_attempt(session, ended, start, reply)
    }
}

/// What a pipeline remembers about a command, so that it need not parse the command again.
#[derive(Clone, Copy)]
struct JoinedCommand {
    spec: &'static Spec,
    /// The size of the command in the input, in bytes.
    size: usize,
    /// Set if the command looks like a lock or a job queue.
    risky_use: Option<RiskyUse>,
}

/// A complete command in the input of a connection.
#[derive(Clone, Copy)]
pub(crate) struct ReceivedCommand<'a> {
    pub(crate) args: Args<'a>,
    /// The command as the client has sent it.
    pub(crate) bytes: &'a [u8],
}

struct OpenTransaction {
    /// The offset of the transaction's first command in [`Pipeline::commands`].
    start: usize,
    writes: bool,
}

/// The length of a prefix of a pipeline, in commands and in bytes of data commands.
#[derive(Default)]
struct PipelinePrefix {
    commands: usize,
    bytes: usize,
}

/// The outcome of a pipeline's call.
pub(crate) enum CallOutcome {
    /// The call has run. These are its encoded replies.
    Replied(Arc<[u8]>),
    /// An `EXEC` has run no data command: the transaction had none, or a watched key has changed.
    Idle,
    /// The call was refused without any effect. Each command may still succeed alone.
    NoEffect(Failure),
    /// All commands have failed, or their outcome is unknown.
    Failed(Failure),
}

/// Returns true if this client's transactions may be forwarded in one pipeline with other commands.
/// They may not if `EXEC` needs extra work on this node, such as checking watched keys or
/// registering keys for `CLIENT TRACKING`, or if the table cannot take the write now.
fn takes_transactions(session: &Session) -> bool {
    session.watches().tables().next().is_none()
        && session.tracking().is_none()
        && session.table().is_writable()
        && !session.table().is_paused()
        && session.check_not_typed().is_ok()
}

/// Returns true for `TOMBOLO LEASE`, whose subcommands touch no key.
fn is_lease_command(spec: &Spec) -> bool {
    spec.name == "tombolo|lease"
}

/// The results of a call, which its data commands take one by one.
pub(crate) enum CallResults<'a> {
    /// The encoded replies of the commands that have run.
    Replies(Peekable<CommandOutcomes<'a>>),
    /// The failure of the first command or transaction, if any. The commands behind it have not
    /// run.
    First(Option<Failure>),
    /// The entire call has failed. Every command gets this error, because the client expects one
    /// reply for each.
    All(String),
}

impl<'a> CallResults<'a> {
    /// Returns the error if the next command or transaction has failed as a whole.
    pub(super) fn check(&mut self) -> CommandResult {
        match self {
            CallResults::Replies(_) => Ok(()),
            CallResults::First(failure) => failure.take().map_or(Ok(()), Err),
            CallResults::All(error) => Err(Failure::other(&**error)),
        }
    }

    /// Takes the reply of the next command. Returns `None` for a blocking command that found no
    /// element.
    pub(super) fn take(&mut self) -> Option<&'a [u8]> {
        let CallResults::Replies(replies) = self else { return None };
        match replies.next()? {
            CommandOutcome::Replied(replied) => Some(replied),
            CommandOutcome::WouldBlock => None,
        }
    }

    /// Returns true if the next command has a reply. A blocking command that found no element does
    /// not count: it is dispatched again by itself, and waits then.
    pub(super) fn has_more(&mut self) -> bool {
        match self {
            CallResults::Replies(replies) => {
                matches!(replies.peek(), Some(CommandOutcome::Replied(_)))
            }
            CallResults::First(_) => false,
            CallResults::All(_) => true,
        }
    }
}
