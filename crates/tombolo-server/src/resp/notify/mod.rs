//! Table changes, as the source of keyspace notifications and cache invalidations.
//!
//! No table is watched until a client asks for one of these. Then one task per table reads the
//! changes from all nodes, until no client needs them. A connection that has written does the same
//! work before it replies. So, as in Redis, a write's messages are on their way when its client
//! gets the reply.
//!
//! Commands announce their events themselves. Other changes, such as those of a sync or of a Rust
//! program, are told by their effects.

mod caches;
mod endings;
mod notices;

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tombolo_data::{Announcement, Aspect, Subject};
use tombolo_node::{Filter, Node, RawTable, Receipt, Watch, WatchEvent, aside};
use tombolo_platform::task;
use tombolo_redis::protocol::Failure;

use self::caches::Written;
use self::endings::Endings;
use self::notices::Name;
use super::clients::registry::Registry;
use super::failure;
use super::own_tables::own_table;
use crate::databases::{SETTINGS, table_names};
use crate::lock::lock;

pub(crate) use caches::{Caches, KEYS, Readers};
pub(crate) use notices::{Classes, Notices};

/// Maximum number of changes that are reported before yielding to other tasks.
const TURN: usize = 256;
/// Number of such turns beyond which a connection hands the other tasks of its thread over.
const SHORT_TURNS: u64 = 16;
/// Interval of the looks for skipped writes, which need not come with a change.
const LOOK: Duration = Duration::from_millis(250);
/// Marker for a table that has no database number.
const UNNUMBERED: u8 = u8::MAX;
/// Name of the setting with the classes of notifications.
pub(crate) const NOTIFY: &str = "notify-keyspace-events";

/// The tables whose changes are followed, and the clients that want to know of them.
pub(crate) struct Notifier {
    node: Node,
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
    /// True if the table had an outage at the last look.
    is_unserved: AtomicBool,
    /// The [version](RawTable::feed_version) of the table up to which all changes were reported.
    reported: AtomicU64,
    pub(crate) readers: Readers,
    /// State of the watch. Lock it before `readers`.
    reading: Mutex<Reading>,
}

/// The position in the changes of a table.
struct Reading {
    watch: Watch,
    endings: Endings,
    /// The announcements of the transaction whose changes are being read, if it has made any.
    announced: Option<Vec<u8>>,
    /// The table's [skips](RawTable::skips) at the last look.
    skips: u64,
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

impl Turn {
    fn note(&mut self, key: Arc<[u8]>, is_member: bool) {
        match self.written.iter_mut().rev().take(TURN).find(|known| known.key == key) {
            Some(known) => known.is_member |= is_member,
            None => self.written.push(Written { key, is_member }),
        }
    }
}

impl Notifier {
    pub(crate) fn new(node: Node, registry: Arc<Registry>) -> Notifier {
        Notifier {
            caches: Caches::new(node.clone(), registry),
            node,
            tables: Mutex::default(),
            refreshing: Mutex::default(),
            notices: Notices::default(),
        }
    }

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

    /// Invalidates the caches of all tracking clients, because a table is being flushed.
    pub(crate) fn flushes(&self, table: &RawTable) {
        if let Some(followed) = self.find(table.name()) {
            followed.readers.forget_all(&self.caches);
        }
    }

    /// Limits the keys of each table that clients may have cached.
    pub(crate) fn limit_caches(&self, most: usize) {
        self.caches.set_most(most);
        self.trim_caches();
    }

    /// Invalidates the cached keys that are beyond their limit, or beyond the budget of clients.
    pub(crate) fn trim_caches(&self) {
        self.followed().iter().for_each(|followed| followed.readers.make_room(&self.caches));
    }

    /// Invalidates all caches when an outage of a strict table begins, because its changes do not
    /// arrive any more.
    pub(crate) fn invalidate_unserved(&self) {
        for followed in self.followed() {
            let is_unserved = followed.table.outage().is_some();
            if !followed.is_unserved.swap(is_unserved, Ordering::Relaxed) && is_unserved {
                followed.readers.forget_all(&self.caches);
            }
        }
    }

    /// Follows a table from its next change on.
    pub(crate) fn follow(self: &Arc<Notifier>, table: &RawTable) -> Arc<Followed> {
        self.follow_by(table, |table| table.watch_changes(Filter::All))
    }

