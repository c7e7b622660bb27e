//! State shared by all connections of a server.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;
use tombolo::raw::RawTable;
use tombolo::status::Latencies;
use tombolo::{Consistency, Node, TableConfig, WriteError};
use tombolo_redis::acl::User;
use tombolo_redis::protocol::Failure;
use tombolo_redis::{CommandTable, Waiters};

use super::acl::Users;
use super::clients::pauses::{ClientPause, PauseBudget};
use super::clients::scheduling::Scheduler;
use super::clients::{ClientRegistry, Monitors};
use super::failover::{MasterChoice, Sentinel};
use super::failure;
use super::libraries::Libraries;
use super::notify::Notifier;
use super::risky_uses::UsageDetector;
use super::settings::{IgnoredSettings, Settings};
use super::statistics::Statistics;
use super::table_creation::PendingTables;
use crate::admin::{AdminFailure, check_not_strict};
use crate::databases::{
    DEFAULT_TABLE, TABLE_POLL_INTERVAL, default_name, is_placeholder, knows_numbers, open,
    table_name, table_names, wait_for_numbers,
};
use crate::lock::lock;
use crate::strict_tables;
use crate::table_spec::ADMIN_TIMEOUT;
use crate::time::unix_millis;

/// Interval at which the numbers of strict tables are compared with the log.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct ServerState {
    pub(crate) node: Node,
    pub(crate) commands: &'static CommandTable,
    /// Database 0 as it was at the start. A strict table may have taken its place since.
    first_table: RawTable,
    pub(crate) settings: Settings,
    pub(crate) pending_tables: PendingTables,
    /// Milliseconds without a request after which a client is disconnected. 0 turns the timeout
    /// off.
    idle_timeout: AtomicU64,
    /// True once the eviction policy of the settings has had its turn.
    pub(crate) has_set_policy: AtomicBool,
    pub(crate) port: u16,
    pub(crate) master_choice: MasterChoice,
    pub(crate) sentinel: Option<Sentinel>,
    /// True while the node closes new connections to its Redis port, for lack of a majority.
    pub(crate) rejects_clients: AtomicBool,
    pub(crate) registry: Arc<ClientRegistry>,
    pub(crate) started: Instant,
    /// The same moment, in seconds since the Unix epoch.
    pub(crate) start_time: u64,
    /// Random identifier of this run of the server, as in Redis.
    pub(crate) run_id: String,
    pub(crate) counters: ServerCounters,
    pub(crate) blocked: BlockedClients,
    /// The blocked clients of all nodes, for the tables that this node leads.
    pub(crate) waiters: Arc<Waiters>,
    /// The number by which leaders tell this node's waiting clients from those of others.
    pub(crate) node_number: u64,
    peak_memory: AtomicU64,
    pub(crate) notifier: Arc<Notifier>,
    pub(crate) statistics: Statistics,
    pub(crate) uses: UsageDetector,
    pub(crate) users: Users,
    pub(crate) ignored_settings: IgnoredSettings,
    pub(crate) client_pause: ClientPause,
    pub(crate) pause_budget: PauseBudget,

    pub(crate) monitors: Monitors,
    pub(crate) scheduler: Scheduler,
    pub(crate) libraries: Libraries,
    /// Limits the exports that are sent at a time. Each has a thread, and keeps replaced values.
    pub(crate) exports: Arc<Semaphore>,
}

/// Counters since the start of the server, or since CONFIG RESETSTAT.
#[derive(Default)]
pub(crate) struct ServerCounters {
    pub(crate) connections: AtomicU64,
    pub(crate) rejected_connections: AtomicU64,
    pub(crate) commands: AtomicU64,
    /// Keys that reads have found.
    pub(crate) hits: AtomicU64,
    /// Keys that reads have not found.
    pub(crate) misses: AtomicU64,
    /// Bytes received from clients. `sent_bytes` counts the other direction.
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    /// Commands in the latest full second.
    pub(crate) commands_per_second: AtomicU64,
    /// Bytes that were received, and that were sent, in that second.
    pub(crate) bytes_per_second: [AtomicU64; 2],
}

