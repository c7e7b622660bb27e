//! Errors for subcommands that earlier releases had.
//!
//! For `tombolo ping`, clap would only report an unrecognized subcommand. This module turns that
//! error into one that names the replacement. The old names are not declared as hidden
//! subcommands, because the generated shell completions would still offer those.

use clap::Subcommand;
use clap::error::{ContextKind, ErrorKind};

use crate::args::Command;
use crate::misuse::Misuse;

/// Each removed subcommand, with advice on its replacement.
const REPLACEMENTS: [(&str, &str); 4] = [
    ("members", "Use `tombolo status`, which lists the nodes; for scripts, add --json"),
    ("ping", "Use `tombolo status --check alive`"),
    (
        "join-progress",
        "Use `tombolo status --check synced --wait`; in place of --once, leave out --wait",
    ),
    (
        "bench",
        "Use redis-benchmark or valkey-benchmark, for example `redis-benchmark -p 7379 -t get,set`",
    ),
];

/// Returns an error that names the replacement, if clap rejected the command line of this process
/// because of a removed subcommand.
pub(crate) fn explain(error: &clap::Error) -> Option<Misuse> {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return None;
    }
    let typed = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let (name, advice) = REPLACEMENTS.into_iter().find(|(name, _)| *name == typed)?;
    // clap reports `tombolo certs ping` in the same way, but `certs` never had that subcommand.
    let mut preceding = std::env::args_os().skip(1).take_while(|word| word != name);
    let is_nested = preceding.any(|word| word.to_str().is_some_and(Command::has_subcommand));
    (!is_nested).then(|| Misuse(format!("the subcommand `{name}` was removed in 0.4.0. {advice}")))
}
