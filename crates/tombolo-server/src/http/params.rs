//! Parameters of a request: a JSON object in the body, or the query string.

use std::time::Duration;

use axum::Json;
use axum::body::{self, Body};
use axum::extract::{FromRequest, Query, Request};
use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;

use super::response::ApiError;

/// Longest body of a request. Larger values can be written over the Redis protocol.
const MOST_BYTES: usize = 1 << 20;
/// Time limit for receiving a body.
const BODY_WITHIN: Duration = Duration::from_secs(10);

/// Extractor for the parameters of a request.
pub(super) struct Params<T>(pub(super) T);

impl<T: DeserializeOwned, S: Sync> FromRequest<S> for Params<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let (parts, body) = request.into_parts();
        let body = read(body).await?;
        let has_query = parts.uri.query().is_some_and(|query| !query.is_empty());
        if body.is_empty() {
            let Query(params) = Query::try_from_uri(&parts.uri)
                .map_err(|error| bad(format!("the query cannot be used: {}", error.body_text())))?;
            return Ok(Params(params));
        }
        if has_query {
            return Err(bad("pass parameters in the body or in the query, not in both".to_owned()));
        }
        let wrong = |why: &str| {
            bad(format!("the body is not the JSON object that {} takes: {why}", parts.uri.path()))
        };
        // serde also reads a JSON array as a struct, by the order of its fields.
        if body.trim_ascii_start().first() != Some(&b'{') {
            return Err(wrong("it does not begin with {"));
        }
        let Json(params) = Json::from_bytes(&body).map_err(|error| wrong(&error.body_text()))?;
        Ok(Params(params))
    }
}

async fn read(body: Body) -> Result<body::Bytes, ApiError> {
    let read = tokio::time::timeout(BODY_WITHIN, body::to_bytes(body, MOST_BYTES)).await;
    let seconds = BODY_WITHIN.as_secs();
    let read = read.map_err(|_| bad(format!("the body did not arrive within {seconds} s")))?;
    read.map_err(|error| {
        bad(format!(
            "the body cannot be read ({error}); it has at most {MOST_BYTES} bytes, and larger \
             values are for the Redis protocol"
        ))
    })
}

/// The value of a parameter that can be given as text or as base64, but not as both.
pub(super) fn one_of(
    text: Option<String>,
    exact: Option<String>,
    what: &str,
) -> Result<Option<Vec<u8>>, ApiError> {
    match (text, exact) {
        (Some(_), Some(_)) => Err(bad(what.to_owned())),
        (text, None) => Ok(text.map(String::into_bytes)),
        (None, Some(exact)) => match BASE64_STANDARD.decode(&exact) {
            Err(_) => Err(bad(format!("{exact:?} is not base64 with padding"))),
            Ok(decoded) => Ok(Some(decoded)),
        },
    }
}

fn bad(error: String) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, error)
}
