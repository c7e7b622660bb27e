//! The data directories and backups in `frozen/`, which earlier builds have written.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;
use tombolo_cli::client::{Api, Client};

use crate::common::{Node, PATIENCE, free_ports, tombolo, wait_until, wait_until_whole};

/// The tables of a sample that hold keys of every type, with their declarations.
const DATABASES: [&str; 4] = [
    "eventual POLICY newest",
    "ordered POLICY newest CONSISTENCY ordered MAX_MEMORY 99000000 EVICT volatile-ttl INDEX 7",
    "strict POLICY newest CONSISTENCY strict INDEX 8",
    "zonal POLICY newest CONSISTENCY zonal",
];

/// The tables of a sample that hold one string. They have all other kinds, policies and options.
const TABLES: [&str; 9] = [
    "lww POLICY last_writer_wins KIND ordered_set TTL 3000000000000",
    "bag KIND bag",
    "plain",
    "siblings POLICY merge_only MERGE hold",
    "version POLICY last_version(/v) OWNER_DOWN hide",
    "modified POLICY last_modified",
    "lua POLICY lua(seven)",
    "ignore POLICY ignore",
    "yield POLICY yield_island",
];

/// Commands that write every type. The expiries and the ids in `once` are in the year 2200.
const WRITES: &str = "SET string v; SET expiring v PXAT 7258118400000; SET deleted v; DEL deleted; \
    SET renewed v; PEXPIREAT renewed 7258118400001; INCRBY counter 5; DECR counter; \
    INCRBYFLOAT float 0.5; HSET hash a 1 b 2 c 3; HINCRBY hash a 4; HDEL hash c; \
    HPEXPIREAT hash 7258118400002 FIELDS 1 b; SADD set old; DEL set; SADD set a; \
    PEXPIREAT set 7258118400003; ZADD sorted 1.5 a -2 b; ZINCRBY sorted 1 a; RPUSH list b d; \
    LPUSH list a; LINSERT list BEFORE d c; PFADD unique a b c; SETBIT bits 9 1; \
    GEOADD places 13.4 52.5 a; XADD stream 1-1 f 1; XADD stream 2-1 f 2; XADD stream 3-1 f 3; \
    XADD stream 4-1 f 4; XADD stream 5-1 f 5; XGROUP CREATE stream g 0; \
    XREADGROUP GROUP g c COUNT 3 STREAMS stream >; XACK stream g 1-1; XTRIM stream MINID 2; \
    XDEL stream 4-1; INCRBYFLOAT exact 0.1; INCRBYFLOAT exact 0.2; HINCRBYFLOAT hash d -0.1; \
    XADD once 7258118400000-1 f 1; XCFGSET once IDMP-DURATION 900 IDMP-MAXSIZE 9; \
    XADD once IDMP p m * f 2; XADD once IDMPAUTO q * f 3; XADD once IDMP p m * f 2; \
    XGROUP CREATE once g 0; XREADGROUP GROUP g c COUNT 2 STREAMS once >; \
    XNACK once g FAIL IDS 1 7258118400000-1";

/// Commands that fill the server's own tables, and commands that show them. Tabs stand for spaces
/// inside of a word.
const OWN_WRITES: &str = "ACL SETUSER ada on >secret ~app:* &news +@read -keys (%W~log +set); \
    SCRIPT LOAD return(1); \
    FUNCTION LOAD #!lua\tname=frozen\nredis.register_function('seven',function()return(7)end)";
const OWN_READS: &str = "ACL GETUSER ada; FCALL seven 0; \
    EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0; \
    TOMBOLO CREATE again POLICY lua(seven@9bfc500eccf8205bf013); TOMBOLO DROP again";

const READS: &str = "DBSIZE; MGET string expiring deleted renewed counter float; \
    PEXPIRETIME expiring; PEXPIRETIME renewed; HMGET hash a b c; HPEXPIRETIME hash FIELDS 2 a b; \
    SMEMBERS set; PEXPIRETIME set; ZRANGE sorted 0 -1 WITHSCORES; LRANGE list 0 -1; \
    PFCOUNT unique; BITPOS bits 1; GEOHASH places a; XRANGE stream - +; XPENDING stream g; \
    XREADGROUP GROUP g c STREAMS stream >; GET exact; HGET hash d; XINFO STREAM once; \
    XPENDING once g; XADD once IDMP p m * f 2; XADD once IDMPAUTO q * f 3";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../frozen")
}

/// Returns the folders `KIND-VERSION`, by their versions.
fn folders(kind: &str) -> BTreeMap<u16, PathBuf> {
    let entries = fs::read_dir(root()).unwrap().map(|entry| entry.unwrap());
    let versioned = entries.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        Some((name.strip_prefix(kind)?.strip_prefix('-')?.parse().ok()?, entry.path()))
    });
    versioned.collect()
}

