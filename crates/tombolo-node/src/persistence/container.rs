//! The container of snapshots and backups: checksummed blocks, written and read one at a time.
//!
//! All numbers are little-endian.
//!
//! | part | bytes |
//! |---|---|
//! | prelude | `TOMBOLO\n`, u16 version, u8 kind, u8 0, u32 checksum of those 12 bytes |
//! | block, any number | u32 packed length, u32 length, u64 checksum, the packed bytes (LZ4) |
//! | trailer | u32 0, u32 0, u64 checksum of all checksums |
//!
//! A block's checksum is XXH3, seeded with its number and length, so that swapped blocks are found.
//! Nothing may follow the trailer. A file without a trailer was cut off.

use tombolo_wire::MAX_FRAME;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// First bytes of every container.
const MAGIC: &[u8; 8] = b"TOMBOLO\n";

const PRELUDE_BYTES: usize = 16;
const BLOCK_HEADER_BYTES: usize = 16;

/// Size in bytes at which a block is ended.
const BLOCK_BYTES: usize = 256 << 10;

/// The largest size of a block in bytes. It occurs when a frame of the maximum size is added to an
/// almost full block.
const MAX_BLOCK_BYTES: usize = MAX_FRAME + BLOCK_BYTES;

/// The format version of snapshots. The next release must still read it.
const SNAPSHOT_VERSION: u16 = 6;

/// The format version of backups. All later releases must still read it.
const BACKUP_VERSION: u16 = 5;

/// Type of the content of a container.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ContainerKind {
    Snapshot = 1,
    Backup = 2,
}

impl ContainerKind {
    /// Returns the version of the format. It is raised with every change to the container or to the
    /// bytes inside; see "Change a format" in `CONTRIBUTING.md`.
    fn version(self) -> u16 {
        match self {
            ContainerKind::Snapshot => SNAPSHOT_VERSION,
            ContainerKind::Backup => BACKUP_VERSION,
        }
    }
}

/// The reason why a snapshot or a backup file cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    /// The file is not a Tombolo snapshot or backup.
    #[error("it is not a Tombolo {0}")]
    Foreign(&'static str),
    /// The file has a format version that this release cannot read. Use the release that wrote it,
    /// or one that supports both versions.
    #[error("it has format version {found}, and this release reads version {known}")]
    Version {
        /// Version of the file.
        found: u16,
        /// Version that this release reads.
        known: u16,
    },
    /// The file is corrupt: the checksum of a block does not match.
    #[error("its block {block} has a wrong checksum")]
    Checksum {
        /// Number of the block, from 0.
        block: u64,
    },
    /// The file is truncated.
    #[error("it is truncated after block {blocks}")]
    CutOff {
        /// Number of complete blocks.
        blocks: u64,
    },
    /// The file has extra bytes after its end marker.
    #[error("it has extra data after its end")]
    Trailing,
    /// All checksums are right, but the content is invalid.
    #[error("its content cannot be read: {0}")]
    Content(String),
}

/// Writes a container to memory, block by block. The caller appends its data to
/// [`ContainerWriter::raw`], and moves the finished bytes from `out` to their destination.
pub(crate) struct ContainerWriter {
    /// The uncompressed bytes of the current block.
    raw: Vec<u8>,
    blocks: u64,
    /// A hash over the checksums of all finished blocks, for the trailer.
    chain: u64,
}

