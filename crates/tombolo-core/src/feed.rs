//! The change feed: a numbered log of the changes that readers of a table can see.
//!
//! Watchers, keyspace notifications and client-side caching all read this feed. For example,
//! `SET k 1`, `SET k 2` and `DEL k` publish an `Insert`, an `Update` and a `Delete` with
//! consecutive numbers. A watcher remembers the last number that it has read. If it falls too far
//! behind, it gets [`TooOld`] and starts over from the table's content.
//!
//! Most changes follow directly from a write ([`Feed::on_change`]). Two kinds have no write:
//!
//! - **Expiry.** Readers stop seeing a value at its deadline. Its `Delete` is published when the
//!   *sweep*, the background scan for expired values, removes the value. If a watcher cannot wait
//!   for that, the `Delete` is published [on time](Feed::publish_expiries).
//! - **Owners.** With `owner_down=hide`, records are hidden and shown as their owner goes down and
//!   returns. Such an owner has *toggled*. The feed finds its records by a scan in short steps.
//!
//! A transaction that carries keyspace notifications first puts a special record, the *bracket*,
//! and deletes it after its last write. Watchers attribute the changes in between to the
//! transaction, so the feed keeps unrelated expiries out of that range.
//!
//! Redis sends one keyspace notification for all fields of a hash that expire together. To
//! *announce* fields is to publish that notification. The expiry of each field is also published as
//! a change of its own.
//!
//! Invariant: a watcher that starts from a key's value and applies the key's changes in order ends
//! with the current value. No change is left out. But a change may be published twice, and a delete
//! may be published for a key that had no value.
//!
//! # The backlog
//!
//! The backlog keeps the changes that the feed has dropped, for watchers that need no values.
//!
//! The feed has the newest 4 MiB of changes with their values. One `SETBIT` on a bitmap of 5 MB, or
//! one `MSET` of 50,000 keys, pushes changes out before any watcher could read them. A watcher that
//! keeps a copy of the table then starts over. But a server that sends keyspace notifications
//! cannot: it would have to disconnect its subscribers, and flush the caches of its clients.
//!
//! Such a watcher registers as a [`BacklogReader`]. When the feed drops a change that a reader has
//! not read, the change loses its value and moves to the backlog. It stays there until all readers
//! have read it. So the backlog is empty while the readers keep up.
//!
//! The backlog has a limit too, beyond which a reader gets [`TooOld`]. The largest step does not
//! count towards the limit. A step is everything that happens under one acquisition of the table's
//! lock, such as a transaction. No reader can take the first change of a step before its last
//! change is made, so even a fast reader needs the entire step to be kept.

use crate::client_lease::LeaseId;
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::replica::{Replica, ToggledLeases};
use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use crate::timeouts::{EXPIRY_LOOKAHEAD, EXPIRY_REFILL_MARGIN};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The bytes that a change takes in memory, beside its key and its value.
const CHANGE_OVERHEAD: usize = 128;

/// Number of expiries that are published in one step.
const MAX_EXPIRIES_PER_STEP: usize = 256;

/// The bytes after which a step of publishing expiries ends early, so that watchers do not fall
/// behind.
const MAX_EXPIRED_BYTES_PER_STEP: usize = 256 << 10;

/// Bytes of the newest changes that [`Feed::trim`] keeps, so that a watch can still be resumed.
const TRIMMED_BYTES: usize = 64 << 10;

/// The memory limit of the [`Backlog`], which keeps dropped changes without their values for slow
/// watchers, as a multiple of the limit of the feed.
const BACKLOG_FACTOR: usize = 16;

/// The kind of a change, as a reader of the key sees it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ChangeKind {
    /// The key has a visible value, and had none before.
    Insert,
    /// The key's visible value was replaced by another.
    Update,
    /// The key no longer has a visible value.
    Delete,
    /// The key no longer has a visible value, because the value's owner is down
    /// (rule "Hidden owners"). Also published when an element is freed that a range tombstone had
    /// deleted earlier (rule "Range tombstones").
    Hidden,
    /// A value became visible without a write: its owner is up again, or the owner of a sibling
    /// that readers saw until now is down.
    ///
    /// This kind has a second use. If the key is the TTL record of a collection, the change says
    /// that the collection has expired (rule "Expired collections").
    Shown,
    /// The key has more concurrent values than before, and they differ (rule "Siblings").
    Conflict,
}

/// One change of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyChange {
    /// Number of the change in the feed. Numbers have no gaps.
    pub number: u64,
    /// The key that changed.
    pub key: Arc<[u8]>,
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The newest visible value of the key. For [`Delete`](ChangeKind::Delete) and
    /// [`Hidden`](ChangeKind::Hidden), the value that the key had until then.
    pub value: Arc<[u8]>,
    /// Expiry time of the value.
    pub expires: Option<Millis>,
    /// True if the key has several differing values. The table's policy picks the visible value,
    /// and must be called when the change is read, outside of every lock.
    pub contested: bool,
    /// True for the expiry of a hash field, if an earlier change has already carried the keyspace
    /// notification for this expiry.
    pub is_announced: bool,
}

/// Error: the changes after the requested number are no longer kept, or the number was never
/// issued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooOld;

/// The change feed of one table, which keeps nothing until the table has a watcher.
#[derive(Debug)]
pub struct Feed {
    /// Memory limit of the kept changes, in bytes.
    limit: usize,
    active: Option<Box<ActiveFeed>>,
}

