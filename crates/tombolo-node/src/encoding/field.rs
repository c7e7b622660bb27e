//! Reads one field of a JSON or MessagePack value, without decoding the rest.
//!
//! The conflict policies `last_version(FIELD)` and `last_modified` compare one field of two values.
//! A [`Path`] locates the field, [`Path::find`] reads it, and [`Scalar`] is its value, with an
//! order that is the same on every node. A missing field is `None`, which Rust orders before every
//! `Some`: a value without the field is the oldest version of all.
//!
//! Suppose that a table has the policy `last_version(/rev)`, and that the two sides of a partition
//! wrote `{"rev": 7}` and `{"rev": 7.5}` under one key. Every node must keep the same record,
//! although one field is an integer and the other a float. As scalars they are comparable, and 7.5
//! wins.
//!
//! Invariant: the order of scalars is total, and depends on nothing but their values.

use super::msgpack::{Item, Reader};
use serde::de::IgnoredAny;
use std::cmp::Ordering;
use std::iter;

/// Largest number of steps in a path. Each step may read the value once more, so this bounds the
/// cost of one comparison.
const MAX_STEPS: usize = 64;

/// Extension type of MessagePack's timestamps.
const TIMESTAMP: i8 = -1;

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

/// A value that can be compared to find the newer of two conflicting records, such as a revision
/// number or a timestamp.
///
/// The order is total, and is the same on every node. Values of different variants sort in the
/// order in which the variants are listed here: a boolean before every number, a number before
/// every timestamp, and so on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scalar {
    /// A boolean; false sorts before true.
    Bool(bool),
    /// A number, ordered by its value.
    Number(Number),
    /// A MessagePack timestamp, in chronological order.
    Timestamp(Timestamp),
    /// A string, ordered by its UTF-8 bytes. RFC 3339 times sort chronologically if all of them are
    /// in UTC, written with `Z`, and have the same number of fractional digits.
    String(String),
    /// A MessagePack byte string, ordered by its bytes.
    Bytes(Vec<u8>),
}

/// A number. Integers and floats compare by their exact values: 1 and 1.0 are equal, and 2^53 + 1
/// is greater than the float 2^53, to which a cast would round it. -0.0 equals 0. All NaNs are
/// equal and come before every other number.
#[derive(Clone, Copy, Debug)]
pub enum Number {
    /// An integer. 128 bits hold both the signed and the unsigned 64-bit integers of the formats.
    Integer(i128),
    /// A floating-point number.
    Float(f64),
}

/// A point in time: seconds since 1970 in UTC, negative before that, and nanoseconds added to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp {
    /// Seconds since 1970 in UTC.
    pub seconds: i64,
    /// Nanoseconds within the second, less than 1,000,000,000.
    pub nanos: u32,
}

impl Scalar {
    /// Formats the result of [`Scalar::to_bytes`] for display. Returns `None` for any other bytes.
    pub(crate) fn show_bytes(encoded: &[u8]) -> Option<String> {
        let (tag, bytes) = encoded.split_first()?;
        Some(match tag {
            1 => (bytes == [1]).to_string(),
            2 => i128::from_be_bytes(bytes.try_into().ok()?).to_string(),
            3 => f64::from_be_bytes(bytes.try_into().ok()?).to_string(),
            4 => {
                let (seconds, nanos) = bytes.split_first_chunk()?;
                let nanos = u32::from_be_bytes(nanos.try_into().ok()?);
                format!("{}.{nanos:09}", i64::from_be_bytes(*seconds))
            }
            5 => String::from_utf8_lossy(bytes).into_owned(),
            6 => bytes.escape_ascii().to_string(),
            _ => return None,
        })
    }

