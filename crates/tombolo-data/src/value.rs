//! The one answer to what a key holds.
//!
//! Under a key there may be a string, sums of increments, and members of several types, because two
//! islands may have written different things. Readers see one of them
//! (`docs/reference/data-types.md`).

use crate::encoding::{CollectionType, CounterShard, CounterTotal};
use crate::error::TransactionError;
use crate::members::{Members, MembersRef};
use crate::meter::Meter;
use crate::records::{Collection, CollectionRef};
use crate::time::ClockOffset;
use crate::transaction::Transaction;
use std::time::SystemTime;
use tombolo_core::{EntryRef, Millis};

/// The value of a key.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    /// The key holds nothing.
    Missing,
    /// Bytes. A counter is a string too: its decimal digits, with all increments added.
    String(StringValue<'a>),
    /// Fields with a value each.
    Hash(Members),
    /// Members without values.
    Set(Members),
    /// Members with a score each.
    SortedSet(Members),
    /// Elements in the order that their writers chose.
    List(Members),
    /// The records of a stream, which [`Stream::from`](crate::Stream::from) reads.
    Stream(Members),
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
    /// Returns the string as an entry. That of a counter has the dot and stamp of its latest write.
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

    /// The members, if the value is a collection.
    pub fn members(self) -> Option<Members> {
        match self {
            Value::Missing | Value::String(_) => None,
            Value::Hash(members)
            | Value::Set(members)
            | Value::SortedSet(members)
            | Value::List(members)
            | Value::Stream(members) => Some(members),
        }
    }

    /// The value as a metered transaction shows it: missing once the meter has halted.
    #[inline(always)]
    fn charged_to(mut self, meter: Option<&Meter>, used: impl FnOnce(usize) -> usize) -> Self {
        let Some(meter) = meter else { return self };
        match &mut self {
            Value::String(text) if !meter.take(0, used(text.bytes().len())) => {
                return Value::Missing;
            }
            Value::Missing | Value::String(_) => {}
            Value::Hash(members)
            | Value::Set(members)
            | Value::SortedSet(members)
            | Value::List(members)
            | Value::Stream(members) => {
                members.meter = Some(meter.clone());
            }
        }
        self
    }

    /// The expiry of the key.
    pub fn expires(self) -> Option<SystemTime> {
        match self {
            Value::String(text) => text.expires(),
            other => other.members()?.expires(),
        }
    }
}

/// Returns the type whose records readers see under a key. A string hides all members but the sums
/// of a counter, which are added to it.
pub(crate) fn shown_type(found: &dyn Collection, has_string: bool) -> Option<CollectionType> {
    if has_string { Some(CollectionType::Counter) } else { found.of() }
}

/// Calls `inspect` with the value that these records make at `now`.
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
    inspect(value(Members::new(of, Some(found.into_snapshot()), now, offset)))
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
    let newest = newest.expect("a counter has a sum");
    let digits = total.added_to(base.and_then(|base| base.value));
    let deadline = || found.ttl_record()?.expires().filter(|at| now < *at);
    let expires = base.map_or_else(deadline, |base| base.expires);
    let entry = &EntryRef { value: Some(&digits), expires, ..newest };
    inspect(Value::String(StringValue { entry, offset }))
}

