//! A single watch. It emits the content of the table, and then changes from its inbox or from the
//! feed.

use super::content::Content;
use super::deadlines::Deadlines;
use super::{Cursor, WatchEvent};
use crate::clock::ClockOffset;
use crate::model::debug_as;
use crate::table::RawTable;
use crate::table::hub::{BATCH, Found, Inbox};
use crate::table::span::{Filter, Span};
use futures_core::Stream;
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tombolo_core::{BacklogReader, ChangeKind, KeyChange, Kind, TooOld};
use tombolo_data::encoding::composite;
use tombolo_data::{Announcement, Aspect, CollectionType, Records, Subject};
use tombolo_store::Kept;

/// Stream of the changes of a table's keys; see [`RawTable::watch`].
///
/// The watch also implements [`Stream`]. It does not keep the node running, and ends with the
/// node or when the table is dropped.
pub struct Watch {
    span: Span,
    table: RawTable,
    inbox: Arc<Inbox>,
    /// Number of the last change that was read from the inbox or the feed.
    read: u64,
    /// Number of the last change that was emitted.
    emitted: u64,

    shape: Shape,
    /// Events that are ready to be emitted.
    told: VecDeque<WatchEvent>,
    /// True if the watch emits the table's content before the changes.
    tells_content: bool,
    tells_announcements: bool,
    /// `Some` for a watch [without payloads](Watch::without_payloads).
    backlog: Option<BacklogReader>,
    /// Position in the table's content; `None` once all of it has been read.
    content: Option<Content>,
    /// Changes to emit after the events in `told`.
    changes: VecDeque<Arc<KeyChange>>,
    deadlines: Option<Deadlines>,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
}

debug_as!(Watch, watch, span: watch.span);

/// Layout of the table's records: plain values, or objects of a bag.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Values,
    /// Keys are composite: a key and an object.
    Objects,
    /// Keys are composite: a key and the second key of an object. The value is the object.
    Versions,
}

/// Position at which a watch begins.
pub(super) enum Start<'c> {
    /// Begin with the current content of the table.
    Content,
    /// Begin with the next change.
    Now,
    /// Begin with the first change after a cursor.
    After(&'c Cursor),
}

/// Result of checking for new changes.
enum Looked {
    Progress,
    Idle,
    TooOld,
}

impl Watch {
    pub(super) fn new(raw: &RawTable, filter: Filter, start: Start<'_>) -> Watch {
        let engine = raw.engine();
        let shape = match (raw.kind(), raw.has_second_key()) {
            (Kind::Bag, false) => Shape::Objects,
            (Kind::Bag, true) => Shape::Versions,
            _ => Shape::Values,
        };
        let span = Span::new(filter, shape != Shape::Values);
        let table = raw.without_node();
        let inbox = table.hub().register(&table, &span, engine.runtime());
        let mut watch = Watch {
            table,
            inbox,
            read: 0,
            emitted: 0,
            span,
            shape,
            told: VecDeque::new(),
            tells_content: !matches!(start, Start::Now),
            tells_announcements: false,
            backlog: None,
            content: None,
            changes: VecDeque::new(),
            deadlines: None,
            ended: Box::pin(raw.access().running().clone().cancelled_owned()),
        };
        match start {
            Start::Content | Start::Now => watch.begin(),
            Start::After(cursor) if watch.goes_on_from(cursor) => {}
            // The cursor is unusable. A reset tells the program to drop its old copy.
            Start::After(_) => watch.reset(),
        }
        watch
    }

    /// Makes the watch emit [`WatchEvent::Delete`] at the moment a value expires, instead of
    /// seconds later. This covers the values that the watch emits from now on. The watch keeps a
    /// copy of each one that has an expiry.
    #[must_use]
    pub fn with_prompt_expiry(mut self) -> Watch {
        self.deadlines.get_or_insert_with(Deadlines::new);
        self
    }

    /// Makes the watch also emit the changes of [`Announcement::RECORD`]. A [`WatchEvent::Shown`]
    /// of it says that the next change is an expiry, and no write of the transaction. A
    /// [`WatchEvent::Hidden`] of it has the announcements of fields that have expired, whose
    /// deletes the watch then omits.
    #[must_use]
    pub fn with_announcements(mut self) -> Watch {
        self.tells_announcements = true;
        self
    }

