//! Splitting a stream of bytes into frames.

pub use tombolo_core::MAX_RECORD;

/// Largest frame that states its length: the largest record with its metadata. A longer frame, such
/// as a large batch, ends with its packet.
pub const MAX_FRAME: usize = MAX_RECORD + (1 << 20);

/// Largest frame before the sender has proved that it knows the secret.
pub const MAX_HELLO_FRAME: usize = 64 << 10;

/// Largest frame of the handshake that contains members. 300 members with links between all of them
/// take about 700 KiB.
pub const MAX_NODE_LIST_FRAME: usize = 1 << 20;

/// Size of the length prefix of each frame, in bytes.
pub const LENGTH_BYTES: usize = 4;

/// Length prefix of a frame above [`MAX_FRAME`].
pub(crate) const TO_THE_END: [u8; LENGTH_BYTES] = [0xff; LENGTH_BYTES];

/// A frame that is refused because of its length.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// A frame above the size limit.
    #[error(
        "a frame of {length} bytes was announced, more than the {limit} allowed here: the sender \
         is not a Tombolo node, or runs another release"
    )]
    TooLong {
        /// The announced length.
        length: usize,
        /// Maximum frame length in bytes.
        limit: usize,
    },
    /// An empty frame, which lacks even the kind byte.
    #[error("an empty frame was announced: the sender is not a Tombolo node")]
    Empty,
}

/// Splits the first frame off `buffer`. Returns the frame, beginning with its kind, and its size
/// including the length prefix. `None` if the frame is not complete yet.
pub fn split_frame(buffer: &[u8], limit: usize) -> Result<Option<(&[u8], usize)>, FrameError> {
    let Some((length, rest)) = buffer.split_first_chunk::<LENGTH_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(*length) as usize;
    if length == 0 {
        return Err(FrameError::Empty);
    }
    // Check the length before the frame is complete, so that no caller buffers more than the limit.
    if length > limit {
        return Err(FrameError::TooLong { length, limit });
    }
    Ok(rest.get(..length).map(|frame| (frame, LENGTH_BYTES + length)))
}

/// Appends a frame of this kind, with the body that `write` appends.
pub(crate) fn framed(out: &mut Vec<u8>, kind: u8, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    // The length is not known before the body is written, so a placeholder is filled in afterwards.
    out.extend_from_slice(&[0, 0, 0, 0, kind]);
    write(out);
    let length = length_of(out.len() - start - LENGTH_BYTES);
    out[start..start + LENGTH_BYTES].copy_from_slice(&length);
}

/// Encodes the length of a frame. One above [`MAX_FRAME`] must be the last of its packet.
pub(crate) fn length_of(length: usize) -> [u8; LENGTH_BYTES] {
    if length > MAX_FRAME { TO_THE_END } else { (length as u32).to_le_bytes() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_returned_once_it_is_complete() {
        let mut buffer = Vec::new();
        framed(&mut buffer, 9, |out| out.extend_from_slice(b"abc"));
        framed(&mut buffer, 7, |_| ());
        for end in 0..8 {
            assert_eq!(split_frame(&buffer[..end], 100), Ok(None), "of {end} bytes");
        }
        assert_eq!(split_frame(&buffer, 100), Ok(Some((&b"\x09abc"[..], 8))));
        assert_eq!(split_frame(&buffer[8..], 100), Ok(Some((&b"\x07"[..], 5))));
    }

    #[test]
    fn a_length_above_the_limit_is_refused_before_the_body_arrives() {
        let header = 101u32.to_le_bytes();
        let refused = FrameError::TooLong { length: 101, limit: 100 };
        assert_eq!(split_frame(&header, 100), Err(refused));
        assert_eq!(split_frame(&header, 101), Ok(None));
        assert!(split_frame(&[0xff; 4], MAX_FRAME).is_err());
        assert_eq!(split_frame(&[0; 4], 100), Err(FrameError::Empty));
    }
}
