//! Compiles scripts and libraries, caches the results, and parses their first line (`#!lua …`).
//!
//! Compiling is part of a script's cost, and a hostile text can make it very slow. So the compiler
//! gets the text in small chunks, and the script's limits are checked between them. Each Lua engine
//! keeps the compiled functions in a [`FunctionCache`], so a script is usually compiled once for
//! each thread.
//!
//! A forwarded command usually does not carry the text of a stored script, but only a *reference*:
//! a short identifier by which the executing node looks the text up.

use std::borrow::Cow;
use std::cell::RefCell;

use foldhash::HashMap;
use mlua::{Function, Lua, Value};

use super::errors::{LIBRARY, SCRIPT, text};
use super::limit;
use crate::protocol;

/// Number of bytes of source text that the compiler gets between two checks of the time limit. The
/// number is small because compile time can grow with the square of a text's length.
const COMPILE_CHUNK_BYTES: usize = 256;

/// Maximum total size of the cached texts, in bytes. When the cache is full, it is emptied.
const MAX_CACHE_BYTES: usize = 1 << 20;

/// Estimated memory of a cached function besides its text, in bytes.
const CACHE_ENTRY_OVERHEAD: usize = 512;

/// A compiled function, or the compiler's error message.
type Compiled = Result<Function, String>;

/// A function that looks up the text of a stored script or library, given a reference to it (see
/// `ScriptSource::REFERENCE`). It returns `None` if this node lacks the text.
type TextOf<'a> = &'a dyn Fn(&[u8]) -> Option<Vec<u8>>;

/// The text of a script or a library.
#[derive(Clone, Copy)]
pub(crate) struct ScriptText<'a> {
    /// The Lua source, or a *reference*: a short identifier of a source that the nodes have stored.
    pub(crate) source: &'a [u8],
    /// `Some` if `source` is a reference. The function looks up the text that the reference names.
    pub(crate) text_of: Option<TextOf<'a>>,
    pub(crate) is_library: bool,
}

impl<'a> ScriptText<'a> {
    /// Returns the text itself. `None` if this node lacks it.
    pub(super) fn full_text(self) -> Option<Cow<'a, [u8]>> {
        self.text_of.map_or(Some(self.source.into()), |text_of| text_of(self.source).map(Cow::from))
    }

    /// Name of the text in error messages.
    pub(super) fn file(self) -> &'static str {
        if self.is_library { LIBRARY } else { SCRIPT }
    }
}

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
        limit::spend(limit::WORK_PER_CHECK)?;
        let piece = &body[at..body.len().min(at + COMPILE_CHUNK_BYTES)];
        at += piece.len();
        lua.create_string(piece)
    })?;
    let name = lua.create_string(name)?;
    // Stop the garbage collector, because Lua's parser uses objects that the collector cannot see
    // (CVE-2025-49844).
    lua.gc_stop();
    let loaded = load.call::<(Option<Function>, Value)>((read, name));
    lua.gc_restart();
    let (function, failure) = loaded?;
    let compiled = function.ok_or_else(|| text(&failure));
    compiled.as_ref().err().inspect(|text| limit::inspect_failure(text));
    limit::spend(0).map(|()| compiled)
}

/// The compiled scripts and libraries of one engine. All users share the cache, because the same
/// text compiles to the same function.
#[derive(Default)]
pub(super) struct FunctionCache(RefCell<CacheEntries>);

#[derive(Default)]
struct CacheEntries {
    /// The compiled functions, by their text or by the reference that stands for the text. There is
    /// one map for each value of [`kind`].
    functions: [HashMap<Box<[u8]>, Function>; 4],
    bytes: usize,
}

/// Returns the index of the cache's map for `text`. Scripts and libraries have separate maps, and
/// so have full texts and references to stored texts.
fn kind(text: ScriptText<'_>) -> usize {
    2 * usize::from(text.is_library) + usize::from(text.text_of.is_some())
}

impl FunctionCache {
    pub(super) fn get(&self, text: ScriptText<'_>) -> Option<Function> {
        self.0.borrow().functions[kind(text)].get(text.source).cloned()
    }