/// Returns true if `frozen/add` is filling this folder.
fn is_new(folder: &Path) -> bool {
    let new = std::env::var("FREEZE").unwrap_or_default();
    new.split(' ').any(|name| !name.is_empty() && folder.ends_with(name))
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

fn start(dir: &Path) -> Node {
    Node::start("n1", &["--data-dir", dir.to_str().unwrap()])
}

/// Executes commands on one connection. Returns a line for each, with its reply.
fn ask<'a>(node: &Node, commands: impl IntoIterator<Item = &'a str>) -> String {
    let mut client = Client::connect(&node.resp(), PATIENCE).unwrap();
    let lines = commands.into_iter().map(|command| {
        let reply = client.call(&command.split(' ').collect::<Vec<_>>()).unwrap();
        assert_eq!(reply.error(), None, "{command:.99}");
        format!("{command} => {reply:?}\n")
    });
    lines.collect()
}

fn name(table: &str) -> &str {
    table.split(' ').next().unwrap()
}

/// Lists the tables, and says which have the record of those in [`TABLES`].
fn declarations(node: &Node) -> String {
    let tables = node.status().unwrap().tables.into_iter();
    let lines = tables.filter(|table| !table.name.starts_with("tombolo:")).map(|table| {
        let records = node.request("GET", &format!("/api/v1/records?table={}", table.name)).body;
        let record = if records.contains("frozen") { ", with its record" } else { "" };
        format!("{} {}{record}\n", table.name, table.declaration)
    });
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    lines.concat()
}

