//! Compiling and running a script.

use super::compiler::ScriptText;
use super::engine::{Execute, Purpose, Script, ScriptOutcome, sha1_of, with_engine};
use super::limit::Limits;
use crate::protocol::{Failure, Reply};

/// Memory that Lua takes for a key or an argument beside its bytes.
const ARG_OVERHEAD: usize = 32;

/// Compiles a script without running it.
///
/// # Errors
///
/// The text of the error reply, if the script is not valid.
pub fn check(source: &[u8], limits: &Limits<'_>) -> Result<(), String> {
    let text = ScriptText { source, text_of: None, is_library: false };
    let compile =
        || with_engine(Purpose::Clients, limits, source.len(), |engine| engine.compile(text));
    limits.with_growing_memory(compile)?.map(drop).map_err(|failure| failure.to_string())
}

/// Runs a script once, and writes its reply.
///
/// # Errors
///
/// The error of the script, or [`Failure::NeedsLongRun`] if this node lacks its text.
pub(crate) fn run(
    script: &Script<'_>,
    limits: &Limits<'_>,
    execute: &mut Execute<'_>,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let input = script.text.source.len() + script.args.size() + ARG_OVERHEAD * script.args.len();
    let ended =
        with_engine(Purpose::Clients, limits, input, |engine| engine.run(script, execute, reply));
    match ended.map_err(Failure::Other)? {
        ScriptOutcome::Replied => Ok(()),
        ScriptOutcome::Invalid(failure) => Err(failure),
        ScriptOutcome::Failed(text, line) => {
            let text = limits.ended_for().map_or(text, |reason| format!("ERR {reason}"));
            let name = String::from_utf8_lossy(script.args.at(1));
            // A script has no name of its own: clients know it by its hash.
            let name = match script.text {
                ScriptText { is_library: true, .. } => name.into_owned(),
                ScriptText { text_of: Some(_), .. } => name.to_ascii_lowercase(),
                ScriptText { source, .. } => sha1_of(source),
            };
            Err(Failure::Other(format!("{text} script: {name}, on {}:{line}.", script.text.file())))
        }
    }
}
