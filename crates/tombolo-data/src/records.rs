//! The traits through which this crate reads a table. The crate `tombolo-store` implements them.
//!
//! This crate defines what records mean, but not how they are kept in memory. It needs these views:
//!
//! - [`Records`] is the entire table, as any reader sees it: only committed writes.
//! - [`Collection`] is the records of one key, with an index by name and by rank.
//! - [`BagSnapshot`] is the index of a bag table.
//! - [`OpenKeys`] is the table as a direct transaction sees it, with its uncommitted edits.
//! - [`KeyClone`] is a staged transaction's private copy of one collection.
//!
//! For example, `HGET h f` finds the collection of `h` by [`Records::key`], and the field by
//! [`Collection::get`]. Writes do not use these traits, except those to a clone: they go through
//! the core's `Table`.
//!
//! A record *shows* a value if readers see it: the value has not expired, its owner is not hidden,
//! and the conflict policy has chosen it among its siblings. A *conflict function* is a conflict
//! policy that is written by the application.
//!
//! A *bag* is a table with several values, called *objects*, under each key. A *page* is a block of
//! a few KB in which the store packs the elements of a collection. A *reset* is the version of a
//! counter shard by which `DEL` or `SET` cancels the shard's increments.

use crate::encoding::{
    BagFormat, Bytes, CollectionType, OriginTally, RecordRole, RunExtents, Subkey, TtlRecord,
    composite,
};
use crate::error::TransactionError;
use crate::time::ClockOffset;
use std::any::Any;
use std::borrow::Cow;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_core::{
    ChunkPage, Entry, EntryRef, Incarnation, Millis, Store, VisibleOwners, WriteMeta,
};

/// The maximum number of elements for which Redis lists a hash in insertion order, and a set of
/// integers in ascending order.
pub(crate) const MAX_ORDERED_ELEMENTS: usize = 512;

/// The number of *slots* for [`Records::sample`]. Each key's hash assigns the key to one slot, so a
/// range of slots is a random sample of the keys.
pub const SAMPLE_SLOTS: u64 = 1 << 32;

/// A function that gets the string and the collection of a key. To keep the collection, it takes a
/// [snapshot](Collection::snapshot).
pub type KeyVisitor<'a> = dyn FnMut(Option<EntryRef<'_>>, Option<&dyn Collection>) + 'a;

/// The deadline of a collection, and its key. These pairs sort by deadline.
pub type DueCollection = (Millis, Box<[u8]>);

/// A key that the search for eviction victims has sampled.
#[derive(Clone, Copy, Debug)]
pub struct SampledKey<'a> {
    /// The key of a string or of a collection.
    pub key: &'a [u8],
    /// How recently or how often the key was used. This is the value from before the sampling,
    /// which may lower the counter.
    pub usage: LfuCounter,
    /// The time of the latest write.
    pub written: Millis,
    /// The expiry of the key.
    pub expires: Option<Millis>,
    /// Approximate memory of the key, in bytes.
    pub bytes: usize,
}

/// Elements that one transaction will write with consecutive dots, for [`Records::build_pages`].
pub struct NewRows<'r, 'm> {
    /// The key of the collection.
    pub key: &'r [u8],
    /// The type of the collection. It is not a counter.
    pub of: CollectionType,
    /// The process that will make the writes.
    pub origin: Incarnation,
    /// The metadata of each write, such as its owner and configuration version.
    pub meta: WriteMeta,
    /// The name and the stored value of each element, ascending by [`CollectionType::page_order`]
    /// and then by name. No name is repeated.
    pub elements: &'r mut dyn Iterator<Item = (&'m [u8], &'m [u8])>,
}

