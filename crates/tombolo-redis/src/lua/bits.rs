//! The library `bit`: operations on the 32 bits of a number.

use std::{
    convert::identity,
    ops::{Not, RangeInclusive},
};

use mlua::{Lua, Table, Value, Variadic};

use super::errors::misuse;

pub(super) fn bit_library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    // `takes` is the number of arguments, which `operate` folds.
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

/// Formats the lowest hexadecimal digits of a number. A negative count asks for upper case.
fn hexadecimal(bits: u32, digits: i32) -> String {
    let text = if digits < 0 { format!("{bits:08X}") } else { format!("{bits:08x}") };
    text[8 - digits.unsigned_abs().min(8) as usize..].to_owned()
}
