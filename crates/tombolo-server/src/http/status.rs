//! The handlers that report the node's state: health, readiness, metrics, the status and the slow
//! log.
//!
//! The dashboard follows the *live status*, a stream of server-sent events. A node may have
//! thousands of tables, so only the first event lists all of them, and each later event has those
//! that changed.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tombolo_io::task;
use tombolo_node::status::TableStatus;
use tombolo_node::{Ack, Node};

use super::auth::{ApiState, Caller};
use super::metrics::{self, Sampler, changes};
use super::request;
use super::response::{self, ApiError, ApiResult, Sender, stream};
use super::view::{LiveTable, LiveView, ReadyView, UserView};
use crate::resp::statistics::SlowLogEntry;
use crate::timeouts::{EVENT_STREAM_DURATION, MAX_LIVE_INTERVAL, MIN_LIVE_INTERVAL};

/// Ratio of the pause between events to the time spent computing one. With thousands of tables a
/// status takes milliseconds, so events become less frequent.
const LIVE_PAUSE_FACTOR: u32 = 50;

/// Maximum number of commands in a response.
const MAX_SLOW_COMMANDS: usize = 128;

/// Responds to the liveness probe. Any response proves that the node's runtime is running.
pub(super) async fn health() -> &'static str {
    "alive\n"
}

/// The query of `/ready`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadyQuery {
    /// If the parameter is present, the node is not ready while a table is catching up. The
    /// parameter's value is ignored.
    #[serde(rename = "caught-up")]
    caught_up: Option<String>,
    /// If the parameter is present, the node is ready only if it is linked with a majority. The
    /// parameter's value is ignored.
    majority: Option<String>,
    /// If the parameter is present, the node is ready only if it is the *master*, the one node to
    /// which proxies should send all clients. The parameter's value is ignored.
    master: Option<String>,
}

/// Returns the reason why this node is not the master, or `None` if it is.
fn why_not_master(state: &ApiState) -> Option<String> {
    let Some(server) = state.settings.activity.server() else {
        return Some("the Redis port does not accept commands yet".to_owned());
    };
    match server.failover().master_choice().master() {
        Ok(master) if master.node == state.node.name() => None,
        Ok(master) => Some(format!("the master is {}", master.node)),
        Err(why) => Some(why),
    }
}

pub(super) async fn ready(
    State(state): State<Arc<ApiState>>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let query: ReadyQuery = request::query_of(&uri)?;
    // With `master`, skip the usual readiness check, because only a ready node can be the master.
    // That check may have to wait for a large transaction, and a proxy would then mistake a busy
    // master for a dead one.
    let mut missing = match query.master {
        Some(_) => Vec::from_iter(why_not_master(&state)),
        None => state.node.missing(),
    };
    if query.caught_up.is_some() {
        let tables = state.node.catching_up();
        missing.extend(tables.iter().map(|table| format!("table {table} is catching up")));
    }
    missing.extend(query.majority.and_then(|_| state.node.lacks_majority()));
    // Load balancers look only at the status code.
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

// The live status.

/// Streams the status to a client until the client disconnects.
pub(super) async fn live(Extension(caller): Extension<Caller>) -> ApiResult {
    let permit = caller.state.viewers.take()?;
    let (sender, body) = stream(&caller.budget);
    // The task owns the permit, so the slot is freed when the client disconnects.
    task::spawn(async move {
        let _permit = permit;
        follow(&caller, &sender).await;
    });
    Ok(response::events(body))
}

async fn follow(caller: &Caller, client: &Sender) {
    let user = UserView { name: caller.name.clone(), permissions: caller.classes() };
    let mut stream_state = LiveStream { user, ..LiveStream::default() };
    let first = Instant::now();
    // Permissions are checked only when a stream opens, so any change of the user ends the stream.
    while first.elapsed() < EVENT_STREAM_DURATION && caller.is_current() {
        let began = Instant::now();
        let requester = caller.clone();
        // With many tables an event takes milliseconds to compute, which would block all clients.
        // The blocking thread may outlive this future, so it takes the stream's state, and returns
        // it with the event.
        let rendered = task::spawn_blocking(move || {
            let event = stream_state.next(&requester);
            (event, stream_state)
        });
        let Ok((event, back)) = rendered.await else { return };
        stream_state = back;
        let took = began.elapsed();
        if !client.send(Ok(event)).await {
            return;
        }
        let pause = (took * LIVE_PAUSE_FACTOR).clamp(MIN_LIVE_INTERVAL, MAX_LIVE_INTERVAL);
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = client.closed() => return,
        }
    }
}

