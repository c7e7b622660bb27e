//! Watches: streams of the changes of a table's keys, like watches in etcd.
//!
//! Suppose that an application mirrors the table `users` in its own map. It needs the current
//! content, then every later change, and it must never slow the writers down. A [`Watch`] gives it
//! an `Insert` for each existing key, then [`WatchEvent::Current`], and then the changes.
//!
//! # The mechanism
//!
//! The core table appends each change to its *feed*, a bounded buffer in which changes are
//! numbered. A watch notes the feed's position, reads the content in short steps, and continues
//! from that position. So it misses no change, although the content may already reflect some that
//! follow.
//!
//! A watch that keeps up gets its changes from an inbox, which the [hub](super::watch_hub) fills. A
//! watch that falls behind reads the feed itself. If the feed has already discarded changes that
//! the watch needs, the watch emits [`WatchEvent::Reset`] and starts again.
//!
//! The feed describes stored records, and the watch converts them to what readers see:
//!
//! - In a *bag*, a key has several values, called *objects*. Each is stored under a key that
//!   combines the bag's key and the object, and the watch splits that stored key again.
//! - A *counter* is stored as one *shard* for the increments of each node, and the watch reports
//!   the total.
//! - If a key has siblings, the watch applies the conflict policy.
//!
//! # Expiries
//!
//! A value that expires causes no write, so the feed normally learns of it only seconds later, from
//! garbage collection. There are two ways to be prompt: [`RawTable::publish_expiries`] for all
//! watches of a table, and [`Watch::with_prompt_expiry`] for a single watch.
//!
//! # Watched keys
//!
//! A [`KeyWatch`] is a simpler watch on individual keys, which serves two Redis features:
//!
//! - **`WATCH`.** A client watches `balance`, reads it, and sends `MULTI … EXEC`. The [`KeyWatch`]
//!   becomes a condition of the call, and the leader refuses the call if `balance` has changed.
//! - **Blocking commands.** A client runs `BLPOP jobs 0` and finds the list empty. It waits in
//!   [`KeyWatch::arrival`] until an element may have arrived, and then tries again. Every arrival
//!   since the watch began counts, so an element that arrives just before the wait is not missed.
//!
//! Blocked clients that compete for the same elements share a wait queue, and only the first is
//! woken. The queues are in `table/state.rs`. A client may have a *rank*, which orders it in the
//! queue, lowest first. The leader assigns ranks to serve the blocked clients of all nodes in
//! order.

pub use super::watch_hub::Filter;

use super::RawTable;
use super::watch_hub::{FEED_BATCH, InboxStatus, KeyRange, WatchInbox};
use crate::clock::{ClockOffset, monotonic};
use crate::debug_as;
use crate::error::WriteError;
use crate::timeouts::{
    DEADLINE_LATENESS_MILLIS, EXPIRY_BARRIER_TIMEOUT, EXPIRY_CATCH_UP_POLL_INTERVAL,
    EXPIRY_POLL_INTERVAL, MAX_EXPIRY_SLEEP, MAX_KEY_WATCH_BACKOFF, MIN_KEY_WATCH_BACKOFF,
};
use futures_core::Stream;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::future::Future;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::{Bound, ControlFlow};
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tombolo_core::{
    BacklogReader, ChangeKind, EntryRef, Incarnation, KeyChange, Kind, Millis, TableId, TooOld,
    UnknownWord,
};
use tombolo_data::encoding::composite;
use tombolo_data::{
    Announcement, Aspect, CollectionType, ReadSet, Records, Subject, WatchedKeys, stored,
};
use tombolo_io::timer::{self, sleep};
use tombolo_store::OwnedRecord;

/// A new watch reads the table's current content in steps. One step visits at most this many
/// records.
const STEP_RECORDS: usize = 256;

/// A step of reading the table's content also ends after this many bytes of keys and values. The
/// watch keeps copies of them until the client takes the events, so this bounds the memory that a
/// stalled client holds.
const STEP_BYTES: usize = 256 << 10;

/// An event of a `TableWatch`.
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
    /// In a table with Redis collections, a watch of the stored records also gets this event for
    /// each element of a large collection, shortly after that collection was deleted.
    Hidden {
        /// The key.
        key: K,
        /// The value that is now hidden.
        value: V,
    },
    /// A hidden value is visible again, because the node that wrote it is up.
    ///
    /// In a table with Redis collections, a watch of the stored records gets this event only when a
    /// collection has expired. The key is then that of the internal record which stores the
    /// collection's TTL.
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

/// Streams of changes.
impl RawTable {
    /// Watches the keys that match `filter`. The watch emits their current content, then
    /// [`WatchEvent::Current`], and then their changes.
    pub fn watch(&self, filter: Filter) -> Watch {
        Watch::new(self, filter, WatchStart::Content)
    }

    /// Resumes a watch after `cursor`. Pass the same filter as before. If the changes after the
    /// cursor are no longer buffered, or the cursor is from another process, the watch begins with
    /// [`WatchEvent::Reset`].
    pub fn watch_from(&self, filter: Filter, cursor: &Cursor) -> Watch {
        Watch::new(self, filter, WatchStart::After(cursor))
    }

    /// Watches the changes from now on, without the table's content. A [`WatchEvent::Reset`] then
    /// only signals that changes were missed, and is followed by the next changes.
    pub fn watch_changes(&self, filter: Filter) -> Watch {
        Watch::new(self, filter, WatchStart::Now)
    }

