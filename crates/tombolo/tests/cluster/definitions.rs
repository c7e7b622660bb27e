//! Definitions, leases and the options of writes, on the cluster for tests.

use crate::common::until;
use std::collections::BTreeSet;
use std::time::Duration;
use tombolo::testing::Cluster;
use tombolo::{
    Bag, Consistency, CreateError, Database, Definition, OwnerDown, Policy, Table, WriteError,
};
use tombolo_world::{apply, simulated};

const HOUR: Duration = Duration::from_secs(3_600);
const TERM: Duration = Duration::from_secs(3);

type Online = Table<String, u32>;

const ONLINE: Definition<'_, Online> =
    Definition::new("online").policy(Policy::Newest).owner_down(OwnerDown::Hide);

#[apply(simulated)]
async fn a_table_does_not_open_over_records_of_other_types() {
    let cluster = Cluster::start(2).await;
    let numbers: Table<u32, u32> = cluster[0].open("t").await.unwrap();
    numbers.insert(&1, &1).await.unwrap();
    let keys = cluster[1].open::<Table<String, u32>>("t").await;
    assert!(matches!(keys, Err(CreateError::Types(_))), "{keys:?}");
    let values = cluster[1].open::<Table<u32, String>>("t").await;
    assert!(matches!(values, Err(CreateError::Types(_))), "{values:?}");
    assert!(cluster[1].open::<Table<u32, u64>>("t").await.is_ok());
}

