//! Rejects assignments of one tuple to another, such as `let (a, b) = (1, 2);`.
//!
//! Such a line makes the reader match names to values by counting commas, so `STYLE.md` asks for
//! one assignment on each line. Destructuring a call's result, as in `let (a, b) = f();`, is fine.

use crate::tidy::{File, Violation};

/// Checks a Rust file. `code` is the text without comments and literals.
pub fn check(file: &File, code: &str) -> Vec<Violation> {
    let message = "one tuple is assigned to another";
    let remedy = "Write one assignment on each line";
    let lines = tuple_assignments(code).into_iter();
    lines.map(|line| Violation::new(&file.path, line, message, remedy)).collect()
}

/// Returns the lines that assign one tuple to another: `let (a, b) = (1, 2);`.
fn tuple_assignments(code: &str) -> Vec<usize> {
    let is_one = |line: &str| {
        let line = line.trim().trim_start_matches("let ");
        let sides = line.strip_suffix(';').and_then(|line| line.split_once(" = "));
        sides.is_some_and(|(left, right)| is_tuple(left) && is_tuple(right))
    };
    let lines = code.lines().enumerate();
    lines.filter(|(_, line)| is_one(line)).map(|(index, _)| index + 1).collect()
}

/// Tests if `text` is one pair of parentheses with a comma between its parts.
fn is_tuple(text: &str) -> bool {
    let mut depth = 0;
    let mut has_comma = false;
    for (at, letter) in text.char_indices() {
        match letter {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 1 => has_comma = true,
            _ => {}
        }
        if depth == 0 {
            return has_comma && text.starts_with('(') && at + 1 == text.len();
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::source;

    #[test]
    fn other_tuples_are_not_taken_for_assignments() {
        let code = "let (a, b) = (1, f(2, 3));\n\n  (self.a, b) = (b, a);";
        assert_eq!(tuple_assignments(code), [1, 3]);
        for code in ["let (a, b) = f(1, 2);", "let a = (1, 2);", "(a + b) = (c);"] {
            assert!(tuple_assignments(code).is_empty(), "{code}");
        }
        assert!(tuple_assignments("let (a, b) = (x, y).max((1, 2));").is_empty());
    }

    #[test]
    fn a_violation_names_its_line() {
        let text = "// let (a, b) = (1, 2);\nlet (a, b) = (1, 2);\n";
        let file = File { path: "a.rs".to_owned(), text: text.to_owned() };
        let found: Vec<String> =
            check(&file, &source::code_of(text)).iter().map(Violation::to_string).collect();
        let expected =
            "a.rs:2: one tuple is assigned to another. Write one assignment on each line.";
        assert_eq!(found, [expected]);
    }
}
