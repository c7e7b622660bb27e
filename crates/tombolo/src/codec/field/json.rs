//! Fields of JSON values.
//!
//! Skipped parts of a value are not built in memory. Each step reads its value from beginning to
//! end, and the next step continues with a slice of it. Deep nesting uses no stack.

use super::{Number, Scalar, Step};
use serde::Deserializer;
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// Returns the field at the end of `steps` in the JSON text `value`.
pub(super) fn find(value: &[u8], steps: &[Step]) -> Option<Scalar> {
    // serde_json does not check the text that it skips for UTF-8.
    let mut text = std::str::from_utf8(value).ok()?;
    for step in steps {
        text = child(text, step)?.get();
    }
    scalar(text)
}

/// Returns the entry or element of `text` that `step` leads to.
fn child<'a>(text: &'a str, step: &Step) -> Option<&'a RawValue> {
    let mut json = serde_json::Deserializer::from_str(text);
    let found = json.deserialize_any(step).ok()?;
    // Trailing text makes the value invalid JSON, which has no fields.
    json.end().ok().and(found)
}

/// Finds the child that the step names. It reads on after a match: the last entry of a name wins,
/// and the rest must be valid JSON.
impl<'de> Visitor<'de> for &Step {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some((key, value)) = map.next_entry::<&RawValue, &RawValue>()? {
            if is_named(key.get(), &self.name) {
                found = Some(value);
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        for index in 0.. {
            let Some(element) = elements.next_element::<&RawValue>()? else { break };
            if self.integer == Some(index) {
                found = Some(element);
            }
        }
        Ok(found)
    }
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
fn scalar(text: &str) -> Option<Scalar> {
    match text.as_bytes().first()? {
        b't' => Some(Scalar::Bool(true)),
        b'f' => Some(Scalar::Bool(false)),
        b'"' => serde_json::from_str(text).ok().map(Scalar::String),
        b'-' | b'0'..=b'9' => number(text).map(Scalar::Number),
        _ => None,
    }
}

/// Parses a number without serde_json, whose precision for floats depends on features that any
/// crate of a program can enable. Nodes could then disagree.
fn number(text: &str) -> Option<Number> {
    text.parse().map(Number::Integer).or_else(|_| text.parse().map(Number::Float)).ok()
}
