//! Islands that are kept apart.
//!
//! A table may be declared so that two islands which both wrote it do not merge automatically: an
//! operator wants to look first (`merge=manual`), neither side is to change (`ignore`), or one
//! island is to take over the other's content (`larger_side_wins`). Then a peer is *held*: neither
//! its ops nor its syncs are taken in. A peer is also held while either node lacks the memory to
//! merge.
//!
//! A link does not reveal if two replicas belong to two islands: the link may have been down
//! briefly while a third node connected both. The writes do reveal it: if the writes that each had
//! when they met reach the other without this link, both are in one island.

mod adoption;
mod decisions;
mod shortage;

use super::context::Context;
use super::event::Notice;
use super::host::Tables;
use super::replication::Replication;
use super::view::{HeldView, Shortage};
use crate::clock::VersionVector;
use crate::id::{Incarnation, TableId};
use crate::message::Message;
use crate::sync::{Aim, Preview};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use shortage::Unmet;

/// Maximum number of differing keys for which the preview of a join is repeated.
const REPEATED: u64 = 10_000;

/// An island: the number of its nodes, and their lowest name.
type Island = (u32, String);

/// The linked peers whose tables are held apart. A held peer does not replicate the table.
#[derive(Default, Debug)]
pub(super) struct Holds {
    held: BTreeMap<(TableId, Incarnation), Held>,
    /// The [adopted](adoption) writes of each table, until every linked peer has them.
    adopted: BTreeMap<TableId, VersionVector>,
    /// The peers that cannot be rivals, by table: the last one whose writes were adopted,
    /// and those for which a merge was decided since.
    sources: BTreeSet<(TableId, Incarnation)>,
    /// True if every table is held apart from islands that come back, to see first what a join
    /// would change.
    is_rehearsal: bool,
}

/// The state of a peer whose table is held apart.
#[derive(Debug)]
struct Held {
    since: Millis,
    /// This node's `seen` when the hold began.
    mine: VersionVector,
    /// The peer's `seen` when the hold began, once the peer has reported it.
    theirs: Option<VersionVector>,
    stage: Stage,
    /// The last preview of a join, with its time.
    preview: Option<(Preview, Millis)>,
    /// The peer's island, once the peer has reported it.
    island: Option<Island>,
    /// This node's island, as last reported to the peer.
    told: Option<Island>,
    /// The nodes of other islands that have joined this node during the hold. They do not count for
    /// its island: one that yields would else grow by the winner's nodes, and override the rest.
    newcomers: BTreeSet<Incarnation>,
    /// Set if this node lacks the memory to merge.
    need: Option<Unmet>,
    /// Bytes that the peer lacks to merge, if it has said so.
    peer_lacks: Option<u64>,
    other_end: OtherEnd,
}

/// The state of the peer's end of a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OtherEnd {
    /// The peer holds the table too, unless it asks for a join.
    Holds,
    /// The peer was told to hold the table. Until it attaches, its requests may be older than that.
    Told,
    /// The peer has ended its hold while this table was being filled.
    Waits,
}

/// The stage of a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The two nodes have just met, and may still turn out to be in one island.
    Meeting,
    /// The two nodes are in different islands.
    Apart,
    /// This island has won, and is overriding the writes of the other island.
    Overriding,
}

impl Held {
    fn new(since: Millis, mine: VersionVector, stage: Stage) -> Held {
        Held {
            since,
            mine,
            theirs: None,
            stage,
            preview: None,
            island: None,
            told: None,
            newcomers: BTreeSet::new(),
            need: None,
            peer_lacks: None,
            other_end: OtherEnd::Holds,
        }
    }

    fn shortage(&self) -> Option<Shortage> {
        let here = self.need.map(|need| Shortage { is_here: true, bytes: need.missing });
        here.or(self.peer_lacks.map(|bytes| Shortage { is_here: false, bytes }))
    }

    /// Returns true if the two nodes are known to be in different islands.
    fn is_apart(&self) -> bool {
        self.stage != Stage::Meeting
    }

