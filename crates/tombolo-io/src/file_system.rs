//! The traits of a file system, which the operating system and the simulated disk implement.

use std::fs::TryLockError;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

/// A file system. Creating, renaming or removing a file is durable only after [`Disk::sync_dir`] of
/// its directory.
pub trait Disk: Send + Sync {
    /// Creates or empties a file that only its owner can read, and opens it for writing.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Opens a file for reading.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Opens a file for reading and writing.
    fn open_to_write(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Creates a directory with the Unix permissions `mode`, unless it exists.
    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()>;

    /// Gives a file another name in its directory. A file of that name is replaced in one step.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes the name of a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory with its content.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Flushes the names in a directory.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns the paths in a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Returns what is at `path`. `None` if there is nothing, or after an error.
    fn kind(&self, path: &Path) -> Option<Kind>;

    /// Returns the path that symbolic links lead to, or `path` if nothing is there.
    fn follow_links(&self, path: &Path) -> PathBuf;
}

/// What a path refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A regular file, with its size in bytes.
    File(u64),
    /// A directory.
    Directory,
    /// A device, a pipe or a socket.
    Other,
}

/// An open file. A write is durable after [`DiskFile::sync`].
pub trait DiskFile: Read + Write + Seek + Send + Sync {
    /// Flushes the content and the size.
    fn sync(&mut self) -> io::Result<()>;

    /// Locks the file against other processes, until it is closed or the process ends.
    fn try_lock(&mut self) -> Result<(), TryLockError>;

    /// Sets the Unix permissions, durably.
    fn set_mode(&mut self, mode: u32) -> io::Result<()>;
}
