//! The data types: what a key holds, and the operations on it.
//!
//! Each submodule adds the operations of one type to [`Transaction`]. The collections share
//! [`editor`], and [`keys`] has the operations on keys of any type. This file turns the records
//! under a key into one [`Value`], and reads the elements of a collection ([`Elements`]).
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

pub(crate) mod bag;
pub(crate) mod counter;
pub(crate) mod editor;
pub(crate) mod hash;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod list;
pub(crate) mod set;
pub(crate) mod sorted_set;
pub(crate) mod stream;
pub(crate) mod string;

use crate::encoding::{Bytes, CollectionType, CounterShard, CounterTotal, RunExtents, as_integer};
use crate::error::TransactionError;
use crate::meter::{LOOKUP, Meter, VISIT};
use crate::records::{Collection, CollectionRef, Element, MAX_ORDERED_ELEMENTS};
use crate::time::ClockOffset;
use crate::transaction::Transaction;
use std::borrow::{Borrow, Cow};
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, iter};
use tombolo_core::{EntryRef, Millis};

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
