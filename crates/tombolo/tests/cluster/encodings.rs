//! Typed tables know their encoding: they show and take JSON, and refuse other bytes.

use crate::backups::{file, restored};
use crate::common::{TEST_TIMEOUT, builder, cut_apart, heal_all, start, until, until_healthy};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Debug;
use tombolo::{
    Ack, Bag, Database, Definition, Encoding, Kind, Node, Policy, Table, TableConfig, WriteError,
};
use tombolo_node::Choice;
use tombolo_node::{AtomicOp, Call, Edit, Order, RawTable};

fn of_kind(kind: Kind) -> TableConfig {
    TableConfig { kind, ..TableConfig::last_writer_wins() }
}

/// Writes a record as a tool does.
fn set(table: &RawTable, key: &str, value: &str) -> Result<(), WriteError> {
    let key = table.parse_key(key)?;
    let value = table.parse_value(&key, value)?;
    match table.kind() {
        Kind::Bag => table.insert_object(&key, &value, None).map(drop),
        _ => table.insert(&key, &value, None).map(drop),
    }
}

fn shown(table: &RawTable, key: &str) -> String {
    table.show_value(&table.get(&table.parse_key(key).unwrap()).unwrap(), usize::MAX)
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
enum Plan {
    Free,
    Paid(u32),
    Team { seats: u8, name: String },
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Account {
    plan: Plan,
    share: f32,
    balance: f64,
    note: Option<String>,
    id: u128,
    digest: Vec<u8>,
    by_year: BTreeMap<u16, i64>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Seat {
    row: u8,
    hall: String,
}

#[tokio::test]
async fn values_are_shown_as_json_and_the_application_reads_what_json_wrote() {
    let node = start("a", &[]).await;
    let table = node.open::<Table<String, Account>>("t").await.unwrap();
    let json = r#"{"plan":"Free","share":0.1,"balance":2,"note":null,"id":1,"digest":[1],
        "by_year":{}}"#;
    set(table.as_ref(), "ada", json).unwrap();
    let first = table.get("ada").unwrap().unwrap();
    assert_eq!((&first.plan, first.share, first.balance), (&Plan::Free, 0.1, 2.0));

    let plan = Plan::Team { seats: 3, name: "a\n".into() };
    let by_year = [(2024, -1)].into();
    let ada = Account { plan, note: Some("x".into()), id: u128::MAX, by_year, ..first };
    table.insert("ada", &ada).await.unwrap();
    let json = r#"{"plan":{"Team":{"seats":3,"name":"a\n"}},"share":0.1,"balance":2.0,"note":"x","#
        .to_owned()
        + &format!(r#""id":"{}","digest":[1],"by_year":{{"2024":-1}}}}"#, u128::MAX);
    assert_eq!(shown(table.as_ref(), "ada"), json);
    set(table.as_ref(), r#""bob""#, &json.replace("2024", "2025")).unwrap();
    assert_eq!(table.get("bob").unwrap(), Some(Account { by_year: [(2025, -1)].into(), ..ada }));

    let refused = set(table.as_ref(), "ada", "Free").unwrap_err().to_string();
    assert!(refused.contains("strings in double quotes"), "{refused}");
    assert!(set(table.as_ref(), "ada", &("[".repeat(500) + &"]".repeat(500))).is_err());
}

/// Checks in both kinds of table that `old` is shown as `json[0]`, and that `json[1]` means `new`.
async fn keys<K>(node: &Node, [old, new]: [K; 2], json: [&str; 2])
where
    K: Serialize + DeserializeOwned + Clone + PartialEq + Debug + 'static,
{
    for kind in [Kind::Set, Kind::OrderedSet] {
        let name = format!("{kind} {}", json[0]);
        let table =
            node.open::<Table<K, u8>>(Definition::from_config(&name, of_kind(kind))).await.unwrap();
        table.insert(&old, &1).await.unwrap();
        table.as_ref().for_each(|key, _| assert_eq!(table.as_ref().show_key(key), json[0]));
        assert_eq!(shown(table.as_ref(), json[0]), "1", "{name}");
        set(table.as_ref(), json[1], "2").unwrap();
        assert_eq!(table.get(&new).unwrap(), Some(2), "{name}");
        let refused = set(table.as_ref(), r#"{"other":1}"#, "3");
        assert!(refused.is_err() || json[0].starts_with('"'), "{name}");
    }
}

#[tokio::test]
async fn a_key_from_json_equals_the_key_that_the_application_looks_up() {
    let node = start("a", &[]).await;
    keys(&node, ["a".to_owned(), "17".to_owned()], [r#""a""#, "17"]).await;
    keys(&node, [-3_i16, 300], ["-3", "300"]).await;
    keys(&node, [(1_u8, 2_u8), (3, 4)], ["[1,2]", "[3, 4]"]).await;
    keys(&node, [(5_u32, 6_u64), (3, 4)], ["[5,6]", "[3,4]"]).await;
    keys(&node, [Some(0.5_f32), Some(0.1)], ["0.5", "0.1"]).await;
    keys(&node, [Plan::Paid(1), Plan::Paid(2)], [r#"{"Paid":1}"#, r#"{"Paid":2}"#]).await;
    let seats = [1, 2].map(|row| Seat { row, hall: "a".into() });
    keys(&node, seats, [r#"{"row":1,"hall":"a"}"#, r#"{"hall":"a","row":2}"#]).await;
}

#[tokio::test]
async fn an_empty_table_takes_only_keys_whose_bytes_are_certain() {
    let node = start("a", &[]).await;
    let seats = node.open::<Table<Seat, u8>>("seats").await.unwrap();
    let refused = set(seats.as_ref(), r#"{"row":1,"hall":"a"}"#, "1").unwrap_err().to_string();
    assert!(refused.contains("let the application write the first key"), "{refused}");
    let names = node
        .open::<Table<String, u8>>(Definition::from_config("names", of_kind(Kind::OrderedSet)))
        .await
        .unwrap();
    assert!(set(names.as_ref(), "17", "1").is_err());
    set(names.as_ref(), "ada", "1").unwrap();
    assert_eq!(names.get("ada").unwrap(), Some(1));
}

#[tokio::test]
async fn an_object_from_json_equals_the_object_of_the_application() {
    let node = start("a", &[]).await;
    let bag = node.open::<Bag<u32, Seat>>("bag").await.unwrap();
    set(bag.as_ref(), "7", r#"{"row":1,"hall":"a"}"#).unwrap();
    bag.insert(&7, &Seat { row: 1, hall: "a".into() }).await.unwrap();
    assert_eq!(bag.as_ref().len(), 1);
}

#[tokio::test]
async fn a_long_value_is_shown_in_part() {
    let node = start("a", &[]).await;
    let table = node.open::<Table<u8, Vec<String>>>("t").await.unwrap();
    table.insert(&1, &vec!["a".repeat(100_000); 2]).await.unwrap();
    let shown = table.as_ref().show_value(&table.as_ref().get(b"\x01").unwrap(), 10);
    assert_eq!(shown, r#"["aaaaaaaaa"#);
}

#[tokio::test]
async fn raw_writes_of_other_bytes_are_refused() {
    let node = start("a", &[]).await;
    let table = node.open::<Table<String, u32>>("t").await.unwrap();
    table.insert("a", &1).await.unwrap();
    let bag = node.open::<Bag<String, u32>>("bag").await.unwrap();
    let raw = table.as_ref();
    let key = b"\xa1a";
    let text = Edit::Put { value: b"two"[..].into(), expiry: None.into() };
    let nothing = |_: &mut tombolo_node::Transaction<'_>| Ok::<_, WriteError>(());
    let errors = [
        raw.insert(b"ada", b"\x01", None).err(),
        raw.insert(key, b"two", None).err(),
        raw.batch().insert(key, b"two", None).write().err(),
        bag.as_ref().insert_object(key, b"two", None).err(),
        raw.write(&[AtomicOp::new(*key, text)], Ack::All, TEST_TIMEOUT).await.err(),
        raw.write_atomic(AtomicOp::new(*key, Edit::Add(1)), Ack::All, TEST_TIMEOUT).await.err(),
        raw.try_transaction(Order::Table, nothing).err(),
        raw.transaction(Ack::All, TEST_TIMEOUT, nothing).await.err(),
        raw.call(Call::default(), Ack::All, TEST_TIMEOUT).await.err(),
    ];
    assert!(errors.iter().all(|error| *error == Some(WriteError::Typed)), "{errors:?}");
    assert!(raw.resolve(key, Choice::Value(b"two"), None, Ack::All, TEST_TIMEOUT).await.is_err());
    assert_eq!((table.len(), table.get("a").unwrap()), (1, Some(1)));
}

#[tokio::test]
async fn a_table_keeps_its_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let kept = || builder("a").data_dir(dir.path()).start();
    let node = kept().await.unwrap();
    node.open::<Table<u8, u8>>("typed").await.unwrap();
    node.as_ref().raw_table_with("bytes", TableConfig::last_writer_wins()).await.unwrap();
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    node.admin().alter("typed", newest.clone()).await.unwrap();
    node.open::<Table<u8, u8>>(Definition::from_config("typed", newest.clone())).await.unwrap();
    node.open::<Table<u8, u8>>("bytes").await.unwrap().insert(&1, &20).await.unwrap();
    assert_eq!(*node.as_ref().raw_table("bytes").unwrap().get(b"1").unwrap(), *b"20");
    let errors = [
        node.as_ref().raw_table_with("typed", newest).await.unwrap_err(),
        node.open::<Database>("typed").await.unwrap_err(),
    ];
    for error in errors {
        assert!(error.to_string().contains("open the table as it was created"), "{error}");
    }
    let typed = TableConfig { encoding: Encoding::Typed, ..TableConfig::last_writer_wins() };
    assert!(node.admin().alter("bytes", typed).await.is_err());

    let other = start("b", &[]).await;
    restored(&other, &file(&node, None).await, false).await;
    node.leave().await;
    for node in [kept().await.unwrap(), other] {
        let is_typed = |name| node.as_ref().raw_table(name).unwrap().is_typed();
        assert!(is_typed("typed") && !is_typed("bytes"));
    }
}

#[tokio::test]
async fn conflicts_are_shown_as_json() {
    let a = start("a", &[]).await;
    let nodes = [start("b", &[&a]).await, a];
    until_healthy(&nodes).await;
    let merge_only = TableConfig { policy: Policy::MergeOnly, ..TableConfig::default() };
    let here = nodes[0]
        .open::<Table<String, u8>>(Definition::from_config("t", merge_only.clone()))
        .await
        .unwrap();
    let there =
        nodes[1].open::<Table<String, u8>>(Definition::from_config("t", merge_only)).await.unwrap();
    cut_apart(&nodes[..1], &nodes[1..]);
    here.insert("k", &1).ack(Ack::Local).await.unwrap();
    there.insert("k", &2).ack(Ack::Local).await.unwrap();
    heal_all(&nodes);
    until("the key is unresolved", || !here.as_ref().unresolved(1).is_empty()).await;
    let open = here.as_ref().unresolved(1).remove(0);
    let mut values = Vec::from_iter(open.siblings.into_iter().filter_map(|it| it.value_text));
    values.sort();
    assert_eq!((&*open.key_text, &*values.join(" ")), (r#""k""#, "1 2"));
}

#[tokio::test]
async fn a_tool_cannot_put_a_string_among_numbers() {
    let flags = start("a", &[]).await.open::<Table<String, u32>>("flags").await.unwrap();
    flags.insert("signup", &25).await.unwrap();
    let key = flags.as_ref().parse_key("signup").unwrap();
    let are_taken = ["5", "\"5\"", "true"].map(|it| flags.as_ref().parse_value(&key, it).is_ok());
    assert_eq!(are_taken, [true, false, false]);
}