    fn follow_by(
        self: &Arc<Notifier>,
        table: &RawTable,
        watch: impl FnOnce(&RawTable) -> Watch,
    ) -> Arc<Followed> {
        let mut tables = lock(&self.tables);
        // The task of a dropped table has ended, and another table may have its name now.
        tables.retain(|name, it| !it.table.is_withdrawn() && it.table.name() == name);
        let followed = tables.entry(table.name().to_owned()).or_insert_with(|| {
            // The watch begins here and not in the task, because the client may read at once.
            let skips = table.skips();
            let watch = watch(table).with_announcements().without_payloads();
            let task = Waker::noop().clone();
            let followed = Arc::new(Followed {
                table: table.clone(),
                database: AtomicU8::new(UNNUMBERED),
                is_unserved: AtomicBool::new(false),
                reported: AtomicU64::new(0),
                readers: Readers::default(),
                reading: Mutex::new(Reading {
                    watch,
                    endings: Endings::default(),
                    announced: None,
                    skips,
                    task,
                }),
            });
            // The task must not keep the node running.
            task::spawn(run(
                Arc::downgrade(self),
                Arc::downgrade(&followed),
                table.tell_expiries(),
            ));
            followed
        });
        Arc::clone(followed)
    }

    /// Reloads the notification classes, which any node may have set. If notifications are on,
    /// follows all tables that have a database number.
    pub(crate) fn refresh(self: &Arc<Notifier>) {
        let _alone = lock(&self.refreshing);
        let letters = self.node.raw_table(SETTINGS).and_then(|it| it.get(NOTIFY.as_bytes()));
        let classes = letters.and_then(|letters| Classes::parse(&letters)).unwrap_or_default();
        let were_on = self.notices.classes().any();
        self.notices.set(classes);
        if !classes.any() {
            let announcing = self.followed().into_iter().filter(|_| were_on);
            return announcing.for_each(|followed| followed.table.announce_upkeep(false));
        }
        for (number, name) in (0_u8..).zip(table_names(&self.node)) {
            // A database that nobody has selected yet has no table.
            let Some(table) = self.node.raw_table(&name).filter(|table| !table.is_typed()) else {
                continue;
            };
            let followed = match were_on {
                // A table that appears later is followed from its first record on.
                true => self.follow_by(&table, |table| table.watch(Filter::All)),
                false => self.follow(&table),
            };
            if followed.database.swap(number, Ordering::Relaxed) != number || !were_on {
                table.announce_upkeep(true);
            }
        }
    }

    /// Follows a database that may be new, so that its first writes are notified one by one.
    pub(crate) fn opened(self: &Arc<Notifier>, table: &RawTable) {
        if self.notices.classes().any() && self.find(table.name()).is_none() {
            self.refresh();
        }
    }

    /// Sets the notification classes on every node. Programs set them only at startup, but their
    /// subscribers may fail over to another node.
    pub(crate) async fn set_classes(
        self: &Arc<Notifier>,
        classes: Classes,
    ) -> Result<(RawTable, Receipt), Failure> {
        let table = own_table(&self.node, SETTINGS).await?;
        table.accept_writes_when_full();
        let receipt = table.insert(NOTIFY.as_bytes(), classes.letters().as_bytes(), None);
        self.refresh();
        Ok((table, receipt.map_err(failure::of_write)?))
    }

    /// Sends the notifications and invalidations for the changes that a table has had so far. If no
    /// client has a cache, this covers only the first [`TURN`] changes.
    pub(crate) fn catch_up(&self, table: &RawTable) {
        if self.is_wanted()
            && let Some(followed) = self.find(table.name())
        {
            match self.caches.any() {
                true => followed.catch_up(self),
                // The table's task reports the rest, and lets the subscribers read in between.
                false => _ = followed.tell(self),
            }
        }
    }

