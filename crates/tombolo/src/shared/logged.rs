//! The time of a table, and the steps of a strict table's log under its lock.

use super::SharedTable;
use crate::clock::now;
use std::sync::atomic::Ordering::Acquire;
use tombolo_core::Millis;

impl SharedTable {
    /// Returns the time by which readers see expiries: that of the log in a strict table, and the
    /// cluster time in others.
    #[inline]
    pub(crate) fn now(&self) -> Millis {
        if self.is_strict { Millis(self.logged_time.time.load(Acquire)) } else { now() }
    }

    pub(crate) fn reloads(&self) -> u64 {
        self.logged_time.reloads.load(Acquire)
    }
}

#[cfg(feature = "strict")]
mod log {
    use super::*;
    use crate::clock::steady;
    use std::sync::atomic::Ordering::Release;
    use tombolo_core::{Installed, RequestId};
    use tombolo_data::{Entry, Misplaced, Position, Records, Round};

    /// Number of bytes of an entry that hold about one write.
    const WRITE: usize = 32;

    /// Number of copies of an entry on its way to the disk and to the followers, or about that.
    const COPIES: usize = 6;

    /// Bytes that a transaction may write however short the memory is.
    const LEAST_ROOM: usize = 8 << 20;

    impl SharedTable {
        fn set_logged_time(&self, time: Millis) {
            if self.logged_time.time.swap(time.0, Release) != time.0 {
                self.logged_time.changed.store(steady().0, Release);
            }
        }

        /// Returns the time for the next entry. If a clock has set the log's time ahead, that goes
        /// on at half speed until the cluster time has caught up, so that leases still end.
        pub(crate) fn next_logged_time(&self) -> Millis {
            let passed = steady().since(Millis(self.logged_time.changed.load(Acquire)));
            let logged = self.now();
            if logged == Millis(0) { now() } else { now().max(logged.plus(passed / 2)) }
        }

        /// Returns true if the next entry would make a key expire, or one is still to be freed.
        pub(crate) fn has_expired_unlogged(&self) -> bool {
            let time = self.next_logged_time();
            self.peek(|table| table.has_expired(time)) || !self.records.due(time, 1).is_empty()
        }

        /// Begins a round at `time`, whose entry is appended to `entry`.
        pub(crate) fn round(&self, time: Millis, entry: Vec<u8>) -> Round<'_> {
            let room = (self.memory.left_for_clients() / COPIES).max(LEAST_ROOM);
            self.write_over(&self.records, |writer| {
                writer.room = writer.room.min(room);
                writer.round(time, entry)
            })
        }

        /// Applies an entry of `bytes` bytes.
        pub(crate) fn apply(
            &self,
            entry: Entry<'_>,
            bytes: usize,
            answered: impl FnMut(RequestId, &[u8], u64),
        ) -> Result<(), Misplaced> {
            self.hold(bytes / WRITE, 0, || {
                self.write(|writer| {
                    self.set_logged_time(entry.time);
                    writer.apply(entry, answered)
                })
            })
        }

        pub(crate) fn begin_install(&self) -> Installed {
            self.logged_time.reloads.fetch_add(1, Release);
            self.peek(|table| table.begin_install())
        }

        /// Removes the records that a snapshot has not brought, and continues the log after it.
        pub(crate) fn end_install(&self, installed: &Installed, position: Position) {
            let mut next = Some(0);
            while let Some(from) = next {
                next = self.peek(|table| table.uninstall(installed, from));
            }
            self.write(|writer| {
                self.set_logged_time(Millis(position.time));
                writer.resume_at(position);
            });
        }
    }
}
