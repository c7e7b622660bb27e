//! The methods of [`Table`] for strict tables, whose writes come from the Raft log
//! (rule "Strict tables").
//!
//! All nodes apply the same writes in the same order, so a strict table has no ops, syncs, siblings
//! or tombstones. Each write takes the next dot of [`Incarnation::LOG`] and the next timestamp,
//! even a delete of a missing key. For example, node A may already have freed an expired key that
//! node B still has. Both count a `DEL` of that key as a write.
//!
//! Invariant: a write of the log has the same dot and timestamp on all nodes. So installing a Raft
//! snapshot only has to replace the records whose dots differ.
//!
//! Invariant: a strict table is not in the catalog of the `Node`, so it never gets other nodes, a
//! roster or remote peers. Code that asks for those sees the table of a node that is alone, and
//! needs no case for strict tables.

use super::Table;
use crate::causality::{Dot, DotSet};
use crate::entry::{Change, EntryRef, WriteMeta};
use crate::id::Incarnation;
use crate::store::{BatchKind, Store, WalkCursor};
use crate::time::{Millis, Timestamp};
use alloc::boxed::Box;
use alloc::vec::Vec;

/// The bits of a timestamp that count the writes of one millisecond.
const TIMESTAMP_COUNTER: u64 = 0xffff;

/// The dots of the versions that were installed from a Raft snapshot so far. All other records are
/// removed at the end.
#[derive(Default, Debug)]
pub struct InstalledDots(DotSet);

impl<S: Store> Table<S> {
    /// Returns the number of the last write of the log.
    pub fn last_log_seq(&self) -> u64 {
        self.seen_of(Incarnation::LOG)
    }

    /// Applies the next writes of the log, with the log's time `now`. Readers see all of them at
    /// once.
    pub fn write_from_log<'c>(
        &mut self,
        now: Millis,
        changes: impl ExactSizeIterator<Item = (&'c [u8], Change<'c>)> + Clone,
    ) {
        assert!(self.is_strict, "only a strict table has a log");
        self.set_wall(now);
        self.free_cleared_for(changes.len());
        let is_batch = changes.len() > 1;
        if is_batch {
            self.begin_batch(BatchKind::of_values(changes.clone().map(|(_, it)| it.value())));
        }
        for (key, change) in changes {
            let dot = Dot { origin: Incarnation::LOG, seq: self.last_log_seq() + 1 };
            // An element's timestamp decides whether it was written before its collection expired.
            // So the timestamp must stay within the millisecond `now`: its counter must not
            // overflow into the next one.
            let timestamp = Timestamp(
                (self.last_timestamp().0 + 1).clamp(now.0 << 16, now.0 << 16 | TIMESTAMP_COUNTER),
            );
            debug_assert!(!self.origins().refuses(dot), "the log decides what the table holds");
            let mut meta = WriteMeta::default();
            let expires = match change {
                Change::Put { expires, .. } => expires,
                Change::UpdateTtl { expires, .. } => {
                    self.store()
                        .entries(key, &mut |stored| meta.original = Some(stored.original()));
                    // A TTL update names the write that created its value by that write's
                    // timestamp. If the timestamp's counter is at its maximum, many writes may
                    // share the timestamp, so name no write at all.
                    meta.original.take_if(|original| {
                        original.timestamp.0 & TIMESTAMP_COUNTER == TIMESTAMP_COUNTER
                    });
                    expires
                }
                Change::Delete | Change::DeleteOwned { .. } | Change::WeakDelete => None,
                // In other tables, a sync can restore a reclaimed element, because another node may
                // have extended its TTL concurrently. That cannot happen here, so simply delete the
                // element.
                Change::Reclaim { deadline } => {
                    self.content.prepare_reclaim(key, deadline);
                    None
                }
            };
            let entry = EntryRef { dot, timestamp, meta, expires, value: change.value() };
            self.content.publish_expiry_of(key, now);
            self.replace_from_log(key, entry.value.map(|_| entry));
            self.content.replica_mut().observe(timestamp);
            self.content.replica_mut().advance(Incarnation::LOG, dot.seq);
        }
        if is_batch {
            self.content.replica_mut().commit();
        }
    }

    /// Makes `entry` the only version of `key`. `None` deletes the key.
    fn replace_from_log(&mut self, key: &[u8], entry: Option<EntryRef<'_>>) {
        // If a range tombstone has deleted the old element, free the element first, so that
        // watchers do not take it for the old value.
        if !self.content.replica().range_tombstones().is_empty() {
            self.content.free(key);
        }
        let mut stored = None;
        self.store().entries(key, &mut |entry| {
            assert!(stored.replace(entry.dot).is_none(), "a strict table has no siblings");
        });
        if stored != entry.map(|entry| entry.dot) {
            self.content.merge(key, stored.as_slice(), entry);
        }
    }

    /// Advances the number of the last write by `count`, without writing anything. A recovery uses
    /// this so that no number of a lost write is used again.
    pub fn skip_log_seqs(&mut self, count: u64) {
        let seq = self.last_log_seq() + count;
        self.content.replica_mut().advance(Incarnation::LOG, seq);
    }

    /// Begins to replace the content by that of a Raft snapshot, which may even be of an earlier
    /// state.
    ///
    /// Call [`Table::install`] for each version of the snapshot, [`Table::uninstall`] until it
    /// returns `None`, and then [`Table::end_install`]. Watchers get the difference. Meanwhile the
    /// table is *catching up*: readers may see a mix of the old and the new content.
    pub fn begin_install(&mut self) -> InstalledDots {
        self.content.replica_mut().rewind(Incarnation::LOG);
        self.content.replica_mut().raise_high_water_mark([(Incarnation::LOG, 1)]);
        InstalledDots::default()
    }

    /// Applies an entry of the snapshot.
    pub fn install(&mut self, installed: &mut InstalledDots, key: &[u8], entry: EntryRef<'_>) {
        if entry.value.is_some() {
            installed.0.insert(entry.dot.seq);
            self.replace_from_log(key, Some(entry));
        }
    }

    /// Removes the records that the Raft snapshot lacks. Each call scans one part of the table,
    /// beginning at `from`. Returns the position for the next call, or `None` at the end of the
    /// table.
    pub fn uninstall(
        &mut self,
        installed: &InstalledDots,
        from: &WalkCursor,
    ) -> Option<WalkCursor> {
        let mut gone: Vec<(Box<[u8]>, Dot)> = Vec::new();
        let next = self.store().walk(from, &mut |key, entry| {
            gone.extend((!installed.0.contains(entry.dot.seq)).then(|| (key.into(), entry.dot)));
        });
        gone.iter().for_each(|(key, dot)| self.content.merge(key, &[*dot], None));
        next
    }

    /// Continues the log after the snapshot, whose last write had this number and timestamp.
    pub fn end_install(&mut self, last_seq: u64, timestamp: Timestamp) {
        let replica = self.content.replica_mut();
        // Writes that were later than the snapshot have been removed. The log will bring their dots
        // again, so they must not count as dead.
        replica.rewind(Incarnation::LOG);
        replica.claim(Incarnation::LOG, last_seq);
        replica.observe(timestamp);
        replica.drop_high_water_mark();
    }
}
