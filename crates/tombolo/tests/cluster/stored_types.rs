//! Types of keys and values that typed tables store, or refuse.

use crate::common::{cluster, cut_apart, heal_all, start, until, until_healthy};
use crate::table_extensions::TableExt;
use crate::table_extensions::dump;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use tombolo::{
    Bag, Compact, Definition, Kind, Node, Policy, Table, TableConfig, Versioned, WriteError,
};

#[derive(Serialize, Deserialize, PartialEq, Clone, Debug)]
#[serde(tag = "type")]
enum Event {
    Joined { room: String },
    Left,
}

#[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord, Clone, Debug)]
#[serde(untagged)]
enum Id {
    Number(u64),
    Name(String),
}

#[derive(Serialize, Deserialize, PartialEq, Clone, Debug)]
struct User {
    name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nick: Option<String>,
    age: u32,
}

#[derive(Serialize, Deserialize, PartialEq, Clone, Debug)]
struct Tagged {
    #[serde(flatten)]
    user: User,
    #[serde(flatten)]
    more: BTreeMap<String, serde_json::Value>,
}

fn ada() -> User {
    User { name: "ada".to_owned(), nick: None, age: 36 }
}

async fn stores<T>(node: &Node, name: &str, value: T)
where
    T: Serialize + DeserializeOwned + PartialEq + Debug + 'static,
{
    let table = node.open::<Table<String, T>>(name).await.unwrap();
    table.insert("k", &value).await.unwrap();
    assert_eq!(table.get("k").unwrap().as_ref(), Some(&value));
    let bag = node.open::<Bag<String, T>>(&format!("{name}-bag")).await.unwrap();
    bag.insert("k", &value).await.unwrap();
    assert!(bag.contains_object("k", &value));
    assert_eq!(bag.get_all("k").unwrap(), [value]);
}

