//! Tests of rule "Slow peers", with nodes that are suspended by SIGSTOP and resumed by SIGCONT.
//!
//! A suspended node must not block the writers on other nodes. When it resumes, it must not serve
//! stale values, nor report a key as expired whose TTL was extended meanwhile.

use std::io::{BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;
use tombolo_cli::client::{Batch, Reply};

use crate::common::{Node, WAIT_TIMEOUT, trio, wait_until, wait_until_equal, wait_until_healthy};

/// Flags with which no link ends during a test.
const LONG_NODE_TIMEOUTS: [&str; 4] = ["--node-timeout", "10m", "--suspicion-timeout", "10m"];

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

fn bulk(text: &str) -> Reply {
    Reply::Bulk(Some(text.into()))
}

/// Starts three nodes, and waits until the first one leads. Choosing the leader needs all three
/// nodes, so it must happen before one is suspended.
fn trio_with_leader(arguments: &[&str]) -> [Node; 3] {
    let nodes = trio(arguments);
    assert_eq!(nodes[0].call(&["SET", "led", "yes"]), ok());
    nodes
}

/// A connection whose replies are read later, or never.
struct PipelinedClient(BufReader<TcpStream>);

impl PipelinedClient {
    /// Connects without sending anything, so this also works while the node is suspended.
    fn new(node: &Node) -> PipelinedClient {
        let stream = TcpStream::connect(node.resp()).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        PipelinedClient(BufReader::new(stream))
    }

    /// Connects, and waits until the node serves the connection.
    fn served(node: &Node) -> PipelinedClient {
        let mut client = PipelinedClient::new(node).send(&["PING"]);
        client.reply();
        client
    }

    fn send(mut self, lines: &[&str]) -> PipelinedClient {
        for line in lines {
            self.0.get_mut().write_all(Batch::of(line.split(' ')).bytes()).unwrap();
        }
        self
    }

    fn reply(&mut self) -> Reply {
        Reply::read(&mut self.0).unwrap()
    }
}

/// Subscribes to the `expired` events of database 0.
fn listen_for_expiries(node: &Node) -> PipelinedClient {
    assert_eq!(node.call(&["CONFIG", "SET", "notify-keyspace-events", "Ex"]), ok());
    let mut listener = PipelinedClient::new(node).send(&["SUBSCRIBE __keyevent@0__:expired"]);
    listener.reply();
    listener
}

/// Returns the key of the next event, or `None` if the node has closed the connection.
fn next_expired(listener: &mut PipelinedClient) -> Option<Reply> {
    match Reply::read(&mut listener.0) {
        Ok(Reply::Array(mut message)) => message.pop(),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => None,
        other => panic!("{other:?}"),
    }
}

/// Gives `count` keys a TTL of 8 s on `nodes[0]`, and suspends `nodes[1]`. After `meanwhile`, each
/// key gets a value of `size` bytes without a TTL. `nodes[1]` wakes after the old deadlines, and
/// must announce none of them. It may disconnect its subscriber if it has skipped writes.
fn persist_during_pause(nodes: &[Node], count: usize, size: usize, meanwhile: impl FnOnce()) {
    let mut listener = listen_for_expiries(&nodes[1]);
    let script = "for key = 1, ARGV[1] do redis.call('SET', key, unpack(ARGV, 2)) end";
    let set_all = format!("{count}");
    let reply = nodes[0].call(&["EVAL", script, "0", &set_all, "old", "EX", "8"]);
    assert_eq!(reply.error(), None);
    assert_eq!(nodes[0].call(&["SET", "dead", "old", "EX", "8"]), ok());
    wait_until("the keys have arrived", || nodes[1].call(&["GET", "dead"]) == bulk("old"));
    nodes[1].process.signal(Signal::STOP);
    meanwhile();
    let reply = nodes[0].call(&["EVAL", script, "0", &set_all, &"x".repeat(size)]);
    assert_eq!(reply.error(), None);
    wait_until("the deadlines have passed", || {
        nodes[0].call(&["GET", "dead"]) == Reply::Bulk(None)
    });
    nodes[1].process.signal(Signal::CONT);
    let first = next_expired(&mut listener);
    assert!(first.is_none() || first == Some(bulk("dead")), "{first:?} is not expired");
    // Once the sync has ended, the node announces expiries again.
    wait_until("the sync has ended", || {
        let mut listener = listen_for_expiries(&nodes[1]);
        assert_eq!(nodes[1].call(&["SET", "last", "x", "PX", "100"]), ok());
        let mut keys = std::iter::from_fn(|| next_expired(&mut listener));
        let key = keys.find(|key| *key != bulk("dead"));
        assert!(key.is_none() || key == Some(bulk("last")), "{key:?} is not expired");
        key.is_some()
    });
}

/// Starts the nodes `n1` and `n2` with common flags, and each in its zone.
fn pair(zones: [&str; 2], flags: &[&str]) -> [Node; 2] {
    let one = Node::start("n1", &[&["--zone", zones[0]], flags].concat());
    one.wait_until_ready();
    let two = Node::start("n2", &[&["--zone", zones[1], "--join", &one.cluster()], flags].concat());
    let nodes = [one, two];
    wait_until_healthy(&nodes);
    nodes
}

fn wait_until_unlinked(node: &Node) {
    wait_until("the link has ended", || node.status().is_some_and(|view| view.links.is_empty()));
}

/// Writes on the two other nodes while `nodes[2]` is suspended, and reads there as it wakes.
/// `meanwhile` runs before the writes.
fn read_while_waking(nodes: &[Node; 3], meanwhile: impl FnOnce()) {
    assert_eq!(nodes[0].call(&["MSET", "a", "old", "b", "old"]), ok());
    let early = PipelinedClient::served(&nodes[2]);
    nodes[2].process.signal(Signal::STOP);
    meanwhile();
    assert_eq!(nodes[0].call(&["SET", "a", "new"]), ok());
    assert_eq!(nodes[1].call(&["SET", "b", "new"]), ok());
    let readers = [early, PipelinedClient::new(&nodes[2])].map(|it| it.send(&["GET a", "GET b"]));
    nodes[2].process.signal(Signal::CONT);
    for mut reader in readers {
        assert_eq!([reader.reply(), reader.reply()], [bulk("new"), bulk("new")]);
    }
}

#[test]
fn writers_skip_a_suspended_follower_that_stays_linked_and_it_shows_their_writes() {
    let nodes = trio_with_leader(&LONG_NODE_TIMEOUTS);
    read_while_waking(&nodes, || {});
    nodes[0].process.wait_for_output("writes wait for its acknowledgement again");
    assert!(!nodes[0].process.output().contains("no reply for"));
}

#[test]
fn a_follower_whose_links_timed_out_syncs_before_it_replies() {
    let nodes = trio_with_leader(&[]);
    let has_one_link = |node: &Node| node.status().is_some_and(|view| view.links.len() == 1);
    read_while_waking(&nodes, || {
        wait_until("its links have timed out", || nodes[..2].iter().all(has_one_link));
    });
}

#[test]
fn a_backup_of_a_node_that_wakes_has_the_writes_that_it_missed() {
    let nodes = trio_with_leader(&[]);
    nodes[2].process.signal(Signal::STOP);
    let has_one_link = |node: &Node| node.status().is_some_and(|view| view.links.len() == 1);
    wait_until("its links have timed out", || nodes[..2].iter().all(has_one_link));
    assert_eq!(nodes[0].call(&["SET", "k", "meanwhile"]), ok());
    let mut backup = TcpStream::connect(nodes[2].http()).unwrap();
    backup.write_all(b"GET /api/v1/backup HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    nodes[2].process.signal(Signal::CONT);
    let mut response = Vec::new();
    backup.read_to_end(&mut response).unwrap();
    let response = String::from_utf8_lossy(&response);
    assert!(response.contains("meanwhile"), "{response}");
}

#[test]
fn a_node_that_wakes_serves_while_another_stays_suspended() {
    let nodes = trio_with_leader(&LONG_NODE_TIMEOUTS);
    nodes[1..].iter().for_each(|node| node.process.signal(Signal::STOP));
    assert_eq!(nodes[0].call(&["SET", "k", "v"]), ok());
    nodes[1].process.signal(Signal::CONT);
    assert_eq!(nodes[1].call(&["GET", "k"]), bulk("v"));
}

#[test]
fn a_node_that_wakes_runs_only_the_commands_of_clients_that_still_wait() {
    let nodes = trio_with_leader(&LONG_NODE_TIMEOUTS);
    let blocked = PipelinedClient::served(&nodes[2]).send(&["BLPOP jobs 0"]);
    wait_until("it is blocked", || {
        let info = nodes[2].call(&["INFO", "clients"]);
        matches!(info, Reply::Bulk(Some(text)) if text.contains("blocked_clients:1"))
    });
    let [single, transaction, waiting] = [(); 3].map(|()| PipelinedClient::served(&nodes[2]));
    nodes[2].process.signal(Signal::STOP);
    // This write gets its reply only once the leader has stopped waiting for the suspended node. So
    // the pause is long enough for that node to notice it.
    assert_eq!(nodes[0].call(&["RPUSH", "others", "x"]), Reply::Integer(1));
    drop(blocked);
    drop(single.send(&["SET state old"]));
    drop(transaction.send(&["MULTI", "SET state old", "LPOP jobs", "EXEC"]));
    // Open so many connections that the node accepts the last ones only after it has caught up.
    (0..400)
        .for_each(|_| drop(PipelinedClient::new(&nodes[2]).send(&["SET state old", "LPOP jobs"])));
    let mut waiting = waiting.send(&["INCR count"]);
    assert_eq!(nodes[0].call(&["SET", "state", "new"]), ok());
    assert_eq!(nodes[0].call(&["RPUSH", "jobs", "j"]), Reply::Integer(1));
    nodes[2].process.signal(Signal::CONT);
    assert_eq!(waiting.reply(), Reply::Integer(1));
    wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    assert_eq!(nodes[2].call(&["GET", "state"]), bulk("new"));
    assert_eq!(nodes[2].call(&["LLEN", "jobs"]), Reply::Integer(1));
}

/// Suspends the follower `nodes[2]` until keys of all kinds have passed their first deadlines, and
/// extends their TTLs meanwhile. Returns the expiries that a subscriber on that node then gets.
fn expiries_after_pause(nodes: &[Node; 3], may_wake: impl Fn() -> bool) -> Vec<Reply> {
    let call = |line: &str| nodes[0].call(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(call("CONFIG SET notify-keyspace-events Exh"), ok());
    assert_eq!(call("TOMBOLO CREATE rooms OWNER_DOWN hide INDEX 4"), ok());
    let in_rooms = |node: &Node, line: &str| {
        let mut client = PipelinedClient::new(node).send(&["SELECT 4", line]);
        client.reply();
        client.reply()
    };
    let Reply::Bulk(Some(lease)) = in_rooms(&nodes[0], "TOMBOLO LEASE GRANT 8000") else {
        panic!("no lease")
    };
    let renew = || {
        assert_eq!(call("PEXPIRE string 8000"), Reply::Integer(1));
        assert_eq!(call("PEXPIRE set 8000"), Reply::Integer(1));
        call("HPEXPIRE hash 8000 FIELDS 1 f");
        let term = in_rooms(&nodes[0], &format!("TOMBOLO LEASE RENEW {lease}"));
        assert_eq!(term, Reply::Integer(8_000));
    };
    assert_eq!(in_rooms(&nodes[0], &format!("TOMBOLO WITH {lease} SET leased v")), ok());
    wait_until("the follower has the table", || in_rooms(&nodes[2], "GET leased") == bulk("v"));
    for line in ["SET string v", "SADD set m", "HSET hash f v", "SADD abandoned m"] {
        call(line);
    }
    let mut subscriber = PipelinedClient::new(&nodes[2]).send(&["PSUBSCRIBE __keyevent@*expired"]);
    subscriber.reply();
    renew();
    call("PEXPIRE abandoned 8000");
    nodes[2].process.signal(Signal::STOP);
    wait_until("the first deadlines have passed", || {
        renew();
        call("EXISTS abandoned") == Reply::Integer(0) && may_wake()
    });
    nodes[2].process.signal(Signal::CONT);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            assert_eq!(nodes[2].call(&["EXISTS", "string", "set", "hash"]), Reply::Integer(3));
            call("SET last v PX 300");
            let keys = std::iter::from_fn(|| match Reply::read(&mut subscriber.0) {
                Ok(Reply::Array(mut message)) => message.pop(),
                _ => None,
            });
            keys.take_while(|key| *key != bulk("last")).collect()
        });
        wait_until("the subscriber has all events", || {
            renew();
            reader.is_finished()
        });
        reader.join().unwrap()
    })
}

