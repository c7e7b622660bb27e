//! `tombolo status`: fetches the status of one node and prints it. `ping`, `members` and `tables`
//! print a part of it.

mod render;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use tombolo::Status;
use tombolo::status::Verdict;

use crate::args::StatusArgs;
use crate::client::{Api, STATUS_WITHIN};
use crate::exit::{Exit, status_of};
use crate::terminal::{print_json, print_line, wants_colours};

pub use render::{held, how_far, in_order, render, verdict_line};

/// Runs `tombolo status`. Exit status: 0 for a cluster that is whole or a node that is alone, 1 for
/// any other state of the cluster and for a fault, 2 if no node answers.
pub fn run(api: &Api, args: &StatusArgs) -> Exit {
    let text = api.status_text(STATUS_WITHIN)?;
    let view = api.parsed(&text)?;
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_json(&text);
    } else {
        render(&view, wants_colours()).print();
    }
    Ok(status_of(is_whole(&view) && !render::has_fault(&view)))
}

/// Runs `tombolo ping`.
pub fn ping(api: &Api) -> Exit {
    let Status { name, version, .. } = api.status(STATUS_WITHIN)?;
    print_line(format!("{name} answers at {}, with release {version}", api.address()));
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo members`.
pub fn members(api: &Api) -> Exit {
    render::members(&api.status(STATUS_WITHIN)?).render("", wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo tables`.
pub fn tables(api: &Api) -> Exit {
    render::all_tables(&api.status(STATUS_WITHIN)?, wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// True if the node can reach all members. A node without other members counts as whole.
pub fn is_whole(view: &Status) -> bool {
    matches!(view.verdict, Verdict::Whole | Verdict::Alone)
}
