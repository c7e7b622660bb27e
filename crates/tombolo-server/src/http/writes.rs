//! Writes of single records, for people and scripts. Programs use the Redis protocol.

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use tombolo::Kind;
use tombolo::raw::RESERVED;

use super::ApiState;
use super::params::{Params, one_of};
use super::response::{self, ApiError};
use super::rights::Caller;
use super::view::{DeleteQuery, SetQuery, WrittenView};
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
    let key = writable(given(one_of(query.key, query.key_base64, KEY)?, KEY)?)?;
    let value = given(one_of(query.value, query.value_base64, VALUE)?, VALUE)?;
    caller.check(Some(&query.table), Some(&key))?;
    let table = operate::table(&state.node, &query.table)?;
    let expires = query.ttl_ms.map(|ttl| moment(unix_millis().saturating_add(ttl)));
    let written = match table.kind() {
        // A bag has no single value that could be replaced.
        Kind::Bag => table.add(&key, &value, expires),
        Kind::Set | Kind::OrderedSet => table.put(&key, &value, expires),
    };
    let receipt = written.map_err(OperationError::from)?;
    Ok(response::json(StatusCode::OK, &WrittenView { receipt }))
}

/// Deletes a record. In a bag it deletes all objects of the key.
pub(super) async fn delete(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Params(query): Params<DeleteQuery>,
) -> Result<Response, ApiError> {
    let key = writable(given(one_of(query.key, query.key_base64, KEY)?, KEY)?)?;
    caller.check(Some(&query.table), Some(&key))?;
    let table = operate::table(&state.node, &query.table)?;
    let deleted = table.delete(&key).map_err(OperationError::from)?;
    let nothing = || {
        let error = format!("table {:?} has no such key", query.table);
        ApiError::new(StatusCode::NOT_FOUND, error)
    };
    Ok(response::json(StatusCode::OK, &WrittenView { receipt: deleted.ok_or_else(nothing)? }))
}

/// Refuses the keys of members of collections, as the Redis protocol does.
fn writable(key: Vec<u8>) -> Result<Vec<u8>, ApiError> {
    if key.starts_with(&RESERVED) {
        let error = "no key can begin with the bytes FF 54 FF, which mark members of collections";
        return Err(ApiError::new(StatusCode::BAD_REQUEST, error));
    }
    Ok(key)
}

fn given(bytes: Option<Vec<u8>>, what: &str) -> Result<Vec<u8>, ApiError> {
    bytes.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, what))
}
