//! Old and new versions of an application share a table, following the steps in the documentation
//! of `Table`.

use crate::common::cluster;
use crate::table_extensions::dump;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fmt::Debug;
use tombolo::{DumpError, Node, Table, WatchEvent, WriteError};

macro_rules! versions {
    ($($name:ident { $($fields:tt)* })+) => {
        $(#[derive(Serialize, Deserialize, Default, PartialEq, Debug)]
        struct $name { id: u32, $($fields)* })+
    };
}

versions! {
    First { name: String }
    Optional { #[serde(default)] name: String }
    Removed {}
    Announced { #[serde(alias = "title")] name: String }
    Renamed { #[serde(alias = "name")] title: String }
}

/// Lets each version write on a node of its own. Returns true if each can read all records.
async fn can_share<Old, New>(nodes: &[Node]) -> bool
where
    Old: Serialize + DeserializeOwned + Default + Debug + 'static,
    New: Serialize + DeserializeOwned + Default + Debug + 'static,
{
    let old = nodes[0].open::<Table<u32, Old>>("users").await.unwrap();
    let new = nodes[1].open::<Table<u32, New>>("users").await.unwrap();
    old.insert(&1, &Old::default()).await.unwrap();
    new.insert(&2, &New::default()).await.unwrap();
    old.iter().all(|record| record.is_ok()) && new.iter().all(|record| record.is_ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_field_is_removed_or_renamed_in_two_steps_and_not_in_one() {
    let (nodes, _) = cluster(2).await;
    assert!(can_share::<First, Optional>(&nodes).await);
    assert!(can_share::<Optional, Removed>(&nodes).await);
    assert!(!can_share::<First, Removed>(&nodes).await);
    assert!(can_share::<First, Announced>(&nodes).await);
    assert!(can_share::<Announced, Renamed>(&nodes).await);
    assert!(!can_share::<First, Renamed>(&nodes).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_record_names_its_key_and_outlives_a_take() {
    let (nodes, _) = cluster(2).await;
    let new = nodes[0].open::<Table<String, Removed>>("jobs").await.unwrap();
    let old = nodes[1].open::<Table<String, First>>("jobs").await.unwrap();
    let mut watch = old.watch();
    assert_eq!(watch.next().await, Some(Ok(WatchEvent::Current)));
    new.insert("newer", &Removed { id: 7 }).await.unwrap();
    old.insert("older", &First::default()).await.unwrap();

    let error = watch.next().await.unwrap().unwrap_err();
    assert_eq!(error.key::<String>().as_deref(), Some("newer"));
    assert_eq!(error.value(), Some(json!({ "id": 7 })));
    assert!(error.to_string().contains(r#"the record "newer""#), "{error}");
    assert_eq!(dump(old.iter()), [("older".to_owned(), First::default())]);
    assert_eq!(old.remote_dump("n1").await, Err(DumpError::Decode(error.clone())));
    assert_eq!(old.take("newer").await, Err(WriteError::Decode(error)));
    assert_eq!(new.take("newer").await, Ok(Some(Removed { id: 7 })));
}
