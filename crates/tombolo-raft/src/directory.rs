//! The directory of the group on one node: a file `identity`, and a directory for its seat.

use crate::rules::ClusterId;
use crate::types::MemberId;
use crate::versions::IDENTITY;
use std::io;
use std::path::PathBuf;
use tombolo_platform::disk::{self, Kind, disk, exists};
use tombolo_platform::task;
use xxhash_rust::xxh3::xxh3_64;

/// Bytes that a disk must take before a node that could not write tries again.
const FREE_SPACE_PROBE_BYTES: usize = 1 << 20;

/// A directory for the group alone, which is created once there is a group.
pub struct Directory {
    pub(crate) path: PathBuf,
    _lock: Box<dyn Send + Sync>,
}

impl Directory {
    /// `lock` keeps other nodes away from `path`. It is dropped with the last user of the
    /// directory: the group, or a thread that reads its log.
    pub fn new(path: PathBuf, lock: Box<dyn Send + Sync>) -> Directory {
        Directory { path, _lock: lock }
    }

    /// Reads the seat and the group of this node. `None` if it has never been bound to one.
    pub(crate) fn identity(&self) -> io::Result<Option<(MemberId, ClusterId)>> {
        let bytes = match disk::read(&self.path.join("identity")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // `create` leaves `identity.tmp`, so that a crash before `bind` is no loss.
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

    /// Binds this node to a group, with a seat whose files are complete. The files of the previous
    /// seat stay, for an operator who misses writes after a recovery. Older ones are removed.
    pub(crate) fn bind(&self, member_id: MemberId, cluster_id: &ClusterId) -> io::Result<()> {
        let previous = self.identity()?.map(|(member_id, _)| self.of(member_id));
        let mut bytes = postcard::to_extend(&(member_id, cluster_id), IDENTITY.to_vec())
            .map_err(io::Error::other)?;
        bytes.extend(checksum(&bytes));
        disk::save(&self.path.join("identity"), &bytes)?;
        // Only a new seat has the marker.
        let _ = disk().remove_file(&self.path.join("identity.tmp"));
        let Some(previous) = previous else { return Ok(()) };
        let mut older = disk().list(&self.path)?;
        older.retain(|path| disk().kind(path) == Some(Kind::Directory));
        older.retain(|path| *path != previous && *path != self.of(member_id));
        older.iter().try_for_each(|path| disk().remove_dir_all(path))
    }

    /// Fails if the disk has no room for the log to go on.
    pub(crate) fn check_free_space(&self) -> io::Result<()> {
        disk::create_dir(&self.path, 0o700)?;
        let probe = self.path.join("room");
        disk::save(&probe, &vec![0; FREE_SPACE_PROBE_BYTES])?;
        disk().remove_file(&probe)
    }

    /// Returns the directory of a seat.
    pub(crate) fn of(&self, member_id: MemberId) -> PathBuf {
        self.path.join(format!("{member_id:016x}"))
    }

    /// Creates the directory of a new seat.
    pub(crate) fn create(&self, member_id: MemberId) -> io::Result<PathBuf> {
        let dir = self.of(member_id);
        disk::create_dir(&dir, 0o700)?;
        disk::save(&self.path.join("identity.tmp"), &[])?;
        Ok(dir)
    }

    /// Returns the directory of a seat, without the snapshots that a crash has left unfinished.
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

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
}
