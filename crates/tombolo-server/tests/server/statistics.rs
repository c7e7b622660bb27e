//! The statistics that dashboards and operators read: `INFO`, `SLOWLOG`, `LATENCY`, `MONITOR` and
//! `CONFIG`.
//!
//! A command can take many paths: alone, in a pipeline, in a transaction, in a script, or forwarded
//! to the leader. On each path it must be counted and shown exactly once, on the node of its
//! client.

use std::net::TcpListener;

use crate::support::{Client, Server, node_builder, pair, server, until, web};
use serde_json::{Value, json};
use tombolo_server::resp::RespSettings;

/// The value of a field of INFO.
#[track_caller]
fn info(client: &mut Client, section: &str, field: &str) -> String {
    let text = client.info(section);
    let mut found = text.lines().filter_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    found.next().unwrap_or_else(|| panic!("{field} is not in {text}")).to_owned()
}

#[test]
fn the_metrics_count_clients_commands_and_error_replies() {
    let (server, mut client) = server();
    let mut blocked = server.connect();
    blocked.command(&[b"BLPOP", b"jobs", b"0"]);
    for _ in 0..3 {
        client.ask("set a x", "+OK|");
    }
    client.call("mget a b c");
    client.refused("lpush a x", &["WRONGTYPE"]);
    let metrics = || web::request(server.http, "GET", "/metrics", "", "").1;
    for line in [
        "clients 2",
        "clients_blocked 1",
        "connections_total 2",
        "keyspace_hits_total 1",
        "keyspace_misses_total 2",
        "commands_total{command=\"set\"} 3",
        "command_duration_seconds_count 5",
        "error_replies_total{code=\"WRONGTYPE\"} 1",
        "error_replies_total{code=\"OOM\"} 0",
    ] {
        until(line, || metrics().contains(&format!("\ntombolo_{line}\n")));
    }
    let page = include_str!("../../../../docs/reference/metrics.md");
    for described in metrics().lines().filter_map(|line| line.strip_prefix("# TYPE tombolo_")) {
        let name = described.split(' ').next().unwrap();
        assert!(
            page.contains(&format!("`{name}`")),
            "docs/reference/metrics.md has no row for {name}"
        );
    }
}

#[test]
fn calls_failures_and_refusals_are_counted_for_each_command() {
    let (_server, mut client) = server();
    for _ in 0..3 {
        client.ask("set a x", "+OK|");
    }
    client.refused("incr a", &["not an integer"]);
    client.refused("get", &["wrong number of arguments"]);
    client.refused("nonsense", &["unknown command"]);
    client.ask("client setname me", "+OK|");
    let set = info(&mut client, "commandstats", "cmdstat_set");
    assert!(set.starts_with("calls=3,usec="), "{set}");
    assert!(set.ends_with(",rejected_calls=0,failed_calls=0"), "{set}");
    let incr = info(&mut client, "commandstats", "cmdstat_incr");
    assert!(incr.starts_with("calls=1,") && incr.ends_with(",failed_calls=1"), "{incr}");
    let get = info(&mut client, "commandstats", "cmdstat_get");
    assert!(get.starts_with("calls=0,") && get.contains("rejected_calls=1,"), "{get}");
    client.ask("acl whoami", "$7|default|");
    for subcommand in ["client|setname", "acl|whoami"] {
        info(&mut client, "commandstats", &format!("cmdstat_{subcommand}"));
    }
    assert_eq!(info(&mut client, "errorstats", "errorstat_ERR"), "count=3");
    assert_eq!(info(&mut client, "stats", "total_error_replies"), "3");
    let percentiles = info(&mut client, "latencystats", "latency_percentiles_usec_set");
    assert!(percentiles.starts_with("p50="), "{percentiles}");
    let calls = client.call("latency histogram set");
    assert_eq!((&calls[0], &calls[1][1]), (&json!("set"), &json!(3)), "{calls}");

    client.ask("config resetstat", "+OK|");
    let text = client.call("info commandstats");
    assert!(!text.as_str().unwrap().contains("cmdstat_set"), "{text}");
    assert_eq!(info(&mut client, "stats", "total_error_replies"), "0");
}

#[test]
fn pipelined_commands_are_counted_one_by_one() {
    let servers = pair();
    // One of the two nodes leads, and the other sends its atomic operations there.
    for server in &servers {
        let mut client = server.connect();
        client.send("set a 1\r\nget a\r\nget a\r\nincr a\r\nincr b\r\nget a\r\n");
        client.expect("+OK\r\n$1\r\n1\r\n$1\r\n1\r\n:2\r\n");
        client.line();
        client.expect("$1\r\n2\r\n");
        for (command, calls) in [("set", 1), ("get", 3), ("incr", 2)] {
            let figures = info(&mut client, "commandstats", &format!("cmdstat_{command}"));
            assert!(figures.starts_with(&format!("calls={calls},")), "{command}: {figures}");
        }
    }
}

