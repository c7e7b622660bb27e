//! Local writes (rule "Local writes"), and the writes that resolve conflicts (rule "Siblings").
//!
//! A write gets the next dot of this process and a new timestamp, and replaces the versions that
//! the writer can see. For example, `x` has the siblings B.3 and C.5, and node A runs `SET x 1`. A
//! stores the version A.7, and its op says that A.7 replaces B.3 and C.5. A peer removes exactly
//! those two, so a concurrent B.4 would survive.
//!
//! A write has two halves. The first changes the store. The second updates the *derived state*: the
//! live dots, checksums, counters and indexes that the replica computes from the store. Usually the
//! second half follows at once. In a direct transaction it waits for the commit, so that a rollback
//! has only the store to undo. Until then the write is *pending* (see `delta.rs`).
//!
//! A version is *hidden* while its owner is down, in a table with `owner_down=hide`. A writer does
//! not see hidden versions, so its write does not replace them.
//!
//! Invariant: the dots of this process have no gaps, so its own component of `seen` is its last
//! write.

use super::Replica;
use super::delta::{self, Edit, NeedsStaging};
use super::last_writer_wins::Precedence;
use crate::causality::{Dot, VersionVector};
use crate::entry::{Change, EntryRef, WriteMeta};
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::request::RequestRef;
use crate::store::{BatchKind, ChunkPage, PageRecords, RecordKey, Store};
use crate::time::{HybridClock, Millis, Timestamp};
use alloc::vec::Vec;
use core::{mem, slice};

/// A local write, with the fields that its op needs.
#[derive(Debug)]
pub struct LocalWrite<'a> {
    /// The identity of the write.
    pub dot: Dot,
    /// The timestamp of the write.
    pub timestamp: Timestamp,
    /// The metadata of the write, such as its owner and the number of table alterations that the
    /// writer knew.
    pub meta: WriteMeta,
    /// Expiry time of the value.
    pub expires: Option<Millis>,
    /// The dots of the versions that the write replaces.
    pub replaces: &'a [Dot],
    /// The writes of other origins that this write depends on. See [`OpRef::after`].
    pub after: &'a [Dot],
}

impl<'a> LocalWrite<'a> {
    /// Builds the op for this write of `value` under `key`.
    #[inline]
    pub fn op(
        &self,
        key: &'a [u8],
        value: Option<&'a [u8]>,
        request: Option<RequestRef<'a>>,
    ) -> OpRef<'a> {
        let LocalWrite { dot, timestamp, meta, expires, replaces, after } = *self;
        OpRef {
            key,
            entry: EntryRef { dot, timestamp, meta, expires, value },
            replaces,
            after,
            request,
        }
    }
}

/// Returns true if `change` writes the same value as `entry`, but for a different owner.
///
/// This matters in a *bag*, a table with several values for each key. If nodes A and B both add
/// `ada`, each owns a copy, and neither write replaces the other. So `ada` stays visible while
/// either node is up.
fn is_copy_of_another(entry: &EntryRef<'_>, change: Change<'_>, me: Incarnation) -> bool {
    let owner = match change {
        Change::Put { owner, .. } => owner.unwrap_or(me),
        Change::UpdateTtl { owner, .. } => owner,
        _ => return false,
    };
    entry.value == change.value() && entry.owner() != owner
}

/// Creates the version of the next local write.
struct VersionSource<'r> {
    dot: Dot,
    now: Millis,
    clock: &'r mut HybridClock,
    precedence: &'r Precedence,
}

impl VersionSource<'_> {
    #[inline(always)]
    fn version(
        self,
        value: Option<&[u8]>,
        expires: Option<Millis>,
        meta: WriteMeta,
    ) -> EntryRef<'_> {
        let VersionSource { dot, now, clock, precedence } = self;
        // Only `last_writer_wins` needs each write to have a higher timestamp than all earlier
        // writes. Under other policies, the dots say what a write replaces. So if a timestamp from
        // the far future has pushed the clock ahead, the clock may return to the present.
        if !precedence.last_writer_wins() {
            clock.rewind_to(now);
        }
        // Omit the owner if it is this process, which the dot names already.
        let owner = meta.owner.filter(|owner| *owner != dot.origin);
        EntryRef {
            dot,
            timestamp: clock.next(now),
            meta: WriteMeta { owner, ..meta },
            expires,
            value,
        }
    }
}

