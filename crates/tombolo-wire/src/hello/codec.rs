//! Encoding of the handshake.
//!
//! Three things have the same position in every version of the protocol, so that different releases
//! can tell each other why they do not link: the magic bytes, the version after the kind of a hello
//! and a welcome, and the refusal because of the version.

use super::{
    ConnectionKind, Handshake, Hello, MAGIC, MAX_ACCEPTED, Refusal, Welcome, check_protocol,
};
use crate::frame::{MAX_HELLO_FRAME, framed, split_frame};
use crate::parts::{read_name, read_nodes, read_start, write_names, write_node_id, write_nodes};
use crate::read::{DecodeResult, FieldReader};
use crate::write::{self, Tags};
use std::ops::RangeInclusive;
use tombolo_core::{Millis, NodeId};

// Kinds of frames.
const HELLO: u8 = 32;
const WELCOME: u8 = 33;
const PROVE: u8 = 34;
const ACCEPTED: u8 = 35;
const REFUSE: u8 = 36;
const CONFIRM: u8 = 37;
const SEALED: u8 = 38;

// Tags of the refusal reasons.
const NOT_TOMBOLO: u8 = 1;
const OTHER_PROTOCOL: u8 = 2;
const OTHER_CLUSTER: u8 = 3;
const OTHER_SECRET: u8 = 4;
const NAME_TAKEN: u8 = 5;
const SUPERSEDED: u8 = 6;
const CLOCK_DRIFT: u8 = 7;
const ONE_SELF: u8 = 8;
const CUT: u8 = 9;
const ALREADY_LINKED: u8 = 10;
const TOO_LARGE: u8 = 11;
const GARBLED: u8 = 12;
const DAMAGED: u8 = 13;
const NO_CERTIFICATE: u8 = 15;
const BARRED: u8 = 16;

const CONNECTION_KINDS: Tags<ConnectionKind> =
    &[(1, ConnectionKind::Data), (2, ConnectionKind::Control), (3, ConnectionKind::Topics)];

/// Appends the first message on a connection: the magic bytes and a frame.
pub fn encode_opening(out: &mut Vec<u8>, message: &Handshake) {
    out.extend_from_slice(&MAGIC);
    encode_handshake(out, message);
}

/// Appends a frame with a later message of the handshake.
pub fn encode_handshake(out: &mut Vec<u8>, message: &Handshake) {
    match message {
        Handshake::Hello(hello) => framed(out, HELLO, |out| write_hello(out, hello)),
        Handshake::Welcome(welcome) => framed(out, WELCOME, |out| write_welcome(out, welcome)),
        // Proofs have a fixed length, so only their count is written.
        Handshake::Prove { proofs } => framed(out, PROVE, |out| {
            write::list(out, proofs, |out, proof| out.extend_from_slice(proof));
        }),
        Handshake::Accepted { nodes } => framed(out, ACCEPTED, |out| write_nodes(out, nodes)),
        Handshake::Confirm { nodes } => framed(out, CONFIRM, |out| write_nodes(out, nodes)),
        Handshake::Refuse(refusal) => framed(out, REFUSE, |out| write_refusal(out, refusal)),
        Handshake::Sealed { records } => framed(out, SEALED, |out| out.extend_from_slice(records)),
    }
}

/// Like [`split_frame`], for the first frame on a connection, which follows the magic bytes.
/// Refuses other protocols at their first wrong byte.
pub fn split_opening(buffer: &[u8]) -> Result<Option<(&[u8], usize)>, Refusal> {
    let common = buffer.len().min(MAGIC.len());
    if buffer[..common] != MAGIC[..common] {
        return Err(Refusal::NotTombolo);
    }
    // `split_frame` finds no frame before all magic bytes have arrived, because nothing follows
    // them yet.
    let frame = split_frame(&buffer[common..], MAX_HELLO_FRAME)?;
    Ok(frame.map(|(frame, length)| (frame, MAGIC.len() + length)))
}

