//! `tombolo import`, from a real Redis. `soak/moving` does the same at volume, with other servers.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;

use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_cli::client::{Batch, Client, Reply};

use crate::clients::is_enabled;
use crate::common::{Node, Process, WAIT_TIMEOUT, free_ports, tombolo, trio, wait_until};

const LIBRARY: &str = "#!lua name=own\nredis.register_function('one', function() return 1 end)";

/// Writes of all types, as a transaction and a script too.
const WRITES: &str = "SET text hello PXAT 4000000000000; INCRBY number 5; APPEND text !
    HSET hash b 1 a 2; HINCRBYFLOAT hash a 0.5; SADD set x y z; SPOP set; ZADD board 1.5 a -inf b
    ZADD board 0.1 c; ZINCRBY board 0.2 c; ZADD board XX INCR 0.3 c; ZINCRBY board -0.35 c
    RPUSH list a b c; LMOVE list other LEFT LEFT; PEXPIREAT list 4000000000001
    PFADD visits a b c; PFCOUNT visits; SETBIT bits 70 1; SORT list ALPHA STORE sorted
    XADD log 1-1 a 1; XADD log * b 2; XGROUP CREATE log all 0; XADD log MAXLEN ~ 9 * c 3
    XREADGROUP GROUP all ada COUNT 2 STREAMS log >; XDEL log 1-1; SET moved 1; MOVE moved 3
    MULTI; INCR number; SELECT 3; INCR moved; COPY moved copy DB 4; SELECT 0; DECR debt; EXEC
    EVAL redis.call('incr',KEYS[1])redis.call('sadd','set',redis.call('time')[2]) 1 number";

struct Redis {
    address: String,
    folder: TempDir,
    process: Process,
}

impl Redis {
    /// Returns `None` if the tests with outside programs are skipped.
    fn start(options: &[&str]) -> Option<Redis> {
        is_enabled("TOMBOLO_TEST_PYTHON").then(|| Redis::start_on(free_ports(1), options))
    }

    fn start_on(port: u16, options: &[&str]) -> Redis {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new("redis-server");
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
        command.args(["--repl-diskless-sync-delay", "0"]).args(options).current_dir(folder.path());
        let process = Process::start(command);
        process.wait_for_output("Ready to accept");
        Redis { address: format!("127.0.0.1:{port}"), folder, process }
    }

    /// Starts a replica, and waits until it has the data.
    fn replica(&self) -> Redis {
        let replica = Redis::start_on(free_ports(1), &["--replicaof", "127.0.0.1", self.port()]);
        replica.process.wait_for_output("Finished with success");
        replica
    }

    /// Starts a Sentinel with a quorum of 1, and waits until it has subscribed to this server.
    fn sentinel(&self) -> Redis {
        let folder = tempfile::tempdir().unwrap();
        let port = free_ports(1);
        let lines = format!("port {port}\nsentinel monitor shop 127.0.0.1 {} 1\n", self.port());
        std::fs::write(folder.path().join("conf"), lines).unwrap();
        let mut command = Command::new("redis-server");
        command.args(["conf", "--sentinel", "--bind", "127.0.0.1"]).current_dir(folder.path());
        let process = Process::start(command);
        wait_until("it listens", || !self.run("PUBSUB CHANNELS").elements().is_empty());
        Redis { address: format!("127.0.0.1:{port}"), folder, process }
    }

    fn port(&self) -> &str {
        self.address.split_once(':').unwrap().1
    }

    /// The name of this server for `tombolo export --for`.
    fn name(&self) -> String {
        let Reply::Bulk(Some(info)) = self.run("INFO server") else { panic!("no text") };
        let version = info.lines().find_map(|line| line.strip_prefix("redis_version:"));
        format!("redis-{}", version.unwrap())
    }

    fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    fn run(&self, lines: &str) -> Reply {
        run(&self.address, lines)
    }

    /// Writes a key of each type, and collections that take several transactions.
    fn fill(&self) {
        self.run(WRITES);
        let mut batch = Batch::of(["FUNCTION", "LOAD", LIBRARY]);
        batch.push([&b"SET"[..], b"\xff\x00\r\n", b"\xfe"]);
        for at in (1..=60).map(|at| at.to_string()) {
            batch.push(["RPUSH", "long", &at.repeat(2500)]);
            batch.push(["XADD", "large", &at, "field", &at.repeat(12_000)]);
        }
        connect(&self.address).exchange(&batch).unwrap();
        self.run("XGROUP CREATE large all 0; XREADGROUP GROUP all ada COUNT 9 STREAMS large >");
        self.run("XTRIM large MINID 3; XDEL large 5");
    }

