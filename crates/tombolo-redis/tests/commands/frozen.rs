//! The records that commands write, and the calls that carry commands to the leader.
//!
//! In a rolling upgrade, a node of the previous release receives these bytes. For example, `HSET`
//! on a new node writes a record whose key contains the name of the field, and an old node must
//! find the same field there. The clock and the writer's id are fixed, so the bytes never vary.

use tombolo_core::{Consistency, Kind, TableConfig};
use tombolo_redis::{Call, CallHeader, ChunkedRemoval, ExecutorHost, serve};

use crate::support::{Database, TABLE, command};

include!("../../frozen/check.rs");

/// Names, and commands that write the key `k` of an empty table.
const SAMPLES: [(&str, &str); 15] = [
    ("string", "set k v pxat 7258118400000"),
    ("counter", "incrby k 5; decr k"),
    ("float", "incrbyfloat k 0.1; incrbyfloat k 0.2"),
    ("reset-counter", "incrby k 5; del k; incrby k 2"),
    ("hash", "hset k a 1 b 2; hincrby k a 4; hpexpireat k 7258118400000 fields 1 b"),
    ("set", "sadd k a b; pexpireat k 7258118400000"),
    ("recreated-set", "sadd k a b; del k; sadd k c"),
    ("sorted-set", "zadd k 1.5 a -2 b; zincrby k 1 a"),
    ("list", "rpush k b d; lpush k a; linsert k before d c"),
    ("hyperloglog", "pfadd k a b c"),
    ("geo", "geoadd k 13.4 52.5 a"),
    ("stream", "xadd k 1-1 f 1; xadd k 2-1 f 2; xadd k 3-1 g 3; xtrim k minid 2; xdel k 3-1"),
    ("generated-id", "xadd k * f 1; xadd k * f 2"),
    (
        "consumer-group",
        "xadd k 1-1 f 1; xadd k 2-1 f 2; xadd k 3-1 f 3; xgroup create k g 0; \
         xreadgroup group g c streams k >; xack k g 1-1; xnack k g fail ids 1 2-1",
    ),
    (
        "producers",
        "xadd k 1-1 f 1; xcfgset k idmp-duration 900 idmp-maxsize 9; xadd k idmp p m * f 2; \
         xadd k idmpauto q * f 3",
    ),
];

fn run_all(database: &mut Database, commands: &str) {
    for line in commands.split("; ") {
        let reply = database.run(line);
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
}

#[test]
fn the_records_of_every_type_are_frozen() {
    for (name, commands) in SAMPLES {
        let mut database = Database::new();
        run_all(&mut database, commands);
        assert_frozen(&format!("records-{name}"), &database.stored_records());
    }
    let config = TableConfig { kind: Kind::Bag, ..TableConfig::database(Consistency::Eventual) };
    let mut bag = Database::of(&config);
    run_all(&mut bag, "sadd k a b");
    assert_frozen("records-bag", &bag.stored_records());
}

/// A proposal contains fingerprints of what the transaction has read. The leader computes them
/// again, so it would refuse every proposal of a node that computes them differently.
#[test]
fn the_fingerprints_in_a_proposal_are_frozen() {
    let mut database = Database::new();
    run_all(&mut database, "set string v; hset hash f v; pexpireat hash 7258118400000");
    let mut call = Call::new(&CallHeader { max_reply: 1_000, ..CallHeader::default() });
    for line in ["get string", "get missing", "hgetall hash", "set written v pxat 7258118400000"] {
        call.push(command(line).args());
    }
    assert_frozen("redis-call-with-commands", call.bytes());
    let proposal = database.propose(|at| {
        serve(at, &ExecutorHost::new(&TABLE), call.bytes());
    });
    assert_frozen("proposal-with-reads", &proposal);
}

#[test]
fn a_chunked_removal_and_its_response_are_frozen() {
    let mut database = Database::new();
    run_all(&mut database, "rpush k a b");
    let removal = ChunkedRemoval::new(command("ltrim k 0 0").args());
    let call = removal.next_call().unwrap();
    assert_frozen("redis-removal", call);
    let response = database.transact(|at| ChunkedRemoval::serve(at, &TABLE, call));
    assert_frozen("redis-removal-response", &response);
}
