//! The Redis protocol (RESP2 and RESP3), as bytes in and bytes out. This module does no I/O.
//!
//! A [`Parser`] finds a request such as `*2\r\n$3\r\nGET\r\n$1\r\nk\r\n` in a connection's read
//! buffer, and presents it as [`Args`] without copying it. The command then appends its reply to a
//! [`ReplyBuffer`], or returns a [`Failure`], whose text is the error reply.
//!
//! The protocol is specified at <https://redis.io/docs/latest/develop/reference/protocol-spec/>.

mod args;
mod number;
mod parser;
mod reply;

pub(crate) use args::is_keyword;
pub use args::{Args, Command, Span, split_inline};
pub use number::{format_float, parse_float, parse_i64, trim_fraction_zeros};
pub(crate) use parser::UpcomingKeys;
pub use parser::{
    Commands, Limits, MAX_BATCH_COMMANDS, ParseOutcome, ParseStep, Parser, ProtocolError,
    RequestBatch, Requests, each_command,
};
pub use reply::{Failure, Protocol, ReplyBuffer, name_from_arg, quoted};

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
