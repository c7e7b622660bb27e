//! The state that all handlers share.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tombolo::status::CertificateStatus;
use tombolo::{Node, Status};

use super::live::{self, VIEWERS};
use super::scrapes::Scrapes;
use super::settings::Settings;

/// Maximum number of concurrent backups. If a client stops reading, its backup keeps the latest
/// chunks in memory until the connection closes.
pub(super) const BACKUPS: usize = 8;

/// Maximum number of concurrent restores. Each keeps the incoming record in memory.
pub(super) const RESTORES: usize = 2;

/// Largest number of watches. Each holds up to 1 MiB of changes for a slow client.
pub(super) const WATCHES: usize = 64;

/// State shared by all handlers.
#[derive(Clone)]
pub(super) struct ApiState {
    pub(super) node: Node,
    pub(super) settings: Arc<Settings>,
    /// Admits one walk over a whole table at a time.
    pub(super) walk: Arc<Semaphore>,
    /// Limits the number of concurrent backups.
    pub(super) backups: Arc<Semaphore>,
    /// Limits the number of concurrent restores.
    pub(super) restores: Arc<Semaphore>,
    /// Limits the number of clients of the live status.
    pub(super) viewers: Arc<Semaphore>,
    pub(super) history: live::History,
    pub(super) scrapes: Scrapes,
    /// Limits the number of clients that watch a table.
    pub(super) watches: Arc<Semaphore>,
}

impl ApiState {
    pub(super) fn new(node: Node, settings: Settings) -> ApiState {
        ApiState {
            node,
            settings: Arc::new(settings),
            walk: Arc::new(Semaphore::new(1)),
            backups: Arc::new(Semaphore::new(BACKUPS)),
            restores: Arc::new(Semaphore::new(RESTORES)),
            viewers: Arc::new(Semaphore::new(VIEWERS)),
            history: live::History::default(),
            scrapes: Scrapes::default(),
            watches: Arc::new(Semaphore::new(WATCHES)),
        }
    }

    /// Returns the node's status, including the TLS certificate that is presented to clients.
    pub(super) fn status(&self) -> Status {
        let mut status = self.node.status();
        if let Some(tls) = &self.settings.tls {
            status.certificates.extend(CertificateStatus::list("clients", tls.ends()));
        }
        status
    }
}
