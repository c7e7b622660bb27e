//! Backup and restore as streams: neither side holds more than one piece in memory.

use std::future::poll_fn;
use std::pin::Pin;

use axum::body::HttpBody;
use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::de::DeserializeOwned;
use tombolo::backup::RestoreError;

use super::response::{self, ApiError};
use super::state::{ApiState, BACKUPS, RESTORES};
use super::stream::stream;
use super::view::{RestoreQuery, RestoreView, TableQuery};
use crate::operate;

/// Streams a backup of all tables, or of one.
pub(super) async fn backup(State(state): State<ApiState>, uri: Uri) -> Result<Response, ApiError> {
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
    let Ok(place) = state.backups.try_acquire_owned() else {
        let error = format!("{BACKUPS} backups are being made: try again when one has ended");
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error));
    };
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
pub(super) async fn restore(
    State(state): State<ApiState>,
    request: Request,
) -> Result<Response, ApiError> {
    let query: RestoreQuery = query_of(request.uri())?;
    let Ok(_place) = state.restores.try_acquire() else {
        let error = format!("{RESTORES} restores are arriving: try again when one has ended");
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error));
    };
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
    Ok(response::json(StatusCode::OK, &RestoreView { dry_run: query.dry_run, tables }))
}

fn query_of<T: DeserializeOwned>(uri: &Uri) -> Result<T, ApiError> {
    let wrong = |error: axum::extract::rejection::QueryRejection| {
        bad(format!("the query cannot be used: {}", error.body_text()))
    };
    Query::try_from_uri(uri).map(|Query(query)| query).map_err(wrong)
}

fn restore_error(error: RestoreError) -> ApiError {
    let code = match &error {
        RestoreError::Damage(_) => StatusCode::BAD_REQUEST,
        _ => StatusCode::CONFLICT,
    };
    ApiError::new(code, error.to_string())
}

fn bad(error: String) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, error)
}
