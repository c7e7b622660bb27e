//! Commands that wait: WAIT for writes of the leader, and blocking pops.

use std::sync::mpsc;
use std::thread;

use crate::support::{Server, whole};
use tombolo::Ack;
use tombolo::raw::Change;
use tombolo_server::resp::Settings;

#[test]
fn wait_counts_the_nodes_that_have_an_increment_of_the_leader() {
    let settings = Settings { ack: Ack::Local, ..Settings::default() };
    let first = Server::start(settings.clone());
    let second = Server::named("n2", &[&first], settings.clone(), false);
    let third = Server::named("n3", &[&first], settings, false);
    let servers = [first, second, third];
    whole(&servers);
    let mut client = servers[1].connect();
    client.ask("tombolo receipt", "$-1|");
    client.ask("incr count", ":1|");
    client.ask("wait 2 20000", ":2|");
    assert!(client.call("tombolo receipt").is_array(), "it is the connection's write");

    // While its table is locked, the third node takes in nothing.
    let table = servers[2].node.raw_table("default").unwrap();
    let (holds, held) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let holder = thread::spawn(move || {
        table.decide(b"held", |_| {
            holds.send(()).unwrap();
            released.recv().unwrap();
            (Change::Keep, ())
        })
    });
    held.recv().unwrap();
    client.ask("incr count", ":2|");
    client.ask("wait 2 50", ":1|");
    release.send(()).unwrap();
    holder.join().unwrap().unwrap();
    client.ask("wait 2 20000", ":2|");
}

#[test]
fn a_pop_does_not_go_to_a_client_that_left_with_a_command_behind_it() {
    let servers = crate::support::pair();
    for server in &servers {
        let mut producer = server.connect();
        let mut worker = server.connect();
        worker.send("brpop jobs 0\r\n");
        crate::support::until("it waits", || {
            producer.info("clients").contains("blocked_clients:1")
        });
        worker.send("quit\r\n");
        producer.ask("ping", "+PONG|");
        drop(worker);
        producer.ask("ping", "+PONG|");
        producer.ask("lpush jobs one", ":1|");
        crate::support::until("it left", || producer.info("clients").contains("blocked_clients:0"));
        producer.ask("rpop jobs", "$3|one|");
    }
}
