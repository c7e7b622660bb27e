//! The Lua library `cjson`, which encodes and decodes JSON as the one in Redis does.
//!
//! Lua has only tables, so the encoder must choose between an array and an object. A table whose
//! keys are positive integers, such as `{7, 8}`, becomes an array. Any other table becomes an
//! object, and so does an empty one.
//!
//! Both directions check the script's limits as they go, because a small table can refer to one
//! large string many times.
//!
//! # Decoding
//!
//! [`JsonDecoder`] is the parser behind `cjson.decode`. It builds Lua values while it reads. A
//! standard JSON parser would refuse texts that scripts can decode in Redis. There, a string may
//! contain control characters and bytes that are not UTF-8, and a number may have any form that C's
//! `strtod` reads, such as `01`, `0x1F` or `inf`. This parser accepts those too, and words its
//! errors as Redis does.
//!
//! Invariant: the parser checks the script's limits before each value. It does not recurse, so deep
//! nesting cannot overflow the stack.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Error, Lua, LuaString, Table, Value, Variadic};

use super::errors::misuse;
use super::limit::{self, check_output};
use super::value::with_memory_for;
use crate::protocol::parse_float;

/// The field of a metatable that marks an array.
const IS_ARRAY: &str = "__is_cjson_array";

/// Settings that a script can change for itself.
#[derive(Clone, Copy)]
struct JsonSettings {
    /// Maximum nesting depth of tables when encoding.
    encode_depth: usize,
    decode_depth: usize,
    /// Treatment of infinity and NaN, which JSON cannot represent.
    invalid: InvalidNumbers,
    /// See [`DecodeOptions::accepts_invalid_numbers`].
    decodes_invalid_numbers: bool,
    /// Decides about a table with too many gaps for an array, such as `{[1000] = 1}`. If true, the
    /// table is encoded as an object. If false, it is an error.
    sparse_as_object: bool,
    /// Maximum ratio of highest index to number of values at which a table is still encoded as an
    /// array.
    sparse_ratio: usize,
    /// Highest index up to which a table is always encoded as an array, however sparse.
    sparse_safe: usize,
    /// True if decoded arrays get a metatable that marks them as arrays. Without the mark, a
    /// decoded `[]` would be encoded as `{}`.
    marks_arrays: bool,
    /// True if the fields of objects are encoded in the order of their names. Conflict functions
    /// need that, because Lua's own order may differ between nodes.
    sorts: bool,
}

/// Treatment of infinite numbers and of values that are not a number.
#[derive(Clone, Copy)]
enum InvalidNumbers {
    Refused,
    Written,
    Null,
}

const DEFAULTS: JsonSettings = JsonSettings {
    encode_depth: 1000,
    decode_depth: 1000,
    invalid: InvalidNumbers::Refused,
    decodes_invalid_numbers: true,
    sparse_as_object: false,
    sparse_ratio: 2,
    sparse_safe: 10,
    marks_arrays: false,
    sorts: false,
};

/// Returns the library, and a function that restores its settings.
pub(super) fn library(lua: &Lua, sorts: bool) -> mlua::Result<(Table, impl Fn() + use<>)> {
    let defaults = JsonSettings { sorts, ..DEFAULTS };
    let settings = Rc::new(Cell::new(defaults));
    let library = lua.create_table()?;
    library.raw_set("_NAME", "cjson")?;
    library.raw_set("_VERSION", "2.1.0")?;
    library.raw_set("null", Value::NULL)?;
    let set = Rc::clone(&settings);
    let encode = lua.create_function(move |lua, values: Variadic<Value>| {
        let [value] = &values[..] else {
            return Err(misuse(lua, "bad argument #1 to 'encode' (expected 1 argument)"));
        };
        let mut out = Vec::new();
        encode(lua, value, &mut out, &set.get(), 1)?;
        lua.create_string(&out)
    })?;
    library.raw_set("encode", encode)?;
    let set = Rc::clone(&settings);
    let decode =
        lua.create_function(move |lua, text: LuaString| decode(lua, &text.as_bytes(), set.get()))?;
    library.raw_set("decode", decode)?;
    library
        .raw_set("new", lua.create_function(move |lua, ()| Ok(self::library(lua, sorts)?.0))?)?;
    add_settings(lua, &library, &settings)?;
    Ok((library, move || settings.set(defaults)))
}

