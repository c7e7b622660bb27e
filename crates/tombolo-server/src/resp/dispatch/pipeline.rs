//! Consecutive commands of one connection that are forwarded to the leader as one call. Otherwise
//! each write of a pipeline would cost a round trip.
//!
//! For example, a follower receives `SET a 1`, `GET a`, `INCR n` and `GET b` together. It parses
//! and checks each command once, and copies the client's bytes of the first three into a call. The
//! last read is faster on this node. When the leader has answered, the follower copies each reply
//! to the client. It remembers enough of each command to count it without a second parse.
//!
//! The leader runs the commands in their order, and each fails alone. So the replies are those that
//! the commands would get one by one. The first may be an EXEC, which brings the session's
//! transaction. A later transaction is forwarded too if it is in the input from its MULTI to its
//! EXEC, and has only commands that could be forwarded alone. It is queued as any other once the
//! call has been answered.

use std::ops::Range;
use std::sync::Arc;

use tombolo_node::{Refused, WriteError};
use tombolo_redis::protocol::{Args, Failure, Protocol, Reply};
use tombolo_redis::spec::{AT_ONCE, READ, Route, Spec, WRITE};
use tombolo_redis::{Call, Header, Notes, spec};

use super::checks::{begins_long, is_client_paused};
use super::ending::{Step, conclude, received, show_to_monitors};
use super::exec::Exec;
use super::queueing::{begin_transaction, queue};
use super::results::Results;
use crate::resp::commands::row::Run;
use crate::resp::commands::run_of;
use crate::resp::data::{Pace, ask_leader, header, pass_on, read, script_header};
use crate::resp::session::Session;
use crate::resp::sources::{Stored, check_arrived, writes};
use crate::resp::uses::Use;

/// Maximum number of commands that travel together. The leader runs them under the table's lock.
const MOST: usize = 512;

/// Size of the scripts and libraries that a pipeline carries, from which no more commands join.
const MOST_SOURCES: usize = 256 << 10;

/// Number of commands for which a pipeline reserves memory at once.
const USUAL_COMMANDS: usize = 16;

/// Commands for the leader.
#[derive(Default)]
pub(crate) struct Pipeline {
    /// All commands in the input, MULTI and EXEC included.
    joined: Vec<JoinedCommand>,
    /// The transaction of the first command, if that is EXEC.
    exec: Option<Exec>,
    /// The commands on data in the input, as the client has sent them.
    commands: Vec<u8>,
    /// The bytes of `commands` that belong to each transaction.
    execs: Vec<Range<usize>>,
    /// The transaction whose EXEC has not come yet.
    open: Option<Open>,
    /// The commands up to the last write. The reads behind it are faster on this node.
    travelling: Prefix,
    /// The texts that the commands name. `None` if no command is a script.
    stored: Option<Vec<Stored>>,
    /// True if no further command may join.
    is_closed: bool,
    /// True if a command revokes a lease. Only further `TOMBOLO LEASE` commands may join then,
    /// because the events of the lease's keys must precede those of later writes to these keys.
    has_revocation: bool,
}

/// What a pipeline remembers about one of its commands.
#[derive(Clone, Copy)]
struct JoinedCommand {
    spec: &'static Spec,
    /// The number of its bytes in the input.
    size: usize,
    /// The sign of a lock or a queue in its arguments.
    shown_use: Option<Use>,
}

/// A complete command in the input of a connection.
#[derive(Clone, Copy)]
pub(crate) struct ReceivedCommand<'a> {
    pub(crate) args: Args<'a>,
    /// The command as the client has sent it.
    pub(crate) bytes: &'a [u8],
}

struct Open {
    /// The place of its first command, in bytes.
    start: usize,
    writes: bool,
}

/// The first commands of a pipeline.
#[derive(Default)]
struct Prefix {
    commands: usize,
    bytes: usize,
}

