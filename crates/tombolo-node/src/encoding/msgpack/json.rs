//! Converts MessagePack to and from JSON, for tools that do not have the application's Rust types.
//!
//! JSON says less than MessagePack. For example, `[1, 2]` may be an array or two bytes, and `1.5`
//! may be an `f32` or an `f64`. To encode JSON, the functions therefore take an *example*: a key or
//! value that is already stored, and whose form the result follows.
//!
//! Invalid bytes never cause a panic.

use super::read::{Item, Reader};
use super::{MAX_DEPTH, SOME};
use rmp::Marker;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{from_str, to_string};
use std::collections::BTreeMap;
use std::mem::discriminant;

/// Returns a value as JSON, truncated shortly after `limit` bytes. Returns `None` if the bytes are
/// not exactly one value.
pub fn show(value: &[u8], limit: usize) -> Option<String> {
    let reader = Reader { rest: value };
    let mut showing = ValueToJson { reader, out: String::new(), limit, is_name: false };
    let is_complete = showing.value(0).and_then(|()| showing.reader.at_end()).is_some();
    (is_complete || showing.out.len() >= limit).then_some(showing.out)
}

struct ValueToJson<'v> {
    reader: Reader<'v>,
    out: String,
    limit: usize,
    /// True within the key of a map.
    is_name: bool,
}

impl ValueToJson<'_> {
    fn value(&mut self, depth: usize) -> Option<()> {
        let remaining =
            self.limit.checked_sub(self.out.len()).filter(|_| depth <= 2 * MAX_DEPTH)?;
        let is_f32 = is_f32(self.reader.rest);
        let text = match self.reader.item()? {
            Item::Nil | Item::Extension(SOME, [_]) => to_string(&()),
            Item::Extension(..) => return None,
            Item::Bool(truth) => to_string(&truth),
            Item::Integer(number) => to_string(&number),
            // JSON has no such numbers.
            Item::Float(number) if !number.is_finite() => to_string(&number.to_string()),
            Item::Float(number) if is_f32 => to_string(&(number as f32)),
            Item::Float(number) => to_string(&number),
            Item::Text(text) if text.len() > remaining => {
                self.out.push_str(&to_string(&String::from_utf8_lossy(&text[..remaining])).ok()?);
                // Remove the closing quote, so that the truncated string does not look complete.
                self.out.pop();
                return None;
            }
            Item::Text(text) => to_string(str::from_utf8(text).ok()?),
            Item::Bytes(bytes) if bytes.len() > remaining => {
                self.out.push_str(to_string(&bytes[..remaining]).ok()?.trim_end_matches(']'));
                return None;
            }
            Item::Bytes(bytes) => to_string(bytes),
            Item::Array(count) => return self.items(['[', ']'], count, depth, Self::value),
            Item::Map(count) => return self.items(['{', '}'], count, depth, Self::entry),
        };
        self.out.push_str(&text.ok()?);
        Some(())
    }

    fn items(
        &mut self,
        [open, close]: [char; 2],
        count: usize,
        depth: usize,
        item: fn(&mut Self, usize) -> Option<()>,
    ) -> Option<()> {
        self.out.push(open);
        for index in 0..count {
            self.out.extend((index > 0).then_some(','));
            item(self, depth + 1)?;
        }
        self.out.push(close);
        Some(())
    }

    /// Prints an entry of a map. A key that is not a string is printed as a string that contains
    /// its JSON.
    fn entry(&mut self, depth: usize) -> Option<()> {
        if matches!(head(self.reader.rest)?, Item::Text(_)) {
            self.value(depth)?;
        } else if self.is_name {
            // Each further level of quotes would double the length.
            return None;
        } else {
            let start = self.out.len();
            self.is_name = true;
            self.value(depth)?;
            self.is_name = false;
            let name = self.out.split_off(start);
            self.out.push_str(&to_string(&name).ok()?);
        }
        self.out.push(':');
        self.value(depth)
    }
}

/// Encodes `json` as a key of the same form as the stored key `example`. Returns `None` if the JSON
/// does not fit that form, or if it is ambiguous and there is no example.
pub(crate) fn write_key(json: &RawValue, example: Option<&[u8]>) -> Option<Vec<u8>> {
    JsonToValue { is_key: true, depth: 0 }.value(json.get(), example)
}

/// Encodes `json` as a value. The stored value `example` decides what JSON leaves open: the width
/// of floats, which lists are bytes, and the types of map keys. Returns `None` if the JSON is
/// nested too deeply.
pub(crate) fn write_value(json: &RawValue, example: Option<&[u8]>) -> Option<Vec<u8>> {
    JsonToValue { is_key: false, depth: 0 }.value(json.get(), example)
}

#[derive(Clone, Copy)]
struct JsonToValue {
    /// True if the bytes must be exactly those that the application writes.
    is_key: bool,
    depth: usize,
}

