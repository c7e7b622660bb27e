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
//!   sweep removes the value, or [on time](Feed::publish_expiries) if a watcher wants that.
//! - **Owners.** With `owner_down=hide`, records are hidden and shown as their owner goes down and
//!   returns. Such an owner has *turned*. The feed finds its records by a scan in short steps.
//!
//! A transaction that carries keyspace notifications first puts a special record, the *bracket*,
//! and deletes it after its last write. Watchers attribute the changes in between to the
//! transaction, so the feed keeps unrelated expiries out of that range.
//!
//! Invariant: a watcher that starts from a key's value and applies the key's changes in order ends
//! with the current value. No change is left out. But a change may be published twice, and a delete
//! may be published for a key that had no value.

mod backlog;
pub(crate) mod expiry_index;

pub use backlog::{BacklogReader, ShrinkChange};

use crate::client_lease::LeaseId;
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::replica::{Replica, TurnedLeases};
use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use backlog::Backlog;
use expiry_index::ExpiryIndex;

/// The bytes that a change takes in memory, beside its key and its value.
const CHANGE_OVERHEAD: usize = 128;

/// Number of expiries that are published in one step.
const MAX_EXPIRIES_PER_STEP: usize = 256;

/// The bytes after which a step of publishing expiries ends early, so that watchers do not fall
/// behind.
const MAX_EXPIRED_BYTES_PER_STEP: usize = 256 << 10;

/// Bytes of the newest changes that [`Feed::trim`] keeps, so that a watch can still be resumed.
const TRIMMED_BYTES: usize = 64 << 10;