    /// Returns a future that reports each expiry to all watches of the table within 50 ms. While it
    /// runs, the table keeps an index of up to 16 MiB of the keys that expire in the next minute.
    /// If the process was suspended, other nodes may have extended TTLs meanwhile, so no expiry is
    /// reported until this node has their writes.
    ///
    /// The future does not keep the node running. It ends when the node stops or the table is
    /// dropped. If the future is dropped earlier, garbage collection reports later expiries, with
    /// its usual delay.
    pub fn publish_expiries(&self) -> impl Future<Output = ()> + Send + use<> {
        let table = self.without_node();
        let strict = Arc::downgrade(&self.node().strict);
        let running = table.access().running().clone();
        let publishing = async move {
            let mut published = table.now();
            loop {
                let deadline = table.next_deadline(Some(&(published, Box::default())));
                let next = [table.peek_core(|table| table.next_expiry()), deadline];
                let is_due = |at| at <= table.clock_offset().to_table(crate::clock::now());
                // The keys of a strict table expire by the time of its last Raft log entry. If a
                // key is due by the clock, send the leader a read barrier, which brings the log's
                // time up to date.
                if table.state.clock.follows_log()
                    && next.into_iter().flatten().any(is_due)
                    && let Some(strict) = strict.upgrade()
                {
                    let _ = Box::pin(strict.request(&table, None, EXPIRY_BARRIER_TIMEOUT)).await;
                }
                published = table.publish_expiries_after(published).await;
                timer::sleep(EXPIRY_POLL_INTERVAL).await;
            }
        };
        async move { _ = running.run_until_cancelled(publishing).await }
    }

    /// Reports the keys that have expired since the time `published` to the watches. Returns the
    /// time up to which expiries are now reported.
    ///
    /// If the process was suspended and may have missed TTL updates, the reports are postponed, and
    /// the result is `published` unchanged.
    async fn publish_expiries_after(&self, published: Millis) -> Millis {
        let mut after =
            (Millis(published.0.saturating_sub(DEADLINE_LATENESS_MILLIS)), Box::default());
        let began = self.now();
        loop {
            // After a short suspension of the process, give the links time to read the TTL updates
            // in their sockets.
            if self.may_lack_ttl_updates(monotonic()) {
                timer::sleep(EXPIRY_POLL_INTERVAL).await;
            }
            self.note_expiry_check();
            let has_more = self.with_writer(|writer| {
                (!writer.table.defers_expiries()).then(|| writer.notify_expiries(&mut after))
            });
            match has_more {
                Some(true) => tokio::task::yield_now().await,
                Some(false) => return began,
                None => return published,
            }
        }
    }

    /// Sets whether evictions and garbage collection say why they delete a key. They do so in extra
    /// changes, called [announcements](Watch::with_announcements), from which the server makes
    /// keyspace notifications. With `true`, an evicted key is reported as `evicted`. Freeing
    /// records that readers no longer see then causes no notification.
    pub fn announce_maintenance(&self, announces: bool) {
        self.with_writer(|writer| writer.keyspace.announce_maintenance(announces));
    }

    /// Returns how often a sync may have skipped writes that watches would have reported. For
    /// example, a peer sets `x` to 1 and then to 2 while this node is cut off. The sync brings only
    /// 2, so no watch sees 1. Takes the table's lock.
    pub fn skips(&self) -> u64 {
        self.peek_core(|table| table.skips())
    }
}

/// Watched keys.
impl RawTable {
    /// Begins to watch keys. Pass the watch to [`RawTable::call`], to have the call refused if one
    /// of them has changed since.
    ///
    /// Every write counts, and so does an expiry, even if the key ends up as it was. In an
    /// `eventual` table, writes that have reached neither this node nor the leader are missed.
    pub fn watch_keys<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> KeyWatch {
        // Collected first, so that the iterator of the caller does not run under the lock.
        let keys = keys.into_iter().collect::<Vec<_>>().into_iter();
        let records = self.records();
        let watched =
            self.with_wait_queues(|table, _| WatchedKeys::new(table, records, keys, self.now()));
        KeyWatch {
            table: self.without_node(),
            watched,
            waiter: None,
            queue: queue_id(&[]),
            rank: None,
            retry_delay: MIN_KEY_WATCH_BACKOFF,
        }
    }
}

/// A stream of the changes of a table's keys. Returned by [`RawTable::watch`].
///
/// The watch implements [`Stream`]. It does not keep the node running, and ends when the node stops
/// or the table is dropped.
pub struct Watch {
    span: KeyRange,
    table: RawTable,
    inbox: Arc<WatchInbox>,
    /// Number of the last change that was read from the inbox or the feed.
    read: u64,
    /// Number of the last change that was converted to an event, or left out. The changes after it,
    /// up to `read`, are in `changes`.
    emitted: u64,

    layout: RecordLayout,
    /// Events that are ready to be emitted.
    ready: VecDeque<WatchEvent>,
    /// True if the watch emits the table's content before the changes.
    emits_content: bool,
    emits_announcements: bool,
    /// The id under which the table keeps this watch's unread changes, stripped of their values.
    /// `Some` only after [`Watch::without_payloads`].
    backlog: Option<BacklogReader>,
    /// The position in the table's content. `None` once all of the content has been read.
    content: Option<ContentReader>,
    /// Changes that were read, and will be converted to events once `ready` is empty.
    changes: VecDeque<Arc<KeyChange>>,
    /// The expiry times of the emitted values, so that the watch can emit a delete the moment that
    /// one expires. `Some` only after [`Watch::with_prompt_expiry`].
    deadlines: Option<Deadlines>,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
}

debug_as!(Watch, watch, span: watch.span);

/// How the keys and values of the application map to stored records. This differs in a bag, where a
/// key has several values, called *objects*.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordLayout {
    Values,
    /// A bag, in which a key has several values. Each stored key consists of the application's key
    /// and one value.
    Objects,
    /// A bag that identifies each object by one of its fields, the *secondary key*. Each stored key
    /// consists of the bag's key and that field, and the stored value is the entire object.
    Versions,
}

/// Position at which a watch begins.
enum WatchStart<'c> {
    /// Begin with the current content of the table.
    Content,
    /// Begin with the next change.
    Now,
    /// Begin with the first change after a cursor.
    After(&'c Cursor),
}

/// Result of checking for new changes.
enum FetchResult {
    Progress,
    Idle,
    TooOld,
}

