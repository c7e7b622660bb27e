//! HTTP interface: dashboard, health, readiness, metrics, status, tables, records, conflicts and
//! drills.
//!
//! Handlers work on plain data that the library copies out, so that no request holds up a write for
//! long. The JSON format is defined in [`view`] alone.
//!
//! No handler can forget the rights or the budget. Each row of `routes` names the command that it
//! stands for, `params` checks the table that a request names, and `budget` counts every response.

mod accept;
mod access;
mod backup;
mod budget;
mod collection;
mod conflicts;
mod convergence;
mod drills;
#[cfg(fuzzing)]
pub mod fuzzing;
mod given;
mod health;
mod history;
mod idle;
mod leases;
mod live;
mod members;
mod metrics;
mod page;
mod params;
mod records;
mod response;
mod rights;
mod routes;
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

use tombolo_platform::net::Listener;

use tokio_util::sync::CancellationToken;
use tombolo_node::Node;

use routes::router;
pub use settings::{Access, Settings};
use state::ApiState;
use tombolo_platform::task;

/// Serves HTTP on `listener` until `shutdown`, then ends the open connections.
///
/// # Errors
///
/// If the listener fails for good. An error of one connection closes only that connection.
pub async fn run(
    listener: impl Into<Listener>,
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
    task::spawn(state.history.clone().record(state.node.clone(), activity, shutdown.clone()));
    accept::serve(listener.into(), state.node.clone(), router(state), tls, most, shutdown).await
}
