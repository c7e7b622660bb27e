//! The report: the tables of RESULTS.md.

mod number;
mod table;

use crate::case::Case;
use crate::runner::{Failure, Outcome};
use crate::sample::Sample;
use crate::target::{Target, TargetResult};
use anyhow::{Context, Result};
use std::fs;
use std::path::Path;

pub use table::summary_lines;

/// All results, compared with the targets.
pub struct Report {
    machine: Vec<(&'static str, String)>,
    rounds: usize,
    samples: Vec<Sample>,
    failures: Vec<Failure>,
    groups: Vec<Group>,
}

/// The cases of a group.
struct Group {
    name: &'static str,
    rows: Vec<&'static str>,
    targets: Vec<(Target, TargetResult)>,
}

impl Report {
    /// Compares the results of a run with the targets.
    pub fn new(
        cases: &[Box<dyn Case>],
        outcome: &Outcome,
        machine: Vec<(&'static str, String)>,
        rounds: usize,
    ) -> Report {
        let mut groups: Vec<Group> = Vec::new();
        for case in cases {
            let name = case.group();
            // The groups keep the order in which their first cases run.
            let at = groups.iter().position(|group| group.name == name).unwrap_or_else(|| {
                groups.push(Group { name, rows: vec![], targets: vec![] });
                groups.len() - 1
            });
            let group = &mut groups[at];
            let failed = outcome.failures.iter().any(|failure| failure.case == case.name());
            for target in case.targets() {
                let mut result = target.evaluate(&outcome.samples);
                // Samples of earlier rounds must not hide that the case has failed since.
                result.met &= !failed;
                group.targets.push((target, result));
            }
            for row in group.targets.iter().map(|(target, _)| target.row) {
                if !group.rows.contains(&row) {
                    group.rows.push(row);
                }
            }
        }
        let samples = outcome.samples.clone();
        let failures = outcome.failures.clone();
        Report { machine, rounds, samples, failures, groups }
    }

    /// Tests if every target was met and no case failed.
    pub fn is_met(&self) -> bool {
        self.failures.is_empty() && self.targets().all(|(_, result)| result.met)
    }

    fn targets(&self) -> impl Iterator<Item = &(Target, TargetResult)> {
        self.groups.iter().flat_map(|group| &group.targets)
    }
}

/// Writes RESULTS.md to `folder`.
pub fn write(report: &Report, folder: &Path) -> Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("making {}", folder.display()))?;
    let path = folder.join("RESULTS.md");
    fs::write(&path, table::document(report)).with_context(|| format!("writing {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::Bench;
    use crate::sample::{Metric, SampleBuilder};
    use crate::target::{Peer, Rule};

    struct Fixed;

    impl Case for Fixed {
        fn name(&self) -> &'static str {
            "fixed"
        }

        fn group(&self) -> &'static str {
            "write"
        }

        fn targets(&self) -> Vec<Target> {
            vec![Target {
                row: "4",
                what: "64 writers",
                metric: Metric::PerSecond,
                load: "on one node".to_owned(),
                ours: "Tombolo",
                peer: Peer::Subject("Mnesia"),
                rule: Rule::AtLeast(10.0),
            }]
        }

        fn round(&self, _: &Bench) -> Result<Vec<Sample>> {
            let rate = |subject, rate| {
                SampleBuilder::of("4", "on one node", subject)
                    .with(Metric::PerSecond, rate)
                    .samples()
            };
            Ok([rate("Tombolo", 900_000.0), rate("Mnesia", 50_000.0)].concat())
        }
    }

    fn report(failures: Vec<Failure>) -> Report {
        let samples = Fixed.round(&Bench::for_tests()).unwrap();
        let cases: Vec<Box<dyn Case>> = vec![Box::new(Fixed)];
        Report::new(&cases, &Outcome { samples, failures }, vec![("commit", "abc".to_owned())], 1)
    }

    #[test]
    fn a_report_has_the_targets_and_all_numbers() {
        let report = report(vec![]);
        assert!(report.is_met());
        let text = table::document(&report);
        let line = "| 4 | 64 writers | on one node | per second | 900,000 | Mnesia | 50,000 \
                    | 18.00 | ≥ 10 × | met |";
        assert!(text.contains(line), "{text}");
        assert!(text.contains("| on one node | Mnesia | 50,000 |"), "{text}");
    }

    #[test]
    fn a_case_that_failed_is_missed_whatever_it_measured() {
        let failure = Failure { case: "fixed", round: 0, reason: "tables differ".to_owned() };
        let report = report(vec![failure]);
        assert!(!report.is_met());
        assert!(table::document(&report).contains("**missed**"));
        assert!(summary_lines(&report).contains("FAILED fixed failed in round 1: tables differ"));
    }

    #[test]
    fn a_report_is_written_to_a_new_folder() {
        let folder = std::env::temp_dir().join(format!("tombolo-report-{}", std::process::id()));
        write(&report(vec![]), &folder).unwrap();
        assert!(folder.join("RESULTS.md").exists());
        fs::remove_dir_all(folder).unwrap();
    }
}
