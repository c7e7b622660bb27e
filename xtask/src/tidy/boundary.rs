//! Checks that `tombolo-raft` exports no function whose code is generated in the calling crate.
//!
//! One `pub async fn` is enough to compile much of `openraft` in the crate `tombolo`, and the only
//! symptom is a slower build. The overview of `tombolo-raft` explains the rule.

use crate::tidy::source::words;
use crate::tidy::{File, Violation, line_at};

const FOLDER: &str = "crates/tombolo-raft/src/";

/// Checks a Rust file. `code` is the text without comments and literals.
pub fn check(file: &File, code: &str) -> Vec<Violation> {
    if !file.path.starts_with(FOLDER) {
        return Vec::new();
    }
    let violation = |at| {
        Violation::new(
            &file.path,
            line_at(code, at),
            "this function is async, generic or inline, so each calling crate compiles it",
            "Return a `BoxFuture`, and take trait objects",
        )
    };
    // The space leaves out `pub(crate)` and `pub(super)`.
    words(code, "pub ").filter(|at| is_compiled_by_caller(code, *at)).map(violation).collect()
}

/// Returns true if the public item at offset `at` is a function that breaks the rule.
fn is_compiled_by_caller(code: &str, at: usize) -> bool {
    let signature = code[at..].split(['{', '}']).next().unwrap_or_default();
    let before_arguments = signature.split(['(', ';']).next().unwrap_or_default();
    let attributes = code[..at].rsplit(['{', '}', ';']).next().unwrap_or_default();
    let has_word = |text, word| words(text, word).next().is_some();
    let generics = before_arguments.split(['<', ',']).skip(1);
    let has_type_parameter = generics.map(str::trim).any(|it| !it.starts_with(['\'', '>']));
    has_word(before_arguments, "fn")
        && (has_word(before_arguments, "async")
            || has_type_parameter
            || has_word(signature, "impl")
            || attributes.contains("#[inline]")
            || attributes.contains("#[inline(always)]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(folder: &str, code: &str) -> usize {
        check(&File { path: format!("{folder}group.rs"), text: code.to_owned() }, code).len()
    }

    #[test]
    fn functions_that_the_caller_compiles_are_rejected_in_the_raft_crate_only() {
        for code in [
            "pub async fn run(&self) {}",
            "pub fn run<'a, F: Future>(stop: &'a F) {}",
            "pub fn run(id: [u8; 8], stop: impl Future) {}",
            "pub fn run(&self) -> impl Future {}",
            "#[inline]\npub fn run(&self) {}",
        ] {
            assert_eq!(count(FOLDER, code), 1, "{code}");
            assert_eq!(count("crates/tombolo/src/", code), 0, "{code}");
        }
    }

    #[test]
    fn boxed_futures_and_private_functions_are_accepted() {
        for code in [
            "pub fn run<'a>(&self, stop: BoxFuture<'a, ()>) -> BoxFuture<'a, ()> {}",
            "#[inline]\npub(crate) async fn run<F>(stop: F) {}",
            "pub struct Leader { pub names: Vec<String> }\nimpl Leader { async fn run() {} }",
        ] {
            assert_eq!(count(FOLDER, code), 0, "{code}");
        }
    }
}
