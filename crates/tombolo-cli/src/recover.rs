//! `tombolo recover`: restarts the strict tables after a majority of their voters is permanently
//! lost.

use std::process::ExitCode;

use anyhow::ensure;
use serde_json::json;
use tombolo_server::http::view::RecoveredView;

use crate::args::RecoverArgs;
use crate::client::Api;
use crate::exit::Exit;
use crate::terminal::print_line;
use crate::usage_error::UsageError;

const WARNING: &str = "nothing was done, because a recovery can lose acknowledged writes.\nIt \
                       restarts all strict tables from this node's log. Writes that only the other \
                       voters had are lost: a lock can get a second holder, an id can be issued \
                       twice, and a job can be lost or run again.\nIf the other voters are only \
                       cut off by a network partition, or can restart with their data directories, \
                       bring them back instead.\nIf they are permanently lost, make sure that they \
                       are switched off, and repeat this command with --yes";

/// Runs `tombolo recover`.
pub fn recover(api: &Api, args: &RecoverArgs) -> Exit {
    ensure!(args.yes, UsageError(WARNING.to_owned()));
    let response = api.post("strict/recover", &json!({ "accept_loss": true }))?;
    print_line(api.parsed::<RecoveredView>(&response)?.recovered);
    Ok(ExitCode::SUCCESS)
}
