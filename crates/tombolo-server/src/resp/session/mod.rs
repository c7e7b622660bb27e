//! The state of one connection: who the client is, which table it has selected, and what it has
//! begun.
//!
//! A [`Session`] is passed to every command. It composes parts that each keep their own invariants:
//! - [`Login`]: the user, and whether the client has authenticated.
//! - [`Selection`]: the selected table and its database number.
//! - [`multi`]: the commands since `MULTI`, and the watched keys.
//! - [`subscriptions`] and [`tracking`]: pub/sub and client-side caching.
//! - [`writes`]: the writes whose replies wait for acknowledgements.
//! - [`CommandMeter`] and [`MemoryCharge`]: the connection's share of the processor and of the
//!   memory.
//!
//! # Early logins
//!
//! A node that is still joining knows only the users of its own configuration. The cluster may have
//! revoked their passwords since. A login at that time is *early*: it allows only harmless
//! commands, and [`Session::refresh_user`] checks it again once the cluster's users are known.
//!
//! # Provisional database numbers
//!
//! A client library sends `SELECT 4` when it connects, and gets the default table `db4`. Later the
//! application sends `TOMBOLO CREATE rooms INDEX 4`, perhaps on that very connection. The
//! connection must then use `rooms`, without an error and without a reconnect.
//!
//! So a number is *provisional* if the session has opened it while its default table was still
//! unwritten, which makes that table a *placeholder*. Before each command, the session checks that
//! such a number still means the same table, and otherwise selects the number again. The first
//! write to the default table makes the number permanent, and ends the checks. A connection that
//! has state in the old table, such as a write, a transaction, or watched or cached keys, is closed
//! instead. Its client reconnects, and gets the new table.

pub(crate) mod multi;
pub(crate) mod subscriptions;
pub(super) mod tracking;
pub(crate) mod writes;

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tombolo_io::task;
use tombolo_node::{Account, RawTable, Receipt, SubscribeError, WriteError};
use tombolo_redis::acl::{Denied, Request, User};
use tombolo_redis::protocol::{Args, Failure, Protocol, ReplyBuffer};
use tombolo_redis::spec::{
    self, ADMIN, CommandResult, Group, NO_AUTH, READ, REMOVES, Spec, WHILE_JOINING, WRITE,
};
use tombolo_redis::{
    AclDenial, ClientContext, DATABASES, NotificationMode, SideEffects, WaitTicket, YieldPolicy,
    check_publish,
};

use super::acl::{self, DEFAULT_USER, user_number};
use super::clients::{ClientActivity, ClientInfo, MonitorReceiver, TimedPause};
use super::export;
use super::failover::Sentinel;
use super::failure::{dropped, typed};
use super::invalidations::CommandKeys;
use super::risky_uses::RiskyUse;
use super::server::ServerState;
use super::statistics::CommandMeter;
use crate::databases::{SelectedTable, default_name, is_placeholder};
use crate::permissions::{RecordPermissions, key_name_of};
use crate::timeouts::{HANDOVER_TIMEOUT, POP_REPLY_LOAN, TABLE_POLL_INTERVAL, WRITE_REPLY_LOAN};
use multi::{MultiQueue, WatchedKeys};
use subscriptions::{SubscriptionKind, Subscriptions};
use tracking::{Tracking, TrackingOptions};
use writes::{ScriptOutbox, WriteTracker};

/// The memory of an idle connection, in bytes. The memory that a connection reports to the budget
/// for clients is rounded up to a multiple of this size.
const IDLE_CONNECTION_BYTES: usize = 4_096;

/// Some client libraries need exactly one master among all nodes. A client requests that by putting
/// this text into its name; see [`Session::role`].
const ONE_PRIMARY: &str = "one-primary";

/// Size of the leader's reply to a forwarded write, in bytes, above which that reply is briefly
/// exempt from the memory budget for clients; see [`Session::borrow_for_reply`].
const LARGE_REPLY_BYTES: usize = 256 << 10;

/// The state of one client connection that outlives a single command.
///
/// Only the connection's own task uses a `Session`. What other connections need to see, for
/// example for `CLIENT LIST`, is copied to the shared [`ClientInfo`] whenever it changes.
pub(crate) struct Session {
    server: Arc<ServerState>,
    client: Arc<ClientInfo>,
    login: Login,
    selection: Selection,
    current: CurrentCommand,
    /// True if the connection closes once the reply to the current command is sent.
    ///
    /// Invariant: it never changes back to false.
    closes: bool,

    /// The commands since `MULTI`. `None` outside a transaction, and while `EXEC` runs.
    queue: Option<Box<MultiQueue>>,
    watches: WatchedKeys,

    subscriptions: Subscriptions,
    /// A clone of the registry's counter while the connection has subscriptions, for `INFO`.
    subscribed: Option<Arc<()>>,
    /// `Some` after `CLIENT TRACKING ON`.
    tracking: Option<Box<Tracking>>,
    /// `Some` after `MONITOR`.
    monitoring: Option<Box<MonitorReceiver>>,
    reply_mode: ReplyMode,

    writes: WriteTracker,
    outbox: ScriptOutbox,
    barrier: ReadBarrier,
    /// The table pauses that this connection began with `TOMBOLO PAUSE`. Dropping one ends it.
    pauses: Vec<TimedPause>,
    export: export::ExportRequest,

    meter: CommandMeter,
    memory: MemoryCharge,
}

impl Session {
    pub(crate) fn new(server: Arc<ServerState>, client: Arc<ClientInfo>) -> Session {
        let table = server.default_table();
        let login = Login::new(&server, client.address);
        client.details().table = table.name().to_owned();
        client.details().backend = table.backend();
        Session {
            memory: MemoryCharge::new(client.open_account(server.node())),
            selection: Selection::new(&server, table),
            server,
            client,
            login,
            current: CurrentCommand { spec: None, ticket: None, yields: YieldPolicy::ToAll },
            closes: false,
            queue: None,
            watches: WatchedKeys::default(),
            subscriptions: Subscriptions::default(),
            subscribed: None,
            tracking: None,
            monitoring: None,
            reply_mode: ReplyMode::default(),
            writes: WriteTracker::default(),
            outbox: ScriptOutbox::default(),
            barrier: ReadBarrier::default(),
            pauses: Vec::new(),
            export: export::ExportRequest::default(),
            meter: CommandMeter::default(),
        }
    }

    /// Implements `RESET`: returns to the state of a new connection, which also logs the client
    /// out. Pending writes stay, because their replies still wait for acknowledgements.
    pub(crate) fn reset(&mut self) {
        self.login = Login::new(&self.server, self.client.address);
        self.select(SelectedTable { table: self.server.default_table(), number: Some(0) });
        self.reply_mode = ReplyMode::All;
        self.monitoring = None;
        self.pauses.clear();
        self.subscriptions = Subscriptions::default();
        self.note_subscriptions();
        self.tracking = None;
        self.queue = None;
        self.unwatch();
        let mut details = self.client.details();
        details.name.clear();
        details.user.clone_from(&self.login.name);
        details.user_id = None;
        details.protocol = Protocol::Resp2;
        details.cache = None;
    }

