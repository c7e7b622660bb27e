//! Sends the *reports* of one table: which writes each node has applied (rule "Stability").
//!
//! Peers need reports to find stable writes, and to notice that they lack writes. A peer first gets
//! this node's complete `seen`, usually at the start of a sync response. After that it gets only
//! the changes, about ten times a second. For example, after the writes A.8 and A.9, the report is
//! just `{A: 9}`.
//!
//! A report also has the replica's *fingerprint*, a checksum of its live values.
//!
//! If node B is linked with A and C, but those two have no link, B also forwards their reports to
//! each other.
//!
//! [`LagHistory`] remembers when the writes that are not stable arrived here. From that and a
//! node's report, it computes how many milliseconds that node lags behind (rule "Sites").

use crate::causality::{Dot, VersionVector};
use crate::id::{Incarnation, TableId};
use crate::message::{Message, SyncBody};
use crate::node::catalog::TableHost;
use crate::node::context::Context;
use crate::store::Store;
use crate::table::Table;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::mem;

/// The number of groups of writes that a [`LagHistory`] keeps. With this number, a lag of an hour
/// is accurate to about a fifth.
const MAX_LAG_SAMPLES: usize = 64;

/// What this node has reported to each peer about one table, so that later reports can carry only
/// the changes.
#[derive(Default, Debug)]
pub(crate) struct Reports {
    /// The peers that were sent this node's complete `seen`. Only these peers can use a report that
    /// has just the changes.
    sent: BTreeMap<Incarnation, SentReport>,
    /// The `seen` and the fingerprint of other nodes, as last relayed to each peer.
    relayed: BTreeMap<(Incarnation, Incarnation), (VersionVector, u64)>,
    pub(crate) lag: LagHistory,
}

/// The state of the reports to one peer.
#[derive(Debug)]
struct SentReport {
    /// The last fingerprint sent.
    fingerprint: u64,
    /// The components of `seen` that were sent in a sync response, and that the next report must
    /// repeat, because the report may overtake the response.
    ///
    /// A peer counts a report for stability only once it has all writes in that report. Without
    /// these components, the peer would count the report too early.
    repeated: VersionVector,
}

impl Reports {
    /// Records that `peer` is sent this node's complete `seen`, so that later reports only carry
    /// its changes. If a sync response sends that `seen`, then `in_sync` has the components that
    /// the peer may lack. The next report repeats them.
    pub(crate) fn note_full_report(
        &mut self,
        peer: Incarnation,
        fingerprint: u64,
        in_sync: impl Iterator<Item = (Incarnation, u64)>,
    ) {
        let first = || SentReport { fingerprint, repeated: in_sync.collect() };
        self.sent.entry(peer).or_insert_with(first).fingerprint = fingerprint;
    }

    pub(crate) fn has_sent_full_report(&self, peer: Incarnation) -> bool {
        self.sent.contains_key(&peer)
    }

    /// Stops reporting changes to the peers for which `stays` is false.
    pub(crate) fn retain_peers(&mut self, stays: impl Fn(Incarnation) -> bool) {
        self.sent.retain(|peer, _| stays(*peer));
    }

    /// Reports the changes of this node's `seen` since the last call.
    ///
    /// If the table has kept or restored records that some node has reclaimed as expired, this
    /// first offers a sync to the `peers`, so that they can fetch those records again.
    pub(crate) fn send_news(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        table: TableId,
        peers: impl Iterator<Item = Incarnation>,
    ) {
        let about = cx.me();
        // Take the changes once for all peers, because every peer has got all earlier changes.
        let (news, fingerprint, has_kept) = cx
            .catalog
            .with(table, |it| (it.take_news(), it.fingerprint(), it.take_restore_syncs()));
        if !cx.settings.site.is_empty() && !news.is_empty() {
            cx.catalog.with(table, |it| self.lag.note(it, now, news.clone()));
        }
        // Send the offer before the report. A node that has reclaimed the records concludes from
        // the report that none of them will come back, so it must know of the offer by then.
        for to in peers.filter(|_| has_kept) {
            cx.effects.send(to, Message::Sync { table, session: 0, body: SyncBody::Offer });
        }
        for (to, sent) in &mut self.sent {
            // The fingerprint (the checksum of the live values) can change although `seen` does
            // not: values expire, or an op is applied while earlier ops of its origin are missing.
            if !news.is_empty() || sent.fingerprint != fingerprint {
                sent.fingerprint = fingerprint;
                let mut seen = mem::take(&mut sent.repeated);
                seen.join(&news);
                cx.effects.send(*to, Message::Report { table, about, seen, fingerprint });
            }
        }
    }

    /// Forwards to the peer `to` the changes in the reports of the nodes `unlinked`, which have no
    /// link to that peer.
    pub(crate) fn relay(
        &mut self,
        cx: &mut Context<impl TableHost>,
        table: TableId,
        to: Incarnation,
        unlinked: &[Incarnation],
    ) {
        cx.catalog.with(table, |table_state| {
            for about in unlinked.iter().copied() {
                let Some((seen, fingerprint)) = table_state.reported(about) else { continue };
                let (sent, sent_fingerprint) = self.relayed.entry((to, about)).or_default();
                let news = seen.beyond(sent);
                if !news.is_empty() || *sent_fingerprint != fingerprint {
                    sent.join(&news);
                    *sent_fingerprint = fingerprint;
                    cx.effects.send(to, Message::Report { table, about, seen: news, fingerprint });
                }
            }
        });
    }

    /// Forgets the reports that were forwarded about processes which stability no longer waits for.
    /// The peers forget them too. If such a process returns, its complete report is forwarded.
    pub(crate) fn keep_nodes(&mut self, awaited: &BTreeSet<Incarnation>) {
        self.relayed.retain(|(_, about), _| awaited.contains(about));
    }

    pub(crate) fn forget(&mut self, peer: Incarnation) {
        self.sent.remove(&peer);
        self.relayed.retain(|(to, _), _| *to != peer);
    }
}

/// The writes of a table that are not stable, grouped by their time of arrival, the oldest first.
#[derive(Default, Debug)]
pub(crate) struct LagHistory(Vec<(Millis, VersionVector)>);

impl LagHistory {
    /// Notes the writes that `table` has got since the last call.
    pub(crate) fn note<S: Store>(&mut self, table: &Table<S>, now: Millis, news: VersionVector) {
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
        // There are too many groups. Merge one group into its predecessor, which makes its writes
        // seem older. Choose the group for which the relative error is smallest.
        let error = |at: &usize| {
            let [earlier, later] = [at - 1, at + 1].map(|at| now.since(self.0[at].0));
            (earlier << 10) / (later + 1)
        };
        let at = (1..MAX_LAG_SAMPLES).min_by_key(error).expect("there are several");
        let (_, writes) = self.0.remove(at);
        self.0[at - 1].1.join(&writes);
    }

    /// Milliseconds for which `table` has had a write that `node` has not reported.
    pub(crate) fn of<S: Store>(&self, table: &Table<S>, node: Incarnation, now: Millis) -> u64 {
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
            let lag_ms = Millis(3_600_100).since(since);
            assert!((100 * lacked..=135 * lacked).contains(&lag_ms), "{lacked}: {lag_ms}");
        }
        assert_eq!(lag.since(|_| true), None);
    }
}
