//! Converts the keys of sorted tables to and from JSON.
//!
//! An application stores a key such as `(7u32, "a")` as bytes. A tool must show that key as
//! `[7,"a"]`, and does not know its Rust type. Each key therefore ends with its *shape*, tokens
//! that describe the bytes (see [`super::ser`]). [`show`] follows the shape of the key itself. JSON
//! does not say whether 7 is a `u32` or a `u64`, so [`write()`] takes the shape from a stored key.
//!
//! Invariant: invalid bytes never cause a panic.

use super::de::KeyReader;
use super::ser::{self, KeyWriter, ScalarType};
use crate::encoding::msgpack::MAX_DEPTH;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{from_str, to_string};
use std::collections::BTreeMap;
use tombolo_data::encoding::composite;

/// Returns a key as JSON. `None` if the bytes are no key.
pub(crate) fn show(key: &[u8]) -> Option<String> {
    let mut showing = KeyToJson { key: KeyReader { rest: key }, out: String::new() };
    let token = showing.token()?;
    showing.value(token, 0)?;
    showing.key.rest.is_empty().then_some(showing.out)
}

/// Encodes `json` as a key with the same shape as the stored key `example`. Returns `None` if the
/// JSON does not fit that shape. Only a string can be encoded without an example.
pub(crate) fn write(json: &RawValue, example: Option<&[u8]>) -> Option<Vec<u8>> {
    let example = example.unwrap_or(&[String::TOKEN]);
    let mut writing = JsonToKey { example, out: Vec::new() };
    let token = writing.token()?;
    writing.value(token, json.get(), 0)?;
    writing.out.extend_from_slice(&example[writing.example.len()..]);
    Some(writing.out)
}

/// Takes the next byte of a shape.
fn pop(key: &mut &[u8]) -> Option<u8> {
    key.split_off_last().copied()
}

/// Takes a name, whose token was taken before.
fn name(key: &mut &[u8]) -> Option<String> {
    let end = key.iter().rposition(|byte| *byte == ser::END_OF_NAME)?;
    let name = key[end + 1..].iter().rev().copied().collect();
    *key = &key[..end];
    String::from_utf8(name).ok()
}

macro_rules! scalars {
    ($($scalar:ty),*; $($text:ty),*) => {
        fn show_scalar(token: u8, key: &mut KeyReader<'_>) -> Option<String> {
            match token {
                $(<$scalar>::TOKEN => to_string(&<$scalar>::deserialize(key).ok()?).ok(),)*
                $(<$text>::TOKEN => to_string(&<$text>::deserialize(key).ok()?).ok(),)*
                _ => None,
            }
        }

        fn write_scalar(token: u8, json: &str) -> Option<Vec<u8>> {
            match token {
                // Unlike `serde_json`, `parse` finds the nearest float.
                $(<$scalar>::TOKEN => bytes_of(&json.parse::<$scalar>().ok()?),)*
                $(<$text>::TOKEN => bytes_of(&from_str::<$text>(json).ok()?),)*
                _ => None,
            }
        }
    };
}

scalars!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128, f32, f64, bool; char, String);

fn bytes_of(scalar: &impl Serialize) -> Option<Vec<u8>> {
    Some(KeyWriter::write(Vec::new(), scalar).ok()?.out)
}

struct KeyToJson<'k> {
    key: KeyReader<'k>,
    out: String,
}

impl KeyToJson<'_> {
    /// Takes the next token of the shape, and checks that the key has the structural bytes that
    /// precede it.
    fn token(&mut self) -> Option<u8> {
        let key = &mut self.key.rest;
        loop {
            let token = pop(key)?;
            if token != ser::MARK {
                return Some(token);
            }
            if pop(key)? != *key.split_off_first()? {
                return None;
            }
        }
    }

    fn value(&mut self, token: u8, depth: usize) -> Option<()> {
        let text = match token {
            _ if depth > MAX_DEPTH => return None,
            ser::NULL => "null".to_owned(),
            ser::NAME => to_string(&name(&mut self.key.rest)?).ok()?,
            ser::BYTES => {
                let (bytes, rest) = composite::decode(self.key.rest)?;
                self.key.rest = rest;
                to_string(&bytes).ok()?
            }
            ser::LIST => return self.items(['[', ']'], depth, Self::value),
            ser::OBJECT => return self.items(['{', '}'], depth, Self::field),
            ser::VARIANT => {
                self.out.push('{');
                let token = self.token()?;
                self.field(token, depth + 1)?;
                "}".to_owned()
            }
            scalar => show_scalar(scalar, &mut self.key)?,
        };
        self.out.push_str(&text);
        Some(())
    }

    fn field(&mut self, token: u8, depth: usize) -> Option<()> {
        self.value(Some(token).filter(|token| *token == ser::NAME)?, depth)?;
        self.out.push(':');
        let token = self.token()?;
        self.value(token, depth)
    }

    fn items(
        &mut self,
        [open, close]: [char; 2],
        depth: usize,
        item: fn(&mut Self, u8, usize) -> Option<()>,
    ) -> Option<()> {
        self.out.push(open);
        let mut token = self.token()?;
        while token != ser::CLOSE {
            item(self, token, depth + 1)?;
            token = self.token()?;
            self.out.extend((token != ser::CLOSE).then_some(','));
        }
        self.out.push(close);
        Some(())
    }
}

struct JsonToKey<'k> {
    /// The example, without the tokens that were taken.
    example: &'k [u8],
    out: Vec<u8>,
}

type Fields<'j> = BTreeMap<String, &'j RawValue>;

impl JsonToKey<'_> {
    /// Takes the next token of the example's shape, and writes the structural bytes that precede
    /// it.
    fn token(&mut self) -> Option<u8> {
        loop {
            match pop(&mut self.example)? {
                ser::MARK => self.out.push(pop(&mut self.example)?),
                token => return Some(token),
            }
        }
    }

    fn value(&mut self, token: u8, json: &str, depth: usize) -> Option<()> {
        let fits = match token {
            _ if depth > MAX_DEPTH => false,
            ser::NULL => json == "null",
            ser::NAME => name(&mut self.example)? == from_str::<String>(json).ok()?,
            ser::BYTES => {
                composite::prefix(&mut self.out, &from_str::<Vec<u8>>(json).ok()?);
                true
            }
            ser::LIST => {
                for item in from_str::<Vec<&RawValue>>(json).ok()? {
                    let token = self.token()?;
                    self.value(token, item.get(), depth + 1)?;
                }
                self.token()? == ser::CLOSE
            }
            ser::OBJECT => {
                let mut fields: Fields<'_> = from_str(json).ok()?;
                while !fields.is_empty() {
                    self.field(&mut fields, depth + 1)?;
                }
                self.token()? == ser::CLOSE
            }
            ser::VARIANT => {
                let mut fields: Fields<'_> = from_str(json).ok()?;
                self.field(&mut fields, depth + 1)?;
                fields.is_empty()
            }
            scalar => {
                self.out.extend(write_scalar(scalar, json)?);
                true
            }
        };
        fits.then_some(())
    }

    /// Writes the field that the shape names next, and removes it from `fields`.
    fn field(&mut self, fields: &mut Fields<'_>, depth: usize) -> Option<()> {
        self.token().filter(|token| *token == ser::NAME)?;
        let json = fields.remove(&name(&mut self.example)?)?;
        let token = self.token()?;
        self.value(token, json.get(), depth)
    }
}
