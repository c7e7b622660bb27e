//! Tells what a stored record means, for code that must not know the encoding.
//!
//! Watchers and keyspace notifications get changes of raw records. [`Subject::of`] turns a record's
//! key into terms that a user knows. For example, the record that `HSET h f 1` writes has the key
//! `h` and the aspect "element `f` of a hash".

use crate::encoding::stream::{Run, Section};
use crate::encoding::{
    CollectionType, CounterShard, ListPosition, MergedSiblings, RecordRole, StreamId, Subkey,
    TtlRecord,
};
use crate::time::moment;
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_core::KeyChange;

/// Bytes of an element's name that [`Subject::strip_payload`] keeps.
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
    /// A range tombstone, which deletes an entire large collection. The node frees the deleted
    /// elements later, and then reports each of them to watchers as hidden.
    RangeTombstone,
    /// The element with this name.
    Element(CollectionType, &'a [u8]),
    /// One writer's increments of the element with this name, or of a counter.
    Increments(CollectionType, &'a [u8]),
}

/// A record of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamRecord<'a> {
    /// An entry, which [`StreamEntry::of`](crate::StreamEntry::of) reads.
    Entry(StreamId),
    /// The bookkeeping record of one writer of the stream: the ids and the count of the entries
    /// that it has added. Written with each entry, and when the stream's ids change.
    Run,
    /// The group with this name. Written when it is created or moved.
    Group(&'a [u8]),
    /// A consumer of the group with this name. Written when it is created, and when it reads.
    Consumer(&'a [u8]),
    /// A consumer group's read position in the entries of one writer, or one of the group's pending
    /// entries.
    Delivery,
}

impl<'a> Subject<'a> {
    /// Returns the subject of the record with this key.
    #[inline]
    pub fn of(record: &'a [u8]) -> Subject<'a> {
        let Some(subkey) = Subkey::parse(record) else {
            return Subject { key: record, aspect: Aspect::String };
        };
        let aspect = match subkey.role {
            RecordRole::Ttl => Aspect::Ttl,
            RecordRole::RangeTombstone => Aspect::RangeTombstone,
            RecordRole::Element(CollectionType::Counter) => {
                Aspect::Increments(CollectionType::Counter, &[])
            }
            RecordRole::Element(of) => Aspect::Element(of, subkey.name),
            RecordRole::Increments(of) => Aspect::Increments(of, subkey.element_name()),
        };
        Subject { key: subkey.key, aspect }
    }

    /// Returns true if a table with collections refuses this key to its clients.
    pub fn is_reserved(key: &[u8]) -> bool {
        key.starts_with(&crate::encoding::RESERVED_PREFIX)
    }

    /// Returns the user's key, if writing `value` to `record` is an *arrival*: the key gains a
    /// string, an element, an increment or an expiry. Arrivals break a `WATCH`, and wake blocked
    /// clients.
    ///
    /// Removals, the compaction of counter shards, and changes of a stream's groups are no
    /// arrivals.
    #[inline(always)]
    pub fn arrival(record: &'a [u8], value: &[u8]) -> Option<&'a [u8]> {
        use CollectionType::{Hash, List, Set, SortedSet};
        match Subkey::parse(record) {
            None => Some(record),
            // The fast path: a write of such an element is an arrival, whatever its value.
            Some(Subkey {
                role: RecordRole::Element(Hash | SortedSet | Set | List), key, ..
            }) => Some(key),
            Some(subkey) if subkey.role.is_shard() => {
                CounterShard::has_increments(value).then_some(subkey.key)
            }
            Some(subkey) => Subject::of(record).gains(value).then_some(subkey.key),
        }
    }

    #[inline(never)]
    fn gains(self, value: &[u8]) -> bool {
        !self.is_removal(value) && !self.is_of_group()
    }

    /// Returns true if the record belongs to a consumer group. A write of such a record does not
    /// count as a change of the stream. Redis does not count it for `WATCH`. And each read of a
    /// consumer would wake the other blocked consumers, for ever.
    #[inline]
    pub(crate) fn is_of_group(self) -> bool {
        !matches!(self.stream_record(), None | Some(StreamRecord::Entry(_) | StreamRecord::Run))
    }

    /// Returns true if this value of the record was written by `XSETID`.
    pub fn sets_last_id(self, value: &[u8]) -> bool {
        self.stream_record() == Some(StreamRecord::Run) && Run::parse(value).is_set
    }

    /// Returns the kind of stream record, or `None` if the record does not belong to a stream.
    #[inline]
    pub fn stream_record(self) -> Option<StreamRecord<'a>> {
        let Aspect::Element(CollectionType::Stream, name) = self.aspect else { return None };
        Some(match name {
            name if Section::Entries.has(name) => StreamRecord::Entry(StreamId::ending(name)),
            name if Section::Runs.has(name) => StreamRecord::Run,
            name if Section::Groups.has(name) => StreamRecord::Group(&name[1..]),
            name if Section::Consumers.has(name) => StreamRecord::Consumer(Section::split(name).0),
            _ => StreamRecord::Delivery,
        })
    }

    /// Returns true if `value` was written by the compaction of counter shards, which combines the
    /// shards of ended processes. Such a write does not change the number that readers see.
    #[inline]
    pub fn is_compaction(self, value: &[u8]) -> bool {
        matches!(self.aspect, Aspect::Increments(..)) && CounterShard::is_frozen(value)
    }

    /// Returns true if the record is a counter shard, and `value` has increments that were not
    /// reset.
    pub fn counts(self, value: &[u8]) -> bool {
        matches!(self.aspect, Aspect::Increments(..)) && !self.is_removal(value)
    }

    /// Returns true if writing this value to the record is really a removal: it cancels the
    /// increments of a counter shard, or it is a range tombstone.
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

    /// Returns the deadline in `value`, in the table's time, if the record is a TTL record.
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

    /// Removes the client's data from a change, so that a backlog of changes takes little memory.
    /// The value goes, and a long field or member name is cut to 64 bytes. Small values that
    /// describe the change stay, such as announcements, increments and expiries.
    pub fn strip_payload(change: &mut KeyChange) {
        use CollectionType::{Hash, Set, SortedSet};
        let subject = Subject::of(&change.key);
        let is_payload = match subject.aspect {
            // Keep the value of the internal record that carries a transaction's keyspace events.
            // It has a reserved key.
            Aspect::String => !Subject::is_reserved(subject.key),
            Aspect::Element(..) => subject.stream_record() != Some(StreamRecord::Run),
            Aspect::Ttl | Aspect::RangeTombstone | Aspect::Increments(..) => false,
        };
        if is_payload {
            change.value = Arc::default();
        }
        if let Aspect::Element(of @ (Hash | Set | SortedSet), name) = subject.aspect
            && name.len() > KEPT_NAME_BYTES
        {
            let record = Subkey::element(of, subject.key, &name[..KEPT_NAME_BYTES]).to_bytes();
            change.key = record.into();
        }
    }

    /// Merges the concurrent `values` of a collection's record, of which the newest comes last.
    /// Returns `None` for a string, whose conflicts the table's policy decides.
    pub fn merge<'v>(
        record: &[u8],
        values: impl ExactSizeIterator<Item = &'v [u8]>,
    ) -> Option<MergedSiblings> {
        Some(Subkey::parse(record)?.role.merge(values))
    }
}