/// The feed of a table that has had at least one watcher.
#[derive(Default, Debug)]
struct ActiveFeed {
    /// The newest changes.
    changes: VecDeque<Arc<KeyChange>>,
    bytes: usize,
    /// Changes that are older than `changes`, kept without their values for the watchers that have
    /// registered as a [`BacklogReader`].
    backlog: Backlog,
    /// The number of the last change.
    head: u64,
    /// The value of `head` at the last call of [`Feed::take_changed`].
    taken: u64,
    /// The owners that went up or down, so that their records became visible or hidden. The current
    /// scan of the table looks for those records, to publish a change for each.
    toggled: BTreeSet<Incarnation>,
    /// The owners that went up or down while the scan for `toggled` was under way. They wait for
    /// the next scan, because restarting the current scan would publish its changes twice.
    toggled_next: BTreeSet<Incarnation>,
    /// The position at which the scan for the records of the owners in `toggled` continues. `None`
    /// when the scan is complete.
    next: Option<WalkCursor>,
    /// The keys that the scan for the owners in `toggled` has found, and whose changes are still to
    /// be published. Each key comes with the kind of change to publish if the key has a visible
    /// value.
    due: Vec<(Box<[u8]>, ChangeKind)>,
    /// `None` until a watcher calls [`Feed::publish_expiries`] to get expiries on time.
    expiries: Option<ExpiryIndex>,
    /// The key of the *bracket*: a special record that a transaction puts before its first write
    /// and deletes after its last, so that watchers can tell which changes belong to the
    /// transaction. See [`Feed::publish_expiries`].
    bracket: &'static [u8],
    is_in_bracket: bool,
    /// The encoded keyspace notifications of the current transaction. They arrive as the values of
    /// the marker record `bracket`, and are collected until the transaction's first write. If they
    /// name a hash with expired fields, subscribers must be told of that expiry before the write.
    announced: Vec<u8>,
}

impl Feed {
    /// Creates a feed that nobody watches, and that will keep at most `limit` bytes.
    pub fn new(limit: usize) -> Feed {
        Feed { limit, active: None }
    }

    /// Starts recording changes. Returns the number of the latest change.
    pub fn watch<S: Store>(&mut self, replica: &mut Replica<S>) -> u64 {
        replica.delta_mut().start_recording();
        self.active.get_or_insert_default().head
    }

