//! A consistent snapshot of one collection.

use super::member::Members;
use super::spread::Spread;
use crate::page::{self, Page};
use crate::record::Record;
use crate::uses::used_again;
use std::sync::Arc;
use std::{borrow::Cow, iter, ops::Range};
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::{CollectionType, Extents, Lifetime, PartKey, Role, Tally};
use tombolo_data::{self as data, Member, Sampled, Usage};

/// Overhead in bytes of a packed collection besides its page: a map slot and the allocator's
/// header.
const PAGE: usize = 24;

/// Overhead in bytes of an unpacked collection, besides its members.
const SPREAD: usize = 400;

/// Overhead in bytes of a member that has its own record, besides name, value and key.
const MEMBER: usize = 90;

/// Number of records from which the memory of a large collection is estimated.
const SAMPLE: usize = 64;

/// All members under one key, and their lifetime.
#[derive(Clone)]
pub struct Collection(Form);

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
    pub(crate) fn new(key: &[u8]) -> Collection {
        Spread::new(key.into()).into()
    }

    /// The collection in a page as it is at `now`. None if the page has neither members nor a
    /// lifetime.
    pub(crate) fn of_page(record: Record, now: impl FnOnce() -> Millis) -> Option<Collection> {
        let page = Page::of(&record);
        let lifetime = page.lifetime();
        if page.len() == 0 && lifetime.is_none() {
            return None;
        }
        let is_over = lifetime.is_some_and(|lifetime| page.is_over(lifetime, now()));
        let members = Members::of_page(&record, page);
        Some(Collection(Form::Packed(Packed { page: record, members, lifetime, is_over })))
    }

    /// Returns the collection without a hash whose fields have all expired at `now`. The table
    /// keeps their records until they are swept.
    #[inline]
    pub(crate) fn without_expired_hash(mut self: Arc<Self>, now: Millis) -> Arc<Collection> {
        if self.shown().iter().any(|members| members.has_expired(now)) {
            Arc::make_mut(&mut self).spread_mut().drop_hash();
        }
        self
    }

    /// The collection with this index as it is at `now`.
    pub(crate) fn at(mut index: Arc<Collection>, now: Millis) -> Arc<Collection> {
        if index.spread().is_some_and(|spread| !spread.is_settled(now)) {
            Arc::make_mut(&mut index).spread_mut().settle(now);
        }
        index
    }

    /// The members that are not hidden, by type.
    fn shown(&self) -> &[Members] {
        match &self.0 {
            Form::Packed(packed) if packed.is_over || packed.members.is_empty() => &[],
            Form::Packed(packed) => std::slice::from_ref(&packed.members),
            Form::Spread(spread) => spread.shown(),
        }
    }

    /// Returns true if the lifetime hides a member.
    pub(super) fn has_hidden_members(&self) -> bool {
        match &self.0 {
            Form::Packed(packed) => packed.is_over && !packed.members.is_empty(),
            Form::Spread(spread) => spread.has_hidden(),
        }
    }

    /// The members of the first type.
    fn members(&self) -> Option<&Members> {
        self.shown().first()
    }

    /// Changes the level of use, and returns the one before.
    pub(crate) fn change_usage(&self, change: impl FnOnce(Usage) -> Usage) -> Usage {
        match &self.0 {
            Form::Packed(packed) => packed.page.change_usage(change),
            Form::Spread(spread) => spread.usage.change(change),
        }
    }

    /// Describes the collection for a search for victims, and changes its level of use by `age`.
    pub(crate) fn sampled(&self, age: &dyn Fn(Usage) -> Usage) -> Sampled<'_> {
        let written = match &self.0 {
            Form::Packed(packed) => packed.entries().map(|(_, entry)| entry.stamp.millis()).max(),
            Form::Spread(spread) => Some(spread.newest),
        };
        Sampled {
            key: data::Collection::key(self),
            usage: self.change_usage(age),
            written: written.unwrap_or_default(),
            expires: data::Collection::lifetime(self).and_then(Lifetime::expires),
            bytes: data::Collection::bytes(self),
        }
    }

    pub(super) fn spread(&self) -> Option<&Spread> {
        match &self.0 {
            Form::Packed(_) => None,
            Form::Spread(spread) => Some(spread),
        }
    }

    /// Returns a small or new collection after a change, if it fits a page then.
    fn packed_with(
        &self,
        part: PartKey<'_>,
        entry: Option<EntryRef<'_>>,
        now: Millis,
    ) -> Option<Collection> {
        let before = match &self.0 {
            Form::Packed(packed) => Some(&packed.page),
            Form::Spread(spread) if spread.records == 0 && spread.is_bare() => None,
            Form::Spread(_) => return None,
        };
        let after = page::changed(part.key, before, iter::once((part, entry.into_iter()))).ok()?;
        let packed = after.and_then(|page| Collection::of_page(page, || now));
        Some(packed.unwrap_or_else(|| Collection::new(part.key)))
    }

    /// Converts the collection to one record per member, and returns it for modification.
    pub(super) fn spread_mut(&mut self) -> &mut Spread {
        if let Form::Packed(packed) = &self.0 {
            let page = Page::of(&packed.page);
            let mut spread = Spread::new(page.key().into());
            for record in page.records() {
                if let Some(part) = PartKey::parse(record.key()) {
                    // The writes of an open transaction have the number 0, and no marker can name
                    // them.
                    if record.events().iter().all(|event| event.entry().dot.seq > 0) {
                        spread.count(part, &[], record.events());
                    }
                    spread.set(part, record.events());
                }
            }
            self.0 = Form::Spread(spread);
        }
        match &mut self.0 {
            Form::Spread(spread) => spread,
            Form::Packed(_) => unreachable!("it was spread above"),
        }
    }
}

