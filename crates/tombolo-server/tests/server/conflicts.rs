//! Conflicts and merges, as an operator handles them over the Redis protocol.
//!
//! Each test cuts two nodes apart, writes on both sides, and heals the partition. It then uses the
//! `TOMBOLO` subcommands, for example to resolve a conflict, undo a resolution or approve a blocked
//! merge, and checks that both nodes end with the same data.

use crate::support::{Client, Server, cut, heal, pair, until, wait_until_healthy, web};
use serde_json::{Value, json};
use tombolo_node::Ack;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

/// Starts two nodes with a table `t`. Returns them with one RESP3 client each, which has selected
/// `t`.
pub fn declared(words: &str) -> ([Server; 2], [Client; 2]) {
    let servers = pair();
    let clients = servers.each_ref().map(|server| {
        let mut client = server.connect();
        client.ask("hello 3", "");
        client.reply();
        client.ask(&format!("tombolo create t {words}"), "+OK|");
        client.ask("select t", "+OK|");
        client
    });
    (servers, clients)
}

/// Waits until both nodes return the same expected value.
#[track_caller]
fn both_read(clients: &mut [Client; 2], key: &str, value: &Value) {
    until(&format!("both read {value} in {key}"), || {
        clients.iter_mut().all(|client| client.call(&format!("get {key}")) == *value)
    });
}

fn table(client: &mut Client) -> Value {
    let tables = client.call("tombolo tables");
    tables.as_array().unwrap().iter().find(|table| table["name"] == "t").unwrap().clone()
}

/// The value of the table's metric `name`.
fn metric(server: &Server, name: &str) -> String {
    let (code, text) = web::request(server.http, "GET", "/metrics", "", "");
    assert_eq!(code, 200);
    let head = format!("tombolo_table_{name}{{table=\"t\"}} ");
    text.lines().find_map(|line| line.strip_prefix(&head)).unwrap().to_owned()
}

#[apply(simulated)]
fn an_alarm_lasts_until_its_conflict_is_resolved() {
    let (servers, mut clients) = declared("policy merge_only");
    cut(&servers);
    clients[0].ask("set k one", "+OK|");
    clients[1].ask("set k two", "+OK|");
    heal(&servers);
    wait_until_healthy(&servers);
    until("both have the alarm", || {
        servers.iter().all(|server| metric(server, "unresolved") == "1")
    });
    assert_eq!(metric(&servers[0], "siblings"), "1");
    assert_eq!(metric(&servers[0], "conflicts_total"), "1");
    let listed = clients[0].call("tombolo conflicts table t");
    let open = &listed["unresolved"][0];
    assert_eq!((&open["key"], &open["table"]), (&json!("k"), &json!("t")));
    assert!(open["cause"].as_str().unwrap().contains("merge_only"), "{open}");
    assert_eq!(listed["conflicts"][0]["outcome"], "unresolved");
    assert_eq!(listed["conflicts_left_out"], 0);
    let siblings = clients[1].call("tombolo siblings k");
    assert_eq!(siblings.as_array().unwrap().len(), 2, "{siblings}");
    assert_eq!(open["siblings"], siblings);
    let first = siblings.as_array().unwrap().iter().find(|one| one["value"] == "one").unwrap();
    let dot = first["dot"].as_str().unwrap();
    assert!(dot.starts_with("n1:"), "{dot}");

    // Refused commands change nothing.
    let client = &mut clients[1];
    client.refused("tombolo resolve t k TAKE n9:1", &["n9:1", dot]);
    client.refused("tombolo resolve t k KEEP x", &["TAKE dot, VALUE value or DELETE"]);
    client.refused("tombolo resolve nothing k DELETE", &["no table \"nothing\"", "t"]);
    client.refused("tombolo resolve t absent DELETE", &["does not exist, so there is no conflict"]);
    let id = listed["conflicts"][0]["id"].as_str().unwrap();
    client.refused(
        &format!("tombolo undo {id}"),
        &["no resolution that could be undone", "resolve it"],
    );
    assert_eq!(client.call("tombolo siblings k"), siblings);

    client.ask(&format!("tombolo resolve t k take {dot}"), "+OK|");
    both_read(&mut clients, "k", &json!("one"));
    until("the alarm is over", || servers.iter().all(|server| metric(server, "unresolved") == "0"));
    let listed = clients[0].call("tombolo conflicts");
    assert_eq!(listed["unresolved"], json!([]));
    assert!(listed["conflicts"][0]["settled"].is_i64(), "{listed}");
    clients[0].ask("tombolo resolve t k value three", "+OK|");
    both_read(&mut clients, "k", &json!("three"));
    clients[0].ask("tombolo resolve t k delete", "+OK|");
    both_read(&mut clients, "k", &Value::Null);
}

