//! Describes the two simulators, and reads their lists of mutants and of oracles.
//!
//! The mutants are TOML files in `xtask/mutants`; `rules.toml` explains the format. The oracles are
//! the variants of an enum in each simulator. They are read from its source text, so that `xtask`
//! builds without the simulators.

use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// What the command needs to know about a simulator.
pub(super) struct Simulator {
    /// Path of the TOML file with its mutants.
    pub(super) mutant_list: &'static str,
    /// Name of its package and of its binary.
    pub(super) package: &'static str,
    pub(super) features: &'static str,
    /// The number of seeds after which a search gives up.
    pub(super) max_seeds: u64,
    /// True if the flag `--only ORACLE` makes the simulator ignore its other oracles.
    pub(super) can_isolate_oracle: bool,
    /// The values that the field `seeds` of a mutant may have.
    seed_series: &'static [(&'static str, SeedSeries)],
    /// The file that declares its oracles, and the line that opens the declaration.
    oracle_enum: (&'static str, &'static str),
}

/// The simulator of the replication rules and the data types.
pub(super) const RULES: Simulator = Simulator {
    mutant_list: "xtask/mutants/rules.toml",
    package: "tombolo-sim",
    features: "redis",
    max_seeds: 5_000,
    can_isolate_oracle: true,
    seed_series: &[
        ("all", SeedSeries { first: 1, step: 1 }),
        ("databases", SeedSeries { first: 4, step: 4 }),
        ("streams", SeedSeries { first: 2, step: 16 }),
        ("sites", SeedSeries { first: 13, step: 13 }),
    ],
    oracle_enum: ("crates/tombolo-sim/src/violation.rs", "invariants! {"),
};

/// The simulator of entire nodes.
pub(super) const NODES: Simulator = Simulator {
    mutant_list: "xtask/mutants/nodes.toml",
    package: "tombolo-nodesim",
    features: "",
    max_seeds: 1_000,
    can_isolate_oracle: false,
    seed_series: &[
        ("all", SeedSeries { first: 1, step: 1 }),
        ("sites", SeedSeries { first: 5, step: 8 }),
    ],
    oracle_enum: ("crates/tombolo-nodesim/src/verdict.rs", "pub enum Promise {"),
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
    /// The oracles that must detect the bug, each in some seed.
    pub(super) caught_by: Vec<String>,
    pub(super) seeds: SeedSeries,
    /// Relative to the root of the repository.
    pub(super) file: PathBuf,
    pub(super) original: String,
    pub(super) mutated: String,
}

/// Reads the mutants of both simulators.
pub(super) fn all_mutants(root: &Path) -> Result<Vec<Mutant>> {
    let mut mutants = RULES.mutants(root)?;
    for mutant in NODES.mutants(root)? {
        let is_unique = mutants.iter().all(|other| other.name != mutant.name);
        ensure!(is_unique, "both simulators have a mutant {}; rename one", mutant.name);
        mutants.push(mutant);
    }
    Ok(mutants)
}

impl Simulator {
    /// Reads the mutants of this simulator, in the order of their file.
    pub(super) fn mutants(&self, root: &Path) -> Result<Vec<Mutant>> {
        let path = self.mutant_list;
        let oracles = self.oracles(root)?;
        let list: Table =
            fs::read_to_string(root.join(path)).context(path)?.parse().context(path)?;
        let entries = list.get("mutant").and_then(Value::as_array);
        let mut mutants: Vec<Mutant> = Vec::new();
        for entry in entries.with_context(|| format!("{path} has no [[mutant]]"))? {
            let mutant = self.parse_mutant(entry, &oracles);
            let mutant = mutant.with_context(|| format!("{path}: in {entry:?}"))?;
            let is_unique = mutants.iter().all(|other| other.name != mutant.name);
            ensure!(is_unique, "{path} has two mutants {}; rename one", mutant.name);
            mutants.push(mutant);
        }
        Ok(mutants)
    }

    fn parse_mutant(&self, entry: &Value, oracles: &[String]) -> Result<Mutant> {
        let text = |field: &str| {
            let value = entry.get(field).and_then(Value::as_str);
            value.map(str::to_owned).with_context(|| format!("`{field}` must be a string"))
        };
        let names = entry.get("caught_by").and_then(Value::as_array).filter(|it| !it.is_empty());
        let mut caught_by = Vec::new();
        for name in names.context("`caught_by` must list at least one oracle")? {
            let oracle = oracles.iter().find(|oracle| name.as_str() == Some(oracle.as_str()));
            let unknown = || format!("{name:?} is not an oracle in {}", self.oracle_enum.0);
            caught_by.push(oracle.with_context(unknown)?.clone());
        }
        let series = if entry.get("seeds").is_some() { text("seeds")? } else { "all".to_owned() };
        let seeds = self.seed_series.iter().find(|(name, _)| *name == series);
        let known: Vec<&str> = self.seed_series.iter().map(|(name, _)| *name).collect();
        Ok(Mutant {
            name: text("name")?,
            caught_by,
            seeds: seeds.with_context(|| format!("`seeds` must be one of {known:?}"))?.1,
            file: Path::new("crates").join(text("file")?),
            original: text("original")?,
            mutated: text("mutated")?,
        })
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
        for simulator in [RULES, NODES] {
            let mutants = simulator.mutants(repository_root()).unwrap();
            let mut uncovered = simulator.oracles(repository_root()).unwrap();
            uncovered.retain(|oracle| !mutants.iter().any(|it| it.caught_by.contains(oracle)));
            // `Script` reports the failed assertions of scenario tests. No seed can reach it.
            uncovered.retain(|oracle| oracle != "Script");
            let list = simulator.mutant_list;
            assert!(uncovered.is_empty(), "add mutants to {list} for {uncovered:?}");
        }
    }
}
