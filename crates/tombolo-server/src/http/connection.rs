//! Accepts HTTP connections, and limits their number and duration.
//!
//! Health probes must get through, however many other clients there are. Otherwise Kubernetes would
//! restart a node because 256 clients have connected and sent nothing. So at the limit, the
//! connection that has been idle for the longest time is closed in favour of the new one. If none
//! is idle, the new connection gets one of a few extra *probe slots*, whose time limits are just
//! long enough for a probe.
//!
//! A connection is idle from the end of one response to the next request. It also counts as idle
//! while it serves a public or unauthenticated request.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::{Extension, Router};
use hyper::body::{Frame, SizeHint};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tombolo_io::net::{Listener, Stream};
use tombolo_io::task;
use tombolo_io::tls::ServerTls;
use tombolo_node::Node;
use tracing::debug;

use super::auth::ClientAddress;
use super::budget::{self, BUFFER, ConnectionBudget};
use crate::lock::lock;
use crate::socket::{AcceptFailures, Socket};
use crate::timeouts::{
    HTTP_HEAD_TIMEOUT, HTTP_LAST_RESPONSE_TIMEOUT, HTTP_MAX_AGE, HTTP_PROBE_HEAD_TIMEOUT,
    HTTP_PROBE_MAX_AGE,
};

/// Number of extra connections beyond the limit, so that long responses cannot block health probes.
const PROBE_CONNECTIONS: usize = 16;

/// The response to a client on another machine that does not use TLS. It is JSON like every error,
/// so that `tombolo` shows its text.
const NEEDS_TLS: &str = "HTTP/1.1 400 Bad Request\r\ncontent-length: 95\r\n\
    connection: close\r\n\r\n{\"error\":\"this node accepts only TLS from other machines: \
    use https://, or tombolo --ca FILE\"}\n";

/// Time limits of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ConnectionLimits {
    /// Time limit for the head of a request.
    head_timeout: Duration,
    /// Age at which the connection is closed, unless a backup or a restore is making progress.
    pub(super) max_age: Duration,
}

const REGULAR_LIMITS: ConnectionLimits =
    ConnectionLimits { head_timeout: HTTP_HEAD_TIMEOUT, max_age: HTTP_MAX_AGE };
/// Time limits of the [`PROBE_CONNECTIONS`] extra connections: just long enough for a health probe.
pub(super) const PROBE_LIMITS: ConnectionLimits =
    ConnectionLimits { head_timeout: HTTP_PROBE_HEAD_TIMEOUT, max_age: HTTP_PROBE_MAX_AGE };

/// Serves `router` on every connection until `shutdown`.
///
/// Replaces `axum::serve`, which has neither time limits nor a limit of connections.
pub(super) async fn serve(
    listener: Listener,
    node: Node,
    router: Router,
    tls: Option<ServerTls>,
    max_connections: usize,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let regular_slots = Arc::new(Semaphore::new(max_connections));
    let probe_slots = Arc::new(Semaphore::new(PROBE_CONNECTIONS));
    let idle = IdleConnections::default();
    let mut failures = AcceptFailures::new("HTTP");
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            accepted = accept_with_slot(&listener, &regular_slots, &probe_slots, &idle) => accepted,
        };
        let (stream, peer, limits, permit) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                failures.pause(&error).await;
                continue;
            }
        };
        let end = CancellationToken::new();
        let connection = ConnectionActivity::new(&idle, &end);
        let ends = end.clone();
        let budget = ConnectionBudget::new(node.account(move || ends.cancel()));
        let router = router
            .clone()
            .layer(middleware::from_fn_with_state(budget, budget::charge_response))
            // The access rules need the client's address, which the request itself does not carry.
            .layer(Extension(ClientAddress(peer)))
            // `auth::check` needs the stream to test whether the client is still connected after
            // the process was suspended.
            .layer(Extension(stream.clone()))
            .layer(middleware::from_fn_with_state(Arc::clone(&connection), track_activity));
        let tls = tls.clone();
        let shutdown = shutdown.clone();
        // The task owns the permit, so the slot is freed when the connection ends.
        task::spawn(async move {
            let served = async {
                let opened = Socket::open(stream, tls.as_ref(), NEEDS_TLS);
                // hyper's time limit starts only after the TLS handshake, so the handshake needs
                // its own.
                match timeout(limits.head_timeout, opened).await {
                    Ok(Ok(socket)) => {
                        let over = connection.wait_until_expired(limits.max_age);
                        serve_connection(socket, limits, over, router, shutdown).await;
                    }
                    Ok(Err(error)) => debug!("refused an HTTP connection: {error}"),
                    Err(_) => {
                        debug!("closed an HTTP connection that sent no request before the timeout")
                    }
                }
            };
            end.run_until_cancelled(served).await;
            drop(permit);
        });
    }
}

