//! Conflicts that the code of a Redis client resolves.
//!
//! A client has two ways. It can load a Lua conflict function, which each node then calls by
//! itself. Or it can run a worker that subscribes to conflict events, and sends `TOMBOLO RESOLVE`.
//!
//! The result of a function is written only once every node has the siblings. Several tests keep
//! one node down, and check that readers already see the result in the meantime.

use crate::conflicts::declared;
use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Client, cut, heal, server, typed, until, wait_until_healthy, web};
use serde_json::{Value, json};
use std::time::Duration;
use tombolo::{Definition, Table};
use tombolo_io::task::block_on;
use tombolo_node::{Ack, WriteError};
use tombolo_world::{apply, simulated};

/// A conflict function that joins the letters of all values. It fails if a value has a `!`, and
/// deletes the key if a value has a `-`.
pub const UNION: &str = "local all, seen, letters = table.concat(values), {}, '' \
    if all:find('!') then error('bad letter') end \
    if all:find('-', 1, true) then return redis.status_reply('DELETE') end \
    for letter in all:gmatch('.') do seen[letter] = true end \
    for letter in pairs(seen) do letters = letters .. letter end return letters";

pub fn load(client: &mut Client, body: &str) {
    let function = format!("redis.register_function('union', function(keys, values) {body} end)");
    let library = format!("#!lua name=l\n{function}");
    client.command(&[b"function", b"load", b"replace", library.as_bytes()]);
    assert_eq!(client.reply(), "l");
}

#[apply(simulated)]
fn every_node_shows_the_result_of_the_function_that_the_table_has_named() {
    for consistency in ["eventual", "ordered"] {
        let mut fleet = Fleet::new("n1 n2 n3");
        let mut admin = fleet["n1"].connect();
        load(&mut admin, UNION);
        let create = format!("tombolo create t policy lua(union) consistency {consistency}");
        admin.ask(&format!("{create} index 4"), "+OK|");
        load(&mut admin, "return 'another text'");
        fleet.stop("n1 n2 n3");
        fleet.start("n1 n2 n3");
        fleet.until_healthy();
        let mut clients = ["n1", "n2", "n3"].map(|name| fleet.database(name, 4));
        fleet.isolate("n1");
        fleet.isolate("n2");
        let writes = ["mset k z gone a bad a", "mset k y gone - bad !", "set k xz"];
        clients.iter_mut().zip(writes).for_each(|(client, line)| client.ask(line, "+OK|"));
        fleet.heal();
        for client in &mut clients {
            until("the results", || client.call("mget k gone") == json!(["xyz", null]));
            client.call("hello 3");
            until("the alarm", || {
                let unresolved = &client.call("tombolo conflicts table t")["unresolved"];
                let cause = unresolved[0]["cause"].as_str().unwrap_or_default();
                unresolved[1].is_null() && cause.contains("bad letter")
            });
            assert_eq!(client.call("tombolo siblings bad").as_array().unwrap().len(), 2);
            until("the outcome is written", || client.call("tombolo siblings k")[1].is_null());
        }
        clients[2].ask("append k a", ":4|");
    }
}

#[apply(simulated)]
fn a_policy_that_no_node_can_carry_out_is_refused() {
    let (server, mut admin) = server();
    admin.refused("tombolo create t policy resolve(union)", &["no node can", "lua(NAME)"]);
    admin.refused("tombolo create t policy lua(union)", &["no function", "FUNCTION LOAD"]);
    admin.ask("tombolo create t policy newest", "+OK|");
    admin.refused("tombolo alter t policy resolve(union)", &["no node can"]);
    load(&mut admin, UNION);
    admin.refused("tombolo create b kind bag policy lua(union)", &["bag"]);
    admin.ask("acl setuser ada on >pw ~* +@all -function", "+OK|");
    let alter = "tombolo alter t policy lua(union)";
    server.connect_as("ada", "pw").refused(alter, &["NOPERM", "FUNCTION LOAD"]);
    admin.ask(alter, "+OK|");
}

