//! Keys and values in requests, which are given as text or as exact bytes.

use tombolo_node::RawTable;

use super::params::decoded;
use super::response::{ApiError, bad};
use crate::operate::OperationError;

/// A key or a value as the request has it.
pub(super) enum Given {
    /// Text, which is JSON for a typed table.
    Text(String),
    Bytes(Vec<u8>),
}

impl Given {
    /// Returns the bytes as they were given.
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Given::Text(text) => text.as_bytes(),
            Given::Bytes(bytes) => bytes,
        }
    }

    /// Returns the key that this means in `table`.
    pub(super) fn key(&self, table: &RawTable) -> Result<Vec<u8>, OperationError> {
        match self {
            Given::Text(text) => Ok(table.parse_key(text)?),
            Given::Bytes(bytes) => Ok(bytes.clone()),
        }
    }

    /// Returns the value that this means under `key` in `table`.
    pub(super) fn value(self, table: &RawTable, key: &[u8]) -> Result<Vec<u8>, OperationError> {
        match self {
            Given::Text(text) => Ok(table.parse_value(key, &text)?),
            Given::Bytes(bytes) => Ok(bytes),
        }
    }
}

/// Returns a parameter that can be given as text or as base64, but not as both.
pub(super) fn one_of(
    text: Option<String>,
    exact: Option<String>,
    what: &str,
) -> Result<Option<Given>, ApiError> {
    match (text, exact) {
        (Some(_), Some(_)) => Err(bad(what)),
        (text, None) => Ok(text.map(Given::Text)),
        (None, Some(exact)) => Ok(Some(Given::Bytes(decoded(&exact)?))),
    }
}

/// Like [`one_of`], for a parameter that must be given. `name` is that of the text.
pub(super) fn required(
    text: Option<String>,
    exact: Option<String>,
    name: &str,
) -> Result<Given, ApiError> {
    let what = format!("pass exactly one of the parameters {name} and {name}_base64");
    one_of(text, exact, &what)?.ok_or_else(|| bad(what))
}
