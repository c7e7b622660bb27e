//! Tasks that write, one write after the other.
//!
//! Each writer is a closed loop: it waits for one call to return before it makes the next. So 64
//! writers keep 64 calls in flight. Writers start during the warm-up, but only calls that end in
//! the measured window are counted.

use crate::histogram::Histogram;
use crate::load::{KEYS, Record, Rng};
use anyhow::{Result, bail, ensure};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tombolo::{Ack, Node, Table, TableConfig};
use tombolo_node::RawTable;

/// Number of records that a call of `insert_many` writes.
const BATCH_RECORDS: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Kind of writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKind {
    /// `insert` into the typed table, acknowledged by all nodes.
    Insert,
    /// `put` into the table of bytes, then `acknowledged`.
    Put,
    /// `insert` with `Ack::Local`.
    Local,
    /// `insert_many` of a hundred records.
    Many,
    /// `insert_new` of keys that do not exist.
    New,
}

impl WriteKind {
    const NAMES: [(&'static str, WriteKind); 5] = [
        ("insert", WriteKind::Insert),
        ("put", WriteKind::Put),
        ("local", WriteKind::Local),
        ("many", WriteKind::Many),
        ("new", WriteKind::New),
    ];

    /// Parses the name in a command.
    pub fn parse(name: &str) -> Result<WriteKind> {
        match WriteKind::NAMES.iter().find(|(known, _)| *known == name) {
            Some((_, kind)) => Ok(*kind),
            None => bail!("there is no way to write called {name:?}"),
        }
    }

    /// Returns the name in a command.
    pub fn name(self) -> &'static str {
        WriteKind::NAMES.iter().find(|(_, kind)| *kind == self).map_or("", |(name, _)| name)
    }
}

/// The tables that writers write to.
#[derive(Clone)]
pub struct Tables {
    /// The table for all kinds of write except [`WriteKind::Put`].
    pub typed: Table<String, String>,
    /// The table of bytes.
    pub raw: RawTable,
}

impl Tables {
    /// Opens both tables.
    pub async fn open(node: &Node) -> Result<Tables> {
        let raw = node.as_ref().raw_table_with("bytes", TableConfig::last_writer_wins());
        let definition = tombolo::Definition::new("bench").policy(tombolo::Policy::LastWriterWins);
        let (typed, raw) = tokio::try_join!(node.open(definition), raw)?;
        Ok(Tables { typed, raw })
    }
}

/// Running writers.
pub struct Writers {
    tasks: JoinSet<Result<WriterResults>>,
    control: Arc<Control>,
    kind: WriteKind,
}

#[derive(Default)]
struct Control {
    measuring: AtomicBool,
    stopping: AtomicBool,
}

/// Results of the writers in the measured window.
#[derive(Default)]
pub struct WriterResults {
    /// Number of records.
    pub records: u64,
    /// Duration of each call.
    pub latencies: Histogram,
    /// True if the writes were not acknowledged by other nodes.
    pub only_local: bool,
}

impl Writers {
    /// Starts writers. Each `seed` gives other records.
    pub fn start(tables: &Tables, kind: WriteKind, count: u64, seed: u64) -> Writers {
        let control = Arc::new(Control::default());
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let writer = Writer::new(tables.clone(), kind, seed * count + number);
            tasks.spawn(writer.run(Arc::clone(&control)));
        }
        Writers { tasks, control, kind }
    }

    /// Starts the measured window. It counts calls that end in it.
    pub fn measure(&self) {
        self.control.measuring.store(true, Relaxed);
    }

    /// Stops each writer after its present call.
    pub async fn stop(mut self) -> Result<WriterResults> {
        self.control.stopping.store(true, Relaxed);
        let only_local = self.kind == WriteKind::Local;
        let mut all = WriterResults { only_local, ..WriterResults::default() };
        while let Some(results) = self.tasks.join_next().await {
            let results = results??;
            all.records += results.records;
            all.latencies.add(&results.latencies);
        }
        Ok(all)
    }
}

struct Writer {
    tables: Tables,
    kind: WriteKind,
    rng: Rng,
    /// Number of the next unused key.
    fresh: u64,
    /// Reused for each call, so that the load itself allocates no memory.
    records: Vec<Record>,
}

impl Writer {
    fn new(tables: Tables, kind: WriteKind, number: u64) -> Writer {
        // All other kinds write one record in a call.
        let count = if kind == WriteKind::Many { BATCH_RECORDS } else { 1 };
        let records = vec![Record::new(0, 0); count];
        // The unused keys of each writer lie far from those of all others.
        Writer { tables, kind, rng: Rng::new(number), fresh: KEYS + (number << 32), records }
    }

    async fn run(mut self, control: Arc<Control>) -> Result<WriterResults> {
        let mut results = WriterResults::default();
        let mut before = Instant::now();
        while !control.stopping.load(Relaxed) {
            self.prepare();
            self.write().await?;
            let now = Instant::now();
            if control.measuring.load(Relaxed) {
                results.records += self.records.len() as u64;
                results.latencies.record((now - before).as_nanos() as u64);
            }
            // The next call is timed from here, so that no pause between two calls is left out.
            before = now;
        }
        Ok(results)
    }

    fn prepare(&mut self) {
        for record in &mut self.records {
            let number =
                if self.kind == WriteKind::New { self.fresh } else { self.rng.below(KEYS) };
            // The counter also numbers the values, so that every write changes its record.
            self.fresh += 1;
            record.set(number, self.fresh);
        }
    }

    async fn write(&self) -> Result<()> {
        let Writer { tables: Tables { typed: table, raw }, records, .. } = self;
        let Record { key, value } = &records[0];
        match self.kind {
            WriteKind::Insert => drop(table.insert(key, value).await?),
            WriteKind::Put => {
                let receipt = raw.insert(key.as_bytes(), value.as_bytes(), None)?;
                raw.acknowledged(receipt, Ack::All, TIMEOUT).await?;
            }
            WriteKind::Local => drop(table.insert(key, value).ack(Ack::Local).await?),
            WriteKind::Many => {
                let records = records.iter().map(|one| (&one.key, &one.value));
                table.insert_many(records).await?;
            }
            WriteKind::New => {
                let is_new = table.insert_new(key, value).await?;
                // A refused insert is cheaper, and would make the figures better than they are.
                ensure!(is_new, "{key} was there already");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_kinds_are_found_by_their_names() {
        for (name, kind) in WriteKind::NAMES {
            assert_eq!((kind.name(), WriteKind::parse(name).unwrap()), (name, kind));
        }
        assert!(WriteKind::parse("").is_err());
    }

    #[tokio::test]
    async fn every_kind_writes_and_only_the_window_counts() {
        let listen = "127.0.0.1:0".parse().unwrap();
        let node = tombolo::Node::builder().name("a").listen(listen).start().await.unwrap();
        let tables = Tables::open(&node).await.unwrap();
        for (_, kind) in WriteKind::NAMES {
            let writers = Writers::start(&tables, kind, 2, 1);
            tokio::time::sleep(Duration::from_millis(5)).await;
            writers.measure();
            tokio::time::sleep(Duration::from_millis(5)).await;
            let results = writers.stop().await.unwrap();
            assert!(results.records > 0, "{kind:?}");
            let calls =
                results.records / if kind == WriteKind::Many { BATCH_RECORDS as u64 } else { 1 };
            assert_eq!(results.latencies.count(), calls, "{kind:?}");
            assert_eq!(results.only_local, kind == WriteKind::Local);
        }
        node.leave().await;
    }
}
