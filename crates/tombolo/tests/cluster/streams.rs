//! Streams and their consumer groups, on several nodes and across a partition.

use crate::common::{TEST_TIMEOUT, cut_apart, heal_all, until, until_healthy};
use crate::database::pair;
use std::collections::BTreeSet;
use std::time::Duration;
use tombolo::{Consistency, Database, Stream, StreamId, WriteError};
use tombolo_node::TransactionError;

fn orders(database: &Database) -> Stream<String, u32> {
    database.stream("orders")
}

/// Delivers and acknowledges all that the group has left, and returns the numbers.
async fn drain(stream: &Stream<String, u32>) -> Vec<u32> {
    let mut numbers = Vec::new();
    for (id, fields) in stream.deliver("packers", "ada", usize::MAX).await.unwrap() {
        numbers.push(fields.unwrap()[0].1);
        assert_eq!(stream.acknowledge("packers", id).await, Ok(true));
    }
    numbers
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_delivers_the_entries_of_the_other_side_that_lie_before_its_last_id() {
    for consistency in [Consistency::Eventual, Consistency::Ordered] {
        let (nodes, databases) = pair(consistency).await;
        let [a, b] = databases.each_ref().map(orders);
        assert_eq!(a.create_group("packers").await, Ok(true));
        let mut ids = BTreeSet::from([b.push([("n", &0)]).await.unwrap()]);
        assert_eq!(drain(&a).await, [0]);
        cut_apart(&nodes[..1], &nodes[1..]);
        until("the nodes are apart", || nodes.iter().all(|it| it.status().links.is_empty())).await;
        for number in 1..=100 {
            ids.insert(b.push([("n", &(1_000 + number))]).await.unwrap());
            ids.insert(a.push([("n", &number)]).await.unwrap());
        }
        assert!(drain(&a).await.into_iter().eq(1..=100));

        heal_all(&nodes);
        until_healthy(&nodes).await;
        until("both have all", || a.len() == Ok(201) && b.len() == Ok(201)).await;
        until("both have caught up", || nodes.iter().all(|it| it.catching_up().is_empty())).await;
        assert!(drain(&b).await.into_iter().eq(1_001..=1_100));
        let read = b.after(StreamId::MIN, 1_000).unwrap();
        assert!(read.iter().map(|(id, _)| id).eq(&ids));
        assert!(ids.iter().all(|id| id.seq < 1 << 53));
        let conflicts = databases[0].as_ref().conflicts();
        assert!(conflicts.is_empty(), "{conflicts:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_wakes_every_reader_and_every_group_and_stays_pending() {
    let (_nodes, databases) = pair(Consistency::Ordered).await;
    let [a, b] = databases.each_ref().map(orders);
    let no_group = Err(WriteError::from(TransactionError::NoGroup));
    assert_eq!(b.deliver("packers", "ada", 1).await, no_group);
    let no_fields = b.push::<str, u32>([]).await;
    assert_eq!(no_fields, Err(WriteError::from(TransactionError::NoFields)));
    for group in ["packers", "clerks"] {
        b.create_group(group).await.unwrap();
    }
    let push = databases[0].transaction(|t| t.write(a.push([("apples", &3)])));
    let (one, other, packer, clerk, id) = tokio::join!(
        b.wait_after(StreamId::MIN, 9, TEST_TIMEOUT),
        b.wait_after(StreamId::MIN, 9, TEST_TIMEOUT),
        b.wait_deliver("packers", "ada", 9, TEST_TIMEOUT),
        b.wait_deliver("clerks", "bob", 9, TEST_TIMEOUT),
        async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            push.await.unwrap()
        },
    );
    let entry = [(id, Ok(vec![("apples".to_owned(), 3)]))];
    for got in [one.unwrap(), other.unwrap(), packer.unwrap(), clerk.unwrap()] {
        assert_eq!(got, entry);
    }
    assert_eq!(a.claim("packers", "eve", 9, Duration::from_secs(3_600)).await.unwrap(), []);
    assert_eq!(a.claim("packers", "eve", 9, Duration::ZERO).await.unwrap(), entry);
    assert_eq!(a.acknowledge("packers", id).await, Ok(true));
    assert_eq!(a.claim("packers", "eve", 9, Duration::ZERO).await.unwrap(), []);

    // An entry of other types hides neither its id nor its neighbours.
    let text = databases[0].stream::<String, String>("orders").push([("a", "b")]).await.unwrap();
    let read = a.after(StreamId::MIN, 9).unwrap();
    assert!(matches!(read[..], [(_, Ok(_)), (id, Err(_))] if id == text));
    assert_eq!((b.remove(text).await, b.trim(0).await), (Ok(true), Ok(1)));
    assert_eq!((b.is_empty(), b.last_id()), (Ok(true), Ok(text)));
    assert_eq!(b.remove_group("clerks").await, Ok(true));
}
