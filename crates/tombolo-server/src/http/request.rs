//! The parameters of requests, which come as a JSON object in the body, or as the query string.
//!
//! A handler takes them through the extractor [`Authorized`], which also checks the user's
//! permissions on the table that they name. Keys and values may be binary, so each has two
//! parameters, such as `key` and `key_base64` ([`KeyOrValue`]).

use axum::Json;
use axum::body::{self, Body, HttpBody as _};
use axum::extract::{FromRequest, Query, Request};
use axum::http::Uri;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tombolo_node::RawTable;

use super::auth::Caller;
use super::response::{ApiError, bad};
use crate::admin::AdminFailure;
use crate::timeouts::HTTP_BODY_TIMEOUT;

/// Longest body of a request. Larger values can be written over the Redis protocol.
const MAX_BODY_BYTES: usize = 1 << 20;

/// Extracts the user and the parameters of a request. Refuses a user without permissions on the
/// table that the parameters name.
pub(super) struct Authorized<T>(pub(super) Caller, pub(super) T);

impl<T: Parameters, S: Sync> FromRequest<S> for Authorized<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let (mut parts, body) = request.into_parts();
        let mut caller: Caller = parts.extensions.remove().expect("only public paths have no user");
        let size = body
            .size_hint()
            .upper()
            .map_or(MAX_BODY_BYTES, |size| MAX_BODY_BYTES.min(size as usize));
        // Count four times the body's size against the memory budget for clients: for the body, the
        // parsed parameters, and the write that they may cause.
        caller.request = Some(caller.budget.share(4 * size).into());
        let params: T = parse(&parts.uri, &read(body).await?)?;
        // Reading the body may have taken seconds, in which the user may have changed.
        caller.follow_user()?;
        caller.check(params.table(), None)?;
        Ok(Authorized(caller, params))
    }
}

fn parse<T: DeserializeOwned>(uri: &Uri, body: &[u8]) -> Result<T, ApiError> {
    if body.is_empty() {
        return query_of(uri);
    }
    if uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(bad("pass parameters in the body or in the query, not in both"));
    }
    let wrong =
        |why: &str| bad(format!("the body is not a valid JSON object for {}: {why}", uri.path()));
    // serde also reads a JSON array as a struct, by the order of its fields.
    if body.trim_ascii_start().first() != Some(&b'{') {
        return Err(wrong("it does not start with {"));
    }
    let Json(params) = Json::from_bytes(body).map_err(|error| wrong(&error.body_text()))?;
    Ok(params)
}

/// The parameters in a query string.
pub(super) fn query_of<T: DeserializeOwned>(uri: &Uri) -> Result<T, ApiError> {
    let query = Query::try_from_uri(uri).map(|Query(query)| query);
    query.map_err(|error| bad(format!("invalid query string: {}", error.body_text())))
}

async fn read(body: Body) -> Result<body::Bytes, ApiError> {
    let read = tokio::time::timeout(HTTP_BODY_TIMEOUT, body::to_bytes(body, MAX_BODY_BYTES)).await;
    let seconds = HTTP_BODY_TIMEOUT.as_secs();
    let read = read.map_err(|_| bad(format!("the body did not arrive within {seconds} s")))?;
    read.map_err(|error| {
        bad(format!(
            "cannot read the body ({error}); the limit is {MAX_BODY_BYTES} bytes, so write larger \
             values over the Redis protocol"
        ))
    })
}

pub(super) fn decoded(text: &str) -> Result<Vec<u8>, ApiError> {
    BASE64_STANDARD.decode(text).map_err(|_| bad(format!("{text:?} is not base64 with padding")))
}

// Keys and values.

/// A key or a value in the form in which the request has passed it.
pub(super) enum KeyOrValue {
    /// Text. For a typed table, which stores serialized Rust values, the text is JSON.
    Text(String),
    Bytes(Vec<u8>),
}

impl KeyOrValue {
    /// Returns the bytes as they were given.
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            KeyOrValue::Text(text) => text.as_bytes(),
            KeyOrValue::Bytes(bytes) => bytes,
        }
    }

    /// Returns the stored form of this key in `table`.
    pub(super) fn key(&self, table: &RawTable) -> Result<Vec<u8>, AdminFailure> {
        match self {
            KeyOrValue::Text(text) => Ok(table.parse_key(text)?),
            KeyOrValue::Bytes(bytes) => Ok(bytes.clone()),
        }
    }

    /// Returns the stored form of this value under `key` in `table`.
    pub(super) fn value(self, table: &RawTable, key: &[u8]) -> Result<Vec<u8>, AdminFailure> {
        match self {
            KeyOrValue::Text(text) => Ok(table.parse_value(key, &text)?),
            KeyOrValue::Bytes(bytes) => Ok(bytes),
        }
    }
}

/// Returns a parameter that can be given as text or as base64. Fails with the message `what` if
/// both are given.
pub(super) fn one_of(
    text: Option<String>,
    exact: Option<String>,
    what: &str,
) -> Result<Option<KeyOrValue>, ApiError> {
    match (text, exact) {
        (Some(_), Some(_)) => Err(bad(what)),
        (text, None) => Ok(text.map(KeyOrValue::Text)),
        (None, Some(exact)) => Ok(Some(KeyOrValue::Bytes(decoded(&exact)?))),
    }
}