/// The limit of the [`Backlog`], as a multiple of the limit of the feed.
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
    /// A value became visible, because its owner is up again or the owner of a sibling is down. For
    /// the TTL record of a collection, this kind means that the collection has expired
    /// (rule "Expired collections").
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
    /// The changes before `changes` that some watchers still need.
    backlog: Backlog,
    /// The number of the last change.
    head: u64,
    /// The value of `head` at the last call of [`Feed::take_changed`].
    taken: u64,
    /// The owners that went up or down, and whose records the current scan looks for.
    turned: BTreeSet<Incarnation>,
    /// The owners that went up or down during the current scan. They wait for the next scan,
    /// because a restarted scan would repeat its changes.
    turned_next: BTreeSet<Incarnation>,
    /// Start of the next step of the scan for those owners' records; `None` when the scan is
    /// complete.
    next: Option<WalkCursor>,
    /// The keys that the scan has found and that are still to be published. Each has the kind of
    /// change to publish if the key has a visible value.
    due: Vec<(Box<[u8]>, ChangeKind)>,
    /// `None` until a watcher calls [`Feed::publish_expiries`] to get expiries on time.
    expiries: Option<ExpiryIndex>,
    /// The key of the record whose put and delete enclose a transaction. See
    /// [`Feed::publish_expiries`].
    bracket: &'static [u8],
    is_in_bracket: bool,
    /// The notifications of the current transaction, collected from the values of `bracket` until
    /// the transaction's first write.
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

    /// Frees the changes that were kept for `reader`.
    pub fn remove_backlog_reader(&mut self, reader: BacklogReader) {
        self.active.iter_mut().for_each(|active| active.backlog.remove_reader(reader));
    }

    /// Does the same as [`Feed::since`] for a reader of the backlog, and frees the changes up to
    /// `number` that were kept for this reader.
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

    /// Returns true if there were changes since the last call. Call this at the end of each step.
    pub fn take_changed(&mut self) -> bool {
        let Some(active) = &mut self.active else { return false };
        active.backlog.end_step();
        core::mem::replace(&mut active.taken, active.head) != active.head
    }

    /// Announces the expired fields of the hash that the record `key` belongs to, before the record
    /// changes at `time`. To *announce* fields is to publish one keyspace notification for all of
    /// them.
    ///
    /// Inside a transaction's bracket, this announces the expired fields of all keys in the
    /// transaction's notifications instead. The transaction need not write each of those keys, and
    /// a field that arrives with the transaction must not expire before the transaction.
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
            // Each node sweeps by itself, so an expired value may still be stored beside the value
            // that followed it.
            if !was_published || shown(before, replica) != shown(after, replica) {
                self.publish(change_between(key, before, after, replica));
            }
            if let Some(active) = self.active.as_mut().filter(|_| is_bracket) {
                active.is_in_bracket = !after.is_empty();
            }
        }
    }

    /// Publishes the expiries that are due, for watchers that cannot wait for the sweep. Returns
    /// true if more are due.
    ///
    /// From the first call on, every change is preceded by the expiry of its own key, and by one
    /// step of the other due expiries.
    ///
    /// `bracket` is the key of the record whose put and delete enclose a transaction. Between the
    /// two, watchers would take any expiry for a write of the transaction. So only the expiries of
    /// the written keys are published there, each marked by a preceding
    /// [`Shown`](ChangeKind::Shown) change of `bracket`.
    ///
    /// Expired hash fields are first [announced](Store::announce_expiry), in the value of a
    /// [`Hidden`](ChangeKind::Hidden) change of `bracket`. That happens before any later write of
    /// their hash. Fields that are expired when they arrive outside of a bracket are not announced.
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
            let turned = self.expiries().and_then(|all| all.take_turned(replica.time()));
            let Some(((at, key), is_announced)) = turned else { return false };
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

    /// Returns true if watchers already know that all values of `key` with the deadline `at` are
    /// hidden.
    fn is_deadline_hidden<S: Store>(&self, key: &[u8], at: Millis, replica: &Replica<S>) -> bool {
        let mut due = replica.values(key);
        due.retain(|entry| entry.expires == Some(at));
        !due.is_empty() && due.iter().all(|entry| self.was_published_as_hidden(key, entry, replica))
    }

    /// Returns true if the value `entry` of `key` is hidden, and that change was already published.
    fn was_published_as_hidden<S: Store>(
        &self,
        key: &[u8],
        entry: &Entry,
        replica: &Replica<S>,
    ) -> bool {
        let owner = entry.as_ref().owner();
        let is_scanned =
            |it: &ActiveFeed| it.turned.contains(&owner) || it.turned_next.contains(&owner);
        replica.hides(owner)
            && replica.is_key_settled(key, owner)
            && !self.active.as_deref().is_some_and(is_scanned)
    }

    /// Handles a change of the bracket record, which now has `values`. A put adds to the
    /// transaction's notifications. The delete announces the expired fields of the keys in any
    /// notifications that are left.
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

    /// Announces the expired fields of all keys that the current transaction's notifications name.
    fn announce_fields_ahead<S: Store>(&mut self, time: Millis, replica: &Replica<S>) {
        let Some(active) = &mut self.active else { return };
        for key in S::announced_keys(&core::mem::take(&mut active.announced)) {
            self.announce_fields(key, time, replica);
        }
    }

    /// Announces the fields of `hash` that have expired by `time`, however many they are.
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

    /// Publishes the expiry of a string before a write of `record` creates a collection under the
    /// same key.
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
            // An increment that arrives late may have been made before the string expired, so use
            // the time of the write.
            let written = timestamp.millis().min(replica.change_time());
            self.publish_overtaken(key, &replica.values(key), written, replica);
        }
    }

    /// Publishes the expiry of the values `before` of `key`, if they expired before a change at
    /// `time` and their expiry was not published yet.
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

    /// Updates the expiry index for a change of `key`. Returns true if the expiry of every removed
    /// value was already published.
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
            // A transaction that writes an already expired value carries its own notification for
            // that.
            if is_in_bracket && at <= entry.timestamp.millis().min(replica.time()) {
                expiries.mark_published(at, key);
            }
            // Do not announce a field that arrives already expired. Each such field of a batch
            // would get its own notification, before the next field arrives.
            if !is_in_bracket && at <= replica.change_time() {
                expiries.unlist_field(&(at, key.into()));
            }
        }
        // Siblings with one deadline share an item of the index.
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

    /// Publishes the value that each of `keys` shows now. An altered policy may choose another one.
    pub fn on_new_policy<S: Store>(&mut self, keys: &[Box<[u8]>], replica: &Replica<S>) {
        if self.active.is_none() {
            return;
        }
        for key in keys {
            self.publish(current_change(key, ChangeKind::Update, ChangeKind::Delete, replica));
        }
    }

    /// Publishes what has happened to `key` because leases have ended or returned. Returns the
    /// bytes of the changes.
    ///
    /// A lease may have ended and returned since the last call. A client may have cached the key as
    /// missing in between, so watchers get both changes.
    pub fn on_turned_leases<S: Store>(
        &mut self,
        key: &[u8],
        turned: &TurnedLeases,
        replica: &Replica<S>,
    ) -> usize {
        let is_news = !turned.is_empty() && replica.hides_owners();
        let Some(active) = self.active.as_deref().filter(|_| is_news) else { return 0 };
        let values = replica.values(key);
        let time = replica.change_time();
        let mut before = Vec::new();
        let mut between = Vec::new();
        for entry in &values {
            let (is_before, is_between) = match turned.get(&entry.as_ref().owner()) {
                // The lease was live before, so watchers last saw this value. That holds even if
                // the value has expired since, unless the feed has published the expiry.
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

    /// Schedules a scan for the records of owners that became hidden or visible.
    pub fn on_owners(&mut self, turned: BTreeSet<Incarnation>) {
        if let Some(active) = self.active.as_mut().filter(|_| !turned.is_empty()) {
            active.turned_next.extend(turned);
            active.begin_next_scan();
        }
    }

    /// Returns true if changes of records whose owners went up or down are still to be published.
    pub fn has_visibility_changes(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.next.is_some() || !active.due.is_empty())
    }

    /// Publishes changes caused by owners that went up or down: scans one step if no keys are
    /// pending, then publishes about `limit` bytes. Returns false if there was nothing to do.
    pub fn publish_owner_changes<S: Store>(&mut self, replica: &Replica<S>, limit: usize) -> bool {
        let Some(active) = &mut self.active else { return false };
        // Publish the pending keys before scanning further, so that `due` stays small.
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
        // Change numbers have no gaps, so the first kept number follows from the last one.
        let missed = self.head - (older.len() + self.changes.len()) as u64;
        debug_assert!(kept.clone().next().is_none_or(|first| first.number == missed + 1));
        // A number above the head was issued by an earlier process, and means nothing here.
        let known = number.checked_sub(missed).filter(|_| number <= self.head);
        let skip = known.ok_or(TooOld)? as usize;
        Ok(kept.skip(skip).take(limit).cloned().collect())
    }

    /// Passes the oldest change to the backlog. `limit` is the limit of the feed.
    fn drop_oldest(&mut self, limit: usize) {
        let Some(oldest) = self.changes.pop_front() else { return };
        self.bytes -= size(&oldest);
        self.backlog.offer(oldest, limit * BACKLOG_FACTOR);
    }

    fn was_expiry_published(&self, key: &[u8], expires: Option<Millis>) -> bool {
        self.expiries.as_ref().zip(expires).is_some_and(|(all, at)| all.was_published(at, key))
    }

    /// Begins a scan for the records of the owners in `turned_next`, which have gone up or down.
    /// Does nothing until the previous scan is complete, and all keys that it found are published.
    fn begin_next_scan(&mut self) {
        if self.next.is_none() && self.due.is_empty() {
            self.turned = core::mem::take(&mut self.turned_next);
            self.next = (!self.turned.is_empty()).then_some(WalkCursor::START);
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
            let has_turned = entry.value.is_some() && self.turned.contains(&entry.owner());
            if is_new && has_turned && !self.was_expiry_published(key, entry.expires) {
                found.push((key.into(), ChangeKind::Shown));
            }
        });
        self.next = next;
        self.due = found;
        let ActiveFeed { turned, due, .. } = self;
        for (key, shows) in due {
            let values = replica.values(key);
            let stays =
                shown(&values, replica).iter().all(|it| !turned.contains(&it.as_ref().owner()));
            // An owner went down, but another owner has the same value, so readers see nothing new.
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
    // Equal values need no policy, and readers see no conflict.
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
    // If another owner has the same value, readers see nothing new.
    let is_same = !before.is_empty() && !differ(&[before, after].concat());
    let kind = if is_same { ChangeKind::Update } else { ChangeKind::Shown };
    change_of_entry(key, kind, newest, differ(after))
}

/// Describes the current state of `key` as a change. The kind is `shows` if a value is visible, and
/// otherwise `shows_none`.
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
