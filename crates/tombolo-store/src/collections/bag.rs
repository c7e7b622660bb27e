//! The index by which the objects of a bag are counted, sampled and paged without a walk.
//!
//! In a bag, each key has several values, its *objects* (rule "Bags"). Each object is a record of
//! its own, whose key is the bag's key followed by the object's *identity*. Several owners may add
//! the same object, and each then has its own *copy*: one sibling of that record.
//!
//! An object can vanish without a write: it expires, or its owner is *hidden*, because the owning
//! process is down or the owning client lease has ended. So no simple counter could answer `SCARD`.
//! Instead, the index keeps the objects of each key sorted by their *deadline*: the latest expiry
//! among the copies whose owner is visible. For example, if `ada`, `bob` and `eve` have the
//! deadlines 10, 20 and never, then the objects that are visible at time 15 have the *ranks*
//! (indexes in sort order) 1 and 2. The trees know ranks, so a count takes two searches. The index
//! does not depend on the current time, so neither an expiry nor a clock that is set back changes
//! it.
//!
//! When an owner is hidden or shown, all its records must be indexed again. A lease may have
//! 10,000, which is too many for one step under the table's lock. The owner is therefore only
//! queued, and the queue is processed in steps: one at once, and the others by a background task,
//! or by the next reader that needs the index.
//!
//! Invariant: a reader gets a snapshot only while the queue is empty, so it never sees a stale
//! index. The trees are copy-on-write, so a snapshot takes constant time.
//!
//! [`BagView`] answers the questions about all keys, such as `DBSIZE`. [`BagObjects`] presents the
//! objects of one key as a set, so the commands of sets need no separate code for bags.

use super::rows::Rows;
use super::tree::Tree;
use crate::heap::Compaction;
use crate::map::CURSOR_SHIFT;
use crate::page::{PageKind, RowRef, SortKey};
use crate::walk::note_visits;
use arc_swap::ArcSwapOption;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use parking_lot::{Mutex, MutexGuard};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::{iter, mem};
use tombolo_core::{EntryRef, Incarnation, Millis, Store, VisibleOwners};
use tombolo_data::encoding::{
    Bytes, CollectionType, OriginTally, RunExtents, TtlRecord, composite,
};
use tombolo_data::{BagFormat, BagSnapshot, Collection, CollectionRecord, Element, ShownObject};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of records that are indexed in one step. Readers and the writer can take the
/// index's lock between two steps.
const REINDEX_STEP: usize = 256;

/// Number of bytes that an object's expiry time or hash takes in the name of its index entry. See
/// [`BagKey::row_name`].
const NUMBER_LEN: usize = size_of::<u64>();

/// One call of a scan of a key's objects ends early after it has skipped this many expired objects.
const MAX_EXPIRED_OBJECTS: usize = 1_024;

/// One call of a scan of the keys ends early after it has skipped this many expired keys.
const MAX_EXPIRED_KEYS: usize = 256;

/// The committed records of a bag, from which the index is derived.
pub(crate) trait BagRecords: Send + Sync {
    /// Returns the processes and client leases whose records readers may see, or `None` if they may
    /// see all.
    fn owners(&self) -> Option<Arc<VisibleOwners>>;

