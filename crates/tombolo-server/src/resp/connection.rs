//! One client connection: reads commands, waits for whatever they need, and sends the replies.
//!
//! [`Connection::run`] repeats three steps:
//! 1. Wait for input, or for a push message such as a published message.
//! 2. Execute all complete commands, in batches of up to 32 (see [`dispatch`]). Executing never
//!    waits. A command that needs to wait returns a [`Step`], which names the reason, and
//!    [`Connection::finish`] does the waiting. For example, `INCR` on a follower returns
//!    [`Step::Call`], and [`Connection::forward`] sends it to the leader.
//! 3. Wait once until the writes are acknowledged, and send all replies together.
//!
//! Invariant: commands take effect, and get their replies, in the order of the input. A waiting
//! command stays at the front of the read buffer until it has ended, and later commands wait behind
//! it, unless they are forwarded in the same call.
//!
//! Invariant: before every wait, the connection *charges* its memory: it reports its size to the
//! node's budget for clients, which closes the largest connections if they use too much.
//!
//! # Replying together
//!
//! Suppose that 50 connections of one client process have input. If each replied at once, the
//! client's thread would be woken 50 times, and waking a thread costs the sender as much as several
//! commands. So on a busy thread a connection lets the other ready connections execute before it
//! sends, as the event loop of Redis does. The first connection after an idle moment sends at once,
//! so a lone client never waits.
//!
//! # Reading input
//!
//! A server may have thousands of idle or blocked connections, so a connection owns a buffer only
//! while it has unexecuted input. Otherwise the buffer goes back to its thread ([`ReadBuffer`]).
//!
//! A blocked connection has to keep reading, because the end of the input is the only sign that its
//! client has gone. Suppose that a worker sends `BLPOP jobs 0` and crashes: the next job must not
//! be popped for it. [`hung_up`] buffers further input up to a limit, and then polls the socket.

use std::cell::Cell;
use std::future::{poll_fn, ready};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tombolo_io::current;
use tombolo_node::{block_in_place, has_stayed_busy};
use tombolo_redis::CallResponse;
use tombolo_redis::protocol::{
    Args, Command, Failure, Limits, ParseOutcome, ParseStep, Parser, Protocol, ReplyBuffer,
    RequestBatch,
};
use tombolo_redis::spec::CommandResult;

use super::clients::{BlockedClients, ClientInfo};
use super::commands::entry::AsyncHandler;
use super::dispatch::{self, CallOutcome, CallResults, Pipeline, ReceivedCommand, Step};
use super::execute::{BlockedCommand, RunLength, WaiterBackoff, execute_long, parse_call_result};
use super::server::ServerState;
use super::session::Session;
use super::session::subscriptions::{PendingConfirmations, missed};
use super::statistics::ServerCounters;
use crate::socket::Socket;
use crate::timeouts::{
    CLOSE_LINGER, CONFIRMATION_OVERTAKE_DELAY, HANG_UP_POLL_INTERVAL, NOT_READING_TIMEOUT,
};

/// Bytes of unsent replies above which they are sent before further commands run. So a client that
/// does not read cannot fill the server's memory.
const MAX_UNSENT_BYTES: usize = 256 * 1024;
/// Number of unacknowledged writes above which the connection waits for them before it goes on.
const MAX_PENDING_WRITES: usize = 8 * 1024;
/// Size above which a command is checked and copied in `block_in_place`, so that another thread
/// serves the other connections meanwhile.
const LARGE_COMMAND_BYTES: usize = 256 * 1024;
/// Bytes by which a command may exceed `max_value`, for its keys and further values.
const MAX_COMMAND_EXTRA_BYTES: usize = 192 << 20;

/// The last reply to a client that is disconnected for exceeding the memory budget for clients.
const OVER_BUDGET: &[u8] =
    b"-OOM this client uses too much of the node's memory, and is disconnected; send smaller \
      commands and transactions\r\n";

/// Maximum size of the further input that is forwarded to the leader in one call with the current
/// command, in bytes.
const MAX_GATHERED_BYTES: usize = 256 << 10;
/// Maximum number of bytes that a [`Pipeline`] allocates in advance for that further input.
const PREALLOCATED_BYTES: usize = 16 << 10;

thread_local! {
    /// The buffer for parsed batches, which the connections of a thread share. That is safe because
    /// no batch is kept across a wait.
    static REUSABLE_BATCH: Cell<Option<Box<RequestBatch>>> = const { Cell::new(None) };
}

/// The socket of a client, with its buffers and its [`Session`].
pub(crate) struct Connection {
    stream: Socket,
    read_buffer: ReadBuffer,
    parser: Parser,
    session: Session,
    reply: ReplyBuffer,
    /// Deadline for the rest of a partly received request.
    unfinished: StallTimer,
    /// True if input was read while the socket was not accepting replies, and has not been executed
    /// yet.
    has_read_ahead: bool,
    /// The monotonic time at which the oldest unexecuted input was first seen. It shows whether
    /// that input arrived before the process was last suspended.
    input_seen_at: Option<Duration>,
    /// The time by which the client must have authenticated.
    login_deadline: Option<Instant>,
    /// Number of upcoming commands that are forwarded to the leader one by one, because the leader
    /// has refused the call that contained them all. See [`Connection::split_pipeline`].
    forward_singly: usize,
    /// True if the last command was forwarded to the leader. The next command probably will be too.
    /// Its [`Pipeline`] parses the following commands itself, so parsing a batch first would be
    /// wasted.
    has_forwarded: bool,
    /// The arguments with which a blocking command is retried. They can differ from the input:
    /// `XREAD` replaces the id `$` with the stream's last id at the time of the first attempt.
    pinned: Option<Arc<Command>>,
}