/// Starts a node with all tables and keys. Its log has a snapshot, and entries after that.
fn sample(dir: &Path) -> Node {
    let node = start(dir);
    node.wait_until_ready();
    let run = |commands: &str| ask(&node, commands.split("; "));
    run("TOMBOLO CREATE plain; TOMBOLO DROP plain");
    run(OWN_WRITES);
    for table in DATABASES {
        run(&format!("TOMBOLO CREATE {table}; SELECT {}; {WRITES}", name(table)));
    }
    for table in TABLES {
        run(&format!("TOMBOLO CREATE {table}"));
        let record = json!({ "table": name(table), "key": "k", "value": r#"{"v":"frozen"}"# });
        Api::new(&node.http()).post("records/set", &record).unwrap();
    }
    run("TOMBOLO ALTER siblings MERGE auto; TOMBOLO ALTER siblings MERGE hold");
    succeed(tombolo().args(["create", "typed", "--encoding=typed", "--http", &node.http()]));
    let large = format!("SELECT strict; SET large {}; DEL large", "x".repeat(1 << 20));
    wait_until("a snapshot of the log", || {
        run(&large);
        contents(dir).keys().any(|file| file.ends_with("snapshot"))
    });
    run("TOMBOLO CREATE gone CONSISTENCY strict; TOMBOLO DROP gone");
    run("TOMBOLO CREATE late POLICY newest CONSISTENCY strict INDEX 9");
    run(&format!("TOMBOLO ALTER late MAX_MEMORY 98000000; SELECT late; {WRITES}"));
    node
}

/// Writes down what a node shows of a sample. `more` are further commands for each database.
fn record(node: &Node, folder: &Path, more: &str) {
    let databases = DATABASES.into_iter().chain(["late"]);
    let databases = databases.map(|table| format!("SELECT {}; {more}{READS}", name(table)));
    let numbers = [9, 8, 7].map(|number| format!("SELECT {number}; DBSIZE"));

    let commands = databases.chain(numbers).chain([OWN_READS.to_owned()]).collect::<Vec<_>>();
    let replies = ask(node, commands.iter().flat_map(|commands| commands.split("; ")));
    fs::write(folder.join("replies.txt"), replies).unwrap();
    fs::write(folder.join("tables.txt"), declarations(node)).unwrap();
}

fn compare(node: &Node, folder: &Path) {
    let replies = fs::read_to_string(folder.join("replies.txt")).unwrap();
    let now = ask(node, replies.lines().map(|line| line.split_once(" => ").unwrap().0));
    for (now, then) in now.lines().zip(replies.lines()) {
        // The keys in one reply of SCAN have no order.
        let words = |line: &str| {
            let mut words: Vec<_> = line.split('"').map(str::to_owned).collect();
            words.sort_by_key(|word| line.starts_with("SCAN ").then(|| word.clone()));
            words
        };
        assert_eq!(words(now), words(then), "{folder:?}");
    }
    // A table that had fragments in 0.2.0 or 0.3.0 is restored as one ordinary table.
    let tables = fs::read_to_string(folder.join("tables.txt")).unwrap().replace(" fragments=4", "");
    assert_eq!(declarations(node), tables);
}

fn unpack(folder: &Path) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    succeed(Command::new("tar").arg("-xzf").arg(folder.join("data.tar.gz")).current_dir(&dir));
    dir
}

/// The last release that does not speak the highest version of the protocol.
const BEFORE_THE_HIGHEST: &str = "0.2.0";

#[test]
fn the_frozen_data_directories_of_all_spoken_protocols_are_read() {
    let folders = folders("protocol");
    let (lowest, highest) = tombolo::Node::PROTOCOLS.into_inner();
    assert!(folders.contains_key(&lowest));
    assert!(folders.contains_key(&highest), "run frozen/add");
    for folder in folders.values() {
        if is_new(folder) {
            let dir = tempfile::tempdir().unwrap();
            let mut node = sample(dir.path());
            node.process.signal(Signal::TERM);
            assert!(node.process.wait().success());
            let archive = folder.join("data.tar.gz");
            succeed(Command::new("tar").arg("-czf").arg(archive).arg(".").current_dir(&dir));
            let node = start(dir.path());
            node.wait_until_ready();
            record(&node, folder, "GET string; TOMBOLO FINGERPRINT; SCAN 0 COUNT 100; ");
        }
        // A comparison takes entries from streams, so each has its own copy.
        for (is_upgraded, is_restarted) in [(false, false), (true, false), (true, true)] {
            let dir = unpack(folder);
            let mut node = start(dir.path());
            node.wait_until_ready();
            if is_upgraded {
                succeed(tombolo().args(["upgrade", "finish", "--http", &node.http()]));
                // The answer comes from the log of the new level.
                let create = ["TOMBOLO", "CREATE", "later", "CONSISTENCY", "strict"];
                assert_eq!(node.call(&create).error(), None);
                assert_eq!(node.call(&["TOMBOLO", "DROP", "later"]).error(), None);
            }
            if is_restarted {
                drop(node);
                node = start(dir.path());
                node.wait_until_ready();
            }
            compare(&node, folder);
        }
    }
}

/// `assert_frozen` reads only the newest folder, so this extends its checks to the older ones.
#[test]
fn the_newest_protocol_has_all_frozen_bytes_of_the_older_ones() {
    let mut folders = folders("protocol");
    let newest = folders.pop_last().unwrap().1;
    // Other tests are still writing the file.
    if is_new(&newest) {
        return;
    }
    let read = |folder: &Path| fs::read_to_string(folder.join("bytes.txt")).unwrap();
    let kept = read(&newest);
    for (level, folder) in folders {
        for line in read(&folder).lines() {
            assert!(kept.lines().any(|it| it == line), "level {level} is spoken, and needs {line}");
        }
    }
}

#[test]
fn the_files_of_sites_and_of_a_removal_keep_their_form() {
    let dir = tempfile::tempdir().unwrap();
    let sites = dir.path().join("sites");
    fs::write(&sites, "n2\twest\n").unwrap();
    let arguments = ["--data-dir", dir.path().to_str().unwrap(), "--zone", "east/a"];
    let mut node = Node::start("n1", &arguments);
    node.wait_until_ready();
    node.process.signal(Signal::TERM);
    assert!(node.process.wait().success());
    assert_eq!(fs::read_to_string(sites).unwrap(), "n1\teast\nn2\twest\n");

    fs::write(dir.path().join("removed"), "").unwrap();
    start(dir.path()).process.wait_for_output("was removed");
}

#[test]
fn all_frozen_backups_are_restored() {
    let of_levels = folders("backup-of-level");
    let folders = folders("backup");
    let backup = |node: &Node, verb, file: &Path| {
        succeed(tombolo().arg(verb).arg(file).args(["--http", &node.http()]));
    };
    assert!(!folders.is_empty());
    let released = ["release-0.2.0", "release-0.3.0"].map(|name| root().join(name));
    for folder in folders.values().chain(of_levels.values()).chain(&released) {
        let file = folder.join("tables.backup");
        if is_new(folder) {
            let dir = tempfile::tempdir().unwrap();
            let node = sample(dir.path());
            backup(&node, "backup", &file);
            record(&node, folder, "");
        }
        let dir = tempfile::tempdir().unwrap();
        let node = start(dir.path());
        node.wait_until_ready();
        backup(&node, "restore", &file);
        compare(&node, folder);
        let fresh = dir.path().join("fresh.backup");
        backup(&node, "backup", &fresh);
        let newest = folders.keys().last().unwrap();
        assert_eq!(fs::read(fresh).unwrap()[8..10], newest.to_le_bytes(), "run frozen/add");
    }
}

#[test]
fn a_cluster_starts_from_the_directories_of_the_last_release_and_finishes_its_upgrade() {
    let folder = root().join(format!("release-{BEFORE_THE_HIGHEST}"));
    let dir = unpack(&folder);
    let ports = [(); 3].map(|()| free_ports(3));
    let join = ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    let nodes = [0, 1, 2].map(|at| {
        let name = format!("n{}", at + 1);
        let data = dir.path().join(&name);
        Node::start_on(ports[at], &name, &["--data-dir", data.to_str().unwrap(), "--join", &join])
    });
    wait_until_whole(&nodes);
    let api = Api::new(&nodes[2].http());
    wait_until("the finish", || api.post("upgrade/finish", &json!({})).is_ok());
    compare(&nodes[2], &folder);
}

/// Commands that need level 16, with the tables of the frozen data that they use.
const OF_LEVEL_16: [(&str, &str); 13] = [
    ("ordered", "TOMBOLO CREATE sites CONSISTENCY zonal"),
    ("ordered", "TOMBOLO CREATE merged POLICY lua(seven)"),
    ("version", "TOMBOLO LEASE GRANT 9000"),
    ("version", "TOMBOLO WITH 5f0c19e2ab SET a b"),
    ("ordered", "DELIFEQ string v"),
    ("ordered", "DIGEST renewed"),
    ("ordered", "INCREX counter"),
    ("eventual", "MSETEX 1 a b"),
    ("strict", "XCFGSET stream IDMP-DURATION 9"),
    ("strict", "XIDMPRECORD stream producer message 3-1"),
    ("strict", "XNACK stream g FAIL IDS 1 3-1"),
    ("strict", "XACKDEL stream g IDS 1 2-1"),
    ("strict", "XDELEX stream IDS 1 5-1"),
];

#[test]
fn the_commands_of_level_16_are_refused_with_the_remedy_until_the_finish() {
    let dir = unpack(&folders("protocol")[&15]);
    let node = start(dir.path());
    node.wait_until_ready();
    let mut client = Client::connect(&node.resp(), PATIENCE).unwrap();
    let mut error_of = |(table, command): (&str, &str)| {
        assert_eq!(client.call(&["SELECT", table]).unwrap().error(), None);
        let reply = client.call(&command.split(' ').collect::<Vec<_>>()).unwrap();
        reply.error().unwrap_or_default().to_owned()
    };
    for case in OF_LEVEL_16 {
        let error = error_of(case);
        assert!(error.contains("run `tombolo upgrade finish`"), "{case:?}: {error}");
    }
    succeed(tombolo().args(["upgrade", "finish", "--http", &node.http()]));
    for case in OF_LEVEL_16 {
        let error = error_of(case);
        assert!(error.is_empty() || error.starts_with("NOLEASE"), "{case:?}: {error}");
    }
}

/// Returns all files below a directory, with their bytes.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(contents(&path));
        } else if let Ok(bytes) = fs::read(&path) {
            files.insert(path, bytes);
        }
    }
    files
}

