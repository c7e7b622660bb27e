//! The promises to the user. They are checked once syncs change nothing any more.

use std::rc::Rc;

use super::Limits;
use super::excuses::Excuse;
use super::rule::{Dots, Replica, World, each};
use super::state::State;

/// A broken promise. [`Excuse`] lists the exceptions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Violation {
    /// Syncs never come to an end, or the nodes hold different entries at their end.
    NoConvergence,
    /// The return of a node changes what the others show. The node had no clients, and was up to
    /// date when it was cut off.
    IdleNodeChangesMembers,
    /// An element is missing that the latest `EXPIRE` or `PERSIST` saw. That deadline has not
    /// passed, and no client has deleted or overwritten the element.
    RenewedMemberLost,
    /// An element is visible although a client has deleted it.
    DeletedMemberShows,
    /// An element is visible although it has expired, and nobody has extended its TTL concurrently.
    ExpiredMemberShows,
}

/// The excuses for [`Violation::RenewedMemberLost`].
const MAY_LOSE: &[Excuse] = &[Excuse::WrittenAnew];
/// The excuses for [`Violation::ExpiredMemberShows`], beside those that are part of a [`Witness`].
const MAY_SHOW: &[Excuse] = &[Excuse::SiblingHidden];

/// The facts about a TTL record that only the promises use.
#[derive(Clone, Copy, Hash)]
pub struct Witness {
    pub dot: usize,
    /// The TTL records that the writer had seen.
    seen: Dots,
    /// The elements that the writer showed. There are none if the TTL record begins a new key.
    pub shown: Dots,
    /// The elements that the TTL record has hidden on any node.
    hid: Dots,
    /// The elements that a node had not heard of when it freed this TTL record or a successor.
    missed: Dots,
}

impl Witness {
    pub fn new(dot: usize, seen: Dots, shown: Dots) -> Witness {
        Witness { dot, seen, shown, hid: 0, missed: 0 }
    }
}

/// Returns all pairs of requester and responder, in two orders.
pub fn orders(nodes: usize) -> [Vec<(usize, usize)>; 2] {
    let all = (0..nodes).flat_map(|asker| (0..nodes).map(move |answerer| (asker, answerer)));
    let pairs = all.filter(|(asker, answerer)| asker != answerer);
    [pairs.clone().collect(), pairs.rev().collect()]
}

/// Syncs each pair once. Returns true if that changed nothing.
fn is_settled(nodes: &mut [Replica; 3], pairs: &[(usize, usize)], world: &World<'_>) -> bool {
    let before = *nodes;
    pairs.iter().fold(true, |is_quiet, &(asker, answerer)| {
        (nodes[asker], _) = world.sync(&nodes[asker], &nodes[answerer]);
        is_quiet && nodes[asker] == before[asker]
    })
}

impl State {
    pub fn note_freed(&mut self, seen: Dots, world: &World<'_>, limits: &Limits) {
        if !limits.allows(Excuse::MemberMissed) {
            return;
        }
        let known = each(seen).fold(seen, |known, dot| known | world.writes[dot].removes);
        for witness in Rc::make_mut(&mut self.witnesses) {
            if seen & 1 << witness.dot != 0 {
                witness.missed |= !(known & world.members);
            }
        }
    }

    pub fn note_hidden(&mut self, limits: &Limits) {
        let world = World::new(&self.writes, self.now, limits);
        for Replica { live, .. } in self.nodes {
            let hidden = world.hidden(live);
            let is_new =
                |old: &Witness| hidden & !old.hid != 0 && Some(old.dot) == world.winner(live);
            if let Some(index) = self.witnesses.iter().position(is_new) {
                Rc::make_mut(&mut self.witnesses)[index].hid |= hidden;
            }
        }
    }

