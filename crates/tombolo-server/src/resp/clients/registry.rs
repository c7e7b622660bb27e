//! The registry of connections, for CLIENT LIST and the limit of connections.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tombolo_node::{Account, Node};
use tombolo_platform::net::Stream;
use tombolo_redis::CommandTable;
use tombolo_redis::protocol::Protocol;

use super::stale::Stale;
use crate::lock::lock;
use crate::resp::acl::DEFAULT_USER;
use crate::time::unix_millis;

/// All open connections. Locked when one opens, authenticates or closes, and by CLIENT LIST.
#[derive(Default)]
pub(crate) struct Registry {
    latest_id: AtomicU64,
    connections: Mutex<Connections>,
    /// Each connection with subscriptions holds a clone, so that INFO need not visit them all.
    pub(crate) subscribed: Arc<()>,
    /// Each connection that watches keys holds a clone.
    pub(crate) watching: Arc<()>,
}

#[derive(Default)]
struct Connections {
    all: BTreeMap<u64, Arc<ClientInfo>>,
    /// Ids of the connections that still have to authenticate.
    strangers: BTreeSet<u64>,
}

impl Connections {
    fn remove(&mut self, id: u64) -> Option<Arc<ClientInfo>> {
        self.strangers.remove(&id);
        self.all.remove(&id)
    }
}

