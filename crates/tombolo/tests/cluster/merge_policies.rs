//! Results of each policy after a network split.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, config_with_policy, cut_apart, equal, heal_all, open_tables,
    start, until, until_healthy, value, write,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use tombolo::conflict::{Resolution, Sibling};
use tombolo::status::Outcome;
use tombolo::{Ack, Definition, Kind, Node, NodeEvent, OwnerDown, Policy, Table, TableConfig};
use tombolo_node::Choice;
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

/// Starts three nodes with the table, and cuts n1 off from n2 and n3.
async fn split(config: &TableConfig) -> (Vec<Node>, Vec<RawTable>) {
    let (nodes, _) = cluster(3).await;
    let tables = open_tables(&nodes, "x", config).await;
    write(&tables[0], b"before", b"0").await;
    // A write does not wait for a peer that is just creating the table. The peer gets the record by
    // its first sync.
    until("all have it", || read_everywhere(&tables, b"before", Some(b"0"))).await;
    cut(&nodes).await;
    (nodes, tables)
}

async fn cut(nodes: &[Node]) {
    cut_apart(&nodes[..1], &nodes[1..]);
    until("n1 is alone", || nodes[0].status().links.is_empty()).await;
}

fn read_everywhere(tables: &[RawTable], key: &[u8], expected: Option<&[u8]>) -> bool {
    tables.iter().all(|table| value(table, key).as_deref() == expected)
}

fn no_siblings(nodes: &[Node]) -> bool {
    nodes.iter().all(|node| node.status().tables.iter().all(|table| table.siblings == 0))
}

#[apply(simulated)]
async fn newest_reads_the_later_value_and_a_delete_removes_what_it_saw() {
    let (nodes, tables) = split(&config_with_policy("newest")).await;
    write(&tables[0], b"both", b"first").await;
    tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    write(&tables[1], b"both", b"second").await;
    tables[2].remove(b"before").unwrap();
    write(&tables[0], b"before", b"written meanwhile").await;
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("all read the same", || {
        read_everywhere(&tables, b"both", Some(b"second"))
            && read_everywhere(&tables, b"before", Some(b"written meanwhile"))
    })
    .await;
    until("the leader wrote the resolution", || no_siblings(&nodes)).await;
    equal(&tables).await;
    let conflicts = tables[2].conflicts();
    let noted = conflicts.iter().find(|conflict| conflict.key == b"both").unwrap();
    assert_eq!(noted.outcome, Outcome::Collapsed);
    assert_eq!(noted.lost[0].value.as_deref(), Some(&b"first"[..]));
    // The conflict has the same id on every node, so it can be undone on another node than the one
    // that recorded it.
    tables[1].undo(&noted.id, Ack::Local, TEST_TIMEOUT).await.unwrap();
    until("it is undone", || read_everywhere(&tables, b"both", Some(b"first"))).await;
    let again = tables[1].undo(&noted.id, Ack::Local, TEST_TIMEOUT).await.unwrap_err();
    assert!(again.to_string().contains("was written after the conflict"), "{again}");
}

#[apply(simulated)]
async fn merge_only_keeps_both_and_raises_an_alarm_until_somebody_decides() {
    let (nodes, tables) = split(&config_with_policy("merge_only")).await;
    write(&tables[0], b"both", b"one").await;
    tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    write(&tables[1], b"both", b"two").await;
    write(&tables[0], b"same", b"equal").await;
    write(&tables[1], b"same", b"equal").await;
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    assert!(tables.iter().all(|table| table.unresolved(10).is_empty()), "nothing is stable yet");
    let mut events = nodes[2].events();
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("every node has the alarm", || {
        tables.iter().all(|table| table.unresolved(10).len() == 1)
    })
    .await;
    let open = &tables[2].unresolved(10)[0];
    assert_eq!((&open.key[..], open.siblings.len()), (&b"both"[..], 2));
    assert!(read_everywhere(&tables, b"both", Some(b"two")));
    let reported = async {
        while let Some(event) = events.next().await {
            if let NodeEvent::Conflict { key, .. } = event {
                return key;
            }
        }
        panic!("the node ended");
    };
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, reported).await.unwrap(), b"both");
    let wrong = tables[0]
        .resolve(b"both", Choice::Take("n9:1"), None, Ack::Local, TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert!(wrong.to_string().contains("n1:"), "{wrong}");
    let older = open.siblings[0].dot.clone();
    tables[0].resolve(b"both", Choice::Take(&older), None, Ack::Local, TEST_TIMEOUT).await.unwrap();
    until("the alarm is over", || tables.iter().all(|table| table.unresolved(10).is_empty())).await;
    assert!(read_everywhere(&tables, b"both", Some(b"one")));
    let settled = tables[1].conflicts();
    let settled = settled.iter().find(|one| one.outcome == Outcome::Unresolved).unwrap();
    assert!(settled.settled.is_some());
    until("equal siblings are one", || no_siblings(&nodes)).await;
    equal(&tables).await;
}

