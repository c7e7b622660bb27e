//! Human-readable output: lines, colours, numbers and tables.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write as _};
use std::time::{Duration, SystemTime};

/// Prints a line. Ignores a closed pipe (`tombolo status | head -1`), on which `println!` panics.
pub fn print_line(line: impl AsRef<str>) {
    let _ = writeln!(io::stdout(), "{}", line.as_ref());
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
    /// This tone for a count above 0, and none for 0.
    pub fn unless_zero(self, count: u64) -> Tone {
        if count == 0 { Tone::Plain } else { self }
    }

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

/// A count for a cell, with `tone` unless it is 0.
pub fn counted(count: u64, tone: Tone) -> (String, Tone) {
    (grouped(count), tone.unless_zero(count))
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

/// A table for the terminal, with a row for each item. Each column is as wide as its widest cell.
pub struct Grid<T> {
    items: Vec<T>,
    columns: Vec<Column>,
}

struct Column {
    /// The cells, beginning with the heading.
    cells: Vec<(String, Tone)>,
    width: usize,
    is_right: bool,
}

impl<T: Copy> Grid<T> {
    /// Creates a table without columns.
    pub fn of(items: impl IntoIterator<Item = T>) -> Self {
        Self { items: items.into_iter().collect(), columns: Vec::new() }
    }

    /// Adds a column. A `>` in front of the heading aligns it to the right.
    pub fn column<D: Display>(self, heading: &str, text: impl Fn(T) -> D) -> Self {
        self.toned(heading, |item| (text(item), Tone::Plain))
    }

    /// Adds a column like [`Grid::column`]. Each cell is a text with its tone.
    pub fn toned<D: Display>(mut self, heading: &str, cell: impl Fn(T) -> (D, Tone)) -> Self {
        let mut cells = vec![(heading.trim_start_matches('>').to_owned(), Tone::Faint)];
        for (text, tone) in self.items.iter().copied().map(cell) {
            cells.push((printable(&text.to_string()), tone));
        }
        let width = cells.iter().map(|(text, _)| text.chars().count()).max().unwrap_or(0);
        self.columns.push(Column { cells, width, is_right: heading.starts_with('>') });
        self
    }

    /// Renders the table, with `indent` at the beginning of each line.
    pub fn render(&self, indent: &str, colours: bool) -> String {
        let line = |row: usize| {
            let cell = |column: &Column| {
                let (text, tone) = &column.cells[row];
                // Padding stays outside of the colour codes, which have no width on the terminal.
                let gap = " ".repeat(column.width - text.chars().count());
                let painted = tone.paint(text, colours);
                if column.is_right { gap + &painted } else { painted + &gap }
            };
            let cells: Vec<String> = self.columns.iter().map(cell).collect();
            format!("{indent}{}\n", cells.join("  ").trim_end())
        };
        (0..=self.items.len()).map(line).collect()
    }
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
        let grid = Grid::of([7])
            .column("NAME", |_| "long name")
            .column(">COUNT", |count| count)
            .toned("END", |_| ("a\x1b[2J", Tone::Bad));
        let plain = "  NAME       COUNT  END\n  long name      7  a?[2J\n";
        assert_eq!(grid.render("  ", false), plain);
        let painted = grid.render("  ", true);
        assert!(painted.contains("\x1b[31ma?[2J\x1b[0m"), "{painted:?}");
    }
}
