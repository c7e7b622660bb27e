//! The state that all connections of a Redis server share, the lookup of their tables, and the
//! server-wide eviction policy.
//!
//! [`ServerState`] composes the parts, such as the users, the list of clients and the statistics.
//! Commands reach it through `Session::server`.
//!
//! # Selecting a table
//!
//! `SELECT 4` must give the same table on every node, although numbers are assigned at run time
//! (see [`crate::databases`]). Suppose that node A has given the number 4 to the table `rooms`, and
//! that node B has just restarted. If B created the default table `db4` before it has learned of
//! `rooms`, the clients of A and B would write to different tables.
//!
//! So [`ServerState::select_number`] hands out a default table only once the node is sure that no
//! other table has the number. That takes three conditions: the node has received the assigned
//! numbers from its cluster, no table in its setting `tables` is still waiting to get the number,
//! and the Raft log cannot have given the number to a strict table. Until then the client waits,
//! and then gets an error that invites a retry.
//!
//! A number can still change its table later, for example when a partition heals.
//! [`ServerState::close_renumbered`] then disconnects the clients of the old table.
//!
//! # The eviction policy
//!
//! Redis has one `maxmemory-policy` for the server, but in Tombolo each table has its own. So
//! `CONFIG SET maxmemory-policy allkeys-lru` alters every numbered database. It also stores the
//! policy in the internal table of settings, for databases that are created later. A node may
//! create a database before it has received that record, so a background task applies the policy to
//! such databases afterwards.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tombolo_node::status::Latencies;
use tombolo_node::{Evict, Node, RawTable, Receipt, TableBackend, TableConfig, WriteError};
use tombolo_redis::acl::User;
use tombolo_redis::protocol::Failure;
use tombolo_redis::{CommandTable, DATABASES, WaitQueues};

use super::acl::Users;
use super::clients::Clients;
use super::failover::{Failover, Sentinel};
use super::failure;
use super::internal_tables::internal_table;
use super::libraries::Libraries;
use super::notify::Notifier;
use super::risky_uses::UsageDetector;
use super::settings::{IgnoredSettings, RespSettings};
use super::statistics::{ServerCounters, Statistics};
use super::table_creation::PendingTables;
use crate::admin::{AdminFailure, check_not_strict};
use crate::databases::{
    DEFAULT_TABLE, SETTINGS, default_name, is_placeholder, knows_numbers, open, table_name,
    table_names, wait_for_numbers,
};
use crate::lock::lock;
use crate::strict_tables::{self, supports_eviction};
use crate::table_spec::TableSpec;
use crate::time::unix_millis;
use crate::timeouts::{
    ADMIN_TIMEOUT, EVICTION_POLICY_INTERVAL, RECONCILE_INTERVAL, TABLE_POLL_INTERVAL,
};

/// Maximum number of exports (`SYNC`) that run at the same time.
const MAX_EXPORTS: usize = 4;

/// Everything that the connections of one Redis server share. There is one for each call of
/// [`run`](super::run), behind an `Arc`.
///
/// The struct has no lock of its own. Each part synchronises itself, so that connections on
/// different threads contend only for the part that they use.
pub(crate) struct ServerState {
    node: Node,
    commands: &'static CommandTable,
    settings: RespSettings,
    ignored_settings: IgnoredSettings,
    run: RunInfo,

    /// Database 0 as it was at startup. [`ServerState::default_table`] falls back to this handle
    /// while the node replaces that table with a strict one.
    first_table: RawTable,
    pending_tables: PendingTables,
    /// True once the startup setting `maxmemory-policy` has been applied or skipped.
    ///
    /// Invariant: it changes once, from false to true.
    has_set_policy: AtomicBool,

    clients: Clients,
    users: Users,
    failover: Failover,
    notifier: Arc<Notifier>,
    libraries: Libraries,
    /// The queues of blocked clients, such as those in `BLPOP`, for the tables that this node
    /// leads. They include the clients of other nodes.
    wait_queues: Arc<WaitQueues>,
    /// Limits the number of concurrent exports. Each occupies a thread, and keeps old values of
    /// overwritten keys in memory.
    exports: Arc<Semaphore>,