    fn save(&self) -> String {
        self.run("SAVE");
        self.folder.path().join("dump.rdb").display().to_string()
    }

    /// Waits until the import has acknowledged all writes.
    fn wait_for_import(&self) {
        wait_until("the import is in sync", || self.run("INCR fence; WAIT 1 500") == ONE);
    }
}

const ONE: Reply = Reply::Integer(1);

fn connect(address: &str) -> Client {
    Client::connect(address, WAIT_TIMEOUT).unwrap()
}

/// Sends commands that must succeed, and returns the last reply.
#[track_caller]
fn run(address: &str, lines: &str) -> Reply {
    let lines = lines.split([';', '\n']).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let mut replies = connect(address).pipeline(&lines.collect::<Vec<_>>()).unwrap();
    assert_eq!(replies.iter().find_map(Reply::error), None);
    replies.pop().unwrap()
}

/// Reads all keys by ordinary commands, so that the check does not depend on the code of the
/// import.
fn content(address: &str) -> BTreeMap<(u8, Vec<u8>), Vec<Reply>> {
    let mut client = connect(address);
    let mut all = BTreeMap::new();
    for database in [0, 3, 4] {
        client.call(&["SELECT", &database.to_string()]).unwrap();
        for key in client.call(&["KEYS", "*"]).unwrap().elements() {
            let key = key.bytes().unwrap();
            let mut call = |line: &str| {
                let args = line.split(' ').map(|it| if it == "_" { key } else { it.as_bytes() });
                client.exchange(&Batch::of(args)).unwrap().remove(0)
            };
            let Reply::Simple(kind) = call("TYPE _") else { panic!("no type") };
            let lines: &[&str] = match &*kind {
                "string" => &["GET _"],
                "hash" => &["HGETALL _"],
                "set" => &["SORT_RO _ ALPHA"],
                // Redis 7.0 prints scores with more digits, so the scores are checked with `ZCOUNT`
                // instead.
                "zset" => &["ZRANGE _ 0 -1", "ZCOUNT _ 1.5 1.5", "ZCOUNT _ -inf 0.25"],
                "list" => &["LRANGE _ 0 -1"],
                _ => &["XRANGE _ - +", "XPENDING _ all"],
            };
            let replies = lines.iter().chain(&["PEXPIRETIME _"]).map(|line| call(line)).collect();
            all.insert((database, key.to_vec()), replies);
        }
    }
    all
}

#[track_caller]
fn assert_equal(redis: &Redis, node: &Node) {
    let on_source = content(&redis.address);
    let on_target = content(&node.resp());
    assert_eq!(on_target.keys().collect::<Vec<_>>(), on_source.keys().collect::<Vec<_>>());
    for (key, value) in &on_source {
        assert_eq!(on_target[key], *value, "{}", key.1.escape_ascii());
    }
}

fn start(source: &str, resp: &str, options: &[&str]) -> Process {
    let mut command = tombolo();
    command.args(["import", source, "--resp", resp]).args(options);
    Process::start(command)
}

/// Runs an import that must end with `status`, and returns what it printed.
#[track_caller]
fn import(source: &str, node: &Node, options: &[&str], status: i32) -> String {
    let mut process = start(source, &node.resp(), options);
    assert_eq!(process.wait().code(), Some(status));
    process.output()
}

fn follow(source: &str, resp: &str, options: &[&str]) -> Process {
    let process = start(source, resp, options);
    process.wait_for_output("following the source");
    process
}

#[track_caller]
fn finish(mut process: Process, status: i32) -> String {
    process.signal(Signal::TERM);
    assert_eq!(process.wait().code(), Some(status));
    process.output()
}

fn node(options: &[&str]) -> Node {
    let node = Node::start("n1", options);
    node.wait_until_ready();
    node
}