/// Accepts a connection and finds a slot for it. Further connections wait in the kernel's backlog
/// meanwhile, so that clients cannot use up the file descriptors.
async fn accept_with_slot(
    listener: &Listener,
    regular_slots: &Arc<Semaphore>,
    probe_slots: &Arc<Semaphore>,
    idle: &IdleConnections,
) -> io::Result<(Stream, SocketAddr, ConnectionLimits, OwnedSemaphorePermit)> {
    let (stream, peer) = listener.accept().await?;
    if regular_slots.available_permits() == 0 {
        // Let the connections that were just accepted read their requests first. Otherwise they
        // would look idle, and could be closed.
        tokio::task::yield_now().await;
        if idle.close_longest_idle() {
            // Yield again, because the slot is freed only when the task of the closed connection
            // has run.
            tokio::task::yield_now().await;
        }
    }
    // With `biased`, a probe slot is taken only while all regular slots are occupied.
    let (limits, permit) = tokio::select! {
        biased;
        permit = Arc::clone(regular_slots).acquire_owned() => (REGULAR_LIMITS, permit),
        permit = Arc::clone(probe_slots).acquire_owned() => (PROBE_LIMITS, permit),
    };
    Ok((stream, peer, limits, permit.map_err(io::Error::other)?))
}

/// Serves one connection until it closes, `over` resolves, or `shutdown` is cancelled.
pub(super) async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    limits: ConnectionLimits,
    over: impl Future<Output = ()>,
    router: Router,
    shutdown: CancellationToken,
) {
    let service = TowerToHyperService::new(router);
    let connection = http1::Builder::new()
        // hyper has no clock of its own, and `header_read_timeout` needs one.
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head_timeout)
        .max_buf_size(BUFFER)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => {
            if let Err(error) = ended {
                debug!("an HTTP connection ended early: {error}");
            }
            return;
        }
        () = shutdown.cancelled() => {}
        () = over => {}
    }
    connection.as_mut().graceful_shutdown();
    // Shutdown must not wait for a client that does not read its response, so the result is
    // ignored.
    let _ = tokio::time::timeout(HTTP_LAST_RESPONSE_TIMEOUT, connection).await;
}

// Idle connections.

/// The idle connections of a server.
#[derive(Clone, Default)]
pub(super) struct IdleConnections(Arc<Mutex<IdleQueue>>);

impl IdleConnections {
    /// Ends the connection that has been idle for the longest time. Returns false if none is idle.
    fn close_longest_idle(&self) -> bool {
        let longest = lock(&self.0).waiting.pop_first();
        longest.inspect(|(_, end)| end.cancel()).is_some()
    }
}

#[derive(Default)]
struct IdleQueue {
    /// Sequence number of the connection that most recently became idle.
    last: u64,
    /// Cancellation tokens of the idle connections, longest idle first.
    waiting: BTreeMap<u64, CancellationToken>,
}

/// The idle state of one connection. It is shared with the connection's requests.
pub(super) struct ConnectionActivity {
    idle: IdleConnections,
    end: CancellationToken,
    number: AtomicU64,
    /// True if a backup or a restore has made progress since the last check.
    has_advanced: AtomicBool,
}

