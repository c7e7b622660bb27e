//! Tracking of idle HTTP connections.
//!
//! The longest-idle connection is closed to make room for a new one. So silent clients cannot block
//! health probes, however many there are.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};
use tokio_util::sync::CancellationToken;

use crate::lock::lock;

/// The idle connections of a server.
#[derive(Clone, Default)]
pub(super) struct IdleConnections(Arc<Mutex<IdleQueue>>);

#[derive(Default)]
struct IdleQueue {
    /// Sequence number of the connection that most recently became idle.
    last: u64,
    /// Cancellation tokens of the idle connections, longest idle first.
    waiting: BTreeMap<u64, CancellationToken>,
}

impl IdleConnections {
    /// Ends the connection that has been idle for the longest time. Returns false if none is idle.
    pub(super) fn end_longest(&self) -> bool {
        let longest = lock(&self.0).waiting.pop_first();
        longest.inspect(|(_, end)| end.cancel()).is_some()
    }
}

/// A connection, which is idle from one response to the next request.
pub(super) struct Connection {
    idle: IdleConnections,
    end: CancellationToken,
    number: AtomicU64,
    /// True if a backup or a restore has advanced since the last look.
    has_advanced: AtomicBool,
}

impl Connection {
    /// Adds an idle connection, which must end when `end` is cancelled.
    pub(super) fn new(idle: &IdleConnections, end: &CancellationToken) -> Arc<Connection> {
        let connection = Connection {
            idle: idle.clone(),
            end: end.clone(),
            number: AtomicU64::new(0),
            has_advanced: AtomicBool::new(false),
        };
        connection.mark_idle();
        Arc::new(connection)
    }

    /// Marks the connection as idle, so that it may be closed to make room for a new one.
    pub(super) fn mark_idle(&self) {
        self.mark_busy();
        let mut queue = lock(&self.idle.0);
        queue.last += 1;
        let number = queue.last;
        queue.waiting.insert(number, self.end.clone());
        // `work` needs this number to find the connection in the queue again.
        self.number.store(number, Ordering::Relaxed);
    }

    /// Notes that a backup or a restore has advanced, which earns the connection another life.
    pub(super) fn advance(&self) {
        self.has_advanced.store(true, Ordering::Relaxed);
    }

    /// Waits until a whole `life` has passed in which nothing advanced.
    pub(super) async fn wait_until_expired(&self, max_age: Duration) {
        tokio::time::sleep(max_age).await;
        while self.has_advanced.swap(false, Ordering::Relaxed) {
            tokio::time::sleep(max_age).await;
        }
    }

    fn mark_busy(&self) {
        lock(&self.idle.0).waiting.remove(&self.number.load(Ordering::Relaxed));
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.mark_busy();
    }
}

/// Middleware that marks a connection as busy until its response has been sent.
pub(super) async fn track_activity(
    State(connection): State<Arc<Connection>>,
    mut request: Request,
    next: Next,
) -> Response {
    connection.mark_busy();
    request.extensions_mut().insert(Arc::clone(&connection));
    next.run(request).await.map(|body| Body::new(IdleOnDropBody { body, connection }))
}

/// A response body that marks its connection as idle again once it has been sent.
struct IdleOnDropBody {
    body: Body,
    connection: Arc<Connection>,
}

impl Drop for IdleOnDropBody {
    fn drop(&mut self) {
        self.connection.mark_idle();
    }
}

impl HttpBody for IdleOnDropBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
