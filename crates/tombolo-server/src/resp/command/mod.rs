//! Execution of commands.
//!
//! Each file implements a group of commands. A command function parses the arguments, executes, and
//! writes the reply. A command that has to wait returns [`Slow`] instead, and the connection
//! finishes it with [`finish`].

use std::{ops::Bound, time::Duration};

use tombolo::raw::{RESERVED, RawTable};
use tombolo::{Ack, Declaration, Kind};

use super::{
    changes::Classes,
    failure::{Failure, quoted},
    parser::{Args, Command},
    reply::{Protocol, Reply},
    session::Session,
};

mod acl;
mod across;
mod atomic;
mod bags;
mod call;
mod category;
mod census;
mod client_pause;
mod clients;
mod config;
mod conflicts;
mod consistent;
mod diagnostics;
mod dump;
mod expiry;
mod flush;
mod functions;
mod greeting;
mod group;
mod info;
mod inside;
mod introspection;
mod keys;
mod keyspace;
mod kill;
mod large;
mod lcs;
mod lookup;
mod multi;
mod ordered;
mod pause;
mod pause_budget;
mod pubsub;
mod ranges;
mod receipts;
mod records;
mod rename;
mod rows;
mod scan;
mod scripts;
mod sequence;
mod set;
mod spec;
mod strings;
mod tables;
#[cfg(test)]
pub(crate) mod tests;
mod tracking;
mod types;
mod wait;

pub(crate) use call::procedure;
pub(crate) use category::Category;
pub(crate) use client_pause::ClientPause;
pub(crate) use config::TABLE_SETTING;
pub(crate) use group::Group;
pub(crate) use large::LargeCommand;
pub(crate) use lookup::{all_commands, by_number, named, positions};
pub(crate) use multi::{Queue, Watch};
pub(crate) use pause::TimedPause;
pub(crate) use pause_budget::PauseBudget;
pub(crate) use rows::COMMANDS;
pub(crate) use sequence::{Admission, Sequence};
pub(crate) use spec::{ADMIN, NO_AUTH, READ, Spec, WRITE};
pub(crate) use tracking::Tracking;
pub(crate) use types::cleaning::run as clean;

/// Next step of a connection after a command.
pub(crate) enum Flow {
    /// Execute the next command.
    Next,
    /// Send the replies and close the connection.
    Close,
    /// Finish this command first. Its reply is not written yet.
    Slow(Slow),
}

/// The rest of a command that has to wait, or that is too long for one step.
pub(crate) enum Slow {
    /// Selects a numbered table that may not exist yet.
    Select(u8),
    /// Selects a table that another node has just created.
    SelectNew(RawTable),
    Create {
        name: String,
        declaration: Declaration,
        /// Database number that the table gets.
        index: Option<u8>,
    },
    Keys {
        pattern: Vec<u8>,
        /// True if the answer has the form of that of SCAN.
        as_scan: bool,
    },
    /// DEL or UNLINK of large collections.
    Delete(Command),
    /// Any other command whose writes exceed one batch.
    Large(Command),
    /// FLUSHDB of the selected table.
    Flush,
    FlushAll,
    /// The refusal of a wrong password.
    WrongPassword,
    /// A change of users on all nodes.
    Users(acl::Change),
    /// A change of the keyspace notifications on all nodes.
    Notify(Classes),
    SetRange(Box<ranges::SetRange>),
    Wait {
        peers: usize,
        timeout: Duration,
    },
    WaitFor {
        ack: Ack,
        timeout: Duration,
    },
    Range(Box<Range>),
    /// The EXEC of a queued transaction.
    Exec(Box<multi::Exec>),
    Eval(Box<scripts::Eval>),
    LoadScript(Vec<u8>),
    /// Stores the script of a command that was queued after MULTI.
    QueueScript(Vec<u8>),
    /// A change of the libraries of functions.
    Functions(functions::Change),
    /// COPY or MOVE to another database.
    Transfer(Box<across::Transfer>),
    /// An atomic operation that the island's leader executes.
    Atomic(Box<atomic::AtomicOperation>),
    /// A command on typed keys that the leader executes, or that waits for members.
    Typed(Box<types::waiting::Request>),
    /// A write to a paused table, a command during CLIENT PAUSE, or a command blocked by a large
    /// command.
    Paused(Command),
}

impl Slow {
    /// True if the command waits for something that other nodes or clients have to do.
    pub(crate) fn waits(&self) -> bool {
        match self {
            Slow::Wait { .. } | Slow::WaitFor { .. } | Slow::Paused(_) => true,
            Slow::Typed(request) => request.waits(),
            _ => false,
        }
    }

