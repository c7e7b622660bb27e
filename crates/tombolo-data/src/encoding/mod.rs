//! How a collection is laid out as records. Only this crate and the store know this layout.
//!
//! If a hash were one record, one of two concurrent `HSET`s would be lost, and each would send the
//! entire hash. So every element is a record of its own, which the core replicates like a string.
//! The key of such a record is a [`Subkey`]:
//!
//! ```text
//! FF 54 FF | role | length of the key | key of the collection | name
//! ```
//!
//! For example, after `HSET h f 1`, `HINCRBY h f 2` and `EXPIRE h 60`, the hash has three records:
//!
//! | [role](RecordRole) | name | value |
//! |---|---|---|
//! | element of a hash | `f` | the field's position, and `1` |
//! | increments in a hash | `f` and a shard id | a [`CounterShard`] with the total 2 |
//! | TTL | empty | a [`TtlRecord`] |
//!
//! The merge rules follow from this layout. A delete removes only the records that it has seen, so
//! a concurrently added element survives. [`RecordRole::merge`] decides between concurrent values
//! of one record.
//!
//! Invariant: what readers see is a pure function of the records and the time. So nodes with the
//! same records show the same collection.

pub(crate) mod bytes;
pub mod composite;
mod counter_shard;
mod list_position;
mod range_tombstone;
pub(crate) mod stream;
mod ttl_record;

pub use bytes::{Bytes, as_integer, at_distance, distance, take_number, try_take_number};
pub use composite::{BagFormat, SecondKey};
pub use counter_shard::{CounterShard, CounterTotal, Decimal, SHARD_ID_BYTES};
pub use list_position::ListPosition;
pub use range_tombstone::{OriginTally, TallySavepoint, TombstoneRange};
pub use stream::{RunExtents, STREAM_ENTRY, StreamId, stream_index_key};
pub use ttl_record::TtlRecord;

use tombolo_core::RecordKey;
use xxhash_rust::xxh3::xxh3_64;

/// The key prefix of every record that belongs to a collection. No UTF-8 text begins with this
/// prefix.
pub const RESERVED_PREFIX: [u8; 3] = [0xff, b'T', 0xff];

/// Keys of this length or more store their length in four extra bytes.
const LONG_KEY: u8 = u8::MAX;

/// The type of a collection. After a partition, a key may have elements of several types. Readers
/// then see the type that comes first here.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CollectionType {
    /// The increments of a counter. The counter's base value is a string under the same key.
    Counter,
    /// Fields with a value each.
    Hash,
    /// Members with a score each.
    SortedSet,
    /// Members without values.
    Set,
    /// Elements in an order that their writers chose.
    List,
    /// Entries in the order of their ids, and consumer groups.
    Stream,
}

impl CollectionType {
    /// Returns the number by which the store's pages sort the element `name`. Elements with the
    /// same number are sorted by name. The number is a hash of the name, except in lists, streams
    /// and counters, whose names are already in the right order: there it is 0.
    #[inline]
    pub fn page_order(self, name: &[u8]) -> u64 {
        use CollectionType::{Hash, Set, SortedSet};
        if matches!(self, Hash | Set | SortedSet) { xxh3_64(name) } else { 0 }
    }

    /// Returns true if the elements of this type have *positions*.
    ///
    /// Redis lists a small hash or set in the order of insertion. To match that, the value of each
    /// element's record begins with a position, usually in one byte. A new element gets the next
    /// position, and later writes keep it. So the order is replicated with the records, and is the
    /// same on every node.
    #[inline]
    pub fn has_positions(self) -> bool {
        matches!(self, CollectionType::Hash | CollectionType::Set)
    }