#[test]
fn a_file_is_imported_into_strict_tables_and_each_difference_is_found() {
    let Some(redis) = Redis::start(&[]) else { return };
    let folder = tempfile::tempdir().unwrap();
    let node = node(&["--consistency", "strict", "--data-dir", folder.path().to_str().unwrap()]);
    redis.fill();
    let file = redis.save();
    import(&file, &node, &[], 0);
    assert_equal(&redis, &node);
    assert_eq!(run(&node.resp(), "FCALL one 0"), ONE);
    assert!(import(&file, &node, &["--compare"], 0).contains("equal: 17 keys"));

    run(&node.resp(), "DEL hash; SET extra 1; PERSIST text; LSET long 9 x; XACK large all 1");
    run(&node.resp(), "FUNCTION FLUSH");
    for source in [&file, &redis.url()] {
        let output_text = import(source, &node, &["--compare"], 1);
        let found = [
            "hash\": missing",
            "extra\": only",
            "text\": different expiry",
            "long\": different value",
        ];
        assert!(
            found.iter().all(|it| output_text.contains(it)) && output_text.contains("6 diff"),
            "{output_text}"
        );
    }
    assert!(import(&file, &node, &[], 2).contains("--flush"));
    import(&file, &node, &["--merge"], 0);
    assert!(import(&file, &node, &["--compare"], 1).contains("1 differences"));
    import(&file, &node, &["--flush"], 0);
    assert_equal(&redis, &node);
}

#[test]
fn a_file_that_is_damaged_or_has_unsupported_data_changes_nothing() {
    let Some(redis) = Redis::start(&["--databases", "32"]) else { return };
    let node = node(&[]);
    run(&node.resp(), "SET own 1");
    let before = content(&node.resp());
    redis.fill();
    let file = redis.save();
    let intact = std::fs::read(&file).unwrap();
    let mut changed = intact.clone();
    *changed.last_mut().unwrap() ^= 1;
    for damaged in [&changed, &intact[..intact.len() - 20], b"not an RDB file"] {
        std::fs::write(&file, damaged).unwrap();
        assert!(import(&file, &node, &["--flush"], 1).contains("Nothing was written"));
    }
    std::fs::write(&file, [&intact[..], b"*1\r\n$8\r\nFLUSHALL\r\n"].concat()).unwrap();
    assert!(import(&file, &node, &["--flush"], 1).contains("append-only file"));
    import(&redis.save(), &node, &["--flush", "--dry-run"], 0);

    redis.run("SELECT 20; SET far 1");
    let reserved = Batch::of([&b"SET"[..], b"\xffT\xffkey", b"1"]);
    assert!(connect(&node.resp()).exchange(&reserved).unwrap()[0].error().is_some());
    connect(&redis.address).exchange(&reserved).unwrap();
    let output_text = import(&redis.save(), &node, &["--flush"], 1);
    assert!(
        output_text.contains("unsupported: database 20") && output_text.contains("FF 54 FF"),
        "{output_text}"
    );
    assert_eq!(content(&node.resp()), before);
    import(&file, &node, &["--flush", "--skip-unsupported"], 0);
    assert_eq!(run(&node.resp(), "LLEN long"), Reply::Integer(60));
}

#[test]
fn large_collections_arrive_in_pieces_through_a_follower() {
    let Some(redis) = Redis::start(&[]) else { return };
    let nodes = trio(&[]);
    let script = "for i=1,9000 do redis.call('rpush','list',i) redis.call('sadd','set','m'..i) \
                  redis.call('xadd','log',i,'f',i) end \
                  for i=1,300 do redis.call('set','s'..i,i) end";
    connect(&redis.address).call(&["EVAL", script, "0"]).unwrap();
    redis.run("XGROUP CREATE log all 0; XREADGROUP GROUP all ada COUNT 9 STREAMS log >");
    redis.run("XDEL log 5; PEXPIREAT list 4000000000000");
    let file = redis.save();
    import(&file, &nodes[2], &[], 0);
    assert_equal(&redis, &nodes[2]);
    wait_until("all nodes have the data", || {
        content(&nodes[1].resp()) == content(&nodes[2].resp())
    });
    assert!(import(&file, &nodes[0], &["--compare"], 0).contains("equal: 303 keys"));
}

/// Starts a proxy for `node`, and returns its address. Before the proxy forwards the first
/// `RESTORE ... APPEND` of a connection, it sends the command `write` as another client.
fn proxy_that_writes(node: String, write: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let forward = move |mut client: TcpStream, node: String| -> io::Result<u64> {
        let mut server = TcpStream::connect(&node)?;
        let mut from_server = server.try_clone()?;
        let mut to_client = client.try_clone()?;
        thread::spawn(move || io::copy(&mut from_server, &mut to_client));
        let mut received = Vec::new();
        let mut buffer = vec![0; 64 << 10];
        while let length @ 1.. = client.read(&mut buffer)? {
            received.extend_from_slice(&buffer[..length]);
            if received.windows(6).any(|word| word == b"APPEND") {
                run(&node, write);
                server.write_all(&buffer[..length])?;
                break;
            }
            server.write_all(&buffer[..length])?;
        }
        io::copy(&mut client, &mut server)
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let node = node.clone();
            thread::spawn(move || forward(client, node));
        }
    });
    address
}

