//! A child process with one node, for measuring syncs and table sizes. `pair.rs` controls it.
//!
//! | command | effect |
//! |---|---|
//! | `fill COUNT` | writes the first `COUNT` keys |
//! | `differ SIDE COUNT OF` | overwrites `COUNT` of the first `OF` keys, for side 0 or 1 |
//! | `insert FIRST COUNT ACK` | times single writes; if `ACK` is `all`, each waits for all nodes |
//! | `delete FIRST COUNT ACK` | the same for deletes |
//! | `crowd WRITERS MILLIS` | runs concurrent writers for some milliseconds |
//! | `cut PEER`, `heal` | cuts the link to a peer; ends all cuts |
//! | `write`, `rest` | starts a background writer; stops it and returns its longest stall |
//! | `synced` | returns the time at which the last sync ended |
//! | `state` | returns the figures of the node, such as its fingerprint and CPU time |

use super::{end, result, send_line};
use crate::load::{key, value};
use crate::usage::Usage;
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::io::BufRead;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tombolo::{Ack, Node, NodeEvent, Receipt, TableConfig};
use tombolo_node::RawTable;

/// Largest time to wait for an acknowledgement. The measurement fails after it.
const ACK_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of concurrent writes while a table is filled.
const MAX_IN_FLIGHT: u64 = 512;

/// First key of the writer that runs beside a sync. No other load uses these keys.
const WRITER_KEYS: u64 = 1 << 40;

/// Number of that writer's keys. There are few, so that a sync of what it wrote alone is short.
const WRITER_SPREAD: u64 = 16;

/// Options of the node.
#[derive(clap::Args, Debug)]
pub struct Replica {
    /// Name of the node.
    name: String,
    /// Nodes to join.
    join: Vec<String>,
}

/// Results of the last sync, from the node's events.
#[derive(Default)]
struct LastSync {
    /// End of the last sync, in microseconds since the epoch, or 0 before the first.
    synced: AtomicU64,
    /// Number of records that the sync brought.
    brought: AtomicU64,
}

/// The node with its writer.
struct RunningReplica {
    runtime: tokio::runtime::Runtime,
    node: Node,
    table: RawTable,
    last_sync: Arc<LastSync>,
    writer: Option<GapWriter>,
}

/// Runs until the end of the input.
pub fn run(options: Replica) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let last_sync = Arc::new(LastSync::default());
    let updated = Arc::clone(&last_sync);
    let on_event = move |event: &NodeEvent| {
        if let NodeEvent::Synced { brought, .. } = event {
            updated.synced.store(micros(), Relaxed);
            updated.brought.fetch_add(*brought, Relaxed);
        }
    };
    let builder = Node::builder().name(&options.name).listen("127.0.0.1:0".parse()?);
    let node = runtime.block_on(builder.join(options.join).on_event(on_event).start())?;
    let table =
        runtime.block_on(node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()))?;
    send_line(&format!("READY {}", node.status().address));
    let mut running = RunningReplica { runtime, node, table, last_sync, writer: None };
    // The node has a thread of its own, so waiting for commands does not stop it.
    for line in std::io::stdin().lock().lines() {
        let line = line?;
        running.execute(&line).with_context(|| line.clone())?;
        end();
    }
    Ok(())
}

