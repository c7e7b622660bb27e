//! The state of a connection between two commands. `state` composes the other parts.

pub(super) mod login;
pub(super) mod meter;
pub(crate) mod multi;
pub(crate) mod subscriptions;
pub(super) mod tracking;
pub(crate) mod writes;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tombolo::WriteError;
use tombolo::raw::{Account, RawTable};
use tombolo_platform::task;
use tombolo_redis::acl::{Denied, Request, User};
use tombolo_redis::protocol::{Args, Failure, Protocol, Reply};
use tombolo_redis::spec::{
    self, ADMIN, Done, Group, NO_AUTH, READ, REMOVES, Spec, WHILE_JOINING, WRITE,
};
use tombolo_redis::{Announces, DATABASES, Manners, Refusal, Ticket, Yields, check_publish};

use super::acl::{DEFAULT_USER, log, user_number};
use super::clients::invalidations::CommandKeys;
use super::clients::pauses::TimedPause;
use super::clients::{ClientActivity, ClientInfo, MonitorReceiver};
use super::export;
use super::failover::Sentinel;
use super::failure::{dropped, typed};
use super::risky_uses::RiskyUse;
use super::server::ServerState;
use crate::databases::{SelectedTable, TABLE_POLL_INTERVAL, default_name, is_placeholder};
use crate::permissions::{RecordPermissions, key_name_of};
use login::Login;
use meter::CommandMeter;
use multi::{MultiQueue, WatchedKeys};
use subscriptions::{SubscriptionKind, Subscriptions};
use tracking::Tracking;
use writes::{ScriptOutbox, WriteTracker};

/// Memory of an idle connection, in bytes. Its account changes in steps of this size.
const IDLE_CONNECTION_BYTES: usize = 4_096;

/// Part of the name of a client that needs exactly one master among all nodes.
const ONE_PRIMARY: &str = "one-primary";

/// Size of an answer, in bytes, from which its memory is borrowed.
const LARGE_REPLY_BYTES: usize = 256 << 10;
/// Time that a client has to read what its pop has taken.
const POP_REPLY_LOAN: Duration = Duration::from_secs(10);
/// Time that a link has to free its copies of a write and its answer, which fill the budget too.
const WRITE_REPLY_LOAN: Duration = Duration::from_millis(100);

/// Longest time between the drop of a strict default table and the creation of its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

// MERGED: The session: who the client is, which table it has selected, and what it has begun.

/// Copies of [`Session::server`] and [`Session::table`], which a batch borrows while its commands
/// change the session. Cloning the originals for each batch would write to reference counts that
/// all threads share.
pub(crate) struct BatchHandles {
    pub(crate) server: Arc<ServerState>,
    pub(crate) table: RawTable,
}

