//! The transaction: reads of a table at one time, and writes that take effect together.
//!
//! This file reads and writes records, and the files of the types add the operations on values.
//! They need not know whether the transaction is direct or staged (see `direct.rs`).

use crate::bag::TransactionBag;
use crate::direct::Direct;
use crate::encoding::{CollectionType, PartKey, RESERVED};
use crate::error::TransactionError;
use crate::meter::{LOOKUP, Meter, WRITE};
use crate::reads::Reads;
use crate::records::{Collection, Found, Records};
use crate::rules::Rules;
use crate::time::ClockOffset;
use crate::writes::{Kind, Writes};
use hashbrown::HashTable;
use hashbrown::hash_table::Entry::Vacant;
use std::{fmt, mem, sync::Arc, time::SystemTime};
use tombolo_core::{Entry, EntryRef, Incarnation, LeaseId, MAX_RECORD, Millis, Stamp};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The conditions under which a transaction runs; from [`Writer::start`](crate::Writer::start).
#[derive(Clone, Copy, Debug)]
pub struct Start {
    pub(crate) rules: Rules,
    /// The time of the transaction. No write of the table has a later stamp.
    pub(crate) now: Millis,
    /// The stamp that the table's next write would get.
    pub(crate) stamp: Stamp,
    /// The id under which increments are summed and elements are placed.
    pub(crate) writer: Incarnation,
    /// The leader, for all this node knows. In a strict table it equals `writer`.
    pub(crate) leader: Incarnation,
    /// True if `leader` is to make the writes.
    pub(crate) is_proposal: bool,
    /// True if reads may call the table's function.
    pub(crate) asks: bool,
    /// Number of members of the cluster, which sums record.
    pub(crate) members: u16,
    /// True if no other node can be writing as the leader, for all this node knows.
    pub(crate) leads_all: bool,
    /// True if a former member may be writing as a leader, because it was forgotten.
    pub(crate) has_forgotten: bool,
    /// True if the keys of a bag are shown as sets.
    pub(crate) has_sets: bool,
    /// The lease that new values belong to.
    pub(crate) lease: Option<LeaseId>,
    /// The last number that `writer` has used for a sum or a place in this table.
    pub(crate) unique: u64,
    /// Limit of the memory of the writes, in bytes. `None` if the transaction may only read.
    pub(crate) room: Option<usize>,
    /// Number of members up to which a collection is deleted member by member.
    pub(crate) few: usize,
    /// The state from which the next random number follows.
    pub(crate) seed: u64,
}

impl Start {
    /// The conditions of a transaction that only reads, at the time `now`. Its random numbers
    /// follow from `seed`.
    #[inline]
    pub fn reading(rules: Rules, now: Millis, seed: u64) -> Start {
        let writer = Incarnation(0);
        Start {
            rules,
            now,
            stamp: Stamp(0),
            writer,
            leader: writer,
            is_proposal: false,
            asks: true,
            members: 0,
            leads_all: false,
            has_forgotten: false,
            has_sets: false,
            lease: None,
            unique: 0,
            room: None,
            few: 0,
            seed,
        }
    }

    /// The same conditions for a transaction whose writes the leader will make. It gets sums of its
    /// own: this process extends its usual ones meanwhile, which would lose an increment.
    #[must_use]
    pub fn proposing(self) -> Start {
        Start { writer: Incarnation(!self.writer.0), is_proposal: true, asks: true, ..self }
    }

    /// The same conditions, with or without calls of the table's function. Such a call may take any
    /// time, so a transaction that others wait for must make none.
    #[must_use]
    pub fn asking(self, asks: bool) -> Start {
        Start { asks, ..self }
    }

    /// Returns the writer that commits the transaction.
    pub(crate) fn committer(&self) -> Incarnation {
        if self.is_proposal { self.leader } else { self.writer }
    }
}

