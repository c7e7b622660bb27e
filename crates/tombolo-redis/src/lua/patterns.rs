//! The functions of the library `string` that take a pattern, with a [bounded matcher](Matcher).

use std::ops::Range;

use mlua::{IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};

use super::{errors::misuse, limit, matcher::Matcher};

/// Replaces the functions in Lua's library `string`.
pub(super) fn install(lua: &Lua, library: &Table) -> mlua::Result<()> {
    library.raw_set("find", lua.create_function(find)?)?;
    library.raw_set("match", lua.create_function(first_match)?)?;
    library.raw_set("gsub", lua.create_function(gsub)?)?;
    // The prelude wraps this single step into the real `gmatch` iterator.
    library.raw_set("gmatch", lua.create_function(next_match)?)
}

/// The text, the pattern, and two more arguments.
type Arguments<A, B> = (Value, Value, A, B);

/// A search of a text.
struct Search {
    text: LuaString,
    matcher: Matcher,
    is_anchored: bool,
}

impl Search {
    fn new(lua: &Lua, text: LuaString, pattern: &[u8]) -> mlua::Result<Search> {
        // In Lua 5.1 a pattern ends at a zero byte.
        let pattern = pattern.split(|byte| *byte == 0).next().unwrap_or_default();
        limit::spend(4 * pattern.len() as u64)?;
        let unanchored = pattern.strip_prefix(b"^");
        let matcher = Matcher::parse(unanchored.unwrap_or(pattern));
        let matcher = matcher.map_err(|text| misuse(lua, text))?;
        Ok(Search { text, matcher, is_anchored: unanchored.is_some() })
    }

    fn find_from(&mut self, from: usize) -> mlua::Result<Option<Range<usize>>> {
        let text = self.text.as_bytes();
        let starts = (from..=text.len()).take(if self.is_anchored { 1 } else { usize::MAX });
        self.matcher.find(&text, starts)
    }

    /// Returns one capture of the match `matched_range`. If the pattern has no captures, the whole match
    /// counts as the first.
    fn capture(
        &self,
        lua: &Lua,
        number: usize,
        matched_range: &Range<usize>,
    ) -> mlua::Result<Value> {
        let span = match self.matcher.captures.get(number) {
            Some(it) if it.is_position => return Ok(Value::Integer(it.span.start as i64 + 1)),
            Some(capture) => &capture.span,
            None if number == 0 => matched_range,
            None => return Err(misuse(lua, "invalid capture index")),
        };
        lua.create_string(&self.text.as_bytes()[span.clone()]).map(Value::String)
    }

    fn captures(
        &self,
        lua: &Lua,
        min: usize,
        matched_range: &Range<usize>,
    ) -> mlua::Result<MultiValue> {
        let count = self.matcher.captures.len().max(min);
        (0..count).map(|number| self.capture(lua, number, matched_range)).collect()
    }

    /// Appends the replacement of the match `matched_range` to `out`.
    fn replace(
        &self,
        lua: &Lua,
        by: &Value,
        matched_range: &Range<usize>,
        out: &mut Vec<u8>,
    ) -> mlua::Result<()> {
        let matched = &self.text.as_bytes()[matched_range.clone()];
        let value = match by {
            Value::Function(function) => function.call(self.captures(lua, 1, matched_range)?)?,
            Value::Table(table) => table.get(self.capture(lua, 0, matched_range)?)?,
            template => {
                let template = string(lua, template.clone(), 3, "gsub")?.as_bytes();
                limit::take(template.len())?;
                let mut bytes = template.iter().copied();
                while let Some(byte) = bytes.next() {
                    match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
                        None => out.push(byte),
                        Some(b'0') => append(out, matched)?,
                        Some(digit @ b'1'..=b'9') => {
                            let capture =
                                self.capture(lua, usize::from(digit - b'1'), matched_range)?;
                            append(out, &string(lua, capture, 3, "gsub")?.as_bytes())?;
                        }
                        Some(escaped) => out.push(escaped),
                    }
                }
                return Ok(());
            }
        };
        if matches!(value, Value::Nil | Value::Boolean(false)) {
            return append(out, matched);
        }
        let kind = value.type_name();
        let invalid = || misuse(lua, format!("invalid replacement value (a {kind})"));
        append(out, &lua.coerce_string(value)?.ok_or_else(invalid)?.as_bytes())
    }
}

fn append(out: &mut Vec<u8>, bytes: &[u8]) -> mlua::Result<()> {
    limit::check_output(out.len() + bytes.len())?;
    out.extend_from_slice(bytes);
    Ok(())
}

/// Converts the argument number `arg_number` of the function `name` to a string.
fn string(lua: &Lua, value: Value, arg_number: usize, name: &str) -> mlua::Result<LuaString> {
    let kind = value.type_name();
    let text = || format!("bad argument #{arg_number} to '{name}' (string expected, got {kind})");
    lua.coerce_string(value)?.ok_or_else(|| misuse(lua, text()))
}

/// Converts a position of Lua, which counts from 1 or from the end, to an offset.
fn offset(position: Option<f64>, text: &LuaString) -> usize {
    let length = text.as_bytes().len() as i64;
    let position = position.map_or(1, |position| position as i64);
    (if position < 0 { length + position } else { position - 1 }).clamp(0, length) as usize
}

