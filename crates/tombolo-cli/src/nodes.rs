//! `tombolo forget` and `tombolo remove`: commands for nodes that will not come back.

use std::process::ExitCode;

use anyhow::{anyhow, bail};
use serde_json::json;
use tombolo_node::status::ClusterState;

use crate::args::{NodeNameArgs, RemoveArgs};
use crate::client::{Api, ApiError, STATUS_TIMEOUT};
use crate::exit::Exit;
use crate::terminal::print_line;
use crate::text::suggestion;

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
