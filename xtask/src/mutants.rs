//! `cargo xtask mutants`: shows that the simulator and the core's tests catch mistakes.
//!
//! Each mutant is the core or the data types with one rule in a wrong wording. Many of them were
//! real mistakes. The crates that the simulator needs are copied to a workspace of their own under
//! `target/mutants`. They are built once, with all mutants in them, and a variable of the
//! environment turns on one at a time. It is simulated, or tested where the simulator sees nothing
//! or needs a rare schedule. One that breaks no invariant within its number of seeds, or passes the
//! tests, fails the command. So does one whose text is not found exactly once, because the code has
//! changed under it.

mod list;
mod nodes;
mod planting;

use anyhow::{Context, Result, bail, ensure};
use list::{Mutant, mutants};
use planting::{Change, SWITCH, plant};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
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

/// The packages and targets whose tests may catch a mutant, the quickest first.
const TESTS: [[&str; 2]; 6] = [
    ["tombolo-core", "--lib"],
    ["tombolo-core", "--test=rules"],
    ["tombolo-sim", "--test=scenarios"],
    ["tombolo-store", "--test=store"],
    ["tombolo-sim", "--test=seeds"],
    ["tombolo-core", "--test=laws"],
];

/// The arguments of the simulator that choose the schedules with streams.
const WITH_STREAMS: [&str; 4] = ["--first", "2", "--every", "16"];

/// Those that choose schedules with sites.
const WITH_SITES: [&str; 4] = ["--first", "13", "--every", "13"];

/// Runs all mutants, or those whose names contain one of `names`. `--list` prints their names.
pub fn run(names: &[String]) -> Result<ExitCode> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask has a parent")?;
    if let [flag, names @ ..] = names
        && flag == "--nodes"
    {
        return nodes::run(root, names);
    }
    if names == ["--list"] {
        mutants().for_each(|mutant| println!("{}", mutant.name));
        return Ok(ExitCode::SUCCESS);
    }
    let chosen: Vec<&Mutant> = mutants().filter(|mutant| is_chosen(mutant.name, names)).collect();
    ensure!(!chosen.is_empty(), "no mutant is called that; their names are in xtask/src/mutants");
    let copy = root.join("target/mutants");
    prepare(root, &copy)?;
    let simulator = build(&copy, &["build", "--package=tombolo-sim", "--features=redis"])?;
    let needs_tests = chosen.iter().any(|mutant| mutant.seeds == 0);
    let tests = TESTS.iter().filter(|_| needs_tests).map(|[package, target]| {
        let program = build(&copy, &["test", "--no-run", "--package", package, target])?;
        Ok((program, copy.join("crates").join(package)))
    });
    let tests = tests.collect::<Result<Vec<_>>>()?;
    // A core that is broken already would seem to catch every mutant.
    ensure!(simulate(&simulator, "", 100)?.is_none(), "an invariant is broken without any mutant");
    if let Some((_, test)) = test(&tests, "")? {
        bail!("{test} fails without any mutant");
    }
    println!("{:<62} {:>6}  {:>8}  caught by", "mutant", "seeds", "at seed");
    let mut survivors = 0;
    for mutant in chosen {
        let begun = Instant::now();
        let caught = match mutant.seeds {
            0 => test(&tests, mutant.name),
            seeds => simulate(&simulator, mutant.name, seeds),
        };
        let caught = caught.context(mutant.name)?;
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
    fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock"))?;
    let planted = plant(root, mutants().map(change))?;
    let copy_tree = |folder: &Path| copy_tree(root, copy, folder, &planted);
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
                copy_tree(&Path::new("crates").join(name).join(folder))?;
            }
        }
    }
    let tests =
        ["crates/tombolo-core/tests", "crates/tombolo-sim/tests", "crates/tombolo-store/tests"];
    tests.map(Path::new).into_iter().try_for_each(copy_tree)
}

