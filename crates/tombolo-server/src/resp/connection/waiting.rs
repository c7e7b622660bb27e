//! The rest of a command that has to wait: for a pause, for the leader, or for an element.
//!
//! The command stays at the front of the read buffer until it has ended. Only a blocking
//! command is copied.

use std::future::{poll_fn, ready};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;

use tokio::io::AsyncWriteExt;
use tombolo_redis::protocol::{Advance, Args, Command, Failure, Outcome, Parser};
use tombolo_redis::spec::Done;
use tombolo_redis::{Answer, Yields};

use super::Connection;
use super::input::hung_up;
use crate::resp::commands::row::AsyncHandler;
use crate::resp::data::{
    BlockedCommand, RunLength, WaiterBackoff, execute_long, parse_call_result,
};
use crate::resp::dispatch;
use crate::resp::dispatch::{CallOutcome, CallResults, Pipeline, ReceivedCommand, Step};
use crate::resp::session::Session;
use crate::resp::shared::BlockedClients;

/// Bytes of input behind a command that may travel with it. The read buffer can have far more.
const MAX_GATHERED_BYTES: usize = 256 << 10;
/// Bytes of that input for which a pipeline reserves memory at once. Not all of it may join.
const PREALLOCATED_BYTES: usize = 16 << 10;

impl Connection {
    /// Takes the current command from `step` to its end, and consumes its `size` bytes.
    ///
    /// This future is moved to the heap for every wait, such as that of each `BRPOP`. So the steps
    /// that need large futures have boxes of their own.
    pub(super) async fn finish(&mut self, mut step: Step, size: usize) -> io::Result<()> {
        // The time of the earlier commands ends here.
        self.session.meter.read_clock(&self.session.server.statistics);
        let mut pop = None;
        let mut blocked = None;
        let mut behind = WaiterBackoff::default();
        loop {
            if !matches!(step, Step::Done) && self.may_be_stale() {
                Box::pin(self.wait_out_process_pause()).await?;
            }
            let args = self.parser.args(self.read_buffer.unread());
            // A blocking command joins the line before it asks the leader, so it misses no element
            // that comes while the answer is on its way.
            if matches!(step, Step::Call | Step::NoElement | Step::BehindWaiters)
                && pop.is_none()
                && let Ok(Some(wait)) = self.session.spec().wait(args)
            {
                let joined = BlockedCommand::join(&mut self.session, wait, args)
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
                (Step::Long, _) if self.session.queue.is_some() => {
                    match Box::pin(self.forward(size, RunLength::Long)).await {
                        Step::Done => return Ok(()),
                        step => step,
                    }
                }
                (Step::Congested, _) => {
                    self.session.table.decongested().await;
                    self.retry(!self.session.table.is_paused())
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
                    let start = self.reply.begin(self.session.server.max_server_reply());
                    let args = self.parser.args(self.read_buffer.unread());
                    let done = run(&mut self.session, args, &mut self.reply).await;
                    self.finish_attempt(done, start)
                }
                (Step::Waits(run), _) => Box::pin(self.run_unless_disconnected(run)).await?,
            };
        }
        if self.session.export.chunks.is_some() {
            Box::pin(self.send_export()).await?;
        }
        self.end(size, true);
        Ok(())
    }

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

    /// Sends the file if SYNC has begun one, with nothing in between. The connection closes then.
    async fn send_export(&mut self) -> io::Result<()> {
        let Some(mut chunks) = self.session.export.chunks.take() else { return Ok(()) };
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
        self.session.meter.restart();
        self.session.closes = true;
        // Clients look for the mark at the very end, so no push message may follow it.
        self.stream.shutdown().await
    }

    fn finish_attempt(&mut self, done: Done, start: usize) -> Step {
        dispatch::finish_attempt(
            &mut self.session,
            done.map(|()| Step::Done),
            start,
            &mut self.reply,
        )
    }

    /// Counts the current command, and consumes it.
    fn end(&mut self, size: usize, is_last: bool) {
        let Connection { session, parser, read_buffer, .. } = self;
        dispatch::record_command(session, || first_command(parser, read_buffer.unread()), is_last);
        self.read_buffer.consume(size);
        self.pinned = None;
        self.session.ticket = None;
        self.session.yields = Yields::ToAll;
        if is_last {
            self.session.touch();
            self.session.meter.report(&self.session.server.counters);
        }
    }

    fn retry(&mut self, has_turn: bool) -> Step {
        let received = self.parser.args(self.read_buffer.unread());
        let args = self.pinned.as_deref().map_or(received, Command::args);
        dispatch::retry(&mut self.session, args, has_turn, &mut self.reply)
    }

    /// Selects the connection's database number again, and begins the current command anew.
    async fn after_following(&mut self) -> io::Result<Step> {
        let followed = self.session.follow_number().await;
        if self.session.closes || !self.session.refresh_user() {
            return Err(io::Error::other("the selected database is another table now"));
        }
        self.session.meter.restart();
        if let Err(failure) = followed {
            dispatch::refuse_unread(&mut self.session, failure, &mut self.reply);
            return Ok(Step::Done);
        }
        let args = self.parser.args(self.read_buffer.unread());
        Ok(dispatch::begin(&mut self.session, args, &mut self.reply))
    }