/// The result of a pipeline's call.
pub(crate) enum Sent {
    Answered(Arc<[u8]>),
    /// A transaction has run no command on data, and has not failed.
    Idle,
    /// Nothing was done, and each command may still succeed alone.
    Undone(Failure),
    /// All commands have failed, or their outcome is unknown.
    Failed(Failure),
}

/// True if a transaction of this client needs nothing of its node beside the checks of each
/// command.
fn takes_transactions(session: &Session) -> bool {
    session.watches.tables().next().is_none()
        && session.tracking.is_none()
        && session.table.is_writable()
        && !session.table.is_paused()
        && session.check_not_typed().is_ok()
}

/// Returns true for `TOMBOLO LEASE`, whose subcommands touch no key.
fn is_lease_command(spec: &Spec) -> bool {
    spec.name == "tombolo|lease"
}

impl Pipeline {
    /// Begins a pipeline with the current command, which needs the leader or is EXEC. Further
    /// commands with up to `more_bytes` bytes in all may be offered.
    pub(crate) fn new(
        session: &mut Session,
        first: ReceivedCommand<'_>,
        more_bytes: usize,
    ) -> Pipeline {
        let spec = session.spec();
        let mut pipeline = Pipeline {
            joined: Vec::with_capacity(if more_bytes > 0 { USUAL_COMMANDS } else { 1 }),
            commands: Vec::with_capacity(first.bytes.len() + more_bytes),
            ..Pipeline::default()
        };
        if let Run::Exec = run_of(spec) {
            let exec = Exec::take(session);
            pipeline.is_closed = !exec.is_plain() || !takes_transactions(session);
            pipeline.exec = Some(exec);
            pipeline.join(session, spec, first);
            pipeline.let_all_travel();
            return pipeline;
        }
        assert!(session.queue.is_none(), "a command after MULTI is queued, and does not travel");
        // A NOLOOP client must learn for each write whether it has changed its keys.
        pipeline.is_closed = session.tracking.as_ref().is_some_and(|it| it.options.skips_own);
        pipeline.join(session, spec, first);
        pipeline.push(spec, first, Stored::named_by(&session.shared, spec, first.args), true);
        pipeline
    }

    /// Ends a pipeline that has had no effect, so that its first command can be attempted again.
    pub(crate) fn give_back(self, session: &mut Session) {
        self.exec.into_iter().for_each(|exec| exec.give_back(session));
    }

    /// Number of commands of the input that travel.
    pub(crate) fn len(&self) -> usize {
        self.travelling.commands
    }

    /// Returns the number of bytes that the command at `place` has in the input.
    pub(crate) fn size_of(&self, place: usize) -> usize {
        self.joined[place].size
    }

    /// Offers the client's next command. Returns false if the pipeline ends before it, for example
    /// because it would be refused or has to wait. It gets its turn in the dispatch afterwards.
    pub(crate) fn offer(&mut self, session: &Session, command: ReceivedCommand<'_>) -> bool {
        let args = command.args;
        let Ok(Some(spec)) = session.shared.commands.resolve(args) else {
            return false;
        };
        let may_join = !self.is_closed
            && (!self.has_revocation || is_lease_command(spec))
            && self.joined.len() < MOST
            && spec.takes(args.len())
            && session.permits(spec, args).is_ok()
            && !is_client_paused(session, spec, args);
        match run_of(spec) {
            _ if !may_join => false,
            Run::OnData => self.offer_on_data(session, spec, command),
            Run::Multi if self.open.is_none() && takes_transactions(session) => {
                self.join(session, spec, command);
                self.open = Some(Open { start: self.commands.len(), writes: false });
                true
            }
            Run::Exec => self.offer_exec(session, spec, command),
            _ => false,
        }
    }

