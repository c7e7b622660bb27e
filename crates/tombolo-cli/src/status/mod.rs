//! `tombolo status`: fetches the status of one node and prints it.

mod render;
#[cfg(test)]
mod tests;

use std::process::ExitCode;
use std::time::Duration;

use tombolo::Status;
use tombolo::status::Verdict;
use tombolo_server::http::view::ErrorView;

use crate::args::StatusArgs;
use crate::client;
use crate::text::{print_error, print_line, wants_colours};

pub use render::{render, verdict_line};

const PATIENCE: Duration = Duration::from_secs(5);

/// Runs `tombolo status`. Exit status: 0 for a cluster that is whole or a node that is alone, 1 for
/// any other state of the cluster, 2 if no node answers.
pub fn run(args: &StatusArgs) -> ExitCode {
    let address = client::dialled(&args.node.http);
    let (text, view) = match ask(&address, PATIENCE) {
        Ok(answer) => answer,
        Err(error) => {
            print_error(error);
            return ExitCode::from(2);
        }
    };
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_line(text.trim_end());
    } else {
        print_line(render(&view, wants_colours()).trim_end());
    }
    ExitCode::from(u8::from(!is_whole(&view)))
}

/// Fetches the status of the node at `address`. Returns it as text and parsed.
///
/// # Errors
///
/// A message for the operator that says what to do.
pub fn ask(address: &str, patience: Duration) -> Result<(String, Status), String> {
    let answer = client::request(address, "GET", "/api/v1/status", patience).map_err(|error| {
        format!(
            "no node answers at {address}: {error}. Is `tombolo serve` running, and is {address} \
             its --http address? Name another one with --http HOST:PORT"
        )
    })?;
    // A node explains every refusal in JSON.
    if let Ok(refusal) = serde_json::from_str::<ErrorView>(&answer.body) {
        return Err(refusal.error);
    }
    let view = serde_json::from_str(&answer.body);
    match view {
        Ok(view) if answer.code == 200 => Ok((answer.body, view)),
        _ => Err(format!(
            "what answers at {address} is no node of this version (HTTP {}). Name the node's \
             --http address with --http HOST:PORT",
            answer.code
        )),
    }
}

/// True if the node can reach all members. A node without other members counts as whole.
pub fn is_whole(view: &Status) -> bool {
    matches!(view.verdict, Verdict::Whole | Verdict::Alone)
}
