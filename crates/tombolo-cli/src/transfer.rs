//! Saves the RDB file that a server sends after `SYNC`, for an export or an import.
//!
//! A server that generates the file while it sends it cannot state the file's length. To show a
//! percentage all the same, this module parses the file as it passes, and compares the number of
//! keys with the total from `INFO keyspace`.

use std::io::{self, BufReader, Read, Write};

use tombolo_redis::rdb::{Entry, Reader};

use crate::client::{Client, Reply};
use crate::terminal::{self, Progress, ProgressReader, Unit};

/// The side on which a transfer has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error(transparent)]
    Input(io::Error),
    #[error(transparent)]
    Output(io::Error),
}

/// Returns the total number of keys, from the reply to `INFO keyspace`. Returns `None` for an error
/// reply.
pub(crate) fn keys_in(info: &Reply) -> Option<u64> {
    let keys = |line: &str| line.split_once(":keys=")?.1.split(',').next()?.parse::<u64>().ok();
    Some(str::from_utf8(info.bytes()?).ok()?.lines().filter_map(keys).fold(0, u64::saturating_add))
}

/// Returns the number of the server's keys, or `None` if no progress bar is shown or the server
/// refuses.
pub(crate) fn expected_keys(client: &mut Client) -> io::Result<Option<u64>> {
    if !terminal::is_shown() {
        return Ok(None);
    }
    Ok(keys_in(&client.call(&["INFO", "keyspace"])?))
}

/// Copies all of `input` to `out`, even if it is not a valid RDB file. `keys` is the result of
/// [`expected_keys`].
pub(crate) fn receive(
    input: impl Read,
    out: &mut dyn Write,
    keys: Option<u64>,
) -> Result<(), TransferError> {
    let mut tee = Tee { input, out, failure: None };
    if keys.is_some() {
        // A parse error only ends the counting. The caller checks the saved file afterwards, and
        // reports the damage.
        let _ = count_keys(&mut tee, &Progress::start("receiving", Unit::Keys, keys));
    }
    let mut rest = ProgressReader::start("receiving", &mut tee, None);
    io::copy(&mut rest, &mut io::sink()).map_err(TransferError::Input)?;
    tee.failure.map_or(Ok(()), Err)
}

fn count_keys(input: impl Read, progress: &Progress) -> anyhow::Result<()> {
    let mut reader = Reader::open(BufReader::with_capacity(1 << 16, input))?;
    while let Some(entry) = reader.next_entry()? {
        progress.advance(u64::from(matches!(entry, Entry::Key(_))));
    }
    Ok(())
}

/// A reader that copies everything that is read to `out`. After an I/O error it reports the end of
/// the input, and saves the error in `failure`.
struct Tee<'a, R> {
    input: R,
    out: &'a mut dyn Write,
    failure: Option<TransferError>,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.failure.is_none() {
            match self.input.read(buffer) {
                Ok(count) => match self.out.write_all(&buffer[..count]) {
                    Ok(()) => return Ok(count),
                    Err(error) => self.failure = Some(TransferError::Output(error)),
                },
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => self.failure = Some(TransferError::Input(error)),
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counting_keys_changes_no_byte_and_hides_no_failure() {
        let mut damaged = b"REDIS0011\x00\x01k\x01v".to_vec();
        damaged.resize(100_000, 0xEE);
        let mut copy = Vec::new();
        receive(&damaged[..], &mut copy, Some(1)).unwrap();
        assert!(copy == damaged);
        let mut small = io::Cursor::new([0_u8; 8]);
        assert!(matches!(
            receive(&damaged[..], &mut small, Some(1)),
            Err(TransferError::Output(_))
        ));
    }
}
