//! The directory of the log, and reads and writes at a position.

use std::io::{self, Read, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tombolo_platform::disk::{Disk, File};

#[derive(Clone)]
pub(super) struct LogDirectory {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) path: PathBuf,
}

impl LogDirectory {
    /// Runs `work` with the path of the file `name`, and adds that path to its error.
    pub(super) fn on<T>(
        &self,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let path = self.path.join(name);
        work(&path).map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
    }

    /// Flushes the names.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.path)
    }
}

/// Reads `len` bytes, or fewer at the end of the file.
pub(super) fn read_at(file: &mut dyn File, at: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(len.min(file.seek(SeekFrom::End(0))?) as usize);
    file.seek(SeekFrom::Start(at))?;
    Read::take(file, len).read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub(super) fn write_at(file: &mut dyn File, at: u64, bytes: &[u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(at))?;
    file.write_all(bytes)
}
