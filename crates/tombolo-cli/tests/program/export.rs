//! `tombolo export`. `soak/rdb` loads its files into Redis and Valkey.

use std::net::TcpListener;
use std::path::Path;

use rustix::process::Signal;

use crate::common::{Node, Process, tombolo};

/// Returns the exit status and all output of an export.
fn export(node: &Node, path: &Path, options: &[&str]) -> (Option<i32>, String) {
    let mut command = tombolo();
    command.arg("export").arg(path).args(["--resp", &node.resp()]).args(options);
    let output = command.env("TOMBOLO_PASSWORD", "secret").output().unwrap();
    let output_text =
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), output_text)
}

#[test]
fn an_export_says_what_it_lacks_and_a_refused_one_keeps_the_earlier_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("dump.rdb");
    let node = Node::start("one", &[]);
    node.wait_until_ready();
    let lines = [
        "ACL SETUSER mover on >secret %R~* +sync +replconf",
        "ACL SETUSER shop on >secret ~shop:* +@all",
        "MSET a 1 b 2",
        "TOMBOLO CREATE carts",
    ];
    for line in lines {
        assert_eq!(node.call(&line.split(' ').collect::<Vec<_>>()).error(), None);
    }
    let set =
        tombolo().args(["set", "c", "3", "--table", "carts", "--http", &node.http()]).output();
    assert!(set.unwrap().status.success());

    let (code, output_text) = export(&node, &path, &["--user", "mover"]);
    assert_eq!(code, Some(3), "{output_text}");
    assert!(
        output_text.contains("keys: 2,") && output_text.contains("left out: table carts"),
        "{output_text}"
    );
    let file = std::fs::read(&path).unwrap();
    assert!(file.starts_with(b"REDIS0011"));

    let (code, output_text) = export(&node, &path, &["--user", "shop"]);
    assert_eq!(code, Some(1), "{output_text}");
    assert!(output_text.contains("NOPERM"), "{output_text}");
    assert_eq!(std::fs::read(&path).unwrap(), file);
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[test]
fn data_from_which_some_server_would_not_start_is_exported_only_for_a_named_one() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("dump.rdb");
    let node = Node::start("one", &[]);
    node.wait_until_ready();
    let run = |args: &[&str]| assert_eq!(node.call(args).error(), None);
    run(&["ACL", "SETUSER", "mover", "on", ">secret", "~*", "+@all"]);
    let library = "#!lua name=shop\nserver.register_function('one', function() return 1 end)";
    let disputed: [(&[&str], &str); 3] = [
        (&["HEXPIRE", "cart", "3600", "FIELDS", "1", "a"], "the key cart"),
        (&["XADD", "log", "*", "text", &"x".repeat(16_378)], "the key log"),
        (&["FUNCTION", "LOAD", library], "a library"),
    ];
    for (write, named) in disputed {
        run(&["FLUSHALL"]);
        run(&["HSET", "cart", "a", "1"]);
        run(write);
        let (code, output_text) = export(&node, &path, &["--user", "mover"]);
        assert_eq!(code, Some(1), "{output_text}");
        assert!(
            output_text.contains(named) && output_text.contains("--for") && !path.exists(),
            "{output_text}"
        );
        let (code, output_text) = export(&node, &path, &["--user", "mover", "--for", "valkey-9.1"]);
        assert_eq!(code, Some(0), "{output_text}");
        std::fs::remove_file(&path).unwrap();
    }
    let (code, output_text) = export(&node, &path, &["--for", "redis-7"]);
    assert!(
        code == Some(2) && output_text.contains("the version must have two numbers"),
        "{output_text}"
    );
}

#[test]
fn an_export_that_leaves_data_out_ends_with_status_3() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("dump.rdb");
    let node = Node::start("one", &[]);
    node.wait_until_ready();
    let run = |line: &str| assert_eq!(node.call(&Vec::from_iter(line.split(' '))).error(), None);
    let set = |table: &str| {
        let arguments = ["set", "k", "v", "--table", table, "--http", &node.http()];
        assert!(tombolo().args(arguments).output().unwrap().status.success());
    };
    let check = |options: &[&str], status: i32, part: &str| {
        let (code, output_text) = export(&node, &path, &[&["--user", "mover"], options].concat());
        assert!(code == Some(status) && output_text.contains(part), "{code:?}: {output_text}");
        std::fs::remove_file(&path).expect("the file is written");
    };
    run("ACL SETUSER mover on >secret ~* +@all");
    run("TOMBOLO CREATE rooms KIND bag OWNER_DOWN hide INDEX 4");
    set("rooms");
    run("HSET cart a 1");
    run("HEXPIRE cart 3600 FIELDS 1 a");
    check(&["--for", "valkey"], 0, "warning: table rooms: 1 records are tied to the node");
    check(&["--for", "redis-6.2"], 3, "left out: the field TTLs");
    run("TOMBOLO CREATE teams KIND bag");
    set("teams");
    check(&["--for", "valkey"], 3, "--allow-incomplete");
    check(
        &["--for", "valkey", "--allow-incomplete"],
        0,
        "left out: table teams: it has no database number",
    );
}

#[test]
fn an_interrupted_command_leaves_no_part_of_its_file() {
    let folder = tempfile::tempdir().unwrap();
    let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = tombolo();
    command.arg("backup").arg(folder.path().join("all.backup"));
    command.args(["--http", &unresponsive.local_addr().unwrap().to_string()]);
    let mut process = Process::start(command);
    let _connection = unresponsive.accept().unwrap();
    let files = || folder.path().read_dir().unwrap().count();
    assert_eq!(files(), 1);
    process.signal(Signal::INT);
    assert_eq!(process.wait().code(), Some(130));
    assert_eq!(files(), 0);
}

#[test]
fn restore_and_import_each_name_the_other_for_its_kind_of_file() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).display().to_string();
    let node = Node::start("one", &[]);
    node.wait_until_ready();
    let run = |command: &str, name: &str| {
        let mut program = tombolo();
        program.env("TOMBOLO_HTTP", node.http()).env("TOMBOLO_RESP", node.resp());
        let output = program.args([command, &file(name)]).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for (writer, name, wrong_reader, advice) in [
        ("export", "dump.rdb", "restore", "`tombolo import "),
        ("backup", "all.backup", "import", "`tombolo restore`"),
    ] {
        assert_eq!(run(writer, name).0, Some(0));
        let (code, error) = run(wrong_reader, name);
        assert!(code == Some(1) && error.contains(advice), "{error}");
    }
}