/// What one client of `/api/v1/status/live` has been sent so far. `tables` has a hash of each
/// table's status as of the last event, so that the next event can omit unchanged tables.
#[derive(Default)]
struct LiveStream {
    user: UserView,
    tables: HashMap<String, u64>,
    sampler: Sampler,
    is_following: bool,
}

impl LiveStream {
    /// Encodes the next event.
    fn next(&mut self, caller: &Caller) -> Vec<u8> {
        let state = &caller.state;
        let mut status = caller.status();
        let mut samples = Vec::new();
        let mut retry = "";
        if !self.is_following {
            self.is_following = true;
            samples = state.history.samples();
            // Tell browsers to reconnect after 200 ms instead of their default of several seconds.
            retry = "retry: 200\n";
        }
        samples.push(self.sampler.take(&status, &state.settings.activity));
        let mut before = std::mem::take(&mut self.tables);
        let mut tables = Vec::new();
        for table in std::mem::take(&mut status.tables) {
            let name = table.name.clone();
            let table = live_table(&state.node, table);
            let hash = hash_of(&table);
            // Send only the tables that changed, because a node may have thousands.
            if before.remove(&name) != Some(hash) {
                // Count the keys only for a changed table, because counting can walk through the
                // table.
                tables.push(LiveTable { keys: keys(&state.node, &table.status), ..table });
            }
            self.tables.insert(name, hash);
        }
        // The loop removed every table that still exists from `before`, so the rest were dropped.
        let gone = before.into_keys().collect();
        let may_inject_faults = self.user.permissions.iter().any(|name| name == "inject_faults");
        let fault_injection = state.settings.fault_injection && may_inject_faults;
        let user = self.user.clone();
        let server = state.settings.activity.server();
        let required_acks = match server.as_ref().map(|it| it.settings().ack) {
            Some(Ack::Count(count)) => Some(count),
            _ => None,
        };
        let refuses_clients = server.is_some_and(|it| it.failover().rejects_clients());
        let view = LiveView {
            fault_injection,
            refuses_clients,
            required_acks,
            user,
            status,
            tables,
            gone,
            samples,
        };
        // Compact JSON has no line breaks, which would end the event's `data` field.
        let json = serde_json::to_string(&view).unwrap_or_default();
        format!("{retry}data: {json}\n\n").into_bytes()
    }
}

fn live_table(node: &Node, mut status: TableStatus) -> LiveTable {
    let changes = changes(&status);
    // These lists grow with the number of nodes, and would make every event large.
    status.seen = Vec::new();
    status.other_nodes = Vec::new();
    let nodes = node.raw_table(&status.name).map(|table| table.converged().nodes);
    let is_equal = |one: &tombolo_node::status::NodeConvergence| {
        one.known && one.lacks == 0 && one.ahead == 0 && !one.differs
    };
    let behind = nodes.into_iter().flatten().filter(|one| !is_equal(one)).collect();
    LiveTable { status, keys: 0, changes, behind }
}

/// Counts the keys of a table. The status has only its records, which include each element of a
/// collection.
fn keys(node: &Node, status: &TableStatus) -> usize {
    let table = node.raw_table(&status.name).filter(|table| !table.is_typed());
    table.map_or(status.records, |table| table.read_transaction(|at| at.keys()))
}

fn hash_of(table: &LiveTable) -> u64 {
    let mut hasher = DefaultHasher::new();
    serde_json::to_string(table).unwrap_or_default().hash(&mut hasher);
    hasher.finish()
}

// The slow log.

#[derive(Serialize)]
struct SlowCommand {
    id: u64,
    at: u64,
    micros: u64,
    args: Vec<String>,
    address: String,
    client: String,
}

/// Lists the entries of SLOWLOG, the newest first.
pub(super) async fn list_slow_commands(Extension(caller): Extension<Caller>) -> Response {
    let server = caller.state.settings.activity.server();
    let entries = server
        .map(|server| server.statistics().slow_log.latest(MAX_SLOW_COMMANDS))
        .unwrap_or_default();
    let shown = |SlowLogEntry { number, at, micros, args, address, client }: SlowLogEntry| {
        let args = args.0.iter().map(|arg| String::from_utf8_lossy(arg).into()).collect();
        SlowCommand { id: number, at: at * 1_000, micros, args, address, client }
    };
    response::field("commands", entries.into_iter().map(shown).collect::<Vec<_>>())
}