pub(crate) struct Session {
    pub(crate) server: Arc<ServerState>,
    pub(crate) client: Arc<ClientInfo>,
    pub(crate) table: RawTable,
    /// Invariant: `handles.table` is `table`.
    pub(crate) handles: Arc<BatchHandles>,
    /// Database number by which the table was selected. `None` if it was selected by name.
    pub(crate) number: Option<u8>,
    /// One bit for each database number that was opened while it could still be given to another
    /// table. See `provisional.rs`.
    pub(crate) provisional: u16,
    /// The number of the table in [`Manners`].
    table_number: u64,
    /// The second in which each [`RiskyUse`] of the table was last reported, or 0.
    reported: [u64; 2],
    /// The ticket of the current command, once it is about to wait for an element.
    pub(crate) ticket: Option<Ticket>,
    /// The clients that go before the current command.
    pub(crate) yields: Yields,
    /// The user that the client has authenticated as.
    pub(crate) login: Login,
    /// The current command, or the latest one. `None` if it is unknown.
    pub(crate) command: Option<&'static Spec>,
    /// True if the connection closes once the reply to the current command is sent.
    pub(crate) closes: bool,
    /// Pauses of tables that this connection began.
    pub(crate) pauses: Vec<TimedPause>,
    /// Channels that this connection listens to.
    pub(crate) subscriptions: Subscriptions,
    /// Tracking state, if the client has turned on CLIENT TRACKING.
    pub(crate) tracking: Option<Box<Tracking>>,
    pub(crate) meter: CommandMeter,
    /// The commands queued since MULTI; `None` outside a transaction.
    pub(crate) queue: Option<Box<MultiQueue>>,
    /// Keys that must not change before EXEC.
    pub(crate) watches: WatchedKeys,
    /// Commands of other clients that this client will be shown, if it has sent MONITOR.
    pub(crate) monitoring: Option<Box<MonitorReceiver>>,
    /// Reply mode that the client chose with CLIENT REPLY.
    pub(crate) reply_mode: ReplyMode,
    pub(crate) writes: WriteTracker,
    pub(crate) outbox: ScriptOutbox,
    pub(crate) barrier: ReadBarrier,
    pub(crate) export: export::ExportRequest,
    account: Account,
    /// Time until which the memory of the unsent reply is borrowed, if it is.
    pub(crate) loan_due: Option<Instant>,
    /// Bytes of the connection's buffers, as of its last report.
    buffer_bytes: usize,
    /// The most bytes that the current command has held beside them.
    command_bytes: usize,
    /// Bytes that the account holds.
    memory_bytes: usize,
    /// Counts the connection for INFO while it has subscriptions.
    subscribed: Option<Arc<()>>,
}

impl Session {
    pub(crate) fn new(server: Arc<ServerState>, client: Arc<ClientInfo>) -> Session {
        let table = server.default_table();
        let login = Login::new(&server, client.address);
        client.details().table = table.name().to_owned();
        client.details().is_strict = table.is_strict();
        Session {
            account: client.open_account(&server.node),
            handles: Arc::new(BatchHandles { server: Arc::clone(&server), table: table.clone() }),
            server,
            client,
            table_number: Manners::number_of(table.name()),
            reported: [0; 2],
            ticket: None,
            yields: Yields::ToAll,
            table,
            number: Some(0),
            provisional: 0,
            login,
            command: None,
            closes: false,
            pauses: Vec::new(),
            subscriptions: Subscriptions::default(),
            tracking: None,
            meter: CommandMeter::default(),
            queue: None,
            watches: WatchedKeys::default(),
            monitoring: None,
            reply_mode: ReplyMode::default(),
            writes: WriteTracker::default(),
            outbox: ScriptOutbox::default(),
            barrier: ReadBarrier::default(),
            export: export::ExportRequest::default(),
            loan_due: None,
            buffer_bytes: 0,
            command_bytes: 0,
            memory_bytes: IDLE_CONNECTION_BYTES,
            subscribed: None,
        }
    }

    /// The node's Sentinel, if the client has connected to its port.
    pub(crate) fn sentinel(&self) -> Option<&Sentinel> {
        self.server.sentinel.as_ref().filter(|_| self.client.is_sentinel)
    }

    /// Returns true if the state of the connection gives no reason to refuse, queue or delay a
    /// command on data. No such command changes that state, so one test serves a batch.
    #[inline]
    pub(crate) fn is_ordinary(&self, protocol: Protocol) -> bool {
        self.login.is_authenticated
            && self.login.early.is_none()
            && self.queue.is_none()
            && self.provisional == 0
            && !self.client.is_sentinel
            && !self.subscriptions.restricts(protocol)
            && !self.subscriptions.has_unconfirmed()
            && !self.table.is_typed()
            && !self.table.is_strict()
    }

    /// Returns the manners of the current command, which writes to the selected table.
    #[inline]
    pub(crate) fn manners(&self) -> Manners {
        let Session { table_number: table, ticket, yields, .. } = *self;
        let Login { number: user, is_unrestricted, .. } = self.login;
        let announcing = self.announcing(Announces::Commands);
        Manners { yields, table, user, is_unrestricted, ticket, ..announcing }
    }

