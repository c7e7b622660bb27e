//! The steps by which the Raft log changes a strict table (rule "Strict tables").
//!
//! The leader executes a batch of requests into a log entry, without changing the table
//! ([`RawTable::begin_entry`]). Once the entry is committed, every node applies its writes and its
//! time ([`RawTable::apply`]). A node that is too far behind installs a Raft snapshot instead,
//! between [`RawTable::begin_install`] and [`RawTable::end_install`].
//!
//! Keys expire by the time in the last applied entry, the *table's time*, so that they expire at
//! the same log position on every node.
//!
//! The module `strict` drives these steps. They are here because they need the table's lock.

use super::RawTable;
use crate::clock::ClockOffset;
use tombolo_core::{InstalledDots, Millis, RequestId, WalkCursor};
use tombolo_data::{LogEntry, LogEntryBuilder, LogMismatch, LogPosition, Records};

/// Approximate size of one write in a log entry, in bytes.
const ENTRY_BYTES_PER_WRITE: usize = 32;

/// Approximate number of copies of an entry that exist while it goes to the disk and to the
/// followers.
const ENTRY_COPIES: usize = 6;

/// Bytes that a transaction may always write, even if the node's memory budget for clients is
/// nearly used up.
const MIN_ENTRY_BUDGET: usize = 8 << 20;

impl RawTable {
    /// Sets the milliseconds by which the time of the Raft log is ahead of the cluster time, the
    /// wall-clock time that users see. The two drift apart when the clocks jump. Takes the table's
    /// lock. A transaction that has begun keeps the offset that it began with.
    pub(crate) fn set_clock_offset(&self, millis: i64) {
        assert!(self.state.clock.follows_log(), "only a strict table has a time of its own");
        let mut locked = self.state.locked.lock();
        self.state.live_config.set_clock_offset(ClockOffset(millis));
        locked.keyspace().set_rules(self.rules());
    }

    /// Returns true if a key would expire if the log's time advanced to `time`, or if an expired
    /// key has not been freed yet. The leader then has a reason to append an entry even without a
    /// write.
    pub(crate) fn has_expired_unlogged(&self, time: Millis) -> bool {
        let time = time.max(self.now());
        self.peek_core(|table| table.has_expired(time))
            || !self.state.records.due(None, time, 1).is_empty()
    }

    /// Starts the log entry for a batch of requests that the leader executes at `time`. The
    /// returned builder appends their writes to the buffer `entry`. The size of transactions is
    /// limited so that all copies of the entry fit into memory.
    pub(crate) fn begin_entry(&self, time: Millis, entry: Vec<u8>) -> LogEntryBuilder<'_> {
        let budget = (self.memory().left_for_clients() / ENTRY_COPIES).max(MIN_ENTRY_BUDGET);
        self.with_writer(|writer| {
            writer.memory_limit = writer.memory_limit.min(budget);
            writer.begin_entry(time, entry)
        })
    }

    /// Applies a committed log entry, whose encoding has `bytes` bytes. Calls `on_reply` for each
    /// request in the entry.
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

    /// Begins to replace the records with those of a Raft snapshot. The result is for collecting
    /// the dots of the snapshot's records. [`RawTable::end_install`] then removes all other
    /// records.
    pub(crate) fn begin_install(&self) -> InstalledDots {
        self.state.clock.note_reload();
        self.peek_core(|table| table.begin_install())
    }

    /// Finishes the installation of a snapshot: removes the records that the snapshot did not
    /// contain, and continues the log at `position`.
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
