//! A row of the server's own commands: the facts of a command beside its function.

use std::pin::Pin;

use tombolo_redis::glob::Matcher;
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{CommandResult, Spec};

use crate::resp::session::Session;

/// A command that is done when it returns.
pub(crate) type SyncHandler = fn(&mut Session, Args<'_>, &mut Reply) -> CommandResult;
/// A command that has to wait.
pub(crate) type AsyncHandler =
    for<'a> fn(&'a mut Session, Args<'a>, &'a mut Reply) -> BoxedResult<'a>;
pub(crate) type BoxedResult<'a> = Pin<Box<dyn Future<Output = CommandResult> + Send + 'a>>;

/// Makes a [`AsyncHandler`] of an `async fn`.
macro_rules! boxed {
    ($run:path) => {
        |session, args, reply| Box::pin($run(session, args, reply))
    };
}
pub(crate) use boxed;

/// The way in which a command runs.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    Now(SyncHandler),
    Later(AsyncHandler),
    /// As `Later`, for as long as the client likes. The earlier replies are sent first, and the
    /// command is given up if the client leaves.
    Waits(AsyncHandler),
    /// Makes the dispatch queue the further commands.
    Multi,
    /// Runs the commands that were queued since MULTI.
    Exec,
    /// A command of `tombolo_redis`, in a transaction on the selected table.
    Data,
}

pub(crate) struct CommandEntry {
    pub(super) spec: Spec,
    pub(super) run: Handler,
    /// Returns the position of the first word that may be a password.
    pub(crate) secret_from: fn(Args<'_>) -> Option<usize>,
    /// Position of the word that is the text of a script, for later commands to name.
    pub(crate) script_at: Option<usize>,
    /// Maximum size of the command in bytes. No meter counts the work of these commands.
    pub(crate) max_bytes: usize,
    /// True if CLIENT CACHING applies to the command after this one.
    pub(crate) keeps_caching: bool,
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

/// HELP of a command with subcommands.
pub(super) fn help_text(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    session.server().commands().help(session.spec(), reply);
    Ok(())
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

    /// Allows a larger command, whose work must be in proportion to its size.
    pub(super) const fn takes_mib(self, mebibytes: usize) -> CommandEntry {
        CommandEntry { max_bytes: mebibytes << 20, ..self }
    }

    pub(super) const fn keeps_caching(self) -> CommandEntry {
        CommandEntry { keeps_caching: true, ..self }
    }
}

/// Calls `look` with the words of a command line.
#[cfg(test)]
pub(crate) fn with_args<R>(line: &str, check: impl FnOnce(Args<'_>) -> R) -> R {
    let words = tombolo_redis::protocol::split_inline(line.as_bytes()).expect("the quotes are balanced");
    let command: tombolo_redis::protocol::Command = words.iter().map(Vec::as_slice).collect();
    check(command.args())
}

// MERGED: Patterns in the commands that list names.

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
    if matcher.gave_up() { Err(Failure::Pattern) } else { Ok(()) }
}