impl<S: Store> Replica<S> {
    /// Writes `record` (rule "Local writes") outside of a direct transaction, and returns the
    /// version. Returns `None` for a delete of a record without a value, which does nothing.
    #[inline(always)]
    pub fn write<'c>(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'c>,
    ) -> Option<EntryRef<'c>> {
        debug_assert!(!self.is_direct(), "a direct transaction counts its writes at the commit");
        let Edit { version, is_stored, kept } = self.edit(now, record, change)?;
        self.dependencies.on_write(self.me, &self.origins);
        self.count(record.encoded, kept, is_stored.then_some(version));
        if version.value.is_none() && version.expires.is_some() {
            self.delta.removed().iter().for_each(|dot| self.reclaimed.insert(*dot));
        }
        // A dot that `seen` covers and that is not live counts as dead, so `seen` advances last.
        self.origins.advance(self.me, version.dot.seq);
        debug_assert_eq!(self.last_written(), version.dot.seq, "own dots have no gap");
        Some(version)
    }

    /// Writes `record` in a direct transaction. The store changes at once, but the live dots and
    /// counters change only at the commit. Until then, the write is listed in `self.pending`.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`] if the effects of the write cannot wait for the commit.
    #[inline(always)]
    pub fn write_pending(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        let Some(edit) = &self.edit(now, record, change) else { return Ok(()) };
        self.pending.push(now, record.encoded, edit, self.delta.removed_versions())
    }

    /// Applies a local write to the store, and lists the removed versions in `self.delta`. The
    /// caller must still update the live dots and counters. Returns `None` if the change has no
    /// effect.
    #[inline(always)]
    fn edit<'c>(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'c>,
    ) -> Option<Edit<'c>> {
        self.time = now;
        self.delta.clear();
        match change {
            Change::Put { value, expires, owner } if self.can_write_in_one_pass() => {
                let meta = WriteMeta {
                    config_version: self.config_version(),
                    owner,
                    ..WriteMeta::default()
                };
                let version = self.next_version_source(now).version(Some(value), expires, meta);
                delta::open(&mut self.store, &mut self.delta, record).take(|_| true, Some(version));
                Some(Edit { version, is_stored: true, kept: 0 })
            }
            Change::Delete if self.can_write_in_one_pass() && !self.remembers_deletes() => {
                self.delete(now, record)
            }
            _ => self.write_over_entries(now, record, change),
        }
    }

    /// Returns true if a write can remove the old versions in a single pass, without inspecting
    /// them first. Two features prevent that. With `owner_down=hide`, a write must keep the
    /// versions of owners that are down. And watchers need the old values.
    #[inline]
    fn can_write_in_one_pass(&self) -> bool {
        !self.owners.are_watched() && !self.delta.is_recording()
    }

    /// Returns true if the table allows direct transactions, which edit the store in place and can
    /// be rolled back. Such a transaction updates the live dots and indexes only at the commit. So
    /// the table must have no feature that reads a key right before each change, such as the change
    /// feed or the index of leases.
    #[inline]
    pub fn allows_direct(&self) -> bool {
        !self.delta.is_recording()
            && !self.owners.are_watched()
            && !self.has_leases()
            && !self.has_unsettled_keys()
            && !self.is_bag
            && self.deferral.is_none()
            && self.store.can_roll_back()
    }

    /// Returns true during a direct transaction.
    #[inline]
    pub fn is_direct(&self) -> bool {
        self.batch == Some(BatchKind::Direct)
    }

    /// Returns the number of writes that the current direct transaction has made so far.
    #[inline]
    pub fn pending_writes(&self) -> usize {
        self.pending.len()
    }

    /// Forgets all but the first `count` writes of the current direct transaction. The caller must
    /// roll the store back too.
    pub fn truncate_pending(&mut self, count: usize) {
        self.pending.truncate(count);
    }

    /// Completes the writes of a direct transaction at its commit. For each write, this updates the
    /// live dots and counters, and then passes the write's op to `follow`. During that call,
    /// `self.delta` says how many values the key had before and after the write, but does not list
    /// the removed versions.
    #[inline]
    pub fn count_pending(&mut self, mut follow: impl FnMut(&Self, &OpRef<'_>)) {
        if self.pending_writes() == 0 {
            return;
        }
        // Advance `seen` first. Suppose that the transaction writes one key twice, as A.7 and A.8.
        // If `seen` did not cover A.7 when A.8 removes it, `Origins` would have to keep a note of
        // that removal. Advancing early is safe, because nothing tests for dead dots before the
        // loop ends.
        self.origins.advance(self.me, self.next_dot().seq - 1);
        let mut pending = mem::take(&mut self.pending);
        for (key, value, write) in pending.iter() {
            let removed = write.removed.as_slice();
            let replaces = removed.first().map_or(&[][..], |old| slice::from_ref(&old.dot));
            let entry = EntryRef { value, ..write.version };
            let mut op = OpRef { key, entry, replaces, after: &[], request: None };
            self.dependencies.on_write(self.me, &self.origins);
            self.count_change(key, 0, removed, write.is_stored.then_some(&op.entry));
            op.after = self.dependencies.after();
            follow(self, &op);
        }
        pending.truncate(0);
        self.pending = pending;
    }

    /// Deletes `record` without a tombstone, if it has a visible value.
    #[inline(never)]
    fn delete(&mut self, now: Millis, record: &RecordKey<'_>) -> Option<Edit<'static>> {
        let mut newest = None;
        let mut has_expired = false;
        let is_visible = |entry: &EntryRef<'_>| {
            let is_visible = entry.is_visible(now);
            newest = newest.max(is_visible.then(|| entry.original()));
            has_expired |= !is_visible;
            is_visible
        };
        let mut writer = delta::open(&mut self.store, &mut self.delta, record);
        writer.take(is_visible, None);
        let original = Some(newest?);
        if has_expired {
            writer.take(|_| true, None);
        }
        drop(writer);
        let meta =
            WriteMeta { config_version: self.config_version(), original, ..WriteMeta::default() };
        Some(Edit {
            version: self.next_version_source(now).version(None, None, meta),
            is_stored: false,
            kept: 0,
        })
    }

    /// Returns true if a write to the entry's key would leave `entry` in place. That is the case if
    /// the entry's owner is down in a table with `owner_down=hide`, because the writer does not see
    /// the entry.
    pub fn hides_from_writers(&self, entry: &EntryRef<'_>) -> bool {
        self.owners.hides_from_writers(entry.owner())
    }

    /// Makes a write in the general case, which must inspect all versions of `record` before it
    /// removes any.
    #[inline(never)]
    fn write_over_entries<'c>(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'c>,
    ) -> Option<Edit<'c>> {
        let mut visible = false;
        let mut kept = 0;
        let mut meant = None;
        let protected = match change {
            Change::Reclaim { .. } => self.store.winner_of(record.encoded),
            // A counter shard is one node's part of a counter. It may have a *reset* as its
            // sibling: a version by which a `DEL` or `SET` has cancelled the shard's earlier
            // increments. A TTL update must not replace the reset, or the reset would expire
            // together with later increments.
            Change::UpdateTtl { value, .. } => self.store.reset_beside(record.encoded, value),
            _ => None,
        };
        let dot = self.next_dot();
        let reclaims = self.is_reclaim(change, record.encoded);
        let Replica { store, delta, clock, owners, precedence, is_bag, .. } = self;
        let keeps_copies = *is_bag && owners.are_watched();
        let mut writer = delta::open(store, delta, record);
        writer.choose(|entry| {
            let hidden = owners.hides_from_writers(entry.owner());
            let stays = match change {
                Change::DeleteOwned { owner } => entry.owner() != owner,
                _ => hidden || keeps_copies && is_copy_of_another(entry, change, dot.origin),
            };
            let written_in = entry.meta.config_version;
            if stays && !precedence.removes_unseen(written_in) || protected == Some(entry.dot) {
                // The write does not replace this version, for example because its owner is down,
                // so that the writer does not see it.
                kept += usize::from(entry.value.is_some());
                return false;
            }
            visible |= !stays && entry.is_visible(now);
            // Find the value that a TTL update or a delete refers to: the newest value that has not
            // expired, or else the newest expired value.
            meant = meant.max(Some((entry.is_visible(now), entry.original(), written_in)));
            true
        });
        let newest = meant.map(|(_, original, _)| original);
        let config_version = match (change, meant) {
            // A TTL update or a weak delete takes over the config version (the number of table
            // alterations) of the value that it refers to. A write with a higher config version
            // always wins. So with the current number, these changes could beat a concurrent write
            // that has replaced the value.
            (Change::UpdateTtl { .. } | Change::WeakDelete, Some((.., of_value))) => of_value,
            _ => precedence.config_version(),
        };
        let (expires, owner, original) = match change {
            Change::Put { expires, owner, .. } => (expires, owner, None),
            Change::UpdateTtl { expires, owner, original, .. } => {
                (expires, Some(owner), original.or(newest))
            }
            // There is no visible value to delete. `choose` has only listed versions in the delta,
            // so returning here leaves the table untouched.
            Change::Delete | Change::DeleteOwned { .. } | Change::WeakDelete if !visible => {
                return None;
            }
            Change::Reclaim { .. } if meant.is_none() => return None,
            Change::WeakDelete => (None, None, newest),
            Change::Reclaim { deadline } => {
                ((reclaims && protected.is_none()).then_some(deadline), None, None)
            }
            // A delete names the write that created the value, so that concurrent TTL updates of
            // the value can be deleted too. A delete that leaves a tombstone need not do that,
            // because the tombstone beats those updates by its timestamp.
            Change::Delete | Change::DeleteOwned { .. } => {
                (None, None, newest.filter(|_| !precedence.removes_older(config_version)))
            }
        };
        let meta = WriteMeta { config_version, owner, original, is_resolution: false };
        let version =
            VersionSource { dot, now, clock, precedence }.version(change.value(), expires, meta);
        // The checks of `merge` are not needed here: a local write has the highest timestamp of the
        // key, so no stored version can win against it.
        let stored = precedence.to_keep(version);
        writer.replace(stored);
        Some(Edit { version, is_stored: stored.is_some(), kept })
    }

    /// Returns true if `change` frees the record `key` in a way that a sync can undo. That is the
    /// case for a [`Change::Reclaim`] of a collection's record, in a table without tombstones. Any
    /// other `Change::Reclaim` acts as a delete.
    fn is_reclaim(&self, change: Change<'_>, key: &[u8]) -> bool {
        matches!(change, Change::Reclaim { .. }) && self.reclaims() && self.is_of_collection(key)
    }

    /// Writes a *resolution*, which ends a conflict: it replaces the siblings `dots` of `key` by
    /// `value`, or deletes them if `value` is `None`. The new version gets its metadata from
    /// `meta`.
    pub fn write_resolution<'v>(
        &mut self,
        now: Millis,
        key: &[u8],
        dots: Vec<Dot>,
        value: Option<&'v [u8]>,
        expires: Option<Millis>,
        meta: WriteMeta,
    ) -> EntryRef<'v> {
        self.time = now;
        self.dependencies.on_write(self.me, &self.origins);
        let version = self.next_version_source(now).version(
            value,
            expires,
            WriteMeta { is_resolution: true, ..meta },
        );
        // Advance `seen` after the merge, because `merge` refuses a dot that `seen` covers.
        self.merge(key, &dots, Some(version), true);
        self.origins.advance(self.me, version.dot.seq);
        // `merge` has listed only the dots that were stored here, but the op must name all replaced
        // dots.
        self.delta.supersede(dots);
        version
    }

    /// Describes the last local write, which created `version`, for its op.
    pub fn written(&self, version: &EntryRef<'_>) -> LocalWrite<'_> {
        let EntryRef { dot, timestamp, meta, expires, .. } = *version;
        LocalWrite {
            dot,
            timestamp,
            meta,
            expires,
            replaces: self.delta.removed(),
            after: self.dependencies.after(),
        }
    }

    /// Records whether this process executes requests as the leader.
    pub fn set_leads(&mut self, leads: bool) {
        self.dependencies.set_leads(leads);
    }

    /// Records that this node, as the leader, has applied an op which its followers may lack. The
    /// leader's next op then names that op as a dependency, so that followers apply the two in
    /// order.
    ///
    /// There are two such cases: an op from another site that the leader has not passed on
    /// (rule "Sites"), and an op that arrived while two sides were merging
    /// (rule "Requests to the leader").
    pub fn note_unrelayed(&mut self) {
        self.dependencies.on_claim();
    }

    /// Makes peers apply this node's next op only after `writes`. Writes that this node's own
    /// `seen` does not cover are ignored.
    pub fn depend_on(&mut self, writes: &VersionVector) {
        self.dependencies.require(writes);
    }

    /// Returns the dot of the next local write.
    #[inline(always)]
    fn next_dot(&self) -> Dot {
        Dot { origin: self.me, seq: self.last_written() + self.pending.len() as u64 + 1 }
    }

    #[inline(always)]
    fn next_version_source(&mut self, now: Millis) -> VersionSource<'_> {
        let dot = self.next_dot();
        VersionSource { dot, now, clock: &mut self.clock, precedence: &self.precedence }
    }
}

