//! The interface between the core and the in-memory store of a table: the trait [`Store`], the
//! pages that syncs copy between stores, and the set of owners whose records are visible.
//!
//! The core replicates *records*, and knows each only by its encoded key. The store groups records
//! by *client key*. For example, the field `f` of the hash `h` is one record, which the store keeps
//! with the other records of `h`. To change the field, the core [opens](Store::open_key) `h`, and
//! names the record by its role (a field) and its name (`f`).
//!
//! The core does not interpret records, but two kinds of them affect others. The store answers the
//! core's questions about those:
//!
//! - A *TTL record* has the expiry of a collection, and hides the elements once that has passed
//!   (rule "Expired collections").
//! - A *range tombstone* deletes all elements of a large collection with one write
//!   (rule "Range tombstones").
//!
//! The default methods of [`Store`] describe a store without collections. [`BTreeStore`] is such a
//! store, for tests. The real one is in the crate `tombolo-store`.
//!
//! # Pages
//!
//! Syncs and snapshots carry *pages*: blocks in which the store packs many records of one
//! collection, in its own format.
//!
//! Every element of a collection is a record with its own dot. Sent one by one, each element would
//! be unpacked, encoded, decoded, looked up and packed again, which takes twenty times as long as
//! copying it. For example, node A has a list of a million elements that the new node B lacks. A's
//! store keeps that list in 10,000 pages. A sends those pages as they are, and B's store *adopts*
//! each of them: it links the page into its own list.
//!
//! Only the store knows the format of a page. The core drives the transfer in three steps:
//!
//! 1. The responder's walk meets a [`StoredPage`], and sends it as a [`ChunkPage`] if the requester
//!    lacks all of its records.
//! 2. The requester's store [unpacks](crate::Store::unpack_page) the page into [`PageRecords`].
//! 3. The requester [adopts](crate::KeyCursor::adopt) the page, and counts its records as live.
//!
//! Invariant: a page means the same as one [`ChunkKey`](crate::ChunkKey) for each of its records,
//! with one entry and no other live dots. So a store may offer a page only if none of its records
//! has a sibling. The page of an entire key also says that the key has [no other
//! records](crate::ChunkKey::rest_of_key).
//!
//! A requester that cannot adopt a page merges those keys instead, with the same result. That
//! happens if both nodes have elements in the page's range, or if the table has watchers.
//!
//! # Visible owners
//!
//! In a table with `owner_down=hide`, readers see only the records of some owners.
//!
//! An owner is a process or a client lease. A process is visible while it is up. A lease is visible
//! while it is *live*: its client keeps renewing it, and has not revoked it. Each lease belongs to
//! a *user*, which is identified by a number here.
//!
//! The table passes a [`VisibleOwners`] to its store after each change, and every read uses one
//! such snapshot from start to end. So all records of an owner appear and disappear at one moment,
//! without a change of the records themselves.
//!
//! # Terms
//!
//! - A *batch* is a group of changes that readers see at once.
//! - A *walk* is a scan of all records, in short steps.
//! - An element is *cleared* if a range tombstone has deleted it, but it is not freed yet.

use crate::causality::{Dot, VersionVector};
use crate::client_lease::LeaseId;
use crate::entry::{Entry, EntryRef, OriginalWrite};
use crate::id::Incarnation;
use crate::radix_map::RadixMap;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::ControlFlow;

pub(crate) const NO_KEYS: &BTreeSet<Box<[u8]>> = &BTreeSet::new();

/// The minimum bytes that a record outside of a collection takes, in addition to its key and value.
const SINGLE_RECORD_OVERHEAD: usize = 48;

/// The minimum bytes, in addition to the key, that the index of client leases takes for each record
/// of a lease.
const LEASE_OVERHEAD: usize = 64;

/// Number of records up to which a batch is [short](BatchKind::Short): it edits collections in
/// place, while their readers wait. Applying that many records takes one or two milliseconds.
const MAX_SHORT_BATCH: usize = 1_024;

/// Bytes of values up to which a batch is [short](BatchKind::Short).
const MAX_SHORT_BATCH_BYTES: usize = 1 << 20;

/// The number of steps in which [`BTreeStore`] scans all its records. It is small, so that a scan
/// in a simulation ends soon.
const REFERENCE_STEPS: u64 = 4;

