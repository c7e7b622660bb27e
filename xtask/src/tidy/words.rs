//! Rejects text that must not be committed: reminders, ignored tests, and paths of one machine.
//!
//! Clippy finds the unfinished code: `dbg!`, `todo!` and `unimplemented!`.

use crate::tidy::{File, Violation, line_at, source};

/// Reminders, which are not allowed in comments either. Split in two, so that this file does not
/// contain them.
const REMINDERS: [&str; 2] = [concat!("FIX", "ME"), concat!("XX", "X")];

/// The attribute that disables a test. Comments and strings may mention it. Clippy's lint for it
/// would accept any ignored test that gives a reason.
const IGNORE: &str = "#[ignore";

/// Directories that exist only on one machine. Split in two, like [`REMINDERS`].
const MACHINE_PATHS: [&str; 2] = [concat!("/wo", "rk/"), concat!("/ro", "ot/")];

/// Checks a Rust file. `code` is the text without comments and literals.
pub fn check_rust(file: &File, code: &str) -> Vec<Violation> {
    let mut violations = Vec::new();
    for note in REMINDERS {
        // In the whole text, because reminders stand in comments.
        for at in source::words(&file.text, note) {
            let message = format!("`{note}` is left in the text");
            let remedy = "Do it now, or open an issue";
            violations.push(Violation::new(&file.path, line_at(code, at), message, remedy));
        }
    }
    for at in source::words(code, IGNORE) {
        let remedy = "Repair the test or delete it";
        violations.push(Violation::new(&file.path, line_at(code, at), "a test is ignored", remedy));
    }
    violations
}

/// Checks a text file of any kind.
pub fn check_text(file: &File) -> Vec<Violation> {
    let mut violations = Vec::new();
    for path in MACHINE_PATHS {
        for (at, _) in file.text.match_indices(path) {
            if starts_a_path(&file.text[..at]) {
                let message = format!("a path on one machine: `{path}`");
                let remedy = "Name it relative to the repository, or by a variable";
                let line = line_at(&file.text, at);
                violations.push(Violation::new(&file.path, line, message, remedy));
            }
        }
    }
    violations
}

/// True if a slash after `before` begins an absolute path, and does not continue another one.
fn starts_a_path(before: &str) -> bool {
    let last = before.chars().next_back();
    last.is_none_or(|letter| !(letter.is_alphanumeric() || "._-~}*".contains(letter)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> File {
        File { path: "a.rs".to_owned(), text: text.to_owned() }
    }

    fn check_code(text: &str) -> Vec<String> {
        let violations = check_rust(&file(text), &source::code_of(text));
        violations.iter().map(Violation::to_string).collect()
    }

    #[test]
    fn reminders_are_found_in_comments_too() {
        for note in REMINDERS {
            assert_eq!(
                check_code(&format!("\n// {note}: later")),
                [format!("a.rs:2: `{note}` is left in the text. Do it now, or open an issue.")]
            );
            assert_eq!(check_code(&format!("// {note}L")), [""; 0]);
        }
    }

    #[test]
    fn an_ignored_test_is_found_in_code_only() {
        assert_eq!(
            check_code("#[test]\n#[ignore]\nfn a() {}"),
            ["a.rs:2: a test is ignored. Repair the test or delete it."]
        );
        assert_eq!(check_code("// #[ignore]\nlet a = \"#[ignore]\";"), [""; 0]);
    }

    #[test]
    fn absolute_machine_paths_are_found() {
        for path in MACHINE_PATHS {
            let found = check_text(&file(&format!("a\nsee {path}b")));
            assert_eq!(found.len(), 1);
            assert_eq!(found[0].line, 2);
            assert_eq!(check_text(&file(&format!("{path}b"))).len(), 1);
            for other in ["target", "..", "~", "${HOME}", "example.org"] {
                assert_eq!(check_text(&file(&format!("{other}{path}b"))), []);
            }
        }
    }
}
