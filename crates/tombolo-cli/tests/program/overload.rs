//! Tests that a client which overloads a node cannot harm other clients or the data. `soak/costs`
//! searches for further commands that could.

use std::io::Write;
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use tombolo_cli::client::{Client, Reply};

use crate::common::{Node, WAIT_TIMEOUT, trio, wait_for, wait_until, wait_until_healthy};

const SMALL: [&str; 2] = ["--max-memory", "64MiB"];

fn connect(node: &Node) -> Client {
    Client::connect(&node.resp(), WAIT_TIMEOUT).unwrap()
}

fn small_node(flags: &[&str]) -> Node {
    let node = Node::start("n", &[&SMALL, flags].concat());
    node.wait_until_ready();
    node
}

#[track_caller]
fn error(reply: Reply) -> String {
    let Reply::Error(text) = reply else { panic!("{:.200} is no error", format!("{reply:?}")) };
    text
}

fn text(reply: Reply) -> String {
    let Reply::Bulk(Some(text)) = reply else { panic!("{reply:?} is no text") };
    text
}

fn peak_mib(node: &Node) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.process.id())).unwrap();
    let kibibytes = |name| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap()
    };
    // Subtract the pages of the executable.
    (kibibytes("VmHWM:") - kibibytes("RssFile:")) >> 10
}

#[test]
fn buffers_of_clients_evict_no_data_and_stay_within_the_limit() {
    let node = small_node(&["--maxmemory-policy", "allkeys-lru"]);
    let mut normal_client = connect(&node);
    let value = "v".repeat(1 << 20);
    for key in 0..30 {
        normal_client.call(&["SET", &key.to_string(), &value]).unwrap();
    }
    let unread = format!("MGET{}\r\n", " 0".repeat(12));
    let queued = format!("MULTI\r\n{}", format!("SET k {}\r\n", &value[..50_000]).repeat(200));
    let unfinished = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$60000000\r\n{}", value.repeat(10));
    let watched: String =
        (0..2_000).map(|key| format!("WATCH {key}{}\r\n", &value[..2_000])).collect();
    let tracked: String =
        (0..9_000).map(|key| format!("GET {key}{}\r\n", &value[..9_000])).collect();
    let tracked = format!("HELLO 3\r\nCLIENT TRACKING ON\r\n{tracked}");
    let blocked = format!("BLPOP q 0\r\n{}", "PING\r\n".repeat(170_000));
    for (attack, connections) in
        [(blocked, 60), (unread, 20), (queued, 20), (unfinished, 20), (watched, 20), (tracked, 1)]
    {
        let open = |_| {
            let mut stream = TcpStream::connect(node.resp()).unwrap();
            // The node may close the connection meanwhile.
            let _ = stream.write_all(attack.as_bytes());
            stream
        };
        let streams: Vec<_> = (0..connections).map(open).collect();
        // The node measures its memory ten times a second.
        thread::sleep(Duration::from_millis(300));
        assert_eq!(normal_client.call(&["SET", "small", "v"]).unwrap(), Reply::Simple("OK".into()));
        assert_eq!(normal_client.call(&["DBSIZE"]).unwrap(), Reply::Integer(31), "{attack:.20}");
        assert!(peak_mib(&node) < 100, "{attack:.20}: {} MiB", peak_mib(&node));
        drop(streams);
    }
    assert!(node.status().unwrap().memory.evicted_clients > 20);
}

#[test]
fn the_memory_that_one_command_allocates_is_limited() {
    let nodes = trio(&SMALL);
    let mut client = connect(&nodes[1]);
    let mut long_key = vec!["SADD".to_owned(), "k".repeat(1 << 20)];
    long_key.extend((0..5_000).map(|member| member.to_string()));
    error(client.call(&long_key).unwrap());
    for script in [
        "local t = {} for i = 1, 1e4 do t[i] = ('x'):rep(1e6) .. i end",
        "for i = 1, 1e4 do redis.call('set', i, ('x'):rep(1e6)) end",
        "local s, t = ('x'):rep(1e6), {} for i = 1, 200 do t[i] = s end return t",
    ] {
        let error = error(client.call(&["EVAL", script, "0"]).unwrap());
        assert!(error.contains("memory"), "{script}: {error}");
    }
    assert_eq!(client.call(&["DBSIZE"]).unwrap(), Reply::Integer(0));
    nodes.iter().for_each(|node| assert!(peak_mib(node) < 100, "{} MiB", peak_mib(node)));
}