/// A change of one record that a sync would make. It is used to estimate memory.
#[derive(Debug)]
pub struct Replacement<'a> {
    /// The key of the record.
    pub key: &'a [u8],
    /// The dots of the versions that would be removed.
    pub gone: Vec<Dot>,
    /// The versions that would be added.
    pub new: Vec<EntryRef<'a>>,
}

impl Replacement<'_> {
    /// Estimates the bytes by which `store` would grow, if each version is stored by itself rather
    /// than in a collection's page.
    pub fn growth_as_record<S: Store + ?Sized>(&self, store: &S) -> i64 {
        let size = |entry: &EntryRef<'_>| {
            let indexed = LeaseId::of_entry(entry).map_or(0, |_| self.key.len() + LEASE_OVERHEAD);
            (self.key.len() + entry.value.map_or(0, <[u8]>::len) + SINGLE_RECORD_OVERHEAD + indexed)
                as i64
        };
        let mut growth = self.new.iter().map(size).sum();
        store.entries(self.key, &mut |entry| {
            growth -= if self.gone.contains(&entry.dot) { size(&entry) } else { 0 };
        });
        growth
    }
}

/// The position at which a *walk*, a scan of all records in short steps, continues. The default is
/// the beginning.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WalkCursor {
    /// A number that never decreases during a walk. Only the store knows its meaning.
    pub position: u64,
    /// The last key that was visited at `position`, if more keys may follow at the same position.
    pub after: Option<Box<[u8]>>,
}

impl WalkCursor {
    /// The beginning of a walk.
    pub const START: WalkCursor = WalkCursor::at(0);

    /// Returns the cursor before the first key at `position`.
    pub const fn at(position: u64) -> WalkCursor {
        WalkCursor { position, after: None }
    }
}

/// The way in which a store makes the changes of a *batch*, a group of changes that readers see at
/// once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BatchKind {
    /// Edits collections in place, so their readers wait until the commit. Readers of the batch's
    /// strings wait only during the commit.
    Short,
    /// Edits clones of the collections, so no reader waits. A clone shares its memory with the
    /// original, and a page of elements is copied only when it is first edited.
    Long,
    /// Works like `Short`, but can be rolled back. Such a batch must not write a range tombstone.
    Direct,
}

impl BatchKind {
    /// Returns the kind for a batch that never rolls back, and changes this number of `records`
    /// with values of so many `bytes`.
    #[inline]
    pub fn of(records: usize, bytes: usize) -> BatchKind {
        let is_short = records <= MAX_SHORT_BATCH && bytes <= MAX_SHORT_BATCH_BYTES;
        if is_short { BatchKind::Short } else { BatchKind::Long }
    }

    /// Returns the kind for a batch that writes these values. `None` is a delete.
    pub(crate) fn of_values<'v>(values: impl Iterator<Item = Option<&'v [u8]>>) -> BatchKind {
        let sizes = values.take(MAX_SHORT_BATCH + 1).map(|value| value.map_or(0, <[u8]>::len));
        let (records, bytes) =
            sizes.fold((0, 0), |(records, bytes), size| (records + 1, bytes + size));
        BatchKind::of(records, bytes)
    }
}

/// A callback that gets a record's key and one of its versions during a scan. It can end the scan
/// early.
pub type EntryVisitor<'s> = dyn FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()> + 's;

