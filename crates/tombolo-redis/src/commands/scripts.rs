//! The entries of `EVAL`, `EVALSHA`, `FCALL` and their read-only forms. They have no functions
//! here: scripts call other commands, so the executor runs them.

use crate::spec::ScriptKind::{Function, Sha1, Text};
use crate::{
    lua,
    protocol::Args,
    spec::{LEADER, NONE, READ, Route, Run::Script, Spec, WRITE, command},
};

#[rustfmt::skip]
pub(super) const SCRIPT_COMMANDS: &[Spec] = &[
    command("eval", -3, WRITE, NONE, "script numkeys [key ...] [arg ...]",
        "Executes a Lua script.", Script(Text))
        .numkeys_at(2).reveals_content().routed_by(route),
    command("evalsha", -3, WRITE | LEADER, NONE, "sha1 numkeys [key ...] [arg ...]",
        "Executes a loaded script.", Script(Sha1))
        .numkeys_at(2).reveals_content(),
    command("eval_ro", -3, READ, NONE, "script numkeys [key ...] [arg ...]",
        "Executes a script that only reads.", Script(Text))
        .numkeys_at(2),
    command("evalsha_ro", -3, READ, NONE, "sha1 numkeys [key ...] [arg ...]",
        "Executes a loaded script that only reads.", Script(Sha1))
        .numkeys_at(2),
    command("fcall", -3, WRITE | LEADER, NONE, "function numkeys [key ...] [arg ...]",
        "Calls a function of a library.", Script(Function))
        .numkeys_at(2).reveals_content(),
    command("fcall_ro", -3, READ, NONE, "function numkeys [key ...] [arg ...]",
        "Calls a function that only reads.", Script(Function))
        .numkeys_at(2),
];

/// A script whose first line has the flag `no-writes` runs on the client's node. Any other script
/// needs the leader.
fn route(args: Args<'_>) -> Route {
    if lua::only_reads(args.at(1)) { Route::Read } else { Route::Leader }
}