    /// Returns bytes that are equal for equal values, and different for different ones.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        // The tags keep values of different kinds apart. They are part of the stored keys of a bag,
        // so they must not change.
        let tagged = |tag: u8, bytes: &[u8]| [&[tag], bytes].concat();
        match self {
            Scalar::Bool(truth) => tagged(1, &[u8::from(*truth)]),
            // 1 and 1.0 are equal, so a float without a fraction takes the bytes of the integer.
            Scalar::Number(number) => match number.as_integer() {
                Some(integer) => tagged(2, &integer.to_be_bytes()),
                None => tagged(3, &number.as_float().to_bits().to_be_bytes()),
            },
            Scalar::Timestamp(at) => {
                tagged(4, &[&at.seconds.to_be_bytes()[..], &at.nanos.to_be_bytes()].concat())
            }
            Scalar::String(text) => tagged(5, text.as_bytes()),
            Scalar::Bytes(bytes) => tagged(6, bytes),
        }
    }
}

impl Number {
    /// Returns the number as an integer, if it has no fraction and 128 bits hold it.
    fn as_integer(self) -> Option<i128> {
        match self {
            Number::Integer(integer) => Some(integer),
            Number::Float(float) => {
                // The cast saturates and turns NaN into 0. The comparison detects both cases.
                let integer = float as i128;
                (Number::Integer(integer) == self).then_some(integer)
            }
        }
    }

    /// Returns the number as a float, with the same bits for every NaN.
    fn as_float(self) -> f64 {
        match self {
            Number::Integer(integer) => integer as f64,
            Number::Float(float) if float.is_nan() => f64::NAN,
            Number::Float(float) => float,
        }
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Number) -> Ordering {
        match (*self, *other) {
            (Number::Integer(a), Number::Integer(b)) => a.cmp(&b),
            (Number::Integer(a), Number::Float(b)) => compare_mixed(a, b),
            (Number::Float(a), Number::Integer(b)) => compare_mixed(b, a).reverse(),
            // Only NaNs are not comparable. They equal each other, and are less than every number.
            (Number::Float(a), Number::Float(b)) => {
                a.partial_cmp(&b).unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()))
            }
        }
    }
}

/// Compares an integer with a float by their exact values.
fn compare_mixed(integer: i128, float: f64) -> Ordering {
    // 2^127, the first float above every integer. Its negative is the least integer itself.
    const LIMIT: f64 = 170_141_183_460_469_231_731_687_303_715_884_105_728.0;
    if float.is_nan() || float < -LIMIT {
        return Ordering::Greater;
    }
    if float >= LIMIT {
        return Ordering::Less;
    }
    // Exact: within the limits, the integral part of a float fits an `i128`.
    let truncated = float.trunc();
    let fraction = truncated.partial_cmp(&float).expect("neither is NaN");
    integer.cmp(&(truncated as i128)).then(fraction)
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Number) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Number) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Number {}

/// Conversions from the types that an application's version function may return.
macro_rules! scalar_from {
    ($($type:ty: $value:ident => $scalar:expr),+ $(,)?) => {
        $(impl From<$type> for Scalar {
            fn from($value: $type) -> Scalar {
                $scalar
            }
        })+
    };
}

scalar_from! {
    bool: value => Scalar::Bool(value),
    u32: value => Scalar::Number(Number::Integer(value.into())),
    i64: value => Scalar::Number(Number::Integer(value.into())),
    u64: value => Scalar::Number(Number::Integer(value.into())),
    f64: value => Scalar::Number(Number::Float(value)),
    &str: value => Scalar::String(value.to_owned()),
    String: value => Scalar::String(value),
    Vec<u8>: value => Scalar::Bytes(value),
}

#[cfg(test)]
mod tests {
    use super::{MAX_STEPS, Number, Path, PathError, Scalar, Timestamp, *};
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use serde_json::Value;

    fn find(path: &str, value: impl AsRef<[u8]>) -> Option<Scalar> {
        Path::parse(path).unwrap().find(value.as_ref())
    }

    fn integer(value: impl Into<i128>) -> Option<Scalar> {
        Some(Scalar::Number(Number::Integer(value.into())))
    }

    fn float(value: f64) -> Option<Scalar> {
        Some(Scalar::Number(Number::Float(value)))
    }

    fn text(value: &str) -> Option<Scalar> {
        Some(Scalar::String(value.to_owned()))
    }