#[test]
fn commands_of_transactions_and_those_that_waited_are_counted() {
    let (_server, mut client) = server();
    client.ask("multi", "+OK|");
    for command in ["set a x", "incr a", "ping", "get a"] {
        client.ask(command, "+QUEUED|");
    }
    client.ask("exec", "*4|+OK|-ERR value is not an integer or out of range|+PONG|$1|x|");
    client.ask("blpop nothing 0.01", "*-1|");
    for command in ["set", "incr", "ping", "get", "exec", "blpop"] {
        let figures = info(&mut client, "commandstats", &format!("cmdstat_{command}"));
        let failed = u8::from(command == "incr");
        assert!(figures.starts_with("calls=1,"), "{command}: {figures}");
        assert!(figures.ends_with(&format!("failed_calls={failed}")), "{command}: {figures}");
    }
}

#[test]
fn keys_that_are_found_missed_and_expired_are_counted() {
    let (server, mut client) = server();
    client.ask("mset a 1 b 1", "+OK|");
    client.call("mget a b c");
    assert_eq!(info(&mut client, "stats", "keyspace_hits"), "2");
    assert_eq!(info(&mut client, "stats", "keyspace_misses"), "1");
    client.ask("set a 1 px 1", "+OK|");
    until("the key is swept", || info(&mut client, "stats", "expired_keys") == "1");
    client.call("subscribe news");
    let mut client = server.connect();
    assert_eq!(info(&mut client, "stats", "pubsub_channels"), "1");
}

#[test]
fn slow_commands_are_logged() {
    let (_server, mut client) = server();
    client.ask("slowlog len", ":0|");
    client.ask("config set slowlog-log-slower-than 0 slowlog-max-len 2", "+OK|");
    client.ask("set a 1", "+OK|");
    client.ask("set b 2", "+OK|");
    client.ask("get b", "$1|2|");
    let entries = client.call("slowlog get");
    assert_eq!(entries[0][3], json!(["get", "b"]));
    assert_eq!(entries[1][3], json!(["set", "b", "2"]));
    assert_eq!(entries.as_array().map(Vec::len), Some(2));
    client.ask("config set slowlog-log-slower-than -1", "+OK|");
    client.ask("slowlog reset", "+OK|");
    client.ask("get b", "$1|2|");
    client.ask("slowlog len", ":0|");
    client.refused("slowlog get -2", &["greater than or equal to -1"]);
    assert_eq!(client.call("latency latest"), Value::Array(Vec::new()));
    client.ask("latency reset", ":0|");
    let advice = client.call("latency doctor");
    assert!(advice.as_str().unwrap().contains("latency-monitor-threshold"), "{advice}");
}

#[test]
fn info_has_the_figures_that_clients_read() {
    let (_server, mut client) = server();
    client.ask("set a 1 ex 100", "+OK|");
    client.ask("mset b 1 c 1 d 1", "+OK|");
    client.ask("mget a b nothing", "*3|$1|1|$1|1|$-1|");
    client.ask("exists nothing a", ":1|");
    let all = client.info("");
    for part in ["loading:0", "cluster_enabled:0", "blocked_clients:0", "used_cpu_user:"] {
        assert!(all.contains(part), "{part} is not in {all}");
    }
    let stats = client.info("stats");
    assert!(stats.contains("keyspace_hits:3\r\nkeyspace_misses:2\r\n"), "{stats}");
    let keyspace = client.info("keyspace");
    let figures = keyspace.trim_end().strip_prefix("# Keyspace\r\ndb0:keys=4,expires=1,avg_ttl=");
    let left: u64 = figures.and_then(|left| left.parse().ok()).expect(&keyspace);
    // Allow a wide range, because the node may have adjusted its clock to the cluster time.
    assert!((50_000..150_000).contains(&left), "{left}");
    client.ask("config resetstat", "+OK|");
    assert!(client.info("stats").contains("keyspace_hits:0\r\n"));
    client.ask("cluster info", "-ERR This instance has cluster support disabled|");
    client.ask("role", "*3|$6|master|:0|*0|");
    assert!(client.call("time")[0].as_str().unwrap().parse::<u64>().unwrap() > 1_700_000_000);
    client.ask("touch a b nothing", ":2|");
    client.ask("object encoding a", "$3|int|");
    client.ask("object encoding nothing", "$-1|");
    assert!(client.call("memory usage a samples 5").as_u64().unwrap() > 2);
    client.ask("memory usage nothing", "$-1|");
}

