//! A [`Record`] has its metadata, key and value in one reference-counted allocation, behind a thin
//! pointer.
//!
//! This needs `unsafe`, because the slots of the map are single words, and Rust has no safe
//! one-word pointer to a reference-counted object of variable length. With safe types, a record
//! took three allocations. A single allocation saves a fifth of the memory, and one cache miss on
//! every read.
//!
//! ```text
//! Header (36 bytes) | optional fields, as the flags say | key | value | slack
//! ```
//!
//! As in an `Arc`, the last owner frees the record. `Header::count` has the reference count in its
//! low bits, then the [`BUSY`] bit, and the LFU counter for eviction in its highest bits.
//!
//! Invariant: a record with several owners never changes, except for `count`. In this module, an
//! *owner* of a `Record` is a reference to it. A record that is *lent* to the writer (see "Editing
//! in place") is the one exception to the invariant.
//!
//! # Key entries
//!
//! A `Record` stores a string, a collection, or one page of a collection. Those in the table's map
//! are the *key entries*. Most keys have either a string or a collection, and their entry is simply
//! that one record.
//!
//! Some keys have both. For example, after `SET hits 10` and `INCR hits`, the key has the string
//! `10` and a collection with one counter shard. The entry is then the record of the collection,
//! which owns a pointer to the record of the string. So one lookup finds everything under a key.
//!
//! # Editing in place
//!
//! Readers follow the map's pointers without a lock, so the writer normally replaces an entry by a
//! new one. For a small collection it can avoid that copy. If no reader has a reference to the
//! record, [`Record::lend`] marks the record as *busy*, and gives the writer a handle through which
//! [`Record::resize`] changes the bytes in place. [`Record::end_loan`] clears the mark.
//!
//! A reader takes its reference with [`Record::try_share`], which fails while the record is busy.
//! The reader then looks the key up again, because the collection may have outgrown the record, and
//! the writer may have stored another one. A lent record that was replaced stays busy for ever, so
//! nobody sees the unfinished edits in it.
//!
//! Invariant: until `try_share` has succeeded, a reader uses only the key, the LFU counter and the
//! string of a collection in the map. These never change in place, or are atomic.

#![allow(unsafe_code, reason = "see above; only `Record::lend` is unsafe for callers")]

mod page_values;

use super::Indirect;
pub(crate) use page_values::Anchor;

use crate::block;
use crate::heap::Compaction;
use crate::map::MapItem;
use page_values::ValueFiller;
use std::cell::UnsafeCell;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering, fence};
use std::{iter, mem, slice};
use tombolo_core::{Dot, EntryRef, Incarnation, Millis, OriginalWrite, Timestamp, WriteMeta};
use tombolo_data::LfuCounter;

/// Flag: the version was written to resolve a conflict.
const RESOLUTION: u8 = 1;
/// Flag: the version has no value.
const TOMBSTONE: u8 = 2;
/// Flag: the first optional field is the expiry time, in 8 bytes.
const EXPIRES: u8 = 4;
/// Flag: the first optional field is a pointer to an [`Indirect`]. The record has no version of its
/// own, and so no expiry.
const INDIRECT: u8 = 8;
/// Flag: the record holds a collection or one of its pages, and not a string.
const COLLECTION: u8 = 16;
/// Flag: the process or client lease that owns the version is not the origin of its dot. That owner
/// is stored after the expiry, in 8 bytes.
const OWNER: u8 = 32;
/// Flag: the version names an *original*, the earlier write that created its value. A TTL update
/// does that. The original is stored after the owner field, in 16 bytes.
const ORIGINAL: u8 = 64;
/// Flag, only with [`COLLECTION`]: the key also has a string, and this record owns a pointer to the
/// string's record. A collection never uses [`ORIGINAL`], so the pointer reuses that flag and its
/// 16 bytes.
const STRING: u8 = ORIGINAL;

/// A tag bit in the map's pointer to a collection. It lets a scan of collections skip strings
/// without loading them from memory. The bit is free because headers are aligned.
const COLLECTION_MARK: usize = 1;
const _: () = assert!(COLLECTION_MARK < align_of::<Header>());

/// Position of the LFU counter in `count`. A separate field would make every record longer.
const USAGE_SHIFT: u32 = u32::BITS - LfuCounter::BITS;

/// The bit of `count` which says that the writer is changing the key, so readers must wait.
const BUSY: u32 = 1 << (USAGE_SHIFT - 1);

/// The bits of `count` that count references.
const REFERENCES: u32 = BUSY - 1;

