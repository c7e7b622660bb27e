//! Redis's RDB format: data files, and the payloads of `DUMP` and `RESTORE`.
//!
//! Tombolo reads RDB to import data from Redis, and writes it to export data. Its own snapshots
//! have another format.
//!
//! An RDB value begins with one byte that gives its type and encoding, which this module calls its
//! *form*. For example, a hash may be a list of strings or one listpack. The decoder reads the
//! forms of Redis 2.6 to 8, Valkey and KeyDB. The encoder writes only the plainest forms that the
//! target server's [`Dialect`] has.
//!
//! Both pass a value on as a sequence of [`Item`]s, such as one for each field of a hash, so they
//! never need a copy of an entire collection. All input is untrusted: no length in it is believed
//! before its bytes have arrived.
//!
//! | files | contents |
//! |---|---|
//! | `reader` | reading an entire file |
//! | `decode` | reading values in each form, and their lengths, strings and packed collections |
//! | `encode` | writing an entire file, and values in each form |
//! | `dump` | single values, as `DUMP` returns them |
//! | `splitter` | one large collection as several dumps, for an import |
//! | `format`, `dialect` | items and constants, and the differences between servers |

mod decode;
mod dialect;
mod dump;
mod encode;
mod format;
mod reader;
mod splitter;

pub use decode::ReadError;
pub use dialect::Dialect;
pub use dump::{decode, decode_libraries, encode, encode_libraries};
pub(crate) use dump::{dump, type_of_dump};
pub use encode::{LEFT_OUT, WARNING, Writer};
pub use format::{Item, StreamItem, Type};
pub use reader::{Entry, Key, Reader, Unsupported};
pub use splitter::{APPENDED_BEFORE, Piece, Splitter};
pub use tombolo_data::{DedupLimits, Message, Producers, StreamId};

#[cfg(test)]
mod tests;