#[test]
fn a_node_that_wakes_announces_only_the_keys_that_were_not_renewed_as_expired() {
    assert_eq!(
        expiries_after_pause(&trio_with_leader(&LONG_NODE_TIMEOUTS), || true),
        [bulk("abandoned")]
    );
}

#[test]
fn a_node_that_wakes_and_needs_a_sync_announces_no_renewed_key_as_expired() {
    let nodes = trio_with_leader(&[]);
    let has_one_link = |node: &Node| node.status().is_some_and(|view| view.links.len() == 1);
    let expired = expiries_after_pause(&nodes, || nodes[..2].iter().all(has_one_link));
    // A sync skips some of the TTL updates, so the node may disconnect the subscriber before
    // `abandoned` expires.
    assert!(expired.is_empty() || expired == [bulk("abandoned")], "{expired:?}");
}

#[test]
fn a_leader_lacks_a_majority_as_soon_as_it_writes_without_one() {
    let nodes = trio_with_leader(&LONG_NODE_TIMEOUTS);
    let passes = || ["/ready?majority", "/ready?master"].map(|it| nodes[0].request("GET", it).code);
    for (frozen, code) in [(2, 200), (1, 503)] {
        wait_until("the leader is the master", || passes() == [200; 2]);
        nodes[frozen].process.signal(Signal::STOP);
        // The signal takes effect a moment later, so the first write may still be acknowledged.
        wait_until("writers skip the frozen node", || {
            assert_eq!(nodes[0].call(&["SET", "lock", "taken"]), ok());
            let skipped =
                format!("writes no longer wait for its acknowledgement peer=\"n{}\"", frozen + 1);
            nodes[0].process.output().contains(&skipped)
        });
        assert_eq!(passes(), [code; 2]);
    }
    nodes[1].process.signal(Signal::CONT);
    wait_until("the leader is the master again", || passes() == [200; 2]);
}

#[test]
fn a_short_pause_expires_no_renewed_key_with_a_long_ping_interval() {
    let flags = [&LONG_NODE_TIMEOUTS[..], &["--ping-interval", "1m", "--ack", "local"]].concat();
    persist_during_pause(&pair(["a", "b"], &flags), 10, 1, || {});
}

#[test]
fn a_pause_expires_no_key_that_a_sync_from_another_site_overwrites() {
    let nodes = pair(["us/a", "eu/a"], &["--consistency", "zonal", "--sync-rate", "200KB"]);
    persist_during_pause(&nodes, 500, 2_000, || wait_until_unlinked(&nodes[0]));
}

#[test]
fn a_pause_expires_no_key_that_is_overwritten_after_the_node_serves_again() {
    // The sync takes 20 s, and clients wait for only 15 s.
    let nodes = pair(["a", "b"], &["--sync-rate", "100KB"]);
    persist_during_pause(&nodes, 1_000, 2_000, || wait_until_unlinked(&nodes[0]));
}