impl ServerCounters {
    pub(crate) fn reset(&self) {
        let all = [
            &self.connections,
            &self.rejected_connections,
            &self.commands,
            &self.hits,
            &self.misses,
            &self.received_bytes,
            &self.sent_bytes,
        ];
        all.iter().for_each(|counter| counter.store(0, Ordering::Relaxed));
    }

    /// Updates the rates, given the `totals` of a second ago, which get the present ones.
    pub(crate) fn end_second(&self, totals: &mut [u64; 3]) {
        let [received, sent] = &self.bytes_per_second;
        let rates = [&self.commands_per_second, received, sent];
        let counters = [&self.commands, &self.received_bytes, &self.sent_bytes];
        for ((rate, counter), total) in rates.into_iter().zip(counters).zip(totals) {
            let before = std::mem::replace(total, counter.load(Ordering::Relaxed));
            // CONFIG RESETSTAT may have set the counter back meanwhile.
            rate.store(total.saturating_sub(before), Ordering::Relaxed);
        }
    }
}

/// Number of connections that wait for peers or for the end of a pause.
#[derive(Clone, Default)]
pub(crate) struct BlockedClients(Arc<()>);

impl BlockedClients {
    /// Counts a connection as blocked until the returned guard is dropped.
    pub(crate) fn enter(&self) -> BlockedClients {
        self.clone()
    }

    pub(crate) fn count(&self) -> usize {
        // `ServerState` holds one reference, which does not belong to a connection.
        Arc::strong_count(&self.0) - 1
    }
}

impl ServerState {
    /// Returns database 0.
    pub(crate) fn default_table(&self) -> RawTable {
        self.node.raw_table(DEFAULT_TABLE).unwrap_or_else(|| self.first_table.clone())
    }

    pub(crate) fn new(
        node: Node,
        commands: &'static CommandTable,
        first_table: RawTable,
        settings: Settings,
        port: u16,
        sentinel: Option<Sentinel>,
        waiters: Arc<Waiters>,
    ) -> Self {
        let users = Users::new(
            node.clone(),
            commands,
            settings.password.as_deref(),
            settings.acl_file.clone(),
        );
        let idle_timeout = settings.idle_timeout.map_or(0, |limit| limit.as_millis() as u64);
        let registry = Arc::<ClientRegistry>::default();
        let master_choice = match &sentinel {
            Some(sentinel) => sentinel.choice.clone(),
            None => MasterChoice::new(&node, String::new()),
        };
        ServerState {
            pending_tables: PendingTables::new(&settings.tables),
            libraries: Libraries::new(node.clone()),
            notifier: Arc::new(Notifier::new(node.clone(), Arc::clone(&registry))),
            node,
            commands,
            first_table,
            settings,
            idle_timeout: idle_timeout.into(),
            has_set_policy: AtomicBool::new(false),
            port,
            master_choice,
            sentinel,
            rejects_clients: AtomicBool::new(false),
            registry,
            started: Instant::now(),
            start_time: unix_millis() / 1000,
            run_id: random_id(),
            counters: ServerCounters::default(),
            exports: Arc::new(Semaphore::new(4)),
            blocked: BlockedClients::default(),
            waiters,
            node_number: tombolo_platform::random(),
            peak_memory: AtomicU64::new(0),

            statistics: Statistics::new(commands),
            uses: UsageDetector::new(commands),
            users,
            ignored_settings: IgnoredSettings::default(),
            client_pause: ClientPause::default(),
            pause_budget: PauseBudget::default(),

            monitors: Monitors::default(),
            scheduler: Scheduler::default(),
        }
    }

    /// Returns true if a client may act as `user`. A user without a password is limited to this
    /// machine, unless the node is open. So a change of users cannot expose the node by accident.
    pub(crate) fn admits(&self, user: &User, password: Option<&[u8]>, client: SocketAddr) -> bool {
        if user.needs_no_password() {
            return self.settings.open || client.ip().to_canonical().is_loopback();
        }
        password.is_some_and(|password| user.accepts(password))
    }

