//! The parser behind `cjson.decode`, which builds Lua values while it reads.
//!
//! A standard JSON parser would refuse texts that scripts can decode in Redis. There, a string may
//! contain control characters and bytes that are not UTF-8, and a number may have any form that C's
//! `strtod` reads, such as `01`, `0x1F` or `inf`. This parser accepts those too, and words its
//! errors as Redis does.
//!
//! Invariant: the parser checks the script's limits before each value. It does not recurse, so deep
//! nesting cannot overflow the stack.

use mlua::{Error, Lua, LuaString, Table, Value};

use super::{errors::misuse, limit};
use crate::protocol::parse_float;

/// The settings of `cjson` that affect decoding.
pub(super) struct DecodeOptions {
    /// Maximum nesting depth of arrays and objects.
    pub(super) max_depth: usize,
    /// True if a number may begin with `+` or a superfluous zero, be hexadecimal, or be spelled
    /// `inf` or `nan`.
    pub(super) accepts_invalid_numbers: bool,
    /// The metatable that each decoded array gets.
    pub(super) array_mark: Option<Table>,
}

/// Decodes `text`, which must contain exactly one value.
pub(super) fn parse_json(lua: &Lua, text: &[u8], options: DecodeOptions) -> mlua::Result<Value> {
    // As in Redis, the text ends at a zero byte.
    let end = memchr::memchr(0, text);
    if text.len() >= 2 && matches!(end, Some(0 | 1)) {
        return Err(misuse(lua, "JSON parser does not support UTF-16 or UTF-32"));
    }
    let text = &text[..end.unwrap_or(text.len())];
    let mut decoder = JsonDecoder { lua, options, length: text.len(), rest: text };
    let value = decoder.value()?;
    match decoder.peek() {
        None => Ok(value),
        Some(_) => Err(decoder.unexpected("the end")),
    }
}

/// An array or object whose closing bracket is still to come.
struct OpenTable {
    table: Table,
    /// Name of the field whose value is being read. `None` in an array.
    field: Option<LuaString>,
}

struct JsonDecoder<'a> {
    lua: &'a Lua,
    options: DecodeOptions,
    /// Length of the entire text, from which errors compute their position.
    length: usize,
    /// The part of the text that is still unread.
    rest: &'a [u8],
}

