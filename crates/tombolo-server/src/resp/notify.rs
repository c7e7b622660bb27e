//! Turns the changes of tables into keyspace notifications and cache invalidations.
//!
//! A key can change through any node, so the source is each table's change feed, not the local
//! commands. No feed is read until a client needs it. Then [`Notifier`] *follows* the table: a task
//! reads its changes, publishes notifications ([`KeyspacePublisher`]), and invalidates cached keys
//! ([`TrackedKeys`]). A connection that has written reads the feed itself before it replies. So, as
//! in Redis, a write's messages are queued when its client gets the reply.
//!
//! # Event names
//!
//! The feed shows records, but clients expect the names of commands: `SET n 6` and `INCR n` must
//! give `set` and `incrby`. So a command *announces* its events, in a special record that is
//! replicated with its writes. Changes without an announcement, such as those of a sync or of a
//! Rust application, get a name that is inferred from the changed record, by the `names…`
//! functions. For example, an element that appears at the right end of a list is `rpush`. The
//! inference is a best guess, because several commands have the same effect.
//!
//! Invariant: no change is skipped silently. If the feed has a gap, the affected subscribers are
//! disconnected, and if it is reset, all client-side caches are invalidated too.
//!
//! # Keyspace notifications
//!
//! With `notify-keyspace-events KEA`, a change of `k` in database 0 is published on
//! `__keyspace@0__:k` and on `__keyevent@0__:set`. Every node sees every change, so each publishes
//! only to its own subscribers.
//!
//! # Client-side caching
//!
//! The server remembers which clients have read which keys, and sends them invalidations. Suppose
//! that client 7 sends `CLIENT TRACKING ON` and `GET price`. [`TrackedKeys`] stores that client 7
//! has seen `price` at its current version. When `price` changes on any node, client 7 gets one
//! invalidation, and the entry is removed. The version prevents needless invalidations: the change
//! feed lags a little, and may still report a write that the client has already seen.
//!
//! A client in broadcast mode (`BCAST`) registers prefixes instead, and gets an invalidation for
//! every matching key.
//!
//! Invariant: whenever an entry is removed, for example to free memory, its client gets an
//! invalidation. The only exception is the client's own write with `NOLOOP`, the option with which
//! a client declines invalidations for its own writes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::future::{pending, poll_fn};
use std::mem::take;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};
use std::time::SystemTime;

use tombolo_data::CollectionType::{self, Counter};
use tombolo_data::{Announcement, Aspect, Stream, StreamRecord, Subject};
use tombolo_io::task;
use tombolo_node::{
    Account, Filter, Kind, Node, RawTable, Receipt, Watch, WatchEvent, block_in_place,
};
use tombolo_redis::protocol::Failure;
use tombolo_redis::{ClientContext, notification};

