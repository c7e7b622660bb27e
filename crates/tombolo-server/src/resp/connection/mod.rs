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
use tombolo_node::{aside, has_stayed_busy};
use tombolo_redis::protocol::{Command, Failure, Limits, Outcome, Parser, Reply, RequestBatch};

use self::input::poll_receive;
use self::read_buffer::ReadBuffer;
use self::stall::Stall;
use super::clients::registry::ClientInfo;
use super::dispatch;
use super::dispatch::Step;
use super::session::Session;
use super::shared::Shared;
use crate::socket::Socket;

/// Maximum bytes of unsent replies. Beyond this limit, replies are sent before further commands
/// run. So a client that does not read cannot fill the server's memory.
const REPLY_LIMIT: usize = 256 * 1024;
/// Maximum number of write replies that await acknowledgement, which bounds a connection's memory.
const PENDING_LIMIT: usize = 8 * 1024;
/// Size of a command, in bytes, from which other connections are served by another thread while
/// it is checked and copied.
const LARGE: usize = 256 * 1024;
/// Bytes that a command may have beyond its longest value, for keys and further values.
const COMMAND_ROOM: usize = 192 << 20;

/// Last words to a client whose requests are over the budget of clients.
const OVER_BUDGET: &[u8] =
    b"-OOM this client uses too much of the node's memory, and is disconnected; send smaller \
      commands and transactions\r\n";
/// Time that a client has to read the last reply before its connection is closed.
const FAREWELL: Duration = Duration::from_secs(1);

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
    unfinished: Stall,
    /// True if input has arrived during a write, and no command was executed since.
    has_read_ahead: bool,
    /// The steady time at which the input that has not run yet was first seen.
    found: Option<Duration>,
    /// Deadline for the authentication.
    login: Option<Instant>,
    /// Number of further commands that travel to the leader alone, because it has refused them
    /// together.
    singly: usize,
    /// True if the last command was forwarded to the leader. The next one probably is too, and its
    /// [pipeline](dispatch::Pipeline) parses those behind it, so a batch would be parsed in vain.
    has_forwarded: bool,
    /// The words of the current command, once it waits for an element.
    pinned: Option<Arc<Command>>,
}