    /// Closes the connections of deleted users, except `own`. Wakes all other connections to
    /// recheck their rights.
    pub(crate) fn enforce_permissions(&self, own: Option<u64>) {
        let users = self.users.all();
        for client in self.registry.clients() {
            let details = client.details();
            let is_another = |user: &Arc<User>| details.user_id.is_some_and(|id| id != user.id);
            let is_deleted = users.get(&details.user).is_none_or(is_another);
            drop(details);
            if is_deleted && Some(client.id) != own {
                client.kill();
            } else {
                // A connection rechecks its user whenever it wakes.
                client.invalidations.wake();
            }
        }
    }

    /// Returns the reply to a request that the leader has not answered with success.
    pub(crate) fn failure_of(&self, error: WriteError) -> Failure {
        failure::of_call(error, self.settings.ack_timeout)
    }

    /// Processor time of a script that works on few keys. An endless script holds up other writers
    /// for less time than a silent peer does.
    pub(crate) fn script_time(&self) -> Duration {
        self.settings.ack_timeout * 4 / 5
    }

    /// Maximum size of the reply to one of the server's own commands. No meter watches it grow, so
    /// it must fit the memory that clients always have.
    pub(crate) fn max_server_reply(&self) -> usize {
        let reserved = self.node.memory().reserved_for_clients;
        self.settings.max_reply.min(reserved.map_or(usize::MAX, |bytes| bytes as usize / 2))
    }

    /// Returns the most memory that any call has found in use, in bytes.
    pub(crate) fn peak_memory(&self) -> u64 {
        let used = self.node.memory().used;
        self.peak_memory.fetch_max(used, Ordering::Relaxed).max(used)
    }

    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        let millis = self.idle_timeout.load(Ordering::Relaxed);
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    pub(crate) fn set_idle_timeout(&self, limit: Duration) {
        self.idle_timeout.store(limit.as_millis() as u64, Ordering::Relaxed);
    }

    // MERGED: Database numbers that clients give to tables.

    /// Returns the table name for each database number, starting at 0.
    pub(crate) fn databases(&self) -> Vec<String> {
        table_names(&self.node)
    }

    /// Returns the table name for a database number.
    pub(crate) fn table_name(&self, database: u8) -> String {
        table_name(&self.node, database)
    }

    /// Returns the table for `SELECT number`. A missing default table is created.
    pub(crate) async fn select_number(&self, number: u8) -> Result<RawTable, Failure> {
        let known = self.node.raw_table(&self.table_name(number));
        let table = match known.filter(|table| self.is_settled(table, number)) {
            Some(table) => table,
            None => self.open_database(number).await?,
        };
        self.settings.check_fixed(number, table.is_strict())?;
        Ok(self.after_initial_sync(table).await)
    }

    /// Returns the table for `SELECT name`.
    pub(crate) async fn select_name(&self, name: &str) -> Result<RawTable, Failure> {
        self.look_up(Some(name)).await?;
        if self.node.raw_table(name).is_none() {
            self.pending_tables.wait_for(name, None).await?;
        }
        let table = self.node.raw_table(name).ok_or_else(|| {
            Failure::Other(format!(
                "ERR there is no table '{name}'; create it with TOMBOLO CREATE {name}, or list the \
                 tables with TOMBOLO TABLES"
            ))
        })?;
        Ok(self.after_initial_sync(table).await)
    }

    /// Waits for the initial sync of a table that another node has just created, which takes only
    /// milliseconds. A node that is still joining may take long, so its clients get LOADING from
    /// their next command.
    async fn after_initial_sync(&self, table: RawTable) -> RawTable {
        if !table.is_writable() && self.node.has_joined() {
            let _ = tokio::time::timeout(ADMIN_TIMEOUT, table.writable()).await;
        }
        table
    }