    /// Syncs the pairs in turn until nothing changes, and checks the promises.
    pub fn check(&self, pairs: &[(usize, usize)], limits: &Limits) -> Result<(), Violation> {
        let world = World::new(&self.writes, self.now, limits);
        let mut nodes = self.nodes;
        let mut excused = self.excused;
        let converges = (0..20).any(|_| is_settled(&mut nodes, pairs, &world))
            && nodes[..limits.nodes].iter().all(|node| node.live == nodes[0].live);
        excused[Excuse::WrittenAnew] = self.outranked(&world);
        let shown = world.shown(nodes[0].live);
        let read = world.read(nodes[0].live);
        let lost = self.renewed(&world) & !shown & !excused.any_of(MAY_LOSE, limits);
        let expired = self.expired(&world) & read & !excused.any_of(MAY_SHOW, limits);
        let changes = |away| self.shown_without(away, limits, &world).is_some_and(|it| it != read);
        let checks = [
            (!converges, Violation::NoConvergence),
            (lost != 0, Violation::RenewedMemberLost),
            (self.deleted & shown != 0, Violation::DeletedMemberShows),
            (expired != 0, Violation::ExpiredMemberShows),
            ((0..limits.nodes).any(changes), Violation::IdleNodeChangesMembers),
        ];
        checks.into_iter().find(|check| check.0).map_or(Ok(()), |check| Err(check.1))
    }

    /// Returns the elements that the other nodes show, if they have settled and `away` is idle.
    fn shown_without(&self, away: usize, limits: &Limits, world: &World<'_>) -> Option<Dots> {
        let one = (away + 1) % limits.nodes;
        let other = (away + limits.nodes - 1) % limits.nodes;
        let mut nodes = self.nodes;
        (self.idle[away] && is_settled(&mut nodes, &[(one, other), (other, one)], world))
            .then(|| world.read(nodes[one].live))
    }

    /// Returns the latest `EXPIRE` or `PERSIST`.
    fn latest(&self) -> Option<&Witness> {
        self.witnesses.iter().rfind(|witness| witness.shown != 0)
    }

    /// Returns the elements that the latest TTL update keeps alive.
    fn renewed(&self, world: &World<'_>) -> Dots {
        let running = self.latest().filter(|latest| world.lifetime(latest.dot).deadline > self.now);
        running.map_or(0, |latest| latest.shown & !self.deleted & !self.overwritten)
    }

    /// Returns the elements of the latest TTL update that a later new key hides, whose writer had
    /// not seen the TTL update.
    fn outranked(&self, world: &World<'_>) -> Dots {
        let Some(renewal) = self.latest() else { return 0 };
        let is_anew = |new: &&Witness| {
            new.shown == 0 && new.dot > renewal.dot && new.seen & 1 << renewal.dot == 0
        };
        let floors = self.witnesses.iter().filter(is_anew).map(|new| world.lifetime(new.dot).floor);
        world.before(floors.max().unwrap_or(0), renewal.shown)
    }

    /// Returns the elements that have expired without a concurrent TTL update. A concurrent TTL
    /// record that loses does not count as an update once it has expired too, or was freed beside
    /// the winner.
    fn expired(&self, world: &World<'_>) -> Dots {
        let renews = |new: &Witness, old: &Witness| {
            let end = world.lifetime(old.dot).cutoff(self.now);
            let is_earlier = new.dot == old.dot || old.seen & 1 << new.dot != 0;
            let is_concurrent = new.seen & 1 << old.dot == 0 || self.writes[new.dot].stamp < end;
            let lifetime = world.lifetime(new.dot);
            let is_over = lifetime.deadline <= self.now || self.beaten & 1 << new.dot != 0;
            let has_lost = is_over && lifetime < world.lifetime(old.dot);
            !is_earlier
                && !has_lost
                && (is_concurrent || new.shown & world.before(end, old.missed) != 0)
        };
        let is_final = |old: &&Witness| !self.witnesses.iter().any(|new| renews(new, old));
        self.witnesses.iter().filter(is_final).fold(0, |dots, old| dots | old.hid & !old.missed)
    }
}
