//! Consecutive transactions of one caller that share the table's lock and a reading of the clock.
//!
//! A short transaction costs less than the work around it: taking the lock, reading the clock,
//! loading the table's rules, waking watchers, and scheduling a flush of the links. A Redis client
//! that sends `INCR a`, `GET b` and `INCR c` in one packet should pay for that work once.
//!
//! A [`TransactionBatch`] takes the lock at its first write, here `INCR a`, and keeps it until
//! [`TransactionBatch::unlock`] or its drop. A batch that only reads never takes the lock. The ops
//! of all writes under one hold of the lock leave for the peers together.
//!
//! A batch is not a transaction. Each of its transactions commits or fails alone, and readers on
//! other threads may see the first before the second has run. [`TransactionBatch::write`] is in
//! `write.rs`, and [`TransactionBatch::read`] in `read.rs`. A single local write, and a single
//! [`RawTable::look`], is a batch of one.
//!
//! Invariant: no transaction sees a write that was made at a later time than its own. While the
//! batch holds the lock, nobody else writes. Without the lock, it reads the clock again whenever
//! the table has changed.

use super::RawTable;
use super::parts::lock::BellGuard;
use super::parts::machine::Machine;
use super::write::{WriteTime, Writer};
use crate::clock::now_and_nanos;
use std::fmt;
use tombolo_core::Millis;
use tombolo_data::{Rules, Start};

/// Transactions on one table that share its lock; from [`RawTable::transactions`].
///
/// While the batch [is locked](TransactionBatch::is_locked), it holds up every other writer of the
/// table. The caller must bound that time, and must [unlock](TransactionBatch::unlock) the batch
/// before it waits, or uses any table in another way.
#[cfg_attr(feature = "raw", visibility::make(pub))]
pub(crate) struct TransactionBatch<'t> {
    table: &'t RawTable,
    rules: Rules,
    /// The table's lock, with the time at which it was taken.
    lock: Option<(BellGuard<'t, Machine>, WriteTime)>,
    /// The time of the reads without the lock.
    read_time: Millis,
    /// The version of the records just before `read_time` was read from the clock.
    read_version: Option<RecordsVersion>,
    /// The seed of the latest read's random numbers, or 0 before the first read.
    seed: u64,
}

impl fmt::Debug for TransactionBatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionBatch")
            .field("is_locked", &self.is_locked())
            .finish_non_exhaustive()
    }
}

/// Counts of the store's changes. Reads between two equal versions have seen one state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordsVersion {
    /// The number of commits of several records. `None` during such a commit.
    pub(super) batches: Option<u64>,
    /// The number of changes of a record. `None` during such a change.
    pub(super) changes: Option<u64>,
}

impl RecordsVersion {
    #[inline]
    pub(super) fn of(table: &RawTable) -> RecordsVersion {
        RecordsVersion { batches: table.records().batches(), changes: table.records().changes() }
    }
}

impl RawTable {
    /// Begins a batch of transactions. That takes no lock yet.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    #[inline]
    pub(crate) fn transactions(&self) -> TransactionBatch<'_> {
        TransactionBatch {
            table: self,
            rules: self.rules(),
            lock: None,
            read_time: Millis(0),
            read_version: None,
            seed: 0,
        }
    }
}

impl<'t> TransactionBatch<'t> {
    /// Returns true if the batch holds the table's lock.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    #[inline]
    pub(crate) fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    /// Releases the table's lock, if the batch holds it. The next write takes the lock again.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    #[inline]
    pub(crate) fn unlock(&mut self) {
        if self.is_locked() {
            self.release_lock();
        }
    }

    #[inline(never)]
    fn release_lock(&mut self) {
        if let Some((mut machine, _)) = self.lock.take() {
            self.table.finish_writes(&mut machine);
        }
    }

    #[inline(never)]
    fn take_lock(&mut self) {
        let mut machine = self.table.state.machine.lock();
        let time = self.table.write_time(&mut machine);
        self.rules = machine.keyspace().rules();
        self.read_version = None;
        self.lock = Some((machine, time));
    }

    #[inline]
    pub(super) fn table(&self) -> &'t RawTable {
        self.table
    }

    /// Returns the table's rules, as of the beginning of the batch or its latest lock.
    #[inline]
    pub(super) fn rules(&self) -> Rules {
        self.rules
    }

    /// Does the same as [`RawTable::with_writer`], but usually keeps the lock.
    #[inline]
    pub(super) fn with_writer<R>(&mut self, step: impl FnOnce(&mut Writer<'_, 't>) -> R) -> R {
        if !self.is_locked() {
            self.take_lock();
        }
        let (machine, time) = self.lock.as_mut().expect("the lock was just taken");
        let result = step(&mut self.table.writer(machine, *time));
        // The next write may need the memory of these keys, and their tables have other locks.
        let displaced = machine.keyspace().take_displaced();
        if !displaced.is_empty() {
            self.release_lock();
            self.table.state.common.caches.evict_displaced(displaced);
        }
        result
    }

    /// Returns the conditions of the next read, which finds the records at `version`.
    #[inline]
    pub(super) fn start_of_read(&mut self, version: RecordsVersion) -> Start {
        // Such a read may call the application's resolver, which must not run under the lock.
        if self.rules.has_function {
            self.unlock();
        }
        // Under the lock the clock is needed only for the first seed.
        if self.seed == 0 || !self.is_locked() && self.read_version != Some(version) {
            self.read_clock(version);
        }
        self.seed = self.seed.wrapping_add(1);
        let now = self.lock.as_ref().map_or(self.read_time, |(_, time)| time.now);
        Start::reading(self.rules, now, self.seed)
    }

    #[inline(never)]
    fn read_clock(&mut self, version: RecordsVersion) {
        let (now, nanos) = now_and_nanos();
        // Picking a random member needs no better seed, and most reads need none.
        self.seed = self.seed.max(nanos);
        if let Some(logged) = self.table.state.time.logged() {
            // The log changes the time and its offset also without a write, so neither is kept.
            self.read_time = logged;
            self.rules = self.table.rules();
        } else {
            self.read_time = now;
            let is_settled = version.batches.is_some() && version.changes.is_some();
            self.read_version = is_settled.then_some(version);
        }
    }
}

impl Drop for TransactionBatch<'_> {
    #[inline]
    fn drop(&mut self) {
        self.unlock();
    }
}
