//! Batches: pipelines that are forwarded to the leader together, and writes that become visible
//! together.

use crate::support::{Client, Server, pair};
use serde_json::json;
use tombolo_server::resp::RespSettings;

/// Empties the databases, sends commands that each end with `;` at once, and returns the replies.
fn pipeline(server: &Server, commands: &str) -> Vec<serde_json::Value> {
    let mut client = server.connect();
    client.ask("flushall", "+OK|");
    client.send(commands.replace(';', "\r\n"));
    commands.matches(';').map(|_| client.reply()).collect()
}

#[test]
fn a_mixed_pipeline_gets_the_same_replies_from_the_leader_and_from_other_nodes() {
    let round = "rpush l a b;incr n;expire n 100;append s x;lpop l;incr l;setnx p 1;del p;getdel p;\
                 zincrby z 1 m;expire n x;persist n;ttl n;hsetnx l f 1;incrbyfloat f 0.5;\
                 copy s c db 1;incr n;get s;";
    let commands = round.repeat(40);
    let [on_leader, elsewhere] = pair().each_ref().map(|server| pipeline(server, &commands));
    assert_eq!(on_leader, elsewhere);
}

/// Makes the server stage its transactions until the result is dropped. A staged transaction drops
/// repeated writes, so the number of writes reveals the number of transactions.
fn stage_all_writes(server: &Server) -> Client {
    let mut tracker = server.connect();
    tracker.ask("client tracking on bcast prefix none:", "+OK|");
    tracker
}

#[test]
fn a_mixed_pipeline_is_forwarded_to_the_leader_in_batches() {
    let servers = pair();
    let _tracker = stage_all_writes(&servers[0]);
    let writes = || servers[0].node.raw_table("default").unwrap().last_write(b"s").unwrap();
    let mut client = servers[1].connect();
    client.ask("append s x", ":1|");
    let before = writes().sequence();
    client.send("append s x\r\nexpire s 100\r\n".repeat(500) + "append s x\r\n");
    assert_eq!((0..=1_000).map(|_| client.reply()).last().unwrap(), 502);
    // A batch writes the value and its TTL once. Single commands would make 1,001 writes.
    assert!(writes().sequence() - before < 100);
}

#[test]
fn transactions_are_forwarded_with_the_pipeline_around_them() {
    let servers = pair();
    let _tracker = stage_all_writes(&servers[0]);
    let writes = || servers[0].node.raw_table("default").unwrap().last_write(b"s").unwrap();
    let mut client = servers[1].connect();
    client.ask("append s x", ":1|");
    let before = writes().sequence();
    client.send("multi\r\nappend s x\r\nexpire s 100\r\nexec\r\n".repeat(300) + "append s x\r\n");
    assert_eq!((0..=1_200).map(|_| client.reply()).last().unwrap(), 302);
    assert!(writes().sequence() - before < 100);
}

#[test]
fn transactions_in_a_pipeline_get_replies_as_if_sent_command_by_command() {
    let round = "multi;incr n;lpush n x;blpop l 0;rpush l a b;exec;lpop l;multi;get n;exec;\
                 multi;exec;multi;incr n;nonsense;exec;multi;incr n;discard;\
                 multi;incr n;multi;exec;\
                 multi;incr n;publish c m;exec;watch n;incr n;multi;incr n;exec;del l;exec;\
                 multi;incr n;select 1;exec;multi;set a 1;exec;select 0;blpop l 0.001;get n;";
    let commands = round.repeat(5);
    let alone = Server::start(RespSettings::default());
    let mut client = alone.connect();
    let singly = commands.split_terminator(';').map(|command| {
        client.send(format!("{command}\r\n"));
        client.reply()
    });
    let expected: Vec<_> = singly.collect();
    for at in 0..2 {
        assert_eq!(pipeline(&pair()[at], &commands), expected);
    }
}

#[test]
fn a_batch_that_is_refused_as_a_whole_is_executed_command_by_command() {
    let one = Server::start(RespSettings::default());
    let limited = RespSettings { max_reply: 1_000, ..RespSettings::default() };
    let two = Server::named("n2", &[&one], limited, false);
    let servers = [one, two];
    crate::support::wait_until_healthy(&servers);
    let value = "v".repeat(400);
    let replies =
        pipeline(&servers[1], &(format!("rpush l {value};").repeat(10) + &"lpop l;".repeat(10)));
    assert_eq!(replies[10..], vec![json!(value); 10]);
}

#[test]
fn a_batch_hides_no_notification() {
    let servers = pair();
    let mut listener = servers[1].connect();
    listener.ask("config set notify-keyspace-events KA", "+OK|");
    listener.call("subscribe __keyspace@0__:lock");
    let mut client = servers[1].connect();
    client.send("spop none\r\nsetnx lock 1\r\ndel lock\r\nspop none\r\n");
    assert_eq!(listener.reply()[2], "set");
    assert_eq!(listener.reply()[2], "del");
    client.send("set lock 1\r\n".repeat(100) + "del lock\r\n");
    (0..100).for_each(|_| assert_eq!(listener.reply()[2], "set"));
    assert_eq!(listener.reply()[2], "del");
}

#[test]
fn a_read_of_several_keys_sees_no_part_of_a_transaction() {
    let server = Server::start(RespSettings::default());
    let [mut writer, mut reader] = [(); 2].map(|()| server.connect());
    writer.ask("sadd here coin", ":1|");
    // Many keys between the first and the last make it likely that a commit happens during the
    // read.
    let between = "none ".repeat(500);
    std::thread::scope(|scope| {
        let writes = scope.spawn(move || {
            for moves in ["here there", "there here"].repeat(100) {
                writer.send(format!("multi\r\ndecr a\r\nincr b\r\nsmove {moves} coin\r\nexec\r\n"));
                (0..5).for_each(|_| drop(writer.reply()));
            }
        });
        while !writes.is_finished() {
            let values = reader.call(&format!("mget a {between}b"));
            let number = |at: usize| values[at].as_str().map_or(0, |it| it.parse::<i64>().unwrap());
            assert_eq!(number(0) + number(501), 0);
            assert_eq!(reader.call(&format!("exists here {between}there")), 1);
            assert_eq!(reader.call(&format!("sunion here {between}there")), json!(["coin"]));
        }
    });
}

#[test]
fn a_new_script_in_a_transaction_is_known_to_the_command_behind_it() {
    let commands = "multi;set k 1;eval return(7) 0;exec;\
                    evalsha bc70ae583496ef68242126e5f723b4224435af02 0;set k 2;";
    let replies = pipeline(&pair()[1], commands);
    assert_eq!(replies[3..], [json!(["OK", 7]), json!(7), json!("OK")]);
}
