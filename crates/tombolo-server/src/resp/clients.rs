//! The connections of a server, as other connections see them and affect them.
//!
//! A connection's `Session` is private to its task. But `CLIENT LIST`, `CLIENT KILL` and
//! `CLIENT UNBLOCK` act on other connections, and a write must reach the clients that cache its
//! key. So each connection also has a shared [`ClientInfo`], which [`ClientRegistry`] lists. The
//! connection updates it once per batch, so single commands pay nothing for it.
//!
//! Clients affect each other in three more ways: they pause each other (below), they share the
//! processor (`scheduler.rs`), and their writes invalidate each other's caches
//! (`invalidations.rs`).
//!
//! # Pauses
//!
//! `CLIENT PAUSE` suspends the commands of all clients of this node, as in Redis ([`ClientPause`]).
//!
//! `TOMBOLO PAUSE` freezes one table on this node ([`TimedPause`]), which also delays the writers
//! on other nodes. Each such pause is limited to ten minutes, but a client could renew it without
//! end. So the node also has a [`PauseBudget`] for the total time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write as _};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::{self, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU16, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};

use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tombolo_io::net::Stream;
use tombolo_io::task;
use tombolo_node::{Account, Node, RawTable, TableBackend};
use tombolo_redis::CommandTable;
use tombolo_redis::protocol::{Protocol, ReplyBuffer};

use super::acl::DEFAULT_USER;
use super::invalidations::InvalidationQueue;
use super::scheduler::Scheduler;
use super::statistics::RedactedArgs;
use crate::lock::lock;
use crate::time::unix_millis;
use crate::timeouts::PAUSE_BUDGET;

/// Maximum number of lines queued for one monitor. A client that falls further behind is
/// disconnected.
const MAX_QUEUED_LINES: usize = 1024;
/// Maximum number of commands that `MONITOR` shows of one script. They arrive all at once, and must
/// not fill the queue of the `MONITOR` client.
const MAX_LINES_PER_SCRIPT: usize = MAX_QUEUED_LINES / 4;

/// The state through which the connections of a server see and affect each other.
pub(crate) struct Clients {
    registry: Arc<ClientRegistry>,
    blocked: BlockedClients,
    monitors: Monitors,
    pause: ClientPause,
    pause_budget: PauseBudget,
    scheduler: Scheduler,
    /// Milliseconds without a request after which a client is disconnected. 0 means never.
    idle_timeout: AtomicU64,
}

impl Clients {
    pub(super) fn new(idle_timeout: Option<Duration>) -> Clients {
        Clients {
            registry: Arc::default(),
            blocked: BlockedClients::default(),
            monitors: Monitors::default(),
            pause: ClientPause::default(),
            pause_budget: PauseBudget::default(),
            scheduler: Scheduler::default(),
            idle_timeout: idle_timeout.map_or(0, |limit| limit.as_millis() as u64).into(),
        }
    }

    #[inline]
    pub(crate) fn registry(&self) -> &Arc<ClientRegistry> {
        &self.registry
    }

    #[inline]
    pub(crate) fn blocked(&self) -> &BlockedClients {
        &self.blocked
    }

    #[inline]
    pub(crate) fn monitors(&self) -> &Monitors {
        &self.monitors
    }

    #[inline]
    pub(crate) fn pause(&self) -> &ClientPause {
        &self.pause
    }

    #[inline]
    pub(crate) fn pause_budget(&self) -> &PauseBudget {
        &self.pause_budget
    }

    #[inline]
    pub(crate) fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        let millis = self.idle_timeout.load(Ordering::Relaxed);
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    /// Implements `CONFIG SET timeout`. A `limit` of zero turns the timeout off.
    pub(crate) fn set_idle_timeout(&self, limit: Duration) {
        self.idle_timeout.store(limit.as_millis() as u64, Ordering::Relaxed);
    }
}

// The registry of connections.

/// All open connections. The lock is taken when one opens, authenticates or closes, and for lookups
/// by other connections.
#[derive(Default)]
pub(crate) struct ClientRegistry {
    latest_id: AtomicU64,
    connections: Mutex<Connections>,
    /// A counter of the connections with subscriptions, for `INFO`. Each such connection keeps a
    /// clone, so the reference count gives their number.
    pub(crate) subscribed: Arc<()>,
    /// A counter of the connections that watch keys, which works like `subscribed`.
    pub(crate) watching: Arc<()>,
}

