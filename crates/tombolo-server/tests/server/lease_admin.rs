//! An operator lists and revokes client leases, and the leases of a user end when the user is
//! deleted.
//!
//! For example, the user `chat` keeps `ada` in the set `lobby` with a lease of an hour. After
//! `ACL DELUSER chat`, `ada` must leave the set on every node, even if the lease was granted on the
//! other side of a partition.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tombolo::{Definition, Table};
use tombolo_io::task::{block_on, sleep};
use tombolo_node::OwnerDown;
use tombolo_server::resp::{RespSettings, acl::AclFile};
use tombolo_world::{apply, simulated};

use crate::conflicts::declared;
use crate::support::{Client, Server, cut, heal, server, typed, until, wait_until_healthy, web};

const ROOMS: &str = "kind bag owner_down hide";

/// The ACL rules of a user that may use leases, but is not an operator.
const CHAT_RULES: &str = "on >pw ~* +@all -@admin";

/// Connects as a user with the password `pw`, and selects a table.
fn log_in(server: &Server, user: &str, table: &str) -> Client {
    let mut client = server.connect_as(user, "pw");
    client.call("hello 3");
    client.ask(&format!("select {table}"), "+OK|");
    client
}

/// Takes a lease with a term of one hour, and returns its id.
fn grant(client: &mut Client) -> String {
    let id = client.call("tombolo lease grant 3600000");
    id.as_str().unwrap_or_else(|| panic!("{id}")).to_owned()
}

/// Takes a lease, and adds a member to the set `lobby` with it.
fn join_lobby(client: &mut Client, member: &str) -> String {
    let id = grant(client);
    client.ask(&format!("tombolo with {id} sadd lobby {member}"), ":1|");
    id
}

fn ids_in(page: &Value) -> Vec<String> {
    let leases = page["leases"].as_array().unwrap_or_else(|| panic!("{page}"));
    leases.iter().map(|lease| lease["id"].as_str().unwrap().to_owned()).collect()
}

/// Returns the number of records that a node stores for a table, including hidden ones.
fn stored(server: &Server, name: &str) -> usize {
    server.node.status().tables.into_iter().find(|table| table.name == name).unwrap().records
}

#[track_caller]
fn until_lobby_is(clients: &mut [Client], members: &[&str]) {
    for client in clients {
        until("the lobby has changed", || client.call("smembers lobby") == json!(members));
    }
}

fn settings_with_users(path: &Path, users: &str) -> RespSettings {
    std::fs::write(path, users).unwrap();
    RespSettings { acl_file: Some(AclFile::open(path).unwrap()), ..RespSettings::default() }
}

#[apply(simulated)]
fn an_operator_lists_leases_in_pages() {
    let (servers, [mut near, mut far]) = declared(ROOMS);
    near.ask(&format!("acl setuser chat {CHAT_RULES}"), "+OK|");
    let of_chat = join_lobby(&mut log_in(&servers[0], "chat", "t"), "ada");
    let mut all: BTreeSet<String> = (0..1_100).map(|_| grant(&mut near)).collect();
    all.insert(of_chat.clone());
    sleep(Duration::from_secs(60));

    let page = far.call("tombolo leases t user chat");
    let ttl = page["leases"][0]["ttl_ms"].as_u64().unwrap();
    assert!((1..3_600_000).contains(&ttl), "{page}");
    let lease = json!({
        "id": of_chat, "user": "chat", "term_ms": 3_600_000, "ttl_ms": ttl, "records": 1,
    });
    assert_eq!(page, json!({ "leases": [lease], "next": null }));
    let (code, over_http) = web::get(servers[1].http, "/api/v1/leases?table=t&user=chat");
    assert_eq!((code, ids_in(&over_http)), (200, vec![of_chat]));
    assert_eq!(ids_in(&far.call("tombolo leases t")).len(), 1_000);
    assert_eq!(ids_in(&far.call("tombolo leases t limit 5000")), Vec::from_iter(all.clone()));

    // Revoking each page does not disturb the paging.
    let mut listed = Vec::new();
    let mut page = far.call("tombolo leases t limit 300");
    loop {
        let ids = ids_in(&page);
        assert_eq!(far.call(&format!("tombolo revoke t {}", ids.join(" "))), ids.len());
        listed.extend(ids);
        let Some(after) = page["next"].as_str() else { break };
        page = far.call(&format!("tombolo leases t after {after} limit 300"));
    }
    assert_eq!(listed, Vec::from_iter(all));
    assert_eq!(near.call("tombolo leases t limit 5000"), json!({ "leases": [], "next": null }));
    until("nothing is stored", || servers.iter().all(|server| stored(server, "t") == 0));
}