/// The records of one table, as readers see them.
///
/// The methods that scan use cursors like those of `SCAN`. A cursor is 0 at the start and at the
/// end of a scan, and always below 2^62. A key that exists throughout a scan is passed at least
/// once.
pub trait Records {
    /// Calls `visit` with the entry that the record `key` shows at `now`, if it shows one.
    fn read(&self, key: &[u8], now: Millis, visit: &mut dyn FnMut(EntryRef<'_>));

    /// Calls `visit` once, with what [`Records::read`] and [`Records::collection`] find under
    /// `key`. Needs only one lookup for both.
    fn key(&self, key: &[u8], now: Millis, visit: &mut KeyVisitor<'_>);

    /// Returns the siblings of `key`, newest last, if only the table's conflict function can choose
    /// among them. [`Records::read`] would call that function; this method and the scans never do.
    fn conflict(&self, key: &[u8], now: Millis) -> Option<Vec<Entry>>;

    /// Returns false if no key has several entries, so that none can have a conflict.
    fn has_siblings(&self) -> bool;

    /// Calls the table's conflict function on `siblings`, and returns the entry that readers see.
    /// `None` means that the function deletes the key. The call may take any time.
    ///
    /// # Errors
    ///
    /// [`TransactionError::Unresolved`] if the function is missing here, or does not decide.
    fn decide(&self, key: &[u8], siblings: &[Entry]) -> Result<Option<Entry>, TransactionError>;

    /// Returns the entry that the table's policy would choose if `key` had only these siblings.
    /// Never calls a conflict function.
    fn choose(&self, key: &[u8], siblings: &[Entry], now: Millis) -> Option<Entry>;

    /// Calls `visit` with each entry of a record, hidden and expired ones too.
    fn entries(&self, key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>));

    /// Returns the owners whose records readers see. `None` if the table never hides records by
    /// their owner.
    fn owners(&self) -> Option<Arc<VisibleOwners>>;

    /// Returns how the objects are stored, if the table is a bag.
    fn objects(&self) -> Option<BagFormat>;

    /// Returns a snapshot of a bag's index, or `None` if the table is no bag.
    ///
    /// If an owner has just gone down or come back, its records have become hidden or visible, and
    /// the index must be updated first. That is done in steps, and `may_continue` gets the number
    /// of records of each step. If it returns false, the result is `None`, and a later call
    /// continues the work.
    fn bag(&self, may_continue: &mut dyn FnMut(usize) -> bool) -> Option<Box<dyn BagSnapshot>>;

    /// Passes the visible records between two bounds to `visit`, in the order of their keys, until
    /// `visit` returns `Break`. Does nothing in a table that does not keep its keys sorted.
    fn ascend(
        &self,
        bounds: [Bound<&[u8]>; 2],
        now: Millis,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    );

    /// Returns the collection under `key` as it is at `now`. `None` if the key has no records of a
    /// collection, not even a TTL record. A hash whose fields have all expired has no elements.
    fn collection(&self, key: &[u8], now: Millis) -> Option<Arc<dyn Collection>>;

    /// Returns a private copy of `found`, for a staged transaction to edit. The copy shares its
    /// memory with the table until it is edited. `found` must be a result of
    /// [`Records::collection`]. `None` gives an empty copy.
    fn clone_of(&self, found: Option<&dyn Collection>) -> Box<dyn KeyClone>;

    /// Packs elements into the pages of [`PrebuiltPages`](tombolo_core::PrebuiltPages). This does
    /// not read or change the table.
    fn build_pages(&self, rows: NewRows<'_, '_>) -> Vec<ChunkPage>;

    /// Notes for LRU and LFU eviction that a client has used a collection. For a string,
    /// [`Records::read`] does that by itself.
    fn note_use(&self, found: &dyn Collection);

    /// Passes about `count` keys to `visit`, and returns the next cursor. The flag is true if the
    /// key has a visible string. Otherwise the key has records of a collection, which may have
    /// expired.
    fn scan_keys(
        &self,
        cursor: u64,
        count: usize,
        now: Millis,
        visit: &mut dyn FnMut(&[u8], bool),
    ) -> u64;

    /// Hints that these keys are about to be read, so that the waits for memory can overlap.
    fn prefetch(&self, _keys: &mut dyn Iterator<Item = &[u8]>) {}

    /// Passes about `count` collections to `visit`, including expired ones, and returns the next
    /// cursor. If the table consists mostly of strings, one call may pass fewer collections, or
    /// none.
    fn scan_collections(
        &self,
        cursor: u64,
        count: usize,
        visit: &mut dyn FnMut(&dyn Collection),
    ) -> u64;

    /// Returns the cursor at which a scan reaches `key`.
    fn cursor_of(&self, key: &[u8]) -> u64;

    /// Returns at most `limit` collections that have expired by `now`, the earliest deadline first.
    /// With `after`, the list begins after that collection.
    fn due(&self, after: Option<&DueCollection>, now: Millis, limit: usize) -> Vec<DueCollection>;

    /// Returns the LFU counter of `key`, if the key exists.
    fn usage(&self, key: &[u8]) -> Option<LfuCounter>;

    /// Samples keys for eviction. Each key's hash assigns the key to a slot below [`SAMPLE_SLOTS`].
    /// This passes the keys in `slots` to `visit`, and replaces the LFU counter of each by the
    /// result of `age`.
    ///
    /// Returns the end of the visited slots. That is before `slots.end` if they have very many
    /// deleted keys.
    fn sample(
        &self,
        slots: Range<u64>,
        now: Millis,
        age: &dyn Fn(LfuCounter) -> LfuCounter,
        visit: &mut dyn FnMut(SampledKey<'_>),
    ) -> u64;

    /// Returns the key that the number `random` selects, if there is any. It may be the key of an
    /// expired collection.
    ///
    /// The search skips hidden records in steps, and `may_continue` gets the number of records of
    /// each step. If it returns false, the result is `None`.
    fn any_key(
        &self,
        random: u64,
        now: Millis,
        may_continue: &dyn Fn(usize) -> bool,
    ) -> Option<Box<[u8]>>;

    /// A number that changes whenever a record does. `None` during a change, or if unknown.
    fn version(&self) -> Option<u64>;

    /// Returns true while the table is catching up (rule "Catching up"). It may then have a write,
    /// but lack earlier ones.
    fn is_catching_up(&self) -> bool;

    /// Number of keys that hold a value. One that has expired counts until it is removed.
    fn keys(&self) -> usize;

    /// Number of the keys that [`Records::keys`] counts and that are not collections.
    fn string_keys(&self) -> usize;

    /// Returns how many of the keys in [`Records::keys`] are hidden, because their owners are down
    /// or their leases have ended. `None` while that is being recounted, shortly after a lease with
    /// many keys has ended or become live again.
    fn hidden_keys(&self) -> Option<usize>;

    /// Memory of all records, in bytes.
    fn bytes(&self) -> usize;
}

/// One value (*object*) under a key of a bag table, as the bag's index stores it. Each owner that
/// has added the object has its own *copy*. The index considers only the copies whose owners are
/// up.
#[derive(Clone, Copy, Debug)]
pub struct ShownObject<'a> {
    /// The latest expiry among these copies, or [`TtlRecord::NEVER`].
    pub deadline: Millis,
    /// The record value of the newest copy. It is empty if the object itself is part of the
    /// record's key, which is so unless the bag has a [`SecondKey`](crate::encoding::SecondKey).
    pub value: &'a [u8],
    /// True if the copies have different values, so that the table's policy must choose one.
    pub has_conflict: bool,
}

/// The objects of a bag at one moment. Counts and searches take logarithmic time, however many
/// objects are hidden or expired.
pub trait BagSnapshot: Send + Sync {
    /// Changes the object in `record`, in this snapshot only. `None` removes the object.
    fn set(&mut self, record: &[u8], shown: Option<ShownObject<'_>>);

    /// Returns the objects of `key` that are visible at `now`, as a set. `None` if there are none.
    fn objects(&self, key: &[u8], now: Millis) -> Option<Arc<dyn Collection>>;

    /// Passes the record keys of the visible objects of `key` to `visit`, until it returns false.
    fn records(&self, key: &[u8], now: Millis, visit: &mut dyn FnMut(&[u8]) -> bool);

    /// Finds the objects that `owner` has added: passes to `visit` each record key that begins with
    /// `prefix` and has a stored version of `owner`, until `visit` returns false. Changes by
    /// [`BagSnapshot::set`] do not affect the result.
    fn records_of(&self, owner: Incarnation, prefix: &[u8], visit: &mut dyn FnMut(&[u8]) -> bool);

    /// Returns the number of objects under all keys that are not hidden, expired ones included.
    fn count_all(&self) -> usize;

    /// Returns the number of keys that have a visible object at `now`.
    fn keys(&self, now: Millis) -> usize;

    /// Returns the key that the number `random` selects among the keys with a visible object.
    fn any_key(&self, random: u64, now: Millis) -> Option<Box<[u8]>>;

    /// Passes about `count` keys that have a visible object to `visit`, in an order that all nodes
    /// share. Returns the next cursor. One call may pass no key if many keys have expired.
    fn scan(&self, cursor: u64, count: usize, now: Millis, visit: &mut dyn FnMut(&[u8])) -> u64;
}

/// Passes the records of the objects under the `key` of a bag to `visit`, until it breaks.
pub(crate) fn each_object(
    records: &dyn Records,
    key: &[u8],
    now: Millis,
    visit: &mut dyn FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
) {
    let mut prefix = Vec::new();
    composite::prefix(&mut prefix, key);
    let upper = composite::upper(&prefix);
    records.ascend([Bound::Included(&prefix), upper.as_ref().map(Vec::as_slice)], now, visit);
}

/// An immutable view of the records of one collection, with an index of its elements.
///
/// The methods on elements ignore [garbage](Collection::garbage): elements that have expired by the
/// [`TtlRecord`], and counter shards whose increments were all cancelled. After a partition, the
/// other elements may be of several types. The methods on elements then see only the type that
/// [`Collection::of`] returns.
///
/// An element's *rank* is its index in the collection's order, from 0.
pub trait Collection: Any + Send + Sync {
    /// The key of the collection.
    fn key(&self) -> &[u8];

    /// The TTL record, if the key has or had an expiry.
    fn ttl_record(&self) -> Option<TtlRecord>;

    /// Returns the write time of the oldest element, or an earlier time. `None` if there was no
    /// element.
    fn oldest(&self) -> Option<Millis>;

    /// Returns the write time of the first record that this node has stored in the collection, even
    /// if that record has been overwritten or deleted since. Unlike the creation time in a TTL
    /// record, this time is not replicated, and may belong to an earlier collection under the key.
    fn first_written(&self) -> Option<Millis>;

    /// Returns the type that readers see: the first [`CollectionType`] that has elements.
    fn of(&self) -> Option<CollectionType>;

    /// Number of types that have elements.
    fn types(&self) -> usize;

    /// Number of elements, those whose own expiry has passed included.
    fn count(&self) -> usize;

    /// Number of elements whose own expiry has passed at `now`.
    fn expired(&self, now: Millis) -> usize;

    /// Returns the highest [position](CollectionType::has_positions) of an element: the number that
    /// records the order of insertion in a hash or set. Takes linear time.
    fn last_position(&self) -> u64;

    /// Returns the element with this name. Its value includes the increments in its counter shards.
    fn get(&self, name: &[u8]) -> Option<Element<'_>>;

    /// Returns the rank of an element. A sorted set is ordered by score, and a list by position.
    fn rank(&self, name: &[u8]) -> Option<usize>;

    /// Number of members of a sorted set that sort before `score` and `name`.
    fn count_before(&self, score: f64, name: &[u8]) -> usize;

    /// Number of the records of a stream whose names sort before `name`.
    fn count_below(&self, name: &[u8]) -> usize;

    /// Finds the pending entries of one consumer of a stream. `number` is the hash of the
    /// consumer's name (the [index key](crate::encoding::stream_index_key)). Returns the count of
    /// such records with names in `from..to`, and the records.
    fn indexed_by(
        &self,
        number: u64,
        from: &[u8],
        to: &[u8],
    ) -> (usize, Box<dyn Iterator<Item = Element<'_>> + '_>);

    /// For a stream, returns the range of ids in which the entries of each *run* lie. A run is the
    /// entries that one writer has added.
    fn extents(&self) -> Cow<'_, RunExtents>;

    /// Returns the element with this rank.
    fn nth(&self, rank: usize) -> Option<Element<'_>>;

    /// Passes the values of a list's elements with these ranks to `visit`, until it returns false.
    fn values(&self, ranks: Range<usize>, visit: &mut dyn FnMut(&[u8]) -> bool);

    /// The elements with these ranks, from the first to the last.
    fn range(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Element<'_>> + '_>;

    /// The elements with these ranks, from the last to the first.
    fn range_back(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Element<'_>> + '_>;

    /// Passes about `count` elements to `visit`, in an order that all nodes share. Returns the next
    /// cursor.
    fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(Element<'_>)) -> u64;

    /// Returns the *base* of an element: the value that it was last set to, without its increments.
    fn base(&self, name: &[u8]) -> Option<Bytes<'_>>;

    /// Returns true if an element has increments.
    fn has_shards(&self) -> bool;

    /// A cheap test that lets a write skip two searches. Returns false only if no element has
    /// counter shards, and no expired hash field has left unexpired records
    /// ([remnants](Collection::remnants)).
    fn may_have_shards(&self) -> bool;

    /// Passes each counter shard of the element `name` to `visit`, the oldest first. Skips shards
    /// whose increments were all cancelled. For a top-level counter, `name` is empty. If the
    /// element has increments, returns the value that it was last set to (its
    /// [base](Collection::base)).
    fn shards<'c>(
        &'c self,
        name: &[u8],
        visit: &mut dyn FnMut(&CollectionRecord<'c>),
    ) -> Option<Bytes<'c>>;

    /// For a hash field that has expired at `now`, returns its records that have not expired
    /// themselves. For example, one node ran `HEXPIRE` while another ran `HINCRBY`, whose shard has
    /// no expiry. A write that creates the field again must remove these records first.
    fn remnants(&self, name: &[u8], now: Millis) -> Vec<CollectionRecord<'_>>;

    /// For a hash field that is still visible, returns its *lapsed* records. These have expired at
    /// `now`, but still count towards the field's value, because a concurrent write keeps the field
    /// alive. The next write of the field must give them a new expiry, or they would stop counting.
    fn lapsed(&self, name: &[u8], now: Millis) -> Vec<CollectionRecord<'_>>;

    /// The records of the elements of all types.
    fn entries(&self) -> Box<dyn Iterator<Item = CollectionRecord<'_>> + '_>;

    /// Returns the records that readers no longer see: expired elements, and counter shards whose
    /// increments were all cancelled.
    fn garbage(&self) -> Box<dyn Iterator<Item = CollectionRecord<'_>> + '_> {
        self.garbage_from(0)
    }

    /// Does [`Collection::garbage`], but skips the first `rank` expired elements. `rank` is taken
    /// modulo the number of expired elements, and the skipping takes logarithmic time.
    fn garbage_from(&self, rank: usize) -> Box<dyn Iterator<Item = CollectionRecord<'_>> + '_>;

    /// Returns the latest dot of each process that has written to the collection. `DEL` makes a
    /// range tombstone from these dots. `None` for a small collection, for which the store does not
    /// track them.
    fn tally(&self) -> Option<&OriginTally>;

    /// A hash of the elements of all types, equal on nodes with the same writes. 0 without
    /// elements.
    fn fingerprint(&self) -> u64;

    /// Approximate memory of the collection, in bytes.
    fn bytes(&self) -> usize;

    /// For a collection that has no elements left, returns how many of [`Records::bytes`] its
    /// remaining records take: the TTL record, and cancelled counter shards.
    fn garbage_bytes(&self) -> usize;

    /// Raises the collection's LFU counter: see [`Records::note_use`].
    fn note_use(&self);

    /// Returns a view that later edits of the table do not change.
    fn snapshot(&self) -> Arc<dyn Collection>;
}

/// A staged transaction's private clone of one key's collection. The store edits it with the same
/// code as a key of the table.
pub trait KeyClone: Send + Sync {
    /// Returns the collection as it is at `now`. `None` if it has neither elements nor a TTL
    /// record.
    fn collection(&mut self, now: Millis) -> Option<&dyn Collection>;

    /// Makes `version` the only version of the record `subkey`. `None` removes the record. A range
    /// tombstone removes all elements.
    fn edit(&mut self, subkey: Subkey<'_>, version: Option<EntryRef<'_>>);
}

/// The collection under a key, as a transaction has found it.
pub(crate) enum CollectionRef<'a> {
    /// A borrowed collection, such as the table's own or a clone, which may be edited next.
    Open(&'a dyn Collection),
    /// A snapshot.
    Shared(Arc<dyn Collection>),
}

impl CollectionRef<'_> {
    #[inline]
    pub(crate) fn get(&self) -> &dyn Collection {
        match self {
            CollectionRef::Open(open) => *open,
            CollectionRef::Shared(shared) => &**shared,
        }
    }

    /// Returns a view that later writes do not change. While it lives, an edit in place has to copy
    /// the pages that it changes.
    #[inline]
    pub(crate) fn into_snapshot(self) -> Arc<dyn Collection> {
        match self {
            CollectionRef::Open(open) => open.snapshot(),
            CollectionRef::Shared(shared) => shared,
        }
    }
}

/// One stored version of one record of a collection: its key, its metadata and its value.
#[derive(Clone, Debug)]
pub struct CollectionRecord<'a> {
    role: RecordRole,
    key: &'a [u8],
    name: Bytes<'a>,
    version: EntryRef<'static>,
    value: Option<Bytes<'a>>,
}

impl<'a> CollectionRecord<'a> {
    /// Builds the record `name` of the collection `key`. `version` has the metadata, such as the
    /// dot, and its own value is ignored in favour of `value`.
    #[inline]
    pub fn new(
        role: RecordRole,
        key: &'a [u8],
        name: Bytes<'a>,
        version: EntryRef<'static>,
        value: Option<Bytes<'a>>,
    ) -> CollectionRecord<'a> {
        CollectionRecord { role, key, name, version, value }
    }

    /// Returns a copy that borrows nothing from the collection, whose key is `key`.
    pub(crate) fn detached<'k>(&self, key: &'k [u8]) -> CollectionRecord<'k> {
        let value = self.value.as_deref().map(Bytes::copied);
        CollectionRecord {
            role: self.role,
            key,
            name: Bytes::copied(&self.name),
            version: self.version,
            value,
        }
    }

    /// The role of the record in its collection.
    #[inline]
    pub fn role(&self) -> RecordRole {
        self.role
    }

    /// The key of the record.
    #[inline]
    pub fn key(&self) -> Subkey<'_> {
        Subkey { role: self.role, key: self.key, name: &self.name }
    }

