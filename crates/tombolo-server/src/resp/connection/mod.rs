//! A client connection. It executes all commands that have arrived, waits once until their writes
//! are acknowledged, and sends all replies at once.
//!
//! The commands are parsed and executed in batches of up to 32 (`dispatch/batch.rs`). A command
//! that has to wait ends its batch, and continues in `waiting.rs`.
//!
//! On a busy thread the connections send their replies one after the other, as in the event loop of
//! Redis. Suppose that 50 connections of one client have input. If each replied at once, the
//! client's thread would be woken 50 times, and would sleep in between. Waking a thread costs the
//! sender as much as several commands. So a connection lets the other ready connections execute
//! before it sends. The first one after an idle moment sends at once, so a lone client never waits.

mod confirming;
mod input;
mod output;
mod read_buffer;
mod stall;
mod waiting;
mod waking;

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tombolo::raw::{aside, has_stayed_busy};
use tombolo_redis::protocol::{Command, Failure, Limits, Outcome, Parser, Reply, RequestBatch};

use self::input::poll_receive;
use self::read_buffer::ReadBuffer;
use self::stall::StallTimer;
use super::clients::registry::ClientInfo;
use super::dispatch;
use super::dispatch::Step;
use super::session::Session;
use super::shared::ServerState;
use crate::socket::Socket;

/// Maximum bytes of unsent replies. Beyond this limit, replies are sent before further commands
/// run. So a client that does not read cannot fill the server's memory.
const MAX_UNSENT_BYTES: usize = 256 * 1024;
/// Maximum number of write replies that await acknowledgement, which bounds a connection's memory.
const MAX_PENDING_WRITES: usize = 8 * 1024;
/// Size of a command, in bytes, from which other connections are served by another thread while
/// it is checked and copied.
const LARGE_COMMAND_BYTES: usize = 256 * 1024;
/// Bytes that a command may have beyond its longest value, for keys and further values.
const MAX_COMMAND_EXTRA_BYTES: usize = 192 << 20;

/// Last words to a client whose requests are over the budget of clients.
const OVER_BUDGET: &[u8] =
    b"-OOM this client uses too much of the node's memory, and is disconnected; send smaller \
      commands and transactions\r\n";
/// Time that a client has to read the last reply before its connection is closed.
const CLOSE_LINGER: Duration = Duration::from_secs(1);

thread_local! {
    /// The memory for the batches that this thread parses. No batch outlasts a wait, so connections
    /// need none of their own.
    static SPARE_BATCH: Cell<Option<Box<RequestBatch>>> = const { Cell::new(None) };
}

pub(crate) struct Connection {
    stream: Socket,
    read_buffer: ReadBuffer,
    parser: Parser,
    session: Session,
    reply: Reply,
    /// Deadline for the rest of a partly received request.
    unfinished: StallTimer,
    /// True if input has arrived during a write, and no command was executed since.
    has_read_ahead: bool,
    /// The steady time at which the input that has not run yet was first seen.
    input_seen_at: Option<Duration>,
    /// Deadline for the authentication.
    login_deadline: Option<Instant>,
    /// Number of further commands that travel to the leader alone, because it has refused them
    /// together.
    forward_singly: usize,
    /// True if the last command was forwarded to the leader. The next one probably is too, and its
    /// [pipeline](dispatch::Pipeline) parses those behind it, so a batch would be parsed in vain.
    has_forwarded: bool,
    /// The words of the current command, once it waits for an element.
    pinned: Option<Arc<Command>>,
}

/// Event that wakes a waiting connection.
enum ConnectionEvent {
    /// Input has arrived.
    Input,
    /// A push message has arrived, such as a published message or an invalidation.
    Message,
    /// The input has ended, or a time limit is over.
    End,
}

/// Reason why a connection has stopped executing commands.
enum BatchEnd {
    /// No complete command is left in the input.
    Drained,
    /// The replies have to be sent first.
    RepliesFull,
    /// Other connections should be served first.
    Yield,
    /// The current command has to wait. It has this many bytes, which stay in the read buffer.
    Waiting(Step, usize),
    /// The connection closes once the replies are sent.
    Close,
}

impl Connection {
    /// Creates a connection that was `found` in the backlog of its port at that steady time.
    pub(crate) fn new(
        stream: Socket,
        input_seen_at: Duration,
        server: Arc<ServerState>,
        client: Arc<ClientInfo>,
    ) -> Connection {
        let settings = &server.settings;
        let limits = Limits {
            bulk: settings.max_bulk,
            argument: settings.max_value,
            command: settings.max_value + MAX_COMMAND_EXTRA_BYTES,
        };
        Connection {
            stream,
            read_buffer: ReadBuffer::default(),
            parser: Parser::new(limits),
            session: Session::new(server, client),
            reply: Reply::default(),
            unfinished: StallTimer::default(),
            has_read_ahead: false,
            input_seen_at: Some(input_seen_at),
            login_deadline: None,
            forward_singly: 0,
            has_forwarded: false,
            pinned: None,
        }
    }