    /// Calls `visit` with each committed version of `record`, including expired ones and those
    /// whose owner is down.
    fn entries(&self, record: &[u8], visit: &mut dyn FnMut(EntryRef<'_>));

    /// Returns the value that the table's policy chooses among the visible entries of a record.
    fn chosen_value(&self, record: &[u8], now: Millis) -> Option<Vec<u8>>;

    /// Returns the form in which the bag stores its objects.
    fn form(&self) -> BagFormat;
}

/// The four trees of a bag's index. They list the bag's *objects*, the values of its keys. An
/// object all of whose owners are hidden from readers is only in `by_owner`.
#[derive(Clone, Default)]
pub(crate) struct BagTrees {
    /// The objects, sorted by key, then by deadline (the time at which the object expires), and
    /// then by the bytes that identify the object within its key. Counts and lookups by rank use
    /// this tree.
    by_deadline: Tree,
    /// The same objects, sorted by key, hash of the identity, and identity. Scans use this order,
    /// because a TTL update does not move an object in it.
    ///
    /// The expiry of a row is the object's deadline. The row's value is empty if the object's value
    /// is empty. Otherwise it is one byte for [`ShownObject::has_conflict`], followed by the
    /// object's value.
    by_hash: Tree,
    /// The keys of the bag, sorted by the time at which their last object expires.
    keys: Tree,
    /// For each owner (process or client lease), the records in which it owns a version.
    by_owner: Tree,
}

/// A key of a bag, prepared for searching the trees.
#[derive(Clone)]
pub(super) struct BagKey {
    /// A hash of the key, by which the trees are sorted first. It also serves as the scan cursor,
    /// and is the same on every node.
    order: u64,
    /// The encoded key. The record of each object of this key has this prefix, followed by bytes
    /// that identify the object.
    prefix: Vec<u8>,
}

impl BagKey {
    pub(super) fn new(key: &[u8]) -> BagKey {
        let mut prefix = Vec::with_capacity(key.len() + composite::END_LEN);
        composite::prefix(&mut prefix, key);
        BagKey { order: xxh3_64(key) >> 2, prefix }
    }

    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns the name of an object's entry in a tree: the key's prefix, `number`, and the
    /// object's `identity`. `number` is the object's expiry time in `by_deadline`, and the hash of
    /// `identity` in `by_hash`.
    fn row_name(&self, number: u64, identity: &[u8]) -> Bytes<'static> {
        let mut name = Bytes::with_numbers(&self.prefix, [number]);
        name.extend(identity);
        name
    }

    pub(super) fn sort_key<'n>(&self, name: &'n [u8]) -> SortKey<'n> {
        SortKey { order: self.order, name }
    }

    /// The inverse of [`BagKey::row_name`]: returns the number and the object's identity from the
    /// name of `row`. Returns `None` if the row belongs to another key.
    fn parse_row<'a>(&self, row: RowRef<'a>) -> Option<(u64, Bytes<'a>)> {
        let name = row.name();
        let number = name.strip_prefix(self.prefix.as_slice())?.first_chunk::<NUMBER_LEN>()?;
        let number = u64::from_be_bytes(*number);
        Some((number, name.skipped(self.prefix.len() + NUMBER_LEN)))
    }
}

/// Returns the expiry time of the object in a row of [`BagTrees::by_hash`].
fn deadline_of(row: RowRef<'_>) -> Millis {
    row.expires().unwrap_or(TtlRecord::NEVER)
}