/// Reads and writes of several keys of one table that take effect together, or not at all.
///
/// Reads see the writes that the same transaction made before. Other readers see these writes only
/// after the commit. Time stands still during a transaction, so no key expires in the middle of
/// one. A transaction has no limit but memory.
pub struct Transaction<'a> {
    pub(crate) records: &'a dyn Records,
    pub(crate) start: Start,
    /// The reads so far. `None` if they need no validation.
    pub(crate) reads: Option<Reads>,
    /// The version of the table at every read that was noted. `None` if it has changed between two.
    pub(crate) version: Option<u64>,
    /// See [`Transaction::check_decided`].
    pub(crate) is_unresolved: bool,
    /// The change list of a staged transaction. Boxed, because every command moves its transaction.
    pub(crate) writes: Option<Box<Writes>>,
    /// The state of a direct transaction. With neither this nor `writes`, it may only read.
    pub(crate) direct: Option<Direct<'a>>,
    /// The meter of the work. `None` if the work has no limit.
    pub(crate) meter: Option<Meter>,
    /// The snapshot of a bag's index, once a read has needed it.
    pub(crate) bag: Option<Box<TransactionBag>>,
    /// The stored collection that was found last. Most commands ask for theirs more than once.
    latest: Option<Arc<dyn Collection>>,
    /// Hashes of the keys for which the meter has earned.
    earned_for: HashTable<u64>,
    /// Number of keys that were looked up, or more.
    lookups: usize,
    /// Number of times that a value was asked for and found.
    pub(crate) hits: u64,
    /// Number of times that a value was asked for and missing.
    pub(crate) misses: u64,
}

/// A transaction that has ended, and waits for its commit.
pub struct Draft {
    pub(crate) start: Start,
    pub(crate) reads: Option<Reads>,
    pub(crate) writes: Box<Writes>,
    /// The meter, whose overseer holds the memory of the writes until they are made.
    pub(crate) meter: Option<Meter>,
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("writes", &self.written()).finish_non_exhaustive()
    }
}

impl Draft {
    /// Returns the memory of the written values, in bytes.
    pub fn bytes(&self) -> usize {
        self.writes.bytes()
    }

    /// Returns true if every key still holds what the transaction read. Keys are read at the
    /// transaction's time, so one that has expired since has not changed.
    pub fn holds(&self, records: &dyn Records) -> bool {
        self.reads.as_ref().is_none_or(|reads| reads.hold(records, self.start.now))
    }
}