fn add_settings(lua: &Lua, library: &Table, settings: &Rc<Cell<JsonSettings>>) -> mlua::Result<()> {
    let add = |name: &str, change: fn(&mut JsonSettings, &[Value])| {
        let settings = Rc::clone(settings);
        let function = lua.create_function(move |_, values: Variadic<Value>| {
            let mut changed = settings.get();
            change(&mut changed, &values);
            // Cap the depths, because each level uses the thread's stack or a slot of Lua's.
            changed.encode_depth = changed.encode_depth.min(DEFAULTS.encode_depth);
            changed.decode_depth = changed.decode_depth.min(DEFAULTS.decode_depth);
            settings.set(changed);
            Ok(())
        })?;
        library.raw_set(name, function)
    };
    add("encode_max_depth", |settings, values| set_count(&mut settings.encode_depth, values, 0))?;
    add("decode_max_depth", |settings, values| set_count(&mut settings.decode_depth, values, 0))?;
    add("encode_invalid_numbers", |settings, values| {
        settings.invalid = match values.first() {
            Some(Value::Boolean(true)) => InvalidNumbers::Written,
            Some(Value::String(_)) => InvalidNumbers::Null,
            Some(Value::Boolean(false)) => InvalidNumbers::Refused,
            _ => settings.invalid,
        };
    })?;
    add("encode_sparse_array", |settings, values| {
        if let Some(Value::Boolean(convert)) = values.first() {
            settings.sparse_as_object = *convert;
        }
        set_count(&mut settings.sparse_ratio, values, 1);
        set_count(&mut settings.sparse_safe, values, 2);
    })?;
    add("decode_array_with_array_mt", |settings, values| {
        let marks = values.first().and_then(Value::as_boolean);
        settings.marks_arrays = marks.unwrap_or(settings.marks_arrays);
    })?;
    add("decode_invalid_numbers", |settings, values| {
        settings.decodes_invalid_numbers = match values.first() {
            Some(Value::Boolean(accepts)) => *accepts,
            Some(Value::String(word)) => word == "on",
            _ => settings.decodes_invalid_numbers,
        };
    })?;
    // The remaining settings of `cjson` are accepted and ignored.
    add("encode_keep_buffer", |_, _| {})?;
    add("encode_number_precision", |_, _| {})
}

fn set_count(setting: &mut usize, values: &[Value], index: usize) {
    *setting = values.get(index).and_then(Value::as_usize).unwrap_or(*setting);
}

fn encode(
    lua: &Lua,
    value: &Value,
    out: &mut Vec<u8>,
    settings: &JsonSettings,
    depth: usize,
) -> mlua::Result<()> {
    check_output(out.len())?;
    match value {
        Value::Nil => out.extend_from_slice(b"null"),
        // A table cannot hold nil, so scripts use `cjson.null` there.
        value if *value == Value::NULL => out.extend_from_slice(b"null"),
        Value::Boolean(value) => out.extend_from_slice(value.to_string().as_bytes()),
        Value::Number(number) if !number.is_finite() => match settings.invalid {
            InvalidNumbers::Written => {
                out.extend_from_slice(number.to_string().to_lowercase().as_bytes())
            }
            InvalidNumbers::Null => out.extend_from_slice(b"null"),
            InvalidNumbers::Refused => {
                return Err(misuse(lua, "Cannot serialise number: must not be NaN or Inf"));
            }
        },
        Value::Integer(_) | Value::Number(_) => out.extend_from_slice(&number(lua, value)?),
        Value::String(text) => quote(&text.as_bytes(), out)?,
        Value::Table(_) if depth > settings.encode_depth => {
            return Err(misuse(lua, format!("Cannot serialise, excessive nesting ({depth})")));
        }
        Value::Table(table) => match length_of(lua, table, settings)? {
            Some(length) => {
                out.push(b'[');
                for index in 1..=length {
                    separate(index > 1, out);
                    encode(lua, &table.raw_get(index)?, out, settings, depth + 1)?;
                }
                out.push(b']');
            }
            None => encode_object(lua, table, out, settings, depth)?,
        },
        other => {
            let name = other.type_name();
            return Err(misuse(lua, format!("Cannot serialise {name}: type not supported")));
        }
    }
    Ok(())
}

fn encode_object(
    lua: &Lua,
    table: &Table,
    out: &mut Vec<u8>,
    settings: &JsonSettings,
    depth: usize,
) -> mlua::Result<()> {
    out.push(b'{');
    let first = out.len();
    let mut fields = Vec::new();
    table.for_each(|key: Value, value: Value| {
        separate(out.len() > first, out);
        let start = out.len();
        match &key {
            Value::String(text) => quote(&text.as_bytes(), out)?,
            // JSON keys must be strings, so numeric keys are quoted.
            Value::Integer(_) | Value::Number(_) => quote(&number(lua, &key)?, out)?,
            other => {
                let name = other.type_name();
                let text = "table key must be a number or string";
                return Err(misuse(lua, format!("Cannot serialise {name}: {text}")));
            }
        }
        out.push(b':');
        encode(lua, &value, out, settings, depth + 1)?;
        fields.extend(settings.sorts.then_some(start..out.len()));
        Ok(())
    })?;
    if fields.len() > 1 {
        super::limit::spend((out.len() - first) as u64 / 8)?;
        let mut fields: Vec<_> = fields.into_iter().map(|field| &out[field]).collect();
        fields.sort_unstable();
        let sorted = fields.join(&b',');
        out[first..].copy_from_slice(&sorted);
    }
    out.push(b'}');
    Ok(())
}

