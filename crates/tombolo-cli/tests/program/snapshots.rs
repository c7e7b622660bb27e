//! Data on disk: snapshots, which outlive the process, and backups.

use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::common::{Node, free_ports, tombolo, trio, wait_for, wait_until, wait_until_healthy};
use rustix::process::Signal;
use tombolo_cli::client::{Client, Reply};

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

/// Random printable text, which cannot be compressed.
fn noise(seed: u64, length: usize) -> String {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut letter = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        char::from(b'!' + (state % 94) as u8)
    };
    (0..length).map(|_| letter()).collect()
}

fn file(folder: &Path, ending: &str) -> Option<std::path::PathBuf> {
    let mut entries = std::fs::read_dir(folder).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    entries.find(|path| path.to_string_lossy().ends_with(ending))
}

#[test]
fn a_node_killed_while_writing_a_snapshot_starts_from_the_previous_one() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().to_str().unwrap();
    let arguments = ["--data-dir", dir, "--snapshot-every", "20ms"];
    let ports = free_ports(3);
    let node = Node::start_on(ports, "solo", &arguments);
    node.wait_until_ready();
    let mut client = Client::connect(&node.resp(), crate::common::WAIT_TIMEOUT).unwrap();
    // Write more keys than are checked below, because the size of a snapshot gives only a rough
    // count of its keys.
    for number in 0..320u64 {
        let key = number.to_string();
        let value = noise(number, 50_000);
        assert_eq!(client.call(&["SET", &key, &value]).unwrap(), ok());
    }
    let saved = || {
        let snapshots = node.status()?.snapshots?;
        snapshots.tables.get("default").filter(|table| table.bytes > 315 * 50_000).cloned()
    };
    wait_for("a snapshot of the first 300", saved);
    let mut node = node;
    loop {
        let mut client = Client::connect(&node.resp(), crate::common::WAIT_TIMEOUT).unwrap();
        let unfinished = wait_for("a snapshot that is being written", || {
            assert_eq!(client.call(&["SET", "more", &noise(7, 100)]).unwrap(), ok());
            file(folder.path(), ".tmp")
        });
        node.process.signal(Signal::KILL);
        node.process.wait();
        if unfinished.exists() {
            break;
        }
        // The snapshot was complete before the signal arrived. Try again.
        node = Node::start_on(ports, "solo", &arguments);
        node.wait_until_ready();
    }

    let node = Node::start_on(ports, "solo", &arguments);
    node.wait_until_ready();
    for number in [0u64, 150, 299] {
        let value = node.call(&["GET", &number.to_string()]);
        assert_eq!(value, Reply::Bulk(Some(noise(number, 50_000))));
    }
}

#[test]
fn a_new_table_keeps_its_settings_through_a_crash_before_the_first_interval() {
    let folder = tempfile::tempdir().unwrap();
    let arguments = ["--data-dir", folder.path().to_str().unwrap(), "--snapshot-every", "1h"];
    let ports = free_ports(3);
    let mut node = Node::start_on(ports, "solo", &arguments);
    node.wait_until_ready();
    assert_eq!(node.call(&["TOMBOLO", "CREATE", "codes", "TTL", "600000"]), ok());
    wait_for("a snapshot of the table", || node.status()?.snapshots?.tables.get("codes").cloned());
    node.process.signal(Signal::KILL);
    node.process.wait();

    let node = Node::start_on(ports, "solo", &arguments);
    node.wait_until_ready();
    let mut client = Client::connect(&node.resp(), crate::common::WAIT_TIMEOUT).unwrap();
    assert_eq!(client.call(&["SELECT", "codes"]).unwrap(), ok());
    assert_eq!(client.call(&["SET", "a", "1"]).unwrap(), ok());
    assert!(matches!(client.call(&["TTL", "a"]).unwrap(), Reply::Integer(1..=600)));
}

