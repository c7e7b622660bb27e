//! The formats in which tables store Rust keys and values.
//!
//! | module | format | used for |
//! |---|---|---|
//! | [`msgpack`] | MessagePack with field names | typed values, and the keys of unsorted tables |
//! | [`key`] | bytes that sort like the keys | the keys of sorted tables |
//! | [`plain`] | text, bytes or JSON | tables that are shared with Redis clients |
//!
//! The typed API is in the crate `tombolo`, but the formats are here, because a node must read them
//! without knowing the Rust types. [`json`] converts records to and from JSON for the tools, and
//! `field` reads the field that a conflict policy compares.

pub mod error;
pub(crate) mod field;
pub mod json;
pub mod key;
pub mod msgpack;
pub mod plain;
pub mod shape;
