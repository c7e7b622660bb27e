//! `cargo xtask mutants`: proves that every oracle of the two simulators can detect a bug.
//!
//! An *oracle* is a property that a simulator checks, such as "no acknowledged write is lost". A
//! simulation that passes is evidence only if its oracles can fail. A mistake in an oracle, or a
//! workload that no longer reaches it, would otherwise go unnoticed.
//!
//! A *mutant* is a deliberate bug, together with the oracles that must catch it. For example, the
//! mutant `ack-covers-gap` acknowledges ops that never arrived, and names the oracle `HonestAcks`.
//! The mutants are listed in `xtask/mutants.toml`. The command works in three steps:
//!
//! 1. It copies the repository to `target/mutants`, and adds all mutants to the copy, each behind
//!    a run-time switch ([`planting`]).
//! 2. It builds the simulator from the copy, once ([`workspace`]).
//! 3. For each mutant and each of its oracles, it switches the mutant on and plays seeds until that
//!    oracle fails ([`search`]). A failure of another oracle is reported, but does not count.
//!
//! Invariant: every oracle is named by at least one mutant. A unit test in [`list`] checks this.

mod list;
mod planting;
mod search;
mod workspace;

use anyhow::{Context, Result, bail, ensure};
use list::{MUTANT_LIST, Mutant, NODES, RULES, Simulator};
use search::Search;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

/// The command line after `cargo xtask mutants`.
struct Options {
    simulator: &'static Simulator,
    list_only: bool,
    /// Replaces [`Simulator::max_seeds`].
    max_seeds: Option<u64>,
    /// Names of mutants or of oracles. If there are none, all mutants run.
    names: Vec<String>,
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Options> {
        let mut options =
            Options { simulator: &RULES, list_only: false, max_seeds: None, names: Vec::new() };
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--nodes" => options.simulator = &NODES,
                "--list" => options.list_only = true,
                "--seeds" => {
                    let number = arguments.next().and_then(|number| number.parse().ok());
                    options.max_seeds = Some(number.context("--seeds needs a number")?);
                }
                flag if flag.starts_with('-') => {
                    bail!("unknown flag {flag}; the flags are --nodes, --list and --seeds")
                }
                name => options.names.push(name.to_owned()),
            }
        }
        Ok(options)
    }

    /// Returns the pairs of a mutant and an oracle that the command line selects.
    fn select<'a>(&self, mutants: &'a [Mutant]) -> Result<Vec<(&'a Mutant, &'a str)>> {
        let mut pairs: Vec<(&Mutant, &str)> = Vec::new();
        for mutant in mutants {
            pairs.extend(mutant.oracles_of(self.simulator).map(|oracle| (mutant, oracle)));
        }
        let has_name =
            |(mutant, oracle): &(&Mutant, &str), name: &str| mutant.name == name || *oracle == name;
        for name in &self.names {
            let package = self.simulator.package;
            let exists = pairs.iter().any(|pair| has_name(pair, name));
            ensure!(exists, "{MUTANT_LIST} has no mutant or oracle {name} for {package}");
        }
        if !self.names.is_empty() {
            pairs.retain(|pair| self.names.iter().any(|name| has_name(pair, name)));
        }
        Ok(pairs)
    }
}

/// Runs the command. It fails if any oracle misses its mutant, but first tries all others.
pub fn run(arguments: &[String]) -> Result<ExitCode> {
    let options = Options::parse(arguments)?;
    let simulator = options.simulator;
    let root = repository_root();
    let mutants = list::read_mutants(root)?;
    let selected = options.select(&mutants)?;
    // The copy has the mutants of both simulators, so that their builds share compiled crates.
    let mutated_files = planting::plant(root, &mutants)?;
    if options.list_only {
        selected.iter().for_each(|(mutant, oracle)| println!("{:<36} {oracle}", mutant.name));
        return Ok(ExitCode::SUCCESS);
    }

    let copy = root.join("target/mutants");
    workspace::copy_repository(root, &copy, &mutated_files)?;
    let binary = workspace::build(&copy, simulator)?;
    println!("built {}; {}=NAME switches a mutant on", binary.display(), planting::SWITCH);

    let max_seeds = options.max_seeds.unwrap_or(simulator.max_seeds);
    let mut missed = 0;
    for &(mutant, oracle) in &selected {
        let started = Instant::now();
        let result = Search { simulator, binary: &binary, mutant, oracle }.run(max_seeds)?;
        missed += usize::from(!result.is_caught());
        let label = if result.is_caught() { "caught" } else { "MISSED" };
        let seconds = started.elapsed().as_secs();
        println!("{label}  {:<36} {oracle:<24} {seconds:>4} s  {result}", mutant.name);
    }
    println!("{} caught, {missed} missed", selected.len() - missed);
    Ok(if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn repository_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is a folder of the repository")
}
