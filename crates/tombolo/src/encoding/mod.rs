//! The formats in which typed tables store keys and values: MessagePack, the order-preserving key
//! format, and their JSON form. The node reads them to show records and to compare their fields.

pub(crate) mod error;
pub(crate) mod field;
pub(crate) mod json;
pub(crate) mod key;
pub(crate) mod msgpack;
pub(crate) mod shape;
