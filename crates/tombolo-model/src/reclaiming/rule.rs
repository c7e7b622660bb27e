//! The replica of one node, and the decisions of rule "Expired collections".
//!
//! A [`Replica`] consists of sets of dots, and [`History`] has the content of each dot. From these
//! two, the functions here compute what readers see, and the effects of an op or a sync.
//!
//! For example, node A has reclaimed an expired element, and node B syncs from A. If B has a TTL
//! record that covers the element, B keeps the element. Otherwise B reclaims it too.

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
pub struct TtlRecord {
    pub version: u8,
    pub deadline: u8,
    pub floor: u8,
    pub created: u8,
}

impl TtlRecord {
    pub fn cutoff(self, now: u8) -> u8 {
        if self.deadline <= now { self.floor.max(self.deadline) } else { self.floor }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    Element { name: u8 },
    TtlRecord(TtlRecord),
    Delete,
    Reclaim,
}

#[derive(Clone, Copy, Hash)]
pub struct Write {
    pub origin: usize,
    pub timestamp: u8,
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
pub struct History<'a> {
    pub writes: &'a [Write],
    pub now: u8,
    pub elements: Dots,
    pub ttl_records: Dots,
    wrong: &'static [Variant],
}

impl<'a> History<'a> {
    pub fn new(writes: &'a [Write], now: u8, limits: &Limits) -> Self {
        let all = (1 << writes.len()) - 1;
        let elements = select(all, |dot| matches!(writes[dot].kind, Kind::Element { .. }));
        let ttl_records = select(all, |dot| matches!(writes[dot].kind, Kind::TtlRecord(_)));
        History { writes, now, elements, ttl_records, wrong: limits.wrong }
    }

    pub fn has(&self, variant: Variant) -> bool {
        self.wrong.contains(&variant)
    }

    pub fn ttl_record(&self, dot: usize) -> TtlRecord {
        let Kind::TtlRecord(ttl_record) = self.writes[dot].kind else {
            unreachable!("not a TTL record")
        };
        ttl_record
    }

    /// Returns the dot of the winning TTL record among the `live` dots.
    pub fn winner(&self, live: Dots) -> Option<usize> {
        each(live & self.ttl_records).max_by_key(|dot| self.ttl_record(*dot))
    }

    /// Returns the elements among `dots` that were written before the cutoff.
    pub fn before(&self, cutoff: u8, dots: Dots) -> Dots {
        select(dots & self.elements, |element| self.writes[element].timestamp < cutoff)
    }

    pub fn hidden(&self, live: Dots) -> Dots {
        self.winner(live).map_or(0, |dot| self.before(self.ttl_record(dot).cutoff(self.now), live))
    }

    pub fn shown(&self, live: Dots) -> Dots {
        live & self.elements & !self.hidden(live)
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
    pub fn hidden_siblings(&self, live: Dots) -> Dots {
        self.beside(self.hidden(live), self.shown(live))
    }

    /// Returns the entries of the elements whose newest sibling is hidden.
    pub fn expired_entries(&self, live: Dots) -> Dots {
        self.hidden(live) & !self.hidden_siblings(live)
    }

    fn covers(&self, dot: usize, element: usize, other: &Replica) -> bool {
        let ttl_record = self.ttl_record(dot);
        let timestamp = self.writes[element].timestamp;
        let is_unseen = other.seen & 1 << dot == 0;
        ttl_record.cutoff(self.now) <= timestamp
            && (is_unseen
                || ttl_record.created <= timestamp
                || self.has(Variant::AnyTtlRecordCovers))
            && (other.dead & 1 << dot == 0 || self.has(Variant::DeadTtlRecordCovers))
            && (ttl_record.deadline > self.now || self.has(Variant::ExpiredTtlRecordCovers))
    }

    /// Returns true if a node with the entries `live` keeps a dot that `other` has reclaimed.
    fn keeps(&self, dot: usize, live: Dots, other: &Replica) -> bool {
        let Some(winner) = self.winner(live) else { return false };
        if self.elements & 1 << dot != 0 {
            return self.covers(winner, dot, other);
        }
        let is_ahead = self.now < self.ttl_record(winner).deadline;
        let has_siblings = (live & self.ttl_records).count_ones() > 1;
        let hides_losers = dot == winner && has_siblings && !self.has(Variant::WinnerGoesFirst);
        self.expired_entries(live) != 0 || is_ahead && self.shown(live) != 0 || hides_losers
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
                for dot_here in each(write.removes & node.live) {
                    self.decide(node, dot_here, &Replica::default());
                }
                if !self.has(Variant::EarlyReclaimIgnored) {
                    node.reclaim(write.removes & !node.seen);
                }
            }
            Kind::Delete => node.kill(write.removes),
            Kind::Element { .. } | Kind::TtlRecord(_) => {
                node.kill(write.removes);
                // A dot whose reclaim has arrived first is refused. Only a sync restores it.
                node.put(1 << dot & !node.reclaimed);
            }
        }
    }

    fn is_same_record(&self, one: usize, other: usize) -> bool {
        match (self.writes[one].kind, self.writes[other].kind) {
            (Kind::TtlRecord(_), Kind::TtlRecord(_)) => true,
            (one, other) => one == other,
        }
    }

    /// Returns the requester after a sync (rule "Syncs"), and true if it must ask again. `request`
    /// is the requester before the sync.
    pub fn sync(&self, request: &Replica, responder: &Replica) -> (Replica, bool) {
        let mut requester = *request;
        if request == responder {
            return (requester, false);
        }
        let lacking = responder.live & !request.seen & !request.reclaimed;
        // A request does not tell the responder which dots are dead.
        let as_requested = Replica { seen: request.seen, ..Replica::default() };
        let wanted = responder.live & request.reclaimed;
        let kept = select(wanted, |dot| self.keeps(dot, responder.live, &as_requested));
        let protected =
            if self.has(Variant::ChunkKillsReclaimed) { 0 } else { responder.reclaimed };
        let unlisted = request.live & responder.seen & !responder.live;
        requester.kill(self.beside(unlisted & !protected, lacking | kept));
        requester.put(lacking | kept & self.ttl_records);
        requester.put(select(kept & self.elements, |dot| {
            self.keeps(dot, requester.live, &as_requested)
        }));
        let has_refused = kept & requester.reclaimed != 0;
        let gone = requester.live & (responder.dead | responder.reclaimed);
        for dot in each(gone & self.elements).chain(each(gone & self.ttl_records)) {
            if responder.reclaimed & 1 << dot == 0 {
                requester.kill(1 << dot);
            } else {
                self.decide(&mut requester, dot, responder);
            }
        }
        requester.kill(responder.dead);
        requester.reclaim(responder.reclaimed & !request.seen);
        requester.seen |= responder.seen;
        (requester, has_refused && !self.has(Variant::RefusalIsFinal))
    }
}