#[tokio::test(flavor = "multi_thread")]
async fn values_are_read_as_they_were_written() {
    let a = start("a", &[]).await;
    stores(&a, "json", serde_json::json!({"a": [1, null, 2.5], "b": {}})).await;
    stores(&a, "tagged", vec![Event::Joined { room: "hall".to_owned() }, Event::Left]).await;
    stores(&a, "untagged", (Id::Number(7), Id::Name("7".to_owned()))).await;
    stores(&a, "skipped", ada()).await;
    let more = BTreeMap::from([("since".to_owned(), serde_json::json!(1815))]);
    stores(&a, "flattened", Tagged { user: ada(), more }).await;
    stores(&a, "nested", [Some(Some(1u8)), Some(None), None]).await;
    stores(&a, "token", [200u8; 32]).await;
    stores(&a, "compact", Compact((1u8, "two".to_owned()))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_found_again_and_read_as_they_were_written() {
    let a = start("a", &[]).await;
    let ids = a.open::<Table<[u8; 4], u32>>("ids").await.unwrap();
    ids.insert(&[1, 2, 3, 200], &7).await.unwrap();
    assert_eq!(ids.get(&[1, 2, 3, 200]).unwrap(), Some(7));
    assert_eq!(dump(ids.iter()), [([1, 2, 3, 200], 7)]);

    let lists = a.open::<Table<Vec<u16>, u32>>("lists").await.unwrap();
    lists.insert(&vec![1, 2], &7).await.unwrap();
    assert_eq!(lists.get(&[1, 2][..]).unwrap(), Some(7));

    let mixed = a.open::<Table<Id, u32>>("mixed").await.unwrap();
    mixed.insert_many([(Id::Number(1), 1), (Id::Name("1".to_owned()), 2)]).await.unwrap();
    assert_eq!(mixed.get(&Id::Name("1".to_owned())).unwrap(), Some(2));
    assert_eq!(mixed.keys().filter(|key| key.is_ok()).count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_of_another_version_reads_the_fields_that_it_knows() {
    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    struct Newer {
        age: u64,
        email: Option<String>,
        name: String,
    }
    let a = start("a", &[]).await;
    let old = a.open::<Table<String, User>>("users").await.unwrap();
    let new = a.open::<Table<String, Newer>>("users").await.unwrap();
    old.insert("ada", &ada()).await.unwrap();
    let read = new.get("ada").unwrap().unwrap();
    assert_eq!(read, Newer { age: 36, email: None, name: "ada".to_owned() });
    new.insert("ada", &Newer { email: Some("ada@example.org".to_owned()), ..read }).await.unwrap();
    assert_eq!(old.get("ada").unwrap(), Some(ada()));
    assert!(a.open::<Table<String, Vec<User>>>("users").await.is_err());

    // The bytes of the newer version have another order and another field.
    let older = User { age: 37, ..ada() };
    let outcome = old.compare_and_set("ada", Some(&ada()), Some(&older)).await.unwrap();
    assert!(outcome);
    let outcome = old.compare_and_set("ada", Some(&ada()), None).await.unwrap();
    assert!(!outcome);
    let newer = new.get("ada").unwrap().unwrap();
    new.compare_and_set("ada", Some(&Newer { age: 36, ..newer }), None).await.unwrap();
    assert!(new.contains("ada"));
    let newer = new.get("ada").unwrap().unwrap();
    new.compare_and_set("ada", Some(&newer), None).await.unwrap();
    assert!(!new.contains("ada"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_greatest_version_of_a_typed_value_stays() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Page {
        version: u32,
    }
    let (nodes, _) = cluster(2).await;
    let field = "/version".to_owned();
    let policy = Policy::LastVersion(Versioned { field, per: None });
    let config = TableConfig { policy, ..TableConfig::default() };
    let mut pages = Vec::new();
    for node in &nodes {
        pages.push(
            node.open::<Table<u8, Page>>(Definition::from_config("pages", config.clone()))
                .await
                .unwrap(),
        );
    }
    cut_apart(&nodes[..1], &nodes[1..]);
    pages[0].insert(&1, &Page { version: 300 }).await.unwrap();
    pages[1].insert(&1, &Page { version: 20 }).await.unwrap();
    heal_all(&nodes);
    until_healthy(&nodes).await;
    let newest = || pages.iter().all(|table| table.get(&1) == Ok(Some(Page { version: 300 })));
    until("both have the greater version", newest).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hash_maps_are_compared_without_their_order() {
    let a = start("a", &[]).await;
    let table = a.open::<Table<u8, HashMap<u32, HashMap<String, u8>>>>("t").await.unwrap();
    let inner = HashMap::from_iter((0..20).map(|number| (number.to_string(), number)));
    let value = HashMap::from_iter((0..20).map(|number| (number, inner.clone())));
    table.insert(&1, &value).await.unwrap();
    let mut changed = table.get(&1).unwrap().unwrap();
    changed.remove(&7);
    let read = table.get(&1).unwrap();
    let outcome = table.compare_and_set(&1, read.as_ref(), Some(&changed)).await.unwrap();
    assert!(outcome);
    table.compare_and_set(&1, Some(&value), None).await.unwrap();
    assert_eq!(table.get(&1).unwrap(), Some(changed.clone()));
    table.compare_and_set(&1, Some(&changed), None).await.unwrap();
    assert!(table.is_empty());
}

async fn refuses<K, V>(table: &Table<K, V>, key: &K, value: &V, text: &str)
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    let error = table.insert(key, value).await.unwrap_err();
    assert!(matches!(error, WriteError::Encode(_)), "{error}");
    assert!(error.to_string().contains(text), "{error}");
    assert!(table.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_could_not_be_read_back_is_refused() {
    let a = start("a", &[]).await;
    let table = a.open::<Table<u8, Tagged>>("flattened").await.unwrap();
    let more = BTreeMap::from([("name".to_owned(), serde_json::json!("eve"))]);
    refuses(&table, &1, &Tagged { user: ada(), more }, "duplicate field `name`").await;

    let table = a.open::<Table<u8, Compact<Event>>>("compact").await.unwrap();
    refuses(&table, &1, &Compact(Event::Left), "change its type").await;

    let ordered = TableConfig { kind: Kind::OrderedSet, ..TableConfig::last_writer_wins() };
    let table = a
        .open::<Table<Id, u8>>(Definition::from_config("untagged", ordered.clone()))
        .await
        .unwrap();
    refuses(&table, &Id::Number(1), &1, "the key cannot be read again").await;
    let table =
        a.open::<Table<User, u8>>(Definition::from_config("skipped", ordered)).await.unwrap();
    refuses(&table, &ada(), &1, "\"nick\" is skipped").await;
}
