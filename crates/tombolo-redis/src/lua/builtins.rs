//! The small libraries that Redis gives to scripts: `math.random`, `bit`, `struct` and `cmsgpack`.
//!
//! Existing scripts depend on these libraries. For example, a job queue passes its options as
//! MessagePack, and its script calls `cmsgpack.unpack(ARGV[1])`. Redis implements the libraries in
//! C, where hostile sizes and offsets have caused several vulnerabilities, such as CVE-2018-11218.
//! They are written in Rust here, and aim at the same results and error texts as the originals.
//!
//! | Lua | purpose | entry point |
//! |---|---|---|
//! | `math.random` | random numbers, seeded for each script | [`Random::install`] |
//! | `bit` | operations on 32 bits | [`bit_library`] |
//! | `struct` | binary records, as in `struct.pack('>I2', 258)` | [`struct_library`] |
//! | `cmsgpack` | MessagePack | [`msgpack_library`] |
//!
//! The engine calls each entry point once, when it creates a Lua state.
//!
//! Lua checks a script's time limit only while Lua code runs, and its memory limit does not cover
//! the buffers of Rust. But one call can do much work: a small table that refers to one large
//! string many times packs to gigabytes.
//!
//! Invariant: the loops of `struct` and `cmsgpack` check the script's limits in each step, through
//! the functions of the module `limit`. A function that is added here must do the same.

use std::cell::Cell;
use std::convert::identity;
use std::ops::{Not, RangeInclusive};
use std::rc::Rc;

use mlua::{Lua, LuaString, MultiValue, Table, Value, Variadic};
use rmp::{Marker, decode, encode};

use super::errors::misuse;
use super::limit::check_output;
use super::value::with_memory_for;

/// The generator behind `math.random`. Lua's own shares its state with the entire process, but this
/// one is seeded for each script.
///
/// It is POSIX's `lrand48`, as in Redis, so the same seed gives the same numbers.
#[derive(Clone, Default)]
pub(super) struct Random(Rc<Cell<u64>>);

impl Random {
    pub(super) fn seed(&self, seed: u64) {
        self.0.set(seed << 16 | 0x330e);
    }

    /// Returns a number that is at least 0 and less than 1.
    fn next(&self) -> f64 {
        let state = self.0.get().wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) % (1 << 48);
        self.0.set(state);
        ((state >> 17) % i32::MAX as u64) as f64 / f64::from(i32::MAX)
    }

    /// Replaces the functions in Lua's library `math`.
    pub(super) fn install(&self, lua: &Lua, library: &Table) -> mlua::Result<()> {
        let random = self.clone();
        let draw = move |lua: &Lua, ends: (Option<f64>, Option<f64>)| {
            let (low, high, arg_number) = match ends {
                (None, _) => return Ok(random.next()),
                (Some(high), None) => (1.0, high.trunc(), 1),
                (Some(low), Some(high)) => (low.trunc(), high.trunc(), 2),
            };
            if low > high {
                let text = format!("bad argument #{arg_number} to 'random' (interval is empty)");
                return Err(misuse(lua, text));
            }
            Ok((random.next() * (high - low + 1.0)).floor() + low)
        };
        library.raw_set("random", lua.create_function(draw)?)?;
        let random = self.clone();
        let seed = move |_: &Lua, seed: f64| {
            random.seed(u64::from(seed as i64 as u32));
            Ok(())
        };
        library.raw_set("randomseed", lua.create_function(seed)?)
    }
}

// ---- The library `bit`: operations on the 32 bits of a number -----------------------------------

pub(super) fn bit_library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    // Adds a function that combines its arguments from left to right with `operate`. `takes` is the
    // minimum and maximum number of arguments that it uses.
    let add = |name: &'static str, takes: RangeInclusive<usize>, operate: fn(u32, u32) -> u32| {
        let function = lua.create_function(move |lua, numbers: Variadic<Value>| {
            let mut result = bits_of(lua, name, &numbers, 0)?;
            for index in 1..numbers.len().clamp(*takes.start(), *takes.end()) {
                result = operate(result, bits_of(lua, name, &numbers, index)?);
            }
            // As in Redis's `bit` library, all results are signed.
            Ok(result as i32)
        })?;
        library.raw_set(name, function)
    };
    add("band", 1..=usize::MAX, |a, b| a & b)?;
    add("bor", 1..=usize::MAX, |a, b| a | b)?;
    add("bxor", 1..=usize::MAX, |a, b| a ^ b)?;
    // Only the lowest five bits of the shift count are used.
    add("lshift", 2..=2, u32::wrapping_shl)?;
    add("rshift", 2..=2, u32::wrapping_shr)?;
    add("arshift", 2..=2, |bits, by| (bits as i32).wrapping_shr(by) as u32)?;
    add("rol", 2..=2, u32::rotate_left)?;
    add("ror", 2..=2, u32::rotate_right)?;
    let unary =
        [("tobit", identity as fn(u32) -> u32), ("bnot", u32::not), ("bswap", u32::swap_bytes)];
    for (name, operate) in unary {
        let function = move |lua: &Lua, numbers: Variadic<Value>| {
            Ok(operate(bits_of(lua, name, &numbers, 0)?) as i32)
        };
        library.raw_set(name, lua.create_function(function)?)?;
    }
    let tohex = lua.create_function(|lua, numbers: Variadic<Value>| {
        let bits = bits_of(lua, "tohex", &numbers, 0)?;
        let digits = match numbers.get(1) {
            Some(_) => bits_of(lua, "tohex", &numbers, 1)? as i32,
            None => 8,
        };
        Ok(hexadecimal(bits, digits))
    })?;
    library.raw_set("tohex", tohex)?;
    Ok(library)
}

