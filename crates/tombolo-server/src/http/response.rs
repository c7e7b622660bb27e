use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use tombolo_node::WriteError;

use super::budget::OverBudget;
use super::view::{ErrorView, Json};
use crate::operate::OperationError;

/// Result of a handler.
pub(super) type Answer = Result<Response, ApiError>;

/// A response in JSON. Ends with a line feed, so that it reads well in a terminal.
pub(super) fn json(code: StatusCode, view: &impl Json) -> Response {
    (code, [(header::CONTENT_TYPE, "application/json")], view.to_json()).into_response()
}

/// A successful response in JSON.
pub(super) fn ok(view: &impl Json) -> Response {
    json(StatusCode::OK, view)
}

/// A successful response with a JSON object of one field.
pub(super) fn field(name: &str, value: impl Json) -> Response {
    ok(&BTreeMap::from([(name, value)]))
}

/// The error for an invalid request.
pub(super) fn bad(error: impl ToString) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, error.to_string())
}

/// A response of server-sent events, which are the pieces of `body`.
pub(super) fn events(body: Body) -> Response {
    let headers =
        [(header::CONTENT_TYPE, "text/event-stream"), (header::CACHE_CONTROL, "no-store")];
    (headers, body).into_response()
}

/// An error response: status code and message.
pub(super) struct ApiError {
    code: StatusCode,
    error: String,
}

impl ApiError {
    pub(super) fn new(code: StatusCode, error: impl Into<String>) -> Self {
        Self { code, error: error.into() }
    }
}

impl From<OperationError> for ApiError {
    fn from(error: OperationError) -> Self {
        let code = match &error {
            OperationError::Missing(_) => StatusCode::NOT_FOUND,
            OperationError::Bad(_)
            | OperationError::Write(
                WriteError::TooLarge { .. }
                | WriteError::Invalid(_)
                | WriteError::Typed
                | WriteError::Json(_),
            ) => StatusCode::BAD_REQUEST,
            OperationError::Write(WriteError::MemoryFull) => StatusCode::INSUFFICIENT_STORAGE,
            OperationError::Leader(..) | OperationError::Uncertain(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            OperationError::Conflict(_)
            | OperationError::Outdated(_)
            | OperationError::Write(_) => StatusCode::CONFLICT,
        };
        if let OperationError::Write(WriteError::Typed) = error {
            // The library's text names Rust methods.
            let text = "the table is typed, so it does not accept raw bytes; send the key and the \
                        value as JSON";
            return Self::new(code, text);
        }
        Self::new(code, error.to_string())
    }
}

impl From<OverBudget> for ApiError {
    fn from(error: OverBudget) -> Self {
        Self::new(StatusCode::INSUFFICIENT_STORAGE, error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        json(self.code, &ErrorView { error: self.error })
    }
}
