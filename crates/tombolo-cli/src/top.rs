//! `tombolo top`: shows the links and the busiest tables, and redraws them every second.
//!
//! A status has only counters, so each frame computes its rates from the two latest statuses.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use tombolo_node::Status;
use tombolo_node::status::{LinkStatus, TableStatus};

use crate::client::{Api, STATUS_TIMEOUT};
use crate::exit::Exit;
use crate::status::cluster_state_line;
use crate::terminal::{Page, Tone, wants_colours};
use crate::text::{Grid, counted, grouped, measured};
use crate::timeouts::TOP_INTERVAL;

/// Number of tables that are shown when the height of the terminal is not known.
const DEFAULT_TABLE_ROWS: usize = 20;
/// Number of lines besides links and tables: the cluster state, two headings, two empty lines, and
/// two for the cursor.
const OTHER_LINES: usize = 7;

/// Runs `tombolo top`. Without a terminal, prints one frame and exits.
pub fn run(api: &Api) -> Exit {
    let mut before: Option<Status> = None;
    loop {
        let now = api.status(STATUS_TIMEOUT)?;
        if let Some(before) = &before {
            let rest = now.links.len() + OTHER_LINES;
            let lines = height().map_or(DEFAULT_TABLE_ROWS, |lines| lines.saturating_sub(rest));
            let picture = render(before, &now, lines.max(1), wants_colours());
            if !std::io::stdout().is_terminal() {
                picture.print();
                return Ok(ExitCode::SUCCESS);
            }
            picture.fill_screen();
        } else if std::io::stdout().is_terminal() {
            // Rates need two samples, so the first pass only clears the screen.
            Page::new(false).fill_screen();
        }
        before = Some(now);
        thread::sleep(TOP_INTERVAL);
    }
}

fn height() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
    (size.ws_row > 0).then_some(size.ws_row.into())
}

/// Renders one frame, with the rates since `before` and at most `limit` tables.
fn render(before: &Status, now: &Status, limit: usize, colours: bool) -> Page {
    let passed = now.now.duration_since(before.now).unwrap_or_default();
    let seconds = passed.max(Duration::from_millis(1)).as_secs_f64();
    let rate = |now: u64, before: u64| (now.saturating_sub(before) as f64 / seconds).round() as u64;
    // A link or a table that was not there before has no rate yet.
    let traffic = |link: &LinkStatus, ops: fn(&LinkStatus) -> u64| {
        let old = before.links.iter().find(|old| old.peer == link.peer).unwrap_or(link);
        grouped(rate(ops(link), ops(old)))
    };
    let links = Grid::of(&now.links)
        .column("LINK", |link| &link.peer)
        .toned(">LAG OPS", |link| counted(link.lag_ops, Tone::Busy))
        .column(">ROUND TRIP", |link| measured(link.round_trip))
        .column(">SENT/S", |link| traffic(link, |link| link.ops_out))
        .column(">RECEIVED/S", |link| traffic(link, |link| link.ops_in));
    let written = |table: &TableStatus| table.seen.iter().map(|(_, count)| count).sum::<u64>();
    let old: BTreeMap<_, _> = before.tables.iter().map(|it| (&it.name, written(it))).collect();
    let writes = |it: &TableStatus| old.get(&it.name).map_or(0, |old| rate(written(it), *old));
    let mut busiest: Vec<_> = now.tables.iter().collect();
    busiest.sort_by_cached_key(|table| (Reverse(writes(table)), &table.name));
    let tables = Grid::of(busiest.into_iter().take(limit))
        .column("TABLE", |table| &table.name)
        .column(">WRITES/S", |table| grouped(writes(table)))
        .column(">RECORDS", |table| grouped(table.records as u64))
        .toned(">UNRESOLVED", |table| counted(table.conflict_log.unresolved as u64, Tone::Bad));
    let mut page = cluster_state_line(now, colours);
    page.gap().add("", &links.render("", colours)).gap().add("", &tables.render("", colours));
    page
}
