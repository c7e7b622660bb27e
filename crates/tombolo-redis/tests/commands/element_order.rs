//! Small collections come back in the order of Redis, and hashes end with their last field.

use crate::support::{Database, strings};

/// Checks the strings in the reply to the last of `commands`. The check is repeated for each cut,
/// with the commands before the cut run alone, and the rest in one `EXEC`.
fn gives(commands: &str, expected: &str) {
    let lines: Vec<&str> = commands.split("; ").collect();
    for cut in 0..lines.len() {
        let mut database = Database::new();
        lines[..cut].iter().for_each(|line| drop(database.run(line)));
        let together = database.exec(&lines[cut..]).pop().unwrap();
        assert_eq!(strings(&together).join(" "), expected, "{commands}, from {cut} on");
        assert_eq!(database.run(lines[lines.len() - 1]), together, "{commands}, from {cut} on");
    }
}

#[test]
fn fields_stay_where_they_were_first_written() {
    gives("hset h x 1 b 2 m 3; hset h b 4 x 5 a 6; hgetall h", "x 5 b 4 m 3 a 6");
    gives("hset h x 1 b 2; hincrby h x 1; hincrbyfloat h x 0.5; hvals h", "2.5 2");
    gives("hincrby h x 1; hincrby h b 1; hset h a 1; hset h b 7; hincrby h x 1; hkeys h", "x b a");
    gives("hincrby h x 1; hset h b 2; hexpire h 9 fields 2 b x; hscan h 0 count 1", "0 x 1 b 2");
    gives("hset h x 1 b 2 m 3; hdel h x; hset h x 4; hrandfield h 9", "b m x");
    gives("hincrby h x 1; hset h b 2; hdel h x; hincrby h x 1; hkeys h", "b x");
    gives("hset h 9 1 3 2; hincrby h 1 1; rename h g; copy g f; hset f 0 1; hkeys f", "9 3 1 0");
}

#[test]
fn integers_are_ascending_until_a_set_has_a_text() {
    gives("sadd s 10 -3 9; sadd s 2; smembers s", "-3 2 9 10");
    gives("sadd s 10 9; sadd s x 2; sadd s b 10 x; sscan s 0 count 1", "0 9 10 x 2 b");
    gives("sadd s x b m; srem s x; sadd s x; srandmember s 3", "b m x");
    gives("sadd s x 7 01 3; rename s t; smembers t", "x 7 01 3");
    gives("sadd s 10 3; sadd t 9 3; sunion s t", "3 9 10");
    gives("sadd s x b m; sadd t z m a b; sinter t s", "b m");
    gives("sadd s x b m; sadd t m a; sunionstore u s t; sdiff u t", "x b");
}

#[test]
fn a_scan_of_a_small_sorted_set_is_by_score() {
    gives("zadd z 3 a 1 b 2 c; zincrby z 3 b; zscan z 0 count 1", "0 c 2 a 3 b 4");
}

#[test]
fn the_order_holds_up_to_the_limits_of_redis_and_survives_a_dump() {
    let descending = |count: usize| (0..count).rev().map(|number| number.to_string());
    let texts = |count| descending(count).map(|number| format!("m{number}")).collect::<Vec<_>>();
    let mut database = Database::new();
    for name in texts(512).iter().chain(texts(512).iter().rev()) {
        database.run(&format!("hset h {name} v"));
    }
    texts(128).iter().for_each(|name| drop(database.run(&format!("sadd s {name}"))));
    descending(512).for_each(|number| drop(database.run(&format!("sadd n {number}"))));
    let ascending = descending(512).rev().collect();
    for (key, scan, expected) in [
        ("h", "hscan copy 0 novalues", texts(512)),
        ("s", "sscan copy 0", texts(128)),
        ("n", "sscan copy 0", ascending),
    ] {
        let script =
            "return redis.call('restore', 'copy', 0, redis.call('dump', KEYS[1]), 'replace')";
        assert_eq!(database.run(&format!("eval \"{script}\" 1 {key}")), "+OK ");
        assert_eq!(strings(&database.run(scan))[1..], expected, "{key}");
    }
}

