//! Cleaning up after a node that went down, and may return meanwhile.

use crate::common::{
    TEST_TIMEOUT, builder, config_with_policy, cut_apart, heal_all, start, until, until_healthy,
};
use crate::table_extensions::TableExt;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tombolo::{
    Ack, Bag, Consistency, Database, Definition, Kind, Map, Node, NodeBuilder, NodeDownEvent,
    OwnerDown, Policy, Table, TableConfig, WriteError,
};
use tombolo_node::Call;
use tombolo_world::{apply, simulated};

type Sessions = Table<String, u32>;

async fn open(nodes: &[Node], config: &TableConfig) -> Vec<Sessions> {
    let mut tables = Vec::new();
    for node in nodes {
        tables.push(
            node.open::<Table<_, _>>(Definition::from_config("sessions", config.clone()))
                .await
                .unwrap(),
        );
    }
    tables
}

async fn three() -> Vec<Node> {
    let first = start("n1", &[]).await;
    let second = start("n2", &[&first]).await;
    let third = start("n3", &[&first]).await;
    let nodes = vec![first, second, third];
    until_healthy(&nodes).await;
    nodes
}

fn keys(table: &Sessions) -> Vec<String> {
    let mut keys: Vec<String> = table.keys().flatten().collect();
    keys.sort();
    keys
}

async fn all_have(tables: &[Sessions], wanted: &[&str]) {
    until(&format!("all have {wanted:?}"), || tables.iter().all(|it| keys(it) == wanted)).await;
}

fn counts_as_down(node: &Node, name: &str) -> bool {
    node.down_history().iter().any(|down| down.node == name)
}

/// Three nodes. The hook of n2, which does not lead, removes all keys that begin with `n3`.
struct Hooked {
    nodes: Vec<Node>,
    tables: Vec<Sessions>,
    /// Dropping this gate lets the hook start its removals.
    gate: UnboundedSender<()>,
}

async fn hooked(consistency: Consistency) -> Hooked {
    let (gate, opened) = unbounded_channel::<()>();
    let opened = tokio::sync::Mutex::new(opened);
    let config = move || TableConfig { consistency, ..TableConfig::last_writer_wins() };
    let first = start("n1", &[]).await;
    let second = builder("n2").join([first.status().address]).on_node_down(async move |down| {
        let _ = opened.lock().await.recv().await;
        if down.name() != "n3" {
            return;
        }
        let sessions = down
            .guarded()
            .open::<Table<_, _>>(Definition::from_config("sessions", config()))
            .await
            .unwrap();
        let theirs = keys(&sessions).into_iter().filter(|key| key.starts_with(down.name()));
        sessions.take("n3/again").await.unwrap();
        sessions.remove_many(theirs).await.unwrap();
    });
    let third = start("n3", &[&first]).await;
    let nodes = vec![first, second.start().await.unwrap(), third];
    until_healthy(&nodes).await;
    let tables = open(&nodes, &config()).await;
    tables[2].insert("n3/old", &1).await.unwrap();
    tables[2].insert("n3/again", &1).await.unwrap();
    tables[0].insert("n3/of n1", &1).await.unwrap();
    Hooked { nodes, tables, gate }
}

/// Lets the returned n3 write, and only then lets the hook go on.
async fn returns_first(Hooked { nodes, tables, gate }: Hooked) {
    until_healthy(&nodes).await;
    tables[2].insert("n3/new", &2).await.unwrap();
    tables[2].insert("n3/again", &2).await.unwrap();
    until("n2 has the new records", || tables[1].get("n3/again").unwrap() == Some(2)).await;
    drop(gate);
    all_have(&tables, &["n3/again", "n3/new"]).await;
    assert!(nodes[1].status().faults.is_empty());
}

#[apply(simulated)]
async fn a_slow_hook_cannot_remove_what_a_restarted_node_wrote() {
    for consistency in [Consistency::Eventual, Consistency::Ordered] {
        let mut hooked = hooked(consistency).await;
        let Hooked { nodes, tables, .. } = &mut hooked;
        drop((nodes.pop(), tables.pop()));
        until("n3 is down", || counts_as_down(&nodes[1], "n3")).await;
        nodes.push(start("n3", &[&nodes[0]]).await);
        tables.extend(open(&nodes[2..], &tables[0].as_ref().config()).await);
        returns_first(hooked).await;
    }
}

