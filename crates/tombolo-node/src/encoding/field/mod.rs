//! Reads one field of a JSON or MessagePack value, without decoding the rest.
//!
//! The conflict policies `last_version(FIELD)` and `last_modified` compare one field of two values.
//! A [`Path`] locates the field, [`Path::find`] reads it, and [`Scalar`] is its value, with an
//! order that is the same on every node. A missing field is `None`, which Rust orders before every
//! `Some`: a value without the field is the oldest version of all.

mod scalar;

pub use scalar::{Number, Scalar, Timestamp};

use super::msgpack::read::{Item, Reader};
use serde::de::IgnoredAny;
use std::iter;

/// Largest number of steps in a path. Each step may read the value once more, so this bounds the
/// cost of one comparison.
const MAX_STEPS: usize = 64;

/// Location of a field in a value, and the format of the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Path {
    format: Format,
    steps: Vec<Step>,
}

/// Formats that a path reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// JSON, or MessagePack if the value starts with a MessagePack map or array.
    Json,
    MessagePack,
}

/// One step of a path: to an entry of an object, or to an element of an array.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Step {
    name: String,
    /// The integer for which `name` is the decimal text: an index, or an integer key.
    integer: Option<i128>,
}

/// Error for a text that is not the path of a field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PathError {
    /// The text starts with neither `/` nor `msgpack:/`.
    #[error(
        "{0:?} is not a valid field path: write /a/b for a field of JSON or MessagePack values, \
         or msgpack:/a/b for MessagePack values only"
    )]
    Form(String),
    /// A `~` is not part of `~0` or `~1`.
    #[error("the path {0:?} has a ~ that is not followed by 0 or 1: write ~0 for ~ and ~1 for /")]
    Escape(String),
    /// The path has too many steps.
    #[error("the path {0:?} has more than {MAX_STEPS} segments")]
    Steps(String),
}

impl Path {
    /// Parses a path. `/a/b/0` is a JSON pointer (RFC 6901) into a value of JSON or MessagePack;
    /// `msgpack:/a/b` is the same pointer into a value of MessagePack only.
    ///
    /// # Errors
    ///
    /// Fails if `text` is not a path, has a `~` that is not part of `~0` or `~1`, or has more than
    /// 64 steps.
    pub(crate) fn parse(text: &str) -> Result<Path, PathError> {
        let (format, pointer) = match text.strip_prefix("msgpack:") {
            Some(pointer) => (Format::MessagePack, pointer),
            None => (Format::Json, text),
        };
        let Some(names) = pointer.strip_prefix('/') else {
            return Err(PathError::Form(text.to_owned()));
        };
        // Policies follow the path at every read of siblings, so it must be short.
        if names.split('/').nth(MAX_STEPS).is_some() {
            return Err(PathError::Steps(text.to_owned()));
        }
        match names.split('/').map(Step::parse).collect() {
            Some(steps) => Ok(Path { format, steps }),
            None => Err(PathError::Escape(text.to_owned())),
        }
    }

    /// Reads the field of `value`.
    ///
    /// Returns `None` if the value is in neither format, or if the field is missing, null,
    /// an object, an array, or of a type without an order (see [`Scalar`]). If an object has
    /// several entries of one name, the last one counts. Apart from the result, memory is needed
    /// only for one key and one byte for each level of nesting, whatever lengths the value claims.
    pub(crate) fn find(&self, value: &[u8]) -> Option<Scalar> {
        // JSON begins with an ASCII character; a MessagePack map or array begins with a higher
        // byte.
        let is_ascii = value.first().is_none_or(u8::is_ascii);
        match self.format {
            Format::Json if is_ascii => find_in_json(value, &self.steps),
            _ => find_in_msgpack(value, &self.steps),
        }
    }
}

impl Step {
    /// Parses one step of a pointer. `None` if a `~` is not part of `~0` or `~1`.
    fn parse(text: &str) -> Option<Step> {
        if !text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1'])) {
            return None;
        }
        // In this order, or `~01` would become a slash.
        let name = text.replace("~1", "/").replace("~0", "~");
        // Only the canonical text of an integer counts as one: `01`, `+1` and `-0` are mere names.
        let integer = name.parse().ok().filter(|integer: &i128| integer.to_string() == name);
        Some(Step { name, integer })
    }
}

/// Returns the field at the end of `steps` in the JSON text `value`.
///
/// Each step reads its value from beginning to end, and the next step continues with a slice of
/// that value. Skipped parts are not built in memory, and deep nesting uses no stack.
fn find_in_json(value: &[u8], steps: &[Step]) -> Option<Scalar> {
    // serde_json does not check the text that it skips for UTF-8.
    let text = std::str::from_utf8(value).ok()?;
    serde_json::from_str::<IgnoredAny>(text).ok()?;
    json_scalar(steps.iter().try_fold(text.trim_ascii_start(), json_child)?)
}

/// Returns the entry or element of the valid JSON `text` that `step` leads to.
fn json_child<'a>(text: &'a str, step: &Step) -> Option<&'a str> {
    if let Some(array) = text.strip_prefix('[') {
        return items(array).nth(step.integer?.try_into().ok()?);
    }
    let mut items = items(text.strip_prefix('{')?);
    let entries = iter::from_fn(|| Some((items.next()?, items.next()?)));
    entries.filter(|(key, _)| is_named(key, &step.name)).last().map(|(_, value)| value)
}

/// Splits the valid JSON after an opening bracket into its keys and values.
///
/// The `RawValue` of serde_json would do that too. But some of its versions refuse a key that
/// others accept, and nodes would then disagree.
fn items(mut rest: &str) -> impl Iterator<Item = &str> {
    iter::from_fn(move || {
        let text = rest.trim_start_matches([',', ':', ' ', '\t', '\n', '\r']);
        if text.starts_with([']', '}']) {
            return None;
        }
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (item, after) = text.split_at(values.byte_offset());
        rest = after;
        Some(item)
    })
}

/// Returns true if `key`, a string with its quotes and escapes, means `name`.
fn is_named(key: &str, name: &str) -> bool {
    if key.contains('\\') {
        // A key with half a surrogate pair cannot be decoded. It equals no name, and the other
        // entries of the object stay readable.
        return serde_json::from_str::<String>(key).is_ok_and(|key| key == name);
    }
    key.strip_prefix('"').and_then(|key| key.strip_suffix('"')) == Some(name)
}

/// Converts a value whose JSON is known to be valid.
fn json_scalar(text: &str) -> Option<Scalar> {
    match text.as_bytes().first()? {
        b't' => Some(Scalar::Bool(true)),
        b'f' => Some(Scalar::Bool(false)),
        b'"' => serde_json::from_str(text).ok().map(Scalar::String),
        b'-' | b'0'..=b'9' => number(text).map(Scalar::Number),
        _ => None,
    }
}

/// Parses a number without serde_json, whose precision for floats depends on features that any
/// crate of an application can enable. Nodes could then disagree.
fn number(text: &str) -> Option<Number> {
    text.parse().map(Number::Integer).or_else(|_| text.parse().map(Number::Float)).ok()
}

/// Extension type of MessagePack's timestamps.
const TIMESTAMP: i8 = -1;

/// Returns the field at the end of `steps` in the MessagePack `value`. Skipped parts are not built
/// in memory.
fn find_in_msgpack(value: &[u8], steps: &[Step]) -> Option<Scalar> {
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

#[cfg(test)]
mod tests;