impl ClientRegistry {
    pub(crate) fn next_id(&self) -> u64 {
        self.latest_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn add(&self, client: ClientInfo, authenticated: bool) -> Arc<ClientInfo> {
        let client = Arc::new(client);
        let mut connections = lock(&self.connections);
        let previous = connections.all.insert(client.id, Arc::clone(&client));
        debug_assert!(previous.is_none(), "connection ids are unique");
        if !authenticated {
            connections.unauthenticated.insert(client.id);
        }
        client
    }

    /// Notes that a connection has authenticated.
    pub(crate) fn mark_authenticated(&self, id: u64) {
        lock(&self.connections).unauthenticated.remove(&id);
    }

    /// Closes the oldest connection that has not authenticated. Returns false if there is none.
    pub(crate) fn evict_unauthenticated(&self) -> bool {
        let mut connections = lock(&self.connections);
        let oldest = connections.unauthenticated.first().copied();
        // Remove the entry now, not when its task ends, so that the next call picks another
        // connection.
        let closed = oldest.and_then(|id| connections.remove(id));
        debug_assert_eq!(closed.is_some(), oldest.is_some(), "`all` has every connection");
        closed.is_some_and(|client| {
            client.kill();
            true
        })
    }

    pub(crate) fn remove(&self, id: u64) {
        lock(&self.connections).remove(id);
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.connections).all.len()
    }

    /// Counts the connections that have subscriptions, and those that watch keys.
    pub(crate) fn subscribed_and_watching(&self) -> [usize; 2] {
        [&self.subscribed, &self.watching].map(|count| Arc::strong_count(count) - 1)
    }

    /// Finds a connection by its id, unless it is about to close.
    pub(crate) fn find(&self, id: u64) -> Option<Arc<ClientInfo>> {
        let connections = lock(&self.connections);
        connections.all.get(&id).filter(|client| !client.has_ended.load(Ordering::Relaxed)).cloned()
    }

    /// All open connections, oldest first.
    pub(crate) fn clients(&self) -> Vec<Arc<ClientInfo>> {
        lock(&self.connections).all.values().cloned().collect()
    }
}

#[derive(Default)]
struct Connections {
    all: BTreeMap<u64, Arc<ClientInfo>>,
    /// The ids of the connections that still have to authenticate.
    ///
    /// Invariant: each is a key of `all`.
    unauthenticated: BTreeSet<u64>,
}

impl Connections {
    fn remove(&mut self, id: u64) -> Option<Arc<ClientInfo>> {
        self.unauthenticated.remove(&id);
        self.all.remove(&id)
    }
}

/// The part of a connection that other connections can see and act on.
pub(crate) struct ClientInfo {
    pub(crate) id: u64,
    pub(crate) address: SocketAddr,
    pub(crate) local_address: SocketAddr,
    /// True if the client has connected to the Sentinel port.
    pub(crate) is_sentinel: bool,
    descriptor: i32,
    created: u64,
    /// The time at which the client's latest batch of commands ran, in milliseconds since the Unix
    /// epoch. `command` is the `Spec::number` of that batch's last command.
    last_active: AtomicU64,
    command: AtomicU16,
    /// `queued`, `watched` and `memory_bytes` are copied from the latest [`ClientActivity`].
    /// `queued` is -1 outside `MULTI`.
    queued: AtomicI64,
    watched: AtomicUsize,
    memory_bytes: AtomicUsize,
    /// True once the final reply is being sent. The entry remains until the connection is closed.
    has_ended: AtomicBool,
    details: Mutex<ClientDetails>,
    /// Invalidations that are waiting to be sent to the client.
    pub(crate) invalidations: InvalidationQueue,
    /// Ends the wait of the client's blocking command, for `CLIENT UNBLOCK`.
    unblock: Mutex<Option<oneshot::Sender<Unblock>>>,
    /// Task that serves the connection.
    pub(crate) task: ConnectionTask,
}