#[test]
fn a_node_that_is_full_of_small_keys_can_be_flushed() {
    let node = small_node(&[]);
    let mut client = connect(&node);
    let fill = "for i = 1, 200 do redis.call('set', ARGV[1] .. i, 1) end";
    let prefix = |round: usize| format!("{}{round}:", "k".repeat(1_000));
    let is_full = |round: &usize| {
        matches!(client.call(&["EVAL", fill, "0", &prefix(*round)]), Ok(Reply::Error(_)))
    };
    assert!((0..).find(is_full) > Some(100));
    assert_eq!(client.call(&["FLUSHDB"]).unwrap(), Reply::Simple("OK".into()));
    assert_eq!(client.call(&["DBSIZE"]).unwrap(), Reply::Integer(0));
}

#[test]
fn a_full_node_executes_removals_that_exceed_the_memory_for_clients() {
    let node = small_node(&[]);
    let mut client = connect(&node);
    // The delete of each member has a copy of the key.
    let key = &*"k".repeat(1_000);
    let trim = "return redis.call('ltrim', KEYS[1], 0, 9)";
    let list = ["'rpush', KEYS[1], 'v'", "LLEN"];
    let cases: [(_, &[&[&str]]); 7] = [
        (list, &[&["LTRIM", key, "0", "9"]]),
        (list, &[&["MULTI"], &["LTRIM", key, "0", "9"], &["EXEC"]]),
        (list, &[&["EVAL", trim, "1", key]]),
        (list, &[&["LPOP", key, "4990"]]),
        (["'sadd', KEYS[1], i", "SCARD"], &[&["SPOP", key, "4990"]]),
        (["'zadd', KEYS[1], i, i", "ZCARD"], &[&["ZREMRANGEBYSCORE", key, "0", "4990"]]),
        (["'xadd', KEYS[1], i, 'f', 'v'", "XLEN"], &[&["XTRIM", key, "MAXLEN", "10"]]),
    ];
    for ([add, count], removal) in cases {
        let fill = format!("for i = 1, 5000 do redis.call({add}) end");
        client.call(&["CONFIG", "SET", "maxmemory", "0"]).unwrap();
        client.call(&["EVAL", &fill, "1", key]).unwrap();
        client.call(&["CONFIG", "SET", "maxmemory", "1"]).unwrap();
        let replies = client.pipeline(removal).unwrap();
        assert_eq!(client.call(&[count, key]).unwrap(), Reply::Integer(10), "{add}: {replies:?}");
        client.call(&["DEL", key]).unwrap();
    }
}

#[test]
fn a_pop_through_a_full_follower_delivers_all_that_it_takes() {
    let nodes = trio(&[]);
    let mut client = connect(&nodes[1]);
    let fill = "for i = 1, 100 do redis.call('rpush', 'k', ('v'):rep(1e4)) end";
    (0..6).for_each(|_| drop(client.call(&["EVAL", fill, "0"]).unwrap()));
    nodes.iter().for_each(|node| drop(node.call(&["CONFIG", "SET", "maxmemory", "1"])));
    let popped = client.call(&["LPOP", "k", "600"]).unwrap();
    assert!(matches!(popped, Reply::Array(all) if all.len() == 600));
}

#[test]
fn a_script_is_killed_from_any_node_while_other_clients_are_served() {
    // With this timeout, only `SCRIPT KILL` can end the scripts during the test.
    let nodes = trio(&["--ack-timeout", "10m"]);
    let endless = "xpcall(function() while true do end end, function() while true do end end)";
    let slow_to_compile = format!("local a return {}a", "a and ".repeat(160_000));
    for command in [
        &["EVAL", endless, "0"][..],
        &["EVAL_RO", endless, "0"],
        &["SCRIPT", "LOAD", &slow_to_compile],
    ] {
        thread::scope(|scope| {
            let victim = scope.spawn(|| connect(&nodes[1]).call(command).unwrap());
            let mut other = connect(&nodes[2]);
            wait_until("the script runs", || {
                nodes
                    .iter()
                    .for_each(|node| assert_eq!(node.call(&["GET", "k"]), Reply::Bulk(None)));
                other.call(&["SCRIPT", "KILL"]).unwrap() == Reply::Simple("OK".into())
            });
            assert!(error(victim.join().unwrap()).contains("killed"));
        });
    }
    wait_until("no script runs", || matches!(nodes[0].call(&["SCRIPT", "KILL"]), Reply::Error(_)));
    assert!(
        error(nodes[0].call(&["PUBLISH", "\0tombolo:kill", ""]))
            .contains("reserved for the server")
    );
}