impl RunningReplica {
    fn execute(&mut self, line: &str) -> Result<()> {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["fill", count] => self.fill(count.parse()?),
            ["differ", side, count, of] => {
                self.overwrite_spread(side.parse()?, count.parse()?, of.parse()?)
            }
            ["insert", first, count, ack] => self.each(first.parse()?, count.parse()?, ack, true),
            ["delete", first, count, ack] => self.each(first.parse()?, count.parse()?, ack, false),
            ["crowd", writers, millis] => self.run_writers(writers.parse()?, millis.parse()?),
            ["cut", peer] => Ok(self.node.admin().cut(peer)?),
            ["heal"] => {
                // Reset the results, so that the parent does not mistake them for those of the next
                // sync.
                self.last_sync.synced.store(0, Relaxed);
                self.last_sync.brought.store(0, Relaxed);
                self.node.admin().heal();
                Ok(())
            }
            ["write"] => {
                self.writer = Some(GapWriter::start(&self.table));
                Ok(())
            }
            ["rest"] => self.writer.take().context("nobody writes")?.stop(),
            ["synced"] => {
                result("synced", self.synced());
                Ok(())
            }
            ["state"] => self.state(),
            _ => bail!("no such command"),
        }
    }

    fn put(&self, number: u64, salt: u64) -> Result<Receipt> {
        // The salt gives the same key another value. It is above all bits of a number.
        Ok(self.table.insert(&key(number), &value(number ^ salt << 48), None)?)
    }

    /// Writes the first `count` keys.
    fn fill(&self, count: u64) -> Result<()> {
        for number in 0..count {
            let receipt = self.put(number, 0)?;
            // Without these waits, the queues to the peers would overflow.
            if number % MAX_IN_FLIGHT == 0 {
                self.runtime.block_on(self.table.acknowledged(receipt, Ack::All, ACK_TIMEOUT))?;
            }
        }
        Ok(())
    }

    /// Overwrites `count` of `of` keys, evenly distributed. The two sides, 0 and 1, overwrite
    /// different keys.
    fn overwrite_spread(&self, side: u64, count: u64, of: u64) -> Result<()> {
        for number in 0..count {
            self.put((2 * number + side) * of / (2 * count), 1 + side)?;
        }
        Ok(())
    }

    /// Writes or deletes `count` keys from `first` on, one after the other.
    fn each(&self, first: u64, count: u64, ack: &str, put: bool) -> Result<()> {
        let waits = ack == "all";
        let mut took = Vec::with_capacity(count as usize);
        let before = Usage::now();
        for number in first..first + count {
            let start = Instant::now();
            let receipt = match put {
                true => self.put(number, 3)?,
                false => self.table.remove(&key(number))?.context("nothing to delete")?,
            };
            let applied = start.elapsed();
            if waits || number % MAX_IN_FLIGHT == 0 {
                self.runtime.block_on(self.table.acknowledged(receipt, Ack::All, ACK_TIMEOUT))?;
            }
            took.push(if waits { start.elapsed() } else { applied });
        }
        let used = Usage::now() - before;
        // All durations are kept, because there are few enough for exact quantiles.
        took.sort_unstable();
        let nanos = |share: f64| took[((count - 1) as f64 * share) as usize].as_nanos() as f64;
        result("p50", nanos(0.5));
        result("p99", nanos(0.99));
        result("cpu", used.cpu_nanos as f64 / count as f64);
        Ok(())
    }

    /// Runs several writers for a while, each of which overwrites one key after the other.
    fn run_writers(&self, writers: u64, millis: u64) -> Result<()> {
        let end = Instant::now() + Duration::from_millis(millis);
        let records = self.table.len() as u64;
        let all = tokio::task::LocalSet::new();
        let mut tasks = Vec::new();
        // Each writer begins elsewhere, so that two seldom write the same key.
        for first in (0..writers).map(|number| number * records / writers) {
            let table = self.table.clone();
            tasks.push(all.spawn_local(async move {
                let mut count = 0;
                while Instant::now() < end {
                    let number = (first + count * 7_919) % records;
                    let receipt = table.insert(&key(number), &value(count), None)?;
                    table.acknowledged(receipt, Ack::All, ACK_TIMEOUT).await?;
                    count += 1;
                }
                anyhow::Ok(count)
            }));
        }
        let count = all.run_until(async {
            let mut writes = 0;
            for task in tasks {
                writes += task.await??;
            }
            anyhow::Ok(writes)
        });
        result("writes", self.runtime.block_on(count)? as f64);
        Ok(())
    }

    /// Returns the end of the last sync, in milliseconds since the epoch.
    fn synced(&self) -> f64 {
        self.last_sync.synced.load(Relaxed) as f64 / 1_000.0
    }

    fn state(&self) -> Result<()> {
        let status = self.node.status();
        let sum =
            |of: fn(&tombolo::status::LinkStatus) -> u64| status.links.iter().map(of).sum::<u64>();
        result("records", self.table.len() as f64);
        // The fingerprint is only compared, and a double holds this many of its bits.
        result("fingerprint", (self.table.fingerprint() >> 12) as f64);
        result("links", status.links.len() as f64);
        result("bytes-in", sum(|link| link.bytes_in) as f64);
        result("bytes-out", sum(|link| link.bytes_out) as f64);
        let linked = status.links.iter().map(|link| link.since).max().unwrap_or(UNIX_EPOCH);
        result("linked", linked.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as f64);
        result("synced", self.synced());
        result("brought", self.last_sync.brought.load(Relaxed) as f64);
        result("cpu", Usage::now().cpu_nanos as f64);
        let memory = memory()?;
        result("memory", memory["VmRSS"]);
        result("most-memory", memory["VmHWM"]);
        Ok(())
    }
}

/// Returns the microseconds since the epoch. All processes of a machine share this clock.
fn micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}

/// Returns the memory counters of this process in kibibytes, by name.
fn memory() -> Result<BTreeMap<String, f64>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let sizes = status.lines().filter_map(|line| {
        let (name, size) = line.split_once(':')?;
        Some((name.to_owned(), size.trim().strip_suffix(" kB")?.parse().ok()?))
    });
    Ok(sizes.collect())
}

/// A writer without pauses: each write follows the acknowledgement of the one before.
struct GapWriter {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<GapResults>>,
}

/// Results of a writer.
#[derive(Default)]
struct GapResults {
    count: u64,
    /// Longest time between the ends of two writes.
    gap: Duration,
    /// Longest time until a write was applied on this node.
    applied: Duration,
}

impl GapWriter {
    fn start(table: &RawTable) -> GapWriter {
        let stop = Arc::new(AtomicBool::new(false));
        let table = table.clone();
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(write_on(&table, &stopped))
        });
        GapWriter { stop, thread }
    }

    fn stop(self) -> Result<()> {
        self.stop.store(true, Relaxed);
        let written = self.thread.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
        result("writes", written.count as f64);
        result("gap", written.gap.as_secs_f64() * 1e3);
        result("applied", written.applied.as_secs_f64() * 1e3);
        Ok(())
    }
}

async fn write_on(table: &RawTable, stopped: &AtomicBool) -> Result<GapResults> {
    let mut written = GapResults::default();
    let mut last = Instant::now();
    while !stopped.load(Relaxed) {
        // Each process has keys of its own here, so that its writes cause no conflicts.
        let mine = u64::from(std::process::id()) * WRITER_SPREAD;
        let key = key(WRITER_KEYS + mine + written.count % WRITER_SPREAD);
        let start = Instant::now();
        let receipt = table.insert(&key, &value(written.count), None)?;
        written.applied = written.applied.max(start.elapsed());
        let acked = table.acknowledged(receipt, Ack::All, ACK_TIMEOUT).await?;
        written.gap = written.gap.max(last.elapsed());
        written.count += 1;
        if acked.by.is_empty() {
            // Without any peer, writes return at once, and the writer would only keep the processor
            // busy.
            std::thread::sleep(Duration::from_micros(500));
        }
        // The pause above is not a gap.
        last = Instant::now();
    }
    Ok(written)
}
