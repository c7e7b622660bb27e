//! `tombolo verify`: checks that all nodes have the same data, and names the first key that
//! differs.
//!
//! Each node computes a digest of its copy of a table: checksums, and the version vector of the
//! writes that it has applied. Different checksums alone prove nothing, because n2 may simply not
//! have received n1's last write yet. So each table has one of three results:
//!
//! - *equal*: the version vectors and the checksums agree.
//! - *different*: the version vectors agree, but the checksums do not.
//! - *not comparable*: for example, a node is behind or does not respond.
//!
//! A table that is not equal is compared again until the time of `--within` is over. `nodes` finds
//! the nodes to compare, and `compare` compares one table.

mod compare;
mod nodes;

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::args::VerifyArgs;
use crate::client::ApiError;
use crate::exit::{Exit, status_of};
use crate::progress::{Progress, Unit};
use crate::terminal::{Page, Tone, print_json, wants_colours};
use crate::text::{Grid, grouped, shortened};
use crate::timeouts::VERIFY_RETRY_DELAY;
use compare::{DigestSet, FirstKey, TableResult};
use nodes::{ClusterNodes, ComparedNode};

/// Longest part of a key that is shown.
const MAX_SHOWN_CHARS: usize = 48;

/// Result of the comparison.
pub(crate) struct VerifyReport {
    /// Names of the nodes that were compared.
    pub(crate) nodes: Vec<String>,
    /// The nodes that could not be reached, each with the reason.
    pub(crate) left_out: Vec<(String, String)>,
    /// Result for each table.
    pub(crate) tables: BTreeMap<String, TableResult>,
}

impl VerifyReport {
    /// Returns true if all nodes were compared, and every table is equal on them.
    pub(crate) fn is_equal(&self) -> bool {
        let equal = |result: &TableResult| matches!(result, TableResult::Equal { .. });
        self.left_out.is_empty() && self.tables.values().all(equal)
    }

    /// Renders the report as text, beginning with the overall result.
    pub(crate) fn render(&self, colours: bool) -> Page {
        let mut page = Page::new(colours);
        let (tone, headline) = headline(self);
        page.toned(tone, headline);
        for (name, why) in &self.left_out {
            page.toned(Tone::Busy, format!("{name} was not compared: {why}"));
        }
        if !self.tables.is_empty() {
            let grid = Grid::of(&self.tables)
                .column("TABLE", |(table, _)| table)
                .toned("RESULT", |(_, result)| match result {
                    TableResult::Equal { .. } => ("equal", Tone::Good),
                    TableResult::NotComparable { .. } => ("not comparable", Tone::Busy),
                    TableResult::Different { .. } => ("DIFFERENT", Tone::Bad),
                })
                .column("", |(_, result)| match result {
                    TableResult::Equal { fingerprint } => format!("fingerprint {fingerprint}"),
                    TableResult::NotComparable { why } => why.join("; "),
                    TableResult::Different { first } => describe_first_key(first.as_ref()),
                });
            page.gap().add("", &grid.render("", colours));
        }
        page
    }
}

/// Runs `tombolo verify`.
pub fn run(args: &VerifyArgs) -> Exit {
    let report = verify(&args.http, args.table.as_deref(), args.within)?;
    if args.json {
        print_json(&render_json(&report));
    } else {
        report.render(wants_colours()).print();
    }
    Ok(status_of(report.is_equal()))
}

