//! Limits on the length of functions and the width of lines.
//!
//! A reader should see a whole function at once, without scrolling in either direction. Files have
//! no limit: `STYLE.md` asks for one file for each topic, however long the topic is.

use crate::tidy::{File, Violation, source};

/// Limit of lines in a function, so that it fits on one screen.
const FUNCTION: usize = 70;
/// Limit of characters in a line. rustfmt enforces it for code, but not for comments and strings.
const LINE: usize = 100;

/// Checks the sizes in a Rust file. `code` is the text without comments and literals.
pub fn check(file: &File, code: &str) -> Vec<Violation> {
    let mut violations = function_lengths(&file.path, code);
    violations.extend(line_widths(file));
    violations
}

fn function_lengths(path: &str, code: &str) -> Vec<Violation> {
    let long = source::functions(code).into_iter().filter(|function| function.lines > FUNCTION);
    long.map(|source::Function { name, line, lines }| {
        let message = format!("the function `{name}` has {lines} lines, the limit is {FUNCTION}");
        Violation::new(path, line, message, "Give its steps names of their own")
    })
    .collect()
}

fn line_widths(file: &File) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (index, line) in file.text.lines().enumerate() {
        // Characters, as rustfmt counts them, and not bytes.
        let width = line.chars().count();
        // A URL cannot be broken over two lines.
        if width > LINE && !line.contains("://") {
            let message = format!("the line has {width} characters, the limit is {LINE}");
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
        let violations = check(&file, &source::code_of(text));
        violations.iter().map(Violation::to_string).collect()
    }

    #[test]
    fn a_function_has_at_most_70_lines() {
        let of_lines = |lines: usize| format!("\nfn long() {{{}}}\n", "\n".repeat(lines - 1));
        assert_eq!(check_file("a.rs", &of_lines(70)), [""; 0]);
        assert_eq!(
            check_file("a.rs", &of_lines(71)),
            ["a.rs:2: the function `long` has 71 lines, the limit is 70. \
              Give its steps names of their own."]
        );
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