    /// Makes the connection close once the reply to the current command is sent.
    pub(crate) fn close_after_reply(&mut self) {
        self.closes = true;
    }

    /// Returns true if the state of the connection gives no reason to refuse, queue or delay a data
    /// command. No data command changes that state, so one test covers an entire batch.
    #[inline]
    pub(crate) fn is_ordinary(&self, protocol: Protocol) -> bool {
        self.login.is_authenticated
            && self.login.early.is_none()
            && self.queue.is_none()
            && self.selection.provisional == 0
            && !self.client.is_sentinel
            && !self.subscriptions.restricts(protocol)
            && !self.subscriptions.has_unconfirmed()
            && !self.selection.table.is_typed()
            && !self.selection.table.backend().needs_read_barrier()
    }

    // Accessors. Each part keeps its own invariants, so it is safe to return a mutable reference.

    #[inline]
    pub(crate) fn server(&self) -> &Arc<ServerState> {
        &self.server
    }

    #[inline]
    pub(crate) fn client(&self) -> &Arc<ClientInfo> {
        &self.client
    }

    #[inline]
    pub(crate) fn login(&self) -> &Login {
        &self.login
    }

    #[inline]
    pub(crate) fn table(&self) -> &RawTable {
        &self.selection.table
    }

    #[inline]
    pub(crate) fn number(&self) -> Option<u8> {
        self.selection.number
    }

    #[inline]
    pub(crate) fn handles(&self) -> &Arc<BatchHandles> {
        &self.selection.handles
    }

    #[inline]
    pub(crate) fn closes(&self) -> bool {
        self.closes
    }

    #[inline]
    pub(crate) fn queue(&self) -> Option<&MultiQueue> {
        self.queue.as_deref()
    }

    #[inline]
    pub(crate) fn queue_mut(&mut self) -> Option<&mut MultiQueue> {
        self.queue.as_deref_mut()
    }

    #[inline]
    pub(crate) fn watches(&self) -> &WatchedKeys {
        &self.watches
    }

    #[inline]
    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    #[inline]
    pub(crate) fn subscriptions_mut(&mut self) -> &mut Subscriptions {
        &mut self.subscriptions
    }

    #[inline]
    pub(crate) fn tracking(&self) -> Option<&Tracking> {
        self.tracking.as_deref()
    }

    #[inline]
    pub(crate) fn tracking_mut(&mut self) -> Option<&mut Tracking> {
        self.tracking.as_deref_mut()
    }

    #[inline]
    pub(crate) fn is_monitoring(&self) -> bool {
        self.monitoring.is_some()
    }

    #[inline]
    pub(crate) fn monitoring_mut(&mut self) -> Option<&mut MonitorReceiver> {
        self.monitoring.as_deref_mut()
    }

    #[inline]
    pub(crate) fn reply_mode(&self) -> ReplyMode {
        self.reply_mode
    }

    #[inline]
    pub(crate) fn reply_mode_mut(&mut self) -> &mut ReplyMode {
        &mut self.reply_mode
    }

    #[inline]
    pub(crate) fn writes(&self) -> &WriteTracker {
        &self.writes
    }

    #[inline]
    pub(crate) fn writes_mut(&mut self) -> &mut WriteTracker {
        &mut self.writes
    }

    #[inline]
    pub(crate) fn outbox(&self) -> &ScriptOutbox {
        &self.outbox
    }

    #[inline]
    pub(crate) fn pauses_mut(&mut self) -> &mut Vec<TimedPause> {
        &mut self.pauses
    }

    #[inline]
    pub(crate) fn export(&self) -> &export::ExportRequest {
        &self.export
    }

    #[inline]
    pub(crate) fn export_mut(&mut self) -> &mut export::ExportRequest {
        &mut self.export
    }

    #[inline]
    pub(crate) fn meter(&self) -> &CommandMeter {
        &self.meter
    }

    #[inline]
    pub(crate) fn meter_mut(&mut self) -> &mut CommandMeter {
        &mut self.meter
    }

    /// Borrows the parts that a connection needs together while it waits for push messages.
    pub(crate) fn push_sources(&mut self) -> (&ServerState, &ClientInfo, &mut Subscriptions) {
        (&self.server, &self.client, &mut self.subscriptions)
    }

    /// Returns the node's Sentinel, if the client has connected to the Sentinel port.
    pub(crate) fn sentinel(&self) -> Option<&Sentinel> {
        self.server.failover().sentinel().filter(|_| self.client.is_sentinel)
    }

    // The current command.

    /// Makes a received command the current one, before its checks. `spec` is `None` for an
    /// unknown or unreadable command.
    #[inline]
    pub(crate) fn receive_command(&mut self, spec: Option<&'static Spec>) {
        debug_assert!(self.current.ticket.is_none(), "a ticket ends with its command");
        self.current.spec = spec;
        self.meter.record_received();
        self.reply_mode.begin();
    }

    /// Records that the current command has passed its checks, and starts to run.
    #[inline]
    pub(crate) fn start_command(&mut self, spec: &Spec) {
        self.meter.record_start(self.server.statistics(), spec);
    }

    /// Records that the current command has ended. Returns its run time if that is long enough
    /// for the slow log or the latency monitor. `is_last` is true if no further command has
    /// arrived.
    #[inline]
    pub(crate) fn end_command(&mut self, spec: &Spec, is_last: bool) -> Option<Duration> {
        self.meter.record_end(self.server.statistics(), spec, is_last)
    }

