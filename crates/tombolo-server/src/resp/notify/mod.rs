//! Turns the changes of tables into keyspace notifications and cache invalidations.
//!
//! A key can change through any node, so the source is each table's change feed, not the local
//! commands. No feed is read until a client needs it. Then [`Notifier`] *follows* the table: a task
//! reads its changes, publishes notifications (`keyspace`), and invalidates cached keys (`caches`).
//! A connection that has written reads the feed itself before it replies. So, as in Redis, a
//! write's messages are queued when its client gets the reply.
//!
//! # Event names
//!
//! The feed shows records, but clients expect the names of commands: `SET n 6` and `INCR n` must
//! give `set` and `incrby`. So a command *announces* its events, in a special record that is
//! replicated with its writes. Changes without an announcement, such as those of a sync or of a
//! Rust application, get a name that is inferred from their effect.
//!
//! Invariant: no change is skipped silently. If the feed has a gap, the affected subscribers are
//! disconnected, and if it is reset, all client-side caches are invalidated too.

mod caches;
mod keyspace;

pub(crate) use caches::{MAX_TRACKED_KEYS, TrackedKeys, TrackingClients};
pub(crate) use keyspace::{EventClasses, KeyspacePublisher};

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use tombolo_data::{Announcement, Aspect, Subject};
use tombolo_io::task;
use tombolo_node::{Filter, Node, RawTable, Receipt, Watch, WatchEvent, block_in_place};
use tombolo_redis::protocol::Failure;

use super::clients::ClientRegistry;
use super::failure;
use super::internal_tables::internal_table;
use crate::databases::{SETTINGS, table_names};
use crate::lock::lock;
use crate::timeouts::SKIP_POLL_INTERVAL;
use caches::ChangedKey;
use keyspace::{EventName, KeyEndTracker};

/// Maximum number of changes that are read from a table's feed in one batch, before yielding to
/// other tasks.
const MAX_BATCH_CHANGES: usize = 256;
/// If a connection has to read more than this many batches of changes from a feed, it does so in
/// `block_in_place`, so that other connections can run meanwhile.
const MAX_INLINE_BATCHES: u64 = 16;
/// The value of [`FollowedTable::database`] for a table without a database number.
const UNNUMBERED: u8 = u8::MAX;
/// The name of the setting that selects the classes of notifications.
pub(crate) const NOTIFY: &str = "notify-keyspace-events";

/// The tables whose change feeds this node reads, and the clients that get notifications or
/// invalidations from those feeds.
pub(crate) struct Notifier {
    node: Node,
    tables: Mutex<BTreeMap<String, Arc<FollowedTable>>>,
    /// Serialises [`Notifier::refresh`], so that older event classes cannot overwrite newer ones.
    refreshing: Mutex<()>,
    pub(crate) publisher: KeyspacePublisher,
    pub(crate) caches: TrackingClients,
}

impl Notifier {
    pub(crate) fn new(node: Node, registry: Arc<ClientRegistry>) -> Notifier {
        Notifier {
            caches: TrackingClients::new(node.clone(), registry),
            node,
            tables: Mutex::default(),
            refreshing: Mutex::default(),
            publisher: KeyspacePublisher::default(),
        }
    }

    fn is_wanted(&self) -> bool {
        self.publisher.classes().any() || self.caches.any()
    }

    fn followed(&self) -> Vec<Arc<FollowedTable>> {
        lock(&self.tables).values().cloned().collect()
    }

    fn find(&self, table: &str) -> Option<Arc<FollowedTable>> {
        lock(&self.tables).get(table).cloned()
    }