use super::clients::ClientRegistry;
use super::failure;
use super::internal_tables::internal_table;
use super::invalidations::InvalidationQueue;
use crate::collections::collection_at;
use crate::databases::{SETTINGS, table_names};
use crate::lock::lock;
use crate::timeouts::SKIP_POLL_INTERVAL;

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
                notifier.publisher.publish(&notifier.node, database, DELETED, it.key);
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
            WatchEvent::Delete { .. } => is_removal_record(subject, event),
            WatchEvent::Hidden { .. } => is_element,
            _ => false,
        };
        // This change only frees a record as garbage. The removal itself was reported earlier, when
        // its counter shards were reset or its range tombstone was written.
        if is_freed {
            return;
        }
        if is_compaction(&self.table, subject, event) {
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
            notifier.publisher.publish(&notifier.node, database, DELETED, &key);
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

// Keyspace notifications.

/// Classes that the letter `A` stands for.
const CLASSES_OF_A: u16 = (1 << 10) - 1;

/// The letters of the event classes, in Redis's order. `K` and `E` select the channels, and `m`
/// enables the event `keymiss`.
const LETTERS: &[u8; 16] = b"g$lshzxetdnocKEm";

/// A set of event classes: the value of `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventClasses(u16);

impl EventClasses {
    /// Parses the letters. Returns `None` if one is unknown.
    pub(crate) fn parse(letters: &[u8]) -> Option<EventClasses> {
        letters.iter().try_fold(EventClasses::default(), |EventClasses(all), letter| match letter {
            b'A' => Some(EventClasses(all | CLASSES_OF_A)),
            letter => Some(EventClasses(all | EventClasses::of(*letter)?.0)),
        })
    }

    fn of(letter: u8) -> Option<EventClasses> {
        let position = LETTERS.iter().position(|known| *known == letter)?;
        Some(EventClasses(1 << position))
    }

    #[inline]
    pub(crate) fn has(self, letter: u8) -> bool {
        EventClasses::of(letter).is_some_and(|class| self.0 & class.0 != 0)
    }

    /// True if keyspace or keyevent channels are enabled.
    pub(crate) fn any(self) -> bool {
        self.has(b'K') || self.has(b'E')
    }

    /// Returns the classes of events that are switched off, as a bit set for
    /// [`ClientContext::unwanted`]. Commands need not replicate the names of such events.
    pub(crate) fn unwanted(self) -> u64 {
        // If `del` events (class `g`) are wanted, commands must report `new` (class `n`) too.
        // Suppose that the last field of a hash expires, and `HSET` then recreates the hash. Only
        // its `new` reveals that the key was gone in between, and needs a `del`.
        let new = EventClasses::of(b'n').filter(|_| self.has(b'g')).unwrap_or_default();
        let wanted = self.0 | new.0;
        let bit =
            |(at, class): (usize, &u8)| u64::from(wanted >> at & 1) * ClientContext::bit_of(*class);
        !LETTERS.iter().enumerate().map(bit).fold(0, |all, bit| all | bit)
    }

    /// The letters as Redis writes them.
    pub(crate) fn letters(self) -> String {
        let has_all = self.0 & CLASSES_OF_A == CLASSES_OF_A;
        let rest = if has_all { EventClasses(self.0 & !CLASSES_OF_A) } else { self };
        let letters = LETTERS.iter().filter(|letter| rest.has(**letter));
        let all = has_all.then_some(&b'A');
        all.into_iter().chain(letters).map(|letter| char::from(*letter)).collect()
    }
}

/// Publishes the enabled classes of notifications to the subscribers on this node.
#[derive(Default)]
pub(crate) struct KeyspacePublisher(AtomicU16);

impl KeyspacePublisher {
    pub(crate) fn classes(&self) -> EventClasses {
        EventClasses(self.0.load(Ordering::Relaxed))
    }

    pub(crate) fn set(&self, classes: EventClasses) {
        self.0.store(classes.0, Ordering::Relaxed);
    }

    /// Disconnects the subscribers on this node that may have missed a change of a database.
    fn report_gap(&self, node: &Node, database: u8) {
        for (letter, form) in [(b'K', "keyspace"), (b'E', "keyevent")] {
            if self.classes().has(letter) {
                node.cut_off_subscribers(format!("__{form}@{database}__:"));
            }
        }
    }

    /// Publishes the events `names` for `key`, as far as their classes are enabled.
    fn publish(&self, node: &Node, database: u8, names: &[(u8, &str)], key: &[u8]) {
        let classes = self.classes();
        let wanted = names.iter().filter(|(class, _)| classes.has(*class));
        for (_, name) in wanted {
            // Both forms may be on: one channel for each key, and one for each kind of event.
            for form in b"KE".iter().copied().filter(|form| classes.has(*form)) {
                let (channel, message) = notification(form, database, name, key);
                node.publish_here(channel, message);
            }
        }
    }
}

/// Class letter and Redis name of an event.
type EventName = (u8, &'static str);

const DELETED: &[EventName] = &[(b'g', "del")];
const EXPIRED: &[EventName] = &[(b'x', "expired")];

/// Returns true if the event concerns a record that only expresses a removal: a range tombstone, or
/// a counter shard whose increments have all been cancelled.
fn is_removal_record(subject: Subject<'_>, event: &WatchEvent) -> bool {
    let (WatchEvent::Insert { value, .. }
    | WatchEvent::Update { value, .. }
    | WatchEvent::Delete { value, .. }) = event
    else {
        return false;
    };
    matches!(subject.aspect, Aspect::Increments(..) | Aspect::RangeTombstone)
        && subject.is_removal(value)
}

/// Returns true if the event belongs to a compaction of counter shards, which is garbage
/// collection. That changes no counter's value, so it needs no notification.
fn is_compaction(table: &RawTable, subject: Subject<'_>, event: &WatchEvent) -> bool {
    let Aspect::Increments(_, name) = subject.aspect else { return false };
    let is_left =
        || collection_at(table, subject.key).is_some_and(|remaining| remaining.get(name).is_some());
    match event {
        WatchEvent::Update { value, .. } => subject.is_compaction(value),
        WatchEvent::Delete { value, .. } => subject.is_compaction(value) && is_left(),
        _ => false,
    }
}

/// Returns the Redis event names for a change of a collection's element.
fn names_of_element_change(
    table: &RawTable,
    subject: Subject<'_>,
    event: &WatchEvent,
) -> &'static [EventName] {
    let is_gone = matches!(event, WatchEvent::Delete { .. }) || is_removal_record(subject, event);
    let is_left = |name| {
        collection_at(table, subject.key).is_some_and(|remaining| remaining.get(name).is_some())
    };
    let aspect = match subject.aspect {
        // An element that was only ever incremented consists of counter shards alone, so removing
        // the shards deletes the element. If the element still exists, it was overwritten, and that
        // write has its own event.
        Aspect::Increments(of, name) if is_gone && !is_left(name) => Aspect::Element(of, name),
        aspect => aspect,
    };
    match (aspect, is_gone) {
        (Aspect::Element(CollectionType::Hash, _), _) => names_of_field(table, event, is_gone),
        (Aspect::Element(CollectionType::SortedSet, _), false) => &[(b'z', "zadd")],
        (Aspect::Element(CollectionType::SortedSet, _), true) => &[(b'z', "zrem")],
        (Aspect::Element(CollectionType::Set, _), false) => &[(b's', "sadd")],
        (Aspect::Element(CollectionType::Set, _), true) => &[(b's', "srem")],
        (Aspect::Element(CollectionType::List, _), false) => names_of_list_element(subject, event),
        (Aspect::Element(CollectionType::List, position), true) => {
            names_of_removal(table, subject, position)
        }
        (Aspect::Element(CollectionType::Stream, _), _) => names_in_stream(table, subject, event),
        (Aspect::Increments(CollectionType::Hash, _), false) => &[(b'h', "hincrby")],
        (Aspect::Increments(CollectionType::SortedSet, _), false) => &[(b'z', "zincr")],
        _ => &[],
    }
}

/// Returns the event names for a change of a field of a hash.
fn names_of_field(table: &RawTable, event: &WatchEvent, is_gone: bool) -> &'static [EventName] {
    match event {
        WatchEvent::Delete { expires: Some(at), .. } if has_passed(table, *at) => {
            &[(b'h', "hexpired")]
        }
        _ if is_gone => &[(b'h', "hdel")],
        // The previous value is not known, so `HSETEX` and `HEXPIRE` cannot be told apart.
        WatchEvent::Insert { expires: Some(_), .. }
        | WatchEvent::Update { expires: Some(_), .. } => &[(b'h', "hset"), (b'h', "hexpire")],
        _ => &[(b'h', "hset")],
    }
}

