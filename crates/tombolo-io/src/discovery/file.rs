//! The backend that reads addresses from a file.
//!
//! A node polls its backends every few seconds, so the parsed file is cached together with its
//! size, modification time and inode. The cache is not trusted for a file that was modified within
//! the last two seconds, because a second change might not alter any of the three.

use std::fs::{self, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::discovery::{AddressError, DiscoveredNodes, Discovery, DiscoveryError, Problem};
use crate::timeouts::MTIME_SETTLE_TIME;

/// The size of the largest file that is read, in bytes. That is enough for tens of thousands of
/// addresses, and limits the cost of a wrong path.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// A file with one address per line.
///
/// A `#` begins a comment, also after an address. Blank lines are ignored. A line that is not an
/// address is skipped and reported with its number; the other lines count. The file may be missing
/// at first: that is reported as a problem, and is not an error.
///
/// ```text
/// # the first rack
/// node-1.example:7381
/// node-2.example:7381   # replaced in March
/// [fd00::3]:7381
/// ```
///
/// The file is read again when its size, its modification time or its inode has changed. To
/// replace it in one step, write another file and rename it.
#[derive(Debug)]
pub struct File {
    path: PathBuf,
    last: Option<CachedFile>,
}

/// The result of the last read, with the file's version at that time.
#[derive(Debug)]
struct CachedFile {
    file_version: FileVersion,
    found: DiscoveredNodes,
}

impl File {
    /// Creates a backend that reads the file at `path`. The file need not exist yet.
    pub fn new(path: impl AsRef<Path>) -> Self {
        Self { path: path.as_ref().to_owned(), last: None }
    }

    /// Reads the file, unless the last result is still valid.
    fn read_if_changed(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        let path = &self.path;
        let unreadable = |source| DiscoveryError::Unreadable { path: path.clone(), source };
        // Check the file type before opening, because opening a pipe would wait for its writer.
        if !fs::metadata(path).map_err(unreadable)?.is_file() {
            return Err(DiscoveryError::NotAFile { path: path.clone() });
        }
        let file = fs::File::open(path).map_err(unreadable)?;
        // Take the version before reading the content, so that a later write changes the version.
        let file_version = FileVersion::of(&file.metadata().map_err(unreadable)?);
        if let Some(last) = &self.last
            && last.file_version.is_unchanged(&file_version)
        {
            return Ok(last.found.clone());
        }
        let mut bytes = Vec::new();
        // Read one byte more than allowed, to tell a file that is too large from one that just
        // fits.
        file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(unreadable)?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(DiscoveryError::TooLarge { path: path.clone(), limit: MAX_FILE_BYTES });
        }
        let found = read_lines(path, &bytes);
        self.last = Some(CachedFile { file_version, found: found.clone() });
        Ok(found)
    }
}

impl Discovery for File {
    fn name(&self) -> String {
        format!("the file {}", self.path.display())
    }

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        match self.read_if_changed() {
            // Deployments may start a node before they write the file, so this is not an error.
            Err(DiscoveryError::Unreadable { path, source })
                if source.kind() == io::ErrorKind::NotFound =>
            {
                let problems = vec![Problem::NotThereYet { path }];
                Ok(DiscoveredNodes { addresses: Vec::new(), problems })
            }
            result => result,
        }
    }
}

fn read_lines(path: &Path, bytes: &[u8]) -> DiscoveredNodes {
    // Editors on Windows begin UTF-8 files with a byte order mark.
    let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    let mut found = DiscoveredNodes::default();
    for (index, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
        if let Err(error) = read_line(line, &mut found) {
            let path = path.to_owned();
            found.problems.push(Problem::WrongLine { path, line: index + 1, error });
        }
    }
    found
}

fn read_line(line: &[u8], found: &mut DiscoveredNodes) -> Result<(), AddressError> {
    // Comments are removed first, so that they may have any encoding.
    let before_comment = line.split(|byte| *byte == b'#').next().unwrap_or(line);
    // Trimming also removes the carriage return of a Windows line end.
    let address = before_comment.trim_ascii();
    if address.is_empty() {
        return Ok(());
    }
    match str::from_utf8(address) {
        Ok(address) => found.add(address),
        Err(_) => {
            let address = String::from_utf8_lossy(address).into_owned();
            Err(AddressError::NotText { address })
        }
    }
}

/// The metadata from which a change of the file can be detected without reading it.
#[derive(Debug, PartialEq, Eq)]
struct FileVersion {
    size: u64,
    /// `None` if the file system keeps no modification time. The file is then read every time.
    modified: Option<SystemTime>,
    inode: u64,
    /// True if the file was old enough that any later change must alter its modification time.
    settled: bool,
}

impl FileVersion {
    fn of(metadata: &Metadata) -> Self {
        let modified = metadata.modified().ok();
        // A time in the future has no age. Such a file is read every time.
        let age = modified.and_then(|at| SystemTime::now().duration_since(at).ok());
        Self {
            size: metadata.len(),
            modified,
            // Compare the inode, because a file that was renamed over this one may have the same
            // size and time.
            inode: inode(metadata),
            settled: age.is_some_and(|age| age >= MTIME_SETTLE_TIME),
        }
    }

    /// Returns true if the file has certainly not changed between this version and the version
    /// `now`.
    fn is_unchanged(&self, now: &Self) -> bool {
        self.settled && self == now
    }
}

#[cfg(unix)]
fn inode(metadata: &Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::ino(metadata)
}

/// Returns 0 on systems without inodes, where size and time have to be enough.
#[cfg(not(unix))]
fn inode(_: &Metadata) -> u64 {
    0
}

#[cfg(test)]
mod tests;
