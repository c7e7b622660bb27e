//! The data types: what a key holds, and the operations on it.
//!
//! The submodules add the operations of particular types to [`Transaction`]. This file has what all
//! types share. It turns the records under a key into one [`Value`], reads the elements of a
//! collection ([`Elements`]), and has the operations on keys of any type.
//!
//! A key can have records of several types at once. For example, during a partition node A runs
//! `SET k x`, and node B runs `HSET k f 1`. After the merge, both nodes have the string and the
//! field. [`show`] then decides what readers see:
//!
//! 1. A string hides all elements. Counter shards are added to it.
//! 2. Without a string, the first [`CollectionType`] that has elements wins.
//!
//! The garbage collector later deletes the hidden elements. `docs/reference/data-types.md` has all
//! merge rules.
//!
//! Reads are *charged* to the transaction's [`Meter`], which counts work, and *halts* the
//! transaction at a limit, its *allowance*. An element's *rank* is its index in its collection,
//! from 0.
//!
//! # Operations on keys of any type
//!
//! There are three kinds:
//!
//! - **One key:** `EXISTS`, `DEL`, `EXPIRE`, `COPY` and `RENAME`. A key may have a string,
//!   elements, counter shards and a TTL record all at once, so each operation must handle all of
//!   them. For example, `DEL` of a counter deletes its string, and deletes or resets each of its
//!   shards.
//! - **All keys:** `SCAN`, `DBSIZE`, `RANDOMKEY` and `FLUSHDB`. These include the transaction's own
//!   writes, but no commit validates them.
//! - **Inspecting the stored collections,** for statistics, the dashboard and notifications. Unlike
//!   a read, this does not count as a use of the key, sees no write of the transaction, and is not
//!   validated.
//!
//! The last two kinds read the store as other readers do, and readers wait for the keys that a
//! direct transaction has edited. So these operations first turn a direct transaction into a staged
//! one, or it would wait for its own commit.
//!
//! A *conflict function* is a conflict policy that is written by the application. It may decide
//! that a key with siblings counts as deleted. The siblings then stay in the store until that
//! decision is written.

pub(crate) mod bag;
pub(crate) mod collections;
pub(crate) mod leases;
pub(crate) mod stream;
pub(crate) mod string;

use crate::encoding::stream::copied;
use crate::encoding::{
    Bytes, CollectionType, CounterShard, CounterTotal, OriginTally, RESERVED_PREFIX, RecordRole,
    RunExtents, Subkey, TtlRecord, as_integer,
};
use crate::error::{TransactionError, TxResult};
use crate::meter::{LOOKUP, Meter, VISIT};
use crate::records::{Collection, CollectionRef, Element, MAX_ORDERED_ELEMENTS};
use crate::rules::TableRules;
use crate::subject::Subject;
use crate::time::ClockOffset;
use crate::transaction::change_list::ChangeKind;
use crate::transaction::{Transaction, TransactionContext};
use collections::Editor;
use std::borrow::{Borrow, Cow};
use std::collections::BTreeSet;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, iter, ptr};
use tombolo_core::{EntryRef, Evict, LeaseId, Millis};

/// The value of a key.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    /// The key holds nothing.
    Missing,
    /// Bytes. A counter is a string too: its decimal digits, with all increments added.
    String(StringValue<'a>),
    /// Fields with a value each.
    Hash(Elements),
    /// Members without values.
    Set(Elements),
    /// Members with a score each.
    SortedSet(Elements),
    /// Elements in the order that their writers chose.
    List(Elements),
    /// The records of a stream, which [`Stream::from`](crate::Stream::from) reads.
    Stream(Elements),
}

/// A string with its expiry.
#[derive(Clone, Copy, Debug)]
pub struct StringValue<'a> {
    entry: &'a EntryRef<'a>,
    offset: ClockOffset,
}

impl<'a> StringValue<'a> {
    /// The bytes of the string.
    #[inline]
    pub fn bytes(self) -> &'a [u8] {
        self.entry.value.unwrap_or_default()
    }

    /// The expiry of the string.
    #[inline]
    pub fn expires(self) -> Option<SystemTime> {
        self.entry.expires.map(|at| self.offset.shown(at))
    }
}

impl<'a> From<StringValue<'a>> for EntryRef<'a> {
    /// Returns the string as an entry. For a counter, the entry has the dot and HLC timestamp of
    /// the counter's latest write.
    #[inline]
    fn from(text: StringValue<'a>) -> EntryRef<'a> {
        *text.entry
    }
}

impl Value<'_> {
    /// Returns true if the key holds nothing.
    #[inline]
    pub fn is_missing(&self) -> bool {
        matches!(self, Value::Missing)
    }

    /// The elements, if the value is a collection.
    pub fn elements(self) -> Option<Elements> {
        match self {
            Value::Missing | Value::String(_) => None,
            Value::Hash(elements)
            | Value::Set(elements)
            | Value::SortedSet(elements)
            | Value::List(elements)
            | Value::Stream(elements) => Some(elements),
        }
    }

    /// Counts reading the value as work on `meter`. A string is counted now, with `used(length)`
    /// bytes, and becomes [`Value::Missing`] if that exceeds the limit on work. A collection gets a
    /// clone of `meter`, so that each element is counted when it is read.
    #[inline(always)]
    fn charged_to(mut self, meter: Option<&Meter>, used: impl FnOnce(usize) -> usize) -> Self {
        let Some(meter) = meter else { return self };
        match &mut self {
            Value::String(text) if !meter.take(0, used(text.bytes().len())) => {
                return Value::Missing;
            }
            Value::Missing | Value::String(_) => {}
            Value::Hash(elements)
            | Value::Set(elements)
            | Value::SortedSet(elements)
            | Value::List(elements)
            | Value::Stream(elements) => {
                elements.meter = Some(meter.clone());
            }
        }
        self
    }

    /// The expiry of the key.
    pub fn expires(self) -> Option<SystemTime> {
        match self {
            Value::String(text) => text.expires(),
            other => other.elements()?.expires(),
        }
    }
}

/// Returns the type whose records readers see under a key. A string hides all elements but the
/// shards of a counter, which are added to it.
pub(crate) fn shown_type(found: &dyn Collection, has_string: bool) -> Option<CollectionType> {
    if has_string { Some(CollectionType::Counter) } else { found.of() }
}

