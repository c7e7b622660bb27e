//! Tests that the bytes of keys compare like the keys, and decode to the same keys.

use super::{decode, encode_prefix};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::de::value::Error;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Shape {
    Empty,
    Circle(u32),
    Box(i8, i8),
    Named { name: String, sides: Vec<Option<i16>> },
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    shape: Shape,
    place: (i64, String),
    id: Id,
    flags: BTreeMap<String, bool>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Id(u128);

fn encode<K: Serialize + ?Sized>(key: &K) -> Result<Vec<u8>, Error> {
    super::encode(Vec::new(), key)
}

/// Generates strings that are short and use few letters, so that many are equal or share a prefix.
fn text() -> impl Strategy<Value = String> {
    let letters = vec(prop::sample::select(vec!['\0', '\u{1}', 'a', 'b', '\u{ff}', '😀']), 0..4);
    prop_oneof![4 => letters.prop_map(String::from_iter), 1 => any::<String>()]
}

fn near<T: From<i8> + Debug>() -> impl Strategy<Value = T> {
    (-2i8..3).prop_map(T::from)
}

fn shape() -> impl Strategy<Value = Shape> {
    prop_oneof![
        Just(Shape::Empty),
        (0u32..3).prop_map(Shape::Circle),
        (near(), near()).prop_map(|(width, height)| Shape::Box(width, height)),
        (text(), vec(prop::option::of(near()), 0..3))
            .prop_map(|(name, sides)| Shape::Named { name, sides }),
    ]
}

fn key() -> impl Strategy<Value = Key> {
    let flags = btree_map(text(), any::<bool>(), 0..3);
    (shape(), (near(), text()), (0u128..3).prop_map(Id), flags)
        .prop_map(|(shape, place, id, flags)| Key { shape, place, id, flags })
}

#[track_caller]
fn compare_alike<K: Serialize + DeserializeOwned + Ord + Debug>(one: &K, other: &K) {
    let a = encode(one).unwrap();
    let b = encode(other).unwrap();
    assert_eq!(a.cmp(&b), one.cmp(other), "{one:?} {a:?} and {other:?} {b:?}");
    assert!(a == b || !b.starts_with(&a), "{one:?} is the beginning of {other:?}");
    assert_eq!(&decode::<K>(&a).unwrap(), one);
    let shown = super::json::show(&a).unwrap();
    let json = serde_json::from_str(&shown).unwrap();
    assert_eq!(super::json::write(json, Some(&a)), Some(a), "{shown}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn numbers_compare_as_their_bytes(
        a in any::<(u8, i16, u32, i64, i128, u128, char, bool)>(),
        b in any::<(u8, i16, u32, i64, i128, u128, char, bool)>(),
    ) {
        compare_alike(&a, &b);
        compare_alike(&a.1, &b.1);
        compare_alike(&a.2, &b.2);
        compare_alike(&a.3, &b.3);
        compare_alike(&a.4, &b.4);
        compare_alike(&(a.0, -a.4.saturating_abs()), &(a.0, b.4));
        compare_alike(&a.6, &b.6);
    }

    #[test]
    fn floats_compare_by_total_order(a in any::<u64>(), b in any::<u64>()) {
        let a = f64::from_bits(a);
        let b = f64::from_bits(b);
        prop_assert_eq!(encode(&a).unwrap().cmp(&encode(&b).unwrap()), a.total_cmp(&b));
        prop_assert_eq!(decode::<f64>(&encode(&a).unwrap()).unwrap().to_bits(), a.to_bits());
        let a = a as f32;
        let b = b as f32;
        prop_assert_eq!(encode(&a).unwrap().cmp(&encode(&b).unwrap()), a.total_cmp(&b));
        prop_assert_eq!(decode::<f32>(&encode(&a).unwrap()).unwrap().to_bits(), a.to_bits());
    }

    #[test]
    fn strings_and_lists_compare_as_their_bytes(
        a in (text(), vec(text(), 0..3), prop::option::of(text())),
        b in (text(), vec(text(), 0..3), prop::option::of(text())),
    ) {
        compare_alike(&a.0, &b.0);
        compare_alike(&a.1, &b.1);
        compare_alike(&a.2, &b.2);
        compare_alike(&a, &b);
    }

    #[test]
    fn structs_and_enums_compare_as_their_bytes(a in key(), b in key()) {
        compare_alike(&a.shape, &b.shape);
        compare_alike(&a, &b);
    }

    #[test]
    fn types_of_the_standard_library_compare_as_their_bytes(
        a in any::<(IpAddr, Duration)>(),
        b in any::<(IpAddr, Duration)>(),
    ) {
        compare_alike(&a.0, &b.0);
        compare_alike(&a, &b);
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes in vec(0u8..4, 0..60)) {
        let _ = decode::<Key>(&bytes);
        let shape = bytes.iter().map(|byte| b"[.s#"[usize::from(*byte)]);
        let _ = super::json::show(&Vec::from_iter(bytes.iter().copied().chain(shape)));
        let _ = decode::<(u64, f32, char, Option<bool>)>(&bytes);
        if let Ok(texts) = decode::<Vec<(Id, String)>>(&bytes) {
            prop_assert_eq!(encode(&texts).unwrap(), bytes);
        }
    }
}

#[test]
fn the_bytes_are_as_documented() {
    assert_eq!(encode(&(7u8, "a")).unwrap(), *b"\x07a\0\0.sB[");
    assert_eq!(encode_prefix(&-1i16).unwrap(), [0x7f, 0xff]);
    assert_eq!(encode_prefix(&("a\0", 1u8)).unwrap(), *b"a\0\xff\0\0\x01");
    assert_eq!(encode_prefix(&Some(vec![7u8])).unwrap(), [1, 1, 7, 0]);
    assert_eq!(encode_prefix(&Shape::Box(0, -1)).unwrap(), [2, 0x80, 0x7f]);
    assert_eq!(encode_prefix(&()).unwrap(), [0u8; 0]);
    assert_eq!(encode(&1.0f32).unwrap().cmp(&encode(&-1.0f32).unwrap()), Ordering::Greater);
}

/// An enum with any number of variants, which a derived one could not have in a test.
struct Variant(u32);

impl Serialize for Variant {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_unit_variant("Variant", self.0, "")
    }
}