/// Returns the event names for a written list element. The element's position reveals the command.
fn names_of_list_element(subject: Subject<'_>, event: &WatchEvent) -> &'static [EventName] {
    match (event, subject.was_pushed_right()) {
        (WatchEvent::Update { .. }, _) => &[(b'l', "lset")],
        (_, Some(true)) => &[(b'l', "rpush")],
        (_, Some(false)) => &[(b'l', "lpush")],
        (_, None) => &[(b'l', "linsert")],
    }
}

/// Returns the event names for a removed list element, from its position relative to the others.
fn names_of_removal(
    table: &RawTable,
    subject: Subject<'_>,
    position: &[u8],
) -> &'static [EventName] {
    let list = collection_at(table, subject.key);
    let remaining = list.as_ref();
    let first = remaining.and_then(|remaining| remaining.range(0..1).next());
    let last = remaining.and_then(|remaining| remaining.range_back(0..remaining.len()).next());
    let is_right = match first.zip(last) {
        Some((first, _)) if position < first.name() => false,
        Some((_, last)) if position > last.name() => true,
        Some(_) => return &[(b'l', "lrem")],
        // The only element was at both ends. Assume a queue, which is popped at the end opposite to
        // its pushes.
        None => subject.was_pushed_right() == Some(false),
    };
    if is_right { &[(b'l', "rpop")] } else { &[(b'l', "lpop")] }
}

/// Returns the event names for a change of a record of a stream.
fn names_in_stream(
    table: &RawTable,
    subject: Subject<'_>,
    event: &WatchEvent,
) -> &'static [EventName] {
    let Some(part) = subject.stream_record() else { return &[] };
    if let WatchEvent::Insert { value, .. } | WatchEvent::Update { value, .. } = event {
        let is_new = matches!(event, WatchEvent::Insert { .. });
        return match part {
            StreamRecord::Run if subject.sets_last_id(value) => &[(b't', "xsetid")],
            StreamRecord::Entry(_) => &[(b't', "xadd")],
            StreamRecord::Group(_) if is_new => &[(b't', "xgroup-create")],
            StreamRecord::Group(_) => &[(b't', "xgroup-setid")],
            StreamRecord::Consumer(_) if is_new => &[(b't', "xgroup-createconsumer")],
            _ => &[],
        };
    }
    // Deleting an entire stream is one event, and so is deleting an entire group.
    let remaining = table.read_transaction(|at| at.stream(subject.key));
    let Some(remaining) = remaining.ok().filter(Stream::exists) else { return &[] };
    match part {
        StreamRecord::Entry(id) if id <= remaining.max_trimmed_id() => &[(b't', "xtrim")],
        StreamRecord::Entry(_) => &[(b't', "xdel")],
        StreamRecord::Group(_) => &[(b't', "xgroup-destroy")],
        StreamRecord::Consumer(of) if remaining.group(of).is_some() => {
            &[(b't', "xgroup-delconsumer")]
        }
        _ => &[],
    }
}

/// True if the time of the table has reached `expires`.
fn has_passed(table: &RawTable, expires: SystemTime) -> bool {
    expires <= table.read_transaction(|at| at.now())
}

