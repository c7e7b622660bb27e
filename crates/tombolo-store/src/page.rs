//! Pages: small collections, each with all its records in one allocation.
//!
//! A member that is a record of its own costs more than a hundred bytes besides its name and value:
//! its version, the key once more, a slot of the map, a place in the index of members. In a page
//! the overhead is six bytes.
//!
//! A page is the value of a [`Record`] whose key is that of the collection. It begins with the type
//! of the members and their number. Then come the events in the order of their names, those of the
//! lifetime first. Their versions are relative to that of the page's record: events that were
//! written together have nearly the same version. A change copies the page, so that readers need no
//! lock.

use crate::record::Record;
use std::cmp::Ordering;
use std::iter;
use tombolo_core::{Dot, EntryRef, Incarnation, Mark, Millis, Original, Stamp};
use tombolo_data::encoding::{CollectionType, Lifetime, PartKey, Role, Sum};

/// Size limit of a page in bytes. Larger collections have a record for each member.
const MOST: usize = 2048;

/// Length of a page's header: one byte for the type, two for the number of members.
const HEAD: usize = 3;

/// Flag: the event is the outcome of a conflict.
const OUTCOME: u8 = 1;
/// Flag: the event has no value.
const TOMBSTONE: u8 = 2;
/// Flag: there is an expiry time, in 8 bytes.
const EXPIRES: u8 = 4;
/// Flag: there is an owner, in 8 bytes.
const OWNER: u8 = 8;
/// Flag: the event's origin differs from that of the page's record, and follows in 8 bytes.
const ORIGIN: u8 = 16;
/// Flag: the epoch is not 0, and follows in one byte.
const EPOCH: u8 = 32;
/// Flag: the event belongs to the lifetime, not to a member.
const LIFETIME: u8 = 64;
/// Flag: the event is a renewal. Its original follows the owner, in 16 bytes.
const ORIGINAL: u8 = 128;

/// Error for a change that does not fit a page: the collection needs a record for each member.
#[derive(Debug)]
pub(crate) struct Unfit;

/// A view of a small collection that is packed into one record.
#[derive(Clone, Copy)]
pub(crate) struct Page<'a> {
    key: &'a [u8],
    /// The base dot, to which the dots of the page's events are relative.
    dot: Dot,
    stamp: Stamp,
    bytes: &'a [u8],
}

/// An event in a page, of which only the flags and the name are decoded.
#[derive(Clone, Copy)]
struct Packed<'a> {
    flags: u8,
    name: &'a [u8],
    /// The encoded version and value of the event.
    rest: &'a [u8],
}

impl<'a> Packed<'a> {
    /// The sort key of the event in its page.
    fn spot(&self) -> (bool, &'a [u8]) {
        (self.flags & LIFETIME == 0, self.name)
    }

    fn is_value(&self) -> bool {
        self.flags & (TOMBSTONE | LIFETIME) == 0
    }
}

/// Consecutive events of a page.
#[derive(Clone, Copy, Default)]
struct Events<'a>(&'a [u8]);

impl<'a> Iterator for Events<'a> {
    type Item = Packed<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Packed<'a>> {
        let [low, high, flags] = *self.0.first_chunk()?;
        let whole = take(&mut self.0, usize::from(u16::from_le_bytes([low, high])));
        let mut rest = &whole[3..];
        let name_length = read(&mut rest) as usize;
        Some(Packed { flags, name: take(&mut rest, name_length), rest })
    }
}

impl<'a> Events<'a> {
    /// Takes the events before `spot`, and those at it.
    #[inline]
    fn split_at(&mut self, spot: (bool, &[u8])) -> (Events<'a>, Events<'a>) {
        let all = self.0;
        let mut before = 0;
        let mut ahead = *self;
        while let Some(event) = ahead.next() {
            match event.spot().cmp(&spot) {
                Ordering::Less => before = all.len() - ahead.0.len(),
                Ordering::Equal => {}
                Ordering::Greater => break,
            }
            *self = ahead;
        }
        let (before, at) = all[..all.len() - self.0.len()].split_at(before);
        (Events(before), Events(at))
    }