#[apply(simulated)]
fn a_worker_learns_of_nodes_and_conflicts_and_resolves_only_what_it_has_seen() {
    let (servers, [mut one, mut two]) = declared("policy merge_only");
    one.ask("acl setuser ada on >pw ~other &* +@all", "+OK|");
    let mut listeners = [servers[0].connect(), servers[0].connect_as("ada", "pw")];
    for listener in &mut listeners {
        listener.call("psubscribe __tombolo__:*");
    }
    cut(&servers);
    one.ask("set k one ex 1000", "+OK|");
    two.ask("set k two ex 1000", "+OK|");
    let [worker, outsider] = &mut listeners;
    assert_eq!([&worker.reply()[3], &outsider.reply()[3]], ["down n2"; 2]);
    heal(&servers);
    wait_until_healthy(&servers);
    assert_eq!([&worker.reply()[3], &outsider.reply()[3]], ["up n2"; 2]);
    assert_eq!(worker.reply().as_array().unwrap()[2..], ["__tombolo__:conflict:t", "k"]);
    assert_eq!(outsider.call("ping")[0], "pong");
    let siblings = one.call("tombolo siblings k");
    let [first, second] = [0, 1].map(|at| siblings[at]["dot"].as_str().unwrap());
    assert_eq!(one.call(&format!("tombolo resolve t k value half if {first}")), Value::Null);
    let resolve = format!("tombolo resolve t k value both if {second} {first}");
    one.ask(&resolve, "+OK|");
    assert!(one.call("ttl k").as_i64().unwrap() > 900);
    one.ask("set k later", "+OK|");
    assert_eq!(one.call(&resolve), Value::Null);
    until("the later write stays", || two.call("get k") == "later");
}

#[apply(simulated)]
fn a_worker_learns_of_each_of_many_conflicts_or_loses_its_connection() {
    let (servers, mut clients) = declared("policy merge_only");
    let mut worker = servers[0].connect();
    worker.call("subscribe __tombolo__:conflict:t");
    worker.call("subscribe marks");
    cut(&servers);
    for (client, value) in clients.iter_mut().zip(["one", "two"]) {
        let pairs: Vec<_> = (0..5_000).map(|key| format!("{key} {value}")).collect();
        client.ask(&format!("mset {}", pairs.join(" ")), "+OK|");
    }
    heal(&servers);
    wait_until_healthy(&servers);
    tombolo_io::task::sleep(Duration::from_secs(20));
    if clients[0].call("publish marks end") != 0 {
        let keys = std::iter::repeat_with(|| worker.reply()[2].clone());
        assert_eq!(keys.take_while(|key| key != "end").count(), 5_000);
    }
}

#[apply(simulated)]
fn a_decision_does_not_replace_what_the_writer_of_a_sibling_wrote_after_its_restart() {
    let mut fleet = Fleet::new("n1 n2");
    fleet["n1"].connect().ask("tombolo create t policy merge_only index 4", "+OK|");
    fleet.database("n2", 4).ask("set k seen", "+OK|");
    let mut worker = fleet.database("n1", 4);
    worker.call("hello 3");
    let siblings = worker.call("tombolo siblings k");
    fleet.stop("n2");
    fleet.start("n2");
    fleet.until_healthy();
    fleet.database("n2", 4).ask("set k unseen", "+OK|");
    until("the write is here", || worker.call("get k") == "unseen");
    let dot = siblings[0]["dot"].as_str().unwrap();
    assert_eq!(worker.call(&format!("tombolo resolve t k delete if {dot}")), Value::Null);
}

