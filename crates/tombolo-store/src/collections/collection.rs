//! A consistent snapshot of one collection.

use super::member::Members;
use super::spread::Spread;
use crate::page::Page;
use crate::record::Record;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::{CollectionType, Lifetime, PartKey, Sum};
use tombolo_data::time::moment;

/// Overhead in bytes of a packed collection besides its page: a map slot and the allocator's
/// header.
const PAGE: usize = 24;

/// Overhead in bytes of an unpacked collection, besides its members.
const SPREAD: usize = 400;

/// Overhead in bytes of a member that has its own record, besides name, value and key.
const MEMBER: usize = 90;

/// All members under one key, and their lifetime.
#[derive(Clone)]
pub struct Collection(Form);

impl fmt::Debug for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = f.debug_struct("Collection");
        all.field("key", &self.key()).field("members", &self.members());
        all.field("lifetime", &self.lifetime()).finish_non_exhaustive()
    }
}

#[derive(Clone)]
enum Form {
    /// A small collection, whose records are together in a page.
    Packed(Packed),
    /// A collection with a separate record for each member.
    Spread(Spread),
}

/// A snapshot of a collection that is packed into a page.
#[derive(Clone)]
struct Packed {
    page: Record,
    members: Members,
    lifetime: Option<Lifetime>,
    /// True if the lifetime hides the members. In a page, either all members are hidden or none.
    is_over: bool,
}

impl Packed {
    /// The members that have a value, each with its newest entry.
    fn entries(&self) -> impl Iterator<Item = (PartKey<'_>, EntryRef<'_>)> {
        let page = Page::of(&self.page);
        let part = move |name| PartKey::member(self.members.of(), page.key(), name);
        page.members().map(move |(name, entry)| (part(name), entry))
    }
}

impl From<Spread> for Collection {
    fn from(spread: Spread) -> Collection {
        Collection(Form::Spread(spread))
    }
}

impl Collection {
    /// An empty collection.
    pub fn new(key: &[u8]) -> Collection {
        Spread::new(key.into()).into()
    }

    /// The collection in a page as it is at `now`. None if the page has neither members nor a
    /// lifetime.
    pub(super) fn of_page(record: Record, now: impl FnOnce() -> Millis) -> Option<Collection> {
        let page = Page::of(&record);
        let lifetime = page.lifetime();
        if page.len() == 0 && lifetime.is_none() {
            return None;
        }
        let is_over = lifetime.is_some_and(|lifetime| page.is_over(lifetime, now()));
        let members = Members::of_page(&record, page);
        Some(Collection(Form::Packed(Packed { page: record, members, lifetime, is_over })))
    }

    fn packed(&self) -> Option<&Packed> {
        match &self.0 {
            Form::Packed(packed) => Some(packed),
            Form::Spread(_) => None,
        }
    }

    pub(super) fn spread(&self) -> Option<&Spread> {
        match &self.0 {
            Form::Packed(_) => None,
            Form::Spread(spread) => Some(spread),
        }
    }

    /// Converts the collection to one record per member, and returns it for modification.
    pub(super) fn spread_mut(&mut self) -> &mut Spread {
        if let Form::Packed(packed) = &self.0 {
            let page = Page::of(&packed.page);
            let mut spread = Spread::new(page.key().into());
            for record in page.records() {
                if let Some(part) = PartKey::parse(record.key()) {
                    spread.set(part.role, part.name, Some(&record));
                }
            }
            self.0 = Form::Spread(spread);
        }
        match &mut self.0 {
            Form::Spread(spread) => spread,
            Form::Packed(_) => unreachable!("it was spread above"),
        }
    }

    /// The key of the collection.
    pub fn key(&self) -> &[u8] {
        match &self.0 {
            Form::Packed(packed) => packed.page.key(),
            Form::Spread(spread) => spread.key(),
        }
    }

    /// The members that readers see. `None` if there are none.
    pub fn members(&self) -> Option<&Members> {
        match &self.0 {
            Form::Packed(packed) => {
                Some(&packed.members).filter(|members| !packed.is_over && !members.is_empty())
            }
            Form::Spread(spread) => spread.shown().first(),
        }
    }

    /// Returns true if the members are the increments of a counter, which readers see as a string.
    pub fn is_number(&self) -> bool {
        self.members().is_some_and(|members| members.of() == CollectionType::Counter)
    }

