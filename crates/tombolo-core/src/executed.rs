//! The atomic operations that are known to be executed (rule 12).
//!
//! Each node remembers executed requests. So the next leader does not repeat a request whose reply
//! was lost. The requests travel with the ops that they caused, and in the responses of syncs.

use crate::atomic::{Remembered, RequestId, RequestRef};
use crate::clock::Dot;
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::time::Millis;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// Minimum time in milliseconds for which a request is remembered while its asker has not confirmed
/// the reply. The maximum is three times as long. Askers give up after half of the minimum.
const REMEMBERED: u64 = 600_000;

/// Number of span changes after which a request is forgotten. Two changes can come at once: one
/// because a table learns the time only at its next tick, and one at the end of a span.
const SPANS: u64 = 3;

/// The executed requests of one table.
#[derive(Default, Debug)]
pub struct Executed {
    askers: BTreeMap<Incarnation, Asker>,
    /// The requests, in the order in which this node learned of them.
    learned: BTreeMap<u64, RequestId>,
    next: u64,
    /// Number of the current span of [`REMEMBERED`] milliseconds, by the clock.
    period: u64,
    /// Number of spans in which there was a tick.
    span: u64,
}

/// The requests of one process.
#[derive(Default, Debug)]
struct Asker {
    /// The asker has the replies to all requests below this number.
    floor: u64,
    done: BTreeMap<u64, Execution>,
}

/// The execution of one request.
#[derive(Debug)]
pub struct Execution {
    /// The write that executed the request.
    pub dot: Dot,
    /// The result to return to the asker.
    pub told: Option<Arc<[u8]>>,
    /// True if the result was too large to be remembered.
    pub lost: bool,
    learned: u64,
    span: u64,
}

impl Executed {
    /// The number below which `asker` has the replies to all its requests.
    pub fn floor(&self, asker: Incarnation) -> u64 {
        self.askers.get(&asker).map_or(0, |asker| asker.floor)
    }

    /// The execution of a request, if it is remembered.
    pub fn find(&self, id: RequestId) -> Option<&Execution> {
        self.askers.get(&id.origin)?.done.get(&id.number)
    }

    /// Number of requests that this node has learned of since it started.
    pub fn learned(&self) -> u64 {
        self.next
    }

    /// Number of remembered requests.
    pub fn len(&self) -> usize {
        self.learned.len()
    }

    /// Records the request that a peer's op executed, if there is one.
    pub fn on_op(&mut self, op: &OpRef<'_>) {
        if let Some(RequestRef { id, floor, told, lost }) = op.request {
            let told = told.map(Arc::from);
            self.learn(Remembered { id, floor, dot: op.entry.dot, told, lost, old: false });
        }
    }

    /// Records executed requests that a peer has sent.
    pub fn learn_all(&mut self, requests: &[Remembered]) {
        requests.iter().for_each(|request| self.learn(request.clone()));
    }

    /// Records an executed request.
    pub fn learn(&mut self, remembered: Remembered) {
        let Remembered { id, floor, dot, told, lost, old } = remembered;
        let asker = self.askers.entry(id.origin).or_default();
        asker.floor = asker.floor.max(floor);
        // This loop is short: most often one request is answered for each new one.
        while let Some(over) = asker.done.first_entry().filter(|done| *done.key() < asker.floor) {
            self.learned.remove(&over.remove().learned);
        }
        let is_known = id.number < asker.floor || asker.done.contains_key(&id.number);
        if !is_known {
            // Keep an old request old. Otherwise two nodes could refresh each other's copy with
            // every sync.
            let span = self.span.saturating_sub(old.into());
            asker.done.insert(id.number, Execution { dot, told, lost, learned: self.next, span });
            self.learned.insert(self.next, id);
            self.next += 1;
        }
    }

    /// Forgets the requests that were recorded [`SPANS`] spans ago.
    pub fn tick(&mut self, now: Millis) {
        let period = now.0 / REMEMBERED;
        // Spans are counted, not read from the clock. Otherwise the first tick of a new table would
        // forget all earlier requests.
        self.span += u64::from(period != self.period);
        self.period = period;
        // The oldest come first, so the first request that is young enough ends the search.
        while let Some((_, id)) = self.learned.first_key_value() {
            let id = *id;
            let Some(asker) = self.askers.get_mut(&id.origin) else { return };
            match asker.done.get(&id.number) {
                Some(execution) if execution.span + SPANS > self.span => return,
                _ => {}
            }
            let execution = asker.done.remove(&id.number);
            if asker.done.is_empty() {
                self.askers.remove(&id.origin);
            }
            match execution {
                Some(execution) => drop(self.learned.remove(&execution.learned)),
                None => drop(self.learned.pop_first()),
            }
        }
    }

    /// Returns the remembered requests starting at position `after`, up to about `most` bytes, and
    /// the position at which to continue.
    pub fn after(&self, after: u64, most: usize) -> (Vec<Remembered>, u64) {
        let mut found = Vec::new();
        let mut bytes = 0;
        // Requests are ordered by arrival, so those recorded during a sync are still sent.
        for (number, id) in self.learned.range(after..) {
            if bytes >= most {
                return (found, *number);
            }
            let Some(asker) = self.askers.get(&id.origin) else { continue };
            let Some(execution) = asker.done.get(&id.number) else { continue };
            let told = execution.told.clone();
            bytes += 64 + told.as_deref().map_or(0, <[u8]>::len);
            found.push(Remembered {
                id: *id,
                floor: asker.floor,
                dot: execution.dot,
                told,
                lost: execution.lost,
                old: execution.span < self.span,
            });
        }
        (found, self.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_after_a_long_rest_is_remembered_for_its_time() {
        let mut executed = Executed::default();
        let origin = Incarnation(1);
        let dot = Dot { origin, seq: 1 };
        let mut now = Millis(0);
        for number in 0..20 {
            // The worst moment is just before a span ends.
            now = Millis((now.0 / REMEMBERED + 10 + number) * REMEMBERED - 1);
            let id = RequestId { origin, number };
            executed.learn(Remembered { id, floor: 0, dot, told: None, lost: false, old: false });
            for later in [0, 1, 2, REMEMBERED / 2, REMEMBERED] {
                executed.tick(now.plus(later));
                assert!(executed.find(id).is_some(), "{number} after {later} ms");
            }
            (1..=3).for_each(|spans| executed.tick(now.plus((spans + 1) * REMEMBERED)));
            assert!(executed.find(id).is_none());
            now = now.plus(5 * REMEMBERED);
        }
        assert_eq!(executed.len(), 0);
    }
}
