//! Reports to the peers of how far each node has seen one table (rule 6).

use super::context::Context;
use super::host::Tables;
use super::lag::Lag;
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
    told: BTreeMap<Incarnation, Told>,
    /// The `seen` and the fingerprint of other members, as last relayed to each peer.
    relayed: BTreeMap<(Incarnation, Incarnation), (VersionVector, u64)>,
    pub(super) lag: Lag,
}

/// The state of the reports to one peer.
#[derive(Debug)]
struct Told {
    /// The last fingerprint sent.
    fingerprint: u64,
    /// The components that the next report repeats. It may overtake the sync response that has
    /// them, and would count although the peer lacks these writes.
    repeated: VersionVector,
}

impl Reports {
    /// Notes that `peer` is sent our whole `seen`. Later reports only carry its changes. `in_sync`
    /// has the components that travel in a sync response, and that the peer may lack.
    pub(super) fn note_told(
        &mut self,
        peer: Incarnation,
        fingerprint: u64,
        in_sync: impl Iterator<Item = (Incarnation, u64)>,
    ) {
        let first = || Told { fingerprint, repeated: in_sync.collect() };
        self.told.entry(peer).or_insert_with(first).fingerprint = fingerprint;
    }

    pub(super) fn has_told(&self, peer: Incarnation) -> bool {
        self.told.contains_key(&peer)
    }

    /// Stops reporting changes to the peers for which `stays` is false.
    pub(super) fn keep_told(&mut self, stays: impl Fn(Incarnation) -> bool) {
        self.told.retain(|peer, _| stays(*peer));
    }

    /// Reports what moved in our own `seen` since the last call. Offers a sync to the `peers` if
    /// the table has kept reclaimed records.
    pub(super) fn send_news(
        &mut self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        table: TableId,
        peers: impl Iterator<Item = Incarnation>,
    ) {
        let about = cx.me();
        // Taken once for all peers: each was told everything until the last report.
        let (news, fingerprint, has_kept) =
            cx.catalog.with(table, |it| (it.take_news(), it.fingerprint(), it.take_kept()));
        if !cx.settings.site.is_empty() && !news.is_empty() {
            cx.catalog.with(table, |it| self.lag.note(it, now, news.clone()));
        }
        // The offer goes first. The report tells the reclaimer that nothing is to come back.
        for to in peers.filter(|_| has_kept) {
            cx.effects.send(to, Message::Sync { table, session: 0, body: SyncBody::Offer });
        }
        for (to, told) in &mut self.told {
            // A table also changes when values expire, or come without all before them.
            if !news.is_empty() || told.fingerprint != fingerprint {
                told.fingerprint = fingerprint;
                let mut seen = mem::take(&mut told.repeated);
                seen.join(&news);
                cx.effects.send(*to, Message::Report { table, about, seen, fingerprint });
            }
        }
    }

    /// Passes the reports of the members `unheard` on, as far as `to` was not told.
    pub(super) fn relay(
        &mut self,
        cx: &mut Context<impl Tables>,
        table: TableId,
        to: Incarnation,
        unheard: &[Incarnation],
    ) {
        cx.catalog.with(table, |machine| {
            for about in unheard.iter().copied() {
                let Some((seen, fingerprint)) = machine.reported(about) else { continue };
                let (told, told_fingerprint) = self.relayed.entry((to, about)).or_default();
                let news = seen.beyond(told);
                if !news.is_empty() || *told_fingerprint != fingerprint {
                    told.join(&news);
                    *told_fingerprint = fingerprint;
                    cx.effects.send(to, Message::Report { table, about, seen: news, fingerprint });
                }
            }
        });
    }

    /// Forgets the reports that were sent about processes which are no longer awaited. The peers
    /// forget them as well. If such a process returns, its whole report is sent.
    pub(super) fn keep_members(&mut self, awaited: &BTreeSet<Incarnation>) {
        self.relayed.retain(|(_, about), _| awaited.contains(about));
    }

    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.told.remove(&peer);
        self.relayed.retain(|(to, _), _| *to != peer);
    }
}
