//! Writes of single records, for people and scripts. Programs use the Redis protocol.

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use tombolo::raw::{AtomicOp, Edit, Expiry, RawTable};
use tombolo::{Ack, Kind, Receipt};

use super::params::{Params, one_of};
use super::response::{self, ApiError};
use super::rights::Caller;
use super::state::ApiState;
use super::view::{DeleteQuery, SetQuery, WrittenView};
use crate::declare::PATIENCE;
use crate::operate::{self, OperationError};
use crate::time::{moment, unix_millis};

const KEY: &str = "give the key as one of key and key_base64";
const VALUE: &str = "give the value as one of value and value_base64";

/// Writes a record. In a bag it adds the value to the objects of the key.
pub(super) async fn set(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<SetQuery>,
) -> Result<Response, ApiError> {
    let key = given(one_of(query.key, query.key_base64, KEY)?, KEY)?;
    let value = given(one_of(query.value, query.value_base64, VALUE)?, VALUE)?;
    caller.check(Some(&query.table), Some(&key))?;
    let table = operate::table(&state.node, &query.table)?;
    let expires = query.ttl_ms.map(|ttl| moment(unix_millis().saturating_add(ttl)));
    let receipt = match table.kind() {
        // A bag has no single value that could be replaced.
        Kind::Bag => Some(table.add(&key, &value, expires).map_err(OperationError::from)?),
        Kind::Set | Kind::OrderedSet => {
            let expiry = expires.map_or(Expiry::Default, Expiry::At);
            write(&table, key, Edit::Put { value: value.into(), expiry }).await?
        }
    };
    written(&table, receipt)
}

/// Deletes a record. In a bag it deletes all objects of the key.
pub(super) async fn delete(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<DeleteQuery>,
) -> Result<Response, ApiError> {
    let key = given(one_of(query.key, query.key_base64, KEY)?, KEY)?;
    caller.check(Some(&query.table), Some(&key))?;
    let table = operate::table(&state.node, &query.table)?;
    let receipt = match table.kind() {
        Kind::Bag => table.delete(&key).map_err(OperationError::from)?,
        Kind::Set | Kind::OrderedSet => write(&table, key, Edit::Delete).await?,
    };
    written(&table, receipt)
}

/// Changes a key, through the leader if the table is `ordered`.
async fn write(table: &RawTable, key: Vec<u8>, edit: Edit) -> Result<Option<Receipt>, ApiError> {
    let done = table.write(&[AtomicOp::new(key, edit)], Ack::Local, PATIENCE).await;
    Ok(done.map_err(|error| OperationError::of_request(error, PATIENCE))?.0.receipt)
}

/// Responds with the receipt of a write. There is none only after the delete of a missing key.
pub(super) fn written(table: &RawTable, receipt: Option<Receipt>) -> Result<Response, ApiError> {
    let nothing = || {
        let error = format!("table {:?} has no such key", table.name());
        ApiError::new(StatusCode::NOT_FOUND, error)
    };
    Ok(response::json(StatusCode::OK, &WrittenView { receipt: receipt.ok_or_else(nothing)? }))
}

fn given(bytes: Option<Vec<u8>>, what: &str) -> Result<Vec<u8>, ApiError> {
    bytes.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, what))
}