impl data::Collection for Collection {
    fn key(&self) -> &[u8] {
        match &self.0 {
            Form::Packed(packed) => packed.page.key(),
            Form::Spread(spread) => spread.key(),
        }
    }

    fn lifetime(&self) -> Option<Lifetime> {
        match &self.0 {
            Form::Packed(packed) => packed.lifetime,
            Form::Spread(spread) => spread.lifetime(),
        }
    }

    fn oldest(&self) -> Option<Millis> {
        match &self.0 {
            Form::Packed(packed) => {
                packed.entries().map(|(_, it)| it.original().stamp.millis()).min()
            }
            Form::Spread(spread) => Some(spread.oldest).filter(|it| it.0 < u64::MAX),
        }
    }

    fn of(&self) -> Option<CollectionType> {
        self.members().map(Members::of)
    }

    fn types(&self) -> usize {
        self.shown().len()
    }

    fn count(&self) -> usize {
        self.members().map_or(0, Members::len)
    }

    fn expired(&self, now: Millis) -> usize {
        self.members().map_or(0, |members| members.expired(now))
    }

    fn last_position(&self) -> u64 {
        self.members().map_or(0, Members::last_position)
    }

    fn get(&self, name: &[u8]) -> Option<Member<'_>> {
        self.members()?.get(name)
    }

    fn rank(&self, name: &[u8]) -> Option<usize> {
        self.members()?.rank(name)
    }

    fn count_before(&self, score: f64, name: &[u8]) -> usize {
        self.members().map_or(0, |members| members.count_before(score, name))
    }

    fn count_below(&self, name: &[u8]) -> usize {
        self.members().map_or(0, |members| members.count_below(name))
    }

    fn filed(
        &self,
        number: u64,
        from: &[u8],
        to: &[u8],
    ) -> (usize, Box<dyn Iterator<Item = Member<'_>> + '_>) {
        let (count, all) = self.members().map(|members| members.filed(number, from, to)).unzip();
        (count.unwrap_or(0), Box::new(all.into_iter().flatten()))
    }

    fn extents(&self) -> Cow<'_, Extents> {
        self.members().map(Members::extents).unwrap_or_default()
    }

    fn range(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member<'_>> + '_> {
        let Some(members) = self.members() else { return Box::new(iter::empty()) };
        Box::new(members.range(ranks))
    }

    fn range_back(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member<'_>> + '_> {
        let Some(members) = self.members() else { return Box::new(iter::empty()) };
        Box::new(members.range_back(ranks))
    }

    fn scan(&self, cursor: u64, count: usize, see: &mut dyn FnMut(Member<'_>)) -> u64 {
        self.members().map_or(0, |members| members.scan(cursor, count, see))
    }

    fn base(&self, name: &[u8]) -> Option<&[u8]> {
        self.members()?.set_value(name)
    }

    fn remnants(&self, name: &[u8], now: Millis) -> Vec<(PartKey<'_>, EntryRef<'_>)> {
        let Some(spread) = self.spread() else { return Vec::new() };
        let all = spread.shown().iter().chain(spread.dropped.as_deref());
        let records =
            all.filter_map(|members| members.summed(name)).flat_map(|it| it.remnants(now));
        records.filter_map(|record| Some((PartKey::parse(record.key())?, record.entry()))).collect()
    }

    fn lapsed(&self, name: &[u8], now: Millis) -> Vec<(PartKey<'_>, EntryRef<'_>)> {
        let Some(summed) = self.members().and_then(|it| it.summed(name)) else { return Vec::new() };
        let records = summed.lapsed(now);
        records.filter_map(|record| Some((PartKey::parse(record.key())?, record.entry()))).collect()
    }

    fn has_sums(&self) -> bool {
        self.members().is_some_and(Members::has_sums)
    }

    fn sums<'c>(&'c self, name: &[u8], see: &mut dyn FnMut(&'c [u8], EntryRef<'c>)) {
        self.members().into_iter().for_each(|members| members.sums(name, see));
    }

    fn entries(&self) -> Box<dyn Iterator<Item = (PartKey<'_>, EntryRef<'_>)> + '_> {
        match &self.0 {
            Form::Packed(packed) if packed.is_over => Box::new(iter::empty()),
            Form::Packed(packed) => Box::new(packed.entries()),
            Form::Spread(spread) => Box::new(spread.entries()),
        }
    }

    fn remains(&self) -> Box<dyn Iterator<Item = PartKey<'_>> + '_> {
        match &self.0 {
            Form::Packed(packed) if !packed.is_over => Box::new(iter::empty()),
            Form::Packed(packed) => Box::new(packed.entries().map(|(part, _)| part)),
            Form::Spread(spread) => Box::new(spread.remains()),
        }
    }

    fn tally(&self) -> Option<&Tally> {
        self.spread().map(Spread::tally)
    }

    fn fingerprint(&self) -> u64 {
        self.shown().iter().map(Members::fingerprint).fold(0, u64::wrapping_add)
    }

    fn bytes(&self) -> usize {
        let size = |(part, entry): (PartKey<'_>, EntryRef<'_>)| {
            MEMBER + part.key.len() + part.name.len() + entry.value.map_or(0, <[u8]>::len)
        };
        match &self.0 {
            Form::Packed(packed) => PAGE + packed.page.length(),
            Form::Spread(spread) => {
                let sizes: Vec<usize> = spread.entries().take(SAMPLE).map(size).collect();
                let records =
                    if sizes.len() < SAMPLE { sizes.len() } else { self.count().max(SAMPLE) };
                SPREAD + sizes.iter().sum::<usize>() * records / sizes.len().max(1)
            }
        }
    }

    fn lifetime_bytes(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.page.length(),
            Form::Spread(spread) => spread.lifetime_bytes,
        }
    }

    fn note_use(&self) {
        self.change_usage(used_again);
    }

    fn with(
        mut self: Arc<Self>,
        part: PartKey<'_>,
        entry: Option<EntryRef<'_>>,
        now: Millis,
    ) -> Arc<dyn data::Collection> {
        if let Some(packed) = self.packed_with(part, entry, now) {
            return Arc::new(packed).without_expired_hash(now);
        }
        let record = entry.map(|entry| Record::new(&part.to_bytes(), entry));
        let spread = Arc::make_mut(&mut self).spread_mut();
        match part.role {
            // The transaction's own marker covers all that it has not deleted otherwise.
            Role::Cleared => drop(spread.take_members()),
            _ => spread.set(part, record.as_slice()),
        }
        spread.settle(now);
        self.without_expired_hash(now)
    }
}
