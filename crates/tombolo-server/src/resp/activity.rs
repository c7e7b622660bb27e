//! The figures of the Redis server, as the HTTP interface reads them.

use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use tombolo::status::Latencies;

use super::shared::ServerState;
use crate::lock::lock;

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