    /// Returns at most `limit` changes after `number`, the oldest first.
    ///
    /// # Errors
    ///
    /// If those changes are no longer kept.
    pub fn since(&self, number: u64, limit: usize) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.active.as_ref().ok_or(TooOld)?.since(&VecDeque::new(), number, limit)
    }

    /// Registers a reader that has read up to the number `read`. Its unread changes are kept even
    /// beyond the feed's limit, after `shrink` has removed what the reader does not need. All
    /// readers must pass the same `shrink`.
    pub fn add_backlog_reader(&mut self, read: u64, shrink: ShrinkChange) -> BacklogReader {
        let active = self.active.as_mut().expect("a reader has begun to watch");
        active.backlog.add_reader(read, shrink)
    }

    /// Unregisters `reader`, and frees the changes that were kept only for it.
    pub fn remove_backlog_reader(&mut self, reader: BacklogReader) {
        self.active.iter_mut().for_each(|active| active.backlog.remove_reader(reader));
    }

    /// Does the same as [`Feed::since`] for a `reader` from [`Feed::add_backlog_reader`], and so
    /// also returns the older changes that were kept for that reader. The call confirms that the
    /// reader has read up to `number`, and frees those changes.
    pub fn since_with_backlog(
        &mut self,
        reader: BacklogReader,
        number: u64,
        limit: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        let active = self.active.as_mut().ok_or(TooOld)?;
        active.backlog.advance(reader, number);
        active.since(active.backlog.changes(), number, limit)
    }

    /// Makes every watcher start over: all numbers issued so far become [`TooOld`].
    pub fn reset(&mut self) {
        let Some(active) = &mut self.active else { return };
        active.changes.clear();
        active.bytes = 0;
        active.backlog.clear();
        // Skip a number, so that even a watcher that has read every change gets `TooOld`.
        active.head += 1;
    }

    /// Frees all but the newest 64 KiB of changes. The changes after the number `delivered` stay
    /// whatever their size, because watchers have not received them yet.
    pub fn trim(&mut self, delivered: u64) {
        let Some(active) = &mut self.active else { return };
        while active.bytes > TRIMMED_BYTES
            && active.changes.front().is_some_and(|oldest| oldest.number <= delivered)
        {
            active.drop_oldest(self.limit);
        }
        active.changes.shrink_to_fit();
    }

    /// Returns true if there were changes since the last call. Call this each time before the
    /// table's lock is released.
    pub fn take_changed(&mut self) -> bool {
        let Some(active) = &mut self.active else { return false };
        active.backlog.end_step();
        core::mem::replace(&mut active.taken, active.head) != active.head
    }

    /// Call this before the record `key` changes at `time`. If the record belongs to a hash with
    /// expired fields, this first *announces* those fields: it publishes one keyspace notification
    /// for all of them. So subscribers learn of the expiry before the write.
    ///
    /// Inside a transaction that carries keyspace notifications, this does so for every key that
    /// those notifications name, all before the transaction's first write. There are two reasons. A
    /// notification may name a key that the transaction does not write. And if a hash were checked
    /// later, a field that the transaction itself has written could be reported as expired, ahead
    /// of the transaction's own notifications.
    #[inline]
    pub fn before_change<S: Store>(&mut self, key: &[u8], time: Millis, replica: &Replica<S>) {
        match self.active.as_ref().filter(|active| active.bracket != key) {
            Some(active) if active.is_in_bracket => self.announce_fields_ahead(time, replica),
            Some(_) => self.announce_fields(S::key_of(key), time, replica),
            None => {}
        }
    }

    /// Publishes the replica's last change, which was made to `key`.
    #[inline]
    pub fn on_change<S: Store>(&mut self, key: &[u8], replica: &Replica<S>) {
        if self.active.is_some()
            && let Some((before, after)) = replica.delta().values()
        {
            let is_bracket = self.active.as_ref().is_some_and(|active| active.bracket == key);
            if is_bracket {
                self.follow_bracket(after, replica);
            }
            if self.next_expiry().is_some_and(|at| at <= replica.change_time()) {
                self.publish_overtaken(key, before, replica.change_time(), replica);
                self.publish_string_beside(key, after, replica);
            }
            // Do not publish the removal of values that watchers already know as expired or hidden.
            let was_published = self.follow_expiries(key, before, after, replica)
                || before
                    .iter()
                    .all(|it| after.contains(it) || self.was_published_as_hidden(key, it, replica));
            // Still publish the change if readers now see something else. For example, each node
            // removes expired values at its own pace, so an expired value may still be stored
            // beside the new value that followed it.
            if !was_published || shown(before, replica) != shown(after, replica) {
                self.publish(change_between(key, before, after, replica));
            }
            if let Some(active) = self.active.as_mut().filter(|_| is_bracket) {
                active.is_in_bracket = !after.is_empty();
            }
        }
    }

    /// Publishes the expiries that are due, for watchers that cannot wait until the background scan
    /// removes the expired values. Returns true if more are due.
    ///
    /// The first call also changes how writes are published. From then on, if a key is written
    /// after its value has expired, watchers get that expiry before the write. They also get a
    /// limited number of the other due expiries first.
    ///
    /// `bracket` is the key of a marker record, which a transaction puts before its first write and
    /// deletes after its last. Watchers attribute all changes in between to the transaction. So the
    /// only expiries that are published there are those of keys that the transaction writes. To set
    /// each of them apart, a [`Shown`](ChangeKind::Shown) change of `bracket` precedes it.
    ///
    /// The expired fields of a hash get one [keyspace notification](Store::announce_expiry)
    /// together. It is published as the value of a [`Hidden`](ChangeKind::Hidden) change of
    /// `bracket`, before the changes of the fields and before any later write of the hash. A field
    /// that has already expired when it arrives gets no such notification, unless it is part of a
    /// transaction with the marker.
    pub fn publish_expiries<S: Store>(
        &mut self,
        bracket: &'static [u8],
        replica: &Replica<S>,
    ) -> bool {
        let Some(active) = &mut self.active else { return false };
        active.bracket = bracket;
        active.is_in_bracket = false;
        let expiries = active.expiries.get_or_insert_with(ExpiryIndex::new::<S>);
        expiries.refill(replica.store(), replica.time()) | self.publish_expired(replica)
    }

    /// Returns true once [`Feed::publish_expiries`] was called.
    #[inline]
    pub fn publishes_expiries(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.expiries.is_some())
    }

    /// The time of the next expiry that [`Feed::publish_expiries`] will publish, if that is near.
    pub fn next_expiry(&self) -> Option<Millis> {
        self.active.as_ref()?.expiries.as_ref()?.next()
    }

    fn expiries(&mut self) -> Option<&mut ExpiryIndex> {
        self.active.as_mut()?.expiries.as_mut()
    }

    fn publish_expired<S: Store>(&mut self, replica: &Replica<S>) -> bool {
        if replica.defers_expiries() {
            return false;
        }
        let mut bytes = 0;
        for _ in 0..MAX_EXPIRIES_PER_STEP {
            if let Some(hash) = self.expiries().and_then(|all| all.next_hash(replica.time())) {
                self.announce_fields(&hash, replica.time(), replica);
            }
            let next = self.expiries().and_then(|all| all.take_visibility_change(replica.time()));
            let Some(((at, key), is_announced)) = next else { return false };
            if replica.hides_owners() && self.is_deadline_hidden(&key, at, replica) {
                continue;
            }
            let change = current_change(&key, ChangeKind::Update, ChangeKind::Delete, replica);
            bytes += change.as_ref().map_or(0, size);
            self.publish(change.map(|change| KeyChange { is_announced, ..change }));
            if bytes >= MAX_EXPIRED_BYTES_PER_STEP {
                break;
            }
        }
        true
    }

    /// Returns true if watchers need no event for the values of `key` that expire at the time `at`.
    /// That is the case if the owners of all those values are down, and watchers were already told
    /// that the values are gone.
    fn is_deadline_hidden<S: Store>(&self, key: &[u8], at: Millis, replica: &Replica<S>) -> bool {
        let mut due = replica.values(key);
        due.retain(|entry| entry.expires == Some(at));
        !due.is_empty() && due.iter().all(|entry| self.was_published_as_hidden(key, entry, replica))
    }

    /// Returns true if readers do not see the value `entry` of `key` because its owner is down or
    /// its lease has ended, and the feed has already published that.
    fn was_published_as_hidden<S: Store>(
        &self,
        key: &[u8],
        entry: &Entry,
        replica: &Replica<S>,
    ) -> bool {
        let owner = entry.as_ref().owner();
        let is_scanned =
            |it: &ActiveFeed| it.toggled.contains(&owner) || it.toggled_next.contains(&owner);
        replica.hides(owner)
            && replica.is_key_settled(key, owner)
            && !self.active.as_deref().is_some_and(is_scanned)
    }

    /// Handles a change of the *bracket*, the special record whose put and delete enclose a
    /// transaction. The record now has `values`.
    ///
    /// Each put of the record carries encoded keyspace notifications of the transaction, which are
    /// collected in `announced`. The transaction's first write takes them, and publishes the
    /// expired fields of the hashes that they name. If the transaction ends without a write, that
    /// is done here, at the delete of the record.
    fn follow_bracket<S: Store>(&mut self, values: &[Entry], replica: &Replica<S>) {
        let Some(piece) = values.last().and_then(|it| it.value.as_deref()) else {
            return self.announce_fields_ahead(replica.change_time(), replica);
        };
        if let Some(active) = &mut self.active
            && active.expiries.as_ref().is_some_and(ExpiryIndex::has_fields)
        {
            active.announced.extend_from_slice(piece);
        }
    }

    /// For each hash that the keyspace notifications of the current transaction name, publishes one
    /// notification for its fields that have expired by `time`.
    fn announce_fields_ahead<S: Store>(&mut self, time: Millis, replica: &Replica<S>) {
        let Some(active) = &mut self.active else { return };
        for key in S::announced_keys(&core::mem::take(&mut active.announced)) {
            self.announce_fields(key, time, replica);
        }
    }

    /// Publishes one keyspace notification for all fields of `hash` that have expired by `time`,
    /// however many they are.
    fn announce_fields<S: Store>(&mut self, hash: &[u8], time: Millis, replica: &Replica<S>) {
        let announce = |fields: &[&[u8]]| replica.store().announce_expiry(hash, fields, time);
        if let Some(ActiveFeed { expiries: Some(expiries), bracket, .. }) =
            self.active.as_deref_mut()
            && let Some(announcement) = expiries.announce_fields(hash, time, announce)
        {
            let change = new_change(bracket, ChangeKind::Hidden, announcement.into());
            self.publish(Some(change));
        }
    }

    /// Handles a write that creates a collection under a key whose string value has expired.
    /// `record` is the written element, and `values` are its new values. The string is a different
    /// record, so this publishes its expiry separately, before the write.
    fn publish_string_beside<S: Store>(
        &mut self,
        record: &[u8],
        values: &[Entry],
        replica: &Replica<S>,
    ) {
        if let Some(Entry { value: Some(value), timestamp, .. }) = values.last()
            && let Some(key) =
                replica.store().key_gaining_from(record, value).filter(|key| *key != record)
        {
            // Compare the string's expiry time with the time of the write, and not with the
            // present. For example, an increment that arrives late may have been made before the
            // string expired.
            let written = timestamp.millis().min(replica.change_time());
            self.publish_overtaken(key, &replica.values(key), written, replica);
        }
    }

    /// Publishes the expiry of `key` ahead of a change at `time` that replaces its values `before`.
    /// Does so only if all those values had expired by then, and their expiry was not published
    /// yet.
    fn publish_overtaken<S: Store>(
        &mut self,
        key: &[u8],
        before: &[Entry],
        time: Millis,
        replica: &Replica<S>,
    ) {
        let Some(expiries) = self.expiries() else { return };
        let unhidden = before.iter().filter(|it| !replica.hides(it.as_ref().owner()));
        let deadlines = unhidden.map(|it| it.expires.filter(|at| *at <= time));
        if deadlines.clone().all(|passed| passed.is_some())
            && let Some(is_announced) =
                deadlines.flatten().filter_map(|at| expiries.mark_published(at, key)).min()
            && let Some(expiry) = change_between(key, before, &[], replica)
        {
            if let Some(active) =
                self.active.as_ref().filter(|active| active.is_in_bracket && !is_announced)
            {
                let mark =
                    current_change(active.bracket, ChangeKind::Shown, ChangeKind::Hidden, replica);
                self.publish(mark);
            }
            self.publish(Some(KeyChange { is_announced, ..expiry }));
        }
    }

    /// Updates the index of upcoming expiries after the values of `key` have changed from `before`
    /// to `after`. Returns true if watchers were already told that each removed value has expired,
    /// so that its removal need not be published.
    fn follow_expiries<S: Store>(
        &mut self,
        key: &[u8],
        before: &[Entry],
        after: &[Entry],
        replica: &Replica<S>,
    ) -> bool {
        let Some(expiries) = self.expiries() else { return false };
        let is_in = |all: &[Entry], at: &Millis| all.iter().any(|it| it.expires == Some(*at));
        let gone = before.iter().filter_map(|it| it.expires.filter(|at| !is_in(after, at)));
        let published: Vec<_> = gone.filter(|at| expiries.remove(*at, key)).collect();
        let is_in_bracket = self.active.as_ref().is_some_and(|active| active.is_in_bracket);
        if !is_in_bracket {
            self.publish_expired(replica);
        }
        for entry in after {
            let new = entry.expires.filter(|at| !is_in(before, at));
            let Some((at, expiries)) = new.zip(self.expiries()) else { continue };
            expiries.insert(at, key, replica.time());
            // The transaction has written a value that was already expired. The transaction carries
            // its own keyspace notification for that, so do not publish the expiry again.
            if is_in_bracket && at <= entry.timestamp.millis().min(replica.time()) {
                expiries.mark_published(at, key);
            }
            // Build no keyspace notification for a hash field that arrives already expired. If many
            // such fields arrived one after the other, each would get a notification of its own.
            if !is_in_bracket && at <= replica.change_time() {
                expiries.unlist_field(&(at, key.into()));
            }
        }
        // The index has one item for each key and expiry time, so one item in `published` may stand
        // for several siblings.
        before
            .iter()
            .all(|it| after.contains(it) || it.expires.is_some_and(|at| published.contains(&at)))
    }

    /// Publishes the replica's last change, which has freed versions of `key` that a range
    /// tombstone had deleted (rule "Range tombstones").
    pub fn on_cleared<S: Store>(&mut self, key: &[u8], replica: &Replica<S>) {
        if let Some((before, after)) = replica.delta().values() {
            self.follow_expiries(key, before, after, replica);
            let mut change = change_between(key, before, after, replica);
            if let Some(gone) = change.as_mut().filter(|it| it.kind == ChangeKind::Delete) {
                gone.kind = ChangeKind::Hidden;
            }
            self.publish(change);
        }
    }

    /// Publishes that the collection of `ttl_record` has expired.
    pub fn on_expiry<S: Store>(&mut self, ttl_record: &[u8], replica: &Replica<S>) {
        if self.active.is_some() {
            self.publish(current_change(
                ttl_record,
                ChangeKind::Shown,
                ChangeKind::Hidden,
                replica,
            ));
        }
    }

    /// Publishes the value that readers now see for each of `keys`. Call this after the conflict
    /// policy was altered, because the new policy may choose another sibling.
    pub fn on_new_policy<S: Store>(&mut self, keys: &[Box<[u8]>], replica: &Replica<S>) {
        if self.active.is_none() {
            return;
        }
        for key in keys {
            self.publish(current_change(key, ChangeKind::Update, ChangeKind::Delete, replica));
        }
    }

    /// Publishes how `key` has changed for readers because the client leases in `toggled` have
    /// ended or become live again. Returns the size of the published changes in bytes.
    ///
    /// A lease may have ended and become live again since the last call for this key. A client may
    /// have cached the key as missing in between, so watchers get both changes.
    pub fn on_toggled_leases<S: Store>(
        &mut self,
        key: &[u8],
        toggled: &ToggledLeases,
        replica: &Replica<S>,
    ) -> usize {
        let is_news = !toggled.is_empty() && replica.hides_owners();
        let Some(active) = self.active.as_deref().filter(|_| is_news) else { return 0 };
        let values = replica.values(key);
        let time = replica.change_time();
        let mut before = Vec::new();
        let mut between = Vec::new();
        for entry in &values {
            let (is_before, is_between) = match toggled.get(&entry.as_ref().owner()) {
                // The lease was live when watchers last heard of this key, so they know this value.
                // That is true even if the value has expired since, unless the feed has published
                // the expiry.
                Some(true) => (!active.was_expiry_published(key, entry.expires), false),
                Some(false) => (false, entry.as_ref().is_visible(time)),
                None if replica.shows(&entry.as_ref(), time) => (true, true),
                None => continue,
            };
            before.extend(is_before.then_some(entry));
            between.extend(is_between.then_some(entry));
        }
        let after = shown(&values, replica);
        let changes =
            [visibility_change(key, &before, &between), visibility_change(key, &between, &after)];
        let bytes = changes.iter().flatten().map(size).sum();
        changes.into_iter().for_each(|change| self.publish(change));
        bytes
    }

    /// Schedules a scan for the records of the owners `toggled`, which have gone down or come back.
    /// [`Feed::publish_owner_changes`] then publishes a change for each of those records.
    pub fn on_owners(&mut self, toggled: BTreeSet<Incarnation>) {
        if let Some(active) = self.active.as_mut().filter(|_| !toggled.is_empty()) {
            active.toggled_next.extend(toggled);
            active.begin_next_scan();
        }
    }

    /// Returns true if changes of records whose owners went up or down are still to be published.
    pub fn has_visibility_changes(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.next.is_some() || !active.due.is_empty())
    }

    /// Publishes the changes of records that became hidden or visible because their owner went down
    /// or came back. If no such keys are waiting, this first scans the next part of the table for
    /// them. It publishes about `limit` bytes, and returns false if there was nothing to do.
    pub fn publish_owner_changes<S: Store>(&mut self, replica: &Replica<S>, limit: usize) -> bool {
        let Some(active) = &mut self.active else { return false };
        // Publish the keys in `due` before scanning further, so that this list stays small.
        if active.due.is_empty() {
            let Some(from) = active.next.take() else { return false };
            active.find_due(&from, replica);
        }
        let mut published = 0;
        while published < limit
            && let Some((key, shows)) = self.active.as_mut().and_then(|active| active.due.pop())
        {
            let change = current_change(&key, shows, ChangeKind::Hidden, replica);
            published += change.as_ref().map_or(CHANGE_OVERHEAD, size);
            self.publish(change);
        }
        self.active.iter_mut().for_each(|active| active.begin_next_scan());
        true
    }

    fn publish(&mut self, change: Option<KeyChange>) {
        let (Some(active), Some(mut change)) = (&mut self.active, change) else { return };
        active.head += 1;
        change.number = active.head;
        active.bytes += size(&change);
        active.changes.push_back(Arc::new(change));
        // Keep the last change even if it is larger than the limit: a watcher must be able to read
        // it.
        while active.bytes > self.limit && active.changes.len() > 1 {
            active.drop_oldest(self.limit);
        }
    }
}