/// Combines a key's string and its collection into the [`Value`] that readers see at `now`, and
/// calls `inspect` with that value.
#[inline(always)]
pub(crate) fn show<R>(
    string: Option<&EntryRef<'_>>,
    found: Option<CollectionRef<'_>>,
    now: Millis,
    offset: ClockOffset,
    inspect: impl FnOnce(Value<'_>) -> R,
) -> R {
    match found {
        Some(found) => show_collection(string, found, now, offset, inspect),
        None => inspect(string_value(string, offset)),
    }
}

#[inline(always)]
fn string_value<'a>(string: Option<&'a EntryRef<'a>>, offset: ClockOffset) -> Value<'a> {
    string.map_or(Value::Missing, |entry| Value::String(StringValue { entry, offset }))
}

/// Does [`show`] for a key that has records of a collection.
#[inline(never)]
fn show_collection<R>(
    string: Option<&EntryRef<'_>>,
    found: CollectionRef<'_>,
    now: Millis,
    offset: ClockOffset,
    inspect: impl FnOnce(Value<'_>) -> R,
) -> R {
    let shown = shown_type(found.get(), string.is_some());
    let Some(of) = found.get().of().filter(|of| Some(*of) == shown) else {
        return inspect(string_value(string, offset));
    };
    let value = match of {
        CollectionType::Counter => return show_counter(string, found.get(), now, offset, inspect),
        CollectionType::Hash => Value::Hash,
        CollectionType::Set => Value::Set,
        CollectionType::SortedSet => Value::SortedSet,
        CollectionType::List => Value::List,
        CollectionType::Stream => Value::Stream,
    };
    inspect(value(Elements::new(of, Some(found.into_snapshot()), now, offset)))
}

/// Calls `inspect` with the value that was set last, plus all increments since.
fn show_counter<R>(
    base: Option<&EntryRef<'_>>,
    found: &dyn Collection,
    now: Millis,
    offset: ClockOffset,
    inspect: impl FnOnce(Value<'_>) -> R,
) -> R {
    let mut total = CounterTotal::default();
    let mut newest = base.copied();
    found.shards(&[], &mut |shard| {
        total = total + CounterShard::total_in(shard.entry().value);
        let entry = shard.version();
        newest = newest.filter(|newest| newest.recency() > entry.recency()).or(Some(entry));
    });
    let newest = newest.expect("a counter has a shard");
    let digits = total.added_to(base.and_then(|base| base.value));
    let deadline = || found.ttl_record()?.expires().filter(|at| now < *at);
    let expires = base.map_or_else(deadline, |base| base.expires);
    let entry = &EntryRef { value: Some(&digits), expires, ..newest };
    inspect(Value::String(StringValue { entry, offset }))
}

/// Reading the value of a key.
impl Transaction<'_> {
    /// Calls `inspect` with the value of `key`. The bytes of a string do not count towards the
    /// transaction's limit on work, so `inspect` must not read them all. Use
    /// [`Transaction::entire_value`] for that.
    #[inline]
    pub fn value<R>(&mut self, key: &[u8], inspect: impl FnOnce(Value<'_>) -> R) -> R {
        self.value_charged(key, |_| 0, inspect)
    }

    /// Does [`Transaction::value`], and charges the meter for all bytes of a string. Use it if
    /// `inspect` reads or copies the string.
    #[inline]
    pub fn entire_value<R>(&mut self, key: &[u8], inspect: impl FnOnce(Value<'_>) -> R) -> R {
        self.value_charged(key, |length| length, inspect)
    }

    /// Does [`Transaction::value`], and charges the meter for `used(length)` bytes of a string.
    #[inline]
    fn value_charged<R>(
        &mut self,
        key: &[u8],
        used: impl FnOnce(usize) -> usize,
        inspect: impl FnOnce(Value<'_>) -> R,
    ) -> R {
        if self.is_reserved(key) || self.charge_lookup(key).is_err() {
            return inspect(Value::Missing);
        }
        if self.has_sets() {
            let elements = Some(self.bag_elements(key)).filter(|elements| !elements.is_empty());
            return inspect(elements.map_or(Value::Missing, Value::Set));
        }
        let now = self.start.now;
        let offset = self.offset();
        self.read_content(
            key,
            #[inline(always)]
            |string, found, meter| {
                show(string, found, now, offset, |value| {
                    (value.is_missing(), inspect(value.charged_to(meter, used)))
                })
            },
        )
    }

    /// Calls `inspect` as [`Transaction::read_key`] does, and counts a hit or a miss for the
    /// statistics. `inspect` returns a pair: true if the key is missing, and its actual result.
    #[inline(always)]
    fn read_content<R>(
        &mut self,
        key: &[u8],
        inspect: impl FnOnce(
            Option<&EntryRef<'_>>,
            Option<CollectionRef<'_>>,
            Option<&Meter>,
        ) -> (bool, R),
    ) -> R {
        let mut inspect = Some(inspect);
        let mut seen = None;
        if self.only_reads_store() {
            self.note_unvalidated_read();
            let Transaction { records, start, meter, .. } = &*self;
            records.key(key, start.now, &mut |string, found| {
                if let Some(found) = found.filter(|_| start.rules.evict.goes_by_use()) {
                    records.note_use(found);
                }
                let found = found.filter(|_| start.rules.has_collections).map(CollectionRef::Open);
                let Some(inspect) = inspect.take() else { return };
                seen = Some(inspect(string.as_ref(), found, meter.as_ref()));
            });
        } else {
            self.read_key_out_of_line(key, &mut |string, found, meter| {
                seen = inspect.take().map(|inspect| inspect(string, found, meter));
            });
        }
        let (is_missing, result) = seen.expect("the key is passed once");
        self.hits += u64::from(!is_missing);
        self.misses += u64::from(is_missing);
        result
    }

    /// Returns true if a read is a plain lookup in the store, as is usual for a read-only Redis
    /// command. That requires a transaction that cannot write, does not note its reads for
    /// validation, and is not a long one, in a table without a conflict function.
    #[inline]
    fn only_reads_store(&self) -> bool {
        self.start.memory_limit.is_none()
            && self.reads.is_none()
            && !self.start.rules.has_function
            && !self.meter.as_ref().is_some_and(Meter::is_proportional)
    }

    /// Does [`Transaction::read_key`], but is not inlined, so that its code is not copied into
    /// every caller.
    #[inline(never)]
    fn read_key_out_of_line(&mut self, key: &[u8], visit: &mut OpenKeyVisitor<'_>) {
        self.read_key(key, visit);
    }

    /// Returns `None` for a missing key, `Some(None)` for a string or a counter, and otherwise the
    /// type of the collection. Unlike [`Transaction::value`], this does not add up a counter's
    /// shards.
    pub fn type_of(&mut self, key: &[u8]) -> Option<Option<CollectionType>> {
        if self.has_sets() || self.is_reserved(key) || self.charge_lookup(key).is_err() {
            let of = |value: Value<'_>| value.elements().map(|elements| elements.of());
            return self.value(key, of).map(Some);
        }
        self.read_content(key, |string, found, _| {
            let stored_type = type_in(string, found.as_ref().map(CollectionRef::get));
            (stored_type.is_none(), stored_type)
        })
    }

    /// Calls `inspect` with the elements under `key`. That is faster than
    /// [`Transaction::elements`], because it takes no snapshot. `inspect` must not block, because
    /// the table cannot free memory meanwhile.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type than `of`.
    #[inline]
    pub fn read_elements<R>(
        &mut self,
        key: &[u8],
        of: CollectionType,
        inspect: impl FnOnce(ElementsRef<'_>) -> R,
    ) -> Result<R, TransactionError> {
        if self.has_sets() || self.is_reserved(key) || self.charge_lookup(key).is_err() {
            return self.elements(key, of).map(|elements| inspect(elements.borrowed()));
        }
        let now = self.start.now;
        let offset = self.offset();
        let result = self.read_content(key, |string, found, meter| {
            let found = found.as_ref().map(CollectionRef::get);
            let stored_type = type_in(string, found);
            let elements = match stored_type {
                None => ElementsRef::borrowing(of, None, now, offset, None),
                Some(stored_type) if stored_type != Some(of) => return (false, None),
                Some(_) => ElementsRef::borrowing(of, found, now, offset, meter),
            };
            (stored_type.is_none(), Some(inspect(elements)))
        });
        result.ok_or(TransactionError::WrongType)
    }

    /// In a long transaction, raises the limit on work in proportion to the size of `key`. `found`
    /// is the key's collection, if it has one. Does nothing in other transactions.
    #[inline]
    pub(crate) fn earn_for(&mut self, key: &[u8], found: Option<&dyn Collection>) {
        if !self.meter.as_ref().is_some_and(Meter::is_proportional) || !self.stage() {
            return;
        }
        let mut length = None;
        let mut add =
            |entry: EntryRef<'_>| *length.get_or_insert(0) += entry.value.map_or(0, <[u8]>::len);
        match self.conflict(key) {
            Some(siblings) => siblings.iter().for_each(|entry| add(entry.as_ref())),
            None => self.records.read(key, self.start.now, &mut add),
        }
        match (length, found) {
            (Some(length), _) => self.earn_once(key, || (1, length)),
            (None, Some(found)) => self.earn_once(key, || (found.count(), found.bytes())),
            (None, None) => {}
        }
    }

    /// Returns the elements under `key`, which are none if the key is missing.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type than `of`.
    pub fn elements(
        &mut self,
        key: &[u8],
        of: CollectionType,
    ) -> Result<Elements, TransactionError> {
        let now = self.start.now;
        let offset = self.offset();
        self.value(key, |value| elements_of_value(value, of, now, offset))
    }
}

/// A function that gets the string and the collection of a key, and the meter.
type OpenKeyVisitor<'s> =
    dyn FnMut(Option<&EntryRef<'_>>, Option<CollectionRef<'_>>, Option<&Meter>) + 's;

/// Does [`Transaction::type_of`] for a key with these records.
#[inline]
fn type_in(
    string: Option<&EntryRef<'_>>,
    found: Option<&dyn Collection>,
) -> Option<Option<CollectionType>> {
    match string {
        Some(_) => Some(None),
        None => Some(Some(found?.of()?).filter(|of| *of != CollectionType::Counter)),
    }
}

/// Returns the elements of a value that must be missing or of the type `of`.
fn elements_of_value(
    value: Value<'_>,
    of: CollectionType,
    now: Millis,
    offset: ClockOffset,
) -> Result<Elements, TransactionError> {
    if value.is_missing() {
        return Ok(Elements::new(of, None, now, offset));
    }
    value.elements().filter(|elements| elements.of() == of).ok_or(TransactionError::WrongType)
}

/// A snapshot of the elements of a hash, set, sorted set, list or stream. Later writes do not
/// change it.
///
/// A missing key has no elements. An element's *rank* is its index in the collection's order, from
/// 0. Finding an element by name or by rank takes logarithmic time. Once the transaction's meter
/// has halted, lookups find nothing and iterators end early.
///
/// The type parameters say how the collection and the meter are held. By default both are shared,
/// which costs an allocation and several atomic operations. An [`ElementsRef`] borrows them.
#[derive(Clone, Copy)]
pub struct Elements<C = Arc<dyn Collection>, M = Meter> {
    of: CollectionType,
    /// The collection, if it has elements.
    pub(crate) found: Option<C>,
    now: Millis,
    offset: ClockOffset,
    /// The meter of the transaction that has read the elements.
    pub(crate) meter: Option<M>,
}

/// Elements that are only borrowed; from [`read_elements`](crate::Transaction::read_elements).
pub type ElementsRef<'a> = Elements<&'a dyn Collection, &'a Meter>;

impl<C: Deref<Target: Collection>, M: Borrow<Meter>> fmt::Debug for Elements<C, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Elements").field("of", &self.of).field("len", &self.len()).finish()
    }
}

impl Elements {
    #[inline]
    pub(crate) fn new(
        of: CollectionType,
        found: Option<Arc<dyn Collection>>,
        now: Millis,
        offset: ClockOffset,
    ) -> Self {
        debug_assert!(found.as_ref().is_none_or(|found| found.of() == Some(of)));
        debug_assert_ne!(of, CollectionType::Counter, "readers see a counter as a string");
        Elements { of, found, now, offset, meter: None }
    }

    /// The elements of a missing key.
    pub fn none(of: CollectionType) -> Elements {
        Elements::new(of, None, Millis(0), ClockOffset::NONE)
    }

    /// Borrows the elements.
    #[inline]
    pub fn borrowed(&self) -> ElementsRef<'_> {
        let Elements { of, now, offset, .. } = *self;
        Elements { of, found: self.found.as_deref(), now, offset, meter: self.meter.as_ref() }
    }
}

impl<'a> ElementsRef<'a> {
    #[inline]
    fn borrowing(
        of: CollectionType,
        found: Option<&'a dyn Collection>,
        now: Millis,
        offset: ClockOffset,
        meter: Option<&'a Meter>,
    ) -> Self {
        debug_assert!(found.is_none_or(|found| found.of() == Some(of)));
        Elements { of, found, now, offset, meter }
    }
}

impl<C: Deref<Target: Collection>, M: Borrow<Meter>> Elements<C, M> {
    /// The type of the collection.
    #[inline]
    pub fn of(&self) -> CollectionType {
        self.of
    }

    /// Number of elements, without fields that have expired.
    #[inline]
    pub fn len(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.count() - found.expired(self.now))
    }

    /// Returns the number of stored elements, so that the valid indexes (*ranks*) are `0..ranks()`.
    /// Unlike [`Elements::len`], this includes hash fields that have expired, but are not removed
    /// yet.
    #[inline]
    pub fn ranks(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.count())
    }

    /// Returns true if the key is missing.
    pub fn is_empty(&self) -> bool {
        self.found.is_none()
    }

    /// Returns the expiry of the entire collection.
    pub fn expires(&self) -> Option<SystemTime> {
        self.deadline().map(|at| self.offset.shown(at))
    }

    pub(crate) fn deadline(&self) -> Option<Millis> {
        // Elements that were written after the deadline are a new collection, which has no expiry.
        self.found.as_ref()?.ttl_record()?.expires().filter(|at| self.now < *at)
    }

    /// The element with this name, unless its own expiry has passed.
    #[inline]
    pub fn get(&self, name: &[u8]) -> Option<Element<'_>> {
        let found = self.found.as_ref().filter(|_| self.charge(LOOKUP, name.len()))?.get(name);
        self.visit(found.filter(|element| self.shows(element))?)
    }

    /// Counts work on the transaction's meter. Returns false if the transaction has reached its
    /// limit, and must stop.
    #[inline]
    fn charge(&self, units: u64, bytes: usize) -> bool {
        self.meter.as_ref().is_none_or(|meter| meter.borrow().take(units, bytes))
    }

    /// Counts the reading of `element` as work, and returns the element ready for a user: with the
    /// clock offset that converts its expiry. `None` if the transaction has reached its limit on
    /// work.
    #[inline(always)]
    fn visit<'m>(&self, element: Element<'m>) -> Option<Element<'m>> {
        let goes_on = self.charge(VISIT, element.name().len() + element.value().len());
        goes_on.then(|| element.with_offset(self.offset))
    }

    /// Returns true unless the element's own expiry has passed, which only fields of hashes have.
    #[inline]
    pub fn shows(&self, element: &Element<'_>) -> bool {
        element.is_visible(self.now)
    }

    /// Returns the rank of an element: by score in a sorted set, and by position in a list.
    pub fn rank(&self, name: &[u8]) -> Option<usize> {
        self.found.as_ref()?.rank(name)
    }

    /// Number of members of a sorted set that sort before `score` and `name`.
    pub fn count_before(&self, score: f64, name: &[u8]) -> usize {
        self.found.as_ref().map_or(0, |found| found.count_before(score, name))
    }

    /// Returns the number of a stream's records whose names sort before `name`.
    pub(crate) fn count_below(&self, name: &[u8]) -> usize {
        self.charge(LOOKUP, 0);
        self.found.as_ref().map_or(0, |found| found.count_below(name))
    }

    /// For a stream, returns the range of ids of each writer's entries. See
    /// [`Collection::extents`].
    pub(crate) fn extents(&self) -> Cow<'_, RunExtents> {
        self.found.as_ref().map(|found| found.extents()).unwrap_or_default()
    }

    /// For a stream, finds the pending entries of one consumer. See [`Collection::indexed_by`].
    pub(crate) fn indexed_by<'m>(
        &'m self,
        number: u64,
        from: &[u8],
        to: &[u8],
    ) -> (usize, impl Iterator<Item = Element<'m>> + use<'m, C, M>) {
        let found = self.found.as_ref().filter(|_| self.charge(LOOKUP, 0));
        let (count, all) = found.map(|found| found.indexed_by(number, from, to)).unzip();
        (count.unwrap_or(0), all.into_iter().flatten().map_while(|element| self.visit(element)))
    }

    /// The elements with these indexes (*ranks*), in the order in which Redis lists them. Hash
    /// fields that have expired but are not removed yet have ranks too, and are included. Filter
    /// them with [`Elements::shows`].
    ///
    /// A small hash or set is in the order in which its elements were first written, except that a
    /// set of integers is ascending. A large one is in an arbitrary order, the same on every node.
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = Element<'_>> {
        let is_sorted = self.of.has_positions() && self.ranks() <= MAX_ORDERED_ELEMENTS;
        let mut sorted =
            if is_sorted { self.sorted(ranks.clone()) } else { Vec::new() }.into_iter();
        let mut others = self.found.as_ref().filter(|_| !is_sorted).map(|found| found.range(ranks));
        iter::from_fn(move || match &mut others {
            Some(others) => self.visit(others.next()?),
            None => sorted.next(),
        })
    }

    /// For a small hash or set, returns the elements with these indexes in the order of insertion,
    /// which each element's `position` records.
    fn sorted(&self, ranks: Range<usize>) -> Vec<Element<'_>> {
        let mut sorted = Vec::with_capacity(self.ranks());
        sorted.extend(self.indexed(0..MAX_ORDERED_ELEMENTS));
        sorted.sort_unstable_by_key(|element| element.position);
        // Break ties by number, and then by name. Integers share a position, and so may elements
        // that were added concurrently.
        for equal in sorted.chunk_by_mut(|one, other| one.position == other.position) {
            equal.sort_by_cached_key(|it| (as_integer(it.name()), it.clone().into_name()));
        }
        sorted.truncate(ranks.end);
        sorted.drain(..ranks.start.min(sorted.len()));
        sorted
    }

    /// Passes the values of the elements of a list with these ranks to `visit`. That is faster than
    /// [`Elements::range`], which also unpacks their names.
    pub fn values(&self, ranks: Range<usize>, mut visit: impl FnMut(&[u8])) {
        debug_assert_eq!(self.of, CollectionType::List, "other values may have increments");
        let Some(found) = &self.found else { return };
        found.values(ranks, &mut |value| {
            let goes_on = self.charge(VISIT, value.len());
            goes_on.then(|| visit(value)).is_some()
        });
    }

    /// The element of a list, a sorted set or a stream that has this rank.
    #[inline]
    pub fn nth(&self, rank: usize) -> Option<Element<'_>> {
        self.visit(self.found.as_ref()?.nth(rank)?)
    }

    /// The elements with these indexes in the store's own order. For a small hash or set, that
    /// differs from the order of insertion that [`Elements::range`] gives.
    fn indexed(&self, ranks: Range<usize>) -> impl Iterator<Item = Element<'_>> + use<'_, C, M> {
        let mut all = self.found.as_ref().map(|found| found.range(ranks));
        iter::from_fn(move || self.visit(all.as_mut()?.next()?))
    }

    /// For a list or a sorted set, the elements of [`Elements::range`] from the last to the first.
    pub fn range_back(&self, ranks: Range<usize>) -> impl Iterator<Item = Element<'_>> {
        let mut all = self.found.as_ref().map(|found| found.range_back(ranks));
        iter::from_fn(move || self.visit(all.as_mut()?.next()?))
    }

    /// Returns copies of the names of the elements with these ranks. It drops the snapshot, so that
    /// the caller can change these elements without making the store copy their pages.
    pub fn into_names(self, ranks: Range<usize>) -> Vec<Bytes<'static>> {
        self.range(ranks).map(|element| Bytes::copied(element.name())).collect()
    }

    /// All elements in their order, without fields that have expired.
    pub fn iter(&self) -> impl Iterator<Item = Element<'_>> {
        self.range(0..self.ranks()).filter(|element| self.shows(element))
    }

    /// Returns the element that the number `random` selects, if there is any.
    pub fn any(&self, random: u64) -> Option<Element<'_>> {
        let first =
            random.checked_rem(self.ranks() as u64).filter(|_| self.charge(LOOKUP, 0))? as usize;
        let earlier = iter::once(0..first).flat_map(|ranks| self.indexed(ranks));
        self.indexed(first..self.ranks()).chain(earlier).find(|element| self.shows(element))
    }

    /// Continues a scan at `cursor`, or starts one at 0. Passes about `count` elements to `visit`,
    /// and returns the next cursor, which is 0 at the end and valid on every node. Elements that
    /// exist throughout a scan are passed once.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(Element<'_>)) -> u64 {
        let Some(found) = &self.found else { return 0 };
        found.scan(cursor, count, &mut |element| {
            if self.shows(&element)
                && let Some(element) = self.visit(element)
            {
                visit(element);
            }
        })
    }

    /// Approximate memory of the collection, in bytes: that of its pages.
    pub fn bytes(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.bytes())
    }
}

