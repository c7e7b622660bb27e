//! The commands for tables that wait to be merged: `tombolo preview`, `approve` and `choose`.

mod rehearsal;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use anyhow::bail;
use serde_json::json;

use crate::args::{PreviewArgs, TableArgs};
use crate::client::{Api, STATUS_WITHIN};
use crate::exit::Exit;
use crate::terminal::{print_line, wants_colours};

/// Runs `tombolo preview`.
pub fn preview(api: &Api, args: &PreviewArgs) -> Exit {
    let view = api.status(STATUS_WITHIN)?;
    let table = args.table.as_deref();
    // Without this check, a misspelt name would look like a table with nothing to merge.
    if let Some(name) = table
        && view.tables.iter().all(|table| table.name != name)
    {
        let known: Vec<&str> = view.tables.iter().map(|table| table.name.as_str()).collect();
        bail!("there is no table {name}. There are {}", known.join(", "));
    }
    rehearsal::render(&view, table, &api.hint(), wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo approve`.
pub fn approve(api: &Api, args: &TableArgs) -> Exit {
    let done =
        "merges with the islands that it was kept apart from, each key by the table's policy";
    held(api, args, "tables/approve", done)
}

/// Runs `tombolo choose`.
pub fn choose(api: &Api, args: &TableArgs) -> Exit {
    let done = "takes the content of this node's side on every node soon; what the other side \
                changed alone is in the ledger";
    held(api, args, "tables/choose", done)
}

fn held(api: &Api, args: &TableArgs, path: &str, done: &str) -> Exit {
    api.post(path, &json!({ "name": args.table }))?;
    print_line(format!("table {} {done}", args.table));
    print_line(format!("watch: tombolo status{}", api.hint()));
    Ok(ExitCode::SUCCESS)
}
