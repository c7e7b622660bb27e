//! The format of Redis's data files (RDB): whole files, and the values of DUMP and RESTORE.
//!
//! One decoder reads the values of files and of dumps, in the encodings of Redis 2.6 to 8, Valkey
//! and KeyDB. One encoder writes both, in the plainest encodings of a [`Dialect`].
//! Both pass a value on [`Item`] by item, so their memory does not grow with a collection.

mod decode;
mod dialect;
mod dump;
mod encode;
mod format;
mod input;
mod item;
mod reader;
mod splitter;
mod writer;

pub use dialect::Dialect;
pub use dump::{decode, decode_libraries, encode, encode_libraries};
pub(crate) use dump::{dump, type_of_dump};
pub use input::ReadError;
pub use item::{Item, StreamItem, Type};
pub use reader::{Entry, Key, Reader, Unsupported};
pub use splitter::{APPENDED_BEFORE, Piece, Splitter};
pub use tombolo_data::{Message, Producers, DedupLimits, StreamId};
pub use writer::{LEFT_OUT, WARNING, Writer};

#[cfg(test)]
mod tests;