/// The longest value that is copied without first reserving its memory with the meter, in bytes.
const MAX_UNCHARGED_COPY_BYTES: usize = 4_096;

/// Number of keys in one step of a walk over all keys.
const SCAN_STEP_KEYS: usize = 1_024;

/// The maximum number of keys that are counted exactly, by a scan. Beyond that, the store's counter
/// is used, which includes expired keys.
const MAX_EXACT_COUNT: usize = 4 * SCAN_STEP_KEYS;

/// The maximum number of scan steps of an exact count. More are needed only if there is much
/// garbage, and the store's counter is used then.
const MAX_COUNTING_STEPS: usize = 8;

/// The work that is charged for a scan step that ended early. The store ends a step once it has
/// skipped a maximum number of records that readers do not see, such as those of ended leases.
const HIDDEN_STEP_UNITS: u64 = 4_096 * VISIT;

/// The number of random draws before `RANDOMKEY` falls back to a scan. A draw may hit an expired
/// key.
const MAX_RANDOM_DRAWS: usize = 16;

/// Selects which keys a scan returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanView {
    /// The keys that exist for readers.
    Shown,
    /// Also the keys that are still stored, but missing for readers. Either the table's conflict
    /// function resolves their siblings by a delete, or this transaction has revoked their lease.
    Stored,
}

