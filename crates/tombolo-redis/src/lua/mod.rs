//! Scripts in Lua 5.1, with the functions and libraries that Redis gives them.
//!
//! A script is given a function by which it calls commands, so this module knows none of them. It
//! reads the clock only to enforce a time limit, and for `os.clock`.

mod builtins;
mod compiler;
mod conflict;
mod engine;
mod errors;
mod json;
mod library;
mod limit;
mod patterns;
mod value;

pub(crate) use compiler::ScriptText;
pub use compiler::only_reads;
pub use conflict::resolve_conflict;
pub(crate) use engine::{CallKind, Script, run};
pub use engine::{check, sha1_of};
pub use library::{Function as LibraryFunction, Library};
pub use limit::Limits;