impl JsonDecoder<'_> {
    /// Skips white space, and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        while let [b' ' | b'\t' | b'\n' | b'\r', rest @ ..] = self.rest {
            self.rest = rest;
        }
        self.rest.first().copied()
    }

    /// Consumes `token` and returns true, if it comes next after any white space.
    #[inline]
    fn skip(&mut self, token: &[u8]) -> bool {
        self.peek();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    /// Consumes `token`, or returns an error that calls it `name`.
    #[inline]
    fn expect(&mut self, token: &[u8], name: &str) -> mlua::Result<()> {
        if self.skip(token) { Ok(()) } else { Err(self.unexpected(name)) }
    }

    /// Reads a value, with all that is nested in it.
    fn value(&mut self) -> mlua::Result<Value> {
        let mut parents: Vec<OpenTable> = Vec::new();
        loop {
            limit::check()?;
            let mut value = match self.peek() {
                Some(bracket @ (b'[' | b'{')) => {
                    let is_object = bracket == b'{';
                    let table = self.open(parents.len() + 1)?;
                    if !self.skip(if is_object { b"}" } else { b"]" }) {
                        let field = is_object.then(|| self.field_name()).transpose()?;
                        parents.push(OpenTable { table, field });
                        continue;
                    }
                    Value::Table(table)
                }
                _ => self.scalar()?,
            };
            // Add the value to the innermost unfinished table. If a closing bracket follows, that
            // table is complete, and is in turn added to its own parent.
            loop {
                let Some(mut parent) = parents.pop() else { return Ok(value) };
                if self.add(&mut parent, value)? {
                    parents.push(parent);
                    break;
                }
                value = Value::Table(parent.table);
            }
        }
    }

    /// Consumes an opening bracket, and creates the table for its content.
    fn open(&mut self, depth: usize) -> mlua::Result<Table> {
        if depth > self.options.max_depth {
            return Err(self.error(&format!("Found too many nested data structures ({depth})")));
        }
        let table = self.lua.create_table()?;
        if let ([b'[', ..], Some(mark)) = (self.rest, &self.options.array_mark) {
            table.set_metatable(Some(mark.clone()))?;
        }
        self.rest = &self.rest[1..];
        Ok(table)
    }

    /// Adds `value` to `parent`, and reads up to the parent's next value. Returns false if the
    /// closing bracket came instead.
    fn add(&mut self, parent: &mut OpenTable, value: Value) -> mlua::Result<bool> {
        let has_more = self.skip(b",");
        match &parent.field {
            None => parent.table.raw_push(value)?,
            Some(name) => parent.table.raw_set(name, value)?,
        }
        match (&mut parent.field, has_more) {
            (None, true) => {}
            (None, false) => self.expect(b"]", "comma or array end")?,
            (Some(name), true) => *name = self.field_name()?,
            (Some(_), false) => self.expect(b"}", "comma or object end")?,
        }
        Ok(has_more)
    }

    /// Reads the name of a field, and the colon after it.
    fn field_name(&mut self) -> mlua::Result<LuaString> {
        const EXPECTED: &str = "object key string";
        self.expect(b"\"", EXPECTED)?;
        let name = self.string(EXPECTED)?;
        self.expect(b":", "colon").map(|()| name)
    }

    fn scalar(&mut self) -> mlua::Result<Value> {
        if self.skip(b"\"") {
            self.string("value").map(Value::String)
        } else if self.skip(b"true") {
            Ok(Value::Boolean(true))
        } else if self.skip(b"false") {
            Ok(Value::Boolean(false))
        } else if self.skip(b"null") {
            Ok(Value::NULL)
        } else {
            self.number().map(Value::Number)
        }
    }

    /// Reads a string whose opening quote is consumed. `expected` names the string in errors.
    fn string(&mut self, expected: &str) -> mlua::Result<LuaString> {
        // Stays empty, and so allocates nothing, if the string has no escapes.
        let mut unescaped = Vec::new();
        loop {
            let end = memchr::memchr2(b'"', b'\\', self.rest).unwrap_or(self.rest.len());
            let (plain, rest) = self.rest.split_at(end);
            self.rest = rest;
            if unescaped.is_empty() && self.skip(b"\"") {
                return self.lua.create_string(plain);
            }
            unescaped.extend_from_slice(plain);
            if self.skip(b"\"") {
                return self.lua.create_string(unescaped);
            }
            let (character, length) =
                escape(self.rest).map_err(|found| self.mismatch(expected, found))?;
            unescaped.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.rest = &self.rest[length..];
        }
    }

    fn number(&mut self) -> mlua::Result<f64> {
        let sign = usize::from(matches!(self.rest, [b'+' | b'-', ..]));
        let unsigned = &self.rest[sign..];
        let is_hexadecimal = matches!(unsigned, [b'0', b'x' | b'X', next, ..]
            if next.is_ascii_hexdigit() || *next == b'.');
        let (length, is_usual) = match unsigned {
            _ if is_hexadecimal => {
                (2 + number_length(&unsigned[2..], u8::is_ascii_hexdigit, b'p'), false)
            }
            [b'.', ..] if sign == 0 => (0, false),
            [b'0'..=b'9' | b'.', ..] => (
                number_length(unsigned, u8::is_ascii_digit, b'e'),
                !matches!(self.rest, [b'+', ..]) && !matches!(unsigned, [b'0', b'0'..=b'9', ..]),
            ),
            _ => (word_length(unsigned), false),
        };
        let (text, rest) = self.rest.split_at(sign + length);
        let number = match is_hexadecimal {
            true => parse_float(text),
            false => str::from_utf8(text).ok().and_then(|text| text.parse().ok()),
        };
        let number = number.filter(|_| is_usual || self.options.accepts_invalid_numbers);
        let number = number.ok_or_else(|| match self.rest {
            [b'+' | b'-' | b'0'..=b'9', ..] => self.mismatch("value", "invalid number"),
            _ => self.unexpected("value"),
        })?;
        self.rest = rest;
        Ok(number)
    }

    /// Returns the error for a next token that is not the `expected` one.
    #[cold]
    fn unexpected(&self, expected: &str) -> Error {
        let found = match self.rest {
            [] => "T_END",
            [b'{', ..] => "T_OBJ_BEGIN",
            [b'}', ..] => "T_OBJ_END",
            [b'[', ..] => "T_ARR_BEGIN",
            [b']', ..] => "T_ARR_END",
            [b':', ..] => "T_COLON",
            [b',', ..] => "T_COMMA",
            [b'"', ..] => "T_STRING",
            [b'-' | b'0'..=b'9', ..] => "T_NUMBER",
            rest if rest.starts_with(b"true") || rest.starts_with(b"false") => "T_BOOLEAN",
            rest if rest.starts_with(b"null") => "T_NULL",
            _ => "invalid token",
        };
        self.mismatch(expected, found)
    }

    #[cold]
    fn mismatch(&self, expected: &str, found: &str) -> Error {
        self.error(&format!("Expected {expected} but found {found}"))
    }

    #[cold]
    fn error(&self, problem: &str) -> Error {
        let position = self.length - self.rest.len() + 1;
        misuse(self.lua, format!("{problem} at character {position}"))
    }
}

