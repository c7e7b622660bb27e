//! Packets: groups of frames between two linked nodes, protected by a checksum.
//!
//! TCP's own checksum has only 16 bits, and memory along the path may be faulty. A flipped bit in a
//! value would leave two nodes with different values under one dot, and no sync looks for that. So
//! all bytes of a link travel in packets, and a packet with a wrong checksum ends the link.
//!
//! A packet contains the frames that were queued together. Ops are encoded once for all links, and
//! so is their checksum.
//!
//! The format does not limit the size of a packet. The receiver decides how much it buffers.

use crate::frame::{MAX_FRAME, TO_THE_END, split_frame};
use xxhash_rust::xxh3::xxh3_64;

/// Length of a packet's header: the length of the frames, a check of that length, and the checksum.
///
/// The length has its own check, because a receiver with a wrong length would wait for bytes that
/// never come, instead of finding the error.
pub const PACKET_HEAD: usize = 16;

/// Size in bytes above which a packet is worth sharing between links instead of being copied.
pub const LARGE_PACKET: usize = 512 << 10;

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

/// Appends a packet with the frames that `write` appends. Returns their size in bytes.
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

/// Calls `each` with every frame of a packet. An incomplete frame at the end is an error:
/// [`PacketError::Frames`].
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

/// The lower 32 bits of XXH3, which detect corruption as well as any other 32-bit checksum.
pub fn checksum(bytes: &[u8]) -> u32 {
    xxh3_64(bytes) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::framed;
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
}