fn find(lua: &Lua, arguments: Arguments<Option<f64>, bool>) -> mlua::Result<MultiValue> {
    let (text, pattern, position, is_plain) = arguments;
    let text = string(lua, text, 1, "find")?;
    let pattern = string(lua, pattern, 2, "find")?.as_bytes();
    let from = offset(position, &text);
    if is_plain || !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte)) {
        return match memchr::memmem::find(&text.as_bytes()[from..], &pattern) {
            Some(at) => (from + at + 1, from + at + pattern.len()).into_lua_multi(lua),
            None => Value::Nil.into_lua_multi(lua),
        };
    }
    let mut search = Search::new(lua, text, &pattern)?;
    let Some(found) = search.find_from(from)? else { return Value::Nil.into_lua_multi(lua) };
    (found.start + 1, found.end, search.captures(lua, 0, &found)?).into_lua_multi(lua)
}

fn first_match(lua: &Lua, arguments: Arguments<Option<f64>, ()>) -> mlua::Result<MultiValue> {
    let (text, pattern, position, ()) = arguments;
    let text = string(lua, text, 1, "match")?;
    let from = offset(position, &text);
    let mut search = Search::new(lua, text, &string(lua, pattern, 2, "match")?.as_bytes())?;
    let Some(found) = search.find_from(from)? else { return Value::Nil.into_lua_multi(lua) };
    search.captures(lua, 1, &found)
}

/// Does a step of `gmatch` from an offset on. Returns the offset for the next step, and the
/// captures. The state stays in Lua, where its memory is counted.
fn next_match(lua: &Lua, arguments: Arguments<usize, ()>) -> mlua::Result<MultiValue> {
    let (text, pattern, from, ()) = arguments;
    let text = string(lua, text, 1, "gmatch")?;
    let pattern = string(lua, pattern, 2, "gmatch")?.as_bytes();
    // In `gmatch`, a leading `^` is a literal: an anchor would end the iteration.
    let escape: &[u8] = if pattern.starts_with(b"^") { b"%" } else { b"" };
    let mut search = Search::new(lua, text, &[escape, &pattern].concat())?;
    let Some(found) = search.find_from(from)? else { return from.into_lua_multi(lua) };
    (found.end.max(found.start + 1), search.captures(lua, 1, &found)?).into_lua_multi(lua)
}

/// Maximum size of a partial `gsub` result outside Lua's accounted memory. A replacement function
/// can call `gsub` again, so many results may grow at once.
const MAX_GSUB_CHUNK_BYTES: usize = 64 * 1024;

fn gsub(lua: &Lua, arguments: Arguments<Value, Option<f64>>) -> mlua::Result<(LuaString, usize)> {
    let (text, pattern, by, max) = arguments;
    let text = string(lua, text, 1, "gsub")?;
    let bytes = text.as_bytes();
    let mut search = Search::new(lua, text, &string(lua, pattern, 2, "gsub")?.as_bytes())?;
    let possible = if search.is_anchored { 1 } else { usize::MAX };
    let max = max.map_or(possible, |max| possible.min(max as usize));
    let mut pieces: Option<Table> = None;
    let mut out = Vec::new();
    let mut count = 0;
    let mut copied = 0;
    let mut from = 0;
    while count < max
        && let Some(found) = search.find_from(from)?
    {
        append(&mut out, &bytes[copied..found.start])?;
        if out.len() > MAX_GSUB_CHUNK_BYTES {
            let list = pieces.take().map_or_else(|| lua.create_table(), Ok)?;
            list.raw_push(lua.create_string(std::mem::take(&mut out))?)?;
            pieces = Some(list);
        }
        search.replace(lua, &by, &found, &mut out)?;
        count += 1;
        copied = found.end;
        // An empty match must not be found again.
        from = found.end.max(found.start + 1);
    }
    let mut result = Vec::new();
    for piece in pieces.iter().flat_map(Table::sequence_values::<LuaString>) {
        append(&mut result, &piece?.as_bytes())?;
    }
    append(&mut result, &out)?;
    append(&mut result, &bytes[copied..])?;
    Ok((lua.create_string(result)?, count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Calls each function, and describes all results in one text.
    const CALLS: &str = "
        local text, pattern, at = ...
        local function show(...) return '<' .. table.concat({...}, '|') .. '>' end
        return show(text:find(pattern, at)) .. show(text:find(pattern, at, true))
            .. show(text:match(pattern, at)) .. show(text:gsub(pattern, '%1%%%0'))
            .. show(text:gsub(pattern, show, at)) .. show(text:gsub(pattern, {a = 1, b = false}))";

    const ITEM: &str =
        r"(([ab1 .]|%[adsWp.]|\[\^?\]?(a-c|%d|b)+-?\])[*+?-]?|%b\(\)|%baa|%f\[%w\]|\(\))";

    fn patterns() -> impl Strategy<Value = String> {
        let all = format!(r"\^?{ITEM}{{0,2}}(\({ITEM}(\({ITEM}\))?\){ITEM}?(%1)?)?\$?");
        proptest::string::string_regex(&all).expect("a regular expression")
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]
        #[test]
        fn results_are_those_of_the_library_of_lua(
            text in r"[aab1 ()\].-]{0,9}",
            pattern in patterns(),
            at in -11..11,
        ) {
            let lua = Lua::new();
            let call = || lua.load(CALLS).call::<String>((&*text, &*pattern, at)).unwrap();
            let expected = call();
            install(&lua, &lua.globals().get("string").unwrap()).unwrap();
            prop_assert_eq!(limit::Limits::new(None, None, &|| false).apply(call), expected);
        }
    }
}