    /// Returns manners that only make announcements, if anybody wants them.
    #[inline]
    pub(crate) fn announcing(&self, announces: Announces) -> Manners {
        let classes = self.server.notifier.publisher.classes();
        match classes.any() {
            true => Manners { announces, unwanted: classes.unwanted(), ..Manners::default() },
            false => Manners::default(),
        }
    }

    /// Returns the role that INFO reports. Every node takes writes, so it is `master`. A client
    /// that needs exactly one among all nodes says so in its name, and the others report `slave`.
    pub(crate) fn role(&self) -> &'static str {
        let is_primary = || self.server.master_choice.only_primary() == self.server.node.name();
        let wants_one = self.client.details().name.contains(ONE_PRIMARY);
        if wants_one && !is_primary() { "slave" } else { "master" }
    }

    /// Returns a ticket without a rank.
    pub(crate) fn new_ticket(&self) -> Ticket {
        Ticket { rank: None, node: self.server.node_number, id: tombolo_platform::random() }
    }

    /// The row of the command that is running.
    pub(crate) fn spec(&self) -> &'static Spec {
        self.command.expect("only a known command runs")
    }

    /// Notes that the current command holds `bytes` bytes beside the connection's buffers, until it
    /// ends.
    ///
    /// # Errors
    ///
    /// If the node's clients are over their budget, and this one holds the most. Its connection
    /// closes then.
    pub(crate) fn charge_memory(&mut self, bytes: usize) -> Done {
        self.command_bytes = self.command_bytes.max(bytes);
        self.charge_buffers(self.buffer_bytes)
    }

    /// Borrows the memory for an answer of `bytes` bytes, whose write is made. If the budget closed
    /// the connection now, the elements that the write has removed would be lost.
    pub(crate) fn borrow_for_reply(&mut self, bytes: usize) {
        if bytes > LARGE_REPLY_BYTES {
            let term = if self.spec().has(REMOVES) { POP_REPLY_LOAN } else { WRITE_REPLY_LOAN };
            self.account.set_borrowed(2 * bytes);
            self.loan_due = Some(Instant::now() + term);
        }
    }

    /// Makes all memory of the connection count for the budget again.
    pub(crate) fn end_loan(&mut self) {
        self.account.set_borrowed(0);
        self.loan_due = None;
    }

    /// Gives back what the command has held.
    pub(crate) fn release_command(&mut self) {
        self.command_bytes = 0;
    }

    /// Reports the size of the connection's buffers. Fails as [`Session::charge_memory`] does.
    #[inline]
    pub(crate) fn charge_buffers(&mut self, buffer_bytes: usize) -> Done {
        self.buffer_bytes = buffer_bytes;
        // A vector may have twice the room that it uses.
        let queue = self.queue.as_ref().map_or(0, |queue| 2 * queue.bytes);
        let tracking = self.tracking.as_ref().map_or(0, |tracking| tracking.memory_bytes());
        let state = queue
            + tracking
            + self.watches.memory_bytes()
            + self.writes.memory_bytes()
            + self.outbox.memory_bytes();
        let all = (buffer_bytes + self.command_bytes + state) / IDLE_CONNECTION_BYTES
            * IDLE_CONNECTION_BYTES
            + IDLE_CONNECTION_BYTES;
        self.memory_bytes = all;
        self.account.hold(all).map_err(|_| Failure::OverBudget)
    }

    /// Waits until the current command may read this node's copy of `table`. Only a strict table
    /// makes it wait.
    pub(crate) async fn pass_barrier(&mut self, table: &RawTable) -> Done {
        let passed = self.barrier.pass(table, self.server.settings.ack_timeout).await;
        passed.map_err(|error| self.server.failure_of(error))
    }

    /// Lets other connections run if this one has used up its turn.
    pub(crate) async fn yield_turn(&mut self) {
        if self.meter.is_turn_over() {
            Box::pin(self.server.scheduler.yield_turn()).await;
            self.meter.begin_turn();
            self.meter.restart();
        }
    }

    /// Runs `work` on a thread that may block, once the client's user has a turn.
    pub(crate) async fn run_blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Failure> {
        let turn = self.server.scheduler.reserve_thread(&self.login.name).await;
        let done = task::spawn_blocking(move || {
            // The turn ends with the work, even if the connection is closed before.
            let _turn = turn;
            work()
        });
        // The blocking task is cancelled only when the runtime shuts down.
        done.await.map_err(|_| Failure::Stopped)
    }

    /// Publishes the messages of scripts. Their writes must be acknowledged.
    pub(crate) async fn flush_outbox(&mut self) {
        self.meter.restart();
        while let Some(message) = self.outbox.take() {
            // The script has had its reply, so a message that is refused can only be dropped.
            let _ = self.publish(message.is_shard, &message.channel, &message.payload);
            self.meter.read_clock(&self.server.statistics);
            self.yield_turn().await;
        }
    }

    /// Writes the invalidations of all finished writes, if the client gets invalidations.
    pub(crate) fn write_invalidations(&self, reply: &mut Reply) {
        if self.tracking.is_some() || self.client.invalidations.is_redirect_target() {
            self.server.notifier.catch_up_all();
            self.client.invalidations.write(self.subscriptions.is_subscribed(), reply);
        }
    }

    /// Ends a command of a tracking client, whose reply begins at `start`. Writes the invalidations
    /// of all writes that the command may have seen, and returns the new position of the reply.
    pub(crate) fn write_invalidations_around(
        &mut self,
        start: usize,
        reply: &mut Reply,
    ) -> Range<usize> {
        let command = self.tracking.as_mut().map(|it| std::mem::take(&mut it.command));
        let command = command.unwrap_or_default();
        if !command.keys.is_empty() || self.command.is_some_and(|spec| spec.has(READ | WRITE)) {
            self.table.wait_for_current_write();
        }
        self.server.notifier.catch_up_all();
        match reply.protocol {
            // Such a client gets its invalidations on another connection.
            Protocol::Resp2 => start..reply.len(),
            Protocol::Resp3 => self.client.invalidations.write_around(&command, start, reply),
        }
    }

    /// Inserts the invalidations of all finished writes at `start`, before the replies to writes
    /// that have no invalidations of their own.
    pub(crate) fn write_invalidations_before(&mut self, start: usize, reply: &mut Reply) {
        self.table.wait_for_current_write();
        self.server.notifier.catch_up_all();
        if reply.protocol == Protocol::Resp3 {
            let moved =
                self.client.invalidations.write_around(&CommandKeys::default(), start, reply);
            self.writes.shift_replies(start, moved.start - start);
        }
    }

    /// Records the time and the state of the connection for CLIENT LIST.
    pub(crate) fn touch(&self) {
        self.client.touch(ClientActivity {
            command: self.command.map_or(u16::MAX, |spec| spec.number),
            queued: self.queue.as_ref().map(|queue| queue.order.len()),
            watched: self.watches.keys,
            memory_bytes: self.memory_bytes,
        });
    }

    /// The line of CLIENT LIST for this connection.
    pub(crate) fn describe(&self) -> String {
        self.client.line(&self.server.databases(), self.server.commands)
    }

    /// Records the numbers of subscriptions for CLIENT LIST and INFO.
    pub(crate) fn note_subscriptions(&mut self) {
        let counted = || Arc::clone(&self.server.registry.subscribed);
        self.subscribed = self.subscriptions.is_subscribed().then(counted);
        let kinds = [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];
        self.client.details().subscriptions = kinds.map(|kind| self.subscriptions.count(kind));
    }

    /// Publishes a message. Returns the number of its receivers.
    pub(crate) fn publish(
        &self,
        is_shard: bool,
        channel: &[u8],
        message: &[u8],
    ) -> Result<usize, Failure> {
        check_publish(channel)?;
        let kind = if is_shard { SubscriptionKind::Shard } else { SubscriptionKind::Channel };
        let receivers = self.server.node.publish(kind.topic(channel), message);
        receivers.map_err(|error| Failure::Other(format!("ERR {error}")))
    }

    pub(crate) fn selected(&self) -> SelectedTable {
        SelectedTable { table: self.table.clone(), number: self.number }
    }

    pub(crate) fn select(&mut self, SelectedTable { table, number }: SelectedTable) {
        self.number = number;
        let mut details = self.client.details();
        table.name().clone_into(&mut details.table);
        details.number = number;
        details.is_strict = table.is_strict();
        drop(details);
        self.table_number = Manners::number_of(table.name());
        self.reported = [0; 2];
        self.writes.selects_another();
        if let Some(tracking) = &mut self.tracking {
            tracking.follow(&table);
        }
        self.handles =
            Arc::new(BatchHandles { server: Arc::clone(&self.server), table: table.clone() });
        self.table = table;
    }

    /// Notes that the connection has got `table` for a database number, and may write to it.
    pub(crate) fn note_opened(&mut self, table: &RawTable, number: u8) {
        if is_placeholder(table, number) {
            self.provisional |= 1 << number;
        }
    }

    /// Returns true if [`Session::report_use`] has had this use in the current second.
    #[inline]
    pub(crate) fn has_reported(&self, shown: RiskyUse) -> bool {
        self.reported[shown as usize] == self.server.uses.second()
    }

    /// Reports a use of the selected table unless that is strict, at most once a second.
    pub(crate) fn report_use(&mut self, shown: RiskyUse) {
        let uses = &self.server.uses;
        let second = uses.second();
        let before = std::mem::replace(&mut self.reported[shown as usize], second);
        if before != second && !self.table.is_strict() {
            uses.report(&self.server.node, self.table.name(), shown);
        }
    }

    /// Refuses a selected table that is not open. If it was dropped and created again, selects the
    /// new table of that name.
    #[inline]
    pub(crate) fn check_open(&mut self) -> Done {
        if self.table.is_writable() {
            return Ok(());
        }
        if self.table.is_withdrawn() {
            let name = self.table.name();
            let has_number = self.number.is_none_or(|it| self.server.table_name(it) == name);
            let table = self.server.node.raw_table(name).filter(|_| has_number);
            // Database 0 is never dropped. It has given way to a strict one, which is on its way.
            let gone =
                || if self.number == Some(0) { Failure::Loading } else { dropped(&self.table) };
            let table = table.ok_or_else(gone)?;
            if let Some(number) = self.number {
                self.note_opened(&table, number);
            }
            self.select(SelectedTable { table, number: self.number });
        }
        // A table that waits for its first sync would show too few records. Redis reports the same
        // error while it loads its data file, so clients know how to handle it.
        if self.table.is_writable() { Ok(()) } else { Err(Failure::Loading) }
    }

    /// Refuses a selected table of Rust values, whose bytes mean nothing to Redis clients.
    #[inline]
    pub(crate) fn check_not_typed(&self) -> Done {
        if self.table.is_typed() { Err(typed()) } else { Ok(()) }
    }

    /// True if this connection has paused `table`, so that its writes would wait for itself.
    pub(crate) fn has_paused(&self, table: &RawTable) -> bool {
        self.pauses.iter().any(|pause| pause.blocks(table.name()))
    }

    // MERGED: The login of a session, and the check of its rights.

    /// Authenticates the client as a user.
    pub(crate) fn log_in(
        &mut self,
        command: &[u8],
        name: &[u8],
        password: &[u8],
    ) -> Result<(), Failure> {
        let name = String::from_utf8_lossy(name).into_owned();
        let users = &self.server.users;
        let early = (!users.are_known()).then(|| Some(password.into()));
        let admits =
            |user: &Arc<User>| self.server.admits(user, Some(password), self.client.address);
        // Read the generation before the user. A change in between only causes another lookup.
        let generation = users.refresh();
        let Some(user) = users.find(&name).filter(admits) else {
            // Answer LOADING: the cluster may have this user, and clients do not retry after
            // WRONGPASS.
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
        self.server.registry.authenticated(self.client.id);
        Ok(())
    }

    /// Records the user for CLIENT LIST, and for the end of a deleted user's connections.
    fn note_user(&mut self) {
        self.note_listener();
        let mut details = self.client.details();
        details.user.clone_from(&self.login.name);
        details.user_id = self.login.early.is_none().then_some(self.login.user.id);
    }

    /// Gives the subscriptions the present rights of the client.
    pub(crate) fn note_listener(&mut self) {
        let is_restricted = !self.login.is_unrestricted && self.subscriptions.is_subscribed();
        let permissions = || Box::new((Arc::clone(&self.server), Arc::clone(&self.login.user)));
        self.subscriptions.permissions = is_restricted.then(permissions);
    }

    /// Applies changes of the connection's user. Returns false if the connection must close,
    /// because the user was deleted or lost a subscribed channel.
    pub(crate) fn refresh_user(&mut self) -> bool {
        let users = &self.server.users;
        let early = self.login.early.clone();
        self.login.early.take_if(|_| users.are_known());
        // A client admitted before the users were known may have too many rights, so refresh them
        // now.
        let generation = if early.is_some() { users.refresh() } else { users.generation() };
        if generation == self.login.generation && early.is_none() {
            return true;
        }
        // A user that was deleted and created again is another one, whatever its name.
        let is_same = |user: &Arc<User>| user.id == self.login.user.id || early.is_some();
        let Some(user) = users.find(&self.login.name).filter(is_same) else { return false };
        if early.is_some() || !self.login.is_authenticated {
            // The user may need another password in this cluster, or need none any more.
            let password = early.flatten();
            self.login.is_authenticated =
                self.server.admits(&user, password.as_deref(), self.client.address);
        }
        // An early login changes from the id in the ACL file to the id in the cluster.
        self.login.number = user_number(&self.login.name, user.id);
        self.login.user = user;
        self.login.is_unrestricted = self.login.needs_no_checks();
        self.note_user();
        // These would go on sending data to a client whose early login turned out to be wrong.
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
        // Channel rights are checked only on SUBSCRIBE, so existing subscriptions are checked here.
        let may_stay_subscribed = self.client.is_sentinel
            || kinds.iter().all(|(kind, is_pattern)| {
                self.subscriptions.names(*kind).iter().all(|name| user.may_hear(name, *is_pattern))
            });
        // Until the connection has ended, every further call must give the same answer.
        if may_stay_subscribed {
            self.login.generation = generation;
        }
        may_stay_subscribed
    }

    /// Tests if the client may execute a command.
    pub(crate) fn permits(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), Denied> {
        // Most servers have only an unrestricted user, and should not pay for the check.
        // Rules are about the data, which the Sentinel port does not reach.
        if self.login.is_unrestricted || self.client.is_sentinel {
            return Ok(());
        }
        let (spec, args) = self.server.commands.checked_as(spec, args);
        let database = |number| self.server.table_name(number);
        self.login.user.check(&Request {
            spec,
            args,
            table: self.table.name(),
            database: &database,
        })
    }

    /// Returns true for a command on a strict table that a majority serves before this node has
    /// joined. That needs a majority in which no credentials were ever changed.
    fn is_served_early(&self, spec: &Spec) -> bool {
        self.table.is_strict()
            && !spec.has(ADMIN)
            && self.table.outage().is_none()
            && self.server.users.are_as_configured()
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
            // The right may be on its way, and clients do not retry after NOPERM.
            if self.login.early.is_some() {
                return Failure::Loading;
            }
            let (spec, args) = self.server.commands.checked_as(spec, args);
            let object = denied.object(spec, args);
            self.log_refusal(denied.reason(), self.context(), object, None);
            Failure::NoPermission(denied.text(&self.login.name, spec))
        })
    }

    /// Returns the client's rights on stored records.
    pub(crate) fn record_permissions(&self) -> RecordPermissions<'_> {
        RecordPermissions {
            user: &self.login.user,
            node: &self.server.node,
            commands: self.server.commands,
        }
    }

    /// Checks the current command, which names a stored record, on the key that this belongs to.
    pub(crate) fn authorize_record(&self, table: &RawTable, record: &[u8]) -> Result<(), Failure> {
        let key = key_name_of(table, record);
        self.record_permissions().permit(self.spec(), Some(table.name()), Some(&key)).map_err(
            |denied| {
                self.log_refusal(denied.reason(), self.context(), &key, None);
                Failure::NoPermission(denied.text(&self.login.name, self.spec()))
            },
        )
    }

    /// Checks that the client has any right in a numbered database.
    pub(crate) fn authorize_database(&self, number: u8) -> Result<(), Failure> {
        let database = |number| self.server.table_name(number);
        let may_use = self.login.user.may_use(&database(number), &database);
        let refusal = || Denied::Database.text_in_script(&self.login.name, self.spec());
        if may_use { Ok(()) } else { Err(Failure::Other(refusal())) }
    }

    fn context(&self) -> log::Context {
        if self.queue.is_some() { log::Context::Multi } else { log::Context::TopLevel }
    }

    /// Notes that a script or an EXEC had a command that the client has no right to.
    pub(crate) fn was_refused(&self, Refusal { reason, object, is_of_script }: &Refusal) {
        let context = if *is_of_script { log::Context::Script } else { log::Context::Multi };
        let reasons = ["key", "channel", "database"];
        let known = reasons.into_iter().find(|known| known == reason);
        self.log_refusal(known.unwrap_or("command"), context, object, None);
    }

    /// Adds a refusal to ACL LOG. `user` is the name given in a failed login; `None` means the
    /// current user.
    fn log_refusal(
        &self,
        reason: &'static str,
        context: log::Context,
        object: &[u8],
        user: Option<String>,
    ) {
        // The entry names the current command.
        self.touch();
        self.server.settings.refusals.add(log::Refusal {
            reason,
            context,
            object: object.to_vec(),
            user: user.unwrap_or_else(|| self.login.name.clone()),
            client: self.describe(),
            latest: Instant::now(),
        });
    }

    /// The rights of the client in the selected table, for the node that executes its transactions
    /// and scripts.
    pub(crate) fn encoded_permissions(&self) -> Vec<u8> {
        let database = |number| self.server.table_name(number);
        self.login.user.rights_in(self.table.name(), &database)
    }

    // MERGED: Connections whose database number can still be given to another table.
    //
    // A client library sends `SELECT 4` when it connects, and gets the default table `db4`. Later the
    // program sends `TOMBOLO CREATE rooms INDEX 4`, perhaps on that very connection. The connection
    // must then use `rooms`, without an error and without a reconnect.
    //
    // So a session remembers each number that it has opened while the default table was unwritten.
    // Before each command, it checks that such a number still means the same table, and otherwise
    // selects the number again. The checks end with the first write to the default table, which makes
    // the number permanent. All other connections pay one comparison with 0.
    //
    // A connection is closed instead if it has state in the old table: a write, a transaction, watched
    // or cached keys, or a blocking command. Its client reconnects, and gets the new table.

    /// Returns the selected number, if it is provisional.
    fn provisional_number(&self) -> Option<u8> {
        self.number.filter(|number| self.provisional & (1 << number) != 0)
    }

    /// Returns true if the selected number was provisional, and means another table now.
    pub(crate) fn has_moved(&self) -> bool {
        self.provisional_number().is_some_and(|number| {
            let name = self.server.table_name(number);
            // A strict default table is dropped before its number is given away.
            let was_released = self.table.is_strict() && self.table.is_withdrawn();
            name != self.table.name() || was_released && !self.table.was_written()
        })
    }

    /// Returns true if [`Session::follow_number`] must run before a command.
    #[cold]
    pub(crate) fn must_follow(&self, command: &Spec) -> bool {
        let Some(number) = self.provisional_number() else { return false };
        // A client can always log in, leave, or select another database.
        if command.has(NO_AUTH) || matches!(command.run, spec::Run::Select) {
            return false;
        }
        let uses_table = command.has(READ | WRITE) || command.group == Group::Transactions;
        self.has_moved() || uses_table && self.server.is_number_uncertain(&self.table, number)
    }

    /// Selects the provisional number again. Sets `closes` if the connection cannot move.
    pub(crate) async fn follow_number(&mut self) -> Done {
        let Some(number) = self.provisional_number() else { return Ok(()) };
        let old = self.table.clone();
        let server = &self.server;
        let given = async {
            while old.is_withdrawn() && server.table_name(number) == old.name() {
                sleep(TABLE_POLL_INTERVAL).await;
            }
        };
        // Without this wait, the connection would create the dropped table again at once.
        let _ = timeout(HANDOVER_TIMEOUT, given).await;
        let table = self.server.select_number(number).await?;
        if table.name() == old.name() && !old.is_withdrawn() {
            return Ok(());
        }
        let has_state = self.queue.is_some() || self.watches.keys > 0 || self.tracking.is_some();
        if has_state || old.was_written() {
            self.closes = true;
            return Ok(());
        }
        self.provisional &= !(1 << number);
        self.note_opened(&table, number);
        self.select(SelectedTable { table, number: Some(number) });
        Ok(())
    }

    /// Checks the provisional numbers after the writes of a batch were acknowledged, and forgets
    /// those that need no further checks.
    ///
    /// # Errors
    ///
    /// If a write has raced with the creation of another table under its number. The replies must
    /// not be sent then, because readers of that number will not find the write.
    #[cold]
    pub(crate) fn confirm_numbers(&mut self) -> io::Result<()> {
        let opened = self.provisional;
        for number in (1..DATABASES).filter(|number| opened & (1 << number) != 0) {
            let default = default_name(number);
            let is_written =
                self.server.node.raw_table(&default).is_some_and(|it| it.was_written());
            if is_written && self.server.table_name(number) != default {
                return Err(io::Error::other(format!("database {number} is another table now")));
            }
            // EXEC and DISCARD return to a database that was selected earlier.
            let is_in_use = self.number == Some(number) || self.queue.is_some();
            if is_written || !is_in_use {
                self.provisional &= !(1 << number);
            }
        }
        Ok(())
    }
}

