//! A child process with a node and its writers.
//!
//! Commands: `members COUNT` waits for that many nodes. `fill COUNT` writes the first keys.
//! `open` waits until the table is open. `load WAY WRITERS SEED` starts writers. `begin` starts the
//! measured window. `end` ends the window and the writers, and returns the results. `state` returns
//! the table's length and fingerprint. `leave` ends the process.

mod writers;

pub use writers::WriteKind;

use super::{end, result, send_line};
use crate::load::Record;
use crate::usage::Usage;
use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use std::io::BufRead;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tombolo::Node;
use writers::{Tables, Writers};

/// Number of records that one call writes while the table is filled.
const FILL_BATCH: u64 = 1_000;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Options of the node.
#[derive(Args, Debug)]
pub struct Member {
    /// Name of the node.
    #[arg(long)]
    name: String,
    /// Address to listen on.
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Nodes to link with.
    #[arg(long)]
    join: Vec<String>,
    /// Threads of the application and its node.
    #[arg(long, value_enum)]
    embedding: Embedding,
}

/// Threads of an application and its embedded node.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Debug)]
pub enum Embedding {
    /// The application's tasks and the node share one thread.
    Shared,
    /// The application's tasks run on two threads, and the node on one of its own.
    Own,
}

/// Runs the node until a `leave` command, or until the parent has ended.
pub fn run(options: Member) -> Result<()> {
    let runtime = match options.embedding {
        Embedding::Shared => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        Embedding::Own => {
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()
        }
    };
    // The task that reads commands must run on the same runtime as the writers.
    runtime?.block_on(async { tokio::spawn(serve(options)).await? })
}

async fn serve(options: Member) -> Result<()> {
    let mut builder = Node::builder().name(&options.name).listen(options.listen);
    // Without this, the node runs on a thread of its own.
    if options.embedding == Embedding::Shared {
        builder = builder.on_current_runtime();
    }
    let node = builder.join(options.join).start().await?;
    send_line(&format!("READY {}", node.status().address));
    let tables = Tables::open(&node).await?;
    let mut process = Process { node, tables, writers: None, begun: None };
    let mut lines = commands();
    while let Some(line) = lines.recv().await {
        let words: Vec<&str> = line.split_whitespace().collect();
        if words == ["leave"] {
            break;
        }
        process.execute(&words).await.with_context(|| format!("{}: {line}", options.name))?;
        end();
    }
    process.node.leave().await;
    Ok(())
}

/// Reads the lines of the standard input. It uses a thread, as a runtime would have to as well.
fn commands() -> UnboundedReceiver<String> {
    let (sender, receiver) = unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                break;
            }
        }
    });
    receiver
}

struct Process {
    node: Node,
    tables: Tables,
    writers: Option<Writers>,
    begun: Option<(Instant, Usage)>,
}

impl Process {
    async fn execute(&mut self, words: &[&str]) -> Result<()> {
        match words {
            ["members", count] => {
                self.node.wait_for_nodes(count.parse()?, TIMEOUT).await?;
            }
            ["open"] => {
                self.node.wait_for_ready(TIMEOUT).await?;
                self.tables.typed.as_ref().writable().await?;
            }
            ["fill", count] => self.fill(count.parse()?).await?,
            ["load", kind, writers, seed] => {
                let kind = WriteKind::parse(kind)?;
                let writers = writers.parse()?;
                let seed = seed.parse()?;
                self.writers = Some(Writers::start(&self.tables, kind, writers, seed));
            }
            ["begin"] => {
                if let Some(writers) = &self.writers {
                    writers.measure();
                }
                self.begun = Some((Instant::now(), Usage::now()));
            }
            ["end"] => self.end().await?,
            ["state"] => {
                let Tables { typed, raw } = &self.tables;
                let fingerprint = typed.fingerprint() ^ raw.fingerprint();
                result("length", (typed.len() + raw.len()) as f64);
                // Each number in a reply is a float, which cannot hold all 64 bits.
                result("fingerprint_high", (fingerprint >> 32) as f64);
                result("fingerprint_low", (fingerprint & 0xffff_ffff) as f64);
            }
            _ => bail!("not a command"),
        }
        Ok(())
    }

    async fn fill(&self, count: u64) -> Result<()> {
        let mut records: Vec<Record> = Vec::new();
        for first in (0..count).step_by(FILL_BATCH as usize) {
            let numbers = first..(first + FILL_BATCH).min(count);
            records.clear();
            records.extend(numbers.map(|number| Record::new(number, number)));
            self.tables.typed.insert_many(records.iter().map(|one| (&one.key, &one.value))).await?;
        }
        Ok(())
    }

    /// Ends the measured window and the writers.
    async fn end(&mut self) -> Result<()> {
        let (start, before) = self.begun.take().context("no window was begun")?;
        if let Some(writers) = self.writers.take() {
            let results = writers.stop().await?;
            // Some writes are still only on this node. Ops arrive in order, so once all nodes have
            // acknowledged one more write, they have all earlier writes.
            if results.only_local {
                let Record { key, value } = Record::new(0, 0);
                self.tables.typed.insert(&key, &value).await?;
            }
            let latencies = &results.latencies;
            result("records", results.records as f64);
            for (name, share) in [("p50", 0.5), ("p99", 0.99), ("p999", 0.999)] {
                result(name, latencies.quantile(share));
            }
            result("max", latencies.max());
        }
        let used = Usage::now() - before;
        result("seconds", start.elapsed().as_secs_f64());
        result("cpu_nanos", used.cpu_nanos as f64);
        result("allocations", used.allocations as f64);
        result("switches", used.involuntary_switches as f64);
        Ok(())
    }
}
