//! The table of routes. A handler is reached only through the check of its row's rights.

use std::sync::Arc;

use axum::Router;
use axum::handler::Handler;
use axum::http::{StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::routing::{self, MethodRouter};

use super::response::ApiError;
use super::rights::RouteAccess::{self, Everything, Login, Nothing};
use super::state::ApiState;
use super::{
    access, backup, collection, conflicts, convergence, drills, health, leases, live, members,
    page, records, slow_log, tables, watch, writes,
};
use crate::resp::commands::TABLE;

fn routes() -> Vec<Route> {
    vec![
        get("/", Login, page::index),
        get("/login", Login, access::log_in),
        get("/dashboard.js", Login, page::script),
        get("/dashboard.css", Login, page::style),
        get("/health", Nothing, health::health),
        get("/ready", Nothing, health::ready),
        get("/metrics", Nothing, health::scrape),
        get("/api/v1/status", same_as("tombolo|status"), health::status),
        get("/api/v1/status/live", same_as("tombolo|status"), live::live),
        get("/api/v1/slowlog", same_as("slowlog|get"), slow_log::list_slow_commands),
        get("/api/v1/record", same_as("get"), records::get_record),
        get("/api/v1/record/members", same_as("get"), collection::collection_page),
        get("/api/v1/records", same_as("scan"), records::search),
        post("/api/v1/records/set", same_as("set"), writes::set),
        post("/api/v1/records/delete", same_as("del"), writes::delete),
        get("/api/v1/watch", same_as("scan"), watch::watch),
        get("/api/v1/tables", same_as("tombolo|tables"), tables::list_tables),
        post("/api/v1/tables/create", same_as("tombolo|create"), tables::create_table),
        post("/api/v1/tables/alter", same_as("tombolo|alter"), tables::alter_table),
        post("/api/v1/tables/drop", same_as("tombolo|drop"), tables::drop_table),
        post("/api/v1/tables/approve", same_as("tombolo|approve"), tables::approve),
        post("/api/v1/tables/choose", same_as("tombolo|choose"), tables::choose),
        post("/api/v1/nodes/forget", same_as("tombolo|forget"), members::forget_node),
        post("/api/v1/nodes/remove", same_as("tombolo|remove"), members::remove_node),
        post("/api/v1/upgrade/finish", Everything, members::finish_upgrade),
        post("/api/v1/strict/recover", Everything, members::recover),
        get("/api/v1/conflicts", same_as("tombolo|conflicts"), conflicts::list_conflicts),
        post("/api/v1/conflicts/resolve", same_as("tombolo|resolve"), conflicts::resolve),
        post("/api/v1/conflicts/undo", same_as("tombolo|undo"), conflicts::undo),
        get("/api/v1/leases", same_as("tombolo|leases"), leases::list_leases),
        post("/api/v1/leases/revoke", same_as("tombolo|revoke"), leases::revoke_leases),
        get("/api/v1/converged", same_as("tombolo|converged"), convergence::converged),
        get("/api/v1/digest", same_as("tombolo|fingerprint"), convergence::digest),
        get("/api/v1/backup", Everything, backup::backup),
        post("/api/v1/restore", Everything, backup::restore),
        get("/api/v1/restores", Everything, backup::restores),
        post("/api/v1/fault-injection/cut", Everything, drills::cut),
        post("/api/v1/fault-injection/heal", Everything, drills::heal),
        post("/api/v1/fault-injection/rehearse", Everything, drills::rehearse),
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

fn same_as(command: &str) -> RouteAccess {
    RouteAccess::Command(
        TABLE.named(command.as_bytes()).expect("a route names a command that exists"),
    )
}

pub(super) fn router(state: Arc<ApiState>) -> Router {
    let checked = |needs| from_fn_with_state((Arc::clone(&state), needs), access::check);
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
