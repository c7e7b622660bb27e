//! The disk of a machine, with its speed and its faults.
//!
//! The files are in memory. A killed process keeps all that it has written, and a power cut loses
//! what was not flushed. Set the field `health` to make the disk slow, full or failing.

use crate::chance;
use crate::process::Process;
use crate::{add_to_digest, thread};
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tombolo_io::disk::{self, Drive, Operation};
use tombolo_io::task::sleep;

/// The state of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Health {
    /// A flush takes some milliseconds.
    #[default]
    Healthy,
    /// A flush takes up to half a second.
    Slow,
    /// About every third change fails.
    Failing,
    /// Only removals and flushes succeed.
    Full,
    /// No flush returns.
    Hanging,
}

/// A disk. It outlasts the processes of its machine.
#[derive(Default)]
pub struct Disk {
    /// The files.
    pub drive: Mutex<Drive>,
    /// The state of the disk. A change applies from the next operation on.
    pub health: Mutex<Health>,
    /// Least time that a flush takes.
    pub(crate) flush: Duration,
}

impl Disk {
    /// Returns the present state.
    pub fn health(&self) -> Health {
        *self.health.lock()
    }

    pub(crate) fn mount(&'static self, process: &'static Process) -> Arc<dyn disk::Disk> {
        self.drive.lock().mount(move |path, operation| self.admit(process, path, operation))
    }

    fn admit(&self, process: &Process, path: &Path, operation: Operation<'_>) -> io::Result<()> {
        if process.has_ended() {
            return Err(io::Error::other("the process has ended"));
        }
        match operation {
            Operation::Read => return Ok(()),
            Operation::Write(bytes) => add_to_digest(path, bytes),
            Operation::Name | Operation::Remove => add_to_digest(path, &[]),
            // Only a simulated thread can block. A flush in an async task completes at once.
            Operation::Sync if thread::may_block() => self.take_time(),
            Operation::Sync => {}
        }
        match (self.health(), operation) {
            (Health::Failing, _) if chance::percent(33) => Err(io::Error::other("I/O error")),
            (Health::Full, Operation::Write(_) | Operation::Name) => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    fn take_time(&self) {
        let limit = if self.health() == Health::Slow { 500 } else { chance::one_of([2, 2, 5, 30]) };
        sleep(self.flush + chance::millis(1..limit));
        while self.health() == Health::Hanging {
            sleep(Duration::from_millis(100));
        }
    }
}
