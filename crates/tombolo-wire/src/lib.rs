//! Encoding of Tombolo's messages. This crate does no I/O, and needs neither a clock nor random
//! numbers.
//!
//! Between linked nodes, frames travel in packets with a checksum: [`packet`] and [`split_packet`].
//! [`Ops`] makes the packets of ops and batches.
//!
//! Every frame is `u32 length of the rest | u8 kind | body`, little-endian. [`split`] splits frames
//! off a read buffer, and refuses a length above the limit before the body has arrived.
//! [`decode_frame`] decodes a frame of a linked peer: ops borrow from the buffer, everything else
//! is owned. [`hello`] is the handshake, which begins every connection.
//!
//! # Layout of an op
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | length of the rest |
//! | 4 | 1 | kind, 1 |
//! | 5 | 1 | flags: bit 0 value, 1 expiry, 2 outcome, 3 request, 4 owner, 5 original |
//! | 6 | 4 | number of dots that the op replaces, `r` |
//! | 10 | 4 | length of the key, `k` |
//! | 14 | 8 | table |
//! | 22 | 8 | sequence number of its dot; the origin is the sender |
//! | 30 | 8 | stamp |
//! | 38 | 8 | expiry time, in milliseconds; 0 without the flag |
//! | 46 | 1 | epoch of the write |
//! | 47 | 16 r | replaced dots: origin, sequence number |
//! | then | 8 | the owner, with bit 4; otherwise the sender is the owner |
//! | then | 16 | the original, with bit 5: stamp 8, origin 8 |
//! | then | q | the request, with bit 3: asker 8, number 8, floor 8, length 2, result |
//! | then | k | key |
//! | the rest | | value; nothing without the flag |
//!
//! In the result of a request, the length `FFFF` stands for no result, `FFFE` for a lost one.
//!
//! The layout of all other frames is in `docs/internals/protocol.md`.
//!
//! A decoder never panics, and never allocates memory because of an announced count. It accepts
//! exactly one encoding of each message. The sets of numbers in syncs are the exception: Roaring
//! bitmaps have several formats for one set. Errors name the kind of frame, the field, and the
//! problem.

mod atomic;
mod batch;
mod declaration;
mod dump;
mod error;
mod fragment;
mod frame;
pub mod hello;
mod message;
mod op;
mod packet;
mod parts;
mod read;
mod releases;
mod route;
mod strict;
mod sync;
mod topics;
mod write;

pub use batch::Ops;
pub use declaration::{BackupTable, decode_backup_declaration, encode_backup_declaration};
pub use dump::{DumpAsk, DumpPage, DumpPart, DumpRecord, encode_dump_ask, encode_dump_part};
pub use error::{DecodeError, Problem};
pub use fragment::Fragment;
pub use frame::{
    FrameError, LENGTH_BYTES, MAX_FRAME, MAX_HELLO_FRAME, MAX_MEMBERS_FRAME, MAX_RECORD, split,
};
pub use message::{
    Follows, Frame, decode_frame, encode_busy, encode_functions, encode_memory, encode_message,
    encode_ping, encode_pong, encode_taken, is_batch,
};
pub use op::{decode_op, encode_op, op_key};
pub use packet::{
    LARGE_PACKET, PACKET_HEAD, PacketError, checksum, frames, packet, packet_size, split_packet,
};
pub use releases::{Release, Releases, encode_releases};
pub use route::relayed_ops;
pub use strict::encode_strict;
pub use topics::{Subscribers, encode_published, encode_subscribers, encode_used};
