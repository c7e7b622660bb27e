//! The times at which a table got the writes that some member lacks (rule 21).

use crate::clock::{Dot, VersionVector};
use crate::id::Incarnation;
use crate::store::Store;
use crate::table::Table;
use crate::time::Millis;
use alloc::vec::Vec;

/// Number of times that are kept. A lag of an hour is then known to about a fifth.
const MAX_LAG_SAMPLES: usize = 64;

/// The writes of a table that are not stable, by the time at which they came, the oldest first.
#[derive(Default, Debug)]
pub(super) struct LagHistory(Vec<(Millis, VersionVector)>);

impl LagHistory {
    /// Notes the writes that `table` has got since the last call.
    pub(super) fn note<S: Store>(&mut self, table: &Table<S>, now: Millis, news: VersionVector) {
        let is_stable =
            |writes: &VersionVector| writes.iter().all(|(of, seq)| seq <= table.stable(of));
        self.0.drain(..self.0.iter().take_while(|(_, writes)| is_stable(writes)).count());
        self.push(now, news);
    }

    fn push(&mut self, now: Millis, news: VersionVector) {
        self.0.push((now, news));
        if self.0.len() <= MAX_LAG_SAMPLES {
            return;
        }
        // Writes that join earlier ones seem older. Choose those for which that matters least.
        let error = |at: &usize| {
            let [earlier, later] = [at - 1, at + 1].map(|at| now.since(self.0[at].0));
            (earlier << 10) / (later + 1)
        };
        let at = (1..MAX_LAG_SAMPLES).min_by_key(error).expect("there are several");
        let (_, writes) = self.0.remove(at);
        self.0[at - 1].1.join(&writes);
    }

    /// Milliseconds for which `table` has had a write that `node` has not reported.
    pub(super) fn of<S: Store>(&self, table: &Table<S>, node: Incarnation, now: Millis) -> u64 {
        self.since(|dot| table.has_reported(node, dot)).map_or(0, |since| now.since(since))
    }

    fn since(&self, has: impl Fn(Dot) -> bool) -> Option<Millis> {
        let has_all =
            |writes: &VersionVector| writes.iter().all(|(origin, seq)| has(Dot { origin, seq }));
        self.0.iter().find(|(_, writes)| !has_all(writes)).map(|(since, _)| *since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_lag_stays_exact_beside_one_of_an_hour() {
        let mut lag = LagHistory::default();
        for seq in 1..=36_000 {
            lag.push(Millis(100 * seq), [(Incarnation(1), seq)].into_iter().collect());
        }
        assert_eq!(lag.0.len(), MAX_LAG_SAMPLES);
        for lacked in [1, 10, 100, 3_000, 36_000] {
            let since = lag.since(|dot| dot.seq <= 36_000 - lacked).unwrap();
            let told = Millis(3_600_100).since(since);
            assert!((100 * lacked..=135 * lacked).contains(&told), "{lacked}: {told}");
        }
        assert_eq!(lag.since(|_| true), None);
    }
}
