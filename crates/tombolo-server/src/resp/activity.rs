//! The figures of the Redis server, as the HTTP interface reads them.

use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use tombolo_node::status::Latencies;

use super::shared::Shared;
use crate::lock::lock;

/// Access to the clients, counters and slow commands of a Redis server. Commands count into the
/// server's own state, as they do for `INFO`, so a reader adds nothing to their cost.
#[derive(Default)]
pub struct Activity {
    /// Times for which the replies to writes waited for acknowledgements.
    pub(crate) acknowledged: Latencies,
    /// Weak, because the server's settings own this value.
    server: Mutex<Weak<Shared>>,
}

impl Activity {
    pub(super) fn attach(&self, server: &Arc<Shared>) {
        *lock(&self.server) = Arc::downgrade(server);
    }

    /// Returns the state of the Redis server, or `None` while none runs.
    pub(crate) fn server(&self) -> Option<Arc<Shared>> {
        lock(&self.server).upgrade()
    }
}

impl fmt::Debug for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Activity").finish_non_exhaustive()
    }
}
