//! Byte strings and numbers, from which all other encodings are built.
//!
//! The store keeps some values as they are, and packs others, such as counter shards. A read can
//! borrow the former, but must unpack the latter into new memory. [`Bytes`] covers both cases, and
//! needs no allocation for short values.
//!
//! The module also has variable-length integers (LEB128), zigzag encoding, and helpers that let
//! serde copy a byte string at once.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

/// The maximum number of bytes that are stored inline: enough for the name of a list element, the
/// digits of an integer, or an ordinary counter shard.
const INLINE_BYTES: usize = 38;

/// Bytes that are borrowed or owned, like a `Cow`. Up to 38 owned bytes need no allocation.
#[derive(Clone)]
pub struct Bytes<'a>(Form<'a>);

#[derive(Clone)]
enum Form<'a> {
    Borrowed(&'a [u8]),
    Inline(u8, [u8; INLINE_BYTES]),
    Allocated(Vec<u8>),
}

impl<'a> Bytes<'a> {
    /// Returns an empty byte string.
    #[inline]
    pub const fn new() -> Bytes<'a> {
        Bytes(Form::Inline(0, [0; INLINE_BYTES]))
    }

    /// Returns a copy of `bytes`.
    #[inline]
    pub fn copied(bytes: &[u8]) -> Bytes<'a> {
        let mut copy = Bytes::new();
        copy.extend(bytes);
        copy
    }

    /// Returns a copy of `head`, followed by `tail`.
    #[inline]
    pub fn joined(head: &[u8], tail: &[u8]) -> Bytes<'a> {
        if head.len() + tail.len() > INLINE_BYTES {
            let mut all = Vec::with_capacity(head.len() + tail.len());
            all.extend_from_slice(head);
            all.extend_from_slice(tail);
            return Bytes(Form::Allocated(all));
        }
        let mut joined = Bytes::copied(head);
        joined.extend(tail);
        joined
    }

    /// Returns a copy of `head`, followed by each of `numbers` in eight big-endian bytes.
    #[inline(always)]
    pub fn with_numbers<const N: usize>(head: &[u8], numbers: [u64; N]) -> Bytes<'a> {
        if head.len() + 8 * N > INLINE_BYTES {
            return Bytes::joined(head, numbers.map(u64::to_be_bytes).as_flattened());
        }
        let mut bytes = [0; INLINE_BYTES];
        bytes[..head.len()].copy_from_slice(head);
        for (chunk, number) in bytes[head.len()..].as_chunks_mut().0.iter_mut().zip(&numbers) {
            *chunk = number.to_be_bytes();
        }
        Bytes(Form::Inline((head.len() + 8 * N) as u8, bytes))
    }

    /// Returns up to three numbers, each as [`Bytes::push_number`] writes it.
    #[inline(always)]
    pub fn of_numbers<const N: usize>(numbers: [u64; N]) -> Bytes<'a> {
        const { assert!(10 * N <= INLINE_BYTES, "a number takes up to ten bytes") };
        let mut bytes = [0; INLINE_BYTES];
        let mut end = 0;
        for mut number in numbers {
            while number >= 0x80 {
                bytes[end] = number as u8 | 0x80;
                end += 1;
                number >>= 7;
            }
            bytes[end] = number as u8;
            end += 1;
        }
        Bytes(Form::Inline(end as u8, bytes))
    }

    /// Returns the decimal digits of `number`.
    #[inline]
    pub fn digits(number: i64) -> Bytes<'a> {
        Bytes::copied(itoa::Buffer::new().format(number).as_bytes())
    }

    /// Returns the bytes, if they are borrowed.
    #[inline]
    pub fn lent(&self) -> Option<&'a [u8]> {
        if let Form::Borrowed(bytes) = self.0 { Some(bytes) } else { None }
    }

    /// Appends bytes.
    #[inline]
    pub fn extend(&mut self, more: &[u8]) {
        if let Form::Inline(length, bytes) = &mut self.0
            && let Some(free) =
                bytes.get_mut(usize::from(*length)..usize::from(*length) + more.len())
        {
            free.copy_from_slice(more);
            *length += more.len() as u8;
            return;
        }
        self.extend_allocated(more);
    }

    #[inline(never)]
    fn extend_allocated(&mut self, more: &[u8]) {
        if let Form::Allocated(bytes) = &mut self.0 {
            return bytes.extend_from_slice(more);
        }
        let mut bytes = Vec::with_capacity(2 * self.len() + more.len());
        bytes.extend_from_slice(self);
        bytes.extend_from_slice(more);
        self.0 = Form::Allocated(bytes);
    }

    /// Appends a number in groups of seven bits, the lowest first (LEB128).
    #[inline]
    pub fn push_number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.extend(&[number as u8 | 0x80]);
            number >>= 7;
        }
        self.extend(&[number as u8]);
    }

    /// Returns the bytes without the first `count`.
    #[inline]
    #[must_use]
    pub fn skipped(self, count: usize) -> Bytes<'a> {
        self.lent().map_or_else(|| Bytes::copied(&self[count..]), |all| all[count..].into())
    }
}

/// Parses a 64-bit integer as strictly as Redis does: without `+`, spaces or leading zeros.
#[inline]
pub fn as_integer(text: &[u8]) -> Option<i64> {
    let (sign, digits) = match text {
        [b'0'] | [b'1'..=b'9', ..] => (1, text),
        [b'-', digits @ ..] if matches!(digits, [b'1'..=b'9', ..]) => (-1, digits),
        _ => return None,
    };
    digits.iter().try_fold(0_i64, |number, digit| {
        number.checked_mul(10)?.checked_add(sign * i64::from(char::from(*digit).to_digit(10)?))
    })
}