impl ActiveFeed {
    /// Returns at most `limit` changes after `number`. `older` has the changes that precede
    /// `self.changes`.
    fn since(
        &self,
        older: &VecDeque<Arc<KeyChange>>,
        number: u64,
        limit: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        let kept = older.iter().chain(&self.changes);
        // `missed` is the number of the last change that is no longer kept. Change numbers have no
        // gaps, so it follows from `head` and the count of the kept changes.
        let missed = self.head - (older.len() + self.changes.len()) as u64;
        debug_assert!(kept.clone().next().is_none_or(|first| first.number == missed + 1));
        // A number above `head` was issued before this node restarted, and means nothing here.
        let known = number.checked_sub(missed).filter(|_| number <= self.head);
        let skip = known.ok_or(TooOld)? as usize;
        Ok(kept.skip(skip).take(limit).cloned().collect())
    }

    /// Removes the oldest change from the feed, and passes it to the backlog, which keeps it if a
    /// [`BacklogReader`] has not read it yet. `limit` is the memory limit of the feed.
    fn drop_oldest(&mut self, limit: usize) {
        let Some(oldest) = self.changes.pop_front() else { return };
        self.bytes -= size(&oldest);
        self.backlog.offer(oldest, limit * BACKLOG_FACTOR);
    }

