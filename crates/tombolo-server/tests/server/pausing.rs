//! Tables that are paused over the Redis protocol.

use crate::support::{Client, Server, until};
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

#[apply(simulated)]
fn writes_wait_until_the_last_pause_ends_and_are_made_in_order() {
    let server = Server::start(RespSettings::default());
    let mut operator = server.connect();
    let mut writer = server.connect();
    operator.ask("set k 0", "+OK|");
    operator.ask("tombolo pause default 60000", "+OK|");
    operator.ask("tombolo pause default 60000", "+OK|");
    writer.send("set k 1\r\nget k\r\ndel k\r\nset k 2\r\nflushdb\r\nset k 3\r\nget k\r\n");
    operator.ask("get k", "$1|0|");
    operator.ask("tombolo unpause default", "+OK|");
    operator.ask("get k", "$1|0|");
    operator.ask("tombolo unpause default", "+OK|");
    writer.expect("+OK\r\n$1\r\n1\r\n:1\r\n+OK\r\n+OK\r\n+OK\r\n$1\r\n3\r\n");
    operator.ask("get k", "$1|3|");
}

#[apply(simulated)]
fn a_pause_ends_with_its_connection() {
    let server = Server::start(RespSettings::default());
    let mut operator = server.connect();
    let mut writer = server.connect();
    operator.ask("tombolo pause default 60000", "+OK|");
    writer.send("set k 1\r\n");
    drop(operator);
    writer.expect("+OK\r\n");
    let mut operator = server.connect();
    operator.ask("tombolo pause default 60000", "+OK|");
    operator.ask("reset", "+RESET|");
    operator.ask("set k 2", "+OK|");
}

#[apply(simulated)]
fn a_pause_ends_after_its_time() {
    let server = Server::start(RespSettings::default());
    let mut operator = server.connect();
    operator.ask("tombolo pause default 50", "+OK|");
    server.connect().ask("set k 1", "+OK|");
    operator.ask("set k 2", "+OK|");
    for time in ["0", "-1", "600001", "soon"] {
        operator.refused(&format!("tombolo pause default {time}"), &["1 to 600000 milliseconds"]);
    }
}

#[apply(simulated)]
fn invalid_pauses_are_refused_without_effect() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.refused("tombolo unpause default", &["this connection has not paused table"]);
    client.refused("tombolo pause nothing 60000", &["there is no table \"nothing\""]);
    client.ask("tombolo pause default 60000", "+OK|");
    client.refused("set k 1", &["this connection has paused the table", "UNPAUSE"]);
    let other = &mut server.connect();
    other.refused("tombolo unpause default", &["this connection has not paused table"]);
    client.ask("get k", "$-1|");
    until("the status shows it", || {
        let status = client.call("tombolo status").to_string();
        status.contains("table default is paused on this node") || status.contains("\"guards\",1")
    });
    client.ask("tombolo unpause default", "+OK|");
    client.ask("set k 1", "+OK|");
}

#[apply(simulated)]
fn after_a_pause_a_command_waits_as_usual() {
    let server = Server::start(RespSettings::default());
    let mut operator = server.connect();
    let blocked = |operator: &mut Client, count: usize| {
        let clients = operator.call("info clients");
        clients.as_str().unwrap().contains(&format!("blocked_clients:{count}\r\n"))
    };
    operator.ask("client pause 600000 write", "+OK|");
    let mut waiting = server.connect();
    waiting.send("get k\r\nblpop list 0\r\n");
    // The pause does not delay the replies to earlier commands.
    waiting.expect("$-1\r\n");
    until("the command waits", || blocked(&mut operator, 1));
    operator.ask("client unpause", "+OK|");
    operator.ask("set k 1", "+OK|");
    drop(waiting);
    until("the client has gone", || blocked(&mut operator, 0));
    operator.ask("rpush list a", ":1|");
    operator.ask("llen list", ":1|");
}

#[apply(simulated)]
fn a_client_can_leave_during_a_pause() {
    let server = Server::start(RespSettings::default());
    server.connect().ask("client pause 600000", "+OK|");
    let mut client = server.connect();
    client.ask("quit", "+OK|");
    client.expect_end();
}

#[apply(simulated)]
fn clients_of_a_node_wait_for_the_end_of_their_pause() {
    let server = Server::start(RespSettings::default());
    let mut operator = server.connect();
    let mut writer = server.connect();
    operator.ask("client pause 600000 write", "+OK|");
    writer.ask("get k", "$-1|");
    writer.send("set k 1\r\n");
    until("the write waits", || {
        let clients = operator.call("info clients");
        clients.as_str().unwrap().contains("blocked_clients:1")
    });
    operator.ask("get k", "$-1|");
    operator.ask("client unpause", "+OK|");
    writer.expect("+OK\r\n");
    operator.refused("client pause x", &["not an integer"]);
    operator.refused("client pause 1 nonsense", &["must be WRITE or ALL"]);
}
