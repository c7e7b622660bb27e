//! Islands that are kept apart.
//!
//! A table may be declared so that two islands which both wrote it do not merge automatically: an
//! operator wants to look first (`merge=hold`), neither side is to change (`ignore`), or one island
//! is to take over the other's content (`yield_island`). Then a peer is *held*: neither its ops nor
//! its syncs are taken in.
//!
//! A link does not reveal if two replicas belong to two islands: the link may have been down
//! briefly while a third node connected both. The writes do reveal it: if the writes that each had
//! when they met reach the other without this link, both are in one island.

use super::tables::TableState;
use super::{Effect, HeldView, Node, Notice, Tables};
use crate::clock::VersionVector;
use crate::declaration::Policy;
use crate::id::{Incarnation, TableId};
use crate::message::Message;
use crate::sync::{Aim, ExclusiveWrite, Preview};
use crate::time::Millis;
use alloc::string::String;
use alloc::vec::Vec;

/// Maximum number of differing keys for which the preview of a join is repeated.
const REPEATED: u64 = 10_000;

/// The state of a peer whose table is held apart.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) since: Millis,
    /// This node's `seen` when the hold began.
    mine: VersionVector,
    /// The peer's `seen` when the hold began, once the peer has reported it.
    theirs: Option<VersionVector>,
    pub(super) stage: Stage,
    /// The last preview of a join, with its time.
    pub(super) preview: Option<(Preview, Millis)>,
    /// The peer's island, once the peer has reported it: number of nodes, and lowest name.
    island: Option<(u32, String)>,
    /// This node's island, as last reported to the peer.
    told: Option<(u32, String)>,
}

/// The stage of a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// The two nodes have just met, and may still turn out to be in one island.
    Meeting,
    /// The two nodes are in different islands.
    Apart,
    /// This island has won, and is overriding the writes of the other island.
    Overriding,
}

impl Held {
    /// Returns true if the two nodes are known to be in different islands.
    pub(super) fn is_apart(&self) -> bool {
        self.stage != Stage::Meeting
    }

    /// Returns true if a preview of the join is due. Previews are repeated because both sides keep
    /// writing, unless so many keys differ that repeating is too expensive.
    fn wants_look(&self, now: Millis, sync_interval: u64) -> bool {
        self.preview.as_ref().is_none_or(|(preview, looked)| {
            preview.keys() <= REPEATED && now.since(*looked) >= 10 * sync_interval
        })
    }

    pub(super) fn view(&self, peer: Incarnation) -> HeldView {
        let preview = self.preview.clone();
        HeldView { peer, since: self.since, apart: self.is_apart(), preview }
    }
}

/// Error of joining tables that are kept apart. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HoldError {
    /// There is no such table.
    #[error("there is no table {0:?}")]
    Unknown(String),
    /// The table is not held apart from any node.
    #[error("table {0:?} is not kept apart from any linked node")]
    NothingHeld(String),
}

impl<T: Tables> Node<T> {
    /// Handles a linked peer that also has the table: starts replicating with the peer, or holds it
    /// apart.
    pub(super) fn meet(&mut self, now: Millis, from: Incarnation, id: TableId) {
        let Some(state) = self.tables.get_mut(&id) else { return };
        if state.declaration.holds() || self.rehearsing {
            self.hold(now, from, id);
        } else {
            self.join(now, from, id);
        }
    }

    fn hold(&mut self, now: Millis, peer: Incarnation, id: TableId) {
        let Some(state) = self.tables.get_mut(&id) else { return };
        let held = Held {
            since: now,
            mine: self.host.with(id, |table| table.seen()),
            theirs: None,
            stage: Stage::Meeting,
            preview: None,
            island: None,
            told: None,
        };
        state.held.insert(peer, held);
        self.host.with(id, |table| table.set_held(true));
        self.tell_standing(peer, id);
    }

    /// Reports this node's complete `seen` to a held peer. Does nothing while the table is being
    /// filled, because the table then has only a part of its island's content.
    fn tell_standing(&mut self, to: Incarnation, id: TableId) {
        let about = self.settings.id.incarnation();
        let Some(state) = self.tables.get_mut(&id).filter(|state| !state.is_filling()) else {
            return;
        };
        let (seen, fingerprint) = self.host.with(id, |table| (table.seen(), table.fingerprint()));
        state.told.insert(to, fingerprint);
        let message = Message::Report { table: id, about, seen, fingerprint };
        self.effects.push(Effect::Send { to, message });
    }

