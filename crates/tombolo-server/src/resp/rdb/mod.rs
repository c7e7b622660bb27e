//! Values in the format of Redis's data files (RDB), as DUMP and RESTORE carry them.
//!
//! The decoder reads all encodings of strings, lists, sets, sorted sets and hashes since Redis 2.6.
//! The encoder writes only the plainest ones, which every later version reads.

mod packed;
mod strings;

use crc::{CRC_64_REDIS, Crc};

use super::number::{parse_float, parse_i64};
use strings::{Input, read_length, read_string, take, write_length, write_string};

const CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);
/// Version of the format that Redis 7.0 writes.
const VERSION: u16 = 10;
/// Format version of Redis 7.4, the first in which hash fields can expire.
const VERSION_WITH_EXPIRY: u16 = 12;
/// Length of the version and the checksum at the end.
const FOOTER: usize = 10;
/// Latest time at which a field can expire, in milliseconds since the Unix epoch.
const LATEST: u64 = i64::MAX as u64;

/// Values of a dump's first byte, which gives the value's type and encoding.
mod form {
    pub(super) const STRING: u8 = 0;
    pub(super) const LIST: u8 = 1;
    pub(super) const SET: u8 = 2;
    /// A sorted set whose scores are stored as text.
    pub(super) const SORTED_SET_OF_TEXT: u8 = 3;
    pub(super) const HASH: u8 = 4;
    pub(super) const SORTED_SET: u8 = 5;
    pub(super) const LIST_ZIPLIST: u8 = 10;
    pub(super) const SET_INTSET: u8 = 11;
    pub(super) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(super) const HASH_ZIPLIST: u8 = 13;
    pub(super) const LIST_OF_ZIPLISTS: u8 = 14;
    pub(super) const HASH_LISTPACK: u8 = 16;
    pub(super) const SORTED_SET_LISTPACK: u8 = 17;
    pub(super) const LIST_OF_LISTPACKS: u8 = 18;
    pub(super) const SET_LISTPACK: u8 = 20;
    pub(super) const HASH_WITH_EXPIRY: u8 = 24;
    pub(super) const HASH_LISTPACK_WITH_EXPIRY: u8 = 25;
    /// A library of functions.
    pub(super) const LIBRARY: u8 = 245;
}

type Bytes = Vec<u8>;

/// A value of any type.
#[derive(Debug, PartialEq)]
pub(crate) enum Content {
    String(Bytes),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    SortedSet(Vec<(Bytes, f64)>),
    Hash(Vec<Field>),
}

/// A field of a hash.
#[derive(Debug, PartialEq)]
pub(crate) struct Field {
    pub(crate) name: Bytes,
    pub(crate) value: Bytes,
    /// Time at which the field alone expires, in milliseconds since the Unix epoch.
    pub(crate) expires: Option<u64>,
}

/// Error of reading a dump.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum DumpError {
    #[error("ERR DUMP payload version or checksum are wrong")]
    Footer,
    #[error("ERR Bad data format")]
    Damaged,
    #[error("ERR Bad data format: streams, modules and values of Redis before 2.6 are not read")]
    UnknownForm,
    #[error(
        "ERR the dump unpacks to more than 64 MiB, so nothing was restored; move the value in parts"
    )]
    TooLarge,
    #[error("ERR given type is not a function")]
    NotLibrary,
}

/// True if a dump holds a string.
pub(crate) fn is_string(dump: &[u8]) -> bool {
    dump.first() == Some(&form::STRING)
}

pub(crate) fn encode(content: &Content) -> Bytes {
    let mut out = Vec::new();
    let mut version = VERSION;
    match content {
        Content::String(value) => {
            out.push(form::STRING);
            write_string(&mut out, value);
        }
        Content::List(elements) => write_strings(&mut out, form::LIST, elements),
        Content::Set(members) => write_strings(&mut out, form::SET, members),
        Content::SortedSet(members) => {
            out.push(form::SORTED_SET);
            write_length(&mut out, members.len() as u64);
            for (name, score) in members {
                write_string(&mut out, name);
                out.extend(score.to_le_bytes());
            }
        }
        Content::Hash(fields) => {
            // Only hashes whose fields expire need the newer version, which older servers refuse.
            let first = fields.iter().filter_map(|field| field.expires).min();
            if first.is_some() {
                version = VERSION_WITH_EXPIRY;
            }
            write_fields(&mut out, fields, first);
        }
    }
    finish(out, version)
}

