//! Expiry times of the values that a watch has emitted, so that it can emit their deletes on time.

use super::WatchEvent;
use crate::clock::{ClockOffset, steady};
use crate::table::RawTable;

use std::collections::{BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;
use tokio::time::{Instant, Sleep};
use tombolo_core::Millis;
use tombolo_platform::timer::sleep;

/// Longest sleep of the timer. Expiries use the table's time, which may jump meanwhile.
const LONGEST: Duration = Duration::from_secs(1);

/// Interval at which a due expiry checks if the node has caught up after a pause.
const CATCH_UP_CHECK: Duration = Duration::from_millis(50);

/// The key and the value of the delete event to emit at an expiry.
struct End {
    key: Arc<[u8]>,
    value: Arc<[u8]>,
}

/// Emitted values that have an expiry, by record key. The expiries are in the table's time, so that
/// they stay right when its offset changes.
pub(super) struct Deadlines {
    /// Each record's expiry, and the delete event to emit then. The event is `None` once emitted.
    by_key: HashMap<Arc<[u8]>, (Millis, Option<End>)>,
    by_time: BTreeSet<(Millis, Arc<[u8]>)>,
    timer: Pin<Box<Sleep>>,
}

impl Deadlines {
    pub(super) fn new() -> Deadlines {
        let timer = Box::pin(sleep(LONGEST));
        Deadlines { by_key: HashMap::new(), by_time: BTreeSet::new(), timer }
    }

    pub(super) fn clear(&mut self) {
        self.by_key.clear();
        self.by_time.clear();
    }

    /// Tracks an event of a record, and returns the event to emit. Returns `None` for the delete of
    /// a value whose expiry was already emitted. `offset` is the one that the event was made with.
    pub(super) fn follow(
        &mut self,
        record: &[u8],
        event: WatchEvent,
        offset: ClockOffset,
    ) -> Option<WatchEvent> {
        let mut has_ended = false;
        if let Some((record, (at, end))) = self.by_key.remove_entry(record) {
            self.by_time.remove(&(at, record));
            has_ended = end.is_none();
        }
        if let WatchEvent::Insert { key, value, expires: Some(at) }
        | WatchEvent::Update { key, value, expires: Some(at) }
        | WatchEvent::Shown { key, value, expires: Some(at) }
        | WatchEvent::Conflict { key, value, expires: Some(at) } = event.clone()
        {
            let due = offset.stored(at);
            let record: Arc<[u8]> = record.into();
            self.by_time.insert((due, Arc::clone(&record)));
            self.by_key.insert(record, (due, Some(End { key, value })));
        }
        match event {
            WatchEvent::Delete { .. } | WatchEvent::Hidden { .. } if has_ended => None,
            WatchEvent::Update { key, value, expires } if has_ended => {
                Some(WatchEvent::Insert { key, value, expires })
            }
            event => Some(event),
        }
    }

    /// Returns the delete event of an expired value, or schedules a wake-up for the next expiry.
    /// `shows` returns true if a record still has a value: the event of a renewal may be in flight.
    pub(super) fn next_due(
        &mut self,
        context: &mut Context<'_>,
        table: &RawTable,
        shows: impl Fn(&[u8]) -> bool,
    ) -> Option<WatchEvent> {
        loop {
            let (at, _) = self.by_time.first()?;
            let mut left = Duration::from_millis(at.since(table.now()));
            if left.is_zero() && table.may_lack_renewals(steady()) {
                left = CATCH_UP_CHECK;
            }
            if !left.is_zero() {
                self.timer.as_mut().reset(Instant::now() + left.min(LONGEST));
                if self.timer.as_mut().poll(context).is_pending() {
                    return None;
                }
                continue;
            }
            let (due, record) = self.by_time.pop_first()?;
            if !shows(&record) {
                let End { key, value } = self.by_key.get_mut(&record)?.1.take()?;
                let expires = Some(table.clock_offset().shown(due));
                return Some(WatchEvent::Delete { key, value, expires });
            }
        }
    }
}