    /// Starts replicating the table with `peer`.
    fn join(&mut self, now: Millis, peer: Incarnation, id: TableId) {
        let Some(state) = self.tables.get_mut(&id) else { return };
        state.peers.insert(peer, false);
        self.host.with(id, |table| table.set_held(!state.held.is_empty()));
        self.effects.push(Effect::Attach { table: id, to: peer });
        // A table that is still being filled asks one peer after the other (`fill_tables`).
        if self.tables[&id].writable || self.tables[&id].synced {
            self.ask(now, peer, id);
        }
    }

    /// Ends the hold of a peer.
    pub(super) fn release(&mut self, now: Millis, peer: Incarnation, id: TableId) {
        let Some(held) = self.tables.get_mut(&id).and_then(|state| state.held.remove(&peer)) else {
            return;
        };
        // A preview may be under way, and a table has only one sync with a peer at a time.
        self.host.with(id, |table| table.abandon(peer));
        if held.is_apart() && self.is_first(id) {
            self.effects.push(Effect::Notice(Notice::Rejoined { table: id, peer }));
        }
        if held.stage == Stage::Overriding {
            // `speak` has attached the peer already, so only the sync remains.
            let state = self.tables.get_mut(&id).expect("it was there above");
            state.peers.insert(peer, false);
            self.host.with(id, |table| table.set_held(!state.held.is_empty()));
            self.ask(now, peer, id);
        } else {
            self.join(now, peer, id);
        }
    }

    /// Ends the hold of a peer in every fragment of a table.
    fn release_all(&mut self, now: Millis, peer: Incarnation, id: TableId) {
        for id in self.fragments(id).iter() {
            self.release(now, peer, *id);
        }
    }

    /// Returns true if `id` is fragment 0, which represents the whole table in notices.
    fn is_first(&self, id: TableId) -> bool {
        self.tables.get(&id).is_some_and(|state| state.fragment == 0)
    }

    /// True if any fragment of the table is being filled. No filling takes place between two nodes
    /// that both have not joined.
    fn is_filling(&self, state: &TableState) -> bool {
        let mut fragments = state.fragments.iter().filter_map(|id| self.tables.get(id));
        fragments.any(|state| state.is_filling() && state.peers.keys().any(|id| self.feeds(*id)))
    }

    /// Handles a held peer that asks to merge, by decision or because both nodes are in one island.
    /// While this node is being filled from one island, it refuses peers that have records:
    /// accepting them would connect two islands.
    pub(super) fn on_join(&mut self, now: Millis, from: Incarnation, id: TableId) {
        let Some(state) = self.tables.get(&id) else { return };
        let nothing = || {
            self.host
                .with(id, |table| table.reported(from).is_some_and(|(seen, _)| seen.is_empty()))
        };
        let held = state.held.get(&from).is_some_and(|held| held.stage != Stage::Overriding);
        if held && self.rehearsing && !state.declaration.holds() {
            // The peer is not rehearsing, but must hold its table as well.
            self.say_apart(from, id, true);
        } else if held && (!self.is_filling(state) || nothing()) {
            self.release(now, from, id);
        }
    }

    /// Tells a peer that it is held apart, with the size and lowest name of this island.
    fn say_apart(&mut self, to: Incarnation, id: TableId, rehearsal: bool) {
        let (members, lowest) = self.island(id);
        let message = Message::Apart { table: id, members, lowest, rehearsal };
        self.effects.push(Effect::Send { to, message });
    }

    /// Sends a held peer the size and lowest name of this island whenever they change. With a stale
    /// size, each island might expect the other to override it.
    fn tell_island(&mut self, to: Incarnation, id: TableId) {
        let island = self.island(id);
        let held = self.tables.get_mut(&id).and_then(|state| state.held.get_mut(&to));
        let Some(held) = held.filter(|held| held.stage == Stage::Apart) else { return };
        if held.told.as_ref() != Some(&island) {
            held.told = Some(island);
            self.say_apart(to, id, false);
        }
    }

