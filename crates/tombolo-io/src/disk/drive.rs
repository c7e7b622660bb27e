//! A disk in memory, for tests and simulators.
//!
//! Code that saves files must survive failed operations and power cuts, which a real disk does not
//! produce on demand. A [`Drive`] keeps two states of every file and directory: what a process
//! sees, and what has been flushed. [`Drive::cut_power`] loses or corrupts a random part of the
//! difference. For example, a file that was renamed before it was flushed may have garbage under
//! its new name afterwards.
//!
//! Each operation first calls the function that was passed to [`Drive::mount`], which can delay it
//! or make it fail.

use crate::file_system::{Disk, DiskFile, Kind};
use parking_lot::Mutex;
use rand::{Rng, RngExt};
use std::collections::BTreeMap;
use std::fs::TryLockError;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::mem;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const SECTOR: usize = 512;

/// An operation on a [`Drive`], which is about to be carried out.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    /// Opens or reads a file, or lists a directory.
    Read,
    /// Creates a file or a directory, or renames a file.
    Name,
    /// Removes a file or a directory.
    Remove,
    /// Writes these bytes. If it fails, the first half of them is written.
    Write(&'a [u8]),
    /// Flushes a file or a directory.
    Sync,
}

/// A hook that is called before each operation, with the path concerned. It may block, or return an
/// error that the operation then fails with.
type OperationHook = dyn Fn(&Path, Operation<'_>) -> io::Result<()> + Send + Sync;

/// A disk in memory, with absolute paths. It begins with an empty root. Clones share it.
#[derive(Clone, Default)]
pub struct Drive(Arc<Mutex<Namespace>>);

#[derive(Default)]
struct Namespace {
    /// The files and directories that a process sees.
    visible: BTreeMap<PathBuf, Entry>,
    /// The files and directories as of their last flush.
    durable: BTreeMap<PathBuf, Entry>,
    /// The changes to directories that are not flushed yet, oldest first. Each change, such as a
    /// rename, is atomic and affects one directory. It maps paths to their new entries, where
    /// `None` means a removal.
    pending: Vec<Vec<(PathBuf, Option<Entry>)>>,
}

#[derive(Clone)]
enum Entry {
    Directory,
    File(Arc<Mutex<Inode>>),
}

#[derive(Default)]
struct Inode {
    bytes: Vec<u8>,
    durable: Vec<u8>,
    /// The ranges of `bytes` that were written since the last flush, and so may differ from
    /// `durable`.
    dirty: Vec<Range<usize>>,
    is_locked: bool,
}

impl Drive {
    /// Returns the file system for a new process, and releases the file locks of earlier processes.
    /// `hook` is called before each operation, and may block or make the operation fail.
    pub fn mount(
        &self,
        hook: impl Fn(&Path, Operation<'_>) -> io::Result<()> + Send + Sync + 'static,
    ) -> Arc<dyn Disk> {
        self.0.lock().inodes().for_each(|(_, inode)| inode.lock().is_locked = false);
        Arc::new(MountedDrive { drive: self.clone(), hook: Arc::new(hook) })
    }

    /// Simulates a power cut. A random subset of the unflushed changes survives. A sector with an
    /// unflushed write may also end up with zeros or random bytes.
    pub fn cut_power(&self, rng: &mut impl Rng) {
        let names = &mut *self.0.lock();
        for change in mem::take(&mut names.pending) {
            if rng.random() {
                apply_change(&mut names.durable, &change);
            }
        }
        // Drop entries whose directory was lost. The paths are sorted, so a directory comes before
        // its content.
        names.visible.clear();
        for (path, entry) in mem::take(&mut names.durable) {
            if names.check_parent(&path).is_ok() {
                names.visible.insert(path, entry);
            }
        }
        names.durable = names.visible.clone();
        names.inodes().for_each(|(_, inode)| inode.lock().lose_unflushed_writes(rng));
    }

    /// Returns the paths of all files.
    pub fn files(&self) -> Vec<PathBuf> {
        self.0.lock().inodes().map(|(path, _)| path.clone()).collect()
    }

    /// Changes the content of a file durably, to simulate corruption.
    ///
    /// # Panics
    ///
    /// If there is no such file.
    pub fn damage<R>(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let inode = self.0.lock().inode(path).expect("the file exists");
        let inode = &mut *inode.lock();
        let result = change(&mut inode.bytes);
        inode.durable.clone_from(&inode.bytes);
        inode.dirty.clear();
        result
    }
}

impl Namespace {
    fn inodes(&self) -> impl Iterator<Item = (&PathBuf, &Arc<Mutex<Inode>>)> {
        self.visible.iter().filter_map(|(path, entry)| match entry {
            Entry::File(inode) => Some((path, inode)),
            Entry::Directory => None,
        })
    }

    fn inode(&self, path: &Path) -> io::Result<Arc<Mutex<Inode>>> {
        match self.visible.get(path) {
            Some(Entry::File(inode)) => Ok(Arc::clone(inode)),
            Some(Entry::Directory) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn check_dir(&self, path: &Path) -> io::Result<()> {
        let is_root = path.parent().is_none();
        let is_dir = is_root || matches!(self.visible.get(path), Some(Entry::Directory));
        if is_dir { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    fn check_parent(&self, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), |dir| self.check_dir(dir))
    }

    fn change(&mut self, change: Vec<(PathBuf, Option<Entry>)>) {
        apply_change(&mut self.visible, &change);
        self.pending.push(change);
    }
}

fn apply_change(names: &mut BTreeMap<PathBuf, Entry>, change: &[(PathBuf, Option<Entry>)]) {
    for (path, entry) in change {
        match entry {
            Some(entry) => _ = names.insert(path.clone(), entry.clone()),
            None => names.retain(|other, _| !other.starts_with(path)),
        }
    }
}

impl Inode {
    /// Applies a power cut to this file. Each sector with an unflushed write ends up with the new
    /// bytes, the old bytes, zeros or garbage. The file may also lose a part of its unflushed
    /// growth.
    fn lose_unflushed_writes(&mut self, rng: &mut impl Rng) {
        if self.dirty.is_empty() {
            return;
        }
        let loss = [0.0, 0.02, 0.5, 1.0][rng.random_range(0..4)];
        let flushed_len = self.durable.len();
        self.durable.resize(self.bytes.len(), 0);
        for range in mem::take(&mut self.dirty) {
            for position in (range.start / SECTOR * SECTOR..range.end).step_by(SECTOR) {
                let sector = position..self.bytes.len().min(position + SECTOR);
                match (rng.random_bool(loss), rng.random_range(0..3)) {
                    (false, _) => self.durable[sector.clone()].copy_from_slice(&self.bytes[sector]),
                    (true, 0) => rng.fill_bytes(&mut self.durable[sector]),
                    (true, 1) => self.durable[sector].fill(0),
                    (true, _) => {}
                }
            }
        }
        if rng.random() {
            self.durable.truncate(rng.random_range(flushed_len..=self.bytes.len()));
        }
        self.bytes.clone_from(&self.durable);
    }
}

struct MountedDrive {
    drive: Drive,
    hook: Arc<OperationHook>,
}

impl MountedDrive {
    fn handle(&self, path: &Path, inode: Arc<Mutex<Inode>>) -> Box<dyn DiskFile> {
        let hook = Arc::clone(&self.hook);
        Box::new(OpenFile { hook, path: path.to_owned(), inode, position: 0, has_lock: false })
    }
}

impl Disk for MountedDrive {
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        (self.hook)(path, Operation::Name)?;
        let mut names = self.drive.0.lock();
        names.check_parent(path)?;
        let inode = names.inode(path).unwrap_or_default();
        let is_locked = inode.lock().is_locked;
        *inode.lock() = Inode { is_locked, ..Inode::default() };
        names.change(vec![(path.to_owned(), Some(Entry::File(Arc::clone(&inode))))]);
        Ok(self.handle(path, inode))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        (self.hook)(path, Operation::Read)?;
        Ok(self.handle(path, self.drive.0.lock().inode(path)?))
    }

    fn open_to_write(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.open(path)
    }

    fn create_dir(&self, path: &Path, _: u32) -> io::Result<()> {
        (self.hook)(path, Operation::Name)?;
        let mut names = self.drive.0.lock();
        names.check_parent(path)?;
        names.change(vec![(path.to_owned(), Some(Entry::Directory))]);
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        (self.hook)(to, Operation::Name)?;
        let mut names = self.drive.0.lock();
        let entry = Entry::File(names.inode(from)?);
        names.change(vec![(from.to_owned(), None), (to.to_owned(), Some(entry))]);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        (self.hook)(path, Operation::Remove)?;
        let mut names = self.drive.0.lock();
        names.inode(path)?;
        names.change(vec![(path.to_owned(), None)]);
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        (self.hook)(path, Operation::Remove)?;
        let mut names = self.drive.0.lock();
        names.check_dir(path)?;
        names.change(vec![(path.to_owned(), None)]);
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        (self.hook)(path, Operation::Sync)?;
        let names = &mut *self.drive.0.lock();
        names.check_dir(path)?;
        for change in names.pending.extract_if(.., |change| change[0].0.parent() == Some(path)) {
            apply_change(&mut names.durable, &change);
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        (self.hook)(dir, Operation::Read)?;
        let names = self.drive.0.lock();
        names.check_dir(dir)?;
        Ok(names.visible.keys().filter(|path| path.parent() == Some(dir)).cloned().collect())
    }

    fn kind(&self, path: &Path) -> Option<Kind> {
        let names = self.drive.0.lock();
        match names.inode(path) {
            Ok(inode) => Some(Kind::File(inode.lock().bytes.len() as u64)),
            Err(_) => names.check_dir(path).ok().map(|()| Kind::Directory),
        }
    }

    fn follow_links(&self, path: &Path) -> PathBuf {
        path.to_owned()
    }
}

struct OpenFile {
    hook: Arc<OperationHook>,
    path: PathBuf,
    inode: Arc<Mutex<Inode>>,
    position: usize,
    has_lock: bool,
}

impl Read for OpenFile {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        (self.hook)(&self.path, Operation::Read)?;
        let count = self.inode.lock().bytes.get(self.position..).unwrap_or_default().read(into)?;
        self.position += count;
        Ok(count)
    }
}

impl Write for OpenFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let allowed = (self.hook)(&self.path, Operation::Write(bytes));
        let count = if allowed.is_ok() { bytes.len() } else { bytes.len() / 2 };
        let mut inode = self.inode.lock();
        overwrite(&mut inode.bytes, self.position, &bytes[..count]);
        inode.dirty.push(self.position..self.position + count);
        self.position += count;
        allowed.map(|()| count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for OpenFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let (base, offset) = match to {
            SeekFrom::Start(position) => (position as usize, 0),
            SeekFrom::Current(offset) => (self.position, offset),
            SeekFrom::End(offset) => (self.inode.lock().bytes.len(), offset),
        };
        self.position =
            base.checked_add_signed(offset as isize).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position as u64)
    }
}

impl DiskFile for OpenFile {
    fn sync(&mut self) -> io::Result<()> {
        (self.hook)(&self.path, Operation::Sync)?;
        let inode = &mut *self.inode.lock();
        for range in mem::take(&mut inode.dirty) {
            overwrite(&mut inode.durable, range.start, &inode.bytes[range]);
        }
        Ok(())
    }

    fn try_lock(&mut self) -> Result<(), TryLockError> {
        if mem::replace(&mut self.inode.lock().is_locked, true) && !self.has_lock {
            return Err(TryLockError::WouldBlock);
        }
        self.has_lock = true;
        Ok(())
    }

    fn set_mode(&mut self, _: u32) -> io::Result<()> {
        self.sync()
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if self.has_lock {
            self.inode.lock().is_locked = false;
        }
    }
}

fn overwrite(file: &mut Vec<u8>, position: usize, bytes: &[u8]) {
    file.resize(file.len().max(position), 0);
    let (inside, beyond) = bytes.split_at(bytes.len().min(file.len() - position));
    file[position..position + inside.len()].copy_from_slice(inside);
    file.extend_from_slice(beyond);
}