#[apply(simulated)]
async fn the_value_with_the_greater_field_stays_and_one_without_it_loses() {
    let (nodes, tables) = split(&config_with_policy("last_version(/version)")).await;
    write(&tables[1], b"higher", br#"{"version":7}"#).await;
    write(&tables[0], b"higher", br#"{"version":10}"#).await;
    write(&tables[0], b"without", br#"{"version":1}"#).await;
    write(&tables[1], b"without", b"no json").await;
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("all agree", || {
        read_everywhere(&tables, b"higher", Some(br#"{"version":10}"#))
            && read_everywhere(&tables, b"without", Some(br#"{"version":1}"#))
            && no_siblings(&nodes)
    })
    .await;
    equal(&tables).await;
}

#[apply(simulated)]
async fn bags_are_united_and_objects_with_one_secondary_key_are_versions() {
    let (nodes, _) = cluster(2).await;
    let bag = TableConfig { kind: Kind::Bag, ..config_with_policy("newest") };
    let bags = open_tables(&nodes, "bag", &bag).await;
    let per = TableConfig { kind: Kind::Bag, ..config_with_policy("last_version(/v,per=/id)") };
    let versions = open_tables(&nodes, "versions", &per).await;
    bags[0].insert_object(b"k", b"common", None).unwrap();
    until("n2 has it", || bags[1].contains_object(b"k", b"common")).await;
    cut(&nodes).await;
    bags[0].insert_object(b"k", b"one", None).unwrap();
    bags[1].insert_object(b"k", b"two", None).unwrap();
    bags[0].insert_object(b"k", b"three", None).unwrap();
    bags[1].insert_object(b"k", b"three", None).unwrap();
    bags[1].remove_object(b"k", b"common").unwrap().unwrap();
    assert_eq!(bags[1].remove_object(b"k", b"absent").unwrap(), None);
    for (node, objects) in [(0, ["a0", "b2", "c0"]), (1, ["a1", "b1", "c0"])] {
        for object in objects {
            let (id, v) = object.split_at(1);
            let object = format!(r#"{{"id":"{id}","v":{v}}}"#);
            versions[node].insert_object(b"k", object.as_bytes(), None).unwrap();
        }
    }
    heal_all(&nodes);
    until_healthy(&nodes).await;
    let expected = [r#"{"id":"a","v":1}"#, r#"{"id":"b","v":2}"#, r#"{"id":"c","v":0}"#];
    until("bags are united", || {
        let texts = |table: &RawTable| {
            let objects = table.objects(b"k").into_iter();
            objects.map(|one| String::from_utf8(one).unwrap()).collect::<Vec<_>>()
        };
        bags.iter().all(|bag| texts(bag) == ["one", "three", "two"])
            && versions.iter().all(|table| texts(table) == expected)
            && no_siblings(&nodes)
    })
    .await;
    let error = bags[0].insert(b"k", b"v", None).unwrap_err();
    assert!(error.to_string().contains("kind=bag"), "{error}");
    bags[1].remove(b"k").unwrap().unwrap();
    until("all objects are gone", || bags[0].objects(b"k").is_empty()).await;
}

fn union(_: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
    let mut all: Vec<&[u8]> =
        siblings.iter().flat_map(|one| one.value.split(|byte| *byte == b',')).collect();
    all.sort_unstable();
    all.dedup();
    Resolution::Value(all.join(&b','))
}

#[apply(simulated)]
async fn a_resolver_decides_and_one_that_panics_loses_nothing() {
    let random = Arc::new(AtomicUsize::new(0));
    let start = |name: &'static str, join: Vec<String>| {
        let random = Arc::clone(&random);
        let fickle = move |_: &[u8], _: &[Sibling<'_>]| {
            Resolution::Value(random.fetch_add(1, SeqCst).to_string().into_bytes())
        };
        let broken = |_: &[u8], _: &[Sibling<'_>]| -> Resolution { panic!("no idea") };
        let node = builder(name).join(join).resolver("union", union);
        node.resolver("fickle", fickle).resolver("broken", broken).start()
    };
    let one = start("n1", vec![]).await.unwrap();
    let two = start("n2", vec![one.status().address]).await.unwrap();
    let nodes = [one, two];
    until_healthy(&nodes).await;
    let names = ["union", "fickle", "broken", "absent"];
    let mut tables = Vec::new();
    for name in names {
        tables.push(
            open_tables(&nodes, name, &config_with_policy(&format!("resolve({name})"))).await,
        );
    }
    cut(&nodes).await;
    for table in &tables {
        write(&table[0], b"k", b"a,b").await;
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        write(&table[1], b"k", b"b,c").await;
    }
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("the union is written", || {
        read_everywhere(&tables[0], b"k", Some(b"a,b,c")) && tables[0][1].siblings(b"k").len() == 1
    })
    .await;
    for (table, cause) in [(1, "not deterministic"), (2, "no idea"), (3, "no resolver")] {
        until("the alarm says why", || {
            let open = tables[table].iter().map(|one| one.unresolved(1));
            open.flatten().filter(|open| open.cause.contains(cause)).count() == 2
        })
        .await;
        assert_eq!(tables[table][0].siblings(b"k").len(), 2);
    }
    assert!(read_everywhere(&tables[2], b"k", Some(b"b,c")), "the newest is read");
    write(&tables[2][0], b"k", b"decided").await;
    until("all have it", || read_everywhere(&tables[2], b"k", Some(b"decided"))).await;
}

#[apply(simulated)]
async fn records_are_hidden_while_their_owner_is_down() {
    let (nodes, _) = cluster(2).await;
    let hide = TableConfig { owner_down: OwnerDown::Hide, ..config_with_policy("newest") };
    let refused = TableConfig { owner_down: OwnerDown::Hide, ..TableConfig::last_writer_wins() };
    let error = nodes[0].as_ref().raw_table_with("refused", refused).await.err().unwrap();
    assert!(error.to_string().contains("newest"), "{error}");
    let tables = open_tables(&nodes, "sessions", &hide).await;
    let downs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&downs);
    let third = builder("n3").join([nodes[0].status().address]).on_node_down(async move |node| {
        assert!(node.name().starts_with('n'));
        counted.fetch_add(1, SeqCst);
        panic!("a hook that breaks");
    });
    let third = third.start().await.unwrap();
    let table3 = third.as_ref().raw_table_with("sessions", hide.clone()).await.unwrap();
    write(&tables[0], b"of n1", b"1").await;
    write(&tables[1], b"of n2", b"2").await;
    write(&table3, b"of n3", b"3").await;
    drop(tables);
    let mut nodes = nodes;
    let second = nodes.remove(1);
    // n1 is cut off from both others, which is the same to them as a crash.
    cut_apart(&nodes, &[second.clone(), third.clone()]);
    until("n1's record is hidden at n3", || value(&table3, b"of n1").is_none()).await;
    assert!(value(&table3, b"of n2").is_some() && value(&table3, b"of n3").is_some());
    let status = third.status();
    assert_eq!(status.tables.iter().find(|table| table.name == "sessions").unwrap().hidden, 1);
    until("the hook was called", || downs.load(SeqCst) == 1).await;
    for node in [&nodes[0], &second, &third] {
        node.admin().heal();
    }
    until("it is back", || value(&table3, b"of n1").as_deref() == Some(b"1")).await;
    // A new process of n2 starts: the records of the old one are removed everywhere.
    second.leave().await;
    drop(second);
    until("n2's record is hidden", || value(&table3, b"of n2").is_none()).await;
    let again = start("n2", &[&third]).await;
    let table2 = again.as_ref().raw_table_with("sessions", hide).await.unwrap();
    until("it is gone for good", || {
        third.status().tables.iter().any(|table| table.name == "sessions" && table.records == 2)
    })
    .await;
    assert_eq!(value(&table2, b"of n2"), None);
    assert_eq!(value(&table2, b"of n1").as_deref(), Some(&b"1"[..]));
}

#[apply(simulated)]
async fn the_smaller_side_loses_a_conflict_and_its_conflict_log_lists_the_losses() {
    let (nodes, tables) = split(&config_with_policy("larger_side_wins")).await;
    write(&tables[0], b"both", b"of the smaller").await;
    write(&tables[0], b"exclusive", b"of the smaller").await;
    tables[0].remove(b"before").unwrap();
    write(&tables[1], b"both", b"of the larger").await;
    write(&tables[2], b"other", b"of the larger").await;
    // n3 reconnects later. If a sync with n3 brought the merged result first, n1 would have no
    // entry in its conflict log.
    heal_all(&nodes[..2]);
    until("the larger side has won", || {
        read_everywhere(&tables, b"both", Some(b"of the larger"))
            && read_everywhere(&tables, b"exclusive", None)
            && read_everywhere(&tables, b"before", Some(b"0"))
            && read_everywhere(&tables, b"other", Some(b"of the larger"))
    })
    .await;
    heal_all(&nodes);
    until_healthy(&nodes).await;
    equal(&tables).await;
    let conflict_log = tables[0].conflicts();
    let about = |key: &[u8]| conflict_log.iter().find(|conflict| conflict.key == key);
    let lost = about(b"exclusive").expect("the exclusive write is listed");
    assert_eq!(lost.lost[0].value.as_deref(), Some(&b"of the smaller"[..]));
    assert_eq!(about(b"before").map(|one| one.outcome), Some(Outcome::Overruled));
    assert!(about(b"both").is_some() && about(b"other").is_none(), "{conflict_log:?}");
    tables[0].undo(&lost.id, Ack::Local, TEST_TIMEOUT).await.unwrap();
    until("the exclusive write is back", || {
        read_everywhere(&tables, b"exclusive", Some(b"of the smaller"))
    })
    .await;
}

#[apply(simulated)]
async fn the_merge_of_a_table_with_policy_ignore_is_blocked_until_a_side_is_chosen() {
    let (nodes, tables) = split(&config_with_policy("ignore")).await;
    write(&tables[0], b"one", b"1").await;
    write(&tables[1], b"two", b"2").await;
    heal_all(&nodes);
    let held = |node: &Node| {
        let status = node.status();
        let table = status.tables.iter().find(|table| table.name == "x").unwrap();
        table.pending_merges.iter().filter(|held| held.blocked).count()
    };
    until("both sides know", || held(&nodes[0]) == 2 && held(&nodes[1]) == 1).await;
    write(&tables[1], b"later", b"3").await;
    until("the side replicates", || value(&tables[2], b"later").is_some()).await;
    assert_eq!(value(&tables[0], b"later"), None);
    assert_eq!(value(&tables[0], b"two"), None);
    assert!(nodes[0].status().summary.contains("is blocked"));
    nodes[1].admin().choose_side("x").unwrap();
    until("n2's side holds everywhere", || {
        read_everywhere(&tables, b"one", None)
            && read_everywhere(&tables, b"two", Some(b"2"))
            && read_everywhere(&tables, b"later", Some(b"3"))
    })
    .await;
    until("nobody is held", || nodes.iter().all(|node| held(node) == 0)).await;
    equal(&tables).await;
    assert!(nodes[0].admin().choose_side("x").is_err());
}

#[apply(simulated)]
async fn an_operator_sees_what_a_heal_will_do_and_approves_it() {
    let hold = "kind=set policy=newest";
    let config = TableConfig { merge: tombolo::Merge::Manual, ..config_with_policy("newest") };
    assert!(config.to_string().starts_with(hold));
    let (nodes, tables) = split(&config).await;
    write(&tables[0], b"one", b"1").await;
    write(&tables[0], b"both", b"a").await;
    write(&tables[1], b"both", b"b").await;
    write(&tables[1], b"two", b"2").await;
    assert!(tables[1].remove(b"before").unwrap().is_some(), "n2 has it");
    until("n3 has the delete", || value(&tables[2], b"before").is_none()).await;
    heal_all(&nodes);
    let preview = |node: &Node| {
        let status = node.status();
        let table = status.tables.into_iter().find(|table| table.name == "x").unwrap();
        table.pending_merges.into_iter().find_map(|held| held.preview)
    };
    until("n1 has looked", || preview(&nodes[0]).is_some()).await;
    let seen = preview(&nodes[0]).unwrap();
    assert_eq!((seen.adds, seen.updates, seen.deletes, seen.conflicts), (1, 0, 1, 1));
    assert_eq!(seen.keys[1], [b"before".to_vec()]);
    assert_eq!(value(&tables[0], b"two"), None);
    nodes[2].admin().approve("x").unwrap();
    until("they have joined", || {
        read_everywhere(&tables, b"one", Some(b"1"))
            && read_everywhere(&tables, b"two", Some(b"2"))
            && read_everywhere(&tables, b"before", None)
    })
    .await;
    until_healthy(&nodes).await;
    equal(&tables).await;
}

#[apply(simulated)]
async fn a_policy_is_altered_while_writers_go_on() {
    let (nodes, _) = cluster(3).await;
    let tables = open_tables(&nodes, "x", &TableConfig::last_writer_wins()).await;
    write(&tables[0], b"old", b"1").await;
    let writer = tables[1].clone();
    let writes = tokio::spawn(async move {
        for number in 0..300u32 {
            write(&writer, &number.to_be_bytes(), b"w").await;
        }
    });
    let hides = TableConfig { owner_down: OwnerDown::Hide, ..TableConfig::last_writer_wins() };
    assert!(nodes[0].admin().alter("x", hides).await.unwrap_err().to_string().contains("newest"));
    let bag = TableConfig { kind: Kind::Bag, ..TableConfig::last_writer_wins() };
    assert!(
        nodes[0]
            .admin()
            .alter("x", bag)
            .await
            .unwrap_err()
            .to_string()
            .contains("cannot be altered")
    );
    assert!(nodes[0].admin().alter("y", config_with_policy("newest")).await.is_err());
    nodes[2].admin().alter("x", config_with_policy("merge_only")).await.unwrap();
    until("all know it", || tables.iter().all(|table| table.config().policy == Policy::MergeOnly))
        .await;
    writes.await.unwrap();
    cut(&nodes).await;
    write(&tables[0], b"k", b"a").await;
    write(&tables[1], b"k", b"b").await;
    heal_all(&nodes);
    until("both are kept", || tables.iter().all(|table| table.unresolved(9).len() == 1)).await;
    equal(&tables).await;
    // The first configuration is still accepted, from applications that do not know of the
    // alteration. Any other configuration is refused.
    nodes[0].as_ref().raw_table_with("x", TableConfig::last_writer_wins()).await.unwrap();
    assert!(nodes[0].as_ref().raw_table_with("x", config_with_policy("ignore")).await.is_err());
}

#[apply(simulated)]
async fn typed_tables_give_functions_for_versions_and_conflicts() {
    type Cart = (u64, Vec<String>);
    let union = |_: &String, carts: Vec<Cart>| {
        let mut all: Vec<String> = carts.iter().flat_map(|cart| cart.1.clone()).collect();
        all.sort();
        all.dedup();
        (!all.is_empty()).then_some((carts.iter().map(|cart| cart.0).max()?, all))
    };
    let one = builder("n1").start().await.unwrap();
    let two = builder("n2").join([one.status().address]).start().await.unwrap();
    let nodes = [one, two];
    let mut versions = Vec::new();
    let mut carts = Vec::new();
    for node in &nodes {
        let by_version = Definition::<Table<String, Cart>>::new("versions");
        versions.push(node.open(by_version.version("rev", |cart| cart.0.into())).await.unwrap());
        let resolved = Definition::<Table<String, Cart>>::new("carts").resolve("carts", union);
        carts.push(node.open(resolved).await.unwrap());
    }
    cut(&nodes).await;
    let key = "ada".to_owned();
    let cart = |rev: u64, item: &str| -> Cart { (rev, vec![item.to_owned()]) };
    for (node, cart) in [(0, cart(9, "tea")), (1, cart(3, "ink"))] {
        let acked = versions[node].insert(&key, &cart).await.unwrap();
        versions[node]
            .acknowledged(acked.receipt.unwrap())
            .ack(Ack::Count(1))
            .timeout(TEST_TIMEOUT)
            .await
            .unwrap();
        carts[node].insert(&key, &cart).await.unwrap();
    }
    heal_all(&nodes);
    let both: Cart = (9, vec!["ink".to_owned(), "tea".to_owned()]);
    until("both functions decided", || {
        versions.iter().all(|table| table.get(&key).unwrap() == Some(cart(9, "tea")))
            && carts.iter().all(|table| table.get(&key).unwrap().as_ref() == Some(&both))
    })
    .await;
}

#[apply(simulated)]
async fn typed_resolvers_read_the_keys_of_either_kind() {
    type Seat = (String, i32);
    let sum = |(room, number): &Seat, values: Vec<i32>| {
        assert_eq!(room, "hall", "it was given another key");
        Some(values.iter().sum::<i32>() + number)
    };
    let one = builder("n1").start().await.unwrap();
    let two = builder("n2").join([one.status().address]).start().await.unwrap();
    let nodes = [one, two];
    let mut tables = Vec::new();
    for (name, kind) in [("set", Kind::Set), ("ordered", Kind::OrderedSet)] {
        for node in &nodes {
            let config = TableConfig { kind, ..TableConfig::last_writer_wins() };
            let seats = Definition::<Table<Seat, i32>>::from_config(name, config);
            tables.push(node.open(seats.resolve("sum", sum)).await.unwrap());
        }
    }
    cut(&nodes).await;
    let key = ("hall".to_owned(), -300);
    for (table, value) in tables.iter().zip([1, 20, 1, 20]) {
        table.insert(&key, &value).await.unwrap();
    }
    heal_all(&nodes);
    until("both kinds are resolved", || {
        tables.iter().all(|table| table.get(&key).unwrap() == Some(-279))
    })
    .await;
    assert!(tables.iter().all(|table| table.as_ref().unresolved(9).is_empty()));
}

#[apply(simulated)]
async fn a_rehearsal_shows_what_a_heal_will_do_before_anything_crosses() {
    let (nodes, tables) = split(&config_with_policy("newest")).await;
    write(&tables[0], b"one", b"1").await;
    write(&tables[1], b"two", b"2").await;
    // Only one node rehearses, but the other side has to wait for the merge, too.
    nodes[0].admin().rehearse(true);
    heal_all(&nodes);
    let previews = |node: &Node| {
        let status = node.status();
        let table = status.tables.into_iter().find(|table| table.name == "x").unwrap();
        table.pending_merges.into_iter().filter_map(|held| held.preview).count()
    };
    until("n1 has looked at both", || previews(&nodes[0]) == 2).await;
    assert!(value(&tables[0], b"two").is_none() && value(&tables[1], b"one").is_none());
    write(&tables[1], b"two", b"nobody waits for a node that rehearses").await;
    nodes[0].admin().rehearse(false);
    until("they join", || {
        value(&tables[0], b"two").is_some() && value(&tables[2], b"one").is_some()
    })
    .await;
    until_healthy(&nodes).await;
    equal(&tables).await;
}