/// Operations on keys of any type.
impl<'a> Transaction<'a> {
    // ---- One key ----

    /// Returns true if `key` holds a value.
    pub fn exists(&mut self, key: &[u8]) -> bool {
        if self.has_sets() {
            return self.has_objects(key);
        }
        self.expiry_of(key).is_some()
    }

    /// Returns the expiry of whatever `key` holds, or `None` if the key is missing. Unlike
    /// [`Transaction::value`], this takes no snapshot of a collection, and adds up no counter.
    pub fn expiry_of(&mut self, key: &[u8]) -> Option<Option<SystemTime>> {
        if self.has_sets() {
            return self.value(key, |value| (!value.is_missing()).then(|| value.expires()));
        }
        if self.is_reserved(key) || self.charge_lookup(key).is_err() {
            return None;
        }
        let now = self.start.now;
        let deadline = self.read_key(key, |string, found, _| {
            string.map(|string| string.expires).or_else(|| {
                let found =
                    found.as_ref().map(CollectionRef::get).filter(|it| it.of().is_some())?;
                Some(found.ttl_record().and_then(TtlRecord::expires).filter(|at| now < *at))
            })
        });
        self.hits += u64::from(deadline.is_some());
        self.misses += u64::from(deadline.is_none());
        Some(deadline?.map(|at| self.offset().shown(at)))
    }