    counters: ServerCounters,
    statistics: Statistics,
    uses: UsageDetector,
    /// The highest memory use that [`ServerState::peak_memory`] has sampled, in bytes.
    peak_memory: AtomicU64,
}

impl ServerState {
    /// Returns the table of database 0.
    pub(crate) fn default_table(&self) -> RawTable {
        self.node.raw_table(DEFAULT_TABLE).unwrap_or_else(|| self.first_table.clone())
    }

    pub(crate) fn new(
        node: Node,
        commands: &'static CommandTable,
        first_table: RawTable,
        settings: RespSettings,
        port: u16,
        sentinel: Option<Sentinel>,
        wait_queues: Arc<WaitQueues>,
    ) -> Self {
        let users = Users::new(
            node.clone(),
            commands,
            settings.password.as_deref(),
            settings.acl_file.clone(),
        );
        let clients = Clients::new(settings.idle_timeout);
        ServerState {
            failover: Failover::new(&node, sentinel),
            pending_tables: PendingTables::new(&settings.tables),
            libraries: Libraries::new(node.clone()),
            notifier: Arc::new(Notifier::new(node.clone(), Arc::clone(clients.registry()))),
            node,
            commands,
            settings,
            ignored_settings: IgnoredSettings::default(),
            run: RunInfo::new(port),
            first_table,
            has_set_policy: AtomicBool::new(false),
            clients,
            users,
            wait_queues,
            exports: Arc::new(Semaphore::new(MAX_EXPORTS)),
            counters: ServerCounters::default(),
            statistics: Statistics::new(commands),
            uses: UsageDetector::new(commands),
            peak_memory: AtomicU64::new(0),
        }
    }

