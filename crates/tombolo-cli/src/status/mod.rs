//! `tombolo status` and `tombolo tables`: fetch the status of one node and print it.
//!
//! People read the output of `tombolo status`, and scripts read its exit status. Scripts ask
//! different questions, so `--check` selects the [`StatusCheck`] that the exit status reports. For
//! example, suppose that n3 is down. A rolling upgrade must stop, so the default check, `healthy`,
//! fails on n1. A container runtime must not restart n1, so `synced` and `alive` still pass there.
//!
//! The output is the same for every check. `--wait` delays the output until the check passes.
//!
//! # Progress during `--wait`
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

mod render;

pub use render::{blocked_peers, cluster_state_line, render};

use std::process::ExitCode;
use std::time::Duration;

use tombolo_node::Status;
use tombolo_node::status::{ClusterState, TableStatus};

use crate::args::{StatusArgs, StatusCheck};
use crate::client::{Api, ApiError, STATUS_TIMEOUT};
use crate::exit::{Exit, status_of};
use crate::progress::{self, LiveLine};
use crate::terminal::{print_json, print_line, wants_colours};
use crate::text::shortened;
use crate::timeouts::{REDRAW_INTERVAL, WAIT_LOG_INTERVAL};
use render::{sorted_tables, sync_percent};

/// Longer table names are cut, so that the progress of a table fits on one line.
const MAX_NAME_WIDTH: usize = 32;

/// Runs `tombolo status`. The exit status is 0 if the check passes, 1 if the check fails, and 2 if
/// the node does not reply.
pub fn run(api: &Api, args: &StatusArgs) -> Exit {
    let (json, status) = if args.wait { fetch_until_passed(api, args)? } else { fetch(api)? };
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_json(&json);
    } else {
        render(&status, wants_colours()).print();
    }
    Ok(status_of(passes(args.check, &status)))
}

/// Runs `tombolo tables`.
pub fn tables(api: &Api) -> Exit {
    render::all_tables(&api.status(STATUS_TIMEOUT)?, wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Returns the node's status twice: as the JSON that the node sent, and parsed.
fn fetch(api: &Api) -> Result<(String, Status), ApiError> {
    let json = api.status_text(STATUS_TIMEOUT)?;
    let status = api.parsed(&json)?;
    Ok((json, status))
}

/// Polls the node, and returns the first status that passes the check.
///
/// A node that does not reply ends the wait with an error. Otherwise a script would hang forever
/// on a node that crashed during its sync. The exception is the check `alive`, where a reply is
/// the very thing that the caller waits for.
fn fetch_until_passed(api: &Api, args: &StatusArgs) -> Result<(String, Status), ApiError> {
    let mut display = WaitDisplay::new(args.json);
    loop {
        match fetch(api) {
            Ok((json, status)) if passes(args.check, &status) => return Ok((json, status)),
            Ok((_, status)) => display.show_status(&status),
            Err(error) if args.check == StatusCheck::Alive => display.show_error(&error),
            Err(error) => return Err(error),
        }
        std::thread::sleep(display.poll_interval());
    }
}

/// Returns true if a node that replied with `status` passes `check`.
fn passes(check: StatusCheck, status: &Status) -> bool {
    match check {
        StatusCheck::Alive => true,
        // A node that has not joined its cluster yet may know no table at all.
        StatusCheck::Synced => {
            !status.tables.is_empty() && status.tables.iter().all(render::is_synced)
        }
        StatusCheck::Healthy => {
            matches!(status.cluster_state, ClusterState::Healthy | ClusterState::Alone)
                && !render::has_fault(status)
        }
    }
}

/// The destination of the progress, and the lines that are currently shown there.
enum WaitDisplay {
    Terminal { notes: Vec<LiveLine>, bars: Vec<LiveLine> },
    Log { previous: Vec<String> },
    Hidden,
}

impl WaitDisplay {
    fn new(is_json: bool) -> WaitDisplay {
        if is_json {
            WaitDisplay::Hidden
        } else if progress::is_shown() {
            WaitDisplay::Terminal { notes: Vec::new(), bars: Vec::new() }
        } else {
            WaitDisplay::Log { previous: Vec::new() }
        }
    }

    /// Returns the time to sleep before the next request for the status.
    fn poll_interval(&self) -> Duration {
        if matches!(self, WaitDisplay::Terminal { .. }) {
            REDRAW_INTERVAL
        } else {
            WAIT_LOG_INTERVAL
        }
    }

    /// Shows a status that does not pass the check yet.
    fn show_status(&mut self, status: &Status) {
        self.show(wait_notes(status), table_rows(status));
    }

    /// Shows why the last request for the status failed.
    fn show_error(&mut self, error: &ApiError) {
        self.show(vec![format!("waiting: {error}")], Vec::new());
    }

    fn show(&mut self, texts: Vec<String>, rows: Vec<(u64, String)>) {
        match self {
            WaitDisplay::Terminal { notes, bars } => {
                // A new line is drawn at the bottom, but a new note belongs above the bars.
                if notes.len() < texts.len() {
                    bars.clear();
                }
                notes.resize_with(texts.len(), LiveLine::plain);
                bars.resize_with(rows.len(), LiveLine::with_bar);
                notes.iter().zip(texts).for_each(|(note, text)| note.show(text));
                for (bar, (percent, text)) in bars.iter().zip(rows) {
                    bar.set_percent(percent);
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
fn wait_notes(status: &Status) -> Vec<String> {
    let mut notes = vec![cluster_state_line(status, false).trim_end().to_owned()];
    if render::has_fault(status) {
        notes.extend(render::warnings(status));
    }
    notes
}

/// Returns, for each table, the percentage of its records that have arrived and its line of text.
fn table_rows(status: &Status) -> Vec<(u64, String)> {
    let tables = sorted_tables(status);
    let longest = tables.iter().map(|table| table.name.chars().count()).max().unwrap_or(0);
    let width = longest.min(MAX_NAME_WIDTH);
    let row = |table: &TableStatus| {
        let name = shortened(&table.name, MAX_NAME_WIDTH);
        let (state, _) = render::state(table);
        (sync_percent(table), format!("{name:width$}  {state}"))
    };
    tables.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests;