/// The in-memory store of one table, with a single writer.
///
/// A *walk* is a scan of all records. It is made of steps that are short however many records there
/// are, and the store may change between two steps.
pub trait Store {
    /// Calls `visit` for every version of the record `key`.
    fn entries(&self, key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>));

    /// Splits the encoded key of a record into its parts. For the field `f` of the hash `h`, these
    /// are the key that clients see (`h`), the record's role (a field), and its name (`f`).
    fn locate(encoded: &[u8]) -> RecordKey<'_>
    where
        Self: Sized,
    {
        RecordKey::string(encoded)
    }

    /// Returns a handle for changing the records of `key`, which is a key as clients know it, such
    /// as an entire hash. Between [`Store::begin`] and [`Store::commit`], opening the same key
    /// again needs no lookup.
    fn open_key<'s>(&'s mut self, key: &'s [u8]) -> impl KeyCursor + 's
    where
        Self: Sized;

    /// Begins a batch. Concurrent readers see none of its changes before [`Store::commit`], whereas
    /// the other methods of this trait see the changes at once. Until the commit, the calling
    /// thread must not use the store's interface for readers, because it might deadlock.
    fn begin(&mut self, _kind: BatchKind) {}

    /// Returns true if the store supports [`BatchKind::Direct`].
    fn can_roll_back(&self) -> bool {
        false
    }

    /// Returns the length of the undo journal of a [direct](BatchKind::Direct) batch.
    fn savepoint(&self) -> usize {
        0
    }

    /// Undoes the edits since [`Store::savepoint`] has returned `savepoint`.
    fn roll_back(&mut self, _savepoint: usize) {}

    /// Shows all changes since [`Store::begin`] at once. A reader that has seen one of them sees
    /// all of them from then on.
    fn commit(&mut self) {}

    /// Reports a committed change of the record `key`: it has got `value`, or has lost a version if
    /// that is `None`. The store wakes the clients that are blocked on the key.
    fn note_change(&mut self, _key: &[u8], _value: Option<&[u8]>) {}

    /// Does one short step of a *walk*, a scan of all records, starting at `from`. Calls `visit`
    /// for the versions of some keys, with all versions of a key in a row. Returns the start of the
    /// next step, or `None` at the end.
    ///
    /// A key that is in the store throughout the walk is visited exactly once. A step visits a few
    /// hundred keys at most. Between [`Store::begin`] and [`Store::commit`], neither guarantee
    /// holds for collections.
    fn walk(
        &self,
        from: &WalkCursor,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<WalkCursor>;

    /// Does the same as [`Store::walk`], but lets the caller handle entire pages, the blocks in
    /// which a collection's elements are packed. A page may first be passed to `offer`, whose
    /// result decides whether `visit` gets its records too. Only pages without siblings are passed
    /// to `offer`.
    fn walk_pages(
        &self,
        from: &WalkCursor,
        _offer: &mut dyn FnMut(&dyn StoredPage) -> PageChoice,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<WalkCursor> {
        self.walk(from, visit)
    }

    /// Decodes `page`, a block of a collection's elements from a sync or a snapshot, and replaces
    /// the content of `records` by its records.
    ///
    /// # Errors
    ///
    /// If no store of this type can have made `page`. The content of `records` is arbitrary then.
    fn unpack_page(_page: &ChunkPage, _records: &mut PageRecords) -> Result<(), MalformedPage>
    where
        Self: Sized,
    {
        Err(MalformedPage)
    }

    /// Sets the dots and timestamps in a page that was [packed ahead of its
    /// write](crate::PrebuiltPages), when they were not known yet. The page's first record gets the
    /// dot and the timestamp of `first`. The other records keep their distances from the first.
    ///
    /// A store that implements [`KeyCursor::adopt`] must implement this too.
    fn rebase_page(_page: &mut ChunkPage, _first: &EntryRef<'_>)
    where
        Self: Sized,
    {
    }

    /// Does all steps of a walk at once. The time grows with the size of the store.
    fn walk_all(&self, visit: &mut dyn FnMut(&[u8], EntryRef<'_>)) {
        let mut next = Some(WalkCursor::START);
        while let Some(from) = next {
            next = self.walk(&from, visit);
        }
    }

    /// Calls `visit` for the versions of all records under `key`, such as all fields of a hash,
    /// until `visit` breaks. The versions of one record come in a row, and a TTL record comes
    /// before the elements.
    fn walk_key(&self, key: &[u8], visit: &mut EntryVisitor<'_>) -> ControlFlow<()> {
        let mut flow = ControlFlow::Continue(());
        self.entries(key, &mut |entry| {
            if flow.is_continue() {
                flow = visit(key, entry);
            }
        });
        flow
    }

    /// Estimates the bytes by which the store would grow if `changes` were made, which must be in
    /// the order of a walk. The result is negative if the store would shrink. This takes about as
    /// long as making the changes.
    ///
    /// `structure` is called for each affected collection, with the bytes that it would need beside
    /// its elements, for example to become a tree. Those bytes are not in the result, because other
    /// changes may share or save them.
    fn growth(&self, changes: &[Replacement<'_>], _structure: &mut dyn FnMut(&[u8], i64)) -> i64 {
        changes.iter().map(|change| change.growth_as_record(self)).sum()
    }

    /// The keys of all range tombstones (rule "Range tombstones"). The store knows which elements
    /// each of them deletes, and hides those from readers.
    fn range_tombstones(&self) -> &BTreeSet<Box<[u8]>> {
        NO_KEYS
    }

    /// Returns the range of a range tombstone: for each origin, the last dot that it deletes.
    fn tombstone_range(&self, _range_tombstone: &[u8]) -> VersionVector {
        VersionVector::default()
    }

    /// Returns true if a range tombstone deletes this entry of `key`.
    fn is_cleared(&self, _key: &[u8], _entry: &EntryRef<'_>) -> bool {
        false
    }

    /// Takes the next record that may have a version which a range tombstone has deleted. Every
    /// such record is returned eventually.
    fn take_cleared(&mut self) -> Option<Box<[u8]>> {
        None
    }

    /// Returns true if `key` is a TTL record, which hides the expired elements of its collection
    /// from readers. A sync removes such a record last, so that those elements do not reappear.
    fn may_hide_others(&self, _key: &[u8]) -> bool {
        false
    }

    /// Returns the client key that counts as changed for `WATCH` if `value` is written to the
    /// record `key`. For example, a write of the field `f` changes the hash `h`. `None` if the
    /// write does not count as a change.
    fn key_gaining_from<'k>(&self, key: &'k [u8], _value: &[u8]) -> Option<&'k [u8]> {
        Some(key)
    }

    /// Returns the key of the TTL record that can hide the element `key`. `None` if `key` is not an
    /// element of a collection.
    fn ttl_record_of(&self, _key: &[u8]) -> Option<Box<[u8]>> {
        None
    }

    /// Checks whether `element` is unexpired at `time`, according to `ttl_record`. If the TTL
    /// record has siblings, the one that is in effect decides.
    ///
    /// If so, returns the dot of that TTL version, and its original write, which says when the
    /// collection was created. Returns `None` if there is no TTL record, if the collection has
    /// expired, or if the element belongs to an earlier, expired collection under the same key.
    fn ttl_record_showing(
        &self,
        _ttl_record: &[u8],
        _element: &EntryRef<'_>,
        _time: Millis,
    ) -> Option<(Dot, OriginalWrite)> {
        None
    }

    /// If `ttl_record` has siblings, returns the dot of the version that is in effect.
    fn winner_of(&self, _ttl_record: &[u8]) -> Option<Dot> {
        None
    }

    /// Finds the counter reset that a TTL update of `key` must not replace. A *reset* is stored
    /// beside another node's counter shard by `SET` or `DEL`, and cancels the increments up to
    /// then.
    ///
    /// Returns the dot of the latest reset among the versions of `key`. `None` if there is none, or
    /// if `value` is a frozen shard, which gets no further increments.
    fn reset_beside(&self, _key: &[u8], _value: &[u8]) -> Option<Dot> {
        None
    }

    /// Returns true if `ttl_record` is still needed: its collection has an element that has expired
    /// at `time`, or that will expire at the record's deadline.
    fn hides_elements(&self, _ttl_record: &[u8], _time: Millis) -> bool {
        false
    }

    /// If a write of the record `key` can replace an entire collection, returns the key of that
    /// collection's TTL record. That is the case if `key` is a string under the collection's key,
    /// or is the TTL record itself.
    fn ttl_record_replaced_by(&self, _key: &[u8]) -> Option<Box<[u8]>> {
        None
    }

    /// Stops counting the collection of `ttl_record` as a key, if it has expired at `time`.
    ///
    /// Returns true if watchers need an event for the expiry. That is the case once for each
    /// expiry, and only if the collection had elements. There is no event if a string under the
    /// same key lasted as long as the collection, because the string has its own expiry event.
    fn note_expiry(&mut self, _ttl_record: &[u8], _time: Millis) -> bool {
        false
    }

    /// The key that `record` belongs to, as clients know it. For a field of a hash, that is the key
    /// of the hash.
    fn key_of(record: &[u8]) -> &[u8]
    where
        Self: Sized,
    {
        record
    }

    /// Returns true if `record` belongs to a field of a hash, which may expire by itself.
    fn is_field(_record: &[u8]) -> bool
    where
        Self: Sized,
    {
        false
    }

    /// Decodes the keyspace notifications of one transaction, and returns the client keys that they
    /// are about.
    fn announced_keys(_announcements: &[u8]) -> Vec<&[u8]>
    where
        Self: Sized,
    {
        Vec::new()
    }

    /// Encodes the keyspace notification for the fields `records` of `hash`, which have expired by
    /// `time`. The notification also says whether their expiry has deleted the key.
    ///
    /// The result is empty if readers did not see these `records` anyway, and `None` if readers
    /// still see all those fields.
    fn announce_expiry(&self, _hash: &[u8], _records: &[&[u8]], _time: Millis) -> Option<Vec<u8>> {
        None
    }

    /// Restricts readers to the records of these owners; `None` lets them see all records. This
    /// affects only concurrent readers. The other methods of this trait still return all records.
    ///
    /// `toggled` lists the owners that have changed between visible and hidden since the last call.
    /// In a batch, the change takes effect at the commit.
    fn show_owners(&mut self, _owners: Option<&VisibleOwners>, _toggled: &[Incarnation]) {}

    /// Tells concurrent readers how many keys they do not see, because all values of those keys
    /// belong to processes that are down or to client leases that have ended. `None` while the
    /// table is still counting, after a lease has ended or returned.
    fn show_hidden_keys(&mut self, _count: Option<usize>) {}

    /// Tells concurrent readers whether the table is *catching up*, so that they may see part of a
    /// transaction (rule "Catching up").
    fn show_catching_up(&mut self, _is_catching_up: bool) {}

    /// Updates the store's own indexes for a limited number of records that disappeared or
    /// reappeared, because their owner went down or came back. Returns true if more such records
    /// are left.
    fn reindex_step(&mut self, _limit: usize) -> bool {
        false
    }
}

/// A simple single-threaded store without collections. It is the reference for tests and
/// simulators.
#[derive(Default, Debug)]
pub struct BTreeStore {
    keys: BTreeMap<Box<[u8]>, Vec<Entry>>,
}

fn reference_step(key: &[u8]) -> u64 {
    // The step depends on the key alone, so a key that stays in the store is visited exactly once.
    key.iter().map(|byte| u64::from(*byte)).sum::<u64>() % REFERENCE_STEPS
}

/// The reference store keeps each record by itself, so it is the cursor of all its keys.
impl KeyCursor for &mut BTreeStore {
    fn versions(&self, record: &RecordKey<'_>, visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.entries(record.encoded, visit);
    }

    fn exchange(
        &mut self,
        record: &RecordKey<'_>,
        mut should_remove: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    ) {
        let mut entries = self.keys.remove(record.encoded).unwrap_or_default();
        entries.retain(|entry| !should_remove(&entry.as_ref()));
        entries.extend(new.map(|entry| entry.to_entry()));
        if !entries.is_empty() {
            self.keys.insert(record.encoded.into(), entries);
        }
    }
}

impl Store for BTreeStore {
    fn entries(&self, key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>)) {
        for entry in self.keys.get(key).into_iter().flatten() {
            visit(entry.as_ref());
        }
    }

    fn open_key<'s>(&'s mut self, _key: &'s [u8]) -> impl KeyCursor + 's {
        self
    }

    fn walk(
        &self,
        from: &WalkCursor,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<WalkCursor> {
        for (key, entries) in
            self.keys.iter().filter(|(key, _)| reference_step(key) == from.position)
        {
            for entry in entries {
                visit(key, entry.as_ref());
            }
        }
        Some(from.position + 1).filter(|next| *next < REFERENCE_STEPS).map(WalkCursor::at)
    }
}

/// The key of a record, both encoded and split into its parts.
///
/// Invariant: it equals the result of [`Store::locate`] for `encoded`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordKey<'a> {
    /// The form that ops, syncs and fingerprints use.
    pub encoded: &'a [u8],
    /// The key that the record belongs to, as clients know it. For a field of a hash, that is the
    /// key of the hash.
    pub key: &'a [u8],
    /// For a record of a collection: its role, such as "field of a hash", and its name, such as the
    /// name of the field. Only the store knows what a role means. `None` for the string under
    /// `key`.
    pub subkey: Option<(u8, &'a [u8])>,
}

impl<'a> RecordKey<'a> {
    /// Returns the key of a record that belongs to no collection.
    #[inline]
    pub fn string(key: &'a [u8]) -> RecordKey<'a> {
        RecordKey { encoded: key, key, subkey: None }
    }
}

/// A handle for changing the records under one key, such as the fields of one hash, from
/// [`Store::open_key`]. Every `record` that is passed to it must belong to that key.
///
/// Outside of a batch, readers see the changes once the cursor is dropped, or earlier.
pub trait KeyCursor {
    /// Calls `visit` for every version of `record`.
    fn versions(&self, record: &RecordKey<'_>, visit: &mut dyn FnMut(EntryRef<'_>));

    /// Atomically removes the versions of `record` for which `should_remove` is true, and adds
    /// `new`. Readers see either the old versions or the new ones. `should_remove` is called once
    /// for each version.
    fn exchange(
        &mut self,
        record: &RecordKey<'_>,
        should_remove: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    );

    /// Adds all `records` at once, by linking the `page` that they were
    /// [unpacked](crate::Store::unpack_page) from into the collection. That is much faster than
    /// adding them one by one.
    ///
    /// Returns false, and changes no record, if the store cannot do that, or may have a version of
    /// one of these records already.
    fn adopt(&mut self, _page: &ChunkPage, _records: &PageRecords) -> bool {
        false
    }
}

/// The estimated bytes of one record's metadata, such as its dot and timestamp, in a
/// [`Chunk`](crate::message::Chunk), the message that carries a batch of records in a sync.
///
/// A sync needs the size of a chunk, for example to check that the records fit into memory, but the
/// core does not encode messages. So it counts each record as its key, its values and this
/// constant: the key `color` with the value `red` counts as 5 + 3 + 64 bytes.
pub(crate) const RECORD_OVERHEAD: usize = 64;

/// A *page* as a sync or a snapshot carries it. A page is a block in which the store packs many
/// elements of one collection, and is much faster to copy than the single elements.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkPage {
    /// The key of the collection, as clients know it.
    pub key: Box<[u8]>,
    /// Number of records in the page.
    pub records: u16,
    /// True if the sender has no other record under `key`.
    pub is_entire_key: bool,
    /// The page, in the store's format. Bytes from a peer or a file may be malformed.
    pub bytes: Box<[u8]>,
}

impl ChunkPage {
    /// Returns about the sum of [`ChunkKey::size`](crate::ChunkKey::size) for the records of the
    /// page.
    pub fn size(&self) -> usize {
        self.bytes.len() + usize::from(self.records) * (self.key.len() + RECORD_OVERHEAD)
    }
}

/// Error for a [`ChunkPage`] whose bytes are not a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a page of a collection is malformed")]
pub struct MalformedPage;

/// A *page*, a block of one collection's elements, as a
/// [scan of the store](crate::Store::walk_pages) finds it.
pub trait StoredPage {
    /// The key of the collection, as clients know it.
    fn key(&self) -> &[u8];

    /// Returns true if the page has all records of its key.
    fn is_entire_key(&self) -> bool;

    /// Number of elements in all pages of the collection.
    fn elements_of_key(&self) -> usize;

    /// Returns the encoded key of the collection's TTL record, which need not exist.
    fn ttl_record(&self) -> Box<[u8]>;

    /// Returns true if `predicate` is true for the dot of every record.
    fn all_dots(&self, predicate: &mut dyn FnMut(Dot) -> bool) -> bool;

    /// Copies the page.
    fn to_chunk_page(&self) -> ChunkPage;
}

/// What a [scan of the store](crate::Store::walk_pages) does with a [`StoredPage`], after the
/// caller has looked at that page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PageChoice {
    /// Visit the records of the page one by one.
    VisitRecords,
    /// Skip the records of the page.
    Skip,
    /// Skip the records of the page, and end this step of the walk as soon as possible.
    SkipAndPause,
}

