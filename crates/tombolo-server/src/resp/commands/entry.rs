//! The command table entry of a server command: its [`Spec`], and the function that runs it.
//!
//! An entry is built with [`now`] for a plain function, with [`later`] for an `async fn` that waits
//! briefly, and with [`waits`] for one that waits as long as the client asks. A handler writes its
//! reply and returns `Ok(())`. If it returns a failure, the dispatch replaces the partial reply
//! with that error.

use std::pin::Pin;

use tombolo_redis::glob::Matcher;
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer};
use tombolo_redis::spec::{CommandResult, Spec};

use crate::resp::session::Session;

/// A handler that has written its reply when it returns.
pub(crate) type SyncHandler = fn(&mut Session, Args<'_>, &mut ReplyBuffer) -> CommandResult;
/// A handler that may wait. [`boxed`] makes one from an `async fn`.
pub(crate) type AsyncHandler =
    for<'a> fn(&'a mut Session, Args<'a>, &'a mut ReplyBuffer) -> BoxedResult<'a>;
pub(crate) type BoxedResult<'a> = Pin<Box<dyn Future<Output = CommandResult> + Send + 'a>>;

/// Makes an [`AsyncHandler`] from an `async fn`.
macro_rules! boxed {
    ($run:path) => {
        |session, args, reply| Box::pin($run(session, args, reply))
    };
}
pub(crate) use boxed;

/// How the dispatch runs a command.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// The command never waits.
    Now(SyncHandler),
    /// The command waits briefly, for example for other nodes.
    Later(AsyncHandler),
    /// The command waits as long as the client asks, like `WAIT`. Earlier replies are sent first,
    /// and the command is cancelled if the client disconnects.
    Waits(AsyncHandler),
    /// `MULTI`, after which the dispatch queues commands.
    Multi,
    /// `EXEC`, which runs the queued commands.
    Exec,
    /// A data command of `tombolo_redis`, which runs in a transaction on the selected table.
    Data,
}

/// The command table entry of a server command.
pub(crate) struct CommandEntry {
    pub(super) spec: Spec,
    pub(super) run: Handler,
    /// Returns the position of the first argument that may be a password. The slow log and
    /// `MONITOR` redact the arguments from there on.
    pub(crate) secret_from: fn(Args<'_>) -> Option<usize>,
    /// The position of an argument that is a script's text, as in `SCRIPT LOAD`. Inside `MULTI`,
    /// that script is stored before `EXEC` runs, because a queued `EVALSHA` may name it.
    pub(crate) script_at: Option<usize>,
    /// Maximum size of the command in bytes, 16 KiB by default. A data command is stopped if it
    /// does too much work, but a server command is not. So only this size limits its work.
    pub(crate) max_bytes: usize,
    /// True if a preceding `CLIENT CACHING` skips this command, and applies to the next command
    /// instead.
    pub(crate) keeps_caching: bool,
}

impl CommandEntry {
    pub(super) const fn secret_from(
        self,
        secret_from: fn(Args<'_>) -> Option<usize>,
    ) -> CommandEntry {
        CommandEntry { secret_from, ..self }
    }

    pub(super) const fn script_at(self, position: usize) -> CommandEntry {
        CommandEntry { script_at: Some(position), ..self }
    }

    /// Raises the size limit of the command. Its work must be at most proportional to its size.
    pub(super) const fn takes_mib(self, mebibytes: usize) -> CommandEntry {
        CommandEntry { max_bytes: mebibytes << 20, ..self }
    }

    pub(super) const fn keeps_caching(self) -> CommandEntry {
        CommandEntry { keeps_caching: true, ..self }
    }
}

const fn entry(run: Handler, spec: Spec) -> CommandEntry {
    CommandEntry {
        spec,
        run,
        secret_from: |_| None,
        script_at: None,
        max_bytes: 16 << 10,
        keeps_caching: false,
    }
}

pub(super) const fn help(spec: Spec) -> CommandEntry {
    now(help_text, spec)
}

pub(super) const fn now(run: SyncHandler, spec: Spec) -> CommandEntry {
    entry(Handler::Now(run), spec)
}

pub(super) const fn later(run: AsyncHandler, spec: Spec) -> CommandEntry {
    entry(Handler::Later(run), spec)
}

pub(super) const fn waits(run: AsyncHandler, spec: Spec) -> CommandEntry {
    entry(Handler::Waits(run), spec)
}

pub(super) const fn data_command(spec: Spec) -> CommandEntry {
    entry(Handler::Data, spec)
}

pub(super) const fn multi(spec: Spec) -> CommandEntry {
    entry(Handler::Multi, spec)
}

pub(super) const fn exec(spec: Spec) -> CommandEntry {
    entry(Handler::Exec, spec)
}

/// Executes the subcommand `HELP` of any command.
pub(super) fn help_text(
    session: &mut Session,
    _: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    session.server().commands().help(session.spec(), reply);
    Ok(())
}

/// Calls `check` with the arguments of a command line.
#[cfg(test)]
pub(crate) fn with_args<R>(line: &str, check: impl FnOnce(Args<'_>) -> R) -> R {
    let words =
        tombolo_redis::protocol::split_inline(line.as_bytes()).expect("the quotes are balanced");
    let command: tombolo_redis::protocol::Command = words.iter().map(Vec::as_slice).collect();
    check(command.args())
}

/// Keeps the items whose names match a pattern, if there is one.
///
/// # Errors
///
/// If matching all of them takes too long.
pub(super) fn keep_matching<T, N: AsRef<[u8]>>(
    items: &mut Vec<T>,
    pattern: Option<&[u8]>,
    name: impl Fn(&T) -> N,
) -> CommandResult {
    let Some(mut matcher) = pattern.map(Matcher::new) else { return Ok(()) };
    items.retain(|item| matcher.matches(name(item).as_ref()));
    if matcher.is_exhausted() { Err(Failure::Pattern) } else { Ok(()) }
}
