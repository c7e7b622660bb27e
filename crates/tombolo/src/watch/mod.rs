//! Watching a table: a stream of the changes of its keys.

mod content;
mod cursor;
mod database;
mod deadlines;
mod stream;
mod typed;

pub use crate::table::span::Filter;
pub use cursor::Cursor;
pub use database::DatabaseWatch;
pub use stream::Watch;
pub use typed::TableWatch;

use crate::clock::steady;
use crate::table::RawTable;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use stream::Start;
use tombolo_core::Millis;
use tombolo_platform::timer;

/// An event of a [`TableWatch`].
///
/// You can use the events to mirror the table: store the value of each event under its key, and
/// remove the key on [`Delete`](WatchEvent::Delete) and [`Hidden`](WatchEvent::Hidden). In a bag,
/// each event adds or removes one of the key's values, and leaves the others alone.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum WatchEvent<K = Arc<[u8]>, V = Arc<[u8]>> {
    /// A key was added, or is part of the initial content.
    Insert {
        /// The key.
        key: K,
        /// The value.
        value: V,
        /// The time at which the value expires, or `None` if it has no TTL.
        expires: Option<SystemTime>,
    },
    /// A key was overwritten. The new value may equal the old one.
    Update {
        /// The key.
        key: K,
        /// The value.
        value: V,
        /// The time at which the value expires, or `None` if it has no TTL.
        expires: Option<SystemTime>,
    },
    /// A key was deleted, or expired a few seconds ago. This event may also follow
    /// [`Hidden`](WatchEvent::Hidden).
    Delete {
        /// The key.
        key: K,
        /// Last value of the key.
        value: V,
        /// The expiry time that the value had. A time in the past means that the value expired, and
        /// was not deleted by a write.
        expires: Option<SystemTime>,
    },
    /// A value is hidden from readers, because the node that wrote it is down. This occurs in
    /// tables with [`OwnerDown::Hide`](crate::OwnerDown::Hide).
    ///
    /// With the feature `raw`, a watch of a database also gets this event for each element of a
    /// large collection, shortly after the collection was deleted.
    Hidden {
        /// The key.
        key: K,
        /// The value that is now hidden.
        value: V,
    },
    /// A hidden value is visible again, because the node that wrote it is up.
    ///
    /// With the feature `raw`, a watch of a database gets this event only when a collection has
    /// expired, for the internal record that stores its TTL.
    Shown {
        /// The key.
        key: K,
        /// The value.
        value: V,
        /// The time at which the value expires, or `None` if it has no TTL.
        expires: Option<SystemTime>,
    },
    /// A key has a conflict: another node concurrently wrote a different value. The conflict policy
    /// decides which value readers see, until a write replaces all conflicting values.
    Conflict {
        /// The key.
        key: K,
        /// The value that readers now see.
        value: V,
        /// The time at which the value expires, or `None` if it has no TTL.
        expires: Option<SystemTime>,
    },
    /// The watch fell behind, and missed changes that are no longer buffered. Clear your mirror of
    /// the table. The table's full content follows, and ends with [`Current`](WatchEvent::Current).
    ///
    /// This event is also sent if the cluster's time is set back, because expired values may then
    /// be visible again.
    Reset,
    /// The initial content is complete. All following events are changes.
    Current,
}

/// Time between two looks for expiries.
const LOOK: Duration = Duration::from_millis(50);

/// Time that such a look waits for the time of a strict table's leader.
const BARRIER: Duration = Duration::from_secs(1);

/// Milliseconds by which the deadline of a collection may have passed when it reaches a node.
const LATE: u64 = 100;

impl RawTable {
    /// Watches the keys of a filter, as [`Table::watch`](crate::Table::watch) watches all.
    pub fn watch(&self, filter: Filter) -> Watch {
        Watch::new(self, filter, Start::Content)
    }

    /// Continues a watch with the same filter, as [`Table::watch_from`](crate::Table::watch_from).
    pub fn watch_from(&self, filter: Filter, cursor: &Cursor) -> Watch {
        Watch::new(self, filter, Start::After(cursor))
    }

    /// Watches the changes from now on, without the content of the table. After a
    /// [`WatchEvent::Reset`], which signals that changes were missed, the next changes follow.
    pub fn watch_changes(&self, filter: Filter) -> Watch {
        Watch::new(self, filter, Start::Now)
    }

    /// Tells all watches of the table of each expiry within 50 milliseconds, as long as the future
    /// runs. The table then keeps up to 16 MiB of the keys that expire in the next minute.
    /// After a pause of the process, expiries wait until the node has the renewals that it missed.
    ///
    /// The future does not keep the node running. It ends with the node, or when the table is
    /// dropped. If it is dropped before, later expiries are told by the sweep.
    pub fn tell_expiries(&self) -> impl Future<Output = ()> + Send + use<> {
        let table = self.without_node();
        let strict = Arc::downgrade(&self.node().strict);
        let running = table.access().running().clone();
        let telling = async move {
            let mut told = table.now();
            loop {
                let deadline = table.next_deadline(Some(&(told, Box::default())));
                let next = [table.peek(|table| table.next_expiry()), deadline];
                let is_due = |at| at <= table.clock_offset().to_table(crate::clock::now());
                // The time of a strict table moves only when somebody asks for it.
                if table.is_strict()
                    && next.into_iter().flatten().any(is_due)
                    && let Some(strict) = strict.upgrade()
                {
                    let _ = Box::pin(strict.request(&table, None, BARRIER)).await;
                }
                told = table.tell_expiries_after(told).await;
                timer::sleep(LOOK).await;
            }
        };
        async move { _ = running.run_until_cancelled(telling).await }
    }

    /// Tells the watches of the expiries after the time `told`. Returns the time up to which they
    /// are told now, which is `told` again if the node has to catch up first.
    async fn tell_expiries_after(&self, told: Millis) -> Millis {
        let mut after = (Millis(told.0.saturating_sub(LATE)), Box::default());
        let began = self.now();
        loop {
            // After a short pause of the process, the renewals in its sockets are read meanwhile.
            if self.may_lack_renewals(steady()) {
                timer::sleep(LOOK).await;
            }
            self.note_expiry_check();
            let has_more = self.with_writer(|writer| {
                (!writer.table.defers_expiries()).then(|| writer.tell_expiries(&mut after))
            });
            match has_more {
                Some(true) => tokio::task::yield_now().await,
                Some(false) => return began,
                None => return told,
            }
        }
    }

    /// Makes this node [announce](Watch::with_announcements) each eviction as such, and the removal
    /// of what readers do not see as nothing. Or stops that.
    pub fn announce_upkeep(&self, announces: bool) {
        self.with_writer(|writer| writer.keyspace.announce_upkeep(announces));
    }

    /// Returns the number of times that this node may have skipped writes. A node that was behind
    /// gets only the last value of each key, and so do its watches. Takes the table's lock.
    pub fn skips(&self) -> u64 {
        self.peek(|table| table.skips())
    }
}
