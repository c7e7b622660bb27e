//! The [`Executor`], which runs one command, or a script and the commands that it calls.
//!
//! For example, `RPUSH jobs a` passes through these functions:
//!
//! 1. [`Executor::execute`] if it is the only command of its transaction, or `Executor::run` if it
//!    is part of a script, or of a *call* (commands that were encoded together, usually for the
//!    leader). Only `run` needs to undo the writes of a failed command; after `execute` fails, the
//!    caller drops the transaction.
//! 2. `run_without_rollback` charges the arguments to the meter. Afterwards it checks that neither
//!    the meter nor the size limit of the reply has cut the command short.
//! 3. `call_with_client_context`, but only for a write, and only while keyspace notifications are
//!    enabled or clients are blocked. It lets blocked clients go first, and completes the
//!    notifications.
//! 4. `call` runs the function in the command's [`Spec`].
//!
//! `EVAL` takes the same way to `script`, and each `redis.call` comes back to step 1 through
//! `run_for_script`.
//!
//! # Short and long runs
//!
//! A slow command must not stall the other clients of its thread. So the transaction has a
//! [`Meter`], which counts work against an allowance. A command first gets a *short run*, with a
//! fixed allowance of about two milliseconds. If that is not enough, the command fails with
//! [`Failure::NeedsLongRun`], and the server repeats it as a *long run* on a thread that may block.
//! The allowance of a long run is proportional to the size of the request and of its keys.
//!
//! When the allowance is used up, the meter *halts*: keys then look missing, and the command's
//! result must be discarded. In a long run the meter also has a *supervisor*, through which the
//! node grants memory, and can cancel the command.
//!
//! # Blocked clients
//!
//! A client that is blocked in a command such as `BLPOP` has a *ticket* in a *wait queue* of each
//! of its keys. The ticket's *rank* is its position in the order of arrival. A write that would
//! take an element from such a key must let the earlier clients go first. `wait_queues.rs` has the
//! details.
//!
//! # Side effects
//!
//! A *side effect* is what the client's node must do for a command, besides sending its reply. The
//! executor may run on the leader, and its transaction may still be undone. So it must not send
//! messages or update statistics itself. For example, a script calls `PUBLISH` and then fails: no
//! subscriber may get that message. The executor collects such effects in [`SideEffects`], which
//! return to the client's node with the replies. That node performs them after the commit.
//!
//! # Keyspace notifications
//!
//! The executor completes the keyspace notifications of a command, so that they match those of
//! Redis. A command only *announces* what it has done: it adds an event to its transaction. For
//! example, `LPOP jobs` announces `lpop`. If that was the list's last element, Redis also sends
//! `del`, and a push to a missing key first sends `new`. To keep such cases out of every command,
//! the executor records the type of each key before the command, in [`KeysBeforeCommand`].
//! Afterwards it compares the types, and adds the events `new`, `overwritten`, `type_changed` and
//! `del` where Redis has them.
//!
//! Each event has a class, which is its letter in Redis's setting `notify-keyspace-events`: for
//! example `g` for generic events, `$` for strings and `n` for new keys. The events are replicated
//! with the transaction's writes, so subscribers on every node get them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tombolo_data::{
    Announcement, CollectionType, HaltReason, Meter, Transaction, TransactionError,
};

use super::header::{
    CallHeader, ClientContext, NotificationMode, ScriptSource, WaitTicket, YieldPolicy,
};
use super::wait_queues::{QueuesAhead, WaitQueues};
use crate::acl::{Denied, Request, User};
use crate::command_table::CommandTable;
use crate::commands::{check_publish, count_available, parse_database, pong};
use crate::lua::{self, CallKind, Script, ScriptText};
use crate::protocol::{Args, Failure, ReplyBuffer, parse_i64};
use crate::spec::{CommandResult, Executed, Group, READ, REMOVES, Run, ScriptKind, Spec, WRITE};

/// Maximum number of ACL denials that one executor records for `ACL LOG`.
const MAX_DENIALS: usize = 16;
/// A command counts once against `CallHeader::monitor_limit`, and once more for every 4 KiB of its
/// arguments. So the limit also bounds the memory for `MONITOR`.
const MONITOR_BYTES_PER_COMMAND: usize = 4096;

/// Maximum number of keys of one command that are prefetched into the CPU cache.
const MAX_PREFETCHED_KEYS: usize = 256;

/// Units of work that are charged to the transaction's [`Meter`] for each argument of a command.
const WORK_PER_ARG: u64 = 8;

/// A slow command is repeated with a work limit that grows with the number of *items* that it works
/// on, such as keys and elements. Each argument counts as one item, and the command itself as this
/// many more.
const BASE_ITEMS_PER_COMMAND: usize = 4;

/// Returns the error of a command that its meter has stopped, either because the command has done
/// too much work, or because the node has ended it.
#[cold]
fn failure_of(halt: HaltReason, meter: &Meter) -> Failure {
    match halt {
        HaltReason::Denied => Failure::OverBudget,
        HaltReason::Work if meter.is_proportional() => Failure::TooMuchWork,
        HaltReason::Work => Failure::NeedsLongRun,
    }
}

#[inline(never)]
fn prefetch_keys(transaction: &Transaction<'_>, spec: &Spec, args: Args<'_>) {
    transaction.prefetch(spec.keys_of(args).take(MAX_PREFETCHED_KEYS));
}

/// A queue of blocked clients whose first client could be served now, because the key has an
/// element. The tuple has the name of the queue, and true if the key has more elements than the
/// queue has clients.
type ServableQueue = (Vec<u8>, bool);

