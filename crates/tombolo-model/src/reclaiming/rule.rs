//! The replica of one node, and the decisions of rule "Expired collections".

use super::{Limits, Variant};

/// A set of dots. Bit `n` stands for the write with index `n` in the history.
pub type Dots = u32;
/// The deadline of a collection that does not expire.
pub const NEVER: u8 = u8::MAX;

/// Returns the indexes of the dots, in the order of their writing.
pub fn each(mut dots: Dots) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let dot = (dots != 0).then(|| dots.trailing_zeros() as usize)?;
        dots &= dots - 1;
        Some(dot)
    })
}

/// Returns the dots that pass the test.
pub fn select(dots: Dots, test: impl Fn(usize) -> bool) -> Dots {
    each(dots).filter(|dot| test(*dot)).fold(0, |set, dot| set | 1 << dot)
}

/// The TTL record of a collection. Of several concurrent records, the greatest wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lifetime {
    pub version: u8,
    pub deadline: u8,
    pub floor: u8,
    pub birth: u8,
}

impl Lifetime {
    pub fn cutoff(self, now: u8) -> u8 {
        if self.deadline <= now { self.floor.max(self.deadline) } else { self.floor }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    Member { name: u8 },
    Lifetime(Lifetime),
    Delete,
    Reclaim,
}

#[derive(Clone, Copy, Hash)]
pub struct Write {
    pub origin: usize,
    pub stamp: u8,
    pub kind: Kind,
    /// The dots that the write replaces, deletes or reclaims.
    pub removes: Dots,
}

/// The dots of one node. A dot may be reclaimed or dead before it is seen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Replica {
    pub seen: Dots,
    pub live: Dots,
    pub reclaimed: Dots,
    dead: Dots,
}

impl Replica {
    fn put(&mut self, dots: Dots) {
        self.live |= dots & !self.dead;
        self.reclaimed &= !dots;
    }

    fn kill(&mut self, dots: Dots) {
        self.live &= !dots;
        self.reclaimed &= !dots;
        self.dead |= dots;
    }

    fn reclaim(&mut self, dots: Dots) {
        self.live &= !dots;
        self.reclaimed |= dots & !self.dead;
    }
}

/// The meaning of all dots at one moment.
pub struct World<'a> {
    pub writes: &'a [Write],
    pub now: u8,
    pub members: Dots,
    pub lifetimes: Dots,
    wrong: &'static [Variant],
}

impl<'a> World<'a> {
    pub fn new(writes: &'a [Write], now: u8, limits: &Limits) -> Self {
        let all = (1 << writes.len()) - 1;
        let members = select(all, |dot| matches!(writes[dot].kind, Kind::Member { .. }));
        let lifetimes = select(all, |dot| matches!(writes[dot].kind, Kind::Lifetime(_)));
        World { writes, now, members, lifetimes, wrong: limits.wrong }
    }

    pub fn has(&self, variant: Variant) -> bool {
        self.wrong.contains(&variant)
    }

    pub fn lifetime(&self, dot: usize) -> Lifetime {
        let Kind::Lifetime(lifetime) = self.writes[dot].kind else { unreachable!("no lifetime") };
        lifetime
    }

    /// Returns the dot of the winning TTL record among the `live` dots.
    pub fn winner(&self, live: Dots) -> Option<usize> {
        each(live & self.lifetimes).max_by_key(|dot| self.lifetime(*dot))
    }

    /// Returns the elements among `dots` that were written before the cutoff.
    pub fn before(&self, cutoff: u8, dots: Dots) -> Dots {
        select(dots & self.members, |member| self.writes[member].stamp < cutoff)
    }

    pub fn hidden(&self, live: Dots) -> Dots {
        self.winner(live).map_or(0, |dot| self.before(self.lifetime(dot).cutoff(self.now), live))
    }

    pub fn shown(&self, live: Dots) -> Dots {
        live & self.members & !self.hidden(live)
    }

    /// Returns the entries that readers see: the newest sibling of each shown element.
    pub fn read(&self, live: Dots) -> Dots {
        let shown = self.shown(live);
        select(shown, |dot| self.beside(shown, 1 << dot) >> dot == 1)
    }

    /// Returns those of `dots` that are in the same record as one of `others`.
    pub fn beside(&self, dots: Dots, others: Dots) -> Dots {
        select(dots, |dot| each(others).any(|other| self.is_same_record(dot, other)))
    }

    /// Returns the hidden elements that have a shown sibling.
    pub fn buried(&self, live: Dots) -> Dots {
        self.beside(self.hidden(live), self.shown(live))
    }

