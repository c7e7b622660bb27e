//! The frames between linked nodes: one decoder for all kinds, and the encoders of the simple ones.
//!
//! [`decode_frame`] dispatches on the first byte of a frame, and returns a [`Frame`]. The frames
//! fall into these groups:
//!
//! - **Ops,** the writes to a table. `ops.rs` encodes them.
//! - **Messages of the replication core** ([`Message`]), such as acknowledgements, and reports of a
//!   node's `seen`. The larger bodies are in `sync.rs`, `leader.rs` and `table_config.rs`.
//! - **Frames about the link:** pings, flow control, and the peer's memory.
//! - **Dumps,** by which a node reads a peer's copy of a table, one part at a time.
//! - **Pub/sub messages,** subscriber counts, and the uses of keys for eviction.
//! - **Raft messages** of the strict tables, whose content is opaque here.
//! - **Releases,** which announce the cluster's protocol version. Every version of the protocol
//!   must be able to read this frame, because it says which version is being written.
//!
//! The numbers of the kinds are part of the protocol, and must not change.

use crate::DecodeError;
use crate::fields::{
    read_name, read_nodes, read_option, read_seq, read_table, read_table_name, read_vector,
    write_nodes, write_option, write_vector,
};
use crate::framing::framed;
use crate::leader::{read_atomic, write_atomic};
use crate::ops::{OPS, OpsFrame, RELAYED_OPS};
use crate::read::{DecodeResult, FieldReader};
use crate::sync::{read_sync_body, write_sync_body};
use crate::table_config::{ConfigLayout, TABLE_CONFIG, read_config_message, write_config_message};
use crate::write::{self, Tags};
use tombolo_core::{Dropped, Incarnation, JoinState, Message, Millis, TableId, is_table_name};

const ATTACH: u8 = 3;
const ACK: u8 = 4;
const SYNC: u8 = 5;
const REPORT: u8 = 6;
const MEMBERSHIP: u8 = 7;
const PING: u8 = 9;
const PONG: u8 = 10;
const MERGE_BLOCKED: u8 = 11;
const ATOMIC: u8 = 13;
const SYNC_PROCESSED: u8 = 16;
const CLOCK_REQUEST: u8 = 17;
const CLOCK: u8 = 18;
const JOIN: u8 = 19;
const DROPPED: u8 = 22;
const BUSY: u8 = 23;
const RELEASED: u8 = 25;
const MEMORY: u8 = 30;
const FUNCTIONS: u8 = 39;
const WITHDRAWN: u8 = 40;

const JOIN_STATES: Tags<JoinState> =
    &[(0, JoinState::Searching), (1, JoinState::Joining), (2, JoinState::Joined)];

/// Shortest encoding of a dropped table: an empty name and a number.
const MIN_DROPPED_BYTES: usize = 2;

const DUMP_REQUEST: u8 = 14;
const DUMP_PART: u8 = 15;

/// Shortest encoding of a [`DumpRecord`]: two lengths and a flag.
const MIN_RECORD_BYTES: usize = 3;

const PUBLISHED: u8 = 20;
const SUBSCRIBERS: u8 = 21;
const KEY_USAGE: u8 = 27;

const RELEASES: u8 = 29;

/// Shortest encoding of one item of [`Releases::processes`]: the process, an empty name of the
/// release, and two protocol versions.
const MIN_RELEASE_BYTES: usize = 13;

const STRICT: u8 = 28;

