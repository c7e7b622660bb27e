//! The library `cmsgpack`: MessagePack.

use mlua::{Lua, LuaString, MultiValue, Table, Value, Variadic};
use rmp::{Marker, decode, encode};

use super::{errors::misuse, limit::check_output, value::with_memory_for};

/// Maximum nesting depth of tables. Deeper tables are packed as nil.
const MAX_MSGPACK_DEPTH: usize = 16;

pub(super) fn msgpack_library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("_NAME", "cmsgpack")?;
    // Scripts may test for the version that Redis contains.
    library.raw_set("_VERSION", "lua-cmsgpack 0.4.0")?;
    let pack = lua.create_function(|lua, values: Variadic<Value>| {
        if values.is_empty() {
            return Err(misuse(lua, "bad argument #0 to 'pack' (MessagePack pack needs input.)"));
        }
        let mut out = Vec::new();
        values.iter().try_for_each(|value| write_msgpack(value, &mut out, 0))?;
        lua.create_string(&out)
    })?;
    library.raw_set("pack", pack)?;
    let unpack = lua.create_function(|lua, text: LuaString| {
        let (_, values) = read_some(lua, &text.as_bytes(), 0, usize::MAX)?;
        Ok(values)
    })?;
    library.raw_set("unpack", unpack)?;
    let unpack_one = lua.create_function(|lua, (text, offset): (LuaString, Option<usize>)| {
        read_with_offset(lua, &text.as_bytes(), offset, 1)
    })?;
    library.raw_set("unpack_one", unpack_one)?;
    type Limited = (LuaString, usize, Option<usize>);
    let unpack_limit = lua.create_function(|lua, (text, limit, offset): Limited| {
        read_with_offset(lua, &text.as_bytes(), offset, limit)
    })?;
    library.raw_set("unpack_limit", unpack_limit)?;
    Ok(library)
}

fn write_msgpack(value: &Value, out: &mut Vec<u8>, depth: usize) -> mlua::Result<()> {
    check_output(out.len())?;
    // Writing to a vector cannot fail.
    match value {
        Value::Boolean(value) => drop(encode::write_bool(out, *value)),
        Value::Integer(number) => drop(encode::write_sint(out, *number)),
        // `mlua` does not report a negative zero as an integer.
        Value::Number(0.0) => drop(encode::write_sint(out, 0)),
        // As in Redis, a number takes four bytes if that loses nothing.
        Value::Number(number) if f64::from(*number as f32) == *number => {
            drop(encode::write_f32(out, *number as f32));
        }
        Value::Number(number) => drop(encode::write_f64(out, *number)),
        Value::String(text) => {
            super::limit::take(text.as_bytes().len())?;
            drop(encode::write_str_len(out, text.as_bytes().len() as u32));
            out.extend_from_slice(&text.as_bytes());
        }
        Value::Table(table) if depth < MAX_MSGPACK_DEPTH => return write_table(table, out, depth),
        // As in Redis, functions and too deeply nested tables become nil.
        _ => drop(encode::write_nil(out)),
    }
    Ok(())
}

fn write_table(table: &Table, out: &mut Vec<u8>, depth: usize) -> mlua::Result<()> {
    let mut count = 0;
    let mut last = 0;
    let mut is_array = true;
    table.for_each(|key: Value, _: Value| {
        super::limit::check()?;
        count += 1;
        match key.as_i64() {
            Some(index) if index > 0 => last = last.max(index),
            _ => is_array = false,
        }
        Ok(())
    })?;
    // Keys are distinct, so if the greatest key equals their count, they are exactly 1 to `count`.
    if is_array && last == count {
        // Writing to a vector cannot fail.
        drop(encode::write_array_len(out, count as u32));
        return (1..=count)
            .try_for_each(|index| write_msgpack(&table.raw_get(index)?, out, depth + 1));
    }
    drop(encode::write_map_len(out, count as u32));
    table.for_each(|key: Value, value: Value| {
        write_msgpack(&key, out, depth + 1)?;
        write_msgpack(&value, out, depth + 1)
    })
}

