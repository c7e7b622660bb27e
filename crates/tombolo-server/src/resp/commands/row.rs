//! A row of the server's own commands: the facts of a command beside its function.

use std::pin::Pin;

use tombolo_redis::protocol::{Args, Reply};
use tombolo_redis::spec::{Done, Spec};

use crate::resp::session::Session;

/// A command that is done when it returns.
pub(crate) type Now = fn(&mut Session, Args<'_>, &mut Reply) -> Done;
/// A command that has to wait.
pub(crate) type Later = for<'a> fn(&'a mut Session, Args<'a>, &'a mut Reply) -> Boxed<'a>;
pub(crate) type Boxed<'a> = Pin<Box<dyn Future<Output = Done> + Send + 'a>>;

/// Makes a [`Later`] of an `async fn`.
macro_rules! boxed {
    ($run:path) => {
        |session, args, reply| Box::pin($run(session, args, reply))
    };
}
pub(crate) use boxed;

/// The way in which a command runs.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    Now(Now),
    Later(Later),
    /// As `Later`, for as long as the client likes. The earlier replies are sent first, and the
    /// command is given up if the client leaves.
    Waits(Later),
    /// Makes the dispatch queue the further commands.
    Multi,
    /// Runs the commands that were queued since MULTI.
    Exec,
    /// A command of `tombolo_redis`, in a transaction on the selected table.
    OnData,
}

pub(crate) struct Row {
    pub(super) spec: Spec,
    pub(super) run: Run,
    /// Returns the position of the first word that may be a password.
    pub(crate) secret_from: fn(Args<'_>) -> Option<usize>,
    /// Position of the word that is the text of a script, for later commands to name.
    pub(crate) script_at: Option<usize>,
    /// Maximum size of the command in bytes. No meter counts the work of these commands.
    pub(crate) largest: usize,
    /// True if CLIENT CACHING applies to the command after this one.
    pub(crate) keeps_caching: bool,
}

const fn row(run: Run, spec: Spec) -> Row {
    Row {
        spec,
        run,
        secret_from: |_| None,
        script_at: None,
        largest: 16 << 10,
        keeps_caching: false,
    }
}

pub(super) const fn help(spec: Spec) -> Row {
    now(help_text, spec)
}

pub(super) const fn now(run: Now, spec: Spec) -> Row {
    row(Run::Now(run), spec)
}

pub(super) const fn later(run: Later, spec: Spec) -> Row {
    row(Run::Later(run), spec)
}

pub(super) const fn waits(run: Later, spec: Spec) -> Row {
    row(Run::Waits(run), spec)
}

pub(super) const fn on_data(spec: Spec) -> Row {
    row(Run::OnData, spec)
}

pub(super) const fn multi(spec: Spec) -> Row {
    row(Run::Multi, spec)
}

pub(super) const fn exec(spec: Spec) -> Row {
    row(Run::Exec, spec)
}

/// HELP of a command with subcommands.
pub(super) fn help_text(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    session.shared.commands.help(session.spec(), reply);
    Ok(())
}

impl Row {
    pub(super) const fn secret_from(self, secret_from: fn(Args<'_>) -> Option<usize>) -> Row {
        Row { secret_from, ..self }
    }

    pub(super) const fn script_at(self, position: usize) -> Row {
        Row { script_at: Some(position), ..self }
    }

    /// Allows a larger command, whose work must be in proportion to its size.
    pub(super) const fn takes_mib(self, mebibytes: usize) -> Row {
        Row { largest: mebibytes << 20, ..self }
    }

    pub(super) const fn keeps_caching(self) -> Row {
        Row { keeps_caching: true, ..self }
    }
}

/// Calls `look` with the words of a command line.
#[cfg(test)]
pub(crate) fn with_args<R>(line: &str, look: impl FnOnce(Args<'_>) -> R) -> R {
    let words = tombolo_redis::protocol::words(line.as_bytes()).expect("the quotes are balanced");
    let command: tombolo_redis::protocol::Command = words.iter().map(Vec::as_slice).collect();
    look(command.args())
}