impl Transaction<'_> {
    /// Calls `inspect` with the value of `key`. The meter is not charged for the bytes of a string, so
    /// `inspect` must not read them all.
    #[inline]
    pub fn value<R>(&mut self, key: &[u8], inspect: impl FnOnce(Value<'_>) -> R) -> R {
        self.value_charged(key, |_| 0, inspect)
    }

    /// Calls `inspect` with the value of `key`, which may read or copy a whole string.
    #[inline]
    pub fn entire_value<R>(&mut self, key: &[u8], inspect: impl FnOnce(Value<'_>) -> R) -> R {
        self.value_charged(key, |length| length, inspect)
    }

    /// Calls `inspect` with the value of `key`. Of a string, it reads `used(length)` bytes.
    #[inline]
    pub(crate) fn value_charged<R>(
        &mut self,
        key: &[u8],
        used: impl FnOnce(usize) -> usize,
        inspect: impl FnOnce(Value<'_>) -> R,
    ) -> R {
        if self.is_reserved(key) || self.charge_lookup(key).is_err() {
            return inspect(Value::Missing);
        }
        if self.has_sets() {
            let members = Some(self.bag_members(key)).filter(|members| !members.is_empty());
            return inspect(members.map_or(Value::Missing, Value::Set));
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

    /// Calls `inspect` as [`Transaction::read_key`] does, and counts a hit or a miss. `inspect` returns
    /// true beside its result if the key is missing.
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

    /// Returns true if a read is nothing but a lookup in the store: there are no own writes to see,
    /// no read to validate, no conflict function to ask, and no allowance to earn. The transaction
    /// of a Redis command that only reads is of that kind.
    #[inline]
    fn only_reads_store(&self) -> bool {
        self.start.memory_limit.is_none()
            && self.reads.is_none()
            && !self.start.rules.has_function
            && !self.meter.as_ref().is_some_and(Meter::is_proportional)
    }

    /// Does [`Transaction::read_key`], without a copy of its code for each caller.
    #[inline(never)]
    fn read_key_out_of_line(&mut self, key: &[u8], visit: &mut OpenKeyVisitor<'_>) {
        self.read_key(key, visit);
    }

    /// Returns the type of the collection under `key`, with `None` inside for a string. Returns
    /// `None` if the key is missing. Unlike [`Transaction::value`], this adds up no counter.
    pub fn type_of(&mut self, key: &[u8]) -> Option<Option<CollectionType>> {
        if self.has_sets() || self.is_reserved(key) || self.charge_lookup(key).is_err() {
            let of = |value: Value<'_>| value.members().map(|members| members.of());
            return self.value(key, of).map(Some);
        }
        self.read_content(key, |string, found, _| {
            let stored_type = type_in(string, found.as_ref().map(CollectionRef::get));
            (stored_type.is_none(), stored_type)
        })
    }

    /// Calls `inspect` with the members under `key`. That is faster than [`Transaction::members`],
    /// because it takes no snapshot. `inspect` must not wait: the table frees no memory meanwhile.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type than `of`.
    #[inline]
    pub fn read_members<R>(
        &mut self,
        key: &[u8],
        of: CollectionType,
        inspect: impl FnOnce(MembersRef<'_>) -> R,
    ) -> Result<R, TransactionError> {
        if self.has_sets() || self.is_reserved(key) || self.charge_lookup(key).is_err() {
            return self.members(key, of).map(|members| inspect(members.borrowed()));
        }
        let now = self.start.now;
        let offset = self.offset();
        let result = self.read_content(key, |string, found, meter| {
            let found = found.as_ref().map(CollectionRef::get);
            let stored_type = type_in(string, found);
            let members = match stored_type {
                None => MembersRef::borrowing(of, None, now, offset, None),
                Some(stored_type) if stored_type != Some(of) => return (false, None),
                Some(_) => MembersRef::borrowing(of, found, now, offset, meter),
            };
            (stored_type.is_none(), Some(inspect(members)))
        });
        result.ok_or(TransactionError::WrongType)
    }

    /// Raises a proportional allowance for what `key` holds.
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

    /// Returns the members under `key`, which are none if the key is missing.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type than `of`.
    pub fn members(&mut self, key: &[u8], of: CollectionType) -> Result<Members, TransactionError> {
        let now = self.start.now;
        let offset = self.offset();
        self.value(key, |value| members_of(value, of, now, offset))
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

/// Returns the members of a value that must be missing or of the type `of`.
fn members_of(
    value: Value<'_>,
    of: CollectionType,
    now: Millis,
    offset: ClockOffset,
) -> Result<Members, TransactionError> {
    if value.is_missing() {
        return Ok(Members::new(of, None, now, offset));
    }
    value.members().filter(|members| members.of() == of).ok_or(TransactionError::WrongType)
}
