//! The queued work of a killed client is cancelled, wherever it waits.
//!
//! Suppose that a write waits at a busy leader, and an operator kills its client or deletes its
//! user. The write must not run afterwards. The tests keep the leader busy with a long call, queue
//! writes through each node, and kill their clients.

use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

use crate::support::{Client, Server, pair, strict_trio, trio, trio_with, until};
use tombolo_node::{Ack, Call};
use tombolo_server::resp::RespSettings;

/// One write for each path by which a write can reach the leader.
const WRITES: [&str; 5] = [
    "set a 1",
    "incr b\r\nincr c",
    "multi\r\nset d 1\r\nexec",
    "eval \"redis.call('set', 'e', 1)\" 0",
    "flushdb",
];

/// Calls `meanwhile` while a long call keeps the leader of database 0 busy.
fn while_busy(servers: &[Server], meanwhile: impl FnOnce()) {
    let (begins, has_begun) = mpsc::channel();
    let mut holds = Vec::new();
    for server in servers {
        let (hold, released) = mpsc::channel::<()>();
        holds.push(hold);
        let released = Mutex::new(released);
        let begins = begins.clone();
        server.node.set_procedure("busy", move |at, _| {
            let _ = begins.send(());
            let wait = || released.lock().unwrap().recv_timeout(Duration::from_millis(50));
            // Check the meter regularly, because the node cancels a call that makes no progress.
            while wait() == Err(mpsc::RecvTimeoutError::Timeout) {
                at.meter().unwrap().check(0);
            }
            Vec::new()
        });
    }
    let table = servers[0].node.raw_table("default").unwrap();
    let busy = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let call = Call { procedure: "busy", long: true, ..Call::default() };
        runtime.block_on(table.call(call, Ack::All, Duration::from_secs(30))).unwrap();
    });
    has_begun.recv().unwrap();
    meanwhile();
    drop(holds);
    busy.join().unwrap();
}

/// Waits until the leader has received everything that the nodes have sent so far. Each node writes
/// to another table, and that write follows the earlier requests on the same link.
fn flush_links(servers: &[Server]) {
    for server in servers {
        let mut client = server.connect();
        client.ask("select 1", "+OK|");
        for _ in 0..20 {
            assert!(client.call("incr n").is_number());
        }
    }
}

fn send_writes(server: &Server, user: &str) -> [Client; 5] {
    WRITES.map(|write| {
        let mut client = server.connect_as(user, "pw");
        client.send(format!("{write}\r\n"));
        client
    })
}

fn post_write(server: &Server) -> Client {
    let mut client = Client::connect(server.http);
    client.stream.set_limit(Duration::from_secs(30));
    client.send(
        "POST /api/v1/records/set?table=default&key=f&value=1 HTTP/1.1\r\n\
         Authorization: Bearer deleted:pw\r\n\r\n",
    );
    client
}

fn only_the_writes_of_clients_that_left_by_themselves_are_made(servers: &[Server]) {
    let mut admin = servers[0].connect();
    admin.ask("set left 0", "+OK|");
    let users = ["killed", "deleted", "replaced"];
    for user in users {
        admin.ask(&format!("acl setuser {user} on >pw ~* +@all"), "+OK|");
    }
    flush_links(servers);
    while_busy(servers, || {
        let mut clients = Vec::new();
        for server in servers {
            clients.extend(users.iter().flat_map(|user| send_writes(server, user)));
            server.connect().send("incr left\r\n");
        }
        let posts: Vec<_> = servers.iter().map(post_write).collect();
        flush_links(servers);
        for server in servers {
            assert_eq!(server.connect().call("client kill user killed"), WRITES.len());
        }
        admin.ask("acl deluser deleted replaced", ":2|");
        admin.ask("acl setuser replaced on >other ~* +@all", "+OK|");
        clients.iter_mut().for_each(Client::expect_end);
        for mut post in posts {
            assert!(post.line().starts_with("HTTP/1.1 40"));
        }
        flush_links(servers);
    });
    until("the others are served", || admin.call("incrby left 0") == servers.len());
    admin.ask("keys *", "*1|$4|left|");
}

/// Returns settings under which no queued write times out before its client is killed.
fn with_long_ack_timeout() -> RespSettings {
    RespSettings { ack_timeout: Duration::from_secs(30), ..RespSettings::default() }
}

#[test]
fn an_ordered_table_drops_the_queued_writes_of_killed_clients_and_deleted_users() {
    only_the_writes_of_clients_that_left_by_themselves_are_made(&trio_with(
        &with_long_ack_timeout(),
    ));
}

#[test]
fn a_strict_table_drops_the_queued_writes_of_killed_clients_and_deleted_users() {
    let dir = tempfile::tempdir().unwrap();
    let servers = strict_trio(dir.path(), with_long_ack_timeout());
    only_the_writes_of_clients_that_left_by_themselves_are_made(&servers);
}

#[test]
fn a_write_is_dropped_although_large_ones_of_other_clients_wait_behind_it() {
    let servers = pair();
    let [mut admin, mut killed, mut bystander] = [(); 3].map(|()| servers[1].connect());
    let id = killed.call("client id");
    flush_links(&servers);
    while_busy(&servers, || {
        killed.send("incr dropped\r\n");
        flush_links(&servers);
        let received = || servers[0].node.memory().clients;
        let before = received();
        bystander.command(&[&b"SET"[..], b"large", &vec![b'v'; 5 << 20]]);
        until("the leader has it", || received() > before + (4 << 20));
        admin.ask(&format!("client kill id {id}"), ":1|");
        killed.expect_end();
        flush_links(&servers);
    });
    bystander.expect("+OK\r\n");
    admin.ask("keys *", "*1|$5|large|");
}

#[test]
fn a_long_call_through_a_relay_does_not_run_again_for_each_attempt() {
    let [leader, _relay, far] = &trio();
    leader.node.admin().cut("n3").unwrap();
    far.node.admin().cut("n1").unwrap();
    until("the link is gone", || far.node.status().links.len() == 1);
    until("requests are relayed", || far.connect().call("incr n").is_number());
    let (begins, runs) = mpsc::channel();
    leader.node.set_procedure("slow", move |at, _| {
        let _ = begins.send(());
        // The call takes 1.8 s. The requester repeats its request after one second, and again after
        // three.
        for _ in 0..36 {
            thread::sleep(Duration::from_millis(50));
            at.meter().unwrap().check(0);
        }
        Vec::new()
    });
    let table = far.node.raw_table("default").unwrap();
    let call = Call { procedure: "slow", long: true, ..Call::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(table.call(call, Ack::Local, Duration::from_secs(30))).unwrap();
    // Allow a second run, because a repeated request may cross the reply on its way.
    assert!(runs.try_iter().count() <= 2);
}
