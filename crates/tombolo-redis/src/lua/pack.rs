//! The library `struct`: binary records, described by a format.

use mlua::{Lua, LuaString, MultiValue, Table, Value};

use super::{errors::misuse, limit::check_output};

/// Greatest size of an integer in bytes.
const MAX_INTEGER_BYTES: usize = 32;
/// Alignment that `!` asks for without a number.
const DEFAULT_ALIGNMENT: usize = 8;

/// Item of a format.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FormatItem {
    Signed,
    Unsigned,
    Float,
    /// A padding byte.
    Padding,
    /// A fixed number of bytes. Size 0 means the whole string when packing, and the preceding
    /// number when unpacking.
    Bytes,
    /// A string that ends with a zero byte.
    Text,
}

/// The items of a format, with their sizes.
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
            super::limit::check()?;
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
