//! Checks that the migration guides in `docs/how-to/from/` name only items that exist.
//!
//! Their tables map the functions of another store to those of Tombolo. Unlike examples, table
//! cells are not compiled, so a renaming would leave them wrong. For a cell such as
//! `table.insert(…)`, this check finds the type of `table` in [`RECEIVERS`], and requires a public
//! method `insert` of that type.

use std::collections::BTreeSet;

use crate::tidy::source::code_of;
use crate::tidy::{File, Violation};

/// The folders whose items the library exports.
const FOLDERS: [&str; 7] = [
    "crates/tombolo/src/",
    "crates/tombolo-core/src/",
    "crates/tombolo-data/src/",
    "crates/tombolo-io/src/discovery/",
    "crates/tombolo-node/src/",
    "crates/tombolo-status/src/",
    "crates/tombolo-store/src/",
];

/// The types of the variables and calls that the pages call methods on.
const RECEIVERS: [(&str, &str); 8] = [
    ("node", "Node"),
    ("table", "Table"),
    ("records", "Records"),
    ("bag", "Bag"),
    ("database", "Database"),
    ("admin()", "Admin"),
    ("builder()", "NodeBuilder"),
    ("batch()", "Batch"),
];

/// Names of Rust and of the reader's own program, and words of the command line.
const FOREIGN: [&str; 11] =
    ["Some", "None", "Ok", "Result", "Row", "drop", "map", "rev", "serde", "true", "last_version"];

/// Public names, each with the type that it belongs to, or with an empty one.
type Names = BTreeSet<(String, String)>;

/// Checks the second column of every table.
pub fn check(files: &[File]) -> Vec<Violation> {
    let is_source = |file: &&File| {
        file.path.ends_with(".rs") && FOLDERS.iter().any(|folder| file.path.starts_with(folder))
    };
    let names: Names = files.iter().filter(is_source).flat_map(|it| defined(&it.text)).collect();
    let is_page = |file: &&File| {
        let page = file.path.strip_prefix("docs/how-to/from/");
        page.is_some_and(|page| !["README.md", "redis.md", "keydb.md"].contains(&page))
    };
    let mut violations = Vec::new();
    for file in files.iter().filter(is_page) {
        for (line, row) in (1..).zip(file.text.lines()).filter(|(_, row)| row.starts_with("| ")) {
            let ours = row.split(" | ").nth(1).unwrap_or_default();
            let quoted = ours.split('`').skip(1).step_by(2);
            for name in quoted.flat_map(|code| unknown(code, &names)) {
                let message = format!("the library has no `{name}`");
                violations.push(Violation::new(&file.path, line, message, "Name the one meant"));
            }
        }
    }
    violations
}

fn is_letter(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

fn first_word(text: &str) -> &str {
    text.split(|letter| !is_letter(letter)).next().unwrap_or_default()
}

/// Returns the public types of a file, with their methods, fields and variants.
fn defined(text: &str) -> Names {
    let mut names = Names::new();
    let mut owner = "";
    // The members of enums and traits are public without `pub`.
    let mut is_open = false;
    let code = code_of(text);
    for line in code.lines() {
        let item = ["pub struct ", "pub enum ", "pub trait "].map(|it| line.strip_prefix(it));
        if let Some(rest) = item.into_iter().flatten().next() {
            owner = first_word(rest);
            is_open = !line.starts_with("pub struct ");
            names.insert((String::new(), owner.to_owned()));
        } else if line.starts_with("impl") {
            let after_generics = line.split_once("> ").filter(|_| line.starts_with("impl<"));
            owner = first_word(after_generics.map_or(&line[5..], |(_, rest)| rest));
            is_open = false;
        } else if line.starts_with('}') {
            owner = "";
        } else if let Some(member) = line.strip_prefix("    ").filter(|_| !owner.is_empty()) {
            let public = member.strip_prefix("pub ").or(is_open.then_some(member));
            let rest = public.unwrap_or_default();
            let head = rest.split('(').next().unwrap_or_default();
            let name = first_word(head.rsplit("fn ").next().unwrap_or_default());
            names.insert((owner.to_owned(), name.to_owned()));
        }
    }
    names
}

/// Returns the names in a piece of code that the library lacks. Arguments and paths of other crates
/// are not checked, nor are commands.
fn unknown(code: &str, names: &Names) -> Vec<String> {
    if ["tombolo ", "tombolo_", "tokio::", "--", "/", "impl "].iter().any(|it| code.starts_with(it))
    {
        return Vec::new();
    }
    let starts = code
        .char_indices()
        .filter(|(at, letter)| is_letter(*letter) && !code[..*at].ends_with(is_letter));
    let mut unknown = Vec::new();
    for (at, _) in starts {
        let name = first_word(&code[at..]);
        let before = &code[..at];
        let receiver = before.strip_suffix('.').and_then(|before| {
            RECEIVERS.iter().find(|(receiver, _)| before.ends_with(receiver)).map(|(_, of)| *of)
        });
        let path = before.strip_suffix("::").and_then(|it| it.rsplit(|c| !is_letter(c)).next());
        let owner = receiver.or(path.filter(|path| path.starts_with(char::is_uppercase)));
        let is_name = name == code
            || name.starts_with(char::is_uppercase)
            || before.ends_with('.') && name != "await"
            || code[at + name.len()..].starts_with('(');
        let exists = match owner {
            Some(owner) => names.contains(&(owner.to_owned(), name.to_owned())),
            None => names.iter().any(|(_, known)| known == name),
        };
        let is_ours = name.contains(char::is_lowercase) && !FOREIGN.contains(&name);
        if is_ours && (is_name || owner.is_some()) && !exists {
            unknown.push(owner.map_or(name.to_owned(), |owner| format!("{owner}::{name}")));
        }
    }
    unknown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_names_of_the_right_type_exist() {
        let names = defined(
            "pub enum Ack {\n    All,\n}\nimpl<K> Table<K> {\n    pub async fn get() {}\n    \
             fn select() {}\n}\n",
        );
        assert_eq!(unknown("table.get(&key, Ack::All).await?", &names), [""; 0]);
        assert_eq!(unknown("select", &names), ["select"]);
        assert_eq!(unknown("node.get(Ack::Most)", &names), ["Node::get", "Ack::Most"]);
    }
}