    /// True if the command only has to travel to the leader, so that others may travel with it.
    pub(crate) fn is_for_leader(&self) -> bool {
        matches!(self, Slow::Atomic(_) | Slow::Typed(_)) && !self.waits()
    }
}

impl Session {
    /// True if a command may skip the normal path to join a batch for the leader. A command that is
    /// forbidden or has to wait may not.
    fn may_batch(&self, spec: &'static Spec, args: Args<'_>) -> bool {
        self.permits(spec, args).is_ok()
            && !self.table.is_paused()
            && !self.shared.client_pause.holds(self, spec, args)
            && !self.shared.large.holds(&self.table, spec, args)
    }
}

/// Shows monitors a command that has joined a batch for the leader.
pub(crate) fn show_batched(session: &Session, args: Args<'_>) {
    if let Some((_, spec)) = lookup::find(args.at(0)) {
        session.show_to_monitors(spec, args);
    }
}

/// Arguments of TOMBOLO RANGE.
pub(crate) struct Range {
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    /// Descending order.
    back: bool,
    limit: usize,
}

type CommandResult = Result<Flow, Failure>;

/// Executes a command and writes its reply, unless the command is [`Slow`].
pub(crate) fn execute(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Flow {
    let start = reply.begin(session.shared.settings.max_reply);
    let done = attempt(session, args, reply);
    if matches!(done, Ok(Flow::Slow(Slow::Paused(_)))) {
        // A write may hit the pause after writing part of its reply. Discard that part, because the
        // command will run again.
        reply.truncate(start);
    }
    conclude(session, done, start, reply)
}

/// Returns the next step after a command. An error replaces the reply from offset `start` on.
fn conclude(session: &Session, done: CommandResult, start: usize, reply: &mut Reply) -> Flow {
    match done {
        Ok(flow) if !reply.has_overflowed() => flow,
        Ok(_) => {
            let limit = session.shared.settings.max_reply;
            refuse(session, &Failure::ReplyTooLarge(limit), start, reply)
        }
        Err(failure) => refuse(session, &failure, start, reply),
    }
}

/// Replaces the reply from `start` on by an error.
fn refuse(session: &Session, failure: &Failure, start: usize, reply: &mut Reply) -> Flow {
    session.failed(failure);
    reply.truncate(start);
    reply.error(&failure.to_string());
    Flow::Next
}

/// Finishes a command that has to wait, and writes its reply. After a pause, the result may be
/// another wait.
pub(crate) async fn finish(slow: Slow, session: &mut Session, reply: &mut Reply) -> Flow {
    let start = reply.begin(session.shared.settings.max_reply);
    let done = match slow {
        Slow::Paused(waiting) => {
            let done = pause::execute_in_turn(session, &waiting, reply).await;
            // After a pause the command may have to wait for something else, so this can be any
            // next step.
            return conclude(session, done, start, reply);
        }
        Slow::Select(database) => greeting::select_created(session, database, reply).await,
        Slow::SelectNew(table) => greeting::select_new(session, table, reply).await,
        Slow::Create { name, declaration, index } => {
            tables::create_now(session, &name, declaration, index, reply).await
        }
        Slow::Keys { pattern, as_scan } => {
            scan::keys_in_steps(session, &pattern, as_scan, reply).await
        }
        Slow::Delete(keys) => types::deleting::delete_in_steps(session, keys.args(), reply).await,
        Slow::Large(command) => large::execute(session, command, reply).await,
        Slow::Flush => flush::flush_selected(session, reply).await,
        Slow::WrongPassword => greeting::refuse_login(session).await,
        Slow::Users(change) => acl::change_now(session, change, reply).await,
        Slow::Notify(classes) => session.notify_of(classes).await.map(|()| reply.ok()),
        Slow::FlushAll => flush::flush_numbered(session, reply).await,
        Slow::SetRange(range) => ranges::write_now(session, *range, reply).await,
        Slow::Wait { peers, timeout } => wait::wait_now(session, peers, timeout, reply).await,
        Slow::WaitFor { ack, timeout } => receipts::wait_now(session, ack, timeout, reply).await,
        Slow::Exec(exec) => multi::exec_now(session, *exec, reply).await,
        Slow::Eval(eval) => scripts::eval_now(session, *eval, reply).await,
        Slow::LoadScript(source) => scripts::load_now(session, &source, reply).await,
        Slow::QueueScript(source) => scripts::queue_now(session, &source, reply).await,
        Slow::Functions(change) => functions::change_now(session, change, reply).await,
        Slow::Transfer(transfer) => across::transfer(session, *transfer, reply).await,
        Slow::Atomic(operation) => atomic::ask_leader(session, *operation, reply).await,
        Slow::Typed(request) => types::waiting::finish(session, *request, reply).await,
        Slow::Range(range) => ordered::range_in_steps(session, *range, reply).await,
    };
    conclude(session, done.map(|()| Flow::Next), start, reply)
}

/// Name of the command with this number, for the last command in CLIENT LIST.
pub(crate) fn name_of(number: u16) -> &'static str {
    lookup::by_number(number).map_or("NULL", |spec| spec.name)
}

