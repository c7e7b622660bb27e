//! The records of several fragments in the order of their keys.

use crate::model::record::{RawRecord, record};
use crate::shared::SharedTable;
use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_core::EntryRef;

/// Maximum number of records fetched from a fragment at a time. The first fetches are smaller.
const FETCHED: usize = 64;

/// Size of the fetched records, in bytes, at which a fetch ends early.
const FETCHED_BYTES: usize = 256 * 1024;

/// Range of keys, and the direction in which it is read.
#[derive(Clone, Copy)]
pub(crate) struct Range<'b> {
    pub(crate) from: Bound<&'b [u8]>,
    pub(crate) to: Bound<&'b [u8]>,
    /// True if the greatest key comes first.
    pub(crate) back: bool,
}

impl Range<'_> {
    fn walk(self, part: &SharedTable, see: impl FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>) {
        let Some(ordered) = part.records().ordered() else { return };
        if self.back {
            ordered.range_back(self.from, self.to, part.now(), see);
        } else {
            ordered.range(self.from, self.to, part.now(), see);
        }
    }
}

/// Calls `see` with the records of a range in the order of their keys, until `see` returns `Break`.
/// A record that exists during the whole call is shown exactly once. With several fragments some
/// records are copied ahead; with one fragment none is copied.
pub(crate) fn in_order(
    parts: &[Arc<SharedTable>],
    range: Range<'_>,
    see: &mut dyn FnMut(&[u8], RawRecord<'_>) -> ControlFlow<()>,
) {
    // A table without fragments needs neither copies nor a comparison.
    if let [only] = parts {
        range.walk(only, |key, entry| match record(&entry, only.clock_offset()) {
            Some(record) => see(key, record),
            None => ControlFlow::Continue(()),
        });
        return;
    }
    let mut lanes: Vec<Lane<'_>> = parts.iter().map(|part| Lane::new(part)).collect();
    loop {
        lanes.iter_mut().for_each(|lane| lane.fetch(range));
        // Each fragment is sorted, so the next key is at the head of one of the lanes.
        let heads = lanes.iter().enumerate().filter_map(|(at, lane)| Some((lane.head()?, at)));
        let Some((_, at)) = (if range.back { heads.max() } else { heads.min() }) else { return };
        let Some(copy) = lanes[at].ahead.pop_front() else { return };
        let record = RawRecord { value: &copy.value, expires: copy.expires };
        if see(&copy.key, record).is_break() {
            return;
        }
    }
}

/// Records of one fragment that were read ahead.
struct Lane<'t> {
    part: &'t SharedTable,
    ahead: VecDeque<Copied>,
    /// The last key that was fetched.
    last: Option<Vec<u8>>,
    /// True if the fragment has no records beyond those that were fetched.
    ended: bool,
    /// Number of records in the next fetch. Starts at 1, because callers often want only one.
    most: usize,
}

struct Copied {
    key: Vec<u8>,
    value: Vec<u8>,
    expires: Option<SystemTime>,
}

impl<'t> Lane<'t> {
    fn new(part: &'t SharedTable) -> Lane<'t> {
        Lane { part, ahead: VecDeque::new(), last: None, ended: false, most: 1 }
    }

    fn head(&self) -> Option<&[u8]> {
        self.ahead.front().map(|copy| copy.key.as_slice())
    }

    /// Fetches the next records, once all that were copied ahead have been shown.
    fn fetch(&mut self, range: Range<'_>) {
        if self.ended || !self.ahead.is_empty() {
            return;
        }
        let rest = match &self.last {
            None => range,
            Some(last) if range.back => Range { to: Bound::Excluded(last), ..range },
            Some(last) => Range { from: Bound::Excluded(last), ..range },
        };
        let ahead = &mut self.ahead;
        let most = self.most;
        let offset = self.part.clock_offset();
        let mut bytes = 0;
        // Reset below if the walk stops before the end of the range.
        self.ended = true;
        let ended = &mut self.ended;
        rest.walk(self.part, |key, entry| {
            let Some(record) = record(&entry, offset) else { return ControlFlow::Continue(()) };
            let value = record.value.to_vec();
            let expires = record.expires;
            bytes += key.len() + value.len();
            ahead.push_back(Copied { key: key.to_vec(), value, expires });
            if ahead.len() < most && bytes < FETCHED_BYTES {
                return ControlFlow::Continue(());
            }
            *ended = false;
            ControlFlow::Break(())
        });
        self.last = self.ahead.back().map(|copy| copy.key.clone());
        self.most = (4 * most).min(FETCHED);
    }
}