/// The value of `Header::key` for a key of this length or more. The true length then precedes the
/// key, in 4 bytes.
const LONG_KEY: u16 = u16::MAX;

const HEADER: usize = size_of::<Header>();
const _: () = assert!(HEADER == 36);

/// The beginning of a record. The 64-bit numbers are not aligned, which avoids padding: with a key
/// of 16 and a value of 100 bytes, a record fills one of the allocator's blocks exactly.
#[repr(C)]
pub(crate) struct Header {
    /// In a string, the dot and the timestamp. In a collection, the [`Anchor`] from which its pages
    /// count their dots and timestamps. This is a cell, because the writer may change the anchor of
    /// a [lent](Record::lend) record while readers borrow the header.
    version: UnsafeCell<Anchor>,
    /// The reference count, the [`BUSY`] bit and the LFU counter.
    count: AtomicU32,
    /// The length of the value. This is atomic, because the writer may resize a
    /// [lent](Record::lend) record in place while readers borrow the header to compare the key.
    value: AtomicU32,
    /// The length of the key, or [`LONG_KEY`].
    key: u16,
    /// In a string, the table's configuration version at the time of the write. In a collection,
    /// the *slack*: the free space behind the value, in units of `block::CLASS_SPACING` bytes.
    config_version_or_slack: AtomicU8,
    flags: u8,
}

impl Header {
    fn empty() -> Header {
        Header {
            version: Anchor::NONE.into(),
            count: AtomicU32::new(1 | u32::from(LfuCounter::NEW.bits()) << USAGE_SHIFT),
            value: AtomicU32::new(0),
            key: 0,
            config_version_or_slack: AtomicU8::new(0),
            flags: 0,
        }
    }

    #[inline]
    fn value_length(&self) -> usize {
        self.value.load(Ordering::Relaxed) as usize
    }

    /// Returns the length of the allocated block for a record of `length` bytes. In a collection,
    /// that includes the slack, the free space behind the value.
    #[inline]
    fn block_length(&self, length: usize) -> usize {
        if self.flags & COLLECTION == 0 {
            return length;
        }
        length
            + block::CLASS_SPACING
                * usize::from(self.config_version_or_slack.load(Ordering::Relaxed))
    }
}

/// Optional data between the header and the key.
enum OptionalFields {
    /// The fields of a string with one version.
    Version { expires: Option<u64>, owner: Option<u64>, original: Option<OriginalWrite> },
    /// The field of a string with [`Indirect`] content, such as siblings: the pointer to that
    /// content.
    Indirect(*mut Indirect),
    /// The fields of a collection: its content if that is not in the value, and the string under
    /// the same key.
    Collection { indirect: Option<*mut Indirect>, string: Option<Record> },
}

/// A reference-counted record. Clones refer to the same memory.
#[repr(transparent)]
pub(crate) struct Record(NonNull<Header>);

impl Record {
    /// Creates a record with one version of `key`.
    pub(crate) fn new(key: &[u8], entry: EntryRef<'_>) -> Record {
        let expires = entry.expires.map(|at| at.0);
        let owner = entry.meta.owner.map(|owner| owner.0);
        let original = entry.meta.original;
        let flags = if entry.meta.is_resolution { RESOLUTION } else { 0 }
            | if entry.value.is_none() { TOMBSTONE } else { 0 };
        let header = Header {
            version: Anchor::of(&entry).into(),
            config_version_or_slack: entry.meta.config_version.into(),
            flags,
            ..Header::empty()
        };
        let extra = OptionalFields::Version { expires, owner, original };
        let value = entry.value.unwrap_or_default();
        Record::allocate(header, extra, key, value.len(), |filler| filler.put(value))
    }

    /// Creates a record with [`Indirect`] content: a string with siblings, or a
    /// [pending](Record::pending) entry for a key without a collection.
    pub(crate) fn indirect(key: &[u8], indirect: Indirect) -> Record {
        let indirect = Box::into_raw(Box::new(indirect));
        Record::allocate(Header::empty(), OptionalFields::Indirect(indirect), key, 0, |_| ())
    }

