//! Formats numbers, times and tables for the output of the command line.
//!
//! The subcommands share these functions, so that a quantity looks the same everywhere. For
//! example, [`span`] shows 200 seconds as `3 min`. The results are meant for people, and may be
//! rounded or shortened.

use std::fmt::Display;
use std::time::{Duration, SystemTime};

use crate::terminal::{Page, Tone};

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

/// Cuts a text after `limit` characters, and marks the cut with `…`.
pub fn shortened(text: &str, limit: usize) -> String {
    // Cut at a character boundary, because slicing inside a character would panic.
    match text.char_indices().nth(limit) {
        Some((end, _)) => text[..end].to_owned() + "…",
        None => text.to_owned(),
    }
}

/// Returns "Did you mean …?" with the name in `known` that is most similar to the mistyped `name`.
///
/// A name that only adds a suffix comes first: `node-1` suggests `node-1-7381`, not `node-2`.
pub fn suggestion<'k>(name: &str, known: impl IntoIterator<Item = &'k str>) -> Option<String> {
    const MIN_SIMILARITY: f64 = 0.7;
    let score = |other: &str| {
        let suffix = other.strip_prefix(name).filter(|suffix| suffix.starts_with(['-', '.', '_']));
        if suffix.is_some() { 1.0 } else { strsim::jaro(name, other) }
    };
    let best = known.into_iter().max_by(|a, b| score(a).total_cmp(&score(b)))?;
    (score(best) > MIN_SIMILARITY).then(|| format!("Did you mean {best}?"))
}

/// Quotes `text` as one word for a shell.
pub fn shell_word(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/,+@%".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.to_owned();
    }
    // A shell has no escapes inside single quotes. So close the quotes, escape the quote, and
    // reopen them.
    format!("'{}'", text.replace('\'', "'\\''"))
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
            cells.push((text.to_string(), tone));
        }
        let width = cells.iter().map(|(text, _)| text.chars().count()).max().unwrap_or(0);
        self.columns.push(Column { cells, width, is_right: heading.starts_with('>') });
        self
    }

    /// Renders the table, with `indent` at the beginning of each line.
    pub fn render(&self, indent: &str, colours: bool) -> Page {
        let mut page = Page::new(colours);
        for row in 0..=self.items.len() {
            page.part(Tone::Plain, indent);
            for column in &self.columns {
                let (text, tone) = &column.cells[row];
                // Padding stays outside of the colour codes, which have no width on the terminal.
                let gap = " ".repeat(column.width - text.chars().count());
                let (before, after) = if column.is_right { (&*gap, "") } else { ("", &*gap) };
                page.part(Tone::Plain, before)
                    .part(*tone, text)
                    .part(Tone::Plain, format!("{after}  "));
            }
            page.gap();
        }
        page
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
    fn only_a_similar_name_is_suggested() {
        let known = ["node-2", "node-1-7381", "node-10-7381", "carts"];
        assert_eq!(suggestion("node-1", known).unwrap(), "Did you mean node-1-7381?");
        assert_eq!(suggestion("crats", known).unwrap(), "Did you mean carts?");
        assert_eq!(suggestion("xyz", known), None);
    }

    #[test]
    fn text_is_cut_and_quoted() {
        assert_eq!(shortened("abc", 3), "abc");
        assert_eq!(shortened("abäcd", 3), "abä…");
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
        assert_eq!(&*grid.render("  ", false), plain);
        let painted = grid.render("  ", true);
        assert!(painted.contains("\x1b[31ma?[2J\x1b[0m"), "{painted:?}");
    }
}