/// Copies a folder of the workspace. `planted` has the files that get another text.
fn copy_tree(
    root: &Path,
    copy: &Path,
    folder: &Path,
    planted: &BTreeMap<PathBuf, String>,
) -> Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(root.join(folder)).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        names.push(entry.file_name());
        let path = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(root, copy, &path, planted)?;
        } else {
            copy_file(root, copy, &path, planted)?;
        }
    }
    // A file that was deleted or renamed would still be compiled.
    for entry in fs::read_dir(copy.join(folder))? {
        let entry = entry?;
        if !names.contains(&entry.file_name()) && entry.file_type()?.is_file() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn copy_file(
    root: &Path,
    copy: &Path,
    file: &Path,
    planted: &BTreeMap<PathBuf, String>,
) -> Result<()> {
    match planted.get(file) {
        Some(text) => write_if_changed(&copy.join(file), text.as_bytes()),
        None => write_if_changed(&copy.join(file), &fs::read(root.join(file))?),
    }
}

fn write_if_changed(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|before| before == content) {
        return Ok(());
    }
    let folder = path.parent().context("a file is in a folder")?;
    fs::create_dir_all(folder)?;
    fs::write(path, content).with_context(|| path.display().to_string())
}

fn change(mutant: &Mutant) -> Change {
    let package = match mutant.name.split_once(':') {
        Some(("data" | "stream", _)) => "tombolo-data",
        Some(("store", _)) => "tombolo-store",
        _ => "tombolo-core",
    };
    let file = Path::new("crates").join(package).join("src").join(mutant.file);
    Change { name: mutant.name, file, right: mutant.right, wrong: mutant.wrong }
}

/// Builds one program with `arguments` of cargo, and returns its path.
fn build(copy: &Path, arguments: &[&str]) -> Result<PathBuf> {
    let mut cargo = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_string()));
    cargo.args(arguments).args(["--profile", "simulate"]);
    cargo.arg("--message-format=json-render-diagnostics");
    let built = cargo.env("CARGO_TARGET_DIR", copy.join("target")).current_dir(copy).output()?;
    if !built.status.success() {
        bail!("the mutants do not build:\n{}", String::from_utf8_lossy(&built.stderr));
    }
    let said = String::from_utf8(built.stdout)?;
    let path = |line: &str| Some(line.split_once(r#""executable":""#)?.1.split_once('"')?.0.into());
    // Cargo builds the binaries of a package with its tests, and names them in any order.
    let is_asked = |line: &&str| line.contains(r#""kind":["bin"]"#) == (arguments[0] == "build");
    said.lines().filter(is_asked).find_map(path).context("cargo names no program")
}

/// Runs the programs of tests in their folders, up to the first test that fails.
fn test(programs: &[(PathBuf, PathBuf)], mutant: &str) -> Result<Option<(u64, String)>> {
    for (program, folder) in programs {
        let mut command = Command::new(program);
        command.env(SWITCH, mutant).current_dir(folder);
        let mut run = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        for line in BufReader::new(run.stdout.take().context("it has a pipe")?).lines() {
            let line = line?;
            let failed = line.strip_prefix("test ").and_then(|it| it.strip_suffix(" ... FAILED"));
            if let Some(name) = failed {
                run.kill()?;
                run.wait()?;
                return Ok(Some((0, format!("the test {name}"))));
            }
        }
        ensure!(run.wait()?.success(), "{} ended without a failed test", program.display());
    }
    Ok(None)
}

/// Returns the first seed that fails, with the invariant that it breaks.
fn simulate(simulator: &Path, mutant: &str, seeds: u64) -> Result<Option<(u64, String)>> {
    let run = Command::new(simulator)
        .args(["--first", "1", "--seeds", &seeds.to_string()])
        .args(WITH_STREAMS.iter().filter(|_| mutant.starts_with("stream:")))
        .args(WITH_SITES.iter().filter(|_| mutant.starts_with("21:")))
        .env(SWITCH, mutant)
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
        plant(root, mutants().map(change)).unwrap();
    }
}