    /// Returns the current command, or else the previous one. `None` if that command is unknown.
    #[inline]
    pub(crate) fn command(&self) -> Option<&'static Spec> {
        self.current.spec
    }

    /// Returns the command table entry of the running command.
    pub(crate) fn spec(&self) -> &'static Spec {
        self.current.spec.expect("only a known command runs")
    }

    /// Replaces the current command without counting a new one. `EXEC` does so for each queued
    /// command, so that errors and ACL refusals name that command.
    pub(crate) fn set_command(&mut self, spec: Option<&'static Spec>) {
        self.current.spec = spec;
    }

    /// Returns what the executor must know about the client for the current command: the user, the
    /// command's position among blocked clients (its ticket), and the keyspace events that are
    /// wanted.
    #[inline]
    pub(crate) fn client_context(&self) -> ClientContext {
        let CurrentCommand { ticket, yields, .. } = self.current;
        let table = self.selection.table_number;
        let Login { number: user, is_unrestricted, .. } = self.login;
        let notifying_context = self.notifying_context(NotificationMode::Commands);
        ClientContext {
            yield_policy: yields,
            table,
            user,
            is_unrestricted,
            ticket,
            ..notifying_context
        }
    }

    /// Returns a context with which commands create the keyspace notifications of the mode
    /// `notifications`, if any are switched on. Its commands have no user, and wait for no other
    /// client.
    #[inline]
    pub(crate) fn notifying_context(&self, notifications: NotificationMode) -> ClientContext {
        let classes = self.server.notifier().publisher.classes();
        match classes.any() {
            true => ClientContext {
                notifications,
                unwanted: classes.unwanted(),
                ..ClientContext::default()
            },
            false => ClientContext::default(),
        }
    }

    /// Returns the ticket of the current command, if that is a blocking command such as `BLPOP`.
    /// The ticket identifies the command in the leader's queues of blocked clients.
    pub(crate) fn ticket(&self) -> Option<WaitTicket> {
        self.current.ticket
    }

    /// Returns a new ticket, which identifies a blocked command or a `MOVE` at the leader. The
    /// leader later gives a blocked command's ticket its rank, the position in the order of
    /// arrival.
    pub(crate) fn new_ticket(&self) -> WaitTicket {
        WaitTicket {
            rank: None,
            node: self.server.run_info().node_number(),
            id: tombolo_io::random(),
        }
    }

    /// Gives the current command, which may block, a ticket that identifies it in the leader's
    /// queues of blocked clients.
    pub(crate) fn issue_ticket(&mut self) {
        debug_assert!(self.current.ticket.is_none(), "a command has only one ticket");
        self.current.ticket = Some(self.new_ticket());
    }

    /// Counts the keys that a command has found and missed, for `INFO`. If the leader has queued
    /// the command as blocked, also stores the command's rank, its position in the order of
    /// arrival.
    #[inline]
    pub(crate) fn record_lookups_and_rank(&mut self, side_effects: &SideEffects) {
        self.meter.record_lookups(side_effects);
        if let Some(rank) = side_effects.rank
            && let Some(ticket) = &mut self.current.ticket
        {
            ticket.rank = Some(rank);
        }
    }

    /// Lets the current command take elements for which blocked clients are waiting. It still waits
    /// for a `MOVE` that has locked one of its keys.
    pub(crate) fn overtake_waiters(&mut self) {
        self.current.yields = YieldPolicy::ToMoves;
    }

    /// Ends the current command's wait: forgets its ticket, and undoes
    /// [`Session::overtake_waiters`].
    pub(crate) fn end_wait(&mut self) {
        self.current.ticket = None;
        self.current.yields = YieldPolicy::ToAll;
    }

    // The selected table.

    pub(crate) fn selected(&self) -> SelectedTable {
        SelectedTable { table: self.selection.table.clone(), number: self.selection.number }
    }

    /// Selects a table, and updates everything that depends on it: `CLIENT LIST` and tracking.
    pub(crate) fn select(&mut self, SelectedTable { table, number }: SelectedTable) {
        let mut details = self.client.details();
        table.name().clone_into(&mut details.table);
        details.number = number;
        details.backend = table.backend();
        drop(details);

        self.writes.selects_another();
        if let Some(tracking) = &mut self.tracking {
            tracking.follow(&table);
        }
        self.selection.select(&self.server, table, number);
    }

    /// Fails unless the selected table can serve commands. If the table was dropped and created
    /// again, selects the new table of that name.
    #[inline]
    pub(crate) fn check_open(&mut self) -> CommandResult {
        if self.selection.table.is_writable() {
            return Ok(());
        }
        if self.selection.table.is_dropped() {
            let name = self.selection.table.name();
            let has_number =
                self.selection.number.is_none_or(|it| self.server.table_name(it) == name);
            let table = self.server.node().raw_table(name).filter(|_| has_number);
            // Database 0 cannot be dropped. It is being replaced with a strict table, which will
            // appear soon.
            let gone = || {
                if self.selection.number == Some(0) {
                    Failure::Loading
                } else {
                    dropped(&self.selection.table)
                }
            };
            let table = table.ok_or_else(gone)?;
            if let Some(number) = self.selection.number {
                self.note_opened(&table, number);
            }
            self.select(SelectedTable { table, number: self.selection.number });
        }
        // A table in its initial sync would show too few records. Redis reports the same error
        // while it loads its data file, so clients know how to handle it.
        if self.selection.table.is_writable() { Ok(()) } else { Err(Failure::Loading) }
    }

    /// Fails if the selected table is *typed*: it stores the serialized values of a Rust
    /// application, which mean nothing to Redis clients.
    #[inline]
    pub(crate) fn check_not_typed(&self) -> CommandResult {
        if self.selection.table.is_typed() { Err(typed()) } else { Ok(()) }
    }

    /// True if this connection has paused `table`, so that its writes would wait for itself.
    pub(crate) fn has_paused(&self, table: &RawTable) -> bool {
        self.pauses.iter().any(|pause| pause.blocks(table.name()))
    }

    /// Returns true if [`Session::report_use`] was already called for this use in the current
    /// second.
    #[inline]
    pub(crate) fn has_reported(&self, risky_use: RiskyUse) -> bool {
        self.selection.reported[risky_use as usize] == self.server.usage_detector().second()
    }

    /// Reports that the selected table is used for locks or job queues, at most once a second. A
    /// strict table is safe for those, so nothing is reported for it.
    pub(crate) fn report_use(&mut self, risky_use: RiskyUse) {
        let uses = self.server.usage_detector();
        let second = uses.second();
        let before = std::mem::replace(&mut self.selection.reported[risky_use as usize], second);
        if before != second && !self.selection.table.backend().is_linearizable() {
            uses.report(self.server.node(), self.selection.table.name(), risky_use);
        }
    }

    /// Waits until the current command may read this node's copy of `table`. Only a strict table
    /// needs such a read barrier.
    pub(crate) async fn pass_barrier(&mut self, table: &RawTable) -> CommandResult {
        let passed = self.barrier.pass(table, self.server.settings().ack_timeout).await;
        passed.map_err(|error| self.server.failure_of(error))
    }

    /// Discards the cached [`ReadBarrier`], so that the next read of a strict table waits for a new
    /// one. Call this whenever new input may have arrived.
    #[inline]
    pub(crate) fn expire_barrier(&mut self) {
        self.barrier.expire();
    }

    /// Returns the result of the cached [`ReadBarrier`] for the selected table, or `None` if the
    /// current command has to wait for a new barrier.
    pub(crate) fn barrier_result(&self) -> Option<Result<(), WriteError>> {
        self.barrier.result(&self.selection.table)
    }

    // Provisional database numbers; see the module's overview.

    /// Records that the connection has got `table` for the database `number`. If that is an
    /// unwritten default table such as `db4`, the number may still be given to another table. It is
    /// then marked as *provisional*, so that later commands check it again.
    pub(crate) fn note_opened(&mut self, table: &RawTable, number: u8) {
        if is_placeholder(table, number) {
            self.selection.mark_provisional(number);
        }
    }

    /// Returns true if any database number that this connection has opened is *provisional*, and so
    /// may still be given to another table. See the module's overview.
    #[inline]
    pub(crate) fn has_provisional_numbers(&self) -> bool {
        self.selection.provisional != 0
    }

    /// Returns the selected database number, if it may still be given to another table.
    fn provisional_number(&self) -> Option<u8> {
        self.selection.number.filter(|number| self.selection.is_provisional(*number))
    }

    /// Returns true if the client has selected an unwritten default table such as `db4` by its
    /// number, and that number has been given to another table since.
    pub(crate) fn has_moved(&self) -> bool {
        self.provisional_number().is_some_and(|number| {
            let name = self.server.table_name(number);
            // If the default table is strict, it is dropped before its number is reassigned. So if
            // it was dropped without ever being written, the number counts as reassigned already.
            let was_released = self.selection.table.backend().has_logged_catalog()
                && self.selection.table.is_dropped();
            name != self.selection.table.name()
                || was_released && !self.selection.table.was_written()
        })
    }

    /// Returns true if [`Session::follow_number`] must run before `command`, because the selected
    /// database number may have been given to another table.
    #[cold]
    pub(crate) fn must_follow(&self, command: &Spec) -> bool {
        let Some(number) = self.provisional_number() else { return false };
        // Logging in, quitting and selecting another database work without the old number.
        if command.has(NO_AUTH) || matches!(command.run, spec::Run::Select) {
            return false;
        }
        let uses_table = command.has(READ | WRITE) || command.group == Group::Transactions;
        self.has_moved()
            || uses_table && self.server.is_number_uncertain(&self.selection.table, number)
    }

    /// Selects the current database number again, because it may have been given to another table.
    /// If the connection has state in the old table, such as a transaction or watched keys, it
    /// cannot switch tables, and is marked for closing.
    pub(crate) async fn follow_number(&mut self) -> CommandResult {
        let Some(number) = self.provisional_number() else { return Ok(()) };
        let old = self.selection.table.clone();
        let server = &self.server;
        let given = async {
            while old.is_dropped() && server.table_name(number) == old.name() {
                sleep(TABLE_POLL_INTERVAL).await;
            }
        };
        // If the default table, such as `db4`, was dropped, wait until another table has got its
        // number. Otherwise this connection would recreate the default table at once.
        let _ = timeout(HANDOVER_TIMEOUT, given).await;
        let table = self.server.select_number(number).await?;
        if table.name() == old.name() && !old.is_dropped() {
            return Ok(());
        }
        let has_state = self.queue.is_some() || self.watches.keys > 0 || self.tracking.is_some();
        if has_state || old.was_written() {
            self.closes = true;
            return Ok(());
        }
        self.selection.clear_provisional(number);
        self.note_opened(&table, number);
        self.select(SelectedTable { table, number: Some(number) });
        Ok(())
    }

    /// Checks that the provisional database numbers still mean their default tables, once the
    /// connection's writes were acknowledged. A number stops being provisional when its default
    /// table has been written, or when the connection no longer uses it.
    ///
    /// # Errors
    ///
    /// If a default table such as `db4` was written while its number was given to another table.
    /// The replies must not be sent then, because readers of that number will not find the write.
    #[cold]
    pub(crate) fn confirm_numbers(&mut self) -> io::Result<()> {
        let opened = self.selection.provisional;
        for number in (1..DATABASES).filter(|number| opened & (1 << number) != 0) {
            let default = default_name(number);
            let is_written =
                self.server.node().raw_table(&default).is_some_and(|it| it.was_written());
            if is_written && self.server.table_name(number) != default {
                return Err(io::Error::other(format!("database {number} is another table now")));
            }
            // `EXEC` and `DISCARD` return to a database that was selected earlier, so keep all
            // numbers during a transaction.
            let is_in_use = self.selection.number == Some(number) || self.queue.is_some();
            if is_written || !is_in_use {
                self.selection.clear_provisional(number);
            }
        }
        Ok(())
    }

    // Authentication and ACL permissions.

    /// Authenticates the client as the user `name`. `command` is `AUTH` or `HELLO`, for `ACL LOG`.
    pub(crate) fn log_in(
        &mut self,
        command: &[u8],
        name: &[u8],
        password: &[u8],
    ) -> Result<(), Failure> {
        let name = String::from_utf8_lossy(name).into_owned();
        let users = self.server.users();
        let early = (!users.are_known()).then(|| Some(password.into()));
        let admits =
            |user: &Arc<User>| self.server.admits(user, Some(password), self.client.address);
        // Read the users' change counter before the user. If the user changes in between, the old
        // counter only makes `refresh_user` look the user up again.
        let generation = users.refresh();
        let Some(user) = users.find(&name).filter(admits) else {
            // Reply `LOADING`: the cluster may have this user, and clients do not retry after
            // `WRONGPASS`.
            if name != DEFAULT_USER && early.is_some() {
                return Err(Failure::Loading);
            }
            self.log_refusal("auth", self.context(), command, Some(name));
            return Err(Failure::WrongPassword);
        };
        let number = user_number(&name, user.id);
        self.login = Login {
            name,
            number,
            user,
            is_authenticated: true,
            is_unrestricted: false,
            generation,
            early,
        };
        self.login.is_unrestricted = self.login.needs_no_checks();
        self.note_user();
        self.server.clients().registry().mark_authenticated(self.client.id);
        Ok(())
    }

    /// Publishes the user in [`ClientInfo`], for `CLIENT LIST` and so that `ACL DELUSER` finds the
    /// connection.
    fn note_user(&mut self) {
        debug_assert_eq!(self.login.is_unrestricted, self.login.needs_no_checks());
        self.note_listener();
        let mut details = self.client.details();
        details.user.clone_from(&self.login.name);
        details.user_id = self.login.early.is_none().then_some(self.login.user.id);
    }

    /// Gives the subscriptions the user's current permissions, by which they filter messages.
    pub(crate) fn note_listener(&mut self) {
        let is_restricted = !self.login.is_unrestricted && self.subscriptions.is_subscribed();
        let permissions = || Box::new((Arc::clone(&self.server), Arc::clone(&self.login.user)));
        self.subscriptions.permissions = is_restricted.then(permissions);
    }

    /// Applies any change of the connection's user. If the client logged in before this node knew
    /// the cluster's users (an *early* login), checks its password again. Returns false if the
    /// connection must close, for example because the user was deleted or may no longer use a
    /// subscribed channel.
    pub(crate) fn refresh_user(&mut self) -> bool {
        let users = self.server.users();
        let early = self.login.early.clone();
        self.login.early.take_if(|_| users.are_known());
        // The client logged in before this node knew the cluster's users, and may have permissions
        // that the cluster has revoked. So reload the users now, instead of waiting for the
        // periodic refresh.
        let generation = if early.is_some() { users.refresh() } else { users.generation() };
        if generation == self.login.generation && early.is_none() {
            return true;
        }
        // A user that was deleted and created again has a new id, and is not the same user.
        let is_same = |user: &Arc<User>| user.id == self.login.user.id || early.is_some();
        let Some(user) = users.find(&self.login.name).filter(is_same) else { return false };
        if early.is_some() || !self.login.is_authenticated {
            // In the cluster, the user may need another password, or none any more.
            let password = early.flatten();
            self.login.is_authenticated =
                self.server.admits(&user, password.as_deref(), self.client.address);
        }
        // If the client logged in before this node knew the cluster's users, the user had its id
        // from the ACL file. The cluster may have given that user another id.
        self.login.number = user_number(&self.login.name, user.id);
        self.login.user = user;
        self.login.is_unrestricted = self.login.needs_no_checks();
        self.note_user();
        // The cluster's users do not accept the login that this node had accepted. Close the
        // connection, because subscriptions and tracking would keep sending it data.
        if !self.login.is_authenticated
            && (self.subscriptions.is_subscribed() || self.tracking.is_some())
        {
            return false;
        }
        let user = &self.login.user;
        let kinds = [
            (SubscriptionKind::Channel, false),
            (SubscriptionKind::Pattern, true),
            (SubscriptionKind::Shard, false),
        ];
        // `SUBSCRIBE` has checked the old permissions, so check the existing subscriptions again.
        let may_stay_subscribed = self.client.is_sentinel
            || kinds.iter().all(|(kind, is_pattern)| {
                self.subscriptions
                    .names(*kind)
                    .iter()
                    .all(|name| user.may_subscribe(name, *is_pattern))
            });
        // If the connection has lost the permission for a subscription, keep the old generation, so
        // that every further call returns false too.
        if may_stay_subscribed {
            self.login.generation = generation;
        }
        may_stay_subscribed
    }

    /// Checks the ACL permissions for a command, without logging a refusal.
    pub(crate) fn permits(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), Denied> {
        // Most servers have only an unrestricted user, and should not pay for the check. The
        // Sentinel port gives no access to data, so no rules apply there.
        if self.login.is_unrestricted || self.client.is_sentinel {
            return Ok(());
        }
        let (spec, args) = self.server.commands().checked_as(spec, args);
        let database = |number| self.server.table_name(number);
        self.login.user.check(&Request {
            spec,
            args,
            table: self.selection.table.name(),
            database: &database,
        })
    }

    /// Returns true if a client may run this command although the node is still joining, and has
    /// checked the client's login only against its own configuration. That is allowed only in a
    /// strict table that has its majority, and not for administrative commands. It also requires
    /// that neither this node nor a linked one has ever changed a user, so that the configuration
    /// is still valid.
    fn is_served_early(&self, spec: &Spec) -> bool {
        self.selection.table.backend().needs_majority()
            && !spec.has(ADMIN)
            && self.selection.table.outage().is_none()
            && self.server.users().are_as_configured()
    }

    /// Refuses a command that the client may not execute, and logs the refusal.
    pub(crate) fn authorize(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), Failure> {
        if !self.login.is_authenticated {
            return Err(Failure::NotAuthenticated);
        }
        // The cluster may have revoked the credentials that this node still knows from its files.
        if self.login.early.is_some() && !spec.has(WHILE_JOINING) && !self.is_served_early(spec) {
            return Err(Failure::Loading);
        }
        self.permits(spec, args).map_err(|denied| {
            // The permission may still arrive from the cluster, and clients do not retry after
            // `NOPERM`.
            if self.login.early.is_some() {
                return Failure::Loading;
            }
            let (spec, args) = self.server.commands().checked_as(spec, args);
            let object = denied.object(spec, args);
            self.log_refusal(denied.reason(), self.context(), object, None);
            Failure::NoPermission(denied.text(&self.login.name, spec))
        })
    }

    /// Returns the user's ACL permissions, in the form that checks single records of any table.
    pub(crate) fn record_permissions(&self) -> RecordPermissions<'_> {
        RecordPermissions {
            user: &self.login.user,
            node: self.server.node(),
            commands: self.server.commands(),
        }
    }

    /// Checks that the user may run the current command on the key to which the stored `record`
    /// belongs.
    pub(crate) fn authorize_record(&self, table: &RawTable, record: &[u8]) -> Result<(), Failure> {
        let key = key_name_of(table, record);
        self.record_permissions().permit(self.spec(), Some(table.name()), Some(&key)).map_err(
            |denied| {
                self.log_refusal(denied.reason(), self.context(), &key, None);
                Failure::NoPermission(denied.text(&self.login.name, self.spec()))
            },
        )
    }

    /// Checks that the user has any permission in a numbered database.
    pub(crate) fn authorize_database(&self, number: u8) -> Result<(), Failure> {
        let database = |number| self.server.table_name(number);
        let may_use = self.login.user.may_use(&database(number), &database);
        let refusal = || Denied::Database.text_in_script(&self.login.name, self.spec());
        if may_use { Ok(()) } else { Err(Failure::Other(refusal())) }
    }

    fn context(&self) -> acl::Context {
        if self.queue.is_some() { acl::Context::Multi } else { acl::Context::TopLevel }
    }

    /// Adds to `ACL LOG` a command that the executor has refused inside a script or a transaction.
    pub(crate) fn log_denial(&self, AclDenial { reason, object, is_of_script }: &AclDenial) {
        let context = if *is_of_script { acl::Context::Script } else { acl::Context::Multi };
        let reasons = ["key", "channel", "database"];
        let known = reasons.into_iter().find(|known| known == reason);
        self.log_refusal(known.unwrap_or("command"), context, object, None);
    }

    /// Adds a refusal to ACL LOG. `user` is the name given in a failed login; `None` means the
    /// current user.
    fn log_refusal(
        &self,
        reason: &'static str,
        context: acl::Context,
        object: &[u8],
        user: Option<String>,
    ) {
        // Update the connection's `ClientInfo` first, so that the log entry names the current
        // command.
        self.touch();
        self.server.settings().refusals.add(acl::Refusal {
            reason,
            context,
            object: object.to_vec(),
            user: user.unwrap_or_else(|| self.login.name.clone()),
            client: self.describe(),
            latest: Instant::now(),
        });
    }

    /// Returns the user's permissions in the selected table, encoded for the node that executes the
    /// client's scripts and transactions.
    pub(crate) fn encoded_permissions(&self) -> Vec<u8> {
        let database = |number| self.server.table_name(number);
        self.login.user.permissions_in(self.selection.table.name(), &database)
    }

    // `MULTI` and `WATCH`.

    /// Starts to queue commands. The connection must not be in a transaction.
    pub(crate) fn begin_multi(&mut self) {
        debug_assert!(self.queue.is_none(), "MULTI calls are not nested");
        self.queue = Some(Box::new(MultiQueue::new(self.selected())));
    }

    /// Ends the transaction, for `EXEC` or `DISCARD`. Returns its commands and the watched keys,
    /// which end with it. Returns `None`, and changes nothing, outside a transaction.
    pub(crate) fn take_multi(&mut self) -> Option<(Box<MultiQueue>, WatchedKeys)> {
        Some((self.queue.take()?, std::mem::take(&mut self.watches)))
    }

    /// Reverses [`Session::take_multi`], so that `EXEC` can be attempted again.
    pub(crate) fn restore_multi(&mut self, queue: Box<MultiQueue>, watches: WatchedKeys) {
        assert!(self.queue.is_none(), "no command runs between two attempts of an EXEC");
        self.queue = Some(queue);
        self.watches = watches;
    }

    /// Watches keys of the selected table. Fails if the connection would watch too many.
    pub(crate) fn watch<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) -> CommandResult {
        debug_assert!(self.queue.is_none(), "WATCH is refused inside MULTI");
        self.watches.add(&self.selection.table, keys)?;
        self.watches.counted = Some(Arc::clone(&self.server.clients().registry().watching));
        Ok(())
    }

    pub(crate) fn unwatch(&mut self) {
        self.watches = WatchedKeys::default();
    }

    // Writes and their acknowledgements.

    /// Records a local write to the selected table. Its reply waits for acknowledgements.
    #[inline]
    pub(crate) fn record_local_write(&mut self, receipt: Receipt) {
        self.writes.record_write_to_selected(&self.selection.table, receipt);
    }

    /// Queues the messages that the current script has sent with `PUBLISH`. They are published only
    /// once the script's write is acknowledged.
    pub(crate) fn queue_script_messages(&mut self, side_effects: &mut SideEffects) {
        self.outbox.extend(side_effects.messages.drain(..), self.writes.index_of_current());
    }

    /// Waits until the pending writes are acknowledged. For each write that times out, replaces
    /// its reply in `reply` with a `NOACK` error, and discards the messages of its script.
    pub(crate) async fn await_acknowledgements(&mut self, reply: &mut ReplyBuffer) {
        let withheld_from = self.subscriptions.withheld_from();
        let failed = self.writes.settle(self.server.settings(), reply, withheld_from).await;
        self.outbox.discard_of_writes(&failed);
        debug_assert_eq!(self.writes.pending(), 0, "no reply waits any more");
    }

    /// Sends the notifications and invalidations of the selected table, if the connection has
    /// written since the last call.
    #[inline]
    pub(crate) fn notify_of_writes(&mut self) {
        if self.writes.take_has_written() {
            self.server.notifier().catch_up(&self.selection.table);
        }
    }

    /// Publishes the queued messages that scripts have sent with `PUBLISH`. The caller must have
    /// waited until the scripts' writes are acknowledged.
    pub(crate) async fn flush_outbox(&mut self) {
        self.meter.restart();
        while let Some(message) = self.outbox.take() {
            // The script's reply is already written, so a refused message can only be dropped.
            let _ = self.publish(message.is_shard, &message.channel, &message.payload);
            self.meter.read_clock(self.server.statistics());
            self.yield_turn().await;
        }
    }

    // Pub/sub and `MONITOR`.

    /// Subscribes to a channel or pattern. Its confirmation will begin at the offset `start` of the
    /// reply buffer. Returns false if the connection had that subscription already.
    pub(crate) fn subscribe(
        &mut self,
        kind: SubscriptionKind,
        name: &[u8],
        start: usize,
    ) -> Result<bool, SubscribeError> {
        let server = &self.server;
        let limit = server.settings().max_unread;
        let sentinel = server.failover().sentinel().filter(|_| self.client.is_sentinel);
        let open = || {
            sentinel
                .map_or_else(|| server.node().subscriber(limit), |it| it.channels.subscriber(limit))
        };
        self.subscriptions.subscribe(kind, name, start, open)
    }

    /// Records the numbers of subscriptions for CLIENT LIST and INFO.
    pub(crate) fn note_subscriptions(&mut self) {
        let counted = || Arc::clone(&self.server.clients().registry().subscribed);
        self.subscribed = self.subscriptions.is_subscribed().then(counted);
        let kinds = [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];
        self.client.details().subscriptions = kinds.map(|kind| self.subscriptions.count(kind));
    }

    /// Publishes a message to the cluster. Returns the number of its receivers.
    pub(crate) fn publish(
        &self,
        is_shard: bool,
        channel: &[u8],
        message: &[u8],
    ) -> Result<usize, Failure> {
        check_publish(channel)?;
        let kind = if is_shard { SubscriptionKind::Shard } else { SubscriptionKind::Channel };
        let receivers = self.server.node().publish(kind.topic(channel), message);
        receivers.map_err(|error| Failure::Other(format!("ERR {error}")))
    }

    pub(crate) fn start_monitoring(&mut self) {
        self.monitoring = Some(Box::new(self.server.clients().monitors().join()));
    }

    // Client-side caching.

    /// Turns `CLIENT TRACKING` on, or replaces its options.
    pub(crate) fn start_tracking(&mut self, options: TrackingOptions) {
        let notifier = self.server.notifier();
        let table = &self.selection.table;
        Tracking::replace(&mut self.tracking, notifier, self.client.id, table, options);
    }

    pub(crate) fn stop_tracking(&mut self) {
        self.tracking = None;
    }

    /// Takes the tracking state out of the session if the command cannot affect the client's
    /// cache, so that the command takes the fast path. [`Session::resume_tracking`] must follow.
    pub(crate) fn suspend_tracking_for(
        &mut self,
        spec: &Spec,
        args: Args<'_>,
    ) -> Option<Box<Tracking>> {
        self.tracking.take_if(|tracking| tracking.is_unaffected_by(spec, args))
    }

    pub(crate) fn resume_tracking(&mut self, tracking: Box<Tracking>) {
        debug_assert!(self.tracking.is_none(), "a data command does not turn tracking on");
        self.tracking = Some(tracking);
    }

    /// Writes the invalidations of all finished writes, if this connection receives invalidations.
    pub(crate) fn write_invalidations(&self, reply: &mut ReplyBuffer) {
        if self.tracking.is_some() || self.client.invalidations.is_redirect_target() {
            self.server.notifier().catch_up_all();
            self.client.invalidations.write(self.subscriptions.is_subscribed(), reply);
        }
    }

    /// Ends a command of a client with `CLIENT TRACKING`, whose reply begins at `start`. Writes the
    /// invalidations of all writes that the command may have seen: those of the command's own keys
    /// after the reply, and the others before it. Returns the new position of the reply.
    pub(crate) fn write_invalidations_around(
        &mut self,
        start: usize,
        reply: &mut ReplyBuffer,
    ) -> Range<usize> {
        let command = self.tracking.as_mut().map(|it| std::mem::take(&mut it.command));
        let command = command.unwrap_or_default();
        if !command.keys.is_empty() || self.current.spec.is_some_and(|spec| spec.has(READ | WRITE))
        {
            self.selection.table.wait_for_current_write();
        }
        self.server.notifier().catch_up_all();
        match reply.protocol {
            // A RESP2 client receives its invalidations on another connection.
            Protocol::Resp2 => start..reply.len(),
            Protocol::Resp3 => self.client.invalidations.write_around(&command, start, reply),
        }
    }

    /// Inserts the pending cache invalidations into `reply` at the offset `start`. The replies from
    /// there on belong to writes of keys that the client has not cached, which ran without sending
    /// invalidations in between (see `dispatch::run_tracked`).
    pub(crate) fn write_invalidations_before(&mut self, start: usize, reply: &mut ReplyBuffer) {
        self.selection.table.wait_for_current_write();
        self.server.notifier().catch_up_all();
        if reply.protocol == Protocol::Resp3 {
            let moved =
                self.client.invalidations.write_around(&CommandKeys::default(), start, reply);
            self.writes.shift_replies(start, moved.start - start);
        }
    }

    // The connection's share of memory and processor time.

    /// Counts `bytes` of temporary memory against the node's budget for clients, until the current
    /// command ends. If a command calls this several times, only the largest value counts.
    ///
    /// # Errors
    ///
    /// If the clients together exceed their memory budget, and this one uses the most. The
    /// connection closes then.
    pub(crate) fn charge_memory(&mut self, bytes: usize) -> CommandResult {
        self.memory.command_bytes = self.memory.command_bytes.max(bytes);
        self.charge_buffers(self.memory.buffer_bytes)
    }

    /// Reports the connection's total memory to the node's budget for clients, given the size of
    /// its buffers. Fails as [`Session::charge_memory`] does.
    #[inline]
    pub(crate) fn charge_buffers(&mut self, buffer_bytes: usize) -> CommandResult {
        // A vector may have twice the capacity that it uses.
        let queue = self.queue.as_ref().map_or(0, |queue| 2 * queue.bytes);
        let tracking = self.tracking.as_ref().map_or(0, |tracking| tracking.memory_bytes());
        let state = queue
            + tracking
            + self.watches.memory_bytes()
            + self.writes.memory_bytes()
            + self.outbox.memory_bytes();
        self.memory.report(buffer_bytes, state)
    }

    /// Forgets the temporary memory of the command that has ended.
    pub(crate) fn release_command(&mut self) {
        self.memory.command_bytes = 0;
    }

    /// Exempts a large reply of `bytes` bytes from the memory budget for a limited time. Such an
    /// exemption is called a *loan*. The command has already written, so disconnecting the client
    /// now would lose any elements that the command has popped.
    pub(crate) fn borrow_for_reply(&mut self, bytes: usize) {
        if bytes > LARGE_REPLY_BYTES {
            let term = if self.spec().has(REMOVES) { POP_REPLY_LOAN } else { WRITE_REPLY_LOAN };
            self.memory.begin_loan(2 * bytes, term);
        }
    }

    /// Ends the [loan](Session::borrow_for_reply), so that all memory of the connection counts
    /// towards the budget again.
    pub(crate) fn end_loan(&mut self) {
        self.memory.end_loan();
    }

    /// Returns the time at which the current [loan](Session::borrow_for_reply) ends, if there is
    /// one.
    pub(crate) fn loan_due(&self) -> Option<Instant> {
        self.memory.loan_due
    }

    /// Lets other connections run if this one has used up its turn, a time slice of about a
    /// millisecond.
    pub(crate) async fn yield_turn(&mut self) {
        if self.meter.is_turn_over() {
            Box::pin(self.server.clients().scheduler().yield_turn()).await;
            self.meter.begin_turn();
            self.meter.restart();
        }
    }

    /// Runs `work` on a blocking thread, once the client's user is below its limit of such threads.
    pub(crate) async fn run_blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Failure> {
        let turn = self.server.clients().scheduler().reserve_thread(&self.login.name).await;
        let done = task::spawn_blocking(move || {
            // The thread stays reserved until the work ends, even if the connection is closed
            // earlier.
            let _turn = turn;
            work()
        });
        // The blocking task is cancelled only when the runtime shuts down.
        done.await.map_err(|_| Failure::Stopped)
    }

    // Statistics, `INFO` and `CLIENT LIST`.

    /// Attributes the time since the last measurement to the commands that have run in it.
    pub(crate) fn read_clock(&mut self) {
        self.meter.read_clock(self.server.statistics());
    }

    /// Adds the commands and lookups of this connection to the counters of the server.
    pub(crate) fn report_counts(&mut self) {
        self.meter.report(self.server.counters());
    }

    /// Publishes the time and the state of the connection for `CLIENT LIST`.
    pub(crate) fn touch(&self) {
        self.client.touch(ClientActivity {
            command: self.current.spec.map_or(u16::MAX, |spec| spec.number),
            queued: self.queue.as_ref().map(|queue| queue.order.len()),
            watched: self.watches.keys,
            memory_bytes: self.memory.reported_bytes,
        });
    }

    /// Returns this connection's line of `CLIENT LIST`.
    pub(crate) fn describe(&self) -> String {
        self.client.line(&self.server.databases(), self.server.commands())
    }

    /// Returns the role that `INFO` reports: normally `master`, because every node accepts writes.
    /// For a client with [`ONE_PRIMARY`] in its name, all nodes but one report `slave`.
    pub(crate) fn role(&self) -> &'static str {
        let is_primary =
            || self.server.failover().master_choice().only_primary() == self.server.node().name();
        let wants_one_primary = self.client.details().name.contains(ONE_PRIMARY);
        if wants_one_primary && !is_primary() { "slave" } else { "master" }
    }
}