impl Connection {
    /// Creates a connection. `input_seen_at` is the monotonic time since which it may have waited
    /// in the backlog of its port.
    pub(crate) fn new(
        stream: Socket,
        input_seen_at: Duration,
        server: Arc<ServerState>,
        client: Arc<ClientInfo>,
    ) -> Connection {
        let settings = server.settings();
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
            reply: ReplyBuffer::default(),
            unfinished: StallTimer::default(),
            has_read_ahead: false,
            input_seen_at: Some(input_seen_at),
            login_deadline: None,
            forward_singly: 0,
            has_forwarded: false,
            pinned: None,
        }
    }

    /// Serves the client until it disconnects or breaks the protocol, or until `stop` is cancelled.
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

    /// Waits until input or a push message arrives, or the connection's deadline passes.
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
        // A change of the user's permissions also wakes the connection, without any input.
        if !self.session.refresh_user() {
            return Poll::Ready(Ok(ConnectionEvent::End));
        }
        if self.session.client().invalidations.poll_any(context).is_ready() {
            return Poll::Ready(Ok(ConnectionEvent::Message));
        }
        if let Some(monitoring) = self.session.monitoring_mut()
            && let Poll::Ready(arrived) = monitoring.poll_write(context, &mut self.reply)
        {
            return Poll::Ready(arrived.map(|()| ConnectionEvent::Message));
        }
        self.session
            .subscriptions_mut()
            .poll_write(context, &mut self.reply)
            .map_ok(|()| ConnectionEvent::Message)
    }

    fn note_input(&mut self, bytes: usize) {
        self.session.expire_barrier();
        self.unfinished.record_transfer(bytes);
        self.session.meter_mut().record_transfer(bytes);
    }

    /// Returns the time at which the connection is closed unless input arrives: the login timeout,
    /// the stall timeout or the idle timeout, whichever applies.
    fn deadline(&mut self) -> Option<Instant> {
        let settings = self.session.server().settings();
        if !self.session.login().is_authenticated() {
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
        let listens = self.session.subscriptions().is_subscribed() || self.session.is_monitoring();
        let limit = self.session.server().clients().idle_timeout().filter(|_| !listens);
        limit.map(|limit| Instant::now() + limit)
    }

    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let counters = self.session.server().counters();
        let received = poll_receive(&mut self.stream, &mut self.read_buffer, counters, context);
        if received.is_pending() {
            if !self.session.meter().is_turn_over() {
                self.session.meter_mut().begin_turn();
            }
            self.reply.release();
            if self.read_buffer.is_empty() {
                self.parser.release();
                self.session.writes_mut().release();
            }
            self.charge_memory()?;
        }
        received
    }

    /// Executes every complete command that has arrived, and sends the replies. Returns false if
    /// the connection has to close.
    async fn execute_and_reply(&mut self) -> io::Result<bool> {
        // Send the invalidations of all earlier writes first. Clients use `PING` to wait for them.
        self.session.write_invalidations(&mut self.reply);
        // If the previous commands have used up the connection's time slice, let others run first.
        self.session.yield_turn().await;
        loop {
            if !self.read_buffer.is_empty() && self.may_be_stale() {
                // Boxed, so that the future of an idle connection stays small.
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
                    let queued = self.session.queue().map_or(0, |queue| queue.bytes);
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
                self.session.client().mark_closing();
                self.session.stop_tracking();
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

    /// Reports the connection's current memory to the node's budget for clients, which limits the
    /// memory of all connections together.
    ///
    /// # Errors
    ///
    /// If the clients together exceed the budget, and this one uses the most. The connection must
    /// close.
    fn charge_memory(&mut self) -> io::Result<()> {
        let buffers = self.read_buffer.memory_bytes()
            + self.parser.allocated_bytes()
            + self.reply.allocated_bytes();
        self.session.charge_buffers(buffers).map_err(|_| {
            // Send the error only if no replies are unsent. Otherwise the client would mistake it
            // for the reply to a command that has run.
            if self.reply.bytes().is_empty() {
                let _ = self.stream.try_write(OVER_BUDGET).and_then(|_| self.stream.try_flush());
            }
            io::ErrorKind::OutOfMemory.into()
        })
    }

    /// Executes commands until the input is drained or something has to be awaited. Never waits
    /// itself.
    // Not inlined, because `bench/commands` counts the instructions of this function.
    #[inline(never)]
    fn execute(&mut self) -> BatchEnd {
        if self.session.closes() || !self.session.refresh_user() {
            return BatchEnd::Close;
        }
        self.session.meter_mut().restart();
        self.has_read_ahead = false;
        debug_assert!(self.pinned.is_none(), "no command is waiting");
        let mut batch = REUSABLE_BATCH.take().unwrap_or_default();
        let mut has_executed = false;
        let end = loop {
            if are_replies_full(&self.session, &self.reply) {
                break BatchEnd::RepliesFull;
            }
            if self.read_buffer.is_empty() {
                break BatchEnd::Drained;
            }
            if self.session.meter().is_turn_over() {
                break BatchEnd::Yield;
            }
            if let Some(end) = self.execute_batch(&mut batch) {
                break end;
            }
            has_executed = true;
        };
        REUSABLE_BATCH.set(Some(batch));
        if has_executed || !matches!(end, BatchEnd::Drained) {
            self.session.touch();
            self.session.report_counts();
        }
        end
    }

    /// Parses the next commands into `batch`, prefetches their keys, and executes them. Returns
    /// `None` if the connection can continue with the rest of its input.
    #[inline]
    fn execute_batch(&mut self, batch: &mut RequestBatch) -> Option<BatchEnd> {
        let Connection { read_buffer, parser, session, reply, .. } = self;
        // A client that has not authenticated has lower size limits, and only `execute_one` tells
        // the parser to apply them.
        if !session.login().is_authenticated() || self.has_forwarded {
            return self.execute_one();
        }
        let mut requests = parser.parse_batch(read_buffer.unread(), batch);
        match requests.len() {
            0 => return self.execute_one(),
            // Prefetching pays off only if several lookups can overlap.
            1 => {}
            // The first argument of a command that has a key is almost always that key.
            _ => session.table().prefetch(requests.clone().filter_map(|args| args.get(1))),
        }
        let may_continue = |session: &Session, reply: &ReplyBuffer| {
            !are_replies_full(session, reply) && !session.meter().is_turn_over()
        };
        let step = loop {
            let step = dispatch::run_batch(session, &mut requests, reply, may_continue);
            let is_open = !session.closes() && session.login().is_authenticated();
            let has_next = matches!(step, Step::Done) && requests.len() > 0;
            if !(has_next && is_open && may_continue(session, reply)) {
                break step;
            }
        };
        let used = requests.used();
        read_buffer.consume(used);
        match step {
            Step::Done => session.closes().then_some(BatchEnd::Close),
            // The batch is not kept across a wait, so parse the waiting command again, into the
            // parser itself.
            step => Some(BatchEnd::Waiting(step, self.parse_again())),
        }
    }

    /// Parses and executes a single command. This handles all input that `Parser::parse_batch`
    /// declines, such as a command that arrives in several reads.
    #[inline(never)]
    fn execute_one(&mut self) -> Option<BatchEnd> {
        let Connection { read_buffer, parser, session, reply, .. } = self;
        let input = read_buffer.unread();
        let advance = match parser.advance(input, session.login().is_authenticated()) {
            Ok(advance) => advance,
            Err(error) => {
                // After a protocol error the next command cannot be located, so the connection must
                // close.
                reply.error(&format!("ERR {error}"));
                return Some(BatchEnd::Close);
            }
        };
        let end = match advance.outcome {
            ParseOutcome::Incomplete => Some(BatchEnd::Drained),
            ParseOutcome::Empty => None,
            ParseOutcome::Oversize { size, limit } => {
                dispatch::refuse_unread(session, Failure::RequestTooLarge { size, limit }, reply);
                None
            }
            ParseOutcome::Command => {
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
                        session.closes().then_some(BatchEnd::Close)
                    }
                    step => return Some(BatchEnd::Waiting(step, advance.used)),
                }
            }
        };
        read_buffer.consume(advance.used);
        end
    }

    /// Waits until the pending writes are acknowledged, and sends all replies and push messages.
    async fn send(&mut self) -> io::Result<()> {
        self.charge_memory()?;
        if self.session.writes().pending() > 0 {
            self.session.await_acknowledgements(&mut self.reply).await;
        }
        // As in Redis, the notifications of a write are queued before its client gets the reply.
        self.session.notify_of_writes();
        if self.session.has_provisional_numbers() {
            self.session.confirm_numbers()?;
        }
        if self.session.outbox().memory_bytes() > 0 {
            // Boxed, so that the future of an idle connection stays small.
            Box::pin(self.session.flush_outbox()).await;
        }
        if let Some(unconfirmed) = self.session.subscriptions_mut().take_unconfirmed() {
            // Boxed, so that the future of an idle connection stays small.
            Box::pin(self.await_confirmation(unconfirmed)).await?;
        }
        let listens = self.session.subscriptions().is_subscribed();
        // The size limit of the last reply does not apply to push messages.
        self.reply.begin(usize::MAX);
        // Invalidations must follow the replies. Otherwise a client could cache an old value after
        // its invalidation.
        self.session.client().invalidations.write(listens, &mut self.reply);
        self.session.subscriptions_mut().write(&mut self.reply, MAX_UNSENT_BYTES);
        if let Some(monitoring) = self.session.monitoring_mut() {
            monitoring.write(&mut self.reply, MAX_UNSENT_BYTES);
        }
        self.write_reply().await
    }

    /// Closes the connection after the client has read the last reply.
    ///
    /// If a socket is closed with unread input, the kernel sends a reset, which can discard that
    /// reply. So this first reads and drops the remaining input.
    async fn hang_up(mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        let mut dropped = vec![0; 4096];
        let drain =
            async { while !matches!(self.stream.read(&mut dropped).await, Ok(0) | Err(_)) {} };
        // A client that keeps sending is cut off at the timeout.
        let _ = timeout(CLOSE_LINGER, drain).await;
        Ok(())
    }

    // Commands that have to wait: for the leader, for an element, or for the end of a pause.

    /// Completes a command that has to wait: waits for whatever `step` names, and retries until the
    /// command has a reply. Then consumes its `size` bytes from the read buffer.
    ///
    /// This future is boxed for every wait, such as that of each `BRPOP`. To keep it small, the
    /// steps with large futures have boxes of their own.
    async fn finish(&mut self, mut step: Step, size: usize) -> io::Result<()> {
        // End the measurement of the earlier commands, so that it excludes this wait.
        self.session.read_clock();
        let mut pop = None;
        let mut blocked = None;
        let mut behind = WaiterBackoff::default();
        loop {
            if !matches!(step, Step::Done) && self.may_be_stale() {
                Box::pin(self.wait_out_process_pause()).await?;
            }
            let args = self.parser.args(self.read_buffer.unread());
            // A blocking command starts to watch its keys before it goes to the leader. Otherwise
            // it would miss an element that arrives while the leader's empty result is on its way.
            if matches!(step, Step::Call | Step::NoElement | Step::BehindWaiters)
                && pop.is_none()
                && let Ok(Some(wait)) = self.session.spec().wait(args)
            {
                let joined = BlockedCommand::start(&mut self.session, wait, args)
                    .map_err(io::Error::other)?;
                self.pinned = Some(pop.insert(joined).command());
                step = self.retry(false);
            }
            step = match (step, &mut pop) {
                (Step::Done, _) => break,
                (Step::FollowNumber, _) => Box::pin(self.after_following()).await?,
                (Step::Paused, _) => Box::pin(self.after_pause(&mut blocked)).await?,
                (Step::NoElement, Some(pop)) => self.after_arrival(pop, &mut blocked).await?,
                (Step::NoElement, None) => unreachable!("only a blocking command finds nothing"),
                (Step::Call, _) => match Box::pin(self.forward(size, RunLength::Short)).await {
                    Step::Done => return Ok(()),
                    step => step,
                },
                (Step::Long, _) if self.session.queue().is_some() => {
                    match Box::pin(self.forward(size, RunLength::Long)).await {
                        Step::Done => return Ok(()),
                        step => step,
                    }
                }
                (Step::Congested, _) => {
                    self.session.table().decongested().await;
                    self.retry(!self.session.table().is_paused())
                }
                (Step::BehindWaiters, pop) => {
                    behind.wait(&mut self.session).await;
                    if pop.is_some() {
                        self.check_connected().await?;
                    }
                    self.retry(false)
                }
                (Step::Barrier, _) => Box::pin(self.after_barrier()).await,
                (Step::Long, _) => Box::pin(self.run_long()).await,
                (Step::BehindMessages, _) => {
                    self.send().await?;
                    self.retry(false)
                }
                (Step::Later(run), _) => {
                    let start = self.reply.begin(self.session.server().max_server_reply());
                    let args = self.parser.args(self.read_buffer.unread());
                    let done = run(&mut self.session, args, &mut self.reply).await;
                    self.finish_attempt(done, start)
                }
                (Step::Waits(run), _) => Box::pin(self.run_unless_disconnected(run)).await?,
            };
        }
        if self.session.export().chunks.is_some() {
            Box::pin(self.send_export()).await?;
        }
        self.end(size, true);
        Ok(())
    }

    /// Runs the current command again as a long run: on a thread of its own, and without the small
    /// limit on work that applies on the connection's thread.
    async fn run_long(&mut self) -> Step {
        let start = self.reply.begin(usize::MAX);
        let received = self.parser.args(self.read_buffer.unread());
        let args = self.pinned.as_deref().map_or(received, Command::args);
        let executed = execute_long(&mut self.session, args, &mut self.reply).await;
        dispatch::finish_attempt(
            &mut self.session,
            executed.map(Step::from),
            start,
            &mut self.reply,
        )
    }

    /// Streams the RDB file if `SYNC` has started an export, and then closes the connection.
    async fn send_export(&mut self) -> io::Result<()> {
        let Some(mut chunks) = self.session.export_mut().chunks.take() else { return Ok(()) };
        self.send().await?;
        while let Some(chunk) = chunks.recv().await {
            let args = self.parser.args(self.read_buffer.unread());
            let session = &mut self.session;
            if !session.refresh_user() || session.permits(session.spec(), args).is_err() {
                return Err(io::Error::other(
                    "the client's ACL permissions were revoked during an export",
                ));
            }
            self.reply.begin(usize::MAX);
            self.reply.raw(&chunk?);
            self.write_reply().await?;
        }
        self.session.meter_mut().restart();
        self.session.close_after_reply();
        // Clients expect the end mark as the very last bytes, so no push message may follow it.
        self.stream.shutdown().await
    }

    fn finish_attempt(&mut self, done: CommandResult, start: usize) -> Step {
        dispatch::finish_attempt(
            &mut self.session,
            done.map(|()| Step::Done),
            start,
            &mut self.reply,
        )
    }

    /// Ends the current command: records its statistics, and consumes its `size` bytes of input.
    /// `is_last` is false if the command was forwarded together with further commands, whose
    /// replies follow.
    fn end(&mut self, size: usize, is_last: bool) {
        let Connection { session, parser, read_buffer, .. } = self;
        dispatch::record_command(session, || first_command(parser, read_buffer.unread()), is_last);
        self.read_buffer.consume(size);
        self.pinned = None;
        self.session.end_wait();
        if is_last {
            self.session.touch();
            self.session.report_counts();
        }
    }

    fn retry(&mut self, has_turn: bool) -> Step {
        let received = self.parser.args(self.read_buffer.unread());
        let args = self.pinned.as_deref().map_or(received, Command::args);
        dispatch::retry(&mut self.session, args, has_turn, &mut self.reply)
    }

    /// Handles [`Step::FollowNumber`]: selects the connection's database number again, which may
    /// give another table now, and then restarts the current command.
    async fn after_following(&mut self) -> io::Result<Step> {
        let followed = self.session.follow_number().await;
        if self.session.closes() || !self.session.refresh_user() {
            return Err(io::Error::other("the selected database is another table now"));
        }
        self.session.meter_mut().restart();
        if let Err(failure) = followed {
            dispatch::refuse_unread(&mut self.session, failure, &mut self.reply);
            return Ok(Step::Done);
        }
        let args = self.parser.args(self.read_buffer.unread());
        Ok(dispatch::begin(&mut self.session, args, &mut self.reply))
    }

    async fn after_barrier(&mut self) -> Step {
        // The session caches the result, and the retry reports a failure.
        let _ = self.session.pass_barrier(&self.session.table().clone()).await;
        // The round trip to the leader does not count as the command's run time.
        self.session.meter_mut().restart();
        self.retry(false)
    }

    async fn after_pause(&mut self, blocked: &mut Option<BlockedClients>) -> io::Result<Step> {
        let pause = dispatch::ActivePause::blocking(
            &self.session,
            self.parser.args(self.read_buffer.unread()),
        );
        let turn = self.block(pin!(pause.ended()), blocked).await?;
        Ok(self.retry(turn.is_some()))
    }

    /// Waits until an element may have arrived for a blocking command, and retries the command.
    /// Writes the null reply if the command times out first.
    async fn after_arrival(
        &mut self,
        pop: &mut BlockedCommand,
        blocked: &mut Option<BlockedClients>,
    ) -> io::Result<Step> {
        // The database number may have been given to another table. `close_renumbered` disconnects
        // blocked clients then, but has skipped this one if the change came before it counted as
        // blocked. So check for such an earlier change now.
        if self.session.has_moved() {
            return Err(io::Error::other("the selected database is another table now"));
        }
        pop.keep_ticket(self.session.ticket());
        let woken = self.block(pin!(pop.wait()), blocked).await?;
        if let Ok(true) = woken {
            self.check_connected().await?;
            pop.begin_attempt();
            return Ok(self.retry(false));
        }
        let start = self.reply.begin(usize::MAX);
        // Redis replies with a null array to every blocking command that times out, even to
        // `BLMOVE`.
        let done = woken.map(|_| self.reply.null_array());
        Ok(self.finish_attempt(done, start))
    }

    /// Fails if the client has disconnected. An element that was popped for it would be lost.
    async fn check_connected(&mut self) -> io::Result<()> {
        let Connection { stream, read_buffer, session, .. } = self;
        let client = session.client();
        let server = session.server();
        tokio::select! {
            biased;
            error = hung_up(stream, read_buffer, client, server) => Err(error),
            () = ready(()) => Ok(()),
        }
    }

    /// Waits for `until`, which depends on other clients, and delivers push messages meanwhile.
    /// Fails if the client disconnects. `blocked` receives the guard that counts the client in
    /// `INFO`.
    async fn block<T>(
        &mut self,
        mut until: Pin<&mut impl Future<Output = T>>,
        blocked: &mut Option<BlockedClients>,
    ) -> io::Result<T> {
        let result = loop {
            // Send the earlier replies first. The client may need them before it can, for example,
            // push the element that this command waits for.
            self.send().await?;
            self.session.expire_barrier();
            let Connection { stream, read_buffer, session, reply, .. } = self;
            let (server, client, subscriptions) = session.push_sources();
            let left = async {
                blocked.get_or_insert_with(|| server.clients().blocked().enter());
                hung_up(stream, read_buffer, client, server).await
            };
            let pushed = poll_fn(|context| match client.invalidations.poll_any(context) {
                Poll::Ready(()) => Poll::Ready(Ok(())),
                Poll::Pending => subscriptions.poll_write(context, reply),
            });
            tokio::select! {
                // Poll `until` first, so that the client counts as blocked only once it is in the
                // wait queue.
                biased;
                result = &mut until => break result,
                error = left => return Err(error),
                pushed = pushed => pushed?,
            }
        };
        // Send the pending cache invalidations before the reply. For example, another client may
        // have changed a key that this client caches, and then pushed the awaited element.
        self.session.write_invalidations(&mut self.reply);
        self.session.meter_mut().restart();
        self.charge_memory()?;
        if self.may_be_stale() {
            Box::pin(self.wait_out_process_pause()).await?;
        }
        Ok(result)
    }

    /// Runs a server command that waits as long as the client asks, such as `WAIT`. Cancels the
    /// command and fails if the client disconnects.
    async fn run_unless_disconnected(&mut self, run: AsyncHandler) -> io::Result<Step> {
        self.send().await?;
        self.session.expire_barrier();
        let Connection { stream, read_buffer, parser, session, reply, .. } = self;
        let command: Command = parser.args(read_buffer.unread()).from(0).collect();
        let server = Arc::clone(session.server());
        let client = Arc::clone(session.client());
        let _blocked = server.clients().blocked().enter();
        let start = reply.begin(server.max_server_reply());
        let done = tokio::select! {
            biased;
            done = run(session, command.args(), reply) => done,
            error = hung_up(stream, read_buffer, &client, &server) => return Err(error),
        };
        self.session.meter_mut().restart();
        Ok(self.finish_attempt(done, start))
    }

    /// Forwards the current command to the leader, together with the commands behind it that may
    /// join its [`Pipeline`]. After [`Step::Done`], all commands that have run are consumed.
    ///
    /// Nothing interrupts this wait, not even a timeout of the command: a pop that the leader has
    /// executed must deliver its element.
    async fn forward(&mut self, size: usize, length: RunLength) -> Step {
        let (bytes, behind) = self.read_buffer.unread().split_at(size);
        let first = ReceivedCommand { args: self.parser.args(bytes), bytes };
        let may_gather = self.forward_singly == 0 && length == RunLength::Short;
        let behind = &behind[..if may_gather { behind.len().min(MAX_GATHERED_BYTES) } else { 0 }];
        let mut pipeline =
            Pipeline::new(&mut self.session, first, behind.len().min(PREALLOCATED_BYTES));
        if !behind.is_empty() {
            gather(&mut pipeline, &self.session, &mut self.parser, behind);
        }
        self.has_forwarded = true;
        self.forward_singly = self.forward_singly.saturating_sub(1);
        let sent = pipeline.send(&mut self.session, self.reply.protocol, length).await;
        // The round trip to the leader does not count as the commands' run time.
        self.session.meter_mut().restart();
        let failure = match sent {
            CallOutcome::Replied(result) => match parse_call_result(&mut self.session, &result) {
                Ok(result) => {
                    pipeline.apply_side_effects(&mut self.session, &result.side_effects).await;
                    return self
                        .end_forwarded_commands(
                            pipeline,
                            CallResults::Replies(result.replies.peekable()),
                        )
                        .await;
                }
                Err(failure) if failure.needs_long_run() && length == RunLength::Short => {
                    pipeline.restore_transaction(&mut self.session);
                    self.parse_again();
                    return Step::Long;
                }
                Err(Failure::WaitersAhead) => {
                    pipeline.restore_transaction(&mut self.session);
                    self.parse_again();
                    return Step::BehindWaiters;
                }
                // Only the first command has failed. The following commands have not run, and are
                // dispatched again.
                Err(failure) if CallResponse::has_failed(&result) => {
                    return self
                        .end_forwarded_commands(pipeline, CallResults::First(Some(failure)))
                        .await;
                }
                Err(failure) => failure,
            },
            CallOutcome::Idle => {
                return self.end_forwarded_commands(pipeline, CallResults::First(None)).await;
            }
            CallOutcome::NoEffect(failure) if pipeline.len() == 1 => {
                return self
                    .end_forwarded_commands(pipeline, CallResults::First(Some(failure)))
                    .await;
            }
            CallOutcome::NoEffect(_) => return self.split_pipeline(pipeline),
            CallOutcome::Failed(failure) => failure,
        };
        self.end_forwarded_commands(pipeline, CallResults::All(failure.to_string())).await
    }

    /// Parses the first command in the read buffer once more. Returns its size.
    fn parse_again(&mut self) -> usize {
        let advance = self.parser.advance(self.read_buffer.unread(), true);
        advance.expect("the command was parsed before").used
    }

    /// Handles a pipeline that the leader has refused without any effect: from now on its commands
    /// are forwarded one by one. Some may succeed that way, such as a `DEL` while the memory is
    /// full.
    fn split_pipeline(&mut self, pipeline: Pipeline) -> Step {
        self.forward_singly = pipeline.len();
        pipeline.restore_transaction(&mut self.session);
        let size = self.parse_again();
        let step = self.retry(false);
        if let Step::Done = step {
            self.end(size, true);
        }
        step
    }

    /// Writes the replies of a pipeline's commands, and consumes the commands from the read buffer.
    /// `results` has the replies that the leader has sent for the data commands.
    async fn end_forwarded_commands(
        &mut self,
        mut pipeline: Pipeline,
        mut results: CallResults<'_>,
    ) -> Step {
        let mut index = 0;
        loop {
            let size = pipeline.size_of(index);
            let Connection { session, reply, parser, read_buffer, .. } = self;
            let input = read_buffer.unread();
            match pipeline
                .end_command(session, index, || first_command(parser, input), &mut results, reply)
                .await
            {
                Step::Done => index += 1,
                step => {
                    self.parse_again();
                    return step;
                }
            }
            let is_last = !pipeline.has_reached(session, index, &mut results);
            self.end(size, is_last);
            if is_last {
                assert!(self.session.queue().is_none(), "a transaction travels with its EXEC");
                return Step::Done;
            }
        }
    }

    // Suspensions of the process, for example by `SIGSTOP` or a migration of its virtual machine.
    //
    // Suppose that this process is suspended for a minute while `SET k old` is in its socket. The
    // client times out, closes the connection, and sends `SET k new` to another node. The old
    // command must not run afterwards. So input from before a suspension runs only once the node
    // has caught up with its peers, and only if its client is still connected.

    /// Returns true if the next command may have arrived before the process was suspended.
    /// [`Connection::wait_out_process_pause`] must then run first.
    #[inline]
    fn may_be_stale(&mut self) -> bool {
        let now = current().monotonic();
        self.session.server().node().may_have_delayed(*self.input_seen_at.get_or_insert(now), now)
    }

    /// Waits until the node has caught up with its peers. Fails if the client has disconnected.
    async fn wait_out_process_pause(&mut self) -> io::Result<()> {
        let Connection { stream, read_buffer, session, .. } = self;
        session.expire_barrier();
        tokio::select! {
            biased;
            () = session.server().node().wait_while_behind() => {}
            // `hung_up` keeps reading, so it also notices a disconnect behind a long pipeline.
            error = hung_up(stream, read_buffer, session.client(), session.server()) => {
                return Err(error);
            }
        }
        if stream.tcp().has_input_ended() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        session.meter_mut().restart();
        self.input_seen_at = Some(current().monotonic());
        self.charge_memory()
    }

    /// Writes the reply buffer to the socket, and empties it.
    async fn write_reply(&mut self) -> io::Result<()> {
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
                    writing.stall.record_transfer(written);
                    self.session.meter_mut().record_transfer(written);
                }
                // Boxed, so that the future of an idle connection stays small.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    Box::pin(self.wait_to_write(&mut writing)).await?;
                }
                Err(error) => return Err(error),
            }
            if sent < self.reply.len() {
                self.session.yield_turn().await;
            }
        }
        let counters = self.session.server().counters();
        counters.sent_bytes.fetch_add(self.reply.len() as u64, Ordering::Relaxed);
        // Keep a buffer of up to twice `MAX_UNSENT_BYTES`. It doubles as it grows, so a normal
        // batch of replies can reach that capacity.
        self.reply.sent(2 * MAX_UNSENT_BYTES);
        self.session.end_loan();
        self.charge_memory()
    }

    /// Waits until the socket may accept more bytes, or until some input was buffered. Fails if the
    /// client stalls for too long, or sends an oversized pipeline.
    async fn wait_to_write(&mut self, writing: &mut BlockedWrite) -> io::Result<()> {
        let Connection { stream, read_buffer, session, .. } = self;
        let server = session.server();
        let deadline = writing.stall.deadline(server.settings().stall_timeout);
        let not_reading_at =
            *writing.blocked.get_or_insert_with(Instant::now) + NOT_READING_TIMEOUT;
        let is_not_reading = Instant::now() >= not_reading_at;
        // Keep reading input up to the limit `read_ahead`. Beyond it, stop reading, so that TCP
        // slows down a client that merely sends faster than it reads. But if the client has read
        // nothing for a while, it may be waiting to finish its own write, so read on to avoid a
        // deadlock.
        let is_below_read_ahead = read_buffer.unread().len() < read_ahead(server);
        let reads = (is_below_read_ahead || is_not_reading)
            && session.login().is_authenticated()
            && !writing.has_input_ended;
        let ready = poll_fn(|context| match stream.tcp().poll_write_ready(context) {
            writable if writable.is_ready() || !reads => writable.map_ok(|()| None),
            _ => poll_receive(stream, read_buffer, server.counters(), context).map_ok(Some),
        });
        let due = session.loan_due();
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
            error = session.subscriptions().missed_message() => Err(error),
        };
        match received? {
            None => {}
            // A client that has closed only its own direction still gets all replies.
            Some(0) => writing.has_input_ended = true,
            Some(bytes) => {
                writing.stall.record_transfer(bytes);
                self.has_read_ahead = true;
                self.note_input(bytes);
            }
        }
        if self.read_buffer.unread().len() > MAX_READ_AHEAD {
            let address = self.session.client().address;
            tracing::warn!("closed the Redis connection of {address}: its pipeline is over 1 GiB");
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.charge_memory()
    }

    // Confirming subscriptions.
    //
    // `SUBSCRIBE` is confirmed only once the other nodes know the subscription, which takes most of
    // a second if one of them is suspended. A websocket server subscribes for all its users on one
    // connection, and their messages must not wait that long.
    //
    // Suppose that a client listens to `news`, and sends `SUBSCRIBE user:7`. The connection splits
    // its reply buffer before the confirmation. It sends the first part, and then each message of
    // `news` as it arrives. Messages of `user:7` are appended to the second part, which is sent
    // last.
    //
    // Invariant: no message precedes the confirmation of its subscription, and the messages of each
    // subscription keep their order.

    /// Waits until the other nodes know the new subscriptions, so that the confirmations in the
    /// reply buffer may be sent.
    async fn await_confirmation(
        &mut self,
        mut unconfirmed: Box<PendingConfirmations>,
    ) -> io::Result<()> {
        let ahead = std::mem::take(&mut unconfirmed.ahead);
        self.reply.insert(unconfirmed.withheld_from, &ahead);
        let withheld_from = unconfirmed.withheld_from + ahead.len();
        drop(ahead);
        let Some(settled) = self.session.subscriptions().settled() else { return Ok(()) };
        let mut settled = pin!(settled);
        if timeout(CONFIRMATION_OVERTAKE_DELAY, &mut settled).await.is_err() {
            let mut withheld = ReplyBuffer::new(self.reply.protocol);
            withheld.raw(&self.reply.bytes()[withheld_from..]);
            self.reply.truncate(withheld_from);
            self.deliver_until(settled, &unconfirmed, &mut withheld).await?;
            self.reply.raw(withheld.bytes());
            self.session.release_command();
        }
        // Restart the clock, so that the wait does not count as the run time of the next command.
        self.session.meter_mut().restart();
        Ok(())
    }

    /// Keeps sending the messages of confirmed subscriptions until `settled` resolves, which means
    /// that the other nodes know the new subscriptions. Messages of the new, `unconfirmed`
    /// subscriptions are appended to `withheld`, which the caller sends afterwards.
    async fn deliver_until(
        &mut self,
        mut settled: Pin<&mut impl Future<Output = ()>>,
        unconfirmed: &PendingConfirmations,
        withheld: &mut ReplyBuffer,
    ) -> io::Result<()> {
        let max_withheld =
            withheld.len().saturating_add(self.session.server().settings().max_unread);
        // Two reasons forbid sending invalidations now. A RESP2 client expects no push message
        // before its first confirmation. And the withheld reply of an `EXEC` may contain a value,
        // whose invalidation must not reach the client before that value.
        let expects_pushes = unconfirmed.was_subscribed || self.reply.protocol == Protocol::Resp3;
        let sends_invalidations = expects_pushes && !unconfirmed.has_transaction;
        loop {
            if withheld.len() > max_withheld || !self.session.refresh_user() {
                return Err(missed());
            }
            self.session
                .charge_memory(withheld.allocated_bytes())
                .map_err(|_| io::ErrorKind::OutOfMemory)?;
            self.reply.begin(usize::MAX);
            if sends_invalidations {
                self.session.client().invalidations.write(true, &mut self.reply);
            }
            self.write_reply().await?;
            // Yield, because a flood of messages would otherwise monopolise the thread.
            tokio::task::yield_now().await;
            let (_, client, subscriptions) = self.session.push_sources();
            let reply = &mut self.reply;
            let pushed = poll_fn(|context| {
                let buffers = [&mut *reply, &mut *withheld];
                match subscriptions.poll_partition(context, unconfirmed, buffers, MAX_UNSENT_BYTES)
                {
                    Poll::Pending if sends_invalidations => {
                        client.invalidations.poll_any(context).map(Ok)
                    }
                    sorted => sorted,
                }
            });
            tokio::select! {
                biased;
                () = &mut settled => return Ok(()),
                pushed = pushed => pushed?,
            }
        }
    }
}

