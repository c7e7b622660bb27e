//! The encoding of the compound fields that several messages have in common: dots, version vectors,
//! sets of dots, versions of records, names and nodes.
//!
//! Each `write_x` has a matching `read_x`. The readers also enforce the limits that the rest of the
//! node relies on. For example, [`read_seq`] refuses a sequence number that could overflow later
//! arithmetic, and [`read_name`] refuses control characters, which could forge a line in a log.
//!
//! The `MIN_…_BYTES` constants are the shortest encodings of list items. They let a decoder refuse
//! an impossible count before it allocates.

use crate::read::{DecodeProblem, DecodeResult, FieldReader};
use crate::write;
use roaring::RoaringBitmap;
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_core::{
    Dot, DotSet, Entry, EntryRef, Incarnation, LATEST_START, Millis, NodeId, NodeInfo,
    OriginalWrite, TableId, Timestamp, VersionVector, WriteMeta,
};

/// Maximum length in bytes of a node name, cluster name or address. These strings appear in logs
/// even before authentication.
pub const MAX_NAME: usize = 512;

/// Largest sequence number of a dot. A process that writes a million records a second reaches it
/// after 70,000 years. The limit is low enough that adding a few sequence numbers cannot overflow.
pub(crate) const MAX_SEQ: u64 = Dot::MAX_SEQ;

/// Maximum number of nodes in a message. The core has a lower limit for the nodes that it learns by
/// gossip.
const MAX_NODES: usize = 4_096;

/// Flag for an entry that has a value, which may be empty. Without this flag, it is a delete.
const HAS_VALUE: u8 = 1;

/// Flag for an entry that has an expiry time.
const EXPIRES: u8 = 2;

/// Flag for an entry that is a *resolution*: a write that replaces siblings by the choice of the
/// conflict policy.
const RESOLUTION: u8 = 4;

/// Flag for an entry that names its owner, because the owner is not the process that wrote it. For
/// example, a leader that executes a request of node B writes a record that belongs to B.
const OWNER: u8 = 16;

/// Flag for an entry that deletes a value or updates its TTL, and that names the *original write*,
/// which created that value.
const ORIGINAL: u8 = 32;

/// Flag for an entry that is followed by its *configuration version*: the number of times that the
/// table had been altered before the write. Most tables are never altered, so version 0 is left
/// out.
const CONFIG_VERSION: u8 = 8;

/// Shortest encoding of a dot: an origin, and a number of one byte.
pub(crate) const MIN_DOT_BYTES: usize = 9;

/// Shortest encoding of an entry: dot, timestamp and flags.
pub(crate) const MIN_ENTRY_BYTES: usize = MIN_DOT_BYTES + 9;

/// Shortest encoding of a set of dots: its count.
pub(crate) const MIN_SET_BYTES: usize = 8;

/// Flags of a node. `LEFT`: the node has left the cluster. `FORGOTTEN`: the flags are followed by
/// the number of times that the node was *forgotten*, which means that the others stopped waiting
/// for it, usually after it had been down for an hour.
const LEFT: u8 = 1;
const FORGOTTEN: u8 = 2;
const MAX_FORGOTTEN: u64 = u32::MAX as u64;

/// Shortest encoding of a node: an empty name and address, the start time, the flags, and an empty
/// list of links with its version number.
const MIN_NODE_BYTES: usize = 13;

pub(crate) fn read_table(reader: &mut FieldReader<'_>) -> DecodeResult<TableId> {
    reader.u64("table").map(TableId)
}

/// Reads the name of a table, and validates it with `is_name`. Without that check, a peer could
/// forge a name that equals the *full name* of another table, which also says how often a table of
/// that name was dropped.
pub(crate) fn read_table_name(
    reader: &mut FieldReader<'_>,
    is_name: impl Fn(&str) -> bool,
) -> DecodeResult<String> {
    let name = reader.short_string("name", MAX_NAME)?;
    if is_name(&name) { Ok(name) } else { Err(reader.error("name", DecodeProblem::TableName)) }
}

pub(crate) fn read_seq(reader: &mut FieldReader<'_>, field: &'static str) -> DecodeResult<u64> {
    match reader.varint(field)? {
        seq @ ..=MAX_SEQ => Ok(seq),
        seq => Err(reader.error(field, DecodeProblem::Implausible(seq))),
    }
}