/// Returns the lowest 32 bits of an argument, after rounding to the nearest integer with ties to
/// even.
fn bits_of(lua: &Lua, name: &str, numbers: &[Value], index: usize) -> mlua::Result<u32> {
    let number = match numbers.get(index) {
        Some(value) => lua.coerce_number(value.clone())?,
        None => None,
    };
    let number = number.ok_or_else(|| {
        let got = numbers.get(index).map_or("no value", Value::type_name);
        let index = index + 1;
        misuse(lua, format!("bad argument #{index} to '{name}' (number expected, got {got})"))
    })?;
    // The remainder fits into an `i64`, whose two's complement has the wanted low bits.
    Ok((number.round_ties_even() % 4_294_967_296.0) as i64 as u32)
}

/// Formats the lowest hexadecimal digits of a number. A negative count selects upper case.
fn hexadecimal(bits: u32, digits: i32) -> String {
    let text = if digits < 0 { format!("{bits:08X}") } else { format!("{bits:08x}") };
    text[8 - digits.unsigned_abs().min(8) as usize..].to_owned()
}

// ---- The library `struct`: binary records, described by a format --------------------------------

/// Greatest size of an integer in bytes.
const MAX_INTEGER_BYTES: usize = 32;
/// The alignment that the option `!` selects if no number follows it.
const DEFAULT_ALIGNMENT: usize = 8;

/// Item of a format.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FormatItem {
    Signed,
    Unsigned,
    Float,
    /// A padding byte.
    Padding,
    /// The option `cN`: a string of N bytes. With `c0`, packing writes the entire string, and
    /// unpacking takes the length from the number that it has just read.
    Bytes,
    /// A string that ends with a zero byte.
    Text,
}

