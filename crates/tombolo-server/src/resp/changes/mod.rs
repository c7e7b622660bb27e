//! Table changes, as the source of keyspace notifications and cache invalidations.
//!
//! No table is watched until a client asks for one of these. Then one task per table reads the
//! changes from all nodes, until no client needs them. A connection that has written does the same
//! work before it replies. So, as in Redis, a write's messages are on their way when its client
//! gets the reply.

mod caches;
mod endings;
mod notices;

pub(crate) use caches::{Broadcast, Caches, KEYS, Readers};
pub(crate) use notices::{Classes, Notices};

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU8, Ordering},
    },
    task::{Context, Poll, Waker},
};

use tombolo::{
    Declaration, WatchEvent,
    raw::{Filter, PartKey, RawTable, Watch},
};

use super::{failure::Failure, session::Session, shared::Shared};
use crate::declare::{PATIENCE, declare};
use caches::Written;
use endings::Endings;
use notices::Name;

/// Maximum number of changes that are reported before yielding to other tasks.
const TURN: usize = 256;
/// Marker for a table that has no database number.
const UNNUMBERED: u8 = u8::MAX;
/// Table of the settings that all nodes share, under their names in Redis.
const SETTINGS: &str = "tombolo:settings";
/// Name of the setting with the classes of notifications.
pub(crate) const NOTIFY: &str = "notify-keyspace-events";

/// The tables whose changes are followed, and the clients that want to know of them.
#[derive(Default)]
pub(crate) struct Changes {
    tables: Mutex<BTreeMap<String, Arc<Followed>>>,
    /// Held while the classes of `notices` are taken over from the table of settings.
    refreshing: Mutex<()>,
    pub(crate) notices: Notices,
    pub(crate) caches: Caches,
}

/// A table whose changes are followed.
pub(crate) struct Followed {
    pub(crate) table: RawTable,
    /// Database number of the table, for notifications.
    database: AtomicU8,
    pub(crate) readers: Readers,
    /// State of the watch. Lock it before `readers`.
    reading: Mutex<Reading>,
}

/// The position in the changes of a table.
struct Reading {
    watch: Watch,
    endings: Endings,
    /// Waker of the table's task. Connections also use this waker when they poll the watch.
    task: Waker,
}

/// A batch of changes that are reported together, usually those of one command.
#[derive(Default)]
struct Turn {
    /// Keys that are stale in the caches of clients.
    written: Vec<Written>,
    /// The latest notification, if it was on a collection or a counter.
    latest: Option<(Arc<[u8]>, Name)>,
}

impl Changes {
    fn is_wanted(&self) -> bool {
        self.notices.classes().any() || self.caches.any()
    }

    fn followed(&self) -> Vec<Arc<Followed>> {
        lock(&self.tables).values().cloned().collect()
    }

    fn find(&self, table: &str) -> Option<Arc<Followed>> {
        lock(&self.tables).get(table).cloned()
    }

    /// Number of the keys that clients have cached, and of the copies that they have.
    pub(crate) fn cached(&self) -> [usize; 2] {
        let counts = self.followed().into_iter().map(|followed| followed.readers.count());
        counts.fold([0, 0], |[keys, copies], [more, of_them]| [keys + more, copies + of_them])
    }

    /// Stops following a table if no client needs changes. Returns true if it stopped.
    fn drop_unwanted(&self, name: &str) -> bool {
        // Check under the lock, because a client may be starting to follow the table right now.
        let mut tables = lock(&self.tables);
        let unwanted = !self.is_wanted();
        if unwanted {
            tables.remove(name);
        }
        unwanted
    }
}

impl Shared {
    /// Invalidates the caches of all tracking clients, because a table is being flushed.
    pub(crate) fn flushes(&self, table: &str) {
        if let Some(followed) = self.changes.find(table) {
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
        let mut tables = lock(&self.changes.tables);
        // The task of a dropped table has ended, and another table may have its name now.
        tables.retain(|_, followed| !followed.table.is_withdrawn());
        let followed = tables.entry(table.name().to_owned()).or_insert_with(|| {
            // The watch begins here and not in the task, because the client may read at once.
            let watch = watch(table);
            let task = Waker::noop().clone();
            let followed = Arc::new(Followed {
                table: table.clone(),
                database: AtomicU8::new(UNNUMBERED),
                readers: Readers::default(),
                reading: Mutex::new(Reading { watch, endings: Endings::default(), task }),
            });
            // The task must not keep the node running.
            tokio::spawn(run(Arc::downgrade(self), Arc::downgrade(&followed)));
            followed
        });
        Arc::clone(followed)
    }

    /// Reloads the notification classes, which any node may have set. If notifications are on,
    /// follows all tables that have a database number.
    pub(crate) fn refresh_notices(self: &Arc<Shared>) {
        let _alone = lock(&self.changes.refreshing);
        let letters = self.node.raw_table(SETTINGS).and_then(|it| it.get(NOTIFY.as_bytes()));
        let classes = letters.and_then(|letters| Classes::parse(&letters)).unwrap_or_default();
        let were_on = self.changes.notices.classes().any();
        self.changes.notices.set(classes);
        if !classes.any() {
            return;
        }
        for (number, name) in (0_u8..).zip(self.databases()) {
            // A database that nobody has selected yet has no table.
            let Some(table) = self.node.raw_table(&name) else { continue };
            let followed = match were_on {
                // A table that appears later is followed from its first record on.
                true => self.follow_by(&table, |table| table.watch(Filter::All)),
                false => self.follow(&table),
            };
            followed.database.store(number, Ordering::Relaxed);
        }
    }
}

impl Session {
    /// Sets the notification classes on every node. Programs set them only at startup, but their
    /// subscribers may fail over to another node.
    pub(crate) async fn notify_of(&mut self, classes: Classes) -> Result<(), Failure> {
        let table = declare(&self.shared.node, SETTINGS, Declaration::default(), PATIENCE).await?;
        table.accept_writes_when_full();
        let receipt = table.put(NOTIFY.as_bytes(), classes.letters().as_bytes(), None)?;
        self.wrote_to(table, receipt);
        self.shared.refresh_notices();
        Ok(())
    }

