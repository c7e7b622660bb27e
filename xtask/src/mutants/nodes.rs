//! `cargo xtask mutants --nodes`: shows that the simulator of whole nodes catches mistakes.
//!
//! All faults are planted in one copy of the workspace, under `target/planted`.

use super::list::{PLANTED, Planted};
use super::planting::{Change, SWITCH, plant};
use super::{build, copy_file, is_chosen};
use anyhow::{Result, ensure};
use std::path::Path;
use std::process::{Command, ExitCode};

/// Number of seeds within which the simulator must catch each fault.
const SEEDS: &str = "1000";

/// Runs all faults, or those whose names contain one of `names`. `--list` prints their names.
pub(super) fn run(root: &Path, names: &[String]) -> Result<ExitCode> {
    if names == ["--list"] {
        PLANTED.iter().for_each(|fault| println!("{}", fault.name));
        return Ok(ExitCode::SUCCESS);
    }
    let chosen: Vec<_> = PLANTED.iter().filter(|fault| is_chosen(fault.name, names)).collect();
    ensure!(!chosen.is_empty(), "no fault is called that; their names are in xtask/src/mutants");
    let copy = root.join("target/planted");
    prepare(root, &copy)?;
    let simulator = build(&copy, &["build", "--package", "tombolo-nodesim"])?;
    let mut survivors = 0;
    for fault in chosen {
        let first = fault.first.to_string();
        let Some((seed, promise)) = simulate(&simulator, fault.name, &first, SEEDS)? else {
            println!("{:<62}  NOT CAUGHT", fault.name);
            survivors += 1;
            continue;
        };
        let is_broken = simulate(&simulator, "", &seed, "1")?.is_some();
        ensure!(!is_broken, "seed {seed} fails without any planted fault");
        println!("{:<62} {seed:>5}  {promise}", fault.name);
    }
    println!("{survivors} faults were not caught");
    Ok(if survivors > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Copies the workspace, with all faults in it.
fn prepare(root: &Path, copy: &Path) -> Result<()> {
    let planted = plant(root, PLANTED.iter().map(change))?;
    let list = ["ls-files", "--cached", "--others", "--exclude-standard"];
    let listed = Command::new("git").args(list).current_dir(root).output()?.stdout;
    for name in String::from_utf8(listed)?.lines().filter(|name| root.join(name).is_file()) {
        copy_file(root, copy, Path::new(name), &planted)?;
    }
    Ok(())
}

fn change(&Planted { name, file, right, wrong, .. }: &Planted) -> Change {
    Change { name, file: Path::new("crates").join(file), right, wrong }
}

/// Plays seeds with a fault. Returns the first that fails, with the promise that it breaks.
fn simulate(
    simulator: &Path,
    fault: &str,
    first: &str,
    seeds: &str,
) -> Result<Option<(String, String)>> {
    let mut command = Command::new(simulator);
    let run = command.args(["--first", first, "--seeds", seeds]).env(SWITCH, fault).output()?;
    // "seed 17 fails: a lock has one holder: …"
    let said = String::from_utf8_lossy(&run.stdout);
    let failed = said.lines().find_map(|line| line.strip_prefix("seed ")?.split_once(" fails: "));
    let promise = |rest: &str| rest.split(':').next().unwrap_or_default().to_owned();
    Ok(failed.map(|(seed, rest)| (seed.to_owned(), promise(rest))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_every_planted_fault_occurs_once() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        plant(root, PLANTED.iter().map(change)).unwrap();
    }
}