    /// Returns the version with its value.
    #[inline]
    pub fn entry(&self) -> EntryRef<'_> {
        EntryRef { value: self.value.as_deref(), ..self.version }
    }

    /// Returns the version's metadata, without the value.
    #[inline]
    pub fn version(&self) -> EntryRef<'static> {
        self.version
    }
}

/// One element of any collection: a hash field with its value, a set member, a member with its
/// score, a list item, or a record of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Element<'a> {
    name: Bytes<'a>,
    value: Bytes<'a>,
    pub(crate) expires: Option<Millis>,
    pub(crate) position: u64,
    /// The offset between the table's time and the cluster time. The store does not know the
    /// offset, so [`Elements`](crate::Elements) sets this field.
    pub(crate) offset: ClockOffset,
}

impl<'a> Element<'a> {
    /// Builds an element of a collection of the type `of`, from the name and the stored value of
    /// its record.
    #[inline]
    pub fn new(
        of: CollectionType,
        name: Bytes<'a>,
        stored: Bytes<'a>,
        expires: Option<Millis>,
    ) -> Element<'a> {
        if !of.has_positions() {
            return Element::with_position(name, 0, stored, expires);
        }
        let (position, value) = of.split(&stored);
        let skipped = stored.len() - value.len();
        Element::with_position(name, position, stored.skipped(skipped), expires)
    }

    /// The element with this name, position and value.
    #[inline]
    pub fn with_position(
        name: Bytes<'a>,
        position: u64,
        value: Bytes<'a>,
        expires: Option<Millis>,
    ) -> Element<'a> {
        Element { name, value, expires, position, offset: ClockOffset::NONE }
    }

    /// Returns the hash field or the member. For a list item, returns its encoded list position.
    #[inline]
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns the value of a hash field, or the content of a list item.
    #[inline]
    pub fn value(&self) -> &[u8] {
        &self.value
    }

    /// Returns the name, which lasts as long as the collection.
    #[inline]
    pub fn into_name(self) -> Bytes<'a> {
        self.name
    }

    /// Returns the value, which lasts as long as the collection.
    #[inline]
    pub fn into_value(self) -> Bytes<'a> {
        self.value
    }

    pub(crate) fn into_name_and_value(self) -> (Bytes<'a>, Bytes<'a>) {
        (self.name, self.value)
    }

    /// Returns the name of a stream's record that is not an entry. The store compresses some names,
    /// which must be unpacked into a copy, but never these. So the name can be borrowed for as long
    /// as the collection lives.
    #[inline]
    pub(crate) fn stored_name(&self) -> &'a [u8] {
        self.name.lent().expect("only the names of entries are packed")
    }

    /// Returns the value of a stream's record. The store never compresses such a value, so it can
    /// be borrowed for as long as the collection lives.
    #[inline]
    pub(crate) fn stored_value(&self) -> &'a [u8] {
        self.value.lent().expect("no value of a stream is packed")
    }

    /// The score of a member of a sorted set.
    #[inline]
    pub fn score(&self) -> f64 {
        self.value().try_into().map_or(0.0, f64::from_be_bytes)
    }

    /// The expiry of a field.
    pub fn expires(&self) -> Option<SystemTime> {
        self.expires.map(|at| self.offset.shown(at))
    }

    /// Returns true unless the element's own expiry has passed at `now`, a time of the table.
    #[inline]
    pub fn is_visible(&self, now: Millis) -> bool {
        self.expires.is_none_or(|at| now < at)
    }

    #[inline]
    pub(crate) fn with_offset(mut self, offset: ClockOffset) -> Element<'a> {
        self.offset = offset;
        self
    }
}

