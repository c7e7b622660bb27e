//! The files in `frozen/`, which released programs have written. Their backups must be restored,
//! and a cluster must start from the data directories of the last release. The data directories of
//! 0.2.0 and 0.3.0 must be refused without a change.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;
use tombolo_cli::client::{Api, Client};

use crate::common::{
    Node, WAIT_TIMEOUT, free_ports, tombolo, wait_until, wait_until_equal, wait_until_healthy,
};

/// The tables of a sample that hold keys of every type, with their configurations.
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
    "siblings POLICY merge_only MERGE manual",
    "version POLICY last_version(/v) OWNER_DOWN hide",
    "modified POLICY last_modified",
    "lua POLICY lua(seven)",
    "ignore POLICY ignore",
    "yield POLICY larger_side_wins",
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
const SYSTEM_WRITES: &str = "ACL SETUSER ada on >secret ~app:* &news +@read -keys (%W~log +set); \
    SCRIPT LOAD return(1); \
    FUNCTION LOAD #!lua\tname=frozen\nredis.register_function('seven',function()return(7)end)";
const SYSTEM_READS: &str = "ACL GETUSER ada; FCALL seven 0; \
    EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0; \
    TOMBOLO CREATE again POLICY lua(seven@9bfc500eccf8205bf013); TOMBOLO DROP again";

const READS: &str = "DBSIZE; MGET string expiring deleted renewed counter float; \
    PEXPIRETIME expiring; PEXPIRETIME renewed; HMGET hash a b c; HPEXPIRETIME hash FIELDS 2 a b; \
    SMEMBERS set; PEXPIRETIME set; ZRANGE sorted 0 -1 WITHSCORES; LRANGE list 0 -1; \
    PFCOUNT unique; BITPOS bits 1; GEOHASH places a; XRANGE stream - +; XPENDING stream g; \
    XREADGROUP GROUP g c STREAMS stream >; GET exact; HGET hash d; XINFO STREAM once; \
    XPENDING once g; XADD once IDMP p m * f 2; XADD once IDMPAUTO q * f 3";

/// Commands that show the collections of [`write_large_collections`].
const LARGE_READS: &str = "SELECT large; HLEN hash; HMGET hash e1 e250 e500; SCARD set; \
    SMISMEMBER set e1 e250 e500 e501; ZCARD sorted; ZRANK sorted e250; ZRANGE sorted -2 -1; \
    LLEN list; LINDEX list 249; LRANGE list -2 -1; XLEN stream; XRANGE stream 250 251";

/// Commands that change the keys of a sample after [`READS`], each with its reply.
const LATER_WRITES: &str = r#"INCRBY counter 10 => Integer(14)
HINCRBY hash a 10 => Integer(15)
APPEND string w => Integer(2)
SADD set a b => Integer(1)
ZINCRBY sorted 10 a => Bulk(Some("12.5"))
LINSERT list BEFORE c x => Integer(5)
XADD stream 6-1 f 6 => Bulk(Some("6-1"))
XACK stream g 2-1 => Integer(1)
DEL expiring => Integer(1)"#;

/// Commands that show the effects of [`LATER_WRITES`], each with its reply.
const LATER_READS: &str = r#"GET counter => Bulk(Some("14"))
HGET hash a => Bulk(Some("15"))
GET string => Bulk(Some("vw"))
SCARD set => Integer(2)
PEXPIRETIME set => Integer(7258118400003)
ZSCORE sorted a => Bulk(Some("12.5"))
LPOS list x => Integer(2)
XLEN stream => Integer(4)
EXISTS expiring => Integer(0)"#;

/// The folder of the release whose data directories this tree must read.
const LAST_RELEASE: &str = "release-0.4.0";

/// What a failed comparison with a frozen folder tells the developer.
const REMEDY: &str = "the files of a release must stay readable; undo the change, or follow \
    \"Change a format\" in CONTRIBUTING.md";

/// The folders of the releases whose data can only be moved by a backup.
const OLD_RELEASES: [&str; 2] = ["release-0.2.0", "release-0.3.0"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../frozen")
}

