//! Human-readable output: lines, colours, numbers and tables.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write as _};
use std::time::{Duration, SystemTime};

/// Prints a line. Ignores a closed pipe (`tombolo status | head -1`), on which `println!` panics.
pub fn print_line(line: impl AsRef<str>) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(line.as_ref().as_bytes());
    let _ = out.write_all(b"\n");
    let _ = out.flush();
}

/// Prints an error line to stderr.
pub fn print_error(line: impl AsRef<str>) {
    let mut err = io::stderr().lock();
    let _ = err.write_all(format!("tombolo: {}\n", line.as_ref()).as_bytes());
}

/// True if stdout is a terminal and the user has not set `NO_COLOR`.
pub fn wants_colours() -> bool {
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stdout().is_terminal() && !plain
}

/// Meaning of a text, from which its colour follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    /// A healthy state, shown in green.
    Good,
    /// Something in progress or waiting, shown in yellow.
    Busy,
    /// An error or a faulty state, shown in red.
    Bad,
    /// Text of minor interest, shown dimmed.
    Faint,
    /// A heading, shown in bold.
    Strong,
    /// Ordinary text, without a colour.
    Plain,
}

impl Tone {
    /// Colours `text`, if `colours` is set.
    pub fn paint(self, text: &str, colours: bool) -> String {
        let code = match self {
            Tone::Good => "32",
            Tone::Busy => "33",
            Tone::Bad => "31",
            Tone::Faint => "2",
            Tone::Strong => "1",
            Tone::Plain => "",
        };
        if colours && !code.is_empty() {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }
}

/// The time from `then` until `now`, as a [`span`]; `0 s` if `then` is the later one.
pub fn age(then: SystemTime, now: SystemTime) -> String {
    span(now.duration_since(then).unwrap_or_default())
}

/// A time span in its largest sensible unit: `12 s`, `3 min`, `5 h`, `2 d`.
pub fn span(time: Duration) -> String {
    // Each unit starts at 2, because `1 min` would be too coarse for times up to 119 s.
    match time.as_secs() {
        0 => "0 s".to_owned(),
        seconds @ 1..=119 => format!("{seconds} s"),
        seconds @ 120..=7_199 => format!("{} min", seconds / 60),
        seconds @ 7_200..=172_799 => format!("{} h", seconds / 3600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

/// A measured time in three digits: `0.41 ms`, `12.3 ms`, `1.25 s`.
pub fn measured(time: Duration) -> String {
    let millis = time.as_secs_f64() * 1e3;
    match millis {
        // Each limit is the first value that would be rounded to a fourth digit.
        ..9.995 => format!("{millis:.2} ms"),
        ..99.95 => format!("{millis:.1} ms"),
        ..999.5 => format!("{millis:.0} ms"),
        _ => format!("{:.2} s", millis / 1e3),
    }
}

/// A number with thousands separators.
pub fn grouped(count: u64) -> String {
    let digits = count.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// A number of bytes in a unit that keeps it short: `96 B`, `1.5 KiB`, `12 MiB`.
pub fn bytes(count: u64) -> String {
    if count < 1024 {
        return format!("{count} B");
    }
    let mut scaled = count as f64 / 1024.0;
    for unit in ["KiB", "MiB", "GiB"] {
        // From 9.95 on, rounding would show `10.0`, and from 1023.5 on `1024`.
        if scaled < 9.95 {
            return format!("{scaled:.1} {unit}");
        }
        if scaled < 1023.5 {
            return format!("{scaled:.0} {unit}");
        }
        scaled /= 1024.0;
    }
    format!("{scaled:.1} TiB")
}

/// Replaces control characters, so that text from other machines cannot send escape sequences to
/// the terminal, or reverse the direction of what follows.
pub fn printable(text: &str) -> String {
    text.replace(is_harmful, "?")
}

/// True for a control character, or one that changes the direction of text.
pub fn is_harmful(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}')
}

/// Like [`printable`], and cut to at most `most` characters.
pub fn shortened(text: &str, most: usize) -> String {
    // Cut at a character boundary, because slicing inside a character would panic.
    match text.char_indices().nth(most) {
        Some((end, _)) => printable(&text[..end]) + "…",
        None => printable(text),
    }
}

/// Quotes `text` as one word for a shell.
pub fn shell_word(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/,+@%".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.to_owned();
    }
    // A shell has no escapes inside single quotes. So close the quotes, escape the quote, and
    // reopen them.
    format!("'{}'", printable(text).replace('\'', "'\\''"))
}

/// A table for the terminal. Each column is as wide as its widest cell.
pub struct Grid {
    rows: Vec<Vec<(String, Tone)>>,
    right: Vec<bool>,
}

impl Grid {
    /// Creates a table with these headings. A `>` in front of a heading aligns its column to the
    /// right.
    pub fn new(headings: &[&str]) -> Self {
        let right = headings.iter().map(|heading| heading.starts_with('>')).collect();
        let cell = |heading: &&str| (heading.trim_start_matches('>').to_owned(), Tone::Faint);
        Self { rows: vec![headings.iter().map(cell).collect()], right }
    }

    /// Adds a row. Each cell is a text with its tone.
    pub fn row<const N: usize>(&mut self, cells: [(String, Tone); N]) {
        self.rows.push(cells.into_iter().map(|(text, tone)| (printable(&text), tone)).collect());
    }

    /// Renders the table, with `indent` at the beginning of each line.
    pub fn render(&self, indent: &str, colours: bool) -> String {
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|(text, _)| text.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.right.len()).map(width).collect();
        let mut lines = String::new();
        for row in &self.rows {
            let mut line = indent.to_owned();
            // The last column gets no padding, so that no line ends with spaces.
            let last = row.len().saturating_sub(1);
            for (column, (text, tone)) in row.iter().enumerate() {
                // Padding stays outside of the colour codes, which have no width on the terminal.
                let gap = widths[column].saturating_sub(text.chars().count());
                let painted = tone.paint(text, colours);
                let _ = match (self.right[column], column == last) {
                    (true, _) => write!(line, "{}{painted}", " ".repeat(gap)),
                    (false, true) => write!(line, "{painted}"),
                    (false, false) => write!(line, "{painted}{}", " ".repeat(gap)),
                };
                if column != last {
                    line.push_str("  ");
                }
            }
            lines.push_str(line.trim_end());
            lines.push('\n');
        }
        lines
    }
}

/// A cell without a colour.
pub fn cell(text: impl Into<String>) -> (String, Tone) {
    (text.into(), Tone::Plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_short() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(grouped), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!(
            [0, 1_999, 120_000, 7_200_000].map(Duration::from_millis).map(span),
            ["0 s", "1 s", "2 min", "2 h"]
        );
        assert_eq!(span(Duration::from_secs(172_800)), "2 d");
        let micros = |count| measured(Duration::from_micros(count));
        assert_eq!([41, 12_340, 999_900].map(micros), ["0.04 ms", "12.3 ms", "1.00 s"]);
        assert_eq!([96, 1536, 12 << 20].map(bytes), ["96 B", "1.5 KiB", "12 MiB"]);
    }

    #[test]
    fn foreign_text_is_sanitised_cut_and_quoted() {
        assert_eq!(shortened("abc", 3), "abc");
        assert_eq!(shortened("ab\u{7}cd", 3), "ab?…");
        let words = ["a-b:1", "", "a b", "it's", "$x"].map(shell_word);
        assert_eq!(words, ["a-b:1", "''", "'a b'", "'it'\\''s'", "'$x'"]);
    }

    #[test]
    fn columns_are_aligned_with_and_without_colours() {
        let mut grid = Grid::new(&["NAME", ">COUNT", "END"]);
        grid.row([cell("long name"), cell("7"), ("a\x1b[2J".to_owned(), Tone::Bad)]);
        let plain = "  NAME       COUNT  END\n  long name      7  a?[2J\n";
        assert_eq!(grid.render("  ", false), plain);
        let painted = grid.render("  ", true);
        assert!(painted.contains("\x1b[31ma?[2J\x1b[0m"), "{painted:?}");
    }
}
