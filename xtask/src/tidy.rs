//! `cargo xtask tidy`: checks conventions that neither rustc nor Clippy can check.
//!
//! Each check is a module below. They work on text rather than on a syntax tree, which keeps them
//! fast and short. [`source::code_of`] removes comments and literals first.

mod assignments;
mod boundary;
mod coverage;
mod dependencies;
mod futures;
mod imports;
mod layers;
mod limits;
mod names;
mod packages;
mod purity;
mod references;
mod saving;
mod source;
mod surface;
mod words;

use std::fmt;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

/// A violation: its file and line, what is wrong, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Violation {
    path: String,
    line: usize,
    /// The problem, as a clause without a full stop.
    message: String,
    /// The advice, as a clause without a full stop.
    remedy: String,
}

impl Violation {
    fn new(path: &str, line: usize, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { path: path.to_owned(), line, message: message.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, line, message, remedy } = self;
        write!(formatter, "{path}:{line}: {message}. {remedy}.")
    }
}

/// A file of the repository. The path is relative to the root.
struct File {
    path: String,
    text: String,
}

/// Checks all files and prints the violations.
pub fn run() -> Result<ExitCode> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask has no parent")?;
    let files = files(root)?;
    let mut violations = dependencies::check(&files)?;
    violations.extend(layers::check(&files));
    violations.extend(purity::check_crate(&files));
    violations.extend(surface::check(&files));
    violations.extend(futures::check(&files));
    violations.extend(names::check(&files));
    violations.extend(packages::check(&files));
    violations.extend(references::check(&files)?);
    violations.extend(coverage::check(&files)?);
    for file in &files {
        violations.extend(words::check_text(file));
        if file.path.ends_with(".rs") {
            let code = source::code_of(&file.text);
            violations.extend(limits::check(file));
            violations.extend(assignments::check(file, &code));
            violations.extend(words::check_rust(file, &code));
            violations.extend(purity::check(file, &code));
            violations.extend(saving::check(file, &code));
            violations.extend(boundary::check(file, &code));
        }
    }
    // Sort by file and line, because the checks run one after the other over all files.
    violations.sort();
    for violation in &violations {
        println!("{violation}");
    }
    if violations.is_empty() {
        println!("tidy: {} files, no violations", files.len());
        return Ok(ExitCode::SUCCESS);
    }
    println!("tidy: {} files, {} violations", files.len(), violations.len());
    Ok(ExitCode::FAILURE)
}

/// Every file that git tracks, or would add. Binary files and symbolic links have no text.
fn files(root: &Path) -> Result<Vec<File>> {
    let listing = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(root)
        .output()
        .context("cannot run git, which lists the files")?;
    let stderr = String::from_utf8_lossy(&listing.stderr);
    ensure!(listing.status.success(), "git ls-files failed: {}", stderr.trim());
    let listing = String::from_utf8(listing.stdout).context("a path is not UTF-8")?;
    let mut files = Vec::new();
    for path in listing.split_terminator('\0') {
        let full_path = root.join(path);
        // The rest are deleted files that git still lists, and directories of other repositories.
        if full_path.is_file() {
            // The target of a link is checked under its own path.
            let text = std::fs::read_to_string(&full_path).ok().filter(|_| !full_path.is_symlink());
            let text = text.unwrap_or_default();
            files.push(File { path: path.to_owned(), text });
        }
    }
    Ok(files)
}

/// The line number, from 1, of the byte at `offset`.
fn line_at(text: &str, offset: usize) -> usize {
    1 + text.as_bytes()[..offset].iter().filter(|byte| **byte == b'\n').count()
}
