//! Converts between the replies of commands and the values of Lua.
//!
//! A typical script converts more than it computes. For example, a job of a queue library passes
//! some thirty arguments and replies through this module. So each value is converted once, and the
//! two costs that `mlua` adds are avoided:
//!
//! - While Lua's memory has a limit, `mlua` creates each value in a protected call, at five times
//!   the cost. [`with_memory_for`] lifts the limit for values that surely fit.
//! - A lookup by a Rust string first creates a Lua string. [`TypeFields`] creates the names once.

use mlua::{Error, Lua, LuaString, Table, Value};

use super::limit;
use crate::protocol::{Protocol, ReplyBuffer, parse_i64};

/// Maximum nesting depth of a script's reply. A table can contain itself.
const MAX_REPLY_DEPTH: usize = 256;

/// Maximum number of bytes that Lua allocates for one byte of a request, a reply or a JSON text.
const MAX_GROWTH: usize = 64;

/// Calls `convert`, which creates Lua values from an input of `bytes` bytes, and must run no Lua
/// code. If those values surely fit, Lua's memory limit is lifted meanwhile, because `mlua` creates
/// values five times as fast without a limit.
pub(super) fn with_memory_for<R>(
    lua: &Lua,
    bytes: usize,
    convert: impl FnOnce() -> mlua::Result<R>,
) -> mlua::Result<R> {
    let memory_limit = lua.set_memory_limit(0)?;
    if lua.used_memory().saturating_add(bytes.saturating_mul(MAX_GROWTH)) > memory_limit {
        lua.set_memory_limit(memory_limit)?;
        return convert();
    }
    let converted = convert();
    lua.set_memory_limit(memory_limit)?;
    converted
}

/// Returns an array of strings, such as `KEYS`.
pub(super) fn strings<'w>(lua: &Lua, items: impl Iterator<Item = &'w [u8]>) -> mlua::Result<Table> {
    lua.create_sequence_from(items.map(LuaString::wrap))
}

/// Converts the reply of a command to a value for a script.
pub(super) fn from_reply(lua: &Lua, mut reply: &[u8]) -> mlua::Result<Value> {
    match reply {
        // Most commands of scripts return an integer, which takes no memory.
        [b':', digits @ .., b'\r', b'\n'] => {
            Ok(Value::Integer(parse_i64(digits).unwrap_or_default()))
        }
        _ => with_memory_for(lua, reply.len(), || take_value(lua, &mut reply)),
    }
}

/// Takes the next reply off `rest`, as a value for a script.
fn take_value(lua: &Lua, rest: &mut &[u8]) -> mlua::Result<Value> {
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
            for index in 1..=count {
                // Check the limits for each item, because strings that were made to collide in
                // Lua's string table take quadratic time.
                limit::check()?;
                items.raw_set(index, take_value(lua, rest)?)?;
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
                let key = take_value(lua, rest)?;
                map.raw_set(key, take_value(lua, rest)?)?;
            }
            field(lua, "map", map)
        }
        (b'~', Some(count)) => {
            let set = lua.create_table_with_capacity(0, count)?;
            for _ in 0..count {
                set.raw_set(take_value(lua, rest)?, true)?;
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

/// The names of the fields that give a script's table a reply type other than an array. For
/// example, `{ err = 'ERR no' }` is an error. If a table has several such fields, the one that
/// comes first in this struct decides.
pub(super) struct TypeFields {
    err: LuaString,
    ok: LuaString,
    double: LuaString,
    big_number: LuaString,
    verbatim_string: LuaString,
    map: LuaString,
    set: LuaString,
}

impl TypeFields {
    pub(super) fn new(lua: &Lua) -> mlua::Result<TypeFields> {
        Ok(TypeFields {
            err: lua.create_string("err")?,
            ok: lua.create_string("ok")?,
            double: lua.create_string("double")?,
            big_number: lua.create_string("big_number")?,
            verbatim_string: lua.create_string("verbatim_string")?,
            map: lua.create_string("map")?,
            set: lua.create_string("set")?,
        })
    }
}

/// Writes the value that a script has returned as a reply.
pub(super) struct ReplyWriter<'a> {
    pub(super) reply: &'a mut ReplyBuffer,
    /// The protocol version that the script has chosen.
    pub(super) protocol: Protocol,
    pub(super) fields: &'a TypeFields,
}

impl ReplyWriter<'_> {
    /// Writes a value that is nested in `depth` tables.
    pub(super) fn write(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        if depth > MAX_REPLY_DEPTH {
            return Err(Error::runtime("reached lua stack limit"));
        }
        let text = value.as_string().map(LuaString::as_bytes);
        limit::take(text.as_ref().map_or(0, |text| text.len()))?;
        let reply = &mut *self.reply;
        // A result can refer to one small table many times, and so be huge. Stop early: the
        // executor replaces an overflowed reply by an error.
        if reply.has_overflowed() {
            return Ok(());
        }
        match value {
            Value::Integer(number) => reply.integer(*number),
            // Numbers lose their decimals, as in Redis.
            Value::Number(number) if *number < i64::MAX as f64 => reply.integer(*number as i64),
            // Redis replies with `i64::MIN` for NaN and for larger numbers, as a C cast does.
            Value::Number(_) => reply.integer(i64::MIN),
            Value::Boolean(true) if self.protocol == Protocol::Resp2 => reply.integer(1),
            Value::Boolean(false) if self.protocol == Protocol::Resp2 => reply.null(),
            Value::Boolean(value) => reply.boolean(*value),
            Value::Table(table) => return self.write_table(table, depth + 1),
            // Functions and the like have no reply of their own.
            _ => reply.bulk_or_null(text.as_deref()),
        }
        Ok(())
    }

    /// Writes a table, whose content is nested in `depth` tables.
    fn write_table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        let ReplyWriter { ref mut reply, fields, .. } = *self;
        if let Value::String(text) = table.raw_get(&fields.err)? {
            limit::take(text.as_bytes().len())?;
            reply.error_bytes(&text.as_bytes());
        } else if let Value::String(text) = table.raw_get(&fields.ok)? {
            limit::take(text.as_bytes().len())?;
            reply.simple_bytes(&text.as_bytes());
        } else if let Some(number) = as_number(&table.raw_get(&fields.double)?) {
            reply.double(number);
        } else if let Value::String(digits) = table.raw_get(&fields.big_number)? {
            limit::take(digits.as_bytes().len())?;
            reply.big_number(&digits.as_bytes());
        } else if let Value::Table(verbatim) = table.raw_get(&fields.verbatim_string)?
            && let Value::String(format) = verbatim.raw_get("format")?
            && let Value::String(text) = verbatim.raw_get("string")?
        {
            limit::take(text.as_bytes().len())?;
            let letter = |at: usize| format.as_bytes().get(at).copied().unwrap_or(b' ');
            reply.verbatim_as(std::array::from_fn(letter), &text.as_bytes());
        } else if let Value::Table(map) = table.raw_get(&fields.map)? {
            reply.map(count(map.pairs::<bool, bool>())?);
            map.for_each(|key: Value, value: Value| {
                self.write(&key, depth)?;
                self.write(&value, depth)
            })?;
        } else if let Value::Table(set) = table.raw_get(&fields.set)? {
            reply.set(count(set.pairs::<bool, bool>())?);
            set.for_each(|member: Value, _: bool| self.write(&member, depth))?;
        } else {
            // As in Redis, the array ends at the first nil. Lua's `#` may give another length.
            reply.array(count(table.sequence_values::<bool>())?);
            table.sequence_values().try_for_each(|item| self.write(&item?, depth))?;
        }
        Ok(())
    }
}