    /// Opens or creates the table for a database number.
    pub(crate) async fn open_database(&self, number: u8) -> Result<RawTable, Failure> {
        let deadline = Instant::now() + ADMIN_TIMEOUT;
        let consistency = self.settings.consistency_of(number);
        let is_logged = consistency == Consistency::Strict;
        let mut name = loop {
            let name = self.table_name(number);
            let known = match self.node.raw_table(&name) {
                Some(table) if is_placeholder(&table, number) => {
                    self.check_unclaimed(number, table.is_strict())
                }
                Some(table) if table.is_strict() => break name,
                None => self.check_unclaimed(number, is_logged),
                Some(_) if !knows_numbers(&self.node) => Err(Failure::Loading),
                Some(_) if self.node.admin().is_told_strict(number) => {
                    check_not_strict(&self.node, number).map_err(Failure::from)
                }
                Some(_) => break name,
            };
            match known {
                Ok(()) => break name,
                Err(failure) if Instant::now() >= deadline => return Err(failure),
                Err(_) => tokio::time::sleep(TABLE_POLL_INTERVAL).await,
            }
        };
        if is_logged && self.node.raw_table(&name).is_none() {
            let config = TableConfig::database(consistency);
            let created = strict_tables::create(&self.node, &name, &config, Some(number)).await;
            // Another node may have been first, with any table.
            name = self.table_name(number);
            if self.node.raw_table(&name).is_none() {
                created?;
            }
        }
        let opened =
            open(&self.node, &name, consistency, self.eviction_policy(), ADMIN_TIMEOUT).await;
        let table = opened.map_err(failure::of_create)?;
        self.settings.check_fixed(number, table.is_strict())?;
        if self.lacks_logged_number(&table, number) {
            strict_tables::log_number(&self.node, &table, number).await?;
        }
        self.notifier.opened(&table);
        Ok(table)
    }

    /// Fails while a number may belong to another table than its default table, which is missing
    /// or unwritten. `is_strict` describes the default table.
    fn check_unclaimed(&self, number: u8, is_strict: bool) -> Result<(), Failure> {
        if !knows_numbers(&self.node) {
            return Err(Failure::Loading);
        }
        self.pending_tables.check("", Some(number))?;
        // The number may be that of a strict table, whose clients must not get another. The log
        // itself protects the clients of a strict default table.
        if is_strict { Ok(()) } else { Ok(check_not_strict(&self.node, number)?) }
    }

    /// Returns true if `table` is an unwritten default table whose number may belong to another.
    pub(crate) fn is_number_uncertain(&self, table: &RawTable, number: u8) -> bool {
        // A table that still loads refuses all commands on data. They check again afterwards.
        table.is_writable()
            && is_placeholder(table, number)
            && self.check_unclaimed(number, table.is_strict()).is_err()
    }

    /// Returns true if clients may have a table under a number without [`ServerState::open_database`].
    fn is_settled(&self, table: &RawTable, number: u8) -> bool {
        if self.is_number_uncertain(table, number) {
            return false;
        }
        match table.is_strict() {
            true => !self.lacks_logged_number(table, number),
            false => !self.node.admin().is_told_strict(number),
        }
    }

    /// Returns true if another node could still serve another table under this number.
    fn lacks_logged_number(&self, table: &RawTable, number: u8) -> bool {
        let admin = self.node.admin();
        table.is_strict()
            && number > 0
            && admin.strict_table_of(number).is_none()
            && !admin.is_kept_strict(number)
    }

    /// Closes the connections whose number or name has passed to another table, by a restore or at
    /// the end of a split. Otherwise the clients of one database would use two tables.
    ///
    /// The connections of an unwritten default table move by themselves at their next command,
    /// unless they wait for an element or for an invalidation from that table.
    pub(super) fn close_renumbered(&self) {
        let names = self.databases();
        let is_strict = |name: &str| self.node.raw_table(name).is_some_and(|it| it.is_strict());
        for client in self.registry.clients() {
            let details = client.details();
            let was = &details.table;
            let now = details.number.map(|number| (number, &names[usize::from(number)]));
            // The clients of a dropped table keep getting errors, instead of an empty database.
            let is_given = |number: u8, is: &str| {
                is != default_name(number) || is_strict(is) || self.node.raw_table(was).is_some()
            };
            let is = now.filter(|(number, is)| *is != was && is_given(*number, is));
            if let Some((number, is)) = is {
                // A strict default table is dropped before its number is given away.
                let is_unwritten = self.node.raw_table(was).map_or_else(
                    || details.is_strict && *was == default_name(number),
                    |table| is_placeholder(&table, number),
                );
                if is_unwritten && details.cache.is_none() && !client.is_blocked() {
                    continue;
                }
                tracing::warn!(
                    "closed the Redis connection of {}, because database {number} is now the table \
                     {is}. The client's earlier writes stay in the table {was}",
                    client.address
                );
                client.kill();
            } else if !client.is_sentinel && !details.is_strict && is_strict(was) {
                tracing::warn!(
                    "closed the Redis connection of {}, because its table {was} is now a strict \
                     table; the client can reconnect",
                    client.address
                );
                client.kill();
            }
        }
    }

