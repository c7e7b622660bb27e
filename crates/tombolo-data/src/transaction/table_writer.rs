//! The one layer through which every change of a transaction reaches the core.
//!
//! A command says only which records to change. For replicas to merge correctly, some of these
//! changes must be completed or adjusted. For example, `EXPIRE h 60` writes the TTL record of `h`.
//! That record must also carry the creation time of `h`, which only the node that assigns the dots
//! can tell. [`TableWriter`] applies these rules, and both kinds of transactions use it: a direct
//! one for each edit, and a staged one in the replay of its change list.
//!
//! - A TTL record gets the creation time of its collection ([`TableWriter::with_creation_time`]).
//! - A range tombstone is narrowed to the writes that this node's version vector covers
//!   ([`TableWriter::write_tombstone`]).
//! - At the end, a key that has gained an element may have its TTL record written again
//!   ([`TableWriter::repeat_ttl`]), and the garbage collector learns of keys that have lost an
//!   element.
//!
//! A *replay* is the commit of a staged transaction, which makes the listed changes one by one.

use crate::encoding::{
    Bytes, CounterShard, OriginTally, RecordRole, Subkey, TombstoneRange, TtlRecord,
};
use crate::records::{Collection, OpenKeys};
use tombolo_core::{
    Change, Dot, EntryRef, Incarnation, Millis, NeedsStaging, OpRef, OriginalWrite, PrebuiltPages,
    RecordKey, Store, Table, Timestamp,
};

/// Number of keys for which [`WriteBuffers`] keeps its memory after a transaction.
const KEPT_KEYS: usize = 64;

/// Length of the longest record key for which [`WriteBuffers`] keeps its memory.
const KEPT_RECORD_BYTES: usize = 4_096;

/// The result of a write. Only a direct transaction can get the error.
type DirectResult = Result<(), NeedsStaging>;

/// A callback that tells the garbage collector about a key that may have garbage, and about its
/// collection.
type NoteGarbage<'f> = dyn FnMut(&[u8], Option<&dyn Collection>) + 'f;

/// A callback that gets the op of each write while a staged transaction is committed.
pub(crate) type SendOp<'f> = dyn FnMut(&OpRef<'_>) + 'f;

/// The memory that a [`TableWriter`] reuses from one transaction to the next.
#[derive(Default)]
pub(crate) struct WriteBuffers {
    /// The key of a collection's record.
    record: Vec<u8>,
    /// The keys that need work at the end of the transaction. A key may be listed more than once.
    keys: Vec<(Bytes<'static>, ClosingWork)>,
}

/// The work for one key at the end of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClosingWork {
    RepeatTtl,
    NoteGarbage,
}

/// Writes the changes of one transaction to a table. The caller begins and commits the table's
/// batch or direct transaction.
pub(crate) struct TableWriter<'t, S> {
    pub(crate) table: &'t mut Table<S>,
    /// Gets the op of each write while a staged transaction is committed. `None` in a direct
    /// transaction, whose writes may still be rolled back, so that its ops are sent only at the
    /// commit.
    send: Option<&'t mut SendOp<'t>>,
    buffers: &'t mut WriteBuffers,
    /// The time at which the transaction has read the table.
    now: Millis,
    /// The time of the writes. A staged transaction is committed after it has run, so this time may
    /// be after `now`.
    write_time: Millis,
    /// The sequence number of this node's last write before the transaction.
    last_before: u64,
    /// True if a node is cut off, or if ops may overtake older writes. Only then could a new
    /// element reach a node without its collection's TTL record, so that
    /// [`TableWriter::repeat_ttl`] has to write that record again.
    may_repeat_ttl: bool,
}

impl<'t, S: OpenKeys> TableWriter<'t, S> {
    /// Returns the writer of a transaction that has read the table at `now`, and writes at
    /// `write_time`. The commit of a staged transaction passes `send`, which gets each op. A direct
    /// transaction passes `None`.
    #[inline(always)]
    pub(crate) fn new(
        table: &'t mut Table<S>,
        buffers: &'t mut WriteBuffers,
        [now, write_time]: [Millis; 2],
        send: Option<&'t mut SendOp<'t>>,
    ) -> Self {
        buffers.keys.clear();
        let may_repeat_ttl = table.lacks_nodes() || table.may_overtake_any();
        let last_before = table.last_written();
        TableWriter { table, send, buffers, now, write_time, last_before, may_repeat_ttl }
    }

    /// Returns the collection under `key`, with the writes so far.
    #[inline]
    fn collection(&mut self, key: &[u8]) -> Option<&dyn Collection> {
        self.table.store_mut().open_collection(key, self.now)
    }

    /// Writes the string under `key`.
    #[inline]
    pub(crate) fn write_string(&mut self, key: &[u8], change: Change<'_>) -> DirectResult {
        write(self.table, &mut self.send, self.write_time, &Subkey::locate(key), change)
    }

