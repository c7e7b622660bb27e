//! The Redis protocol (RESP2 and RESP3), as bytes in and bytes out. This module does no I/O.
//!
//! A [`Parser`] finds a request such as `*2\r\n$3\r\nGET\r\n$1\r\nk\r\n` in a connection's read
//! buffer, and presents it as [`Args`] without copying it. The command then appends its reply to a
//! [`ReplyBuffer`], or returns a [`Failure`], whose text is the error reply.
//!
//! The protocol is specified at <https://redis.io/docs/latest/develop/reference/protocol-spec/>.

mod args;
mod failure;
mod number;
mod parser;
mod pipeline;
mod reply;

pub(crate) use args::is_keyword;
pub use args::{Args, Command, Span, split_inline};
pub use failure::{Failure, name_from_arg, quoted};
pub use number::{format_float, parse_float, parse_i64, trim_fraction_zeros};
pub use parser::{Limits, ParseOutcome, ParseStep, Parser, ProtocolError};
pub(crate) use pipeline::UpcomingKeys;
pub use pipeline::{Commands, MAX_BATCH_COMMANDS, RequestBatch, Requests, each_command};
pub use reply::{Protocol, ReplyBuffer};

/// Version of Redis that Tombolo is compatible with, and reports to clients.
pub const REDIS_VERSION: &str = "7.4.1";
/// The same version as a number, as scripts see it.
pub const REDIS_VERSION_NUMBER: u32 = 0x0007_0401;
/// Number of databases that SELECT accepts.
pub const DATABASES: u8 = 16;

/// Calls `check` with the arguments of a command line such as `set k v`.
#[cfg(test)]
pub(crate) fn with_args<R>(line: &str, check: impl FnOnce(Args<'_>) -> R) -> R {
    let words = split_inline(line.as_bytes()).expect(line);
    check(words.iter().map(Vec::as_slice).collect::<Command>().args())
}