/// Returns the Redis event names for a change of a string.
fn names(table: &RawTable, event: &WatchEvent) -> &'static [EventName] {
    match event {
        // A delete carries no reason, so a record that is past its expiry counts as expired.
        WatchEvent::Delete { expires: Some(at), .. } if has_passed(table, *at) => EXPIRED,
        // The record's lease has ended, or its owner is down.
        WatchEvent::Hidden { .. } => EXPIRED,
        WatchEvent::Delete { .. } => DELETED,
        WatchEvent::Insert { expires: Some(_), .. } => {
            &[(b'n', "new"), (b'$', "set"), (b'g', "expire")]
        }
        WatchEvent::Insert { .. } => &[(b'n', "new"), (b'$', "set")],
        // The previous value is not known, so `SET` with an expiry and `EXPIRE` cannot be told
        // apart.
        WatchEvent::Update { expires: Some(_), .. } => &[(b'$', "set"), (b'g', "expire")],
        _ => &[(b'$', "set")],
    }
}

/// Derives one `del` or `expired` event for a key that consists of several records.
///
/// The feed reports single records. For example, an expiring hash shows as a change of its TTL
/// record, and later as the removal of each field. Clients expect exactly one `expired`, and no
/// `hdel`. So the tracker remembers which keys it has reported, and which may have lost their last
/// element.
#[derive(Default)]
struct KeyEndTracker {
    /// Keys that were reported as expired, and whose remaining records are not deleted yet.
    expired: HashSet<Arc<[u8]>>,
    /// String keys that were reported as expired, and of which no record is left. The change feed
    /// may still have unread removals of their counter shards, which must not give a second event.
    freed: HashSet<Arc<[u8]>>,
    /// The collection from which the latest changes deleted records. It may be empty now, and then
    /// needs a `del`; see [`KeyEndTracker::take_emptied`].
    shrunk: Option<Arc<[u8]>>,
    /// Collections that have lost elements, but were not empty when they were checked. The check
    /// reads the current table, which is ahead of the feed. So such a collection may have been
    /// empty for a moment, and still need a `del`; see [`KeyEndTracker::was_emptied`].
    refilled: HashSet<Arc<[u8]>>,
    /// Keys that were reported as expired, and that the current transaction has written since.
    rewritten: HashSet<Arc<[u8]>>,
    /// See [`KeyEndTracker::mark_next_as_expiry`].
    next_is_expiry: bool,
}