impl Watch {
    fn new(raw: &RawTable, filter: Filter, start: WatchStart<'_>) -> Watch {
        let engine = raw.engine();
        let layout = match (raw.kind(), raw.has_secondary_key()) {
            (Kind::Bag, false) => RecordLayout::Objects,
            (Kind::Bag, true) => RecordLayout::Versions,
            _ => RecordLayout::Values,
        };
        let span = KeyRange::new(filter, layout != RecordLayout::Values);
        let table = raw.without_node();
        let inbox = table.hub().register(&table, &span, engine.runtime());
        let mut watch = Watch {
            table,
            inbox,
            read: 0,
            emitted: 0,
            span,
            layout,
            ready: VecDeque::new(),
            emits_content: !matches!(start, WatchStart::Now),
            emits_announcements: false,
            backlog: None,
            content: None,
            changes: VecDeque::new(),
            deadlines: None,
            ended: Box::pin(raw.access().running().clone().cancelled_owned()),
        };
        match start {
            WatchStart::Content | WatchStart::Now => watch.begin(),
            WatchStart::After(cursor) if watch.try_resume_from(cursor) => {}
            // The cursor is unusable. The reset tells the application to discard its copy of the
            // table.
            WatchStart::After(_) => watch.reset(),
        }
        watch
    }

    /// Makes the watch emit [`WatchEvent::Delete`] at the moment a value expires, instead of
    /// seconds later. This applies to the values that the watch emits from now on. The watch keeps
    /// a copy of each such value that has an expiry time.
    #[must_use]
    pub fn with_prompt_expiry(mut self) -> Watch {
        self.deadlines.get_or_insert_with(Deadlines::new);
        self
    }

    /// Makes the watch also emit *announcements*. An announcement is a change of the special record
    /// [`Announcement::RECORD`], by which a transaction says what it has done to a key. The server
    /// turns announcements into keyspace notifications.
    ///
    /// Two kinds of event on that record have a special meaning:
    ///
    /// - [`WatchEvent::Shown`] says that the next change is an expiry, and not a write of the
    ///   transaction.
    /// - [`WatchEvent::Hidden`] carries the announcements of hash fields that have expired. The
    ///   watch omits the deletes of those fields.
    #[must_use]
    pub fn with_announcements(mut self) -> Watch {
        self.emits_announcements = true;
        self
    }

    /// Allows the watch to emit changes without their values, and with long names of fields or
    /// elements cut short. Unread changes then take little memory, so neither a large value nor a
    /// large transaction overflows the buffer and causes a [`WatchEvent::Reset`]. This is for
    /// applications that only need to know which keys have changed, and how.
    ///
    /// The table keeps a backlog of up to 64 MiB of unread changes for the watch, plus one
    /// transaction of any size. Dropping such a watch takes the table's lock.
    #[must_use]
    pub fn without_payloads(mut self) -> Watch {
        let Watch { backlog, table, read, .. } = &mut self;
        backlog.get_or_insert_with(|| {
            table.peek_core(|table| table.add_backlog_reader(*read, Subject::strip_payload))
        });
        self
    }

    /// Returns the next event, or `None` once the node has ended or the table was dropped.
    ///
    /// # Cancel safety
    ///
    /// A dropped call takes nothing out of the stream.
    pub async fn next(&mut self) -> Option<WatchEvent> {
        std::future::poll_fn(|context| self.poll(context)).await
    }

    /// Polls for the next event, and returns `Pending` only if every change so far has been
    /// emitted. In contrast, [`Watch::next`] gets a change a moment after its write, because
    /// another task delivers it.
    pub fn poll_latest(&mut self, context: &mut Context<'_>) -> Poll<Option<WatchEvent>> {
        if let Poll::Ready(event) = self.poll(context) {
            return Poll::Ready(event);
        }
        // Read the feed directly, instead of waiting for the inbox. First advance `read` past the
        // changes of keys outside the filter. The feed may already have discarded those, and
        // reading from before them would cause a needless reset.
        self.read = self.table.hub().delivered_up_to(&self.inbox, self.read);
        self.inbox.fall_behind();
        self.poll(context)
    }

    /// Returns the position after the events that were emitted so far, for
    /// [`RawTable::watch_from`]. The position also advances past changes that the filter leaves
    /// out.
    ///
    /// Before the first [`WatchEvent::Current`], the cursor stands for the beginning. A watch that
    /// resumes from such a cursor begins with [`WatchEvent::Reset`].
    pub fn cursor(&self) -> Cursor {
        let number =
            (self.content.is_none() && self.ready.is_empty()).then(|| self.delivered_up_to());
        Cursor { process: self.table.me(), table: self.table.id(), number }
    }

    /// Returns an upper bound on the number of events that the watch has yet to emit for the
    /// changes made so far. Takes the table's lock.
    pub fn pending_events(&self) -> u64 {
        self.table.start_feed().saturating_sub(self.delivered_up_to()) + self.ready.len() as u64
    }

    /// Returns the bytes of the keys and values that the watch has buffered and not yet emitted.
    pub fn buffered_bytes(&self) -> usize {
        let ready = self.ready.iter().map(|event| match event {
            WatchEvent::Insert { key, value, .. } => key.len() + value.len(),
            // Only the inserts of the initial content pile up in `ready`, so ignore other events.
            _ => 0,
        });
        let changes = self.changes.iter().map(|it| it.key.len() + it.value.len());
        ready.chain(changes).sum::<usize>() + self.inbox.buffered_bytes()
    }

    /// Returns the number of the change up to which the watch has emitted everything that matches
    /// its filter.
    fn delivered_up_to(&self) -> u64 {
        if !self.changes.is_empty() {
            // The changes that were read but not emitted must be repeated after the cursor.
            return self.emitted;
        }
        self.table.hub().delivered_up_to(&self.inbox, self.read)
    }