impl ConnectionActivity {
    /// Adds an idle connection, which must end when `end` is cancelled.
    pub(super) fn new(idle: &IdleConnections, end: &CancellationToken) -> Arc<ConnectionActivity> {
        let connection = ConnectionActivity {
            idle: idle.clone(),
            end: end.clone(),
            number: AtomicU64::new(0),
            has_advanced: AtomicBool::new(false),
        };
        connection.mark_idle();
        Arc::new(connection)
    }

    /// Marks the connection as idle, so that it may be closed in favour of a new one.
    pub(super) fn mark_idle(&self) {
        self.mark_busy();
        let mut queue = lock(&self.idle.0);
        queue.last += 1;
        let number = queue.last;
        queue.waiting.insert(number, self.end.clone());
        // `mark_busy` needs this number to find the connection in the queue again.
        self.number.store(number, Ordering::Relaxed);
    }

    /// Records that a backup or a restore has made progress, which extends the connection's maximum
    /// age.
    pub(super) fn advance(&self) {
        self.has_advanced.store(true, Ordering::Relaxed);
    }

    /// Waits until a period of `max_age` has passed without progress of a backup or a restore.
    async fn wait_until_expired(&self, max_age: Duration) {
        tokio::time::sleep(max_age).await;
        while self.has_advanced.swap(false, Ordering::Relaxed) {
            tokio::time::sleep(max_age).await;
        }
    }

    fn mark_busy(&self) {
        lock(&self.idle.0).waiting.remove(&self.number.load(Ordering::Relaxed));
    }
}

impl Drop for ConnectionActivity {
    fn drop(&mut self) {
        self.mark_busy();
    }
}

/// Middleware that marks a connection as busy until its response has been sent.
async fn track_activity(
    State(connection): State<Arc<ConnectionActivity>>,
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
    connection: Arc<ConnectionActivity>,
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

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::Notify;

    use super::*;

    async fn send_request(address: SocketAddr, path: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    #[tokio::test]
    async fn a_connection_lives_for_as_long_as_its_transfer_advances() {
        let connection =
            ConnectionActivity::new(&IdleConnections::default(), &CancellationToken::new());
        let max_age = Duration::from_millis(2);
        let mut over = pin!(connection.wait_until_expired(max_age));
        for _ in 0..10 {
            connection.advance();
            tokio::time::sleep(2 * max_age).await;
            tokio::select! {
                biased;
                () = &mut over => panic!("the transfer has advanced"),
                () = async {} => {}
            }
        }
        over.await;
    }

    #[tokio::test]
    async fn an_idle_connection_is_evicted_and_a_busy_one_stays() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let requested = Arc::new(Notify::new());
        let released = Arc::new(Notify::new());
        let both = (Arc::clone(&requested), Arc::clone(&released));
        let slow = get(|| async move {
            both.0.notify_one();
            both.1.notified().await;
            "at last"
        });
        let router = Router::new().route("/", get(|| async { "at once" })).route("/slow", slow);
        let shutdown = CancellationToken::new();
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
        tokio::spawn(serve(listener.into(), node, router, None, 2, shutdown.clone()));

        let mut served = send_request(address, "/slow").await;
        requested.notified().await;
        let mut idle_clients = Vec::new();
        for _ in 0..100 {
            idle_clients.push(TcpStream::connect(address).await.unwrap());
        }
        let mut buffer = [0; 1024];
        let length = send_request(address, "/").await.read(&mut buffer).await.unwrap();
        assert!(buffer[..length].ends_with(b"at once"));
        // Wait only half of the head timeout, so that a close proves an eviction and not a timeout.
        let closed =
            timeout(REGULAR_LIMITS.head_timeout / 2, idle_clients[0].read(&mut buffer)).await;
        assert!(matches!(closed, Ok(Ok(0) | Err(_))), "{closed:?}");
        released.notify_one();
        let length = served.read(&mut buffer).await.unwrap();
        assert!(buffer[..length].ends_with(b"at last"));
        shutdown.cancel();
    }
}
