//! Searches for a seed in which one oracle detects one mutant.
//!
//! No seed is stored with a mutant, because any change to a format or to the schedules alters what
//! a seed does. The search plays the mutant's seeds in order instead. The simulator stops at the
//! first failure. If another oracle caused that failure, the search resumes at the next seed.
//!
//! A seed counts only if it passes with the mutant switched off. Otherwise a real bug would make
//! every mutant look caught.

use super::list::{Mutant, Simulator};
use super::planting::SWITCH;
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::process::Command;

pub(super) struct Search<'a> {
    pub(super) simulator: &'a Simulator,
    /// The simulator, built with the mutants.
    pub(super) binary: &'a Path,
    pub(super) mutant: &'a Mutant,
    pub(super) oracle: &'a str,
}

pub(super) struct SearchResult {
    end: SearchEnd,
    /// The other oracles that failed on the way, each with the first seed in which it did.
    other_oracles: BTreeMap<String, u64>,
}

#[derive(PartialEq, Debug)]
enum SearchEnd {
    Caught { seed: u64 },
    FailsWithoutMutant { seed: u64 },
    OutOfSeeds { played: u64 },
    Crashed,
}

/// The seeds that failed in one run of a simulator, each with its oracle. `None` if the simulator
/// crashed before it reported any.
type Failures = Option<BTreeMap<u64, String>>;

impl Search<'_> {
    pub(super) fn run(&self, max_seeds: u64) -> Result<SearchResult> {
        let mut other_oracles = BTreeMap::new();
        let series = self.simulator.seeds_for(self.mutant);
        let mut played = 0;
        let end = loop {
            if played >= max_seeds {
                break SearchEnd::OutOfSeeds { played };
            }
            let first = series.first + played * series.step;
            let Some(failures) = self.play(&self.mutant.name, first, max_seeds - played)? else {
                break SearchEnd::Crashed;
            };
            if let Some((&seed, _)) = failures.iter().find(|(_, oracle)| *oracle == self.oracle) {
                let passes = self.play("", seed, 1)?.is_some_and(|failures| failures.is_empty());
                break if passes {
                    SearchEnd::Caught { seed }
                } else {
                    SearchEnd::FailsWithoutMutant { seed }
                };
            }
            let last = failures.keys().next_back();
            played = last.map_or(max_seeds, |seed| (seed - series.first) / series.step + 1);
            for (seed, oracle) in failures {
                other_oracles.entry(oracle).or_insert(seed);
            }
        };
        Ok(SearchResult { end, other_oracles })
    }

    /// Plays up to `count` seeds of the series, starting at `first`. `switch` is the name of the
    /// mutant to switch on, or empty.
    fn play(&self, switch: &str, first: u64, count: u64) -> Result<Failures> {
        let mut command = Command::new(self.binary);
        let step = self.simulator.seeds_for(self.mutant).step;
        for (flag, value) in [("--first", first), ("--seeds", count), ("--every", step)] {
            command.arg(flag).arg(value.to_string());
        }
        if self.simulator.can_isolate_oracle {
            command.args(["--only", self.oracle]);
        }
        let output = command.env(SWITCH, switch).output().context("cannot run the simulator")?;
        let report = String::from_utf8_lossy(&output.stdout);
        let failures: BTreeMap<u64, String> = report.lines().filter_map(parse_failure).collect();
        // A simulator also exits with 1 if some kind of fault never occurred.
        let has_finished = matches!(output.status.code(), Some(0 | 1));
        Ok((has_finished || !failures.is_empty()).then_some(failures))
    }
}

/// Parses a line such as `seed 17 fails: NoLoss: B, no loss`.
fn parse_failure(line: &str) -> Option<(u64, String)> {
    let (seed, rest) = line.strip_prefix("seed ")?.split_once(" fails: ")?;
    Some((seed.parse().ok()?, rest.split_once(':')?.0.to_owned()))
}

impl SearchResult {
    pub(super) fn is_caught(&self) -> bool {
        matches!(self.end, SearchEnd::Caught { .. })
    }
}

impl fmt::Display for SearchResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.end {
            SearchEnd::Caught { seed } => write!(f, "seed {seed}")?,
            SearchEnd::FailsWithoutMutant { seed } => {
                write!(f, "seed {seed} fails without the mutant too")?;
            }
            SearchEnd::OutOfSeeds { played } => write!(f, "not in {played} seeds")?,
            SearchEnd::Crashed => write!(f, "the simulator crashed")?,
        }
        for (oracle, seed) in &self.other_oracles {
            write!(f, "; {oracle} failed at seed {seed}")?;
        }
        Ok(())
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use crate::mutants::list::NODES;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    /// A simulator with three failing seeds. Seed 37 fails without any mutant too.
    const FAKE_SIMULATOR: &str = r#"#!/bin/sh
        for seed in $(seq $2 $6 $(($2 + ($4 - 1) * $6))); do
            case $seed:$TOMBOLO_MUTANT in
                13:bug) echo "seed 13 fails: Early: text"; exit 1;;
                29:bug) echo "seed 29 fails: Late: text"; exit 1;;
                37:*) echo "seed 37 fails: Broken: text"; exit 1;;
            esac
        done"#;

    #[test]
    fn only_the_named_oracle_counts_and_only_if_the_mutant_causes_the_failure() {
        let binary = std::env::temp_dir().join(format!("fake-simulator-{}", std::process::id()));
        fs::write(&binary, FAKE_SIMULATOR).unwrap();
        fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
        let mutant = Mutant {
            name: "bug".to_owned(),
            oracles: Vec::new(),
            schedule_kind: Some("sites".to_owned()),
            file: "unused".into(),
            original: String::new(),
            mutated: String::new(),
        };
        let search = |oracle, max_seeds| {
            let search = Search { simulator: &NODES, binary: &binary, mutant: &mutant, oracle };
            search.run(max_seeds).unwrap()
        };
        // The seeds with sites are 5, 13, 21, 29, 37 and so on.
        assert_eq!(search("Late", 10).to_string(), "seed 29; Early failed at seed 13");
        assert_eq!(search("Late", 3).end, SearchEnd::OutOfSeeds { played: 3 });
        assert_eq!(search("Broken", 10).end, SearchEnd::FailsWithoutMutant { seed: 37 });
        assert!(!search("Silent", 10).is_caught());
        fs::remove_file(&binary).unwrap();
    }
}