/// A store whose keys the writer can read between [`Store::begin`] and [`Store::commit`].
///
/// Other readers use [`Records`], and wait for the commit before they see an edited key. A direct
/// transaction must see its own edits, and must not wait for itself. So it reads through this
/// trait.
pub trait OpenKeys: Store {
    /// Returns what `key` holds at `now`, with the edits so far. `now` must be the same until the
    /// commit. Asking for the same key again needs no lookup.
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_>;

    /// Returns only the collection of [`OpenKeys::open`].
    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection>;

    /// Notes that a client has read the string under `key`, for eviction.
    fn note_use_of_string(&mut self, key: &[u8]);
}

/// The content of a key as a direct transaction sees it, with that transaction's own edits. See
/// [`OpenKeys::open`].
#[derive(Clone, Copy)]
pub struct KeyView<'a> {
    /// The string, unless it has expired or has siblings.
    pub string: Option<EntryRef<'a>>,
    /// True if the string has siblings. The table's conflict policy must then choose the value that
    /// readers see.
    pub has_siblings: bool,
    /// The collection. `None` if the key has neither elements nor a TTL record.
    pub collection: Option<&'a dyn Collection>,
}

/// How recently or how often a key was used, in four bits. The counter's value is called its
/// *level*. The policies LRU and LFU both evict the keys with the lowest levels. Uses raise the
/// level, and each sweep of the eviction search may lower it.
///
/// The scale is logarithmic, like the LFU counter of Redis. Above [`LfuCounter::ONCE`], each level
/// stands for twice as many uses as the level below. Below [`LfuCounter::NEW`], each level stands
/// for one more sweep that has found the key unused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LfuCounter(u8);

