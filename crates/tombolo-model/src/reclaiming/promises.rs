//! Checks the promises to the user, once syncs change nothing any more.
//!
//! For example, a client of node B runs `PERSIST` on a set that expires on node A at the same time.
//! After the syncs, every node must show the elements that B's client saw.
//!
//! [`Violation`] lists the promises. They have documented exceptions, each of which is an
//! [`Exemption`]. A test checks that every exemption is needed.

use std::rc::Rc;

use super::Limits;
use super::exemptions::Exemption;
use super::rule::{Dots, History, Replica, each};
use super::state::State;

/// A broken promise. [`Exemption`] lists the exceptions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Violation {
    /// Syncs never come to an end, or the nodes hold different entries at their end.
    NoConvergence,
    /// The return of a node changes what the others show. The node had no clients, and was up to
    /// date when it was cut off.
    IdleNodeChangesElements,
    /// An element is missing that the latest `EXPIRE` or `PERSIST` saw. That deadline has not
    /// passed, and no client has deleted or overwritten the element.
    ExtendedElementLost,
    /// An element is visible although a client has deleted it.
    DeletedElementShows,
    /// An element is visible although it has expired, and nobody has extended its TTL concurrently.
    ExpiredElementShows,
}

/// The exemptions for [`Violation::ExtendedElementLost`].
const MAY_LOSE: &[Exemption] = &[Exemption::WrittenAnew];
/// The exemptions for [`Violation::ExpiredElementShows`], beside those that are part of a
/// [`TtlRecordFacts`].
const MAY_SHOW: &[Exemption] = &[Exemption::SiblingHidden];

/// The facts about a TTL record that only the promises use.
#[derive(Clone, Copy, Hash)]
pub struct TtlRecordFacts {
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

impl TtlRecordFacts {
    pub fn new(dot: usize, seen: Dots, shown: Dots) -> TtlRecordFacts {
        TtlRecordFacts { dot, seen, shown, hid: 0, missed: 0 }
    }
}

/// Returns all pairs of requester and responder, in two orders.
pub fn orders(nodes: usize) -> [Vec<(usize, usize)>; 2] {
    let all =
        (0..nodes).flat_map(|requester| (0..nodes).map(move |responder| (requester, responder)));
    let pairs = all.filter(|(requester, responder)| requester != responder);
    [pairs.clone().collect(), pairs.rev().collect()]
}

/// Syncs each pair once. Returns true if that changed nothing.
fn is_settled(nodes: &mut [Replica; 3], pairs: &[(usize, usize)], history: &History<'_>) -> bool {
    let before = *nodes;
    pairs.iter().fold(true, |is_quiet, &(requester, responder)| {
        (nodes[requester], _) = history.sync(&nodes[requester], &nodes[responder]);
        is_quiet && nodes[requester] == before[requester]
    })
}

impl State {
    pub fn note_freed(&mut self, seen: Dots, history: &History<'_>, limits: &Limits) {
        if !limits.allows(Exemption::ElementMissed) {
            return;
        }
        let known = each(seen).fold(seen, |known, dot| known | history.writes[dot].removes);
        for facts in Rc::make_mut(&mut self.ttl_facts) {
            if seen & 1 << facts.dot != 0 {
                facts.missed |= !(known & history.elements);
            }
        }
    }

    pub fn note_hidden(&mut self, limits: &Limits) {
        let history = History::new(&self.writes, self.now, limits);
        for Replica { live, .. } in self.nodes {
            let hidden = history.hidden(live);
            let is_new = |old: &TtlRecordFacts| {
                hidden & !old.hid != 0 && Some(old.dot) == history.winner(live)
            };
            if let Some(index) = self.ttl_facts.iter().position(is_new) {
                Rc::make_mut(&mut self.ttl_facts)[index].hid |= hidden;
            }
        }
    }

