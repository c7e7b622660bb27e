//! Ten thousand connections at once, or as many as the limit on open files permits.

use std::{
    env, fs,
    process::{Command, Output},
};

use crate::support::{Client, Server};
use tombolo_server::resp::RespSettings;

const WANTED: usize = 10_000;
/// Number of file descriptors that the process needs besides those of the connections.
const RESERVED_FILES: usize = 200;
/// Limit of resident memory for an idle connection, including its task.
const BYTES_EACH: usize = 8 * 1024;
/// Environment variable with the address and number of connections for the client process.
const TARGET: &str = "TOMBOLO_TEST_CROWD";
/// Environment variable that is set in the process of the server.
const ALONE: &str = "TOMBOLO_TEST_ALONE";

/// Memory and open files count per process, so the server and the clients each get their own.
#[test]
fn ten_thousand_idle_connections_take_little_memory() {
    if env::var_os(ALONE).is_none() {
        let mut server = only("ten_thousand_idle_connections_take_little_memory");
        return assert_passed(&server.env(ALONE, "1").output().unwrap());
    }
    let permitted = open_files_limit().saturating_sub(RESERVED_FILES);
    let count = WANTED.min(permitted);
    if count < WANTED {
        println!("only {count} connections: the limit on open files (ulimit -n) permits no more");
    }
    let server = Server::start(RespSettings::default());
    let mut first = server.connect();
    first.ask("set greeting hello", "+OK|");
    let before = resident_bytes();
    let clients = only("crowd")
        .env(TARGET, format!("{} {count}", server.address))
        .stdout(std::process::Stdio::piped())
        .stdin(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    // The server counts this connection, too.
    while connected(&mut first) <= count {
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    let each = resident_bytes().saturating_sub(before) / count;
    println!("{count} idle connections take {each} bytes each");
    assert!(each < BYTES_EACH, "an idle connection takes {each} bytes");
    // The end of its input tells the client process to use all connections, and to exit.
    assert_passed(&clients.wait_with_output().unwrap());
}

/// Returns the command that runs one test of this module in a process of its own.
fn only(test: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", &format!("many_connections::{test}"), "--nocapture"]);
    command
}

fn assert_passed(output: &Output) {
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("ok. 1 passed"), "{text}");
}

/// The client process. Does nothing when it runs as an ordinary test.
#[test]
fn crowd() {
    let Ok(target) = env::var(TARGET) else { return };
    let (address, count) = target.split_once(' ').unwrap();
    let connect = |_| Client::connect(address.parse().unwrap());
    let mut clients: Vec<Client> = (0..count.parse().unwrap()).map(connect).collect();
    clients.iter_mut().for_each(|client| client.ask("ping", "+PONG|"));
    std::io::stdin().read_line(&mut String::new()).unwrap();
    clients.iter_mut().for_each(|client| client.send("get greeting\r\n"));
    clients.iter_mut().for_each(|client| client.expect("$5\r\nhello\r\n"));
}

fn connected(client: &mut Client) -> usize {
    client.send("info clients\r\n");
    let info = String::from_utf8(client.bulk()).unwrap();
    let line = info.lines().find_map(|line| line.strip_prefix("connected_clients:"));
    line.unwrap().parse().unwrap()
}

fn open_files_limit() -> usize {
    let limits = fs::read_to_string("/proc/self/limits").unwrap();
    let line = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    line.split_whitespace().nth(3).unwrap().parse().unwrap_or(usize::MAX)
}

fn resident_bytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<usize>().unwrap() * 1024
}
