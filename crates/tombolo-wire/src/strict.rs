//! The frame of the strict tables, whose content only their group understands.

use crate::frame::framed;

pub(crate) const STRICT: u8 = 28;

/// Appends a frame with the concatenation of `parts`.
pub fn encode_strict(out: &mut Vec<u8>, parts: &[&[u8]]) {
    framed(out, STRICT, |out| parts.iter().for_each(|part| out.extend_from_slice(part)));
}
