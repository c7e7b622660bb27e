//! The output of an import, which several threads share: lines that stay, and one for the state.

use std::fmt::Display;
use std::io::{self, IsTerminal as _};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::terminal::Page;

static OUTPUT: Mutex<Output> =
    Mutex::new(Output { last: String::new(), is_state: false, at: None });

struct Output {
    last: String,
    /// True if the last line shows the state, so that the next one replaces it on a terminal.
    is_state: bool,
    at: Option<Instant>,
}

impl Output {
    fn get() -> MutexGuard<'static, Output> {
        OUTPUT.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn print(&mut self, line: String, is_state: bool) {
        self.at = Some(Instant::now());
        if line == self.last {
            return;
        }
        let mut page = Page::new(false);
        page.line(&line);
        match self.is_state && io::stdout().is_terminal() {
            true => page.replace_lines(1),
            false => page.print(),
        }
        self.last = line;
        self.is_state = is_state;
    }
}

/// Prints a line that stays, unless it repeats the last one.
pub(super) fn say(line: impl Display) {
    Output::get().print(line.to_string(), false);
}

/// Shows the state, if it has changed and the last line is a second old.
pub(super) fn show(state: impl FnOnce() -> String) {
    let mut output = Output::get();
    if output.at.get_or_insert_with(Instant::now).elapsed() >= Duration::from_secs(1) {
        output.print(state(), true);
    }
}