/// The user that a connection acts as.
pub(crate) struct Login {
    name: String,
    /// The [number](user_number) that identifies the user in its leases.
    number: u64,
    user: Arc<User>,
    /// False if the client still has to authenticate.
    is_authenticated: bool,
    /// The cached result of [`Login::needs_no_checks`], which every command needs.
    ///
    /// Invariant: it is true only if `is_authenticated` is true and `early` is `None`.
    is_unrestricted: bool,
    /// The value of the users' change counter, `Users::generation`, when `user` was looked up.
    generation: u64,
    /// `Some` if the client logged in before this node knew the cluster's users. It contains the
    /// password that the client gave, if any, which is checked again once those users are known.
    early: Option<Option<Box<[u8]>>>,
}

impl Login {
    /// Returns the login of a client that has sent no credentials. It acts as the user `default`,
    /// and is authenticated if that user needs no password.
    fn new(server: &ServerState, client: SocketAddr) -> Login {
        // Test `are_known` before reading the users. If the cluster's users arrive in between, the
        // login counts as early, and `refresh_user` checks it again.
        let early = (!server.users().are_known()).then_some(None);
        let generation = server.users().refresh();
        let user = server.users().default_user();
        let is_authenticated = server.admits(&user, None, client);
        let name = DEFAULT_USER.to_owned();
        let mut login = Login {
            name,
            number: 0,
            user,
            is_authenticated,
            is_unrestricted: false,
            generation,
            early,
        };
        login.is_unrestricted = login.needs_no_checks();
        login
    }

