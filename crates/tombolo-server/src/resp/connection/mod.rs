//! A client connection. It executes all commands that have arrived, waits once until their writes
//! are acknowledged, and sends all replies at once.

mod batching;

use std::{
    future::poll_fn,
    io,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::socket::Socket;

use super::{
    command::{self, Flow, Sequence, Slow},
    failure::Failure,
    parser::{Limits, Outcome, Parser},
    pending::PendingReplies,
    prefetch::UpcomingKeys,
    read_buffer::ReadBuffer,
    registry::ClientInfo,
    reply::Reply,
    session::Session,
    shared::{Counters, Shared},
    stall::Stall,
    wanted::Wanted,
};

/// Maximum bytes of unsent replies. Beyond this limit, replies are sent before further commands
/// run. So a client that does not read cannot fill the server's memory.
const REPLY_LIMIT: usize = 256 * 1024;
/// Maximum number of write replies that await acknowledgement, which bounds a connection's memory.
const PENDING_LIMIT: usize = 8 * 1024;
/// Commands of one connection that run before it yields to the others.
const TURN: usize = 512;
/// Bytes that a command may have beyond its longest value, for keys and further values.
const COMMAND_ROOM: usize = 192 << 20;

/// Time that a client has to read the last reply before its connection is closed.
const FAREWELL: Duration = Duration::from_secs(1);

pub(crate) struct Connection {
    stream: Socket,
    read_buffer: ReadBuffer,
    parser: Parser,
    session: Session,
    reply: Reply,
    pending: PendingReplies,
    /// Deadline for the rest of a partly received request.
    unfinished: Stall,
    /// Deadline for the authentication.
    login: Option<Instant>,
    /// Number of further commands for the leader that begin no sequence, because a sequence was
    /// refused.
    without_sequence: usize,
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

/// Bytes of further commands that a blocked connection reads, to find the end of its input.
const READ_AHEAD: usize = 1 << 20;
/// Interval at which a blocked connection with more input than that looks for its end.
const LOOK: Duration = Duration::from_millis(10);

/// Resolves when the client has closed the connection. Input that arrives meanwhile is buffered.
async fn hung_up(stream: &mut Socket, buffer: &mut ReadBuffer, counters: &Counters) {
    while buffer.unread().len() < READ_AHEAD {
        match poll_fn(|context| poll_receive(stream, buffer, counters, context)).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
    }
    while stream.tcp().ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        // Unread input keeps the socket ready, so sleep to avoid a busy loop.
        sleep(LOOK).await;
    }
}

/// Reads input into the buffer. Returns the number of bytes, which is 0 at the end of the input.
fn poll_receive(
    stream: &mut Socket,
    buffer: &mut ReadBuffer,
    counters: &Counters,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    // An idle connection holds no buffer: it is only taken once the socket is readable.
    let mut received = stream.poll_read_ready(context).map_ok(|()| 0);
    if let Poll::Ready(Ok(_)) = received {
        // A new future for each poll loses nothing, because reading keeps its state in the socket.
        received = pin!(stream.read_buf(buffer.make_room())).poll(context);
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

/// Next step after a batch of commands.
#[derive(PartialEq, Eq)]
enum Next {
    Read,
    End,
}

/// Reason why the execution of a batch ended.
enum BatchEnd {
    /// No complete command is left in the input.
    Drained,
    /// The replies have to be sent first.
    RepliesFull,
    /// Other connections should be served first.
    Yield,
    /// The last command has to wait.
    Slow(Slow),
    /// The last command has to travel to the leader, and more input follows. Has the sequence that
    /// the command begins, if it can begin one.
    ForLeader(Slow, Option<Box<Sequence>>),
    /// The connection closes once the replies are sent.
    Close,
}

impl Connection {
    pub(crate) fn new(stream: Socket, shared: Arc<Shared>, client: Arc<ClientInfo>) -> Connection {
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
            pending: PendingReplies::default(),
            unfinished: Stall::default(),
            login: None,
            without_sequence: 0,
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
                Event::Input if self.answer().await? == Next::End => return self.hang_up().await,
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
        if let Poll::Ready(received) = self.poll_receive(context) {
            let received = received?;
            self.unfinished.moved(received);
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
            && let Poll::Ready(arrived) = monitoring.poll_arrived(context)
        {
            return Poll::Ready(arrived.map(|()| Event::Message));
        }
        self.session.listening.poll_arrived(context).map_ok(|()| Event::Message)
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
            self.reply.release();
            if self.read_buffer.is_empty() {
                self.parser.release();
                self.pending.release();
            }
        }
        received
    }

    /// Executes every complete command that has arrived, and sends the replies.
    async fn answer(&mut self) -> io::Result<Next> {
        if self.session.tracking.is_some() {
            // Send pending invalidations first, so that the reply to a PING follows all earlier
            // ones.
            let listens = self.session.listening.is_subscribed();
            self.session.client.stale.write(listens, &mut self.reply);
        }
        // Next step of a command that has waited for the end of a pause.
        let mut left = None;
        loop {
            let end = match left.take().unwrap_or_else(|| self.execute()) {
                BatchEnd::Yield => {
                    tokio::task::yield_now().await;
                    continue;
                }
                BatchEnd::ForLeader(slow, sequence) => {
                    // Boxed, because this future is large and the leader's clients never need it.
                    if !Box::pin(self.batch_for_leader(&slow, sequence)).await {
                        left = self.finish(slow).await?;
                    }
                    continue;
                }
                BatchEnd::Slow(slow) => {
                    left = self.finish(slow).await?;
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
            self.send().await?;
            match end {
                BatchEnd::Drained => return Ok(Next::Read),
                BatchEnd::Close => return Ok(Next::End),
                _ => {}
            }
        }
    }

    /// Finishes a slow command. A blocking command is abandoned if its client disconnects. Returns
    /// the next step, or `None` to continue with the next command.
    async fn finish(&mut self, slow: Slow) -> io::Result<Option<BatchEnd>> {
        let waits = slow.waits();
        if waits {
            // Send the earlier replies first: the client may need them to produce what this command
            // waits for.
            self.send().await?;
        }
        let start = self.reply.len();
        // A blocking pop counts itself, once its first attempt has found nothing.
        let is_counted = !matches!(slow, Slow::Typed(_));
        let shared = Arc::clone(&self.session.shared);
        // Boxed, because this future is large and most connections never need it.
        let finished = Box::pin(command::finish(slow, &mut self.session, &mut self.reply));
        let flow = if waits {
            let blocked = async {
                let _blocked = is_counted.then(|| shared.blocked.enter());
                hung_up(&mut self.stream, &mut self.read_buffer, &shared.counters).await;
            };
            tokio::select! {
                // The command is polled first, so that it counts as blocked only once it has its
                // place in line.
                biased;
                flow = finished => flow,
                () = blocked => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        } else {
            finished.await
        };
        if let Flow::Slow(slow) = flow {
            return Ok(Some(BatchEnd::Slow(slow)));
        }
        if waits {
            // Restart the clock: time spent waiting for other nodes or clients is not the command's
            // run time.
            self.session.begin_batch();
        }
        self.session.ended_late([self.session.command]);
        self.session.count_batch(1);
        self.session.wanted.end(&mut self.reply, start);
        self.pending.note(&mut self.session, start, &self.reply);
        Ok(matches!(flow, Flow::Close).then_some(BatchEnd::Close))
    }

    /// Executes commands until the input is drained or something has to be awaited. Never waits
    /// itself.
    fn execute(&mut self) -> BatchEnd {
        if !self.session.follows_user() {
            return BatchEnd::Close;
        }
        self.session.begin_batch();
        let mut executed = 0;
        // Number of upcoming commands whose records are already prefetched.
        let mut fetched = 0;
        let end = loop {
            if self.reply.len() > REPLY_LIMIT || self.pending.len() > PENDING_LIMIT {
                break BatchEnd::RepliesFull;
            }
            if executed == TURN {
                break BatchEnd::Yield;
            }
            if fetched == 0 {
                fetched = self.fetch_ahead();
            }
            if let Some(end) = self.execute_one() {
                break end;
            }
            fetched = fetched.saturating_sub(1);
            executed += 1;
        };
        if executed > 0 {
            self.session.client.touch(self.session.command);
            self.session.count_batch(executed);
        }
        end
    }

    /// Prefetches the records of the next commands if there are several. Returns their number.
    fn fetch_ahead(&self) -> usize {
        // Skip the prefetch inside a long command, which would be rescanned for every part that
        // arrives.
        if self.parser.is_inside() {
            return 0;
        }
        let input = self.read_buffer.unread();
        let ahead = UpcomingKeys::scan(input);
        let keys = ahead.keys(input);
        let count = keys.len();
        // Prefetching pays off only if several lookups can overlap.
        if count > 1 {
            self.session.table.prefetch(keys);
        }
        count
    }

    fn execute_one(&mut self) -> Option<BatchEnd> {
        let Connection { read_buffer, parser, session, reply, pending, .. } = self;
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
                command::refuse_unread(session, &Failure::RequestTooLarge { size, limit }, reply);
                None
            }
            Outcome::Command => {
                let start = reply.len();
                session.wanted.begin();
                let flow = command::execute(session, parser.args(input), reply);
                if !matches!(flow, Flow::Slow(_)) {
                    session.wanted.end(reply, start);
                }
                pending.note(session, start, reply);
                if let Flow::Slow(slow) = flow {
                    // Time spent waiting for other nodes or clients does not belong in the slow
                    // log.
                    session.goes_on(parser.args(input), !slow.waits() && !slow.is_for_leader());
                    // CLIENT REPLY applies to each command separately, so it rules out batches.
                    let has_more = advance.used < input.len() && session.wanted == Wanted::All;
                    Some(if has_more && slow.is_for_leader() {
                        let sequence = Sequence::begin(session, parser.args(input));
                        BatchEnd::ForLeader(slow, sequence.map(Box::new))
                    } else {
                        BatchEnd::Slow(slow)
                    })
                } else {
                    session.ended(parser.args(input), advance.used == input.len());
                    matches!(flow, Flow::Close).then_some(BatchEnd::Close)
                }
            }
        };
        read_buffer.consume(advance.used);
        end
    }

    /// Sends all replies and pending push messages. Replies to writes first wait for their
    /// acknowledgements.
    async fn send(&mut self) -> io::Result<()> {
        if self.pending.len() > 0 {
            self.await_acknowledgements().await;
            self.pending.clear();
        }
        // As in Redis, a write's notifications are on their way before its client gets the reply.
        self.session.tell_of_writes();
        // The replies may confirm subscriptions, which the other nodes must know by then.
        self.session.listening.settled().await;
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
        let mut rest = self.reply.bytes();
        let mut stall = Stall::default();
        loop {
            // TLS may still buffer written data, so flush after the last byte.
            let written = if rest.is_empty() {
                self.stream.try_flush().map(|()| 0)
            } else {
                self.stream.try_write(rest)
            };
            match written {
                Ok(_) if rest.is_empty() => break,
                Ok(written) => {
                    rest = &rest[written..];
                    stall.moved(written);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let deadline = stall.deadline(self.session.shared.settings.stall_timeout);
                    tokio::select! {
                        writable = timeout_at(deadline, self.stream.writable()) => writable
                            .map_err(|_| io::Error::other("the client reads no replies"))??,
                        // A subscriber that does not read is disconnected as soon as its queue
                        // overflows.
                        error = self.session.listening.cut_off() => return Err(error),
                    }
                }
                Err(error) => return Err(error),
            }
        }
        let counters = &self.session.shared.counters;
        counters.sent_bytes.fetch_add(self.reply.len() as u64, Ordering::Relaxed);
        // The buffer doubles as it grows, so a normal batch can leave it at twice the limit.
        self.reply.sent(2 * REPLY_LIMIT);
        Ok(())
    }

    /// Waits until all writes of the batch are acknowledged. Acknowledgements are cumulative, so it
    /// is enough to wait for the latest write to each table.
    async fn await_acknowledgements(&mut self) {
        let settings = &self.session.shared.settings;
        let ack = settings.ack;
        let began = Instant::now();
        let deadline = began + settings.ack_timeout;
        let mut all = true;
        while let Some((table, receipt)) = self.session.next_awaited() {
            let left = deadline.saturating_duration_since(Instant::now());
            // Past the deadline `left` is zero. The call then only tests the remaining tables.
            all &= table.acknowledged(receipt, ack, left).await.is_ok();
        }
        self.session.shared.settings.ack_latencies.add(began.elapsed());
        if !all {
            self.pending.refuse_unacknowledged(&self.session, &mut self.reply).await;
        }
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