/// The records that [`Store::unpack_page`] has decoded from a *page*, a block of one collection's
/// elements. They are in the page's order. The memory is reused for the next page.
#[derive(Default, Debug)]
pub struct PageRecords {
    records: Vec<UnpackedRecord>,
    /// The encoded key and the value of each record, one after the other.
    bytes: Vec<u8>,
    /// See [`PageRecords::are_prebuilt`].
    are_prebuilt: bool,
}

#[derive(Debug)]
struct UnpackedRecord {
    /// Its value is an empty placeholder. The real value is in `bytes`.
    entry: EntryRef<'static>,
    /// The offsets in `bytes` at which the key and the value end.
    key_end: usize,
    value_end: usize,
}

impl PageRecords {
    /// Returns an empty list for the records of [`PrebuiltPages`](crate::PrebuiltPages).
    pub(crate) fn of_prebuilt_pages() -> PageRecords {
        PageRecords { are_prebuilt: true, ..PageRecords::default() }
    }

    /// Returns true if this node has packed the page itself, from these records, rather than
    /// received it from a peer or a file. The store need not validate such a page.
    pub fn are_prebuilt(&self) -> bool {
        self.are_prebuilt
    }

    /// Removes all records.
    pub fn clear(&mut self) {
        self.records.clear();
        self.bytes.clear();
    }