#[apply(simulated)]
async fn an_empty_table_opens_with_other_versions_of_its_types_and_with_no_others() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Id(u64);
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.open::<Table<u32, serde_json::Value>>("t").await.unwrap();
    node.open::<Table<u32, Duration>>("t").await.unwrap();
    let error = node.open::<Table<String, Duration>>("t").await.unwrap_err().to_string();
    assert!(error.contains(r#"the keys of "t" are numbers, not text"#), "{error}");
    assert!(node.open::<Table<u32, Vec<u8>>>("t").await.is_err());
    node.open::<Table<Id, std::ops::Range<u8>>>("t").await.unwrap();
    node.open::<Table<u32, serde_json::Value>>("t").await.unwrap();
    node.admin().drop_table("t").await.unwrap();
    node.open::<Table<String, String>>("t").await.unwrap();
}

#[apply(simulated)]
async fn a_watch_of_a_key_wakes_for_its_changes_on_any_node_and_ends_with_the_database() {
    let cluster = Cluster::start(2).await;
    let here: Database = cluster[0].open("d").await.unwrap();
    let there: Database = cluster[1].open("d").await.unwrap();
    let mut watch = here.watch("online");
    let online = there.set::<u32>("online");
    for member in 0..3 {
        online.insert(&member).await.unwrap();
    }
    assert!(watch.changed().await);
    there.counter("online2").add(1).await.unwrap();
    assert!(tokio::time::timeout(TERM, watch.changed()).await.is_err(), "nothing is new");
    online.touch(TERM).await.unwrap();
    while here.contains("online") {
        assert!(watch.changed().await);
    }
    cluster[1].admin().drop_table("d").await.unwrap();
    while watch.changed().await {}
}

#[apply(simulated)]
async fn a_conflict_that_came_before_its_function_is_resolved_with_it() {
    let mut cluster = Cluster::start(2).await;
    let carts = || Definition::<Table<u8, BTreeSet<u8>>>::new("carts");
    let mut tables = Vec::new();
    for index in 0..2 {
        let without = carts().policy(Policy::Resolve("union".to_owned()));
        tables.push(cluster[index].open(without).await.unwrap());
    }
    cluster.split(&[0]).await;
    for (table, item) in tables.iter().zip(0..) {
        table.insert(&7, &BTreeSet::from([item])).await.unwrap();
    }
    cluster.heal().await;
    until("both raise the alarm", || tables.iter().all(|it| it.unresolved(9) == [Ok(7)])).await;
    let union = carts().resolve("union", |_, all| Some(all.into_iter().flatten().collect()));
    cluster[0].open(union).await.unwrap();
    until("it is resolved", || tables.iter().all(|it| it.unresolved(9).is_empty())).await;
    until("the resolution is there", || tables[1].get(&7) == Ok(Some([0, 1].into()))).await;
}

#[apply(simulated)]
async fn an_application_resolves_a_conflict_and_undoes_a_merge() {
    let mut cluster = Cluster::start(2).await;
    let mut tables: Vec<Table<u8, u8>> = Vec::new();
    for (name, policy) in [("hand", Policy::MergeOnly), ("time", Policy::Newest)] {
        for index in 0..2 {
            let definition = Definition::new(name).policy(policy.clone());
            tables.push(cluster[index].open(definition).await.unwrap());
        }
    }
    cluster.split(&[0]).await;
    for (table, value) in tables.iter().zip([1, 2, 1, 2]) {
        tokio::time::sleep(Duration::from_millis(50)).await;
        table.insert(&0, &value).await.unwrap();
    }
    cluster.heal().await;
    tables[1].resolve(&0, |all| Some(all.iter().sum())).await.unwrap();
    assert_eq!(tables[0].get(&0), Ok(Some(3)));
    until("the conflict log has the loser", || !tables[2].conflicts().is_empty()).await;
    tables[2].undo(&tables[2].conflicts()[0]).await.unwrap();
    assert_eq!(tables[3].get(&0), Ok(Some(1)));
}

#[apply(simulated)]
async fn the_records_of_a_lease_are_hidden_in_a_split_and_end_with_it() {
    for consistency in [Consistency::Eventual, Consistency::Ordered] {
        let mut cluster = Cluster::start(3).await;
        let here = cluster[2].open(ONLINE.consistency(consistency)).await.unwrap();
        let there = cluster[0].open(ONLINE.consistency(consistency)).await.unwrap();
        let lease = here.lease(TERM).await.unwrap();
        here.insert("a", &1).lease(&lease).ttl(HOUR).await.unwrap();
        assert!(here.insert_new("b", &1).lease(&lease).await.unwrap());
        here.update("c", |_| Some(1)).lease(&lease).await.unwrap();
        here.transaction(|t| t.write(here.insert("d", &1))).lease(&lease).await.unwrap();
        here.batch().insert("e", &1).unwrap().write().lease(&lease).await.unwrap();
        there.insert("stays", &1).await.unwrap();
        let count = |table: &Online| table.iter().count();
        tokio::time::sleep(3 * TERM).await;
        assert!(lease.is_held() && count(&there) == 6, "it renews itself");
        if consistency == Consistency::Eventual {
            cluster.split(&[2]).await;
            until("the far side hides them", || count(&there) == 1).await;
            cluster.heal().await;
            until("they are back", || count(&there) == 6).await;
        }
        drop(lease);
        until("they have ended", || count(&here) == 1 && count(&there) == 1).await;
    }
}

#[apply(simulated)]
async fn a_lease_ends_with_its_process_and_belongs_to_one_table() {
    const ROOMS: Definition<'_, Bag<String, String>> =
        Definition::new("rooms").policy(Policy::Newest).owner_down(OwnerDown::Hide);
    let mut cluster = Cluster::start(2).await;
    let here = cluster[1].open(ROOMS).await.unwrap();
    let there = cluster[0].open(ROOMS).await.unwrap();
    let lease = here.lease(TERM).await.unwrap();
    let other = there.lease(TERM).await.unwrap();
    here.insert("lobby", "ada").lease(&lease).await.unwrap();
    here.insert("lobby", "bob").lease(&lease).await.unwrap();
    there.insert("lobby", "bob").lease(&other).await.unwrap();
    let online = cluster[0].open(ONLINE).await.unwrap();
    assert!(matches!(online.insert("a", &1).lease(&other).await, Err(WriteError::Invalid(_))));
    let plain: Online = cluster[0].open("plain").await.unwrap();
    assert!(matches!(plain.lease(TERM).await, Err(WriteError::Invalid(_))));
    cluster.crash(1).await;
    lease.lost().await;
    until("one lease has ended", || there.get_all("lobby").unwrap() == ["bob"]).await;
    cluster.restart(1).await;
    assert_eq!(cluster[1].open(ROOMS).await.unwrap().get_all("lobby").unwrap(), ["bob"]);
    assert_eq!(other.revoke().await, Ok(true));
    assert!(!there.contains("lobby"));
}

#[apply(simulated)]
async fn len_counts_neither_hidden_records_nor_leases() {
    const ROOMS: Definition<'_, Bag<String, String>> =
        Definition::new("rooms").owner_down(OwnerDown::Hide);
    let mut cluster = Cluster::start(2).await;
    let far_bag = cluster[1].open(ROOMS).await.unwrap();
    let far_table = cluster[1].open(ONLINE).await.unwrap();
    let bag = cluster[0].open(ROOMS).await.unwrap();
    let table = cluster[0].open(ONLINE).await.unwrap();
    let bag_lease = bag.lease(HOUR).await.unwrap();
    let table_lease = table.lease(HOUR).await.unwrap();
    assert!(bag.is_empty() && table.is_empty());
    bag.insert("lobby", "ada").lease(&bag_lease).await.unwrap();
    table.insert("ada", &1).lease(&table_lease).await.unwrap();
    far_bag.insert("lobby", "bob").await.unwrap();
    far_table.insert("bob", &1).await.unwrap();
    assert_eq!([bag.len(), table.len()], [2, 2]);
    cluster.split(&[1]).await;
    until("bob is hidden", || bag.count("lobby") == 1 && table.iter().count() == 1).await;
    assert_eq!([bag.len(), table.len()], [1, 1]);
    cluster.heal().await;
    until("bob is back", || [bag.len(), table.len()] == [2, 2]).await;
    assert_eq!([bag_lease.revoke().await, table_lease.revoke().await], [Ok(true), Ok(true)]);
    assert_eq!([bag.len(), table.len()], [1, 1]);
}

#[apply(simulated)]
async fn a_removal_with_a_lease_takes_only_what_the_lease_has_added_to_a_bag() {
    const ROOMS: Definition<'_, Bag<String, String>> =
        Definition::new("rooms").owner_down(OwnerDown::Hide);
    let cluster = Cluster::start(2).await;
    let here = cluster[0].open(ROOMS).await.unwrap();
    let there = cluster[1].open(ROOMS).await.unwrap();
    let own = here.lease(HOUR).await.unwrap();
    let other = there.lease(HOUR).await.unwrap();
    for user in ["ada", "bob", "eve"] {
        here.insert("lobby", user).lease(&own).await.unwrap();
    }
    there.insert("lobby", "ada").lease(&other).await.unwrap();
    there.insert("lobby", "bob").await.unwrap();
    for has_copy in [true, false] {
        let acked = here.remove_object("lobby", "ada").lease(&own).await.unwrap();
        assert_eq!(acked.receipt.is_some(), has_copy);
        assert_eq!([here.count("lobby"), there.count("lobby")], [3, 3]);
    }
    here.remove("lobby").lease(&own).await.unwrap();
    assert!(there.count("lobby") == 2 && !there.contains_object("lobby", "eve"));
    let both = ["ada", "bob"].map(|user| ("lobby".to_owned(), user.to_owned()));
    there.remove_objects(both).lease(&other).await.unwrap();
    assert_eq!(here.get_all("lobby").unwrap(), ["bob"]);
}

#[apply(simulated)]
async fn a_lease_restricts_the_removals_of_a_table_and_is_never_ignored() {
    for consistency in [Consistency::Eventual, Consistency::Ordered] {
        let cluster = Cluster::start(2).await;
        let table = cluster[1].open(ONLINE.consistency(consistency)).await.unwrap();
        let own = table.lease(HOUR).await.unwrap();
        let other = table.lease(HOUR).await.unwrap();
        table.insert("own", &1).lease(&own).await.unwrap();
        table.insert("other", &1).lease(&other).await.unwrap();
        table.remove("other").lease(&own).await.unwrap();
        let batch = table.batch().remove("own").unwrap().remove("other").unwrap();
        batch.write().lease(&own).await.unwrap();
        assert_eq!([table.get("own"), table.get("other")], [Ok(None), Ok(Some(1))]);

        let refused = [
            table.take("other").lease(&own).await.err(),
            table.touch("other", HOUR).lease(&own).await.err(),
            table.lease(HOUR).lease(&own).await.err(),
        ];
        assert!(refused.iter().all(|it| matches!(it, Some(WriteError::Invalid(_)))), "{refused:?}");
        assert_eq!((table.get("other"), table.remaining("other")), (Ok(Some(1)), None));

        // If a transaction has a lease, that lease owns the written values, and does not restrict
        // the removals.
        table.transaction(|t| t.write(table.remove("other"))).lease(&own).await.unwrap();
        assert_eq!(table.get("other"), Ok(None));
    }
}

#[apply(simulated)]
async fn a_write_sets_or_keeps_the_expiry_as_its_options_say() {
    let cluster = Cluster::start(2).await;
    let is_hour = |left: Option<Duration>| left.is_some_and(|it| HOUR / 2 < it && it <= HOUR);
    let table: Online = cluster[1].open("t").await.unwrap();
    table.insert("k", &1).keep_ttl().ttl(HOUR).await.unwrap();
    table.insert("k", &2).ttl(9 * HOUR).keep_ttl().await.unwrap();
    assert!(is_hour(table.remaining("k")));
    table.touch("k", None).await.unwrap();
    assert_eq!(table.remaining("k"), None);
    table.update("k", |same| same).ttl(HOUR).await.unwrap();
    assert_eq!(table.get_or_insert_with("new", || 5).ttl(HOUR).await, Ok(5));
    assert!(is_hour(table.remaining("k")) && is_hour(table.remaining("new")));
    let bag: Bag<u8, u8> = cluster[1].open("bag").await.unwrap();
    bag.insert(&1, &1).ttl(HOUR).await.unwrap();
    bag.insert(&1, &1).keep_ttl().await.unwrap();
    assert!(is_hour(bag.remaining(&1, &1)));
    let counter = cluster[1].open::<Database>("db").await.unwrap().counter("hits");
    counter.add(1).ttl(9 * HOUR).await.unwrap();
    assert_eq!(counter.add(1).ttl(HOUR).await, Ok(2));
    assert!(is_hour(counter.remaining()));
}

#[apply(simulated)]
async fn a_plain_table_has_the_bytes_of_redis_clients() {
    let cluster = Cluster::start(1).await;
    let plain = Definition::<Table<String, Vec<u32>>>::new("t").plain().sorted();
    let table = cluster[0].open(plain).await.unwrap();
    table.insert("shop/a", &vec![1, 2]).await.unwrap();
    table.as_ref().insert(b"shop/b", b"[3]", None).unwrap();
    assert_eq!(*table.as_ref().get(b"shop/a").unwrap(), *b"[1,2]");
    assert_eq!(table.get("shop/b"), Ok(Some(vec![3])));
    assert_eq!(table.prefix("shop/").unwrap().count(), 2);
}

#[test]
fn a_write_has_a_span_with_its_call_and_its_table() {
    let cluster = tombolo_io::task::block_on(Cluster::start(1));
    let table: Online = tombolo_io::task::block_on(cluster[0].open("ages")).unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let spans = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_span_events(tracing_subscriber::fmt::format::FmtSpan::CLOSE)
        .with_ansi(false)
        .with_writer(log.reopen().unwrap());
    tracing::subscriber::with_default(spans.finish(), || table.insert("ada", &36).wait()).unwrap();
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(log.contains(r#"write{call="insert" table="ages"}"#), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_data_directory_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let configure = move |index: usize, node: tombolo::NodeBuilder| {
        node.data_dir(dir.path().join(index.to_string()))
    };
    let mut cluster = Cluster::start_with(2, configure).await;
    cluster[1].open::<Online>("t").await.unwrap().insert("k", &1).await.unwrap();
    cluster.crash(1).await;
    cluster.restart(1).await;
    assert_eq!(cluster[1].open::<Online>("t").await.unwrap().get("k"), Ok(Some(1)));
}

#[apply(simulated)]
async fn no_rule_and_no_option_is_ignored_without_an_error() {
    let cluster = Cluster::start(1).await;
    let db: Database = cluster[0].open("db").await.unwrap();
    let expiring = cluster[0].open(Definition::<Database>::new("db").ttl(HOUR)).await;
    assert!(matches!(expiring, Err(CreateError::Database(_))), "{expiring:?}");
    let [stays, ends] = ["stays", "ends"].map(|key| db.counter(key));
    stays.insert(1).ttl(TERM).await.unwrap();
    let both = db.transaction(|t| t.write(stays.touch(None)).and(t.write(ends.add(1).keep_ttl())));
    both.ttl(HOUR).await.unwrap();
    assert!(stays.remaining().is_none() && ends.remaining().is_some());

    db.list::<u32>("list").push_back(&1).await.unwrap();
    let strings = Definition::<Online>::from_config("db", db.as_ref().config()).plain();
    let table = cluster[0].open(strings).await.unwrap();
    let taken = table.transaction(|t| t.write(table.take("list"))).await;
    let updated = table.update("list", |_| Some(1)).await;
    assert!([taken, updated].iter().all(|it| matches!(it, Err(WriteError::Invalid(_)))));
    let _paused = table.pause();
    let batch = table.batch().insert("a", &1).unwrap().write();
    assert_eq!(batch.timeout(TERM).await, Err(WriteError::Paused));
}
