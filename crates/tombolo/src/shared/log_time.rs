//! The time of a strict table, which readers use without a lock.

use std::sync::atomic::AtomicU64;

#[derive(Default)]
pub(super) struct LoggedTime {
    /// The time of the last entry.
    pub(super) time: AtomicU64,
    /// Number of times that the records began to be replaced by those of a snapshot.
    pub(super) reloads: AtomicU64,
    /// The time by the steady clock at which that has changed.
    #[cfg(feature = "strict")]
    pub(super) changed: AtomicU64,
}