impl Registry {
    pub(crate) fn next_id(&self) -> u64 {
        self.latest_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn add(&self, client: ClientInfo, authenticated: bool) -> Arc<ClientInfo> {
        let client = Arc::new(client);
        let mut connections = lock(&self.connections);
        connections.all.insert(client.id, Arc::clone(&client));
        if !authenticated {
            connections.strangers.insert(client.id);
        }
        client
    }

    /// Notes that a connection has authenticated.
    pub(crate) fn authenticated(&self, id: u64) {
        lock(&self.connections).strangers.remove(&id);
    }

    /// Closes the oldest connection that has not authenticated. Returns false if there is none.
    pub(crate) fn make_room(&self) -> bool {
        let mut connections = lock(&self.connections);
        let oldest = connections.strangers.first().copied();
        // Remove the entry now, not when its task ends, so that the next call picks another
        // connection.
        let closed = oldest.and_then(|id| connections.remove(id));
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

    /// Finds a connection that still serves its client.
    pub(crate) fn find(&self, id: u64) -> Option<Arc<ClientInfo>> {
        let connections = lock(&self.connections);
        connections.all.get(&id).filter(|client| !client.has_ended.load(Ordering::Relaxed)).cloned()
    }

    /// All open connections, oldest first.
    pub(crate) fn clients(&self) -> Vec<Arc<ClientInfo>> {
        lock(&self.connections).all.values().cloned().collect()
    }
}

/// Information on a connection for CLIENT LIST and CLIENT INFO.
pub(crate) struct ClientInfo {
    pub(crate) id: u64,
    pub(crate) address: SocketAddr,
    pub(crate) local_address: SocketAddr,
    /// True if the client has connected to the Sentinel port.
    pub(crate) is_sentinel: bool,
    descriptor: i32,
    created: u64,
    /// Start time of the latest batch and number of its last command. Updated once per batch, which
    /// keeps the cost away from single commands.
    seen: AtomicU64,
    command: AtomicU16,
    /// The fields of [`Activity`], which are updated at the same time.
    queued: AtomicI64,
    watched: AtomicUsize,
    held: AtomicUsize,
    /// True once the final reply is being sent. The entry remains until the connection is closed.
    has_ended: AtomicBool,
    details: Mutex<Details>,
    /// Invalidations that are waiting to be sent to the client.
    pub(crate) stale: Stale,
    /// Ends the wait of the client's blocking command, if there is one.
    unblock: Mutex<Option<oneshot::Sender<Unblock>>>,
    /// Task that serves the connection.
    pub(crate) task: Task,
}

/// The state of a connection after a batch of commands.
#[derive(Clone, Copy)]
pub(crate) struct Activity {
    /// Number of the last command.
    pub(crate) command: u16,
    /// Number of commands since MULTI; `None` outside a transaction.
    pub(crate) queued: Option<usize>,
    /// Number of watched keys.
    pub(crate) watched: usize,
    /// Memory of the connection in bytes.
    pub(crate) held: usize,
}

/// The task of a connection, once it is spawned.
#[derive(Clone, Default)]
pub(crate) struct Task(Arc<OnceLock<AbortHandle>>);

impl Task {
    pub(crate) fn set(&self, task: AbortHandle) {
        let _ = self.0.set(task);
    }

    fn abort(&self) {
        self.0.get().inspect(|task| task.abort());
    }

    /// Opens an account that ends the task if the budget of clients closes it.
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

/// End of a client's wait by CLIENT UNBLOCK.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unblock {
    /// The command ends as if it had timed out.
    AsTimeout,
    WithError,
}

/// Attributes that the client sets or selects.
#[derive(Clone, Default)]
pub(crate) struct Details {
    pub(crate) name: String,
    /// Name of the user that the client has authenticated as.
    pub(crate) user: String,
    /// The id of that user. `None` without a login that the cluster's users have confirmed.
    pub(crate) user_id: Option<u64>,
    pub(crate) library_name: String,
    pub(crate) library_version: String,
    pub(crate) protocol: Protocol,
    pub(crate) table: String,
    /// True if that table is strict.
    pub(crate) is_strict: bool,
    /// The database number by which the table was selected, unless that was by its name.
    pub(crate) number: Option<u8>,
    /// Numbers of subscriptions: to channels, patterns and shard channels.
    pub(crate) subscriptions: [usize; 3],
    /// Tracking settings, if the client has turned on CLIENT TRACKING.
    pub(crate) cache: Option<Cache>,
}

/// Destination and mode of a client's invalidation messages.
#[derive(Clone, Copy)]
pub(crate) struct Cache {
    /// Id of another connection that receives this connection's invalidations.
    pub(crate) redirect: Option<u64>,
    pub(crate) is_broadcast: bool,
}

impl Details {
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

impl ClientInfo {
    pub(crate) fn new(
        id: u64,
        stream: &Stream,
        is_sentinel: bool,
        node: &Node,
    ) -> io::Result<ClientInfo> {
        let now = unix_millis();
        let details = Details { user: DEFAULT_USER.to_owned(), ..Details::default() };
        let address = stream.peer_addr()?;
        let task = Task::default();
        Ok(ClientInfo {
            id,
            address,
            local_address: stream.local_addr()?,
            is_sentinel,
            descriptor: stream.descriptor(),
            created: now,
            seen: AtomicU64::new(now),
            // No command has this number, so CLIENT LIST shows `NULL`, as in Redis.
            command: AtomicU16::new(u16::MAX),
            queued: AtomicI64::new(-1),
            watched: AtomicUsize::new(0),
            held: AtomicUsize::new(0),
            has_ended: AtomicBool::new(false),
            details: Mutex::new(details),
            stale: Stale::new(task.open_account(node, address)),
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

    /// Opens an account for the connection, which is closed if the account is.
    pub(crate) fn open_account(&self, node: &Node) -> Account {
        self.task.open_account(node, self.address)
    }

    /// Marks the next reply as the connection's last.
    pub(crate) fn ends(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// Prepares a wait that [`ClientInfo::unblock`] can end.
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

    /// Records the time of a batch, and the state after it.
    pub(crate) fn touch(&self, Activity { command, queued, watched, held }: Activity) {
        self.queued.store(queued.map_or(-1, |count| count as i64), Ordering::Relaxed);
        self.watched.store(watched, Ordering::Relaxed);
        self.held.store(held, Ordering::Relaxed);
        self.seen.store(unix_millis(), Ordering::Relaxed);
        self.command.store(command, Ordering::Relaxed);
    }

    pub(crate) fn details(&self) -> MutexGuard<'_, Details> {
        lock(&self.details)
    }

    /// The line of CLIENT LIST. The fields on Redis's buffers are 0, and are there because clients
    /// fail without them. `databases` has the names of the tables with a number.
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
        let [watched, held] = [&self.watched, &self.held].map(|it| it.load(Ordering::Relaxed));
        let _ = write!(
            line,
            " name={} age={} idle={} flags={} db={database} sub={channels} psub={patterns} \
             ssub={shards} multi={queued} watch={watched} qbuf=0 qbuf-free=0 argv-mem=0 \
             multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem={held} events=r cmd={} user={} \
             redir={redirect} resp={} lib-name={} lib-ver={} table={}",
            details.name,
            self.age(),
            seconds_since(self.seen.load(Ordering::Relaxed)),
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

fn seconds_since(then: u64) -> u64 {
    unix_millis().saturating_sub(then) / 1000
}
