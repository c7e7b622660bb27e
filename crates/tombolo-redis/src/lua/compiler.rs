//! Compiling scripts within their time limit, and keeping the results.

use super::errors::text;
use super::limit;
use foldhash::HashMap;
use mlua::{Function, Lua, Value};
use std::cell::RefCell;

/// Number of bytes that the compiler gets between two checks of the time. Its work can grow with
/// the square of a text's length.
const PIECE: usize = 256;

/// Total size of the texts whose functions are kept, in bytes.
const KEPT: usize = 1 << 20;

/// Memory of a kept function beside its text, in bytes.
const OVERHEAD: usize = 512;

/// A function, or the message of the compiler.
type Compiled = Result<Function, String>;

/// Compiles a text with `load`, which is Lua's own function of that name.
pub(super) fn compile(
    lua: &Lua,
    load: &Function,
    body: &[u8],
    name: &[u8],
) -> mlua::Result<Compiled> {
    // Lua does not verify bytecode, which could read and write any memory of the server.
    if body.first() == Some(&0x1b) {
        return Ok(Err("compiled code is refused".to_owned()));
    }
    limit::check_output(body.len())?;
    let body = body.to_vec();
    let mut at = 0;
    let read = lua.create_function_mut(move |lua, ()| {
        limit::spend(PIECE as u64)?;
        let piece = &body[at..body.len().min(at + PIECE)];
        at += piece.len();
        lua.create_string(piece)
    })?;
    let name = lua.create_string(name)?;
    // The parser holds objects that the collector cannot see (CVE-2025-49844).
    lua.gc_stop();
    let loaded = load.call::<(Option<Function>, Value)>((read, name));
    lua.gc_restart();
    let (function, failure) = loaded?;
    let compiled = function.ok_or_else(|| text(&failure));
    compiled.as_ref().err().inspect(|text| limit::note_failure(text));
    limit::spend(0).map(|()| compiled)
}

/// The functions of the scripts and libraries that an engine has run. A function has no state, so
/// every user can run the same one.
#[derive(Default)]
pub(super) struct Cache(RefCell<Kept>);

#[derive(Default)]
struct Kept {
    /// By the text, for scripts and for libraries.
    functions: [HashMap<Box<[u8]>, Function>; 2],
    bytes: usize,
}

impl Cache {
    /// Returns the function of a text. `compile` makes it if it is not kept.
    pub(super) fn get(
        &self,
        body: &[u8],
        is_library: bool,
        compile: impl FnOnce() -> mlua::Result<Compiled>,
    ) -> mlua::Result<Compiled> {
        if let Some(function) = self.0.borrow().functions[usize::from(is_library)].get(body) {
            return Ok(Ok(function.clone()));
        }
        let compiled = compile()?;
        let kept = &mut *self.0.borrow_mut();
        let size = body.len() + OVERHEAD;
        if let Some(function) = compiled.as_ref().ok().filter(|_| size <= KEPT) {
            if kept.bytes + size > KEPT {
                *kept = Kept::default();
            }
            kept.bytes += size;
            kept.functions[usize::from(is_library)].insert(body.into(), function.clone());
        }
        Ok(compiled)
    }
}