/// A frame received from a linked peer.
#[derive(Clone, PartialEq, Debug)]
pub enum Frame<'a> {
    /// Writes to a table. Only the frame's header has been read; [`decode_ops`](crate::decode_ops)
    /// validates and decodes the records.
    Ops(OpsFrame<'a>),
    /// A message for the replication core.
    Message(Message),
    /// A ping, to be returned at once as a pong. Measures the round-trip time.
    Ping {
        /// Send time in microseconds, by a clock that only the sender uses.
        sent: u64,
    },
    /// The response to a ping.
    Pong {
        /// The time that the ping contained.
        sent: u64,
    },
    /// A heartbeat from a peer that is working on something large, so that its replies will be
    /// late.
    Busy,
    /// The peer's memory usage, for the status.
    Memory {
        /// Bytes in use.
        used: u64,
        /// The limit in bytes, if there is one.
        limit: Option<u64>,
    },
    /// All tables whose conflict function is available on the peer, so that the peer can resolve
    /// their conflicts. A conflict function is user code that computes one value from siblings.
    /// This list replaces the peer's earlier one.
    Functions(Vec<TableId>),
    /// Flow control of syncs: how much of the sync data from this node the peer has processed. The
    /// frame also shows that the peer is still reading the link's data connection, which carries
    /// ops and syncs.
    SyncProcessed {
        /// Number of bytes since the link came up, including the length of each frame.
        bytes: u64,
    },
    /// The keys that the peer's clients have used lately. Reads are not replicated, so without this
    /// frame, eviction on this node would take those keys for unused.
    KeyUsage {
        /// The table of the keys.
        table: TableId,
        /// The hash of each key, whose lowest four bits are replaced by an LFU counter of its uses.
        uses: Vec<u64>,
    },
    /// A request for a part of this node's copy of a table.
    DumpRequest(DumpRequest),
    /// A part of the peer's copy of a table.
    DumpPart(DumpPart),
    /// A message that was published on the peer, borrowed from the frame.
    Published {
        /// The topic that the message was published to.
        topic: &'a [u8],
        /// The payload of the published message.
        message: &'a [u8],
    },
    /// Number of subscribers on the peer.
    Subscribers(Subscribers<'a>),
    /// A message for the Raft group of the strict tables, borrowed from the frame. This crate does
    /// not decode it.
    Strict(&'a [u8]),
    /// The protocol version in which the peer sends its messages, and the release of Tombolo that
    /// each node runs, as far as the peer knows.
    Releases(Releases),
}

/// Decodes a frame of a linked peer, beginning with its kind.
///
/// # Errors
///
/// [`DecodeError`] if the kind is unknown, a field is invalid, or bytes are left over.
pub fn decode_frame(frame: &[u8]) -> Result<Frame<'_>, DecodeError> {
    if let Some(ops) = OpsFrame::parse(frame)? {
        return Ok(Frame::Ops(ops));
    }
    // Errors name the kind of the frame, which is not known yet. Each match arm sets the name.
    let mut reader = FieldReader::new("unknown kind", frame);
    let kind = reader.u8("kind")?;
    let frame = match kind {
        PING => Frame::Ping { sent: reader.name_frame("ping").u64("sent")? },
        PONG => Frame::Pong { sent: reader.name_frame("pong").u64("sent")? },
        BUSY => Frame::Busy,
        MEMORY => Frame::Memory {
            used: reader.name_frame("memory").u64("used")?,
            limit: Some(reader.u64("limit")?).filter(|limit| *limit != u64::MAX),
        },
        FUNCTIONS => {
            Frame::Functions(reader.name_frame("functions").list("tables", 8, read_table)?)
        }
        SYNC_PROCESSED => {
            Frame::SyncProcessed { bytes: reader.name_frame("sync processed").u64("bytes")? }
        }
        DUMP_REQUEST => read_dump_request(&mut reader)?,
        DUMP_PART => read_dump_part(&mut reader)?,
        STRICT => Frame::Strict(reader.remainder()),
        RELEASES => Frame::Releases(read_releases(&mut reader)?),
        KEY_USAGE => read_key_usage(&mut reader)?,
        PUBLISHED => read_published(&mut reader)?,
        SUBSCRIBERS => read_subscribers(&mut reader)?,
        _ => Frame::Message(read_message(&mut reader, kind)?),
    };
    // Bytes that are left over are an error, so that each message has one encoding.
    reader.end()?;
    Ok(frame)
}

/// Reads a message for the core. The fields of each struct literal are evaluated in source order,
/// so they must be listed in the order of the encoding.
fn read_message(reader: &mut FieldReader<'_>, kind: u8) -> DecodeResult<Message> {
    Ok(match kind {
        TABLE_CONFIG => {
            let (name, config, history) = read_config_message(reader)?;
            Message::TableConfig { name, config, history }
        }
        ATTACH => Message::Attach {
            table: read_table(reader.name_frame("attach"))?,
            seq: read_seq(reader, "seq")?,
        },
        ACK => Message::Ack {
            table: read_table(reader.name_frame("ack"))?,
            seq: read_seq(reader, "seq")?,
        },
        SYNC => Message::Sync {
            table: read_table(reader.name_frame("sync"))?,
            session: reader.varint("session")?,
            body: read_sync_body(reader)?,
        },
        ATOMIC => Message::Atomic {
            table: read_table(reader.name_frame("atomic"))?,
            body: read_atomic(reader)?,
        },
        REPORT => Message::Report {
            table: read_table(reader.name_frame("report"))?,
            about: Incarnation(reader.u64("about")?),
            seen: read_vector(reader, "seen")?,
            fingerprint: reader.u64("fingerprint")?,
        },
        MERGE_BLOCKED => Message::MergeBlocked {
            table: read_table(reader.name_frame("merge blocked"))?,
            nodes: reader.u32("nodes")?,
            lowest: read_name(reader, "lowest name")?,
            must_block: reader.flag("must block")?,
        },
        JOIN => Message::Join(reader.name_frame("join").tag("state", JOIN_STATES)?),
        DROPPED => Message::Dropped(reader.name_frame("dropped").list(
            "tables",
            MIN_DROPPED_BYTES,
            read_dropped,
        )?),
        WITHDRAWN => Message::Withdrawn { table: read_table(reader.name_frame("withdrawn"))? },
        RELEASED => Message::Released,
        MEMBERSHIP => Message::Membership(read_nodes(reader.name_frame("membership"))?),
        CLOCK_REQUEST => Message::ClockRequest {
            sent_at: Millis(reader.name_frame("clock request").u64("sent at")?),
        },
        CLOCK => Message::ClockReply {
            sent_at: Millis(reader.name_frame("clock").u64("sent at")?),
            wall: Millis(reader.u64("wall")?),
        },
        other => return Err(reader.unknown("kind", other)),
    })
}

/// Appends a frame with a message of the replication core.
pub fn encode_message(out: &mut Vec<u8>, message: &Message) {
    match message {
        Message::TableConfig { name, config, history } => framed(out, TABLE_CONFIG, |out| {
            write_config_message(out, ConfigLayout::Message, name, config, history);
        }),
        Message::Dropped(tables) => framed(out, DROPPED, |out| {
            write::list(out, tables, |out, Dropped { name, generations }| {
                write::string(out, name);
                write::varint(out, (*generations).into());
            });
        }),
        Message::Withdrawn { table } => framed(out, WITHDRAWN, |out| write::u64(out, table.0)),
        Message::Attach { table, seq } => framed(out, ATTACH, |out| {
            write::u64(out, table.0);
            write::varint(out, *seq);
        }),
        Message::Ack { table, seq } => framed(out, ACK, |out| {
            write::u64(out, table.0);
            write::varint(out, *seq);
        }),
        Message::Sync { table, session, body } => framed(out, SYNC, |out| {
            write::u64(out, table.0);
            write::varint(out, *session);
            write_sync_body(out, body);
        }),
        Message::Report { table, about, seen, fingerprint } => framed(out, REPORT, |out| {
            write::u64(out, table.0);
            write::u64(out, about.0);
            write_vector(out, seen);
            write::u64(out, *fingerprint);
        }),
        Message::MergeBlocked { table, nodes, lowest, must_block } => {
            framed(out, MERGE_BLOCKED, |out| {
                write::u64(out, table.0);
                write::u32(out, *nodes);
                write::string(out, lowest);
                write::flag(out, *must_block);
            })
        }
        Message::Atomic { table, body } => framed(out, ATOMIC, |out| {
            write::u64(out, table.0);
            write_atomic(out, body);
        }),
        Message::Join(state) => framed(out, JOIN, |out| write::tag(out, JOIN_STATES, state)),
        Message::Released => framed(out, RELEASED, |_| {}),
        Message::Membership(nodes) => framed(out, MEMBERSHIP, |out| write_nodes(out, nodes)),
        Message::ClockRequest { sent_at } => {
            framed(out, CLOCK_REQUEST, |out| write::u64(out, sent_at.0))
        }
        Message::ClockReply { sent_at, wall } => framed(out, CLOCK, |out| {
            write::u64(out, sent_at.0);
            write::u64(out, wall.0);
        }),
    }
}

/// Appends a [`Frame::Ping`]. `sent` is the sender's time in microseconds.
pub fn encode_ping(out: &mut Vec<u8>, sent: u64) {
    framed(out, PING, |out| write::u64(out, sent));
}

/// Appends a [`Frame::Pong`]. `sent` is the time that the ping contained.
pub fn encode_pong(out: &mut Vec<u8>, sent: u64) {
    framed(out, PONG, |out| write::u64(out, sent));
}

/// Appends a [`Frame::Busy`], which says that the sender is alive, but that its replies will be
/// late.
pub fn encode_busy(out: &mut Vec<u8>) {
    framed(out, BUSY, |_| ());
}

/// Appends a frame with the sender's use of memory and its limit, in bytes.
pub fn encode_memory(out: &mut Vec<u8>, used: u64, limit: Option<u64>) {
    framed(out, MEMORY, |out| {
        write::u64(out, used);
        write::u64(out, limit.unwrap_or(u64::MAX));
    });
}

/// Appends a [`Frame::Functions`] with all tables whose conflict function the sender can call.
pub fn encode_functions(out: &mut Vec<u8>, tables: &[TableId]) {
    framed(out, FUNCTIONS, |out| write::list(out, tables, |out, table| write::u64(out, table.0)));
}

/// Appends a [`Frame::SyncProcessed`]. `bytes` is the total since the link came up.
pub fn encode_sync_processed(out: &mut Vec<u8>, bytes: u64) {
    framed(out, SYNC_PROCESSED, |out| write::u64(out, bytes));
}

fn read_dropped(reader: &mut FieldReader<'_>) -> DecodeResult<Dropped> {
    let name = read_table_name(reader, is_table_name)?;
    Ok(Dropped { name, generations: reader.narrow_varint("generations")? })
}

/// Says which earlier frames the receiver must apply before a given frame of the data connection,
/// which carries a link's ops and syncs.
///
/// A large transaction is applied on another thread, so that it does not delay other tables. For
/// example, while a large transaction of the table `a` is being applied, ops for the table `b` may
/// overtake it, but an acknowledgement for `a` may not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameOrdering {
    /// The frame does not depend on any earlier frame.
    Nothing,
    /// The frame must wait for the earlier frames of this table.
    Table(TableId),
    /// The frame must wait for the earlier ops of all tables, as a pong does. Later frames may
    /// overtake it.
    Ops,
    /// The frame must wait for all earlier frames, and all later frames must wait for it.
    Everything,
}

