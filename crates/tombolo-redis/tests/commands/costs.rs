//! The work of a command does not grow with the size of its key, unless it does so in Redis.
//!
//! For example, `HGET` must cost about the same on a hash of 1,200 fields as on one of 20,000. The
//! test runs each line of `costs.txt` on both sizes. It counts allocated bytes and visited records
//! instead of measuring time, so a busy machine cannot make it fail.

#![allow(unsafe_code, reason = "an allocator counts the bytes")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    collections::BTreeSet,
};

use tombolo_redis::spec::Run;
use tombolo_store::visited_records;

use crate::support::{Database, TABLE, spec_of};

/// The two sizes of the large keys, in elements. Both exceed Redis's small encodings. Copying a key
/// of the second size takes more work than [`Work::is_about`] allows.
pub const SIZES: [usize; 2] = [1_200, 20_000];

thread_local! {
    static ALLOCATED: Cell<usize> = const { Cell::new(0) };
}

struct Counting;

// SAFETY: `System` keeps the contract, and gets all arguments unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get() + layout.size());
        // SAFETY: The caller keeps the contract of `GlobalAlloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: The caller keeps the contract of `GlobalAlloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[derive(Clone, Copy, Debug)]
pub struct Work {
    bytes: usize,
    pub visits: usize,
}

impl Work {
    pub fn of(run: impl FnOnce()) -> Work {
        let before = Work { bytes: ALLOCATED.get(), visits: visited_records() };
        run();
        Work { bytes: ALLOCATED.get() - before.bytes, visits: visited_records() - before.visits }
    }

    /// Returns true if this work is about the same as `smaller`. The margin allows for a deeper
    /// tree, and for a page or a part of a map that happens to be rebuilt.
    pub fn is_about(self, smaller: Work) -> bool {
        self.bytes <= 2 * smaller.bytes + 65_536 && self.visits <= 2 * smaller.visits + 64
    }
}

fn table() -> impl Iterator<Item = &'static str> {
    include_str!("costs.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

pub fn flat_lines() -> impl Iterator<Item = &'static str> {
    table().filter(|line| !line.starts_with('~'))
}

/// Runs a piece of Lua for each `i` from 1 to `count`, in one script.
fn repeat(database: &mut Database, count: usize, calls: &str) {
    let script = format!("local call = redis.call for i = 1, {count} do {calls} end return 0");
    assert_eq!(database.run(&format!("eval \"{script}\" 0")), ":0 ");
}

pub fn filled(size: usize) -> Database {
    let mut database = Database::new();
    let calls = "call('hset', 'bighash', i, i) call('sadd', 'bigset', i) \
        call('rpush', 'biglist', i) call('zadd', 'bigsorted', i, i) \
        call('zadd', 'bignames', 0, i) call('zincrby', 'bigboard', i, i) \
        call('geoadd', 'bigmap', math.min(i / 100, 170), math.min(i / 100, 80), i) \
        call('xadd', 'bigstream', i, 'f', i) \
        call('hsetex', 'bigexpired', 'px', 1, 'fields', 1, i, i) \
        call('hsetex', 'bigrenewed', 'px', 1, 'fields', 1, i, i)";
    repeat(&mut database, size, calls);
    database.run(&format!("setrange bigstring {} x", 100 * size));
    database.run("xgroup create bigstream all 0");
    database.run("xreadgroup group all bob streams bigstream >");
    database.run("sadd set 100 200 300");
    database.now = database.now.plus(1_000);
    database.run("hset bigrenewed field value");
    database
}

/// Checks that no line of `costs.txt` takes more work on the larger keys, when `run` executes it.
fn is_flat(run: fn(&mut Database, &str) -> String) {
    let mut databases = SIZES.map(filled);
    let mut measure = |line: &str| {
        databases.each_mut().map(|database| {
            Work::of(|| {
                let reply = run(database, line);
                assert!(!reply.starts_with('-'), "{line}: {reply}");
            })
        })
    };
    let all = flat_lines().map(|line| (line, measure(line)));
    let growing: Vec<_> = all.filter(|(_, [small, large])| !large.is_about(*small)).collect();
    assert!(growing.is_empty(), "{growing:#?}");
    // Check the test itself: each of the two counts must detect a command whose work does grow.
    for line in ["get bigstring", "lpos biglist nothing"] {
        let [small, large] = measure(line);
        assert!(!large.is_about(small) || !cfg!(debug_assertions), "{line}");
    }
}

#[test]
fn the_table_has_every_command_on_data() {
    let exempt = table().filter_map(|line| line.strip_prefix('~')?.split_once(": "));
    let exempt = exempt.flat_map(|(_, names)| names.split(' '));
    let listed: BTreeSet<_> = flat_lines().map(|line| spec_of(line).name).chain(exempt).collect();
    let on_data = TABLE.all().iter().filter(|it| matches!(it.run, Run::Data(_) | Run::Blocking(_)));
    assert_eq!(listed, on_data.map(|spec| spec.name).collect());
}

#[test]
fn the_work_of_a_command_does_not_grow_with_its_keys() {
    is_flat(Database::run);
}

#[test]
fn the_work_does_not_grow_after_writes_of_the_same_transaction() {
    is_flat(|database, line| {
        let writes = [
            ("bighash", "hincrby bighash 1 1"),
            ("bigrenewed", "hset bigrenewed field value"),
            ("bigset", "sadd bigset 1"),
            ("biglist", "lset biglist 400 v"),
            ("bigsorted", "zadd bigsorted 400 400"),
            ("bigboard", "zincrby bigboard 1 400"),
            ("bigstream", "xclaim bigstream all bob 0 500"),
        ];
        let before = writes.iter().filter(|(key, _)| line.contains(key)).map(|(_, write)| *write);
        database.exec(&before.chain([line]).collect::<Vec<_>>()).pop().unwrap()
    });
}

#[test]
fn the_work_of_a_call_does_not_grow_with_the_script_or_with_the_past() {
    for calls in [
        "call('set', i, i) call('dbsize')",
        "call('set', i, i) call('scan', 0, 'count', 1)",
        "call('rpush', 'l', i) call('lrange', 'l', -1, -1)",
        "call('zincrby', 'z', 1, i) call('zremrangebyrank', 'z', 0, -5)",
        "call('linsert', 'l', 'after', i - 1, i) call('lrem', 'l', 1, i - 1)",
        "call('xadd', 'x', i, 'f', i) call('xreadgroup', 'group', 'g', 'c', 'streams', 'x', '>')",
        "call('xadd', 'x', 'maxlen', 150, i, 'f', i) call('xrevrange', 'x', '+', '-', 'count', 1)",
    ] {
        // A script that writes much more than 800 times is staged anyway, which costs more for each
        // call. So each kind of transaction is compared with itself.
        for (always_stages, counts) in [(true, [200, 2_000]), (false, [200, 800])] {
            let [small, large] = counts.map(|count| {
                let mut database = Database::new();
                database.always_stages = always_stages;
                database.run("rpush l 0 last");
                database.run("xgroup create x g 0 mkstream");
                let Work { bytes, visits } = Work::of(|| repeat(&mut database, count, calls));
                Work { bytes: bytes / count, visits: visits / count }
            });
            assert!(
                large.bytes <= 2 * small.bytes && large.is_about(small),
                "{calls}, {counts:?} times: {small:?} {large:?}"
            );
        }
    }
}
