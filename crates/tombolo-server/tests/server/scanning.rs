//! SCAN through a load balancer: each call reaches another node.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use crate::support::{Client, Server, encode, until, wait_until_healthy};
use tombolo_server::resp::RespSettings;

const STAYING: usize = 1_000;

/// Scans the selected table, with each call on the next client in turn. Returns the keys that the
/// test never deletes.
fn scan(clients: &mut [Client], count: usize) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let mut cursor = "0".to_owned();
    let mut turn = 0;
    loop {
        let response = clients[turn].call(&format!("scan {cursor} match stays:* count {count}"));
        let keys = response[1].as_array().unwrap();
        seen.extend(keys.iter().map(|key| key.as_str().unwrap().to_owned()));
        cursor = response[0].as_str().unwrap().to_owned();
        turn = (turn + 1) % clients.len();
        if cursor == "0" {
            return seen;
        }
    }
}

/// Writes and deletes other keys until `over` is set.
fn disturb(server: &Server, table: &str, over: &AtomicBool) {
    let mut client = server.connect();
    let node = server.address.port();
    client.ask(&format!("select {table}"), "+OK|");
    for round in 0.. {
        for number in 0..200 {
            let key = format!("passing:{node}:{round}:{number}").into_bytes();
            client.send(encode(&[b"SET", &key, b"v"]));
            client.send(encode(&[b"DEL", &key]));
        }
        client.expect("+OK\r\n:1\r\n".repeat(200));
        if over.load(Ordering::Relaxed) {
            return;
        }
    }
}

#[test]
fn a_scan_over_all_nodes_returns_every_key_that_stays() {
    let one = Server::start(RespSettings::default());
    let two = Server::named("n2", &[&one], RespSettings::default(), false);
    let three = Server::named("n3", &[&one], RespSettings::default(), false);
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    servers[0].connect().ask("tombolo create plain", "+OK|");
    for table in ["default", "plain"] {
        let mut clients = servers.each_ref().map(Server::connect);
        until("the table is on every node", || {
            clients.iter_mut().all(|client| client.call(&format!("select {table}")) == "OK")
        });
        for number in 0..STAYING {
            let key = format!("stays:{number}").into_bytes();
            clients[number % 3].command(&[b"SET", &key, b"v"]);
        }
        for (index, client) in clients.iter_mut().enumerate() {
            client.expect("+OK\r\n".repeat((STAYING + 2 - index) / 3));
        }
        let over = AtomicBool::new(false);
        thread::scope(|scope| {
            for server in &servers {
                scope.spawn(|| disturb(server, table, &over));
            }
            let found = [10, 1, 333, 10].map(|count| scan(&mut clients, count).len());
            over.store(true, Ordering::Relaxed);
            assert_eq!(found, [STAYING; 4], "in table {table}");
        });
    }
}

/// In tables that can have collections, the record keys of elements begin with these bytes.
#[test]
fn an_application_may_begin_keys_with_any_bytes() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("tombolo create bytes policy last_writer_wins", "+OK|");
    client.ask("select bytes", "+OK|");
    server.node.raw_table("bytes").unwrap().insert(b"\xffT\xffkey", b"v", None).unwrap();
    client.send("keys *\r\n");
    client.expect(b"*1\r\n$6\r\n\xffT\xffkey\r\n");
    client.send("randomkey\r\n");
    client.expect(b"$6\r\n\xffT\xffkey\r\n");
}