    /// Caches the function of a text that has `length` bytes, unless the text is too long.
    pub(super) fn insert(&self, text: ScriptText<'_>, length: usize, function: &Function) {
        let kept = &mut *self.0.borrow_mut();
        let size = length + CACHE_ENTRY_OVERHEAD;
        if size > MAX_CACHE_BYTES {
            return;
        }
        if kept.bytes + size > MAX_CACHE_BYTES {
            *kept = CacheEntries::default();
        }
        kept.bytes += size;
        kept.functions[kind(text)].insert(text.source.into(), function.clone());
    }
}

// ---- The first line of a script or library ------------------------------------------------------

pub(super) const WRONG_NAME: &str = "Library names can only contain letters, numbers, or \
                                     underscores(_) and must be at least one character long";

/// Returns true if the first line of a script has the flag `no-writes`.
pub fn only_reads(source: &[u8]) -> bool {
    ScriptHeader::parse(source).is_ok_and(|header| header.only_reads)
}

/// The first line of a script, which can have options: `#!lua flags=no-writes`.
pub(super) struct ScriptHeader<'a> {
    only_reads: bool,
    /// The script without its first line. The line break is kept, so that line numbers stay
    /// correct.
    pub(super) body: &'a [u8],
}

impl<'a> ScriptHeader<'a> {
    pub(super) fn parse(source: &'a [u8]) -> Result<ScriptHeader<'a>, String> {
        if !source.starts_with(b"#!") {
            return Ok(ScriptHeader { only_reads: false, body: source });
        }
        let end = source.iter().position(|byte| *byte == b'\n').unwrap_or(source.len());
        let line = String::from_utf8_lossy(&source[..end]);
        let mut words = line.split_ascii_whitespace();
        let engine = words.next().unwrap_or_default();
        if engine != "#!lua" {
            return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
        }
        // Only `no-writes` has an effect. Redis's other flags are accepted and ignored.
        let mut only_reads = false;
        for word in words {
            let flags = word.strip_prefix("flags=");
            let flags = flags.ok_or_else(|| format!("ERR Unknown lua shebang option: {word}"))?;
            for flag in flags.split(',') {
                match flag {
                    "no-writes" => only_reads = true,
                    "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                    _ => return Err(format!("ERR Unexpected flag in script shebang: {flag}")),
                }
            }
        }
        Ok(ScriptHeader { only_reads, body: &source[end..] })
    }
}

/// The first line of a library: `#!lua name=mylib`.
#[derive(Debug)]
pub(super) struct LibraryHeader<'a> {
    pub(super) name: String,
    /// The library without its first line. The line break is kept, so that line numbers stay
    /// correct.
    pub(super) body: &'a [u8],
}

impl<'a> LibraryHeader<'a> {
    pub(super) fn parse(source: &'a [u8]) -> Result<LibraryHeader<'a>, String> {
        let line = source.strip_prefix(b"#!").ok_or("ERR Missing library metadata")?;
        let invalid = "ERR Invalid library metadata";
        let end = line.iter().position(|byte| *byte == b'\n').ok_or(invalid)?;
        let split = protocol::split_inline(&line[..end]).ok_or(invalid)?;
        let mut words = split.iter().map(|word| String::from_utf8_lossy(word));
        // If a space follows `#!`, the engine's name is missing and the first word is an option.
        let has_engine = line.first().is_some_and(u8::is_ascii_graphic);
        let engine = if has_engine { words.next().unwrap_or_default() } else { "".into() };
        let mut name = None;
        for word in words {
            let value = word.strip_prefix("name=");
            let value = value.ok_or_else(|| format!("ERR Invalid metadata value given: {word}"))?;
            if name.replace(value.to_owned()).is_some() {
                let text = "ERR Invalid metadata value, name argument was given multiple times";
                return Err(text.to_owned());
            }
        }
        let name = name.ok_or("ERR Library name was not given")?;
        let is_letter = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
        if name.is_empty() || !name.chars().all(is_letter) {
            return Err(format!("ERR {WRONG_NAME}"));
        }
        if !engine.eq_ignore_ascii_case("lua") {
            return Err(format!("ERR Engine '{engine}' not found"));
        }
        Ok(LibraryHeader { name, body: &line[end..] })
    }
}
