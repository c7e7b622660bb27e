//! The state that all handlers share.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tombolo_node::{Node, Status};

use super::history::History;
use super::response::ApiError;
use super::scrapes::Scrapes;
use super::settings::{Access, Settings};
use super::view::RestoringView;
use crate::resp::acl::Users;
use crate::resp::commands::TABLE;
use crate::resp::uses;

/// State shared by all handlers.
pub(super) struct ApiState {
    pub(super) node: Node,
    pub(super) settings: Settings,
    pub(super) users: Users,
    /// Admits one walk over a whole table at a time.
    pub(super) walk: Arc<Semaphore>,
    /// Admits two searches at a time.
    pub(super) searches: Arc<Semaphore>,
    /// Backups. If a client stops reading, its backup keeps the latest chunks in memory until the
    /// connection closes.
    pub(super) backups: Places,
    /// Lets one backup at a time borrow its memory. The budget of a full node may be smaller than
    /// one of its values.
    pub(super) backup_loan: Arc<Semaphore>,
    /// Restores. Each keeps the incoming record in memory.
    pub(super) restores: Places,
    restoring: Mutex<Vec<watch::Receiver<RestoringView>>>,
    /// Clients of the live status. Each costs one status computation per second.
    pub(super) viewers: Places,
    /// Clients that watch a table.
    pub(super) watches: Places,
    pub(super) history: History,
    pub(super) scrapes: Scrapes,
}

impl ApiState {
    pub(super) fn new(node: Node, settings: Settings) -> Arc<ApiState> {
        let Access { password, acl_file, .. } = &settings.access;
        Arc::new(ApiState {
            users: Users::new(node.clone(), &TABLE, password.as_deref(), acl_file.clone()),
            node,
            settings,
            walk: Arc::new(Semaphore::new(1)),
            searches: Arc::new(Semaphore::new(2)),
            backups: Places::new(
                8,
                "backups are already running, which is the limit; try again when one has finished",
            ),
            backup_loan: Arc::new(Semaphore::new(1)),
            restores: Places::new(
                2,
                "restores are already running, which is the limit; try again when one has finished",
            ),
            restoring: Mutex::default(),
            viewers: Places::new(
                32,
                "clients already follow the live status, which is the limit; close one, such as a \
                 dashboard tab",
            ),
            watches: Places::new(
                64,
                "clients already watch tables, which is the limit; close one of them",
            ),
            history: History::default(),
            scrapes: Scrapes::default(),
        })
    }

    /// Returns the progress of the restores whose senders still exist, the oldest first.
    pub(super) fn restoring(&self) -> MutexGuard<'_, Vec<watch::Receiver<RestoringView>>> {
        let mut all = self.restoring.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|progress| progress.has_changed().is_ok());
        all
    }

    /// Returns the node's status, with the certificate for clients and the risks of their commands.
    pub(super) fn status(&self) -> Status {
        let mut status = crate::databases::status(&self.node);
        if let Some(tls) = &self.settings.tls {
            status.certificates.extend(tombolo_tls::statuses("clients", tls.ends()));
        }
        status.risks.extend(crate::databases::hidden_databases(&self.node));
        status.risks.extend(uses::risks(&self.node));
        status
    }
}

/// A limit of the requests of one kind that run at the same time.
pub(super) struct Places {
    free: Arc<Semaphore>,
    refusal: String,
}

impl Places {
    fn new(most: usize, are_taken: &str) -> Places {
        Places { free: Arc::new(Semaphore::new(most)), refusal: format!("{most} {are_taken}") }
    }

    /// Takes a place until the permit is dropped, or refuses the request.
    pub(super) fn take(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let place = Arc::clone(&self.free).try_acquire_owned();
        place.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, &self.refusal))
    }
}
