//! The keys and values in `frozen/typed-0.3.0/typed.backup`.
//!
//! Version 0.3.0 of the library ran [`write_tables`] to produce that backup, and the tests compare
//! today's results with it. So the names, the order and the contents of the samples must not
//! change.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tombolo::{Bag, Compact, Definition, Kind, Node, Table, TableConfig};

/// One variant for each shape of serde's data model, and for each attribute that changes the bytes.
///
/// A variant is encoded as its name followed by the usual bytes of its content. One enum therefore
/// covers many types, while the typed table is compiled only once.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub enum Sample {
    Unit(()),
    UnitStruct(Marker),
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    NarrowNumbers(u8, i8, u16, i16, u32, i32),
    SmallU128(u128),
    LargeU128(u128),
    LargeI128(i128),
    Floats(f32, f64),
    Char(char),
    Text(String),
    ByteList(Vec<u8>),
    ShortByteArray([u8; 4]),
    LongByteArray([u8; 16]),
    BytePair(u8, u8),
    ByteNewtypes(Vec<Level>),
    ByteSet(BTreeSet<u8>),
    MixedTuple((u8, u8, String)),
    List(Vec<u16>),
    Optional(Option<u8>),
    NestedOption(Option<Option<Option<u8>>>),
    OptionalUnit(Option<()>, Option<Marker>),
    Struct(User),
    Enum(Plan),
    Map(BTreeMap<(i8, String), Option<bool>>),
    Address(IpAddr, SocketAddr),
    Duration(Duration),
    Compact(Compact<(u32, String, Option<Option<u8>>)>),
    // Ordered tables do not accept the remaining variants as keys.
    HashSet(HashSet<u16>),
    HashMap(HashMap<String, u8>),
    SkippedField(Profile),
    Flattened(Flattened),
    InternallyTagged(Event),
    TaggedBytes(Event),
    AdjacentlyTagged(Adjacent),
    Untagged(Payload),
    UntaggedBytes(Payload),
    Json(Value),
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Marker;

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Level(u8);

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct User {
    name: String,
    age: u32,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub enum Plan {
    Free,
    Paid(u32),
    Trial(u32, String),
    Team { seats: u8, owner: User },
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Profile {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nick: Option<String>,
    #[serde(rename = "y")]
    year: u16,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Flattened {
    #[serde(flatten)]
    user: User,
    #[serde(flatten)]
    others: BTreeMap<String, i32>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(tag = "type")]
pub enum Event {
    Logout,
    Login { from: IpAddr },
    Upload { content: Vec<u8> },
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(tag = "t", content = "c")]
pub enum Adjacent {
    Origin,
    Point(i32, i32),
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(untagged)]
pub enum Payload {
    Number(i64),
    Binary(Vec<u8>),
    Text(String),
    User(User),
}

fn ada() -> User {
    User { name: "ada".to_owned(), age: 36 }
}

/// Returns the samples that every kind of table accepts as keys.
pub fn sortable_samples() -> Vec<Sample> {
    let address =
        |ip: &str, socket: &str| Sample::Address(ip.parse().unwrap(), socket.parse().unwrap());
    let mut samples = vec![
        Sample::Unit(()),
        Sample::UnitStruct(Marker),
        Sample::NarrowNumbers(200, -100, 60_000, -30_000, 4_000_000_000, i32::MIN),
        Sample::SmallU128(7),
        Sample::LargeU128(u128::MAX),
        Sample::LargeI128(i128::MIN),
        Sample::Floats(0.1, -2.5e300),
        Sample::Floats(f32::INFINITY, -0.0),
        Sample::ShortByteArray([10, 0, 0, 7]),
        Sample::LongByteArray([200; 16]),
        Sample::BytePair(1, 2),
        Sample::ByteNewtypes(vec![Level(1), Level(200)]),
        Sample::ByteSet([3, 250].into()),
        Sample::MixedTuple((1, 200, "x".to_owned())),
        Sample::OptionalUnit(Some(()), Some(Marker)),
        Sample::OptionalUnit(None, None),
        Sample::Struct(ada()),
        Sample::Map([((-1, "a".to_owned()), Some(true)), ((1, String::new()), None)].into()),
        Sample::Map(BTreeMap::new()),
        address("10.0.0.1", "[::1]:7000"),
        address("fe80::1", "127.0.0.1:80"),
        Sample::Duration(Duration::new(90, 5)),
        Sample::Compact(Compact((300, "two".to_owned(), Some(None)))),
    ];
    samples.extend([false, true].map(Sample::Bool));
    // The numbers and lengths lie on both sides of the limits at which MessagePack changes markers.
    samples.extend([0, 127, 128, 255, 256, 65_536, 1 << 32, u64::MAX].map(Sample::Unsigned));
    samples.extend([5, -1, -32, -33, -129, -32_769, i64::MIN, i64::MAX].map(Sample::Signed));
    samples.extend(['a', '\0', '🌊'].map(Sample::Char));
    samples.extend([0, 31, 32, 256].map(|length| Sample::Text("x".repeat(length))));
    samples.push(Sample::Text("zażółć\0".to_owned()));
    samples.extend([vec![], vec![0], vec![255; 256]].map(Sample::ByteList));
    samples.extend([vec![], vec![1, 2], vec![300; 16]].map(Sample::List));
    samples.extend([None, Some(0)].map(Sample::Optional));
    let nested = [None, Some(None), Some(Some(None)), Some(Some(Some(1)))];
    samples.extend(nested.map(Sample::NestedOption));
    let team = Plan::Team { seats: 3, owner: ada() };
    let plans = [Plan::Free, Plan::Paid(9), Plan::Trial(30, "web".to_owned()), team];
    samples.extend(plans.map(Sample::Enum));
    samples
}

/// Returns all samples.
pub fn samples() -> Vec<Sample> {
    let others = [("since".to_owned(), 1815)].into();
    let mut samples = sortable_samples();
    samples.extend([
        Sample::HashSet((0..40).map(|number| number * 50).collect()),
        Sample::HashMap((0..40).map(|number| (number.to_string(), number)).collect()),
        Sample::SkippedField(Profile { nick: None, year: 1815 }),
        Sample::SkippedField(Profile { nick: Some("al".to_owned()), year: 1815 }),
        Sample::Flattened(Flattened { user: ada(), others }),
        Sample::InternallyTagged(Event::Logout),
        Sample::InternallyTagged(Event::Login { from: "10.0.0.1".parse().unwrap() }),
        Sample::TaggedBytes(Event::Upload { content: vec![1, 200] }),
        Sample::AdjacentlyTagged(Adjacent::Origin),
        Sample::AdjacentlyTagged(Adjacent::Point(-1, 1)),
        Sample::Untagged(Payload::Number(-7)),
        Sample::Untagged(Payload::Text("7".to_owned())),
        Sample::Untagged(Payload::User(ada())),
        Sample::UntaggedBytes(Payload::Binary(b"hi".to_vec())),
        Sample::Json(json!({"a": [1, null, 2.5, -3], "b": {}})),
    ]);
    samples
}

/// The action that [`visit_tables`] takes for each record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Write,
    /// Asserts that a lookup and an iteration both find the record.
    Verify,
}

/// Writes all tables of the backup.
pub async fn write_tables(node: &Node) {
    visit_tables(node, Action::Write).await;
}

/// Writes or verifies all tables of the backup.
pub async fn visit_tables(node: &Node, action: Action) {
    let tables = TableVisitor { node, action };
    tables.keys("keys", Kind::Set, samples()).await;
    tables.keys("ordered-keys", Kind::OrderedSet, sortable_samples()).await;
    tables.records("values", Kind::Set, (0_u8..).zip(samples()).collect()).await;
    // The most common key types also appear without the enum around them.
    for kind in [Kind::Set, Kind::OrderedSet] {
        let texts = vec![String::new(), "ada".to_owned()];
        tables.keys(&format!("text-{kind}"), kind, texts).await;
        tables.keys(&format!("number-{kind}"), kind, vec![0, 300, u64::MAX]).await;
        tables.keys(&format!("id-{kind}"), kind, vec![[0_u8; 16], [200; 16]]).await;
    }
    let bag = node.open::<Bag<u8, Sample>>("bag").await.unwrap();
    for (index, sample) in (0..).zip(samples()) {
        if action == Action::Write {
            bag.insert(&index, &sample).await.unwrap();
        }
        assert!(bag.contains_object(&index, &sample), "{sample:?}");
        assert_eq!(bag.get_all(&index).unwrap(), [sample]);
    }
}

struct TableVisitor<'a> {
    node: &'a Node,
    action: Action,
}

impl TableVisitor<'_> {
    /// Visits a table that maps each of `keys` to its index.
    async fn keys<K>(&self, name: &str, kind: Kind, keys: Vec<K>)
    where
        K: Serialize + DeserializeOwned + PartialEq + Debug + 'static,
    {
        self.records(name, kind, keys.into_iter().zip(0_u8..).collect()).await;
    }

    async fn records<K, V>(&self, name: &str, kind: Kind, records: Vec<(K, V)>)
    where
        K: Serialize + DeserializeOwned + PartialEq + Debug + 'static,
        V: Serialize + DeserializeOwned + PartialEq + Debug + 'static,
    {
        let definition =
            Definition::from_config(name, TableConfig { kind, ..TableConfig::last_writer_wins() });
        let table = self.node.open::<Table<K, V>>(definition).await.unwrap();
        if self.action == Action::Write {
            for (key, value) in &records {
                table.insert(key, value).await.unwrap();
            }
        }
        let stored: Vec<(K, V)> = table.iter().map(Result::unwrap).collect();
        assert_eq!(stored.len(), records.len(), "{name}");
        for record in &records {
            assert_eq!(table.get(&record.0).unwrap().as_ref(), Some(&record.1), "{name}");
            assert!(stored.contains(record), "{name}: {record:?}");
        }
    }
}
