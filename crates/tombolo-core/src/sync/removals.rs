//! The removals at the end of a response (rule 4d).

use super::small_keys;
use crate::clock::{Dot, DotSet, Dots, VersionVector};
use crate::entry::EntryRef;
use crate::message::{OpRef, SyncEnd};
use crate::replica::Replica;
use crate::store::{Store, WalkCursor};
use alloc::boxed::Box;
use alloc::vec::Vec;

/// Number of the events that come last which one step returns.
const LAST_REMOVALS_PER_STEP: usize = 1_024;

/// The search for events that are live here and dead at the responder, in steps of a walk.
pub(super) struct Removals {
    /// The dots of the responder at the start of its response (the capture).
    end: SyncEnd,
    /// The dead dots that the walk has not found yet.
    dead: Dots,
    /// The dead dots that the walk has found. They stay live while their removal waits.
    found: Dots,
    /// The found events that [may hide others](Store::may_hide_others), and so come last.
    last: Vec<DeadVersion>,
    /// The start of the next step of the walk; none when the walk is over.
    next: Option<WalkCursor>,
}

/// An event that is dead or reclaimed at the responder.
#[derive(Clone)]
pub(super) struct DeadVersion {
    pub(super) key: Box<[u8]>,
    pub(super) dot: Dot,
    /// True if the event has an expiry.
    pub(super) expires: bool,
    /// True if the event must go in one step with the other dead events of its key of clients.
    pub(super) is_of_small_key: bool,
}

impl DeadVersion {
    pub(super) fn of(key: &[u8], entry: &EntryRef<'_>) -> DeadVersion {
        let expires = entry.expires.is_some();
        DeadVersion { key: key.into(), dot: entry.dot, expires, is_of_small_key: false }
    }
}

impl Removals {
    pub(super) fn new(end: SyncEnd) -> Removals {
        Removals {
            end,
            dead: Dots::new(),
            found: Dots::new(),
            last: Vec::new(),
            next: Some(WalkCursor::START),
        }
    }

    /// Begins the search again.
    pub(super) fn restart(&mut self) {
        *self = Removals::new(core::mem::take(&mut self.end));
    }

    /// Returns true once the first step was done.
    pub(super) fn is_begun(&self) -> bool {
        self.next != Some(WalkCursor::START)
    }

    /// The last message of the response.
    pub(super) fn end(&self) -> &SyncEnd {
        &self.end
    }

    /// Returns the value that `op` writes, if that value is dead or reclaimed at the responder.
    pub(super) fn find_in(&self, op: &OpRef<'_>, seen: &VersionVector) -> Option<DeadVersion> {
        let dot = op.entry.dot;
        let is_gone = self.end.is_dead(dot, seen) || dot.is_in(&self.end.reclaimed);
        (is_gone && op.entry.value.is_some()).then(|| DeadVersion::of(op.key, &op.entry))
    }

    /// Does one step. Returns the dead events that it found, or `None` when the search is complete.
    ///
    /// With `until_none`, the search repeats after each walk, because the table may change
    /// meanwhile.
    pub(super) fn step<S: Store>(
        &mut self,
        seen: &VersionVector,
        replica: &Replica<S>,
        until_none: bool,
    ) -> Option<Vec<DeadVersion>> {
        // A join searches until nothing is dead: meanwhile a third node may have sent a value that
        // is dead at the responder. A preview searches once.
        let is_first = self.next == Some(WalkCursor::START) && self.dead.is_empty();
        if is_first || until_none && (self.dead.is_empty() || self.next.is_none()) {
            self.dead = self.search(seen, replica);
            self.next = Some(WalkCursor::START);
        }
        debug_assert!(self.dead.values().all(|dots| !dots.is_empty()), "the search can end");
        let Some(from) = self.next.clone().filter(|_| !self.dead.is_empty()) else {
            let rest = self.last.len().saturating_sub(LAST_REMOVALS_PER_STEP);
            return Some(self.last.split_off(rest)).filter(|last| !last.is_empty());
        };
        let mut found = self.walk(&from, seen, replica);
        // A preview removes nothing, and needs the events of one key together.
        let comes_last =
            |it: &mut DeadVersion| until_none && replica.store().may_hide_others(&it.key);
        self.last.extend(found.extract_if(.., comes_last));
        Some(found)
    }

    /// The live dots that the responder says are dead: covered by its `seen` and not live at the
    /// capture, or removed ahead there. Computed from the table as it is now.
    ///
    /// Tombstones stay until they are stable. Until `seen` has advanced, an older event may still
    /// arrive, and would become visible without the tombstone.
    fn search<S: Store>(&self, seen: &VersionVector, replica: &Replica<S>) -> Dots {
        let origins = replica.origins();
        let mut dead = Dots::new();
        for theirs in &self.end.live {
            let Some(mine) = origins.live(theirs.origin) else {
                continue;
            };
            let mut gone: DotSet = mine - &theirs.live;
            // The responder has not seen dots above its `seen`, so those dots are not dead.
            gone.remove_range(seen.seq_of(theirs.origin).saturating_add(1)..);
            if !gone.is_empty() {
                dead.insert(theirs.origin, gone);
            }
        }
        for dot in Dot::each(&self.end.pending_removals) {
            if origins.is_live(dot) {
                dead.entry(dot.origin).or_default().insert(dot.seq);
            }
        }
        for (origin, gone) in &mut dead {
            if let Some(tombstones) = replica.tombstones().of(*origin) {
                *gone -= tombstones;
            }
            if let Some(found) = self.found.get(origin) {
                *gone -= found;
            }
        }
        // Drop empty sets: an empty map signals that the search is complete.
        dead.retain(|_, gone| !gone.is_empty());
        dead
    }

    /// Does the step of the walk that begins at the position `from`. With one dead event of a small
    /// key it returns all others, even if the walk has not reached them.
    fn walk<S: Store>(
        &mut self,
        from: &WalkCursor,
        seen: &VersionVector,
        replica: &Replica<S>,
    ) -> Vec<DeadVersion> {
        let mut walked: Vec<DeadVersion> = Vec::new();
        self.next = replica.store().walk(from, &mut |key, entry| {
            if entry.dot.is_in(&self.dead) {
                walked.push(DeadVersion::of(key, &entry));
            }
        });
        let mut found = Vec::new();
        for run in walked.chunk_by(|a, b| small_keys::have_same_key::<S>(&a.key, &b.key)) {
            // `dead` lacks the events that a third node has sent since the search.
            let is_gone = |dot: Dot| !dot.is_in(&self.found) && self.end.is_gone(dot, seen);
            let mut together = small_keys::find_dead(replica, S::locate(&run[0].key).key, is_gone);
            together.retain(|dead| !replica.store().may_hide_others(&dead.key));
            together.iter().for_each(|dead| _ = self.note_found(dead.dot));
            found.extend(run.iter().filter(|dead| self.note_found(dead.dot)).cloned());
            found.append(&mut together);
        }
        found
    }

    /// Moves `dot` from the dead dots to the found ones. Returns false if it was found before.
    fn note_found(&mut self, dot: Dot) -> bool {
        if let Some(of_origin) = self.dead.get_mut(&dot.origin) {
            of_origin.remove(dot.seq);
            if of_origin.is_empty() {
                self.dead.remove(&dot.origin);
            }
        }
        self.found.entry(dot.origin).or_default().insert(dot.seq)
    }
}