    /// Handles the end of a table's first sync: towards held peers, the table now represents the
    /// island that filled it.
    pub(super) fn on_filled(&mut self, id: TableId) {
        let seen = self.host.with(id, |table| table.seen());
        let Some(state) = self.tables.get_mut(&id) else { return };
        state.held.values_mut().for_each(|held| held.mine.clone_from(&seen));
        for peer in state.held.keys().copied().collect::<Vec<_>>() {
            self.tell_standing(peer, id);
        }
    }

    /// Returns true if the table is held apart from `peer`, which then gets none of its content.
    pub(super) fn keeps_apart(&self, peer: Incarnation, id: TableId) -> bool {
        let held = self.tables.get(&id).and_then(|state| state.held.get(&peer));
        held.is_some_and(|held| held.stage != Stage::Overriding)
    }

    /// Handles a held peer's report of its `seen`.
    pub(super) fn on_standing(&mut self, now: Millis, from: Incarnation, id: TableId) {
        let Some(held) = self.tables.get_mut(&id).and_then(|state| state.held.get_mut(&from))
        else {
            return;
        };
        let theirs = self
            .host
            .with(id, |table| table.reported(from).map(|(seen, _)| seen).unwrap_or_default());
        if held.theirs.is_none() {
            held.theirs = Some(theirs);
            // Report again: the first report may have arrived before the peer knew that this node
            // has the table.
            self.tell_standing(from, id);
        }
        self.compare(now, from, id);
    }

    /// Ends a hold if, in every fragment, one of the two nodes already has all that the other had
    /// when they met. A table that is being filled joins one peer at a time, because it must not
    /// connect two islands.
    fn compare(&mut self, now: Millis, peer: Incarnation, id: TableId) {
        // Two nodes that have not joined belong to no island. If they ended their hold, each would
        // count as being filled, and stay apart from the nodes that have the records.
        if !self.feeds(peer) {
            return;
        }
        let fragments = self.fragments(id);
        // A side that was empty when the two met may since have been filled by a third island. That
        // island's content then decides.
        let mut had_something = false;
        let mut covered = true;
        let mut included = true;
        for id in fragments.iter() {
            let Some(state) = self.tables.get(id) else { return };
            if self.is_filling(state) {
                return;
            }
            // Skip fragments that have merged already: the remaining fragments are about to follow.
            if state.peers.contains_key(&peer) {
                continue;
            }
            let Some(held) = state.held.get(&peer) else { return };
            let Some(theirs) = held.theirs.as_ref().filter(|_| held.stage != Stage::Overriding)
            else {
                return;
            };
            had_something |= !theirs.is_empty();
            self.host.with(*id, |table| {
                covered &= table.origins().covers_all(theirs);
                included &= table.reported(peer).is_some_and(|(seen, _)| seen.includes(&held.mine));
            });
        }
        if had_something && covered || included {
            self.release_all(now, peer, id);
        }
    }

    /// Rechecks every hold. A hold that persists means that the two nodes are in different islands.
    pub(super) fn care_for_holds(&mut self, now: Millis, awake: &[TableId]) {
        let awake = awake.iter().filter_map(|id| Some((id, self.tables.get(id)?)));
        let held = awake.flat_map(|(id, state)| state.held.keys().map(move |peer| (*id, *peer)));
        for (id, peer) in held.collect::<Vec<_>>() {
            // No report could be sent while the table was being filled.
            if self.tables.get(&id).is_some_and(|state| !state.told.contains_key(&peer)) {
                self.tell_standing(peer, id);
            }
            self.compare(now, peer, id);
            let settled = self.feeds(peer) && self.is_settled(now, peer, id);
            let Some(state) = self.tables.get_mut(&id) else { continue };
            let Some(held) = state.held.get_mut(&peer) else { continue };
            if held.stage == Stage::Meeting && settled {
                held.stage = Stage::Apart;
                // One notice per table is enough.
                if state.fragment == 0 {
                    self.effects.push(Effect::Notice(Notice::Apart { table: id, peer }));
                }
            }
            self.tell_island(peer, id);
            self.look_again(now, peer, id);
            self.yield_or_not(now, peer, id);
        }
    }