impl KeyEndTracker {
    /// Returns the Redis event names for a change of `key`, or of the part of it that `subject`
    /// names.
    fn names(
        &mut self,
        table: &RawTable,
        key: &Arc<[u8]>,
        subject: Subject<'_>,
        event: &WatchEvent,
    ) -> &'static [EventName] {
        if subject.aspect == Aspect::Ttl {
            return self.names_of_ttl_record(table, key, subject, event);
        }
        if table.kind() == Kind::Bag {
            return self.names_of_bag_value(key, event);
        }
        let is_string = subject.aspect == Aspect::String;
        if let WatchEvent::Delete { expires, .. } = event {
            let is_over = is_string && expires.is_some_and(|at| has_passed(table, at));
            if self.expired.contains(key) {
                return &[];
            }
            // A string that was incremented has counter shards, which are removed after it.
            if is_over && table.read_transaction(|at| at.has_garbage(key)) {
                self.expired.insert(Arc::clone(key));
            } else if is_over {
                self.freed.insert(Arc::clone(key));
            }
            if !is_string && !matches!(subject.aspect, Aspect::Increments(Counter, _)) {
                self.shrunk = Some(Arc::clone(key));
            }
        } else {
            self.mark_written(key);
            if is_removal_record(subject, event) {
                self.shrunk = Some(Arc::clone(key));
            }
        }
        match is_string {
            true => names(table, event),
            false => names_of_element_change(table, subject, event),
        }
    }

    fn names_of_bag_value(&mut self, key: &Arc<[u8]>, event: &WatchEvent) -> &'static [EventName] {
        match event {
            WatchEvent::Delete { .. } | WatchEvent::Hidden { .. } => {
                self.shrunk = Some(Arc::clone(key));
                &[(b's', "srem")]
            }
            // As in Redis, adding an existing member again causes no event.
            WatchEvent::Update { .. } => &[],
            _ => &[(b's', "sadd")],
        }
    }

    fn names_of_ttl_record(
        &mut self,
        table: &RawTable,
        key: &Arc<[u8]>,
        subject: Subject<'_>,
        event: &WatchEvent,
    ) -> &'static [EventName] {
        // A sync can bring back an expired TTL record that this node has freed, if the peer still
        // has the collection's elements; see rule "Expired collections". That is not a new event.
        if let WatchEvent::Insert { value, .. } = event
            && table.read_transaction(|at| at.is_outlived(key, value))
        {
            return &[];
        }
        self.refilled.remove(key);
        let was_reported = self.mark_written(key);
        let report = if was_reported { &[] } else { EXPIRED };
        if matches!(event, WatchEvent::Shown { .. }) {
            self.expired.insert(Arc::clone(key));
            return report;
        }
        let (WatchEvent::Insert { value, .. } | WatchEvent::Update { value, .. }) = event else {
            return &[];
        };
        if subject.expiry(value).is_some() { &[(b'g', "expire")] } else { &[] }
    }

    /// Notes that a command has written `key`. Returns true if it was reported as expired.
    fn mark_written(&mut self, key: &[u8]) -> bool {
        self.freed.remove(key) | self.expired.remove(key)
    }

    /// Notes that `key` was written by a transaction that has replicated its own event names.
    fn mark_written_in_transaction(&mut self, key: &Arc<[u8]>) {
        if self.mark_written(key) {
            self.rewritten.insert(Arc::clone(key));
        }
    }

    /// Records that the next change in the feed is not a write of the current transaction, but the
    /// expiry of an old record which the transaction then replaces. The event names that the
    /// transaction has replicated do not include that expiry, so it needs a notification of its
    /// own.
    fn mark_next_as_expiry(&mut self) {
        self.next_is_expiry = true;
    }

    /// Returns true if `event` is the expiry that [`KeyEndTracker::mark_next_as_expiry`] has
    /// marked, and `key` was not reported as expired yet.
    fn is_unreported_marked_expiry(
        &mut self,
        table: &RawTable,
        key: &[u8],
        event: &WatchEvent,
    ) -> bool {
        let next_is_expiry = std::mem::take(&mut self.next_is_expiry);
        let WatchEvent::Delete { expires: Some(at), .. } = event else { return false };
        next_is_expiry && has_passed(table, *at) && !self.rewritten.contains(key)
    }

    /// Notes that all changes were read of a transaction that has replicated its own event names.
    fn end_transaction(&mut self) {
        self.rewritten = HashSet::new();
        self.next_is_expiry = false;
    }

    /// Returns the key whose last element the latest changes have deleted, if any. `next` is the
    /// key of the following change: while that is the same collection, the decision is postponed.
    fn take_emptied(&mut self, table: &RawTable, next: Option<&[u8]>) -> Option<Arc<[u8]>> {
        let key = self.shrunk.take_if(|key| Some(&key[..]) != next)?;
        let exists = table.read_transaction(|at| {
            at.show_sets();
            at.exists(&key)
        });
        if exists {
            self.refilled.insert(key);
            return None;
        }
        self.mark_deleted(table, &key);
        Some(key)
    }

    /// Records that `key` is reported as deleted, because it has lost its last element.
    fn mark_deleted(&mut self, table: &RawTable, key: &Arc<[u8]>) {
        self.refilled.remove(key);
        // The key's own TTL may pass later, which must not give a second event.
        if table.read_transaction(|at| at.has_ttl_record(key)) {
            self.expired.insert(Arc::clone(key));
        }
    }

    /// Returns true if the event `it` proves that its key had become empty, so that a `del` must be
    /// published first. For example, a hash has lost fields, and a command then reports `new` for
    /// that key. The hash cannot have existed in between.
    fn was_emptied(&mut self, it: &Announcement<'_>) -> bool {
        let has_shrunk = self.shrunk.take_if(|key| **key == *it.key).is_some();
        (self.refilled.remove(it.key) || has_shrunk) && it.name == "new"
    }

    /// Notes that all changes so far were read.
    fn mark_caught_up(&mut self) {
        self.refilled = HashSet::new();
        self.freed = HashSet::new();
    }
}

// Client-side caching.

/// Default and maximum number of tracked keys per table. Redis has the same default.
pub(crate) const MAX_TRACKED_KEYS: usize = 1_000_000;

/// Memory of a tracked key besides its bytes, and also of each client that has read it, in bytes.
const TRACKED_KEY_OVERHEAD: usize = 128;

/// Connections that receive invalidations. In broadcast mode they subscribe to key prefixes;
/// otherwise they track the keys that they have read.
pub(crate) struct TrackingClients {
    count: AtomicUsize,
    /// Maximum number of tracked keys per table. Excess keys are invalidated and forgotten.
    max_keys: AtomicUsize,
    /// Prefixes of the connections in broadcast mode. These get invalidations for all matching
    /// keys, even for those that they have not read.
    broadcasts: Mutex<BTreeMap<u64, Vec<Vec<u8>>>>,
    registry: Arc<ClientRegistry>,
    node: Node,
}

impl TrackingClients {
    fn new(node: Node, registry: Arc<ClientRegistry>) -> TrackingClients {
        let broadcasts = Mutex::default();
        TrackingClients {
            count: AtomicUsize::new(0),
            max_keys: MAX_TRACKED_KEYS.into(),
            broadcasts,
            registry,
            node,
        }
    }

    fn any(&self) -> bool {
        self.count() > 0
    }

    /// Number of connections whose clients have caches.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns the maximum number of tracked keys per table.
    pub(crate) fn max_keys(&self) -> usize {
        self.max_keys.load(Ordering::Relaxed)
    }

    fn set_max_keys(&self, max_keys: usize) {
        self.max_keys.store(max_keys, Ordering::Relaxed);
    }

