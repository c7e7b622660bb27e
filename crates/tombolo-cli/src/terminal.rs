//! Prints lines and progress bars, and escapes everything that it prints.
//!
//! Keys, values and node names come from other users and machines. A key that contains a line break
//! or an escape sequence could forge a line of output, or clear the operator's screen. So all
//! commands print through this module, which replaces such characters by `?`. Colours are added
//! only here, from a [`Tone`].
//!
//! The progress bars and the log of `tombolo serve` do their own writing, and escape their text
//! with [`printable`].
//!
//! # Progress bars
//!
//! `indicatif` draws progress bars at the bottom of a terminal. If stdout is a pipe or a file,
//! nothing is drawn. While a bar is visible, print other lines with `print_note`, so that they do
//! not mix with the bar.

use std::fmt::{self, Display, Write as _};
use std::io::{self, IsTerminal, Read, Write as _};
use std::ops::Deref;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{LazyLock, Mutex, Once, PoisonError};
use std::thread;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};

use crate::text::{bytes, grouped, span};
use crate::timeouts::REDRAW_INTERVAL;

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

// Progress bars.

/// A bar and its text. `wide_msg` cuts the text at the edge of the terminal, so it never wraps.
const BAR_TEMPLATE: &str = "[{bar:16}] {wide_msg}";

/// All progress bars and status lines that this process currently shows.
static LINES: LazyLock<MultiProgress> =
    LazyLock::new(|| MultiProgress::with_draw_target(ProgressDrawTarget::stdout()));

/// True if stdout is a terminal that can redraw a line.
pub(crate) fn is_shown() -> bool {
    !LINES.is_hidden()
}

/// Prints a permanent line above the progress bars. A line that equals the previous one is skipped,
/// so that retries do not flood the output.
pub(crate) fn print_note(line: impl Display) {
    static LAST: Mutex<String> = Mutex::new(String::new());
    let text = line.to_string();
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if text != *last {
        // `MultiProgress::suspend` would panic once the terminal is closed.
        let _ = LINES.clear();
        print_line(&text);
        *last = text;
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is valid").progress_chars("#.")
}

/// A line of the terminal that is redrawn in place. Dropping the value erases the line.
pub(crate) struct LiveLine(ProgressBar);

impl LiveLine {
    fn new(style: ProgressStyle, total: Option<u64>) -> LiveLine {
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden());
        LiveLine(LINES.add(bar.with_style(style)))
    }

    /// Creates a line of text.
    pub(crate) fn plain() -> LiveLine {
        LiveLine::new(style("{msg}"), None)
    }

    /// Creates a line that has a bar before its text.
    pub(crate) fn with_bar() -> LiveLine {
        LiveLine::new(style(BAR_TEMPLATE), Some(100))
    }

    /// Replaces the text.
    pub(crate) fn show(&self, text: impl Display) {
        self.0.set_message(printable(text));
    }

    /// Sets the length of the bar.
    pub(crate) fn set_percent(&self, percent: u64) {
        self.0.set_position(percent);
    }
}

impl Drop for LiveLine {
    fn drop(&mut self) {
        self.0.finish_and_clear();
        LINES.remove(&self.0);
    }
}

/// The things that a [`Progress`] counts.
#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Bytes,
    Keys,
    /// Strings, and elements of collections.
    Records,
}

impl Unit {
    fn amount(self, count: u64) -> String {
        match self {
            Unit::Bytes => bytes(count),
            Unit::Keys => format!("{} keys", grouped(count)),
            Unit::Records => format!("{} records", grouped(count)),
        }
    }

    fn describe(self, done: u64, total: Option<u64>, rate: u64, left: Duration) -> String {
        let mut parts = vec![match total {
            // `done` can exceed the total, because clients may add data after the total was
            // measured.
            Some(all) => format!("{} % of {}", done.min(all) * 100 / all.max(1), self.amount(all)),
            None => self.amount(done),
        }];
        if done > 0 {
            parts.push(format!("{}/s", self.amount(rate)));
        }
        if done > 0 && total.is_some_and(|all| done < all) {
            parts.push(format!("{} left", span(left.max(Duration::from_secs(1)))));
        }
        parts.join(", ")
    }
}

/// A progress bar with a percentage, a rate and the remaining time.
pub(crate) struct Progress {
    line: LiveLine,
    ticking: Once,
}

impl Progress {
    /// Shows that the work begins. Without a `total`, there is only the amount and the rate.
    pub(crate) fn start(doing: &'static str, unit: Unit, total: Option<u64>) -> Progress {
        let numbers = move |state: &ProgressState, out: &mut dyn fmt::Write| {
            let rate = state.per_sec() as u64;
            let _ = out.write_str(&unit.describe(state.pos(), total, rate, state.eta()));
        };
        let template =
            if total.is_some() { "{msg} [{bar:16}] {numbers}" } else { "{msg}: {numbers}" };
        let line = LiveLine::new(style(template).with_key("numbers", numbers), total);
        line.show(doing);
        Progress { line, ticking: Once::new() }
    }

    /// Adds to the work that is done.
    pub(crate) fn advance(&self, count: u64) {
        if count == 0 {
            return;
        }
        self.line.0.inc(count);
        // The first step is drawn at once. Then a thread draws, so that a stall lowers the rate.
        self.ticking.call_once(|| {
            if is_shown() {
                self.line.0.enable_steady_tick(REDRAW_INTERVAL);
            }
        });
    }

    /// Runs a blocking `request` to a node. On a terminal, another thread meanwhile calls `done` to
    /// get the amount of finished work, until `done` returns `None`.
    pub(crate) fn poll_during<T>(
        self,
        mut done: impl FnMut() -> Option<u64> + Send,
        request: impl FnOnce() -> T,
    ) -> T {
        thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            if is_shown() {
                scope.spawn(move || {
                    while ended.recv_timeout(REDRAW_INTERVAL) == Err(RecvTimeoutError::Timeout)
                        && let Some(done) = done()
                    {
                        self.advance(done.saturating_sub(self.line.0.position()));
                    }
                });
            }
            request()
        })
    }
}

/// A reader that shows its progress in bytes, until it is dropped.
pub(crate) struct ProgressReader<R> {
    input: R,
    progress: Progress,
}

impl<R> ProgressReader<R> {
    /// Begins to read `input`, whose length is `total`.
    pub(crate) fn start(doing: &'static str, input: R, total: Option<u64>) -> ProgressReader<R> {
        ProgressReader { input, progress: Progress::start(doing, Unit::Bytes, total) }
    }
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.progress.advance(count as u64);
        Ok(count)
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

    #[test]
    fn the_time_left_is_shown_only_while_it_is_known() {
        let text = |done, total| Unit::Keys.describe(done, total, 50, Duration::from_secs(30));
        assert_eq!(text(0, Some(2_000)), "0 % of 2,000 keys");
        assert_eq!(text(500, Some(2_000)), "25 % of 2,000 keys, 50 keys/s, 30 s left");
        assert_eq!(text(2_100, Some(2_000)), "100 % of 2,000 keys, 50 keys/s");
        assert_eq!(text(500, None), "500 keys, 50 keys/s");
    }
}