    /// Returns true if a preview of the join is due. Previews are repeated because both sides keep
    /// writing, unless so many keys differ that repeating is too expensive.
    fn wants_look(&self, now: Millis, sync_interval: u64) -> bool {
        self.preview.as_ref().is_none_or(|(preview, looked)| {
            preview.keys() <= REPEATED && now.since(*looked) >= 10 * sync_interval
        })
    }
}

impl Holds {
    /// Returns the holds with the parts that their steps change.
    pub(super) fn at<'a, T>(
        &'a mut self,
        cx: &'a mut Context<T>,
        replication: &'a mut Replication,
        now: Millis,
    ) -> Holding<'a, T> {
        Holding { holds: self, cx, replication, now }
    }

    fn get(&self, peer: Incarnation, id: TableId) -> Option<&Held> {
        self.held.get(&(id, peer))
    }

    fn get_mut(&mut self, peer: Incarnation, id: TableId) -> Option<&mut Held> {
        self.held.get_mut(&(id, peer))
    }

    fn of(&self, id: TableId) -> impl Iterator<Item = (Incarnation, &Held)> {
        let all = (id, Incarnation(0))..=(id, Incarnation(u64::MAX));
        self.held.range(all).map(|((_, peer), held)| (*peer, held))
    }

    /// The peers that a table is held apart from.
    pub(super) fn peers(&self, id: TableId) -> impl Iterator<Item = Incarnation> + '_ {
        self.of(id).map(|(peer, _)| peer)
    }

    /// The holds of these tables.
    fn within(&self, tables: &[TableId]) -> Vec<(Incarnation, TableId)> {
        tables.iter().flat_map(|id| self.peers(*id).map(|peer| (peer, *id))).collect()
    }

    pub(super) fn has_any(&self, id: TableId) -> bool {
        self.of(id).next().is_some()
    }

    pub(super) fn has(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some()
    }

    /// Returns true if `peer` is held, and known to be in another island.
    pub(super) fn is_apart(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some_and(Held::is_apart)
    }

    /// Returns true if `peer` is held for lack of memory.
    pub(super) fn is_short(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).and_then(Held::shortage).is_some()
    }

    /// Returns true if `peer` is held, and gets none of the table's content.
    pub(super) fn withholds(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some_and(|held| held.stage != Stage::Overriding)
    }

    pub(super) fn is_rehearsal(&self) -> bool {
        self.is_rehearsal
    }

    pub(super) fn views(&self, id: TableId) -> Vec<HeldView> {
        let view = |(peer, held): (Incarnation, &Held)| {
            let preview = held.preview.clone();
            HeldView {
                peer,
                since: held.since,
                apart: held.is_apart(),
                preview,
                shortage: held.shortage(),
            }
        };
        self.of(id).map(view).collect()
    }

    /// Records that a peer holds the table too, and its island if it has settled.
    pub(super) fn on_apart(&mut self, peer: Incarnation, id: TableId, island: Option<Island>) {
        let Some(held) = self.get_mut(peer, id) else { return };
        held.island = island;
        if held.other_end == OtherEnd::Waits {
            held.other_end = OtherEnd::Holds;
        }
    }

    fn set_other_end(&mut self, peer: Incarnation, id: TableId, other_end: OtherEnd) {
        self.held.entry((id, peer)).and_modify(|held| held.other_end = other_end);
    }

    /// Forgets a hold without joining the peer.
    pub(super) fn forget(&mut self, peer: Incarnation, id: TableId) {
        self.held.remove(&(id, peer));
        self.sources.remove(&(id, peer));
    }

    pub(super) fn remove(&mut self, id: TableId) {
        self.held.retain(|(table, _), _| *table != id);
        self.adopted.remove(&id);
        self.sources.retain(|(table, _)| *table != id);
    }
}

/// The holds during one step of the node.
pub(super) struct Holding<'a, T> {
    holds: &'a mut Holds,
    cx: &'a mut Context<T>,
    replication: &'a mut Replication,
    now: Millis,
}