/// Removes a LEB128 number from the front of trusted `bytes`, and returns it. The inverse of
/// [`Bytes::push_number`].
///
/// # Panics
///
/// If the bytes end within the number.
#[inline(always)]
pub fn take_number(bytes: &mut &[u8]) -> u64 {
    let bits = |byte: &u8, shift: u32| u64::from(byte & 0x7f) << shift;
    let (number, rest) = match *bytes {
        [a @ ..0x80, rest @ ..] => (u64::from(*a), rest),
        [a, b @ ..0x80, rest @ ..] => (bits(a, 0) | u64::from(*b) << 7, rest),
        [a, b, c @ ..0x80, rest @ ..] => (bits(a, 0) | bits(b, 7) | u64::from(*c) << 14, rest),
        long => split_long_number(long),
    };
    *bytes = rest;
    number
}

/// Does [`take_number`] for bytes from a peer or a file. Returns `None` if the bytes end within the
/// number, or if the number has more than ten bytes.
#[inline]
pub fn try_take_number(bytes: &mut &[u8]) -> Option<u64> {
    bytes.iter().take(10).any(|byte| *byte < 0x80).then(|| take_number(bytes))
}

#[inline(never)]
fn split_long_number(mut bytes: &[u8]) -> (u64, &[u8]) {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *bytes.split_off_first().expect("a number ends with a byte below 128");
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return (number, bytes);
        }
        shift += 7;
    }
}

/// Returns the difference between `number` and `near` in zigzag encoding, so that a small
/// difference of either sign gives a small result. For example, the differences 0, -1, 1 and -2
/// give 0, 1, 2 and 3.
#[inline]
pub fn distance(number: u64, near: u64) -> u64 {
    let difference = number.wrapping_sub(near);
    difference << 1 ^ (difference.cast_signed() >> 63).cast_unsigned()
}

/// The inverse of [`distance`]: returns the original number.
#[inline]
pub fn at_distance(distance: u64, near: u64) -> u64 {
    near.wrapping_add(distance >> 1 ^ (distance & 1).wrapping_neg())
}

impl Deref for Bytes<'_> {
    type Target = [u8];

    #[inline(always)]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Form::Borrowed(bytes) => bytes,
            Form::Inline(length, bytes) => &bytes[..usize::from(*length)],
            Form::Allocated(bytes) => bytes,
        }
    }
}

impl Default for Bytes<'_> {
    #[inline]
    fn default() -> Self {
        Bytes(Form::Borrowed(&[]))
    }
}

impl<'a> From<&'a [u8]> for Bytes<'a> {
    #[inline]
    fn from(bytes: &'a [u8]) -> Bytes<'a> {
        Bytes(Form::Borrowed(bytes))
    }
}

impl From<Vec<u8>> for Bytes<'_> {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes(Form::Allocated(bytes))
    }
}

impl AsRef<[u8]> for Bytes<'_> {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Borrow<[u8]> for Bytes<'_> {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for Bytes<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Bytes<'_> {}

impl PartialOrd for Bytes<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Bytes<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(other)
    }
}

impl Hash for Bytes<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Debug for Bytes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// Appends `number` to `bytes` in LEB128, as postcard would.
///
/// Every `XADD` decodes and encodes its writer's bookkeeping record (a `Run`), which has 17
/// numbers. Serde takes twice as long for that, so runs and entry headers use this function and
/// [`take_varint`].
#[inline(always)]
pub(super) fn push_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Takes a number from the front of `bytes`. Returns `None` if the number is cut off or too long.
#[inline(always)]
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

// For `#[serde(with = "crate::encoding::bytes")]`. These functions copy a byte string at once,
// whereas serde by default visits each byte.

pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

pub(crate) fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: From<&'de [u8]>,
    D: Deserializer<'de>,
{
    <&[u8]>::deserialize(deserializer).map(T::from)
}

/// The same serde helpers for an `Option` of bytes.
pub(crate) mod optional {
    use super::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Bytes<'a>(#[serde(with = "super")] &'a [u8]);

    pub(crate) fn serialize<S: Serializer>(
        bytes: &Option<Box<[u8]>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        bytes.as_deref().map(Bytes).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Box<[u8]>>, D::Error> {
        Ok(Option::<Bytes<'_>>::deserialize(deserializer)?.map(|bytes| bytes.0.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_grow_beyond_what_is_inline() {
        for mut bytes in [Bytes::new(), Bytes::default()] {
            let all: Vec<u8> = (0..100).collect();
            for length in 0..all.len() {
                assert_eq!(*bytes, all[..length]);
                bytes.extend(&all[length..=length]);
            }
        }
    }

    #[test]
    fn only_canonical_integers_are_parsed() {
        for number in [0, 7, -10, i64::MIN, i64::MAX] {
            assert_eq!(as_integer(&Bytes::digits(number)), Some(number));
        }
        for text in ["", "-", "+1", "01", "-0", "1x", "9223372036854775808", "-9223372036854775809"]
        {
            assert_eq!(as_integer(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn numbers_are_read_as_they_are_written() {
        let numbers = [0, 1, 127, 128, 1 << 63, u64::MAX];
        for (number, near) in numbers.iter().flat_map(|it| numbers.map(|near| (*it, near))) {
            let mut bytes = Bytes::new();
            bytes.push_number(distance(number, near));
            assert_eq!(at_distance(take_number(&mut &*bytes), near), number);
            bytes.push_number(near);
            assert_eq!(Bytes::of_numbers([distance(number, near), near]), bytes);
        }
    }
}
