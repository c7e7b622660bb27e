//! Encoding of Tombolo's messages. This crate does no I/O, and needs neither a clock nor random
//! numbers.
//!
//! Between linked nodes, frames travel in packets with a checksum: [`packet`] and [`split_packet`].
//! [`OpsEncoder`] makes the packets of ops.
//!
//! Every frame is `u32 length of the rest | u8 kind | body`, little-endian. [`split_frame`] splits
//! frames off a read buffer, and refuses a length above the limit before the body has arrived.
//! [`decode_frame`] decodes a frame of a linked peer. Of a frame of ops it reads only the header,
//! and [`decode_ops`] reads the records. [`hello`] is the handshake, which begins every connection.
//!
//! The layout of all frames is in `docs/internals/protocol.md`.
//!
//! A decoder never panics, and never allocates memory because of an announced count. It accepts
//! exactly one encoding of each message. The sets of numbers in syncs are the exception: Roaring
//! bitmaps have several formats for one set. Errors name the kind of frame, the field, and the
//! problem.

mod fields;
mod framing;
pub mod hello;
mod leader;
mod message;
mod ops;
mod read;
mod sync;
mod table_config;
mod write;

pub use framing::{
    Fragment, FrameError, LARGE_PACKET, LENGTH_BYTES, MAX_FRAME, MAX_HELLO_FRAME,
    MAX_NODE_LIST_FRAME, MAX_RECORD, PACKET_HEAD, PacketError, checksum, frames, packet,
    packet_size, split_frame, split_packet,
};
pub use message::{
    DumpPage, DumpPart, DumpRecord, DumpRequest, Frame, FrameOrdering, Release, Releases,
    Subscribers, decode_frame, encode_busy, encode_dump_part, encode_dump_request,
    encode_functions, encode_key_usage, encode_memory, encode_message, encode_ping, encode_pong,
    encode_published, encode_releases, encode_strict, encode_subscribers, encode_sync_processed,
};
pub use ops::{Commit, DecodedOps, OpsBuffer, OpsEncoder, OpsFrame, decode_ops};
pub use read::{DecodeError, DecodeProblem};
pub use table_config::{BackupTable, decode_backup_config, encode_backup_config};
