//! The HTTP interface: the dashboard, health checks, metrics, and an API for tables, records,
//! conflicts and backups.
//!
//! A request passes through these modules:
//! 1. `connection` accepts the connection, within a limit, and `budget` counts its memory against
//!    the node's limit for all clients.
//! 2. `auth` identifies the user. Each route names the Redis command whose permissions it needs.
//!    For example, `GET /api/v1/record` needs those of `GET`.
//! 3. `request` parses the parameters, and checks the permissions on the table that they name.
//! 4. The handler runs, and returns one of the types in [`view`] as JSON.
//!
//! Invariant: every route passes through step 2, and the memory of every response is counted, so no
//! handler can forget either.
//!
//! The dashboard is three files that are built from `dashboard/`, and embedded in the binary.
//!
//! Handlers work on plain data that the node copies out, so that no request delays a write for
//! long.

mod auth;
mod backup;
mod budget;
mod connection;
#[cfg(fuzzing)]
pub mod fuzzing;
mod metrics;
mod operations;
mod records;
mod request;
mod response;
mod status;
pub mod view;

pub use auth::{Access, HttpSettings};

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::handler::Handler;
use axum::http::{StatusCode, Uri, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{self, MethodRouter};
use tokio_util::sync::CancellationToken;
use tombolo_io::net::Listener;
use tombolo_io::task;
use tombolo_node::Node;

use crate::resp::commands::TABLE;
use auth::ApiState;
use auth::RouteAccess::{self, Everything, Login, Nothing};
use response::ApiError;

/// Serves HTTP on `listener` until `shutdown` is cancelled, and then closes the open connections.
///
/// # Errors
///
/// If the listener fails for good. An error of one connection closes only that connection.
pub async fn run(
    listener: impl Into<Listener>,
    node: Node,
    settings: HttpSettings,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let limit = settings.max_connections;
    let tls = settings.tls.clone();
    let state = ApiState::new(node, settings);
    // The dashboard shows a history as soon as it opens, so samples are recorded even without a
    // viewer.
    let activity = Arc::clone(&state.settings.activity);
    task::spawn(state.history.clone().record(state.node.clone(), activity, shutdown.clone()));
    connection::serve(listener.into(), state.node.clone(), router(state), tls, limit, shutdown)
        .await
}

/// Returns all routes, each with the permissions that it needs.
fn routes() -> Vec<Route> {
    vec![
        get("/", Login, index),
        get("/login", Login, auth::log_in),
        get("/dashboard.js", Login, script),
        get("/dashboard.css", Login, style),
        get("/health", Nothing, status::health),
        get("/ready", Nothing, status::ready),
        get("/metrics", Nothing, status::scrape),
        get("/api/v1/status", same_as("tombolo|status"), status::status),
        get("/api/v1/status/live", same_as("tombolo|status"), status::live),
        get("/api/v1/slowlog", same_as("slowlog|get"), status::list_slow_commands),
        get("/api/v1/record", same_as("get"), records::get_record),
        get("/api/v1/record/members", same_as("get"), records::collection_page),
        get("/api/v1/records", same_as("scan"), records::search),
        post("/api/v1/records/set", same_as("set"), records::set),
        post("/api/v1/records/delete", same_as("del"), records::delete),
        get("/api/v1/watch", same_as("scan"), records::watch),
        get("/api/v1/tables", same_as("tombolo|tables"), operations::list_tables),
        post("/api/v1/tables/create", same_as("tombolo|create"), operations::create_table),
        post("/api/v1/tables/alter", same_as("tombolo|alter"), operations::alter_table),
        post("/api/v1/tables/drop", same_as("tombolo|drop"), operations::drop_table),
        post("/api/v1/tables/approve", same_as("tombolo|approve"), operations::approve),
        post("/api/v1/tables/choose", same_as("tombolo|choose"), operations::choose),
        post("/api/v1/nodes/forget", same_as("tombolo|forget"), operations::forget_node),
        post("/api/v1/nodes/remove", same_as("tombolo|remove"), operations::remove_node),
        post("/api/v1/upgrade/finish", Everything, operations::finish_upgrade),
        post("/api/v1/strict/recover", Everything, operations::recover),
        get("/api/v1/conflicts", same_as("tombolo|conflicts"), operations::list_conflicts),
        post("/api/v1/conflicts/resolve", same_as("tombolo|resolve"), operations::resolve),
        post("/api/v1/conflicts/undo", same_as("tombolo|undo"), operations::undo),
        get("/api/v1/leases", same_as("tombolo|leases"), operations::list_leases),
        post("/api/v1/leases/revoke", same_as("tombolo|revoke"), operations::revoke_leases),
        get("/api/v1/converged", same_as("tombolo|converged"), operations::converged),
        get("/api/v1/digest", same_as("tombolo|fingerprint"), operations::digest),
        get("/api/v1/backup", Everything, backup::backup),
        post("/api/v1/restore", Everything, backup::restore),
        get("/api/v1/restores", Everything, backup::restores),
        post("/api/v1/fault-injection/cut", Everything, operations::cut),
        post("/api/v1/fault-injection/heal", Everything, operations::heal),
        post("/api/v1/fault-injection/rehearse", Everything, operations::rehearse),
    ]
}

struct Route {
    method: &'static str,
    path: &'static str,
    needs: RouteAccess,
    handler: MethodRouter<Arc<ApiState>>,
}

fn get<T: 'static>(
    path: &'static str,
    needs: RouteAccess,
    run: impl Handler<T, Arc<ApiState>>,
) -> Route {
    Route { method: "GET", path, needs, handler: routing::get(run) }
}