    /// Encodes the position and the value of an element as the value of its record.
    #[inline]
    pub fn stored(self, position: u64, value: &[u8]) -> Bytes<'_> {
        if !self.has_positions() {
            return value.into();
        }
        match position {
            0 if value.is_empty() => [0].as_slice().into(),
            ..0x80 => Bytes::joined(&[position as u8], value),
            _ => Bytes::joined(&Bytes::of_numbers([position]), value),
        }
    }

    /// Splits the value of an element's record into the element's position and its value.
    #[inline(always)]
    pub fn split(self, stored: &[u8]) -> (u64, &[u8]) {
        if !self.has_positions() {
            return (0, stored);
        }
        match stored {
            [position @ ..0x80, value @ ..] => (u64::from(*position), value),
            _ => split_long_position(stored),
        }
    }
}

#[inline(never)]
fn split_long_position(stored: &[u8]) -> (u64, &[u8]) {
    postcard::take_from_bytes(stored).unwrap_or((0, stored))
}

/// Role of a record in its collection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum RecordRole {
    /// The [`TtlRecord`], which says when the entire collection expires.
    Ttl,
    /// A range tombstone, which deletes all elements of a large collection with one write. The
    /// record's name is its [`TombstoneRange`].
    RangeTombstone,
    /// An element of the collection.
    Element(CollectionType),
    /// A [`CounterShard`] of a hash field or a score. The record's name is the element's name plus
    /// [`SHARD_ID_BYTES`] more bytes. The shards of a top-level counter are elements of the type
    /// [`CollectionType::Counter`] instead.
    Increments(CollectionType),
}

impl RecordRole {
    /// All roles.
    pub const ALL: [RecordRole; 10] = [
        RecordRole::Ttl,
        RecordRole::RangeTombstone,
        RecordRole::Element(CollectionType::Counter),
        RecordRole::Element(CollectionType::Hash),
        RecordRole::Element(CollectionType::SortedSet),
        RecordRole::Element(CollectionType::Set),
        RecordRole::Element(CollectionType::List),
        RecordRole::Element(CollectionType::Stream),
        RecordRole::Increments(CollectionType::Hash),
        RecordRole::Increments(CollectionType::SortedSet),
    ];

    /// Returns the type of the collection, or `None` for a TTL record or a range tombstone.
    #[inline]
    pub fn of(self) -> Option<CollectionType> {
        match self {
            RecordRole::Ttl | RecordRole::RangeTombstone => None,
            RecordRole::Element(of) | RecordRole::Increments(of) => Some(of),
        }
    }

    /// Returns true if the record holds a [`CounterShard`].
    #[inline]
    pub fn is_shard(self) -> bool {
        matches!(self, RecordRole::Increments(_) | RecordRole::Element(CollectionType::Counter))
    }

    /// Merges the concurrent `values` of one record. There must be at least one, and the newest
    /// must come last.
    ///
    /// Counter shards are [merged](CounterShard::merge), the greatest TTL record wins, and for all
    /// other records the newest value wins.
    pub fn merge<'v>(self, values: impl ExactSizeIterator<Item = &'v [u8]>) -> MergedSiblings {
        let newest = values.len().saturating_sub(1);
        if self.is_shard() {
            let shards: Vec<CounterShard> = values.filter_map(CounterShard::parse).collect();
            let merged = shards.iter().copied().reduce(CounterShard::merge).unwrap_or_default();
            // Keep the newest sibling if it already equals the merged shard. A new value would be a
            // new write: a concurrent delete would not remove it, and its timestamp could be after
            // the deadline of its collection.
            if shards.get(newest) == Some(&merged) {
                return MergedSiblings::Keep(newest);
            }
            return MergedSiblings::Value(merged.to_bytes().to_vec());
        }
        if self == RecordRole::Ttl {
            let latest = values.enumerate().max_by_key(|(_, value)| TtlRecord::parse(value));
            return MergedSiblings::Keep(latest.map_or(newest, |(at, _)| at));
        }
        MergedSiblings::Keep(newest)
    }

    /// The byte that stands for the role in the keys of records. It never changes.
    const fn tag(self) -> u8 {
        const fn number(of: CollectionType) -> u8 {
            match of {
                CollectionType::Hash => 1,
                CollectionType::SortedSet => 2,
                CollectionType::Set => 3,
                CollectionType::List => 4,
                CollectionType::Counter => 5,
                CollectionType::Stream => 7,
            }
        }
        match self {
            RecordRole::Ttl => 0,
            RecordRole::RangeTombstone => 6,
            RecordRole::Element(of) => number(of),
            RecordRole::Increments(of) => 16 + number(of),
        }
    }
}

