//! Compiling and running a script.

use std::time::Duration;

use mlua::{Lua, LuaOptions, StdLib};

use super::{
    engine::{Ended, Execute, Script, compile, sha1_of, with_engine},
    errors::{SCRIPT, text_of},
    header::Header,
    library,
};
use crate::protocol::Reply;

/// Compiles a script without running it.
///
/// # Errors
///
/// The text of the error reply, if the script is not valid.
pub fn check(source: &[u8]) -> Result<(), String> {
    let header = Header::parse(source)?;
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::default()).map_err(|it| text_of(&it))?;
    compile(&lua, header.body, SCRIPT).map(drop)
}

/// Runs a script, and writes its reply. `time_limit` is processor time, and grows with the script's
/// [`Progress`](super::Progress).
///
/// # Errors
///
/// The text of the error reply, if the script ends with an error.
pub(crate) fn run(
    script: &Script<'_>,
    time_limit: Option<Duration>,
    execute: &mut Execute<'_>,
    reply: &mut Reply,
) -> Result<(), String> {
    let body = match script.function {
        None => Header::parse(script.source)?.body,
        Some(_) => library::Header::parse(script.source)?.body,
    };
    match with_engine(time_limit, |engine| engine.run(script, body, execute, reply))? {
        Ended::Replied => Ok(()),
        Ended::Invalid(text) => Err(text),
        Ended::Failed(text, line) => {
            let name = script.function.map(|name| String::from_utf8_lossy(name).into_owned());
            // A script has no name of its own: clients know it by its hash.
            let name = name.unwrap_or_else(|| sha1_of(script.source));
            Err(format!("{text} script: {name}, on {}:{line}.", script.file()))
        }
    }
}
