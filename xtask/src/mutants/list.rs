//! Describes the two simulators, and reads their lists of mutants and of oracles.
//!
//! The mutants are in [`MUTANT_LIST`], which explains its format. The oracles are the variants of
//! an enum in each simulator. They are read from its source text, so that `xtask` builds without
//! the simulators.

use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

pub(super) const MUTANT_LIST: &str = "xtask/mutants.toml";

/// What the command needs to know about a simulator.
pub(super) struct Simulator {
    /// The field of a mutant that lists oracles of this simulator.
    field: &'static str,
    /// Name of its package and of its binary.
    pub(super) package: &'static str,
    pub(super) features: &'static str,
    /// Largest number of seeds that a search plays.
    pub(super) max_seeds: u64,
    /// True if the flag `--only ORACLE` makes the simulator ignore its other oracles.
    pub(super) can_isolate_oracle: bool,
    /// Its kinds of schedule, by the names that the field `seeds` of a mutant uses.
    seed_series: &'static [(&'static str, SeedSeries)],
    /// The file that declares its oracles, and the line that opens the declaration.
    oracle_enum: (&'static str, &'static str),
}

/// The simulator of the replication rules and the data types.
pub(super) const RULES: Simulator = Simulator {
    field: "rules",
    package: "tombolo-sim",
    features: "redis",
    max_seeds: 5_000,
    can_isolate_oracle: true,
    seed_series: &[
        ("databases", SeedSeries { first: 4, step: 4 }),
        ("streams", SeedSeries { first: 2, step: 16 }),
        ("leases", SeedSeries { first: 6, step: 32 }),
        ("sites", SeedSeries { first: 13, step: 13 }),
    ],
    oracle_enum: ("crates/tombolo-sim/src/violation.rs", "invariants! {"),
};

/// The simulator of entire nodes.
pub(super) const NODES: Simulator = Simulator {
    field: "nodes",
    package: "tombolo-nodesim",
    features: "",
    max_seeds: 1_000,
    can_isolate_oracle: false,
    seed_series: &[("sites", SeedSeries { first: 5, step: 8 })],
    oracle_enum: ("crates/tombolo-nodesim/src/report.rs", "pub enum Promise {"),
};

/// The seeds `first`, `first + step` and so on. A simulator chooses the kind of schedule by the
/// remainder of the seed, so a series selects one kind, such as the schedules with streams.
#[derive(Clone, Copy)]
pub(super) struct SeedSeries {
    pub(super) first: u64,
    pub(super) step: u64,
}

