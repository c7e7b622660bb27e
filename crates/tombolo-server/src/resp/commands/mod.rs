//! The server commands: those about the server or the connection, such as `INFO`, `CLIENT` and
//! `SUBSCRIBE`. Data commands, such as `GET`, are in the crate `tombolo_redis`.
//!
//! Each file has a list of [`CommandEntry`] values beside their handlers. This module joins the
//! lists, and the data commands, into one [`TABLE`]. To add a command, write its handler and add an
//! entry to the list in the same file. For example, `CLIENT ID` is the function `id` and the entry
//! `now(id, Spec::server("client|id", 2, …))`. The dispatch checks arity and permissions from the
//! entry, and `COMMAND` and `HELP` describe it.

mod acl;
mod admin;
mod all_databases;
mod client;
mod config;
pub(super) mod connection;
pub(crate) mod entry;
mod info;
mod pubsub;
mod range;
mod scripting;
mod sentinel;
mod wait;

pub(super) use connection::select;
pub(super) use sentinel::check_on_sentinel;

use std::sync::LazyLock;

use tombolo_redis::CommandTable;
use tombolo_redis::spec::{self, Spec};

use entry::{CommandEntry, Handler, boxed, help_text};

/// The entries of all server commands. Subcommands must follow their parent command.
static COMMANDS: LazyLock<Vec<&CommandEntry>> = LazyLock::new(|| {
    let groups = [
        connection::COMMANDS,
        client::COMMANDS,
        connection::MULTI_COMMANDS,
        scripting::SCRIPT_COMMANDS,
        scripting::FUNCTION_COMMANDS,
        pubsub::COMMANDS,
        wait::COMMANDS,
        all_databases::FLUSH_COMMANDS,
        all_databases::SYNC_COMMANDS,
        info::COMMANDS,
        info::INTROSPECTION_COMMANDS,
        config::COMMANDS,
        acl::COMMANDS,
        info::DIAGNOSTIC_COMMANDS,
        admin::COMMANDS,
        admin::PAUSE_COMMANDS,
        admin::CONFLICT_COMMANDS,
        admin::LEASE_ADMIN_COMMANDS,
        wait::RECEIPT_COMMANDS,
        range::COMMANDS,
        sentinel::COMMANDS,
    ];
    groups.into_iter().flatten().collect()
});

/// Every command that the server knows.
pub(crate) static TABLE: LazyLock<CommandTable> =
    LazyLock::new(|| CommandTable::new(COMMANDS.iter().map(|entry| entry.spec)));

/// Returns the entry of a server command, or `None` for a command that `tombolo_redis` defines.
pub(super) fn entry_of(spec: &Spec) -> Option<&'static CommandEntry> {
    match spec.run {
        spec::Run::Server(position) => Some(COMMANDS[position]),
        _ => None,
    }
}

/// Returns the handler of any command.
#[inline]
pub(super) fn handler_of(spec: &Spec) -> Handler {
    match spec.run {
        spec::Run::Data(_)
        | spec::Run::DataWithUser(_)
        | spec::Run::Blocking(_)
        | spec::Run::Script(_) => Handler::Data,
        spec::Run::Server(position) => COMMANDS[position].run,
        spec::Run::Help => Handler::Now(help_text),
        spec::Run::Ping => Handler::Now(connection::ping),
        spec::Run::Select => Handler::Later(boxed!(connection::select)),
        spec::Run::Publish { .. } => Handler::Now(pubsub::publish),
    }
}
