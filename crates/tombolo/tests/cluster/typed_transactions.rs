//! Transactions on typed tables, and the expiry of `insert_new`.

use crate::common::{TEST_TIMEOUT, cluster, until};
use std::time::Duration;
use tokio::task::JoinSet;
use tombolo::{Ack, Definition, OwnerDown, Policy, Table, TableConfig, WriteError};

#[derive(Debug, PartialEq, thiserror::Error)]
enum PayError {
    #[error("not enough coins")]
    TooFew,
    #[error(transparent)]
    Record(#[from] tombolo::DecodeError),
    #[error(transparent)]
    Table(#[from] WriteError),
}

async fn pay(coins: Table<String, u32>, to: String) -> Result<(), PayError> {
    let paid = coins.transaction(|t| {
        let earned = t.read(&coins).get(&to)?.unwrap_or(0) + 1;
        t.write(coins.insert(&to, &earned))?;
        let left = t.read(&coins).get("bank")?;
        let left = left.and_then(|left| left.checked_sub(1)).ok_or(PayError::TooFew)?;
        t.write(coins.insert("bank", &left))?;
        Ok(())
    });
    paid.await
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_spend_exactly_what_is_there_and_a_failure_writes_nothing() {
    let (nodes, _) = cluster(3).await;
    let coins = nodes[0].open::<Table<String, u32>>("coins").await.unwrap();
    coins.insert("bank", &10).await.unwrap();
    let mut payments = JoinSet::new();
    for node in nodes.iter().cycle().take(30) {
        let coins =
            node.open::<Table<_, _>>("coins").await.unwrap().with_ack(Ack::All, 3 * TEST_TIMEOUT);
        payments.spawn(pay(coins, node.name().to_owned()));
    }
    let failures: Vec<_> = payments.join_all().await.into_iter().filter_map(Result::err).collect();
    assert_eq!(failures.len(), 20);
    assert!(failures.iter().all(|failure| *failure == PayError::TooFew));
    assert_eq!(coins.get("bank"), Ok(Some(0)));
    assert_eq!(coins.iter().flatten().map(|(_, count)| count).sum::<u32>(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_reads_the_expiry_that_it_has_set() {
    let (nodes, _) = cluster(1).await;
    let table = nodes[0].open::<Table<u32, u32>>("numbers").await.unwrap();
    for key in 0..20 {
        let hour = Duration::from_secs(3_600);
        let left = table.transaction(|t| {
            t.write(table.insert(&key, &key))?;
            t.write(table.touch(&key, hour))?;
            Ok::<_, WriteError>(t.read(&table).remaining(&key))
        });
        assert_eq!(left.await, Ok(Some(hour)));
    }
    let all = table
        .transaction(|t| (0..20).try_for_each(|key| t.write(table.remove(&key)).map(drop)))
        .await;
    assert_eq!((all, table.len()), (Ok(()), 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_record_can_expire_and_its_key_is_free_then() {
    let (nodes, _) = cluster(2).await;
    let names = nodes[1].open::<Table<String, u32>>("names").await.unwrap();
    assert_eq!(names.insert_new("ada", &1).ttl(Duration::from_millis(50)).await, Ok(true));
    until("it has expired", || !names.contains("ada")).await;
    assert_eq!(names.insert_new("ada", &2).await, Ok(true));
    assert_eq!(names.insert_new("ada", &3).ttl(Duration::from_millis(1)).await, Ok(false));
    assert_eq!(names.remaining("ada"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_that_changes_nothing_leaves_the_record_to_its_owner() {
    let (nodes, _) = cluster(2).await;
    let hiding = TableConfig {
        policy: Policy::Newest,
        owner_down: OwnerDown::Hide,
        ..TableConfig::last_writer_wins()
    };
    let here = nodes[0]
        .open::<Table<u32, u32>>(Definition::from_config("online", hiding.clone()))
        .await
        .unwrap();
    nodes[1]
        .open::<Table<u32, u32>>(Definition::from_config("online", hiding))
        .await
        .unwrap()
        .insert(&1, &1)
        .await
        .unwrap();
    assert_eq!(here.update(&1, |same| same).await, Ok(Some(1)));
    nodes[1].leave().await;
    until("the record goes with its owner", || !here.contains(&1)).await;
}