#[test]
fn variants_beyond_a_byte_compare_alike() {
    let numbers = [0, 1, 253, 254, 255, 256, 65_535, 65_536, u32::MAX];
    let encoded = numbers.map(|number| encode(&Variant(number)).unwrap());
    assert!(encoded.is_sorted_by(|one, next| one < next && !next.starts_with(one)));
    assert_eq!((encoded[3].len(), encoded[4].len()), (3 + 2, 15 + 2));
}

#[test]
fn trailing_or_missing_bytes_are_an_error() {
    let text = |result: Result<u16, super::Error>| result.unwrap_err().to_string();
    let longer = [encode(&7u16).unwrap(), vec![3]].concat();
    assert!(text(decode(&longer)).contains("another type"));
    assert_eq!(text(decode(&[1])), "the bytes end too early");
    assert!(decode::<String>(b"abc").is_err());
    assert!(decode::<String>(b"\xff\0\0").is_err());
    assert!(decode::<Shape>(&[9]).is_err());
    assert!(decode::<bool>(&[2]).is_err());
}

#[test]
fn a_key_is_never_read_as_a_key_of_another_type() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        room: u32,
        seat: u32,
    }
    #[derive(Serialize, Deserialize)]
    struct Swapped {
        seat: u32,
        room: u32,
    }
    #[derive(Serialize, Deserialize)]
    enum Inserted {
        Point,
        Empty,
    }
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    enum Appended {
        Empty,
        Point,
    }
    let number = encode(&3u64).unwrap();
    assert!(decode::<i64>(&number).is_err() && decode::<f64>(&number).is_err());
    assert!(decode::<(u32, u32)>(&number).is_err());
    assert!(decode::<u32>(&encode("ab").unwrap()).is_err());
    assert!(decode::<Option<u8>>(&encode(&false).unwrap()).is_err());
    assert!(decode::<Vec<u8>>(&encode(&false).unwrap()).is_err());
    assert!(decode::<Swapped>(&encode(&Old { room: 1, seat: 2 }).unwrap()).is_err());
    let empty = encode(&Shape::Empty).unwrap();
    assert!(decode::<Inserted>(&empty).is_err());
    assert_eq!(decode::<Appended>(&empty).unwrap(), Appended::Empty);
}
