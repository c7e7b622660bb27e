//! Health, readiness, metrics and the status.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::response::{self, ApiError};
use super::rights::Caller;
use super::state::ApiState;
use super::view::ReadyView;
use super::{metrics, params};

/// Answers the liveness probe. Any response proves liveness, because the node, RESP and HTTP share
/// one thread.
pub(super) async fn health() -> &'static str {
    "alive\n"
}

/// The query of `/ready`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadyQuery {
    /// Present if no table may be catching up. Its value means nothing.
    #[serde(rename = "caught-up")]
    caught_up: Option<String>,
    /// Present if the node must be linked with a majority. Its value means nothing.
    majority: Option<String>,
    /// Present if the node must be the master. Its value means nothing.
    master: Option<String>,
}

/// Returns the reason why this node is not the master, or `None` if it is.
fn why_not_master(state: &ApiState) -> Option<String> {
    let Some(server) = state.settings.activity.server() else {
        return Some("the Redis port does not accept commands yet".to_owned());
    };
    match server.master_choice.master() {
        Ok(master) if master.node == state.node.name() => None,
        Ok(master) => Some(format!("the master is {}", master.node)),
        Err(why) => Some(why),
    }
}

pub(super) async fn ready(
    State(state): State<Arc<ApiState>>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let query: ReadyQuery = params::query_of(&uri)?;
    // Only a ready node is a candidate for the master. Asking the node again would wait for large
    // transactions, and a proxy would then take a busy master for a dead one.
    let mut missing = match query.master {
        Some(_) => Vec::from_iter(why_not_master(&state)),
        None => state.node.missing(),
    };
    if query.caught_up.is_some() {
        let tables = state.node.catching_up();
        missing.extend(tables.iter().map(|table| format!("table {table} is catching up")));
    }
    missing.extend(query.majority.and_then(|_| state.node.lacks_majority()));
    // Load balancers judge by the status code alone.
    let code = if missing.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok(response::json(code, &ReadyView { ready: missing.is_empty(), missing }))
}

pub(super) async fn scrape(State(state): State<Arc<ApiState>>) -> Response {
    let applied = state.node.admin().apply_latencies();
    let render = || metrics::render(&state.status(), &state.settings.activity, applied);
    let text = state.metrics_cache.text(render).await;
    // Prometheus takes the version of the text format from this header.
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

pub(super) async fn status(Extension(caller): Extension<Caller>) -> Response {
    response::ok(&caller.status())
}
