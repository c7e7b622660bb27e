//! Direct transactions, which edit the table's keys in place.
//!
//! A transaction must be able to fail without a trace, and readers must see all of its writes or
//! none. There are two ways to get that:
//!
//! - A **direct** transaction holds the table's lock from its first read to its commit. So it can
//!   give each write its dot at once, and store it in the key's entry. Readers of that key wait for
//!   the commit, and an undo journal serves a rollback.
//! - A **staged** transaction lists its changes, and reads its own writes from clones of the keys.
//!   Its commit makes the changes (`writes/`). Long commands, proposals and strict tables are
//!   staged, because they lack the lock or the dots.
//!
//! The code of the data types is the same for both. For example, `INCR hits` reads the key through
//! [`Transaction::read_key`], and writes its counter shard through [`Transaction::put_part`].
//! These two pass the call on to [`Direct`] or to the change list.
//!
//! `transact.rs` begins and commits direct transactions, and falls back to staging.
//!
//! Invariant: a direct transaction never reads a key through [`Records`](crate::Records). It would
//! wait for its own commit there.

use crate::encoding::{CollectionType, Lifetime, PartKey, Role};
use crate::lifetimes;
use crate::records::{Collection, Member};
use crate::slots::{Reusable, Slots};
use crate::transaction::{Draft, Start, Transaction};
use crate::writes::{self, Writes};
use tombolo_core::{Change, EntryRef, Incarnation, Millis, NeedsStaging, Savepoint, Store, Table};

/// Bytes of writes beyond which a transaction is staged. Readers wait for a direct transaction,
/// and it keeps every version of a record, where a staged one keeps only the last.
const MAX_DIRECT_BYTES: usize = 1 << 20;

/// A store whose keys a direct transaction can read between [`Store::begin_edits`] and
/// [`Store::commit`].
pub trait OpenKeys: Store {
    /// Returns what `key` holds at `now`, with the edits so far. `now` must be the same until the
    /// commit. Asking for the same key again needs no lookup.
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_>;

    /// Returns only the collection of [`OpenKeys::open`].
    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection>;

    /// Returns a member of the collection under `key`, if that has the type `of`.
    fn seek(
        &mut self,
        key: &[u8],
        now: Millis,
        of: CollectionType,
        target: Seek<'_>,
    ) -> Option<Member<'_>>;

    /// Notes that a client has read the string under `key`, for eviction.
    fn note_use_of_string(&mut self, key: &[u8]);
}

/// The member that a command reads before it writes.
#[derive(Clone, Copy, Debug)]
pub enum Seek<'a> {
    /// The member with this name.
    Name(&'a [u8]),
    /// The member with this rank.
    Rank(usize),
}

impl Seek<'_> {
    /// Returns the member.
    #[inline]
    pub fn find_in(self, collection: &dyn Collection) -> Option<Member<'_>> {
        match self {
            Seek::Name(name) => collection.get(name),
            Seek::Rank(rank) => collection.nth(rank),
        }
    }
}

/// The content of a key that a direct transaction has opened.
#[derive(Clone, Copy)]
pub struct KeyView<'a> {
    /// The string, unless it has expired or has siblings.
    pub string: Option<EntryRef<'a>>,
    /// True if the string has siblings. Only the table's policy can tell what they show.
    pub has_siblings: bool,
    /// The collection. `None` if the key has neither members nor a lifetime.
    pub collection: Option<&'a dyn Collection>,
}

/// A table during a direct transaction, without the type of its store.
trait DirectTable {
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_>;
    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection>;
    fn seek(
        &mut self,
        key: &[u8],
        now: Millis,
        of: CollectionType,
        target: Seek<'_>,
    ) -> Option<Member<'_>>;
    fn note_use_of_string(&mut self, key: &[u8]);
    fn store(&self) -> &dyn Store;
    fn write(&mut self, now: Millis, record: &[u8], change: Change<'_>)
    -> Result<(), NeedsStaging>;
    fn savepoint(&self) -> Savepoint;
    fn roll_back(&mut self, savepoint: Savepoint);
    /// Undoes all writes, and ends the direct transaction.
    fn abort(&mut self);
}

/// Aborts the direct transaction of a table when it is dropped, unless that has ended. So a panic
/// in a command does not leave readers waiting for ever.
pub(crate) struct OpenTable<'t, S: Store> {
    pub(crate) table: &'t mut Table<S>,
    pub(crate) is_open: bool,
}

impl<S: OpenKeys> DirectTable for OpenTable<'_, S> {
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_> {
        self.table.store_mut().open(key, now)
    }

    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection> {
        self.table.store_mut().open_collection(key, now)
    }

    fn seek(
        &mut self,
        key: &[u8],
        now: Millis,
        of: CollectionType,
        target: Seek<'_>,
    ) -> Option<Member<'_>> {
        self.table.store_mut().seek(key, now, of, target)
    }

    fn note_use_of_string(&mut self, key: &[u8]) {
        self.table.store_mut().note_use_of_string(key);
    }

    fn store(&self) -> &dyn Store {
        self.table.store()
    }

    fn write(&mut self, now: Millis, key: &[u8], change: Change<'_>) -> Result<(), NeedsStaging> {
        self.table.write_direct(now, key, change)
    }

    fn savepoint(&self) -> Savepoint {
        self.table.savepoint()
    }

    fn roll_back(&mut self, savepoint: Savepoint) {
        self.table.roll_back(savepoint);
    }

    fn abort(&mut self) {
        self.abort_if_open();
    }
}

