//! The session: who the client is, which table it has selected, and what it has begun.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tombolo_node::{Account, RawTable};
use tombolo_platform::task;
use tombolo_redis::protocol::{Failure, Protocol, Reply};
use tombolo_redis::spec::{Done, READ, REMOVES, Spec, WRITE};
use tombolo_redis::{Announces, Manners, Ticket, Yields, check_publish};

use super::barrier::Barrier;
use super::listening::{Listening, Listens};
use super::login::Login;
use super::meter::Meter;
use super::outbox::Outbox;
use super::queue::Queue;
use super::tracking::Tracking;
use super::wanted::Wanted;
use super::watches::Watches;
use super::writes::Writes;
use crate::databases::{Selected, is_placeholder};
use crate::resp::clients::monitors::Monitoring;
use crate::resp::clients::pause_budget::TimedPause;
use crate::resp::clients::registry::{Activity, ClientInfo};
use crate::resp::clients::stale::CommandKeys;
use crate::resp::export;
use crate::resp::failure::{dropped, typed};
use crate::resp::sentinel::Sentinel;
use crate::resp::shared::Shared;
use crate::resp::uses::Use;

/// Memory of an idle connection, in bytes. Its account changes in steps of this size.
const IDLE: usize = 4_096;

/// Part of the name of a client that needs exactly one master among all nodes.
const ONE_PRIMARY: &str = "one-primary";

/// Size of an answer, in bytes, from which its memory is borrowed.
const LARGE_ANSWER: usize = 256 << 10;
/// Time that a client has to read what its pop has taken.
const LOAN_OF_POP: Duration = Duration::from_secs(10);
/// Time that a link has to free its copies of a write and its answer, which fill the budget too.
const LOAN_OF_WRITE: Duration = Duration::from_millis(100);

/// Copies of [`Session::shared`] and [`Session::table`], which a batch borrows while its commands
/// change the session. Cloning the originals for each batch would write to reference counts that
/// all threads share.
pub(crate) struct Handles {
    pub(crate) shared: Arc<Shared>,
    pub(crate) table: RawTable,
}

pub(crate) struct Session {
    pub(crate) shared: Arc<Shared>,
    pub(crate) client: Arc<ClientInfo>,
    pub(crate) table: RawTable,
    /// Invariant: `handles.table` is `table`.
    pub(crate) handles: Arc<Handles>,
    /// Database number by which the table was selected. `None` if it was selected by name.
    pub(crate) number: Option<u8>,
    /// One bit for each database number that was opened while it could still be given to another
    /// table. See `provisional.rs`.
    pub(crate) provisional: u16,
    /// The number of the table in [`Manners`].
    table_number: u64,
    /// The second in which each [`Use`] of the table was last reported, or 0.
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
    pub(crate) listening: Listening,
    /// Tracking state, if the client has turned on CLIENT TRACKING.
    pub(crate) tracking: Option<Box<Tracking>>,
    pub(crate) meter: Meter,
    /// The commands queued since MULTI; `None` outside a transaction.
    pub(crate) queue: Option<Box<Queue>>,
    /// Keys that must not change before EXEC.
    pub(crate) watches: Watches,
    /// Commands of other clients that this client will be shown, if it has sent MONITOR.
    pub(crate) monitoring: Option<Box<Monitoring>>,
    /// Reply mode that the client chose with CLIENT REPLY.
    pub(crate) wanted: Wanted,
    pub(crate) writes: Writes,
    pub(crate) outbox: Outbox,
    pub(crate) barrier: Barrier,
    pub(crate) export: export::Request,
    account: Account,
    /// Time until which the memory of the unsent reply is borrowed, if it is.
    pub(crate) loan_due: Option<Instant>,
    /// Bytes of the connection's buffers, as of its last report.
    buffers: usize,
    /// The most bytes that the current command has held beside them.
    of_command: usize,
    /// Bytes that the account holds.
    held: usize,
    /// Counts the connection for INFO while it has subscriptions.
    subscribed: Option<Arc<()>>,
}

impl Session {
    pub(crate) fn new(shared: Arc<Shared>, client: Arc<ClientInfo>) -> Session {
        let table = shared.default_table();
        let login = Login::new(&shared, client.address);
        client.details().table = table.name().to_owned();
        client.details().is_strict = table.is_strict();
        Session {
            account: client.open_account(&shared.node),
            handles: Arc::new(Handles { shared: Arc::clone(&shared), table: table.clone() }),
            shared,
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
            listening: Listening::default(),
            tracking: None,
            meter: Meter::default(),
            queue: None,
            watches: Watches::default(),
            monitoring: None,
            wanted: Wanted::default(),
            writes: Writes::default(),
            outbox: Outbox::default(),
            barrier: Barrier::default(),
            export: export::Request::default(),
            loan_due: None,
            buffers: 0,
            of_command: 0,
            held: IDLE,
            subscribed: None,
        }
    }

