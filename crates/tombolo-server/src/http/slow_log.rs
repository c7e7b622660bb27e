//! The latest slow commands of this node's Redis clients.

use axum::extract::Extension;
use axum::response::Response;
use serde::Serialize;

use super::response;
use super::rights::Caller;
use crate::resp::statistics::SlowLogEntry;

/// Maximum number of commands in an answer.
const MAX_SLOW_COMMANDS: usize = 128;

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
        .map(|server| server.statistics.slow_log.latest(MAX_SLOW_COMMANDS))
        .unwrap_or_default();
    let shown = |SlowLogEntry { number, at, micros, args, address, client }: SlowLogEntry| {
        let args = args.0.iter().map(|word| String::from_utf8_lossy(word).into()).collect();
        SlowCommand { id: number, at: at * 1_000, micros, args, address, client }
    };
    response::field("commands", entries.into_iter().map(shown).collect::<Vec<_>>())
}