/// Maps a tag back to its role.
const ROLE_BY_TAG: [Option<RecordRole>; 32] = {
    let mut roles = [None; 32];
    let mut at = 0;
    while at < RecordRole::ALL.len() {
        roles[RecordRole::ALL[at].tag() as usize] = Some(RecordRole::ALL[at]);
        at += 1;
    }
    roles
};

/// The result of merging the concurrent values of one record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MergedSiblings {
    /// The sibling with this index wins.
    Keep(usize),
    /// A merged value, which replaces all siblings.
    Value(Vec<u8>),
}

/// The parsed key of a record that belongs to a collection: the collection's key, plus the record's
/// role and name. For example, the field `f` of the hash `h` has the subkey (`h`, element of a
/// hash, `f`). The [module](self) shows the encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subkey<'a> {
    /// The role of the record in its collection.
    pub role: RecordRole,
    /// The key of the collection, as users know it.
    pub key: &'a [u8],
    /// The name of the record within the collection, such as a hash field, a set member or a
    /// [`ListPosition`]. It is empty for a TTL record.
    pub name: &'a [u8],
}

impl<'a> Subkey<'a> {
    /// Builds the key of an element's record.
    #[inline]
    pub fn element(of: CollectionType, key: &'a [u8], name: &'a [u8]) -> Subkey<'a> {
        Subkey { role: RecordRole::Element(of), key, name }
    }

    /// The key of a record with increments of an element.
    pub fn increments(of: CollectionType, key: &'a [u8], name: &'a [u8]) -> Subkey<'a> {
        Subkey { role: RecordRole::Increments(of), key, name }
    }

    /// Returns the key of a collection's TTL record.
    #[inline]
    pub fn ttl(key: &'a [u8]) -> Subkey<'a> {
        Subkey { role: RecordRole::Ttl, key, name: &[] }
    }

    /// The name of the element that the record belongs to. One element may have several records.
    pub fn element_name(self) -> &'a [u8] {
        match self.role {
            RecordRole::Increments(_) => {
                &self.name[..self.name.len().saturating_sub(SHARD_ID_BYTES)]
            }
            _ => self.name,
        }
    }

    /// Returns true if this record is a counter shard, and `value` cancels all its increments.
    #[inline]
    pub fn is_reset(self, value: &[u8]) -> bool {
        self.role.is_shard() && CounterShard::is_reset(value)
    }

    /// Returns true if this record is a counter shard, and `value` marks the shard as final
    /// (*frozen*). Compaction does that to the shards of processes that have ended.
    pub fn is_frozen(self, value: &[u8]) -> bool {
        self.role.is_shard() && CounterShard::is_frozen(value)
    }

    /// Parses the key of a record. Returns `None` if the record belongs to no collection.
    #[inline]
    pub fn parse(record: &'a [u8]) -> Option<Subkey<'a>> {
        let (tag, rest) = record.strip_prefix(&RESERVED_PREFIX)?.split_first()?;
        let role = (*ROLE_BY_TAG.get(usize::from(*tag))?)?;
        let (short, rest) = rest.split_first()?;
        let (length, rest) = match *short {
            LONG_KEY => {
                let (long, rest) = rest.split_first_chunk()?;
                // Refuse the long form for a short key. Otherwise two different record keys would
                // map to the same row in the store.
                let length =
                    Some(u32::from_be_bytes(*long)).filter(|it| *it >= u32::from(LONG_KEY))?;
                (length as usize, rest)
            }
            short => (usize::from(short), rest),
        };
        let (key, name) = rest.split_at_checked(length)?;
        (role != RecordRole::Ttl || name.is_empty()).then_some(Subkey { role, key, name })
    }

    /// Encodes the key of the record.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_length());
        self.encode(&mut bytes);
        bytes
    }

    /// Returns the length of the record's key.
    #[inline]
    pub(crate) fn encoded_length(self) -> usize {
        let of_length = if self.key.len() < usize::from(LONG_KEY) { 1 } else { 5 };
        RESERVED_PREFIX.len() + 1 + of_length + self.key.len() + self.name.len()
    }

    /// Replaces the content of `bytes` by the key of the record.
    #[inline]
    pub fn encode(self, bytes: &mut Vec<u8>) {
        let Subkey { role, key, name } = self;
        bytes.clear();
        let [first, second, third] = RESERVED_PREFIX;
        let length = u8::try_from(key.len()).unwrap_or(LONG_KEY);
        bytes.reserve(self.encoded_length());
        bytes.extend_from_slice(&[first, second, third, role.tag(), length]);
        if length == LONG_KEY {
            bytes.extend_from_slice(&(key.len() as u32).to_be_bytes());
        }
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(name);
    }

    /// Parses any record key into the form in which the core passes it to the store.
    #[inline]
    pub fn locate(encoded: &'a [u8]) -> RecordKey<'a> {
        Subkey::parse(encoded)
            .map_or(RecordKey::string(encoded), |subkey| subkey.with_encoded(encoded))
    }

    /// Encodes the key into `buffer`, and returns it in the form that the core takes.
    #[inline]
    pub fn to_record(self, buffer: &'a mut Vec<u8>) -> RecordKey<'a> {
        self.encode(buffer);
        self.with_encoded(buffer)
    }

    /// The inverse of [`Subkey::to_record`]. Returns `None` if `record` is the key of a string.
    #[inline]
    pub fn of_record(record: &RecordKey<'a>) -> Option<Subkey<'a>> {
        let (tag, name) = record.subkey?;
        let role = ROLE_BY_TAG[usize::from(tag)].expect("the tag was made from a role");
        Some(Subkey { role, key: record.key, name })
    }

    #[inline]
    fn with_encoded(self, encoded: &'a [u8]) -> RecordKey<'a> {
        RecordKey { encoded, key: self.key, subkey: Some((self.role.tag(), self.name)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_they_are_written() {
        for length in [0, 1, 254, 255, 256, 70_000] {
            let key = vec![7; length];
            for role in RecordRole::ALL {
                let name = if role == RecordRole::Ttl { &[] } else { &b"name"[..] };
                let subkey = Subkey { role, key: &key, name };
                assert_eq!(Subkey::parse(&subkey.to_bytes()), Some(subkey));
            }
        }
    }

    #[test]
    fn a_record_has_only_one_key() {
        let ttl_record = Subkey::ttl(b"k").to_bytes();
        assert_eq!(Subkey::parse(&[&ttl_record[..], b"name"].concat()), None);
        assert_eq!(
            Subkey::parse(&[&ttl_record[..4], &[LONG_KEY, 0, 0, 0, 1, b'k']].concat()),
            None
        );
    }

    #[test]
    fn concurrent_versions_of_a_shard_are_merged() {
        let one = CounterTotal::from(1);
        let seen = CounterShard::default().increased(one, 1, 3);
        // One node increments, while another node sets the counter.
        let counted = seen.increased(one, 2, 3);
        for values in [[counted, seen.reset()], [seen.reset(), counted]] {
            let values = values.map(CounterShard::to_bytes);
            let merged =
                RecordRole::Element(CollectionType::Counter).merge(values.iter().map(|v| &v[..]));
            let MergedSiblings::Value(merged) = merged else {
                panic!("neither of them counts all")
            };
            assert_eq!(CounterShard::parse(&merged).and_then(CounterShard::total), Some(one));
        }
    }

    #[test]
    fn other_keys_belong_to_no_collection() {
        let element = Subkey::element(CollectionType::Hash, b"key", b"").to_bytes();
        for end in 0..element.len() {
            assert_eq!(Subkey::parse(&element[..end]), None);
        }
        assert_eq!(Subkey::parse(b"key"), None);
        assert_eq!(Subkey::parse(b"\xffT\xff\x63\0"), None);
    }
}