/// The beginning and the end of a hold.
impl<T: Tables> Holding<'_, T> {
    /// Handles a linked peer that also has the table: starts replicating with the peer, or holds it
    /// apart.
    pub(super) fn meet(&mut self, peer: Incarnation, id: TableId) {
        if self.keeps_apart(id) {
            self.hold(peer, id);
        } else {
            self.tell_table(id);
            self.replication.join(self.cx, self.now, peer, id);
        }
    }

    /// Returns true if islands that have both written the table must not merge by themselves.
    fn keeps_apart(&self, id: TableId) -> bool {
        self.cx.catalog[id].declaration.holds() || self.holds.is_rehearsal
    }

    fn hold(&mut self, peer: Incarnation, id: TableId) {
        assert!(!self.replication[id].has_peer(peer), "a held peer does not replicate");
        self.adopt_from_island(id);
        let held =
            Held::new(self.now, self.cx.catalog.with(id, |table| table.seen()), Stage::Meeting);
        self.holds.held.insert((id, peer), held);
        self.tell_table(id);
        self.replication.tell_standing(self.cx, peer, id);
    }

    /// Holds a peer that was met before, and whose report may have overtaken the news of the hold.
    pub(super) fn hold_anew(&mut self, peer: Incarnation, id: TableId) {
        self.hold(peer, id);
        let theirs = self.reported(peer, id);
        self.holds.held.entry((id, peer)).and_modify(|held| held.theirs = theirs);
    }

    fn tell_table(&self, id: TableId) {
        // No side can be chosen while the memory is short.
        let is_held = self.holds.of(id).any(|(_, held)| held.shortage().is_none());
        self.cx.catalog.with(id, |table| table.set_held(is_held));
    }

    /// Ends the hold of a peer before the peer has asked for it, and so adopts its writes.
    fn release(&mut self, peer: Incarnation, id: TableId) {
        self.adopt(peer, id, &self.reported(peer, id).unwrap_or_default());
        self.end_hold(peer, id);
    }

    /// Ends the hold of a peer, and starts replicating with it.
    fn end_hold(&mut self, peer: Incarnation, id: TableId) {
        let Some(held) = self.holds.held.remove(&(id, peer)) else { return };
        // A preview may be under way, and a table has only one sync with a peer at a time.
        self.cx.catalog.with(id, |table| table.abandon(peer));
        for ((table, _), other) in &mut self.holds.held {
            // After the first node of another island, its others may join without a decision.
            if *table == id && (held.is_apart() || !other.newcomers.is_empty()) {
                other.newcomers.insert(peer);
            }
        }
        if held.is_apart() {
            self.cx.effects.notify(Notice::Rejoined { table: id, peer });
        }
        self.tell_table(id);
        if held.stage == Stage::Overriding {
            // `speak` has attached the peer already, so only the sync remains.
            self.replication.add_peer(self.cx, peer, id);
            self.replication.ask(self.cx, self.now, peer, id);
        } else {
            self.replication.join(self.cx, self.now, peer, id);
        }
    }

    /// Returns true if the table is being filled.
    fn is_filling(&self, id: TableId) -> bool {
        self.replication.is_filling(self.cx, id)
    }

    /// The `seen` that `peer` has reported last.
    fn reported(&self, peer: Incarnation, id: TableId) -> Option<VersionVector> {
        self.cx.catalog.with(id, |table| table.reported(peer).map(|(seen, _)| seen))
    }

    /// Those of `writes` that this copy lacks.
    fn unseen(&self, id: TableId, writes: &VersionVector) -> VersionVector {
        self.cx.catalog.with(id, |table| writes.beyond(&table.seen()))
    }

    /// Handles the attachment of a peer, which so says that it does not hold the table apart.
    pub(super) fn on_attach(&mut self, from: Incarnation, id: TableId) {
        self.holds.set_other_end(from, id, OtherEnd::Holds);
        self.on_join(from, id);
    }

    /// Handles a request for a join. It says the same, unless it has crossed the news of the hold.
    pub(super) fn on_ask(&mut self, from: Incarnation, id: TableId) {
        let counts = |held: &Held| held.other_end != OtherEnd::Told && held.shortage().is_none();
        if self.holds.get(from, id).is_some_and(counts) {
            self.on_join(from, id);
        }
    }

    /// Handles a held peer that asks to merge, by decision or because this node has all its writes.
    /// While this node is being filled from one island, it refuses peers that may bring other
    /// records: accepting them would connect two islands.
    fn on_join(&mut self, from: Incarnation, id: TableId) {
        if !self.holds.withholds(from, id) {
            return;
        }
        let is_rehearsed = self.holds.is_rehearsal && !self.cx.catalog[id].declaration.holds();
        if self.holds.is_short(from, id) {
            self.end_hold(from, id);
        } else if is_rehearsed && !self.has_writes_at_meeting(from, id) {
            // The peer is not rehearsing, but must hold its table as well.
            self.say_apart(from, id, true);
            self.holds.set_other_end(from, id, OtherEnd::Told);
        } else if !self.is_filling(id)
            || self.reported(from, id).is_some_and(|it| it.is_empty())
            || self.has_all_of(from, id)
        {
            self.end_hold(from, id);
        } else {
            self.holds.set_other_end(from, id, OtherEnd::Waits);
        }
    }

    /// Returns true if this copy has all that `peer` had when the hold began.
    fn has_writes_at_meeting(&self, peer: Incarnation, id: TableId) -> bool {
        let theirs = self.holds.get(peer, id).and_then(|held| held.theirs.as_ref());
        theirs.is_some_and(|theirs| self.unseen(id, theirs).is_empty())
    }

    /// Returns true if this copy has all that `peer` has reported.
    fn has_reported_writes(&self, peer: Incarnation, id: TableId) -> bool {
        self.reported(peer, id).is_some_and(|seen| self.unseen(id, &seen).is_empty())
    }

    /// Returns true if this copy has all that `peer` and its own sources have reported.
    /// Restored copies that ask each other in a ring would else wait for ever.
    fn has_all_of(&self, peer: Incarnation, id: TableId) -> bool {
        let mut peers = self.replication[id].peers().chain([peer]);
        peers.all(|peer| self.has_reported_writes(peer, id))
    }

    /// Handles the end of a table's first sync: towards held peers, the table now represents the
    /// island that filled it.
    pub(super) fn on_filled(&mut self, id: TableId) {
        for (peer, id) in self.holds.within(&[id]) {
            let seen = self.cx.catalog.with(id, |table| table.seen());
            self.holds.held.entry((id, peer)).and_modify(|held| {
                held.mine = seen;
                if !held.is_apart() {
                    held.since = self.now;
                }
            });
            self.replication.tell_standing(self.cx, peer, id);
        }
    }

    /// Handles a peer's report of its own `seen`.
    pub(super) fn on_standing(&mut self, from: Incarnation, id: TableId) {
        let Some(held) = self.holds.get(from, id) else { return };
        if held.theirs.is_none() {
            let theirs = Some(self.reported(from, id).unwrap_or_default());
            self.holds.held.entry((id, from)).and_modify(|held| held.theirs = theirs);
            // Report again: the first report may have arrived before the peer knew that this node
            // has the table.
            self.replication.tell_standing(self.cx, from, id);
        }
        self.compare(from, id);
    }

    /// Ends a hold if the peer has all that this copy had when they met, or has adopted. The node
    /// that is ahead waits for that: only the other knows whose side it takes. A table
    /// that is being filled joins one peer at a time, because it must not connect islands.
    fn compare(&mut self, peer: Incarnation, id: TableId) {
        // Two nodes that have not joined belong to no island. If they ended their hold, each would
        // count as being filled, and stay apart from the nodes that have the records.
        if !self.cx.feeds(peer) || self.is_filling(id) {
            return;
        }
        let held = self.holds.get(peer, id).filter(|held| {
            held.theirs.is_some() && held.stage != Stage::Overriding && held.shortage().is_none()
        });
        let Some((held, seen)) = held.zip(self.reported(peer, id)) else { return };
        if seen.includes(&held.mine) && self.includes_adopted(id, &seen) {
            self.release(peer, id);
        }
    }
}

