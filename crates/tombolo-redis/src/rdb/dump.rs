//! Dumps: the payloads of `DUMP`, `RESTORE` and `FUNCTION DUMP`.
//!
//! A dump is one encoded value or a sequence of libraries, followed by the RDB version in two bytes
//! and a CRC-64 in eight. For example, the dump of the string `12` begins with `00 c0 0c`: the type
//! byte (*form*) of a string, and an 8-bit integer.

use std::convert::Infallible;

use tombolo_core::MAX_RECORD;
use tombolo_data::{Meter, Value};

use super::decode::{Input, ReadError, read_value, skip_value, type_of};
use super::dialect::Dialect;
use super::encode::{ValueOutline, write_string};
use super::format::{CHECKSUM, Item, ItemVisitor, Type, each_item, opcode, version};
use crate::protocol::Failure;

/// Maximum total size of the libraries in a dump after decompression, in bytes.
const MAX_LIBRARIES_BYTES: usize = 64 << 20;

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        match error {
            ReadError::TooLarge { size, .. } => {
                Failure::TooLarge { size: size as usize, limit: MAX_RECORD }
            }
            ReadError::Unreadable { what, .. } => unsupported(&what),
            _ => damaged(),
        }
    }
}

fn damaged() -> Failure {
    Failure::other("ERR Bad data format")
}

fn unsupported(what: &str) -> Failure {
    Failure::Other(format!("ERR Bad data format: this server cannot read {what}"))
}

/// Calls `visit` with each item of a dump: the string, or each element of the collection. The work
/// of decompressing is counted against the limit of `meter`.
///
/// # Errors
///
/// If the dump is damaged, or the first error of `visit`. `visit` may already have got some items
/// then.
pub fn decode(
    dump: &[u8],
    meter: Option<&Meter>,
    mut visit: impl FnMut(Item<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut input = open(dump, meter)?;
    let form = input.byte()?;
    if type_of(form, input.version).is_none() {
        return Err(unsupported(&skip_value(form, &mut input)?));
    }
    // An empty collection cannot exist as a key, so it counts as damage.
    let mut is_empty = true;
    read_value(form, &mut input, &mut |item| {
        is_empty = false;
        visit(item)
    })?;
    // KeyDB appends the time of the last change.
    if input.source.first() == Some(&opcode::AUX) {
        input.byte()?;
        input.string()?;
        input.string()?;
    }
    if is_empty || !input.source.is_empty() { Err(damaged()) } else { Ok(()) }
}

/// Returns the type of the value in a dump, without checking the dump.
pub(crate) fn type_of_dump(dump: &[u8]) -> Option<Type> {
    let [low, high, ..] = *dump.last_chunk::<10>()?;
    type_of(*dump.first()?, u16::from_le_bytes([low, high]))
}

/// Returns the sources of the libraries in what FUNCTION DUMP has returned.
///
/// # Errors
///
/// If the dump is damaged, too large, or holds something else.
pub fn decode_libraries(dump: &[u8], meter: Option<&Meter>) -> Result<Vec<Vec<u8>>, Failure> {
    let mut input = open(dump, meter)?;
    let mut size = 0;
    let mut sources = Vec::new();
    while !input.source.is_empty() {
        if input.byte()? != opcode::LIBRARY {
            return Err(Failure::other("ERR given type is not a function"));
        }
        let source = input.string()?;
        size += source.len();
        if size > MAX_LIBRARIES_BYTES {
            return Err(Failure::other(
                "ERR the dump unpacks to more than 64 MiB; load the libraries one by one",
            ));
        }
        sources.push(source);
    }
    Ok(sources)
}

/// Checks the checksum of a dump, and returns an input for the bytes before its version.
fn open<'a>(dump: &'a [u8], meter: Option<&'a Meter>) -> Result<Input<'a, &'a [u8]>, Failure> {
    // The checksum also covers the version. Any version is accepted, because an unknown encoding is
    // rejected when it occurs.
    let (source, version) = dump
        .split_last_chunk()
        .filter(|(checked, sum)| CHECKSUM.checksum(checked).to_le_bytes() == **sum)
        .and_then(|(checked, _)| checked.split_last_chunk())
        .ok_or_else(|| Failure::other("ERR DUMP payload version or checksum are wrong"))?;
    let version = u16::from_le_bytes(*version);
    Ok(Input { source, version, position: 0, max_string_len: MAX_RECORD as u64, meter })
}

/// Returns the dump of a value. `None` if it is missing.
pub(crate) fn dump(value: &Value<'_>) -> Option<Vec<u8>> {
    dump_of(|visit| each_item(value, visit))
}

/// Returns the dump of the value that has these items. `None` if there are none.
pub fn encode(items: &[Item<'_>]) -> Option<Vec<u8>> {
    dump_of(|visit| items.iter().try_for_each(|item| visit(*item)))
}

/// Returns the dump of a value, or `None` if it has no items. `pass` must call its argument with
/// each item of the value. `pass` is called twice, first for counting and then for writing, and
/// must yield the same items both times.
fn dump_of(
    pass: impl Fn(ItemVisitor<'_, Infallible>) -> Result<(), Infallible>,
) -> Option<Vec<u8>> {
    let mut outline = ValueOutline::new(Dialect { has_producers: true, ..Dialect::default() });
    let Ok(()) = pass(&mut |item| {
        outline.add(item);
        Ok(())
    });
    let mut out = vec![outline.form()?];
    let version = outline.version();
    let mut encoder = outline.begin(&mut out);
    let Ok(()) = pass(&mut |item| {
        encoder.add(item, &mut out);
        Ok(())
    });
    encoder.end(&mut out);
    Some(finish(out, version))
}

/// Encodes the sources of libraries, as FUNCTION DUMP returns them.
pub fn encode_libraries<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for source in sources {
        out.push(opcode::LIBRARY);
        write_string(&mut out, source);
    }
    finish(out, version::REDIS_7_0)
}

/// Appends the version and the checksum.
pub(super) fn finish(mut out: Vec<u8>, version: u16) -> Vec<u8> {
    out.extend(version.to_le_bytes());
    out.extend(CHECKSUM.checksum(&out).to_le_bytes());
    out
}
