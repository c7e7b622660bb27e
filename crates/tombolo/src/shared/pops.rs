//! Clients that wait until a collection has members to take.

use crate::model::debug_as;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

/// The waiting clients of each key, in the order in which they came.
#[derive(Default)]
pub(crate) struct PopQueues {
    queues: Mutex<BTreeMap<Vec<u8>, VecDeque<Arc<Notify>>>>,
    /// Number of waiting clients, so that writers are spared the lock while there are none.
    clients: AtomicUsize,
}

/// A client's place in the queues of some keys. Dropping it removes the client from the queues.
pub struct PopWait {
    queues: Arc<PopQueues>,
    keys: Vec<Vec<u8>>,
    woken: Arc<Notify>,
}

debug_as!(PopWait, wait, keys: wait.keys.len());

impl PopQueues {
    /// Adds a client to the queues of these keys.
    pub(crate) fn join(self: &Arc<Self>, keys: Vec<Vec<u8>>) -> PopWait {
        let woken = Arc::new(Notify::new());
        let mut queues = self.queues.lock();
        for key in &keys {
            queues.entry(key.clone()).or_default().push_back(Arc::clone(&woken));
        }
        self.clients.fetch_add(1, Ordering::SeqCst);
        drop(queues);
        PopWait { queues: Arc::clone(self), keys, woken }
    }

    /// Wakes the first client that waits for this key.
    pub(crate) fn wake(&self, key: &[u8]) {
        if self.clients.load(Ordering::SeqCst) == 0 {
            return;
        }
        let first = self.queues.lock().get(key).and_then(VecDeque::front).cloned();
        first.iter().for_each(|first| first.notify_one());
    }

    /// Wakes every waiting client, so that each learns that the table is gone.
    pub(crate) fn wake_all(&self) {
        self.queues.lock().values().flatten().for_each(|client| client.notify_one());
    }
}

impl PopWait {
    /// Waits until one of the keys may have a member for this client. A member that came since the
    /// last call counts.
    pub async fn woken(&self) {
        self.woken.notified().await;
    }
}

impl Drop for PopWait {
    fn drop(&mut self) {
        let mut queues = self.queues.queues.lock();
        for key in &self.keys {
            let Some(queue) = queues.get_mut(key) else { continue };
            queue.retain(|other| !Arc::ptr_eq(other, &self.woken));
            match queue.front() {
                // This client may have been woken for a member that it does not take, or for one of
                // several. So wake the next client.
                Some(next) => next.notify_one(),
                None => drop(queues.remove(key)),
            }
        }
        self.queues.clients.fetch_sub(1, Ordering::SeqCst);
    }
}