/// Decodes a frame of the handshake, beginning with its kind.
///
/// `speaks` has the protocol versions of this node. A hello or a welcome in any other version is
/// refused for that reason, whatever its other content.
pub fn decode_handshake(frame: &[u8], speaks: &RangeInclusive<u16>) -> Result<Handshake, Refusal> {
    let mut reader = FieldReader::new("unknown handshake", frame);
    let message = match reader.u8("kind")? {
        HELLO => Handshake::Hello(read_hello(reader.name_frame("hello"), speaks)?),
        WELCOME => Handshake::Welcome(read_welcome(reader.name_frame("welcome"), speaks)?),
        PROVE => Handshake::Prove {
            proofs: read_short_list(reader.name_frame("prove"), "proofs", |reader| {
                reader.array("proof")
            })?,
        },
        ACCEPTED => Handshake::Accepted { nodes: read_nodes(reader.name_frame("accepted"))? },
        CONFIRM => Handshake::Confirm { nodes: read_nodes(reader.name_frame("confirm"))? },
        REFUSE => Handshake::Refuse(read_refusal(reader.name_frame("refuse"))?),
        // The caller has the key, and decrypts the records.
        SEALED => Handshake::Sealed { records: reader.name_frame("sealed").remainder().to_vec() },
        other => return Err(reader.unknown("kind", other).into()),
    };
    reader.end()?;
    Ok(message)
}

/// Reads the version, which comes first: the remaining fields may differ in another version.
fn read_protocol(
    reader: &mut FieldReader<'_>,
    speaks: &RangeInclusive<u16>,
) -> Result<u16, Refusal> {
    check_protocol(reader.u16("protocol")?, speaks)
}

pub(super) fn write_hello(out: &mut Vec<u8>, hello: &Hello) {
    write::u16(out, hello.protocol);
    write::u16(out, *hello.speaks.start());
    write::u16(out, *hello.speaks.end());
    write_names(out, &hello.clusters);
    write_node_id(out, &hello.id);
    write::string(out, &hello.address);
    write::tag(out, CONNECTION_KINDS, &hello.connection);
    write::u64(out, hello.link);
    out.extend_from_slice(&hello.key);
    write::flag(out, hello.encrypts);
    write::u64(out, hello.clock.0);
    write::bytes(out, &hello.extensions);
}

fn read_hello(
    reader: &mut FieldReader<'_>,
    speaks: &RangeInclusive<u16>,
) -> Result<Hello, Refusal> {
    Ok(Hello {
        protocol: read_protocol(reader, speaks)?,
        speaks: reader.u16("lowest")?..=reader.u16("highest")?,
        clusters: read_names(reader, "clusters")?,
        id: read_id(reader)?,
        address: read_name(reader, "address")?,
        connection: reader.tag("lane", CONNECTION_KINDS)?,
        link: reader.u64("link")?,
        key: reader.array("key")?,
        encrypts: reader.flag("encrypts")?,
        clock: Millis(reader.u64("clock")?),
        extensions: reader.bytes("more")?.to_vec(),
    })
}

pub(super) fn write_welcome(out: &mut Vec<u8>, welcome: &Welcome) {
    write::u16(out, welcome.protocol);
    write::u16(out, *welcome.speaks.start());
    write::u16(out, *welcome.speaks.end());
    write_names(out, &welcome.clusters);
    write_node_id(out, &welcome.id);
    write::string(out, &welcome.address);
    out.extend_from_slice(&welcome.key);
    write::flag(out, welcome.encrypts);
    write::u64(out, welcome.clock.0);
    write::bytes(out, &welcome.extensions);
}

fn read_welcome(
    reader: &mut FieldReader<'_>,
    speaks: &RangeInclusive<u16>,
) -> Result<Welcome, Refusal> {
    Ok(Welcome {
        protocol: read_protocol(reader, speaks)?,
        speaks: reader.u16("lowest")?..=reader.u16("highest")?,
        clusters: read_names(reader, "clusters")?,
        id: read_id(reader)?,
        address: read_name(reader, "address")?,
        key: reader.array("key")?,
        encrypts: reader.flag("encrypts")?,
        clock: Millis(reader.u64("clock")?),
        extensions: reader.bytes("more")?.to_vec(),
    })
}

fn read_id(reader: &mut FieldReader<'_>) -> DecodeResult<NodeId> {
    Ok(NodeId { name: read_name(reader, "name")?, started: read_start(reader, "start")? })
}

fn read_names(reader: &mut FieldReader<'_>, field: &'static str) -> DecodeResult<Vec<String>> {
    read_short_list(reader, field, |reader| read_name(reader, field))
}

