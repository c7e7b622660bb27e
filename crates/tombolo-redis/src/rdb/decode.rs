//! Reading values. A few bytes can stand for millions of items, so no item is kept.

use std::io::Read;

use super::format::{form, version};
use super::input::{Input, ReadError};
use super::item::{Item, ItemVisitor, Type};
use super::packed::{Element, Packed, Packing};
use super::stream_decode::read_stream;
use crate::protocol::{parse_float, parse_i64};

/// Latest time at which a field can expire, in milliseconds since the Unix epoch.
const MAX_FIELD_EXPIRY: u64 = i64::MAX as u64;

/// Returns the type of the values that have a form, if [`read_value`] reads them.
pub(super) fn type_of(form: u8, version: u16) -> Option<Type> {
    let is_valkey = version >= version::VALKEY_9;
    Some(match form {
        form::STRING => Type::String,
        form::LIST | form::LIST_ZIPLIST | form::LIST_OF_ZIPLISTS | form::LIST_OF_LISTPACKS => {
            Type::List
        }
        form::SET | form::SET_INTSET | form::SET_LISTPACK => Type::Set,
        form::SORTED_SET_OF_TEXT
        | form::SORTED_SET
        | form::SORTED_SET_ZIPLIST
        | form::SORTED_SET_LISTPACK => Type::SortedSet,
        form::HASH | form::HASH_ZIPMAP | form::HASH_ZIPLIST | form::HASH_LISTPACK => Type::Hash,
        form::STREAM | form::STREAM_WITH_COUNTS | form::STREAM_WITH_ACTIVITY => Type::Stream,
        form::HASH_WITH_PLAIN_EXPIRY => Type::Hash,
        _ if is_valkey => return None,
        form::HASH_LISTPACK_WITH_PLAIN_EXPIRY
        | form::HASH_WITH_EXPIRY
        | form::HASH_LISTPACK_WITH_EXPIRY => Type::Hash,
        form::STREAM_WITH_PRODUCERS | form::STREAM_WITH_RELEASED => Type::Stream,
        _ => return None,
    })
}

/// Calls `visit` with each item of a value whose form has a type.
pub(super) fn read_value<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    match type_of(form, input.version).expect("the caller has checked the form") {
        Type::String => visit(Item::String(&input.element()?)),
        Type::List => read_list(form, input, visit),
        Type::Set => read_set(form, input, visit),
        Type::SortedSet => read_sorted_set(form, input, visit),
        Type::Hash => read_hash(form, input, visit),
        Type::Stream => read_stream(form, input, visit),
    }
}

fn read_list<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let mut visit = |element: &[u8]| visit(Item::Element(element));
    match form {
        form::LIST => input.many(|input| visit(&input.element()?)),
        form::LIST_ZIPLIST => read_packed(input, Packing::Ziplist, |[it]| Some(visit(it))),
        form::LIST_OF_ZIPLISTS => {
            input.many(|input| read_packed(input, Packing::Ziplist, |[it]| Some(visit(it))))
        }
        // A part of the list is one long element, or a listpack with several.
        _ => input.many(|input| match input.length()? {
            1 => visit(&input.element()?),
            2 => read_packed(input, Packing::Listpack, |[it]| Some(visit(it))),
            _ => Err(input.damaged().into()),
        }),
    }
}

fn read_set<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let packing = match form {
        form::SET => return input.many(|input| visit(Item::Member(&input.element()?))),
        form::SET_INTSET => Packing::Intset,
        _ => Packing::Listpack,
    };
    read_packed(input, packing, |[name]| Some(visit(Item::Member(name))))
}

fn read_sorted_set<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let packing = match form {
        form::SORTED_SET_ZIPLIST => Packing::Ziplist,
        form::SORTED_SET_LISTPACK => Packing::Listpack,
        _ => {
            return input
                .many(|input| visit(Item::Scored(&input.element()?, read_score(form, input)?)));
        }
    };
    read_packed(input, packing, |[name, score]| {
        Some(visit(Item::Scored(name, parse_float(score)?)))
    })
}

fn read_score(form: u8, input: &mut Input<'_, impl Read>) -> Result<f64, ReadError> {
    let score = if form == form::SORTED_SET {
        Some(f64::from_le_bytes(input.array()?))
    } else {
        match input.byte()? {
            // These lengths stand for numbers without digits: NaN and the infinities.
            253 => None,
            254 => Some(f64::INFINITY),
            255 => Some(f64::NEG_INFINITY),
            length => parse_float(&input.bytes(length.into())?),
        }
    };
    input.valid(score.filter(|score| !score.is_nan()))
}

fn read_hash<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let packing = match form {
        form::HASH_ZIPMAP => Packing::Zipmap,
        form::HASH_ZIPLIST => Packing::Ziplist,
        form::HASH_LISTPACK => Packing::Listpack,
        form::HASH_LISTPACK_WITH_EXPIRY | form::HASH_LISTPACK_WITH_PLAIN_EXPIRY => {
            if form == form::HASH_LISTPACK_WITH_EXPIRY {
                // Skip the earliest expiry, which is redundant: each field has its own.
                input.time()?;
            }
            return read_packed(input, Packing::Listpack, |[name, value, expires]| {
                // An expiry of 0 means that the field does not expire.
                let expires = u64::try_from(parse_i64(expires)?).ok()?;
                Some(visit(Item::Field(name, value, Some(expires).filter(|at| *at > 0))))
            });
        }
        form::HASH_WITH_PLAIN_EXPIRY if input.version >= version::VALKEY_9 => {
            return input.many(|input| {
                visit(Item::Field(&input.element()?, &input.element()?, input.time()?))
            });
        }
        form::HASH_WITH_EXPIRY | form::HASH_WITH_PLAIN_EXPIRY => {
            // Expiries are stored relative to the first, plus one. 0 stands for none.
            let is_plain = form == form::HASH_WITH_PLAIN_EXPIRY;
            let first = if is_plain { 1 } else { u64::from_le_bytes(input.array()?) };
            return input.many(|input| {
                let expires = match input.length()? {
                    0 => None,
                    after => Some(input.valid(
                        first.checked_add(after - 1).filter(|at| *at <= MAX_FIELD_EXPIRY),
                    )?),
                };
                visit(Item::Field(&input.element()?, &input.element()?, expires))
            });
        }
        _ => {
            return input
                .many(|input| visit(Item::Field(&input.element()?, &input.element()?, None)));
        }
    };
    read_packed(input, packing, |[name, value]| Some(visit(Item::Field(name, value, None))))
}

/// Reads a string that holds a small collection, and calls `visit` with each `N` of its elements.
/// That returns `None` if they are damaged.
fn read_packed<const N: usize, E: From<ReadError>>(
    input: &mut Input<'_, impl Read>,
    packing: Packing,
    mut visit: impl FnMut(&[Element<'_>; N]) -> Option<Result<(), E>>,
) -> Result<(), E> {
    let bytes = input.string()?;
    let mut packed = input.valid(Packed::new(packing, &bytes))?;
    let mut group = [const { Element::new() }; N];
    while !packed.is_at_end() {
        for element in &mut group {
            *element = input.valid(packed.element())?;
        }
        input.valid(visit(&group))??;
    }
    Ok(())
}
