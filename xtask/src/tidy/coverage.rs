//! Keeps the table of features against operations true.
//!
//! `docs/internals/reliability.md` names a test or an oracle for each pair of a table's feature and
//! an operation, such as leases and a dead node. The page would soon be wrong if nothing checked
//! it: a test is renamed, or a new feature lists only the operations that its author thought of.
//!
//! In that section, each `###` heading is a feature, followed by one item for each operation:
//!
//! ```text
//! ### Leases
//!
//! - **dead node**: `ended_leases_are_freed_beside_a_dead_node`, `EndedLeasesAreFreed`
//! ```
//!
//! Each feature must list all [`OPERATIONS`], and each item must have a name in backticks. Every
//! such name must be a test function, or an oracle of a simulator.

use std::collections::BTreeSet;

use anyhow::{Context, Result};

use crate::tidy::{File, Violation};

const PAGE: &str = "docs/internals/reliability.md";
const SECTION: &str = "## Features against operations";

const OPERATIONS: [&str; 8] =
    ["restart", "backup", "export", "forget", "dead node", "alter", "full node", "delete user"];

/// The files that declare the oracles of the two simulators, each on a line of its own:
/// `Name = "title",` or `Name,`.
const ORACLE_FILES: [&str; 2] =
    ["crates/tombolo-sim/src/violation.rs", "crates/tombolo-nodesim/src/report.rs"];

/// A feature's heading, and its items.
struct Feature<'a> {
    name: &'a str,
    line: usize,
    cells: Vec<Cell<'a>>,
}

/// The item of one operation.
struct Cell<'a> {
    operation: &'a str,
    /// The names in backticks, each with its line.
    checks: Vec<(&'a str, usize)>,
}

/// Checks that the table is complete, and that it names only tests and oracles that exist.
pub fn check(files: &[File]) -> Result<Vec<Violation>> {
    let page = files.iter().find(|file| file.path == PAGE);
    let features = features(&page.with_context(|| format!("{PAGE} is missing"))?.text);
    anyhow::ensure!(!features.is_empty(), "{PAGE} has no features under \"{SECTION}\"");
    let known: BTreeSet<&str> = files.iter().flat_map(declared_checks).collect();
    let mut violations = Vec::new();
    for Feature { name, line, cells } in features {
        for operation in OPERATIONS {
            if !cells.iter().any(|cell| cell.operation == operation && !cell.checks.is_empty()) {
                let message = format!("\"{name}\" has no test for the operation \"{operation}\"");
                violations.push(Violation::new(PAGE, line, message, "Write one, and list it"));
            }
        }
        for (check, line) in cells.into_iter().flat_map(|cell| cell.checks) {
            if !known.contains(check) {
                let message = format!("`{check}` is neither a test nor an oracle");
                let remedy = "Name the test that covers this pair now";
                violations.push(Violation::new(PAGE, line, message, remedy));
            }
        }
    }
    Ok(violations)
}

fn features(page: &str) -> Vec<Feature<'_>> {
    let lines = page.lines().zip(1..).skip_while(|(text, _)| *text != SECTION).skip(1);
    let mut features: Vec<Feature<'_>> = Vec::new();
    for (text, line) in lines.take_while(|(text, _)| !text.starts_with("## ")) {
        if let Some(name) = text.strip_prefix("### ") {
            features.push(Feature { name, line, cells: Vec::new() });
        }
        let Some(feature) = features.last_mut() else { continue };
        if let Some((operation, _)) = text.strip_prefix("- **").and_then(|it| it.split_once("**")) {
            feature.cells.push(Cell { operation, checks: Vec::new() });
        }
        if let Some(cell) = feature.cells.last_mut() {
            // Every second piece lies between two backticks.
            cell.checks.extend(text.split('`').skip(1).step_by(2).map(|name| (name, line)));
        }
    }
    features
}

/// Returns the names of the tests and oracles that a file declares.
fn declared_checks(file: &File) -> Vec<&str> {
    let lines = file.text.lines().map(str::trim);
    if ORACLE_FILES.contains(&file.path.as_str()) {
        let variants = lines.filter_map(|line| line.strip_suffix(',')?.split(" = ").next());
        return variants.filter(|name| name.chars().all(char::is_alphanumeric)).collect();
    }
    if !file.path.ends_with(".rs") {
        return Vec::new();
    }
    let mut tests = Vec::new();
    let mut is_test = false;
    for line in lines {
        is_test |= ["#[test", "#[tokio::test", "#[apply("].iter().any(|it| line.starts_with(it));
        let function = line.strip_prefix("async ").unwrap_or(line).strip_prefix("fn ");
        if let Some((name, _)) = function.and_then(|rest| rest.split_once('(')) {
            tests.extend(std::mem::take(&mut is_test).then_some(name));
        }
    }
    tests
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a page whose only feature has these items, beside a test for all operations but one.
    fn check_items(items: &str) -> Vec<String> {
        let file = |path: &str, text: &str| File { path: path.to_owned(), text: text.to_owned() };
        let others = OPERATIONS[1..].iter().map(|it| format!("- **{it}**: `a_test`\n"));
        let others: String = others.collect();
        let page = format!("{SECTION}\n`free`\n### Bags\n{items}\n{others}## Next\n`free`\n");
        let files = [
            file(PAGE, &page),
            file("a.rs", "#[apply(simulated)]\nasync fn a_test() {}\nfn a_helper() {}\n"),
            file(ORACLE_FILES[0], "    NoLoss = \"no loss\",\n"),
        ];
        check(&files).unwrap().iter().map(Violation::to_string).collect()
    }

    #[test]
    fn tests_and_oracles_may_be_named() {
        assert_eq!(check_items("- **restart**: `a_test`,\n  `NoLoss`"), [""; 0]);
    }

    #[test]
    fn other_names_may_not() {
        for name in ["a_helper", "a_renamed_test", "NoGain"] {
            let found = check_items(&format!("- **restart**: `a_test`,\n  `{name}`"));
            assert_eq!(found.len(), 1, "{name}");
            assert!(found[0].starts_with(&format!("{PAGE}:5: `{name}` is neither")), "{found:?}");
        }
    }

    #[test]
    fn every_operation_needs_a_test() {
        for items in ["", "- **restart**: not yet"] {
            let found = check_items(items);
            assert_eq!(found.len(), 1, "{items}");
            assert!(found[0].contains("no test for the operation \"restart\""), "{found:?}");
        }
    }
}