/// Executes the commands of one client. These are either commands that the client's own node runs,
/// or the commands of a [`Call`](crate::Call), which usually comes from another node.
pub struct Executor<'e> {
    host: &'e ExecutorHost<'e>,
    pub(super) header: &'e CallHeader<'e>,
    pub(super) side_effects: SideEffects,
    /// The state of `side_effects` when the running script began.
    script_began: SideEffectsMark,
    /// The time and memory limits, which all scripts of this executor share. The first script
    /// creates them.
    limits: Option<Box<lua::ScriptLimits<'e>>>,
    /// The client's permissions. `None` if the client is unrestricted.
    user: Option<Box<User>>,
    /// Number of the database that the running script has selected.
    selected: Option<u8>,
    /// True once the current command, `EXEC` or script has read or written the table. Until then, a
    /// script that selects another database can still be restarted in that database.
    has_accessed_table: bool,
    /// The ticket of a blocking command, which holds its client's position among the blocked
    /// clients. It is copied from the header. Only the first write may use the ticket, so that
    /// write takes it from here.
    ticket: Option<WaitTicket>,
    /// For each key with blocked clients: the queues for which the key had an element when the
    /// current `EXEC` or script first used the key.
    ///
    /// For example, a client is blocked on the empty list `jobs`, and a script runs `RPUSH jobs a`
    /// and `LPOP jobs`. The entry for `jobs` is empty, because the list was empty at the push. So
    /// the pop need not let the blocked client go first, as in Redis.
    servable: BTreeMap<Vec<u8>, Vec<ServableQueue>>,
    /// True while the commands are those of an EXEC.
    pub(super) is_exec: bool,
    /// True while the commands are those of a script.
    is_script: bool,
    /// Number of further commands that may be recorded for `MONITOR`.
    monitor_limit: usize,
    /// Total size of the messages and read keys in `side_effects`, in bytes.
    buffered_bytes: usize,
    /// True once a command has changed more of this struct than `has_accessed_table` and the counts
    /// of hits and misses. While it is false, [`Executor::execute`] skips the full reset between
    /// commands.
    has_rare_state: bool,
}

