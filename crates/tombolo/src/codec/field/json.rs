//! Fields of JSON values.
//!
//! Skipped parts of a value are not built in memory. Each step reads its value from beginning to
//! end, and the next step continues with a slice of it. Deep nesting uses no stack.

use super::{Number, Scalar, Step};
use serde::de::IgnoredAny;
use std::iter;

/// Returns the field at the end of `steps` in the JSON text `value`.
pub(super) fn find_in_json(value: &[u8], steps: &[Step]) -> Option<Scalar> {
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
/// crate of a program can enable. Nodes could then disagree.
fn number(text: &str) -> Option<Number> {
    text.parse().map(Number::Integer).or_else(|_| text.parse().map(Number::Float)).ok()
}