    /// Allocates and initialises a record. `fill` must write exactly `length` bytes of value.
    #[inline]
    fn allocate(
        mut header: Header,
        extra: OptionalFields,
        key: &[u8],
        length: usize,
        fill: impl FnOnce(&mut ValueFiller<'_>),
    ) -> Record {
        header.flags |= match extra {
            OptionalFields::Version { expires, owner, original } => {
                let expires = expires.map_or(0, |_| EXPIRES);
                expires | owner.map_or(0, |_| OWNER) | original.map_or(0, |_| ORIGINAL)
            }
            OptionalFields::Indirect(_) => INDIRECT,
            OptionalFields::Collection { indirect, ref string } => {
                COLLECTION
                    | indirect.map_or(0, |_| INDIRECT)
                    | string.as_ref().map_or(0, |_| STRING)
            }
        };
        header.key = u16::try_from(key.len()).unwrap_or(LONG_KEY);
        let is_long = header.key == LONG_KEY;
        *header.value.get_mut() = u32::try_from(length).expect("a value is shorter than 4 GiB");
        let flags = header.flags;
        let key_at = key_at(flags) + if is_long { 4 } else { 0 };
        let record = block::allocate(header.block_length(key_at + key.len() + length));
        // SAFETY: The block has room for the header, the optional data included in `key_at`, the
        // key and the value. Nothing else refers to it yet.
        unsafe {
            record.cast::<Header>().write(header);
            let extra_at = record.add(HEADER);
            match extra {
                OptionalFields::Version { expires, owner, original } => {
                    if let Some(expires) = expires {
                        extra_at.cast::<u64>().write_unaligned(expires);
                    }
                    if let Some(owner) = owner {
                        record.add(owner_at(flags)).cast::<u64>().write_unaligned(owner);
                    }
                    if let Some(OriginalWrite { timestamp, origin }) = original {
                        let target = record.add(original_at(flags)).cast::<[u64; 2]>();
                        target.write_unaligned([timestamp.0, origin.0]);
                    }
                }
                OptionalFields::Indirect(indirect) => {
                    extra_at.cast::<*mut Indirect>().write_unaligned(indirect)
                }
                OptionalFields::Collection { indirect, string } => {
                    if let Some(indirect) = indirect {
                        extra_at.cast::<*mut Indirect>().write_unaligned(indirect);
                    }
                    if let Some(string) = string {
                        record.add(original_at(flags)).write_bytes(0, 16);
                        record.add(string_at(flags)).cast::<Record>().write(string);
                    }
                }
            }
            if is_long {
                let length = u32::try_from(key.len()).expect("a key is shorter than 4 GiB");
                record.add(key_at - 4).cast::<u32>().write_unaligned(length);
            }
            record.add(key_at).copy_from_nonoverlapping(NonNull::from(key).cast(), key.len());
            let value = record.add(key_at + key.len()).cast().as_ptr();
            ValueFiller::fill(slice::from_raw_parts_mut(value, length), fill);
        }
        Record(record.cast())
    }

    /// Returns a copy of the record if it lies in a part of the heap that `compaction` is emptying.
    /// The record is also copied if only its string or one of its siblings lies there.
    pub(crate) fn moved(&self, compaction: &mut Compaction) -> Option<Record> {
        let moves = |record: &Record| compaction.moves(record.0.as_ptr());
        let string = self.string();
        let siblings =
            string.filter(|it| it.as_indirect().is_some()).map_or(&[][..], Record::versions);
        iter::once(self).chain(string).chain(siblings).any(moves).then(|| self.copy())
    }

    /// Returns an equal record in new memory. Its string and its siblings are copied too, but the
    /// pages of a large collection are not.
    fn copy(&self) -> Record {
        if self.is_collection() {
            return self.copy_of_collection(self.string().map(Record::copy));
        }
        if let Some(indirect) = self.as_indirect() {
            let copy = match indirect {
                Indirect::Siblings(all) => {
                    Indirect::Siblings(all.iter().map(Record::copy).collect())
                }
                Indirect::Pending(_) | Indirect::Attached(_) => indirect.clone(),
            };
            return Record::indirect(self.key(), copy);
        }
        let length = self.length();
        let copy = block::allocate(length);
        let header = self.header();
        let count =
            AtomicU32::new(header.count.load(Ordering::Relaxed) >> USAGE_SHIFT << USAGE_SHIFT | 1);
        let value = AtomicU32::new(header.value.load(Ordering::Relaxed));
        let version = UnsafeCell::new(*self.anchor());
        let config_version_or_slack = header.config_version_or_slack.load(Ordering::Relaxed).into();
        // SAFETY: The block is new and has the same length. All that follows the header is plain
        // data, and never changes.
        unsafe {
            copy.cast::<Header>().write(Header {
                version,
                count,
                value,
                config_version_or_slack,
                ..*header
            });
            let rest = self.0.cast::<u8>().add(HEADER);
            copy.add(HEADER).copy_from_nonoverlapping(rest, length - HEADER);
        }
        Record(copy.cast())
    }

    #[inline]
    fn header(&self) -> &Header {
        // SAFETY: The header is written when the record is created, and lives as long as `self`.
        unsafe { self.0.as_ref() }
    }

    /// Reads a `T` at this offset from the beginning.
    ///
    /// # Safety
    ///
    /// A `T` must have been written there when the record was created.
    #[inline]
    unsafe fn at<T: Copy>(&self, offset: usize) -> T {
        // SAFETY: Guaranteed by the caller. The read need not be aligned.
        unsafe { self.0.cast::<u8>().add(offset).cast::<T>().read_unaligned() }
    }

    /// Offset and length of the key.
    #[inline]
    fn key_span(&self) -> (usize, usize) {
        let header = self.header();
        let at = key_at(header.flags);
        if header.key != LONG_KEY {
            return (at, usize::from(header.key));
        }
        // SAFETY: `header.key` is `LONG_KEY`, so `allocate` wrote the key's length at this offset.
        (at + 4, unsafe { self.at::<u32>(at) } as usize)
    }

    /// Returns the size of the record in bytes: header, optional fields, key and value.
    #[inline]
    pub(crate) fn length(&self) -> usize {
        let (key_at, key) = self.key_span();
        key_at + key + self.header().value_length()
    }

    /// Borrows `length` bytes at the offset `at`.
    ///
    /// # Safety
    ///
    /// These must be the offset and the length of the record's key, or of its value.
    #[inline]
    unsafe fn bytes(&self, at: usize, length: usize) -> &[u8] {
        // SAFETY: The key and the value are always initialised, and the key never changes. The
        // value changes only through `&mut` of the sole owner, or of a lent handle. The contract of
        // `lend` rules out the second case while this borrow lasts.
        unsafe { slice::from_raw_parts(self.0.cast::<u8>().add(at).as_ptr(), length) }
    }

    /// Returns true if the record has this key. Most records have no optional fields. The offset of
    /// their key is constant, so the processor can load the key in parallel with the header.
    #[inline]
    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        let header = self.header();
        if header.flags & (EXPIRES | INDIRECT | OWNER | ORIGINAL) == 0 && header.key != LONG_KEY {
            let length = usize::from(header.key);
            // SAFETY: Without optional fields, a short key follows the header directly.
            return length == key.len() && unsafe { self.bytes(HEADER, length) } == key;
        }
        self.key() == key
    }