    /// The node's Sentinel, if the client has connected to its port.
    pub(crate) fn sentinel(&self) -> Option<&Sentinel> {
        self.shared.sentinel.as_ref().filter(|_| self.client.is_sentinel)
    }

    /// Returns true if the state of the connection gives no reason to refuse, queue or delay a
    /// command on data. No such command changes that state, so one test serves a batch.
    #[inline]
    pub(crate) fn is_ordinary(&self, protocol: Protocol) -> bool {
        self.login.is_done
            && self.login.early.is_none()
            && self.queue.is_none()
            && self.provisional == 0
            && !self.client.is_sentinel
            && !self.listening.restricts(protocol)
            && !self.listening.has_unconfirmed()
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
        let classes = self.shared.notifier.notices.classes();
        match classes.any() {
            true => Manners { announces, unwanted: classes.unwanted(), ..Manners::default() },
            false => Manners::default(),
        }
    }

    /// Returns the role that INFO reports. Every node takes writes, so it is `master`. A client
    /// that needs exactly one among all nodes says so in its name, and the others report `slave`.
    pub(crate) fn role(&self) -> &'static str {
        let is_primary = || self.shared.master_choice.only_primary() == self.shared.node.name();
        let wants_one = self.client.details().name.contains(ONE_PRIMARY);
        if wants_one && !is_primary() { "slave" } else { "master" }
    }

    /// Returns a ticket without a rank.
    pub(crate) fn new_ticket(&self) -> Ticket {
        Ticket { rank: None, node: self.shared.node_number, id: tombolo_platform::random() }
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
    pub(crate) fn hold(&mut self, bytes: usize) -> Done {
        self.of_command = self.of_command.max(bytes);
        self.hold_buffers(self.buffers)
    }

    /// Borrows the memory for an answer of `bytes` bytes, whose write is made. If the budget closed
    /// the connection now, the elements that the write has removed would be lost.
    pub(crate) fn borrow_for_answer(&mut self, bytes: usize) {
        if bytes > LARGE_ANSWER {
            let term = if self.spec().has(REMOVES) { LOAN_OF_POP } else { LOAN_OF_WRITE };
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
        self.of_command = 0;
    }

    /// Reports the size of the connection's buffers. Fails as [`Session::hold`] does.
    #[inline]
    pub(crate) fn hold_buffers(&mut self, buffers: usize) -> Done {
        self.buffers = buffers;
        // A vector may have twice the room that it uses.
        let queue = self.queue.as_ref().map_or(0, |queue| 2 * queue.bytes);
        let tracking = self.tracking.as_ref().map_or(0, |tracking| tracking.held());
        let state =
            queue + tracking + self.watches.held() + self.writes.held() + self.outbox.held();
        let all = (buffers + self.of_command + state) / IDLE * IDLE + IDLE;
        self.held = all;
        self.account.hold(all).map_err(|_| Failure::OverBudget)
    }

    /// Waits until the current command may read this node's copy of `table`. Only a strict table
    /// makes it wait.
    pub(crate) async fn pass_barrier(&mut self, table: &RawTable) -> Done {
        let passed = self.barrier.pass(table, self.shared.settings.ack_timeout).await;
        passed.map_err(|error| self.shared.failure_of(error))
    }

    /// Lets other connections run if this one has used up its turn.
    pub(crate) async fn give_way(&mut self) {
        if self.meter.is_turn_over() {
            Box::pin(self.shared.turns.give_way()).await;
            self.meter.begin_turn();
            self.meter.restart();
        }
    }

    /// Runs `work` on a thread that may block, once the client's user has a turn.
    pub(crate) async fn on_a_thread<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Failure> {
        let turn = self.shared.turns.of_thread(&self.login.name).await;
        let done = task::spawn_blocking(move || {
            // The turn ends with the work, even if the connection is closed before.
            let _turn = turn;
            work()
        });
        // The blocking task is cancelled only when the runtime shuts down.
        done.await.map_err(|_| Failure::Stopped)
    }

    /// Publishes the messages of scripts. Their writes must be acknowledged.
    pub(crate) async fn empty_outbox(&mut self) {
        self.meter.restart();
        while let Some(message) = self.outbox.take() {
            // The script has had its reply, so a message that is refused can only be dropped.
            let _ = self.publish(message.is_shard, &message.channel, &message.payload);
            self.meter.read_clock(&self.shared.statistics);
            self.give_way().await;
        }
    }

    /// Writes the invalidations of all finished writes, if the client gets invalidations.
    pub(crate) fn write_invalidations(&self, reply: &mut Reply) {
        if self.tracking.is_some() || self.client.stale.is_redirect_target() {
            self.shared.notifier.catch_up_all();
            self.client.stale.write(self.listening.is_subscribed(), reply);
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
        self.shared.notifier.catch_up_all();
        match reply.protocol {
            // Such a client gets its invalidations on another connection.
            Protocol::Resp2 => start..reply.len(),
            Protocol::Resp3 => self.client.stale.write_around(&command, start, reply),
        }
    }

    /// Inserts the invalidations of all finished writes at `start`, before the replies to writes
    /// that have no invalidations of their own.
    pub(crate) fn write_invalidations_before(&mut self, start: usize, reply: &mut Reply) {
        self.table.wait_for_current_write();
        self.shared.notifier.catch_up_all();
        if reply.protocol == Protocol::Resp3 {
            let moved = self.client.stale.write_around(&CommandKeys::default(), start, reply);
            self.writes.shift_replies(start, moved.start - start);
        }
    }

    /// Records the time and the state of the connection for CLIENT LIST.
    pub(crate) fn touch(&self) {
        self.client.touch(Activity {
            command: self.command.map_or(u16::MAX, |spec| spec.number),
            queued: self.queue.as_ref().map(|queue| queue.order.len()),
            watched: self.watches.keys,
            held: self.held,
        });
    }

    /// The line of CLIENT LIST for this connection.
    pub(crate) fn describe(&self) -> String {
        self.client.line(&self.shared.databases(), self.shared.commands)
    }

    /// Records the numbers of subscriptions for CLIENT LIST and INFO.
    pub(crate) fn note_subscriptions(&mut self) {
        let counted = || Arc::clone(&self.shared.registry.subscribed);
        self.subscribed = self.listening.is_subscribed().then(counted);
        let kinds = [Listens::Channel, Listens::Pattern, Listens::Shard];
        self.client.details().subscriptions = kinds.map(|kind| self.listening.count(kind));
    }

    /// Publishes a message. Returns the number of its receivers.
    pub(crate) fn publish(
        &self,
        is_shard: bool,
        channel: &[u8],
        message: &[u8],
    ) -> Result<usize, Failure> {
        check_publish(channel)?;
        let kind = if is_shard { Listens::Shard } else { Listens::Channel };
        let receivers = self.shared.node.publish(kind.topic(channel), message);
        receivers.map_err(|error| Failure::Other(format!("ERR {error}")))
    }

    pub(crate) fn selected(&self) -> Selected {
        Selected { table: self.table.clone(), number: self.number }
    }

    pub(crate) fn select(&mut self, Selected { table, number }: Selected) {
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
        self.handles = Arc::new(Handles { shared: Arc::clone(&self.shared), table: table.clone() });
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
    pub(crate) fn has_reported(&self, shown: Use) -> bool {
        self.reported[shown as usize] == self.shared.uses.second()
    }

    /// Reports a use of the selected table unless that is strict, at most once a second.
    pub(crate) fn report_use(&mut self, shown: Use) {
        let uses = &self.shared.uses;
        let second = uses.second();
        let before = std::mem::replace(&mut self.reported[shown as usize], second);
        if before != second && !self.table.is_strict() {
            uses.report(&self.shared.node, self.table.name(), shown);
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
            let has_number = self.number.is_none_or(|it| self.shared.table_name(it) == name);
            let table = self.shared.node.raw_table(name).filter(|_| has_number);
            // Database 0 is never dropped. It has given way to a strict one, which is on its way.
            let gone =
                || if self.number == Some(0) { Failure::Loading } else { dropped(&self.table) };
            let table = table.ok_or_else(gone)?;
            if let Some(number) = self.number {
                self.note_opened(&table, number);
            }
            self.select(Selected { table, number: self.number });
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
    pub(crate) fn holds_pause(&self, table: &RawTable) -> bool {
        self.pauses.iter().any(|pause| pause.holds(table.name()))
    }
}
