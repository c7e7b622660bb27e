//! Records, and the content of a key that consists of them.

mod content;
mod memory;

pub(crate) use content::{Gone, Takes};
pub(crate) use memory::{Anchor, Attachment, Rare, Record};
