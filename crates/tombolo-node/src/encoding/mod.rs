//! The formats in which typed tables store keys and values: MessagePack, the order-preserving key
//! format, and their JSON form. The node reads them to show records and to compare their fields.

pub mod error;
pub(crate) mod field;
pub mod json;
pub mod key;
pub mod msgpack;
pub mod plain;
pub mod shape;
