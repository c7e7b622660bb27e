//! Reading dumps. A short one can stand for millions of items, so no item is kept.

use super::{
    format::{Item, body, damaged, form},
    packed::{Packed, Packing},
    strings::{Input, read_length, read_string, take},
};
use crate::protocol::{Failure, parse_float, parse_i64};
use tombolo_data::Meter;

/// Latest time at which a field can expire, in milliseconds since the Unix epoch.
const LATEST: u64 = i64::MAX as u64;
/// Maximum total size of the libraries in a dump after decompression, in bytes.
const LIBRARIES: usize = 64 << 20;

/// Receives an item. `None` ends the decoding.
type See<'s> = &'s mut dyn FnMut(Item<'_>) -> Option<()>;

/// Calls `see` with each item of a dump.
///
/// # Errors
///
/// If the dump is damaged, or the first error of `see`. Items may have been seen before.
pub(crate) fn decode(
    dump: &[u8],
    meter: Option<&Meter>,

    mut see: impl FnMut(Item<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (form, rest) = body(dump)?.split_first().ok_or_else(damaged)?;
    // These are modules, zipmaps, streams, and numbers that no release writes.
    if matches!(*form, 6..=9 | 15 | 19 | 21..=23 | 26..) {
        let text =
            "ERR Bad data format: streams, modules and values of Redis before 2.6 are not read";
        return Err(Failure::other(text));
    }
    let mut input = Input::new(rest, meter);
    // An empty collection is damage, too.
    let mut seen = Err(damaged());
    let read = read(*form, &mut input, &mut |item| {
        seen = see(item);
        seen.is_ok().then_some(())
    });
    input.check_size()?;
    seen?;
    read.filter(|()| input.rest.is_empty()).ok_or_else(damaged)
}

/// Returns the sources of the libraries in what FUNCTION DUMP has returned.
///
/// # Errors
///
/// If the dump is damaged, too large, or holds something else.
pub fn decode_libraries(dump: &[u8], meter: Option<&Meter>) -> Result<Vec<Vec<u8>>, Failure> {
    let mut input = Input::new(body(dump)?, meter);
    let mut size = 0;
    let mut sources = Vec::new();
    while let Some(form) = input.rest.split_off_first() {
        let source = (*form == form::LIBRARY).then(|| read_string(&mut input)).flatten();
        input.check_size()?;
        size += source.as_ref().map_or(0, Vec::len);
        if size > LIBRARIES {
            return Err(Failure::other(
                "ERR the dump unpacks to more than 64 MiB; load the libraries one by one",
            ));
        }
        sources.push(source.ok_or_else(|| Failure::other("ERR given type is not a function"))?);
    }
    Ok(sources)
}

fn read(form: u8, input: &mut Input<'_>, see: See<'_>) -> Option<()> {
    use Packing::{Intset, Listpack, Ziplist};
    match form {
        form::STRING => see(Item::String(&read_string(input)?)),
        form::LIST => read_many(input, |input| see(Item::Element(&read_string(input)?))),
        form::LIST_ZIPLIST => read_elements(input, Ziplist, see),
        form::LIST_OF_ZIPLISTS => read_many(input, |input| read_elements(input, Ziplist, see)),
        // A part of a list is one long element, or a listpack with several.
        form::LIST_OF_LISTPACKS => read_many(input, |input| match read_length(&mut input.rest)? {
            1 => see(Item::Element(&read_string(input)?)),
            2 => read_elements(input, Listpack, see),
            _ => None,
        }),
        form::SET => read_many(input, |input| see(Item::Member(&read_string(input)?))),
        form::SET_INTSET => read_packed(input, Intset, |[name]| see(Item::Member(name))),
        form::SET_LISTPACK => read_packed(input, Listpack, |[name]| see(Item::Member(name))),
        form::SORTED_SET_OF_TEXT => {
            read_many(input, |input| see(Item::Scored(&read_string(input)?, read_score(input)?)))
        }
        form::SORTED_SET => read_many(input, |input| {
            let name = read_string(input)?;
            let score = f64::from_le_bytes(*take(&mut input.rest)?);
            see(Item::Scored(&name, Some(score).filter(|score| !score.is_nan())?))
        }),
        form::SORTED_SET_ZIPLIST => read_scored(input, Ziplist, see),
        form::SORTED_SET_LISTPACK => read_scored(input, Listpack, see),
        form::HASH => read_many(input, |input| read_field(input, None, see)),
        form::HASH_ZIPLIST => read_fields(input, Ziplist, see),
        form::HASH_LISTPACK => read_fields(input, Listpack, see),
        form::HASH_WITH_EXPIRY => {
            let first = u64::from_le_bytes(*take(&mut input.rest)?);
            read_many(input, |input| {
                let expires = match read_length(&mut input.rest)? {
                    0 => None,
                    after => Some(first.checked_add(after - 1).filter(|at| *at <= LATEST)?),
                };
                read_field(input, expires, see)
            })
        }
        form::HASH_LISTPACK_WITH_EXPIRY => {
            // Skip the earliest expiry, which is redundant: each field has its own.
            take::<8>(&mut input.rest)?;
            read_packed(input, Listpack, |[name, value, expires]| {
                // An expiry of 0 means that the field does not expire.
                let expires = u64::try_from(parse_i64(expires)?).ok()?;
                see(Item::Field(name, value, Some(expires).filter(|at| *at > 0)))
            })
        }
        _ => None,
    }
}

/// Reads a count, followed by that many items.
fn read_many(
    input: &mut Input<'_>,
    mut read: impl FnMut(&mut Input<'_>) -> Option<()>,
) -> Option<()> {
    let count = read_length(&mut input.rest)?;
    // Each item takes at least one byte, so a bogus count fails at the end of the dump.
    (0..count).try_for_each(|_| read(input))
}

/// Reads a string that holds a small collection, and calls `see` with each `N` of its elements.
fn read_packed<const N: usize>(
    input: &mut Input<'_>,
    packing: Packing,
    mut see: impl FnMut(&[Vec<u8>; N]) -> Option<()>,
) -> Option<()> {
    let bytes = read_string(input)?;
    let mut packed = Packed::new(packing, &bytes)?;
    let mut group = [const { Vec::new() }; N];
    while !packed.is_at_end() {
        for element in &mut group {
            *element = packed.element()?;
        }
        see(&group)?;
    }
    Some(())
}

fn read_elements(input: &mut Input<'_>, packing: Packing, see: See<'_>) -> Option<()> {
    read_packed(input, packing, |[element]| see(Item::Element(element)))
}

fn read_scored(input: &mut Input<'_>, packing: Packing, see: See<'_>) -> Option<()> {
    read_packed(input, packing, |[name, score]| see(Item::Scored(name, parse_float(score)?)))
}

fn read_fields(input: &mut Input<'_>, packing: Packing, see: See<'_>) -> Option<()> {
    read_packed(input, packing, |[name, value]| see(Item::Field(name, value, None)))
}

fn read_field(input: &mut Input<'_>, expires: Option<u64>, see: See<'_>) -> Option<()> {
    see(Item::Field(&read_string(input)?, &read_string(input)?, expires))
}

fn read_score(input: &mut Input<'_>) -> Option<f64> {
    match *input.rest.split_off_first()? {
        // These lengths stand for numbers without digits: NaN and the infinities.
        253 => None,
        254 => Some(f64::INFINITY),
        255 => Some(f64::NEG_INFINITY),
        length => parse_float(input.rest.split_off(..usize::from(length))?),
    }
}