#[apply(simulated)]
fn wrong_requests_for_leases_say_what_is_wrong() {
    let (_server, mut admin) = server();
    admin.ask(&format!("tombolo create t {ROOMS}"), "+OK|");
    let cases = [
        ("leases default", "owner_down=hide"),
        ("leases missing", "there is no table"),
        ("leases t user nobody", "there is no user 'nobody'"),
        ("leases t after x", "'x' is not a lease id"),
        ("leases t limit 0", "from 1 to"),
        ("leases t limit", "USER name, AFTER id or LIMIT count"),
        ("revoke t 0123456789 x", "'x' is not a lease id"),
    ];
    for (line, part) in cases {
        admin.refused(&format!("tombolo {line}"), &[part]);
    }
}

#[apply(simulated)]
fn an_operator_revokes_the_lease_of_any_user() {
    for consistency in ["eventual", "ordered"] {
        let (servers, mut admins) = declared(&format!("owner_down hide consistency {consistency}"));
        for user in ["chat", "other"] {
            admins[0].ask(&format!("acl setuser {user} {CHAT_RULES}"), "+OK|");
        }
        let mut chat = log_in(&servers[0], "chat", "t");
        let ids = ["a", "b", "c"].map(|key| {
            let id = grant(&mut chat);
            chat.ask(&format!("tombolo with {id} set {key} 1"), "+OK|");
            id
        });
        let mut other = log_in(&servers[1], "other", "t");
        other.ask(&format!("tombolo lease revoke {}", ids[0]), ":0|");
        other.refused(&format!("tombolo revoke t {}", ids[0]), &["NOPERM"]);
        other.refused("tombolo leases t", &["NOPERM"]);
        // Even an operator cannot keep the lease of another user alive.
        admins[1].refused(&format!("tombolo lease renew {}", ids[0]), &["NOLEASE"]);
        chat.ask("dbsize", ":3|");

        admins[1].ask(&format!("tombolo lease revoke {}", ids[0]), ":1|");
        chat.ask("exists a b c", ":2|");
        admins[1].ask(&format!("tombolo revoke t {} {} {}", ids[0], ids[1], ids[1]), ":1|");
        chat.ask("exists a b c", ":1|");
        let request = json!({ "table": "t", "ids": ids });
        let response = web::post(servers[1].http, "/api/v1/leases/revoke", request);
        assert_eq!(response, (200, json!({ "revoked": 1 })));
        until("nothing is stored", || servers.iter().all(|server| stored(server, "t") == 0));
        for id in &ids {
            chat.refused(&format!("tombolo lease renew {id}"), &["NOLEASE"]);
        }
        until("no lease is left", || admins[0].call("tombolo alter t owner_down keep") == "OK");
    }
}

#[apply(simulated)]
fn an_operator_revokes_the_lease_of_a_rust_application() {
    const ONLINE: Definition<'static, Table<String, u32>> =
        Definition::new("online").owner_down(OwnerDown::Hide);
    let (server, mut admin) = server();
    let online = block_on(typed(&server.node).open(ONLINE)).unwrap();
    let lease = online.lease(Duration::from_secs(3)).wait().unwrap();
    online.insert("ada", &1).lease(&lease).wait().unwrap();
    admin.call("hello 3");
    let ids = ids_in(&admin.call("tombolo leases online user default"));
    admin.ask(&format!("tombolo revoke online {}", ids[0]), ":1|");
    assert!(!online.contains("ada"));
    until("the application notices", || !lease.is_held());
}

#[apply(simulated)]
fn the_leases_of_a_deleted_user_end() {
    let (servers, mut admins) = declared(ROOMS);
    admins[0].ask("tombolo create online owner_down hide consistency ordered", "+OK|");
    for user in ["chat", "other"] {
        admins[0].ask(&format!("acl setuser {user} {CHAT_RULES}"), "+OK|");
    }
    let mut chat = log_in(&servers[0], "chat", "t");
    for member in 0..600 {
        join_lobby(&mut chat, &member.to_string());
    }
    chat.ask("select online", "+OK|");
    let id = grant(&mut chat);
    chat.ask(&format!("tombolo with {id} set ada 1"), "+OK|");
    let mut other = log_in(&servers[1], "other", "t");
    let kept = join_lobby(&mut other, "bob");

    // Turning a user off ends no lease.
    admins[1].ask("acl setuser chat off", "+OK|");
    sleep(Duration::from_secs(3));
    admins[1].ask("scard lobby", ":601|");

    admins[1].ask("acl deluser chat", ":1|");
    for admin in &mut admins {
        assert_eq!(admin.call("smembers lobby"), json!(["bob"]));
        assert_eq!(ids_in(&admin.call("tombolo leases t")), [kept.as_str()]);
    }
    until("nothing is stored", || servers.iter().all(|server| stored(server, "online") == 0));
    other.ask(&format!("tombolo lease renew {kept}"), ":3600000|");
}

