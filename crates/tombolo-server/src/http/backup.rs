//! Backup and restore as streams: neither side holds more than one piece in memory.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;
use tombolo::backup::RestoreError;

use super::params::query_of;
use super::response::{self, Answer, ApiError, bad};
use super::state::ApiState;
use super::stream::stream;
use super::view::{RestoreQuery, RestoreView, TableQuery};
use crate::operate;

/// Streams a backup of all tables, or of one.
pub(super) async fn backup(State(state): State<Arc<ApiState>>, uri: Uri) -> Answer {
    let query: TableQuery = query_of(&uri)?;
    if let Some(name) = &query.table {
        // Only checks that the table exists: a backup of an unknown table would be an empty file.
        operate::table(&state.node, name)?;
    }
    if state.node.raw_tables().iter().any(|table| !table.is_writable()) {
        // A backup of an incomplete table would look like a complete one.
        let missing = state.node.missing().join("; ");
        let error = format!("the node is not ready: {missing}");
        return Err(ApiError::new(StatusCode::CONFLICT, error));
    }
    let place = state.backups.take()?;
    let mut backup = state.node.backup(query.table.as_deref());
    let (sender, body) = stream();
    // Use a thread: the runtime polls its sockets only after dozens of task polls, so an
    // always-ready task would delay all clients. The thread ends with the connection, because the
    // next send fails then.
    tokio::task::spawn_blocking(move || {
        // Move the permit into the thread, so that it is held until the backup ends.
        let _place = place;
        while let Some(piece) = backup.next_piece() {
            if sender.blocking_send(piece).is_err() {
                return;
            }
        }
    });
    let kind = [(header::CONTENT_TYPE, "application/octet-stream")];
    Ok((kind, body).into_response())
}

/// Writes those records of a backup that the tables lack. A dry run only reports these records.
pub(super) async fn restore(State(state): State<Arc<ApiState>>, request: Request) -> Answer {
    let query: RestoreQuery = query_of(request.uri())?;
    let _place = state.restores.take()?;
    let mut restore = state.node.restore(query.table.as_deref(), query.dry_run);
    let mut body = request.into_body();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let frame = frame.map_err(|error| bad(format!("the backup did not arrive: {error}")))?;
        // Frames without data are trailers, which a backup does not have.
        if let Ok(bytes) = frame.into_data() {
            restore.feed(&bytes).await.map_err(restore_error)?;
        }
    }
    // `finish` detects a truncated backup, which the end of the body does not reveal.
    let tables = restore.finish().map_err(restore_error)?;
    Ok(response::ok(&RestoreView { dry_run: query.dry_run, tables }))
}

fn restore_error(error: RestoreError) -> ApiError {
    let code = match &error {
        RestoreError::Damage(_) => StatusCode::BAD_REQUEST,
        _ => StatusCode::CONFLICT,
    };
    ApiError::new(code, error.to_string())
}
