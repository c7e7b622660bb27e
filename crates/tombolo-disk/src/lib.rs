//! Files that survive a power cut. Every file that Tombolo saves ends in [`NewFile::keep`].
//!
//! Each function fails with the error of the file system.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// A file that is being written under a temporary name. Only its owner can read it.
///
/// Dropping it before [`NewFile::keep`] removes it, and leaves the previous file as it was.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    temporary: PathBuf,
    path: PathBuf,
}

impl NewFile {
    /// Begins a file that is to replace `path`, or the file that a link there leads to.
    ///
    /// The temporary name is `PATH-RANDOM.tmp`, so that two writers of one path each save a whole
    /// file. A path that is no regular file, such as `/dev/null`, is refused.
    pub fn create(path: &Path) -> io::Result<NewFile> {
        if path.exists() && !path.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let mut temporary = path.clone().into_os_string();
        temporary.push(format!("-{:x}.tmp", RandomState::new().hash_one(&path)));
        NewFile::create_as(temporary.into(), path)
    }

    /// Begins a file under the name `temporary`, which no other writer may use meanwhile. Both
    /// names must be in one directory.
    pub fn create_as(temporary: PathBuf, path: PathBuf) -> io::Result<NewFile> {
        assert_eq!(temporary.parent(), path.parent(), "only one directory is flushed");
        Ok(NewFile { file: create_private(&temporary)?, temporary, path })
    }

    /// The file, open for writing and reading.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Gives the file its name, and returns when both are on the disk. After an error, or a power
    /// cut during the call, the name has either the whole file or the previous one.
    pub fn keep(self) -> io::Result<()> {
        // The content comes first, or a power cut could leave an empty file under the name.
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.path)?;
        flush_name(&self.path)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // Half a file is useless, and would keep its space on a disk that may be full.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Saves `bytes` as a [`NewFile`].
pub fn save(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = NewFile::create(path)?;
    new.file().write_all(bytes)?;
    new.keep()
}

/// Creates a directory and those above it, as far as they are missing, with the Unix permissions
/// `mode`. Returns when they are on the disk: a power cut would otherwise take their files too.
pub fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !dir.exists()).collect();
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, mode);
    builder.recursive(true).create(&path)?;
    missing.into_iter().try_for_each(flush_name)
}

/// Creates or empties a file that only its owner can read. A power cut may undo that.
pub fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.read(true).write(true).create(true).truncate(true).open(path)
}

/// Flushes the directory that has the name `path`.
fn flush_name(path: &Path) -> io::Result<()> {
    // The parent of a bare name is empty, and cannot be opened.
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