impl ClientInfo {
    pub(crate) fn new(
        id: u64,
        stream: &Stream,
        is_sentinel: bool,
        node: &Node,
    ) -> io::Result<ClientInfo> {
        let now = unix_millis();
        let details = ClientDetails { user: DEFAULT_USER.to_owned(), ..ClientDetails::default() };
        let address = stream.peer_addr()?;
        let task = ConnectionTask::default();
        Ok(ClientInfo {
            id,
            address,
            local_address: stream.local_addr()?,
            is_sentinel,
            descriptor: stream.descriptor(),
            created: now,
            last_active: AtomicU64::new(now),
            // No command has this number, so CLIENT LIST shows `NULL`, as in Redis.
            command: AtomicU16::new(u16::MAX),
            queued: AtomicI64::new(-1),
            watched: AtomicUsize::new(0),
            memory_bytes: AtomicUsize::new(0),
            has_ended: AtomicBool::new(false),
            details: Mutex::new(details),
            invalidations: InvalidationQueue::new(task.open_account(node, address)),
            unblock: Mutex::default(),
            task,
        })
    }

    /// Seconds for which the connection has been open.
    pub(crate) fn age(&self) -> u64 {
        seconds_since(self.created)
    }

    /// Closes the connection, whatever it is doing.
    pub(crate) fn kill(&self) {
        self.task.abort();
    }

    /// Opens an account, which counts memory of this connection against the node's budget for
    /// clients. If the clients exceed the budget and this account is the largest, the connection is
    /// closed.
    pub(crate) fn open_account(&self, node: &Node) -> Account {
        self.task.open_account(node, self.address)
    }

    /// Marks the connection as closing, so that [`ClientRegistry::find`] no longer returns it.
    pub(crate) fn mark_closing(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// Marks the client as blocked, until the returned receiver is dropped. [`ClientInfo::unblock`]
    /// wakes the client through that receiver.
    pub(crate) fn expect_unblock(&self) -> oneshot::Receiver<Unblock> {
        let (sender, receiver) = oneshot::channel();
        *lock(&self.unblock) = Some(sender);
        receiver
    }

    /// Returns true while the client is in a blocking command, such as `BLPOP`.
    pub(crate) fn is_blocked(&self) -> bool {
        lock(&self.unblock).as_ref().is_some_and(|wait| !wait.is_closed())
    }

    /// Ends the wait of the client. Returns false if it does not wait.
    pub(crate) fn unblock(&self, unblock: Unblock) -> bool {
        let waiting = lock(&self.unblock).take();
        waiting.is_some_and(|waiting| waiting.send(unblock).is_ok())
    }

    /// Records that the client has just run commands, and its state after them, for `CLIENT LIST`.
    pub(crate) fn touch(
        &self,
        ClientActivity { command, queued, watched, memory_bytes }: ClientActivity,
    ) {
        self.queued.store(queued.map_or(-1, |count| count as i64), Ordering::Relaxed);
        self.watched.store(watched, Ordering::Relaxed);
        self.memory_bytes.store(memory_bytes, Ordering::Relaxed);
        self.last_active.store(unix_millis(), Ordering::Relaxed);
        self.command.store(command, Ordering::Relaxed);
    }

    pub(crate) fn details(&self) -> MutexGuard<'_, ClientDetails> {
        lock(&self.details)
    }

    /// Returns the connection's line of `CLIENT LIST`. `databases` has the table name of each
    /// database number. The fields about the buffers of Redis are 0, and exist only because client
    /// libraries fail without them.
    pub(crate) fn line(&self, databases: &[String], commands: &CommandTable) -> String {
        let ClientInfo { id, address, local_address, descriptor, .. } = self;
        let details = self.details().clone();
        let mut line = format!("id={id} addr={address} laddr={local_address} fd={descriptor}");
        let database = databases.iter().position(|name| *name == details.table);
        let database = database.map_or(-1, |number| number as i32);
        let [channels, patterns, shards] = details.subscriptions;
        // As in Redis, -1 means that tracking is off, and 0 means tracking without a redirect.
        let redirect = details.cache.map_or(-1, |cache| cache.redirect.unwrap_or(0) as i64);
        let queued = self.queued.load(Ordering::Relaxed);
        let [watched, memory_bytes] =
            [&self.watched, &self.memory_bytes].map(|it| it.load(Ordering::Relaxed));
        let _ = write!(
            line,
            " name={} age={} idle={} flags={} db={database} sub={channels} psub={patterns} \
             ssub={shards} multi={queued} watch={watched} qbuf=0 qbuf-free=0 argv-mem=0 \
             multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem={memory_bytes} events=r \
             cmd={} user={} redir={redirect} resp={} lib-name={} lib-ver={} table={}",
            details.name,
            self.age(),
            seconds_since(self.last_active.load(Ordering::Relaxed)),
            details.flags(queued >= 0, self.is_blocked()),
            commands.by_number(self.command.load(Ordering::Relaxed)).map_or("NULL", |it| it.name),
            details.user,
            details.protocol.number(),
            details.library_name,
            details.library_version,
            details.table,
        );
        line
    }
}