    fn offer_on_data(
        &mut self,
        session: &Session,
        spec: &'static Spec,
        command: ReceivedCommand<'_>,
    ) -> bool {
        let args = command.args;
        // The queue of a transaction keeps the commands without keys for this node.
        if self.open.is_some() && !spec.has(READ | WRITE)
            || matches!(spec.route(args), Route::Transfer(_))
            || begins_long(session, spec, args)
            || check_arrived(&session.shared, spec, args).is_err()
        {
            return false;
        }
        // Monitors get the commands of a call's scripts right after its first command.
        if matches!(spec.run, spec::Run::Script(_)) && session.shared.monitors.are_there() {
            return false;
        }
        let stored = Stored::named_by(&session.shared, spec, args);
        let writes = writes(spec, args, stored.as_ref());
        // A client's cache is told of its reads on this node.
        let joins = writes || session.tracking.is_none();
        if joins {
            self.join(session, spec, command);
            self.push(spec, command, stored, writes);
        }
        joins
    }

    /// Ends the open transaction. Returns false if there is none, or it only reads.
    fn offer_exec(
        &mut self,
        session: &Session,
        exec: &'static Spec,
        command: ReceivedCommand<'_>,
    ) -> bool {
        let Some(open) = self.open.take().filter(|open| open.writes) else { return false };
        self.join(session, exec, command);
        self.execs.push(open.start..self.commands.len());
        self.let_all_travel();
        true
    }

    fn let_all_travel(&mut self) {
        self.travelling = Prefix { commands: self.joined.len(), bytes: self.commands.len() };
    }

    fn join(&mut self, session: &Session, spec: &'static Spec, command: ReceivedCommand<'_>) {
        let shown_use = session.shared.uses.shown_by(spec, command.args);
        self.joined.push(JoinedCommand { spec, size: command.bytes.len(), shown_use });
    }

    /// Adds the command on data that has joined last to the call.
    fn push(
        &mut self,
        spec: &'static Spec,
        ReceivedCommand { args, bytes }: ReceivedCommand<'_>,
        text: Option<Stored>,
        writes: bool,
    ) {
        self.commands.extend_from_slice(bytes);
        match &mut self.open {
            Some(open) => open.writes |= writes,
            None if writes => self.let_all_travel(),
            None => {}
        }
        self.has_revocation |= is_lease_command(spec) && args.has_option(2, "revoke");
        if let spec::Run::Script(kind) = spec.run {
            let stored = self.stored.get_or_insert_default();
            let is_library = kind == spec::ScriptKind::Function;
            if !stored.iter().any(|known| known.source().is_named(args.at(1), is_library)) {
                stored.extend(text);
                let bytes: usize = stored.iter().map(|it| it.source().text.len()).sum();
                self.is_closed |= stored.len() > 1 && bytes > MOST_SOURCES;
            }
        }
    }

    /// Executes the commands as one call in the selected table, or in that of the transaction.
    pub(crate) async fn send(
        &mut self,
        session: &mut Session,
        protocol: Protocol,
        pace: Pace,
    ) -> Sent {
        self.try_send(session, protocol, pace).await.unwrap_or_else(Sent::Undone)
    }

    async fn try_send(
        &mut self,
        session: &mut Session,
        protocol: Protocol,
        pace: Pace,
    ) -> Result<Sent, Failure> {
        if let Some(exec) = &mut self.exec {
            self.stored.get_or_insert_default().extend(exec.begin(session).await?);
        }
        let call = self.call(session, protocol, pace);
        let table = session.table.clone();
        let answer = match &self.exec {
            None => ask_leader(session, &table, &call, pace, &[]).await,
            Some(exec) if exec.queue().may_write() => {
                match exec.watches_for(session, &table).await? {
                    Some(watches) => ask_leader(session, &table, &call, pace, &watches).await,
                    None => Err(Refused::Changed.into()),
                }
            }
            Some(exec) => {
                let mut sent = Sent::Idle;
                if exec.queue().place.is_some() {
                    sent = Sent::Answered(read(session, &table, call, pace).await?);
                }
                if exec.watches_hold(session).await? {
                    return Ok(sent);
                }
                Err(Refused::Changed.into())
            }
        };
        Ok(match (answer, &mut self.exec) {
            (Ok(answer), _) => Sent::Answered(answer),
            (Err(WriteError::Refused(Refused::Changed)), Some(exec)) => {
                exec.abort();
                Sent::Idle
            }
            (Err(error @ (WriteError::NoLeader | WriteError::NoMajority(_))), _) => {
                Sent::Failed(session.shared.failure_of(error))
            }
            (Err(error), _) if error.is_undone() => Sent::Undone(session.shared.failure_of(error)),
            (Err(error), _) => Sent::Failed(session.shared.failure_of(error)),
        })
    }