    /// Syncs the pairs in turn until nothing changes, and checks the promises.
    pub fn check(&self, pairs: &[(usize, usize)], limits: &Limits) -> Result<(), Violation> {
        let history = History::new(&self.writes, self.now, limits);
        let mut nodes = self.nodes;
        let mut exempt = self.exempt;
        let converges = (0..20).any(|_| is_settled(&mut nodes, pairs, &history))
            && nodes[..limits.nodes].iter().all(|node| node.live == nodes[0].live);
        exempt[Exemption::WrittenAnew] = self.outranked(&history);
        let shown = history.shown(nodes[0].live);
        let read = history.read(nodes[0].live);
        let lost = self.kept_alive(&history) & !shown & !exempt.any_of(MAY_LOSE, limits);
        let expired = self.expired(&history) & read & !exempt.any_of(MAY_SHOW, limits);
        let changes =
            |away| self.shown_without(away, limits, &history).is_some_and(|it| it != read);
        let checks = [
            (!converges, Violation::NoConvergence),
            (lost != 0, Violation::ExtendedElementLost),
            (self.deleted & shown != 0, Violation::DeletedElementShows),
            (expired != 0, Violation::ExpiredElementShows),
            ((0..limits.nodes).any(changes), Violation::IdleNodeChangesElements),
        ];
        checks.into_iter().find(|check| check.0).map_or(Ok(()), |check| Err(check.1))
    }

    /// Returns the elements that the other nodes show, if they have settled and `away` is idle.
    fn shown_without(&self, away: usize, limits: &Limits, history: &History<'_>) -> Option<Dots> {
        let one = (away + 1) % limits.nodes;
        let other = (away + limits.nodes - 1) % limits.nodes;
        let mut nodes = self.nodes;
        (self.idle[away] && is_settled(&mut nodes, &[(one, other), (other, one)], history))
            .then(|| history.read(nodes[one].live))
    }

    /// Returns the latest `EXPIRE` or `PERSIST`.
    fn latest(&self) -> Option<&TtlRecordFacts> {
        self.ttl_facts.iter().rfind(|facts| facts.shown != 0)
    }

    /// Returns the elements that the latest TTL update keeps alive.
    fn kept_alive(&self, history: &History<'_>) -> Dots {
        let running =
            self.latest().filter(|latest| history.ttl_record(latest.dot).deadline > self.now);
        running.map_or(0, |latest| latest.shown & !self.deleted & !self.overwritten)
    }

    /// Returns the elements of the latest TTL update that a later new key hides, whose writer had
    /// not seen the TTL update.
    fn outranked(&self, history: &History<'_>) -> Dots {
        let Some(ttl_update) = self.latest() else { return 0 };
        let is_anew = |new: &&TtlRecordFacts| {
            new.shown == 0 && new.dot > ttl_update.dot && new.seen & 1 << ttl_update.dot == 0
        };
        let floors =
            self.ttl_facts.iter().filter(is_anew).map(|new| history.ttl_record(new.dot).floor);
        history.before(floors.max().unwrap_or(0), ttl_update.shown)
    }

    /// Returns the elements that have expired without a concurrent TTL update. A concurrent TTL
    /// record that loses does not count as an update once it has expired too, or was freed beside
    /// the winner.
    fn expired(&self, history: &History<'_>) -> Dots {
        let extends = |new: &TtlRecordFacts, old: &TtlRecordFacts| {
            let end = history.ttl_record(old.dot).cutoff(self.now);
            let is_earlier = new.dot == old.dot || old.seen & 1 << new.dot != 0;
            let is_concurrent =
                new.seen & 1 << old.dot == 0 || self.writes[new.dot].timestamp < end;
            let ttl_record = history.ttl_record(new.dot);
            let is_over = ttl_record.deadline <= self.now || self.beaten & 1 << new.dot != 0;
            let has_lost = is_over && ttl_record < history.ttl_record(old.dot);
            !is_earlier
                && !has_lost
                && (is_concurrent || new.shown & history.before(end, old.missed) != 0)
        };
        let is_final = |old: &&TtlRecordFacts| !self.ttl_facts.iter().any(|new| extends(new, old));
        self.ttl_facts.iter().filter(is_final).fold(0, |dots, old| dots | old.hid & !old.missed)
    }
}
