//! Lists of the tables that something is to be done for. A node can have thousands of tables at
//! rest, so no task that runs many times a second may look at all of them.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::Notify;
use tombolo_core::TableId;

/// The lists of a node.
#[derive(Clone, Default)]
pub(crate) struct Lists {
    /// Tables that changed, for the next tick of the node machine.
    pub(crate) stirred: List,
    /// Tables that changed or have something left to end, for the next round of upkeep.
    pub(crate) unkept: List,
    /// Tables with writers that wait and may need a timer.
    pub(crate) awaited: List,
}

/// A list of tables.
#[derive(Clone, Default)]
pub(crate) struct List {
    places: Arc<Mutex<Vec<Arc<Place>>>>,
    /// Notified when a table enters the empty list.
    entered: Arc<Notify>,
}

/// The place of one table in a list.
struct Place {
    table: TableId,
    is_taken: AtomicBool,
}

/// The means of one table to enter a list.
pub(super) struct Entrance {
    place: Arc<Place>,
    list: List,
}

impl List {
    /// Returns the tables in the list, and empties it.
    pub(crate) fn take(&self) -> Vec<TableId> {
        let places = std::mem::take(&mut *self.places.lock());
        let leave = |place: Arc<Place>| {
            // Before the caller locks the table. So whoever changes the table after that enters
            // again.
            place.is_taken.store(false, Relaxed);
            place.table
        };
        places.into_iter().map(leave).collect()
    }

    /// Waits until there is a table in the list.
    pub(crate) async fn filled(&self) {
        // Created before the look, so that an entrance between the two is not missed.
        let entered = self.entered.notified();
        if self.places.lock().is_empty() {
            entered.await;
        }
    }

    pub(super) fn entrance(&self, table: TableId) -> Entrance {
        let place = Arc::new(Place { table, is_taken: AtomicBool::new(false) });
        Entrance { place, list: self.clone() }
    }
}

impl Entrance {
    /// Enters the table into the list. This costs next to nothing if the table is there already, as
    /// after most writes.
    #[inline]
    pub(super) fn enter(&self) {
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