/// Returns the folders that have a backup, and the replies that a node must give after its restore.
fn backup_folders() -> Vec<PathBuf> {
    let entries = fs::read_dir(root()).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|folder| folder.join("replies.txt").exists() || is_new(folder)).collect()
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
fn execute<'a>(node: &Node, commands: impl IntoIterator<Item = &'a str>) -> String {
    let mut client = Client::connect(&node.resp(), WAIT_TIMEOUT).unwrap();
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

/// Lists the tables with their configurations, and marks those that contain the record that
/// [`sample`] writes to each of [`TABLES`].
fn table_configs(node: &Node) -> String {
    let tables = node.status().unwrap().tables.into_iter();
    let lines = tables.filter(|table| !table.name.starts_with("tombolo:")).map(|table| {
        let records = node.request("GET", &format!("/api/v1/records?table={}", table.name)).body;
        let record = if records.contains("frozen") { ", with its record" } else { "" };
        format!("{} {}{record}\n", table.name, table.config)
    });
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    lines.concat()
}

/// Creates the table `large`, with a collection of each type that is too large for one page.
fn write_large_collections(node: &Node) {
    let each = |element: fn(u32) -> String| (1..=500).map(element).collect::<Vec<_>>();
    let commands = [
        "TOMBOLO CREATE large POLICY newest".to_owned(),
        "SELECT large".to_owned(),
        format!("HSET hash {}", each(|n| format!("e{n} {n}")).join(" ")),
        format!("SADD set {}", each(|n| format!("e{n}")).join(" ")),
        format!("ZADD sorted {}", each(|n| format!("{n} e{n}")).join(" ")),
        format!("RPUSH list {}", each(|n| format!("e{n}")).join(" ")),
    ];
    let entries = each(|n| format!("XADD stream {n}-1 f {n}"));
    execute(node, commands.iter().chain(&entries).map(String::as_str));
}

/// Starts a node with all tables and keys. Its log has a snapshot, and entries after that.
fn sample(dir: &Path) -> Node {
    let node = start(dir);
    node.wait_until_ready();
    let run = |commands: &str| execute(&node, commands.split("; "));
    run("TOMBOLO CREATE plain; TOMBOLO DROP plain");
    run(SYSTEM_WRITES);
    for table in DATABASES {
        run(&format!("TOMBOLO CREATE {table}; SELECT {}; {WRITES}", name(table)));
    }
    for table in TABLES {
        run(&format!("TOMBOLO CREATE {table}"));
        let record = json!({ "table": name(table), "key": "k", "value": r#"{"v":"frozen"}"# });
        Api::new(&node.http()).post("records/set", &record).unwrap();
    }
    write_large_collections(&node);
    run("TOMBOLO ALTER siblings MERGE auto; TOMBOLO ALTER siblings MERGE manual");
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

/// Saves the node's replies and table configurations for a sample in `folder`, as the expected
/// results for [`compare`].
fn record(node: &Node, folder: &Path) {
    let databases = DATABASES.into_iter().chain(["late"]);
    let databases = databases.map(|table| format!("SELECT {}; {READS}", name(table)));
    let numbers = [9, 8, 7].map(|number| format!("SELECT {number}; DBSIZE"));

    let others = [SYSTEM_READS, LARGE_READS].map(str::to_owned);
    let commands = databases.chain(numbers).chain(others).collect::<Vec<_>>();
    let replies = execute(node, commands.iter().flat_map(|commands| commands.split("; ")));
    fs::write(folder.join("replies.txt"), replies).unwrap();
    fs::write(folder.join("tables.txt"), table_configs(node)).unwrap();
}

fn compare(node: &Node, folder: &Path) {
    let replies = fs::read_to_string(folder.join("replies.txt")).unwrap();
    check_replies(node, &replies, &folder.to_string_lossy());
    assert_eq!(table_configs(node), tables(folder), "{folder:?}: {REMEDY}");
}

/// Executes lines of the form `command => reply`, and checks the replies. `source` appears in the
/// message of a failure.
fn check_replies(node: &Node, lines: &str, source: &str) {
    let now = execute(node, lines.lines().map(|line| line.split_once(" => ").unwrap().0));
    for (now, then) in now.lines().zip(lines.lines()) {
        assert_eq!(now, then, "{source}: {REMEDY}");
    }
}

/// Returns what [`table_configs`] must show for the sample in a folder.
fn tables(folder: &Path) -> String {
    // A table that had fragments in 0.2.0 or 0.3.0 is restored as one ordinary table.
    let tables = fs::read_to_string(folder.join("tables.txt")).unwrap().replace(" fragments=4", "");
    // Two values have had other names since 0.4.0.
    tables.replace("merge=hold", "merge=manual").replace("yield_island", "larger_side_wins")
}

fn unpack(folder: &Path) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    succeed(Command::new("tar").arg("-xzf").arg(folder.join("data.tar.gz")).current_dir(&dir));
    dir
}

#[test]
fn the_files_of_sites_and_of_a_removal_keep_their_form() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("level"), tombolo_node::Node::PROTOCOLS.end().to_string()).unwrap();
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
    let folders = backup_folders();
    let run = |node: &Node, args: &[&str], file: &Path| {
        succeed(tombolo().args(args).arg(file).args(["--http", &node.http()]));
    };
    assert!(OLD_RELEASES.iter().all(|name| folders.contains(&root().join(name))));
    for folder in &folders {
        let file = folder.join("tables.backup");
        if is_new(folder) {
            let dir = tempfile::tempdir().unwrap();
            let node = sample(dir.path());
            run(&node, &["backup"], &file);
            record(&node, folder);
        }
        let dir = tempfile::tempdir().unwrap();
        let node = start(dir.path());
        node.wait_until_ready();
        run(&node, &["restore"], &file);
        // The record of the table `version` belonged to a process that has ended.
        let with_owned_record = "owner_down=hide, with its record";
        assert_eq!(
            table_configs(&node),
            tables(folder).replace(with_owned_record, "owner_down=hide")
        );
        run(&node, &["restore", "--adopt"], &file);
        compare(&node, folder);
    }
}

/// Starts the nodes n1 to n3 with the data directories in `dir`, and waits until they are equal.
fn start_cluster(dir: &Path) -> [Node; 3] {
    // A node that cannot read its files ends at once, and the wait below times out.
    eprintln!("if the cluster does not start: {REMEDY}");
    let ports = [free_ports(3), free_ports(3), free_ports(3)];
    let join = ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    let nodes = [0, 1, 2].map(|index| {
        let name = format!("n{}", index + 1);
        let data_dir = dir.join(&name);
        let arguments = ["--join", &join, "--data-dir", data_dir.to_str().unwrap()];
        Node::start_on(ports[index], &name, &arguments)
    });
    wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    nodes
}

#[test]
fn a_cluster_starts_from_the_data_directories_of_the_last_release() {
    let folder = root().join(LAST_RELEASE);
    let dir = unpack(&folder);
    let nodes = start_cluster(dir.path());
    // The process of n3 was killed. The comparison consumes stream entries, so it runs only once.
    compare(&nodes[2], &folder);
    wait_until_equal(&nodes);

    let tables: Vec<&str> = DATABASES.into_iter().map(name).chain(["late"]).collect();
    let check = |node: &Node, table: &str, lines: &str| {
        check_replies(node, &format!("SELECT {table} => Simple(\"OK\")\n{lines}"), table);
    };
    for (table, node) in tables.iter().zip(nodes.iter().cycle()) {
        check(node, table, LATER_WRITES);
    }
    wait_until_equal(&nodes);
    for node in &nodes {
        tables.iter().for_each(|table| check(node, table, LATER_READS));
    }

    // The directories now mix the files and log entries of the release with those of this tree.
    for mut node in nodes {
        node.process.signal(Signal::TERM);
        assert!(node.process.wait().success());
    }
    for node in &start_cluster(dir.path()) {
        tables.iter().for_each(|table| check(node, table, LATER_READS));
    }
}

#[test]
fn a_backup_and_a_restore_say_what_they_lack() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("tables.backup");
    let run = |node: &Node, verb: &str| {
        let output =
            tombolo().arg(verb).arg(&file).args(["--http", &node.http()]).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let [source, target] = ["source", "target"].map(|name| Node::start(name, &[]));
    source.wait_until_ready();
    target.wait_until_ready();
    execute(&source, SYSTEM_WRITES.split("; ").filter(|command| command.starts_with("FUNCTION")));
    execute(
        &source,
        ["TOMBOLO CREATE online OWNER_DOWN hide", "SELECT online", "MSET ada 1 bob 1"],
    );
    assert_eq!(run(&source, "backup").0, Some(0));
    let (code, output_text) = run(&target, "restore");
    assert!(code == Some(0) && output_text.contains("2 records skipped, because"), "{output_text}");

    execute(
        &source,
        ["TOMBOLO CREATE carts POLICY lua(seven)", "SELECT tombolo:policies", "FLUSHDB"],
    );
    let has_alarm =
        || source.status().unwrap().tables.iter().any(|it| it.missing_function.is_some());
    wait_until("the alarm", has_alarm);
    let status = tombolo().args(["status", "--http", &source.http()]).output().unwrap();
    let status = (status.status.code(), String::from_utf8(status.stdout).unwrap());
    for (code, output_text) in [status, run(&source, "backup"), run(&target, "restore")] {
        assert!(
            code == Some(1) && output_text.contains("TOMBOLO ALTER carts POLICY lua(seven)"),
            "{output_text}"
        );
    }
}

#[test]
fn a_data_directory_of_an_old_release_is_refused_and_stays_unchanged() {
    for release in OLD_RELEASES {
        let unpacked = unpack(&root().join(release));
        // The process of n3 was killed, and that of n1 has stopped cleanly.
        for dir in ["n1", "n3"].map(|name| unpacked.path().join(name)) {
            // Each round removes more, until only the Raft log is left.
            for removed in [None, Some("/level"), Some("/lock"), Some(".snapshot")] {
                let is_removed = |file: &&PathBuf| {
                    removed.is_some_and(|it| file.to_string_lossy().ends_with(it))
                };
                contents(&dir)
                    .keys()
                    .filter(is_removed)
                    .for_each(|it| fs::remove_file(it).unwrap());
                let before = contents(&dir);
                let mut node = start(&dir);
                assert_eq!(node.process.wait().code(), Some(1), "{dir:?} without {removed:?}");
                let output = node.process.output();
                assert!(output.contains("`tombolo backup tables.backup`"), "{output}");
                assert!(output.contains("`tombolo restore tables.backup`"), "{output}");
                // The Debian package restarts a node only if this check passes.
                let check = tombolo().arg("check").arg("--data-dir").arg(&dir).output().unwrap();
                assert_eq!(check.status.code(), Some(2), "{dir:?} without {removed:?}");
                assert!(String::from_utf8_lossy(&check.stderr).contains("tombolo backup"));
                assert!(contents(&dir) == before, "{dir:?} without {removed:?}");
            }
        }
    }
}

/// Returns the data directory of a node that had the [`sample`], and has stopped cleanly.
fn sample_directory() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut node = sample(dir.path());
    node.process.signal(Signal::TERM);
    assert!(node.process.wait().success());
    dir
}