    /// Serves the client until it disconnects or breaks the protocol, or until `stop`.
    pub(crate) async fn run(mut self, stop: &CancellationToken) -> io::Result<()> {
        let mut stopped = pin!(stop.cancelled());
        loop {
            let event = tokio::select! {
                // Input comes first, so that commands which have already arrived are still executed
                // when the server stops.
                biased;
                event = self.event() => event?,
                () = &mut stopped => return Ok(()),
            };
            match event {
                ConnectionEvent::End => return Ok(()),
                ConnectionEvent::Message => self.send().await?,
                ConnectionEvent::Input if !self.execute_and_reply().await? => {
                    return self.hang_up().await;
                }
                ConnectionEvent::Input => {}
            }
        }
    }

    /// Waits for input and reads it, or for a message.
    async fn event(&mut self) -> io::Result<ConnectionEvent> {
        match self.deadline() {
            None => poll_fn(|context| self.poll_event(context)).await,
            Some(deadline) => {
                let event = poll_fn(|context| self.poll_event(context));
                timeout_at(deadline, event).await.unwrap_or(Ok(ConnectionEvent::End))
            }
        }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<io::Result<ConnectionEvent>> {
        if self.has_read_ahead {
            return Poll::Ready(Ok(ConnectionEvent::Input));
        }
        if let Poll::Ready(received) = self.poll_receive(context) {
            let received = received?;
            self.note_input(received);
            return Poll::Ready(Ok(if received == 0 {
                ConnectionEvent::End
            } else {
                ConnectionEvent::Input
            }));
        }
        // A change of the user's rights also wakes the connection, without any input.
        if !self.session.refresh_user() {
            return Poll::Ready(Ok(ConnectionEvent::End));
        }
        if self.session.client.invalidations.poll_any(context).is_ready() {
            return Poll::Ready(Ok(ConnectionEvent::Message));
        }
        if let Some(monitoring) = &mut self.session.monitoring
            && let Poll::Ready(arrived) = monitoring.poll_write(context, &mut self.reply)
        {
            return Poll::Ready(arrived.map(|()| ConnectionEvent::Message));
        }
        self.session
            .subscriptions
            .poll_write(context, &mut self.reply)
            .map_ok(|()| ConnectionEvent::Message)
    }

    fn note_input(&mut self, bytes: usize) {
        self.session.barrier.expire();
        self.unfinished.moved(bytes);
        self.session.meter.moved(bytes);
    }

    /// The time at which the connection is closed unless input arrives.
    fn deadline(&mut self) -> Option<Instant> {
        let settings = &self.session.server.settings;
        if !self.session.login.is_authenticated {
            let begins = || Instant::now() + settings.login_timeout;
            return Some(*self.login_deadline.get_or_insert_with(begins));
        }
        // Clear the deadline: if RESET logs the client out, it gets the full login timeout again.
        self.login_deadline = None;
        // All complete commands have been executed, so the rest is the beginning of a request.
        if !self.read_buffer.is_empty() {
            return Some(self.unfinished.deadline(settings.stall_timeout));
        }
        self.unfinished = StallTimer::default();
        // Subscribers and monitors are exempt from the idle timeout.
        let listens =
            self.session.subscriptions.is_subscribed() || self.session.monitoring.is_some();
        let limit = self.session.server.idle_timeout().filter(|_| !listens);
        limit.map(|limit| Instant::now() + limit)
    }

    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let counters = &self.session.server.counters;
        let received = poll_receive(&mut self.stream, &mut self.read_buffer, counters, context);
        if received.is_pending() {
            if !self.session.meter.is_turn_over() {
                self.session.meter.begin_turn();
            }
            self.reply.release();
            if self.read_buffer.is_empty() {
                self.parser.release();
                self.session.writes.release();
            }
            self.charge_memory()?;
        }
        received
    }

