//! Reports to the peers of how far each node has seen (rule 6).

use super::tables::TableState;
use super::{Effect, Node, Tables};
use crate::clock::VersionVector;
use crate::id::{Incarnation, TableId};
use crate::message::Message;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

impl TableState {
    /// The report for `to` of what moved in our own `seen` since the last; none if nothing did. It
    /// goes on from what `to` was told whole.
    fn own_report(
        &mut self,
        table: TableId,
        to: Incarnation,
        about: Incarnation,
        news: &VersionVector,
        fingerprint: u64,
    ) -> Option<Message> {
        // Changes of `seen` mean nothing to a peer that was never told the whole.
        let told = self.told.get_mut(&to)?;
        // A table also changes when values expire, or come without all before them.
        if news.is_empty() && *told == fingerprint {
            return None;
        }
        *told = fingerprint;
        Some(Message::Report { table, about, seen: news.clone(), fingerprint })
    }

    /// The report for `to` that `about` has seen so much, as far as `to` was not told; none if it
    /// was told all.
    fn report(
        &mut self,
        table: TableId,
        to: Incarnation,
        about: Incarnation,
        seen: &VersionVector,
        fingerprint: u64,
    ) -> Option<Message> {
        let (told, told_fingerprint) = self.reported.entry((to, about)).or_default();
        let news = seen.beyond(told);
        // A table also changes when values expire, or come without all before them.
        if news.is_empty() && *told_fingerprint == fingerprint {
            return None;
        }
        told.join(&news);
        *told_fingerprint = fingerprint;
        Some(Message::Report { table, about, seen: news, fingerprint })
    }

    /// Forgets the reports that were sent about processes which are no longer awaited. The peers
    /// forget them as well. If such a process returns, its whole report is sent.
    pub(super) fn forget_reports(&mut self, awaited: &BTreeSet<Incarnation>) {
        self.reported.retain(|(_, about), _| awaited.contains(about));
    }
}

impl<T: Tables> Node<T> {
    /// Reports to every peer which writes this node has seen, as far as that has changed. A peer
    /// also gets the reports of members that it has no link to, so that deletes become stable in a
    /// partial split.
    pub(super) fn report(&mut self, awake: &[TableId]) {
        let me = self.settings.id.incarnation();
        for id in awake {
            let Some(state) = self.tables.get_mut(id) else { continue };
            // Taken once for all peers: each was told everything until the last report.
            let (news, fingerprint) =
                self.host.with(*id, |table| (table.take_news(), table.fingerprint()));
            if state.is_filling() {
                // A held peer gets the whole `seen` once this table speaks for an island.
                state.told.retain(|to, _| !state.held.contains_key(to));
            }
            for to in state.told.keys().copied().collect::<Vec<_>>() {
                if let Some(message) = state.own_report(*id, to, me, &news, fingerprint) {
                    self.effects.push(Effect::Send { to, message });
                }
            }
        }
        self.pass_on_reports(awake);
    }

    fn pass_on_reports(&mut self, awake: &[TableId]) {
        // Most ticks find all tables at rest. They must not look at each peer for that.
        if awake.is_empty() {
            return;
        }
        // This includes reports that came from other nodes. So the two ends of a chain of nodes
        // hear of each other.
        let awaited = self.members.awaited();
        let mut apart: BTreeMap<Incarnation, Vec<Incarnation>> = BTreeMap::new();
        for known in self.members.others().filter(|known| known.linked) {
            let to = known.member.id.incarnation();
            let unheard = awaited
                .iter()
                .filter(|about| **about != to && !known.member.linked_to.contains(about));
            apart.insert(to, unheard.copied().collect());
        }
        for (to, unheard) in apart.iter().filter(|(_, unheard)| !unheard.is_empty()) {
            for id in awake {
                let Some(state) = self.tables.get_mut(id) else { continue };
                if !state.peers.contains_key(to) {
                    continue;
                }
                self.host.with(*id, |table| {
                    for about in unheard {
                        let Some((seen, fingerprint)) = table.reported(*about) else { continue };
                        if let Some(message) = state.report(*id, *to, *about, &seen, fingerprint) {
                            self.effects.push(Effect::Send { to: *to, message });
                        }
                    }
                });
            }
        }
    }
}