    fn was_expiry_published(&self, key: &[u8], expires: Option<Millis>) -> bool {
        self.expiries.as_ref().zip(expires).is_some_and(|(all, at)| all.was_published(at, key))
    }

    /// Begins a scan for the records of the owners in `toggled_next`, which have gone up or down.
    /// Does nothing until the previous scan is complete, and all keys that it found are published.
    fn begin_next_scan(&mut self) {
        if self.next.is_none() && self.due.is_empty() {
            self.toggled = core::mem::take(&mut self.toggled_next);
            self.next = (!self.toggled.is_empty()).then_some(WalkCursor::START);
        }
    }

    /// Scans one step of the store, starting at `from`, for records of owners that went up or down.
    fn find_due<S: Store>(&mut self, from: &WalkCursor, replica: &Replica<S>) {
        // Only keys are collected here. Their values are read when the change is published, and may
        // be newer by then.
        let mut found: Vec<(Box<[u8]>, ChangeKind)> = Vec::new();
        let next = replica.store().walk(from, &mut |key, entry| {
            // The entries of one key are visited one after the other.
            let is_new = found.last().is_none_or(|(last, _)| **last != *key);
            let has_toggled = entry.value.is_some() && self.toggled.contains(&entry.owner());
            if is_new && has_toggled && !self.was_expiry_published(key, entry.expires) {
                found.push((key.into(), ChangeKind::Shown));
            }
        });
        self.next = next;
        self.due = found;
        let ActiveFeed { toggled, due, .. } = self;
        for (key, shows) in due {
            let values = replica.values(key);
            let stays =
                shown(&values, replica).iter().all(|it| !toggled.contains(&it.as_ref().owner()));
            // An owner went down, but another owner has the same value, so readers see nothing new.
            // Publish `Update` instead of `Shown`.
            if stays && !differ(&values.iter().collect::<Vec<_>>()) {
                *shows = ChangeKind::Update;
            }
        }
    }
}

