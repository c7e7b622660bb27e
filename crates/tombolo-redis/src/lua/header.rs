//! The first line of a script or a library, which can have options.

use crate::protocol;

pub(super) const WRONG_NAME: &str = "Library names can only contain letters, numbers, or \
                                     underscores(_) and must be at least one character long";

/// True if the first line of a script says that it only reads.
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
        // The body keeps the end of the first line, so that errors name the right line.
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