impl<'e> Executor<'e> {
    /// Creates an executor for the commands of the client that `header` describes.
    #[inline]
    pub fn new(host: &'e ExecutorHost<'e>, header: &'e CallHeader<'e>) -> Executor<'e> {
        let CallHeader { permissions, selected, monitor_limit, .. } = *header;
        let user =
            (!permissions.is_empty()).then(|| Box::new(User::parse(permissions, host.commands)));
        Executor {
            host,
            header,
            side_effects: SideEffects::default(),
            script_began: SideEffectsMark::default(),
            limits: None,
            user,
            selected,
            has_accessed_table: false,
            ticket: header.client.ticket,
            servable: BTreeMap::new(),
            is_exec: false,
            is_script: false,
            monitor_limit,
            buffered_bytes: 0,
            has_rare_state: false,
        }
    }

    /// Executes one command as the only one of its transaction. The caller has checked the arity
    /// and the ACL permissions.
    ///
    /// This function resets the [side effects](Executor::side_effects), so take those of one
    /// command before you execute the next.
    ///
    /// # Errors
    ///
    /// If the command fails, or its reply exceeds the size limit. `reply` is unchanged then, but
    /// the transaction may contain writes, so the caller must not commit it. After
    /// [`Failure::OtherDatabase`], execute the script again in that database. After
    /// [`Failure::NeedsLongRun`], execute the command again on a thread that may block, and give
    /// the transaction's meter a work limit that is proportional to the data (`Allowance::LONG`).
    #[inline(always)]
    pub fn execute(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> Result<Executed, Failure> {
        if self.has_rare_state {
            self.reset();
        }
        self.has_accessed_table = false;
        self.side_effects.hits = 0;
        self.side_effects.misses = 0;
        let start = reply.begin(self.header.max_reply);
        self.run_without_rollback(transaction, spec, args, reply).inspect_err(|_| {
            reply.truncate(start);
            self.side_effects.messages.clear();
        })
    }

    /// Returns false if the [side effects](Executor::side_effects) contain only the counts of hits
    /// and misses. This is the common case, in which the caller can skip the other fields.
    #[inline]
    pub fn has_rare_state(&self) -> bool {
        self.has_rare_state
    }

    /// Returns what the client's node must still count, log or send for the latest command.
    #[inline]
    pub fn side_effects(&mut self) -> &mut SideEffects {
        &mut self.side_effects
    }

    #[cold]
    fn reset(&mut self) {
        *self = Executor::new(self.host, self.header);
    }

    /// Resets the state that lasts for one step of a call, which is a single command or an `EXEC`.
    pub(super) fn begin_step(&mut self) {
        self.has_accessed_table = false;
        self.servable.clear();
    }

    /// Finds the command table's entry for a command of a [`Call`](crate::Call), and checks the
    /// arity. Inside `EXEC`, also checks the ACL permissions.
    pub(super) fn resolve_command(&mut self, args: Args<'_>) -> Result<&'e Spec, Failure> {
        // The client's node has resolved the command already, but may run a release that has more
        // commands.
        let spec = self
            .host
            .commands
            .resolve(args)?
            .ok_or_else(|| Failure::other("ERR unknown command"))?;
        if !spec.accepts_arity(args.len()) {
            return Err(Failure::Arity(spec.name));
        }
        // The permissions may have changed since `MULTI` queued the command. For a script, the
        // commands that it calls are checked instead.
        if self.is_exec
            && !matches!(spec.run, Run::Script(_))
            && let Err(denied) = self.check(spec, args)
        {
            self.record_denial(denied, spec, args, false);
            return Err(Failure::Other(format!(
                "NOPERM ACLs rules changed between the moment the transaction was accumulated and \
                 the EXEC call. This command is no longer allowed for the following reason: {}",
                denied.text_in_exec()
            )));
        }
        Ok(spec)
    }

    /// Executes one of several commands of a transaction. A command that fails leaves no write, no
    /// reply and no message.
    pub(super) fn run(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> Result<Executed, Failure> {
        let start = reply.begin(self.header.max_reply);
        let messages = self.side_effects.messages.len();
        // A command that removes data may use memory beyond the node's limit. That memory is
        // granted by the meter's supervisor, the node's hook for memory. Only a command that is
        // being repeated as a long run has a supervisor, so test for one first.
        let may_exceed_memory = transaction.meter().and_then(Meter::supervisor).is_some()
            && self.begin_removal(transaction, spec, args);
        let result = transaction.attempt(|txn| self.run_without_rollback(txn, spec, args, reply));
        if may_exceed_memory
            && let Some(supervisor) = transaction.meter().and_then(Meter::supervisor)
        {
            // Tell the supervisor how much of the extra memory stays in use for the client. That is
            // a number of copies of the reply:
            //
            // - 0 for a single command, whose reply may stay beyond the limit until it is sent.
            // - 1 inside `EXEC`, where the reply counts against the client's own memory.
            // - 2 in a script, whose reply buffer may have twice the size of the reply.
            let copies = if self.is_script { 2 } else { usize::from(self.is_exec) };
            supervisor.end_removal(copies * (reply.len() - start));
        }
        if result.is_err() {
            reply.truncate(start);
            self.side_effects.messages.truncate(messages);
        }
        result
    }

    /// Executes a command, and charges its work to the transaction's meter. The caller must have
    /// called [`ReplyBuffer::begin`]. After an error, the caller must undo the command's writes,
    /// its reply and its pub/sub messages.
    #[inline(always)]
    fn run_without_rollback(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> Result<Executed, Failure> {
        transaction.show_sets();
        let may_run = transaction.meter().is_none_or(|meter| {
            let size = args.size();
            meter.earn(BASE_ITEMS_PER_COMMAND + args.len(), size);
            meter.take(WORK_PER_ARG * args.len() as u64, size)
        });
        let called = match may_run {
            false => Err(TransactionError::Halted.into()),
            true if self.needs_client_context(spec) => {
                self.call_with_client_context(transaction, spec, args, reply)
            }
            true => self.call(transaction, spec, args, reply),
        };
        // Once the meter has halted, for example because the work limit is reached, keys look
        // missing and collections end early. So the command's result is wrong, even if it is `Ok`.
        if let Some(meter) = transaction.meter()
            && let Some(halt) = meter.halt()
        {
            return Err(failure_of(halt, meter));
        }
        let executed = called?;
        // A truncated reply must undo the command. Otherwise a pop would remove elements that the
        // client never gets.
        match reply.has_overflowed() {
            true => Err(Failure::ReplyTooLarge(self.header.max_reply)),
            false => Ok(executed),
        }
    }

    /// If the command only removes data, lets it use memory beyond the node's limit, and returns
    /// true. A removal needs memory too, and a full node must still let its clients free memory.
    ///
    /// Returns false for other commands. Also returns false for a removal that the server can
    /// repeat as several small transactions instead, such as an `LTRIM` outside of `EXEC`, scripts
    /// and strict tables.
    #[cold]
    fn begin_removal(&self, transaction: &Transaction<'_>, spec: &Spec, args: Args<'_>) -> bool {
        let may_exceed_memory = self.host.commands.checked_as(spec, args).0.has(REMOVES)
            && (self.is_exec || self.is_script || transaction.is_strict() || !spec.is_chunkable());
        if may_exceed_memory
            && let Some(supervisor) = transaction.meter().and_then(Meter::supervisor)
        {
            supervisor.begin_removal();
        }
        may_exceed_memory
    }

    /// Returns true if a command is a write that needs [`Self::call_with_client_context`]. That is
    /// the case if the client's commands control keyspace notifications, if the command has a
    /// ticket for the wait queues, or if this node has any blocked client or `MOVE` that might have
    /// to go first.
    #[inline]
    fn needs_client_context(&self, spec: &Spec) -> bool {
        spec.has(WRITE)
            && (self.header.client.notifications != NotificationMode::Effects
                || self.ticket.is_some()
                || self.host.wait_queues.is_some_and(WaitQueues::has_any))
    }

    /// Runs a write unless blocked clients must go first, and adds the keyspace notifications that
    /// depend on the key's earlier state, such as `new` and `del`.
    ///
    /// A blocking command has a ticket. If the command finds no element, its ticket is put into the
    /// wait queues of its keys. Otherwise the ticket is removed from the queues.
    #[inline(never)]
    fn call_with_client_context(
        &mut self,
        txn: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> Result<Executed, Failure> {
        let ticket = self.ticket.take();
        self.has_rare_state |= ticket.is_some();
        let client = self.header.client;
        if client.notifications != NotificationMode::Effects {
            txn.begin_announcing();
        }
        // A script needs nothing more, because each command that it calls passes through this
        // function.
        if let Run::Script(_) = spec.run {
            return self.call(txn, spec, args, reply);
        }
        let before = txn.is_announcing().then(|| KeysBeforeCommand::of(txn, spec.keys_of(args)));
        let executed = match self.has_turn(txn, spec, args, ticket)? {
            true => self.call(txn, spec, args, reply),
            false => Ok(Executed::WouldBlock),
        };
        before.filter(|_| executed.is_ok()).into_iter().for_each(|it| it.complete(txn, &client));
        let Some((wait_queues, ticket)) = self.host.wait_queues.zip(ticket) else {
            return executed;
        };
        match (&executed, spec.wait(args)) {
            (Ok(Executed::WouldBlock), Ok(Some(wait))) => {
                let keys = wait.keys.map(|index| args.at(index).to_vec()).collect();
                let queue = wait.queue.unwrap_or_default().to_vec();
                let table = self.header.client.table;
                self.side_effects.rank =
                    Some(wait_queues.join(table, ticket, keys, queue, txn.now()));
            }
            _ => wait_queues.leave(ticket.id),
        }
        executed
    }

    /// Decides whether a write must let blocked clients go first.
    ///
    /// Returns true if the write may run now. Returns false if the write is a blocking command that
    /// should queue up behind the other clients, with its `ticket`. Returns
    /// [`Failure::WaitersAhead`] if the write should be retried shortly, without queueing.
    ///
    /// A new command does not join a queue whose key has more elements than waiting clients. A
    /// queue serves only one client at a time. If new commands kept joining it under steady load,
    /// the queue would never drain, and a list with thousands of elements would stay that slow.
    fn has_turn(
        &mut self,
        txn: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        ticket: Option<WaitTicket>,
    ) -> Result<bool, Failure> {
        let yield_policy = self.header.client.yield_policy;
        let table = self.header.client.table;
        let wait_queues = self
            .host
            .wait_queues
            .filter(|it| yield_policy != YieldPolicy::ToNobody && it.has_any());
        let Some(wait_queues) = wait_queues else { return Ok(true) };
        let queue = spec.wait_queue(args);
        // Commands such as `DEL` and `SET` may delete or replace the key, and so take all its
        // elements.
        let takes_all = matches!(spec.group, Group::Generic | Group::String);
        // Inside `EXEC` or a script, even a push goes through the loop below, so that
        // `self.servable` records the key's state from before the push. A later pop of the same
        // `EXEC` or script may then take the pushed element.
        let may_take_elements = yield_policy == YieldPolicy::ToAll
            && (takes_all || queue.is_some() || self.is_exec || self.is_script);
        // A push takes nothing from blocked clients, so it waits only for a `MOVE` of its key.
        if !may_take_elements && !wait_queues.has_moves() {
            return Ok(true);
        }
        for key in spec.keys_of(args) {
            let ahead: QueuesAhead =
                wait_queues.ahead((table, key), ticket, txn.now()).ok_or(Failure::WaitersAhead)?;
            if !may_take_elements || ahead.is_empty() {
                continue;
            }
            let find_servable = || -> Vec<ServableQueue> {
                let with_supply = ahead.into_iter().filter_map(|(name, waiting)| {
                    let available = count_available(txn, key, &name, waiting + 1);
                    (available > 0).then_some((name, available > waiting))
                });
                with_supply.collect()
            };
            let servable = match self.is_exec || self.is_script {
                true => self.servable.entry(key.to_vec()).or_insert_with(find_servable),
                false => &mut find_servable(),
            };
            // For a stream, each consumer group has its own queue, under the group's name. A
            // command that names no queue, such as `XTRIM`, may take entries from all of them.
            let takes =
                |name: &[u8]| takes_all || queue.is_some_and(|it| it.is_empty() || it == name);
            if let Some((queue, has_surplus)) = servable.iter().find(|(name, _)| takes(name)) {
                wait_queues.await_first((table, key), queue, txn.now());
                let may_join = ticket.is_some_and(|it| it.rank.is_some() || !has_surplus);
                return if may_join { Ok(false) } else { Err(Failure::WaitersAhead) };
            }
        }
        Ok(true)
    }

    #[inline(always)]
    fn call(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> Result<Executed, Failure> {
        match spec.run {
            Run::Data(run) => {
                self.has_accessed_table |= spec.has(READ | WRITE);
                if spec.keys.1 < 0 && args.len() > 3 {
                    prefetch_keys(transaction, spec, args);
                }
                let before = transaction.hits_and_misses();
                run(transaction, args, reply)?;
                self.count_lookups(transaction, spec, args, before);
            }
            Run::DataWithUser(run) => {
                self.has_accessed_table = true;
                run(transaction, self.header.client.client_user(), args, reply)?;
            }
            Run::Blocking(blocking) => {
                // As in Redis, a bad timeout is an error even if there is an element.
                (blocking.parse_wait)(args)?;
                self.has_accessed_table = true;
                let before = transaction.hits_and_misses();
                let executed = (blocking.run)(transaction, args, reply)?;
                self.count_lookups(transaction, spec, args, before);
                return Ok(executed);
            }
            _ => self.call_other(transaction, spec, args, reply)?,
        }
        Ok(Executed::Replied)
    }

    /// Runs a script, or a command that accesses no keys, such as `PING`.
    #[inline(never)]
    fn call_other(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> CommandResult {
        self.has_rare_state = true;
        match spec.run {
            Run::Script(kind) => self.script(transaction, kind, spec, args, reply)?,
            Run::Help => self.host.commands.help(spec, reply),
            Run::Ping => pong(args, reply)?,
            Run::Select => {
                self.selected = Some(parse_database(args.at(1))?);
                reply.ok();
            }
            Run::Publish { is_shard } => self.publish(is_shard, args, reply)?,
            Run::Server(_) => spec.in_script.ok_or(Failure::NotInside(spec.name))?(args, reply)?,
            Run::Data(_) | Run::DataWithUser(_) | Run::Blocking(_) => {
                unreachable!("`call` runs these")
            }
        }
        Ok(())
    }

    /// Adds the keyspace hits and misses of a reading command to the side effects. `before` has the
    /// transaction's counts from before the command.
    #[inline]
    fn count_lookups(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        before: (u64, u64),
    ) {
        if spec.has(READ) && spec.has_keys() {
            let after = transaction.hits_and_misses();
            self.side_effects.hits += after.0 - before.0;
            self.side_effects.misses += after.1 - before.1;
            if after.1 > before.1 && self.header.client.notifications == NotificationMode::Commands
            {
                self.notify_misses(transaction, spec, args);
            }
        }
    }

    /// Buffers the notification `keymiss` for each missing key. Other notifications are replicated
    /// with their writes, but a read has no writes, so these go out as pub/sub messages.
    #[cold]
    fn notify_misses(&mut self, transaction: &mut Transaction<'_>, spec: &Spec, args: Args<'_>) {
        let client = self.header.client;
        let Some(database) = self.selected.filter(|_| client.wants(b'm')) else { return };
        for key in spec.keys_of(args).filter(|key| !transaction.exists(key)) {
            let forms = b"KE".iter().copied().filter(|form| client.wants(*form));
            for (channel, payload) in forms.map(|it| notification(it, database, "keymiss", key)) {
                self.buffer_message(PendingMessage {
                    is_shard: false,
                    channel,
                    payload: payload.into(),
                });
            }
        }
    }

    fn buffer_message(&mut self, message: PendingMessage) {
        self.has_rare_state = true;
        self.buffered_bytes +=
            size_of::<PendingMessage>() + message.channel.len() + message.payload.len();
        self.side_effects.messages.push(message);
    }

    /// Buffers the message of a `PUBLISH`. The client's node sends it after the commit, so the
    /// reply is always 0 receivers.
    fn publish(
        &mut self,
        is_shard: bool,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> CommandResult {
        check_publish(args.at(1))?;
        // Messages return to the client's node with the replies, so they have the same size limit.
        if self.buffered_bytes > self.header.max_reply {
            return Err(Failure::ReplyTooLarge(self.header.max_reply));
        }
        let message =
            PendingMessage { is_shard, channel: args.at(1).into(), payload: args.at(2).into() };
        self.buffer_message(message);
        reply.integer(0);
        Ok(())
    }

    /// Checks the client's ACL permissions for a command inside `EXEC` or a script.
    fn check(&self, spec: &Spec, args: Args<'_>) -> Result<(), Denied> {
        let Some(user) = &self.user else { return Ok(()) };
        let (spec, args) = self.host.commands.checked_as(spec, args);
        // `User::permissions_in` has kept only the selectors for the transaction's table, so the
        // check needs no table name.
        user.check(&Request { spec, args, table: "", database: &|_| String::new() })
    }

    fn record_denial(&mut self, denied: Denied, spec: &Spec, args: Args<'_>, is_of_script: bool) {
        if self.side_effects.denials.len() < MAX_DENIALS {
            let (spec, args) = self.host.commands.checked_as(spec, args);
            let reason = denied.reason().to_owned();
            let object = denied.object(spec, args).to_vec();
            self.side_effects.denials.push(AclDenial { reason, object, is_of_script });
        }
    }

    /// Runs `EVAL`, `EVALSHA` or `FCALL`. If Lua runs out of memory, the script is undone, and runs
    /// again with more.
    fn script(
        &mut self,
        transaction: &mut Transaction<'_>,
        kind: ScriptKind,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> CommandResult {
        let (script, only_reads) =
            parse_script(self.host, self.header, kind, spec, args, transaction.random())?;
        transaction.charge(self.header.sources.len() as u64, script.text.source.len())?;
        let limits = self.limits.take().unwrap_or_else(|| {
            let meter = transaction.meter().cloned();
            Box::new(lua::ScriptLimits::new(meter, self.header.time_limit, self.host.is_killed))
        });
        let start = reply.len();
        let began = self.side_effects.mark();
        self.script_began = began;
        self.is_script = true;
        let result = limits.with_growing_memory(|| {
            reply.truncate(start);
            self.side_effects.rewind(began);
            transaction.attempt(|txn| self.run_script(txn, &script, only_reads, &limits, reply))
        });
        self.is_script = false;
        self.limits = Some(limits);
        result
    }

    /// Runs a script once, and executes the commands that it calls.
    fn run_script(
        &mut self,
        transaction: &mut Transaction<'_>,
        script: &Script<'_>,
        only_reads: bool,
        limits: &lua::ScriptLimits<'_>,
        reply: &mut ReplyBuffer,
    ) -> CommandResult {
        // The SELECT of an earlier script has no effect.
        self.selected = self.header.selected;
        // `pcall` lets a script catch the errors of its commands. But some failures, such as
        // `NeedsLongRun`, must undo the entire script. Such a failure is kept here, and returned
        // whatever the script does.
        let mut fatal = None;
        let mut execute = |kind, args: Args<'_>, reply: &mut ReplyBuffer| {
            let before = transaction.written();
            let (hits, _) = transaction.hits_and_misses();
            // A script that is being repeated as a long run is limited by CPU time, and not by the
            // meter's count of work. So renew the meter's allowance before each command.
            transaction.renew_allowance();
            let result = match kind {
                CallKind::Permission => self.reply_permission(args, reply),
                CallKind::Run => self.run_for_script(transaction, args, only_reads, reply),
            };
            let written = transaction.written().saturating_sub(before);
            limits.record_command(
                args.get(1).filter(|_| transaction.hits_and_misses().0 > hits),
                written,
            );
            let Err(failure) = result else { return };
            reply.error(&failure.to_string());
            if failure.ends_call() {
                fatal = Some(failure);
                limits.halt();
            }
        };
        let ended = lua::run(script, limits, &mut execute, reply);
        fatal.map_or(ended, Err)
    }

    /// Writes the reply of `redis.acl_check_cmd`: 1 if the user may run the command, and 0 if not.
    fn reply_permission(&self, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
        let Ok(Some(spec)) = self.host.commands.resolve(args) else {
            return Err(Failure::other("ERR Invalid command passed to redis.acl_check_cmd()"));
        };
        if !spec.accepts_arity(args.len()) {
            return Err(Failure::other("ERR Wrong number of args for redis.acl_check_cmd()"));
        }
        reply.integer(self.check(spec, args).is_ok().into());
        Ok(())
    }

    /// Executes a command that a script calls.
    fn run_for_script(
        &mut self,
        transaction: &mut Transaction<'_>,
        args: Args<'_>,
        only_reads: bool,
        reply: &mut ReplyBuffer,
    ) -> CommandResult {
        let spec = self.resolve_script_command(args, only_reads).map_err(Failure::Other)?;
        self.side_effects.count_call(spec.name, self.script_began);
        if self.monitor_limit > 0 {
            let copied_args: Vec<Vec<u8>> = args.from(0).map(<[u8]>::to_vec).collect();
            let size: usize = copied_args.iter().map(Vec::len).sum();
            self.monitor_limit =
                self.monitor_limit.saturating_sub(1 + size / MONITOR_BYTES_PER_COMMAND);
            self.side_effects
                .monitored
                .push(MonitoredCommand { database: self.selected, args: copied_args });
        }
        if spec.has(READ | WRITE) && self.selected != self.header.table_database {
            // The script has selected another database than the transaction's. If it has not
            // accessed any key yet, the server can restart it there.
            let elsewhere = self.selected.filter(|_| !self.has_accessed_table);
            return Err(elsewhere.map_or(Failure::OneDatabase, Failure::OtherDatabase));
        }
        if self.header.tracks_reads && spec.has(READ) {
            self.side_effects.read_keys.extend(spec.keys_of(args).map(<[u8]>::to_vec));
            self.buffered_bytes +=
                spec.keys_of(args).map(|key| size_of::<Vec<u8>>() + key.len()).sum::<usize>();
            if self.buffered_bytes > self.header.max_reply {
                return Err(Failure::ReplyTooLarge(self.header.max_reply));
            }
        }
        // No other client can add an element during a script, so a command does not wait.
        if self.run(transaction, spec, args, reply)? == Executed::WouldBlock
            && let Run::Blocking(blocking) = &spec.run
        {
            (blocking.empty_reply)(reply);
        }
        Ok(())
    }

    /// Finds the command table's entry for a command that a script calls, and checks that the
    /// script may call the command. The error texts are those of Redis.
    fn resolve_script_command(
        &mut self,
        args: Args<'_>,
        only_reads: bool,
    ) -> Result<&'e Spec, String> {
        let Ok(Some(spec)) = self.host.commands.resolve(args) else {
            return Err("ERR Unknown Redis command called from script".to_owned());
        };
        if !spec.accepts_arity(args.len()) {
            return Err("ERR Wrong number of args calling Redis command from script".to_owned());
        }
        if !spec.is_for_scripts() {
            return Err("ERR This Redis command is not allowed from script".to_owned());
        }
        if let Err(denied) = self.check(spec, args) {
            self.record_denial(denied, spec, args, true);
            return Err(denied.text_in_script(&self.header.user, spec));
        }
        if only_reads && spec.counts_as_write() {
            return Err("ERR Write commands are not allowed from read-only scripts.".to_owned());
        }
        Ok(spec)
    }
}

/// Parses the arguments of `EVAL`, `EVALSHA` or `FCALL`. Returns the script, and true if it may
/// only read.
fn parse_script<'a>(
    host: &ExecutorHost<'a>,
    header: &CallHeader<'a>,
    kind: ScriptKind,
    spec: &Spec,
    args: Args<'a>,
    seed: u64,
) -> Result<(Script<'a>, bool), Failure> {
    let name = args.at(1);
    let is_library = kind == ScriptKind::Function;
    let (source, only_reads) =
        match (kind, header.sources.iter().find(|it| it.is_named(name, is_library))) {
            (ScriptKind::Text, _) => (name, lua::only_reads(name)),
            (_, Some(source)) => (source.text, source.only_reads),
            (ScriptKind::Sha1, None) => return Err(Failure::NoScript),
            (ScriptKind::Function, None) => return Err(Failure::other("ERR Function not found")),
        };
    let count = parse_i64(args.at(2)).ok_or_else(|| match is_library {
        true => Failure::other("ERR Bad number of keys provided"),
        false => Failure::NotInteger,
    })?;
    let count = usize::try_from(count)
        .map_err(|_| Failure::other("ERR Number of keys can't be negative"))?;
    if count > args.len() - 3 {
        return Err(Failure::other("ERR Number of keys can't be greater than number of args"));
    }
    if is_library && !only_reads && !spec.has(WRITE) {
        let text = "ERR Can not execute a script with write flag using *_ro command.";
        return Err(Failure::other(text));
    }
    let is_reference = kind != ScriptKind::Text && source.first() == Some(&ScriptSource::REFERENCE);
    let text = ScriptText { source, text_of: is_reference.then_some(host.text_of), is_library };
    Ok((Script { text, args, keys: count, seed }, only_reads || !spec.has(WRITE)))
}

/// What the executor needs from the node that it runs on.
#[derive(Clone, Copy)]
pub struct ExecutorHost<'a> {
    /// The commands that the node knows.
    pub commands: &'a CommandTable,
    /// Returns true once a long script must end, for example after `SCRIPT KILL`.
    pub is_killed: &'a dyn Fn() -> bool,
    /// Looks up the text of a stored script or library on this node, given a short
    /// [reference](ScriptSource::REFERENCE) to it. Returns `None` if the node lacks the text. The
    /// function is called only if the current thread has not compiled that text yet.
    pub text_of: &'a dyn Fn(&[u8]) -> Option<Vec<u8>>,
    /// The queues in which blocked clients wait for elements. With `None`, no command lets blocked
    /// clients go first.
    pub wait_queues: Option<&'a WaitQueues>,
}

impl<'a> ExecutorHost<'a> {
    /// Creates a host without stored scripts and wait queues, which never kills a script.
    #[inline]
    pub fn new(commands: &'a CommandTable) -> ExecutorHost<'a> {
        ExecutorHost { commands, is_killed: &|| false, text_of: &|_| None, wait_queues: None }
    }
}

// Side effects.

/// The statistics, log entries and messages that result from executing some commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SideEffects {
    /// Number of keys that reading commands have found.
    pub hits: u64,
    /// Number of keys that reading commands have not found.
    pub misses: u64,
    /// The commands inside scripts and `EXEC` that ACL has denied, for `ACL LOG`.
    pub denials: Vec<AclDenial>,
    /// The commands that scripts have called, for `MONITOR`.
    pub monitored: Vec<MonitoredCommand>,
    /// How often scripts have called each command, for the statistics. Commands are identified by
    /// name, because their numbers may differ between releases. A name may occur once for each
    /// script.
    pub command_counts: Vec<(Cow<'static, str>, u64)>,
    /// The keys that scripts have read, if
    /// [`CallHeader::tracks_reads`](crate::CallHeader::tracks_reads) is set.
    pub read_keys: Vec<Vec<u8>>,
    /// The messages that scripts have published, and `keymiss` notifications. They are sent after
    /// the commit, so that a subscriber finds the script's writes.
    pub messages: Vec<PendingMessage>,
    /// If the first command is a blocking one that found no element: its position in the order of
    /// arrival among the blocked clients. The client's node sends this rank with later attempts, so
    /// that the client keeps its position in the wait queue.
    pub rank: Option<u64>,
}

impl SideEffects {
    /// Returns true if there are command counts, denials or messages.
    #[inline]
    pub fn has_more(&self) -> bool {
        !self.command_counts.is_empty() || !self.denials.is_empty() || !self.messages.is_empty()
    }

    pub(super) fn mark(&self) -> SideEffectsMark {
        let SideEffects { denials, monitored, command_counts, read_keys, messages, .. } = self;
        let lengths =
            [denials.len(), monitored.len(), command_counts.len(), read_keys.len(), messages.len()];
        SideEffectsMark { hits: self.hits, misses: self.misses, lengths }
    }

    /// Discards the effects that were added since `mark`, because their command was undone.
    #[inline]
    pub(super) fn rewind(&mut self, mark: SideEffectsMark) {
        let [denials, monitored, command_counts, read_keys, messages] = mark.lengths;
        self.hits = mark.hits;
        self.misses = mark.misses;
        self.denials.truncate(denials);
        self.monitored.truncate(monitored);
        self.command_counts.truncate(command_counts);
        self.read_keys.truncate(read_keys);
        self.messages.truncate(messages);
    }

    /// Counts one call of the command `name` by the script that began at `mark`.
    fn count_call(&mut self, name: &'static str, mark: SideEffectsMark) {
        match self.command_counts[mark.lengths[2]..].iter_mut().find(|(known, _)| known == name) {
            Some((_, calls)) => *calls += 1,
            None => self.command_counts.push((name.into(), 1)),
        }
    }
}

/// The state of [`SideEffects`] before a command that may be undone.
#[derive(Clone, Copy, Default)]
pub(super) struct SideEffectsMark {
    hits: u64,
    misses: u64,
    /// The lengths of `denials`, `monitored`, `command_counts`, `read_keys` and `messages`.
    lengths: [usize; 5],
}

/// A command inside a script or `EXEC` that the user lacks the permission for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclDenial {
    /// The reason as `ACL LOG` names it, such as `command` or `key`.
    pub reason: String,
    /// The command, key or channel that was refused.
    pub object: Vec<u8>,
    /// True if a script has called the command.
    pub is_of_script: bool,
}

/// A command that a script has called.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonitoredCommand {
    /// The database that the script had selected.
    pub database: Option<u8>,
    /// The arguments of the command, beginning with its name.
    pub args: Vec<Vec<u8>>,
}

/// A pub/sub message that waits for the commit of its transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMessage {
    /// True if the channel is a shard channel.
    pub is_shard: bool,
    /// The name of the channel.
    pub channel: Vec<u8>,
    /// The content of the message.
    pub payload: Vec<u8>,
}

// Keyspace notifications.

/// Returns the pub/sub channel and the message of a keyspace notification.
///
/// If `form` is `b'K'`, the channel is `__keyspace@0__:key`, and the message is the event.
/// Otherwise the channel is `__keyevent@0__:event`, and the message is the key.
pub fn notification<'a>(
    form: u8,
    database: u8,
    event: &'a str,
    key: &'a [u8],
) -> (Vec<u8>, &'a [u8]) {
    let (space, name, message) = match form {
        b'K' => ("__keyspace@", key, event.as_bytes()),
        _ => ("__keyevent@", event.as_bytes(), key),
    };
    let mut digits = itoa::Buffer::new();
    ([space.as_bytes(), digits.format(database).as_bytes(), b"__:", name].concat(), message)
}

/// The type of a key: `None` if it is missing, `Some(None)` for a string, and `Some(Some(_))` for a
/// collection.
type KeyType = Option<Option<CollectionType>>;

/// Returns the type of `key` after a command whose last event for that key was `event`.
///
/// A lookup is expensive in a staged transaction, which collects its writes outside of the table,
/// and would first have to apply them to a clone of the key. But most events prove the type: after
/// `lpush`, for example, the key is a list.
fn type_after(txn: &mut Transaction<'_>, key: &[u8], event: &str) -> KeyType {
    let proven = match event {
        // `MSETEX` has stored a string with an expiry in the past. As in Redis, the string counts
        // as stored before it expires.
        "expired" => return Some(None),
        "incrby" | "incrbyfloat" => None,
        "hset" | "hincrby" | "hincrbyfloat" => Some(CollectionType::Hash),
        "lpush" | "rpush" => Some(CollectionType::List),
        "sadd" => Some(CollectionType::Set),
        "zadd" | "zincr" => Some(CollectionType::SortedSet),
        "xadd" => Some(CollectionType::Stream),
        _ => return txn.type_of(key),
    };
    debug_assert!(
        txn.type_of(key) == Some(proven) || txn.meter().and_then(Meter::halt).is_some(),
        "the last event `{event}` proves the type of its key"
    );
    Some(proven)
}

/// One key of a command.
struct CommandKey<'a> {
    key: &'a [u8],
    /// The key's type after the events that have been passed on to subscribers so far. At first
    /// this is the type from before the command.
    state: KeyType,
    /// The index of the key's last event among those of the command.
    last_event: usize,
}

