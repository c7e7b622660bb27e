//! Conversion between replies of commands and values of Lua.

use mlua::{Error, Lua, Table, Value};

use crate::protocol::{Protocol, Reply, parse_i64};

/// Maximum nesting depth of a script's reply. A table can contain itself.
const DEPTH: usize = 256;

/// Takes the next reply off `rest`, as a value for a script.
pub(super) fn from_reply(lua: &Lua, rest: &mut &[u8]) -> mlua::Result<Value> {
    let Some(end) = rest.iter().position(|byte| *byte == b'\r') else { return Ok(Value::Nil) };
    // The first byte of a reply is its type. The rest of the line is a length, or the content
    // itself.
    let kind = rest[0];
    let line = &rest[1..end];
    *rest = &rest[end + 2..];
    let count = parse_i64(line).and_then(|count| usize::try_from(count).ok());
    match (kind, count) {
        (b'+', _) => field(lua, "ok", lua.create_string(line)?),
        (b'-', _) => field(lua, "err", lua.create_string(line)?),
        (b':', _) => Ok(Value::Integer(parse_i64(line).unwrap_or_default())),
        (b'$', Some(length)) => Ok(Value::String(lua.create_string(take(rest, length))?)),
        (b'*', Some(count)) => {
            let items = lua.create_table_with_capacity(count, 0)?;
            for place in 1..=count {
                // Strings that were made to collide take quadratic time.
                super::limit::check()?;
                items.raw_set(place, from_reply(lua, rest)?)?;
            }
            Ok(Value::Table(items))
        }
        // A missing value has the length -1. Scripts get `false`, because a table cannot hold
        // `nil`.
        (b'$' | b'*', None) => Ok(Value::Boolean(false)),
        // The remaining cases are RESP3 types.
        (b'#', _) => Ok(Value::Boolean(line == b"t")),
        (b',', _) => {
            let number = std::str::from_utf8(line).ok().and_then(|text| text.parse().ok());
            field(lua, "double", number.unwrap_or(f64::NAN))
        }
        (b'%', Some(pairs)) => {
            let map = lua.create_table_with_capacity(0, pairs)?;
            for _ in 0..pairs {
                let key = from_reply(lua, rest)?;
                map.raw_set(key, from_reply(lua, rest)?)?;
            }
            field(lua, "map", map)
        }
        (b'~', Some(count)) => {
            let set = lua.create_table_with_capacity(0, count)?;
            for _ in 0..count {
                set.raw_set(from_reply(lua, rest)?, true)?;
            }
            field(lua, "set", set)
        }
        (b'=', Some(length)) => {
            // The text begins with its format and a colon: `txt:`.
            let (format, text) = take(rest, length).split_at(4.min(length));
            let verbatim = lua.create_table()?;
            verbatim.raw_set("format", lua.create_string(&format[..3.min(format.len())])?)?;
            verbatim.raw_set("string", lua.create_string(text)?)?;
            field(lua, "verbatim_string", verbatim)
        }
        _ => Ok(Value::Nil),
    }
}

fn take<'a>(rest: &mut &'a [u8], length: usize) -> &'a [u8] {
    let text = &rest[..length];
    *rest = &rest[length + 2..];
    text
}

/// Wraps a value in a table with a single field, whose name gives the reply's type.
fn field(lua: &Lua, name: &str, value: impl mlua::IntoLua) -> mlua::Result<Value> {
    let table = lua.create_table()?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

/// Writes a value that a script returned as a reply. `protocol` is the one that the script chose.
pub(super) fn write(
    reply: &mut Reply,
    value: &Value,
    protocol: Protocol,
    depth: usize,
) -> mlua::Result<()> {
    if depth > DEPTH {
        return Err(Error::runtime("reached lua stack limit"));
    }
    let length = value.as_string().map_or(0, |text| text.as_bytes().len());
    super::limit::take(length)?;
    // A reply can repeat one small table many times. The executor replaces it by an error.
    if reply.has_overflowed() {
        return Ok(());
    }
    match value {
        Value::String(text) => reply.bulk(&text.as_bytes()),
        Value::Integer(number) => reply.integer(*number),
        // Numbers lose their decimals, as in Redis.
        Value::Number(number) if number.is_finite() => reply.integer(*number as i64),
        // Redis replies with `i64::MIN` for infinity and NaN, as the result of a C cast.
        Value::Number(_) => reply.integer(i64::MIN),
        Value::Boolean(true) if protocol == Protocol::Resp2 => reply.integer(1),
        Value::Boolean(false) if protocol == Protocol::Resp2 => reply.null(),
        Value::Boolean(value) => reply.boolean(*value),
        Value::Table(table) => return write_table(reply, table, protocol, depth),
        _ => reply.null(),
    }
    Ok(())
}

fn count_pairs(table: &Table) -> mlua::Result<usize> {
    table.pairs::<Value, Value>().try_fold(0, |count, _| super::limit::check().map(|()| count + 1))
}

fn write_table(
    reply: &mut Reply,
    table: &Table,
    protocol: Protocol,
    depth: usize,
) -> mlua::Result<()> {
    if let Value::String(text) = table.raw_get("err")? {
        super::limit::take(text.as_bytes().len())?;
        reply.error(&text.to_string_lossy());
        return Ok(());
    }
    if let Value::String(text) = table.raw_get("ok")? {
        super::limit::take(text.as_bytes().len())?;
        reply.simple(&text.to_string_lossy());
        return Ok(());
    }
    if let Some(number) = table.raw_get::<Value>("double")?.as_f64() {
        reply.double(number);
        return Ok(());
    }
    if let Value::String(digits) = table.raw_get("big_number")? {
        super::limit::take(digits.as_bytes().len())?;
        reply.big_number(&digits.to_string_lossy());
        return Ok(());
    }
    if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
        && let Value::String(format) = verbatim.raw_get("format")?
        && let Value::String(text) = verbatim.raw_get("string")?
    {
        super::limit::take(text.as_bytes().len())?;
        let letter = |at: usize| format.as_bytes().get(at).copied().unwrap_or(b' ');
        reply.verbatim_as(std::array::from_fn(letter), &text.as_bytes());
        return Ok(());
    }
    if let Value::Table(map) = table.raw_get("map")? {
        reply.map(count_pairs(&map)?);
        return map.for_each(|key: Value, value: Value| {
            write(reply, &key, protocol, depth + 1)?;
            write(reply, &value, protocol, depth + 1)
        });
    }
    if let Value::Table(set) = table.raw_get("set")? {
        reply.set(count_pairs(&set)?);
        return set.for_each(|member: Value, _: Value| write(reply, &member, protocol, depth + 1));
    }
    let mut count = 0;
    // As in Redis, the array ends at the first nil. Lua's length operator may give another result.
    while !table.raw_get::<Value>(count + 1)?.is_nil() {
        super::limit::check()?;
        count += 1;
    }
    reply.array(count);
    (1..=count).try_for_each(|place| {
        let item: Value = table.raw_get(place)?;
        write(reply, &item, protocol, depth + 1)
    })
}
