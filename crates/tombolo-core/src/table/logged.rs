//! Strict tables, whose writes come from a log that all nodes apply in one order (rule 17).
//!
//! Each write of the log takes the next dot of [`Incarnation::LOG`] and the next stamp, whatever it
//! finds. So dots and stamps are equal on all nodes, although each frees expired records by itself.

use super::Table;
use crate::clock::{Dot, DotSet};
use crate::entry::{Change, EntryRef, Mark};
use crate::id::Incarnation;
use crate::store::{BatchKind, Cursor, Store};
use crate::time::{Millis, Stamp};
use alloc::boxed::Box;
use alloc::vec::Vec;

/// The bits of a stamp that count the writes of one millisecond.
const COUNT: u64 = 0xffff;

/// The writes of the log that a snapshot has brought so far.
#[derive(Default, Debug)]
pub struct Installed(DotSet);

impl<S: Store> Table<S> {
    /// Returns the number of the last write of the log.
    pub fn logged(&self) -> u64 {
        self.seen_of(Incarnation::LOG)
    }

    /// Makes the next writes of the log, at its time `now`. Readers see all of them at once.
    pub fn write_logged<'c>(
        &mut self,
        now: Millis,
        changes: impl ExactSizeIterator<Item = (&'c [u8], Change<'c>)> + Clone,
    ) {
        assert!(self.is_strict, "only a strict table has a log");
        self.set_wall(now);
        self.make_room_for(changes.len());
        let is_batch = changes.len() > 1;
        if is_batch {
            self.begin_batch(BatchKind::of_values(changes.clone().map(|(_, it)| it.value())));
        }
        for (key, change) in changes {
            let dot = Dot { origin: Incarnation::LOG, seq: self.logged() + 1 };
            // A lifetime hides members by their stamps, which must stay in their millisecond.
            let stamp = Stamp((self.last_stamp().0 + 1).clamp(now.0 << 16, now.0 << 16 | COUNT));
            debug_assert!(!self.origins().refuses(dot), "the log decides what the table holds");
            let mut mark = Mark::default();
            let expires = match change {
                Change::Put { expires, .. } => expires,
                Change::Renew { expires, .. } => {
                    self.store().entries(key, &mut |held| mark.original = Some(held.original()));
                    // The last stamp of a millisecond may stand for many writes.
                    mark.original.take_if(|original| original.stamp.0 & COUNT == COUNT);
                    expires
                }
                Change::Delete | Change::Withdraw { .. } | Change::Retract => None,
                // No other node can have renewed the record, so its dot need not be kept.
                Change::Reclaim { deadline } => {
                    self.content.prepare_reclaim(key, deadline);
                    None
                }
            };
            let entry = EntryRef { dot, stamp, mark, expires, value: change.value() };
            self.content.tell_expiry_of(key, now);
            self.replace_logged(key, entry.value.map(|_| entry));
            self.content.replica_mut().observe(stamp);
            self.content.replica_mut().advance(Incarnation::LOG, dot.seq);
        }
        if is_batch {
            self.content.replica_mut().commit();
        }
    }

    /// Makes `key` hold this entry and no other.
    fn replace_logged(&mut self, key: &[u8], entry: Option<EntryRef<'_>>) {
        // Watchers must not take a member that a clear marker has removed for a value.
        if !self.content.replica().clear_markers().is_empty() {
            self.content.free(key);
        }
        let mut held = None;
        self.store().entries(key, &mut |entry| {
            assert!(held.replace(entry.dot).is_none(), "a strict table has no siblings");
        });
        if held != entry.map(|entry| entry.dot) {
            self.content.merge(key, held.as_slice(), entry);
        }
    }

    /// Leaves out `count` numbers of the log.
    pub fn skip_logged(&mut self, count: u64) {
        let seq = self.logged() + count;
        self.content.replica_mut().advance(Incarnation::LOG, seq);
    }

    /// Begins to replace the content by that of a snapshot, which may even be of an earlier state.
    /// Call [`Table::install`] for its entries, [`Table::uninstall`] until that ends, and then
    /// [`Table::end_install`]. Watchers get the difference. The table is catching up meanwhile.
    pub fn begin_install(&mut self) -> Installed {
        self.content.replica_mut().rewind(Incarnation::LOG);
        self.content.replica_mut().run_ahead([(Incarnation::LOG, 1)]);
        Installed::default()
    }

    /// Takes in an entry of the snapshot.
    pub fn install(&mut self, installed: &mut Installed, key: &[u8], entry: EntryRef<'_>) {
        if entry.value.is_some() {
            installed.0.insert(entry.dot.seq);
            self.replace_logged(key, Some(entry));
        }
    }

    /// Removes the records that the snapshot lacks, in the step of a walk that begins at `from`.
    /// Returns the start of the next step, if there is one.
    pub fn uninstall(&mut self, installed: &Installed, from: &Cursor) -> Option<Cursor> {
        let mut gone: Vec<(Box<[u8]>, Dot)> = Vec::new();
        let next = self.store().walk(from, &mut |key, entry| {
            gone.extend((!installed.0.contains(entry.dot.seq)).then(|| (key.into(), entry.dot)));
        });
        gone.iter().for_each(|(key, dot)| self.content.merge(key, &[*dot], None));
        next
    }

    /// Continues the log after the snapshot, whose last write had this number and stamp.
    pub fn end_install(&mut self, logged: u64, stamp: Stamp) {
        let replica = self.content.replica_mut();
        // The writes that were removed as later than the snapshot will come again.
        replica.rewind(Incarnation::LOG);
        replica.claim(Incarnation::LOG, logged);
        replica.observe(stamp);
        replica.drop_horizon();
    }
}
