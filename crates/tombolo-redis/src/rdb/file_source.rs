//! The bytes of a file, with their checksum.
//!
//! The decoder reads a few bytes at a time. Updating the checksum for each read would take longer
//! than the decoding. So [`FileSource`] takes the input in chunks, and adds a chunk to the checksum
//! once the decoder has read all of it.
//!
//! The input is a trait object, so that the decoder is compiled in this crate and with its
//! optimisations, and not in each crate that opens a file.
//!
//! Invariant: only bytes that the decoder has read are consumed from the input. The bytes behind a
//! file stay there, such as the writes that a primary sends after its snapshot.

use std::io::{self, BufRead, Read};

use super::format::{CHECKSUM, RunningChecksum};

/// Largest number of bytes that are copied from the input at once.
const MAX_CHUNK_BYTES: usize = 16 << 10;

/// An input that keeps the checksum of the bytes that were read.
pub(super) struct FileSource<'r> {
    input: Box<dyn BufRead + 'r>,
    /// A copy of the next bytes of `input`. They are neither consumed nor in `checksum` yet.
    chunk: Vec<u8>,
    /// Number of the bytes in `chunk` that were read.
    read: usize,
    checksum: RunningChecksum,
}

impl<'r> FileSource<'r> {
    pub(super) fn new(input: Box<dyn BufRead + 'r>) -> FileSource<'r> {
        FileSource { input, chunk: Vec::new(), read: 0, checksum: CHECKSUM.digest() }
    }

    /// Consumes the bytes that were read from the input, and returns the checksum of all so far.
    pub(super) fn consume_read_bytes(&mut self) -> u64 {
        self.checksum.update(&self.chunk[..self.read]);
        self.input.consume(self.read);
        self.chunk.clear();
        self.read = 0;
        self.checksum.clone().finalize()
    }

    #[inline(never)]
    fn read_across_chunks(&mut self, mut bytes: &mut [u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.read(bytes) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => bytes = &mut bytes[count..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Read for FileSource<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.read == self.chunk.len() {
            self.consume_read_bytes();
            let more = self.input.fill_buf()?;
            self.chunk.extend_from_slice(&more[..more.len().min(MAX_CHUNK_BYTES)]);
        }
        let count = (&self.chunk[self.read..]).read(bytes)?;
        self.read += count;
        Ok(count)
    }

    #[inline(always)]
    fn read_exact(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        let Some(next) = self.chunk.get(self.read..self.read + bytes.len()) else {
            return self.read_across_chunks(bytes);
        };
        bytes.copy_from_slice(next);
        self.read += bytes.len();
        Ok(())
    }
}
