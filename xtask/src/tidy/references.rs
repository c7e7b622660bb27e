//! References that lead nowhere: replication rules that are cited, links, and names of files.

use std::collections::BTreeSet;

use anyhow::{Context, Result};

use crate::tidy::{File, Violation, line_at, source};

/// The page that numbers the replication rules.
const RULES: &str = "docs/internals/replication.md";

/// Checks every reference in `files`.
pub fn check(files: &[File]) -> Result<Vec<Violation>> {
    let page = files.iter().find(|file| file.path == RULES);
    let rules = rules(&page.with_context(|| format!("{RULES} is missing"))?.text);
    let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
    let mut violations = Vec::new();
    for file in files {
        violations.extend(unknown_rules(file, &rules));
        if file.path.ends_with(".md") {
            violations.extend(broken_links(file, &paths));
            violations.extend(missing_files(file, &paths));
        }
    }
    Ok(violations)
}

/// The rules that the page defines: `4` for a heading `### Rule 4: …`, `4a` for a step `**4a. …`.
fn rules(page: &str) -> BTreeSet<String> {
    let headings = page.lines().filter_map(|line| line.strip_prefix("### Rule "));
    let steps = page.lines().filter_map(|line| line.strip_prefix("- **"));
    headings.chain(steps).filter_map(|text| Some(number(text)?.to_owned())).collect()
}

/// The number that `text` begins with, and the letter of a step behind it.
fn number(text: &str) -> Option<&str> {
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let rest = &text.as_bytes()[digits..];
    // A letter belongs to the number only at the end of the word, not in `3rd`.
    let is_step = matches!(rest, [b'a'..=b'z', after, ..] if !after.is_ascii_alphanumeric())
        || matches!(rest, [b'a'..=b'z']);
    (digits > 0).then(|| &text[..digits + usize::from(is_step)])
}

fn unknown_rules(file: &File, rules: &BTreeSet<String>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for word in ["rule", "rules", "Rule", "Rules"] {
        for at in source::words(&file.text, word) {
            let cited = cited(&file.text[at + word.len()..]);
            for rule in cited.into_iter().filter(|rule| !rules.contains(*rule)) {
                let message = format!("rule {rule} is cited, which {RULES} does not have");
                let remedy = "Cite the rule that is meant, or write it there";
                violations.push(Violation::new(
                    &file.path,
                    line_at(&file.text, at),
                    message,
                    remedy,
                ));
            }
        }
    }
    violations
}

/// The numbers behind the word "rule": `4`, `2, 3 and 7` or `4b to 4d`. A comment may break the
/// line before them.
fn cited(text: &str) -> Vec<&str> {
    let mut cited = Vec::new();
    let mut rest = text.trim_start_matches(|letter: char| letter.is_whitespace() || letter == '/');
    while let Some(rule) = number(rest) {
        cited.push(rule);
        rest = &rest[rule.len()..];
        let mut next = [", and ", ", ", " and ", " to ", " or "].into_iter();
        let Some(after) = next.find_map(|word| rest.strip_prefix(word)) else { break };
        rest = after;
    }
    cited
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

    const PAGE: &str = "# Replication\n### Rule 4: sync\n- **4a. Ask.** x\n### Rule 12: leases\n";

    fn check_text(path: &str, text: &str) -> Vec<String> {
        let file = |path: &str, text: &str| File { path: path.to_owned(), text: text.to_owned() };
        let files = [file(RULES, PAGE), file("src/a.rs", ""), file(path, text)];
        check(&files).unwrap().iter().map(Violation::to_string).collect()
    }

    #[test]
    fn known_rules_may_be_cited() {
        for text in ["(rule 4)", "rules 4a and 12.", "a rule of 7 lines", "Rule\n/// 12: x"] {
            assert_eq!(check_text("b.rs", text), [""; 0], "{text}");
        }
    }

    #[test]
    fn unknown_rules_may_not() {
        let found = check_text("b.rs", "\n// As rule 5 says");
        assert_eq!(found.len(), 1);
        assert!(
            found[0].starts_with("b.rs:2: rule 5 is cited, which docs/internals/replication.md")
        );
        for text in ["rules 4, 12 and 13", "rules 4a to 4c", "the rule\n    /// 3"] {
            assert_eq!(check_text("b.rs", text).len(), 1, "{text}");
        }
    }

    #[test]
    fn links_lead_to_files_and_folders() {
        let good = "[a](../src/a.rs) [b](internals/replication.md#rule-4) [c](../src) [d](https://a.example/)";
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