    /// Returns true if the hold has lasted so long in every fragment that no message in flight
    /// could still end it.
    fn is_settled(&self, now: Millis, peer: Incarnation, id: TableId) -> bool {
        self.fragments(id).iter().filter_map(|id| self.tables.get(id)).all(|state| {
            let lasts = |held: &Held| {
                // Three intervals leave time for the reports that may end the hold.
                held.theirs.is_some() && now.since(held.since) >= 3 * self.settings.sync_interval
            };
            let held = state.held.get(&peer);
            !self.is_filling(state) && held.map_or(state.peers.contains_key(&peer), lasts)
        })
    }

    /// Requests a preview when one is due, and repeats a preview or override whose response has
    /// stalled.
    fn look_again(&mut self, now: Millis, peer: Incarnation, id: TableId) {
        let Some(held) = self.tables.get(&id).and_then(|state| state.held.get(&peer)) else {
            return;
        };
        let aim = match held.stage {
            Stage::Apart if held.wants_look(now, self.settings.sync_interval) => Aim::Look,
            Stage::Overriding => Aim::Override,
            _ => return,
        };
        let timeout = self.settings.ask_timeout;
        self.host.with(id, |table| {
            let silent = table.asking(peer).map(|heard| now.since(heard));
            if silent.is_some_and(|ms| ms >= timeout) && !table.is_finishing(peer) {
                table.abandon(peer);
            }
        });
        self.ask_for(now, peer, id, aim);
    }

    /// The island of this node for the table: number of nodes, and lowest name.
    fn island(&self, id: TableId) -> (u32, String) {
        let mine = &self.settings.id.name;
        let peers = self.tables.get(&id).map(|state| &state.peers);
        let linked = self
            .links
            .iter()
            .filter(|(peer, _)| peers.is_some_and(|peers| peers.contains_key(peer)));
        let names: Vec<&String> = linked.map(|(_, link)| &link.peer.name).collect();
        let lowest = names.iter().copied().min().map_or(mine, |name| name.min(mine));
        (names.len() as u32 + 1, lowest.clone())
    }

    /// Handles a peer's message that it holds the table apart, and records the peer's island.
    pub(super) fn on_apart(
        &mut self,
        now: Millis,
        from: Incarnation,
        id: TableId,
        island: (u32, String),
        rehearsal: bool,
    ) {
        let Some(state) = self.tables.get_mut(&id) else { return };
        if rehearsal && state.peers.contains_key(&from) {
            // Writers here no longer wait for the peer, and a first filling no longer waits for its
            // part.
            state.unlinked(from);
            self.host.with(id, |table| table.detach(from));
            self.hold(now, from, id);
        }
        let held = self.tables.get_mut(&id).and_then(|state| state.held.get_mut(&from));
        if let Some(held) = held {
            held.island = Some(island);
        }
    }

    /// Stores the completed preview of a join.
    pub(super) fn on_looked(
        &mut self,
        now: Millis,
        peer: Incarnation,
        id: TableId,
        preview: Preview,
    ) {
        let held = self.tables.get_mut(&id).and_then(|state| state.held.get_mut(&peer));
        if let Some(held) = held {
            held.preview = Some((preview, now));
        }
        self.yield_or_not(now, peer, id);
    }

    /// Applies the policy `yield_island`. Islands without a conflict merge. Otherwise the island
    /// with more nodes wins, and on a tie the island whose lowest node name is greater.
    fn yield_or_not(&mut self, now: Millis, peer: Incarnation, id: TableId) {
        let Some(state) = self.tables.get(&id) else { return };
        if state.declaration.policy != Policy::YieldIsland {
            return;
        }
        let Some(held) = state.held.get(&peer) else { return };
        let Some(theirs) = held.island.clone() else { return };
        let long = now.since(held.since) >= 10 * self.settings.sync_interval;
        // One decision applies to all fragments, so every fragment needs a preview first.
        let fragments = self.fragments(id);
        let mut conflicts = 0;
        for state in fragments.iter().filter_map(|id| self.tables.get(id)) {
            if state.peers.contains_key(&peer) {
                continue;
            }
            let held = state.held.get(&peer).filter(|held| held.stage == Stage::Apart);
            let Some((preview, _)) = held.and_then(|held| held.preview.as_ref()) else { return };
            conflicts += preview.conflicts;
        }
        if conflicts == 0 {
            self.release_all(now, peer, id);
            return;
        }
        let mine = self.island(id);
        // The node with the lowest name decides for its island. If it has no link to the peer,
        // another node decides after a while.
        let leads = mine.1 == self.settings.id.name;
        if mine > theirs && (leads || long) {
            fragments.iter().for_each(|id| self.speak(now, peer, *id));
        }
    }