#[apply(simulated)]
fn a_user_that_is_created_again_has_no_old_lease() {
    let (servers, mut admins) = declared(ROOMS);
    admins[0].ask(&format!("acl setuser chat {CHAT_RULES}"), "+OK|");
    // A pause delays the revocation, so that only the user's number protects the old lease.
    let old = join_lobby(&mut log_in(&servers[0], "chat", "t"), "ada");
    for admin in &mut admins {
        admin.ask("tombolo pause t 60000", "+OK|");
    }
    admins[0].ask("acl deluser chat", ":1|");
    admins[0].ask(&format!("acl setuser chat {CHAT_RULES}"), "+OK|");
    assert_eq!(admins[0].call("tombolo leases t")["leases"][0]["user"], Value::Null);
    assert!(ids_in(&admins[0].call("tombolo leases t user chat")).is_empty());
    for admin in &mut admins {
        admin.ask("tombolo unpause t", "+OK|");
    }
    let mut chat = log_in(&servers[0], "chat", "t");
    chat.refused(&format!("tombolo lease renew {old}"), &["NOLEASE"]);
    let new = join_lobby(&mut chat, "bob");
    until_lobby_is(&mut admins, &["bob"]);
    sleep(Duration::from_secs(3));
    log_in(&servers[1], "chat", "t").ask(&format!("tombolo lease renew {new}"), ":3600000|");
}

#[apply(simulated)]
fn a_lease_that_was_granted_across_a_partition_ends_after_the_heal() {
    let (servers, mut admins) = declared(ROOMS);
    admins[0].ask(&format!("acl setuser chat {CHAT_RULES}"), "+OK|");
    let mut chat = log_in(&servers[1], "chat", "t");
    let before = join_lobby(&mut chat, "ada");
    cut(&servers);
    admins[0].ask("acl deluser chat", ":1|");
    join_lobby(&mut chat, "bob");
    chat.ask(&format!("tombolo lease renew {before}"), ":3600000|");
    join_lobby(&mut admins[1], "eve");
    heal(&servers);
    wait_until_healthy(&servers);
    until_lobby_is(&mut admins, &["eve"]);
    for admin in &mut admins {
        assert_eq!(ids_in(&admin.call("tombolo leases t")).len(), 1);
    }
}

#[test]
fn the_leases_of_a_user_from_the_acl_file_end_when_a_load_removes_the_user() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("users.acl");
    let other_line = format!("user other {CHAT_RULES}\n");
    let both_lines = format!("{other_line}user chat {CHAT_RULES}\n");
    let server = Server::start(settings_with_users(&path, &both_lines));
    let mut admin = server.connect();
    admin.ask(&format!("tombolo create t {ROOMS}"), "+OK|");
    admin.ask("select t", "+OK|");
    join_lobby(&mut log_in(&server, "chat", "t"), "ada");
    let kept = join_lobby(&mut log_in(&server, "other", "t"), "bob");
    for users in [&other_line, &both_lines] {
        std::fs::write(&path, users).unwrap();
        admin.ask("acl load", "+OK|");
        assert_eq!(admin.call("smembers lobby"), json!(["bob"]));
    }
    // `ACL LOAD` has copied this user from the file into the cluster. The user still owns its
    // lease.
    log_in(&server, "other", "t").ask(&format!("tombolo lease renew {kept}"), ":3600000|");
}

#[test]
fn a_lease_of_a_user_that_a_node_does_not_know_stays() {
    let dir = tempfile::tempdir().unwrap();
    let with_chat = settings_with_users(&dir.path().join("1"), &format!("user chat {CHAT_RULES}"));
    let one = Server::start(with_chat);
    let two = Server::named("n2", &[&one], RespSettings::default(), true);
    let servers = [one, two];
    wait_until_healthy(&servers);
    let mut admin = servers[1].connect();
    admin.call("hello 3");
    admin.ask(&format!("tombolo create t {ROOMS}"), "+OK|");
    admin.ask("select t", "+OK|");
    let serves_t = |server: &Server| server.node.raw_table("t").is_some_and(|it| it.is_writable());
    until("both nodes have the table", || servers.iter().all(serves_t));
    join_lobby(&mut log_in(&servers[0], "chat", "t"), "ada");
    until("the member is here", || admin.call("scard lobby") == 1);
    // A deletion makes the node look for leases to end.
    admin.ask("acl setuser gone", "+OK|");
    admin.ask("acl deluser gone", ":1|");
    assert_eq!(admin.call("tombolo leases t")["leases"][0]["user"], Value::Null);
    admin.ask("scard lobby", ":1|");
}
