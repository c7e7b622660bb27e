//! Collections that have a record for each member: large ones, and those with summed members, with
//! members of several types, or with members that expire at different times.

use super::member::{Listed, Members};
use super::ranked::Ranked;
use super::summed;
use crate::record::Record;
use crate::uses::Level;
use std::sync::Arc;
use tombolo_core::{EntryRef, Millis};
use tombolo_data::Usage;
use tombolo_data::encoding::{CollectionType, Lifetime, PartKey, Reach, Role, Sum, Tally};
use xxhash_rust::xxh3::xxh3_64;

/// The members of an unpacked collection, as sorted sequences of their records.
#[derive(Clone)]
pub(super) struct Spread {
    key: Arc<[u8]>,
    /// Number of records in the table, those without a value included.
    pub(super) records: usize,
    /// True if the key has a string too, as a counter that was set has.
    pub(super) has_string: bool,
    pub(super) usage: Level,
    lifetime: Option<Lifetime>,
    pub(super) lifetime_bytes: usize,
    /// Members that were written before this time are hidden.
    cutoff: Millis,
    /// The time of the earliest write to any member.
    pub(super) oldest: Millis,
    /// The time of the latest write to any member.
    pub(super) newest: Millis,
    /// The members that readers see, by type. Only the first type is shown.
    shown: Vec<Members>,
    /// The members of earlier collections that expired. They return if it turns out that another
    /// island renewed the collection in time.
    hidden: Vec<Members>,
    /// In a reader's copy, a hash with increments whose fields have all expired.
    pub(super) dropped: Option<Box<Members>>,
    /// Sums whose increments are all cancelled by a reset. Readers do not see them.
    resets: Ranked<Listed>,
    /// The writers of the records in the table.
    tally: Tally,
    /// The clear markers, if there are any.
    markers: Option<Box<Markers>>,
}

#[derive(Clone, Default)]
struct Markers {
    count: usize,
    /// Covers the events that any of the markers removes.
    reach: Reach,
}

