//! Writing to a client, which may read nothing until it has sent a whole pipeline.
//!
//! While a write is blocked, the connection takes in further commands without executing them.
//! Otherwise client and node would wait for each other.

use std::future::poll_fn;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::input::{MAX_READ_AHEAD, poll_receive, read_ahead};
use super::stall::StallTimer;
use super::{Connection, MAX_UNSENT_BYTES};

/// Time without a read after which a client is taken to wait for the end of its own write.
const NOT_READING_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a write that may block.
#[derive(Default)]
struct BlockedWrite {
    stall: StallTimer,
    /// Time since which the socket has taken nothing.
    blocked: Option<Instant>,
    has_input_ended: bool,
}

impl Connection {
    /// Writes the reply buffer to the socket, and empties it.
    pub(super) async fn write_reply(&mut self) -> io::Result<()> {
        self.charge_memory()?;
        let mut sent = 0;
        let mut writing = BlockedWrite::default();
        loop {
            let rest = &self.reply.bytes()[sent..];
            // TLS may still buffer written data, so flush after the last byte.
            let written = if rest.is_empty() {
                self.stream.try_flush().map(|()| 0)
            } else {
                self.stream.try_write(rest)
            };
            match written {
                Ok(_) if rest.is_empty() => break,
                Ok(written) => {
                    sent += written;
                    writing.blocked = None;
                    writing.stall.moved(written);
                    self.session.meter.moved(written);
                }
                // Boxed, so that idle connections have no room for it.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    Box::pin(self.wait_to_write(&mut writing)).await?;
                }
                Err(error) => return Err(error),
            }
            if sent < self.reply.len() {
                self.session.yield_turn().await;
            }
        }
        let counters = &self.session.server.counters;
        counters.sent_bytes.fetch_add(self.reply.len() as u64, Ordering::Relaxed);
        // The buffer doubles as it grows, so a normal batch can leave it at twice the limit.
        self.reply.sent(2 * MAX_UNSENT_BYTES);
        self.session.end_loan();
        self.charge_memory()
    }

    /// Waits until the socket may take more bytes, or until some input was read.
    async fn wait_to_write(&mut self, writing: &mut BlockedWrite) -> io::Result<()> {
        let Connection { stream, read_buffer, session, .. } = self;
        let server = &session.server;
        let deadline = writing.stall.deadline(server.settings.stall_timeout);
        let not_reading_at =
            *writing.blocked.get_or_insert_with(Instant::now) + NOT_READING_TIMEOUT;
        let is_not_reading = Instant::now() >= not_reading_at;
        // A client that only sends faster than it reads is held back, and keeps its connection.
        let is_little = read_buffer.unread().len() < read_ahead(server);
        let reads = (is_little || is_not_reading)
            && session.login.is_authenticated
            && !writing.has_input_ended;
        let ready = poll_fn(|context| match stream.tcp().poll_write_ready(context) {
            writable if writable.is_ready() || !reads => writable.map_ok(|()| None),
            _ => poll_receive(stream, read_buffer, &server.counters, context).map_ok(Some),
        });
        let due = session.loan_due;
        let received = tokio::select! {
            () = sleep_until(due.unwrap_or(deadline)), if due.is_some() => {
                session.end_loan();
                Ok(None)
            }
            received = ready => received,
            () = sleep_until(not_reading_at), if !is_not_reading => return Ok(()),
            () = sleep_until(deadline) => Err(io::Error::other("the client does not read its \
                replies")),
            // A subscriber that does not read is disconnected as soon as its queue overflows.
            error = session.subscriptions.cut_off() => Err(error),
        };
        match received? {
            None => {}
            // A client that has closed only its own direction still gets all replies.
            Some(0) => writing.has_input_ended = true,
            Some(bytes) => {
                writing.stall.moved(bytes);
                self.has_read_ahead = true;
                self.note_input(bytes);
            }
        }
        if self.read_buffer.unread().len() > MAX_READ_AHEAD {
            let address = self.session.client.address;
            tracing::warn!("closed the Redis connection of {address}: its pipeline is over 1 GiB");
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.charge_memory()
    }
}