/// Returns a number of Lua, which `mlua` reports as an integer if it has no fraction.
fn as_number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_i64().map(|integer| integer as f64))
}

/// Counts the items of a Lua table, and checks the script's limits for each. The callers iterate
/// over the items as `bool`, because that needs no conversion of strings or tables.
fn count<T>(mut items: impl Iterator<Item = mlua::Result<T>>) -> mlua::Result<usize> {
    items.try_fold(0, |count, item| item.and_then(|_| limit::check()).map(|()| count + 1))
}

#[cfg(test)]
mod tests {
    use super::super::json;
    use super::super::limit::ScriptLimits;
    use super::*;
    use crate::lua::builtins as msgpack;
    use mlua::Function;

    /// Converts `input` under a growing memory limit, and checks that Lua never exceeds the limit.
    fn check_limit_holds(input: &[u8], convert: impl Fn(&Lua, &[u8]) -> mlua::Result<Value>) {
        let mut outcomes = Vec::new();
        for growth in (2..=2 * MAX_GROWTH + 8).step_by(6) {
            let lua = Lua::new();
            lua.gc_stop();
            // The 8,192 bytes are for the Lua library that `convert` creates.
            let memory_limit = lua.used_memory() + growth * input.len() + 8_192;
            lua.set_memory_limit(memory_limit).unwrap();
            let converted = ScriptLimits::new(None, None, &|| false).apply(|| convert(&lua, input));
            outcomes.push(converted.is_ok());
            // The error itself may take a little memory.
            assert!(lua.used_memory() <= memory_limit + 1_024, "with a growth of {growth}");
            assert_eq!(lua.set_memory_limit(0).unwrap(), memory_limit);
        }
        assert!(!outcomes[0] && outcomes[outcomes.len() - 1], "{outcomes:?}");
    }

    #[test]
    fn the_densest_inputs_stay_within_the_memory_limit() {
        // With one item more than a power of two, half of a Lua table's capacity is unused.
        let items = 4_097;
        let reply = format!("*{items}\r\n{}", "+\r\n".repeat(items));
        check_limit_holds(reply.as_bytes(), from_reply);

        let text = format!("[{}0]", "[[[[[[[[0]]]]]]]],".repeat(items));
        check_limit_holds(text.as_bytes(), |lua, text| {
            json::library(lua, false)?.0.get::<Function>("decode")?.call(LuaString::wrap(text))
        });

        // A map whose keys and values are empty arrays.
        let map = [&[0xde, 0x10, 0x01][..], &vec![0x90; 2 * items]].concat();
        check_limit_holds(&map, |lua, map| {
            msgpack::msgpack_library(lua)?.get::<Function>("unpack")?.call(LuaString::wrap(map))
        });
    }
}
