//! Checks that each published crate builds from its own package, and requires the other crates at
//! their exact version.

use crate::tidy::references::resolve;
use crate::tidy::{File, Violation, line_at};

/// The files that every package has.
const REQUIRED_FILES: [&str; 3] = ["README.md", "LICENSE-APACHE", "LICENSE-MIT"];

/// The ways in which code names a file for the compiler.
const INCLUDES: [&str; 4] = ["include!(\"", "include_str!(\"", "include_bytes!(\"", "#[path = \""];

/// Checks the root manifest, and every crate that may be published.
pub fn check(files: &[File]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in files {
        let Some(folder) = file.path.strip_suffix("Cargo.toml") else { continue };
        if folder.is_empty() {
            violations.extend(loose_versions(file));
        } else if folder.starts_with("crates/") && !file.text.contains("\npublish = false") {
            violations.extend(check_crate(file, folder, files));
        }
    }
    violations
}

fn loose_versions(manifest: &File) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (line, text) in (1..).zip(manifest.text.lines()) {
        if text.contains("path = ") && text.contains("version = ") && !text.contains("\"=") {
            let message = "a crate of the workspace is required at more than one version";
            violations.push(Violation::new(&manifest.path, line, message, "Begin it with `=`"));
        }
    }
    violations
}

fn check_crate(manifest: &File, folder: &str, files: &[File]) -> Vec<Violation> {
    let own: Vec<(&str, &File)> =
        files.iter().filter_map(|file| Some((file.path.strip_prefix(folder)?, file))).collect();
    let mut violations = Vec::new();
    for needed in REQUIRED_FILES {
        if !own.iter().any(|(name, _)| *name == needed) {
            let message = format!("the package has no {needed}");
            let remedy = "Add it as in the other crates, or set `publish = false`";
            violations.push(Violation::new(&manifest.path, 1, message, remedy));
        }
    }
    for (name, file) in own {
        if name == "README.md" {
            violations.extend(relative_links(file));
        } else if name.starts_with("src/") || name.starts_with("examples/") {
            violations.extend(foreign_files(file, folder));
        }
    }
    violations
}

fn relative_links(readme: &File) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (at, _) in readme.text.match_indices("](") {
        if !readme.text[at..].starts_with("](https://") {
            let line = line_at(&readme.text, at);
            let message = "the link leads nowhere on crates.io";
            violations.push(Violation::new(&readme.path, line, message, "Link to docs.rs"));
        }
    }
    violations
}

/// Refuses code that includes a file from outside of `folder`.
fn foreign_files(file: &File, folder: &str) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (at, opening) in INCLUDES.into_iter().flat_map(|it| file.text.match_indices(it)) {
        let target = file.text[at + opening.len()..].split('"').next().unwrap_or_default();
        if !resolve(&file.path, target).starts_with(folder) {
            let message = format!("`{target}` is outside of the package");
            let remedy = "Read it through a symbolic link in the crate, such as docs/PAGE.md";
            violations.push(Violation::new(&file.path, line_at(&file.text, at), message, remedy));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the violations of a complete crate `a`, with one file more.
    fn count_with(path: &str, text: &str) -> usize {
        let empty = |name: &str| File { path: format!("crates/a/{name}"), text: String::new() };
        let mut files = Vec::from(REQUIRED_FILES.map(empty));
        files.push(empty("Cargo.toml"));
        files.push(File { path: path.to_owned(), text: text.to_owned() });
        check(&files).len()
    }

    #[test]
    fn only_a_published_crate_needs_licences_and_a_readme() {
        assert_eq!(count_with("crates/b/Cargo.toml", "[package]\n"), 3);
        assert_eq!(count_with("crates/b/Cargo.toml", "[package]\npublish = false\n"), 0);
    }

    #[test]
    fn crates_of_the_workspace_are_required_at_their_exact_version() {
        assert_eq!(count_with("Cargo.toml", "a = { version = \"=1.0.0\", path = \"a\" }"), 0);
        assert_eq!(count_with("Cargo.toml", "a = { version = \"1.0.0\", path = \"a\" }"), 1);
    }

    #[test]
    fn a_package_refers_to_no_file_outside_of_it() {
        assert_eq!(count_with("crates/a/README.md", "[a](https://docs.rs/a) [b](src/b.rs)"), 1);
        let outside = "include_str!(\"../../../docs/a.md\")";
        assert_eq!(count_with("crates/a/src/a.rs", outside), 1);
        assert_eq!(count_with("crates/a/tests/a.rs", outside), 0);
        assert_eq!(count_with("crates/a/src/a.rs", "include_str!(\"../docs/a.md\")"), 0);
    }
}
