use serde_json::{Value, json};

use super::VerifyReport;
use super::compare::{FirstKey, TableResult};
use crate::terminal::{Page, Tone};
use crate::text::{Grid, grouped, shortened};

/// Longest part of a key that is shown.
const MAX_SHOWN_CHARS: usize = 48;

/// Renders the report as text, beginning with the verdict.
pub(super) fn render(report: &VerifyReport, colours: bool) -> Page {
    let mut page = Page::new(colours);
    let (tone, headline) = headline(report);
    page.toned(tone, headline);
    for (name, why) in &report.left_out {
        page.toned(Tone::Busy, format!("{name} was not compared: {why}"));
    }
    if !report.tables.is_empty() {
        let grid = Grid::of(&report.tables)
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

fn headline(report: &VerifyReport) -> (Tone, String) {
    let count =
        |wanted: fn(&TableResult) -> bool| report.tables.values().filter(|it| wanted(it)).count();
    let different = count(|result| matches!(result, TableResult::Different { .. }));
    let open = count(|result| matches!(result, TableResult::NotComparable { .. }));
    let nodes = report.nodes.join(", ");
    // A proven difference takes precedence over tables that could not be compared.
    if different > 0 {
        (
            Tone::Bad,
            format!("DIFFERENT: {different} of {} tables differ on {nodes}", report.tables.len()),
        )
    } else if open > 0 {
        (
            Tone::Busy,
            format!(
                "unknown: {open} of {} tables could not be compared on {nodes}",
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
pub(super) fn json(report: &VerifyReport) -> String {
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