    /// Returns the entries of the elements whose newest sibling is hidden.
    pub fn remains(&self, live: Dots) -> Dots {
        self.hidden(live) & !self.buried(live)
    }

    fn covers(&self, dot: usize, member: usize, other: &Replica) -> bool {
        let lifetime = self.lifetime(dot);
        let stamp = self.writes[member].stamp;
        let is_unseen = other.seen & 1 << dot == 0;
        lifetime.cutoff(self.now) <= stamp
            && (is_unseen || lifetime.birth <= stamp || self.has(Variant::AnyLifetimeCovers))
            && (other.dead & 1 << dot == 0 || self.has(Variant::DeadLifetimeCovers))
            && (lifetime.deadline > self.now || self.has(Variant::ExpiredLifetimeCovers))
    }

    /// Returns true if a node with the entries `live` keeps a dot that `other` has reclaimed.
    fn keeps(&self, dot: usize, live: Dots, other: &Replica) -> bool {
        let Some(winner) = self.winner(live) else { return false };
        if self.members & 1 << dot != 0 {
            return self.covers(winner, dot, other);
        }
        let is_ahead = self.now < self.lifetime(winner).deadline;
        let has_siblings = (live & self.lifetimes).count_ones() > 1;
        let hides_losers = dot == winner && has_siblings && !self.has(Variant::WinnerGoesFirst);
        self.remains(live) != 0 || is_ahead && self.shown(live) != 0 || hides_losers
    }

    /// Keeps or reclaims one live dot that the other node has reclaimed.
    fn decide(&self, node: &mut Replica, dot: usize, other: &Replica) {
        if !self.keeps(dot, node.live, other) {
            node.reclaim(1 << dot);
        }
    }

    /// Applies a write, either at its origin or as a received op.
    pub fn apply(&self, node: &mut Replica, dot: usize, is_origin: bool) {
        let write = self.writes[dot];
        node.seen |= 1 << dot;
        match write.kind {
            Kind::Reclaim if is_origin => node.reclaim(write.removes),
            Kind::Reclaim => {
                for held in each(write.removes & node.live) {
                    self.decide(node, held, &Replica::default());
                }
                if !self.has(Variant::NothingReclaimedAhead) {
                    node.reclaim(write.removes & !node.seen);
                }
            }
            Kind::Delete => node.kill(write.removes),
            Kind::Member { .. } | Kind::Lifetime(_) => {
                node.kill(write.removes);
                // A dot whose reclaim has arrived first is refused. Only a sync restores it.
                node.put(1 << dot & !node.reclaimed);
            }
        }
    }

    fn is_same_record(&self, one: usize, other: usize) -> bool {
        match (self.writes[one].kind, self.writes[other].kind) {
            (Kind::Lifetime(_), Kind::Lifetime(_)) => true,
            (one, other) => one == other,
        }
    }

    /// Returns the requester after a sync (rule "Syncs"), and true if it must ask again. `request`
    /// is the requester before the sync.
    pub fn sync(&self, request: &Replica, answerer: &Replica) -> (Replica, bool) {
        let mut asker = *request;
        if request == answerer {
            return (asker, false);
        }
        let lacking = answerer.live & !request.seen & !request.reclaimed;
        // A request does not tell the responder which dots are dead.
        let asked = Replica { seen: request.seen, ..Replica::default() };
        let wanted = answerer.live & request.reclaimed;
        let kept = select(wanted, |dot| self.keeps(dot, answerer.live, &asked));
        let spared = if self.has(Variant::ChunkKillsReclaimed) { 0 } else { answerer.reclaimed };
        let unlisted = request.live & answerer.seen & !answerer.live;
        asker.kill(self.beside(unlisted & !spared, lacking | kept));
        asker.put(lacking | kept & self.lifetimes);
        asker.put(select(kept & self.members, |dot| self.keeps(dot, asker.live, &asked)));
        let has_refused = kept & asker.reclaimed != 0;
        let gone = asker.live & (answerer.dead | answerer.reclaimed);
        for dot in each(gone & self.members).chain(each(gone & self.lifetimes)) {
            if answerer.reclaimed & 1 << dot == 0 {
                asker.kill(1 << dot);
            } else {
                self.decide(&mut asker, dot, answerer);
            }
        }
        asker.kill(answerer.dead);
        asker.reclaim(answerer.reclaimed & !request.seen);
        asker.seen |= answerer.seen;
        (asker, has_refused && !self.has(Variant::RefusalIsFinal))
    }
}