#[apply(simulated)]
async fn a_slow_hook_cannot_remove_what_a_node_wrote_after_a_healed_cut() {
    let hooked = hooked(Consistency::Eventual).await;
    cut_apart(&hooked.nodes[..2], &hooked.nodes[2..]);
    until("n3 is down", || counts_as_down(&hooked.nodes[1], "n3")).await;
    heal_all(&hooked.nodes);
    returns_first(hooked).await;
}

/// The last writer wins in this table, and the removal is the later write.
#[apply(simulated)]
async fn a_hook_cannot_remove_a_new_record_that_has_not_arrived_yet() {
    let Hooked { nodes, tables, gate } = hooked(Consistency::Eventual).await;
    cut_apart(&nodes[..2], &nodes[2..]);
    tables[2].insert("n3/again", &2).await.unwrap();
    tables[2].insert("n3/old", &2).await.unwrap();
    drop(gate);
    all_have(&tables[..2], &[]).await;
    heal_all(&nodes);
    all_have(&tables, &["n3/again", "n3/old"]).await;
}

#[apply(simulated)]
async fn records_that_name_a_down_node_are_removed_whoever_wrote_them() {
    let mut nodes = three().await;
    let mut tables = open(&nodes, &TableConfig::last_writer_wins()).await;
    tables.iter().for_each(|it| it.remove_when_down(|node, key, _| key.starts_with(node)));
    let rooms = nodes[0].open::<Bag<String, String>>("rooms").await.unwrap();
    rooms.remove_when_down(|node, _, member| member == node);
    for name in ["n1", "n2", "n3"] {
        tables[0].insert(&format!("{name}/a"), &1).await.unwrap();
        tables[2].insert(&format!("{name}/b"), &1).await.unwrap();
        rooms.insert("hall", name).await.unwrap();
    }
    drop((nodes.pop(), tables.pop()));
    all_have(&tables, &["n1/a", "n1/b", "n2/a", "n2/b"]).await;
    until("n3 has left the hall", || rooms.len() == 2).await;
    assert!(!rooms.contains_object("hall", "n3"));
}

#[apply(simulated)]
async fn a_node_that_is_cut_off_removes_no_records_of_the_others() {
    let nodes = three().await;
    let tables = open(&nodes, &TableConfig::last_writer_wins()).await;
    for (node, table) in nodes.iter().zip(&tables) {
        table.remove_when_down(|node, key, _| key.starts_with(node));
        table.insert(node.name(), &1).await.unwrap();
    }
    cut_apart(&nodes[..2], &nodes[2..]);
    until("n3 is alone", || nodes[2].other_nodes().is_empty()).await;
    all_have(&tables[..2], &["n1", "n2"]).await;
    tables[2].insert("n3/new", &1).await.unwrap();
    heal_all(&nodes);
    all_have(&tables, &["n1", "n2", "n3/new"]).await;
}

#[apply(simulated)]
async fn an_object_that_two_nodes_added_stays_when_the_later_node_goes_down() {
    let mut nodes = three().await;
    let hiding = TableConfig {
        kind: Kind::Bag,
        policy: Policy::Newest,
        owner_down: OwnerDown::Hide,
        ..TableConfig::last_writer_wins()
    };
    let mut rooms = Vec::new();
    for node in &nodes {
        rooms.push(
            node.open::<Bag<String, String>>(Definition::from_config("rooms", hiding.clone()))
                .await
                .unwrap(),
        );
    }
    rooms[1].insert("hall", "ada").await.unwrap();
    rooms[2].insert("hall", "ada").await.unwrap();
    rooms[2].insert("hall", "grace").await.unwrap();
    assert_eq!(rooms[0].get_all("hall").unwrap().len(), 2);
    drop((nodes.pop(), rooms.pop()));
    until("only ada is left", || rooms[0].get_all("hall").unwrap() == ["ada"]).await;
    drop((nodes.pop(), rooms.pop()));
    until("the hall is empty", || !rooms[0].contains("hall")).await;
}

#[apply(simulated)]
async fn of_two_equal_sides_only_one_removes() {
    let first = start("n1", &[]).await;
    let nodes = [start("n2", &[&first]).await, first];
    until_healthy(&nodes).await;
    let tables = open(&nodes, &TableConfig::last_writer_wins()).await;
    for (node, table) in nodes.iter().zip(&tables) {
        table.remove_when_down(|node, key, _| key.starts_with(node));
        table.insert(node.name(), &1).await.unwrap();
    }
    cut_apart(&nodes[..1], &nodes[1..]);
    all_have(&tables[1..], &["n1"]).await;
    // The other side decides at about the same time.
    tokio::time::sleep(Duration::from_secs(1)).await;
    heal_all(&nodes);
    all_have(&tables, &["n1"]).await;
}