impl<'a> Transaction<'a> {
    /// Begins a transaction while others may write. It notes its reads, for the commit to validate.
    pub fn optimistic(records: &'a dyn Records, start: Start) -> Transaction<'a> {
        Transaction {
            reads: Some(Reads::default()),
            version: records.version(),
            ..Transaction::new(records, start)
        }
    }

    /// Begins a transaction that notes no reads. The caller must make sure that nothing it reads
    /// changes meanwhile.
    #[inline]
    pub fn new(records: &'a dyn Records, start: Start) -> Transaction<'a> {
        Transaction::reusing(records, start, None)
    }

    #[inline]
    pub(crate) fn reusing(
        records: &'a dyn Records,
        start: Start,
        spare: Option<Box<Writes>>,
    ) -> Self {
        let mut writes = start.room.map(|_| spare.unwrap_or_default());
        writes.iter_mut().for_each(|writes| writes.begin(start.writer, start.stamp));
        Transaction { writes, ..Transaction::without_writes(records, start) }
    }

    #[inline(always)]
    pub(crate) fn direct(records: &'a dyn Records, start: Start, direct: Direct<'a>) -> Self {
        Transaction { direct: Some(direct), ..Transaction::without_writes(records, start) }
    }

    #[inline(always)]
    fn without_writes(records: &'a dyn Records, start: Start) -> Self {
        Transaction {
            records,
            start,
            reads: None,
            version: None,
            is_unresolved: false,
            writes: None,
            direct: None,
            meter: None,
            bag: None,
            latest: None,
            earned_for: HashTable::new(),
            lookups: 0,
            hits: 0,
            misses: 0,
        }
    }

    /// Makes the transaction fit for another request, under the conditions that it began with. Its
    /// writes stay, and so do the numbers that it has used.
    pub(crate) fn restart(&mut self, start: Start) {
        self.start = Start { unique: self.start.unique, seed: self.start.seed, ..start };
        self.meter = None;
        self.earned_for.clear();
        if let Some(writes) = &mut self.writes {
            writes.is_spared = None;
            writes.announced = None;
        }
    }

    /// Ends the transaction.
    #[inline]
    pub fn finish(self) -> Draft {
        let mut writes = self.writes.unwrap_or_default();
        writes.finish();
        Draft { start: self.start, reads: self.reads, writes, meter: self.meter }
    }

    /// Charges all further work of the transaction to `meter`.
    #[inline]
    pub fn set_meter(&mut self, meter: Meter) {
        self.meter = Some(meter);
    }

    /// Removes the meter, so that the caller can pass it to its next transaction.
    #[inline]
    pub fn take_meter(&mut self) -> Option<Meter> {
        self.rewind_meter();
        self.meter.take()
    }

    /// The meter of the transaction's work, if it has one.
    #[inline]
    pub fn meter(&self) -> Option<&Meter> {
        self.meter.as_ref()
    }

    /// Charges `units` of work that allocates or copies `bytes` bytes. The transaction charges its
    /// own operations; this is for the work that a caller does with their results.
    ///
    /// # Errors
    ///
    /// [`TransactionError::Halted`] if the work must not be done.
    #[inline]
    pub fn charge(&self, units: u64, bytes: usize) -> Result<(), TransactionError> {
        let goes_on = self.meter.as_ref().is_none_or(|meter| meter.take(units, bytes));
        if goes_on { Ok(()) } else { Err(TransactionError::Halted) }
    }

    /// Charges the lookup of `key`.
    #[inline]
    pub(crate) fn charge_lookup(&mut self, key: &[u8]) -> Result<(), TransactionError> {
        // Readers must not wait for a long transaction.
        if self.meter.as_ref().is_some_and(Meter::is_proportional) && !self.stage() {
            return Err(TransactionError::Halted);
        }
        self.charge(LOOKUP, key.len())
    }

    /// Begins a long allowance anew if half of its fixed part is spent, for a caller that limits
    /// the whole work in another way. A meter that has halted, or is short, stays as it is.
    pub fn renew_allowance(&mut self) {
        if self.meter.as_ref().is_some_and(Meter::renew) {
            self.earned_for.clear();
        }
    }

    /// Raises the allowance for the items and bytes under `key`, unless that was done before.
    pub(crate) fn earn_once(&mut self, key: &[u8], size: impl FnOnce() -> (usize, usize)) {
        let Some(meter) = self.meter.as_ref().filter(|it| it.is_proportional()) else { return };
        let hash = xxh3_64_with_seed(key, self.start.writer.0);
        if let Vacant(place) = self.earned_for.entry(hash, |known| *known == hash, |known| *known) {
            place.insert(hash);
            let (items, bytes) = size();
            meter.earn(items, bytes);
        }
    }

    /// Asks the meter for the copies of keys and values that a commit makes: for the table, for its
    /// index and for the peers. The meter halts if they are not granted.
    pub fn announce_commit(&self) {
        let Some((meter, writes)) = self.meter.as_ref().zip(self.writes.as_ref()) else { return };
        let copies = |of_deletes: bool| -> usize {
            let some = writes.iter().filter(|(_, it)| (it.kind == Kind::Delete) == of_deletes);
            some.map(|(record, write)| 2 * (record.len() + write.value.len())).sum()
        };
        meter.overseer().inspect(|overseer| overseer.begin_removal());
        meter.check(copies(true));
        meter.overseer().inspect(|overseer| overseer.end_removal(0));
        meter.check(copies(false));
    }

    /// Hints that these keys are about to be used. For some dozens that takes little longer than
    /// the lookup of one.
    pub fn prefetch<'k>(&self, mut keys: impl Iterator<Item = &'k [u8]>) {
        self.records.prefetch(&mut keys);
    }

    /// Returns true while the transaction edits its keys in place, and false if it is staged.
    pub fn is_direct(&self) -> bool {
        self.direct.is_some()
    }

    /// Returns the number of records that were written.
    pub fn written(&self) -> usize {
        let staged = || self.writes.as_ref().map_or(0, |writes| writes.iter().len());
        self.direct.as_ref().map_or_else(staged, Direct::written)
    }

    /// Returns the time of the transaction as a cluster time, in whole milliseconds.
    #[inline]
    pub fn now(&self) -> SystemTime {
        self.offset().shown(self.start.now)
    }

    /// Returns the offset between the times of users and those of the records.
    #[inline]
    pub(crate) fn offset(&self) -> ClockOffset {
        self.start.rules.clock_offset
    }

    /// Returns [`Transaction::now`] in milliseconds.
    #[inline]
    pub(crate) fn cluster_millis(&self) -> Millis {
        self.offset().to_cluster(self.start.now)
    }

    /// Converts an expiry that a user gives to the time of the table.
    #[inline]
    pub(crate) fn stored_expiry(&self, expires: Option<SystemTime>) -> Option<Millis> {
        expires.map(|at| self.offset().stored(at))
    }

    /// Returns true if the table can have hashes, sets, sorted sets, lists and streams.
    pub fn takes_collections(&self) -> bool {
        self.start.rules.has_collections
    }

    /// Returns true if the table is strict.
    pub fn is_strict(&self) -> bool {
        self.start.rules.is_strict
    }

    /// Returns a random number, which is not fit for secrets (SplitMix64: Steele, Lea and Flood).
    pub fn random(&mut self) -> u64 {
        self.start.seed = self.start.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.start.seed;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns true if the transaction has looked up one key at most.
    #[inline]
    pub fn is_single_read(&self) -> bool {
        self.lookups <= 1
    }

    /// Counts a read that no commit validates, so that the transaction can still tell if all its
    /// reads show one state of the table.
    pub(crate) fn note_unvalidated_read(&mut self) {
        self.lookups += 1;
        self.version.take_if(|first| Some(*first) != self.records.version());
    }

    /// Returns true if an [optimistic](Self::optimistic) transaction has made all its reads before
    /// the table changed. They then show one state of it, however long the transaction took after.
    pub fn saw_one_moment(&self) -> bool {
        self.version.is_some()
    }

    /// Calls `run`, and drops its writes if it fails. Earlier writes stay. Attempts can be nested.
    #[inline]
    pub fn attempt<R, E>(&mut self, run: impl FnOnce(&mut Self) -> Result<R, E>) -> Result<R, E> {
        let outer = self.writes.as_deref_mut().map(Writes::begin_attempt);
        let outer_direct = self.direct.as_mut().map(Direct::begin_attempt);
        let result = run(self);
        if result.is_err() {
            self.roll_back();
        }
        if let Some((writes, outer)) = self.writes.as_mut().zip(outer) {
            writes.end_attempt(outer);
        }
        if let Some((direct, outer)) = self.direct.as_mut().zip(outer_direct) {
            direct.end_attempt(outer);
        }
        result
    }

    /// Drops the writes so far. Inside an [attempt](Self::attempt), drops only the writes of that.
    pub fn roll_back(&mut self) {
        self.direct.iter_mut().for_each(Direct::roll_back);
        if self.writes.as_mut().is_some_and(|writes| writes.roll_back()) {
            // The writes that are left are applied to their collections, or their bag, once more.
            self.bag = None;
            let _ = self.charge(WRITE * self.written() as u64, 0);
        }
    }

    /// Returns the numbers of keys whose values were found, and of those that were missing.
    #[inline]
    pub fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits, self.misses)
    }

