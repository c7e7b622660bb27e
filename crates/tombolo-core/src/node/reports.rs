//! Reports to the peers of how far each node has seen one table (rule 6).

use super::context::Context;
use super::host::TableHost;
use super::lag::LagHistory;
use crate::clock::VersionVector;
use crate::id::{Incarnation, TableId};
use crate::message::{Message, SyncBody};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use core::mem;

/// The reports of one table that were sent.
#[derive(Default, Debug)]
pub(super) struct Reports {
    /// The peers that were sent our whole `seen`, at the start of a sync response or because they
    /// are held. Changes of `seen` mean nothing to others.
    sent: BTreeMap<Incarnation, SentReport>,
    /// The `seen` and the fingerprint of other members, as last relayed to each peer.
    relayed: BTreeMap<(Incarnation, Incarnation), (VersionVector, u64)>,
    pub(super) lag: LagHistory,
}

/// The state of the reports to one peer.
#[derive(Debug)]
struct SentReport {
    /// The last fingerprint sent.
    fingerprint: u64,
    /// The components that the next report repeats. It may overtake the sync response that has
    /// them, and would count although the peer lacks these writes.
    repeated: VersionVector,
}

impl Reports {
    /// Notes that `peer` is sent our whole `seen`. Later reports only carry its changes. `in_sync`
    /// has the components that travel in a sync response, and that the peer may lack.
    pub(super) fn note_full_report(
        &mut self,
        peer: Incarnation,
        fingerprint: u64,
        in_sync: impl Iterator<Item = (Incarnation, u64)>,
    ) {
        let first = || SentReport { fingerprint, repeated: in_sync.collect() };
        self.sent.entry(peer).or_insert_with(first).fingerprint = fingerprint;
    }

    pub(super) fn has_sent_full_report(&self, peer: Incarnation) -> bool {
        self.sent.contains_key(&peer)
    }

    /// Stops reporting changes to the peers for which `stays` is false.
    pub(super) fn retain_peers(&mut self, stays: impl Fn(Incarnation) -> bool) {
        self.sent.retain(|peer, _| stays(*peer));
    }

    /// Reports what moved in our own `seen` since the last call. Offers a sync to the `peers` if
    /// the table has kept reclaimed records.
    pub(super) fn send_news(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        table: TableId,
        peers: impl Iterator<Item = Incarnation>,
    ) {
        let about = cx.me();
        // Taken once for all peers: each was told everything until the last report.
        let (news, fingerprint, has_kept) = cx
            .catalog
            .with(table, |it| (it.take_news(), it.fingerprint(), it.take_restore_syncs()));
        if !cx.settings.site.is_empty() && !news.is_empty() {
            cx.catalog.with(table, |it| self.lag.note(it, now, news.clone()));
        }
        // The offer goes first. The report tells the reclaimer that nothing is to come back.
        for to in peers.filter(|_| has_kept) {
            cx.effects.send(to, Message::Sync { table, session: 0, body: SyncBody::Offer });
        }
        for (to, sent) in &mut self.sent {
            // A table also changes when values expire, or come without all before them.
            if !news.is_empty() || sent.fingerprint != fingerprint {
                sent.fingerprint = fingerprint;
                let mut seen = mem::take(&mut sent.repeated);
                seen.join(&news);
                cx.effects.send(*to, Message::Report { table, about, seen, fingerprint });
            }
        }
    }

    /// Passes the reports of the members `unlinked` on, as far as `to` was not told.
    pub(super) fn relay(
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

    /// Forgets the reports that were sent about processes which are no longer awaited. The peers
    /// forget them as well. If such a process returns, its whole report is sent.
    pub(super) fn keep_nodes(&mut self, awaited: &BTreeSet<Incarnation>) {
        self.relayed.retain(|(_, about), _| awaited.contains(about));
    }

    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.sent.remove(&peer);
        self.relayed.retain(|(to, _), _| *to != peer);
    }
}
