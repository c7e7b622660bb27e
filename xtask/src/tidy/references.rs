//! Finds references that lead nowhere: citations of rules, links, and names of files.
//!
//! Each rule of the protocols is a heading in `docs/internals/protocols/`, such as
//! `### Rule: Catching up`. Code and docs cite it by that title, as `rule "Catching up"`, or as
//! `rules "Syncs" and "Stability"`. A citation would silently go stale when a heading changes, so
//! every cited title must exist. Citing a rule by a number is an error, because rules have none.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::tidy::{File, Violation, line_at, source};

/// The folder whose pages define the rules.
const RULES_FOLDER: &str = "docs/internals/protocols/";

/// The start of a heading that defines a rule. The title follows it.
const RULE_HEADING: &str = "### Rule: ";

/// The words that separate the titles of one citation. A longer one comes before its prefix.
const TITLE_SEPARATORS: [&str; 5] = [", and", ", or", ",", "and", "or"];

/// Checks every reference in `files`.
pub fn check(files: &[File]) -> Result<Vec<Violation>> {
    let titles = rule_titles(files);
    ensure!(!titles.is_empty(), "no page in {RULES_FOLDER} has a heading `{RULE_HEADING}…`");
    let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
    let mut violations = Vec::new();
    for file in files {
        if file.path.ends_with(".md") || file.path.ends_with(".rs") {
            violations.extend(bad_citations(file, &titles));
        }
        if file.path.ends_with(".md") {
            violations.extend(broken_links(file, &paths));
            violations.extend(missing_files(file, &paths));
        }
    }
    Ok(violations)
}

/// Returns the titles of all rules.
fn rule_titles(files: &[File]) -> BTreeSet<&str> {
    let pages = files.iter().filter(|file| file.path.starts_with(RULES_FOLDER));
    let lines = pages.flat_map(|page| page.text.lines());
    lines.filter_map(|line| line.strip_prefix(RULE_HEADING)).map(str::trim).collect()
}

/// Finds the citations in `file` that use a number, or a title that is not among `titles`.
fn bad_citations(file: &File, titles: &BTreeSet<&str>) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut report = |at: usize, message: String| {
        let remedy = format!("Cite the title of a heading `{RULE_HEADING}…` in {RULES_FOLDER}");
        violations.push(Violation::new(&file.path, line_at(&file.text, at), message, &remedy));
    };
    for word in ["rule", "rules", "Rule", "Rules"] {
        for at in source::words(&file.text, word) {
            let after_word = &file.text[at + word.len()..];
            // In code, the quote of `"a rule"` ends a string, and does not begin a title.
            if !after_word.starts_with(char::is_whitespace) {
                continue;
            }
            let rest = skip_space(after_word);
            if starts_with_rule_number(rest) {
                report(at, "a rule is cited by its number".to_owned());
            }
            for title in cited_titles(rest).into_iter().filter(|title| !titles.contains(title)) {
                report(at, format!("no rule has the title \"{title}\""));
            }
        }
    }
    violations
}

/// Skips white space, including one line break with the comment marker of the next line.
fn skip_space(text: &str) -> &str {
    let text = text.trim_start_matches(' ');
    let Some(next_line) = text.strip_prefix('\n') else { return text };
    let next_line = next_line.trim_start_matches(' ');
    let after_marker = ["//!", "///", "//"].into_iter().find_map(|it| next_line.strip_prefix(it));
    after_marker.unwrap_or(next_line).trim_start_matches(' ')
}

/// Returns true if `text` begins with a number such as `4`, or with a step such as `4a`. An
/// ordinal such as `3rd` does not count.
fn starts_with_rule_number(text: &str) -> bool {
    let rest = text.trim_start_matches(|letter: char| letter.is_ascii_digit());
    let letters = rest.chars().take_while(char::is_ascii_alphabetic).count();
    rest.len() < text.len() && letters <= 1
}

/// Returns the quoted titles at the start of `text`: `"A"`, `"A" and "B"`, or `"A", "B" or "C"`.
/// A title must begin with a letter, and lie on one line.
fn cited_titles(text: &str) -> Vec<&str> {
    let mut titles = Vec::new();
    let mut rest = text;
    while let Some((title, after)) = rest.strip_prefix('"').and_then(|it| it.split_once('"')) {
        if !title.starts_with(char::is_alphabetic) {
            break;
        }
        // A title that is broken over two lines is reported by its first part.
        titles.push(title.lines().next().unwrap_or(title));
        let after = skip_space(after);
        let Some(next) = TITLE_SEPARATORS.iter().find_map(|it| after.strip_prefix(it)) else {
            break;
        };
        rest = skip_space(next);
    }
    titles
}

