//! Runs the Erlang programs that measure ETS, Mnesia and CETS. They are in `bench/peers`.

use crate::sample::{Metric, SampleBuilder};
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::env;
use std::path::Path;
use std::process::Command;

/// Tests if CETS can be measured. `CETS_EBIN` must name the folder in which it was built.
pub fn is_cets_available() -> bool {
    env::var_os("CETS_EBIN").is_some()
}

/// Runs a program to its end and returns its numbers by name. A program cleans up before it ends,
/// so it must not be killed.
pub fn run(program: &str, arguments: &[&str]) -> Result<BTreeMap<String, f64>> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("peers/run");
    let output = Command::new(&script).arg(program).args(arguments).output();
    let output = output.with_context(|| format!("starting {}", script.display()))?;
    let printed = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        bail!("{program} {arguments:?} failed ({}): {printed}{errors}", output.status);
    }
    parse(&printed)
}

/// Cost of joining two CETS tables of a million records while both are written: milliseconds,
/// megabytes, and the longest time that a writer was blocked.
pub struct CetsJoin {
    millis: f64,
    megabytes: f64,
    gap: f64,
}

impl CetsJoin {
    /// Measures a join of CETS, if CETS is available.
    pub fn measure(shape: &str) -> Result<Option<CetsJoin>> {
        if !is_cets_available() {
            return Ok(None);
        }
        let found = run("peer_cets_join", &[shape])?;
        let number = |metric: &str| {
            let name = format!("cets.join.{shape}.{metric}");
            found.get(&name).copied().with_context(|| format!("no number {name} was reported"))
        };
        let millis = number("ms")?;
        let megabytes = number("mb")?;
        let gap = number("gap_ms")?;
        Ok(Some(CetsJoin { millis, megabytes, gap }))
    }

    /// Adds the numbers to a sample of the report.
    pub fn of(&self, measured: SampleBuilder) -> SampleBuilder {
        let measured = measured.with(Metric::Millis, self.millis);
        measured.with(Metric::MegaBytes, self.megabytes).with(Metric::LongestGap, self.gap)
    }
}

fn parse(printed: &str) -> Result<BTreeMap<String, f64>> {
    // All other lines are messages for people.
    let numbers = printed.lines().filter_map(|line| line.strip_prefix("RES ")?.split_once(' '));
    let number = |(name, value): (&str, &str)| {
        let parsed = value.parse().with_context(|| format!("{value:?} is no number"));
        Ok((name.to_owned(), parsed?))
    };
    numbers.map(number).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_found_among_other_output() {
        let numbers = parse("hello\nRES a.b 1.5\n\nRES c 2\n").unwrap();
        assert_eq!(numbers, BTreeMap::from([("a.b".to_owned(), 1.5), ("c".to_owned(), 2.0)]));
        assert!(parse("RES a x").is_err());
    }
}