/// A parser for a format string such as `>I2s`, which yields its items one by one.
struct StructFormat<'a> {
    lua: &'a Lua,
    /// Name of the function, for errors.
    caller: &'static str,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> StructFormat<'a> {
    fn new(lua: &'a Lua, caller: &'static str, rest: &'a [u8]) -> StructFormat<'a> {
        StructFormat { lua, caller, rest, is_big_endian: cfg!(target_endian = "big"), alignment: 1 }
    }

    /// Returns the next item, its size, and the padding that aligns it at `position`.
    fn next(&mut self, position: usize) -> mlua::Result<Option<(FormatItem, usize, usize)>> {
        while let Some((option, rest)) = self.rest.split_first() {
            crate::lua::limit::check()?;
            self.rest = rest;
            let (kind, size) = match option {
                b'b' => (FormatItem::Signed, 1),
                b'B' => (FormatItem::Unsigned, 1),
                b'h' => (FormatItem::Signed, 2),
                b'H' => (FormatItem::Unsigned, 2),
                // In C these are `long` and `size_t`, with the sizes that they have on 64-bit
                // systems.
                b'l' => (FormatItem::Signed, 8),
                b'L' | b'T' => (FormatItem::Unsigned, 8),
                b'i' => (FormatItem::Signed, self.integer_size()?),
                b'I' => (FormatItem::Unsigned, self.integer_size()?),
                b'f' => (FormatItem::Float, 4),
                b'd' => (FormatItem::Float, 8),
                b'x' => (FormatItem::Padding, 1),
                b'c' => (FormatItem::Bytes, self.number()?.unwrap_or(1)),
                b's' => (FormatItem::Text, 0),
                _ => {
                    self.set(*option)?;
                    continue;
                }
            };
            let alignment = match kind {
                FormatItem::Signed | FormatItem::Unsigned | FormatItem::Float => {
                    size.clamp(1, self.alignment)
                }
                _ => 1,
            };
            return Ok(Some((kind, size, position.next_multiple_of(alignment) - position)));
        }
        Ok(None)
    }

    fn set(&mut self, option: u8) -> mlua::Result<()> {
        match option {
            b'>' => self.is_big_endian = true,
            b'<' => self.is_big_endian = false,
            // Spaces may stand between the options.
            b' ' => {}
            b'!' => {
                self.alignment = self.number()?.unwrap_or(DEFAULT_ALIGNMENT);
                if !self.alignment.is_power_of_two() {
                    return Err(misuse(self.lua, "alignment is not a power of 2"));
                }
            }
            _ => {
                let option = char::from(option);
                return Err(self.refuse(1, &format!("invalid format option '{option}'")));
            }
        }
        Ok(())
    }

    fn number(&mut self) -> mlua::Result<Option<usize>> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (number, rest) = self.rest.split_at(digits);
        self.rest = rest;
        if digits == 0 {
            return Ok(None);
        }
        let number = std::str::from_utf8(number).ok().and_then(|number| number.parse::<u32>().ok());
        // The original library computes with 32-bit integers.
        let number = number.filter(|number| *number <= i32::MAX as u32);
        number
            .map(|number| Some(number as usize))
            .ok_or_else(|| misuse(self.lua, "integral size overflow"))
    }

    fn integer_size(&mut self) -> mlua::Result<usize> {
        let size = self.number()?.unwrap_or(4);
        if size > MAX_INTEGER_BYTES {
            let text = format!("integral size {size} is larger than limit of {MAX_INTEGER_BYTES}");
            return Err(misuse(self.lua, text));
        }
        Ok(size)
    }

    fn refuse(&self, arg_number: usize, why: &str) -> mlua::Error {
        misuse(self.lua, format!("bad argument #{arg_number} to '{}' ({why})", self.caller))
    }

    /// Converts between little-endian order and the format's byte order.
    fn order(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

pub(super) fn struct_library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("pack", lua.create_function(struct_pack)?)?;
    library.raw_set("unpack", lua.create_function(struct_unpack)?)?;
    library.raw_set("size", lua.create_function(struct_size)?)?;
    Ok(library)
}

fn struct_pack(
    lua: &Lua,
    (format, mut values): (LuaString, MultiValue),
) -> mlua::Result<LuaString> {
    let format = format.as_bytes();
    let mut format = StructFormat::new(lua, "pack", &format);
    let mut out = Vec::new();
    let mut arg_number = 1;
    while let Some((kind, size, padding)) = format.next(out.len())? {
        check_output(out.len() + padding)?;
        out.resize(out.len() + padding, 0);
        if kind == FormatItem::Padding {
            out.push(0);
            continue;
        }
        arg_number += 1;
        let value = values.pop_front().unwrap_or_default();
        let got = value.type_name();
        if matches!(kind, FormatItem::Bytes | FormatItem::Text) {
            let text = lua.coerce_string(value)?;
            let text = text
                .ok_or_else(|| format.refuse(arg_number, &format!("string expected, got {got}")))?;
            let text = text.as_bytes();
            match (kind, size) {
                (FormatItem::Text, _) => out.extend_from_slice(&[&text[..], &[0]].concat()),
                (_, 0) => out.extend_from_slice(&text),
                _ => match text.get(..size) {
                    Some(start) => out.extend_from_slice(start),
                    None => return Err(format.refuse(arg_number, "string too short")),
                },
            }
            continue;
        }
        let number = lua.coerce_number(value)?;
        let number = number
            .ok_or_else(|| format.refuse(arg_number, &format!("number expected, got {got}")))?;
        let mut bytes = match (kind, size) {
            (FormatItem::Float, 4) => (number as f32).to_le_bytes().to_vec(),
            (FormatItem::Float, _) => number.to_le_bytes().to_vec(),
            // Cast a negative number through `i64`, because a cast to `u64` would saturate at 0.
            _ if number < 0.0 => (number as i64).to_le_bytes().to_vec(),
            _ => (number as u64).to_le_bytes().to_vec(),
        };
        if kind != FormatItem::Float {
            bytes.resize(size, if number < 0.0 { 255 } else { 0 });
        }
        format.order(&mut bytes);
        out.extend_from_slice(&bytes);
    }
    lua.create_string(&out)
}

type Unpack = (LuaString, LuaString, Option<usize>);

fn struct_unpack(lua: &Lua, (format, data, start): Unpack) -> mlua::Result<MultiValue> {
    let format = format.as_bytes();
    let mut format = StructFormat::new(lua, "unpack", &format);
    let data = data.as_bytes();
    let mut values = MultiValue::new();
    let first = start.unwrap_or(1).checked_sub(1);
    let mut position = first.ok_or_else(|| format.refuse(3, "offset must be 1 or greater"))?;
    while let Some((kind, mut size, padding)) = format.next(position)? {
        position += padding;
        if kind == FormatItem::Bytes && size == 0 {
            // With `c0`, the preceding number is the string's length and not a result.
            let length = values.pop_back().and_then(|length| lua.convert(length).ok());
            size = length.ok_or_else(|| misuse(lua, "format 'c0' needs a previous size"))?;
        }
        let rest = data.get(position..).unwrap_or_default();
        if kind == FormatItem::Text {
            let end = rest.iter().position(|byte| *byte == 0);
            size = end.ok_or_else(|| misuse(lua, "unfinished string in data"))?;
        }
        let Some(bytes) = rest.get(..size) else {
            return Err(format.refuse(2, "data string too short"));
        };
        position += size;
        match kind {
            FormatItem::Padding => {}
            FormatItem::Bytes => values.push_back(Value::String(lua.create_string(bytes)?)),
            FormatItem::Text => {
                position += 1;
                values.push_back(Value::String(lua.create_string(bytes)?));
            }
            FormatItem::Signed | FormatItem::Unsigned | FormatItem::Float => {
                let mut bytes = bytes.to_vec();
                format.order(&mut bytes);
                values.push_back(Value::Number(number_of(kind, &bytes)));
            }
        }
    }
    // The last result is the position after the data, counted from 1 as usual in Lua.
    values.push_back(Value::Integer(position as i64 + 1));
    Ok(values)
}

/// Decodes a number from its little-endian bytes.
fn number_of(kind: FormatItem, bytes: &[u8]) -> f64 {
    let is_negative =
        kind == FormatItem::Signed && bytes.last().is_some_and(|highest| *highest > 127);
    let mut eight = [if is_negative { 255 } else { 0 }; 8];
    // Integers of more than eight bytes are truncated, because no Lua number could hold them.
    let count = bytes.len().min(8);
    eight[..count].copy_from_slice(&bytes[..count]);
    match (kind, bytes) {
        (FormatItem::Float, [a, b, c, d]) => f32::from_le_bytes([*a, *b, *c, *d]).into(),
        (FormatItem::Float, _) => f64::from_le_bytes(eight),
        (FormatItem::Signed, _) => i64::from_le_bytes(eight) as f64,
        _ => u64::from_le_bytes(eight) as f64,
    }
}

fn struct_size(lua: &Lua, format: LuaString) -> mlua::Result<usize> {
    let format = format.as_bytes();
    let mut format = StructFormat::new(lua, "size", &format);
    let mut total = 0;
    while let Some((kind, size, padding)) = format.next(total)? {
        if kind == FormatItem::Text {
            return Err(format.refuse(1, "variable-size format in 'struct.size'"));
        }
        // `c0` takes its length from the value before it.
        if kind == FormatItem::Bytes && size == 0 {
            return Err(format.refuse(1, "variable-length format in 'struct.size'"));
        }
        total += padding + size;
    }
    Ok(total)
}

// ---- The library `cmsgpack`: MessagePack --------------------------------------------------------

/// Maximum nesting depth of tables. Deeper tables are packed as nil.
const MAX_MSGPACK_DEPTH: usize = 16;

/// Maximum nesting depth when unpacking, which is the same as for JSON. Each level uses the
/// thread's stack, so the script's stack limit applies too. Redis allows about 4,000 levels.
const MAX_UNPACK_DEPTH: usize = 1_000;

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
            crate::lua::limit::take(text.as_bytes().len())?;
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
        crate::lua::limit::check()?;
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
    // `with_memory_for` estimates Lua's memory from the size of the input. Pass twice the size,
    // because MessagePack can expand more than other inputs: a single byte can become a Lua table.
    with_memory_for(lua, 2 * rest.len(), || {
        while !rest.is_empty() && values.len() < limit {
            values.push_back(read_msgpack(lua, &mut rest, 0)?);
        }
        Ok(())
    })?;
    Ok((text.len() - rest.len(), values))
}

fn read_msgpack(lua: &Lua, rest: &mut &[u8], depth: usize) -> mlua::Result<Value> {
    crate::lua::limit::check()?;
    let missing = || misuse(lua, "Missing bytes in input.");
    let bad = || misuse(lua, "Bad data format in input.");
    let marker = Marker::from_u8(*rest.first().ok_or_else(missing)?);
    if depth > MAX_UNPACK_DEPTH {
        return Err(misuse(lua, format!("Input has more than {MAX_UNPACK_DEPTH} nesting levels.")));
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