#[test]
fn the_import_fails_if_another_client_writes_between_the_pieces_of_a_stream_or_a_list() {
    let Some(redis) = Redis::start(&[]) else { return };
    let node = node(&[]);
    for (fill, write) in [("'xadd','k',i,'f',i", "XADD k * a b"), ("'rpush','k',i", "RPUSH k a")] {
        redis.run("FLUSHALL");
        let script = format!("for i=1,9000 do redis.call({fill}) end");
        connect(&redis.address).call(&["EVAL", &script, "0"]).unwrap();
        let proxy = proxy_that_writes(node.resp(), write);
        let mut import = start(&redis.save(), &proxy, &["--flush"]);
        assert_eq!(import.wait().code(), Some(1), "{write}");
        let output_text = import.output();
        assert!(
            output_text.contains("key \"k\" has changed") && output_text.contains("--flush"),
            "{output_text}"
        );
    }
}

#[test]
fn strings_with_long_keys_fit_into_a_node_with_little_memory() {
    let Some(redis) = Redis::start(&[]) else { return };
    let node = node(&["--max-memory", "32MiB"]);
    let script = "for i=1,130 do redis.call('set',i..string.rep('k',50000),1) end";
    connect(&redis.address).call(&["EVAL", script, "0"]).unwrap();
    import(&redis.save(), &node, &[], 0);
    assert_eq!(run(&node.resp(), "DBSIZE"), Reply::Integer(130));
}

#[test]
fn a_dry_run_estimates_the_memory_that_the_data_will_take() {
    let Some(redis) = Redis::start(&[]) else { return };
    let node = node(&[]);
    let mut batch = Batch::default();
    for at in 0..10_000 {
        let text = format!("some text {at:06}");
        batch.push(["SET", &format!("string:{at}"), &text]);
        batch.push(["HSET", &format!("hash:{}", at / 10), &format!("field{}", at % 10), &text]);
        batch.push(["RPUSH", "list", &text]);
        batch.push(["ZADD", "board", &at.to_string(), &text]);
    }
    connect(&redis.address).exchange(&batch).unwrap();
    let number_after = |text: &str, args: &str| -> f64 {
        text.split_once(args).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
    };
    let used = || match run(&node.resp(), "INFO memory") {
        Reply::Bulk(Some(info)) => number_after(&info, "used_memory:"),
        other => panic!("{other:?}"),
    };
    let file = redis.save();
    let output_text = import(&file, &node, &["--dry-run"], 0);
    assert!(output_text.contains("MiB of memory on each node"), "{output_text}");
    let before = used();
    import(&file, &node, &[], 0);
    let estimate = number_after(&output_text, "needs about ") * f64::from(1 << 20);
    // The node frees the buffers of the import a little later.
    wait_until("the estimate is about right", || {
        (0.7..1.5).contains(&(estimate / (used() - before)))
    });
}

#[test]
fn all_writes_are_followed_after_either_kind_of_snapshot() {
    for diskless in ["yes", "no"] {
        let Some(redis) = Redis::start(&["--repl-diskless-sync", diskless]) else { return };
        let node = node(&[]);
        redis.run("SET early 1; SELECT 4; SET flushed 1");
        let import = follow(&redis.url(), &node.resp(), &[]);
        redis.run("SELECT 4; FLUSHDB");
        redis.fill();
        redis.wait_for_import();
        redis.run("PFADD visits d");
        redis.wait_for_import();
        assert_equal(&redis, &node);
        assert_eq!(run(&node.resp(), "FCALL one 0"), ONE);
        import.wait_for_output("in sync");
        finish(import, 0);
    }
}

#[test]
fn a_key_whose_ttl_is_extended_while_the_import_is_behind_stays() {
    let Some(redis) = Redis::start(&[]) else { return };
    let node = node(&[]);
    let import = follow(&redis.url(), &node.resp(), &[]);
    redis.run("HSET session a 1; SET count 5; PEXPIRE session 3000; PEXPIRE count 3000");
    redis.wait_for_import();
    import.signal(Signal::STOP);
    redis.run("PERSIST count; INCR count; EXPIRE session 900; HSET session b 2; COPY session two");
    wait_until("expired", || run(&node.resp(), "EXISTS session count") == Reply::Integer(0));
    import.signal(Signal::CONT);
    finish(import, 0);
    assert_equal(&redis, &node);
}