#[apply(simulated)]
fn a_merge_is_undone_while_another_table_is_selected() {
    let (servers, mut clients) = declared("policy newest");
    cut(&servers);
    clients[0].ask("set k first", "+OK|");
    tombolo_io::task::sleep(std::time::Duration::from_millis(5));
    clients[1].ask("set k second", "+OK|");
    heal(&servers);
    wait_until_healthy(&servers);
    both_read(&mut clients, "k", &json!("second"));
    let mut noted = Value::Null;
    until("it is noted", || {
        noted = clients[0].call("tombolo conflicts limit 1")["conflicts"][0].clone();
        noted["outcome"] == "collapsed"
    });
    assert_eq!(noted["kept"]["value"], "second");
    assert_eq!(noted["lost"][0]["value"], "first");
    let id = noted["id"].as_str().unwrap();
    clients[1] = servers[1].connect();
    clients[1].refused("tombolo undo 0123456789abcdef", &["0123456789abcdef", "there is no entry"]);
    clients[1].refused("tombolo undo nonsense", &["nonsense", "there is no entry"]);
    clients[1].ask("tombolo receipt", "$-1|");
    until("n2 noted it, too", || clients[1].call(&format!("tombolo undo {id}")) == "OK");
    // The connection's latest write went to another table than the selected one. `TOMBOLO RECEIPT`
    // must still find that write.
    let receipt = clients[1].call("tombolo receipt");
    assert_eq!(receipt[0].as_str().unwrap().len(), 16, "{receipt}");
    clients[1].ask("tombolo waitfor stable 10000", "*1|$2|n1|");
    clients[1].ask("select t", "+OK|");
    both_read(&mut clients, "k", &json!("first"));
    clients[0].refused(&format!("tombolo undo {id}"), &["was written after the conflict"]);
}

#[apply(simulated)]
fn a_blocked_table_previews_its_merge_and_merges_on_approval() {
    let (servers, mut clients) = declared("policy newest merge manual");
    clients[0].ask("set before 0", "+OK|");
    clients[0].refused("tombolo approve t", &["has no blocked merge"]);
    clients[0].refused("tombolo approve nothing", &["no table \"nothing\""]);
    cut(&servers);
    clients[0].ask("set one 1", "+OK|");
    clients[0].ask("set both a", "+OK|");
    clients[1].ask("set both b", "+OK|");
    clients[1].ask("set two 2", "+OK|");
    clients[1].ask("del before", ":1|");
    heal(&servers);
    until("n1 has looked", || !table(&mut clients[0])["pending_merges"][0]["preview"].is_null());
    let blocked = table(&mut clients[0])["pending_merges"][0].clone();
    assert_eq!((&blocked["peer"], &blocked["blocked"]), (&json!("n2"), &json!(true)));
    let preview = json!({
        "looked": blocked["preview"]["looked"],
        "adds": 1, "updates": 0, "deletes": 1, "conflicts": 1,
        "added": ["two"], "deleted": ["before"], "conflicting": ["both"],
    });
    assert_eq!(blocked["preview"], preview);
    assert_eq!(metric(&servers[0], "merge_blocked"), "1");
    let summary = clients[0].call("tombolo status")["summary"].clone();
    assert!(summary.as_str().unwrap().contains("is blocked"), "{summary}");
    // Meanwhile each side serves its clients.
    let (code, ready) = web::get(servers[0].http, "/ready");
    assert_eq!((code, &ready["ready"]), (200, &json!(true)), "{ready}");
    clients[0].ask("get two", "_|");
    clients[1].ask("tombolo approve t", "+OK|");
    both_read(&mut clients, "two", &json!("2"));
    both_read(&mut clients, "one", &json!("1"));
    both_read(&mut clients, "before", &Value::Null);
    wait_until_healthy(&servers);
    assert_eq!(metric(&servers[0], "merge_blocked"), "0");
}

