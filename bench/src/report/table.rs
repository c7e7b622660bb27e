//! Formats the report as Markdown, and its summary for the terminal.
//!
//! The document has the facts about the machine, the targets with their results, and a table for
//! each load. Such a table has a line for each subject and a column for each metric. A cell shows
//! the median over all rounds, and the range if there were several.

use super::Report;
use super::number::text;
use crate::floor;
use crate::sample::{Metric, Sample, Spread, spread};
use crate::target::{Peer, Rule, Target, TargetResult};
use std::fmt::Write;

/// Returns the contents of RESULTS.md.
pub fn document(report: &Report) -> String {
    let mut text = String::from("# Results\n\n");
    let rounds = report.rounds;
    let _ = writeln!(
        text,
        "Written by `bench/run`; how to read it is in bench/README.md. Numbers are medians \
         of {rounds} rounds,\nleast and greatest in brackets. Everything runs on one machine and \
         shares its processors: compare\nratios, and only within one run.\n"
    );
    text.push_str("| | |\n|---|---|\n");
    for (name, fact) in &report.machine {
        // A vertical bar would end the cell.
        let _ = writeln!(text, "| {name} | {} |", fact.replace('|', "/"));
    }
    // The floor describes the machine, like the facts above.
    for row in floors(&report.samples) {
        let _ = writeln!(text, "| {row} |");
    }
    let _ = write!(text, "\n## Targets\n\n{}", targets(report));
    for failure in &report.failures {
        let _ = writeln!(text, "\n**{failure}**");
    }
    for group in &report.groups {
        let _ = write!(text, "\n## {}\n", group.name);
        for row in &group.rows {
            text.push_str(&numbers(row, &report.samples));
        }
    }
    text
}

/// Returns a line for each target, for the terminal.
pub fn summary_lines(report: &Report) -> String {
    let mut text = String::new();
    for (target, result) in report.targets() {
        let word = if result.met { "met   " } else { "MISSED" };
        let ours = number(result.ours);
        let peer = number(result.peer);
        let ratio = result.ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"));
        let Target { row, what, load, metric, .. } = target;
        let _ = writeln!(
            text,
            "{word} {row:>3} {what}, {load}: {} {ours}, {} {peer}; ratio {ratio}, {}",
            metric.title(),
            peer_name(&target.peer),
            limit(target),
        );
    }
    for failure in &report.failures {
        let _ = writeln!(text, "FAILED {failure}");
    }
    text
}

fn floors(samples: &[Sample]) -> Vec<String> {
    let line = |subject: &str| {
        let spread = spread(samples, floor::ROW, floor::LOAD, subject, Metric::P50)?;
        let Spread { median, min, max, .. } = spread;
        let median = text(median);
        let min = text(min);
        let max = text(max);
        Some(format!("{}, {subject} | {median} µs ({min}–{max})", floor::LOAD))
    };
    ["unpinned", "both on one CPU"].into_iter().filter_map(line).collect()
}

fn targets(report: &Report) -> String {
    let mut text = String::from(
        "| row | what | load | measure | Tombolo | beside | | ratio | target | |\n\
         |---|---|---|---|---|---|---|---|---|---|\n",
    );
    for (target, result) in report.targets() {
        text.push_str(&target_line(target, result));
    }
    text
}

fn target_line(target: &Target, result: &TargetResult) -> String {
    let Target { row, what, load, metric, peer, .. } = target;
    let ratio = result.ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"));
    let word = if result.met { "met" } else { "**missed**" };
    format!(
        "| {row} | {what} | {load} | {} | {} | {} | {} | {ratio} | {} | {word} |\n",
        metric.title(),
        number(result.ours),
        peer_name(peer),
        number(result.peer),
        limit(target),
    )
}

fn number(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), text)
}

fn peer_name(peer: &Peer) -> String {
    match peer {
        Peer::Subject(subject) => (*subject).to_owned(),
        Peer::Figure { source, .. } => (*source).to_owned(),
        Peer::Scaled { value, source, yardstick, .. } => {
            let value = text(*value);
            format!("{source} ({value} there; scaled by {yardstick} here and there)")
        }
        Peer::None => "-".to_owned(),
    }
}

fn limit(target: &Target) -> String {
    match target.rule {
        Rule::AtLeast(times) => format!("≥ {times} ×"),
        Rule::AtMost(times) => format!("≤ {times} ×"),
        Rule::AtMostAbsolute(limit) => format!("≤ {} {}", text(limit), target.metric.unit()),
    }
}

/// Returns a table for each load of a row, with a line for each subject and a column for each
/// metric.
fn numbers(row: &str, samples: &[Sample]) -> String {
    let of_row = || samples.iter().filter(|sample| sample.row == row);
    let mut metrics: Vec<Metric> = of_row().map(|sample| sample.metric).collect();
    // The order of `Metric` is that of the columns.
    metrics.sort_unstable();
    metrics.dedup();
    // The row of a failed case stays in the report, which then says so.
    if metrics.is_empty() {
        return format!("\nRow {row}: nothing was measured.\n");
    }
    let mut lines: Vec<(&str, &str)> = Vec::new();
    for sample in of_row() {
        let line = (sample.load.as_str(), sample.subject.as_str());
        // The subjects keep the order in which they were measured.
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    let titles: Vec<String> = metrics.iter().map(|metric| metric.title()).collect();
    let mut text = format!("\n### Row {row}\n\n| load | subject | {} |\n", titles.join(" | "));
    let _ = writeln!(text, "|---|---|{}", "---|".repeat(metrics.len()));
    for (load, subject) in lines {
        let cells = metrics.iter().map(|&metric| cell(spread(samples, row, load, subject, metric)));
        let cells: Vec<String> = cells.collect();
        let _ = writeln!(text, "| {load} | {subject} | {} |", cells.join(" | "));
    }
    text
}

fn cell(spread: Option<Spread>) -> String {
    match spread {
        None => String::new(),
        // One round has no range.
        Some(Spread { median, count: 1, .. }) => text(median),
        Some(Spread { median, min, max, .. }) => {
            format!("{} ({}–{})", text(median), text(min), text(max))
        }
    }
}
