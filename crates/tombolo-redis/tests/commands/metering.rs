//! The meter that limits the work of every command: a command that exceeds its allowance must fail,
//! and change nothing.

use tombolo_data::{Allowance, Meter};
use tombolo_redis::{CallHeader, protocol::Failure};

use crate::costs::{filled, flat_lines};
use crate::support::Database;

fn limit(database: &mut Database, allowance: Allowance) -> Meter {
    let meter = Meter::new(None);
    meter.begin(allowance);
    database.meter = Some(meter.clone());
    meter
}

/// Once the meter halts, a command's reads are incomplete. That must show neither in a reply nor in
/// a write.
#[test]
fn a_command_that_is_halted_anywhere_fails_and_changes_nothing() {
    let [mut halted, mut free] = [600; 2].map(filled);
    let growing = ["hgetall bighash", "sunionstore result bigset set", "sort biglist store result"];
    let long = format!("-{} ", Failure::NeedsLongRun);
    for line in flat_lines().chain(growing) {
        let is_random = line.contains("rand") || line.starts_with("spop");
        let written = halted.writes;
        let mut units = 1;
        let reply = loop {
            limit(&mut halted, Allowance::Fixed(units));
            let reply = halted.run(line);
            if reply != long {
                break reply;
            }
            assert_eq!(halted.writes, written, "{line} with {units} units");
            units += 1 + units / 4;
        };
        assert!(units > 1, "{line} costs nothing");
        assert!(free.run(line) == reply || is_random || line.contains("scan"), "{line}: {reply}");
    }
}

#[test]
fn work_out_of_proportion_is_refused_and_large_honest_work_is_not() {
    let mut database = filled(6_000);
    let mut run = |line: String| {
        // Leave out the fixed second that a long run normally gets, so that only the proportional
        // allowance counts.
        limit(&mut database, Allowance::Proportional(10_000));
        database.run(&line)
    };
    let many = |words: &str| format!(" {words}").repeat(1_000);
    let stars = format!("*{}b", "a".repeat(1_000));
    run(format!("sadd long {}", "a".repeat(100_000)));
    for line in [
        "srandmember bigset -9223372036854775807".to_owned(),
        "hrandfield bighash -100000000 withvalues".to_owned(),
        "zrandmember bigsorted -100000000".to_owned(),
        format!("sunion{}", many("bigset")),
        format!("zunion 1000{}", many("bigsorted")),
        format!("bitop or result{}", many("bigstring")),
        format!("mget{}", many("bigstring")),
        format!("sort biglist{}", many("get #")),
        format!("sort_ro biglist by {stars}{}", "a".repeat(110_000)),
        format!("sscan long 0 match {stars}"),
    ] {
        let reply = run(line.clone());
        assert!(reply.starts_with("-ERR"), "{line:.60}: {reply:.60}");
    }
    for line in [
        "hgetall bighash",
        "sunionstore result bigset set",
        "zunionstore result 2 bigsorted bigboard",
        "sort biglist by bighash->* get # desc store result",
        "bitop not result bigstring",
        "copy bigsorted copied",
        "rename bighash renamed",
        "keys *",
        "flushdb",
    ] {
        let reply = run(line.to_owned());
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
}

#[test]
fn a_transaction_is_halted_as_a_whole_and_a_pipeline_stops_before_the_command() {
    let mut database = filled(600);
    let lines = ["incr n", "hgetall bighash", "incr n"];
    limit(&mut database, Allowance::Fixed(500));
    let exec = CallHeader::default().for_exec();
    assert!(matches!(database.call(&exec, &lines), Err(Failure::NeedsLongRun)));
    limit(&mut database, Allowance::Fixed(500));
    assert_eq!(database.call(&CallHeader::default(), &lines).unwrap().0, [":1 "]);
    limit(&mut database, Allowance::Fixed(500));
    let caught = r#"eval "redis.call('incr', 'n') pcall(redis.pcall, 'hgetall', 'bighash')" 0"#;
    assert!(matches!(database.call(&CallHeader::default(), &[caught]), Err(Failure::NeedsLongRun)));
    database.meter = None;
    assert_eq!(database.run("get n"), "$1 1 ");
}

#[test]
fn a_transaction_changes_its_own_string_in_place_and_can_undo_that() {
    let mut database = Database::new();
    database.run("setrange bits 1000000 x");
    limit(&mut database, Allowance::LONG);
    let lines: Vec<String> = (0..20_000).map(|bit| format!("setbit bits {} 1", bit * 7)).collect();
    assert_eq!(database.exec(&lines.iter().map(String::as_str).collect::<Vec<_>>()).len(), 20_000);
    assert_eq!(database.run("bitcount bits 0 -2"), ":20000 ");
    let undone = "eval \"local call = redis.call call('append', 'k', 'd') \
                  call('setrange', 'k', 1, 'X') \
                  call('set', 'k', 'other') call('setrange', 'k', 4, 'yy') error()\" 0";
    let replies = database.exec(&[
        "set k ab",
        "append k c",
        undone,
        "get k",
        "set n 1",
        "incr n",
        "append n 0",
        "get n",
    ]);
    assert_eq!([&replies[3], &replies[7]], ["$3 abc ", "$2 20 "]);
}

#[test]
fn each_command_of_a_script_has_what_its_keys_earn() {
    let mut database = filled(6_000);
    limit(&mut database, Allowance::Proportional(10_000));
    let script =
        "redis.call('exists', 'bigset') return redis.call('sunionstore', 'copy', 'bigset')";
    assert_eq!(database.run(&format!("eval \"{script}\" 0")), ":6000 ");
}
