//! A table's clock can have an offset from the cluster time, but clients must never see that
//! offset.
//!
//! For example, `PEXPIREAT k T` must expire the key at the cluster time T, and `PEXPIRETIME k` must
//! reply T, whatever the offset is. The tests check every command that takes or returns an absolute
//! time, with several offsets.

use std::time::{Duration, UNIX_EPOCH};

use tombolo_core::Millis;
use tombolo_data::saved::{self, CollectionSaver, Comparison, KeyState, Piece};
use tombolo_data::time::{millis_at, moment};
use tombolo_data::{AtomicOp, Edit, Expiry};

use crate::support::{Database, paragraphs, plain, quote};

const DAY: i64 = 24 * 3_600 * 1_000;
const OFFSETS: [i64; 4] = [DAY, -DAY, 3_650 * DAY, -3_650 * DAY];

/// The cluster time at which a test begins, and the time a minute later.
const NOW: u64 = 1_800_000_000_000;
const SOON: u64 = NOW + 60_000;

/// Commands that give the key `k` the expiry [`SOON`].
const OF_KEYS: [&[&str]; 12] = [
    &["set k 1 pxat 1800000060000"],
    &["set k 1 exat 1800000060"],
    &["set k 1 ex 60"],
    &["psetex k 60000 1"],
    &["set k 1", "getex k pxat 1800000060000"],
    &["set k 1", "expireat k 1800000060"],
    &["set k 1 ex 60", "set k 2 keepttl", "append k 0", "incr k"],
    &["incr k", "pexpireat k 1800000060000", "incr k"],
    &["sadd k a", "pexpireat k 1800000060000"],
    &["sadd k a", "expire k 60", "pexpireat k 1800000059999 gt", "pexpireat k 1800000060001 lt"],
    &["set j 1 ex 60", "rename j k"],
    &["rpush j a", "expire j 60", "copy j k"],
];

/// Commands that give the field `f` of the key `k` the expiry [`SOON`].
const OF_FIELDS: [&[&str]; 7] = [
    &["hset k f 1", "hpexpireat k 1800000060000 fields 1 f"],
    &["hset k f 1", "hexpireat k 1800000060 fields 1 f"],
    &["hset k f 1", "hexpire k 60 fields 1 f", "hincrby k f 1"],
    &["hset k f 1", "hgetex k pxat 1800000060000 fields 1 f"],
    &["hsetex k exat 1800000060 fields 1 f 1"],
    &["hsetex k ex 60 fields 1 f 1", "hsetex k keepttl fields 2 f 2 f 3"],
    &["hsetex j ex 60 fields 1 f 1", "copy j k"],
];

/// Commands that write every kind of time that a key can hold.
const TIMED: [&str; 8] = [
    "set string 1 ex 60",
    "incr counter",
    "expire counter 60",
    "hsetex hash ex 30 fields 1 f 1",
    "expire hash 60",
    "xadd stream 1 a 1",
    "xgroup create stream g 0",
    "xreadgroup group g c streams stream >",
];

/// Returns a table with this offset at the cluster time [`NOW`], after the commands `lines`.
fn filled(offset: i64, lines: &[&str]) -> Database {
    let mut database = Database::new();
    database.now = Millis(NOW.saturating_add_signed(offset));
    database.set_clock_offset(offset);
    for line in lines {
        assert!(!database.run(line).starts_with('-'), "{line}");
    }
    database
}

/// Checks that the command `exists` replies 1 until the time [`SOON`], and 0 from then on.
fn assert_ends_soon(mut database: Database, exists: &str) {
    database.now = database.now.plus(59_999);
    assert_eq!(database.run(exists), ":1 ");
    database.now = database.now.plus(1);
    assert_eq!(database.run(exists), ":0 ");
}

#[test]
fn the_expiry_of_a_key_comes_in_and_goes_out_as_a_cluster_time() {
    for (offset, lines) in OFFSETS.into_iter().flat_map(|it| OF_KEYS.map(|lines| (it, lines))) {
        let mut database = filled(offset, lines);
        assert_eq!(database.run("pexpiretime k"), format!(":{SOON} "), "{lines:?}");
        assert_eq!(database.run("expiretime k"), ":1800000060 ", "{lines:?}");
        assert_eq!(database.run("pttl k"), ":60000 ", "{lines:?}");
        assert_ends_soon(database, "exists k");
    }
}

#[test]
fn the_expiry_of_a_field_comes_in_and_goes_out_as_a_cluster_time() {
    for (offset, lines) in OFFSETS.into_iter().flat_map(|it| OF_FIELDS.map(|lines| (it, lines))) {
        let mut database = filled(offset, lines);
        assert_eq!(database.run("hpexpiretime k fields 1 f"), format!("*1 :{SOON} "), "{lines:?}");
        assert_eq!(database.run("hpttl k fields 1 f"), "*1 :60000 ", "{lines:?}");
        assert_ends_soon(database, "hexists k f");
    }
}

#[test]
fn the_expiry_of_an_operation_is_a_cluster_time() {
    let expiries = [Expiry::At(moment(Millis(SOON))), Expiry::In(Duration::from_secs(60))];
    for (offset, expiry) in OFFSETS.into_iter().flat_map(|it| expiries.map(|expiry| (it, expiry))) {
        let mut database = filled(offset, &[]);
        let put = AtomicOp::new("k", Edit::Put { value: [1].into(), expiry });
        database.transact(|at| at.apply(&put)).unwrap();
        assert_ends_soon(database, "exists k");
    }
}