    /// Acts on the changes of the strict tables. Never returns.
    pub(super) async fn follow_strict_tables(&self) {
        let closing = async {
            let mut version = 0;
            loop {
                version = self.node.admin().strict_tables_changed(version).await;
                self.close_renumbered();
            }
        };
        let reconciling = async {
            let mut overruled = Vec::new();
            loop {
                tokio::time::sleep(RECONCILE_INTERVAL).await;
                strict_tables::reconcile(&self.node, &mut overruled).await;
            }
        };
        tokio::join!(closing, reconciling);
    }

    /// Waits until this node knows all assigned database numbers.
    pub(crate) async fn numbers_known(&self) -> Result<(), Failure> {
        wait_for_numbers(&self.node).await.then_some(()).ok_or(Failure::Loading)
    }

    /// Waits until this node has the tables of its cluster: `only` that one, or all.
    pub(crate) async fn look_up(&self, only: Option<&str>) -> Result<(), Failure> {
        self.node.look_up(only).await.map_err(|why| match self.node.has_joined() {
            true => AdminFailure::retry_later(why).into(),
            false => Failure::Loading,
        })
    }

    /// Waits until this node knows the table of each database. That takes a majority if one of them
    /// is strict, because the log may bring further ones.
    pub(crate) async fn databases_known(&self) -> Result<(), Failure> {
        self.look_up(None).await?;
        self.numbers_known().await?;
        let databases = self.databases();
        let has_fixed = !self.settings.strict_databases.is_empty();
        let counts = |table: &RawTable| {
            table.is_strict() && (has_fixed || databases.iter().any(|name| name == table.name()))
        };
        let Some(strict) = self.node.raw_tables().into_iter().find(counts) else { return Ok(()) };
        strict.barrier(self.settings.ack_timeout).await.map_err(|error| {
            let name = strict.name();
            Failure::Other(format!("TRYAGAIN the strict table {name:?} cannot be read: {error}"))
        })
    }

    /// Waits until this node has joined its cluster.
    pub(super) async fn joined(&self) {
        while !self.node.has_joined() {
            tokio::time::sleep(10 * TABLE_POLL_INTERVAL).await;
        }
    }
}

/// Returns 40 random hexadecimal digits.
pub(crate) fn random_id() -> String {
    let [a, b, c] = [(); 3].map(|()| tombolo_platform::random());
    format!("{a:016x}{b:016x}{:08x}", c >> 32)
}

// MERGED: The figures of the Redis server, as the HTTP interface reads them.

/// Access to the clients, counters and slow commands of a Redis server. Commands count into the
/// server's own state, as they do for `INFO`, so a reader adds nothing to their cost.
#[derive(Default)]
pub struct ServerMetrics {
    /// Times for which the replies to writes waited for acknowledgements.
    pub(crate) acknowledged: Latencies,
    /// Weak, because the server's settings own this value.
    server: Mutex<Weak<ServerState>>,
}

impl ServerMetrics {
    pub(super) fn attach(&self, server: &Arc<ServerState>) {
        *lock(&self.server) = Arc::downgrade(server);
    }

    /// Returns the state of the Redis server, or `None` while none runs.
    pub(crate) fn server(&self) -> Option<Arc<ServerState>> {
        lock(&self.server).upgrade()
    }
}

impl fmt::Debug for ServerMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Activity").finish_non_exhaustive()
    }
}