impl FrameOrdering {
    /// Classifies a frame by its first bytes, without decoding it. A frame that is too short to
    /// name its table gets the strictest ordering, `Everything`.
    pub fn of(frame: &[u8]) -> FrameOrdering {
        let table = match frame {
            [PING | MEMORY | SYNC_PROCESSED | STRICT, ..] => return FrameOrdering::Nothing,
            [PONG | BUSY | CLOCK_REQUEST | CLOCK, ..] => return FrameOrdering::Ops,
            [OPS | RELAYED_OPS | ACK | ATOMIC | SYNC, rest @ ..] => {
                read_table(&mut FieldReader::new("table", rest)).ok()
            }
            _ => None,
        };
        table.map_or(FrameOrdering::Everything, FrameOrdering::Table)
    }
}

/// Request for the next part of a node's copy of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DumpRequest {
    /// The table to read.
    pub table: TableId,
    /// Number of the request, which the response repeats.
    pub call: u64,
    /// Cursor at which the part begins: 0, or `next` of the previous part.
    pub cursor: u64,
}

/// Response to a [`DumpRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DumpPart {
    /// The table that was read.
    pub table: TableId,
    /// The `call` of the request that this part replies to.
    pub call: u64,
    /// The part, or `None` if the node does not have the table.
    pub page: Option<DumpPage>,
}