    /// Sends the notifications and invalidations for this connection's writes since the last call.
    pub(crate) fn tell_of_writes(&mut self) {
        if self.take_has_written()
            && self.shared.changes.is_wanted()
            && let Some(followed) = self.shared.changes.find(self.table.name())
        {
            // Ignore the result: the table's task detects a dropped table by itself.
            let _ = followed.tell(&self.shared);
        }
    }
}

/// Reports the changes of a table until the table is dropped or no client needs them.
async fn run(shared: Weak<Shared>, followed: Weak<Followed>) {
    poll_fn(|context| {
        let (Some(shared), Some(followed)) = (shared.upgrade(), followed.upgrade()) else {
            return Poll::Ready(());
        };
        if shared.changes.drop_unwanted(followed.table.name()) {
            return Poll::Ready(());
        }
        lock(&followed.reading).task.clone_from(context.waker());
        // `tell` is ready once the table was dropped, which invalidates everything cached from it.
        followed.tell(&shared).map(|()| followed.readers.forget_all(&shared))
    })
    .await;
}

impl Followed {
    /// Reports pending changes to clients, and registers the task's waker for further changes.
    /// Returns `Ready` if the table was dropped.
    fn tell(&self, shared: &Shared) -> Poll<()> {
        let Reading { watch, endings, task } = &mut *lock(&self.reading);
        let mut context = Context::from_waker(task);
        let mut turn = Turn::default();
        let mut read = 0;
        while read < TURN
            && let Poll::Ready(event) = watch.poll_latest(&mut context)
        {
            let Some(event) = event else { return Poll::Ready(()) };
            self.on_event(shared, &event, endings, &mut turn);
            read += 1;
        }
        // More changes may be pending, and the watch has not registered the waker for them.
        if read == TURN {
            task.wake_by_ref();
        } else {
            self.tell_emptied(shared, endings, None);
        }
        if !turn.written.is_empty() {
            self.readers.tell(shared, &self.table, turn.written);
        }
        Poll::Pending
    }

    /// Tells subscribers of a change, and notes its key for the caches of clients.
    fn on_event(
        &self,
        shared: &Shared,
        event: &WatchEvent,
        endings: &mut Endings,
        turn: &mut Turn,
    ) {
        let key = match event {
            WatchEvent::Insert { key, .. }
            | WatchEvent::Update { key, .. }
            | WatchEvent::Delete { key, .. }
            | WatchEvent::Hidden { key, .. }
            | WatchEvent::Shown { key, .. }
            | WatchEvent::Conflict { key, .. } => key,
            WatchEvent::Reset => {
                *endings = Endings::default();
                return self.readers.forget_all(shared);
            }
            _ => return,
        };
        let part = PartKey::parse(key);
        let is_delete = matches!(event, WatchEvent::Delete { .. });
        if is_delete && part.is_some_and(|part| notices::is_spent(part, event)) {
            // Skip a spent counter record: its removal was reported when its increments were
            // cancelled.
            return;
        }
        // Clients know a collection only by its key, not by the record keys of its members.
        let key = part.map_or(Arc::clone(key), |part| part.key.into());
        let database = self.database.load(Ordering::Relaxed);
        // The channels of notifications have the number of the database in their names.
        if database != UNNUMBERED {
            self.tell_emptied(shared, endings, Some(&key));
            let names = endings.names(&self.table, &key, part, event);
            // As in Redis, a command is one event, also if it changes several records.
            let has_records = part.is_some() || self.table.collections().has(&key);
            let notice = names.last().filter(|_| has_records).map(|it| (Arc::clone(&key), *it));
            if !names.is_empty() && (notice.is_none() || notice != turn.latest) {
                shared.changes.notices.tell(&shared.node, database, names, &key);
                turn.latest = notice;
            }
        }
        let is_member = part.is_some();
        match turn.written.iter_mut().rfind(|known| known.key == key) {
            Some(known) => {
                known.is_member |= is_member;
                known.is_delete = is_delete;
            }
            None => turn.written.push(Written { key, is_member, is_delete }),
        }
    }

    fn tell_emptied(&self, shared: &Shared, endings: &mut Endings, next: Option<&[u8]>) {
        if let Some(key) = endings.emptied(&self.table, next) {
            let database = self.database.load(Ordering::Relaxed);
            shared.changes.notices.tell(&shared.node, database, notices::DELETED, &key);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
