//! Typed tables in a backup that version 0.3.0 of the library wrote.
//!
//! A table finds a record by the bytes of its key. If a later version encoded a key differently, a
//! restore would succeed, but lookups would miss the restored records. These tests pin the bytes
//! of keys and values to those in `frozen/typed-0.3.0/typed.backup`.

mod rmp_serde_gaps;
mod samples;

use crate::backups::restored;
use crate::common::{content, start};
use samples::{Action, visit_tables, write_tables};
use serde::{Deserialize, Serialize};
use tombolo::{Node, Table, WriteError};

const BACKUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../frozen/typed-0.3.0/typed.backup");

async fn restored_node() -> Node {
    let node = start("restored", &[]).await;
    restored(&node, &std::fs::read(BACKUP).unwrap(), false).await;
    node
}

#[tokio::test]
async fn every_key_of_0_3_0_is_found_and_every_value_reads_as_it_was_written() {
    visit_tables(&restored_node().await, Action::Verify).await;
}

#[tokio::test]
async fn keys_and_values_encode_to_the_same_bytes_as_in_0_3_0() {
    let old = restored_node().await;
    let new = start("new", &[]).await;
    write_tables(&new).await;
    assert_eq!(new.as_ref().raw_tables().len(), 10);
    for table in new.as_ref().raw_tables() {
        let name = table.name();
        assert_eq!(content(&table), content(&old.as_ref().raw_table(name).unwrap()), "{name}");
    }
}

/// 0.3.0 accepted `Long(1)` as a key and as a value, although it reads back as `Short(1)`.
#[tokio::test]
async fn a_record_that_would_now_be_rejected_can_still_be_read_and_removed() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    #[serde(untagged)]
    enum Number {
        Short(u8),
        Long(u64),
    }
    let node = restored_node().await;
    let table = node.open::<Table<Number, Number>>("ambiguous").await.unwrap();
    assert_eq!(table.get(&Number::Long(1)).unwrap(), Some(Number::Short(1)));
    let rewritten = table.insert(&Number::Long(1), &Number::Long(1)).await;
    assert!(matches!(rewritten, Err(WriteError::Encode(_))), "{rewritten:?}");
    table.remove(&Number::Long(1)).await.unwrap();
    assert!(table.is_empty());
}