impl BagTrees {
    fn by_deadline(&self) -> Rows<'_> {
        Rows::in_tree(PageKind::Index, &self.by_deadline)
    }

    fn by_hash(&self) -> Rows<'_> {
        Rows::in_tree(PageKind::Index, &self.by_hash)
    }

    pub(super) fn keys(&self) -> Rows<'_> {
        Rows::in_tree(PageKind::Index, &self.keys)
    }

    /// Returns the average memory that an object takes in the index, in bytes.
    fn bytes_per_object(&self) -> usize {
        (self.by_deadline.bytes() + self.by_hash.bytes()) / self.by_hash.len().max(1)
    }

    /// Returns the rank in `by_deadline` just after the last object of a key.
    pub(super) fn end_of(&self, key: &BagKey) -> usize {
        // A prefix ends with a zero byte, and is not the prefix of any other key. Replacing that
        // byte by 1 gives a name just after all objects of the key.
        let behind = Bytes::joined(&key.prefix[..key.prefix.len() - 1], &[1]);
        self.by_deadline().rank(key.sort_key(&behind))
    }

    /// Returns the ranks in `by_deadline` of the objects of a key that are visible at `now`.
    fn visible_ranks(&self, key: &BagKey, now: Millis) -> Range<usize> {
        let first = key.row_name(now.0.saturating_add(1), &[]);
        self.by_deadline().rank(key.sort_key(&first))..self.end_of(key)
    }

    /// Returns the latest expiry time among the objects of a key, if it has any.
    fn last_deadline(&self, key: &BagKey) -> Option<Millis> {
        let deadline = |row: RowRef<'_>| key.parse_row(row).map(|(number, _)| Millis(number));
        self.by_deadline().range_back(0..self.end_of(key), deadline).next()?
    }

    /// Returns the keys of the records in which `owner` owns a version, from the record `first` on.
    pub(super) fn records_of(
        &self,
        owner: Incarnation,
        first: &[u8],
    ) -> impl Iterator<Item = Bytes<'_>> + use<'_> {
        let rows = Rows::in_tree(PageKind::Index, &self.by_owner);
        let start = rows.rank(SortKey { order: owner.0, name: first });
        let all = rows.range(start..rows.len(), |row| (row.order(), row.name()));
        all.map_while(move |(order, record)| (order == owner.0).then_some(record))
    }

    /// Updates the index for the object in `record`. `shown` is what readers see of it, or `None`
    /// if the object is deleted or all its owners are hidden. This is the only function that
    /// changes `by_deadline`, `by_hash` and `keys`.
    pub(super) fn set(&mut self, record: &[u8], shown: Option<ShownObject<'_>>) {
        let Some((name, identity)) = composite::decode(record) else { return };
        let key = BagKey::new(&name);
        let hashed = key.row_name(xxh3_64(identity), identity);
        let stored = shown.filter(|it| !it.value.is_empty());
        let value = stored.map(|it| Bytes::joined(&[u8::from(it.has_conflict)], it.value));
        let value = value.unwrap_or_default();
        let old = self.by_hash().get(key.sort_key(&hashed), |row| {
            (deadline_of(row), *row.value().unwrap_or_default() == *value)
        });
        let deadline = shown.map(|it| it.deadline);
        if old == deadline.map(|deadline| (deadline, true)) {
            return;
        }
        match deadline {
            Some(deadline) => {
                let expires = Some(deadline).filter(|it| *it != TtlRecord::NEVER);
                self.by_hash.insert(key.sort_key(&hashed), expires, &value);
            }
            None => _ = self.by_hash.remove(key.sort_key(&hashed)),
        }
        let old_deadline = old.map(|(deadline, _)| deadline);
        if old_deadline == deadline {
            return;
        }
        let last_before = self.last_deadline(&key);
        if let Some(at) = old_deadline {
            self.by_deadline.remove(key.sort_key(&key.row_name(at.0, identity)));
        }
        if let Some(at) = deadline {
            self.by_deadline.insert(key.sort_key(&key.row_name(at.0, identity)), None, &[]);
        }
        // The key expires with its last object. That time can become earlier only if this object
        // was the last to expire. In all other cases no search is needed.
        let may_shorten = old_deadline == last_before && deadline < last_before;
        let last = if may_shorten { self.last_deadline(&key) } else { last_before.max(deadline) };
        if last == last_before {
            return;
        }
        if let Some(at) = last_before {
            self.keys.remove(SortKey { order: at.0, name: &name });
        }
        if let Some(at) = last {
            self.keys.insert(SortKey { order: at.0, name: &name }, None, &[]);
        }
    }
}

/// The trees of a bag, and the work that is left to bring them up to date.
#[derive(Clone, Default)]
pub(crate) struct BagState {
    trees: BagTrees,
    /// The owners whose records have become invisible or visible again, for example because a
    /// process went down, and must be indexed again. Each has the key of the record at which that
    /// work continues.
    queued: BTreeMap<Incarnation, Box<[u8]>>,
}