    /// Returns true if the record is a string with one version, which has a value.
    #[inline]
    pub(crate) fn is_single_value(&self) -> bool {
        self.header().flags & (TOMBSTONE | INDIRECT | COLLECTION) == 0
    }

    /// Returns true if the record is a single value, with no optional data except an expiry.
    #[inline]
    pub(crate) fn is_simple_value(&self) -> bool {
        self.header().flags & !(RESOLUTION | EXPIRES) == 0
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        let (at, length) = self.key_span();
        // SAFETY: This is the span of the key.
        unsafe { self.bytes(at, length) }
    }

    /// Returns the record's version. A record with [`Indirect`] content has none, and returns an
    /// empty tombstone.
    #[inline]
    pub(crate) fn entry(&self) -> EntryRef<'_> {
        let header = self.header();
        let (key_at, key) = self.key_span();
        let value = header.flags & (TOMBSTONE | INDIRECT) == 0;
        let expires = header.flags & EXPIRES != 0;
        let has_owner = header.flags & OWNER != 0;
        // SAFETY: The flag `OWNER` is set, so `allocate` wrote the owner at this offset.
        let owner = has_owner.then(|| Incarnation(unsafe { self.at(owner_at(header.flags)) }));
        let has_original = header.flags & ORIGINAL != 0;
        let original = has_original.then(|| {
            // SAFETY: The flag `ORIGINAL` is set, so `allocate` initialised 16 bytes at this
            // offset. Any bytes are a valid pair of numbers.
            let [timestamp, origin] = unsafe { self.at(original_at(header.flags)) };
            OriginalWrite { timestamp: Timestamp(timestamp), origin: Incarnation(origin) }
        });
        let is_resolution = header.flags & RESOLUTION != 0;
        let config_version = header.config_version_or_slack.load(Ordering::Relaxed);
        let Anchor { seq, timestamp, origin } = *self.anchor();
        EntryRef {
            dot: Dot { origin, seq },
            timestamp,
            meta: WriteMeta { config_version, is_resolution, owner, original },
            // SAFETY: The flag says that the expiry time follows the header.
            expires: expires.then(|| Millis(unsafe { self.at::<u64>(HEADER) })),
            // SAFETY: The value follows the key, and the header has its length.
            value: value.then(|| unsafe { self.bytes(key_at + key, header.value_length()) }),
        }
    }

    /// Applies `change` to the LFU counter, which tells eviction how much the key is used. Returns
    /// the old counter.
    #[inline]
    pub(crate) fn change_usage(&self, change: impl FnOnce(LfuCounter) -> LfuCounter) -> LfuCounter {
        let count = self.header().count.load(Ordering::Relaxed);
        let before = LfuCounter::from_bits((count >> USAGE_SHIFT) as u8);
        let new = count & (BUSY | REFERENCES) | u32::from(change(before).bits()) << USAGE_SHIFT;
        // Skip the write if nothing changes, so that the cache line of a hot record stays shared
        // between processors.
        if new != count {
            let order = Ordering::Relaxed;
            // This fails if another thread changes `count` at the same moment. Losing one use does
            // not matter.
            let _ = self.header().count.compare_exchange(count, new, order, order);
        }
        before
    }

    /// Copies the LFU counter from `old`, which this record overwrites, and raises it to at least
    /// one use. Panics if `self` has another reference.
    #[inline]
    pub(crate) fn inherit_usage(&mut self, old: &Record) {
        let references = self.header().count.load(Ordering::Acquire) & REFERENCES;
        assert!(references == 1, "only a new record inherits an LFU counter");
        let usage = old.change_usage(|usage| usage).max(LfuCounter::ONCE);
        // Nobody else has this record yet, so a plain store cannot lose a reference.
        self.header().count.store(1 | u32::from(usage.bits()) << USAGE_SHIFT, Ordering::Relaxed);
    }

    /// Returns the record's indirect content, if it has any.
    #[inline]
    pub(crate) fn as_indirect(&self) -> Option<&Indirect> {
        let is_indirect = self.header().flags & INDIRECT != 0;
        // SAFETY: The flag `INDIRECT` says that a pointer follows the header. The pointer came from
        // `Box::into_raw`, and the box lives until the record is dropped.
        is_indirect.then(|| unsafe { &*self.at::<*mut Indirect>(HEADER) })
    }

    /// Creates the record of a collection whose content is behind a pointer and not in its value: a
    /// large collection, or a [pending](Record::pending) entry for a key with a collection.
    pub(crate) fn indirect_collection(key: &[u8], indirect: Indirect) -> Record {
        let indirect = Some(Box::into_raw(Box::new(indirect)));
        Record::allocate(
            Header::empty(),
            OptionalFields::Collection { indirect, string: None },
            key,
            0,
            |_| (),
        )
    }

    /// Creates a *pending* entry, which stands for `key` in the map while several keys are
    /// committed together. It shows `before` to readers until `is_committed` is set, and then
    /// `after`.
    pub(crate) fn pending(
        key: &[u8],
        before: Option<Record>,
        after: Option<Record>,
        is_committed: &Arc<AtomicBool>,
    ) -> Record {
        // If `before` or `after` has a collection, the pending entry must be marked as a collection
        // too. Otherwise a scan of collections would skip it.
        let has_collection = before.iter().chain(&after).any(Record::is_collection);
        let indirect = Indirect::pending(before, after, is_committed);
        if has_collection {
            Record::indirect_collection(key, indirect)
        } else {
            Record::indirect(key, indirect)
        }
    }

    /// Returns the entry that replaces a [pending](Record::pending) entry in the map after the
    /// commit. `self` is the key's new content.
    ///
    /// A small collection is copied for this. The pending entry keeps its reference to `self` until
    /// it is freed, and a record with a second reference cannot be [edited in place](Record::lend).
    /// Without the copy, the next commit of the collection would need a pending entry again, and so
    /// would every later one.
    pub(crate) fn for_map(&self) -> Record {
        if self.is_collection() && self.as_indirect().is_none() {
            return self.copy_of_collection(self.string().cloned());
        }
        self.clone()
    }

    /// Combines a string and a collection into one key entry. Returns `None` if both are missing.
    /// The collection is copied, unless it already owns exactly this string.
    #[inline]
    pub(crate) fn key_entry(string: Option<Record>, collection: Option<Record>) -> Option<Record> {
        let Some(collection) = collection else { return string };
        if collection.string().map(|owned| owned.0) == string.as_ref().map(|wanted| wanted.0) {
            return Some(collection);
        }
        Some(collection.copy_of_collection(string))
    }

    /// Returns true if this is the record of a collection.
    #[inline]
    pub(crate) fn is_collection(&self) -> bool {
        self.header().flags & COLLECTION != 0
    }

    /// Returns `self`, the map's entry for a key, if that key has a collection.
    #[inline]
    pub(crate) fn collection(&self) -> Option<&Record> {
        self.is_collection().then_some(self)
    }

    /// Returns the size of a collection's record without the pointer to its string. The size of a
    /// key is then the sum of its string and its collection, and each can be counted separately.
    #[inline]
    pub(crate) fn collection_length(&self) -> usize {
        let flags = self.header().flags;
        self.length() - (key_at(flags) - key_at(flags & !STRING))
    }

    /// Returns the string of the key whose entry in the map is `self`. That is `self`, or the
    /// string that a collection's record points to if the key has both.
    #[inline]
    pub(crate) fn string(&self) -> Option<&Record> {
        let flags = self.header().flags;
        if flags & COLLECTION == 0 {
            return Some(self);
        }
        // SAFETY: The flag `STRING` says that a record was written at this aligned offset when
        // `self` was created. That record stays there until `self` is freed.
        let owned = || unsafe { self.0.cast::<u8>().add(string_at(flags)).cast().as_ref() };
        (flags & STRING != 0).then(owned)
    }

    /// Returns an equal collection in new memory, which owns `string`.
    #[cold]
    pub(crate) fn copy_of_collection(&self, string: Option<Record>) -> Record {
        debug_assert!(self.is_collection());
        let old = self.header();
        let count =
            AtomicU32::new(old.count.load(Ordering::Relaxed) >> USAGE_SHIFT << USAGE_SHIFT | 1);
        let header = Header { version: (*self.anchor()).into(), count, ..Header::empty() };
        let indirect = self.as_indirect().map(|indirect| Box::into_raw(Box::new(indirect.clone())));
        let value = self.value();
        let extra = OptionalFields::Collection { indirect, string };
        Record::allocate(header, extra, self.key(), value.len(), |filler| filler.put(value))
    }

    /// Returns true while the writer is changing the key of this entry. The reader should then
    /// look the key up again.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.header().count.load(Ordering::Acquire) & BUSY != 0
    }

    /// Returns a new reference to the record, or `None` while it [is busy](Record::is_busy).
    #[inline]
    pub(crate) fn try_share(&self) -> Option<Record> {
        let add = |count: u32| {
            assert!(count & REFERENCES <= REFERENCES / 2, "references to a record were leaked");
            (count & BUSY == 0).then_some(count + 1)
        };
        // `Acquire` pairs with the `Release` in `end_loan`, so the reader sees all edits.
        let added = self.header().count.try_update(Ordering::Acquire, Ordering::Relaxed, add);
        added.ok().map(|_| Record(self.0))
    }

    /// Lends the map's record to the writer, which may then edit it in place. Marks the record as
    /// *busy*, so that readers wait. Returns `None` if anything but the map has a reference to the
    /// record.
    ///
    /// The writer must pass the result to [`Record::end_loan`], or else replace the map's entry.
    /// Otherwise readers of the key wait for ever.
    ///
    /// # Safety
    ///
    /// The result can edit the value and the anchor, although `self` still points to them. So:
    ///
    /// - `self` must be a collection.
    /// - While the record is busy, neither `self` nor the result may be cloned.
    /// - No borrow of the value or the anchor through `self` may overlap an edit through the
    ///   result. This includes the map's readers, which must use [`Record::try_share`] first.
    #[inline]
    pub(crate) unsafe fn lend(&self) -> Option<Record> {
        let lend = |count: u32| (count & (BUSY | REFERENCES) == 1).then_some(count + 1 + BUSY);
        // `Acquire` makes the reads of all former owners happen before the writer's edits.
        let lent = self.header().count.try_update(Ordering::Acquire, Ordering::Relaxed, lend);
        lent.ok().map(|_| Record(self.0))
    }

    /// Ends the loan of [`Record::lend`], and shows the edits to readers.
    #[inline]
    pub(crate) fn end_loan(self) {
        let count = self.header().count.load(Ordering::Relaxed);
        assert!(count & (BUSY | REFERENCES) == BUSY | 2, "a lent record has no other owner");
        // A plain store is enough, because nobody else can change the reference count of a lent
        // record. At worst it overwrites a concurrent update of the LFU counter.
        self.header().count.store(count - 1 - BUSY, Ordering::Release);
        mem::forget(self);
    }

    /// Sets or clears the busy mark of a string, so that its readers wait or continue. Panics for a
    /// collection.
    #[inline]
    pub(crate) fn set_busy(&self, is_busy: bool) {
        // If a shared collection were marked as busy, `is_shared` would mistake it for a lent one,
        // and the holder of any reference could edit it in place.
        assert!(!self.is_collection(), "a collection is busy only while it is lent");
        let count = &self.header().count;
        match is_busy {
            true => count.fetch_or(BUSY, Ordering::Relaxed),
            false => count.fetch_and(!BUSY, Ordering::Release),
        };
    }
}

