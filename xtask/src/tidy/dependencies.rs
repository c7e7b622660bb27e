//! Checks the dependencies between the packages of the workspace.
//!
//! Cargo allows any dependency that forms no cycle, so one line in a manifest could undo the
//! architecture. For example, `tombolo-wire` must not depend on `tombolo-data`. Each package may
//! therefore use only the packages that [`ALLOWED_DEPENDENCIES`] lists for it, and its tests a few
//! more. A new package must be added to that list.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use toml::{Table, Value};

use crate::tidy::{File, Violation};

/// The packages that each package may depend on.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 20] = [
    ("tombolo-core", &[]),
    ("tombolo-wire", &["tombolo-core"]),
    ("tombolo-data", &["tombolo-core"]),
    ("tombolo-store", &["tombolo-core", "tombolo-data"]),
    ("tombolo-redis", &["tombolo-core", "tombolo-data"]),
    ("tombolo-status", &["tombolo-core", "tombolo-data"]),
    ("tombolo-io", &["tombolo-status"]),
    ("tombolo-raft", &["tombolo-io", "tombolo-status"]),
    (
        "tombolo-node",
        &[
            "tombolo-core",
            "tombolo-wire",
            "tombolo-data",
            "tombolo-store",
            "tombolo-status",
            "tombolo-io",
            "tombolo-raft",
        ],
    ),
    (
        "tombolo",
        &[
            "tombolo-core",
            "tombolo-data",
            "tombolo-store",
            "tombolo-status",
            "tombolo-io",
            "tombolo-node",
        ],
    ),
    ("tombolo-tower-sessions", &["tombolo"]),
    ("tombolo-server", &["tombolo-node", "tombolo-data", "tombolo-io", "tombolo-redis"]),
    ("tombolo-cli", &["tombolo-server", "tombolo-node", "tombolo-io", "tombolo-redis"]),
    (
        "tombolo-sim",
        &["tombolo-core", "tombolo-wire", "tombolo-data", "tombolo-store", "tombolo-redis"],
    ),
    ("tombolo-nodesim", &["tombolo-cli", "tombolo-io", "tombolo-world"]),
    ("tombolo-world", &["tombolo-io", "tombolo-store"]),
    ("tombolo-model", &[]),
    ("xtask", &[]),
    (
        "tombolo-fuzz",
        &[
            "tombolo-core",
            "tombolo-data",
            "tombolo-store",
            "tombolo-wire",
            "tombolo-redis",
            "tombolo-io",
            "tombolo-node",
            "tombolo-server",
        ],
    ),
    (
        "tombolo-bench",
        &[
            "tombolo-core",
            "tombolo-wire",
            "tombolo-store",
            "tombolo-node",
            "tombolo",
            "tombolo-sim",
        ],
    ),
];

/// The packages that any package may use in its tests.
const FOR_TESTS: [&str; 3] = ["tombolo-sim", "tombolo-store", "tombolo-world"];

/// The packages whose tests may also use the typed API, which the packages themselves must not.
const TESTED_WITH_TYPED_API: [&str; 2] = ["tombolo-server", "tombolo-cli"];

/// Checks the manifests among `files`.
pub fn check(files: &[File]) -> Result<Vec<Violation>> {
    let mut manifests = Vec::new();
    // The packages below soak/ are no part of the workspace.
    let ours = files.iter().filter(|file| !file.path.starts_with("soak/"));
    for file in ours.filter(|file| file.path.ends_with("/Cargo.toml")) {
        let table: Table = file.text.parse().with_context(|| format!("in {}", file.path))?;
        if let Some(name) = table.get("package").and_then(|package| package.get("name")?.as_str()) {
            manifests.push((file, name.to_owned(), table));
        }
    }
    let packages: BTreeSet<&str> = manifests.iter().map(|(_, name, _)| name.as_str()).collect();
    let mut violations = Vec::new();
    for (file, name, table) in &manifests {
        violations.extend(check_manifest(file, name, table, &packages));
    }
    Ok(violations)
}

fn check_manifest(
    file: &File,
    name: &str,
    table: &Table,
    packages: &BTreeSet<&str>,
) -> Vec<Violation> {
    let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(package, _)| *package == name)
    else {
        let message = format!("the package `{name}` is missing from `ALLOWED_DEPENDENCIES`");
        let remedy = "Say in xtask/src/tidy/dependencies.rs what it may depend on";
        return vec![Violation::new(&file.path, 1, message, remedy)];
    };
    let mut violations = Vec::new();
    for (section, dependency) in dependencies(table) {
        let for_tests = section == "dev-dependencies"
            && (name == dependency
                || FOR_TESTS.contains(&&*dependency)
                || dependency == "tombolo" && TESTED_WITH_TYPED_API.contains(&name));
        if !packages.contains(&*dependency) || allowed.contains(&&*dependency) || for_tests {
            continue;
        }
        let message = format!("`{name}` depends on `{dependency}` in [{section}]");
        let remedy = if allowed.is_empty() {
            "It may depend on no package of the workspace".to_owned()
        } else {
            format!("It may depend on {}", allowed.join(", "))
        };
        let line = line_of(&file.text, section, &dependency);
        violations.push(Violation::new(&file.path, line, message, remedy));
    }
    violations
}