#[test]
fn a_node_that_has_not_joined_says_that_it_is_loading() {
    // This port accepts connections but never replies, like a cluster that is stalled.
    let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
    let join = vec![unresponsive.local_addr().unwrap().to_string()];
    let server = Server::joining("n1", join, RespSettings::default(), false);
    let mut client = server.connect();
    client.refused("get a", &["LOADING"]);
    let persistence = client.info("persistence");
    assert!(persistence.contains("loading:1\r\nloading_eta_seconds:"), "{persistence}");
    drop(unresponsive);
    until("the node serves", || client.info("persistence").contains("\nloading:0"));
    client.ask("get a", "$-1|");
}

#[test]
fn the_server_describes_itself() {
    let (_server, mut client) = server();
    let all = client.info("");
    for part in ["# Server\r\nredis_version:", "connected_clients:1\r\n", "role:master", "node:n1"]
    {
        assert!(all.contains(part), "{part} is not in {all}");
    }
    let info = client.info("clients");
    assert!(info.starts_with("# Clients\r\n") && !info.contains("# Server"), "{info}");
    let count = client.call("command count").as_u64().unwrap();
    let listed = client.call("command list");
    let commands = listed.as_array().unwrap().iter().map(|name| name.as_str().unwrap());
    assert_eq!(commands.filter(|name| !name.contains('|')).count() as u64, count);
    client.ask("client setinfo lib-name tester", "+OK|");
    client.send("client list\r\n");
    let list = String::from_utf8(client.bulk()).unwrap();
    assert_eq!(list.lines().count(), 1);
    assert!(list.contains(" cmd=client|list ") && list.contains(" lib-name=tester "), "{list}");
}

#[test]
fn a_setting_is_changed_or_the_refusal_says_how() {
    let (_server, mut client) = server();
    // Tools set the options that they need. That succeeds if an immutable option already has the
    // value.
    client.ask("config set appendonly no", "+OK|");
    client.refused("config set appendonly yes", &["'appendonly'", "cannot change while"]);
    client.refused("config set nonsense 1", &["Unknown option", "'nonsense'"]);
    client.refused("config set slowlog-max-len x", &["couldn't be parsed into an integer"]);
    // If one setting is refused, the other settings of the command stay unchanged.
    client.refused("config set slowlog-max-len 5 appendonly yes", &["'appendonly'"]);
    client.ask("config get slowlog-max-len", "*2|$15|slowlog-max-len|$3|128|");
    client.refused("config set slowlog-max-len 5 port", &["wrong number of arguments"]);
    // This value is valid by itself, and is refused only when the table is altered.
    client.ask("tombolo create rooms kind bag", "+OK|");
    client.ask("select rooms", "+OK|");
    client.refused("config set slowlog-max-len 5 maxmemory-policy allkeys-lru", &["kind=bag"]);
    client.ask("config get slowlog-max-len", "*2|$15|slowlog-max-len|$3|128|");
}

