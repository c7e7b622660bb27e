//! HTTP handler that lets an operator forget a member that will not return.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;

use super::params::Params;
use super::response::{self, ApiError};
use super::state::ApiState;
use super::view::{ForgottenView, NameQuery};
use crate::operate::OperationError;

pub(super) async fn forget(
    State(state): State<ApiState>,
    Params(query): Params<NameQuery>,
) -> Result<Response, ApiError> {
    state.node.admin().forget(&query.name).map_err(OperationError::from)?;
    Ok(response::json(StatusCode::OK, &ForgottenView { forgotten: query.name }))
}