/// Reads the start time of a process. Of two processes with the same node name, the one that
/// started later counts as the current one. So an implausibly late time is refused: no future
/// process of that node could replace this one.
pub(crate) fn read_start(reader: &mut FieldReader<'_>, field: &'static str) -> DecodeResult<u64> {
    match reader.u64(field)? {
        started @ ..=LATEST_START => Ok(started),
        started => Err(reader.error(field, DecodeProblem::Implausible(started))),
    }
}

/// Returns the flags of an entry, except [`CONFIG_VERSION`].
#[inline]
fn flags_of(entry: &EntryRef<'_>) -> u8 {
    let has_value = u8::from(entry.value.is_some()) * HAS_VALUE;
    let expires = u8::from(entry.expires.is_some()) * EXPIRES;
    let is_resolution = u8::from(entry.meta.is_resolution) * RESOLUTION;
    let owner = u8::from(entry.meta.owner.is_some()) * OWNER;
    let original = u8::from(entry.meta.original.is_some()) * ORIGINAL;
    has_value | expires | is_resolution | owner | original
}

pub(crate) fn write_original(out: &mut Vec<u8>, original: OriginalWrite) {
    write::u64(out, original.timestamp.0);
    write::u64(out, original.origin.0);
}

pub(crate) fn read_original(
    reader: &mut FieldReader<'_>,
    field: &'static str,
) -> DecodeResult<OriginalWrite> {
    Ok(OriginalWrite {
        timestamp: Timestamp(reader.u64(field)?),
        origin: Incarnation(reader.u64(field)?),
    })
}

pub(crate) fn write_dot(out: &mut Vec<u8>, dot: Dot) {
    write::u64(out, dot.origin.0);
    write::varint(out, dot.seq);
}

pub(crate) fn read_dot(reader: &mut FieldReader<'_>, field: &'static str) -> DecodeResult<Dot> {
    Ok(Dot { origin: Incarnation(reader.u64(field)?), seq: read_seq(reader, field)? })
}

pub(crate) fn write_dots(out: &mut Vec<u8>, dots: &[Dot]) {
    write::list(out, dots, |out, dot| write_dot(out, *dot));
}

pub(crate) fn read_dots(
    reader: &mut FieldReader<'_>,
    field: &'static str,
) -> DecodeResult<Vec<Dot>> {
    reader.list(field, MIN_DOT_BYTES, |reader| read_dot(reader, field))
}

pub(crate) fn write_vector(out: &mut Vec<u8>, vector: &VersionVector) {
    write::count(out, vector.len());
    for (origin, seq) in vector.iter() {
        write_dot(out, Dot { origin, seq });
    }
}

pub(crate) fn read_vector(
    reader: &mut FieldReader<'_>,
    field: &'static str,
) -> DecodeResult<VersionVector> {
    // A version vector leaves out the origins without writes, so a zero is never sent.
    let map = read_map(reader, field, MIN_DOT_BYTES, |reader| match read_seq(reader, field)? {
        0 => Err(reader.unknown(field, 0_u8)),
        seq => Ok(seq),
    })?;
    Ok(map.into_iter().collect())
}

/// Writes a flag, and the value if there is one.
pub(crate) fn write_option<T>(
    out: &mut Vec<u8>,
    option: Option<T>,
    write_value: impl Fn(&mut Vec<u8>, T),
) {
    write::flag(out, option.is_some());
    if let Some(value) = option {
        write_value(out, value);
    }
}

pub(crate) fn read_option<'a, T>(
    reader: &mut FieldReader<'a>,
    field: &'static str,
    read_value: impl Fn(&mut FieldReader<'a>) -> DecodeResult<T>,
) -> DecodeResult<Option<T>> {
    if reader.flag(field)? { read_value(reader).map(Some) } else { Ok(None) }
}

/// Writes a map from origins to values.
pub(crate) fn write_map<T>(
    out: &mut Vec<u8>,
    map: &BTreeMap<Incarnation, T>,
    write_value: impl Fn(&mut Vec<u8>, &T),
) {
    write::count(out, map.len());
    for (origin, value) in map {
        write::u64(out, origin.0);
        write_value(out, value);
    }
}

