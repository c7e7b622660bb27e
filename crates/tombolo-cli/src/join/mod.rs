//! The commands for tables that wait to be merged: `tombolo preview`, `approve` and `choose`.

mod rehearsal;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use anyhow::bail;

use crate::args::{PreviewArgs, TableArgs};
use crate::client::{Api, STATUS_WITHIN};
use crate::exit::Exit;
use crate::tables::post_to_table;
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
        bail!("there is no table {name}. The tables are: {}", known.join(", "));
    }
    rehearsal::render(&view, table, &api.hint(), wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo approve`.
pub fn approve(api: &Api, args: &TableArgs) -> Exit {
    let done = "is now merging with the other side; the table's conflict policy decides each \
                conflict";
    held(api, args, "tables/approve", done)
}

/// Runs `tombolo choose`.
pub fn choose(api: &Api, args: &TableArgs) -> Exit {
    let done = "will have the data of this node's side on every node; the discarded changes of the \
                other side go to the conflict log";
    held(api, args, "tables/choose", done)
}

fn held(api: &Api, args: &TableArgs, path: &str, done: &str) -> Exit {
    post_to_table(api, path, &args.table)?;
    print_line(format!("table {} {done}", args.table));
    print_line(format!("to follow the merge: tombolo status{}", api.hint()));
    Ok(ExitCode::SUCCESS)
}
