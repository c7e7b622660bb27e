//! The options of the HTTP interface.

use std::sync::Arc;

use tombolo_tls::Tls;

use crate::password::Password;
use crate::resp::ServerMetrics;
use crate::resp::acl::{AclFile, AclLog};

/// Options of the HTTP interface.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Rules for requests other than those for health, readiness and metrics.
    pub access: Access,
    /// Certificate for clients. With one, clients on other machines must use TLS.
    pub tls: Option<Tls>,
    /// Allows drills: requests that cut and restore links.
    pub fault_injection: bool,
    /// Maximum number of open connections. At the limit, the longest-idle connection is closed to
    /// make room for a new one.
    pub max_connections: usize,
    /// Figures of the node's Redis server, for the metrics and the dashboard.
    pub activity: Arc<ServerMetrics>,
}

impl Default for Settings {
    /// Returns settings without a password or drills, and with enough connections for probes,
    /// scrapers and dashboards.
    fn default() -> Settings {
        Settings {
            access: Access::default(),
            tls: None,
            fault_injection: false,
            max_connections: 256,
            activity: Arc::default(),
        }
    }
}

/// Rules for requests that are not public.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Password of the user `default`.
    pub password: Option<Password>,
    /// ACL file. Its users apply until the first change of a user in the cluster.
    pub acl_file: Option<AclFile>,
    /// True if requests from other machines are also served without a password.
    pub open: bool,
    /// Host names of the node. A request without a password must be addressed to one of them, to
    /// `localhost` or to an IP address.
    pub hosts: Vec<String>,
    /// Log of wrong passwords and missing rights, for `ACL LOG`.
    pub refusals: Arc<AclLog>,
}
