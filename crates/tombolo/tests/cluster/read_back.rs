//! A write rejects a key or value that would not read back as it was written.

use crate::common::start;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use tombolo::{Bag, Compact, Database, EncodesAs, Table, WriteError};

/// An enum whose `Long(1)` has the same bytes as `Short(1)`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(untagged)]
enum Number {
    Short(u8),
    Long(u64),
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct UserId(u64);

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct OrderId(u64);

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Marker;

/// Groups of variants, in which the later ones read back as the first.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(untagged)]
enum Ambiguous {
    User(UserId),
    Order(OrderId),
    Text(String),
    Letter(char),
    Huge(u128),
    Narrow(f32),
    Wide(f64),
    Flat { x: u8 },
    Solid { x: u8, z: u8 },
    Bytes(Vec<u8>),
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(tag = "type")]
enum Tagged {
    Wide { number: i128 },
    Options { nested: Option<Option<u8>>, unit: Option<()>, marker: Option<Marker> },
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Note {
    text: Option<String>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Annotated {
    #[serde(flatten)]
    note: Option<Note>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Extensible {
    name: String,
    #[serde(flatten)]
    others: HashMap<String, u32>,
}

/// A type whose `Deserialize` accepts fewer values than its `Serialize` writes.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(try_from = "u8")]
struct Percent(u8);

impl EncodesAs<u8> for Percent {}

impl TryFrom<u8> for Percent {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Percent, &'static str> {
        if number <= 100 { Ok(Percent(number)) } else { Err("more than 100 percent") }
    }
}

/// A set that hides from the encoder that its order is arbitrary, as the sets of other crates do.
#[derive(Deserialize, Clone, PartialEq, Debug)]
struct ForeignSet(HashSet<u32>);

impl Serialize for ForeignSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().copied())
    }
}

/// A set that is stored as JSON text, so that two equal sets may have different texts.
#[derive(Clone, PartialEq, Debug)]
struct SetAsText(HashSet<u32>);

impl Serialize for SetAsText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&serde_json::to_string(&self.0).unwrap())
    }
}

impl<'de> Deserialize<'de> for SetAsText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SetAsText, D::Error> {
        Ok(SetAsText(serde_json::from_str(&String::deserialize(deserializer)?).unwrap()))
    }
}

fn three() -> u8 {
    3
}

fn is_zero(number: &u8) -> bool {
    *number == 0
}

/// One type for all cases, so that the tables are compiled only once.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
enum Case {
    Number(Number),
    Ambiguous(Ambiguous),
    Nested(BTreeMap<u8, Vec<Option<Number>>>),
    Tagged(Tagged),
    Annotated(Annotated),
    Extensible(Extensible),
    Percent(Percent),
    NeverRead {
        #[serde(skip_deserializing)]
        count: u8,
    },
    WrongDefault {
        #[serde(default = "three", skip_serializing_if = "is_zero")]
        retries: u8,
    },
    NoDefault {
        #[serde(skip_serializing_if = "is_zero")]
        retries: u8,
    },
    Options(Option<Option<u8>>, Option<()>, Option<Marker>),
    Wide(i128, u128),
    Float(f64),
    ForeignSet(ForeignSet),
    SetAsText(SetAsText),
    CompactMap(Compact<HashMap<u32, u32>>),
    CompactNumber(Compact<Number>),
    Deeper(Box<Case>),
}

fn nested(depth: usize) -> Case {
    (0..depth).fold(Case::Float(0.5), |inner, _| Case::Deeper(Box::new(inner)))
}

fn extensible(names: impl IntoIterator<Item = String>) -> Case {
    let others = names.into_iter().zip(0..).collect();
    Case::Extensible(Extensible { name: "ada".to_owned(), others })
}

/// Returns values that read back as written in MessagePack and in JSON.
fn faithful_cases() -> Vec<Case> {
    let mut cases = vec![
        Case::Number(Number::Short(1)),
        Case::Number(Number::Long(1_000)),
        Case::Ambiguous(Ambiguous::User(UserId(1))),
        Case::Ambiguous(Ambiguous::Bytes(Vec::new())),
        Case::Annotated(Annotated { note: Some(Note { text: None }) }),
        extensible((0..30).map(|number| number.to_string())),
        Case::Percent(Percent(100)),
        Case::NeverRead { count: 0 },
        Case::WrongDefault { retries: 3 },
        Case::NoDefault { retries: 1 },
        Case::Wide(i128::MIN, u128::MAX),
        Case::Float(-0.0),
        Case::ForeignSet(ForeignSet((0..30).collect())),
        Case::CompactMap(Compact((0..30).zip(0..).collect())),
        nested(100),
    ];
    // Two elements have the highest chance of a repeated order that differs from the written one.
    cases.extend((0..100).map(|_| Case::SetAsText(SetAsText([1, 2].into()))));
    cases
}

/// Returns values that read back as written in MessagePack, but not in JSON.
fn cases_beyond_json() -> Vec<Case> {
    vec![
        Case::Options(Some(None), None, None),
        Case::Options(None, Some(()), None),
        Case::Options(None, None, Some(Marker)),
        Case::Tagged(Tagged::Options { nested: Some(None), unit: Some(()), marker: Some(Marker) }),
        Case::Float(f64::INFINITY),
    ]
}

