//! Commands that wait: WAIT for writes of the leader, and blocking pops.

use crate::support::trio_with;
use tombolo_node::Ack;

use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

#[apply(simulated)]
fn wait_counts_the_nodes_that_have_an_increment_of_the_leader() {
    let servers = trio_with(&RespSettings { ack: Ack::Local, ..RespSettings::default() });
    let mut client = servers[1].connect();
    client.ask("tombolo receipt", "$-1|");
    client.ask("incr count", ":1|");
    client.ask("wait 2 20000", ":2|");
    assert!(client.call("tombolo receipt").is_array(), "it is the connection's write");

    // While its table is paused, the third node applies no writes.
    let table = servers[2].node.raw_table("default").unwrap();
    let pause = table.pause();
    client.ask("incr count", ":2|");
    client.ask("wait 2 50", ":1|");
    drop(pause);
    client.ask("wait 2 20000", ":2|");
}

#[apply(simulated)]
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