/// Returns databases in which all fields of the hash `h` have just expired.
fn with_expired_hash() -> [Database; 3] {
    let large: String = (0..600).map(|number| format!(" f{number} 5")).collect();
    [" f0 5", " f0 5 f1 5", &large].map(|pairs| {
        let mut database = Database::new();
        let count = pairs.matches('f').count();
        database.run(&format!("hsetex h px 10 fields {count}{pairs}"));
        database.run("hincrby h f1 2");
        database.run("hpexpire h 20 fields 1 f1");
        database.run("expire h 1000");
        database.now = database.now.plus(19);
        assert_eq!(database.run("hlen h"), ":1 ");
        assert_eq!(strings(&database.run("hrandfield h 2")), ["f1"]);
        assert_eq!(strings(&database.run("hrandfield h")), ["f1"]);
        database.now = database.now.plus(1);
        database
    })
}

#[test]
fn a_hash_is_gone_with_its_last_field() {
    for mut database in with_expired_hash() {
        let lines = ["exists h", "type h", "hlen h", "ttl h", "dbsize", "keys *", "randomkey"];
        let replies = lines.map(|line| database.run(line));
        assert_eq!(replies.concat(), ":0 +none :0 :-2 :0 *0 $-1 ");
    }
    let mut database = Database::new();
    database.run("hsetex h px 10 fields 1 a 1");
    database.run("hset h b 2");
    database.now = database.now.plus(10);
    assert_eq!(database.exec(&["hdel h b", "exists h"]).concat(), ":1 :0 ");
    assert_eq!(database.run("exists h"), ":0 ");
}

#[test]
fn nothing_is_inherited_from_expired_fields() {
    for (write, read, expected) in [
        ("hset h f0 1", "hgetall h", "f0 1"),
        ("hincrby h f0 1", "hgetall h", "f0 1"),
        ("hincrby h f1 1", "hincrby h f1 1", ":2"),
        ("rpush h a", "lrange h 0 -1", "a"),
        ("incr h", "get h", "1"),
    ] {
        for mut database in with_expired_hash() {
            database.run(write);
            assert_eq!(strings(&database.run(read)).join(" "), expected, "{write}");
            assert_eq!(database.run("ttl h"), ":-1 ", "{write}");
        }
    }
}

#[test]
fn a_field_keeps_its_bytes_beside_the_increments_of_one_that_has_expired() {
    let mut database = Database::new();
    for value in ["007", "1.50", "1e2"] {
        database.run("hincrby h f 1");
        database.run("hpexpire h 2 fields 1 f");
        database.now = database.now.plus(10);
        database.run(&format!("hset h f {value}"));
        assert_eq!(strings(&database.run("hget h f")), [value]);
        assert!(database.run("hincrby h f 1").starts_with('-'));
        database.run("del h");
    }
}

/// Between the calls, the set grows far beyond one page of the store, and shrinks again.
#[test]
fn a_set_that_is_not_small_is_scanned_in_several_calls_and_each_member_once() {
    let names = |prefix, count| (0..count).map(|it| format!(" {prefix}{it}")).collect::<String>();
    let mut database = Database::new();
    database.run(&format!("sadd s{}", names("m", 129)));
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    for (call, change) in ["sadd", "srem"].into_iter().cycle().enumerate() {
        let reply = database.run(&format!("sscan s {cursor} count 50"));
        let words = strings(&reply);
        found.extend(words.iter().filter(|it| it.starts_with('m')).map(ToString::to_string));
        cursor = words[0].to_string();
        if cursor == "0" {
            assert!(call > 0, "129 members need several calls");
            break;
        }
        database.run(&format!("{change} s{}", names("x", 3_000)));
    }
    assert_eq!(found.len(), 129);
    assert_eq!(std::collections::BTreeSet::from_iter(found).len(), 129);
}