    /// True if the client may do everything, and its login will not be checked again.
    fn needs_no_checks(&self) -> bool {
        self.is_authenticated && self.early.is_none() && self.user.is_unrestricted()
    }

    #[inline]
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    #[inline]
    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    #[inline]
    pub(crate) fn is_unrestricted(&self) -> bool {
        self.is_unrestricted
    }
}

/// The table that a connection has selected, with the values that are derived from it.
///
/// Invariant: `handles.table` is `table`, and `table_number` is computed from that table's name.
struct Selection {
    table: RawTable,
    /// The database number by which `table` was selected. `None` if it was selected by name.
    number: Option<u8>,
    handles: Arc<BatchHandles>,
    /// A hash of the table's name, which identifies the table in [`ClientContext`].
    table_number: u64,
    /// For each [`RiskyUse`], the second in which it was last reported for `table`, or 0.
    reported: [u64; 2],
    /// One bit for each *provisional* database number, which may still be given to another table;
    /// see the module's overview. The bits outlive a `SELECT`, because writes to the earlier table
    /// may still be pending.
    ///
    /// Invariant: bit 0 is clear, because database 0 is never given to another table.
    provisional: u16,
}

impl Selection {
    /// Selects `table` as database 0.
    fn new(server: &Arc<ServerState>, table: RawTable) -> Selection {
        Selection {
            handles: Arc::new(BatchHandles { server: Arc::clone(server), table: table.clone() }),
            table_number: ClientContext::number_of(table.name()),
            table,
            number: Some(0),
            reported: [0; 2],
            provisional: 0,
        }
    }

