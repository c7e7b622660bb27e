//! Prints to stdout and stderr, and escapes everything that it prints.
//!
//! Keys, values and node names come from other users and machines. A key that contains a line break
//! or an escape sequence could forge a line of output, or clear the operator's screen. So all
//! commands print through this module, which replaces such characters by `?`. Colours are added
//! only here, from a [`Tone`].
//!
//! The progress bars and the log of `tombolo serve` do their own writing, and escape their text
//! with [`printable`].

use std::fmt::{self, Display, Write as _};
use std::io::{self, IsTerminal, Write as _};
use std::ops::Deref;

/// True for a control character, or one that changes the direction of text.
pub fn is_unprintable(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}'..='\u{202E}' | '\u{2066}'..='\u{2069}')
}

/// Replaces each character for which [`is_unprintable`] is true by `?`.
pub fn printable(text: impl Display) -> String {
    text.to_string().replace(is_unprintable, "?")
}

/// Ignores a closed pipe (`tombolo status | head -1`), on which `print!` panics.
fn write(bytes: impl AsRef<[u8]>) {
    let _ = io::stdout().write_all(bytes.as_ref());
}

/// Prints one line.
pub fn print_line(line: impl Display) {
    print_fields(&[&line]);
}

/// Prints one line of fields, with tabs between them.
pub fn print_fields(fields: &[&dyn Display]) {
    write(fields.iter().map(printable).collect::<Vec<_>>().join("\t") + "\n");
}

/// Prints JSON. Unprintable characters can occur only inside its strings, so they are written as
/// `\u` escapes.
pub fn print_json(json: &str) {
    let mut text = String::new();
    for letter in json.trim_end().chars() {
        let _ = match is_unprintable(letter) && letter != '\n' {
            true => write!(text, "\\u{:04x}", u32::from(letter)),
            false => text.write_char(letter),
        };
    }
    write(text + "\n");
}

/// Prints a value: exactly for a script, and without escape sequences on a terminal.
pub fn print_value(value: &[u8]) {
    write([&for_output(value, io::stdout().is_terminal())[..], b"\n"].concat());
}

fn for_output(value: &[u8], is_terminal: bool) -> Vec<u8> {
    let is_unprintable = |letter: char| is_unprintable(letter) && !"\n\t".contains(letter);
    match is_terminal {
        true => String::from_utf8_lossy(value).replace(is_unprintable, "?").into_bytes(),
        false => value.to_vec(),
    }
}

/// Prints an error to stderr. Its further lines are indented.
pub fn print_error(error: impl Display) {
    let lines: Vec<String> = error.to_string().lines().map(printable).collect();
    let _ = io::stderr().write_all(format!("tombolo: {}\n", lines.join("\n  ")).as_bytes());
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

    fn code(self) -> Option<u8> {
        match self {
            Tone::Good => Some(32),
            Tone::Busy => Some(33),
            Tone::Bad => Some(31),
            Tone::Faint => Some(2),
            Tone::Strong => Some(1),
            Tone::Plain => None,
        }
    }
}

/// A buffer of lines for the terminal. All text is escaped when it is added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    text: String,
    colours: bool,
}

impl Page {
    /// Creates an empty page, which shows tones only if `colours` is set.
    pub fn new(colours: bool) -> Page {
        Page { text: String::new(), colours }
    }

    /// Adds a part of a line.
    pub fn part(&mut self, tone: Tone, text: impl Display) -> &mut Page {
        let text = printable(text);
        let _ = match tone.code().filter(|_| self.colours) {
            Some(code) => write!(self.text, "\x1b[{code}m{text}\x1b[0m"),
            None => self.text.write_str(&text),
        };
        self
    }

    /// Appends `text` in a tone, and ends the line.
    pub fn toned(&mut self, tone: Tone, text: impl Display) -> &mut Page {
        self.part(tone, text).gap()
    }

    /// Appends `text` without a colour, and ends the line.
    pub fn line(&mut self, text: impl Display) -> &mut Page {
        self.toned(Tone::Plain, text)
    }

    /// Ends the line, or adds an empty one.
    pub fn gap(&mut self) -> &mut Page {
        self.text.truncate(self.text.trim_end_matches(' ').len());
        self.text.push('\n');
        self
    }

    /// Adds the lines of another page, each after `indent`.
    pub fn add(&mut self, indent: &str, other: &Page) -> &mut Page {
        for line in other.lines() {
            self.part(Tone::Plain, indent).text.push_str(line);
            self.gap();
        }
        self
    }

    /// Prints the page.
    pub fn print(&self) {
        write(&self.text);
    }

    /// Prints the page in the place of everything on the screen. Clearing it first would flicker.
    pub fn fill_screen(&self) {
        write(format!("\x1b[H{}\x1b[J\n", self.text.replace('\n', "\x1b[K\n")));
    }
}

impl Deref for Page {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl Display for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_forges_a_line_or_an_escape_sequence() {
        let mut page = Page::new(true);
        page.part(Tone::Bad, "a\x1b[2J").line(" b\nwhole\u{202E}");
        assert_eq!(&*page, "\x1b[31ma?[2J\x1b[0m b?whole?\n");
    }

    #[test]
    fn a_value_is_exact_for_a_script_and_harmless_on_a_terminal() {
        let value = b"a\x1b[2J\xc2\x9b\tb\n\xff";
        assert_eq!(for_output(value, false), value);
        assert_eq!(for_output(value, true), "a?[2J?\tb\n\u{fffd}".as_bytes());
    }
}