#[test]
fn a_node_writes_a_last_snapshot_when_it_is_stopped() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("of this node");
    let arguments = ["--data-dir", dir.to_str().unwrap(), "--snapshot-every", "1h"];
    let ports = free_ports(3);
    let mut node = Node::start_on(ports, "solo", &arguments);
    node.wait_until_ready();
    assert_eq!(node.call(&["SET", "k", "v"]), ok());
    node.process.signal(Signal::TERM);
    assert_eq!(node.process.wait().code(), Some(0));
    let node = Node::start_on(ports, "solo", &arguments);
    node.wait_until_ready();
    assert_eq!(node.call(&["GET", "k"]), Reply::Bulk(Some("v".into())));
}

#[test]
fn forgetting_a_dead_machine_lets_the_others_bootstrap_despite_expect() {
    let folder = tempfile::tempdir().unwrap();
    let ports = [(); 3].map(|()| free_ports(3));
    let join = ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    let start = |at: usize| {
        let name = format!("n{}", at + 1);
        let dir = folder.path().join(&name);
        let usual = ["--expect=3", "--snapshot-every=20ms", "--join", &join, "--data-dir"];
        Node::start_on(ports[at], &name, &[&usual[..], &[dir.to_str().unwrap()]].concat())
    };
    let nodes = [0, 1, 2].map(start);
    wait_until_healthy(&nodes);
    let saved = |node: &Node| Some(node.status()?.snapshots?.tables.get("default")?.bytes);
    assert_eq!(nodes[0].call(&["SET", "k", &noise(1, 5_000)]), ok());
    wait_until("snapshots", || nodes.iter().all(|node| saved(node) > Some(5_000)));
    drop(nodes);
    // The second time, the snapshots have n3 as a former node of the cluster.
    for _ in 0..2 {
        let mut nodes = [0, 1].map(start);
        wait_for("a status", || nodes[0].status());
        let advice = "2 of 3 expected nodes are linked, counting this one; this node continues \
                      automatically";
        wait_until("advice", || nodes[0].request("GET", "/ready").body.contains(advice));
        assert_eq!(run(&nodes[0], &["forget", "no-such-node"]).0, 1);
        assert_eq!(run(&nodes[0], &["forget", "n3"]).0, 0);
        for node in &nodes {
            let value = Reply::Bulk(Some(noise(1, 5_000)));
            wait_until("the value", || node.call(&["GET", "k"]) == value);
        }
        for node in &mut nodes {
            node.process.signal(Signal::TERM);
            node.process.wait();
        }
    }
}

#[test]
fn only_the_node_that_stops_with_the_last_copy_says_that_data_is_lost() {
    let says_so = |mut node: Node| {
        node.process.signal(Signal::TERM);
        assert_eq!(node.process.wait().code(), Some(0));
        node.process.output().contains("DATA IS LOST")
    };
    let nodes = trio(&[]);
    assert_eq!(nodes[0].call(&["SET", "k", "v"]), ok());
    assert_eq!(nodes.map(says_so), [false, false, true]);
    let empty = Node::start("empty", &[]);
    empty.wait_until_ready();
    assert!(!says_so(empty));
}

#[test]
fn a_last_snapshot_that_fails_is_reported_by_the_exit_status() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("snapshots");
    let arguments = ["--data-dir", dir.to_str().unwrap(), "--snapshot-every", "1h"];
    let mut node = Node::start("solo", &arguments);
    node.wait_until_ready();
    assert_eq!(std::fs::metadata(&dir).unwrap().mode() & 0o777, 0o700);
    assert_eq!(node.call(&["SET", "k", "v"]), ok());
    // A missing directory fails like a full disk, and does so for root, too. Rename it, because
    // a removal would race with the first snapshots, which the node may still be writing.
    std::fs::rename(&dir, folder.path().join("away")).unwrap();
    node.process.signal(Signal::TERM);
    assert_eq!(node.process.wait().code(), Some(1));
    node.process.wait_for_output("the last snapshot could not be written");
}