/// A function that passes each version of one record to its argument.
pub(crate) type Entries<'e> = &'e dyn Fn(&mut dyn FnMut(EntryRef<'_>));

/// Returns the owners of the versions in `entries` that are not tombstones, in ascending order.
pub(crate) fn owners_in(entries: Entries<'_>) -> Vec<Incarnation> {
    let mut owners = Vec::new();
    entries(&mut |entry| owners.extend(entry.value.map(|_| entry.owner())));
    owners.sort_unstable();
    owners.dedup();
    owners
}

impl BagState {
    /// Updates the index after a write to `record`. `before` are the sorted owners of the record's
    /// values before the write, and `entries` yields the versions after it.
    pub(crate) fn update(
        &mut self,
        record: &[u8],
        before: &[Incarnation],
        entries: Entries<'_>,
        visible: Option<&VisibleOwners>,
    ) {
        let after = owners_in(entries);
        for owner in before.iter().filter(|owner| after.binary_search(owner).is_err()) {
            self.trees.by_owner.remove(SortKey { order: owner.0, name: record });
        }
        for owner in after.iter().filter(|owner| before.binary_search(owner).is_err()) {
            self.trees.by_owner.insert(SortKey { order: owner.0, name: record }, None, &[]);
        }
        self.refresh(record, entries, visible);
    }

    /// Recomputes the expiry time and the value of the object in `record`. Each owner that has
    /// added the object has its own version, and only the versions of `visible` owners count. This
    /// is idempotent.
    fn refresh(&mut self, record: &[u8], entries: Entries<'_>, visible: Option<&VisibleOwners>) {
        let mut deadline = None;
        let mut newest = None;
        let mut value = Vec::new();
        let mut has_conflict = false;
        entries(&mut |entry| {
            let is_shown = visible.is_none_or(|owners| owners.contains(entry.owner()));
            let Some(own) = entry.value.filter(|_| is_shown) else { return };
            has_conflict |= newest.is_some() && own != value.as_slice();
            deadline = deadline.max(Some(entry.expires.unwrap_or(TtlRecord::NEVER)));
            if Some(entry.recency()) > newest {
                newest = Some(entry.recency());
                own.clone_into(&mut value);
            }
        });
        let shown = deadline.map(|deadline| ShownObject { deadline, value: &value, has_conflict });
        self.trees.set(record, shown);
    }

    /// Queues the `toggled` owners, whose records have just become invisible or visible again, and
    /// does the first step of indexing those records again.
    fn follow_owners(&mut self, toggled: &[Incarnation], records: &dyn BagRecords) {
        for owner in toggled {
            if self.trees.records_of(*owner, &[]).next().is_some() {
                self.queued.insert(*owner, Box::default());
            }
        }
        self.reindex(records, REINDEX_STEP);
    }

    /// Indexes up to `limit` records of the owners in `queued` again. Returns the work that was
    /// done, in records.
    fn reindex(&mut self, records: &dyn BagRecords, limit: usize) -> usize {
        if self.queued.is_empty() {
            return 0;
        }
        let visible = records.owners();
        let mut done = 0;
        while done < limit
            && let Some((owner, first)) = self.queued.pop_first()
        {
            let rest = self.trees.records_of(owner, &first).take(limit - done + 1);
            let mut names: Vec<Box<[u8]>> = rest.map(|record| Box::from(&*record)).collect();
            if names.len() > limit - done {
                self.queued.extend(names.pop().map(|next| (owner, next)));
            }
            for record in &names {
                self.refresh(record, &|visit| records.entries(record, visit), visible.as_deref());
            }
            done += names.len().max(1);
        }
        note_visits(done);
        done
    }

    /// Does one step of [`Tree::compact`] for the four trees in turn. The first argument is the
    /// index of a tree, and a rank in that tree. Returns that argument for the next step, or `None`
    /// at the end.
    pub(crate) fn compact(
        &mut self,
        (number, rank): (usize, usize),
        compaction: &mut Compaction,
    ) -> Option<(usize, usize)> {
        let BagTrees { by_deadline, by_hash, keys, by_owner } = &mut self.trees;
        let tree = [by_deadline, by_hash, keys, by_owner].into_iter().nth(number)?;
        Some(tree.compact(rank, compaction).map_or((number + 1, 0), |next| (number, next)))
    }
}

/// The uncommitted changes of a bag, which the commit must apply to the bag's index.
#[derive(Default)]
pub(crate) struct BagChanges {
    /// The changed records, each with the owners of its values before the batch.
    records: IndexMap<Box<[u8]>, Vec<Incarnation>, RandomState>,
    /// The owners whose records the batch makes invisible to readers, or visible again.
    toggled: Vec<Incarnation>,
    /// For a large batch, the state of the index after its changes.
    prepared: Option<BagState>,
}

impl BagChanges {
    /// Notes that the batch changes `record`. `before` are the owners of the record's values before
    /// this change. Only the first call for a record has an effect.
    pub(crate) fn note_record(&mut self, record: &[u8], before: Vec<Incarnation>) {
        self.records.entry(record.into()).or_insert(before);
    }

    /// Notes that the batch makes the records of these owners invisible to readers, or visible
    /// again.
    pub(crate) fn note_owners(&mut self, toggled: &[Incarnation]) {
        self.toggled.extend(toggled);
    }

    /// Applies the changes of a large batch to a copy of `index`, so that readers need not wait for
    /// them. Does nothing for a small batch. `store` provides the records with the batch's edits.
    ///
    /// The copy may be out of date in two ways, and both are harmless. It assumes that the owners
    /// who were visible before the batch are still visible, which [`BagChanges::apply`] corrects.
    /// And it misses the work that readers do meanwhile on the `queued` owners of the original.
    /// Those owners are still queued in the copy, so that work is repeated.
    pub(crate) fn prepare(
        &mut self,
        index: &BagIndex,
        records: &dyn BagRecords,
        store: &dyn Store,
    ) {
        if self.records.len() <= REINDEX_STEP {
            return;
        }
        let mut state = index.state.lock().clone();
        let visible = records.owners();
        for (record, before) in mem::take(&mut self.records) {
            state.update(
                &record,
                &before,
                &|visit| store.entries(&record, visit),
                visible.as_deref(),
            );
        }
        self.prepared = Some(state);
    }

    /// Applies the changes to the index. They must already be committed in `records`. Returns the
    /// old state if a prepared copy has replaced it, so that the caller can drop it after releasing
    /// the lock.
    pub(crate) fn apply(self, state: &mut BagState, records: &dyn BagRecords) -> Option<BagState> {
        let replaced = self.prepared.map(|prepared| mem::replace(state, prepared));
        let visible = records.owners();
        for (record, before) in &self.records {
            state.update(
                record,
                before,
                &|visit| records.entries(record, visit),
                visible.as_deref(),
            );
        }
        if !self.toggled.is_empty() {
            state.follow_owners(&self.toggled, records);
        }
        replaced
    }
}

/// The index of one bag, which its writer and its readers share.
#[derive(Default)]
pub(crate) struct BagIndex {
    /// Lock order: first the table's lock, then this one, then the lock of a large collection.
    state: Mutex<BagState>,
    /// A cached snapshot, which readers get without the lock.
    ///
    /// Invariant: this is `Some` only while it agrees with what readers see in the map.
    published: ArcSwapOption<BagTrees>,
}

impl BagIndex {
    /// Locks the index for a change. Lock it before readers can see the change in the map.
    pub(crate) fn lock_for_change(&self) -> MutexGuard<'_, BagState> {
        let state = self.state.lock();
        // Discard the cached snapshot, which is about to become stale. Unless a reader still has
        // the snapshot, the trees can then be edited in place.
        if self.published.load().is_some() {
            self.published.store(None);
        }
        state
    }

    /// Indexes up to `limit` records again whose owners have become hidden or visible. Returns true
    /// if more such records are left.
    pub(crate) fn reindex_step(&self, records: &dyn BagRecords, limit: usize) -> bool {
        // There is no cached snapshot to discard, because none is cached while records wait to be
        // indexed again.
        let mut state = self.state.lock();
        state.reindex(records, limit.min(REINDEX_STEP));
        !state.queued.is_empty()
    }

    /// Returns an up-to-date snapshot of the trees.
    ///
    /// If owners have become hidden or visible and their records are not indexed again yet, this
    /// first does that, in steps. `may_go_on` gets the number of records in each step. If it
    /// returns false, the result is `None`, and a later call continues the work.
    pub(super) fn snapshot(
        &self,
        records: &dyn BagRecords,
        may_go_on: &mut dyn FnMut(usize) -> bool,
    ) -> Option<Arc<BagTrees>> {
        if let Some(published) = self.published.load_full() {
            return Some(published);
        }
        let mut state = self.state.lock();
        while !state.queued.is_empty() {
            let done = state.reindex(records, REINDEX_STEP);
            // The fair unlock lets a waiting writer in between two steps.
            if !MutexGuard::unlocked_fair(&mut state, || may_go_on(done)) {
                return None;
            }
        }
        let trees = Arc::new(state.trees.clone());
        self.published.store(Some(Arc::clone(&trees)));
        Some(trees)
    }
}

/// A snapshot of a bag's index. A transaction can add its own uncommitted writes to it, which
/// copies the affected pages.
pub(crate) struct BagView {
    trees: Arc<BagTrees>,
    records: Arc<dyn BagRecords>,
}

impl BagView {
    /// Takes a snapshot of `index`. See [`BagIndex::snapshot`] for `may_go_on`.
    pub(crate) fn of(
        index: &BagIndex,
        records: Arc<dyn BagRecords>,
        may_go_on: &mut dyn FnMut(usize) -> bool,
    ) -> Option<BagView> {
        Some(BagView { trees: index.snapshot(&*records, may_go_on)?, records })
    }

    /// Returns the ranks of the keys that have a visible object at `now`.
    fn visible_keys(&self, now: Millis) -> Range<usize> {
        let keys = self.trees.keys();
        keys.rank(SortKey { order: now.0.saturating_add(1), name: &[] })..keys.len()
    }
}

impl BagSnapshot for BagView {
    fn set(&mut self, record: &[u8], shown: Option<ShownObject<'_>>) {
        Arc::make_mut(&mut self.trees).set(record, shown);
    }

    fn objects(&self, name: &[u8], now: Millis) -> Option<Arc<dyn Collection>> {
        let key = BagKey::new(name);
        let ranks = self.trees.visible_ranks(&key, now);
        if ranks.is_empty() {
            return None;
        }
        Some(Arc::new(BagObjects {
            trees: Arc::clone(&self.trees),
            records: Arc::clone(&self.records),
            form: self.records.form(),
            name: name.into(),
            key,
            ranks,
            now,
        }))
    }

    fn records(&self, name: &[u8], now: Millis, visit: &mut dyn FnMut(&[u8]) -> bool) {
        let key = BagKey::new(name);
        let ranks = self.trees.visible_ranks(&key, now);
        for (_, identity) in self.trees.by_deadline().range(ranks, |it| key.parse_row(it)).flatten()
        {
            if !visit(&Bytes::joined(key.prefix(), &identity)) {
                return;
            }
        }
    }

    fn records_of(&self, owner: Incarnation, prefix: &[u8], visit: &mut dyn FnMut(&[u8]) -> bool) {
        for record in self.trees.records_of(owner, prefix) {
            if !record.starts_with(prefix) || !visit(&record) {
                return;
            }
        }
    }

    fn count_all(&self) -> usize {
        self.trees.by_hash().len()
    }

    fn keys(&self, now: Millis) -> usize {
        self.visible_keys(now).len()
    }

    fn any_key(&self, random: u64, now: Millis) -> Option<Box<[u8]>> {
        let ranks = self.visible_keys(now);
        let rank = ranks.start + random.checked_rem(ranks.len() as u64)? as usize;
        self.trees.keys().range(rank..rank + 1, |row| Box::from(&*row.name())).next()
    }

    fn scan(&self, cursor: u64, count: usize, now: Millis, visit: &mut dyn FnMut(&[u8])) -> u64 {
        let rows = self.trees.by_deadline();
        let mut rest = rows.from(SortKey { order: cursor, name: &[] });
        let mut last = cursor;
        let mut visible = 0;
        let mut expired = 0;
        while let Some((position, row_name)) = rest.element().map(|row| (row.order(), row.name())) {
            // Never stop between two keys with the same cursor, because the scan could not resume
            // there.
            if (visible >= count || expired >= MAX_EXPIRED_KEYS) && position != last {
                return position;
            }
            last = position;
            let (name, _) = composite::decode(&row_name).expect("a row begins with its key");
            let key = BagKey::new(&name);
            if self.trees.last_deadline(&key).is_some_and(|deadline| now < deadline) {
                visible += 1;
                visit(&name);
            } else {
                expired += 1;
            }
            rest = rows.at(self.trees.end_of(&key));
        }
        0
    }
}

/// The visible values (*objects*) of one key of a bag, presented as a Redis set. Its members are
/// ranked by their expiry times.
#[derive(Clone)]
struct BagObjects {
    trees: Arc<BagTrees>,
    records: Arc<dyn BagRecords>,
    form: BagFormat,
    name: Box<[u8]>,
    key: BagKey,
    /// The ranks of this key's visible objects in `by_deadline`. Invariant: the range is not empty.
    ranks: Range<usize>,
    now: Millis,
}

fn element_named(name: Bytes<'_>) -> Element<'_> {
    Element::with_position(name, 0, Bytes::default(), None)
}

impl BagObjects {
    /// Converts ranks among the objects of this key to ranks in `by_deadline`, which has the
    /// objects of all keys.
    fn in_tree(&self, ranks: Range<usize>) -> Range<usize> {
        let shift = |rank: usize| self.ranks.start + rank.min(self.ranks.len());
        shift(ranks.start)..shift(ranks.end)
    }

    /// Returns the element for a row of the tree that is sorted by deadlines.
    fn element_by_deadline<'a>(&'a self, row: RowRef<'a>) -> Element<'a> {
        let (_, identity) = self.key.parse_row(row).expect("the rank is one of this key");
        if self.form.0.is_none() {
            return element_named(identity);
        }
        self.find(&identity).expect("both trees have the same objects")
    }

    /// Returns the object that the bytes `identity` identify within this key, if it is visible.
    fn find(&self, identity: &[u8]) -> Option<Element<'_>> {
        let name = self.key.row_name(xxh3_64(identity), identity);
        self.trees.by_hash().get(self.key.sort_key(&name), |row| self.element_by_hash(row))?
    }

    /// Returns the element for a row of the tree that is sorted by hashes, if it is visible.
    fn element_by_hash<'a>(&self, row: RowRef<'a>) -> Option<Element<'a>> {
        let (_, identity) = self.key.parse_row(row).filter(|_| self.now < deadline_of(row))?;
        if self.form.0.is_none() {
            return Some(element_named(identity));
        }
        let stored = row.value().unwrap_or_default();
        let Some(has_conflict) = stored.first().map(|flag| *flag != 0) else {
            return Some(element_named(stored));
        };
        // The record may have been removed since the snapshot. List the object anyway, with its
        // indexed value, because the caller has already counted it.
        let chosen = has_conflict.then(|| self.choice_of_policy(&identity)).flatten();
        Some(element_named(chosen.unwrap_or_else(|| stored.skipped(1))))
    }

    /// Returns the value that the table's conflict policy chooses among the object's concurrent
    /// versions.
    fn choice_of_policy<'a>(&self, identity: &[u8]) -> Option<Bytes<'a>> {
        let record = Bytes::joined(self.key.prefix(), identity);
        self.records.chosen_value(&record, self.now).map(Bytes::from)
    }
}

