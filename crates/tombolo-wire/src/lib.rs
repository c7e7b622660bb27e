//! The wire format of Tombolo: converts the messages between nodes to bytes, and back.
//!
//! This crate does no I/O, and needs neither a clock nor random numbers. Snapshot files and backups
//! reuse its frames. `docs/internals/protocol.md` specifies every byte.
//!
//! A connection begins with the handshake ([`hello`]). After that it carries *packets*, each with a
//! checksum and one or more *frames*. A frame is one message:
//! `u32 length of the rest | u8 kind | body`, little-endian.
//!
//! For example, node A sends the write `SET x 1` to node B:
//!
//! 1. A adds the record to an [`OpsEncoder`], which returns a packet with one frame of ops. For
//!    other messages, A calls [`packet`] with an encoder such as [`encode_message`].
//! 2. B calls [`split_packet`] on its read buffer, which verifies the checksum, and then
//!    [`frames`].
//! 3. B calls [`decode_frame`] for each frame. For a frame of ops, that reads only the header, and
//!    [`decode_ops`] then reads the records.
//!
//! Decoders treat their input as hostile, and keep these invariants:
//!
//! - A decoder never panics, and never allocates memory just because a count announces it.
//! - Each message has exactly one accepted encoding. The sets of dots in syncs are the exception,
//!   because Roaring bitmaps have several formats for one set.
//! - An error names the kind of frame, the field and the problem ([`DecodeError`]).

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