    /// Encodes a MessagePack map whose only entry `v` has the encoded value `value`.
    fn entry(value: &[u8]) -> Vec<u8> {
        [b"\x81\xA1v", value].concat()
    }

    fn time(seconds: i64, nanos: u32) -> Option<Scalar> {
        Some(Scalar::Timestamp(Timestamp { seconds, nanos }))
    }

    mod paths {
        use super::*;

        #[test]
        fn the_error_for_an_invalid_path_shows_the_valid_forms() {
            for text in ["", "a", "a/b", " /a", "json:/a", "msgpack:", "msgpack:a", "MSGPACK:/a"] {
                let error = Path::parse(text).unwrap_err();
                assert_eq!(error, PathError::Form(text.to_owned()));
                let said = error.to_string();
                assert!(said.starts_with(&format!("{text:?} is not a valid field path")), "{said}");
                assert!(said.contains(" /a/b ") && said.contains(" msgpack:/a/b "), "{said}");
            }
        }

        #[test]
        fn a_tilde_must_begin_an_escape() {
            for text in ["/~", "/a~", "/~2", "/a/~/b", "/~~0", "msgpack:/~é"] {
                assert_eq!(Path::parse(text), Err(PathError::Escape(text.to_owned())));
            }
            // The example of RFC 6901: ~01 is the name ~1, not a slash.
            let value = r#"{"~1": 1, "/": 2, "~": 3, "a/b~c": 4, "": 5}"#;
            for (path, expected) in [("/~01", 1), ("/~1", 2), ("/~0", 3), ("/a~1b~0c", 4), ("/", 5)]
            {
                assert_eq!(find(path, value), integer(expected), "{path}");
            }
        }

        #[test]
        fn a_path_has_a_bounded_number_of_steps() {
            let longest = "/a".repeat(MAX_STEPS);
            assert!(Path::parse(&longest).is_ok());
            let longer = longest + "/a";
            assert_eq!(Path::parse(&longer), Err(PathError::Steps(longer.clone())));
        }