fn separate(is_needed: bool, out: &mut Vec<u8>) {
    if is_needed {
        out.push(b',');
    }
}

/// A number as Lua writes it, with 14 digits.
fn number(lua: &Lua, value: &Value) -> mlua::Result<Vec<u8>> {
    let text = lua.coerce_string(value.clone())?;
    Ok(text.map(|text| text.as_bytes().to_vec()).unwrap_or_default())
}

/// Returns a table's length if it is encoded as an array, or `None` if it is encoded as an object.
/// An empty table is an object, unless its metatable marks it as an array.
fn length_of(lua: &Lua, table: &Table, settings: &JsonSettings) -> mlua::Result<Option<usize>> {
    let mut count = 0;
    let mut last = 0;
    for pair in table.pairs::<Value, Value>() {
        super::limit::check()?;
        let (key, _) = pair?;
        let index = key.as_i64().and_then(|index| usize::try_from(index).ok());
        let Some(index) = index.filter(|index| *index > 0) else { return Ok(None) };
        count += 1;
        last = last.max(index);
    }
    let JsonSettings { sparse_safe, sparse_ratio, sparse_as_object, .. } = *settings;
    // A ratio of 0 allows any gaps.
    if sparse_ratio > 0 && last > sparse_safe && last > sparse_ratio.saturating_mul(count) {
        if sparse_as_object {
            return Ok(None);
        }
        return Err(misuse(lua, "Cannot serialise table: excessively sparse array"));
    }
    let is_marked = || table.metatable().is_some_and(|it| it.raw_get(IS_ARRAY).unwrap_or(false));
    Ok((last > 0 || is_marked()).then_some(last))
}

fn quote(text: &[u8], out: &mut Vec<u8>) -> mlua::Result<()> {
    out.push(b'"');
    for (at, byte) in text.iter().enumerate() {
        if at % 256 == 255 {
            check_output(out.len())?;
        }
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            // Redis's `cjson` also escapes slashes and byte 127.
            b'/' => out.extend_from_slice(b"\\/"),
            8 => out.extend_from_slice(b"\\b"),
            b'\t' => out.extend_from_slice(b"\\t"),
            b'\n' => out.extend_from_slice(b"\\n"),
            12 => out.extend_from_slice(b"\\f"),
            b'\r' => out.extend_from_slice(b"\\r"),
            0..32 | 127 => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => out.push(*byte),
        }
    }
    out.push(b'"');
    Ok(())
}

fn decode(lua: &Lua, text: &[u8], settings: JsonSettings) -> mlua::Result<Value> {
    super::limit::take(4 * text.len())?;
    let array_mark =
        settings.marks_arrays.then(|| lua.create_table_from([(IS_ARRAY, true)])).transpose()?;
    let options = DecodeOptions {
        max_depth: settings.decode_depth,
        accepts_invalid_numbers: settings.decodes_invalid_numbers,
        array_mark,
    };
    with_memory_for(lua, text.len(), || parse_json(lua, text, options))
}

// Decoding.

/// The settings of `cjson` that affect decoding.
struct DecodeOptions {
    /// Maximum nesting depth of arrays and objects.
    max_depth: usize,
    /// True if a number may begin with `+` or a superfluous zero, be hexadecimal, or be spelled
    /// `inf` or `nan`.
    accepts_invalid_numbers: bool,
    /// The metatable that each decoded array gets.
    array_mark: Option<Table>,
}

/// Decodes `text`, which must contain exactly one value.
fn parse_json(lua: &Lua, text: &[u8], options: DecodeOptions) -> mlua::Result<Value> {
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
    let units = text.as_chunks::<ESCAPE_LENGTH>().0.iter().map_while(|escape| {
        escape.strip_prefix(b"\\u")?.iter().try_fold(0, |unit: u16, digit| {
            Some(unit << 4 | char::from(*digit).to_digit(16)? as u16)
        })
    });
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, ESCAPE_LENGTH * character.len_utf16()))
}
