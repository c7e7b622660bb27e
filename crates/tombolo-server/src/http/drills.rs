//! Drills: an operator cuts this node off from peers to watch the cluster handle it, or previews a
//! join.

use axum::extract::Extension;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;

use super::params::Authorized;
use super::response::{self, ApiError, ApiResult, bad};
use super::rights::Caller;
use super::view::{CutQuery, RehearseQuery};

/// Closes the links with one member and refuses new ones, until [`heal`].
pub(super) async fn cut(Authorized(caller, query): Authorized<CutQuery>) -> ApiResult {
    check_fault_injection_allowed(&caller)?;
    let peer = query.peer.unwrap_or_default();
    check_peer(&caller, &peer)?;
    let refused =
        |error| ApiError::new(StatusCode::CONFLICT, format!("cannot cut the link: {error}"));
    caller.node().admin().cut(&peer).map_err(refused)?;
    Ok(fault_state(&caller))
}

/// Allows links again to all peers that drills have cut off.
pub(super) async fn heal(Extension(caller): Extension<Caller>) -> ApiResult {
    check_fault_injection_allowed(&caller)?;
    caller.node().admin().heal();
    Ok(fault_state(&caller))
}

/// Turns the merge rehearsal on or off. While it is on, no table merges with a returning island,
/// and the status shows what a merge would do.
pub(super) async fn rehearse(Authorized(caller, query): Authorized<RehearseQuery>) -> ApiResult {
    check_fault_injection_allowed(&caller)?;
    caller.node().admin().rehearse(query.on);
    Ok(fault_state(&caller))
}

fn fault_state(caller: &Caller) -> Response {
    let status = caller.node().status();
    response::ok(&json!({ "cuts": status.cuts, "rehearsing": status.rehearsing }))
}

fn check_fault_injection_allowed(caller: &Caller) -> Result<(), ApiError> {
    if caller.state.settings.fault_injection {
        return Ok(());
    }
    let error = "fault injection is disabled on this node; start the node with --fault-injection \
                 to allow it";
    Err(ApiError::new(StatusCode::FORBIDDEN, error))
}

fn check_peer(caller: &Caller, peer: &str) -> Result<(), ApiError> {
    let status = caller.node().status();
    let others = status.nodes.iter().filter(|node| !node.is_self);
    let mut known: Vec<&str> = others.map(|node| node.name.as_str()).collect();
    known.sort_unstable();
    // A restarted node is listed twice while its previous incarnation is still a member.
    known.dedup();
    if known.contains(&peer) {
        return Ok(());
    }
    let names = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    if peer.is_empty() {
        let error = format!(
            "the parameter `peer` is missing: use /api/v1/fault-injection/cut?peer=NAME. The other \
             nodes are: {names}"
        );
        return Err(bad(error));
    }
    if peer == status.name {
        let error = format!("a node cannot cut the link to itself. The other nodes are: {names}");
        return Err(bad(error));
    }
    let error =
        format!("there is no node `{peer}`, so no link was cut. The other nodes are: {names}");
    Err(ApiError::new(StatusCode::NOT_FOUND, error))
}