    /// Encodes the commands that travel, behind those of the session's transaction.
    fn call(&self, session: &Session, protocol: Protocol, pace: Pace) -> Call {
        let source = if pace == Pace::Long { Stored::source } else { Stored::reference };
        let rights = self.stored.as_ref().map(|_| session.rights());
        let header = match rights.as_ref().zip(self.stored.as_ref()) {
            None => header(session, protocol),
            Some((rights, stored)) => {
                script_header(session, protocol, rights, stored.iter().map(source))
            }
        };
        let queued = self.exec.as_ref().map(|exec| exec.queue().on_data.bytes());
        let shift = queued.map_or(0, <[u8]>::len);
        let later = self.execs.iter().map(|exec| shift + exec.start..shift + exec.end);
        let execs = queued.map(|_| 0..shift).into_iter().chain(later).collect();
        let header = Header { execs, manners: session.manners(), ..header };
        let mut call = Call::with_capacity(&header, shift + self.travelling.bytes);
        call.push_raw(queued.unwrap_or_default());
        call.push_raw(&self.commands[..self.travelling.bytes]);
        call
    }

    /// Does what the commands of the session's transaction have left to this node.
    pub(crate) async fn take_notes(&mut self, session: &mut Session, notes: &Notes) {
        if let Some(exec) = &mut self.exec {
            exec.take_notes(session, notes).await;
        }
    }

    /// Returns true if the call has reached the command at `place`. `ran` has the results of the
    /// commands on data from there on.
    pub(crate) fn has_reached(
        &self,
        session: &Session,
        place: usize,
        ran: &mut Results<'_>,
    ) -> bool {
        place < self.len() && (ran.has_more() || session.queue.is_some())
    }

    /// Ends the command at `place` with the next results of `ran`. The first one is the current
    /// command. The others pass here in the place of [`begin`](super::begin).
    ///
    /// `parse` returns the command's arguments, which only monitors and transactions need.
    pub(crate) async fn end_command<'a>(
        &mut self,
        session: &mut Session,
        place: usize,
        parse: impl FnOnce() -> Args<'a>,
        ran: &mut Results<'_>,
        reply: &mut Reply,
    ) -> Step {
        assert!(place < self.len(), "only a command that has travelled gets its reply here");
        let JoinedCommand { spec, shown_use, .. } = self.joined[place];
        let start = reply.begin(usize::MAX);
        if place > 0 {
            received(session, Some(spec));
            shown_use.into_iter().for_each(|found| session.report_use(found));
            let is_queued = session.queue.is_some() && !spec.has(AT_ONCE);
            if is_queued || session.shared.monitors.are_there() {
                let args = parse();
                show_to_monitors(session, spec, args);
                if is_queued {
                    let queued = queue(session, Ok(spec), args, reply);
                    return conclude(session, queued, start, reply);
                }
            }
            session.meter.starts(&session.shared.statistics, spec);
        }
        let ended = match run_of(spec) {
            Run::Multi => begin_transaction(session, reply),
            Run::Exec => {
                let exec = self.exec.take().unwrap_or_else(|| Exec::take(session));
                exec.end(session, ran, reply).await.map(|()| Step::Done)
            }
            _ => ran.check().map(|()| {
                let replied = ran.take().inspect(|replied| pass_on(session, spec, replied, reply));
                if replied.is_some() { Step::Done } else { Step::Empty }
            }),
        };
        conclude(session, ended, start, reply)
    }
}
