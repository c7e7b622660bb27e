//! Strays: values that were taken from a table for a caller that has dropped its future.

use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::{Mutex as FairMutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;
use tombolo_core::TableId;
use tombolo_data::AtomicOp;

/// The result of an operation that has taken something from a key.
pub(crate) struct Taken {
    pub(crate) bytes: Box<[u8]>,
    /// The expiry that the key had.
    pub(crate) expires: Option<SystemTime>,
}

/// An operation whose caller is gone.
pub(crate) struct Stray {
    table: TableId,
    pub(crate) op: AtomicOp,
    /// Locked while the operation, or an attempt to undo it, is under way. The lock is fair, so an
    /// heir that has waited for the operation comes before the undoing.
    pub(crate) taken: Arc<FairMutex<Option<Taken>>>,
    /// Held by the one caller that waits for `taken`. So a future that is not polled holds up no
    /// other caller.
    heir: FairMutex<()>,
    /// Cancelled once `taken` is known to stay empty.
    pub(crate) emptied: CancellationToken,
}

type OfKey = Vec<Arc<Stray>>;

/// The strays of a node, the oldest of each key first.
#[derive(Default)]
pub(crate) struct Strays(Mutex<HashMap<Vec<u8>, OfKey>>);

impl Strays {
    /// Adds an operation that is under way. Returns it with the place for its result.
    pub(crate) fn add(
        &self,
        table: TableId,
        op: AtomicOp,
    ) -> (Arc<Stray>, OwnedMutexGuard<Option<Taken>>) {
        let taken = Arc::new(FairMutex::new(None));
        let result = Arc::clone(&taken).try_lock_owned().expect("the lock is new");
        let emptied = CancellationToken::new();
        let stray = Arc::new(Stray { table, op, taken, heir: FairMutex::default(), emptied });
        self.0.lock().entry(stray.op.key.clone()).or_default().push(Arc::clone(&stray));
        (stray, result)
    }

    pub(crate) fn remove(&self, stray: &Arc<Stray>) {
        let mut all = self.0.lock();
        let of_key = all.get_mut(&stray.op.key).expect("a stray is removed once");
        of_key.retain(|other| !Arc::ptr_eq(other, stray));
        if of_key.is_empty() {
            all.remove(&stray.op.key);
        }
    }

    pub(crate) fn any(&self, is_meant: impl Fn(&AtomicOp) -> bool) -> bool {
        self.0.lock().values().flatten().any(|stray| is_meant(&stray.op))
    }

    /// Waits for the strays of the same operation, and returns the first value that is not put
    /// back. So a loop that drops its futures keeps the order of a list. It also makes progress if
    /// no single future lasts for a round trip.
    pub(crate) async fn inherit(&self, table: TableId, op: &AtomicOp) -> Option<Taken> {
        let of_key = self.0.lock().get(&op.key)?.clone();
        for stray in of_key.iter().filter(|stray| stray.table == table && stray.op == *op) {
            let Ok(_alone) = stray.heir.try_lock() else { continue };
            if let Some(taken) = stray.taken.lock().await.take() {
                stray.emptied.cancel();
                return Some(taken);
            }
        }
        None
    }
}