/// Every dependency with its section, including those for single targets.
fn dependencies(table: &Table) -> Vec<(&'static str, String)> {
    // Dependencies for one platform have their own tables.
    let targets = table.get("target").and_then(Value::as_table);
    let targets = targets.into_iter().flat_map(Table::values).filter_map(Value::as_table);
    let mut dependencies = Vec::new();
    for parent in targets.chain([table]) {
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            let entries = parent.get(section).and_then(Value::as_table);
            for (key, entry) in entries.into_iter().flatten() {
                // A renamed dependency has its real name in `package`.
                let renamed = entry.get("package").and_then(Value::as_str);
                dependencies.push((section, renamed.unwrap_or(key).to_owned()));
            }
        }
    }
    dependencies
}

/// The line that names the dependency, or 1 if this simple search does not find it.
fn line_of(text: &str, section: &str, dependency: &str) -> usize {
    let mut in_section = false;
    for (index, line) in text.lines().enumerate() {
        if line.starts_with('[') {
            let header = line.trim_matches(['[', ']', ' ']);
            in_section = header == section || header.ends_with(&format!(".{section}"));
        } else if in_section && line.split([' ', '.', '=', '"']).any(|word| word == dependency) {
            return index + 1;
        }
    }
    1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks one manifest, in a workspace that contains all packages.
    fn check_with(name: &str, rest: &str) -> Vec<String> {
        let manifest = |name: &str, rest: &str| File {
            path: format!("crates/{name}/Cargo.toml"),
            text: format!("[package]\nname = \"{name}\"\n{rest}"),
        };
        let others = ALLOWED_DEPENDENCIES.iter().filter(|(other, _)| *other != name);
        let mut files: Vec<File> = others.map(|(other, _)| manifest(other, "")).collect();
        files.push(manifest(name, rest));
        check(&files).unwrap().iter().map(Violation::to_string).collect()
    }

    #[test]
    fn the_allowed_dependencies_form_no_cycle_and_name_known_packages() {
        let mut known: Vec<&str> = Vec::new();
        for _ in ALLOWED_DEPENDENCIES {
            for (package, allowed) in ALLOWED_DEPENDENCIES {
                if !known.contains(&package) && allowed.iter().all(|to| known.contains(to)) {
                    known.push(package);
                }
            }
        }
        assert_eq!(known.len(), ALLOWED_DEPENDENCIES.len());
    }

    #[test]
    fn allowed_and_external_dependencies_pass() {
        let rest = "[dependencies]\ntombolo-core.workspace = true\nserde = \"1\"\n\
                    [dev-dependencies]\ntombolo-sim.workspace = true\n\
                    tombolo-wire = { path = \".\" }\n";
        assert_eq!(check_with("tombolo-wire", rest), [""; 0]);
    }

    #[test]
    fn other_dependencies_are_refused() {
        assert_eq!(
            check_with("tombolo-server", "[dependencies]\ntombolo-core.workspace = true\n"),
            ["crates/tombolo-server/Cargo.toml:4: `tombolo-server` depends on `tombolo-core` \
              in [dependencies]. It may depend on tombolo-node, tombolo-data, tombolo-io, \
              tombolo-redis."]
        );
        assert_eq!(
            check_with("tombolo-core", "[dependencies]\n\ntombolo-wire = { path = \"x\" }\n"),
            ["crates/tombolo-core/Cargo.toml:5: `tombolo-core` depends on `tombolo-wire` \
              in [dependencies]. It may depend on no package of the workspace."]
        );
    }

    #[test]
    fn the_simulator_is_for_tests_only() {
        assert_eq!(
            check_with("tombolo-store", "[dependencies]\ntombolo-sim.workspace = true\n").len(),
            1
        );
        assert_eq!(
            check_with("tombolo-store", "[dev-dependencies]\ntombolo-server = \"1\"\n").len(),
            1
        );
    }

    #[test]
    fn renamed_dependencies_and_those_of_a_target_are_seen() {
        let renamed = "[dependencies]\nother = { package = \"tombolo-cli\", path = \"x\" }\n";
        let found = check_with("tombolo", renamed);
        assert!(found[0].contains(":4: `tombolo` depends on `tombolo-cli`"), "{found:?}");
        let target = "[target.'cfg(unix)'.dependencies]\ntombolo-cli = \"1\"\n";
        let found = check_with("tombolo", target);
        assert!(found[0].contains(":4: `tombolo` depends on `tombolo-cli`"), "{found:?}");
    }

    #[test]
    fn a_new_package_must_be_listed() {
        assert_eq!(
            check_with("tombolo-new", ""),
            ["crates/tombolo-new/Cargo.toml:1: the package `tombolo-new` is missing from \
              `ALLOWED_DEPENDENCIES`. \
              Say in xtask/src/tidy/dependencies.rs what it may depend on."]
        );
    }
}