/// What has woken an idle connection.
enum ConnectionEvent {
    /// Input has arrived.
    Input,
    /// A push message has arrived, such as a published message or an invalidation.
    Message,
    /// The client has closed the connection, a time limit has passed, or the user was deleted.
    End,
}

/// Why [`Connection::execute`] has returned.
enum BatchEnd {
    /// No complete command is left in the input.
    Drained,
    /// The replies must be sent before more commands run.
    RepliesFull,
    /// The connection has used up its time slice, and must let others run.
    Yield,
    /// The current command has to wait. The number is its size in the read buffer, where it stays.
    Waiting(Step, usize),
    /// The connection closes once the replies are sent.
    Close,
}

/// Returns true if the replies have to be sent before another command runs.
#[inline]
fn are_replies_full(session: &Session, reply: &ReplyBuffer) -> bool {
    reply.len() + session.outbox().memory_bytes() > MAX_UNSENT_BYTES
        || session.writes().pending() > MAX_PENDING_WRITES
}

/// Lets the tasks run that are ready on this thread now. Unlike tokio's `yield_now`, this does not
/// also poll the sockets for further input.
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

/// Runs `step` of a command that has `size` bytes, in `block_in_place` if the command is large.
#[inline]
fn block_in_place_if_large<R>(size: usize, step: impl FnOnce() -> R) -> R {
    if size > LARGE_COMMAND_BYTES { block_in_place(step) } else { step() }
}