    /// Returns true if `condition` holds, also after the writes of earlier requests in this
    /// transaction. It must then also hold at the commit.
    pub(crate) fn requires(&mut self, condition: &Reads) -> bool {
        let reads_open_keys = |direct: &Direct<'_>| direct.has_opened() && !condition.is_empty();
        if self.direct.as_ref().is_some_and(reads_open_keys) && !self.stage() {
            return false;
        }
        let is_written = |key| {
            self.writes.as_ref().is_some_and(|writes| match condition.has_read_members(key) {
                true => writes.concern(key),
                false => writes.concern_watched(key),
            })
        };
        let holds =
            !condition.keys().any(is_written) && condition.hold(self.records, self.start.now);
        if let Some(reads) = self.reads.as_mut().filter(|_| holds) {
            reads.note_all(condition);
        }
        holds
    }

    /// Returns true if `key` cannot be a user's key, because it looks like a collection's record.
    #[inline]
    pub fn is_reserved(&self, key: &[u8]) -> bool {
        key.starts_with(&RESERVED) && self.takes_collections()
    }

    /// Calls `look` with the string and the collection under `key`, with the transaction's own
    /// writes, and with the meter. It earns the allowance for the key.
    #[inline]
    pub(crate) fn read_key<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<&EntryRef<'_>>, Option<Found<'_>>, Option<&Meter>) -> R,
    ) -> R {
        let now = self.start.now;
        if let Some(direct) = &mut self.direct {
            let notes_use = self.start.rules.evict.goes_by_use();
            if notes_use {
                direct.note_use_of_string(key);
            }
            let view = direct.open(key, now);
            if !view.has_siblings {
                view.collection.filter(|_| notes_use).inspect(|it| self.records.note_use(*it));
                let found = view.collection.map(Found::Open);
                return look(view.string.as_ref(), found, self.meter.as_ref());
            }
            if !self.stage() {
                return look(None, None, self.meter.as_ref());
            }
        }
        let mut look = Some(look);
        let mut result = None;
        self.read_stored_key(key, &mut |string, found, meter| {
            result = look.take().map(|look| look(string, found.map(Found::Shared), meter));
        });
        result.expect("the key is passed once")
    }

    /// Does [`Transaction::read_key`] for a transaction that is not direct.
    #[inline]
    fn read_stored_key(&mut self, key: &[u8], see: &mut SeeKey<'_>) {
        let is_unchanged = |writes: &Writes| writes.revoked.is_empty() && !writes.concern(key);
        let is_as_stored = self.writes.as_deref().is_none_or(is_unchanged)
            && self.latest.as_ref().is_none_or(|latest| latest.key() != key)
            && !self.start.rules.has_function
            && !self.meter.as_ref().is_some_and(Meter::is_proportional);
        if !is_as_stored {
            let found = self.collection(key);
            return self.read_string_beside(key, found, see);
        }
        self.lookups += 1;
        let records = self.records;
        records.key(key, self.start.now, &mut |string, found| {
            if let Some(reads) = &mut self.reads {
                reads.note_record(key, string.as_ref());
            }
            let Transaction { start, reads, version, latest, .. } = self;
            let found = found.map(Collection::snapshot);
            let found = note_found((records, start), (reads, version), latest, key, found);
            see(string.as_ref(), found, self.meter.as_ref());
        });
    }

    /// Calls `see` with the string under `key`, and with `found`, which is its collection.
    pub(crate) fn read_string_beside(
        &mut self,
        key: &[u8],
        found: Option<Arc<dyn Collection>>,
        see: &mut SeeKey<'_>,
    ) {
        self.earn_for(key, found.as_deref());
        // The lookup borrows the whole transaction.
        let meter = self.meter.take();
        self.record(key, |string| see(string.as_ref(), found, meter.as_ref()));
        self.meter = meter;
    }

    /// Calls `look` with the entry that a record shows.
    #[inline]
    pub(crate) fn record<R>(
        &mut self,
        record: &[u8],
        look: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        let now = self.start.now;
        self.lookups += 1;
        let mut look = Some(look);
        let mut result = None;
        if let Some(direct) = &mut self.direct {
            let read = direct.read(record, now, &mut |entry| {
                result = look.take().map(|look| look(Some(entry).filter(|it| it.is_visible(now))));
            });
            if read.is_ok() || !self.stage() {
                return result
                    .or_else(|| look.map(|look| look(None)))
                    .expect("one of them is left");
            }
        }
        let look = look.expect("a read that needs staging passes nothing");
        if !self.revoked_leases().is_empty()
            && let Some(shown) = self.read_after_revocation(record)
        {
            return look(shown.as_ref().map(Entry::as_ref));
        }
        if let Some(written) = self.writes.as_ref().and_then(|writes| writes.entry(record)) {
            return look(written.filter(|entry| entry.is_visible(now)));
        }
        if let Some(siblings) = self.conflict(record) {
            return look(self.read_conflict(record, siblings).as_ref().map(Entry::as_ref));
        }
        let mut look = Some(look);
        let mut show = |entry: Option<EntryRef<'_>>| {
            let Some(look) = look.take() else { return };
            if let Some(reads) = &mut self.reads {
                reads.note_record(record, entry.as_ref());
                self.version.take_if(|first| Some(*first) != self.records.version());
            }
            result = Some(look(entry));
        };
        self.records.read(record, now, &mut |entry| show(Some(entry)));
        show(None);
        result.expect("the first call of `show` sets the result")
    }

    /// Calls `look` with the collection under `key`, with the transaction's own writes. Unlike
    /// [`Transaction::collection`], this takes no snapshot in a direct transaction.
    #[inline]
    pub(crate) fn read_collection<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<&dyn Collection>) -> R,
    ) -> R {
        match &mut self.direct {
            Some(direct) => look(direct.collection(key, self.start.now)),
            None => look(self.collection(key).as_deref()),
        }
    }

    /// Returns a snapshot of the collection under `key`, with the transaction's own writes. `None`
    /// if no record of one is left.
    #[inline]
    pub(crate) fn collection(&mut self, key: &[u8]) -> Option<Arc<dyn Collection>> {
        self.collection_lagging(key, None)
    }

    /// Does the same as [`Transaction::collection`]. [`Writes::collection`] explains `lagging`.
    #[inline]
    pub(crate) fn collection_lagging(
        &mut self,
        key: &[u8],
        lagging: Option<CollectionType>,
    ) -> Option<Arc<dyn Collection>> {
        let Transaction { records, start, reads, version, writes, direct, latest, .. } = self;
        if let Some(direct) = direct {
            return direct.collection(key, start.now).map(Collection::snapshot);
        }
        let mut stored = || {
            if let Some(found) = latest.as_ref().filter(|found| found.key() == key) {
                return Some(Arc::clone(found));
            }
            let found = records.collection(key, start.now);
            note_found((*records, start), (reads, version), latest, key, found)
        };
        let or_new = || stored().unwrap_or_else(|| records.new_collection(key));
        writes
            .as_mut()
            .and_then(|writes| writes.collection(key, start.now, lagging, or_new))
            .or_else(stored)
    }

    /// Returns a number that is greater than `floor`, and than all that this writer has used.
    pub(crate) fn unique_above(&mut self, floor: u64) -> u64 {
        unique_above(&mut self.start.unique, floor)
    }

    /// Returns bytes that no writer has got before, except by a collision of 64-bit hashes.
    pub(crate) fn new_name(&mut self) -> [u8; 8] {
        xxh3_64_with_seed(&self.unique_above(0).to_be_bytes(), self.start.writer.0).to_be_bytes()
    }

    /// Writes a record. In a table with collections, its key tells if it belongs to one.
    pub(crate) fn write(
        &mut self,
        record: &[u8],
        kind: Kind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        if record.starts_with(&LeaseId::RECORDS) {
            return Err(TransactionError::Reserved);
        }
        if let Some(part) = PartKey::parse(record).filter(|_| self.takes_collections()) {
            return self.write_part(part, kind, value, expires);
        }
        let expires = self.prepare_write(record.len() + value.len(), kind, expires)?;
        if let Some(direct) = &mut self.direct
            && direct
                .write_string(self.start.now, record, kind.change(None, value, expires))
                .is_ok()
        {
            return Ok(());
        }
        self.write_staged(record, kind, value, expires)
    }

    /// Does [`Transaction::write`] for a record of a collection.
    #[inline(never)]
    fn write_part(
        &mut self,
        part: PartKey<'_>,
        kind: Kind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        let expires = self.prepare_write(part.encoded_length() + value.len(), kind, expires)?;
        if let Some(direct) = &mut self.direct {
            let change = kind.change(Some(part.role), value, expires);
            if direct.write_part(self.start.now, part, change).is_ok() {
                return Ok(());
            }
        }
        self.with_record(part, |this, record| this.write_staged(record, kind, value, expires))
    }

    /// Checks and charges the write of a record with `size` bytes. Returns its expiry, which is
    /// `expires` unless the table's time to live applies.
    #[inline]
    fn prepare_write(
        &self,
        size: usize,
        kind: Kind,
        expires: Option<Millis>,
    ) -> Result<Option<Millis>, TransactionError> {
        if size > MAX_RECORD {
            return Err(TransactionError::TooLarge { size, limit: MAX_RECORD });
        }
        self.charge(WRITE, size)?;
        let is_put = kind != Kind::Delete;
        Ok(if is_put { self.start.rules.expiry(expires, self.start.now) } else { expires })
    }

    /// Adds a write to the change list. A direct transaction becomes a staged one first.
    #[inline(never)]
    fn write_staged(
        &mut self,
        record: &[u8],
        kind: Kind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        if !self.stage() {
            return Err(TransactionError::Halted);
        }
        if self.is_sparing() && !self.may_write(record, kind, value)? {
            return Ok(());
        }
        let is_part = self.is_reserved(record);
        let is_put = kind != Kind::Delete;
        let (writes, room) =
            self.writes.as_mut().zip(self.start.room).ok_or(TransactionError::ReadOnly)?;
        if is_put && writes.bytes() > room {
            return Err(TransactionError::MemoryFull);
        }
        writes.set(record, is_part, kind, value, expires);
        if self.bag.is_some() {
            self.note_bag_write(record);
        }
        Ok(())
    }

    /// Calls `then` with the key of the record `part`, which is built in a buffer that is reused.
    #[inline(never)]
    pub(crate) fn with_record<R>(
        &mut self,
        part: PartKey<'_>,
        then: impl FnOnce(&mut Self, &[u8]) -> R,
    ) -> R {
        let mut record = self.record_buffer().map(mem::take).unwrap_or_default();
        part.encode(&mut record);
        let result = then(self, &record);
        if let Some(buffer) = self.record_buffer() {
            *buffer = record;
        }
        result
    }

    #[inline]
    fn record_buffer(&mut self) -> Option<&mut Vec<u8>> {
        let staged = self.writes.as_mut().map(|writes| &mut writes.scratch);
        self.direct.as_mut().map(Direct::record_buffer).or(staged)
    }

    /// Writes a record of a collection.
    #[inline]
    pub(crate) fn put_part(
        &mut self,
        part: PartKey<'_>,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        match self.start.rules.strings_only {
            None => {}
            Some(_) if self.start.rules.is_bag => return Err(TransactionError::OnlySets),
            Some(cause) => return Err(TransactionError::OnlyStrings(cause)),
        }
        self.write_part(part, Kind::Put(None), value, expires)
    }

    /// Counts gaps of a stream that did not fit into the mark of a group.
    pub(crate) fn note_lost_gaps(&mut self, gaps: u64) {
        if gaps > 0 && self.stage() {
            self.writes.iter_mut().for_each(|writes| writes.lost_gaps += gaps);
        }
    }

    /// Deletes a record of a collection.
    #[inline]
    pub(crate) fn delete_part(&mut self, part: PartKey<'_>) -> Result<(), TransactionError> {
        self.free_part(part, None)
    }

    /// Reclaims a record of a collection that `expired` then (rule 18), or else deletes it.
    #[inline]
    pub(crate) fn free_part(
        &mut self,
        part: PartKey<'_>,
        expired: Option<Millis>,
    ) -> Result<(), TransactionError> {
        self.write_part(part, Kind::Delete, &[], expired)
    }
}

