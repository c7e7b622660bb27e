//! Parameters of a request: a JSON object in the body, or the query string.

use std::time::Duration;

use axum::Json;
use axum::body::{self, Body, HttpBody as _};
use axum::extract::{FromRequest, Query, Request};
use axum::http::Uri;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;

use super::response::{ApiError, bad};
use super::rights::Caller;
use super::view::Parameters;

/// Longest body of a request. Larger values can be written over the Redis protocol.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Time limit for receiving a body.
const HTTP_BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Extractor for the user that a request comes from, and the request's parameters. It refuses a
/// user who has no right to the table that they name.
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
        // The body, its parameters, and the write.
        caller.request = Some(caller.budget.share(4 * size).into());
        let params: T = parse(&parts.uri, &read(body).await?)?;
        // The body may have taken seconds.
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