    /// Positions the watch after `cursor`. Returns false if changes would be missed.
    fn try_resume_from(&mut self, cursor: &Cursor) -> bool {
        let mine = cursor.process == self.table.me() && cursor.table == self.table.id();
        // A cursor that was taken while the watch still emitted the table's initial content has no
        // number, and cannot be resumed.
        let Some(number) = cursor.number.filter(|_| mine) else { return false };
        self.read = number;
        self.emitted = number;
        // A read of zero changes fails if the feed has dropped changes after the cursor.
        self.table.changes_since(number, 0).is_ok()
    }

    /// Starts at the feed's current position, with the table's content first if the watch emits it.
    fn begin(&mut self) {
        self.changes.clear();
        self.deadlines.iter_mut().for_each(Deadlines::clear);
        self.inbox.discard();
        // Note the feed's position before reading the content, so that no change is missed.
        self.read = self.table.start_feed();
        self.emitted = self.read;
        self.content = self.emits_content.then(ContentReader::default);
    }

    fn reset(&mut self) {
        self.ready.clear();
        self.ready.push_back(WatchEvent::Reset);
        self.begin();
    }

    /// Polls for the next event, as [`Watch::next`] awaits it.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<WatchEvent>> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Poll::Ready(Some(event));
            }
            if self.content.is_some() {
                self.read_content();
                if self.ready.is_empty() {
                    // The filter let nothing through in this step. Yield, so that other tasks can
                    // run while a large table is read.
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                continue;
            }
            if let Some(mut change) = self.changes.pop_front() {
                let mut last = change.number;
                // Setting or deleting a counter also deletes its shards, the records with each
                // node's increments. Combine those changes into one event.
                while let Some(next) = self.changes.front()
                    && is_one_write(&change, next)
                    && let Some(next) = self.changes.pop_front()
                {
                    last = next.number;
                    if counter_key(&next.key).is_none() {
                        change = next;
                    }
                }
                self.emitted = last;
                let is_announcement =
                    *change.key == *Announcement::RECORD && self.table.rules().has_collections;
                let is_omitted =
                    if self.emits_announcements { change.is_announced } else { is_announcement };
                if is_omitted || is_invisible_counter_change(&self.table, &change) {
                    continue;
                }
                let offset = self.table.clock_offset();
                // `counter_event` would report the counter's current total, which hides an expiry
                // if the counter has been created again since. Keyspace notifications need the
                // expiry, so report it as a delete. The write that recreated the counter is
                // announced separately.
                let has_expired = self.emits_announcements && is_expiry(&self.table, &change);
                let counter_event =
                    (!has_expired).then(|| counter_event(&self.table, &change, offset));
                let event = (counter_event.flatten())
                    .unwrap_or_else(|| event_of(&self.table, &change, self.layout, offset));
                let record = counter_key(&change.key).unwrap_or(&change.key);
                self.ready.extend(track_expiry(&mut self.deadlines, record, event, offset));
                continue;
            }
            // The task that passes changes to this watch stops when the node or the table ends. The
            // remaining changes must then be read from the feed.
            let is_over = self.ended.as_mut().poll(context).is_ready();
            if is_over {
                self.inbox.fall_behind();
            }
            match self.fetch_changes(context, is_over) {
                FetchResult::Progress => {}
                FetchResult::Idle if is_over => return Poll::Ready(None),
                FetchResult::Idle => return self.poll_expired(context).map(Some),
                FetchResult::TooOld => self.reset(),
            }
        }
    }

    fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<WatchEvent> {
        let Watch { deadlines: Some(deadlines), table, .. } = self else { return Poll::Pending };
        let shows = |record: &[u8]| table.get_record(record).is_some();
        deadlines.next_due(context, table, shows).map_or(Poll::Pending, Poll::Ready)
    }

    fn read_content(&mut self) {
        let Watch { content, table, span, ready, layout, deadlines, .. } = self;
        let Some(reading) = content else { return };
        let offset = table.clock_offset();
        let all = reading.step(table, span, |record, entry| {
            if let Some(value) = entry.value {
                let (key, value) = user_key_and_value(&record.into(), value.into(), *layout);
                let expires = entry.expires.map(|at| offset.shown(at));
                let event = WatchEvent::Insert { key, value, expires };
                ready.extend(track_expiry(deadlines, record, event, offset));
            }
        });
        if all {
            *content = None;
            // From here on the watch continues with the changes.
            ready.push_back(WatchEvent::Current);
        }
    }

    /// Fetches changes from the watch's own queue (its *inbox*), or directly from the feed if the
    /// inbox has missed some. `is_over` is true if no further changes will come.
    fn fetch_changes(&mut self, context: &Context<'_>, is_over: bool) -> FetchResult {
        match self.inbox.take(context) {
            InboxStatus::Empty => return FetchResult::Idle,
            InboxStatus::Changes(found) => {
                self.read = found.back().map_or(self.read, |change| change.number);
                self.changes.extend(found);
                // The table keeps unread changes for this watch (the backlog). A read of zero
                // changes tells the table how far the watch has come through its inbox, so that the
                // table can free those changes.
                if self.backlog.is_some() {
                    let _ = self.read_feed(0);
                }
            }
            InboxStatus::Behind => {
                let Ok(found) = self.read_feed(FEED_BATCH) else { return FetchResult::TooOld };
                if is_over && found.is_empty() {
                    return FetchResult::Idle;
                }
                self.read = found.last().map_or(self.read, |change| change.number);
                // Unlike the inbox, the feed has the changes of all keys.
                self.changes.extend(found.into_iter().filter(|change| self.span.has(&change.key)));
                self.table.hub().join(&self.inbox, self.read);
            }
        }
        FetchResult::Progress
    }

    /// Returns at most `limit` of the changes that follow `read`.
    fn read_feed(&self, limit: usize) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        let Some(reader) = self.backlog else { return self.table.changes_since(self.read, limit) };
        self.table.peek_core(|table| table.changes_with_backlog(reader, self.read, limit))
    }
}

