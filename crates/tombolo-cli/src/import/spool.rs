//! A pipe through temporary files, whose writer never waits for its reader.
//!
//! A primary drops a replica that falls behind by some hundred megabytes. So the import takes all
//! writes at once, also while it is still busy with the snapshot.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

/// Size from which on a file gets a successor. A file is freed when all of it has been read.
const SEGMENT: u64 = 16 << 20;

/// A temporary file cannot be written.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot write a temporary file in {folder}: {0}. Set the variable TMPDIR to a directory with \
     enough space for the data of the source",
    folder = std::env::temp_dir().display()
)]
pub(super) struct NoRoom(pub(super) io::Error);

/// A range of a file.
#[derive(Clone)]
struct Piece {
    file: Arc<File>,
    start: u64,
    end: u64,
}

pub(super) struct Writer {
    pieces: Sender<Piece>,
    last: Option<Piece>,
}

/// Reads what was written. The input ends when the writer is dropped.
pub(super) struct Reader {
    pieces: Receiver<Piece>,
    current: Option<Piece>,
}

pub(super) fn pipe() -> (Writer, Reader) {
    let (sender, receiver) = channel();
    (Writer { pieces: sender, last: None }, Reader { pieces: receiver, current: None })
}

impl Writer {
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), NoRoom> {
        let (file, start) = match self.last.take().filter(|last| last.end < SEGMENT) {
            Some(last) => (last.file, last.end),
            None => (Arc::new(tempfile::tempfile().map_err(NoRoom)?), 0),
        };
        file.write_all_at(bytes, start).map_err(NoRoom)?;
        let piece = self.last.insert(Piece { file, start, end: start + bytes.len() as u64 });
        // Without a reader, nobody needs the bytes.
        let _ = self.pieces.send(piece.clone());
        Ok(())
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let rest = self.current.take().filter(|piece| piece.start < piece.end);
        let Some(piece) = rest.or_else(|| self.pieces.recv().ok()) else { return Ok(0) };
        let count = buffer.len().min((piece.end - piece.start) as usize);
        piece.file.read_exact_at(&mut buffer[..count], piece.start)?;
        self.current = Some(Piece { start: piece.start + count as u64, ..piece });
        Ok(count)
    }
}