    /// Executes every complete command that has arrived, and sends the replies. Returns false if
    /// the connection has to close.
    async fn execute_and_reply(&mut self) -> io::Result<bool> {
        // Even the reply to a PING follows the invalidations of all earlier writes.
        self.session.write_invalidations(&mut self.reply);
        // A connection whose last command was slow waits for its turn, too.
        self.session.yield_turn().await;
        loop {
            if !self.read_buffer.is_empty() && self.may_be_stale() {
                // Boxed, so that idle connections have no room for it.
                Box::pin(self.wait_out_process_pause()).await?;
            }
            let end = match self.execute() {
                BatchEnd::Yield => {
                    self.charge_memory()?;
                    self.session.yield_turn().await;
                    continue;
                }
                BatchEnd::Waiting(step, size) => {
                    self.charge_memory()?;
                    let queued = self.session.queue.as_ref().map_or(0, |queue| queue.bytes);
                    // Boxed, because this future is large and many connections never need it.
                    let mut rest = Box::pin(self.finish(step, size));
                    poll_fn(|context| {
                        block_in_place_if_large(size + queued, || rest.as_mut().poll(context))
                    })
                    .await?;
                    drop(rest);
                    self.session.release_command();
                    continue;
                }
                end => end,
            };
            // Release the buffer for other connections, because the acknowledgements can take long.
            self.read_buffer.release();
            if matches!(end, BatchEnd::Close) {
                self.session.client.ends();
                self.session.tracking = None;
            }
            if matches!(end, BatchEnd::Drained)
                && !self.reply.bytes().is_empty()
                && has_stayed_busy()
            {
                self.charge_memory()?;
                after_ready_tasks().await;
            }
            self.send().await?;
            match end {
                BatchEnd::Drained => {
                    self.input_seen_at.take_if(|_| self.read_buffer.is_empty());
                    return Ok(true);
                }
                BatchEnd::Close => return Ok(false),
                _ => {}
            }
        }
    }

    /// Reports the memory of the connection to its account. It does so before every wait.
    ///
    /// # Errors
    ///
    /// If the node's clients are over their budget, and this one holds the most.
    fn charge_memory(&mut self) -> io::Result<()> {
        let buffers = self.read_buffer.memory_bytes() + self.parser.held() + self.reply.held();
        self.session.charge_buffers(buffers).map_err(|_| {
            // After unsent replies, the error would pass for the reply to a command that has run.
            if self.reply.bytes().is_empty() {
                let _ = self.stream.try_write(OVER_BUDGET).and_then(|_| self.stream.try_flush());
            }
            io::ErrorKind::OutOfMemory.into()
        })
    }

    /// Executes commands until the input is drained or something has to be awaited. Never waits
    /// itself.
    // Out of line, because `bench/commands` counts the instructions of this function.
    #[inline(never)]
    fn execute(&mut self) -> BatchEnd {
        if self.session.closes || !self.session.refresh_user() {
            return BatchEnd::Close;
        }
        self.session.meter.restart();
        self.has_read_ahead = false;
        let mut batch = SPARE_BATCH.take().unwrap_or_default();
        let mut has_executed = false;
        let end = loop {
            if are_replies_full(&self.session, &self.reply) {
                break BatchEnd::RepliesFull;
            }
            if self.read_buffer.is_empty() {
                break BatchEnd::Drained;
            }
            if self.session.meter.is_turn_over() {
                break BatchEnd::Yield;
            }
            if let Some(end) = self.execute_batch(&mut batch) {
                break end;
            }
            has_executed = true;
        };
        SPARE_BATCH.set(Some(batch));
        if has_executed || !matches!(end, BatchEnd::Drained) {
            self.session.touch();
            self.session.meter.report(&self.session.server.counters);
        }
        end
    }

    /// Parses the next commands into `batch`, prefetches their keys, and executes them. Returns
    /// `None` if the connection may go on with its input.
    #[inline]
    fn execute_batch(&mut self, batch: &mut RequestBatch) -> Option<BatchEnd> {
        let Connection { read_buffer, parser, session, reply, .. } = self;
        // The parser has lower limits for a client that has not authenticated.
        if !session.login.is_authenticated || self.has_forwarded {
            return self.execute_one();
        }
        let mut requests = parser.parse_batch(read_buffer.unread(), batch);
        match requests.len() {
            0 => return self.execute_one(),
            // Prefetching pays off only if several lookups can overlap.
            1 => {}
            // The first argument of a command that has a key is almost always that key.
            _ => session.table.prefetch(requests.clone().filter_map(|args| args.get(1))),
        }
        let may_continue = |session: &Session, reply: &Reply| {
            !are_replies_full(session, reply) && !session.meter.is_turn_over()
        };
        let step = loop {
            let step = dispatch::run_batch(session, &mut requests, reply, may_continue);
            let is_open = !session.closes && session.login.is_authenticated;
            let has_next = matches!(step, Step::Done) && requests.len() > 0;
            if !(has_next && is_open && may_continue(session, reply)) {
                break step;
            }
        };
        let used = requests.used();
        read_buffer.consume(used);
        match step {
            Step::Done => session.closes.then_some(BatchEnd::Close),
            // The batch does not outlast the wait, so the parser takes the command over.
            step => Some(BatchEnd::Waiting(step, self.parse_again())),
        }
    }