/// The state of a connection after a batch of commands.
#[derive(Clone, Copy)]
pub(crate) struct ClientActivity {
    /// Number of the last command.
    pub(crate) command: u16,
    /// Number of commands since MULTI; `None` outside a transaction.
    pub(crate) queued: Option<usize>,
    /// Number of watched keys.
    pub(crate) watched: usize,
    /// Memory of the connection in bytes.
    pub(crate) memory_bytes: usize,
}

/// A handle for aborting the task of a connection. It is empty until the task is spawned.
#[derive(Clone, Default)]
pub(crate) struct ConnectionTask(Arc<OnceLock<AbortHandle>>);

impl ConnectionTask {
    pub(crate) fn set(&self, task: AbortHandle) {
        let _ = self.0.set(task);
    }

    fn abort(&self) {
        self.0.get().inspect(|task| task.abort());
    }

    /// Opens an account, which counts memory against the node's budget for clients. If the clients
    /// exceed the budget and this account is the largest, the task is aborted.
    fn open_account(&self, node: &Node, address: SocketAddr) -> Account {
        let task = self.clone();
        node.account(move || {
            tracing::warn!(
                "closed the Redis connection of {address}: the clients of this node use too much \
                 memory, and this client used the most"
            );
            task.abort();
        })
    }
}

/// How `CLIENT UNBLOCK` ends a client's wait.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unblock {
    /// The command ends as if it had timed out.
    AsTimeout,
    WithError,
}

/// Attributes that the client sets or selects.
#[derive(Clone, Default)]
pub(crate) struct ClientDetails {
    pub(crate) name: String,
    /// Name of the user that the client has authenticated as.
    pub(crate) user: String,
    /// The id of that user, which distinguishes it from deleted users of the same name. `None`
    /// unless the client has a login that was checked against the cluster's users.
    pub(crate) user_id: Option<u64>,
    pub(crate) library_name: String,
    pub(crate) library_version: String,
    pub(crate) protocol: Protocol,
    pub(crate) table: String,
    /// Whether `table` was a strict table or a merging one when the client selected it.
    pub(crate) backend: TableBackend,
    /// The database number by which the table was selected, unless that was by its name.
    pub(crate) number: Option<u8>,
    /// Numbers of subscriptions: to channels, patterns and shard channels.
    pub(crate) subscriptions: [usize; 3],
    /// Tracking settings, if the client has turned on CLIENT TRACKING.
    pub(crate) cache: Option<TrackingMode>,
}

impl ClientDetails {
    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscriptions != [0; 3]
    }

    /// Redis's letters for the state of the connection.
    fn flags(&self, is_in_multi: bool, is_blocked: bool) -> String {
        let flags = [
            (self.is_subscribed(), 'P'),
            (is_in_multi, 'x'),
            (is_blocked, 'b'),
            (self.cache.is_some(), 't'),
            (self.cache.is_some_and(|cache| cache.is_broadcast), 'B'),
        ];
        let set: String =
            flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| *flag).collect();
        if set.is_empty() { "N".to_owned() } else { set }
    }
}

/// Destination and mode of a client's invalidation messages.
#[derive(Clone, Copy)]
pub(crate) struct TrackingMode {
    /// Id of another connection that receives this connection's invalidations.
    pub(crate) redirect: Option<u64>,
    pub(crate) is_broadcast: bool,
}

fn seconds_since(then: u64) -> u64 {
    unix_millis().saturating_sub(then) / 1000
}

// `MONITOR`.

type MonitorLine = Arc<str>;

/// The clients that have sent `MONITOR`. They see the commands that this node receives, including
/// those that its clients' scripts call.
#[derive(Default)]
pub(crate) struct Monitors {
    clients: Mutex<Vec<mpsc::Sender<MonitorLine>>>,
    /// Length of `clients`. While it is 0, commands skip the lock.
    count: AtomicUsize,
}

