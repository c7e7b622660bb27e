//! The responses of handlers: JSON, errors with their status codes, and streamed bodies.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Frame;
use tokio::sync::mpsc;
use tombolo_node::WriteError;

use super::budget::{ConnectionBudget, MemoryShare, OverBudget};
use super::view::{ErrorView, Json};
use crate::admin::AdminFailure;

/// Result of a handler.
pub(super) type ApiResult = Result<Response, ApiError>;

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

/// A response of server-sent events, which are the chunks of `body`.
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

impl From<AdminFailure> for ApiError {
    fn from(error: AdminFailure) -> Self {
        let code = match &error {
            AdminFailure::Missing(_) => StatusCode::NOT_FOUND,
            AdminFailure::Bad(_)
            | AdminFailure::Write(
                WriteError::TooLarge { .. }
                | WriteError::Invalid(_)
                | WriteError::Typed
                | WriteError::Json(_),
            ) => StatusCode::BAD_REQUEST,
            AdminFailure::Write(WriteError::MemoryFull) => StatusCode::INSUFFICIENT_STORAGE,
            AdminFailure::Leader(..) | AdminFailure::Uncertain(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            AdminFailure::Conflict(_) | AdminFailure::Outdated(_) | AdminFailure::Write(_) => {
                StatusCode::CONFLICT
            }
        };
        if let AdminFailure::Write(WriteError::Typed) = error {
            // Reword this error, whose own text names methods of the Rust API.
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

type Chunk = (io::Result<Vec<u8>>, MemoryShare);

/// Returns a streamed body, and the sender of its chunks. One chunk is produced ahead while the
/// client reads the previous one. The body ends when the sender is dropped.
pub(super) fn stream(budget: &Arc<ConnectionBudget>) -> (Sender, Body) {
    let (chunks, receiver) = mpsc::channel(1);
    (Sender { chunks, budget: Arc::clone(budget) }, Body::new(ChunkBody(receiver)))
}

pub(super) struct Sender {
    chunks: mpsc::Sender<Chunk>,
    budget: Arc<ConnectionBudget>,
}

impl Sender {
    /// Sends a chunk, and waits until the next one may be produced. Returns false if the client is
    /// gone. An error aborts the response, so that the client does not mistake it for complete.
    pub(super) async fn send(&self, chunk: io::Result<Vec<u8>>) -> bool {
        let share = self.budget.share(chunk.as_ref().map_or(0, Vec::len));
        self.chunks.send((chunk, share)).await.is_ok() && self.chunks.reserve().await.is_ok()
    }

    /// Resolves when the client is gone.
    pub(super) async fn closed(&self) {
        self.chunks.closed().await;
    }
}

struct ChunkBody(mpsc::Receiver<Chunk>);

impl HttpBody for ChunkBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let chunk = self.0.poll_recv(context);
        chunk.map(|chunk| chunk.map(|(chunk, _)| Ok(Frame::data(chunk?.into()))))
    }
}