#[apply(simulated)]
async fn a_hook_pops_no_protected_element() {
    let (gate, opened) = unbounded_channel();
    let opened = tokio::sync::Mutex::new(opened);
    let first = builder("n1").on_node_down(async move |down| {
        let Some(()) = opened.lock().await.recv().await else { return };
        let jobs = down.guarded().open::<Database>("jobs").await.unwrap();
        let [taken, queue] = ["taken", "queue"].map(|key| jobs.list::<String>(key));
        while taken.move_front_to(&queue).await.unwrap().is_some() {}
        queue.push_back("end").await.unwrap();
    });
    let first = first.start().await.unwrap();
    let jobs = first.open::<Database>("jobs").await.unwrap();
    let work = async |job: &str| {
        let second = start("n2", &[&first]).await;
        second
            .open::<Database>("jobs")
            .await
            .unwrap()
            .list::<String>("taken")
            .push_back(job)
            .await
            .unwrap();
        second
    };
    work("old").await.leave().await;
    until("n2 is down", || counts_as_down(&first, "n2")).await;
    let _second = work("new").await;
    gate.send(()).unwrap();
    drop(gate);
    let all = |key| jobs.list::<String>(key).range(..).unwrap();
    until("the hook has ended", || all("queue") == ["old", "end"]).await;
    assert_eq!(all("taken"), ["new"]);
}

/// The hook's node leads in one iteration, and follows in the other.
#[apply(simulated)]
async fn a_procedure_that_a_hook_calls_cannot_remove_what_the_returned_node_wrote() {
    for (hooked, other, long) in [("n1", "n2", true), ("n2", "n1", false)] {
        let (gate, opened) = unbounded_channel();
        let opened = tokio::sync::Mutex::new(opened);
        let first = builder(hooked).on_node_down(async move |down| {
            let Some(()) = opened.lock().await.recv().await else { return };
            let table = down.guarded().as_ref().raw_table("homes").unwrap();
            let call = Call { procedure: "clear", long, ..Call::default() };
            table.call(call, Ack::All, TEST_TIMEOUT).await.unwrap();
        });
        let first = first.start().await.unwrap();
        let nodes = [start(other, &[&first]).await, first];
        for node in &nodes {
            node.as_ref().set_procedure("clear", |at, _| {
                [b"old", b"new"].map(|key| u8::from(at.delete(key).is_ok())).into()
            });
        }
        let table = nodes[1]
            .as_ref()
            .raw_table_with("homes", TableConfig::last_writer_wins())
            .await
            .unwrap();
        let visit = async |key: &[u8]| {
            let third = start("n3", &[&nodes[1]]).await;
            let theirs = third
                .as_ref()
                .raw_table_with("homes", TableConfig::last_writer_wins())
                .await
                .unwrap();
            theirs.insert(key, b"n3", None).unwrap();
            until("the record has arrived", || table.get(key).is_some()).await;
            third
        };
        visit(b"old").await.leave().await;
        until("n3 is down", || counts_as_down(&nodes[1], "n3")).await;
        let _third = visit(b"new").await;
        gate.send(()).unwrap();
        drop(gate);
        until("the hook has removed the old record", || table.get(b"old").is_none()).await;
        assert!(table.get(b"new").is_some());
    }
}

/// Tries every kind of write on the key `k`, and on the collections that the tests fill.
async fn attack(table: Sessions, db: Database) {
    let soon = Duration::from_secs(60);
    let map = db.map::<u8, u8>("map");
    let refused = [
        table.insert("k", &0).await.err(),
        table.insert_many([("k".to_owned(), 0)]).await.err(),
        table.replace("k", &0).await.err(),
        table.update("k", |_| Some(0)).await.err(),
        table.compare_and_set("k", Some(&2), Some(&0)).await.err(),
        table.touch("k", soon).await.err(),
        table.batch().insert("k", &0).unwrap().write().await.err(),
        table.transaction(|t| t.write(table.insert("k", &0))).await.err(),
        map.insert(&2, &0).await.err(),
        map.touch(soon).await.err(),
        db.value::<u8>("map").insert(&0).await.err(),
    ];
    assert_eq!(refused, [const { Some(WriteError::Protected) }; 11]);
    assert_eq!(table.take("k").await, Ok(None));
    table.remove("k").await.unwrap();
    table.batch().remove("k").unwrap().write().await.unwrap();
    table.transaction(|t| t.write(table.remove("k"))).await.unwrap();
    map.clear().await.unwrap();
    db.counter("counter").clear().await.unwrap();
}