impl Collection for BagObjects {
    fn snapshot(&self) -> Arc<dyn Collection> {
        Arc::new(self.clone())
    }

    fn key(&self) -> &[u8] {
        &self.name
    }

    fn ttl_record(&self) -> Option<TtlRecord> {
        let deadline = self.trees.last_deadline(&self.key).filter(|it| *it != TtlRecord::NEVER)?;
        Some(TtlRecord { deadline, ..TtlRecord::default() })
    }

    fn of(&self) -> Option<CollectionType> {
        Some(CollectionType::Set)
    }

    fn types(&self) -> usize {
        1
    }

    fn count(&self) -> usize {
        self.ranks.len()
    }

    fn get(&self, name: &[u8]) -> Option<Element<'_>> {
        let (record, _) = self.form.record_of(&self.name, name);
        self.find(&record[self.key.prefix().len()..]).filter(|element| element.name() == name)
    }

    fn nth(&self, rank: usize) -> Option<Element<'_>> {
        self.range(rank..rank.saturating_add(1)).next()
    }

    fn range(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Element<'_>> + '_> {
        let rows = self.trees.by_deadline();
        Box::new(rows.range(self.in_tree(ranks), move |row| self.element_by_deadline(row)))
    }

    fn range_back(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Element<'_>> + '_> {
        let rows = self.trees.by_deadline();
        Box::new(rows.range_back(self.in_tree(ranks), move |row| self.element_by_deadline(row)))
    }

    fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(Element<'_>)) -> u64 {
        // A client may send any cursor, so it may be out of range.
        let Some(first) = cursor.checked_mul(1 << CURSOR_SHIFT) else { return 0 };
        let mut rest = self.trees.by_hash().from(self.key.sort_key(&self.key.row_name(first, &[])));
        let mut last = cursor;
        let mut visible = 0;
        let mut expired = 0;
        while let Some(row) = rest.element()
            && let Some((hash, _)) = self.key.parse_row(row)
        {
            let position = hash >> CURSOR_SHIFT;
            // Never stop between two objects with the same cursor, because the scan could not
            // resume there.
            if (visible >= count || expired >= MAX_EXPIRED_OBJECTS) && position != last {
                return position;
            }
            last = position;
            match self.element_by_hash(row) {
                Some(element) => {
                    visible += 1;
                    visit(element);
                }
                None => expired += 1,
            }
            rest.advance();
        }
        0
    }

    fn bytes(&self) -> usize {
        self.count() * self.trees.bytes_per_object()
    }

    // The remaining methods do not apply to a bag. They concern other types, or the stored records
    // of a real collection.

    fn oldest(&self) -> Option<Millis> {
        None
    }

    fn first_written(&self) -> Option<Millis> {
        None
    }

    fn expired(&self, _: Millis) -> usize {
        0
    }

    fn last_position(&self) -> u64 {
        0
    }

    fn rank(&self, _: &[u8]) -> Option<usize> {
        None
    }

    fn count_before(&self, _: f64, _: &[u8]) -> usize {
        0
    }

    fn count_below(&self, _: &[u8]) -> usize {
        0
    }

    fn indexed_by(
        &self,
        _: u64,
        _: &[u8],
        _: &[u8],
    ) -> (usize, Box<dyn Iterator<Item = Element<'_>> + '_>) {
        (0, Box::new(iter::empty()))
    }

    fn extents(&self) -> Cow<'_, RunExtents> {
        Cow::default()
    }

    fn values(&self, _: Range<usize>, _: &mut dyn FnMut(&[u8]) -> bool) {}

    fn base(&self, _: &[u8]) -> Option<Bytes<'_>> {
        None
    }

    fn has_shards(&self) -> bool {
        false
    }

    fn may_have_shards(&self) -> bool {
        false
    }

    fn shards<'c>(
        &'c self,
        _: &[u8],
        _: &mut dyn FnMut(&CollectionRecord<'c>),
    ) -> Option<Bytes<'c>> {
        None
    }

    fn remnants(&self, _: &[u8], _: Millis) -> Vec<CollectionRecord<'_>> {
        Vec::new()
    }

    fn lapsed(&self, _: &[u8], _: Millis) -> Vec<CollectionRecord<'_>> {
        Vec::new()
    }

    fn entries(&self) -> Box<dyn Iterator<Item = CollectionRecord<'_>> + '_> {
        Box::new(iter::empty())
    }

    fn garbage_from(&self, _: usize) -> Box<dyn Iterator<Item = CollectionRecord<'_>> + '_> {
        Box::new(iter::empty())
    }

    fn tally(&self) -> Option<&OriginTally> {
        None
    }

    fn fingerprint(&self) -> u64 {
        0
    }

    fn garbage_bytes(&self) -> usize {
        0
    }

    fn note_use(&self) {}
}