fn post<T: 'static>(
    path: &'static str,
    needs: RouteAccess,
    run: impl Handler<T, Arc<ApiState>>,
) -> Route {
    Route { method: "POST", path, needs, handler: routing::post(run) }
}

/// Requires the same permissions as a Redis command.
fn same_as(command: &str) -> RouteAccess {
    RouteAccess::Command(
        TABLE.named(command.as_bytes()).expect("a route names a command that exists"),
    )
}

fn router(state: Arc<ApiState>) -> Router {
    let checked = |needs| from_fn_with_state((Arc::clone(&state), needs), auth::check);
    let mut router = Router::new().fallback(unknown_path.layer(checked(Login)));
    for Route { method, path, needs, handler } in routes() {
        let wrong_method = move || async move {
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path} accepts only {method}"))
        };
        let handler: MethodRouter<Arc<ApiState>> =
            handler.fallback(wrong_method).layer(checked(needs));
        if let Some(old) = old_path(path) {
            router = router.route(&old, handler.clone());
        }
        router = router.route(path, handler);
    }
    router.with_state(state)
}

/// Returns the path that a route had up to 0.3.0, if it differs. The old path still works, but is
/// not listed.
fn old_path(path: &str) -> Option<String> {
    let renamed = [("/nodes/", "/members/"), ("/fault-injection/", "/drills/")];
    let (new, old) = renamed.into_iter().find(|(new, _)| path.contains(new))?;
    Some(path.replace(new, old))
}

async fn unknown_path(uri: Uri) -> ApiError {
    let all: Vec<_> = routes().iter().map(|it| format!("{} {}", it.method, it.path)).collect();
    let error = format!("there is no path {}. The routes are: {}", uri.path(), all.join(", "));
    ApiError::new(StatusCode::NOT_FOUND, error)
}

// The dashboard.

/// Content security policy: the page may load only its own files and contact only this node. So
/// even an unescaped name or value could neither run code nor leak data.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self' data:; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

async fn index() -> Response {
    file("text/html; charset=utf-8", include_str!("../../dashboard/dist/index.html"))
}

async fn script() -> Response {
    file("text/javascript; charset=utf-8", include_str!("../../dashboard/dist/dashboard.js"))
}

async fn style() -> Response {
    file("text/css; charset=utf-8", include_str!("../../dashboard/dist/dashboard.css"))
}

fn file(kind: &'static str, content: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Without `no-cache`, a browser could keep using the old page after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, content).into_response()
}

#[cfg(test)]
mod tests;
