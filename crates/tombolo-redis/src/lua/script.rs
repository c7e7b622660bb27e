//! Compiling and running a script.

use super::engine::{Ended, Execute, Script, sha1_of, with_engine};
use super::errors::SCRIPT;
use super::header::Header;
use super::library;
use super::limit::Limits;
use crate::protocol::Reply;

/// Memory that Lua takes for a key or an argument beside its bytes.
const WORD: usize = 32;

/// Compiles a script without running it.
///
/// # Errors
///
/// The text of the error reply, if the script is not valid.
pub fn check(source: &[u8], limits: &Limits<'_>) -> Result<(), String> {
    let body = Header::parse(source)?.body;
    let compile = || with_engine(limits, body.len(), |engine| engine.compile(body, SCRIPT));
    limits.with_growing_memory(compile)?.map(drop)
}

/// Runs a script once, and writes its reply.
///
/// # Errors
///
/// The text of the error reply, if the script ends with an error.
pub(crate) fn run(
    script: &Script<'_>,
    limits: &Limits<'_>,
    execute: &mut Execute<'_>,
    reply: &mut Reply,
) -> Result<(), String> {
    let body = match script.function {
        None => Header::parse(script.source)?.body,
        Some(_) => library::Header::parse(script.source)?.body,
    };
    let input = body.len() + script.args.size() + WORD * script.args.len();
    match with_engine(limits, input, |engine| engine.run(script, body, execute, reply))? {
        Ended::Replied => Ok(()),
        Ended::Invalid(text) => Err(text),
        Ended::Failed(text, line) => {
            let text = limits.ended_for().map_or(text, |reason| format!("ERR {reason}"));
            let name = script.function.map(|name| String::from_utf8_lossy(name).into_owned());
            // A script has no name of its own: clients know it by its hash.
            let name = name.unwrap_or_else(|| sha1_of(script.source));
            Err(format!("{text} script: {name}, on {}:{line}.", script.file()))
        }
    }
}