impl ContainerWriter {
    /// Begins a container: appends its prelude to `out`.
    pub(crate) fn new(kind: ContainerKind, out: &mut Vec<u8>) -> ContainerWriter {
        let start = out.len();
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&kind.version().to_le_bytes());
        out.extend_from_slice(&[kind as u8, 0]);
        let hash = xxh3_64(&out[start..]) as u32;
        out.extend_from_slice(&hash.to_le_bytes());
        ContainerWriter { raw: Vec::new(), blocks: 0, chain: 0 }
    }

    /// Returns the buffer of the current block. Append the next data to it.
    pub(crate) fn raw(&mut self) -> &mut Vec<u8> {
        &mut self.raw
    }

    /// Ends the block if it has reached [`BLOCK_BYTES`]. Data that was appended between two calls
    /// is never split between blocks.
    pub(crate) fn end_block_if_full(&mut self, out: &mut Vec<u8>) {
        if self.raw.len() >= BLOCK_BYTES {
            self.end_block(out);
        }
    }

    /// Ends the block, and appends it to `out`. Does nothing if the block is empty.
    pub(crate) fn end_block(&mut self, out: &mut Vec<u8>) {
        if self.raw.is_empty() {
            return;
        }
        let packed = lz4_flex::block::compress(&self.raw);
        let hash = checksum(&packed, self.blocks, self.raw.len());
        out.extend_from_slice(&(packed.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.raw.len() as u32).to_le_bytes());
        out.extend_from_slice(&hash.to_le_bytes());
        out.extend_from_slice(&packed);
        self.chain = chained(self.chain, hash);
        self.blocks += 1;
        self.raw.clear();
        // A single large record must not hold its memory until the end of the file.
        self.raw.shrink_to(4 * BLOCK_BYTES);
    }

    /// Ends the last block, and appends the trailer to `out`.
    pub(crate) fn end(mut self, out: &mut Vec<u8>) {
        self.end_block(out);
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(&chained(self.chain, self.blocks).to_le_bytes());
    }
}

/// Reads a snapshot or backup file block by block. The caller pushes the file's bytes in portions
/// of any size.
pub(crate) struct ContainerReader {
    kind: ContainerKind,
    bytes: Vec<u8>,
    /// Offset in `bytes` of the first unread byte.
    at: usize,
    begun: bool,
    ended: bool,
    blocks: u64,
    chain: u64,
}

impl ContainerReader {
    pub(crate) fn new(kind: ContainerKind) -> ContainerReader {
        let bytes = Vec::new();
        ContainerReader { kind, bytes, at: 0, begun: false, ended: false, blocks: 0, chain: 0 }
    }

    /// Returns the number of bytes that wait for the rest of their block.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// Adds the next bytes of the container.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes.drain(..self.at);
        self.at = 0;
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next block, decompressed. Returns `None` until all its bytes have been pushed,
    /// and after the trailer.
    pub(crate) fn next(&mut self) -> Result<Option<Vec<u8>>, Damage> {
        if !self.begun && !self.begin()? {
            return Ok(None);
        }
        let rest = &self.bytes[self.at..];
        if self.ended {
            return if rest.is_empty() { Ok(None) } else { Err(Damage::Trailing) };
        }
        let Some((head, body)) = rest.split_first_chunk::<BLOCK_HEADER_BYTES>() else {
            return Ok(None);
        };
        let wrong = Damage::Checksum { block: self.blocks };
        let [a, b, c, d, e, f, g, h, hash @ ..] = *head;
        let packed = u32::from_le_bytes([a, b, c, d]) as usize;
        let length = u32::from_le_bytes([e, f, g, h]) as usize;
        let hash = u64::from_le_bytes(hash);
        if packed == 0 {
            if length != 0 || hash != chained(self.chain, self.blocks) {
                return Err(wrong);
            }
            self.ended = true;
            self.at += BLOCK_HEADER_BYTES;
            // Call `next` again to check that nothing follows the trailer.
            return self.next();
        }
        // Check the lengths before the body arrives, so that a damaged length cannot make the
        // reader collect or allocate gigabytes.
        if length > MAX_BLOCK_BYTES || packed > lz4_flex::block::get_maximum_output_size(length) {
            return Err(wrong);
        }
        let Some(body) = body.get(..packed) else { return Ok(None) };
        if checksum(body, self.blocks, length) != hash {
            return Err(wrong);
        }
        // The checksum covers `length`, so this allocates no more than the writer had.
        let raw = lz4_flex::block::decompress(body, length).map_err(|_| wrong.clone())?;
        if raw.len() != length {
            return Err(wrong);
        }
        self.at += BLOCK_HEADER_BYTES + packed;
        self.chain = chained(self.chain, hash);
        self.blocks += 1;
        Ok(Some(raw))
    }

    /// Checks, after the last bytes, that the container is complete.
    pub(crate) fn end(&self) -> Result<(), Damage> {
        match (self.begun, self.ended) {
            (_, true) => Ok(()),
            (false, _) if !self.bytes.starts_with(MAGIC) => Err(self.foreign()),
            _ => Err(Damage::CutOff { blocks: self.blocks }),
        }
    }

