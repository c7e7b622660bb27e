//! The options of the Redis server.

use std::sync::Arc;
use std::time::Duration;

use tombolo_node::{Ack, Consistency, Evict};
use tombolo_tls::Tls;

use super::acl::{AclFile, Log};
use super::activity::Activity;
use crate::declare::TableSpec;
use crate::operate::OperationError;
use crate::password::Password;

/// Options of the Redis server.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Password of the user `default`. Without one, every client on this machine has full access,
    /// unless a user was changed.
    pub password: Option<Password>,
    /// ACL file. Its users apply until the first change of a user in the cluster.
    pub acl_file: Option<AclFile>,
    /// True if clients on other machines are also served without a password.
    pub open: bool,
    /// Certificate for clients. With one, clients on other machines must use TLS.
    pub tls: Option<Tls>,
    /// Maximum number of open connections. At the limit, an unauthenticated connection is closed to
    /// make room. If there is none, the new connection is refused.
    pub max_connections: usize,
    /// Longest bulk string that a request may announce. A longer one closes the connection.
    pub max_bulk: usize,
    /// Longest value. A longer one is skipped while it arrives, and its command refused.
    pub max_value: usize,
    /// Maximum size of a reply, unless it is a single value. A command that exceeds this size gets
    /// an error.
    pub max_reply: usize,
    /// Maximum bytes of messages queued for a subscriber. A subscriber that exceeds them is
    /// disconnected.
    pub max_unread: usize,
    /// Consistency of the numbered databases that this node creates. An existing database keeps
    /// its own.
    pub consistency: Consistency,
    /// Database numbers under which this node serves only strict tables.
    pub strict_databases: Vec<u8>,
    /// Tables that the node creates at its start, unless they exist. It is not ready before that.
    pub tables: Vec<TableSpec>,
    /// Eviction policy of all numbered databases of the cluster. It applies once, and again only
    /// after a node was started with another.
    pub maxmemory_policy: Option<Evict>,
    /// Nodes that must have acknowledged a write before its reply is sent.
    pub ack: Ack,
    /// Time limit for these acknowledgements. After it the reply is a NOACK error.
    pub ack_timeout: Duration,
    /// Time after which a connection without requests is closed. By default, connections stay open.
    pub idle_timeout: Option<Duration>,
    /// True if the node closes all connections to its Redis port while it has no majority. By
    /// default, every side of a network partition serves its clients.
    pub require_majority: bool,
    /// Time after which a connection is closed whose client does not read its replies, or does not
    /// finish a request.
    pub stall_timeout: Duration,
    /// Time after which an unauthenticated connection is closed, if a password is required.
    pub login_timeout: Duration,
    /// Figures of this server. Share them with [`http::Settings`](crate::http::Settings), for the
    /// metrics and the dashboard.
    pub activity: Arc<Activity>,
    /// Log of refusals for `ACL LOG`. Share it with [`http::Access`](crate::http::Access), which
    /// adds the refused HTTP requests.
    pub refusals: Arc<Log>,
}

impl Settings {
    /// Returns the consistency with which this node creates a numbered database.
    pub(crate) fn consistency_of(&self, number: u8) -> Consistency {
        if self.strict_databases.contains(&number) { Consistency::Strict } else { self.consistency }
    }

    /// Refuses a table that is not strict under a number of `strict_databases`.
    pub(crate) fn check_fixed(&self, number: u8, is_strict: bool) -> Result<(), OperationError> {
        if is_strict || !self.strict_databases.contains(&number) {
            return Ok(());
        }
        Err(OperationError::Conflict(format!(
            "the setting strict-databases reserves database {number} for a strict table, and this \
             table is not strict; drop the table if it exists, or change the setting"
        )))
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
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
