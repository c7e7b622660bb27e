//! `cargo xtask mutants`: shows that the simulator and the core's tests catch mistakes.
//!
//! Each mutant is the core or the data types with one rule in a wrong wording. Many of them were
//! real mistakes. The crates that the simulator needs are copied to a workspace of
//! their own under `target/mutants`, where each mutant is built in turn and simulated, or tested
//! where the simulator sees nothing or needs a rare schedule. One that breaks no invariant within
//! its number of seeds, or passes the core's tests, fails the command. So does one whose text is
//! not found exactly once, because the code has changed under it.

mod list;
mod nodes;

use anyhow::{Context, Result, bail, ensure};
use list::{Mutant, mutants};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

/// The crates that the simulator consists of.
const CRATES: [&str; 6] = [
    "tombolo-core",
    "tombolo-wire",
    "tombolo-data",
    "tombolo-store",
    "tombolo-redis",
    "tombolo-sim",
];

/// The arguments of the simulator that choose the schedules with streams.
const WITH_STREAMS: [&str; 4] = ["--first", "2", "--every", "16"];

/// Runs all mutants, or those whose names contain one of `names`.
pub fn run(names: &[String]) -> Result<ExitCode> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask has a parent")?;
    if let [flag, names @ ..] = names
        && flag == "--nodes"
    {
        return nodes::run(root, names);
    }
    let chosen: Vec<&Mutant> = mutants().filter(|mutant| is_chosen(mutant.name, names)).collect();
    ensure!(!chosen.is_empty(), "no mutant is called that; their names are in xtask/src/mutants");
    let copy = root.join("target/mutants");
    prepare(root, &copy)?;
    // A core that is broken already would seem to catch every mutant.
    ensure!(simulate(&copy, 100, &[])?.is_none(), "an invariant is broken without any mutant");
    if chosen.iter().any(|mutant| mutant.seeds == 0) {
        ensure!(test(&copy)?.is_none(), "a test fails without any mutant");
    }
    println!("{:<62} {:>6}  {:>8}  caught by", "mutant", "seeds", "at seed");
    let mut survivors = 0;
    for mutant in chosen {
        let begun = Instant::now();
        let caught = try_one(root, &copy, mutant)?;
        survivors += usize::from(caught.is_none());
        let seconds = begun.elapsed().as_secs();
        match caught {
            Some((seed, by)) => {
                println!("{:<62} {:>6}  {seed:>8}  {by} ({seconds} s)", mutant.name, mutant.seeds);
            }
            None => println!("{:<62} {:>6}  NOT CAUGHT ({seconds} s)", mutant.name, mutant.seeds),
        }
    }
    if survivors > 0 {
        println!("{survivors} mutants were not caught");
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

fn is_chosen(name: &str, names: &[String]) -> bool {
    names.is_empty() || names.iter().any(|chosen| name.contains(chosen.as_str()))
}

fn is_of_streams(mutant: &Mutant) -> bool {
    mutant.name.starts_with("stream:")
}

/// Copies the crates to a workspace of their own. Unchanged files keep their modification time, so
/// that cargo rebuilds little.
fn prepare(root: &Path, copy: &Path) -> Result<()> {
    let manifest = fs::read_to_string(root.join("Cargo.toml"))?;
    let members = "members = [\"crates/*\", \"bench\", \"xtask\"]";
    ensure!(manifest.contains(members), "the workspace has other members than {members}");
    // The default members include packages that the copy leaves out.
    let kept = manifest.lines().filter(|line| !line.starts_with("default-members"));
    let manifest = kept.collect::<Vec<_>>().join("\n") + "\n";
    let manifest = manifest.replace(members, "members = [\"crates/*\"]");
    write_if_changed(&copy.join("Cargo.toml"), manifest.as_bytes())?;
    // Copied only once, because cargo then adapts it to the smaller workspace.
    if !copy.join("Cargo.lock").exists() {
        fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock"))?;
    }
    for name in CRATES {
        let from = root.join("crates").join(name);
        let to = copy.join("crates").join(name);
        write_if_changed(&to.join("Cargo.toml"), &fs::read(from.join("Cargo.toml"))?)?;
        if let Ok(script) = fs::read(from.join("build.rs")) {
            write_if_changed(&to.join("build.rs"), &script)?;
        }
        // Benchmarks are not built in the copy, but the manifest declares them, so the files must
        // exist.
        for folder in ["src", "benches", "include"].map(Path::new) {
            if from.join(folder).is_dir() {
                copy_tree(&from.join(folder), &to.join(folder))?;
            }
        }
    }
    let tests = ["crates/tombolo-core/tests", "crates/tombolo-sim/tests"];
    tests.into_iter().try_for_each(|tests| copy_tree(&root.join(tests), &copy.join(tests)))
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(from).with_context(|| from.display().to_string())? {
        let entry = entry?;
        names.push(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &to.join(entry.file_name()))?;
        } else {
            write_if_changed(&to.join(entry.file_name()), &fs::read(entry.path())?)?;
        }
    }
    // A file that was deleted or renamed would still be compiled.
    for entry in fs::read_dir(to)? {
        let entry = entry?;
        if !names.contains(&entry.file_name()) && entry.file_type()?.is_file() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn write_if_changed(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|before| before == content) {
        return Ok(());
    }
    let folder = path.parent().context("a file is in a folder")?;
    fs::create_dir_all(folder)?;
    fs::write(path, content).with_context(|| path.display().to_string())
}

/// Applies one mutant, runs the simulator or the tests, and restores the file. Returns the seed and
/// the invariant that caught the mutant.
fn try_one(root: &Path, copy: &Path, mutant: &Mutant) -> Result<Option<(u64, String)>> {
    let original = original(root, mutant)?;
    let file = copy.join(path_of(mutant));
    fs::write(&file, original.replace(mutant.right, mutant.wrong))?;
    let caught = match mutant.seeds {
        0 => test(copy),
        seeds if is_of_streams(mutant) => simulate(copy, seeds, &WITH_STREAMS),
        seeds => simulate(copy, seeds, &[]),
    };
    // An error is passed on only after the file is restored.
    let caught = caught.with_context(|| mutant.name.to_string());
    fs::write(&file, original)?;
    caught
}

fn path_of(mutant: &Mutant) -> PathBuf {
    let name = match mutant.name.split_once(':') {
        Some(("data" | "stream", _)) => "tombolo-data",
        Some(("store", _)) => "tombolo-store",
        _ => "tombolo-core",
    };
    Path::new("crates").join(name).join("src").join(mutant.file)
}

/// The content of a mutant's file. Fails unless it contains the text to replace exactly once.
fn original(root: &Path, mutant: &Mutant) -> Result<String> {
    let file = path_of(mutant);
    let original = fs::read_to_string(root.join(&file))
        .with_context(|| format!("mutant {:?}: {}", mutant.name, file.display()))?;
    let found = original.matches(mutant.right).count();
    ensure!(
        found == 1,
        "mutant {:?}: its text is {found} times in {}; write it anew for what the code says now",
        mutant.name,
        file.display()
    );
    Ok(original)
}

/// Runs the core's tests and the simulator's scenarios. Returns the first that failed.
fn test(copy: &Path) -> Result<Option<(u64, String)>> {
    // One after the other, so that the slow ones are only built if the others pass.
    let targets = [
        ["tombolo-core", "--lib"],
        ["tombolo-core", "--test=rules"],
        ["tombolo-sim", "--test=scenarios"],
        ["tombolo-core", "--test=laws"],
        ["tombolo-sim", "--test=seeds"],
    ];
    targets.iter().find_map(|target| test_one(copy, target).transpose()).transpose()
}

/// Runs tests. `chosen` is the name of their package, and further arguments of `cargo test`.
fn test_one(copy: &Path, chosen: &[&str]) -> Result<Option<(u64, String)>> {
    let run = cargo(copy, &["test", "--quiet", "--offline", "--package"]).args(chosen).output()?;
    if run.status.success() {
        return Ok(None);
    }
    let said = String::from_utf8_lossy(&run.stdout);
    // "---- law::siblings::… stdout ----"
    let mut headings = said.lines().filter_map(|line| line.strip_prefix("---- "));
    let name = headings.next().and_then(|heading| heading.strip_suffix(" stdout ----"));
    let failed = name.map(|name| (0, format!("the test {name}")));
    // A run that fails without a failed test comes from a mutant that does not build.
    failed
        .map(Some)
        .with_context(|| format!("it does not build:\n{}", String::from_utf8_lossy(&run.stderr)))
}

fn cargo(copy: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_string()));
    command.args(arguments).env("CARGO_TARGET_DIR", copy.join("target")).current_dir(copy);
    command
}