    /// True if an event belongs to a member.
    fn has_member(mut self) -> bool {
        self.any(|event| event.flags & LIFETIME == 0)
    }
}

impl<'a> Page<'a> {
    /// The page in a record, which must not belong to an open batch.
    #[inline]
    pub(crate) fn of(record: &'a Record) -> Page<'a> {
        let EntryRef { dot, stamp, value, .. } = record.entry();
        Page { key: record.key(), dot, stamp, bytes: value.unwrap_or_default() }
    }

    /// The key of the collection.
    pub(crate) fn key(self) -> &'a [u8] {
        self.key
    }

    /// Type of the members. `None` if the page has only events of the lifetime.
    pub(crate) fn members_of(self) -> Option<CollectionType> {
        let number = self.bytes.first().copied();
        Role::ALL.into_iter().filter_map(Role::of).find(|of| Some(*of as u8 + 1) == number)
    }

    /// Number of members that have a value.
    pub(crate) fn len(self) -> usize {
        self.bytes.get(1..HEAD).map_or(0, |len| usize::from(u16::from_le_bytes([len[0], len[1]])))
    }

    fn packed(self) -> Events<'a> {
        Events(self.bytes.get(HEAD..).unwrap_or_default())
    }

    fn entry(self, event: Packed<'a>) -> EntryRef<'a> {
        let Packed { flags, mut rest, .. } = event;
        let has = |flag| flags & flag != 0;
        let origin = if has(ORIGIN) { Incarnation(eight(&mut rest)) } else { self.dot.origin };
        // Sequence numbers and stamps are stored relative to the page's, because members are often
        // written together.
        let seq = self.dot.seq.wrapping_add(unfolded(read(&mut rest)));
        let stamp = Stamp(self.stamp.0.wrapping_add(unfolded(read(&mut rest))));
        let epoch = if has(EPOCH) { take(&mut rest, 1)[0] } else { 0 };
        let expires = has(EXPIRES).then(|| Millis(eight(&mut rest)));
        let owner = has(OWNER).then(|| Incarnation(eight(&mut rest)));
        let original = has(ORIGINAL).then(|| Original {
            stamp: Stamp(eight(&mut rest)),
            origin: Incarnation(eight(&mut rest)),
        });
        EntryRef {
            dot: Dot { origin, seq },
            stamp,
            mark: Mark { epoch, outcome: has(OUTCOME), owner, original },
            expires,
            value: (!has(TOMBSTONE)).then_some(rest),
        }
    }

    /// The events of one record.
    pub(crate) fn events_of(self, part: PartKey<'_>) -> impl Iterator<Item = EntryRef<'a>> {
        let spot = (part.role != Role::Lifetime, part.name);
        let own = self.members_of().map(Role::Member);
        let is_here = part.role == Role::Lifetime || own == Some(part.role);
        let events = if is_here { self.packed().split_at(spot).1 } else { Events::default() };
        events.map(move |event| self.entry(event))
    }

    /// Unpacks one record of the collection from the page.
    pub(crate) fn record_of(self, part: PartKey<'_>) -> Option<Record> {
        record(&part.to_bytes(), self.events_of(part))
    }

    /// Unpacks all records of the collection from the page.
    pub(crate) fn records(self) -> Vec<Record> {
        let mut records = Vec::new();
        self.for_each(|key, events| records.extend(record(key, events.iter().copied())));
        records
    }

    /// The names of the members that have a value, each with its newest entry.
    pub(crate) fn members(self) -> impl Iterator<Item = (&'a [u8], EntryRef<'a>)> {
        let mut values = self.packed().filter(Packed::is_value).peekable();
        iter::from_fn(move || {
            let first = values.next()?;
            let mut newest = self.entry(first);
            while let Some(sibling) = values.next_if(|next| next.name == first.name) {
                newest = newer(newest, self.entry(sibling));
            }
            Some((first.name, newest))
        })
    }

    /// The name and the newest value of a member.
    pub(crate) fn member(self, name: &[u8]) -> Option<(&'a [u8], EntryRef<'a>)> {
        let mut values = self.packed().split_at((true, name)).1.filter(Packed::is_value);
        let first = values.next()?;
        Some((
            first.name,
            values.fold(self.entry(first), |newest, it| newer(newest, self.entry(it))),
        ))
    }

    /// Number of the members that have a value, and whose names sort before `name`.
    pub(crate) fn count_below(self, name: &[u8]) -> usize {
        let mut last = None;
        let values = self.packed().filter(Packed::is_value).take_while(|event| event.name < name);
        values.filter(|event| last.replace(event.name) != Some(event.name)).count()
    }

    /// True if a member has an expiry of its own.
    pub(crate) fn has_expiry(self) -> bool {
        self.packed().any(|event| event.flags & EXPIRES != 0)
    }

    /// The lifetime of the collection, if it has one.
    #[inline]
    pub(crate) fn lifetime(self) -> Option<Lifetime> {
        let mut latest = None;
        for event in self.packed().take_while(|event| event.flags & LIFETIME != 0) {
            latest = latest.max(self.entry(event).value.and_then(Lifetime::parse));
        }
        latest
    }

    /// True if the collection's `lifetime` hides the members at `now`.
    pub(crate) fn is_over(self, lifetime: Lifetime, now: Millis) -> bool {
        let cutoff = lifetime.cutoff(now);
        let is_hidden = |first| self.entry(first).original().stamp.millis() < cutoff;
        lifetime.deadline <= now
            || cutoff > Millis(0) && self.packed().find(Packed::is_value).is_some_and(is_hidden)
    }

    /// True if the lifetime hides either all members or none, until its deadline and afterwards.
    fn has_one_fate(self) -> bool {
        let Some(lifetime) = self.lifetime() else { return true };
        let events = || self.packed().filter(|event| event.flags & LIFETIME == 0);
        let written = |event| self.entry(event).original().stamp.millis();
        let span = lifetime.floor..lifetime.deadline;
        events().all(|event| span.contains(&written(event)))
            || events().all(|event| written(event) < lifetime.floor)
    }

    /// Passes the key of each record in the page to `see`, with its events.
    pub(crate) fn for_each(self, mut see: impl FnMut(&[u8], &[EntryRef<'a>])) {
        let members = self.members_of().map_or(Role::Lifetime, Role::Member);
        let beginning = PartKey { role: members, key: self.key, name: &[] }.to_bytes();
        // All member keys of a page share a prefix, so one buffer is reused.
        let mut key = beginning.clone();
        let mut events = Vec::new();
        let mut packed = self.packed().peekable();
        while let Some(event) = packed.next() {
            events.push(self.entry(event));
            // The events of one record are adjacent, and are passed to `see` together.
            if packed.peek().is_some_and(|next| next.spot() == event.spot()) {
                continue;
            }
            if event.flags & LIFETIME == 0 {
                key.truncate(beginning.len());
                key.extend_from_slice(event.name);
                see(&key, &events);
            } else {
                see(&PartKey::lifetime(self.key).to_bytes(), &events);
            }
            events.clear();
        }
    }
}

fn newer<'a>(one: EntryRef<'a>, other: EntryRef<'a>) -> EntryRef<'a> {
    if other.wins_over(&one) { other } else { one }
}

/// Returns the record of `key` that has these events.
pub(crate) fn record<'a>(key: &[u8], events: impl Iterator<Item = EntryRef<'a>>) -> Option<Record> {
    let add =
        |record: Option<Record>, event| Record::replaced(key, record.as_ref(), &[], Some(event));
    events.fold(None, add)
}

/// Returns the record of a page after `changes`: the records of the collection that change, in the
/// order of their keys, each with its new events. `None` if nothing is left.
pub(crate) fn changed<'c, E: Iterator<Item = EntryRef<'c>>>(
    key: &[u8],
    before: Option<&Record>,
    changes: impl Iterator<Item = (PartKey<'c>, E)>,
) -> Result<Option<Record>, Unfit> {
    let old = before.map(Page::of);
    let mut left = old.map(Page::packed).unwrap_or_default();
    let mut new = Draft {
        version: old.map(|page| (page.dot, page.stamp)),
        of: old.and_then(Page::members_of),
        has_members: false,
        len: old.map_or(0, Page::len),
        bytes: Vec::with_capacity(old.map_or(256, |page| page.bytes.len() + 64)),
    };
    new.bytes.resize(HEAD, 0);
    for (part, events) in changes {
        let mut events = events.peekable();
        let is_member = part.role != Role::Lifetime;
        if is_member && new.of.is_some_and(|of| Role::Member(of) != part.role) {
            if events.peek().is_some() {
                return Err(Unfit);
            }
            // A page has members of one type, so a removal of another type has nothing to remove.
            continue;
        }
        let (kept, mut replaced) = left.split_at((is_member, part.name));
        new.keep(kept);
        let had = replaced.any(|event| event.is_value());
        let mut has = false;
        for event in events {
            // Only an index joins the siblings of a sum, and sets its resets aside.
            let is_plain =
                |sum: &[u8]| !has && Sum::parse(sum).is_some_and(|it| it.total().is_some());
            if part.role.is_sum() && !event.value.is_none_or(is_plain) {
                return Err(Unfit);
            }
            new.add(part, event)?;
            has |= event.value.is_some() && is_member;
        }
        new.len = new.len + usize::from(has) - usize::from(had);
    }
    new.keep(left);
    new.finish(key, before)
}

/// A page that is being written.
struct Draft {
    version: Option<(Dot, Stamp)>,
    of: Option<CollectionType>,
    /// True if the draft has an event of a member so far.
    has_members: bool,
    len: usize,
    bytes: Vec<u8>,
}

impl Draft {
    /// Copies unchanged events from the old page.
    fn keep(&mut self, events: Events<'_>) {
        self.has_members = self.has_members || events.has_member();
        self.bytes.extend_from_slice(events.0);
    }

    /// Appends an event of a record to the page.
    fn add(&mut self, part: PartKey<'_>, event: EntryRef<'_>) -> Result<(), Unfit> {
        match part.role {
            Role::Lifetime => {}
            Role::Cleared | Role::Increments(_) => return Err(Unfit),
            Role::Member(of) if *self.of.get_or_insert(of) == of => {}
            Role::Member(_) => return Err(Unfit),
        }
        self.has_members |= part.role != Role::Lifetime;
        let size = part.name.len() + event.value.map_or(0, <[u8]>::len);
        if self.bytes.len() + size > MOST {
            return Err(Unfit);
        }
        let EntryRef { dot, stamp, mark, expires, value } = event;
        let (base, base_stamp) = *self.version.get_or_insert((dot, stamp));
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let bytes = &mut self.bytes;
        let start = bytes.len();
        bytes.extend_from_slice(&[0, 0]);
        bytes.push(
            flag(mark.outcome, OUTCOME)
                | flag(value.is_none(), TOMBSTONE)
                | flag(expires.is_some(), EXPIRES)
                | flag(mark.owner.is_some(), OWNER)
                | flag(mark.original.is_some(), ORIGINAL)
                | flag(dot.origin != base.origin, ORIGIN)
                | flag(mark.epoch != 0, EPOCH)
                | flag(part.role == Role::Lifetime, LIFETIME),
        );
        write(part.name.len() as u64, bytes);
        bytes.extend_from_slice(part.name);
        if dot.origin != base.origin {
            bytes.extend_from_slice(&dot.origin.0.to_le_bytes());
        }
        write(folded(dot.seq.wrapping_sub(base.seq)), bytes);
        write(folded(stamp.0.wrapping_sub(base_stamp.0)), bytes);
        if mark.epoch != 0 {
            bytes.push(mark.epoch);
        }
        let owner = mark.owner.map(|owner| owner.0);
        let written = mark.original.map(|original| original.stamp.0);
        let writer = mark.original.map(|original| original.origin.0);
        for number in [expires.map(|at| at.0), owner, written, writer].iter().flatten() {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(value.unwrap_or_default());
        let length = u16::try_from(bytes.len() - start).map_err(|_| Unfit)?;
        bytes[start..start + 2].copy_from_slice(&length.to_le_bytes());
        Ok(())
    }

    fn finish(mut self, key: &[u8], before: Option<&Record>) -> Result<Option<Record>, Unfit> {
        let Some((dot, stamp)) = self.version.filter(|_| self.bytes.len() > HEAD) else {
            return Ok(None);
        };
        self.bytes[0] = self.of.filter(|_| self.has_members).map_or(0, |of| of as u8 + 1);
        let len = u16::try_from(self.len).map_err(|_| Unfit)?;
        self.bytes[1..HEAD].copy_from_slice(&len.to_le_bytes());
        let value = Some(&self.bytes[..]);
        let entry = EntryRef { dot, stamp, mark: Mark::default(), expires: None, value };
        let record = Record::new(key, entry);
        // If the page is too large or its members expire at different times, each member needs its
        // own record.
        if self.bytes.len() > MOST || !Page::of(&record).has_one_fate() {
            return Err(Unfit);
        }
        if let Some(before) = before {
            record.continue_use(before);
        }
        Ok(Some(record))
    }
}

/// Takes the first bytes of a slice.
#[inline]
fn take<'a>(bytes: &mut &'a [u8], length: usize) -> &'a [u8] {
    let (taken, left) = bytes.split_at(length);
    *bytes = left;
    taken
}

fn eight(bytes: &mut &[u8]) -> u64 {
    take(bytes, 8).try_into().map_or(0, u64::from_le_bytes)
}

/// Writes a variable-length number: groups of seven bits, lowest first (LEB128).
fn write(mut number: u64, bytes: &mut Vec<u8>) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

#[inline]
fn read(bytes: &mut &[u8]) -> u64 {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = take(bytes, 1)[0];
        number |= u64::from(byte & 0x7f) << shift;
        shift += 7;
        if byte < 0x80 {
            return number;
        }
    }
}

/// Zigzag encoding: maps a small difference of either sign to a small unsigned number.
fn folded(difference: u64) -> u64 {
    difference << 1 ^ (difference.cast_signed() >> 63).cast_unsigned()
}

fn unfolded(number: u64) -> u64 {
    number >> 1 ^ (number & 1).wrapping_neg()
}

#[cfg(test)]
mod tests {
    use super::*;
    use CollectionType::{Hash, Set};

    fn event(origin: u64, seq: u64, at: u64, value: Option<&[u8]>) -> EntryRef<'_> {
        let dot = Dot { origin: Incarnation(origin), seq };
        EntryRef { dot, stamp: Stamp(at << 16), mark: Mark::default(), expires: None, value }
    }

    fn field(name: &[u8]) -> PartKey<'_> {
        PartKey::member(Hash, b"key", name)
    }

    fn set(
        page: Option<&Record>,
        part: PartKey<'_>,
        events: &[EntryRef<'_>],
    ) -> Result<Option<Record>, Unfit> {
        changed(b"key", page, iter::once((part, events.iter().copied())))
    }

    #[test]
    fn an_event_is_returned_completely() {
        let first = event(7, 1 << 40, 1 << 40, Some(b"first"));
        let mut page = set(None, field(b""), &[first]).expect("it fits");
        for (number, seq) in [0, 1, 1 << 40, u64::MAX].into_iter().enumerate() {
            let owner = Some(Incarnation(u64::MAX));
            let original = Some(Original { stamp: Stamp(7), origin: Incarnation(8) });
            let mark = Mark { epoch: 200, outcome: true, owner, original };
            let plain = EntryRef { stamp: Stamp(seq), ..event(seq, seq, 0, Some(&[9; 200])) };
            let full = EntryRef { mark, expires: Some(Millis(seq)), value: None, ..plain };
            for (name, event) in [([1, number as u8], plain), ([0, number as u8], full)] {
                page = set(page.as_ref(), field(&name), &[event]).expect("it fits");
                let page = Page::of(page.as_ref().expect("it holds events"));
                assert!(page.events_of(field(&name)).eq([event]));
                assert!(page.events_of(field(b"")).eq([first]));
            }
        }
        assert_eq!(Page::of(&page.expect("it holds events")).len(), 5);
    }

    #[test]
    fn a_member_shows_its_newest_value() {
        let siblings =
            [event(1, 1, 5, Some(b"old")), event(2, 1, 9, None), event(3, 1, 7, Some(b"new"))];
        let page = set(None, field(b"a"), &siblings).expect("it fits").expect("it holds events");
        let page = set(Some(&page), field(b"b"), &[event(1, 2, 8, Some(b"other"))]);
        let page = page.expect("it fits").expect("it holds events");
        let page = Page::of(&page);
        let shown: Vec<_> = page.members().map(|(name, event)| (name, event.value)).collect();
        assert_eq!(shown, [(&b"a"[..], Some(&b"new"[..])), (b"b", Some(b"other"))]);
        assert_eq!(page.member(b"a").and_then(|(_, event)| event.value), Some(&b"new"[..]));
        assert_eq!((page.len(), page.events_of(field(b"a")).count()), (2, 3));
    }

    #[test]
    fn a_page_refuses_what_it_cannot_show() {
        let one = event(1, 1, 50, Some(b"1"));
        let page = set(None, field(b"a"), &[one]).expect("it fits");
        let refused = |part, value: &[u8]| {
            let event = event(1, 2, 60, Some(value));
            set(page.as_ref(), part, &[event]).is_err()
        };
        assert!(refused(PartKey::member(Set, b"key", b"a"), b""), "another type");
        assert!(refused(PartKey::increments(Hash, b"key", b"a"), b""), "increments");
        assert!(refused(field(b"b"), &[0; MOST]), "a long value");
        let lifetime = |floor, deadline| Lifetime {
            version: Millis(1),
            floor: Millis(floor),
            deadline: Millis(deadline),
        };
        let ends = |floor, deadline| {
            refused(PartKey::lifetime(b"key"), &lifetime(floor, deadline).to_bytes())
        };
        assert!(ends(0, 50), "a member that was written after the end of the others");
        assert!(!ends(0, 51) && !ends(50, 51) && !ends(51, 60));
        // Removing a record that is not there has no effect.
        assert!(set(page.as_ref(), PartKey::member(Set, b"key", b"a"), &[]).is_ok());
        assert!(set(page.as_ref(), field(b"a"), &[]).is_ok_and(|page| page.is_none()));
    }

    #[test]
    fn ten_short_fields_take_less_than_300_bytes() {
        let names: Vec<String> = (0..10).map(|number| format!("field{number}")).collect();
        let fields = names.iter().zip(1..).map(|(name, seq)| {
            (field(name.as_bytes()), iter::once(event(1, seq, 1 << 40, Some(b"value0"))))
        });
        let page = changed(b"key", None, fields).expect("it fits").expect("it holds events");
        assert!(page.length() < 300, "{}", page.length());
    }
}
