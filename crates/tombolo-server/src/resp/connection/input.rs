//! Reading from a client, also while its command waits.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::sleep;

use super::read_buffer::ReadBuffer;
use crate::resp::clients::registry::ClientInfo;
use crate::resp::shared::{ServerCounters, ServerState};
use crate::socket::Socket;

/// Bytes of waiting commands at which a client is disconnected, as in Redis.
pub(super) const MAX_READ_AHEAD: usize = 1 << 30;

/// Bytes of waiting commands that every budget has room for.
const MIN_READ_AHEAD: usize = 1 << 20;

/// Interval at which a blocked connection that reads no further looks for the end of its input.
const HANG_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the bytes of further commands that a connection takes in while it waits. A client that
/// sends more is held back.
pub(super) fn read_ahead(server: &ServerState) -> usize {
    let reserved = server.node.memory().reserved_for_clients.unwrap_or(u64::MAX);
    MAX_READ_AHEAD.min(reserved as usize) / 8
}

/// Returns true if a blocked connection may take in more. Many of them, as in a pause, must be held
/// back before the budget closes one.
fn may_read_ahead(buffer: &ReadBuffer, server: &ServerState) -> bool {
    let memory = server.node.memory();
    let is_calm = memory.reserved_for_clients.is_none_or(|all| memory.clients < all / 2);
    is_calm && buffer.unread().len() < read_ahead(server)
}

/// Resolves when the client has closed the connection. Input that arrives meanwhile is buffered.
pub(super) async fn hung_up(
    stream: &mut Socket,
    buffer: &mut ReadBuffer,
    client: &ClientInfo,
    server: &ServerState,
) -> io::Error {
    let before = buffer.memory_bytes();
    let mut account = None;
    while buffer.unread().len() < MIN_READ_AHEAD || may_read_ahead(buffer, server) {
        match poll_fn(|context| poll_receive(stream, buffer, &server.counters, context)).await {
            Ok(0) => return io::ErrorKind::ConnectionAborted.into(),
            Err(error) => return error,
            Ok(_) => {}
        }
        // The connection's own account is out of reach while its command waits.
        let account = account.get_or_insert_with(|| client.open_account(&server.node));
        if let Err(error) = account.hold(buffer.memory_bytes().saturating_sub(before)) {
            return error;
        }
    }
    while !stream.tcp().has_input_ended() {
        // Unread input keeps the socket ready, so sleep to avoid a busy loop.
        sleep(HANG_UP_POLL_INTERVAL).await;
    }
    io::ErrorKind::ConnectionAborted.into()
}

/// Reads input into the buffer. Returns the number of bytes, which is 0 at the end of the input.
pub(super) fn poll_receive(
    stream: &mut Socket,
    buffer: &mut ReadBuffer,
    counters: &ServerCounters,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    // An idle connection holds no buffer: it is only taken once the socket is readable.
    let mut received = stream.poll_read_ready(context).map_ok(|()| 0);
    if let Poll::Ready(Ok(_)) = received {
        // A new future for each poll loses nothing, because reading keeps its state in the socket.
        received = pin!(stream.read_buf(buffer.prepare_read())).poll(context);
        buffer.received();
    }
    match received {
        Poll::Ready(Ok(bytes)) => {
            counters.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        Poll::Ready(Err(_)) => {}
        Poll::Pending => buffer.release(),
    }
    received
}