/// Returns values that decode to another value, or that do not decode at all.
fn unfaithful_cases() -> Vec<Case> {
    vec![
        Case::Number(Number::Long(1)),
        Case::Ambiguous(Ambiguous::Order(OrderId(1))),
        Case::Ambiguous(Ambiguous::Letter('a')),
        Case::Ambiguous(Ambiguous::Huge(u128::MAX)),
        Case::Ambiguous(Ambiguous::Wide(0.1)),
        Case::Ambiguous(Ambiguous::Solid { x: 1, z: 2 }),
        Case::Nested([(1, vec![None, Some(Number::Long(1))])].into()),
        Case::Tagged(Tagged::Wide { number: i128::MIN }),
        Case::Annotated(Annotated { note: None }),
        extensible(["name".to_owned()]),
        Case::Percent(Percent(101)),
        Case::NeverRead { count: 1 },
        Case::WrongDefault { retries: 0 },
        Case::NoDefault { retries: 0 },
        Case::CompactNumber(Compact(Number::Short(1))),
        nested(200),
    ]
}

fn is_rejected<T>(result: Result<T, WriteError>) -> bool {
    matches!(result, Err(WriteError::Encode(_)))
}

#[tokio::test]
async fn a_table_stores_a_value_only_if_it_reads_back_as_written() {
    let node = start("a", &[]).await;
    let table = node.open::<Table<u8, Case>>("t").await.unwrap();
    for case in faithful_cases().into_iter().chain(cases_beyond_json()) {
        table.insert(&0, &case).await.unwrap_or_else(|error| panic!("{case:?}: {error}"));
        assert_eq!(table.get(&0).unwrap(), Some(case));
    }
    table.insert(&0, &Case::Float(f64::NAN)).await.unwrap();
    let mut accepted = Vec::new();
    for case in unfaithful_cases() {
        if !is_rejected(table.insert(&1, &case).await) {
            accepted.push(case);
        }
    }
    assert_eq!(accepted, []);
    assert!(!table.contains(&1));
}

#[tokio::test]
async fn a_database_stores_a_value_only_if_its_json_reads_back_as_written() {
    let node = start("a", &[]).await;
    let value = node.open::<Database>("db").await.unwrap().value::<Case>("k");
    for case in faithful_cases() {
        value.insert(&case).await.unwrap_or_else(|error| panic!("{case:?}: {error}"));
        assert_eq!(value.get().unwrap(), Some(case));
    }
    let mut accepted = Vec::new();
    for case in unfaithful_cases().into_iter().chain(cases_beyond_json()) {
        if !is_rejected(value.insert(&case).await) {
            accepted.push(case);
        }
    }
    assert_eq!(accepted, []);
    assert_eq!(value.get().unwrap(), faithful_cases().pop());
}

#[tokio::test]
async fn every_kind_of_write_checks_its_key_and_its_value() {
    let node = start("a", &[]).await;
    let table = node.open::<Table<Number, Number>>("t").await.unwrap();
    let bag = node.open::<Bag<Number, Number>>("bag").await.unwrap();
    let good = Number::Short(2);
    let bad = Number::Long(1);
    for (key, value) in [(&good, &bad), (&bad, &good)] {
        assert!(is_rejected(table.insert(key, value).await));
        assert!(is_rejected(table.insert_many([(&good, &good), (key, value)]).await));
        assert!(is_rejected(table.insert_new(key, value).await));
        assert!(is_rejected(table.get_or_insert_with(key, || value.clone()).await));
        assert!(is_rejected(table.update(key, |_| Some(value.clone())).await));
        assert!(is_rejected(bag.insert(key, value).await));
        assert!(is_rejected(bag.insert_many([(key, value)]).await));
    }
    assert!(table.is_empty() && bag.is_empty());

    let error = table.insert(&good, &bad).await.unwrap_err().to_string();
    assert!(error.contains("would read back as a different value"), "{error}");
    assert!(error.contains("read_back::Number") && error.contains("untagged"), "{error}");
}

/// An earlier release may have stored such a key, and its record must remain accessible.
#[tokio::test]
async fn lookups_and_removals_accept_a_key_that_a_write_would_reject() {
    let node = start("a", &[]).await;
    let table = node.open::<Table<Number, Number>>("t").await.unwrap();
    let stored = Number::Short(1);
    let same_bytes = Number::Long(1);
    table.insert(&stored, &stored).await.unwrap();
    assert_eq!(table.take(&same_bytes).await.unwrap(), Some(Number::Short(1)));
    table.insert(&stored, &stored).await.unwrap();
    table.remove_many([&same_bytes]).await.unwrap();
    assert!(table.is_empty());

    let set = node.open::<Database>("db").await.unwrap().set::<Number>("k");
    assert!(is_rejected(set.insert(&same_bytes).await));
    set.insert(&stored).await.unwrap();
    assert!(set.contains(&same_bytes).unwrap());
    assert!(set.remove(&same_bytes).await.unwrap());
}

#[tokio::test]
async fn borrowed_forms_are_checked_against_the_type_of_the_table() {
    async fn insert<V, W>(value: &W) -> Result<(), WriteError>
    where
        V: Serialize + DeserializeOwned + EncodesAs<W> + 'static,
        W: Serialize + ?Sized,
    {
        let node = start("a", &[]).await;
        node.open::<Table<u8, V>>("t").await.unwrap().insert(&0, value).await.map(drop)
    }

    insert::<Vec<Number>, [Number]>(&[Number::Short(1)]).await.unwrap();
    assert!(is_rejected(insert::<Vec<Number>, [Number]>(&[Number::Long(1)]).await));
    insert::<Percent, u8>(&100).await.unwrap();
    assert!(is_rejected(insert::<Percent, u8>(&101).await));
}