fn size(change: &KeyChange) -> usize {
    change.key.len() + change.value.len() + CHANGE_OVERHEAD
}

/// The change that readers see when the values of `key` go from `before` to `after`.
fn change_between<S: Store>(
    key: &[u8],
    before: &[Entry],
    after: &[Entry],
    replica: &Replica<S>,
) -> Option<KeyChange> {
    let was = shown(before, replica);
    let is = shown(after, replica);
    // Siblings with equal values are no conflict for readers, and need no call of the policy.
    let contested = differ(&is);
    let kind = match (was.last(), is.last()) {
        (Some(_), Some(_)) if is.len() > was.len() && contested => ChangeKind::Conflict,
        (Some(_), Some(_)) => ChangeKind::Update,
        (None, Some(_)) => ChangeKind::Insert,
        (_, None) => ChangeKind::Delete,
    };
    // If the key had no value before, watchers cannot know of one, and need no delete.
    let of = is.last().or(was.last()).copied().or(before.last())?;
    change_of_entry(key, kind, of, contested)
}

/// The change that readers see when the visible values of `key` go from `before` to `after` because
/// owners were hidden or shown.
fn visibility_change(key: &[u8], before: &[&Entry], after: &[&Entry]) -> Option<KeyChange> {
    if before == after {
        return None;
    }
    let Some(newest) = after.last() else {
        return change_of_entry(key, ChangeKind::Hidden, before.last()?, false);
    };
    // If one owner went down or came back, but another owner has the same value, readers see no new
    // value. The kind is then `Update` instead of `Shown`.
    let is_same = !before.is_empty() && !differ(&[before, after].concat());
    let kind = if is_same { ChangeKind::Update } else { ChangeKind::Shown };
    change_of_entry(key, kind, newest, differ(after))
}

/// Builds a change that describes the current state of `key`. The change has the kind `shows` if
/// readers see a value, and the kind `shows_none` otherwise. Returns `None` if the key has no
/// stored value.
fn current_change<S: Store>(
    key: &[u8],
    shows: ChangeKind,
    shows_none: ChangeKind,
    replica: &Replica<S>,
) -> Option<KeyChange> {
    let values = replica.values(key);
    let shown = shown(&values, replica);
    match shown.last() {
        Some(newest) => change_of_entry(key, shows, newest, differ(&shown)),
        None => change_of_entry(key, shows_none, values.last()?, false),
    }
}

/// The values of a key that readers may see.
fn shown<'e, S: Store>(values: &'e [Entry], replica: &Replica<S>) -> Vec<&'e Entry> {
    values.iter().filter(|entry| replica.shows(&entry.as_ref(), replica.change_time())).collect()
}

fn differ(values: &[&Entry]) -> bool {
    values.windows(2).any(|pair| pair[0].value != pair[1].value)
}

fn change_of_entry(key: &[u8], kind: ChangeKind, of: &Entry, contested: bool) -> Option<KeyChange> {
    let value = of.value.clone().filter(|_| LeaseId::of_keeper(of.as_ref().owner()).is_none())?;
    Some(KeyChange { expires: of.expires, contested, ..new_change(key, kind, value) })
}

fn new_change(key: &[u8], kind: ChangeKind, value: Arc<[u8]>) -> KeyChange {
    let key = key.into();
    KeyChange { number: 0, key, kind, value, expires: None, contested: false, is_announced: false }
}

/// The memory limit of the [`ExpiryIndex`], in bytes.
const MAX_INDEX_BYTES: usize = 16 << 20;

const ITEM_OVERHEAD: usize = 64;

type ExpiryItem = (Millis, Box<[u8]>);

/// The records of a table that expire soon, ordered by expiry time.
///
/// The index lets the feed publish each expiry on time.
///
/// Suppose that `k` expires at second 10. Readers stop seeing `k` at once, but the *sweep*, the
/// background scan for expired values, removes it only seconds later (rule "Expiry and clocks"). A
/// client that waits for the `expired` notification should not wait for the sweep.
///
/// So this index lists the expiries of the next minute in order. A walk over the table refills the
/// index. If the index is full, the latest expiries are left out, and the sweep publishes any
/// expiry that the index has missed.
///
/// The fields of a hash can have their own TTLs. Redis sends one notification for all fields that
/// expire together. The store builds that notification, which is called an *announcement*. So the
/// index also lists expiring fields by the key of their hash.
#[derive(Debug)]
struct ExpiryIndex {
    /// The expiries that are not in the feed yet. The value is true for a hash field that is
    /// already *announced*: the keyspace notification for its expiry is in the feed.
    waiting: BTreeMap<ExpiryItem, bool>,
    /// The hash fields in `waiting` for whose expiry no keyspace notification was published yet,
    /// each under the key of its hash.
    fields: BTreeSet<(Box<[u8]>, ExpiryItem)>,
    /// The latest time for which [`ExpiryIndex::announce_fields`] has looked for expired fields. If
    /// the clock goes back before this time, some fields need their notification again.
    announced_until: Millis,
    /// Returns the key of the hash, if a record is a hash field.
    hash_of: fn(&[u8]) -> Option<&[u8]>,
    /// The expiries that are in the feed already, but whose values are still stored. This set keeps
    /// them from being published again when the values are removed.
    published: BTreeSet<ExpiryItem>,
    bytes: usize,
    /// The earliest expiry that was left out of the index, because it was too far away or the index
    /// was full. The index is refilled when this time comes near.
    left_out: Option<Millis>,
    /// The position at which the scan of the table continues that refills the index. `None` unless
    /// such a scan is under way.
    walk: Option<WalkCursor>,
}

