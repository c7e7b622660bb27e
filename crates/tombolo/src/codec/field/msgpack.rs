//! Fields of MessagePack values.
//!
//! Skipped parts of a value are not built in memory.

use super::{Number, Scalar, Step, Timestamp};
use crate::codec::msgpack::read::{Item, Reader};

/// Extension type of MessagePack's timestamps.
const TIMESTAMP: i8 = -1;

/// Returns the field at the end of `steps` in `value`.
pub(super) fn find_in_msgpack(value: &[u8], steps: &[Step]) -> Option<Scalar> {
    let mut value = value;
    for step in steps {
        value = msgpack_child(value, step)?;
    }
    let mut reader = Reader { rest: value };
    let item = reader.item()?;
    reader.at_end()?;
    msgpack_scalar(item)
}

/// Returns the child of `value` that `step` leads to: the last entry of a map with that key, or an
/// element of an array.
fn msgpack_child<'a>(value: &'a [u8], step: &Step) -> Option<&'a [u8]> {
    let mut reader = Reader { rest: value };
    let mut found = None;
    let (children, has_keys) = match reader.item()? {
        Item::Map(entries) => (entries, true),
        Item::Array(elements) => (elements, false),
        _ => return None,
    };
    // Keep reading after a match: the last entry of a name wins, and the rest must be valid.
    for index in 0..children {
        let key = if has_keys {
            Reader { rest: reader.value()? }.item()?
        } else {
            Item::Integer(index as i128)
        };
        let value = reader.value()?;
        found = match key {
            Item::Text(text) if text == step.name.as_bytes() => Some(value),
            Item::Integer(integer) if step.integer == Some(integer) => Some(value),
            _ => found,
        };
    }
    reader.at_end()?;
    found
}

fn msgpack_scalar(item: Item<'_>) -> Option<Scalar> {
    match item {
        Item::Bool(bool) => Some(Scalar::Bool(bool)),
        Item::Integer(integer) => Some(Scalar::Number(Number::Integer(integer))),
        Item::Float(float) => Some(Scalar::Number(Number::Float(float))),
        Item::Text(text) => String::from_utf8(text.to_vec()).ok().map(Scalar::String),
        Item::Bytes(bytes) => Some(Scalar::Bytes(bytes.to_vec())),
        Item::Extension(TIMESTAMP, content) => timestamp(content).map(Scalar::Timestamp),
        Item::Nil | Item::Extension(..) | Item::Array(_) | Item::Map(_) => None,
    }
}

/// Decodes the content of a timestamp, which has one of three sizes.
fn timestamp(content: &[u8]) -> Option<Timestamp> {
    let mut reader = Reader { rest: content };
    let (seconds, nanos) = match content.len() {
        4 => (i64::from(u32::from_be_bytes(reader.array()?)), 0),
        8 => {
            // 30 bits of nanoseconds before 34 bits of seconds.
            let both = u64::from_be_bytes(reader.array()?);
            ((both & ((1 << 34) - 1)) as i64, (both >> 34) as u32)
        }
        12 => {
            let nanos = u32::from_be_bytes(reader.array()?);
            (i64::from_be_bytes(reader.array()?), nanos)
        }
        _ => return None,
    };
    (nanos < 1_000_000_000).then_some(Timestamp { seconds, nanos })
}