/// Relative links of a Markdown file that lead to no file or folder of the repository.
fn broken_links(file: &File, paths: &[&str]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (at, _) in file.text.match_indices("](") {
        let rest = &file.text[at + 2..];
        let link = &rest[..rest.find([')', '\n']).unwrap_or(rest.len())];
        let target = link.split('#').next().unwrap_or_default();
        // Web addresses, names of Rust items, and code that only looks like a link.
        if target.is_empty() || target.contains([':', '"']) {
            continue;
        }
        let path = resolve(&file.path, target);
        // git lists no folders, so a folder is known by the files in it.
        let folder = format!("{path}/");
        if !paths.iter().any(|known| *known == path || known.starts_with(&folder)) {
            let message = format!("the link to `{target}` leads nowhere");
            let line = line_at(&file.text, at);
            violations.push(Violation::new(&file.path, line, message, "Correct its path"));
        }
    }
    violations
}

/// The path from the root of what the file `from` calls `target`.
pub fn resolve(from: &str, target: &str) -> String {
    let mut parts: Vec<&str> = from.split('/').collect();
    // Links are relative to the folder of the file.
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// Rust files that a text names in backticks, by the end of their path, and that are not there.
fn missing_files(file: &File, paths: &[&str]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut line = 0;
    for text in file.text.lines() {
        line += 1;
        // Every second piece lies between two backticks.
        let quoted = text.split('`').skip(1).step_by(2);
        for name in quoted.filter(|name| name.ends_with(".rs") && !name.contains([' ', '*'])) {
            if !paths.iter().any(|path| path.ends_with(name)) {
                let message = format!("there is no file `{name}`");
                violations.push(Violation::new(&file.path, line, message, "Name the one meant"));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# Replication\n### Rule: Syncs\n#### Steps\n### Rule: Catching up\n";

    /// Checks a file with this text. `@` stands for the word that begins a citation, so that the
    /// wrong citations below are not found in this file itself.
    fn check_text(path: &str, text: &str) -> Vec<String> {
        let file = |path: &str, text: &str| File { path: path.to_owned(), text: text.to_owned() };
        let files = [
            file("docs/internals/protocols/replication.md", PAGE),
            file("src/a.rs", ""),
            file(path, &text.replace('@', "rule")),
        ];
        check(&files).unwrap().iter().map(Violation::to_string).collect()
    }

    #[test]
    fn rules_are_cited_by_their_titles() {
        for text in [
            r#"(@ "Syncs")"#,
            r#"@s "Syncs" and "Catching up"."#,
            r#"@ "Syncs", which says "no""#,
            "the @\n    /// \"Catching up\"",
        ] {
            assert_eq!(check_text("b.rs", text), [""; 0], "{text}");
        }
    }

    #[test]
    fn other_uses_of_the_word_are_no_citations() {
        for text in ["a @ of 7 lines", r#"["a @", "b"]"#, r#"["a @ ", "b"]"#, "the @s\n\n1. One"] {
            assert_eq!(check_text("b.rs", text), [""; 0], "{text}");
        }
    }

    #[test]
    fn an_unknown_title_is_reported() {
        let found = check_text("b.rs", "\n// As @ \"Steps\" says");
        assert_eq!(found.len(), 1);
        assert!(found[0].starts_with("b.rs:2: no rule has the title \"Steps\""), "{found:?}");
        for text in [
            r#"@ "syncs""#,
            r#"@s "Syncs" and "Bags""#,
            r#"@s "Syncs", "Catching up", or "Bags""#,
            "@s \"Syncs\"\n//! and \"Bags\"",
            "@ \"Catching\n/// up\"",
        ] {
            assert_eq!(check_text("b.md", text).len(), 1, "{text}");
        }
    }

    #[test]
    fn a_citation_by_number_is_reported_in_code_and_docs() {
        for text in ["(@ 4)", "@s 4a and 12.", "the @\n    /// 3"] {
            for path in ["b.rs", "b.md"] {
                let found = check_text(path, text);
                assert_eq!(found.len(), 1, "{text}");
                assert!(found[0].contains("cited by its number"), "{found:?}");
            }
            assert_eq!(check_text("b.txt", text), [""; 0], "{text}");
        }
    }

    #[test]
    fn links_lead_to_files_and_folders() {
        let good = "[a](../src/a.rs) [b](internals/protocols/replication.md#rule-syncs) \
                    [c](../src) [d](https://a.example/)";
        assert_eq!(check_text("docs/b.md", good), [""; 0]);
        assert_eq!(
            check_text("docs/b.md", "[a](src/a.rs)"),
            ["docs/b.md:1: the link to `src/a.rs` leads nowhere. Correct its path."]
        );
    }

    #[test]
    fn files_are_named_by_the_end_of_their_path() {
        assert_eq!(check_text("b.md", "`a.rs`, `src/a.rs`, `src/*.rs`"), [""; 0]);
        let found = check_text("b.md", "see\n`core/a.rs`");
        assert_eq!(found, ["b.md:2: there is no file `core/a.rs`. Name the one meant."]);
    }
}
