//! Remembers executed requests, so that no leader executes a request twice (rule "At most once").
//!
//! Suppose that leader A executes `INCR c` for node B, and crashes before it replies. B sends the
//! request to the next leader, C. C has A's op, which carries the request's id and reply payload,
//! so C repeats the reply without incrementing again. Sync responses carry the remembered requests
//! too.
//!
//! Each request carries a *floor*: the number below which its sender, the *requester*, has all its
//! replies. A request is forgotten once it is below the floor, or after a timeout if the requester
//! sends no more requests. That timeout is counted in *periods* of [`REQUEST_MEMORY_SPAN`].

use crate::causality::Dot;
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::request::{ExecutedRequest, RequestId, RequestRef};
use crate::time::Millis;
use crate::timeouts::REQUEST_MEMORY_SPAN;
use alloc::collections::btree_map::{BTreeMap, Entry};
use alloc::sync::Arc;
use alloc::vec::Vec;

/// A request is forgotten when this many new periods have begun since it was recorded. Time is
/// divided into *periods* of the length [`REQUEST_MEMORY_SPAN`].
///
/// A request must be remembered for at least one full period. The number is 4 because up to three
/// period changes can count against a request right away. Two can come in quick succession, because
/// a table learns the time only at its next tick. And a request that a peer sends with the flag
/// `old` counts as one period old already.
const REMEMBERED_PERIODS: u64 = 4;

/// The recent requests that a leader has executed on one table, with their replies. If a request is
/// sent again, the leader repeats the reply instead of executing it twice.
#[derive(Default, Debug)]
pub struct ExecutedRequests {
    requesters: BTreeMap<Incarnation, RequesterState>,
    /// The number that the next recorded request gets. Requests are numbered in the order in which
    /// this node learns of them, so that a sync response can use the number as a cursor.
    next: u64,
    /// The number of the current *period*: the time of the last tick, divided by
    /// [`REQUEST_MEMORY_SPAN`]. The age of a request is counted in such periods.
    period: u64,
    /// The number of times that `period` has changed.
    span: u64,
}

/// The remembered requests that one node has sent to leaders.
///
/// Invariant: no key of `executions` is below `floor`.
#[derive(Default, Debug)]
struct RequesterState {
    /// The requester has the replies to all requests below this number.
    floor: u64,
    executions: BTreeMap<u64, Execution>,
}

/// What is remembered about a request that a leader has executed.
#[derive(Debug)]
pub struct Execution {
    /// The write that executed the request.
    pub dot: Dot,
    /// The reply payload, if the operation has a result.
    pub payload: Option<Arc<[u8]>>,
    /// True if the payload was too large to be remembered.
    pub is_payload_lost: bool,
    learned: u64,
    span: u64,
}

impl ExecutedRequests {
    /// Returns the *floor* of the node `requester`: the request number below which that node has
    /// received all its replies, and so will not repeat a request.
    pub fn floor(&self, requester: Incarnation) -> u64 {
        self.requesters.get(&requester).map_or(0, |requester| requester.floor)
    }

    /// The execution of a request, if it is remembered.
    pub fn find(&self, id: RequestId) -> Option<&Execution> {
        self.requesters.get(&id.origin)?.executions.get(&id.number)
    }

    /// Number of requests that this node has learned of since it started.
    pub fn learned(&self) -> u64 {
        self.next
    }

    /// Records the request that a peer's op executed, if there is one.
    pub fn on_op(&mut self, op: &OpRef<'_>) {
        if let Some(RequestRef { id, floor, payload, is_payload_lost }) = op.request {
            let payload = payload.map(Arc::from);
            self.learn(ExecutedRequest {
                id,
                floor,
                dot: op.entry.dot,
                payload,
                is_payload_lost,
                old: false,
            });
        }
    }

    /// Records executed requests that a peer has sent.
    pub fn learn_all(&mut self, requests: &[ExecutedRequest]) {
        requests.iter().for_each(|request| self.learn(request.clone()));
    }

    /// Records an executed request.
    pub fn learn(&mut self, remembered: ExecutedRequest) {
        let ExecutedRequest { id, floor, dot, payload, is_payload_lost, old } = remembered;
        let requester = self.requesters.entry(id.origin).or_default();
        requester.floor = requester.floor.max(floor);
        // Forget the requests below `floor`: their sender has the replies, and will not repeat
        // them. Usually each new request confirms one earlier reply, so this loop is short.
        while let Some(over) = requester
            .executions
            .first_entry()
            .filter(|executions| *executions.key() < requester.floor)
        {
            over.remove();
        }
        if id.number >= requester.floor
            && let Entry::Vacant(slot) = requester.executions.entry(id.number)
        {
            // The age of a request is counted in periods of `REQUEST_MEMORY_SPAN`. `old` means that
            // the peer recorded the request before its current period, so count the request as one
            // period old here too. Otherwise two nodes could refresh each other's copy with every
            // sync, and never forget the request.
            let span = self.span.saturating_sub(old.into());
            slot.insert(Execution { dot, payload, is_payload_lost, learned: self.next, span });
            self.next += 1;
        }
    }

