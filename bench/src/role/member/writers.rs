//! Tasks that write, one write after the other.

use crate::histogram::Histogram;
use crate::load::{Dice, KEYS, Record};
use anyhow::{Result, bail, ensure};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tombolo::{Ack, Node, Table, TableConfig};
use tombolo_node::RawTable;

/// Number of records that a call of `insert_many` writes.
const MANY: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Kind of writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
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

impl Way {
    const NAMES: [(&'static str, Way); 5] = [
        ("insert", Way::Insert),
        ("put", Way::Put),
        ("local", Way::Local),
        ("many", Way::Many),
        ("new", Way::New),
    ];

    /// Parses the name in a command.
    pub fn parse(name: &str) -> Result<Way> {
        match Way::NAMES.iter().find(|(known, _)| *known == name) {
            Some((_, way)) => Ok(*way),
            None => bail!("there is no way to write called {name:?}"),
        }
    }

    /// Returns the name in a command.
    pub fn name(self) -> &'static str {
        Way::NAMES.iter().find(|(_, way)| *way == self).map_or("", |(name, _)| name)
    }
}

/// The tables that writers write to.
#[derive(Clone)]
pub struct Tables {
    /// The table of all ways but [`Way::Put`].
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
    tasks: JoinSet<Result<Wrote>>,
    control: Arc<Control>,
    way: Way,
}

#[derive(Default)]
struct Control {
    measuring: AtomicBool,
    stopping: AtomicBool,
}

/// Results of the writers in the measured window.
#[derive(Default)]
pub struct Wrote {
    /// Number of records.
    pub records: u64,
    /// Duration of each call.
    pub latencies: Histogram,
    /// True if the writes were not acknowledged by other nodes.
    pub only_local: bool,
}

impl Writers {
    /// Starts writers. Each `seed` gives other records.
    pub fn start(tables: &Tables, way: Way, count: u64, seed: u64) -> Writers {
        let control = Arc::new(Control::default());
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let writer = Writer::new(tables.clone(), way, seed * count + number);
            tasks.spawn(writer.run(Arc::clone(&control)));
        }
        Writers { tasks, control, way }
    }

    /// Starts the measured window. It counts calls that end in it.
    pub fn measure(&self) {
        self.control.measuring.store(true, Relaxed);
    }

    /// Stops each writer after its present call.
    pub async fn stop(mut self) -> Result<Wrote> {
        self.control.stopping.store(true, Relaxed);
        let only_local = self.way == Way::Local;
        let mut all = Wrote { only_local, ..Wrote::default() };
        while let Some(wrote) = self.tasks.join_next().await {
            let wrote = wrote??;
            all.records += wrote.records;
            all.latencies.add(&wrote.latencies);
        }
        Ok(all)
    }
}

struct Writer {
    tables: Tables,
    way: Way,
    dice: Dice,
    /// Number of the next unused key.
    fresh: u64,
    /// Reused for each call, so that the load itself allocates no memory.
    records: Vec<Record>,
}

impl Writer {
    fn new(tables: Tables, way: Way, number: u64) -> Writer {
        // All other ways write one record in a call.
        let count = if way == Way::Many { MANY } else { 1 };
        let records = vec![Record::new(0, 0); count];
        // The unused keys of each writer lie far from those of all others.
        Writer { tables, way, dice: Dice::new(number), fresh: KEYS + (number << 32), records }
    }

    async fn run(mut self, control: Arc<Control>) -> Result<Wrote> {
        let mut wrote = Wrote::default();
        let mut before = Instant::now();
        while !control.stopping.load(Relaxed) {
            self.prepare();
            self.write().await?;
            let now = Instant::now();
            if control.measuring.load(Relaxed) {
                wrote.records += self.records.len() as u64;
                wrote.latencies.record((now - before).as_nanos() as u64);
            }
            // The next call is timed from here, so that no pause between two calls is left out.
            before = now;
        }
        Ok(wrote)
    }

    fn prepare(&mut self) {
        for record in &mut self.records {
            let number = if self.way == Way::New { self.fresh } else { self.dice.below(KEYS) };
            // The counter also numbers the values, so that every write changes its record.
            self.fresh += 1;
            record.set(number, self.fresh);
        }
    }

    async fn write(&self) -> Result<()> {
        let Writer { tables: Tables { typed: table, raw }, records, .. } = self;
        let Record { key, value } = &records[0];
        match self.way {
            Way::Insert => drop(table.insert(key, value).await?),
            Way::Put => {
                let receipt = raw.insert(key.as_bytes(), value.as_bytes(), None)?;
                raw.acknowledged(receipt, Ack::All, TIMEOUT).await?;
            }
            Way::Local => drop(table.insert(key, value).ack(Ack::Local).await?),
            Way::Many => {
                let records = records.iter().map(|one| (&one.key, &one.value));
                table.insert_many(records).await?;
            }
            Way::New => {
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
    fn ways_are_found_by_their_names() {
        for (name, way) in Way::NAMES {
            assert_eq!((way.name(), Way::parse(name).unwrap()), (name, way));
        }
        assert!(Way::parse("").is_err());
    }

    #[tokio::test]
    async fn every_way_writes_and_only_the_window_counts() {
        let listen = "127.0.0.1:0".parse().unwrap();
        let node = tombolo::Node::builder().name("a").listen(listen).start().await.unwrap();
        let tables = Tables::open(&node).await.unwrap();
        for (_, way) in Way::NAMES {
            let writers = Writers::start(&tables, way, 2, 1);
            tokio::time::sleep(Duration::from_millis(5)).await;
            writers.measure();
            tokio::time::sleep(Duration::from_millis(5)).await;
            let wrote = writers.stop().await.unwrap();
            assert!(wrote.records > 0, "{way:?}");
            let calls = wrote.records / if way == Way::Many { MANY as u64 } else { 1 };
            assert_eq!(wrote.latencies.count(), calls, "{way:?}");
            assert_eq!(wrote.only_local, way == Way::Local);
        }
        node.leave().await;
    }
}
