//! WATCH, on the leader and on other nodes.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use crate::support::{Client, Server, pair};

/// The transactions that a changed key must stop: one that writes, one that reads, an empty one.
const BODIES: [&[&str]; 3] = [&["set out 1"], &["get out"], &[]];

/// Sends a transaction. Returns false if EXEC replies nil.
fn exec(client: &mut Client, body: &[&str]) -> bool {
    client.ask("multi", "+OK|");
    body.iter().for_each(|line| client.ask(line, "+QUEUED|"));
    client.send("exec\r\n");
    let head = client.line();
    assert!(head.starts_with('*'), "{head}");
    let is_done = head != "*-1";
    body.iter().filter(|_| is_done).for_each(|_| drop(client.reply()));
    is_done
}

#[test]
fn a_key_that_came_and_went_has_changed() {
    let servers = pair();
    for (watcher, writer) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let [mut watcher, mut writer] = [watcher, writer].map(|node| servers[node].connect());
        for body in BODIES {
            for (comes, goes) in
                [("set k v", "del k"), ("sadd k m", "srem k m"), ("incr k", "del k")]
            {
                watcher.ask("watch k", "+OK|");
                writer.call(comes);
                writer.ask(goes, ":1|");
                assert!(!exec(&mut watcher, body), "{comes}, {goes}, then {body:?}");
                watcher.ask("watch k", "+OK|");
                assert!(exec(&mut watcher, body), "nothing has changed before {body:?}");
            }
        }
    }
}

#[test]
fn a_key_that_came_and_went_in_one_request_has_changed() {
    let servers = pair();
    let script = "redis.call('set',KEYS[1],1);return(redis.call('del',KEYS[1]))";
    for (watcher, writer) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let [mut watcher, mut writer] = [watcher, writer].map(|node| servers[node].connect());
        for (lines, replies) in [
            ("set k v\r\ndel k", "+OK|:1|"),
            ("incr k\r\ndel k", ":1|:1|"),
            ("lpush k v\r\nrpop k", ":1|$1|v|"),
            ("zadd k 1 m\r\nzincrby k 1 m\r\nzrem k m", ":1|$1|2|:1|"),
            ("multi\r\nhset k f v\r\nhdel k f\r\nexec", "+OK|+QUEUED|+QUEUED|*2|:1|:1|"),
            (&format!("eval \"{script}\" 1 k"), ":1|"),
        ] {
            watcher.ask("watch k", "+OK|");
            writer.ask(lines, replies);
            assert!(!exec(&mut watcher, &["set out 1"]), "{lines}");
            watcher.ask("exists k", ":0|");
        }
    }
}

#[test]
fn keys_of_several_databases_are_watched_together() {
    let servers = pair();
    let [mut writer, mut watcher] = servers.each_ref().map(Server::connect);
    for changed in [0, 1] {
        for body in BODIES {
            watcher.ask("select 1\r\nwatch k\r\nselect 0\r\nwatch k", "+OK|+OK|+OK|+OK|");
            writer.ask(&format!("select {changed}\r\nset k v"), "+OK|+OK|");
            writer.ask("del k", ":1|");
            assert!(!exec(&mut watcher, body), "database {changed}, then {body:?}");
        }
    }
}

#[test]
fn writes_to_other_keys_stop_no_transaction() {
    let servers = pair();
    let mut watchers = servers.each_ref().map(Server::connect);
    watchers.iter_mut().for_each(|client| client.ask("watch missing", "+OK|"));
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let busy = scope.spawn(|| {
            let mut client = servers[1].connect();
            while !is_over.load(Relaxed) {
                client.ask("watch missing own", "+OK|");
                assert!(exec(&mut client, &["incr own"]));
            }
        });
        let mut writer = servers[0].connect();
        for round in (0..100).take_while(|_| !busy.is_finished()) {
            writer.send((0..500).map(|key| format!("set {round}:{key} v\r\n")).collect::<String>());
            writer.expect("+OK\r\n".repeat(500));
        }
        is_over.store(true, Relaxed);
    });
    assert!(watchers.iter_mut().all(|client| exec(client, &["set out 1"])));
}