    /// Writes a record of a collection.
    #[inline]
    pub(crate) fn write_subkey(&mut self, subkey: Subkey<'_>, change: Change<'_>) -> DirectResult {
        let value = change.value();
        if may_leave_garbage(subkey, value) {
            self.note(subkey.key, ClosingWork::NoteGarbage);
        } else if self.may_repeat_ttl && gains_element(subkey, change) {
            self.note(subkey.key, ClosingWork::RepeatTtl);
        }
        match (subkey.role, value) {
            // A range tombstone cannot be rolled back.
            (RecordRole::RangeTombstone, _) if self.send.is_none() => Err(NeedsStaging),
            (RecordRole::RangeTombstone, Some(_)) => self.write_tombstone(subkey, change),
            (RecordRole::Ttl, Some(value)) => {
                let change = self.with_creation_time(subkey.key, value);
                self.write_as_it_is(subkey, change)
            }
            _ => self.write_as_it_is(subkey, change),
        }
    }

    /// Inserts many elements at once, as pages that a staged transaction has built before it took
    /// the lock. See [`Table::write_pages`].
    #[inline(never)]
    pub(crate) fn write_pages<'r>(
        &mut self,
        built: PrebuiltPages,
        owner: Incarnation,
        records: impl Iterator<Item = (&'r [u8], &'r [u8])>,
    ) -> usize {
        if let Some(page) = built.pages.first().filter(|_| self.may_repeat_ttl) {
            self.note(&page.key, ClosingWork::RepeatTtl);
        }
        let send = self.send.as_mut().expect("only a replay has pages");
        self.table.write_pages(self.write_time, built, owner, records, send)
    }

    #[inline]
    fn write_as_it_is(&mut self, subkey: Subkey<'_>, change: Change<'_>) -> DirectResult {
        let record = subkey.to_record(&mut self.buffers.record);
        write(self.table, &mut self.send, self.write_time, &record, change)
    }

    #[inline(never)]
    fn note(&mut self, key: &[u8], work: ClosingWork) {
        let keys = &mut self.buffers.keys;
        if !keys.iter().rev().take(2).any(|noted| noted.1 == work && *noted.0 == *key) {
            keys.push((Bytes::copied(key), work));
        }
    }

    /// Returns the change that gives `key` the TTL record `value`.
    ///
    /// A TTL record must carry the creation time of its collection, which tells the collection from
    /// an earlier one under the same key (rule "Expired collections"). So the change is a TTL
    /// update, and the timestamp of its original write is that creation time.
    #[inline(never)]
    fn with_creation_time<'c>(&mut self, key: &[u8], value: &'c [u8]) -> Change<'c> {
        let now = self.now;
        let oldest = self.collection(key).and_then(Collection::oldest);
        let created = Timestamp(oldest.map_or(now, |oldest| oldest.min(now)).0 << 16);
        Subkey::ttl(key).encode(&mut self.buffers.record);
        // If the TTL record has siblings, inherit the creation time only from the sibling that
        // wins. A losing sibling may belong to an earlier collection under this key.
        let effective = TtlRecord::effective(self.table.store(), &self.buffers.record);
        let timestamp =
            effective.map_or(created, |(.., inherited)| created.min(inherited.timestamp));
        let me = self.table.me();
        let original = Some(OriginalWrite { timestamp, origin: me });
        Change::UpdateTtl { value, expires: None, owner: me, original }
    }

    /// Writes a range tombstone (rule "Range tombstones").
    ///
    /// A range tombstone deletes all dots of an origin up to the last one that it names. If this
    /// node has A.9 but not A.8, a tombstone up to A.9 would delete A.8 unseen. So the tombstone
    /// ends at the version vector, and the later elements are deleted one by one.
    #[cold]
    fn write_tombstone(&mut self, tombstone: Subkey<'_>, change: Change<'_>) -> DirectResult {
        // If the table already has an identical tombstone from another node, that tombstone has
        // deleted the elements, and the range need not be narrowed.
        let is_known = self.table.store().range_tombstones().contains(&tombstone.to_bytes()[..]);
        if is_known || !reaches_unseen_writes(self.table, tombstone) {
            return self.write_as_it_is(tombstone, change);
        }
        let mut covered = OriginTally::default();
        let mut beyond = Vec::new();
        let snapshot = self.collection(tombstone.key).map(Collection::snapshot);
        for element in snapshot.iter().flat_map(|found| found.entries()) {
            let subkey = element.key();
            let record = subkey.to_bytes();
            let mut is_beyond = false;
            self.table.store().entries(
                &record,
                &mut |entry| match is_seen(self.table, entry.dot) {
                    true => covered.add(subkey, &entry),
                    false => is_beyond = true,
                },
            );
            if is_beyond {
                // The tombstone ends at this node's version vector, which does not cover this
                // record. So the record is removed by a write of its own.
                //
                // A *frozen* counter shard, whose writer has ended, is not deleted, but gets a
                // *reset*: a version that cancels its increments. Another node may be adding the
                // totals of other shards to this shard, and a plain delete might not cancel that
                // write.
                let frozen = element.entry().value.filter(|value| subkey.is_frozen(value));
                beyond.push((
                    record,
                    frozen.and_then(CounterShard::parse).map(|shard| shard.reset().to_bytes()),
                ));
            }
        }
        drop(snapshot);
        for (record, reset) in &beyond {
            let put = |value| Change::Put { value, expires: None, owner: None };
            let subkey = Subkey::parse(record).expect("it was encoded above");
            self.write_as_it_is(subkey, reset.as_deref().map_or(Change::Delete, put))?;
        }
        let name = covered.range().to_bytes();
        if name.is_empty() {
            return Ok(());
        }
        self.write_as_it_is(Subkey { name: &name, ..tombstone }, change)
    }

    /// Writes the TTL record of `key` again, if its new element could otherwise be on some node
    /// without that record, and so never expire:
    ///
    /// - A node that is down may have the record. Its side of the network partition may empty the
    ///   collection, and delete the record.
    /// - The record is still in transit to some node, from another site or in a sync, and the new
    ///   element may overtake it.
    fn repeat_ttl(&mut self, key: &[u8]) -> DirectResult {
        let effective = self.collection(key).and_then(Collection::ttl_record);
        let Some(effective) = effective.filter(|ttl| ttl.expires().is_some()) else {
            return Ok(());
        };
        let subkey = Subkey::ttl(key);
        let mut newest = None;
        self.table.store().entries(&subkey.to_bytes(), &mut |entry: EntryRef<'_>| {
            let version = |value| (entry.recency(), entry.dot, TtlRecord::parse(value));
            newest = newest.take().max(entry.value.map(version));
        });
        let Some((_, dot, ttl)) = newest else { return Ok(()) };
        let is_written = dot.origin == self.table.me() && dot.seq > self.last_before;
        // If two nodes have written the TTL record concurrently, the greatest of the siblings is in
        // effect, which need not be the one that was written last. The two differ if another node
        // has written an outdated TTL record again. Write the record that is in effect again in
        // that case too.
        let is_due = ttl != Some(effective)
            || self.table.absent_may_have(dot)
            || self.table.may_overtake(dot);
        if is_written || !is_due {
            return Ok(());
        }
        let value = effective.to_bytes();
        let change = self.with_creation_time(key, &value);
        self.write_as_it_is(subkey, change)
    }

    /// Does the work at the end of the transaction. `note_garbage` gets each key that may have
    /// garbage, with its collection. The caller commits the table afterwards.
    #[inline]
    pub(crate) fn finish(&mut self, note_garbage: &mut NoteGarbage<'_>) -> DirectResult {
        if self.buffers.record.capacity() > KEPT_RECORD_BYTES {
            self.buffers.record = Vec::new();
        }
        if self.buffers.keys.is_empty() { Ok(()) } else { self.close_keys(note_garbage) }
    }

    #[inline(never)]
    fn close_keys(&mut self, note_garbage: &mut NoteGarbage<'_>) -> DirectResult {
        let mut keys = std::mem::take(&mut self.buffers.keys);
        let needing = |wanted| keys.iter().filter(move |(_, work)| *work == wanted);
        needing(ClosingWork::RepeatTtl).try_for_each(|(key, _)| self.repeat_ttl(key))?;
        for (key, _) in needing(ClosingWork::NoteGarbage) {
            note_garbage(key, self.collection(key));
        }
        if keys.capacity() <= KEPT_KEYS {
            keys.clear();
            self.buffers.keys = keys;
        }
        Ok(())
    }
}

