//! Lua's pattern matching (`string.find`, `match`, `gmatch` and `gsub`), rewritten so that it can
//! be interrupted.
//!
//! The matcher in Lua's own library cannot be interrupted, and recurses without a limit. For
//! example, the pattern `('a-'):rep(30) .. 'b'` backtracks almost for ever on a long run of `a`.
//! One such line could stop all scripts of the cluster, or crash each leader in turn.
//!
//! The [`Matcher`] here backtracks with an explicit, bounded stack, and checks the script's limits
//! as it goes. The patterns are those of the Lua 5.1 Reference Manual, section 5.4.1. A test
//! compares the results with those of Lua's own library.

use std::ops::Range;

use mlua::{IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};

use super::errors::misuse;
use super::limit;

/// Replaces the functions in Lua's library `string`.
pub(super) fn install(lua: &Lua, library: &Table) -> mlua::Result<()> {
    library.raw_set("find", lua.create_function(find)?)?;
    library.raw_set("match", lua.create_function(first_match)?)?;
    library.raw_set("gsub", lua.create_function(gsub)?)?;
    // This function finds only the next match. `prelude.lua` wraps it into the real `gmatch`, which
    // returns an iterator.
    library.raw_set("gmatch", lua.create_function(next_match)?)
}

/// The arguments of a Lua function such as `string.find`: the text, the pattern, and two that
/// depend on the function.
type Arguments<A, B> = (Value, Value, A, B);

/// A search for a pattern in one text.
struct PatternSearch {
    text: LuaString,
    matcher: Matcher,
    is_anchored: bool,
}

impl PatternSearch {
    fn new(lua: &Lua, text: LuaString, pattern: &[u8]) -> mlua::Result<PatternSearch> {
        // In Lua 5.1 a pattern ends at a zero byte.
        let pattern = pattern.split(|byte| *byte == 0).next().unwrap_or_default();
        limit::spend(4 * pattern.len() as u64)?;
        let unanchored = pattern.strip_prefix(b"^");
        let matcher = Matcher::parse(unanchored.unwrap_or(pattern));
        let matcher = matcher.map_err(|text| misuse(lua, text))?;
        Ok(PatternSearch { text, matcher, is_anchored: unanchored.is_some() })
    }

    fn find_from(&mut self, from: usize) -> mlua::Result<Option<Range<usize>>> {
        let text = self.text.as_bytes();
        let starts = (from..=text.len()).take(if self.is_anchored { 1 } else { usize::MAX });
        self.matcher.find(&text, starts)
    }

    /// Returns one capture of the match `matched_range`. If the pattern has no captures, the whole
    /// match counts as the first.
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
    let mut search = PatternSearch::new(lua, text, &pattern)?;
    let Some(found) = search.find_from(from)? else { return Value::Nil.into_lua_multi(lua) };
    (found.start + 1, found.end, search.captures(lua, 0, &found)?).into_lua_multi(lua)
}

fn first_match(lua: &Lua, arguments: Arguments<Option<f64>, ()>) -> mlua::Result<MultiValue> {
    let (text, pattern, position, ()) = arguments;
    let text = string(lua, text, 1, "match")?;
    let from = offset(position, &text);
    let mut search = PatternSearch::new(lua, text, &string(lua, pattern, 2, "match")?.as_bytes())?;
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
    let mut search = PatternSearch::new(lua, text, &[escape, &pattern].concat())?;
    let Some(found) = search.find_from(from)? else { return from.into_lua_multi(lua) };
    (found.end.max(found.start + 1), search.captures(lua, 1, &found)?).into_lua_multi(lua)
}

/// Maximum size of the part of a `gsub` result that is kept in a Rust buffer, where Lua's memory
/// limit does not count it. The size is small because a replacement function can call `gsub` again,
/// so many results may grow at once.
const MAX_GSUB_CHUNK_BYTES: usize = 64 * 1024;

