//! Local batches: commands that arrive together, and run on the client's node while it takes the
//! table's lock only once.
//!
//! A batch is only an optimisation, so no client may notice it. For example, `SET a 1`, `GET a` and
//! `INCR n` in one packet must give the same replies, ACL checks, `MONITOR` lines and invalidations
//! as the same commands sent one by one.

use serde_json::{Value, json};
use tombolo_node::{LocalOutcome, Order, RawTable, Transaction, TransactionBatch, WriteError};

use crate::support::{Client, Server, encode, pair, server, until};

fn default_table(server: &Server) -> RawTable {
    server.node.raw_table("default").unwrap()
}

/// Starts a server, and waits until its writes run locally. Before the election they wait for a
/// leader and are forwarded to it as a pipeline, so they would not run as a batch.
fn leader() -> (Server, Client) {
    let (server, mut client) = server();
    client.ask("del nothing", ":0|");
    let table = default_table(&server);
    let write_nothing = || table.try_transaction(Order::Leader, |_| Ok::<_, WriteError>(()));
    until("writes run locally", || write_nothing().is_ok());
    (server, client)
}

/// Sends commands that each end with `;` in one packet.
fn send_together(client: &mut Client, commands: &str) {
    let encoded = |line: &str| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    client.send(commands.split_terminator(';').flat_map(encoded).collect::<Vec<u8>>());
}

fn together(client: &mut Client, commands: &str) -> Vec<Value> {
    send_together(client, commands);
    commands.matches(';').map(|_| client.reply()).collect()
}

fn one_by_one(client: &mut Client, commands: &str) -> Vec<Value> {
    commands.split_inclusive(';').flat_map(|command| together(client, command)).collect()
}

/// Checks that two fresh servers reply alike to `commands` in one packet, and one by one.
#[track_caller]
fn assert_same_replies(preparation: &str, commands: &str) {
    let replies = [together, one_by_one].map(|send| {
        let (_server, mut client) = leader();
        one_by_one(&mut client, preparation);
        send(&mut client, commands)
    });
    assert_eq!(replies[0], replies[1]);
}

const MIXED: &str = "set a 1;get a;incr a;lpush a x;get;rpush l 3 1 2;sort l;lpop l;nonsense x;\
    blpop l 0;mset b 1 c 2;mget a b c;incrby b x;eval return(redis.call('incr','c')) 0;get c;\
    select 1;incr a;select 0;del l;echo x;hset h f 1 g 2;hincrby h f 2;expire h 0;exists h;";

#[test]
fn a_batch_replies_as_its_commands_do_one_by_one() {
    assert_same_replies("", &MIXED.repeat(5));
    assert_same_replies("config set notify-keyspace-events KEAm;watch a;", &MIXED.repeat(5));
}

#[test]
fn commands_about_the_connection_take_effect_inside_a_packet() {
    let commands = "incr a;multi;incr a;get a;exec;incr a;select 1;incr a;reset;incr a;\
        acl setuser ada on >secret ~* +@all;auth ada secret;incr a;acl setuser ada -incr;incr a;";
    assert_same_replies("", commands);

    let (_server, mut client) = leader();
    send_together(&mut client, "incr a;client reply skip;incr a;incr a;quit;incr a;");
    assert_eq!([(); 3].map(|()| client.reply()), [json!(1), json!(3), json!("OK")]);
    client.expect_end();
}

#[test]
fn a_protocol_error_follows_the_replies_of_the_commands_before_it() {
    let (server, mut client) = leader();
    client.send("incr a\r\nincr a\r\n*1\r\n+x\r\nincr a\r\n");
    assert_eq!([client.reply(), client.reply()], [1, 2]);
    assert!(client.line().starts_with("-ERR Protocol error"));
    client.expect_end();
    assert_eq!(server.connect().call("get a"), "2");
}

#[test]
fn each_command_of_a_batch_needs_its_permissions() {
    let user = "acl setuser ada on >secret ~a* +@all -decr;auth ada secret;";
    assert_same_replies(user, "incr a;incr b;incr a;decr a;mset a 5 b 5;get a;get b;");
    let (_server, mut client) = leader();
    one_by_one(&mut client, "acl setuser ada on >secret ~a* +@all;");
    let replies = together(&mut client, "incr b;auth ada secret;incr b;incr a;");
    assert!(replies[2]["error"].as_str().unwrap().starts_with("NOPERM"), "{replies:?}");
    assert_eq!(replies[3], 1);
}

#[test]
fn a_failed_command_leaves_the_other_writes_of_its_batch_on_all_nodes() {
    let servers = pair();
    let commands = "set a 1;hset h f 1;hsetex h ex 0x fields 1 g 2;lpush a x;set b 2;";
    let replies = together(&mut servers[0].connect(), commands);
    assert!(replies[2]["error"].is_string() && replies[3]["error"].is_string(), "{replies:?}");
    // The replies came only after the acknowledgements, so the other node already has the writes.
    let seen = one_by_one(&mut servers[1].connect(), "mget a b;hgetall h;");
    assert_eq!(seen, [json!(["1", "2"]), json!(["f", "1"])]);
}

