//! The record keys of bag tables (rule "Bags").
//!
//! A bag has several values, called *objects*, under one key, but the core knows only one value for
//! each record. So each object gets a record of its own, whose key is a *composite* of two parts:
//! the key that the user knows, and an *identity* that tells the key's objects apart. For example,
//! the object `ada` under the key `lobby` has the record key `lobby 00 00 ada`.
//!
//! Invariant: composites sort like the pairs (key, identity). So the objects of one key are one
//! range of records, and so is a range of keys. To keep this order, a zero byte in the key is
//! written as `00 FF`, and `00 00` ends the key. A key then sorts before every longer key that
//! begins with it. The identity follows unchanged.

use std::borrow::Cow;
use std::ops::Bound;
use std::sync::Arc;

/// First byte of an escape sequence in a key. [`ZERO`] or [`END`] follows.
const ESCAPE: u8 = 0x00;
/// Second byte of the escape sequence for a zero byte in the key.
const ZERO: u8 = 0xFF;
/// Second byte of the escape sequence that ends the key.
const END: u8 = 0x00;

/// Number of bytes that end a key.
pub const END_LEN: usize = 2;

/// Appends the composite of `key` and `identity` to `out`.
pub fn encode(out: &mut Vec<u8>, key: &[u8], identity: &[u8]) {
    prefix(out, key);
    out.extend_from_slice(identity);
}

/// Appends the common prefix of all composites of `key`. Composites of other keys do not have it.
pub fn prefix(out: &mut Vec<u8>, key: &[u8]) {
    begin(out, key);
    out.extend_from_slice(&[ESCAPE, END]);
}

/// Appends the common prefix of the composites of all keys that begin with `key`. Composites of
/// other keys do not have it.
pub fn begin(out: &mut Vec<u8>, key: &[u8]) {
    let mut parts = key.split(|byte| *byte == ESCAPE);
    out.extend_from_slice(parts.next().unwrap_or_default());
    for part in parts {
        out.extend_from_slice(&[ESCAPE, ZERO]);
        out.extend_from_slice(part);
    }
}

/// Returns the upper bound of the range of all byte strings that begin with `prefix`.
pub fn upper(prefix: &[u8]) -> Bound<Vec<u8>> {
    // The bound is the prefix with its last byte incremented. FF cannot be incremented, so trailing
    // FFs are dropped first.
    match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        None => Bound::Unbounded,
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            Bound::Excluded(end)
        }
    }
}

/// Splits a composite into key and identity. `None` if [`encode`] never writes such bytes. The key
/// is borrowed unless it has a zero byte.
pub fn decode(composite: &[u8]) -> Option<(Cow<'_, [u8]>, &[u8])> {
    let (part, mut after, mut rest) = split(composite)?;
    let mut key = Cow::Borrowed(part);
    while after == ZERO {
        let (part, next, beyond) = split(rest)?;
        let key = key.to_mut();
        key.push(ESCAPE);
        key.extend_from_slice(part);
        after = next;
        rest = beyond;
    }
    (after == END).then_some((key, rest))
}

/// Splits at the first [`ESCAPE`]: the bytes before it, the byte after it, and the rest.
fn split(bytes: &[u8]) -> Option<(&[u8], u8, &[u8])> {
    let at = bytes.iter().position(|byte| *byte == ESCAPE)?;
    // Slicing cannot panic: the slice is empty if the escape is the last byte.
    let (after, rest) = bytes[at + 1..].split_first()?;
    Some((&bytes[..at], *after, rest))
}

/// A function that extracts from a value of a bag the field that identifies the value within its
/// key, such as a user id. It returns `None` if the value lacks that field. A result never begins
/// with the byte 0.
pub type SecondKey = Arc<dyn Fn(&[u8]) -> Option<Vec<u8>> + Send + Sync>;

/// How a bag table stores one of the values (*objects*) under a key as a record.
///
/// The record's key is the user's key, followed by an *identity* that tells the objects apart.
/// Without a [`SecondKey`], the object itself is the identity, and the record's value is empty.
/// With one, the extracted field is the identity, and the object is the record's value.
#[derive(Clone)]
pub struct BagFormat(pub Option<SecondKey>);

