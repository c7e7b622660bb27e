//! Synchronisation primitives of the map. The loom tests replace this module by one with the same
//! names that loom can control.

pub(crate) use seize::{Collector, Guard, LocalGuard};
pub(crate) use std::sync::Arc;
pub(crate) use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};

/// Number of pointers to removed items that the map's writer passes to the collector together, for
/// freeing.
pub(crate) const BATCH_LENGTH: usize = 256;

/// Passes the pointers that this thread has retired to `collector`, which frees them as soon as no
/// reader can still use them.
pub(crate) fn flush_thread(collector: &Collector) {
    collector.enter().flush();
}