/// Holds that last.
impl<T: Tables> Holding<'_, T> {
    /// Rechecks every hold. A hold that persists means that the two nodes are in different islands.
    pub(super) fn tick(&mut self, awake: &[TableId]) {
        for (peer, id) in self.holds.within(awake) {
            // No report could be sent while the table was being filled.
            if !self.replication[id].has_told(peer) {
                self.replication.tell_standing(self.cx, peer, id);
            }
            if self.holds.is_short(peer, id) {
                self.look_for_room(peer, id);
                continue;
            }
            if self.holds.get(peer, id).is_some_and(|held| held.other_end == OtherEnd::Waits) {
                self.on_join(peer, id);
            }
            self.compare(peer, id);
            let is_meeting = !self.holds.is_apart(peer, id) && self.cx.feeds(peer);
            let settled = is_meeting && self.is_settled(peer, id);
            let Some(held) = self.holds.get_mut(peer, id) else { continue };
            if settled {
                held.stage = Stage::Apart;
                self.cx.effects.notify(Notice::Apart { table: id, peer });
            }
            // A preview would miss the conflicts with the writes that are on their way.
            if self.holds.withholds(peer, id) && self.is_changing_sides(id) {
                continue;
            }
            self.tell_island(peer, id);
            self.look_again(peer, id);
            self.yield_or_not(peer, id);
        }
    }

    /// Returns true if the hold has lasted so long that no message in flight could still end it.
    /// A peer without other writes is no island, unless it says so.
    fn is_settled(&self, peer: Incarnation, id: TableId) -> bool {
        // Three intervals leave time for the reports that may end the hold.
        let long = 3 * self.cx.settings.sync_interval;
        let lasts = |held: &Held| held.theirs.is_some() && self.now.since(held.since) >= long;
        !self.is_filling(id)
            && self.holds.get(peer, id).is_some_and(lasts)
            && (self.holds.get(peer, id).is_some_and(|held| held.island.is_some())
                || !self.has_reported_writes(peer, id))
    }

    /// The island of this node for the table, in its contest with `other`.
    fn island(&self, other: Incarnation, id: TableId) -> Island {
        let held = self.holds.get(other, id);
        let counts = |peer: &Incarnation| held.is_none_or(|held| !held.newcomers.contains(peer));
        let names =
            || self.replication[id].peers().filter(counts).map(|peer| self.cx.links.name(peer));
        (names().count() as u32 + 1, names().fold(&*self.cx.settings.id.name, Ord::min).into())
    }

    /// Tells a peer that it is held apart, with the size and lowest name of this island.
    fn say_apart(&mut self, to: Incarnation, table: TableId, must_hold: bool) {
        let (members, lowest) = self.island(to, table);
        self.cx.effects.send(to, Message::Apart { table, members, lowest, must_hold });
    }

    /// Sends a held peer the size and lowest name of this island whenever they change. With a stale
    /// size, each island might expect the other to override it.
    fn tell_island(&mut self, to: Incarnation, id: TableId) {
        let island = self.island(to, id);
        let held = self.holds.get_mut(to, id).filter(|held| held.stage == Stage::Apart);
        let Some(held) = held else { return };
        if held.told.as_ref() != Some(&island) {
            held.told = Some(island);
            self.say_apart(to, id, false);
        }
    }

    /// Requests a preview when one is due, and repeats a preview or override whose response has
    /// stalled.
    fn look_again(&mut self, peer: Incarnation, id: TableId) {
        let Some(held) = self.holds.get(peer, id) else { return };
        let aim = match held.stage {
            Stage::Apart if held.wants_look(self.now, self.cx.settings.sync_interval) => Aim::Look,
            Stage::Overriding => Aim::Override,
            _ => return,
        };
        let timeout = self.cx.settings.ask_timeout;
        self.cx.catalog.with(id, |table| table.abandon_silent(peer, self.now, timeout));
        self.cx.ask_for(self.now, peer, id, aim);
    }

    /// Stores the completed preview of a join.
    pub(super) fn on_looked(&mut self, peer: Incarnation, id: TableId, preview: Preview) {
        if let Some(held) = self.holds.get_mut(peer, id) {
            held.preview = Some((preview, self.now));
        }
        self.yield_or_not(peer, id);
    }
}
