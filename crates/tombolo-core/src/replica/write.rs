//! Local writes (rule 2) and the outcomes of conflicts (rule 8).

use super::Replica;
use crate::clock::Dot;
use crate::entry::{Change, EntryRef, Mark, fingerprint_of};
use crate::store::Store;
use crate::time::{Millis, Stamp};
use alloc::vec::Vec;

/// A local write, as its op must go to the peers.
#[derive(Debug)]
pub struct Written<'a> {
    /// The identity of the write.
    pub dot: Dot,
    /// Its stamp.
    pub stamp: Stamp,
    /// Epoch and owner of the write, and true for an outcome.
    pub mark: Mark,
    /// The time from which it counts as deleted.
    pub expires: Option<Millis>,
    /// The dots that it supersedes.
    pub replaces: &'a [Dot],
}

impl<S: Store> Replica<S> {
    /// Writes `key` (rule 2). Returns `None`, and does nothing, for a delete of a key that has no
    /// value.
    pub fn write<'c>(
        &mut self,
        now: Millis,
        key: &[u8],
        change: Change<'c>,
    ) -> Option<EntryRef<'c>> {
        self.time = now;
        self.delta.clear();
        let mut visible = false;
        let mut kept = 0;
        let mut newest = None;
        let Replica { store, delta, owners, precedence, .. } = self;
        store.entries(key, &mut |entry| {
            let hidden = owners.hides(entry.owner());
            if hidden && !precedence.removes_unseen(entry.mark.epoch) {
                // The writer does not see this value, so its write does not replace it. If the last
                // writer wins in the value's epoch, it is removed all the same, because every other
                // node will remove it.
                kept += usize::from(entry.value.is_some());
                return;
            }
            visible |= !hidden && entry.is_visible(now);
            newest = newest.max(Some(entry.original()));
            delta.remove(entry.dot, fingerprint_of(key, &entry));
        });
        let (expires, owner, original) = match change {
            Change::Put { expires, owner, .. } => (expires, owner, None),
            Change::Renew { expires, owner, .. } => (expires, Some(owner), newest),
            // Only the delta was filled until here. The table is as it was.
            Change::Delete if !visible => return None,
            // A tombstone wins over renewals by its own stamp.
            Change::Delete => (None, None, newest.filter(|_| !self.remembers_deletes())),
        };
        let mark = Mark { owner, original, ..Mark::default() };
        let event = self.new_event(now, change.value(), expires, mark);
        // `merge` would decide nothing: no event of the key has a higher stamp. `seen` advances
        // last, because a dot that is covered and not live counts as dead.
        self.substitute(key, kept, self.precedence.to_keep(event));
        self.origins.advance(self.me, event.dot.seq);
        Some(event)
    }

    /// Writes `value`, or a delete, in the place of the siblings `dots` of `key`. `mark` gives its
    /// owner and its original.
    pub fn write_outcome<'v>(
        &mut self,
        now: Millis,
        key: &[u8],
        dots: Vec<Dot>,
        value: Option<&'v [u8]>,
        expires: Option<Millis>,
        mark: Mark,
    ) -> EntryRef<'v> {
        self.time = now;
        let event = self.new_event(now, value, expires, Mark { outcome: true, ..mark });
        // `seen` advances afterwards, because `merge` refuses a dot that it covers.
        self.merge(key, &dots, Some(event), true);
        self.origins.advance(self.me, event.dot.seq);
        // `merge` left in the delta only the dots that the key held. The op must name all.
        self.delta.supersede(dots);
        event
    }

    /// The last local write, `event`, as its op must go to the peers.
    pub fn written(&self, event: &EntryRef<'_>) -> Written<'_> {
        let EntryRef { dot, stamp, mark, expires, .. } = *event;
        Written { dot, stamp, mark, expires, replaces: self.delta.removed() }
    }

    /// Creates the next event of this process, with `mark` in the current epoch.
    fn new_event<'v>(
        &mut self,
        now: Millis,
        value: Option<&'v [u8]>,
        expires: Option<Millis>,
        mark: Mark,
    ) -> EntryRef<'v> {
        // In tables with siblings, dots alone say what a write replaces. So stamps can return to
        // the present after a wrong clock, and do not have to wait for the time that it showed.
        if !self.precedence.removes_unseen(self.precedence.epoch()) {
            self.clock.rewind_to(now);
        }
        // The dot names this process already.
        let owner = mark.owner.filter(|owner| *owner != self.me);
        EntryRef {
            dot: Dot { origin: self.me, seq: self.last_written() + 1 },
            stamp: self.clock.next(now),
            mark: Mark { epoch: self.precedence.epoch(), owner, ..mark },
            expires,
            value,
        }
    }
}
