//! Records as readers see them.

use crate::clock::ClockOffset;
use std::time::SystemTime;
use tombolo_core::EntryRef;

/// Value and expiry of a key, borrowed while the closure that reads them runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RawRecord<'a> {
    /// The value.
    pub value: &'a [u8],
    /// Expiry in [cluster time](crate::raw::cluster_time). `None` if the value does not expire.
    pub expires: Option<SystemTime>,
}

/// Returns the record that an entry of a table with this `offset` holds; `None` for a tombstone.
#[inline]
pub(crate) fn record<'a>(entry: &EntryRef<'a>, offset: ClockOffset) -> Option<RawRecord<'a>> {
    let expires = entry.expires.map(|at| offset.shown(at));
    entry.value.map(|value| RawRecord { value, expires })
}