    /// Returns the number of distinct prefixes that clients in broadcast mode have registered.
    pub(crate) fn prefixes(&self) -> usize {
        let broadcasts = lock(&self.broadcasts);
        broadcasts.values().flatten().collect::<BTreeSet<_>>().len()
    }

    /// Counts a connection that turns tracking on. Call [`TrackingClients::leave`] when its
    /// tracking ends.
    pub(crate) fn enter(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn leave(&self, client: u64) {
        let before = self.count.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before > 0, "a client leaves only after it has entered");
        lock(&self.broadcasts).remove(&client);
    }

    pub(crate) fn broadcast(&self, client: u64, prefixes: Vec<Vec<u8>>) {
        lock(&self.broadcasts).insert(client, prefixes);
    }

    /// Sends invalidations for `keys` to the clients in broadcast mode. `is_selected` can exclude
    /// pairs of client and key.
    fn invalidate_broadcast(&self, keys: &[Arc<[u8]>], is_selected: impl Fn(u64, &[u8]) -> bool) {
        let mut invalidated = Vec::new();
        for (client, prefixes) in lock(&self.broadcasts).iter() {
            // As in Redis, there is one message for each prefix.
            for prefix in prefixes {
                let wanted =
                    keys.iter().filter(|key| key.starts_with(prefix) && is_selected(*client, key));
                invalidated.push((*client, wanted.cloned().collect::<Vec<_>>()));
            }
        }
        invalidated.retain(|(_, keys)| !keys.is_empty());
        invalidated
            .into_iter()
            .for_each(|(client, keys)| self.update_queue(client, |it| it.add(keys)));
    }

    /// Invalidates the entire cache of every tracking client.
    fn invalidate_all(&self) {
        if self.any() {
            self.registry
                .clients()
                .iter()
                .for_each(|client| self.update_queue(client.id, InvalidationQueue::add_all));
        }
    }

    /// Sends a client the invalidation for a key that it has read. Skips clients in broadcast mode.
    fn invalidate_reader(&self, client: u64, key: &Arc<[u8]>) {
        let cache = self.registry.find(client).and_then(|client| client.details().cache);
        if cache.is_some_and(|cache| !cache.is_broadcast) {
            self.update_queue(client, |stale| stale.add(vec![Arc::clone(key)]));
        }
    }

    /// Applies `change` to the invalidation queue of a client, or to that of its `REDIRECT` target.
    fn update_queue(&self, client: u64, change: impl FnOnce(&InvalidationQueue)) {
        let Some(client) = self.registry.find(client) else { return };
        // The client may have turned tracking off since it read the key.
        let Some(cache) = client.details().cache else { return };
        let Some(id) = cache.redirect else { return change(&client.invalidations) };
        match self.registry.find(id) {
            Some(target) => change(&target.invalidations),
            None => client.invalidations.lose_redirect(id),
        }
    }
}

/// A key that was written.
struct ChangedKey {
    key: Arc<[u8]>,
    /// True if the write changed an element of the collection under the key.
    is_element: bool,
}

/// A client id, and the version of a value that this client has read.
type CachedVersion = (u64, Option<Receipt>);

/// The keys of one table that clients have read, and may have cached.
#[derive(Default)]
pub(crate) struct TrackedKeys(Mutex<TrackingTable>);

impl TrackedKeys {
    /// Records that a client is about to read a key, so that the key's next change invalidates it.
    pub(crate) fn track_read(
        &self,
        caches: &TrackingClients,
        client: u64,
        table: &RawTable,
        key: &[u8],
    ) {
        // Take the version before the client reads. A write in between then causes an extra
        // invalidation, never a missed one.
        let seen = table.last_write(key);
        let mut tracked = lock(&self.0);
        // If the client has read the key before, keep the version of that read, because the client
        // may still cache its reply. The key may have changed since, without the change feed having
        // reported it yet. Storing the newer version would suppress that invalidation.
        if tracked.readers.get(key).is_some_and(|all| all.iter().any(|(it, _)| *it == client)) {
            return;
        }
        tracked.bytes += TRACKED_KEY_OVERHEAD;
        if let Some(readers) = tracked.readers.get_mut(key) {
            readers.push((client, seen));
        } else {
            tracked.bytes += TRACKED_KEY_OVERHEAD + key.len();
            tracked.readers.insert(key.into(), vec![(client, seen)]);
        }
        drop(tracked);
        self.evict_excess(caches);
    }