#[apply(simulated)]
fn clients_cannot_publish_on_the_channels_of_the_server() {
    let (servers, [mut client, _]) = declared("policy newest");
    let mut subscriber = servers[0].connect();
    subscriber.call("hello 3");
    subscriber.call("psubscribe __tombolo__:*");
    subscriber.call("ssubscribe __tombolo__:node");
    let reason = "reserved for the server";
    for command in ["publish", "spublish"] {
        for channel in ["__tombolo__:node", "__tombolo__:conflict:t", "\0shard:__tombolo__:node"] {
            let words = [command, channel, "forged"].map(str::as_bytes);
            client.command(&words);
            assert!(client.reply()["error"].as_str().unwrap().contains(reason));
            let script: [&[u8]; 3] = [b"eval", b"return redis.call(unpack(ARGV))", b"0"];
            client.command(&[script, words].concat());
            assert!(client.reply()["error"].as_str().unwrap().contains(reason));
            client.ask("multi", "+OK|");
            client.command(&words);
            client.expect("+QUEUED\r\n");
            assert!(client.call("exec")[0]["error"].as_str().unwrap().contains(reason));
        }
    }
    cut(&servers);
    assert_eq!(subscriber.reply()[3], "down n2");
}

/// Returns the keys in one list of a reply to TOMBOLO CONFLICTS, sorted.
fn keys_in<'a>(listing: &'a Value, list: &str) -> Vec<&'a str> {
    let entries = listing[list].as_array().unwrap_or_else(|| panic!("{listing}"));
    let mut keys: Vec<_> = entries.iter().map(|entry| entry["key"].as_str().unwrap()).collect();
    keys.sort_unstable();
    keys
}

#[apply(simulated)]
fn a_worker_lists_only_the_conflicts_of_its_keys() {
    let (servers, mut clients) = declared("policy merge_only");
    clients[0].ask("acl setuser worker on >pw ~cart:* +@all -@admin db=t", "+OK|");
    cut(&servers);
    for (client, value) in clients.iter_mut().zip(["one", "two"]) {
        // These keys sort before those of the worker, and there are more of them than fit into one
        // listing.
        let foreign: Vec<_> = (0..1_100).map(|key| format!("a{key} {value}")).collect();
        client.ask(&format!("mset {} cart:1 {value} cart:2 {value}", foreign.join(" ")), "+OK|");
    }
    heal(&servers);
    until("all keys are unresolved", || {
        clients[0].call("tombolo conflicts")["unresolved_left_out"] == 102
    });

    let mut worker = servers[0].connect_as("worker", "pw");
    worker.call("hello 3");
    let listing = worker.call("tombolo conflicts table t");
    assert_eq!(keys_in(&listing, "unresolved"), ["cart:1", "cart:2"]);
    assert!(keys_in(&listing, "conflicts").iter().all(|key| key.starts_with("cart:")));
    assert_eq!([&listing["unresolved_left_out"], &listing["conflicts_left_out"]], [0, 0]);
    let listing = worker.call("tombolo conflicts limit 1 table t");
    assert_eq!(keys_in(&listing, "unresolved"), ["cart:1"]);
    assert_eq!(listing["unresolved_left_out"], 1);
    worker.refused("tombolo conflicts", &["NOPERM"]);
    worker.refused("tombolo conflicts table t table default", &["NOPERM"]);

    let login = "Authorization: Bearer worker:pw\r\n";
    let (code, body) = web::request(servers[0].http, "GET", "/api/v1/conflicts?table=t", login, "");
    assert_eq!(code, 200, "{body}");
    let listing: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(keys_in(&listing, "unresolved"), ["cart:1", "cart:2"]);
    assert_eq!(listing["conflict_logs"]["t"]["unresolved"], 2);
}

