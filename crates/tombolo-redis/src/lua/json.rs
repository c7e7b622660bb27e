//! The Lua library `cjson`, which encodes and decodes JSON as the one in Redis does.
//!
//! Lua has only tables, so the encoder must choose between an array and an object. A table whose
//! keys are positive integers, such as `{7, 8}`, becomes an array. Any other table becomes an
//! object, and so does an empty one. The parser is in [`json_decoder`].
//!
//! Both directions check the script's limits as they go, because a small table can refer to one
//! large string many times.

use std::{cell::Cell, rc::Rc};

use mlua::{Lua, LuaString, Table, Value, Variadic};

use super::json_decoder::{self, DecodeOptions};
use super::{errors::misuse, limit::check_output, value::with_memory_for};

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
    with_memory_for(lua, text.len(), || json_decoder::parse_json(lua, text, options))
}