    /// Returns false if a change of `keys` would send the client no invalidation. The caller may
    /// hold the table's lock, so this never waits: if another thread has locked the tracked keys,
    /// it returns true.
    pub(crate) fn may_have_read<'k>(
        &self,
        client: u64,
        mut keys: impl Iterator<Item = &'k [u8]>,
    ) -> bool {
        let Ok(tracked) = self.0.try_lock() else { return true };
        let has_client =
            |readers: &Vec<CachedVersion>| readers.iter().any(|(reader, _)| *reader == client);
        keys.any(|key| tracked.readers.get(key).is_some_and(has_client))
    }

    /// Handles a change that happened after a script had read `key`, but before the key was
    /// tracked. Sends the client an invalidation, unless it has already got one. While a `NOLOOP`
    /// client is writing the key, the invalidation is [deferred](TrackedKeys::defer).
    pub(crate) fn invalidate_missed(&self, caches: &TrackingClients, client: u64, key: &[u8]) {
        let mut tracked = lock(&self.0);
        if let Some((_, has_missed)) = tracked.writers(key).iter_mut().find(|(it, _)| *it == client)
        {
            *has_missed = true;
        } else if tracked.forget(client, key) {
            drop(tracked);
            caches.invalidate_reader(client, &key.into());
        }
    }

    /// Stops tracking the keys beyond the limits, and sends their readers invalidations.
    fn evict_excess(&self, caches: &TrackingClients) {
        let mut tracked = lock(&self.0);
        let bytes = tracked.bytes;
        if tracked
            .account
            .get_or_insert_with(|| caches.node.account(|| ()))
            .set_usage(bytes)
            .is_err()
        {
            drop(tracked);
            return self.forget_all(caches);
        }
        let excess = tracked.readers.len().saturating_sub(caches.max_keys());
        // A hash map has no order, so arbitrary keys are evicted, as in Redis.
        let keys: Vec<_> = tracked.readers.keys().take(excess).cloned().collect();
        let forgotten = keys.iter().filter_map(|key| tracked.readers.remove_entry(key));
        let forgotten: Vec<_> = forgotten.collect();
        tracked.bytes -= forgotten
            .iter()
            .map(|(key, readers)| key.len() + TRACKED_KEY_OVERHEAD * (1 + readers.len()))
            .sum::<usize>();
        // Release the lock first, because sending an invalidation takes other locks.
        drop(tracked);
        for (key, readers) in forgotten {
            readers.iter().for_each(|(reader, _)| caches.invalidate_reader(*reader, &key));
        }
    }

    /// Returns the number of tracked keys, and the number of copies that clients have cached.
    fn count(&self) -> [usize; 2] {
        let tracked = lock(&self.0);
        [tracked.readers.len(), tracked.readers.values().map(Vec::len).sum()]
    }

    /// Holds back the invalidations of `key` for a client that is about to write it. The client has
    /// the option `NOLOOP`, so it must get none for its own write. [`TrackedKeys::release`] must
    /// follow, once it is known who has changed the key.
    pub(crate) fn defer(&self, client: u64, key: &[u8]) {
        lock(&self.0).deferred.entry(key.into()).or_default().push((client, false));
    }

    /// Ends a [`TrackedKeys::defer`]. Sends the deferred invalidation, unless `is_own` says that
    /// the key's latest change is the client's.
    pub(crate) fn release(&self, caches: &TrackingClients, client: u64, key: &[u8], is_own: bool) {
        let mut tracked = lock(&self.0);
        let Some(writers) = tracked.deferred.get_mut(key) else { return };
        let own = writers.extract_if(.., |(writer, _)| *writer == client);
        let has_missed = own.filter(|(_, has_missed)| *has_missed).count() > 0;
        if writers.is_empty() {
            tracked.deferred.remove(key);
        }
        if !has_missed {
            return;
        }
        // As in Redis, the key is not tracked after the client's own write.
        let has_read = tracked.forget(client, key);
        drop(tracked);
        if !is_own {
            let key: Arc<[u8]> = key.into();
            if has_read {
                caches.invalidate_reader(client, &key);
            }
            caches.invalidate_broadcast(&[key], |is_selected, _| is_selected == client);
        }
    }

    /// Invalidates changed keys: for the clients that have read an older version, and for the
    /// clients in broadcast mode.
    fn invalidate(&self, caches: &TrackingClients, table: &RawTable, written: Vec<ChangedKey>) {
        let mut invalidated = Vec::new();
        let mut deferred_for = Vec::new();
        let mut tracked = lock(&self.0);
        for ChangedKey { key, is_element } in &written {
            for (writer, has_missed) in tracked.writers(key) {
                *has_missed = true;
                deferred_for.push((*writer, &key[..]));
            }
            if !tracked.readers.contains_key(key) {
                continue;
            }
            // Collections have no versions, so every change invalidates them.
            let version = (!is_element).then(|| table.last_write(key));
            let is_stale = |(reader, seen): &mut CachedVersion| {
                Some(*seen) != version && !deferred_for.contains(&(*reader, key))
            };
            invalidated
                .extend(tracked.remove(key, is_stale).into_iter().map(|reader| (reader, key)));
        }
        drop(tracked);
        invalidated.iter().for_each(|(reader, key)| caches.invalidate_reader(*reader, key));
        let keys: Vec<_> = written.iter().map(|it| Arc::clone(&it.key)).collect();
        caches.invalidate_broadcast(&keys, |client, key| !deferred_for.contains(&(client, key)));
    }

    /// Forgets all keys of this table, and invalidates the entire cache of every tracking client.
    fn forget_all(&self, caches: &TrackingClients) {
        let mut tracked = lock(&self.0);
        *tracked =
            TrackingTable { deferred: take(&mut tracked.deferred), ..TrackingTable::default() };
        drop(tracked);
        caches.invalidate_all();
    }
}

