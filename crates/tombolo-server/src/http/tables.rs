//! HTTP handlers that list tables and apply an operator's changes to them.

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;

use super::params::Params;
use super::response::{self, ApiError};
use super::rights::Caller;
use super::state::ApiState;
use super::view::{DeclareQuery, NameQuery, TablesView};
use crate::declare::{self, DeclarationChanges, Field, PATIENCE};
use crate::operate::{self, OperationError};

pub(super) async fn list(State(state): State<ApiState>) -> Response {
    response::json(StatusCode::OK, &TablesView { tables: state.node.status().tables })
}

pub(super) async fn create(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<DeclareQuery>,
) -> Result<Response, ApiError> {
    caller.check(Some(&query.name), None)?;
    declare::check_name(&query.name).map_err(bad)?;
    let declaration = changes(&query)?.declaration();
    declaration.check().map_err(bad)?;
    declare::check_room(&state.node, &query.name).map_err(operate::OperationError::from)?;
    let created = declare::declare(&state.node, &query.name, declaration, PATIENCE).await;
    created.map_err(|error| match error {
        tombolo::CreateError::Invalid(_) | tombolo::CreateError::Field(_) => bad(error),
        // All other errors depend on the cluster's state, such as a different declaration of the
        // table.
        other => ApiError::new(StatusCode::CONFLICT, other.to_string()),
    })?;
    show(&state, &query.name)
}

pub(super) async fn alter(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<DeclareQuery>,
) -> Result<Response, ApiError> {
    caller.check(Some(&query.name), None)?;
    operate::alter(&state.node, &query.name, changes(&query)?)?;
    show(&state, &query.name)
}

pub(super) async fn drop(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<NameQuery>,
) -> Result<Response, ApiError> {
    caller.check(Some(&query.name), None)?;
    operate::drop(&state.node, &query.name)?;
    Ok(response::json(StatusCode::OK, &json!({ "dropped": query.name })))
}

fn changes(query: &DeclareQuery) -> Result<DeclarationChanges, ApiError> {
    let mut changes = DeclarationChanges::default();
    let words = [
        (Field::Kind, &query.kind),
        (Field::Policy, &query.policy),
        (Field::OwnerDown, &query.owner_down),
        (Field::Merge, &query.merge),
        (Field::Consistency, &query.consistency),
        (Field::Evict, &query.evict),
    ];
    for (field, word) in words {
        if let Some(word) = word {
            changes.set(field, word).map_err(bad)?;
        }
    }
    changes.ttl = query.ttl_ms.map(declare::check_ttl).transpose().map_err(bad)?;
    changes.fragments = query.fragments;
    changes.max_memory = query.max_memory;
    Ok(changes)
}

pub(super) async fn approve(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<NameQuery>,
) -> Result<Response, ApiError> {
    caller.check(Some(&query.name), None)?;
    state.node.admin().approve(&query.name).map_err(OperationError::from)?;
    show(&state, &query.name)
}

pub(super) async fn choose(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<NameQuery>,
) -> Result<Response, ApiError> {
    caller.check(Some(&query.name), None)?;
    state.node.admin().choose_side(&query.name).map_err(OperationError::from)?;
    show(&state, &query.name)
}

/// Responds with the table's current state.
fn show(state: &ApiState, name: &str) -> Result<Response, ApiError> {
    let status = state.node.status();
    let table = status.tables.iter().find(|table| table.name == name);
    // Another client may have dropped the table in the meantime.
    let gone = || ApiError::new(StatusCode::CONFLICT, format!("table {name:?} is gone"));
    Ok(response::json(StatusCode::OK, table.ok_or_else(gone)?))
}

fn bad(error: impl ToString) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, error.to_string())
}