/// Passes a change to the core. In the commit of a staged transaction, also passes the resulting op
/// to `send`.
#[inline(always)]
fn write<S: Store>(
    table: &mut Table<S>,
    send: &mut Option<&mut SendOp<'_>>,
    time: Millis,
    record: &RecordKey<'_>,
    change: Change<'_>,
) -> DirectResult {
    if let Some((written, send)) = table.write_record(time, record, change)?.zip(send.as_mut()) {
        send(&written.op(record.encoded, change.value(), None));
    }
    Ok(())
}

fn is_seen<S: Store>(table: &Table<S>, dot: Dot) -> bool {
    dot.seq <= table.seen_of(dot.origin)
}

/// Returns true if a range tombstone names a dot beyond the version vector of `table`.
pub(crate) fn reaches_unseen_writes<S: Store>(table: &Table<S>, tombstone: Subkey<'_>) -> bool {
    !TombstoneRange::parse(tombstone.name).dots().all(|dot| is_seen(table, dot))
}

/// Returns true if `change` adds an element or an increment to a collection.
#[inline]
fn gains_element(subkey: Subkey<'_>, change: Change<'_>) -> bool {
    subkey.role.of().is_some()
        && matches!(change, Change::Put { value, .. } if !subkey.is_reset(value))
}

/// Returns true if writing `value` to `subkey` may leave garbage: the write removes an element, or
/// starts a collection in place of an expired one. A `value` of `None` is a delete.
#[inline]
fn may_leave_garbage(subkey: Subkey<'_>, value: Option<&[u8]>) -> bool {
    let Some(value) = value else { return true };
    match subkey.role {
        RecordRole::RangeTombstone => true,
        RecordRole::Ttl => TtlRecord::parse(value).is_some_and(|it| it.floor > Millis(0)),
        RecordRole::Element(_) | RecordRole::Increments(_) => subkey.is_reset(value),
    }
}