/// Refuses a command that was too large to be read.
pub(crate) fn refuse_unread(session: &mut Session, failure: &Failure, reply: &mut Reply) {
    session.received(u16::MAX);
    if let Some(queue) = &mut session.queue {
        queue.spoil();
    }
    session.wanted.begin();
    let start = reply.len();
    refuse(session, failure, start, reply);
    session.wanted.end(reply, start);
}

fn attempt(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    // Reset the current command, so that an unknown name is not charged to the previous command.
    session.received(u16::MAX);
    let found = lookup::resolve(args).and_then(|found| {
        let Some((number, spec)) = found else { return Ok(None) };
        session.received(number);
        check(session, spec, args, reply.protocol).map(|()| Some(spec))
    });
    // As in Redis, EXEC executes nothing if one of the commands before it was refused.
    if let (Some(queue), Err(_) | Ok(None)) = (&mut session.queue, &found) {
        queue.spoil();
    }
    let Some(spec) = found? else { return unknown(args) };
    if !session.in_turn {
        session.show_to_monitors(spec, args);
    }
    if session.queue.is_some() && !spec.has(spec::AT_ONCE) {
        let queued = multi::queue(session, spec, args, reply);
        if let (Some(queue), Err(_)) = (&mut session.queue, &queued) {
            queue.spoil();
        }
        return queued;
    }
    session.starts(spec);
    let is_held = session.shared.client_pause.holds(session, spec, args)
        || session.shared.large.holds(&session.table, spec, args);
    if is_held && !session.in_turn {
        return Ok(Flow::Slow(Slow::Paused(args.from(0).collect())));
    }
    let writes = spec.has(spec::WRITE) && !session.in_turn;
    if writes && session.table.is_paused() {
        return pause::wait_in_line(session, args);
    }
    // Keys with this prefix hold the members of collections, which clients must not touch directly.
    if spec.keys_of(args).any(|key| key.starts_with(&RESERVED)) {
        return Err(Failure::Reserved);
    }
    let reads_several = consistent::reads_several_keys(spec, args);
    let run = if reads_several { consistent::read } else { function_for(session, spec, args) };
    let done = match session.tracking {
        None => run(session, args, reply),
        Some(_) => tracking::run(session, &spec.run_by(run), args, reply),
    };
    match done {
        // The table was paused after the check above.
        Err(Failure::Paused) if writes => pause::wait_in_line(session, args),
        Err(Failure::WrongPassword) => Ok(Flow::Slow(Slow::WrongPassword)),
        done => done,
    }
}

/// Returns the function that executes a command, given the types of its keys.
#[inline]
fn function_for(session: &Session, spec: &Spec, args: Args<'_>) -> spec::Run {
    let is_typed = !spec.has(spec::ANY_TYPE) && types::concerns(session, spec, args);
    if is_typed { types::execute } else { spec.run }
}

/// Checks if this connection can execute a command now.
fn check(
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
    protocol: Protocol,
) -> Result<(), Failure> {
    if !spec.takes(args.len()) {
        return Err(Failure::Arity(spec.name));
    }
    if !session.login.is_unrestricted && !spec.has(spec::NO_AUTH) {
        session.authorize(spec, args)?;
    }
    if !spec.has(spec::LISTENING) && session.listening.restricts(protocol) {
        return Err(Failure::Listening(spec.name));
    }
    // A table that waits for its first sync would show too few records. Redis reports the same
    // error while it loads its data file, so clients know how to handle it.
    if spec.has(spec::READ | spec::WRITE) && !session.table.is_writable() {
        session.open_again()?;
    }
    match session.kind {
        Kind::Bag if spec.has(spec::VALUES) => Err(Failure::NeedsValues),
        _ => Ok(()),
    }
}

fn unknown(args: Args<'_>) -> CommandResult {
    let name = args.at(0);
    if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
        // This is an HTTP request. A web page can make a browser send one here, with commands in
        // its body. So close the connection before the body is read.
        tracing::warn!(
            "closed a Redis connection that sent an HTTP request, maybe a cross-site attack"
        );
        return Ok(Flow::Close);
    }
    let mut shown = String::new();
    for arg in args.from(1) {
        if shown.len() >= 128 {
            break;
        }
        shown += &format!("'{}' ", quoted(arg, 128 - shown.len()));
    }
    let name = quoted(name, 128);
    let text = format!("ERR unknown command '{name}', with args beginning with: {shown}");
    Err(Failure::Other(text))
}