#[test]
fn a_monitor_sees_the_commands_of_scripts_and_transactions_once() {
    let server = Server::start(RespSettings::default());
    let mut monitor = server.connect();
    let mut client = server.connect();
    monitor.ask("monitor", "+OK|");
    client.ask(r#"eval "redis.call('set', KEYS[1], 1) redis.call('select', 2)" 1 k"#, "$-1|");
    client.ask("multi", "+OK|");
    client.ask("ping", "+QUEUED|");
    client.ask("exec", "*1|+PONG|");
    client.ask("ping", "+PONG|");
    let expected = [
        ("[0 127.0.0.1:", r#" "1" "k""#),
        ("[0 lua]", r#""set" "k" "1""#),
        ("[0 lua]", r#""select" "2""#),
        ("[0 127.0.0.1:", r#""multi""#),
        ("[0 127.0.0.1:", r#""ping""#),
        ("[0 127.0.0.1:", r#""exec""#),
        ("[0 127.0.0.1:", r#""ping""#),
    ];
    for (index, command) in expected {
        let line = monitor.line();
        assert!(line.contains(index) && line.trim_end().ends_with(command), "{line}");
    }
}

#[test]
fn a_monitor_sees_commands_that_are_forwarded_to_the_leader_together() {
    // Try both nodes, because one of them is a follower that forwards its commands.
    for server in &pair() {
        let mut monitor = server.connect();
        let mut client = server.connect();
        monitor.ask("monitor", "+OK|");
        client.send("set a x nx\r\nset b x nx\r\nset c x nx\r\n");
        for key in ["a", "b", "c"] {
            let line = monitor.line();
            assert!(line.ends_with(&format!(r#""set" "{key}" "x" "nx""#)), "{line}");
        }
    }
}

#[test]
fn a_monitor_sees_the_commands_of_a_forwarded_script_after_that_script() {
    // Try both nodes, because one of them is a follower that forwards its commands.
    for server in &pair() {
        let mut monitor = server.connect();
        let mut client = server.connect();
        let eval = r#"eval "redis.call('set', 'inner', 1)" 0"#;
        // The first call stores the script, so that the second can be part of a pipeline.
        client.ask(eval, "$-1|");
        monitor.ask("monitor", "+OK|");
        client.send(format!("set a 1\r\nset b 1\r\n{eval}\r\nset c 1\r\n"));
        for end in [r#""a" "1""#, r#""b" "1""#, r#" "0""#, r#""inner" "1""#, r#""c" "1""#] {
            let line = monitor.line();
            assert!(line.ends_with(end), "{line}");
        }
    }
}

#[test]
fn a_monitor_sees_the_commands_of_others_without_passwords() {
    let server = Server::start(RespSettings::default());
    let mut monitor = server.connect();
    let mut client = server.connect();
    monitor.ask("monitor", "+OK|");
    client.ask("select 3", "+OK|");
    client.ask(r#"set k "a\x00\"""#, "+OK|");
    client.refused("auth u secret", &["WRONGPASS"]);
    let expected = [
        ("[0 127.0.0.1:", r#""select" "3""#),
        ("[3 127.0.0.1:", r#""set" "k" "a\x00\"""#),
        ("[3 127.0.0.1:", r#""auth" "(redacted)" "(redacted)""#),
    ];
    for (index, command) in expected {
        let line = monitor.line();
        assert!(line.contains(index) && line.trim_end().ends_with(command), "{line}");
    }
}

#[test]
fn the_commands_of_a_script_are_counted_on_the_node_of_its_client() {
    let servers = pair();
    let mut client = servers[1].connect();
    client.call("eval 'for i = 1, 3 do redis.call([[incr]], KEYS[1]) end' 1 k");
    assert!(info(&mut client, "commandstats", "cmdstat_incr").starts_with("calls=3,"));
}

#[test]
fn reads_of_collections_are_hits_and_misses() {
    let (_server, mut client) = server();
    client.ask("hset h a 1", ":1|");
    for command in ["hget h a", "hget h b", "hgetall nothing"] {
        client.call(command);
    }
    assert_eq!(info(&mut client, "stats", "keyspace_hits"), "2");
    assert_eq!(info(&mut client, "stats", "keyspace_misses"), "1");
}

#[test]
fn info_lists_all_tables_only_on_request() {
    let (_server, mut client) = server();
    for (section, lists) in [("", false), ("all", false), ("everything", true), ("tombolo", true)] {
        assert_eq!(client.info(section).contains("table_default:"), lists, "{section}");
    }
}

#[test]
fn info_reports_the_peak_of_memory_and_what_is_not_saved() {
    let dir = tempfile::tempdir().unwrap();
    let every = std::time::Duration::from_millis(50);
    let builder = node_builder("n1").data_dir(dir.path()).snapshot_every(every);
    let servers = [
        Server::start(RespSettings::default()),
        Server::built(builder, RespSettings::default(), true),
    ];
    let [mut plain, mut saving] = servers.each_ref().map(Server::connect);
    let figure = |client: &mut Client, name| info(client, "default", name).parse::<u64>().unwrap();
    until("the node serves", || saving.call("dbsize").is_number());
    let started = figure(&mut saving, "rdb_last_save_time");
    let before = figure(&mut plain, "rdb_changes_since_last_save");
    [&mut plain, &mut saving].into_iter().for_each(|it| it.ask("mset a 1 b 2", "+OK|"));
    assert_eq!(figure(&mut plain, "rdb_changes_since_last_save"), before + 2);
    until("all is saved", || figure(&mut saving, "rdb_changes_since_last_save") == 0);
    until("the time moves on", || figure(&mut saving, "rdb_last_save_time") > started);
    plain.call("setrange large 5000000 x");
    let used = figure(&mut plain, "used_memory");
    plain.ask("del large", ":1|");
    until("the memory is free", || figure(&mut plain, "used_memory") < used);
    assert!(figure(&mut plain, "used_memory_peak") >= used);
}
