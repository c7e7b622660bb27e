//! Strays: values that were taken from a table for a caller that has dropped its future.

use foldhash::HashMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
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

/// An operation whose caller is still there.
pub(crate) trait Taker: Send + Sync {
    /// Makes the operation a stray, unless its caller has the result.
    fn abandon(&self);
}

#[derive(Default)]
struct Takers {
    by_number: BTreeMap<u64, Arc<dyn Taker>>,
    latest: u64,
    is_closed: bool,
}

/// The strays of a node, and the operations that may become some.
#[derive(Default)]
pub(crate) struct Strays {
    /// The oldest of each key comes first.
    by_key: Mutex<HashMap<Vec<u8>, OfKey>>,
    takers: Mutex<Takers>,
}

impl Strays {
    /// Adds a taker, and returns its number. `None` if the node is leaving.
    pub(crate) fn add_taker(&self, taker: Arc<dyn Taker>) -> Option<u64> {
        let mut takers = self.takers.lock();
        let number = (!takers.is_closed).then_some(takers.latest + 1)?;
        takers.latest = number;
        takers.by_number.insert(number, taker);
        Some(number)
    }

    pub(crate) fn remove_taker(&self, number: u64) {
        self.takers.lock().by_number.remove(&number);
    }

    /// Abandons all takers, and admits no more. A future that is dropped after the end of the node
    /// could not put its value back.
    pub(crate) fn abandon_takers(&self) {
        let closed = Takers { is_closed: true, ..Takers::default() };
        let takers = std::mem::replace(&mut *self.takers.lock(), closed);
        takers.by_number.values().for_each(|taker| taker.abandon());
    }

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
        self.by_key.lock().entry(stray.op.key.clone()).or_default().push(Arc::clone(&stray));
        (stray, result)
    }

    pub(crate) fn remove(&self, stray: &Arc<Stray>) {
        let mut all = self.by_key.lock();
        let of_key = all.get_mut(&stray.op.key).expect("a stray is removed once");
        of_key.retain(|other| !Arc::ptr_eq(other, stray));
        if of_key.is_empty() {
            all.remove(&stray.op.key);
        }
    }

    pub(crate) fn any(&self, is_meant: impl Fn(&AtomicOp) -> bool) -> bool {
        self.by_key.lock().values().flatten().any(|stray| is_meant(&stray.op))
    }

    /// Waits for the strays of the same operation, and returns the first value that is not put
    /// back. So a loop that drops its futures keeps the order of a list. It also makes progress if
    /// no single future lasts for a round trip.
    pub(crate) async fn inherit(&self, table: TableId, op: &AtomicOp) -> Option<Taken> {
        let of_key = self.by_key.lock().get(&op.key)?.clone();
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
