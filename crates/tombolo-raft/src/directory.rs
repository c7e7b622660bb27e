//! The files of the Raft group on one node, and their format versions.
//!
//! ```text
//! identity             this node's member id and its cluster id
//! <member id>/log…     the Raft log and the vote; see `log/files.rs`
//! <member id>/snapshot the latest snapshot
//! ```
//!
//! A node gets a new member id whenever it starts over with an empty log, so each id has its own
//! subdirectory. The file `identity` says which one is current. It is replaced atomically, and only
//! after the new subdirectory is complete. So after a crash, the node has either its old log or its
//! new one.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use tombolo_io::disk::{self, Kind, disk, exists};
use tombolo_io::task;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::bootstrap::ClusterId;
use crate::types::MemberId;

/// Number of bytes that a disk must accept before a node that could not write uses it again.
const FREE_SPACE_PROBE_BYTES: usize = 1 << 20;

/// The directory for the Raft group's files on this node. It is created on disk only when the node
/// joins or bootstraps a group.
pub struct Directory {
    pub(crate) path: PathBuf,
    _lock: Box<dyn Send + Sync>,
}

impl Directory {
    /// Uses `path`, which must serve no other purpose. `lock` keeps other processes away from it.
    /// The lock is dropped with the last user of the directory: the group, or a thread that reads
    /// its log.
    pub fn new(path: PathBuf, lock: Box<dyn Send + Sync>) -> Directory {
        Directory { path, _lock: lock }
    }

    /// Reads this node's member id and cluster id from the file `identity`. Returns `None` if the
    /// node has never belonged to a Raft group, and an error if the file is damaged or lost.
    pub(crate) fn identity(&self) -> io::Result<Option<(MemberId, ClusterId)>> {
        let bytes = match disk::read(&self.path.join("identity")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // A log without the file `identity` normally means that the file was lost. But a
                // crash between `create` and `bind` leaves the same state. So `create` writes the
                // marker `identity.tmp`, which tells the two cases apart.
                let is_lost = exists(&self.path)
                    && !exists(&self.path.join("identity.tmp"))
                    && disk().list(&self.path)?.iter().any(|path| exists(&path.join("log")));
                let missing = || io::Error::other("the file `identity` is missing");
                return if is_lost { Err(missing()) } else { Ok(None) };
            }
            bytes => bytes?,
        };
        let checked = bytes.split_last_chunk().filter(|(body, stored)| **stored == checksum(body));
        let identity =
            checked.and_then(|(body, _)| postcard::from_bytes(body.strip_prefix(IDENTITY)?).ok());
        identity.map(Some).ok_or_else(|| io::Error::other("the file `identity` is damaged"))
    }

    /// Makes this node the member `member_id` of the group `cluster_id`, by saving both in the file
    /// `identity`. The log and snapshot files of `member_id` must be complete before this call.
    ///
    /// The files of the previous member id are kept, so that an operator can still look for writes
    /// that a recovery has lost. The files of older member ids are removed.
    pub(crate) fn bind(&self, member_id: MemberId, cluster_id: &ClusterId) -> io::Result<()> {
        let previous = self.identity()?.map(|(member_id, _)| self.of(member_id));
        let mut bytes =
            postcard::serialize_with_flavor(&(member_id, cluster_id), IDENTITY.to_vec())
                .map_err(io::Error::other)?;
        bytes.extend(checksum(&bytes));
        disk::save(&self.path.join("identity"), &bytes)?;
        // The marker may be missing, so ignore an error.
        let _ = disk().remove_file(&self.path.join("identity.tmp"));
        let Some(previous) = previous else { return Ok(()) };
        let mut older = disk().list(&self.path)?;
        older.retain(|path| disk().kind(path) == Some(Kind::Directory));
        older.retain(|path| *path != previous && *path != self.of(member_id));
        older.iter().try_for_each(|path| disk().remove_dir_all(path))
    }

    /// Fails if the disk has too little free space for the log to continue.
    pub(crate) fn check_free_space(&self) -> io::Result<()> {
        disk::create_dir(&self.path, 0o700)?;
        let probe = self.path.join("room");
        disk::save(&probe, &vec![0; FREE_SPACE_PROBE_BYTES])?;
        disk().remove_file(&probe)
    }

    /// Returns the subdirectory of a member id.
    pub(crate) fn of(&self, member_id: MemberId) -> PathBuf {
        self.path.join(format!("{member_id:016x}"))
    }

    /// Creates the subdirectory of a new member id.
    pub(crate) fn create(&self, member_id: MemberId) -> io::Result<PathBuf> {
        let dir = self.of(member_id);
        disk::create_dir(&dir, 0o700)?;
        disk::save(&self.path.join("identity.tmp"), &[])?;
        Ok(dir)
    }

    /// Returns the subdirectory of a member id, after deleting any snapshots that a crash has left
    /// unfinished.
    pub(crate) fn open(&self, member_id: MemberId) -> io::Result<PathBuf> {
        let dir = self.of(member_id);
        let is_unfinished = |path: &PathBuf| {
            path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"snapshot-"))
        };
        let mut unfinished = disk().list(&dir)?.into_iter().filter(is_unfinished);
        unfinished.try_for_each(|path| disk().remove_file(&path))?;
        Ok(dir)
    }
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    xxh3_64(bytes).to_le_bytes()
}

/// Runs work on a thread that may block.
pub(crate) async fn blocking<R: Send + 'static>(
    work: impl FnOnce() -> io::Result<R> + Send + 'static,
) -> io::Result<R> {
    task::spawn_blocking(work).await.map_err(io::Error::other)?
}

// ---- Format versions ----------------------------------------------------------------------------
//
// The files `identity`, `log` and `snapshot` each begin with one of the lines below, which names
// the format version. Each ends with the XXH3 of all bytes before. Later versions must keep both
// conventions. Otherwise this release would report their files as damaged, and not as written by
// another release.

pub(crate) const IDENTITY: &[u8] = b"tombolo identity 2\n";
pub(crate) const LOG: &[u8] = b"tombolo log 2\n";
pub(crate) const SNAPSHOT: &[u8] = b"tombolo snapshot 2\n";

/// Returns the reason why the node must refuse to start with `file`, or `None` if it may start. It
/// must refuse if the file is intact but does not begin with the version line `known`, or if the
/// process may not read the file.
pub(crate) fn startup_obstacle(file: &Path, known: &[u8]) -> Option<String> {
    match is_of_another_version(file, known) {
        Ok(true) => Some(format!(
            "its format version is not {}. Start the release that wrote it",
            known.trim_ascii_end().escape_ascii()
        )),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Some(format!("it cannot be read: {error}. Check the owner of the file"))
        }
        // A damaged file or a failing disk does not prevent the start. The node only stops voting.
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
    use std::fs;
    use xxhash_rust::xxh3::xxh3_64;

    #[test]
    fn a_lost_identity_is_a_fault_and_a_crash_before_the_first_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().join("strict"), Box::new(()));
        assert_eq!(directory.identity().unwrap(), None);
        fs::write(directory.create(1).unwrap().join("log"), "").unwrap();
        assert_eq!(directory.identity().unwrap(), None);
        let cluster_id = ClusterId { id: 1, recoveries: 0, initial_voters: [].into() };
        directory.bind(1, &cluster_id).unwrap();
        assert_eq!(directory.identity().unwrap(), Some((1, cluster_id)));
        fs::remove_file(directory.path.join("identity")).unwrap();
        directory.identity().unwrap_err();
    }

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