    /// Appends the record whose encoded key consists of the `key_pieces`.
    #[inline]
    pub fn push(&mut self, key_pieces: [&[u8]; 2], entry: &EntryRef<'_>) {
        key_pieces.iter().for_each(|piece| self.bytes.extend_from_slice(piece));
        let key_end = self.bytes.len();
        self.bytes.extend_from_slice(entry.value.unwrap_or_default());
        let entry = EntryRef { value: entry.value.map(|_| &[][..]), ..*entry };
        self.records.push(UnpackedRecord { entry, key_end, value_end: self.bytes.len() });
    }

    /// Returns the encoded key and the entry of each record.
    #[inline]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], EntryRef<'_>)> + Clone {
        let mut start = 0;
        self.records.iter().map(move |&UnpackedRecord { ref entry, key_end, value_end }| {
            let key = &self.bytes[start..key_end];
            start = value_end;
            (
                key,
                EntryRef { value: entry.value.map(|_| &self.bytes[key_end..value_end]), ..*entry },
            )
        })
    }

    /// Returns true if no two records have the same dot. Only a faulty peer sends a page with
    /// duplicate dots.
    pub(crate) fn has_distinct_dots(&self) -> bool {
        let dots = || self.records.iter().map(|record| record.entry.dot);
        if dots().is_sorted_by(|one, next| one < next) {
            return true;
        }
        let mut sorted: Vec<Dot> = dots().collect();
        sorted.sort_unstable();
        sorted.is_sorted_by(|one, next| one < next)
    }
}

