//! Tests that the command line and a server can read and write the typed tables of an embedded
//! node.

use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;
use tombolo::{Bag, Definition, Kind, Table, TableConfig};
use tombolo_cli::client::{Client, Reply};

use crate::common::{Node, Process, WAIT_TIMEOUT, tombolo, wait_until};
use crate::data::{run, run_ok};

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Flag {
    percent: u32,
    note: Option<String>,
}

/// Starts a server, and an embedded node that has joined it.
fn start_server_and_application() -> (Node, tombolo::Node, Runtime) {
    let server = Node::start("n1", &[]);
    server.wait_until_ready();
    let runtime = Runtime::new().unwrap();
    let builder = tombolo::Node::builder().name("program").listen("127.0.0.1:0".parse().unwrap());
    let application = runtime.block_on(builder.join([server.cluster()]).start()).unwrap();
    (server, application, runtime)
}

/// Waits until the server has a record of the table, and accepts writes to the table.
fn wait_for_record(server: &Node, table: &str) {
    wait_until("the daemon has it", || !run(server, &["scan", "--table", table]).stdout.is_empty());
}

#[test]
fn the_commands_for_records_show_and_take_json() {
    let (server, application, runtime) = start_server_and_application();
    let flags = runtime.block_on(application.open::<Table<String, Flag>>("flags")).unwrap();
    runtime.block_on(flags.insert("signup", &Flag { percent: 25, note: None })).unwrap();
    wait_for_record(&server, "flags");
    let run_program = |args: &[&str]| run_ok(&server, &[args, &["--table", "flags"]].concat());
    let mut command = tombolo();
    command.args(["watch", "sign*", "--table", "flags", "--http", &server.http()]);
    let watch = Process::start(command);
    watch.wait_for_output("insert\t\"signup\"\t{\"percent\":25,\"note\":null}\n");

    assert_eq!(run_program(&["get", "signup"]), "{\"percent\":25,\"note\":null}\n");
    run_program(&["set", "\"signup\"", r#"{"note": "slowly", "percent": 5}"#]);
    let slowly = Some(Flag { percent: 5, note: Some("slowly".into()) });
    wait_until("the program reads it", || flags.get("signup").unwrap() == slowly);
    watch.wait_for_output("update\t\"signup\"\t{\"percent\":5,\"note\":\"slowly\"}\n");
    assert_eq!(run_program(&["scan", "sign*"]), "\"signup\"\n");
    let refused = run(&server, &["set", "signup", "five", "--table", "flags"]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("values must be JSON"));
    run_program(&["del", "signup"]);
    wait_until("the program has lost it", || flags.is_empty());
}

#[test]
fn ordered_tables_and_bags_show_and_take_json() {
    let (server, application, runtime) = start_server_and_application();
    let ordered = TableConfig { kind: Kind::OrderedSet, ..TableConfig::last_writer_wins() };
    let seats =
        application.open::<Table<(String, u32), String>>(Definition::from_config("seats", ordered));
    let seats = runtime.block_on(seats).unwrap();
    runtime.block_on(seats.insert(&("hall".to_owned(), 10), "ada")).unwrap();
    wait_for_record(&server, "seats");
    run_ok(&server, &["set", r#"["hall", 9]"#, r#""bob""#, "--table", "seats"]);
    let listed = run_ok(&server, &["scan", r#"?"hall",*"#, "--values", "--table", "seats"]);
    assert_eq!(listed, "[\"hall\",9]\t\"bob\"\n[\"hall\",10]\t\"ada\"\n");
    wait_until("the program reads it", || seats.contains(&("hall".to_owned(), 9)));

    let tags = runtime.block_on(application.open::<Bag<u32, String>>("tags")).unwrap();
    runtime.block_on(tags.insert(&7, "new")).unwrap();
    wait_for_record(&server, "tags");
    run_ok(&server, &["set", "8", r#""old""#, "--table", "tags"]);
    run_ok(&server, &["del", "7", "--table", "tags"]);
    assert_eq!(run_ok(&server, &["scan", "--values", "--table", "tags"]), "8\t\"old\"\n");
    wait_until("the program reads it", || tags.contains_object(&8, "old"));
}

#[test]
fn other_bytes_are_refused_over_both_protocols() {
    let server = Node::start("n1", &[]);
    server.wait_until_ready();
    run_ok(&server, &["create", "flags", "--encoding", "typed"]);
    run_ok(&server, &["set", "signup", "25", "--table", "flags"]);
    let mut client = Client::connect(&server.resp(), WAIT_TIMEOUT).unwrap();
    client.call(&["select", "flags"]).unwrap();
    let commands: [&[&str]; 7] = [
        &["set", "signup", "5"],
        &["get", "signup"],
        &["flushdb"],
        &["watch", "signup"],
        &["eval", "return redis.call('set', 'a', '5')", "0"],
        &["tombolo", "first"],
        &["tombolo", "resolve", "flags", "a", "value", "5"],
    ];
    for command in commands {
        let reply = client.call(command).unwrap();
        let is_refused = matches!(&reply, Reply::Error(text) if text.contains("table is typed"));
        assert!(is_refused, "{command:?}: {reply:?}");
    }
    // The value is the text `five`.
    let path = "/api/v1/records/set?table=flags&key=signup&value_base64=Zml2ZQ%3D%3D";
    let refused = server.request("POST", path);
    assert!(refused.code == 400 && refused.body.contains("table is typed"), "{}", refused.body);
    assert_eq!(server.request("POST", "/api/v1/tables/alter?name=flags&encoding=bytes").code, 409);
    assert_eq!(run_ok(&server, &["scan", "--values", "--table", "flags"]), "\"signup\"\t25\n");
}