/// Offers the complete commands in `input` to a pipeline, until it refuses one.
fn gather(pipeline: &mut Pipeline, session: &Session, parser: &mut Parser, mut input: &[u8]) {
    // Parse as authenticated, because the pipeline's first command has passed its checks.
    while let Ok(ParseStep { used, outcome: ParseOutcome::Command }) = parser.advance(input, true) {
        let (bytes, rest) = input.split_at(used);
        if !pipeline.offer(session, ReceivedCommand { args: parser.args(bytes), bytes }) {
            return;
        }
        input = rest;
    }
    // The rest of the input is parsed again later, and a protocol error is reported then.
    parser.restart();
}

/// Parses the command at the beginning of `input` once more.
fn first_command<'a>(parser: &'a mut Parser, input: &'a [u8]) -> Args<'a> {
    parser.advance(input, true).expect("the command was parsed before");
    parser.args(input)
}

// Writing replies.
//
// Some clients read no reply until they have written their entire pipeline. If the server stopped
// reading while its own write is blocked, both would wait for ever. So a blocked write keeps
// buffering input, without executing it.

/// The progress of one call of [`Connection::write_reply`].
#[derive(Default)]
struct BlockedWrite {
    stall: StallTimer,
    /// The time since which the socket has accepted no bytes.
    blocked: Option<Instant>,
    has_input_ended: bool,
}

