//! Speed of applying a stream of remote writes, compared with a bare map.

use super::Case;
use crate::load::KEYS;
use crate::runner::Bench;
use crate::sample::{Metric, Sample, SampleBuilder};
use crate::stream::{BATCH, TableCopy, decoded};
use crate::target::{Peer, Rule, Target};
use anyhow::Result;
use foldhash::fast::RandomState;
use papaya::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tombolo_core::{Incarnation, TableId};

/// Number of ops to apply.
const OPS: u64 = 400_000;

const LOAD: &str = "overwrites of 1 M keys, in batches of 64";
const OURS: &str = "Tombolo's table";
const BARE: &str = "encode, decode, insert into papaya";

/// Origin of the stream.
const ORIGIN: Incarnation = Incarnation(1);

/// Row 14 of the targets.
pub(super) struct Apply;

impl Case for Apply {
    fn name(&self) -> &'static str {
        "apply"
    }

    fn group(&self) -> &'static str {
        "stream"
    }

    fn targets(&self) -> Vec<Target> {
        vec![Target {
            row: "14",
            what: "apply one remote stream",
            metric: Metric::PerSecond,
            load: LOAD.to_owned(),
            ours: OURS,
            peer: Peer::Subject(BARE),
            rule: Rule::AtLeast(0.7),
        }]
    }

    fn round(&self, bench: &Bench) -> Result<Vec<Sample>> {
        let keys = bench.records(KEYS);
        bench.show("a stream of ops");
        let mut writer = TableCopy::new(ORIGIN);
        let mut receiver = TableCopy::new(Incarnation(2));
        writer.link(&mut receiver);
        // The least possible work for an op: decoding it, and one insert.
        let bare = Bare::default();
        // The first pass fills both maps, so that only overwrites are measured.
        for batch in batches(&mut writer, keys, keys, 0) {
            receiver.apply_ops(ORIGIN, &batch, &mut Vec::new());
            bare.insert(&batch);
        }
        let mut ours = Duration::ZERO;
        let mut theirs = Duration::ZERO;
        // Both take turns, so that a drift of the machine's speed affects both.
        for batch in batches(&mut writer, OPS, keys, 1) {
            // Both get the same encoded ops, so the cost of encoding counts for both.
            let encoding = encode(&batch);
            let start = Instant::now();
            receiver.apply_ops(ORIGIN, &batch, &mut Vec::new());
            ours += start.elapsed() + encoding;
            let start = Instant::now();
            bare.insert(&batch);
            theirs += start.elapsed() + encoding;
        }
        let of = |subject, took: Duration| {
            let nanos = took.as_nanos() as f64 / OPS as f64;
            let measured =
                SampleBuilder::of("14", LOAD, subject).with(Metric::PerSecond, 1e9 / nanos);
            measured.with(Metric::NanosPerOp, nanos).samples()
        };
        Ok([of(OURS, ours), of(BARE, theirs)].concat())
    }
}

/// Encodes `count` writes of the first `keys` keys, in batches of the size that a link delivers.
fn batches(writer: &mut TableCopy, count: u64, keys: u64, salt: u64) -> Vec<Vec<u8>> {
    // Steps of a prime visit all keys in a scattered order.
    let numbers: Vec<u64> = (0..count).map(|number| number * 7_919 % keys).collect();
    let mut batch = |numbers: &[u64]| {
        let mut batch = Vec::new();
        numbers.iter().for_each(|number| writer.write(*number, salt, &mut batch));
        batch
    };
    numbers.chunks(BATCH).map(&mut batch).collect()
}

/// Measures the time to encode the ops of a batch.
fn encode(batch: &[u8]) -> Duration {
    let mut encoder = tombolo_wire::OpsEncoder::new(TableId(0));
    let mut took = Duration::ZERO;
    decoded(batch, ORIGIN, |records| {
        // The first round makes the buffer grow. Only the second one counts.
        for _ in 0..2 {
            let start = Instant::now();
            for record in records {
                encoder.add(record);
                encoder.end_commit(false);
            }
            std::hint::black_box(encoder.finish());
            took = start.elapsed();
        }
    });
    took
}

/// The bare map.
struct Bare(HashMap<[u8; 16], Arc<[u8]>, RandomState>);

impl Default for Bare {
    fn default() -> Bare {
        Bare(HashMap::builder().capacity(KEYS as usize).hasher(RandomState::default()).build())
    }
}

impl Bare {
    fn insert(&self, batch: &[u8]) {
        let guard = self.0.guard();
        decoded(batch, ORIGIN, |records| {
            for record in records {
                let key = record.key.try_into().expect("every key of the load has 16 bytes");
                let value = record.entry.value.expect("the load only puts");
                self.0.insert(key, value.into(), &guard);
            }
        });
    }
}