    fn select(&mut self, server: &Arc<ServerState>, table: RawTable, number: Option<u8>) {
        *self =
            Selection { number, provisional: self.provisional, ..Selection::new(server, table) };
        debug_assert_eq!(self.handles.table.name(), self.table.name());
    }

    fn is_provisional(&self, number: u8) -> bool {
        self.provisional & (1 << number) != 0
    }

    fn mark_provisional(&mut self, number: u8) {
        debug_assert_ne!(number, 0, "database 0 is never given to another table");
        self.provisional |= 1 << number;
    }

    fn clear_provisional(&mut self, number: u8) {
        debug_assert!(self.is_provisional(number), "database {number} was provisional");
        self.provisional &= !(1 << number);
    }
}

/// Clones of the session's server and table, which a batch can borrow while its commands mutate the
/// session. Cloning the originals for each batch would write to reference counts that all threads
/// share.
pub(crate) struct BatchHandles {
    pub(crate) server: Arc<ServerState>,
    pub(crate) table: RawTable,
}

/// The command that a connection is running.
///
/// Invariant: between two commands, `ticket` is `None` and `yields` is `ToAll`.
struct CurrentCommand {
    /// The command table entry. It stays set after the command, for `CLIENT LIST`.
    spec: Option<&'static Spec>,
    /// The position of a blocking command in the leader's wait queues.
    ticket: Option<WaitTicket>,
    /// Which waiting clients the command must not overtake.
    yields: YieldPolicy,
}

