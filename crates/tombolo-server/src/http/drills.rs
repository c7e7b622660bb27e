//! Drills: an operator cuts this node off from peers to watch the cluster handle it, or previews a
//! join.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;

use super::params::Params;
use super::response::{self, ApiError};
use super::state::ApiState;
use super::view::{CutQuery, DrillView, RehearseQuery};

/// Closes the links with one member and refuses new ones, until [`heal`].
pub(super) async fn cut(
    State(state): State<ApiState>,
    Params(query): Params<CutQuery>,
) -> Result<Response, ApiError> {
    allowed(&state)?;
    let peer = query.peer.unwrap_or_default();
    check_peer(&state, &peer)?;
    let refused = |error| ApiError::new(StatusCode::CONFLICT, format!("cannot cut: {error}"));
    state.node.admin().cut(&peer).map_err(refused)?;
    Ok(drill_state(&state))
}

/// Allows links again to all peers that drills have cut off.
pub(super) async fn heal(State(state): State<ApiState>) -> Result<Response, ApiError> {
    allowed(&state)?;
    state.node.admin().heal();
    Ok(drill_state(&state))
}

/// Turns the merge rehearsal on or off. While it is on, no table merges with a returning island,
/// and the status shows what a merge would do.
pub(super) async fn rehearse(
    State(state): State<ApiState>,
    Params(query): Params<RehearseQuery>,
) -> Result<Response, ApiError> {
    allowed(&state)?;
    state.node.admin().rehearse(query.on);
    Ok(drill_state(&state))
}

fn drill_state(state: &ApiState) -> Response {
    let status = state.node.status();
    let view = DrillView { cuts: status.cuts, rehearsing: status.rehearsing };
    response::json(StatusCode::OK, &view)
}

fn allowed(state: &ApiState) -> Result<(), ApiError> {
    if state.settings.drills {
        return Ok(());
    }
    let error = "drills are off on this node. Start it with --drills to allow them";
    Err(ApiError::new(StatusCode::FORBIDDEN, error))
}

fn check_peer(state: &ApiState, peer: &str) -> Result<(), ApiError> {
    let status = state.node.status();
    let others = status.members.iter().filter(|member| !member.is_self);
    let mut known: Vec<&str> = others.map(|member| member.name.as_str()).collect();
    known.sort_unstable();
    // A restarted node is listed twice while its previous incarnation is still a member.
    known.dedup();
    if known.contains(&peer) {
        return Ok(());
    }
    let names = if known.is_empty() { "nobody".to_owned() } else { known.join(", ") };
    if peer.is_empty() {
        let error =
            format!("name the peer to cut off: /api/v1/drills/cut?peer=NAME. Known: {names}");
        return Err(ApiError::new(StatusCode::BAD_REQUEST, error));
    }
    if peer == status.name {
        let error = format!("a node cannot be cut off from itself. Known others: {names}");
        return Err(ApiError::new(StatusCode::BAD_REQUEST, error));
    }
    let error = format!("no member is called `{peer}`. Known: {names}");
    Err(ApiError::new(StatusCode::NOT_FOUND, error))
}