impl Monitors {
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.count.load(Relaxed) > 0
    }

    pub(crate) fn join(&self) -> MonitorReceiver {
        let (client, lines) = mpsc::channel(MAX_QUEUED_LINES);
        let mut clients = lock(&self.clients);
        clients.push(client);
        self.count.store(clients.len(), Relaxed);
        MonitorReceiver(lines)
    }

    /// Returns the maximum number of commands that a script starting now should record for
    /// `MONITOR`. That is 0 if there are no monitors.
    pub(crate) fn shown_of_script(&self) -> usize {
        if self.count.load(Relaxed) > 0 { MAX_LINES_PER_SCRIPT } else { 0 }
    }

    /// Sends all monitors the line for a command that `client` has sent.
    pub(crate) fn show(
        &self,
        database: Option<u8>,
        client: &dyn Display,
        RedactedArgs(args): &RedactedArgs,
    ) {
        let line: MonitorLine = line(database, client, args).into();
        let mut clients = lock(&self.clients);
        // Commands never wait for a monitor: a client whose queue is full is dropped instead.
        clients.retain(|client| client.try_send(Arc::clone(&line)).is_ok());
        self.count.store(clients.len(), Relaxed);
    }
}

/// Queue of MONITOR lines for one client.
pub(crate) struct MonitorReceiver(mpsc::Receiver<MonitorLine>);

impl MonitorReceiver {
    /// Resolves when a line has arrived, and writes it. Fails if the client has fallen too far
    /// behind.
    pub(crate) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        reply: &mut ReplyBuffer,
    ) -> Poll<io::Result<()>> {
        let unread = || io::Error::other("the client does not read its MONITOR output fast enough");
        self.0
            .poll_recv(context)
            .map(|line| line.map(|line| reply.simple(&line)).ok_or_else(unread))
    }

    /// Writes the queued lines, until `reply` has more than `limit` bytes.
    pub(crate) fn write(&mut self, reply: &mut ReplyBuffer, limit: usize) {
        while reply.len() <= limit
            && let Ok(line) = self.0.try_recv()
        {
            reply.simple(&line);
        }
    }
}

/// Formats a command as Redis does for `MONITOR`.
fn line(database: Option<u8>, client: &dyn Display, args: &[Vec<u8>]) -> String {
    let now = tombolo_io::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    // -1 stands for a table without a number, because all numbers in Redis are 0 or more.
    let database = database.map_or(-1, i32::from);
    let mut line = format!("{}.{:06} [{database} {client}]", now.as_secs(), now.subsec_micros());
    args.iter().for_each(|arg| {
        let _ = write!(line, " \"{}\"", arg.escape_ascii());
    });
    line
}

/// Counts the connections that are blocked: in a command such as `BLPOP` or `WAIT`, or by a pause.
#[derive(Clone, Default)]
pub(crate) struct BlockedClients(Arc<()>);

impl BlockedClients {
    /// Counts a connection as blocked until the returned guard is dropped.
    pub(crate) fn enter(&self) -> BlockedClients {
        self.clone()
    }

    pub(crate) fn count(&self) -> usize {
        // The server's own reference does not belong to a connection.
        Arc::strong_count(&self.0) - 1
    }
}

// Pauses.

/// The budget refills this many times more slowly than a pause spends it. A pause on any node
/// delays the writers of all nodes, so a client must gain little by pausing the nodes in turn.
pub(crate) const REFILL_FACTOR: u32 = 100;

/// The state of `CLIENT PAUSE` on this node.
#[derive(Default)]
pub(crate) struct ClientPause {
    ends: Mutex<PauseDeadlines>,
    /// True if a pause may be active. While false, commands skip the lock.
    may_be_active: AtomicBool,
    ended: Notify,
}

impl ClientPause {
    /// Returns false if no pause is active. An expired pause still counts until the next call of
    /// [`ClientPause::blocks`].
    #[inline]
    pub(crate) fn may_be_active(&self) -> bool {
        self.may_be_active.load(Relaxed)
    }

    /// Returns true if a command has to wait. `writes` says whether it writes, and is called only
    /// during a pause of writes.
    pub(crate) fn blocks(&self, writes: impl FnOnce() -> bool) -> bool {
        if !self.may_be_active() {
            return false;
        }
        let ends = self.current();
        ends.all.is_some() || ends.writes.is_some() && writes()
    }

    /// Begins a pause. If one of the same mode is active, the later end applies.
    pub(crate) fn begin(&self, time: Duration, only_writes: bool) {
        let mut ends = lock(&self.ends);
        let end = if only_writes { &mut ends.writes } else { &mut ends.all };
        *end = (*end).max(Some(Instant::now() + time));
        self.may_be_active.store(true, Relaxed);
    }

    pub(crate) fn end(&self) {
        *lock(&self.ends) = PauseDeadlines::default();
        self.ended.notify_waiters();
    }

