use std::io::IsTerminal;
use std::thread;
use std::time::Duration;

use tombolo::Status;
use tombolo::status::{ProgressStatus, TableStatus};

use crate::args::ProgressArgs;
use crate::client::{Api, STATUS_WITHIN};
use crate::exit::{Exit, status_of};
use crate::status::{held, how_far, in_order};
use crate::terminal::{Page, print_line};
use crate::text::{grouped, shortened};

/// Interval for redrawing the progress on a terminal.
const DRAW_EVERY: Duration = Duration::from_millis(200);
/// Interval for printing lines when the output is not a terminal.
const TELL_EVERY: Duration = Duration::from_secs(1);
/// Width of a progress bar in characters.
const BAR: u64 = 24;

/// Runs `tombolo join-progress`. Exit status: 0 once all tables are complete, 1 with `--once` if
/// they are not, 2 if no node answers.
pub fn run(api: &Api, args: &ProgressArgs) -> Exit {
    let draws = std::io::stdout().is_terminal() && !args.once;
    let mut last: Vec<String> = Vec::new();
    loop {
        let view = api.status(STATUS_WITHIN)?;
        // Bars are drawn only on a terminal, where they can be redrawn. In a log they would pile
        // up.
        let lines = lines(&view, draws);
        if draws {
            let mut page = Page::new(false);
            lines.iter().fold(&mut page, Page::line).replace_lines(last.len());
        } else {
            // Unchanged lines are left out, because they would only fill a log.
            lines.iter().filter(|line| !last.contains(line)).for_each(print_line);
        }
        if is_complete(&view) || args.once {
            return Ok(status_of(is_complete(&view)));
        }
        last = lines;
        thread::sleep(if draws { DRAW_EVERY } else { TELL_EVERY });
    }
}

pub(super) fn is_complete(view: &Status) -> bool {
    !view.tables.is_empty() && view.tables.iter().all(|table| table.complete && table.writable)
}

/// One line for each table, with a progress bar if `bars` is set.
pub(super) fn lines(view: &Status, bars: bool) -> Vec<String> {
    if view.tables.is_empty() {
        return vec![format!("{}: no table is there yet", view.name)];
    }
    let tables = in_order(view);
    let width = tables.iter().map(|table| table.name.chars().count()).max().unwrap_or(0).min(32);
    let line = |table: &&TableStatus| {
        let name = shortened(&table.name, 32);
        let bar = if bars { bar(table) + "  " } else { String::new() };
        format!("{name:width$}  {bar}{}", state(table))
    };
    tables.iter().map(line).collect()
}

/// Share of a table's records that have arrived, in per cent.
fn percent(progress: &ProgressStatus) -> u64 {
    // The announced number can grow during a sync. 100 % is only shown once the table is complete.
    let received = progress.received.min(progress.expected);
    (u128::from(received) * 100 / u128::from(progress.expected.max(1))).min(99) as u64
}

fn bar(table: &TableStatus) -> String {
    let percent = match &table.progress {
        _ if table.complete && table.writable => 100,
        Some(progress) => percent(progress),
        None => 0,
    };
    let full = (percent * BAR / 100) as usize;
    format!("[{}{}]", "#".repeat(full), ".".repeat(BAR as usize - full))
}

fn state(table: &TableStatus) -> String {
    let apart = if table.held.is_empty() {
        String::new()
    } else {
        format!(", kept apart from {}", held(table))
    };
    if table.complete && table.writable {
        return format!("complete, {} records{apart}", grouped(table.records as u64));
    }
    let Some(progress) = &table.progress else {
        let whom = if table.missing.is_empty() { "its peers" } else { &table.missing.join(", ") };
        return format!("waits for {whom}{apart}");
    };
    format!("{:2} %, {}{apart}", percent(progress), how_far(progress))
}
