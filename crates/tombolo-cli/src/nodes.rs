//! The commands that an operator runs after nodes were lost or replaced.
//!
//! - `tombolo forget` and `tombolo remove` are for nodes that will not come back.
//! - `tombolo recover` restarts the strict tables after a majority of their voters is permanently
//!   lost.
//! - `tombolo upgrade` is the last step of a rolling upgrade.

use std::process::ExitCode;

use anyhow::{anyhow, bail, ensure};
use serde_json::{Value, json};
use tombolo_node::status::ClusterState;
use tombolo_server::http::view::RecoveredView;

use crate::args::{NodeNameArgs, RecoverArgs, RemoveArgs, UpgradeArgs, UpgradeCommand};
use crate::client::{Api, ApiError, STATUS_TIMEOUT};
use crate::exit::Exit;
use crate::terminal::print_line;
use crate::text::suggestion;
use crate::usage_error::UsageError;

/// Runs `tombolo forget`.
pub fn forget(api: &Api, args: &NodeNameArgs) -> Exit {
    let name = &args.name;
    if let Err(error) = api.post("nodes/forget", &json!({ "name": name })) {
        return Err(unknown_node(api, name, &error).unwrap_or_else(|| error.into()));
    }
    print_line(format!(
        "forgot {name}: the cluster no longer waits for it. If {name} comes back, it joins again"
    ));
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo remove`.
pub fn remove(api: &Api, args: &RemoveArgs) -> Exit {
    let name = &args.node.name;
    let Err(error) = api.post("nodes/remove", &json!({ "name": name })) else {
        print_line(format!(
            "removed {name}. Next, delete its address from `join` and lower `expect` in the \
             settings of the other nodes"
        ));
        return Ok(ExitCode::SUCCESS);
    };
    match unknown_node(api, name, &error) {
        Some(unknown) if args.if_exists => print_line(unknown),
        Some(unknown) => return Err(unknown),
        None => bail!(error),
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns an error that suggests a similar name, if `error` is a refusal and the cluster has no
/// node called `name`.
fn unknown_node(api: &Api, name: &str, error: &ApiError) -> Option<anyhow::Error> {
    let ApiError::Refused(_) = error else { return None };
    let status = api.status(STATUS_TIMEOUT).ok()?;
    // A node that has not joined does not know the other nodes.
    if status.cluster_state == ClusterState::Joining {
        return None;
    }
    let mut known: Vec<&str> = status.nodes.iter().map(|node| node.name.as_str()).collect();
    // A voter keeps its vote after it has been forgotten automatically.
    known
        .extend(status.strict.iter().flat_map(|group| &group.nodes).map(|node| node.name.as_str()));
    if known.contains(&name) {
        return None;
    }
    let advice = suggestion(name, known)
        .unwrap_or_else(|| format!("`tombolo status{}` lists the nodes", api.hint()));
    Some(anyhow!("the cluster has no node named {name}, so nothing was done. {advice}"))
}

const RECOVERY_WARNING: &str = "nothing was done, because a recovery can lose acknowledged \
     writes.\nIt restarts all strict tables from this node's log. Writes that only the other \
     voters had are lost: a lock can get a second holder, an id can be issued \
     twice, and a job can be lost or run again.\nIf the other voters are only \
     cut off by a network partition, or can restart with their data directories, \
     bring them back instead.\nIf they are permanently lost, make sure that they \
     are switched off, and repeat this command with --yes";

/// Runs `tombolo recover`.
pub fn recover(api: &Api, args: &RecoverArgs) -> Exit {
    ensure!(args.yes, UsageError(RECOVERY_WARNING.to_owned()));
    let response = api.post("strict/recover", &json!({ "accept_loss": true }))?;
    print_line(api.parsed::<RecoveredView>(&response)?.recovered);
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo upgrade`.
pub fn upgrade(args: &UpgradeArgs) -> Exit {
    let UpgradeCommand::Finish = args.command;
    let api = Api::new(&args.http);
    let response: Value = api.parsed(&api.post("upgrade/finish", &json!({}))?)?;
    let version = &response["protocol_version"];
    print_line(format!(
        "the cluster uses protocol version {version}; no upgrade is left to finish"
    ));
    Ok(ExitCode::SUCCESS)
}
