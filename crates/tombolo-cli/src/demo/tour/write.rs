use std::time::Instant;

use anyhow::{Result, ensure};

use super::stage::{Tour, print_step};
use super::story::Op;
use crate::client::Reply;
use crate::text::{grouped, measured};

/// Records written in one pipeline.
const INITIAL_RECORDS: usize = 1_000;
/// Keys that are written before the split, so that the tour can change them during it.
const INITIAL_KEYS: [&str; 6] = ["motd", "draft", "session", "cart", "lamp", "door"];

/// Key of the record with this index.
pub(super) fn record_key(index: usize) -> String {
    format!("record:{index:04}")
}

/// Step 1: a write gets its reply once all nodes have it, so that all can read it at once.
pub(super) fn write_and_read(tour: &mut Tour<'_>) -> Result<()> {
    let took = tour.execute(0, "greeting", Op::Set("hello"))?;
    print_step(format!(
        "SET greeting hello on {}: acknowledged by all {} nodes in {}",
        tour.name(0),
        tour.count(),
        measured(took)
    ));
    let mut reads = Vec::new();
    // Read without waiting: the reply to the write guarantees that every node has it.
    for node in 0..tour.count() {
        let mut redis = tour.redis(node)?;
        let started = Instant::now();
        let reply = redis.call(&["GET", "greeting"])?;
        let took = measured(started.elapsed());
        let name = tour.name(node);
        let is_there = reply == Reply::Bulk(Some("hello".to_owned()));
        ensure!(is_there, "GET greeting on {name}: {reply:?}, though the write was answered");
        reads.push(format!("{name} hello ({took})"));
    }
    print_step(format!("GET greeting: {}", reads.join(", ")));

    let keys: Vec<String> = (0..INITIAL_RECORDS).map(record_key).collect();
    let took = tour.execute_many(0, &keys, &Op::Set("as written before the cut"))?;
    let rate = INITIAL_RECORDS as f64 / took.as_secs_f64();
    print_step(format!(
        "{} records on {}, pipelined: acknowledged by all in {} ({} a second)",
        grouped(INITIAL_RECORDS as u64),
        tour.name(0),
        measured(took),
        grouped(rate as u64)
    ));
    // Write these keys on a different node, to show that any node accepts writes.
    for key in INITIAL_KEYS {
        tour.execute(tour.count() - 1, key, Op::Set("old"))?;
    }
    tour.check_equal()
}
