//! Values in the format of Redis's data files (RDB), as DUMP and RESTORE carry them.
//!
//! The decoder reads all encodings of strings, lists, sets, sorted sets and hashes since Redis 2.6.
//! The encoder writes only the plainest ones, which every later version reads.

mod decode;
mod encode;
mod format;
mod packed;
mod strings;
#[cfg(test)]
mod tests;

pub(crate) use decode::decode;
pub use decode::decode_libraries;
pub(crate) use encode::encode;
pub use encode::encode_libraries;
pub(crate) use format::Item;
