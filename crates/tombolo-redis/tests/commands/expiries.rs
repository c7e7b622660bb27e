//! A command that changes a part of a value, such as `APPEND` or `HSET`, keeps the key's expiry.

use std::collections::BTreeSet;

use crate::equality::with_keys;
use crate::support::{Database, paragraphs, plain, spec_of};

/// The commands that replace an entire value or its expiry, as they do in Redis.
const REPLACING: &str = "bitop getex getset mset persist restore set sinterstore sunionstore \
    zinterstore zrangestore zunionstore";

/// Values with one member, which a command may remove before it adds another.
const SMALLEST: [&str; 6] =
    ["set k 1", "rpush k a", "sadd k a", "zadd k 1 a", "hset k a 1", "xadd k 1 a 1"];

#[test]
fn only_commands_that_replace_a_value_drop_its_expiry() {
    let mut dropping = BTreeSet::new();
    for line in paragraphs().flatten().map(plain) {
        for fill in SMALLEST {
            let mut database = Database::new();
            database.run(fill);
            database.run("expire k 1000");
            database.run(&with_keys((line, ["k", "k"])));
            if database.run("ttl k") == ":-1 " {
                dropping.insert(spec_of(line).name);
            }
        }
    }
    assert_eq!(dropping, REPLACING.split_whitespace().collect());
}