    /// Makes this island win: the peer gets all writes that are made here from now on. Before any
    /// of the peer's data is taken in, the writes that only its island made are found and
    /// overridden.
    fn speak(&mut self, now: Millis, peer: Incarnation, id: TableId) {
        let held = self.tables.get_mut(&id).and_then(|state| state.held.get_mut(&peer));
        // Attach only once: a second attachment would move `acked` past ops that the peer never
        // acknowledged.
        let Some(held) = held.filter(|held| held.stage != Stage::Overriding) else { return };
        held.stage = Stage::Overriding;
        self.host.with(id, |table| table.abandon(peer));
        self.effects.push(Effect::Attach { table: id, to: peer });
        self.ask_for(now, peer, id, Aim::Override);
    }

    pub(super) fn override_writes(&mut self, table: TableId, exclusive: Vec<ExclusiveWrite>) {
        if !exclusive.is_empty() {
            self.effects.push(Effect::Override { table, exclusive });
        }
    }

    /// Applies an operator's approval: the table merges with every peer that it is held apart from.
    pub fn approve(&mut self, now: Millis, name: &str) -> Result<Vec<Effect>, HoldError> {
        for (id, peer) in self.held_of(name)? {
            self.release(now, peer, id);
        }
        Ok(self.led_anew(now))
    }

    /// Applies an operator's choice of this node's side. The content of this island replaces that
    /// of every peer from which the table is held apart.
    pub fn choose(&mut self, now: Millis, name: &str) -> Result<Vec<Effect>, HoldError> {
        let held = self.held_of(name)?;
        if !self.tables.get(&self.id_of(name)).is_some_and(|state| state.writable) {
            // A table that is being filled cannot be chosen as a side yet.
            return Err(HoldError::NothingHeld(name.into()));
        }
        for (id, peer) in held {
            self.wake(id);
            self.speak(now, peer, id);
        }
        Ok(core::mem::take(&mut self.effects))
    }

    fn held_of(&self, name: &str) -> Result<Vec<(TableId, Incarnation)>, HoldError> {
        let state = self.tables.get(&self.id_of(name)).filter(|state| state.name == name);
        let state = state.ok_or_else(|| HoldError::Unknown(name.into()))?;
        let fragments = state.fragments.iter().filter_map(|id| Some((id, self.tables.get(id)?)));
        let held = fragments.flat_map(|(id, state)| state.held.keys().map(|peer| (*id, *peer)));
        let held: Vec<_> = held.collect();
        if held.is_empty() { Err(HoldError::NothingHeld(name.into())) } else { Ok(held) }
    }

    /// Returns true during a rehearsal, in which every table is held apart from returning islands.
    pub fn is_rehearsing(&self) -> bool {
        self.rehearsing
    }

    /// Starts or ends a rehearsal. During a rehearsal, every table is held apart from islands that
    /// return, whatever its declaration, so that operators can see what a join would do.
    /// Afterwards, tables with `merge=auto` join.
    pub fn rehearse(&mut self, now: Millis, on: bool) -> Vec<Effect> {
        self.rehearsing = on;
        if !on {
            let auto = self.tables.iter().filter(|(_, state)| !state.declaration.holds());
            let held = auto.flat_map(|(id, state)| state.held.keys().map(|peer| (*id, *peer)));
            for (id, peer) in held.collect::<Vec<_>>() {
                self.release(now, peer, id);
            }
        }
        self.led_anew(now)
    }

    /// Updates the leadership after a merge, and returns the effects. A leader of one island stops
    /// serving first: it must not lead both islands, even briefly, before it holds the leases of
    /// the other.
    fn led_anew(&mut self, now: Millis) -> Vec<Effect> {
        self.wake_all();
        let concerned = self.take_concerned();
        self.drive_leadership(now, &concerned);
        core::mem::take(&mut self.effects)
    }
}