impl Spread {
    pub(super) fn new(key: Arc<[u8]>) -> Spread {
        Spread {
            key,
            records: 0,
            has_string: false,
            usage: Level::new(Usage::NEW),
            lifetime: None,
            lifetime_bytes: 0,
            cutoff: Millis(0),
            oldest: Millis(u64::MAX),
            newest: Millis(0),
            shown: Vec::new(),
            hidden: Vec::new(),
            dropped: None,
            resets: Ranked::default(),
            tally: Tally::default(),
            markers: None,
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(super) fn lifetime(&self) -> Option<Lifetime> {
        self.lifetime
    }

    /// The members that are not hidden, by type.
    pub(super) fn shown(&self) -> &[Members] {
        &self.shown
    }

    pub(super) fn has_hidden(&self) -> bool {
        !self.hidden.is_empty()
    }

    /// True if the collection adds a key to the table, which it does not if a string has that key.
    pub(super) fn is_counted(&self) -> bool {
        !self.has_string && !self.shown.is_empty()
    }

    /// Sets the fields of a hash aside. For a reader's copy only.
    pub(super) fn drop_hash(&mut self) {
        let mut hash = self.shown.extract_if(.., |members| members.of() == CollectionType::Hash);
        self.dropped = hash.next().filter(Members::has_sums).map(Box::new);
    }

    /// The records of the members that are not hidden.
    pub(super) fn entries(&self) -> impl Iterator<Item = (PartKey<'_>, EntryRef<'_>)> {
        let records = self.shown.iter().flat_map(Members::records);
        records.filter_map(|record| Some((PartKey::parse(record.key())?, record.entry())))
    }

    /// The keys of the hidden members, and of the sums that were reset.
    pub(super) fn remains(&self) -> impl Iterator<Item = PartKey<'_>> {
        let hidden = self.hidden.iter().flat_map(Members::records);
        let resets = self.resets.iter().map(|listed| &listed.record);
        hidden.chain(resets).filter_map(|record| PartKey::parse(record.key()))
    }

    pub(super) fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Counts a change of a stored record from the events `old` to the events `new`.
    pub(super) fn count(&mut self, part: PartKey<'_>, old: &[Record], new: &[Record]) {
        self.records = self.records + usize::from(!new.is_empty()) - usize::from(!old.is_empty());
        new.iter().for_each(|event| self.tally.add(part, &event.entry()));
        old.iter().for_each(|event| self.tally.remove(part, &event.entry()));
    }

    /// Returns true if a clear marker has removed `event` of the record `part`.
    pub(super) fn is_cleared(&self, part: PartKey<'_>, event: &EntryRef<'_>) -> bool {
        self.markers.as_ref().is_some_and(|markers| markers.reach.covers(part, event))
    }

    /// Removes all members from the index, and returns them.
    pub(super) fn take_members(&mut self) -> Vec<Members> {
        self.oldest = Millis(u64::MAX);
        self.newest = Millis(0);
        let mut all = std::mem::take(&mut self.shown);
        all.append(&mut self.hidden);
        all
    }

    /// Adds the clear marker with this name, and returns the members that it may have removed. That
    /// takes constant time unless some were written concurrently: `stored` must then read them all.
    pub(super) fn add_marker(
        &mut self,
        name: &[u8],
        stored: impl Fn(&[u8]) -> Option<Record>,
    ) -> Vec<Members> {
        let reach = Reach::parse(name);
        let markers = self.markers.get_or_insert_default();
        markers.count += 1;
        if markers.reach.includes(&reach) {
            return Vec::new();
        }
        markers.reach.join(&reach);
        let covers_all = markers.reach.includes(&self.tally.reach());
        let removed = self.take_members();
        if !covers_all {
            // The index has only the newest event of a record, and an older one may survive.
            let listed = removed.iter().flat_map(Members::records);
            for record in listed.filter_map(|listed| stored(listed.key())) {
                let part = PartKey::parse(record.key()).expect("it is the record of a member");
                self.set(part, record.events());
            }
        }
        removed
    }

    pub(super) fn remove_marker(&mut self) {
        self.markers.take_if(|markers| {
            markers.count -= 1;
            markers.count == 0
        });
    }

    /// Gives the lifetime, a member or a sum these events.
    pub(super) fn set(&mut self, part: PartKey<'_>, events: &[Record]) {
        let PartKey { role, name, .. } = part;
        let (Role::Member(of) | Role::Increments(of)) = role else {
            debug_assert_eq!(role, Role::Lifetime, "markers have methods of their own");
            let lifetimes = events.iter().filter_map(|event| Lifetime::parse(event.entry().value?));
            self.lifetime = lifetimes.max();
            self.lifetime_bytes = events.iter().map(Record::size).sum();
            return;
        };
        // A transaction has replaced the record, so it is no remnant any more.
        if let Some(dropped) = self.dropped.as_mut().filter(|dropped| dropped.of() == of) {
            dropped.set(role, name, None);
        }
        let is_sum = role.is_sum();
        let values = events.iter().filter(|event| {
            let entry = event.entry();
            entry.value.is_some() && !self.is_cleared(part, &entry)
        });
        let record = if is_sum { joined(values) } else { newest(values) };
        if is_sum && !self.resets.is_empty() {
            self.resets.remove((xxh3_64(name), name));
        }
        // A sum without a total only records which increments a reset has cancelled.
        let is_reset = |record: &Record| is_sum && summed::total_of(record).is_none();
        if let Some(reset) = record.as_ref().filter(|record| is_reset(record)) {
            self.resets.insert(Listed { order: xxh3_64(name), record: reset.clone() });
        }
        let record = record.filter(|record| !is_reset(record));
        let written = record.as_ref().map(|record| record.entry().original().stamp.millis());
        // The first member after an expiry must not mix with the old ones: the next reader would
        // have to separate them one by one.
        if let Some(written) = written.filter(|written| self.cutoff_at(*written) > self.cutoff) {
            self.settle(written);
        }
        self.oldest = written.map_or(self.oldest, |written| self.oldest.min(written));
        let written = written.unwrap_or_default();
        self.newest = self.newest.max(written);
        // Members written before the lifetime's cutoff are hidden.
        let (place, other) = match written >= self.cutoff {
            true => (&mut self.shown, &mut self.hidden),
            false => (&mut self.hidden, &mut self.shown),
        };
        if !other.is_empty() {
            set(other, role, of, name, None);
        }
        set(place, role, of, name, record);
    }

    /// The cutoff at `now`: members that were written before the cutoff are hidden.
    pub(super) fn cutoff_at(&self, now: Millis) -> Millis {
        self.lifetime.map_or(Millis(0), |lifetime| lifetime.cutoff(now))
    }

    /// Hides the members that have expired at `now`, and shows the others.
    pub(super) fn settle(&mut self, now: Millis) {
        let cutoff = self.cutoff_at(now);
        if self.cutoff == cutoff {
            return;
        }
        let has_risen = std::mem::replace(&mut self.cutoff, cutoff) < cutoff;
        // Fast path: usually a collection expires as a whole.
        if self.hidden.is_empty() && self.newest < self.cutoff {
            self.hidden = std::mem::take(&mut self.shown);
            return;
        }
        // A transaction keeps its time, so it may read after a reader whose time is later.
        if self.shown.is_empty() && self.oldest >= self.cutoff {
            self.shown = std::mem::take(&mut self.hidden);
            return;
        }
        let moving = if has_risen { &mut self.shown } else { &mut self.hidden };
        for members in std::mem::take(moving) {
            for record in members.records() {
                let Some(PartKey { role, name, .. }) = PartKey::parse(record.key()) else {
                    continue;
                };
                let place = match record.entry().original().stamp.millis() >= self.cutoff {
                    true => &mut self.shown,
                    false => &mut self.hidden,
                };
                set(place, role, members.of(), name, Some(record.clone()));
            }
        }
    }

    /// Hides the members of earlier collections under the key. On a node where nobody reads it,
    /// they would otherwise count as a key, and the upkeep would not find them.
    pub(super) fn settle_floor(&mut self) {
        if let Some(lifetime) = self.lifetime.filter(|it| it.has_ended() || it.floor > self.cutoff)
        {
            self.settle(lifetime.floor);
        }
    }

    /// True if the cutoff at `now` is the same as at the last call of [`Spread::settle`].
    pub(super) fn is_settled(&self, now: Millis) -> bool {
        self.cutoff == self.cutoff_at(now)
    }

    /// True if the collection has neither a lifetime nor members, not even hidden ones.
    pub(super) fn is_bare(&self) -> bool {
        self.lifetime.is_none()
            && self.shown.is_empty()
            && self.hidden.is_empty()
            && self.resets.is_empty()
    }
}

/// The one of a record's values that readers see.
fn newest<'r>(values: impl Iterator<Item = &'r Record>) -> Option<Record> {
    values
        .reduce(|one, other| if one.entry().wins_over(&other.entry()) { one } else { other })
        .cloned()
}