impl Stream for Watch {
    type Item = WatchEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<WatchEvent>> {
        self.poll(context)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.table.hub().remove(&self.span, &self.inbox);
        if let Some(reader) = self.backlog {
            self.table.peek_core(|table| table.remove_backlog_reader(reader));
        }
        self.table.hub().free_unused_feed(&self.table);
    }
}

/// Passes `event` through [`Deadlines::track_expiry`] if the watch emits its own deletes for
/// expired values ([`Watch::with_prompt_expiry`]). Otherwise returns `event` unchanged.
fn track_expiry(
    deadlines: &mut Option<Deadlines>,
    record: &[u8],
    event: WatchEvent,
    offset: ClockOffset,
) -> Option<WatchEvent> {
    match deadlines {
        Some(deadlines) => deadlines.track_expiry(record, event, offset),
        None => Some(event),
    }
}

/// Converts a change into the event that the watch emits.
fn event_of(
    table: &RawTable,
    change: &KeyChange,
    layout: RecordLayout,
    offset: ClockOffset,
) -> WatchEvent {
    let mut seen = Some((Arc::clone(&change.value), change.expires));
    if change.contested {
        // The key has siblings. Apply the conflict policy here, where a slow conflict function
        // delays only this watch.
        seen = table.records().read(
            &change.key,
            || table.now(),
            |entry| entry.and_then(|entry| Some((entry.value?.into(), entry.expires))),
        );
    }
    let Some((value, expires)) = seen else {
        let (key, value) = user_key_and_value(&change.key, Arc::clone(&change.value), layout);
        return WatchEvent::Delete { key, value, expires: None };
    };
    let (key, value) = user_key_and_value(&change.key, value, layout);
    let expires = expires.map(|at| offset.shown(at));
    match change.kind {
        ChangeKind::Insert => WatchEvent::Insert { key, value, expires },
        ChangeKind::Update => WatchEvent::Update { key, value, expires },
        ChangeKind::Shown => WatchEvent::Shown { key, value, expires },
        ChangeKind::Conflict => WatchEvent::Conflict { key, value, expires },
        ChangeKind::Delete => WatchEvent::Delete { key, value, expires },
        ChangeKind::Hidden => WatchEvent::Hidden { key, value },
    }
}

fn is_expiry(table: &RawTable, change: &KeyChange) -> bool {
    change.kind == ChangeKind::Delete && change.expires.is_some_and(|at| at <= table.now())
}

/// Returns the event for a change of a counter, with the counter's current total. Returns `None`
/// for other changes.
///
/// A counter is stored as a base value, plus one *shard* for the increments of each node.
fn counter_event(table: &RawTable, change: &KeyChange, offset: ClockOffset) -> Option<WatchEvent> {
    let increments_of = counter_key(&change.key);
    let key = increments_of.unwrap_or(&change.key);
    let shards = table.records().collection(key, table.now());
    let shards = shards.filter(|found| found.of() == Some(CollectionType::Counter));
    // A change of a shard yields an event even if the counter no longer exists.
    if shards.is_none() && increments_of.is_none() {
        return None;
    }
    let found = table.get_record(key);
    let entry = found.as_ref().map(OwnedRecord::entry);
    let expires = entry.and_then(|entry| entry.expires).map(|at| offset.shown(at));
    // The counter is new if this is its only shard, and it has no base value.
    let is_new = change.kind == ChangeKind::Insert
        && shards.is_some_and(|shards| shards.count() == 1)
        && table.records().get(key, || table.now()).is_none();
    let key = key.into();
    Some(match entry.and_then(|entry| entry.value).map(Arc::from) {
        Some(value) if is_new => WatchEvent::Insert { key, value, expires },
        Some(value) => WatchEvent::Update { key, value, expires },
        None => WatchEvent::Delete { key, value: Arc::default(), expires: None },
    })
}

/// Returns true if two consecutive changes belong to one write of a counter: one change sets or
/// deletes the counter, and the other deletes one of its shards, the records with each node's
/// increments.
fn is_one_write(first: &KeyChange, next: &KeyChange) -> bool {
    let deletes_shard_of = |change: &KeyChange, key: &[u8]| {
        change.kind == ChangeKind::Delete && counter_key(&change.key) == Some(key)
    };
    deletes_shard_of(next, &first.key)
        || next.kind == ChangeKind::Delete && deletes_shard_of(first, &next.key)
}

/// Returns true if `change` affects a shard of a counter, but not the total that readers see. A
/// *shard* is a record with the increments of one node. There are two such changes:
///
/// - garbage collection compacts shards;
/// - a shard is deleted whose increments had already been reset.
fn is_invisible_counter_change(table: &RawTable, change: &KeyChange) -> bool {
    let Some(key) = counter_key(&change.key) else { return false };
    let subject = Subject::of(&change.key);
    let is_delete = change.kind == ChangeKind::Delete;
    if subject.is_compaction(&change.value) {
        // To combine the shards of ended processes, garbage collection first rewrites each as
        // *frozen*, which means final, and later deletes it. Neither changes the total. But two
        // other changes of a frozen shard do: its insert on a node that never had the shard, and
        // its delete when the entire counter expires.
        return change.kind == ChangeKind::Update || is_delete && table.get_record(key).is_some();
    }
    is_delete && subject.is_removal(&change.value)
}

/// Returns the key of a counter if `record` is one of its shards, which store the increments of
/// each node.
fn counter_key(record: &[u8]) -> Option<&[u8]> {
    let Subject { key, aspect } = Subject::of(record);
    matches!(aspect, Aspect::Increments(CollectionType::Counter, _)).then_some(key)
}

