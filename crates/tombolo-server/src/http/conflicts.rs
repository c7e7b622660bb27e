//! HTTP handlers that list conflicts and apply an operator's decisions.

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use tombolo::Ack;
use tombolo::conflict::Choice;

use super::params::{Params, one_of};
use super::response::{self, ApiError};
use super::rights::Caller;
use super::state::ApiState;
use super::view::{ConflictsQuery, ResolveQuery, UndoQuery};
use super::writes::written;
use crate::declare::PATIENCE;
use crate::operate::{self, LISTED, MOST_LISTED};

pub(super) async fn list(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<ConflictsQuery>,
) -> Result<Response, ApiError> {
    let limit = query.limit.unwrap_or(LISTED);
    if !(1..=MOST_LISTED).contains(&limit) {
        return Err(bad(format!("limit is a number from 1 to {MOST_LISTED}")));
    }
    // The list shows keys of all tables, so the user needs the right to read all keys.
    caller.check(None, None)?;
    let is_unrestricted = caller.user.is_unrestricted();
    let name = query.table.as_deref();
    let tables = operate::tables_in_conflict(&state.node, name, is_unrestricted)?;
    let listing = operate::conflicts(&tables, limit);
    Ok(response::json(StatusCode::OK, &listing))
}

pub(super) async fn resolve(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<ResolveQuery>,
) -> Result<Response, ApiError> {
    let what = "give the key as one of key and key_base64";
    let key = one_of(query.key, query.key_base64, what)?.ok_or_else(|| bad(what.to_owned()))?;
    let what = "give the new content as one of take, value, value_base64 and delete: true";
    let value = one_of(query.value, query.value_base64, what)?;
    // Exactly one of `take`, `value`, `value_base64` and `delete` must be given.
    let choice = match (&query.take, &value, query.delete.unwrap_or(false)) {
        (Some(dot), None, false) => Choice::Take(dot),
        (None, Some(value), false) => Choice::Value(value),
        (None, None, true) => Choice::Delete,
        _ => return Err(bad(what.to_owned())),
    };
    caller.check(Some(&query.table), Some(&key))?;
    let table = operate::table(&state.node, &query.table)?;
    let receipt = operate::resolve(&table, &key, choice, Ack::Local, PATIENCE).await?;
    written(&table, receipt)
}

pub(super) async fn undo(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<UndoQuery>,
) -> Result<Response, ApiError> {
    caller.check(None, None)?;
    let is_unrestricted = caller.user.is_unrestricted();
    let name = query.table.as_deref();
    let tables = operate::tables_in_conflict(&state.node, name, is_unrestricted)?;
    let (table, receipt) = operate::undo(&tables, &query.id, Ack::Local, PATIENCE).await?;
    written(&table, receipt)
}

fn bad(error: String) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, error)
}