/// Some records of a node's copy of a table, and the cursor from which to request more.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DumpPage {
    /// Cursor of the next part; 0 after the last part.
    pub next: u64,
    /// The records of this part, as a reader on the responding node would see them.
    pub records: Vec<DumpRecord>,
}

/// A record of a [`DumpPage`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DumpRecord {
    /// Key of the record.
    pub key: Box<[u8]>,
    /// Value of the record.
    pub value: Box<[u8]>,
    /// Expiry time, if there is one.
    pub expires: Option<Millis>,
}

/// Appends a frame with a dump request.
pub fn encode_dump_request(out: &mut Vec<u8>, request: &DumpRequest) {
    framed(out, DUMP_REQUEST, |out| {
        write::u64(out, request.table.0);
        write::varint(out, request.call);
        write::varint(out, request.cursor);
    });
}

/// Appends a frame with a dump response.
pub fn encode_dump_part(out: &mut Vec<u8>, part: &DumpPart) {
    framed(out, DUMP_PART, |out| {
        write::u64(out, part.table.0);
        write::varint(out, part.call);
        write_option(out, part.page.as_ref(), |out, page| {
            // The cursor is a position in the store, so the responding node keeps no state between
            // two parts.
            write::varint(out, page.next);
            write::list(out, &page.records, |out, record| {
                write::bytes(out, &record.key);
                write::bytes(out, &record.value);
                write_option(out, record.expires, |out, at| write::varint(out, at.0));
            });
        });
    });
}

