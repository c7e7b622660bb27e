//! The count and the scan of all keys.

use std::collections::BTreeSet;

use crate::support::{Database, strings};

fn each(database: &mut Database, count: usize, calls: &str) {
    let script = format!("for i = 1, {count} do {calls} end return 0");
    assert_eq!(database.run(&format!("eval \"{script}\" 0")), ":0 ");
}

#[test]
fn a_counter_that_began_as_a_string_is_one_key() {
    let mut database = Database::new();
    each(&mut database, 5_000, "redis.call('set', i, 5)");
    for (calls, keys) in [
        ("redis.call('incr', i)", 5_000),
        ("redis.call('set', -i, 5) redis.call('incr', -i)", 5_100),
        ("redis.call('del', i)", 5_000),
        ("redis.call('incr', i)", 5_100),
        ("redis.call('set', i, 5)", 5_100),
        ("redis.call('incr', i)", 5_100),
        ("redis.call('del', i) redis.call('hincrby', i, 'f', 1)", 5_100),
    ] {
        each(&mut database, 100, calls);
        assert_eq!(database.run("dbsize"), format!(":{keys} "), "{calls}");
    }
}

#[test]
fn the_count_follows_the_writes_of_a_script() {
    for stored in [200, 5_000] {
        let mut database = Database::new();
        each(&mut database, stored, "redis.call('set', i, 5)");
        let calls = format!(
            "local function is(n) assert(redis.call('dbsize') == {stored} + n) end \
             redis.call('incr', i) is(0) redis.call('sadd', 's', i) is(1) \
             redis.call('del', i) is(0) redis.call('srem', 's', i) is(-1) redis.call('incr', i)"
        );
        each(&mut database, 100, &calls);
    }
}

#[test]
fn a_scan_passes_stored_and_written_keys_once_and_in_short_pages() {
    let mut database = Database::new();
    each(&mut database, 100, "redis.call('set', 'a' .. i, 5) redis.call('sadd', 'b' .. i, 5)");
    let script = "for i = 51, 300 do \
            redis.call('set', 'a' .. i, 6) redis.call('sadd', 'b' .. i, 6) \
        end \
        redis.call('del', 'a1', 'b1') \
        local all, cursor = {}, '0' \
        repeat \
            local page = redis.call('scan', cursor, 'count', 10) \
            assert(#page[2] <= 40) \
            for _, key in ipairs(page[2]) do all[#all + 1] = key end \
            cursor = page[1] \
        until cursor == '0' \
        return all";
    let reply = database.run(&format!("eval \"{script}\" 0"));
    let found: BTreeSet<&str> = strings(&reply).into_iter().collect();
    assert_eq!((found.len(), strings(&reply).len()), (598, 598), "{reply}");
    assert_eq!(found, strings(&database.run("keys *")).into_iter().collect());
}