#[test]
fn a_restart_keeps_every_type_and_policy() {
    let expected = tempfile::tempdir().unwrap();
    // `record` consumes stream entries with `XREADGROUP`, so the comparison needs a second,
    // untouched sample.
    let [recorded, restarted] = [tempfile::tempdir().unwrap(), sample_directory()];
    record(&sample(recorded.path()), expected.path());
    let node = start(restarted.path());
    node.wait_until_ready();
    // The record in the table `version` ends with the process that owns it.
    let tables = expected.path().join("tables.txt");
    let text = fs::read_to_string(&tables).unwrap();
    fs::write(tables, text.replace("owner_down=hide, with its record", "owner_down=hide")).unwrap();
    compare(&node, expected.path());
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
    let dir = sample_directory();
    fs::write(dir.path().join("unfinished.snapshot.tmp"), "half").unwrap();
    let intact = contents(dir.path());
    // Files from a future release: each has only a header with the version 99, and a valid
    // checksum.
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
            intact.iter().rfind(|(file, _)| file.to_string_lossy().ends_with(ending)).unwrap();
        fs::write(file, bytes).unwrap();
        let found = contents(dir.path());
        let mut node = start(dir.path());
        assert_eq!(node.process.wait().code(), Some(1), "{ending}");
        assert!(node.process.output().contains(remedy), "{ending}");
        assert!(contents(dir.path()) == found, "{ending}");
        fs::write(file, before).unwrap();
    }
}