/// Event that wakes a waiting connection.
enum Event {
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
        found: Duration,
        shared: Arc<Shared>,
        client: Arc<ClientInfo>,
    ) -> Connection {
        let settings = &shared.settings;
        let limits = Limits {
            bulk: settings.max_bulk,
            argument: settings.max_value,
            command: settings.max_value + COMMAND_ROOM,
        };
        Connection {
            stream,
            read_buffer: ReadBuffer::default(),
            parser: Parser::new(limits),
            session: Session::new(shared, client),
            reply: Reply::default(),
            unfinished: Stall::default(),
            has_read_ahead: false,
            found: Some(found),
            login: None,
            singly: 0,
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
                Event::End => return Ok(()),
                Event::Message => self.send().await?,
                Event::Input if !self.answer().await? => return self.hang_up().await,
                Event::Input => {}
            }
        }
    }

    /// Waits for input and reads it, or for a message.
    async fn event(&mut self) -> io::Result<Event> {
        match self.deadline() {
            None => poll_fn(|context| self.poll_event(context)).await,
            Some(deadline) => {
                let event = poll_fn(|context| self.poll_event(context));
                timeout_at(deadline, event).await.unwrap_or(Ok(Event::End))
            }
        }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Event>> {
        if self.has_read_ahead {
            return Poll::Ready(Ok(Event::Input));
        }
        if let Poll::Ready(received) = self.poll_receive(context) {
            let received = received?;
            self.note_input(received);
            return Poll::Ready(Ok(if received == 0 { Event::End } else { Event::Input }));
        }
        // A change of the user's rights also wakes the connection, without any input.
        if !self.session.follows_user() {
            return Poll::Ready(Ok(Event::End));
        }
        if self.session.client.stale.poll_any(context).is_ready() {
            return Poll::Ready(Ok(Event::Message));
        }
        if let Some(monitoring) = &mut self.session.monitoring
            && let Poll::Ready(arrived) = monitoring.poll_write(context, &mut self.reply)
        {
            return Poll::Ready(arrived.map(|()| Event::Message));
        }
        self.session.listening.poll_write(context, &mut self.reply).map_ok(|()| Event::Message)
    }

    fn note_input(&mut self, bytes: usize) {
        self.session.barrier.expire();
        self.unfinished.moved(bytes);
        self.session.meter.moved(bytes);
    }

    /// The time at which the connection is closed unless input arrives.
    fn deadline(&mut self) -> Option<Instant> {
        let settings = &self.session.shared.settings;
        if !self.session.login.is_done {
            let begins = || Instant::now() + settings.login_timeout;
            return Some(*self.login.get_or_insert_with(begins));
        }
        // Clear the deadline: if RESET logs the client out, it gets the full login timeout again.
        self.login = None;
        // All complete commands have been executed, so the rest is the beginning of a request.
        if !self.read_buffer.is_empty() {
            return Some(self.unfinished.deadline(settings.stall_timeout));
        }
        self.unfinished = Stall::default();
        // Subscribers and monitors are exempt from the idle timeout.
        let listens = self.session.listening.is_subscribed() || self.session.monitoring.is_some();
        let limit = self.session.shared.idle_timeout().filter(|_| !listens);
        limit.map(|limit| Instant::now() + limit)
    }

    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let counters = &self.session.shared.counters;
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
            self.hold()?;
        }
        received
    }

    /// Executes every complete command that has arrived, and sends the replies. Returns false if
    /// the connection has to close.
    async fn answer(&mut self) -> io::Result<bool> {
        // Even the reply to a PING follows the invalidations of all earlier writes.
        self.session.write_invalidations(&mut self.reply);
        // A connection whose last command was slow waits for its turn, too.
        self.session.give_way().await;
        loop {
            if !self.read_buffer.is_empty() && self.is_delayed() {
                // Boxed, so that idle connections have no room for it.
                Box::pin(self.outlast_pause()).await?;
            }
            let end = match self.execute() {
                BatchEnd::Yield => {
                    self.hold()?;
                    self.session.give_way().await;
                    continue;
                }
                BatchEnd::Waiting(step, size) => {
                    self.hold()?;
                    let queued = self.session.queue.as_ref().map_or(0, |queue| queue.bytes);
                    // Boxed, because this future is large and many connections never need it.
                    let mut rest = Box::pin(self.finish(step, size));
                    poll_fn(|context| by_size(size + queued, || rest.as_mut().poll(context)))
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
                self.hold()?;
                after_ready_tasks().await;
            }
            self.send().await?;
            match end {
                BatchEnd::Drained => {
                    self.found.take_if(|_| self.read_buffer.is_empty());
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
    fn hold(&mut self) -> io::Result<()> {
        let buffers = self.read_buffer.held() + self.parser.held() + self.reply.held();
        self.session.hold_buffers(buffers).map_err(|_| {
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
        if self.session.closes || !self.session.follows_user() {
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
            self.session.meter.report(&self.session.shared.counters);
        }
        end
    }

    /// Parses the next commands into `batch`, prefetches their keys, and executes them. Returns
    /// `None` if the connection may go on with its input.
    #[inline]
    fn execute_batch(&mut self, batch: &mut RequestBatch) -> Option<BatchEnd> {
        let Connection { read_buffer, parser, session, reply, .. } = self;
        // The parser has lower limits for a client that has not authenticated.
        if !session.login.is_done || self.has_forwarded {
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
            let is_open = !session.closes && session.login.is_done;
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
        let advance = match parser.advance(input, session.login.is_done) {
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
                match by_size(advance.used, || dispatch::begin(session, parser.args(input), reply))
                {
                    Step::Done => {
                        dispatch::count(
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
        self.hold()?;
        let Session { writes, shared, table, outbox, listening, .. } = &mut self.session;
        if writes.pending() > 0 {
            let held_from = listening.held_from();
            outbox.drop_of(&writes.settle(&shared.settings, &mut self.reply, held_from).await);
        }
        // As in Redis, a write's notifications are on their way before its client gets the reply.
        if writes.take_untold() {
            shared.notifier.catch_up(table);
        }
        if self.session.provisional != 0 {
            self.session.confirm_numbers()?;
        }
        if self.session.outbox.held() > 0 {
            // Boxed, so that idle connections have no room for it.
            Box::pin(self.session.empty_outbox()).await;
        }
        if let Some(unconfirmed) = self.session.listening.take_unconfirmed() {
            // Boxed, so that idle connections have no room for it.
            Box::pin(self.await_confirmation(unconfirmed)).await?;
        }
        let listens = self.session.listening.is_subscribed();
        // The size limit of the last reply does not apply to push messages.
        self.reply.begin(usize::MAX);
        // Invalidations must follow the replies. Otherwise a client could cache an old value after
        // its invalidation.
        self.session.client.stale.write(listens, &mut self.reply);
        self.session.listening.write(&mut self.reply, REPLY_LIMIT);
        if let Some(monitoring) = &mut self.session.monitoring {
            monitoring.write(&mut self.reply, REPLY_LIMIT);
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
        let _ = timeout(FAREWELL, drain).await;
        Ok(())
    }
}

/// Returns true if the replies have to be sent before another command runs.
#[inline]
fn are_replies_full(session: &Session, reply: &Reply) -> bool {
    reply.len() + session.outbox.held() > REPLY_LIMIT || session.writes.pending() > PENDING_LIMIT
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
fn by_size<R>(size: usize, step: impl FnOnce() -> R) -> R {
    if size > LARGE { aside(step) } else { step() }
}