impl ExpiryIndex {
    /// Creates an empty index for a store of the type `S`. Calls of [`ExpiryIndex::refill`] then
    /// fill it from the store.
    fn new<S: Store>() -> ExpiryIndex {
        ExpiryIndex {
            waiting: BTreeMap::new(),
            fields: BTreeSet::new(),
            announced_until: Millis(0),
            hash_of: |record| S::is_field(record).then(|| S::key_of(record)),
            published: BTreeSet::new(),
            bytes: 0,
            left_out: None,
            walk: Some(WalkCursor::START),
        }
    }

    /// Adds a value of `key` that expires at the time `at`, if `at` is within [`EXPIRY_LOOKAHEAD`]
    /// and the index has space.
    fn insert(&mut self, at: Millis, key: &[u8], now: Millis) {
        if at > now.plus(EXPIRY_LOOKAHEAD) || self.left_out.is_some_and(|first| first <= at) {
            return self.leave_out(at);
        }
        let item = (at, key.into());
        if !self.published.contains(&item) && !self.waiting.contains_key(&item) {
            self.bytes += ITEM_OVERHEAD + key.len();
            self.add_waiting(item);
        }
        while self.bytes > MAX_INDEX_BYTES
            && let Some((last, _)) = self.waiting.pop_last()
        {
            self.bytes -= ITEM_OVERHEAD + last.1.len();
            self.unlist_field(&last);
            self.leave_out(last.0);
        }
    }

    fn add_waiting(&mut self, item: ExpiryItem) {
        if let Some(hash) = (self.hash_of)(&item.1) {
            self.bytes += ITEM_OVERHEAD + hash.len() + item.1.len();
            self.fields.insert((hash.into(), item.clone()));
        }
        self.waiting.insert(item, false);
    }

    /// Makes sure that no keyspace notification is built for the hash field `item`. The field's
    /// expiry is still published to the feed as an ordinary change.
    fn unlist_field(&mut self, item: &ExpiryItem) {
        if let Some(hash) = (self.hash_of)(&item.1)
            && self.fields.remove(&(hash.into(), item.clone()))
        {
            self.bytes -= ITEM_OVERHEAD + hash.len() + item.1.len();
        }
    }

    /// Records that the expiry of `key` at the time `at` is in the feed, so that it is not
    /// published again. Returns `Some(true)` for a hash field whose keyspace notification was
    /// published earlier, and `None` if the index had no such unpublished expiry.
    fn mark_published(&mut self, at: Millis, key: &[u8]) -> Option<bool> {
        let (item, is_announced) = self.waiting.remove_entry(&(at, key.into()))?;
        self.unlist_field(&item);
        self.published.insert(item);
        Some(is_announced)
    }

    /// Returns true if the expiry of `key` at the time `at` was published.
    fn was_published(&self, at: Millis, key: &[u8]) -> bool {
        !self.published.is_empty() && self.published.contains(&(at, key.into()))
    }

    /// Returns true if the index has a hash field whose expiry will need a keyspace notification.
    fn has_fields(&self) -> bool {
        !self.fields.is_empty()
    }

    /// If the next expiry is that of a hash field, and is due at `now`, returns the key of the
    /// hash.
    fn next_hash(&self, now: Millis) -> Option<Box<[u8]>> {
        let ((at, record), _) = self.waiting.first_key_value()?;
        (self.hash_of)(record).filter(|_| *at <= now).map(Box::from)
    }

    /// Lets `announce` build one keyspace notification for all fields of `hash` that have expired
    /// by `now`, and returns that notification. `announce` gets the record keys of the fields, and
    /// gets each field only once. If it returns `Some`, the fields are marked as announced.
    fn announce_fields<A>(
        &mut self,
        hash: &[u8],
        now: Millis,
        announce: impl FnOnce(&[&[u8]]) -> Option<A>,
    ) -> Option<A> {
        if !self.has_fields() || self.next()? > now {
            return None;
        }
        let from = |at| (Box::from(hash), (at, Box::default()));
        let due = self.fields.range(from(Millis(0))..from(now.plus(1)));
        let due: Vec<ExpiryItem> = due.map(|(_, item)| item.clone()).collect();
        let records: Vec<&[u8]> = due.iter().map(|(_, record)| &**record).collect();
        let announcement = if due.is_empty() { None } else { announce(&records) };
        for item in due {
            self.unlist_field(&item);
            self.waiting.insert(item, announcement.is_some());
        }
        self.announced_until = self.announced_until.max(now);
        announcement
    }

    /// Handles a clock that was set back to `now`. Some hash fields whose expiry notification was
    /// already published are then visible again. This lists them in `fields` again, so that they
    /// get another notification when they expire.
    fn relist_fields(&mut self, now: Millis) {
        let after = |at: Millis| (at.plus(1), Box::default());
        let back = after(now)..after(core::mem::replace(&mut self.announced_until, now));
        let announced = self.waiting.range(back).filter(|(_, is_announced)| **is_announced);
        let items: Vec<ExpiryItem> = announced.map(|(item, _)| item.clone()).collect();
        items.into_iter().for_each(|item| self.add_waiting(item));
    }

    fn leave_out(&mut self, at: Millis) {
        self.left_out = Some(self.left_out.map_or(at, |first| first.min(at)));
    }

    /// Removes the expiry of a value that is gone. Returns true if the expiry was published.
    fn remove(&mut self, at: Millis, key: &[u8]) -> bool {
        let item = (at, key.into());
        let was_published = self.published.remove(&item);
        if was_published || self.waiting.remove(&item).is_some() {
            self.bytes -= ITEM_OVERHEAD + key.len();
            self.unlist_field(&item);
        }
        was_published
    }

    /// The earliest expiry that was not published.
    fn next(&self) -> Option<Millis> {
        self.waiting.first_key_value().map(|((at, _), _)| *at)
    }

