//! The versions of the group's files. Each begins with a line that names its version, and ends with
//! the XXH3 of all bytes before. Later versions must keep both, or they are taken for damage.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use tombolo_platform::disk::disk;
use xxhash_rust::xxh3::Xxh3;

pub(crate) const IDENTITY: &[u8] = b"tombolo identity 2\n";
pub(crate) const LOG: &[u8] = b"tombolo log 2\n";
pub(crate) const SNAPSHOT: &[u8] = b"tombolo snapshot 2\n";

/// Returns the reason why a node must not start with a file that should begin with `known`.
pub(crate) fn startup_obstacle(file: &Path, known: &[u8]) -> Option<String> {
    match is_of_another_version(file, known) {
        Ok(true) => Some(format!(
            "its format version is not {}. Start the release that wrote it",
            known.trim_ascii_end().escape_ascii()
        )),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Some(format!("it cannot be read: {error}. Check the owner of the file"))
        }
        // A damaged file or a failing disk only ends the node's voting.
        Ok(false) | Err(_) => None,
    }
}

fn is_of_another_version(path: &Path, known: &[u8]) -> io::Result<bool> {
    let mut file = disk().open(path)?;
    let mut first = vec![0; known.len()];
    file.read_exact(&mut first)?;
    if first == known {
        return Ok(false);
    }
    let len = file.seek(SeekFrom::End(0))?;
    file.rewind()?;
    let mut body = BufReader::new((&mut file).take(len.saturating_sub(8)));
    let mut hash = Xxh3::new();
    while let piece @ [_, ..] = body.fill_buf()? {
        hash.update(piece);
        let count = piece.len();
        body.consume(count);
    }
    let mut checksum = [0; 8];
    file.read_exact(&mut checksum)?;
    Ok(hash.digest().to_le_bytes() == checksum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use xxhash_rust::xxh3::xxh3_64;

    #[test]
    fn another_version_is_an_obstacle_and_a_damaged_version_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("log");
        let check = |body: &[u8], summed: &[u8]| {
            std::fs::write(&file, [body, &xxh3_64(summed).to_le_bytes()].concat()).unwrap();
            startup_obstacle(&file, LOG)
        };
        assert_eq!(check(LOG, LOG), None);
        assert_eq!(check(b"tombolo log 9\n", LOG), None);
        assert!(check(b"tombolo log 9\n", b"tombolo log 9\n").is_some());
    }
}