#[apply(simulated)]
fn a_user_that_may_not_read_hashes_is_not_shown_their_conflicts() {
    let (servers, mut clients) = declared("policy newest");
    clients[0].ask("acl setuser reader on >pw ~* +@read -@hash", "+OK|");
    cut(&servers);
    for (client, value) in clients.iter_mut().zip(["one", "two"]) {
        client.ask(&format!("set string {value}"), "+OK|");
        client.ask(&format!("hset hash field {value}"), ":1|");
    }
    heal(&servers);
    // Only the node that has resolved the conflicts has entries in its conflict log, so try both.
    let mut at = 0;
    until("both conflicts are noted", || {
        at = 1 - at;
        keys_in(&clients[at].call("tombolo conflicts table t"), "conflicts").len() == 2
    });
    let mut reader = servers[at].connect_as("reader", "pw");
    reader.call("hello 3");
    assert_eq!(keys_in(&reader.call("tombolo conflicts table t"), "conflicts"), ["string"]);
}

/// Returns two nodes whose third node is down, so that no resolution is written. The function of
/// table 4 has deleted the `gone` keys, has merged `kept`, and fails for `bad`.
fn keys_deleted_by_the_function(consistency: &str, gone: usize) -> (Fleet, [Client; 2]) {
    let mut fleet = Fleet::new("n1 n2 n3");
    let mut admin = fleet["n1"].connect();
    load(&mut admin, UNION);
    let create = format!("tombolo create t policy lua(union) consistency {consistency} index 4");
    admin.ask(&create, "+OK|");
    let mut clients = ["n1", "n2"].map(|name| fleet.database(name, 4));
    fleet.database("n3", 4);
    fleet.stop("n3");
    fleet.isolate("n1");
    for (client, values) in clients.iter_mut().zip([["a", "a", "a"], ["-", "b", "!"]]) {
        let pairs: Vec<_> = (0..gone).map(|key| format!("gone{key} {}", values[0])).collect();
        for some_pairs in pairs.chunks(1_000) {
            retry_until_ok(client, &format!("mset {}", some_pairs.join(" ")));
        }
        retry_until_ok(client, &format!("mset kept {} bad {}", values[1], values[2]));
    }
    fleet.servers().for_each(|server| server.node.admin().heal());
    for (client, server) in clients.iter_mut().zip(fleet.servers()) {
        let table = server.node.raw_table("t").unwrap();
        let has_both_values =
            |key: usize| table.siblings(format!("gone{key}").as_bytes()).len() == 2;
        until("the tables are merged", || {
            client.call("get kept") == "ab" && (0..gone).all(has_both_values)
        });
    }
    (fleet, clients)
}

#[apply(simulated)]
fn all_reads_agree_about_a_key_that_the_function_deleted() {
    let sorted = |keys: &Value| {
        let mut keys: Vec<String> = serde_json::from_value(keys.clone()).unwrap();
        keys.sort_unstable();
        keys
    };
    // `DBSIZE` walks the keys of a small table, but uses a counter for a large table. Test both.
    for (consistency, gone) in [("eventual", 1), ("ordered", 1), ("eventual", 4_200)] {
        let (_fleet, mut clients) = keys_deleted_by_the_function(consistency, gone);
        for client in &mut clients {
            client.ask("exists gone0", ":0|");
            client.ask("dbsize", ":2|");
            assert_eq!(sorted(&client.call("keys *")), ["bad", "kept"]);
            assert_eq!(sorted(&client.call("scan 0 count 100000")[1]), ["bad", "kept"]);
            assert!(["bad", "kept"].contains(&client.call("randomkey").as_str().unwrap()));
        }
        let script = "redis.call('set', 'new', 'x') return {redis.call('dbsize'), \
                      redis.call('keys', 'gone*')}";
        assert_eq!(
            retry_until_ok(&mut clients[1], &format!("eval \"{script}\" 0")),
            json!([3, []])
        );
        clients[1].ask("multi", "+OK|");
        for line in ["set gone0 back", "dbsize", "keys gone*"] {
            clients[1].ask(line, "+QUEUED|");
        }
        assert_eq!(clients[1].call("exec"), json!(["OK", 4, ["gone0"]]));
    }
}