/// Returns the length of the digits, fraction and exponent at the start of `text`.
fn number_length(text: &[u8], is_digit: impl Fn(&u8) -> bool, exponent_letter: u8) -> usize {
    let digits_end = |from| from + text.iter().skip(from).take_while(|it| is_digit(it)).count();
    let mut end = digits_end(0);
    if text.get(end) == Some(&b'.') {
        end = digits_end(end + 1);
    }
    if text.get(end).map(u8::to_ascii_lowercase) != Some(exponent_letter) {
        return end;
    }
    let exponent = end + 1 + usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
    // Without digits, the letter is not part of the number.
    if digits_end(exponent) > exponent { digits_end(exponent) } else { end }
}

/// Returns the length of the word for infinity or NaN at the start of `text`, or 0.
fn word_length(text: &[u8]) -> usize {
    let is_next = |word: &&str| {
        text.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()))
    };
    ["infinity", "inf", "nan"].into_iter().find(is_next).map_or(0, str::len)
}

/// Decodes the escape sequence at the start of `text`, and returns its character and length. The
/// error says what was found instead.
fn escape(text: &[u8]) -> Result<(char, usize), &'static str> {
    let character = match text {
        [] => return Err("unexpected end of string"),
        [_, b'u', ..] => return unicode_escape(text).ok_or("invalid unicode escape code"),
        [_, literal @ (b'"' | b'\\' | b'/'), ..] => char::from(*literal),
        [_, b'b', ..] => '\u{8}',
        [_, b'f', ..] => '\u{c}',
        [_, b'n', ..] => '\n',
        [_, b'r', ..] => '\r',
        [_, b't', ..] => '\t',
        _ => return Err("invalid escape code"),
    };
    Ok((character, 2))
}

/// Decodes one `\uXXXX`, or two that form a UTF-16 surrogate pair.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    const ESCAPE_LENGTH: usize = 6;
    let units = text.chunks_exact(ESCAPE_LENGTH).map_while(|escape| {
        escape.strip_prefix(b"\\u")?.iter().try_fold(0, |unit: u16, digit| {
            Some(unit << 4 | char::from(*digit).to_digit(16)? as u16)
        })
    });
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, ESCAPE_LENGTH * character.len_utf16()))
}
