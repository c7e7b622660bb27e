//! Pipelines and EXEC: their limits, their blocking commands and their ACL permissions.

use tombolo_redis::{
    CallHeader, CallResponse, ExecutorHost, MAX_PIPELINE_REPLY_BYTES, protocol::Failure, serve,
};

use crate::support::{Database, NOTHING, TABLE};

fn exec() -> CallHeader<'static> {
    CallHeader::default().for_exec()
}

#[test]
fn a_blocking_command_that_finds_nothing_says_so_and_ends_a_pipeline() {
    let mut database = Database::new();
    assert_eq!(database.run("blpop l 0"), NOTHING);
    let lines = ["incr n", "blmove l m left left 0", "bzpopmin z 0", "incr n"];
    assert_eq!(database.call(&CallHeader::default(), &lines).unwrap().0, [":1 ", NOTHING]);
    assert_eq!(database.call(&exec(), &lines).unwrap().0, [":2 ", "$-1 ", "*-1 ", ":3 "]);
}

#[test]
fn a_pipeline_stops_once_its_replies_are_large() {
    let mut database = Database::new();
    database.run(&format!("setrange k {} x", MAX_PIPELINE_REPLY_BYTES / 2));
    let (replies, _) = database.call(&CallHeader::default(), &["get k", "get k", "del k"]).unwrap();
    assert_eq!(replies.len(), 2);
    assert_eq!(database.run("exists k"), ":1 ");
}

#[test]
fn a_pop_whose_reply_is_too_large_loses_no_element() {
    let mut database = Database::new();
    database.run("rpush l 0123456789 0123456789 0123456789");
    let header = CallHeader { max_reply: 10, ..CallHeader::default() };
    let refusal = format!("-{} ", Failure::ReplyTooLarge(10));
    assert_eq!(database.execute(&header, "lpop l 3"), refusal);
    assert_eq!(database.call(&header, &["lpop l 3", "llen l"]).unwrap().0, [&refusal, ":3 "]);
    let failure = database.call(&CallHeader { max_reply: 10, ..exec() }, &["lpop l", "lpop l"]);
    assert_eq!(format!("-{} ", failure.unwrap_err()), refusal);
    assert_eq!(database.run("llen l"), ":3 ");
}

#[test]
fn an_exec_that_exceeds_the_memory_fails_as_a_whole() {
    let mut database = Database::new();
    database.free_memory = 1_000;
    let lines = ["set a 1", "setrange b 2000 x", "mset c 1 d 2"];
    let failure = database.call(&exec(), &lines).unwrap_err();
    assert_eq!(failure.to_string(), Failure::MemoryFull.to_string());
    assert_eq!(database.run("dbsize"), ":0 ");
}

#[test]
fn a_transaction_has_no_limit_of_writes() {
    let mut database = Database::new();
    let members: Vec<String> = (0..20_000).map(|number| number.to_string()).collect();
    let add = format!("sadd s {}", members.join(" "));
    let (replies, _) = database.call(&exec(), &[&add, "rename s t", "scard t"]).unwrap();
    assert_eq!(replies, [":20000 ", "+OK ", ":20000 "]);
    assert!(database.run("spop t 20000").starts_with("*20000 "));
    assert_eq!(database.run("dbsize"), ":0 ");
}

#[test]
fn exec_checks_the_permissions_of_each_command() {
    let header = CallHeader { permissions: b"off (~a +set)", ..exec() };
    let (replies, _) = Database::new().call(&header, &["set a 1", "set b 1", "get a"]).unwrap();
    assert_eq!(replies[0], "+OK ");
    assert!(replies[1].starts_with("-NOPERM") && replies[1].contains("keys"));
    assert!(replies[2].starts_with("-NOPERM") && replies[2].contains("execute the command"));
}

#[test]
fn reading_commands_count_their_hits_and_misses() {
    let lines = ["set a 1", "incr a", "hset h f v", "mget a b c", "hget h f", "keys *"];
    let (_, side_effects) = Database::new().call(&CallHeader::default(), &lines).unwrap();
    assert_eq!((side_effects.hits, side_effects.misses), (2, 2));
}

#[test]
fn damaged_calls_and_responses_are_errors() {
    let mut database = Database::new();
    let response = database.transact(|at| serve(at, &ExecutorHost::new(&TABLE), b"\xff"));
    assert!(
        CallResponse::parse(&response)
            .unwrap_err()
            .to_string()
            .contains("could not decode the request")
    );
    for length in 0..response.len() {
        assert!(CallResponse::parse(&response[..length]).is_err());
    }
}