/// Reads a map from origins to values. The origins must be in ascending order, so that none occurs
/// twice.
pub(crate) fn read_map<'a, T>(
    reader: &mut FieldReader<'a>,
    field: &'static str,
    min_item_bytes: usize,
    read_value: impl Fn(&mut FieldReader<'a>) -> DecodeResult<T>,
) -> DecodeResult<BTreeMap<Incarnation, T>> {
    let mut map = BTreeMap::new();
    for _ in 0..reader.count(field, min_item_bytes)? {
        let origin = Incarnation(reader.u64(field)?);
        // A fixed order gives each map one encoding.
        if map.last_key_value().is_some_and(|(last, _)| *last >= origin) {
            return Err(reader.error(field, DecodeProblem::Order));
        }
        map.insert(origin, read_value(reader)?);
    }
    Ok(map)
}

/// Writes a set of sequence numbers in the portable format of Roaring treemaps. Most sets are long
/// runs with a few holes, and are encoded as runs. Their size then depends on the number of holes,
/// not of dots.
pub(crate) fn write_set(out: &mut Vec<u8>, set: &DotSet) {
    // Clone the set, because run-length optimisation modifies it.
    let mut set = set.clone();
    set.optimize();
    // Skip empty bitmaps: they carry no information, and the decoder rejects them.
    let parts = || set.bitmaps().filter(|(_, bitmap)| !bitmap.is_empty());
    out.reserve(set.serialized_size());
    write::u64(out, parts().count() as u64);
    for (high, bitmap) in parts() {
        write::u32(out, high);
        bitmap.serialize_into(&mut *out).expect("writing to memory does not fail");
    }
}

/// Reads a set in the portable format of Roaring treemaps.
///
/// A treemap is a list of 32-bit bitmaps. The library's own decoder accepts duplicate, unsorted or
/// empty ones. So this function reads the list itself, and uses the library only for each bitmap.
pub(crate) fn read_set(reader: &mut FieldReader<'_>, field: &'static str) -> DecodeResult<DotSet> {
    let count = reader.u64(field)?;
    let mut parts: Vec<(u32, RoaringBitmap)> = Vec::new();
    // A forged count does no harm: the loop fails when the bytes run out.
    for _ in 0..count {
        let high = reader.u32(field)?;
        if parts.last().is_some_and(|(last, _)| *last >= high) {
            return Err(reader.error(field, DecodeProblem::Order));
        }
        // Use the library's validating decoder, because a peer may send anything.
        match reader.through(|rest| RoaringBitmap::deserialize_from(rest)) {
            Ok(bitmap) if !bitmap.is_empty() => parts.push((high, bitmap)),
            _ => return Err(reader.error(field, DecodeProblem::Set)),
        }
    }
    Ok(DotSet::from_bitmaps(parts))
}

pub(crate) fn write_entry(out: &mut Vec<u8>, entry: &Entry) {
    write_dot(out, entry.dot);
    write::u64(out, entry.timestamp.0);
    let config_version = entry.meta.config_version;
    let altered = u8::from(config_version > 0) * CONFIG_VERSION;
    out.push(flags_of(&entry.as_ref()) | altered);
    if config_version > 0 {
        out.push(config_version);
    }
    if let Some(owner) = entry.meta.owner {
        write::u64(out, owner.0);
    }
    if let Some(original) = entry.meta.original {
        write_original(out, original);
    }
    if let Some(expires) = entry.expires {
        write::varint(out, expires.0);
    }
    // Unlike in an op, the value needs a length: other entries follow.
    if let Some(value) = &entry.value {
        write::bytes(out, value);
    }
}

pub(crate) fn read_entry(reader: &mut FieldReader<'_>) -> DecodeResult<Entry> {
    let dot = read_dot(reader, "entry's dot")?;
    let timestamp = Timestamp(reader.u64("entry's timestamp")?);
    let flags = reader.u8("entry's flags")?;
    // An unknown flag may announce a field, and all that follows would be misread.
    if flags & !(HAS_VALUE | EXPIRES | RESOLUTION | CONFIG_VERSION | OWNER | ORIGINAL) != 0 {
        return Err(reader.unknown("entry's flags", flags));
    }
    let config_version = match flags & CONFIG_VERSION {
        0 => 0,
        _ => match reader.u8("entry's config version")? {
            // The flag is only set for versions above 0, so that every entry has a single encoding.
            0 => return Err(reader.unknown("entry's config version", 0_u8)),
            config_version => config_version,
        },
    };
    let owner = match flags & OWNER {
        0 => None,
        _ => Some(Incarnation(reader.u64("entry's owner")?)),
    };
    let original = match flags & ORIGINAL {
        0 => None,
        _ => Some(read_original(reader, "entry's original")?),
    };
    let expires = match flags & EXPIRES {
        0 => None,
        _ => Some(Millis(reader.varint("entry's expires")?)),
    };
    let value = match flags & HAS_VALUE {
        0 => None,
        _ => Some(Arc::from(reader.bytes("entry's value")?)),
    };
    let meta =
        WriteMeta { config_version, is_resolution: flags & RESOLUTION != 0, owner, original };
    Ok(Entry { dot, timestamp, meta, expires, value })
}

