//! Sessions in an axum service. A user who logs in on one node is logged in on all nodes, even
//! after that node crashes. A lookup reads local memory, without a network request.
//!
//! ```text
//! cargo run -p tombolo --example sessions -- a
//! cargo run -p tombolo --example sessions -- b SEED    # in another terminal
//! curl -d ada http://ADDRESS/sessions
//! curl http://ADDRESS/sessions/TOKEN
//! curl -X DELETE http://ADDRESS/sessions/TOKEN
//! ```

mod common;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tombolo::{Definition, Node, Policy, Table};

#[derive(Serialize, Deserialize)]
struct Session {
    user: String,
}

/// Maps each token to its session.
type Sessions = State<Table<String, Session>>;
type HandlerResult = Result<String, (StatusCode, String)>;

async fn log_in(sessions: Sessions, user: String) -> HandlerResult {
    let token = format!("{:032x}", rand::random::<u128>());
    let hour = Duration::from_secs(3_600);
    // Returns when every connected node has the session, so the next request may go to any of them.
    sessions.insert(&token, &Session { user }).ttl(hour).await.map_err(failed)?;
    Ok(token)
}

async fn look_up(sessions: Sessions, Path(token): Path<String>) -> HandlerResult {
    let session = sessions.get(&token).map_err(failed)?;
    session.map(|it| it.user).ok_or((StatusCode::UNAUTHORIZED, "log in first".to_owned()))
}

async fn log_out(sessions: Sessions, Path(token): Path<String>) -> HandlerResult {
    sessions.remove(&token).await.map_err(failed)?;
    Ok("logged out".to_owned())
}

fn failed(error: impl ToString) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

#[tokio::main]
async fn main() -> common::Result<()> {
    common::run(serve).await
}

async fn serve(node: &Node) -> common::Result<()> {
    let service = Router::new()
        .route("/sessions", post(log_in))
        .route("/sessions/{token}", get(look_up).delete(log_out))
        .with_state(
            node.open::<Table<_, _>>(Definition::new("sessions").policy(Policy::LastWriterWins))
                .await?,
        );
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("serving http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, service).await?)
}
