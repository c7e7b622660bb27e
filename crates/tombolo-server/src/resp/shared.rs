//! State shared by all connections of a server.

use std::{
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::sync::Semaphore;
use tombolo::Node;
use tombolo::raw::RawTable;

use crate::resp::acl::Users;

use super::command::{ClientPause, LargeCommand, PauseBudget};
use super::{
    Settings, changes::Changes, monitors::Monitors, registry::Registry, statistics::Statistics,
    tuning::Tuning,
};

/// Version of Redis that this server is compatible with, and reports to clients.
pub(crate) const REDIS_VERSION: &str = "7.0.15";
/// The same version as a number, as scripts see it.
pub(crate) const REDIS_VERSION_NUMBER: u32 = 0x0007_000f;

/// Number of read-only transactions and scripts that run at the same time on this node.
const READERS: usize = 4;

pub(crate) struct Shared {
    pub(crate) node: Node,
    pub(crate) default_table: RawTable,
    pub(crate) settings: Settings,
    /// Milliseconds without a request after which a client is disconnected. 0 turns the timeout
    /// off.
    idle_timeout: AtomicU64,
    pub(crate) port: u16,
    pub(crate) registry: Registry,
    pub(crate) started: Instant,
    /// Random identifier of this run of the server, as in Redis.
    pub(crate) run_id: String,
    pub(crate) counters: Counters,
    pub(crate) blocked: Blocked,
    pub(crate) changes: Changes,
    pub(crate) statistics: Statistics,
    pub(crate) users: Users,
    pub(crate) tuning: Tuning,
    pub(crate) client_pause: ClientPause,
    pub(crate) pause_budget: PauseBudget,
    pub(crate) large: LargeCommand,
    pub(crate) monitors: Monitors,
    /// Admits read-only transactions and scripts.
    pub(crate) readers: Semaphore,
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

    /// Updates the rate of commands, given the total `before` of a second ago. Returns the new
    /// total.
    pub(crate) fn end_second(&self, before: u64) -> u64 {
        let commands = self.commands.load(Ordering::Relaxed);
        // CONFIG RESETSTAT may have set the counter back since `before`.
        self.commands_per_second.store(commands.saturating_sub(before), Ordering::Relaxed);
        commands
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
    pub(crate) fn new(node: Node, default_table: RawTable, settings: Settings, port: u16) -> Self {
        let users =
            Users::new(node.clone(), settings.password.as_deref(), settings.acl_file.clone());
        let idle_timeout = settings.idle_timeout.map_or(0, |limit| limit.as_millis() as u64);
        Shared {
            node,
            default_table,
            settings,
            idle_timeout: idle_timeout.into(),
            port,
            registry: Registry::default(),
            started: Instant::now(),
            run_id: run_id(),
            counters: Counters::default(),
            blocked: Blocked::default(),
            changes: Changes::default(),
            statistics: Statistics::default(),
            users,
            tuning: Tuning::default(),
            client_pause: ClientPause::default(),
            pause_budget: PauseBudget::default(),
            large: LargeCommand::default(),
            monitors: Monitors::default(),
            readers: Semaphore::new(READERS),
        }
    }

    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        let millis = self.idle_timeout.load(Ordering::Relaxed);
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    pub(crate) fn set_idle_timeout(&self, limit: Duration) {
        self.idle_timeout.store(limit.as_millis() as u64, Ordering::Relaxed);
    }
}

/// Returns 40 random hexadecimal digits, drawn from the seeds of the standard library's hash maps.
fn run_id() -> String {
    let state = RandomState::new();
    let [a, b, c] = [1, 2, 3].map(|salt: u64| state.hash_one(salt));
    format!("{a:016x}{b:016x}{:08x}", c >> 32)
}
