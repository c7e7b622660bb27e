//! Keyspace notifications: their classes, their channels, and the names of inferred events.
//!
//! With `notify-keyspace-events KEA`, a change of `k` in database 0 is published on
//! `__keyspace@0__:k` and on `__keyevent@0__:set`. Every node sees every change, so each publishes
//! only to its own subscribers.
//!
//! A Redis command normally *announces* its events: it replicates their names with its writes. A
//! change without an announcement, for example one from a sync, shows only as a changed record. The
//! `names…` functions infer the Redis event from that record. For example, an element that appears
//! at the right end of a list is `rpush`. The inference is a best guess, because several commands
//! have the same effect.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::SystemTime;

use tombolo_data::CollectionType::{self, Counter};
use tombolo_data::{Announcement, Aspect, Stream, StreamRecord, Subject};
use tombolo_node::{Kind, Node, RawTable, WatchEvent};
use tombolo_redis::{ClientContext, notification};

use crate::collections::collection_at;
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
    pub(super) fn report_gap(&self, node: &Node, database: u8) {
        for (letter, form) in [(b'K', "keyspace"), (b'E', "keyevent")] {
            if self.classes().has(letter) {
                node.cut_off_subscribers(format!("__{form}@{database}__:"));
            }
        }
    }

    /// Publishes the events `names` for `key`, as far as their classes are enabled.
    pub(super) fn publish(&self, node: &Node, database: u8, names: &[(u8, &str)], key: &[u8]) {
        let classes = self.classes();
        let wanted = names.iter().filter(|(class, _)| classes.has(*class));
        for (_, name) in wanted {
            // Both forms may be on: one channel for each key, and one for each kind of event.
            for form in [b'K', b'E'].into_iter().filter(|form| classes.has(*form)) {
                let (channel, message) = notification(form, database, name, key);
                node.publish_here(channel, message);
            }
        }
    }
}

/// Class letter and Redis name of an event.
pub(super) type EventName = (u8, &'static str);

pub(super) const DELETED: &[EventName] = &[(b'g', "del")];
const EXPIRED: &[EventName] = &[(b'x', "expired")];

/// Returns true if the event concerns a record that only expresses a removal: a range tombstone, or
/// a counter shard whose increments have all been cancelled.
pub(super) fn is_removal_record(subject: Subject<'_>, event: &WatchEvent) -> bool {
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
pub(super) fn is_compaction(table: &RawTable, subject: Subject<'_>, event: &WatchEvent) -> bool {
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
pub(super) fn names(table: &RawTable, event: &WatchEvent) -> &'static [EventName] {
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
pub(super) struct KeyEndTracker {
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
    pub(super) fn names(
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
    pub(super) fn mark_written_in_transaction(&mut self, key: &Arc<[u8]>) {
        if self.mark_written(key) {
            self.rewritten.insert(Arc::clone(key));
        }
    }

    /// Records that the next change in the feed is not a write of the current transaction, but the
    /// expiry of an old record which the transaction then replaces. The event names that the
    /// transaction has replicated do not include that expiry, so it needs a notification of its
    /// own.
    pub(super) fn mark_next_as_expiry(&mut self) {
        self.next_is_expiry = true;
    }

    /// Returns true if `event` is the expiry that [`KeyEndTracker::mark_next_as_expiry`] has
    /// marked, and `key` was not reported as expired yet.
    pub(super) fn is_unreported_marked_expiry(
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
    pub(super) fn end_transaction(&mut self) {
        self.rewritten = HashSet::new();
        self.next_is_expiry = false;
    }

    /// Returns the key whose last element the latest changes have deleted, if any. `next` is the
    /// key of the following change: while that is the same collection, the decision is postponed.
    pub(super) fn take_emptied(
        &mut self,
        table: &RawTable,
        next: Option<&[u8]>,
    ) -> Option<Arc<[u8]>> {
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
    pub(super) fn mark_deleted(&mut self, table: &RawTable, key: &Arc<[u8]>) {
        self.refilled.remove(key);
        // The key's own TTL may pass later, which must not give a second event.
        if table.read_transaction(|at| at.has_ttl_record(key)) {
            self.expired.insert(Arc::clone(key));
        }
    }

    /// Returns true if the event `it` proves that its key had become empty, so that a `del` must be
    /// published first. For example, a hash has lost fields, and a command then reports `new` for
    /// that key. The hash cannot have existed in between.
    pub(super) fn was_emptied(&mut self, it: &Announcement<'_>) -> bool {
        let has_shrunk = self.shrunk.take_if(|key| **key == *it.key).is_some();
        (self.refilled.remove(it.key) || has_shrunk) && it.name == "new"
    }

    /// Notes that all changes so far were read.
    pub(super) fn mark_caught_up(&mut self) {
        self.refilled = HashSet::new();
        self.freed = HashSet::new();
    }
}

#[cfg(test)]
mod tests {
    use super::{EventClasses, *};
    use tombolo_data::encoding::TtlRecord;
    use tombolo_data::time::millis_at;
    use tombolo_node::{Consistency, Node, TableConfig};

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
}
