//! The library `bit`: operations on the 32 bits of a number.

use mlua::{Lua, Table, Value, Variadic};

use super::errors::misuse;

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    one(lua, &library, "tobit", |bits| bits)?;
    one(lua, &library, "bnot", |bits| !bits)?;
    one(lua, &library, "bswap", u32::swap_bytes)?;
    all(lua, &library, "band", |a, b| a & b)?;
    all(lua, &library, "bor", |a, b| a | b)?;
    all(lua, &library, "bxor", |a, b| a ^ b)?;
    // Only the lowest five bits of the shift count are used.
    two(lua, &library, "lshift", |bits, by| bits << (by & 31))?;
    two(lua, &library, "rshift", |bits, by| bits >> (by & 31))?;
    two(lua, &library, "arshift", |bits, by| (bits as i32 >> (by & 31)) as u32)?;
    two(lua, &library, "rol", |bits, by| bits.rotate_left(by & 31))?;
    two(lua, &library, "ror", |bits, by| bits.rotate_right(by & 31))?;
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

fn one(
    lua: &Lua,
    library: &Table,
    name: &'static str,
    operate: fn(u32) -> u32,
) -> mlua::Result<()> {
    let function = lua.create_function(move |lua, numbers: Variadic<Value>| {
        // As in Redis's `bit` library, all results are signed.
        Ok(operate(bits_of(lua, name, &numbers, 0)?) as i32)
    })?;
    library.raw_set(name, function)
}

fn two(
    lua: &Lua,
    library: &Table,
    name: &'static str,
    operate: fn(u32, u32) -> u32,
) -> mlua::Result<()> {
    let function = lua.create_function(move |lua, numbers: Variadic<Value>| {
        let bits = bits_of(lua, name, &numbers, 0)?;
        Ok(operate(bits, bits_of(lua, name, &numbers, 1)?) as i32)
    })?;
    library.raw_set(name, function)
}

fn all(
    lua: &Lua,
    library: &Table,
    name: &'static str,
    operate: fn(u32, u32) -> u32,
) -> mlua::Result<()> {
    let function = lua.create_function(move |lua, numbers: Variadic<Value>| {
        let mut result = bits_of(lua, name, &numbers, 0)?;
        for place in 1..numbers.len() {
            result = operate(result, bits_of(lua, name, &numbers, place)?);
        }
        Ok(result as i32)
    })?;
    library.raw_set(name, function)
}

/// Returns the lowest 32 bits of an argument, after rounding to the nearest integer with ties to
/// even.
fn bits_of(lua: &Lua, name: &str, numbers: &[Value], place: usize) -> mlua::Result<u32> {
    let number = match numbers.get(place) {
        Some(value) => lua.coerce_number(value.clone())?,
        None => None,
    };
    let number = number.ok_or_else(|| {
        let got = numbers.get(place).map_or("no value", Value::type_name);
        let place = place + 1;
        misuse(lua, format!("bad argument #{place} to '{name}' (number expected, got {got})"))
    })?;
    // The remainder fits into an `i64`, whose two's complement has the wanted low bits.
    Ok((number.round_ties_even() % 4_294_967_296.0) as i64 as u32)
}

/// Formats the lowest hexadecimal digits of a number. A negative count asks for upper case.
fn hexadecimal(bits: u32, digits: i32) -> String {
    let text = if digits < 0 { format!("{bits:08X}") } else { format!("{bits:08x}") };
    text[8 - digits.unsigned_abs().min(8) as usize..].to_owned()
}
