//! A child process that looks up keys, in tables of Tombolo and in the bare concurrent map.
//!
//! For each load, such as one reader beside one writer, the subjects take turns. Readers look up
//! random existing keys for a fixed time, and the process reports the lookups per second of each
//! subject.

use crate::load::{Key, Rng, VALUE_BYTES, Value, key, value};
use anyhow::{Result, ensure};
use clap::Args;
use foldhash::fast::RandomState;
use papaya::HashMap;
use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tombolo::{Kind, Node, Table, TableConfig};
use tombolo_node::RawTable;

/// Number of records, and duration of each load.
#[derive(Args, Debug)]
pub struct Lookups {
    records: u64,
    warm_up: u64,
    window: u64,
}

/// A map under test.
trait Subject: Sync {
    fn name(&self) -> &'static str;
    /// Returns the first byte of a record's value.
    fn lookup(&self, number: u64) -> Option<u8>;
    fn write(&self, number: u64, value: &Value) -> Result<()>;
}

/// The map of the targets: boxed keys, shared values, and a pinned guard for each lookup.
struct Papaya(HashMap<Box<[u8]>, Arc<Value>, RandomState>);

impl Subject for Papaya {
    fn name(&self) -> &'static str {
        "papaya"
    }

    fn lookup(&self, number: u64) -> Option<u8> {
        self.0.pin().get(&key(number)[..]).map(|value| value[0])
    }

    fn write(&self, number: u64, value: &Value) -> Result<()> {
        self.0.pin().insert(Box::from(&key(number)[..]), Arc::new(*value));
        Ok(())
    }
}

struct Raw(&'static str, RawTable);

impl Subject for Raw {
    fn name(&self) -> &'static str {
        self.0
    }

    fn lookup(&self, number: u64) -> Option<u8> {
        self.1.read(&key(number), |found| found.map(|record| record.value[0]))
    }

    fn write(&self, number: u64, value: &Value) -> Result<()> {
        self.1.insert(&key(number), value, None)?;
        Ok(())
    }
}

struct Typed(Table<Key, String>, Handle);

impl Subject for Typed {
    fn name(&self) -> &'static str {
        "typed"
    }

    fn lookup(&self, number: u64) -> Option<u8> {
        self.0.get(&key(number)).ok()?.map(|value| value.as_bytes()[0])
    }

    fn write(&self, number: u64, _: &Value) -> Result<()> {
        // Text of the same length as the values of the other subjects.
        let value = format!("v{number:0width$}", width = VALUE_BYTES - 1);
        self.1.block_on(self.0.insert(&key(number), &value))?;
        Ok(())
    }
}

/// Measures every subject under every load, one after the other.
pub fn play(options: &Lookups) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let node = runtime.block_on(async {
        Ok::<_, anyhow::Error>(
            Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?,
        )
    })?;
    let table = |name, kind| {
        let config = TableConfig { kind, ..TableConfig::last_writer_wins() };
        runtime.block_on(node.as_ref().raw_table_with(name, config))
    };
    let subjects: [Box<dyn Subject>; 4] = [
        Box::new(Papaya(HashMap::with_hasher(RandomState::default()))),
        Box::new(Raw("set", table("set", Kind::Set)?)),
        Box::new(Raw("ordered_set", table("ordered_set", Kind::OrderedSet)?)),
        Box::new(Typed(runtime.block_on(node.open("typed"))?, runtime.handle().clone())),
    ];
    for subject in &subjects {
        for number in 0..options.records {
            subject.write(number, &value(number))?;
        }
        // Lookups of missing keys would be faster, and prove nothing.
        ensure!(subject.lookup(options.records - 1).is_some(), "a record is missing");
    }
    for beside_writer in [false, true] {
        for readers in [1, 2] {
            // The subjects take turns under each load, because the speed of a machine drifts.
            for subject in &subjects {
                let (read, written) = rates(options, subject.as_ref(), readers, beside_writer);
                let load = if beside_writer { "beside_writer" } else { "alone" };
                let name = format!("{}.{load}.{readers}", subject.name());
                super::result(&name, read);
                if beside_writer {
                    super::result(&format!("{name}.written"), written);
                }
            }
        }
    }
    super::end();
    Ok(())
}

/// Returns the lookups per second of all readers together, and the writes per second of the writer.
fn rates(
    options: &Lookups,
    subject: &dyn Subject,
    readers: u64,
    beside_writer: bool,
) -> (f64, f64) {
    let reads = AtomicU64::new(0);
    let writes = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let read = |seed| {
        let mut rng = Rng::new(seed);
        while !stop.load(Relaxed) {
            // One shared addition for a thousand lookups, so that counting costs next to nothing.
            for _ in 0..1_000 {
                // Otherwise the compiler could leave out lookups without an effect.
                black_box(subject.lookup(rng.below(options.records)));
            }
            reads.fetch_add(1_000, Relaxed);
        }
    };
    let write = || {
        let mut rng = Rng::new(1_000);
        while !stop.load(Relaxed) {
            let number = rng.below(options.records);
            subject.write(number, &value(number)).expect("the table takes writes");
            writes.fetch_add(1, Relaxed);
        }
    };
    thread::scope(|scope| {
        // With one seed, the readers would find each other's keys in the caches.
        for seed in 0..readers {
            let read = &read;
            scope.spawn(move || read(seed));
        }
        if beside_writer {
            scope.spawn(write);
        }
        let counts = || (reads.load(Relaxed), writes.load(Relaxed));
        thread::sleep(Duration::from_millis(options.warm_up));
        let start = Instant::now();
        // The threads count from their start, so the warm-up is subtracted.
        let before = counts();
        thread::sleep(Duration::from_millis(options.window));
        let seconds = start.elapsed().as_secs_f64();
        let after = counts();
        stop.store(true, Relaxed);
        let rate = |before: u64, after: u64| (after - before) as f64 / seconds;
        (rate(before.0, after.0), rate(before.1, after.1))
    })
}