#[test]
fn a_broken_link_loses_no_write_and_a_restarted_source_deletes_nothing() {
    let Some(mut redis) = Redis::start(&["--repl-backlog-size", "16384"]) else { return };
    let node = node(&[]);
    let mut import = follow(&redis.url(), &node.resp(), &[]);
    redis.wait_for_import();
    redis.run("INCR count; SET gone 1; CLIENT KILL TYPE replica; INCR count");
    import.wait_for_output("no write was missed");
    redis.wait_for_import();
    assert_equal(&redis, &node);

    import.signal(Signal::STOP);
    redis.run("CLIENT KILL TYPE replica; DEL gone");
    redis.fill();
    import.signal(Signal::CONT);
    redis.wait_for_import();
    assert!(import.output().contains("copied again"));
    assert_equal(&redis, &node);
    redis.run("SWAPDB 3 4");
    redis.wait_for_import();
    assert_equal(&redis, &node);

    let before = content(&node.resp());
    redis.process.signal(Signal::KILL);
    redis.process.wait();
    let _empty = Redis::start_on(redis.port().parse().unwrap(), &[]);
    assert_eq!(import.wait().code(), Some(1));
    assert_eq!(content(&node.resp()), before);
}

#[test]
fn the_import_goes_on_when_its_node_is_killed_and_says_what_it_has_left_out() {
    let Some(redis) = Redis::start(&["--databases", "32"]) else { return };
    let nodes = trio(&[]);
    let import = follow(&redis.url(), &format!("{},{}", nodes[0].resp(), nodes[1].resp()), &[]);
    for round in 0..100 {
        redis.run(&["INCR count; RPUSH list x"; 20].join(";"));
        if round == 50 {
            redis.wait_for_import();
            nodes[0].process.signal(Signal::KILL);
        }
    }
    redis.run("SELECT 20; SET far 1; SET near 1; MOVE near 3");
    assert!(finish(import, 1).contains("unsupported: database 20"));
    assert_equal(&redis, &nodes[2]);
}

#[test]
fn the_source_may_require_tls_a_certificate_and_a_user_with_few_permissions() {
    let folder = tempfile::tempdir().unwrap();
    for args in [&["init"][..], &["issue", "redis"]] {
        tombolo().arg("certs").args(args).arg("--dir").arg(folder.path()).output().unwrap();
    }
    let files = ["ca.pem", "redis.pem", "redis-key.pem"].map(|name| folder.path().join(name));
    let [ca, cert, key] = files.each_ref().map(|file| file.to_str().unwrap());
    let port = free_ports(1).to_string();
    let tls = ["--tls-port", &port, "--tls-ca-cert-file", ca, "--tls-cert-file", cert];
    let Some(redis) = Redis::start(&[&tls[..], &["--tls-key-file", key]].concat()) else { return };
    let guide = include_str!("../../../../docs/how-to/from/redis.md");
    let permissions = guide.split("It needs `").nth(1).unwrap().split('`').next().unwrap();
    redis.run(&format!("ACL SETUSER mover on >p@ss {}; SET a 1", permissions.replace('\\', "")));
    redis.run("ACL SETUSER weak on >p@ss +info +psync +replconf");
    let node = node(&[]);
    let url = |login: &str| format!("rediss://{login}@127.0.0.1:{port}");
    let options = ["--source-ca", ca, "--source-cert", cert, "--source-key", key];
    let refusal = import(&url("mover:wrong"), &node, &options, 2);
    assert!(refusal.contains("WRONGPASS") && refusal.contains("Correct the user"), "{refusal}");
    assert!(!refusal.contains("--source-ca"), "{refusal}");
    assert!(import(&url("weak:p%40ss"), &node, &options, 2).contains("needs the ACL permissions"));
    assert!(import(&url("mover:p%40ss"), &node, &options[2..], 2).contains("certificate"));
    let following = follow(&url("mover:p%40ss"), &node.resp(), &options);
    redis.run("INCR a; MOVE a 3");
    finish(following, 0);
    assert_equal(&redis, &node);
    import(&url("mover:p%40ss"), &node, &[&options[..], &["--compare"]].concat(), 0);
}