    /// Returns the number of keys that clients have cached, and the number of cached copies.
    pub(crate) fn cached_counts(&self) -> [usize; 2] {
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
    pub(crate) fn invalidate_for_flush(&self, table: &RawTable) {
        if let Some(followed) = self.find(table.name()) {
            followed.readers.forget_all(&self.caches);
        }
    }

    /// Limits the keys of each table that clients may have cached.
    pub(crate) fn limit_caches(&self, max_keys: usize) {
        self.caches.set_max_keys(max_keys);
        self.trim_caches();
    }

    /// Invalidates the cached keys that exceed `tracking-table-max-keys`, or the memory budget for
    /// clients.
    pub(crate) fn trim_caches(&self) {
        self.followed().iter().for_each(|followed| followed.readers.evict_excess(&self.caches));
    }

    /// Invalidates all client-side caches when a followed table becomes unavailable on this node,
    /// for example a strict table without a leader. This node then no longer learns of the table's
    /// changes.
    pub(crate) fn invalidate_unserved(&self) {
        for followed in self.followed() {
            let is_unserved = followed.table.outage().is_some();
            if !followed.is_unserved.swap(is_unserved, Ordering::Relaxed) && is_unserved {
                followed.readers.forget_all(&self.caches);
            }
        }
    }

    /// Starts to turn the changes of `table` into notifications and invalidations, from its next
    /// change on. Does nothing new if the table is followed already.
    pub(crate) fn follow(self: &Arc<Notifier>, table: &RawTable) -> Arc<FollowedTable> {
        self.follow_by(table, |table| table.watch_changes(Filter::All))
    }

    fn follow_by(
        self: &Arc<Notifier>,
        table: &RawTable,
        watch: impl FnOnce(&RawTable) -> Watch,
    ) -> Arc<FollowedTable> {
        let mut tables = lock(&self.tables);
        // The task of a dropped table has ended, and another table may have its name now.
        tables.retain(|name, it| !it.table.is_dropped() && it.table.name() == name);
        let followed = tables.entry(table.name().to_owned()).or_insert_with(|| {
            // Start the watch here and not in the task, because the client may read at once.
            let skips = table.skips();
            let watch = watch(table).with_announcements().without_payloads();
            let task = Waker::noop().clone();
            let followed = Arc::new(FollowedTable {
                table: table.clone(),
                database: AtomicU8::new(UNNUMBERED),
                is_unserved: AtomicBool::new(false),
                reported: AtomicU64::new(0),
                readers: TrackedKeys::default(),
                reading: Mutex::new(FeedPosition {
                    watch,
                    key_ends: KeyEndTracker::default(),
                    announced: None,
                    skips,
                    task,
                }),
            });
            // The task gets only weak references, so that it does not keep the node running.
            task::spawn(run(
                Arc::downgrade(self),
                Arc::downgrade(&followed),
                table.publish_expiries(),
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
        let classes = letters.and_then(|letters| EventClasses::parse(&letters)).unwrap_or_default();
        let were_on = self.publisher.classes().any();
        self.publisher.set(classes);
        if !classes.any() {
            let announcing = self.followed().into_iter().filter(|_| were_on);
            return announcing.for_each(|followed| followed.table.announce_maintenance(false));
        }
        for (number, name) in (0_u8..).zip(table_names(&self.node)) {
            // A database that nobody has selected yet has no table.
            let Some(table) = self.node.raw_table(&name).filter(|table| !table.is_typed()) else {
                continue;
            };
            let followed = match were_on {
                // Notifications were already on when this table appeared, so all of its records
                // were written while subscribers expected events. Report the existing records too.
                true => self.follow_by(&table, |table| table.watch(Filter::All)),
                false => self.follow(&table),
            };
            if followed.database.swap(number, Ordering::Relaxed) != number || !were_on {
                table.announce_maintenance(true);
            }
        }
    }

    /// Starts to follow a database that may be new, so that its first writes get their own
    /// notifications.
    pub(crate) fn follow_opened(self: &Arc<Notifier>, table: &RawTable) {
        if self.publisher.classes().any() && self.find(table.name()).is_none() {
            self.refresh();
        }
    }

    /// Sets the notification classes on every node. Applications set them only at startup, but
    /// their subscribers may fail over to another node.
    pub(crate) async fn set_classes(
        self: &Arc<Notifier>,
        classes: EventClasses,
    ) -> Result<(RawTable, Receipt), Failure> {
        let table = internal_table(&self.node, SETTINGS).await?;
        table.accept_writes_when_full();
        let receipt = table.insert(NOTIFY.as_bytes(), classes.letters().as_bytes(), None);
        self.refresh();
        Ok((table, receipt.map_err(failure::of_write)?))
    }

    /// Sends the notifications and invalidations for the changes that a table has had so far. If no
    /// client uses `CLIENT TRACKING`, this handles only the first [`MAX_BATCH_CHANGES`] changes,
    /// and leaves the rest to the table's task.
    pub(crate) fn catch_up(&self, table: &RawTable) {
        if self.is_wanted()
            && let Some(followed) = self.find(table.name())
        {
            match self.caches.any() {
                true => followed.catch_up(self),
                // Report only one batch here. The table's task reports the rest, and lets the
                // subscribers read between its batches.
                false => _ = followed.report_changes(self),
            }
        }
    }

    /// Sends the notifications and invalidations for all changes of all tables so far.
    pub(crate) fn catch_up_all(&self) {
        let is_behind = |it: &&Arc<FollowedTable>| !it.has_reported(it.table.feed_version());
        let behind: Vec<_> = lock(&self.tables).values().filter(is_behind).cloned().collect();
        behind.iter().for_each(|followed| followed.catch_up(self));
    }
}

/// A table whose change feed this node reads, to send keyspace notifications and cache
/// invalidations for its changes.
pub(crate) struct FollowedTable {
    pub(crate) table: RawTable,
    /// Database number of the table, for notifications.
    database: AtomicU8,
    /// True if the table was [unavailable](RawTable::outage) on this node at the last check.
    is_unserved: AtomicBool,
    /// The [position in the table's feed](RawTable::feed_version) up to which the notifications and
    /// invalidations of all changes were sent.
    reported: AtomicU64,
    pub(crate) readers: TrackedKeys,
    /// The position in the table's feed. Lock it before `readers`.
    reading: Mutex<FeedPosition>,
}

impl FollowedTable {
    fn has_reported(&self, version: u64) -> bool {
        self.reported.load(Ordering::Acquire) >= version
    }

    /// Sends the notifications and invalidations for all changes that the table has had so far. The
    /// size of the table's feed bounds the work, even if writers go on meanwhile.
    fn catch_up(&self, notifier: &Notifier) {
        let version = self.table.feed_version();
        if self.has_reported(version) {
            return;
        }
        // `report_changes` returns `Ready` if the table was dropped. Stop then: the table's task
        // handles a drop.
        let is_done_after_batch =
            || self.report_changes(notifier).is_ready() || self.has_reported(version);
        // The first batch waits for the table's lock, which a large transaction may have.
        if run_step(self.table.is_congested(), is_done_after_batch) {
            return;
        }
        let batches = lock(&self.reading).watch.pending_events() / MAX_BATCH_CHANGES as u64 + 1;
        run_step(batches > MAX_INLINE_BATCHES, || (0..batches).any(|_| is_done_after_batch()));
    }

    /// Sends the notifications and invalidations for up to [`MAX_BATCH_CHANGES`] unread changes,
    /// and makes sure that the table's task is woken for further ones. Returns `Ready` if the table
    /// was dropped.
    fn report_changes(&self, notifier: &Notifier) -> Poll<()> {
        let FeedPosition { watch, key_ends, announced, skips, task } = &mut *lock(&self.reading);
        let version = self.table.feed_version();
        let latest = self.table.skips();
        if std::mem::replace(skips, latest) != latest {
            self.report_gap(notifier);
        }
        let mut context = Context::from_waker(task);
        let mut batch = ChangeBatch::default();
        let mut read = 0;
        while read < MAX_BATCH_CHANGES
            && let Poll::Ready(event) = watch.poll_latest(&mut context)
        {
            let Some(event) = event else { return Poll::Ready(()) };
            if event == WatchEvent::Reset {
                // A reset means that the watch has lost its place in the feed. It would now replay
                // the table's content, but those records are not changes. So start a new watch.
                let from_now = self.table.watch_changes(Filter::All);
                *watch = from_now.with_announcements().without_payloads();
                *announced = None;
            }
            match &event {
                WatchEvent::Insert { key, value, .. } | WatchEvent::Update { key, value, .. }
                    if self.is_announcement(key) =>
                {
                    self.publish_emptied(notifier, key_ends, None);
                    announced.get_or_insert_default().extend_from_slice(value);
                }
                WatchEvent::Shown { key, .. } if self.is_announcement(key) => {
                    key_ends.mark_next_as_expiry()
                }
                WatchEvent::Hidden { key, value } if self.is_announcement(key) => {
                    self.publish_expired_fields(notifier, key_ends, value, &mut batch);
                }
                WatchEvent::Delete { key, .. } if self.is_announcement(key) => {
                    key_ends.end_transaction();
                    let all = announced.take().unwrap_or_default();
                    self.publish_announced(notifier, key_ends, &all);
                    // As in Redis, a command invalidates its key even if it has changed nothing.
                    Announcement::all_in(&all).for_each(|it| batch.note(it.key.into(), false));
                    batch.latest = None;
                }
                _ => self.on_event(notifier, &event, key_ends, announced.is_some(), &mut batch),
            }
            read += 1;
        }
        // More changes may be pending, and the watch has not registered the waker for them.
        if read == MAX_BATCH_CHANGES {
            task.wake_by_ref();
        } else {
            key_ends.mark_caught_up();
            self.publish_emptied(notifier, key_ends, None);
        }
        if !batch.written.is_empty() {
            self.readers.invalidate(&notifier.caches, &self.table, batch.written);
        }
        if read < MAX_BATCH_CHANGES {
            self.reported.store(version, Ordering::Release);
        }
        Poll::Pending
    }

    fn is_announcement(&self, record: &[u8]) -> bool {
        record == Announcement::RECORD && self.table.takes_collections()
    }

    fn publish_announced(
        &self,
        notifier: &Notifier,
        key_ends: &mut KeyEndTracker,
        announced: &[u8],
    ) {
        let database = self.database.load(Ordering::Relaxed);
        for it in Announcement::all_in(announced).filter(|_| database != UNNUMBERED) {
            if key_ends.was_emptied(&it) {
                notifier.publisher.publish(&notifier.node, database, keyspace::DELETED, it.key);
            }
            notifier.publisher.publish(&notifier.node, database, &[(it.class, it.name)], it.key);
        }
    }

    /// Publishes the notifications for expired fields, which all belong to one hash. `announced`
    /// has the encoded events, which the feed delivers instead of the deletes of those fields.
    fn publish_expired_fields(
        &self,
        notifier: &Notifier,
        key_ends: &mut KeyEndTracker,
        announced: &[u8],
        batch: &mut ChangeBatch,
    ) {
        let Some(last) = Announcement::all_in(announced).last() else { return };
        let key = Arc::from(last.key);
        self.publish_emptied(notifier, key_ends, Some(&key));
        self.publish_announced(notifier, key_ends, announced);
        // `key_ends` is updated only while the table has a database number, and so has
        // notifications. Without a number, a key that is added here would never be removed.
        if last.name == "del" && self.database.load(Ordering::Relaxed) != UNNUMBERED {
            key_ends.mark_deleted(&self.table, &key);
        }
        batch.note(key, true);
        batch.latest = None;
    }

    /// Handles one change of a record, and notes its key for cache invalidation. `is_announced` is
    /// true if the command that made the change has replicated the names of its events. Otherwise
    /// this publishes a notification whose name is inferred from the change.
    fn on_event(
        &self,
        notifier: &Notifier,
        event: &WatchEvent,
        key_ends: &mut KeyEndTracker,
        is_announced: bool,
        batch: &mut ChangeBatch,
    ) {
        let key = match event {
            WatchEvent::Insert { key, .. }
            | WatchEvent::Update { key, .. }
            | WatchEvent::Delete { key, .. }
            | WatchEvent::Hidden { key, .. }
            | WatchEvent::Shown { key, .. }
            | WatchEvent::Conflict { key, .. } => key,
            WatchEvent::Reset => {
                *key_ends = KeyEndTracker::default();
                self.report_gap(notifier);
                return self.readers.forget_all(&notifier.caches);
            }
            _ => return,
        };
        let subject = Subject::of(key);
        let is_element = subject.aspect != Aspect::String;
        let is_freed = match event {
            WatchEvent::Delete { .. } => keyspace::is_removal_record(subject, event),
            WatchEvent::Hidden { .. } => is_element,
            _ => false,
        };
        // This change only frees a record as garbage. The removal itself was reported earlier, when
        // its counter shards were reset or its range tombstone was written.
        if is_freed {
            return;
        }
        if keyspace::is_compaction(&self.table, subject, event) {
            return;
        }
        // Clients know a collection only by its key, not by the record keys of its elements.
        let key = if is_element { subject.key.into() } else { Arc::clone(key) };
        let is_element = is_element || self.table.kind() == tombolo_node::Kind::Bag;
        let database = self.database.load(Ordering::Relaxed);
        let is_announced = is_announced && !matches!(event, WatchEvent::Shown { .. });
        let needs_notification =
            !is_announced || key_ends.is_unreported_marked_expiry(&self.table, &key, event);
        // Channel names contain the database number, so a table without one has no notifications.
        if needs_notification && database != UNNUMBERED {
            self.publish_emptied(notifier, key_ends, Some(&key));
            let names = key_ends.names(&self.table, &key, subject, event);
            // As in Redis, one command causes one event, even if it changes several records.
            let has_records =
                is_element || self.table.read_transaction(|at| at.has_collection_records(&key));
            let notice = names.last().filter(|_| has_records).map(|it| (Arc::clone(&key), *it));
            if !names.is_empty() && (notice.is_none() || notice != batch.latest) {
                notifier.publisher.publish(&notifier.node, database, names, &key);
                batch.latest = notice;
            }
        }
        if is_announced {
            key_ends.mark_written_in_transaction(&key);
        }
        batch.note(key, is_element);
    }

    /// Disconnects the subscribers of this table's notifications, because they have missed changes.
    fn report_gap(&self, notifier: &Notifier) {
        let database = self.database.load(Ordering::Relaxed);
        if database != UNNUMBERED {
            notifier.publisher.report_gap(&notifier.node, database);
        }
    }

    fn publish_emptied(
        &self,
        notifier: &Notifier,
        key_ends: &mut KeyEndTracker,
        next: Option<&[u8]>,
    ) {
        if let Some(key) = key_ends.take_emptied(&self.table, next) {
            let database = self.database.load(Ordering::Relaxed);
            notifier.publisher.publish(&notifier.node, database, keyspace::DELETED, &key);
        }
    }
}

/// The position in the change feed of a table, with the state for naming events.
struct FeedPosition {
    watch: Watch,
    key_ends: KeyEndTracker,
    /// The encoded event names, such as `lpush`, that the transaction being read has replicated
    /// with its writes. `None` outside such a transaction.
    announced: Option<Vec<u8>>,
    /// The table's count of [skips](RawTable::skips) at the last check. If the count grows, a sync
    /// may have passed over writes, so that subscribers have missed their notifications.
    skips: u64,
    /// The waker of the table's task. Connections poll the feed with this waker too, so that the
    /// task stays registered.
    task: Waker,
}

/// Changes that are reported together, usually those of one command.
#[derive(Default)]
struct ChangeBatch {
    /// The keys to invalidate in the caches of clients.
    written: Vec<ChangedKey>,
    /// The latest notification, if it concerns a collection or a counter. It is not repeated for
    /// further records of that key.
    latest: Option<(Arc<[u8]>, EventName)>,
}

impl ChangeBatch {
    fn note(&mut self, key: Arc<[u8]>, is_element: bool) {
        match self.written.iter_mut().rev().take(MAX_BATCH_CHANGES).find(|known| known.key == key) {
            Some(known) => known.is_element |= is_element,
            None => self.written.push(ChangedKey { key, is_element }),
        }
    }
}

fn run_step<R>(is_long: bool, step: impl FnOnce() -> R) -> R {
    if is_long { block_in_place(step) } else { step() }
}

/// The background task that reads a table's feed, and sends the notifications and invalidations. It
/// ends when the table is dropped, or when no client needs its changes any more.
async fn run(
    notifier: Weak<Notifier>,
    followed: Weak<FollowedTable>,
    expiries: impl Future<Output = ()>,
) {
    let mut polls = tokio::time::interval(SKIP_POLL_INTERVAL);
    let invalidated = poll_fn(|context| {
        while polls.poll_tick(context).is_ready() {}
        let (Some(notifier), Some(followed)) = (notifier.upgrade(), followed.upgrade()) else {
            return Poll::Ready(());
        };
        if notifier.drop_unwanted(followed.table.name()) {
            return Poll::Ready(());
        }
        lock(&followed.reading).task.clone_from(context.waker());
        // `report_changes` returns `Ready` once the table was dropped. Everything that clients have
        // cached from the table is invalid then.
        followed.report_changes(&notifier).map(|()| followed.readers.forget_all(&notifier.caches))
    });
    tokio::select! {
        () = invalidated => {}
        // Dropping the table ends both futures. Let the first one finish, because it invalidates
        // the caches.
        () = async { expiries.await; pending::<()>().await } => {}
    }
}
