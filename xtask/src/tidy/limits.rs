//! Limits the width of lines, so that a reader never has to scroll sideways.
//!
//! Clippy limits the length of functions (`too_many_lines`). Files have no limit: `STYLE.md` asks
//! for one file for each topic, however long the topic is.

use crate::tidy::{File, Violation};

/// Limit of characters in a line. rustfmt enforces it for code, but not for comments and strings.
const MAX_LINE_WIDTH: usize = 100;

/// Checks the lines of a Rust file.
pub fn check(file: &File) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (index, line) in file.text.lines().enumerate() {
        // Characters, as rustfmt counts them, and not bytes.
        let width = line.chars().count();
        // A URL cannot be broken over two lines.
        if width > MAX_LINE_WIDTH && !line.contains("://") {
            let message = format!("the line has {width} characters, the limit is {MAX_LINE_WIDTH}");
            violations.push(Violation::new(&file.path, index + 1, message, "Break it"));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_file(path: &str, text: &str) -> Vec<String> {
        let file = File { path: path.to_owned(), text: text.to_owned() };
        let violations = check(&file);
        violations.iter().map(Violation::to_string).collect()
    }

    #[test]
    fn a_line_has_at_most_100_characters_unless_it_holds_a_link() {
        assert_eq!(check_file("a.rs", &"ü".repeat(100)), [""; 0]);
        assert_eq!(
            check_file("a.rs", &format!("\n{}", "a".repeat(101))),
            ["a.rs:2: the line has 101 characters, the limit is 100. Break it."]
        );
        let link = format!("// https://example.org/{}", "a".repeat(100));
        assert_eq!(check_file("a.rs", &link), [""; 0]);
    }
}
