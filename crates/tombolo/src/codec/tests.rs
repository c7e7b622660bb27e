//! Shapes of types in MessagePack.

use super::Compact;
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::net::IpAddr;
use std::time::Duration;
use tombolo_node::encoding::msgpack::{MAX_DEPTH, decode, encode};

fn bytes_of<T: Serialize>(value: &T) -> Vec<u8> {
    encode(Vec::new(), value).unwrap()
}

/// Writes and reads a value.
fn again<T: Serialize + DeserializeOwned>(value: &T) -> T {
    decode(&bytes_of(value)).unwrap()
}

fn comes_back<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T) {
    assert_eq!(again(&value), value);
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Unit;

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Blob {
    compact: Compact<(u8, i32)>,
    list: Vec<u8>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Wrapped(Option<i64>);

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
enum External {
    Unit,
    New(Option<Wrapped>),
    Tuple(u8, String),
    Struct { at: f64, deeper: Option<Box<External>> },
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(tag = "type")]
enum Tagged {
    Unit,
    Login { from: IpAddr, nested: Option<Option<u8>>, bytes: [u8; 4] },
    Blob(Blob),
    New(Named),
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(tag = "t", content = "c")]
enum Adjacent {
    Unit,
    Tuple(i32, i32),
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(untagged)]
enum Untagged {
    Number(i64),
    Text(String),
    Pair(char, bool),
    Named(Named),
    Nothing,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Named {
    name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nick: Option<String>,
    age: u32,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Everything {
    nested: Option<Option<Option<u32>>>,
    nothing: Option<()>,
    unit: Option<Unit>,
    wrapped: Option<Wrapped>,
    array: [u16; 3],
    list: Vec<(char, f32)>,
    external: External,
    tagged: Option<Tagged>,
    adjacent: Vec<Adjacent>,
    untagged: Option<Untagged>,
    wide: (i128, u128),
    by_number: BTreeMap<i8, Duration>,
    by_pair: BTreeMap<(bool, String), Option<Value>>,
    any: Value,
    #[serde(skip)]
    skipped: u8,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    often_empty: Vec<i32>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Flattened {
    id: u64,
    #[serde(flatten)]
    named: Named,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

fn text() -> impl Strategy<Value = String> {
    prop_oneof![4 => "[a-c]{0,3}", 1 => any::<String>()]
}

fn named() -> impl Strategy<Value = Named> {
    (text(), of(text()), any::<u32>()).prop_map(|(name, nick, age)| Named { name, nick, age })
}

fn wrapped() -> impl Strategy<Value = Wrapped> {
    of(any::<i64>()).prop_map(Wrapped)
}

fn external() -> impl Strategy<Value = External> {
    let leaf = prop_oneof![
        Just(External::Unit),
        of(wrapped()).prop_map(External::New),
        (any::<u8>(), text()).prop_map(|(number, text)| External::Tuple(number, text)),
    ];
    leaf.prop_recursive(4, 8, 1, |inner| {
        (-1e9..1e9, of(inner))
            .prop_map(|(at, deeper)| External::Struct { at, deeper: deeper.map(Box::new) })
    })
}

fn tagged() -> impl Strategy<Value = Tagged> {
    prop_oneof![
        Just(Tagged::Unit),
        (any::<IpAddr>(), of(of(any::<u8>())), any::<[u8; 4]>())
            .prop_map(|(from, nested, bytes)| Tagged::Login { from, nested, bytes }),
        named().prop_map(Tagged::New),
        (any::<(u8, i32)>(), any::<Vec<u8>>())
            .prop_map(|(pair, list)| Tagged::Blob(Blob { compact: Compact(pair), list })),
    ]
}

fn untagged() -> impl Strategy<Value = Untagged> {
    prop_oneof![
        any::<i64>().prop_map(Untagged::Number),
        text().prop_map(Untagged::Text),
        (any::<char>(), any::<bool>()).prop_map(|(letter, truth)| Untagged::Pair(letter, truth)),
        named().prop_map(Untagged::Named),
        Just(Untagged::Nothing),
    ]
}

fn json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        (-1e300..1e300).prop_map(Value::from),
        text().prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 32, 4, |inner| {
        let object = btree_map(text(), inner.clone(), 0..4);
        prop_oneof![
            vec(inner, 0..20).prop_map(Value::from),
            object.prop_map(|object| Value::Object(object.into_iter().collect())),
        ]
    })
}

fn everything() -> impl Strategy<Value = Everything> {
    let options = (of(of(of(any::<u32>()))), of(Just(())), of(Just(Unit)), of(wrapped()));
    let lists = (any::<[u16; 3]>(), vec((any::<char>(), -1e9f32..1e9), 0..3));
    let pairs = (any::<i32>(), any::<i32>()).prop_map(|(a, b)| Adjacent::Tuple(a, b));
    let adjacent = vec(prop_oneof![Just(Adjacent::Unit), pairs], 0..3);
    let enums = (external(), of(tagged()), adjacent, of(untagged()));
    let durations = any::<Duration>();
    let by_pair = btree_map((any::<bool>(), text()), of(json()), 0..3);
    let maps = (btree_map(any::<i8>(), durations, 0..3), by_pair, json());
    let rest = (any::<(i128, u128)>(), vec(any::<i32>(), 0..3));
    (options, lists, enums, maps, rest).prop_map(|(options, lists, enums, maps, rest)| Everything {
        nested: options.0,
        nothing: options.1,
        unit: options.2,
        wrapped: options.3,
        array: lists.0,
        list: lists.1,
        external: enums.0,
        tagged: enums.1,
        adjacent: enums.2,
        untagged: enums.3,
        wide: rest.0,
        by_number: maps.0,
        by_pair: maps.1,
        any: maps.2,
        skipped: 0,
        often_empty: rest.1,
    })
}

proptest! {
    #[test]
    fn every_shape_comes_back_as_it_was(value in everything()) {
        prop_assert_eq!(again(&value), value);
    }

    #[test]
    fn flattened_parts_come_back(
        id: u64,
        named in named(),
        others in btree_map("x[a-z]{0,3}", json(), 0..20),
    ) {
        let value = Flattened { id, named, others };
        prop_assert_eq!(again(&value), value);
    }

    #[test]
    fn invalid_bytes_are_an_error(bytes in vec(any::<u8>(), 0..40)) {
        let _ = decode::<Everything>(&bytes);
        let _ = decode::<Value>(&bytes);
        let _ = decode::<Tagged>(&bytes);
    }

    #[test]
    fn a_shortened_or_longer_value_is_an_error(value in everything(), cut: prop::sample::Index) {
        let mut bytes = bytes_of(&value);
        prop_assert!(decode::<Everything>(&bytes[..cut.index(bytes.len())]).is_err());
        bytes.push(0);
        prop_assert!(decode::<Everything>(&bytes).is_err());
    }
}

#[test]
fn the_bytes_are_those_of_other_messagepack_programs() {
    let ada = Named { name: "ada".to_owned(), nick: None, age: 36 };
    assert_eq!(bytes_of(&ada), *b"\x82\xa4name\xa3ada\xa3age\x24");
    assert_eq!(bytes_of(&External::Tuple(1, String::new())), *b"\x81\xa5Tuple\x92\x01\xa0");
    assert_eq!(bytes_of(&(-1, 300, [1.5f32])), *b"\x93\xff\xcd\x01\x2c\x91\xca\x3f\xc0\0\0");
    assert_eq!(bytes_of(&Some(None::<u8>)), *b"\xd4S\x01");
}

#[test]
fn fields_may_be_added_removed_and_reordered() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Old {
        a: u8,
        gone: Vec<u8>,
        b: i16,
    }
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct New {
        b: i64,
        added: Option<String>,
        a: u64,
        #[serde(default)]
        flag: bool,
    }
    let old = Old { a: 1, gone: vec![7; 3], b: -2 };
    let new: New = decode(&bytes_of(&old)).unwrap();
    assert_eq!(new, New { b: -2, added: None, a: 1, flag: false });
    let error = decode::<Old>(&bytes_of(&new)).unwrap_err().to_string();
    assert_eq!(error, "missing field `gone`");
    assert!(decode::<u8>(&bytes_of(&300)).is_err());
    assert!(decode::<[u8; 2]>(&bytes_of(&[1, 2, 3])).is_err());
    assert_eq!(decode::<i64>(&bytes_of(&3u8)).unwrap(), 3);
}

#[test]
fn a_value_that_encodes_is_never_too_deep_to_decode() {
    let mut value = External::Unit;
    let mut json = Value::Null;
    for _ in 0..MAX_DEPTH {
        json = Value::from(vec![json]);
        if encode(Vec::new(), &value).is_ok() {
            comes_back(value.clone());
            value = External::Struct { at: 0.0, deeper: Some(Box::new(value)) };
        }
    }
    assert!(encode(Vec::new(), &value).is_err());
    comes_back(json.clone());
    assert!(encode(Vec::new(), &vec![json]).is_err());
    // A hostile value of many arrays, each in the one before.
    assert!(decode::<Value>(&[0x91; 1_000_000]).is_err());
}

#[test]
fn a_wrong_length_is_corrected() {
    struct Lying(usize);
    impl Serialize for Lying {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            use serde::ser::SerializeSeq;
            let mut items = serializer.serialize_seq(Some(self.0))?;
            (0..20).try_for_each(|item| items.serialize_element(&item))?;
            items.end()
        }
    }
    for announced in [0, 20, 70_000] {
        let list: Vec<u8> = decode(&bytes_of(&Lying(announced))).unwrap();
        assert_eq!(list, Vec::from_iter(0..20));
    }
}

#[test]
fn lists_of_bytes_are_bytes() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Id(u8);
    assert_eq!(bytes_of(&[7u8, 200]), *b"\xc4\x02\x07\xc8");
    assert_eq!(bytes_of(&vec![Id(7)]), *b"\xc4\x01\x07");
    assert_eq!(bytes_of(&(7u8, 300, 'a')), *b"\x93\x07\xcd\x01\x2c\xa1a");
    assert_eq!(bytes_of(&Vec::<u8>::new()), *b"\x90");
    comes_back(vec![Id(0), Id(255)]);
    comes_back(vec![vec![1u8; 300], vec![], vec![2]]);
    comes_back((1u8, 2u8, Some(3u8), "four".to_owned()));
    comes_back([[9u8; 16]; 2]);
    comes_back(BTreeMap::from([(vec![1u8], (0u8, 0u8))]));
    // A field whose type became wider, or optional.
    assert_eq!(decode::<Vec<Option<i64>>>(&bytes_of(&[1u8, 2])).unwrap(), [Some(1), Some(2)]);
    assert!(decode::<[u8; 3]>(&bytes_of(&[1u8, 2])).is_err());
    assert!(decode::<[u8; 1]>(&bytes_of(&[1u8, 2])).is_err());
}

#[test]
fn equal_hash_sets_and_hash_maps_have_equal_bytes() {
    let set = || (0..50_u16).collect::<HashSet<_>>();
    let map = || (0..50_u8).map(|key| (key, set())).collect::<HashMap<_, _>>();
    assert_eq!(bytes_of(&map()), bytes_of(&map()));
    comes_back(map());
    comes_back((0..=255).collect::<HashSet<u8>>());
    assert!(tombolo_node::encoding::key::encode(Vec::new(), &set()).is_err());
    assert!(tombolo_node::encoding::key::encode(Vec::new(), &HashMap::from([(1, 2)])).is_err());
}

#[test]
fn a_value_of_another_type_is_not_converted() {
    #[derive(Deserialize, Debug)]
    #[expect(dead_code, reason = "it is only decoded")]
    struct Point {
        x: u8,
        y: u8,
    }
    assert!(decode::<Point>(&bytes_of(&b"hi".to_vec())).is_err());
    assert!(decode::<Point>(&bytes_of(&(1_u16, 2_u16))).is_err());
    assert!(decode::<f32>(&bytes_of(&1e300_f64)).is_err());
    assert!(decode::<f64>(&bytes_of(&((1_u64 << 53) + 1))).is_err());
    assert!(decode::<u128>(&bytes_of(&"007")).is_err());
    assert_eq!(decode::<f64>(&bytes_of(&0.1_f32)), Ok(f64::from(0.1_f32)));
    assert_eq!(decode::<f32>(&bytes_of(&7)), Ok(7.0));
    assert_eq!(decode::<f32>(&bytes_of(&0.1_f64)), Ok(0.1));
    assert!(decode::<f32>(&bytes_of(&0.123_456_789_012_f64)).is_err());
}

#[test]
fn integer_keys_of_a_map_from_json_are_read_without_an_example() {
    let json = serde_json::value::RawValue::from_string(r#"{"7":"8"}"#.to_owned()).unwrap();
    let bytes =
        tombolo_node::encoding::json::write_value(tombolo_core::Kind::Set, &json, None).unwrap();
    let read: std::collections::BTreeMap<u32, String> = super::decode_value(&bytes).unwrap();
    assert_eq!(read, [(7, "8".to_owned())].into());
    assert!(super::decode_value::<std::collections::BTreeMap<u32, u32>>(&bytes).is_err());
}
