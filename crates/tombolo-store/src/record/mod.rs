//! Records, and the content of a key that consists of them.

mod content;
mod memory;

pub(crate) use content::{Attachment, Gone, Rare};
pub(crate) use memory::{Edit, Filler, Record};
