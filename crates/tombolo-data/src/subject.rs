//! The meaning of a stored record, for code that reports changes and must not know the encoding.

use crate::encoding::stream::{Run, Section};
use crate::encoding::{
    CollectionType, CounterShard, ListPosition, MergedSiblings, PartKey, RecordRole, StreamId,
    TtlRecord,
};
use crate::time::moment;
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_core::KeyChange;

/// Bytes of a member's name that [`Subject::strip_payload`] keeps.
const KEPT_NAME_BYTES: usize = 64;

/// The key that a stored record belongs to, and the part of its value that the record holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subject<'a> {
    /// The key, as users know it.
    pub key: &'a [u8],
    /// The part of the key's value.
    pub aspect: Aspect<'a>,
}

/// A part of a key's value that is a record of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Aspect<'a> {
    /// The string under the key.
    String,
    /// The expiry of a collection or a counter.
    Ttl,
    /// The delete of a large collection. Each member that it has removed is then reported as
    /// hidden, when the node frees it.
    RangeTombstone,
    /// The member with this name.
    Element(CollectionType, &'a [u8]),
    /// One writer's increments of the member with this name, or of a counter.
    Increments(CollectionType, &'a [u8]),
}

/// A record of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamPart<'a> {
    /// An entry, which [`StreamEntry::of`](crate::StreamEntry::of) reads.
    Entry(StreamId),
    /// The ids and counts of one writer. Written with each entry, and when the ids change.
    Run,
    /// The group with this name. Written when it is created or moved.
    Group(&'a [u8]),
    /// A consumer of the group with this name. Written when it is created, and when it reads.
    Consumer(&'a [u8]),
    /// A mark or a pending entry of a group.
    Delivery,
}

impl<'a> Subject<'a> {
    /// Returns the subject of the record with this key.
    #[inline]
    pub fn of(record: &'a [u8]) -> Subject<'a> {
        let Some(part) = PartKey::parse(record) else {
            return Subject { key: record, aspect: Aspect::String };
        };
        let aspect = match part.role {
            RecordRole::Ttl => Aspect::Ttl,
            RecordRole::RangeTombstone => Aspect::RangeTombstone,
            RecordRole::Element(CollectionType::Counter) => {
                Aspect::Increments(CollectionType::Counter, &[])
            }
            RecordRole::Element(of) => Aspect::Element(of, part.name),
            RecordRole::Increments(of) => Aspect::Increments(of, part.element_name()),
        };
        Subject { key: part.key, aspect }
    }

    /// Returns true if a table with collections refuses this key to its clients.
    pub fn is_reserved(key: &[u8]) -> bool {
        key.starts_with(&crate::encoding::RESERVED_PREFIX)
    }

    /// Returns the key that gains something when `record` gets `value`: a string, a member, an
    /// increment or an expiry. `None` for removals, for folds, which the upkeep writes, and for
    /// the records of a stream's groups.
    #[inline(always)]
    pub fn arrival(record: &'a [u8], value: &[u8]) -> Option<&'a [u8]> {
        use CollectionType::{Hash, List, Set, SortedSet};
        match PartKey::parse(record) {
            None => Some(record),
            // Most writes are these, and their values do not matter.
            Some(PartKey {
                role: RecordRole::Element(Hash | SortedSet | Set | List), key, ..
            }) => Some(key),
            Some(part) if part.role.is_shard() => {
                CounterShard::has_increments(value).then_some(part.key)
            }
            Some(part) => Subject::of(record).gains(value).then_some(part.key),
        }
    }

    #[inline(never)]
    fn gains(self, value: &[u8]) -> bool {
        !self.is_removal(value) && !self.is_of_group()
    }

    /// Returns true if the record belongs to a consumer group. Redis does not count those for
    /// WATCH, and consumers that wait for an entry would wake each other for ever.
    #[inline]
    pub(crate) fn is_of_group(self) -> bool {
        !matches!(self.stream_part(), None | Some(StreamPart::Entry(_) | StreamPart::Run))
    }

    /// Returns true if this value of the record comes from setting the last id of a stream.
    pub fn sets_last_id(self, value: &[u8]) -> bool {
        self.stream_part() == Some(StreamPart::Run) && Run::parse(value).is_set
    }

    /// Returns the part of a stream that the record holds, if it belongs to one.
    #[inline]
    pub fn stream_part(self) -> Option<StreamPart<'a>> {
        let Aspect::Element(CollectionType::Stream, name) = self.aspect else { return None };
        Some(match name {
            name if Section::Entries.has(name) => StreamPart::Entry(StreamId::ending(name)),
            name if Section::Runs.has(name) => StreamPart::Run,
            name if Section::Groups.has(name) => StreamPart::Group(&name[1..]),
            name if Section::Consumers.has(name) => StreamPart::Consumer(Section::split(name).0),
            _ => StreamPart::Delivery,
        })
    }

    /// Returns true if the record holds increments of an ended process, which the upkeep moves
    /// between records without changing the number.
    #[inline]
    pub fn is_compaction(self, value: &[u8]) -> bool {
        matches!(self.aspect, Aspect::Increments(..)) && CounterShard::is_frozen(value)
    }

    /// Returns true if this value of the record has increments that no reset has seen.
    pub fn counts(self, value: &[u8]) -> bool {
        matches!(self.aspect, Aspect::Increments(..)) && !self.is_removal(value)
    }

    /// Returns true if this value of the record stands for a removal: increments that were taken
    /// away, or a clear marker.
    #[inline]
    pub fn is_removal(self, value: &[u8]) -> bool {
        match self.aspect {
            Aspect::String | Aspect::Element(..) | Aspect::Ttl => false,
            Aspect::RangeTombstone => true,
            Aspect::Increments(..) => CounterShard::is_reset(value),
        }
    }

    /// Returns the part of the record's value that a client has written.
    pub fn value(self, stored: &[u8]) -> &[u8] {
        let Aspect::Element(of, _) = self.aspect else { return stored };
        of.split(stored).1
    }

    /// Returns the expiry that this value of a lifetime's record sets, in the table's time.
    pub fn expiry(self, value: &[u8]) -> Option<SystemTime> {
        let ttl_record = TtlRecord::parse(value).filter(|_| self.aspect == Aspect::Ttl)?;
        ttl_record.expires().map(moment)
    }

    /// For an element of a list: true if it was pushed on the right, false if on the left. `None`
    /// if it was inserted, and for all other records.
    pub fn was_pushed_right(self) -> Option<bool> {
        let Aspect::Element(CollectionType::List, name) = self.aspect else { return None };
        ListPosition::was_pushed_right(name)
    }

    /// Removes from a change what a client has stored: the value, and the end of a long field or
    /// member. The key and the kind of the change stay, and so do the small values that describe a
    /// change, such as announcements, increments and expiries.
    pub fn strip_payload(change: &mut KeyChange) {
        use CollectionType::{Hash, Set, SortedSet};
        let subject = Subject::of(&change.key);
        let is_payload = match subject.aspect {
            // The record with the announcements of a transaction has a reserved key.
            Aspect::String => !Subject::is_reserved(subject.key),
            Aspect::Element(..) => subject.stream_part() != Some(StreamPart::Run),
            Aspect::Ttl | Aspect::RangeTombstone | Aspect::Increments(..) => false,
        };
        if is_payload {
            change.value = Arc::default();
        }
        if let Aspect::Element(of @ (Hash | Set | SortedSet), name) = subject.aspect
            && name.len() > KEPT_NAME_BYTES
        {
            let record = PartKey::element(of, subject.key, &name[..KEPT_NAME_BYTES]).to_bytes();
            change.key = record.into();
        }
    }

    /// Merges concurrent values of a collection's record, the newest last. `None` for a string,
    /// about which the table's policy decides.
    pub fn merge<'v>(
        record: &[u8],
        values: impl ExactSizeIterator<Item = &'v [u8]>,
    ) -> Option<MergedSiblings> {
        Some(PartKey::parse(record)?.role.merge(values))
    }
}