impl BagFormat {
    /// Returns the key and the value of the record that holds an object.
    pub fn record_of<'o>(&self, key: &[u8], object: &'o [u8]) -> (Vec<u8>, &'o [u8]) {
        let mut record = Vec::with_capacity(key.len() + object.len() + END_LEN);
        let Some(second) = &self.0 else {
            encode(&mut record, key, object);
            return (record, b"");
        };
        // An object without the field is identified by its own bytes.
        let identity = second(object).unwrap_or_else(|| [&[0], object].concat());
        encode(&mut record, key, &identity);
        (record, object)
    }

    /// Returns the object that a record stores, given the record's `identity` and `value`.
    pub fn object<'r>(&self, identity: &'r [u8], value: &'r [u8]) -> &'r [u8] {
        if self.0.is_some() { value } else { identity }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn composite(key: &[u8], identity: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        encode(&mut out, key, identity);
        out
    }

    fn prefix_of(key: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        prefix(&mut out, key);
        out
    }

    /// Generates byte strings that are short and use few values, so that many are equal or share a
    /// prefix.
    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            3 => vec(prop::sample::select(vec![0x00, 0x01, 0xFE, 0xFF]), 0..5),
            1 => vec(any::<u8>(), 0..40),
        ]
    }

    #[test]
    fn composites_are_spelled_as_documented() {
        assert_eq!(composite(b"", b""), [0, 0]);
        assert_eq!(composite(b"ab", b"\0i"), *b"ab\0\0\0i");
        assert_eq!(composite(b"\0a\0", b"i"), *b"\0\xFFa\0\xFF\0\0i");
        assert_eq!(prefix_of(b"a\0"), *b"a\0\xFF\0\0");
    }

    #[test]
    fn encoding_appends_to_the_existing_bytes_of_the_buffer() {
        let mut out = b"kept".to_vec();
        encode(&mut out, b"a", b"b");
        prefix(&mut out, b"c");
        assert_eq!(out, *b"kepta\0\0bc\0\0");
    }

    #[test]
    fn a_key_without_zeros_is_borrowed() {
        let plain = composite(b"key", b"a\0b");
        assert!(matches!(decode(&plain), Some((Cow::Borrowed(b"key"), b"a\0b"))));
        let escaped = composite(b"k\0y", b"");
        assert!(matches!(decode(&escaped), Some((Cow::Owned(_), b""))));
    }

    #[test]
    fn a_malformed_composite_does_not_decode() {
        let bad: [&[u8]; 8] =
            [b"", b"a", b"\0", b"a\0", b"a\0\x01", b"a\0\xFF", b"a\0\xFFb\0", b"\0\xFE\0\0"];
        for bytes in bad {
            assert_eq!(decode(bytes), None, "{bytes:?}");
        }
    }

    #[test]
    fn a_prefix_of_high_bytes_has_an_upper_bound() {
        assert_eq!(upper(b"a\0\0"), Bound::Excluded(b"a\0\x01".to_vec()));
        assert_eq!(upper(b"a\xFF\xFF"), Bound::Excluded(b"b".to_vec()));
        assert_eq!(upper(b"\xFF\xFF"), Bound::Unbounded);
        assert_eq!(upper(b""), Bound::Unbounded);
    }

    proptest! {
        #[test]
        fn a_composite_gives_back_its_parts(key in bytes(), identity in bytes()) {
            let composite = composite(&key, &identity);
            let (found, rest) = decode(&composite).unwrap();
            prop_assert_eq!(matches!(found, Cow::Borrowed(_)), !key.contains(&0));
            prop_assert_eq!((found.as_ref(), rest), (&key[..], &identity[..]));
        }

        #[test]
        fn composites_compare_like_their_parts(
            a in (bytes(), bytes()),
            b in (bytes(), bytes()),
        ) {
            let order = composite(&a.0, &a.1).cmp(&composite(&b.0, &b.1));
            prop_assert_eq!(order, a.cmp(&b));
        }

        #[test]
        fn a_prefix_is_that_of_one_key(key in bytes(), other in bytes(), identity in bytes()) {
            let prefix = prefix_of(&key);
            prop_assert!(composite(&key, &identity).starts_with(&prefix));
            prop_assert_eq!(composite(&other, &identity).starts_with(&prefix), key == other);
        }

        #[test]
        fn a_range_contains_the_composites_of_a_key(
            pairs in vec((bytes(), bytes()), 1..30),
            chosen: prop::sample::Index,
        ) {
            let key = chosen.get(&pairs).0.clone();
            let all = BTreeSet::from_iter(pairs.iter().map(|pair| composite(&pair.0, &pair.1)));
            let begin = prefix_of(&key);
            let range = all.range((Bound::Included(begin.clone()), upper(&begin)));
            let identities = range.map(|composite| decode(composite).unwrap().1.to_vec());
            let found = Vec::from_iter(identities);
            let of_key = pairs.into_iter().filter(|pair| pair.0 == key).map(|pair| pair.1);
            prop_assert_eq!(found, Vec::from_iter(BTreeSet::from_iter(of_key)));
        }

        #[test]
        fn prefix_bounds_hold_exactly_the_matching_keys(prefix in bytes(), other in bytes()) {
            let below = match upper(&prefix) {
                Bound::Excluded(end) => other < end,
                bound => bound == Bound::Unbounded,
            };
            prop_assert_eq!(prefix <= other && below, other.starts_with(&prefix));
        }

        #[test]
        fn garbage_is_refused_or_is_the_one_spelling(bytes in bytes()) {
            if let Some((key, identity)) = decode(&bytes) {
                prop_assert_eq!(composite(&key, identity), bytes);
            }
        }
    }
}
