//! `tombolo status` and `tombolo tables`: fetch the status of one node and print it.
//!
//! People read the output of `tombolo status`, and scripts read its exit status. Scripts ask
//! different questions, so `--check` selects the [`StatusCheck`] that the exit status reports. For
//! example, suppose that n3 is down. A rolling upgrade must stop, so the default check, `healthy`,
//! fails on n1. A container runtime must not restart n1, so `synced` and `alive` still pass there.
//!
//! The output is the same for every check. `--wait` delays the output until the check passes.

mod render;
#[cfg(test)]
mod tests;
mod wait;

use std::process::ExitCode;

use tombolo_node::Status;
use tombolo_node::status::ClusterState;

use crate::args::{StatusArgs, StatusCheck};
use crate::client::{Api, ApiError, STATUS_WITHIN};
use crate::exit::{Exit, status_of};
use crate::terminal::{print_json, wants_colours};
use wait::WaitDisplay;

pub use render::{held, render, verdict_line};

/// Runs `tombolo status`. The exit status is 0 if the check passes, 1 if the check fails, and 2 if
/// the node does not reply.
pub fn run(api: &Api, args: &StatusArgs) -> Exit {
    let (json, view) = if args.wait { fetch_until_passed(api, args)? } else { fetch(api)? };
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_json(&json);
    } else {
        render(&view, wants_colours()).print();
    }
    Ok(status_of(passes(args.check, &view)))
}

/// Runs `tombolo tables`.
pub fn tables(api: &Api) -> Exit {
    render::all_tables(&api.status(STATUS_WITHIN)?, wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Returns the node's status twice: as the JSON that the node sent, and parsed.
fn fetch(api: &Api) -> Result<(String, Status), ApiError> {
    let json = api.status_text(STATUS_WITHIN)?;
    let view = api.parsed(&json)?;
    Ok((json, view))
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
            Ok((json, view)) if passes(args.check, &view) => return Ok((json, view)),
            Ok((_, view)) => display.show_status(&view),
            Err(error) if args.check == StatusCheck::Alive => display.show_error(&error),
            Err(error) => return Err(error),
        }
        std::thread::sleep(display.poll_interval());
    }
}

/// Returns true if a node that replied with `view` passes `check`.
fn passes(check: StatusCheck, view: &Status) -> bool {
    match check {
        StatusCheck::Alive => true,
        // A node that has not joined its cluster yet may know no table at all.
        StatusCheck::Synced => !view.tables.is_empty() && view.tables.iter().all(render::is_synced),
        StatusCheck::Healthy => {
            matches!(view.cluster_state, ClusterState::Healthy | ClusterState::Alone)
                && !render::has_fault(view)
        }
    }
}
