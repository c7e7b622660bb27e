//! Maintains the copy of the repository that contains the mutants, and builds a simulator in it.
//!
//! The copy is kept between runs. Only files whose content has changed are written again, so that
//! Cargo rebuilds as little as possible.

use super::list::Simulator;
use anyhow::{Context, Result, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Copies the files that git tracks or would add. `mutated_files` replace their originals.
pub(super) fn copy_repository(
    root: &Path,
    copy: &Path,
    mutated_files: &BTreeMap<PathBuf, String>,
) -> Result<()> {
    let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let git = Command::new("git").args(arguments).current_dir(root).output();
    let git = git.context("cannot run git, which lists the files")?;
    ensure!(git.status.success(), "git ls-files failed: {}", String::from_utf8_lossy(&git.stderr));
    let listing = String::from_utf8(git.stdout)?;
    let files: BTreeSet<PathBuf> = (listing.split_terminator('\0').map(PathBuf::from))
        .filter(|file| root.join(file).is_file())
        .collect();
    for file in &files {
        match mutated_files.get(file) {
            Some(text) => write_if_changed(&copy.join(file), text.as_bytes())?,
            None => write_if_changed(&copy.join(file), &fs::read(root.join(file))?)?,
        }
    }
    remove_stale_files(copy, Path::new("crates"), &files)
}

fn write_if_changed(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|before| before == content) {
        return Ok(());
    }
    fs::create_dir_all(path.parent().context("a file is in a folder")?)?;
    fs::write(path, content).with_context(|| path.display().to_string())
}

/// Removes what the repository no longer has from a folder of the copy. Cargo would still find a
/// crate or a module that was deleted or renamed.
fn remove_stale_files(copy: &Path, folder: &Path, files: &BTreeSet<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(copy.join(folder))? {
        let entry = entry?;
        let path = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            remove_stale_files(copy, &path, files)?;
        } else if !files.contains(&path) {
            fs::remove_file(entry.path())?;
        }
    }
    if fs::read_dir(copy.join(folder))?.next().is_none() {
        fs::remove_dir(copy.join(folder))?;
    }
    Ok(())
}

/// Builds a simulator from the copy, and returns the path of its binary.
pub(super) fn build(copy: &Path, simulator: &Simulator) -> Result<PathBuf> {
    let Simulator { package, features, .. } = simulator;
    eprintln!("building {package} with the mutants, which can take several minutes");
    let target = copy.join("target");
    let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["build", "--profile", "simulate", "--package", package, "--features", features])
        .env("CARGO_TARGET_DIR", &target)
        .current_dir(copy)
        .output()
        .context("cannot run cargo")?;
    // Mutants cause many warnings about unused code, so the output is shown only after an error.
    let messages = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the mutants do not compile:\n{messages}");
    Ok(target.join("simulate").join(package))
}