/// What a connection has charged to the node's memory budget for clients.
///
/// Invariant: `reported_bytes` is a positive multiple of [`IDLE_CONNECTION_BYTES`]. The rounding
/// keeps most commands from changing the account.
struct MemoryCharge {
    account: Account,
    /// The size of the connection's buffers at the last report.
    buffer_bytes: usize,
    /// The peak memory of the current command, apart from those buffers.
    command_bytes: usize,
    /// The total of the last report.
    reported_bytes: usize,
    /// The time until which a large reply is exempt from the budget, if there is such an exemption;
    /// see [`Session::borrow_for_reply`].
    loan_due: Option<Instant>,
}

impl MemoryCharge {
    fn new(account: Account) -> MemoryCharge {
        MemoryCharge {
            account,
            buffer_bytes: 0,
            command_bytes: 0,
            reported_bytes: IDLE_CONNECTION_BYTES,
            loan_due: None,
        }
    }

    /// Reports a new total to the account. `state_bytes` is the memory of the session's parts.
    #[inline]
    fn report(&mut self, buffer_bytes: usize, state_bytes: usize) -> CommandResult {
        self.buffer_bytes = buffer_bytes;
        let used = buffer_bytes + self.command_bytes + state_bytes;
        self.reported_bytes = (used / IDLE_CONNECTION_BYTES + 1) * IDLE_CONNECTION_BYTES;
        debug_assert!(self.reported_bytes > used, "the account covers all memory in use");
        self.account.set_usage(self.reported_bytes).map_err(|_| Failure::OverBudget)
    }

