//! Checks that the crate `tombolo` exports few names, and hides none from the docs.
//!
//! Every name is exported in `lib.rs` or in the `mod.rs` of a public module. A module counts as one
//! name more than its content. A crate that is exported as a module counts as one name.

use crate::tidy::source::{code_of, words};
use crate::tidy::{File, Violation, line_at};

/// Largest number of exported names.
const MAX_EXPORTED_NAMES: usize = 94;

const FOLDER: &str = "crates/tombolo/src/";

/// Checks the number of names, and that no crate hides an item which `tombolo` might export.
pub fn check(files: &[File]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let root = format!("{FOLDER}lib.rs");
    let count = names(&root, files);
    if count > MAX_EXPORTED_NAMES {
        let message =
            format!("the crate exports {count} names, and the limit is {MAX_EXPORTED_NAMES}");
        violations.push(Violation::new(&root, 1, message, "Merge types, or export fewer"));
    }
    let is_source = |file: &&File| file.path.starts_with("crates/") && file.path.ends_with(".rs");
    for file in files.iter().filter(is_source) {
        let code = code_of(&file.text);
        for at in words(&code, "doc(hidden)") {
            let line = line_at(&code, at);
            let remedy = "Document it, or make it private";
            violations.push(Violation::new(&file.path, line, "a public item is hidden", remedy));
        }
    }
    violations
}

/// Counts the names that a file exports, with those of its public modules.
fn names(path: &str, files: &[File]) -> usize {
    let Some(file) = files.iter().find(|file| file.path == path) else { return 0 };
    let code = code_of(&file.text);
    let mut count = 0;
    for item in words(&code, "pub").filter_map(|at| code[at..].strip_prefix("pub ")) {
        let statement = item.split(';').next().unwrap_or_default();
        count += match statement.split_once(' ') {
            // A glob could export any number of names.
            Some(("use", list)) if list.contains('*') => MAX_EXPORTED_NAMES + 1,
            Some(("use", list)) => {
                list.split(',').filter(|name| name.contains(char::is_alphabetic)).count()
            }
            Some(("mod", name)) => {
                let in_folder = names(&format!("{FOLDER}{name}/mod.rs"), files);
                1 + in_folder + names(&format!("{FOLDER}{name}.rs"), files)
            }
            // Methods and constants belong to a type that is counted already.
            Some(("fn" | "async" | "const", _)) => 0,
            _ => 1,
        };
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str, text: &str) -> File {
        File { path: format!("{FOLDER}{name}"), text: text.to_owned() }
    }

    #[test]
    fn the_names_of_all_public_modules_count() {
        let root = "pub mod a;\nmod b;\npub use b::{B, C,\n};";
        let files = [
            file("lib.rs", root),
            file("a/mod.rs", "pub use x::E;\npub(crate) use x::F;\n// pub use x::G;"),
            file("b.rs", "pub struct H;"),
        ];
        assert_eq!(names(&files[0].path, &files), 4);
    }

    #[test]
    fn one_name_too_many_is_refused() {
        let with = |count| check(&[file("lib.rs", &"pub use a::B;\n".repeat(count))]).len();
        assert_eq!([with(MAX_EXPORTED_NAMES), with(MAX_EXPORTED_NAMES + 1)], [0, 1]);
        assert_eq!(check(&[file("lib.rs", "pub use a::*;")]).len(), 1);
    }

    #[test]
    fn a_hidden_item_is_refused() {
        let found = check(&[file("a.rs", "\n#[doc(hidden)]\npub fn f() {}")]);
        assert_eq!(found[0].line, 2);
    }
}