#[test]
fn an_import_is_not_done_while_clients_may_write_to_another_server() {
    let Some(redis) = Redis::start(&[]) else { return };
    let replica = redis.replica();
    let node = node(&[]);
    let start_import = |source: &Redis| follow(&source.url(), &node.resp(), &["--flush"]);
    let is_refused = |import, why| assert!(finish(import, 1).contains(why), "{why}");

    redis.run("ACL SETUSER blind on >pw ~* +@all -pubsub");
    let blind = follow(&format!("redis://blind:pw@{}", redis.address), &node.resp(), &[]);
    let watched = start_import(&redis);
    let sentinel = redis.sentinel();
    is_refused(blind, "Sentinels may watch the source");
    is_refused(watched, "Sentinels watch the source");
    assert!(import(&sentinel.url(), &node, &[], 2).contains("is a Sentinel"));
    drop(sentinel);

    let [unaware, demoted] = [(); 2].map(|()| start_import(&redis));
    replica.run("REPLICAOF NO ONE");
    unaware.wait_for_output("has become a primary");
    is_refused(unaware, "do not move");
    redis.run(&format!("REPLICAOF 127.0.0.1 {}", replica.port()));
    demoted.wait_for_output("is not the primary");
    finish(demoted, 1);

    let orphan = start_import(&replica);
    drop(replica);
    finish(orphan, 1);
}

/// Increments a key at the current address until `is_over` is set. Returns the number of replies.
fn count_on(address: &Mutex<String>, is_over: &AtomicBool) -> i64 {
    let mut count = 0;
    while !is_over.load(Relaxed) {
        let current = address.lock().unwrap().clone();
        let Ok(mut client) = Client::connect(&current, WAIT_TIMEOUT) else { continue };
        while !is_over.load(Relaxed)
            && let Ok(reply) = client.call(&["INCR", "orders"])
        {
            count += 1;
            assert_eq!(reply, Reply::Integer(count));
            // Unoptimised nodes would never catch up with a Redis that writes at full speed.
            thread::sleep(std::time::Duration::from_millis(2));
        }
    }
    count
}

#[test]
fn the_migration_guide_loses_no_write_of_a_client() {
    let Some(mut redis) = Redis::start(&[]) else { return };
    let nodes = trio(&[]);
    redis.fill();
    let guide = include_str!("../../../../docs/how-to/from/redis.md");
    let mut steps = guide.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let replica = redis.replica();
    let sentinel = redis.sentinel();
    let old = redis.url();
    let server = redis.name();
    let folder = tempfile::tempdir().unwrap();
    let mut step = || {
        let line = steps
            .next()
            .unwrap()
            .replace("tombolo", concat!("exec ", env!("CARGO_BIN_EXE_tombolo")));
        let mut shell = Command::new("sh");
        shell.args(["-c", &line]).env("OLD", &old).env("NEW", nodes[1].resp());
        shell.env("SENTINELS", sentinel.url()).env("SERVER", &server).current_dir(folder.path());
        Process::start(shell)
    };
    let address = Arc::new(Mutex::new(redis.address.clone()));
    let is_over = Arc::new(AtomicBool::new(false));
    let shared = (address.clone(), is_over.clone());
    let client = thread::spawn(move || count_on(&shared.0, &shared.1));

    assert!(step().wait().success());
    let following = step();
    following.wait_for_output("in sync");
    assert!(step().wait().success());
    following.wait_for_output("warning: Sentinels");
    assert!(step().wait().success());
    following.wait_for_output("safe to move");
    assert!(step().wait().success());
    assert_eq!(finish(following, 0).matches("warning:").count(), 1);
    assert_equal(&redis, &nodes[2]);
    let at_the_move = redis.run("GET orders");
    *address.lock().unwrap() = nodes[0].resp();
    drop(replica);
    assert!(step().wait().success());
    redis.process.wait();
    wait_until("writes in Tombolo", || nodes[2].call(&["GET", "orders"]) != at_the_move);
    is_over.store(true, Relaxed);
    let count = client.join().unwrap();
    assert_eq!(nodes[2].call(&["GET", "orders"]), Reply::Bulk(Some(count.to_string())));
    assert!(step().wait().success());
    let back = Redis::start_on(free_ports(1), &["--dir", folder.path().to_str().unwrap()]);
    assert_equal(&back, &nodes[0]);
    assert_eq!(back.run("FCALL one 0"), ONE);
    assert_eq!(steps.next(), None);
}
