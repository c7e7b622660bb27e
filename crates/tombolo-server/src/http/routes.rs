//! The table of routes. A handler is reached only through the check of its row's rights.

use std::sync::Arc;

use axum::Router;
use axum::handler::Handler;
use axum::http::{StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::routing::{self, MethodRouter};

use super::response::ApiError;
use super::rights::Needs::{self, Everything, Login, Nothing};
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
        get("/metrics", Nothing, health::metrics),
        get("/api/v1/status", like("tombolo|status"), health::status),
        get("/api/v1/status/live", like("tombolo|status"), live::live),
        get("/api/v1/slowlog", like("slowlog|get"), slow_log::list),
        get("/api/v1/record", like("get"), records::one),
        get("/api/v1/record/members", like("get"), collection::page),
        get("/api/v1/records", like("scan"), records::search),
        post("/api/v1/records/set", like("set"), writes::set),
        post("/api/v1/records/delete", like("del"), writes::delete),
        get("/api/v1/watch", like("scan"), watch::watch),
        get("/api/v1/tables", like("tombolo|tables"), tables::list),
        post("/api/v1/tables/create", like("tombolo|create"), tables::create),
        post("/api/v1/tables/alter", like("tombolo|alter"), tables::alter),
        post("/api/v1/tables/drop", like("tombolo|drop"), tables::drop),
        post("/api/v1/tables/approve", like("tombolo|approve"), tables::approve),
        post("/api/v1/tables/choose", like("tombolo|choose"), tables::choose),
        post("/api/v1/nodes/forget", like("tombolo|forget"), members::forget),
        post("/api/v1/nodes/remove", like("tombolo|remove"), members::remove),
        post("/api/v1/upgrade/finish", Everything, members::finish_upgrade),
        post("/api/v1/strict/recover", Everything, members::recover),
        get("/api/v1/conflicts", like("tombolo|conflicts"), conflicts::list),
        post("/api/v1/conflicts/resolve", like("tombolo|resolve"), conflicts::resolve),
        post("/api/v1/conflicts/undo", like("tombolo|undo"), conflicts::undo),
        get("/api/v1/leases", like("tombolo|leases"), leases::list),
        post("/api/v1/leases/revoke", like("tombolo|revoke"), leases::revoke),
        get("/api/v1/converged", like("tombolo|converged"), convergence::converged),
        get("/api/v1/digest", like("tombolo|fingerprint"), convergence::digest),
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
    needs: Needs,
    handler: MethodRouter<Arc<ApiState>>,
}

fn get<T: 'static>(path: &'static str, needs: Needs, run: impl Handler<T, Arc<ApiState>>) -> Route {
    Route { method: "GET", path, needs, handler: routing::get(run) }
}

fn post<T: 'static>(
    path: &'static str,
    needs: Needs,
    run: impl Handler<T, Arc<ApiState>>,
) -> Route {
    Route { method: "POST", path, needs, handler: routing::post(run) }
}

fn like(command: &str) -> Needs {
    Needs::Command(TABLE.named(command.as_bytes()).expect("a route names a command that exists"))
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
