//! Convergence: whether all members hold the same data, and in which keys they differ.

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use tombolo::raw::DIGEST_PARTS;
use tombolo_data::Subject;

use super::params::Params;
use super::response::{self, ApiError};
use super::rights::Caller;
use super::state::ApiState;
use super::view::{ConvergedView, DigestPartView, DigestQuery, DigestView, TableQuery};
use crate::operate;
use crate::time::moment;

pub(super) async fn converged(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<TableQuery>,
) -> Result<Response, ApiError> {
    caller.check(query.table.as_deref(), None)?;
    let tables = operate::tables(&state.node, query.table.as_deref())?;
    tables.iter().try_for_each(operate::check_filled)?;
    let tables = tables.iter().map(|table| (table.name().to_owned(), table.converged()));
    Ok(response::json(StatusCode::OK, &ConvergedView { tables: tables.collect() }))
}

pub(super) async fn digest(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<DigestQuery>,
) -> Result<Response, ApiError> {
    if query.part.is_some_and(|part| part >= DIGEST_PARTS) {
        let error = format!("part is a number from 0 to {}", DIGEST_PARTS - 1);
        return Err(ApiError::new(StatusCode::BAD_REQUEST, error));
    }
    caller.check(Some(&query.table), None)?;
    let table = operate::filled_table(&state.node, &query.table)?;
    // Each digest walks a whole table. The semaphore admits one at a time, and the walk runs on a
    // blocking thread, because this thread also serves all clients.
    let walk = state.walk.acquire_owned().await;
    let walked = tokio::task::spawn_blocking(move || {
        let response = match query.part {
            None => response::json(
                StatusCode::OK,
                &DigestView::new(&table.digest(moment(query.lasting))),
            ),
            Some(part) => {
                let mut keys = table.digest_part(part, moment(query.lasting));
                // The digest reveals key names, so omit the keys that the user may not read.
                keys.retain(|(record, _)| caller.may_read(table.name(), Subject::of(record).key));
                response::json(StatusCode::OK, &DigestPartView::new(&keys))
            }
        };
        drop(walk);
        response
    });
    let failed =
        |error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("no digest: {error}"));
    walked.await.map_err(failed)
}
