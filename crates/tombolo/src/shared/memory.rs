//! The memory limit of a node.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tombolo_core::MAX_RECORD;
use tombolo_data::Pressure;
use tombolo_store::{allocated_elsewhere, allocated_records};

/// The memory limit of a node, which all its tables check.
///
/// Only writes of this node's clients are refused. Writes that come from peers are always taken in,
/// because all nodes must hold the same data. So the limit has to leave room for them.
#[derive(Debug)]
pub(crate) struct Memory {
    /// Memory limit in bytes, at which writes that need more memory are refused. `u64::MAX` means
    /// no limit.
    limit: AtomicU64,
    /// Bytes allocated for anything but records, as of the last measurement.
    rest: AtomicU64,
    /// Number of records that were evicted.
    evicted: AtomicU64,
}

impl Memory {
    pub(crate) fn new(limit: Option<u64>) -> Memory {
        Memory {
            limit: AtomicU64::new(limit.unwrap_or(u64::MAX)),
            rest: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
        }
    }

    /// Returns the limit in bytes, if there is one.
    pub(crate) fn limit(&self) -> Option<u64> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit < u64::MAX)
    }

    pub(crate) fn set_limit(&self, limit: Option<u64>) {
        self.limit.store(limit.unwrap_or(u64::MAX), Relaxed);
    }

    /// Measures the allocated bytes. The node does so about ten times a second.
    pub(crate) fn look(&self) -> u64 {
        self.rest.store(allocated_elsewhere() as u64, Relaxed);
        self.used()
    }

    /// Returns the number of allocated bytes. The part outside of records is from the last
    /// measurement, because every write calls this and measuring is slow.
    #[inline]
    fn used(&self) -> u64 {
        allocated_records() as u64 + self.rest.load(Relaxed)
    }

    /// Returns the shortage of memory. Every write asks for it.
    #[inline]
    pub(crate) fn pressure(&self) -> Pressure {
        let limit = self.limit.load(Relaxed);
        match self.used() {
            // Tables that evict leave a part of the limit to those that do not.
            used if used < limit - limit / 32 => Pressure::None,
            used if used < limit => Pressure::Short,
            used if used < limit.saturating_add(limit / 16) => Pressure::Full,
            _ => Pressure::Over,
        }
    }

    /// Returns the number of bytes that a single transaction, request or answer may take. A peer
    /// with the same limit closes a link that brings more.
    #[inline]
    pub(crate) fn room(&self) -> usize {
        usize::try_from(self.limit.load(Relaxed)).unwrap_or(usize::MAX).max(MAX_RECORD)
    }

    /// Returns true if memory is nearly full, which means that eviction by writes is not keeping
    /// up.
    pub(crate) fn is_very_short(&self) -> bool {
        let limit = self.limit.load(Relaxed);
        self.used() >= limit - limit / 128
    }

    #[inline]
    pub(crate) fn count_evictions(&self, keys: u64) {
        if keys > 0 {
            self.evicted.fetch_add(keys, Relaxed);
        }
    }

    /// Returns the number of records that this node has evicted.
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted.load(Relaxed)
    }
}