    /// Waits for the end of the pause that blocks a command. Another pause may block it afterwards.
    pub(crate) async fn ended(&self, is_write: bool) {
        // Register before checking, so that a CLIENT UNPAUSE in between is not missed.
        let ended = self.ended.notified();
        let PauseDeadlines { all, writes } = self.current();
        if let Some(end) = all.or(writes.filter(|_| is_write)) {
            let _ = timeout_at(end, ended).await;
        }
    }

    fn current(&self) -> PauseDeadlines {
        let mut ends = lock(&self.ends);
        let now = Instant::now();
        ends.all.take_if(|end| *end <= now);
        ends.writes.take_if(|end| *end <= now);
        self.may_be_active.store(ends.all.or(ends.writes).is_some(), Relaxed);
        *ends
    }
}

/// The end of the current pause in each mode, `ALL` and `WRITE`.
#[derive(Clone, Copy, Default)]
struct PauseDeadlines {
    all: Option<Instant>,
    writes: Option<Instant>,
}

/// A leaky bucket for the time during which clients have paused any table of this node.
#[derive(Clone, Default)]
pub(crate) struct PauseBudget(Arc<Mutex<Bucket>>);

impl PauseBudget {
    /// Starts to count a pause, which lasts at most `time`, against the budget. If less than `time`
    /// is left in the budget, fails with the time that is left.
    pub(crate) fn charge(&self, time: Duration) -> Result<PauseCharge, Duration> {
        lock(&self.0).begin(Instant::now(), time).map(|()| PauseCharge(self.clone()))
    }
}

#[derive(Default)]
struct Bucket {
    /// The used part of the budget. It grows during pauses, and shrinks slowly between them.
    spent: Duration,
    /// Time at which `spent` was last brought up to date.
    updated: Option<Instant>,
    /// Number of pauses that are in force.
    pauses: usize,
}

impl Bucket {
    fn update(&mut self, now: Instant) {
        let passed = now - self.updated.replace(now).unwrap_or(now);
        self.spent = match self.pauses {
            0 => self.spent.saturating_sub(passed / REFILL_FACTOR),
            _ => self.spent + passed,
        };
    }

    fn begin(&mut self, now: Instant, time: Duration) -> Result<(), Duration> {
        self.update(now);
        let left = PAUSE_BUDGET.saturating_sub(self.spent);
        if time > left {
            return Err(left);
        }
        self.pauses += 1;
        Ok(())
    }

    fn end(&mut self, now: Instant) {
        self.update(now);
        debug_assert!(self.pauses > 0, "a pause ends only after it has begun");
        self.pauses -= 1;
    }
}

/// A guard for one pause. The pause uses up the budget until the guard is dropped.
pub(crate) struct PauseCharge(PauseBudget);

impl Drop for PauseCharge {
    fn drop(&mut self) {
        lock(&self.0.0).end(Instant::now());
    }
}

/// The pause of a table. It ends after its time, or when it is dropped.
pub(crate) struct TimedPause {
    table: String,
    timer: AbortOnDropHandle<()>,
}

impl TimedPause {
    pub(crate) fn new(table: &RawTable, time: Duration, charge: PauseCharge) -> TimedPause {
        let guard = (table.pause(), charge);
        // The task owns the guard. So the pause ends in time while the connection is busy, and at
        // once when the connection closes, which aborts the task.
        let timer = task::spawn(async move {
            sleep(time).await;
            drop(guard);
        });
        TimedPause { table: table.name().to_owned(), timer: AbortOnDropHandle::new(timer) }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.timer.is_finished()
    }

    /// Returns true while this pause blocks writes to `table`.
    pub(crate) fn blocks(&self, table: &str) -> bool {
        self.table == table && !self.timer.is_finished()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_pauses_end_and_the_budget_returns_between_pauses() {
        let start = Instant::now();
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let mut bucket = Bucket::default();
        bucket.begin(start, minutes(10)).unwrap();
        bucket.begin(start + minutes(9), minutes(10)).unwrap();
        bucket.end(start + minutes(10));
        assert_eq!(bucket.begin(start + minutes(18), minutes(10)), Err(minutes(2)));
        bucket.end(start + minutes(19));
        assert_eq!(bucket.begin(start + minutes(119), minutes(10)), Err(minutes(2)));
        assert_eq!(bucket.begin(start + minutes(919), minutes(10)), Ok(()));
    }
}
