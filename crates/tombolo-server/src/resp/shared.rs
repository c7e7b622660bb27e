//! State shared by all connections of a server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;
use tombolo_node::{Node, RawTable, WriteError};
use tombolo_redis::acl::User;
use tombolo_redis::protocol::Failure;
use tombolo_redis::{CommandTable, Waiters};

use super::acl::Users;
use super::clients::client_pause::ClientPause;
use super::clients::monitors::Monitors;
use super::clients::pause_budget::PauseBudget;
use super::clients::registry::Registry;
use super::clients::turns::Turns;
use super::failure;
use super::libraries::Libraries;
use super::master::MasterChoice;
use super::notify::Notifier;
use super::pending_tables::PendingTables;
use super::sentinel::Sentinel;
use super::settings::Settings;
use super::statistics::Statistics;
use super::tuning::Tuning;
use super::uses::Uses;
use crate::databases::DEFAULT_TABLE;
use crate::time::unix_millis;

pub(crate) struct Shared {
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
    pub(crate) turns_away: AtomicBool,
    pub(crate) registry: Arc<Registry>,
    pub(crate) started: Instant,
    /// The same moment, in seconds since the Unix epoch.
    pub(crate) start_time: u64,
    /// Random identifier of this run of the server, as in Redis.
    pub(crate) run_id: String,
    pub(crate) counters: Counters,
    pub(crate) blocked: Blocked,
    /// The blocked clients of all nodes, for the tables that this node leads.
    pub(crate) waiters: Arc<Waiters>,
    /// The number by which leaders tell this node's waiting clients from those of others.
    pub(crate) node_number: u64,
    peak_memory: AtomicU64,
    pub(crate) notifier: Arc<Notifier>,
    pub(crate) statistics: Statistics,
    pub(crate) uses: Uses,
    pub(crate) users: Users,
    pub(crate) tuning: Tuning,
    pub(crate) client_pause: ClientPause,
    pub(crate) pause_budget: PauseBudget,

    pub(crate) monitors: Monitors,
    pub(crate) turns: Turns,
    pub(crate) libraries: Libraries,
    /// Limits the exports that are sent at a time. Each has a thread, and keeps replaced values.
    pub(crate) exports: Arc<Semaphore>,
}

/// Counters since the start of the server, or since CONFIG RESETSTAT.
#[derive(Default)]
pub(crate) struct Counters {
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

impl Counters {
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
pub(crate) struct Blocked(Arc<()>);

impl Blocked {
    /// Counts a connection as blocked until the returned guard is dropped.
    pub(crate) fn enter(&self) -> Blocked {
        self.clone()
    }

    pub(crate) fn count(&self) -> usize {
        // `Shared` holds one reference, which does not belong to a connection.
        Arc::strong_count(&self.0) - 1
    }
}

impl Shared {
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
        let registry = Arc::<Registry>::default();
        let master_choice = match &sentinel {
            Some(sentinel) => sentinel.choice.clone(),
            None => MasterChoice::new(&node, String::new()),
        };
        Shared {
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
            turns_away: AtomicBool::new(false),
            registry,
            started: Instant::now(),
            start_time: unix_millis() / 1000,
            run_id: random_id(),
            counters: Counters::default(),
            exports: Arc::new(Semaphore::new(4)),
            blocked: Blocked::default(),
            waiters,
            node_number: tombolo_platform::random(),
            peak_memory: AtomicU64::new(0),

            statistics: Statistics::new(commands),
            uses: Uses::new(commands),
            users,
            tuning: Tuning::default(),
            client_pause: ClientPause::default(),
            pause_budget: PauseBudget::default(),

            monitors: Monitors::default(),
            turns: Turns::default(),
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
    pub(crate) fn enforce_rights(&self, own: Option<u64>) {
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
                client.stale.wake();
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
    pub(crate) fn max_own_reply(&self) -> usize {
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
}

/// Returns 40 random hexadecimal digits.
pub(crate) fn random_id() -> String {
    let [a, b, c] = [(); 3].map(|()| tombolo_platform::random());
    format!("{a:016x}{b:016x}{:08x}", c >> 32)
}
