//! The options of the Redis server, and the Redis options that it accepts without effect.
//!
//! The caller of [`run`](super::run) fills in [`RespSettings`]. They belong to one node, so for
//! example nodes A and B can have different values of `ack`. Some apply only when something is
//! created, such as `consistency` and `tables`; `config_drift` warns if the cluster overrides them.
//!
//! [`IgnoredSettings`] exists for tools that set an option such as `hash-max-listpack-entries`, and
//! fail unless they can read the value back.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tombolo_io::tls::ServerTls;
use tombolo_node::{Ack, Consistency, Evict, TableBackend};

use super::acl::{AclFile, AclLog, Password};
use super::server::ServerMetrics;
use crate::admin::AdminFailure;
use crate::lock::lock;
use crate::table_spec::TableSpec;

/// The options of the Redis server.
#[derive(Clone, Debug)]
pub struct RespSettings {
    /// The password of the user `default`. Without one, every client on this machine has full
    /// access, unless that user was changed. Default: none.
    pub password: Option<Password>,
    /// The ACL file. Its users apply until the first change of a user in the cluster. Default:
    /// none.
    pub acl_file: Option<AclFile>,
    /// Whether clients on other machines are served without a password too. Default: false.
    pub open: bool,
    /// The certificate for clients. With one, clients on other machines must use TLS. Default:
    /// none.
    pub tls: Option<ServerTls>,
    /// Maximum number of open connections. At the limit, the oldest unauthenticated connection is
    /// closed in favour of a new one. If there is none, the new connection is refused. Default:
    /// 16,384.
    pub max_connections: usize,
    /// Maximum length that a request may announce for a bulk string, in bytes. A longer one closes
    /// the connection. Default: 512 MiB.
    pub max_bulk: usize,
    /// Maximum size of an argument, in bytes. A longer one is skipped while it arrives, and its
    /// command is refused. Default: 64 MiB.
    pub max_value: usize,
    /// Maximum size of a reply in bytes, unless it is a single value. A command that exceeds it
    /// gets an error. Default: 256 MiB.
    pub max_reply: usize,
    /// Maximum bytes of messages queued for a subscriber. A subscriber that exceeds them is
    /// disconnected. Default: 32 MiB.
    pub max_unread: usize,
    /// The consistency mode of the numbered databases that this node creates. An existing database
    /// keeps its own. Default: ordered.
    pub consistency: Consistency,
    /// The database numbers under which this node serves only strict tables. Default: none.
    pub strict_databases: Vec<u8>,
    /// Tables that the node creates at startup, unless they exist. It is not ready before that.
    pub tables: Vec<TableSpec>,
    /// The eviction policy of all numbered databases of the cluster. It is applied only if it
    /// differs from the value with which a node last started, so a restart does not undo
    /// `CONFIG SET maxmemory-policy`. Default: none.
    pub maxmemory_policy: Option<Evict>,
    /// The nodes that must have acknowledged a write before its reply is sent. Default:
    /// [`Ack::All`].
    pub ack: Ack,
    /// The time limit for these acknowledgements. After it the reply is a `NOACK` error, although
    /// the write stays in effect. Default: 5 s.
    pub ack_timeout: Duration,
    /// Time after which a connection without requests is closed. By default, connections stay open.
    pub idle_timeout: Option<Duration>,
    /// True if the node closes all connections to its Redis port while it has no majority. By
    /// default, every side of a network partition serves its clients.
    pub require_majority: bool,
    /// Time after which a connection is closed whose client does not read its replies, or does not
    /// finish a request. Every 64 KiB of progress restart it. Default: 60 s.
    pub stall_timeout: Duration,
    /// Time after which an unauthenticated connection is closed, if a password is required.
    /// Default: 10 s.
    pub login_timeout: Duration,
    /// Access to the statistics of this server. Share it with
    /// [`http::HttpSettings`](crate::http::HttpSettings), for the metrics and the dashboard.
    pub activity: Arc<ServerMetrics>,
    /// Log of refusals for `ACL LOG`. Share it with [`http::Access`](crate::http::Access), which
    /// adds the refused HTTP requests.
    pub refusals: Arc<AclLog>,
}

