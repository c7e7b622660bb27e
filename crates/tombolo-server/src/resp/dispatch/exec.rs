//! Executes `EXEC`.
//!
//! The queued data commands run together as one transaction, in one *call*, the request that a
//! `Pipeline` sends to the leader. The queued server commands, such as `PUBLISH`, run on this node
//! afterwards, while the reply is assembled in the order of the queue.
//!
//! No transaction spans two tables. Suppose that a client queues `SET a 1`, `SELECT 1`, `SET b 2`.
//! The first table's commands form the *first part*, and `SET b 2` a *later part*. Each later part
//! is a call of its own, which runs when the reply reaches the part's first command. So each part
//! is atomic, but the transaction as a whole is not. The commands behind `MOVE`, `COPY … DB` and
//! `FLUSHALL` also start a later part, because those three use several tables.
//!
//! Invariant: only the first part is checked against the watched keys, so a part that writes to a
//! watched table is always made the first. If that is impossible, `EXEC` fails before it writes.

use std::collections::{HashSet, VecDeque};
use std::mem::take;

use tombolo_node::{KeyWatch, RawTable};
use tombolo_redis::protocol::{Args, Failure, Protocol, ReplyBuffer};
use tombolo_redis::spec::{self, CommandResult, FLUSHES, Spec, WRITE};
use tombolo_redis::{Call, CallHeader, CallResponse, CommandOutcome, SideEffects};

use super::pipeline::CallResults;
use super::{check, reads_strict_table, replace_if_failed};
use crate::resp::commands::entry::Handler;
use crate::resp::commands::handler_of;
use crate::resp::execute::{
    RunLength, ScriptKeyWatches, WaiterBackoff, catch_up, execute_long, forward_call,
    parse_call_result, read, relay_reply, script_header, transfer, with_batch,
};
use crate::resp::scripts::{StoredScript, cache_script};
use crate::resp::session::Session;
use crate::resp::session::multi::{MultiQueue, QueuedCommand, WatchedKeys};

/// A transaction between the start of its `EXEC` and its reply.
pub(super) struct ExecState {
    queue: Box<MultiQueue>,
    watches: WatchedKeys,
    script_keys: ScriptKeyWatches,
    /// True if a watched key has changed, so that no command runs.
    is_aborted: bool,
}

impl ExecState {
    /// Takes the transaction out of the session. `EXEC` ends all watches, whether it succeeds or
    /// not.
    pub(super) fn take(session: &mut Session) -> ExecState {
        let (queue, watches) = session.take_multi().expect("the dispatch has seen MULTI");
        ExecState { queue, watches, script_keys: ScriptKeyWatches::default(), is_aborted: false }
    }

    /// Wraps a later part of a transaction, such as the commands for a second table. That part runs
    /// like a transaction of its own, without watched keys.
    fn of_part(queue: MultiQueue) -> ExecState {
        ExecState {
            queue: Box::new(queue),
            watches: WatchedKeys::default(),
            script_keys: ScriptKeyWatches::default(),
            is_aborted: false,
        }
    }