/// New elements of one collection, which the local store has packed into *pages* before the table
/// was locked. A page is a block in which the store keeps consecutive elements, one *row* for each.
///
/// Writing a record costs a search and an edit of a page, under the table's lock. An import adds
/// millions of elements, and should not pay that cost for each element. A row of a page stores its
/// dot and its timestamp only as offsets from those of the page, so the store can build pages
/// before the dots and timestamps are known.
///
/// For example, node A restores a list, and its last write was A.7. The transaction brings a page
/// with 150 elements. The core gives the first row the dot A.8, and inserts the entire page into
/// the store, as it would in a sync. It then returns an ordinary op for each of A.8 to A.157. The
/// table and the ops are the same as if each record had been written by itself.
///
/// Invariant: no row has an expiry, and the rows of a page have consecutive dots and consecutive
/// timestamps. The encoding of any other row would depend on the page's timestamp, which is not
/// known yet.
#[derive(Debug)]
pub struct PrebuiltPages {
    /// The origin of the dots in the rows.
    pub origin: Incarnation,
    /// The metadata in the rows.
    pub meta: WriteMeta,
    /// The pages, in the order in which their records are written.
    pub pages: Vec<ChunkPage>,
}

/// Writing entire pages.
impl<S: Store> Replica<S> {
    /// Writes many new elements of a collection by inserting the pages `built` into the store.
    /// Returns the number of records written. See
    /// [`Table::write_pages`](crate::Table::write_pages).
    pub fn write_pages<'r>(
        &mut self,
        now: Millis,
        (built, owner): (PrebuiltPages, Incarnation),
        mut records: impl Iterator<Item = (&'r [u8], &'r [u8])>,
        mut wrote: impl FnMut(&OpRef<'_>),
    ) -> usize {
        debug_assert!(!self.is_direct(), "pages cannot be rolled back");
        let owner = (owner != self.me).then_some(owner);
        let meta =
            WriteMeta { config_version: self.config_version(), owner, ..WriteMeta::default() };
        // Use the pages only if they were built with this origin and this metadata. A table with
        // watchers or leases cannot take entire pages either, because it must read each record
        // right before the record changes.
        if built.origin != self.me || built.meta != meta || !self.allows_direct() {
            return 0;
        }
        let before = self.last_written();
        let mut of_page = PageRecords::of_prebuilt_pages();
        self.time = now;
        for mut page in built.pages {
            let first = self.next_version(now, meta);
            of_page.clear();
            for (distance, (key, value)) in (0..page.records.into()).zip(&mut records) {
                let dot = Dot { seq: first.dot.seq + distance, ..first.dot };
                let timestamp = Timestamp(first.timestamp.0.wrapping_add(distance));
                of_page.push([key, &[]], &EntryRef { dot, timestamp, value: Some(value), ..first });
            }
            S::rebase_page(&mut page, &first);
            let has_timestamps = first.timestamp.0.checked_add(page.records.into()).is_some();
            if !has_timestamps || !self.adopt_page(&page, &of_page) {
                break;
            }
            // A dot that `seen` covers and that is not live counts as dead, so `seen` advances
            // last.
            self.origins.advance(self.me, self.last_written() + u64::from(page.records));
            for (key, entry) in of_page.iter() {
                debug_assert_eq!(self.values(key), [entry.to_entry()], "the page has the record");
                self.dependencies.on_write(self.me, &self.origins);
                let after = self.dependencies.after();
                wrote(&OpRef { key, entry, replaces: &[], after, request: None });
            }
        }
        (self.last_written() - before) as usize
    }

    /// Returns the version that the next local write will get, without its value. This does not
    /// advance the clock.
    fn next_version(&mut self, now: Millis, meta: WriteMeta) -> EntryRef<'static> {
        if !self.precedence.last_writer_wins() {
            self.clock.rewind_to(now);
        }
        let dot = Dot { origin: self.me, seq: self.last_written() + 1 };
        EntryRef { dot, timestamp: self.clock.clone().next(now), meta, expires: None, value: None }
    }
}
