//! Frames, packets and fragments: how messages are delimited and protected on a connection.
//!
//! A *frame* is one message: a length of four bytes, one byte for its kind, and a body. The
//! handshake sends bare frames.
//!
//! A *packet* contains the frames that were queued together, with a checksum. TCP's own checksum
//! has only 16 bits, and memory along the path may be faulty. Suppose that a bit of the write A.7
//! flips on its way to node B. Both nodes would then have different values under the same dot, and
//! no sync would repair that. So all bytes of a link travel in packets, and a wrong checksum ends
//! the link. Ops are encoded once for all links, and so is their checksum. The format does not
//! limit the size of a packet; the receiver decides how much it buffers.
//!
//! A *fragment* is a piece of a large packet. A packet with a value of 10 MB would occupy a link of
//! 20 Mbit/s for four seconds. The sender therefore cuts the packet into fragments, and sends the
//! packets of other tables in between. Each fragment is itself a frame. The fragments of one packet
//! have the same number, and arrive in order. Their bytes add up to the packet with its header,
//! from which the receiver learns the total size.

pub use tombolo_core::MAX_RECORD;

use crate::read::FieldReader;
use crate::{DecodeError, write};
use xxhash_rust::xxh3::xxh3_64;

/// Largest frame whose length prefix states its length, in bytes: enough for the largest record
/// with its metadata. A longer frame, such as a large transaction, has the prefix `FF FF FF FF`
/// instead, and extends to the end of its packet.
pub const MAX_FRAME: usize = MAX_RECORD + (1 << 20);

/// Size limit in bytes for a frame from a node that has not yet proved that it knows the secret.
pub const MAX_HELLO_FRAME: usize = 64 << 10;

/// Size limit in bytes for a handshake frame with the list of nodes. 300 nodes with links between
/// all of them take about 700 KiB.
pub const MAX_NODE_LIST_FRAME: usize = 1 << 20;

/// Size of the length prefix of each frame, in bytes.
pub const LENGTH_BYTES: usize = 4;

/// The length prefix of a frame above [`MAX_FRAME`], which extends to the end of its packet.
const TO_THE_END: [u8; LENGTH_BYTES] = [0xff; LENGTH_BYTES];

/// Length of a packet's header: the length of the frames, a check of that length, and the checksum.
///
/// The length has its own check, because a receiver with a wrong length would wait for bytes that
/// never come, instead of finding the error.
pub const PACKET_HEAD: usize = 16;

/// Size in bytes above which the send queues of all links share one copy of a packet. A smaller
/// packet is copied for each link.
pub const LARGE_PACKET: usize = 512 << 10;

const FRAGMENT: u8 = 31;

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
///
/// # Errors
///
/// [`FrameError`] if the announced length is 0 or exceeds `limit` bytes. That is detected as soon
/// as the prefix has arrived.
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

/// Encodes the length prefix of a frame. A frame above [`MAX_FRAME`] must be the last of its
/// packet.
pub(crate) fn length_of(length: usize) -> [u8; LENGTH_BYTES] {
    if length > MAX_FRAME { TO_THE_END } else { (length as u32).to_le_bytes() }
}

/// Error for a corrupt or invalid packet. The connection cannot be used any further.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PacketError {
    /// The checksum or the length is wrong.
    #[error(
        "the data was corrupted in transit (wrong checksum): check the memory of the two nodes, \
         the network between them, and any proxy"
    )]
    Damaged,
    /// The checksum is right, but the frames do not fill the packet exactly: the sender is at
    /// fault.
    #[error("a packet's frames are longer or shorter than the packet")]
    Frames,
}

/// Appends a packet with the frames that `write` appends. Returns the size of those frames in
/// bytes, without the packet's header.
pub fn packet(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) -> usize {
    let start = out.len();
    // The header needs the length and the checksum of the frames, so `fill_header` fills it in
    // afterwards.
    out.extend_from_slice(&[0; PACKET_HEAD]);
    write(out);
    fill_header(&mut out[start..]);
    out.len() - start - PACKET_HEAD
}

/// Fills in the header of a packet: the first [`PACKET_HEAD`] bytes of `packet`, before its frames.
pub(crate) fn fill_header(packet: &mut [u8]) {
    let (head, frames) = packet.split_at_mut(PACKET_HEAD);
    let length = frames.len() as u64;
    head[0..8].copy_from_slice(&length.to_le_bytes());
    head[8..12].copy_from_slice(&check_of(length));
    head[12..16].copy_from_slice(&checksum(frames).to_le_bytes());
}

fn check_of(length: u64) -> [u8; 4] {
    (!(length ^ (length >> 32)) as u32).to_le_bytes()
}

