//! Changes of tables, for keyspace notifications and for the caches of clients.
//!
//! Nothing is followed until a client asks for one of the two. Then one task for each table reads
//! its changes, whichever node makes them, and ends when nobody wants them any more.

mod caches;
mod endings;
mod notices;

pub(crate) use caches::{Broadcast, Caches, KEYS, Readers};
pub(crate) use notices::{Classes, Notices};

use std::{
    collections::BTreeMap,
    future::ready,
    mem::take,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicU8, Ordering},
    },
};

use tombolo::{
    WatchEvent,
    raw::{Filter, PartKey, RawTable, Watch},
};

use super::shared::Shared;
use caches::Written;
use endings::Endings;

/// Changes that a task reads before it yields to others.
const TURN: usize = 256;
/// Stands for the number of a table that has none.
const UNNUMBERED: u8 = u8::MAX;

/// The tables whose changes are followed, and the clients that want to know of them.
#[derive(Default)]
pub(crate) struct Changes {
    tables: Mutex<BTreeMap<String, Arc<Followed>>>,
    pub(crate) notices: Notices,
    pub(crate) caches: Caches,
}

/// A table whose changes are followed.
pub(crate) struct Followed {
    pub(crate) table: RawTable,
    /// Its database number, for notifications.
    database: AtomicU8,
    pub(crate) readers: Readers,
}

impl Changes {
    fn is_wanted(&self) -> bool {
        self.notices.classes().any() || self.caches.any()
    }

    fn followed(&self) -> Vec<Arc<Followed>> {
        let tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        tables.values().cloned().collect()
    }

    /// Number of the keys that clients have cached, and of the copies that they have.
    pub(crate) fn cached(&self) -> [usize; 2] {
        let counts = self.followed().into_iter().map(|followed| followed.readers.count());
        counts.fold([0, 0], |[keys, copies], [more, of_them]| [keys + more, copies + of_them])
    }

    /// Forgets a table unless somebody wants to know of changes. Returns false if so.
    fn drop_unwanted(&self, name: &str) -> bool {
        // Under the lock, because a client may just begin to follow the table.
        let mut tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        let unwanted = !self.is_wanted();
        if unwanted {
            tables.remove(name);
        }
        unwanted
    }
}

impl Shared {
    /// Tells clients that have cached anything that a table is being emptied.
    pub(crate) fn flushes(&self, table: &str) {
        let tables = self.changes.tables.lock().unwrap_or_else(PoisonError::into_inner);
        let followed = tables.get(table).cloned();
        drop(tables);
        if let Some(followed) = followed {
            followed.readers.forget_all(self);
        }
    }

    /// Limits the keys of each table that clients may have cached.
    pub(crate) fn limit_caches(&self, most: usize) {
        self.changes.caches.set_most(most);
        self.changes.followed().iter().for_each(|followed| followed.readers.make_room(self));
    }

    /// Follows a table from its next change on.
    pub(crate) fn follow(self: &Arc<Shared>, table: &RawTable) -> Arc<Followed> {
        self.follow_by(table, |table| table.watch_changes(Filter::All))
    }

    fn follow_by(
        self: &Arc<Shared>,
        table: &RawTable,
        watch: impl FnOnce(&RawTable) -> Watch,
    ) -> Arc<Followed> {
        let mut tables = self.changes.tables.lock().unwrap_or_else(PoisonError::into_inner);
        // The task of a dropped table has ended, and another table may have its name now.
        tables.retain(|_, followed| !followed.table.is_withdrawn());
        let followed = tables.entry(table.name().to_owned()).or_insert_with(|| {
            let followed = Arc::new(Followed {
                table: table.clone(),
                database: AtomicU8::new(UNNUMBERED),
                readers: Readers::default(),
            });
            // The task must not keep the node running.
            let shared = Arc::downgrade(self);
            // The watch begins here and not in the task, because the client may read at once.
            tokio::spawn(run(shared, Arc::downgrade(&followed), watch(table)));
            followed
        });
        Arc::clone(followed)
    }

    /// Follows the numbered tables if there are notifications. `first` is true when these have just
    /// been enabled. A table that appears later is followed from its first record on.
    pub(crate) fn follow_numbered(self: &Arc<Shared>, first: bool) {
        if !self.changes.notices.classes().any() {
            return;
        }
        for (number, name) in (0_u8..).zip(self.databases()) {
            // A database that nobody has selected yet has no table.
            let Some(table) = self.node.raw_table(&name) else { continue };
            let followed = match first {
                true => self.follow(&table),
                false => self.follow_by(&table, |table| table.watch(Filter::All)),
            };
            followed.database.store(number, Ordering::Relaxed);
        }
    }
}

async fn run(shared: Weak<Shared>, followed: Weak<Followed>, mut watch: Watch) {
    // Changed keys of one write. Clients with a cache get one message for all of them.
    let mut changed: Vec<Written> = Vec::new();
    let mut endings = Endings::default();
    let mut is_behind = false;
    let mut read = 0;
    loop {
        let event = tokio::select! {
            biased;
            event = watch.next() => Some(event),
            // All changes until now have been read.
            () = ready(()), if is_behind => None,
        };
        is_behind = event.is_some();
        let (Some(shared), Some(followed)) = (shared.upgrade(), followed.upgrade()) else { return };
        match event {
            Some(Some(event)) => {
                let key = followed.on_event(&shared, &event, &mut endings);
                changed.extend(key.filter(|key| !changed.contains(key)));
                read += 1;
            }
            // The table was dropped, and with it everything that clients have cached of it.
            Some(None) => return followed.readers.forget_all(&shared),
            None => {
                followed.tell_emptied(&shared, &mut endings, None);
                followed.readers.tell(&shared, &followed.table, take(&mut changed));
            }
        }
        if read == TURN {
            read = 0;
            followed.readers.tell(&shared, &followed.table, take(&mut changed));
            if shared.changes.drop_unwanted(followed.table.name()) {
                return;
            }
            tokio::task::yield_now().await;
        }
    }
}

impl Followed {
    /// Tells subscribers of a change. Returns the key that is stale in the caches of clients.
    fn on_event(
        &self,
        shared: &Shared,
        event: &WatchEvent,
        endings: &mut Endings,
    ) -> Option<Written> {
        let key = match event {
            WatchEvent::Insert { key, .. }
            | WatchEvent::Update { key, .. }
            | WatchEvent::Delete { key, .. }
            | WatchEvent::Hidden { key, .. }
            | WatchEvent::Shown { key, .. }
            | WatchEvent::Conflict { key, .. } => key,
            WatchEvent::Reset => {
                *endings = Endings::default();
                self.readers.forget_all(shared);
                return None;
            }
            _ => return None,
        };
        let part = PartKey::parse(key);
        // Clients know a collection by its key, and not the records of its members.
        let key = part.map_or(Arc::clone(key), |part| part.key.into());
        let database = self.database.load(Ordering::Relaxed);
        // The channels of notifications have the number of the database in their names.
        if database != UNNUMBERED {
            self.tell_emptied(shared, endings, Some(&key));
            let names = endings.names(&self.table, &key, part, event);
            shared.changes.notices.tell(&shared.node, database, names, &key);
        }
        Some(Written { key, is_member: part.is_some() })
    }

    fn tell_emptied(&self, shared: &Shared, endings: &mut Endings, next: Option<&[u8]>) {
        if let Some(key) = endings.emptied(&self.table, next) {
            let database = self.database.load(Ordering::Relaxed);
            shared.changes.notices.tell(&shared.node, database, notices::DELETED, &key);
        }
    }
}