// MERGED: Reply modes that a client selects with CLIENT REPLY.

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
    pub(crate) fn end(&mut self, reply: &mut Reply, start: usize) {
        // As in Redis, pushes are sent all the same, such as the confirmation of SUBSCRIBE.
        if *self != ReplyMode::All && !reply.has_pushed() {
            reply.truncate(start);
        }
        if *self == ReplyMode::AllButThis {
            *self = ReplyMode::All;
        }
    }
}

// MERGED: The read barrier of strict tables. A read of this node's copy is linearizable if a barrier began
// after the command had arrived. So one barrier serves all commands in the input.

/// The latest barrier of a connection, if no input has arrived since it began.
#[derive(Default)]
pub(crate) struct ReadBarrier(Option<Box<BarrierResult>>);

/// A table, its reloads at the end of the barrier, and the result.
type BarrierResult = (RawTable, u64, Result<(), WriteError>);

impl ReadBarrier {
    /// Notes that input may arrive, which the latest barrier does not cover.
    #[inline]
    pub(crate) fn expire(&mut self) {
        self.0 = None;
    }

    /// Returns the result of the barrier that covers the current command in `table`.
    pub(crate) fn result(&self, table: &RawTable) -> Option<Result<(), WriteError>> {
        let (known, reloads, result) = self.0.as_deref()?;
        // Another table may have the name of a dropped one.
        let is_same = known.name() == table.name() && !known.is_withdrawn();
        (is_same && known.reloads() == *reloads).then(|| result.clone())
    }

    /// Waits until the current command may read `table`. A failure covers the same commands as a
    /// success, so that a pipeline without a majority waits only once.
    async fn pass(&mut self, table: &RawTable, timeout: Duration) -> Result<(), WriteError> {
        if !table.is_strict() {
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

#[cfg(test)]
mod tests {
    use super::{Reply, ReplyMode};

    #[test]
    fn a_client_gets_the_replies_that_it_wants() {
        let mut reply_mode = ReplyMode::default();
        let mut reply = Reply::default();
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
