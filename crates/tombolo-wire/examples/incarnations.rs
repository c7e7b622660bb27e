//! Measures the cost of a table that has outlived 100,000 processes: its memory, and the size and
//! duration of a sync. The version vector keeps an entry for each process
//! (rule "Origins are never forgotten").
//!
//! `cargo run --release -p tombolo-wire --example incarnations [COUNT]`

use std::collections::BTreeSet;
use std::time::Instant;
use tombolo_core::{
    BTreeStore, Change, ConfigHistory, Dot, EntryRef, FinishStep, Incarnation, Message, Millis,
    NodeId, OpRef, ResponseStep, SweepScope, SyncBody, SyncGoal, Table, TableConfig, TableId,
    TableLimits, Timestamp, WriteMeta,
};
use tombolo_wire::encode_message;

const NOW: Millis = Millis(1_700_000_000_000);

fn incarnation(number: u64) -> Incarnation {
    NodeId { name: format!("node-{}", number % 50), started: number }.incarnation()
}

fn table(me: Incarnation) -> Table<BTreeStore> {
    let store = BTreeStore::default();
    let config = TableConfig::last_writer_wins();
    let mut table =
        Table::new(me, store, TableLimits::default(), &config, ConfigHistory::default());
    table.set_wall(NOW);
    table
}

/// Lets `count` processes write the same key one after the other, so that one record is left.
fn outlive(table: &mut Table<BTreeStore>, count: u64) {
    const ORIGINS_PER_LINK: u64 = 1_000;
    let forwarder = incarnation(u64::MAX - 2);
    let mut replaces: Vec<Dot> = Vec::new();
    for number in 0..count {
        // Each new link copies `seen`. So one link forwards the ops of many processes.
        if number % ORIGINS_PER_LINK == 0 {
            table.detach(forwarder);
            table.attach(forwarder);
        }
        let origin = incarnation(number);
        let dot = Dot { origin, seq: 1 };
        let timestamp = Timestamp((NOW.0 << 16) + number);
        let meta = WriteMeta::default();
        let entry = EntryRef { dot, timestamp, meta, expires: None, value: Some(b"value") };
        table.apply_op(
            forwarder,
            &OpRef { key: b"key", entry, replaces: &replaces, after: &[], request: None },
        );
        replaces = vec![dot];
    }
    table.detach(forwarder);
}

fn bytes(body: &SyncBody) -> usize {
    let mut out = Vec::new();
    let message = Message::Sync { table: TableId(1), session: 1, body: body.clone() };
    encode_message(&mut out, &message);
    out.len()
}

/// Runs a sync. Returns the bytes of the request, the bytes of the response, and the milliseconds
/// it took.
fn sync(
    requester: &mut Table<BTreeStore>,
    responder: &mut Table<BTreeStore>,
) -> (usize, usize, f64) {
    let one = incarnation(u64::MAX);
    let other = incarnation(u64::MAX - 1);
    let started = Instant::now();
    let mut request_bytes = 0;
    let mut response_bytes = 0;
    let (mut session, mut body) = requester.request_sync(other, SyncGoal::Merge, Vec::new(), NOW);
    let begin = loop {
        request_bytes += bytes(&body);
        let SyncBody::Request(request) = body else { panic!("a question") };
        match responder.begin_response(one, session, request) {
            SyncBody::Begin(begin) => break begin,
            SyncBody::NeedOrigins { parts } => {
                response_bytes += bytes(&SyncBody::NeedOrigins { parts: parts.clone() });
                (session, body) = requester.request_sync(other, SyncGoal::Merge, parts, NOW);
            }
            _ => panic!("an answer"),
        }
    };
    response_bytes += bytes(&SyncBody::Begin(begin.clone()));
    requester.on_begin(other, session, &begin, NOW);
    loop {
        match responder.response_step(one) {
            ResponseStep::Nothing => break,
            ResponseStep::Walked => {}
            ResponseStep::Send(_, body) => {
                response_bytes += bytes(&body);
                match body {
                    SyncBody::Chunk(chunk) => {
                        requester.on_chunk(other, session, &chunk, NOW);
                    }
                    SyncBody::End(end) => {
                        requester.on_end(other, session, end, NOW);
                    }
                    _ => {}
                }
            }
        }
    }
    while !matches!(requester.finish_step(other), FinishStep::Complete(_)) {}
    (request_bytes, response_bytes, started.elapsed().as_secs_f64() * 1e3)
}

/// The resident memory of this process in bytes.
fn resident() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap_or_default() * 4096
}

fn main() {
    let count = std::env::args().nth(1).and_then(|count| count.parse().ok()).unwrap_or(100_000);
    let one = incarnation(u64::MAX);
    let other = incarnation(u64::MAX - 1);
    let before = resident();
    let mut old = table(other);
    outlive(&mut old, count);
    while old.gc(NOW, NOW, SweepScope::All) {}
    let memory = resident().saturating_sub(before);
    let mut fresh = table(one);
    for (table, peer) in [(&mut old, one), (&mut fresh, other)] {
        table.attach(peer);
        table.set_nodes(BTreeSet::from([peer]));
        while table.gc(NOW, NOW, SweepScope::All) {}
    }
    println!("{count} incarnations in `seen`");
    println!("memory of one table       {:>10} bytes", memory);
    let print_row = |what: &str, (request_bytes, response_bytes, millis): (usize, usize, f64)| {
        println!(
            "{what:<26}{request_bytes:>10} bytes sent, {response_bytes:>10} received, \
             {millis:>8.2} ms"
        );
    };
    print_row("a fresh node's first sync", sync(&mut fresh, &mut old));
    while fresh.gc(NOW, NOW, SweepScope::All) {}
    print_row("a sync of two equal nodes", sync(&mut fresh, &mut old));
    old.write(NOW, b"key", Change::Put { value: b"new", expires: None, owner: None });
    print_row("after one more write", sync(&mut fresh, &mut old));
    old.attach(incarnation(count));
    old.on_attach(incarnation(count), 0);
    outlive(&mut old, 1);
    print_row("and the other way", sync(&mut old, &mut fresh));
}
