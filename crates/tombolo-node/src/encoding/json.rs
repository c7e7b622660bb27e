//! The keys and values of typed tables as JSON, for tools that do not know their types.
//!
//! JSON carries less information than the stored bytes: it lacks the widths of numbers, the order
//! of fields, and the numbers of variants. For example, the key `7` could be a `u8` or an `i64`. So
//! the conversion from JSON copies these details from an *example*: a key or value that the table
//! already has.

pub(crate) use msgpack::to_json as show_value;

use super::{key, msgpack};
use serde_json::value::RawValue;
use tombolo_core::Kind;

/// Returns a key as JSON. `None` if the bytes are no key of this kind of table.
pub(crate) fn show_key(kind: Kind, key: &[u8]) -> Option<String> {
    match kind {
        Kind::OrderedSet => key::to_json(key),
        Kind::Set | Kind::Bag => show_value(key, usize::MAX),
    }
}

/// Returns the bytes that the application would write for the key `json`. Returns `None` if the
/// example does not determine them.
pub(crate) fn write_key(kind: Kind, json: &RawValue, example: Option<&[u8]>) -> Option<Vec<u8>> {
    match kind {
        Kind::OrderedSet => key::from_json(json, example),
        Kind::Set | Kind::Bag => msgpack::key_from_json(json, example),
    }
}

/// Returns the bytes of the value `json`. `None` if it is nested too deeply.
pub fn write_value(kind: Kind, json: &RawValue, example: Option<&[u8]>) -> Option<Vec<u8>> {
    let value = msgpack::value_from_json(json, example)?;
    // A bag identifies an object by its bytes, which must not depend on the order of fields.
    if kind == Kind::Bag { msgpack::sorted(&value) } else { Some(value) }
}