// SAFETY: A shared record never changes, except for its count, which is atomic. A lent record
// changes only through the writer's exclusive handle, and readers then use only its atomic or
// constant parts. The content (bytes, numbers, a `Record` and an `Indirect`) is `Send` and `Sync`.
unsafe impl Send for Record {}

// SAFETY: As above.
unsafe impl Sync for Record {}

// The compiler cannot see the `Indirect` behind the raw pointer, so check that part of the
// argument.
const _: () = {
    const fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<Indirect>();
};

impl Clone for Record {
    #[inline]
    fn clone(&self) -> Record {
        let before = self.header().count.fetch_add(1, Ordering::Relaxed);
        if before & REFERENCES > REFERENCES / 2 {
            // As in `Arc`: only a program that leaks clones on purpose can reach this number.
            std::process::abort();
        }
        Record(self.0)
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let count = &self.header().count;
        // An atomic decrement is slow when many records are freed, because the processor cannot
        // overlap their cache misses. The only owner may skip the decrement. No other thread can
        // clone the record then, because the map keeps its reference until all readers that could
        // have found the record are gone.
        let is_shared = count.load(Ordering::Relaxed) & REFERENCES > 1;
        if is_shared && count.fetch_sub(1, Ordering::Release) & REFERENCES > 1 {
            return;
        }
        // All accesses by other owners must happen before the memory is freed.
        fence(Ordering::Acquire);
        let flags = self.header().flags;
        let length = self.header().block_length(self.length());
        // SAFETY: This was the last reference, so nothing uses the record any more. The flags say
        // which of the box and the string exist, and each is dropped once. `length` includes the
        // slack, so it has the size class with which the block was allocated.
        unsafe {
            if flags & INDIRECT != 0 {
                drop(Box::from_raw(self.at::<*mut Indirect>(HEADER)));
            }
            if flags & (COLLECTION | STRING) == COLLECTION | STRING {
                self.0.cast::<u8>().add(string_at(flags)).cast::<Record>().drop_in_place();
            }
            block::free(self.0.cast(), length);
        }
    }
}