    /// The value that readers see if the collection is a counter: the base value `set` plus all
    /// increments.
    pub(crate) fn number(&self, set: Option<EntryRef<'_>>) -> Option<Record> {
        self.spread()?.number(set)
    }

    /// Number of collection types that have members under this key. Readers see only one type.
    pub fn types(&self) -> usize {
        self.spread().map_or(self.members().iter().len(), |spread| spread.shown().len())
    }

    /// Returns true if the key has a lifetime record, because it has or had an expiry.
    pub fn has_lifetime(&self) -> bool {
        self.lifetime().is_some()
    }

    /// The lifetime, if the key has or had an expiry. Internal to the crate `tombolo`.
    #[doc(hidden)]
    pub fn lifetime(&self) -> Option<Lifetime> {
        match &self.0 {
            Form::Packed(packed) => packed.lifetime,
            Form::Spread(spread) => spread.lifetime(),
        }
    }

    /// The time from which the collection counts as deleted.
    pub fn expires(&self) -> Option<SystemTime> {
        self.lifetime()?.expires().map(moment)
    }

    /// The keys and entries of all records of the members, including types that readers do not see.
    /// Internal to the crate `tombolo`.
    #[doc(hidden)]
    pub fn entries(&self) -> impl Iterator<Item = (PartKey<'_>, EntryRef<'_>)> {
        let packed = self.packed().filter(|packed| !packed.is_over);
        let spread = self.spread().into_iter().flat_map(Spread::entries);
        packed.into_iter().flat_map(Packed::entries).chain(spread)
    }

    /// The keys of the members' records, each with the record's sum if it holds one.
    pub fn records(&self) -> impl Iterator<Item = (PartKey<'_>, Option<Sum>)> {
        let sum = |value: Option<&[u8]>| value.and_then(Sum::parse);
        self.entries().map(move |(part, entry)| {
            (part, if part.role.is_sum() { sum(entry.value) } else { None })
        })
    }

    /// Approximate memory use of the collection, in bytes.
    pub fn bytes(&self) -> usize {
        let Some(packed) = self.packed() else {
            let size = |value: Option<&[u8]>| value.map_or(0, <[u8]>::len);
            let entries = self.entries();
            let sizes = entries
                .map(|(part, entry)| MEMBER + part.key.len() + part.name.len() + size(entry.value));
            return SPREAD + sizes.sum::<usize>();
        };
        PAGE + packed.page.length()
    }

    /// Records an access to the collection, for eviction. One record represents the whole
    /// collection.
    pub(crate) fn note_use(&self) {
        match &self.0 {
            Form::Packed(packed) => packed.page.note_use(),
            Form::Spread(spread) => spread.first().into_iter().for_each(Record::note_use),
        }
    }

    /// A hash that changes with each write to the members, and is equal on nodes with the same
    /// writes.
    pub fn fingerprint(&self) -> u64 {
        let spread = self.spread().map(Spread::shown);
        let types = spread.unwrap_or(self.members().map(std::slice::from_ref).unwrap_or_default());
        types.iter().map(Members::fingerprint).fold(0, u64::wrapping_add)
    }

    /// The keys of the records that readers do not see any more: members of earlier collections
    /// that expired, and sums that were reset.
    pub fn remains(&self) -> impl Iterator<Item = PartKey<'_>> {
        let packed = self.packed().filter(|packed| packed.is_over).into_iter();
        let spread = self.spread().into_iter().flat_map(Spread::remains);
        packed.flat_map(Packed::entries).map(|(part, _)| part).chain(spread)
    }

    /// Changes this snapshot as if the record `part` held `entry` at `now`. Internal to the crate
    /// `tombolo`.
    #[doc(hidden)]
    pub fn apply(&mut self, part: PartKey<'_>, entry: Option<EntryRef<'_>>, now: Millis) {
        let record = entry.map(|entry| Record::new(&part.to_bytes(), entry));
        let spread = self.spread_mut();
        spread.set(part.role, part.name, record.as_ref());
        spread.settle(now);
    }

    /// Returns true if two snapshots show that the collection has not changed. The caller must hold
    /// both.
    pub fn is_same(self: &Arc<Collection>, other: &Arc<Collection>) -> bool {
        match (&self.0, &other.0) {
            (Form::Packed(one), Form::Packed(other)) => {
                one.page.is_same(&other.page) && one.is_over == other.is_over
            }
            // A write copies a collection that a reader holds, so pointer equality means no change.
            _ => Arc::ptr_eq(self, other),
        }
    }
}