fn read_dump_request(reader: &mut FieldReader<'_>) -> DecodeResult<Frame<'static>> {
    reader.name_frame("dump request");
    Ok(Frame::DumpRequest(DumpRequest {
        table: read_table(reader)?,
        call: reader.varint("call")?,
        cursor: reader.varint("cursor")?,
    }))
}

fn read_dump_part(reader: &mut FieldReader<'_>) -> DecodeResult<Frame<'static>> {
    reader.name_frame("dump part");
    Ok(Frame::DumpPart(DumpPart {
        table: read_table(reader)?,
        call: reader.varint("call")?,
        page: read_option(reader, "page", |reader| {
            Ok(DumpPage {
                next: reader.varint("next")?,
                records: reader.list("records", MIN_RECORD_BYTES, read_dump_record)?,
            })
        })?,
    }))
}

fn read_dump_record(reader: &mut FieldReader<'_>) -> DecodeResult<DumpRecord> {
    Ok(DumpRecord {
        key: Box::from(reader.bytes("key")?),
        value: Box::from(reader.bytes("value")?),
        expires: read_option(reader, "expires", |reader| Ok(Millis(reader.varint("expires")?)))?,
    })
}

/// Number of subscribers that a node has for a topic, or for the topics that match a pattern.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subscribers<'a> {
    /// Topic or pattern.
    pub name: &'a [u8],
    /// True if the name is a pattern.
    pub pattern: bool,
    /// Current number of subscribers; 0 after the last one has gone.
    pub count: u64,
}

/// Appends a frame with a published message.
pub fn encode_published(out: &mut Vec<u8>, topic: &[u8], message: &[u8]) {
    framed(out, PUBLISHED, |out| {
        write::bytes(out, topic);
        write::bytes(out, message);
    });
}

/// Appends a frame with a number of subscribers.
pub fn encode_subscribers(out: &mut Vec<u8>, subscribers: Subscribers<'_>) {
    framed(out, SUBSCRIBERS, |out| {
        write::flag(out, subscribers.pattern);
        write::bytes(out, subscribers.name);
        write::varint(out, subscribers.count);
    });
}

/// Appends a [`Frame::KeyUsage`] with the recently used keys of `table`.
pub fn encode_key_usage(out: &mut Vec<u8>, table: TableId, uses: &[u64]) {
    framed(out, KEY_USAGE, |out| {
        write::u64(out, table.0);
        write::list(out, uses, |out, used| write::u64(out, *used));
    });
}

fn read_key_usage<'a>(reader: &mut FieldReader<'a>) -> DecodeResult<Frame<'a>> {
    reader.name_frame("key usage");
    let table = read_table(reader)?;
    let uses = reader.list("uses", 8, |reader| reader.u64("use"))?;
    Ok(Frame::KeyUsage { table, uses })
}