        #[test]
        fn a_path_without_a_format_reads_both() {
            assert_ne!(Path::parse("/a"), Path::parse("msgpack:/a"));
            assert_eq!(find("msgpack:/a", r#"{"a":1}"#), None);
            assert_eq!(find("/a", r#"{"a":1}"#), integer(1));
            assert_eq!(find("/v", entry(&[1])), integer(1));
        }
    }

    mod json {
        use super::*;

        #[test]
        fn the_examples_of_the_kinds() {
            let value = r#" {"t": true, "f": false, "n": null, "i": -7, "d": 1.50, "s": "x\u00e9\n",
            "o": {"a": {"b": [10, {"c": 11}, null]}}, "1": "one", "e": 2E3} "#;
            for (path, expected) in [
                ("/t", Some(Scalar::Bool(true))),
                ("/f", Some(Scalar::Bool(false))),
                ("/i", integer(-7)),
                ("/d", float(1.5)),
                ("/e", float(2000.0)),
                ("/s", text("xé\n")),
                ("/o/a/b/0", integer(10)),
                ("/o/a/b/1/c", integer(11)),
                ("/1", text("one")),
            ] {
                assert_eq!(find(path, value), expected, "{path}");
            }
            for path in ["/n", "/o", "/o/a/b", "/o/a/b/2", "/x", "/o/x/b", "/t/a", "/i/0", "/s/0"] {
                assert_eq!(find(path, value), None, "{path}");
            }
        }

        #[test]
        fn an_index_has_one_spelling() {
            for path in
                ["/00", "/01", "/+1", "/-0", "/-1", "/-", "/2", "/", "/1 ", "/99999999999999"]
            {
                assert_eq!(find(path, "[5,6]"), None, "{path}");
            }
            assert_eq!(find("/1", "[5,6]"), integer(6));
        }

        #[test]
        fn numbers_are_read_exactly() {
            for (value, expected) in [
                ("18446744073709551615", integer(u64::MAX)),
                ("-9223372036854775808", integer(i64::MIN)),
                ("9007199254740993", integer(9_007_199_254_740_993i64)),
                ("-0", integer(0)),
                ("0.1", float(0.1)),
                // serde_json reads this number as its neighbour, unless it is built with
                // `float_roundtrip`.
                ("31.245270191439438", float(31.245_270_191_439_438)),
                ("1e400", float(f64::INFINITY)),
            ] {
                assert_eq!(find("/v", format!("{{\"v\":{value}}}")), expected, "{value}");
            }
        }

        #[test]
        fn the_last_entry_of_a_name_counts() {
            assert_eq!(find("/a", r#"{"a":1,"a":2}"#), integer(2));
            assert_eq!(find("/a", r#"{"a":1,"a":null}"#), None);
            assert_eq!(find("/a/b", r#"{"a":{"b":1},"a":{}}"#), None);
            assert_eq!(find("/a/b", r#"{"a":1e400,"a":{"b":3}}"#), integer(3));
            assert_eq!(find("/a", r#"{"a":1,"\u0061":2}"#), integer(2));
        }

        #[test]
        fn invalid_json_has_no_fields() {
            let bad: [&[u8]; 16] = [
                b"",
                b" ",
                b"nonsense",
                b"{\"a\":1",
                b"{\"a\":1}}",
                b"{\"a\":1} x",
                b"{\"a\":1,}",
                b"{\"a\":01}",
                b"{'a':1}",
                b"{\"a\":1,\"b\":NaN}",
                b"{\"a\":1,\"b\":[1,]}",
                b"{\"a\":1,\"b\":\"\xFF\"}",
                b"{\"a\":1,\"b\":\"\n\"}",
                b"{\"a\":1,\"\n\":1}",
                b"{\"a\":1,2:3}",
                b"\xEF\xBB\xBF{\"a\":1}",
            ];
            for value in bad {
                assert_eq!(find("/a", value), None, "{:?}", String::from_utf8_lossy(value));
            }
        }

        #[test]
        fn half_a_surrogate_pair_spoils_only_its_own_string() {
            let value = r#"{"\ud800":1,"a":"\ud800","b":2,"c":"\ud83d\ude00"}"#;
            assert_eq!(find("/a", value), None);
            assert_eq!(find("/b", value), integer(2));
            assert_eq!(find("/c", value), text("😀"));
        }

        #[test]
        fn the_private_keys_of_serde_json_are_keys_like_others() {
            for key in ["$serde_json::private::RawValue", "$serde_json::private::Number"] {
                let inner = format!(r#"{{"{key}":"7","v":1}}"#);
                assert_eq!(find("/v", &inner), integer(1));
                assert_eq!(find("/a/v", format!(r#"{{"a":{inner}}}"#)), integer(1));
                assert_eq!(find("/a", format!(r#"{{"a":{inner},"a":2}}"#)), integer(2));
                assert_eq!(find("/1", format!("[{inner},3]")), integer(3));
            }
        }

        #[test]
        fn deep_nesting_is_passed_over() {
            let depth = 1_000_000;
            let open = "[".repeat(depth);
            let close = "]".repeat(depth);
            assert_eq!(find("/b", format!(r#"{{"a":{open}{close},"b":1}}"#)), integer(1));
            assert_eq!(find("/0/0/0", format!("{open}{close}")), None);
            assert_eq!(find("/0/0/0", open), None);
            assert_eq!(find("/a/a", r#"{"a":"#.repeat(depth)), None);
        }
    }

    mod msgpack {
        use super::*;

        #[test]
        fn each_marker_of_a_number_is_read() {
            let cases: [(&[u8], Option<Scalar>); 14] = [
                (&[0x7F], integer(127)),
                (&[0xE0], integer(-32)),
                (&[0xCC, 0xFF], integer(255)),
                (&[0xCD, 1, 2], integer(258)),
                (&[0xCE, 0xFF, 0, 0, 0], integer(0xFF00_0000u32)),
                (&[0xCF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF], integer(u64::MAX)),
                (&[0xD0, 0x80], integer(-128)),
                (&[0xD1, 0x80, 0], integer(i16::MIN)),
                (&[0xD2, 0x80, 0, 0, 0], integer(i32::MIN)),
                (&[0xD3, 0x80, 0, 0, 0, 0, 0, 0, 0], integer(i64::MIN)),
                (&[0xCA, 0x3F, 0xC0, 0, 0], float(1.5)),
                (&[0xCB, 0x3F, 0xF8, 0, 0, 0, 0, 0, 0], float(1.5)),
                (&[0xC3], Some(Scalar::Bool(true))),
                (&[0xC2], Some(Scalar::Bool(false))),
            ];
            for (value, expected) in cases {
                assert_eq!(find("msgpack:/v", entry(value)), expected, "{value:x?}");
            }
        }

        #[test]
        fn texts_and_bytes_of_each_size_are_read() {
            for length in [0usize, 1, 31, 32, 255, 256, 65_535, 65_536] {
                let content = "x".repeat(length);
                let mut written = Vec::new();
                rmp::encode::write_str(&mut written, &content).unwrap();
                assert_eq!(find("msgpack:/v", entry(&written)), text(&content));
                written.clear();
                rmp::encode::write_bin(&mut written, content.as_bytes()).unwrap();
                let bytes = Some(Scalar::Bytes(content.into_bytes()));
                assert_eq!(find("msgpack:/v", entry(&written)), bytes);
            }
            // Invalid UTF-8.
            assert_eq!(find("msgpack:/v", entry(b"\xA1\xFF")), None);
        }

        #[test]
        fn timestamps_of_each_size_are_read() {
            let cases: [(&[u8], Option<Scalar>); 9] = [
                (b"\xD6\xFF\xFF\xFF\xFF\xFF", time(0xFFFF_FFFF, 0)),
                (b"\xD7\xFF\xEE\x6B\x27\xFF\xFF\xFF\xFF\xFF", time((1 << 34) - 1, 999_999_999)),
                (b"\xD7\xFF\0\0\0\x04\0\0\0\x02", time(2, 1)),
                (b"\xC7\x0C\xFF\0\0\0\x05\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFE", time(-2, 5)),
                (b"\xC7\x04\xFF\0\0\0\x05", time(5, 0)),
                // A thousand million nanoseconds; other sizes; another type of extension.
                (b"\xC7\x0C\xFF\x3B\x9A\xCA\0\0\0\0\0\0\0\0\0", None),
                (b"\xD5\xFF\0\0", None),
                (b"\xC7\0\xFF", None),
                (b"\xD6\x01\0\0\0\0", None),
            ];
            for (value, expected) in cases {
                assert_eq!(find("msgpack:/v", entry(value)), expected, "{value:x?}");
            }
        }

        #[test]
        fn keys_are_texts_and_integers() {
            // {"a": [7, {-1: 8, 300: 9}], nil: 1, [2]: 3, {4: 5}: 6, bin "b": 7, true: 8}
            let value = b"\x86\xA1a\x92\x07\x82\xFF\x08\xCD\x01\x2C\x09\xC0\x01\x91\x02\x03\
                \x81\x04\x05\x06\xC4\x01b\x07\xC3\x08";
            assert_eq!(find("msgpack:/a/0", value), integer(7));
            assert_eq!(find("msgpack:/a/1/-1", value), integer(8));
            assert_eq!(find("msgpack:/a/1/300", value), integer(9));
            for path in
                ["/a", "/a/1", "/a/2", "/a/01", "/b", "/nil", "/true", "/2", "/4", "/", "/a/-"]
            {
                assert_eq!(find(&format!("msgpack:{path}"), value), None, "{path}");
            }
        }

        #[test]
        fn the_last_entry_of_a_name_counts() {
            assert_eq!(find("msgpack:/v", b"\x82\xA1v\x01\xA1v\x02"), integer(2));
            assert_eq!(find("msgpack:/v", b"\x82\xA1v\x01\xA1v\xC0"), None);
            // A string key and an integer key of the same spelling both match the name.
            assert_eq!(find("msgpack:/1", b"\x82\x01\x05\xA11\x06"), integer(6));
        }

        #[test]
        fn a_length_beyond_the_end_is_refused() {
            // Announced lengths of bytes, extensions, strings, arrays and maps, in each width.
            let one = [0xC4, 0xC7, 0xD9].map(|marker| (marker, 1));
            let two = [0xC5, 0xC8, 0xDA, 0xDC, 0xDE].map(|marker| (marker, 2));
            let four = [0xC6, 0xC9, 0xDB, 0xDD, 0xDF].map(|marker| (marker, 4));
            for (marker, width) in one.into_iter().chain(two).chain(four) {
                for written in 0..=width {
                    let long = [vec![marker], vec![0xFF; written], vec![0; 100]].concat();
                    let long = &long[..if written < width { 1 + written } else { long.len() }];
                    for path in ["msgpack:/v", "msgpack:/0", "msgpack:/v/0"] {
                        for before in [b"".as_slice(), b"\x81\xA1v", b"\x82\xA1v\x01\xA1w", b"\x91"]
                        {
                            let value = [before, long].concat();
                            assert_eq!(find(path, &value), None, "{path} {value:x?}");
                        }
                    }
                }
            }
            assert_eq!(find("msgpack:/v", b"\x81\xA1v\x01\x01"), None);
            assert_eq!(find("msgpack:/v", b"\x82\xA1v\x01\xA1w\xC1"), None);
            assert_eq!(find("msgpack:/v", b""), None);
        }

        #[test]
        fn deep_nesting_is_passed_over() {
            let depth = 1_000_000;
            let deep = [vec![0x91; depth], vec![0x05]].concat();
            let value = [b"\x82\xA1a".as_slice(), &deep, b"\xA1v\x01"].concat();
            assert_eq!(find("msgpack:/v", value), integer(1));
            assert_eq!(find(&format!("msgpack:{}", "/0".repeat(MAX_STEPS)), &deep), None);
            assert_eq!(find("msgpack:/0", &deep[..depth]), None);
            // Each array announces four thousand million items, until the sum overflows.
            assert_eq!(find("msgpack:/0/0", b"\xDD\xFF\xFF\xFF\xFF".repeat(100_000)), None);
            assert_eq!(find("msgpack:/0/0", b"\xDF\xFF\xFF\xFF\xFF".repeat(100_000)), None);
        }
    }

    /// Generates a document that both formats can hold.
    fn document() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<u64>().prop_map(Value::from),
            prop::num::f64::NORMAL.prop_map(Value::from),
            ".{0,6}".prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 40, 5, |inner| {
            prop_oneof![
                vec(inner.clone(), 0..5).prop_map(Value::Array),
                btree_map("[ab0-2/~é\"\\\\]{0,2}", inner, 0..5)
                    .prop_map(|entries| Value::Object(entries.into_iter().collect())),
            ]
        })
    }

    /// Appends the pointers to all descendants of `value`.
    fn pointers(value: &Value, at: &str, out: &mut Vec<String>) {
        let children: Vec<(String, &Value)> = match value {
            Value::Array(elements) => elements
                .iter()
                .enumerate()
                .map(|(index, child)| (index.to_string(), child))
                .collect(),
            Value::Object(entries) => {
                let name = |name: &String| name.replace('~', "~0").replace('/', "~1");
                entries.iter().map(|(key, child)| (name(key), child)).collect()
            }
            _ => Vec::new(),
        };
        for (name, child) in children {
            let at = format!("{at}/{name}");
            pointers(child, &at, out);
            out.push(at);
        }
    }

    /// Converts a field of the parsed document: the expected result of [`Path::find`].
    fn reference(value: &Value) -> Option<Scalar> {
        match value {
            Value::Bool(bool) => Some(Scalar::Bool(*bool)),
            Value::Number(number) => match number.as_i128() {
                Some(value) => integer(value),
                None => float(number.as_f64()?),
            },
            Value::String(value) => text(value),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        }
    }

    fn write_msgpack(out: &mut Vec<u8>, value: &Value) {
        use rmp::encode as write;
        match value {
            Value::Null => write::write_nil(out).unwrap(),
            Value::Bool(bool) => write::write_bool(out, *bool).unwrap(),
            Value::String(text) => write::write_str(out, text).unwrap(),
            Value::Number(number) => {
                if let Some(value) = number.as_u64() {
                    write::write_uint(out, value).unwrap();
                } else if let Some(value) = number.as_i64() {
                    write::write_sint(out, value).unwrap();
                } else {
                    write::write_f64(out, number.as_f64().unwrap()).unwrap();
                }
            }
            Value::Array(elements) => {
                write::write_array_len(out, elements.len() as u32).unwrap();
                elements.iter().for_each(|element| write_msgpack(out, element));
            }
            Value::Object(entries) => {
                write::write_map_len(out, entries.len() as u32).unwrap();
                for (key, value) in entries {
                    write::write_str(out, key).unwrap();
                    write_msgpack(out, value);
                }
            }
        }
    }

    fn to_msgpack(value: &Value) -> Vec<u8> {
        let mut out = Vec::new();
        write_msgpack(&mut out, value);
        out
    }

    proptest! {
        #[test]
        fn finds_the_same_field_as_a_full_parse(document in document(), pretty: bool) {
            let json = if pretty { format!("{document:#}") } else { document.to_string() };
            let msgpack = to_msgpack(&document);
            let mut all = Vec::new();
            pointers(&document, "", &mut all);
            for pointer in all {
                let expected = reference(document.pointer(&pointer).unwrap());
                prop_assert_eq!(&find(&pointer, &json), &expected, "{} in {}", pointer, json);
                prop_assert_eq!(&find(&format!("msgpack:{pointer}"), &msgpack), &expected);
                prop_assert_eq!(&find(&pointer, &msgpack), &expected);
            }
        }

        #[test]
        fn finds_nothing_that_is_not_there(
            document in document(),
            pointer in "(/[ab0-2]{0,2}){1,3}",
        ) {
            let expected = document.pointer(&pointer).and_then(reference);
            prop_assert_eq!(&find(&pointer, document.to_string()), &expected);
            prop_assert_eq!(&find(&format!("msgpack:{pointer}"), to_msgpack(&document)), &expected);
        }

        #[test]
        fn a_truncated_document_has_no_fields(document in document(), at: prop::sample::Index) {
            let mut all = Vec::new();
            pointers(&document, "", &mut all);
            let json = document.to_string().into_bytes();
            let msgpack = to_msgpack(&document);
            let json = &json[..at.index(json.len())];
            let msgpack = &msgpack[..at.index(msgpack.len())];
            for pointer in all {
                prop_assert_eq!(find(&pointer, json), None);
                prop_assert_eq!(find(&format!("msgpack:{pointer}"), msgpack), None);
            }
        }

        #[test]
        fn damage_never_panics(
            document in document(),
            damage in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        ) {
            let mut all = vec!["/a".to_owned()];
            pointers(&document, "", &mut all);
            let mut json = document.to_string().into_bytes();
            let mut msgpack = to_msgpack(&document);
            for (at, byte) in damage {
                *at.get_mut(&mut json) = byte;
                *at.get_mut(&mut msgpack) = byte;
            }
            for pointer in all {
                find(&pointer, &json);
                find(&format!("msgpack:{pointer}"), &msgpack);
            }
        }

        #[test]
        fn garbage_never_panics(value: Vec<u8>, step in "[a0-3]") {
            find(&format!("/{step}"), &value);
            find(&format!("msgpack:/{step}"), &value);
            find(&format!("msgpack:/{step}"), [&[0x92], &value[..]].concat());
        }

        #[test]
        fn only_valid_json_has_fields(inside in r#"[\[\]{}:,"a01.e\\ -]{0,12}"#) {
            let value = format!(r#"{{"a":{inside}}}"#);
            if find("/a", &value).is_some() {
                let read = serde_json::from_str::<serde::de::IgnoredAny>(&value);
                prop_assert!(read.is_ok(), "{}", value);
            }
        }

        #[test]
        fn a_pointer_is_a_path_if_its_tildes_are(pointer in "(msgpack:)?/[~0-2a/]{0,8}") {
            // The replacement cannot form a new escape sequence with a tilde before it.
            let rest = pointer.replace("~0", ".").replace("~1", ".");
            prop_assert_eq!(Path::parse(&pointer).is_ok(), !rest.contains('~'));
        }

        #[test]
        fn other_texts_are_refused(text in "[^/].{0,20}") {
            prop_assume!(!text.starts_with("msgpack:/"));
            prop_assert_eq!(Path::parse(&text), Err(PathError::Form(text)));
        }
    }

    /// 2^53, the first integer whose successor is no float.
    const EXACT: i64 = 9_007_199_254_740_992;

    fn number() -> impl Strategy<Value = Number> {
        prop_oneof![
            any::<i64>().prop_map(|value| Number::Integer(value.into())),
            any::<i128>().prop_map(Number::Integer),
            any::<f64>().prop_map(Number::Float),
            Just(Number::Float(f64::NAN)),
            Just(Number::Float(-0.0)),
            (-4i8..4).prop_map(|value| Number::Integer(value.into())),
            (-8i8..8).prop_map(|value| Number::Float(f64::from(value) / 2.0)),
            (EXACT - 4..EXACT + 4).prop_map(|value| Number::Integer(value.into())),
            (EXACT - 4..EXACT + 4).prop_map(|value| Number::Float(value as f64)),
        ]
    }

    fn scalar() -> impl Strategy<Value = Scalar> {
        prop_oneof![
            any::<bool>().prop_map(Scalar::Bool),
            number().prop_map(Scalar::Number),
            (-2i64..2, 0u32..3)
                .prop_map(|(seconds, nanos)| { Scalar::Timestamp(Timestamp { seconds, nanos }) }),
            "[a-c]{0,2}".prop_map(Scalar::String),
            proptest::collection::vec(0u8..3, 0..3).prop_map(Scalar::Bytes),
        ]
    }

    proptest! {
        #[test]
        fn the_order_is_total(a in scalar(), b in scalar(), c in scalar()) {
            prop_assert_eq!(a.cmp(&b), b.cmp(&a).reverse());
            prop_assert_eq!(a == b, a.cmp(&b) == Ordering::Equal);
            let mut sorted = [a, b, c];
            sorted.sort();
            prop_assert!(sorted[0] <= sorted[1] && sorted[1] <= sorted[2]);
            prop_assert!(sorted[0] <= sorted[2]);
        }

        #[test]
        fn equal_values_have_equal_bytes_and_others_have_not(a in scalar(), b in scalar()) {
            prop_assert_eq!(a == b, a.to_bytes() == b.to_bytes());
        }
    }

    #[test]
    fn the_bytes_of_a_secondary_key_are_shown_as_its_value() {
        let shown = |scalar: Scalar| Scalar::show_bytes(&scalar.to_bytes()).unwrap();
        assert_eq!(shown(Scalar::Bool(true)), "true");
        assert_eq!(shown(Scalar::Number(Number::Integer(-7))), "-7");
        assert_eq!(shown(Scalar::Number(Number::Float(1.5))), "1.5");
        assert_eq!(shown(Scalar::Timestamp(Timestamp { seconds: 3, nanos: 4 })), "3.000000004");
        assert_eq!(shown(Scalar::String("ada".into())), "ada");
        assert_eq!(shown(Scalar::Bytes(vec![255])), "\\xff");
        assert_eq!(Scalar::show_bytes(b"\0value"), None);
    }

    #[test]
    fn integers_and_floats_compare_by_their_exact_values() {
        let integer = |value: i64| Number::Integer(value.into());
        assert!(integer(EXACT + 1) > Number::Float(EXACT as f64));
        assert_eq!(integer(0), Number::Float(-0.0));
        assert!(Number::Float(f64::NAN) < Number::Float(f64::NEG_INFINITY));
        assert!(Number::Float(f64::INFINITY) > Number::Integer(i128::MAX));
    }
}