    /// Sends the notifications and invalidations for all changes of all tables so far.
    pub(crate) fn catch_up_all(&self) {
        let is_behind = |it: &&Arc<Followed>| !it.has_reported(it.table.feed_version());
        let behind: Vec<_> = lock(&self.tables).values().filter(is_behind).cloned().collect();
        behind.iter().for_each(|followed| followed.catch_up(self));
    }
}

fn run_step<R>(is_long: bool, step: impl FnOnce() -> R) -> R {
    if is_long { aside(step) } else { step() }
}

/// Reports the changes of a table until the table is dropped or no client needs them.
async fn run(
    notifier: Weak<Notifier>,
    followed: Weak<Followed>,
    expiries: impl Future<Output = ()>,
) {
    let mut looks = tokio::time::interval(LOOK);
    let told = poll_fn(|context| {
        while looks.poll_tick(context).is_ready() {}
        let (Some(notifier), Some(followed)) = (notifier.upgrade(), followed.upgrade()) else {
            return Poll::Ready(());
        };
        if notifier.drop_unwanted(followed.table.name()) {
            return Poll::Ready(());
        }
        lock(&followed.reading).task.clone_from(context.waker());
        // `tell` is ready once the table was dropped, which invalidates everything cached from it.
        followed.tell(&notifier).map(|()| followed.readers.forget_all(&notifier.caches))
    });
    tokio::select! {
        () = told => {}
        // A drop of the table ends both, and caches have to be told of it.
        () = async { expiries.await; pending::<()>().await } => {}
    }
}

impl Followed {
    fn has_reported(&self, version: u64) -> bool {
        self.reported.load(Ordering::Acquire) >= version
    }

    /// Reports all changes that the table has had so far. The size of the table's feed bounds the
    /// work, even if writers go on meanwhile.
    fn catch_up(&self, notifier: &Notifier) {
        let version = self.table.feed_version();
        if self.has_reported(version) {
            return;
        }
        // `tell` is ready for a dropped table, which the table's task handles.
        let is_done_after_turn = || self.tell(notifier).is_ready() || self.has_reported(version);
        // The first turn waits for the table's lock, which a large transaction may have.
        if run_step(self.table.is_congested(), is_done_after_turn) {
            return;
        }
        let turns = lock(&self.reading).watch.pending_events() / TURN as u64 + 1;
        run_step(turns > SHORT_TURNS, || (0..turns).any(|_| is_done_after_turn()));
    }

    /// Reports pending changes to clients, and registers the task's waker for further changes.
    /// Returns `Ready` if the table was dropped.
    fn tell(&self, notifier: &Notifier) -> Poll<()> {
        let Reading { watch, endings, announced, skips, task } = &mut *lock(&self.reading);
        let version = self.table.feed_version();
        let latest = self.table.skips();
        if std::mem::replace(skips, latest) != latest {
            self.tell_of_gap(notifier);
        }
        let mut context = Context::from_waker(task);
        let mut turn = Turn::default();
        let mut read = 0;
        while read < TURN
            && let Poll::Ready(event) = watch.poll_latest(&mut context)
        {
            let Some(event) = event else { return Poll::Ready(()) };
            if event == WatchEvent::Reset {
                // The content that may follow a reset is no change.
                let from_now = self.table.watch_changes(Filter::All);
                *watch = from_now.with_announcements().without_payloads();
                *announced = None;
            }
            match &event {
                WatchEvent::Insert { key, value, .. } | WatchEvent::Update { key, value, .. }
                    if self.is_announcement(key) =>
                {
                    self.tell_emptied(notifier, endings, None);
                    announced.get_or_insert_default().extend_from_slice(value);
                }
                WatchEvent::Shown { key, .. } if self.is_announcement(key) => endings.mark_next(),
                WatchEvent::Hidden { key, value } if self.is_announcement(key) => {
                    self.tell_of_fields(notifier, endings, value, &mut turn);
                }
                WatchEvent::Delete { key, .. } if self.is_announcement(key) => {
                    endings.end_transaction();
                    let all = announced.take().unwrap_or_default();
                    self.tell_announced(notifier, endings, &all);
                    // As in Redis, a command invalidates its key even if it has changed nothing.
                    Announcement::all_in(&all).for_each(|it| turn.note(it.key.into(), false));
                    turn.latest = None;
                }
                _ => self.on_event(notifier, &event, endings, announced.is_some(), &mut turn),
            }
            read += 1;
        }
        // More changes may be pending, and the watch has not registered the waker for them.
        if read == TURN {
            task.wake_by_ref();
        } else {
            endings.caught_up();
            self.tell_emptied(notifier, endings, None);
        }
        if !turn.written.is_empty() {
            self.readers.tell(&notifier.caches, &self.table, turn.written);
        }
        if read < TURN {
            self.reported.store(version, Ordering::Release);
        }
        Poll::Pending
    }

