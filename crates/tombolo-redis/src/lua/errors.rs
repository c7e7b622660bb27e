//! The error texts of scripts, and the lines that raised them.
//!
//! Redis reports a failed script with its location, as in
//! `ERR … script: <sha1>, on @user_script:3.` The functions here extract the text and the line from
//! Lua's error values.

use mlua::{Error, Lua, LuaString, Value};

/// Name of the script in error messages, as in Redis.
pub(super) const SCRIPT: &str = "@user_script";

/// Name of a library of functions in error messages.
pub(super) const LIBRARY: &str = "@user_function";

/// Text of the error that ended a script, with U+FFFD for bytes that are not UTF-8.
pub(super) fn failure_text(result: &Value) -> String {
    String::from_utf8_lossy(&failure_bytes(result).0).into_owned()
}

/// Exact text and line of the error that ended a script.
pub(super) fn failure_bytes(result: &Value) -> (Vec<u8>, i64) {
    let described = result.as_table().and_then(|table| {
        let text: LuaString = table.raw_get(1).ok()?;
        Some((text.as_bytes().to_vec(), table.raw_get(2).unwrap_or_default()))
    });
    // The error handler in `prelude.lua` returns a table with the text and the line. Any other
    // value comes from Lua itself, which had no memory or stack left to call the handler.
    described.unwrap_or_else(|| (format!("ERR {}", text(result)).into_bytes(), 0))
}

/// Returns the name and current line of the running script or library.
pub(super) fn current_location(lua: &Lua) -> (&'static str, usize) {
    let location_at = |level| {
        lua.inspect_stack(level, |debug| {
            let source = debug.source().source;
            let file = [SCRIPT, LIBRARY].into_iter().find(|file| source.as_deref() == Some(file));
            file.zip(debug.current_line())
        })
    };
    let mut levels = (1..).map_while(location_at);
    levels.find_map(|location| location).unwrap_or((SCRIPT, 0))
}

/// Text of an error value.
pub(super) fn text(failure: &Value) -> String {
    match failure {
        Value::Error(error) => text_of(error),
        other => other.to_string().unwrap_or_default(),
    }
}

/// Returns true if the error is the error reply of a Redis command that the script has called, and
/// not an error of Lua.
pub(super) fn is_reply(error: &Error) -> bool {
    match error {
        Error::CallbackError { cause, .. } => is_reply(cause),
        other => other.downcast_ref::<ErrorReply>().is_some(),
    }
}

/// Returns the innermost message of an error, without mlua's wrappers.
pub(super) fn text_of(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => text_of(cause),
        Error::SyntaxError { message, .. } | Error::RuntimeError(message) => message.clone(),
        Error::MemoryError(_) => super::limit::NO_MEMORY.to_owned(),
        other => other.to_string(),
    }
}

/// Returns the error for a wrong call of a library function, prefixed with the line that made the
/// call.
pub(super) fn misuse(lua: &Lua, text: impl std::fmt::Display) -> Error {
    let (file, line) = current_location(lua);
    Error::runtime(format!("{}:{line}: {text}", file.trim_start_matches('@')))
}

/// Error reply of a command that a script did not catch.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct ErrorReply(pub(super) String);
