//! Snapshots: a version, the host's state, its place in the log, and a checksum of all.

use crate::types::SnapshotMeta;
use crate::versions::SNAPSHOT;
use std::io::{self, BufReader, BufWriter, Cursor, Read, Seek, SeekFrom, Write};
use std::path::Path;
use tombolo_platform::disk::{NewFile, disk};
use xxhash_rust::xxh3::Xxh3;

/// Bytes at the end of a snapshot: the end of the state, and the checksum of all before.
const TRAILER: u64 = 16;

/// Offset of the state.
const START: u64 = SNAPSHOT.len() as u64;

/// A file, or memory in its place.
trait Medium: Read + Write + Seek + Send + Sync {}

impl<T: Read + Write + Seek + Send + Sync> Medium for T {}

/// The bytes of a snapshot.
pub(crate) struct Snapshot {
    bytes: Box<dyn Medium>,
    /// The file, until it is kept.
    temporary: Option<NewFile>,
}

/// Hashes and counts what is written through it.
struct Hashing<W>(W, Xxh3, u64);

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.0.write(bytes)?;
        self.1.update(&bytes[..count]);
        self.2 += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Snapshot {
    /// Begins an empty snapshot: in `dir`, or in memory.
    pub(crate) fn create(dir: Option<&Path>) -> io::Result<Snapshot> {
        let temporary = dir.map(|dir| NewFile::create(&dir.join("snapshot"))).transpose()?;
        let bytes: Box<dyn Medium> = match &temporary {
            Some(new) => Box::new(new.reopen()?),
            None => Box::new(Cursor::new(Vec::new())),
        };
        Ok(Snapshot { bytes, temporary })
    }

    /// Opens the snapshot that is kept in `dir`, if there is one, and checks all of it.
    pub(crate) fn open(dir: &Path) -> io::Result<Option<(Snapshot, SnapshotMeta)>> {
        let mut snapshot = match disk().open(&dir.join("snapshot")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => Snapshot { bytes: Box::new(file?), temporary: None },
        };
        let meta = snapshot.check()?;
        Ok(Some((snapshot, meta)))
    }

    /// Fills an empty snapshot. Returns the length of the state in bytes.
    pub(crate) fn fill(
        &mut self,
        meta: &SnapshotMeta,
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<u64> {
        let mut out = Hashing(BufWriter::new(&mut self.bytes), Xxh3::new(), 0);
        out.write_all(SNAPSHOT)?;
        state(&mut out)?;
        let length = out.2;
        out.write_all(&postcard::to_stdvec(meta).map_err(io::Error::other)?)?;
        out.write_all(&length.to_le_bytes())?;
        out.write_all(&out.1.digest().to_le_bytes())?;
        out.flush().map(|()| length - START)
    }

    /// Appends a piece of another node's snapshot.
    pub(crate) fn append(&mut self, piece: &[u8]) -> io::Result<()> {
        self.bytes.write_all(piece)
    }

    /// Reads at most `max` bytes from `offset` on.
    pub(crate) fn piece(&mut self, offset: u64, max: u64) -> io::Result<Vec<u8>> {
        let mut piece = Vec::new();
        self.bytes.seek(SeekFrom::Start(offset))?;
        (&mut self.bytes).take(max).read_to_end(&mut piece)?;
        Ok(piece)
    }

    /// Returns the end of the state, the offset of the trailer, and the checksum.
    fn trailer(&mut self) -> io::Result<(u64, u64, u64)> {
        let end = self.bytes.seek(SeekFrom::End(0))?.checked_sub(TRAILER).ok_or_else(damaged)?;
        let trailer = self.piece(end, TRAILER)?;
        let ([length, checksum], []) = trailer.as_chunks() else { return Err(damaged()) };
        Ok((u64::from_le_bytes(*length), end, u64::from_le_bytes(*checksum)))
    }

    /// Verifies the checksum, and returns the snapshot's place in the log.
    pub(crate) fn check(&mut self) -> io::Result<SnapshotMeta> {
        let (length, end, checksum) = self.trailer()?;
        let mut hashed = Hashing(io::sink(), Xxh3::new(), 0);
        self.bytes.rewind()?;
        io::copy(&mut (&mut self.bytes).take(end + TRAILER / 2), &mut hashed)?;
        if hashed.1.digest() != checksum || self.piece(0, START)? != SNAPSHOT {
            return Err(damaged());
        }
        postcard::from_bytes(&self.piece(length, end.saturating_sub(length))?).or(Err(damaged()))
    }

    /// Returns the length of the host's state, and its bytes.
    pub(crate) fn state(&mut self) -> io::Result<(u64, impl Read)> {
        let length = self.trailer()?.0.saturating_sub(START);
        self.bytes.seek(SeekFrom::Start(START))?;
        Ok((length, BufReader::new((&mut self.bytes).take(length))))
    }

    /// Makes this the snapshot of its directory, if it has one.
    pub(crate) fn keep(&mut self) -> io::Result<()> {
        self.temporary.take().map_or(Ok(()), NewFile::keep)
    }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the snapshot is damaged")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_changed_or_missing_byte_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let mut snapshot = Snapshot::create(Some(dir.path())).unwrap();
        snapshot.fill(&SnapshotMeta::default(), |out| out.write_all(b"state")).unwrap();
        snapshot.keep().unwrap();
        let (mut read, _) = Snapshot::open(dir.path()).unwrap().unwrap();
        assert_eq!(io::read_to_string(read.state().unwrap().1).unwrap(), "state");
        let path = dir.path().join("snapshot");
        let intact = std::fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut changed = intact.clone();
            changed[at] ^= 1;
            for bytes in [&changed, &intact[..at]] {
                std::fs::write(&path, bytes).unwrap();
                assert!(Snapshot::open(dir.path()).is_err(), "{at}");
            }
        }
    }
}