fn simulate(copy: &Path, seeds: u64, choice: &[&str]) -> Result<Option<(u64, String)>> {
    let build =
        ["build", "--quiet", "--offline", "--profile", "simulate", "--package", "tombolo-sim"];
    let built = cargo(copy, &build).output()?;
    if !built.status.success() {
        bail!("it does not build:\n{}", String::from_utf8_lossy(&built.stderr));
    }
    let run = Command::new(copy.join("target/simulate/tombolo-sim"))
        .args(["--first", "1", "--seeds", &seeds.to_string()])
        .args(choice)
        .output()?;
    let said = String::from_utf8_lossy(&run.stdout);
    if run.status.success() {
        return Ok(None);
    }
    // "broken by 2 schedules, first by the seeds 17, 21: B, no loss"
    let broken = said.lines().filter_map(|line| line.split_once("first by the seeds "));
    let first = broken.filter_map(|(_, rest)| rest.split_once(": "));
    let seed = |seeds: &str| seeds.split(',').next().and_then(|seed| seed.trim().parse().ok());
    let first = first.filter_map(|(seeds, by)| Some((seed(seeds)?, by.to_string()))).min();
    first.map(Some).with_context(|| format!("the simulator failed otherwise:\n{said}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_every_mutant_occurs_once() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let missing: Vec<String> = mutants()
            .filter_map(|mutant| original(root, mutant).err())
            .map(|error| error.to_string())
            .collect();
        assert!(missing.is_empty(), "{}", missing.join("\n"));
    }
}