// Reading input.

/// Bytes of buffered, unexecuted input at which a client is disconnected: 1 GiB, as in Redis.
const MAX_READ_AHEAD: usize = 1 << 30;

/// Bytes that a blocked connection may always buffer, however small the budget for clients is.
const MIN_READ_AHEAD: usize = 1 << 20;

/// Bytes to reserve for a read, unless the previous read filled its buffer.
const FIRST_READ: usize = 16 * 1024;
/// Bytes to reserve for a read if the previous one filled its buffer.
const LARGE_READ: usize = 64 * 1024;
/// Maximum size of the unexecuted input that a waiting connection copies into a small allocation,
/// so that it can release its read buffer.
const MAX_COPIED: usize = 512;

/// Bytes that must be transferred to restart a [`StallTimer`]. Without a minimum, a client could
/// keep a large buffer for ever by trickling single bytes.
const MIN_PROGRESS_BYTES: usize = 64 * 1024;

/// Returns how many bytes of further commands a waiting connection buffers. Beyond that it stops
/// reading, so that TCP slows the client down.
fn read_ahead(server: &ServerState) -> usize {
    let reserved = server.node().memory().reserved_for_clients.unwrap_or(u64::MAX);
    MAX_READ_AHEAD.min(reserved as usize) / 8
}

