use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router, middleware};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tombolo_node::Node;
use tombolo_platform::net::{Listener, Stream};
use tracing::debug;

use super::access::Peer;
use super::budget::{self, BUFFER, Budget};
use super::idle::{self, Connection, Idle};
use crate::accept::Failures;
use crate::socket::Socket;
use tombolo_platform::task;
use tombolo_tls::Tls;

/// Number of extra connections beyond the limit, so that long responses cannot block health probes.
const SPARE: usize = 16;

/// Answer to a client on another machine that does not use TLS. It is JSON like every refusal, so
/// that `tombolo` shows its text.
const NEEDS_TLS: &str = "HTTP/1.1 400 Bad Request\r\ncontent-length: 95\r\n\
    connection: close\r\n\r\n{\"error\":\"this node accepts only TLS from other machines: \
    use https://, or tombolo --ca FILE\"}\n";

/// Time limits of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Terms {
    /// Time limit for the head of a request. The body has its own limit in `BODY_WITHIN`.
    head_within: Duration,
    /// Lifetime of the connection, so that idle clients cannot occupy all slots for ever.
    pub(super) life: Duration,
}

const USUAL: Terms = Terms { head_within: Duration::from_secs(10), life: Duration::from_secs(300) };
/// Time limits of the spare connections: just long enough for a health probe.
pub(super) const BRIEF: Terms =
    Terms { head_within: Duration::from_millis(200), life: Duration::from_secs(2) };

/// Time limit for the response in progress when the connection is closed by this side.
const LAST_ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Serves `router` on every connection until `shutdown`.
///
/// Replaces `axum::serve`, which has neither time limits nor a limit of connections.
pub(super) async fn serve(
    listener: Listener,
    node: Node,
    router: Router,
    tls: Option<Tls>,
    most: usize,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let room = Arc::new(Semaphore::new(most));
    let spare = Arc::new(Semaphore::new(SPARE));
    let idle = Idle::default();
    let mut failures = Failures::new("HTTP");
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            accepted = next(&listener, &room, &spare, &idle) => accepted,
        };
        let (stream, peer, terms, permit) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                failures.pause(&error).await;
                continue;
            }
        };
        let end = CancellationToken::new();
        let connection = Connection::new(&idle, &end);
        let ends = end.clone();
        let budget = Budget::new(node.account(move || ends.cancel()));
        let router = router
            .clone()
            .layer(middleware::from_fn_with_state(budget, budget::count))
            // The access rules need the client's address, which the request itself does not carry.
            .layer(Extension(Peer(peer)))
            // After a pause of the process, a request runs only if its client is still there.
            .layer(Extension(stream.clone()))
            .layer(middleware::from_fn_with_state(Arc::clone(&connection), idle::keep));
        let tls = tls.clone();
        let shutdown = shutdown.clone();
        // The task owns the permit, so the slot is freed when the connection ends.
        task::spawn(async move {
            let served = async {
                let opened = Socket::open(stream, tls.as_ref(), NEEDS_TLS);
                // hyper's time limit starts only after the TLS handshake, so the handshake needs
                // its own.
                match timeout(terms.head_within, opened).await {
                    Ok(Ok(socket)) => {
                        let over = connection.outlive(terms.life);
                        converse(socket, terms, over, router, shutdown).await;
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
async fn next(
    listener: &Listener,
    room: &Arc<Semaphore>,
    spare: &Arc<Semaphore>,
    idle: &Idle,
) -> io::Result<(Stream, SocketAddr, Terms, OwnedSemaphorePermit)> {
    let (stream, peer) = listener.accept().await?;
    if room.available_permits() == 0 {
        // Connections that were just accepted may have a request to read, and must not look idle.
        tokio::task::yield_now().await;
        if idle.end_longest() {
            // The slot is free once the task of that connection has run.
            tokio::task::yield_now().await;
        }
    }
    // With `biased`, a spare slot is taken only while all regular slots are occupied.
    let (terms, permit) = tokio::select! {
        biased;
        permit = Arc::clone(room).acquire_owned() => (USUAL, permit),
        permit = Arc::clone(spare).acquire_owned() => (BRIEF, permit),
    };
    Ok((stream, peer, terms, permit.map_err(io::Error::other)?))
}

/// Serves one connection until it ends, its life is `over`, or `shutdown`.
pub(super) async fn converse(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    terms: Terms,
    over: impl Future<Output = ()>,
    router: Router,
    shutdown: CancellationToken,
) {
    let service = TowerToHyperService::new(router);
    let connection = http1::Builder::new()
        // hyper has no clock of its own, and `header_read_timeout` needs one.
        .timer(TokioTimer::new())
        .header_read_timeout(terms.head_within)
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
    let _ = tokio::time::timeout(LAST_ANSWER_WITHIN, connection).await;
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::Notify;

    use super::*;
    use tokio::net::{TcpListener, TcpStream};

    async fn ask(address: SocketAddr, path: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    #[tokio::test]
    async fn a_connection_lives_for_as_long_as_its_transfer_advances() {
        let connection = Connection::new(&Idle::default(), &CancellationToken::new());
        let life = Duration::from_millis(2);
        let mut over = pin!(connection.outlive(life));
        for _ in 0..10 {
            connection.advance();
            tokio::time::sleep(2 * life).await;
            tokio::select! {
                biased;
                () = &mut over => panic!("the transfer has advanced"),
                () = async {} => {}
            }
        }
        over.await;
    }

    #[tokio::test]
    async fn a_connection_that_has_said_nothing_makes_room_and_one_that_is_served_stays() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let asked = Arc::new(Notify::new());
        let answered = Arc::new(Notify::new());
        let both = (Arc::clone(&asked), Arc::clone(&answered));
        let slow = get(|| async move {
            both.0.notify_one();
            both.1.notified().await;
            "at last"
        });
        let router = Router::new().route("/", get(|| async { "at once" })).route("/slow", slow);
        let shutdown = CancellationToken::new();
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
        tokio::spawn(serve(listener.into(), node, router, None, 2, shutdown.clone()));

        let mut served = ask(address, "/slow").await;
        asked.notified().await;
        let mut silent = Vec::new();
        for _ in 0..100 {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let mut buffer = [0; 1024];
        let length = ask(address, "/").await.read(&mut buffer).await.unwrap();
        assert!(buffer[..length].ends_with(b"at once"));
        // Half of the time after which it would have been closed anyway.
        let closed = timeout(USUAL.head_within / 2, silent[0].read(&mut buffer)).await;
        assert!(matches!(closed, Ok(Ok(0) | Err(_))), "{closed:?}");
        answered.notify_one();
        let length = served.read(&mut buffer).await.unwrap();
        assert!(buffer[..length].ends_with(b"at last"));
        shutdown.cancel();
    }
}