/// The keys of a command, with their types from before the command.
///
/// Invariant: the keys are sorted and distinct, which `find` relies on.
struct KeysBeforeCommand<'a>(Vec<CommandKey<'a>>);

impl<'a> KeysBeforeCommand<'a> {
    fn of(
        txn: &mut Transaction<'_>,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> KeysBeforeCommand<'a> {
        let read = |key| CommandKey { key, state: txn.type_of(key), last_event: 0 };
        let mut keys: Vec<_> = keys.map(read).collect();
        keys.sort_unstable_by_key(|it| it.key);
        keys.dedup_by_key(|it| it.key);
        KeysBeforeCommand(keys)
    }

    fn find(&mut self, key: &[u8]) -> Option<&mut CommandKey<'a>> {
        let index = self.0.binary_search_by(|it| it.key.cmp(key)).ok()?;
        Some(&mut self.0[index])
    }

    /// Replaces the events that the command has announced by those that subscribers should get.
    /// This adds events such as `new` and `del` where Redis has them, and renames the events of the
    /// commands that implement `MOVE` and `COPY`.
    fn complete(mut self, txn: &mut Transaction<'_>, client: &ClientContext) {
        let notifications = client.notifications;
        let events = txn.take_announcements();
        let events: Vec<_> = Announcement::all_in(&events)
            .filter(|_| notifications != NotificationMode::Nothing)
            .collect();
        for (index, event) in events.iter().enumerate() {
            self.find(event.key).into_iter().for_each(|it| it.last_event = index);
        }
        for (&Announcement { class, name, key }, index) in events.iter().zip(0..) {
            let Some(CommandKey { state, last_event, .. }) = self.find(key) else { continue };
            let after = type_after(txn, key, events[*last_event].name);
            let name = match (name, notifications) {
                ("restore", NotificationMode::Move) => "move_to",
                ("del", NotificationMode::Move) => "move_from",
                ("restore", NotificationMode::Copy) => "copy_to",
                _ => name,
            };
            // If the key is gone afterwards, as after `EXPIRE k -1` or a `SINTERSTORE` with an
            // empty result, subscribers get only `del`.
            let is_stored = events[..index].last().is_some_and(|it| it.name == "overwritten");
            let exists_after = after.is_some();
            match name {
                "del" | "rename_from" | "move_from" => {
                    client.announce(txn, class, name, key);
                    *state = None;
                }
                "overwritten" if exists_after => {
                    announce_replacement(txn, client, key, *state, after, true);
                    *state = after;
                }
                "new" if exists_after => client.announce(txn, class, name, key),
                "rename_to" | "copy_to" | "move_to" | "restore" if exists_after => {
                    client.announce(txn, class, name, key);
                    announce_replacement(txn, client, key, *state, after, false);
                }
                _ if !exists_after && (is_stored || matches!(class, b'g' | b'n' | b'o' | b'$')) => {
                }
                _ => {
                    if state.replace(after.flatten()).is_none() {
                        client.announce(txn, b'n', "new", key);
                    }
                    client.announce(txn, class, name, key);
                }
            }
            if *last_event == index && !exists_after && state.is_some() {
                client.announce(txn, b'g', "del", key);
            }
        }
    }
}

/// Announces that an entire value has replaced the key's old one: `overwritten` and perhaps
/// `type_changed`. If the key was missing, announces `new` instead, provided that `announces_new`
/// is set.
fn announce_replacement(
    txn: &mut Transaction<'_>,
    client: &ClientContext,
    key: &[u8],
    before: KeyType,
    after: KeyType,
    announces_new: bool,
) {
    if before.is_none() && announces_new {
        client.announce(txn, b'n', "new", key);
    }
    if before.is_some() {
        client.announce(txn, b'o', "overwritten", key);
    }
    if before.is_some() && before != after {
        client.announce(txn, b'c', "type_changed", key);
    }
}
