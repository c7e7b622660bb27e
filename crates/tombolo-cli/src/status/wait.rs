//! The progress that `tombolo status --wait` shows until its check passes.
//!
//! The progress consists of notes that say why the wait goes on, and of one line for each table:
//!
//! ```text
//! joining: n3 has not joined a cluster yet
//! [######..........] carts    syncing: 41 %, about 3 s left, 41,200 of 100,000 records from n2
//! [################] default  complete
//! ```
//!
//! On a terminal, the lines are redrawn in place and erased when the wait ends. A pipe or a log
//! file gets no bars, and gets a line only when the line has changed. With `--json`, no progress is
//! shown, so that the output is a single JSON document.

use std::time::Duration;

use tombolo_node::Status;
use tombolo_node::status::TableStatus;

use super::render::{self, in_order, sync_percent, verdict_line};
use crate::client::ApiError;
use crate::progress::{self, DRAW_EVERY, Line};
use crate::terminal::print_line;
use crate::text::shortened;

/// Interval between two requests for the status when no bars are drawn.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Longer table names are cut, so that the progress of a table fits on one line.
const MAX_NAME_WIDTH: usize = 32;

/// The destination of the progress, and the lines that are currently shown there.
pub(super) enum WaitDisplay {
    Terminal { notes: Vec<Line>, bars: Vec<Line> },
    Log { previous: Vec<String> },
    Hidden,
}

impl WaitDisplay {
    pub(super) fn new(is_json: bool) -> WaitDisplay {
        if is_json {
            WaitDisplay::Hidden
        } else if progress::is_shown() {
            WaitDisplay::Terminal { notes: Vec::new(), bars: Vec::new() }
        } else {
            WaitDisplay::Log { previous: Vec::new() }
        }
    }

    /// Returns the time to sleep before the next request for the status.
    pub(super) fn poll_interval(&self) -> Duration {
        if matches!(self, WaitDisplay::Terminal { .. }) { DRAW_EVERY } else { LOG_INTERVAL }
    }

    /// Shows a status that does not pass the check yet.
    pub(super) fn show_status(&mut self, view: &Status) {
        self.show(notes(view), table_rows(view));
    }

    /// Shows why the last request for the status failed.
    pub(super) fn show_error(&mut self, error: &ApiError) {
        self.show(vec![format!("waiting: {error}")], Vec::new());
    }

    fn show(&mut self, texts: Vec<String>, rows: Vec<(u64, String)>) {
        match self {
            WaitDisplay::Terminal { notes, bars } => {
                // A new line is drawn at the bottom, but a new note belongs above the bars.
                if notes.len() < texts.len() {
                    bars.clear();
                }
                notes.resize_with(texts.len(), Line::plain);
                bars.resize_with(rows.len(), Line::with_bar);
                notes.iter().zip(texts).for_each(|(note, text)| note.show(text));
                for (bar, (percent, text)) in bars.iter().zip(rows) {
                    bar.fill(percent);
                    bar.show(text);
                }
            }
            WaitDisplay::Log { previous } => {
                let mut lines = texts;
                lines.extend(rows.into_iter().map(|(_, text)| text));
                lines.iter().filter(|line| !previous.contains(line)).for_each(print_line);
                *previous = lines;
            }
            WaitDisplay::Hidden => {}
        }
    }
}

/// Returns the cluster state. If there is a fault, the warnings follow, because the cluster state
/// alone can be `healthy` while, for example, an expected node is missing.
pub(super) fn notes(view: &Status) -> Vec<String> {
    let mut notes = vec![verdict_line(view, false).trim_end().to_owned()];
    if render::has_fault(view) {
        notes.extend(render::remarks(view));
    }
    notes
}

/// Returns, for each table, the percentage of its records that have arrived and its line of text.
pub(super) fn table_rows(view: &Status) -> Vec<(u64, String)> {
    let tables = in_order(view);
    let longest = tables.iter().map(|table| table.name.chars().count()).max().unwrap_or(0);
    let width = longest.min(MAX_NAME_WIDTH);
    let row = |table: &TableStatus| {
        let name = shortened(&table.name, MAX_NAME_WIDTH);
        let (state, _) = render::state(table);
        (sync_percent(table), format!("{name:width$}  {state}"))
    };
    tables.into_iter().map(row).collect()
}