impl LfuCounter {
    /// Number of bits of a level.
    pub const BITS: u32 = 4;
    /// The level of a key that was just created.
    pub const NEW: LfuCounter = LfuCounter(5);
    /// The level of a key that was just used for the first time.
    pub const ONCE: LfuCounter = LfuCounter(6);
    const MAX: u8 = (1 << LfuCounter::BITS) - 1;

    /// The level in the lowest bits of `bits`.
    #[inline]
    pub fn from_bits(bits: u8) -> LfuCounter {
        LfuCounter(bits & LfuCounter::MAX)
    }

    /// The level as a number.
    #[inline]
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Adds two levels: returns the level for the uses of `self` and `other` together. The scale is
    /// logarithmic, so `random` decides whether the result is rounded up or down. The level of a
    /// hot key therefore seldom changes, and its readers seldom write to shared memory.
    #[inline]
    #[must_use]
    pub fn plus(self, other: LfuCounter, random: u32) -> LfuCounter {
        let high = self.max(other).0;
        let low = self.min(other);
        let rises = low >= LfuCounter::ONCE && random.trailing_zeros() >= u32::from(high - low.0);
        LfuCounter((high + u8::from(rises)).min(LfuCounter::MAX))
    }

    /// Returns the next lower level, which stands for half the uses.
    pub(crate) fn halved(self) -> LfuCounter {
        LfuCounter(self.0.saturating_sub(1))
    }

    /// Returns a lower level that tells only how long ago the key was used, not how often.
    pub(crate) fn aged(self) -> LfuCounter {
        self.halved().min(LfuCounter::ONCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_doubling_of_the_uses_adds_a_level() {
        // Consecutive numbers can serve as `random`: their trailing zeros have the same
        // distribution.
        let after = |uses: u32| {
            (1..=uses).fold(LfuCounter(0), |it, random| it.plus(LfuCounter::ONCE, random))
        };
        assert_eq!([1, 2, 4, 64, 1 << 20].map(after), [6, 7, 8, 12, 15].map(LfuCounter));
        assert_eq!(LfuCounter(9).plus(LfuCounter(9), 1), LfuCounter(10));
        assert_eq!(LfuCounter::NEW.plus(LfuCounter(12), 0), LfuCounter(12));
    }
}