    /// Parses and executes what no batch takes, such as a command that arrives in several parts.
    #[inline(never)]
    fn execute_one(&mut self) -> Option<BatchEnd> {
        let Connection { read_buffer, parser, session, reply, .. } = self;
        let input = read_buffer.unread();
        let advance = match parser.advance(input, session.login.is_authenticated) {
            Ok(advance) => advance,
            Err(error) => {
                // After a protocol error the next command cannot be located, so the connection must
                // close.
                reply.error(&format!("ERR {error}"));
                return Some(BatchEnd::Close);
            }
        };
        let end = match advance.outcome {
            Outcome::Incomplete => Some(BatchEnd::Drained),
            Outcome::Empty => None,
            Outcome::Oversize { size, limit } => {
                dispatch::refuse_unread(session, Failure::RequestTooLarge { size, limit }, reply);
                None
            }
            Outcome::Command => {
                match block_in_place_if_large(advance.used, || {
                    dispatch::begin(session, parser.args(input), reply)
                }) {
                    Step::Done => {
                        dispatch::record_command(
                            session,
                            || parser.args(input),
                            advance.used == input.len(),
                        );
                        self.has_forwarded = false;
                        session.closes.then_some(BatchEnd::Close)
                    }
                    step => return Some(BatchEnd::Waiting(step, advance.used)),
                }
            }
        };
        read_buffer.consume(advance.used);
        end
    }

    /// Sends all replies and pending push messages. Replies to writes first wait for their
    /// acknowledgements.
    async fn send(&mut self) -> io::Result<()> {
        self.charge_memory()?;
        let Session { writes, server, table, outbox, subscriptions, .. } = &mut self.session;
        if writes.pending() > 0 {
            let withheld_from = subscriptions.withheld_from();
            outbox.drop_of(&writes.settle(&server.settings, &mut self.reply, withheld_from).await);
        }
        // As in Redis, a write's notifications are on their way before its client gets the reply.
        if writes.take_has_written() {
            server.notifier.catch_up(table);
        }
        if self.session.provisional != 0 {
            self.session.confirm_numbers()?;
        }
        if self.session.outbox.memory_bytes() > 0 {
            // Boxed, so that idle connections have no room for it.
            Box::pin(self.session.flush_outbox()).await;
        }
        if let Some(unconfirmed) = self.session.subscriptions.take_unconfirmed() {
            // Boxed, so that idle connections have no room for it.
            Box::pin(self.await_confirmation(unconfirmed)).await?;
        }
        let listens = self.session.subscriptions.is_subscribed();
        // The size limit of the last reply does not apply to push messages.
        self.reply.begin(usize::MAX);
        // Invalidations must follow the replies. Otherwise a client could cache an old value after
        // its invalidation.
        self.session.client.invalidations.write(listens, &mut self.reply);
        self.session.subscriptions.write(&mut self.reply, MAX_UNSENT_BYTES);
        if let Some(monitoring) = &mut self.session.monitoring {
            monitoring.write(&mut self.reply, MAX_UNSENT_BYTES);
        }
        self.write_reply().await
    }

    /// Closes the connection after the client has read the last reply. Unread input in a socket
    /// makes the kernel send a reset on close, which can discard that reply; so the input is read
    /// first.
    async fn hang_up(mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        let mut dropped = vec![0; 4096];
        let drain =
            async { while !matches!(self.stream.read(&mut dropped).await, Ok(0) | Err(_)) {} };
        // A client that keeps sending is cut off at the timeout.
        let _ = timeout(CLOSE_LINGER, drain).await;
        Ok(())
    }
}

/// Returns true if the replies have to be sent before another command runs.
#[inline]
fn are_replies_full(session: &Session, reply: &Reply) -> bool {
    reply.len() + session.outbox.memory_bytes() > MAX_UNSENT_BYTES
        || session.writes.pending() > MAX_PENDING_WRITES
}

/// Lets the tasks of this thread run that are ready now. Unlike tokio's `yield_now`, this does not
/// also wait for those that further input wakes.
async fn after_ready_tasks() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        // A task that wakes itself goes to the end of its thread's queue.
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Runs a step of a command that has `size` bytes.
#[inline]
fn block_in_place_if_large<R>(size: usize, step: impl FnOnce() -> R) -> R {
    if size > LARGE_COMMAND_BYTES { aside(step) } else { step() }
}