    /// Takes the next value whose visibility has changed by `now`: it has expired, or is visible
    /// again because the clock was set back. Returns its expiry time and key. The flag is true for
    /// a hash field whose keyspace notification was published earlier.
    fn take_visibility_change(&mut self, now: Millis) -> Option<(ExpiryItem, bool)> {
        if self.next().is_some_and(|at| at <= now) {
            let (item, is_announced) = self.waiting.pop_first()?;
            self.unlist_field(&item);
            self.published.insert(item.clone());
            return Some((item, is_announced));
        }
        self.published.last().filter(|(at, _)| *at > now)?;
        let item = self.published.pop_last()?;
        self.add_waiting(item.clone());
        Some((item, false))
    }

    /// Does at most one step of the scan that adds the table's upcoming expiries to the index. A
    /// new scan begins when an expiry that was left out comes near. Returns true if more steps
    /// follow.
    fn refill(&mut self, store: &impl Store, now: Millis) -> bool {
        if now < self.announced_until {
            self.relist_fields(now);
        }
        if self.walk.is_none() && self.bytes < MAX_INDEX_BYTES / 2 {
            let is_near =
                self.left_out.take_if(|first| *first <= now.plus(EXPIRY_REFILL_MARGIN)).is_some();
            self.walk = is_near.then_some(WalkCursor::START);
        }
        let Some(from) = self.walk.take() else { return false };
        self.walk = store.walk(&from, &mut |key, entry| {
            if let Some(at) = entry.expires.filter(|at| entry.value.is_some() && *at > now) {
                self.insert(at, key, now);
            }
        });
        self.walk.is_some()
    }
}

/// A function that removes from a change what the [`BacklogReader`]s do not need, such as its
/// value, so that many more changes can be kept for them.
pub type ShrinkChange = fn(&mut KeyChange);

/// The id of a watcher for which unread changes are kept without their values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BacklogReader(u64);

/// The changes that the feed has dropped for lack of space, but that a [`BacklogReader`] has not
/// read yet. They are kept without their values.
#[derive(Default, Debug)]
struct Backlog {
    /// The number of the last change that each reader has read.
    readers: BTreeMap<BacklogReader, u64>,
    last_reader: u64,
    shrink: Option<ShrinkChange>,
    /// The kept changes, the oldest first. Invariant: their numbers have no gaps, and the oldest
    /// change that is still in the feed directly follows the last change here.
    changes: VecDeque<Arc<KeyChange>>,
    bytes: usize,
    /// The bytes that were added in the current *step*, that is, since the table's lock was last
    /// released.
    step_bytes: usize,
    /// The highest value of `step_bytes` since the backlog was last empty.
    largest_step: usize,
}

impl Backlog {
    /// Adds a reader that has read the changes up to the number `read`. `shrink` is applied to each
    /// change that is kept. It replaces the function of earlier readers, so all must pass the same
    /// one.
    fn add_reader(&mut self, read: u64, shrink: ShrinkChange) -> BacklogReader {
        self.last_reader += 1;
        self.shrink = Some(shrink);
        let reader = BacklogReader(self.last_reader);
        self.readers.insert(reader, read);
        reader
    }

    fn remove_reader(&mut self, reader: BacklogReader) {
        self.readers.remove(&reader);
        self.free_read();
    }

    /// Records that `reader` has the changes up to the number `read`.
    fn advance(&mut self, reader: BacklogReader, read: u64) {
        self.readers.entry(reader).and_modify(|position| *position = read);
        self.free_read();
    }

    /// The kept changes, the oldest first.
    fn changes(&self) -> &VecDeque<Arc<KeyChange>> {
        &self.changes
    }

    /// Takes `change`, which the feed has just dropped, and keeps it if a reader has not read it
    /// yet. Then drops the oldest changes while the backlog exceeds `limit` bytes. The largest
    /// burst of changes under one hold of the table's lock does not count towards the limit,
    /// because no reader could have kept up with it.
    fn offer(&mut self, mut change: Arc<KeyChange>, limit: usize) {
        let Some(shrink) = self.shrink.filter(|_| self.is_needed(&change)) else { return };
        debug_assert!(self.changes.back().is_none_or(|last| last.number + 1 == change.number));
        shrink(Arc::make_mut(&mut change));
        self.bytes += size(&change);
        self.step_bytes += size(&change);
        self.largest_step = self.largest_step.max(self.step_bytes);
        self.changes.push_back(change);
        while self.bytes > limit + self.largest_step {
            self.drop_oldest();
        }
    }

    /// Records that the table's lock is released, so that the readers can run.
    fn end_step(&mut self) {
        self.step_bytes = 0;
    }

    /// Drops all changes, and frees their memory. The readers stay.
    fn clear(&mut self) {
        self.changes = VecDeque::new();
        self.bytes = 0;
        self.largest_step = 0;
    }

    fn is_needed(&self, change: &KeyChange) -> bool {
        self.readers.values().any(|read| *read < change.number)
    }

    fn free_read(&mut self) {
        while self.changes.front().is_some_and(|oldest| !self.is_needed(oldest)) {
            self.drop_oldest();
        }
        if self.changes.is_empty() {
            self.clear();
        }
    }

    fn drop_oldest(&mut self) {
        self.bytes -= self.changes.pop_front().map_or(0, |change| size(&change));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BTreeStore;

    /// A client may have cached the field while the clock was set back, so the client needs a
    /// second notification when the field expires again.
    #[test]
    fn a_field_is_announced_again_if_the_time_goes_back_before_it_is_published() {
        let mut all = ExpiryIndex { hash_of: |it| it.get(..1), ..ExpiryIndex::new::<BTreeStore>() };
        all.insert(Millis(10), b"ha", Millis(0));
        all.insert(Millis(20), b"hb", Millis(0));
        for (earliest, announced) in [(0, Some(2)), (20, None), (19, Some(1))] {
            all.refill(&BTreeStore::default(), Millis(earliest));
            assert_eq!(all.announce_fields(b"h", Millis(20), |due| Some(due.len())), announced);
        }
        all.remove(Millis(10), b"ha");
        all.remove(Millis(20), b"hb");
        assert_eq!(all.bytes, 0);
    }
}