#[test]
fn the_message_of_a_script_that_is_not_acknowledged_is_not_sent() {
    // The writer must time out before it skips the stopped node.
    let timeouts = ["--ping-interval=1m", "--node-timeout=10m", "--suspicion-timeout=10m"];
    let nodes = trio(&[&timeouts[..], &["--ack-timeout=3s"]].concat());
    let mut listener = connect(&nodes[0]);
    listener.call(&["SUBSCRIBE", "c"]).unwrap();
    let script = "redis.call('incr', 'n') if ARGV[1] then redis.call('publish', 'c', 'm') end";
    assert_eq!(nodes[0].call(&["EVAL", script, "0"]), Reply::Bulk(None));
    nodes[2].process.signal(Signal::STOP);
    assert!(error(nodes[0].call(&["EVAL", script, "0", "publish"])).starts_with("NOACK"));
    let Reply::Array(first) = listener.call(&["PING"]).unwrap() else { panic!("no message") };
    assert_eq!(first[0], Reply::Bulk(Some("pong".into())));
}

#[test]
fn the_script_cache_is_bounded_and_has_only_scripts_that_compile() {
    let node = small_node(&[]);
    let mut client = connect(&node);
    let cached = |client: &mut Client| {
        let info = text(client.call(&["INFO", "memory"]).unwrap());
        let count = info.lines().find_map(|line| line.strip_prefix("number_of_cached_scripts:"));
        count.unwrap().parse::<usize>().unwrap()
    };
    error(client.call(&["EVAL_RO", "this is no Lua", "0"]).unwrap());
    error(client.call(&["SCRIPT", "LOAD", "this is no Lua"]).unwrap());
    assert_eq!(cached(&mut client), 0);
    let loaded = text(client.call(&["SCRIPT", "LOAD", "return 7"]).unwrap());
    let large = |number: usize| format!("return {number} --{}", "x".repeat(200_000));
    for number in 0..30 {
        client.call(&["EVAL_RO", &large(number), "0"]).unwrap();
    }
    assert_eq!(cached(&mut client), 11, "two MiB of the limit");
    for number in 0..1_100 {
        client.call(&["EVAL_RO", &format!("return -{number}"), "0"]).unwrap();
    }
    assert_eq!(cached(&mut client), 1_001);
    let newest = text(client.call(&["EVAL", "return redis.sha1hex('return -1099')", "0"]).unwrap());
    assert_eq!(client.call(&["EVALSHA", &newest, "0"]).unwrap(), Reply::Integer(-1_099));
    assert_eq!(client.call(&["EVALSHA", &loaded, "0"]).unwrap(), Reply::Integer(7));
    let is_refused = |number: &usize| {
        matches!(client.call(&["SCRIPT", "LOAD", &large(*number)]), Ok(Reply::Error(_)))
    };
    assert_eq!((0..).find(is_refused), Some(10));
}

#[test]
fn no_client_forges_a_line_of_the_log_or_reaches_the_users_by_a_number() {
    let node = small_node(&[]);
    node.call(&["EVAL", "redis.log(redis.LOG_WARNING, 'one\\nERROR two\\27[2J')", "0"]);
    node.process.wait_for_output("one?ERROR two?[2J");
    node.call(&["ACL", "SETUSER", "app", "on"]);
    error(node.call(&["TOMBOLO", "CREATE", "tombolo:users", "INDEX", "5"]));
    node.call(&["TOMBOLO", "CREATE", "named", "INDEX", "6"]);
    let commands = [
        &["SELECT", "tombolo:databases"][..],
        &["SET", "5", "tombolo:users"],
        &["SELECT", "5"],
        &["DBSIZE"],
    ];
    let replies = connect(&node).pipeline(&commands).unwrap();
    assert_eq!(
        replies[1..],
        [Reply::Simple("OK".into()), Reply::Simple("OK".into()), Reply::Integer(0)]
    );
}

#[test]
fn a_leader_that_was_suspended_notices_before_it_executes_anything() {
    let nodes = trio(&[]);
    let mut stale = connect(&nodes[0]);
    assert_eq!(stale.call(&["INCR", "n"]).unwrap(), Reply::Integer(1));
    nodes[0].process.signal(Signal::STOP);
    wait_until("another node leads", || nodes[1].status().is_some_and(|it| it.leader != "n1"));
    let take = |owner| ["SET", "lock", owner, "NX"];
    wait_for("the lock is taken", || {
        matches!(nodes[1].call(&take("new")), Reply::Simple(_)).then_some(())
    });
    thread::scope(|scope| {
        let late = scope.spawn(|| stale.call(&take("old")).unwrap());
        // Let the command reach the socket, so that the node reads it as soon as it resumes.
        thread::sleep(Duration::from_millis(200));
        nodes[0].process.signal(Signal::CONT);
        assert_ne!(late.join().unwrap(), Reply::Simple("OK".into()));
    });
    wait_until_healthy(&nodes);
    assert_eq!(text(nodes[0].call(&["GET", "lock"])), "new");
}