// SAFETY: `into_raw` forgets the record without decreasing its count, and `from_raw` takes over
// that count. A `Record` is a shared pointer, so several copies can be used at once. `shown`
// returns `self`, or a record that the pending entry owns for as long as the entry exists.
unsafe impl MapItem for Record {
    type Target = Header;

    fn key(&self) -> &[u8] {
        Record::key(self)
    }

    #[inline]
    fn has_key(&self, key: &[u8]) -> bool {
        Record::has_key(self, key)
    }

    #[inline]
    fn shown(&self) -> Option<&Record> {
        match self.as_indirect() {
            Some(Indirect::Pending(pending)) => pending.shown(),
            _ => Some(self),
        }
    }

    #[inline]
    fn owned_bytes(&self) -> usize {
        let string = self.string().filter(|_| self.is_collection()).map_or(0, MapItem::owned_bytes);
        self.length() + self.as_indirect().map_or(0, Indirect::owned_bytes) + string
    }

    #[inline]
    fn into_raw(self) -> NonNull<Header> {
        let mark = if self.is_collection() { COLLECTION_MARK } else { 0 };
        std::mem::ManuallyDrop::new(self).0.map_addr(|address| address | mark)
    }

    #[inline]
    unsafe fn from_raw(raw: NonNull<Header>) -> Record {
        let header = raw.as_ptr().map_addr(|address| address & !COLLECTION_MARK);
        // SAFETY: Without the mark, this is the pointer that `into_raw` got.
        Record(unsafe { NonNull::new_unchecked(header) })
    }

