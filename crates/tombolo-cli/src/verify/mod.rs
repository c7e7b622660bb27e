//! `tombolo verify`: compares every table of every node, and names the first key that differs.
//!
//! Each node computes the digests of its own tables. This program compares the digests of nodes
//! that have seen the same writes.

mod compare;
mod nodes;
mod render;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use crate::args::VerifyArgs;
use crate::client::ApiError;
use crate::exit::{Exit, status_of};
use crate::progress::{Progress, Unit};
use crate::terminal::{Page, print_json, wants_colours};
use compare::{DigestSet, TableResult};
use nodes::{ClusterNodes, ComparedNode};

/// Shortest pause before digests are taken again, so that writes in progress can arrive. The pause
/// is longer if taking the digests took longer.
const VERIFY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Result of the comparison.
pub(crate) struct VerifyReport {
    /// Names of the nodes that were compared.
    pub(crate) nodes: Vec<String>,
    /// Members that could not be asked, each with the reason.
    pub(crate) left_out: Vec<(String, String)>,
    /// Result for each table.
    pub(crate) tables: BTreeMap<String, TableResult>,
}

impl VerifyReport {
    /// True if every table is known to be equal on every member.
    pub(crate) fn is_equal(&self) -> bool {
        let equal = |result: &TableResult| matches!(result, TableResult::Equal { .. });
        self.left_out.is_empty() && self.tables.values().all(equal)
    }

    /// Renders the report as text, beginning with the verdict.
    pub(crate) fn render(&self, colours: bool) -> Page {
        render::render(self, colours)
    }
}

/// Runs `tombolo verify`.
pub fn run(args: &VerifyArgs) -> Exit {
    let report = verify(&args.http, args.table.as_deref(), args.within)?;
    if args.json {
        print_json(&render::json(&report));
    } else {
        report.render(wants_colours()).print();
    }
    Ok(status_of(report.is_equal()))
}

/// Compares one table or all, on all members that can be found. Tables that are being written are
/// compared again until they settle, for at most `within`.
pub(crate) fn verify(
    addresses: &[String],
    table: Option<&str>,
    within: Duration,
) -> Result<VerifyReport, ApiError> {
    let deadline = Instant::now() + within;
    let ClusterNodes { nodes, left_out, tables, conflicts } = nodes::find_nodes(addresses)?;
    // `open` holds the tables that have no result yet.
    let mut open = wanted(tables, table)?;
    let mut results = BTreeMap::new();
    for (name, conflict) in conflicts {
        // Two nodes that declare the table differently never agree, even while both tables are
        // empty.
        if open.remove(&name) {
            let why = vec![format!("it is {conflict}")];
            results.insert(name, TableResult::NotComparable { why });
        }
    }
    while !open.is_empty() {
        let started = Instant::now();
        // The first round after the deadline is the last one, and explains what it finds.
        let last = started >= deadline;
        let records = |name: &String| nodes.iter().map(|node| node.records(name)).sum::<u64>();
        let total: u64 = open.iter().map(records).sum();
        let progress = Progress::start("comparing", Unit::Records, Some(total));
        for name in std::mem::take(&mut open) {
            match compare_table(&nodes, &name, last, &progress) {
                Some(result) => drop(results.insert(name, result)),
                None => drop(open.insert(name)),
            }
        }
        if !open.is_empty() {
            // The deadline cuts the pause short, but there is always one more round after it.
            let pause = VERIFY_RETRY_DELAY.max(started.elapsed());
            thread::sleep(pause.min(deadline.saturating_duration_since(Instant::now())));
        }
    }
    Ok(VerifyReport {
        nodes: nodes.into_iter().map(|node| node.name).collect(),
        left_out,
        tables: results,
    })
}

/// Compares a table. Returns `None` if it is not equal and there is time for another attempt.
fn compare_table(
    nodes: &[ComparedNode],
    table: &str,
    last: bool,
    progress: &Progress,
) -> Option<TableResult> {
    let digests = DigestSet::fetch(nodes, table, progress);
    match digests.result() {
        equal @ TableResult::Equal { .. } => Some(equal),
        _ => last.then(|| digests.explained()),
    }
}

/// Selects the tables to compare.
fn wanted(tables: BTreeSet<String>, only: Option<&str>) -> Result<BTreeSet<String>, ApiError> {
    let Some(only) = only else { return Ok(tables) };
    if tables.contains(only) {
        return Ok([only.to_owned()].into());
    }
    let known: Vec<String> = tables.into_iter().collect();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(ApiError::Refused(format!("no node has a table {only}. The tables are: {known}")))
}