    #[inline]
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    #[inline]
    pub(crate) fn commands(&self) -> &'static CommandTable {
        self.commands
    }

    #[inline]
    pub(crate) fn settings(&self) -> &RespSettings {
        &self.settings
    }

    #[inline]
    pub(crate) fn ignored_settings(&self) -> &IgnoredSettings {
        &self.ignored_settings
    }

    #[inline]
    pub(crate) fn run_info(&self) -> &RunInfo {
        &self.run
    }

    #[inline]
    pub(crate) fn pending_tables(&self) -> &PendingTables {
        &self.pending_tables
    }

    #[inline]
    pub(crate) fn clients(&self) -> &Clients {
        &self.clients
    }

    #[inline]
    pub(crate) fn users(&self) -> &Users {
        &self.users
    }

    #[inline]
    pub(crate) fn failover(&self) -> &Failover {
        &self.failover
    }

    #[inline]
    pub(crate) fn notifier(&self) -> &Arc<Notifier> {
        &self.notifier
    }

    #[inline]
    pub(crate) fn libraries(&self) -> &Libraries {
        &self.libraries
    }

    #[inline]
    pub(crate) fn wait_queues(&self) -> &WaitQueues {
        &self.wait_queues
    }

    #[inline]
    pub(crate) fn counters(&self) -> &ServerCounters {
        &self.counters
    }

    #[inline]
    pub(crate) fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    #[inline]
    pub(crate) fn usage_detector(&self) -> &UsageDetector {
        &self.uses
    }

    /// Returns true once the startup setting `maxmemory-policy` has been applied or skipped.
    pub(super) fn has_set_policy(&self) -> bool {
        self.has_set_policy.load(Ordering::Relaxed)
    }

    fn mark_policy_set(&self) {
        let was_set = self.has_set_policy.swap(true, Ordering::Relaxed);
        debug_assert!(!was_set, "the eviction policy of the settings is applied once");
    }

    /// Returns a permit for one export, or `None` if [`MAX_EXPORTS`] are running.
    pub(super) fn try_begin_export(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.exports).try_acquire_owned().ok()
    }

    /// Returns true if a client at the address `client` may log in as `user` with `password`.
    ///
    /// A user without a password is accepted only from this machine, unless the setting `open` is
    /// on. So `ACL SETUSER default nopass` cannot expose the node by accident.
    pub(crate) fn admits(&self, user: &User, password: Option<&[u8]>, client: SocketAddr) -> bool {
        if user.needs_no_password() {
            return self.settings.open || client.ip().to_canonical().is_loopback();
        }
        password.is_some_and(|password| user.accepts(password))
    }

    /// Applies a change of the users to all connections: closes those of deleted users, except the
    /// connection with the id `own`, and wakes the others so that they recheck their permissions.
    pub(crate) fn enforce_permissions(&self, own: Option<u64>) {
        let users = self.users.all();
        for client in self.clients.registry().clients() {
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

    /// Converts the error of a request to the leader into an error reply.
    pub(crate) fn failure_of(&self, error: WriteError) -> Failure {
        failure::of_call(error, self.settings.ack_timeout)
    }

    /// Returns the time limit of a script that works on few keys. It is below `ack_timeout`, so
    /// that an endless script is stopped before the writers behind it time out.
    pub(crate) fn script_time(&self) -> Duration {
        self.settings.ack_timeout * 4 / 5
    }

    /// Returns the maximum size of the reply to a server command, such as `CLIENT LIST`, in bytes.
    /// The memory budget for clients does not count such a reply while it grows. So the reply must
    /// fit into the memory that is reserved for clients.
    pub(crate) fn max_server_reply(&self) -> usize {
        let reserved = self.node.memory().reserved_for_clients;
        self.settings.max_reply.min(reserved.map_or(usize::MAX, |bytes| bytes as usize / 2))
    }

    /// Samples the memory in use, and returns the highest sample so far, in bytes.
    pub(crate) fn peak_memory(&self) -> u64 {
        let used = self.node.memory().used;
        self.peak_memory.fetch_max(used, Ordering::Relaxed).max(used)
    }

    // Database numbers, and the tables that `SELECT` returns for them.

    /// Returns the table name for each database number, starting at 0.
    pub(crate) fn databases(&self) -> Vec<String> {
        table_names(&self.node)
    }

    /// Returns the table name for a database number.
    pub(crate) fn table_name(&self, database: u8) -> String {
        table_name(&self.node, database)
    }

    /// Returns the table for `SELECT number`. Creates the default table if the number has none.
    pub(crate) async fn select_number(&self, number: u8) -> Result<RawTable, Failure> {
        let known = self.node.raw_table(&self.table_name(number));
        let table = match known.filter(|table| self.is_settled(table, number)) {
            Some(table) => table,
            None => self.open_database(number).await?,
        };
        self.settings.check_fixed(number, table.backend())?;
        Ok(self.after_initial_sync(table).await)
    }

    /// Returns the table for `SELECT name`. Unlike a number, a name never creates a table.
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

    /// Waits for the initial sync of `table`, which takes only milliseconds if another node has
    /// just created the table. Does not wait while this node is still joining, which may take long.
    /// Its clients get `LOADING` from their next command instead.
    async fn after_initial_sync(&self, table: RawTable) -> RawTable {
        if !table.is_writable() && self.node.has_joined() {
            let _ = tokio::time::timeout(ADMIN_TIMEOUT, table.writable()).await;
        }
        table
    }

    /// Opens or creates the table for a database number, once it is certain which table that is.
    /// Fails if that is still uncertain after [`ADMIN_TIMEOUT`].
    pub(crate) async fn open_database(&self, number: u8) -> Result<RawTable, Failure> {
        let deadline = Instant::now() + ADMIN_TIMEOUT;
        let consistency = self.settings.consistency_of(number);
        let config = TableConfig::database(consistency);
        let backend = TableBackend::of(&config);
        let mut name = loop {
            let name = self.table_name(number);
            let known = match self.node.raw_table(&name) {
                Some(table) if is_placeholder(&table, number) => {
                    self.check_unclaimed(number, table.backend())
                }
                Some(table) if table.backend().has_logged_catalog() => break name,
                None => self.check_unclaimed(number, backend),
                Some(_) if !knows_numbers(&self.node) => Err(Failure::Loading),
                Some(_) if self.node.admin().is_reported_strict(number) => {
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
        if backend.has_logged_catalog() && self.node.raw_table(&name).is_none() {
            let created = strict_tables::create(&self.node, &name, &config, Some(number)).await;
            // Another node may have taken the number first, perhaps for another table.
            name = self.table_name(number);
            if self.node.raw_table(&name).is_none() {
                created?;
            }
        }
        let opened =
            open(&self.node, &name, consistency, self.eviction_policy(), ADMIN_TIMEOUT).await;
        let table = opened.map_err(failure::of_create)?;
        self.settings.check_fixed(number, table.backend())?;
        if self.lacks_logged_number(&table, number) {
            strict_tables::log_number(&self.node, &table, number).await?;
        }
        self.notifier.follow_opened(&table);
        Ok(table)
    }

    /// Fails while this node cannot rule out that another table has the database `number`, or is
    /// about to get it. The number's default table, such as `db4`, must not be created or used
    /// then.
    ///
    /// Call this only if the default table is missing or has never been written. `backend` says
    /// whether that table is strict, or would be.
    fn check_unclaimed(&self, number: u8, backend: TableBackend) -> Result<(), Failure> {
        if !knows_numbers(&self.node) {
            return Err(Failure::Loading);
        }
        self.pending_tables.check("", Some(number))?;
        // The Raft log may have given the number to a strict table that this node does not know
        // yet. A strict default table needs no such check, because its own commands go through that
        // log.
        if backend.has_logged_catalog() {
            Ok(())
        } else {
            Ok(check_not_strict(&self.node, number)?)
        }
    }

    /// Returns true if `table` is the still unwritten default table of `number`, such as `db4`, and
    /// this node cannot rule out that the number belongs to another table.
    pub(crate) fn is_number_uncertain(&self, table: &RawTable, number: u8) -> bool {
        // A table in its initial sync refuses all data commands anyway. Each command repeats this
        // check once the sync has finished.
        table.is_writable()
            && is_placeholder(table, number)
            && self.check_unclaimed(number, table.backend()).is_err()
    }

    /// Returns true if `table` certainly is the database `number`, so that `SELECT` can skip the
    /// slower [`ServerState::open_database`].
    fn is_settled(&self, table: &RawTable, number: u8) -> bool {
        if self.is_number_uncertain(table, number) {
            return false;
        }
        match table.backend() {
            TableBackend::Raft => !self.lacks_logged_number(table, number),
            TableBackend::Merging => !self.node.admin().is_reported_strict(number),
        }
    }

    /// Returns true for a strict table whose number is not in the Raft log yet. Another node could
    /// still give that number to another table.
    fn lacks_logged_number(&self, table: &RawTable, number: u8) -> bool {
        let admin = self.node.admin();
        table.backend().has_logged_catalog()
            && number > 0
            && admin.strict_table_of(number).is_none()
            && !admin.is_promised_strict(number)
    }

    /// Closes the connections whose database number or table name now means another table, for
    /// example after a restore or a healed partition. Otherwise the clients of one database would
    /// use two tables.
    ///
    /// A connection on a placeholder, a default table such as `db4` that was never written, stays
    /// open, because it moves to the new table at its next command. It is closed only if it is
    /// blocked or has a client-side cache, and so depends on the old table.
    pub(super) fn close_renumbered(&self) {
        let names = self.databases();
        let is_logged = |name: &str| {
            self.node.raw_table(name).is_some_and(|it| it.backend().has_logged_catalog())
        };
        for client in self.clients.registry().clients() {
            let details = client.details();
            let was = &details.table;
            let now = details.number.map(|number| (number, &names[usize::from(number)]));
            // If the old table was dropped and no other table has got its number, keep the
            // connection open. Its client should get errors, and not reconnect to an empty
            // database.
            let is_given = |number: u8, is: &str| {
                is != default_name(number) || is_logged(is) || self.node.raw_table(was).is_some()
            };
            let is = now.filter(|(number, is)| *is != was && is_given(*number, is));
            if let Some((number, is)) = is {
                // The old table may be missing here, and still count as unwritten: if a default
                // table such as `db4` is strict, it is dropped before its number is reassigned.
                let is_unwritten = self.node.raw_table(was).map_or_else(
                    || details.backend.has_logged_catalog() && *was == default_name(number),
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
            } else if !client.is_sentinel && !details.backend.has_logged_catalog() && is_logged(was)
            {
                tracing::warn!(
                    "closed the Redis connection of {}, because its table {was} is now a strict \
                     table; the client can reconnect",
                    client.address
                );
                client.kill();
            }
        }
    }

    /// Closes connections after changes of the strict tables, and keeps the recorded database
    /// numbers in line with the Raft log. Never returns.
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

    /// Waits until this node knows all assigned database numbers. Fails with `LOADING` after a
    /// timeout.
    pub(crate) async fn numbers_known(&self) -> Result<(), Failure> {
        wait_for_numbers(&self.node).await.then_some(()).ok_or(Failure::Loading)
    }

    /// Waits until this node knows whether its cluster has the table `only`, or knows all tables if
    /// `only` is `None`.
    async fn look_up(&self, only: Option<&str>) -> Result<(), Failure> {
        self.node.wait_until_table_known(only).await.map_err(|why| match self.node.has_joined() {
            true => AdminFailure::retry_later(why).into(),
            false => Failure::Loading,
        })
    }

    /// Waits until this node knows the table of every database number. The Raft log assigns the
    /// numbers of strict tables. So if any database is strict, this also waits until this node has
    /// applied all committed entries (a read barrier).
    ///
    /// A barrier needs a strict table. If the settings make a database strict and this node has no
    /// strict table yet, this opens that database as `SELECT` does: the node may be cut off from a
    /// majority that has already created the database. For the same reason, a node without a strict
    /// database fails while a number is reserved for one.
    pub(crate) async fn databases_known(&self) -> Result<(), Failure> {
        self.look_up(None).await?;
        self.numbers_known().await?;
        let databases = self.databases();
        let fixed = self.settings.strict_databases.first().copied();
        let counts = |table: &RawTable| {
            table.backend().has_logged_catalog()
                && (fixed.is_some() || databases.iter().any(|name| name == table.name()))
        };
        let strict = match (self.node.raw_tables().into_iter().find(counts), fixed) {
            (Some(strict), _) => strict,
            (None, Some(number)) => self.open_database(number).await?,
            (None, None) => {
                return Ok((1..DATABASES).try_for_each(|it| check_not_strict(&self.node, it))?);
            }
        };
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

    /// Returns the eviction policy of a database that is created now.
    fn eviction_policy(&self) -> Evict {
        self.stored_policy(POLICY).or(self.settings().maxmemory_policy).unwrap_or_default()
    }

    fn stored_policy(&self, key: &str) -> Option<Evict> {
        let settings = self.node().raw_table(SETTINGS).filter(RawTable::is_writable)?;
        str::from_utf8(&settings.get(key.as_bytes())?).ok()?.parse().ok()
    }

    /// Sets the eviction policy of all numbered databases, on every node.
    ///
    /// Returns the internal table of settings, and the receipt of the write that stores the policy
    /// there. The caller need only wait for that write: the tables' new configurations are sent
    /// first, so a node that has acknowledged the write has those too.
    pub(crate) async fn set_eviction_policy(
        &self,
        evict: Evict,
    ) -> Result<(RawTable, Receipt), Failure> {
        self.set_eviction_policy_except(evict, &[]).await
    }

    async fn set_eviction_policy_except(
        &self,
        evict: Evict,
        excluded: &[TableSpec],
    ) -> Result<(RawTable, Receipt), Failure> {
        self.numbers_known().await?;
        let settings = internal_table(self.node(), SETTINGS).await?;
        settings.accept_writes_when_full();
        let tables = self.databases().into_iter().filter_map(|name| self.node().raw_table(&name));
        for table in tables.filter(|table| excluded.iter().all(|it| it.name() != table.name())) {
            self.apply_policy(&table, evict).await?;
        }
        let receipt = settings.insert(POLICY.as_bytes(), evict.to_string().as_bytes(), None);
        Ok((settings, receipt.map_err(failure::of_write)?))
    }

    /// Sets the eviction policy of one table. Does nothing for a bag or a strict table, which
    /// cannot evict.
    async fn apply_policy(&self, table: &RawTable, evict: Evict) -> Result<(), AdminFailure> {
        let old = table.config();
        if !supports_eviction(table) || old.evict == evict {
            return Ok(());
        }
        Ok(self.node().admin().alter(table.name(), TableConfig { evict, ..old }).await?)
    }

    /// Applies the policy from this node's settings, unless it equals the policy with which a node
    /// was last started. So a restart does not undo a later `CONFIG SET`.
    async fn apply_policy_at_start(&self) -> Result<(), Failure> {
        let Some(evict) = self.settings().maxmemory_policy else { return Ok(()) };
        self.joined().await;
        let settings = internal_table(self.node(), SETTINGS).await?;
        settings.writable().await.map_err(failure::of_write)?;
        if self.stored_policy(POLICY_AT_START) != Some(evict) {
            // Exclude the tables from the setting `tables`, because their own option `evict` takes
            // precedence.
            self.set_eviction_policy_except(evict, &self.settings().tables).await?;
            let stored =
                settings.insert(POLICY_AT_START.as_bytes(), evict.to_string().as_bytes(), None);
            stored.map_err(failure::of_write)?;
        }
        Ok(())
    }

    /// Applies the stored policy to databases that a node created before it had received the
    /// policy. A database that has been altered since its creation keeps its policy.
    async fn apply_policy_to_new_databases(&self) -> Result<(), AdminFailure> {
        let Some(evict) = self.stored_policy(POLICY) else { return Ok(()) };
        let tables =
            (0..DATABASES).filter_map(|number| self.node().raw_table(&default_name(number)));
        let others = tables.filter(|table| table.config().evict != evict);
        for new in others.filter(|table| table.is_writable() && !table.was_altered()) {
            self.apply_policy(&new, evict).await?;
        }
        Ok(())
    }
}

/// The facts that identify this run of the server. They never change.
pub(crate) struct RunInfo {
    /// The TCP port for Redis clients.
    port: u16,
    started: Instant,
    /// The same moment as `started`, in seconds since the Unix epoch.
    start_time: u64,
    /// The `run_id` of `INFO`: 40 random hexadecimal digits, as in Redis.
    run_id: String,
    /// A random number that identifies this node in the leader's queues of blocked clients, such as
    /// those in `BLPOP`. The leader uses it to remove all clients of a node that seems to be down.
    node_number: u64,
}

impl RunInfo {
    fn new(port: u16) -> RunInfo {
        RunInfo {
            port,
            started: Instant::now(),
            start_time: unix_millis() / 1000,
            run_id: random_id(),
            node_number: tombolo_io::random(),
        }
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn start_time(&self) -> u64 {
        self.start_time
    }

    pub(crate) fn run_id(&self) -> &str {
        &self.run_id
    }

    pub(crate) fn node_number(&self) -> u64 {
        self.node_number
    }
}

/// Returns 40 random hexadecimal digits.
pub(crate) fn random_id() -> String {
    let [a, b, c] = [(); 3].map(|()| tombolo_io::random());
    format!("{a:016x}{b:016x}{:08x}", c >> 32)
}

/// Gives the HTTP interface access to the clients, counters and slow log of a Redis server.
///
/// Create one, and put it into both [`resp::RespSettings`](super::RespSettings) and
/// [`http::HttpSettings`](crate::http::HttpSettings). It reads the counters that `INFO` uses, so it
/// adds nothing to the cost of a command.
#[derive(Default)]
pub struct ServerMetrics {
    /// How long the replies to writes have waited for acknowledgements.
    pub(crate) acknowledged: Latencies,
    /// A weak reference, because the server owns this value through its settings.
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

// The eviction policy.

/// The name of the setting, which is also its key in the table of settings.
pub(crate) const POLICY: &str = "maxmemory-policy";

/// The key, in the table of settings, of the policy with which a node was last started.
const POLICY_AT_START: &str = "maxmemory-policy-at-start";

/// Applies the policy at startup, and then to each new database. Never returns.
pub(super) async fn keep_policy(server: Arc<ServerState>) {
    while let Err(error) = server.apply_policy_at_start().await {
        tracing::warn!("cannot apply --{POLICY} yet, will retry: {error}");
        tokio::time::sleep(EVICTION_POLICY_INTERVAL).await;
    }
    server.mark_policy_set();
    loop {
        tokio::time::sleep(EVICTION_POLICY_INTERVAL).await;
        if let Err(error) = server.apply_policy_to_new_databases().await {
            tracing::warn!("cannot apply the {POLICY} to a new database: {error}");
        }
    }
}