    /// Runs a later part of a transaction, such as the commands for a second table. Returns the
    /// replies of its commands.
    async fn run_part(
        mut self,
        session: &mut Session,
        protocol: Protocol,
    ) -> Result<VecDeque<Vec<u8>>, Failure> {
        let mut length = if self.queue.is_long { RunLength::Long } else { RunLength::Short };
        let mut behind = WaiterBackoff::default();
        loop {
            let stored = self.begin(session).await?;
            let permissions = session.encoded_permissions();
            let header = script_header(
                session,
                protocol,
                &permissions,
                stored.iter().map(StoredScript::source),
            );
            let mut call =
                Call::new(&CallHeader { client: session.client_context(), ..header }.for_exec());
            call.push_raw(self.queue.data_commands.bytes());
            let table = session.table().clone();
            let result = match self.queue.writes {
                true => forward_call(session, &table, &call, length, &[])
                    .await
                    .map_err(|error| session.server().failure_of(error))?,
                false => read(session, &table, call, length).await?,
            };
            match parse_call_result(session, &result) {
                Ok(CallResponse { replies, side_effects }) => {
                    self.apply_side_effects(session, &side_effects).await;
                    let replied = replies.filter_map(|ended| match ended {
                        CommandOutcome::Replied(bytes) => Some(bytes.to_vec()),
                        CommandOutcome::WouldBlock => None,
                    });
                    return Ok(replied.collect());
                }
                Err(Failure::WaitersAhead) => behind.wait(session).await,
                Err(Failure::NeedsLongRun) if length == RunLength::Short => {
                    length = RunLength::Long
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Reverses [`ExecState::take`], so that `EXEC` can be attempted again.
    pub(super) fn restore_transaction(self, session: &mut Session) {
        session.restore_multi(self.queue, self.watches);
    }

    pub(super) fn queue(&self) -> &MultiQueue {
        &self.queue
    }

    /// Returns true if the transaction writes, has only data commands of one table, and watches no
    /// key.
    pub(super) fn is_plain(&self) -> bool {
        let MultiQueue { writes, has_error, order, .. } = &*self.queue;
        let is_data_command = order.iter().all(|(_, how)| matches!(how, QueuedCommand::First));
        *writes && !has_error && is_data_command && self.watches.tables().next().is_none()
    }

    /// Prepares to run the transaction's first part, which has the data commands of one table, and
    /// selects that table. Returns the scripts and libraries that the commands name. Fails with
    /// `EXECABORT` if the transaction must not run.
    pub(super) async fn begin(
        &mut self,
        session: &mut Session,
    ) -> Result<Vec<StoredScript>, Failure> {
        let ExecState { queue, watches, script_keys, .. } = self;
        // The queue was taken out of the session, so the memory budget for clients no longer counts
        // it. Count it here, together with the two copies that are about to be made.
        session.charge_memory(3 * queue.bytes + watches.memory_bytes())?;
        if queue.has_error {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Err(Failure::other(text));
        }
        if !queue.put_first(|table| watches.tables().any(|it| it.name() == table.name())) {
            return Err(Failure::other(
                "EXECABORT WATCH cannot guard a transaction that writes to two watched databases, \
                 or that writes after MOVE, COPY DB or FLUSHALL; nothing was written; split the \
                 transaction",
            ));
        }
        if let Some(target) = &queue.target {
            session.select(target.clone());
            // The table may have been dropped since the commands were queued.
            session.check_open()?;
        }
        for text in &queue.scripts {
            // A script that does not compile reports its error when it runs.
            let _ = cache_script(session, text).await;
        }
        let stored = prepare(session, queue, script_keys)?;
        session.charge_memory(
            queue.bytes + stored.iter().map(|it| it.source().text.len()).sum::<usize>(),
        )?;
        Ok(stored)
    }

    /// Checks the watched keys before a write to `table`. Keys in other tables are checked by the
    /// leaders of those tables now. Returns the watches on `table`, which its leader must check
    /// together with the write, or `None` if a key has already changed.
    pub(super) async fn watches_for(
        &self,
        session: &mut Session,
        table: &RawTable,
    ) -> Result<Option<Vec<&KeyWatch>>, Failure> {
        let watches = &self.watches;
        if watches.have_changed() {
            return Ok(None);
        }
        for other in watches.tables().filter(|other| other.name() != table.name()) {
            if !catch_up(session, other, &watches.of(other)).await? {
                return Ok(None);
            }
        }
        Ok(Some(watches.of(table)))
    }

    /// Returns true if no watched key has changed. A read-only transaction calls this after its
    /// reads, so `true` proves that the keys were also unchanged during the reads.
    pub(super) async fn watches_are_unchanged(
        &self,
        session: &mut Session,
    ) -> Result<bool, Failure> {
        for table in self.watches.tables() {
            session.pass_barrier(table).await?;
        }
        Ok(!self.watches.have_changed())
    }

    /// Notes that a watched key has changed.
    pub(super) fn abort(&mut self) {
        self.is_aborted = true;
    }

    /// For `CLIENT TRACKING`, registers the keys that the transaction's scripts have read. Then
    /// publishes the messages that the scripts have sent with `PUBLISH`.
    pub(super) async fn apply_side_effects(
        &mut self,
        session: &mut Session,
        side_effects: &SideEffects,
    ) {
        // The keys are tracked in the transaction's table, which is still selected.
        take(&mut self.script_keys).track(session, side_effects);
        session.flush_outbox().await;
    }

    /// Writes the reply of `EXEC`, once the data commands of the first table have run. `results`
    /// begins with their replies, or with the failure of the entire transaction.
    ///
    /// The other queued commands run now, each when its reply is due: server commands such as
    /// `PUBLISH`, and the later parts, such as the commands for other tables.
    pub(super) async fn end(
        self,
        session: &mut Session,
        results: &mut CallResults<'_>,
        reply: &mut ReplyBuffer,
    ) -> CommandResult {
        let MultiQueue { original_table, order, later, .. } = *self.queue;
        session.select(original_table);
        results.check()?;
        if self.is_aborted {
            reply.null_array();
            return Ok(());
        }
        let own = session.command();
        let start = reply.len();
        reply.array(order.len());
        let mut remaining_parts = later.into_iter();
        let mut parts = Vec::new();
        for (spec, how) in order {
            session.set_command(Some(spec));
            session.meter_mut().count(spec);
            match how {
                QueuedCommand::First => {
                    match results.take() {
                        Some(replied) => relay_reply(session, spec, replied, reply),
                        None => reply.null(),
                    }
                    continue;
                }
                QueuedCommand::Later(index) => {
                    if let Some(part) =
                        (index == parts.len()).then(|| remaining_parts.next()).flatten()
                    {
                        let limit = session.server().settings().max_reply;
                        let part = ExecState::of_part(part);
                        let results = match reply.len() - start > limit {
                            true => Err(Failure::ReplyTooLarge(limit)),
                            false => Box::pin(part.run_part(session, reply.protocol)).await,
                        };
                        parts.push(results.map_err(|failure| failure.to_string()));
                    }
                    match &mut parts[index] {
                        Ok(replies) => relay_reply(
                            session,
                            spec,
                            &replies.pop_front().unwrap_or_default(),
                            reply,
                        ),
                        Err(error) => {
                            relay_reply(session, spec, format!("-{error}\r\n").as_bytes(), reply)
                        }
                    }
                }
                QueuedCommand::Alone(command) => {
                    execute_server_command(session, command.args(), start, reply).await
                }
            }
            session.charge_memory(reply.allocated_bytes())?;
            session.read_clock();
            session.yield_turn().await;
        }
        session.set_command(own);
        Ok(())
    }
}

/// Does what must precede the data commands of a transaction: registers their keys for
/// `CLIENT TRACKING`, and invalidates all client-side caches if one of them is a flush. Returns the
/// scripts and libraries that the commands name.
fn prepare(
    session: &mut Session,
    queue: &MultiQueue,
    script_keys: &mut ScriptKeyWatches,
) -> Result<Vec<StoredScript>, Failure> {
    let mut names = HashSet::new();
    let mut stored = Vec::new();
    let is_plain = |spec: &Spec| !spec.has(FLUSHES) && !matches!(spec.run, spec::Run::Script(_));
    if session.tracking().is_none() && queue.data_specs().all(is_plain) {
        return Ok(stored);
    }
    queue.each_data_command(|spec, args| {
        let is_script = matches!(spec.run, spec::Run::Script(_));
        if spec.has(FLUSHES) {
            session.server().notifier().invalidate_for_flush(session.table());
        }
        if let Some(tracking) = session.tracking_mut() {
            tracking.record_keys(spec, args);
        }
        if is_script
            && let Some(text) = StoredScript::named_by(session.server(), spec, args)
            && names.insert((args.at(1).to_ascii_lowercase(), text.source().is_library))
        {
            stored.push(text);
        }
        script_keys.add(session, spec, args)
    })?;
    Ok(stored)
}

/// Executes a queued command that runs by itself, outside the transaction of any one table, such as
/// `PUBLISH` or `MOVE`. The reply of `EXEC` begins at the offset `transaction_start`.
async fn execute_server_command(
    session: &mut Session,
    args: Args<'_>,
    transaction_start: usize,
    reply: &mut ReplyBuffer,
) {
    let spec = session.spec();
    let limit = session.server().settings().max_reply;
    let start = reply.begin(session.server().max_server_reply());
    let done = async {
        if start - transaction_start > limit {
            return Err(Failure::ReplyTooLarge(limit));
        }
        check(session, spec, args, reply.protocol)?;
        if reads_strict_table(session, spec, args) {
            session.pass_barrier(&session.table().clone()).await?;
        }
        match handler_of(spec) {
            Handler::Now(run) => run(session, args, reply),
            Handler::Later(run) | Handler::Waits(run) => run(session, args, reply).await,
            Handler::Data if spec.has(WRITE) => Box::pin(transfer(session, args, reply)).await,
            Handler::Data => {
                let executed = with_batch(session, reply.protocol, |session, batch| {
                    batch.execute(session, spec, None, args, reply)
                });
                match executed {
                    Err(failure) if failure.needs_long_run() => {
                        execute_long(session, args, reply).await.map(drop)
                    }
                    executed => executed.map(drop),
                }
            }
            Handler::Multi | Handler::Exec => unreachable!("MULTI and EXEC are never queued"),
        }
    };
    let done = done.await;
    // The confirmation of a queued `SUBSCRIBE` is inside the reply of `EXEC`. So that entire reply
    // must wait until the other nodes know the subscription.
    session.subscriptions_mut().withhold_from(transaction_start);
    replace_if_failed(session, done, start, reply);
}
