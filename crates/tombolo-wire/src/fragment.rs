//! Fragments: the parts of a packet that is too large to be sent in one go.
//!
//! A packet with a value of 10 MB occupies a link of 20 Mbit/s for four seconds. The sender
//! therefore cuts the packet into fragments, and sends the packets of other tables in between.
//! Each fragment is a frame. The fragments of one packet have the same number and arrive in order.
//! Their bytes add up to the packet with its header, from which the receiver learns the size.

use crate::frame::framed;
use crate::read::FieldReader;
use crate::{DecodeError, write};

const FRAGMENT: u8 = 31;

/// Some consecutive bytes of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fragment<'a> {
    /// The number of the packet. The sender counts the packets that it has fragmented on the link.
    pub packet: u64,
    /// The next bytes of the packet.
    pub bytes: &'a [u8],
}

impl<'a> Fragment<'a> {
    /// Appends the frame of this fragment.
    pub fn encode(&self, out: &mut Vec<u8>) {
        framed(out, FRAGMENT, |out| {
            write::u64(out, self.packet);
            out.extend_from_slice(self.bytes);
        });
    }

    /// Decodes a frame, beginning with its kind. Returns `None` for a frame of another kind.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if the frame ends before the number of the packet does.
    #[inline]
    pub fn decode(frame: &'a [u8]) -> Result<Option<Fragment<'a>>, DecodeError> {
        let [FRAGMENT, body @ ..] = frame else { return Ok(None) };
        let mut reader = FieldReader::new("fragment", body);
        Ok(Some(Fragment { packet: reader.u64("packet")?, bytes: reader.remainder() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fragment_has_the_documented_bytes() {
        let fragment = Fragment { packet: 7, bytes: b"abc" };
        let mut out = Vec::new();
        fragment.encode(&mut out);
        assert_eq!(out, b"\x0c\0\0\0\x1f\x07\0\0\0\0\0\0\0abc");
        assert_eq!(Fragment::decode(&out[4..]), Ok(Some(fragment)));
        assert_eq!(Fragment::decode(b"\x09ping"), Ok(None));
        assert!(Fragment::decode(&out[4..8]).is_err());
    }
}
