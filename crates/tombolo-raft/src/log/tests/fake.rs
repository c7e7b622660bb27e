//! A disk in memory that fails, and that loses and tears everything that is not flushed.

use crate::log::disk::{Disk, File};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::{io, mem};

const SECTOR: usize = 512;

#[derive(Clone, Default)]
pub(super) struct Fake(pub(super) Arc<Mutex<Drive>>);

#[derive(Default)]
pub(super) struct Drive {
    inodes: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    /// Changes of the directory that are not flushed. Each is atomic.
    renames: Vec<Vec<(String, Option<usize>)>>,
    /// Number of changes and flushes so far.
    pub(super) steps: u64,
    /// The step that fails. Later steps succeed, as they may on a real disk.
    pub(super) failing_step: u64,
}

#[derive(Default)]
struct Inode {
    bytes: Vec<u8>,
    durable: Vec<u8>,
    dirty: Vec<Range<usize>>,
}

impl Drive {
    fn step(&mut self) -> io::Result<()> {
        self.steps += 1;
        if self.steps == self.failing_step {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn inode(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or(io::ErrorKind::NotFound.into())
    }

    fn link(&mut self, change: &[(&str, Option<usize>)]) {
        let change: Vec<_> = change.iter().map(|(name, to)| (name.to_string(), *to)).collect();
        relink(&mut self.names, &change);
        self.renames.push(change);
    }

    pub(super) fn bytes(&mut self, name: &str) -> &mut Vec<u8> {
        &mut self.inodes[self.names[name]].bytes
    }

    /// Keeps any subset of the changes that are not flushed.
    pub(super) fn cut_power(&mut self, rng: &mut StdRng) {
        for change in mem::take(&mut self.renames) {
            if rng.random() {
                relink(&mut self.durable_names, &change);
            }
        }
        self.names = self.durable_names.clone();
        for inode in self.inodes.iter_mut().filter(|inode| !inode.dirty.is_empty()) {
            inode.tear(rng);
        }
    }
}

fn relink(names: &mut BTreeMap<String, usize>, change: &[(String, Option<usize>)]) {
    for (name, to) in change {
        match to {
            Some(inode) => names.insert(name.clone(), *inode),
            None => names.remove(name),
        };
    }
}

impl Inode {
    fn tear(&mut self, rng: &mut StdRng) {
        let loss = [0.0, 0.02, 0.5, 1.0][rng.random_range(0..4)];
        let flushed_len = self.durable.len();
        self.durable.resize(self.bytes.len(), 0);
        for range in mem::take(&mut self.dirty) {
            for at in (range.start / SECTOR * SECTOR..range.end).step_by(SECTOR) {
                let sector = at..self.bytes.len().min(at + SECTOR);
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
        self.bytes = self.durable.clone();
    }
}

impl Disk for Fake {
    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        let mut drive = self.0.lock();
        drive.step()?;
        let inode = drive.inode(name).unwrap_or(drive.inodes.len());
        match drive.inodes.get_mut(inode) {
            Some(existing) => *existing = Inode::default(),
            None => drive.inodes.push(Inode::default()),
        }
        drive.link(&[(name, Some(inode))]);
        Ok(Box::new((self.clone(), inode)))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        Ok(Box::new((self.clone(), self.0.lock().inode(name)?)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut drive = self.0.lock();
        drive.step()?;
        let inode = drive.inode(from)?;
        drive.link(&[(from, None), (to, Some(inode))]);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut drive = self.0.lock();
        drive.step()?;
        drive.link(&[(name, None)]);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut drive = self.0.lock();
        drive.step()?;
        drive.renames.clear();
        drive.durable_names = drive.names.clone();
        Ok(())
    }
}

impl File for (Fake, usize) {
    fn read(&mut self, at: u64, len: u64) -> io::Result<Vec<u8>> {
        let drive = self.0.0.lock();
        let rest = drive.inodes[self.1].bytes.get(at as usize..).unwrap_or_default();
        Ok(rest[..rest.len().min(len as usize)].to_vec())
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut drive = self.0.0.lock();
        let result = drive.step();
        let len = if result.is_ok() { bytes.len() } else { bytes.len() / 2 };
        let inode = &mut drive.inodes[self.1];
        overwrite(&mut inode.bytes, at as usize, &bytes[..len]);
        inode.dirty.push(at as usize..at as usize + len);
        result
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut drive = self.0.0.lock();
        drive.step()?;
        let inode = &mut drive.inodes[self.1];
        for range in mem::take(&mut inode.dirty) {
            overwrite(&mut inode.durable, range.start, &inode.bytes[range]);
        }
        Ok(())
    }
}

fn overwrite(file: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let (inside, beyond) = bytes.split_at(bytes.len().min(file.len() - at));
    file[at..at + inside.len()].copy_from_slice(inside);
    file.extend_from_slice(beyond);
}