impl<S: Store> OpenTable<'_, S> {
    #[inline]
    fn abort_if_open(&mut self) {
        if std::mem::take(&mut self.is_open) {
            abort(self.table);
        }
    }
}

#[cold]
fn abort<S: Store>(table: &mut Table<S>) {
    table.roll_back(Savepoint::default());
    table.commit_direct(|_| ());
}

impl<S: Store> Drop for OpenTable<'_, S> {
    #[inline]
    fn drop(&mut self) {
        self.abort_if_open();
    }
}

/// The memory that a table keeps from one transaction to the next.
#[derive(Default)]
pub(crate) struct Buffers {
    /// The change list of the last staged transaction.
    pub(crate) writes: Option<Box<Writes>>,
    /// The key of a collection's record.
    pub(crate) record: Vec<u8>,
    /// The keys in which a direct transaction may have left garbage.
    pub(crate) shrunk: Slots<()>,
}

impl Reusable for () {
    fn reset(&mut self) {}
}

/// The state of a direct transaction.
pub(crate) struct Direct<'a> {
    table: &'a mut dyn DirectTable,
    buffers: &'a mut Buffers,
    /// The process that makes the writes.
    me: Incarnation,
    /// The beginning of the innermost attempt.
    savepoint: Savepoint,
    /// Bytes that the transaction may still write.
    free_bytes: usize,
    /// True if the commit of a new member may have to repeat its lifetime ([`lifetimes::repeat`]).
    repeats_lifetimes: bool,
    /// True once a key was opened.
    has_opened: bool,
    /// Set once the transaction has to run again. It is the work that the meter had counted then.
    restart: Option<u64>,
}

impl<'a> Direct<'a> {
    /// Returns the state of a transaction of the process `me`, which may write `room` bytes.
    #[inline]
    pub(crate) fn new<S: OpenKeys>(
        table: &'a mut OpenTable<'_, S>,
        buffers: &'a mut Buffers,
        me: Incarnation,
        room: usize,
        repeats_lifetimes: bool,
    ) -> Self {
        Direct {
            table,
            buffers,
            me,
            savepoint: Savepoint::default(),
            free_bytes: room.min(MAX_DIRECT_BYTES),
            repeats_lifetimes,
            has_opened: false,
            restart: None,
        }
    }

    /// Returns what `key` holds at `now`, the time of the transaction.
    #[inline]
    pub(crate) fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_> {
        self.has_opened = true;
        self.table.open(key, now)
    }

    /// Returns only the collection of [`Direct::open`].
    #[inline]
    pub(crate) fn collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection> {
        self.has_opened = true;
        self.table.open_collection(key, now)
    }