/// Starts a node whose hook sends each event to the returned channel.
async fn passing_on(node: NodeBuilder) -> (Node, UnboundedReceiver<NodeDownEvent>) {
    let (sender, events) = unbounded_channel();
    (node.on_node_down(async move |down| drop(sender.send(down))).start().await.unwrap(), events)
}

#[apply(simulated)]
async fn no_write_of_a_hooks_task_harms_what_the_node_wrote_after_its_return() {
    for (name, consistency) in
        [("n1", Consistency::Eventual), ("n1", Consistency::Ordered), ("n3", Consistency::Ordered)]
    {
        let (hooked, mut events) = passing_on(builder(name)).await;
        let open = async |node: &Node| {
            let config = TableConfig { consistency, ..TableConfig::last_writer_wins() };
            let table: Sessions = node
                .open::<Table<_, _>>(Definition::from_config("sessions", config))
                .await
                .unwrap();
            (
                table,
                node.open::<Database>(Definition::new("db").consistency(consistency))
                    .await
                    .unwrap(),
            )
        };
        let (table, db) = open(&hooked).await;
        let visit = async |number: u8| {
            let node = start("n2", &[&hooked]).await;
            let (table, db) = open(&node).await;
            until_healthy(&[hooked.clone(), node.clone()]).await;
            table.insert("k", &u32::from(number)).await.unwrap();
            db.map::<u8, u8>("map").insert(&number, &number).await.unwrap();
            db.counter("counter").add(number.into()).await.unwrap();
            node
        };
        visit(1).await.leave().await;
        let (guarded, guarded_db) = open(events.recv().await.unwrap().guarded()).await;
        let _returned = visit(2).await;
        tokio::spawn(attack(guarded, guarded_db)).await.unwrap();
        assert_eq!((table.get("k"), table.remaining("k")), (Ok(Some(2)), None));
        assert_eq!([1, 2].map(|it| db.map::<u8, u8>("map").get(&it).unwrap()), [None, Some(2)]);
        assert!(db.counter("counter").get().unwrap() >= 2);
    }
}

#[apply(simulated)]
async fn the_value_of_a_hook_loses_against_a_new_record_that_has_not_arrived_yet() {
    let (first, mut events) = passing_on(builder("n1")).await;
    let nodes = [start("n2", &[&first]).await, first];
    until_healthy(&nodes).await;
    let tables = open(&nodes, &TableConfig::last_writer_wins()).await;
    let map =
        async |node: &Node| node.open::<Database>("db").await.unwrap().map::<String, u32>("map");
    let maps = [map(&nodes[0]).await, map(&nodes[1]).await];
    let write = async |table: &Sessions, map: &Map<String, u32>, key: &str, value: u32| {
        table.insert(key, &value).await.unwrap();
        table
            .transaction(|t| t.write(table.insert(&format!("{key}, proposed"), &value)))
            .await
            .unwrap();
        map.insert(key, &value).await.unwrap();
    };
    write(&tables[0], &maps[0], "again", 1).await;
    write(&tables[0], &maps[0], "old", 1).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    let down = events.recv().await.unwrap();
    until("n2 is alone", || nodes[0].other_nodes().is_empty()).await;
    write(&tables[0], &maps[0], "again", 2).await;
    let guarded: Sessions = down.guarded().open::<Table<_, _>>("sessions").await.unwrap();
    write(&guarded, &map(down.guarded()).await, "again", 0).await;
    write(&guarded, &map(down.guarded()).await, "old", 0).await;
    heal_all(&nodes);
    let holds = |key: &str, value| {
        let proposed = format!("{key}, proposed");
        let found = tables.iter().flat_map(|table| [table.get(key), table.get(&proposed)]);
        let mut all = found.map(Result::unwrap).chain(maps.iter().map(|it| it.get(key).unwrap()));
        all.all(|found| found == Some(value))
    };
    until("both agree", || holds("old", 0) && holds("again", 2)).await;
}