/// A snapshot of the processes that are up and the leases that are live. A clone takes constant
/// time.
#[derive(Clone, Default, Debug)]
pub struct VisibleOwners {
    /// The processes that are up, in ascending order.
    processes: Arc<[Incarnation]>,
    /// Maps the owner id of each live client lease to the user that the lease belongs to.
    leases: RadixMap<u64>,
    /// The number of live leases of each user.
    ///
    /// Invariant: each count matches `leases`, and a user without live leases has no entry.
    lease_counts: RadixMap<usize>,
}

impl VisibleOwners {
    /// Returns true if readers see the records of `owner`.
    #[inline]
    pub fn contains(&self, owner: Incarnation) -> bool {
        match LeaseId::of_owner(owner) {
            Some(_) => self.leases.get(owner.0).is_some(),
            None => self.processes.binary_search(&owner).is_ok(),
        }
    }

    /// Returns the number of live leases that `user` has.
    pub fn live_leases_of(&self, user: u64) -> usize {
        self.lease_counts.get(user).unwrap_or(0)
    }

    /// Returns the user of a lease, if the lease is live.
    pub fn user_of(&self, id: LeaseId) -> Option<u64> {
        self.leases.get(id.owner().0)
    }

    /// Replaces the processes by `up`, which must be in ascending order.
    pub(crate) fn set_processes(&mut self, up: impl Iterator<Item = Incarnation>) {
        self.processes = up.collect();
        debug_assert!(self.processes.is_sorted());
    }

    /// Makes the records of the lease `id` visible, and counts the lease for `user`. If `user` is
    /// `None`, hides the records instead.
    pub(crate) fn set_lease(&mut self, id: LeaseId, user: Option<u64>) {
        if let Some(before) = self.leases.get(id.owner().0) {
            let count = self.live_leases_of(before) - 1;
            self.lease_counts.set(before, Some(count).filter(|count| *count > 0));
        }
        if let Some(user) = user {
            self.lease_counts.set(user, Some(self.live_leases_of(user) + 1));
        }
        self.leases.set(id.owner().0, user);
    }
}

/// Collects processes and the owners of leases, in any order. The leases belong to user 0.
impl FromIterator<Incarnation> for VisibleOwners {
    fn from_iter<I: IntoIterator<Item = Incarnation>>(owners: I) -> VisibleOwners {
        let mut visible = VisibleOwners::default();
        let mut processes = alloc::collections::BTreeSet::new();
        for owner in owners {
            match LeaseId::of_owner(owner) {
                Some(id) => visible.set_lease(id, Some(0)),
                None => _ = processes.insert(owner),
            }
        }
        visible.set_processes(processes.into_iter());
        visible
    }
}