    /// Forgets the requests that are too old: [`REMEMBERED_PERIODS`] periods of the length
    /// [`REQUEST_MEMORY_SPAN`] have begun since they were recorded.
    pub fn tick(&mut self, now: Millis) {
        let period = now.0 / REQUEST_MEMORY_SPAN;
        if period == self.period {
            return;
        }
        self.period = period;
        // Measure ages by counting how often `period` has changed, and not by its value. A new
        // table has `period` 0 until its first tick, so by value that tick would forget all
        // requests recorded so far.
        self.span += 1;
        self.requesters.retain(|_, requester| {
            debug_assert!(requester.executions.keys().all(|number| *number >= requester.floor));
            requester
                .executions
                .retain(|_, execution| execution.span + REMEMBERED_PERIODS > self.span);
            !requester.executions.is_empty()
        });
    }

    /// Returns a portion of the remembered requests, of about `limit` bytes, for a sync or a
    /// snapshot. The requests are numbered in the order in which this node learned of them. The
    /// portion starts at the number `after`, and the second result is the number at which to
    /// continue.
    pub fn after(&self, after: u64, limit: usize) -> (Vec<ExecutedRequest>, u64) {
        assert!(after <= self.next, "a response continues at the given cursor");
        let mut later = Vec::new();
        for (&origin, requester) in &self.requesters {
            for (&number, execution) in
                requester.executions.iter().filter(|(_, it)| it.learned >= after)
            {
                later.push((RequestId { origin, number }, requester.floor, execution));
            }
        }
        // Send the requests in the order in which this node learned of them, so that those recorded
        // during a sync come after the cursor, and are still sent. Sorting here is cheaper than a
        // second map that every request would have to update.
        later.sort_by_key(|(_, _, execution)| execution.learned);
        let mut found = Vec::new();
        let mut bytes = 0;
        for (id, floor, Execution { dot, payload, is_payload_lost, learned, span }) in later {
            if bytes >= limit {
                return (found, *learned);
            }
            bytes += 64 + payload.as_deref().map_or(0, <[u8]>::len);
            let old = *span < self.span;
            found.push(ExecutedRequest {
                id,
                floor,
                dot: *dot,
                payload: payload.clone(),
                is_payload_lost: *is_payload_lost,
                old,
            });
        }
        (found, self.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_gets_each_request_once_also_those_that_arrive_meanwhile() {
        let request = |origin, number| {
            let id = RequestId { origin: Incarnation(origin), number };
            let dot = Dot { origin: Incarnation(9), seq: 10 * origin + number };
            ExecutedRequest { id, floor: 0, dot, payload: None, is_payload_lost: false, old: false }
        };
        let all = [request(3, 2), request(2, 5), request(3, 1), request(1, 1)];
        let mut executed = ExecutedRequests::default();
        executed.learn_all(&all[..3]);
        let (first, next) = executed.after(0, 1);
        executed.learn_all(&all);
        let (rest, end) = executed.after(next, 1_000);
        assert_eq!((&first[..], &rest[..]), all.split_at(1));
        assert_eq!(end, executed.learned());
    }

    #[test]
    fn a_request_after_a_long_rest_is_remembered_for_its_time() {
        let mut executed = ExecutedRequests::default();
        let origin = Incarnation(1);
        let dot = Dot { origin, seq: 1 };
        let mut now = Millis(0);
        for number in 0..20 {
            // The worst moment is just before a period ends.
            now = Millis((now.0 / REQUEST_MEMORY_SPAN + 10 + number) * REQUEST_MEMORY_SPAN - 1);
            let id = RequestId { origin, number };
            // A peer whose table has been idle may mark even a fresh request as `old`.
            let old = number % 2 == 1;
            executed.learn(ExecutedRequest {
                id,
                floor: 0,
                dot,
                payload: None,
                is_payload_lost: false,
                old,
            });
            for later in [0, 1, 2, REQUEST_MEMORY_SPAN / 2, REQUEST_MEMORY_SPAN] {
                executed.tick(now.plus(later));
                assert!(executed.find(id).is_some(), "{number} after {later} ms");
            }
            (1..=3).for_each(|spans| executed.tick(now.plus((spans + 1) * REQUEST_MEMORY_SPAN)));
            assert!(executed.find(id).is_none());
            now = now.plus(5 * REQUEST_MEMORY_SPAN);
        }
        assert!(executed.requesters.is_empty());
    }
}