fn finish(mut out: Bytes, version: u16) -> Bytes {
    out.extend(version.to_le_bytes());
    out.extend(CHECKSUM.checksum(&out).to_le_bytes());
    out
}

/// Encodes the sources of libraries, as FUNCTION DUMP returns them.
pub(crate) fn encode_libraries<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Bytes {
    let mut out = Vec::new();
    for source in sources {
        out.push(form::LIBRARY);
        write_string(&mut out, source);
    }
    finish(out, VERSION)
}

pub(crate) fn decode_libraries(dump: &[u8]) -> Result<Vec<Bytes>, DumpError> {
    let mut input = Input::new(body(dump)?);
    let mut sources = Vec::new();
    while let Some(form) = input.rest.split_off_first() {
        let source = (*form == form::LIBRARY).then(|| read_string(&mut input)).flatten();
        if input.is_too_large() {
            return Err(DumpError::TooLarge);
        }
        sources.push(source.ok_or(DumpError::NotLibrary)?);
    }
    Ok(sources)
}

fn write_strings(out: &mut Bytes, form: u8, strings: &[Bytes]) {
    out.push(form);
    write_length(out, strings.len() as u64);
    strings.iter().for_each(|string| write_string(out, string));
}

/// Writes the fields of a hash. `first` is the time at which the first of them expires.
fn write_fields(out: &mut Bytes, fields: &[Field], first: Option<u64>) {
    match first {
        None => out.push(form::HASH),
        Some(first) => {
            out.push(form::HASH_WITH_EXPIRY);
            out.extend(first.to_le_bytes());
        }
    }
    write_length(out, fields.len() as u64);
    for field in fields {
        if let Some(first) = first {
            // Expiries are stored relative to the first, plus one. 0 means that the field does not
            // expire.
            write_length(out, field.expires.map_or(0, |at| at - first + 1));
        }
        write_string(out, &field.name);
        write_string(out, &field.value);
    }
}

/// Returns a dump without its footer, which it checks.
fn body(dump: &[u8]) -> Result<&[u8], DumpError> {
    let length = dump.len().checked_sub(FOOTER).ok_or(DumpError::Footer)?;
    // The checksum also covers the version. The version is not checked: unknown encodings are
    // refused later.
    let (checked, checksum) = dump.split_at(length + 2);
    if CHECKSUM.checksum(checked).to_le_bytes() == checksum {
        Ok(&dump[..length])
    } else {
        Err(DumpError::Footer)
    }
}

pub(crate) fn decode(dump: &[u8]) -> Result<Content, DumpError> {
    let (form, rest) = body(dump)?.split_first().ok_or(DumpError::Damaged)?;
    // These are modules, zipmaps, streams, and numbers that no release writes.
    if matches!(*form, 6..=9 | 15 | 19 | 21..=23 | 26..) {
        return Err(DumpError::UnknownForm);
    }
    let mut input = Input::new(rest);
    let content = read(*form, &mut input);
    if input.is_too_large() {
        return Err(DumpError::TooLarge);
    }
    // Trailing bytes or an empty collection mean that the dump is damaged.
    let is_whole = |content: &Content| input.rest.is_empty() && !content.is_empty();
    content.filter(is_whole).ok_or(DumpError::Damaged)
}

