//! Records, and the content of a key that consists of them.

mod content;
mod memory;

pub(crate) use content::{Removal, RemovalFilter};
pub(crate) use memory::{Anchor, Attachment, Indirect, Record};