/// Returns the key and value as the application knows them. In a bag, the stored key combines the
/// application's key with one of its values, so it is split again.
fn user_key_and_value(
    key: &Arc<[u8]>,
    value: Arc<[u8]>,
    layout: RecordLayout,
) -> (Arc<[u8]>, Arc<[u8]>) {
    if layout == RecordLayout::Values {
        return (Arc::clone(key), value);
    }
    match composite::decode(key) {
        Some((key, object)) if layout == RecordLayout::Objects => (key[..].into(), object.into()),
        Some((key, _)) => (key[..].into(), value),
        None => (Arc::clone(key), value),
    }
}

/// A position in the changes of a table on one node, from
/// `TableWatch::cursor`. It is valid until the node's process ends.
///
/// You can store a cursor as a string. `Table::watch_from` resumes from
/// it without a gap, if the later changes are still buffered.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Cursor {
    process: Incarnation,
    table: TableId,
    /// Number of the last change. `None` until the watch has emitted the entire content.
    number: Option<u64>,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}", self.process.0, self.table.0)?;
        self.number.iter().try_for_each(|number| write!(f, "-{number}"))
    }
}

impl FromStr for Cursor {
    type Err = UnknownWord;

    fn from_str(text: &str) -> Result<Cursor, UnknownWord> {
        let parse = || {
            let mut parts = text.splitn(3, '-');
            let process = Incarnation(u64::from_str_radix(parts.next()?, 16).ok()?);
            let table = TableId(u64::from_str_radix(parts.next()?, 16).ok()?);
            let number = parts.next().map(str::parse).transpose().ok()?;
            Some(Cursor { process, table, number })
        };
        parse().ok_or_else(|| {
            let known = "use the text of a cursor that a watch has returned".to_owned();
            UnknownWord { word: text.to_owned(), what: "cursor of a watch", known }
        })
    }
}

/// Numbers of records and bytes that the current step has read.
#[derive(Default)]
struct StepBudget {
    records: usize,
    bytes: usize,
}