/// Merges the concurrent values of a sum's record into one sum.
fn joined<'r>(values: impl Iterator<Item = &'r Record> + Clone) -> Option<Record> {
    if values.clone().count() < 2 {
        return newest(values);
    }
    // The increments that a reset has not seen keep their own time and expiry.
    let counting = values.clone().filter(|sum| summed::total_of(sum).is_some());
    let newest = newest(counting).or_else(|| newest(values.clone()))?;
    let sums = values.filter_map(|event| Sum::parse(event.entry().value?));
    let sum = sums.reduce(Sum::join)?.to_bytes();
    Some(Record::new(newest.key(), EntryRef { value: Some(&sum), ..newest.entry() }))
}

/// Replaces a record among the members of type `of` with `record`.
fn set(
    types: &mut Vec<Members>,
    role: Role,
    of: CollectionType,
    name: &[u8],
    record: Option<Record>,
) {
    let at = types.partition_point(|members| members.of() < of);
    if types.get(at).is_none_or(|members| members.of() != of) {
        if record.is_none() {
            return;
        }
        // Nearly every key has members of one type, and a `Vec` would reserve room for four.
        types.reserve_exact(1);
        types.insert(at, Members::new(of));
    }
    types[at].set(role, name, record);
    if types[at].is_empty() {
        types.remove(at);
    }
}
