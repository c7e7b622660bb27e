//! A sandbox for Lua 5.1, with the functions and libraries that Redis gives to scripts.
//!
//! It runs three kinds of code: the scripts of `EVAL`, the function libraries of `FCALL`, and
//! conflict functions. All of them are untrusted. For example, `while true do end` must not stall a
//! leader, and no script may see what an earlier script has left behind.
//!
//! This module knows no commands. The executor passes a callback, through which `redis.call`
//! executes them. The clock is read only to enforce the time limit, and for `os.clock`.
//!
//! | files | contents |
//! |---|---|
//! | `engine`, `prelude.lua` | the Lua state, and running scripts and libraries in it. Start here |
//! | `limit` | the limits of time, memory and stack |
//! | `compiler` | compiling and caching, and the `#!lua` line |
//! | `conflict`, `pure.lua` | conflict functions, in a deterministic environment |
//! | `value`, `errors` | conversion of replies and errors between Redis and Lua |
//! | `json`, `builtins`, `patterns` | Lua libraries that are written in Rust |

mod builtins;
mod compiler;
mod conflict;
mod engine;
mod errors;
mod json;
mod limit;
mod patterns;
mod value;

pub(crate) use compiler::ScriptText;
pub use compiler::only_reads;
pub use conflict::resolve_conflict;
pub(crate) use engine::{CallKind, Script, run};
pub use engine::{Library, LibraryFunction, check, sha1_of};
pub use limit::ScriptLimits;
