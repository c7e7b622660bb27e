//! `tombolo status`: fetches the status of one node and prints it.

mod render;
#[cfg(test)]
mod tests;

use tombolo::Status;
use tombolo::status::{StrictStatus, Verdict};

use crate::args::StatusArgs;
use crate::client::{Api, STATUS_WITHIN};
use crate::exit::{Exit, status_of};
use crate::terminal::{print_json, wants_colours};

pub use render::{held, how_far, in_order, render, verdict_line};

/// Runs `tombolo status`. Exit status: 0 for a cluster that is whole or a node that is alone, 1 for
/// any other state of the cluster and for a fault of strict tables, 2 if no node answers.
pub fn run(api: &Api, args: &StatusArgs) -> Exit {
    let text = api.status_text(STATUS_WITHIN)?;
    let view = api.parsed(&text)?;
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_json(&text);
    } else {
        render(&view, wants_colours()).print();
    }
    Ok(status_of(is_whole(&view) && !view.strict.as_ref().is_some_and(StrictStatus::has_fault)))
}

/// True if the node can reach all members. A node without other members counts as whole.
pub fn is_whole(view: &Status) -> bool {
    matches!(view.verdict, Verdict::Whole | Verdict::Alone)
}
