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

use self::row::{Row, Run, boxed, help_text};

pub(super) use greeting::select;
pub(super) use sentinel::check_on_sentinel;

/// The rows of all files. Subcommands must follow their command.
static ROWS: LazyLock<Vec<&Row>> = LazyLock::new(|| {
    let files = [
        greeting::ROWS,
        clients::ROWS,
        multi::ROWS,
        scripts::ROWS,
        functions::ROWS,
        pubsub::ROWS,
        wait::ROWS,
        flush::ROWS,
        sync::ROWS,
        info::ROWS,
        introspection::ROWS,
        config::ROWS,
        acl::ROWS,
        diagnostics::ROWS,
        tables::ROWS,
        pause::ROWS,
        conflicts::ROWS,
        leases::ROWS,
        receipts::ROWS,
        ordered::ROWS,
        sentinel::ROWS,
    ];
    files.into_iter().flatten().collect()
});

/// Every command that the server knows.
pub(crate) static TABLE: LazyLock<CommandTable> =
    LazyLock::new(|| CommandTable::new(ROWS.iter().map(|row| row.spec)));

/// Returns the row of one of the server's own commands.
pub(super) fn row_of(spec: &Spec) -> Option<&'static Row> {
    match spec.run {
        spec::Run::Server(position) => Some(ROWS[position]),
        _ => None,
    }
}

/// Returns the way in which a client's command runs.
#[inline]
pub(super) fn run_of(spec: &Spec) -> Run {
    match spec.run {
        spec::Run::Data(_) | spec::Run::OfUser(_) | spec::Run::Pop(_) | spec::Run::Script(_) => {
            Run::OnData
        }
        spec::Run::Server(position) => ROWS[position].run,
        spec::Run::Help => Run::Now(help_text),
        spec::Run::Ping => Run::Now(greeting::ping),
        spec::Run::Select => Run::Later(boxed!(greeting::select)),
        spec::Run::Publish { .. } => Run::Now(pubsub::publish),
    }
}