    fn is_announcement(&self, record: &[u8]) -> bool {
        record == Announcement::RECORD && self.table.takes_collections()
    }

    fn tell_announced(&self, notifier: &Notifier, endings: &mut Endings, announced: &[u8]) {
        let database = self.database.load(Ordering::Relaxed);
        for it in Announcement::all_in(announced).filter(|_| database != UNNUMBERED) {
            if endings.was_emptied(&it) {
                notifier.notices.tell(&notifier.node, database, notices::DELETED, it.key);
            }
            notifier.notices.tell(&notifier.node, database, &[(it.class, it.name)], it.key);
        }
    }

    /// Tells what the table has `announced` about expired fields, which are all of one hash.
    fn tell_of_fields(
        &self,
        notifier: &Notifier,
        endings: &mut Endings,
        announced: &[u8],
        turn: &mut Turn,
    ) {
        let Some(last) = Announcement::all_in(announced).last() else { return };
        let key = Arc::from(last.key);
        self.tell_emptied(notifier, endings, Some(&key));
        self.tell_announced(notifier, endings, announced);
        // Only notifications make `endings` forget a key again.
        if last.name == "del" && self.database.load(Ordering::Relaxed) != UNNUMBERED {
            endings.deleted(&self.table, &key);
        }
        turn.note(key, true);
        turn.latest = None;
    }

    /// Tells subscribers of a change unless it `is_announced`, and notes its key for the caches of
    /// clients.
    fn on_event(
        &self,
        notifier: &Notifier,
        event: &WatchEvent,
        endings: &mut Endings,
        is_announced: bool,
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
                self.tell_of_gap(notifier);
                return self.readers.forget_all(&notifier.caches);
            }
            _ => return,
        };
        let subject = Subject::of(key);
        let is_member = subject.aspect != Aspect::String;
        let is_freed = match event {
            WatchEvent::Delete { .. } => notices::is_spent(subject, event),
            WatchEvent::Hidden { .. } => is_member,
            _ => false,
        };
        // The removal was reported with the reset of the increments, or with the clear marker.
        if is_freed {
            return;
        }
        if notices::is_fold(&self.table, subject, event) {
            return;
        }
        // Clients know a collection only by its key, not by the record keys of its members.
        let key = if is_member { subject.key.into() } else { Arc::clone(key) };
        let is_member = is_member || self.table.kind() == tombolo_node::Kind::Bag;
        let database = self.database.load(Ordering::Relaxed);
        let is_announced = is_announced && !matches!(event, WatchEvent::Shown { .. });
        let is_news = !is_announced || endings.is_overtaken(&self.table, &key, event);
        // The channels of notifications have the number of the database in their names.
        if is_news && database != UNNUMBERED {
            self.tell_emptied(notifier, endings, Some(&key));
            let names = endings.names(&self.table, &key, subject, event);
            // As in Redis, a command is one event, also if it changes several records.
            let has_records = is_member || self.table.look(|at| at.has_parts(&key));
            let notice = names.last().filter(|_| has_records).map(|it| (Arc::clone(&key), *it));
            if !names.is_empty() && (notice.is_none() || notice != turn.latest) {
                notifier.notices.tell(&notifier.node, database, names, &key);
                turn.latest = notice;
            }
        }
        if is_announced {
            endings.written_in_transaction(&key);
        }
        turn.note(key, is_member);
    }

    fn tell_of_gap(&self, notifier: &Notifier) {
        let database = self.database.load(Ordering::Relaxed);
        if database != UNNUMBERED {
            notifier.notices.tell_of_gap(&notifier.node, database);
        }
    }

    fn tell_emptied(&self, notifier: &Notifier, endings: &mut Endings, next: Option<&[u8]>) {
        if let Some(key) = endings.emptied(&self.table, next) {
            let database = self.database.load(Ordering::Relaxed);
            notifier.notices.tell(&notifier.node, database, notices::DELETED, &key);
        }
    }
}
