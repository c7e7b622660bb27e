//! Atomic operations that this node executed for others and has not answered (rule 12).

use crate::model::receipt::Receipt;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;
use tombolo_core::{Incarnation, RequestId};

/// A request that was executed, and is answered once its write is acknowledged.
pub(crate) struct Carried {
    pub(crate) asker: Incarnation,
    pub(crate) id: RequestId,
    pub(crate) attempt: u32,
    pub(crate) receipt: Receipt,
    pub(crate) told: Option<Arc<[u8]>>,
    pub(crate) lost: bool,
    pub(crate) until: Instant,
}

/// The requests to one table whose writes every linked node must acknowledge, in the order of their
/// deadlines. One task waits for all of them, because one acknowledgement covers many.
#[derive(Default)]
pub(crate) struct Unanswered(Mutex<VecDeque<Carried>>);

impl Unanswered {
    /// Adds a request, and returns the number of requests. If it is the only one, the caller must
    /// start the task that waits. A request whose deadline is before that of the last one is
    /// returned as the error.
    pub(crate) fn push(&self, carried: Carried) -> Result<usize, Carried> {
        let mut all = self.0.lock();
        // The deadlines must stay in order, because the task that waits watches only the first.
        if all.back().is_some_and(|last| last.until > carried.until) {
            return Err(carried);
        }
        all.push_back(carried);
        Ok(all.len())
    }

    pub(crate) fn first(&self) -> Option<(Receipt, Instant)> {
        self.0.lock().front().map(|first| (first.receipt, first.until))
    }

    /// Takes the first request, and those behind it whose writes have a sequence number up to
    /// `acked`. The flag is true if none is left: then the task that waits ends.
    pub(crate) fn take(&self, acked: u64) -> (Vec<Carried>, bool) {
        let mut all = self.0.lock();
        // The first request is due in any case: its write is acknowledged, or its deadline has
        // passed.
        let others = all.iter().skip(1).take_while(|carried| carried.receipt.seq <= acked).count();
        let count = all.len().min(1 + others);
        (all.drain(..count).collect(), all.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn carried(seq: u64, until: Instant) -> Carried {
        let origin = Incarnation(1);
        let id = RequestId { origin, number: seq };
        let receipt = Receipt { origin, seq };
        Carried { asker: origin, id, attempt: 1, receipt, told: None, lost: false, until }
    }

    fn numbers(served: &[Carried]) -> Vec<u64> {
        served.iter().map(|carried| carried.receipt.seq).collect()
    }

    #[test]
    fn one_waits_for_all_whose_time_is_not_over_before_his() {
        let all = Unanswered::default();
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        assert!(matches!(all.push(carried(1, later)), Ok(1)), "somebody must wait");
        assert!(matches!(all.push(carried(2, later)), Ok(2)));
        assert!(all.push(carried(3, now)).is_err(), "its time is over before");
        assert!(matches!(all.push(carried(4, later)), Ok(3)));
        let (served, were_all) = all.take(2);
        assert_eq!((numbers(&served), were_all), (vec![1, 2], false));
        assert_eq!(all.first().map(|(receipt, _)| receipt.seq), Some(4));
        let (served, were_all) = all.take(0);
        assert_eq!((numbers(&served), were_all), (vec![4], true), "the first goes in any case");
        assert!(matches!(all.push(carried(5, now)), Ok(1)), "somebody else must wait");
    }
}