fn gsub(lua: &Lua, arguments: Arguments<Value, Option<f64>>) -> mlua::Result<(LuaString, usize)> {
    let (text, pattern, by, max) = arguments;
    let text = string(lua, text, 1, "gsub")?;
    let bytes = text.as_bytes();
    let mut search = PatternSearch::new(lua, text, &string(lua, pattern, 2, "gsub")?.as_bytes())?;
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

// ---- The matcher --------------------------------------------------------------------------------

/// Maximum number of captures in a pattern, as in Lua.
const MAX_CAPTURES: usize = 32;
/// Maximum number of items in a pattern.
const MAX_PATTERN_ITEMS: usize = 64 * 1024;
/// Number of bytes and items that are compared between two checks of the time limit.
const COMPARISONS_PER_CHECK: usize = 16 * 1024;

/// A set of bytes.
#[derive(Clone, Copy, Default)]
struct ByteClass([u64; 4]);

impl ByteClass {
    fn of(bytes: impl IntoIterator<Item = u8>) -> ByteClass {
        let mut class = ByteClass::default();
        bytes.into_iter().for_each(|byte| class.0[usize::from(byte / 64)] |= 1 << (byte % 64));
        class
    }

    /// The class that `%` and this byte stand for.
    fn escaped(letter: u8) -> ByteClass {
        let test: fn(&u8) -> bool = match letter.to_ascii_lowercase() {
            b'a' => u8::is_ascii_alphabetic,
            b'c' => u8::is_ascii_control,
            b'd' => u8::is_ascii_digit,
            b'l' => u8::is_ascii_lowercase,
            b'p' => u8::is_ascii_punctuation,
            b's' => |byte| matches!(byte, b' ' | b'\t'..=b'\r'),
            b'u' => u8::is_ascii_uppercase,
            b'w' => u8::is_ascii_alphanumeric,
            b'x' => u8::is_ascii_hexdigit,
            b'z' => |byte| *byte == 0,
            _ => return ByteClass::of([letter]),
        };
        let class = ByteClass::of((0..128).filter(test));
        if letter.is_ascii_uppercase() { class.complement() } else { class }
    }

    /// Parses a set. `rest` starts after the opening bracket, and is advanced past the closing one.
    fn parse_set(rest: &mut &[u8]) -> Result<ByteClass, &'static str> {
        let is_negated = skip(rest, b'^');
        let initial_len = rest.len();
        let mut set = ByteClass::default();
        loop {
            let (added, length) = match **rest {
                [] | [b'%'] => return Err("malformed pattern (missing ']')"),
                // A `]` in first position is a literal member of the set.
                [b']', ..] if rest.len() < initial_len => break,
                [b'%', letter, ..] => (ByteClass::escaped(letter), 2),
                [low, b'-', high, ..] if high != b']' => (ByteClass::of(low..=high), 3),
                [byte, ..] => (ByteClass::of([byte]), 1),
            };
            set.0.iter_mut().zip(added.0).for_each(|(word, more)| *word |= more);
            *rest = &rest[length..];
        }
        *rest = &rest[1..];
        Ok(if is_negated { set.complement() } else { set })
    }

    fn complement(self) -> ByteClass {
        ByteClass(self.0.map(|word| !word))
    }

    fn has(&self, byte: u8) -> bool {
        self.0[usize::from(byte / 64)] >> (byte % 64) & 1 == 1
    }
}

/// Removes `byte` from the front of `rest`. Returns false if it is not there.
fn skip(rest: &mut &[u8], byte: u8) -> bool {
    rest.first() == Some(&byte) && rest.split_off_first().is_some()
}

enum PatternItem {
    /// As many bytes of a class as possible: `*`, `+`, `?`, or exactly one.
    Longest {
        class: ByteClass,
        min: usize,
        max: usize,
    },
    /// As few bytes of a class as possible: `-`.
    Shortest(ByteClass),
    Open(usize),
    Close(usize),
    /// The text of an earlier capture: `%1`.
    BackReference(usize),
    /// Text between two bytes that balance each other: `%b()`.
    Balanced(u8, u8),
    /// The position at which a run of a class begins: `%f[set]`.
    Frontier(ByteClass),
    End,
}

/// A capture of the last match.
#[derive(Clone)]
pub(super) struct Capture {
    pub(super) span: Range<usize>,
    /// True for `()`, which captures a position and no text.
    pub(super) is_position: bool,
    is_closed: bool,
}

/// A parsed pattern, with the captures of its last match.
#[derive(Default)]
pub(super) struct Matcher {
    items: Vec<PatternItem>,
    pub(super) captures: Vec<Capture>,
    /// Backtracking stack: the repeated items that could match another length, each with its
    /// matched range.
    choices: Vec<(usize, Range<usize>)>,
    work: usize,
}