#[test]
fn snapshots_age_only_while_they_fail_and_the_status_fails_with_them() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("data");
    let arguments = ["--data-dir", dir.to_str().unwrap(), "--snapshot-every", "20ms"];
    let node = Node::start("solo", &arguments);
    node.wait_until_ready();
    let snapshots = || node.status().unwrap().snapshots.unwrap();
    let first = wait_for("the first snapshots", || snapshots().saved_until);
    wait_until("idle tables count as saved", || snapshots().saved_until > Some(first));
    assert_eq!(run(&node, &["status"]).0, 0);

    std::fs::rename(&dir, folder.path().join("away")).unwrap();
    assert_eq!(node.call(&["SET", "k", "v"]), ok());
    let failing = wait_for("a failure", || Some(snapshots()).filter(|it| it.error.is_some()));
    let (code, shown) = run(&node, &["status"]);
    assert!(code == 1 && shown.contains("cannot write snapshots"), "{code}: {shown}");
    assert_eq!(snapshots().saved_until, failing.saved_until);

    std::fs::rename(folder.path().join("away"), &dir).unwrap();
    wait_until("snapshots work again", || snapshots().saved_until > failing.saved_until);
}

fn run(node: &Node, arguments: &[&str]) -> (i32, String) {
    let output = tombolo().args(arguments).args(["--http", &node.http()]).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap(), String::from_utf8(text).unwrap())
}

#[test]
fn a_backup_is_taken_and_restored() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("tables.backup");
    let path = path.to_str().unwrap();
    let node = Node::start("one", &[]);
    node.wait_until_ready();
    let mut client = Client::connect(&node.resp(), crate::common::WAIT_TIMEOUT).unwrap();
    for number in 0..40u64 {
        let value = noise(number, 60_000);
        assert_eq!(client.call(&["SET", &number.to_string(), &value]).unwrap(), ok());
    }
    assert_eq!(run(&node, &["create", "objects", "--kind", "bag"]).0, 0);
    let (code, output_text) = run(&node, &["backup", path]);
    assert_eq!(code, 0, "{output_text}");
    assert!(output_text.contains("MiB to"), "{output_text}");
    assert_eq!(run(&node, &["backup", path, "--table", "none"]).0, 1);

    client.call(&["DEL", "7"]).unwrap();
    client.call(&["SET", "8", "changed"]).unwrap();
    let (code, output_text) = run(&node, &["restore", path, "--dry-run"]);
    assert_eq!(code, 0, "{output_text}");
    assert!(output_text.contains("A restore would do this"), "{output_text}");
    let line = "table default: 1 added, 1 changed, 38 unchanged, 0 expired";
    assert!(output_text.contains(line), "{output_text}");
    assert_eq!(node.call(&["EXISTS", "7"]), Reply::Integer(0));
    let (code, output_text) = run(&node, &["restore", path, "--table", "default"]);
    assert_eq!(code, 0, "{output_text}");
    assert!(output_text.contains(line) && !output_text.contains("objects"), "{output_text}");
    assert_eq!(node.call(&["GET", "8"]), Reply::Bulk(Some(noise(8, 60_000))));
    let (code, output_text) = run(&node, &["restore", path, "--table", "none"]);
    assert!(code == 1 && output_text.contains("has no table \"none\""), "{output_text}");
    let (code, output_text) = run(&node, &["restore", "/dev/null"]);
    assert!(code == 1 && output_text.contains("not a regular file"), "{output_text}");

    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, &bytes).unwrap();
    let other = Node::start("two", &[]);
    other.wait_until_ready();
    let (code, output_text) = run(&other, &["restore", path]);
    assert_eq!(code, 1, "{output_text}");
    assert!(output_text.contains("checksum"), "{output_text}");
    assert_eq!(other.call(&["DBSIZE"]), Reply::Integer(0));
    bytes[middle] ^= 1;
    std::fs::write(path, &bytes).unwrap();
    assert_eq!(run(&other, &["restore", path]).0, 0);
    wait_until("everything is there", || other.call(&["DBSIZE"]) == Reply::Integer(40));
    assert_eq!(other.call(&["GET", "7"]), Reply::Bulk(Some(noise(7, 60_000))));
}

