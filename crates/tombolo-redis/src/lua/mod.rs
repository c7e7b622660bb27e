//! Scripts in Lua 5.1, with the functions and libraries that Redis gives them.
//!
//! A script is given a function by which it calls commands, so this module knows none of them. It
//! reads the clock only to enforce a time limit, and for `os.clock`.

mod bits;
mod compiler;
mod conflict;
mod engine;
mod errors;
mod header;
mod json;
mod library;
mod limit;
mod matcher;
mod msgpack;
mod pack;
mod patterns;
mod random;
mod script;
mod value;

pub(crate) use compiler::ScriptText;
pub use conflict::resolve_conflict;
pub use engine::sha1_of;
pub(crate) use engine::{CallKind, Script};
pub use header::only_reads;
pub use library::{Function as LibraryFunction, Library};
pub use limit::Limits;
pub use script::check;
pub(crate) use script::run;
