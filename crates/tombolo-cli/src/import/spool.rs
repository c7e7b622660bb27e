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
const SEGMENT_BYTES: u64 = 16 << 20;

/// A temporary file cannot be written.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot write a temporary file in {folder}: {0}. Set the variable TMPDIR to a directory with \
     enough space for the data of the source",
    folder = std::env::temp_dir().display()
)]
pub(super) struct TempFileError(pub(super) io::Error);

/// A range of a file.
#[derive(Clone)]
struct FileRange {
    file: Arc<File>,
    start: u64,
    end: u64,
}

pub(super) struct SpoolWriter {
    ranges: Sender<FileRange>,
    last: Option<FileRange>,
}

/// Reads what was written. The input ends when the writer is dropped.
pub(super) struct SpoolReader {
    ranges: Receiver<FileRange>,
    current: Option<FileRange>,
}

pub(super) fn spool() -> (SpoolWriter, SpoolReader) {
    let (sender, receiver) = channel();
    (SpoolWriter { ranges: sender, last: None }, SpoolReader { ranges: receiver, current: None })
}

impl SpoolWriter {
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), TempFileError> {
        let (file, start) = match self.last.take().filter(|last| last.end < SEGMENT_BYTES) {
            Some(last) => (last.file, last.end),
            None => (Arc::new(tempfile::tempfile().map_err(TempFileError)?), 0),
        };
        file.write_all_at(bytes, start).map_err(TempFileError)?;
        let range = self.last.insert(FileRange { file, start, end: start + bytes.len() as u64 });
        // Without a reader, nobody needs the bytes.
        let _ = self.ranges.send(range.clone());
        Ok(())
    }
}

impl Read for SpoolReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let rest = self.current.take().filter(|range| range.start < range.end);
        let Some(range) = rest.or_else(|| self.ranges.recv().ok()) else { return Ok(0) };
        let count = buffer.len().min((range.end - range.start) as usize);
        range.file.read_exact_at(&mut buffer[..count], range.start)?;
        self.current = Some(FileRange { start: range.start + count as u64, ..range });
        Ok(count)
    }
}
