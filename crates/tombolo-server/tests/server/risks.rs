//! Every node lists each risk of the cluster's set-up, until an operator removes the cause.

use tombolo_node::discovery::Static;
use tombolo_node::status::Risk;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::fleet::Fleet;
use crate::support::{Server, node_builder, until, web};

/// Waits until all servers list exactly the risks with these names. Returns their texts.
#[track_caller]
fn named<'s>(servers: impl IntoIterator<Item = &'s Server>, names: &[&str]) -> String {
    let servers: Vec<&Server> = servers.into_iter().collect();
    let risks_of = |server: &Server| -> Vec<Risk> {
        let (_, status) = web::get(server.http, "/api/v1/status");
        serde_json::from_value(status["risks"].clone()).unwrap()
    };
    let mut first = Vec::new();
    until(&format!("the risks {names:?}"), || {
        first = risks_of(servers[0]);
        first.iter().map(|risk| risk.name.as_str()).eq(names.iter().copied())
            && servers[1..].iter().all(|server| risks_of(server) == first)
    });
    let texts: Vec<_> = first.iter().map(|it| format!("{} {}", it.danger, it.remedy)).collect();
    texts.join("\n")
}

#[apply(simulated)]
fn a_node_without_a_data_directory_or_without_expect_is_named() {
    let mut fleet = Fleet::new("n1 n2 n3");
    named(fleet.servers(), &[]);
    let seeds = [fleet["n1"].node.status().address];
    let finding = || node_builder("n4").discovery(Static::new(&seeds).unwrap());
    let n4 = Server::built(finding(), RespSettings::default(), false);
    let text = named(fleet.servers().chain([&n4]), &["no_data_dir", "no_expect"]);
    assert!(text.contains("Restart n4 with --data-dir") && text.contains("n4 with --expect"));
    drop(n4);
    let n4 = Server::built(finding().expect(4), RespSettings::default(), false);
    named(fleet.servers().chain([&n4]), &["no_data_dir"]);
    drop(n4);
    fleet.start("n4");
    fleet.until_healthy();
    named(fleet.servers(), &[]);
}

#[apply(simulated)]
fn two_voters_and_voters_in_one_zone_are_named_before_and_after_the_first_strict_table() {
    let mut fleet = Fleet::new("n1@a");
    named(fleet.servers(), &[]);
    fleet.start("n2@a");
    fleet.until_healthy();
    let before = named(fleet.servers(), &["two_voters", "one_zone"]);
    assert!(before.contains("n1 and n2") && before.contains("zone a has 2 of the 2"), "{before}");
    fleet["n1"].connect().ask("tombolo create ids consistency strict index 7", "+OK|");
    fleet.until_voters("n2", "n1 n2");
    assert_eq!(named(fleet.servers(), &["two_voters", "one_zone"]), before);
    fleet.start("n3@b");
    assert!(named(fleet.servers(), &["one_zone"]).contains("zone a has 2 of the 3"));
    fleet.start("n4@c");
    named(fleet.servers(), &[]);
}

#[apply(simulated)]
fn unequal_memory_limits_are_named() {
    let fleet = Fleet::new("n1 n2 n3");
    let limit = |name: &str, size: &str| {
        fleet[name].connect().ask(&format!("config set maxmemory {size}"), "+OK|");
    };
    limit("n2", "1000mb");
    let text = named(fleet.servers(), &["unequal_memory"]);
    assert!(text.contains("n2 has 1000 MiB, and n3 has none"), "{text}");
    limit("n1", "1000mb");
    limit("n3", "1001mb");
    named(fleet.servers(), &[]);
}

#[apply(simulated)]
fn locks_and_queues_are_named_on_every_node_unless_their_table_is_strict() {
    let fleet = Fleet::new("n1 n2 n3");
    let mut admin = fleet["n1"].connect();
    admin.ask("tombolo create safe consistency strict index 7", "+OK|");
    fleet.until_voters("n2", "n1 n2 n3");
    let mut client = fleet.database("n2", 7);
    client.ask("set report worker-1 nx px 30000\r\nlpop jobs", "+OK|$-1|");
    client.ask("select 1\r\nset page text nx ex 60", "+OK|+OK|");
    named(fleet.servers(), &[]);

    // The lock is forwarded to the leader behind another write.
    client.ask("set a 1\r\nset report worker-1 nx px 30000", "+OK|+OK|");
    assert!(named(fleet.servers(), &["locks_not_strict"]).contains("the table db1"));
    client.ask("lpop jobs", "$-1|");
    client.ask("select 2", "+OK|");
    client.ask("eval 'return redis.call([[rpop]], KEYS[1])' 1 jobs", "$-1|");
    named(fleet.servers(), &["locks_not_strict", "queues_not_strict", "queues_not_strict"]);
    for table in ["db1", "db2"] {
        admin.ask(&format!("tombolo drop {table}"), "+OK|");
    }
    named(fleet.servers(), &[]);
}
