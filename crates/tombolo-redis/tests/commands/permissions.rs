//! No content reaches a user who may only write.

use std::collections::BTreeSet;

use tombolo_redis::acl::{Request, User};

use crate::support::{Database, TABLE, command, paragraphs, plain, spec_of};

/// The commands whose numeric replies reveal only existence, sizes, or how much they have changed.
const COUNTS: &str = "append dbsize del exists expire expireat geoadd hdel hexists hexpire \
    hexpireat hlen hpersist hpexpire hpexpireat hset hsetex hsetnx hstrlen linsert llen lpush \
    lpushx lrem memory|usage msetex msetnx object|refcount persist pexpire pexpireat pfadd rpush \
    rpushx sadd scard setnx setrange sismember srem strlen touch unlink xack xackdel xdel xdelex \
    xgroup|createconsumer xgroup|delconsumer xgroup|destroy xlen xnack xtrim zadd zcard zrem \
    zremrangebylex zremrangebyrank zremrangebyscore";

/// The commands whose text replies are names of keys or types, a new id, or not data of the table.
const NAMES: &str = "echo keys object|encoding randomkey scan time type xadd";

#[test]
fn a_command_that_returns_content_needs_read_permission() {
    let writer = User::parse(b"on %W~* +@all", &TABLE);
    let mut with_numbers = BTreeSet::new();
    let mut with_texts = BTreeSet::new();
    for lines in paragraphs() {
        let mut database = Database::new();
        for line in lines.into_iter().map(plain) {
            let reply = database.run(line);
            let spec = spec_of(line);
            let words = command(line);
            let database = &|_| String::new();
            let request = Request { spec, args: words.args(), table: "", database };
            if writer.check(&request).is_err() || reply.starts_with('-') {
                continue;
            }
            for word in reply.split_whitespace() {
                match word.as_bytes() {
                    b"+OK" | b"$-1" | [b'*', ..] => {}
                    [b':', ..] => with_numbers.extend([spec.name]),
                    _ => with_texts.extend([spec.name]),
                }
            }
        }
    }
    assert_eq!(with_texts, NAMES.split(' ').collect(), "add `reveals_content`");
    assert_eq!(with_numbers, COUNTS.split(' ').collect(), "add `reveals_content`");
}