    fn begin_loan(&mut self, bytes: usize, term: Duration) {
        self.account.set_borrowed(bytes);
        self.loan_due = Some(Instant::now() + term);
    }

    fn end_loan(&mut self) {
        self.account.set_borrowed(0);
        self.loan_due = None;
    }
}

/// Which replies the client wants, as set by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    #[default]
    All,
    /// No replies are sent until CLIENT REPLY ON.
    None,
    /// The reply to the next command is skipped.
    AllButNext,
    /// The reply to the current command is skipped.
    AllButThis,
}

impl ReplyMode {
    /// Notes that a command begins.
    #[inline]
    pub(crate) fn begin(&mut self) {
        if *self == ReplyMode::AllButNext {
            *self = ReplyMode::AllButThis;
        }
    }

    /// Notes that a command has ended. Removes its reply, which begins at `start`, if the client
    /// does not want it.
    #[inline]
    pub(crate) fn end(&mut self, reply: &mut ReplyBuffer, start: usize) {
        // As in Redis, pushes are sent all the same, such as the confirmation of SUBSCRIBE.
        if *self != ReplyMode::All && !reply.has_pushed() {
            reply.truncate(start);
        }
        if *self == ReplyMode::AllButThis {
            *self = ReplyMode::All;
        }
    }
}

/// The latest read barrier of a connection, while it is still valid.
///
/// A *read barrier* waits until this node has every acknowledged write of a strict table. A read of
/// this node's copy is linearizable if such a barrier began after the command had arrived; see
/// rule "Strict tables". So one barrier covers all commands that are in the read buffer, and a
/// pipeline of 100 `GET`s costs one round trip.
///
/// Invariant: the connection calls [`ReadBarrier::expire`] before it executes input that arrived
/// after the barrier began.
#[derive(Default)]
pub(crate) struct ReadBarrier(Option<Box<BarrierResult>>);

impl ReadBarrier {
    /// Discards the barrier, because input may arrive that the barrier does not cover.
    #[inline]
    pub(crate) fn expire(&mut self) {
        self.0 = None;
    }

    /// Returns the result of the cached barrier, if that barrier was for `table` and is still
    /// valid.
    pub(crate) fn result(&self, table: &RawTable) -> Option<Result<(), WriteError>> {
        let (known, reloads, result) = self.0.as_deref()?;
        // Another table may have the name of a dropped one.
        let is_same = known.name() == table.name() && !known.is_dropped();
        (is_same && known.reloads() == *reloads).then(|| result.clone())
    }

    /// Waits until the current command may read `table`. A failure is cached like a success, so
    /// that without a majority a pipeline waits for one timeout, not for one per command.
    async fn pass(&mut self, table: &RawTable, timeout: Duration) -> Result<(), WriteError> {
        if !table.backend().needs_read_barrier() {
            return Ok(());
        }
        if let Some(result) = self.result(table) {
            return result;
        }
        let result = table.barrier(timeout).await;
        self.0 = Some(Box::new((table.clone(), table.reloads(), result.clone())));
        result
    }
}

/// The table of a read barrier, the table's count of [reloads](RawTable::reloads) at the end of the
/// barrier, and the barrier's result. A reload replaces this node's copy, for example with a Raft
/// snapshot. The copy is incomplete meanwhile, so a later reload invalidates the barrier.
type BarrierResult = (RawTable, u64, Result<(), WriteError>);

#[cfg(test)]
mod tests {
    use super::{ReplyBuffer, ReplyMode};

    #[test]
    fn a_client_gets_the_replies_that_it_wants() {
        let mut reply_mode = ReplyMode::default();
        let mut reply = ReplyBuffer::default();
        let steps = [
            ("a", None),
            ("-", Some(ReplyMode::AllButNext)),
            ("-", None),
            ("b", None),
            ("-", Some(ReplyMode::None)),
            ("-", None),
            ("-", None),
            ("c", Some(ReplyMode::All)),
            ("-", Some(ReplyMode::AllButNext)),
            ("d", Some(ReplyMode::All)),
            ("e", None),
        ];
        for (text, change) in steps {
            reply_mode.begin();
            let start = reply.len();
            reply.simple(text);
            reply_mode = change.unwrap_or(reply_mode);
            reply_mode.end(&mut reply, start);
        }
        assert_eq!(reply.bytes(), b"+a\r\n+b\r\n+c\r\n+d\r\n+e\r\n");
    }
}
