//! Saving files so that they survive a power cut.
//!
//! Overwriting a snapshot in place could leave half of it after a crash. So Tombolo saves a file as
//! a [`NewFile`]. It writes under a temporary name, and [`NewFile::keep`] then flushes the content,
//! renames the file, and flushes the directory.
//!
//! Invariant: at every moment, the final name has either the previous file or the complete new one.
//!
//! Each function blocks, and fails with the error of the file system.

mod drive;

pub use crate::file_system::{Disk, DiskFile, Kind};
pub use drive::{Drive, Operation};

use crate::{current, random};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Returns the file system of the current platform.
pub fn disk() -> Arc<dyn Disk> {
    current().disk()
}

/// Returns true if there is anything at `path`.
pub fn exists(path: &Path) -> bool {
    disk().kind(path).is_some()
}

/// Reads an entire file.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    disk().open(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads an entire file of UTF-8 text.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(disk().open(path.as_ref())?)
}

/// A file that is being written under a temporary name. Only its owner can read it.
///
/// Dropping it before [`NewFile::keep`] removes it, and leaves the previous file as it was.
pub struct NewFile {
    disk: Arc<dyn Disk>,
    file: Box<dyn DiskFile>,
    temporary: PathBuf,
    path: PathBuf,
    is_renamed: bool,
}

impl NewFile {
    /// Creates a file that will replace `path`, or the target if `path` is a symbolic link.
    ///
    /// The temporary name is `PATH-RANDOM.tmp`, so that two concurrent writers of one path do not
    /// mix their content. A path that is not a regular file, such as `/dev/null`, is refused.
    pub fn create(path: &Path) -> io::Result<NewFile> {
        if let Some(Kind::Directory | Kind::Other) = disk().kind(path) {
            return Err(io::Error::other("it is not a regular file"));
        }
        let path = disk().follow_links(path);
        let mut temporary = path.clone().into_os_string();
        temporary.push(format!("-{:x}.tmp", random()));
        NewFile::create_as(temporary.into(), path)
    }

    /// Does [`NewFile::create`] with a given `temporary` name, which no other writer may use
    /// meanwhile.
    ///
    /// # Panics
    ///
    /// If the two names are not in the same directory.
    pub fn create_as(temporary: PathBuf, path: PathBuf) -> io::Result<NewFile> {
        assert_eq!(temporary.parent(), path.parent(), "only one directory is flushed");
        let disk = disk();
        Ok(NewFile { file: disk.create(&temporary)?, disk, temporary, path, is_renamed: false })
    }

    /// The name of the file until it is kept.
    pub fn temporary(&self) -> &Path {
        &self.temporary
    }

    /// The file, open for writing and reading.
    pub fn file(&mut self) -> &mut dyn DiskFile {
        &mut *self.file
    }

    /// Opens the file a second time, for a handle that outlasts [`NewFile::keep`].
    pub fn reopen(&self) -> io::Result<Box<dyn DiskFile>> {
        self.disk.open_to_write(&self.temporary)
    }

    /// Renames the file to its final name, and returns when both content and name are durable.
    /// After an error, or a power cut during the call, the name has either the complete new file or
    /// the previous one.
    pub fn keep(mut self) -> io::Result<()> {
        // Flush the content before the rename, or a power cut could leave an empty file under the
        // final name.
        self.file.sync()?;
        self.disk.rename(&self.temporary, &self.path)?;
        self.is_renamed = true;
        flush_name(&*self.disk, &self.path)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.is_renamed {
            // Remove the incomplete file, because it takes space on a disk that may be full.
            let _ = self.disk.remove_file(&self.temporary);
        }
    }
}

/// Saves `bytes` as a [`NewFile`].
pub fn save(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut new = NewFile::create(path)?;
    new.file().write_all(bytes)?;
    new.keep()
}

/// Creates a directory and its missing parents, with the Unix permissions `mode`. Returns when they
/// are durable. Otherwise a power cut could lose them, with all files in them.
pub fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    let disk = disk();
    let path = std::path::absolute(path)?;
    let is_missing = |dir: &&Path| disk.kind(dir) != Some(Kind::Directory);
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    missing.into_iter().rev().try_for_each(|dir| {
        disk.create_dir(dir, mode)?;
        flush_name(&*disk, dir)
    })
}

/// Makes the name `path` durable, by flushing its parent directory.
fn flush_name(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    // The parent of a bare name is empty, and cannot be opened.
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    disk.sync_dir(parent.unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn an_abandoned_file_does_not_affect_another_writer_of_the_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let mut first = NewFile::create(&path).unwrap();
        first.file().write_all(b"whole").unwrap();
        let mut second = NewFile::create(&path).unwrap();
        second.file().write_all(b"ha").unwrap();
        first.keep().unwrap();
        drop(second);
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_link_is_followed_and_a_device_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [link, file] = ["link", "a/b/file"].map(|name| dir.path().join(name));
        create_dir(file.parent().unwrap(), 0o700).unwrap();
        save(&file, b"old").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        save(&link, b"new").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert!(NewFile::create(Path::new("/dev/null")).is_err());
    }
}