#[apply(simulated)]
async fn a_hook_cannot_remove_a_value_that_was_merged_with_a_new_write_of_the_node() {
    let (first, mut events) = passing_on(builder("n1")).await;
    let second = builder("n2").join([first.status().address]).start().await.unwrap();
    let nodes = [first, second];
    until_healthy(&nodes).await;
    let tables = open(&nodes, &config_with_policy("resolve(union)")).await;
    for node in &nodes {
        let union = Definition::<Table<String, u32>>::new(tables[0].as_ref().name())
            .resolve("union", |_, all| all.into_iter().reduce(|a, b| a | b));
        node.open(union).await.unwrap();
    }
    cut_apart(&nodes[..1], &nodes[1..]);
    let down = events.recv().await.unwrap();
    tables[0].insert("k", &1).await.unwrap();
    tables[1].insert("k", &2).await.unwrap();
    heal_all(&nodes);
    let is_merged = || nodes[0].status().tables.iter().all(|table| table.siblings == 0);
    until("the resolution is written", || tables[0].get("k") == Ok(Some(3)) && is_merged()).await;
    let guarded = open(&[down.guarded().clone()], &config_with_policy("resolve(union)")).await;
    guarded[0].remove("k").await.unwrap();
    assert_eq!(tables[0].get("k"), Ok(Some(3)));
}

#[apply(simulated)]
async fn the_hook_is_called_for_a_predecessor_that_only_a_peer_knows() {
    let server = start("n1", &[]).await;
    drop(start("app", &[&server]).await);
    until("it is down", || counts_as_down(&server, "app")).await;
    let (_app, mut events) = passing_on(builder("app").join([server.status().address])).await;
    let down = tokio::time::timeout(3 * TEST_TIMEOUT, events.recv()).await.unwrap().unwrap();
    assert_eq!(down.name(), "app");
}

#[apply(simulated)]
async fn a_majority_that_forms_later_removes_the_records_of_an_unresponsive_node() {
    let nodes = three().await;
    let tables = open(&nodes, &TableConfig::last_writer_wins()).await;
    for (node, table) in nodes.iter().zip(&tables) {
        table.remove_when_down(|node, key, _| key.starts_with(node));
        table.insert(node.name(), &1).await.unwrap();
    }
    cut_apart(&nodes[..1], &nodes[1..]);
    cut_apart(&nodes[1..2], &nodes[2..]);
    until("all are alone", || nodes.iter().all(|node| node.down_history().len() == 2)).await;
    // Long enough for each node to find that it is in the minority.
    tokio::time::sleep(Duration::from_secs(3)).await;
    heal_all(&nodes[..2]);
    tokio::time::sleep(Duration::from_secs(8)).await;
    all_have(&tables[..2], &["n1", "n2"]).await;
}

/// All three nodes end at once, and two start again from their snapshots.
async fn power_cut(config: TableConfig, by_hook: bool) {
    let dir = tempfile::tempdir().unwrap();
    for (age, names) in [("old", &["n1", "n2", "n3"][..]), ("new", &["n1", "n2"])] {
        let mut nodes: Vec<Node> = Vec::new();
        for name in names {
            let mut node = builder(name).join(nodes.first().map(|first| first.status().address));
            if by_hook && age == "new" && *name == "n1" {
                node = node.on_node_down(async |down| {
                    let table = down.guarded().open::<Table<_, _>>("sessions").await.unwrap();
                    let theirs = keys(&table).into_iter().filter(|it| it.starts_with(down.name()));
                    table.remove_many(theirs).await.unwrap();
                });
            }
            nodes.push(node.data_dir(dir.path().join(name)).bootstrap().start().await.unwrap());
        }
        until("all are linked", || {
            nodes.iter().all(|it| it.other_nodes().len() + 1 == names.len())
        })
        .await;
        let tables = open(&nodes, &config).await;
        for (name, table) in names.iter().zip(&tables) {
            table.insert(&format!("{name}/{age}"), &1).await.unwrap();
        }
        if age == "new" {
            for table in tables.iter().filter(|_| !by_hook) {
                table.remove_when_down(|node, key, _| key.starts_with(node));
            }
            return all_have(&tables, &["n1/new", "n2/new"]).await;
        }
        tables[1]
            .insert_many((0..3_000).map(|it| (format!("n{}/{it}", 1 + it % 3), 1)))
            .await
            .unwrap();
        until("all have all", || tables.iter().all(|it| it.len() == 3_003)).await;
        for node in &nodes {
            node.admin().save("sessions").await.unwrap();
        }
    }
}

#[apply(simulated)]
async fn records_of_ended_processes_do_not_return_from_snapshots() {
    tokio::join!(
        power_cut(TableConfig::last_writer_wins(), true),
        power_cut(TableConfig::last_writer_wins(), false),
        power_cut(
            TableConfig { consistency: Consistency::Ordered, ..TableConfig::last_writer_wins() },
            false
        ),
    );
}