impl StepBudget {
    /// Counts a record. Breaks if the step has read enough.
    fn count(&mut self, key: &[u8], entry: EntryRef<'_>) -> ControlFlow<()> {
        self.records += 1;
        self.bytes += key.len() + entry.value.map_or(0, <[u8]>::len);
        let has_budget = self.records < STEP_RECORDS && self.bytes < STEP_BYTES;
        if has_budget { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

/// Reads the content of a table for a watch, in bounded steps.
#[derive(Default)]
struct ContentReader {
    at: ContentPosition,
}

#[derive(Default)]
enum ContentPosition {
    #[default]
    Start,
    /// Continue after this key, in a table that keeps its keys sorted.
    After(Vec<u8>),
    /// Continue at this scan cursor.
    Cursor(tombolo_core::WalkCursor),
}

impl ContentReader {
    /// Calls `visit` with the next records that lie in `span`. A step may read many records and
    /// visit none. Returns true once everything has been read.
    fn step(
        &mut self,
        table: &RawTable,
        span: &KeyRange,
        mut visit: impl FnMut(&[u8], EntryRef<'_>),
    ) -> bool {
        // A watch of one key must not scan the entire table.
        let next = if let Some(only) = span.only() {
            table.read_entry(only, |entry| entry.into_iter().for_each(|e| visit(only, e)));
            let elements = stored::elements(table.records(), only, table.now());
            elements.iter().for_each(|(record, entry)| visit(record, entry.as_ref()));
            None
        } else if table.records().ordered().is_some() {
            self.range(table, span, &mut visit)
        } else {
            self.scan(table, span, &mut visit)
        };
        let Some(at) = next else { return true };
        self.at = at;
        false
    }

    fn range(
        &self,
        table: &RawTable,
        span: &KeyRange,
        visit: &mut impl FnMut(&[u8], EntryRef<'_>),
    ) -> Option<ContentPosition> {
        let from = match &self.at {
            ContentPosition::After(key) => Bound::Excluded(&key[..]),
            _ => Bound::Included(&span.from[..]),
        };
        let to = span.to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut read = StepBudget::default();
        let mut last = None;
        table.records().ordered()?.range(from, to, table.now(), |key, entry| {
            visit(key, entry);
            if read.count(key, entry).is_continue() {
                return ControlFlow::Continue(());
            }
            // The next step continues after this key, even if it is deleted by then.
            last = Some(ContentPosition::After(key.to_vec()));
            ControlFlow::Break(())
        });
        last
    }

    fn scan(
        &self,
        table: &RawTable,
        span: &KeyRange,
        visit: &mut impl FnMut(&[u8], EntryRef<'_>),
    ) -> Option<ContentPosition> {
        let from = if let ContentPosition::Cursor(cursor) = &self.at {
            cursor
        } else {
            &tombolo_core::WalkCursor::START
        };
        // A hashed table has no key order, so any range requires a scan of the entire table.
        let mut read = StepBudget::default();
        let next = table.records().resume(from, table.now(), |key, entry| {
            if span.has(key) {
                table.visit_merging_counters(key, entry, &mut *visit);
            }
            read.count(key, entry)
        });
        next.map(ContentPosition::Cursor)
    }
}

/// The key and the value of the delete event to emit at an expiry.
struct PendingDelete {
    key: Arc<[u8]>,
    value: Arc<[u8]>,
}

/// The expiries of the values that a watch has emitted, so that the watch can emit their deletes on
/// time. The times are kept as the table stores them, and not as users see them. In a strict table
/// the two differ by an offset, which may change.
struct Deadlines {
    /// For each record, its expiry time and the delete event to emit at that time. The event is
    /// `None` once it was emitted.
    by_key: HashMap<Arc<[u8]>, (Millis, Option<PendingDelete>)>,
    /// The same records in the order of their expiry. A record leaves this set when it is due.
    by_time: BTreeSet<(Millis, Arc<[u8]>)>,
    timer: Pin<Box<Sleep>>,
}

impl Deadlines {
    fn new() -> Deadlines {
        let timer = Box::pin(sleep(MAX_EXPIRY_SLEEP));
        Deadlines { by_key: HashMap::new(), by_time: BTreeSet::new(), timer }
    }

    fn clear(&mut self) {
        self.by_key.clear();
        self.by_time.clear();
    }

    /// Records the expiry that `event` gives to `record`, and returns the event to emit. `offset`
    /// converts the event's expiry time back to the time that the table stores.
    ///
    /// The watch may already have emitted a delete because the record expired. A further delete is
    /// then a duplicate, and `None` is returned. An update becomes an insert, because the
    /// application has removed the key.
    fn track_expiry(
        &mut self,
        record: &[u8],
        event: WatchEvent,
        offset: ClockOffset,
    ) -> Option<WatchEvent> {
        let mut has_ended = false;
        if let Some((record, (at, end))) = self.by_key.remove_entry(record) {
            self.by_time.remove(&(at, record));
            has_ended = end.is_none();
        }
        if let WatchEvent::Insert { key, value, expires: Some(at) }
        | WatchEvent::Update { key, value, expires: Some(at) }
        | WatchEvent::Shown { key, value, expires: Some(at) }
        | WatchEvent::Conflict { key, value, expires: Some(at) } = event.clone()
        {
            let due = offset.stored(at);
            let record: Arc<[u8]> = record.into();
            self.by_time.insert((due, Arc::clone(&record)));
            self.by_key.insert(record, (due, Some(PendingDelete { key, value })));
        }
        match event {
            WatchEvent::Delete { .. } | WatchEvent::Hidden { .. } if has_ended => None,
            WatchEvent::Update { key, value, expires } if has_ended => {
                Some(WatchEvent::Insert { key, value, expires })
            }
            event => Some(event),
        }
    }

    /// Returns the delete event of a value that has expired, or schedules a wake-up for the next
    /// expiry.
    ///
    /// `shows` must return true if readers still see a value in the record. No delete is emitted
    /// then: the TTL was extended, and the event for that change has not reached the watch yet.
    fn next_due(
        &mut self,
        context: &mut Context<'_>,
        table: &RawTable,
        shows: impl Fn(&[u8]) -> bool,
    ) -> Option<WatchEvent> {
        loop {
            let (at, _) = self.by_time.first()?;
            let mut left = Duration::from_millis(at.since(table.now()));
            if left.is_zero() && table.may_lack_ttl_updates(monotonic()) {
                left = EXPIRY_CATCH_UP_POLL_INTERVAL;
            }
            if !left.is_zero() {
                self.timer.as_mut().reset(Instant::now() + left.min(MAX_EXPIRY_SLEEP));
                if self.timer.as_mut().poll(context).is_pending() {
                    return None;
                }
                continue;
            }
            let (due, record) = self.by_time.pop_first()?;
            if !shows(&record) {
                let PendingDelete { key, value } = self.by_key.get_mut(&record)?.1.take()?;
                let expires = Some(table.clock_offset().shown(due));
                return Some(WatchEvent::Delete { key, value, expires });
            }
        }
    }
}

/// Decodes the key and the value of an event. `of_value` receives the stored key and value.
pub fn decode_event<K, V, E>(
    event: WatchEvent,
    of_key: impl Fn(&[u8]) -> Result<K, E>,
    of_value: impl Fn(&[u8], &[u8]) -> Result<V, E>,
) -> Result<WatchEvent<K, V>, E> {
    Ok(match event {
        WatchEvent::Insert { key, value, expires } => {
            WatchEvent::Insert { key: of_key(&key)?, value: of_value(&key, &value)?, expires }
        }
        WatchEvent::Update { key, value, expires } => {
            WatchEvent::Update { key: of_key(&key)?, value: of_value(&key, &value)?, expires }
        }
        WatchEvent::Shown { key, value, expires } => {
            WatchEvent::Shown { key: of_key(&key)?, value: of_value(&key, &value)?, expires }
        }
        WatchEvent::Conflict { key, value, expires } => {
            WatchEvent::Conflict { key: of_key(&key)?, value: of_value(&key, &value)?, expires }
        }
        WatchEvent::Delete { key, value, expires } => {
            WatchEvent::Delete { key: of_key(&key)?, value: of_value(&key, &value)?, expires }
        }
        WatchEvent::Hidden { key, value } => {
            WatchEvent::Hidden { key: of_key(&key)?, value: of_value(&key, &value)? }
        }
        WatchEvent::Reset => WatchEvent::Reset,
        WatchEvent::Current => WatchEvent::Current,
    })
}

/// Some keys of a table, watched for changes as with WATCH in Redis. Returned by
/// [`RawTable::watch_keys`].
///
/// Its methods and its drop take the table's lock for a moment. So do not use it inside a
/// transaction of the same table.
pub struct KeyWatch {
    table: RawTable,
    watched: WatchedKeys,
    /// The client's entry in the wait queues of its keys. `None` until it has first waited.
    waiter: Option<Arc<Notify>>,
    /// Identifies the wait queue that the client joins at each of its keys. A key can have several
    /// queues, for example one for each consumer group of a stream.
    queue: u64,
    /// Orders the client in its wait queues, lowest first. With `None`, the client joins at the
    /// end.
    rank: Option<u64>,
    /// The current backoff of [`KeyWatch::next_attempt`].
    retry_delay: Duration,
}

debug_as!(KeyWatch, watch, is_queued: watch.waiter.is_some());

fn queue_id(name: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(name)
}

impl KeyWatch {
    /// Chooses the queue in which the watch will wait for new elements. Only the first watch of
    /// each queue is woken. Clients that compete for the same elements use the same name, such as
    /// that of their consumer group. The default is the empty name. With `None`, the watch gets a
    /// queue of its own, and so is woken by every arrival.
    ///
    /// # Panics
    ///
    /// If the watch has already waited.
    #[must_use]
    pub fn in_queue(mut self, name: Option<&[u8]>) -> KeyWatch {
        assert!(self.waiter.is_none(), "the watch is in a wait queue already");
        self.queue = name.map_or_else(tombolo_io::random, queue_id);
        self
    }

    /// Gives the watch a rank: its position among the blocked clients of all nodes, as assigned by
    /// the leader. Call this before the watch first waits, because it has no effect afterwards.
    ///
    /// The watch waits ahead of those with a higher rank. It is woken not only when an element
    /// arrives, but also when one is taken. The client that took it may have been ahead in the
    /// order, on another node, so that it is now this watch's turn.
    pub fn set_rank(&mut self, rank: u64) {
        self.rank = Some(rank);
    }

    /// Chooses the wait queue for a client that takes over a stream's entries from other consumers,
    /// once an entry has been pending for `min_idle` milliseconds. Call this instead of
    /// [`KeyWatch::in_queue`].
    ///
    /// These clients have a separate queue for each `name`, sorted by `min_idle`. The first watch,
    /// which has the lowest `min_idle`, is woken when an element arrives, and also when another
    /// client takes one.
    ///
    /// # Panics
    ///
    /// If the watch has already waited.
    #[must_use]
    pub fn in_idle_queue(mut self, name: &[u8], min_idle: u64) -> KeyWatch {
        assert!(self.waiter.is_none(), "the watch is in a wait queue already");
        self.queue = !queue_id(name);
        self.rank = Some(min_idle);
        self
    }

    /// Joins the wait queues, unless the watch has already done so. Returns true if the watch is
    /// the first in the queue of at least one key.
    pub fn is_first(&mut self) -> bool {
        let waiter = self.waiter.take().unwrap_or_else(|| self.join());
        let waiter = &*self.waiter.insert(waiter);
        self.table.with_wait_queues(|_, queues| {
            self.watched.keys().any(|key| queues.is_first(key, self.queue, waiter))
        })
    }

    /// Returns true if this node knows that one of the keys has changed or expired.
    pub fn has_changed(&self) -> bool {
        self.condition().is_none()
    }

    /// Checks that none of the watched keys has an unresolved conflict, so that a write may depend
    /// on their values. [`RawTable::call`] does this for the watches that it is given.
    ///
    /// # Errors
    ///
    /// [`WriteError::Unresolved`] if a key has concurrent values, and the policy does not decide.
    pub fn check_decided(&self) -> Result<(), WriteError> {
        if self.table.rules().has_function {
            for key in self.watched.keys() {
                if let Some(siblings) = self.table.records().conflict(key, self.table.now()) {
                    self.table.records().decide(key, &siblings)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the state of the keys that the leader must find unchanged. Returns `None` if this
    /// node already knows of a change.
    pub(crate) fn condition(&self) -> Option<ReadSet> {
        let records = self.table.records();
        self.table
            .with_wait_queues(|table, _| self.watched.condition(table, records, self.table.now()))
    }

    /// Waits until something may have arrived under one of the keys: a value, or an element of a
    /// collection. It also returns if a stream may have lost a consumer group, or if the table is
    /// dropped. An arrival since the watch began, or since the previous call, counts too.
    ///
    /// Of the watches in one [queue](KeyWatch::in_queue) of a key, only the first is woken. The
    /// next one is woken when the first is dropped.
    ///
    /// # Cancel safety
    ///
    /// A dropped call misses no arrival, and the watch keeps its position in the queue.
    pub async fn arrival(&mut self) {
        let waiter = self.waiter.take().unwrap_or_else(|| self.join());
        let waiter = self.waiter.insert(waiter);
        self.table.access().running().run_until_cancelled(waiter.notified()).await;
    }

    /// Joins the wait queue of each key, and returns the `Notify` through which the watch is woken.
    fn join(&self) -> Arc<Notify> {
        let waiter = Arc::new(Notify::new());
        let watched = &self.watched;
        self.table.with_wait_queues(|table, queues| {
            watched.keys().for_each(|key| queues.join(key, self.queue, self.rank, &waiter));
            // Wake the watch at once if a key has changed between the start of the watch and now.
            // Any change counts, and not only a new element, because a blocked client must also
            // learn that its consumer group was deleted.
            if watched.has_arrivals(table)
                || !watched.is_unchanged(self.table.records(), self.table.now())
            {
                waiter.notify_one();
            }
        });
        waiter
    }

    /// Waits until a blocking command, such as `BLPOP`, should try again after it has found
    /// nothing.
    ///
    /// Normally that is when the next element [arrives](KeyWatch::arrival). But the attempt may
    /// have failed although this node already has the element, and then no further arrival may
    /// follow. Pass `is_here = true` in that case, and the wait also ends after a short backoff.
    ///
    /// This happens if the leader of an `eventual` table does not have the element yet. It also
    /// happens during a large sync, while the table holds back the entries of a stream.
    ///
    /// # Cancel safety
    ///
    /// A dropped call misses no arrival, and the watch keeps its position in the queue.
    pub async fn next_attempt(&mut self, is_here: bool) {
        if !is_here {
            return self.arrival().await;
        }
        let retry_delay = self.retry_delay;
        if timer::timeout(retry_delay, self.arrival()).await.is_err() {
            self.retry_delay = MAX_KEY_WATCH_BACKOFF.min(2 * retry_delay);
        }
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        let watched = &self.watched;
        self.table.with_wait_queues(|table, queues| {
            watched.end(table);
            if let Some(waiter) = &self.waiter {
                watched.keys().for_each(|key| queues.leave(key, self.queue, waiter));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_round_trips_through_text() {
        for number in [None, Some(0), Some(u64::MAX)] {
            let cursor = Cursor { process: Incarnation(u64::MAX), table: TableId(1), number };
            assert_eq!(cursor.to_string().parse(), Ok(cursor));
        }
        for wrong in ["", "1", "x-1", "1-x", "1-1-", "1-1--1", "1-1-x", "1-1-1-1"] {
            assert_eq!(wrong.parse::<Cursor>().unwrap_err().word, wrong);
        }
    }
}
