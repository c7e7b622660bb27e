//! Commands that remove data, on a node that is full.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_data::MemoryPressure;
use tombolo_redis::{ChunkedRemoval, protocol::ReplyBuffer, spec::REMOVES};

use crate::support::{Database, TABLE, command, paragraphs, plain, show, spec_of};

#[test]
fn every_command_that_only_removes_says_so_and_passes_beyond_the_limit() {
    let mut only_shrinks = BTreeMap::new();
    for lines in paragraphs() {
        let mut database = Database::new();
        let mut before = 0;
        for line in lines.into_iter().map(plain) {
            let spec = spec_of(line);
            database.pressure =
                if spec.has(REMOVES) { MemoryPressure::Over } else { MemoryPressure::None };
            let writes = database.writes;
            database.run(line);
            let after = database.content().values().map(|[dump, _]| dump.chars().count()).sum();
            if database.writes > writes {
                *only_shrinks.entry(spec.name).or_insert(true) &= after < before;
            }
            before = after;
        }
    }
    let is_marked = |name: &str| TABLE.named(name.as_bytes()).unwrap().has(REMOVES);
    only_shrinks.retain(|name, shrinks| *shrinks && !is_marked(name));
    // These commands make the data smaller in the corpus, but they write records, so they are not
    // marked as removals.
    let others = "hpersist hpexpireat sinterstore smove xautoclaim xgroup|setid zdiffstore";
    assert_eq!(only_shrinks.into_keys().collect::<Vec<_>>().join(" "), others);
}

#[test]
fn a_removal_in_chunks_has_the_same_result_as_an_undivided_one() {
    let by_rank = ["0 9", "-9 -1", "4200 -1", "7 -4300", "-2300 2300", "1 0", "-9999 -4400"];
    let cases = [
        ("'rpush', 'k', i", by_rank.map(|ranks| format!("ltrim k {ranks}")).join(";")),
        (
            "'zadd', 'k', 0, i",
            "zremrangebyrank k 5 4300;zremrangebyrank k -4300 -5;zremrangebyscore k 0 0;\
             zremrangebylex k (10 [9"
                .to_owned(),
        ),
        (
            "'xadd', 'k', i, 'f', 'v'",
            "xtrim k maxlen 7;xtrim k minid ~ 4321;xtrim k maxlen ~ 0 limit 4250".to_owned(),
        ),
    ];
    let mut untried: BTreeSet<_> =
        TABLE.all().iter().filter(|spec| spec.is_chunkable()).map(|spec| spec.name).collect();
    for (add, lines) in &cases {
        for line in lines.split(';') {
            untried.remove(spec_of(line).name);
            let [mut undivided, mut divided] = [Database::new(), Database::new()];
            for database in [&mut undivided, &mut divided] {
                database.run(&format!("eval \"for i = 1, 4500 do redis.call({add}) end\" 0"));
                database.pressure = MemoryPressure::Over;
            }
            let mut removal = ChunkedRemoval::new(command(line).args());
            let mut reply = ReplyBuffer::default();
            while let Some(call) = removal.next_call() {
                let response = divided.transact(|at| ChunkedRemoval::serve(at, &TABLE, call));
                removal.apply_response(&response, &mut reply).unwrap();
            }
            assert_eq!(show(reply.bytes()), undivided.run(line), "{line}");
            assert!((1..5).contains(&(divided.writes - undivided.writes)), "{line}");
            assert!(divided.content() == undivided.content(), "{line}");
        }
    }
    assert_eq!(untried, ["flushdb"].into(), "the server divides a flush");
}