/// Like [`one_of`], for a parameter that must be given. `name` is the name of its text form.
pub(super) fn required(
    text: Option<String>,
    exact: Option<String>,
    name: &str,
) -> Result<KeyOrValue, ApiError> {
    let what = format!("pass exactly one of the parameters {name} and {name}_base64");
    one_of(text, exact, &what)?.ok_or_else(|| bad(what))
}

// The parameters of each route.

/// Parameters of requests that concern one table, or all tables if none is named.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TableQuery {
    pub(super) table: Option<String>,
}

#[derive(Debug, Deserialize)]
// Unknown parameters are refused: ignoring a misspelt `dry_run` would run a real restore.
#[serde(deny_unknown_fields)]
pub(super) struct RestoreQuery {
    pub(super) table: Option<String>,
    #[serde(default)]
    pub(super) dry_run: bool,
    #[serde(default)]
    pub(super) exact: bool,
    #[serde(default)]
    pub(super) adopt: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RecoverQuery {
    #[serde(default)]
    pub(super) accept_loss: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConflictsQuery {
    pub(super) table: Option<String>,
    pub(super) limit: Option<usize>,
}

/// Parameters of a request for one page of the leases of a table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LeasesQuery {
    pub(super) table: String,
    pub(super) user: Option<String>,
    pub(super) after: Option<String>,
    pub(super) limit: Option<usize>,
}

/// Parameters of a request that revokes leases.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RevokeQuery {
    pub(super) table: String,
    pub(super) ids: LeaseIds,
}

/// The ids of leases. A query string cannot contain a list, so it separates them by commas.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a list of lease ids, or lease ids that are separated by commas")]
pub(super) enum LeaseIds {
    List(Vec<String>),
    CommaSeparated(String),
}

/// Parameters of a search through a table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RecordsQuery {
    pub(super) table: String,
    /// Glob pattern for the keys, as in Redis.
    #[serde(rename = "match")]
    pub(super) pattern: Option<String>,
    pub(super) cursor: Option<String>,
    pub(super) limit: Option<usize>,
}

/// Parameters of a request for one record. Exactly one of `id`, `key` and `key_base64` is given.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RecordQuery {
    pub(super) table: String,
    pub(super) id: Option<String>,
    pub(super) key: Option<String>,
    pub(super) key_base64: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SetQuery {
    pub(super) table: String,
    pub(super) key: Option<String>,
    pub(super) key_base64: Option<String>,
    pub(super) value: Option<String>,
    pub(super) value_base64: Option<String>,
    pub(super) ttl_ms: Option<u64>,
    #[serde(default)]
    pub(super) keep_ttl: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MembersQuery {
    pub(super) table: String,
    pub(super) key: Option<String>,
    pub(super) key_base64: Option<String>,
    pub(super) cursor: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteQuery {
    pub(super) table: String,
    pub(super) key: Option<String>,
    pub(super) key_base64: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WatchQuery {
    pub(super) table: String,
    #[serde(rename = "match")]
    pub(super) pattern: Option<String>,
    pub(super) cursor: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DigestQuery {
    pub(super) table: String,
    pub(super) part: Option<u32>,
    /// Records that expire before this time, in milliseconds since the Unix epoch, are left out.
    #[serde(default)]
    pub(super) lasting: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ResolveQuery {
    pub(super) table: String,
    pub(super) key: Option<String>,
    pub(super) key_base64: Option<String>,
    pub(super) take: Option<String>,
    pub(super) value: Option<String>,
    pub(super) value_base64: Option<String>,
    pub(super) delete: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UndoQuery {
    pub(super) id: String,
    pub(super) table: Option<String>,
}

/// Parameters of requests that create or alter a table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TableConfigQuery {
    pub(super) name: String,
    pub(super) kind: Option<String>,
    pub(super) policy: Option<String>,
    pub(super) owner_down: Option<String>,
    pub(super) merge: Option<String>,
    pub(super) ttl_ms: Option<u64>,
    /// An option that was removed in 0.4.0. It is parsed only so that the error can say so.
    pub(super) fragments: Option<serde::de::IgnoredAny>,
    pub(super) consistency: Option<String>,
    pub(super) max_memory: Option<u64>,
    pub(super) evict: Option<String>,
    pub(super) encoding: Option<String>,
    /// The database number of a table that is created.
    pub(super) index: Option<u8>,
}

/// Parameters of requests that act on one table or node.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NameQuery {
    pub(super) name: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RehearseQuery {
    pub(super) on: bool,
}

/// Parameters of `/api/v1/fault-injection/cut`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CutQuery {
    pub(super) peer: Option<String>,
}

/// The parameters of a route.
pub(super) trait Parameters: DeserializeOwned {
    /// Returns the table on which the user needs permissions. `None` stands for all tables.
    fn table(&self) -> Option<&str>;
}

macro_rules! tables {
    ($($($query:ty),+ => $table:expr;)+) => {$($(
        impl Parameters for $query {
            fn table(&self) -> Option<&str> {
                let table: fn(&Self) -> Option<&str> = $table;
                table(self)
            }
        }
    )+)+};
}

tables! {
    RecordsQuery, RecordQuery, MembersQuery, WatchQuery, DigestQuery => |it| Some(&it.table);
    SetQuery, DeleteQuery, ResolveQuery, LeasesQuery, RevokeQuery => |it| Some(&it.table);
    TableQuery, ConflictsQuery, UndoQuery => |it| it.table.as_deref();
    TableConfigQuery, NameQuery => |it| Some(&it.name);
    RecoverQuery, RehearseQuery, CutQuery => |_| None;
}