/// Reads at most `limit` values from `offset` on. Returns the next offset, or -1 at the end,
/// followed by the values.
fn read_with_offset(
    lua: &Lua,
    text: &[u8],
    offset: Option<usize>,
    limit: usize,
) -> mlua::Result<MultiValue> {
    let (next, mut values) = read_some(lua, text, offset.unwrap_or_default(), limit)?;
    let next = if next < text.len() { next as i64 } else { -1 };
    values.push_front(Value::Integer(next));
    Ok(values)
}

fn read_some(
    lua: &Lua,
    text: &[u8],
    offset: usize,
    limit: usize,
) -> mlua::Result<(usize, MultiValue)> {
    // An offset at the very end is allowed, and finds nothing.
    let mut rest = text.get(offset..).ok_or_else(|| {
        let length = text.len();
        misuse(lua, format!("Start offset {offset} greater than input length {length}."))
    })?;
    let mut values = MultiValue::new();
    // MessagePack is denser than other inputs: a single byte can be a table.
    with_memory_for(lua, 2 * rest.len(), || {
        while !rest.is_empty() && values.len() < limit {
            values.push_back(read_msgpack(lua, &mut rest, 0)?);
        }
        Ok(())
    })?;
    Ok((text.len() - rest.len(), values))
}

fn read_msgpack(lua: &Lua, rest: &mut &[u8], depth: usize) -> mlua::Result<Value> {
    super::limit::check()?;
    let missing = || misuse(lua, "Missing bytes in input.");
    let bad = || misuse(lua, "Bad data format in input.");
    let marker = Marker::from_u8(*rest.first().ok_or_else(missing)?);
    if depth > 2 * MAX_MSGPACK_DEPTH {
        return Err(bad());
    }
    let string = |rest: &mut &[u8], length: u32| {
        let (text, behind) = rest.split_at_checked(length as usize).ok_or_else(missing)?;
        *rest = behind;
        lua.create_string(text).map(Value::String)
    };
    match marker {
        Marker::Null => {
            *rest = &rest[1..];
            Ok(Value::Nil)
        }
        Marker::True | Marker::False => {
            *rest = &rest[1..];
            Ok(Value::Boolean(marker == Marker::True))
        }
        Marker::F32 => Ok(Value::Number(decode::read_f32(rest).map_err(|_| missing())?.into())),
        Marker::F64 => Ok(Value::Number(decode::read_f64(rest).map_err(|_| missing())?)),
        Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
            let length = decode::read_str_len(rest).map_err(|_| missing())?;
            string(rest, length)
        }
        Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => {
            let length = decode::read_bin_len(rest).map_err(|_| missing())?;
            string(rest, length)
        }
        Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
            let table = lua.create_table()?;
            for index in 1..=decode::read_array_len(rest).map_err(|_| missing())? {
                table.raw_set(index, read_msgpack(lua, rest, depth + 1)?)?;
            }
            Ok(Value::Table(table))
        }
        Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
            let table = lua.create_table()?;
            for _ in 0..decode::read_map_len(rest).map_err(|_| missing())? {
                let key = read_msgpack(lua, rest, depth + 1)?;
                table.raw_set(key, read_msgpack(lua, rest, depth + 1)?)?;
            }
            Ok(Value::Table(table))
        }
        Marker::Reserved
        | Marker::Ext8
        | Marker::Ext16
        | Marker::Ext32
        | Marker::FixExt1
        | Marker::FixExt2
        | Marker::FixExt4
        | Marker::FixExt8
        | Marker::FixExt16 => Err(bad()),
        // All remaining markers are integers.
        _ => Ok(Value::Number(decode::read_int(rest).map_err(|_| missing())?)),
    }
}
