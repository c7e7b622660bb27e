//! A child process that fills a table and reports its memory.

use crate::load::{key, value};
use anyhow::{Context, Result};
use clap::Args;
use std::fs;
use tombolo::{Kind, Node, TableConfig};

/// Options of the role.
#[derive(Args, Debug)]
pub struct Fill {
    records: u64,
    /// Make the table an `ordered_set`.
    #[arg(long)]
    ordered: bool,
}

/// Fills a table of a node, with the same settings as an application.
pub fn play(options: &Fill) -> Result<()> {
    let kind = if options.ordered { Kind::OrderedSet } else { Kind::Set };
    let runtime = tokio::runtime::Runtime::new()?;
    let table = runtime.block_on(async {
        let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
        // The table keeps the node running after this block has dropped it.
        let config = TableConfig { kind, ..TableConfig::last_writer_wins() };
        Ok::<_, anyhow::Error>(node.as_ref().raw_table_with("table", config).await?)
    })?;
    // The memory of the empty node does not count.
    let before = resident()?;
    for number in 0..options.records {
        table.insert(&key(number), &value(number), None)?;
    }
    super::result("bytes_per_record", (resident()? - before) / options.records as f64);
    super::end();
    Ok(())
}

/// Returns the resident memory of this process in bytes.
fn resident() -> Result<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()).context("no VmRSS")?;
    Ok(kib.parse::<f64>()? * 1024.0)
}
