//! HTTP interface: dashboard, health, readiness, metrics, status, tables, records, conflicts and
//! drills.
//!
//! Handlers work on plain data that the library copies out, so that no request holds up a write for
//! long. The JSON format is defined in [`view`] alone.

mod accept;
mod access;
mod backup;
mod collection;
mod conflicts;
mod convergence;
mod drills;
#[cfg(fuzzing)]
pub mod fuzzing;
mod given;
mod history;
mod idle;
mod live;
mod members;
mod metrics;
mod page;
mod params;
mod records;
mod response;
mod rights;
mod scrapes;
mod settings;
mod slow_log;
mod state;
mod stream;
mod tables;
pub mod view;
mod watch;
mod writes;

#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Deserialize;
use tokio::net::TcpListener;

use tokio_util::sync::CancellationToken;
use tombolo::Node;

use response::ApiError;
pub use settings::{Access, Settings};
use state::ApiState;
use view::ReadyView;

/// Serves HTTP on `listener` until `shutdown`, then ends the open connections.
///
/// # Errors
///
/// If the listener fails for good. An error of one connection closes only that connection.
pub async fn run(
    listener: TcpListener,
    node: Node,
    settings: Settings,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let most = settings.max_connections;
    let tls = settings.tls.clone();
    let state = ApiState::new(node, settings);
    // The dashboard shows a history as soon as it opens, so samples are recorded even without a
    // viewer.
    let activity = Arc::clone(&state.settings.activity);
    tokio::spawn(state.history.clone().record(state.node.clone(), activity, shutdown.clone()));
    accept::serve(listener, state.node.clone(), router(state), tls, most, shutdown).await
}

fn router(state: Arc<ApiState>) -> Router {
    Router::new()
        .route("/", get(page::index))
        .route("/login", get(access::log_in))
        .route("/dashboard.js", get(page::script))
        .route("/dashboard.css", get(page::style))
        .route("/health", get(health))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .route("/api/v1/status", get(status))
        .route("/api/v1/status/live", get(live::live))
        .route("/api/v1/slowlog", get(slow_log::list))
        .route("/api/v1/record", get(records::one))
        .route("/api/v1/record/members", get(collection::page))
        .route("/api/v1/records", get(records::search))
        .route("/api/v1/records/set", post(writes::set))
        .route("/api/v1/records/delete", post(writes::delete))
        .route("/api/v1/watch", get(watch::watch))
        .route("/api/v1/tables", get(tables::list))
        .route("/api/v1/tables/create", post(tables::create))
        .route("/api/v1/tables/alter", post(tables::alter))
        .route("/api/v1/tables/drop", post(tables::drop))
        .route("/api/v1/tables/approve", post(tables::approve))
        .route("/api/v1/tables/choose", post(tables::choose))
        .route("/api/v1/members/forget", post(members::forget))
        .route("/api/v1/upgrade/finish", post(members::finish_upgrade))
        .route("/api/v1/strict/recover", post(members::recover))
        .route("/api/v1/conflicts", get(conflicts::list))
        .route("/api/v1/conflicts/resolve", post(conflicts::resolve))
        .route("/api/v1/conflicts/undo", post(conflicts::undo))
        .route("/api/v1/converged", get(convergence::converged))
        .route("/api/v1/digest", get(convergence::digest))
        .route("/api/v1/backup", get(backup::backup))
        .route("/api/v1/restore", post(backup::restore))
        .route("/api/v1/drills/cut", post(drills::cut))
        .route("/api/v1/drills/heal", post(drills::heal))
        .route("/api/v1/drills/rehearse", post(drills::rehearse))
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown_path)
        // A layer covers only what was added before it. So the access rules come last, and hold for
        // unknown paths, too.
        .layer(middleware::from_fn_with_state(Arc::clone(&state), access::check))
        .with_state(state)
}

/// Answers the liveness probe. Any response proves liveness, because the node, RESP and HTTP share
/// one thread.
async fn health() -> &'static str {
    "alive\n"
}

/// The query of `/ready`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Demands {
    /// Present if no table may be catching up. Its value means nothing.
    #[serde(rename = "caught-up")]
    caught_up: Option<String>,
    /// Present if the node must be linked with a majority. Its value means nothing.
    majority: Option<String>,
}

async fn ready(State(state): State<Arc<ApiState>>, uri: Uri) -> Result<Response, ApiError> {
    let demands: Demands = params::query_of(&uri)?;
    let mut missing = state.node.missing();
    if demands.caught_up.is_some() {
        let tables = state.node.catching_up();
        missing.extend(tables.iter().map(|table| format!("table {table} is catching up")));
    }
    missing.extend(demands.majority.and_then(|_| state.node.lacks_majority()));
    // Load balancers judge by the status code alone.
    let code = if missing.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok(response::json(code, &ReadyView { ready: missing.is_empty(), missing }))
}

async fn metrics(State(state): State<Arc<ApiState>>) -> Response {
    let applied = state.node.admin().apply_latencies();
    let render = || metrics::render(&state.status(), &state.settings.activity, applied);
    let text = state.scrapes.text(render).await;
    // Prometheus takes the version of the text format from this header.
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

async fn status(State(state): State<Arc<ApiState>>) -> Response {
    response::ok(&state.status())
}

async fn unknown_path(uri: Uri) -> ApiError {
    let error = format!(
        "there is no path {}. Available are / (the dashboard), /health, /ready, /metrics and, \
         below /api/v1/, status, status/live, slowlog, record, record/members, records, \
         records/set, records/delete, watch, \
         tables, tables/create, tables/alter, tables/drop, tables/approve, tables/choose, \
         members/forget, strict/recover, conflicts, conflicts/resolve, conflicts/undo, converged, \
         digest, backup, restore, drills/cut, drills/heal, drills/rehearse and upgrade/finish",
        uri.path()
    );
    ApiError::new(StatusCode::NOT_FOUND, error)
}

async fn wrong_method(uri: Uri) -> ApiError {
    // The paths that `router` serves with POST.
    let changing =
        ["drills/", "tables/", "members/", "strict/", "conflicts/", "records/", "restore"];
    let changes = uri
        .path()
        .strip_prefix("/api/v1/")
        .is_some_and(|path| changing.iter().any(|prefix| path.starts_with(prefix)));
    let method = if changes { "POST" } else { "GET" };
    let error = format!("{} accepts only {method}", uri.path());
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, error)
}