impl RespSettings {
    /// Returns the consistency mode with which this node creates a numbered database.
    pub(crate) fn consistency_of(&self, number: u8) -> Consistency {
        if self.strict_databases.contains(&number) { Consistency::Strict } else { self.consistency }
    }

    /// Fails if `number` is in `strict_databases`, and its table is not strict.
    pub(crate) fn check_fixed(
        &self,
        number: u8,
        backend: TableBackend,
    ) -> Result<(), AdminFailure> {
        if backend == TableBackend::Raft || !self.strict_databases.contains(&number) {
            return Ok(());
        }
        Err(AdminFailure::Conflict(format!(
            "the setting strict-databases reserves database {number} for a strict table, and this \
             table is not strict; drop the table if it exists, or change the setting"
        )))
    }
}

impl Default for RespSettings {
    fn default() -> RespSettings {
        RespSettings {
            password: None,
            acl_file: None,
            open: false,
            tls: None,
            max_connections: 16_384,
            max_bulk: 512 << 20,
            max_value: 64 << 20,
            max_reply: 256 << 20,
            max_unread: 32 << 20,
            consistency: Consistency::Ordered,
            strict_databases: Vec::new(),
            tables: Vec::new(),
            maxmemory_policy: None,
            ack: Ack::All,
            ack_timeout: Duration::from_secs(5),
            idle_timeout: None,
            require_majority: false,
            stall_timeout: Duration::from_secs(60),
            login_timeout: Duration::from_secs(10),
            activity: Arc::default(),
            refusals: Arc::default(),
        }
    }
}

/// The ignored settings, with the defaults of Redis.
const IGNORED_DEFAULTS: &[(&str, &str)] = &[
    ("activedefrag", "no"),
    ("activerehashing", "yes"),
    ("busy-reply-threshold", "5000"),
    ("dynamic-hz", "yes"),
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "512"),
    ("hash-max-ziplist-value", "64"),
    ("hide-user-data-from-log", "no"),
    ("hll-sparse-max-bytes", "3000"),
    ("hz", "10"),
    ("lazyfree-lazy-eviction", "no"),
    ("lazyfree-lazy-expire", "no"),
    ("lazyfree-lazy-server-del", "no"),
    ("lazyfree-lazy-user-del", "no"),
    ("lazyfree-lazy-user-flush", "no"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("list-max-ziplist-size", "-2"),
    ("lua-time-limit", "5000"),
    ("max-new-connections-per-cycle", "10"),
    ("max-new-tls-connections-per-cycle", "1"),
    ("sanitize-dump-payload", "yes"),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("stream-node-max-bytes", "4096"),
    ("stream-node-max-entries", "100"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

/// The values that clients of this node have set for Redis options without effect, such as
/// `hash-max-listpack-entries`. Tools and test suites set such options, and read them back.
#[derive(Default)]
pub(crate) struct IgnoredSettings(Mutex<BTreeMap<&'static str, String>>);

impl IgnoredSettings {
    /// Returns the canonical name of an ignored setting. The comparison ignores case.
    pub(crate) fn name(name: &[u8]) -> Option<&'static str> {
        let mut names = IGNORED_DEFAULTS.iter().map(|(known, _)| *known);
        names.find(|known| known.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Returns the settings whose names satisfy `is_wanted`, with their values.
    pub(crate) fn find(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<(&'static str, String)> {
        let set = lock(&self.0);
        let wanted = IGNORED_DEFAULTS.iter().filter(|(name, _)| is_wanted(name));
        let value = |name, default: &str| set.get(name).cloned().unwrap_or(default.to_owned());
        wanted.map(|(name, default)| (*name, value(*name, default))).collect()
    }

    pub(crate) fn set(&self, name: &'static str, value: String) {
        if lock(&self.0).insert(name, value).is_none() {
            tracing::warn!("CONFIG SET {name} has no effect: Tombolo has no such setting");
        }
    }
}