    /// Does [`OpenKeys::seek`].
    #[inline]
    pub(crate) fn seek(
        &mut self,
        key: &[u8],
        now: Millis,
        of: CollectionType,
        target: Seek<'_>,
    ) -> Option<Member<'_>> {
        self.has_opened = true;
        self.table.seek(key, now, of, target)
    }

    /// Notes that a client has read the string under `key`, for eviction.
    pub(crate) fn note_use_of_string(&mut self, key: &[u8]) {
        self.table.note_use_of_string(key);
    }

    /// Returns true once a key is open, so that reading it as other readers do would wait.
    pub(crate) fn has_opened(&self) -> bool {
        self.has_opened
    }

    /// Passes the one version of `record` to `see`, if it has any.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`] if the record has siblings, or if a range tombstone has deleted it.
    pub(crate) fn read(
        &mut self,
        record: &[u8],
        now: Millis,
        see: &mut dyn FnMut(EntryRef<'_>),
    ) -> Result<(), NeedsStaging> {
        let Some(part) = PartKey::parse(record) else {
            let view = self.open(record, now);
            view.string.into_iter().for_each(see);
            return if view.has_siblings { Err(NeedsStaging) } else { Ok(()) };
        };
        self.collection(part.key, now);
        let store = self.table.store();
        let has_markers = !store.clear_markers().is_empty();
        let mut versions = 0;
        store.entries(record, &mut |entry| {
            versions += 1 + usize::from(has_markers && store.is_cleared(record, &entry));
        });
        if versions > 1 {
            return Err(NeedsStaging);
        }
        store.entries(record, see);
        Ok(())
    }

    /// Writes the string under `key`.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`]. The caller must call [`Transaction::stage`].
    #[inline]
    pub(crate) fn write_string(
        &mut self,
        now: Millis,
        key: &[u8],
        change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        self.admit(key.len(), change.value())?;
        self.table.write(now, key, change)
    }

    /// Writes a record of a collection.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`]. The caller must call [`Transaction::stage`].
    #[inline]
    pub(crate) fn write_part(
        &mut self,
        now: Millis,
        part: PartKey<'_>,
        mut change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        let value = change.value();
        self.admit(part.encoded_length(), value)?;
        part.encode(&mut self.buffers.record);
        match part.role {
            Role::Cleared => return Err(NeedsStaging),
            Role::Lifetime => change = self.dated(now, part.key, change),
            _ if self.repeats_lifetimes && value.is_some() && self.expires(part.key, now) => {
                return Err(NeedsStaging);
            }
            _ => {}
        }
        if writes::may_leave_garbage(part, value) {
            self.note_shrunk(part.key);
        }
        self.table.write(now, &self.buffers.record, change)
    }

    /// Checks that the transaction may write `value` to a record whose key has this length.
    #[inline]
    fn admit(&mut self, key_length: usize, value: Option<&[u8]>) -> Result<(), NeedsStaging> {
        if self.must_restart() {
            return Err(NeedsStaging);
        }
        let size = writes::OVERHEAD + key_length + value.map_or(0, <[u8]>::len);
        self.free_bytes = self.free_bytes.checked_sub(size).ok_or(NeedsStaging)?;
        self.has_opened = true;
        Ok(())
    }

    #[inline(never)]
    fn note_shrunk(&mut self, key: &[u8]) {
        if self.buffers.shrunk.find(key).is_none() {
            self.buffers.shrunk.push(key);
        }
    }

    #[inline(never)]
    fn expires(&mut self, key: &[u8], now: Millis) -> bool {
        let lifetime = self.collection(key, now).and_then(Collection::lifetime);
        lifetime.and_then(Lifetime::expires).is_some()
    }

    /// Gives a new lifetime its birth, as [`lifetimes::date`] does at the commit of staged writes.
    /// The buffer must have the key of the lifetime's record.
    #[inline(never)]
    fn dated<'c>(&mut self, now: Millis, key: &[u8], change: Change<'c>) -> Change<'c> {
        let Change::Put { value, expires, .. } = change else { return change };
        let oldest = self.collection(key, now).and_then(Collection::oldest);
        let me = self.me;
        let record = &self.buffers.record;
        let original = Some(lifetimes::birth(self.table.store(), record, oldest, now, me));
        Change::Renew { value, expires, owner: me, original }
    }

    /// Returns the number of writes so far.
    pub(crate) fn written(&self) -> usize {
        self.table.savepoint().writes()
    }

    /// Returns true if the transaction has to run again, so that its further writes are useless.
    #[inline]
    pub(crate) fn must_restart(&self) -> bool {
        self.restart.is_some()
    }

    /// Begins an attempt, and returns the savepoint of the one around it.
    #[inline]
    pub(crate) fn begin_attempt(&mut self) -> Savepoint {
        std::mem::replace(&mut self.savepoint, self.table.savepoint())
    }

    /// Ends an attempt.
    #[inline]
    pub(crate) fn end_attempt(&mut self, outer: Savepoint) {
        self.savepoint = outer;
    }

    /// Undoes the writes of the innermost attempt.
    pub(crate) fn roll_back(&mut self) {
        self.table.roll_back(self.savepoint);
    }

    /// Returns the buffer for the key of a collection's record.
    #[inline]
    pub(crate) fn record_buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffers.record
    }
}

impl Transaction<'_> {
    /// Makes the transaction a staged one, if it is direct. Returns false if that is too late,
    /// because it has written. All its further writes then fail with
    /// [`Halted`](crate::TransactionError::Halted), and it will run again.
    #[inline]
    pub(crate) fn stage(&mut self) -> bool {
        self.direct.is_none() || self.leave_direct()
    }

    /// Takes back the exhaustion with which [`Transaction::stage`] has stopped a transaction that
    /// has to run again. So the meter counts only the work that was done.
    #[inline]
    pub(crate) fn rewind_meter(&self) {
        if let Some(spent) = self.direct.as_ref().and_then(|direct| direct.restart) {
            self.meter.iter().for_each(|meter| meter.rewind(spent));
        }
    }

    /// Does [`Transaction::finish`] without moving the transaction.
    #[cold]
    pub(crate) fn take_draft(&mut self) -> Box<Draft> {
        let spent = Transaction::new(self.records, Start { room: None, ..self.start });
        Box::new(std::mem::replace(self, spent).finish())
    }

    #[cold]
    fn leave_direct(&mut self) -> bool {
        let Some(direct) = &mut self.direct else { return true };
        if direct.written() > 0 || direct.must_restart() {
            direct.restart.get_or_insert(self.meter.as_ref().map_or(0, |meter| meter.spent()));
            // A script ignores errors if it likes, but not the end of its allowance.
            self.meter.iter().for_each(|meter| meter.exhaust());
            return false;
        }
        direct.table.abort();
        let mut writes = direct.buffers.writes.take().unwrap_or_default();
        writes.begin(self.start.writer, self.start.stamp);
        self.writes = Some(writes);
        self.direct = None;
        true
    }
}