#[test]
fn a_node_that_cannot_read_a_file_does_not_start_and_changes_nothing() {
    let dir = unpack(&folders("protocol")[tombolo::Node::PROTOCOLS.start()]);
    fs::write(dir.path().join("unfinished.snapshot.tmp"), "half").unwrap();
    let sound = contents(dir.path());
    // Each later file has only a beginning of version 99, and a right checksum.
    let snapshot = b"TOMBOLO\nc\0\x01\0\xd1\x55\x19\xbd";
    let group = b"tombolo any of its files 99\n\x3e\x15\xd6\xa0\x11\xde\x56\x88";
    let release = "Start the release that wrote it";
    let cases: [(&str, &[u8], &str); 7] = [
        (".snapshot", b"TOMBOLO\nbroken", "Move the file out"),
        ("/tables.dropped", b"", "Move the file out"),
        (".snapshot", snapshot, release),
        ("/identity", group, release),
        ("/log", group, release),
        ("/snapshot", group, release),
        ("/level", b"99\n", "release"),
    ];
    for (ending, bytes, remedy) in cases {
        let (file, before) =
            sound.iter().rfind(|(file, _)| file.to_string_lossy().ends_with(ending)).unwrap();
        fs::write(file, bytes).unwrap();
        let found = contents(dir.path());
        let mut node = start(dir.path());
        assert_eq!(node.process.wait().code(), Some(1), "{ending}");
        assert!(node.process.output().contains(remedy), "{ending}");
        assert!(contents(dir.path()) == found, "{ending}");
        fs::write(file, before).unwrap();
    }
}
