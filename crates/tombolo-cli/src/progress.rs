//! Progress bars at the bottom of a terminal, which `indicatif` draws.
//!
//! If stdout is a pipe or a file, nothing is drawn. While a bar is visible, print other lines with
//! [`print_note`], so that they do not mix with the bar.

use std::fmt::{self, Display};
use std::io::{self, Read};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{LazyLock, Mutex, Once, PoisonError};
use std::thread;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};

use crate::terminal::{print_line, printable};
use crate::text::{bytes, grouped, span};
use crate::timeouts::REDRAW_INTERVAL;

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
    fn the_time_left_is_shown_only_while_it_is_known() {
        let text = |done, total| Unit::Keys.describe(done, total, 50, Duration::from_secs(30));
        assert_eq!(text(0, Some(2_000)), "0 % of 2,000 keys");
        assert_eq!(text(500, Some(2_000)), "25 % of 2,000 keys, 50 keys/s, 30 s left");
        assert_eq!(text(2_100, Some(2_000)), "100 % of 2,000 keys, 50 keys/s");
        assert_eq!(text(500, None), "500 keys, 50 keys/s");
    }
}
