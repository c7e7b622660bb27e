//! Packets: groups of frames between two linked nodes, protected by a checksum.
//!
//! TCP's own checksum has only 16 bits, and memory along the path may be faulty. A flipped bit in a
//! value would leave two nodes with different values under one dot, and no sync looks for that. So
//! all bytes of a link travel in packets, and a packet with a wrong checksum ends the link.
//!
//! A packet contains the frames that were queued together. Ops are encoded once for all links, and
//! so is their checksum.

use crate::frame::{MAX_FRAME, split};
use xxhash_rust::xxh3::xxh3_64;

/// Length of a packet's header: the length of the frames, that length with every bit inverted, and
/// the checksum.
///
/// The length is sent twice, because a receiver with a wrong length would wait for bytes that never
/// come, instead of finding the error.
pub const PACKET_HEAD: usize = 12;

/// Maximum total size of the frames in a packet: a group of frames that ends with a record of the
/// largest size.
pub const MAX_PACKET: usize = MAX_FRAME + (1 << 20);

/// Error for a corrupt or invalid packet. The connection cannot be used any further.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PacketError {
    /// The checksum or the length is wrong.
    #[error(
        "the data was changed on its way (wrong checksum): check the memory and the network \
         between the two nodes, and what relays the connection"
    )]
    Damaged,
    /// The checksum is right, but the frames do not fill the packet exactly: the sender is at
    /// fault.
    #[error("a packet's frames are longer or shorter than the packet")]
    Frames,
    /// The packet's length is intact, but above the limit.
    #[error("a packet of {0} bytes was announced, more than the {MAX_PACKET} allowed")]
    TooLong(usize),
}

/// Appends a packet with the frames that `write` appends. Returns their size in bytes.
pub fn packet(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) -> usize {
    let start = out.len();
    // The header needs the length and the checksum of the frames, so `seal` fills it in afterwards.
    out.extend_from_slice(&[0; PACKET_HEAD]);
    write(out);
    seal(&mut out[start..]);
    out.len() - start - PACKET_HEAD
}

/// Fills in the header of a packet: the first [`PACKET_HEAD`] bytes of `packet`, before its frames.
pub fn seal(packet: &mut [u8]) {
    let Some((head, frames)) = packet.split_first_chunk_mut::<PACKET_HEAD>() else { return };
    debug_assert!(frames.len() <= MAX_PACKET, "{} bytes would be refused", frames.len());
    // Saturate on overflow: the receiver rejects the maximum length, instead of misreading the
    // stream.
    let length = u32::try_from(frames.len()).unwrap_or(u32::MAX);
    head[0..4].copy_from_slice(&length.to_le_bytes());
    head[4..8].copy_from_slice(&(!length).to_le_bytes());
    head[8..12].copy_from_slice(&checksum(frames).to_le_bytes());
}

/// Splits the first packet off `buffer`. Returns its frames, and its size with the header. `None`
/// if the packet is not complete yet.
///
/// # Errors
///
/// [`PacketError`] if the packet is damaged or too large. Close the connection then.
pub fn split_packet(buffer: &[u8]) -> Result<Option<(&[u8], usize)>, PacketError> {
    let Some((head, rest)) = buffer.split_first_chunk::<PACKET_HEAD>() else { return Ok(None) };
    let word = |at| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let length = word(0);
    let inverted = word(4);
    let sum = word(8);
    // Check this before the limit, so that corruption in transit is not blamed on the sender.
    if length != !inverted {
        return Err(PacketError::Damaged);
    }
    let length = length as usize;
    if length > MAX_PACKET {
        return Err(PacketError::TooLong(length));
    }
    let Some(frames) = rest.get(..length) else { return Ok(None) };
    // The checksum need not cover the length, which its inverted copy has verified.
    if checksum(frames) != sum {
        return Err(PacketError::Damaged);
    }
    Ok(Some((frames, PACKET_HEAD + length)))
}

/// Calls `each` with every frame of a packet. An incomplete frame at the end is an error:
/// [`PacketError::Frames`].
pub fn frames<'a>(mut packet: &'a [u8], mut each: impl FnMut(&'a [u8])) -> Result<(), PacketError> {
    while !packet.is_empty() {
        // The checksum was right, so whatever is wrong here is the sender's fault.
        let (frame, length) = split(packet, MAX_FRAME).ok().flatten().ok_or(PacketError::Frames)?;
        each(frame);
        packet = &packet[length..];
    }
    Ok(())
}

/// The lower 32 bits of XXH3, which detect corruption as well as any other 32-bit checksum.
pub fn checksum(bytes: &[u8]) -> u32 {
    xxh3_64(bytes) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{encode_ping, encode_pong};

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
    fn a_packet_is_split_off_once_it_is_whole() {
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
    fn a_length_over_the_limit_is_refused_before_the_frames_are_there() {
        let length = MAX_PACKET as u32 + 1;
        let mut head = [0; PACKET_HEAD];
        head[0..4].copy_from_slice(&length.to_le_bytes());
        head[4..8].copy_from_slice(&(!length).to_le_bytes());
        assert_eq!(split_packet(&head), Err(PacketError::TooLong(MAX_PACKET + 1)));
    }
}