    /// Lets the watch emit changes with an empty value, and with a shortened field or member, so
    /// that neither a large value nor a large transaction causes a [`WatchEvent::Reset`]. This is
    /// for programs that only need to know which keys have changed, and how.
    ///
    /// The table then keeps up to 64 MiB of unread changes for the watch, and one transaction of
    /// any size besides. Dropping such a watch takes the table's lock.
    #[must_use]
    pub fn without_payloads(mut self) -> Watch {
        let Watch { backlog, table, read, .. } = &mut self;
        backlog.get_or_insert_with(|| {
            table.peek(|table| table.add_backlog_reader(*read, Subject::strip_payload))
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

    /// Polls for the next event, and is pending only if all changes until now were emitted.
    /// [`Watch::next`] gets a change a moment after its write, from another task.
    pub fn poll_latest(&mut self, context: &mut Context<'_>) -> Poll<Option<WatchEvent>> {
        if let Poll::Ready(event) = self.poll(context) {
            return Poll::Ready(event);
        }
        // Skip the changes that the filter left out, because the feed may have dropped them.
        self.read = self.table.hub().reach(&self.inbox, self.read);
        self.inbox.fall_behind();
        self.poll(context)
    }

    /// Returns the position after the events that were taken so far, for [`RawTable::watch_from`].
    /// It also moves past changes that the filter leaves out. Before the first
    /// [`WatchEvent::Current`] it stands for the beginning: a watch that continues from there emits
    /// [`WatchEvent::Reset`] first.
    pub fn cursor(&self) -> Cursor {
        let number = (self.content.is_none() && self.told.is_empty()).then(|| self.reach());
        Cursor { process: self.table.me(), table: self.table.id(), number }
    }

    /// Returns an upper bound of the events that the table's changes so far will still cause. Takes
    /// the table's lock.
    pub fn pending_events(&self) -> u64 {
        self.table.start_feed().saturating_sub(self.reach()) + self.told.len() as u64
    }

    /// Returns the bytes of the keys and values that the watch keeps until they are taken.
    pub fn held(&self) -> usize {
        let told = self.told.iter().map(|event| match event {
            WatchEvent::Insert { key, value, .. } => key.len() + value.len(),
            // Only the table's content waits here.
            _ => 0,
        });
        let changes = self.changes.iter().map(|it| it.key.len() + it.value.len());
        told.chain(changes).sum::<usize>() + self.inbox.held()
    }

    fn reach(&self) -> u64 {
        if !self.changes.is_empty() {
            // Changes that were read and not taken yet must come again after the cursor.
            return self.emitted;
        }
        self.table.hub().reach(&self.inbox, self.read)
    }

    fn goes_on_from(&mut self, cursor: &Cursor) -> bool {
        let mine = cursor.process == self.table.me() && cursor.table == self.table.id();
        // A cursor from before the first `Current` has no number.
        let Some(number) = cursor.number.filter(|_| mine) else { return false };
        self.read = number;
        self.emitted = number;
        // A read of zero changes fails if the feed has dropped changes after the cursor.
        self.table.changes_since(number, 0).is_ok()
    }

    /// Begins with the content of the table, or with the next change.
    fn begin(&mut self) {
        self.changes.clear();
        self.deadlines.iter_mut().for_each(Deadlines::clear);
        self.inbox.give_up();
        // Note the feed's position before reading the content, so that no change is missed.
        self.read = self.table.start_feed();
        self.emitted = self.read;
        self.content = self.tells_content.then(Content::default);
    }

    fn reset(&mut self) {
        self.told.clear();
        self.told.push_back(WatchEvent::Reset);
        self.begin();
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<WatchEvent>> {
        loop {
            if let Some(event) = self.told.pop_front() {
                return Poll::Ready(Some(event));
            }
            if self.content.is_some() {
                self.read_content();
                if self.told.is_empty() {
                    // The filter let nothing through in this step. Yield, so that other tasks can
                    // run while a large table is read.
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                continue;
            }
            if let Some(mut change) = self.changes.pop_front() {
                let mut last = change.number;
                // A write of a number deletes its sums too, and is still one event.
                while let Some(next) = self.changes.front()
                    && is_one_write(&change, next)
                    && let Some(next) = self.changes.pop_front()
                {
                    last = next.number;
                    if counted_key(&next.key).is_none() {
                        change = next;
                    }
                }
                self.emitted = last;
                let is_announcement =
                    *change.key == *Announcement::RECORD && self.table.rules().has_collections;
                let is_omitted =
                    if self.tells_announcements { change.is_announced } else { is_announcement };
                if is_omitted || is_silent(&self.table, &change) {
                    continue;
                }
                let offset = self.table.clock_offset();
                // A number that is back by now has an announcement of its own.
                let has_expired = self.tells_announcements && is_expiry(&self.table, &change);
                let counted = (!has_expired).then(|| counted(&self.table, &change, offset));
                let event = (counted.flatten())
                    .unwrap_or_else(|| shown(&self.table, &change, self.shape, offset));
                let record = counted_key(&change.key).unwrap_or(&change.key);
                self.told.extend(follow(&mut self.deadlines, record, event, offset));
                continue;
            }
            // The hub stops delivering when the node or table ends. The remaining changes are in
            // the feed.
            let is_over = self.ended.as_mut().poll(context).is_ready();
            if is_over {
                self.inbox.fall_behind();
            }
            match self.look(context, is_over) {
                Looked::Progress => {}
                Looked::Idle if is_over => return Poll::Ready(None),
                Looked::Idle => return self.poll_expired(context).map(Some),
                Looked::TooOld => self.reset(),
            }
        }
    }

    fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<WatchEvent> {
        let Watch { deadlines: Some(deadlines), table, .. } = self else { return Poll::Pending };
        let shows = |record: &[u8]| table.get_record(record).is_some();
        deadlines.next_due(context, table, shows).map_or(Poll::Pending, Poll::Ready)
    }

    fn read_content(&mut self) {
        let Watch { content, table, span, told, shape, deadlines, .. } = self;
        let Some(reading) = content else { return };
        let offset = table.clock_offset();
        let all = reading.step(table, span, |record, entry| {
            if let Some(value) = entry.value {
                let (key, value) = named(&record.into(), value.into(), *shape);
                let expires = entry.expires.map(|at| offset.shown(at));
                let event = WatchEvent::Insert { key, value, expires };
                told.extend(follow(deadlines, record, event, offset));
            }
        });
        if all {
            *content = None;
            // From here on the watch continues with the changes.
            told.push_back(WatchEvent::Current);
        }
    }

    /// Looks for changes in the inbox, or in the feed if the inbox had overflowed.
    /// `is_over` says that no further changes will come.
    fn look(&mut self, context: &Context<'_>, is_over: bool) -> Looked {
        match self.inbox.take(context) {
            Found::Nothing => return Looked::Idle,
            Found::Changes(found) => {
                self.read = found.back().map_or(self.read, |change| change.number);
                self.changes.extend(found);
                // The backlog need not keep what has come through the inbox.
                if self.backlog.is_some() {
                    let _ = self.read_feed(0);
                }
            }
            Found::Behind => {
                let Ok(found) = self.read_feed(BATCH) else { return Looked::TooOld };
                if is_over && found.is_empty() {
                    return Looked::Idle;
                }
                self.read = found.last().map_or(self.read, |change| change.number);
                // Unlike the inbox, the feed has the changes of all keys.
                self.changes.extend(found.into_iter().filter(|change| self.span.has(&change.key)));
                self.table.hub().join(&self.inbox, self.read);
            }
        }
        Looked::Progress
    }

    /// Returns at most `most` of the changes that follow `read`.
    fn read_feed(&self, most: usize) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        let Some(reader) = self.backlog else { return self.table.changes_since(self.read, most) };
        self.table.peek(|table| table.changes_with_backlog(reader, self.read, most))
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
            self.table.peek(|table| table.remove_backlog_reader(reader));
        }
        self.table.hub().free_unused_feed(&self.table);
    }
}

fn follow(
    deadlines: &mut Option<Deadlines>,
    record: &[u8],
    event: WatchEvent,
    offset: ClockOffset,
) -> Option<WatchEvent> {
    match deadlines {
        Some(deadlines) => deadlines.follow(record, event, offset),
        None => Some(event),
    }
}

/// Converts a change into the event that the watch emits.
fn shown(table: &RawTable, change: &KeyChange, shape: Shape, offset: ClockOffset) -> WatchEvent {
    let mut seen = Some((Arc::clone(&change.value), change.expires));
    if change.contested {
        // The key has siblings. The policy is asked here, where a slow resolver delays only this
        // watch.
        seen = table.records().read(
            &change.key,
            || table.now(),
            |entry| entry.and_then(|entry| Some((entry.value?.into(), entry.expires))),
        );
    }
    let Some((value, expires)) = seen else {
        let (key, value) = named(&change.key, Arc::clone(&change.value), shape);
        return WatchEvent::Delete { key, value, expires: None };
    };
    let (key, value) = named(&change.key, value, shape);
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

/// Returns the event for a change of a number with increments. `None` for other changes.
fn counted(table: &RawTable, change: &KeyChange, offset: ClockOffset) -> Option<WatchEvent> {
    let increments_of = counted_key(&change.key);
    let key = increments_of.unwrap_or(&change.key);
    let sums = table.records().collection(key, table.now());
    let sums = sums.filter(|found| found.of() == Some(CollectionType::Counter));
    // A change of an increment record yields an event even if the number no longer exists.
    if sums.is_none() && increments_of.is_none() {
        return None;
    }
    let found = table.get_record(key);
    let entry = found.as_ref().map(Kept::entry);
    let expires = entry.and_then(|entry| entry.expires).map(|at| offset.shown(at));
    // A number is new if one record alone holds all its increments, and nobody has set it.
    let is_new = change.kind == ChangeKind::Insert
        && sums.is_some_and(|sums| sums.count() == 1)
        && table.records().get(key, || table.now()).is_none();
    let key = key.into();
    Some(match entry.and_then(|entry| entry.value).map(Arc::from) {
        Some(value) if is_new => WatchEvent::Insert { key, value, expires },
        Some(value) => WatchEvent::Update { key, value, expires },
        None => WatchEvent::Delete { key, value: Arc::default(), expires: None },
    })
}

/// Returns true if one of two changes in a row deletes a sum of the number that the other has set
/// or deleted.
fn is_one_write(first: &KeyChange, next: &KeyChange) -> bool {
    let deletes_sum_of = |change: &KeyChange, key: &[u8]| {
        change.kind == ChangeKind::Delete && counted_key(&change.key) == Some(key)
    };
    deletes_sum_of(next, &first.key)
        || next.kind == ChangeKind::Delete && deletes_sum_of(first, &next.key)
}

/// Returns true for changes that readers of a number do not see: a fold of its sums, and the delete
/// of a sum whose increments were all taken away before.
fn is_silent(table: &RawTable, change: &KeyChange) -> bool {
    let Some(key) = counted_key(&change.key) else { return false };
    let subject = Subject::of(&change.key);
    let is_delete = change.kind == ChangeKind::Delete;
    if subject.is_fold(&change.value) {
        // A sealed sum is also deleted when its number has expired, and may be new to this node.
        return change.kind == ChangeKind::Update || is_delete && table.get_record(key).is_some();
    }
    is_delete && subject.is_removal(&change.value)
}

/// Returns the key of the number whose increments a record holds. `None` for other records.
fn counted_key(record: &[u8]) -> Option<&[u8]> {
    let Subject { key, aspect } = Subject::of(record);
    matches!(aspect, Aspect::Increments(CollectionType::Counter, _)).then_some(key)
}

/// Returns the key and value as the program knows them: those of a bag are a key and an object.
fn named(key: &Arc<[u8]>, value: Arc<[u8]>, shape: Shape) -> (Arc<[u8]>, Arc<[u8]>) {
    if shape == Shape::Values {
        return (Arc::clone(key), value);
    }
    match composite::decode(key) {
        Some((key, object)) if shape == Shape::Objects => (key[..].into(), object.into()),
        Some((key, _)) => (key[..].into(), value),
        None => (Arc::clone(key), value),
    }
}