fn write_node(out: &mut Vec<u8>, node: &NodeInfo) {
    write_node_id(out, &node.id);
    write::string(out, &node.address);
    let left = if node.left { LEFT } else { 0 };
    // Most nodes were never forgotten (given up after a long absence), so a count of 0 is left out.
    let forgotten = if node.forgotten > 0 { FORGOTTEN } else { 0 };
    out.push(left | forgotten);
    if node.forgotten > 0 {
        write::varint(out, node.forgotten.into());
    }
    write::varint(out, node.links_version);
    write::list(out, &node.linked_to, |out, linked| write::u64(out, linked.0));
}

/// Reads a name or an address, which must have at most [`MAX_NAME`] bytes and no control
/// characters.
pub(crate) fn read_name(reader: &mut FieldReader<'_>, field: &'static str) -> DecodeResult<String> {
    let name = reader.short_string(field, MAX_NAME)?;
    if name.chars().any(char::is_control) {
        return Err(reader.error(field, DecodeProblem::Control));
    }
    Ok(name)
}

pub(crate) fn write_names(out: &mut Vec<u8>, names: &[String]) {
    write::list(out, names, |out, name| write::string(out, name));
}

fn read_node(reader: &mut FieldReader<'_>) -> DecodeResult<NodeInfo> {
    let name = read_name(reader, "node's name")?;
    let id = NodeId { name, started: read_start(reader, "node's start")? };
    let address = read_name(reader, "node's address")?;
    let flags = reader.u8("node's flags")?;
    if flags & !(LEFT | FORGOTTEN) != 0 {
        return Err(reader.unknown("node's flags", flags));
    }
    let forgotten = match flags & FORGOTTEN {
        0 => 0,
        // A count of 0 is encoded by omitting the flag, so an explicit 0 is invalid.
        _ => match reader.varint("node's forgotten")? {
            number @ 1..=MAX_FORGOTTEN => number as u32,
            other => return Err(reader.unknown("node's forgotten", other)),
        },
    };
    // Struct fields are evaluated in source order, and the encoding has the version before the
    // links.
    Ok(NodeInfo {
        id,
        address,
        left: flags & LEFT != 0,
        forgotten,
        links_version: reader.varint("node's links version")?,
        linked_to: reader
            .list("node's links", 8, |reader| reader.u64("node's links").map(Incarnation))?,
    })
}

pub(crate) fn write_nodes(out: &mut Vec<u8>, nodes: &[NodeInfo]) {
    write::list(out, nodes, write_node);
}

pub(crate) fn read_nodes(reader: &mut FieldReader<'_>) -> DecodeResult<Vec<NodeInfo>> {
    let nodes = reader.list("nodes", MIN_NODE_BYTES, read_node)?;
    reader.check_count("nodes", nodes.len(), MAX_NODES).map(|()| nodes)
}

pub(crate) fn write_node_id(out: &mut Vec<u8>, node: &NodeId) {
    write::string(out, &node.name);
    write::u64(out, node.started);
}

#[cfg(test)]
mod tests {
    use super::{FieldReader, read_node, write_node};
    use tombolo_core::{NodeId, NodeInfo};

    #[test]
    fn a_node_that_was_never_forgotten_has_one_encoding() {
        let id = NodeId { name: "n".to_owned(), started: 1 };
        let node = NodeInfo {
            id,
            address: "a".to_owned(),
            left: false,
            forgotten: 77,
            linked_to: Vec::new(),
            links_version: 1,
        };
        let mut bytes = Vec::new();
        write_node(&mut bytes, &node);
        let read = |bytes: &[u8]| read_node(&mut FieldReader::new("test", bytes));
        assert_eq!(read(&bytes).unwrap(), node);
        let number = bytes.iter().position(|byte| *byte == 77).unwrap();
        bytes[number] = 0;
        assert!(read(&bytes).is_err());
    }
}