    /// Reads and checks the prelude, the first 16 bytes of the file. Returns false if they have not
    /// all been pushed yet.
    fn begin(&mut self) -> Result<bool, Damage> {
        let rest = &self.bytes[self.at..];
        // Refuse a foreign file by its first bytes, even if it is shorter than a prelude.
        if !rest.starts_with(&MAGIC[..rest.len().min(MAGIC.len())]) {
            return Err(self.foreign());
        }
        let Some(prelude) = rest.first_chunk::<PRELUDE_BYTES>() else { return Ok(false) };
        let [.., v, w, kind, _, a, b, c, d] = *prelude;
        if xxh3_64(&prelude[..12]) as u32 != u32::from_le_bytes([a, b, c, d]) {
            return Err(Damage::Checksum { block: 0 });
        }
        // Check the kind and the version only after the checksum, so that a damaged version does
        // not look like a file of another release.
        if kind != self.kind as u8 {
            return Err(self.foreign());
        }
        let found = u16::from_le_bytes([v, w]);
        let known = self.kind.version();
        if found != known {
            return Err(Damage::Version { found, known });
        }
        self.begun = true;
        self.at += PRELUDE_BYTES;
        Ok(true)
    }

    fn foreign(&self) -> Damage {
        Damage::Foreign(match self.kind {
            ContainerKind::Snapshot => "snapshot",
            ContainerKind::Backup => "backup",
        })
    }
}

fn checksum(packed: &[u8], block: u64, length: usize) -> u64 {
    xxh3_64_with_seed(packed, (block << 32) ^ length as u64)
}

fn chained(chain: u64, hash: u64) -> u64 {
    xxh3_64_with_seed(&hash.to_le_bytes(), chain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(items: &[Vec<u8>]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut writer = ContainerWriter::new(ContainerKind::Backup, &mut out);
        for item in items {
            writer.raw().extend_from_slice(item);
            writer.end_block_if_full(&mut out);
        }
        writer.end(&mut out);
        out
    }

    fn read(bytes: &[u8], piece: usize) -> Result<Vec<u8>, Damage> {
        let mut reader = ContainerReader::new(ContainerKind::Backup);
        let mut all = Vec::new();
        for piece in bytes.chunks(piece) {
            reader.push(piece);
            while let Some(block) = reader.next()? {
                all.extend_from_slice(&block);
            }
        }
        reader.end()?;
        Ok(all)
    }

    #[test]
    fn a_container_can_be_read_in_pieces_of_any_size() {
        let items: Vec<Vec<u8>> = (0..40u32).map(|n| vec![n as u8; 20_000]).collect();
        let bytes = container(&items);
        for piece in [1, 7, 4096, usize::MAX] {
            assert_eq!(read(&bytes, piece).as_deref(), Ok(&items.concat()[..]));
        }
        assert_eq!(read(&container(&[]), 5), Ok(Vec::new()));
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let bytes = container(&[(0..200u8).collect()]);
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1 << (at % 8);
            // The checksum of the prelude covers its unused byte, too.
            assert!(read(&flipped, 64).is_err(), "byte {at}");
            let cut = read(&bytes[..at], 64).unwrap_err();
            let foreign = Damage::Foreign("backup");
            assert!(matches!(cut, Damage::CutOff { .. }) || cut == foreign && at < 8, "{at}");
        }
        assert_eq!(read(&[&bytes[..], b"x"].concat(), 64), Err(Damage::Trailing));
    }

    #[test]
    fn swapped_blocks_are_detected() {
        let one = container(&[vec![1; BLOCK_BYTES], vec![2; BLOCK_BYTES]]);
        let length = (one.len() - PRELUDE_BYTES - BLOCK_HEADER_BYTES) / 2;
        let (first, rest) = one[PRELUDE_BYTES..].split_at(length);
        let (second, end) = rest.split_at(length);
        let swapped = [&one[..PRELUDE_BYTES], second, first, end].concat();
        assert_eq!(read(&swapped, 64), Err(Damage::Checksum { block: 0 }));
    }

    #[test]
    fn another_format_version_is_reported() {
        let mut bytes = container(&[]);
        bytes[8] = 99;
        let hash = xxh3_64(&bytes[..12]) as u32;
        bytes[12..16].copy_from_slice(&hash.to_le_bytes());
        assert_eq!(read(&bytes, 64), Err(Damage::Version { found: 99, known: BACKUP_VERSION }));
    }
}