#[test]
fn a_batch_that_blocks_releases_the_lock_and_sends_its_earlier_replies() {
    let (server, mut worker) = leader();
    send_together(&mut worker, "incr n;blpop jobs 0;incr n;");
    assert_eq!(worker.reply(), 1);
    assert_eq!(together(&mut server.connect(), "incr n;rpush jobs a;"), [2, 1]);
    assert_eq!([worker.reply(), worker.reply()], [json!(["jobs", "a"]), json!(3)]);
}

#[test]
fn a_pause_of_writes_stops_a_batch_at_its_first_write() {
    let (server, mut client) = leader();
    let mut operator = server.connect();
    operator.ask("client pause 100000 write", "+OK|");
    send_together(&mut client, "get n;incr n;get n;");
    assert_eq!(client.reply(), Value::Null);
    operator.ask("get n", "$-1|");
    operator.ask("client unpause", "+OK|");
    assert_eq!([client.reply(), client.reply()], [json!(1), json!("1")]);
}

#[test]
fn monitors_and_the_slow_log_see_each_command_of_a_batch() {
    let (server, mut client) = leader();
    client.ask("config set slowlog-log-slower-than 0", "+OK|");
    together(&mut client, "set a 1;get a;incr a;");
    let logged = client.call("slowlog get 3");
    assert_eq!([2, 1, 0].map(|at| logged[at][3][0].clone()), ["set", "get", "incr"]);
    let mut monitor = server.connect();
    monitor.ask("monitor", "+OK|");
    together(&mut client, "set a 1;get a;incr a;");
    for name in ["\"set\"", "\"get\"", "\"incr\""] {
        assert!(monitor.line().contains(name), "{name}");
    }
}

#[test]
fn invalidations_keep_their_positions_among_the_replies_of_a_batch() {
    let invalidation = |key| json!(["invalidate", [key]]);
    let (server, mut client) = leader();
    one_by_one(&mut client, "hello 3;client tracking on;get a;");
    send_together(&mut client, "incr x;incr y;incr a;incr x;get a;incr y;incr a;incr x;");
    let expected = json!([1, 1, 1, invalidation("a"), 2, "1", 2, 2, invalidation("a"), 3]);
    assert_eq!((0..10).map(|_| client.reply()).collect::<Value>(), expected);

    // An eviction by a write invalidates a key that the write does not name.
    let mut client = server.connect();
    one_by_one(
        &mut client,
        "tombolo create small max_memory 4000 evict volatile-ttl;select small;",
    );
    one_by_one(&mut client, "hello 3;client tracking on;");
    client.ask(&format!("set old {} ex 1000", "v".repeat(2_500)), "+OK|");
    client.call("strlen old");
    send_together(&mut client, &format!("incr x;set new {};incr x;", "v".repeat(2_500)));
    let replies: Vec<_> = (0..4).map(|_| client.reply()).collect();
    let position_of = |reply: Value| replies.iter().position(|it| *it == reply).unwrap();
    assert!(position_of(invalidation("old")) < position_of(json!("OK")), "{replies:?}");
}

#[test]
fn batches_of_caching_clients_run_beside_other_writers() {
    let (server, _client) = leader();
    std::thread::scope(|scope| {
        for tracking in ["on", "on noloop", "on bcast prefix a"] {
            let mut client = server.connect();
            scope.spawn(move || {
                one_by_one(&mut client, &format!("hello 3;client tracking {tracking};"));
                send_together(
                    &mut client,
                    &("incr n;get a;incr a;incr n;".repeat(200) + "echo end;"),
                );
                while client.reply() != "end" {}
            });
        }
    });
    assert_eq!(server.connect().call("mget n a"), json!(["1200", "600"]));
}

fn put(batch: &mut TransactionBatch<'_>, key: &[u8], fails: bool) -> bool {
    let outcome = batch.write(Order::Table, |transaction| {
        transaction.put(key, b"1", None)?;
        if fails { Err(WriteError::Lost) } else { Ok(()) }
    });
    matches!(outcome, Ok(LocalOutcome::Committed(Some(_), ())))
}

#[test]
fn a_transaction_batch_locks_at_its_first_write_and_commits_each_alone() {
    let (server, _client) = leader();
    let table = default_table(&server);
    let mut batch = table.transactions();
    assert!(!batch.read(|at| at.exists(b"a")) && !batch.is_locked());
    assert!(put(&mut batch, b"a", false) && !put(&mut batch, b"b", true) && batch.is_locked());
    assert!(batch.read(|at| at.exists(b"a") && !at.exists(b"b")) && batch.is_locked());
    assert!(table.get(b"a").is_some(), "readers see a commit before the batch has ended");
    drop(batch);
    assert!(put(&mut table.transactions(), b"c", false), "the lock is free again");
}

#[test]
fn a_transaction_batch_reads_the_clock_again_only_after_a_foreign_write() {
    let (server, _client) = leader();
    let table = default_table(&server);
    let now = |transaction: &mut Transaction<'_>| transaction.now();
    let mut batch = table.transactions();
    let first = batch.read(now);
    until("the clock has moved", || table.read_transaction(now) > first);
    assert_eq!(batch.read(now), first);
    assert!(put(&mut table.transactions(), b"a", false));
    assert!(batch.read(now) > first);
}