/// Reads a list of proofs or cluster names, with at most [`MAX_ACCEPTED`] items.
fn read_short_list<'a, T>(
    reader: &mut FieldReader<'a>,
    field: &'static str,
    item: impl FnMut(&mut FieldReader<'a>) -> DecodeResult<T>,
) -> DecodeResult<Vec<T>> {
    let items = reader.list(field, 1, item)?;
    reader.check_count(field, items.len(), MAX_ACCEPTED).map(|()| items)
}

fn write_refusal(out: &mut Vec<u8>, refusal: &Refusal) {
    match refusal {
        Refusal::NotTombolo => out.push(NOT_TOMBOLO),
        // This layout must be the same in every version, because only nodes of other versions get
        // this refusal.
        Refusal::Protocol { ours, theirs } => {
            out.push(OTHER_PROTOCOL);
            write::u16(out, *ours);
            write::u16(out, *theirs);
        }
        Refusal::Cluster { ours, theirs } => {
            out.push(OTHER_CLUSTER);
            write_names(out, ours);
            write_names(out, theirs);
        }
        Refusal::Secret => out.push(OTHER_SECRET),
        Refusal::Certificate => out.push(NO_CERTIFICATE),
        Refusal::NameTaken { name, started, address, last_seen_millis_ago } => {
            out.push(NAME_TAKEN);
            write::string(out, name);
            write::u64(out, *started);
            write::string(out, address);
            write::u64(out, *last_seen_millis_ago);
        }
        Refusal::Superseded { name, by } => {
            out.push(SUPERSEDED);
            write::string(out, name);
            write::u64(out, *by);
        }
        Refusal::ClockDrift { millis, ahead, max } => {
            out.push(CLOCK_DRIFT);
            write::u64(out, *millis);
            write::flag(out, *ahead);
            write::u64(out, *max);
        }
        Refusal::OneSelf => out.push(ONE_SELF),
        Refusal::Cut => out.push(CUT),
        Refusal::Barred => out.push(BARRED),
        Refusal::AlreadyLinked => out.push(ALREADY_LINKED),
        Refusal::TooLarge { length, limit } => {
            out.push(TOO_LARGE);
            write::u64(out, *length);
            write::u64(out, *limit);
        }
        Refusal::Damaged => out.push(DAMAGED),
        Refusal::Garbled { what } => {
            out.push(GARBLED);
            write::string(out, what);
        }
    }
}

fn read_refusal(reader: &mut FieldReader<'_>) -> DecodeResult<Refusal> {
    Ok(match reader.u8("reason")? {
        NOT_TOMBOLO => Refusal::NotTombolo,
        OTHER_PROTOCOL => {
            Refusal::Protocol { ours: reader.u16("ours")?, theirs: reader.u16("theirs")? }
        }
        OTHER_CLUSTER => Refusal::Cluster {
            ours: read_names(reader, "ours")?,
            theirs: read_names(reader, "theirs")?,
        },
        OTHER_SECRET => Refusal::Secret,
        NO_CERTIFICATE => Refusal::Certificate,
        // The texts of refusals are shown to the operator, so they are validated like names.
        NAME_TAKEN => Refusal::NameTaken {
            name: read_name(reader, "name")?,
            started: reader.u64("start")?,
            address: read_name(reader, "address")?,
            last_seen_millis_ago: reader.u64("heard")?,
        },
        SUPERSEDED => {
            Refusal::Superseded { name: read_name(reader, "name")?, by: reader.u64("by")? }
        }
        CLOCK_DRIFT => Refusal::ClockDrift {
            millis: reader.u64("millis")?,
            ahead: reader.flag("ahead")?,
            max: reader.u64("max")?,
        },
        ONE_SELF => Refusal::OneSelf,
        CUT => Refusal::Cut,
        BARRED => Refusal::Barred,
        ALREADY_LINKED => Refusal::AlreadyLinked,
        TOO_LARGE => {
            Refusal::TooLarge { length: reader.u64("length")?, limit: reader.u64("limit")? }
        }
        DAMAGED => Refusal::Damaged,
        GARBLED => Refusal::Garbled { what: read_name(reader, "what")? },
        other => return Err(reader.unknown("reason", other)),
    })
}
