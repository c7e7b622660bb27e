//! `tombolo top`: the cluster, its links and its busiest tables, drawn anew every second.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use tombolo::Status;

use crate::client::{Api, STATUS_WITHIN};
use crate::exit::Exit;
use crate::status::verdict_line;
use crate::text::{Grid, Tone, cell, grouped, measured, print_line, wants_colours};

const PAUSE: Duration = Duration::from_secs(1);
/// Number of tables that are shown when the height of the terminal is not known.
const TABLES: usize = 20;
/// Number of lines besides links and tables: the verdict, two headings, two empty lines, and two
/// for the cursor.
const OTHER_LINES: usize = 7;

/// Runs `tombolo top`. Without a terminal, prints one frame and exits.
pub fn run(api: &Api) -> Exit {
    let mut before: Option<Status> = None;
    loop {
        let now = api.status(STATUS_WITHIN)?;
        if let Some(before) = &before {
            let rest = now.links.len() + OTHER_LINES;
            let lines = height().map_or(TABLES, |lines| lines.saturating_sub(rest));
            let picture = render(before, &now, lines.max(1), wants_colours());
            if !std::io::stdout().is_terminal() {
                print_line(picture.trim_end());
                return Ok(ExitCode::SUCCESS);
            }
            // Redraw from the top left, clearing the rest of each line and everything below.
            // Clearing the whole screen first would flicker.
            print_line(format!("\x1b[H{}\x1b[J", picture.replace('\n', "\x1b[K\n")));
        } else if std::io::stdout().is_terminal() {
            // Rates need two samples, so the first pass only clears the screen.
            print_line("\x1b[2J");
        }
        before = Some(now);
        thread::sleep(PAUSE);
    }
}

fn height() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
    (size.ws_row > 0).then_some(size.ws_row.into())
}

/// Renders one frame, with the rates since `before` and at most `most` tables.
fn render(before: &Status, now: &Status, most: usize, colours: bool) -> String {
    let passed = now.now.duration_since(before.now).unwrap_or_default();
    let seconds = passed.max(Duration::from_millis(1)).as_secs_f64();
    let rate = |now: u64, before: u64| (now.saturating_sub(before) as f64 / seconds).round() as u64;
    let mut links = Grid::new(&["LINK", ">BEHIND", ">ROUND TRIP", ">SENT/S", ">RECEIVED/S"]);
    for link in &now.links {
        let old = before.links.iter().find(|old| old.peer == link.peer).unwrap_or(link);
        links.row([
            cell(&link.peer),
            (grouped(link.lag_ops), if link.lag_ops > 0 { Tone::Busy } else { Tone::Plain }),
            cell(measured(link.round_trip)),
            cell(grouped(rate(link.ops_out, old.ops_out))),
            cell(grouped(rate(link.ops_in, old.ops_in))),
        ]);
    }
    let written = |status: &Status| -> BTreeMap<String, u64> {
        let count = |seen: &[(String, u64)]| seen.iter().map(|(_, count)| count).sum();
        status.tables.iter().map(|table| (table.name.clone(), count(&table.seen))).collect()
    };
    let old = written(before);
    let new = written(now);
    let mut busiest: Vec<_> = now
        .tables
        .iter()
        .map(|table| {
            let count = new[&table.name];
            // A table that was not there before has no rate yet.
            (rate(count, old.get(&table.name).copied().unwrap_or(count)), table)
        })
        .collect();
    busiest.sort_by(|(one, a), (other, b)| other.cmp(one).then_with(|| a.name.cmp(&b.name)));
    let mut tables = Grid::new(&["TABLE", ">WRITES/S", ">RECORDS", ">TO DECIDE"]);
    for (rate, table) in busiest.into_iter().take(most) {
        let undecided = table.ledger.undecided as u64;
        tables.row([
            cell(&table.name),
            cell(grouped(rate)),
            cell(grouped(table.records as u64)),
            (grouped(undecided), if undecided > 0 { Tone::Bad } else { Tone::Plain }),
        ]);
    }
    let verdict = verdict_line(now, colours);
    format!("{verdict}\n\n{}\n{}", links.render("", colours), tables.render("", colours))
}
