//! `cargo xtask mutants --nodes`: shows that the simulator of whole nodes catches mistakes.
//!
//! A build of whole nodes takes minutes. So all faults are planted in one copy of the workspace,
//! under `target/planted`, and a variable of the environment turns on one at a time.

use super::list::{PLANTED, Planted};
use super::{cargo, is_chosen, write_if_changed};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode};

/// The variable that has the name of the fault.
const SWITCH: &str = "TOMBOLO_PLANTED";

/// Number of seeds within which the simulator must catch each fault.
const SEEDS: &str = "1000";

/// Runs all faults, or those whose names contain one of `names`.
pub(super) fn run(root: &Path, names: &[String]) -> Result<ExitCode> {
    let chosen: Vec<_> = PLANTED.iter().filter(|fault| is_chosen(fault.name, names)).collect();
    ensure!(!chosen.is_empty(), "no fault is called that; their names are in xtask/src/mutants");
    let copy = root.join("target/planted");
    prepare(root, &copy)?;
    let build = ["build", "--offline", "--profile", "simulate", "--package", "tombolo-nodesim"];
    let built = cargo(&copy, &build).output()?;
    ensure!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    let mut survivors = 0;
    for fault in chosen {
        let Some((seed, promise)) = simulate(&copy, fault.name, "1", SEEDS)? else {
            println!("{:<62}  NOT CAUGHT", fault.name);
            survivors += 1;
            continue;
        };
        let is_broken = simulate(&copy, "", &seed, "1")?.is_some();
        ensure!(!is_broken, "seed {seed} fails without any planted fault");
        println!("{:<62} {seed:>5}  {promise}", fault.name);
    }
    println!("{survivors} faults were not caught");
    Ok(if survivors > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Copies the workspace, with all faults in it.
fn prepare(root: &Path, copy: &Path) -> Result<()> {
    let planted = plant(root)?;
    let list = ["ls-files", "--cached", "--others", "--exclude-standard"];
    let listed = Command::new("git").args(list).current_dir(root).output()?.stdout;
    for name in String::from_utf8(listed)?.lines().filter(|name| root.join(name).is_file()) {
        let changed = name.strip_prefix("crates/").and_then(|file| planted.get(file));
        let content = changed.map_or_else(|| fs::read(root.join(name)), |it| Ok(it.clone().into()));
        write_if_changed(&copy.join(name), &content?)?;
    }
    Ok(())
}

/// Returns the new text of each file that has a fault.
fn plant(root: &Path) -> Result<BTreeMap<&'static str, String>> {
    let mut files = BTreeMap::new();
    for Planted { name, file, right, wrong } in PLANTED {
        let read = || fs::read_to_string(root.join("crates").join(file)).context(*file);
        let text = files.remove(file).map_or_else(read, Ok)?;
        let found = text.matches(right).count();
        ensure!(
            found == 1,
            "fault {name:?}: its text is {found} times in {file}; write it anew for what the code \
             says now"
        );
        let is_on = format!("std::env::var_os({SWITCH:?}).is_some_and(|it| it == {name:?})");
        let both = format!("(if {is_on} {{ {wrong} }} else {{ {right} }})");
        files.insert(*file, text.replace(right, &both));
    }
    Ok(files)
}

/// Plays seeds with a fault. Returns the first that fails, with the promise that it breaks.
fn simulate(
    copy: &Path,
    fault: &str,
    first: &str,
    seeds: &str,
) -> Result<Option<(String, String)>> {
    let mut command = Command::new(copy.join("target/simulate/tombolo-nodesim"));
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
        plant(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()).unwrap();
    }
}
