//! Writes of single records, for people and scripts. Programs use the Redis protocol.

use std::time::Duration;

use axum::http::StatusCode;
use tombolo_node::{Ack, AtomicOp, Edit, Expiry, Kind, RawTable, Receipt};

use super::given::required;
use super::params::Call;
use super::response::{self, Answer, ApiError, bad};
use super::view::{DeleteQuery, SetQuery};
use crate::declare::PATIENCE;
use crate::operate::OperationError;
use crate::rights::name_of;
use crate::time::{moment, unix_millis};

/// Writes a record. In a bag it adds the value to the objects of the key.
pub(super) async fn set(Call(caller, query): Call<SetQuery>) -> Answer {
    let key = required(query.key, query.key_base64, "key")?;
    let value = required(query.value, query.value_base64, "value")?;
    let (table, key) = caller.locate(&query.table, key, name_of)?;
    let value = value.value(&table, &key)?;
    if query.keep_ttl && (query.ttl_ms.is_some() || table.kind() == Kind::Bag) {
        return Err(bad(
            "keep_ttl cannot be combined with ttl_ms, or used in a bag; omit keep_ttl",
        ));
    }

    let receipt = match table.kind() {
        // A bag has no single value that could be replaced.
        Kind::Bag => {
            let expires = query.ttl_ms.map(|ttl| moment(unix_millis().saturating_add(ttl)));
            Some(table.insert_object(&key, &value, expires).map_err(OperationError::from)?)
        }
        Kind::Set | Kind::OrderedSet => {
            let otherwise = if query.keep_ttl { Expiry::Keep } else { Expiry::Default };
            let expiry = query.ttl_ms.map(Duration::from_millis).map_or(otherwise, Expiry::In);
            write(&table, key, Edit::Put { value: value.into(), expiry }).await?
        }
    };
    written(&table, receipt)
}

/// Deletes a record. In a bag it deletes all objects of the key.
pub(super) async fn delete(Call(caller, query): Call<DeleteQuery>) -> Answer {
    let key = required(query.key, query.key_base64, "key")?;
    let (table, key) = caller.locate(&query.table, key, name_of)?;
    let receipt = match table.kind() {
        Kind::Bag => table.remove(&key).map_err(OperationError::from)?,
        Kind::Set | Kind::OrderedSet => write(&table, key, Edit::Delete).await?,
    };
    written(&table, receipt)
}

/// Changes a key, through the leader unless the table is `eventual`.
async fn write(table: &RawTable, key: Vec<u8>, edit: Edit) -> Result<Option<Receipt>, ApiError> {
    let done = table.write(&[AtomicOp::new(key, edit)], Ack::Local, PATIENCE).await;
    Ok(done.map_err(|error| OperationError::of_request(error, PATIENCE))?.0.receipt)
}

/// Responds with the receipt of a write. There is none only after the delete of a missing key.
pub(super) fn written(table: &RawTable, receipt: Option<Receipt>) -> Answer {
    let nothing = || {
        let error = format!("table {:?} has no such key, so nothing was deleted", table.name());
        ApiError::new(StatusCode::NOT_FOUND, error)
    };
    Ok(response::field("receipt", receipt.ok_or_else(nothing)?))
}