    #[inline]
    fn is_marked(raw: NonNull<Header>) -> bool {
        raw.addr().get() & COLLECTION_MARK != 0
    }
}

/// Returns the offset of the owner field in a record with these flags.
#[inline]
fn owner_at(flags: u8) -> usize {
    HEADER + if flags & (EXPIRES | INDIRECT) != 0 { 8 } else { 0 }
}

/// Returns the offset of the [`OriginalWrite`] field in a record with these flags.
#[inline]
fn original_at(flags: u8) -> usize {
    owner_at(flags) + if flags & OWNER != 0 { 8 } else { 0 }
}

#[inline]
fn key_at(flags: u8) -> usize {
    let original = if flags & ORIGINAL != 0 { 16 } else { 0 };
    original_at(flags) + original
}

/// Returns the offset of the pointer to the string, in a collection that has one. The offset is
/// aligned for a pointer.
fn string_at(flags: u8) -> usize {
    original_at(flags).next_multiple_of(align_of::<Record>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn entry(value: Option<&[u8]>, expires: Option<u64>, owner: Option<u64>) -> EntryRef<'_> {
        let owner = owner.map(Incarnation);
        let original =
            value.map(|_| OriginalWrite { timestamp: Timestamp(3 << 61), origin: Incarnation(5) });
        EntryRef {
            dot: Dot { origin: Incarnation(u64::MAX - 1), seq: 1 << 60 },
            timestamp: Timestamp(1 << 63),
            meta: WriteMeta {
                config_version: 200,
                is_resolution: expires.is_some(),
                owner,
                original,
            },
            expires: expires.map(Millis),
            value,
        }
    }

    #[test]
    fn a_record_returns_its_content() {
        for key in [0, 1, 16, 65_535, 65_536, 100_000] {
            let key = vec![3; key];
            for value in [None, Some(&[][..]), Some(&[9; 100]), Some(&[8; 70_000])] {
                for expires in [None, Some(0), Some(u64::MAX)] {
                    for owner in [None, Some(7)] {
                        let entry = entry(value, expires, owner);
                        let record = Record::new(&key, entry);
                        let clone = record.clone();
                        drop(record);
                        assert_eq!((clone.key(), clone.entry()), (&key[..], entry));
                        assert!(clone.as_indirect().is_none());
                    }
                }
            }
        }
    }

    #[test]
    fn indirect_content_is_dropped_once() {
        let is_committed = Arc::default();
        let pending = Indirect::pending(None, None, &is_committed);
        for key in [3, 70_000] {
            let record = Record::indirect(&vec![1; key], pending.clone());
            assert!(record.as_indirect().is_some() && record.entry().value.is_none());
            let clone = record.clone();
            assert_eq!(Arc::strong_count(&is_committed), 3);
            drop(record);
            assert_eq!(Arc::strong_count(&is_committed), 3);
            drop(clone);
            assert_eq!(Arc::strong_count(&is_committed), 2);
        }
    }

    #[test]
    fn a_copy_of_a_key_entry_outlives_the_original() {
        let version = entry(Some(b"text"), Some(5), Some(7));
        let small = Record::packed(b"key", Anchor::NONE, b"page", &[]);
        let indirect =
            Record::indirect_collection(b"key", Indirect::pending(None, None, &Arc::default()));
        for (collection, value) in [(small, &b"page"[..]), (indirect, b"")] {
            let original = Record::key_entry(Some(Record::new(b"key", version)), Some(collection));
            let copy = original.expect("it has both parts").copy();
            assert_eq!((copy.key(), copy.value()), (&b"key"[..], value));
            assert_eq!(copy.string().map(Record::entry), Some(version));
        }
    }

    /// The map has one shard, so that a few records make it grow and shrink. Miri needs that.
    #[test]
    fn a_record_stays_readable_while_its_map_grows_and_shrinks() {
        let version = entry(Some(b"value"), None, None);
        let (mut writer, map) = crate::map::Map::open(0, 0, 1);
        writer.slot(b"stays").put(Record::new(b"stays", version));
        std::thread::scope(|scope| {
            let writing = scope.spawn(move || {
                for is_growing in [true, false] {
                    for key in (0..30).map(|number| [number]) {
                        writer.slot(&key).set(is_growing.then(|| Record::new(&key, version)));
                        writer.slot(b"stays").put(Record::new(b"stays", version));
                    }
                    writer.free_removed();
                }
            });
            while !writing.is_finished() {
                assert_eq!(map.pin().get(b"stays").expect("it stays").entry(), version);
            }
        });
    }

    #[test]
    fn the_lfu_counter_does_not_disturb_the_reference_count() {
        let record = Record::new(b"key", entry(Some(b"value"), None, None));
        let often = LfuCounter::from_bits(15);
        assert_eq!(record.change_usage(|_| often), LfuCounter::NEW);
        let clone = record.clone();
        drop(record);
        let mut new = Record::new(b"key", entry(Some(b"new"), None, None));
        new.inherit_usage(&clone);
        assert_eq!(new.change_usage(|_| LfuCounter::from_bits(0)), often);
        // Miri would report a leak here if the LFU counter were mistaken for references.
        drop(clone);
    }

    #[test]
    fn a_typical_record_fills_a_block() {
        // glibc's blocks have 16 n + 8 bytes.
        assert_eq!((HEADER + 16 + 100) % 16, 8);
    }
}
