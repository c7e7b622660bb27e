//! The steps of a strict table's log under its lock.

use super::RawTable;
use crate::clock::ClockOffset;
use tombolo_core::{InstalledDots, Millis, RequestId, WalkCursor};
use tombolo_data::{LogEntry, LogEntryBuilder, LogMismatch, LogPosition, Records};

/// Number of bytes of an entry that hold about one write.
const ENTRY_BYTES_PER_WRITE: usize = 32;

/// Number of copies of an entry on its way to the disk and to the followers, or about that.
const ENTRY_COPIES: usize = 6;

/// Bytes that a transaction may write however short the memory is.
const MIN_ENTRY_BUDGET: usize = 8 << 20;

impl RawTable {
    /// Sets the milliseconds by which the table's time is ahead of the cluster time. Takes the
    /// table's lock. A transaction that has begun keeps the offset that it began with.
    pub(crate) fn set_clock_offset(&self, millis: i64) {
        assert!(self.state.clock.follows_log(), "only a strict table has a time of its own");
        let mut locked = self.state.locked.lock();
        self.state.live_config.set_clock_offset(ClockOffset(millis));
        locked.keyspace().set_rules(self.rules());
    }

    /// Returns true if an entry at `time` would make a key expire, or one is still to be freed.
    pub(crate) fn has_expired_unlogged(&self, time: Millis) -> bool {
        let time = time.max(self.now());
        self.peek_core(|table| table.has_expired(time))
            || !self.state.records.due(None, time, 1).is_empty()
    }

    /// Begins a round at `time`, whose entry is appended to `entry`.
    pub(crate) fn begin_entry(&self, time: Millis, entry: Vec<u8>) -> LogEntryBuilder<'_> {
        let budget = (self.memory().left_for_clients() / ENTRY_COPIES).max(MIN_ENTRY_BUDGET);
        self.with_writer(|writer| {
            writer.memory_limit = writer.memory_limit.min(budget);
            writer.begin_entry(time, entry)
        })
    }

    /// Applies an entry of `bytes` bytes.
    pub(crate) fn apply(
        &self,
        entry: LogEntry<'_>,
        bytes: usize,
        on_reply: impl FnMut(RequestId, &[u8], u64),
    ) -> Result<(), LogMismatch> {
        self.track_long_lock(bytes / ENTRY_BYTES_PER_WRITE, 0, || {
            self.with_writer(|writer| {
                self.state.clock.set(entry.time);
                writer.apply(entry, on_reply)
            })
        })
    }

    pub(crate) fn begin_install(&self) -> InstalledDots {
        self.state.clock.note_reload();
        self.peek_core(|table| table.begin_install())
    }

    /// Removes the records that a snapshot has not brought, and continues the log after it.
    pub(crate) fn end_install(&self, installed: &InstalledDots, position: LogPosition) {
        let mut next = Some(WalkCursor::START);
        while let Some(from) = next {
            next = self.peek_core(|table| table.uninstall(installed, &from));
        }
        self.with_writer(|writer| {
            self.state.clock.set(Millis(position.time));
            writer.resume_at(position);
        });
    }
}