#[apply(simulated)]
fn no_command_counts_a_key_that_the_function_deleted() {
    for (consistency, node) in [("eventual", 0), ("eventual", 1), ("ordered", 0), ("ordered", 1)] {
        let (_fleet, mut clients) = keys_deleted_by_the_function(consistency, 5);
        let client = &mut clients[node];
        for line in ["touch gone0", "expire gone0 -1", "copy gone0 other", "persist gone0"] {
            assert_eq!(retry_until_ok(client, line), 0, "{line}");
        }
        client.refused("rename gone0 other", &["no such key"]);
        assert_eq!(retry_until_ok(client, "getdel gone0"), Value::Null);
        let script = "eval \"return redis.call('del', KEYS[1])\" 1 gone4";
        for line in ["del gone1", "unlink gone2", "delex gone3", script] {
            assert_eq!(retry_until_ok(client, line), 0, "{line}");
        }
        // The function fails for `bad`, which therefore exists.
        assert_eq!(retry_until_ok(client, "del kept bad"), 2);
        for key in ["gone1", "gone2", "gone3", "gone4", "kept", "bad"] {
            assert_eq!(client.call(&format!("tombolo siblings {key}")), json!([]), "{key}");
        }
    }
}

#[apply(simulated)]
fn len_does_not_count_a_key_that_the_function_deleted() {
    let (fleet, mut clients) = keys_deleted_by_the_function("eventual", 3);
    let definition = Definition::<Table<String, String>>::new("t").plain();
    let table = block_on(typed(&fleet["n1"].node).open(definition)).unwrap();
    assert_eq!(table.len(), 2);
    assert_eq!(retry_until_ok(&mut clients[0], "del kept bad"), 2);
    assert_eq!(table.as_ref().len(), 3, "the siblings are still stored");
    assert!(table.is_empty());
}

#[apply(simulated)]
fn a_transaction_does_not_report_deleting_a_key_that_the_function_deleted() {
    for node in ["n1", "n2"] {
        let (fleet, _clients) = keys_deleted_by_the_function("eventual", 1);
        let table = fleet[node].node.raw_table("t").unwrap();
        let transaction = table.transaction(Ack::All, Duration::from_secs(60), |at| {
            Ok::<_, WriteError>([at.delete(b"gone0")?, at.delete(b"kept")?, at.delete(b"bad")?])
        });
        assert_eq!(block_on(transaction).unwrap().1, [false, true, true]);
        assert!(table.siblings(b"gone0").is_empty());
    }
}

#[apply(simulated)]
fn a_flush_removes_the_siblings_of_a_key_that_the_function_deleted() {
    let (_fleet, mut clients) = keys_deleted_by_the_function("eventual", 1);
    clients[0].ask("flushdb", "+OK|");
    for client in &mut clients {
        assert_eq!(client.call("tombolo siblings gone0"), json!([]));
    }
}

#[apply(simulated)]
fn a_table_is_created_again_after_its_library_was_edited() {
    const CREATE: &str = "tombolo create t policy lua(union) index 4";
    let fleet = Fleet::new("n1 n2");
    let mut clients = ["n1", "n2"].map(|name| fleet[name].connect());
    load(&mut clients[0], UNION);
    clients[0].ask(CREATE, "+OK|");
    let table = fleet["n2"].node.raw_table("t").unwrap();
    let first = table.config();
    load(&mut clients[1], "return 'edited'");
    clients[1].ask(CREATE, "+OK|");
    clients[1].ask("function delete l", "+OK|");
    clients[1].ask(CREATE, "+OK|");
    assert!(table.config() == first && !table.was_altered());
    assert_eq!(fleet["n2"].node.raw_table("tombolo:policies").unwrap().len(), 1);
    clients[1].refused("tombolo create t policy lua(union) ttl 5000", &["configuration mismatch"]);
    clients[1].refused("tombolo create t policy lua(other)", &["no function"]);

    load(&mut clients[1], "return 'edited'");
    clients[1].ask("tombolo alter t policy lua(union)", "+OK|");
    assert_ne!(table.config(), first);
    clients[1].ask(CREATE, "+OK|");
}
