//! Conflicts that a Redis client decides: by a function in Lua, or after an event.

use crate::conflicts::declared;
use crate::support::fleet::Fleet;
use crate::support::{Client, cut, heal, server, until, whole};
use serde_json::{Value, json};
use tombolo_world::{apply, simulated};

/// Joins the letters of all values. Fails at a `!`, and deletes at a `-`.
const UNION: &str = "local all, seen, letters = table.concat(values), {}, '' \
    if all:find('!') then error('bad letter') end \
    if all:find('-', 1, true) then return redis.status_reply('DELETE') end \
    for letter in all:gmatch('.') do seen[letter] = true end \
    for letter in pairs(seen) do letters = letters .. letter end return letters";

fn load(client: &mut Client, body: &str) {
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
        fleet.until_whole();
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
                let undecided = &client.call("tombolo conflicts table t")["undecided"];
                let cause = undecided[0]["cause"].as_str().unwrap_or_default();
                undecided[1].is_null() && cause.contains("bad letter")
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
fn a_worker_hears_of_nodes_and_conflicts_and_resolves_only_what_it_has_seen() {
    let (servers, [mut one, mut two]) = declared("policy merge_only");
    one.ask("acl setuser ada on >pw ~other &* +@all", "+OK|");
    let mut listeners = [servers[0].connect(), servers[0].connect_as("ada", "pw")];
    for listener in &mut listeners {
        listener.call("psubscribe __tombolo__:*");
    }
    cut(&servers);
    one.ask("set k one ex 1000", "+OK|");
    two.ask("set k two ex 1000", "+OK|");
    let [worker, stranger] = &mut listeners;
    assert_eq!([&worker.reply()[3], &stranger.reply()[3]], ["down n2"; 2]);
    heal(&servers);
    whole(&servers);
    assert_eq!([&worker.reply()[3], &stranger.reply()[3]], ["up n2"; 2]);
    assert_eq!(worker.reply().as_array().unwrap()[2..], ["__tombolo__:conflict:t", "k"]);
    assert_eq!(stranger.call("ping")[0], "pong");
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
fn a_worker_hears_of_each_of_many_conflicts_or_loses_its_connection() {
    let (servers, mut clients) = declared("policy merge_only");
    let mut worker = servers[0].connect();
    worker.call("subscribe __tombolo__:conflict:t");
    cut(&servers);
    for (client, value) in clients.iter_mut().zip(["one", "two"]) {
        let pairs: Vec<_> = (0..5_000).map(|key| format!("{key} {value}")).collect();
        client.ask(&format!("mset {}", pairs.join(" ")), "+OK|");
    }
    heal(&servers);
    whole(&servers);
    tombolo_platform::task::sleep(std::time::Duration::from_secs(20));
    let channel = "__tombolo__:conflict:t";
    if clients[0].call(&format!("publish {channel} end")) != 0 {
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
    fleet.until_whole();
    fleet.database("n2", 4).ask("set k unseen", "+OK|");
    until("the write is here", || worker.call("get k") == "unseen");
    let dot = siblings[0]["dot"].as_str().unwrap();
    assert_eq!(worker.call(&format!("tombolo resolve t k delete if {dot}")), Value::Null);
}