fn read(form: u8, input: &mut Input<'_>) -> Option<Content> {
    Some(match form {
        form::STRING => Content::String(read_string(input)?),
        form::LIST => Content::List(read_many(input, read_string)?),
        form::LIST_ZIPLIST => Content::List(packed::ziplist(&read_string(input)?)?),
        form::LIST_OF_ZIPLISTS => {
            Content::List(read_many(input, |input| packed::ziplist(&read_string(input)?))?.concat())
        }
        form::LIST_OF_LISTPACKS => Content::List(read_many(input, read_node)?.concat()),
        form::SET => Content::Set(read_many(input, read_string)?),
        form::SET_INTSET => Content::Set(packed::intset(&read_string(input)?)?),
        form::SET_LISTPACK => Content::Set(packed::listpack(&read_string(input)?)?),
        form::SORTED_SET_OF_TEXT => Content::SortedSet(read_many(input, |input| {
            Some((read_string(input)?, read_score(input)?))
        })?),
        form::SORTED_SET => Content::SortedSet(read_many(input, |input| {
            let name = read_string(input)?;
            Some((
                name,
                Some(f64::from_le_bytes(*take(&mut input.rest)?))
                    .filter(|score| !score.is_nan())?,
            ))
        })?),
        form::SORTED_SET_ZIPLIST => scored(packed::ziplist(&read_string(input)?)?)?,
        form::SORTED_SET_LISTPACK => scored(packed::listpack(&read_string(input)?)?)?,
        form::HASH => Content::Hash(read_many(input, |input| {
            Some(Field { name: read_string(input)?, value: read_string(input)?, expires: None })
        })?),
        form::HASH_ZIPLIST => fields(packed::ziplist(&read_string(input)?)?, 2)?,
        form::HASH_LISTPACK => fields(packed::listpack(&read_string(input)?)?, 2)?,
        form::HASH_WITH_EXPIRY => {
            let first = u64::from_le_bytes(*take(&mut input.rest)?);
            Content::Hash(read_many(input, |input| read_field(input, first))?)
        }
        form::HASH_LISTPACK_WITH_EXPIRY => {
            // Skip the earliest expiry, which is redundant: each field has its own.
            take::<8>(&mut input.rest)?;
            fields(packed::listpack(&read_string(input)?)?, 3)?
        }
        _ => return None,
    })
}

/// Reads a count, followed by that many items.
fn read_many<T>(
    input: &mut Input<'_>,
    mut read: impl FnMut(&mut Input<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = read_length(&mut input.rest)?;
    // Each item takes at least one byte, so a bogus count fails at the end of the dump.
    (0..count).map(|_| read(input)).collect()
}

/// Reads a part of a list: one long element, or a listpack with several.
fn read_node(input: &mut Input<'_>) -> Option<Vec<Bytes>> {
    match read_length(&mut input.rest)? {
        1 => Some(vec![read_string(input)?]),
        2 => packed::listpack(&read_string(input)?),
        _ => None,
    }
}

fn read_field(input: &mut Input<'_>, first: u64) -> Option<Field> {
    let expires = match read_length(&mut input.rest)? {
        0 => None,
        after => Some(first.checked_add(after - 1).filter(|at| *at <= LATEST)?),
    };
    Some(Field { name: read_string(input)?, value: read_string(input)?, expires })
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

/// Builds a sorted set from alternating members and scores.
fn scored(items: Vec<Bytes>) -> Option<Content> {
    let (pairs, []) = items.as_chunks::<2>() else { return None };
    let pair = |[name, score]: &[Bytes; 2]| Some((name.clone(), parse_float(score)?));
    Some(Content::SortedSet(pairs.iter().map(pair).collect::<Option<_>>()?))
}

/// Builds a hash from groups of `width` items: name, value and optionally expiry.
fn fields(items: Vec<Bytes>, width: usize) -> Option<Content> {
    if !items.len().is_multiple_of(width) {
        return None;
    }
    let field = |items: &[Bytes]| {
        // An expiry of 0 means that the field does not expire.
        let expires = items.get(2).map_or(Some(0), |text| parse_i64(text))?;
        let expires = Some(u64::try_from(expires).ok()?).filter(|at| *at > 0);
        Some(Field { name: items[0].clone(), value: items[1].clone(), expires })
    };
    Some(Content::Hash(items.chunks(width).map(field).collect::<Option<_>>()?))
}

impl Content {
    /// True for a list, set, sorted set or hash without members, which no key can hold.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Content::String(_) => false,
            Content::List(items) | Content::Set(items) => items.is_empty(),
            Content::SortedSet(members) => members.is_empty(),
            Content::Hash(fields) => fields.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests;