/// A function that gets the string and the collection of a key, and the meter.
type SeeKey<'s> =
    dyn FnMut(Option<&EntryRef<'_>>, Option<Arc<dyn Collection>>, Option<&Meter>) + 's;

/// Returns a number that is greater than `floor` and than `last`, and makes it the last one.
#[inline]
pub(crate) fn unique_above(last: &mut u64, floor: u64) -> u64 {
    *last = (*last).max(floor).saturating_add(1);
    *last
}

/// Notes that a transaction has found this stored collection under `key`: for eviction, for the
/// validation of its reads, and as the `latest` one. Returns the collection, if the table has any.
#[inline(always)]
fn note_found(
    (records, start): (&dyn Records, &Start),
    (reads, version): (&mut Option<Reads>, &mut Option<u64>),
    latest: &mut Option<Arc<dyn Collection>>,
    key: &[u8],
    found: Option<Arc<dyn Collection>>,
) -> Option<Arc<dyn Collection>> {
    if start.rules.evict.goes_by_use() {
        found.iter().for_each(|found| records.note_use(&**found));
    }
    if let Some(reads) = reads {
        reads.note_collection(key, found.as_deref());
        version.take_if(|first| Some(*first) != records.version());
    }
    let found = found.filter(|_| start.rules.has_collections);
    // A transaction that only reads has no second use for it.
    if start.room.is_some() {
        latest.clone_from(&found);
    }
    found
}