    /// Deletes a key, whatever it holds. Returns what [`Transaction::exists`] would have returned.
    /// Costs one write for each element of a small collection, and one in all for a large one.
    ///
    /// If the key has siblings, and the table's conflict function resolves them by a delete,
    /// readers see no key, and the result is false. The siblings are removed nevertheless.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn delete(&mut self, key: &[u8]) -> TxResult<bool> {
        if !self.start.rules.function_may_delete || self.conflict(key).is_none() {
            return self.delete_stored(key);
        }
        let was_unresolved = self.is_unresolved;
        let existed = self.exists(key);
        // The conflict function was needed only for the return value. If it was called and has
        // failed, the delete must still work, so clear the failure. If this transaction may not
        // call the function, `is_unresolved` stays set. The caller then runs the transaction again
        // in a context that allows the call.
        if self.may_call_function() {
            self.is_unresolved = was_unresolved;
        }
        self.delete_stored(key).map(|_| existed)
    }

    /// Does [`Transaction::delete`], but never calls the table's conflict function. Returns true if
    /// anything was stored, even if the conflict function would have shown the key as missing. Use
    /// it if no client sees the result.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn delete_stored(&mut self, key: &[u8]) -> TxResult<bool> {
        if self.is_reserved(key) {
            return Ok(false);
        }
        if self.has_sets() {
            return self.remove_objects(key);
        }
        self.charge_lookup(key)?;
        let had_elements = self.remove_elements(key)?;
        let had_string = self.read_to_replace(key);
        if had_string {
            self.write(key, ChangeKind::Delete, &[], None)?;
        }
        Ok(had_string || had_elements)
    }

    /// Inside [`Transaction::with_lease`], deletes only what the lease has written under `key`: its
    /// copies of the objects of a bag, or a string that belongs to it. Returns true if there was
    /// any. Without a lease, does [`Transaction::delete`].
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn delete_owned(&mut self, key: &[u8]) -> TxResult<bool> {
        let Some(lease) = self.owner() else { return self.delete(key) };
        if self.has_sets() {
            return self.remove_owner_copies(key, lease);
        }
        self.charge(LOOKUP, key.len())?;
        let owner = match self.changes().and_then(|changes| changes.last(key)) {
            Some(change) => change.kind.owner(),
            None => self.record(key, |entry| entry.map(|entry| entry.owner())),
        };
        if owner == Some(lease) { self.delete_stored(key) } else { Ok(false) }
    }

    /// Removes the elements and shards that a new string under `key` replaces.
    ///
    /// `lasts` is true if the string has no expiry. If the key was a counter with a TTL, the
    /// deadline in its TTL record is then cleared too. Otherwise concurrent increments, which are
    /// added to the new string, would expire at that deadline.
    #[inline]
    pub(crate) fn remove_replaced_collection(&mut self, key: &[u8], lasts: bool) -> TxResult {
        let now = self.start.now;
        let facts = |it: &dyn Collection| (it.ttl_record(), it.of(), may_expire_shards(it, now));
        let Some((ttl_record, of, may_expire)) = self.read_collection(key, |it| it.map(facts))
        else {
            return Ok(());
        };
        if of.is_some() {
            self.remove_elements(key)?;
        }
        // A clean-up after a node that was down must lose against that node's concurrent writes
        // (see `Transaction::protect`). The new string does, but a new TTL record would not. So a
        // clean-up leaves the TTL record alone.
        if lasts && may_expire && !self.is_protecting() {
            self.put_ttl_record(key, ttl_record, None)?;
        }
        Ok(())
    }

    /// Removes the elements of every type. Returns true if there were any.
    fn remove_elements(&mut self, key: &[u8]) -> TxResult<bool> {
        let Some(found) = self.collection(key).filter(|found| found.of().is_some()) else {
            return Ok(false);
        };
        self.earn_for(key, Some(&*found));
        match found.tally().filter(|_| found.count() > self.start.max_single_deletes) {
            Some(tally) => self.write_range_tombstone(&*found, tally)?,
            None => found.entries().try_for_each(|it| self.remove_subkey(it.key(), it.entry()))?,
        }
        Ok(true)
    }

    /// Removes the elements of a large collection by a range tombstone (rule "Range tombstones").
    fn write_range_tombstone(&mut self, found: &dyn Collection, tally: &OriginTally) -> TxResult {
        if !self.stage() {
            return Err(TransactionError::Halted);
        }
        // A range tombstone misses two kinds of records. First, another process may concurrently
        // write a new version of its counter shard, which repeats the old increments. Such shards
        // get resets. Second, this transaction's own puts have no dots yet, and are deleted one by
        // one.
        let me = self.start.writer;
        if tally.may_need_resets(me) {
            self.charge(VISIT * found.count() as u64, 0)?;
            let shards = found.entries().filter(|stored| stored.role().is_shard());
            let mut shared = shards
                .filter(|shard| CounterShard::needs_reset(me, shard.key().name, shard.entry()));
            shared.try_for_each(|it| self.remove_subkey(it.key(), it.entry()))?;
        }
        for record in self.staged_elements(found.key())? {
            self.write(&record, ChangeKind::Delete, &[], None)?;
        }
        let name = tally.range().to_bytes();
        if name.is_empty() {
            return Ok(());
        }
        self.put_subkey(
            Subkey { role: RecordRole::RangeTombstone, key: found.key(), name: &name },
            &[],
            None,
        )
    }

    /// Returns the record keys of the elements and counter shards under `key` that this transaction
    /// has written, and has not removed again.
    fn staged_elements(&self, key: &[u8]) -> TxResult<Vec<Vec<u8>>> {
        let changes = self.changes().ok_or(TransactionError::ReadOnly)?;
        let mut records = Vec::new();
        for (subkey, change) in changes.of_collection(key, 0) {
            let is_element = change.kind.has_value() && !subkey.is_reset(&change.value);
            let record = (is_element && subkey.role.of().is_some()).then(|| subkey.to_bytes());
            let is_last =
                |record: &Vec<u8>| changes.last(record).is_some_and(|it| ptr::eq(it, change));
            records.extend(record.filter(is_last));
        }
        records.reverse();
        Ok(records)
    }

    /// Removes the record `subkey`, whose present version is `entry`.
    ///
    /// A counter shard that another process may be incrementing is not deleted. It gets a *reset*:
    /// a version that cancels the total seen so far. So exactly the concurrent increments survive.
    pub(crate) fn remove_subkey(&mut self, subkey: Subkey<'_>, entry: EntryRef<'_>) -> TxResult {
        // A frozen shard, whose writer has ended, needs a reset too. Another node may be adding the
        // totals of other shards to it, and a plain delete would not cancel that write.
        let is_shared = subkey.role.is_shard()
            && (CounterShard::needs_reset(self.start.writer, subkey.name, entry)
                || entry.value.is_some_and(CounterShard::is_frozen));
        match entry.value.filter(|_| is_shared).and_then(CounterShard::parse) {
            Some(shard) => self.put_subkey(subkey, &shard.reset().to_bytes(), None),
            None => self.delete_subkey(subkey),
        }
    }

    /// Sets the expiry of whatever `key` holds, or removes the expiry. A time that has passed
    /// deletes the key. Does nothing if the key is missing.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn set_expiry(&mut self, key: &[u8], expires: Option<SystemTime>) -> TxResult {
        self.set_deadline(key, self.stored_expiry(expires))
    }

    fn set_deadline(&mut self, key: &[u8], deadline: Option<Millis>) -> TxResult {
        if self.is_reserved(key) || deadline.is_some_and(|at| at <= self.start.now) {
            return self.delete_stored(key).map(drop);
        }
        if self.has_sets() {
            return self.update_objects_ttl(key, deadline);
        }
        self.check_unprotected(key)?;
        self.update_ttl(key, deadline)?;
        let now = self.start.now;
        let facts = |it: &dyn Collection| (it.ttl_record(), it.of(), may_expire_shards(it, now));
        let Some((ttl_record, of, may_expire)) = self.read_collection(key, |it| it.map(facts))
        else {
            return Ok(());
        };
        if of.is_some() || may_expire && self.exists(key) {
            self.put_ttl_record(key, ttl_record, deadline)?;
        }
        Ok(())
    }

    /// Copies the value and the expiry of `from` in place of whatever `to` holds. Returns false,
    /// and does nothing, if `from` is missing. Costs one write for each element.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn copy(&mut self, from: &[u8], to: &[u8]) -> TxResult<bool> {
        if from == to {
            return Ok(self.exists(from));
        }
        let (string, elements) = self.entire_value(from, |value| match value {
            Value::String(text) => (Some((text.bytes().to_vec(), text.expires())), None),
            other => (None, other.elements()),
        });
        if let Some((bytes, expires)) = string {
            return self.put(to, &bytes, expires).map(|()| true);
        }
        let Some(elements) = elements else { return Ok(false) };
        self.delete_stored(to)?;
        let mut copy = Editor::open(self, to, elements.of())?;
        if elements.of() == CollectionType::List {
            copy.push(
                crate::types::collections::End::Right,
                elements.iter().map(Element::into_value),
            )?;
        } else if elements.of() == CollectionType::Stream {
            let salt = copy.transaction.new_name();
            for record in elements.iter() {
                let (name, value) = copied(record.name(), record.value(), salt);
                copy.put(&name, &value, None)?;
            }
        } else {
            for element in elements.iter() {
                let stored = elements.of().stored(element.position, element.value());
                copy.put(element.name(), &stored, element.expires)?;
            }
        }
        if let Some(deadline) = elements.deadline() {
            self.set_deadline(to, Some(deadline))?;
        }
        Ok(true)
    }

    /// Does the same as [`Transaction::copy`], and deletes `from`.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn rename(&mut self, from: &[u8], to: &[u8]) -> TxResult<bool> {
        let copied = self.copy(from, to)?;
        if copied && from != to {
            self.delete_stored(from)?;
        }
        Ok(copied)
    }

    /// Does [`Transaction::update_ttl`] for a record of a collection.
    pub(crate) fn update_subkey_ttl(
        &mut self,
        subkey: Subkey<'_>,
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        self.with_record(subkey, |this, record| this.update_ttl(record, expires))
    }

    /// Gives a record another expiry by a *TTL update*, if it shows a value. Unlike a put, a TTL
    /// update keeps the value's owner and timestamp, and so loses against a concurrent `SET` or
    /// `DEL` (rule "Expiry and clocks").
    pub(crate) fn update_ttl(
        &mut self,
        record: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        // A proposal (a transaction that is sent to the leader) encodes a TTL update without its
        // value. But if the key has siblings, the leader may lack the conflict function that yields
        // the value. So a proposal puts the value in that case.
        let is_put = self.start.is_proposal && self.conflict(record).is_some();
        let copy = |entry: EntryRef<'_>| {
            let owner = entry.owner();
            let kind = if is_put {
                ChangeKind::Put(Some(owner))
            } else {
                ChangeKind::UpdateTtl(owner, entry.original())
            };
            Some((Bytes::copied(entry.value?), kind))
        };
        // The meter has to grant the memory of a long value before it is copied.
        let found = self.record(record, |entry| {
            let size = entry?.value?.len();
            Some((size, entry.filter(|_| size <= MAX_UNCHARGED_COPY_BYTES).and_then(copy)))
        });
        let Some((size, short)) = found else { return Ok(()) };
        self.charge(0, size)?;
        let Some((value, kind)) = short.or_else(|| self.record(record, |entry| copy(entry?)))
        else {
            return Ok(());
        };
        self.write(record, kind, &value, expires)
    }

    /// Sets or clears the deadline of the collection under `key`, which had the TTL record
    /// `before`.
    pub(crate) fn put_ttl_record(
        &mut self,
        key: &[u8],
        before: Option<TtlRecord>,
        deadline: Option<Millis>,
    ) -> Result<(), TransactionError> {
        let after = before.unwrap_or_default().updated(self.start.now, deadline);
        self.put_subkey(Subkey::ttl(key), &after.to_bytes(), None)
    }

    // ---- All keys ----

    /// Continues a scan of the keys at `cursor`, or starts one at 0. Passes about `count` keys to
    /// `visit`, and returns the next cursor, which is 0 at the end and valid on every node.
    ///
    /// A key that exists throughout a scan is passed at least once. No commit validates a scan: a
    /// key that another writer adds meanwhile may be missing.
    pub fn scan(&mut self, cursor: u64, count: usize, visit: impl FnMut(&[u8])) -> u64 {
        let needs_function = self.function_may_have_deleted();
        if !needs_function && self.revoked_leases().is_empty() {
            return self.scan_stored(cursor, count, visit);
        }
        // If the scan needs the conflict function but may not call it, set `is_unresolved`, which
        // prevents the commit. The caller then runs the transaction again in a context that allows
        // the call.
        self.is_unresolved |= needs_function && !self.may_call_function() && self.staged.is_some();
        self.scan_view(ScanView::Shown, cursor, count, visit)
    }

    /// Does [`Transaction::scan`], but also passes the keys whose siblings are still stored,
    /// although the table's conflict function shows them as deleted. Use it to find keys to delete.
    /// If `FLUSHDB` left such siblings, they would reappear once the table got another conflict
    /// function.
    pub fn scan_stored(&mut self, cursor: u64, count: usize, visit: impl FnMut(&[u8])) -> u64 {
        self.scan_view(ScanView::Stored, cursor, count, visit)
    }

    fn scan_view(
        &mut self,
        view: ScanView,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8]),
    ) -> u64 {
        if !self.stage() {
            return 0;
        }
        if self.has_sets() {
            return self.scan_bag(cursor, count, &mut visit);
        }
        self.earn_for_table();
        if self.charge(LOOKUP * count as u64, 0).is_err() {
            return 0;
        }
        self.index_written_keys();
        let meter = self.meter.clone();
        let mut visit = |key: &[u8]| {
            if meter.as_ref().is_none_or(|meter| meter.take(0, key.len())) {
                visit(key);
            }
        };
        self.scan_from(view, cursor, count, &mut visit)
    }

    /// In a long transaction, raises the limit on work in proportion to the size of the entire
    /// table, so that a walk over all keys can finish.
    fn earn_for_table(&mut self) {
        let records = self.records;
        // `earn_once` raises the allowance once for each key. No user's key is the reserved prefix,
        // so that prefix can stand for the entire table.
        self.earn_once(&RESERVED_PREFIX, || (2 * records.keys(), records.bytes()));
    }

    /// Passes about `count` keys to `visit`, stored and written ones alike. Returns the next
    /// cursor.
    fn scan_from(
        &self,
        view: ScanView,
        from: u64,
        count: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> u64 {
        let index = self.staged.as_ref().and_then(|staged| staged.written_keys.as_deref());
        let written = || index.into_iter().flat_map(|index| index.from(from));
        let end = written().skip(count).map(|(cursor, _)| cursor).find(|cursor| *cursor > from);
        let mut visit_stored = |key: &[u8]| {
            let is_written = self.changes().is_some_and(|changes| changes.has_key(key));
            if !is_written
                && end.is_none_or(|end| self.records.cursor_of(key) < end)
                && (view == ScanView::Stored || !self.is_missing_although_stored(key))
            {
                visit(key);
            }
        };
        let mut stored = self.as_stored();
        let mut passed = 0;
        let next = self.records.scan_keys(from, count, self.start.now, &mut |key, has_string| {
            passed += 1;
            if has_string || self.takes_collections() && stored.exists(key) {
                visit_stored(key);
            }
        });
        // A step that ends early has skipped many hidden records, so charge for those. If that
        // halts the meter, the next step fails.
        if next > 0 && passed < count {
            _ = self.charge(HIDDEN_STEP_UNITS, 0);
        }
        let end = end.into_iter().chain((next > 0).then_some(next)).min();
        let is_passed = |(cursor, _): &(u64, &[u8])| end.is_none_or(|end| *cursor < end);
        written().take_while(is_passed).for_each(|(_, key)| visit(key));
        end.unwrap_or(0)
    }

    /// Passes every key to `visit`. Takes time in proportion to the size of the table.
    pub fn for_each_key(&mut self, mut visit: impl FnMut(&[u8])) {
        let mut cursor = self.scan(0, SCAN_STEP_KEYS, &mut visit);
        while cursor > 0 {
            cursor = self.scan(cursor, SCAN_STEP_KEYS, &mut visit);
        }
    }

    /// Returns a random key, if there is any.
    pub fn random_key(&mut self) -> Option<Box<[u8]>> {
        if !self.stage() {
            return None;
        }
        if self.has_sets() {
            return self.random_bag_key();
        }
        self.earn_for_table();
        for _ in 0..MAX_RANDOM_DRAWS {
            let random = self.random();
            let may_continue = |records: usize| self.charge(VISIT * records as u64, 0).is_ok();
            // If a draw finds nothing, it has walked all records and found only hidden ones, for
            // example those of ended leases. Further draws would be useless.
            let Some(key) = self.records.any_key(random, self.start.now, &may_continue) else {
                break;
            };
            if self.exists(&key) {
                return Some(key);
            }
        }
        let mut found = None;
        let mut cursor = self.scan(0, 1, |key| found = Some(key.into()));
        while found.is_none() && cursor > 0 {
            cursor = self.scan(cursor, 1, |key| found = Some(key.into()));
        }
        found
    }

    /// Deletes every key.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn clear(&mut self) -> TxResult {
        if self.has_sets() {
            return self.clear_bag();
        }
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        let mut cursor = self.scan_stored(0, SCAN_STEP_KEYS, |key| keys.push(key.into()));
        while cursor > 0 {
            cursor = self.scan_stored(cursor, SCAN_STEP_KEYS, |key| keys.push(key.into()));
        }
        keys.into_iter().try_for_each(|key| self.delete_stored(&key).map(drop))
    }

    /// Returns the number of keys. In a table with more than 4,096 keys, an expired key counts
    /// until it is removed, as in Redis. The count of a bag is always exact.
    pub fn keys(&mut self) -> usize {
        if !self.stage() {
            return 0;
        }
        if self.has_sets() {
            return self.count_bag_keys();
        }
        self.index_written_keys();
        let mut stored = self.as_stored();
        let Some(index) = self.staged.as_mut().and_then(|it| it.written_keys.as_mut()) else {
            return stored.count_stored();
        };
        let counted = *index.counted.get_or_insert_with(|| stored.count_stored());
        index.applied_to(counted)
    }

    /// Does [`Transaction::keys`], but never counts a key whose owner is down, whose lease has
    /// ended, or that the table's conflict function shows as deleted.
    ///
    /// This is usually as fast as `keys`. But it must scan the entire table in three cases: while
    /// the conflict function may have deleted keys, for a moment after a lease with many keys has
    /// ended, and after this transaction has revoked a lease.
    pub fn shown_keys(&mut self) -> usize {
        let is_counted = self.records.hidden_keys().is_some()
            && !self.function_may_have_deleted()
            && self.revoked_leases().is_empty();
        if self.has_sets() || is_counted {
            return self.keys();
        }
        let mut keys = 0;
        self.for_each_key(|_| keys += 1);
        keys
    }

    /// Returns the number of keys in the table, ignoring any writes of a transaction. A small table
    /// is counted exactly, by a scan.
    fn count_stored(&mut self) -> usize {
        // A table that takes no collections can still store some, written on the other side of a
        // partition while the table was altered. Readers do not see those collections.
        let stored =
            if self.takes_collections() { self.records.keys() } else { self.records.string_keys() };
        let with_expired = stored.saturating_sub(self.records.hidden_keys().unwrap_or(0));
        if with_expired == 0 || stored > MAX_EXACT_COUNT {
            return with_expired;
        }
        let mut keys = 0;
        let mut cursor = 0;
        for _ in 0..MAX_COUNTING_STEPS {
            cursor = self.scan(cursor, SCAN_STEP_KEYS, |_| keys += 1);
            if cursor == 0 {
                return keys;
            }
        }
        with_expired
    }

    /// Brings the index of the written keys up to date.
    fn index_written_keys(&mut self) {
        let has_collections = self.takes_collections();
        let Some(staged) = self.staged.as_mut().filter(|it| !it.changes.is_empty()) else { return };
        staged.changes.index_run();
        let mut index = staged.written_keys.take().unwrap_or_default();
        let records = staged.changes.since(index.next_serial).map(|(record, _)| record);
        let keys = records.map(|it| if has_collections { Subject::of(it).key } else { it });
        let changed: BTreeSet<Box<[u8]>> = keys.map(Box::from).collect();
        index.next_serial = staged.changes.next_serial();
        let mut stored = self.as_stored();
        for key in changed.into_iter().filter(|key| !key.starts_with(&LeaseId::RECORDS)) {
            let cursor = self.exists(&key).then(|| self.records.cursor_of(&key));
            index.set(&key, cursor, || stored.exists(&key));
        }
        self.staged.as_mut().expect("the transaction is staged").written_keys = Some(index);
    }

    /// A transaction that sees the table at the same time, without the writes of this one.
    fn as_stored(&self) -> Transaction<'a> {
        // A scan must not count as a use of the keys for LRU or LFU.
        let rules = TableRules { evict: Evict::NoEviction, ..self.start.rules };
        let start = TransactionContext::read_only(rules, self.start.now, 0)
            .with_function_calls(self.may_call_function());
        let mut stored = Transaction::new(self.records, start);
        stored.meter.clone_from(&self.meter);
        stored
    }

    // ---- Inspecting the stored collections ----

    /// Continues a scan of the collections at `cursor`, or starts one at 0. Passes about `count`
    /// keys with their elements to `visit`. Returns the next cursor, which is 0 at the end.
    pub fn scan_stored_collections(
        &mut self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8], Elements),
    ) -> u64 {
        if !self.stage() {
            return 0;
        }
        let now = self.start.now;
        self.records.scan_collections(cursor, count, &mut |found| {
            let current = self.records.collection(found.key(), now);
            let of = current.as_ref().and_then(|current| current.of());
            if let Some(of) = of.filter(|of| *of != CollectionType::Counter) {
                visit(found.key(), Elements::new(of, current, now, self.offset()));
            }
        })
    }

    /// Returns true if `key` has records besides its string: elements, increments or an expiry.
    pub fn has_collection_records(&mut self, key: &[u8]) -> bool {
        self.stored_collection(key).is_some()
    }

    /// Returns true if `key` has a TTL record, whether or not it has elements.
    pub fn has_ttl_record(&mut self, key: &[u8]) -> bool {
        self.stored_collection(key).is_some_and(|found| found.ttl_record().is_some())
    }

    /// Returns true if `ttl_record` is an encoded TTL record whose deadline has passed, and the
    /// elements of `key` that expired with it are all freed.
    pub fn is_outlived(&mut self, key: &[u8], ttl_record: &[u8]) -> bool {
        TtlRecord::parse(ttl_record).is_some_and(|it| it.deadline <= self.start.now)
            && !self.has_garbage(key)
    }

    /// Returns true if `key` has expired elements or increments that are not removed yet.
    pub fn has_garbage(&mut self, key: &[u8]) -> bool {
        let found = self.stored_collection(key);
        found.is_some_and(|found| found.ttl_record().is_some() && found.garbage().next().is_some())
    }

    fn stored_collection(&mut self, key: &[u8]) -> Option<Arc<dyn Collection>> {
        self.stage().then(|| self.records.collection(key, self.start.now))?
    }
}

/// Returns true if the key's TTL record has a future deadline, and the key is a counter or has no
/// elements. Increments that another node makes concurrently would expire at that deadline.
fn may_expire_shards(found: &dyn Collection, now: Millis) -> bool {
    let deadline = found.ttl_record().and_then(TtlRecord::expires);
    found.of().is_none_or(|of| of == CollectionType::Counter) && deadline.is_some_and(|at| now < at)
}