#[test]
fn a_time_in_the_past_stays_past_and_the_last_time_never_comes() {
    for offset in OFFSETS {
        for past in [1, NOW - 1, NOW] {
            let mut database = filled(offset, &["set a 1", "hset c f 1"]);
            database.run(&format!("pexpireat a {past}"));
            database.run(&format!("set b 1 pxat {past}"));
            database.run(&format!("hpexpireat c {past} fields 1 f"));
            assert_eq!(database.run("exists a b c"), ":0 ");
        }
        let mut database = filled(offset, &["set a 1 pxat 9223372036854775807", "sadd b m"]);
        assert_eq!(database.run("pexpiretime a"), ":9223372036854775807 ");
        let never = UNIX_EPOCH + Duration::from_millis(u64::MAX);
        database.transact(|at| at.set_expiry(b"b", Some(never))).unwrap();
        assert_eq!(database.run("ttl b"), ":-1 ");
    }
}

#[test]
fn time_and_the_ids_of_streams_go_by_the_cluster_time() {
    for offset in OFFSETS {
        let mut database = filled(offset, &[]);
        assert_eq!(database.run("time"), "*2 $10 1800000000 $1 0 ");
        assert_eq!(database.run("eval \"return redis.call('time')[1]\" 0"), "$10 1800000000 ");
        assert_eq!(database.run("xadd k * a 1"), format!("$15 {NOW}-0 "));
    }
}

#[test]
fn deliveries_and_consumers_have_cluster_times() {
    let lines = [
        "xinfo stream stream full",
        "xinfo consumers stream g",
        "xclaim stream g d 0 1 time 1799999990000",
        "xpending stream g - + 9",
        "xclaim stream g e 60000 1",
        "xautoclaim stream g e 60000 0",
        "xautoclaim stream g e 9000 0",
        "xclaim stream g c 500 1 idle 7",
        "xinfo stream stream full",
    ];
    let replies = |offset| {
        let mut database = filled(offset, &TIMED);
        lines.map(|line| {
            database.now = database.now.plus(1_000);
            database.run(line)
        })
    };
    OFFSETS.into_iter().for_each(|offset| assert_eq!(replies(offset), replies(0)));
}

#[test]
fn a_new_offset_moves_absolute_times_and_keeps_relative_ones() {
    for offset in OFFSETS {
        let mut database = filled(0, &TIMED);
        let relative = ["pttl string", "hpttl hash fields 1 f", "xpending stream g - + 9"];
        database.now = database.now.plus(1_000);
        let before = relative.map(|line| database.run(line));
        database.set_clock_offset(offset);
        assert_eq!(relative.map(|line| database.run(line)), before);
        let moved = SOON.saturating_add_signed(-offset);
        assert_eq!(database.run("pexpiretime string"), format!(":{moved} "));
    }
}

#[test]
fn dumps_have_cluster_times() {
    let expected = filled(0, &TIMED).content();
    for offset in OFFSETS {
        assert_eq!(filled(offset, &TIMED).content(), expected);
        let mut database = filled(offset, &[]);
        for (key, [dump, expires]) in &expected {
            let payload = dump.split_once(' ').unwrap().1.strip_suffix(' ').unwrap();
            let bytes: Vec<u8> = payload.chars().map(|it| it as u8).collect();
            let expires = expires.trim_matches([':', ' ']).replace("-1", "0");
            let line = format!("restore {key} {expires} {} absttl", quote(&bytes));
            assert_eq!(database.run(&line), "+OK ");
        }
        assert_eq!(database.content(), expected);
    }
}

#[test]
fn a_backup_is_restored_with_its_times_whatever_the_offsets_are() {
    let expected = filled(0, &TIMED).content();
    for [from, to] in [[DAY, 0], [-DAY, 0], [0, DAY], [0, -DAY], [DAY, -DAY]] {
        let mut source = filled(from, &TIMED);
        let mut target = filled(to, &[]);
        for key in ["string", "counter", "hash", "stream"].map(str::as_bytes) {
            let mut bytes = Vec::new();
            source.transact(|at| {
                at.value(key, |value| CollectionSaver::begin(key, value, &mut bytes))
            });
            target.transact(|at| saved::restore(at, &bytes)).unwrap();
            let (piece, _) = Piece::decode(&bytes).unwrap();
            let mut comparison = target.transact(|at| {
                let now = millis_at(at.now());
                at.value(key, |stored| Comparison::begin(&piece, stored, now))
            });
            comparison.add(&piece);
            assert_eq!(comparison.state(), KeyState::Same);
        }
        assert_eq!(target.content(), expected);
    }
}

#[test]
fn no_command_of_the_corpus_shows_the_offset() {
    for lines in paragraphs() {
        let replies = |offset| {
            let mut database = filled(offset, &[]);
            let replies: Vec<_> = lines.iter().map(|line| database.run(plain(line))).collect();
            (replies, database.content())
        };
        let expected = replies(0);
        assert_eq!(replies(DAY), expected, "{lines:?}");
        assert_eq!(replies(-DAY), expected, "{lines:?}");
    }
}