    async fn after_barrier(&mut self) -> Step {
        // The session keeps the result, and the next attempt reports a failure.
        let _ = self.session.pass_barrier(&self.session.table.clone()).await;
        // The way to the leader is not the command's run time.
        self.session.meter.restart();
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

    async fn after_arrival(
        &mut self,
        pop: &mut BlockedCommand,
        blocked: &mut Option<BlockedClients>,
    ) -> io::Result<Step> {
        // From now on, `close_renumbered` sees that the client is blocked.
        if self.session.has_moved() {
            return Err(io::Error::other("the selected database is another table now"));
        }
        pop.keep_ticket(self.session.ticket);
        let woken = self.block(pin!(pop.wait()), blocked).await?;
        if let Ok(true) = woken {
            self.check_connected().await?;
            pop.begin_attempt();
            return Ok(self.retry(false));
        }
        let start = self.reply.begin(usize::MAX);
        // Redis answers every blocking command that has timed out with a null array, even BLMOVE.
        let done = woken.map(|_| self.reply.null_array());
        Ok(self.finish_attempt(done, start))
    }

    /// Fails if the client has left. An element that has come meanwhile must stay in its list.
    async fn check_connected(&mut self) -> io::Result<()> {
        let Connection { stream, read_buffer, session, .. } = self;
        let Session { client, server, .. } = session;
        tokio::select! {
            biased;
            error = hung_up(stream, read_buffer, client, server) => Err(error),
            () = ready(()) => Ok(()),
        }
    }

    /// Waits for something that other clients have to do. Fails if the client leaves meanwhile.
    async fn block<T>(
        &mut self,
        mut until: Pin<&mut impl Future<Output = T>>,
        blocked: &mut Option<BlockedClients>,
    ) -> io::Result<T> {
        let result = loop {
            // The client may need the earlier replies to produce what this command waits for.
            self.send().await?;
            self.session.barrier.expire();
            let Connection { stream, read_buffer, session, reply, .. } = self;
            let Session { server, client, subscriptions, .. } = session;
            let left = async {
                blocked.get_or_insert_with(|| server.blocked.enter());
                hung_up(stream, read_buffer, client, server).await
            };
            let pushed = poll_fn(|context| match client.invalidations.poll_any(context) {
                Poll::Ready(()) => Poll::Ready(Ok(())),
                Poll::Pending => subscriptions.poll_write(context, reply),
            });
            tokio::select! {
                // Polled first, so that the client counts as blocked only once it has its place in
                // line.
                biased;
                result = &mut until => break result,
                error = left => return Err(error),
                pushed = pushed => pushed?,
            }
        };
        // The writes before the element are invalidated before the reply.
        self.session.write_invalidations(&mut self.reply);
        self.session.meter.restart();
        self.charge_memory()?;
        if self.may_be_stale() {
            Box::pin(self.wait_out_process_pause()).await?;
        }
        Ok(result)
    }

    /// Runs a command that waits for as long as the client likes. Fails if the client leaves.
    async fn run_unless_disconnected(&mut self, run: AsyncHandler) -> io::Result<Step> {
        self.send().await?;
        self.session.barrier.expire();
        let Connection { stream, read_buffer, parser, session, reply, .. } = self;
        let command: Command = parser.args(read_buffer.unread()).from(0).collect();
        let server = Arc::clone(&session.server);
        let client = Arc::clone(&session.client);
        let _blocked = server.blocked.enter();
        let start = reply.begin(server.max_server_reply());
        let done = tokio::select! {
            biased;
            done = run(session, command.args(), reply) => done,
            error = hung_up(stream, read_buffer, &client, &server) => return Err(error),
        };
        self.session.meter.restart();
        Ok(self.finish_attempt(done, start))
    }

    /// Sends the current command to the leader, with those behind it that may join. If the result
    /// is [`Step::Done`], all commands that have run are consumed.
    ///
    /// Nothing interrupts this wait: a pop that is on its way gets its element, as on Redis.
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
        // The way to the leader is not the commands' run time.
        self.session.meter.restart();
        let failure = match sent {
            CallOutcome::Replied(result) => match parse_call_result(&mut self.session, &result) {
                Ok(result) => {
                    pipeline.apply_notes(&mut self.session, &result.notes).await;
                    return self
                        .end_forwarded_commands(
                            pipeline,
                            CallResults::Replies(result.replies.peekable()),
                        )
                        .await;
                }
                Err(failure) if failure.asks_for_long_run() && length == RunLength::Short => {
                    pipeline.restore_transaction(&mut self.session);
                    self.parse_again();
                    return Step::Long;
                }
                Err(Failure::Behind) => {
                    pipeline.restore_transaction(&mut self.session);
                    self.parse_again();
                    return Step::BehindWaiters;
                }
                // The commands behind the one that failed have not run, and may still succeed.
                Err(failure) if Answer::has_failed(&result) => {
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
    pub(super) fn parse_again(&mut self) -> usize {
        let advance = self.parser.advance(self.read_buffer.unread(), true);
        advance.expect("the command was parsed before").used
    }

    /// Lets the commands of a pipeline that has had no effect travel alone. Each may still succeed,
    /// for example a delete while the memory is full.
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

    /// Ends the first commands in the read buffer. `ran` has the results of those on data.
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
                assert!(self.session.queue.is_none(), "a transaction travels with its EXEC");
                return Step::Done;
            }
        }
    }
}

/// Offers the complete commands in `input` to a pipeline, until it refuses one.
fn gather(pipeline: &mut Pipeline, session: &Session, parser: &mut Parser, mut input: &[u8]) {
    // Parse as authenticated, because the pipeline's first command has passed its checks.
    while let Ok(Advance { used, outcome: Outcome::Command }) = parser.advance(input, true) {
        let (bytes, rest) = input.split_at(used);
        if !pipeline.offer(session, ReceivedCommand { args: parser.args(bytes), bytes }) {
            return;
        }
        input = rest;
    }
    // The rest is parsed again in its turn, and an error is reported then.
    parser.restart();
}

/// Parses the command at the beginning of `input` once more.
fn first_command<'a>(parser: &'a mut Parser, input: &'a [u8]) -> Args<'a> {
    parser.advance(input, true).expect("the command was parsed before");
    parser.args(input)
}
