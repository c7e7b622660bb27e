use std::thread;
use std::time::Duration;

use tombolo::Status;
use tombolo::status::TableStatus;

use crate::args::ProgressArgs;
use crate::client::{Api, STATUS_WITHIN};
use crate::exit::{Exit, status_of};
use crate::progress::{self, DRAW_EVERY, Line};
use crate::status::{held, how_far, in_order};
use crate::terminal::print_line;
use crate::text::{grouped, shortened};

/// Interval for printing lines when the output is not a terminal.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// Runs `tombolo join-progress`. Exit status: 0 once all tables are complete, 1 with `--once` if
/// they are not, 2 if no node answers.
pub fn run(api: &Api, args: &ProgressArgs) -> Exit {
    let mut bars: Vec<Line> = Vec::new();
    let mut last: Vec<(u64, String)> = Vec::new();
    loop {
        let view = api.status(STATUS_WITHIN)?;
        let ends = is_complete(&view) || args.once;
        let rows = rows(&view);
        if progress::is_shown() && !ends {
            bars.resize_with(rows.len(), Line::with_bar);
            for (bar, (share, text)) in bars.iter().zip(rows) {
                bar.fill(share);
                bar.show(text);
            }
            thread::sleep(DRAW_EVERY);
            continue;
        }
        bars.clear();
        // Unchanged lines are left out, because they would only fill a log.
        rows.iter().filter(|row| !last.contains(*row)).for_each(|(_, text)| print_line(text));
        if ends {
            return Ok(status_of(is_complete(&view)));
        }
        last = rows;
        thread::sleep(TELL_EVERY);
    }
}

pub(super) fn is_complete(view: &Status) -> bool {
    !view.tables.is_empty() && view.tables.iter().all(|table| table.complete && table.writable)
}

/// One line for each table, after the share that has arrived.
pub(super) fn rows(view: &Status) -> Vec<(u64, String)> {
    if view.tables.is_empty() {
        return vec![(0, format!("{}: no table is there yet", view.name))];
    }
    let tables = in_order(view);
    let width = tables.iter().map(|table| table.name.chars().count()).max().unwrap_or(0).min(32);
    let line = |table: &&TableStatus| {
        let name = shortened(&table.name, 32);
        (percent(table), format!("{name:width$}  {}", state(table)))
    };
    tables.iter().map(line).collect()
}

/// Share of a table's records that have arrived, in per cent.
fn percent(table: &TableStatus) -> u64 {
    if table.complete && table.writable {
        return 100;
    }
    let Some(progress) = &table.progress else { return 0 };
    // The announced number can grow during a sync. 100 % is only shown once the table is complete.
    let received = progress.received.min(progress.expected);
    (u128::from(received) * 100 / u128::from(progress.expected.max(1))).min(99) as u64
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
    format!("{:2} %, {}{apart}", percent(table), how_far(progress))
}