impl Matcher {
    /// Parses a pattern without its anchor `^`. Errors use Lua's wording.
    pub(super) fn parse(mut rest: &[u8]) -> Result<Matcher, &'static str> {
        let mut matcher = Matcher::default();
        while let Some(first) = rest.split_off_first() {
            if matcher.items.len() == MAX_PATTERN_ITEMS {
                return Err("pattern too complex");
            }
            let item = matcher.parse_item(*first, &mut rest)?;
            matcher.items.push(item);
        }
        let are_closed = matcher.captures.iter().all(|capture| capture.is_closed);
        if are_closed { Ok(matcher) } else { Err("unfinished capture") }
    }

    fn parse_item(&mut self, first: u8, rest: &mut &[u8]) -> Result<PatternItem, &'static str> {
        let class = match first {
            b'(' if self.captures.len() == MAX_CAPTURES => return Err("too many captures"),
            b'(' => {
                let is_position = skip(rest, b')');
                self.captures.push(Capture { span: 0..0, is_position, is_closed: is_position });
                return Ok(PatternItem::Open(self.captures.len() - 1));
            }
            b')' => {
                let open = self.captures.iter().rposition(|capture| !capture.is_closed);
                let open = open.ok_or("invalid pattern capture")?;
                self.captures[open].is_closed = true;
                return Ok(PatternItem::Close(open));
            }
            b'$' if rest.is_empty() => return Ok(PatternItem::End),
            b'%' => match *rest.split_off_first().ok_or("malformed pattern (ends with '%')")? {
                b'b' => {
                    let pair = rest.split_off(..2).ok_or("unbalanced pattern")?;
                    return Ok(PatternItem::Balanced(pair[0], pair[1]));
                }
                b'f' if skip(rest, b'[') => {
                    return ByteClass::parse_set(rest).map(PatternItem::Frontier);
                }
                b'f' => return Err("missing '[' after '%f' in pattern"),
                digit @ b'0'..=b'9' => {
                    let number = usize::from(digit.wrapping_sub(b'1'));
                    let closed = self.captures.get(number).filter(|capture| capture.is_closed);
                    return closed
                        .map(|_| PatternItem::BackReference(number))
                        .ok_or("invalid capture index");
                }
                letter => ByteClass::escaped(letter),
            },
            b'[' => ByteClass::parse_set(rest)?,
            b'.' => ByteClass::default().complement(),
            byte => ByteClass::of([byte]),
        };
        Ok(match b"*+?-".iter().find(|sign| skip(rest, **sign)) {
            Some(b'*') => PatternItem::Longest { class, min: 0, max: usize::MAX },
            Some(b'+') => PatternItem::Longest { class, min: 1, max: usize::MAX },
            Some(b'?') => PatternItem::Longest { class, min: 0, max: 1 },
            Some(_) => PatternItem::Shortest(class),
            None => PatternItem::Longest { class, min: 1, max: 1 },
        })
    }

    /// Finds the first match that begins at one of `starts`.
    pub(super) fn find(
        &mut self,
        text: &[u8],
        starts: impl Iterator<Item = usize>,
    ) -> mlua::Result<Option<Range<usize>>> {
        for start in starts {
            if let Some(end) = self.match_at(text, start)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Returns the end of a match that begins at `at`.
    fn match_at(&mut self, text: &[u8], mut at: usize) -> mlua::Result<Option<usize>> {
        self.choices.clear();
        let mut next = 0;
        while next < self.items.len() {
            self.work += 1;
            if self.work >= COMPARISONS_PER_CHECK {
                self.work = 0;
                limit::spend(COMPARISONS_PER_CHECK as u64 / 4)?;
            }
            let matched = self.match_item(next, text, at).map(|end| (next, end));
            // Captures need no undoing, because all items after a backtracking point are matched
            // again.
            let Some((item, end)) = matched.or_else(|| self.backtrack(text)) else {
                return Ok(None);
            };
            next = item + 1;
            at = end;
        }
        Ok(Some(at))
    }

    /// Matches one item at `at`, with its preferred length. Returns the end of the match.
    fn match_item(&mut self, item: usize, text: &[u8], at: usize) -> Option<usize> {
        let rest = &text[at..];
        match self.items[item] {
            PatternItem::Longest { class, min, max } => {
                let taken = rest.iter().take(max).take_while(|byte| class.has(**byte)).count();
                self.work += taken;
                if taken > min {
                    self.choices.push((item, at..at + taken));
                }
                return (taken >= min).then_some(at + taken);
            }
            PatternItem::Shortest(_) => self.choices.push((item, at..at)),
            PatternItem::Open(capture) => self.captures[capture].span.start = at,
            PatternItem::Close(capture) => self.captures[capture].span.end = at,
            PatternItem::BackReference(capture) => {
                let capture = self.captures.get(capture).filter(|capture| !capture.is_position)?;
                let earlier = &text[capture.span.clone()];
                self.work += earlier.len();
                return rest.starts_with(earlier).then_some(at + earlier.len());
            }
            PatternItem::Balanced(open, close) => {
                let mut depth = 1;
                let last = rest.strip_prefix(&[open])?.iter().position(|byte| {
                    self.work += 1;
                    depth += if *byte == close { -1 } else { isize::from(*byte == open) };
                    depth == 0
                });
                return Some(at + last? + 2);
            }
            PatternItem::Frontier(class) => {
                // Both ends of the text count as a zero byte.
                let has = |byte: Option<&u8>| class.has(byte.copied().unwrap_or(0));
                return (!has(text[..at].last()) && has(rest.first())).then_some(at);
            }
            PatternItem::End => return rest.is_empty().then_some(at),
        }
        Some(at)
    }

    /// Backtracks to the last repeated item that can match another length. Returns that item and
    /// its new end.
    fn backtrack(&mut self, text: &[u8]) -> Option<(usize, usize)> {
        loop {
            let (item, taken) = self.choices.pop()?;
            let end = match self.items[item] {
                PatternItem::Longest { min, .. } if taken.len() > min => taken.end - 1,
                PatternItem::Shortest(class)
                    if text.get(taken.end).is_some_and(|it| class.has(*it)) =>
                {
                    taken.end + 1
                }
                _ => continue,
            };
            self.choices.push((item, taken.start..end));
            return Some((item, end));
        }
    }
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
            prop_assert_eq!(limit::ScriptLimits::new(None, None, &|| false).apply(call), expected);
        }
    }
}