/// Returns the size of the first packet of `buffer` with its header. `None` if the header is not
/// complete yet.
///
/// # Errors
///
/// [`PacketError::Damaged`] if the length was changed on its way.
pub fn packet_size(buffer: &[u8]) -> Result<Option<usize>, PacketError> {
    let Some(head) = buffer.first_chunk::<PACKET_HEAD>() else { return Ok(None) };
    let length = u64::from_le_bytes(std::array::from_fn(|at| head[at]));
    if head[8..12] != check_of(length) {
        return Err(PacketError::Damaged);
    }
    Ok(Some(usize::try_from(length).unwrap_or(usize::MAX).saturating_add(PACKET_HEAD)))
}

/// Splits the first packet off `buffer`. Returns its frames, and its size with the header. `None`
/// if the packet is not complete yet.
///
/// # Errors
///
/// [`PacketError`] if the packet is damaged. Close the connection then.
pub fn split_packet(buffer: &[u8]) -> Result<Option<(&[u8], usize)>, PacketError> {
    let packet = packet_size(buffer)?.and_then(|size| buffer.get(..size));
    let Some(packet) = packet else { return Ok(None) };
    let (head, frames) = packet.split_at(PACKET_HEAD);
    // The checksum need not cover the length, which has its own check.
    if head[12..16] != checksum(frames).to_le_bytes() {
        return Err(PacketError::Damaged);
    }
    Ok(Some((frames, packet.len())))
}

/// Calls `each` with every frame in the content of a packet, as [`split_packet`] returns it.
///
/// # Errors
///
/// [`PacketError::Frames`] if the frames do not fill the packet exactly. `each` has then been
/// called for the frames before the invalid one.
pub fn frames<'a>(mut packet: &'a [u8], mut each: impl FnMut(&'a [u8])) -> Result<(), PacketError> {
    while !packet.is_empty() {
        if let Some(frame) = packet.strip_prefix(&TO_THE_END).filter(|it| it.len() > MAX_FRAME) {
            each(frame);
            break;
        }
        // The checksum was right, so whatever is wrong here is the sender's fault.
        let (frame, length) =
            split_frame(packet, MAX_FRAME).ok().flatten().ok_or(PacketError::Frames)?;
        each(frame);
        packet = &packet[length..];
    }
    Ok(())
}

/// Returns the checksum of `bytes`: the lower 32 bits of XXH3. It detects accidental corruption,
/// but not tampering.
pub fn checksum(bytes: &[u8]) -> u32 {
    xxh3_64(bytes) as u32
}

/// A piece of a large packet. The sender cuts such a packet into fragments, so that the packets of
/// other tables can be sent in between.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fragment<'a> {
    /// Identifies the packet that this fragment belongs to. The sender numbers the packets that it
    /// cuts into fragments on this link.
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
    use crate::framing::framed;
    use crate::{encode_ping, encode_pong};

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

    fn two_frames() -> Vec<u8> {
        let mut out = Vec::new();
        let length = packet(&mut out, |out| {
            encode_ping(out, 1);
            encode_pong(out, 2);
        });
        assert_eq!(out.len(), PACKET_HEAD + length);
        out
    }

    #[test]
    fn a_packet_is_split_off_once_it_is_complete() {
        let packet = two_frames();
        for end in 0..packet.len() {
            assert_eq!(split_packet(&packet[..end]), Ok(None), "of {end} bytes");
        }
        let (content, length) = split_packet(&packet).unwrap().unwrap();
        let mut kinds = Vec::new();
        frames(content, |frame| kinds.push(frame[0])).unwrap();
        assert_eq!((length, kinds), (packet.len(), vec![9, 10]));
        let cut = &content[..content.len() - 1];
        assert_eq!(frames(cut, |_| ()), Err(PacketError::Frames));
    }

    #[test]
    fn every_flipped_bit_is_found_at_once() {
        let packet = two_frames();
        for bit in 0..packet.len() * 8 {
            let mut flipped = packet.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(split_packet(&flipped), Err(PacketError::Damaged), "bit {bit}");
        }
    }

    #[test]
    fn a_frame_of_any_size_ends_with_its_packet() {
        for size in [MAX_FRAME, MAX_FRAME + 1] {
            let mut out = Vec::new();
            packet(&mut out, |out| {
                encode_ping(out, 1);
                framed(out, 8, |out| out.extend_from_slice(&vec![0; size - 1]));
            });
            assert_eq!(packet_size(&out[..PACKET_HEAD]), Ok(Some(out.len())));
            let mut sizes = Vec::new();
            frames(&out[PACKET_HEAD..], |frame| sizes.push(frame.len())).unwrap();
            assert_eq!(sizes, [9, size]);
        }
        let short = [&TO_THE_END[..], &[8]].concat();
        assert_eq!(frames(&short, |_| ()), Err(PacketError::Frames), "it has one encoding");
    }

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