/// A deliberate bug: the text `original` in `file` is replaced by `mutated`.
pub(super) struct Mutant {
    pub(super) name: String,
    /// The oracles that must detect the bug, each with the [`Simulator::field`] that lists it.
    pub(super) oracles: Vec<(&'static str, String)>,
    /// The kind of schedule in which to search. `None` stands for all kinds.
    pub(super) schedule_kind: Option<String>,
    /// Relative to the root of the repository.
    pub(super) file: PathBuf,
    pub(super) original: String,
    pub(super) mutated: String,
}

/// Reads all mutants, in the order of their file.
pub(super) fn read_mutants(root: &Path) -> Result<Vec<Mutant>> {
    let text = fs::read_to_string(root.join(MUTANT_LIST)).context(MUTANT_LIST)?;
    let list: Table = text.parse().context(MUTANT_LIST)?;
    let entries = list.get("mutant").and_then(Value::as_array);
    let mut mutants: Vec<Mutant> = Vec::new();
    for entry in entries.with_context(|| format!("{MUTANT_LIST} has no [[mutant]]"))? {
        let mutant = Mutant::parse(entry, root);
        let mutant = mutant.with_context(|| format!("{MUTANT_LIST}: in {entry:?}"))?;
        let is_unique = mutants.iter().all(|other| other.name != mutant.name);
        ensure!(is_unique, "{MUTANT_LIST} has two mutants {}; rename one", mutant.name);
        mutants.push(mutant);
    }
    Ok(mutants)
}

impl Mutant {
    fn parse(entry: &Value, root: &Path) -> Result<Mutant> {
        let text = |field: &str| {
            let value = entry.get(field).and_then(Value::as_str);
            value.map(str::to_owned).with_context(|| format!("`{field}` must be a string"))
        };
        let mut oracles = Vec::new();
        for simulator in [RULES, NODES] {
            let field = simulator.field;
            let Some(names) = entry.get(field) else { continue };
            let known = simulator.oracles(root)?;
            for name in names.as_array().with_context(|| format!("`{field}` must be a list"))? {
                let oracle = known.iter().find(|oracle| name.as_str() == Some(oracle.as_str()));
                let unknown =
                    || format!("{name:?} is not an oracle in {}", simulator.oracle_enum.0);
                oracles.push((field, oracle.with_context(unknown)?.clone()));
            }
        }
        ensure!(!oracles.is_empty(), "`rules` or `nodes` must list at least one oracle");
        let schedule_kind = entry.get("seeds").map(|_| text("seeds")).transpose()?;
        let kinds: Vec<&str> = RULES.seed_series.iter().map(|(kind, _)| *kind).collect();
        let is_known = schedule_kind.as_deref().is_none_or(|kind| kinds.contains(&kind));
        ensure!(is_known, "`seeds` must be one of {kinds:?}");
        Ok(Mutant {
            name: text("name")?,
            oracles,
            schedule_kind,
            file: Path::new("crates").join(text("file")?),
            original: text("original")?,
            mutated: text("mutated")?,
        })
    }

    /// Returns the oracles of one simulator that must detect this mutant.
    pub(super) fn oracles_of(&self, simulator: &Simulator) -> impl Iterator<Item = &str> + use<'_> {
        let wanted = simulator.field;
        let of_simulator = self.oracles.iter().filter(move |(field, _)| *field == wanted);
        of_simulator.map(|(_, oracle)| oracle.as_str())
    }
}

impl Simulator {
    /// Returns the seeds of the mutant's kind of schedule, or all if the simulator lacks that kind.
    pub(super) fn seeds_for(&self, mutant: &Mutant) -> SeedSeries {
        let wanted = mutant.schedule_kind.as_deref();
        let series = self.seed_series.iter().find(|(kind, _)| Some(*kind) == wanted);
        series.map_or(SeedSeries { first: 1, step: 1 }, |(_, series)| *series)
    }

    /// Reads the names of the oracles from the simulator's source.
    fn oracles(&self, root: &Path) -> Result<Vec<String>> {
        let (path, opening) = self.oracle_enum;
        let source = fs::read_to_string(root.join(path)).context(path)?;
        let variants = source.lines().skip_while(|line| *line != opening).skip(1);
        let names = variants.take_while(|line| *line != "}").map(|line| {
            line.trim_start().chars().take_while(char::is_ascii_alphanumeric).collect::<String>()
        });
        // Comments and empty lines have no name.
        let names: Vec<String> = names.filter(|name| !name.is_empty()).collect();
        ensure!(!names.is_empty(), "{path} lists no oracles after a line `{opening}`");
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::repository_root;

    #[test]
    fn every_oracle_has_a_mutant() {
        let mutants = read_mutants(repository_root()).unwrap();
        for simulator in [RULES, NODES] {
            let named: Vec<&str> =
                mutants.iter().flat_map(|it| it.oracles_of(&simulator)).collect();
            let mut uncovered = simulator.oracles(repository_root()).unwrap();
            uncovered.retain(|oracle| !named.contains(&oracle.as_str()));
            // `Script` reports the failed assertions of scenario tests. No seed can reach it.
            uncovered.retain(|oracle| oracle != "Script");
            let package = simulator.package;
            assert!(uncovered.is_empty(), "{MUTANT_LIST} lacks {uncovered:?} of {package}");
        }
    }
}
