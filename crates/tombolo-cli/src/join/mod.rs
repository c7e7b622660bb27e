//! The commands for tables that wait to be merged: `tombolo preview`, `approve` and `choose`.

mod rehearsal;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use anyhow::bail;

use crate::args::{PreviewArgs, TableArgs};
use crate::client::{Api, STATUS_TIMEOUT};
use crate::exit::Exit;
use crate::tables::post_to_table;
use crate::terminal::{print_line, wants_colours};

/// Runs `tombolo preview`.
pub fn preview(api: &Api, args: &PreviewArgs) -> Exit {
    let status = api.status(STATUS_TIMEOUT)?;
    let table = args.table.as_deref();
    // Without this check, a misspelt name would look like a table with nothing to merge.
    if let Some(name) = table
        && status.tables.iter().all(|table| table.name != name)
    {
        let known: Vec<&str> = status.tables.iter().map(|table| table.name.as_str()).collect();
        bail!("there is no table {name}. The tables are: {}", known.join(", "));
    }
    rehearsal::render(&status, table, &api.hint(), wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo approve`.
pub fn approve(api: &Api, args: &TableArgs) -> Exit {
    let done = "is now merging with the other side; the table's conflict policy decides each \
                conflict";
    decide_merge(api, args, "tables/approve", done)
}

/// Runs `tombolo choose`.
pub fn choose(api: &Api, args: &TableArgs) -> Exit {
    let done = "will have the data of this node's side on every node; the discarded changes of the \
                other side go to the conflict log";
    decide_merge(api, args, "tables/choose", done)
}

fn decide_merge(api: &Api, args: &TableArgs, path: &str, done: &str) -> Exit {
    post_to_table(api, path, &args.table)?;
    print_line(format!("table {} {done}", args.table));
    print_line(format!("to follow the merge: tombolo status{}", api.hint()));
    Ok(ExitCode::SUCCESS)
}