#[derive(Default)]
struct TrackingTable {
    /// For each key the clients that have read it, with the version that each has seen.
    readers: HashMap<Arc<[u8]>, Vec<CachedVersion>>,
    /// For each key, the `NOLOOP` clients that are writing it now. The flag is true if an
    /// invalidation for that client was deferred.
    deferred: HashMap<Arc<[u8]>, Vec<(u64, bool)>>,
    /// The approximate memory of `readers`, in bytes.
    ///
    /// Invariant: it is 0 exactly if `readers` is empty.
    bytes: usize,
    /// Counts `bytes` against the node's memory budget for clients. If the clients exceed the
    /// budget and this account is the largest, all tracked keys are invalidated.
    account: Option<Account>,
}

impl TrackingTable {
    fn writers(&mut self, key: &[u8]) -> &mut [(u64, bool)] {
        self.deferred.get_mut(key).map_or(&mut [], |writers| writers)
    }

    fn forget(&mut self, client: u64, key: &[u8]) -> bool {
        !self.remove(key, |(reader, _)| *reader == client).is_empty()
    }

    /// Removes the readers of a key that satisfy `is_selected`, and returns their ids.
    fn remove(
        &mut self,
        key: &[u8],
        is_selected: impl FnMut(&mut CachedVersion) -> bool,
    ) -> Vec<u64> {
        let Some(readers) = self.readers.get_mut(key) else { return Vec::new() };
        let removed: Vec<u64> =
            readers.extract_if(.., is_selected).map(|(reader, _)| reader).collect();
        self.bytes -= TRACKED_KEY_OVERHEAD * removed.len();
        if readers.is_empty() {
            self.readers.remove(key);
            self.bytes -= TRACKED_KEY_OVERHEAD + key.len();
        }
        debug_assert_eq!(self.readers.is_empty(), self.bytes == 0, "`bytes` covers `readers`");
        removed
    }
}

#[cfg(test)]
mod tests {
    use tombolo_data::encoding::TtlRecord;
    use tombolo_data::time::millis_at;
    use tombolo_node::{Consistency, Node, TableConfig};

    use super::{EventClasses, *};

    #[test]
    fn classes_are_written_as_redis_does() {
        let cases = [
            ("", ""),
            ("KEA", "AKE"),
            ("Kx", "xK"),
            ("EKdtexzhsl$g", "AKE"),
            ("KEmn", "nKEm"),
            ("lzst", "lszt"),
        ];
        for (given, written) in cases {
            let classes = EventClasses::parse(given.as_bytes()).unwrap();
            assert_eq!(classes.letters(), written, "{given}");
            assert_eq!(classes.any(), given.contains(['K', 'E']), "{given}");
        }
        assert_eq!(EventClasses::parse(b"Kq"), None);
    }

    #[tokio::test]
    async fn a_ttl_record_that_returns_after_its_collection_was_freed_is_no_event() {
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
        let config = TableConfig::database(Consistency::Eventual);
        let table = node.raw_table_with("database", config).await.unwrap();
        let now = millis_at(table.read_transaction(|at| at.now()));
        let subject = Subject { key: b"k", aspect: Aspect::Ttl };
        for (deadline, names) in [(now, &[][..]), (now.plus(3_600_000), &[(b'g', "expire")])] {
            let value = TtlRecord { deadline, ..TtlRecord::default() }.to_bytes()[..].into();
            let event = WatchEvent::Insert { key: Arc::default(), value, expires: None };
            let invalidated =
                KeyEndTracker::default().names(&table, &subject.key.into(), subject, &event);
            assert_eq!(invalidated, names);
        }
    }

    #[tokio::test]
    async fn a_second_read_does_not_hide_a_change_that_is_not_reported_yet() {
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
        let table = node.raw_table_with("prices", Default::default()).await.unwrap();
        let caches = TrackingClients::new(node, Arc::default());
        let readers = TrackedKeys::default();
        let [early_client, late_client] = [1, 2];
        table.insert(b"tea", b"old", None).unwrap();
        readers.track_read(&caches, early_client, &table, b"tea");
        table.insert(b"tea", b"new", None).unwrap();
        readers.track_read(&caches, early_client, &table, b"tea");
        readers.track_read(&caches, late_client, &table, b"tea");
        readers.invalidate(
            &caches,
            &table,
            vec![ChangedKey { key: b"tea"[..].into(), is_element: false }],
        );
        // The entry of a client is removed when the client gets its invalidation.
        let tracked = lock(&readers.0);
        let left: Vec<u64> =
            tracked.readers[&b"tea"[..]].iter().map(|(client, _)| *client).collect();
        assert_eq!(left, [late_client]);
    }
}
