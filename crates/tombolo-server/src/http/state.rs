//! The options of the HTTP interface, and the state that all its handlers share.
//!
//! HTTP runs inside a node that also serves applications, so expensive requests must not pile up.
//! Most of [`ApiState`] therefore limits how many of them run at once. There are two kinds of
//! limit. A long request, such as a backup, is refused when its [`ConcurrencyLimit`] is reached. A
//! short one, such as a search, waits for a permit of its semaphore.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tombolo_io::tls::ServerTls;
use tombolo_node::{Node, Status};

use super::metrics::{History, MetricsCache};
use super::response::ApiError;
use super::view::RestoringView;
use crate::password::Password;
use crate::resp::acl::{AclFile, AclLog, Users};
use crate::resp::commands::TABLE;
use crate::resp::{ServerMetrics, risky_uses};

/// State shared by all handlers.
pub(super) struct ApiState {
    pub(super) node: Node,
    pub(super) settings: HttpSettings,
    pub(super) users: Users,
    /// Admits one `/api/v1/digest` at a time, because each walks an entire table to compute its
    /// checksums.
    pub(super) walk: Arc<Semaphore>,
    /// Admits two searches at a time.
    pub(super) searches: Arc<Semaphore>,
    /// Limits the backups. If a client stops reading, its backup keeps the latest chunks in memory
    /// until the connection closes.
    pub(super) backups: ConcurrencyLimit,
    /// Exempts one backup at a time from the memory budget for clients. On a node at its memory
    /// limit, that budget may be smaller than a single value that the backup must copy.
    pub(super) backup_loan: Arc<Semaphore>,
    /// Limits the restores. Each keeps the incoming record in memory.
    pub(super) restores: ConcurrencyLimit,
    restoring: Mutex<Vec<watch::Receiver<RestoringView>>>,
    /// Limits the clients of `/api/v1/status/live`, such as dashboards. Each costs one status
    /// computation per second.
    pub(super) viewers: ConcurrencyLimit,
    /// Limits the clients that watch a table.
    pub(super) watches: ConcurrencyLimit,
    pub(super) history: History,
    pub(super) metrics_cache: MetricsCache,
}

impl ApiState {
    pub(super) fn new(node: Node, settings: HttpSettings) -> Arc<ApiState> {
        let Access { password, acl_file, .. } = &settings.access;
        Arc::new(ApiState {
            users: Users::new(node.clone(), &TABLE, password.as_deref(), acl_file.clone()),
            node,
            settings,
            walk: Arc::new(Semaphore::new(1)),
            searches: Arc::new(Semaphore::new(2)),
            backups: ConcurrencyLimit::new(
                8,
                "backups are already running, which is the limit; try again when one has finished",
            ),
            backup_loan: Arc::new(Semaphore::new(1)),
            restores: ConcurrencyLimit::new(
                2,
                "restores are already running, which is the limit; try again when one has finished",
            ),
            restoring: Mutex::default(),
            viewers: ConcurrencyLimit::new(
                32,
                "clients already follow the live status, which is the limit; close one, such as a \
                 dashboard tab",
            ),
            watches: ConcurrencyLimit::new(
                64,
                "clients already watch tables, which is the limit; close one of them",
            ),
            history: History::default(),
            metrics_cache: MetricsCache::default(),
        })
    }

    /// Returns the progress of the running restores, the oldest first.
    pub(super) fn restoring(&self) -> MutexGuard<'_, Vec<watch::Receiver<RestoringView>>> {
        let mut all = self.restoring.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|progress| progress.has_changed().is_ok());
        all
    }

    /// Returns the node's status, with what only the server knows: database numbers, the
    /// certificate for clients, and further warnings for `tombolo check`.
    pub(super) fn status(&self) -> Status {
        let mut status = crate::databases::status(&self.node);
        if let Some(tls) = &self.settings.tls {
            status
                .certificates
                .extend(tombolo_io::tls::certificate_statuses("clients", tls.expiries()));
        }
        status.risks.extend(crate::databases::hidden_databases(&self.node));
        status.risks.extend(risky_uses::risks(&self.node));
        status
    }
}

/// Limits how many requests of one kind, such as backups, run at the same time.
pub(super) struct ConcurrencyLimit {
    free: Arc<Semaphore>,
    refusal: String,
}

impl ConcurrencyLimit {
    fn new(limit: usize, are_taken: &str) -> ConcurrencyLimit {
        ConcurrencyLimit {
            free: Arc::new(Semaphore::new(limit)),
            refusal: format!("{limit} {are_taken}"),
        }
    }

    /// Returns a permit for one request, or refuses the request if the limit is reached.
    pub(super) fn take(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let permit = Arc::clone(&self.free).try_acquire_owned();
        permit.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, &self.refusal))
    }
}

/// Options of the HTTP interface.
#[derive(Clone, Debug)]
pub struct HttpSettings {
    /// Rules for requests other than those for health, readiness and metrics.
    pub access: Access,
    /// Certificate for clients. With one, clients on other machines must use TLS.
    pub tls: Option<ServerTls>,
    /// Whether requests may cut and restore links, to practise a partition. Default: false.
    pub fault_injection: bool,
    /// Maximum number of open connections. At the limit, the longest-idle connection is closed in
    /// favour of a new one. Default: 256.
    pub max_connections: usize,
    /// Access to the statistics of the node's Redis server, for the metrics and the dashboard.
    pub activity: Arc<ServerMetrics>,
}

impl Default for HttpSettings {
    /// Returns settings without a password or fault injection, and with enough connections for
    /// probes, scrapers and dashboards.
    fn default() -> HttpSettings {
        HttpSettings {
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
    /// The log of wrong passwords and missing permissions, for `ACL LOG`.
    pub refusals: Arc<AclLog>,
}