#[test]
fn a_backup_to_a_full_disk_names_the_disk_and_not_the_node() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("tables.backup");
    let node = Node::start("one", &[]);
    node.wait_until_ready();
    // With this limit every write to a file fails, as on a full disk.
    let output = std::process::Command::new("sh")
        .args(["-c", r#"trap '' XFSZ; ulimit -f 0; exec "$@""#, "sh"])
        .args([env!("CARGO_BIN_EXE_tombolo"), "backup", path.to_str().unwrap()])
        .args(["--http", &node.http()])
        .output()
        .unwrap();
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{output_text}");
    assert!(output_text.contains("cannot write"), "{output_text}");
    assert!(!path.exists());
}

const JOBS: i64 = 3_000;

/// Moves jobs and money in transactions, until the node is gone or `is_over`.
fn transfer(address: &str, is_over: &AtomicBool) -> std::io::Result<()> {
    let mut client = Client::connect(address, crate::common::WAIT_TIMEOUT)?;
    for round in (0..JOBS).cycle().take_while(|_| !is_over.load(Relaxed)) {
        let lists = if round < JOBS / 2 { ["waiting", "active"] } else { ["active", "waiting"] };
        client.call(&["MULTI"])?;
        client.call(&["LMOVE", lists[0], lists[1], "LEFT", "RIGHT"])?;
        client.call(&["DECRBY", &format!("account:{round}"), "7"])?;
        client.call(&["INCRBY", &format!("account:{}", round * 31 % JOBS), "7"])?;
        client.call(&["EXEC"])?;
    }
    Ok(())
}

/// Checks that no job and no money was lost or doubled.
fn assert_no_partial_transaction(node: &Node) {
    let count = "local jobs, count, money = {}, 0, 0
        for _, list in ipairs{'waiting', 'active'} do
            for _, job in ipairs(redis.call('LRANGE', list, 0, -1)) do
                assert(not jobs[job])
                jobs[job], count = true, count + 1
                money = money + redis.call('GET', 'account:' .. job)
            end
        end
        return count .. ' ' .. money";
    let expected = format!("{JOBS} {}", 100 * JOBS);
    assert_eq!(node.call(&["EVAL", count, "0"]), Reply::Bulk(Some(expected)));
}

#[test]
fn snapshots_and_backups_under_load_contain_only_complete_transactions() {
    let folder = tempfile::tempdir().unwrap();
    let [dir, backup] = ["snapshots", "backup"].map(|name| folder.path().join(name));
    let [dir, backup] = [&dir, &backup].map(|path| path.to_str().unwrap());
    let arguments = ["--data-dir", dir, "--snapshot-every", "20ms"];
    let ports = free_ports(3);
    let mut node = Node::start_on(ports, "solo", &arguments);
    node.wait_until_ready();
    let fill = "for job = 0, ARGV[1] - 1 do
        redis.call('RPUSH', 'waiting', job) redis.call('SET', 'account:' .. job, 100) end";
    node.call(&["EVAL", fill, "0", &JOBS.to_string()]);
    let saved_at = |node: &Node| Some(node.status()?.snapshots?.tables.get("default")?.at);
    for _ in 0..3 {
        let is_over = AtomicBool::new(false);
        let address = node.resp();
        std::thread::scope(|scope| {
            scope.spawn(|| transfer(&address, &is_over));
            for _ in 0..3 {
                let before = saved_at(&node);
                wait_until("another snapshot", || saved_at(&node) > before);
            }
            let status = run(&node, &["backup", backup]).0;
            node.process.signal(Signal::KILL);
            is_over.store(true, Relaxed);
            assert_eq!(status, 0);
        });
        node.process.wait();
        node = Node::start_on(ports, "solo", &arguments);
        node.wait_until_ready();
        assert_no_partial_transaction(&node);
        assert_eq!(node.call(&["SET", "newer", "1"]), ok());
        let (status, output_text) = run(&node, &["restore", backup, "--exact"]);
        assert!(status == 0 && output_text.contains(" deleted"), "{output_text}");
        assert_eq!(node.call(&["EXISTS", "newer"]), Reply::Integer(0));
        assert_no_partial_transaction(&node);
    }
}

#[test]
fn an_exact_restore_leaves_the_users_and_the_settings() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    let backup = backup.to_str().unwrap();
    let node = Node::start("one", &[]);
    node.wait_until_ready();
    assert_eq!(node.call(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]), ok());
    assert_eq!(run(&node, &["backup", backup]).0, 0);
    assert_eq!(node.call(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]), ok());
    assert_eq!(node.call(&["ACL", "SETUSER", "ada", "on", ">secret", "+ping"]), ok());
    assert_eq!(run(&node, &["restore", backup, "--exact"]).0, 0);
    assert_eq!(node.call(&["AUTH", "ada", "secret"]), ok());
    let mut client = Client::connect(&node.resp(), crate::common::WAIT_TIMEOUT).unwrap();
    assert_eq!(client.call(&["SELECT", "9"]).unwrap(), ok());
    let policy = format!("{:?}", client.call(&["CONFIG", "GET", "maxmemory-policy"]).unwrap());
    assert!(policy.contains("volatile-ttl"), "{policy}");
}

