//! The commands about the server and the connection. Each is one function and one row, side by side
//! in the file of its group. The commands on data are in `tombolo_redis`.

mod acl;
mod census;
mod clients;
mod config;
mod conflicts;
mod diagnostics;
mod filters;
mod flush;
mod functions;
mod greeting;
mod info;
mod introspection;
mod leases;
mod matching;
pub(super) mod multi;
mod ordered;
mod pause;
mod pubsub;
mod receipts;
pub(super) mod row;
mod scripts;
mod sentinel;
mod sync;
mod tables;
mod tracking;
mod wait;

use std::sync::LazyLock;

use tombolo_redis::spec::Spec;
use tombolo_redis::{CommandTable, spec};

use self::row::{CommandEntry, Handler, boxed, help_text};

pub(super) use greeting::select;
pub(super) use sentinel::check_on_sentinel;

/// The rows of all files. Subcommands must follow their command.
static COMMANDS: LazyLock<Vec<&CommandEntry>> = LazyLock::new(|| {
    let groups = [
        greeting::COMMANDS,
        clients::COMMANDS,
        multi::COMMANDS,
        scripts::SCRIPT_COMMANDS,
        functions::FUNCTION_COMMANDS,
        pubsub::COMMANDS,
        wait::COMMANDS,
        flush::FLUSH_COMMANDS,
        sync::SYNC_COMMANDS,
        info::COMMANDS,
        introspection::COMMANDS,
        config::COMMANDS,
        acl::COMMANDS,
        diagnostics::COMMANDS,
        tables::COMMANDS,
        pause::PAUSE_COMMANDS,
        conflicts::COMMANDS,
        leases::LEASE_COMMANDS,
        receipts::RECEIPT_COMMANDS,
        ordered::COMMANDS,
        sentinel::COMMANDS,
    ];
    groups.into_iter().flatten().collect()
});

/// Every command that the server knows.
pub(crate) static TABLE: LazyLock<CommandTable> =
    LazyLock::new(|| CommandTable::new(COMMANDS.iter().map(|entry| entry.spec)));

/// Returns the row of one of the server's own commands.
pub(super) fn entry_of(spec: &Spec) -> Option<&'static CommandEntry> {
    match spec.run {
        spec::Run::Server(position) => Some(COMMANDS[position]),
        _ => None,
    }
}

/// Returns the way in which a client's command runs.
#[inline]
pub(super) fn handler_of(spec: &Spec) -> Handler {
    match spec.run {
        spec::Run::Data(_) | spec::Run::OfUser(_) | spec::Run::Pop(_) | spec::Run::Script(_) => {
            Handler::Data
        }
        spec::Run::Server(position) => COMMANDS[position].run,
        spec::Run::Help => Handler::Now(help_text),
        spec::Run::Ping => Handler::Now(greeting::ping),
        spec::Run::Select => Handler::Later(boxed!(greeting::select)),
        spec::Run::Publish { .. } => Handler::Now(pubsub::publish),
    }
}