/// Returns true if a blocked connection may buffer more input. During `CLIENT PAUSE`, for example,
/// many connections block at once, and they must stop reading before they exhaust the budget and
/// get disconnected.
fn may_read_ahead(buffer: &ReadBuffer, server: &ServerState) -> bool {
    let memory = server.node().memory();
    let has_free_budget = memory.reserved_for_clients.is_none_or(|all| memory.clients < all / 2);
    has_free_budget && buffer.unread().len() < read_ahead(server)
}

/// Resolves when the client has closed the connection, or exceeds the memory budget. Input that
/// arrives meanwhile is buffered.
async fn hung_up(
    stream: &mut Socket,
    buffer: &mut ReadBuffer,
    client: &ClientInfo,
    server: &ServerState,
) -> io::Error {
    let before = buffer.memory_bytes();
    let mut account = None;
    while buffer.unread().len() < MIN_READ_AHEAD || may_read_ahead(buffer, server) {
        match poll_fn(|context| poll_receive(stream, buffer, server.counters(), context)).await {
            Ok(0) => return io::ErrorKind::ConnectionAborted.into(),
            Err(error) => return error,
            Ok(_) => {}
        }
        // The waiting command has borrowed the session, and with it the connection's account in the
        // memory budget for clients. So count this input in a second account.
        let account = account.get_or_insert_with(|| client.open_account(server.node()));
        if let Err(error) = account.set_usage(buffer.memory_bytes().saturating_sub(before)) {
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
fn poll_receive(
    stream: &mut Socket,
    buffer: &mut ReadBuffer,
    counters: &ServerCounters,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    // An idle connection has no buffer, and takes one only once the socket is readable.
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

thread_local! {
    /// The buffer that was released last on this thread, for the next connection that reads. Almost
    /// all input is executed at once, and allocating a buffer per read would cost more than the
    /// commands. The buffer has at most [`LARGE_READ`] bytes.
    static REUSABLE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The input of a connection that has not been executed yet.
///
/// The buffer grows with the bytes that arrive, never with a length that a client announces. An
/// idle connection has no buffer at all.
///
/// Invariant: `start <= bytes.len()`.
#[derive(Default)]
struct ReadBuffer {
    bytes: Vec<u8>,
    /// Position of the first byte that has not been executed.
    start: usize,
    /// True if the last read filled the buffer, so that more input is probably waiting.
    filled: bool,
}

impl ReadBuffer {
    fn unread(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    fn is_empty(&self) -> bool {
        self.start == self.bytes.len()
    }

    fn memory_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    fn consume(&mut self, count: usize) {
        self.start += count;
        debug_assert!(self.start <= self.bytes.len(), "only received bytes are consumed");
    }

    /// Returns the buffer with free capacity for the next read.
    fn prepare_read(&mut self) -> &mut Vec<u8> {
        if self.bytes.capacity() < FIRST_READ {
            self.move_to(REUSABLE_BUFFER.take());
        }
        // Move the unread input to the front only now and then. Doing so for every read of a long
        // pipeline would take quadratic time.
        if self.start > self.unread().len() / 4 {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
        let read_size = if self.filled { LARGE_READ } else { FIRST_READ };
        let needed = self.bytes.len() + read_size;
        // Shrink a buffer that a burst has left much larger than its remaining input.
        if self.bytes.capacity() > 4 * needed.max(LARGE_READ) {
            self.bytes.shrink_to(needed);
        }
        if self.bytes.capacity() < needed {
            self.bytes.reserve(read_size);
        }
        &mut self.bytes
    }

    /// Records whether the last read filled the buffer.
    fn received(&mut self) {
        self.filled = self.bytes.len() == self.bytes.capacity();
    }

    /// Releases the buffer, unless much of its input has not been executed. A client that is
    /// blocked in `BRPOP jobs 0`, for example, keeps only the bytes of that command.
    fn release(&mut self) {
        let unread = self.unread().len();
        if unread > MAX_COPIED || self.bytes.capacity() == unread {
            return;
        }
        let mut bytes = self.move_to(Vec::with_capacity(unread));
        bytes.clear();
        // A larger buffer is freed. Otherwise one burst would occupy its memory for good.
        if (FIRST_READ..=LARGE_READ).contains(&bytes.capacity()) {
            REUSABLE_BUFFER.set(bytes);
        }
    }

    /// Copies the unexecuted input to `empty`, which becomes the buffer. Returns the old buffer.
    fn move_to(&mut self, mut empty: Vec<u8>) -> Vec<u8> {
        empty.extend_from_slice(self.unread());
        self.start = 0;
        std::mem::replace(&mut self.bytes, empty)
    }
}

/// The deadline for a client that is slow to read its replies, or to finish a request. It restarts
/// whenever [`MIN_PROGRESS_BYTES`] have been transferred.
#[derive(Default)]
struct StallTimer {
    moved: usize,
    deadline: Option<Instant>,
}

impl StallTimer {
    fn record_transfer(&mut self, bytes: usize) {
        self.moved += bytes;
        if self.moved >= MIN_PROGRESS_BYTES {
            *self = StallTimer::default();
        }
    }

    /// Returns the deadline. The first call after enough progress sets it to `limit` from now.
    fn deadline(&mut self, limit: Duration) -> Instant {
        *self.deadline.get_or_insert_with(|| Instant::now() + limit)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{FIRST_READ, MIN_PROGRESS_BYTES, ReadBuffer, StallTimer};

    #[test]
    fn memory_of_a_burst_is_released() {
        let mut read_buffer = ReadBuffer::default();
        for _ in 0..1000 {
            read_buffer.prepare_read().extend_from_slice(&[7; FIRST_READ]);
        }
        assert!(read_buffer.bytes.capacity() < 2 * 1000 * FIRST_READ + FIRST_READ);
        read_buffer.consume(read_buffer.unread().len() - 1);
        assert_eq!(read_buffer.prepare_read().len(), 1);
        assert!(read_buffer.bytes.capacity() <= 4 * FIRST_READ, "{}", read_buffer.bytes.capacity());
        read_buffer.consume(1);
        read_buffer.release();
        assert_eq!(read_buffer.bytes.capacity(), 0);
    }

    #[test]
    fn a_waiting_command_keeps_only_its_own_bytes() {
        let mut read_buffer = ReadBuffer::default();
        read_buffer.prepare_read().extend_from_slice(b"PING\r\nBRPOP jobs 0\r\n");
        read_buffer.consume(6);
        read_buffer.release();
        assert_eq!(read_buffer.memory_bytes(), "BRPOP jobs 0\r\n".len());
        read_buffer.prepare_read().extend_from_slice(b"QUIT\r\n");
        assert_eq!(read_buffer.unread(), b"BRPOP jobs 0\r\nQUIT\r\n");
    }

    #[test]
    fn a_released_buffer_is_reused() {
        let mut one = ReadBuffer::default();
        let mut other = ReadBuffer::default();
        one.prepare_read().extend_from_slice(b"PING\r\n");
        let buffer = one.bytes.as_ptr();
        one.release();
        assert_eq!(one.unread(), b"PING\r\n", "input that was not executed must stay");
        one.consume(6);
        one.release();
        assert!(one.is_empty());
        assert!(other.prepare_read().is_empty());
        assert_eq!(other.bytes.as_ptr(), buffer);
    }

    #[test]
    fn only_progress_extends_the_deadline() {
        let limit = Duration::from_secs(60);
        let mut stall = StallTimer::default();
        let first = stall.deadline(limit);
        stall.record_transfer(MIN_PROGRESS_BYTES - 1);
        assert_eq!(stall.deadline(2 * limit), first);
        stall.record_transfer(1);
        assert!(stall.deadline(2 * limit) > first);
    }
}