fn read_published<'a>(reader: &mut FieldReader<'a>) -> DecodeResult<Frame<'a>> {
    reader.name_frame("published");
    let topic = reader.bytes("topic")?;
    let message = reader.bytes("message")?;
    Ok(Frame::Published { topic, message })
}

fn read_subscribers<'a>(reader: &mut FieldReader<'a>) -> DecodeResult<Frame<'a>> {
    reader.name_frame("subscribers");
    let pattern = reader.flag("pattern")?;
    let name = reader.bytes("name")?;
    let count = reader.varint("count")?;
    Ok(Frame::Subscribers(Subscribers { name, pattern, count }))
}

/// The release of Tombolo that a process runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Release {
    /// Name of the release, such as `0.4.0`.
    pub name: String,
    /// Lowest version of the protocol that the release supports.
    pub lowest: u16,
    /// Highest version of the protocol that the release supports.
    pub highest: u16,
}

/// What a node knows about the software versions in its cluster, for rolling upgrades.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Releases {
    /// The protocol version in which the sender sends its messages.
    pub protocol: u16,
    /// The release of each known process, including the sender.
    pub processes: Vec<(Incarnation, Release)>,
}

/// Appends a [`Frame::Releases`].
pub fn encode_releases(out: &mut Vec<u8>, releases: &Releases) {
    framed(out, RELEASES, |out| {
        write::u16(out, releases.protocol);
        write::list(out, &releases.processes, |out, (process, release)| {
            write::u64(out, process.0);
            write::string(out, &release.name);
            write::u16(out, release.lowest);
            write::u16(out, release.highest);
        });
    });
}

fn read_releases(reader: &mut FieldReader<'_>) -> DecodeResult<Releases> {
    let protocol = reader.name_frame("releases").u16("protocol version")?;
    let processes = reader.list("processes", MIN_RELEASE_BYTES, |reader| {
        let process = Incarnation(reader.u64("process")?);
        let name = read_name(reader, "release")?;
        let lowest = reader.u16("lowest")?;
        Ok((process, Release { name, lowest, highest: reader.u16("highest")? }))
    })?;
    Ok(Releases { protocol, processes })
}

/// Appends a [`Frame::Strict`] whose content is the concatenation of `parts`.
pub fn encode_strict(out: &mut Vec<u8>, parts: &[&[u8]]) {
    framed(out, STRICT, |out| parts.iter().for_each(|part| out.extend_from_slice(part)));
}
