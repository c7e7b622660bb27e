//! Work lists of the tables that need attention. A node can have thousands of idle tables, so
//! frequent tasks must not scan all of them.

use crate::blocking::Holds;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Notify;
use tombolo_core::TableId;

/// The work lists of a node.
#[derive(Clone, Default)]
pub(crate) struct Lists {
    /// Tables that changed, for the next tick of the node machine.
    pub(crate) stirred: List,
    /// Tables that changed or have records left to expire or drop, for the next round of upkeep.
    pub(crate) unkept: List,
    /// Tables that have collections, for the next round of their upkeep.
    pub(crate) collected: List,
    /// Tables whose keys were used, for the next report to the peers.
    pub(crate) used: List,
    /// Tables with writers that wait and may need a timer.
    pub(crate) awaited: List,
    /// Tables that a large transaction holds.
    pub(crate) holds: Holds,
}

/// A list of tables.
#[derive(Clone, Default)]
pub(crate) struct List {
    places: Arc<Mutex<Vec<Arc<Place>>>>,
    /// Notified when a table enters the empty list.
    entered: Arc<Notify>,
}

/// Entry of one table in a work list, with a flag that is set while the table is listed.
struct Place {
    table: TableId,
    is_taken: AtomicBool,
}

/// Handle with which one table adds itself to a work list.
pub(crate) struct Entrance {
    place: Arc<Place>,
    list: List,
}

impl List {
    /// Returns the tables in the list, and empties it.
    pub(crate) fn take(&self) -> Vec<TableId> {
        let places = std::mem::take(&mut *self.places.lock());
        let leave = |place: Arc<Place>| {
            // Clear the flag before the caller locks the table, so that any later change lists the
            // table again.
            place.is_taken.store(false, Relaxed);
            place.table
        };
        places.into_iter().map(leave).collect()
    }

    /// Waits until there is a table in the list.
    pub(crate) async fn filled(&self) {
        // Register for the notification first, so that a table added right after the check is not
        // missed.
        let entered = self.entered.notified();
        if self.places.lock().is_empty() {
            entered.await;
        }
    }

    pub(crate) fn entrance(&self, table: TableId) -> Entrance {
        let place = Arc::new(Place { table, is_taken: AtomicBool::new(false) });
        Entrance { place, list: self.clone() }
    }
}

impl Entrance {
    /// Adds the table to the list. This costs next to nothing if the table is there already, as
    /// after most writes.
    #[inline]
    pub(crate) fn enter(&self) {
        // Most calls end at the load. A swap would take the cache line from the other writers.
        if !self.place.is_taken.load(Relaxed) && !self.place.is_taken.swap(true, Relaxed) {
            let mut places = self.list.places.lock();
            places.push(Arc::clone(&self.place));
            if places.len() == 1 {
                drop(places);
                self.list.entered.notify_waiters();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_listed_once_until_the_list_is_taken() {
        let list = List::default();
        let one = list.entrance(TableId(1));
        let other = list.entrance(TableId(2));
        one.enter();
        other.enter();
        one.enter();
        assert_eq!(list.take(), [TableId(1), TableId(2)]);
        assert_eq!(list.take(), []);
        one.enter();
        assert_eq!(list.take(), [TableId(1)]);
    }
}
