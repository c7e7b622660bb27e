//! Maintenance commands of the repository: `cargo xtask COMMAND`.

mod mutants;
mod tidy;

use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

const USAGE: &str = "\
usage: cargo xtask COMMAND

  tidy       check line widths, links, dependencies between crates, and the order of modules
  simulate   run the core through random faults, or replay one seed with its trace
             with --nodes: the same for entire nodes, with their sockets and disks
  mutants    check that each oracle of the simulator detects a deliberate bug
             NAME...: only these mutants or oracles
             with --nodes: the same for the simulator of entire nodes
             with --seeds N: search at most N seeds for each mutant
             with --list: check that the mutants match the source, and print their names";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match arguments.first().map(String::as_str) {
        Some("tidy") => tidy::run(),
        Some("mutants") => mutants::run(&arguments[1..]),
        Some("simulate") => simulate(&arguments[1..]),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Builds the simulator and runs it. It is a program of its own, so that `tidy` does not wait until
/// the core is built.
fn simulate(arguments: &[String]) -> Result<ExitCode> {
    // Cargo names itself to the programs it runs, so the same toolchain builds the simulator.
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let (nodes, arguments): (Vec<_>, Vec<_>) = arguments.iter().partition(|it| *it == "--nodes");
    let package: &[&str] =
        if nodes.is_empty() { &["tombolo-sim", "--features=redis"] } else { &["tombolo-nodesim"] };
    let run = ["run", "--quiet", "--profile", "simulate", "--package"];
    let status = Command::new(cargo).args(run).args(package).arg("--").args(arguments).status();
    let code = status.context("cannot run cargo, which builds the simulator")?.code();
    // A process that a signal ended has no exit status.
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}