impl JsonToValue {
    fn value(self, json: &str, example: Option<&[u8]>) -> Option<Vec<u8>> {
        let inner = JsonToValue { depth: self.depth + 1, ..self };
        let bytes = match json.bytes().next()? {
            _ if self.depth > MAX_DEPTH => None,
            b'[' => inner.list(json, example),
            b'{' => inner.map(json, example),
            _ => scalar(json, example),
        }?;
        let fits = match (head(&bytes)?, example.and_then(head)) {
            (Item::Float(_) | Item::Map(_), None) => false,
            (Item::Array(_), None) => from_str::<Vec<u8>>(json).is_err(),
            (_, None) => true,
            (Item::Array(one), Some(Item::Array(other))) => one == other,
            (Item::Map(one), Some(Item::Map(other))) => one == other,
            (Item::Bytes(one), Some(Item::Bytes(other))) => one.len() == other.len(),
            (item, Some(other)) => discriminant(&item) == discriminant(&other),
        };
        (fits || !self.is_key).then_some(bytes)
    }

    fn list(self, json: &str, example: Option<&[u8]>) -> Option<Vec<u8>> {
        if let Some(Item::Bytes(_)) = example.and_then(head)
            && let Ok(bytes) = from_str::<Vec<u8>>(json)
        {
            return bytes_of(&bytes);
        }
        let items: Vec<&RawValue> = from_str(json).ok()?;
        let examples = match example.and_then(head) {
            Some(Item::Array(_)) => children(example?, items.len()),
            _ => Vec::new(),
        };
        let mut out = Vec::new();
        rmp::encode::write_array_len(&mut out, items.len().try_into().ok()?).ok()?;
        for (index, item) in items.iter().enumerate() {
            out.extend(self.value(item.get(), examples.get(index).or(examples.last()).copied())?);
        }
        Some(out)
    }

    fn map(self, json: &str, example: Option<&[u8]>) -> Option<Vec<u8>> {
        let mut entries: BTreeMap<String, &RawValue> = from_str(json).ok()?;
        let examples = match example.and_then(head) {
            Some(Item::Map(_)) => children(example?, usize::MAX),
            _ => Vec::new(),
        };
        let mut out = Vec::new();
        rmp::encode::write_map_len(&mut out, entries.len().try_into().ok()?).ok()?;
        // The entries that the example has come first, in its order.
        for pair in examples.chunks_exact(2) {
            let name = match head(pair[0])? {
                Item::Text(name) => String::from_utf8_lossy(name).into_owned(),
                _ => show(pair[0], usize::MAX).unwrap_or_default(),
            };
            if let Some(value) = entries.remove(&name) {
                out.extend_from_slice(pair[0]);
                out.extend(self.value(value.get(), Some(pair[1]))?);
            }
        }
        if self.is_key && !entries.is_empty() {
            return None;
        }
        // If the example is a map and not a struct, any of its entries can be the example for a new
        // one.
        let alike =
            examples.first_chunk().filter(|[key, _]| !matches!(head(key), Some(Item::Text(_))));
        for (name, value) in entries {
            out.extend(match alike.zip(from_str::<&RawValue>(&name).ok()) {
                Some(([key, _], name)) => self.value(name.get(), Some(key))?,
                None => bytes_of(&name)?,
            });
            out.extend(self.value(value.get(), alike.map(|[_, value]| *value))?);
        }
        Some(out)
    }
}

fn scalar(json: &str, example: Option<&[u8]>) -> Option<Vec<u8>> {
    let float = |text: &str| match example.is_some_and(is_f32) {
        true => bytes_of(&text.parse::<f32>().ok()?),
        false => bytes_of(&text.parse::<f64>().ok()?),
    };
    match json {
        "null" => bytes_of(&()),
        "true" | "false" => bytes_of(&(json == "true")),
        r#""NaN""# | r#""inf""# | r#""-inf""#
            if matches!(example.and_then(head), Some(Item::Float(_))) =>
        {
            float(json.trim_matches('"'))
        }
        _ if json.starts_with('"') => bytes_of(&from_str::<String>(json).ok()?),
        _ => match (json.parse::<i128>(), json.parse::<u128>()) {
            (Ok(number), _) => bytes_of(&number),
            (_, Ok(number)) => bytes_of(&number),
            _ => float(json),
        },
    }
}

fn bytes_of(value: &impl Serialize) -> Option<Vec<u8>> {
    super::encode(Vec::new(), value).ok()
}

fn head(value: &[u8]) -> Option<Item<'_>> {
    Reader { rest: value }.item()
}

fn is_f32(value: &[u8]) -> bool {
    value.first() == Some(&Marker::F32.to_u8())
}

/// Returns the first `limit` items of an array, or keys and values of a map.
fn children(value: &[u8], limit: usize) -> Vec<&[u8]> {
    let mut reader = Reader { rest: value };
    reader.item();
    std::iter::from_fn(|| reader.value()).take(limit).collect()
}