#[test]
fn a_client_that_stops_reading_a_backup_loses_it_and_stops_no_writer() {
    let node = Node::start("one", &["--max-memory", "200MiB"]);
    node.wait_until_ready();
    let mut client = Client::connect(&node.resp(), crate::common::WAIT_TIMEOUT).unwrap();
    let value = noise(1, 1 << 20);
    let mut rewrite = || {
        (0..64).for_each(|key| {
            assert_eq!(client.call(&["SET", &key.to_string(), &value]).unwrap(), ok())
        });
    };
    rewrite();
    let mut stalled = std::net::TcpStream::connect(node.http()).unwrap();
    let request = "GET /api/v1/backup HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n";
    stalled.write_all(request.as_bytes()).unwrap();
    let mut response = vec![0; 12];
    stalled.read_exact(&mut response).unwrap();
    assert_eq!(response, b"HTTP/1.1 200");
    rewrite();
    // The node may end the connection in either way.
    let _ = stalled.read_to_end(&mut response);
    assert!(!response.ends_with(b"\r\n0\r\n\r\n"), "the answer must not look complete");
    node.process.wait_for_output("the backup was cancelled");
}

#[test]
fn a_restore_leaves_no_client_with_another_table_as_the_same_database() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("tables.backup");
    let path = path.to_str().unwrap();
    let old = Node::start("old", &[]);
    old.wait_until_ready();
    assert_eq!(old.call(&["TOMBOLO", "CREATE", "jobs", "INDEX", "7"]), ok());
    assert_eq!(run(&old, &["set", "id", "100", "--table", "jobs"]).0, 0);
    assert_eq!(run(&old, &["backup", path]).0, 0);
    assert!(run(&old, &["backup", folder.path().to_str().unwrap()]).1.contains("is a directory"));

    let nodes = crate::common::trio(&[]);
    crate::common::wait_until_healthy(&nodes);
    let [one, two, three] = nodes;
    let select = || {
        let mut client = Client::connect(&two.resp(), crate::common::WAIT_TIMEOUT).unwrap();
        assert_eq!(client.call(&["SELECT", "7"]).unwrap(), ok());
        client
    };
    let mut early = select();
    drop(three);
    wait_until("n3 is down", || one.status().is_some_and(|it| it.unavailable == ["n3"]));
    let (code, output_text) = run(&one, &["restore", path]);
    assert!(code == 1 && output_text.contains("n3 is down"), "{output_text}");
    wait_until("n3 is forgotten", || run(&one, &["forget", "n3"]).0 == 0);
    assert_eq!(run(&one, &["restore", path]).0, 0);
    // Nobody has written to `db7`, so the client that selected database 7 earlier is switched to
    // the restored table.
    assert_eq!(early.call(&["GET", "id"]).unwrap(), Reply::Bulk(Some("100".into())));
    assert_eq!(select().call(&["INCR", "id"]).unwrap(), Reply::Integer(101));
}