#[apply(simulated)]
fn one_side_of_a_blocked_table_is_chosen() {
    let (servers, mut clients) = declared("policy ignore");
    cut(&servers);
    clients[0].ask("set one 1", "+OK|");
    clients[1].ask("set two 2", "+OK|");
    heal(&servers);
    until("both sides know", || {
        servers.iter().all(|server| metric(server, "merge_blocked") == "1")
    });
    clients[1].ask("get one", "_|");
    clients[0].ask("tombolo choose t", "+OK|");
    both_read(&mut clients, "one", &json!("1"));
    both_read(&mut clients, "two", &Value::Null);
    until("nobody is held", || {
        clients.iter_mut().all(|client| table(client)["pending_merges"] == json!([]))
    });
    clients[0].refused("tombolo choose t", &["has no blocked merge"]);
}

#[apply(simulated)]
fn bags_of_two_sides_are_united() {
    let (servers, mut clients) = declared("kind bag policy newest");
    let bags = servers.each_ref().map(|server| server.node.raw_table("t").unwrap());
    bags[0].insert_object(b"k", b"common", None).unwrap();
    until("both have the object", || bags[1].contains_object(b"k", b"common"));
    cut(&servers);
    bags[0].insert_object(b"k", b"one", None).unwrap();
    bags[1].insert_object(b"k", b"two", None).unwrap();
    bags[1].remove_object(b"k", b"common").unwrap();
    heal(&servers);
    wait_until_healthy(&servers);
    until("both are united", || bags.iter().all(|bag| bag.objects(b"k") == [b"one", b"two"]));
    clients[0]
        .refused("tombolo resolve t k VALUE x", &["in a bag", "add the new value separately"]);
}

#[apply(simulated)]
fn an_alteration_reaches_the_other_node() {
    let (servers, mut clients) = declared("");
    clients[0].ask("tombolo alter t policy merge_only", "+OK|");
    until("n2 knows it", || table(&mut clients[1])["config_version"] == 1);
    cut(&servers);
    clients[0].ask("set k one", "+OK|");
    clients[1].ask("set k two", "+OK|");
    heal(&servers);
    until("both are kept", || {
        clients.iter_mut().all(|client| {
            client.call("tombolo siblings k").as_array().is_some_and(|all| all.len() == 2)
        })
    });
}

#[apply(simulated)]
fn receipts_and_waits_name_the_peers_with_a_write() {
    let (servers, mut clients) = declared("");
    clients[0].ask("tombolo receipt", "_|");
    clients[0].refused("tombolo waitfor all 100", &["has not written anything"]);
    clients[0].refused("tombolo waitfor some 100", &["ALL, STABLE or a number of nodes"]);
    clients[0].ask("set k v", "+OK|");
    let first = clients[0].call("tombolo receipt");
    clients[0].ask("tombolo waitfor 2 10000", "*1|$2|n2|");
    clients[0].ask("tombolo waitfor stable 10000", "*1|$2|n2|");
    clients[0].ask("set k w", "+OK|");
    let second = clients[0].call("tombolo receipt");
    assert_eq!(second[0], first[0]);
    assert_eq!(second[1].as_i64(), first[1].as_i64().map(|sequence| sequence + 1));
    until("both are equal", || {
        clients
            .iter_mut()
            .all(|client| client.call("tombolo converged t")["t"]["converged"] == true)
    });
    let nodes = clients[0].call("tombolo converged")["t"]["nodes"].clone();
    assert_eq!(nodes[0]["node"], "n2");
    clients[0].refused("tombolo converged nothing", &["no table \"nothing\"", "default"]);
    assert_eq!(clients[0].call("tombolo progress"), json!([]));
    cut(&servers);
    clients[0].ask("set k x", "+OK|");
    clients[0]
        .refused("tombolo waitfor 2 50", &["NOACK the write was applied here", "within 50 ms"]);
    clients[0].refused("tombolo waitfor stable 50", &["NOACK"]);
    until("n2 is behind", || clients[0].call("tombolo converged t")["t"]["nodes"][0]["lacks"] == 1);
    assert_eq!(clients[0].call("get k"), "x");
}

#[apply(simulated)]
fn a_resolution_is_acknowledged_like_any_write() {
    let timeout = std::time::Duration::from_millis(100);
    let settings =
        RespSettings { ack: Ack::Count(2), ack_timeout: timeout, ..RespSettings::default() };
    let server = Server::start(settings);
    let mut client = server.connect();
    client.ask("tombolo create t", "+OK|");
    client.refused(
        "tombolo resolve t k value v",
        &["NOACK the write was applied here", "within 100 ms"],
    );
    client.ask("get k", "$-1|");
    client.ask("select t", "+OK|");
    client.ask("get k", "$1|v|");
}