/// Compares one table or all tables, on all nodes that can be found. A table that is not equal is
/// compared again, for at most `within`.
pub(crate) fn verify(
    addresses: &[String],
    table: Option<&str>,
    within: Duration,
) -> Result<VerifyReport, ApiError> {
    let deadline = Instant::now() + within;
    let ClusterNodes { nodes, left_out, tables, config_mismatches } = nodes::find_nodes(addresses)?;
    // The tables that have no result yet.
    let mut pending = select_tables(tables, table)?;
    let mut results = BTreeMap::new();
    for (name, conflict) in config_mismatches {
        // Nodes with incompatible configurations do not replicate the table, so it is not
        // comparable even while both copies are empty.
        if pending.remove(&name) {
            let why = vec![format!("it is {conflict}")];
            results.insert(name, TableResult::NotComparable { why });
        }
    }
    while !pending.is_empty() {
        let started = Instant::now();
        // The first attempt after the deadline is the last one, and looks for the cause of each
        // difference.
        let last = started >= deadline;
        let records = |name: &String| nodes.iter().map(|node| node.records(name)).sum::<u64>();
        let total: u64 = pending.iter().map(records).sum();
        let progress = Progress::start("comparing", Unit::Records, Some(total));
        for name in std::mem::take(&mut pending) {
            match compare_table(&nodes, &name, last, &progress) {
                Some(result) => drop(results.insert(name, result)),
                None => drop(pending.insert(name)),
            }
        }
        if !pending.is_empty() {
            // Pause for at least as long as the digests took, to limit the load on the nodes. The
            // deadline cuts the pause short, but one more attempt always follows.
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
        _ => last.then(|| digests.final_result()),
    }
}

/// Selects the tables to compare.
fn select_tables(
    tables: BTreeSet<String>,
    only: Option<&str>,
) -> Result<BTreeSet<String>, ApiError> {
    let Some(only) = only else { return Ok(tables) };
    if tables.contains(only) {
        return Ok([only.to_owned()].into());
    }
    let known: Vec<String> = tables.into_iter().collect();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(ApiError::Refused(format!("no node has a table {only}. The tables are: {known}")))
}

fn headline(report: &VerifyReport) -> (Tone, String) {
    let count =
        |wanted: fn(&TableResult) -> bool| report.tables.values().filter(|it| wanted(it)).count();
    let different = count(|result| matches!(result, TableResult::Different { .. }));
    let pending = count(|result| matches!(result, TableResult::NotComparable { .. }));
    let nodes = report.nodes.join(", ");
    // A proven difference takes precedence over tables that could not be compared.
    if different > 0 {
        (
            Tone::Bad,
            format!("DIFFERENT: {different} of {} tables differ on {nodes}", report.tables.len()),
        )
    } else if pending > 0 {
        (
            Tone::Busy,
            format!(
                "unknown: {pending} of {} tables could not be compared on {nodes}",
                report.tables.len()
            ),
        )
    } else if !report.left_out.is_empty() {
        let line = match report.nodes.len() {
            1 => format!("unknown: only {nodes} could be read, so nothing was compared"),
            _ => format!("equal on {nodes}, but some nodes could not be compared"),
        };
        (Tone::Busy, line)
    } else {
        let tables = grouped(report.tables.len() as u64);
        let noun = if report.tables.len() == 1 { "table" } else { "tables" };
        (Tone::Good, format!("equal: {tables} {noun} on {nodes}"))
    }
}

/// Describes the first key that differs.
fn describe_first_key(first: Option<&FirstKey>) -> String {
    let Some(first) = first else {
        // The part checksums add up to the fingerprint, so finding no key means that a write came
        // in between.
        return "a concurrent write hid the first differing key; try again".to_owned();
    };
    let has = first.nodes.iter().map(|(node, sum)| match sum {
        Some(sum) => format!("{node} has checksum {sum}"),
        None => format!("{node} does not have the key"),
    });
    let has: Vec<String> = has.collect();
    let which = if first.certain {
        "first difference at key"
    } else {
        "at key (there may be earlier ones)"
    };
    format!("{which} {}: {}", shortened(&first.key, MAX_SHOWN_CHARS), has.join(", "))
}

/// Renders the report as JSON.
fn render_json(report: &VerifyReport) -> String {
    let left_out: Vec<Value> =
        report.left_out.iter().map(|(node, why)| json!({ "node": node, "why": why })).collect();
    let value = json!({
        "equal": report.is_equal(),
        "nodes": report.nodes,
        "left_out": left_out,
        "tables": report.tables,
    });
    format!("{value:#}")
}

#[cfg(test)]
mod tests;
